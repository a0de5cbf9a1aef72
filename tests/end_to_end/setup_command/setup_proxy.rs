//! Follows the README on a network whose only internet access is a Squid that requires a login and allows only listed
//! hosts. That Squid refuses the node and the organisation's own mirror.

use std::net::TcpListener;
use std::path::Path;

use imirror_tests::client_machine::{
    APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientDistribution, ClientMachine, FAKE_APK_SCRIPT, PACMAN_DOWNLOAD_SCRIPT,
    ZYPPER_DOWNLOAD_SCRIPT,
};
use imirror_tests::machine::{LOCAL_BINARY, Machine as Server};
use imirror_tests::netns::Lan;
use imirror_tests::node::insert_pin;
use imirror_tests::origin::Origin;
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository, signed_deb_repository};
use imirror_tests::squid::Squid;

use super::fixtures::apk_repository;

const NODE: &str = "10.77.0.1";
const PROXY: &str = "http://user:sesame@10.77.0.254:3128";
/// Only the proxy can resolve this name.
const PUBLIC_MIRROR: &str = "mirror.example.org";
const INTERNAL_MIRROR: &str = "10.77.0.3";
const LOGIN: &str = "set -a; . /etc/environment; set +a";
const DNF_SCRIPT: &str = "rm -rf /var/cache/*dnf*; dnf -y --releasever=1 install --downloadonly imirror-hello";
const APK_SCRIPT: &str = "apk update; apk add second; apk del second";

fn readme_command(start: &str) -> String {
    let line = include_str!("../../../README.md").lines().map(str::trim).find(|line| line.starts_with(start)).unwrap();
    let command = line.split(" #").next().unwrap().replace("sudo target/release/imirror", LOCAL_BINARY);
    command.replace("NODE", NODE).replace("http://USER:PASSWORD@proxy.example.org:3128", PROXY)
}

fn proxy_variables() -> String {
    format!("http_proxy={PROXY}\nhttps_proxy={PROXY}\nno_proxy={INTERNAL_MIRROR}\n")
}

fn start_squid(dir: &Path) -> Squid {
    let hosts = dir.join("hosts");
    std::fs::write(&hosts, format!("10.77.0.254 {PUBLIC_MIRROR}\n")).unwrap();
    let rules = format!(
        "http_port 10.77.0.254:3128\ndns_nameservers 127.0.0.1\nhosts_file {}\n\
         acl listed dstdomain -n {PUBLIC_MIRROR}\nhttp_access deny !listed",
        hosts.display()
    );
    Squid::start_with_login("user", "sesame", &rules)
}

/// Creates a client that has the proxy in its package managers' settings and in its environment.
fn create_client(system: ClientDistribution, mirror: &str, key: &Path) -> ClientMachine {
    let url = format!("http://{mirror}");
    let repository = format!("[lab]\nname=lab\nenabled=1\ntype=rpm-md\ngpgcheck=0\nbaseurl={url}\n");
    let zypper_proxy = if mirror == PUBLIC_MIRROR { PROXY } else { "_none_" };
    let dnf_settings = "[main]\nproxy=http://10.77.0.254:3128\nproxy_username=user\nproxy_password=sesame\n";
    let files = [
        (APT_SETTINGS.0, format!("{}Acquire::http::Proxy \"{PROXY}\";\n", APT_SETTINGS.1)),
        ("/etc/apt/sources.list", format!("deb [arch=amd64 signed-by=/key.gpg] {url} stable main\n")),
        ("/etc/dnf/dnf.conf", dnf_settings.into()),
        ("/etc/zypp/repos.d/lab.repo", format!("{repository}proxy={zypper_proxy}\n")),
        ("/etc/zypp/systemCheck", String::new()),
        ("/etc/sysconfig/proxy", format!("PROXY_ENABLED=\"yes\"\nHTTP_PROXY=\"{PROXY}\"\n")),
        ("/etc/yum.repos.d/lab.repo", repository),
        ("/etc/pacman.conf", format!("[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nServer = {url}\n")),
        ("/etc/apk/repositories", format!("{url}/v3.20/main\n")),
        ("/usr/sbin/apk", FAKE_APK_SCRIPT.into()),
        ("/etc/environment", proxy_variables()),
    ];
    let client = ClientMachine::with_distribution(system, &files);
    std::fs::copy(key, client.path("/key.gpg")).unwrap();
    client.sh("chmod 755 /usr/sbin/apk; rm -f /etc/resolv.conf");
    client
}

/// Downloads one package with each of the five package managers.
fn download_packages(client: &ClientMachine) {
    for script in [APT_DOWNLOAD_SCRIPT, DNF_SCRIPT, ZYPPER_DOWNLOAD_SCRIPT, PACMAN_DOWNLOAD_SCRIPT, APK_SCRIPT] {
        client.sh(&format!("{LOGIN}; {script}"));
    }
}

/// Counts the successful downloads of packages from `mirror` in an access log of a node or of Squid.
fn count_packages(log: &str, mirror: &str) -> usize {
    let is_package = |line: &&str| [".deb ", ".rpm ", ".pkg.tar", ".apk "].iter().any(|suffix| line.contains(suffix));
    log.lines().filter(|line| line.contains("/200 ") && line.contains(mirror)).filter(is_package).count()
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn clients_behind_a_strict_proxy_use_the_node_and_fall_back_through_the_proxy() {
    let lan = Lan::new(3);
    let dir = tempfile::tempdir().unwrap();
    let start_mirror = |address: &str| Origin::start_on(TcpListener::bind((address, 80)).unwrap());
    let public = lan.internet_host().run_in_network_namespace(|| start_mirror("10.77.0.254"));
    let internal = lan.host(2).run_in_network_namespace(|| start_mirror(INTERNAL_MIRROR));
    let squid = lan.internet_host().run_in_network_namespace(|| start_squid(dir.path()));
    let trees = [signed_deb_repository, create_rpm_repository, create_pacman_repository, apk_repository].map(|build| {
        let tree = tempfile::tempdir().unwrap();
        build(tree.path());
        public.serve_directory(&tree.path().join("repo"));
        internal.serve_directory(&tree.path().join("repo"));
        tree
    });
    let server = Server::start(lan.host(0), "lab1");
    server.shell(&format!(
        "rm -rf /etc/apt/sources.list.d/* /etc/apt/mirrors /etc/yum.repos.d /etc/zypp/repos.d /etc/pacman.d /etc/resolv.conf
         grep -ls -i proxy /etc/apt/apt.conf /etc/apt/apt.conf.d/* /etc/dnf/dnf.conf | xargs -r rm
         echo 'deb http://{PUBLIC_MIRROR} stable main' >/etc/apt/sources.list; echo '{}' >/etc/environment; {}",
        proxy_variables(),
        readme_command("sudo target/release/imirror install --proxy")
    ));

    // Hashing a debug binary can take longer than wget waits.
    server.shell("curl -fsS --noproxy '*' -o /dev/null http://localhost:3142/-/setup");
    let shown = server.shell("imirror site show");
    let curl = insert_pin(&readme_command("curl -fsSk "), &shown) + " -s --";
    let wget = shown.lines().find(|line| line.contains("--site-key")).unwrap().to_owned();
    let cases = [
        (ClientDistribution::Stable, PUBLIC_MIRROR, &wget),
        (ClientDistribution::Stable, INTERNAL_MIRROR, &wget),
        (ClientDistribution::Today, PUBLIC_MIRROR, &curl),
        (ClientDistribution::Today, INTERNAL_MIRROR, &curl),
    ];
    let clients = lan.host(1).run_in_network_namespace(|| {
        cases.map(|(system, mirror, command)| {
            let client = create_client(system, mirror, &trees[0].path().join("key.gpg"));
            client.sh(&format!("trap '' PIPE; {LOGIN}; {command} --binary {LOCAL_BINARY} >/out 2>/errors"));
            let output = client.sh("cat /out");
            assert!(output.starts_with("Setup complete") && !output.contains("sesame"), "{output}");
            assert_eq!(output.matches(": cached by").count(), 5, "{output}");
            assert_eq!(client.sh("cat /errors"), "");
            download_packages(&client);
            client
        })
    });
    for mirror in [PUBLIC_MIRROR, INTERNAL_MIRROR] {
        server.wait_for(mirror, || count_packages(&server.shell("cat /var/lib/imirror/access.log"), mirror) == 10);
    }
    let log = squid.read_file("access.log");
    assert!(!log.contains(":3142") && !log.contains(INTERNAL_MIRROR), "{log}");

    server.shell("systemctl stop 'imirror*'");
    lan.host(1).run_in_network_namespace(|| clients.iter().for_each(download_packages));
    let expected = count_packages(&log, PUBLIC_MIRROR) + 10;
    squid.wait_for("the fallbacks", || count_packages(&squid.read_file("access.log"), PUBLIC_MIRROR) == expected);
}
