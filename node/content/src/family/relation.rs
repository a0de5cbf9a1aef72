//! A representation of package dependencies that all package families share. Parsing is lenient and ignores invalid
//! entries, because the node uses dependencies only to choose which packages to download before clients request them.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use super::MetadataFormat;

/// The operator in a version constraint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum VersionOperator {
    Less,
    AtMost,
    Equal,
    AtLeast,
    Greater,
    /// The package's version must start with the version in the constraint. This is Alpine's `~` operator.
    BeginsWith,
}

impl VersionOperator {
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "<<" | "<" => Self::Less,
            "<=" => Self::AtMost,
            "=" | "==" => Self::Equal,
            ">=" => Self::AtLeast,
            ">>" | ">" => Self::Greater,
            "~" | "=~" | "~=" => Self::BeginsWith,
            _ => return None,
        })
    }

    /// Returns the operator's conventional symbol. Debian's `<<` is shown as `<`.
    pub(crate) const fn symbol(self) -> &'static str {
        match self {
            Self::Less => "<",
            Self::AtMost => "<=",
            Self::Equal => "=",
            Self::AtLeast => ">=",
            Self::Greater => ">",
            Self::BeginsWith => "~",
        }
    }

    /// Returns whether a version satisfies this operator, where `order` is the result of comparing that version with
    /// the version in the constraint.
    pub(super) fn accepts_ordering(self, order: Ordering) -> bool {
        match self {
            Self::Less => order.is_lt(),
            Self::AtMost => order.is_le(),
            Self::Equal | Self::BeginsWith => order.is_eq(),
            Self::AtLeast => order.is_ge(),
            Self::Greater => order.is_gt(),
        }
    }
}

/// Something that a package provides besides its own name, such as a virtual package, library, command or file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvidedName<'t> {
    pub name: &'t str,
    pub version: Option<&'t str>,
}

/// A requirement for a package or provided name whose version satisfies all of `bounds`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Requirement<'t> {
    pub name: &'t str,
    pub bounds: Vec<(VersionOperator, &'t str)>,
}

impl Requirement<'_> {
    /// Returns whether the names that one package provides satisfy this requirement. If the package provides a name in
    /// several versions, each version constraint can be satisfied by a different one.
    pub fn is_satisfied_by<'p>(
        &self,
        metadata_format: &dyn MetadataFormat,
        provided: impl Iterator<Item = ProvidedName<'p>> + Clone,
    ) -> bool {
        let mut candidates = provided.filter(|provided| provided.name == self.name);
        match &self.bounds[..] {
            [] => candidates.next().is_some(),
            bounds => bounds.iter().all(|(comparison, bound)| {
                candidates.clone().any(|it| metadata_format.satisfies_constraint(it.version, *comparison, bound))
            }),
        }
    }
}

/// A dependency that any one of several alternatives satisfies. The preferred alternative comes first.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Dependency<'t> {
    pub any_of: Vec<Requirement<'t>>,
    /// Whether the package also works without this dependency.
    pub is_optional: bool,
}

impl<'t> From<Requirement<'t>> for Dependency<'t> {
    fn from(relation: Requirement<'t>) -> Self {
        Self { any_of: vec![relation], is_optional: false }
    }
}

impl fmt::Display for Dependency<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, relation) in self.any_of.iter().enumerate() {
            let separator = if i > 0 { " | " } else { "" };
            write!(f, "{separator}{}", relation.name)?;
            for (comparison, bound) in &relation.bounds {
                write!(f, " {} {bound}", comparison.symbol())?;
            }
        }
        Ok(())
    }
}

/// Parses dependencies in a package family's syntax. Version constraints on the same name are merged into one
/// requirement, which a single package must satisfy.
pub fn parse_dependencies<'t>(metadata_format: &dyn MetadataFormat, text: &'t str) -> Vec<Dependency<'t>> {
    let mut index_by_name: BTreeMap<&str, usize> = BTreeMap::new();
    let mut merged: Vec<Dependency<'_>> = Vec::new();
    for dependency in metadata_format.parse_dependencies(text) {
        if !dependency.is_optional
            && let [relation] = &dependency.any_of[..]
        {
            if let Some(Dependency { any_of, .. }) =
                index_by_name.get(relation.name).and_then(|index| merged.get_mut(*index))
            {
                any_of[0].bounds.extend(&relation.bounds);
                continue;
            }
            index_by_name.insert(relation.name, merged.len());
        }
        merged.push(dependency);
    }
    merged
}

/// Parses the names that a package provides, in a family's syntax. Only exact (`=`) versions are kept.
pub fn parse_provides<'t>(metadata_format: &dyn MetadataFormat, text: &'t str) -> Vec<ProvidedName<'t>> {
    let exact_version = |relation: &Requirement<'t>| {
        relation
            .bounds
            .iter()
            .find(|(comparison, _)| *comparison == VersionOperator::Equal)
            .map(|(_, version)| *version)
    };
    metadata_format
        .parse_provides(text)
        .iter()
        .map(|relation| ProvidedName { name: relation.name, version: exact_version(relation) })
        .collect()
}

/// Parses `NAME` or `NAME>=VERSION` without spaces. Alpine's `@REPOSITORY` suffixes and `><` checksums are ignored.
pub(super) fn parse_unspaced_relation(text: &str) -> Option<Requirement<'_>> {
    let text = text.trim();
    let is_operator_char = |c: char| matches!(c, '<' | '=' | '>' | '~');
    let at = text.find(is_operator_char).unwrap_or(text.len());
    let (name, bound) = text.split_at(at);
    let name = name.split('@').next()?;
    let (operator, version) = bound.split_at(bound.find(|c| !is_operator_char(c)).unwrap_or(bound.len()));
    let comparison = if version.is_empty() { None } else { VersionOperator::parse(operator) };
    let bounds = comparison.map(|comparison| (comparison, version));
    (!name.is_empty()).then(|| Requirement { name, bounds: bounds.into_iter().collect() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::family::Family;

    fn metadata_format_of(family: Family) -> &'static dyn MetadataFormat {
        family.metadata_format().unwrap()
    }

    /// Parses dependencies and formats them as text, with a question mark after optional ones.
    fn format_dependencies(metadata_format: &dyn MetadataFormat, text: &str) -> Vec<String> {
        let show =
            |dependency: &Dependency<'_>| format!("{dependency}{}", if dependency.is_optional { "?" } else { "" });
        parse_dependencies(metadata_format, text).iter().map(show).collect()
    }

    #[test]
    fn dependency_syntax_of_every_family_is_parsed() {
        for (family, text, expected) in [
            (Family::Rpm, "bash\nrpmlib(X) <= 4.0-1\n/usr/bin/a b", &["bash", "/usr/bin/a b"][..]),
            (Family::Rpm, "libc.so.6(GLIBC_2.34)(64bit)", &["libc.so.6(GLIBC_2.34)(64bit)"]),
            (Family::Rpm, "foo >= 1:2~rc1-3\nfoo < 2", &["foo >= 1:2~rc1-3 < 2"]),
            (Family::Rpm, "(a or b(x) >= 2)", &["a | b(x) >= 2"]),
            (
                Family::Rpm,
                "(crate(a/default) >= 1.0 with crate(a/default) < 2.0~)",
                &["crate(a/default) >= 1.0 < 2.0~"],
            ),
            (Family::Rpm, "((x >= 1 with x < 2) or (x >= 3 with x < 4) or y)", &["x >= 1 < 2 | x >= 3 < 4 | y"]),
            (Family::Rpm, "((a and b) or c)", &["a | c", "b | c"]),
            (Family::Rpm, "(a if b else c)", &["a?", "c?"]),
            (Family::Rpm, "(a unless b)\nx", &["a?", "x"]),
            (Family::Rpm, "(a with b)", &["a"]),
            (Family::Rpm, "(a without b)", &["a"]),
            (Family::Rpm, "(a", &[]),
            (Family::Rpm, "()\n(a xor b)\n", &[]),
            (
                Family::Deb,
                "a (>= 1:2-3), b:any | c (<< 4~), d [amd64],, e(=5)",
                &["a >= 1:2-3", "b | c < 4~", "d", "e = 5"],
            ),
            (Family::Deb, "a (> 1),\n a (< 2)", &["a >= 1 <= 2"]),
            (Family::Deb, "", &[]),
            (
                Family::Arch,
                "glibc>=2.38\nlibfoo.so=1-64\nsh\nx=1:2-3",
                &["glibc >= 2.38", "libfoo.so = 1-64", "sh", "x = 1:2-3"],
            ),
            (
                Family::Alpine,
                "so:libc.musl-x86_64.so.1 a>1.2-r0 a<2 !b c~3 pc:x>=1 d@edge e><Q1abc=",
                &["so:libc.musl-x86_64.so.1", "a > 1.2-r0 < 2", "c ~ 3", "pc:x >= 1", "d", "e"],
            ),
        ] {
            assert_eq!(format_dependencies(metadata_format_of(family), text), expected, "{text}");
        }
        let deep = format!("{}a{}", "(".repeat(100_000), ")".repeat(100_000));
        assert!(parse_dependencies(metadata_format_of(Family::Rpm), &deep).is_empty());
    }

    #[test]
    fn rich_dependency_that_expands_to_thousands_of_alternatives_is_ignored() {
        let text = format!("({}{}c)", "(a and b) or ".repeat(6), "c or ".repeat(57));
        assert!(parse_dependencies(metadata_format_of(Family::Rpm), &text).is_empty());
    }

    #[test]
    fn provided_name_satisfies_dependency_within_its_bounds() {
        for (family, provided_text, dependency, expected) in [
            (Family::Rpm, "foo = 1.2-3", "foo = 1.2", true),
            (Family::Rpm, "foo = 1.2-3", "foo > 1.2", false),
            (Family::Rpm, "foo = 1.2-3", "foo > 1.2-2", true),
            (Family::Rpm, "foo", "foo > 5", true),
            (Family::Rpm, "foo = 2:1", "foo < 2", false),
            (Family::Rpm, "foo = 1\nfoo = 3", "foo = 1\nfoo = 3", true),
            (Family::Rpm, "/usr/bin/sh", "/usr/bin/sh", true),
            (Family::Deb, "mail-agent", "mail-agent", true),
            (Family::Deb, "mail-agent", "mail-agent (>= 1)", false),
            (Family::Deb, "x (= 1.5)", "x (>= 1), x (<< 2)", true),
            (Family::Deb, "x (= 2)", "x (>= 1), x (<< 2)", false),
            (Family::Arch, "libfoo.so=2-64", "libfoo.so=1-64", false),
            (Family::Arch, "sh", "sh", true),
            (Family::Arch, "java=17", "java>=11", true),
            (Family::Alpine, "so:libz.so.1=1.3.1", "so:libz.so.1", true),
            (Family::Alpine, "cmd:sh=1.36-r2", "cmd:sh~1.36", true),
            (Family::Alpine, "cmd:sh", "cmd:sh>1", false),
        ] {
            let metadata_format = metadata_format_of(family);
            let provided = parse_provides(metadata_format, provided_text);
            let relation = &parse_dependencies(metadata_format, dependency)[0].any_of[0];
            assert_eq!(
                relation.is_satisfied_by(metadata_format, provided.iter().cloned()),
                expected,
                "{provided_text} for {dependency}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_yields_empty_names(text in prop_oneof!["[a-c()<>=~,|! \n0-9:@.]{0,60}", "(\\(|a|b >= 1| or | and | with | if | else |\\)){0,30}", any::<String>()]) {
            for metadata_format in Family::ALL.iter().filter_map(|family| family.metadata_format()) {
                for dependency in parse_dependencies(metadata_format, &text) {
                    prop_assert!(!dependency.any_of.is_empty() && dependency.any_of.iter().all(|relation| !relation.name.is_empty()));
                }
                prop_assert!(parse_provides(metadata_format, &text).iter().all(|provided| !provided.name.is_empty()));
            }
        }
    }
}
