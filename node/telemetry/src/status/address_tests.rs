//! The servers' attempts to connect to each other as a client would, and the problems that follow from them.

use serde::{Deserialize, Serialize};

use super::{DownNode, Problem, ProblemKind, SiteMemberStatus, Status};

/// One server's attempt to open a TCP connection to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressTest {
    /// The ID of the tested node.
    pub node: String,
    pub kind: AddressKind,
    /// The tested `HOST:PORT`.
    pub address: String,
    pub failure: Option<AddressFailure>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressKind {
    /// The address in the lists of nodes that clients receive.
    Client,
    /// The node's `public_address`.
    Public,
    /// The last address of a node that is missing.
    Missing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressFailure {
    NameNotFound,
    NoConnection,
    /// The machine accepts the connection, but no process handles it.
    NoResponse,
}

impl AddressTest {
    pub fn is_failure_of_running_node(&self) -> bool {
        self.failure.is_some() && self.kind != AddressKind::Missing
    }
}

impl Status {
    /// Returns a problem if clients cannot use an address of the running `node`.
    pub fn address_problem(&self, node: &SiteMemberStatus) -> Option<Problem> {
        if node.state != "alive" {
            return None;
        }
        if let Some(test) = self.tests_of(&node.id, AddressKind::Client).find(|test| test.failure.is_some()) {
            return Some(closed_port_problem(&node.name, &test.address));
        }
        // One success is enough for a name, because the servers may use different name servers.
        let mut tests = self.tests_of(&node.id, AddressKind::Public);
        let first = tests.next()?;
        let failure = first.failure?;
        if tests.any(|test| test.failure.is_none()) {
            return None;
        }
        Some(public_address_problem(&node.name, &first.address, failure))
    }

    /// Returns whether the missing `node` handles TCP connections, so that only UDP can be at fault.
    pub(super) fn responds_over_tcp(&self, node: &DownNode) -> bool {
        self.has_test_of_missing_node(node, None)
    }

    /// Returns whether the machine of the missing `node` accepts TCP connections that its process does not handle.
    pub(super) fn is_hanging(&self, node: &DownNode) -> bool {
        self.has_test_of_missing_node(node, Some(AddressFailure::NoResponse))
    }

    fn has_test_of_missing_node(&self, node: &DownNode, failure: Option<AddressFailure>) -> bool {
        let is_replaced = self.site.nodes.iter().any(|running| running.address == node.address);
        !is_replaced && self.tests_of(&node.id, AddressKind::Missing).any(|test| test.failure == failure)
    }

    fn tests_of(&self, id: &str, kind: AddressKind) -> impl Iterator<Item = &AddressTest> {
        let of_peers = self.peer_status_reports().flat_map(|(_, report)| &report.address_tests);
        self.address_tests.iter().chain(of_peers).filter(move |test| test.node == id && test.kind == kind)
    }
}

/// Returns the port of a `HOST:PORT`.
pub(super) fn port_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(_, port)| port)
}

fn closed_port_problem(node: &str, address: &str) -> Problem {
    let summary = format!("{node} accepts no TCP connections at {address}");
    let advice = format!("Open TCP port {} in the firewall of {node}, for clients and other nodes", port_of(address));
    Problem::new(ProblemKind::Address, node, summary, &advice)
        .with_effect("Clients cannot use this node")
        .with_hint("Open that port in the node's firewall")
}

fn public_address_problem(node: &str, address: &str, failure: AddressFailure) -> Problem {
    let summary = match failure {
        AddressFailure::NameNotFound => format!("the `public_address` of {node}, {address}, does not resolve"),
        AddressFailure::NoConnection | AddressFailure::NoResponse => {
            format!("the `public_address` of {node}, {address}, accepts no connections")
        }
    };
    let advice = format!("Correct the DNS record, or run `sudo imirror install --set public_address=HOST` on {node}");
    Problem::new(ProblemKind::Address, node, summary, &advice)
        .with_effect("The node works, but the commands that it prints do not")
        .with_hint("Correct the DNS record or the setting")
}

#[cfg(test)]
mod tests {
    use super::AddressFailure::{NameNotFound, NoConnection};
    use super::AddressKind::{Client, Public};
    use super::*;

    #[test]
    fn node_has_one_problem_if_any_server_misses_its_port_or_all_miss_its_public_address() {
        for (results, expected) in [
            (&[(Client, None), (Public, None)][..], None),
            (&[(Client, None), (Client, Some(NoConnection)), (Public, Some(NoConnection))], Some("accepts no TCP")),
            (&[(Public, Some(NameNotFound)), (Public, None)], None),
            (&[(Public, Some(NameNotFound)), (Public, Some(NameNotFound))], Some("does not resolve")),
        ] {
            let mut status = Status::example();
            let node = status.site.nodes[0].clone();
            let test = |&(kind, failure)| AddressTest { node: node.id.clone(), kind, address: "a:1".into(), failure };
            status.address_tests = results.iter().map(test).collect();
            match (status.address_problem(&node), expected) {
                (Some(problem), Some(text)) => assert!(problem.summary.contains(text), "{problem}"),
                (problem, text) => assert!(problem.is_none() && text.is_none(), "{results:?}"),
            }
        }
    }
}
