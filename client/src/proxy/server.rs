//! Accepts connections from local clients such as podman and pip, and passes each request to the handler for its
//! package ecosystem.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, Method, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::adapters::{self, ListenerRole};
use super::connection_owner::is_from_this_user_or_root;
use super::failure::Failure;
use super::{Proxy, response, spawn};

/// Maximum number of open client connections. With one upstream connection for each, plus the idle upstream
/// connections, the total stays below the usual limit of 1,024 open files. Further connections wait in the listen
/// queue.
const CLIENT_CONNECTIONS_MAX: usize = 384;

/// Maximum size of a connection's buffers, in bytes. This also limits the size of a request's headers.
const CONNECTION_BUFFER_BYTES_MAX: usize = 128 * 1024;

/// How long a connection can be open without a request.
const REQUEST_HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client can leave a response unread, for example because it is suspended.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// The pause after `accept` has failed, which usually means that no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves `listeners`. Returns once no connection is open and none has been accepted for `idle_timeout`.
pub(super) async fn serve(
    proxy: Arc<Proxy>,
    listeners: Vec<(ListenerRole, std::net::TcpListener)>,
    idle_timeout: Option<Duration>,
) -> io::Result<()> {
    let register = |(role, listener): (ListenerRole, std::net::TcpListener)| {
        listener.set_nonblocking(true)?;
        Ok((role, TcpListener::from_std(listener)?))
    };
    let listeners = listeners.into_iter().map(register).collect::<io::Result<Vec<_>>>()?;
    let slots = Arc::new(Semaphore::new(CLIENT_CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        match tokio::time::timeout(idle_timeout.unwrap_or(Duration::MAX), accept(&listeners)).await {
            Ok(Ok((role, stream))) => {
                let proxy = proxy.clone();
                spawn(async move {
                    serve_connection(proxy, role, stream).await;
                    drop(slot);
                });
            }
            Ok(Err(error)) => {
                tracing::warn!("Cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
            // The idle timeout has passed, so exit if no connection is open. Each connection holds one permit of
            // `slots`, and this loop holds one more.
            Err(_) if slots.available_permits() == CLIENT_CONNECTIONS_MAX - 1 => break,
            Err(_) => {}
        }
    }
    Ok(())
}

async fn accept(listeners: &[(ListenerRole, TcpListener)]) -> io::Result<(ListenerRole, TcpStream)> {
    poll_fn(|context| {
        let mut polls =
            listeners.iter().map(|(role, listener)| listener.poll_accept(context).map_ok(|it| (*role, it.0)));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

async fn serve_connection(proxy: Arc<Proxy>, role: ListenerRole, stream: TcpStream) {
    // Serve only local clients, because a socket unit can be edited to listen on any address.
    if !stream.peer_addr().is_ok_and(|peer| peer.ip().to_canonical().is_loopback()) {
        return;
    }
    if proxy.is_private && !is_from_this_user_or_root(&stream) {
        return;
    }
    // Ignore errors, because the connection also works without these socket options.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(WRITE_TIMEOUT));
    let service = service_fn(move |request: super::Request| {
        let proxy = proxy.clone();
        async move {
            let mut response = if is_non_browser_request(request.headers()) {
                adapters::handle(proxy, role, request).await
            } else if role == ListenerRole::HuggingFace && request.method() == Method::GET {
                adapters::redirect_browser_to_hub(&proxy, &request)
            } else {
                response::empty(StatusCode::FORBIDDEN)
            };
            // An error makes hyper close the connection. See `Failure::into_closed_connection`.
            response.extensions_mut().remove::<Failure>().map_or(Ok(response), Err)
        }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_HEADER_TIMEOUT)
        .max_buf_size(CONNECTION_BUFFER_BYTES_MAX);
    // Ignore connection errors, which are routine: clients disconnect, and podman tries TLS before plain HTTP. A failed
    // download is logged by the code that handles it.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}

/// Returns false for a request from a browser. A web page could otherwise read internal servers through the proxy, for
/// example by DNS rebinding.
fn is_non_browser_request(headers: &HeaderMap) -> bool {
    let is_local = |host: Authority| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    headers.get(HOST).is_none_or(|host| Authority::try_from(host.as_bytes()).is_ok_and(is_local))
        && !headers.contains_key(ORIGIN)
        && !headers.contains_key("sec-fetch-site")
}
