//! Merges, searches, filters and sorts the clients of the site, for `imirror clients` and the web UI.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::family::matches_wildcard_pattern;
use serde::{Deserialize, Serialize};

use super::{
    ClientActivity, ClientStatistics, ClientWithLastNode, RefusedClient, RepositoryReport, SlowClient, Status,
};

/// A client that has made no request for this long counts as silent.
const SILENCE_MIN: Duration = Duration::from_secs(7 * 24 * 3600);

/// Selects and orders clients. A client must meet all conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct ClientQuery {
    /// A host name, an address, a pattern such as `room3*`, or a subnet such as `10.0.3.0/24`. If no client matches,
    /// those whose name or address contains this text are shown. Letter case is ignored.
    #[arg(default_value = "", hide_default_value = true)]
    pub search: String,
    /// Show only clients whose system contains this text, such as `ubuntu` or `Fedora Linux 42`.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub system: String,
    /// Show only clients whose imirror version is older than that of the newest node.
    #[arg(long)]
    pub outdated: bool,
    /// Show only clients that have made no request for a week.
    #[arg(long)]
    pub silent: bool,
    /// Show only clients that have a fixed list of nodes.
    #[arg(long)]
    pub fixed_list: bool,
    /// Show only clients with a repository that bypasses the cache unintentionally.
    #[arg(long)]
    pub bypassing: bool,
    /// Sort by this column. Text is sorted alphabetically, and other columns start with the highest or latest value.
    #[arg(long, value_enum, default_value_t, value_name = "COLUMN")]
    pub sort: ClientSortOrder,
    /// Reverse the sort order.
    #[arg(long)]
    pub reverse: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ClientSortOrder {
    Name,
    Requests,
    Received,
    Saved,
    ShareSaved,
    #[default]
    LastSeen,
    System,
    Setup,
    Version,
    Node,
}

/// The output of `imirror clients`, and the content of the web UI's list of clients.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientsCommandOutput {
    /// The clients of all nodes that match the query.
    pub clients: Vec<ClientWithLastNode>,
    /// The number of clients of all nodes, whether or not they match.
    pub known: usize,
    /// The systems of all clients, whether or not they match, in alphabetical order.
    pub systems: BTreeSet<String>,
    /// The imirror version of the newest node.
    pub newest_version: String,
    /// The recent requests and errors of the client, if a search has found exactly one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub activity: Option<ClientActivity>,
    /// Those of `clients` that had a slow download within the last day, the longest wait first.
    pub slow_clients: Vec<SlowClient>,
    /// The clients that the queried node has refused.
    pub refused: Vec<RefusedClient>,
    /// The `allow = [...]` line for the `[clients]` section of the configuration that would admit the refused clients.
    pub permit: String,
}

/// The result of `imirror clients remove`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RemovedClient {
    /// The client's host name or address.
    pub name: String,
    /// The names of the nodes that have not confirmed the removal, and may still list the client.
    pub unanswered: BTreeSet<String>,
}

/// Sums the statistics that the named nodes have of each machine, for [`Status::site_clients`].
pub(super) fn sum_by_machine<'a>(mut parts: Vec<(&'a str, &ClientStatistics)>) -> Vec<(&'a str, ClientStatistics)> {
    parts.sort_by_key(|&(_, it)| (std::cmp::Reverse(it.last_seen), &it.name));
    // A node of an earlier version knows only the address, which counts as the machine that was last seen there.
    let machines: HashMap<_, _> =
        parts.iter().rev().filter_map(|&(_, it)| Some((&it.name, it.machine_id.as_ref()?))).collect();
    let mut positions = HashMap::new();
    let mut addresses = HashSet::new();
    let mut rows: Vec<(&str, ClientStatistics)> = Vec::new();
    for (node, client) in parts {
        let id = client.machine_id.as_ref().or_else(|| machines.get(&client.name).copied());
        let position = *positions.entry(id.unwrap_or(&client.name)).or_insert(rows.len());
        let Some((_, sum)) = rows.get_mut(position) else {
            let mut row = ClientStatistics { machine_id: id.cloned(), ..client.clone() };
            if !addresses.insert(&client.name) {
                row.name = row.identity().to_owned();
                row.host_name = None;
            }
            rows.push((node, row));
            continue;
        };
        sum.requests = sum.requests.saturating_add(client.requests);
        sum.bytes = sum.bytes.saturating_add(client.bytes);
        sum.bytes_saved = sum.bytes_saved.saturating_add(client.bytes_saved);
        if sum.name == client.name {
            sum.host_name = sum.host_name.take().or_else(|| client.host_name.clone());
        }
        sum.system = sum.system.take().or_else(|| client.system.clone());
        sum.repositories = RepositoryReport::latest(sum.repositories.take(), client.repositories.clone());
        if sum.follows_site.is_none() {
            sum.follows_site = client.follows_site;
            sum.client_version = client.client_version.clone();
        }
    }
    rows
}

impl Status {
    /// Returns the client of the site that has this host name, address or machine ID.
    ///
    /// # Errors
    /// Fails unless exactly one client matches.
    pub fn find_client(&self, name: &str) -> Result<ClientStatistics, Fault> {
        let search = name.to_lowercase();
        let mut found = self.site_clients().into_iter().filter(|(_, client)| client.matches(&search));
        Err(Fault::bad_request(match (found.next(), found.next()) {
            (Some((_, client)), None) => return Ok(client),
            (None, _) => format!("no client has the name {name}. Run `imirror clients` to list the clients"),
            _ => format!("several clients match {name}. Specify one address from `imirror clients` instead"),
        }))
    }
}

impl ClientQuery {
    /// Returns the clients in `status` that match this query. `activity` is left for the caller to fill in.
    pub fn select(&self, status: &Status, now: Timestamp) -> ClientsCommandOutput {
        let mut clients = status.site_clients();
        let versions = status.site.nodes.iter().filter_map(|node| node.details.version.as_deref());
        let newest = versions.chain([status.node.version.as_str()]).max_by_key(|version| version_numbers(version));
        let newest_version = newest.unwrap_or_default().to_owned();
        let known = clients.len();
        let systems = clients.iter().filter_map(|(_, it)| it.system.clone()).collect();

        let search = self.search.to_lowercase();
        let system = self.system.to_lowercase();
        let contains = |text: Option<&str>, part: &str| text.unwrap_or_default().to_lowercase().contains(part);
        // A complete name or address selects only that client, although 192.0.2.1 is also a part of 192.0.2.10.
        let has_match = clients.iter().any(|(_, client)| client.matches(&search));
        clients.retain(|(_, client)| {
            let is_named = if has_match {
                client.matches(&search)
            } else {
                client.name.contains(&search) || contains(client.host_name.as_deref(), &search)
            };
            is_named
                && contains(client.system.as_deref(), &system)
                && (!self.outdated || client.is_older_than(&newest_version))
                && (!self.silent || client.is_silent(now))
                && (!self.fixed_list || client.follows_site == Some(false))
                && (!self.bypassing || client.has_unintended_bypass())
        });
        self.sort(&mut clients);
        let slow_clients = status.slow_clients_among(&clients);
        let clients = clients.into_iter().map(|(node, client)| ClientWithLastNode { client, node: node.into() });
        ClientsCommandOutput {
            clients: clients.collect(),
            known,
            systems,
            newest_version,
            activity: None,
            slow_clients,
            refused: status.refused.clone(),
            permit: status.permit.clone(),
        }
    }

    /// Returns the address of the client in `output` if this query searches for a client and has found exactly one.
    pub fn only_match(&self, output: &ClientsCommandOutput) -> Option<IpAddr> {
        let [only] = &output.clients[..] else { return None };
        if self.search.is_empty() {
            return None;
        }
        only.client.name.parse().ok()
    }

    /// Sorts `clients`, which must be ordered by the time at which they were last seen.
    fn sort(&self, clients: &mut [(&str, ClientStatistics)]) {
        use std::cmp::Reverse;
        match self.sort {
            ClientSortOrder::Name => clients.sort_by_cached_key(|(_, it)| {
                (it.host_name.is_none(), it.host_name.clone(), it.name.parse::<IpAddr>().ok())
            }),
            ClientSortOrder::Requests => clients.sort_by_key(|(_, it)| Reverse(it.requests)),
            ClientSortOrder::Received => clients.sort_by_key(|(_, it)| Reverse(it.bytes)),
            ClientSortOrder::Saved => clients.sort_by_key(|(_, it)| Reverse(it.bytes_saved)),
            ClientSortOrder::ShareSaved => {
                clients
                    .sort_by_key(|(_, it)| Reverse(u128::from(it.bytes_saved) * 10_000 / u128::from(it.bytes.max(1))));
            }
            ClientSortOrder::LastSeen => {}
            ClientSortOrder::System => clients.sort_by_cached_key(|(_, it)| (it.system.is_none(), it.system.clone())),
            ClientSortOrder::Setup => clients.sort_by_key(|(_, it)| Reverse(it.follows_site)),
            ClientSortOrder::Version => {
                clients.sort_by_cached_key(|(_, it)| Reverse(it.client_version.as_deref().map(version_numbers)));
            }
            ClientSortOrder::Node => clients.sort_by_key(|(node, _)| *node),
        }
        if self.reverse {
            clients.reverse();
        }
    }
}

impl ClientStatistics {
    /// Returns whether the lower-case `search` is a subnet that contains this client, or a pattern for its whole address,
    /// its machine ID or its host name, with or without the domain.
    fn matches(&self, search: &str) -> bool {
        if let Ok(subnet) = search.parse::<ipnet::IpNet>() {
            return self.name.parse().is_ok_and(|address: IpAddr| subnet.contains(&address));
        }
        let host_names = self.host_name.iter().flat_map(|name| [name.as_str(), name.split('.').next().unwrap_or(name)]);
        host_names
            .chain([self.name.as_str(), self.identity()])
            .any(|name| matches_wildcard_pattern(search, &name.to_lowercase()))
    }

    /// Returns the client's machine ID, or its address if it has none.
    pub fn identity(&self) -> &str {
        self.machine_id.as_ref().unwrap_or(&self.name)
    }

    /// Returns whether these statistics of one node belong to `row` in the site's list of clients.
    pub fn is_part_of(&self, row: &Self) -> bool {
        [row.identity(), &row.name].contains(&self.identity())
    }

    /// Returns the client's host name, or its address if it has none.
    pub fn display_name(&self) -> &str {
        self.host_name.as_ref().unwrap_or(&self.name)
    }

    /// Returns whether the client is known to run an imirror version before `version`.
    pub fn is_older_than(&self, version: &str) -> bool {
        self.client_version.as_deref().is_some_and(|own| version_numbers(own) < version_numbers(version))
    }

    /// Returns whether the client has made no request for a week.
    pub fn is_silent(&self, now: Timestamp) -> bool {
        now.since(self.last_seen) >= SILENCE_MIN
    }
}

/// Returns the leading numbers of a version, such as 1, 10 and 0 for `1.10.0-rc1`. The commit after a `+` is ignored,
/// because it does not show which of two builds is newer.
fn version_numbers(version: &str) -> Vec<u64> {
    let release = version.split_once('+').map_or(version, |(release, _commit)| release);
    release.split(['.', '-', '~']).map_while(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_has_one_row_for_all_nodes_and_is_named_by_its_id_once_its_address_is_taken() {
        let parts = [(1, "::1", Some("a")), (2, "::2", Some("b")), (3, "::2", Some("a")), (4, "::2", None)];
        let parts = parts.map(|(at, address, id)| ClientStatistics {
            name: address.into(),
            machine_id: id.map(Into::into),
            host_name: id.map(|id| format!("pc-{id}")),
            last_seen: Timestamp(at),
            requests: 1,
            ..ClientStatistics::default()
        });
        let rows = sum_by_machine(["lab1", "lab2", "lab3", "lab4"].into_iter().zip(&parts).collect());
        let summary: Vec<_> = rows.iter().map(|(node, it)| (*node, it.name.as_str(), it.requests)).collect();
        assert_eq!(summary, [("lab4", "::2", 3), ("lab2", "b", 1)]);
        assert_eq!((rows[0].1.host_name.as_deref(), &rows[1].1.host_name), (Some("pc-a"), &None));
        assert_eq!(parts.map(|part| part.is_part_of(&rows[0].1)), [true, false, true, true]);
    }

    #[test]
    fn status_names_the_active_clients_whose_hooks_use_plain_http() {
        let now = Timestamp(30 * 86_400_000);
        let client = |name: &str, version: &str, last_seen| ClientStatistics {
            name: name.into(),
            client_version: Some(version.into()),
            last_seen,
            ..ClientStatistics::default()
        };
        let mut status = Status::example();
        status.clients = vec![
            client("192.0.2.1", "0.15.0+12345678", now),
            client("192.0.2.2", "0.16.0+12345678", now),
            client("192.0.2.3", "0.15.0+12345678", Timestamp(0)),
            ClientStatistics { follows_site: Some(false), client_version: None, ..client("192.0.2.4", "", now) },
            ClientStatistics { machine_id: Some("ab".into()), ..client("ab", "0.15.0+12345678", now) },
        ];
        let problems = status.problems(&Default::default(), now);
        let note = problems.iter().find(|problem| problem.summary.contains("plain HTTP")).unwrap();
        assert_eq!((note.reason.as_str(), note.kind.is_alarm()), ("192.0.2.1, 192.0.2.4", false));
    }

    #[test]
    fn clients_are_searched_filtered_and_sorted() {
        let now = Timestamp(30 * 86_400_000);
        let client = |number: u64, host_name: &str, system: &str, version: &str, days: u64| ClientStatistics {
            name: format!("192.0.2.{number}"),
            host_name: Some(host_name.into()),
            system: Some(system.into()),
            follows_site: Some(!version.is_empty()),
            client_version: Some(version.to_owned()).filter(|version| !version.is_empty()),
            last_seen: Timestamp(now.0 - days * 86_400_000),
            bytes: number,
            ..ClientStatistics::default()
        };
        let mut status = Status::example();
        status.node.version = "0.10.0+98765432".into();
        status.clients = vec![
            client(1, "Lab-B.example.org", "Ubuntu noble", "0.10.0+12345678", 0),
            client(10, "lab-b2", "Ubuntu jammy", "0.9.1+99999999", 6),
            client(11, "Desk", "Fedora Linux 42", "", 7),
        ];
        let all = ClientQuery::default;
        for (query, expected) in [
            (all(), &[1, 10, 11][..]),
            (ClientQuery { search: "LAB-".into(), ..all() }, &[1, 10]),
            (ClientQuery { search: "lab-b".into(), ..all() }, &[1]),
            (ClientQuery { search: "l*2".into(), ..all() }, &[10]),
            (ClientQuery { search: "192.0.2.8/29".into(), ..all() }, &[10, 11]),
            (ClientQuery { search: ".2.1".into(), ..all() }, &[1, 10, 11]),
            (ClientQuery { search: "192.0.2.1".into(), ..all() }, &[1]),
            (ClientQuery { system: "ubuntu".into(), ..all() }, &[1, 10]),
            (ClientQuery { outdated: true, ..all() }, &[10]),
            (ClientQuery { silent: true, ..all() }, &[11]),
            (ClientQuery { fixed_list: true, ..all() }, &[11]),
            (ClientQuery { fixed_list: true, system: "ubuntu".into(), ..all() }, &[]),
            (ClientQuery { sort: ClientSortOrder::Received, ..all() }, &[11, 10, 1]),
            (ClientQuery { sort: ClientSortOrder::System, reverse: true, ..all() }, &[1, 10, 11]),
        ] {
            let output = query.select(&status, now);
            assert_eq!(output.clients.iter().map(|it| it.client.bytes).collect::<Vec<_>>(), expected, "{query:?}");
            assert_eq!((output.known, output.systems.len()), (3, 3));
        }
    }
}
