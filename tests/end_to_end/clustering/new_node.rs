//! Tests that a new node shares the site's uplink, rules and list of problems.

use std::io::Write;
use std::process::Command;
use std::time::Duration;

use imirror_tests::http::Connection;
use imirror_tests::machine::Machine;
use imirror_tests::netns::Lan;
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::package_managers::apt_command;
use imirror_tests::repositories::{publish_debs, serve_with_date};
use imirror_tests::run_command;
use imirror_tests::site::{
    configure_site_node, live_node_count, start_site, start_site_at_addresses, wait_until_joined,
};
use imirror_tests::squid::Squid;
use imirror_tests::terminal::Terminal;
use imirror_tests::tls::CertificateAuthority;

/// Returns the standard output and the standard error of a command, whether or not it succeeds.
fn all_output(mut command: Command) -> String {
    let output = command.output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn page(node: &Node, path: &str) -> String {
    String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap()
}

fn edit_config(node: &Node, from: &str, to: &str) {
    let file = node.dir().join("imirror.toml");
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace(from, to)).unwrap();
}

fn dead_proxy() -> String {
    format!("proxy = \"http://ann:sesame@{}\"\n", reserve_loopback_port())
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn nodes_that_join_with_the_printed_command_keep_the_rules_and_the_uplink() {
    let lan = Lan::new(4);
    let dir = tempfile::tempdir().unwrap();
    // Only the proxy can reach the mirror, and the third node's packets to the proxy are dropped.
    let origin = Origin::start_on(lan.internet_host().listen());
    let _squid = lan.internet_host().run_in_network_namespace(|| {
        Squid::start_with_config("http_port 10.77.0.254:3128\ncache deny all\nhttp_access allow all")
    });
    let firewall = "nft 'add table inet uplink; add chain inet uplink in { type filter hook input priority 0; }
        add rule inet uplink in ip saddr 10.77.0.1-10.77.0.2 tcp dport 3128 accept
        add rule inet uplink in iifname br0 meta l4proto tcp drop'";
    lan.shell(firewall, &[]);
    let settings = format!(
        "upstream.proxy = '10.77.0.254:3128'\nupstream.through_peers = 'repositories'\n\
         clients.repositories_only = true\nrepos.lab.upstreams = ['{}']",
        origin.url("")
    );
    let mut first = Node::on_host(lan.host(0), "lab1", &settings);
    first.run();
    let site: serde_json::Value =
        serde_json::from_str(&all_output(first.command(&["site", "show", "--json"]))).unwrap();
    let [second, _blocked] = [1, 2].map(|host| {
        let machine = Machine::start(lan.host(host), &format!("lab{}", host + 1));
        let output = machine.shell(site["install"].as_str().unwrap());
        assert!(output.contains("\n  clients.repositories_only = true\n"), "{output}");
        machine.wait_for("it has joined", || machine.shell("imirror nodes").matches("alive").count() == host + 1);
        machine
    });

    origin.put("/page.html", Page::new(vec![1]));
    for version in [1, 2] {
        publish_debs(&dir.path().join("mirror"), version, &["a", "b", "c"].map(|name| (name, version, "")));
        serve_with_date(&origin, &dir.path().join("mirror"), version);
        for node in ["10.77.0.3", "10.77.0.2", "10.77.0.1"] {
            let client = dir.path().join(node);
            let apt =
                apt_command(&format!("deb [trusted=yes] http://{node}:3142/lab stable main\n"), "DIRECT", &client);
            for arguments in [&["--error-on=any", "update"][..], &["download", "a", "b", "c"]] {
                run_command(lan.host(3).command("apt-get").args(apt.get_args()).args(arguments).current_dir(&client));
            }
            assert!(client.join(format!("c_{version}_amd64.deb")).exists(), "{node}");
            let proxy = format!("{node}:3142");
            let response = run_command(lan.host(3).command("curl").args([
                "-si",
                "--noproxy",
                "",
                "-x",
                &proxy,
                &origin.url("/page.html"),
            ]));
            assert!(response.starts_with("HTTP/1.1 403"), "{response}");
        }
    }

    let alarm = "lab3 cannot reach parent 10.77.0.254:3128";
    first.wait_for(|| page(&first, "/-/metrics").contains(r#"{node="lab3",kind="unreachable",severity="alarm"} 1"#));
    first.wait_for(|| page(&first, "/-/").contains(alarm));
    for view in ["imirror status", "! imirror doctor --strict"] {
        second.wait_for(view, || all_output(second.command(view)).contains(alarm));
    }
    Terminal::start(&first.command(&["top"]), 100, 30).wait_for(alarm);
    first.wait_for(|| page(&first, "/-/").contains("All 3 nodes are running"));
    assert!(!second.shell("imirror status").contains("differs"));

    second.shell("rm /etc/imirror/conf.d/00-from-site.toml; systemctl reload imirror");
    let shown = second.shell("setpriv --reuid 65534 --regid 65534 --clear-groups imirror config 2>&1");
    assert!(shown.contains("lab2 needs a restart") && shown.contains("/var/cache/imirror"), "{shown}");
    second.shell("imirror site copy-settings 10.77.0.1:3142");
    assert!(!second.shell("imirror status").contains("RESTART"));
}

#[test]
fn blocked_server_gets_from_a_peer_only_what_the_rules_of_both_allow() {
    const EVERYTHING: &str = "through_peers = 'everything'\n";
    let authority = CertificateAuthority::default();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let secure = Origin::start_tls_on(listener, authority.server_config("127.0.0.1", (2000, 2100)));
    let [origin, of_first, of_blocked] = [(); 3].map(|()| Origin::start());
    let addresses = [(); 2].map(|()| reserve_loopback_port());
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca, authority.pem()).unwrap();
    let start = |index, own: &Origin, config: String| {
        let node =
            configure_site_node(index, &addresses, &[origin.address(), secure.address(), own.address()], &config);
        let mut node = node
            .with_env_var("SSL_CERT_FILE", ca.path().to_str().unwrap())
            .with_env_var("IMIRROR_SITE_OWN_SETTINGS", "clients");
        node.run();
        node
    };
    let [port, secure_port] = [&origin, &secure].map(|it| it.address().rsplit(':').next().unwrap());
    let rules =
        format!("{EVERYTHING}[clients]\nrepositories_only = true\nconnect_hosts = ['*']\nconnect_ports = [{port}]");
    let _first = start(0, &of_first, rules);
    let blocked = start(
        1,
        &of_blocked,
        format!(
            "{EVERYTHING}{}[clients]\nconnect_hosts = ['*']\nconnect_ports = [{port}, {secure_port}]",
            dead_proxy()
        ),
    );
    for server in [&origin, &secure, &of_first, &of_blocked] {
        server.put("/a_1.deb", Page::new(vec![1; 300_000]));
    }
    blocked.wait_for(|| blocked.get(&origin.url("/missing_1.deb")).status == 404);

    blocked.wait_for(|| page(&blocked, "/-/api/health").contains("downloading through lab1"));
    let response = blocked.get(&origin.url("/page.html"));
    assert_eq!(response.status, 403, "{}", String::from_utf8_lossy(&response.body));
    assert_eq!(blocked.get(&of_first.url("/a_1.deb")).status, 403);
    assert_eq!(blocked.get(&of_blocked.url("/a_1.deb")).status, 403);
    assert_eq!(blocked.get_with_headers(&origin.url("/a_1.deb"), &["Authorization: Bearer sesame"]).status, 502);
    for url in [origin.url("/a_1.deb"), format!("http://HTTPS///{}/a_1.deb", secure.address())] {
        assert_eq!(blocked.get(&url).body.len(), 300_000, "{url}");
    }
    assert_eq!(blocked.request("CONNECT", secure.address(), secure.address(), &[]).status, 403);
    let mut tunnel = Connection::open(&blocked.address());
    for request in [format!("CONNECT {}", origin.address()), "GET /a_1.deb".into()] {
        tunnel.send(&format!("{request} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address()));
        assert!(tunnel.read_head().is_some());
    }
    assert!(tunnel.read(300_000) == [1; 300_000]);
}

#[test]
fn own_error_outranks_the_refusal_by_a_peers_proxy_and_a_private_host_raises_no_alarm() {
    let proxy = Origin::start();
    proxy.set_handler(|_| Page::new(Vec::new()).with_status(403).with_header("X-Squid-Error: ERR_ACCESS_DENIED 0"));
    let config = |index| {
        if index == 0 { "through_peers = 'repositories'".into() } else { format!("proxy = '{}'", proxy.address()) }
    };
    let site = start_site_at_addresses(&[(); 2].map(|()| reserve_loopback_port()), &["127.0.0.1"], config);
    let gone = reserve_loopback_port();
    let response = site[0].get(&format!("http://{gone}/page.html"));
    assert!(response.status == 502 && String::from_utf8(response.body).unwrap().contains("through_peers"));
    assert!(page(&site[0], "/-/api/health").contains(r#""unreachable":[]"#));
    // This node's own error stands, because only an error of its own lets it serve a stale copy.
    let response = site[0].get(&format!("http://{gone}/a_1.deb"));
    let text = String::from_utf8(response.body).unwrap();
    assert!(response.status == 502 && text.contains("refused the connection") && text.contains("of lab2"), "{text}");
}

#[test]
fn parent_proxy_that_is_slow_to_refuse_a_tunnel_is_not_evaded() {
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = format!("through_peers = 'repositories'\nproxy = '{}'", proxy.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut connection in proxy.incoming().flatten() {
            std::thread::spawn(move || {
                // The proxy must refuse later than the node would turn to a peer.
                std::thread::sleep(Duration::from_secs(4));
                let _ = connection.write_all(b"HTTP/1.1 500 Denied\r\n\r\n");
                let _ = std::io::copy(&mut connection, &mut std::io::sink());
            });
        }
    });
    let origin = Origin::start();
    let config = |index| if index == 0 { settings.clone() } else { String::new() };
    let site = start_site_at_addresses(&[(); 2].map(|()| reserve_loopback_port()), &["127.0.0.1"], config);
    assert_eq!(site[0].get(&format!("http://HTTPS///{}/a_1.deb", origin.address())).status, 502);
    assert_eq!(origin.connection_count(), 0);
}

#[test]
fn site_without_any_uplink_reports_the_cause_and_sends_no_request_in_a_loop() {
    let origin = Origin::start();
    let site = start_site_at_addresses(&[(); 3].map(|()| reserve_loopback_port()), &[origin.address()], |_| {
        dead_proxy() + "through_peers = 'repositories'"
    });
    for node in &site {
        let response = node.get(&origin.url("/a_1.deb"));
        assert!(response.status == 502 && String::from_utf8(response.body).unwrap().contains("refused the connection"));
    }
}

/// Starts a server without an uplink, and two servers with these settings.
fn start_branch_and_peers(peers: [String; 2]) -> Vec<Node> {
    let addresses = [(); 3].map(|()| reserve_loopback_port());
    let start = |(index, settings): (usize, &str)| {
        let node = configure_site_node(index, &addresses, &["127.0.0.1"], settings);
        let mut node = node.with_env_var("IMIRROR_SITE_OWN_SETTINGS", "upstream.hosts");
        node.run();
        node
    };
    wait_until_joined(["uplink = false", &peers[0], &peers[1]].into_iter().enumerate().map(start).collect())
}

#[test]
fn server_without_an_uplink_uses_the_peer_that_works_and_raises_an_alarm_if_none_does() {
    let proxies = [(); 2].map(|()| Origin::start());
    let site = start_branch_and_peers(proxies.each_ref().map(|proxy| format!("proxy = '{}'", proxy.address())));
    let origin = Origin::start();
    let mut number = 0;
    let mut status_with = |pages: [&Page; 2]| {
        number += 1;
        let url = origin.url(&format!("/p{number}_1_all.deb"));
        proxies.iter().zip(pages).for_each(|(proxy, page)| proxy.put(&url, page.clone()));
        site[0].get(&url).status
    };
    let package = Page::new(b"!<arch>\n".to_vec());
    let error = |status| Page::new(Vec::new()).with_status(status);
    let outage = error(503).with_header("X-Squid-Error: ERR_CONNECT_FAIL 101");
    let denial = error(403).with_header("X-Squid-Error: ERR_ACCESS_DENIED 0");
    let silence = error(504).with_misbehaviour(Misbehaviour::NoResponse);
    for failure in [&outage, &denial, &error(502), &error(407), &silence] {
        assert_eq!([status_with([failure, &package]), status_with([&package, failure])], [200; 2]);
    }
    let has_alarm = || page(&site[0], "/-/api/health").contains("through the other servers fail");
    assert!(!has_alarm());
    assert_eq!(status_with([&outage, &outage]), 503);
    site[0].wait_for(has_alarm);
    assert_eq!(status_with([&outage, &package]), 200);
    site[0].wait_for(|| !has_alarm());
}

#[test]
fn server_without_an_uplink_leaves_a_peer_whose_proxy_sends_a_login_page() {
    let proxies = [(); 2].map(|()| Origin::start());
    let site = start_branch_and_peers(proxies.each_ref().map(|proxy| format!("proxy = '{}'", proxy.address())));
    let origin = Origin::start();
    let labelled_as_html = |body: &[u8]| Page::new(body.to_vec()).with_header("Content-Type: text/html");
    let package = labelled_as_html(b"!<arch>\n");
    let login = labelled_as_html(b"<html>Log in</html>");
    for round in 0..2 {
        let url = origin.url(&format!("/p{round}_1_all.deb"));
        proxies[round % 2].put(&url, login.clone());
        proxies[1 - round % 2].put(&url, package.clone());
        assert_eq!(site[0].get(&url).body, *package.body, "{url}");
    }
}

#[test]
fn login_page_behind_a_redirect_of_a_peers_proxy_is_not_cached() {
    let proxy = Origin::start();
    let site = start_branch_and_peers([(); 2].map(|()| format!("proxy = '{}'", proxy.address())));
    let origin = Origin::start();
    let login = Page::new(b"<html>Log in</html>".to_vec()).with_header("Content-Type: text/html");
    proxy.put(&origin.url("/login"), login);
    for (path, content) in [("/a_1_all.deb", "!<arch>\n"), ("/dists/a/Release", "Suite: a\n")] {
        let url = origin.url(path);
        proxy.put(&url, Page::new(Vec::new()).with_status(302).with_header("Location: /login"));
        site[0].get(&url);
        assert_ne!(site[0].get_with_headers(&url, &["Cache-Control: only-if-cached"]).status, 200, "{path}");
        proxy.put(&url, Page::new(content.into()));
        assert_eq!(site[0].get(&url).body, content.as_bytes());
    }
}

#[test]
fn error_of_the_mirror_itself_is_not_repeated_through_another_peer() {
    let origin = Origin::start();
    origin.put("/a_1_all.deb", Page::new(Vec::new()).with_status(503));
    let site = start_branch_and_peers(Default::default());
    assert_eq!(site[0].get(&origin.url("/a_1_all.deb")).status, 503);
    assert_eq!(origin.requests("/a_1_all.deb").len(), 1);
}

#[test]
fn refusal_by_one_peer_and_outage_of_another_give_a_stale_copy_or_both_reasons() {
    let origin = Origin::start();
    origin.put("/dists/a/Release", Page::new(b"Suite: a\n".to_vec()));
    let mut site = start_branch_and_peers(["hosts = ['example.org']".into(), String::new()]);
    site[0].stop();
    edit_config(&site[0], "[upstream]", "[freshness]\nalways_serve_stale = true\n[upstream]");
    site[0].run();
    site[0].wait_for(|| site[0].get(&origin.url("/dists/a/Release")).status == 200);
    site[0].wait_for_objects(1);
    site[2].stop();
    edit_config(&site[2], "[upstream]", &format!("[upstream]\n{}", dead_proxy()));
    site[2].run();
    site[0].wait_for(|| {
        let response = site[0].get(&origin.url("/a_1_all.deb"));
        let text = String::from_utf8(response.body).unwrap();
        response.status == 403 && text.contains("`[upstream] hosts`") && text.contains("refused the connection")
    });
    assert_eq!(site[0].get_with_headers(&origin.url("/dists/a/Release"), &["Cache-Control: max-age=0"]).status, 200);
}

#[test]
fn doctor_of_a_server_without_an_uplink_tests_a_named_repository_through_a_peer() {
    let origin = Origin::start();
    let settings = |index| format!("uplink = {}\n[repos.lab]\nupstreams = ['{}']", index == 0, origin.url("/lab"));
    let site = start_site_at_addresses(&[(); 2].map(|()| reserve_loopback_port()), &[origin.address()], settings);
    let expected = format!("ok    downloads       the node reaches {}", origin.address());
    site[1].wait_for(|| all_output(site[1].command(&["doctor"])).contains(&expected));
}

#[test]
fn changed_setting_awaits_a_restart_and_then_differs_until_it_is_acknowledged() {
    let mut site = start_site(2, &Origin::start());
    let shows = |node: &Node, text: &str| all_output(node.command(&["status"])).contains(text);
    edit_config(&site[1], "[upstream]", "[upstream]\nhttp2 = 0");
    site[0].wait_for(|| shows(&site[0], "lab2 will fail at its next restart"));
    edit_config(&site[1], "http2 = 0", "http2 = false");
    let pending = "lab2 needs a restart: `upstream.http2` changed";
    site[1].signal("-HUP");
    site[1].wait_for_log(pending);
    site[0].wait_for(|| shows(&site[0], pending));

    site[1].stop();
    site[1].run();
    for node in &site {
        node.wait_for(|| shows(node, "lab1 differs from lab2 in `upstream.http2`"));
    }
    site[0].wait_for(|| {
        ["Healthy", "Decide which server is right"].iter().all(|text| page(&site[0], "/-/").contains(text))
    });
    edit_config(&site[1], "[site]", "[site]\nown_settings = ['upstream']");
    site[1].stop();
    site[1].run();
    site[1].wait_for(|| site[1].status()["site"]["nodes"][1]["report"].is_object());
    assert!(!shows(&site[1], "differs"));
}

#[test]
fn join_that_cannot_copy_the_settings_says_why_and_still_joins() {
    let first = Node::start(&[], "http2 = false");
    let stranger = Node::start(&[], "");
    let token = std::fs::read_to_string(first.dir().join("state/token")).unwrap();
    for (seed, reason) in [
        (reserve_loopback_port().to_string(), "does not respond"),
        (stranger.address(), "belongs to another site"),
        (first.address(), "Add these keys to it:\nupstream.http2 = false"),
    ] {
        let node = Node::new(reserve_loopback_port(), &[], "");
        let output = run_command(&mut node.command(&["join", token.trim(), "--node", &seed]));
        assert!(output.contains(reason) && output.contains("is part of site"), "{output}");
    }
    assert_eq!(live_node_count(&first), 1);
}

#[test]
fn repeated_join_completes_a_failed_copy_and_then_copies_no_more() {
    let mut first = Node::start(&[], "[clients]\nrepositories_only = true");
    let token = std::fs::read_to_string(first.dir().join("state/token")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let settings = dir.path().join("imirror/conf.d/00-from-site.toml");
    std::fs::create_dir_all(settings.parent().unwrap()).unwrap();
    std::fs::write(dir.path().join("imirror/imirror.toml"), format!("state_dir = {state:?}")).unwrap();
    // Root would use /etc/imirror, so the command runs as an ordinary user.
    let mut as_ordinary_user = Vec::new();
    if rustix::process::geteuid().is_root() {
        run_command(Command::new("chown").args(["-R", "65534:65534"]).arg(dir.path()));
        as_ordinary_user = vec!["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    }
    let join = |node: &str| {
        let mut command = Command::new("env");
        command.args(&as_ordinary_user).arg(imirror_binary()).args(["join", token.trim(), "--node", node]);
        run_command(command.env("XDG_CONFIG_HOME", dir.path()));
        std::fs::read_to_string(&settings).unwrap()
    };
    let stranger = Node::start(&[], "");
    assert!(join(&stranger.address()).contains(r#""is_complete":false"#));
    let copied = join(&first.address());
    assert!(copied.contains("clients.repositories_only = true") && copied.contains(&first.address()), "{copied}");
    first.stop();
    assert_eq!(join(&stranger.address()), copied);
}

#[test]
fn public_address_is_accepted_and_printed() {
    let mut node =
        Node::new(reserve_loopback_port(), &[], "").with_env_var("IMIRROR_PUBLIC_ADDRESS", "cache.example.org");
    node.run();
    let setup = "https://cache.example.org:3142/-/setup";
    assert_eq!(node.request("GET", "/-/", "cache.example.org:3142", &[]).status, 200);
    node.wait_for_log(setup);
    let shown = all_output(node.command(&["site", "show"]));
    assert!(
        shown.contains(setup) && shown.contains("--node cache.example.org:3142") && !shown.contains("127.0"),
        "{shown}"
    );
}

#[test]
fn missing_restrictions_still_apply_after_a_restart_without_the_other_server() {
    let origin = Origin::start();
    origin.put("/a_1_all.deb", Page::new(vec![1; 10]));
    let addresses = [(); 2].map(|()| reserve_loopback_port());
    let restrictions = "[clients]\nallow = ['127.0.0.1']\nrepositories_only = true";
    let [mut restricted, mut new] = [(0, restrictions), (1, "")].map(|(index, settings)| {
        let mut node = configure_site_node(index, &addresses, &[origin.address()], settings);
        node.run();
        node
    });
    new.wait_for_log("serves no clients");
    restricted.stop();

    for (variable, value, status) in
        [("IMIRROR_CLIENTS_ALLOW", "127.0.0.1", 403), ("IMIRROR_SITE_OWN_SETTINGS", "clients", 200)]
    {
        new.stop();
        new = new.with_env_var(variable, value);
        new.run();
        assert_eq!(new.get(&origin.url("/a_1_all.deb")).status, status, "{variable}");
    }
}
