//! Measures each stage of a cache hit, without a connection: `cargo bench -p imirror --bench hit_path`.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::LazyLock;
use std::time::Duration;

use divan::{Bencher, black_box};
use http::header::{HOST, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use imirror::cluster::site::Site;
use imirror::config::{self, CacheSize, FreshnessWindow};
use imirror::content::{KeyHash, Url};
use imirror::family::{cache_key_url, classify_url};
use imirror::fetch::{FetchComponents, NodeHandles};
use imirror::os::clock::Clock;
use imirror::proxy::{ClientConnection, ClientRequest, Proxy, ProxyResponse, RequestLineRef, ResponseContent, range};
use imirror::rules::ranges::{RequestedRanges, parse_range_header};
use imirror::snapshots::RepositorySnapshots;
use imirror::store::{self, CachedResponseHead, NewObjectMetadata, Store, WritePurpose};
use imirror::telemetry::{AccessLog, AccessRecord, Outcome, RequestedContentKind, Telemetry};
use imirror::upstream::Routes;
use tokio::runtime::{Builder, Runtime};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    divan::main();
}

/// The sizes of the benchmark objects, in bytes: one that is held in memory, one that fits in a single 64 KiB block
/// (the unit in which the cache verifies content), and one that is memory-mapped.
const OBJECT_SIZES: [u64; 3] = [4 * 1024, 20 * 1024, 1024 * 1024];

/// A node without an HTTP server, with one cached object of each size.
struct BenchNode {
    runtime: Runtime,
    proxy: Proxy,
    store: Store,
    routes: Arc<Routes>,
    clock: Clock,
    dir: tempfile::TempDir,
}

static CLIENT: LazyLock<ClientConnection> =
    LazyLock::new(|| ClientConnection::for_new_connection([192, 0, 2, 1].into()));
static NODE: LazyLock<BenchNode> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let temp_dir = tempfile::tempdir().unwrap();
    let clock = Clock::system();
    let dir = temp_dir.path().to_owned();
    let size = CacheSize::Bytes(1 << 30);
    let options = store::StoreOptions { dir, size, memory_size: 64 << 20, open_files: 1000, clock: clock.clone() };
    let store = Store::open(options).unwrap();
    let in_runtime = runtime.enter();
    let mut handles = NodeHandles::for_tests("lab1", store, Site::standalone(), clock.clone(), Vec::new()).unwrap();
    drop(in_runtime);
    handles.options.freshness.package = FreshnessWindow::Immutable;
    let fetch = FetchComponents::new(&handles);
    let proxy = Proxy::new(&handles, &fetch, RepositorySnapshots::new(&handles, &fetch, None));
    let node =
        BenchNode { runtime, proxy, store: handles.store, routes: handles.upstream.routes, clock, dir: temp_dir };
    for size in OBJECT_SIZES {
        node.cache_object(size);
        // The fast path can serve an object only after the full request handler has served it once.
        node.respond(size);
        assert!(node.fast_path_hit(size).is_some());
    }
    node
});

impl BenchNode {
    fn cache_object(&self, size: u64) {
        let url = url(size);
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("content-type", "application/vnd.debian.binary-package"),
            ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT"),
            ("etag", "\"5f1418ec91b80\""),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let head = CachedResponseHead { status: StatusCode::OK, headers };
        let class = classify_url(&url).class;
        let metadata = NewObjectMetadata {
            key: url.key_hash(),
            url,
            class,
            head,
            total: Some(size),
            digest: None,
            confirmed_at: None,
        };
        self.runtime.block_on(async {
            let partial = self.store.begin_download(metadata, WritePurpose::Needed).unwrap();
            partial.append(&vec![7; size as usize]).unwrap();
            partial.finish_and_verify_hashes(size).unwrap();
            partial.commit_to_cache().unwrap();
        });
    }

    /// Serves the object of this size through the full request handler (the normal path).
    fn respond(&self, size: u64) -> ProxyResponse {
        let url = url(size);
        let (method, uri, headers) = request(size);
        let line = RequestLineRef::from_request(&method, &uri, &headers).map(RequestLineRef::to_owned_request_line);
        let client_request = ClientRequest {
            stated_digest: None,
            needs_new_confirmation: false,
            requester: self.routes.requester_for_node(&url, &url),
            method,
            key: cache_key_url(&url),
            sources: vec![url.clone()],
            names_mirror: true,
            url,
            headers,
            line,
            client: None,
        };
        self.runtime.block_on(self.proxy.handle(client_request, None))
    }

    /// Serves the object of this size through the fast path, a shortcut for repeated hits that skips the full request
    /// handler.
    fn fast_path_hit(&self, size: u64) -> Option<ProxyResponse> {
        let (method, uri, headers) = request(size);
        let line = RequestLineRef::from_request(&method, &uri, &headers)?;
        self.proxy.fast_path().find_hit(line, *CLIENT, self.clock.now()).map(|hit| hit.response())
    }

    fn key(&self, size: u64) -> KeyHash {
        cache_key_url(&url(size)).key_hash()
    }
}

fn url_text(size: u64) -> String {
    format!("http://example.org/debian/pool/main/p/package/package_{size}-1_amd64.deb")
}

fn url(size: u64) -> Url {
    Url::parse(&url_text(size)).unwrap()
}

fn request(size: u64) -> (Method, Uri, HeaderMap) {
    let mut headers = HeaderMap::new();
    headers.insert(HOST, HeaderValue::from_static("example.org"));
    headers.insert("user-agent", HeaderValue::from_static("Debian APT-HTTP/1.3 (2.6.1)"));
    (Method::GET, url_text(size).parse().unwrap(), headers)
}

#[divan::bench(args = OBJECT_SIZES)]
fn fast_path_lookup_and_response(bencher: Bencher<'_, '_>, size: u64) {
    let node = &*NODE;
    let (method, uri, headers) = request(size);
    bencher.bench(|| {
        let line = RequestLineRef::from_request(black_box(&method), &uri, &headers).unwrap();
        let now = node.clock.now();
        let hit = node.proxy.fast_path().find_hit(line, *CLIENT, now).unwrap();
        node.proxy.fast_path().record_hit_statistics(&hit, now);
        let response = hit.response();
        assert!(matches!(response.content, ResponseContent::Stored(..)));
        response
    });
}

/// Measures a cache hit through the whole fast path, excluding the connection.
#[divan::bench(args = OBJECT_SIZES)]
fn plain_hit_on_the_fast_path(bencher: Bencher<'_, '_>, size: u64) {
    let node = &*NODE;
    let agent = "Debian APT-HTTP/1.3 (2.6.1)";
    let text = format!("GET {} HTTP/1.1\r\nHost: example.org\r\nUser-Agent: {agent}\r\n\r\n", url_text(size));
    bencher.bench(|| {
        let mut headers = [httparse::EMPTY_HEADER; 16];
        let mut request = httparse::Request::new(&mut headers);
        assert!(request.parse(black_box(text.as_bytes())).unwrap().is_complete());
        let headers = request.headers.iter().map(|header| (header.name, header.value));
        let line = RequestLineRef::from_parts(request.method.unwrap(), request.path.unwrap(), headers).unwrap();
        let now = node.clock.now();
        let hit = node.proxy.fast_path().find_hit(line, *CLIENT, now).unwrap();
        assert!(hit.hot.blob.locate_verified_bytes(&(0..size), now).is_some());
        node.proxy.fast_path().record_hit_statistics(&hit, now);
        hit
    });
}

#[divan::bench(args = OBJECT_SIZES)]
fn hit_on_the_normal_path(bencher: Bencher<'_, '_>, size: u64) {
    let node = &*NODE;
    bencher.bench(|| {
        let response = node.respond(black_box(size));
        assert!(matches!(response.outcome, Outcome::Hit | Outcome::MemoryHit));
        response
    });
}

#[divan::bench]
fn range_request_on_the_normal_path(bencher: Bencher<'_, '_>) {
    let node = &*NODE;
    let size = OBJECT_SIZES[2];
    bencher.bench(|| {
        let (method, _, mut headers) = request(size);
        headers.insert(RANGE, HeaderValue::from_static("bytes=1000-1999"));
        let url = url(size);
        let client_request = ClientRequest {
            stated_digest: None,
            needs_new_confirmation: false,
            requester: node.routes.requester_for_node(&url, &url),
            method,
            key: cache_key_url(&url),
            sources: vec![url.clone()],
            names_mirror: true,
            url,
            headers,
            line: None,
            client: None,
        };
        let response = node.runtime.block_on(node.proxy.handle(client_request, None));
        assert_eq!(response.status, StatusCode::PARTIAL_CONTENT);
        response
    });
}

#[divan::bench]
fn parse_classify_and_hash_url() -> (Url, KeyHash) {
    let url = Url::parse(black_box("http://example.org/debian/pool/main/p/package/package_1.0-1_amd64.deb")).unwrap();
    black_box(classify_url(&url));
    let key = cache_key_url(&url);
    let hash = key.key_hash();
    (key, hash)
}

#[divan::bench]
fn look_up_open_object(bencher: Bencher<'_, '_>) {
    let store = &NODE.store;
    let key = NODE.key(OBJECT_SIZES[1]);
    bencher.bench(|| store.lookup_open_object(black_box(&key)).unwrap());
}

/// Measures the lookup of a key that is not in the cache. The lookup misses the open objects in memory and then
/// searches the cache index, which includes a round trip to a blocking thread.
#[divan::bench]
fn look_up_absent_key(bencher: Bencher<'_, '_>) {
    let node = &*NODE;
    let absent = KeyHash([0x55; 16]);
    bencher.bench(|| node.runtime.block_on(node.store.lookup(black_box(absent))).unwrap());
}

#[divan::bench(args = OBJECT_SIZES)]
fn read_bytes_of_an_open_object(bencher: Bencher<'_, '_>, size: u64) {
    let hot = NODE.store.lookup_open_object(&NODE.key(size)).unwrap();
    bencher.bench(|| hot.blob.try_read_bytes(black_box(0..size), NODE.clock.now()).unwrap());
}

#[divan::bench(args = [1, 16, 256])]
fn select_ranges(bencher: Bencher<'_, '_>, count: u64) {
    let specs: Vec<_> = (0..count).map(|i| format!("{}-{}", i * 4000, i * 4000 + 999)).collect();
    let header = format!("bytes={}", specs.join(","));
    bencher.bench(|| match parse_range_header(black_box(&header), OBJECT_SIZES[2]) {
        RequestedRanges::Several(ranges) => {
            range::multipart_body(&ranges, OBJECT_SIZES[2], Some("application/zip"), b"seed")
                .unwrap()
                .1
                .remaining_bytes()
        }
        RequestedRanges::One(range) => Some(range.end - range.start),
        other => panic!("{other:?}"),
    });
}

#[divan::bench(args = [false, true])]
fn count_and_log_a_request(bencher: Bencher<'_, '_>, with_access_log: bool) {
    let path = NODE.dir.path().join("access.log");
    let log = with_access_log.then(|| AccessLog::open(config::AccessLogFormat::Squid, &path).unwrap().unwrap());
    let telemetry = Telemetry::new(log);
    let record = AccessRecord {
        finished: NODE.clock.now(),
        elapsed: Duration::from_micros(150),
        client: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7)),
        method: "GET",
        url: "http://example.org/debian/pool/main/p/package/package_1.0-1_amd64.deb",
        status: 200,
        bytes: OBJECT_SIZES[1],
        outcome: Outcome::Hit,
        subject: RequestedContentKind::Package,
        from: None,
        content_type: Some("application/vnd.debian.binary-package"),
        user_agent: Some("Debian APT-HTTP/1.3 (2.6.1)"),
        referer: None,
        aborted: false,
        fault: None,
    };
    bencher.bench(|| {
        let record = black_box(&record);
        telemetry.count_request(record.outcome, record.subject, record.aborted, record.fault);
        if let Some(log) = telemetry.access_log() {
            log.write(record);
        }
    });
}
