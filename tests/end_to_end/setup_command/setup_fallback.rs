//! Tests the cases in which the hooks of all package managers prefer upstream to a working node: stale metadata, an
//! exclusion, another address for a host, and a server that is gone. Also tests machines on which a hook cannot be
//! installed safely.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Page};

use super::fixtures::HooksFixture;

/// The command that refreshes each package manager's metadata, and the path of that metadata.
pub(super) const REFRESH_COMMANDS: [(&str, &str); 5] = [
    ("apt-get update", "/dists/stable/InRelease"),
    ("dnf --releasever=1 makecache --refresh", "/repodata/repomd.xml"),
    ("zypper --non-interactive --no-gpg-checks refresh", "/repodata/repomd.xml"),
    ("pacman -Sy", "/lab.db"),
    ("apk update", "/x86_64/APKINDEX.tar.gz"),
];

pub(super) const STALE_WARNING: &str = "Updates may be missing";

/// Returns how often the client has downloaded `path` without the node. A hook's probe of one byte does not count.
fn direct_downloads(lab: &HooksFixture, path: &str) -> usize {
    let requests = lab.origin.requests(path);
    requests.iter().filter(|seen| ["via", "range"].iter().all(|name| !seen.headers.contains_key(*name))).count()
}

/// Waits until the node serves the mirror's metadata at `path` (200), or redirects the client to the mirror (302).
pub(super) fn wait_for_live_status(lab: &HooksFixture, path: &str, status: u16) {
    lab.node.wait_for(|| lab.node.get(&format!("/-/live/{}{path}", lab.origin.address())).status == status);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn old_metadata_is_used_with_a_warning_and_only_if_upstream_fails() {
    let lab = HooksFixture::new("dash");
    for (command, path) in REFRESH_COMMANDS {
        let refresh = || lab.client.sh(&format!("{command} 2>&1"));
        let direct_downloads = || direct_downloads(&lab, path);
        let page = lab.origin.page(path);
        let before = direct_downloads();
        let output = refresh();
        assert!(direct_downloads() == before && !output.contains(STALE_WARNING), "{command}: {output}");

        lab.origin.put(path, page.clone().with_misbehaviour(Misbehaviour::FailsForNodes));
        wait_for_live_status(&lab, path, 302);
        let output = refresh();
        assert!(direct_downloads() > before && !output.contains(STALE_WARNING), "{command}: {output}");

        lab.origin.put(path, page.clone().with_misbehaviour(Misbehaviour::Status(500)));
        let output = refresh();
        assert_eq!(output.matches(STALE_WARNING).count(), 1, "{command}: {output}");

        lab.origin.put(path, page);
        wait_for_live_status(&lab, path, 200);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_uses_later_mirrors_through_the_node() {
    let lab = HooksFixture::new("dash");
    let url = lab.client.sh("pacman -Sy >/dev/null; pacman -Sp imirror-hello");
    let package = url.trim().strip_prefix(&lab.origin.url("")).unwrap();
    let servers: String = (1..=5).map(|n| format!("Server = {}/{n}\\n", lab.origin.url(""))).collect();
    let database = lab.origin.page("/lab.db");
    lab.origin.put("/1/lab.db", database.clone());
    lab.client.sh(&format!("sed -i 's,^Server,{servers}&,' /etc/pacman.conf; pacman -Syy"));
    // The node has a stale database from the first mirror. The fifth has the database, and only the sixth the package.
    lab.origin.put("/1/lab.db", database.clone().with_misbehaviour(Misbehaviour::Status(500)));
    lab.origin.put("/5/lab.db", database);
    wait_for_live_status(&lab, "/1/lab.db", 302);
    let output = lab.client.sh("pacman -Syyw --noconfirm imirror-hello 2>&1");
    assert!(!output.contains(STALE_WARNING), "{output}");
    for path in ["/5/lab.db", package] {
        assert!(lab.origin.requests(path).last().unwrap().headers.contains_key("via"), "{path}: {output}");
    }
    let output = lab.client.sh("sed -i 's,^Server.*,&/missing,' /etc/pacman.conf; ! pacman -Sy 2>&1");
    assert!(!output.contains(STALE_WARNING), "the node has no copy: {output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_does_not_repeat_a_transaction_that_one_of_its_hooks_has_refused() {
    let lab = HooksFixture::new("dash");
    lab.origin.put("/first/lab.db", lab.origin.page("/lab.db"));
    let output = lab.client.sh(
        r"sed -i -e '1a ParallelDownloads = 5' -e 's,^Server.*,&/first\n&,' /etc/pacman.conf; mkdir -p /etc/pacman.d/hooks
          printf '%s\n' [Trigger] Operation=Install Type=Package 'Target=*' [Action] When=PreTransaction AbortOnFail \
            'Exec=/bin/mkdir /refused /missing/directory' >/etc/pacman.d/hooks/refuse.hook
          ! pacman -Sy --noconfirm imirror-hello 2>&1; test -d /refused",
    );
    assert_eq!(output.matches("Running pre-transaction hooks").count(), 1, "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_falls_back_to_the_mirror_of_its_second_list_if_that_mirror_refuses_the_node() {
    let lab = HooksFixture::new("dash");
    let url = lab.client.sh("pacman -Sy >/dev/null; pacman -Sp imirror-hello");
    let package = url.trim().strip_prefix(&lab.origin.url("")).unwrap();
    lab.origin.put(package, lab.origin.page(package).with_misbehaviour(Misbehaviour::NotForNodes));
    lab.client.sh(r"tar -czf /var/lib/pacman/sync/own.db -T /dev/null
          sed -i 's,^.lab,ParallelDownloads = 5\n[own]\nServer = http://127.0.0.1:1/own\n&,' /etc/pacman.conf
          pacman -Sw --noconfirm imirror-hello");
    assert!(matches!(request_counts(&lab, package), (1.., 1)));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_takes_only_the_refused_database_from_its_second_mirror() {
    let lab = HooksFixture::new("dash");
    for path in ["/first/lab.db", "/other.db"] {
        lab.origin.put(path, lab.origin.page("/lab.db"));
    }
    lab.client.sh(&format!(
        "sed -i '/^.lab/,$d' /etc/pacman.conf
         for name in other lab; do printf '[%s]\\nServer = {0}/first\\nServer = {0}\\n' $name; done >>/etc/pacman.conf",
        lab.origin.url("")
    ));
    let paths = ["/other.db", "/first/lab.db", "/lab.db"];
    let before = lab.origin.requests("/lab.db").len();
    lab.client.sh("pacman -Syy");
    assert_eq!(paths.map(|path| request_counts(&lab, path)), [(1, 0), (1, 0), (before, 0)]);
}

/// Returns old metadata that begins like `metadata`, but with which no package manager can succeed.
fn with_useless_content(metadata: &Page) -> Page {
    Page::new(metadata.body[..metadata.body.len().min(100)].to_vec())
        .with_last_modified("Mon, 01 Jan 2001 10:00:00 GMT")
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_leave_a_dead_first_mirror_through_the_node_and_use_the_latest_copy_in_an_outage() {
    let lab = HooksFixture::new("dash");
    let second = lab.origin.url("");
    let first = lab.origin.url("/first");
    lab.client.sh(&format!(
        "sed -i 's,^baseurl=,&{first}\\n ,' /etc/yum.repos.d/* /etc/zypp/repos.d/*
         sed -i 's,^Server,Server = {first}\\n&,' /etc/pacman.conf
         printf '%s\\tpriority:%s\\n' {first} 1 {second} 2 >/etc/apt/mirrors
         sed -i 's,{second}/*,mirror+file:/etc/apt/mirrors,' /etc/apt/sources.list"
    ));

    for (command, path) in &REFRESH_COMMANDS[..4] {
        let path_on_first = format!("/first{path}");
        let page = lab.origin.page(path);
        let wait_until_stale = |path: &str| {
            lab.origin.put(path, lab.origin.page(path).with_misbehaviour(Misbehaviour::Status(500)));
            wait_for_live_status(&lab, path, 302);
        };
        let refresh = || {
            lab.client.sh(&format!(
                "rm -rf /var/lib/apt/lists/* /var/cache/dnf/* /var/cache/zypp/* /var/lib/pacman/sync/*; {command} 2>&1"
            ))
        };
        lab.origin.put(&path_on_first, with_useless_content(&page));
        assert_eq!(lab.node.get(&lab.origin.url(&path_on_first)).status, 200);
        wait_until_stale(&path_on_first);

        let direct = direct_downloads(&lab, path);
        let output = refresh();
        assert!(!output.contains(STALE_WARNING), "{command}: {output}");
        assert_eq!(direct_downloads(&lab, path), direct, "{command}: {output}");

        wait_until_stale(path);
        let output = refresh();
        assert_eq!(output.matches(STALE_WARNING).count(), 1, "{command}: {output}");

        if command.starts_with("apt") {
            lab.origin.put(path, page.clone().with_misbehaviour(Misbehaviour::Status(401)));
            let output = lab.client.sh(&format!(
                "mkdir -p /etc/apt/auth.conf.d; file=/etc/apt/auth.conf.d/lab.conf
                 (umask 077; echo 'machine {second}/dists login user password secret' >$file)
                 apt-get update 2>&1 || true; rm $file"
            ));
            let has_password = lab.origin.requests(path).last().unwrap().headers.contains_key("authorization");
            assert!(has_password, "the next mirror needs a password: {output}");

            for path in [path_on_first.as_str(), *path] {
                lab.origin.put(path, page.clone().with_misbehaviour(Misbehaviour::FailsForNodes));
            }
            let output = refresh();
            assert!(!output.contains("imirror: "), "only the node is cut off: {output}");
            lab.client.sh("ls /var/lib/apt/lists/*InRelease");
        }
        lab.origin.put(path, page);
    }
    lab.client.sh("pacman -Si imirror-hello");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_uses_a_base_url_after_a_silent_one_through_the_node() {
    let lab = HooksFixture::new("dash");
    let (command, path) = REFRESH_COMMANDS[1];
    let [dead, silent] = ["dead", "silent"].map(|directory| format!("/{directory}{path}"));
    let page = lab.origin.page(path);
    lab.origin.put(&dead, page.clone());
    assert_eq!(lab.node.get(&lab.origin.url(&dead)).status, 200);
    lab.origin.put(&dead, page.clone().with_misbehaviour(Misbehaviour::Status(500)));
    lab.origin.put(&silent, page.with_misbehaviour(Misbehaviour::NoResponse));
    wait_for_live_status(&lab, &dead, 302);

    lab.client.sh(&format!(
        "sed -i 's,^baseurl=,timeout=10\\n&{0}/dead {0}/silent ,' /etc/yum.repos.d/*",
        lab.origin.url("")
    ));
    let output = lab.client.sh(&format!("{command} 2>&1"));
    assert!(!output.contains(STALE_WARNING), "{output}");
    assert!(lab.origin.requests(path).last().unwrap().headers.contains_key("via"), "{output}");
    assert_eq!(lab.client.sh("find /var/cache -name imirror-lab -size +0").trim(), "");
}

/// Returns how often the node and the client have requested `path` from the mirror.
fn request_counts(lab: &HooksFixture, path: &str) -> (usize, usize) {
    let requests = lab.origin.requests(path);
    let from_node = requests.iter().filter(|seen| seen.headers.contains_key("via")).count();
    (from_node, requests.len() - from_node)
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repository_bypasses_the_node_only_if_the_hosts_file_gives_it_another_address() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("sed -i s,//127.0.0.1,//localhost, /etc/apt/sources.list /etc/yum.repos.d/* /etc/zypp/repos.d/* \
                   /etc/pacman.conf /etc/apk/repositories; echo 127.0.0.1 localhost >/etc/hosts");
    for (command, _) in REFRESH_COMMANDS {
        lab.client.sh(command);
        assert_eq!(lab.direct_request_count(), 0, "{command}");
    }
    let status = lab.client.sh("echo 127.0.0.2 localhost >>/etc/hosts; imirror-setup --status");
    // The three repositories that are named `lab` share a line.
    assert_eq!(status.matches("/etc/hosts has an address for localhost").count(), 3, "{status}");
    assert!(!status.contains("cached by"), "{status}");
    for (command, path) in REFRESH_COMMANDS {
        let before = request_counts(&lab, path);
        lab.client.sh(command);
        let after = request_counts(&lab, path);
        assert!(after.0 == before.0 && after.1 > before.1, "{command}");
    }
}

/// Binds the socket of the name server `number`, from 0 to 2. Resolvers accept no other port than 53, so the address is
/// specific to this process.
fn bind_name_server(number: u32) -> (UdpSocket, Ipv4Addr) {
    let address = Ipv4Addr::from(0x7f00_0000 | ((number + 1) << 22) | std::process::id());
    (UdpSocket::bind((address, 53)).unwrap(), address)
}

/// Starts a name server that gives every name the address `result`, and returns its own address.
fn start_name_server(number: u32, result: [u8; 4]) -> Ipv4Addr {
    let (socket, address) = bind_name_server(number);
    serve_names(socket, result, Duration::ZERO);
    address
}

/// Responds to each query after `delay`, with the address `result`.
fn serve_names(socket: UdpSocket, result: [u8; 4], delay: Duration) {
    std::thread::spawn(move || {
        let mut query = [0; 512];
        let ipv4_record = [&b"\xc0\x0c\0\x01\0\x01\0\0\0\0\0\x04"[..], &result].concat();
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let is_for_ipv4 = query[length - 3] == 1;
            let header = [0x81, 0x80, 0, 1, 0, u8::from(is_for_ipv4), 0, 0, 0, 0];
            let record: &[u8] = if is_for_ipv4 { &ipv4_record } else { b"" };
            let response = [&query[..2], &header, &query[12..length], record].concat();
            let socket = socket.try_clone().unwrap();
            std::thread::spawn(move || {
                std::thread::sleep(delay);
                socket.send_to(&response, client).unwrap();
            });
        }
    });
}

/// Starts a lab whose node resolves `split.invalid` to the mirror.
fn lab_with_internal_host() -> (HooksFixture, tempfile::NamedTempFile) {
    let mut lab = HooksFixture::new("dash");
    let hosts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&hosts, "127.0.0.1 localhost split.invalid\n").unwrap();
    lab.node.stop();
    lab.node = lab.node.with_hosts_file(hosts.path());
    lab.node.run();
    (lab, hosts)
}

/// Gives all repositories the host name `host`, and makes the client resolve it with these name servers, each of
/// which gets `timeout` seconds.
fn use_name_servers(lab: &HooksFixture, host: &str, servers: &[Ipv4Addr], timeout: u32) {
    let servers: Vec<_> = servers.iter().map(Ipv4Addr::to_string).collect();
    lab.client.sh(&format!(
        "sed -i s,//127.0.0.1,//{host}, /etc/apt/sources.list /etc/yum.repos.d/* /etc/zypp/repos.d/* \
           /etc/pacman.conf /etc/apk/repositories
         echo 'hosts: dns' >/etc/nsswitch.conf; rm -f /etc/resolv.conf /etc/hosts
         printf 'nameserver %s\\n' {} >/etc/resolv.conf; echo options timeout:{timeout} attempts:1 >>/etc/resolv.conf",
        servers.join(" ")
    ));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repository_bypasses_the_node_if_only_the_node_gives_it_a_private_address_even_with_a_silent_first_name_server() {
    let (lab, _hosts) = lab_with_internal_host();
    let (_socket, silent_server) = bind_name_server(1);
    use_name_servers(&lab, "split.invalid", &[silent_server, start_name_server(2, [203, 0, 113, 1])], 1);

    let status = lab.client.sh("imirror-setup --status");
    // The three repositories that are named `lab` share a line.
    assert_eq!(status.matches("DNS has a public address for split.invalid").count(), 3, "{status}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repository_bypasses_the_node_if_only_the_clients_name_server_gives_it_a_private_address() {
    let lab = HooksFixture::new("dash");
    use_name_servers(&lab, "staging.invalid", &[start_name_server(0, [127, 0, 0, 1])], 5);
    let status = lab.client.sh("imirror-setup --status");
    // The three repositories that are named `lab` share a line.
    assert_eq!(status.matches("DNS has a private address for staging.invalid").count(), 3, "{status}");
    for (command, path) in REFRESH_COMMANDS {
        let before = direct_downloads(&lab, path);
        lab.client.sh(command);
        assert!(direct_downloads(&lab, path) > before, "{command}");
    }
}

/// Returns the setup's reasons for a bypass from the shell's implementation, and apt's from Perl's.
fn explain_bypasses(lab: &HooksFixture) -> [String; 2] {
    ["pacman --imirror", "apt-get -o Debug::Acquire::imirror=1 -o Acquire::Retries=0 update 2>&1 || :"]
        .map(|command| lab.client.sh(command))
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_wait_for_a_slow_name_server_and_keep_its_response_while_it_fails() {
    let (lab, _hosts) = lab_with_internal_host();
    let (socket, address) = bind_name_server(0);
    serve_names(socket, [127, 0, 0, 2], Duration::from_millis(1500));
    use_name_servers(&lab, "split.invalid", &[address], 30);
    for prepare in [":", "echo 'hosts: files' >/etc/nsswitch.conf"] {
        lab.client.sh(prepare);
        for output in explain_bypasses(&lab) {
            assert!(output.contains("DNS has a private address for split.invalid"), "{prepare}: {output}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_wait_for_a_silent_name_server_once_and_notice_its_return() {
    let (lab, _hosts) = lab_with_internal_host();
    let (socket, address) = bind_name_server(0);
    use_name_servers(&lab, "split.invalid", &[address], 2);
    let record = lab.client.path("/run/imirror-client/dns-split.invalid");
    for (command, _) in [REFRESH_COMMANDS[0], REFRESH_COMMANDS[3]] {
        lab.client.sh(&format!("rm -f /run/imirror-client/dns-*; {command}"));
        assert_eq!(lab.client.sh("cat /run/imirror-client/dns-*"), "silent \n", "{command}");
    }

    // rpm looks up the machine's own name.
    lab.client.sh("echo 'hosts: files dns' >/etc/nsswitch.conf; echo 127.0.0.1 localhost $(uname -n) >/etc/hosts");
    // A command that waited for a lookup, or whose output a lookup kept open, would now take a minute.
    for (command, path) in REFRESH_COMMANDS {
        let before = lab.origin.requests(path).len();
        lab.client.sh(&format!("RES_OPTIONS='timeout:30 attempts:2' timeout 50 sh -c '{command} 2>&1 | cat'"));
        assert!(lab.origin.requests(path).len() > before, "{command}");
    }

    serve_names(socket, [127, 0, 0, 2], Duration::ZERO);
    lab.node.wait_for(|| !record.exists());
    for output in explain_bypasses(&lab) {
        assert!(output.contains("DNS has a private address for split.invalid"), "{output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_do_not_wait_for_a_name_server_that_a_proxy_makes_unnecessary() {
    let (lab, _hosts) = lab_with_internal_host();
    let (_socket, address) = bind_name_server(0);
    use_name_servers(&lab, "split.invalid", &[address], 30);
    // rpm looks up the machine's own name.
    lab.client.sh("echo 'hosts: files dns' >/etc/nsswitch.conf; echo 127.0.0.1 localhost $(uname -n) >/etc/hosts");
    // A command that waited for the resolver's own timeout would take a minute.
    for (command, path) in REFRESH_COMMANDS {
        let before = lab.origin.requests(path).len();
        lab.client.sh(&format!(
            "rm -f /run/imirror-client/dns-*
             export http_proxy=http://127.0.0.1:9 https_proxy=http://127.0.0.1:9
             RES_OPTIONS=attempts:2 no_proxy=localhost,example.org timeout 50 {command}"
        ));
        assert!(lab.origin.requests(path).len() > before, "{command}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_fall_back_if_the_node_does_not_allow_the_host() {
    let mut lab = HooksFixture::new("dash");
    lab.node.stop();
    lab.node = lab.node.with_env_var("IMIRROR_UPSTREAM_HOSTS", "example.org");
    lab.node.run();
    for (command, path) in REFRESH_COMMANDS {
        let before = lab.origin.requests(path).len();
        let output = lab.client.sh(&format!("{command} 2>&1"));
        let requests = lab.origin.requests(path).split_off(before);
        assert!(
            !requests.is_empty() && requests.iter().all(|it| !it.headers.contains_key("via")),
            "{command}: {output}"
        );
        assert!(!output.contains(STALE_WARNING), "{command}: {output}");
    }
    lab.client.sh("cd /tmp; apt-get download imirror-hello; pacman -Sw --noconfirm imirror-hello
        dnf --releasever=1 -y install --downloadonly imirror-hello
        zypper --non-interactive --no-gpg-checks install --download-only imirror-hello");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn excluded_host_or_repository_never_reaches_the_node() {
    let lab = HooksFixture::new("dash");
    // Only dnf, zypper and pacman name their repositories.
    for (exclusion, commands) in [("127.0.0.1", &REFRESH_COMMANDS[..]), ("lab", &REFRESH_COMMANDS[1..4])] {
        let output = lab.client.sh(&format!("imirror-setup --no-binary --exclude {exclusion} 2>&1"));
        assert!(output.contains("Not cached: [lab]: it is excluded"), "{output}");
        for (command, path) in commands {
            let before = request_counts(&lab, path);
            lab.client.sh(command);
            let after = request_counts(&lab, path);
            assert!(after.0 == before.0 && after.1 > before.1, "{exclusion}: {command}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_prints_its_own_error_for_a_server_that_is_gone() {
    let mut lab = HooksFixture::new("dash");
    let gone = reserve_loopback_port();
    let mut assert_own_error = |node| {
        lab.node = node;
        let output = lab.client.sh(&format!(
            "echo {} >/usr/local/lib/imirror/nodes; echo 'deb http://{gone} stable main' >/etc/apt/sources.list
             apt-get -o Acquire::Retries=0 update 2>&1",
            lab.node.address()
        ));
        assert!(output.contains(&format!("Could not connect to {gone}")) && !output.contains("Gateway"), "{output}");
    };
    assert_own_error(Node::start(&[&gone.to_string()], ""));
    // This node refuses the server, because its loopback address is not permitted.
    assert_own_error(Node::start(&[], ""));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn read_only_hook_skips_one_package_manager_and_a_directory_of_a_user_stops_the_setup() {
    let lab = HooksFixture::new("dash");
    let set_up = format!("sh /setup --no-binary --node {} --family zypper --family pacman 2>&1", lab.node.address());
    let output = lab.client.sh(&format!(
        "cp /usr/local/sbin/imirror-setup /setup; imirror-setup --undo; mkdir -p /usr/lib/zypp
         mount -t tmpfs -o ro tmpfs /usr/lib/zypp; {set_up}; test ! -e /usr/local/bin/zypper"
    ));
    assert!(output.contains("urlresolver/imirror because its directory is read-only"), "{output}");
    assert!(output.contains("pacman: cached by"), "{output}");

    let output = lab.client.sh(&format!("chown 4242 /usr/local/lib; ! {set_up}"));
    assert!(output.contains("a user other than root can change /usr/local/lib,"), "{output}");
}

/// A curl whose requests time out if they depend on the uplink and allow at most ten seconds.
const CONGESTED_CURL_SCRIPT: &str = r#"#!/bin/sh
case "$*" in
  */-/proxy.pac* | */-/live/ | */-/run/*) ;;
  *' -m 10 '*/-/live/* | *' -m 10 '*/-/early/*) sleep 10; exit 28 ;;
  *' -m 2 '* | *' -m 10 '*) exit 28 ;;
esac
exec /usr/bin/curl "$@"
"#;

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_keep_a_working_node_when_their_requests_for_metadata_time_out() {
    let lab = HooksFixture::new("dash");
    lab.origin.put("/list", Page::new(lab.origin.url("").into_bytes()));
    std::fs::write(lab.client.path("/usr/sbin/curl"), CONGESTED_CURL_SCRIPT).unwrap();
    lab.client.sh(&format!(
        "chmod 755 /usr/sbin/curl; rm -r /var/cache/dnf; printf '[listed]\\nmirrorlist={}' >/etc/yum.repos.d/listed.repo",
        lab.origin.url("/list")
    ));
    for (command, path) in REFRESH_COMMANDS {
        let output = lab.client.sh(command);
        let mut downloads = lab.origin.requests(path).into_iter().filter(|seen| !seen.headers.contains_key("range"));
        assert!(downloads.all(|seen| seen.headers.contains_key("via")), "{command}: {output}");
        assert!(!output.contains(STALE_WARNING), "{command}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_refreshes_from_its_mirror_if_the_node_stops_during_the_first_refresh() {
    let mut lab = HooksFixture::new("dash");
    let (command, path) = REFRESH_COMMANDS[2];
    let page = lab.origin.page(path);
    let before = lab.origin.requests(path).len();
    lab.origin.put(path, page.clone().with_misbehaviour(Misbehaviour::NoResponse));

    std::thread::scope(|scope| {
        let refresh = scope.spawn(|| lab.client.sh(&format!("rm -rf /var/cache/zypp; {command}")));
        lab.node.wait_for(|| lab.origin.requests(path).len() > before);
        lab.origin.put(path, page);
        lab.node.kill();
        refresh.join().unwrap();
    });
    lab.client.sh("zypper --non-interactive --no-refresh search imirror-hello");
}
