//! Copies the relay's connections to a node, and replaces a node that has stopped.
//!
//! A silent node may only be waiting for a slow mirror. It therefore counts as dead only if it also fails a new
//! handshake. Its connections are then reset, and the package manager fails over as it does for any server.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::client::TlsStream;

use crate::nodes::{NodeChoice, NodeTls};
use crate::proxy::spawn;

/// A node that has sent nothing on any connection for this long is tested with a handshake.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How long that handshake may take. It allows for two lost SYNs, which Linux repeats after one and three seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// After a node has failed, searches are repeated for this long, so that a node that only restarts keeps its clients.
const RESTART_TIME_MAX: Duration = Duration::from_millis(1500);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// After a search has waited in vain for at least `SLOW_SEARCH`, new connections are reset at once for `OUTAGE_MEMORY`. A
/// search that is refused costs little, so each connection repeats it, and a package manager's retry finds a restarted node.
const SLOW_SEARCH: Duration = Duration::from_secs(1);
const OUTAGE_MEMORY: Duration = Duration::from_secs(30);

/// The number of nodes that one connection tries. The limit protects against a node that fails after each search.
const ATTEMPTS_MAX: usize = 3;

const BUFFER_BYTES: usize = 128 * 1024;

/// Searches for the best node, and blocks meanwhile.
type NodeSearch = Arc<dyn Fn() -> NodeChoice + Send + Sync>;

pub(super) struct Relay {
    search: NodeSearch,
    /// A search holds this lock, so that all connections wait for the same one.
    target: AsyncMutex<Target>,
}

enum Target {
    Node(Arc<Node>),
    /// No node has responded, and the next search is due at this time.
    NoneUntil(Instant),
}

struct Node {
    address: String,
    tls: NodeTls,
    last_heard: Mutex<Instant>,
    /// A test of the node holds this lock, so that its connections share that test.
    is_dead: AsyncMutex<bool>,
}

impl Relay {
    pub(super) fn new(choice: &NodeChoice, search: NodeSearch) -> Arc<Self> {
        let target = Node::from_choice(choice).map_or(Target::NoneUntil(Instant::now()), Target::Node);
        Arc::new(Self { search, target: AsyncMutex::new(target) })
    }

    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((mut client, _)) = listener.accept().await else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let relay = self.clone();
            spawn(async move {
                if relay.forward(&mut client).await.is_err() {
                    // An orderly end could pass for the end of a response without a length.
                    let _ = client.set_zero_linger();
                }
            });
        }
    }

    async fn forward(&self, client: &mut TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let Some((node, stream)) = self.connect().await else {
            // If the reset reaches apt while it connects, apt never tries the address again.
            client.readable().await?;
            return Err(io::ErrorKind::NotConnected.into());
        };
        let (from_client, to_client) = client.split();
        let (from_node, to_node) = tokio::io::split(stream);
        let requests = async {
            copy(from_client, to_node, || ()).await?;
            std::future::pending().await
        };
        let responses = copy(from_node, to_client, || node.record_sign_of_life());
        node.unless_dead(async {
            tokio::select! {
                result = responses => result,
                result = requests => result,
            }
        })
        .await
    }

    async fn connect(&self) -> Option<(Arc<Node>, TlsStream<TcpStream>)> {
        let mut failed = None;
        for _ in 0..ATTEMPTS_MAX {
            let node = self.find_node(failed.as_ref()).await?;
            if let Ok(stream) = node.unless_dead(node.connect()).await {
                return Some((node, stream));
            }
            failed = Some(node);
        }
        None
    }

    /// Returns the node for a new connection. Searches again if the connection has just `failed` on the present one.
    async fn find_node(&self, failed: Option<&Arc<Node>>) -> Option<Arc<Node>> {
        let mut target = self.target.lock().await;
        let deadline = match &*target {
            Target::Node(node) if failed.is_some_and(|it| Arc::ptr_eq(it, node)) => Instant::now() + RESTART_TIME_MAX,
            Target::Node(node) => return Some(node.clone()),
            Target::NoneUntil(time) if Instant::now() < *time => return None,
            Target::NoneUntil(_) => Instant::now(),
        };
        loop {
            let (search, start) = (self.search.clone(), Instant::now());
            let choice = tokio::task::spawn_blocking(move || search()).await.ok()?;
            if let Some(node) = Node::from_choice(&choice) {
                *target = Target::Node(node.clone());
                return Some(node);
            }
            if Instant::now() >= deadline {
                let memory = if start.elapsed() >= SLOW_SEARCH { OUTAGE_MEMORY } else { RETRY_PAUSE };
                *target = Target::NoneUntil(Instant::now() + memory);
                return None;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Node {
    fn from_choice(choice: &NodeChoice) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            address: choice.node()?.to_owned(),
            tls: NodeTls::new(Some(choice.key?)).ok()?,
            last_heard: Mutex::new(Instant::now()),
            is_dead: AsyncMutex::new(false),
        }))
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        let stream = self.tls.handshake(stream).await?;
        self.record_sign_of_life();
        Ok(stream)
    }

    fn record_sign_of_life(&self) {
        *self.last_heard.lock() = Instant::now();
    }

    /// Runs `work`, and fails as soon as the node turns out to be dead.
    async fn unless_dead<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        if self.is_dead.try_lock().is_ok_and(|is_dead| *is_dead) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        tokio::select! {
            biased;
            result = work => result,
            () = self.wait_for_death() => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    async fn wait_for_death(&self) {
        loop {
            let heard = *self.last_heard.lock();
            sleep_until(heard + SILENCE_MAX).await;
            let mut is_dead = self.is_dead.lock().await;
            if !*is_dead && *self.last_heard.lock() == heard {
                // On a congested link, the handshake can time out while another connection receives data.
                let _ = timeout(HANDSHAKE_TIMEOUT, self.connect()).await;
                *is_dead = *self.last_heard.lock() == heard;
            }
            if *is_dead {
                return;
            }
        }
    }
}

/// Copies bytes until `from` ends, and then ends `to`. Calls `on_read` whenever bytes have arrived.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, on_read: impl Fn()) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        on_read();
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
    }
    to.shutdown().await
}
