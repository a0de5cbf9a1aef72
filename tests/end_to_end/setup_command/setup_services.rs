//! Tests services that read a package manager's settings without the imirror wrapper, under a real systemd. Debian has
//! no pamac and has PackageKit only for apt, so the units run an idle process and the real libraries run in its mount
//! namespace.

use std::process::Command;

use imirror_tests::client_machine::ClientDistribution;
use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository};
use imirror_tests::{run_command, sha256_hex};
use tempfile::TempDir;

use super::fixtures::{EMPTY_ZYPP_SYSTEM_CHECK_FILE, package_that_adds_a_service_and_repository};

/// A client, a node, and an origin that serves the same repositories under `one` and `two`.
struct PackageServicesFixture {
    client: Machine,
    node: Node,
    origin: Origin,
    _lan: Lan,
}

impl PackageServicesFixture {
    /// Starts the origin, the node and a client that is not set up yet. `files` are the client's configuration files,
    /// in which `BASE` stands for the origin's URL.
    fn new(system: ClientDistribution, files: &[(&str, &str)]) -> Self {
        let lan = Lan::new(2);
        let tree = TempDir::new().unwrap();
        package_that_adds_a_service_and_repository(tree.path());
        create_rpm_repository(tree.path());
        create_pacman_repository(tree.path());
        let origin = Origin::start_on(lan.internet_host().listen());
        for server in ["one", "two"] {
            let served = tree.path().join(format!("served-{server}"));
            std::fs::create_dir(&served).unwrap();
            std::fs::rename(tree.path().join("repo"), served.join(server)).unwrap();
            origin.serve_directory(&served);
            std::fs::rename(served.join(server), tree.path().join("repo")).unwrap();
        }
        let mut node = Node::on_host(lan.host(0), "node", "");
        node.run();
        let client = Machine::start_from_root_filesystem(&system.root(), lan.host(1), "client");
        for (path, text) in files {
            std::fs::create_dir_all(client.path(path).parent().unwrap()).unwrap();
            std::fs::write(client.path(path), text.replace("BASE", &origin.url(""))).unwrap();
        }
        Self { client, node, origin, _lan: lan }
    }

    fn set_up(&self, family: &str) -> String {
        let output = self.client.shell(&format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family {family}",
            self.node.address()
        ));
        let units = "cd /etc/systemd/system; for unit in imirror-*; do [ ! -e $unit ] || systemd-analyze verify ./$unit 2>&1; done";
        assert_eq!(self.client.shell(units), "");
        output
    }

    /// Runs a command in the service's namespace, starting the service if necessary. PackageKit discards the
    /// environment variables of its unit.
    fn run_in_service_namespace(&self, service: &str, line: &str) -> String {
        self.client.shell(&format!(
            "systemctl start {service}; nsenter --mount --wd --target $(systemctl show --value -p MainPID {service}) sh -ec '{line}'"
        ))
    }

    /// Runs `work` and returns whether the client requested `path` directly from the origin.
    fn bypasses_node(&self, path: &str, work: impl FnOnce() -> String) -> bool {
        let direct = || self.origin.requests(path).iter().filter(|seen| !seen.headers.contains_key("via")).count();
        let before = direct();
        let output = work();
        assert!(!self.origin.requests(path).is_empty(), "{path}: {output}");
        direct() > before
    }

    /// Runs the command `refresh` in a service, which must succeed at first, and fail once the mirror fails for `path`.
    fn assert_gets_no_old_copy(&self, service: &str, refresh: &str, path: &str) {
        assert!(!self.bypasses_node(path, || self.run_in_service_namespace(service, refresh)), "{refresh}");
        let page = self.origin.page(path);
        let wait_for_live_status = |status| {
            self.node.wait_for(|| self.node.get(&format!("/-/live/{}{path}", self.origin.address())).status == status);
        };
        self.origin.put(path, page.clone().with_misbehaviour(Misbehaviour::Status(500)));
        wait_for_live_status(302);
        self.client.shell(&format!("systemctl stop {service}"));
        self.run_in_service_namespace(service, &format!("! {refresh}"));

        self.origin.put(path, page);
        wait_for_live_status(200);
        self.client.shell(&format!("systemctl stop {service}"));
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.client.path(path)).unwrap()
    }
}

const IDLE_SERVICE_UNIT: &str = "[Unit]\nStartLimitIntervalSec=0\n[Service]\nType=exec\nExecStart=tail -f /dev/null\n";
const PACKAGEKIT_UNIT_FILE: (&str, &str) = ("/usr/lib/systemd/system/packagekit.service", IDLE_SERVICE_UNIT);

// --- PackageKit on dnf 4's library

/// A script that implements `refresh ID [RELEASE]` and `set ID KEY VALUE` with the libdnf calls that PackageKit makes.
const FAKE_PACKAGEKIT_SCRIPT: &str = r#"
import ctypes, sys
library = ctypes.CDLL('libdnf.so.2')
def call(name, *arguments):
    function = getattr(library, 'dnf_' + name)
    function.restype = ctypes.c_void_p
    return ctypes.c_void_p(function(*(each.encode() if isinstance(each, str) else each for each in arguments)))
def succeeds(name, *arguments):
    assert (call(name, *arguments, None).value or 0) & 0xffffffff, name
context = call('context_new')
release = sys.argv[3] if len(sys.argv) == 4 else 'one'
for name, value in ('release_ver', release), ('cache_dir', '/tmp/cache'), ('solv_dir', '/tmp/solv'), ('lock_dir', '/tmp'):
    call('context_set_' + name, context, value)
succeeds('context_setup', context, None)
repository = call('repo_loader_get_repo_by_id', call('context_get_repo_loader', context), sys.argv[2], None)
assert repository.value, 'no such repository'
if sys.argv[1] == 'set':
    succeeds('repo_set_data', repository, *sys.argv[3:])
    succeeds('repo_commit', repository)
else:
    succeeds('repo_update', repository, 1, call('state_new'))
"#;

const LAB_REPO_PATH: &str = "/etc/yum.repos.d/lab.repo";
const LAB_REPO_CONTENT: &str = "# A comment.\n[one]\nname = The first\nbaseurl = BASE/gone\n\tBASE/one\nexclude=a\n   b\nenabled = 1\n\n\
                   [two]\nname=two\nenabled=0\nbaseurl=BASE/two\n";

fn fixture_with_packagekit_on_libdnf() -> PackageServicesFixture {
    let backend = ("/usr/lib64/packagekit-backend/libpk_backend_dnf.so", "");
    let lab = PackageServicesFixture::new(
        ClientDistribution::Stable,
        &[PACKAGEKIT_UNIT_FILE, backend, ("/libdnf.py", FAKE_PACKAGEKIT_SCRIPT), (LAB_REPO_PATH, LAB_REPO_CONTENT)],
    );
    let output = lab.set_up("dnf");
    assert!(output.contains("from now on: one") && !output.contains("Not cached"), "{output}");
    lab
}

impl PackageServicesFixture {
    fn run_libdnf_script(&self, arguments: &str) -> String {
        self.run_in_service_namespace("packagekit", &format!("python3 /libdnf.py {arguments}"))
    }

    fn refresh_bypasses_node(&self, id: &str, server: &str) -> bool {
        self.bypasses_node(&format!("/{server}/repodata/repomd.xml"), || {
            self.run_libdnf_script(&format!("refresh {id}"))
        })
    }

    /// Waits until the service's private copy of the repository file `file` has `by_node` repositories that point at a
    /// node, and until systemd is watching the file for changes again.
    fn wait_for_repo_file_copy(&self, file: &str, by_node: usize) {
        let done = format!(
            "[ $(grep -c ^baseurl=http://127.0.0.1: /run/imirror-client/dnf/repos.d{file}) = {by_node} ]
             [ $(systemctl show --value -p SubState imirror-dnf.path) = waiting ]"
        );
        self.client.wait_for("the copy has followed", || self.client.shell_succeeds(&done));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_on_libdnf_uses_the_node_for_the_current_repositories() {
    let mut lab = fixture_with_packagekit_on_libdnf();
    let before = lab.client.shell("cat /etc/dnf/dnf.conf /etc/yum.repos.d/*");
    for _ in 0..2 {
        assert!(!lab.refresh_bypasses_node("one", "one"));
        lab.client.shell("systemctl stop packagekit");
    }
    assert_eq!(lab.client.shell("cat /etc/dnf/dnf.conf /etc/yum.repos.d/*"), before);
    // Simulate a package that adds a repository while the service is running.
    lab.run_in_service_namespace(
        "packagekit",
        &format!("printf \"[new]\\nbaseurl={}\\n\" >/etc/yum.repos.d/new.repo", lab.origin.url("/two")),
    );
    lab.wait_for_repo_file_copy("/etc/yum.repos.d/new.repo", 1);
    assert!(!lab.refresh_bypasses_node("new", "two"));
    lab.client.shell("rm /etc/yum.repos.d/new.repo");
    lab.client.wait_for("it is gone", || {
        !lab.client.path("/run/imirror-client/dnf/repos.d/etc/yum.repos.d/new.repo").exists()
    });
    lab.node.stop();
    assert!(lab.refresh_bypasses_node("one", "one"), "the node has stopped in the meantime");
    lab.client.shell("systemctl stop packagekit");
    assert!(
        !lab.run_in_service_namespace("packagekit", "cat /etc/dnf/dnf.conf").contains("reposdir"),
        "without a node, the service sees the real files"
    );
    assert!(lab.client.shell("ls -A /etc/yum.repos.d") == "lab.repo\n");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_on_libdnf_gets_no_old_copy() {
    let lab = fixture_with_packagekit_on_libdnf();
    let mirrors = format!("{}\n{}\n", lab.origin.url("/two"), lab.origin.url("/gone"));
    lab.origin.put("/mirrorlist", Page::new(mirrors.into_bytes()));
    let listed = format!("[listed]\nmirrorlist={}\n", lab.origin.url("/mirrorlist"));
    std::fs::write(lab.client.path("/etc/yum.repos.d/listed.repo"), listed).unwrap();
    for (id, server) in [("one", "one"), ("listed", "two")] {
        let refresh = format!("python3 /libdnf.py refresh {id}");
        lab.assert_gets_no_old_copy("packagekit", &refresh, &format!("/{server}/repodata/repomd.xml"));
    }
}

/// GNOME Software upgrades the system by requesting another release from PackageKit. The releases in this test are
/// named after the origin's directories.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_gets_the_requested_release_and_keeps_its_mirror_lists() {
    let mut lab = fixture_with_packagekit_on_libdnf();
    for release in ["one", "two"] {
        let mirrors = format!("{}\n{}\n", lab.origin.url(&format!("/{release}")), lab.origin.url("/gone"));
        lab.origin.put(&format!("/mirrorlist?repo={release}"), Page::new(mirrors.into_bytes()));
        let repomd = format!("/{release}/repodata/repomd.xml");
        lab.origin.put(
            &repomd,
            Page::new([&lab.origin.page(&repomd).body[..], format!("<!-- {release} -->").as_bytes()].concat()),
        );
        let urls = [repomd.as_str(), "/gone/repodata/repomd.xml"]
            .map(|path| format!("<url protocol='http' type='http'>{}</url>", lab.origin.url(path)));
        let metalink = format!(
            "<?xml version='1.0'?><metalink version='3.0'><files><file name='repomd.xml'><verification><hash type='sha256'>{}</hash>\
             </verification><resources>{}</resources></file></files></metalink>",
            sha256_hex(&lab.origin.page(&repomd).body),
            urls.concat()
        );
        lab.origin.put(&format!("/metalink?repo={release}"), Page::new(metalink.into_bytes()));
    }
    let base = lab.origin.url("");
    let repositories = format!(
        "[plain]\nbaseurl={base}/$releasever\n[listed]\nmirrorlist={base}/mirrorlist?repo=$releasever\n\
         [linked]\nmetalink={base}/metalink?repo=$releasever\n"
    );
    std::fs::write(lab.client.path(LAB_REPO_PATH), repositories).unwrap();
    lab.client.shell("rm /etc/os-release; echo VERSION_ID=one >/etc/os-release");
    for is_node_down in [false, true] {
        let cases = ["plain", "listed", "linked"].into_iter().flat_map(|id| [(id, "one"), (id, "two")]);
        // Skip one case: while the node is down, a `mirrorlist` repository works only for the installed release. This
        // is acceptable, because the distributions that PackageKit upgrades use metalinks.
        for (id, release) in cases.filter(|&case| !is_node_down || case != ("listed", "two")) {
            lab.client.shell("rm -rf /tmp/cache");
            assert_eq!(lab.refresh_bypasses_node(&format!("{id} {release}"), release), is_node_down, "{id} {release}");
            let repomd = lab.client.shell("cat /tmp/cache/*/repodata/repomd.xml");
            assert!(repomd.ends_with(&format!("<!-- {release} -->")), "{id} {release}");
        }
        if !is_node_down {
            // Remove the imirror program and mask its service, so that the copies of the repository files are no longer
            // updated.
            lab.client.shell("rm -r /usr/local/lib/imirror; ln -sf /dev/null /etc/systemd/system/imirror-dnf.service; systemctl daemon-reload");
            lab.node.stop();
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_changes_are_written_to_the_real_repo_file_without_node_urls() {
    let lab = fixture_with_packagekit_on_libdnf();
    let mut expected = lab.read(LAB_REPO_PATH);
    lab.client.shell(&format!("chmod 640 {LAB_REPO_PATH}"));
    for (change, old, new, by_node) in [
        ("two enabled 1", "enabled=0", "enabled=1", 2),
        ("one enabled 0", "enabled = 1", "enabled=0", 1),
        ("two cost 5", "[two]\n", "[two]\ncost=5\n", 1),
    ] {
        lab.run_libdnf_script(&format!("set {change}"));
        expected = expected.replace(old, new);
        lab.client.wait_for(change, || lab.read(LAB_REPO_PATH) == expected);
        lab.wait_for_repo_file_copy(LAB_REPO_PATH, by_node);
    }
    assert!(!lab.refresh_bypasses_node("two", "two"));
    // Disable a repository while systemd's path unit is not watching the repository files.
    lab.run_in_service_namespace("packagekit", "systemctl stop imirror-dnf.path; python3 /libdnf.py set two enabled 0");
    lab.client.shell("systemctl stop packagekit");
    assert_eq!(lab.read(LAB_REPO_PATH), expected.replace("enabled=1", "enabled=0"));
    assert_eq!(lab.client.shell(&format!("stat -c %a {LAB_REPO_PATH}")), "640\n");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_reads_the_real_settings_after_a_release_upgrade() {
    let lab = fixture_with_packagekit_on_libdnf();
    for (upgrade, uses_copies) in [
        ("true", true),
        ("mv libpk_backend_dnf.so libpk_backend_dnf5.so", false),
        ("mv libpk_backend_dnf5.so libpk_backend_dnf.so; install -D /dev/null /usr/share/dnf5/repos.d/a.repo", false),
    ] {
        lab.client.shell(&format!("systemctl stop packagekit; cd /usr/lib64/packagekit-backend; {upgrade}"));
        let settings = lab.run_in_service_namespace("packagekit", "cat /etc/dnf/dnf.conf");
        assert_eq!(settings.contains("reposdir"), uses_copies, "{upgrade}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_works_when_the_imirror_program_is_missing() {
    let lab = fixture_with_packagekit_on_libdnf();
    assert!(!lab.refresh_bypasses_node("one", "one"));
    lab.client.shell(
        "systemctl stop packagekit; rm -r /usr/local/lib/imirror; sed -i s,/one,/two, /etc/yum.repos.d/lab.repo",
    );
    assert!(lab.refresh_bypasses_node("one", "two"));
}

/// A service fails to start if systemd cannot bind-mount one of its files.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn service_is_reported_and_left_unchanged_if_its_settings_cannot_be_bind_mounted() {
    let failing_bind_mount = ("/etc/systemd/system/run-.service.d/no.conf", "[Service]\nBindPaths=/nowhere\n");
    let settings = ("/etc/pacman.conf", "[lab]\nServer = BASE/one\n");
    let lab = PackageServicesFixture::new(
        ClientDistribution::Stable,
        &[PACKAGEKIT_UNIT_FILE, PACKAGEKIT_ALPM_CONFIG_FILE, settings, failing_bind_mount],
    );
    let output = lab.set_up("pacman");
    assert!(
        output.contains("pacman: cached by") && output.contains("packagekit: systemd cannot bind-mount a copy"),
        "{output}"
    );
    assert!(!lab.client.path("/etc/systemd/system/packagekit.service.d/imirror.conf").exists());
}

// --- dnf5 without its plugin

/// Removes dnf5's `actions` plugin. Also removes the `local` plugin, which only Debian enables and which fails after
/// each transaction without createrepo_c.
const REMOVE_DNF5_PLUGINS_SCRIPT: &str = "rm /usr/lib/*/libdnf5/plugins/actions.so /etc/dnf/libdnf5-plugins/actions.conf /etc/dnf/libdnf5-plugins/local.conf";
const DNF5_MAKECACHE_UNIT_FILE: (&str, &str) =
    ("/usr/lib/systemd/system/dnf5-makecache.service", "[Service]\nType=oneshot\nExecStart=/usr/bin/dnf5 makecache\n");

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_and_its_services_use_the_node_without_the_actions_plugin() {
    let repository = (LAB_REPO_PATH, "[lab]\nname=lab\nbaseurl=BASE/one\n");
    let mut lab = PackageServicesFixture::new(
        ClientDistribution::Today,
        &[repository, DNF5_MAKECACHE_UNIT_FILE, ("/etc/dnf/vars/releasever", "1\n")],
    );
    lab.client.shell(REMOVE_DNF5_PLUGINS_SCRIPT);
    let output = lab.set_up("dnf");
    assert!(
        output.contains("from now on: lab") && output.contains("libdnf5-plugin-actions, which cannot be"),
        "{output}"
    );
    let bypasses_node = |lab: &PackageServicesFixture, server: &str, line: &str| {
        let line = format!("rm -rf /var/cache/libdnf5/lab-*/*; {line}");
        lab.bypasses_node(&format!("/{server}/repodata/repomd.xml"), || lab.client.shell(&line))
    };
    assert!(output.contains("dnf5 when run by you: /usr/bin comes before"), "{output}");
    let service = "systemctl start dnf5-makecache";
    assert!(!bypasses_node(&lab, "one", "/usr/local/bin/dnf5 makecache"));
    assert!(!bypasses_node(&lab, "one", service));
    assert!(bypasses_node(&lab, "one", "/usr/bin/dnf5 makecache"), "other processes do not see the overrides");
    lab.client.shell(&format!("sed -i s,/one,/two, {LAB_REPO_PATH}"));
    assert!(!bypasses_node(&lab, "two", service));
    lab.node.stop();
    assert!(bypasses_node(&lab, "two", service));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_and_its_services_reach_the_node_without_their_proxy() {
    let repository =
        (LAB_REPO_PATH, "[lab]\nname=lab\nbaseurl=BASE/one\nproxy=http://127.0.0.1:9\nskip_if_unavailable=0\n");
    let lab = PackageServicesFixture::new(
        ClientDistribution::Today,
        &[repository, DNF5_MAKECACHE_UNIT_FILE, ("/etc/dnf/vars/releasever", "1\n")],
    );
    for preparation in [":", REMOVE_DNF5_PLUGINS_SCRIPT] {
        lab.client.shell(preparation);
        lab.set_up("dnf");
        for command in ["/usr/local/bin/dnf5 makecache", "systemctl start dnf5-makecache"] {
            let line = format!("rm -rf /var/cache/libdnf5; {command}");
            assert!(!lab.bypasses_node("/one/repodata/repomd.xml", || lab.client.shell(&line)), "{command}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_installs_the_dnf5_actions_plugin_through_the_node_and_drops_its_workarounds() {
    const PLUGIN_RPM_SPEC: &str = "Name: libdnf5-plugin-actions\nVersion: 1\nRelease: 1\nSummary: test\nLicense: MIT\nAutoReqProv: no\n\
        %define __os_install_post %{nil}\n%define _build_id_links none\n%description\ntest\n\
        %install\ncd %{system}; mkdir -p %{buildroot}; cp --parents usr/lib/*/libdnf5/plugins/actions.so etc/dnf/libdnf5-plugins/actions.conf %{buildroot}\n\
        %files\n/usr/lib/*/libdnf5/plugins/actions.so\n/etc/dnf/libdnf5-plugins/actions.conf\n";
    let repository = (LAB_REPO_PATH, "[lab]\nname=lab\nbaseurl=BASE/plugin\ngpgcheck=0\n");
    let lab = PackageServicesFixture::new(
        ClientDistribution::Today,
        &[repository, DNF5_MAKECACHE_UNIT_FILE, ("/etc/dnf/vars/releasever", "1\n")],
    );
    let tree = TempDir::new().unwrap();
    std::fs::write(tree.path().join("spec"), PLUGIN_RPM_SPEC).unwrap();
    let build = "rpmbuild -bb --quiet --define \"_topdir $PWD/build\" --define \"system $0\" spec
        mkdir -p served/plugin; mv build/RPMS/*/* served/plugin/actions-1-1.rpm; createrepo_c -q served/plugin";
    run_command(Command::new("sh").args(["-ec", build]).arg(ClientDistribution::Today.root()).current_dir(&tree));
    lab.origin.serve_directory(&tree.path().join("served"));
    lab.client.shell(REMOVE_DNF5_PLUGINS_SCRIPT);
    assert!(lab.set_up("dnf --dry-run").contains("can upgrade dnf5"));
    let run_setup = || {
        let output = lab.set_up("dnf");
        assert!(output.lines().next().unwrap().contains("can upgrade dnf5"), "{output}");
        assert!(output.contains("installed libdnf5-plugin-actions"), "{output}");
        output
    };
    assert!(!lab.bypasses_node("/plugin/actions-1-1.rpm", run_setup));
    let files = lab.read("/usr/local/lib/imirror/files");
    assert!(
        files.contains("imirror.actions") && !files.contains("bin/dnf5") && !files.contains("imirror.conf"),
        "{files}"
    );
    assert!(!lab.client.path("/etc/systemd/system/dnf5-makecache.service.d").exists());
    assert!(lab.set_up("dnf").contains("already set up"));
    let service = || lab.client.shell("rm -rf /var/cache/libdnf5; systemctl start dnf5-makecache");
    assert!(!lab.bypasses_node("/plugin/repodata/repomd.xml", service));
}

// --- PackageKit on libzypp

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_on_libzypp_uses_the_node_and_edits_the_original_repo_files() {
    const ZYPPER_REPO_PATH: &str = "/etc/zypp/repos.d/lab.repo";
    for system in ClientDistribution::BOTH {
        let backend = ("/usr/lib64/packagekit-backend/libpk_backend_zypp.so", "");
        let repository = (ZYPPER_REPO_PATH, "[lab]\nenabled=1\ntype=rpm-md\nbaseurl=BASE/one\ngpgcheck=0\n");
        let mut files = vec![PACKAGEKIT_UNIT_FILE, EMPTY_ZYPP_SYSTEM_CHECK_FILE, backend, repository];
        // Older libzypp versions read no drop-in files, and their packages ship this file.
        files.extend((system == ClientDistribution::Stable).then_some(("/etc/zypp/zypp.conf", "[main]\n")));
        let lab = PackageServicesFixture::new(system, &files);
        lab.set_up("zypper");
        lab.assert_gets_no_old_copy("packagekit", "/usr/bin/zypper -n refresh --force", "/one/repodata/repomd.xml");
        let zypper = |line: &str| {
            lab.run_in_service_namespace("packagekit", &format!("/usr/bin/zypper --non-interactive {line}"))
        };
        assert!(
            !lab.bypasses_node("/one/more-1-1.noarch.rpm", || zypper("install --no-recommends more")),
            "{system:?}"
        );
        assert!(lab.client.path("/etc/zypp/services.d/more.service").exists(), "{system:?}: the package's own");
        zypper("modifyrepo --disable lab");
        zypper("addrepo dir:/srv/added added");
        // Simulate another zypper process that holds the lock.
        lab.client.shell("echo 1 >/run/zypp.pid; systemctl stop packagekit; rm /run/zypp.pid");
        assert!(lab.read("/etc/zypp/repos.d/added.repo").contains("dir:/srv/added"), "{system:?}");
        assert!(
            lab.read(ZYPPER_REPO_PATH).contains("enabled=0") && !lab.read(ZYPPER_REPO_PATH).contains("imirror"),
            "{}",
            lab.read(ZYPPER_REPO_PATH)
        );
        // A libzypp upgrade removes this file. An empty replacement would hide the distribution's file in `/usr`.
        lab.client.shell("zypper modifyrepo --enable lab; rm -f /etc/zypp/zypp.conf; systemctl start packagekit");
        assert!(!lab.client.path("/etc/zypp/zypp.conf").exists());
    }
}

// --- pacman's library

const PACKAGEKIT_ALPM_CONFIG_FILE: (&str, &str) = ("/etc/PackageKit/alpm.d/pacman.conf", "");

/// PackageKit sees a bind-mounted copy of `pacman.conf` that points at the node. That copy must be regenerated from the
/// real file at each start, although the bind mount hides the real file from every command of the unit.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_uses_the_node_with_current_pacman_settings() {
    let settings =
        ("/etc/pacman.conf", "[options]\nArchitecture = auto\nSigLevel = Required\n[lab]\nServer = BASE/one\n");
    let lab = PackageServicesFixture::new(
        ClientDistribution::Stable,
        &[PACKAGEKIT_UNIT_FILE, PACKAGEKIT_ALPM_CONFIG_FILE, settings],
    );
    lab.set_up("pacman");
    for (change, server) in [("true", "one"), ("sed -i s,/one,/two, /etc/pacman.conf", "two")] {
        lab.client.shell(&format!("systemctl stop packagekit; {change}"));
        let mirror = format!("{}/{server}", lab.origin.address());
        assert_eq!(
            lab.run_in_service_namespace(
                "packagekit",
                "grep -m 2 ^Server /etc/pacman.conf | sed s/127.0.0.1:7../RELAY/"
            ),
            format!("Server = http://RELAY/-/live/{mirror}\nServer = http://{mirror}\n")
        );
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pamac_uses_the_node_and_can_write_its_settings() {
    const MIRROR_LIST_PATH: &str = "/etc/pacman.d/mirrorlist";
    let lab = PackageServicesFixture::new(
        ClientDistribution::Today,
        &[
            ("/usr/lib/systemd/system/pamac-daemon.service", IDLE_SERVICE_UNIT),
            (
                "/etc/pacman.conf",
                "[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nInclude = /etc/pacman.d/mirrorlist\n",
            ),
            (MIRROR_LIST_PATH, "# Mirrors\nServer = BASE/one\n"),
        ],
    );
    lab.set_up("pacman");
    let refresh = || lab.run_in_service_namespace("pamac-daemon", "/usr/bin/pacman -Syy");
    lab.assert_gets_no_old_copy("pamac-daemon", "/usr/bin/pacman -Syy", "/one/lab.db");
    // Write the files as pamac and its mirror selection tool do.
    let other = format!("Server = {}\n", lab.origin.url("/two"));
    lab.run_in_service_namespace(
        "pamac-daemon",
        &format!("sed -i \"1a IgnorePkg = linux\" /etc/pacman.conf; printf \"{other}\" >{MIRROR_LIST_PATH}"),
    );
    lab.client.wait_for("the list is the new one", || lab.read(MIRROR_LIST_PATH) == other);
    assert!(lab.read("/etc/pacman.conf").contains("IgnorePkg"));
    lab.client.shell("systemctl stop pamac-daemon");
    assert!(!lab.bypasses_node("/two/lab.db", refresh));
    // This repository is now protected by HTTPS but not by a signature, so it must bypass the cache.
    lab.client.shell(&format!("systemctl stop pamac-daemon; sed -i s,http:,https:, {MIRROR_LIST_PATH}"));
    assert_eq!(
        lab.run_in_service_namespace("pamac-daemon", &format!("grep ^Server {MIRROR_LIST_PATH}")),
        other.replace("http:", "https:")
    );
}
