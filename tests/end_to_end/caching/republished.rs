//! Tests real clients that install through two nodes while a repository is continuously republished. One of the two
//! mirrors lags. The indexes have digests in their names and are published first, so no client is allowed to fail.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use imirror_tests::metadata::{packages_paragraph, primary_xml, release_file};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::{apt_command, dnf_command};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::site::start_site_for_origins;
use imirror_tests::{find_files, pseudo_random_bytes, run_command, sha256_hex};
use tempfile::TempDir;

/// The clients run for at least this long. They continue until each has received `GENERATIONS_PER_CLIENT_MIN` metadata
/// generations.
const TEST_DURATION_MIN: Duration = Duration::from_secs(60);
const GENERATIONS_PER_CLIENT_MIN: usize = 5;

/// The interval at which the test publishes a new version (generation) of the repository.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(1500);

/// The mirrors delete the packages of a repository version after this many newer versions, once no client uses that
/// version any more.
const REPOSITORY_VERSIONS_KEPT: u64 = 6;

const PACKAGE_NAMES: [&str; 3] = ["im-a", "im-b", "im-c"];

/// Returns the content of a package in the given generation.
fn package_content(name: &str, generation: u64) -> Vec<u8> {
    pseudo_random_bytes(generation * 7 + name.bytes().map(u64::from).sum::<u64>(), 30_000)
}

fn package_file_name(name: &str, generation: u64, extension: &str) -> String {
    match extension {
        "deb" => format!("{name}_{generation}_amd64.deb"),
        _ => format!("{name}-{generation}-1.noarch.rpm"),
    }
}

/// The files of one generation: packages, package indexes and top-level metadata.
struct RepositoryVersion {
    packages: Vec<(String, Vec<u8>)>,
    indexes: Vec<(String, Vec<u8>)>,
    top_level: Vec<(String, Vec<u8>)>,
}

fn packages_of_generation(generation: u64, extension: &str, dir: &str) -> Vec<(String, Vec<u8>)> {
    let package = |name: &&str| {
        (format!("{dir}/{}", package_file_name(name, generation, extension)), package_content(name, generation))
    };
    PACKAGE_NAMES.iter().map(package).collect()
}

fn build_deb_repository(number: u64, key: &SigningKey) -> RepositoryVersion {
    let packages = packages_of_generation(number, "deb", "/d/pool");
    let index: String = packages.iter().map(|(path, body)| packages_paragraph(&path[3..], body, "")).collect();
    let date = run_command(Command::new("date").args(["-u", "-R", "-d", &format!("2025-11-01 +{number} minutes")]));
    let date = date.trim().trim_end_matches("+0000");
    let fields = "Origin: test\nSuite: stable\nCodename: stable\nComponents: main\nArchitectures: amd64";
    let release = release_file(&format!("{fields}\nAcquire-By-Hash: yes\nDate: {date}UTC\n"), &index);
    let path = format!("/d/dists/stable/main/binary-amd64/by-hash/SHA256/{}", sha256_hex(index.as_bytes()));
    RepositoryVersion {
        packages,
        indexes: vec![(path, index.into_bytes())],
        top_level: vec![("/d/dists/stable/InRelease".into(), key.clear_sign(&release))],
    }
}

fn build_rpm_repository(number: u64, _: &SigningKey) -> RepositoryVersion {
    let packages = packages_of_generation(number, "rpm", "/r/Packages");
    let index = primary_xml(&Vec::from_iter(packages.iter().map(|(path, body)| (&path[3..], body))));
    let sha = sha256_hex(index.as_bytes());
    let path = format!("repodata/{sha}-primary.xml");
    let repomd = format!(
        r#"<?xml version="1.0"?><repomd xmlns="http://linux.duke.edu/metadata/repo"><revision>{number}</revision><data type="primary"><checksum type="sha256">{sha}</checksum><open-checksum type="sha256">{sha}</open-checksum><location href="{path}"/><timestamp>{number}</timestamp><size>{0}</size><open-size>{0}</open-size></data></repomd>"#,
        index.len()
    );
    RepositoryVersion {
        packages,
        indexes: vec![(format!("/r/{path}"), index.into_bytes())],
        top_level: vec![("/r/repodata/repomd.xml".into(), repomd.into_bytes())],
    }
}

fn publish_files(origin: &Origin, files: &[(String, Vec<u8>)], number: u64) {
    let date = format!("Sat, 01 Nov 2025 {:02}:{:02}:00 GMT", number / 60, number % 60);
    for (path, body) in files {
        origin.put(path, Page::new(body.clone()).with_last_modified(&date));
    }
}

/// The repository versions (generations) that a client has received so far.
#[derive(Default)]
struct ReceivedGenerations {
    /// The number of distinct generations received.
    distinct_count: AtomicUsize,
    latest: AtomicU64,
}

/// Publishes generations on two mirrors until the test ends. The second mirror lags by up to one generation.
fn publish_generations_continuously(
    origins: &[Origin; 2],
    build_version: fn(u64, &SigningKey) -> RepositoryVersion,
    key: &SigningKey,
    extension: &str,
    is_over: &AtomicBool,
    clients: &[ReceivedGenerations],
) {
    let dir = if extension == "deb" { "/d/pool" } else { "/r/Packages" };
    let mut lagging: Option<(RepositoryVersion, u64)> = None;
    let mut oldest = 1;
    for number in 2.. {
        if is_over.load(Ordering::SeqCst) {
            return;
        }
        let generation = build_version(number, key);
        let pause = || std::thread::sleep(PUBLISH_INTERVAL / 4);
        publish_files(&origins[0], &generation.packages, number);
        publish_files(&origins[0], &generation.indexes, number);
        pause();
        publish_files(&origins[0], &generation.top_level, number);
        pause();
        if let Some((old, number)) = lagging.take() {
            publish_files(&origins[1], &old.packages, number);
            publish_files(&origins[1], &old.indexes, number);
            pause();
            publish_files(&origins[1], &old.top_level, number);
            pause();
        }
        // Keep packages that a client may still need, because the node cannot serve an uncached file that no mirror
        // has.
        let needed = clients.iter().map(|client| client.latest.load(Ordering::SeqCst)).min().unwrap();
        while oldest < needed && oldest + REPOSITORY_VERSIONS_KEPT <= number {
            for origin in origins {
                PACKAGE_NAMES
                    .iter()
                    .for_each(|name| origin.remove(&format!("{dir}/{}", package_file_name(name, oldest, extension))));
            }
            oldest += 1;
        }
        lagging = Some((generation, number));
    }
}

/// Runs a client repeatedly and returns the generations that it received, in order.
fn run_client_repeatedly(
    is_over: &AtomicBool,
    progress: &ReceivedGenerations,
    run_client: impl Fn() -> Vec<(String, Vec<u8>)>,
) -> Vec<u64> {
    let mut received = Vec::new();
    while !is_over.load(Ordering::SeqCst) {
        let files = run_client();
        assert_eq!(files.len(), PACKAGE_NAMES.len());
        let mut generations = BTreeSet::new();
        for (name, bytes) in files {
            let stem = name.replace("-1.noarch.rpm", "").replace("_amd64.deb", "");
            let (package, number) = stem.rsplit_once(['_', '-']).unwrap();
            let number: u64 = number.parse().unwrap();
            assert_eq!(sha256_hex(&bytes), sha256_hex(&package_content(package, number)), "{name}");
            generations.insert(number);
        }
        assert_eq!(generations.len(), 1, "the packages come from several generations: {generations:?}");
        progress.latest.fetch_max(*generations.last().unwrap(), Ordering::SeqCst);
        received.extend(generations);
        progress.distinct_count.store(received.iter().collect::<BTreeSet<_>>().len(), Ordering::SeqCst);
    }
    received
}

fn downloaded_files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let files: Vec<PathBuf> = find_files(dir, ".deb").into_iter().chain(find_files(dir, ".rpm")).collect();
    let read = |path: &PathBuf| {
        let bytes = std::fs::read(path).unwrap();
        std::fs::remove_file(path).unwrap();
        (path.file_name().unwrap().to_str().unwrap().to_owned(), bytes)
    };
    files.iter().map(read).collect()
}

fn run_clients_while_republishing(
    extension: &str,
    build_version: fn(u64, &SigningKey) -> RepositoryVersion,
    run_client: impl Fn(&str, &Origin, &Path, &SigningKey) -> Vec<(String, Vec<u8>)> + Sync,
) {
    let key = SigningKey::new();
    let origins = [Origin::start(), Origin::start()];
    for origin in &origins {
        let RepositoryVersion { packages, indexes, top_level } = build_version(1, &key);
        [packages, indexes, top_level].iter().for_each(|files| publish_files(origin, files, 1));
    }
    let site = start_site_for_origins(2, &[origins[0].address(), origins[1].address()]);
    let is_over = AtomicBool::new(false);
    let progress = [(); 4].map(|()| ReceivedGenerations::default());
    let received: Vec<Vec<u64>> = std::thread::scope(|scope| {
        let key = &key;
        let origins = &origins;
        let is_over = &is_over;
        let progress = &progress;
        let publisher = scope
            .spawn(move || publish_generations_continuously(origins, build_version, key, extension, is_over, progress));
        let assignments = [(0, 0), (1, 0), (0, 1), (1, 1)].into_iter().zip(progress);
        let clients: Vec<_> = assignments
            .map(|((node, mirror), progress)| {
                let node = site[node].address();
                let run_client = &run_client;
                scope.spawn(move || {
                    let dir = TempDir::new().unwrap();
                    run_client_repeatedly(is_over, progress, || run_client(&node, &origins[mirror], dir.path(), key))
                })
            })
            .collect();
        let end = Instant::now() + TEST_DURATION_MIN;
        let has_enough_generations =
            || progress.iter().all(|client| client.distinct_count.load(Ordering::SeqCst) >= GENERATIONS_PER_CLIENT_MIN);
        // The loop also ends if a client fails.
        while (Instant::now() < end || !has_enough_generations()) && clients.iter().all(|client| !client.is_finished())
        {
            std::thread::sleep(Duration::from_millis(100));
        }
        is_over.store(true, Ordering::SeqCst);
        publisher.join().unwrap();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    for generations in &received {
        assert!(generations.is_sorted(), "a client got an older generation after a newer one: {received:?}");
    }
}

#[test]
#[ignore = "needs apt and gpg"]
fn apt_never_fails_while_a_repository_is_republished() {
    run_clients_while_republishing("deb", build_deb_repository, |node, origin, dir, key| {
        let sources = format!(
            "deb [arch=amd64 signed-by={}] {} stable main\n",
            key.public_key_path().display(),
            origin.url("/d")
        );
        let proxy = format!("http://{node}");
        run_command(apt_command(&sources, &proxy, dir).arg("update").args(["-o", "APT::Update::Error-Mode=any"]));
        run_command(apt_command(&sources, &proxy, dir).arg("download").args(PACKAGE_NAMES));
        downloaded_files(dir)
    });
}

#[test]
#[ignore = "needs root, dnf and gpg"]
fn dnf_never_fails_while_a_repository_is_republished() {
    run_clients_while_republishing("rpm", build_rpm_repository, |node, origin, dir, _| {
        let lines = format!("baseurl={}\nproxy=http://{node}\n", origin.url("/r"));
        run_command(dnf_command(&lines, dir).args(["--refresh", "install", "--downloadonly"]).args(PACKAGE_NAMES));
        downloaded_files(&dir.join("cache"))
    });
}
