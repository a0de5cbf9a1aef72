//! Disk usage by content type: distributions, container images, Python packages and OSTree. The index stores totals
//! only for the last three. The remainder counts as distributions, which also works for an index written by an earlier
//! version.

use redb::{ReadableTable, Table};

use super::Index;
use super::database::TOTALS;
use crate::content::Url;
use crate::family::{Family, classify};

/// The kind of content that an object is part of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Share {
    /// Packages, metadata and installation images of Linux distributions, and whatever else passes through.
    Distributions,
    Images,
    Python,
    Ostree,
}

/// The content types that have a stored total, with their keys in the index. The keys must never change.
const COUNTED: [(Share, &str); 3] =
    [(Share::Images, "bytes images"), (Share::Python, "bytes python"), (Share::Ostree, "bytes ostree")];

impl Share {
    /// Returns the label that `status` prints.
    pub fn label(self) -> &'static str {
        match self {
            Self::Distributions => "distributions",
            Self::Images => "images",
            Self::Python => "Python",
            Self::Ostree => "OSTree",
        }
    }

    /// Returns the content type of an object stored under this URL.
    pub fn of(url: &str) -> Self {
        match Url::parse(url).ok().and_then(|url| classify(&url).family) {
            Some(Family::Containers) => Self::Images,
            Some(Family::Python) => Self::Python,
            Some(Family::Ostree) => Self::Ostree,
            _ => Self::Distributions,
        }
    }
}

/// The changes that a batch makes to each sum.
#[derive(Default)]
pub(super) struct ShareDeltas([i64; COUNTED.len()]);

impl ShareDeltas {
    pub(super) fn add(&mut self, url: &str, bytes: i64) {
        let share = Share::of(url);
        if let Some(place) = COUNTED.iter().position(|(counted, _)| *counted == share) {
            self.0[place] = self.0[place].saturating_add(bytes);
        }
    }

    /// Applies the changes to the stored totals and returns the new totals.
    pub(super) fn write(&self, totals: &mut Table<'_, &str, u64>) -> Result<Sums, redb::Error> {
        let mut sums = sums(totals)?;
        for (((_, name), change), sum) in COUNTED.iter().zip(self.0).zip(&mut sums) {
            *sum = sum.saturating_add_signed(change);
            totals.insert(name, *sum)?;
        }
        Ok(sums)
    }
}

/// Bytes of each counted share.
pub(super) type Sums = [u64; COUNTED.len()];

fn sums(totals: &impl ReadableTable<&'static str, u64>) -> Result<Sums, redb::Error> {
    let mut sums = Sums::default();
    for ((_, name), sum) in COUNTED.iter().zip(&mut sums) {
        *sum = totals.get(name)?.map_or(0, |value| value.value());
    }
    Ok(sums)
}

impl Index {
    /// Loads the totals that an earlier run stored.
    pub(super) fn read_shares(&self) {
        if let Ok(sums) = self.read(|read| sums(&read.open_table(TOTALS)?)) {
            *self.shares.lock() = sums;
        }
    }

    /// Returns the disk usage of each content type, in bytes.
    pub(in crate::store) fn shares(&self) -> Vec<(Share, u64)> {
        let sums = *self.shares.lock();
        let rest = self.bytes().saturating_sub(sums.iter().sum());
        let counted = COUNTED.iter().zip(sums).map(|((share, _), bytes)| (*share, bytes));
        std::iter::once((Share::Distributions, rest)).chain(counted).collect()
    }
}
