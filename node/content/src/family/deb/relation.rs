//! Parses Debian package relationships such as `a (>= 1), b:any | c` (deb-control(5)).

use crate::family::relation::{Dependency, Requirement, VersionOperator};

pub(super) fn parse_dependencies(text: &str) -> Vec<Dependency<'_>> {
    let parse_alternatives =
        |text| -> Vec<Requirement<'_>> { str::split(text, '|').filter_map(parse_relation).collect() };
    let dependencies = text.split(',').map(|text| Dependency { any_of: parse_alternatives(text), is_optional: false });
    dependencies.filter(|dependency| !dependency.any_of.is_empty()).collect()
}

pub(super) fn parse_provides(text: &str) -> Vec<Requirement<'_>> {
    text.split(',').filter_map(parse_relation).collect()
}

/// Parses `NAME`, `NAME:any` or `NAME (OP VERSION)`.
fn parse_relation(text: &str) -> Option<Requirement<'_>> {
    let (name, bound) = match text.split_once('(') {
        Some((name, bound)) => (name, bound.split(')').next()),
        None => (text, None),
    };
    let name = name.split([':', '[', '<']).next()?.trim();
    let bounds = bound.and_then(|bound| {
        let bound = bound.trim();
        let at = bound.find(|c| !matches!(c, '<' | '=' | '>')).unwrap_or(bound.len());
        // `<` and `>` are obsolete spellings of `<=` and `>=` (deb-control(5)).
        let comparison = match &bound[..at] {
            "<" => VersionOperator::AtMost,
            ">" => VersionOperator::AtLeast,
            operator => VersionOperator::parse(operator)?,
        };
        Some((comparison, bound[at..].trim()))
    });
    (!name.is_empty()).then(|| Requirement { name, bounds: bounds.into_iter().collect() })
}
