//! A faulty site member for tests. It is built from the node's own components, and sends wrong content or sends
//! slowly.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{HeaderMap, StatusCode};
use imirror_base::config::{CacheSize, Role};
use imirror_base::os::clock::Clock;
use imirror_cluster::discovery::DiscoveryOptions;
use imirror_cluster::identity::Identity;
use imirror_cluster::links::PeerStream;
use imirror_cluster::site::{LoadAndCacheUsage, NetworkSettings, NodeSettings, PeerPurgeRequest, Site, SiteCallbacks};
use imirror_content::family::ContentClass;
use imirror_content::{Algorithm, Digest, KeyHash, Url};
use imirror_fetch::{FetchComponents, NodeHandles};
use imirror_protocol::NodeId;
use imirror_protocol::token::Token;
use imirror_server::peer::{PeerTransferService, TransferLimits};
use imirror_store::{CachedResponseHead, NewObjectMetadata, Store, StoreOptions, WritePurpose};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Interval;

/// The number of bytes that are enough for a response's header and its first block.
const FIRST_BLOCK_END: usize = 68 * 1024;

/// A faulty peer that remains a member of the site until it is dropped.
pub(crate) struct CorruptPeer {
    _runtime: Runtime,
    _dir: TempDir,
}

/// The role of a [`CorruptPeer`], and what it does wrong apart from holding content that may be forged.
#[derive(Clone, Copy, Default)]
pub(crate) struct PeerBehaviour {
    /// The SHA-256 digest under which the content is advertised, truthfully or not. `None` advertises it by its URL.
    pub(crate) claimed_digest: Option<[u8; 32]>,
    /// The offset of the response's byte that is changed.
    pub(crate) corrupt_offset: Option<usize>,
    /// Whether the peer sends only a kilobyte every 100 ms after the first block.
    pub(crate) trickles: bool,
    pub(crate) is_workstation: bool,
}

impl CorruptPeer {
    /// Starts a peer that holds `content` under `url` and corrupts the byte at `corrupt_offset` of its response.
    pub(crate) fn start(
        token: &str,
        listen: SocketAddr,
        seed: &str,
        url: &str,
        content: &[u8],
        corrupt_offset: usize,
    ) -> Self {
        let behaviour = PeerBehaviour { corrupt_offset: Some(corrupt_offset), ..PeerBehaviour::default() };
        Self::start_with_behaviour(token, listen, seed, url, content, behaviour)
    }

    pub(crate) fn start_with_behaviour(
        token: &str,
        listen: SocketAddr,
        seed: &str,
        url: &str,
        content: &[u8],
        behaviour: PeerBehaviour,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let identity = Identity::load(dir.path(), &Token::parse(token).unwrap()).unwrap();
            let clock = Clock::system();
            let profile = NodeSettings {
                name: "liar".into(),
                zone: None,
                listen,
                copies_max: 1,
                is_workstation: behaviour.is_workstation,
                network: NetworkSettings::default(),
            };
            let site = Site::open(&identity, profile, &clock);
            let cache = dir.path().join("cache");
            let size = CacheSize::Bytes(1 << 30);
            let options =
                StoreOptions { dir: cache, size, memory_size: 1 << 20, open_files: 100, clock: clock.clone() };
            let store = Store::open(options).unwrap();
            let url = Url::parse(url).unwrap();
            let to_digest = |bytes: [u8; 32]| Digest::new(Algorithm::Sha256, &bytes).unwrap();
            let real_digest: [u8; 32] = Sha256::digest(content).into();
            let key = behaviour.claimed_digest.map_or(url.key_hash(), |it| to_digest(it).content_cache_key().unwrap());
            store_object(&store, url, key, behaviour.claimed_digest.map(|_| to_digest(real_digest)), content);
            let node = NodeHandles::for_tests("liar", store, site.clone(), clock, Vec::new()).unwrap();
            let service = PeerTransferService::new(&node, &FetchComponents::new(&node), TransferLimits::default());
            let discovery = DiscoveryOptions {
                seeds: vec![seed.to_owned()],
                remembered_file: dir.path().join("peers"),
                ..DiscoveryOptions::default()
            };
            site.start(Arc::new(CorruptingHost { service, behaviour, real_digest }), discovery);
            site.set_key_cached(&key, true);
        });
        Self { _runtime: runtime, _dir: dir }
    }
}

fn store_object(store: &Store, url: Url, key: KeyHash, digest: Option<Digest>, content: &[u8]) {
    let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
    let total = Some(content.len() as u64);
    let plan = NewObjectMetadata { url, key, class: ContentClass::Package, head, total, digest, confirmed_at: None };
    let partial = store.begin_download(plan, WritePurpose::Needed).unwrap();
    partial.append(content).unwrap();
    partial.finish_and_verify_hashes(content.len() as u64).unwrap();
    partial.commit_to_cache().unwrap();
}

struct CorruptingHost {
    service: PeerTransferService,
    behaviour: PeerBehaviour,
    real_digest: [u8; 32],
}

impl SiteCallbacks for CorruptingHost {
    fn serve(&self, peer: NodeId, role: Role, stream: PeerStream) -> BoxFuture<'static, ()> {
        let service = self.service.clone();
        let bytes_until_corruption = self.behaviour.corrupt_offset;
        let digests = self.behaviour.claimed_digest.map(|claimed| (self.real_digest, claimed));
        let pace = self.behaviour.trickles.then(|| tokio::time::interval(Duration::from_millis(100)));
        Box::pin(async move {
            let mut corrupting = CorruptingStream { sent: 0, stream, bytes_until_corruption, pace, digests };
            service.serve(peer, role, &mut corrupting).await;
            corrupting.stream.wait_until_sent().await;
        })
    }

    fn copy_from_peer(&self, _: KeyHash, _: NodeId) -> BoxFuture<'static, bool> {
        Box::pin(async { false })
    }

    fn purge(&self, _: PeerPurgeRequest) -> BoxFuture<'static, Option<u64>> {
        Box::pin(async { Some(0) })
    }

    fn load(&self) -> LoadAndCacheUsage {
        LoadAndCacheUsage::default()
    }

    fn share_upstream_bandwidth_limit(&self, _: usize) -> bool {
        false
    }

    fn report(&self, _: Role, _: String) -> BoxFuture<'static, Option<String>> {
        Box::pin(async { None })
    }
}

struct CorruptingStream {
    stream: PeerStream,
    /// The number of bytes to send before the corrupted one.
    bytes_until_corruption: Option<usize>,
    pace: Option<Interval>,
    sent: usize,
    /// The content's real digest, and the digest that replaces it in the response.
    digests: Option<([u8; 32], [u8; 32])>,
}

impl AsyncRead for CorruptingStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for CorruptingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut bytes = bytes.to_vec();
        if let Some((real, claimed)) = self.digests
            && let Some(at) = bytes
                .windows(real.len())
                .take(FIRST_BLOCK_END.saturating_sub(self.sent))
                .position(|window| window == real)
        {
            bytes[at..at + claimed.len()].copy_from_slice(&claimed);
        }
        let rest_of_first_block = FIRST_BLOCK_END.saturating_sub(self.sent);
        if let Some(pace) = &mut self.pace {
            if rest_of_first_block == 0 {
                ready!(pace.poll_tick(cx));
            }
            bytes.truncate(rest_of_first_block.max(1024));
        }
        if let Some(byte) = self.bytes_until_corruption.and_then(|offset| bytes.get_mut(offset)) {
            *byte ^= 1;
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, &bytes);
        if let Poll::Ready(Ok(written)) = &written {
            self.sent += written;
            // Count down to the byte to corrupt. The counter becomes `None` after that byte, so later bytes are sent
            // unchanged.
            self.bytes_until_corruption = self.bytes_until_corruption.and_then(|count| count.checked_sub(*written));
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
