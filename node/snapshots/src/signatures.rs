//! Finds the detached signature that matches the stored top-level metadata.

use std::sync::Arc;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::family::ContentClass;
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::rules::copies::{UpstreamResult, judge};
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::supplier::find_supplier;
use imirror_fetch::{
    FetchComponents, FetchOutcome, FetchPlanner, FetchRequest, NodeHandles, SharedOutcome, facts_of_entry,
};
use imirror_store::{CacheEntry, Store};
use imirror_telemetry::Telemetry;

use super::ClientConnection;
use super::clients::Refresh;
use super::fetcher::MetadataFetcher;
use super::refreshes::ClientRefreshes;
use super::verification::{SignatureVerifier, read_metadata_into_memory, signature_cache_key};
use super::withdrawal::WithdrawalCheck;

/// How many mirrors the node itself asks for a signature.
const ASKED_MIRRORS_MAX: usize = 3;

/// The result of a request for a detached signature.
pub enum SignatureOutcome {
    /// The cached signature of the stored metadata.
    Paired(Arc<CacheEntry>, UpstreamResult, Outcome),
    Fetched(SharedOutcome),
}

/// Pairs the signatures that clients request with their metadata.
pub struct SignatureFinder {
    store: Store,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    verifier: Arc<SignatureVerifier>,
    withdrawals: Arc<WithdrawalCheck>,
    metadata: Arc<MetadataFetcher>,
    refreshes: Arc<ClientRefreshes>,
}

impl SignatureFinder {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        verifier: Arc<SignatureVerifier>,
        withdrawals: Arc<WithdrawalCheck>,
        metadata: Arc<MetadataFetcher>,
        refreshes: Arc<ClientRefreshes>,
    ) -> Arc<Self> {
        let NodeHandles { store, telemetry, clock, .. } = node.clone();
        let FetchComponents { planner, .. } = fetch.clone();
        Arc::new(Self { store, telemetry, clock, planner, verifier, withdrawals, metadata, refreshes })
    }

    /// Returns whether the stored metadata at `top_level` has come from another mirror than that of the client of `fetch`.
    pub async fn has_other_supplier(&self, top_level: &Url, fetch: &FetchRequest) -> bool {
        let Some(own) = fetch.deciding_mirror().and_then(MetadataSignature::metadata_url_for_signature) else {
            return false;
        };
        let Ok(Some(metadata)) = self.store.lookup(top_level.key_hash()).await else { return false };
        find_supplier(&metadata.head.headers, &metadata_urls(fetch)).is_some_and(|supplier| *supplier != own)
    }

    /// Returns the detached signature of the stored metadata at `top_level`, unless that has been replaced during the
    /// client's refresh. The signature is revalidated with `fetch`, because upstream may publish it late, replace it or
    /// delete it. That of the fallback for outages is served from the cache.
    pub async fn find_signature(
        &self,
        top_level: &Url,
        fetch: FetchRequest,
        client: Option<ClientConnection>,
    ) -> Option<SignatureOutcome> {
        use SignatureOutcome::{Fetched, Paired};
        let store = &self.store;
        let url = fetch.url.clone();
        let class = ContentClass::MutableMetadata;
        let refresh = client.and_then(|it| self.refreshes.table.of_request(it, top_level, class, self.clock.now()));
        let metadata = self.refreshes.top_level_of_refresh(top_level, refresh).await?;
        let object = metadata.object.0;
        let paired = self.verifier.cached_signature(&object, &url).await;
        let is_fresh = |paired| judge(&fetch.needed, facts_of_entry(paired)).permit().is_some();
        match &paired {
            Some(paired) if matches!(refresh, Some(Refresh::Fallback(_))) || is_fresh(paired) => {
                return Some(Paired(paired.clone(), UpstreamResult::Unconfirmed, Outcome::Hit));
            }
            Some(_) => self.telemetry.count_revalidation(),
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
        let SharedOutcome { outcome, has_joined } = self.metadata.fetch(fetch.clone()).await;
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
            && !self.verifier.checks_signature_of(top_level)
            && self.withdrawals.upstream_serves_metadata(&fetch, metadata_urls(&fetch), &metadata).await == Some(true)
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

    /// Caches the signature of the stored metadata at `top_level` with `fetch`, unless this node already has it.
    ///
    /// # Errors
    /// Fails if upstream has no signature for that version.
    pub async fn cache_signature(&self, top_level: &Url, mut fetch: FetchRequest) -> Result<(), Fault> {
        let url = fetch.url.clone();
        let is_cached = async || match self.store.lookup(top_level.key_hash()).await {
            Ok(Some(metadata)) => self.verifier.cached_signature(&metadata.object.0, &url).await.is_some(),
            _ => false,
        };
        if is_cached().await {
            return Ok(());
        }
        if let Ok(Some(metadata)) = self.store.lookup(top_level.key_hash()).await
            && let Some(supplier) = find_supplier(&metadata.head.headers, &metadata_urls(&fetch))
        {
            fetch.sources.sort_by_key(|source| !source.as_str().starts_with(supplier.as_str()));
        }

        // One fetch would ask every mirror of an unsigned repository, so the first mirror that responds decides.
        let mut fault = Fault::internal("the mirror has not confirmed that the signature belongs to the metadata");
        for source in fetch.sources.iter().take(ASKED_MIRRORS_MAX) {
            let single = FetchRequest { sources: vec![source.clone()], ..fetch.clone() };
            let found = self.find_signature(top_level, single, None).await;
            if is_cached().await {
                return Ok(());
            }
            let Some(SignatureOutcome::Fetched(SharedOutcome { outcome, .. })) = found else { continue };
            fault = outcome.into_fault(&url).unwrap_or(fault);
            if fault.is_absence_of_file() {
                break;
            }
        }
        Err(fault)
    }

    /// Returns whether the signature that `fetch` has just obtained belongs to `metadata`. Without a keyring, it does if
    /// upstream still serves that metadata. Returns `None` if upstream does not respond.
    async fn signature_belongs_to_metadata(
        &self,
        signature: &Arc<CacheEntry>,
        fetch: &FetchRequest,
        metadata: &Arc<CacheEntry>,
    ) -> Option<bool> {
        if let Some(keyring) = self.planner.keyring_for(&metadata.url) {
            let bytes = read_metadata_into_memory(&self.store, signature).await.ok();
            return Some(self.verifier.verify_signature(keyring, metadata, bytes).await.is_ok());
        }
        self.withdrawals.upstream_serves_metadata(fetch, metadata_urls(fetch), metadata).await
    }
}

/// Returns the URL of the signed metadata on each of the mirrors from which `fetch` requests a signature.
fn metadata_urls(fetch: &FetchRequest) -> Vec<Url> {
    fetch.sources.iter().filter_map(MetadataSignature::metadata_url_for_signature).collect()
}
