//! Responds to ICP queries (RFC 2186, RFC 2187) about whether any node of the site has a URL cached. Responses are fast
//! because they need no request to upstream or to a peer: peers announce their cached files to this node in advance.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::config::{self, NonRepositoryContentPolicy};
use imirror_base::os::{net, tasks};
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::packages::RequestDirectives;
use imirror_proxy::Proxy;
use imirror_snapshots::RepositorySnapshots;
use imirror_telemetry::Telemetry;
use imirror_upstream::Routes;
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, watch};

use super::icp::{self, IcpResponse};
use super::socket::{QuerySender, RECEIVE_BUFFER_BYTES, SameAddressReplySocket};

/// Maximum number of concurrent cache lookups for ICP queries. Further queries immediately get
/// `IcpResponse::MissNoFetch`.
const CONCURRENT_LOOKUPS_MAX: usize = 256;

/// Timeout for a cache lookup, after which the ICP query is answered with a miss. The timeout is short because Squid's
/// client has to wait for the ICP response, and Squid itself waits about two seconds at most.
const CACHE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);

/// The socket buffer size for datagrams that are waiting to be processed, in bytes.
const SOCKET_BUFFER_BYTES: usize = 1 << 20;

/// The ICP server, which tells Squid whether this node or one of its peers has a URL cached.
pub(crate) struct IcpResponder {
    pub proxy: Proxy,
    pub snapshots: RepositorySnapshots,
    pub routes: Arc<Routes>,
    pub generations: Arc<MetadataGenerations>,
    pub repos: Arc<KnownRepositories>,
    pub clients: config::Clients,
    /// Whether the node caches content that is neither a package nor repository metadata.
    pub other: NonRepositoryContentPolicy,
    pub telemetry: Arc<Telemetry>,
    /// Returns whether this node is about to stop, in which case Squid should not send it cache misses.
    pub is_draining: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Binds the UDP socket for ICP. This must be called within a Tokio runtime.
///
/// # Errors
/// Fails if the address is in use or does not belong to this machine.
pub(crate) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let (socket, _) = net::bind_udp(address, SOCKET_BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

impl IcpResponder {
    /// Responds to queries until `stop` becomes true.
    pub(crate) async fn serve(self: Arc<Self>, socket: UdpSocket, mut stop: watch::Receiver<bool>) {
        let socket = match SameAddressReplySocket::new(socket) {
            Ok(socket) => Arc::new(socket),
            Err(error) => {
                return tracing::error!(%error, "ICP is disabled because this system does not report the destination address of UDP packets");
            }
        };
        let lookups = Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX));
        let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
        loop {
            let received = tokio::select! {
                received = socket.receive(&mut buffer) => received,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            match received {
                Ok((requester, datagrams)) => {
                    datagrams.for_each(|datagram| self.handle_datagram(&socket, &lookups, datagram, requester));
                }
                Err(error) => {
                    // A receive error can simply mean that an earlier ICP response was rejected by its destination.
                    // Pause briefly so that a broken socket cannot cause a busy loop.
                    tracing::debug!(%error, "cannot receive an ICP query");
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        }
    }

    fn handle_datagram(
        self: &Arc<Self>,
        socket: &Arc<SameAddressReplySocket>,
        lookups: &Arc<Semaphore>,
        datagram: &[u8],
        requester: QuerySender,
    ) {
        let query = match icp::parse_query(datagram) {
            Ok(query) => query,
            Err(reason) => return self.telemetry.count_invalid_icp_query(reason.label()),
        };
        let address = requester.address.ip().to_canonical();
        let permitted = self.clients.permits(address);
        let url = Url::parse(query.url);
        let (url, permit) = match (permitted, url, lookups.clone().try_acquire_owned()) {
            (false, ..) => return self.send_response(socket, &query, IcpResponse::Denied, requester),
            (_, Err(_), _) => return self.send_response(socket, &query, IcpResponse::Error, requester),
            (.., Err(_)) => return self.send_response(socket, &query, IcpResponse::MissNoFetch, requester),
            (_, Ok(url), Ok(permit)) => (url, permit),
        };
        let responder = self.clone();
        let socket = socket.clone();
        let number = query.number;
        let text = query.url.to_owned();
        tasks::spawn("icp", async move {
            let response = responder.response_for(&url).await;
            responder.send_response(&socket, &icp::IcpQuery { number, url: &text }, response, requester);
            responder.follow_refresh(&url).await;
            drop(permit);
        });
    }

    async fn response_for(&self, url: &Url) -> IcpResponse {
        let key = self.repos.resolve(url).key;
        if super::admit(&self.routes, &self.repos, url).is_none() {
            // Squid would pass this node's 403 on to its client.
            return IcpResponse::MissNoFetch;
        }
        let is_cacheable =
            classify_url(&key).class.is_repository_content() || self.other == NonRepositoryContentPolicy::Rfc9111;
        let is_cached = async {
            tokio::time::timeout(CACHE_LOOKUP_TIMEOUT, self.proxy.operator.can_serve_without_upstream(&key))
                .await
                .unwrap_or(false)
        };
        if !is_cacheable {
            return IcpResponse::MissNoFetch;
        }
        if is_cached.await {
            return IcpResponse::Hit;
        }
        if (self.is_draining)() { IcpResponse::MissNoFetch } else { IcpResponse::Miss }
    }

    /// Revalidates `url` if it is known top-level metadata. Squid gets that file elsewhere, so its client may otherwise
    /// have newer metadata than the node, and be served an old build of a package.
    async fn follow_refresh(&self, url: &Url) {
        let key = self.repos.resolve(url).key;
        if self.generations.has_top_level_metadata(&key) {
            self.snapshots.metadata.revalidate_top_level(&key, None, RequestDirectives::default()).await;
        }
    }

    fn send_response(
        &self,
        socket: &SameAddressReplySocket,
        query: &icp::IcpQuery<'_>,
        response: IcpResponse,
        to: QuerySender,
    ) {
        self.telemetry.count_icp_response(response.label());
        socket.respond(to, &icp::encode_response(query, response));
    }
}
