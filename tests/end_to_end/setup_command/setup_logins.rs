//! Tests the hooks with repositories for which the node has a login of its own.

use std::fs;

use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientDistribution, ClientMachine, SETUP};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::relay::RecordingRelay;
use imirror_tests::repositories::{create_rpm_repository, signed_deb_repository};
use imirror_tests::sha256_hex;
use imirror_tests::signing_key::SigningKey;
use imirror_tests::vendor::{Proof, SECRET_PREFIX, Vendor};
use tempfile::TempDir;

const DNF_SCRIPT: &str =
    "rm -rf /var/cache/dnf /var/cache/libdnf5; dnf -y --releasever=1 install --downloadonly imirror-hello
    find /var/cache -name 'imirror-hello*.rpm' -exec sha256sum {} +";
const ZYPPER_SCRIPT: &str =
    "rm -rf /var/cache/zypp; zypper -n --gpg-auto-import-keys install --download-only imirror-hello
    find /var/cache -name 'imirror-hello*.rpm' -exec sha256sum {} +";

/// No machine of the tests is in this network.
const OTHER_NETWORK: &str = "192.0.2.0/24";
const AGE_LOGIN_CHECK_SCRIPT: &str = "touch -c -d '61 minutes ago' /run/imirror-client/no-logins";

/// A vendor with one package, and a node. Clients reach the node through a relay that records their requests.
struct Room {
    family: &'static str,
    vendor: Vendor,
    node: Node,
    relay: RecordingRelay,
    tree: TempDir,
    package_path: String,
    package_digest: String,
}

impl Room {
    /// Gives the node a login for the network `clients`.
    fn start(family: &'static str, proof: Proof, clients: &str) -> Self {
        let tree = TempDir::new().unwrap();
        let package = if family == "apt" { signed_deb_repository(tree.path()) } else { signed_rpm_repository(&tree) };
        let vendor = Vendor::start(proof);
        vendor.serve_directory(&tree.path().join("repo"));
        let node = Node::start(&["127.0.0.1"], &vendor.issue("site").settings(clients));
        let relay = RecordingRelay::start(node.address().parse().unwrap());
        let package_path = format!("/content/{}", package.strip_prefix(tree.path().join("repo")).unwrap().display());
        let package_digest = sha256_hex(&fs::read(package).unwrap());
        Self { family, vendor, node, relay, tree, package_path, package_digest }
    }

    /// Returns a machine with the subscription `name`, which has been set up.
    fn add_machine(&self, system: ClientDistribution, name: &str) -> ClientMachine {
        self.add_machine_with_options(system, name, &format!("--no-binary --node {}", self.relay.address()))
    }

    fn add_machine_with_options(&self, system: ClientDistribution, name: &str, options: &str) -> ClientMachine {
        let account = self.vendor.issue(name);
        let (url, base) = (&account.url, self.vendor.url("/content"));
        let mut certificate_settings = String::new();
        let machine = ClientMachine::with_distribution(system, &[(APT_SETTINGS.0, APT_SETTINGS.1.into())]);
        for file in account.certificate_dir.iter().flat_map(|dir| fs::read_dir(dir).unwrap().flatten()) {
            let key =
                if file.path().to_string_lossy().ends_with("-key.pem") { "sslclientkey" } else { "sslclientcert" };
            fs::copy(file.path(), machine.path(key)).unwrap();
            certificate_settings += &format!("{key}=/{key}\n");
        }
        fs::copy(self.tree.path().join("key.gpg"), machine.path("/key.gpg")).unwrap();
        fs::copy(&account.ca_file, machine.path("/etc/ssl/certs/ca-certificates.crt")).unwrap();
        machine.sh(&format!(
            "mkdir -p /etc/apt/auth.conf.d /etc/yum.repos.d /etc/zypp/repos.d; rm -f /etc/dnf/libdnf5-plugins/local.conf
             cd /etc/ssl/certs; cp ca-certificates.crt $(openssl x509 -hash -noout <ca-certificates.crt).0
             echo 'deb [arch=amd64 signed-by=/key.gpg] {base} stable main' >/etc/apt/sources.list
             echo 'machine {base}/ login bearer password {}' >/etc/apt/auth.conf.d/paid.conf
             echo '[paid]\nbaseurl={url}\nrepo_gpgcheck=1\ngpgcheck=0\ngpgkey=file:///key.gpg\nskip_if_unavailable=0
{certificate_settings}' >/etc/yum.repos.d/paid.repo
             echo '[paid]\nenabled=1\ntype=rpm-md\nbaseurl={url}\nrepo_gpgcheck=1\npkg_gpgcheck=0' >/etc/zypp/repos.d/paid.repo
             curl -fsS http://{}/-/setup | sh -s -- {options} --family {}",
            account.secret,
            self.node.address(),
            self.family
        ));
        machine
    }

    fn download_script(&self) -> &'static str {
        match self.family {
            "apt" => APT_DOWNLOAD_SCRIPT,
            "dnf" => DNF_SCRIPT,
            _ => ZYPPER_SCRIPT,
        }
    }

    #[track_caller]
    fn assert_downloads(&self, machine: &ClientMachine) {
        let output = machine.sh(self.download_script());
        assert!(output.contains(&self.package_digest), "{output}");
    }

    /// Restarts the node with its login for the network `clients` instead of [`OTHER_NETWORK`].
    fn give_login_to(&mut self, clients: &str) {
        self.node.stop();
        let file = self.node.dir().join("imirror.toml");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(OTHER_NETWORK, clients)).unwrap();
        self.node.run();
    }

    /// Downloads the package, and returns how often the machine has meanwhile chosen a node and requested `/-/live/`.
    fn count_checks_during_download(&self, machine: &ClientMachine) -> [usize; 2] {
        let count = || {
            // The log is complete once it has a later request.
            let log = || fs::read_to_string(self.node.dir().join("state/access.log")).unwrap();
            let marker = format!("/-/marker-{}", log().len());
            self.node.get(&marker);
            self.node.wait_for(|| log().contains(&marker));
            let log = log();
            [log.matches("/-/nodes").count() + log.matches("/-/proxy.pac").count(), log.matches("/-/live/ ").count()]
        };
        let before = count();
        self.assert_downloads(machine);
        let after = count();
        [after[0] - before[0], after[1] - before[1]]
    }

    /// Returns whether the vendor sends the package to the node, for a machine's download.
    fn is_node_login_used(&self, machine: &ClientMachine) -> bool {
        self.assert_downloads(machine);
        let last_request = self.vendor.requests(&self.package_path).pop().unwrap();
        self.vendor.account_of(&last_request).as_deref() == Some("site")
    }

    fn requests_to_node(&self) -> String {
        self.relay.sent_text().concat()
    }

    #[track_caller]
    fn assert_no_secret_was_sent(&self) {
        let requests = self.requests_to_node();
        assert!(!requests.contains(SECRET_PREFIX) && !requests.to_lowercase().contains("authorization"), "{requests}");
    }
}

/// Creates an RPM repository whose metadata is signed by `key.gpg`, and returns the path of its package.
fn signed_rpm_repository(tree: &TempDir) -> std::path::PathBuf {
    let package = create_rpm_repository(tree.path());
    let key = SigningKey::new();
    let repomd = tree.path().join("repo/repodata/repomd.xml");
    fs::write(repomd.with_extension("xml.asc"), key.sign_detached(&fs::read_to_string(&repomd).unwrap())).unwrap();
    let public_key = key.export_armoured_public_key();
    for copy in [repomd.with_extension("xml.key"), tree.path().join("key.gpg")] {
        fs::copy(&public_key, copy).unwrap();
    }
    package
}

/// Three machines cause one download. They still get the package after the node has lost its login, and has stopped.
fn check_room(family: &'static str, proof: Proof) {
    let mut room = Room::start(family, proof, "127.0.0.0/8");
    let machines = [ClientDistribution::Stable, ClientDistribution::Today, ClientDistribution::Stable];
    let machines: Vec<_> =
        (0..).zip(machines).map(|(n, system)| room.add_machine(system, &format!("desk{n}"))).collect();
    machines.iter().for_each(|machine| room.assert_downloads(machine));
    assert_eq!(room.vendor.download_count(&room.package_path), 1);
    let status = |machine: &ClientMachine| machine.sh(&format!("{SETUP} --status"));
    assert!(status(&machines[0]).contains(&format!("{family}: cached by")), "{}", status(&machines[0]));

    room.vendor.revoke("desk2");
    assert!(status(&machines[2]).contains("Check this machine's subscription"), "{}", status(&machines[2]));
    if family != "apt" {
        machines[2].sh(&format!("! sh -ec \"{}\"", room.download_script()));
    }
    if family == "zypper" {
        machines[2].sh("rm -rf /var/cache/zypp; ! zypper -n refresh");
    }

    room.vendor.revoke("site");
    for machine in &machines[..2] {
        room.assert_downloads(machine);
        assert!(status(machine).contains("the login site"), "{}", status(machine));
    }
    room.node.stop();
    machines[..2].iter().for_each(|machine| room.assert_downloads(machine));
    room.assert_no_secret_was_sent();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_with_a_password_uses_the_login_of_the_node() {
    check_room("apt", Proof::Password);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_makes_the_node_replace_a_damaged_package() {
    let room = Room::start("apt", Proof::Password, "127.0.0.0/8");
    let machine = room.add_machine(ClientDistribution::Stable, "desk");
    let path = &room.package_path;
    let content = fs::read(room.tree.path().join(path.replace("/content/", "repo/"))).unwrap();
    let mut damaged = content.clone();
    *damaged.last_mut().unwrap() ^= 1;
    room.vendor.put(path, Page { body: damaged.clone().into(), ..Page::new(content.clone()) });
    assert!(room.node.request("GET", &room.vendor.private_path(path), &room.node.address(), &[]).body == damaged);
    room.vendor.put(path, Page::new(content));

    assert!(room.is_node_login_used(&machine));
    assert_eq!(room.vendor.download_count(path), 2);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_with_a_certificate_uses_the_login_of_the_node() {
    check_room("dnf", Proof::Certificate);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_with_a_token_uses_the_login_of_the_node() {
    check_room("zypper", Proof::Token);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_uses_the_node_with_a_password_in_the_url_but_not_with_its_username_setting() {
    let room = Room::start("dnf", Proof::Password, "127.0.0.0/8");
    for system in ClientDistribution::BOTH {
        room.assert_downloads(&room.add_machine(system, "desk"));
    }
    assert_eq!(room.vendor.download_count(&room.package_path), 1);

    let machine = room.add_machine(ClientDistribution::Stable, "desk");
    machine.sh(r"sed -i 's|^baseurl=https://bearer:\(.*\)@|username=bearer\npassword=\1\nbaseurl=https://|' /etc/yum.repos.d/*");
    room.assert_downloads(&machine);
    assert_eq!(room.vendor.download_count(&room.package_path), 2);
    room.assert_no_secret_was_sent();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn machine_outside_the_networks_of_all_logins_requests_no_private_file_from_the_node() {
    for (family, proof) in [("apt", Proof::Password), ("dnf", Proof::Certificate), ("zypper", Proof::Token)] {
        let room = Room::start(family, proof, OTHER_NETWORK);
        let machine = room.add_machine(ClientDistribution::Stable, "desk");
        room.assert_downloads(&machine);
        assert!(machine.sh(&format!("{SETUP} --status --strict")).contains("never sent to a node"), "{family}");
        assert!(!room.requests_to_node().contains("/content"), "{family}: {}", room.requests_to_node());
        assert!(!machine.path("/var/cache/zypp/imirror-logins").exists());
        room.assert_no_secret_was_sent();
    }
}

/// Returns a machine that follows the signed node list, and one with a fixed list and no binary.
fn add_machines_of_both_kinds(room: &Room) -> [ClientMachine; 2] {
    [
        room.add_machine_with_options(ClientDistribution::Stable, "desk0", ""),
        room.add_machine(ClientDistribution::Today, "desk1"),
    ]
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_learns_of_logins_while_it_chooses_the_node() {
    let mut room = Room::start("apt", Proof::Password, OTHER_NETWORK);
    let machines = add_machines_of_both_kinds(&room);
    for machine in &machines {
        assert_eq!(room.count_checks_during_download(machine)[1], 0);
    }
    room.give_login_to("127.0.0.0/8");
    assert!(machines.iter().all(|machine| room.is_node_login_used(machine)));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn machine_with_only_private_rpm_repositories_checks_for_logins_once_an_hour_and_for_its_status() {
    for (family, proof) in [("dnf", Proof::Certificate), ("zypper", Proof::Token)] {
        let mut room = Room::start(family, proof, OTHER_NETWORK);
        let machines = add_machines_of_both_kinds(&room);
        for (machine, due_requests) in machines.iter().zip([[1, 0], [1, 1]]) {
            assert_eq!(room.count_checks_during_download(machine), [0, 0], "{family}");
            machine.sh(AGE_LOGIN_CHECK_SCRIPT);
            assert_eq!(room.count_checks_during_download(machine), due_requests, "{family}");
            assert_eq!(room.count_checks_during_download(machine), [0, 0], "{family}");
        }

        room.give_login_to("127.0.0.0/8");
        machines[0].sh(AGE_LOGIN_CHECK_SCRIPT);
        machines[1].sh(&format!("{SETUP} --status"));
        assert!(machines.iter().all(|machine| room.is_node_login_used(machine)), "{family}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn machine_with_a_public_rpm_repository_learns_of_logins_at_once() {
    for (family, proof, directory) in
        [("dnf", Proof::Certificate, "/etc/yum.repos.d"), ("zypper", Proof::Token, "/etc/zypp/repos.d")]
    {
        let mut room = Room::start(family, proof, OTHER_NETWORK);
        let public = Origin::start();
        public.serve_directory(&room.tree.path().join("repo"));
        let machines = add_machines_of_both_kinds(&room);
        // Without the binary, dnf's hook asks whether the site is offline in a request of its own.
        let live_requests = if family == "dnf" { 2 } else { 1 };
        for (machine, requests) in machines.iter().zip([[1, 0], [1, live_requests]]) {
            // This repository comes after the private one, and its package is not chosen.
            machine.sh(&format!(
                "echo '[public]\nenabled=1\nautorefresh=1\npriority=150\nbaseurl={}\ngpgcheck=0' >{directory}/public.repo",
                public.url("/")
            ));
            assert_eq!(room.count_checks_during_download(machine), requests, "{family}");
        }
        room.give_login_to("127.0.0.0/8");
        assert!(machines.iter().all(|machine| room.is_node_login_used(machine)), "{family}");
    }
}
