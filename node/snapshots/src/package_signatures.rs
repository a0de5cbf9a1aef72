//! Keeps the detached signature of a package available wherever the package is served.
//!
//! The node serves a package by its digest, even for a mirror that lacks it. pacman then requests the signature from the
//! same mirror, and tries no other. Each signature is therefore also cached under a URL that is derived from its package's
//! digest and the name of its repository. Any client's server can have supplied that copy, so it is only a substitute for
//! a mirror that cannot deliver the package either, and pacman verifies it.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::select_ok;
use imirror_base::fault::Fault;
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::family::{classify_url, signature_of_package, signed_package};
use imirror_content::repository::{ExpectedChecksum, KnownRepositories, MetadataGenerations};
use imirror_content::rules::FetchPurpose;
use imirror_content::rules::packages::RequestDirectives;
use imirror_fetch::{
    ActiveDownloads, FetchComponents, FetchOutcome, FetchPlanner, FetchRequest, NodeHandles, PeerFetcher,
};
use imirror_protocol::download::timeouts;
use imirror_store::{CacheEntry, Store};
use tokio::time::timeout;

use super::ClientConnection;
use super::fetcher::MetadataFetcher;
use super::refreshes::ClientRefreshes;

/// RFC 2606 reserves the domain, so no repository can have these URLs.
const SUBSTITUTES_BASE: &str = "http://signatures.invalid/";

/// Caches and finds the substitutes for signatures.
pub struct SubstituteSignatures {
    store: Store,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    planner: Arc<FetchPlanner>,
    peers: Arc<PeerFetcher>,
    metadata: Arc<MetadataFetcher>,
    refreshes: Arc<ClientRefreshes>,
}

impl SubstituteSignatures {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        metadata: Arc<MetadataFetcher>,
        refreshes: Arc<ClientRefreshes>,
    ) -> Arc<Self> {
        let NodeHandles { store, repos, generations, downloads, .. } = node.clone();
        let FetchComponents { planner, peers, .. } = fetch.clone();
        Arc::new(Self { store, repos, generations, downloads, planner, peers, metadata, refreshes })
    }

    /// Makes the file at `url`, which `client` is receiving, the substitute for its package's signature, if it is one.
    pub fn keep_signature_as_substitute(self: &Arc<Self>, url: &Url, client: Option<ClientConnection>) {
        let Some(substitute) = self.substitute_url(url, client) else { return };
        let this = self.clone();
        let key = url.key_hash();
        tasks::spawn("keep a package's signature", async move {
            if let Some(download) = this.downloads.find_joinable(&key) {
                download.wait_for_completion().await;
            }
            let _ = this.downloads.join_or_wait_for_commit(&key).await;
            if let Ok(Some(entry)) = this.store.lookup(key).await {
                this.cache_as_substitute(&entry, substitute).await;
            }
        });
    }

    /// Downloads the signature at `url` as the `substitute`, unless this node has that. An earlier copy under `url` may
    /// belong to another build of the package.
    ///
    /// # Errors
    /// Fails if upstream does not deliver the signature.
    pub async fn download_substitute(&self, url: &Url, substitute: Url) -> Result<(), Fault> {
        if let Ok(Some(_)) = self.store.lookup(substitute.key_hash()).await {
            return Ok(());
        }
        let resolved = self.repos.resolve(url);
        let expected = classify_url(&resolved.key).expected_content();
        let needed = self.planner.requirement_for(&resolved.key, expected, RequestDirectives::default());
        let fetch = self.planner.new_fetch_for(resolved, needed.requiring_new_download(), FetchPurpose::Node);
        let cached = self.store.lookup(fetch.key).await.unwrap_or_default();
        let fetch = FetchRequest { cached: cached.clone(), ..fetch }.ignoring_validators();
        let outcome = self.metadata.fetch(fetch).await.outcome;
        let entry = match &outcome {
            FetchOutcome::Downloading(download) => download.wait_until_stored().await,
            FetchOutcome::Replaced(entry) => Some(entry.clone()),
            FetchOutcome::Revalidated => cached,
            _ => None,
        };
        let fault = || outcome.into_fault(url).unwrap_or_else(|| Fault::internal("the node could not cache it"));
        self.cache_as_substitute(&entry.ok_or_else(fault)?, substitute).await;
        Ok(())
    }

    /// Returns the URL under which the site may have a substitute for the signature at `url`. If it has none, the other
    /// mirrors of the package are asked first.
    pub async fn find_substitute_signature(&self, url: &Url, client: Option<ClientConnection>) -> Option<Url> {
        let substitute = self.substitute_url(url, client)?;
        let fetch_from = |package: &Url| {
            let resolved = self.repos.resolve(&signature_of_package(package)?);
            let expected = classify_url(&resolved.key).expected_content();
            let fetch = self.planner.new_fetch(resolved, expected, FetchPurpose::Node);
            Some(async move { self.metadata.find_or_download(&fetch).await.ok_or(()) }.boxed())
        };
        let mut others = self.generations.urls_on_other_mirrors(&signed_package(url)?);
        others.retain(|other| other.is_https() || !url.is_https());
        let fetches: Vec<_> = others.iter().filter_map(fetch_from).collect();
        if !fetches.is_empty()
            && !self.peers.is_cached_on_any_node(&substitute, None).await
            && let Ok(Ok((entry, _))) = timeout(timeouts::DEADLINE, select_ok(fetches)).await
        {
            self.cache_as_substitute(&entry, substitute.clone()).await;
        }
        Some(substitute)
    }

    /// Returns `None` unless `signature` is the URL of the signature of a package whose digest is known.
    pub fn substitute_url(&self, signature: &Url, client: Option<ClientConnection>) -> Option<Url> {
        let (database, checksum) = self.find_database_of_package(&signed_package(signature)?, client)?;
        // Another repository can have the same package without a signature, or with a key that the client lacks.
        let repository = database.path().rsplit('/').next()?.rsplit_once('.')?.0;
        let name = signature.path().rsplit('/').next()?;
        Url::parse(&format!("{SUBSTITUTES_BASE}{repository}/{}/{name}", checksum.digest.hex())).ok()
    }

    /// Returns the database that lists `package`, and the listed checksum. pacman reads the database only from its first
    /// mirror, so that of `client` applies to a mirror whose own database is unknown, unless the package was rebuilt.
    fn find_database_of_package(
        &self,
        package: &Url,
        client: Option<ClientConnection>,
    ) -> Option<(Url, ExpectedChecksum)> {
        let generations = &self.generations;
        let listed = generations.listed_versions(package, &classify_url(package));
        if let Some(found) = listed.top_level.zip(listed.current) {
            return Some(found);
        }
        let mut listings = self.refreshes.checksums_by_path(package, client?).into_iter();
        let (database, checksum) = listings.next()?;
        listings.all(|(other, listed)| other != database || listed == checksum).then_some((database, checksum))
    }

    async fn cache_as_substitute(&self, entry: &Arc<CacheEntry>, substitute: Url) {
        let store = &self.store;
        let key = substitute.key_hash();
        if store.lookup(key).await.is_ok_and(|old| old.is_none_or(|old| old.object != entry.object)) {
            store.add_key_for_object(entry, key, substitute).await;
        }
    }
}
