//! Tests `imirror login` with the hardened service, and the recipes in the manual.

use std::fs;

use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::origin::Page;
use imirror_tests::source_tree::source_tree_path;
use imirror_tests::vendor::{Account, Proof, SECRET_PREFIX, Vendor};

const PACKAGE_PATH: &str = "/content/pool/paid.deb";
const RHEL_REPOMD_PATH: &str = "/content/dist/rhel9/9/x86_64/baseos/os/repodata/repomd.xml";

/// A server with the service, and a vendor whose certificate authority the server trusts.
struct Server {
    machine: Machine,
    vendor: Vendor,
    /// This field is dropped last, because dropping the LAN ends every process on it.
    _lan: Lan,
}

impl Server {
    fn start(proof: Proof) -> Self {
        let lan = Lan::new(1);
        let internet = lan.internet_host();
        let vendor = Vendor::start_on(internet.listen(), &internet.address().to_string(), proof);
        for path in [PACKAGE_PATH, RHEL_REPOMD_PATH, "/content/repodata/repomd.xml", "/content/pool/"] {
            vendor.put(path, Page::new(b"paid content".to_vec()));
        }
        let machine = Machine::start(lan.host(0), "server");
        fs::write(machine.path("/etc/ssl/certs/ca-certificates.crt"), vendor.authority.pem()).unwrap();
        machine.shell(&format!("{LOCAL_BINARY} install"));
        Self { machine, vendor, _lan: lan }
    }

    /// Writes the files that the vendor's own tool writes for `account`.
    fn subscribe(&self, account: &Account) {
        let Account { url, secret, .. } = account;
        let location = self.vendor.url("/content/").replace("https://", "");
        let (certificates, ca_file) = (account.certificate_dir.as_ref(), &account.ca_file);
        self.machine.shell(
            "rm -rf /etc/pki/entitlement /etc/zypp/repos.d
             mkdir -p /etc/pki/entitlement /etc/rhsm/ca /etc/zypp/repos.d /etc/apt/auth.conf.d",
        );
        for file in certificates.into_iter().flat_map(|dir| fs::read_dir(dir).unwrap().flatten()) {
            fs::copy(file.path(), self.machine.path("/etc/pki/entitlement").join(file.file_name())).unwrap();
        }
        fs::copy(ca_file, self.machine.path("/etc/rhsm/ca/redhat-uep.pem")).unwrap();
        self.machine.shell(&format!(
            "chmod 644 /etc/rhsm/ca/*; find /etc/pki/entitlement -type f -exec chmod 644 {{}} +
             echo 'machine {location} login bearer password {secret}  # ubuntu-pro-client' \\
                 >/etc/apt/auth.conf.d/90ubuntu-advantage
             echo 'machine snapshot.invalid/content/ login bearer password {secret}' \\
                 >>/etc/apt/auth.conf.d/90ubuntu-advantage
             printf '[paid]\\nenabled=1\\nbaseurl=%s\\nservice=paid\\n' '{url}' >/etc/zypp/repos.d/paid.repo
             printf '[free]\\nenabled=1\\nbaseurl=https://example.org/\\n' >/etc/zypp/repos.d/free.repo"
        ));
    }

    /// Returns the command under a heading of the manual, for this vendor and for the server itself as the client.
    fn recipe(&self, heading: &str) -> String {
        let page = fs::read_to_string(source_tree_path("docs/logins.md")).unwrap();
        let command = page.split(&format!("### {heading}\n\n")).nth(1).unwrap().split("\n\n").next().unwrap();
        let command = command.replace("https://cdn.redhat.com", &self.vendor.url(""));
        command.replace("192.0.2.0/24", "127.0.0.0/8").replace("sudo ", "")
    }

    fn download_status(&self) -> String {
        let path = self.vendor.private_path(PACKAGE_PATH);
        self.machine
            .shell(&format!("curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}' http://127.0.0.1:3142{path}"))
    }

    fn service_pid(&self) -> String {
        self.machine.shell("systemctl show -P MainPID imirror")
    }

    /// Asserts that `line` fails with `expected` in its message, shows no secret, and changes nothing.
    #[track_caller]
    fn assert_refused(&self, line: &str, expected: &str) {
        let state = || self.machine.shell("find /etc/imirror -ls -type f -exec cat {} +") + &self.service_pid();
        let before = state();
        let output = self.machine.command(line).output().unwrap();
        let message = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!output.status.success() && message.contains(expected), "{line}\n{message}");
        assert!(!message.contains(SECRET_PREFIX), "{line}\n{message}");
        assert_eq!(state(), before, "{line}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn each_recipe_adds_renews_and_removes_a_login_of_the_service() {
    for (heading, name, proof) in
        [("RHEL", "rhel", Proof::Certificate), ("Ubuntu Pro", "pro", Proof::Password), ("SLES", "sles", Proof::Token)]
    {
        let server = Server::start(proof);
        let (machine, recipe) = (&server.machine, server.recipe(heading));
        server.subscribe(&server.vendor.issue("site"));
        let output = machine.shell(&format!("umask 077; {recipe}"));
        assert!(output.contains("200 OK") && output.contains("Every machine in 127.0.0.0/8"), "{output}");
        assert_eq!(machine.shell(&format!("stat -c '%U %G %a' /etc/imirror/logins/{name}")), "root imirror 640\n");
        assert_eq!(server.download_status(), "200", "{heading}");

        let listed = machine.shell("imirror login list; imirror login list --json");
        assert!(
            listed.contains(&format!("{name}, for 127.0.0.0/8\n  {}\n", server.vendor.url("/content/"))),
            "{listed}"
        );
        assert!(!(listed + &output).contains(SECRET_PREFIX));

        let renewed = server.vendor.issue("site");
        server.assert_refused(&recipe, "the vendor refuses the login");
        let pid = server.service_pid();
        server.subscribe(&renewed);
        let renewal = machine.shell(&recipe);
        assert!(output.contains("Saved the login") && renewal.contains("Replaced the login"), "{output}{renewal}");
        assert_eq!((server.download_status().as_str(), server.service_pid()), ("200", pid), "{heading}");
        assert_eq!(server.vendor.download_count(PACKAGE_PATH), 1, "{heading}");

        let has_copy = || machine.shell_succeeds("grep -rq 'paid content' /var/cache/imirror");
        machine.wait_for("the package is cached", has_copy);
        machine.shell(&format!("imirror login remove {name}"));
        assert!(!has_copy() && !machine.path("/etc/imirror/logins").exists(), "{heading}");
        assert_eq!(server.download_status(), "403");

        machine.shell(&format!("{recipe}; imirror uninstall"));
        assert!(!machine.path("/etc/imirror").exists(), "no secret remains");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn mistakes_are_explained_and_change_nothing() {
    let server = Server::start(Proof::Certificate);
    let recipe = server.recipe("RHEL");
    server.subscribe(&server.vendor.issue("site"));
    server
        .machine
        .shell("cp -r /etc/pki/entitlement /var/tmp/copy; cp -r /var/tmp/copy /etc/closed; chmod 600 /etc/closed/*");
    for (correct, mistake, expected) in [
        ("--clients 127.0.0.0/8", "", "--clients"),
        ("127.0.0.0/8", "room", "--clients"),
        ("127.0.0.0/8", "203.0.113.0/24", "`[clients] allow`"),
        ("add rhel", "add ../rhel", "a login name"),
        ("echo https:", "echo sesame:", "line 1: expected a URL"),
        ("echo ", "true ", "no enabled HTTPS repository"),
        ("--certificate-dir /etc/pki/entitlement", "", "add --certificate-dir"),
        ("/etc/pki/entitlement", "/etc/pki/entitelment", "/etc/pki/entitelment: cannot be read"),
        ("/etc/pki/entitlement", "/var/tmp/copy", "no access to home"),
        ("/etc/pki/entitlement", "/etc/closed", "the group imirror"),
        ("/etc/rhsm/ca/redhat-uep.pem", "/etc/passwd", "expected a certificate"),
        ("/rhel9/9/", "/rhel9/8/", "404"),
        ("repomd.xml", "repomd.xml?sesame", "without a password or a query"),
    ] {
        server.assert_refused(&recipe.replace(correct, mistake), expected);
    }
    server.assert_refused("imirror login remove rhel", "there is no login rhel");

    server.vendor.put(RHEL_REPOMD_PATH, Page::new(b"<html>Please sign in</html>".to_vec()));
    server.assert_refused(&recipe, "sign-in page");

    server.subscribe(&server.vendor.issue_valid_until("site", 2001));
    server.assert_refused(&recipe, "the certificate expired");

    let section = "[logins.rhel]\nclients = [\"127.0.0.1\"]\nurl_file = \"/etc/urls\"\n";
    fs::write(server.machine.path("/etc/imirror/conf.d/own.toml"), section).unwrap();
    server.assert_refused(&recipe, "own.toml");
    server.assert_refused("imirror login remove rhel", "own.toml");
    assert!(server.machine.shell("imirror login list").contains("Not usable: /etc/urls"));
}
