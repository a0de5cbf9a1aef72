//! Counts the connections that a node opens to a real nginx, with and without HTTP/2 and `limit_conn`. nginx gets its
//! files from an origin that can withhold them, which keeps downloads concurrent until the test releases them.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::process::Command;

use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::nginx::{LoggedRequest, Nginx};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::relay::RecordingRelay;
use imirror_tests::site::{configure_site_node, live_node_count};
use imirror_tests::tls::CertificateAuthority;

/// The number of packages that are downloaded at once.
const PACKAGE_COUNT: usize = 30;
const PUBLISHED_PACKAGE_COUNT: usize = PACKAGE_COUNT + 1;

/// The status with which nginx closes a connection without a response.
const CLOSED_WITHOUT_RESPONSE: u16 = 444;

struct Mirror {
    origin: Origin,
    nginx: Nginx,
    relay: RecordingRelay,
    /// The address that clients request, which is that of nginx or of the relay in front of it.
    address: SocketAddr,
    node: Node,
    is_https: bool,
}

fn package_path(number: usize) -> String {
    pool_path(&format!("p{number}"))
}

fn package_body(number: usize) -> Vec<u8> {
    [b"!<arch>\n".to_vec(), pseudo_random_bytes(number as u64, 20_000)].concat()
}

impl Mirror {
    /// Starts a mirror whose packages are withheld. It uses HTTP/2 if there are `http2_directives`.
    fn start(http2_directives: Option<&str>, location: &str, node_config: &str) -> Self {
        let origin = Origin::start();
        let authority = CertificateAuthority::default();
        let packages: Vec<_> =
            (0..PUBLISHED_PACKAGE_COUNT).map(|number| (format!("p{number}"), package_body(number))).collect();
        let packages: Vec<_> = packages.iter().map(|(name, body)| (name.as_str(), body.as_slice())).collect();
        publish_deb_repository(&origin, 1, &packages);
        for path in (0..packages.len()).map(package_path) {
            origin.put(&path, origin.page(&path).with_misbehaviour(Misbehaviour::NoResponse));
        }
        let location = format!("{location} proxy_pass http://{};", origin.address());
        let nginx = match http2_directives {
            Some(directives) => Nginx::start_http2_mirror(&authority, directives, &location),
            None => Nginx::start_mirror(&location),
        };
        let address = nginx.address();
        let relay = RecordingRelay::start(nginx.address());
        let node =
            Node::new(reserve_loopback_port(), &[&address.to_string(), &relay.address().to_string()], node_config);
        let authority_file = node.dir().join("authority.pem");
        std::fs::write(&authority_file, authority.pem()).unwrap();
        let mut node = node.with_env_var("SSL_CERT_FILE", authority_file.to_str().unwrap());
        node.run();
        Self { origin, nginx, relay, address, node, is_https: http2_directives.is_some() }
    }

    fn behind_relay(self) -> Self {
        Self { address: self.relay.address(), ..self }
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{}{path}", if self.is_https { "HTTPS///" } else { "" }, self.address)
    }

    /// Lets the node learn the sizes and digests of the packages.
    fn fetch_metadata(&self) {
        for path in [RELEASE_PATH, PACKAGES_PATH] {
            assert_eq!(self.node.get(&self.url(path)).status, 200);
        }
        self.node.wait_for(|| self.node.status()["repos"][0]["roots"][0]["packages"] == PUBLISHED_PACKAGE_COUNT);
    }

    /// Downloads `PACKAGE_COUNT` packages at once. The origin withholds the packages until `condition` holds.
    fn download_packages(&self, condition: impl Fn() -> bool) {
        std::thread::scope(|scope| {
            for number in 0..PACKAGE_COUNT {
                scope.spawn(move || {
                    let response = self.node.get(&self.url(&package_path(number)));
                    assert!(response.status == 200 && response.body == package_body(number), "{}", response.status);
                });
            }
            self.node.wait_for(condition);
            self.origin.release_stalled_responses();
        });
        let served = || self.package_requests().iter().filter(|request| request.status == 200).count();
        self.node.wait_for(|| served() >= PACKAGE_COUNT);
    }

    fn origin_request_count(&self) -> usize {
        (0..PUBLISHED_PACKAGE_COUNT).map(|number| self.origin.requests(&package_path(number)).len()).sum()
    }

    fn package_requests(&self) -> Vec<LoggedRequest> {
        self.nginx.requests().into_iter().filter(|request| request.path.contains("/pool/")).collect()
    }

    /// Counts the refused requests. A reused connection that nginx closes without a response does not count, because
    /// the node cannot tell that from the end of an idle connection.
    fn refusal_count(&self) -> usize {
        let requests = self.package_requests();
        let was_reused = |connection: u64| requests.iter().filter(|other| other.connection == connection).count() > 1;
        let is_refusal = |request: &&LoggedRequest| match request.status {
            200 => false,
            CLOSED_WITHOUT_RESPONSE => !was_reused(request.connection),
            _ => true,
        };
        requests.iter().filter(is_refusal).count()
    }

    fn connection_count(&self) -> usize {
        self.nginx.requests().iter().map(|request| request.connection).collect::<HashSet<_>>().len()
    }

    fn command_output(&self, arguments: &[&str]) -> String {
        String::from_utf8(self.node.command(arguments).output().unwrap().stdout).unwrap()
    }
}

#[test]
#[ignore = "needs nginx"]
fn one_client_causes_as_many_connections_as_configured() {
    for (config, expected) in [("", 8), ("connections_per_host = 2\n", 2)] {
        let mirror = Mirror::start(None, "", config);
        mirror.download_packages(|| mirror.origin_request_count() >= expected);
        assert_eq!((mirror.connection_count(), mirror.package_requests().len()), (expected, PACKAGE_COUNT));
        assert!(mirror.package_requests().iter().all(|request| !request.is_pipelined), "no digest is known");
    }
}

#[test]
#[ignore = "needs nginx"]
fn small_packages_with_known_digests_are_pipelined() {
    let mirror = Mirror::start(None, "", "").behind_relay();
    mirror.fetch_metadata();
    // While the origin withholds all packages, a second request for one on the same connection must be pipelined.
    let has_pipelined = || mirror.relay.sent_text().iter().any(|requests| requests.matches("/pool/").count() > 1);
    mirror.download_packages(|| mirror.origin_request_count() >= 8 && has_pipelined());
    // A revalidation of the metadata does not wait for the packages, so it can need one more connection.
    let has_revalidated = mirror.origin.requests(RELEASE_PATH).len() > 1;
    assert!((8..=8 + usize::from(has_revalidated)).contains(&mirror.connection_count()));
    assert_eq!(mirror.package_requests().len(), PACKAGE_COUNT);
    mirror.node.wait_for_objects(PACKAGE_COUNT as u64 + 2);
}

#[test]
#[ignore = "needs nginx"]
fn other_client_is_served_while_one_client_occupies_all_connections() {
    let mirror = Mirror::start(None, "", "");
    let path = package_path(PACKAGE_COUNT);
    mirror.origin.put(&path, mirror.origin.page(&path).with_misbehaviour(Misbehaviour::None));
    let download_as_other_client = || {
        let options = ["-fsS", "--interface", "127.0.0.2", "--noproxy", "", "-x", &mirror.node.address()];
        Command::new("curl").args(options).arg(mirror.url(&path)).output().unwrap().stdout
    };
    mirror.download_packages(|| {
        mirror.origin_request_count() >= 8 && download_as_other_client() == package_body(PACKAGE_COUNT)
    });
    assert_eq!(mirror.connection_count(), 9);
}

#[test]
#[ignore = "needs nginx"]
fn http2_carries_all_downloads_at_once_on_the_configured_connections() {
    let mirror = Mirror::start(Some(""), "", "");
    mirror.download_packages(|| mirror.origin_request_count() == PACKAGE_COUNT);
    assert_eq!((mirror.connection_count(), mirror.package_requests().len()), (8, PACKAGE_COUNT));
    assert!(mirror.package_requests().iter().all(|request| request.is_http2));
}

#[test]
#[ignore = "needs nginx"]
fn mirror_that_sends_goaway_or_allows_one_stream_serves_everything() {
    for directives in ["keepalive_requests 4;", "http2_max_concurrent_streams 1;"] {
        let mirror = Mirror::start(Some(directives), "", "");
        mirror.download_packages(|| mirror.origin_request_count() >= 4);
        // The node may cancel a stream that has no response yet and repeat its request, so count only the responses.
        let responses = mirror.package_requests().iter().filter(|request| request.status == 200).count();
        assert_eq!(responses, PACKAGE_COUNT, "{directives}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn limit_of_a_mirror_is_learned_and_shown() {
    for (http2, status) in [(None, 429), (None, 403), (None, CLOSED_WITHOUT_RESPONSE), (Some(""), 503)] {
        let mirror = Mirror::start(http2, &format!("limit_conn visitors 3; limit_conn_status {status};"), "");
        // A pipeline that is closed is not a refusal yet. The node first repeats its requests one by one.
        let metadata_files = if status == CLOSED_WITHOUT_RESPONSE { 0 } else { 2 };
        if metadata_files > 0 {
            mirror.fetch_metadata();
        }
        mirror.download_packages(|| mirror.refusal_count() > 0 && mirror.origin_request_count() >= 3);
        let text = format!("{} accepts ", mirror.nginx.address());
        assert!(mirror.command_output(&["status"]).contains(&text), "{status}");
        assert!(mirror.command_output(&["why", "p0"]).contains(&text));
        mirror.node.wait_for_objects((PACKAGE_COUNT + metadata_files) as u64);
    }
}

#[test]
#[ignore = "needs nginx"]
fn listed_packages_wait_for_their_turn_however_often_they_are_refused() {
    for status in [403, 503] {
        let mirror = Mirror::start(
            None,
            &format!("proxy_buffering off; limit_conn visitors 1; limit_conn_status {status};"),
            "[freshness]\nmetadata = \"1h\"\n",
        );
        mirror.fetch_metadata();
        let first = package_path(0);
        mirror.origin.put(&first, mirror.origin.page(&first).with_misbehaviour(Misbehaviour::TrickleFrom(100)));
        let download =
            |number| assert!(mirror.node.get(&mirror.url(&package_path(number))).body == package_body(number));
        std::thread::scope(|scope| {
            scope.spawn(|| download(0));
            mirror.node.wait_for(|| mirror.node.status()["flights"][0]["total"] == package_body(0).len());
            scope.spawn(|| download(1));
            mirror.node.wait_for(|| mirror.refusal_count() >= 5);
            mirror.origin.release_stalled_responses();
        });
    }
}

#[test]
#[ignore = "needs nginx"]
fn forbidden_package_stays_forbidden_and_teaches_no_limit() {
    let mirror = Mirror::start(None, "", "");
    let forbidden = pool_path("forbidden");
    mirror.origin.put(&forbidden, mirror.origin.page(&package_path(0)).with_misbehaviour(Misbehaviour::Status(403)));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            mirror.node.wait_for(|| mirror.origin_request_count() >= 1);
            assert_eq!(mirror.node.get(&mirror.url(&forbidden)).status, 403);
        });
        mirror.download_packages(|| mirror.origin_request_count() >= 7);
    });
    assert!(!mirror.command_output(&["status"]).contains("at once"));
}

#[test]
#[ignore = "needs nginx"]
fn several_refused_files_do_not_wait_for_another_download_even_if_head_is_rejected() {
    let mirror = Mirror::start(None, "proxy_buffering off; if ($request_method = HEAD) { return 405; }", "");
    mirror.fetch_metadata();
    let mirror = &mirror;
    let slow = package_path(0);
    mirror.origin.put(&slow, mirror.origin.page(&slow).with_misbehaviour(Misbehaviour::TrickleFrom(100)));
    std::thread::scope(|scope| {
        let download = scope.spawn(|| mirror.node.get(&mirror.url(&slow)));
        mirror.node.wait_for(|| mirror.node.status()["flights"][0]["total"] == package_body(0).len());
        let refused = [(1, 403), (2, 403), (3, 503), (4, 503)].map(|(number, status)| {
            let path = package_path(number);
            mirror.origin.put(&path, mirror.origin.page(&path).with_misbehaviour(Misbehaviour::Status(status)));
            scope.spawn(move || assert_eq!(mirror.node.get(&mirror.url(&path)).status, status))
        });
        refused.into_iter().for_each(|request| request.join().unwrap());
        assert!(!download.is_finished());
        mirror.origin.release_stalled_responses();
    });
}

#[test]
fn runs_of_apt_on_one_workstation_do_not_wait_for_each_other_at_the_server() {
    let origin = Origin::start();
    publish_deb_repository(&origin, 1, &[("slow", &vec![1; 2_000_000]), ("other", &vec![2; 300_000])]);
    let slow = pool_path("slow");
    origin.put(&slow, origin.page(&slow).with_misbehaviour(Misbehaviour::TrickleFrom(100)));
    let addresses = [(); 2].map(|()| reserve_loopback_port());
    let site = [(0, "server"), (1, "workstation")].map(|(index, role)| {
        let mut node =
            configure_site_node(index, &addresses, &[origin.address()], "").with_env_var("IMIRROR_ROLE", role);
        node.run();
        node
    });
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    fetch_metadata(&site[1], &origin);
    let download =
        |path: &str| site[1].get_with_headers(&origin.url(path), &["User-Agent: Debian APT-HTTP/1.3 (2.6.1)"]);
    std::thread::scope(|scope| {
        scope.spawn(|| download(&slow));
        site[0].wait_for(|| !origin.requests(&slow).is_empty());
        let response = download(&pool_path("other"));
        origin.release_stalled_responses();
        assert_eq!(response.body.len(), 300_000);
        // A workstation that is kept waiting downloads the package itself.
        assert!(response.header("cache-status").unwrap().starts_with("lab1;"), "{:?}", response.headers);
    });
}
