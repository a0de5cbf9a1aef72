//! Verifies and stores the signatures of top-level metadata. If a repository has a keyring, only metadata signed by one of
//! the keyring's keys is served.
//!
//! A detached signature is cached under a key derived from the content that it signs, so the current metadata and the
//! fallback for outages each have their own.

use std::path::Path;
use std::sync::Arc;

use http::{Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::family::{ContentClass, is_html};
use imirror_content::repository::signature::{MetadataSignature, verify_metadata_signature};
use imirror_content::repository::{ContentId, MetadataGenerations, root};
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::packages;
use imirror_content::{KeyHash, Url, is_same_origin};
use imirror_fetch::{
    FetchComponents, FetchPlanner, FetchRequest, MetadataSource, NodeHandles, PeerFetcher, copy_into_cache,
    read_small_response,
};
use imirror_store::{CacheEntry, NewObjectMetadata, Store, run_blocking};
use imirror_upstream::{HostHealth, Request, UpstreamClient, UpstreamComponents};
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;

/// Maximum number of top-level metadata files whose successful signature check is remembered.
const REMEMBERED_VALID_SIGNATURES_MAX: usize = 4096;

/// Maximum number of concurrent signature verification processes.
const CONCURRENT_SIGNATURE_CHECKS_MAX: usize = 2;

/// Checks top-level metadata against its keyring, and keeps each detached signature with its metadata.
pub struct SignatureVerifier {
    store: Store,
    generations: Arc<MetadataGenerations>,
    hops: Arc<NodeHeaderIdentity>,
    clock: Clock,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    planner: Arc<FetchPlanner>,
    peers: Arc<PeerFetcher>,
    /// The top-level metadata whose signatures have been verified since the node started.
    trusted: Cache<ContentId, ()>,
    verification_slots: Semaphore,
}

impl SignatureVerifier {
    pub(super) fn new(node: &NodeHandles, fetch: &FetchComponents) -> Arc<Self> {
        let NodeHandles { store, generations, hops, clock, upstream, .. } = node.clone();
        let UpstreamComponents { host_health, client: upstreams, .. } = upstream;
        let FetchComponents { planner, peers, .. } = fetch.clone();
        Arc::new(Self {
            store,
            generations,
            hops,
            clock,
            host_health,
            upstreams,
            planner,
            peers,
            trusted: Cache::new(REMEMBERED_VALID_SIGNATURES_MAX),
            verification_slots: Semaphore::new(CONCURRENT_SIGNATURE_CHECKS_MAX),
        })
    }

    /// Fetches the signature of new top-level metadata from the mirror or peer that sent the metadata and, if a keyring
    /// is configured, verifies it before either file is served. The signature is cached only for that version.
    ///
    /// # Errors
    /// Fails if the signature cannot be fetched, is invalid or cannot be verified.
    pub(super) async fn fetch_and_verify_signature(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        top_level: &Arc<CacheEntry>,
    ) -> Result<(), Fault> {
        let url = &fetch.url;
        let keyring = self.planner.keyring_for(&fetch.url);
        let mut signature = None;
        if let Some(MetadataSignature::Detached(signature_url)) = MetadataSignature::for_metadata_url(url) {
            let cached_signature = self.store.lookup(signature_url.key_hash()).await.unwrap_or_default();
            if keyring.is_none() && cached_signature.is_none() {
                return Ok(());
            }
            // Keep the previous signature for the fallback.
            if let (Some(cached_signature), Some(old)) = (cached_signature, self.generations.current_metadata_hash(url))
            {
                let key = signature_cache_key(&old);
                if self.store.lookup(key).await.unwrap_or_default().is_none() {
                    self.store.add_key_for_object(&cached_signature, key, signature_url.clone()).await;
                }
            }
            signature = match from {
                MetadataSource::Mirror(mirror) => self.fetch_signature(fetch, mirror, top_level).await?,
                // Copy the signature that the peer has cached for this version.
                MetadataSource::Peer(peer) => {
                    let key = signature_cache_key(&top_level.object.0);
                    self.peers.copy_signature_from_peer(&signature_url, key, *peer).await;
                    None
                }
            };
        }
        // Metadata that needs verification is never taken from a peer.
        let (Some(keyring), MetadataSource::Mirror(source)) = (keyring, from) else { return Ok(()) };
        let verified = self.verify_signature(keyring, top_level, signature).await;
        let verified = verified.map_err(|reason| {
            Fault::malformed_response(source.authority(), format!("cannot verify the signature of {url}: {reason}"))
        });
        verified.inspect_err(|fault| {
            tracing::warn!(%url, %source, %fault, "rejected top-level metadata because its signature cannot be verified");
            self.host_health.record_wrong_content_from_host(source, fault);
        })
    }

    /// Replaces the signature that is cached under its URL with that of `top_level`, which is about to be served.
    pub(super) async fn activate_signature(&self, url: &Url, top_level: &Arc<CacheEntry>) {
        let Some(MetadataSignature::Detached(url)) = MetadataSignature::for_metadata_url(url) else { return };
        let store = &self.store;
        match self.cached_signature(&top_level.object.0, &url).await {
            Some(signature) => _ = store.add_key_for_object(&signature, url.key_hash(), url).await,
            None => _ = store.remove(url.key_hash()).await,
        }
    }

    /// Returns the signature at `url` that is known to belong to the metadata `object`.
    pub(super) async fn cached_signature(&self, object: &ContentId, url: &Url) -> Option<Arc<CacheEntry>> {
        let cached = self.store.lookup(signature_cache_key(object)).await.unwrap_or_default();
        // Another server can publish the same metadata with any signature.
        cached.filter(|signature| is_same_origin(&signature.url, url))
    }

    /// Fetches and caches a mirror's current detached signature. Returns `None` if there is none, or if truncation
    /// could go unnoticed because the body has no framing and no keyring is configured.
    async fn fetch_signature(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        top_level: &Arc<CacheEntry>,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let signatures = (MetadataSignature::for_metadata_url(source), MetadataSignature::for_metadata_url(&fetch.url));
        let (Some(MetadataSignature::Detached(url)), Some(MetadataSignature::Detached(signature_url))) = signatures
        else {
            return Ok(None);
        };
        let request = Request { checksum: None, ..fetch.upstream_request(Method::GET, &url, &self.hops) };
        let response = self.upstreams.fetch(request).await?;
        let has_body_end = response.body.has_body_framing() || fetch.plan.needs_signature_check();
        let response = read_small_response(response).await?;
        if response.status != StatusCode::OK || !has_body_end || is_html(&response.body) {
            return Ok(None);
        }
        let head = packages::status_and_headers_to_cache(&response.headers, self.clock.now());
        let length = Some(response.body.len() as u64);
        let metadata = NewObjectMetadata::new(
            signature_url,
            signature_cache_key(&top_level.object.0),
            ContentClass::MutableMetadata,
            head,
            length,
        );
        copy_into_cache(&self.store, metadata, response.body.clone()).await?;
        Ok(Some(response.body.to_vec()))
    }

    /// Returns whether the cached file at `url` must pass [`Self::passes_signature_check`] each time it is served.
    pub fn checks_signature_of(&self, url: &Url) -> bool {
        self.planner.keyring_for(url).is_some()
    }

    /// Returns whether cached top-level metadata has a valid signature, or needs none. The metadata may have been
    /// cached before the keyring was configured.
    pub async fn passes_signature_check(&self, url: &Url, top_level: &Arc<CacheEntry>) -> bool {
        let Some(keyring) = self.planner.keyring_for(url) else { return true };
        let Some(kind) = MetadataSignature::for_metadata_url(url) else { return false };
        if self.trusted.get(&top_level.object.0).is_some() {
            return true;
        }
        let signature = match kind {
            MetadataSignature::Detached(_) => match self.store.lookup(signature_cache_key(&top_level.object.0)).await {
                Ok(Some(signature)) => read_metadata_into_memory(&self.store, &signature).await.ok(),
                _ => return false,
            },
            MetadataSignature::Inline => None,
        };
        self.verify_signature(keyring, top_level, signature).await.is_ok()
    }

    pub(super) async fn verify_signature(
        &self,
        keyring: &Path,
        top_level: &Arc<CacheEntry>,
        signature: Option<Vec<u8>>,
    ) -> Result<(), String> {
        match MetadataSignature::for_metadata_url(&top_level.url) {
            Some(MetadataSignature::Detached(_)) if signature.is_none() => {
                return Err("the signature is missing".into());
            }
            // Alpine uses a different signature format, which only the clients can verify.
            None => return Err("the node cannot verify signatures for this repository type; remove `keyring`".into()),
            _ => {}
        }
        let bytes = read_metadata_into_memory(&self.store, top_level).await.map_err(|fault| fault.to_string())?;
        let keyring = keyring.to_owned();
        let _permit = self.verification_slots.acquire().await;
        let verified = tasks::run_blocking("verify a signature", move || {
            verify_metadata_signature(&keyring, &bytes, signature.as_deref())
        })
        .await;
        verified.map_err(|panic| panic.to_string())??;
        self.trusted.insert(top_level.object.0, ());
        Ok(())
    }

    /// Returns the cache key of the current signature, if `url` is the signature of top-level metadata.
    pub fn current_signature_cache_key(&self, url: &Url) -> Option<KeyHash> {
        let top_level = self.generations.current_metadata_hash(&MetadataSignature::metadata_url_for_signature(url)?)?;
        Some(signature_cache_key(&top_level))
    }
}

/// Reads cached top-level metadata or a signature into memory.
pub(super) async fn read_metadata_into_memory(store: &Store, entry: &Arc<CacheEntry>) -> Result<Vec<u8>, Fault> {
    let blob = store.open_blob(entry).await?;
    let read = move || {
        root::read_top_level_metadata(blob.reader())
            .map_err(|error| Fault::from_disk_error("top-level repository metadata", &error))
    };
    run_blocking("read top-level metadata", read).await
}

pub(super) fn signature_cache_key(object: &ContentId) -> KeyHash {
    KeyHash::of(&[b"signature of ", &object[..]].concat())
}
