//! Tests an emulated apk client against a generated repository, because other distributions do not package apk. The
//! emulation sends requests and reads responses exactly as libfetch does (`libfetch/http.c` and `src/io_url_libfetch.c`
//! in apk-tools).

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;

const INDEX_PATH: &str = "/v3.20/main/x86_64/APKINDEX.tar.gz";

/// The state of apk's local copy of a file.
#[derive(Clone, Copy)]
enum ApkLocalCopy<'a> {
    Nothing,
    /// `apk update` requests the current version regardless of its local copy.
    Refresh,
    /// apk has a local copy with this modification date.
    Since(&'a str),
}

/// One run of apk. apk reuses a connection only if the response explicitly allows keep-alive.
struct Apk<'a> {
    node: &'a Node,
    origin: &'a Origin,
    as_proxy: bool,
    connection: Option<Connection>,
}

impl<'a> Apk<'a> {
    fn new(node: &'a Node, origin: &'a Origin, as_proxy: bool) -> Self {
        Self { node, origin, as_proxy, connection: None }
    }

    fn get(&mut self, path: &str, local_copy: ApkLocalCopy<'_>) -> Response {
        let (target, host) = if self.as_proxy {
            (self.origin.url(path), self.origin.address().to_owned())
        } else {
            (format!("/{}{path}", self.origin.address()), self.node.address())
        };
        let condition = match local_copy {
            ApkLocalCopy::Nothing => String::new(),
            ApkLocalCopy::Refresh => "Cache-Control: no-cache\r\n".into(),
            ApkLocalCopy::Since(date) => format!("If-Modified-Since: {date}\r\n"),
        };
        let mut connection = self.connection.take().unwrap_or_else(|| Connection::open(&self.node.address()));
        connection
            .send(&format!("GET {target} HTTP/1.1\r\n{condition}Host: {host}\r\nUser-Agent: libfetch/2.0\r\n\r\n"));
        let response = connection.read_response(false).expect("a response");
        assert!(response.complete, "{path}");
        // Without a `Content-Length`, apk would accept a truncated body as complete.
        let length = response.header("content-length").map(|length| length.parse().unwrap());
        assert!(response.status == 304 || length == Some(response.body.len()), "{:?}", response.headers);
        let is_keep_alive = response.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("keep-alive"));
        assert!(is_keep_alive, "apk would open a new connection for each file: {:?}", response.headers);
        self.connection = Some(connection);
        response
    }

    /// Emulates `apk update && apk fetch hello`. Returns the version listed in the index and the downloaded package.
    fn update_and_fetch(&mut self) -> (String, Vec<u8>) {
        let index = self.get(INDEX_PATH, ApkLocalCopy::Refresh);
        assert_eq!(index.status, 200);
        let (version, size) = package_in_index(&index.body);
        let package = self.get(&package_path(&version), ApkLocalCopy::Nothing);
        assert_eq!((package.status, package.body.len()), (200, size));
        (version, package.body)
    }
}

fn package_path(version: &str) -> String {
    format!("/v3.20/main/x86_64/hello-{version}.apk")
}

/// Packs a directory into a `.tar.gz` archive.
fn pack_tar_gz(dir: &Path) -> Vec<u8> {
    // On standard output, bsdtar would pad the archive with zeros, which are not valid gzip data.
    let archive = tempfile::NamedTempFile::new().unwrap();
    let names = dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name());
    let mut pack = Command::new("bsdtar");
    pack.args(["-cz", "--format", "ustar", "-f"]).arg(archive.path()).arg("-C").arg(dir).args(names);
    assert!(pack.status().expect("bsdtar is installed").success());
    std::fs::read(archive.path()).unwrap()
}

/// Publishes an index and one package, which consists of a control segment followed by a data segment.
fn publish_apk_repository(origin: &Origin, version: &str, seed: u64, date: &str) -> Vec<u8> {
    let dir = |files: &[(&str, Vec<u8>)]| {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, bytes)| std::fs::write(dir.path().join(name), bytes).unwrap());
        pack_tar_gz(dir.path())
    };
    let info = format!("pkgname = hello\npkgver = {version}\narch = x86_64\nsize = 1000000\n");
    let package = [dir(&[(".PKGINFO", info.into())]), dir(&[("data", pseudo_random_bytes(seed, 1_000_000))])].concat();
    let entry = format!("P:hello\nV:{version}\nA:x86_64\nS:{}\nI:1000000\nT:test\n\n", package.len());
    let index = dir(&[("DESCRIPTION", b"main\n".to_vec()), ("APKINDEX", entry.into())]);
    origin.put(&package_path(version), Page::new(package.clone()));
    origin.put(INDEX_PATH, Page::new(index).with_last_modified(date));
    package
}

/// Returns the version and size of the only package in an index.
fn package_in_index(index: &[u8]) -> (String, usize) {
    let mut unpack = Command::new("bsdtar");
    unpack.args(["-xO", "-f", "-", "APKINDEX"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut unpack = unpack.spawn().expect("bsdtar is installed");
    unpack.stdin.take().unwrap().write_all(index).unwrap();
    let text = String::from_utf8(unpack.wait_with_output().unwrap().stdout).unwrap();
    let field_value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).expect("a field").to_owned();
    (field_value("V:"), field_value("S:").parse().unwrap())
}

#[test]
#[ignore = "needs bsdtar"]
fn four_apk_clients_cause_one_upstream_package_download() {
    let origin = Origin::start();
    let package = publish_apk_repository(&origin, "1.0-r0", 1, "Mon, 02 Jan 2023 03:04:05 GMT");
    let node = Node::start(&[origin.address()], "");
    for as_proxy in [true, false, true, false] {
        let (version, downloaded) = Apk::new(&node, &origin, as_proxy).update_and_fetch();
        assert!(version == "1.0-r0" && downloaded == package, "as a proxy: {as_proxy}");
    }
    assert_eq!(origin.body_bytes_sent(".apk"), package.len());
    let requests = origin.requests(INDEX_PATH);
    assert!(
        requests.len() == 4 && requests[1..].iter().all(|request| request.sent == 0),
        "each update revalidates, and only the first gets content"
    );
}

#[test]
#[ignore = "needs bsdtar"]
fn changed_index_is_served_at_once_and_unchanged_index_is_not_downloaded_again() {
    let origin = Origin::start();
    let first = "Mon, 02 Jan 2023 03:04:05 GMT";
    let second = "Tue, 03 Jan 2023 03:04:05 GMT";
    publish_apk_repository(&origin, "1.0-r0", 1, first);
    let node = Node::start(&[origin.address()], "");
    for as_proxy in [true, false] {
        let mut apk = Apk::new(&node, &origin, as_proxy);
        let index = apk.get(INDEX_PATH, ApkLocalCopy::Refresh);
        assert_eq!(index.header("last-modified"), Some(first), "apk uses this as the file's date");
        assert_eq!(apk.get(INDEX_PATH, ApkLocalCopy::Since(first)).status, 304);
    }
    let newer = publish_apk_repository(&origin, "1.1-r0", 2, second);
    let mut apk = Apk::new(&node, &origin, true);
    let index = apk.get(INDEX_PATH, ApkLocalCopy::Since(first));
    assert_eq!((index.status, index.header("last-modified")), (200, Some(second)));
    assert_eq!(package_in_index(&index.body).0, "1.1-r0");
    assert!(apk.update_and_fetch() == ("1.1-r0".into(), newer));
}

#[test]
#[ignore = "needs bsdtar"]
fn client_with_a_recently_fetched_stale_index_still_gets_the_newer_index() {
    let origin = Origin::start();
    publish_apk_repository(&origin, "1.0-r0", 1, "Mon, 02 Jan 2023 03:04:05 GMT");
    let node = Node::start(&[origin.address()], "");
    let mut apk = Apk::new(&node, &origin, true);
    apk.get(INDEX_PATH, ApkLocalCopy::Nothing);
    // Upstream publishes a newer index on Tuesday and goes down, so the client gets the older index from the cache. apk
    // dates its copy by the time of the download (Wednesday), which makes the older index look newer than upstream's.
    publish_apk_repository(&origin, "1.1-r0", 2, "Tue, 03 Jan 2023 03:04:05 GMT");
    origin.set_down(true);
    assert_eq!(package_in_index(&apk.get(INDEX_PATH, ApkLocalCopy::Nothing).body).0, "1.0-r0");
    origin.set_down(false);
    let local_copy = ApkLocalCopy::Since("Wed, 04 Jan 2023 03:04:05 GMT");
    node.wait_for(|| {
        let index = Apk::new(&node, &origin, true).get(INDEX_PATH, local_copy);
        index.status == 200 && package_in_index(&index.body).0 == "1.1-r0"
    });
}

#[test]
#[ignore = "needs bsdtar"]
fn missing_file_gets_a_complete_error_response() {
    let origin = Origin::start();
    publish_apk_repository(&origin, "1.0-r0", 1, "Mon, 02 Jan 2023 03:04:05 GMT");
    let node = Node::start(&[origin.address()], "");
    for as_proxy in [true, false] {
        let mut apk = Apk::new(&node, &origin, as_proxy);
        assert_eq!(apk.get(&package_path("9.9-r9"), ApkLocalCopy::Nothing).status, 404);
        assert_eq!(apk.update_and_fetch().0, "1.0-r0", "the connection is still usable");
    }
}

/// A server can refuse the node while it still serves the client. apk has only one URL for each repository, so the node
/// must redirect apk to that server.
#[test]
fn apk_is_redirected_to_upstream_when_upstream_refuses_the_node() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    for status in [403, 451, 500] {
        let path = package_path(&format!("{status}-r0"));
        origin.put(&path, Page::new(b"not for you".to_vec()).with_status(status));
        let response = Apk::new(&node, &origin, false).get(&path, ApkLocalCopy::Nothing);
        assert_eq!((response.status, response.header("location")), (302, Some(&*origin.url(&path))));
        let proxy_status = response.header("proxy-status").unwrap();
        assert!(
            proxy_status.starts_with("imirror; details=") && proxy_status.contains(&status.to_string()),
            "{proxy_status}"
        );
        assert_eq!(
            Apk::new(&node, &origin, true).get(&path, ApkLocalCopy::Nothing).status,
            status,
            "a redirect would lead back to the proxy"
        );
        assert_eq!(node.get(&origin.url(&path)).status, status, "other clients try their next server");
    }
}
