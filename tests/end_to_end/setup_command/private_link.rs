//! Tests that the setup takes nothing away from the protection of an HTTPS repository.

use imirror_tests::client_machine::{
    APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientMachine, PACMAN_DOWNLOAD_SCRIPT, ZYPPER_DOWNLOAD_SCRIPT,
};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::relay::RecordingRelay;
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository, signed_deb_repository};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::tls::CertificateAuthority;
use tempfile::TempDir;

const DNF_SCRIPT: &str = "rm -rf /var/cache/dnf; dnf -y --releasever=1 install --downloadonly imirror-hello";
const HTTPS_DOWNLOADS: [&str; 2] = [APT_DOWNLOAD_SCRIPT, DNF_SCRIPT];
/// These repositories are unsigned, and would therefore bypass the cache if they used HTTPS.
const HTTP_DOWNLOADS: [&str; 2] = [ZYPPER_DOWNLOAD_SCRIPT, PACMAN_DOWNLOAD_SCRIPT];

/// An HTTPS mirror, an HTTP mirror, a node, and a client that reaches the node only through `link`.
struct LinkFixture {
    origin: Origin,
    plain: Origin,
    node: Node,
    link: RecordingRelay,
    client: ClientMachine,
    _trees: [TempDir; 3],
}

impl LinkFixture {
    fn new() -> Self {
        let authority = CertificateAuthority::default();
        let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
        let plain = Origin::start();
        let trees = [signed_deb_repository, create_rpm_repository, create_pacman_repository].map(|build| {
            let tree = TempDir::new().unwrap();
            build(tree.path());
            [&origin, &plain].iter().for_each(|mirror| mirror.serve_directory(&tree.path().join("repo")));
            tree
        });
        let key = SigningKey::new();
        let repomd = String::from_utf8(origin.page("/repodata/repomd.xml").body.to_vec()).unwrap();
        origin.put("/repodata/repomd.xml.asc", Page::new(key.sign_detached(&repomd)));
        let bundle = trees[0].path().join("bundle.pem");
        std::fs::write(&bundle, authority.pem()).unwrap();
        let node = Node::new(reserve_loopback_port(), &[origin.address(), plain.address()], "");
        let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();

        let (url, plain_url) = (origin.url(""), plain.url(""));
        let client = ClientMachine::with_files(&[
            (APT_SETTINGS.0, APT_SETTINGS.1.into()),
            ("/etc/apt/sources.list", format!("deb [arch=amd64 signed-by=/key.gpg] {url} stable main\n")),
            ("/etc/yum.repos.d/lab.repo", format!("[lab]\nbaseurl={url}\nrepo_gpgcheck=1\ngpgkey=file:///key.asc\n")),
            ("/etc/zypp/repos.d/lab.repo", format!("[lab]\ntype=rpm-md\ngpgcheck=0\nbaseurl={plain_url}\n")),
            (
                "/etc/pacman.conf",
                format!("[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nServer = {plain_url}\n"),
            ),
            ("/etc/ssl/certs/ca-certificates.crt", authority.pem().to_owned()),
            ("/key.asc", std::fs::read_to_string(key.export_armoured_public_key()).unwrap()),
        ]);
        std::fs::copy(trees[0].path().join("key.gpg"), client.path("/key.gpg")).unwrap();
        Self {
            origin,
            plain,
            link: RecordingRelay::start(node.address().parse().unwrap()),
            node,
            client,
            _trees: trees,
        }
    }

    /// Runs the node's setup command, and then forgets the traffic so far.
    fn set_up(&self, options: &str) -> String {
        let output = self.client.sh(&format!(
            "{} -s -- --node {} {options} --family apt --family dnf --family zypper --family pacman 2>&1",
            self.node.setup_command(),
            self.link.address()
        ));
        self.link.clear();
        output
    }

    /// Runs each of the `downloads`, and asserts whether any of its requests went past the node.
    fn assert_bypass(&self, downloads: &[&str], expected: bool, case: &str) {
        let direct_requests = || {
            let requests = [&self.origin, &self.plain].into_iter().flat_map(Origin::all_requests);
            requests.filter(|request| !request.headers.contains_key("via")).count()
        };
        for download in downloads {
            let before = direct_requests();
            let output = self.client.sh(download);
            assert_eq!(direct_requests() > before, expected, "{case}: {download}: {output}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_use_only_tls_and_every_failure_leads_to_upstream() {
    let lab = LinkFixture::new();
    let all = [HTTPS_DOWNLOADS, HTTP_DOWNLOADS].concat();
    lab.set_up(&format!("--binary {LOCAL_BINARY}"));
    lab.assert_bypass(&all, false, "the site's node");
    lab.client.sh("imirror-setup --status");
    assert!(lab.link.has_seen_only_tls());

    let other_site = Node::start(&[lab.origin.address(), lab.plain.address()], "");
    lab.link.set_server(other_site.address().parse().unwrap());
    lab.assert_bypass(&all, true, "another site's node");
    let plain_server = Origin::start();
    lab.link.set_server(plain_server.address().parse().unwrap());
    lab.assert_bypass(&all, true, "a server without TLS");
    lab.link.set_server(lab.node.address().parse().unwrap());
    lab.client.sh("cd /usr/local/libexec/imirror; rm imirror; install /dev/null imirror");
    lab.assert_bypass(&all, true, "a broken binary");
    assert!(lab.link.has_seen_only_tls());
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn https_repositories_of_a_machine_without_the_binary_are_cached_only_on_request() {
    let lab = LinkFixture::new();
    lab.client.sh("mkdir /fake; printf '#!/bin/sh\\necho vax\\n' >/fake/uname; chmod 755 /fake/uname");
    let script = format!("{} -s -- --node {}", lab.node.setup_command(), lab.link.address());
    let output = lab.client.sh(&format!("PATH=/fake:$PATH; {script} 2>&1 || true"));
    assert!(output.contains("Without the binary, HTTPS repositories bypass the cache"), "{output}");
    lab.assert_bypass(&HTTPS_DOWNLOADS, true, "no binary runs");
    lab.assert_bypass(&HTTP_DOWNLOADS, false, "no binary runs");
    assert!(!lab.link.sent_text().concat().contains(lab.origin.address()));

    let output = lab.set_up("--no-binary");
    assert!(output.contains("over plain HTTP, even for HTTPS repositories"), "{output}");
    lab.assert_bypass(&HTTPS_DOWNLOADS, false, "--no-binary");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_command_returns_a_client_that_has_adopted_the_key_of_another_site() {
    let (node, other_site) = (Node::start(&[], ""), Node::start(&[], ""));
    let client = ClientMachine::with_files(&[]);
    let set_up = format!("{} -s -- --binary {LOCAL_BINARY} --family apt", node.setup_command());
    let choose = "/usr/local/lib/imirror/imirror client choose || true";
    client.sh(&set_up);
    client.sh(&format!(
        r#"key=$(curl -fsS http://{}/-/setup | sed -n "2s/.*'\(.*\)'/\1/p")
           sed -i "s/^  \"key\": .*/  \"key\": \"$key\",/" /var/lib/imirror-client/state.json"#,
        other_site.address()
    ));
    assert!(!client.sh(choose).contains(&node.address()));
    client.sh(&set_up);
    assert_eq!(client.sh(choose).trim(), node.address());
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_uses_its_relay_although_it_is_restricted_to_ipv6() {
    let lab = LinkFixture::new();
    lab.set_up(&format!("--binary {LOCAL_BINARY}"));
    lab.client.sh("echo 'Acquire::ForceIPv6 true;' >/etc/apt/apt.conf.d/ipv6");
    lab.assert_bypass(&[APT_DOWNLOAD_SCRIPT], false, "IPv6");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_command_runs_no_script_of_another_site() {
    let (node, other_site) = (Node::start(&[], ""), Node::start(&[], ""));
    let command = node.setup_command().replace("| sh", "2>&1 | head -c 12");
    let client = ClientMachine::with_files(&[]);
    assert_eq!(client.sh(&command), "IMIRROR_SITE");
    assert_eq!(client.sh(&command.replace(&node.address(), &other_site.address())), "curl: (90) S");
}
