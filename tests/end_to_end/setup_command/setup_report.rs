//! Tests the report of the setup script. A repository is reported as cached only if the node has just served it to a
//! request like the package manager's. Otherwise the report gives the reason.

use imirror_tests::client_machine::{APT_SETTINGS, ClientDistribution, ClientMachine, FAKE_APK_SCRIPT};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::tls::CertificateAuthority;
use serde_json::json;
use tempfile::TempDir;

/// For each package manager: its name, the path and first bytes of its top-level metadata, and its user agent.
const PACKAGE_MANAGERS: [(&str, &str, &str, &str); 5] = [
    ("apt", "/apt/dists/stable/InRelease", "-----BEGIN PGP SIGNED MESSAGE-----", "Debian APT-HTTP"),
    ("dnf", "/dnf/repodata/repomd.xml", "<repomd/>", "libdnf"),
    ("zypper", "/zypper/repodata/repomd.xml", "<repomd/>", "ZYpp"),
    ("pacman", "/pacman/core.db", "database", "pacman"),
    ("apk", "/apk/x86_64/APKINDEX.tar.gz", "index", "libfetch"),
];

/// Creates an HTTPS origin with the metadata in `PACKAGE_MANAGERS`, and a client that has all five repositories.
fn start_origin_and_client(
    system: ClientDistribution,
    authority: &CertificateAuthority,
    has_curl: bool,
) -> (Origin, ClientMachine) {
    let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    for (_, metadata_path, text, _) in PACKAGE_MANAGERS {
        origin.put(metadata_path, Page::new(text.into()));
    }
    let url = origin.url("");
    let client = ClientMachine::with_distribution(
        system,
        &[
            (APT_SETTINGS.0, APT_SETTINGS.1.into()),
            ("/etc/apt/sources.list", format!("deb {url}/apt stable main\n")),
            ("/etc/yum.repos.d/lab.repo", format!("[lab]\nname=lab\nbaseurl={url}/dnf\ngpgcheck=1\n")),
            ("/etc/zypp/repos.d/oss.repo", format!("[oss]\nenabled=1\ntype=rpm-md\nbaseurl={url}/zypper\n")),
            ("/etc/pacman.conf", format!("[options]\nSigLevel = Required\n[core]\nServer = {url}/pacman\n")),
            ("/etc/apk/repositories", format!("{url}/apk\n")),
            ("/usr/sbin/apk", FAKE_APK_SCRIPT.into()),
            ("/etc/ssl/certs/ca-certificates.crt", authority.pem().to_owned()),
        ],
    );
    client.sh("chmod 755 /usr/sbin/apk");
    if !has_curl {
        // Alpine has BusyBox wget and no curl.
        client.sh("rm /usr/bin/curl; ln -sf busybox /usr/bin/wget");
    }
    (origin, client)
}

fn run_setup_script(client: &ClientMachine, node: &Node, manager: &str) -> String {
    client.sh(&format!("busybox wget -qO- http://{}/-/setup | sh -s -- --family {manager}", node.address()))
}

/// Some servers accept requests only from package managers.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repository_counts_as_cached_if_the_node_stores_it_for_the_package_managers_user_agent() {
    for (system, has_curl) in [(ClientDistribution::Stable, true), (ClientDistribution::Today, false)] {
        let authority = CertificateAuthority::default();
        let dir = TempDir::new().unwrap();
        let (origin, client) = start_origin_and_client(system, &authority, has_curl);
        let bundle = dir.path().join("bundle.pem");
        std::fs::write(&bundle, authority.pem()).unwrap();
        let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
        let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();
        for (manager, metadata_path, _, agent) in PACKAGE_MANAGERS {
            let output = run_setup_script(&client, &node, manager);
            assert!(output.contains(&format!("{manager}: cached by")), "{system:?}: {output}");
            let requests = origin.requests(metadata_path);
            assert!(requests[0].headers["user-agent"].starts_with(agent), "{system:?}: {:?}", requests[0].headers);
        }
        for (_, path, text, _) in PACKAGE_MANAGERS {
            let page = Page::new(format!("{text}\n").into()).with_header("Cache-Control: private");
            origin.put(&format!("/private{path}"), page);
        }
        let output = client.sh(&format!(
            "cd /etc; sed -i 's,{},&/private,' apt/sources.list yum.repos.d/* zypp/repos.d/* pacman.conf apk/repositories
             ! imirror-setup --status --strict 2>/dev/null",
            origin.address()
        ));
        assert!(output.matches("without storing it").count() == 5 && !output.contains("cached by"), "{output}");

        origin.put("/old/Release", Page::new("Suite: old\n".into()));
        client.sh(&format!("echo 'deb {} /' > /etc/apt/sources.list", origin.url("/old")));
        let output = run_setup_script(&client, &node, "apt");
        assert!(output.contains("apt: cached by") && !output.contains("Not cached"), "without InRelease: {output}");
        client.sh("rm -f /usr/bin/curl /usr/bin/wget");
        assert!(client.sh("imirror-setup --family apt").contains("apt: cached by"), "without a downloader");
        origin.put("/private/Release", origin.page("/old/Release").with_header("Cache-Control: private"));
        let output = client.sh("sed -i s,/old,/private, /etc/apt/sources.list; imirror-setup --family apt");
        assert!(output.contains("without storing it"), "without a downloader: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn untrusted_upstream_certificate_is_reported() {
    for (system, has_curl) in [(ClientDistribution::Today, true), (ClientDistribution::Stable, false)] {
        let (origin, client) = start_origin_and_client(system, &CertificateAuthority::default(), has_curl);
        let node = Node::start(&[origin.address()], "");
        // BusyBox wget does not show the headers of an error response. apk gets a redirect instead of an error.
        for (manager, ..) in PACKAGE_MANAGERS.into_iter().filter(|(manager, ..)| has_curl || *manager == "apk") {
            let output = run_setup_script(&client, &node, manager);
            assert!(
                output.contains("invalid peer certificate") && !output.contains("cached by"),
                "{system:?}: {output}"
            );
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn node_that_waits_for_a_silent_mirror_is_not_blamed() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mirror = silent.local_addr().unwrap().to_string();
    let node = Node::start(&[&mirror], "");
    let files = [
        (APT_SETTINGS.0, APT_SETTINGS.1.into()),
        ("/etc/apt/sources.list", format!("deb http://{mirror}/apt stable main\n")),
        ("/etc/yum.repos.d/lab.repo", format!("[lab]\nname=lab\nbaseurl=http://{mirror}/dnf\n")),
    ];
    std::thread::scope(|scope| {
        for manager in ["apt", "dnf"] {
            let node = &node;
            let files = &files;
            scope.spawn(move || {
                let output = run_setup_script(
                    &ClientMachine::with_distribution(ClientDistribution::Stable, files),
                    node,
                    manager,
                );
                let blames_node = output.contains(&format!("{} does not respond", node.address()));
                assert!(output.contains("not respond") && !blames_node, "{output}");
            });
        }
    });
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn status_is_silent_about_a_closed_pipe() {
    let client =
        ClientMachine::with_distribution(ClientDistribution::Stable, &[(APT_SETTINGS.0, APT_SETTINGS.1.into())]);
    run_setup_script(&client, &Node::start(&[], ""), "apt");
    let closed_pipe = r#"perl -e 'pipe R, W; close R; open STDOUT, ">&W"; $SIG{PIPE} = "DEFAULT"; exec @ARGV'"#;
    assert_eq!(client.sh(&format!("{closed_pipe} /usr/local/sbin/imirror-setup --status 2>&1 || echo $?")), "141\n");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_source_without_a_release_file_is_cached_if_it_has_an_index() {
    let origin = Origin::start();
    origin.put("/flat/./Packages", Page::new("Package: a\nVersion: 1\nFilename: a_1_all.deb\nSize: 1\n".into()));
    origin.put("/flat/Packages", origin.page("/flat/./Packages"));
    let node = Node::start(&[origin.address()], "");
    for (directory, status) in [("/flat", ""), ("/empty", "6")] {
        let source = format!("deb [trusted=yes] {} ./\n", origin.url(directory));
        let client = ClientMachine::with_distribution(ClientDistribution::Stable, &[("/etc/apt/sources.list", source)]);
        run_setup_script(&client, &node, "apt");
        let check = "/usr/local/sbin/imirror-setup --status --strict --family apt >/dev/null 2>&1 || printf $?";
        assert_eq!(client.sh(check), status, "{directory}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn unintended_bypass_is_reported_to_the_node_and_fails_strict_status_until_it_is_excluded() {
    let [origin, forbidden] = [Origin::start(), Origin::start()];
    origin.put("/repodata/repomd.xml", Page::new("<repomd/>".into()));
    let node = Node::start(&[origin.address()], "");
    let repositories = [
        ("good", origin.url("/")),
        ("internal", forbidden.url("/")),
        ("vendor", format!("https://{}/", forbidden.address())),
        ("paid", format!("https://ann:secret@{}/", forbidden.address())),
    ];
    let repositories = repositories.map(|(id, url)| format!("[{id}]\nname={id}\nbaseurl={url}\ngpgcheck=0\n")).concat();
    let client =
        ClientMachine::with_distribution(ClientDistribution::Stable, &[("/etc/yum.repos.d/lab.repo", repositories)]);
    let run =
        |options: &str| client.sh(&format!("/usr/local/sbin/imirror-setup {options} >/dev/null 2>&1 || printf $?"));
    let report = || node.status()["clients"][0]["repositories"].clone();

    run_setup_script(&client, &node, "dnf --no-binary");
    node.wait_for(|| report()["cached"] == 1);
    assert_eq!(report()["bypassed"], json!({"refused": 1, "unsigned": 1, "private": 1}));
    assert_eq!(["--status --family dnf", "--status --strict --family dnf", "--strict"].map(run), ["", "6", "2"]);

    assert_eq!(run("--family dnf --no-binary --exclude internal --exclude vendor"), "");
    assert_eq!(run("--status --strict"), "", "apt was left out on purpose");
    node.wait_for(|| report()["bypassed"] == json!({"excluded": 2, "private": 1}));
    assert_eq!(run("--status --strict --family apt"), "6", "apt is not set up");
    assert_eq!(report()["cached"], 1, "a partial test does not replace the report");

    assert_eq!(run("--undo"), "");
    node.wait_for(|| report()["cached"] == 0 && report()["bypassed"].is_null());
}
