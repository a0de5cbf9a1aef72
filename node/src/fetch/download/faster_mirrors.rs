//! Completes a download from a mirror that one of its clients has named, and that is much faster than its source.
//!
//! Any client can name a mirror, so that mirror's bytes reach the download only after the whole file has matched its
//! digest. Until then they go to a temporary file, and the download continues with its own source. All clients that
//! name the same mirror wait for one transfer, and no client waits for a faster mirror that it has not named.

use std::sync::Arc;

use super::Download;
use super::stream::UncachedStream;
use crate::content::{KeyHash, Url};
use crate::fault::Fault;
use crate::store::{BYTES_PER_WRITE_MAX, NewObjectMetadata, PartialObject, WritePurpose, run_blocking};

impl Download {
    /// Writes the rest of the file from `mirror`, and returns the file's length.
    ///
    /// # Errors
    /// Fails if the rest cannot be received, stored or verified. The clients of `mirror` then need their own streams.
    pub(super) async fn complete_from_mirror(self: &Arc<Self>, mirror: &Url) -> Result<u64, Fault> {
        let outcome = self.copy_verified_rest_from(mirror).await;
        let url = &self.object_metadata().url;
        match outcome {
            Ok(_) => tracing::info!(%url, source = %mirror, "completed a download from a client's faster mirror"),
            Err(_) => self.unshareable_mirrors.lock().push(mirror.clone()),
        }
        self.updates.notify_waiters();
        outcome
    }

    async fn copy_verified_rest_from(self: &Arc<Self>, mirror: &Url) -> Result<u64, Fault> {
        let unverifiable = || Fault::internal("the file cannot be verified");
        let has_strong_digest = self.content_version().digest.is_some_and(|digest| digest.is_collision_resistant());
        if !has_strong_digest {
            return Err(unverifiable());
        }
        let total = self.trusted_total_len().ok_or_else(unverifiable)?;
        let start = self.partial.end_of_received_data_at(0);
        let rest = self.create_temporary_file(mirror, total.saturating_sub(start)).await?;
        let mirrors = std::slice::from_ref(mirror);
        let mut stream = UncachedStream::from_fallback_urls(self, mirrors, start, unverifiable()).await?;
        if !stream.checks_digest() {
            return Err(unverifiable());
        }
        let mut length = 0;
        while let Some(chunk) = stream.next_chunk(start + length..u64::MAX).await? {
            rest.write_at(length, &chunk)?;
            length += chunk.len() as u64;
        }
        self.partial.keep();
        // This runs on the download's own thread, so the download cannot start over halfway through the copy.
        for offset in (0..length).step_by(BYTES_PER_WRITE_MAX) {
            let bytes = rest.read_bytes(offset..length.min(offset + BYTES_PER_WRITE_MAX as u64))?;
            self.partial.write_at(start + offset, &bytes)?;
            self.updates.notify_waiters();
        }
        Ok(total)
    }

    async fn create_temporary_file(&self, mirror: &Url, length: u64) -> Result<Arc<PartialObject>, Fault> {
        let NewObjectMetadata { url, key, class, head, .. } = self.object_metadata();
        // A file with the download's own key would replace the download's file.
        let key = KeyHash::of(&[&key.0[..], mirror.as_str().as_bytes()].concat());
        let metadata = NewObjectMetadata::new(url.clone(), key, *class, head.clone(), Some(length));
        let store = self.engine.store.clone();
        run_blocking("create a temporary file", move || store.begin_download(metadata, WritePurpose::Staging)).await
    }
}
