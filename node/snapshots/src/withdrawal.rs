//! Finds out whether upstream still publishes a version of top-level metadata.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::{Method, StatusCode};
use imirror_content::Url;
use imirror_content::rules::version::{conditional_headers, has_reliable_etag, not_modified_confirms_cached_response};
use imirror_fetch::{FetchComponents, FetchRequest, MetadataSource, MirrorClient, NodeHandles, ResponseEvaluator};
use imirror_store::{CacheEntry, Store};

/// How long upstream may take to show which version of the metadata it has.
const METADATA_COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);

/// How many mirrors besides the supplier are queried before a version counts as withdrawn.
const OTHER_MIRRORS_QUERIED_MAX: usize = 3;

/// Compares a cached version with the one on the mirrors.
pub(super) struct WithdrawalCheck {
    store: Store,
    mirror_client: Arc<MirrorClient>,
    evaluator: Arc<ResponseEvaluator>,
}

impl WithdrawalCheck {
    pub(super) fn new(node: &NodeHandles, fetch: &FetchComponents) -> Arc<Self> {
        let NodeHandles { store, .. } = node.clone();
        let FetchComponents { mirror_client, evaluator, .. } = fetch.clone();
        Arc::new(Self { store, mirror_client, evaluator })
    }

    /// Returns whether older metadata from the source `from` means that the publisher has withdrawn the `cached`
    /// version, and not that the source is lagging.
    pub(super) async fn is_withdrawn(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        cached: &Arc<CacheEntry>,
    ) -> bool {
        let is_named_by_metalink = fetch.needed.expected.digest().is_some();
        if is_named_by_metalink {
            return true;
        }
        // A peer's copy that upstream has not confirmed for this fetch shows no withdrawal.
        if matches!(from, MetadataSource::Peer(_)) && fetch.needed.directives.only_if_cached {
            return false;
        }
        let has_long_been_older = || !self.evaluator.should_ignore_older_version(fetch, cached);
        let Some(supplier) = fetch.supplier_of_cached_version() else { return has_long_been_older() };
        if !matches!(from, MetadataSource::Mirror(mirror) if mirror == supplier) {
            return false;
        }
        // The supplier's name can resolve to several servers, one of which may lag.
        let query = |mirror: &Url| self.upstream_serves_metadata(fetch, vec![mirror.clone()], cached);
        let others = fetch.sources.iter().filter(|mirror| *mirror != supplier).take(OTHER_MIRRORS_QUERIED_MAX);
        let (at_supplier, at_others) = tokio::join!(query(supplier), join_all(others.map(query)));
        if at_supplier == Some(true) || at_others.contains(&Some(true)) {
            self.store.mark_revalidated(cached);
            return false;
        }
        let is_withdrawn = at_supplier.is_some() && (at_others.is_empty() || at_others.contains(&Some(false)));
        is_withdrawn || has_long_been_older()
    }

    /// Returns whether the first of `sources` that responds serves `metadata`. Returns `None` if upstream does not
    /// respond with any version.
    pub(super) async fn upstream_serves_metadata(
        &self,
        fetch: &FetchRequest,
        sources: Vec<Url>,
        metadata: &CacheEntry,
    ) -> Option<bool> {
        // An ordinary revalidation would also accept the confirmation of a peer, a metalink or another mirror.
        let mut check = FetchRequest { sources, ..fetch.clone() };
        // A date proves nothing, because many servers also respond with 304 if their version is older.
        let cached_headers = Some(&metadata.head.headers).filter(|it| has_reliable_etag(it));
        check.headers.extend(cached_headers.map(conditional_headers).unwrap_or_default());
        let compare = async {
            let (mut response, _) = self.mirror_client.first_mirror_response(&check, &Method::GET).await.ok()?;
            match response.status {
                StatusCode::NOT_MODIFIED => {
                    Some(not_modified_confirms_cached_response(cached_headers?, &response.headers))
                }
                StatusCode::OK => {
                    let mut hasher = blake3::Hasher::new();
                    while let Some(chunk) = response.body.next_chunk().await.ok()? {
                        hasher.update(&chunk);
                    }
                    Some(*hasher.finalize().as_bytes() == metadata.object.0)
                }
                _ => None,
            }
        };
        tokio::time::timeout(METADATA_COMPARISON_TIMEOUT, compare).await.ok()?
    }
}
