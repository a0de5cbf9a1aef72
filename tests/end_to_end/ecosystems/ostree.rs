//! Tests real Flatpak and OSTree clients. Mutable files come from the server, and all other files come from the node.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use imirror_tests::local_proxy::LocalProxy;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::{find_files, pseudo_random_bytes, run_command};
use tempfile::TempDir;

use super::https_origin::start_origin_and_node;

/// An origin, a node and a scratch directory.
struct OstreeFixture {
    origin: Origin,
    node: Node,
    dir: TempDir,
}

impl OstreeFixture {
    fn new() -> Self {
        let origin = Origin::start();
        let dir = TempDir::new().unwrap();
        let node = Node::start(&[origin.address()], "");
        Self { origin, node, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the node's base URL for files on the origin.
    fn base_url_at_node(&self) -> String {
        format!("http://{}/{}/", self.node.address(), self.origin.address())
    }

    /// Creates an OSTree commit and publishes the repository.
    fn commit(&self, version: u64) {
        let repo = self.path("server");
        let tree = self.path("tree");
        if !repo.exists() {
            run_command(Command::new("ostree").args(["init", "--mode=archive-z2"]).arg(repo_option(&repo)));
        }
        std::fs::create_dir_all(&tree).unwrap();
        for (name, seed, len) in [("small", 1, 5000), ("changes", version, 20_000), ("large", version, 900_000)] {
            std::fs::write(tree.join(name), pseudo_random_bytes(seed, len)).unwrap();
        }
        run_command(
            Command::new("ostree").args(["commit", "--branch=test", "-s", "x"]).arg(repo_option(&repo)).arg(&tree),
        );
        run_command(Command::new("ostree").args(["summary", "-u"]).arg(repo_option(&repo)));
        self.origin.serve_directory(&repo);
    }

    /// Creates a client repository that tries the node first and then the origin.
    fn create_client_repo(&self, name: &str) -> PathBuf {
        self.create_client_repo_with_mirror(name, &self.base_url_at_node())
    }

    /// Creates a client repository that tries `mirror` first and then the origin.
    fn create_client_repo_with_mirror(&self, name: &str, mirror: &str) -> PathBuf {
        let repo = self.path(name);
        run_command(Command::new("ostree").args(["init", "--mode=bare-user"]).arg(repo_option(&repo)));
        let list = self.path("mirrors");
        std::fs::write(&list, format!("{mirror}\n{}\n", self.origin.url("/"))).unwrap();
        let options = [format!("--contenturl=mirrorlist=file://{}", list.display()), "--no-gpg-verify".into()];
        let authority = self.path("ca.pem");
        let options =
            options.into_iter().chain(authority.exists().then(|| format!("--set=tls-ca-path={}", authority.display())));
        let mut add = Command::new("ostree");
        run_command(
            add.args(["remote", "add"]).arg(repo_option(&repo)).args(options).args(["lab", &self.origin.url("/")]),
        );
        repo
    }

    fn files(&self, suffix: &str) -> Vec<(String, Vec<u8>)> {
        let repo = self.path("server");
        let name = |path: &Path| format!("/{}", path.strip_prefix(&repo).unwrap().display());
        find_files(&repo, suffix).iter().map(|path| (name(path), std::fs::read(path).unwrap())).collect()
    }
}

fn repo_option(repo: &Path) -> String {
    format!("--repo={}", repo.display())
}

fn ostree_pull(repo: &Path) -> Output {
    Command::new("ostree").arg("pull").arg(repo_option(repo)).arg("lab:test").output().expect("ostree is installed")
}

#[test]
#[ignore = "needs ostree"]
fn ostree_objects_are_downloaded_once_for_all_clients() {
    let fixture = OstreeFixture::new();
    for version in 1..=2 {
        fixture.commit(version);
        for client in ["one", "other"] {
            let repo = if version == 1 { fixture.create_client_repo(client) } else { fixture.path(client) };
            let pulled = ostree_pull(&repo);
            assert!(pulled.status.success(), "{pulled:?}\n{}", fixture.node.log());
        }
    }
    for (path, bytes) in [fixture.files(".filez"), fixture.files(".commit"), fixture.files(".dirtree")].concat() {
        let sent = fixture.origin.body_bytes_sent(&path);
        assert!(sent <= bytes.len(), "{path}: {sent} bytes for {}", bytes.len());
    }
    assert!(!fixture.node.cached_object_paths().is_empty());
}

#[test]
#[ignore = "needs ostree"]
fn objects_and_deltas_come_through_the_local_proxy_once() {
    let (origin, node, dir) = start_origin_and_node();
    let mut fixture = OstreeFixture { origin, node, dir };
    let proxy = LocalProxy::start(&fixture.node, &fixture.path("ca.pem"));
    let mirror = format!("http://{}/HTTPS///{}", proxy.address(), fixture.origin.address());
    let pull_into = |repo: &Path| {
        let pulled = ostree_pull(repo);
        assert!(pulled.status.success(), "{pulled:?}\n{}", proxy.log());
    };
    let clients = ["one", "other", "late"].map(|name| fixture.create_client_repo_with_mirror(name, &mirror));
    fixture.commit(1);
    clients[..2].iter().for_each(|repo| pull_into(repo));
    let objects = fixture.files(".filez");

    fixture.commit(2);
    let server = fixture.path("server");
    run_command(Command::new("ostree").args(["static-delta", "generate", "test"]).arg(repo_option(&server)));
    run_command(Command::new("ostree").args(["summary", "-u"]).arg(repo_option(&server)));
    fixture.origin.serve_directory(&server);
    clients[..2].iter().for_each(|repo| pull_into(repo));
    let parts: Vec<_> = fixture.files("0").into_iter().filter(|(path, _)| path.ends_with("/0")).collect();
    assert_eq!(parts.len(), 1);
    for (path, bytes) in [objects, parts].concat() {
        assert_eq!(fixture.origin.body_bytes_sent(&path), bytes.len(), "{path}: {}", proxy.log());
    }
    fixture.node.stop();
    pull_into(&clients[2]);
}

#[test]
#[ignore = "needs ostree"]
fn damaged_or_repacked_ostree_object_is_not_cached() {
    let fixture = OstreeFixture::new();
    fixture.commit(1);
    let (path, correct) = fixture.files(".filez").into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    let get = || fixture.node.request("GET", &format!("/{}{path}", fixture.origin.address()), "x", &[]);
    let mut damaged = correct.clone();
    damaged[correct.len() / 2] ^= 1;
    let page = b"<!doctype html><html><body>Please log in</body></html>".to_vec();
    for wrong in [damaged, correct[..correct.len() - 1].to_vec(), [&correct[..], b"x"].concat(), page] {
        fixture.origin.put(&path, Page::new(wrong));
        let response = get();
        assert!(response.status != 200 || !response.complete, "{} bytes", response.body.len());
        assert!(fixture.node.cached_object_paths().is_empty());
    }
    fixture.origin.put(&path, Page::new(correct.clone()));
    assert!(get().body == correct && get().body == correct);
}

#[test]
#[ignore = "needs ostree"]
fn libostree_fails_over_at_once_when_upstream_is_down() {
    let fixture = OstreeFixture::new();
    fixture.commit(1);
    fixture.origin.set_down(true);
    let agent = ["User-Agent: libostree/2022.7 flatpak/1.14"];
    for path in ["config", "summary", &fixture.files(".commit")[0].0] {
        let target = format!("/{}/{}", fixture.origin.address(), path.trim_start_matches('/'));
        let started = Instant::now();
        let refused = fixture.node.request("GET", &target, "x", &agent);
        assert_eq!((refused.status, refused.body.len()), (404, 0), "{path}");
        assert!(started.elapsed() < Duration::from_secs(30), "the node fails before the client times out");
    }
}

#[test]
#[ignore = "needs flatpak"]
fn flatpak_installs_from_the_node() {
    let fixture = OstreeFixture::new();
    let repo = fixture.path("server");
    let build = fixture.path("build");
    std::fs::create_dir_all(build.join("usr/share")).unwrap();
    std::fs::create_dir_all(build.join("files")).unwrap();
    std::fs::write(build.join("usr/share/large"), pseudo_random_bytes(1, 900_000)).unwrap();
    std::fs::write(build.join("metadata"), "[Runtime]\nname=org.example.Platform\n").unwrap();
    let flatpak = |arguments: &[&str], user: &str| {
        let mut command = Command::new("flatpak");
        command.args(arguments).env("FLATPAK_USER_DIR", fixture.path(user)).env("HOME", fixture.dir.path());
        command.env("XDG_RUNTIME_DIR", fixture.dir.path());
        run_command(&mut command)
    };
    let repo_path = repo.to_str().unwrap();
    let build_path = build.to_str().unwrap();
    flatpak(&["build-export", "--disable-sandbox", "--runtime", repo_path, build_path, "stable"], "none");
    flatpak(&["build-update-repo", repo_path], "none");
    fixture.origin.serve_directory(&repo);
    for user in ["one", "other"] {
        let url = fixture.origin.url("/");
        flatpak(&["--user", "remote-add", "--no-gpg-verify", "lab", &format!("file://{repo_path}")], user);
        let config = fixture.path(user).join("repo/config");
        let text = std::fs::read_to_string(&config).unwrap();
        let remote_settings = format!("url={url}\ncontenturl={}\n", fixture.base_url_at_node());
        let text = text.replace(&format!("url=file://{repo_path}\n"), &remote_settings);
        assert!(text.contains("contenturl"), "{text}");
        std::fs::write(&config, text).unwrap();
        flatpak(&["--user", "install", "-y", "--noninteractive", "lab", "org.example.Platform//stable"], user);
    }
    let (path, bytes) = fixture.files(".filez").into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    assert_eq!(fixture.origin.body_bytes_sent(&path), bytes.len(), "two users, one download");
}
