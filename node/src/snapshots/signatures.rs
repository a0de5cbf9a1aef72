//! Handles the signatures of top-level metadata. If a repository has a keyring, only metadata signed by one of its keys
//! is served.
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
use crate::store::{Entry, ObjectPlan, Store, blocking};
use crate::telemetry::Outcome;
use crate::upstream::Request;

impl Snapshots {
    /// Fetches the signature of new top-level metadata from the same source and, if a keyring is configured, verifies
    /// it before either file is served.
    ///
    /// # Errors
    /// Fails if the signature cannot be fetched, is invalid or cannot be verified.
    pub(super) async fn fetch_signed_root(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        root: &Arc<Entry>,
    ) -> Result<(), Fault> {
        let (url, keyring) = (&fetch.url, self.handles().options.keyring(&fetch.url));
        let mut signature = None;
        if let Some(Signature::Detached(beside)) = Signature::of(url) {
            let used = self.handles().store.lookup(beside.key_hash()).await.unwrap_or_default();
            if keyring.is_none() && used.is_none() {
                return Ok(());
            }
            // Keep the previous signature for clients that still have the previous metadata.
            if let (Some(used), Some(old)) = (used, self.handles().options.generations.current_root(url)) {
                let key = signature_key(&old);
                if self.handles().store.lookup(key).await.unwrap_or_default().is_none() {
                    self.handles().store.link(&used, key, beside.clone()).await;
                }
            }
            signature = match from {
                MetadataSource::Mirror(mirror) => {
                    let signature = self.fetch_signature(fetch, mirror, root).await?;
                    if signature.is_none() {
                        // The cached signature belongs to older metadata. Remove it so that clients get upstream's.
                        let _ = self.handles().store.remove(beside.key_hash()).await;
                    }
                    signature
                }
                // Copy the signature that the peer has cached for this version.
                MetadataSource::Peer(peer) => {
                    let key = storage_key(root);
                    if self.fetcher.copy(key, *peer).await
                        && let Ok(Some(entry)) = self.handles().store.lookup(key).await
                    {
                        self.handles().store.link(&entry, beside.key_hash(), beside.clone()).await;
                    }
                    None
                }
            };
        }
        // Metadata that needs verification is never taken from a peer.
        let (Some(keyring), MetadataSource::Mirror(source)) = (keyring, from) else { return Ok(()) };
        let checked = self.check(keyring, root, signature).await;
        let checked = checked.map_err(|why| {
            Fault::malformed(source.authority(), format!("cannot verify the signature of {url}: {why}"))
        });
        checked.inspect_err(|fault| {
            tracing::warn!(%url, %source, %fault, "rejected top-level metadata");
            self.handles().upstreams.distrust(source, fault);
        })
    }

    /// Fetches and caches a mirror's current detached signature. Returns `None` if there is none, or if truncation
    /// could go unnoticed because the body has no framing and no keyring is configured.
    async fn fetch_signature(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        root: &Arc<Entry>,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let both = (Signature::of(source), Signature::of(&fetch.url));
        let (Some(Signature::Detached(url)), Some(Signature::Detached(beside))) = both else { return Ok(None) };
        let request = Request::new(Method::GET, url, fetch.request_headers(&self.handles().hops));
        let response = self.handles().upstreams.fetch(request).await?;
        let has_end = response.body.has_end() || self.handles().options.keyring(&fetch.url).is_some();
        let response = read_small_response(response).await?;
        if response.status != StatusCode::OK || !has_end || is_html(&response.body) {
            return Ok(None);
        }
        let head = packages::stored_head(&response.headers, self.handles().clock.now());
        let length = Some(response.body.len() as u64);
        let plan = ObjectPlan::new(beside.clone(), storage_key(root), Class::MutableMetadata, head, length);
        let entry = store_file(&self.handles().store, plan, Cursor::new(response.body.clone())).await?;
        self.handles().store.link(&entry, beside.key_hash(), beside).await;
        Ok(Some(response.body.to_vec()))
    }

    /// Returns whether cached top-level metadata has a valid signature, or needs none. The metadata may have been
    /// cached before the keyring was configured.
    pub(crate) async fn is_trusted(&self, url: &Url, root: &Arc<Entry>) -> bool {
        let Some(keyring) = self.handles().options.keyring(url) else { return true };
        let Some(kind) = Signature::of(url) else { return false };
        if self.state.trusted.get(&root.object.0).is_some() {
            return true;
        }
        let signature = match kind {
            Signature::Detached(_) => match self.handles().store.lookup(storage_key(root)).await {
                Ok(Some(signature)) => content(&self.handles().store, &signature).await.ok(),
                _ => return false,
            },
            Signature::Inline => None,
        };
        self.check(keyring, root, signature).await.is_ok()
    }

    async fn check(&self, keyring: &Path, root: &Arc<Entry>, signature: Option<Vec<u8>>) -> Result<(), String> {
        match Signature::of(&root.url) {
            Some(Signature::Detached(_)) if signature.is_none() => return Err("the signature is missing".into()),
            // Alpine uses a different signature format, which only the clients can verify.
            None => return Err("the node cannot verify signatures for this repository type; remove `keyring`".into()),
            _ => {}
        }
        let bytes = content(&self.handles().store, root).await.map_err(|fault| fault.to_string())?;
        let (keyring, _one_of_few) = (keyring.to_owned(), self.state.checking.acquire().await);
        let checked = tasks::blocking("verify", move || verify(&keyring, &bytes, signature.as_deref())).await;
        checked.map_err(|panic| panic.to_string())??;
        self.state.trusted.insert(root.object.0, ());
        Ok(())
    }

    /// Returns the signature for the client's version of `root`, if it is known. The signature of the current version
    /// is revalidated with `fetch`, because upstream may publish it late or replace it. That of an older version is
    /// served from the cache.
    pub(crate) async fn signature(
        &self,
        root: &Url,
        fetch: FetchRequest,
        client: Option<ClientConnection>,
        directives: RequestDirectives,
    ) -> Option<(Arc<Entry>, Outcome)> {
        let url = fetch.url.clone();
        let served = client.and_then(|client| self.state.client_roots.get(client, root));
        let object = served.or_else(|| self.handles().options.generations.current_root(root))?;
        let key = signature_key(&object);
        let kept = self.handles().store.lookup(key).await.unwrap_or_default();
        if self.handles().options.generations.current_root(root) != Some(object) {
            return Some((kept?, Outcome::Hit));
        }
        let kept = match kept {
            Some(kept) => kept,
            None => {
                let used = self.handles().store.lookup(url.key_hash()).await.unwrap_or_default()?;
                self.handles().store.link(&used, key, url.clone()).await?
            }
        };
        if self.handles().decide(&fetch.expected, Some(&kept), directives) == CacheDecision::Serve {
            return Some((kept, Outcome::Hit));
        }
        self.handles().telemetry.revalidated();
        let fetch = FetchRequest { cached: Some(kept.clone()), force_revalidate: directives.revalidate, ..fetch };
        match self.fetch(fetch).await.0 {
            FetchOutcome::Download(download) => match download.stored().await {
                Some(new) if self.belongs_to(&new, root, &object).await => {
                    let linked = self.handles().store.link(&new, key, url).await?;
                    Some((linked, Outcome::RefreshModified))
                }
                _ => Some((kept, Outcome::RefreshUnmodified)),
            },
            // The response is uncacheable, so each client has to request its own.
            FetchOutcome::Unshared(..) => None,
            FetchOutcome::Stale(_) | FetchOutcome::Failed(_) => Some((kept, Outcome::Stale)),
            _ => Some((kept, Outcome::RefreshUnmodified)),
        }
    }

    /// Returns whether a newly fetched signature belongs to the metadata `object`. It does if upstream still serves
    /// that metadata and the signature passes any configured keyring check.
    async fn belongs_to(&self, signature: &Arc<Entry>, root: &Url, object: &ContentId) -> bool {
        let Some(stored) = self.handles().store.lookup(root.key_hash()).await.unwrap_or_default() else { return true };
        let fetch = FetchRequest::new(self.handles().options.repos.resolve(root), classify(root).expected_content());
        let fetch = FetchRequest { cached: Some(stored.clone()), force_revalidate: true, ..fetch };
        let is_current = match self.fetch(fetch).await.0 {
            FetchOutcome::Revalidated => stored.object.0 == *object,
            FetchOutcome::Replaced(new) => new.object.0 == *object,
            _ => false,
        };
        let Some(keyring) = self.handles().options.keyring(root).filter(|_| is_current) else { return is_current };
        match content(&self.handles().store, signature).await {
            Ok(bytes) => self.check(keyring, &stored, Some(bytes)).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Returns the key of the current root's signature, if this is the URL of one.
    pub(crate) fn current_signature_key(&self, url: &Url) -> Option<KeyHash> {
        let root = self.handles().options.generations.current_root(&Signature::root_of(url)?)?;
        Some(signature_key(&root))
    }
}

/// Reads cached top-level metadata or a signature into memory.
pub(super) async fn content(store: &Store, entry: &Arc<Entry>) -> Result<Vec<u8>, Fault> {
    let blob = store.open_blob(entry).await?;
    let read =
        move || root::bytes_of(blob.reader()).map_err(|error| Fault::disk("top-level repository metadata", &error));
    blocking("read a root", read).await
}

fn storage_key(root: &Arc<Entry>) -> KeyHash {
    signature_key(&root.object.0)
}

fn signature_key(object: &ContentId) -> KeyHash {
    KeyHash::of(&[b"signature of ", &object[..]].concat())
}
