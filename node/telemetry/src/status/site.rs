//! The site-wide part of a node's status: the reports received from peers, and views that combine all nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::client_list::sum_by_machine;
use super::{
    AddressTest, CacheUsage, ClientNote, ClientStatistics, DailyAndAllTimeTraffic, DownloadProgress, Health,
    PopularPackage, PrefetchedBytes, PrefetcherStatus, PreparationStatus, RecentFailure, RecentRequest, RefusedClient,
    RepositoryStatus, SettingsStatus, SiteStatus, SlowClient, Status, UpstreamRate, UpstreamServerTraffic,
};
use crate::STATUS_CLIENTS_MAX;

/// The summary of a node's status that it sends to its peers for display.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerStatusReport {
    #[serde(rename = "flights")]
    pub downloads: Vec<DownloadProgress>,
    pub history: DailyAndAllTimeTraffic,
    /// The cache usage as measured by the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheUsage>,
    /// Recent failures, newest first.
    pub errors: Vec<RecentFailure>,
    pub repos: Vec<RepositoryStatus>,
    pub helper: PrefetcherStatus,
    #[serde(flatten)]
    pub health: Health,
    pub clients: Vec<ClientStatistics>,
    pub refused: Vec<RefusedClient>,
    pub popular: Vec<PopularPackage>,
    pub recent_requests: Vec<RecentRequest>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_notes: Vec<ClientNote>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub slow_clients: Vec<SlowClient>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub upstream_rates: Vec<UpstreamRate>,
    #[serde(skip_serializing_if = "SettingsStatus::is_unknown")]
    pub settings: SettingsStatus,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub address_tests: Vec<AddressTest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preparation: Option<PreparationStatus>,
}

/// A client, together with the node that it used most recently.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientWithLastNode {
    #[serde(flatten)]
    pub client: ClientStatistics,
    pub node: String,
}

/// The notes of all nodes about one upstream server that has never worked.
#[derive(Debug)]
pub(crate) struct NotesAboutServer<'a> {
    pub first: &'a ClientNote,
    /// The host name of the client in `first`, or its address if it has none.
    pub client_name: String,
    other_clients: usize,
}

impl NotesAboutServer<'_> {
    /// Returns the text that follows the first client's name, such as ` and 2 more`.
    fn describe_other_clients(&self) -> String {
        if self.other_clients == 0 { String::new() } else { format!(" and {} more", self.other_clients) }
    }

    /// Describes the server and its clients in one line.
    pub(crate) fn describe(&self) -> String {
        let ClientNote { server, why, .. } = self.first;
        format!(
            "{}{} requested {server}, which has never worked ({why})",
            self.client_name,
            self.describe_other_clients()
        )
    }
}

/// The maximum number of downloads, of repositories and of refused clients in the status report that a node sends to
/// its peers.
const STATUS_REPORT_LIST_ENTRIES_MAX: usize = 100;

/// The maximum number of upstream servers that are kept when per-server traffic totals are added up across nodes or
/// across restarts.
const MERGED_UPSTREAM_SERVERS_MAX: usize = 200;

impl UpstreamServerTraffic {
    /// Adds up the entries with the same name, and returns the servers with the most bytes in descending order.
    pub fn sum_by_name<'a>(servers: impl Iterator<Item = &'a Self>) -> Vec<Self> {
        let mut sums: BTreeMap<&str, Self> = BTreeMap::new();
        for server in servers {
            let add = |sum: &mut Self| {
                sum.requests = sum.requests.saturating_add(server.requests);
                sum.bytes = sum.bytes.saturating_add(server.bytes);
                sum.bytes_saved = sum.bytes_saved.saturating_add(server.bytes_saved);
            };
            sums.entry(&server.name).and_modify(add).or_insert_with(|| server.clone());
        }
        let mut sums: Vec<Self> = sums.into_values().collect();
        sums.sort_by_key(|server| std::cmp::Reverse(server.bytes));
        sums.truncate(MERGED_UPSTREAM_SERVERS_MAX);
        sums
    }
}

impl PeerStatusReport {
    /// Builds the status summary that a node sends to its peers.
    pub fn from_status(status: Status, health: Health) -> Self {
        let Status {
            mut downloads,
            history,
            errors,
            mut repos,
            helper: prefetcher,
            cache,
            clients,
            mut refused,
            popular,
            recent_requests,
            client_notes,
            slow_clients,
            upstream_rates,
            settings,
            address_tests,
            preparation,
            ..
        } = status;
        downloads.truncate(STATUS_REPORT_LIST_ENTRIES_MAX);
        repos.truncate(STATUS_REPORT_LIST_ENTRIES_MAX);
        refused.truncate(STATUS_REPORT_LIST_ENTRIES_MAX);
        Self {
            downloads,
            history,
            cache: Some(cache),
            errors,
            repos,
            helper: prefetcher,
            health,
            clients,
            refused,
            popular,
            recent_requests,
            client_notes,
            slow_clients,
            upstream_rates,
            settings,
            address_tests,
            preparation,
        }
    }
}

impl SiteStatus {
    /// Returns the number of nodes that respond, including those that are being drained.
    pub fn running_node_count(&self) -> usize {
        self.nodes.iter().filter(|node| matches!(node.state.as_str(), "alive" | "draining")).count()
    }

    /// Returns whether the node that produced this status is a workstation.
    pub fn is_own_node_workstation(&self) -> bool {
        self.nodes.first().is_some_and(|node| node.details.is_workstation)
    }

    /// Returns the zone (the group of nearby nodes) of the node that produced this status. That node is the first entry
    /// in `nodes`.
    pub fn own_zone(&self) -> &str {
        self.nodes.first().map_or("", |node| &node.details.zone)
    }

    /// Returns one message for each other site (a separate cluster of nodes) that has been discovered on this network.
    pub fn describe_other_discovered_sites(&self) -> Vec<String> {
        let mut sites: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for neighbour in &self.neighbours {
            sites.entry(&neighbour.site).or_default().push(&neighbour.name);
        }
        let names = |names: &[&str]| match names {
            [first, rest @ ..] if !rest.is_empty() => format!("{first} and {} more", rest.len()),
            names => names.concat(),
        };
        let site = |mut node_names: Vec<&str>| {
            node_names.sort_unstable();
            format!("another site was found ({})", names(&node_names))
        };
        sites.into_values().map(site).collect()
    }
}

/// Site-wide views, which combine this node's status with the reports received from its peers.
impl Status {
    /// Returns whether the site has other nodes, counting those that are down.
    pub fn has_peers(&self) -> bool {
        self.site.nodes.len() + self.site.down.len() > 1
    }

    /// Returns the path of the access log on the machine of the node with this name.
    pub fn access_log_of(&self, node: &str) -> Option<&str> {
        let others = self.peer_status_reports().map(|(name, report)| (name, &report.settings));
        let mut all = std::iter::once((self.node.name.as_str(), &self.settings)).chain(others);
        all.find(|(name, _)| *name == node)?.1.access_log.as_deref()
    }

    /// Returns the downloads in progress, each with the name of its node. This node's downloads come first.
    pub fn site_downloads(&self) -> Vec<(&str, &DownloadProgress)> {
        let own = self.downloads.iter().map(|download| (self.node.name.as_str(), download));
        own.chain(
            self.peer_status_reports().flat_map(|(name, it)| it.downloads.iter().map(move |download| (name, download))),
        )
        .collect()
    }

    /// Returns the recent failures of all nodes, each with the name of its node, newest first.
    pub fn site_errors(&self) -> Vec<(&str, &RecentFailure)> {
        let own = self.errors.iter().map(|failure| (self.node.name.as_str(), failure));
        let others =
            self.peer_status_reports().flat_map(|(name, it)| it.errors.iter().map(move |failure| (name, failure)));
        let mut all: Vec<_> = own.chain(others).collect();
        all.sort_by_key(|(_, failure)| std::cmp::Reverse(failure.at));
        all
    }

    /// Returns the repositories that any node knows, starting with this node's. If several nodes know a repository, the
    /// entry with the newest metadata is used.
    pub fn site_repos(&self) -> Vec<&RepositoryStatus> {
        let mut all: Vec<&RepositoryStatus> = self.repos.iter().collect();
        for repo in self.peer_status_reports().flat_map(|(_, report)| &report.repos) {
            match all.iter_mut().find(|known| known.name == repo.name) {
                Some(known) if known.newest_publication_time() < repo.newest_publication_time() => *known = repo,
                Some(_) => {}
                None => all.push(repo),
            }
        }
        all
    }

    /// Returns each client with its totals over all nodes and the node that it used last, most recently seen first.
    /// A machine whose address a later client has taken is named by its ID.
    pub fn site_clients(&self) -> Vec<(&str, ClientStatistics)> {
        let own = self.clients.iter().map(|client| (self.node.name.as_str(), client));
        let others =
            self.peer_status_reports().flat_map(|(name, it)| it.clients.iter().map(move |client| (name, client)));
        let absent = self.site.clients_of_absent_nodes.iter().map(|it| (it.node.as_str(), &it.client));
        sum_by_machine(own.chain(others).chain(absent).collect())
    }

    /// Returns whether a node may have more clients than this status lists.
    pub fn may_omit_clients(&self) -> bool {
        let reported = self.peer_status_reports().map(|(_, report)| &report.clients);
        reported.chain([&self.clients]).any(|clients| clients.len() == STATUS_CLIENTS_MAX)
    }

    /// Returns the notes about clients from all nodes, grouped by server.
    pub(crate) fn site_client_notes(&self) -> Vec<NotesAboutServer<'_>> {
        let mut by_server: BTreeMap<&str, BTreeMap<&str, &ClientNote>> = BTreeMap::new();
        for note in self.client_notes.iter().chain(self.peer_status_reports().flat_map(|(_, it)| &it.client_notes)) {
            by_server.entry(&note.server).or_default().insert(&note.client, note);
        }
        let clients = || self.clients.iter().chain(self.peer_status_reports().flat_map(|(_, it)| &it.clients));
        let groups = by_server.into_values().filter_map(|notes| {
            let first = *notes.values().next()?;
            let client = clients().find(|client| client.name == first.client);
            let client_name = client.map_or(first.client.as_str(), ClientStatistics::display_name).to_owned();
            Some(NotesAboutServer { first, client_name, other_clients: notes.len() - 1 })
        });
        groups.collect()
    }

    /// Returns the refused clients, each with the name of the node that refused it.
    pub fn site_refused_clients(&self) -> Vec<(&str, &RefusedClient)> {
        let own = self.refused.iter().map(|refused| (self.node.name.as_str(), refused));
        own.chain(
            self.peer_status_reports().flat_map(|(name, it)| it.refused.iter().map(move |refused| (name, refused))),
        )
        .collect()
    }

    /// Returns the prefetchers that are enabled or have been run, each with the name of its node.
    pub fn site_prefetchers(&self) -> Vec<(&str, &PrefetcherStatus)> {
        let others = self.peer_status_reports().map(|(name, report)| (name, &report.helper));
        let all = std::iter::once((self.node.name.as_str(), &self.helper)).chain(others);
        all.filter(|(_, prefetcher)| {
            prefetcher.enabled || prefetcher.wanted > 0 || prefetcher.prefetched_bytes != PrefetchedBytes::default()
        })
        .collect()
    }

    /// Returns what this node and the peers that are up have prefetched.
    pub fn site_prefetched_bytes(&self) -> PrefetchedBytes {
        let others = self.peer_status_reports().map(|(_, report)| report.helper.prefetched_bytes);
        others.fold(self.helper.prefetched_bytes, PrefetchedBytes::plus)
    }

    /// Returns the latest requests to all nodes, each with the name of its node, newest first.
    pub fn site_recent_requests(&self) -> Vec<(&str, &RecentRequest)> {
        let own = self.recent_requests.iter().map(|request| (self.node.name.as_str(), request));
        let others = self
            .peer_status_reports()
            .flat_map(|(name, it)| it.recent_requests.iter().map(move |request| (name, request)));
        let mut all: Vec<_> = own.chain(others).collect();
        all.sort_by_key(|(_, request)| std::cmp::Reverse(request.at));
        all
    }

    /// Returns mutable references to the client statistics of all nodes. A client appears once for each node it used.
    pub fn clients_mut(&mut self) -> impl Iterator<Item = &mut ClientStatistics> {
        let reports = self.site.nodes.iter_mut().filter_map(|node| node.report.as_mut());
        let absent = self.site.clients_of_absent_nodes.iter_mut().map(|it| &mut it.client);
        self.clients.iter_mut().chain(reports.flat_map(|report| &mut report.clients)).chain(absent)
    }

    /// Completes the list of popular packages from the peers' status reports, and keeps the `count_max` most requested
    /// packages. For each package, the highest request count and the highest number of copies are used.
    ///
    /// This node's own figures can be too low for two reasons. Peers gossip their request counts only once a minute,
    /// and only a node that has served a package knows which cached file belongs to the package's name.
    pub fn merge_popular_packages_of_peers(&mut self, count_max: usize) {
        let reports = self.site.nodes.iter().filter_map(|node| node.report.as_ref());
        for reported in reports.flat_map(|report| report.popular.iter().take(count_max)) {
            match self.popular.iter_mut().find(|package| package.name == reported.name) {
                Some(package) => {
                    package.demand = package.demand.max(reported.demand);
                    package.copies = package.copies.max(reported.copies);
                }
                None => self.popular.push(reported.clone()),
            }
        }
        self.popular.sort_by(|first, second| second.demand.total_cmp(&first.demand));
        self.popular.truncate(count_max);
    }

    pub(super) fn peer_status_reports(&self) -> impl Iterator<Item = (&str, &PeerStatusReport)> {
        self.site.nodes.iter().filter_map(|node| Some((node.name.as_str(), node.report.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn popular_packages_include_those_that_only_a_peer_reports() {
        let package = |name: &str, demand, copies| PopularPackage { name: name.into(), demand, copies };
        let mut status = Status::example();
        status.popular = vec![package("vlc", 5.0, 0), package("gimp", 1.0, 1)];
        let popular = vec![package("curl", 9.0, 1), package("vlc", 4.0, 2)];
        status.site.nodes[0].report = Some(PeerStatusReport { popular, ..PeerStatusReport::default() });
        status.merge_popular_packages_of_peers(2);
        assert_eq!(status.popular, [package("curl", 9.0, 1), package("vlc", 5.0, 2)]);
    }
}
