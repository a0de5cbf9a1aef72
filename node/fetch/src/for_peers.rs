//! Finds the content that this node can send to a peer, and downloads it if another zone delegates that. Reading a
//! cached file for a peer does not count as a use for eviction.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use http::header::USER_AGENT;
use imirror_base::fault::Fault;
use imirror_base::os::tasks;
use imirror_cluster::description::{ObjectMetadata, decode_object_metadata};
use imirror_content::family::{
    ContentClass, DigestOrigin, VersionSelector, classify_url, package_manager_for_user_agent,
};
use imirror_content::repository::{ExpectedChecksum, KnownRepositories, MetadataGenerations, ResolvedUrl};
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::{FetchConditions, FetchPlan, FetchPurpose};
use imirror_content::{Digest, KeyHash, Url};
use imirror_protocol::download::timeouts;
use imirror_protocol::transfer::DelegatedDownload;
use imirror_store::{Blob, CacheEntry, ObjectId, Store};
use imirror_upstream::{Requester, UnadmittedRequester, UplinkChecks};
use tokio::time::timeout;

use super::attempts::join_pending_fetch_for_peer;
use super::concurrent_versions::find_download_to_join;
use super::integrity::IntegrityChecker;
use super::joining::Fetcher;
use super::pending::PendingFetches;
use super::planner::FetchPlanner;
use super::stored::StoredCopies;
use super::{ActiveDownloads, FetchOutcome, FetchRequest, NodeHandles, PeerReader, SharedFetchKey};

/// A peer waits only briefly for a response, and so examines a larger file itself.
const EXAMINED_FOR_PEER_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The content that this node can send to a peer for a cache key: nothing, a cached file or a running download.
pub enum ContentForPeer {
    Nothing,
    Stored(Arc<CacheEntry>, Arc<Blob>),
    Partial(Box<PeerReader>),
}

/// Supplies the content for the peers' requests.
pub struct PeerSupplier {
    store: Store,
    uplink_checks: Arc<UplinkChecks>,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    pending: PendingFetches<FetchOutcome>,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    integrity: Arc<IntegrityChecker>,
    fetcher: Arc<Fetcher>,
}

impl PeerSupplier {
    pub(super) fn new(
        node: &NodeHandles,
        planner: &Arc<FetchPlanner>,
        copies: &Arc<StoredCopies>,
        integrity: &Arc<IntegrityChecker>,
        fetcher: &Arc<Fetcher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            uplink_checks: node.upstream.uplink_checks.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            pending: node.pending.clone(),
            planner: planner.clone(),
            copies: copies.clone(),
            integrity: integrity.clone(),
            fetcher: fetcher.clone(),
        })
    }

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
        let current = self.generations.current_checksum(url);
        let is_current = current.is_none_or(|checksum| Some(&checksum.digest) == digest.as_ref());
        Ok(if is_current && url.key_hash() == *key { content } else { ContentForPeer::Nothing })
    }

    /// Given the cache key of a package's URL, returns the key of its digest if this node is fetching it under that
    /// key.
    fn digest_key_for_url_key(&self, url_key: &KeyHash) -> Option<KeyHash> {
        // Search the pending fetches first. A download is registered before its fetch ends, so this order cannot miss
        // both.
        let pending = self.pending.requests_where(|fetch| fetch.alternative_cache_key_by_url() == Some(*url_key));
        pending.first().map(|fetch| fetch.key).or_else(|| self.downloads.digest_key_for_url_key(url_key))
    }

    /// Waits until an announced download of `key` has started, or its fetch has ended otherwise. The peer counts as one
    /// client of that fetch.
    async fn wait_for_upcoming_download(&self, key: &KeyHash, peer: &UnadmittedRequester) {
        let downloads = &self.downloads;
        let mut announced = pin!(downloads.wait_for_announced_download(key));
        if announced.as_mut().now_or_never().is_some() {
            return;
        }
        let Some(outcome) = join_pending_fetch_for_peer(&self.pending, SharedFetchKey::Content(*key), peer) else {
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
        self.pending.add_waiter(*key, requester);
        self.wait_for_upcoming_download(key, requester).await;
        if let Some(download) = self.downloads.join_or_wait_for_commit(key).await
            && (known_object.is_none() || known_object == download.expected_object_id())
        {
            download.add_client(requester);
            return Ok(ContentForPeer::Partial(Box::new(download.open_for_peer())));
        }
        let Some(entry) = self.store.lookup(*key).await? else { return Ok(ContentForPeer::Nothing) };
        if known_object.is_some_and(|known_object| known_object != entry.object) {
            return Ok(ContentForPeer::Nothing);
        }
        // A peer that requests a package by its URL may lack the index that shows this copy to be damaged or replaced.
        let expected = classify_url(&entry.url).expected_content();
        let entry = if expected.class == ContentClass::Package && *key == entry.url.key_hash() {
            let needed = self.planner.requirement_for(&entry.url, expected, RequestDirectives::default());
            let Some(copy) = self.copies.judge_stored(&needed, entry).await else {
                return Ok(ContentForPeer::Nothing);
            };
            if needed.is_examined_for_damage(&copy.entry.url) && self.should_withhold_from_peer(&copy.entry).await {
                return Ok(ContentForPeer::Nothing);
            }
            copy.entry
        } else {
            entry
        };
        let blob = self.store.open_blob(&entry).await?;
        Ok(ContentForPeer::Stored(entry, blob))
    }

    /// Returns whether a copy that a peer has requested appears to be damaged, and upstream may supply another. During an
    /// outage, the peer needs this copy, whose checksum may merely be wrong.
    async fn should_withhold_from_peer(&self, entry: &Arc<CacheEntry>) -> bool {
        if entry.size > EXAMINED_FOR_PEER_BYTES_MAX
            || !Box::pin(self.integrity.examine_copy(entry, None)).await.shows_damage()
        {
            return false;
        }
        let expected = classify_url(&entry.url).expected_content();
        let fetch = self.planner.new_fetch(self.repos.resolve(&entry.url), expected, FetchPurpose::Node);
        // The probe outlives the peer's short wait, so that an outage is known at its next request.
        let uplink_checks = self.uplink_checks.clone();
        let probe = tasks::spawn("look for an intact copy", async move {
            uplink_checks.has_any_mirror_file(&fetch.sources, &fetch.headers, &fetch.requester).await
        });
        let has_failed = matches!(timeout(timeouts::PEER_RESPONSE / 2, probe).await, Ok(Ok(None | Some(false))));
        !has_failed
    }

    /// Returns the content for `key` to serve a node of another zone, and downloads it if necessary.
    ///
    /// # Errors
    /// Fails if the cached object cannot be read.
    pub async fn fetch_for_other_zone(
        &self,
        key: &KeyHash,
        delegation: &DelegatedDownload,
        requester: &Requester,
        is_from_workstation: bool,
    ) -> Result<ContentForPeer, Fault> {
        let Some(fetch) = self.parse_delegated_fetch(key, delegation) else { return Ok(ContentForPeer::Nothing) };
        let fetch = FetchRequest { requester: requester.clone(), ..fetch };
        // apt would pipeline its requests on one connection. The order in which they arrive here is close enough.
        let agent = fetch.headers.get(USER_AGENT).and_then(|agent| package_manager_for_user_agent(agent.as_bytes()));
        requester.set_early(is_from_workstation && agent.is_some_and(|agent| agent.name == "apt"));
        let find_entry = async || Some(self.copies.find_usable_copy(&fetch.url, &fetch.needed).await?.entry);
        let mut entry = find_entry().await;
        if entry.is_none() {
            let outcome = match find_download_to_join(&self.downloads, &fetch) {
                Some(download) => FetchOutcome::Downloading(download),
                None if delegation.is_direct => self.fetcher.fetch_upstream_without_lease(&fetch).await.outcome,
                None => self.fetcher.fetch(fetch.clone()).await.outcome,
            };
            if let FetchOutcome::Downloading(download) = outcome {
                download.add_client(requester);
                return Ok(ContentForPeer::Partial(Box::new(download.open_for_peer())));
            }
            entry = find_entry().await;
        }
        let Some(entry) = entry else { return Ok(ContentForPeer::Nothing) };
        let blob = self.store.open_blob(&entry).await?;
        Ok(ContentForPeer::Stored(entry, blob))
    }

    /// Returns `content`, unless it is cached and lacks `digest`. Computes the real digest once the file is complete, so
    /// that requests for other mirrors find the file too.
    pub async fn compute_and_compare_digest(&self, content: ContentForPeer, digest: &Digest) -> ContentForPeer {
        let algorithm = digest.algorithm();
        match content {
            ContentForPeer::Stored(entry, blob) => match self.store.entry_with_digest(&entry, algorithm).await {
                Ok(entry) if entry.digest.as_ref() == Some(digest) => ContentForPeer::Stored(entry, blob),
                _ => ContentForPeer::Nothing,
            },
            ContentForPeer::Partial(ref reader) => {
                let store = self.store.clone();
                let download = reader.download().clone();
                tasks::spawn("compute a digest", async move {
                    if let Some(entry) = download.wait_until_stored().await {
                        let _ = store.entry_with_digest(&entry, algorithm).await;
                    }
                });
                content
            }
            ContentForPeer::Nothing => content,
        }
    }

    /// Builds the fetch that a node in another zone has requested from this node in `delegation`. Returns `None` if
    /// that message is invalid or describes content whose cache key is not `key`.
    fn parse_delegated_fetch(&self, key: &KeyHash, delegation: &DelegatedDownload) -> Option<FetchRequest> {
        let ObjectMetadata { url, head, class, digest } = decode_object_metadata(key, &delegation.description)?;
        let source = Url::parse(std::str::from_utf8(&delegation.source).ok()?).ok()?;
        let mut expected = classify_url(&url).expected_content();
        expected.class = class;
        if let Some(digest) = digest {
            expected.selector =
                VersionSelector::Exact(ExpectedChecksum { digest, size: delegation.size }, DigestOrigin::Peer);
        }
        // Without a digest, only this node's own configuration can establish that `source` is a mirror of `url`.
        let resolved = self.repos.resolve(&source);
        if resolved.key != url && expected.digest().is_none() {
            return None;
        }
        let resolved = ResolvedUrl { key: url, sources: resolved.sources };
        let fetch =
            FetchRequest { headers: head.headers, ..self.planner.new_fetch(resolved, expected, FetchPurpose::Node) };
        // A server can download for others although it must not use their uplinks itself.
        let plan =
            FetchPlan::new(&fetch.needed.expected, FetchConditions { needs_own_uplink: false, ..fetch.conditions });
        (fetch.key == *key && plan.trusts_peers() && plan.may_delegate() && !fetch.has_credentials()).then_some(fetch)
    }
}
