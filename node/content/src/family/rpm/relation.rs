//! Parses RPM dependencies as the `primary.xml` parser stores them, one per line: `NAME`, `NAME >=
//! EPOCH:VERSION-RELEASE`, or a rich dependency such as `(a if b)`.

use crate::family::relation::{Dependency, Requirement, VersionOperator};

/// Maximum nesting depth of an RPM rich dependency such as `(a or (b and c))`.
const RICH_DEPENDENCY_DEPTH_MAX: usize = 8;
/// Maximum number of alternatives in all the dependencies to which one RPM rich dependency expands.
const RICH_DEPENDENCY_TERMS_MAX: usize = 64;

pub(super) fn parse_dependencies(text: &str) -> Vec<Dependency<'_>> {
    text.lines().flat_map(parse_dependency).collect()
}

pub(super) fn parse_provides(text: &str) -> Vec<Requirement<'_>> {
    text.lines().filter_map(parse_relation).collect()
}

/// Parses `NAME` or `NAME OP VERSION`. The name can contain spaces if it is a file path.
fn parse_relation(text: &str) -> Option<Requirement<'_>> {
    let text = text.trim();
    let mut words = text.rsplitn(3, ' ');
    let bound = match (words.next(), words.next(), words.next()) {
        (Some(version), Some(operator), Some(name)) => {
            VersionOperator::parse(operator).map(|operator| (name.trim(), (operator, version)))
        }
        _ => None,
    };
    let (name, bound) = bound.map_or((text, None), |(name, bound)| (name, Some(bound)));
    // `rpmlib(…)` refers to a feature of rpm itself, which no package provides.
    (!name.is_empty() && !name.starts_with("rpmlib("))
        .then(|| Requirement { name, bounds: bound.into_iter().collect() })
}

fn parse_dependency(line: &str) -> Vec<Dependency<'_>> {
    let line = line.trim();
    match line.strip_prefix('(') {
        Some(mut inside) => parse_rich_dependency(&mut inside, 0).unwrap_or_default(),
        None => parse_relation(line).map(Dependency::from).into_iter().collect(),
    }
}

/// Parses a rich dependency from after its opening parenthesis to its closing one. Returns dependencies that must all
/// be satisfied.
fn parse_rich_dependency<'t>(text: &mut &'t str, depth: usize) -> Option<Vec<Dependency<'t>>> {
    let mut dependencies = parse_operand(text, depth)?;
    loop {
        if let Some(rest) = text.trim_start().strip_prefix(')') {
            *text = rest;
            return Some(dependencies);
        }
        let operator = next_word(text);
        let right = parse_operand(text, depth)?;
        match operator {
            "and" => dependencies.extend(right),
            "or" => dependencies = apply_or_operator(&dependencies, &right),
            "with" => apply_with_operator(&mut dependencies, &right),
            // A conditional dependency depends on what the machine has installed, so treat it as optional.
            "if" | "unless" => dependencies.iter_mut().for_each(|dependency| dependency.is_optional = true),
            "else" => {
                dependencies.extend(right.into_iter().map(|dependency| Dependency { is_optional: true, ..dependency }))
            }
            "without" => {}
            _ => return None,
        }
        if dependencies.iter().map(|dependency| dependency.any_of.len()).sum::<usize>() > RICH_DEPENDENCY_TERMS_MAX {
            return None;
        }
    }
}

fn parse_operand<'t>(text: &mut &'t str, depth: usize) -> Option<Vec<Dependency<'t>>> {
    let start = text.trim_start();
    if let Some(inside) = start.strip_prefix('(') {
        *text = inside;
        return (depth < RICH_DEPENDENCY_DEPTH_MAX).then(|| parse_rich_dependency(text, depth + 1))?;
    }
    let name = next_word(text);
    let mut rest = *text;
    let bound = VersionOperator::parse(next_word(&mut rest)).map(|comparison| (comparison, next_word(&mut rest)));
    if bound.is_some() {
        *text = rest;
    }
    let relation = Requirement { name, bounds: bound.into_iter().collect() };
    (!name.is_empty()).then(|| vec![relation.into()])
}

/// Consumes the next word, which ends at whitespace or at an unmatched closing parenthesis.
fn next_word<'t>(text: &mut &'t str) -> &'t str {
    let start = text.trim_start();
    let mut open_parentheses = 0usize;
    let end = start.find(|c: char| match c {
        '(' => {
            open_parentheses += 1;
            false
        }
        ')' if open_parentheses == 0 => true,
        ')' => {
            open_parentheses -= 1;
            false
        }
        c => c.is_whitespace(),
    });
    let (word, rest) = start.split_at(end.unwrap_or(start.len()));
    *text = rest;
    word
}

/// Returns dependencies equivalent to "all of `left`, or all of `right`".
fn apply_or_operator<'t>(left: &[Dependency<'t>], right: &[Dependency<'t>]) -> Vec<Dependency<'t>> {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (a, b))).take(RICH_DEPENDENCY_TERMS_MAX + 1);
    let combine = |(a, b): (&Dependency<'t>, &Dependency<'t>)| Dependency {
        any_of: a.any_of.iter().chain(&b.any_of).cloned().collect(),
        is_optional: a.is_optional || b.is_optional,
    };
    pairs.map(combine).collect()
}

/// Applies RPM's `with` operator, which requires one package to satisfy both operands. If the operands have the same
/// name, their version constraints are merged. Otherwise, only the left operand is kept.
fn apply_with_operator<'t>(left: &mut [Dependency<'t>], right: &[Dependency<'t>]) {
    if let ([Dependency { any_of: left, .. }], [Dependency { any_of: right, .. }]) = (left, right)
        && let ([left], [right]) = (&mut left[..], &right[..])
        && left.name == right.name
    {
        left.bounds.extend(&right.bounds);
    }
}
