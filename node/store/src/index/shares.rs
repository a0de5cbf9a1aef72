//! Disk usage by content type: distributions, container images, Python packages, OSTree and content requested by
//! digest. The index stores a total for each type except distributions, and all remaining bytes count as distributions.
//! An index from an earlier version of imirror, which has no such totals, therefore remains valid.

use imirror_common::by_digest::DigestRequest;
use imirror_content::family::{Family, classify_url};
use imirror_content::{Algorithm, Url};
use redb::{ReadableTable, Table};

use super::database::TOTALS_TABLE;
use super::{Index, migration};

pub(super) const BY_DIGEST_TOTAL_KEY: &str = "bytes by digest";

/// The kind of content under which an object's disk usage is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskUsageCategory {
    /// Packages, metadata and installation images of Linux distributions, and all content that is in no other category.
    Distributions,
    Images,
    Python,
    Ostree,
    /// Machine learning models, conda packages, Go modules and any other content that clients request by digest.
    ByDigest,
}

/// The content types whose total disk usage is stored in the index, each with the database key of that total. The keys
/// must never change.
const CATEGORIES_WITH_STORED_TOTALS: [(DiskUsageCategory, &str); 4] = [
    (DiskUsageCategory::Images, "bytes images"),
    (DiskUsageCategory::Python, "bytes python"),
    (DiskUsageCategory::Ostree, "bytes ostree"),
    (DiskUsageCategory::ByDigest, BY_DIGEST_TOTAL_KEY),
];

impl DiskUsageCategory {
    /// Returns the name of this category as `imirror status` prints it.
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
    pub(crate) fn from_url(url: &str) -> Self {
        match Url::parse(url).ok().and_then(|url| classify_url(&url).family) {
            Some(Family::Containers) => Self::Images,
            Some(Family::Python) => Self::Python,
            Some(Family::Ostree) => Self::Ostree,
            Some(Family::ByDigest) if !is_distribution_package_by_digest(url) => Self::ByDigest,
            _ => Self::Distributions,
        }
    }
}

/// Returns whether `cache_url` names a distribution's package by its digest, as apt does for an unsigned repository.
/// Snaps, which are the only content with SHA3-384, count as such packages.
fn is_distribution_package_by_digest(cache_url: &str) -> bool {
    DigestRequest::from_cache_url(cache_url).is_some_and(|DigestRequest { digest, url }| {
        digest.algorithm() == Algorithm::Sha3_384
            || matches!(classify_url(&url).family, Some(Family::Deb | Family::Rpm))
    })
}

/// The number of bytes that a batch of index changes adds to or removes from each disk usage category.
#[derive(Default)]
pub(super) struct UsageDeltasByCategory([i64; CATEGORIES_WITH_STORED_TOTALS.len()]);

impl UsageDeltasByCategory {
    pub(super) fn add(&mut self, url: &str, bytes: i64) {
        let category = DiskUsageCategory::from_url(url);
        if let Some(index) = CATEGORIES_WITH_STORED_TOTALS.iter().position(|(counted, _)| *counted == category) {
            self.0[index] = self.0[index].saturating_add(bytes);
        }
    }

    /// Adds these byte counts to the per-category totals in the index, and returns the new totals.
    pub(super) fn write(&self, totals: &mut Table<'_, &str, u64>) -> Result<CategoryTotals, redb::Error> {
        let mut sums = read_bytes_per_category(totals)?;
        migration::mark_if_current(totals)?;
        for (((_, name), change), sum) in CATEGORIES_WITH_STORED_TOTALS.iter().zip(self.0).zip(&mut sums) {
            *sum = sum.saturating_add_signed(change);
            totals.insert(name, *sum)?;
        }
        Ok(sums)
    }
}

/// The total bytes of each category in `CATEGORIES_WITH_STORED_TOTALS`.
pub(super) type CategoryTotals = [u64; CATEGORIES_WITH_STORED_TOTALS.len()];

fn read_bytes_per_category(totals: &impl ReadableTable<&'static str, u64>) -> Result<CategoryTotals, redb::Error> {
    let mut sums = CategoryTotals::default();
    for ((_, name), sum) in CATEGORIES_WITH_STORED_TOTALS.iter().zip(&mut sums) {
        *sum = totals.get(name)?.map_or(0, |value| value.value());
    }
    Ok(sums)
}

impl Index {
    /// Loads the disk usage of each content category from the index file.
    pub(super) fn read_usage_by_category(&self) {
        if let Ok(sums) = self.with_read_transaction(|read| read_bytes_per_category(&read.open_table(TOTALS_TABLE)?)) {
            *self.category_totals.lock() = sums;
        }
    }

    /// Returns the disk usage of each content type, in bytes.
    pub(crate) fn usage_by_category(&self) -> Vec<(DiskUsageCategory, u64)> {
        let sums = *self.category_totals.lock();
        let rest = self.total_bytes().saturating_sub(sums.iter().sum());
        let counted = CATEGORIES_WITH_STORED_TOTALS.iter().zip(sums).map(|((category, _), bytes)| (*category, bytes));
        std::iter::once((DiskUsageCategory::Distributions, rest)).chain(counted).collect()
    }
}
