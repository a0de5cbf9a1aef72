//! Decides whether a tool may resume an interrupted download. This module does no I/O.
//!
//! The local proxy cannot verify the part of a file that a tool already has. If that part came from a node, it may be
//! forged, so the tool must start again. If it came from the origin, the tool resumes as it would without imirror. A
//! download that this process knows nothing about is treated as if it came from a node.

use imirror_common::url::Url;
use parking_lot::Mutex;

use super::recent::RecentMap;

/// The number of unfinished downloads that are remembered at least.
const REMEMBERED_DOWNLOADS_MIN: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartialFileSource {
    Origin,
    /// This many responses have sent bytes from a node and have not been verified, because they are still running or
    /// were interrupted. Several users can download the same file, so one success does not clear another's failure.
    Node(u32),
}

/// The source of the bytes that tools have received in unfinished downloads, by the file's upstream URL.
#[derive(Default)]
pub(super) struct UnfinishedDownloads(Mutex<RecentMap<PartialFileSource, REMEMBERED_DOWNLOADS_MIN>>);

impl UnfinishedDownloads {
    /// Records that a tool begins to receive `url` from its first byte, before the digest has been verified.
    pub(super) fn record_start(&self, url: &Url, is_from_node: bool) {
        let mut downloads = self.0.lock();
        let source = match (downloads.get(url.key_hash()), is_from_node) {
            (Some(PartialFileSource::Node(count)), _) => {
                PartialFileSource::Node(count.saturating_add(is_from_node.into()))
            }
            (_, true) => PartialFileSource::Node(1),
            (_, false) => PartialFileSource::Origin,
        };
        downloads.insert(url.key_hash(), source);
    }

    /// Records that a download has matched its digest. `is_from_node` must be the same as for [`Self::record_start`].
    pub(super) fn record_verified(&self, url: &Url, is_from_node: bool) {
        let mut downloads = self.0.lock();
        match downloads.get(url.key_hash()) {
            Some(PartialFileSource::Node(count)) if count > is_from_node.into() => {
                downloads.insert(url.key_hash(), PartialFileSource::Node(count - u32::from(is_from_node)));
            }
            _ => downloads.remove(url.key_hash()),
        }
    }

    /// Returns whether the start of `url` is known to have come from the origin.
    pub(super) fn can_resume(&self, url: &Url) -> bool {
        self.0.lock().get(url.key_hash()) == Some(PartialFileSource::Origin)
    }

    /// Returns whether a tool is known to have received unverified bytes of `url` from a node.
    pub(super) fn has_unverified_bytes(&self, url: &Url) -> bool {
        matches!(self.0.lock().get(url.key_hash()), Some(PartialFileSource::Node(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_download_from_the_origin_can_be_resumed() {
        let downloads = UnfinishedDownloads::default();
        let url = Url::parse("https://example.org/a").unwrap();
        assert!(!downloads.can_resume(&url));
        downloads.record_start(&url, false);
        assert!(downloads.can_resume(&url));
        downloads.record_start(&url, true);
        assert!(!downloads.can_resume(&url) && downloads.has_unverified_bytes(&url));
        downloads.record_verified(&url, true);
        assert!(!downloads.can_resume(&url) && !downloads.has_unverified_bytes(&url));
    }

    #[test]
    fn downloads_by_other_users_do_not_clear_an_interrupted_download_from_a_node() {
        let downloads = UnfinishedDownloads::default();
        let url = Url::parse("https://example.org/a").unwrap();
        downloads.record_start(&url, true);
        for is_from_node in [true, false] {
            downloads.record_start(&url, is_from_node);
            assert!(!downloads.can_resume(&url));
            downloads.record_verified(&url, is_from_node);
            assert!(downloads.has_unverified_bytes(&url));
        }
    }
}
