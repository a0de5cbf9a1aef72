//! Tests the connections whose failure a node cannot notice by itself: from clients to the other servers, and from this
//! node to the central proxy. `telemetry/src/status/address_tests.rs` turns the results of all servers into problems.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use imirror_base::fault::Fault;
use imirror_cluster::queries::{PeerQuery, PeerQueryError};
use imirror_protocol::{MemberStatus, NodeId};
use imirror_server::front::CentralProxyClient;
use imirror_telemetry::status::{AddressFailure, AddressKind, AddressTest, NodeDownReason};
use imirror_upstream::is_ordinary_destination;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use super::Components;

const TEST_INTERVAL: Duration = Duration::from_secs(15);

/// A failed test is repeated sooner, so that its alarm ends soon after the repair.
const TEST_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// The timeout for each step of a test. Linux sends a lost SYN again after one and after three seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// How long `imirror doctor` waits for the tests of all servers.
const SITE_TEST_TIMEOUT: Duration = Duration::from_secs(12);

/// Each server tests only this many others, which follow it in the order of the node IDs. More tests would only add to the
/// traffic of an idle site.
const TESTED_SERVERS_MAX: usize = 4;

/// The largest number of missing servers whose last addresses are tested. Every server tests the same ones.
const TESTED_MISSING_SERVERS_MAX: usize = 8;

const ADDRESSES_PER_NAME_MAX: usize = 8;

/// The texts of `EAI_NONAME` and `EAI_NODATA` in glibc and in musl. The standard library does not expose the codes.
const UNKNOWN_NAME_ERRORS: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

/// The latest results of this node's tests.
#[derive(Default)]
pub(super) struct ConnectionTests {
    pub(super) addresses: Mutex<Vec<AddressTest>>,
    /// The failure of the latest test or relayed request.
    pub(super) central_proxy_fault: Arc<Mutex<Option<Fault>>>,
    /// Whether this node has closed its TCP port, and is finishing its responses before it leaves the site.
    pub(super) is_stopping: AtomicBool,
}

/// The response to [`PeerQuery::PublicAddress`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AddressReport {
    public_address: Option<String>,
    is_stopping: bool,
}

impl Components {
    pub(super) fn address_report(&self) -> AddressReport {
        AddressReport {
            public_address: self.config.public_address.as_ref().map(ToString::to_string),
            is_stopping: self.connection_tests.is_stopping.load(Ordering::Relaxed),
        }
    }

    /// Tests the other servers regularly, and whenever a node joins or leaves.
    pub(super) async fn test_addresses_periodically(self: Arc<Self>) {
        let mut membership = self.site.watch_membership_changes();
        loop {
            self.test_addresses().await;
            sleep(TEST_INTERVAL_AFTER_FAILURE).await;
            let has_alarm = self.connection_tests.addresses.lock().iter().any(AddressTest::is_failure_of_running_node);
            if !has_alarm {
                let _ = timeout(TEST_INTERVAL - TEST_INTERVAL_AFTER_FAILURE, membership.changed()).await;
            }
        }
    }

    /// Tests the central proxy while it fails, so that the alarm ends even without a client's request. Tests of a working
    /// proxy would fill its log.
    pub(super) async fn test_central_proxy_while_it_fails(self: Arc<Self>) {
        loop {
            sleep(TEST_INTERVAL).await;
            if self.connection_tests.central_proxy_fault.lock().is_some() {
                self.test_central_proxy().await;
            }
        }
    }

    /// Makes all servers repeat their tests, so that the next status has current results.
    pub(super) async fn test_connections_of_site(&self) {
        let mut servers = self.site.status().members;
        servers.retain(|member| !member.is_workstation);
        let _ = tokio::join!(
            timeout(SITE_TEST_TIMEOUT, self.test_own_connections()),
            self.site.query_peers::<()>(&servers, &PeerQuery::TestConnections, SITE_TEST_TIMEOUT)
        );
    }

    pub(super) async fn test_own_connections(&self) {
        if !self.config.is_workstation() {
            tokio::join!(self.test_addresses(), self.test_central_proxy());
        }
    }

    async fn test_central_proxy(&self) {
        let connector = self.upstream.connector.clone();
        let Some(central) = CentralProxyClient::new(&self.config.central_proxy, connector) else { return };
        let fault = central.check_reachable_and_accepts_node().await.err();
        *self.connection_tests.central_proxy_fault.lock() = fault;
    }

    async fn test_addresses(&self) {
        let own = self.site.own_node_id();
        let mut servers = self.site.status().members;
        // Between zones, a firewall has to allow only UDP.
        servers.retain(|it| it.connected && !it.is_workstation && self.site.node_details(it.node).is_near);
        servers.sort_by_key(|server| (server.node < own, server.node));
        servers.truncate(TESTED_SERVERS_MAX);

        let (running, missing) =
            tokio::join!(join_all(servers.iter().map(|server| self.test_server(server))), self.test_missing_servers());
        let mut tests = [running.concat(), missing].concat();
        if servers.is_empty()
            && let Some(address) = self.config.public_address.as_ref().map(ToString::to_string)
        {
            // Only the name is tested, because a container often cannot connect to its own published port.
            let failure = resolve(&address).await.err();
            tests.push(AddressTest { node: own.to_string(), kind: AddressKind::Public, address, failure });
        }
        *self.connection_tests.addresses.lock() = tests;
    }

    async fn test_server(&self, server: &MemberStatus) -> Vec<AddressTest> {
        let Some(AddressReport { public_address, .. }) = self.query_running_server(server.node).await else {
            return Vec::new();
        };
        let client_address = server.client_address.map(|address| address.to_string());
        let addresses = [(AddressKind::Client, client_address), (AddressKind::Public, public_address)];
        let tests = addresses.into_iter().filter_map(|(kind, address)| Some(test_address(server.node, kind, address?)));
        let tests = Vec::from_iter(join_all(tests).await.into_iter().flatten());

        // A server that has just gone down is a different problem.
        let has_failed = tests.iter().any(|test| test.failure.is_some());
        if has_failed && self.query_running_server(server.node).await.is_none() {
            return Vec::new();
        }
        tests
    }

    /// Returns `None` if the server is stopping or does not respond.
    async fn query_running_server(&self, server: NodeId) -> Option<AddressReport> {
        match self.site.query_peer(server, &PeerQuery::PublicAddress, STEP_TIMEOUT).await {
            Err(PeerQueryError::Declined) => Some(AddressReport::default()),
            result => result.ok().filter(|report: &AddressReport| !report.is_stopping),
        }
    }

    /// A stopped server is not tested, because a connection to its socket unit would start it.
    async fn test_missing_servers(&self) -> Vec<AddressTest> {
        let missing = self.statistics.down_nodes().into_iter().filter(|(_, it)| it.state == NodeDownReason::Missing);
        let tests = missing.map(|(node, down)| test_address(node, AddressKind::Missing, down.address));
        join_all(tests.take(TESTED_MISSING_SERVERS_MAX)).await.into_iter().flatten().collect()
    }
}

/// Returns `None` if this node cannot test `address`.
async fn test_address(node: NodeId, kind: AddressKind, address: String) -> Option<AddressTest> {
    let connection = match resolve(&address).await {
        Ok(addresses) => connect(addresses).await?,
        Err(failure) => Err(failure),
    };
    let failure = match connection {
        Ok(stream) if kind == AddressKind::Missing => wait_for_close(stream, STEP_TIMEOUT).await.err(),
        result => result.err(),
    };
    Some(AddressTest { node: node.to_string(), kind, address, failure })
}

/// Connects to any of `addresses` without sending a request, so that the other node does not list this one as a client.
/// Returns `None` if there is no address to try.
async fn connect(mut addresses: Vec<SocketAddr>) -> Option<Result<TcpStream, AddressFailure>> {
    // A peer has chosen these addresses, and every visitor of the web UI can read the result.
    addresses.retain(|address| is_ordinary_destination(*address));
    if addresses.is_empty() {
        return None;
    }
    let attempts = addresses.into_iter().map(|address| Box::pin(TcpStream::connect(address)));
    Some(match timeout(STEP_TIMEOUT, select_ok(attempts)).await {
        Ok(Ok((stream, _))) => Ok(stream),
        _ => Err(AddressFailure::NoConnection),
    })
}

/// Closes this side of `stream`, and waits until the other side does the same. The kernel accepts connections even for a
/// process that hangs, but does not close them.
async fn wait_for_close(mut stream: TcpStream, limit: Duration) -> Result<(), AddressFailure> {
    let _ = stream.shutdown().await;
    timeout(limit, stream.read_u8()).await.map(drop).map_err(|_| AddressFailure::NoResponse)
}

/// Fails only if the name does not exist. If this node has no working name server, the result is empty.
async fn resolve(address: &str) -> Result<Vec<SocketAddr>, AddressFailure> {
    match timeout(STEP_TIMEOUT, lookup_host(address)).await {
        Ok(Ok(found)) => Ok(found.take(ADDRESSES_PER_NAME_MAX).collect()),
        Ok(Err(error)) if is_unknown_name(&error.to_string()) => Err(AddressFailure::NameNotFound),
        _ => Ok(Vec::new()),
    }
}

fn is_unknown_name(resolver_error: &str) -> bool {
    UNKNOWN_NAME_ERRORS.iter().any(|text| resolver_error.ends_with(text))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn process_that_hangs_is_told_from_one_that_serves() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let serve = async { listener.accept().await.unwrap().0.read_u8().await.unwrap_err() };
        assert_eq!(tokio::join!(wait_for_close(stream, STEP_TIMEOUT), serve).0, Ok(()));

        let stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(wait_for_close(stream, Duration::from_millis(50)).await, Err(AddressFailure::NoResponse));
    }

    #[test]
    fn failing_name_server_says_nothing_about_a_name() {
        let errors = ["Name or service not known", "Temporary failure in name resolution", "Try again"];
        let results = errors.map(|error| is_unknown_name(&format!("failed to lookup address information: {error}")));
        assert_eq!(results, [true, false, false]);
    }

    #[tokio::test]
    async fn loopback_address_of_a_peer_is_not_tested() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(connect(vec![listener.local_addr().unwrap()]).await.is_none());
    }
}
