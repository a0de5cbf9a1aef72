//! Tests `curl http://NODE/-/setup | sh` with real apt and HTTPS repositories. A second client causes no package
//! download, apt falls back to upstream without the node, and `--undo` removes every change.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientDistribution, ClientMachine};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::repositories::signed_deb_repository;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::wait::{DEFAULT_TIMEOUT, poll_until};
use imirror_tests::{run_command, sha256_hex};
use tempfile::TempDir;

use super::fixtures::UnresponsiveNode;

/// Runs the setup command on two clients and downloads with each. The second client then downloads while the node is
/// down, and again when the node is back. `files` are the clients' configuration files, in which `BASE` stands for the
/// repository URL.
fn check_setup_command(files: &[(&'static str, &str)]) {
    let tree = TempDir::new().unwrap();
    let package = signed_deb_repository(tree.path());
    let name = package.file_name().unwrap().to_str().unwrap();
    let bytes = std::fs::read(&package).unwrap();
    let authority = CertificateAuthority::default();
    let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    origin.serve_directory(&tree.path().join("repo"));
    let bundle = tree.path().join("bundle.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let address = reserve_loopback_port();
    let mut node = Node::new(address, &[origin.address()], "").with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
    node.run();

    let mut files: Vec<_> = files
        .iter()
        .map(|(path, text)| {
            (*path, text.replace("BASE", &origin.url("")).replace("TREE", tree.path().to_str().unwrap()))
        })
        .collect();
    files.push(("/etc/ssl/certs/ca-certificates.crt", authority.pem().to_owned()));
    let assert_upstream_downloads = |machine: &ClientMachine, packages: usize, case: &str| {
        let expected_bytes = origin.body_bytes_sent(name) + packages * bytes.len();
        let output = machine.sh(APT_DOWNLOAD_SCRIPT);
        assert!(output.contains(&sha256_hex(&bytes)), "{case}: {output}");
        // The origin can update its byte count after the client has received the data.
        let _ = poll_until(DEFAULT_TIMEOUT, || origin.body_bytes_sent(name) >= expected_bytes);
        assert_eq!(origin.body_bytes_sent(name), expected_bytes, "{case}: {output}");
    };
    let first = ClientMachine::with_files(&files);
    let second = ClientMachine::with_files(&files);
    let before = second.configuration_snapshot();
    for (machine, packages) in [(&first, 1), (&second, 0)] {
        let output = machine.sh(&format!("curl -fsS http://{address}/-/setup | sh -s -- --family apt"));
        assert!(output.contains("To undo it, run /usr/local/sbin/imirror-setup --undo"), "{output}");
        assert_upstream_downloads(machine, packages, "set up by one line");
    }
    node.stop();
    assert_upstream_downloads(&second, 1, "without the node");
    node.run();
    assert_upstream_downloads(&second, 0, "it is back");
    node.stop();
    second.sh("/usr/local/sbin/imirror-setup --undo");
    assert_eq!(second.configuration_snapshot(), before, "--undo restores the configuration exactly, without a node");
    assert_upstream_downloads(&second, 1, "by itself again");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_configures_apt_with_one_line_sources() {
    let sources = ("/etc/apt/sources.list.d/lab.list", "deb [arch=amd64 signed-by=TREE/key.gpg] BASE stable main\n");
    check_setup_command(&[APT_SETTINGS, sources]);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_configures_apt_with_deb822_sources() {
    let sources =
        "Types: deb\nURIs: BASE\nSuites: stable\nComponents: main\nArchitectures: amd64\nSigned-By: TREE/key.gpg\n";
    check_setup_command(&[APT_SETTINGS, ("/etc/apt/sources.list.d/lab.sources", sources)]);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_configures_apt_with_a_mirror_list() {
    let list = "deb [arch=amd64 signed-by=TREE/key.gpg] mirror+file:/etc/apt/mirrors/lab.list stable main\n";
    let files = [APT_SETTINGS, ("/etc/apt/sources.list", list), ("/etc/apt/mirrors/lab.list", "BASE\n")];
    check_setup_command(&files);
}

/// A signed plain HTTP repository, a node, and a client configured by the setup command.
struct AptFixture {
    origin: Origin,
    node: Node,
    client: ClientMachine,
    digest: String,
    _tree: TempDir,
}

impl AptFixture {
    fn new() -> Self {
        Self::with_distribution(ClientDistribution::Stable)
    }

    fn with_distribution(system: ClientDistribution) -> Self {
        let tree = TempDir::new().unwrap();
        let package = signed_deb_repository(tree.path());
        let origin = Origin::start();
        origin.serve_directory(&tree.path().join("repo"));
        let node = Node::start(&[origin.address()], "");
        let source = format!("deb [arch=amd64 signed-by=/key.gpg] {} stable main\n", origin.url(""));
        let client = ClientMachine::with_distribution(
            system,
            &[(APT_SETTINGS.0, APT_SETTINGS.1.into()), ("/etc/apt/sources.list", source)],
        );
        std::fs::copy(tree.path().join("key.gpg"), client.path("/key.gpg")).unwrap();
        let output = client.sh(&format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family apt",
            node.address()
        ));
        assert!(output.contains("apt: cached by"), "{output}");
        Self { origin, node, client, digest: sha256_hex(&std::fs::read(package).unwrap()), _tree: tree }
    }

    /// Downloads the package with apt and returns the number of requests that bypassed the node.
    fn direct_request_count(&self) -> usize {
        let direct_requests = || {
            let paths = ["/dists/stable/InRelease", PACKAGE_INDEX_PATH, PACKAGE_PATH];
            let seen = paths.iter().flat_map(|path| self.origin.requests(path));
            seen.filter(|seen| !seen.headers.contains_key("via")).count()
        };
        let before = direct_requests();
        let output = self.client.sh(APT_DOWNLOAD_SCRIPT);
        assert!(output.contains(&self.digest), "{output}");
        direct_requests() - before
    }
}

const PACKAGE_INDEX_PATH: &str = "/dists/stable/main/binary-amd64/Packages.gz";
const PACKAGE_PATH: &str = "/pool/imirror-hello_1.0_all.deb";

/// apt normally aborts if a transport is missing or exits early.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_falls_back_when_the_imirror_transport_is_missing_or_damaged() {
    for system in ClientDistribution::BOTH {
        let lab = AptFixture::with_distribution(system);
        assert_eq!(lab.direct_request_count(), 0);
        lab.client.sh("cp -a /usr/local/lib/imirror/apt /whole");
        for damage in [
            "rm http",
            ": >http",
            "truncate -s 150 http",
            "rm transport.pl",
            ": >transport.pl",
            "sed -i '/^sub field/,$d' transport.pl",
            // A machine that received only a copy of `apt.conf.d` also has the apt settings without the transport.
            "rm -r /usr/local/lib/imirror",
        ] {
            lab.client.sh(&format!("cd /usr/local/lib/imirror/apt; cp -a /whole/* .; {damage}"));
            assert_eq!(lab.direct_request_count(), 3, "{system:?}: {damage}");
        }
    }
}

/// apt starts another process of the imirror transport for the target of a redirect. That process must not wait for the
/// unresponsive node again.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_tries_an_unresponsive_node_once_per_run() {
    let lab = AptFixture::new();
    let redirector = Origin::start_on(TcpListener::bind("127.0.0.2:0").unwrap());
    for path in ["/dists/stable/InRelease", PACKAGE_INDEX_PATH] {
        redirector.put(path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(lab.origin.url(path))));
    }
    let unresponsive = UnresponsiveNode::start_as_only_node_of(&lab.client);
    let origin_url = lab.origin.url("");
    let redirector_url = redirector.url("");
    lab.client.sh(&format!("sed -i s,{origin_url},{redirector_url}, /etc/apt/sources.list"));
    for runs in 1..=2 {
        lab.client.sh("apt-get update --error-on=any");
        assert_eq!(unresponsive.connection_count(), runs);
    }
}

/// The imirror transport uses Perl, but apt must still be able to finish an interrupted upgrade that has left Perl
/// broken.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_falls_back_when_perl_is_broken() {
    let lab = AptFixture::new();
    lab.client.sh("printf '#!/bin/sh\\nexit 127\\n' >/tmp/perl; chmod 755 /tmp/perl; mv -f /tmp/perl /usr/bin/perl");
    assert_eq!(lab.direct_request_count(), 3);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_transport_that_the_administrator_has_disabled_stays_disabled() {
    let lab = AptFixture::new();
    let output = lab.client.sh(
        r#"echo 'Dir::Bin::Methods::http "false";' >/etc/apt/apt.conf.d/00-ban; ! apt-get update --error-on=any 2>&1"#,
    );
    assert!(output.contains("explicitly disabled"), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_settings_for_a_single_host_apply() {
    let lab = AptFixture::new();
    // The node gets another host name than the mirror.
    lab.client.sh("cd /usr/local/lib/imirror; rm site; sed -i s/127.0.0.1/localhost/ nodes");
    for (setting, uses_node) in [("Timeout=20", true), ("AllowRedirect=false", false)] {
        let scope = "-o Acquire::http::127.0.0.1";
        lab.client.sh(&format!("apt-get {scope}::User-Agent='Debian APT-HTTP/1.3 special' {scope}::{setting} update"));
        let headers = lab.origin.requests("/dists/stable/InRelease").pop().unwrap().headers;
        assert_eq!((headers["user-agent"].contains("special"), headers.contains_key("via")), (true, uses_node));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_tries_a_silent_mirror_itself_and_then_uses_the_stale_metadata() {
    let lab = AptFixture::new();
    let path = "/dists/stable/InRelease";
    lab.client.sh("apt-get update; rm -r /var/lib/apt/lists");
    lab.origin.put(path, lab.origin.page(path).with_misbehaviour(Misbehaviour::NoResponse));
    let output = lab.client.sh("apt-get -o Acquire::http::Timeout=8 update 2>&1; apt-cache show imirror-hello");
    assert!(output.contains("Updates may be missing"), "{output}");
    assert!(lab.origin.requests(path).iter().any(|seen| !seen.headers.contains_key("via")));
}

fn busy_page() -> Page {
    Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(503))
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_gets_the_old_copy_only_after_as_many_attempts_as_it_makes_directly() {
    let path = "/dists/stable/InRelease";
    for system in ClientDistribution::BOTH {
        let lab = AptFixture::with_distribution(system);
        let release = lab.origin.page(path);
        let failures_left = Arc::new(AtomicUsize::new(0));
        let left = failures_left.clone();
        lab.client.sh("apt-get update");
        // The node always fails, so that only apt's own requests count.
        lab.origin.set_handler(move |request| {
            let take_failure = || left.try_update(SeqCst, SeqCst, |count| count.checked_sub(1)).is_ok();
            let fails = request.headers.contains_key("via") || take_failure();
            if fails { busy_page() } else { release.clone() }
        });
        for (failures, is_old) in [(2, false), (3, true)] {
            failures_left.store(failures, SeqCst);
            let output = lab.client.sh("apt-get -o Acquire::Retries=2 update 2>&1");
            let result = (output.contains("Updates may be missing"), failures_left.load(SeqCst));
            assert_eq!(result, (is_old, 0), "{system:?}: {output}");
        }
    }
}

/// apt 2.6 hangs if it gets the old copies while it waits to retry the source that has none.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_ends_if_the_node_has_old_copies_of_only_some_sources_on_a_host() {
    for system in ClientDistribution::BOTH {
        let lab = AptFixture::with_distribution(system);
        let write_sources = |directories: &[&str]| {
            let source = |directory| format!("deb [signed-by=/key.gpg] {} stable main\n", lab.origin.url(directory));
            let sources: String = directories.iter().copied().map(source).collect();
            std::fs::write(lab.client.path("/etc/apt/sources.list"), sources).unwrap();
        };
        for path in ["/dists/stable/InRelease", PACKAGE_INDEX_PATH] {
            ["/a", "/z"]
                .iter()
                .for_each(|directory| lab.origin.put(&format!("{directory}{path}"), lab.origin.page(path)));
        }
        write_sources(&["/a", "/z"]);
        lab.client.sh("apt-get update --error-on=any; rm -r /var/lib/apt/lists");

        lab.origin.set_handler(|_| busy_page());
        write_sources(&["/a", "/new", "/z"]);
        let output = lab.client.sh("apt-get update 2>&1; ls /var/lib/apt/lists");
        let counts =
            ["Updates may be missing", "Failed to fetch", "_Packages"].map(|text| output.matches(text).count());
        assert_eq!(counts, [2, 1, 2], "{system:?}: {output}");
    }
}

/// Debian's cloud images have mirror lists with one entry. apt 2.6 sends their requests one at a time.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_ends_if_the_node_has_old_copies_of_only_some_mirror_lists() {
    let lab = AptFixture::new();
    for path in ["/dists/stable/InRelease", PACKAGE_INDEX_PATH] {
        lab.origin.put(&format!("/a{path}"), lab.origin.page(path));
    }
    let base = lab.origin.url("");
    lab.client.sh(&format!(
        "for name in a new; do echo {base}/$name/ >/$name; done
         echo 'deb [signed-by=/key.gpg] mirror+file:/a stable main' >/etc/apt/sources.list
         apt-get update --error-on=any; rm -r /var/lib/apt/lists
         echo 'deb [signed-by=/key.gpg] mirror+file:/new stable main' >>/etc/apt/sources.list"
    ));
    lab.origin.set_handler(|_| busy_page());
    let output = lab.client.sh("timeout 60 apt-get update 2>&1; ls -R /var/lib/apt/lists");
    let texts = ["Updates may be missing", "Failed to fetch", "_Packages"];
    assert_eq!(texts.map(|text| output.matches(text).count()), [1, 1, 1], "{output}");
}

/// With its own delays, apt 2.6 hangs if a suite's index joins a queue in which another index waits for a retry.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_ends_if_a_slow_release_file_arrives_while_an_index_is_retried() {
    let lab = AptFixture::new();
    let [release, index] = ["/dists/stable/InRelease", PACKAGE_INDEX_PATH].map(|path| lab.origin.page(path));
    let mirror = Origin::start();
    mirror.set_handler(move |request| match request.path.as_str() {
        "/dists/stable/InRelease" => release.clone(),
        "/dists/slow/InRelease" => {
            std::thread::sleep(Duration::from_millis(1500));
            release.clone()
        }
        "/dists/slow/main/binary-amd64/Packages.gz" => index.clone(),
        _ => busy_page(),
    });
    let first = mirror.url("");
    let second = first.replace("127.0.0.1", "localhost");
    let output = lab.client.sh(&format!(
        r"printf '%s\tpriority:%s\n' {first} 1 {second} 2 >/list
          printf 'deb [signed-by=/key.gpg] mirror+file:/list %s main\n' stable slow >/etc/apt/sources.list
          timeout 60 apt-get update 2>&1 || echo exit status $?"
    ));
    assert!(output.contains("503") && !output.contains("exit status 124"), "{output}");
}

/// apt retries only the first mirror of a list, so a later mirror's failure must not hold back another list's old copy.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_gets_the_old_copies_of_lists_that_share_a_mirror() {
    let lab = AptFixture::new();
    for path in ["/dists/stable/InRelease", PACKAGE_INDEX_PATH] {
        lab.origin.put(&format!("/b{path}"), lab.origin.page(path));
    }
    let [dead, last] = [(); 2].map(|()| format!("http://{}", reserve_loopback_port()));
    let base = lab.origin.url("");
    lab.client.sh(&format!(
        "printf '%s\\tpriority:%s\\n' {dead}/ 1 {base}/ 2 {last}/ 3 >/a; printf '%s\\tpriority:%s\\n' {dead}/b/ 1 {last}/b/ 2 {base}/b/ 3 >/b
         printf 'deb [signed-by=/key.gpg] mirror+file:%s stable main\\n' /a /b >/etc/apt/sources.list
         apt-get -o Acquire::Retries=0 update --error-on=any; rm -r /var/lib/apt/lists"
    ));
    lab.origin.set_handler(|_| busy_page());
    let output = lab.client.sh("apt-get -o Acquire::Retries=2 update 2>&1");
    assert_eq!(output.matches("Updates may be missing").count(), 2, "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_stays_with_the_mirror_to_which_its_release_file_is_redirected() {
    let mut lab = AptFixture::new();
    let path = "/dists/stable/InRelease";
    let redirector = Origin::start_on(TcpListener::bind("127.0.0.2:0").unwrap());
    for path in [path, PACKAGE_PATH] {
        redirector.put(path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(lab.origin.url(path))));
    }
    lab.node = Node::start(&[lab.origin.address(), redirector.address()], "");
    lab.client.sh(&format!(
        "cd /usr/local/lib/imirror; rm site; echo {} >nodes; sed -i s,{},{}, /etc/apt/sources.list",
        lab.node.address(),
        lab.origin.address(),
        redirector.address()
    ));
    assert_eq!(lab.direct_request_count(), 0);
    redirector.set_down(true);
    lab.origin.set_down(true);
    lab.client.sh("rm -r /var/lib/apt/lists");
    assert!(lab.client.sh(APT_DOWNLOAD_SCRIPT).contains(&lab.digest), "the cached files suffice");
}

#[test]
fn network_login_is_not_reported_as_a_missing_inrelease_file() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let status = |name: &str| {
        node.request("GET", &format!("/{}/dists/stable/{name}", origin.address()), &node.address(), &[]).status
    };
    origin.put("/dists/stable/Release", Page::new(b"Suite: stable\nSHA256:\n".to_vec()));
    assert_eq!([status("Release"), status("Release")], [200, 200]);
    origin.put("/dists/stable/InRelease", Page::new(Vec::new()).with_status(511));
    assert_eq!(status("InRelease"), 511);
}

/// If `RootDir` is set, apt looks for the imirror transport under that directory too.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_works_with_another_root_directory() {
    let lab = AptFixture::new();
    let output = lab.client.sh(
        "mkdir -p /other/etc/apt /other/usr/lib /other/usr/share /other/var/cache/apt /other/var/lib/apt/lists /other/var/lib/dpkg
        cp /etc/apt/sources.list /other/etc/apt; cp -r /usr/share/dpkg /other/usr/share; cp -r /usr/lib/apt /other/usr/lib; touch /other/var/lib/dpkg/status
        apt-get -o RootDir=/other -o Dir::Cache::pkgcache=pkgcache.bin -o Dir::Cache::srcpkgcache=srcpkgcache.bin update 2>&1
        ls /other/var/lib/apt/lists",
    );
    assert!(output.contains("_dists_stable_main_binary-amd64_Packages"), "{output}");
    let seen = lab.origin.requests("/dists/stable/InRelease");
    assert!(seen.iter().all(|seen| seen.headers.contains_key("via")), "{output}");
}

/// A manually configured proxy can refer to the node by a different host name.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_falls_back_when_its_proxy_is_the_node_under_another_name() {
    let mut lab = AptFixture::new();
    let proxy = "Acquire::http::Proxy \\\"http://127.0.0.99:3142\\\";";
    lab.client.sh(&format!("echo \"{proxy}\" >/etc/apt/apt.conf.d/30imirror"));
    assert_eq!(lab.direct_request_count(), 0);
    lab.node.stop();
    assert_eq!(lab.direct_request_count(), 3);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_falls_back_when_the_node_dies_or_hangs_during_a_download() {
    for signal in ["-KILL", "-STOP"] {
        let lab = AptFixture::new();
        // Only the node's download stalls. A direct download would complete immediately.
        let page = lab.origin.page(PACKAGE_PATH);
        lab.origin.put(PACKAGE_PATH, page.clone().with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
        std::thread::scope(|scope| {
            let download = scope.spawn(|| lab.client.sh(APT_DOWNLOAD_SCRIPT));
            lab.node.wait_for(|| !lab.origin.requests(PACKAGE_PATH).is_empty());
            lab.origin.put(PACKAGE_PATH, page);
            lab.node.signal(signal);
            let output = download.join().unwrap();
            assert!(output.contains(&lab.digest), "{signal}: {output}");
        });
        lab.node.signal("-CONT");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_continues_with_another_node_when_its_node_stops() {
    for (system, is_killed) in ClientDistribution::BOTH.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut lab = AptFixture::with_distribution(system);
        let site = run_command(&mut lab.node.command(&["site", "show", "--json"]));
        let site: serde_json::Value = serde_json::from_str(&site).unwrap();
        let second = Node::new(reserve_loopback_port(), &[lab.origin.address()], "");
        let mut second = second.with_env_var("IMIRROR_SITE_TOKEN", site["token"].as_str().unwrap());
        second.run();
        let nodes = format!("{} {}", lab.node.address(), second.address());
        lab.client.sh(&format!("cd /usr/local/lib/imirror; ./imirror client pin --fixed {nodes} >site"));
        let page = lab.origin.page(PACKAGE_PATH);
        lab.origin.put(PACKAGE_PATH, page.clone().with_misbehaviour(Misbehaviour::NoResponse));
        std::thread::scope(|scope| {
            let download = scope.spawn(|| lab.client.sh(APT_DOWNLOAD_SCRIPT));
            lab.node.wait_for(|| !lab.origin.requests(PACKAGE_PATH).is_empty());
            lab.origin.put(PACKAGE_PATH, page);
            // The first signal closes the node's port, so that apt cannot connect again while the process is exiting.
            lab.node.signal("-TERM");
            lab.node.wait_for(|| TcpStream::connect(lab.node.address()).is_err());
            // SIGSTOP imitates a slow shutdown, in which the port is closed but apt's connection stays open.
            if is_killed {
                lab.node.kill();
            } else {
                lab.node.signal("-STOP");
            }
            let output = download.join().unwrap();
            assert!(output.contains(&lab.digest), "{system:?}: {output}");
        });
        assert!(lab.origin.requests(PACKAGE_PATH).iter().all(|seen| seen.headers.contains_key("via")), "{system:?}");
    }
}

/// apt retries a mirror that is busy for a few seconds, as it does without a node.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_waits_for_a_busy_mirror() {
    let lab = AptFixture::new();
    let page = lab.origin.page(PACKAGE_PATH);
    lab.origin.put(PACKAGE_PATH, page.clone().with_misbehaviour(Misbehaviour::Status(503)));
    std::thread::scope(|scope| {
        let download = scope.spawn(|| lab.client.sh(APT_DOWNLOAD_SCRIPT));
        // Wait until the client has also tried the mirror directly.
        lab.node.wait_for(|| lab.origin.requests(PACKAGE_PATH).iter().any(|seen| !seen.headers.contains_key("via")));
        lab.origin.put(PACKAGE_PATH, page);
        let output = download.join().unwrap();
        assert!(output.contains(&lab.digest), "{output}");
    });
}

/// Private repositories, and repositories that only HTTPS protects, must not be requested from a node over plain HTTP.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_bypasses_the_cache_for_private_or_unsigned_https_repositories() {
    const SECRET_URL_TOKEN: &str = "hV7sQ2pLx9KdTz4R";
    let tree = TempDir::new().unwrap();
    let authority = CertificateAuthority::default();
    signed_deb_repository(tree.path());
    let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    for directory in [SECRET_URL_TOKEN, "unsigned", "password", "public", "target"] {
        let served = tree.path().join("served").join(directory);
        run_command(std::process::Command::new("mkdir").arg("-p").arg(served.parent().unwrap()));
        run_command(std::process::Command::new("cp").arg("-r").arg(tree.path().join("repo")).arg(served));
    }
    origin.serve_directory(&tree.path().join("served"));
    for path in ["/dists/stable/InRelease", PACKAGE_INDEX_PATH, PACKAGE_PATH] {
        let redirect = Misbehaviour::MovedTo(origin.url(&format!("/target{path}")));
        origin.put(&format!("/moved{path}"), Page::new(Vec::new()).with_misbehaviour(redirect));
    }
    let bundle = tree.path().join("bundle.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let mut node = Node::new(reserve_loopback_port(), &[origin.address()], "")
        .with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
    node.run();
    let key = tree.path().join("key.gpg");
    let source = |directory: &str, more: &str| {
        format!(
            "deb [arch=amd64 signed-by={}{more}] {} stable main\n",
            key.display(),
            origin.url(&format!("/{directory}"))
        )
    };
    let sources = source(SECRET_URL_TOKEN, "")
        + &source("unsigned", " trusted=true")
        + &source("password", "")
        + &source("public", "")
        + &source("moved", " trusted=yes");
    let client = ClientMachine::with_files(&[
        (APT_SETTINGS.0, APT_SETTINGS.1.into()),
        ("/etc/apt/sources.list", sources),
        ("/etc/apt/auth.conf.d/lab.conf", format!("machine {}/password login me password secret\n", origin.address())),
        ("/etc/ssl/certs/ca-certificates.crt", authority.pem().to_owned()),
    ]);
    let output = client.sh(&format!("curl -fsS http://{}/-/setup | sh -s -- --family apt", node.address()));
    for reason in ["a query string or a token", "only HTTPS protects", "a user name and a password"] {
        assert!(output.contains(reason), "{reason}: {output}");
    }
    // The setup has tested the node by requesting this file by its digest.
    let setup_requests = origin.requests("/unsigned/dists/stable/InRelease").len();
    client.sh(APT_DOWNLOAD_SCRIPT);
    let is_fetched_by_node = |directory: &str| {
        let seen = origin.requests(&format!("/{directory}/dists/stable/InRelease"));
        let seen = &seen[if directory == "unsigned" { setup_requests } else { 0 }..];
        assert!(!seen.is_empty(), "{directory}");
        seen.iter().any(|seen| seen.headers.contains_key("via"))
    };
    assert_eq!(
        [SECRET_URL_TOKEN, "unsigned", "password", "public", "target"].map(is_fetched_by_node),
        [false, false, false, true, false]
    );
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn unauthorised_client_sees_why_setup_failed_with_both_curl_and_wget() {
    let node = Node::start(&[], "[clients]\nallow = [\"192.0.2.1\"]\n");
    let client = ClientMachine::with_files(&[]);
    for fetch in ["curl -fsS", "busybox wget -qO-"] {
        let output = client.sh(&format!("{fetch} http://{}/-/setup | sh 2>&1 || echo failed", node.address()));
        assert!(output.contains("does not serve 127.0.0.1") && output.contains("allow = ["), "{output}");
        assert!(output.ends_with("failed\n"), "{output}");
    }
}
