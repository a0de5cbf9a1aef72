//! Statistics for the administrator: traffic per client and per upstream server, and the clients that were refused.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::net::IpAddr;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_content::rules::outcome::Outcome;
use parking_lot::Mutex;

use super::client_system::SystemEvidence;
use super::status::{
    ClientActivity, ClientNote, ClientStatistics, RefusedClient, RepositoryReport, SlowClient, UpstreamServerTraffic,
};
use super::waits::{ClientWaits, TimedResponse};

/// The maximum number of clients for which each table keeps statistics. When a table exceeds the limit, it drops the
/// half of its clients that were seen longest ago.
pub const KNOWN_CLIENTS_MAX: usize = 32_768;

/// The maximum number of upstream servers, of refused clients, and of machines that have lost their address, for which
/// statistics are kept. When a table exceeds the limit, half of its entries are dropped: the servers with the least
/// traffic, or the clients that were seen longest ago.
const USAGE_TABLE_ENTRIES_MAX: usize = 2048;

/// The maximum number of notes about clients in the node's status.
const CLIENT_NOTES_MAX: usize = 200;

/// The maximum number of slow clients in the node's status, and how long a slow download keeps a client among them.
const SLOW_CLIENTS_MAX: usize = 100;
const SLOW_CLIENT_LIFETIME: Duration = Duration::from_secs(24 * 3600);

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
    /// The machine that has each address.
    machines: HashMap<IpAddr, (Machine, Timestamp)>,
    /// The machines whose address another machine has taken, by ID. This table is separate from `clients`, so that a
    /// client that invents IDs cannot evict the clients at other addresses.
    displaced: HashMap<String, (ClientStatistics, Timestamp)>,
}

/// What a client has claimed about itself.
#[derive(Debug)]
struct Machine {
    id: String,
    host_name: Option<String>,
    /// Whether the claim dates from before this node's start.
    is_restored: bool,
}

#[derive(Debug, Default)]
struct ClientUsage {
    totals: UsageTotals,
    activity: ClientActivity,
    waits: ClientWaits,
    repositories: Option<RepositoryReport>,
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
        sums.requests += 1;
        *last_seen = now;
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

    /// Moves a machine's statistics to `address`. Statistics of that address that belong to no machine are added to
    /// them, because they usually date from before the machine's setup or upgrade.
    pub(super) fn record_machine(&self, now: Timestamp, address: IpAddr, id: String, host_name: Option<String>) {
        let mut tables = self.0.lock();
        let machine = Machine { id: id.clone(), host_name, is_restored: false };
        match tables.machines.get_mut(&address) {
            Some((known, _)) if known.id == id => return *known = machine,
            Some(_) => tables.displace_machine_at(address),
            None => {}
        }
        if let Some(former) = tables.machines.iter().find(|(_, (known, _))| known.id == id).map(|(former, _)| *former) {
            tables.displace_machine_at(former);
        }
        if let Some((client, _)) = tables.displaced.remove(&id) {
            tables.add_client(address, client);
        }
        tables.machines.insert(address, (machine, now));
        shrink_table_if_full(&mut tables.machines, KNOWN_CLIENTS_MAX);
        shrink_table_if_full(&mut tables.displaced, USAGE_TABLE_ENTRIES_MAX);
    }

    /// Omits a restored machine, so that it identifies itself again, with its current host name.
    pub(super) fn machine_at(&self, address: IpAddr) -> Option<String> {
        self.0.lock().machines.get(&address).filter(|(it, _)| !it.is_restored).map(|(it, _)| it.id.clone())
    }

    pub(super) fn remove_clients(&self, is_selected: impl Fn(ClientStatistics) -> bool) {
        let mut tables = self.0.lock();
        tables.displaced.retain(|_, (client, _)| !is_selected(client.clone()));
        let selected = tables.clients.iter().filter(|(address, it)| is_selected(tables.describe_client(address, it)));
        for address in selected.map(|(address, _)| *address).collect::<Vec<_>>() {
            tables.take_client(address);
        }
    }

    pub(super) fn record_client_system(&self, now: Timestamp, client: IpAddr, evidence: SystemEvidence) {
        let systems = &mut self.0.lock().systems;
        let known = systems.remove(&client).map(|(name, _)| name);
        systems.insert(client, (evidence.refine(known), now));
        shrink_table_if_full(systems, KNOWN_CLIENTS_MAX);
    }

    pub(super) fn record_client_error(&self, now: Timestamp, client: IpAddr, server: Option<String>, cause: &str) {
        let clients = &mut self.0.lock().clients;
        let (client, last_seen) = clients.entry(client).or_default();
        client.activity.record_error(now, server, cause);
        *last_seen = now.max(*last_seen);
        shrink_table_if_full(clients, KNOWN_CLIENTS_MAX);
    }

    /// Also lists a client that has made no request, because all its repositories may bypass the cache.
    pub(super) fn record_repository_report(&self, client: IpAddr, report: RepositoryReport) {
        let clients = &mut self.0.lock().clients;
        let (client, last_seen) = clients.entry(client).or_default();
        *last_seen = report.at.max(*last_seen);
        client.repositories = Some(report);
        shrink_table_if_full(clients, KNOWN_CLIENTS_MAX);
    }

    pub(super) fn client_activity(&self, client: IpAddr) -> ClientActivity {
        let tables = self.0.lock();
        let Some((client, _)) = tables.clients.get(&client) else { return ClientActivity::default() };
        ClientActivity { slow_downloads: client.waits.slow_downloads().collect(), ..client.activity.clone() }
    }

    pub(super) fn record_client_wait(&self, client: IpAddr, response: TimedResponse) {
        if let Some((client, _)) = self.0.lock().clients.get_mut(&client) {
            client.waits.record(response);
        }
    }

    pub(super) fn slow_clients(&self, now: Timestamp) -> Vec<SlowClient> {
        let mut slow = Vec::new();
        for (address, (client, _)) in &self.0.lock().clients {
            let recent = client.waits.slow_downloads().filter(|it| now.since(it.at) < SLOW_CLIENT_LIFETIME);
            if let Some(download) = recent.max_by_key(|it| it.seconds) {
                slow.push(SlowClient { client: address.to_string(), host_name: None, download });
            }
        }
        slow.sort_by_key(|it| std::cmp::Reverse(it.download.seconds));
        slow.truncate(SLOW_CLIENTS_MAX);
        slow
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
        let mut clients =
            highest_priority_entries(&tables.clients, limit, |address, entry| tables.describe_client(address, entry));
        clients.extend(highest_priority_entries(&tables.displaced, limit, |_, (client, _)| client.clone()));
        clients.sort_by_key(|client| std::cmp::Reverse(client.last_seen));
        clients.truncate(limit);
        clients
    }

    /// Returns the first `limit` clients whose address is greater than `after`, in the order of their addresses.
    pub(super) fn client_statistics_by_address(&self, after: Option<IpAddr>, limit: usize) -> Vec<ClientStatistics> {
        let tables = self.0.lock();
        let mut clients: Vec<_> = tables.clients.iter().filter(|(address, _)| Some(**address) > after).collect();
        clients.sort_unstable_by_key(|(address, _)| **address);
        let current = clients.into_iter().take(limit).map(|(address, entry)| tables.describe_client(address, entry));
        let address_of = |client: &ClientStatistics| client.name.parse::<IpAddr>().ok();
        let displaced = tables.displaced.values().map(|(client, _)| client).filter(|it| address_of(it) > after);
        let mut clients: Vec<_> = current.chain(displaced.cloned()).collect();
        clients.sort_by_cached_key(address_of);
        clients.truncate(limit);
        clients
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

    /// Restores the client statistics that an earlier run saved, most recently seen first.
    pub(super) fn restore_client_statistics(&self, clients: Vec<ClientStatistics>) {
        let mut tables = self.0.lock();
        for client in clients {
            let Ok(address) = client.name.parse() else { continue };
            if client.machine_id.is_some() && tables.clients.contains_key(&address) {
                tables.add_displaced_machine(client);
            } else {
                tables.add_client(address, client);
            }
        }
    }
}

impl UsageTables {
    /// Adds earlier statistics to those of `address`.
    fn add_client(&mut self, address: IpAddr, client: ClientStatistics) {
        let (known, last_seen) = self.clients.entry(address).or_default();
        known.totals.add(UsageTotals { requests: client.requests, bytes: client.bytes, saved: client.bytes_saved });
        *last_seen = client.last_seen.max(*last_seen);
        known.repositories = RepositoryReport::latest(known.repositories.take(), client.repositories);
        if let Some(id) = client.machine_id {
            let machine = Machine { id, host_name: client.host_name, is_restored: true };
            self.machines.insert(address, (machine, client.last_seen));
        }
        if let Some(system) = client.system {
            self.systems.entry(address).or_insert((system, client.last_seen));
        }
        if let Some(follows_site) = client.follows_site {
            let method = NodeDiscoveryMethod { follows_site, is_certain: true, version: client.client_version };
            self.discovery_methods.entry(address).or_insert((method, client.last_seen));
        }
        shrink_table_if_full(&mut self.clients, KNOWN_CLIENTS_MAX);
    }

    /// Removes and returns the statistics of `address`. The discovery method stays, because a machine that takes over
    /// an address has already recorded its own.
    fn take_client(&mut self, address: IpAddr) -> Option<ClientStatistics> {
        let client = self.clients.remove(&address).map(|entry| self.describe_client(&address, &entry));
        self.machines.remove(&address);
        self.systems.remove(&address);
        client
    }

    fn displace_machine_at(&mut self, address: IpAddr) {
        if let Some(client) = self.take_client(address) {
            self.add_displaced_machine(client);
        }
    }

    fn add_displaced_machine(&mut self, client: ClientStatistics) {
        let last_seen = client.last_seen;
        self.displaced.insert(client.identity().to_owned(), (client, last_seen));
    }

    fn describe_client(&self, address: &IpAddr, (client, last_seen): &(ClientUsage, Timestamp)) -> ClientStatistics {
        let method = self.discovery_methods.get(address).map(|(method, _)| method);
        ClientStatistics {
            name: address.to_string(),
            requests: client.totals.requests,
            bytes: client.totals.bytes,
            bytes_saved: client.totals.saved,
            last_seen: *last_seen,
            host_name: self.machines.get(address).and_then(|(it, _)| it.host_name.clone()),
            machine_id: self.machines.get(address).map(|(it, _)| it.id.clone()),
            follows_site: method.map(|method| method.follows_site),
            client_version: method.and_then(|method| method.version.clone()),
            system: self.systems.get(address).map(|(system, _)| system.clone()),
            repositories: client.repositories.clone(),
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
        let follows = Some((Some(true), Some("1.2".to_owned())));
        let fixed = Some((Some(false), None));
        assert_eq!([request(2, true), request(3, false), request(4000, false)], [follows.clone(), follows, fixed]);
    }

    fn download_as(savings: &UsageStatistics, at: u64, address: u32, machine: &str, bytes: u64) {
        savings.record_machine(Timestamp(at), example_client_address(address), machine.into(), None);
        savings.record_served_response(Timestamp(at), example_client_address(address), None, Outcome::Hit, bytes);
    }

    #[test]
    fn machines_that_swap_addresses_across_a_restart_keep_their_statistics() {
        let before = UsageStatistics::default();
        let after = UsageStatistics::default();
        before.record_served_response(Timestamp(0), example_client_address(1), None, Outcome::Miss, 1);
        download_as(&before, 1, 1, "a", 1);
        download_as(&before, 2, 2, "b", 10);
        download_as(&before, 3, 1, "b", 10);
        assert_eq!(before.client_statistics_by_address(None, 9).len(), 2);
        after.restore_client_statistics(before.client_statistics(9));
        download_as(&after, 4, 2, "a", 1);
        let clients = after.client_statistics(9);
        let rows: Vec<_> = clients.iter().map(|it| (it.identity(), it.name.as_str(), it.bytes)).collect();
        assert_eq!(rows, [("a", "0.0.0.2", 3), ("b", "0.0.0.1", 20)]);
    }

    #[test]
    fn client_that_invents_machines_evicts_no_client_at_another_address() {
        let savings = UsageStatistics::default();
        download_as(&savings, 0, 1, "a", 1);
        (1..40_000).for_each(|n| download_as(&savings, n, 2, &n.to_string(), 1));
        let clients = savings.client_statistics(KNOWN_CLIENTS_MAX);
        assert!(clients.len() <= USAGE_TABLE_ENTRIES_MAX + 2 && clients.last().unwrap().identity() == "a");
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
