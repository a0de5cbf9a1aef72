//! Clients, repositories and a fake node that the tests of the setup command share.

use std::cell::Cell;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::client_machine::{APT_SETTINGS, ClientMachine, FAKE_APK_SCRIPT};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository, signed_deb_repository};
use imirror_tests::run_command;
use tempfile::TempDir;

/// An empty `systemCheck` file stops zypper from requiring an installed C library.
pub(super) const EMPTY_ZYPP_SYSTEM_CHECK_FILE: (&str, &str) = ("/etc/zypp/systemCheck", "");

/// A script that creates two empty packages and a signed index in the apk 2 format, which concatenates unterminated
/// archives.
const BUILD_APK_REPOSITORY_SCRIPT: &str = r#"
openssl genrsa -out key 2048; openssl rsa -in key -pubout -out lab.rsa.pub
part() { tar -b 1 --format=ustar -c "$@" | head -c -1024 | gzip; }
signed() { openssl dgst -sha1 -sign key -out .SIGN.RSA.lab.rsa.pub "$1"; part .SIGN.RSA.lab.rsa.pub; cat "$@"; }
folder=repo/v3.20/main/x86_64; mkdir -p $folder usr; tar --format=ustar -czf data usr
for name in first second; do
  printf 'pkgname = %s\npkgver = 1.0-r0\narch = x86_64\ndatahash = %s\n' $name "$(sha256sum <data | cut -c 1-64)" >.PKGINFO
  part .PKGINFO >control; signed control data >$folder/$name-1.0-r0.apk
  digest=$(openssl dgst -sha1 -binary control | base64)
  printf 'C:Q1%s\nP:%s\nV:1.0-r0\nA:x86_64\nS:%s\nI:1\n\n' "$digest" $name "$(wc -c <$folder/$name-1.0-r0.apk)" >>APKINDEX
done
tar --format=ustar -czf index APKINDEX; signed index >$folder/APKINDEX.tar.gz
"#;

/// A fake node that accepts connections and never responds.
pub(super) struct UnresponsiveNode(TcpListener, Cell<usize>);

impl UnresponsiveNode {
    /// Starts the fake node and makes it the only node of `client`.
    pub(super) fn start_as_only_node_of(client: &ClientMachine) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        client.sh(&format!("cd /usr/local/lib/imirror; rm -f site; echo {} >nodes", listener.local_addr().unwrap()));
        Self(listener, Cell::new(0))
    }

    /// Returns the total number of connections received.
    pub(super) fn connection_count(&self) -> usize {
        self.1.set(self.1.get() + self.0.incoming().map_while(Result::ok).count());
        self.1.get()
    }
}

/// A mirror with a repository for each package manager, a node, and a client that has been set up.
pub(super) struct HooksFixture {
    pub(super) origin: Origin,
    pub(super) node: Node,
    pub(super) client: ClientMachine,
}

impl HooksFixture {
    /// Starts the mirror and the node, and sets up a client whose `/bin/sh` is `shell`.
    pub(super) fn new(shell: &str) -> Self {
        let origin = Origin::start();
        let address = origin.address().to_owned();
        Self::start(shell, origin, &address)
    }

    /// Like [`Self::new`], with a node that may contact all of `hosts`.
    pub(super) fn with_allowed_hosts(shell: &str, hosts: &str) -> Self {
        Self::start(shell, Origin::start(), hosts)
    }

    fn start(shell: &str, origin: Origin, hosts: &str) -> Self {
        let trees = [signed_deb_repository, create_rpm_repository, create_pacman_repository].map(|build| {
            let tree = TempDir::new().unwrap();
            build(tree.path());
            origin.serve_directory(&tree.path().join("repo"));
            tree
        });
        origin.put("/x86_64/APKINDEX.tar.gz", Page::new(b"\x1f\x8bindex".to_vec()));
        let node = Node::start(&[hosts], "");
        let url = origin.url("");
        let repository = format!("[lab]\nname=lab\nenabled=1\ntype=rpm-md\ngpgcheck=0\nbaseurl={url}\n");
        let client = ClientMachine::with_files(&[
            (APT_SETTINGS.0, APT_SETTINGS.1.into()),
            ("/etc/apt/sources.list", format!("deb [arch=amd64 signed-by=/key.gpg] {url} stable main\n")),
            ("/etc/yum.repos.d/lab.repo", repository.clone()),
            ("/etc/zypp/repos.d/lab.repo", repository),
            ("/etc/pacman.conf", format!("[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nServer = {url}\n")),
            ("/etc/apk/repositories", format!("{url}\n")),
            ("/usr/sbin/apk", FAKE_APK_SCRIPT.into()),
            ("/perl/strict.pm", "die".into()),
            ("/home/user/.wgetrc", "output_document = /dev/null\n".into()),
        ]);
        std::fs::copy(trees[0].path().join("key.gpg"), client.path("/key.gpg")).unwrap();
        client.sh(&format!("chmod 755 /usr/sbin/apk; ln -sf {shell} /bin/sh"));
        client.sh(&format!(
            "curl -fsS http://{0}/-/setup | sh -s -- --no-binary --node {0} \
             --family apt --family dnf --family zypper --family pacman --family apk",
            node.address()
        ));
        Self { origin, node, client }
    }

    pub(super) fn direct_request_count(&self) -> usize {
        let paths = ["/dists/stable/InRelease", "/repodata/repomd.xml", "/lab.db", "/x86_64/APKINDEX.tar.gz"];
        let requests = paths.iter().flat_map(|path| self.origin.requests(path));
        requests.filter(|request| !request.headers.contains_key("via")).count()
    }
}

/// Adds the package `more` to the repository tree. Like openSUSE's repository package, it adds a service and a
/// repository when installed.
pub(super) fn package_that_adds_a_service_and_repository(tree: &Path) -> PathBuf {
    const RPM_SPEC: &str = "Name: more\nVersion: 1\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\nAutoReq: no\n\
        %description\ntest\n%files\n%post -p <lua>\n\
        os.execute('ZYPP_READONLY_HACK=1 /usr/bin/zypper addservice dir:/srv/more more')\n\
        os.execute('ZYPP_READONLY_HACK=1 /usr/bin/zypper addrepo --disable dir:/srv/other other')\n";
    std::fs::write(tree.join("more.spec"), RPM_SPEC).unwrap();
    let build = "rpmbuild -bb --quiet --define \"_topdir $PWD/build\" more.spec; mkdir repo; mv build/RPMS/*/* repo";
    run_command(Command::new("sh").args(["-ec", build]).current_dir(tree));
    tree.join("repo/more-1-1.noarch.rpm")
}

pub(super) fn apk_repository(tree: &Path) -> PathBuf {
    run_command(Command::new("sh").args(["-ec", BUILD_APK_REPOSITORY_SCRIPT]).current_dir(tree));
    tree.join("repo/v3.20/main/x86_64/second-1.0-r0.apk")
}
