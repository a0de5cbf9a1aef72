//! A temporary machine on which to install imirror, and the checks of an installed node.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use imirror_tests::http::{Connection, request_on_connection};
use imirror_tests::machine::Machine;
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::{Node, imirror_binary};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::packaging::{build_package, documented_commands};
use imirror_tests::repositories::{create_deb_repository, create_rpm_repository};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::source_tree::source_tree_path;
use imirror_tests::{pseudo_random_bytes, run_command};

/// Defines the shell function `system DIRECTORY PACKAGE…`, which builds a root file system from this machine's
/// essential packages, the named packages and their dependencies. Afterwards, `base` lists those packages.
pub(super) const ROOT_FILESYSTEM_BUILD_SCRIPT: &str = r#"
# Prints the given packages of this machine and all their dependencies. apt-cache also follows usrmerge, which is not
# installed, to a Perl library whose own dependency `perl:any` it omits. That library is therefore left out.
closure() {
  apt-cache depends --recurse --installed --no-recommends --no-suggests --no-conflicts --no-breaks --no-replaces --no-enhances "$@" |
    sed -n 's/^\([a-z0-9][^ :]*\).*/\1/p' | grep -vx libfile-find-rule-perl | sort -u > named
  xargs dpkg-query -W -f '${db:Status-Abbrev}${Package}\n' < named 2> /dev/null | sed -n 's/^ii //p'
}

# Puts what the packages after the first argument consist of into that folder, all of it below /usr.
unpack() {
  folder=$1
  shift
  mkdir -p "$folder"
  dpkg-query -L "$@" | grep -vE '^/usr/share/(doc|man|locale|info|lintian)/' |
    sed -nE 's,^/(bin|sbin|lib|lib32|lib64)(/|$),/usr/\1\2,;s,^/([^.]),\1,p' | sort -u |
    tar -C / -c --no-recursion --ignore-failed-read -T - | tar -C "$folder" -x
}

system() {
  root=$1
  shift
  awk=$(realpath /usr/bin/awk)
  closure $(dpkg-query -W -f '${Essential} ${Package}\n' | sed -n 's/^yes //p') "$(dpkg-query -S "$awk" | cut -d : -f 1)" "$@" > base
  unpack "$root" $(cat base)
  ln -s usr/bin usr/sbin usr/lib usr/lib64 "$root"
  ln -s "$awk" "$root/usr/bin/awk"
  mkdir -p "$root/usr/local"
  cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
  cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
  echo '_apt:x:42:65534::/nonexistent:/usr/sbin/nologin' >> "$root/etc/passwd"
  rm -rf "$root/var/lib/dpkg" "$root/etc/apt/sources.list.d"
  mkdir -p "$root/var/lib/dpkg/info" "$root/var/lib/dpkg/updates"
  dpkg-query -s $(cat base) > "$root/var/lib/dpkg/status"
  for package in $(cat base); do
    find /var/lib/dpkg/info -name "$package.*" -o -name "$package:*" | xargs cp -t "$root/var/lib/dpkg/info"
  done
}
"#;

const SIGNED_METADATA_PATH: &str = "/lab/dists/stable/InRelease";

/// Asserts that `text` is the complete file with the licences of the dependencies.
#[track_caller]
pub(super) fn assert_third_party_licences(text: &str) {
    let expected = std::fs::read_to_string(source_tree_path("deploy/licenses/THIRD-PARTY-LICENSES.txt")).unwrap();
    assert!(text == expected, "the third-party licences differ from those in the source tree");
}

/// The commands and paths that differ between the Debian and Fedora families.
pub(super) struct DistributionFamily {
    pub(super) kind: &'static str,
    /// Prepares the machine before anything is installed.
    prepare: fn(&Machine),
    pub(super) install: Vec<String>,
    /// The command that prints the installed version.
    pub(super) version: &'static str,
    remove: String,
    purge: Vec<String>,
    /// Creates a repository and returns the path of its package.
    repository: fn(&Path) -> PathBuf,
    /// Sets the machine up as a client of the node at `$NODE` for the repository at `$ORIGIN`.
    pub(super) client: &'static str,
    /// The command that installs or reinstalls the test package.
    pub(super) fetch: &'static str,
    /// The path at which the package manager saves a new configuration file instead of replacing the modified one.
    new_configuration: &'static str,
    left_configuration: &'static str,
}

pub(super) fn debian_family() -> DistributionFamily {
    let [_, install, _] = documented_commands("Without a repository");
    let [remove, purge, _, _, _] = documented_commands("Remove a node");
    DistributionFamily {
        kind: "deb",
        prepare: |machine| {
            // Keep modified configuration files, as unattended upgrades do.
            machine.shell(
                "echo 'DPkg::Options { \"--force-confold\"; };' > /etc/apt/apt.conf.d/50unattended
                 rm -f /etc/apt/sources.list.d/*",
            );
        },
        install: vec![install],
        version: "dpkg-query -W -f '${Version}' imirror",
        remove,
        purge: vec![purge],
        repository: create_deb_repository,
        client: "echo \"deb [trusted=yes] $ORIGIN stable main\" > /etc/apt/sources.list
            echo \"Acquire::http::Proxy \\\"http://$NODE\\\";\" > /etc/apt/apt.conf.d/30imirror",
        fetch: "apt-get update; apt-get clean; apt-get install --reinstall imirror-hello",
        new_configuration: "/etc/imirror/imirror.toml.dpkg-dist",
        left_configuration: "/etc/imirror/imirror.toml",
    }
}

pub(super) fn fedora_family() -> DistributionFamily {
    let [_, _, install] = documented_commands("Without a repository");
    let [_, _, start] = documented_commands("Fedora, openSUSE and derivatives");
    let [_, _, remove, dirs, user] = documented_commands("Remove a node");
    DistributionFamily {
        kind: "rpm",
        // One dummy package represents this machine's packages and provides the libraries that the binary needs.
        prepare: |machine| {
            let provided = "for library in $(ldd /bin/sh \"$0\" | grep -o '/[^ ]*\\.so[^ ]*' | sort -u); do
                  realpath \"$library\"; done | /usr/lib/rpm/elfdeps --provides | sort -u";
            let provided = run_command(Command::new("sh").args(["-ec", provided]).arg(imirror_binary()));
            let mut spec = "Name: this-machine\nVersion: 1\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\n".to_owned();
            for name in ["/bin/sh", "systemd = 250", "rtld(GNU_HASH)", "curl", "coreutils", "findutils", "grep", "sed"].into_iter().chain(provided.lines()) {
                spec += &format!("Provides: {name}\n");
            }
            std::fs::write(machine.shared_dir().join("this-machine.spec"), spec + "%description\ntest\n%files\n").unwrap();
            machine.shell(
                "rpmbuild -bb --quiet --define '_topdir /tmp/build' this-machine.spec
                 rpm --install /tmp/build/RPMS/noarch/this-machine-1-1.noarch.rpm
                 mkdir -p /etc/dnf/vars && echo 1 > /etc/dnf/vars/releasever",
            );
        },
        install: vec![install, start],
        version: "rpm -q --qf '%{VERSION}-%{RELEASE}' imirror",
        purge: vec![remove.clone(), dirs, user],
        remove,
        repository: create_rpm_repository,
        client: "mkdir -p /etc/yum.repos.d
            printf \"[lab]\\nname=lab\\ngpgcheck=0\\nbaseurl=$ORIGIN\\nproxy=http://$NODE\\n\" > /etc/yum.repos.d/lab.repo",
        fetch: "dnf clean all; if rpm -q imirror-hello; then dnf reinstall imirror-hello; else dnf install imirror-hello; fi",
        new_configuration: "/etc/imirror/imirror.toml.rpmnew",
        left_configuration: "/etc/imirror/imirror.toml.rpmsave",
    }
}

/// A machine on which to install a package, on a LAN with an existing node and an origin that counts bytes.
pub(super) struct PackageFixture {
    pub(super) family: DistributionFamily,
    /// The command that runs imirror on the machine.
    pub(super) program: &'static str,
    pub(super) origin: Origin,
    /// The size of the origin's only package, in bytes.
    pub(super) package_bytes: usize,
    pub(super) machine: Machine,
    pub(super) first: Node,
    /// This field is dropped last, because dropping the LAN ends every process on it.
    lan: Lan,
}

impl PackageFixture {
    pub(super) fn new(family: DistributionFamily) -> Self {
        Self::with_root_filesystem(Path::new("/"), family)
    }

    pub(super) fn with_root_filesystem(root: &Path, family: DistributionFamily) -> Self {
        let lan = Lan::new(2);
        let origin = Origin::start_on(lan.internet_host().listen());
        let tree = tempfile::tempdir().unwrap();
        let package_bytes = std::fs::metadata((family.repository)(tree.path())).unwrap().len() as usize;
        origin.serve_directory(&tree.path().join("repo"));
        let mut first = Node::on_host(lan.host(0), "first", "");
        first.run();
        let machine = Machine::start_from_root_filesystem(root, lan.host(1), "second");
        (family.prepare)(&machine);
        Self { family, program: "imirror", origin, package_bytes, machine, first, lan }
    }

    /// Installs a package with the documented commands, from a directory that contains only that package. Returns the
    /// output.
    pub(super) fn install(&self, version: &str, new_line: &str) -> String {
        let machine = &self.machine;
        let built = machine.shared_dir().join(version);
        if !built.exists() {
            build_package("imirror", self.family.kind, version, new_line, &built);
        }
        machine.shell(&format!("rm -f imirror[_-]*; cp {version}/* ."));
        let output: String =
            self.family.install.iter().map(|line| machine.shell(&format!("exec 2>&1; {line}"))).collect();
        assert_eq!(machine.shell(self.family.version), format!("{version}-1"));
        assert_eq!(machine.shell("systemctl is-active imirror; systemctl is-enabled imirror"), "active\nenabled\n");
        output
    }

    /// Returns the status of the node on the machine.
    pub(super) fn status(&self) -> serde_json::Value {
        serde_json::from_str(&self.machine.shell(&format!("{} status --json", self.program))).unwrap()
    }

    pub(super) fn node_address(&self) -> String {
        format!("{}:3142", self.machine.host().address())
    }

    /// Downloads a package through the node with the machine's package manager.
    pub(super) fn download_test_package(&self) {
        let origin = self.origin.url("");
        let node = self.node_address();
        self.machine.shell(&format!("ORIGIN={origin} NODE={node}\n{}", self.family.client));
        self.machine.shell(self.family.fetch);
        let installed = std::fs::read(self.machine.path("/usr/share/hello/data")).unwrap();
        assert!(installed == pseudo_random_bytes(1, 3_000_000) || installed == pseudo_random_bytes(2, 2_000_000));
        assert_eq!(
            self.origin.body_bytes_sent(&format!(".{}", self.family.kind)),
            self.package_bytes,
            "the package is downloaded once"
        );
    }

    /// Asserts that the node's process runs with the settings of its systemd unit, that the service user owns the
    /// node's files, and that the supporting files are installed.
    pub(super) fn assert_installed(&self) {
        let machine = &self.machine;
        let confined = "grep -E '^(CapBnd|NoNewPrivs|Seccomp):' /proc/$(systemctl show -P MainPID imirror)/status";
        assert_eq!(machine.shell(confined), "CapBnd:\t0000000000000000\nNoNewPrivs:\t1\nSeccomp:\t2\n");
        let owners =
            "cd /var/lib/imirror; stat -c '%U:%G %a %n' . /var/cache/imirror token node.key /run/imirror/control.sock
             stat -c %U /proc/$(systemctl show -P MainPID imirror)";
        assert_eq!(
            machine.shell(owners),
            "imirror:imirror 750 .\nimirror:imirror 750 /var/cache/imirror\nimirror:imirror 600 token\n\
             imirror:imirror 600 node.key\nimirror:imirror 600 /run/imirror/control.sock\nimirror\n"
        );
        assert_eq!(machine.shell("cat /proc/sys/net/core/rmem_max /proc/sys/net/core/wmem_max"), "8388608\n8388608\n");
        machine.shell(
            "man --where imirror imirror-join imirror-site-show
             bash -c 'source /usr/share/bash-completion/completions/imirror; complete -p imirror'
             imirror config check; test -d /etc/imirror/conf.d; imirror status; imirror site show
             grep -qs '^Crate: ring ' /usr/share/doc/imirror/THIRD-PARTY-* /usr/share/licenses/imirror/THIRD-PARTY-*
             test -f /usr/share/doc/imirror/examples/prometheus/alerts.yml",
        );
        // Reloading must work on systems that lack `/usr/bin/kill`.
        machine.shell("mount --bind /dev/null /usr/bin/kill; systemctl reload imirror; umount /usr/bin/kill");
        let listening =
            machine.shell("journalctl -u imirror -o json --output-fields MESSAGE,PRIORITY,SYSLOG_IDENTIFIER");
        let listening = listening
            .lines()
            .find(|line| line.contains("is listening on"))
            .expect("the startup message is in the journal");
        let entry: serde_json::Value = serde_json::from_str(listening).unwrap();
        assert_eq!((entry["PRIORITY"].as_str(), entry["SYSLOG_IDENTIFIER"].as_str()), (Some("6"), Some("imirror")));
    }

    /// Asserts that an unprivileged user gets an explanation and changes nothing while the service is installed.
    pub(super) fn assert_requires_root(&self) {
        let token = self.first_node_site_info()["token"].as_str().unwrap().to_owned();
        for subcommand in ["site show", "site new", &format!("join {token}")] {
            let line =
                format!("setpriv --reuid 65534 --regid 65534 --clear-groups env HOME=/tmp/person imirror {subcommand}");
            let output = self.machine.command(&line).output().unwrap();
            let message = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && message.contains("sudo"), "{subcommand}: {message}");
        }
        for subcommand in ["status", "nodes"] {
            self.machine.shell(&format!(
                "setpriv --reuid 65534 --regid 65534 --clear-groups env HOME=/tmp/person imirror {subcommand}"
            ));
        }
        assert!(!self.machine.path("/tmp/person").exists());
    }

    /// Asserts that `imirror install` and `imirror uninstall` refuse to change a packaged installation.
    fn assert_install_commands_refuse_a_packaged_node(&self) {
        for line in ["imirror uninstall", "imirror install"] {
            let output = self.machine.command(line).output().unwrap();
            let message = String::from_utf8_lossy(&output.stderr);
            let command = self.family.remove.split(" imirror").next();
            assert!(!output.status.success() && message.contains(command.unwrap()), "{line}: {message}");
        }
        assert!(self.machine.shell_succeeds("systemctl is-active imirror"));
    }

    /// Returns the first node's site information, including the token.
    pub(super) fn first_node_site_info(&self) -> serde_json::Value {
        let site_info = self.first.command(&["site", "show", "--json"]).output().unwrap();
        serde_json::from_slice(&site_info.stdout).unwrap()
    }

    /// Joins the machine to the first node's site, as root. `node_option` replaces the documented `--node` option.
    pub(super) fn join(&self, node_option: &str) {
        let site_info = self.first_node_site_info();
        let [line] = documented_commands::<1>("Join with a package");
        let placeholders = "im1… --node ADDRESS:3142";
        assert!(line.contains(placeholders), "{line}");
        let arguments = format!("{} {node_option}", site_info["token"].as_str().unwrap());
        let output = self.machine.shell(&line.replace(placeholders, &arguments));
        assert!(output.contains(site_info["id"].as_str().unwrap()), "{output}");
        assert_eq!(self.machine.shell("stat -c '%U:%G %a' /var/lib/imirror/token"), "imirror:imirror 600\n");
        self.wait_until_joined();
        let logged = self.machine.shell("journalctl -u imirror");
        assert!(!logged.contains(site_info["token"].as_str().unwrap()), "a secret is in the log");
    }

    pub(super) fn wait_until_joined(&self) {
        let knows_both_nodes = |status: serde_json::Value| {
            let nodes = status["site"]["nodes"].as_array().unwrap();
            nodes.iter().filter(|node| node["state"] == "alive").count() == 2
        };
        self.machine.wait_for("the nodes know each other", || {
            knows_both_nodes(self.status()) && knows_both_nodes(self.first.status())
        });
    }

    /// Asserts that clients and the peer get through default-deny firewalls after the documented rules are added.
    pub(super) fn assert_reachable_through_firewalls(&self) {
        let machine = &self.machine;
        let node = self.node_address().parse().unwrap();
        let [permit, reload, ufw, ports, ufw_ports] = documented_commands("Firewall");
        let is_open = || self.first_host().connect(node).is_ok();
        let assert_reachable = || {
            machine.wait_for("clients are let in", is_open);
            // Restart the node so that it has to discover its peer through the firewall.
            machine.shell("systemctl restart imirror");
            self.wait_until_joined();
        };
        machine.shell("systemctl unmask firewalld ufw; systemctl start firewalld");
        machine.wait_for("firewalld lets nobody in", || !is_open());
        machine.shell(&format!("{permit}\n{reload}"));
        assert_reachable();
        machine.shell(&format!("firewall-cmd --permanent --remove-service=imirror\n{ports}\n{reload}"));
        assert_reachable();
        machine.shell("systemctl stop firewalld; ufw --force enable");
        machine.shell(&ufw);
        assert_reachable();
        machine.shell(&format!("ufw delete allow imirror\n{ufw_ports}"));
        assert_reachable();
        machine.shell("ufw disable");
    }

    fn first_host(&self) -> &Host {
        self.lan.host(0)
    }

    /// Adds settings to the node's configuration that a package upgrade must preserve: a node name, and a repository
    /// whose signatures are checked against `key`.
    fn add_custom_settings(&self, key: &SigningKey) {
        std::fs::copy(key.public_key_path(), self.machine.shared_dir().join("lab.gpg")).unwrap();
        let lab =
            format!("[repos.lab]\nupstreams = [\"{}\"]\nkeyring = \"/etc/imirror/lab.gpg\"\n", self.origin.url("/lab"));
        std::fs::write(self.machine.shared_dir().join("lab.toml"), lab).unwrap();
        self.machine.shell(
            "sed -i 's/^#name = .*/name = \"kept\"/' /etc/imirror/imirror.toml
             cp lab.gpg /etc/imirror; cp lab.toml /etc/imirror/conf.d
             chmod 640 /var/lib/imirror/token",
        );
    }

    /// Asserts that only correctly signed metadata is served. The external verifier runs in the same sandbox as the
    /// node.
    fn assert_only_signed_metadata_is_served(&self, key: &SigningKey, untrusted_key: &SigningKey) {
        let get = || {
            let stream = self.machine.host().connect(self.node_address().parse().unwrap()).unwrap();
            request_on_connection(
                Connection::from_stream(stream),
                "GET",
                SIGNED_METADATA_PATH,
                "kept",
                &["Cache-Control: max-age=0"],
            )
            .status
        };
        let release = "Suite: stable\nDate: Sat, 01 Nov 2025 10:11:12 UTC\nSHA256:\n";
        self.origin.put(SIGNED_METADATA_PATH, Page::new(untrusted_key.clear_sign(release)));
        assert_eq!(get(), 502);
        self.origin.put(SIGNED_METADATA_PATH, Page::new(key.clear_sign(release)));
        assert_eq!(get(), 200);
    }

    /// Asserts that no connection is refused during a restart while systemd holds the socket.
    fn assert_restart_refuses_no_connection(&self) {
        documented_commands::<3>("Socket activation").iter().for_each(|line| drop(self.machine.shell(line)));
        let done = AtomicBool::new(false);
        let response_count = AtomicUsize::new(0);
        let request_health = || {
            let stream = self.machine.host().connect(self.node_address().parse().unwrap()).unwrap();
            let response = request_on_connection(
                Connection::from_stream(stream),
                "GET",
                "/-/health",
                "kept",
                &["Connection: close"],
            );
            assert_eq!(response.status, 200);
            response_count.fetch_add(1, Ordering::SeqCst);
        };
        let before = self.machine.shell("systemctl show -P MainPID imirror");
        std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                while !done.load(Ordering::SeqCst) {
                    request_health();
                }
            });
            let restarted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                for _ in 0..3 {
                    let count_before = response_count.load(Ordering::SeqCst);
                    self.machine.wait_for("clients are served", || {
                        response_count.load(Ordering::SeqCst) > count_before || client.is_finished()
                    });
                    self.machine.shell("systemctl restart imirror");
                }
            }));
            done.store(true, Ordering::SeqCst);
            client.join().expect("every client gets a response");
            restarted.unwrap();
        });
        assert_ne!(self.machine.shell("systemctl show -P MainPID imirror"), before);
        // A client that connects while the service is stopped is served too.
        self.machine.shell("systemctl stop imirror");
        request_health();
        self.machine.wait_for("it is up again", || self.machine.shell_succeeds("systemctl --quiet is-active imirror"));
    }

    /// Lists the remaining files named after imirror, except those of the test package.
    fn leftover_imirror_files(&self) -> String {
        self.machine.shell(
            "find /etc /usr /var /run -xdev -name '*imirror*' ! -path '*imirror-hello*' ! -name 30imirror
             getent passwd imirror || getent group imirror || true
             systemctl list-unit-files --no-legend 'imirror*' || true",
        )
    }

    /// Runs a node manually as root before the service user exists.
    fn run_node_manually(&self) {
        std::fs::copy(imirror_binary(), self.machine.shared_dir().join("tried")).unwrap();
        self.machine.shell(
            "./tried run > /dev/null 2>&1 & until ./tried status; do :; done 2> /dev/null
             kill $!; wait $!; test -O /var/cache/imirror/index.redb",
        );
    }

    pub(super) fn check_install_upgrade_and_removal(&self) {
        let machine = &self.machine;
        let family = &self.family;
        assert_eq!(self.leftover_imirror_files(), "", "the machine starts clean");
        self.run_node_manually();
        let output = self.install("0.1.0", "");
        assert!(output.contains("imirror site show"), "the next steps are missing: {output}");
        self.assert_installed();
        self.assert_install_commands_refuse_a_packaged_node();
        self.assert_requires_root();
        self.download_test_package();
        self.join(&format!("--node {}:3142", self.first_host().address()));
        let before = self.status();

        let key = SigningKey::new();
        let untrusted_key = SigningKey::new();
        self.add_custom_settings(&key);
        self.install("0.1.1", "# A new word on it.\\n");
        assert!(
            machine.path(family.new_configuration).exists(),
            "the new configuration is saved next to the modified one"
        );
        let after = self.status();
        assert_eq!(after["node"]["name"], "kept");
        for pointer in ["/node/id", "/site/id", "/cache/objects"] {
            assert_eq!(after.pointer(pointer), before.pointer(pointer), "{pointer}");
        }
        let warnings = machine.shell("journalctl -u imirror -p warning -o cat");
        assert!(warnings.contains("chmod 600") && !warnings.contains("is listening on"), "{warnings}");
        self.wait_until_joined();
        self.download_test_package();
        self.assert_only_signed_metadata_is_served(&key, &untrusted_key);
        self.assert_restart_refuses_no_connection();

        machine.shell(&family.remove);
        assert!(
            !machine.path("/usr/bin/imirror").exists()
                && !machine.shell_succeeds("systemctl is-active imirror imirror.socket")
        );
        for kept in [
            "/var/lib/imirror/node.key",
            "/var/lib/imirror/token",
            "/var/cache/imirror/index.redb",
            family.left_configuration,
        ] {
            assert!(machine.path(kept).exists(), "{kept}");
        }
        self.install("0.1.1", "# A new word on it.\\n");
        assert_eq!(self.status()["node"]["id"], before["node"]["id"], "the node keeps its identity");
        family.purge.iter().for_each(|line| drop(machine.shell(line)));
        assert_eq!(self.leftover_imirror_files(), "");
    }
}
