//! Handles the signatures of top-level metadata. If a repository has a keyring, only metadata signed by one of the
//! keyring's keys is served.
//!
//! A detached signature is cached under a key derived from the content that it signs, so each client gets the signature
//! that matches its own version of the metadata.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use http::{Method, StatusCode};

use super::{ClientConnection, Snapshots};
use crate::content::{KeyHash, Url};
use crate::family::{Class, classify, is_html};
use crate::fault::Fault;
use crate::fetch::{FetchOutcome, FetchRequest, MetadataSource, read_small_response, store_file};
use crate::os::tasks;
use crate::repository::signature::{Signature, verify};
use crate::repository::{ContentId, root};
use crate::rules::CacheDecision;
use crate::rules::packages::{self, RequestDirectives};
use crate::store::{Entry, ObjectPlan, Store, run_blocking};
use crate::telemetry::Outcome;
use crate::upstream::Request;

impl Snapshots {
    /// Fetches the signature of new top-level metadata from the same source and, if a keyring is configured, verifies
    /// it before either file is served.
    ///
    /// # Errors
    /// Fails if the signature cannot be fetched, is invalid or cannot be verified.
    pub(super) async fn fetch_and_verify_signature(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        top_level: &Arc<Entry>,
    ) -> Result<(), Fault> {
        let (url, keyring) = (&fetch.url, self.services().options.keyring_for(&fetch.url));
        let mut signature = None;
        if let Some(Signature::Detached(beside)) = Signature::for_top_level(url) {
            let used = self.services().store.lookup(beside.key_hash()).await.unwrap_or_default();
            if keyring.is_none() && used.is_none() {
                return Ok(());
            }
            // Keep the previous signature for clients that still have the previous metadata.
            if let (Some(used), Some(old)) = (used, self.services().options.generations.current_top_level_hash(url)) {
                let key = signature_key(&old);
                if self.services().store.lookup(key).await.unwrap_or_default().is_none() {
                    self.services().store.add_key_for_object(&used, key, beside.clone()).await;
                }
            }
            signature = match from {
                MetadataSource::Mirror(mirror) => {
                    let signature = self.fetch_signature(fetch, mirror, top_level).await?;
                    if signature.is_none() {
                        // The cached signature belongs to older metadata. Remove it so that clients get upstream's
                        // signature.
                        let _ = self.services().store.remove(beside.key_hash()).await;
                    }
                    signature
                }
                // Copy the signature that the peer has cached for this version.
                MetadataSource::Peer(peer) => {
                    let key = signature_key_for_entry(top_level);
                    if self.fetcher.copy_from_peer(key, *peer).await
                        && let Ok(Some(entry)) = self.services().store.lookup(key).await
                    {
                        self.services().store.add_key_for_object(&entry, beside.key_hash(), beside.clone()).await;
                    }
                    None
                }
            };
        }
        // Metadata that needs verification is never taken from a peer.
        let (Some(keyring), MetadataSource::Mirror(source)) = (keyring, from) else { return Ok(()) };
        let checked = self.verify_signature(keyring, top_level, signature).await;
        let checked = checked.map_err(|why| {
            Fault::malformed(source.authority(), format!("cannot verify the signature of {url}: {why}"))
        });
        checked.inspect_err(|fault| {
            tracing::warn!(%url, %source, %fault, "rejected top-level metadata because its signature cannot be verified");
            self.services().upstreams.record_wrong_content_from_host(source, fault);
        })
    }

    /// Fetches and caches a mirror's current detached signature. Returns `None` if there is none, or if truncation
    /// could go unnoticed because the body has no framing and no keyring is configured.
    async fn fetch_signature(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        top_level: &Arc<Entry>,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let both = (Signature::for_top_level(source), Signature::for_top_level(&fetch.url));
        let (Some(Signature::Detached(url)), Some(Signature::Detached(beside))) = both else { return Ok(None) };
        let request = Request::new(Method::GET, url, fetch.request_headers(&self.services().hops));
        let response = self.services().upstreams.fetch(request).await?;
        let has_end = response.body.has_known_end() || self.services().options.keyring_for(&fetch.url).is_some();
        let response = read_small_response(response).await?;
        if response.status != StatusCode::OK || !has_end || is_html(&response.body) {
            return Ok(None);
        }
        let head = packages::head_to_cache(&response.headers, self.services().clock.now());
        let length = Some(response.body.len() as u64);
        let plan =
            ObjectPlan::new(beside.clone(), signature_key_for_entry(top_level), Class::MutableMetadata, head, length);
        let entry = store_file(&self.services().store, plan, Cursor::new(response.body.clone())).await?;
        self.services().store.add_key_for_object(&entry, beside.key_hash(), beside).await;
        Ok(Some(response.body.to_vec()))
    }

    /// Returns whether cached top-level metadata has a valid signature, or needs none. The metadata may have been
    /// cached before the keyring was configured.
    pub(crate) async fn passes_signature_check(&self, url: &Url, top_level: &Arc<Entry>) -> bool {
        let Some(keyring) = self.services().options.keyring_for(url) else { return true };
        let Some(kind) = Signature::for_top_level(url) else { return false };
        if self.state.trusted.get(&top_level.object.0).is_some() {
            return true;
        }
        let signature = match kind {
            Signature::Detached(_) => match self.services().store.lookup(signature_key_for_entry(top_level)).await {
                Ok(Some(signature)) => read_metadata_into_memory(&self.services().store, &signature).await.ok(),
                _ => return false,
            },
            Signature::Inline => None,
        };
        self.verify_signature(keyring, top_level, signature).await.is_ok()
    }

    async fn verify_signature(
        &self,
        keyring: &Path,
        top_level: &Arc<Entry>,
        signature: Option<Vec<u8>>,
    ) -> Result<(), String> {
        match Signature::for_top_level(&top_level.url) {
            Some(Signature::Detached(_)) if signature.is_none() => return Err("the signature is missing".into()),
            // Alpine uses a different signature format, which only the clients can verify.
            None => return Err("the node cannot verify signatures for this repository type; remove `keyring`".into()),
            _ => {}
        }
        let bytes =
            read_metadata_into_memory(&self.services().store, top_level).await.map_err(|fault| fault.to_string())?;
        let (keyring, _one_of_few) = (keyring.to_owned(), self.state.verification_slots.acquire().await);
        let checked = tasks::run_blocking("verify", move || verify(&keyring, &bytes, signature.as_deref())).await;
        checked.map_err(|panic| panic.to_string())??;
        self.state.trusted.insert(top_level.object.0, ());
        Ok(())
    }

    /// Returns the signature for the client's version of `top_level`, if that version is known. The signature of the
    /// current version is revalidated with `fetch`, because upstream may publish it late or replace it. The signature
    /// of an older version is served from the cache.
    pub(crate) async fn find_signature(
        &self,
        top_level: &Url,
        fetch: FetchRequest,
        client: Option<ClientConnection>,
        directives: RequestDirectives,
    ) -> Option<(Arc<Entry>, Outcome)> {
        let url = fetch.url.clone();
        let served = client.and_then(|client| self.state.client_generations.get(client, top_level));
        let object = served.or_else(|| self.services().options.generations.current_top_level_hash(top_level))?;
        let key = signature_key(&object);
        let kept = self.services().store.lookup(key).await.unwrap_or_default();
        if self.services().options.generations.current_top_level_hash(top_level) != Some(object) {
            return Some((kept?, Outcome::Hit));
        }
        let kept = match kept {
            Some(kept) => kept,
            None => {
                let used = self.services().store.lookup(url.key_hash()).await.unwrap_or_default()?;
                self.services().store.add_key_for_object(&used, key, url.clone()).await?
            }
        };
        if self.services().cache_decision(&fetch.expected, Some(&kept), directives) == CacheDecision::Serve {
            return Some((kept, Outcome::Hit));
        }
        self.services().telemetry.count_revalidation();
        let fetch = FetchRequest { cached: Some(kept.clone()), force_revalidate: directives.revalidate, ..fetch };
        match self.fetch(fetch).await.0 {
            FetchOutcome::Downloading(download) => match download.wait_until_stored().await {
                Some(new) if self.signature_belongs_to_metadata(&new, top_level, &object).await => {
                    let linked = self.services().store.add_key_for_object(&new, key, url).await?;
                    Some((linked, Outcome::RefreshModified))
                }
                _ => Some((kept, Outcome::RefreshUnmodified)),
            },
            // The response is uncacheable, so each client has to request the signature from upstream separately.
            FetchOutcome::Unshared(..) => None,
            FetchOutcome::Stale(_) | FetchOutcome::Failed(_) => Some((kept, Outcome::Stale)),
            _ => Some((kept, Outcome::RefreshUnmodified)),
        }
    }

    /// Returns whether a newly fetched signature belongs to the metadata `object`. The signature belongs to it if
    /// upstream still serves that metadata and the signature passes any configured keyring check.
    async fn signature_belongs_to_metadata(&self, signature: &Arc<Entry>, top_level: &Url, object: &ContentId) -> bool {
        let Some(stored) = self.services().store.lookup(top_level.key_hash()).await.unwrap_or_default() else {
            return true;
        };
        let fetch =
            FetchRequest::new(self.services().options.repos.resolve(top_level), classify(top_level).expected_content());
        let fetch = FetchRequest { cached: Some(stored.clone()), force_revalidate: true, ..fetch };
        let is_current = match self.fetch(fetch).await.0 {
            FetchOutcome::Revalidated => stored.object.0 == *object,
            FetchOutcome::Replaced(new) => new.object.0 == *object,
            _ => false,
        };
        let Some(keyring) = self.services().options.keyring_for(top_level).filter(|_| is_current) else {
            return is_current;
        };
        match read_metadata_into_memory(&self.services().store, signature).await {
            Ok(bytes) => self.verify_signature(keyring, &stored, Some(bytes)).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Returns the cache key of the current signature, if `url` is the signature of top-level metadata.
    pub(crate) fn current_signature_key(&self, url: &Url) -> Option<KeyHash> {
        let top_level =
            self.services().options.generations.current_top_level_hash(&Signature::signed_top_level_url(url)?)?;
        Some(signature_key(&top_level))
    }
}

/// Reads cached top-level metadata or a signature into memory.
pub(super) async fn read_metadata_into_memory(store: &Store, entry: &Arc<Entry>) -> Result<Vec<u8>, Fault> {
    let blob = store.open_blob(entry).await?;
    let read = move || {
        root::read_top_level_bytes(blob.reader()).map_err(|error| Fault::disk("top-level repository metadata", &error))
    };
    run_blocking("read top-level metadata", read).await
}

fn signature_key_for_entry(top_level: &Arc<Entry>) -> KeyHash {
    signature_key(&top_level.object.0)
}

fn signature_key(object: &ContentId) -> KeyHash {
    KeyHash::of(&[b"signature of ", &object[..]].concat())
}
