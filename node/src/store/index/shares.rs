//! Disk usage by content type: distributions, container images, Python packages, OSTree and content requested by
//! digest. The index stores a total for each type except distributions. The remaining bytes count as distributions,
//! which also works for an index written by an earlier version.

use redb::{ReadableTable, Table};

use super::Index;
use super::database::TOTALS_TABLE;
use crate::content::Url;
use crate::family::{Family, classify};

/// The kind of content that an object is part of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UsageCategory {
    /// Packages, metadata and installation images of Linux distributions, and whatever else passes through.
    Distributions,
    Images,
    Python,
    Ostree,
    /// Models, conda packages, Go modules and whatever else clients request by digest.
    ByDigest,
}

/// The content types that have a stored total, with their keys in the index. The keys must never change.
const COUNTED_CATEGORIES: [(UsageCategory, &str); 4] = [
    (UsageCategory::Images, "bytes images"),
    (UsageCategory::Python, "bytes python"),
    (UsageCategory::Ostree, "bytes ostree"),
    (UsageCategory::ByDigest, "bytes by digest"),
];

impl UsageCategory {
    /// Returns the label that `status` prints.
    pub fn label(self) -> &'static str {
        match self {
            Self::Distributions => "distributions",
            Self::Images => "images",
            Self::Python => "Python",
            Self::Ostree => "OSTree",
            Self::ByDigest => "models and modules",
        }
    }

    /// Returns the content type of an object stored under this URL.
    pub fn from_url(url: &str) -> Self {
        match Url::parse(url).ok().and_then(|url| classify(&url).family) {
            Some(Family::Containers) => Self::Images,
            Some(Family::Python) => Self::Python,
            Some(Family::Ostree) => Self::Ostree,
            Some(Family::ByDigest) => Self::ByDigest,
            _ => Self::Distributions,
        }
    }
}

/// The change in bytes that a batch of index changes makes to each category's total.
#[derive(Default)]
pub(super) struct CategoryDeltas([i64; COUNTED_CATEGORIES.len()]);

impl CategoryDeltas {
    pub(super) fn add(&mut self, url: &str, bytes: i64) {
        let share = UsageCategory::from_url(url);
        if let Some(place) = COUNTED_CATEGORIES.iter().position(|(counted, _)| *counted == share) {
            self.0[place] = self.0[place].saturating_add(bytes);
        }
    }

    /// Applies the changes to the stored totals and returns the new totals.
    pub(super) fn write(&self, totals: &mut Table<'_, &str, u64>) -> Result<CategoryTotals, redb::Error> {
        let mut sums = read_category_totals(totals)?;
        for (((_, name), change), sum) in COUNTED_CATEGORIES.iter().zip(self.0).zip(&mut sums) {
            *sum = sum.saturating_add_signed(change);
            totals.insert(name, *sum)?;
        }
        Ok(sums)
    }
}

/// The total bytes of each category in `COUNTED_CATEGORIES`.
pub(super) type CategoryTotals = [u64; COUNTED_CATEGORIES.len()];

fn read_category_totals(totals: &impl ReadableTable<&'static str, u64>) -> Result<CategoryTotals, redb::Error> {
    let mut sums = CategoryTotals::default();
    for ((_, name), sum) in COUNTED_CATEGORIES.iter().zip(&mut sums) {
        *sum = totals.get(name)?.map_or(0, |value| value.value());
    }
    Ok(sums)
}

impl Index {
    /// Loads the totals that an earlier run stored.
    pub(super) fn read_usage_by_category(&self) {
        if let Ok(sums) = self.with_read_transaction(|read| read_category_totals(&read.open_table(TOTALS_TABLE)?)) {
            *self.shares.lock() = sums;
        }
    }

    /// Returns the disk usage of each content type, in bytes.
    pub(in crate::store) fn usage_by_category(&self) -> Vec<(UsageCategory, u64)> {
        let sums = *self.shares.lock();
        let rest = self.total_bytes().saturating_sub(sums.iter().sum());
        let counted = COUNTED_CATEGORIES.iter().zip(sums).map(|((share, _), bytes)| (*share, bytes));
        std::iter::once((UsageCategory::Distributions, rest)).chain(counted).collect()
    }
}
