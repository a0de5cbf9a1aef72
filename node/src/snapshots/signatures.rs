//! Handles the signatures of top-level metadata. If a repository has a keyring, only metadata signed by one of the
//! keyring's keys is served.
//!
//! A detached signature is cached under a key derived from the content that it signs, so the current metadata and the
//! fallback for outages each have their own.

use std::path::Path;
use std::sync::Arc;

use http::{Method, StatusCode};

use super::clients::Refresh;
use super::{ClientConnection, RepositorySnapshots};
use crate::content::{KeyHash, Url, is_same_origin};
use crate::family::{ContentClass, is_html};
use crate::fault::Fault;
use crate::fetch::{
    FetchOutcome, FetchRequest, MetadataSource, SharedOutcome, copy_into_cache, facts_of_entry, read_small_response,
};
use crate::os::tasks;
use crate::repository::signature::{MetadataSignature, verify_metadata_signature};
use crate::repository::{ContentId, root};
use crate::rules::copies::{UpstreamResult, judge};
use crate::rules::packages;
use crate::rules::supplier::find_supplier;
use crate::store::{CacheEntry, NewObjectMetadata, Store, run_blocking};
use crate::telemetry::Outcome;
use crate::upstream::Request;

/// The result of a request for a detached signature.
pub(crate) enum SignatureOutcome {
    /// The cached signature of the stored metadata.
    Paired(Arc<CacheEntry>, UpstreamResult, Outcome),
    Fetched(SharedOutcome),
}

impl RepositorySnapshots {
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
        let keyring = self.0.planner.keyring_for(&fetch.url);
        let mut signature = None;
        if let Some(MetadataSignature::Detached(signature_url)) = MetadataSignature::for_metadata_url(url) {
            let cached_signature = self.0.store.lookup(signature_url.key_hash()).await.unwrap_or_default();
            if keyring.is_none() && cached_signature.is_none() {
                return Ok(());
            }
            // Keep the previous signature for the fallback.
            if let (Some(cached_signature), Some(old)) =
                (cached_signature, self.0.generations.current_metadata_hash(url))
            {
                let key = signature_cache_key(&old);
                if self.0.store.lookup(key).await.unwrap_or_default().is_none() {
                    self.0.store.add_key_for_object(&cached_signature, key, signature_url.clone()).await;
                }
            }
            signature = match from {
                MetadataSource::Mirror(mirror) => self.fetch_signature(fetch, mirror, top_level).await?,
                // Copy the signature that the peer has cached for this version.
                MetadataSource::Peer(peer) => {
                    let key = signature_cache_key_for_entry(top_level);
                    self.0.peers.copy_signature_from_peer(&signature_url, key, *peer).await;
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
            self.0.host_health.record_wrong_content_from_host(source, fault);
        })
    }

    /// Replaces the signature that is cached under its URL with that of `top_level`, which is about to be served.
    pub(super) async fn activate_signature(&self, url: &Url, top_level: &Arc<CacheEntry>) {
        let Some(MetadataSignature::Detached(url)) = MetadataSignature::for_metadata_url(url) else { return };
        let store = &self.0.store;
        match self.cached_signature(&top_level.object.0, &url).await {
            Some(signature) => _ = store.add_key_for_object(&signature, url.key_hash(), url).await,
            None => _ = store.remove(url.key_hash()).await,
        }
    }

    /// Returns the signature at `url` that is known to belong to the metadata `object`.
    async fn cached_signature(&self, object: &ContentId, url: &Url) -> Option<Arc<CacheEntry>> {
        let cached = self.0.store.lookup(signature_cache_key(object)).await.unwrap_or_default();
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
        let request = Request { checksum: None, ..fetch.upstream_request(Method::GET, &url, &self.0.hops) };
        let response = self.0.upstreams.fetch(request).await?;
        let has_body_end = response.body.has_body_framing() || fetch.plan.needs_signature_check();
        let response = read_small_response(response).await?;
        if response.status != StatusCode::OK || !has_body_end || is_html(&response.body) {
            return Ok(None);
        }
        let head = packages::status_and_headers_to_cache(&response.headers, self.0.clock.now());
        let length = Some(response.body.len() as u64);
        let metadata = NewObjectMetadata::new(
            signature_url,
            signature_cache_key_for_entry(top_level),
            ContentClass::MutableMetadata,
            head,
            length,
        );
        copy_into_cache(&self.0.store, metadata, response.body.clone()).await?;
        Ok(Some(response.body.to_vec()))
    }

    /// Returns whether the cached file at `url` must pass [`Self::passes_signature_check`] each time it is served.
    pub(crate) fn checks_signature_of(&self, url: &Url) -> bool {
        self.0.planner.keyring_for(url).is_some()
    }

    /// Returns whether cached top-level metadata has a valid signature, or needs none. The metadata may have been
    /// cached before the keyring was configured.
    pub(crate) async fn passes_signature_check(&self, url: &Url, top_level: &Arc<CacheEntry>) -> bool {
        let Some(keyring) = self.0.planner.keyring_for(url) else { return true };
        let Some(kind) = MetadataSignature::for_metadata_url(url) else { return false };
        if self.0.trusted.get(&top_level.object.0).is_some() {
            return true;
        }
        let signature = match kind {
            MetadataSignature::Detached(_) => {
                match self.0.store.lookup(signature_cache_key_for_entry(top_level)).await {
                    Ok(Some(signature)) => read_metadata_into_memory(&self.0.store, &signature).await.ok(),
                    _ => return false,
                }
            }
            MetadataSignature::Inline => None,
        };
        self.verify_signature(keyring, top_level, signature).await.is_ok()
    }

    async fn verify_signature(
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
        let bytes = read_metadata_into_memory(&self.0.store, top_level).await.map_err(|fault| fault.to_string())?;
        let keyring = keyring.to_owned();
        let _permit = self.0.verification_slots.acquire().await;
        let verified = tasks::run_blocking("verify a signature", move || {
            verify_metadata_signature(&keyring, &bytes, signature.as_deref())
        })
        .await;
        verified.map_err(|panic| panic.to_string())??;
        self.0.trusted.insert(top_level.object.0, ());
        Ok(())
    }

    /// Returns the detached signature of the stored metadata at `top_level`, unless that has been replaced during the
    /// client's refresh. The signature is revalidated with `fetch`, because upstream may publish it late, replace it or
    /// delete it. That of the fallback for outages is served from the cache.
    pub(crate) async fn find_signature(
        &self,
        top_level: &Url,
        fetch: FetchRequest,
        client: Option<ClientConnection>,
    ) -> Option<SignatureOutcome> {
        use SignatureOutcome::{Fetched, Paired};
        let store = &self.0.store;
        let url = fetch.url.clone();
        let class = ContentClass::MutableMetadata;
        let refresh = client.and_then(|it| self.0.refreshes.of_request(it, top_level, class, self.0.clock.now()));
        let metadata = self.top_level_of_refresh(top_level, refresh).await?;
        let object = metadata.object.0;
        let paired = self.cached_signature(&object, &url).await;
        let is_fresh = |paired| judge(&fetch.needed, facts_of_entry(paired)).permit().is_some();
        match &paired {
            Some(paired) if matches!(refresh, Some(Refresh::Fallback(_))) || is_fresh(paired) => {
                return Some(Paired(paired.clone(), UpstreamResult::Unconfirmed, Outcome::Hit));
            }
            Some(_) => self.0.telemetry.count_revalidation(),
            None if fetch.needed.directives.only_if_cached => return None,
            None => {}
        }
        let cached_at = async |url: &Url| store.lookup(url.key_hash()).await.unwrap_or_default();
        let cached = if paired.is_some() { paired.clone() } else { cached_at(&url).await };
        let mut fetch = FetchRequest { cached, ..fetch };
        // Other mirrors may have another version of the metadata, so try its supplier first.
        let mirrors = metadata_urls(&fetch);
        if let Some(supplier) = find_supplier(&metadata.head.headers, &mirrors) {
            fetch.sources.sort_by_key(|source| !source.as_str().starts_with(supplier.as_str()));
        }
        let SharedOutcome { outcome, has_joined } = self.fetch(fetch.clone()).await;
        let candidate = match &outcome {
            FetchOutcome::Downloading(download) => download.wait_until_stored().await,
            FetchOutcome::Revalidated | FetchOutcome::AlreadyStored if paired.is_none() => cached_at(&url).await,
            _ => None,
        };
        if let Some(candidate) = candidate {
            let belongs = if paired.as_ref().is_some_and(|paired| paired.object == candidate.object) {
                Some(true)
            } else {
                self.signature_belongs_to_metadata(&candidate, &fetch, &metadata).await
            };
            match belongs {
                Some(true) => {
                    store.add_key_for_object(&candidate, signature_cache_key(&object), url).await;
                    return Some(Fetched(SharedOutcome { outcome, has_joined }));
                }
                Some(false) if paired.is_none() => {
                    let _ = store.remove(url.key_hash()).await;
                    let fault =
                        Fault::malformed_response(url.authority(), "the signature of another version of the metadata");
                    return Some(Fetched(SharedOutcome { outcome: FetchOutcome::Failed(fault), has_joined }));
                }
                _ => {}
            }
        }
        // A signature that has vanished together with its metadata is still right for the clients of that version. With
        // a keyring, the node needs the signature itself.
        if paired.is_some()
            && matches!(&outcome, FetchOutcome::SmallResponse(response) if response.status.is_client_error())
            && !self.checks_signature_of(top_level)
            && self.upstream_serves_metadata(&fetch, metadata_urls(&fetch), &metadata).await == Some(true)
        {
            let _ = store.remove(signature_cache_key(&object)).await;
            return Some(Fetched(SharedOutcome { outcome, has_joined }));
        }
        let upstream = outcome.upstream_result();
        Some(match (paired, outcome) {
            (None, outcome) | (_, outcome @ FetchOutcome::Unshared(..)) => {
                Fetched(SharedOutcome { outcome, has_joined })
            }
            (Some(paired), FetchOutcome::Stale(_) | FetchOutcome::Failed(_) | FetchOutcome::SmallResponse(_)) => {
                Paired(paired, upstream, Outcome::Stale)
            }
            (Some(paired), _) => Paired(paired, upstream, Outcome::RefreshUnmodified),
        })
    }

    /// Returns whether the signature that `fetch` has just obtained belongs to `metadata`. Without a keyring, it does if
    /// upstream still serves that metadata. Returns `None` if upstream does not respond.
    async fn signature_belongs_to_metadata(
        &self,
        signature: &Arc<CacheEntry>,
        fetch: &FetchRequest,
        metadata: &Arc<CacheEntry>,
    ) -> Option<bool> {
        if let Some(keyring) = self.0.planner.keyring_for(&metadata.url) {
            let bytes = read_metadata_into_memory(&self.0.store, signature).await.ok();
            return Some(self.verify_signature(keyring, metadata, bytes).await.is_ok());
        }
        self.upstream_serves_metadata(fetch, metadata_urls(fetch), metadata).await
    }

    /// Returns the cache key of the current signature, if `url` is the signature of top-level metadata.
    pub(crate) fn current_signature_cache_key(&self, url: &Url) -> Option<KeyHash> {
        let top_level =
            self.0.generations.current_metadata_hash(&MetadataSignature::metadata_url_for_signature(url)?)?;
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

/// Returns the URL of the signed metadata on each of the mirrors from which `fetch` requests a signature.
fn metadata_urls(fetch: &FetchRequest) -> Vec<Url> {
    fetch.sources.iter().filter_map(MetadataSignature::metadata_url_for_signature).collect()
}

fn signature_cache_key_for_entry(top_level: &Arc<CacheEntry>) -> KeyHash {
    signature_cache_key(&top_level.object.0)
}

fn signature_cache_key(object: &ContentId) -> KeyHash {
    KeyHash::of(&[b"signature of ", &object[..]].concat())
}
