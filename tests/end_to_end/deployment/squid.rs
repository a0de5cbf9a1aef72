//! Tests the setups in `deploy/squid/` with a real Squid: nodes as parents and siblings, helper programs, and
//! configuration updates. Clients must keep working when a node stops.

mod front;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use imirror_tests::http::{Connection, request};
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::start_site_at_addresses;
use imirror_tests::squid::{Squid, deploy_file, free_loopback_addresses, generated_squid_config};
use imirror_tests::wait::wait_until;

use super::numbered_packages::{assert_body, fetch_through_squid, numbered_package_path, publish_numbered_package};

/// Squid settings that cache packages in memory.
const SQUID_MEMORY_CACHE_CONFIG: &str = "cache_mem 64 MB\nmaximum_object_size_in_memory 8 MB\n";

fn start_site(count: u8, origin: &Origin) -> Vec<Node> {
    start_site_at_addresses(&free_loopback_addresses(count), &[origin.address()], |_| String::new())
}

/// Fetches new packages until Squid uses a route that matches `is_expected`.
fn fetch_until_route_matches(squid: &Squid, origin: &Origin, from: u32, is_expected: impl Fn(&str) -> bool) {
    let next = Cell::new(from);
    squid.wait_for("a matching route", || {
        next.set(next.get() + 1);
        is_expected(&fetch_through_squid(squid, origin, next.get()))
    });
}

#[test]
#[ignore = "needs Squid"]
fn squid_routes_packages_through_the_nodes_and_goes_direct_when_all_are_down() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    let squid = Squid::start_with_config(&generated_squid_config(&site[0], &[]));
    let routes: BTreeSet<String> = (0..16).map(|i| fetch_through_squid(&squid, &origin, i)).collect();
    assert_eq!(
        routes,
        BTreeSet::from(["CARP/127.0.0.2", "CARP/127.0.0.3"].map(String::from)),
        "both nodes get requests"
    );
    for i in 0..16 {
        let url = origin.url(&numbered_package_path(i));
        assert_body(&squid.get(&url), &pseudo_random_bytes(i.into(), 50_000));
        assert!(
            squid.wait_for_log_entry(&url, 2)[3].starts_with("TCP_MISS/"),
            "Squid does not cache the nodes' responses"
        );
    }
    assert_eq!(origin.body_bytes_sent(".deb"), 16 * 50_000, "each package is downloaded once");
    // Content that is not part of a repository bypasses the nodes.
    origin.put("/index.html", Page::new(b"hello".to_vec()));
    assert_body(&squid.get(&origin.url("/index.html")), b"hello");
    assert_eq!(squid.wait_for_log_entry(&origin.url("/index.html"), 1)[8], "HIER_DIRECT/127.0.0.1");
    assert!(!origin.requests("/index.html")[0].headers["via"].contains("imirror"));

    site[1].stop();
    for i in 0..32 {
        let body = publish_numbered_package(&origin, i);
        assert_body(&squid.get(&origin.url(&numbered_package_path(i))), &body);
    }
    assert!(fetch_through_squid(&squid, &origin, 40).starts_with("CARP/127.0.0.2"));
    site[0].kill();
    for i in 0..64 {
        let body = publish_numbered_package(&origin, i);
        assert_body(&squid.get(&origin.url(&numbered_package_path(i))), &body);
    }
    assert_eq!(fetch_through_squid(&squid, &origin, 80), "HIER_DIRECT/127.0.0.1");
    site[0].run();
    fetch_until_route_matches(&squid, &origin, 100, |route| route == "CARP/127.0.0.2");
}

#[test]
#[ignore = "needs Squid"]
fn squid_config_with_a_host_list_routes_only_packages_to_the_node() {
    let one = Origin::start();
    let two = Origin::start();
    let nodes =
        start_site_at_addresses(&free_loopback_addresses(1), &[one.address(), two.address()], |_| String::new());
    let refused = nodes[0].command(&["squid-config", "--match", "hosts"]).output().unwrap();
    assert!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("--match forms"),
        "{refused:?}"
    );
    publish_deb_repository(&one, 1, &[("hello", b"hello")]);
    fetch_metadata(&nodes[0], &one);
    nodes[0].wait_for(|| nodes[0].status()["repos"].as_array().is_some_and(|repos| !repos.is_empty()));
    let generated = nodes[0].command(&["squid-config", "--match", "both", "--json"]).output().unwrap();
    let generated: serde_json::Value = serde_json::from_slice(&generated.stdout).unwrap();
    assert_eq!(generated["hosts"], serde_json::json!(["127.0.0.1"]));
    assert_eq!(generated["nodes"][0]["address"], nodes[0].address());
    let squid = Squid::start_with_config(generated["text"].as_str().unwrap());
    assert_eq!(fetch_through_squid(&squid, &one, 1), "CARP/127.0.0.2");
    one.put("/index.html", Page::new(b"hello".to_vec()));
    assert_body(&squid.get(&one.url("/index.html")), b"hello");
    assert_eq!(squid.wait_for_log_entry(&one.url("/index.html"), 1)[8], "HIER_DIRECT/127.0.0.1");
}

/// A Squid helper process with piped input and output.
struct SquidHelperProcess(Child);

impl SquidHelperProcess {
    fn start(node: &Node, arguments: &[&str]) -> Self {
        let mut command = Command::new(imirror_tests::node::imirror_binary());
        command.args(arguments).args(["--node", &node.address()]);
        Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Sends all `lines` at once and returns the responses and the elapsed time.
    fn responses_to(&mut self, lines: Vec<u8>) -> (String, Duration) {
        let count = lines.iter().filter(|byte| **byte == b'\n').count();
        let mut input = self.0.stdin.take().unwrap();
        let output = self.0.stdout.as_mut().unwrap();
        let started = Instant::now();
        let writer = std::thread::spawn(move || {
            input.write_all(&lines).unwrap();
            input
        });
        let mut responses = Vec::new();
        let mut buffer = vec![0; 1 << 16];
        let mut left = count;
        while left > 0 {
            let read = output.read(&mut buffer).unwrap();
            assert!(read > 0, "the helper exited with {left} responses missing");
            left -= buffer[..read].iter().filter(|byte| **byte == b'\n').count();
            responses.extend(&buffer[..read]);
        }
        let elapsed = started.elapsed();
        self.0.stdin = Some(writer.join().unwrap());
        (String::from_utf8(responses).unwrap(), elapsed)
    }

    fn respond_to(&mut self, line: &str) -> String {
        self.responses_to(format!("{line}\n").into_bytes()).0
    }
}

impl Drop for SquidHelperProcess {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        if self.0.wait().is_ok_and(|status| !status.success()) && !std::thread::panicking() {
            panic!("a helper failed");
        }
    }
}

#[test]
fn squid_helpers_respond_at_once_and_leave_urls_unchanged_without_a_node() {
    let origin = Origin::start();
    let mut node = start_site(1, &origin).pop().unwrap();
    publish_deb_repository(&origin, 1, &[("hello", b"hello")]);
    fetch_metadata(&node, &origin);
    let url = origin.url(&pool_path("hello"));
    let mut rewrite = SquidHelperProcess::start(&node, &["squid-rewrite"]);
    let mut store_id = SquidHelperProcess::start(&node, &["squid-store-id"]);
    let id = "OK store-id=\"http://store-id.imirror.invalid/sha256/";
    node.wait_for(|| SquidHelperProcess::start(&node, &["squid-store-id"]).respond_to(&url).starts_with(id));
    let extras = "192.0.2.7/- - GET myip=192.0.2.1 myport=3128";
    let rewritten =
        format!("OK rewrite-url=\"http://{}/{}{}\"\n", node.address(), origin.address(), pool_path("hello"));
    assert_eq!(rewrite.respond_to(&format!("{url} {extras}")), rewritten);
    assert_eq!(rewrite.respond_to(&format!("17 {url} {extras}")), format!("17 {rewritten}"));
    assert!(store_id.respond_to(&format!("4 {url} {extras}")).starts_with(&format!("4 {id}")));
    let long = "x".repeat(100_000);
    for helper in [&mut rewrite, &mut store_id] {
        let lines =
            format!("1 http://example.org/ {extras}\n\n2 \n3 http://{long}\n4 example.org:443 192.0.2.7/- - CONNECT\n");
        let mut lines = lines.into_bytes();
        lines.extend(b"5 http://example.org/\xff.rpm\n");
        assert_eq!(helper.responses_to(lines).0, "1 ERR\nERR\n2 ERR\n3 ERR\n4 ERR\n5 ERR\n");
    }
    let request_lines = |count: u32| -> Vec<u8> {
        let line = |i: u32| {
            format!(
                "{i} {} {extras}\n",
                if i.is_multiple_of(2) { url.clone() } else { origin.url(&numbered_package_path(i)) }
            )
        };
        (0..count).map(line).collect::<String>().into_bytes()
    };
    for (name, helper) in [("squid-rewrite", &mut rewrite), ("squid-store-id", &mut store_id)] {
        let expected = helper.respond_to(&format!("{url} {extras}"));
        assert!(expected.starts_with("OK "), "{expected}");
        let (responses, elapsed) = helper.responses_to(request_lines(100_000));
        for (i, line) in responses.lines().enumerate() {
            let (channel, response) = line.split_once(' ').unwrap();
            assert_eq!(channel, i.to_string(), "responses are in request order: {line}");
            // On a busy machine, the node can miss the helper's timeout. The helper then responds ERR for one second.
            assert!(i % 2 == 1 || response == expected.trim_end() || response == "ERR", "{line}");
        }
        assert!(responses.contains(&expected));
        eprintln!("{name}: {:.0} lines a second", 1e5 / elapsed.as_secs_f64());
    }

    node.kill();
    for (name, helper) in [("squid-rewrite", &mut rewrite), ("squid-store-id", &mut store_id)] {
        helper.0.stdin.as_ref().unwrap();
        wait_until_helper_notices_stopped_node(helper, &url);
        let (responses, elapsed) = helper.responses_to(request_lines(100_000));
        assert!(responses.lines().enumerate().all(|(i, line)| line == format!("{i} ERR")));
        eprintln!("{name} without a node: {:.0} lines a second", 1e5 / elapsed.as_secs_f64());
    }
    node.run();
    for helper in [&mut rewrite, &mut store_id] {
        wait_until(|| helper.respond_to(&url) != "ERR\n");
    }
}

/// Waits until the Squid helper notices that its node has stopped. The first request can arrive before it does.
fn wait_until_helper_notices_stopped_node(helper: &mut SquidHelperProcess, url: &str) {
    wait_until(|| helper.respond_to(url) == "ERR\n");
}

#[test]
#[ignore = "needs Squid"]
fn package_urls_are_rewritten_to_the_node_while_it_is_up() {
    let origin = Origin::start();
    let mut node = start_site(1, &origin).pop().unwrap();
    let mut squid = Squid::new();
    let port = node.address().rsplit_once(':').unwrap().1.to_owned();
    let squid_config = |squid: &Squid, more: &str| {
        let program = format!("{} squid-rewrite --node {}{more}", squid.imirror_binary_for_squid(), node.address());
        let replacements = [("/usr/bin/imirror squid-rewrite", &*program), ("port 3142", &format!("port {port}"))];
        format!("{}http_access allow localhost\n", deploy_file("rewrite.conf", &replacements))
    };
    let rewriting = squid_config(&squid, "");
    let redirecting = squid_config(&squid, " --redirect");
    squid.configure(&rewriting);
    squid.run();
    let body = pseudo_random_bytes(1, 100_000);
    // Squid would decode the escapes in an unquoted helper response.
    let escaped = "/pool/libstdc%2b%2b_1_amd64.deb";
    origin.put(escaped, Page::new(body.clone()));
    for times in 1..3 {
        assert_body(&squid.get(&origin.url(escaped)), &body);
        assert_eq!(squid.wait_for_log_entry(&origin.url(escaped), times)[8], "HIER_DIRECT/127.0.0.2");
    }
    assert_eq!(origin.body_bytes_sent("_1_amd64.deb"), body.len());
    assert!(origin.requests(escaped)[0].headers["via"].contains("(imirror)"));
    origin.put("/index.html", Page::new(b"hello".to_vec()));
    assert_body(&squid.get(&origin.url("/index.html")), b"hello");
    assert_eq!(squid.wait_for_log_entry(&origin.url("/index.html"), 1)[8], "HIER_DIRECT/127.0.0.1");

    node.stop();
    assert_eq!(fetch_through_squid(&squid, &origin, 2), "HIER_DIRECT/127.0.0.1");
    node.run();
    fetch_until_route_matches(&squid, &origin, 10, |route| route == "HIER_DIRECT/127.0.0.2");
    node.kill();
    fetch_until_route_matches(&squid, &origin, 1000, |route| route == "HIER_DIRECT/127.0.0.1");

    node.run();
    squid.stop();
    squid.configure(&redirecting);
    squid.run();
    let response = squid.get(&origin.url(escaped));
    let location = response.header("location").expect("a redirect").to_owned();
    assert_eq!(
        (response.status, &*location),
        (302, &*format!("http://{}/{}{escaped}", node.address(), origin.address()))
    );
    let path = location.strip_prefix(&format!("http://{}", node.address())).unwrap();
    assert_body(&request(&node.address(), "GET", path, &node.address(), &[]), &body);
    assert_eq!(squid.get(&origin.url(escaped)).status, 302, "Squid redirects the client");
    assert_body(&squid.get(&location), &body);
    assert_body(&squid.get(&origin.url(escaped)), &body);
    node.stop();
    assert_body(&squid.get(&origin.url(escaped)), &body);
}

#[test]
#[ignore = "needs Squid"]
fn squid_that_blocks_packages_is_reported_with_a_remedy() {
    let origin = Origin::start();
    let mut squid = Squid::new();
    let body = publish_numbered_package(&origin, 1);
    let html = b"<!DOCTYPE html><html><body>No packages in working hours</body></html>";
    origin.put("/blocked", Page::new(html.to_vec()).with_header("Content-Type: text/html"));
    let node = Node::start(&[origin.address()], &format!("proxy = \"http://{}\"\n", squid.address()));
    let output_of = |subcommand: &[&str]| String::from_utf8(node.command(subcommand).output().unwrap().stdout).unwrap();
    let remedy = "ask the proxy's administrator to allow this machine to download packages from 127.0.0.1";
    let page = format!("deny_info 302:{} blocked\n", origin.url("/blocked"));
    let block = "acl blocked urlpath_regex \\.deb$\nhttp_access deny blocked\n";
    for (lines, status, reason) in [
        (block.to_owned(), 403, "its access rules deny the request (403)"),
        (format!("{block}{page}"), 200, "received a web page instead of a package (200)"),
        (String::new(), 200, ""),
    ] {
        squid.configure(&format!("{lines}http_access allow localhost\n"));
        squid.run();
        let response = node.get(&origin.url(&numbered_package_path(1)));
        assert_eq!((response.status, response.body == body), (status, reason.is_empty()));
        let status = output_of(&["doctor"]);
        let log = output_of(&["why", "p1_1_amd64.deb"]);
        assert_eq!(status.contains(remedy), !reason.is_empty(), "{status}");
        assert!(log.contains(reason) && log.contains(remedy), "{log}");
        squid.stop();
    }
}

/// Squid settings that limit each client machine to two connections.
const TWO_CONNECTION_LIMIT_CONFIG: &str = "acl many maxconn 2\nhttp_access deny many\n";

#[test]
#[ignore = "needs Squid"]
fn tunnel_waits_when_squid_limits_connections() {
    let origin = Origin::start();
    let squid = Squid::start_with_config(TWO_CONNECTION_LIMIT_CONFIG);
    let port = origin.address().rsplit_once(':').unwrap().1;
    let more = format!("proxy = \"http://{}\"\n[clients]\nconnect_ports = [{port}]\n", squid.address());
    let node = Node::start(&[origin.address()], &more);
    let open = || {
        let mut client = Connection::open(&node.address());
        client.send(&format!("CONNECT {0} HTTP/1.1\r\nHost: {0}\r\n\r\n", origin.address()));
        client
    };
    let mut first = open();
    let mut second = open();
    assert_eq!((first.read_head().unwrap().0, second.read_head().unwrap().0), (200, 200));
    let mut third = open();
    squid.wait_for_log("TCP_DENIED/403");
    drop(first);
    assert_eq!(third.read_head().unwrap().0, 200);
}

#[test]
#[ignore = "needs Squid"]
fn three_clients_are_served_through_a_squid_limited_to_two_connections() {
    for (lines, file, refusal) in [
        (TWO_CONNECTION_LIMIT_CONFIG, "access.log", "TCP_DENIED/403"),
        // Squid admits one more connection than this setting names.
        ("client_ip_max_connections 1\n", "cache.log", "attempting more than"),
    ] {
        let origin = Origin::start();
        let squid = Squid::start_with_config(lines);
        let node = Node::start(&[origin.address()], &format!("proxy = \"http://{}\"\n", squid.address()));
        let bodies: Vec<Vec<u8>> = (1..=3).map(|number| pseudo_random_bytes(number, 3_000_000)).collect();
        for (number, body) in (1..).zip(&bodies) {
            origin.put(
                &numbered_package_path(number),
                Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)),
            );
        }
        std::thread::scope(|scope| {
            let get = |number| node.get(&origin.url(&numbered_package_path(number)));
            let clients: Vec<_> = (1..=3).map(|number| scope.spawn(move || get(number))).collect();
            squid.wait_for(refusal, || squid.read_file(file).contains(refusal));
            origin.release_stalled_responses();
            for (client, body) in clients.into_iter().zip(&bodies) {
                assert_body(&client.join().unwrap(), body);
            }
        });
    }
}

#[test]
#[ignore = "needs Squid"]
fn squid_stores_a_package_once_for_all_mirrors() {
    let one = Origin::start();
    let two = Origin::start();
    let three = Origin::start();
    let hello = pseudo_random_bytes(1, 300_000);
    let other = pseudo_random_bytes(2, 1000);
    for origin in [&one, &two] {
        publish_deb_repository(origin, 1, &[("hello", &hello), ("other", &other)]);
    }
    // A different repository has different content under the same name.
    let foreign = pseudo_random_bytes(3, 300_000);
    publish_deb_repository(&three, 1, &[("hello", &foreign)]);
    let origins = [&one, &two, &three];
    let allow = origins.map(Origin::address);
    let mut node = start_site_at_addresses(&free_loopback_addresses(1), &allow, |_| String::new()).pop().unwrap();
    origins.iter().for_each(|origin| fetch_metadata(&node, origin));
    let mut helper = SquidHelperProcess::start(&node, &["squid-store-id"]);
    for origin in origins {
        node.wait_for(|| node.status()["repos"].as_array().is_some_and(|repos| repos.len() == 3));
        wait_until(|| helper.respond_to(&origin.url(&pool_path("hello"))) != "ERR\n");
    }
    let mut squid = Squid::new();
    let program = format!("{} squid-store-id --node {}", squid.imirror_binary_for_squid(), node.address());
    let lines = deploy_file("store-id.conf", &[("/usr/bin/imirror squid-store-id", &program)]);
    squid.configure(&format!("{SQUID_MEMORY_CACHE_CONFIG}{lines}http_access allow localhost\n"));
    squid.run();
    assert_body(&squid.get(&one.url(&pool_path("hello"))), &hello);
    assert_body(&squid.get(&two.url(&pool_path("hello"))), &hello);
    assert_eq!(
        (one.body_bytes_sent(".deb"), two.body_bytes_sent(".deb")),
        (hello.len(), 0),
        "both mirrors share one copy"
    );
    assert!(squid.wait_for_log_entry(&two.url(&pool_path("hello")), 1)[3].contains("HIT"));
    assert_body(&squid.get(&three.url(&pool_path("hello"))), &foreign);

    node.kill();
    assert_body(&squid.get(&one.url(&pool_path("other"))), &other);
    assert_body(&squid.get(&two.url(&pool_path("other"))), &other);
    assert_body(&squid.get(&three.url(&pool_path("hello"))), &foreign);
    assert_eq!(two.body_bytes_sent("other_1_amd64.deb"), other.len(), "the package is cached under its own URL");
}

/// The process that keeps the generated Squid configuration up to date. It is stopped when the test ends.
struct ConfigWatcherProcess(Child);

impl Drop for ConfigWatcherProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        self.0.wait().unwrap();
    }
}

/// Waits until Squid has reloaded its configuration `count` times and accepts connections again. A reload closes
/// Squid's port and its access log, so a request at that time can fail or be missing from the log.
fn wait_for_reloads(squid: &Squid, count: usize) {
    squid.wait_for("a reload", || {
        let log = squid.read_file("cache.log");
        let after_reload = log.split("Reconfiguring Squid Cache").nth(count);
        after_reload.is_some_and(|lines| lines.contains("Accepting HTTP Socket connections"))
    });
    squid.wait_for_peers();
}

#[test]
#[ignore = "needs Squid"]
fn generated_squid_config_is_kept_up_to_date_and_squid_reloads_it() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    let mut squid = Squid::new();
    let file = squid.dir().join("imirror.conf");
    let include = file.display().to_string();
    squid.configure(&format!("include {include}\nhttp_access allow localhost\n"));
    let reload = squid.command(&["-k", "reconfigure"]);
    let words = [reload.get_program()].into_iter().chain(reload.get_args()).map(|word| word.to_str().unwrap());
    // Squid 5.7 exits if it is reconfigured before it has opened its ports.
    let started = squid.dir().join("started");
    let reconfigure = format!("test -e {} && {}", started.display(), words.collect::<Vec<_>>().join(" "));
    let mut watch =
        site[0].command(&["squid-config", "--watch", &include, "--every", "1s", "--reconfigure", &reconfigure]);
    let log = squid.dir().join("watch.log");
    let mut watcher = ConfigWatcherProcess(watch.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    let peers = || std::fs::read_to_string(&file).unwrap_or_default().matches("\ncache_peer 127.0.0.").count();
    squid.wait_for("two nodes", || peers() == 2);
    assert_eq!(
        std::fs::read_to_string(&file).unwrap(),
        generated_squid_config(&site[0], &[]),
        "the file matches the output of squid-config"
    );
    // The first reload fails, because Squid is not running yet.
    squid.wait_for("an error in the log", || std::fs::read_to_string(&log).unwrap().contains("failed"));
    squid.run();
    std::fs::write(started, "").unwrap();
    wait_for_reloads(&squid, 1);
    let routes: BTreeSet<String> = (0..16).map(|i| fetch_through_squid(&squid, &origin, i)).collect();
    assert_eq!(routes.len(), 2);

    site[1].stop();
    squid.wait_for("one node", || peers() == 1);
    wait_for_reloads(&squid, 2);
    let routes: BTreeSet<String> = (20..36).map(|i| fetch_through_squid(&squid, &origin, i)).collect();
    assert_eq!(routes, BTreeSet::from(["CARP/127.0.0.2".to_owned()]));

    // When the node that supplies the node list dies, the generated Squid configuration keeps its last content, and
    // Squid still finds a route.
    let before = std::fs::read_to_string(&file).unwrap();
    site[0].kill();
    squid.wait_for("an error in the log", || std::fs::read_to_string(&log).unwrap().contains("was left unchanged"));
    assert!(watcher.0.try_wait().unwrap().is_none());
    assert_eq!(std::fs::read_to_string(&file).unwrap(), before);
    assert_eq!(fetch_through_squid(&squid, &origin, 40), "HIER_DIRECT/127.0.0.1");
    site[0].run();
    site[1].run();
    squid.wait_for("both again", || peers() == 2);
}

/// Checks that Squid accepts the configuration files in `deploy/squid/` that have no test of their own.
#[test]
#[ignore = "needs Squid"]
fn squid_accepts_all_shipped_configuration_files() {
    for name in
        ["nodes-as-parents.conf", "nodes-as-siblings.conf", "squid-as-parent.conf", "rewrite.conf", "store-id.conf"]
    {
        let squid = Squid::new();
        let lines = match name {
            "rewrite.conf" => deploy_file(name, &[("/usr/bin/imirror", "/bin/true")]),
            "store-id.conf" => deploy_file(name, &[("/usr/bin/imirror", "/bin/true")]),
            _ => deploy_file(name, &[]),
        };
        squid.configure(&lines);
        let parsed = squid.command(&["-k", "parse"]).stderr(Stdio::piped()).output().unwrap();
        let output = String::from_utf8_lossy(&parsed.stderr);
        let failures: Vec<&str> = output
            .lines()
            .filter(|line| line.contains("ERROR") || line.contains("WARNING") || line.contains("FATAL"))
            .collect();
        assert!(parsed.status.success() && failures.is_empty(), "{name}: {failures:?}\n{output}");
    }
}
