//! Decides when to download a copy again that no digest has verified. A file that was damaged in transit has the right
//! validators, so a revalidation would confirm it for ever.
//!
//! A checksum decides if there is one. Otherwise the only sign of damage is that a client requests the file again, which
//! a CI runner also does with intact files. That sign therefore causes few downloads, unless they cost nothing.

use std::time::Duration;

use imirror_base::os::clock::Timestamp;

/// Downloading a file of up to this size takes no longer than revalidating it.
pub const SMALL_FILE_BYTES_MAX: u64 = 12 * 1024;

/// Once upstream has sent the same bytes this often, the checksum that contradicts them counts as wrong.
const CONTRADICTED_DOWNLOADS_MAX: u32 = 8;

/// How long a copy without a checksum is served before a repeated request causes another download.
const FIRST_RECHECK_AGE: Duration = Duration::from_secs(300);

/// Each further download waits this many times as long as upstream has been sending the same bytes.
const RECHECK_AGE_GROWTH: u32 = 8;

/// What a checksum from upstream, or in the file itself, shows about a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Integrity {
    Intact,
    Damaged,
    Unknown,
}

impl Integrity {
    pub fn from_comparison(is_match: bool) -> Self {
        if is_match { Self::Intact } else { Self::Damaged }
    }
}

/// The downloads of one URL that have delivered the same bytes.
#[derive(Debug, Clone, Copy)]
pub struct IdenticalDownloads {
    first: Timestamp,
    last: Timestamp,
    count: u32,
}

impl IdenticalDownloads {
    pub fn new(stored_at: Timestamp) -> Self {
        Self { first: stored_at, last: stored_at, count: 1 }
    }

    /// Adds the download that ended at `stored_at`, unless it has been counted.
    pub fn including(self, stored_at: Timestamp) -> Self {
        if stored_at == self.last {
            self
        } else {
            Self { last: stored_at, count: self.count.saturating_add(1), ..self }
        }
    }
}

/// What a request suggests about the copy that its client has received earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repetition {
    /// The address has not requested the file before.
    First,
    Repeated,
    /// A package manager requests a small file again, such as a signature.
    RepeatedSmallFile,
    /// A request for a private file has `no-cache`. Every request revalidates such a file, so this one asks for more.
    Reload,
}

/// Everything that a node knows about the integrity of one copy.
#[derive(Debug, Clone, Copy)]
pub struct Examination {
    pub integrity: Integrity,
    pub downloads: IdenticalDownloads,
}

impl Examination {
    pub fn shows_damage(self) -> bool {
        self.integrity == Integrity::Damaged && self.downloads.count < CONTRADICTED_DOWNLOADS_MAX
    }

    /// Returns whether a request at the time `now` needs a new download instead of the copy.
    pub fn needs_new_download(self, repetition: Repetition, now: Timestamp) -> bool {
        if self.integrity == Integrity::Intact {
            return false;
        }
        if self.shows_damage() {
            return true;
        }
        let IdenticalDownloads { first, last, count } = self.downloads;
        let recheck_age = last.since(first).saturating_mul(RECHECK_AGE_GROWTH).max(FIRST_RECHECK_AGE);
        match repetition {
            Repetition::First => false,
            Repetition::Reload if count == 1 => true,
            Repetition::Repeated | Repetition::Reload => now.since(last) >= recheck_age,
            Repetition::RepeatedSmallFile => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_decides_and_repeated_requests_cause_few_downloads() {
        // A client requests the file once a minute. The last column has the minutes of the new downloads.
        for (integrity, repetition, minutes, expected) in [
            (Integrity::Intact, Repetition::Repeated, 10_000, &[][..]),
            (Integrity::Intact, Repetition::RepeatedSmallFile, 3, &[]),
            (Integrity::Unknown, Repetition::First, 10_000, &[]),
            (Integrity::Unknown, Repetition::Repeated, 10_000, &[5, 45, 405, 3645]),
            (Integrity::Unknown, Repetition::RepeatedSmallFile, 3, &[1, 2, 3]),
            (Integrity::Unknown, Repetition::Reload, 100, &[1, 9, 81]),
            (Integrity::Damaged, Repetition::First, 100, &[1, 2, 3, 4, 5, 6, 7]),
            (Integrity::Damaged, Repetition::Repeated, 100, &[1, 2, 3, 4, 5, 6, 7, 63]),
        ] {
            let mut copy = Examination { integrity, downloads: IdenticalDownloads::new(Timestamp(0)) };
            let mut downloaded = Vec::new();
            for minute in 1..=minutes {
                let now = Timestamp(minute * 60_000);
                if copy.needs_new_download(repetition, now) {
                    copy.downloads = copy.downloads.including(now).including(now);
                    downloaded.push(minute);
                }
            }
            assert_eq!(downloaded, expected, "{integrity:?} {repetition:?}");
        }
    }
}
