//! A faulty site member for tests. It is built from the node's own components and changes one byte of the content that
//! it sends.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{HeaderMap, StatusCode};
use imirror::cluster::discovery::DiscoveryOptions;
use imirror::cluster::identity::Identity;
use imirror::cluster::links::PeerStream;
use imirror::cluster::site::{LoadAndCacheUsage, NodeSettings, PeerPurgeRequest, Site, SiteCallbacks};
use imirror::config::{self, CacheSize, Freshness, FreshnessWindow, NonRepositoryContentPolicy};
use imirror::content::{KeyHash, Url};
use imirror::family::ContentClass;
use imirror::fetch::{self, Fetcher, SharedComponents};
use imirror::os::clock::Clock;
use imirror::repository::KnownRepositories;
use imirror::server::peer::{PeerTransferService, TransferLimits};
use imirror::store::{CachedResponseHead, NewObjectMetadata, Store, StoreOptions};
use imirror::telemetry::Telemetry;
use imirror::upstream::{ListenAddress, UpstreamClient};
use imirror_protocol::NodeId;
use imirror_protocol::token::Token;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Builder, Runtime};

/// A faulty peer that remains a member of the site until it is dropped.
pub(super) struct CorruptPeer {
    _runtime: Runtime,
    _dir: TempDir,
}

impl CorruptPeer {
    /// Starts a peer that holds `content` under `url` and corrupts the byte at `corrupt_offset` of its response.
    pub(super) fn start(
        token: &str,
        listen: SocketAddr,
        seed: &str,
        url: &str,
        content: &[u8],
        corrupt_offset: usize,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let identity = Identity::load(dir.path(), &Token::parse(token).unwrap()).unwrap();
            let clock = Clock::system();
            let profile = NodeSettings { name: "liar".into(), zone: None, listen, copies_max: 1 };
            let site = Site::open(&identity, profile, &clock);
            let cache = dir.path().join("cache");
            let size = CacheSize::Bytes(1 << 30);
            let options =
                StoreOptions { dir: cache, size, memory_size: 1 << 20, open_files: 100, clock: clock.clone() };
            let store = Store::open(options).unwrap();
            let url = Url::parse(url).unwrap();
            let key = url.key_hash();
            store_object(&store, url, content);
            let upstream = config::Upstream {
                proxy: None,
                no_proxy: Vec::new(),
                allow: Vec::new(),
                connections_per_host: 8,
                rate_limit: None,
            };
            let upstreams =
                UpstreamClient::new(&upstream, ListenAddress { port: 1, addresses: Vec::new() }, clock.clone());
            let telemetry = Telemetry::new(None);
            let freshness = Freshness {
                metadata: FreshnessWindow::Revalidate,
                package: FreshnessWindow::Revalidate,
                other: NonRepositoryContentPolicy::Pass,
            };
            let repos = Arc::new(KnownRepositories::new(&BTreeMap::new()).unwrap());
            let generations = Arc::default();
            let options = fetch::FetchOptions { name: "liar".into(), freshness, repos, generations, copy_rate: None };
            let services =
                SharedComponents::new(options, store, upstreams, site.clone(), telemetry.clone(), clock.clone());
            let fetcher = Fetcher::new(services.unwrap());
            let service = PeerTransferService::new(fetcher, telemetry, clock, TransferLimits::default());
            let discovery = DiscoveryOptions {
                seeds: vec![seed.to_owned()],
                remembered_file: dir.path().join("peers"),
                mdns: false,
            };
            site.start(Arc::new(CorruptingHost { service, corrupt_offset }), discovery);
            site.set_key_cached(&key, true);
        });
        Self { _runtime: runtime, _dir: dir }
    }
}

fn store_object(store: &Store, url: Url, content: &[u8]) {
    let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
    let (key, total) = (url.key_hash(), Some(content.len() as u64));
    let plan =
        NewObjectMetadata { url, key, class: ContentClass::Package, head, total, digest: None, confirmed_at: None };
    let partial = store.begin_download(plan).unwrap();
    partial.write_at(0, content).unwrap();
    partial.finish_and_verify_hashes(content.len() as u64).unwrap();
    partial.commit_to_cache().unwrap();
}

struct CorruptingHost {
    service: PeerTransferService,
    corrupt_offset: usize,
}

impl SiteCallbacks for CorruptingHost {
    fn serve(&self, peer: NodeId, stream: PeerStream) -> BoxFuture<'static, ()> {
        let (service, bytes_until_corruption) = (self.service.clone(), Some(self.corrupt_offset));
        Box::pin(async move {
            let mut corrupting = CorruptingStream { stream, bytes_until_corruption };
            service.serve(peer, &mut corrupting).await;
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

    fn report(&self, _: String) -> BoxFuture<'static, Option<String>> {
        Box::pin(async { None })
    }
}

struct CorruptingStream {
    stream: PeerStream,
    /// The number of bytes to send before the corrupted one.
    bytes_until_corruption: Option<usize>,
}

impl AsyncRead for CorruptingStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for CorruptingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut bytes = bytes.to_vec();
        if let Some(byte) = self.bytes_until_corruption.and_then(|offset| bytes.get_mut(offset)) {
            *byte ^= 1;
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, &bytes);
        if let Poll::Ready(Ok(written)) = &written {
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
