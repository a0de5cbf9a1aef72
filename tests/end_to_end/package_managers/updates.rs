//! Tests that real package managers see an update through a node in the same run in which they would see it directly.

use imirror_tests::client_machine::{APT_SETTINGS, ClientDistribution, ClientMachine};
use imirror_tests::metadata::metalink_page;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::repositories::{create_deb_repository_with_version, create_rpm_repository_with_version};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::wait::{DEFAULT_TIMEOUT, poll_until};
use tempfile::TempDir;

const REPOMD_PATH: &str = "/repodata/repomd.xml";
const RELEASE_PATH: &str = "/dists/stable/InRelease";
const DNF: &str = "dnf -y --releasever=1";

/// A mirror with version 1.0 of an RPM package, a node, and a client that has been set up.
struct RpmFixture {
    origin: Origin,
    node: Node,
    client: ClientMachine,
}

impl RpmFixture {
    /// `key` is the setting that locates the repository: `baseurl`, `mirrorlist` or `metalink`.
    fn new(system: ClientDistribution, family: &str, key: &str) -> Self {
        let origin = Origin::start();
        let url = if key == "baseurl" { origin.url("") } else { origin.url(&format!("/{key}")) };
        let repository = format!("[lab]\nname=lab\nenabled=1\nautorefresh=1\ntype=rpm-md\ngpgcheck=0\n{key}={url}\n");
        let file = if family == "dnf" { "/etc/yum.repos.d/lab.repo" } else { "/etc/zypp/repos.d/lab.repo" };
        let client = ClientMachine::with_distribution(system, &[(file, repository)]);
        let host = origin.address();
        let lab = Self { node: Node::start(&[host], ""), origin, client };
        lab.publish("1.0");
        lab.client.sh(&format!(
            "rm -f /etc/dnf/libdnf5-plugins/local.conf; echo '%_pkgverify_level digest' >/root/.rpmmacros
             curl -fsS http://{0}/-/setup | sh -s -- --no-binary --node {0} --family {family}",
            lab.node.address()
        ));
        lab
    }

    /// Publishes a version of the package, and returns the path of the new primary index.
    fn publish(&self, version: &str) -> String {
        let tree = TempDir::new().unwrap();
        create_rpm_repository_with_version(tree.path(), version);
        self.origin.serve_directory(&tree.path().join("repo"));
        let modified = format!("Mon, 01 Dec 2025 10:00:0{} GMT", &version[..1]);
        self.origin.put(REPOMD_PATH, self.origin.page(REPOMD_PATH).with_last_modified(&modified));
        let repomd = self.origin.page(REPOMD_PATH).body;
        let mirrors = ["", "/other"].map(|path| self.origin.url(path));
        self.origin.put("/mirrorlist", Page::new(mirrors.join("\n").into_bytes()));
        self.origin.put("/metalink", metalink_page(&[&repomd], &mirrors));
        format!("/{}", str::from_utf8(&repomd).unwrap().split('"').find(|it| it.contains("primary.xml")).unwrap())
    }

    /// Runs `refresh` during an outage, and asserts that `query` shows an update as soon as the mirror is back.
    fn assert_update_is_seen_after_an_outage(&self, refresh: &str, query: &str) {
        self.client.sh(query);
        self.origin.set_down(true);
        self.client.sh(refresh);
        self.publish("2.0");
        self.origin.set_down(false);
        let output = self.client.sh(query);
        assert!(output.contains("2.0-1"), "{output}");
        self.publish("3.0");
        let output = self.client.sh(query);
        assert!(output.contains("2.0-1"), "current metadata must not expire early: {output}");
    }
}

fn check_dnf_after_an_outage(key: &str, refresh_arguments: &str) {
    for system in ClientDistribution::BOTH {
        RpmFixture::new(system, "dnf", key)
            .assert_update_is_seen_after_an_outage(&format!("{DNF} {refresh_arguments}"), &format!("{DNF} repoquery"));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_with_a_baseurl_sees_an_update_in_its_first_run_after_an_outage() {
    check_dnf_after_an_outage("baseurl", "makecache --refresh");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_with_a_mirrorlist_sees_an_update_in_its_first_run_after_an_outage() {
    check_dnf_after_an_outage("mirrorlist", "makecache --refresh");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_with_a_metalink_sees_an_update_in_its_first_run_after_an_outage() {
    check_dnf_after_an_outage("metalink", "makecache --refresh");
}

/// The hook does not foresee this refresh, and so does not query the node.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_with_expired_metadata_sees_an_update_in_its_first_run_after_an_outage() {
    check_dnf_after_an_outage("baseurl", &format!("clean expire-cache; {DNF} repoquery"));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_sees_an_update_in_its_first_run_after_an_outage() {
    for system in ClientDistribution::BOTH {
        let lab = RpmFixture::new(system, "zypper", "baseurl");
        // zypper's refresh succeeds during an outage only if the node has this file too.
        lab.origin.put("/media.1/media", Page::new(b"lab\n20251201000000\n1\n".to_vec()));
        lab.assert_update_is_seen_after_an_outage("zypper -n refresh", "zypper -n search -s imirror-hello");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_sees_an_update_in_its_first_run_after_the_mirror_has_completed_it() {
    for system in ClientDistribution::BOTH {
        let lab = RpmFixture::new(system, "dnf", "baseurl");
        lab.client.sh(&format!("{DNF} makecache"));
        // With a fixed name, the mirror has the old index until it overwrites it.
        let hashed_path = lab.publish("2.0");
        let path = "/repodata/primary.xml.gz";
        let index = lab.origin.page(&hashed_path);
        let mut repomd = lab.origin.page(REPOMD_PATH);
        repomd.body = str::from_utf8(&repomd.body).unwrap().replace(&hashed_path[1..], &path[1..]).into_bytes().into();
        lab.origin.put(REPOMD_PATH, repomd);
        // The mirror's incomplete update fails as it does without a node, and must leave nothing that hides the update.
        lab.client.sh(&format!("! {DNF} --setopt=lab.skip_if_unavailable=0 makecache --refresh"));
        lab.origin.put(path, index);
        let output = lab.client.sh(&format!("{DNF} repoquery"));
        assert!(output.contains("2.0-1"), "{system:?}: {output}");
    }
}

/// Runs `script`, while the origin stalls the new `index` until the client has stored the new `metadata`. Asserts that
/// the client gets both files through the node.
fn run_with_held_index(client: &ClientMachine, origin: &Origin, metadata: &str, index: &str, script: &str) -> String {
    origin.put(index, origin.page(index).with_misbehaviour(Misbehaviour::StallAt(100)));
    std::fs::write(client.path("/expected"), &*origin.page(metadata).body).unwrap();
    let find_metadata = "find /var/lib/apt /var/cache/*dnf* \\( -name '*InRelease' -o -name repomd.xml \\) \
                         -exec cmp -s /expected {} \\; -print 2>/dev/null || :";
    let (has_metadata, output) = std::thread::scope(|scope| {
        let run = scope.spawn(|| client.sh(script));
        let has_metadata = poll_until(DEFAULT_TIMEOUT, || !client.sh(find_metadata).is_empty());
        origin.release_stalled_responses();
        (has_metadata, run.join().unwrap())
    });
    assert!(has_metadata && !output.contains("Updates may be missing"), "{output}");
    for path in [metadata, index] {
        assert!(origin.requests(path).iter().all(|seen| seen.headers.contains_key("via")), "{path}: {output}");
    }
    output
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_installs_an_update_with_a_slow_index_at_its_first_attempt() {
    for system in ClientDistribution::BOTH {
        let lab = RpmFixture::new(system, "dnf", "baseurl");
        lab.client.sh(&format!("{DNF} install imirror-hello"));
        let index = lab.publish("2.0");
        let script = format!("{DNF} --refresh upgrade");
        let output = run_with_held_index(&lab.client, &lab.origin, REPOMD_PATH, &index, &script);
        assert_eq!(lab.client.sh("rpm -q --qf '%{version}' imirror-hello"), "2.0", "{system:?}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn unattended_upgrades_installs_a_fix_with_a_slow_index_in_one_run() {
    const SETTINGS: &str = r#"
        APT::Periodic { Update-Package-Lists "always"; Unattended-Upgrade "always"; Verbose "2"; };
        Unattended-Upgrade { Origins-Pattern { "a=stable"; }; OnlyOnACPower "false"; };
        Unattended-Upgrade::Skip-Updates-On-Metered-Connections "false";"#;
    let origin = Origin::start();
    let key = SigningKey::new();
    let publish = |version: &str, modified: &str| {
        let tree = TempDir::new().unwrap();
        create_deb_repository_with_version(tree.path(), version);
        origin.serve_directory(&tree.path().join("repo"));
        let release = std::fs::read_to_string(tree.path().join("repo/dists/stable/Release")).unwrap();
        origin.put(RELEASE_PATH, Page::new(key.clear_sign(&release)).with_last_modified(modified));
    };
    publish("1.0", "Mon, 01 Dec 2025 10:00:00 GMT");
    let node = Node::start(&[origin.address()], "");
    let client = ClientMachine::with_files(&[
        (APT_SETTINGS.0, APT_SETTINGS.1.into()),
        ("/etc/apt/apt.conf.d/50unattended-upgrades", SETTINGS.into()),
        ("/etc/apt/sources.list", format!("deb [arch=amd64 signed-by=/key.gpg] {} stable main\n", origin.url(""))),
    ]);
    std::fs::copy(key.public_key_path(), client.path("/key.gpg")).unwrap();
    client.sh(&format!(
        "curl -fsS http://{0}/-/setup | sh -s -- --no-binary --node {0} --family apt
         command -v unattended-upgrade; apt-get update; apt-get -y install imirror-hello",
        node.address()
    ));
    publish("2.0", "Tue, 02 Dec 2025 10:00:00 GMT");
    let index = "/dists/stable/main/binary-amd64/Packages.gz";
    let output = run_with_held_index(&client, &origin, RELEASE_PATH, index, "/usr/lib/apt/apt.systemd.daily");
    assert_eq!(client.sh("dpkg-query -W -f '${Version}' imirror-hello"), "2.0", "{output}");
}
