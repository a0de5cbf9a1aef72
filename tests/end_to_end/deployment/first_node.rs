//! Tests that `imirror install` sets up a site behind a proxy that requires a login and allows only listed hosts, and
//! that the checks of a node tell the truth.

use std::os::unix::fs::MetadataExt;

use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::nginx::Nginx;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::apt_command;
use imirror_tests::packaging::documented_commands;
use imirror_tests::repositories::{publish_debs, serve_with_date};
use imirror_tests::run_command;
use imirror_tests::squid::Squid;

const PROXY: &str = "http://ann:sesame@10.77.0.254:3128";
const MIRROR: &str = "http://mirror.example.org";
const SETTINGS: &str = "/etc/imirror/conf.d/install.toml";

/// Starts the mirror and the proxy. Only the proxy can resolve the mirror's name, and only the first two hosts can
/// reach the proxy.
fn start_internet(lan: &Lan, dir: &std::path::Path) -> (Origin, Squid) {
    let internet = lan.internet_host();
    let hosts = dir.join("hosts");
    std::fs::write(&hosts, "10.77.0.254 mirror.example.org\n").unwrap();
    let rules = format!(
        "http_port 10.77.0.254:3128\nhosts_file {}\nacl listed dstdomain -n mirror.example.org\nhttp_access deny !listed",
        hosts.display()
    );
    let firewall = "nft 'add table inet uplink; add chain inet uplink in { type filter hook input priority 0; }
        add rule inet uplink in ip saddr 10.77.0.1-10.77.0.2 tcp dport 3128 accept
        add rule inet uplink in iifname br0 meta l4proto tcp drop'";
    lan.shell(firewall, &[]);
    internet.run_in_network_namespace(|| {
        let origin = Origin::start_on(std::net::TcpListener::bind("10.77.0.254:80").unwrap());
        (origin, Squid::start_with_login("ann", "sesame", &rules))
    })
}

/// Starts a machine without a proxy, whose only source is the mirror.
fn start_machine(lan: &Lan, host: usize) -> Machine {
    let machine = Machine::start(lan.host(host), &format!("lab{}", host + 1));
    machine.shell(&format!(
        "rm -rf /etc/apt/sources.list.d/* /etc/apt/mirrors /etc/yum.repos.d /etc/zypp/repos.d /etc/pacman.d
         grep -ls -i proxy /etc/apt/apt.conf /etc/apt/apt.conf.d/* /etc/dnf/dnf.conf /etc/environment | xargs -r rm
         echo 'deb {MIRROR} stable main' > /etc/apt/sources.list
         rm -f /etc/resolv.conf
         echo 8388608 | tee /proc/sys/net/core/rmem_max > /proc/sys/net/core/wmem_max"
    ));
    machine
}

fn assert_fails(machine: &Machine, line: &str, expected: &str) {
    let output = machine.command(line).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains(expected) && !message.contains("sesame"), "{line}\n{message}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn one_command_for_each_node_gives_a_healthy_site_behind_a_strict_proxy() {
    let lan = Lan::new(4);
    let dir = tempfile::tempdir().unwrap();
    let (origin, _squid) = start_internet(&lan, dir.path());
    let machines = [0, 1, 2].map(|host| start_machine(&lan, host));
    let [first, second, third] = &machines;
    let [install] = documented_commands("Settings and a proxy");
    let install = install.replace("http://USER:PASSWORD@proxy.example.org:3128", PROXY);
    let output = first.shell(&install.replacen("imirror", LOCAL_BINARY, 1));
    assert!(output.contains("\n  clients.repositories_only = true\n") && !output.contains("sesame"), "{output}");
    assert!(!output.contains("parent proxy"), "{output}");
    assert_eq!(first.shell(&format!("stat -c '%a %U %G' {SETTINGS}")), "640 root imirror\n");

    let shown = first.shell("imirror site show");
    assert!(shown.contains("append `--proxy URL`") && !shown.contains("sesame"), "{shown}");
    let command = shown.split_once(":\n\n").unwrap().1.lines().next().unwrap();
    // The second machine uses the first node for apt, and has the proxy in its environment.
    second.shell(&format!(
        "echo 'Acquire::http::Proxy \"http://10.77.0.1:3142\";' > /etc/apt/apt.conf.d/proxy
         echo 'http_proxy=\"{PROXY}\"' > /etc/environment"
    ));
    let output = second.shell(command);
    assert!(output.contains("only through the proxy of /etc/environment") && !output.contains("sesame"), "{output}");
    assert!(!output.contains("manually"), "{output}");
    third.shell(&format!("{command} --set upstream.uplink=false"));
    for machine in &machines {
        machine.wait_for("all have joined", || machine.shell("imirror nodes").matches("alive").count() == 3);
    }

    let curl = |node: &str, url: &str| {
        run_command(lan.host(3).command("curl").args(["-si", "--noproxy", "", "-x", node, url]))
    };
    for version in [1, 2] {
        publish_debs(&dir.path().join("mirror"), version, &[("a", version, "")]);
        serve_with_date(&origin, &dir.path().join("mirror"), version);
        for host in [3, 2, 1] {
            let client = dir.path().join(host.to_string());
            let node = format!("http://10.77.0.{host}:3142");
            let apt = apt_command(&format!("deb [trusted=yes] {MIRROR} stable main\n"), &node, &client);
            for arguments in [&["--error-on=any", "update"][..], &["download", "a"]] {
                run_command(lan.host(3).command("apt-get").args(apt.get_args()).args(arguments).current_dir(&client));
            }
            assert!(client.join(format!("a_{version}_amd64.deb")).exists(), "{node}");
            assert!(curl(&node, &format!("{MIRROR}/page.html")).starts_with("HTTP/1.1 403"));
        }
    }
    let tunnel = curl("", "http://10.77.0.1:3142/-/tunnels/registry.example.org");
    assert!(tunnel.starts_with("HTTP/1.1 403") && tunnel.contains("connect_hosts"), "{tunnel}");
    // One client has sources that the proxy blocks.
    assert!(curl("10.77.0.1:3142", "http://blocked.example.org/dists/stable/InRelease").starts_with("HTTP/1.1 403"));
    assert!(curl("10.77.0.1:3142", "http://HTTPS///secure.example.org/a_1_all.deb").starts_with("HTTP/1.1 502"));
    first.wait_for("the note appears", || first.shell("imirror status").contains("blocked.example.org"));

    for machine in &machines {
        let findings = machine.shell("imirror doctor --strict");
        assert!(
            findings.contains("the node reaches mirror.example.org:80") && !findings.contains("differs"),
            "{findings}"
        );
        let page = machine.shell("curl -fsS http://localhost:3142/-/");
        assert!(page.contains("Healthy</strong><span>All 3 nodes are running"), "{page}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn another_installation_changes_only_what_it_names_and_a_failed_one_changes_nothing() {
    let lan = Lan::new(1);
    let dir = tempfile::tempdir().unwrap();
    let _internet = start_internet(&lan, dir.path());
    let machine = &start_machine(&lan, 0);
    // The machine reaches this source directly, so the need for its proxy is not certain.
    let source = lan.host(0).run_in_network_namespace(|| std::net::TcpListener::bind("10.77.0.1:80").unwrap());
    machine.shell("echo 'deb http://10.77.0.1 stable main' >> /etc/apt/sources.list");
    let output = machine.shell(&format!("https_proxy={PROXY} {LOCAL_BINARY} install --cache-dir '/srv/new cache'"));
    assert!(output.contains("install --proxy") && output.contains("USER:PASSWORD@10.77.0.254:3128"), "{output}");
    drop(source);
    let findings = machine.shell(&format!("! https_proxy={PROXY} imirror doctor --strict"));
    assert!(findings.contains("warn  parent proxy    none configured, but"), "{findings}");
    machine.shell(&format!("imirror install --proxy {PROXY} --cache-size 1GiB"));
    let state = || {
        let file = machine.path(SETTINGS);
        let status: serde_json::Value = serde_json::from_str(&machine.shell("imirror status --json")).unwrap();
        assert_eq!(status["cache"]["limit_bytes"], 1 << 30);
        let metadata = std::fs::metadata(&file).unwrap();
        (std::fs::read_to_string(&file).unwrap(), metadata.mode(), metadata.gid(), status["settings"].clone())
    };
    let before = state();
    assert!(before.0.contains("/srv/new cache") && machine.path("/srv/new cache/objects").exists(), "{before:?}");

    machine.shell("echo 'name = \"late\"' > /etc/imirror/conf.d/z.toml; systemctl restart imirror");
    for (options, expected) in [
        ("--cache-size big", "flag --cache-size"),
        ("--set upstream.no_proxy=example.org,10.0.0.0/33", "\"10.0.0.0/33\""),
        ("--cache-dir /etc", "/etc is in use"),
        ("--proxy 10.77.0.1:9", "refused the connection"),
        ("--proxy ann:wrong@10.77.0.254:3128", "rejected the user name and password"),
        ("--proxy 10.77.0.1:3142", "a node of this site"),
        ("--set name=early", "z.toml:1 overrides `name`"),
    ] {
        assert_fails(machine, &format!("imirror install {options}"), expected);
        assert_eq!(state(), before, "{options}");
    }
    // The service's next start interrupts the installation that has caused it.
    machine.shell(
        "echo '[ ! -e /mnt/pid ] || { kill $(cat /mnt/pid); rm /mnt/pid; }' > interrupt
         printf '[Service]\\nExecStartPre=+/bin/sh /mnt/interrupt\\n' > /etc/systemd/system/imirror.service.d/stop.conf",
    );
    assert_fails(
        machine,
        "echo $$ > pid; exec imirror install --cache-size 2GiB",
        "reverted: the command was interrupted",
    );
    assert_eq!(state(), before);

    let site = || machine.shell("imirror site show | sed q");
    let earlier_site = site();
    let output = machine.shell("imirror install --state-dir /srv/state --cache-size 900TiB");
    assert!(output.contains("Note: /srv/new cache has space for only"), "{output}");
    assert_eq!(site(), earlier_site);

    let output = machine.shell("imirror install --state-dir /srv/next");
    assert!(output.contains("no longer uses /srv/state"), "{output}");
    let output = machine.shell("ln -s next /srv/link; imirror install --state-dir /srv/link");
    assert!(!output.contains("no longer uses"), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn installation_adopts_the_exceptions_of_the_machine_and_a_new_node_copies_them() {
    let lan = Lan::new(2);
    let dir = tempfile::tempdir().unwrap();
    let _internet = start_internet(&lan, dir.path());
    let [first, second] = &[0, 1].map(|host| start_machine(&lan, host));
    let internal =
        lan.host(1).run_in_network_namespace(|| Origin::start_on(std::net::TcpListener::bind("10.77.0.2:80").unwrap()));
    internal.set_handler(|_| Page::new(vec![1; 100]));
    first.shell(&format!(
        r#"echo 'deb http://10.77.0.2 stable main' >> /etc/apt/sources.list
           echo 'Acquire::http::Proxy::10.77.0.2 "DIRECT";' > /etc/apt/apt.conf.d/proxy
           printf 'http_proxy={PROXY}\nno_proxy=localhost,.example.net,10.*\n' > /etc/environment"#
    ));
    let saved = r#"upstream.no_proxy = ["10.77.0.2", "example.net"]"#;
    for options in [String::new(), format!("--proxy {PROXY}")] {
        let output = first.shell(&format!("rm -f {SETTINGS}; {LOCAL_BINARY} install {options}"));
        assert!(output.contains(saved) && output.contains(r#"exception "10.*""#), "{output}");
    }
    first.shell("curl -fsS --noproxy '' -x localhost:3142 http://10.77.0.2/a_1_all.deb");

    second.shell("echo no_proxy=example.com > /etc/environment");
    let shown: serde_json::Value = serde_json::from_str(&first.shell("imirror site show --json")).unwrap();
    let output = second.shell(&format!("{} --proxy {PROXY}", shown["install"].as_str().unwrap()));
    assert!(output.contains(saved) && output.contains("no_proxy=10.77.0.2,example.net,example.com"), "{output}");
    assert!(!second.shell(&format!("cat {SETTINGS}")).contains("no_proxy"));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn uninstalling_removes_only_the_files_of_the_node_from_its_configured_directories() {
    let lan = Lan::new(1);
    let machine = start_machine(&lan, 0);
    let install = format!("{LOCAL_BINARY} install --cache-dir /srv/node/cache --state-dir /srv/node/state");
    machine.shell(&format!("mkdir -p /srv/node/cache; mount -t tmpfs tmpfs /srv/node/cache; {install}"));
    assert!(machine.shell("imirror uninstall --keep").contains("/srv/node/state, /srv/node/cache"));
    machine.shell(&format!("{install}; imirror uninstall --yes"));
    assert_eq!(machine.shell("find /srv/node -mindepth 1 -printf '%P %u'"), "cache root");

    let foreign = "/srv/node/state/token.backup\n/var/cache/imirror/notes\n/etc/imirror/vendor.gpg\n";
    let output = machine.shell(&format!("{install}; touch {}; imirror uninstall --yes", foreign.replace('\n', " ")));
    assert!(output.contains("/srv/node/state remains") && output.contains("/etc/imirror remains"), "{output}");
    assert_eq!(machine.shell("find /srv/node /var/cache/imirror /etc/imirror -type f"), foreign);
}

#[test]
#[ignore = "needs nginx"]
fn doctor_does_not_take_a_web_server_for_a_proxy() {
    let server = Nginx::start_mirror("return 200;");
    let node = Node::start(&[], &format!("proxy = '{}'", server.address()));
    let findings = String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(findings.contains("is a web server, and not a proxy"), "{findings}");
}

#[test]
fn doctor_warns_of_a_server_with_neither_an_uplink_nor_a_peer() {
    let node = Node::start(&[], "uplink = false");
    let findings = String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(findings.contains("warn  downloads") && findings.contains("only cached files"), "{findings}");
}

#[test]
fn block_page_for_the_source_of_one_client_raises_no_alarm() {
    let proxy = Origin::start();
    proxy.set_handler(|request| {
        if request.path.contains("blocked") {
            Page::new(b"<html>Blocked</html>".to_vec()).with_status(403).with_header("Content-Type: text/html")
        } else {
            Page::new(vec![1; 100])
        }
    });
    let node = Node::start(&[], &format!("proxy = '{}'", proxy.address()));
    assert_eq!(node.get("http://deb.example.org/a_1_all.deb").status, 200);
    assert_eq!(node.get("http://blocked.example.org/a_1_all.deb").status, 403);
    let health = String::from_utf8(node.request("GET", "/-/api/health", &node.address(), &[]).body).unwrap();
    assert!(health.contains(r#""unreachable":[]"#), "{health}");
}

#[test]
fn exception_bypasses_the_proxy_and_lifts_no_restriction() {
    let proxy = Origin::start();
    let mirror = Origin::start();
    mirror.put("/a_1_all.deb", Page::new(vec![1; 100]));
    let allowed = [mirror.address()];
    for (allow, restriction, status) in [
        (&allowed[..], "", 200),
        (&[], "", 403),
        (&allowed, "hosts = ['example.org']", 403),
        (&allowed, "uplink = false", 504),
    ] {
        let node =
            Node::start(allow, &format!("proxy = '{}'\nno_proxy = '127.0.0.0/8'\n{restriction}", proxy.address()));
        assert_eq!(node.get(&mirror.url("/a_1_all.deb")).status, status, "{allow:?} {restriction}");
    }
    assert_eq!(mirror.requests("/a_1_all.deb").len(), 1);
}

#[test]
#[ignore = "needs user namespaces"]
fn refusal_by_the_proxy_is_reported_with_its_own_remedy() {
    for (status, error, headline, remedy) in [
        (403, "ERR_ACCESS_DENIED", "intranet.example.org", "`[upstream] no_proxy`"),
        (503, "ERR_DNS_FAIL", "intranet.example.org", "`[upstream] no_proxy`"),
        (407, "ERR_CACHE_ACCESS_DENIED", "the proxy rejects lab1's password", "imirror install --proxy"),
    ] {
        let proxy = Origin::start();
        proxy.set_handler(move |request| {
            if request.path.ends_with("/a_1_all.deb") {
                return Page::new(vec![1; 100]);
            }
            Page::new(Vec::new()).with_status(status).with_header(&format!("X-Squid-Error: {error} 0"))
        });
        let node = Node::start(&[], &format!("proxy = 'ann:sesame@{}'", proxy.address()));
        assert_eq!(node.get("http://deb.example.org/a_1_all.deb").status, 200);
        let host = if status == 407 { "deb.example.org" } else { "intranet.example.org" };
        node.get(&format!("http://{host}/b_1_all.deb"));
        let shown = || run_command(&mut node.command(&["status"]));
        node.wait_for(|| shown().contains(remedy));
        for text in [shown(), String::from_utf8(node.doctor().stdout).unwrap()] {
            assert!(text.contains(headline) && text.contains(remedy) && !text.contains("uplink = false"), "{text}");
        }
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn internal_mirror_does_not_hide_a_refusing_proxy_from_doctor() {
    let proxy = Origin::start();
    proxy.set_handler(|_| Page::new(Vec::new()).with_status(403).with_header("X-Squid-Error: ERR_ACCESS_DENIED 0"));
    let internal = Origin::start();
    let repos = format!("[repos]\na.upstreams = ['{}']\nb.upstreams = ['{MIRROR}']", internal.url("/a"));
    let node = Node::start(
        &[internal.address()],
        &format!("proxy = '{}'\nno_proxy = '127.0.0.0/8'\n{repos}", proxy.address()),
    );
    let findings = String::from_utf8(node.doctor().stdout).unwrap();
    assert!(findings.contains("FAIL  parent proxy"), "{findings}");
}
