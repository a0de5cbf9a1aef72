//! Completes a download from a mirror that one of its clients has named, and that is much faster than its source.
//!
//! Any client can name a mirror, so that mirror's bytes reach the download only after the whole file has matched its
//! digest. Until then they go to a temporary file, and the download continues with its own source. All clients that
//! name the same mirror wait for one transfer, and no client waits for a faster mirror that it has not named.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::stream::UncachedStream;
use super::{Destination, Download};
use crate::content::{KeyHash, Url};
use crate::fault::Fault;
use crate::os::tasks;
use crate::store::{BYTES_PER_WRITE_MAX, NewObjectMetadata, PartialObject, run_blocking};

/// Maximum number of faster mirrors that one download tries.
const FASTER_MIRRORS_MAX: usize = 8;

/// The transfers that get the rest of one download from faster mirrors.
#[derive(Default)]
pub(super) struct FasterMirrors {
    /// The transfer from each URL. Its result is true if the rest of the file has arrived and matches the digest.
    transfers: Mutex<HashMap<Url, Shared<BoxFuture<'static, bool>>>>,
    /// Notified when a faster mirror's bytes have been copied into the download.
    delivered: Notify,
}

impl Download {
    /// Gets the rest of the file from `mirror`, and returns whether that has succeeded. The transfer continues without
    /// the caller, because a client that gives up on a slow response usually requests the file again.
    pub(super) async fn complete_from_mirror(self: &Arc<Self>, mirror: &Url) -> bool {
        let transfer = {
            let mut transfers = self.faster_mirrors.transfers.lock();
            if transfers.len() >= FASTER_MIRRORS_MAX && !transfers.contains_key(mirror) {
                return false;
            }
            let start = || {
                let task = tasks::spawn("faster mirror", self.clone().run_mirror_transfer(mirror.clone()));
                task.map(|has_delivered| has_delivered.unwrap_or(false)).boxed().shared()
            };
            transfers.entry(mirror.clone()).or_insert_with(start).clone()
        };
        transfer.await
    }

    /// Waits until a faster mirror has supplied the last missing bytes, and returns the file's length. The download's own
    /// source is then no longer needed, even if a request to it is still waiting for a response.
    pub(super) async fn wait_until_completed_by_faster_mirror(&self) -> u64 {
        loop {
            self.faster_mirrors.delivered.notified().await;
            // Bytes are still missing if the download has started over since the faster mirror's transfer began.
            if let Some(total) = self.partial.total_length().filter(|_| self.has_all_bytes()) {
                *self.meter.lock() = None;
                return total;
            }
        }
    }

    async fn run_mirror_transfer(self: Arc<Self>, mirror: Url) -> bool {
        let outcome = tokio::select! {
            () = self.wait_for_completion() => return false,
            outcome = self.copy_verified_rest_from(&mirror) => outcome,
        };
        let url = &self.object_metadata().url;
        match &outcome {
            Ok(()) => tracing::info!(%url, source = %mirror, "completed a download from a client's faster mirror"),
            Err(fault) => {
                tracing::debug!(%url, source = %mirror, %fault, "a faster mirror did not complete a download")
            }
        }
        outcome.is_ok()
    }

    async fn copy_verified_rest_from(self: &Arc<Self>, mirror: &Url) -> Result<(), Fault> {
        let unverifiable = || Fault::internal("the file cannot be verified");
        let has_strong_digest = self.content_version().digest.is_some_and(|digest| digest.is_collision_resistant());
        let total = self.trusted_total_len().filter(|_| has_strong_digest).ok_or_else(unverifiable)?;
        let start = self.partial.end_of_received_data_at(0);
        let rest = self.create_temporary_file(mirror, total.saturating_sub(start)).await?;
        let mirrors = std::slice::from_ref(mirror);
        let mut stream = UncachedStream::from_fallback_urls(self, mirrors, start, unverifiable()).await?;
        if !stream.checks_digest() {
            return Err(unverifiable());
        }
        let mut length = 0;
        while let Some(chunk) = stream.next_chunk(start + length..u64::MAX).await? {
            let (rest, offset) = (rest.clone(), length);
            length += chunk.len() as u64;
            run_blocking("write a faster mirror's bytes", move || rest.write_at(offset, &chunk)).await?;
        }
        self.partial.keep();
        let download = self.clone();
        run_blocking("copy a faster mirror's bytes", move || {
            // Copy the end first. If the slow transfer reached copied bytes while later ones were still missing, it would
            // send a new request for those.
            while length > 0 {
                let offset = length.saturating_sub(BYTES_PER_WRITE_MAX as u64);
                download.partial.write_at(start + offset, &rest.read_bytes(offset..length)?)?;
                length = offset;
            }
            download.updates.notify_waiters();
            download.faster_mirrors.delivered.notify_one();
            Ok(())
        })
        .await
    }

    async fn create_temporary_file(&self, mirror: &Url, length: u64) -> Result<Arc<PartialObject>, Fault> {
        let NewObjectMetadata { url, key, class, head, .. } = self.object_metadata();
        // A file with the download's own key would replace the download's file.
        let key = KeyHash::of(&[&key.0[..], mirror.as_str().as_bytes()].concat());
        let metadata = NewObjectMetadata::new(url.clone(), key, *class, head.clone(), Some(length));
        let store = self.engine.store.clone();
        run_blocking("create a temporary file", move || Destination::TemporaryFile.create_file(&store, &metadata)).await
    }
}
