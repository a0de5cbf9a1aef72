//! The ways to start the local proxy: as `imirror client proxy`, or temporarily on a thread, to test a new setup
//! or to serve `imirror client exec`.

use std::error::Error;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use http::header::HOST;
use http::{HeaderMap, Method};
use http_body_util::{BodyExt, Limited};
use imirror_common::url::Url;
use listenfd::ListenFd;
use tokio::sync::oneshot;

use super::adapters::ListenerRole;
use super::http_client::{ProxyVariables, start_http_connection};
use super::response::full_body;
use super::{Proxy, Settings, server};
use crate::nodes::{NodeSettingsSource, parse_node_address};

/// Maximum number of threads for hashing, name lookups and the page cache.
const BLOCKING_THREADS_MAX: usize = 16;

/// Maximum size of a response for [`fetch_url_blocking`], in bytes.
const FETCHED_BODY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The arguments of `imirror client proxy`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Listen on this loopback address, unless systemd passes sockets (repeatable)
    #[arg(long, value_name = "[NAME=]ADDRESS", default_value = crate::PROXY_ADDRESS, value_parser = parse_listen_address)]
    listen: Vec<(ListenerRole, SocketAddr)>,
    /// Use this node, without verifying its key, instead of the nodes that imirror-setup has configured (repeatable)
    #[arg(long = "node", value_name = "HOST:PORT", value_parser = parse_node_address)]
    nodes: Vec<String>,
    /// Cache Python index pages in this directory, so that they can be revalidated
    #[arg(long, value_name = "DIR", env = "CACHE_DIRECTORY", default_value = "/var/cache/imirror-proxy")]
    cache_dir: PathBuf,
    /// If started by a socket unit, exit after this many seconds without a connection
    #[arg(long, value_name = "SECONDS", default_value_t = 900, value_parser = clap::value_parser!(u32).range(1..))]
    idle_timeout: u32,
}

fn parse_listen_address(text: &str) -> Result<(ListenerRole, SocketAddr), String> {
    let (role, address) = match text.split_once('=') {
        Some((name, address)) => (
            ListenerRole::from_name(name).ok_or(format!("unknown port name {name}; use main or huggingface"))?,
            address,
        ),
        None => (ListenerRole::Main, text),
    };
    let address: SocketAddr = address.parse().map_err(|_| "expected an address such as 127.0.0.1:3143")?;
    if !address.ip().is_loopback() {
        return Err("the local proxy serves only this machine; use a loopback address such as 127.0.0.1".into());
    }
    Ok((role, address))
}

/// Runs the local proxy and logs to stderr. Returns only if the proxy was started by a socket unit and has become idle.
///
/// # Errors
/// Fails if an address is in use, or if systemd passes a socket that the proxy cannot use.
pub fn run(args: Args) -> anyhow::Result<()> {
    let mut listeners = listeners_from_systemd()?;
    let idle_timeout = (!listeners.is_empty()).then(|| Duration::from_secs(args.idle_timeout.into()));
    if listeners.is_empty() {
        for (role, address) in args.listen {
            let listener = bind_listener(address)?;
            // Ignore write errors, because the parent process may have closed stdout.
            let _ = writeln!(io::stdout(), "Listening on {}", listener.local_addr()?);
            listeners.push((role, listener));
        }
    }
    log_to_stderr();
    let proxy = Proxy::new(Settings::for_this_machine(args.nodes, Some(args.cache_dir)));
    block_on(server::serve(proxy, listeners, idle_timeout))?
        .context("the local proxy cannot accept connections on its listening sockets")
}

fn log_to_stderr() {
    // Log without timestamps, because the systemd journal adds them. `try_init` fails only if logging is already set
    // up.
    let _ =
        tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).with_target(false).without_time().try_init();
}

/// Takes the listening sockets that systemd has passed. The role of each socket (main port or Hugging Face port) is
/// determined by its `FileDescriptorName=`, or else by its position.
fn listeners_from_systemd() -> anyhow::Result<Vec<(ListenerRole, TcpListener)>> {
    let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
    let mut sockets = ListenFd::from_env();
    let count = sockets.len();
    let take_listener = |index: usize| {
        let role =
            names.split(':').nth(index).and_then(ListenerRole::from_name).or(ListenerRole::from_socket_index(index));
        match (role, sockets.take_tcp_listener(index)) {
            (Some(role), Ok(Some(listener))) => Ok((role, listener)),
            _ => bail!("cannot use socket {} from systemd; run imirror-setup to restore the socket unit", index + 1),
        }
    };
    (0..count).map(take_listener).collect()
}

fn bind_listener(address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).with_context(|| format!("the local proxy cannot listen on {address}"))
}

/// Runs `future` on a single-threaded runtime. One thread is fastest for small files, and large files are hashed on the
/// runtime's blocking threads.
fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()?;
    let result = runtime.block_on(future);
    // Do not wait for a name lookup that hangs.
    runtime.shutdown_background();
    Ok(result)
}

/// A local proxy on a thread of this process. It stops when dropped.
#[derive(Debug)]
pub struct TemporaryProxy {
    /// The addresses of the first and the last listening socket.
    addresses: [SocketAddr; 2],
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl TemporaryProxy {
    /// Starts a proxy on `address`, whose port can be 0. If `nodes` is empty, the nodes that the setup script has
    /// configured are used.
    ///
    /// # Errors
    /// Fails if the address is in use.
    pub fn start(address: SocketAddr, nodes: Vec<String>) -> anyhow::Result<Self> {
        Self::with_settings(&[(ListenerRole::Main, address)], Settings::for_this_machine(nodes, None))
    }

    /// Starts a proxy for a user's commands on two `ports`, which can be 0. The second is for Hugging Face. The proxy
    /// reaches origins as the commands would.
    pub(crate) fn start_for_command(
        nodes: NodeSettingsSource,
        ports: [u16; 2],
        is_verbose: bool,
    ) -> anyhow::Result<Self> {
        if is_verbose {
            log_to_stderr();
        }
        let upstream_proxies = ProxyVariables::of_user();
        // Other users must not get the use of this user's proxy password. Without a password they gain nothing, and the
        // command may run parts of its work as another user.
        let is_private = matches!(&upstream_proxies.proxy, Some(Ok(proxy)) if proxy.login.is_some());
        let settings = Settings { nodes, upstream_proxies, is_private, ..Settings::for_this_machine(Vec::new(), None) };
        let [main, hub] = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        Self::with_settings(&[(ListenerRole::Main, main), (ListenerRole::HuggingFace, hub)], settings)
    }

    pub(super) fn with_settings(ports: &[(ListenerRole, SocketAddr)], settings: Settings) -> anyhow::Result<Self> {
        let listeners = ports.iter().map(|(role, address)| Ok((*role, bind_listener(*address)?)));
        let listeners = listeners.collect::<anyhow::Result<Vec<_>>>()?;
        let (first, last) = listeners.first().zip(listeners.last()).context("the local proxy has no port")?;
        let addresses = [first.1.local_addr()?, last.1.local_addr()?];
        let (stop, stopped) = oneshot::channel();
        let serve = async move {
            tokio::select! {
                _ = server::serve(Proxy::new(settings), listeners, None) => {}
                _ = stopped => {}
            }
        };
        // Errors of the proxy thread are dropped. If the proxy cannot run, its port closes, so the caller's first
        // request to it fails.
        let thread = thread::Builder::new().name("local proxy".into()).spawn(move || drop(block_on(serve)))?;
        Ok(Self { addresses, running: Some((stop, thread)) })
    }

    pub fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// Returns the address for Hugging Face of a proxy from [`Self::start_for_command`].
    pub(crate) fn hub_address(&self) -> SocketAddr {
        self.addresses[1]
    }
}

impl Drop for TemporaryProxy {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// Requests `url` and reads a response of at most 4 MiB. An HTTPS request uses this machine's proxies and trust store,
/// and follows redirects. A plain HTTP request, which is meant for the local proxy, does neither.
///
/// # Errors
/// Fails if no complete response arrives within `timeout`. A response with an error status is returned as it is.
pub fn fetch_url_blocking(url: &str, headers: HeaderMap, timeout: Duration) -> anyhow::Result<http::Response<Bytes>> {
    let url = Url::parse(url)?;
    let proxy = Proxy::new(Settings::for_this_machine(Vec::new(), None));
    let fetch = async {
        if !url.is_https() {
            return get_from_local_proxy(&url, headers).await.map_err(|error| anyhow!(error));
        }
        let response = proxy.http.fetch_following_redirects(Method::GET, &url, headers).await?;
        let mut buffered = http::Response::new(response.body.read_to_end(FETCHED_BODY_BYTES_MAX, &proxy.memory).await?);
        (*buffered.status_mut(), *buffered.headers_mut()) = (response.status, response.headers);
        Ok(buffered)
    };
    let result = block_on(async { tokio::time::timeout(timeout, fetch).await })?;
    result.map_err(|_| anyhow!("{} did not respond in time", url.authority()))?
}

async fn get_from_local_proxy(
    url: &Url,
    headers: HeaderMap,
) -> Result<http::Response<Bytes>, Box<dyn Error + Send + Sync>> {
    let mut request = http::Request::get(url.path_and_query()).body(full_body(Bytes::new()))?;
    *request.headers_mut() = headers;
    request.headers_mut().insert(HOST, url.authority().try_into()?);
    let mut sender = start_http_connection(tokio::net::TcpStream::connect(url.authority()).await?).await?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(http::Response::from_parts(head, Limited::new(body, FETCHED_BODY_BYTES_MAX).collect().await?.to_bytes()))
}
