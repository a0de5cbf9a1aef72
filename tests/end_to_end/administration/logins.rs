//! Tests that a server caches repositories that need a login, and that their files and secrets reach nobody else.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};

use imirror_tests::http::{Connection, Response, connect_from, request_on_connection};
use imirror_tests::node::{Node, flip_byte, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::repositories::create_rpm_repository;
use imirror_tests::site::{configure_site_node, wait_until_joined};
use imirror_tests::vendor::{Account, Proof, SECRET_PREFIX, Vendor};
use imirror_tests::{find_files, pseudo_random_bytes, run_command, sha256_hex};

const ROOM: &str = "127.0.1.0/24";
const MEMBER: [u8; 4] = [127, 0, 1, 1];
const NEIGHBOUR: [u8; 4] = [127, 0, 1, 2];
const GUEST: [u8; 4] = [127, 0, 2, 1];
const PACKAGE: &str = "/content/pool/paid_1.0_amd64.deb";

/// A vendor with one package, and a node with a login for it.
struct Room {
    vendor: Vendor,
    account: Account,
    node: Node,
}

impl Room {
    fn open(proof: Proof) -> Self {
        Self::open_with(proof, |settings, _| Node::new(reserve_loopback_port(), &["127.0.0.0/8"], settings))
    }

    fn open_with(proof: Proof, configure: impl FnOnce(&str, &Account) -> Node) -> Self {
        let vendor = Vendor::start(proof);
        vendor.put(PACKAGE, Page::new(package(1)).with_header("Cache-Control: private"));
        let account = vendor.issue("room");
        let mut node = configure(&account.settings(ROOM), &account);
        node.run();
        Self { vendor, account, node }
    }

    fn open_beside_server_without_login() -> (Self, Node) {
        let addresses = [(); 2].map(|()| reserve_loopback_port());
        // On a busy machine, the measured round trips would put the servers in different zones.
        let configure = |index, settings: &str| {
            configure_site_node(index, &addresses, &["127.0.0.0/8"], settings).with_env_var("IMIRROR_SITE_ZONE", "room")
        };
        let room = Self::open_with(Proof::Token, |settings, _| configure(0, settings));
        let mut peer = configure(1, "");
        peer.run();
        let mut site = wait_until_joined(vec![room.node, peer]);
        (Self { node: site.remove(0), ..room }, site.remove(0))
    }

    /// Lets the vendor send `content` once with a wrong bit, but with its correct validators.
    fn cache_damaged_copy(&self, path: &str, content: &[u8]) {
        let mut damaged = content.to_vec();
        damaged[content.len() - 1] ^= 1;
        self.vendor.put(path, Page { body: damaged.clone().into(), ..Page::new(content.to_vec()) });
        assert!(self.get(path).body == damaged);
        self.vendor.put(path, Page::new(content.to_vec()));
    }

    fn request_text(&self, path: &str) -> String {
        format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", self.vendor.private_path(path), self.node.address())
    }

    fn get(&self, path: &str) -> Response {
        self.get_with_headers(path, &[])
    }

    fn get_with_headers(&self, path: &str, headers: &[&str]) -> Response {
        request(&self.node, MEMBER, "GET", &self.vendor.private_path(path), headers)
    }

    /// Requests the package, and returns the connection once the headers have arrived.
    fn begin_download(&self) -> Connection {
        let mut connection = connect(&self.node, MEMBER);
        connection.send(&self.request_text(PACKAGE));
        assert_eq!(connection.read_head().unwrap().0, 200);
        connection
    }

    fn problems(&self) -> String {
        let health = request(&self.node, GUEST, "GET", "/-/api/health", &[]);
        serde_json::from_slice::<serde_json::Value>(&health.body).unwrap()["logins"][0].as_str().unwrap_or("").into()
    }
}

/// Makes the node trust the vendor on its public routes too.
fn trusting_vendor(node: Node, account: &Account) -> Node {
    node.with_env_var("SSL_CERT_FILE", account.ca_file.to_str().unwrap())
}

fn package(version: u64) -> Vec<u8> {
    [b"!<arch>\n".to_vec(), pseudo_random_bytes(version, 300_000)].concat()
}

fn connect(node: &Node, client: [u8; 4]) -> Connection {
    Connection::from_stream(connect_from(client, node.address().parse().unwrap()))
}

fn request(node: &Node, client: [u8; 4], method: &str, target: &str, headers: &[&str]) -> Response {
    request_on_connection(connect(node, client), method, target, &node.address(), headers)
}

fn output_of(node: &Node, arguments: &[&str]) -> String {
    let output = node.command(arguments).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn as_text(response: &Response) -> String {
    format!("{:?}{}", response.headers, String::from_utf8_lossy(&response.body))
}

fn copies_on_disk(node: &Node, content: &[u8]) -> Vec<std::path::PathBuf> {
    find_files(node.dir(), "").into_iter().filter(|file| fs::read(file).is_ok_and(|it| it == content)).collect()
}

#[test]
fn each_kind_of_login_downloads_a_file_once_and_the_vendor_confirms_every_response() {
    for proof in Proof::ALL {
        let mut room = Room::open(proof);
        let own_secrets = ["Authorization: Basic b3duOm93bg==", "Cookie: own", "X-Token: own"];
        let first = room.get_with_headers(PACKAGE, &own_secrets);
        assert!(first.body == package(1), "{proof:?}: {}", as_text(&first));
        assert_eq!(first.header("cache-control"), Some("private"));
        assert_eq!(first.header("content-security-policy"), Some("sandbox allow-downloads"));

        room.node.stop();
        room.node.run();
        assert!(room.get(PACKAGE).body == package(1));
        let requests = room.vendor.requests(PACKAGE);
        assert_eq!((requests.len(), room.vendor.download_count(PACKAGE)), (2, 1));
        assert!(requests.iter().all(|request| room.vendor.account_of(request).is_some()));
        assert!(requests[0].headers.values().all(|value| !value.contains("own") && !value.contains("b3du")));

        room.vendor.put(PACKAGE, Page::new(package(2)));
        assert!(room.get(PACKAGE).body == package(2));
        room.vendor.origin.set_down(true);
        assert_eq!(room.get(PACKAGE).status, 502);
    }
}

#[test]
fn ranges_conditions_and_missing_files_work_as_at_the_vendor() {
    let room = Room::open(Proof::Token);
    for _uncached_and_cached in 0..2 {
        let rest = room.get_with_headers(PACKAGE, &["Range: bytes=1000-"]);
        assert!(rest.status == 206 && rest.body == package(1)[1000..]);
    }
    assert_eq!(room.vendor.download_count(PACKAGE), 1);
    let parts = room.get_with_headers(PACKAGE, &["Range: bytes=0-3,100-103"]);
    assert!(parts.status == 206 && parts.complete && as_text(&parts).contains("\r\n\r\n!<ar\r\n"));

    let head = request(&room.node, MEMBER, "HEAD", &room.vendor.private_path(PACKAGE), &[]);
    assert_eq!(head.header("content-length"), Some("300008"));
    let condition = format!("If-None-Match: {}", head.header("etag").unwrap());
    assert_eq!(room.get_with_headers(PACKAGE, &[&condition]).status, 304);

    room.vendor.put("/content/empty", Page::new(Vec::new()));
    let empty = room.get("/content/empty");
    assert!(empty.status == 200 && empty.complete && empty.body.is_empty());
    room.vendor.put(PACKAGE, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(404)));
    assert_eq!(room.get(PACKAGE).status, 404);
    room.node.wait_for(|| copies_on_disk(&room.node, &package(1)).is_empty());
}

#[test]
fn simultaneous_clients_share_one_download_even_if_the_first_leaves() {
    let room = Room::open(Proof::Certificate);
    room.vendor.put(PACKAGE, Page::new(package(1)).with_misbehaviour(Misbehaviour::StallAt(100_000)));
    let mut clients: Vec<_> = (0..12).map(|_| room.begin_download()).collect();
    drop(clients.remove(0));
    assert!(clients.iter_mut().all(|client| client.read(1000) == package(1)[..1000]));

    room.vendor.origin.release_stalled_responses();
    assert!(clients.iter_mut().all(|client| client.read(299_008) == package(1)[1000..]));
    assert_eq!(room.vendor.requests(PACKAGE).len(), 1);
}

#[test]
fn date_without_entity_tag_revalidates_only_a_package() {
    let room = Room::open(Proof::Token);
    let dated = |body: Vec<u8>, date| {
        let page = Page::new(body).without_validators().with_last_modified(date);
        page.with_misbehaviour(Misbehaviour::NotModified)
    };
    let metadata = "/content/repodata/repomd.xml";
    for (body, date) in [("withdrawn", "Tue, 14 Nov 2023 22:13:20 GMT"), ("older", "Mon, 13 Nov 2023 22:13:20 GMT")] {
        room.vendor.put(metadata, dated(body.into(), date));
        assert_eq!(room.get(metadata).body, body.as_bytes());
    }

    room.vendor.put(PACKAGE, dated(package(1), "Tue, 14 Nov 2023 22:13:20 GMT"));
    assert!((0..2).all(|_| room.get(PACKAGE).body == package(1)));
    assert_eq!(room.vendor.download_count(PACKAGE), 1);
}

#[test]
fn connections_count_for_each_client() {
    let room = Room::open_with(Proof::Token, |settings, _| {
        Node::new(reserve_loopback_port(), &["127.0.0.0/8"], &format!("connections_per_host = 1\n{settings}"))
    });
    let [cached, queued] = ["cached", "queued"].map(|name| format!("/content/pool/{name}_1.0_amd64.deb"));
    room.vendor.put(&cached, Page::new(package(2)));
    room.vendor.put(&queued, Page::new(package(3)));
    assert!(room.get(&cached).body == package(2));

    room.vendor.put(PACKAGE, Page::new(package(1)).with_misbehaviour(Misbehaviour::StallAt(100_000)));
    let _first = room.begin_download();
    let mut second = connect(&room.node, MEMBER);
    second.send(&room.request_text(&queued));
    assert!(request(&room.node, NEIGHBOUR, "GET", &room.vendor.private_path(&cached), &[]).body == package(2));
    assert!(room.vendor.requests(&queued).is_empty());

    room.vendor.origin.release_stalled_responses();
    assert_eq!(second.read_head().unwrap().0, 200);
    assert!(second.read(300_008) == package(3));

    room.vendor.put(&cached, Page::new(package(4)).with_misbehaviour(Misbehaviour::NotModified));
    assert!(room.get(&cached).body == package(4), "a repeated request must not wait for its own first attempt");
}

#[test]
fn pipelined_request_takes_no_further_connection_beside_a_large_download() {
    let room = Room::open(Proof::Token);
    let [next, other] = ["next", "other"].map(|name| format!("/content/pool/{name}_1.0_amd64.deb"));
    room.vendor.put(&next, Page::new(package(2)));
    room.vendor.put(&other, Page::new(package(3)));
    let large = package(1).repeat(4);
    room.vendor.put(PACKAGE, Page::new(large.clone()).with_misbehaviour(Misbehaviour::StallAt(100_000)));

    let mut connection = room.begin_download();
    assert!(connection.read(100_000) == large[..100_000]);
    connection.send(&room.request_text(&next));
    assert!(request(&room.node, NEIGHBOUR, "GET", &room.vendor.private_path(&other), &[]).body == package(3));
    assert!(room.vendor.requests(&next).is_empty());

    room.vendor.origin.release_stalled_responses();
    assert!(connection.read(large.len() - 100_000) == large[100_000..]);
    assert_eq!(connection.read_head().unwrap().0, 200);
    assert!(connection.read(300_008) == package(2));
}

#[test]
fn download_ends_after_its_last_reader_has_left() {
    let room = Room::open(Proof::Password);
    let page = Page::new(package(1)).with_repeated_body(10).with_misbehaviour(Misbehaviour::TrickleFrom(100_000));
    // The origin trickles for as long as its own page has that misbehaviour.
    room.vendor.origin.put(PACKAGE, page.clone());
    room.vendor.put(PACKAGE, page);
    drop(room.begin_download());
    room.node.wait_for(|| room.vendor.origin.connection_count() == 0);
}

#[test]
fn index_is_downloaded_once_if_the_vendor_evaluates_only_dates() {
    let room = Room::open(Proof::Token);
    let path = "/content/repodata/primary.xml";
    let index = |version| Page::new([b"<metadata>".to_vec(), pseudo_random_bytes(version, 50_000)].concat());
    for version in [1, 2] {
        // Both versions have the same date.
        room.vendor.put(path, index(version).with_misbehaviour(Misbehaviour::NotModified));
        assert!((0..3).all(|_| room.get(path).body == *index(version).body));
    }
    assert_eq!(room.vendor.download_count(path), 2);
    assert!(room.vendor.requests(path)[1].headers.contains_key("if-modified-since"));
}

#[test]
fn whole_response_confirms_a_copy_with_its_validators_and_length() {
    let room = Room::open(Proof::Token);
    assert_eq!(room.get(PACKAGE).status, 200);
    // The mock evaluates no condition for a page without validators of its own.
    let Page { etag: Some(tag), .. } = Page::new(package(1)) else { panic!("a page has an entity tag") };
    let unconditional = |body| Page::new(body).without_validators().with_header(&format!("ETag: {tag}"));
    room.vendor.put(PACKAGE, unconditional(package(1)).with_misbehaviour(Misbehaviour::StallAt(100_000)));
    assert!(room.get(PACKAGE).body == package(1));

    room.vendor.put(PACKAGE, unconditional(package(2)[..200_000].into()));
    assert!(room.get(PACKAGE).body == package(2)[..200_000]);
}

#[test]
fn sign_in_page_is_a_refusal() {
    let room = Room::open(Proof::Token);
    let page = Page::new(b"<html>Please sign in</html>".to_vec());
    let signature = "/content/repodata/repomd.xml.asc";
    room.vendor.put(signature, page.clone());
    assert_eq!((room.get(signature).status, room.problems().as_str()), (502, ""));

    room.vendor.put("/sign-in", page.clone());
    for refusal in [page.clone(), page.with_misbehaviour(Misbehaviour::MovedTo(room.vendor.url("/sign-in")))] {
        room.vendor.put(PACKAGE, refusal);
        assert_eq!(room.get(PACKAGE).status, 502);
        request(&room.node, MEMBER, "HEAD", &room.vendor.private_path(PACKAGE), &[]);
        assert!(room.problems().contains("sign-in page"), "{}", room.problems());

        room.vendor.put(PACKAGE, Page::new(package(1)));
        assert!(room.get(PACKAGE).body == package(1) && room.problems().is_empty());
    }
}

#[test]
fn retry_after_a_damaged_download_gets_the_current_bytes() {
    let room = Room::open(Proof::Token);
    let index = [b"\x28\xb5\x2f\xfd".to_vec(), pseudo_random_bytes(1, 50_000)].concat();
    let index_path = format!("/content/repodata/{}-primary.xml.zst", sha256_hex(&index));
    for (path, content, headers) in [
        (PACKAGE, package(1), &["Cache-Control: no-cache"][..]),
        (&index_path, index, &[]),
        ("/content/repodata/repomd.xml", b"<repomd></repomd>".to_vec(), &[]),
    ] {
        room.cache_damaged_copy(path, &content);
        assert!(room.get_with_headers(path, headers).body == content, "{path}");
    }

    assert!((0..5).all(|_| room.get_with_headers(PACKAGE, &["Cache-Control: no-cache"]).body == package(1)));
    assert_eq!(room.vendor.download_count(PACKAGE), 3, "two equal downloads end the suspicion");
}

#[test]
fn copy_that_contradicts_the_stated_digest_is_replaced_at_the_next_request() {
    let room = Room::open(Proof::Token);
    let get = |client, content: &[u8]| {
        let stated = format!("/-/private/sha256:{}/", sha256_hex(content));
        request(&room.node, client, "GET", &room.vendor.private_path(PACKAGE).replace("/-/private/", &stated), &[]).body
    };
    room.cache_damaged_copy(PACKAGE, &package(1));
    assert!([NEIGHBOUR, MEMBER, MEMBER].into_iter().all(|client| get(client, &package(1)) == package(1)));
    assert_eq!(room.vendor.download_count(PACKAGE), 2);

    assert!((0..20).all(|_| get(MEMBER, &package(2)) == package(1)));
    assert_eq!(room.vendor.download_count(PACKAGE), 9, "eight equal downloads outweigh a client's digest");
}

#[test]
fn empty_package_is_replaced_at_the_next_request() {
    let room = Room::open(Proof::Token);
    room.vendor.put(PACKAGE, Page { body: Vec::new().into(), ..Page::new(package(1)) });
    assert!(room.get(PACKAGE).body.is_empty());

    room.vendor.put(PACKAGE, Page::new(package(1)));
    assert!(request(&room.node, NEIGHBOUR, "GET", &room.vendor.private_path(PACKAGE), &[]).body == package(1));
}

#[test]
#[ignore = "needs tests/install-dependencies"]
fn damaged_rpm_package_is_replaced_at_the_next_request() {
    let room = Room::open(Proof::Token);
    let tree = tempfile::tempdir().unwrap();
    let content = fs::read(create_rpm_repository(tree.path())).unwrap();
    let path = "/content/Packages/hello-1.0-1.noarch.rpm";
    room.cache_damaged_copy(path, &content);
    assert!((0..3).all(|_| room.get(path).body == content));
    assert_eq!(room.vendor.download_count(path), 2);
}

#[test]
fn purge_on_any_server_removes_a_private_file() {
    let (room, peer) = Room::open_beside_server_without_login();
    let other = "/content/other/paid_1.0_amd64.deb";
    room.vendor.put(other, Page::new(package(2)));
    assert_eq!(room.get(other).status, 200);

    let [file, directory] = [PACKAGE, "/content/pool/"].map(|path| room.vendor.url(path));
    for (node, arguments) in [(&room.node, &["purge", &file][..]), (&peer, &["purge", "--repo", &directory])] {
        room.cache_damaged_copy(PACKAGE, &package(1));
        run_command(&mut node.command(arguments));
        assert!(room.get(PACKAGE).body == package(1), "{arguments:?}");
        run_command(&mut node.command(arguments));
    }
    assert_eq!((room.get(other).status, room.vendor.download_count(other)), (200, 1));
}

#[test]
fn site_names_the_server_without_a_login() {
    let (room, peer) = Room::open_beside_server_without_login();
    for node in [&room.node, &peer] {
        node.wait_for(|| output_of(node, &["status"]).contains("lab2 lacks the login room, which lab1 has"));
    }
    let copied = output_of(&peer, &["site", "copy-settings", &room.node.address()]);
    assert!(copied.contains("`sudo imirror login add room`"), "{copied}");
}

#[test]
fn list_shows_the_state_and_the_expiry_of_a_login() {
    let mut room = Room::open(Proof::Certificate);
    let listed = output_of(&room.node, &["login", "list"]);
    assert!(listed.contains("Active") && listed.contains("expires on 2"), "{listed}");

    room.vendor.revoke("room");
    assert_eq!(room.get(PACKAGE).status, 502);
    assert!(output_of(&room.node, &["login", "list"]).contains("Failing: 127.0.0.1 refuses"));
    room.node.stop();
    assert!(output_of(&room.node, &["login", "list", "--json"]).contains("\"not_loaded\""));
}

#[test]
fn successive_ranges_share_one_download() {
    let room = Room::open(Proof::Token);
    room.vendor.put(PACKAGE, Page::new(package(1)).with_misbehaviour(Misbehaviour::StallAt(100_000)));
    for start in (0..5000).step_by(1000) {
        let part = room.get_with_headers(PACKAGE, &[&format!("Range: bytes={start}-{}", start + 999)]);
        assert!(part.body == package(1)[start..start + 1000]);
    }
    assert_eq!(room.vendor.requests(PACKAGE).len(), 1);

    room.vendor.origin.release_stalled_responses();
    room.node.wait_for(|| !copies_on_disk(&room.node, &package(1)).is_empty());
    assert!(room.get(PACKAGE).body == package(1));
    assert_eq!(room.vendor.download_count(PACKAGE), 1);
}

#[test]
fn refusal_of_an_optional_file_raises_no_alarm() {
    let room = Room::open(Proof::Token);
    let path = "/content/repodata/repomd.xml.asc";
    room.vendor.put(path, Page::new(Vec::new()).with_status(403));
    assert_eq!((room.get(path).status, room.problems().as_str()), (502, ""));
    assert_eq!(room.vendor.requests(path).len(), 1);
}

#[test]
fn only_a_tls_alert_for_a_certificate_counts_as_a_refusal_without_a_status() {
    const BAD_CERTIFICATE_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 42];
    for proof in [Proof::Certificate, Proof::Token] {
        let room = Room::open(proof);
        let redirect = Misbehaviour::MovedTo(Origin::start().url("/a.deb"));
        room.vendor.put(PACKAGE, Page::new(Vec::new()).with_misbehaviour(redirect));
        assert_eq!((room.get(PACKAGE).status, room.problems().as_str()), (502, ""));
        room.vendor.revoke("room");
        assert_eq!(room.get(PACKAGE).status, 502);
        assert!(room.problems().contains("refuses one repository with 403"), "{}", room.problems());

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.write_all(&BAD_CERTIFICATE_ALERT).unwrap();
            let _ = stream.read_to_end(&mut Vec::new());
        });
        fs::write(&room.account.url_file, format!("https://{address}/content/?token")).unwrap();
        assert_eq!(request(&room.node, MEMBER, "GET", &format!("/-/private/{address}{PACKAGE}"), &[]).status, 502);
        assert_eq!(room.problems().contains("BadCertificate"), proof == Proof::Certificate, "{}", room.problems());
    }
}

#[test]
fn broken_or_damaged_file_is_never_served_as_complete() {
    let mut room = Room::open(Proof::Password);
    room.vendor.put(PACKAGE, Page::new(package(1)).with_misbehaviour(Misbehaviour::CutAt(100_000, 1)));
    let broken = room.get(PACKAGE);
    assert!(broken.status == 502 || !broken.complete);
    assert!(room.get(PACKAGE).body == package(1));

    room.node.stop();
    flip_byte(&copies_on_disk(&room.node, &package(1))[0], 200_000);
    room.node.run();
    assert!(package(1).starts_with(&room.get(PACKAGE).body));
    assert!(room.get(PACKAGE).body == package(1));
}

#[test]
fn file_that_cannot_be_cached_or_confirmed_is_still_served() {
    let room = Room::open_with(Proof::Password, |settings, _| {
        Node::new(reserve_loopback_port(), &["127.0.0.0/8"], settings).with_env_var("IMIRROR_CACHE_SIZE", "4MiB")
    });
    for (name, page, downloads) in [
        ("large", Page::new(package(2)).with_repeated_body(10), 2),
        ("unframed", Page::new(package(2)).with_misbehaviour(Misbehaviour::NoLength), 2),
        ("unversioned", Page::new(package(2)).without_validators(), 2),
        ("chunked", Page::new(package(2)).with_misbehaviour(Misbehaviour::Chunked), 1),
    ] {
        let path = format!("/content/{name}.rpm");
        room.vendor.put(&path, page.clone());
        assert!((0..2).all(|_| room.get(&path).body == page.body.repeat(page.times)), "{name}");
        assert_eq!(room.vendor.download_count(&path), downloads, "{name}");
    }

    room.vendor.put("/content/chunked.rpm", Page::new(package(3)).with_misbehaviour(Misbehaviour::NotModified));
    assert!(room.get("/content/chunked.rpm").body == package(3), "a 304 for another version confirms nothing");
}

#[test]
fn only_direct_requests_from_the_named_networks_use_a_login() {
    let room = Room::open(Proof::Token);
    let node = &room.node;
    let path = room.vendor.private_path(PACKAGE);
    assert_eq!(request(node, GUEST, "GET", &path, &[]).status, 403);
    for header in ["Via: 1.1 squid", "X-Forwarded-For: 127.0.1.1", "Forwarded: for=127.0.1.1"] {
        assert_eq!([MEMBER, GUEST].map(|client| request(node, client, "GET", &path, &[header]).status), [403; 2]);
    }
    assert_eq!(request(node, MEMBER, "PUT", &path, &[]).status, 405);
    assert_eq!(request_on_connection(connect(node, MEMBER), "GET", &path, "rebound.invalid", &[]).status, 307);
    for (path, status) in [("/other/a.deb", 403), ("/content/%2e%2e/a.deb", 400), ("/content/a.deb?own", 400)] {
        assert_eq!(room.get(path).status, status, "{path}");
    }
    assert_eq!(room.get("/content/%252e%252E/a.deb").status, 400);
    assert!(room.vendor.origin.all_requests().is_empty());

    let announcement = |client| request(node, client, "GET", "/-/live/", &[]);
    assert_eq!(
        (announcement(MEMBER).header("imirror-logins"), &*announcement(MEMBER).body),
        (Some("1"), &b"logins\n"[..])
    );
    assert_eq!((announcement(GUEST).header("imirror-logins"), announcement(GUEST).body.len()), (None, 0));
    for (client, is_announced) in [(MEMBER, true), (GUEST, false)] {
        let [list, probe] = ["/-/nodes?nonce=1", "/-/proxy.pac"].map(|path| request(node, client, "GET", path, &[]));
        assert_eq!(String::from_utf8_lossy(&list.body).contains("\"logins\""), is_announced);
        assert_eq!(probe.header("imirror-logins").is_some(), is_announced);
    }
}

#[test]
fn secret_is_sent_only_below_its_base_url() {
    for proof in Proof::ALL {
        let room = Room::open_with(proof, |settings, account| {
            trusting_vendor(Node::new(reserve_loopback_port(), &["127.0.0.0/8"], settings), account)
        });
        let vendor = &room.vendor;
        let tls = vendor.authority.server_config_asking_for_certificate("127.0.0.2");
        let storage = Origin::start_tls_on(TcpListener::bind("127.0.0.2:0").unwrap(), tls);
        let plain = Origin::start();
        storage.put("/content/a?signed", Page::new(package(1)));
        vendor.put("/outside", Page::new(package(1)));

        for (name, target, status) in [
            ("inside", vendor.url(PACKAGE), 200),
            ("outside", vendor.url("/outside"), 200),
            ("storage", storage.url("/content/a?signed"), 200),
            ("plain", plain.url("/content/a"), 502),
        ] {
            let path = format!("/content/{name}");
            vendor.put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(target)));
            let response = room.get(&path);
            assert!(response.status == status && response.header("location").is_none(), "{proof:?} {name}");
        }
        // An idle connection with the client certificate is now available.
        assert_eq!(request(&room.node, GUEST, "GET", &vendor.url("/outside"), &[]).status, 200);

        assert!(plain.all_requests().is_empty());
        for request in [vendor.requests("/outside"), storage.all_requests()].concat() {
            let has_secret = request.headers.contains_key("authorization") || request.path.contains(SECRET_PREFIX);
            assert!(!has_secret && request.client_certificate.is_none(), "{proof:?}: {request:?}");
        }
    }
}

#[test]
fn login_works_through_a_parent_proxy_and_with_restricted_hosts() {
    let vendor = Vendor::start(Proof::Certificate);
    vendor.put(PACKAGE, Page::new(package(1)));
    let port = vendor.origin.address().rsplit(':').next().unwrap();
    let parent = Node::start(&["127.0.0.0/8"], &format!("[clients]\nconnect_ports = [{port}]"));
    let upstream = format!("proxy = '{}'\nhosts = ['127.0.0.1']\n", parent.address());
    let node = Node::start(&["127.0.0.0/8"], &(upstream + &vendor.issue("room").settings(ROOM)));

    let get = || request(&node, MEMBER, "GET", &vendor.private_path(PACKAGE), &[]);
    assert!(get().body == package(1));
    drop(parent);
    assert_eq!(get().status, 502);
}

#[test]
fn private_files_displace_public_ones_within_the_cache_size() {
    let room = Room::open_with(Proof::Token, |settings, _| {
        Node::new(reserve_loopback_port(), &["127.0.0.0/8"], settings).with_env_var("IMIRROR_CACHE_SIZE", "4MiB")
    });
    let public = Origin::start();
    for version in 0..12 {
        let path = format!("/pool/free_{version}_amd64.deb");
        public.put(&path, Page::new(package(version)));
        assert!(room.node.get(&public.url(&path)).complete);
    }
    for version in 20..32 {
        let path = format!("/content/paid_{version}_amd64.deb");
        room.vendor.put(&path, Page::new(package(version)));
        assert!(room.get(&path).body == package(version));
    }

    room.node.wait_for(|| room.node.status()["cache"]["bytes"].as_u64().unwrap() <= 4 << 20);
    assert!((1..12).contains(&room.node.status()["cache"]["objects"].as_u64().unwrap()));
    assert_eq!(copies_on_disk(&room.node, &package(31)).len(), 1);
}

#[test]
fn ca_file_is_trusted_only_for_the_login_and_its_redirects() {
    let room = Room::open(Proof::Certificate);
    room.vendor.put("/outside", Page::new(package(1)));
    let redirect = Misbehaviour::MovedTo(room.vendor.url("/outside"));
    room.vendor.put(PACKAGE, Page::new(Vec::new()).with_misbehaviour(redirect));
    assert_eq!(room.get(PACKAGE).status, 200);
    assert!(room.vendor.requests("/outside")[0].client_certificate.is_none());
    assert_eq!(request(&room.node, MEMBER, "GET", &room.vendor.url("/outside"), &[]).status, 502);
}

#[test]
fn private_file_reaches_no_other_route_node_page_or_log() {
    let addresses = [(); 2].map(|()| reserve_loopback_port());
    let icp = reserve_loopback_port();
    let configure = |index, settings: &str, account: &Account| {
        let settings = format!("[freshness]\nother = 'rfc9111'\n{settings}");
        trusting_vendor(configure_site_node(index, &addresses, &["127.0.0.0/8"], &settings), account)
            .with_env_var("IMIRROR_LOG", "debug")
    };
    let Room { vendor, account, node } = Room::open_with(Proof::Token, |settings, account| {
        configure(0, settings, account).with_env_var("IMIRROR_ICP_LISTEN", icp.to_string())
    });
    let mut peer = configure(1, "", &account);
    peer.run();
    let mut site = wait_until_joined(vec![node, peer]);
    let private = |path| request(&site[0], MEMBER, "GET", &vendor.private_path(path), &[]);
    assert!((0..4).all(|_| private(PACKAGE).body == package(1)));
    let mut shown = vec![as_text(&private("/content/pool/paid_2.0_amd64.deb"))];
    vendor.revoke("room");
    shown.push(as_text(&private(PACKAGE)));

    for page in [
        "/-/",
        "/-/activity",
        "/-/files",
        "/-/machines",
        "/-/site",
        "/-/repositories",
        "/-/why?name=paid_",
        "/-/metrics",
        "/-/api/status",
        "/-/api/health",
        "/-/api/list",
        "/-/api/client?127.0.1.1",
    ] {
        shown.extend(site.iter().map(|node| as_text(&request(node, GUEST, "GET", page, &[]))));
    }
    for text in &shown {
        assert!(!text.contains(".0_amd64") && !text.contains(SECRET_PREFIX), "{text}");
    }
    assert!(!is_icp_hit(icp, &vendor.url(PACKAGE)));

    let file = vendor.url(PACKAGE).replace("https://", "");
    let by_digest = format!("/by-digest/sha256:{}/{file}", sha256_hex(&package(1)));
    for target in [vendor.private_path(PACKAGE), vendor.url(PACKAGE), format!("/HTTPS///{file}"), by_digest] {
        for node in &site {
            for headers in [&[][..], &["Cache-Control: only-if-cached"]] {
                assert!(request(node, GUEST, "GET", &target, headers).status >= 400, "{target}");
            }
        }
    }

    run_command(&mut site[0].command(&["drain"]));
    site.iter_mut().for_each(Node::stop);
    assert!(copies_on_disk(&site[1], &package(1)).is_empty());
    // Earlier versions read only the main store.
    let copies = copies_on_disk(&site[0], &package(1));
    assert!(copies.len() == 1 && copies[0].starts_with(site[0].dir().join("cache/private-store")));
    for file in site.iter().flat_map(|node| find_files(node.dir(), "")) {
        let content = fs::read(&file).unwrap_or_default();
        assert!(memchr::memmem::find(&content, account.secret.as_bytes()).is_none(), "{file:?}");
    }
}

fn is_icp_hit(address: std::net::SocketAddr, url: &str) -> bool {
    let length = u16::try_from(25 + url.len()).unwrap().to_be_bytes();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(imirror_tests::wait::DEFAULT_TIMEOUT)).unwrap();
    socket.send_to(&[&[1, 2][..], &length, &[0; 20], url.as_bytes(), &[0]].concat(), address).unwrap();
    let mut response = [0; 1024];
    socket.recv(&mut response).unwrap();
    response[0] == 2
}

#[test]
fn node_does_not_lend_its_address_to_a_guest() {
    let vendor = Vendor::start(Proof::Token);
    vendor.put(PACKAGE, Page::new(package(1)));
    let with_login = Node::start(&["127.0.0.0/8"], &vendor.issue("room").settings("127.0.0.1"));
    let other = Node::start(&["127.0.0.0/8"], "");
    let url = format!("http://{}{}", with_login.address(), vendor.private_path(PACKAGE));
    let redirector = Origin::start();
    redirector.put("/a.deb", Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(url.clone())));

    assert_eq!(request(&other, GUEST, "GET", &url, &[]).status, 403);
    assert_ne!(request(&other, GUEST, "GET", &redirector.url("/a.deb"), &[]).status, 200);
    assert!(vendor.requests(PACKAGE).is_empty());
    assert!(!other.status().to_string().contains("paid_"));
}

#[test]
fn renewed_login_is_used_without_a_restart_or_another_download() {
    for proof in Proof::ALL {
        let room = Room::open(proof);
        assert_eq!(room.get(PACKAGE).status, 200);
        room.vendor.issue("room");
        assert!(room.get(PACKAGE).body == package(1), "{proof:?}");
        assert_eq!(room.vendor.download_count(PACKAGE), 1);
    }
}

#[test]
fn unchanged_certificate_is_not_read_for_each_request() {
    const CERTIFICATE_BYTES: u64 = 1 << 20;
    let room = Room::open(Proof::Certificate);
    let key = find_files(room.account.certificate_dir.as_ref().unwrap(), "-key.pem").remove(0);
    let mut certificate = fs::File::options().append(true).open(key.to_str().unwrap().replace("-key", "")).unwrap();
    certificate.write_all("comment\n".repeat(usize::try_from(CERTIFICATE_BYTES / 8).unwrap()).as_bytes()).unwrap();
    let bytes_read = || {
        let counters = fs::read_to_string(format!("/proc/{}/io", room.node.pid())).unwrap();
        counters.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    // A file that has only just changed is read again.
    room.node.wait_for(|| {
        let before = bytes_read();
        room.get(PACKAGE).status == 200 && bytes_read() - before < CERTIFICATE_BYTES
    });
}

#[test]
fn refused_login_is_reported_until_it_works_again() {
    let room = Room::open(Proof::Password);
    room.vendor.put("/content/dists/stable/InRelease", Page::new(b"public".to_vec()));
    assert_eq!((room.get(PACKAGE).status, room.problems().as_str()), (200, ""));

    room.vendor.revoke("room");
    let refusal = room.get(PACKAGE);
    assert!(refusal.status == 502 && refusal.header("proxy-status").unwrap().contains("refuses the login with 401"));
    assert_eq!(room.get("/content/dists/stable/InRelease").status, 200);
    assert!(room.problems().starts_with("room: 127.0.0.1 refuses"));
    let status = room.node.command(&["status"]).output().unwrap();
    assert!(String::from_utf8_lossy(&status.stdout).contains("the login room of lab1 does not work"), "{status:?}");

    room.vendor.issue("room");
    assert_eq!((room.get(PACKAGE).status, room.problems().as_str()), (200, ""));
}

#[test]
#[ignore = "needs user namespaces"]
fn doctor_names_a_refused_login() {
    let room = Room::open(Proof::Token);
    room.vendor.revoke("room");
    assert_eq!(room.get(PACKAGE).status, 502);
    let doctor = room.node.doctor();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("the login room of lab1 does not work"), "{doctor:?}");
}

#[test]
fn unusable_files_are_named_and_never_replaced_by_earlier_ones() {
    let room = Room::open(Proof::Certificate);
    let dir = room.account.certificate_dir.as_ref().unwrap();
    let key = || find_files(dir, "-key.pem").remove(0);
    let first_key = fs::read(key()).unwrap();
    let mistakes: [(&str, &dyn Fn()); 6] = [
        ("expired on", &|| drop(room.vendor.issue_valid_until("room", 2001))),
        ("another certificate", &|| fs::write(key(), &first_key).unwrap()),
        ("found none", &|| fs::remove_file(key()).unwrap()),
        ("found several", &|| ["a.pem", "a-key.pem"].iter().for_each(|name| fs::write(dir.join(name), "").unwrap())),
        ("PEM format", &|| fs::write(&room.account.ca_file, "text").unwrap()),
        ("line 1: ", &|| fs::write(&room.account.url_file, "http://example.org/").unwrap()),
    ];
    for (reason, make_mistake) in mistakes {
        assert_eq!((room.get(PACKAGE).status, room.problems().as_str()), (200, ""));
        make_mistake();
        assert_eq!(room.get(PACKAGE).status, 502);
        assert_eq!(room.get("/other/a.deb").status, 403);
        assert!(room.problems().contains(reason), "{reason}: {}", room.problems());
        room.vendor.issue("room");
    }
}

#[test]
fn removing_a_login_removes_only_its_files() {
    let other_vendor = Vendor::start(Proof::Token);
    other_vendor.put(PACKAGE, Page::new(package(2)));
    let other_settings = other_vendor.issue("other").settings(ROOM);
    let mut room = Room::open_with(Proof::Password, |settings, _| {
        Node::new(reserve_loopback_port(), &["127.0.0.0/8"], &format!("{settings}{other_settings}"))
    });
    assert_eq!(room.get(PACKAGE).status, 200);
    assert_eq!(request(&room.node, MEMBER, "GET", &other_vendor.private_path(PACKAGE), &[]).status, 200);

    let file = room.node.dir().join("imirror.toml");
    for (settings, expected) in [(room.account.settings(ROOM), [0, 1]), (other_settings, [0, 0])] {
        room.node.kill();
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&settings, "")).unwrap();
        room.node.run();
        assert_eq!([1, 2].map(|version| copies_on_disk(&room.node, &package(version)).len()), expected);
        assert_eq!(room.get(PACKAGE).status, 403);
    }
    assert!(!room.node.dir().join("cache/private-store").exists());
}
