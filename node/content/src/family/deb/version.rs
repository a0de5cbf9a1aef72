//! Compares Debian package versions as specified in deb-version(7).

use std::cmp::Ordering;

use crate::family::version::{EpochVersionRelease, VersionNumber, take_prefix_while};

/// Compares two versions. A missing revision is treated as `0`.
pub(super) fn compare(a: &str, b: &str) -> Ordering {
    let [a, b] = [a, b].map(|text| {
        let mut evr = EpochVersionRelease::parse(text);
        evr.release = evr.release.or(Some(b""));
        evr
    });
    a.compare(&b, compare_version_part)
}

/// Compares alternating runs of non-digits and digits. Among non-digits, a tilde sorts before the end of the run, and
/// letters sort before all other characters.
fn compare_version_part(mut a: &[u8], mut b: &[u8]) -> Ordering {
    fn character_sort_keys(text: &[u8]) -> impl Iterator<Item = (u8, u8)> {
        let rank = |b: &u8| match b {
            b'~' => (0, 0),
            b if b.is_ascii_alphabetic() => (2, *b),
            b => (3, *b),
        };
        text.iter().map(rank).chain([(1, 0)])
    }
    while !(a.is_empty() && b.is_empty()) {
        let is_non_digit = |b: &u8| !b.is_ascii_digit();
        let order = character_sort_keys(take_prefix_while(&mut a, is_non_digit))
            .cmp(character_sort_keys(take_prefix_while(&mut b, is_non_digit)));
        let order = order.then_with(|| {
            VersionNumber::from_digits(take_prefix_while(&mut a, u8::is_ascii_digit))
                .cmp(&VersionNumber::from_digits(take_prefix_while(&mut b, u8::is_ascii_digit)))
        });
        if order.is_ne() {
            return order;
        }
    }
    Ordering::Equal
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::version::tests::assert_versions_ascending;

    #[test]
    fn versions_sort_in_dpkg_order() {
        assert_versions_ascending(
            compare,
            &[
                &["0~~"],
                &["0~~a"],
                &["0~"],
                &["0", "", "00", "0:0", "0-0", "0-"],
                &["0a"],
                &["0a1"],
                &["0.1"],
                &["1~rc1-1"],
                &["1-1~bpo12+1"],
                &["1-1"],
                &["1-1a"],
                &["1-1+b1"],
                &["1-1+b2"],
                &["1-1+deb12u1"],
                &["1a-1"],
                &["1+dfsg-1"],
                &["1-1-1"],
                &["1.2.3"],
                &["1.2.3-0ubuntu1"],
                &["1.2.10"],
                &["7.6p2-4", "0:7.6p2-4"],
                &["10.3-3+really10.2"],
                &["1:0"],
                &["2:0"],
                &["10:0"],
            ],
        );
        // Letters sort before `+` and `.`, unlike in ASCII order.
        assert_versions_ascending(compare, &[&["1.2~"], &["1.2"], &["1.2Z+"], &["1.2a"], &["1.2+"], &["1.2."]]);
    }
}
