use std::collections::BTreeMap;

use tempfile::TempDir;

use super::*;
use crate::config::{AllowedDestination, CacheSize, Freshness, FreshnessWindow, NonRepositoryContentPolicy};
use crate::rules::access::AccessRules;
use crate::store;
use crate::upstream::{ClientId, ListenAddress, Parallelism, UnadmittedRequester};

/// Creates the shared components of a standalone node that caches in `dir` and may connect to loopback servers.
pub(crate) fn components_caching_in(dir: &TempDir, clock: &Clock) -> SharedComponents {
    let dir = dir.path().to_owned();
    let size = CacheSize::Bytes(64 << 20);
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
    let upstreams = UpstreamClient::new(
        &config,
        ListenAddress { port: 1, addresses: Vec::new() },
        clock.clone(),
        AccessRules::for_tests(),
    );
    let freshness = Freshness {
        metadata: FreshnessWindow::Revalidate,
        package: FreshnessWindow::Revalidate,
        other: NonRepositoryContentPolicy::Pass,
        always_serve_stale: false,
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

#[tokio::test(start_paused = true)]
async fn fetch_of_an_uncached_file_waits_until_its_client_leaves() {
    let dir = tempfile::tempdir().unwrap();
    let fetcher = Fetcher::new(components_caching_in(&dir, &Clock::system()));
    let components = fetcher.components();
    let ten_minutes = std::time::Duration::from_secs(600);
    for file in ["1.0/lib-1.0.pom", "maven-metadata.xml"] {
        let url = Url::parse(&format!("http://example.org/org/lib/{file}")).unwrap();
        let expected = classify_url(&url).expected_content();
        let fetch =
            components.new_fetch(components.options.repos.resolve(&url), expected, crate::rules::FetchPurpose::Client);
        let request = fetch.upstream_request(http::Method::GET, &url, &components.hops);
        assert!(request.waits_for_clients, "{file}");

        let client = UnadmittedRequester::for_client(ClientId::Address([192, 0, 2, 1].into()), Parallelism::Unchanged);
        let presence = client.presence();
        client.join(&fetch.requester);
        let wait = || tokio::time::timeout(ten_minutes, request.requester.wait_until_clients_have_left());
        assert!(wait().await.is_err());
        drop(presence);
        assert!(wait().await.is_ok());
    }
}
