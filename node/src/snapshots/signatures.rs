//! Handles the signatures of top-level metadata. If a repository has a keyring, only metadata signed by one of the
//! keyring's keys is served.
//!
//! A detached signature is cached under a key derived from the content that it signs, so each client gets the signature
//! that matches its own version of the metadata.

use std::path::Path;
use std::sync::Arc;

use http::{Method, StatusCode};

use super::{ClientConnection, RepositorySnapshots};
use crate::content::{KeyHash, Url, is_same_origin};
use crate::family::{ContentClass, classify_url, is_html};
use crate::fault::Fault;
use crate::fetch::{FetchOutcome, FetchRequest, MetadataSource, copy_into_cache, read_small_response};
use crate::os::tasks;
use crate::repository::signature::{MetadataSignature, verify_metadata_signature};
use crate::repository::{ContentId, root};
use crate::rules::packages::{self, RequestDirectives};
use crate::rules::{CacheDecision, FetchPurpose};
use crate::store::{CacheEntry, NewObjectMetadata, Store, run_blocking};
use crate::telemetry::Outcome;
use crate::upstream::Request;

impl RepositorySnapshots {
    /// Fetches the signature of new top-level metadata from the mirror or peer that sent the metadata and, if a keyring
    /// is configured, verifies it before either file is served.
    ///
    /// # Errors
    /// Fails if the signature cannot be fetched, is invalid or cannot be verified.
    pub(super) async fn fetch_and_verify_signature(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        top_level: &Arc<CacheEntry>,
    ) -> Result<(), Fault> {
        let (url, keyring) = (&fetch.url, self.components().options.keyring_for(&fetch.url));
        let mut signature = None;
        if let Some(MetadataSignature::Detached(signature_url)) = MetadataSignature::for_metadata_url(url) {
            let cached_signature = self.components().store.lookup(signature_url.key_hash()).await.unwrap_or_default();
            if keyring.is_none() && cached_signature.is_none() {
                return Ok(());
            }
            // Keep the previous signature for clients that still have the previous metadata.
            if let (Some(cached_signature), Some(old)) =
                (cached_signature, self.components().options.generations.current_metadata_hash(url))
            {
                let key = signature_cache_key(&old);
                if self.components().store.lookup(key).await.unwrap_or_default().is_none() {
                    self.components().store.add_key_for_object(&cached_signature, key, signature_url.clone()).await;
                }
            }
            signature = match from {
                MetadataSource::Mirror(mirror) => {
                    let signature = self.fetch_signature(fetch, mirror, top_level).await?;
                    if signature.is_none() {
                        // The cached signature belongs to older metadata. Remove it so that clients get upstream's
                        // signature.
                        let _ = self.components().store.remove(signature_url.key_hash()).await;
                    }
                    signature
                }
                // Copy the signature that the peer has cached for this version.
                MetadataSource::Peer(peer) => {
                    let key = signature_cache_key_for_entry(top_level);
                    if self.fetcher.replicate_from_peer(key, *peer).await
                        && let Ok(Some(entry)) = self.components().store.lookup(key).await
                    {
                        self.components()
                            .store
                            .add_key_for_object(&entry, signature_url.key_hash(), signature_url.clone())
                            .await;
                    }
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
            self.components().upstreams.record_wrong_content_from_host(source, fault);
        })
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
        let request = Request { checksum: None, ..fetch.upstream_request(Method::GET, &url, &self.components().hops) };
        let response = self.components().upstreams.fetch(request).await?;
        let has_body_end = response.body.has_body_framing() || fetch.plan.needs_signature_check;
        let response = read_small_response(response).await?;
        if response.status != StatusCode::OK || !has_body_end || is_html(&response.body) {
            return Ok(None);
        }
        let head = packages::status_and_headers_to_cache(&response.headers, self.components().clock.now());
        let length = Some(response.body.len() as u64);
        let metadata = NewObjectMetadata::new(
            signature_url.clone(),
            signature_cache_key_for_entry(top_level),
            ContentClass::MutableMetadata,
            head,
            length,
        );
        let entry = copy_into_cache(&self.components().store, metadata, response.body.clone()).await?;
        self.components().store.add_key_for_object(&entry, signature_url.key_hash(), signature_url).await;
        Ok(Some(response.body.to_vec()))
    }

    /// Returns whether the cached file at `url` must pass [`Self::passes_signature_check`] each time it is served.
    pub(crate) fn checks_signature_of(&self, url: &Url) -> bool {
        self.components().options.keyring_for(url).is_some()
    }

    /// Returns whether cached top-level metadata has a valid signature, or needs none. The metadata may have been
    /// cached before the keyring was configured.
    pub(crate) async fn passes_signature_check(&self, url: &Url, top_level: &Arc<CacheEntry>) -> bool {
        let Some(keyring) = self.components().options.keyring_for(url) else { return true };
        let Some(kind) = MetadataSignature::for_metadata_url(url) else { return false };
        if self.state.trusted.get(&top_level.object.0).is_some() {
            return true;
        }
        let signature = match kind {
            MetadataSignature::Detached(_) => {
                match self.components().store.lookup(signature_cache_key_for_entry(top_level)).await {
                    Ok(Some(signature)) => read_metadata_into_memory(&self.components().store, &signature).await.ok(),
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
        let bytes =
            read_metadata_into_memory(&self.components().store, top_level).await.map_err(|fault| fault.to_string())?;
        let (keyring, _permit) = (keyring.to_owned(), self.state.verification_slots.acquire().await);
        let verified = tasks::run_blocking("verify a signature", move || {
            verify_metadata_signature(&keyring, &bytes, signature.as_deref())
        })
        .await;
        verified.map_err(|panic| panic.to_string())??;
        self.state.trusted.insert(top_level.object.0, ());
        Ok(())
    }

    /// Returns the detached signature that matches the client's version of the metadata at `top_level`, if that version
    /// is known. The signature of the current version is revalidated with `fetch`, because upstream may publish it late
    /// or replace it. The signature of an older version is served from the cache.
    pub(crate) async fn find_signature(
        &self,
        top_level: &Url,
        fetch: FetchRequest,
        client: Option<ClientConnection>,
        directives: RequestDirectives,
    ) -> Option<(Arc<CacheEntry>, Outcome)> {
        let url = fetch.url.clone();
        let served = client.and_then(|client| self.state.client_generations.get(client, top_level));
        let object = served.or_else(|| self.components().options.generations.current_metadata_hash(top_level))?;
        let key = signature_cache_key(&object);
        // Another server can publish the same metadata with any signature.
        let cached = self.components().store.lookup(key).await.unwrap_or_default();
        let cached = cached.filter(|signature| is_same_origin(&signature.url, &url));
        if self.components().options.generations.current_metadata_hash(top_level) != Some(object) {
            return Some((cached?, Outcome::Hit));
        }
        let cached = match cached {
            Some(cached) => cached,
            None => {
                let cached_signature = self.components().store.lookup(url.key_hash()).await.unwrap_or_default()?;
                self.components().store.add_key_for_object(&cached_signature, key, url.clone()).await?
            }
        };
        if self.components().cache_decision(&fetch.expected, Some(&cached), directives) == CacheDecision::Serve {
            return Some((cached, Outcome::Hit));
        }
        self.components().telemetry.count_revalidation();
        let fetch = FetchRequest { cached: Some(cached.clone()), ..fetch.forcing_revalidation(directives.revalidate) };
        match self.fetch(fetch).await.0 {
            FetchOutcome::Downloading(download) => match download.wait_until_stored().await {
                Some(new) if self.signature_belongs_to_metadata(&new, top_level, &object).await => {
                    let linked = self.components().store.add_key_for_object(&new, key, url).await?;
                    Some((linked, Outcome::RefreshModified))
                }
                _ => Some((cached, Outcome::RefreshUnmodified)),
            },
            // The response is uncacheable, so each client has to request the signature from upstream separately.
            FetchOutcome::Unshared(..) => None,
            FetchOutcome::Stale(_) | FetchOutcome::Failed(_) => Some((cached, Outcome::Stale)),
            _ => Some((cached, Outcome::RefreshUnmodified)),
        }
    }

    /// Returns whether a newly fetched signature belongs to the metadata `object`. The signature belongs to it if
    /// upstream still serves that metadata and the signature passes any configured keyring check.
    async fn signature_belongs_to_metadata(
        &self,
        signature: &Arc<CacheEntry>,
        top_level: &Url,
        object: &ContentId,
    ) -> bool {
        let Some(stored) = self.components().store.lookup(top_level.key_hash()).await.unwrap_or_default() else {
            return true;
        };
        let fetch = self.components().new_fetch(
            self.components().options.repos.resolve(top_level),
            classify_url(top_level).expected_content(),
            FetchPurpose::Node,
        );
        let fetch = FetchRequest { cached: Some(stored.clone()), ..fetch.forcing_revalidation(true) };
        let is_current = match self.fetch(fetch).await.0 {
            FetchOutcome::Revalidated => stored.object.0 == *object,
            FetchOutcome::Replaced(new) => new.object.0 == *object,
            _ => false,
        };
        let Some(keyring) = self.components().options.keyring_for(top_level).filter(|_| is_current) else {
            return is_current;
        };
        match read_metadata_into_memory(&self.components().store, signature).await {
            Ok(bytes) => self.verify_signature(keyring, &stored, Some(bytes)).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Returns the cache key of the current signature, if `url` is the signature of top-level metadata.
    pub(crate) fn current_signature_cache_key(&self, url: &Url) -> Option<KeyHash> {
        let top_level = self
            .components()
            .options
            .generations
            .current_metadata_hash(&MetadataSignature::metadata_url_for_signature(url)?)?;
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

fn signature_cache_key_for_entry(top_level: &Arc<CacheEntry>) -> KeyHash {
    signature_cache_key(&top_level.object.0)
}

fn signature_cache_key(object: &ContentId) -> KeyHash {
    KeyHash::of(&[b"signature of ", &object[..]].concat())
}
