//! Relays pacman's connections to a node, and takes the place of pacman's download timeout.
//!
//! pacman fails a download that receives nothing for ten seconds, even if that download only waits in the node's queue
//! for pacman's other downloads. The pacman wrapper therefore disables the timeout, and this relay applies the same
//! timeout to all connections together. The queue cannot be avoided: a distant mirror is fast only if pacman requests
//! more files than it gets connections, so that the node can pipeline the small ones.
//!
//! pacman would follow a redirect without any timeout. The relay therefore ends instead of passing one on, and the
//! wrapper runs pacman again with its mirrors.

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// For how many seconds the node may send nothing on any connection. It equals pacman's own timeout.
const SILENT_SECONDS_MAX: u64 = 10;

/// The maximum number of connections that are relayed at once. pacman opens 32. Any local user can open more, so further
/// connections are closed instead of queued: pacman has no timeout of its own here, but falls back to its mirrors after
/// an error.
const CONNECTIONS_MAX: usize = 64;

const BUFFER_BYTES: usize = 256 * 1024;

/// The response to a request that has timed out. If the connection were only closed, curl would repeat the request and
/// wait again.
const TIMEOUT_RESPONSE: &[u8] = b"HTTP/1.1 504 Gateway Timeout\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// How a response begins with which the node sends pacman to the mirror.
const REDIRECT_STATUS: &[u8] = b"HTTP/1.1 302";

/// Prints the address of a new loopback port, and relays its connections to `node` until the parent process exits or
/// the node redirects a request.
pub(super) fn run(node: SocketAddr) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        writeln!(io::stdout(), "{}", listener.local_addr()?)?;
        relay_connections(listener, node).await;
        Ok(())
    })
}

async fn relay_connections(listener: TcpListener, node: SocketAddr) {
    let received = AtomicU64::new(0);
    let slots = Semaphore::new(CONNECTIONS_MAX);
    let connect_and_relay = async |client: TcpStream| {
        let Ok(_slot) = slots.try_acquire() else { return Ok(ConnectionEnd::Closed) };
        let node = timeout(Duration::from_secs(SILENT_SECONDS_MAX), TcpStream::connect(node)).await??;
        client.set_nodelay(true).and(node.set_nodelay(true))?;
        relay_connection(client, node, &received).await
    };
    // An error closes only its own connection, which the package manager reports.
    futures_util::stream::poll_fn(|context| listener.poll_accept(context).map(Result::ok))
        .map(|(client, _)| connect_and_relay(client))
        .buffer_unordered(CONNECTIONS_MAX + 1)
        .any(|end| std::future::ready(matches!(end, Ok(ConnectionEnd::Redirected))))
        .await;
}

#[derive(Debug, PartialEq, Eq)]
enum ConnectionEnd {
    Closed,
    Redirected,
}

/// Copies data in both directions until one side closes its connection or the node has been silent for too long.
/// `received` counts the bytes from the node on all connections. Silence is counted in timer ticks, so that a pause of
/// this process does not count against the node.
async fn relay_connection(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    mut node: impl AsyncRead + AsyncWrite + Unpin,
    received: &AtomicU64,
) -> io::Result<ConnectionEnd> {
    let mut request = Vec::with_capacity(4096);
    let mut response = Vec::with_capacity(BUFFER_BYTES);
    let mut silent_seconds = 0;
    let mut is_response_due = false;
    while silent_seconds < SILENT_SECONDS_MAX {
        let received_before = received.load(Ordering::Relaxed);
        let is_closed = tokio::select! {
            length = client.read_buf(&mut request) => length? == 0,
            length = node.read_buf(&mut response) => length? == 0,
            () = sleep(Duration::from_secs(1)) => false,
        };
        if is_closed {
            return Ok(ConnectionEnd::Closed);
        }
        if is_response_due && response.starts_with(REDIRECT_STATUS) {
            return Ok(ConnectionEnd::Redirected);
        }
        received.fetch_add(response.len() as u64, Ordering::Relaxed);
        let is_silent = request.is_empty() && received.load(Ordering::Relaxed) == received_before;
        silent_seconds = if is_silent { silent_seconds + 1 } else { 0 };
        is_response_due = (is_response_due || !request.is_empty()) && response.is_empty();
        node.write_all(&request).await?;
        client.write_all(&response).await?;
        request.clear();
        response.clear();
    }
    if is_response_due {
        client.write_all(TIMEOUT_RESPONSE).await?;
    }
    Ok(ConnectionEnd::Closed)
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::time::Instant;

    use super::*;

    /// Sends a request to a node that responds with one byte after each of `pauses`, and then stays silent. Returns the
    /// response, and the number of seconds after which the relay has closed the connection.
    async fn download(pauses: &[u64], received: &AtomicU64) -> (Vec<u8>, u64) {
        let (mut client, client_side) = duplex(1024);
        let (mut node, node_side) = duplex(1024);
        let start = Instant::now();
        let mut response = Vec::new();
        client.write_all(b"GET").await.unwrap();
        let respond = async {
            assert_eq!(node.read_u8().await.unwrap(), b'G');
            for seconds in pauses {
                sleep(Duration::from_secs(*seconds)).await;
                node.write_all(b"x").await.unwrap();
            }
        };
        tokio::join!(relay_connection(client_side, node_side, received), respond).0.unwrap();
        client.read_to_end(&mut response).await.unwrap();
        (response, start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn queued_download_waits_while_another_download_receives_data() {
        let received = AtomicU64::new(0);
        let (running, queued) = tokio::join!(download(&[5; 100], &received), download(&[502], &received));
        assert_eq!((running.0.len(), queued.0), (100, b"x".to_vec()));
    }

    #[tokio::test]
    async fn connection_over_the_limit_is_closed_instead_of_queued() {
        let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = relay.local_addr().unwrap();
        let connect_too_often = async {
            let mut relayed = Vec::new();
            for _ in 0..CONNECTIONS_MAX {
                relayed.push((TcpStream::connect(address).await.unwrap(), node.accept().await.unwrap()));
            }
            let mut surplus = TcpStream::connect(address).await.unwrap();
            tokio::select! {
                byte = surplus.read_u8() => assert!(byte.is_err()),
                _ = node.accept() => panic!("the connection was queued and then relayed"),
            }
        };
        tokio::select! {
            () = connect_too_often => {}
            () = relay_connections(relay, node.local_addr().unwrap()) => panic!("the relay has stopped"),
        }
    }

    #[tokio::test]
    async fn redirect_ends_the_relay_and_never_reaches_pacman() {
        let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(relay.local_addr().unwrap()).await.unwrap();
        client.write_all(b"G").await.unwrap();
        let redirect = async {
            let (mut connection, _) = node.accept().await.unwrap();
            connection.read_u8().await.unwrap();
            connection.write_all(b"HTTP/1.1 302 Found\r\n\r\n").await.unwrap();
        };
        tokio::join!(relay_connections(relay, node.local_addr().unwrap()), redirect);
        assert!(client.read_u8().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_node_fails_all_downloads_after_ten_seconds() {
        let received = AtomicU64::new(0);
        let (running, queued) = tokio::join!(download(&[0], &received), download(&[], &received));
        assert_eq!((running.0, queued.0), (b"x".to_vec(), TIMEOUT_RESPONSE.to_vec()));
        assert!([running.1, queued.1].iter().all(|seconds| (10..=11).contains(seconds)));
    }
}
