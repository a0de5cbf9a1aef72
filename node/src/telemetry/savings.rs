//! Statistics for the administrator: traffic per client and per upstream server, and the clients that were refused.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use super::status::{Client, RefusedClient, ServerSavings};
use crate::os::clock::Timestamp;

/// The maximum number of entries in each table of clients or upstream servers. When a table exceeds the limit, the half
/// of its entries with the lower `RetentionRank` is dropped.
const TABLE_ENTRIES_MAX: usize = 2048;

/// The maximum number of upstream servers in the node's status.
const REPORTED_SERVERS_MAX: usize = 20;

/// The maximum number of clients in the node's status. The same limit applies separately to refused clients.
const REPORTED_CLIENTS_MAX: usize = 1000;

/// A request for `proxy.pac` normally shows that a client has a fixed list of nodes. But a client that uses the signed
/// node list sometimes requests `proxy.pac` too. Such requests are therefore ignored for this long after the client's
/// last request for the signed node list.
const FIXED_LIST_DETECTION_DELAY: Duration = Duration::from_secs(3600);

/// How a client chooses its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSetup {
    /// True if the client requests the signed node list, and false if it has a fixed list of nodes.
    pub follows_site: bool,
    /// The version of the client's binary, if it has one.
    pub version: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct UsageStatistics(Mutex<UsageTables>);

#[derive(Debug, Default)]
struct UsageTables {
    clients: HashMap<IpAddr, (UsageTotals, Timestamp)>,
    servers: HashMap<Box<str>, UsageTotals>,
    servers_of_earlier_runs: Vec<ServerSavings>,
    refused: HashMap<IpAddr, (UsageTotals, Timestamp)>,
    /// How each client chooses its node. This table is separate from `clients`, because a client also probes nodes from
    /// which it downloads nothing.
    setups: HashMap<IpAddr, (ClientSetup, Timestamp)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct UsageTotals {
    requests: u64,
    bytes: u64,
    saved: u64,
}

/// Ranks table entries for sorting and eviction. Servers are ranked by bytes, and clients by when they were last seen.
trait RetentionRank {
    fn weight(&self) -> u64;
}

impl RetentionRank for UsageTotals {
    fn weight(&self) -> u64 {
        self.bytes
    }
}

impl<T> RetentionRank for (T, Timestamp) {
    fn weight(&self) -> u64 {
        self.1.0
    }
}

impl UsageStatistics {
    /// Records that a client received `bytes` bytes of content from `server`, of which `saved` did not cross the
    /// uplink.
    pub(super) fn add(&self, now: Timestamp, client: IpAddr, server: Option<&str>, bytes: u64, saved: u64) {
        let one = UsageTotals { requests: 1, bytes, saved };
        let mut tables = self.0.lock();
        let (sums, last) = tables.clients.entry(client).or_default();
        sums.add(one);
        *last = now.max(*last);
        if let Some(server) = server {
            match tables.servers.get_mut(server) {
                Some(sums) => sums.add(one),
                None => _ = tables.servers.insert(server.into(), one),
            }
            shrink_table_if_full(&mut tables.servers);
        }
        shrink_table_if_full(&mut tables.clients);
    }

    /// Records that a client was refused because the configuration does not allow its network.
    pub(super) fn record_refusal(&self, now: Timestamp, client: IpAddr) {
        let refused = &mut self.0.lock().refused;
        let (sums, last) = refused.entry(client).or_default();
        (sums.requests, *last) = (sums.requests + 1, now);
        shrink_table_if_full(refused);
    }

    pub(super) fn record_client_setup(&self, now: Timestamp, client: IpAddr, setup: ClientSetup) {
        let setups = &mut self.0.lock().setups;
        let is_following = setups
            .get(&client)
            .is_some_and(|(known, at)| known.follows_site && now.since(*at) < FIXED_LIST_DETECTION_DELAY);
        if setup.version.is_some() || !is_following {
            setups.insert(client, (setup, now));
            shrink_table_if_full(setups);
        }
    }

    /// Returns the known clients, most recently seen first.
    pub(super) fn clients(&self) -> Vec<Client> {
        let tables = self.0.lock();
        let setup = |client: &IpAddr| tables.setups.get(client).map(|(setup, _)| setup);
        let client = |client: &IpAddr, (sums, last): &(UsageTotals, Timestamp)| Client {
            name: client.to_string(),
            requests: sums.requests,
            bytes: sums.bytes,
            bytes_saved: sums.saved,
            last_seen: *last,
            host_name: None,
            follows_site: setup(client).map(|setup| setup.follows_site),
            client_version: setup(client).and_then(|setup| setup.version.clone()),
        };
        top_entries(&tables.clients, REPORTED_CLIENTS_MAX, client)
    }

    pub(super) fn refused_clients(&self) -> Vec<RefusedClient> {
        let refused = |client: &IpAddr, (sums, last): &(UsageTotals, Timestamp)| RefusedClient {
            name: client.to_string(),
            times: sums.requests,
            last_seen: *last,
        };
        top_entries(&self.0.lock().refused, REPORTED_CLIENTS_MAX, refused)
    }

    /// Returns the upstream servers whose content accounts for the most bytes served.
    pub(super) fn servers(&self) -> Vec<ServerSavings> {
        self.top_servers(REPORTED_SERVERS_MAX)
    }

    pub(super) fn upstream_servers_across_restarts(&self) -> Vec<ServerSavings> {
        let current = self.top_servers(TABLE_ENTRIES_MAX);
        ServerSavings::sum_by_name(current.iter().chain(&self.0.lock().servers_of_earlier_runs))
    }

    pub(super) fn restore_servers(&self, servers: Vec<ServerSavings>) {
        self.0.lock().servers_of_earlier_runs = servers;
    }

    fn top_servers(&self, count: usize) -> Vec<ServerSavings> {
        top_entries(&self.0.lock().servers, count, |name, sums| ServerSavings {
            name: name.to_string(),
            requests: sums.requests,
            bytes: sums.bytes,
            bytes_saved: sums.saved,
        })
    }

    /// Returns whether content from this upstream server has been served.
    pub(super) fn has_server(&self, server: &str) -> bool {
        self.0.lock().servers.contains_key(server)
    }

    /// Restores the client statistics that an earlier run saved.
    pub(super) fn restore_clients(&self, clients: Vec<Client>) {
        let mut tables = self.0.lock();
        for client in clients {
            let Ok(address) = client.name.parse() else { continue };
            let (sums, last) = tables.clients.entry(address).or_default();
            sums.add(UsageTotals { requests: client.requests, bytes: client.bytes, saved: client.bytes_saved });
            *last = client.last_seen.max(*last);
            if let Some(follows_site) = client.follows_site {
                let setup = ClientSetup { follows_site, version: client.client_version };
                tables.setups.entry(address).or_insert((setup, client.last_seen));
            }
        }
        shrink_table_if_full(&mut tables.clients);
    }
}

impl UsageTotals {
    fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.saved = self.saved.saturating_add(other.saved);
    }
}

fn shrink_table_if_full<K: Eq + Hash, V: RetentionRank>(table: &mut HashMap<K, V>) {
    if table.len() > TABLE_ENTRIES_MAX {
        let mut weights: Vec<u64> = table.values().map(V::weight).collect();
        let (_, median, _) = weights.select_nth_unstable(TABLE_ENTRIES_MAX / 2);
        let median = *median;
        // Entries equal to the median are dropped too, so that the table shrinks even if all weights are equal.
        table.retain(|_, value| value.weight() > median);
    }
}

fn top_entries<K, V: RetentionRank, T>(table: &HashMap<K, V>, most: usize, shown: impl Fn(&K, &V) -> T) -> Vec<T> {
    let mut all: Vec<(&K, &V)> = table.iter().collect();
    all.sort_unstable_by_key(|(_, value)| std::cmp::Reverse(value.weight()));
    all.into_iter().take(most).map(|(key, value)| shown(key, value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn full_tables_keep_the_busiest_servers_and_latest_clients() {
        let savings = UsageStatistics::default();
        let get = |at: u64, n: u32, saved: u64| {
            savings.add(Timestamp(at), client(n), Some("mirror.example.org"), 1000, saved);
        };
        get(1, 7, 0);
        get(2, 7, 1000);
        for n in 0..50_000 {
            savings.add(Timestamp(3 + u64::from(n)), client(100 + n), Some(&format!("{n}.example.net")), 1, 1);
            savings.record_refusal(Timestamp(n.into()), client(n));
        }
        get(90_000, 7, 1000);
        let mirror = ServerSavings { name: "mirror.example.org".into(), requests: 3, bytes: 3000, bytes_saved: 2000 };
        assert_eq!(savings.servers()[0], mirror);
        assert!(savings.has_server("mirror.example.org") && !savings.has_server("mistyped.example.org"));
        let clients = savings.clients();
        assert_eq!((clients[0].name.as_str(), clients[0].last_seen), ("0.0.0.7", Timestamp(90_000)));
        assert_eq!((clients.len(), savings.refused_clients().len()), (REPORTED_CLIENTS_MAX, REPORTED_CLIENTS_MAX));
        assert_eq!(savings.refused_clients()[0].last_seen, Timestamp(49_999));
        let tables = savings.0.lock();
        assert!(
            tables.clients.len() <= TABLE_ENTRIES_MAX
                && tables.servers.len() <= TABLE_ENTRIES_MAX
                && tables.refused.len() <= TABLE_ENTRIES_MAX
        );
    }

    #[test]
    fn client_is_reported_as_fixed_only_after_it_stops_requesting_the_signed_node_list() {
        let savings = UsageStatistics::default();
        let request = |seconds: u64, follows_site: bool| {
            let version = follows_site.then(|| "1.2".to_owned());
            savings.record_client_setup(Timestamp(seconds * 1000), client(7), ClientSetup { follows_site, version });
            savings.clients().pop().map(|client| (client.follows_site, client.client_version))
        };
        assert_eq!(request(1, false), None);
        savings.add(Timestamp(1000), client(7), None, 10, 5);
        let (follows, fixed) = (Some((Some(true), Some("1.2".to_owned()))), Some((Some(false), None)));
        assert_eq!([request(2, true), request(3, false), request(4000, false)], [follows.clone(), follows, fixed]);
    }

    #[test]
    fn client_statistics_survive_a_restart() {
        let before = UsageStatistics::default();
        before.add(Timestamp(1000), client(7), None, 10, 5);
        let after = UsageStatistics::default();
        after.add(Timestamp(2000), client(7), None, 1, 1);
        after.restore_clients(before.clients());
        let [known] = &after.clients()[..] else { panic!("one client") };
        assert_eq!((known.requests, known.bytes, known.bytes_saved, known.last_seen), (2, 11, 6, Timestamp(2000)));
    }
}
