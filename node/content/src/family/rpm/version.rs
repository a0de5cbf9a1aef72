//! Compares RPM package versions.

use std::cmp::Ordering;

use crate::family::relation::VersionOperator;
use crate::family::version::{EpochVersionRelease, VersionNumber, take_prefix_while};

pub(super) fn compare(a: &str, b: &str) -> Ordering {
    EpochVersionRelease::parse(a).compare(&EpochVersionRelease::parse(b), compare_version_part)
}

/// Returns whether `version` satisfies a dependency's version constraint. In RPM, a name provided without a version
/// satisfies every constraint.
pub(super) fn satisfies_constraint(version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
    version.is_none_or(|version| {
        comparison.accepts_ordering(
            EpochVersionRelease::parse(version)
                .compare_ignoring_missing_release(&EpochVersionRelease::parse(bound), compare_version_part),
        )
    })
}

fn compare_version_part(a: &[u8], b: &[u8]) -> Ordering {
    tokenise(a).cmp(tokenise(b))
}

/// A component of a version. The variants are declared in sort order, so a tilde is older than the end of the version
/// and a caret is newer.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum VersionToken<'v> {
    Tilde,
    End,
    Caret,
    Letters(&'v [u8]),
    Number(VersionNumber<'v>),
}

/// Splits a version as `rpmvercmp` does, into tildes, carets and runs of letters or digits. All other characters are
/// separators.
fn tokenise(mut text: &[u8]) -> impl Iterator<Item = VersionToken<'_>> {
    let mut has_ended = false;
    std::iter::from_fn(move || {
        take_prefix_while(&mut text, |b| !b.is_ascii_alphanumeric() && !matches!(b, b'~' | b'^'));
        let token = match text {
            [] if has_ended => return None,
            [] => VersionToken::End,
            [b'~', ..] => VersionToken::Tilde,
            [b'^', ..] => VersionToken::Caret,
            [b'0'..=b'9', ..] => {
                VersionToken::Number(VersionNumber::from_digits(take_prefix_while(&mut text, u8::is_ascii_digit)))
            }
            _ => VersionToken::Letters(take_prefix_while(&mut text, u8::is_ascii_alphabetic)),
        };
        has_ended = token == VersionToken::End;
        if matches!(token, VersionToken::Tilde | VersionToken::Caret) {
            text = &text[1..];
        }
        Some(token)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::relation::VersionOperator::*;
    use crate::family::version::tests::assert_versions_ascending;

    #[test]
    fn versions_sort_in_rpm_order() {
        // These are the difficult cases from rpm's own test suite, arranged in ascending order.
        assert_versions_ascending(
            compare,
            &[
                &["~~", "~~."],
                &["~", "0:~"],
                &[""],
                &["^"],
                &["xyz10"],
                &["xyz10.1", "xyz.10.1", "xyz..10.1"],
                &["1.0~rc1~git123"],
                &["1.0~rc1"],
                &["1.0~rc2", "1.0~rc_2"],
                &["1.0", "1.00", "01.0", "1_0", "1.0.", "0:1.0"],
                &["1.0^"],
                &["1.0^20160101~pre"],
                &["1.0^20160101"],
                &["1.0^20160102"],
                &["1.0a"],
                &["1.0aa"],
                &["1.0.1"],
                &["1.0.1^git1~pre"],
                &["1.0.1^git1"],
                &["1.0.1^git1^1"],
                &["1.5"],
                &["1.10"],
                &["5.5p1"],
                &["5.5p2"],
                &["5.5p10"],
                &["5.6p1"],
                &["20101121"],
                &["99999999999999999999999998"],
                &["99999999999999999999999999"],
                &["1:0.1-1"],
                &["1:0.1-1.fc41"],
                &["1:0.1-2"],
                &["10:0"],
            ],
        );
    }

    #[test]
    fn release_is_ignored_when_one_side_omits_it() {
        for (version, comparison, bound, expected) in [
            ("1.2-3", Equal, "1.2", true),
            ("1.2", Equal, "1.2-3", true),
            ("1.2-3", Less, "1.2-4", true),
            ("1:1.2-3", Greater, "1.2", true),
            ("1.2-3", Greater, "1.2", false),
        ] {
            assert_eq!(
                satisfies_constraint(Some(version), comparison, bound),
                expected,
                "{version} {comparison:?} {bound}"
            );
        }
    }
}
