//! Compares Arch Linux package versions.

use std::cmp::Ordering;

use crate::family::relation::VersionOperator;
use crate::family::version::{EpochVersionRelease, VersionNumber, take_prefix_while};

pub(super) fn compare(a: &str, b: &str) -> Ordering {
    EpochVersionRelease::parse(a).compare(&EpochVersionRelease::parse(b), compare_version_part)
}

pub(super) fn satisfies_constraint(version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
    version.is_some_and(|version| {
        comparison.accepts_ordering(
            EpochVersionRelease::parse(version)
                .compare_ignoring_missing_release(&EpochVersionRelease::parse(bound), compare_version_part),
        )
    })
}

fn compare_version_part(a: &[u8], b: &[u8]) -> Ordering {
    tokenise(a).cmp(tokenise(b))
}

/// A component of a version. The variants are declared in sort order, oldest first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum VersionToken<'v> {
    /// Letters with no separator before them mark a pre-release: `1.0rc` is older than `1.0`.
    Letters(&'v [u8]),
    End,
    Part {
        /// The number of separator bytes before this component. A version with more separators is considered newer.
        separators: usize,
        run: AlphanumericRun<'v>,
    },
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AlphanumericRun<'v> {
    Letters(&'v [u8]),
    Number(VersionNumber<'v>),
}

/// Splits a version into components, following `alpm_pkg_vercmp`. Unlike libalpm, this ignores trailing separators,
/// because libalpm's comparison of `1..a`, `1.` and `1.1` is not transitive.
fn tokenise(mut text: &[u8]) -> impl Iterator<Item = VersionToken<'_>> {
    let mut has_ended = false;
    std::iter::from_fn(move || {
        let separators = take_prefix_while(&mut text, |b| !b.is_ascii_alphanumeric()).len();
        Some(match text {
            [] if has_ended => return None,
            [] => {
                has_ended = true;
                VersionToken::End
            }
            [b'0'..=b'9', ..] => {
                let run = AlphanumericRun::Number(VersionNumber::from_digits(take_prefix_while(
                    &mut text,
                    u8::is_ascii_digit,
                )));
                VersionToken::Part { separators, run }
            }
            _ => {
                let letters = take_prefix_while(&mut text, u8::is_ascii_alphabetic);
                match separators {
                    0 => VersionToken::Letters(letters),
                    _ => VersionToken::Part { separators, run: AlphanumericRun::Letters(letters) },
                }
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::relation::VersionOperator::*;
    use crate::family::version::tests::assert_versions_ascending;

    #[test]
    fn versions_sort_in_pacman_order() {
        assert_versions_ascending(
            compare,
            &[
                &["1.0a"],
                &["1.0b"],
                &["1.0beta"],
                &["1.0p"],
                &["1.0pre"],
                &["1.0rc"],
                &["1.0", "1.00", "1_0", "0:1.0"],
                &["1.0-1"],
                &["1.0-1.1"],
                &["1.0-2"],
                &["1.0-10"],
                &["1.0.a-1"],
                &["1.0.1-1"],
                &["1.0..1-1"],
                &["1.5.b-1"],
                &["1.5.1-1"],
                &["2.0-1"],
                &["20240101-1"],
                &["1:1.0-1"],
                &["2:0.1-1"],
            ],
        );
    }

    #[test]
    fn release_is_ignored_when_one_side_omits_it() {
        assert!(
            satisfies_constraint(Some("1:1.2-3"), Equal, "1:1.2")
                && satisfies_constraint(Some("1.3-1"), Greater, "1.2")
        );
    }
}
