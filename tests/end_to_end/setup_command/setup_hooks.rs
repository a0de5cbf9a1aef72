//! Tests what the hooks of all package managers have in common: they do not depend on the caller's environment, and
//! they ask the client program for the node. Also tests apt with a source that only HTTPS protects.

use imirror_tests::client_machine::{
    APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientDistribution, ClientMachine, DNF_DOWNLOAD_SCRIPT, PACMAN_DOWNLOAD_SCRIPT,
    ZYPPER_DOWNLOAD_SCRIPT,
};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::repositories::create_deb_repository;
use imirror_tests::sha256_hex;
use imirror_tests::tls::CertificateAuthority;
use tempfile::TempDir;

use super::fixtures::HooksFixture;

/// Variables that change how shells, Perl and the usual utilities work, or that the scripts use themselves.
const UNUSUAL_ENV_VARS: &str = "LC_ALL=xx_YY.UTF-8 LANG=xx_YY.UTF-8 PERL_UNICODE=SDA PERL5OPT=-Mmissing PERLIO=:crlf \
    PERL5LIB=/perl POSIXLY_CORRECT=y IFS=/ CDPATH=/usr GREP_OPTIONS=-v HOME=/home/user HERE=/x RUN=/x node=x work=x \
    program=x root=x line=x status=x has_chosen_node=yes 'settings=a\nb c=d'";

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn unusual_environment_neither_disturbs_the_hooks_nor_is_changed_by_them() {
    const PRINT_ENVIRONMENT_SCRIPT: &str = r#"#!/bin/dash
        PATH=/usr/bin; printf '[%s]' "$@"; umask; cat; readlink /proc/$$/fd/3
        tr '\0' '\n' </proc/$$/environ | grep -v -e ^_= -e ^SHLVL= -e ^PWD= | sort"#;
    for shell in ["dash", "bash"] {
        let mut lab = HooksFixture::new(shell);
        // Add exported shell functions only for bash, because dash drops them from the environment. Shell option
        // variables are left out, because every shell changes them.
        let functions =
            if shell == "bash" { "'BASH_FUNC_grep%%=() { false; }' 'BASH_FUNC_read%%=() { :; }'" } else { "" };
        let unusual = format!("umask 077; env -i {UNUSUAL_ENV_VARS} {functions} PATH=/nowhere TMPDIR=/nowhere");
        let update = format!("env {UNUSUAL_ENV_VARS} apt-get -qq update --error-on=any 2>&1");
        // apt runs shell scripts of its own, and bash prints a warning about the invalid locale when it runs them.
        assert!(shell == "bash" || lab.client.sh(&update).is_empty(), "{}", lab.client.sh(&update));
        // apt reaches the node directly, so its proxy setting matters only for a fallback.
        lab.client.sh("http_proxy=invalid://example.org apt-get update --error-on=any");
        for wrapper in ["zypper", "pacman", "apk"] {
            let report = format!("\"$(command -v {wrapper})\" --imirror 2>&1 | grep -v /-/kept/");
            let usual = lab.client.sh(&report);
            assert!(usual.contains("#+ "), "{shell}: {usual}");
            assert_eq!(lab.client.sh(&format!("{unusual} SHELLOPTS=errexit:nounset {report}")), usual, "{shell}");
        }
        assert_eq!(lab.direct_request_count(), 0, "{shell}");

        lab.node.stop();
        std::fs::write(lab.client.path("/recorder"), PRINT_ENVIRONMENT_SCRIPT).unwrap();
        lab.client.sh("for program in bin/zypper bin/pacman sbin/apk; do install /recorder /usr/$program; done");
        for (real, arguments) in [
            ("/usr/bin/zypper", "refresh"),
            ("/usr/bin/zypper", "addrepo '' '*'"),
            ("/usr/bin/pacman", "-Sy --config /etc/pacman.conf -- 'a b' ''"),
            ("/usr/bin/pacman", "-Sy --config /dev/stdin"),
            ("/usr/sbin/apk", "add -X http://example.org/extra --progress-fd 3 ''"),
            ("/usr/sbin/apk", "update --repositories-file /dev/stdin"),
        ] {
            let record = |program: &str| {
                lab.client.sh(&format!("echo input | {{ {unusual} {program} {arguments} 2>&1 3</etc/passwd; }}"))
            };
            let wrapper = format!("\"$(command -v {})\"", real.rsplit('/').next().unwrap());
            assert_eq!(record(&wrapper), record(real), "{shell}: {real} {arguments}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn each_package_manager_hook_chooses_a_node_once_per_run() {
    let lab = HooksFixture::new("dash");
    let install_fake_binary = |code: &str| {
        lab.client.sh(&format!(
            "cd /usr/local/lib/imirror; : >site; printf '#!/bin/sh\\necho $* >>/calls\\n{code}\\n' >imirror; chmod 755 imirror"
        ))
    };
    let commands = [
        "rm -f /var/lib/apt/lists/*_*; apt-get update",
        DNF_DOWNLOAD_SCRIPT,
        ZYPPER_DOWNLOAD_SCRIPT,
        PACMAN_DOWNLOAD_SCRIPT,
        "apk update",
    ];
    // Without a relay, the hook must bypass the cache, although the node in the client's fixed list is up.
    install_fake_binary("exit 0");
    for command in commands {
        let before = lab.direct_request_count();
        lab.client.sh(command);
        assert!(lab.direct_request_count() > before, "{command}");
    }
    install_fake_binary(&format!("echo {} lab1:3142", lab.node.address()));
    let before = lab.direct_request_count();
    for command in commands {
        lab.client.sh(&format!(": >/calls; : >/usr/local/lib/imirror/nodes; {command}"));
        assert_eq!(
            lab.client.sh("grep -v ^client.probe /calls | sed 's/ --owner [0-9]*//'"),
            format!("client relay --server {}\n", lab.origin.url("")),
            "{command}"
        );
        assert_eq!(lab.direct_request_count(), before, "{command}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn wrapper_queries_zypper_settings_again_only_after_they_change() {
    let lab = HooksFixture::new("dash");
    lab.client
        .sh(r#"mv /usr/bin/zypper /zypper; printf '#!/bin/sh\necho >>/starts; exec /zypper "$@"' >/usr/bin/zypper
        chmod 755 /usr/bin/zypper"#);
    for (change, starts) in [
        ("", 2),
        ("", 1),
        (
            "cp -p /etc/zypp/repos.d/lab.repo /old; sed s/name=lab/name=bal/ /old >/etc/zypp/repos.d/lab.repo
          touch -r /old /etc/zypp/repos.d/lab.repo",
            2,
        ),
        ("mkdir /etc/zypp/vars.d; echo value >/etc/zypp/vars.d/name", 2),
        ("", 1),
        ("export ZYPP_REPO_RELEASEVER=2", 2),
    ] {
        let output = lab.client.sh(&format!(": >/starts; {change}\nzypper -qn refresh >/dev/null; wc -l </starts"));
        assert_eq!(output, format!("{starts}\n"), "{change}");
    }
    assert_eq!(lab.direct_request_count(), 0);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_fetches_packages_of_an_unsigned_https_source_by_digest() {
    const PACKAGE_PATH: &str = "/pool/imirror-hello_1.0_all.deb";
    let tree = TempDir::new().unwrap();
    let authority = CertificateAuthority::default();
    let package = std::fs::read(create_deb_repository(tree.path())).unwrap();
    let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    origin.serve_directory(&tree.path().join("repo"));
    let bundle = tree.path().join("bundle.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
    node.run();
    let count = |path: &str, is_from_node: bool| {
        origin.requests(path).iter().filter(|request| request.headers.contains_key("via") == is_from_node).count()
    };
    for system in ClientDistribution::BOTH {
        let source = format!("deb [arch=amd64 trusted=yes] {} stable main\n", origin.url(""));
        let client = ClientMachine::with_distribution(
            system,
            &[
                (APT_SETTINGS.0, APT_SETTINGS.1.into()),
                ("/etc/apt/sources.list", source),
                ("/etc/ssl/certs/ca-certificates.crt", authority.pem().to_owned()),
            ],
        );
        let set_up = |node: &str| client.sh(&format!("sh /setup.sh --family apt --no-binary --node {node}"));
        let direct_downloads = |case: &str| {
            let before = count(PACKAGE_PATH, false);
            let output = client.sh(APT_DOWNLOAD_SCRIPT);
            assert!(output.contains(&sha256_hex(&package)), "{system:?}, {case}: {output}");
            count(PACKAGE_PATH, false) - before
        };
        client.sh(&format!("curl -fsS -o /setup.sh http://{}/-/setup.sh", node.address()));
        let report = set_up(&node.address());
        assert!(report.contains("Partly cached: ["), "{report}");
        assert_eq!((direct_downloads("a real node"), count(PACKAGE_PATH, true)), (0, 1), "{system:?}");

        let fake_node = Origin::start();
        fake_node.put("/-/proxy.pac", Page::new(b"FindProxyForURL".to_vec()));
        let report = set_up(fake_node.address());
        assert!(report.contains("Not cached: ["), "{report}");
        let path = format!("/by-digest/sha256:{}/{}{PACKAGE_PATH}", sha256_hex(&package), origin.address());
        // Give the forged package the `Last-Modified` date of the real one. If a partial forged file were left on disk,
        // apt would then append the rest of the real package to it.
        let forged = Page { body: vec![0; package.len()].into(), ..origin.page(PACKAGE_PATH) };
        for (case, page, expected) in [
            ("the right file", origin.page(PACKAGE_PATH), 0),
            ("an earlier version", forged.clone().with_misbehaviour(Misbehaviour::Status(400)), 1),
            ("a redirect", forged.clone().with_misbehaviour(Misbehaviour::MovedTo(fake_node.url("/other"))), 1),
            ("not modified", forged.clone().with_misbehaviour(Misbehaviour::AlwaysNotModified), 1),
            ("a forged beginning", forged.clone().with_misbehaviour(Misbehaviour::CutAt(1_000_000, 99)), 1),
            ("a forged file", forged, 1),
        ] {
            fake_node.put(&path, page);
            assert_eq!(direct_downloads(case), expected, "{system:?}, {case}");
        }
        let before = fake_node.requests(&path).len();
        client.sh(&format!("echo 'machine {} login me password secret' >/etc/apt/auth.conf", origin.address()));
        assert_eq!((direct_downloads("a password"), fake_node.requests(&path).len()), (1, before));
    }
    // Only the setup's test requests `Release` from the node, by its digest.
    for (metadata, from_node) in [("/dists/stable/Release", 1), ("/dists/stable/main/binary-amd64/Packages.gz", 0)] {
        assert!(count(metadata, true) == from_node && count(metadata, false) > 0, "{metadata}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_and_zypper_find_their_metadata_in_a_cache_that_they_cannot_change() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("useradd -m user1");
    let queries = "pacman -Sp imirror-hello && zypper -n search imirror-hello";
    let caches = "/var/cache/zypp /var/lib/pacman/sync";
    for directory in ["/usr/bin", "/usr/local/bin"] {
        lab.client.sh(&format!("PATH={directory}:$PATH; pacman -Sy; zypper -n refresh"));
        lab.client.sh(&format!("su - user1 -c '{queries}'"));
        lab.client.sh(&format!("su -s /bin/sh - nobody -c '{queries}'"));
        lab.client.sh(&format!("for cache in {caches}; do mount --bind -o ro $cache $cache; done; {queries}"));
        lab.client.sh(&format!("pacman -Sw --noconfirm imirror-hello; umount {caches}"));
    }
}
