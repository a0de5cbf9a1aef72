//! Two tiny repositories in three editions, and mirrors that serve them in a given state.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use imirror_tests::metadata::http_date;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::{run_command, sha256_hex};
use tempfile::TempDir;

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
fn package(magic: &[u8], repository: &str, edition: u8, name: &str) -> Vec<u8> {
    [magic, format!("\n{PACKAGE_MARK} {repository} {edition} {name}\n").as_bytes(), &[b'\n'; 2000]].concat()
}

fn deb_repository(repository: &str, edition: u8, key: &SigningKey) -> Files {
    let mut packages = Files::new();
    let mut index = String::new();
    for name in package_names(repository) {
        let path = format!("pool/{name}_{edition}_all.deb");
        let content = package(b"!<arch>", repository, edition, &name);
        index += &format!(
            "Package: {name}\nVersion: {edition}\nArchitecture: all\nFilename: {path}\nSize: {}\nSHA256: {}\n\n",
            content.len(),
            sha256_hex(&content)
        );
        packages.push((path, content));
    }

    let index_path = "main/binary-amd64/Packages";
    let release = format!(
        "Suite: stable\nDate: {} UTC\nArchitectures: amd64\nComponents: main\nSHA256:\n {} {} {index_path}\n",
        http_date(edition),
        sha256_hex(index.as_bytes()),
        index.len()
    );
    let metadata = vec![
        ("dists/stable/InRelease".into(), key.clear_sign(&release)),
        (format!("dists/stable/{index_path}"), index.into()),
    ];
    [metadata, packages].concat()
}

fn rpm_repository(repository: &str, edition: u8) -> Files {
    let mut packages = Files::new();
    let mut index =
        format!("<metadata xmlns='http://linux.duke.edu/metadata/common' packages='{PACKAGES_PER_REPOSITORY}'>");
    for name in package_names(repository) {
        let path = format!("Packages/{name}-{edition}-1.noarch.rpm");
        let content = package(b"\xed\xab\xee\xdb", repository, edition, &name);
        index += &format!(
            "<package type='rpm'><name>{name}</name><arch>noarch</arch><version epoch='0' ver='{edition}' rel='1'/>\
             <checksum type='sha256' pkgid='YES'>{}</checksum><size package='{}'/><location href='{path}'/></package>",
            sha256_hex(&content),
            content.len()
        );
        packages.push((path, content));
    }
    index += "</metadata>";

    let index = pack(&[("primary.xml".into(), index)], "gzip -n <primary.xml");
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
    let mut packages = Files::new();
    let mut descriptions = Vec::new();
    for name in package_names(repository) {
        let path = format!("{name}-{edition}-1-any.pkg.tar.zst");
        let content = package(b"\x28\xb5\x2f\xfd", repository, edition, &name);
        let description = format!(
            "%FILENAME%\n{path}\n\n%NAME%\n{name}\n\n%VERSION%\n{edition}-1\n\n%CSIZE%\n{}\n\n%SHA256SUM%\n{}\n\n\
             %ARCH%\nany\n\n",
            content.len(),
            sha256_hex(&content)
        );
        descriptions.push((format!("{name}-{edition}-1/desc"), description));
        packages.push((path, content));
    }
    [vec![(format!("{repository}.db"), pack(&descriptions, "tar -cz */desc"))], packages].concat()
}

/// Returns the output of a shell command in a directory with `files`.
fn pack(files: &[(String, String)], command: &str) -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    for (path, text) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    run_command(Command::new("sh").args(["-c", &format!("{command} >packed")]).current_dir(&dir));
    std::fs::read(dir.path().join("packed")).unwrap()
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
