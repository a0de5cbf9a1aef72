//! Statistics for the administrator: traffic per client and per upstream server, and the clients that were refused.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use super::Outcome;
use super::client_system::SystemEvidence;
use super::status::{ClientActivity, ClientNote, ClientStatistics, RefusedClient, UpstreamServerTraffic};
use crate::os::clock::Timestamp;

/// The maximum number of clients for which each table keeps statistics. When a table exceeds the limit, it drops the
/// half of its clients that were seen longest ago.
pub const KNOWN_CLIENTS_MAX: usize = 32_768;

/// The maximum number of upstream servers, and of refused clients, for which statistics are kept. When a table exceeds
/// the limit, half of its entries are dropped: the servers with the least traffic, or the clients that were seen
/// longest ago.
const USAGE_TABLE_ENTRIES_MAX: usize = 2048;

/// The maximum number of notes about clients in the node's status.
const CLIENT_NOTES_MAX: usize = 200;

/// The maximum number of upstream servers in the node's status.
const STATUS_UPSTREAM_SERVERS_MAX: usize = 20;

/// The maximum number of clients in the node's status. The same limit applies separately to refused clients.
pub const STATUS_CLIENTS_MAX: usize = 1000;

/// A client with fixed node addresses tests its nodes by requesting `proxy.pac`, which is how the node recognises such
/// a client. But a client that updates its node list automatically sometimes requests `proxy.pac` too. Such requests
/// are therefore ignored for this long after the client last requested the node list.
const FIXED_NODE_LIST_DETECTION_DELAY: Duration = Duration::from_secs(3600);

/// Whether a client updates its list of nodes automatically, and which version of imirror it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeDiscoveryMethod {
    /// True if the client updates its list of nodes automatically, and false if it has fixed node addresses.
    pub follows_site: bool,
    /// False if a client with the other kind of list can send the same request.
    pub is_certain: bool,
    /// The version of the `imirror` binary on the client, if one is installed there.
    pub version: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct UsageStatistics(Mutex<UsageTables>);

#[derive(Debug, Default)]
struct UsageTables {
    clients: HashMap<IpAddr, (ClientUsage, Timestamp)>,
    /// Each client's operating system, and when it was inferred.
    systems: HashMap<IpAddr, (String, Timestamp)>,
    servers: HashMap<Box<str>, UsageTotals>,
    servers_of_earlier_runs: Vec<UpstreamServerTraffic>,
    refused: HashMap<IpAddr, (UsageTotals, Timestamp)>,
    /// Whether each client updates its list of nodes automatically. This table is separate from `clients`, because a
    /// client also contacts nodes from which it downloads nothing.
    discovery_methods: HashMap<IpAddr, (NodeDiscoveryMethod, Timestamp)>,
}

#[derive(Debug, Default)]
struct ClientUsage {
    totals: UsageTotals,
    activity: ClientActivity,
}

#[derive(Debug, Clone, Copy, Default)]
struct UsageTotals {
    requests: u64,
    bytes: u64,
    saved: u64,
}

/// Ranks table entries for sorting and eviction. Servers are ranked by bytes, and clients by when they were last seen.
trait StatisticsTableRank {
    fn rank_in_statistics_table(&self) -> u64;
}

impl StatisticsTableRank for UsageTotals {
    fn rank_in_statistics_table(&self) -> u64 {
        self.bytes
    }
}

impl<T> StatisticsTableRank for (T, Timestamp) {
    fn rank_in_statistics_table(&self) -> u64 {
        self.1.0
    }
}

impl UsageStatistics {
    /// Records that a client received `bytes` bytes of content from `server`.
    pub(super) fn record_served_response(
        &self,
        now: Timestamp,
        client: IpAddr,
        server: Option<&str>,
        outcome: Outcome,
        bytes: u64,
    ) {
        let saved = if outcome.avoided_upstream_download() { bytes } else { 0 };
        let usage = UsageTotals { requests: 1, bytes, saved };
        let mut tables = self.0.lock();
        let (client, last_seen) = tables.clients.entry(client).or_default();
        client.totals.add(usage);
        client.activity.record_request(now, outcome);
        *last_seen = now.max(*last_seen);
        if let Some(server) = server {
            match tables.servers.get_mut(server) {
                Some(sums) => sums.add(usage),
                None => _ = tables.servers.insert(server.into(), usage),
            }
            shrink_table_if_full(&mut tables.servers, USAGE_TABLE_ENTRIES_MAX);
        }
        shrink_table_if_full(&mut tables.clients, KNOWN_CLIENTS_MAX);
    }

    /// Records that a client was refused because the configuration does not allow its network.
    pub(super) fn record_refused_client(&self, now: Timestamp, client: IpAddr) {
        let refused = &mut self.0.lock().refused;
        let (sums, last_seen) = refused.entry(client).or_default();
        (sums.requests, *last_seen) = (sums.requests + 1, now);
        shrink_table_if_full(refused, USAGE_TABLE_ENTRIES_MAX);
    }

    pub(super) fn record_node_discovery_method(&self, now: Timestamp, client: IpAddr, method: NodeDiscoveryMethod) {
        let discovery_methods = &mut self.0.lock().discovery_methods;
        let requested_list_recently = discovery_methods
            .get(&client)
            .is_some_and(|(known, at)| known.follows_site && now.since(*at) < FIXED_NODE_LIST_DETECTION_DELAY);
        if method.is_certain || !requested_list_recently {
            discovery_methods.insert(client, (method, now));
            shrink_table_if_full(discovery_methods, KNOWN_CLIENTS_MAX);
        }
    }

    /// Records a client's system. The name of a package manager never replaces that of a release.
    pub(super) fn record_client_system(&self, now: Timestamp, client: IpAddr, evidence: SystemEvidence) {
        let systems = &mut self.0.lock().systems;
        match evidence {
            SystemEvidence::Release(name) => _ = systems.insert(client, (name, now)),
            SystemEvidence::PackageManager(name) => systems.entry(client).or_insert_with(|| (name.into(), now)).1 = now,
        }
        shrink_table_if_full(systems, KNOWN_CLIENTS_MAX);
    }

    pub(super) fn record_client_error(&self, now: Timestamp, client: IpAddr, server: Option<String>, cause: &str) {
        let clients = &mut self.0.lock().clients;
        let (client, last_seen) = clients.entry(client).or_default();
        client.activity.record_error(now, server, cause);
        *last_seen = now.max(*last_seen);
        shrink_table_if_full(clients, KNOWN_CLIENTS_MAX);
    }

    pub(super) fn client_activity(&self, client: IpAddr) -> ClientActivity {
        self.0.lock().clients.get(&client).map(|(client, _)| client.activity.clone()).unwrap_or_default()
    }

    /// Returns a note for each client and server whose connection has recently failed, unless the server `has_worked`.
    pub(super) fn client_notes(
        &self,
        now: Timestamp,
        age_max: Duration,
        has_worked: impl Fn(&str) -> bool,
    ) -> Vec<ClientNote> {
        let mut failures: BTreeMap<String, Vec<(IpAddr, String)>> = BTreeMap::new();
        for (address, (client, _)) in &self.0.lock().clients {
            let errors = client.activity.errors.iter();
            for error in errors.filter(|it| it.is_connection_failure() && now.since(it.at) < age_max) {
                let Some(server) = error.server.clone() else { continue };
                failures.entry(server).or_default().push((*address, error.describe_cause()));
            }
        }
        let notes = failures.into_iter().filter(|(server, _)| !has_worked(server)).flat_map(|(server, mut clients)| {
            clients.sort_unstable();
            let note = move |(client, why): (IpAddr, _)| ClientNote {
                client: client.to_string(),
                server: server.clone(),
                why,
            };
            clients.into_iter().map(note)
        });
        notes.take(CLIENT_NOTES_MAX).collect()
    }

    /// Returns up to `limit` clients, most recently seen first.
    pub(super) fn client_statistics(&self, limit: usize) -> Vec<ClientStatistics> {
        let tables = self.0.lock();
        highest_priority_entries(&tables.clients, limit, |address, entry| tables.describe_client(address, entry))
    }

    /// Returns the first `limit` clients whose address is greater than `after`, in the order of their addresses.
    pub(super) fn client_statistics_by_address(&self, after: Option<IpAddr>, limit: usize) -> Vec<ClientStatistics> {
        let tables = self.0.lock();
        let mut clients: Vec<_> = tables.clients.iter().filter(|(address, _)| Some(**address) > after).collect();
        clients.sort_unstable_by_key(|(address, _)| **address);
        clients.into_iter().take(limit).map(|(address, entry)| tables.describe_client(address, entry)).collect()
    }

    pub(super) fn refused_clients(&self) -> Vec<RefusedClient> {
        let refused = |client: &IpAddr, (sums, last_seen): &(UsageTotals, Timestamp)| RefusedClient {
            name: client.to_string(),
            times: sums.requests,
            last_seen: *last_seen,
        };
        highest_priority_entries(&self.0.lock().refused, STATUS_CLIENTS_MAX, refused)
    }

    /// Returns the upstream servers whose content accounts for the most bytes served.
    pub(super) fn top_servers_for_status(&self) -> Vec<UpstreamServerTraffic> {
        self.top_servers(STATUS_UPSTREAM_SERVERS_MAX)
    }

    pub(super) fn all_time_server_totals(&self) -> Vec<UpstreamServerTraffic> {
        let current = self.top_servers(USAGE_TABLE_ENTRIES_MAX);
        UpstreamServerTraffic::sum_by_name(current.iter().chain(&self.0.lock().servers_of_earlier_runs))
    }

    pub(super) fn restore_server_totals(&self, servers: Vec<UpstreamServerTraffic>) {
        self.0.lock().servers_of_earlier_runs = servers;
    }

    fn top_servers(&self, count: usize) -> Vec<UpstreamServerTraffic> {
        highest_priority_entries(&self.0.lock().servers, count, |name, sums| UpstreamServerTraffic {
            name: name.to_string(),
            requests: sums.requests,
            bytes: sums.bytes,
            bytes_saved: sums.saved,
        })
    }

    /// Returns whether content from this upstream server has been served, in this run or an earlier one.
    pub(super) fn has_served_from_server(&self, server: &str) -> bool {
        let tables = self.0.lock();
        tables.servers.contains_key(server) || tables.servers_of_earlier_runs.iter().any(|it| it.name == server)
    }

    /// Restores the client statistics that an earlier run saved.
    pub(super) fn restore_client_statistics(&self, clients: Vec<ClientStatistics>) {
        let mut tables = self.0.lock();
        for client in clients {
            let Ok(address) = client.name.parse() else { continue };
            let (known, last_seen) = tables.clients.entry(address).or_default();
            known.totals.add(UsageTotals { requests: client.requests, bytes: client.bytes, saved: client.bytes_saved });
            *last_seen = client.last_seen.max(*last_seen);
            if let Some(system) = client.system {
                tables.systems.entry(address).or_insert((system, client.last_seen));
            }
            if let Some(follows_site) = client.follows_site {
                let method = NodeDiscoveryMethod { follows_site, is_certain: true, version: client.client_version };
                tables.discovery_methods.entry(address).or_insert((method, client.last_seen));
            }
        }
        shrink_table_if_full(&mut tables.clients, KNOWN_CLIENTS_MAX);
    }
}

impl UsageTables {
    fn describe_client(&self, address: &IpAddr, (client, last_seen): &(ClientUsage, Timestamp)) -> ClientStatistics {
        let method = self.discovery_methods.get(address).map(|(method, _)| method);
        ClientStatistics {
            name: address.to_string(),
            requests: client.totals.requests,
            bytes: client.totals.bytes,
            bytes_saved: client.totals.saved,
            last_seen: *last_seen,
            host_name: None,
            follows_site: method.map(|method| method.follows_site),
            client_version: method.and_then(|method| method.version.clone()),
            system: self.systems.get(address).map(|(system, _)| system.clone()),
        }
    }
}

impl UsageTotals {
    fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.saved = self.saved.saturating_add(other.saved);
    }
}

fn shrink_table_if_full<K: Eq + Hash, V: StatisticsTableRank>(table: &mut HashMap<K, V>, entries_max: usize) {
    if table.len() > entries_max {
        let mut ranks: Vec<u64> = table.values().map(V::rank_in_statistics_table).collect();
        let (_, median, _) = ranks.select_nth_unstable(entries_max / 2);
        let median = *median;
        // Entries equal to the median are dropped too, so that the table shrinks even if all ranks are equal.
        table.retain(|_, value| value.rank_in_statistics_table() > median);
    }
}

fn highest_priority_entries<K, V: StatisticsTableRank, T>(
    table: &HashMap<K, V>,
    limit: usize,
    convert: impl Fn(&K, &V) -> T,
) -> Vec<T> {
    let mut all: Vec<(&K, &V)> = table.iter().collect();
    all.sort_unstable_by_key(|(_, value)| std::cmp::Reverse(value.rank_in_statistics_table()));
    all.into_iter().take(limit).map(|(key, value)| convert(key, value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_client_address(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn full_tables_keep_the_busiest_servers_and_latest_clients() {
        let savings = UsageStatistics::default();
        let get = |at: u64, n: u32, outcome: Outcome| {
            savings.record_served_response(
                Timestamp(at),
                example_client_address(n),
                Some("mirror.example.org"),
                outcome,
                1000,
            );
        };
        get(1, 7, Outcome::Miss);
        get(2, 7, Outcome::Hit);
        for n in 0..50_000 {
            savings.record_served_response(
                Timestamp(3 + u64::from(n)),
                example_client_address(100 + n),
                Some(&format!("{n}.example.net")),
                Outcome::Hit,
                1,
            );
            savings.record_refused_client(Timestamp(n.into()), example_client_address(n));
        }
        get(90_000, 7, Outcome::Hit);
        let mirror =
            UpstreamServerTraffic { name: "mirror.example.org".into(), requests: 3, bytes: 3000, bytes_saved: 2000 };
        assert_eq!(savings.top_servers_for_status()[0], mirror);
        assert!(
            savings.has_served_from_server("mirror.example.org")
                && !savings.has_served_from_server("mistyped.example.org")
        );
        let clients = savings.client_statistics(STATUS_CLIENTS_MAX);
        assert_eq!((clients[0].name.as_str(), clients[0].last_seen), ("0.0.0.7", Timestamp(90_000)));
        assert_eq!((clients.len(), savings.refused_clients().len()), (STATUS_CLIENTS_MAX, STATUS_CLIENTS_MAX));
        assert_eq!(savings.refused_clients()[0].last_seen, Timestamp(49_999));
        let tables = savings.0.lock();
        assert!(
            tables.clients.len() <= KNOWN_CLIENTS_MAX
                && tables.servers.len() <= USAGE_TABLE_ENTRIES_MAX
                && tables.refused.len() <= USAGE_TABLE_ENTRIES_MAX
        );
    }

    #[test]
    fn client_counts_as_having_a_fixed_node_list_only_after_it_stops_requesting_updates() {
        let savings = UsageStatistics::default();
        let request = |seconds: u64, follows_site: bool| {
            let version = follows_site.then(|| "1.2".to_owned());
            savings.record_node_discovery_method(
                Timestamp(seconds * 1000),
                example_client_address(7),
                NodeDiscoveryMethod { follows_site, is_certain: follows_site, version },
            );
            savings
                .client_statistics(STATUS_CLIENTS_MAX)
                .pop()
                .map(|client| (client.follows_site, client.client_version))
        };
        assert_eq!(request(1, false), None);
        savings.record_served_response(Timestamp(1000), example_client_address(7), None, Outcome::Miss, 10);
        let (follows, fixed) = (Some((Some(true), Some("1.2".to_owned()))), Some((Some(false), None)));
        assert_eq!([request(2, true), request(3, false), request(4000, false)], [follows.clone(), follows, fixed]);
    }

    #[test]
    fn client_statistics_survive_a_restart() {
        let before = UsageStatistics::default();
        before.record_served_response(Timestamp(1000), example_client_address(7), None, Outcome::Miss, 10);
        let after = UsageStatistics::default();
        after.record_served_response(Timestamp(2000), example_client_address(7), None, Outcome::Hit, 1);
        after.restore_client_statistics(before.client_statistics(STATUS_CLIENTS_MAX));
        let [known] = &after.client_statistics(STATUS_CLIENTS_MAX)[..] else { panic!("one client") };
        assert_eq!((known.requests, known.bytes, known.bytes_saved, known.last_seen), (2, 11, 1, Timestamp(2000)));
    }
}
