//! A deb repository that keeps publishing packages, and its two mirrors.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

use imirror_tests::metadata::{packages_paragraph, release_file};
use imirror_tests::netns::Host;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::{pseudo_random_bytes, sha256_hex};

use super::faults::MirrorFault;
use super::random::Random;

pub(super) const MIRROR_COUNT: usize = 2;
pub(super) const RELEASE_PATH: &str = "/d/dists/stable/InRelease";

/// The number of packages that every version of the package index lists.
const BASE_PACKAGE_COUNT: usize = 300;

/// The index lists only this many of the packages that are published during the run, so that it does not keep growing.
const RECENT_PACKAGES_MAX: usize = 24;
const PACKAGES_PER_GENERATION: usize = 4;

/// A burst has as many packages as the index can list, which is more than a node has threads for writing.
pub(super) const PACKAGES_PER_BURST: usize = RECENT_PACKAGES_MAX - PACKAGES_PER_GENERATION;
const DIRECTORY_COUNT: usize = 10;
const POPULAR_PACKAGE_COUNT: usize = 40;

/// The size of each of the unlisted packages with which the caches are filled at the start.
const OLD_VERSION_BYTES: u64 = 1 << 19;

pub(super) struct PublishedFile {
    pub(super) path: String,
    pub(super) page: Page,
    /// The body that a mirror sends during [`MirrorFault::Damage`]. Only the packages that exist from the start of
    /// the run are ever damaged.
    pub(super) damaged: Option<Arc<Vec<u8>>>,
}

/// One version of the repository. Its index is fetched by hash and no file is ever removed, so it stays valid.
pub(super) struct Generation {
    pub(super) release: Arc<PublishedFile>,
    pub(super) index: Arc<PublishedFile>,
    /// The listed packages, oldest first.
    packages: Vec<Arc<PublishedFile>>,
}

/// Selects a package before it is known which generation the client will get.
#[derive(Clone, Copy)]
pub(super) enum PackageChoice {
    FromOldest(usize),
    FromNewest(usize),
    /// One of the large packages that the newest generation has added.
    NewLarge(usize),
}

impl PackageChoice {
    /// Prefers popular packages, which are hits, and new ones, whose downloads the clients share.
    pub(super) fn random(random: &mut Random) -> Self {
        match random.below(20) {
            0 => Self::FromOldest(random.below(BASE_PACKAGE_COUNT + RECENT_PACKAGES_MAX)),
            1 => Self::FromNewest(random.below(PACKAGES_PER_GENERATION)),
            _ => Self::FromOldest(random.below(POPULAR_PACKAGE_COUNT)),
        }
    }
}

impl Generation {
    pub(super) fn package(&self, choice: PackageChoice) -> &PublishedFile {
        &self.packages[match choice {
            PackageChoice::FromOldest(number) => number % self.packages.len(),
            PackageChoice::FromNewest(number) => self.packages.len() - 1 - number,
            PackageChoice::NewLarge(number) => self.packages.len() - 1 - PACKAGES_PER_GENERATION - number,
        }]
    }
}

#[derive(Default)]
struct Repository {
    files: HashMap<String, Arc<PublishedFile>>,
    /// The listed packages, each with its paragraph of the index.
    packages: Vec<(Arc<PublishedFile>, String)>,
    generations: Vec<Arc<Generation>>,
    /// Each mirror's fault, and the paths whose transfers it has cut since the fault began.
    faults: [(Option<MirrorFault>, HashSet<String>); MIRROR_COUNT],
}

impl Repository {
    /// Returns the date of the next generation, without a time zone.
    fn next_date(&self) -> String {
        let second = self.generations.len();
        format!("Sat, 01 Nov 2025 {:02}:{:02}:{:02}", second / 3600, second / 60 % 60, second % 60)
    }

    fn add_file(&mut self, path: String, body: Vec<u8>, can_be_damaged: bool) -> Arc<PublishedFile> {
        let damaged = can_be_damaged.then(|| {
            let mut damaged = body.clone();
            damaged[body.len() / 2] ^= 1;
            damaged.into()
        });
        let page = Page::new(body).with_last_modified(&format!("{} GMT", self.next_date()));
        let file = Arc::new(PublishedFile { path: path.clone(), page, damaged });
        self.files.insert(path, file.clone());
        file
    }

    fn add_package(&mut self, len: usize, random: &mut Random) {
        let number = self.files.len();
        let body = pseudo_random_bytes(random.below(usize::MAX) as u64, len);
        let name = format!("pool/{}/p{number}_1_amd64.deb", number % DIRECTORY_COUNT);
        let paragraph = packages_paragraph(&name, &body, "");
        let file = self.add_file(format!("/d/{name}"), body, number < BASE_PACKAGE_COUNT);
        self.packages.push((file, paragraph));
        if self.packages.len() > BASE_PACKAGE_COUNT + RECENT_PACKAGES_MAX {
            self.packages.remove(BASE_PACKAGE_COUNT);
        }
    }

    fn publish(&mut self, package_count: usize, random: &mut Random) {
        for _ in 0..package_count {
            let len_max = if random.below(8) == 0 { 400_000 } else { 30_000 };
            self.add_package(300 + random.below(len_max), random);
        }
        let (packages, index): (Vec<_>, String) = self.packages.iter().cloned().unzip();
        let date = self.next_date();
        let digest = sha256_hex(index.as_bytes());
        let release = release_file(&format!("Suite: stable\nDate: {date} UTC\nAcquire-By-Hash: yes\n"), &index);
        let index =
            self.add_file(format!("/d/dists/stable/main/binary-amd64/by-hash/SHA256/{digest}"), index.into(), false);
        let release = self.add_file(RELEASE_PATH.into(), release.into(), false);
        self.generations.push(Arc::new(Generation { release, index, packages }));
    }

    fn respond(&mut self, mirror: usize, path: &str) -> Page {
        let Some(file) = self.files.get(path) else { return Page::new(Vec::new()).with_status(404) };
        let page = file.page.clone();
        let (fault, cut_paths) = &mut self.faults[mirror];
        match (fault, &file.damaged) {
            (Some(MirrorFault::Cut), _) if cut_paths.insert(path.into()) => {
                page.with_misbehaviour(Misbehaviour::CutAt(file.page.body.len() / 2, usize::MAX))
            }
            (Some(MirrorFault::Busy), _) => page.with_misbehaviour(Misbehaviour::Status(503)),
            (Some(MirrorFault::Damage), Some(damaged)) => Page { body: damaged.clone(), ..page },
            _ => page,
        }
    }
}

pub(super) struct Upstream {
    repository: Arc<Mutex<Repository>>,
    pub(super) mirrors: [Origin; MIRROR_COUNT],
}

impl Upstream {
    pub(super) fn start(host: &Host, random: &mut Random) -> Self {
        let repository = Arc::new(Mutex::new(Repository::default()));
        repository.lock().unwrap().publish(BASE_PACKAGE_COUNT, random);
        let mirrors = std::array::from_fn(|mirror| {
            let listener = host.listen();
            // Connections inherit the option, without which each small response waits for a delayed acknowledgement.
            rustix::net::sockopt::set_tcp_nodelay(&listener, true).unwrap();
            let origin = Origin::start_on(listener);
            let repository = repository.clone();
            origin.stop_recording();
            origin.set_handler(move |request| repository.lock().unwrap().respond(mirror, &request.path));
            origin
        });
        Self { repository, mirrors }
    }

    /// Publishes a generation with a few more packages on all mirrors.
    pub(super) fn publish(&self, large_package_count: usize, random: &mut Random) {
        let mut repository = self.repository.lock().unwrap();
        for _ in 0..large_package_count {
            repository.add_package(1_100_000 + random.below(2_000_000), random);
        }
        repository.publish(PACKAGES_PER_GENERATION, random);
    }

    /// Adds `mebibytes` of packages that no index lists, and returns their URLs. They count as replaced once a node
    /// gets the index.
    pub(super) fn add_old_versions(&self, mebibytes: u64) -> Vec<String> {
        let mut repository = self.repository.lock().unwrap();
        let add = |_| {
            let path = format!("/d/pool/old/p{}_0_amd64.deb", repository.files.len());
            let mut body = vec![0; OLD_VERSION_BYTES as usize];
            body[..path.len()].copy_from_slice(path.as_bytes());
            self.mirrors[0].url(&repository.add_file(path, body, false).path)
        };
        (0..(mebibytes << 20) / OLD_VERSION_BYTES).map(add).collect()
    }

    pub(super) fn set_fault(&self, mirror: usize, fault: Option<MirrorFault>) {
        self.repository.lock().unwrap().faults[mirror] = (fault, HashSet::new());
    }

    /// Returns the newest generation whose `InRelease` begins with `release`, or else the first generation.
    pub(super) fn generation_for(&self, release: &[u8]) -> Arc<Generation> {
        let generations = &self.repository.lock().unwrap().generations;
        generations.iter().rfind(|it| it.release.page.body.starts_with(release)).unwrap_or(&generations[0]).clone()
    }

    pub(super) fn newest_generation(&self) -> Arc<Generation> {
        self.generation_for(&[])
    }

    pub(super) fn random_directory_url(&self, random: &mut Random) -> String {
        self.mirrors[random.below(MIRROR_COUNT)].url(&format!("/d/pool/{}/", random.below(DIRECTORY_COUNT)))
    }

    pub(super) fn random_package_url(&self, random: &mut Random) -> String {
        let mirror = &self.mirrors[random.below(MIRROR_COUNT)];
        mirror.url(&self.newest_generation().package(PackageChoice::random(random)).path)
    }
}
