//! Lets a node stand in for the organisation's existing proxy, such as Squid, which is called the *central proxy*. The
//! node serves package requests from the cache. It relays all other requests unchanged to the central proxy, over one
//! connection per client connection, so that logins, tunnels and access rules work as they do without a node.
//!
//! The `head` and `exchange` modules find message boundaries, `package` selects the requests that the node serves, and
//! `relay` forwards all other requests. If configured, `login` checks with the central proxy whether a client is
//! allowed to download packages, and `delivery` whether that proxy would deliver an uncached file.

mod central;
mod delivery;
pub(super) mod exchange;
pub(super) mod head;
mod local;
mod login;
mod package;
mod relay;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imirror_base::config;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::sendfile::SendfileStream;
use imirror_base::os::{net, tasks};
use imirror_common::redirect::REDIRECTS_MAX;
use imirror_content::{KeyHash, Url};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use super::client::ClientService;
pub use central::CentralProxyClient;
use delivery::DeliveryCheckResult;
use exchange::MessageBoundaryTracker;
use head::RawMessageHeaders;
use local::{PackageRequestHandler, PackageRequestOutcome};
use login::{AccessDecisionCache, AccessDecisionCacheKeys, ProxyAccessDecision, ProxyResponseCollector};
use package::{is_public_repository_request, requested_url};
use relay::{CentralProxyRelay, RelayOutcome};

/// Maximum number of concurrent client connections on the port where the node stands in for the central proxy. Each
/// client needs a second socket to that proxy, and so uses two of the node's 65,536 file descriptors.
const FRONT_END_CONNECTIONS_MAX: usize = 16 * 1024;

/// Timeout for a client's next request. It matches Squid's timeout for the first request.
const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// A connection is closed if the client or the central proxy reads nothing from it for this long.
const SOCKET_WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long a node that is stopping waits for a client to close its side of a finished connection.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of bytes that the node reads and discards from a client while closing its connection. The limit is
/// enough for pipelined requests, but not for a large upload.
const DISCARDED_BYTES_ON_CLOSE_MAX: u64 = 1024 * 1024;

const PACKAGES_WITHOUT_PROXY_ADVICE: &str = "To serve packages without that proxy's permission, the administrator can set \
                                             `[central_proxy] login_for_packages = false`.\n";

pub struct CentralProxyFrontEnd {
    service: Arc<ClientService>,
    central: CentralProxyClient,
    /// The central proxy's cached decisions to permit or refuse requests. `None` unless packages require a proxy login.
    access_decisions: Option<AccessDecisionCache>,
    slots: Arc<Semaphore>,
    /// Shutdown waits until all permits of this semaphore are returned. Each client connection holds one permit, unless
    /// the connection has become a tunnel.
    unfinished: Arc<Semaphore>,
    /// Why the central proxy has failed, until it responds on a new connection. The node's health reports this fault.
    latest_fault: Arc<Mutex<Option<Fault>>>,
}

impl CentralProxyFrontEnd {
    /// Creates the server that accepts clients in place of the organisation's existing proxy, such as Squid. Returns
    /// `None` if `[central_proxy] address` is not set.
    pub fn new(
        service: Arc<ClientService>,
        config: &config::CentralProxy,
        latest_fault: Arc<Mutex<Option<Fault>>>,
    ) -> Option<Arc<Self>> {
        let central = CentralProxyClient::new(config, service.connector.clone())?;
        let new_semaphore = || Arc::new(Semaphore::new(FRONT_END_CONNECTIONS_MAX));
        let access_decisions = config.login_for_packages.then(|| AccessDecisionCache::new(service.clock.clone()));
        Some(Arc::new(Self {
            service,
            central,
            access_decisions,
            slots: new_semaphore(),
            unfinished: new_semaphore(),
            latest_fault,
        }))
    }

    /// Returns whether a node of the site has the file at `url`, or is downloading it.
    async fn is_cached(&self, url: &Url) -> bool {
        let service = &self.service;
        let key = service.repos.resolve(url).key;
        // Metadata counts although it needs a revalidation, because clients need it during an outage.
        service.store.lookup(key.key_hash()).await.is_ok_and(|entry| entry.is_some())
            || service.site.is_available_from_peers(&key.key_hash())
            || service.proxy.operator.can_serve_without_upstream(&key).await
    }

    /// Serves connections until `stop` is set and the responses in progress have finished.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, mut stop: watch::Receiver<bool>) {
        if let Ok(address) = listener.local_addr() {
            tracing::info!("listening at {address} for clients of {}", self.central.name_for_messages());
        }
        // At the connection limit, new clients wait in the kernel's accept queue.
        while let Ok(slot) = self.slots.clone().acquire_owned().await {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = stop.wait_for(|stop| *stop) => break,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let front = self.clone();
                    let stop = stop.clone();
                    tasks::spawn("client of the central proxy", async move {
                        if let Some(connection) = FrontEndConnection::new(&front, stream, peer) {
                            connection.serve(stop).await;
                        }
                        drop(slot);
                    });
                }
                Err(error) => net::back_off_after_accept_error("the central proxy's port", &error).await,
            }
        }
        drop(listener);
        let all = u32::try_from(FRONT_END_CONNECTIONS_MAX).unwrap_or(u32::MAX);
        let _ = self.unfinished.acquire_many(all).await;
    }
}

/// A client connection and its dedicated connection to the central proxy.
struct FrontEndConnection<'a> {
    front: &'a CentralProxyFrontEnd,
    client: SendfileStream,
    peer: SocketAddr,
    /// The node's address on the client connection.
    local_address: SocketAddr,
    central: Option<TcpStream>,
    package_handler: Option<PackageRequestHandler>,
    /// Whether the client has used a login that is bound to this connection, such as NTLM.
    has_connection_login: bool,
    /// A hash of the URL that the central proxy last allowed this client to request. It is set only for logins
    /// such as NTLM, whose result is valid for one connection and so must not be cached for other connections.
    permitted_url: Option<KeyHash>,
    unfinished: Option<OwnedSemaphorePermit>,
}

/// The next input from the client.
enum ClientInput {
    Request(Bytes),
    /// The input is not HTTP, or its headers are too long.
    Unparsable(Bytes),
}

impl<'a> FrontEndConnection<'a> {
    fn new(front: &'a CentralProxyFrontEnd, stream: TcpStream, peer: SocketAddr) -> Option<Self> {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let local_address = canonical(stream.local_addr().ok()?);
        configure_socket(&stream);
        let unfinished = front.unfinished.clone().try_acquire_owned().ok();
        let client = SendfileStream::new(stream);
        Some(Self {
            front,
            client,
            peer: canonical(peer),
            local_address,
            central: None,
            package_handler: None,
            has_connection_login: false,
            permitted_url: None,
            unfinished,
        })
    }

    async fn serve(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            let input = tokio::select! {
                input = timeout(NEXT_REQUEST_TIMEOUT, self.read_next_request()) => input,
                _ = stop.wait_for(|stop| *stop) => break,
            };
            let keep_alive = match input {
                Ok(Some(ClientInput::Request(request))) => self.handle(request).await,
                Ok(Some(ClientInput::Unparsable(_))) if self.front.central.uses_forwarded_for_header() => {
                    self.send_error_page(&ambiguous_request_fault()).await
                }
                Ok(Some(ClientInput::Unparsable(bytes))) => {
                    self.relay_to_central_proxy(bytes, MessageBoundaryTracker::without_parsing()).await
                }
                Ok(None) | Err(_) => false,
            };
            if !keep_alive {
                break;
            }
        }
        self.close().await;
    }

    /// Closes the client's connection in stages (RFC 9112, section 9.6). Closing a socket with unread input resets the
    /// connection, which discards the part of the last response that a slow client has not received yet.
    async fn close(mut self) {
        self.central = None;
        let client = &mut self.client;
        let half_close = async {
            client.shutdown().await?;
            copy(client, &mut sink()).await
        };
        if timeout(CLIENT_CLOSE_TIMEOUT, half_close).await.is_err() {
            self.unfinished = None;
            let _ =
                timeout(NEXT_REQUEST_TIMEOUT, copy(&mut self.client.take(DISCARDED_BYTES_ON_CLOSE_MAX), &mut sink()))
                    .await;
        }
    }

    /// Waits for the client's next request. Returns `None` when the client disconnects. Also returns `None` when the
    /// central proxy closes a connection to which the client's login was bound, because the client must then reconnect
    /// and log in again.
    async fn read_next_request(&mut self) -> Option<ClientInput> {
        let mut buffer = Vec::new();
        loop {
            let read = tokio::select! {
                // Check first whether the central proxy has closed its connection, so that a pipelined request is never
                // forwarded over a closed connection.
                biased;
                () = wait_for_central_proxy_close(self.central.as_mut()) => None,
                read = self.client.read_buf(&mut buffer) => Some(read),
            };
            match read {
                None if !self.has_connection_login => {
                    self.central = None;
                    continue;
                }
                Some(Ok(1..)) => {}
                _ => return None,
            }
            if let Some((_, len)) = RawMessageHeaders::parse(&buffer) {
                let request = Bytes::from(buffer);
                self.client.push_back_bytes(request.slice(len..));
                return Some(ClientInput::Request(request.slice(..len)));
            }
            // Every HTTP method begins with a letter, so any other first byte means that the input is not HTTP.
            let is_request = buffer.trim_ascii_start().first().is_none_or(u8::is_ascii_alphabetic);
            if !is_request || buffer.len() > head::MESSAGE_HEAD_BYTES_MAX {
                return Some(ClientInput::Unparsable(buffer.into()));
            }
        }
    }

    /// Serves a request from the cache or relays it to the central proxy. Returns whether the client's connection can
    /// be used for another request.
    async fn handle(&mut self, request: Bytes) -> bool {
        let Some((head, _)) = RawMessageHeaders::parse(&request) else { return false };
        if self.front.central.is_forwarding_loop(&head, self.local_address.ip()) {
            return self.send_error_page(&CentralProxyClient::forwarding_loop_fault(self.peer.ip())).await;
        }
        self.has_connection_login |= login::has_connection_bound_login(&head);
        if is_public_repository_request(&head) {
            // Box these large futures, so that they take no memory in connections that only carry a tunnel.
            if self.front.access_decisions.is_some()
                && let ProxyAccessDecision::Refused(reply) = Box::pin(self.check_access_with_central_proxy(&head)).await
            {
                let (response, is_reusable) = login::refusal_response_for(&head, &reply);
                return self.client.write_all(response).await.is_ok() && is_reusable;
            }
            match Box::pin(self.serve_package(&request, &head)).await {
                PackageRequestOutcome::KeepAlive => return true,
                PackageRequestOutcome::Close => return false,
                PackageRequestOutcome::NotServed => {}
            }
        }
        let exchange = if self.front.central.uses_forwarded_for_header() {
            MessageBoundaryTracker::for_unambiguous_request(&head)
        } else {
            Some(MessageBoundaryTracker::for_request(&head))
        };
        match exchange {
            Some(exchange) => self.relay_to_central_proxy(request, exchange).await,
            None => self.send_error_page(&ambiguous_request_fault()).await,
        }
    }

    async fn serve_package(&mut self, request: &Bytes, head: &RawMessageHeaders<'_>) -> PackageRequestOutcome {
        if self.front.access_decisions.is_some() && !self.is_cached_or_delivered(head).await {
            return PackageRequestOutcome::NotServed;
        }
        let new = || PackageRequestHandler::new(&self.front.service, self.peer.ip(), self.local_address, &self.client);
        let package_handler = self.package_handler.get_or_insert_with(new);
        package_handler.respond(&mut self.client, request).await
    }

    /// Returns whether the requested file is cached, or the central proxy would deliver it to this client.
    async fn is_cached_or_delivered(&mut self, request: &RawMessageHeaders<'_>) -> bool {
        let Some(mut url) = requested_url(request) else { return false };
        if self.front.is_cached(&url).await {
            return true;
        }
        for _ in 0..=REDIRECTS_MAX {
            let check = delivery::build_delivery_check_request(request, &url);
            let Ok(response) = self.send_access_check(check).await else { return false };
            let mut result = DeliveryCheckResult::from_response(&url, &response);
            if url.is_https() && result == DeliveryCheckResult::Delivered {
                result = Box::pin(delivery::check_for_redirect(&self.front.service, self.peer.ip(), &url)).await;
            }
            match result {
                DeliveryCheckResult::Delivered => return true,
                DeliveryCheckResult::Redirected(target) => url = target,
                DeliveryCheckResult::NotDelivered => break,
            }
        }
        tracing::debug!(%url, reason = "it has not delivered the file", "relaying the request to the central proxy");
        false
    }

    /// Returns whether the central proxy would permit this request. The proxy is queried only if no earlier decision is
    /// cached.
    async fn check_access_with_central_proxy(&mut self, request: &RawMessageHeaders<'_>) -> ProxyAccessDecision {
        let Some(access_decisions) = &self.front.access_decisions else { return ProxyAccessDecision::Permitted };
        let keys = AccessDecisionCacheKeys::from_request(request, self.peer.ip());
        let cached = if self.has_connection_login {
            (self.permitted_url == Some(keys.url)).then_some(ProxyAccessDecision::Permitted)
        } else {
            access_decisions.get(&keys)
        };
        if let Some(decision) = cached {
            return decision;
        }
        let response = self.send_access_check(login::build_access_check_request(request)).await;
        let decision = match response.and_then(|response| {
            ProxyAccessDecision::from_response(response)
                .ok_or_else(|| self.front.central.closed_without_response_fault())
        }) {
            Ok(decision) => decision,
            Err(fault) => {
                let page = self.record_fault_and_build_response(&fault, PACKAGES_WITHOUT_PROXY_ADVICE);
                return ProxyAccessDecision::Refused(page.into());
            }
        };
        if self.has_connection_login {
            self.permitted_url = (decision == ProxyAccessDecision::Permitted).then_some(keys.url);
        } else {
            access_decisions.insert(&keys, decision.clone())
        }
        decision
    }

    /// Sends the central proxy a test request that shows whether the client is permitted, and returns the proxy's
    /// response. An overlong response is truncated.
    async fn send_access_check(&mut self, request: Bytes) -> Result<Bytes, Fault> {
        let mut exchange = RawMessageHeaders::parse(&request)
            .map_or_else(MessageBoundaryTracker::without_parsing, |(head, _)| {
                MessageBoundaryTracker::for_request(&head)
            });
        let initial_bytes = self.connect_to_central_proxy(request).await?;
        let Some(central) = &mut self.central else { return Ok(Bytes::new()) };
        let mut response = ProxyResponseCollector::default();
        let mut relay = CentralProxyRelay::new(&mut response, central, initial_bytes);
        let result = timeout(central::CONNECT_TIMEOUT, relay.relay_request_and_response(&mut exchange)).await;
        // Keep the connection to the central proxy only if the client's login is bound to that connection.
        if !self.has_connection_login || !matches!(result, Ok(RelayOutcome::Next(_))) {
            self.central = None;
        }
        result.map(|_| response.0.into()).map_err(|_| self.front.central.timeout_fault())
    }

    /// Relays a request to the central proxy. Returns whether the client's connection can be used for another request.
    async fn relay_to_central_proxy(&mut self, request: Bytes, mut exchange: MessageBoundaryTracker) -> bool {
        let is_new = self.central.is_none();
        let initial_bytes = match self.connect_to_central_proxy(request).await {
            Ok(initial_bytes) => initial_bytes,
            Err(fault) => return self.send_error_page(&fault).await,
        };
        let Some(central) = &mut self.central else { return false };
        let mut relay = CentralProxyRelay::new(&mut self.client, central, initial_bytes);
        let outcome = relay.relay_request_and_response(&mut exchange).await;
        if is_new && relay.has_responded {
            *self.front.latest_fault.lock() = None;
        }
        match outcome {
            RelayOutcome::Next(bytes) => {
                self.client.push_back_bytes(bytes);
                return true;
            }
            RelayOutcome::Open => {
                self.unfinished = None;
                relay.relay_until_closed().await;
            }
            RelayOutcome::Ambiguous if relay.has_responded => relay.forward_rest_of_response().await,
            RelayOutcome::Ambiguous => return self.send_error_page(&ambiguous_request_fault()).await,
            RelayOutcome::Closed => {}
        }
        if is_new && !relay.has_responded && !relay.is_client_gone {
            return self.send_error_page(&self.front.central.closed_without_response_fault()).await;
        }
        false
    }

    /// Connects to the central proxy if necessary. Returns the bytes to send for `request`, which include the client's
    /// address.
    async fn connect_to_central_proxy(&mut self, request: Bytes) -> Result<Bytes, Fault> {
        let central = &self.front.central;
        let (stream, is_new) = match self.central.take() {
            Some(stream) => (stream, false),
            None => (central.connect().await.inspect(configure_socket)?, true),
        };
        let outgoing = stream.local_addr().map_err(|_| central.closed_without_response_fault())?.ip().to_canonical();
        self.central = Some(stream);
        let (client, local_address) =
            central::client_addresses_for_central_proxy(self.peer, self.local_address, outgoing);
        let request = central.add_forwarded_for_header(request, client.ip());
        Ok(if is_new {
            [central.proxy_protocol_line(client, local_address).as_bytes(), &request].concat().into()
        } else {
            request
        })
    }

    /// Sends an error page to the client. Always returns false, which tells the caller to close the connection.
    async fn send_error_page(&mut self, fault: &Fault) -> bool {
        let page = self.record_fault_and_build_response(fault, "");
        let _ = self.client.write_all(page.as_bytes()).await;
        false
    }

    fn record_fault_and_build_response(&self, fault: &Fault, advice: &str) -> String {
        let service = &self.front.service;
        if !matches!(fault.cause, Cause::BadRequest { .. }) {
            service.telemetry.count_and_record_failure(service.clock.now(), "the central proxy", fault);
        }
        if !matches!(fault.cause, Cause::BadRequest { .. } | Cause::ForwardingLoop { .. }) {
            *self.front.latest_fault.lock() = Some(fault.clone());
        }
        let status = fault.http_status();
        let text = format!("{status}\n\nimirror {}: {fault}\n{advice}", service.name);
        let headers = "Content-Type: text/plain; charset=utf-8\r\nConnection: close";
        format!("HTTP/1.1 {status}\r\n{headers}\r\nContent-Length: {}\r\n\r\n{text}", text.len())
    }
}

fn ambiguous_request_fault() -> Fault {
    Fault::bad_request(
        "the request is not valid HTTP/1.1, or its length is ambiguous. Check for folded header lines, \
         conflicting Content-Length and Transfer-Encoding headers, and malformed chunks",
    )
}

/// Completes when the central proxy closes its idle connection or sends unsolicited data.
async fn wait_for_central_proxy_close(central: Option<&mut TcpStream>) {
    match central {
        Some(central) => drop(central.read(&mut [0]).await),
        None => std::future::pending().await,
    }
}

fn configure_socket(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let socket = SockRef::from(stream);
    let _ = socket.set_tcp_user_timeout(Some(SOCKET_WRITE_TIMEOUT));
    // TCP keepalive also detects a CONNECT tunnel whose other end has disappeared.
    let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SOCKET_WRITE_TIMEOUT));
}
