//! The download engine. It gets a response, the [`Sources`] at which to continue if that response fails, and a
//! [`Destination`] for the bytes, and knows nothing about repositories.
//!
//! A [`Download`] writes to a file at the speed of its source, while any number of readers (responses to clients or
//! peers) read that file at their own speed. [`imirror_protocol::download`] decides which source sends which range, and
//! what happens if a source pauses or fails. This module does the I/O:
//!
//! | job | files |
//! |---|---|
//! | start | `first_peer.rs` and `sources.rs` serve the first request, `slots.rs` limits the number of downloads, and `engine.rs` creates each |
//! | receive | `receiver.rs` drives the scheduler, `connect.rs` opens each range, and `transfer.rs` reads each body |
//! | write | `pump.rs` fills and commits the file |
//! | read | `open.rs` admits the readers, `reader.rs` serves a client, and `relay.rs` serves a peer |
//! | bypass the file | `stream.rs` gives one client a receiver of its own, for example at one of the `later_mirrors.rs` |
//! | pause | `unread.rs` stops a download for which nobody waits, and `forwarded_ranges.rs` lets a client's range go first |
//!
//! If no source delivers, the partial file is kept, and a later fetch resumes it if that fetch goes upstream. If a
//! write fails, each reader continues with a stream. If no file can be created, a trusted peer's response becomes a
//! stream, an untrusted peer's is dropped, and upstream's is returned for `proxy/src/pass.rs`.

mod active;
mod connect;
mod continuation;
mod destination;
mod engine;
mod first_peer;
mod forwarded_ranges;
mod hasher;
mod later_mirrors;
mod open;
mod parameters;
mod pump;
mod rates;
mod reader;
mod receiver;
mod relay;
mod slots;
mod sources;
mod stream;
#[cfg(test)]
mod tests;
mod throttle;
mod transfer;
mod unread;
mod verifier;
mod write_buffer;
mod writer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use imirror_protocol::NodeId;
use imirror_protocol::download::{HeldLease, Standing};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use active::ActiveDownloads;
pub use connect::DownloadSource;
pub(crate) use continuation::{facts_of_offer, provenance_of};
pub(crate) use destination::PeerCopyFacts;
pub use destination::{Destination, is_caching_failure};
pub(crate) use engine::{DownloadEngine, EngineOptions, StartFailure};
pub(crate) use first_peer::{PeerCandidate, PeerScope};
pub use open::OpenedDownload;
pub use parameters::DownloadParameters;
pub(crate) use parameters::{CompletionCallback, DownloadOptions, WrongContentCallback};
pub use reader::DownloadReader;
pub use relay::{PeerReader, RELAY_PIECE_BYTES, RelayFailure};
pub(crate) use slots::{DownloadSlot, DownloadSlots};
pub(crate) use sources::{PeerStage, Sources};
pub use throttle::PrefetchThrottle;
pub use unread::ABANDONED_TRANSFER_TIME_MAX;

use connect::{OpenResponse, ReportedHashes, Supplier};
use forwarded_ranges::ForwardedRanges;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Timestamp;
use imirror_cluster::site::DownloadLease;
use imirror_content::family::ContentClass;
use imirror_content::rules::copies::CopyFacts;
use imirror_content::rules::packages::is_plain_file;
use imirror_content::rules::{FileVersion, Provenance};
use imirror_content::{KeyHash, Url};
use imirror_store::{CacheEntry, NewObjectMetadata, ObjectId, PartialObject, run_long_job};
use imirror_telemetry::status;
use imirror_upstream::Requester;
use later_mirrors::LaterMirrors;

/// The number of bytes at the end of a download that clients do not get until its digest has been verified. A client
/// therefore never receives a complete file with the wrong content. Once a client has waited until the deadline, only
/// the last byte is withheld, because the client would take a slow tail for silence.
pub(crate) const WITHHELD_TAIL_BYTES: u64 = 64 * 1024;

/// A download counts as too slow if it averages fewer bytes per second than this after `SLOW_DOWNLOAD_GRACE_PERIOD`.
const DOWNLOAD_BYTES_PER_SECOND_MIN: u64 = 100;
/// How long a download runs before its average rate is compared with `DOWNLOAD_BYTES_PER_SECOND_MIN`.
const SLOW_DOWNLOAD_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// How many bytes of a body of unknown length are downloaded without a client if no metadata lists the file's size. The
/// body may be endless, and would then evict the whole cache. The node does not parse larger top-level metadata.
const UNREAD_UNKNOWN_LENGTH_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// A download that is in progress or has just ended.
pub struct Download {
    engine: Arc<DownloadEngine>,
    partial: Arc<PartialObject>,
    sources: Arc<Sources>,
    destination: Destination,
    /// Whether anybody but an untrusted peer vouches for the length with which the download has started.
    has_reliable_length: bool,
    options: DownloadOptions,
    pub started: Timestamp,
    /// When upstream last confirmed the version for a request that joined the download.
    reconfirmed_at: Mutex<Option<Timestamp>>,
    ending: OnceLock<Ending>,
    /// See [`ActiveDownloads::set_aside`].
    set_aside_key: OnceLock<KeyHash>,
    /// The original response of a [`Destination::Stream`], until the first reader takes it.
    unread_response: Mutex<Option<OpenResponse>>,
    suppliers: Mutex<Suppliers>,
    reported_hashes: Mutex<ReportedHashes>,
    /// Notified when bytes arrive, when readers join or leave, and when the download ends.
    updates: Notify,
    /// Notified only when a reader leaves, so that waiting for that costs nothing while bytes arrive.
    reader_left: Notify,
    readers: AtomicUsize,
    /// How many of the readers are [unclaimed](DownloadReader::set_unclaimed).
    unclaimed_readers: AtomicUsize,
    attempt: Mutex<Attempt>,
    had_readers: AtomicBool,
    /// Whether the download has been so slow that it may never finish.
    is_too_slow: AtomicBool,
    forwarded_ranges: ForwardedRanges,
    later_mirrors: Mutex<LaterMirrors>,
    /// See [`Self::upstream_supplier`].
    upstream_supplier: OnceLock<Arc<str>>,
    slot: Mutex<Option<DownloadSlot>>,
}

/// One attempt to fill a download's file. The download starts over if the content turns out to be wrong.
#[derive(Default)]
struct Attempt {
    /// The number of earlier attempts.
    restarts: u32,
    /// Whether a client may have received any bytes, so that starting over would give it a mixture of two versions.
    has_served_client: bool,
}

/// How a download has ended.
enum Ending {
    /// The file is complete and verified. Lookups find the entry only if the destination is the cache.
    Complete(Arc<CacheEntry>),
    /// There never was a file, because the destination is [`Destination::Stream`].
    Streamed,
    /// The store could not accept all bytes, so each reader streams the rest from a source.
    StoreFailed(Fault),
    /// No source could deliver the right content.
    Failed(Fault),
}

/// The peers and servers that have supplied the bytes in a download's file.
struct Suppliers {
    /// The supplier of the first missing byte.
    current: Arc<Supplier>,
    /// Whether there has been more than one, so that wrong content cannot be attributed.
    are_several: bool,
    /// Whether the bytes come from more than one response, so that only the digest shows whether they are one version.
    has_several_responses: bool,
    /// The untrusted peers among the suppliers, with their names.
    untrusted_peers: BTreeMap<NodeId, Arc<str>>,
    /// The provenance of the least trusted supplier.
    provenance: Provenance,
}

impl Download {
    /// Returns where the bytes go.
    pub fn destination(&self) -> Destination {
        self.destination.current(&self.partial)
    }

    /// Returns whether the download has ended without a complete file because the store could not cache it. Its readers
    /// still get the content.
    pub fn could_not_be_cached(&self) -> bool {
        matches!(self.ending.get(), Some(Ending::Streamed | Ending::StoreFailed(_)))
    }

    pub fn cache_key(&self) -> KeyHash {
        self.partial.metadata().key
    }

    pub fn object_metadata(&self) -> &NewObjectMetadata {
        self.partial.metadata()
    }

    pub fn content_version(&self) -> FileVersion<'_> {
        self.partial.version_identifiers()
    }

    /// Returns the total length in bytes, once it is known. The length can be an untrusted peer's claim.
    pub fn total_len(&self) -> Option<u64> {
        self.committed_cache_entry().map(|entry| entry.size).or_else(|| self.partial.total_length())
    }

    /// Returns the total length in bytes, unless it is unknown or only an untrusted peer has stated it.
    fn trusted_total_len(&self) -> Option<u64> {
        let total = self.total_len()?;
        let is_trusted = self.has_reliable_length || self.committed_cache_entry().is_some();
        is_trusted.then_some(total)
    }

    /// Keeps the `slot` of the fetch that has found this download until the file is complete, unless it already has one.
    pub(crate) fn hold_slot(&self, slot: Option<DownloadSlot>) {
        let mut held = self.slot.lock();
        if held.is_none() && self.committed_cache_entry().is_none() {
            *held = slot;
        }
    }

    /// Makes the download count as demand of the client of `requester`.
    pub(crate) fn add_waiter<A>(&self, requester: &Requester<A>) {
        requester.join(&self.options.requester);
        self.updates.notify_waiters();
    }

    /// Like [`Self::add_waiter`], for a peer or a client of the download's own mirror, which can cause a further attempt.
    pub(crate) fn add_client<A>(&self, requester: &Requester<A>) {
        requester.join_as_client(&self.options.requester, Standing::Joined);
        self.updates.notify_waiters();
    }

    /// Describes the upstream server or peer that currently supplies the download's bytes.
    pub fn source_name(&self) -> String {
        self.suppliers.lock().current.log_name.to_string()
    }

    /// Returns the mirror whose response has started the download, or else the one that it would ask first.
    pub fn first_mirror(&self) -> Option<&Url> {
        self.sources.mirrors().first()
    }

    /// See [`DownloadOptions::displaces_another`].
    pub(super) fn has_displaced_another(&self) -> bool {
        self.options.displaces_another
    }

    /// Returns the peer that currently supplies the download's bytes, if any.
    pub fn source_peer(&self) -> Option<NodeId> {
        self.suppliers.lock().current.peer
    }

    /// Returns the name of the host or peer that currently supplies the download's bytes, for error messages.
    fn source_host(&self) -> Arc<str> {
        self.suppliers.lock().current.host.clone()
    }

    /// Returns the kind and the name of the source for which the download's readers wait.
    pub fn awaited_source(&self) -> (status::WaitCause, String) {
        let supplier = self.suppliers.lock().current.clone();
        let cause = if supplier.peer.is_none() {
            status::WaitCause::Upstream
        } else if self.is_copy_of_cached_file() {
            status::WaitCause::Peer
        } else {
            status::WaitCause::Relay
        };
        (cause, supplier.name_before_redirects().into())
    }

    /// Describes the first upstream server that has sent bytes for the file or for one of its readers, if any has.
    pub fn upstream_supplier(&self) -> Option<&str> {
        self.upstream_supplier.get().map(|name| &**name)
    }

    fn is_current_supplier(&self, supplier: &Arc<Supplier>) -> bool {
        Arc::ptr_eq(&self.suppliers.lock().current, supplier)
    }

    /// Records that `supplier` is about to write to the file, at the first missing byte if `is_current` is set.
    fn add_supplier(&self, supplier: &Arc<Supplier>, is_current: bool) {
        if supplier.peer.is_none() {
            // The peers could not serve this client, so the next client would need the uplink too.
            self.partial.keep();
        }
        let Suppliers { current, are_several, has_several_responses, untrusted_peers, provenance } =
            &mut *self.suppliers.lock();
        *has_several_responses |= !Arc::ptr_eq(current, supplier);
        provenance.add_source(&supplier.provenance);
        if let Some(peer) = supplier.peer
            && supplier.provenance.is_untrusted_peer()
        {
            untrusted_peers.insert(peer, supplier.host.clone());
            // A later download would take the resumed bytes for upstream's.
            self.partial.freeze_journal();
        }
        *are_several |= (current.peer, &current.mirror) != (supplier.peer, &supplier.mirror);
        if is_current {
            *current = supplier.clone();
            let has_bytes = self.partial.received_len() > 0;
            *are_several &= has_bytes;
            *has_several_responses &= has_bytes;
        }
    }

    /// Returns the supplier of the file's bytes, if there has been only one.
    fn sole_supplier(&self) -> Option<Arc<Supplier>> {
        let suppliers = self.suppliers.lock();
        (!suppliers.are_several).then(|| suppliers.current.clone())
    }

    /// Returns whether the file has bytes, and all of them come from one response of the first mirror. A client of that
    /// mirror would get the same bytes without a node.
    fn is_one_response_of_first_mirror(&self) -> bool {
        let is_from_first =
            self.sole_supplier().is_some_and(|it| it.mirror.is_some() && it.mirror.as_ref() == self.first_mirror());
        is_from_first && self.partial.received_len() > 0 && !self.suppliers.lock().has_several_responses
    }

    /// Reports that the content from `supplier` does not match the expected digest.
    fn report_wrong_content(&self, supplier: &Supplier, fault: &Fault) {
        if let (Some(on_wrong_content), Some(mirror)) = (&self.options.on_wrong_content, &supplier.mirror) {
            on_wrong_content(mirror, fault);
        }
    }

    /// Returns the peers that have supplied bytes and may have forged them, with their names.
    fn untrusted_suppliers(&self) -> Vec<(NodeId, Arc<str>)> {
        self.suppliers.lock().untrusted_peers.clone().into_iter().collect()
    }

    /// Excludes the untrusted peer that has contributed to wrong content, if there is only one.
    fn blame_untrusted_peer(&self) {
        // A copy that was requested by URL can be another build of the package, and a mirror that has sent the first
        // bytes can be the culprit itself. A relay vouches for the file only by sending its last byte.
        let has_cached_it = self.suppliers.lock().provenance.is_cached_copy();
        if let [(peer, _)] = self.untrusted_suppliers()[..]
            && (has_cached_it || self.source_peer() == Some(peer))
            && self.sources.key_at_original_peer() == Some(self.cache_key())
        {
            self.engine.site.record_wrong_content_from_peer(peer);
        }
    }

    /// Returns whether the download's file can have bytes from an untrusted peer that have not been verified.
    fn has_unverified_peer_bytes(&self) -> bool {
        self.suppliers.lock().provenance.is_untrusted_peer() && self.committed_cache_entry().is_none()
    }

    /// Returns the BLAKE3 hash (object ID) that the content must have, if a peer that has the complete file has
    /// reported it.
    pub fn expected_object_id(&self) -> Option<ObjectId> {
        self.reported_hashes.lock().object
    }

    /// Returns whether this download copies a file that another node has cached, directly or through further nodes.
    pub(super) fn is_copy_of_cached_file(&self) -> bool {
        self.expected_object_id().is_some() || self.object_metadata().confirmed_at.is_some()
    }

    /// Describes the download as a copy that a request may join.
    pub fn facts(&self) -> CopyFacts<'_> {
        let metadata = self.object_metadata();
        let reconfirmed_at = *self.reconfirmed_at.lock();
        CopyFacts {
            version: FileVersion { digest: metadata.digest.as_ref(), ..self.content_version() },
            confirmed_at: reconfirmed_at.or(metadata.confirmed_at).unwrap_or(self.started),
            is_arriving: reconfirmed_at.is_some() || metadata.confirmed_at.is_none(),
            is_confirmed_during_request: false,
            is_plain_file: is_plain_file(&metadata.url, metadata.class, &metadata.head),
        }
    }

    /// Records that upstream has just confirmed the version that is arriving.
    pub(super) fn mark_revalidated(&self) {
        *self.reconfirmed_at.lock() = Some(self.engine.clock.now());
    }

    /// Returns the URL for which the unverified bytes were first requested, on this node or on a peer.
    pub fn originally_requested_url(&self) -> Url {
        self.suppliers.lock().provenance.other_server().unwrap_or(&self.object_metadata().url).clone()
    }

    /// Returns whether the bytes come from a peer that is still downloading them, and no other server is involved.
    fn is_relayed_from_own_mirror(&self) -> bool {
        let Suppliers { current, provenance, .. } = &*self.suppliers.lock();
        current.peer.is_some() && current.block_hashes.is_none() && provenance.other_server().is_none()
    }

    /// Gives this download from a peer the download lease that was granted for it, unless the download has ended.
    pub(super) fn adopt_lease(&self, lease: Option<DownloadLease>) {
        if self.ending.get().is_none() {
            self.sources.hold_lease(lease, HeldLease::Relay);
        }
    }

    /// Returns whether any client or peer has started to read the download.
    pub(super) fn has_had_readers(&self) -> bool {
        self.had_readers.load(Ordering::Relaxed)
    }

    fn status(&self, now: Timestamp) -> status::DownloadProgress {
        let bytes = self.partial.received_len();
        let seconds = now.since(self.started).as_secs_f64().max(0.001);
        status::DownloadProgress {
            url: self.object_metadata().url.to_string(),
            bytes,
            total: self.total_len(),
            readers: self.readers.load(Ordering::Relaxed) as u64,
            source: self.source_name(),
            rate: (bytes as f64 / seconds) as u64,
        }
    }

    /// Records whether the download is too slow to finish.
    fn check_minimum_rate(&self) {
        let elapsed = self.engine.clock.now().since(self.started);
        let is_too_slow = elapsed >= SLOW_DOWNLOAD_GRACE_PERIOD
            && self.partial.received_len() < DOWNLOAD_BYTES_PER_SECOND_MIN * elapsed.as_secs();
        self.is_too_slow.store(is_too_slow, Ordering::Relaxed);
    }

    /// Returns the offset up to which a client that is at `offset` may read. This is the end of the received bytes,
    /// except for the file's last `withheld` bytes until its digest has been verified.
    fn readable_end_offset(&self, offset: u64, withheld: u64) -> u64 {
        let mut attempt = self.attempt.lock();
        let end = self.end_without_tail(offset, withheld);
        attempt.has_served_client |= end > offset;
        end
    }

    /// Returns the end of the received bytes at `offset`, without the last `withheld` bytes of an unverified file.
    fn end_without_tail(&self, offset: u64, withheld: u64) -> u64 {
        let received = self.partial.received_len().max(offset);
        if matches!(self.ending.get(), Some(Ending::Complete(_))) || !self.options.withhold_tail {
            return received;
        }
        let limit = self.partial.total_length().unwrap_or(received).saturating_sub(withheld);
        received.min(limit).max(offset)
    }

    fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }

    fn has_claimed_readers(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > self.unclaimed_readers.load(Ordering::Relaxed)
    }

    /// Returns whether the download should continue. A package does not pause without readers, because it is likely to
    /// be requested again, but `unread.rs` can stop it.
    fn should_continue(&self) -> bool {
        let received = self.partial.received_len();
        let total = self.partial.total_length();
        if total.is_none() && received > self.options.listed_size.unwrap_or(UNREAD_UNKNOWN_LENGTH_BYTES_MAX) {
            return self.has_claimed_readers();
        }
        // Commit a download that has all its bytes even if no client reads it. New requests wait for that commit
        // before they start to read, so pausing until a client reads would deadlock.
        if self.has_readers() || self.has_all_bytes() {
            return true;
        }
        if !self.destination.is_cache() || self.is_too_slow.load(Ordering::Relaxed) {
            return false;
        }
        match total {
            // The length is unknown. New metadata and prefetched files are downloaded before any client reads them, so
            // such a download must continue without a reader, up to the size limit above.
            None => self.object_metadata().class.is_repository_content() && !self.had_readers.load(Ordering::Relaxed),
            Some(total) => self.object_metadata().class != ContentClass::Other || received >= total / 2,
        }
    }

    /// Discards the bytes received so far, unless a client may have seen any of them. Returns whether they were
    /// discarded. Peers that have read them are told so.
    fn start_over(&self, fault: &Fault) -> bool {
        let mut attempt = self.attempt.lock();
        if attempt.has_served_client || !self.has_reliable_length || !self.partial.reset() {
            return false;
        }
        attempt.restarts += 1;
        drop(attempt);
        tracing::info!(url = %self.object_metadata().url, %fault, "a download starts over");
        self.suppliers.lock().untrusted_peers.clear();
        *self.reported_hashes.lock() = ReportedHashes::default();
        self.updates.notify_waiters();
        true
    }

    fn restart_count(&self) -> u32 {
        self.attempt.lock().restarts
    }

    /// Returns whether all bytes have been received.
    fn has_all_bytes(&self) -> bool {
        self.partial.total_length() == Some(self.partial.received_len())
    }

    /// Returns the cache entry of the downloaded file, or `None` if the download has not been committed.
    pub fn committed_cache_entry(&self) -> Option<Arc<CacheEntry>> {
        if let Ending::Complete(entry) = self.ending.get()? { Some(entry.clone()) } else { None }
    }

    /// Waits until `check` returns a value. `check` is called again whenever bytes arrive, readers join or leave, or
    /// the download ends.
    async fn wait_until<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            let mut updated = std::pin::pin!(self.updates.notified());
            updated.as_mut().enable();
            if let Some(found) = check() {
                return found;
            }
            updated.await;
        }
    }

    /// Waits until more bytes have arrived or the download has ended, and returns whether it is still incomplete.
    pub async fn advances_without_ending(&self) -> bool {
        let before = self.partial.received_len();
        self.wait_until(|| {
            if self.has_all_bytes() || self.ending.get().is_some() {
                Some(false)
            } else {
                (self.partial.received_len() > before).then_some(true)
            }
        })
        .await
    }

    /// Waits until the download has succeeded or failed.
    pub async fn wait_for_completion(&self) {
        self.wait_until(|| self.ending.get().map(drop)).await;
    }

    /// Waits until the download has ended, and returns the cached entry if there is one.
    pub async fn wait_until_stored(&self) -> Option<Arc<CacheEntry>> {
        self.wait_for_completion().await;
        self.committed_cache_entry()
    }

    /// Unregisters the download and reports `outcome` to its readers. After a failure, the partial file is either kept
    /// for resuming or discarded. Blocks on the disk.
    async fn finish(self: &Arc<Self>, outcome: Result<Arc<CacheEntry>, Fault>) {
        if let Err(fault) = &outcome {
            // Resuming cannot fix these errors. A failing disk is included, because bytes that it cannot read now
            // will be unreadable next time too. A full disk is not.
            let cannot_resume = matches!(
                fault.cause,
                Cause::Changed { .. } | Cause::WrongDigest { .. } | Cause::TooLarge { .. } | Cause::Disk { .. }
            );
            // An interrupted body of unknown length cannot be resumed, because the missing range is unknown.
            let cannot_resume = cannot_resume || self.partial.total_length().is_none();
            let partial = self.partial.clone();
            if cannot_resume || run_long_job("suspend a download", move || partial.suspend()).await.is_err() {
                self.partial.discard();
            }
        }

        let is_for_cache = self.destination().is_cache() && self.set_aside_key.get().is_none();
        if let Some(on_complete) = &self.options.on_complete
            && is_for_cache
        {
            on_complete(outcome.as_ref());
        }
        self.engine.active.unregister(self);

        let is_stored = outcome.is_ok() && is_for_cache;
        // The download gives up its lease and its place in the chain even if nothing was stored.
        if let Some(lease) = self.sources.take_lease()
            && is_stored
        {
            lease.release_as_cached();
        }
        if let Some(chain) = self.sources.take_chain()
            && is_stored
        {
            chain.mark_stored();
        }
        let _ = self.ending.set(match outcome {
            Ok(entry) => Ending::Complete(entry),
            Err(fault) if is_caching_failure(&fault) => Ending::StoreFailed(fault),
            Err(fault) => Ending::Failed(fault),
        });
        // After a failure, the readers continue with streams of their own.
        self.slot.lock().take_if(|_| self.committed_cache_entry().is_some());
        self.updates.notify_waiters();
    }
}
