//! Compares the cost of a transfer between two nodes with that of a raw stream on the same connection.
//!
//! `cargo bench -p imirror --bench peer_path -- [MIB] [ROUNDS]` starts a second process that serves an object of MIB
//! mebibytes (default 1024) over loopback. CPU time is measured per process. The benchmark then compares the latency of
//! fetching a small object with that of a raw round trip and of a local cache hit.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods)] // Benchmarks measure the real clock.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use http::{HeaderMap, StatusCode};
use imirror::cluster::endpoint;
use imirror::cluster::identity::{Identity, TLS_SERVER_NAME};
use imirror::cluster::site::Site;
use imirror::cluster::transfer::{
    KnownContentHashes, ObjectRequest, PeerResponse, TransferTimeouts, send_object_request,
};
use imirror::config::{CacheSize, Role};
use imirror::content::Url;
use imirror::family::ContentClass;
use imirror::fetch::{FetchComponents, NodeHandles};
use imirror::os::clock::Clock;
use imirror::server::peer::{PeerTransferService, TransferLimits, TransferOutcome};
use imirror::store::{CachedResponseHead, NewObjectMetadata, Store, StoreOptions, WritePurpose};
use imirror_protocol::token::Token;
use imirror_protocol::transfer::RequestedPart;
use imirror_protocol::{Key, NodeId};
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Join, join};
use tokio::runtime::Runtime;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Stream = Join<RecvStream, SendStream>;

/// The first byte of a stream selects what the server sends back.
const STREAM_KIND_RAW: u8 = 0;
const STREAM_KIND_OBJECT: u8 = 1;
const STREAM_KIND_CPU_TIME: u8 = 2;

/// The size of the small object, in bytes.
const SMALL_OBJECT_BYTES: u64 = 4096;

/// How many times the small object is requested.
const REQUEST_COUNT: usize = 2000;

/// The size of each read and write on a raw stream, in bytes.
const CHUNK_BYTES: usize = 256 * 1024;

const SERVER_MODE_ARGUMENT: &str = "serve";

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let dir = tempfile::tempdir().unwrap();
    if arguments.first().is_some_and(|first| first == SERVER_MODE_ARGUMENT) {
        return serve(dir.path(), arguments[1].parse().unwrap());
    }
    let number = |index: usize, default: u64| arguments.get(index).map_or(default, |text| text.parse().unwrap());
    let size = number(0, 1024) << 20;
    let rounds = number(1, 5);
    let binary = std::env::current_exe().unwrap();
    let mut command = Command::new(binary);
    command.args([SERVER_MODE_ARGUMENT, &size.to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut address = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut address).unwrap();
    runtime().block_on(measure(dir.path(), address.trim().parse().unwrap(), size, rounds));
    // The child exits when its standard input closes.
    drop(child.stdin.take());
    child.wait().unwrap();
}

async fn measure(dir: &Path, server: SocketAddr, size: u64, rounds: u64) {
    let connection = open_endpoint(dir).connect(server, TLS_SERVER_NAME).unwrap().await.unwrap();
    println!("{} MiB over loopback, with mutual TLS; round 0 is a warm-up", size >> 20);
    for round in 0..=rounds {
        for kind in [STREAM_KIND_RAW, STREAM_KIND_OBJECT] {
            let receiver_cpu = cpu_time();
            let sender_cpu = server_cpu_time(&connection).await;
            let start = Instant::now();
            match kind {
                STREAM_KIND_RAW => receive_raw(&connection, size).await,
                _ => receive_object(&connection, size).await,
            }
            let seconds = start.elapsed().as_secs_f64();
            let receiver_cpu = cpu_time() - receiver_cpu;
            let sender_cpu = server_cpu_time(&connection).await - sender_cpu;
            let gb = size as f64 / 1e9;
            println!(
                "{round} {:8} {:.2} GB/s; CPU seconds per GB: {:.2} to send, {:.2} to receive",
                if kind == STREAM_KIND_RAW { "raw" } else { "transfer" },
                gb / seconds,
                sender_cpu.as_secs_f64() / gb,
                receiver_cpu.as_secs_f64() / gb
            );
        }
    }
    measure_small_object_latency(dir, &connection).await;
    connection.close(0u32.into(), b"");
}

async fn measure_small_object_latency(dir: &Path, connection: &Connection) {
    let (store, _) = create_store(dir, SMALL_OBJECT_BYTES);
    let mut raw = Vec::new();
    let mut peer = Vec::new();
    let mut local = Vec::new();
    for _ in 0..REQUEST_COUNT {
        let start = Instant::now();
        server_cpu_time(connection).await;
        raw.push(start.elapsed());
        let start = Instant::now();
        receive_object(connection, SMALL_OBJECT_BYTES).await;
        peer.push(start.elapsed());
        let start = Instant::now();
        let entry = store.lookup(url(SMALL_OBJECT_BYTES).key_hash()).await.unwrap().unwrap();
        let bytes = store.open_blob(&entry).await.unwrap().read_bytes(0..SMALL_OBJECT_BYTES).await.unwrap();
        local.push(start.elapsed());
        assert_eq!(bytes.len() as u64, SMALL_OBJECT_BYTES);
    }
    for (name, mut times) in [("raw round trip", raw), ("peer hit", peer), ("local cache hit", local)] {
        times.sort_unstable();
        println!("{name:16} {:?} (p50), {:?} (p99)", times[REQUEST_COUNT / 2], times[REQUEST_COUNT * 99 / 100]);
    }
}

async fn open_stream(connection: &Connection, kind: u8) -> Stream {
    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(&[kind]).await.unwrap();
    join(receive, send)
}

async fn receive_raw(connection: &Connection, size: u64) {
    let mut stream = open_stream(connection, STREAM_KIND_RAW).await;
    let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
    let mut received = 0;
    while stream.read_buf(&mut buffer).await.unwrap() > 0 {
        received += buffer.len() as u64;
        buffer.clear();
    }
    assert_eq!(received, size);
}

async fn receive_object(connection: &Connection, size: u64) {
    let request = ObjectRequest {
        key: Key(url(size).key_hash().0),
        known_content: KnownContentHashes::Nothing,
        want: RequestedPart::Content,
        spans: Vec::new(),
        delegation: None,
    };
    let timeout = TransferTimeouts {
        first_byte: Duration::from_secs(60),
        stall: Duration::from_secs(60),
        ..TransferTimeouts::default()
    };
    let reply =
        send_object_request(NodeId([1; 16]), open_stream(connection, STREAM_KIND_OBJECT).await, &request, timeout)
            .await
            .unwrap();
    let PeerResponse::Finished(mut incoming) = reply else { panic!("{reply:?}") };
    let mut received = 0;
    while let Some((_, bytes)) = incoming.next_chunk().await.unwrap() {
        received += bytes.len() as u64;
    }
    assert_eq!(received, size);
}

async fn server_cpu_time(connection: &Connection) -> Duration {
    Duration::from_nanos(open_stream(connection, STREAM_KIND_CPU_TIME).await.read_u64().await.unwrap())
}

/// Runs the node that sends objects to the measuring process.
fn serve(dir: &Path, size: u64) {
    runtime().block_on(async {
        let service = create_peer_service(dir, size);
        let endpoint = open_endpoint(dir);
        println!("{}", endpoint.local_addr().unwrap());
        let served = async {
            let connection = endpoint.accept().await.unwrap().accept().unwrap().await.unwrap();
            while let Ok((send, mut receive)) = connection.accept_bi().await {
                let service = service.clone();
                tokio::spawn(async move {
                    let kind = receive.read_u8().await.unwrap();
                    handle_stream(kind, join(receive, send), service, size).await;
                });
            }
        };
        let stdin_closed = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
        tokio::select! { () = served => {}, _ = stdin_closed => {} }
    });
}

async fn handle_stream(kind: u8, mut stream: Stream, service: PeerTransferService, size: u64) {
    match kind {
        STREAM_KIND_RAW => {
            let chunk = vec![7; CHUNK_BYTES];
            let mut left = size;
            while left > 0 {
                let length = left.min(CHUNK_BYTES as u64);
                stream.write_all(&chunk[..length as usize]).await.unwrap();
                left -= length;
            }
            stream.shutdown().await.unwrap();
        }
        STREAM_KIND_OBJECT => {
            assert_eq!(service.serve(NodeId([1; 16]), Role::Server, stream).await, TransferOutcome::Sent)
        }
        _ => stream.write_u64(cpu_time().as_nanos() as u64).await.unwrap(),
    }
}

fn create_peer_service(dir: &Path, size: u64) -> PeerTransferService {
    let (store, clock) = create_store(dir, size);
    store_object_of_size(&store, SMALL_OBJECT_BYTES);
    let node = NodeHandles::for_tests("lab1", store, Site::standalone(), clock, Vec::new()).unwrap();
    PeerTransferService::new(&node, &FetchComponents::new(&node), TransferLimits::default())
}

/// Creates a store that holds one object of `size` bytes.
fn create_store(directory: &Path, size: u64) -> (Store, Clock) {
    let clock = Clock::system();
    let dir = directory.join("cache");
    let cache_size = CacheSize::Bytes(4 * size + (1 << 30));
    let options = StoreOptions { dir, size: cache_size, memory_size: 16 << 20, open_files: 16, clock: clock.clone() };
    let store = Store::open(options).unwrap();
    store_object_of_size(&store, size);
    (store, clock)
}

fn store_object_of_size(store: &Store, size: u64) {
    let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
    let url = url(size);
    let total = Some(size);
    let key = url.key_hash();
    let metadata =
        NewObjectMetadata { url, key, class: ContentClass::Package, head, total, digest: None, confirmed_at: None };
    let partial = store.begin_download(metadata, WritePurpose::Needed).unwrap();
    let chunk: Vec<u8> = (0..1u32 << 20).map(|i| (i.wrapping_mul(0x9E37_79B9) >> 24) as u8).collect();
    for at in (0..size).step_by(chunk.len()) {
        partial.append(&chunk[..chunk.len().min((size - at) as usize)]).unwrap();
    }
    partial.hash_received_blocks().unwrap();
    partial.finish_and_verify_hashes(size).unwrap();
    partial.commit_to_cache().unwrap();
}

/// Returns the URL of the object that has this size.
fn url(size: u64) -> Url {
    Url::parse(&format!("http://example.org/{size}.iso")).unwrap()
}

fn open_endpoint(dir: &Path) -> Endpoint {
    let identity = Identity::load(dir, &Token::from_entropy([7; 20])).unwrap();
    endpoint::open_quic_endpoint(&identity, SocketAddr::from(([127, 0, 0, 1], 0)), &Arc::default()).unwrap()
}

/// Builds a multi-threaded runtime like the node's.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap()
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
