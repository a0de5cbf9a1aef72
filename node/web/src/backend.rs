//! The operations of the running node that the web UI and the HTTP API use. The server for network clients receives
//! only [`NodeQueries`], so it cannot run an operator's command even if an access rule were wrong.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_cluster::site_keys::SiteSigningKeys;
use imirror_telemetry::history::{ChartTimeSpan, TrafficRateSeries, TrafficTotals};
use imirror_telemetry::status::{
    Audience, CacheVerificationProgress, ClientActivity, DeclarationResult, DrainProgress, FileListQuery, FileListing,
    Health, ImportProgress, LoggedRequest, PrefetchPackageStatus, PurgeSummary, RemovedClient, RemovedNode, Status,
    UplinkCheck, UrlLookupResult, WhyCommandResult,
};

use super::events::EventBroadcaster;
use super::viewer::Visibility;

/// Reads the state of the node and its site.
pub trait NodeQueries: Send + Sync {
    fn status(&self) -> Status;
    /// Returns the status with all known clients, whereas [`Self::status`] has only the most recent clients of each
    /// node.
    fn status_with_all_clients(&self) -> BoxFuture<'_, Status>;
    /// Returns a client's recent requests and errors at all nodes.
    fn client_activity(&self, client: IpAddr) -> BoxFuture<'_, ClientActivity>;
    fn health(&self) -> Health;
    fn metrics(&self, visibility: Visibility) -> BoxFuture<'_, String>;
    fn now(&self) -> Timestamp;
    /// Requests a current status report from each of the other nodes. Takes at most a fraction of a second.
    fn refresh_peer_status_reports(&self) -> BoxFuture<'_, ()>;
    /// Returns the site's traffic rates over a time span that ends now.
    fn series(&self, span: ChartTimeSpan) -> BoxFuture<'_, TrafficRateSeries>;
    /// Returns the latest data points for the chart of the last hour's traffic.
    fn latest_traffic_rates(&self) -> TrafficRateSeries;
    /// Returns the site's traffic in each hour of the last month, newest first.
    fn hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)>;
    /// Returns each node's traffic in the intervals of `span`, in no particular order.
    fn interval_traffic(&self, span: ChartTimeSpan) -> Vec<(Timestamp, TrafficTotals)>;
    /// Returns the bytes that all nodes have cached of each repository, by its name in the status.
    fn repository_sizes(&self) -> BoxFuture<'_, BTreeMap<String, u64>>;
    /// Returns the event broadcaster for the web UI.
    fn events(&self) -> &EventBroadcaster;
    /// Returns how much the users of the public socket see.
    fn visibility_for_local_users(&self) -> Visibility;
    /// Returns the keys that sign the node list.
    fn site_keys(&self) -> &SiteSigningKeys;
    /// Reports the cache state of one URL.
    fn lookup(&self, url: String, audience: Audience) -> BoxFuture<'_, Result<UrlLookupResult, Fault>>;
    /// Finds the files that match a package name, file name or URL, and reports how they were served.
    fn explain_how_files_were_served(
        &self,
        name: String,
        audience: Audience,
    ) -> BoxFuture<'_, Result<WhyCommandResult, Fault>>;
    /// Returns the requests in all nodes' access logs for the files that `imirror why` finds under `name`.
    fn find_requests(&self, name: String) -> BoxFuture<'_, Result<Vec<LoggedRequest>, Fault>>;
    /// Lists the repository content that the nodes of the site have cached.
    fn list_files(&self, query: FileListQuery, audience: Audience) -> BoxFuture<'_, Result<FileListing, Fault>>;
    /// Returns the Squid store ID for each URL, or `None` where Squid should use the URL itself.
    fn store_ids(&self, urls: Vec<String>) -> Vec<Option<String>>;
}

/// The commands that only root and the node's user can run.
pub trait OperatorCommands: Send + Sync {
    /// Tests the route to upstream with a repository that the site knows, and makes all servers repeat their
    /// connection tests.
    fn check_uplink(&self) -> BoxFuture<'_, UplinkCheck>;
    /// Removes the node with this name, address or ID from the site's list of nodes. `None` stands for this node.
    fn remove_node(&self, node: Option<String>) -> BoxFuture<'_, Result<RemovedNode, Fault>>;
    /// Removes the client with this host name, address or machine ID from the lists of all nodes that are up.
    fn remove_client(&self, name: String) -> BoxFuture<'_, Result<RemovedClient, Fault>>;
    /// Purges a URL, or all URLs with this prefix, on all nodes that are up.
    fn purge(&self, url: String, prefix: bool) -> BoxFuture<'_, Result<PurgeSummary, Fault>>;
    /// Declares the site offline for `period`. A period of zero ends that state.
    fn declare_offline(&self, period: Duration) -> BoxFuture<'_, Result<DeclarationResult, Fault>>;
    /// Makes every server download and keep these packages for `period`. The inner error explains why they are refused.
    fn declare_packages(
        &self,
        names: Vec<String>,
        period: Duration,
    ) -> BoxFuture<'_, Result<Result<DeclarationResult, String>, Fault>>;
    /// Starts verifying all cached objects, unless a verification is already running. Returns the progress.
    fn start_cache_verification(&self) -> CacheVerificationProgress;
    /// Returns the progress of `imirror verify`, which checks all cached files, or `None` if no such check was started.
    fn verify_progress(&self) -> Option<CacheVerificationProgress>;
    /// Makes the prefetcher check the repository metadata and download the selected packages now. Returns the number of
    /// this run. The run has finished when `rounds` in the prefetcher's status reaches that number.
    fn trigger_prefetch(&self) -> u64;
    /// Returns the packages that are selected for downloading before clients request them, most important first.
    fn prefetches(&self) -> Vec<PrefetchPackageStatus>;
    /// Starts importing packages from a local directory, unless an import is already running. Returns the progress.
    fn begin_import(&self, dir: String) -> ImportProgress;
    /// Returns the progress of importing local package files into the cache, or `None` if no import was started.
    fn import_progress(&self) -> Option<ImportProgress>;
    /// Starts copying the objects that only this node has to its peers, unless a drain is already running. Returns the
    /// progress.
    fn begin_drain(&self) -> DrainProgress;
    /// Returns the progress of the drain, or `None` if the node is not draining.
    fn drain_progress(&self) -> Option<DrainProgress>;
    /// Cancels a drain that is in progress.
    fn cancel_drain(&self);
}
