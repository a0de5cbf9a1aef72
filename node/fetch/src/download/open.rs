//! Creates the readers of a download. A reader for a client comes only from [`Download::open`], which applies the
//! decision of `rules/reading.rs`.

use std::sync::Arc;

use imirror_base::os::tasks;
use imirror_content::rules::reading::{
    DownloadFacts, ReadPermission, ReaderDescription, ReaderProtections, permit_reading,
};
use imirror_content::rules::{CachedResponseHead, Provenance};
use tokio::time::{Instant, timeout_at};

use super::{Destination, Download, DownloadReader, PeerReader};

/// Everything that one client may get from a download.
pub struct OpenedDownload {
    pub head: CachedResponseHead,
    /// The length in bytes, unless it is unknown or only an untrusted peer has stated it.
    pub total: Option<u64>,
    pub reader: DownloadReader,
}

impl Download {
    /// Opens the download for a client. Returns `None` if the client must not get the download's unverified bytes. The
    /// caller must then wait until the file is verified, or fetch it separately.
    pub fn open(self: &Arc<Self>, client: ReaderDescription<'_>) -> Option<OpenedDownload> {
        self.with_permission(client, |ReadPermission { head, total, protections }| OpenedDownload {
            head: head.into_owned(),
            total,
            reader: DownloadReader::new(self.clone(), protections, client.sources),
        })
    }

    /// Returns whether [`Self::open`] would succeed now, so that a fetch can look for another download in time.
    pub fn admits(&self, client: ReaderDescription<'_>) -> bool {
        self.with_permission(client, |_| ()).is_some()
    }

    fn with_permission<T>(
        &self,
        client: ReaderDescription<'_>,
        then: impl FnOnce(ReadPermission<'_>) -> T,
    ) -> Option<T> {
        let (provenance, current_mirror) = {
            let suppliers = self.suppliers.lock();
            (suppliers.provenance.clone(), suppliers.current.mirror.clone())
        };
        let metadata = self.object_metadata();
        let digest = client.expected.digest();
        // The sources no longer matter once the bytes have matched the client's digest.
        let is_verified = self.committed_cache_entry().is_some()
            && metadata.has_byte_exact_digest()
            && metadata.digest.as_ref() == digest;
        let provenance = if is_verified { Provenance::TrustedCopy } else { provenance };
        let facts = DownloadFacts {
            unverified: self.engine.describe_unverified(&metadata.url, &provenance, metadata.total, digest),
            head: &metadata.head,
            trusted_total: self.trusted_total_len(),
            has_exact_digest: metadata.has_byte_exact_digest(),
            mirrors: self.sources.mirrors(),
            current_mirror: current_mirror.as_ref(),
        };
        permit_reading(client, facts).map(then)
    }

    /// Opens the download for another node, which protects its own clients and finds its own fallback.
    pub(crate) fn open_for_peer(self: &Arc<Self>) -> PeerReader {
        PeerReader::new(self)
    }

    /// Keeps the download from pausing although nobody reads it, unless its body may be endless.
    pub fn keep_running(self: &Arc<Self>) {
        let mut reader = self.unprotected_reader();
        reader.set_unclaimed(true);
        tasks::spawn("finish an unread download", async move {
            reader.download.wait_for_completion().await;
            drop(reader);
        });
    }

    /// Keeps the download running until `deadline` at most, and returns whether its file is then complete and verified.
    pub async fn is_complete_by(self: &Arc<Self>, deadline: Instant) -> bool {
        // A download to a temporary file pauses while it has no reader.
        let _reader = (self.destination == Destination::TemporaryFile).then(|| self.unprotected_reader());
        timeout_at(deadline, self.wait_until_stored()).await.is_ok_and(|entry| entry.is_some())
    }

    /// Waits until all content has arrived, and returns whether it matches its digest. Content that cannot be cached is
    /// read and discarded, so the next reader transfers it again.
    pub(crate) async fn verify(self: &Arc<Self>) -> bool {
        let mut reader = self.unprotected_reader();
        let mut at = 0;
        self.wait_for_completion().await;
        if !self.could_not_be_cached() {
            return self.committed_cache_entry().is_some();
        }
        loop {
            match reader.next_chunk(at..u64::MAX).await {
                Ok(Some(chunk)) => at += chunk.len() as u64,
                end => return end.is_ok(),
            }
        }
    }

    pub(super) fn unprotected_reader(self: &Arc<Self>) -> DownloadReader {
        DownloadReader::new(self.clone(), ReaderProtections::default(), &[])
    }
}
