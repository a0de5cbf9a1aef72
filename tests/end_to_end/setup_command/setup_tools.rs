//! Tests the setup of the tools that use the local proxy, with its units under a real systemd and with real OSTree and
//! pip. The rules for each tool's settings are tested in the client crate.

use std::net::TcpListener;
use std::process::Command;

use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::repositories::build_wheel;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, run_command, sha256_hex};
use tempfile::TempDir;

const SETUP_COMMAND_PATH: &str = "/usr/local/sbin/imirror-setup";
const OSTREE_PULL_SCRIPT: &str = "rm -rf /tmp/repo; ostree init --repo=/tmp/repo --mode=bare-user
    cat /etc/ostree/remotes.d/os.conf >>/tmp/repo/config; ostree pull --repo=/tmp/repo os:tree";
const PIP_INSTALL_SCRIPT: &str =
    "rm -rf /tmp/got; pip3 install --no-cache-dir --disable-pip-version-check --retries 0 --target /tmp/got lab";
const LIST_CONFIG_FILES_SCRIPT: &str = "find /etc/containers /etc/ostree /etc/pip.conf /etc/systemd /etc/xdg /usr/local/sbin \
    /usr/local/lib*/imirror /var/cache/imirror-proxy /var/cache/private/* /run/imirror-settings \
    -printf '%p %l\\n' 2>/dev/null | sort; cat /etc/ostree/remotes.d/os.conf";

/// A client, a node, and an HTTPS server that is both an OSTree remote and the public Python index.
struct LocalProxyFixture {
    client: Machine,
    node: Node,
    origin: Origin,
    wheel: String,
    _dir: TempDir,
    _lan: Lan,
}

impl LocalProxyFixture {
    fn new() -> Self {
        let lan = Lan::new(2);
        let dir = TempDir::new().unwrap();
        let authority = CertificateAuthority::default();
        let host = lan.internet_host().address().to_string();
        let listener =
            lan.internet_host().run_in_network_namespace(|| TcpListener::bind((host.as_str(), 443)).unwrap());
        let origin = Origin::start_tls_on(listener, authority.server_config(&host, (2000, 2100)));
        std::fs::write(dir.path().join("file"), pseudo_random_bytes(1, 50_000)).unwrap();
        let commit = "mkdir tree served; mv file tree; ostree init --mode=archive-z2 --repo=served/one
            ostree commit --repo=served/one --branch=tree tree; cp -r served/one served/two";
        run_command(Command::new("sh").args(["-ec", commit]).current_dir(dir.path()));
        origin.serve_directory(&dir.path().join("served"));
        let (bytes, directory) = build_wheel("lab");
        let wheel = format!("/packages/{directory}/lab-1.0-py3-none-any.whl");
        let link =
            format!("<a href=\"https://{host}{wheel}#sha256={}\">lab-1.0-py3-none-any.whl</a>", sha256_hex(&bytes));
        origin.put(&wheel, Page::new(bytes));
        for page in ["/simple/lab/", "/simple/pip/"] {
            origin.put(page, Page::new(link.clone().into()).with_header("Content-Type: text/html"));
        }

        let bundle = dir.path().join("ca.pem");
        std::fs::write(&bundle, authority.pem()).unwrap();
        let mut node = Node::on_host(lan.host(0), "node", "").with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();
        let client = Machine::start(lan.host(1), "client");
        std::fs::write(client.path("/etc/ssl/certs/ca-certificates.crt"), authority.pem()).unwrap();
        client.shell(&format!(
            "rm -rf /etc/pip.conf /root/.config /root/.pip /etc/profile.d/* /etc/docker /etc/containerd
             : >/etc/environment
             sed -i 's|^PyPI = .*|PyPI = PackageIndex(\"https://{host}/\", file_storage_domain=\"{host}\")|' \
                 /usr/lib/python3/dist-packages/pip/_internal/models/index.py
             mkdir -p /etc/ostree/remotes.d
             printf '[remote \"os\"]\\nurl=https://{host}/one\\ngpg-verify=false\\n' >/etc/ostree/remotes.d/os.conf"
        ));
        Self { client, node, origin, wheel, _dir: dir, _lan: lan }
    }

    fn set_up(&self, options: &str) -> String {
        self.client.shell(&format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} {options} 2>&1 || true",
            self.node.address()
        ))
    }

    /// Returns how many requests for the wheel have not come from the node.
    fn direct_wheel_requests(&self) -> usize {
        self.origin.requests(&self.wheel).iter().filter(|request| !request.headers.contains_key("via")).count()
    }

    fn running_units(&self) -> String {
        self.client.shell("systemctl list-units --plain --no-legend 'imirror-*' | cut -d ' ' -f 1")
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn local_proxy_failure_neither_frees_its_port_nor_breaks_ostree_and_pip() {
    let lab = LocalProxyFixture::new();
    let client = &lab.client;
    let before = client.shell(LIST_CONFIG_FILES_SCRIPT);
    let output = lab.set_up("--family podman --family pip --family ostree");
    for expected in
        ["from now on: images of docker.io", "from now on: packages of", "from now on: os", "imirror-proxy.socket"]
    {
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(
        client.shell("cd /etc/systemd/system; systemd-analyze verify ./imirror-*.service ./imirror-*.socket 2>&1"),
        ""
    );
    client.shell(&format!(
        "{SETUP_COMMAND_PATH} --check --family podman --family pip --family ostree; \
         {OSTREE_PULL_SCRIPT}; {PIP_INSTALL_SCRIPT}"
    ));
    assert_eq!(lab.direct_wheel_requests(), 0);
    assert!(client.shell(&format!("{SETUP_COMMAND_PATH} --status --family ostree")).contains("ostree: cached by"));
    assert_eq!(client.shell("env -i /usr/local/bin/imirror-exec printenv _imirror_proxy_address"), "127.0.0.1:3143\n");

    // systemd keeps holding the port when the local proxy crashes, so another user can never take it.
    client.shell("systemctl kill --signal=KILL imirror-proxy.service");
    client.wait_for("the proxy has gone", || !client.shell_succeeds("systemctl is-active imirror-proxy.service"));
    let bind = "python3 -c 'import socket; socket.create_server((\"127.0.0.1\", 3143))' 2>&1 || true";
    assert!(client.shell(&format!("setpriv --reuid=nobody {bind}")).contains("Address already in use"));
    client.shell("curl -fsS http://127.0.0.1:3143/-/health");

    // When the URL of the OSTree remote changes, the generated mirror list is updated automatically.
    client.shell("sed -i 's|/one$|/two|' /etc/ostree/remotes.d/os.conf");
    client.wait_for("the list follows", || !client.shell_succeeds("grep /one /etc/ostree/imirror/ostree-os"));
    client
        .shell(&format!("{OSTREE_PULL_SCRIPT}; sed -i 's|^\\(url=.*\\)/two$|\\1/one|' /etc/ostree/remotes.d/os.conf"));

    // If the imirror binary is damaged, OSTree falls back to upstream at once, and pip no longer uses the local proxy.
    let binary = "/usr/local/libexec/imirror/imirror";
    client.shell(&format!(
        "systemctl stop imirror-proxy.service; mv {binary} {binary}.good; head -c 4096 {binary}.good >{binary}
         chmod +x {binary}; {OSTREE_PULL_SCRIPT}; {PIP_INSTALL_SCRIPT}; systemctl is-active imirror-proxy.socket; mv {binary}.good {binary}"
    ));
    assert_eq!(lab.direct_wheel_requests(), 1);

    // With the binary repaired, the next setup makes pip use the local proxy again.
    let output = lab.set_up("--family pip");
    client.shell(PIP_INSTALL_SCRIPT);
    assert_eq!(lab.direct_wheel_requests(), 1, "{output}");

    client.shell(&format!("{SETUP_COMMAND_PATH} --undo"));
    assert_eq!((client.shell(LIST_CONFIG_FILES_SCRIPT), lab.running_units()), (before, String::new()));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_is_restored_if_the_local_proxy_does_not_start_and_undo_needs_no_binary() {
    let lab = LocalProxyFixture::new();
    let client = &lab.client;
    let before = client.shell(LIST_CONFIG_FILES_SCRIPT);

    let broken = "/run/systemd/system/imirror-proxy.service.d";
    client
        .shell(&format!("mkdir {broken}; printf '[Service]\\nExecStart=\\nExecStart=/bin/false\\n' >{broken}/a.conf"));
    let output = lab.set_up("--family ostree");
    assert!(output.contains("Not cached: ostree: the local proxy does not work"), "{output}");
    client.shell(&format!("rm -r {broken}"));
    assert_eq!((&client.shell(LIST_CONFIG_FILES_SCRIPT), lab.running_units()), (&before, String::new()));

    let output = lab.set_up("--family ostree --family pip");
    assert!(output.contains("from now on: os"), "{output}");

    // The setup script can undo the whole setup without the imirror binary.
    client.shell(&format!("rm /usr/local/libexec/imirror/imirror; {SETUP_COMMAND_PATH} --undo"));
    assert_eq!((client.shell(LIST_CONFIG_FILES_SCRIPT), lab.running_units()), (before, String::new()));
}
