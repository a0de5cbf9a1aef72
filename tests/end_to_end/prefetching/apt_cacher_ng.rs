//! Tests the switch from the real apt-cacher-ng, with the steps that `imirror install` prints and with real apt clients
//! whose settings do not change.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use imirror_tests::machine::Machine;
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::imirror_binary;
use imirror_tests::origin::Origin;
use imirror_tests::package_managers::apt_command;
use imirror_tests::packaging::build_package;
use imirror_tests::repositories::publish_debs;
use imirror_tests::source_tree::source_tree_path;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{find_files, run_command};

const MIRROR: &str = "mirror.example.org";
const SERVER: &str = "http://10.77.0.1:3142";

/// The ways in which clients use apt-cacher-ng: the name of the repository and its package, the URL of the repository
/// without that name, and apt's proxy.
fn client_settings() -> [(&'static str, String, &'static str); 6] {
    [
        ("proxied", format!("http://{MIRROR}"), SERVER),
        ("secure", format!("http://HTTPS///{MIRROR}"), SERVER),
        ("prefixed", format!("{SERVER}/{MIRROR}"), "DIRECT"),
        ("prefixed-secure", format!("{SERVER}/HTTPS///{MIRROR}"), "DIRECT"),
        ("remapped", SERVER.into(), "DIRECT"),
        ("merged", "http://alias.example.org".into(), SERVER),
    ]
}

/// Makes every client update its package lists and download its package again.
fn run_clients(host: &Host, dir: &Path) {
    for (name, base, proxy) in client_settings() {
        let dir = dir.join(name);
        let apt = apt_command(&format!("deb [trusted=yes] {base}/{name} stable main\n"), proxy, &dir);
        for arguments in [&["--error-on=any", "update"][..], &["download", name]] {
            run_command(host.command("apt-get").args(apt.get_args()).args(arguments).current_dir(&dir));
        }
        std::fs::remove_file(find_files(&dir, ".deb").pop().expect("a package")).unwrap();
    }
}

/// Starts a machine on which apt-cacher-ng runs as a service with its packaged settings and some remapping rules.
fn start_server(lan: &Lan, authority: &CertificateAuthority) -> Machine {
    let machine = Machine::start(lan.host(0), "server");
    let unpacked = source_tree_path("target/apt-cacher-ng");
    run_command(Command::new("cp").arg("-r").arg(unpacked).arg(machine.shared_dir().join("packages")));
    std::fs::copy(imirror_binary(), machine.shared_dir().join("imirror")).unwrap();
    std::fs::write(machine.shared_dir().join("ca.pem"), authority.pem()).unwrap();
    machine.shell(&format!(
        "tar -C packages -c . | tar -C / -x --keep-directory-symlink --no-overwrite-dir
         useradd --system apt-cacher-ng
         install -d -o apt-cacher-ng -m 700 /var/cache/apt-cacher-ng /var/log/apt-cacher-ng /run/apt-cacher-ng
         cat ca.pem >> /etc/ssl/certs/ca-certificates.crt
         echo '{} {MIRROR}' >> /etc/hosts
         echo 'nameserver 127.0.0.1' > /etc/resolv.conf
         echo http://alias.example.org/merged/ | gzip > /etc/apt-cacher-ng/lab_mirrors.gz
         printf '%s\\n' 'CAfile: /etc/ssl/certs/ca-certificates.crt' 'AllowUserPorts: 80 443' \\
             'Remap-lab: /remapped ; http://{MIRROR}/remapped' \\
             'Remap-paid: /paid ; http://{MIRROR}/hV7sQ2pLx9KdTz4R/debian' \\
             'Remap-both: file:lab_mirror*.gz ; http://{MIRROR}/merged' > /etc/apt-cacher-ng/lab.conf
         systemctl daemon-reload
         systemctl enable --now apt-cacher-ng",
        lan.internet_host().address()
    ));
    machine
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn clients_get_every_package_of_apt_cacher_ng_from_the_node_that_replaces_it() {
    let lan = Lan::new(2);
    let dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::default();
    let internet = lan.internet_host();
    // apt-cacher-ng connects only to the ports that its configuration lists.
    let listen = |port| internet.run_in_network_namespace(|| TcpListener::bind((internet.address(), port)).unwrap());
    let origins = [
        Origin::start_on(listen(80)),
        Origin::start_tls_on(listen(443), authority.server_config(MIRROR, (2000, 2100))),
    ];
    for (name, ..) in client_settings() {
        publish_debs(&dir.path().join("mirror").join(name), 1, &[(name, 1, "")]);
    }
    origins.iter().for_each(|origin| origin.serve_directory(&dir.path().join("mirror")));
    let package_bytes_sent = || origins.iter().map(|origin| origin.body_bytes_sent(".deb")).sum::<usize>();
    let machine = start_server(&lan, &authority);
    run_clients(lan.host(1), dir.path());
    let sent_to_apt_cacher_ng = package_bytes_sent();
    let auto_apt_proxy = || machine.shell("AUTO_APT_PROXY_NO_CACHE=1 auto-apt-proxy");
    assert_eq!(auto_apt_proxy(), "http://127.0.0.1:3142\n");

    let its_files =
        || machine.shell("find /etc/apt-cacher-ng /var/cache/apt-cacher-ng -type f | sort | xargs sha256sum");
    let before = its_files();
    let follow_steps = |install: &str| {
        let refused = machine.command(install).output().unwrap();
        let steps = String::from_utf8(refused.stderr).unwrap();
        assert!(!refused.status.success() && steps.contains("apt-cacher-ng is using the node's port"), "{steps}");
        machine.shell("systemctl is-active apt-cacher-ng; test ! -e /etc/imirror/conf.d/apt-cacher-ng.toml");
        let commands: Vec<&str> = steps.split("\n\n").filter(|paragraph| paragraph.starts_with("sudo ")).collect();
        let output = machine.shell(&format!("sudo() {{ \"$@\"; }}\n{}", commands.join("\n")));
        // One rule has an access token, which only root and the service may read.
        assert_eq!(machine.shell("stat -c '%a %G' /etc/imirror/conf.d/apt-cacher-ng.toml"), "640 imirror\n");
        assert!(output.contains("6 imported"), "{steps}\n{output}");
    };
    follow_steps("./imirror install");
    let status_of = |request: &str| machine.shell(&format!("curl -sLo /dev/null -w '%{{http_code}}' {request}"));
    assert_eq!(status_of(&format!("-x {SERVER} http://{MIRROR}/page.html")), "403");
    assert_eq!(status_of(&format!("{SERVER}/acng-report.html")), "200");

    run_clients(lan.host(1), dir.path());
    assert_eq!(package_bytes_sent(), sent_to_apt_cacher_ng, "no package crosses the uplink again");
    assert_eq!(auto_apt_proxy(), "http://127.0.0.1:3142\n");
    let announced = || run_command(lan.host(1).command(imirror_binary()).arg("apt-proxy-detect")).contains(":3142/");
    machine.wait_for("the node announces `_apt_proxy._tcp`", announced);

    assert_eq!(its_files(), before);
    machine.shell("imirror uninstall < /dev/null");
    let trial =
        machine.shell("./imirror run > /dev/null 2>&1 & until ./imirror status; do :; done > /dev/null 2>&1; echo $!");
    assert!(!announced(), "a trial does not attract other machines");
    machine.shell(&format!("kill {trial}"));
    machine.wait_for("the trial has ended", || !machine.shell_succeeds(&format!("kill -0 {trial}")));
    machine.shell("systemctl enable --now apt-cacher-ng");
    run_clients(lan.host(1), dir.path());
    assert_eq!(package_bytes_sent(), sent_to_apt_cacher_ng, "apt-cacher-ng still has its cache");

    // The package's service neither starts nor waits for the port until the steps have been followed.
    build_package("imirror", "deb", "1.0", "", &machine.shared_dir());
    assert!(machine.shell("dpkg --install imirror_*.deb").contains("sudo imirror install"));
    assert!(!machine.shell_succeeds("systemctl is-enabled imirror || systemctl start imirror"));
    assert_eq!(machine.shell("systemctl show -P ActiveState imirror"), "failed\n");
    follow_steps("imirror install");
    run_clients(lan.host(1), dir.path());
    assert_eq!(package_bytes_sent(), sent_to_apt_cacher_ng);
    let check = machine.shell("imirror config check; chmod 600 /etc/imirror/conf.d/*; ! imirror config check 2>&1");
    assert!(check.contains("the service's user cannot read"), "{check}");

    let report = machine.shell(&format!(
        "rm -f /etc/apt/sources.list.d/*
         printf 'deb [trusted=yes] %s stable main\\n' http://HTTPS///{MIRROR}/secure {SERVER}/{MIRROR}/prefixed \\
             {SERVER}/remapped > /etc/apt/sources.list
         curl -fsS {SERVER}/-/setup | sh -s -- --family apt 2>&1"
    ));
    for plain in [&format!("https://{MIRROR}/secure"), &format!("http://{MIRROR}/prefixed"), "the URL of a mirror"] {
        assert!(report.contains(&format!("Replace it with {plain}")), "{report}");
    }
}
