//! Compares Alpine package versions.

use std::cmp::Ordering;

use crate::family::relation::Comparison;
use crate::family::version::{Number, take};

pub(super) fn compare(a: &str, b: &str) -> Ordering {
    tokens(a.as_bytes()).cmp(tokens(b.as_bytes()))
}

/// Returns whether `version` satisfies the bound. The `~` operator matches versions that start with the bound's
/// components.
pub(super) fn satisfies(version: Option<&str>, comparison: Comparison, bound: &str) -> bool {
    version.is_some_and(|version| match comparison {
        Comparison::BeginsWith => {
            let mut version = tokens(version.as_bytes());
            tokens(bound.as_bytes()).take_while(|token| *token != Token::End).all(|t| version.next() == Some(t))
        }
        _ => comparison.accepts(compare(version, bound)),
    })
}

/// A component of a version. The variants are declared in sort order, oldest first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Token<'v> {
    PreRelease(usize),
    /// The text is not a valid version from here on, and the rest is ignored.
    Invalid,
    End,
    Revision(Number<'v>),
    Commit(&'v [u8]),
    SuffixNumber(Number<'v>),
    PostRelease(usize),
    Letter(u8),
    Digits(Digits<'v>),
    First(Number<'v>),
}

/// A numeric component after a dot. If it has a leading zero, it is compared as a decimal fraction.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Digits<'v> {
    Fraction(&'v [u8]),
    Number(Number<'v>),
}

const PRE_RELEASES: [&[u8]; 4] = [b"alpha", b"beta", b"pre", b"rc"];
const POST_RELEASES: [&[u8]; 5] = [b"cvs", b"svn", b"git", b"hg", b"p"];

/// The kinds of component in the order in which they must appear in a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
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
fn tokens(mut text: &[u8]) -> impl Iterator<Item = Token<'_>> {
    let mut stage = Stage::Start;
    std::iter::from_fn(move || {
        (stage < Stage::Done).then(|| {
            let (token, next) = token(&mut text, stage).unwrap_or((Token::Invalid, Stage::Done));
            stage = next;
            token
        })
    })
}

/// Parses the next component and returns it with the new stage. Returns `None` if the text is not valid at this stage.
fn token<'v>(text: &mut &'v [u8], stage: Stage) -> Option<(Token<'v>, Stage)> {
    let first = text.first().copied();
    let mut rest = text.get(1..).unwrap_or_default();
    let after_digits = stage == Stage::Digits;
    let found = match first {
        Some(b'0'..=b'9') if stage == Stage::Start || stage == Stage::Suffix => {
            let number = Number::of(take(text, u8::is_ascii_digit));
            return Some(match stage {
                Stage::Start => (Token::First(number), Stage::Digits),
                _ => (Token::SuffixNumber(number), Stage::SuffixNumber),
            });
        }
        None if stage > Stage::Start => (Token::End, Stage::Done),
        Some(b'.') if after_digits => match take(&mut rest, u8::is_ascii_digit) {
            [] => return None,
            digits @ [b'0', ..] => (Token::Digits(Digits::Fraction(digits)), Stage::Digits),
            digits => (Token::Digits(Digits::Number(Number::of(digits))), Stage::Digits),
        },
        Some(letter @ b'a'..=b'z') if after_digits => (Token::Letter(letter), Stage::Letter),
        Some(b'_') if (Stage::Digits..=Stage::SuffixNumber).contains(&stage) => {
            let suffix = take(&mut rest, u8::is_ascii_lowercase);
            let at = |known: &[&[u8]]| known.iter().position(|known| *known == suffix);
            let token = at(&PRE_RELEASES).map(Token::PreRelease);
            (token.or_else(|| at(&POST_RELEASES).map(Token::PostRelease))?, Stage::Suffix)
        }
        Some(b'~') if (Stage::Digits..Stage::Commit).contains(&stage) => match take(&mut rest, u8::is_ascii_hexdigit) {
            [] => return None,
            commit => (Token::Commit(commit), Stage::Commit),
        },
        Some(b'-') if (Stage::Digits..Stage::Revision).contains(&stage) => {
            rest = rest.strip_prefix(b"r")?;
            let digits = take(&mut rest, u8::is_ascii_digit);
            (Token::Revision((!digits.is_empty()).then(|| Number::of(digits))?), Stage::Revision)
        }
        _ => return None,
    };
    *text = rest;
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::relation::Comparison::*;
    use crate::family::version::tests::ascending;

    #[test]
    fn versions_sort_in_apk_order() {
        ascending(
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
        let begins = |version, prefix| satisfies(Some(version), BeginsWith, prefix);
        assert!(begins("1.2.3-r0", "1.2") && begins("1.2-r1", "1.2-r1") && begins("3.12.1_p1", "3"));
        assert!(!begins("1.20", "1.2") && !begins("1.2", "1.2.0") && !begins("1.2-r11", "1.2-r1"));
        assert!(satisfies(Some("1.2-r3"), Greater, "1.2"));
    }
}
