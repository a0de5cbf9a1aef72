//! Two tiny repositories in three editions, and mirrors that serve them in a given state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use imirror_tests::metadata::{http_date, packages_paragraph, pacman_database, primary_xml, release_file};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::{gzip, sha256_hex};

pub(super) const REPOSITORIES: [&str; 2] = ["core", "extra"];

/// pacman skips a host after three errors and dnf after four, so each repository has more packages than that.
pub(super) const PACKAGES_PER_REPOSITORY: usize = 5;

/// An edition is also the version of its packages, and the day of its publication.
pub(super) const OLD: u8 = 1;
pub(super) const LAGGING: u8 = 2;
pub(super) const CURRENT: u8 = 3;

/// The text in each package, which is followed by its repository, its edition and its name.
pub(super) const PACKAGE_MARK: &str = "package-of";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Current,
    Lagging,
    /// The mirror has the oldest edition, with which caches are filled.
    Old,
    Dead,
    /// The mirror responds to everything with 404.
    Empty,
    /// The mirror lacks the first repository.
    Partial,
    /// The mirror has metadata, but no packages.
    Bare,
    /// The mirror refuses the node, but serves the client.
    Shuns,
}

impl State {
    pub(super) fn edition(self) -> u8 {
        match self {
            Self::Old => OLD,
            Self::Lagging => LAGGING,
            _ => CURRENT,
        }
    }

    /// Returns whether the node can download this edition of a repository's packages.
    pub(super) fn supplies_node(self, repository: &str, edition: u8) -> bool {
        let has_repository = match self {
            Self::Current | Self::Lagging | Self::Old => true,
            Self::Partial => repository != REPOSITORIES[0],
            Self::Dead | Self::Empty | Self::Bare | Self::Shuns => false,
        };
        has_repository && self.edition() == edition
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Deb,
    Rpm,
    Arch,
}

/// Paths and contents, with the top-level metadata before the files that it lists.
type Files = Vec<(String, Vec<u8>)>;

pub(super) struct Publisher {
    pub(super) editions: BTreeMap<u8, Files>,
}

pub(super) fn package_names(repository: &str) -> impl Iterator<Item = String> {
    (0..PACKAGES_PER_REPOSITORY).map(move |number| format!("{repository}{number}"))
}

impl Publisher {
    pub(super) fn new(format: Format, key: &SigningKey) -> Self {
        let publish = |edition| {
            let files = REPOSITORIES.into_iter().flat_map(|repository| {
                let files = match format {
                    Format::Deb => deb_repository(repository, edition, key),
                    Format::Rpm => rpm_repository(repository, edition),
                    Format::Arch => arch_repository(repository, edition),
                };
                files.into_iter().map(move |(path, content)| (format!("/{repository}/{path}"), content))
            });
            (edition, files.collect())
        };
        Self { editions: [OLD, LAGGING, CURRENT].map(publish).into() }
    }
}

/// The package managers only download these packages, so each needs only its format's magic number. The padding
/// makes it longer than an error page, to which pacman applies the package's size as a limit.
fn packages(magic: &[u8], repository: &str, edition: u8, path_of: impl Fn(&str) -> String) -> Files {
    let mark = |name: &str| format!("\n{PACKAGE_MARK} {repository} {edition} {name}\n");
    let package = |name: String| (path_of(&name), [magic, mark(&name).as_bytes(), &[b'\n'; 2000]].concat());
    package_names(repository).map(package).collect()
}

fn deb_repository(repository: &str, edition: u8, key: &SigningKey) -> Files {
    let packages = packages(b"!<arch>", repository, edition, |name| format!("pool/{name}_{edition}_all.deb"));
    let index: String = packages.iter().map(|(path, content)| packages_paragraph(path, content, "")).collect();
    let fields = format!("Suite: stable\nDate: {} UTC\nArchitectures: amd64\nComponents: main\n", http_date(edition));
    let metadata = vec![
        ("dists/stable/InRelease".into(), key.clear_sign(&release_file(&fields, &index))),
        ("dists/stable/main/binary-amd64/Packages".into(), index.into()),
    ];
    [metadata, packages].concat()
}

fn rpm_repository(repository: &str, edition: u8) -> Files {
    let path_of = |name: &str| format!("Packages/{name}-{edition}-1.noarch.rpm");
    let packages = packages(b"\xed\xab\xee\xdb", repository, edition, path_of);
    let index = gzip(primary_xml(&packages).as_bytes());
    let digest = sha256_hex(&index);
    let index_path = format!("repodata/{digest}-primary.xml.gz");
    let time = 1_760_000_000 + u64::from(edition) * 86_400;
    let repomd = format!(
        "<?xml version=\"1.0\"?>\n<repomd xmlns='http://linux.duke.edu/metadata/repo'><revision>{time}</revision>\
         <data type='primary'><checksum type='sha256'>{digest}</checksum><location href='{index_path}'/>\
         <timestamp>{time}</timestamp><size>{}</size></data></repomd>\n",
        index.len()
    );
    [vec![("repodata/repomd.xml".into(), repomd.into()), (index_path, index)], packages].concat()
}

fn arch_repository(repository: &str, edition: u8) -> Files {
    let path_of = |name: &str| format!("{name}-{edition}-1-any.pkg.tar.zst");
    let packages = packages(b"\x28\xb5\x2f\xfd", repository, edition, path_of);
    [vec![(format!("{repository}.db"), pacman_database(&packages))], packages].concat()
}

pub(super) struct Mirror {
    pub(super) origin: Origin,
    state: Arc<Mutex<State>>,
    direct_downloads: Arc<AtomicUsize>,
}

impl Mirror {
    pub(super) fn start(publisher: Arc<Publisher>) -> Self {
        let origin = Origin::start();
        let mirror = Self { origin, state: Arc::new(Mutex::new(State::Current)), direct_downloads: Arc::default() };
        let state = mirror.state.clone();
        let direct_downloads = mirror.direct_downloads.clone();
        mirror.origin.set_handler(move |request| {
            let state = *state.lock().unwrap();
            let refusal = |status| Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(status));
            let is_from_node = request.headers.contains_key("via");
            if state == State::Shuns && is_from_node {
                return refusal(403);
            }

            let path = request.path.replace("/./", "/").replace("//", "/");
            let is_package = [".deb", ".rpm", ".zst"].iter().any(|suffix| path.ends_with(suffix));
            let is_missing = match state {
                State::Empty => true,
                State::Partial => path.starts_with(&format!("/{}/", REPOSITORIES[0])),
                State::Bare => is_package,
                _ => false,
            };
            let file = publisher.editions[&state.edition()].iter().find(|(other, _)| *other == path);
            let Some((_, content)) = file.filter(|_| !is_missing) else { return refusal(404) };
            if is_package && !is_from_node {
                direct_downloads.fetch_add(1, Ordering::Relaxed);
            }
            Page::new(content.clone()).with_last_modified(&format!("{} GMT", http_date(state.edition())))
        });
        mirror
    }

    pub(super) fn set_state(&self, state: State) {
        *self.state.lock().unwrap() = state;
        self.origin.set_down(state == State::Dead);
    }

    /// Returns how many packages have bypassed the node since the last call.
    pub(super) fn take_direct_downloads(&self) -> usize {
        self.direct_downloads.swap(0, Ordering::Relaxed)
    }
}
