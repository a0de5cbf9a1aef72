//! Tests startup, shutdown and diagnostics as an operator or a service manager sees them.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use imirror_tests::http::Connection;
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port, without_capabilities};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::start_site;

/// Starts a download and reads its first `initial_bytes` bytes.
fn begin_stalled_download(
    node: &Node,
    origin: &Origin,
    path: &str,
    initial_bytes: usize,
) -> (Connection, Vec<u8>, usize) {
    let mut connection = Connection::open(&node.address());
    connection.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(path), origin.address()));
    let (status, headers) = connection.read_head().unwrap();
    let length = headers.iter().find(|(name, _)| name == "content-length").unwrap().1.parse().unwrap();
    let part = connection.read(initial_bytes);
    assert_eq!((status, part.len()), (200, initial_bytes));
    (connection, part, length)
}

#[test]
fn shutdown_lets_client_downloads_finish() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    let hit = pseudo_random_bytes(1, 30_000_000);
    let miss = pseudo_random_bytes(2, 3_000_000);
    origin.put("/hit_1.deb", Page::new(hit.clone()));
    assert_eq!(node.get(&origin.url("/hit_1.deb")).body, hit);
    origin.put("/miss_1.deb", Page::new(miss.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
    // One client reads a cached file slowly, and another waits for upstream.
    let mut downloads = [(begin_stalled_download(&node, &origin, "/hit_1.deb", 1000), &hit)];
    let mut others = [(begin_stalled_download(&node, &origin, "/miss_1.deb", 500_000), &miss)];
    node.signal("-TERM");
    node.wait_for_log("stopping");
    origin.release_stalled_responses();
    for ((connection, part, length), body) in downloads.iter_mut().chain(&mut others) {
        part.extend(connection.read(*length - part.len()));
        assert!(part == *body, "{} of {length}", part.len());
    }
    assert_eq!(node.wait_for_exit(), Some(0), "{}", node.log());
    node.run();
    assert_eq!(node.get(&origin.url("/miss_1.deb")).body, miss);
    assert_eq!(origin.body_bytes_sent("_1.deb"), hit.len() + miss.len(), "both were stored");
}

/// The response in progress is completed, and the connection closes before the next response starts.
#[test]
fn shutdown_closes_a_pipelined_connection_between_responses() {
    const PIPELINED_REQUEST_COUNT: usize = 100;
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "[freshness]\npackage = \"immutable\"\n");
    let body = pseudo_random_bytes(1, 200_000);
    origin.put("/p_1.deb", Page::new(body.clone()));
    let get = format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url("/p_1.deb"), origin.address());
    let mut warm = Connection::open(&node.address());
    for _ in 0..2 {
        warm.send(&get);
        assert_eq!(warm.read_response(false).expect("a response").body, body);
    }
    let mut idle = Connection::open(&node.address());
    idle.send(&get);
    assert_eq!(idle.read_response(false).expect("a response").body, body);
    let mut pipelined = Connection::open(&node.address());
    pipelined.send(&get.repeat(PIPELINED_REQUEST_COUNT));
    assert_eq!(pipelined.read_head().expect("a response").0, 200);
    node.signal("-TERM");
    node.wait_for_log("stopping");
    assert!(idle.read_response(false).is_none(), "the idle connection is closed without further data");
    assert!(pipelined.read(body.len()) == body);
    let mut responses = 1;
    while let Some(response) = pipelined.read_response(false) {
        assert!(response.complete && response.body == body);
        responses += 1;
    }
    assert!(responses <= PIPELINED_REQUEST_COUNT);
    assert_eq!(node.wait_for_exit(), Some(0), "{}", node.log());
}

#[test]
fn shutdown_serves_a_client_that_has_just_connected() {
    let mut node = Node::start(&[], "");
    let mut early = Connection::open(&node.address());
    // Once this later request has been served, the earlier connection has been accepted too.
    assert_eq!(node.request("GET", "/-/health", &node.address(), &[]).status, 200);
    node.signal("-TERM");
    node.wait_for_log("stopping");
    early.send("GET /-/health HTTP/1.1\r\nHost: lab1\r\n\r\n");
    assert_eq!(early.read_response(false).expect("a response").status, 200);
    assert_eq!(node.wait_for_exit(), Some(0), "{}", node.log());
}

#[test]
fn second_signal_stops_the_node_at_once_and_loses_nothing() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    let body = pseudo_random_bytes(3, 3_000_000);
    origin.put("/p_1.deb", Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(2_000_000)));
    // Read up to the stall, so that the node has received all of these bytes before it is stopped.
    let (mut connection, part, length) = begin_stalled_download(&node, &origin, "/p_1.deb", 2_000_000);
    node.signal("-TERM");
    node.wait_for_log("stopping");
    node.signal("-TERM");
    let rest = connection.read(length - part.len());
    assert!(part.len() + rest.len() < length, "the response is visibly truncated");
    assert_eq!(node.wait_for_exit(), Some(0), "{}", node.log());
    origin.put("/p_1.deb", Page::new(body.clone()));
    node.run();
    assert_eq!(node.get(&origin.url("/p_1.deb")).body, body);
    let ranges: Vec<_> =
        origin.requests("/p_1.deb").iter().map(|request| request.headers.get("range").cloned()).collect();
    assert_eq!(ranges, [None, Some("bytes=2000000-".into())], "{}", node.log());
}

#[test]
fn node_sends_status_notifications_to_systemd() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let next = || {
        let mut message = [0; 4096];
        let len = socket.recv(&mut message).expect("the notification arrives in time");
        String::from_utf8(message[..len].to_vec()).unwrap()
    };
    let mut node = Node::new(reserve_loopback_port(), &[], "")
        .with_env_var("NOTIFY_SOCKET", path.to_str().unwrap())
        .with_env_var("WATCHDOG_USEC", "50000");
    node.run();
    assert_eq!(next().trim(), "READY=1");
    let mut watchdog_pings = 0;
    let mut line = None;
    while watchdog_pings < 5 || line.is_none() {
        match next().trim() {
            "WATCHDOG=1" => watchdog_pings += 1,
            other => line = other.strip_prefix("STATUS=").map(ToOwned::to_owned).or_else(|| panic!("{other}")),
        }
    }
    assert_eq!(line.unwrap(), "0 objects, 0.0 of 1.0 GiB; 0 downloads");
    node.signal("-TERM");
    let stopping = std::iter::repeat_with(next).find(|message| !message.starts_with("WATCHDOG=1")).unwrap();
    assert!(stopping.lines().any(|line| line == "STOPPING=1"), "{stopping}");
    assert_eq!(node.wait_for_exit(), Some(0));
}

#[test]
fn control_socket_is_restricted_to_its_owner() {
    for umask in ["000", "022", "077"] {
        assert_private_control_socket(umask);
    }
}

/// Only root can use a directory that was created without write permission.
#[test]
#[ignore = "needs root"]
fn control_socket_is_writable_for_its_owner_despite_the_umask() {
    assert_private_control_socket("277");
}

fn assert_private_control_socket(umask: &str) {
    let mut node =
        Node::new(reserve_loopback_port(), &[], "").wrapped_in(&["sh", "-c", "umask $0; exec \"$@\"", umask]);
    node.run();
    let mode = std::fs::metadata(node.dir().join("state/control.sock")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "umask {umask}");
    assert_eq!(node.status()["node"]["name"], "lab1");
}

/// Returns the error message and exit code of a node that cannot start.
fn startup_error_and_exit_code(node: &Node) -> (String, Option<i32>) {
    let output = node.command(&["run"]).output().unwrap();
    (String::from_utf8(output.stderr).unwrap(), output.status.code())
}

#[test]
#[ignore = "needs user namespaces"]
fn startup_failure_reports_cause_and_remedy() {
    let new_node = || Node::new(reserve_loopback_port(), &[], "");
    let expect = |node: &Node, expected: &[&str], code| {
        let (text, exit_code) = startup_error_and_exit_code(node);
        assert!(
            exit_code == Some(code) && expected.iter().all(|word| text.contains(word)),
            "{expected:?} {exit_code:?}: {text}"
        );
    };

    let node = new_node();
    std::fs::write(node.dir().join("cache"), "").unwrap();
    expect(&node, &["/cache", "not a directory", "`cache_dir`"], 1);

    let node = new_node();
    std::fs::write(node.dir().join("state"), "").unwrap();
    expect(&node, &["imirror.toml:3", "/state/token", "Not a directory"], 2);

    let node = new_node().wrapped_in(without_capabilities());
    let cache = node.dir().join("cache");
    std::fs::create_dir(&cache).unwrap();
    std::fs::set_permissions(&cache, std::fs::Permissions::from_mode(0o500)).unwrap();
    expect(&node, &["/cache", "Permission denied", "make the user that runs imirror its owner", "`cache_dir`"], 1);

    let node = new_node();
    let cache = node.dir().join("cache");
    let namespace = Namespace::new();
    namespace.mount_tmpfs(&cache, "ro");
    let node = node.with_env_var("IMIRROR_CACHE_DIR", cache.join("missing").to_str().unwrap());
    expect(&node.in_mount_namespace(namespace), &["/cache", "read-only", "`cache_dir`"], 1);

    let node = new_node();
    let taken = std::net::TcpListener::bind(node.address()).unwrap();
    expect(&node, &[&node.address(), "another imirror or apt-cacher-ng", "`listen` or IMIRROR_LISTEN"], 1);
    drop(taken);

    let node = new_node().with_env_var("IMIRROR_SOCKET", "/proc/nowhere/control.sock");
    expect(&node, &["/proc/nowhere", "--socket or IMIRROR_SOCKET"], 1);

    let node = new_node();
    let config = node.dir().join("imirror.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    for (wrong, expected) in [
        ("cache_size = \"lots\"", "imirror.toml:5: `cache_size`"),
        ("cache_sise = \"1GiB\"", "imirror.toml:5: unknown key `cache_sise`"),
    ] {
        std::fs::write(&config, text.replace("cache_size = \"1GiB\"", wrong)).unwrap();
        expect(&node, &[expected], 2);
    }
    let missing_config = Command::new(imirror_binary()).args(["run", "--config", "/nowhere.toml"]).output().unwrap();
    assert_eq!(missing_config.status.code(), Some(2), "{missing_config:?}");
}

fn output_of(node: &Node, line: &[&str]) -> String {
    let output = node.command(line).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
#[ignore = "needs user namespaces"]
fn failed_node_is_reported_missing_and_a_stopped_node_as_stopped() {
    let origin = Origin::start();
    let mut nodes = start_site(3, &origin);
    nodes[1].stop();
    nodes[2].kill();
    let names = |node: &Node| {
        let gone = node.status()["site"]["gone"].as_array().cloned().unwrap_or_default();
        gone.iter().map(|it| it["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    nodes[0].wait_for(|| names(&nodes[0]) == ["lab3"]);
    let output = output_of(&nodes[0], &["nodes"]);
    let line = output.lines().find(|line| line.starts_with("lab3")).expect("the dead node is listed");
    assert!(line.contains("missing for") && output.contains("stopped"), "{output}");
    assert!(
        output_of(&nodes[0], &["status"]).contains("lab3 has been missing for"),
        "{}",
        output_of(&nodes[0], &["status"])
    );
    let doctor_output = String::from_utf8(nodes[0].doctor().stdout).unwrap();
    assert!(doctor_output.contains("warn  node            lab3 has been missing"), "{doctor_output}");
    assert!(doctor_output.contains("warn  node            lab2 stopped"), "{doctor_output}");
}

#[test]
#[ignore = "needs user namespaces"]
fn unresponsive_configured_upstream_is_reported_as_unreachable_but_a_mistyped_host_name_is_not() {
    // Nothing listens on this port.
    let silent = reserve_loopback_port().to_string();
    let origin = Origin::start();
    let node = Node::start(&[&silent, origin.address()], &format!("[repos.own]\nupstreams = [\"http://{silent}/\"]\n"));
    // Once any upstream server has worked, a mistyped host name is not reported as a problem of the site.
    origin.put("/p_1.deb", Page::new(pseudo_random_bytes(1, 2048)));
    assert_eq!(node.get(&origin.url("/p_1.deb")).status, 200);
    assert_eq!(node.get("http://mirrror.invalid/p_1.deb").status, 504);
    assert!(!output_of(&node, &["status"]).contains("UNREACHABLE"), "{}", output_of(&node, &["status"]));
    assert!(
        output_of(&node, &["status"]).contains("cannot resolve mirrror.invalid"),
        "{}",
        output_of(&node, &["status"])
    );
    assert_eq!(node.get(&format!("http://{silent}/p_1.deb")).status, 502);
    node.wait_for(|| output_of(&node, &["status"]).contains("UNREACHABLE"));
    let doctor_output = String::from_utf8(node.doctor().stdout).unwrap();
    assert!(doctor_output.contains(&format!("warn  upstream        lab1 cannot reach {silent}")), "{doctor_output}");
    assert!(doctor_output.contains("uplink and firewall"), "{doctor_output}");
}

#[test]
fn dead_mirrors_raise_no_alarm_while_the_last_one_works() {
    let origin = Origin::start();
    let mut mirrors = Vec::from_iter((0..4).map(|_| format!("http://{}/", reserve_loopback_port())));
    mirrors.push(origin.url("/"));
    let node = Node::start(&["127.0.0.1"], &format!("[repos.own]\nupstreams = {mirrors:?}\n"));
    let download = |path| node.request("GET", path, &node.address(), &[]).status;
    let has_alarm = || output_of(&node, &["status"]).contains("UNREACHABLE");
    origin.put("/p_1.deb", Page::new(pseudo_random_bytes(1, 2048)));
    assert_eq!(download("/own/p_1.deb"), 200);
    let report = String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(report.contains(&format!("the node reaches {}", origin.address())), "{report}");
    assert!(!has_alarm());

    origin.put("/p_2.deb", Page::new(Vec::new()).with_status(500));
    assert!(download("/own/p_2.deb") >= 500);
    node.wait_for(has_alarm);
    let report = String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(report.contains("lab1 cannot reach") && has_alarm(), "{report}");
    origin.put("/p_3.deb", Page::new(pseudo_random_bytes(3, 2048)));
    assert_eq!(download("/own/p_3.deb"), 200);
    node.wait_for(|| !has_alarm());

    assert!(download("/own/missing_1.deb") >= 400);
    node.wait_for(has_alarm);
}

#[test]
fn client_list_shows_the_setting_that_permits_a_refused_client() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    assert!(output_of(&node, &["clients"]).contains("No clients have used this node yet"));
    origin.put("/p_1.deb", Page::new(pseudo_random_bytes(1, 2048)));
    (0..2).for_each(|_| assert_eq!(node.get(&origin.url("/p_1.deb")).status, 200));
    node.wait_for(|| output_of(&node, &["clients"]).contains(" 2   4.0 KiB  2.0 KiB         50 %"));
    node.wait_for(|| output_of(&node, &["clients"]).contains("127.0.0.1  localhost"));
    // The client is still listed after a restart with a configuration that no longer permits it.
    node.stop();
    let config = node.dir().join("imirror.toml");
    let text = std::fs::read_to_string(&config).unwrap() + "[clients]\nallow = [\"192.0.2.0/24\"]\n";
    std::fs::write(&config, text).unwrap();
    node.run();
    let output = output_of(&node, &["clients"]);
    assert!(output.contains("4.0 KiB  2.0 KiB") && output.contains("refused"), "{output}");
    assert!(output.contains("allow = [\"192.0.2.0/24\", \"127.0.0.1\"]"), "{output}");
    let refused = node.get(&origin.url("/p_1.deb"));
    assert!(refused.status == 403 && String::from_utf8_lossy(&refused.body).contains("\"127.0.0.1\"]"), "{refused:?}");
    let doctor = String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(doctor.contains("To serve them, add their network"), "{doctor}");
}

#[test]
fn why_command_reports_location_source_and_errors_of_a_file() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    let url = origin.url("/pool/vlc_3.0.21-1_amd64.deb");
    origin.put("/pool/vlc_3.0.21-1_amd64.deb", Page::new(pseudo_random_bytes(1, 3000)));
    (0..2).for_each(|_| assert_eq!(nodes[0].get(&url).status, 200));
    for name in ["vlc", "vlc:amd64", "vlc_3.0.21-1_amd64.deb", &url, url.trim_start_matches("http://")] {
        let output = output_of(&nodes[0], &["why", name]);
        assert!(output.starts_with(&format!("{url}\n")), "{name}: {output}");
        for part in
            ["2.9 KiB, cached", "came from     127.0.0.1", "for 127.0.0.1: downloaded from upstream", "from this node"]
        {
            assert!(output.contains(part), "{part}: {output}");
        }
    }
    let line_count = |arguments| output_of(&nodes[0], arguments).lines().count();
    assert!(line_count(&["why", "--verbose", "vlc"][..]) > line_count(&["why", "vlc"][..]));
    // Wait until `imirror lookup` on the second node reports that the file would come from the first node.
    nodes[1].wait_for(|| output_of(&nodes[1], &["lookup", &url]).contains("next time get it from lab1"));
    assert!(
        output_of(&nodes[1], &["why", &url]).contains("other nodes   lab1"),
        "{}",
        output_of(&nodes[1], &["why", &url])
    );
    // The second node also finds the file by package name, and shows the clients of the node that holds it.
    let output = output_of(&nodes[1], &["why", "vlc"]);
    for part in [&url, "other nodes   lab1", "for 127.0.0.1: downloaded from upstream", "from lab1 after revalidation"]
    {
        assert!(output.contains(part), "{part}: {output}");
    }
    assert_eq!(nodes[0].get(&origin.url("/pool/none_1_all.deb")).status, 404);
    let output = output_of(&nodes[0], &["why", "none"]);
    assert!(output.contains("not found upstream (status 404)") && !output.contains("came from"), "{output}");
    // A private response passes through and is not stored.
    origin.put("/pool/private_1_all.deb", Page::new(pseudo_random_bytes(2, 500)).with_header("Cache-Control: private"));
    assert_eq!(nodes[0].get(&origin.url("/pool/private_1_all.deb")).status, 200);
    let output = output_of(&nodes[0], &["why", "private"]);
    assert!(output.contains("not cached") && output.contains("\n  log  "), "{output}");
    let nothing = nodes[0].command(&["why", "vcl"]).output().unwrap();
    assert!(
        nothing.status.code() == Some(1) && nothing.stdout.starts_with(b"No client has requested vcl"),
        "{nothing:?}"
    );
    assert!(output_of(&nodes[0], &["why", "“vlc”"]).contains("curly quotes"));
    assert_eq!(nodes[0].command(&["why", " "]).output().unwrap().status.code(), Some(1));
    // A failed request is shown with its cause.
    origin.set_down(true);
    assert!(nodes[0].get(&origin.url("/pool/lost_1_all.deb")).status >= 500);
    let output = output_of(&nodes[0], &["why", "lost"]);
    assert!(output.contains("failed") && output.contains("\n  log  "), "{output}");
}

#[test]
fn join_command_takes_effect_when_a_manually_started_node_is_restarted() {
    let [first, mut second] = ["lab1", "lab2"].map(|name| {
        let mut node = Node::new(reserve_loopback_port(), &[], "").with_env_var("IMIRROR_NAME", name);
        node.run();
        node
    });
    let site_info: serde_json::Value = serde_json::from_str(&output_of(&first, &["site", "show", "--json"])).unwrap();
    let token = site_info["token"].as_str().unwrap();
    // Running the join command a second time has the same result.
    for _ in 0..2 {
        let output = output_of(&second, &["join", token]);
        assert!(output.contains("when the node restarts: stop it with Ctrl-C and start it again"), "{output}");
    }
    second.stop();
    second.run();
    assert!(output_of(&second, &["join", token]).contains("is already part of site"));
    assert_eq!(second.status()["site"]["id"], site_info["id"]);

    // In a terminal, a node that may have peers or clients leaves its site only after a confirmation.
    second.stop();
    output_of(&second, &["site", "new", "--force"]);
    for (reply, has_joined) in [("\r", false), ("y\r", true)] {
        let mut terminal = imirror_tests::terminal::Terminal::start(&second.command(&["join", token]), 100, 24);
        terminal.wait_for("Continue? [y/N]");
        terminal.press_keys(reply);
        assert_eq!(terminal.wait_for_exit() == Some(0), has_joined);
        assert_eq!(output_of(&second, &["site", "show"]).contains(token), has_joined);
    }
}

#[test]
fn join_command_of_a_workstation_works_with_a_copied_binary_and_without_multicast() {
    let node = Node::new("[2001:db8::1]:3142".parse().unwrap(), &[], "").with_env_var("IMIRROR_ROLE", "workstation");
    output_of(&node, &["site", "new"]);
    let shown = output_of(&node, &["site", "show"]);
    assert!(shown.contains("\nsudo ./imirror install --workstation --join im1"), "{shown}");
    assert!(shown.contains(" --node '[2001:db8::1]:3142'\n"), "{shown}");
}

#[test]
fn demo_ignores_the_environment_shows_its_web_ui_and_leaves_nothing_behind() {
    let dir = tempfile::Builder::new().prefix(&"long 'name' ".repeat(10)).tempdir().unwrap();
    let mut demo = Command::new(imirror_binary());
    demo.arg("demo").env("TMPDIR", dir.path()).env("HOME", dir.path()).env("IMIRROR_ROLE", "invalid");
    let mut terminal = imirror_tests::terminal::Terminal::start(&demo, 80, 50);
    ["2. They use", "3. Node gamma stops", "Press Ctrl-C"].iter().for_each(|step| terminal.wait_for(step));
    let screen = terminal.screen_text();
    assert!(screen.contains("MIRROR") && screen.contains("was verified"), "{screen}");
    let address = screen.split("http://").nth(1).and_then(|url| url.split('/').next()).unwrap();
    let path =
        format!("/-/?key={}", screen.split_once("?key=").and_then(|(_, rest)| rest.split_whitespace().next()).unwrap());
    let page = || String::from_utf8(imirror_tests::http::request(address, "GET", &path, address, &[]).body).unwrap();
    imirror_tests::wait::wait_until(|| ["Healthy", "All 3 nodes", ">pc4<"].iter().all(|text| page().contains(text)));
    terminal.press_keys("\x03");
    assert_eq!(terminal.wait_for_exit(), Some(0));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn password_in_a_refused_url_is_neither_printed_nor_logged() {
    let node = Node::start(&[], "");
    let url = "http://ann:sesame/\\,sesame@example.org/a_1.deb";
    let commands =
        ["", "lookup ", "why ", "list ", "config --set ", "config --set repos.a.upstreams=", "client exec --site "];
    for command in commands {
        let line = format!("{command}{url}");
        let output = node.command(&Vec::from_iter(line.split(' '))).output().unwrap();
        assert!(!format!("{output:?}").contains("sesame"), "{output:?}");
    }
    assert_eq!(node.request("GET", url, "example.org", &[]).status, 400);
    let access_log = || std::fs::read_to_string(node.dir().join("state/access.log")).unwrap_or_default();
    node.wait_for(|| access_log().contains("a_1.deb"));
    let shown = access_log() + &node.log() + &output_of(&node, &["status", "--json"]);
    assert!(!shown.contains("sesame"), "{shown}");
}
