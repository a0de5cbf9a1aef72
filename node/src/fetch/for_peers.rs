//! Finds the content that this node can send to a peer.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Either, select};

use super::{Fetcher, PeerReader, SharedFetchKey};
use crate::content::KeyHash;
use crate::family::{ContentClass, classify_url};
use crate::fault::Fault;
use crate::rules::packages::RequestDirectives;
use crate::store::{Blob, CacheEntry, ObjectId};
use crate::upstream::UnadmittedRequester;

/// The content that this node can send to a peer for a cache key: nothing, a cached file or a running download.
pub enum ContentForPeer {
    Nothing,
    Stored(Arc<CacheEntry>, Arc<Blob>),
    Partial(Box<PeerReader>),
}

impl Fetcher {
    /// Returns this node's content for `key` to serve a peer, without contacting any other source. If `known_object` is
    /// set, only that object is acceptable. A running download takes precedence, because it is newer than the cached
    /// object.
    ///
    /// # Errors
    /// Fails if the cached object cannot be read.
    pub async fn find_content_for_peer(
        &self,
        key: &KeyHash,
        known_object: Option<ObjectId>,
        requester: &UnadmittedRequester,
    ) -> Result<ContentForPeer, Fault> {
        let content = self.local_content_for_exact_key(key, known_object, requester).await?;
        if !matches!(content, ContentForPeer::Nothing) {
            return Ok(content);
        }
        // A peer that does not know a package's digest requests the package by URL, while this node may be fetching it
        // by digest. Try the digest's key too.
        let Some(by_digest) = self.digest_key_for_url_key(key) else { return Ok(content) };
        let content = self.local_content_for_exact_key(&by_digest, known_object, requester).await?;
        let (url, digest) = match &content {
            ContentForPeer::Nothing => return Ok(content),
            ContentForPeer::Stored(entry, _) => (&entry.url, &entry.digest),
            ContentForPeer::Partial(reader) => {
                (&reader.download().object_metadata().url, &reader.download().object_metadata().digest)
            }
        };
        // The peer requested the package by URL, so it needs the build that the current repository metadata lists. This
        // node may be fetching an older build for a client with older metadata.
        let current = self.components().options.generations.current_checksum(url);
        let is_current = current.is_none_or(|checksum| Some(&checksum.digest) == digest.as_ref());
        Ok(if is_current && url.key_hash() == *key { content } else { ContentForPeer::Nothing })
    }

    /// Given the cache key of a package's URL, returns the key of its digest if this node is fetching it under that
    /// key.
    fn digest_key_for_url_key(&self, url_key: &KeyHash) -> Option<KeyHash> {
        // Search the pending fetches first. A download is registered before its fetch ends, so this order cannot miss
        // both.
        let pending = self.0.pending.requests_where(|fetch| fetch.alternative_cache_key_by_url() == Some(*url_key));
        pending.first().map(|fetch| fetch.key).or_else(|| self.components().downloads.digest_key_for_url_key(url_key))
    }

    /// Waits until an announced download of `key` has started, or its fetch has ended otherwise. The peer counts as one
    /// client of that fetch.
    async fn wait_for_upcoming_download(&self, key: &KeyHash, peer: &UnadmittedRequester) {
        let downloads = &self.components().downloads;
        let mut announced = pin!(downloads.wait_for_announced_download(key));
        if announced.as_mut().now_or_never().is_some() {
            return;
        }
        let Some(outcome) = self.join_pending_fetch_for_peer(SharedFetchKey::Content(*key), peer) else {
            return announced.await;
        };
        // The announcement ends with the first attempt, which may have failed while another is open.
        if let Either::Left(((), outcome)) = select(announced, outcome).await
            && !downloads.is_downloading(key)
        {
            outcome.await;
        }
    }

    async fn local_content_for_exact_key(
        &self,
        key: &KeyHash,
        known_object: Option<ObjectId>,
        requester: &UnadmittedRequester,
    ) -> Result<ContentForPeer, Fault> {
        self.0.pending.add_waiter(*key, requester);
        self.wait_for_upcoming_download(key, requester).await;
        if let Some(download) = self.components().downloads.join_or_wait_for_commit(key).await
            && (known_object.is_none() || known_object == download.expected_object_id())
        {
            download.add_client(requester);
            return Ok(ContentForPeer::Partial(Box::new(download.open_for_peer())));
        }
        let Some(entry) = self.components().store.lookup(*key).await? else { return Ok(ContentForPeer::Nothing) };
        if known_object.is_some_and(|known_object| known_object != entry.object) {
            return Ok(ContentForPeer::Nothing);
        }
        // A peer that requests a package by its URL may lack the index that shows this copy to be damaged or replaced.
        let components = self.components();
        let expected = classify_url(&entry.url).expected_content();
        let entry = if expected.class == ContentClass::Package && *key == entry.url.key_hash() {
            let needed = components.requirement_for(&entry.url, expected, RequestDirectives::default());
            let Some(copy) = components.judge_stored(&needed, entry).await else {
                return Ok(ContentForPeer::Nothing);
            };
            if needed.is_examined_for_damage(&copy.entry.url) && self.should_withhold_from_peer(&copy.entry).await {
                return Ok(ContentForPeer::Nothing);
            }
            copy.entry
        } else {
            entry
        };
        let blob = self.components().store.open_blob(&entry).await?;
        Ok(ContentForPeer::Stored(entry, blob))
    }
}
