//! Tests zypper, pacman and apk after client setup. On each run, the package manager reads a copy of its settings in
//! which a node is the first server. Other distributions do not package apk, so a script imitates its options, cache
//! and exit status. Set `APK=PROGRAM` to test a real apk.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::client_machine::{ClientDistribution, ClientMachine, FAKE_APK_SCRIPT, PACMAN_DOWNLOAD_SCRIPT};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page, RecordedRequest};
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{run_command, sha256_hex};
use tempfile::TempDir;

use super::fixtures::{
    EMPTY_ZYPP_SYSTEM_CHECK_FILE, UnresponsiveNode, apk_repository, package_that_adds_a_service_and_repository,
};

/// A signed HTTPS repository and a node.
struct WrapperFixture {
    tree: TempDir,
    origin: Origin,
    node: Node,
    package: PathBuf,
    authority: CertificateAuthority,
    system: ClientDistribution,
}

impl WrapperFixture {
    fn new(create_repository: fn(&Path) -> PathBuf) -> Self {
        Self::with_distribution(ClientDistribution::Stable, create_repository)
    }

    fn with_distribution(system: ClientDistribution, create_repository: fn(&Path) -> PathBuf) -> Self {
        let tree = TempDir::new().unwrap();
        let package = create_repository(tree.path());
        let authority = CertificateAuthority::default();
        let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
        origin.serve_directory(&tree.path().join("repo"));
        let bundle = tree.path().join("bundle.pem");
        std::fs::write(&bundle, authority.pem()).unwrap();
        let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
        let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();
        Self { tree, origin, node, package, authority, system }
    }

    /// Creates a client and runs setup for the package manager `family`. `files` are the client's configuration files,
    /// in which `BASE` stands for the repository URL. Returns the client and the setup output.
    fn set_up_client(&self, family: &str, files: &[(&str, &str)]) -> (ClientMachine, String) {
        let tree = self.tree.path().to_str().unwrap();
        let mut files: Vec<_> = files
            .iter()
            .map(|(path, text)| (*path, text.replace("BASE", &self.origin.url("")).replace("TREE", tree)))
            .collect();
        files.push(("/etc/ssl/certs/ca-certificates.crt", self.authority.pem().to_owned()));
        let machine = ClientMachine::with_distribution(self.system, &files);
        if self.system == ClientDistribution::Today {
            // Copy the signing keys into the Debian testing client, which cannot see this machine's temporary
            // directory.
            run_command(Command::new("cp").args(["-r", "--parents", tree]).arg(machine.path("/")));
        }
        machine.sh("[ ! -e /usr/sbin/apk ] || chmod 755 /usr/sbin/apk; [ ! -d /etc/pacman.d/gnupg ] || chmod 700 /etc/pacman.d/gnupg");
        let output = machine.sh(&format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family {family}",
            self.node.address()
        ));
        (machine, output)
    }

    /// Returns the numbers of package downloads from the origin made directly by clients and by the node.
    fn package_download_counts(&self) -> (usize, usize) {
        let path = format!("/{}", self.package.strip_prefix(self.tree.path().join("repo")).unwrap().display());
        let by_node = |seen: &&RecordedRequest| seen.headers.contains_key("via");
        let all = self.origin.requests(&path);
        let nodes = all.iter().filter(by_node).count();
        (all.len() - nodes, nodes)
    }

    fn package_sha256(&self) -> String {
        sha256_hex(&std::fs::read(&self.package).unwrap())
    }
}

/// Starts a fake node that serves the repository and dies at the first request for a package.
fn start_dying_node(lab: &WrapperFixture, suffix: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let repo = lab.tree.path().join("repo");
    let server = lab.origin.address().to_owned();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap_or(0);
            let text = String::from_utf8_lossy(&request[..length]).into_owned();
            let target = text.split(' ').nth(1).unwrap_or_default();
            if target.ends_with(suffix) {
                return;
            }
            let path = target.split_once(&server).map_or(target, |(_, path)| path);
            let (status, body) = match std::fs::read(repo.join(path.split('?').next().unwrap().trim_start_matches('/')))
            {
                _ if path.starts_with("/-/proxy.pac") => ("200 OK", b"FindProxyForURL".to_vec()),
                Ok(body) => ("200 OK", body),
                Err(_) => ("404 Not Found", Vec::new()),
            };
            let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            let _ = if text.starts_with("HEAD") { Ok(()) } else { stream.write_all(&body) };
        }
    });
    address
}

fn restrict_client_to_node(client: &ClientMachine, node: SocketAddr) {
    client.sh(&format!("rm -f /usr/local/lib/imirror/site; echo {node} >/usr/local/lib/imirror/nodes"));
}

// --- zypper

const ZYPPER_REPO_FILE: (&str, &str) = (
    "/etc/zypp/repos.d/lab.repo",
    "[lab]\nname=lab\nenabled=1\nautorefresh=1\nbaseurl=BASE\ngpgkey=file:TREE/key.asc\n",
);

const ZYPPER_COMMAND: &str = "zypper --non-interactive --gpg-auto-import-keys --releasever=1";

/// Creates an RPM repository with signed metadata.
fn signed_rpm_repository(tree: &Path) -> PathBuf {
    let package = create_rpm_repository(tree);
    let key = SigningKey::new();
    let repomd = tree.join("repo/repodata/repomd.xml");
    std::fs::write(
        tree.join("repo/repodata/repomd.xml.asc"),
        key.sign_detached(&std::fs::read_to_string(&repomd).unwrap()),
    )
    .unwrap();
    std::fs::copy(key.export_armoured_public_key(), tree.join("key.asc")).unwrap();
    package
}

fn download_with_zypper(client: &ClientMachine, options: &str) -> String {
    client.sh(&format!(
        "rm -rf /var/cache/zypp; {ZYPPER_COMMAND} {options} install --download-only --no-recommends imirror-hello
         find /var/cache/zypp -name 'imirror-hello*.rpm' -exec sha256sum {{}} +"
    ))
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_uses_the_node_and_falls_back_when_it_dies() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, signed_rpm_repository);
        let (client, output) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
        assert!(output.contains("zypper: cached by") && output.contains("from now on: lab"), "{output}");
        for _ in 0..2 {
            let output = download_with_zypper(&client, "");
            assert!(output.contains(&lab.package_sha256()), "{output}");
        }
        assert_eq!(lab.package_download_counts(), (0, 1), "two downloads through the node, one from upstream");
        // zypper falls back to upstream within the same run, without restarting the transaction.
        restrict_client_to_node(&client, start_dying_node(&lab, ".rpm"));
        let output = download_with_zypper(&client, "");
        assert!(
            output.contains(&lab.package_sha256()) && output.matches("Loading repository data").count() == 1,
            "{output}"
        );
        assert_eq!(lab.package_download_counts(), (1, 1));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_bypasses_the_cache_for_unsigned_https_repositories() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, signed_rpm_repository);
        let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
        download_with_zypper(&client, "--no-gpg-checks");
        assert_eq!(lab.package_download_counts(), (1, 0), "signature checks are disabled");
        for (number, setting) in ["gpgcheck=0", "gpgcheck=1\npkg_gpgcheck=no"].into_iter().enumerate() {
            client.sh(&format!("printf '%b\\n' '{}' >>/etc/zypp/repos.d/lab.repo", setting.replace('\n', "\\n")));
            download_with_zypper(&client, "");
            assert_eq!(lab.package_download_counts(), (2 + number, 0), "{setting}");
        }
        client.sh("sed -i /gpgcheck/d /etc/zypp/repos.d/lab.repo; mkdir -p /etc/zypp/zypp.conf.d; echo '[main]\ngpgcheck = off' >/etc/zypp/zypp.conf");
        download_with_zypper(&client, "");
        assert_eq!(lab.package_download_counts(), (4, 0), "the default for all repositories");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_bypasses_the_cache_when_it_has_a_saved_password() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let saved = ("/etc/zypp/credentials.cat", "[BASE]\nusername = me\npassword = secret\n");
    let (client, output) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE, saved]);
    assert!(output.contains("Not cached: [lab]: its host requires a password"), "{output}");
    download_with_zypper(&client, "");
    assert_eq!(lab.package_download_counts(), (1, 0));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_behaves_as_it_does_without_the_wrapper() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    let before = client.sh("find /etc/zypp -type f | sort | xargs sha256sum");
    for (line, status) in [("install nosuch", 104), ("nosuch", 2), ("--installroot /tmp/other refresh", 0)] {
        let output = client.sh(&format!("{ZYPPER_COMMAND} {line} 2>&1 </dev/null && echo status 0 || echo status $?"));
        assert!(output.ends_with(&format!("status {status}\n")), "{line}: {output}");
    }
    assert_eq!(client.sh("find /etc/zypp -type f | sort | xargs sha256sum"), before);
    // Queries use the same caches, and a repository can still be selected by its upstream URL.
    client.sh(&format!(
        "{ZYPPER_COMMAND} refresh; zypper --non-interactive search --repo {} imirror-hello",
        lab.origin.url("")
    ));
    // Commands that modify repositories operate on the real files.
    client.sh("zypper modifyrepo --disable lab; grep -q enabled=0 /etc/zypp/repos.d/lab.repo");
}

/// Image builds and transactional-update run zypper with a different root directory.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_with_another_root_uses_the_node_and_leaves_no_files() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    client.sh("mkdir -p /tmp/snapshot/etc; cp -r /etc/zypp /tmp/snapshot/etc");
    let download = |line: &str| {
        client.sh(&format!(
            "rm -rf /tmp/snapshot/var/cache/zypp; {line} install --download-only --no-recommends imirror-hello
             find /tmp/snapshot/var/cache/zypp -name 'imirror-hello*.rpm' -exec sha256sum {{}} +"
        ))
    };
    for option in ["-R /tmp/snapshot", "--root=/tmp/snapshot"] {
        let output = download(&format!("{ZYPPER_COMMAND} {option}"));
        assert!(output.contains(&lab.package_sha256()), "{output}");
        assert_eq!(client.sh("ls /tmp/snapshot/run"), "zypp.pid\n");
    }
    assert_eq!(lab.package_download_counts(), (0, 1), "two downloads through the node");
    let status = client.sh(&format!("{ZYPPER_COMMAND} --root /tmp/snapshot install nosuch >/dev/null 2>&1 || echo $?"));
    assert_eq!(status, "104\n");
}

/// libzypp reads a manually configured proxy by itself. That proxy can be a node that is down.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_falls_back_when_its_proxy_is_a_dead_node() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    let copied = format!("{ZYPPER_COMMAND} refresh >/dev/null; cat /run/imirror-client/zypper.*/repos.d/lab.repo");
    assert!(!client.sh(&copied).contains("proxy="));
    client.sh(&format!(
        "mkdir -p /etc/sysconfig; echo 'HTTP_PROXY=\"http://{}\"' >/etc/sysconfig/proxy",
        lab.node.address()
    ));
    assert!(client.sh(&copied).starts_with("[lab]\nproxy=_none_\n"));
    client.sh(&format!(
        "rm -f /usr/local/lib/imirror/site; : >/usr/local/lib/imirror/nodes; {ZYPPER_COMMAND} refresh -f"
    ));

    // If no node is available, a recent libzypp gets the upstream URL unchanged from imirror's URL resolver plugin.
    let request = format!("RESOLVEURL\\nurl:{}\\nproxy:_none_\\n\\n", lab.origin.url(""));
    let resolve = "ZYPP_CONF=/tmp/zypp.conf /usr/lib/zypp/plugins/urlresolver/imirror | tr -d '\\0'";
    let response = client.sh(&format!("touch /usr/lib/libzypp.so.1735.0.0; printf '{request}' | {resolve}"));
    assert_eq!(response, format!("RESOLVEDURL\n\n{}?proxy=_none_", lab.origin.url("")));
}

/// The proxy may be the machine's only internet access.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn uncacheable_zypper_repository_keeps_a_node_as_its_proxy_while_that_node_is_up() {
    let mut lab = WrapperFixture::new(signed_rpm_repository);
    let unsigned =
        ("/etc/zypp/repos.d/unsigned.repo", "[unsigned]\nname=unsigned\nenabled=1\nbaseurl=BASE\ngpgcheck=0\n");
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE, unsigned]);
    client.sh(&format!(
        "mkdir -p /etc/sysconfig; echo 'HTTP_PROXY=\"http://{}\"' >/etc/sysconfig/proxy",
        lab.node.address()
    ));
    let copied = format!(
        "rm -rf /run/imirror-client/zypper.*; {ZYPPER_COMMAND} refresh lab >/dev/null
         cat /run/imirror-client/zypper.*/repos.d/unsigned.repo"
    );
    assert!(!client.sh(&copied).contains("proxy="));
    lab.node.stop();
    assert!(client.sh(&copied).starts_with("[unsigned]\nproxy=_none_\n"));
}

/// zypper reads every file in the services directory and aborts on a duplicate service.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_service_refresh_through_the_wrapper_creates_no_duplicate_service() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, signed_rpm_repository);
        let service = "[lab]\nenabled=1\nautorefresh=1\nurl=dir:/srv/lab\ntype=ris\n";
        let index = "<repoindex ttl=\"0\"><repo url=\"BASE\" alias=\"oss\" name=\"oss\" enabled=\"true\" autorefresh=\"true\"/></repoindex>";
        let repository = (
            "/etc/zypp/repos.d/lab:oss.repo",
            "[lab:oss]\nname=oss\nenabled=1\nautorefresh=1\nbaseurl=BASE\nservice=lab\n",
        );
        let files = [("/etc/zypp/services.d/lab.service", service), ("/srv/lab/repo/repoindex.xml", index), repository];
        let (client, _) = lab.set_up_client("zypper", &files);
        client.sh(&format!("rpm --dbpath /var/lib/rpm --import {}/key.asc", lab.tree.path().display()));
        for line in ["refresh-services", "refresh", "search imirror-hello"] {
            client.sh(&format!("{ZYPPER_COMMAND} {line}"));
        }
        assert_eq!(client.sh("ls /etc/zypp/services.d"), "lab.service\n");
        assert!(client.sh("cat /etc/zypp/repos.d/*").contains("service=lab"));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_settings_added_by_a_package_are_kept() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, |tree| {
            let package = package_that_adds_a_service_and_repository(tree);
            signed_rpm_repository(tree);
            package
        });
        let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE, EMPTY_ZYPP_SYSTEM_CHECK_FILE]);
        let output = client.sh(&format!("{ZYPPER_COMMAND} install --no-recommends more 2>&1"));
        assert_eq!(lab.package_download_counts(), (0, 1), "{output}");
        let files = client.sh("cd /etc/zypp; echo repos.d/* services.d/*");
        assert_eq!(files, "repos.d/lab.repo repos.d/other.repo services.d/more.service\n", "{system:?}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn forced_zypper_service_refresh_adds_the_services_repository() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let service =
        ("/etc/zypp/services.d/more.service", "[more]\nenabled=1\nautorefresh=0\nurl=dir:/srv/more\ntype=ris\n");
    let index =
        ("/srv/more/repo/repoindex.xml", "<repoindex><repo url=\"BASE\" alias=\"oss\" enabled=\"false\"/></repoindex>");
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE, service, index]);
    client.sh(&format!("{ZYPPER_COMMAND} refresh -fs; test -e /etc/zypp/repos.d/more:oss.repo"));
}

/// libzypp treats an unrecognised URL as a plain directory of packages, and accepts an empty one.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_reports_a_missing_repository() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    client.sh("sed -i 's,^baseurl=.*,&/gone,' /etc/zypp/repos.d/lab.repo");
    let output = client.sh(&format!("{ZYPPER_COMMAND} refresh 2>&1 || echo status $?"));
    assert!(output.contains("Valid metadata not found") && output.ends_with("status 4\n"), "{output}");
}

/// libzypp requests this list itself only for a repository with one base URL.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_takes_packages_but_no_metadata_from_the_mirrors_of_opensuse() {
    const REPOSITORY_URL: &str = "http://download.opensuse.org/oss";
    let mut lab = WrapperFixture::with_distribution(ClientDistribution::Today, signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE, EMPTY_ZYPP_SYSTEM_CHECK_FILE]);
    lab.node.stop();
    // The proxy stands in for openSUSE's host, which has the metadata and the list, but not the package.
    let proxy = Origin::start();
    for file in std::fs::read_dir(lab.tree.path().join("repo/repodata")).unwrap() {
        let path = format!("/repodata/{}", file.unwrap().file_name().display());
        proxy.put(&format!("{REPOSITORY_URL}{path}"), lab.origin.page(&path));
    }
    let list = format!(r#"[{{"url":"{}"}},{{"url":"{}"}}]"#, lab.origin.url("/gone/"), lab.origin.url("/"));
    proxy.put(&format!("{REPOSITORY_URL}/?mirrorlist"), Page::new(list.replace('/', "\\/").into_bytes()));
    client.sh(&format!("sed -i 's,^baseurl=.*,type=rpm-md\\nbaseurl={REPOSITORY_URL},' {}", ZYPPER_REPO_FILE.0));
    client.sh(&format!("http_proxy={} {ZYPPER_COMMAND} install --download-only imirror-hello", proxy.url("")));
    assert_eq!(lab.package_download_counts(), (1, 0));

    let repomd = "/repodata/repomd.xml";
    let before = lab.origin.requests(repomd).len();
    proxy.put(&format!("{REPOSITORY_URL}{repomd}"), Page::new(Vec::new()).with_status(503));
    let output = client.sh(&format!("! http_proxy={} {ZYPPER_COMMAND} refresh 2>&1", proxy.url("")));
    assert_eq!(lab.origin.requests(repomd).len(), before, "{output}");
}

/// On openSUSE, sudo's PATH has nothing under /usr/local, and a user's PATH has no sbin directory.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn user_finds_the_metadata_that_zypper_has_refreshed_under_sudo() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    client.sh(&format!(
        "imirror-setup --undo; sed -i /autorefresh/d {}; export PATH=/usr/sbin:/usr/bin
         curl -fsS http://{}/-/setup | SUDO_USER=user sh -s -- --no-binary --family zypper
         test -e /usr/sbin/zypper; {ZYPPER_COMMAND} refresh; useradd -m user
         su user -c 'PATH=/usr/local/bin:/usr/bin zypper --non-interactive search imirror-hello'",
        ZYPPER_REPO_FILE.0,
        lab.node.address()
    ));
}

// --- pacman

const PACMAN_SETTINGS: (&str, &str) = (
    "/etc/pacman.conf",
    "[options]\nArchitecture = auto\nSigLevel = Optional DatabaseRequired\n\n[lab]\nInclude = /etc/pacman.d/mirrorlist\n",
);
const PACMAN_MIRROR_LIST_FILE: (&str, &str) = ("/etc/pacman.d/mirrorlist", "Server = BASE\n");

/// Creates a repository with a signed database, and a pacman keyring that contains the key.
fn signed_pacman_repository(tree: &Path) -> PathBuf {
    let package = create_pacman_repository(tree);
    let key = SigningKey::new();
    let home = key.public_key_path().parent().unwrap().to_owned();
    let mut gpg = Command::new("gpg");
    gpg.arg("--homedir").arg(&home).args(["--batch", "--quiet", "--detach-sign"]).arg(tree.join("repo/lab.db"));
    run_command(&mut gpg);
    std::fs::create_dir(tree.join("gnupg")).unwrap();
    std::fs::copy(key.public_key_path(), tree.join("gnupg/pubring.gpg")).unwrap();
    std::fs::copy(home.join("trustdb.gpg"), tree.join("gnupg/trustdb.gpg")).unwrap();
    package
}

fn pacman_client(lab: &WrapperFixture, settings: (&str, &str)) -> (ClientMachine, String) {
    let (client, output) = lab.set_up_client("pacman", &[settings, PACMAN_MIRROR_LIST_FILE]);
    client.sh(&format!("cp -r {}/gnupg /etc/pacman.d/; chmod 700 /etc/pacman.d/gnupg", lab.tree.path().display()));
    (client, output)
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_uses_the_node_and_falls_back_when_it_dies() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, signed_pacman_repository);
        let (client, output) = pacman_client(&lab, PACMAN_SETTINGS);
        assert!(output.contains("pacman: cached by") && output.contains("from now on: lab"), "{output}");
        // Call pacman as AUR helpers do, and with a different root directory.
        let like_aur_helper = "cp /etc/pacman.conf /tmp/own.conf; rm -f /var/cache/pacman/pkg/*
        pacman --sync --refresh --config /tmp/own.conf --noconfirm --noprogressbar --downloadonly -- imirror-hello; sha256sum /var/cache/pacman/pkg/*";
        let with_other_root = "rm -f /var/cache/pacman/pkg/*; mkdir -p /mnt/var/lib/pacman
        pacman -r /mnt -Sy --noconfirm --noprogressbar imirror-hello; pacman -r /mnt -Q imirror-hello; sha256sum /var/cache/pacman/pkg/*";
        for download in [PACMAN_DOWNLOAD_SCRIPT, like_aur_helper, with_other_root] {
            let output = client.sh(download);
            assert!(output.contains(&lab.package_sha256()), "{output}");
        }
        assert_eq!(lab.package_download_counts(), (0, 1), "three downloads through the node, one from upstream");
        restrict_client_to_node(&client, start_dying_node(&lab, ".pkg.tar.gz"));
        assert!(client.sh(PACMAN_DOWNLOAD_SCRIPT).contains(&lab.package_sha256()));
        assert_eq!(lab.package_download_counts(), (1, 1));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn node_requests_a_database_signature_early_only_if_pacman_needs_it() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, signed_pacman_repository);
        let (client, _) = pacman_client(&lab, PACMAN_SETTINGS);
        client.sh("pacman -Sy");
        for (downloads, level, is_early, signatures) in [
            (5, "DatabaseRequired", true, 1),
            (1, "DatabaseRequired", false, 1),
            (5, "Required DatabaseNever", false, 0),
        ] {
            let before = lab.origin.requests("/lab.db.sig").len();
            let output = client.sh(&format!(
                "sed 's/^SigLevel.*/SigLevel = {level}\\nParallelDownloads = {downloads}/' /etc/pacman.conf >/tmp/own.conf
                pacman -Sy --config /tmp/own.conf --debug 2>&1"
            ));
            assert_eq!(output.contains("/-/live/command-"), is_early, "{downloads} {level}: {output}");
            assert_eq!(lab.origin.requests("/lab.db.sig").len() - before, signatures, "{downloads} {level}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_tells_the_node_if_it_has_no_download_timeout() {
    let lab = WrapperFixture::new(signed_pacman_repository);
    let (client, _) = pacman_client(&lab, PACMAN_SETTINGS);
    for (setting, option, has_timeout) in
        [("", "", true), ("DisableDownloadTimeout", "", false), ("", "--disable-download-timeout", false)]
    {
        let output = client.sh(&format!(
            "sed 's/^SigLevel.*/&\\n{setting}/' /etc/pacman.conf >/tmp/own.conf
            pacman -Syy {option} --config /tmp/own.conf --debug 2>&1"
        ));
        assert_eq!(output.contains("/-/live/no-timeout/"), !has_timeout, "{setting}{option}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_bypasses_the_cache_for_unsigned_https_repositories() {
    for system in ClientDistribution::BOTH {
        let lab = WrapperFixture::with_distribution(system, signed_pacman_repository);
        for (number, level) in ["Never", "Optional TrustAll", "Optional"].into_iter().enumerate() {
            let settings = PACMAN_SETTINGS.1.replace("Optional DatabaseRequired", level);
            let (client, output) = pacman_client(&lab, (PACMAN_SETTINGS.0, &settings));
            assert!(output.contains("Not cached: [lab]: its packages are not signed"), "{level}: {output}");
            client.sh(PACMAN_DOWNLOAD_SCRIPT);
            assert_eq!(lab.package_download_counts(), (number + 1, 0), "{level}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn wrapper_leaves_pacman_input_and_output_unchanged() {
    let lab = WrapperFixture::new(signed_pacman_repository);
    let (client, _) = pacman_client(&lab, PACMAN_SETTINGS);
    client.sh("pacman -Sy");
    let url = client.sh("pacman -Sp imirror-hello");
    assert!(url.starts_with(&lab.origin.url("/")), "{url}");
    assert_eq!(client.sh("pacman -Sy nosuch --noconfirm >/dev/null 2>&1 || echo status $?"), "status 1\n");
    assert_eq!(client.sh("pacman -Syu --config 2>&1 || echo status $?").lines().last(), Some("status 1"));
    // The default hook directory still applies when it is listed together with another one.
    client.sh("mkdir -p /srv/hooks /etc/pacman.d/hooks
        sed -i '1a HookDir = /etc/pacman.d/hooks/\\nHookDir = /srv/hooks/' /etc/pacman.conf");
    let dirs = "grep ^HookDir; echo";
    assert_eq!(client.sh(&format!("pacman --imirror | {dirs}")), client.sh(&format!("pacman-conf | {dirs}")));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repeated_pacman_run_starts_the_binary_once_and_reads_its_settings_only_after_a_change() {
    let lab = WrapperFixture::new(signed_pacman_repository);
    let (client, _) = pacman_client(&lab, PACMAN_SETTINGS);
    client.sh(r#"for program in /usr/bin/pacman-conf "$(readlink -f /usr/local/lib/imirror/imirror)"; do
          mv $program $program.real
          printf '#!/bin/sh\necho %s $2 >>/calls\nexec %s.real "$@"\n' ${program##*/} $program >$program
          chmod +x $program
        done"#);
    let calls_after = |change: &str| client.sh(&format!("{change}; : >/calls; pacman -Sy >/dev/null; cat /calls"));
    let binary_calls = "imirror relay\n";
    let all_calls = format!("pacman-conf\n{binary_calls}");
    for (change, expected) in [
        (
            "mkdir -p /etc/pacman.d; echo >/etc/pacman.d/a; echo 'Include = /etc/pacman.d/a' >>/etc/pacman.conf",
            &*all_calls,
        ),
        ("true", binary_calls),
        ("echo >>/etc/pacman.d/a", &all_calls),
        ("echo >/srv/b; echo 'Include = /srv/b' >>/etc/pacman.d/a", &all_calls),
        ("true", &all_calls),
    ] {
        assert_eq!(calls_after(change), expected, "{change}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn private_urls_are_never_sent_to_a_node() {
    let lab = WrapperFixture::new(signed_pacman_repository);
    let examples = include_str!("../../fixtures/private_urls.txt");
    let mut settings = "[options]\nArchitecture = auto\nSigLevel = Required\n".to_owned();
    for (number, line) in examples.lines().enumerate() {
        let (kind, url) = line.split_once(' ').unwrap();
        settings.push_str(&format!("[{kind}{number}]\nServer = {url}\n"));
    }
    let (client, _) = pacman_client(&lab, (PACMAN_SETTINGS.0, &settings));
    let report = client.sh("pacman --imirror | grep '^#'");
    assert_eq!(report.lines().count(), examples.lines().count(), "{report}");
    for (line, example) in report.lines().zip(examples.lines()) {
        // A URL that contains a space is never sent to a node.
        let is_for_node = example.strip_prefix("public ").is_some_and(|url| !url.contains(' '));
        assert_eq!(line.starts_with("#+"), is_for_node, "{line}");
    }
}

// --- apk

const APK_INDEX_PATH: &str = "/v3.20/main/x86_64/APKINDEX.tar.gz";

fn apk_client(lab: &WrapperFixture) -> (ClientMachine, String) {
    let repositories = ("/etc/apk/repositories", "BASE/v3.20/main\n#BASE/v3.20/community\n");
    let (client, output) =
        lab.set_up_client("apk", &[("/usr/sbin/apk", FAKE_APK_SCRIPT), repositories, ("/etc/apk/world", "")]);
    if let Some(program) = std::env::var_os("APK") {
        std::fs::copy(program, client.path("/usr/sbin/apk")).unwrap();
        client.sh(&format!(
            "mkdir -p /etc/apk/keys /var/cache/apk /lib/apk/db; cp {}/lab.rsa.pub /etc/apk/keys; : >/lib/apk/db/installed
             cd /etc/ssl/certs; ln -s ca-certificates.crt $(openssl x509 -hash -noout -in ca-certificates.crt).0",
            lab.tree.path().display()
        ));
    }
    (client, output)
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_uses_the_node_for_verified_packages_and_its_cache_works_without_the_wrapper() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, output) = apk_client(&lab);
    assert!(output.contains("apk: cached by") && output.contains("/v3.20/main"), "{output}");
    assert!(output.contains("until you run: hash -r"), "{output}");
    client.sh("apk update; apk add second; apk add --allow-untrusted first");
    assert_eq!(lab.package_download_counts(), (0, 1));
    let direct = |path: &str| lab.origin.requests(path).iter().filter(|seen| !seen.headers.contains_key("via")).count();
    assert_eq!(direct("/v3.20/main/x86_64/first-1.0-r0.apk"), 1, "only HTTPS protects the package");
    client.sh("apk del first; printf '# For all runs\\nallow-untrusted' >/etc/apk/config; apk add first");
    assert_eq!(direct("/v3.20/main/x86_64/first-1.0-r0.apk"), 2, "the same setting in apk 3's options file");
    // Programs that read apk's cache directly must work without the wrapper.
    let output = client.sh("/usr/sbin/apk search nosuch; ls /var/cache/apk");
    assert!(!output.contains("WARNING") && output.lines().count() == 1, "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_falls_back_when_the_node_dies_and_installs_nothing_twice() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    client.sh("apk update");
    restrict_client_to_node(&client, start_dying_node(&lab, "second-1.0-r0.apk"));
    let output = client.sh("apk add first second");
    for package in ["first", "second"] {
        assert_eq!(output.matches(&format!("Installing {package}")).count(), 1, "{output}");
    }
    assert_eq!(lab.package_download_counts(), (1, 0));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_finds_its_indexes_in_a_cache_that_it_cannot_change() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    client.sh("apk update; useradd -m user1; su - user1 -c 'apk fetch second'");
    client.sh("mount --bind -o ro /var/cache/apk /var/cache/apk; apk fetch second");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_bypasses_the_node_when_it_writes_packages_to_standard_output() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    client.sh("apk update; apk fetch second --stdout >/dev/null");
    assert_eq!(lab.package_download_counts(), (1, 0));
}

/// A changed /tmp would become part of the layer of a build step, which always has a run directory.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_wrapper_leaves_tmp_unchanged_if_it_has_a_run_directory() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    client.sh("mkdir -p /run/imirror-client; touch -d @1 /tmp; apk update; apk add second");
    assert_eq!(client.sh("stat -c %Y /tmp"), "1\n");
    assert_eq!(lab.package_download_counts(), (0, 1));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_falls_back_when_only_apk_itself_reaches_the_server() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    let proxy = Origin::start();
    // Nothing listens at this address, so only the proxy can deliver the index.
    let url = format!("http://{}", reserve_loopback_port());
    proxy.put(&format!("{url}/x86_64/APKINDEX.tar.gz"), lab.origin.page(APK_INDEX_PATH));
    client.sh(&format!("echo {url} >/etc/apk/repositories; HTTP_PROXY={} apk update", proxy.url("")));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_gets_an_uncached_package_while_only_the_index_fails() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    client.sh("apk update");
    lab.origin.put(APK_INDEX_PATH, lab.origin.page(APK_INDEX_PATH).with_misbehaviour(Misbehaviour::Status(503)));
    let output = client.sh("touch -d @1 /var/cache/apk/*; apk add second 2>&1");
    assert!(output.contains("Updates may be missing") && output.contains("Installing second"), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn probe_with_busybox_wget_does_not_follow_the_nodes_redirect() {
    let mut lab = WrapperFixture::new(apk_repository);
    // Debian's BusyBox cannot reach the fixture's HTTPS mirror.
    lab.origin = Origin::start();
    lab.origin.serve_directory(&lab.tree.path().join("repo"));
    lab.node = Node::start(&[lab.origin.address()], "");
    let (client, _) = apk_client(&lab);
    lab.origin.put(APK_INDEX_PATH, lab.origin.page(APK_INDEX_PATH).with_misbehaviour(Misbehaviour::NotForNodes));
    let before = lab.origin.requests(APK_INDEX_PATH).len();
    let output = client.sh("rm /usr/bin/curl; ln -sf busybox /usr/bin/wget; apk --imirror");
    assert!(output.contains("403") && !output.contains("#+ "), "{output}");

    let requests = lab.origin.requests(APK_INDEX_PATH).split_off(before);
    assert!(requests.iter().all(|seen| !seen.headers.contains_key("imirror-probe")));
    let direct = requests.iter().filter(|seen| !seen.headers.contains_key("via"));
    assert_eq!(direct.map(|seen| seen.headers["user-agent"].contains("imirror-run/")).collect::<Vec<_>>(), [true]);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_falls_back_when_upstream_refuses_the_node() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    let path = "/v3.20/main/x86_64/second-1.0-r0.apk";
    lab.origin.put(path, lab.origin.page(path).with_misbehaviour(Misbehaviour::NotForNodes));
    assert!(client.sh("apk update; apk add second").contains("Installing second"));
    assert_eq!(lab.package_download_counts(), (1, 1));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_wrapper_passes_through_exit_status_and_signals() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    assert_eq!(client.sh("apk update >/dev/null; apk add nosuch other 2>/dev/null || echo status $?"), "status 2\n");
    // The fake apk writes its PID to show that it has started.
    client.sh(
        "printf '#!/bin/sh\\n[ \"$1\" = --print-arch ] || { echo $$ >/tmp/begun; exec sleep 60; }\\n' >/usr/sbin/apk
        apk update & while [ ! -s /tmp/begun ]; do :; done; kill $!; status=0; wait $! || status=$?
        [ $status = 143 ] && ! kill -0 $(cat /tmp/begun)",
    );
}

/// A node that accepts connections but never responds causes only one timeout per run, however many files are fetched.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn unresponsive_node_is_tried_once_per_run() {
    let lab = WrapperFixture::new(apk_repository);
    let (client, _) = apk_client(&lab);
    let unresponsive = UnresponsiveNode::start_as_only_node_of(&client);
    client.sh("apk update; apk add first second");
    assert_eq!((unresponsive.connection_count(), lab.package_download_counts()), (2, (1, 0)), "two runs");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repositories_are_probed_in_advance_only_if_zypper_refreshes_all() {
    let lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    // A repository of an unknown type is probed in every run.
    client.sh(r#"cd /etc/zypp/repos.d; echo type=rpm-md >>lab.repo
        sed 's/lab/second/; s,^baseurl=.*,&/second,' lab.repo >second.repo
        mv /usr/bin/zypper /zypper
        printf '%s\n' '#!/bin/sh' 'case $* in *services*) exec /zypper "$@" ;; esac' \
            'cd /run/imirror-client/zypper.$$; flock -s resolving cat results 2>/dev/null | wc -l' >/usr/bin/zypper
        chmod 755 /usr/bin/zypper"#);
    assert_eq!(client.sh("zypper refresh; zypper search hello"), "2\n2\n");
    assert_eq!(client.sh("zypper refresh lab; zypper search -i hello; zypper --no-refresh search hello"), "0\n0\n0\n");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_resolver_downloads_a_mirror_list_through_the_system_proxy() {
    let mut lab = WrapperFixture::new(signed_rpm_repository);
    let (client, _) = lab.set_up_client("zypper", &[ZYPPER_REPO_FILE]);
    lab.node.stop();
    let proxy = Origin::start();
    let list = format!("http://{}/list", reserve_loopback_port());
    client.sh(&format!(
        "mkdir -p /etc/sysconfig; echo 'HTTP_PROXY=\"{}\"' >/etc/sysconfig/proxy
         echo '--proxy-user \"a:b\"' >~/.curlrc; sed -i 's,^baseurl=.*,mirrorlist={list},' {}; zypper --imirror",
        proxy.url(""),
        ZYPPER_REPO_FILE.0
    ));
    let requests = proxy.requests(&list);
    let request = requests.iter().find(|request| request.headers["user-agent"] == "ZYpp 17").unwrap();
    assert_eq!(request.headers["proxy-authorization"], "Basic YTpi");
}
