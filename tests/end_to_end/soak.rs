//! A short soak test: three nodes with small caches serve concurrent clients while faults overlap.
//!
//! A seed fixes the content, the requests and the faults. The run consists of rounds. In a round, faults begin and end
//! after given numbers of client sessions, never after a time. No request or download carries over into the next
//! round, so a fault can only excuse a failure in its own round. Thread timing still differs between runs.
//!
//! `IMIRROR_SOAK=SEED` selects another seed, and `IMIRROR_SOAK=SEED,ROUNDS` also selects another length.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Mutex, RwLock, mpsc};

use imirror_tests::http::{Connection, Response};
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, flip_byte, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::{pseudo_random_bytes, sha256_hex};

use super::site::{configure_site_node, live_node_count};

const NODE_COUNT: usize = 3;
const MIRROR_COUNT: usize = 2;
const CLIENT_COUNT: usize = 6;
const DEFAULT_SEED: u64 = 1;
const DEFAULT_ROUNDS: usize = 8;
const SESSIONS_PER_ROUND: usize = 24;
const PACKAGES_PER_SESSION: usize = 4;

/// The number of packages in the first version of the test repository. Together they are larger than a node's cache.
const INITIAL_PACKAGE_COUNT: usize = 24;
const PACKAGES_PER_GENERATION: usize = 2;
const CACHE_SIZE: &str = "2MiB";

const RELEASE_PATH: &str = "/d/dists/stable/InRelease";

#[test]
#[ignore = "needs user namespaces"]
fn overlapping_faults_cause_no_wrong_bytes_and_no_unexplained_failures() {
    let setting = std::env::var("IMIRROR_SOAK").unwrap_or_default();
    let mut numbers = setting.split_terminator(',').map(|word| word.parse::<u64>().expect("SEED or SEED,ROUNDS"));
    let seed = numbers.next().unwrap_or(DEFAULT_SEED);
    let rounds = numbers.next().map_or(DEFAULT_ROUNDS, |rounds| rounds as usize);

    let mut random = Random(seed);
    let upstream = MirroredRepository::start(&mut random);
    let mut site = Site::start(&upstream);
    site.wait_for_newest_metadata(&upstream);
    let (mut requests, mut excused) = (0, 0);
    for number in 0..rounds {
        let round = FaultRound::plan(number, &mut random);
        let outcomes = round.play(&mut site, &upstream, &mut random);
        site.wait_for_site_and_purge_downloads();
        let (harmless, violations): (Vec<_>, Vec<_>) = (outcomes.iter())
            .filter(|outcome| outcome.verdict != ResponseVerdict::Correct)
            .partition(|outcome| round.faults.iter().any(|fault| fault.explains_failure(outcome)));
        assert!(violations.is_empty(), "seed {seed}, round {number}, {:?}: {violations:#?}", round.faults);
        requests += outcomes.len();
        excused += harmless.len();
    }
    site.wait_for_newest_metadata(&upstream);
    for node in &site.nodes {
        assert!(!node.log().contains("panicked"), "seed {seed}: a task panicked");
    }
    println!("seed {seed}: {requests} requests in {rounds} rounds, {excused} excused failures");
    assert!(excused * 2 < requests, "most requests must succeed, or the run proves nothing");
}

/// A SplitMix64 generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

/// A fault of the node or mirror with the given index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The node is killed, and restarted when the fault ends.
    Kill(usize),
    /// The node is killed, and a bit flips in some of its objects. A running node needs up to a second to notice that
    /// an open file has changed, so flipping bits while it runs would make the verdict depend on time.
    FlipBits(usize),
    FullDisk(usize),
    /// Packages are purged from the whole site through this node.
    Purge(usize),
    /// The mirror cuts the next transfer of each file in the middle.
    Cut(usize),
    /// The mirror responds with 503.
    Busy(usize),
    /// Packages from the mirror arrive with a flipped bit and an unchanged ETag and date. This affects only the
    /// packages of the first repository version, because a node cannot detect damage until it has read the package's
    /// checksum.
    Damage(usize),
}

impl Fault {
    /// Returns whether this injected fault is an acceptable reason for a request's bad outcome. Faults of other nodes,
    /// disk faults and purges are never acceptable reasons.
    fn explains_failure(self, outcome: &RequestOutcome) -> bool {
        let has_failed = matches!(outcome.verdict, ResponseVerdict::Failed | ResponseVerdict::Interrupted);
        match self {
            Self::Kill(node) | Self::FlipBits(node) => node == outcome.node && has_failed,
            Self::Cut(mirror) | Self::Busy(mirror) => mirror == outcome.mirror && has_failed,
            Self::Damage(_) if !outcome.is_base_package => false,
            // The result must be no worse than what the client would get directly from its mirror.
            Self::Damage(mirror) if mirror == outcome.mirror => outcome.verdict != ResponseVerdict::WrongBytes,
            // Damage at one mirror can also affect clients of other mirrors, because they share one download whose
            // checksum is known only at its end. The node then interrupts the responses, but may already have sent a
            // requested range.
            Self::Damage(_) => matches!(outcome.verdict, ResponseVerdict::Interrupted | ResponseVerdict::DamagedRange),
            Self::FullDisk(_) | Self::Purge(_) => false,
        }
    }
}

enum Step {
    Session(ClientSession),
    Publish,
    Begin(Fault),
    End(Fault),
}

struct FaultRound {
    faults: Vec<Fault>,
    steps: Vec<Step>,
}

impl FaultRound {
    /// Plans a round with a fault of a mirror, a full disk, a purge and, in every other round, a killed node. The
    /// kinds rotate, so that four rounds contain every kind.
    fn plan(number: usize, random: &mut Random) -> Self {
        let victim = random.below(NODE_COUNT);
        let mut faults = vec![
            [Fault::Cut, Fault::Busy, Fault::Damage][number % 3](random.below(MIRROR_COUNT)),
            Fault::FullDisk(random.below(NODE_COUNT)),
            Fault::Purge((victim + 1) % NODE_COUNT),
        ];
        if number % 2 == 1 {
            faults.push([Fault::Kill, Fault::FlipBits][number / 2 % 2](victim));
        }
        let mut steps: Vec<Step> =
            (0..SESSIONS_PER_ROUND).map(|_| Step::Session(ClientSession::plan(random))).collect();
        for _ in 0..2 {
            steps.insert(random.below(steps.len()), Step::Publish);
        }
        // Every fault begins in the first half of the round and ends in the second half, so all of them overlap.
        let mut second_half = steps.split_off(steps.len() / 2);
        for fault in &faults {
            steps.insert(random.below(steps.len()), Step::Begin(*fault));
            second_half.insert(random.below(second_half.len()), Step::End(*fault));
        }
        steps.append(&mut second_half);
        Self { faults, steps }
    }

    /// Runs the steps in order. A session starts as soon as a client is idle, and continues during the next steps.
    fn play(&self, site: &mut Site, upstream: &MirroredRepository, random: &mut Random) -> Vec<RequestOutcome> {
        let addresses = site.addresses.clone();
        let (sender, receiver) = mpsc::sync_channel::<&ClientSession>(0);
        let receiver = Mutex::new(receiver);
        let next_session = || receiver.lock().unwrap().recv().ok();
        let client = || -> Vec<RequestOutcome> {
            std::iter::from_fn(next_session).flat_map(|session| session.run(&addresses, upstream)).collect()
        };
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENT_COUNT).map(|_| scope.spawn(client)).collect();
            for step in &self.steps {
                match *step {
                    Step::Session(ref session) => sender.send(session).unwrap(),
                    Step::Publish => upstream.publish(PACKAGES_PER_GENERATION, random),
                    Step::Begin(Fault::Kill(node)) => site.nodes[node].kill(),
                    Step::Begin(Fault::FlipBits(node)) => site.kill_and_flip_bits(node),
                    Step::End(Fault::Kill(node) | Fault::FlipBits(node)) => site.nodes[node].run(),
                    Step::Begin(Fault::FullDisk(node)) => site.fill_disk(node),
                    Step::End(Fault::FullDisk(node)) => std::fs::remove_file(site.disk_filler_path(node)).unwrap(),
                    Step::Begin(Fault::Purge(node)) | Step::End(Fault::Purge(node)) => {
                        site.purge(node, upstream, random);
                    }
                    Step::Begin(fault @ (Fault::Cut(mirror) | Fault::Busy(mirror) | Fault::Damage(mirror))) => {
                        upstream.set_fault(mirror, Some(fault));
                    }
                    Step::End(Fault::Cut(mirror) | Fault::Busy(mirror) | Fault::Damage(mirror)) => {
                        upstream.set_fault(mirror, None);
                    }
                }
            }
            drop(sender);
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
        })
    }
}

struct Site {
    nodes: Vec<Node>,
    addresses: Vec<SocketAddr>,
}

impl Site {
    /// Starts the nodes, each with its cache on a small file system of its own.
    fn start(upstream: &MirroredRepository) -> Self {
        let addresses: Vec<_> = (0..NODE_COUNT).map(|_| reserve_loopback_port()).collect();
        let mirrors: Vec<_> = upstream.mirrors.iter().map(Origin::address).collect();
        let start = |index| {
            let node = configure_site_node(index, &addresses, &mirrors, "")
                .with_env_var("IMIRROR_CACHE_SIZE", CACHE_SIZE)
                .with_env_var("IMIRROR_MEMORY_SIZE", "256KiB");
            let namespace = Namespace::new();
            namespace.mount_tmpfs(&node.dir().join("cache"), "size=32m");
            let mut node = node.in_mount_namespace(namespace);
            node.run();
            node
        };
        let site = Self { nodes: (0..NODE_COUNT).map(start).collect(), addresses };
        site.wait_for_site_and_purge_downloads();
        site
    }

    /// Waits until all nodes see each other, and purges the files that are still being downloaded.
    ///
    /// A download can continue for half a minute after its clients have disconnected, and can contain bytes from a
    /// faulty mirror. The purge prevents requests of the next test round from sharing that download.
    fn wait_for_site_and_purge_downloads(&self) {
        for node in &self.nodes {
            node.wait_for(|| live_node_count(node) == NODE_COUNT);
            for download in node.status()["flights"].as_array().unwrap() {
                node.command(&["purge", download["url"].as_str().unwrap()]).output().unwrap();
            }
        }
    }

    /// Waits until every node serves the newest repository version for every mirror, and has parsed its package index.
    fn wait_for_newest_metadata(&self, upstream: &MirroredRepository) {
        let repository = upstream.repository.read().unwrap();
        let newest = repository.generations.last().unwrap();
        for node in &self.nodes {
            for mirror in &upstream.mirrors {
                for file in [&newest.release, &newest.index] {
                    let get = || node.get_with_headers(&mirror.url(&file.path), &["Cache-Control: max-age=0"]);
                    node.wait_for(|| get().body == *file.page.body);
                }
            }
            node.wait_for(|| {
                let status = node.status();
                (0..MIRROR_COUNT).all(|mirror| status["repos"][mirror]["roots"][0]["packages"] == newest.packages)
            });
        }
    }

    fn kill_and_flip_bits(&mut self, node: usize) {
        self.nodes[node].kill();
        for object in self.nodes[node].cached_object_paths().iter().step_by(2) {
            // A kill can leave an empty file behind.
            if let len @ 1.. = object.metadata().unwrap().len() {
                flip_byte(object, len / 2);
            }
        }
    }

    fn disk_filler_path(&self, node: usize) -> PathBuf {
        self.nodes[node].namespace().path(&self.nodes[node].dir().join("cache/filler"))
    }

    fn fill_disk(&self, node: usize) {
        let error = std::io::copy(&mut std::io::repeat(0), &mut File::create(self.disk_filler_path(node)).unwrap())
            .unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    }

    fn purge(&self, node: usize, upstream: &MirroredRepository, random: &mut Random) {
        let repository = upstream.repository.read().unwrap();
        let package =
            &repository.packages[ClientSession::choose_package(random.below(1 << 16), repository.packages.len())];
        let url = upstream.mirrors[random.below(MIRROR_COUNT)].url(&package.path);
        // The exit status is not checked: the package may not be cached, and a peer may be down.
        self.nodes[node].command(&["purge", &url]).output().unwrap();
    }
}

#[derive(Clone)]
struct PublishedFile {
    path: String,
    page: Page,
    /// The body that a mirror sends during `Fault::Damage`. Only the packages of the first repository version have one.
    damaged: Option<std::sync::Arc<Vec<u8>>>,
}

#[derive(Clone)]
struct Generation {
    release: PublishedFile,
    index: PublishedFile,
    /// The index lists this many packages, counted from the first one that was published.
    packages: usize,
}

/// A deb repository that only grows. Its indexes are fetched by hash, so every generation stays valid for ever.
#[derive(Default)]
struct Repository {
    packages: Vec<PublishedFile>,
    index: String,
    generations: Vec<Generation>,
    mirror_faults: [Option<Fault>; MIRROR_COUNT],
}

/// The repository and the mirrors that serve it.
struct MirroredRepository {
    repository: RwLock<Repository>,
    mirrors: [Origin; MIRROR_COUNT],
}

impl MirroredRepository {
    fn start(random: &mut Random) -> Self {
        let upstream = Self { repository: RwLock::default(), mirrors: std::array::from_fn(|_| Origin::start()) };
        upstream.publish(INITIAL_PACKAGE_COUNT, random);
        upstream
    }

    /// Publishes a generation with `count` more packages on all mirrors.
    fn publish(&self, count: usize, random: &mut Random) {
        let mut repository = self.repository.write().unwrap();
        let minute = repository.generations.len();
        let date = format!("Sat, 01 Nov 2025 {:02}:{:02}:00", minute / 60, minute % 60);
        let file = |path, body| PublishedFile {
            path,
            page: Page::new(body).with_last_modified(&format!("{date} GMT")),
            damaged: None,
        };
        for _ in 0..count {
            let number = repository.packages.len();
            // Vary the size: the node serves small packages from memory, and verifies large ones in several 64 KiB
            // blocks.
            let len = 1000 + random.below([10_000, 100_000, 600_000][number % 3]);
            let body = pseudo_random_bytes(random.below(usize::MAX) as u64, len);
            let name = format!("pool/p{number}_1_amd64.deb");
            repository.index += &format!(
                "Package: p{number}\nVersion: 1\nArchitecture: amd64\nFilename: {name}\nSize: {len}\nSHA256: {}\n\n",
                sha256_hex(&body)
            );
            let damaged = (number < INITIAL_PACKAGE_COUNT).then(|| {
                let mut damaged = body.clone();
                damaged[len / 2] ^= 1;
                damaged.into()
            });
            repository.packages.push(PublishedFile { damaged, ..file(format!("/d/{name}"), body) });
        }
        let index = repository.index.clone().into_bytes();
        let (digest, len) = (sha256_hex(&index), index.len());
        let release = format!(
            "Suite: stable\nDate: {date} UTC\nAcquire-By-Hash: yes\nSHA256:\n {digest} {len} main/binary-amd64/Packages\n"
        );
        let generation = Generation {
            release: file(RELEASE_PATH.into(), release.into_bytes()),
            index: file(format!("/d/dists/stable/main/binary-amd64/by-hash/SHA256/{digest}"), index),
            packages: repository.packages.len(),
        };
        repository.generations.push(generation);
        (0..MIRROR_COUNT).for_each(|mirror| self.upload_to_mirror(&repository, mirror));
    }

    fn set_fault(&self, mirror: usize, fault: Option<Fault>) {
        let mut repository = self.repository.write().unwrap();
        repository.mirror_faults[mirror] = fault;
        self.upload_to_mirror(&repository, mirror);
    }

    /// Puts all files on a mirror, with the mirror's current fault. `InRelease` comes last, as on a real mirror.
    fn upload_to_mirror(&self, repository: &Repository, mirror: usize) {
        let origin = &self.mirrors[mirror];
        let indexes = repository.generations.iter().map(|generation| &generation.index);
        let release = repository.generations.last().map(|generation| &generation.release);
        for file in repository.packages.iter().chain(indexes).chain(release) {
            let page = file.page.clone();
            let page = match (repository.mirror_faults[mirror], &file.damaged) {
                (Some(Fault::Cut(_)), _) => page.with_misbehaviour(Misbehaviour::CutAt(
                    file.page.body.len() / 2,
                    origin.requests(&file.path).len() + 1,
                )),
                (Some(Fault::Busy(_)), _) => page.with_misbehaviour(Misbehaviour::Status(503)),
                (Some(Fault::Damage(_)), Some(damaged)) => Page { body: damaged.clone(), ..page },
                _ => page,
            };
            origin.put(&file.path, page);
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestStyle {
    Plain,
    /// Sends `Cache-Control: max-age=0`, as apt does for metadata.
    Revalidate,
    NoCache,
    /// Requests the middle third of the file.
    Range,
    /// Closes the connection after the first bytes of the body.
    HangUp,
}

/// One run of a package manager: it requests `InRelease`, the package index and some packages.
struct ClientSession {
    node: usize,
    mirror: usize,
    /// The packages to request, each with its request style. A random number is mapped to a package once the session
    /// knows which metadata generation it has received.
    packages: [(usize, RequestStyle); PACKAGES_PER_SESSION],
}

impl ClientSession {
    fn plan(random: &mut Random) -> Self {
        let styles = [
            RequestStyle::Plain,
            RequestStyle::Plain,
            RequestStyle::Plain,
            RequestStyle::NoCache,
            RequestStyle::Range,
            RequestStyle::HangUp,
        ];
        Self {
            node: random.below(NODE_COUNT),
            mirror: random.below(MIRROR_COUNT),
            packages: std::array::from_fn(|_| (random.below(1 << 16), styles[random.below(styles.len())])),
        }
    }

    /// Selects one of `count` packages. Half of the choices go to the newest three, so that clients share downloads.
    fn choose_package(number: usize, count: usize) -> usize {
        if number.is_multiple_of(2) { count - 1 - number / 2 % 3 } else { number / 2 % count }
    }

    fn run(&self, nodes: &[SocketAddr], upstream: &MirroredRepository) -> Vec<RequestOutcome> {
        let mut client = Client { node: nodes[self.node], mirror: &upstream.mirrors[self.mirror], connection: None };
        let response = client.get(RELEASE_PATH, RequestStyle::Revalidate, 0..0);
        // Any metadata generation is acceptable here, because a node serves stale metadata while upstream is slow. The
        // test checks separately that the nodes catch up.
        let generation = {
            let repository = upstream.repository.read().unwrap();
            let body = response.as_ref().map_or(&[][..], |response| &response.body);
            let mut newest_first = repository.generations.iter().rev();
            let served = newest_first.find(|generation| generation.release.page.body.starts_with(body));
            served.unwrap_or(&repository.generations[0]).clone()
        };
        let mut outcomes = vec![self.judge_response(&generation.release, RequestStyle::Revalidate, response)];
        let packages = self.packages.map(|(number, style)| {
            (
                upstream.repository.read().unwrap().packages[Self::choose_package(number, generation.packages)].clone(),
                style,
            )
        });
        for (file, style) in [(generation.index, RequestStyle::Plain)].into_iter().chain(packages) {
            // A package manager does not request packages without valid metadata.
            if outcomes.iter().take(2).any(|outcome| outcome.verdict != ResponseVerdict::Correct) {
                break;
            }
            outcomes.push(self.judge_response(&file, style, client.get(&file.path, style, middle_third_range(&file))));
        }
        outcomes
    }

    fn judge_response(&self, file: &PublishedFile, style: RequestStyle, response: Option<Response>) -> RequestOutcome {
        RequestOutcome {
            verdict: response
                .as_ref()
                .map_or(ResponseVerdict::Failed, |response| ResponseVerdict::from_response(file, style, response)),
            node: self.node,
            mirror: self.mirror,
            is_base_package: file.damaged.is_some(),
            description: match response {
                Some(Response { status, headers, body, .. }) => {
                    format!("{} {style:?}: {status}, {} bytes, {headers:?}", file.path, body.len())
                }
                None => format!("{} {style:?}: no response", file.path),
            },
        }
    }
}

fn middle_third_range(file: &PublishedFile) -> Range<usize> {
    file.page.body.len() / 3..file.page.body.len() * 2 / 3
}

/// An HTTP client that reuses its connection to the node until a response is incomplete or an error.
struct Client<'a> {
    node: SocketAddr,
    mirror: &'a Origin,
    connection: Option<(TcpStream, Connection)>,
}

impl Client<'_> {
    /// Returns `None` if no response headers arrive. `range` is only used with `RequestStyle::Range`.
    fn get(&mut self, path: &str, style: RequestStyle, range: Range<usize>) -> Option<Response> {
        let (mut writer, mut reader) = self.connection.take().or_else(|| {
            let stream = TcpStream::connect(self.node).ok()?;
            Some((stream.try_clone().unwrap(), Connection::from_stream(stream)))
        })?;
        let header = match style {
            RequestStyle::Plain | RequestStyle::HangUp => String::new(),
            RequestStyle::Revalidate => "Cache-Control: max-age=0\r\n".into(),
            RequestStyle::NoCache => "Cache-Control: no-cache\r\n".into(),
            RequestStyle::Range => format!("Range: bytes={}-{}\r\n", range.start, range.end - 1),
        };
        let request =
            format!("GET {} HTTP/1.1\r\nHost: {}\r\n{header}\r\n", self.mirror.url(path), self.mirror.address());
        std::io::Write::write_all(&mut writer, request.as_bytes()).ok()?;
        if style == RequestStyle::HangUp {
            let (status, headers) = reader.read_head()?;
            let body = if status == 200 { reader.read(100) } else { Vec::new() };
            return Some(Response { status, headers, body, complete: false });
        }
        let response = reader.read_response(false)?;
        if response.complete && response.status < 300 && response.header("connection") != Some("close") {
            self.connection = Some((writer, reader));
        }
        Some(response)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseVerdict {
    Correct,
    /// There was no response, or one with an error status.
    Failed,
    /// The body ended early, which a client notices.
    Interrupted,
    /// The response is complete and is exactly what a mirror sends during `Fault::Damage`.
    DamagedFile,
    DamagedRange,
    /// The response has bytes that no mirror has ever sent for this URL. No injected fault makes this acceptable.
    WrongBytes,
}

impl ResponseVerdict {
    fn from_response(file: &PublishedFile, style: RequestStyle, response: &Response) -> Self {
        let (range, damaged) = match response.status {
            200 => (0..file.page.body.len(), Self::DamagedFile),
            206 if style == RequestStyle::Range => (middle_third_range(file), Self::DamagedRange),
            _ => return Self::Failed,
        };
        let matches = |content: &[u8]| match response.complete {
            true => content[range.clone()] == response.body,
            false => content[range.clone()].starts_with(&response.body),
        };
        let is_intact = matches(&file.page.body);
        if !is_intact && !file.damaged.as_ref().is_some_and(|damaged| matches(damaged)) {
            Self::WrongBytes
        } else if !response.complete && style != RequestStyle::HangUp {
            Self::Interrupted
        } else if is_intact {
            Self::Correct
        } else {
            damaged
        }
    }
}

struct RequestOutcome {
    verdict: ResponseVerdict,
    node: usize,
    mirror: usize,
    is_base_package: bool,
    description: String,
}

impl std::fmt::Debug for RequestOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} at node {} for mirror {}: {}", self.verdict, self.node, self.mirror, self.description)
    }
}
