use std::collections::BTreeMap;

use tempfile::TempDir;

use super::*;
use crate::config::{AllowedDestination, CacheSize, Freshness, FreshnessWindow, NonRepositoryContentPolicy};
use crate::store;
use crate::upstream::ListenAddress;

/// Creates the shared components of a standalone node that caches in `dir` and may connect to loopback servers.
pub(crate) fn components_caching_in(dir: &TempDir, clock: &Clock) -> SharedComponents {
    let (dir, size) = (dir.path().to_owned(), CacheSize::Bytes(64 << 20));
    let store = store::StoreOptions { dir, size, memory_size: 1 << 20, open_files: 100, clock: clock.clone() };
    let allow = vec![AllowedDestination { net: "127.0.0.1/32".parse().unwrap(), port: None }];
    let config = config::Upstream {
        proxy: None,
        no_proxy: Vec::new(),
        allow,
        hosts: Vec::new(),
        uplink: true,
        through_peers: config::ThroughPeers::Repositories,
        connections_per_host: 8,
        http2: true,
        rate_limit: None,
    };
    let upstreams = UpstreamClient::new(&config, ListenAddress { port: 1, addresses: Vec::new() }, clock.clone());
    let freshness = Freshness {
        metadata: FreshnessWindow::Revalidate,
        package: FreshnessWindow::Revalidate,
        other: NonRepositoryContentPolicy::Pass,
    };
    let repos = Arc::new(KnownRepositories::new(&BTreeMap::new()).unwrap());
    let options = FetchOptions {
        name: "lab1".into(),
        freshness,
        repos,
        generations: Arc::default(),
        copy_rate: None,
        trusts_peers: true,
    };
    let store = Store::open(store).unwrap();
    SharedComponents::new(options, store, upstreams, Site::standalone(), Telemetry::new(None), clock.clone()).unwrap()
}
