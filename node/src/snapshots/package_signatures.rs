//! Keeps the detached signature of a package available wherever the package is served.
//!
//! The node serves a package by its digest, even for a mirror that lacks it. pacman then requests the signature from the
//! same mirror, and tries no other. Each signature is therefore also cached under a URL that is derived from its package's
//! digest. Any client's server can have supplied that copy, so it is only a substitute for an error, and pacman verifies
//! it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, select_ok};
use tokio::time::timeout;

use super::{ClientConnection, RepositorySnapshots};
use crate::content::Url;
use crate::family::{classify_url, signature_of_package, signed_package};
use crate::os::tasks;
use crate::rules::FetchPurpose;
use crate::store::CacheEntry;

/// RFC 2606 reserves the domain, so no repository can have these URLs.
const SUBSTITUTES_BASE: &str = "http://signatures.invalid/";

/// pacman gives up after ten seconds without a byte.
const OTHER_MIRRORS_TIMEOUT: Duration = Duration::from_secs(3);

impl RepositorySnapshots {
    /// Makes the file at `url`, which `client` is receiving, the substitute for its package's signature, if it is one.
    pub(crate) fn keep_signature_as_substitute(&self, url: &Url, client: Option<ClientConnection>) {
        let Some(substitute) = self.substitute_url(url, client) else { return };
        let (snapshots, key) = (self.clone(), url.key_hash());
        tasks::spawn("keep a package's signature", async move {
            if let Some(download) = snapshots.components().downloads.find_joinable(&key) {
                download.wait_for_completion().await;
            }
            let _ = snapshots.components().downloads.join_or_wait_for_commit(&key).await;
            if let Ok(Some(entry)) = snapshots.components().store.lookup(key).await {
                snapshots.cache_as_substitute(&entry, substitute).await;
            }
        });
    }

    /// Returns the URL under which the site may have a substitute for the signature at `url`. If it has none, the other
    /// mirrors of the package are asked first.
    pub(crate) async fn find_substitute_signature(&self, url: &Url, client: Option<ClientConnection>) -> Option<Url> {
        let (substitute, components) = (self.substitute_url(url, client)?, self.components());
        let fetch_from = |package: &Url| {
            let resolved = components.options.repos.resolve(&signature_of_package(package)?);
            let expected = classify_url(&resolved.key).expected_content();
            let fetch = components.new_fetch(resolved, expected, FetchPurpose::Node);
            Some(async move { self.find_or_download(&fetch).await.ok_or(()) }.boxed())
        };
        let others = components.options.generations.urls_on_other_mirrors(&signed_package(url)?);
        let fetches: Vec<_> = others.iter().filter_map(fetch_from).collect();
        if !fetches.is_empty()
            && !self.fetcher.is_cached_on_any_node(&substitute, None).await
            && let Ok(Ok((entry, _))) = timeout(OTHER_MIRRORS_TIMEOUT, select_ok(fetches)).await
        {
            self.cache_as_substitute(&entry, substitute.clone()).await;
        }
        Some(substitute)
    }

    /// Returns `None` unless `signature` is the URL of the signature of a package whose digest is known.
    fn substitute_url(&self, signature: &Url, client: Option<ClientConnection>) -> Option<Url> {
        let package = signed_package(signature)?;
        let current = self.components().options.generations.current_checksum(&package);
        let checksum = current.or_else(|| self.checksums_by_path(&package, client?).into_iter().next())?;
        let name = signature.path().rsplit('/').next()?;
        Url::parse(&format!("{SUBSTITUTES_BASE}{}/{name}", checksum.digest.hex())).ok()
    }

    async fn cache_as_substitute(&self, entry: &Arc<CacheEntry>, substitute: Url) {
        let (store, key) = (&self.components().store, substitute.key_hash());
        if store.lookup(key).await.is_ok_and(|old| old.is_none_or(|old| old.object != entry.object)) {
            store.add_key_for_object(entry, key, substitute).await;
        }
    }
}
