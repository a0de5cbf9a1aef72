//! Follows the refreshes of clients, and revalidates top-level metadata for a client that has not just refreshed it.

use std::pin::pin;
use std::sync::Arc;

use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::tasks;
use imirror_content::family::ContentClass;
use imirror_content::repository::{ExpectedChecksum, KnownRepositories, MetadataGenerations, ResolvedUrl, root};
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::quirks::urls_in_parent_dirs;
use imirror_content::{KeyHash, Url};
use imirror_fetch::{ActiveDownloads, Download, FetchComponents, NodeHandles, StoredCopies};
use imirror_protocol::download::timeouts;
use imirror_store::{CacheEntry, Store};
use tokio::time::{Instant, timeout_at};

use super::ClientConnection;
use super::clients::{MetadataRevalidationLimiter, Refresh, RefreshTable};
use super::fallback::fallback_key;
use super::fetcher::MetadataFetcher;

/// A client's request, as far as the preparation of its metadata needs to know it.
#[derive(Clone, Copy)]
pub struct WaitingRequest<'a> {
    pub client: Option<ClientConnection>,
    /// The requested file's URL on the mirror that the client has named, if it has named one.
    pub named_mirror: Option<&'a Url>,
    /// Metadata that has not arrived by this time continues to load for later requests.
    pub deadline: Instant,
}

/// The top-level metadata that is being served to a client.
pub enum ServedMetadata<'a> {
    Stored(&'a CacheEntry),
    Partial(&'a Arc<Download>),
    /// The response is passed through, so the node does not know its content.
    PassedThrough,
}

/// Larger top-level metadata is a whole package database, for which a client that has it must not wait.
const AWAITED_TOP_LEVEL_BYTES_MAX: u64 = 256 * 1024;

/// Knows which repositories each address uses, and whether a run has confirmed them.
pub struct ClientRefreshes {
    store: Store,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    clock: Clock,
    copies: Arc<StoredCopies>,
    metadata: Arc<MetadataFetcher>,
    pub(super) table: RefreshTable,
    revalidations: MetadataRevalidationLimiter,
}

impl ClientRefreshes {
    pub(super) fn new(node: &NodeHandles, fetch: &FetchComponents, metadata: Arc<MetadataFetcher>) -> Arc<Self> {
        let NodeHandles { store, repos, generations, downloads, clock, .. } = node.clone();
        let FetchComponents { copies, .. } = fetch.clone();
        Arc::new(Self {
            store,
            repos,
            generations,
            downloads,
            clock,
            copies,
            metadata,
            table: RefreshTable::new(),
            revalidations: MetadataRevalidationLimiter::new(),
        })
    }

    /// Records that a client received or revalidated top-level metadata, because the client will next request the files
    /// listed there.
    pub fn record_metadata_served_to_client(
        self: &Arc<Self>,
        client: Option<ClientConnection>,
        url: &Url,
        top_level: ServedMetadata<'_>,
    ) {
        let Some(client) = client else { return };
        if root::locate_top_level_metadata(url).is_none() {
            return;
        }
        let now = self.clock.now();
        self.generations.record_metadata_request(url, now);
        let refresh = match top_level {
            ServedMetadata::Stored(entry) if entry.key == fallback_key(url) => Refresh::Fallback(now),
            ServedMetadata::Stored(_) => Refresh::Stored(now),
            ServedMetadata::Partial(_) | ServedMetadata::PassedThrough => Refresh::Arriving(now),
        };
        self.table.record(client, url, refresh);
        match top_level {
            ServedMetadata::Stored(entry) => {
                // Parse the metadata again if the stored result of parsing it has been lost from disk.
                let Some(parse_job) = self.generations.reparse_job_if_parsed_form_lost(url, entry.object.0) else {
                    return;
                };
                let this = self.clone();
                let key = entry.key;
                tasks::spawn("parse metadata again", async move {
                    if let Some(entry) = this.store.lookup(key).await.unwrap_or_default() {
                        this.copies.run_metadata_parse_job(&entry, parse_job).await;
                    }
                });
            }
            ServedMetadata::Partial(download) if !download.could_not_be_cached() => {
                let this = self.clone();
                let download = download.clone();
                let top_level = url.clone();
                let replacement = self.generations.begin_replacement(url);
                tasks::spawn("record served metadata", async move {
                    let _replacement = replacement;
                    download.wait_for_completion().await;
                    if download.could_not_be_cached() {
                        this.generations.remove_top_level_metadata(&top_level);
                    }
                });
            }
            // The client gets metadata that the node has not cached and so cannot parse. Discard the parsed older
            // version, because its checksums may be outdated.
            ServedMetadata::Partial(_) | ServedMetadata::PassedThrough => {
                self.generations.remove_top_level_metadata(url);
            }
        }
    }

    /// Records that the client `to` has received the response for `url` that was prepared for `from`.
    pub fn copy_served_version(&self, url: &Url, from: ClientConnection, to: ClientConnection) {
        self.table.copy(url, from, to);
    }

    /// Records that `url` has just been revalidated for `client`, whose packages therefore need no further revalidation.
    pub async fn record_revalidation_for(&self, client: ClientConnection, url: &Url) {
        let now = self.clock.now();
        self.revalidations.revalidate_if_due(client, url.key_hash(), now, async {}).await;
    }

    /// Waits briefly until the top-level metadata at `url` is cached, if it is small and still arriving. A client that has
    /// that version already gets no body, and would otherwise request packages before the node knows their checksums.
    pub async fn wait_for_arriving_top_level(&self, url: &Url) {
        if root::locate_top_level_metadata(url).is_some()
            && let Some(download) = self.downloads.find_joinable(&url.key_hash())
            && download.total_len().is_none_or(|bytes| bytes <= AWAITED_TOP_LEVEL_BYTES_MAX)
        {
            download.is_complete_by(Instant::now() + timeouts::DEADLINE).await;
        }
    }

    /// Returns the stored top-level metadata that the other files of `refresh` must match. Returns `None` if the node has
    /// switched to another version since.
    pub(super) async fn top_level_of_refresh(&self, url: &Url, refresh: Option<Refresh>) -> Option<Arc<CacheEntry>> {
        if let Some(Refresh::Fallback(_)) = refresh {
            return self.store.lookup(fallback_key(url)).await.ok()?;
        }
        let current = self.copies.lookup_after_commit(url).await?;
        let is_replaced = self.generations.is_being_replaced(url) || refresh.is_some_and(|it| it.precedes(&current));
        (!is_replaced).then_some(current)
    }

    /// Returns the checksums that are listed for the package at this path on any host, each with the URL of its top-level
    /// metadata. Only the repositories of the client's address count, because anybody can publish the same paths.
    pub fn checksums_by_path(&self, url: &Url, client: ClientConnection) -> Vec<(Url, ExpectedChecksum)> {
        self.generations.checksums_by_path_suffix(url, |top_level| self.table.of_address(client, top_level).is_some())
    }

    /// Resolves a `path` outside the configured repository that the client has most recently used. `path` must start with
    /// a slash.
    pub fn resolve_path_outside_repository(&self, client: ClientConnection, path: &str) -> Option<ResolvedUrl> {
        let views = self.generations.repository_views().into_iter();
        let used = views.filter(|view| self.table.of_address(client, &view.url).is_some());
        let repositories = used
            .filter_map(|used| Some((used.requested_at, self.repos.configured_name_for_url(&used.url)?.to_owned())));
        let (_, name) = repositories.max()?;

        // Some clients request such a package with `..` in the path, and others normalise it. Both must get the same key.
        let key = self.repos.resolve_path(&name, &format!("/..{path}")).ok()?.key;
        let sources: Vec<_> = self.repos.mirrors(&name).iter().flat_map(|it| urls_in_parent_dirs(it, path)).collect();
        (!sources.is_empty()).then_some(ResolvedUrl { key, sources })
    }

    /// Returns whether the top-level metadata with the key `top_level` is current enough for a package request.
    pub fn is_top_level_confirmed(&self, top_level: KeyHash, client: ClientConnection, now: Timestamp) -> bool {
        self.revalidations.is_done(client, top_level, now) || self.table.on_connection(client, top_level).is_some()
    }

    /// Revalidates `top_level` before its checksums decide a request for a file of this `class`, unless the client has
    /// just received it. Such a client may have newer metadata from elsewhere. Each connection waits once a minute.
    pub async fn confirm_top_level_metadata(
        self: &Arc<Self>,
        top_level: &Url,
        class: ContentClass,
        request: WaitingRequest<'_>,
    ) {
        let now = self.clock.now();
        if let Some(client) = request.client
            && self.table.of_request(client, top_level, class, now).is_none()
        {
            let revalidation = self.revalidate_for_client(top_level.clone(), request, now);
            self.revalidations.revalidate_if_due(client, top_level.key_hash(), now, revalidation).await;
        }
    }

    /// Revalidates `top_level` in a separate task, and waits until the deadline unless upstream has just been silent.
    async fn revalidate_for_client(self: &Arc<Self>, top_level: Url, request: WaitingRequest<'_>, now: Timestamp) {
        let is_unresponsive = self.revalidations.is_upstream_unresponsive(&top_level, now);
        let this = self.clone();
        let mirror = request.named_mirror.cloned();
        let late_at = Instant::now() + timeouts::DEADLINE;
        let revalidation_task = tasks::spawn("revalidate metadata for a client", async move {
            let directives = RequestDirectives::default();
            let mut revalidation = pin!(this.metadata.revalidate_top_level(&top_level, mirror.as_ref(), directives));
            let responded = timeout_at(late_at, &mut revalidation).await;
            let now = this.clock.now();
            this.revalidations.record_revalidation_result(&top_level, responded == Ok(true), now);
            if responded.is_err() {
                revalidation.await;
            }
        });

        if !is_unresponsive {
            let _ = timeout_at(request.deadline, revalidation_task).await;
        }
    }
}
