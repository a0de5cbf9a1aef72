//! Shared code for comparing package versions. The version ordering of every package family (deb, RPM and so on) is
//! total, so the newest version is well defined for any input. Where a package manager's own ordering of malformed
//! versions is not total, the family's module documents the difference.

use std::cmp::Ordering;

/// A version of the form `EPOCH:VERSION-RELEASE`, in which the epoch and release are optional.
pub(super) struct EpochVersionRelease<'v> {
    epoch: &'v [u8],
    version: &'v [u8],
    pub(super) release: Option<&'v [u8]>,
}

impl<'v> EpochVersionRelease<'v> {
    pub(super) fn parse(text: &'v str) -> Self {
        let (epoch, rest) = match text.split_once(':') {
            Some((epoch, rest)) if epoch.bytes().all(|b| b.is_ascii_digit()) => (epoch, rest),
            _ => ("", text),
        };
        let (version, release) =
            rest.rsplit_once('-').map_or((rest, None), |(version, release)| (version, Some(release)));
        let epoch = if epoch.is_empty() { "0" } else { epoch };
        Self { epoch: epoch.as_bytes(), version: version.as_bytes(), release: release.map(str::as_bytes) }
    }

    /// Compares the epoch, version and release one after another, using the package family's comparison function
    /// `compare_part`. A missing release sorts before any release.
    pub(super) fn compare(&self, other: &Self, compare_part: fn(&[u8], &[u8]) -> Ordering) -> Ordering {
        self.compare_ignoring_missing_release(other, compare_part)
            .then_with(|| self.release.is_some().cmp(&other.release.is_some()))
    }

    /// Works like [`Self::compare`], but ignores the release if only one side has it. This lets version `1.2-3` satisfy
    /// the dependency `foo = 1.2`.
    pub(super) fn compare_ignoring_missing_release(
        &self,
        other: &Self,
        compare_part: fn(&[u8], &[u8]) -> Ordering,
    ) -> Ordering {
        let release = || self.release.zip(other.release).map_or(Ordering::Equal, |(a, b)| compare_part(a, b));
        compare_part(self.epoch, other.epoch).then_with(|| compare_part(self.version, other.version)).then_with(release)
    }
}

/// A string of digits of any length that is compared by numeric value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VersionNumber<'v> {
    /// The number of digits, excluding leading zeros.
    length: usize,
    digits: &'v [u8],
}

impl<'v> VersionNumber<'v> {
    pub(super) fn from_digits(digits: &'v [u8]) -> Self {
        let zeros = digits.iter().take_while(|b| **b == b'0').count();
        Self { length: digits.len() - zeros, digits: &digits[zeros..] }
    }
}

/// Removes and returns the longest prefix of `text` whose bytes all satisfy `predicate`.
pub(super) fn take_prefix_while<'v>(text: &mut &'v [u8], predicate: impl Fn(&u8) -> bool) -> &'v [u8] {
    let (taken, rest) = text.split_at(text.iter().take_while(|b| predicate(b)).count());
    *text = rest;
    taken
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::family::Family;
    use crate::family::relation::VersionOperator;

    /// Asserts that versions within a group are equal and that the groups are in ascending order.
    pub(in crate::family) fn assert_versions_ascending(order: fn(&str, &str) -> Ordering, groups: &[&[&str]]) {
        for (i, group) in groups.iter().enumerate() {
            for (j, other) in groups.iter().enumerate() {
                for (a, b) in group.iter().flat_map(|a| other.iter().map(move |b| (a, b))) {
                    assert_eq!(order(a, b), i.cmp(&j), "{a} to {b}");
                }
            }
        }
    }

    fn arbitrary_version_string() -> impl Strategy<Value = String> {
        let realistic =
            "([0-9]{0,2}:)?[0-9]{1,2}([.~^+_]{0,2}([0-9]{1,3}|[a-c]{1,2}|rc|_alpha|_p)){0,4}(-r?[0-9.~a]{0,3})?";
        prop_oneof![realistic.prop_map(String::from), "[01a.~^:_-]{0,6}", any::<String>()]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]
        #[test]
        fn version_order_of_every_family_is_total(a in arbitrary_version_string(), b in arbitrary_version_string(), c in arbitrary_version_string()) {
            for metadata in Family::ALL.iter().filter_map(|family| family.metadata_format()) {
                let order = |a: &str, b: &str| metadata.compare_versions(a, b);
                prop_assert_eq!(order(&a, &a), Ordering::Equal);
                prop_assert_eq!(order(&a, &b), order(&b, &a).reverse());
                let mut sorted = [&a, &b, &c];
                sorted.sort_by(|a, b| order(a, b));
                prop_assert!(order(sorted[0], sorted[2]).is_le(), "{:?}: {:?}", metadata, sorted);
                if order(sorted[0], sorted[1]).is_eq() {
                    prop_assert_eq!(order(sorted[0], sorted[2]), order(sorted[1], sorted[2]));
                }
                for comparison in [VersionOperator::AtLeast, VersionOperator::BeginsWith] {
                    let _ = metadata.satisfies_constraint(Some(&a), comparison, &b);
                }
            }
        }
    }
}
