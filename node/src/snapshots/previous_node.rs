//! Keeps a client's packages consistent with its metadata when the client changes nodes.
//!
//! A client can update its metadata through one node and install through another, which may have another generation of
//! the repository or none at all. A client's request for the node list therefore names the node that the client used
//! last. Until the client updates a repository here, this node queries that previous node for the checksum of each
//! package, and so serves the same content as the previous node would.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use imirror_protocol::NodeId;
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};

use super::{ClientConnection, RepositorySnapshots};
use crate::cluster::queries::{ChecksumQuery, PeerQuery, PeerQueryError};
use crate::content::Url;
use crate::family::{ContentClass, UrlClassification, classify_url};
use crate::os::clock::Timestamp;
use crate::repository::ExpectedChecksum;

/// Maximum number of clients whose previous node is remembered.
const REMEMBERED_CLIENTS_MAX: usize = 16 * 1024;
/// After a client has switched to this node, how long the node that it used before is queried for package checksums.
/// After this time, any metadata that this node had at the switch is due for revalidation anyway.
const PREVIOUS_NODE_RECORD_TTL: Duration = Duration::from_secs(24 * 3600);
/// The timeout for querying the node that a client used before for a package's checksum. It is long enough for that
/// node to revalidate its metadata first.
const CHECKSUM_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of times that a checksum query is forwarded, for a client that has changed nodes more than once since
/// its last metadata update.
const CHECKSUM_QUERY_FORWARDS_MAX: u8 = 2;

/// The node that each client used before it changed to this node.
pub(super) struct PreviousNodeByClient(Cache<IpAddr, Arc<PreviouslyUsedNode>>);

struct PreviouslyUsedNode {
    node: NodeId,
    /// When the client last reported `node` as its previous node.
    reported_at: Timestamp,
    /// Whether the client has received any top-level metadata from this node since `reported_at`.
    has_updated: AtomicBool,
    /// Whether a query to `node` for a package's checksum has failed. The client's further package requests then do not
    /// wait for that node.
    has_failed: AtomicBool,
}

/// The response to a [`ChecksumQuery`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ChecksumQueryResponse {
    checksum: Option<ExpectedChecksum>,
    /// How long ago the client received the metadata that lists the package, or `None` if the client did not. A
    /// duration is sent instead of a timestamp, because the nodes' clocks may differ.
    updated_ago: Option<Duration>,
}

/// The result of querying a client's previous node for the checksum of a package.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PreviousNodeChecksum {
    /// The client has not changed nodes, or the previous node has no more recent information than this node.
    Nothing,
    /// The checksum that applies, and how long ago the client received the metadata that lists it.
    Checksum(ExpectedChecksum, Option<Duration>),
    /// The previous node does not respond or declines the query, so the client may have newer metadata than this node.
    Unavailable,
}

impl PreviousNodeByClient {
    pub(super) fn new() -> Self {
        Self(Cache::new(REMEMBERED_CLIENTS_MAX))
    }

    pub(super) fn record_metadata_update(&self, client: IpAddr) {
        if let Some(previous) = self.0.get(&client) {
            previous.has_updated.store(true, Ordering::Relaxed);
        }
    }

    fn get(&self, client: IpAddr, now: Timestamp) -> Option<Arc<PreviouslyUsedNode>> {
        self.0.get(&client).filter(|previous| now.since(previous.reported_at) < PREVIOUS_NODE_RECORD_TTL)
    }
}

impl RepositorySnapshots {
    /// Records that `client` used `node` in the last run of its package manager.
    pub(crate) fn record_previous_node(&self, client: IpAddr, node: NodeId) {
        if node != self.components().site.own_node_id() && self.components().options.trusts_peers {
            let (reported_at, has_updated, has_failed) = (self.components().clock.now(), false.into(), false.into());
            self.state
                .previous_nodes
                .0
                .insert(client, Arc::new(PreviouslyUsedNode { node, reported_at, has_updated, has_failed }));
        }
    }

    /// Returns whether `client` has come from another node and has not updated any repository here since.
    pub(crate) fn has_client_switched_nodes(&self, client: IpAddr, now: Timestamp) -> bool {
        let previous = self.state.previous_nodes.get(client, now);
        previous.is_some_and(|previous| !previous.has_updated.load(Ordering::Relaxed))
    }

    /// Queries the client's previous node for the checksum of the file at `url`, if the client has changed nodes and
    /// the checksum depends on its metadata.
    pub(crate) async fn checksum_from_previous_node(
        &self,
        url: &Url,
        classification: &UrlClassification,
        client: Option<ClientConnection>,
    ) -> PreviousNodeChecksum {
        match client {
            Some(client) if checksum_depends_on_metadata(classification) => {
                self.query_previous_node(url, client.address(), 0).await
            }
            _ => PreviousNodeChecksum::Nothing,
        }
    }

    async fn query_previous_node(&self, url: &Url, client: IpAddr, forwards: u8) -> PreviousNodeChecksum {
        let now = self.components().clock.now();
        let Some(previous) = self.state.previous_nodes.get(client, now) else { return PreviousNodeChecksum::Nothing };
        let updated_at = self.metadata_last_served_at(url, client);
        if updated_at >= Some(previous.reported_at) || forwards > CHECKSUM_QUERY_FORWARDS_MAX {
            return PreviousNodeChecksum::Nothing;
        }
        if previous.has_failed.load(Ordering::Relaxed) {
            return PreviousNodeChecksum::Unavailable;
        }
        let query = PeerQuery::Checksum(ChecksumQuery { url: url.to_string(), client, forwards });
        match self.components().site.query_peer(previous.node, &query, CHECKSUM_QUERY_TIMEOUT).await {
            Ok(report) => {
                let is_listed_locally = self.components().options.generations.top_level_url_for_file(url).is_some();
                choose_applicable_checksum(report, is_listed_locally, updated_at.map(|at| now.since(at)))
            }
            // A node of an earlier version declines the query for a file that it cannot recognise by its URL, such as a
            // Python source archive. That node is still queried for the client's other packages.
            Err(PeerQueryError::Declined) => PreviousNodeChecksum::Unavailable,
            Err(PeerQueryError::NoResponse) => {
                previous.has_failed.store(true, Ordering::Relaxed);
                PreviousNodeChecksum::Unavailable
            }
        }
    }

    /// Responds to a peer's query for the checksum that a client expects. Returns `None` if the query is not valid.
    pub(crate) async fn respond_to_checksum_query(&self, query: ChecksumQuery) -> Option<ChecksumQueryResponse> {
        let ChecksumQuery { url, client, forwards } = query;
        let url = Url::parse(&url).ok()?;
        let classification = classify_url(&url);
        if !checksum_depends_on_metadata(&classification) {
            // Respond even without a checksum, because nodes of earlier versions take an empty response for a failure.
            return Some(ChecksumQueryResponse { checksum: None, updated_ago: None });
        }
        let report = match self.query_previous_node(&url, client, forwards.saturating_add(1)).await {
            PreviousNodeChecksum::Checksum(checksum, updated_ago) => {
                ChecksumQueryResponse { checksum: Some(checksum), updated_ago }
            }
            inherited => {
                let connection = Some(ClientConnection::for_client_of_other_node(client));
                self.refresh_metadata_for_client(&url, &classification, connection, &inherited).await;
                let checksum =
                    self.content_expected_by_client(&url, &classification, connection).await.checksum().cloned();
                let updated_ago =
                    self.metadata_last_served_at(&url, client).map(|at| self.components().clock.now().since(at));
                ChecksumQueryResponse { checksum, updated_ago }
            }
        };
        Some(report)
    }

    /// Returns when this node last served the client the top-level metadata that lists `url`.
    fn metadata_last_served_at(&self, url: &Url, client: IpAddr) -> Option<Timestamp> {
        self.state
            .client_generations
            .last_served_at(client, &self.components().options.generations.top_level_url_for_file(url)?)
    }
}

/// Returns whether the file is a package whose checksum is known only from the repository metadata, and not from its
/// URL.
fn checksum_depends_on_metadata(classification: &UrlClassification) -> bool {
    classification.class == ContentClass::Package && classification.digest.is_none() && !classification.is_installer
}

/// Chooses between this node's checksum for a package and the checksum from the node that the client used before. The
/// other node's checksum applies if the client updated its metadata there more recently, or if this node's metadata
/// does not list the package. `updated_ago` is the time since the client updated through this node.
fn choose_applicable_checksum(
    report: ChecksumQueryResponse,
    is_listed_locally: bool,
    updated_ago: Option<Duration>,
) -> PreviousNodeChecksum {
    let is_more_recent =
        report.updated_ago.is_some_and(|previous_age| updated_ago.is_none_or(|local_age| previous_age < local_age));
    match report.checksum {
        Some(checksum) if is_more_recent || !is_listed_locally => {
            PreviousNodeChecksum::Checksum(checksum, report.updated_ago)
        }
        _ => PreviousNodeChecksum::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::{Algorithm, Digest};
    use crate::fetch::Fetcher;
    use crate::fetch::tests::components_caching_in;
    use crate::os::clock::Clock;

    #[tokio::test]
    async fn query_for_a_python_source_archive_gets_a_response_without_a_checksum() {
        let dir = tempfile::tempdir().unwrap();
        let components = components_caching_in(&dir, &Clock::manual(Timestamp(1_000_000_000_000)));
        let (url, client) = ("https://example.org/packages/a-1.0.tar.gz".into(), [192, 0, 2, 7].into());
        let snapshots = RepositorySnapshots::new(Fetcher::new(components));
        let response = snapshots.respond_to_checksum_query(ChecksumQuery { url, client, forwards: 0 }).await;
        assert!(response.is_some_and(|response| response.checksum.is_none()));
    }

    #[test]
    fn checksum_comes_from_node_where_client_last_updated_metadata() {
        let checksum = Digest::new(Algorithm::Sha256, &[1; 32]).map(|digest| ExpectedChecksum { digest, size: None });
        let is_inherited = |previous_age: Option<u64>, is_listed_locally, local_age: Option<u64>| {
            let report = ChecksumQueryResponse {
                checksum: checksum.clone(),
                updated_ago: previous_age.map(Duration::from_secs),
            };
            choose_applicable_checksum(report, is_listed_locally, local_age.map(Duration::from_secs))
                != PreviousNodeChecksum::Nothing
        };
        assert!(is_inherited(Some(1), true, Some(2)) && is_inherited(Some(1), true, None));
        assert!(!is_inherited(Some(2), true, Some(1)) && !is_inherited(None, true, None));
        assert!(is_inherited(None, false, None));
    }
}
