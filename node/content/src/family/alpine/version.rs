//! Compares Alpine package versions.

use std::cmp::Ordering;

use crate::family::relation::VersionOperator;
use crate::family::version::{VersionNumber, take_prefix_while};

pub(super) fn compare(a: &str, b: &str) -> Ordering {
    tokenise(a.as_bytes()).cmp(tokenise(b.as_bytes()))
}

/// Returns whether `version` satisfies a dependency's version constraint, which consists of `comparison` and `bound`.
/// Alpine's `~` operator matches versions that start with the components of `bound`.
pub(super) fn satisfies_constraint(version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
    version.is_some_and(|version| match comparison {
        VersionOperator::BeginsWith => {
            let mut version = tokenise(version.as_bytes());
            tokenise(bound.as_bytes())
                .take_while(|token| *token != VersionToken::End)
                .all(|t| version.next() == Some(t))
        }
        _ => comparison.accepts_ordering(compare(version, bound)),
    })
}

/// A component of a version. The variants are declared in sort order, oldest first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum VersionToken<'v> {
    PreRelease(usize),
    /// Marks the point at which the version string becomes invalid. The rest of the string is ignored.
    Invalid,
    End,
    Revision(VersionNumber<'v>),
    Commit(&'v [u8]),
    SuffixNumber(VersionNumber<'v>),
    PostRelease(usize),
    Letter(u8),
    Digits(DottedNumber<'v>),
    First(VersionNumber<'v>),
}

/// A numeric component after a dot. If it has a leading zero, it is compared as a decimal fraction.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DottedNumber<'v> {
    Fraction(&'v [u8]),
    Number(VersionNumber<'v>),
}

const PRE_RELEASE_SUFFIXES: [&[u8]; 4] = [b"alpha", b"beta", b"pre", b"rc"];
const POST_RELEASE_SUFFIXES: [&[u8]; 5] = [b"cvs", b"svn", b"git", b"hg", b"p"];

/// The kinds of version component, in the order in which they must appear in a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ParseStage {
    Start,
    Digits,
    Letter,
    Suffix,
    SuffixNumber,
    Commit,
    Revision,
    Done,
}

/// Splits a version such as `1.2.3a_rc1_p2~0123abc-r4` into components, following `apk_version_compare` in apk 3.
fn tokenise(mut text: &[u8]) -> impl Iterator<Item = VersionToken<'_>> {
    let mut stage = ParseStage::Start;
    std::iter::from_fn(move || {
        (stage < ParseStage::Done).then(|| {
            let (token, next) = next_token(&mut text, stage).unwrap_or((VersionToken::Invalid, ParseStage::Done));
            stage = next;
            token
        })
    })
}

/// Parses the next component of a version string, and returns it with the parser's new stage. Returns `None` if the
/// text cannot follow the components that have been parsed so far.
fn next_token<'v>(text: &mut &'v [u8], stage: ParseStage) -> Option<(VersionToken<'v>, ParseStage)> {
    let first = text.first().copied();
    let mut rest = text.get(1..).unwrap_or_default();
    let after_digits = stage == ParseStage::Digits;
    let found = match first {
        Some(b'0'..=b'9') if stage == ParseStage::Start || stage == ParseStage::Suffix => {
            let number = VersionNumber::from_digits(take_prefix_while(text, u8::is_ascii_digit));
            return Some(match stage {
                ParseStage::Start => (VersionToken::First(number), ParseStage::Digits),
                _ => (VersionToken::SuffixNumber(number), ParseStage::SuffixNumber),
            });
        }
        None if stage > ParseStage::Start => (VersionToken::End, ParseStage::Done),
        Some(b'.') if after_digits => match take_prefix_while(&mut rest, u8::is_ascii_digit) {
            [] => return None,
            digits @ [b'0', ..] => (VersionToken::Digits(DottedNumber::Fraction(digits)), ParseStage::Digits),
            digits => {
                (VersionToken::Digits(DottedNumber::Number(VersionNumber::from_digits(digits))), ParseStage::Digits)
            }
        },
        Some(letter @ b'a'..=b'z') if after_digits => (VersionToken::Letter(letter), ParseStage::Letter),
        Some(b'_') if (ParseStage::Digits..=ParseStage::SuffixNumber).contains(&stage) => {
            let suffix = take_prefix_while(&mut rest, u8::is_ascii_lowercase);
            let position_in = |known: &[&[u8]]| known.iter().position(|known| *known == suffix);
            let token = position_in(&PRE_RELEASE_SUFFIXES).map(VersionToken::PreRelease);
            (token.or_else(|| position_in(&POST_RELEASE_SUFFIXES).map(VersionToken::PostRelease))?, ParseStage::Suffix)
        }
        Some(b'~') if (ParseStage::Digits..ParseStage::Commit).contains(&stage) => {
            match take_prefix_while(&mut rest, u8::is_ascii_hexdigit) {
                [] => return None,
                commit => (VersionToken::Commit(commit), ParseStage::Commit),
            }
        }
        Some(b'-') if (ParseStage::Digits..ParseStage::Revision).contains(&stage) => {
            rest = rest.strip_prefix(b"r")?;
            let digits = take_prefix_while(&mut rest, u8::is_ascii_digit);
            (
                VersionToken::Revision((!digits.is_empty()).then(|| VersionNumber::from_digits(digits))?),
                ParseStage::Revision,
            )
        }
        _ => return None,
    };
    *text = rest;
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::relation::VersionOperator::*;
    use crate::family::version::tests::assert_versions_ascending;

    #[test]
    fn versions_sort_in_apk_order() {
        assert_versions_ascending(
            compare,
            &[
                &["", "nonsense", "."],
                &["0.1.0_alpha_pre2"],
                &["0.1.0_alpha"],
                &["0.1.0_alpha2"],
                &["0.1.0_beta"],
                &["0.1.0_pre20191002222144-r0"],
                &["0.1.0_rc1"],
                &["0.1.0", "00.1.0"],
                &["0.1.0-r0"],
                &["0.1.0-r1"],
                &["0.1.0-r10"],
                &["0.1.0~0123abc"],
                &["0.1.0~0123abc-r1"],
                &["0.1.0_git20240101"],
                &["0.1.0_p1"],
                &["0.1.0a"],
                &["0.1.0b"],
                &["0.1.0.1"],
                &["0.1.00"],
                &["0.1.05"],
                &["0.1.1"],
                &["0.1.10"],
                &["2.3_pre2"],
                &["2.3"],
                &["8.2.0"],
                &["8.2.1"],
                &["8.10"],
                &["20050718-r1"],
                &["20050718-r2"],
                &["20050718.1"],
            ],
        );
    }

    #[test]
    fn tilde_bound_matches_versions_with_that_prefix() {
        let matches_prefix = |version, prefix| satisfies_constraint(Some(version), BeginsWith, prefix);
        assert!(
            matches_prefix("1.2.3-r0", "1.2") && matches_prefix("1.2-r1", "1.2-r1") && matches_prefix("3.12.1_p1", "3")
        );
        assert!(
            !matches_prefix("1.20", "1.2") && !matches_prefix("1.2", "1.2.0") && !matches_prefix("1.2-r11", "1.2-r1")
        );
        assert!(satisfies_constraint(Some("1.2-r3"), Greater, "1.2"));
    }
}
