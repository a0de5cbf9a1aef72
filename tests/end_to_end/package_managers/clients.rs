//! Tests real package managers against generated repositories, through the proxy and through the mirror path. The
//! second client must cause no package download from upstream.

use std::path::Path;
use std::process::Command;

use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::Origin;
use imirror_tests::package_managers::{apt_get, dnf_install, package_downloaded_by_dnf};
use imirror_tests::repositories::{
    PACMAN_PACKAGE, create_deb_repository, create_pacman_repository, create_rpm_repository,
};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{find_files, run_command, sha256_hex};
use tempfile::TempDir;

/// Runs two clients through the proxy and two through the mirror path, one at a time. The function `client` receives
/// the node, whether to use it as a proxy, and an empty directory. It returns the downloaded package.
fn assert_four_clients_share_one_download(
    origin: &Origin,
    package: &Path,
    suffix: &str,
    client: impl Fn(&Node, bool, &Path) -> Vec<u8>,
) {
    assert_one_upstream_download(&Node::start(&[origin.address()], ""), origin, package, suffix, client);
}

fn assert_one_upstream_download(
    node: &Node,
    origin: &Origin,
    package: &Path,
    suffix: &str,
    client: impl Fn(&Node, bool, &Path) -> Vec<u8>,
) {
    let expected = std::fs::read(package).unwrap();
    for as_proxy in [true, false] {
        for _ in 0..2 {
            let dir = tempfile::tempdir().unwrap();
            let downloaded = client(node, as_proxy, dir.path());
            assert_eq!(sha256_hex(&downloaded), sha256_hex(&expected), "as a proxy: {as_proxy}");
        }
    }
    assert_eq!(origin.body_bytes_sent(suffix), expected.len(), "four clients, one download");
}

#[test]
#[ignore = "needs apt-utils"]
fn apt_downloads_through_proxy_and_mirror_urls() {
    let tree = TempDir::new().unwrap();
    let package = create_deb_repository(tree.path());
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    assert_four_clients_share_one_download(&origin, &package, ".deb", |node, as_proxy, dir| {
        if as_proxy {
            apt_get(&format!("http://{}", origin.address()), &format!("http://{}", node.address()), dir)
        } else {
            apt_get(&format!("http://{}/{}", node.address(), origin.address()), "DIRECT", dir)
        }
    });
}

#[test]
#[ignore = "needs apt-utils"]
fn apt_downloads_from_an_https_upstream() {
    let tree = TempDir::new().unwrap();
    let package = create_deb_repository(tree.path());
    let authority = CertificateAuthority::default();
    let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    origin.serve_directory(&tree.path().join("repo"));
    let bundle = tree.path().join("bundle.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
    node.run();
    assert_one_upstream_download(&node, &origin, &package, ".deb", |node, as_proxy, dir| {
        if as_proxy {
            apt_get(&format!("http://HTTPS///{}", origin.address()), &format!("http://{}", node.address()), dir)
        } else {
            apt_get(&format!("http://{}/HTTPS///{}", node.address(), origin.address()), "DIRECT", dir)
        }
    });
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_downloads_through_proxy_and_mirror_urls() {
    let tree = TempDir::new().unwrap();
    let package = create_rpm_repository(tree.path());
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    assert_four_clients_share_one_download(&origin, &package, ".rpm", |node, as_proxy, dir| {
        let base = if as_proxy {
            format!("http://{}", origin.address())
        } else {
            format!("http://{}/{}", node.address(), origin.address())
        };
        let proxy = if as_proxy { format!("proxy=http://{}\n", node.address()) } else { String::new() };
        run_command(&mut dnf_install(&format!("baseurl={base}\n{proxy}"), dir));
        package_downloaded_by_dnf(dir)
    });
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_with_a_proxy_leaves_its_dead_mirror_although_the_node_has_a_copy() {
    let tree = TempDir::new().unwrap();
    let mirrors = [(); 2].map(|()| Origin::start());
    create_rpm_repository(tree.path());
    mirrors.iter().for_each(|mirror| mirror.serve_directory(&tree.path().join("repo")));
    let node = Node::start(&["127.0.0.1"], "");
    let install = |mirrors: &[Origin]| {
        let urls: Vec<_> = mirrors.iter().map(|mirror| mirror.url("")).collect();
        let lines = format!("baseurl={}\nproxy=http://{}\n", urls.join(","), node.address());
        run_command(&mut dnf_install(&lines, TempDir::new().unwrap().path()));
    };
    install(&mirrors[..1]);
    mirrors[0].set_down(true);
    let downloads = || mirrors[1].download_count("/repodata/repomd.xml");
    for _ in 0..2 {
        let before = downloads();
        install(&mirrors);
        assert!(downloads() > before);
    }
}

#[test]
#[ignore = "needs createrepo_c, rpmbuild and zypper"]
fn zypper_downloads_through_proxy_and_mirror_urls() {
    let tree = TempDir::new().unwrap();
    let package = create_rpm_repository(tree.path());
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    assert_four_clients_share_one_download(&origin, &package, ".rpm", |node, as_proxy, dir| {
        let base = if as_proxy {
            format!("http://{}", origin.address())
        } else {
            format!("http://{}/{}", node.address(), origin.address())
        };
        let zypper = |arguments: &[&str]| {
            let mut command = Command::new("zypper");
            command.arg("--root").arg(dir).args(["--non-interactive", "--no-gpg-checks"]).args(arguments);
            command.env("ZYPP_SINGLE_RPMTRANS", "1");
            let output = {
                if as_proxy {
                    command.env("http_proxy", format!("http://{}", node.address()));
                } else {
                    command.env_remove("http_proxy");
                }
                command.env("LC_ALL", "C").output().unwrap()
            };
            let text =
                format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            assert!(output.status.success(), "{arguments:?}\n{text}");
        };
        zypper(&["addrepo", "--no-gpgcheck", &base, "a"]);
        zypper(&["refresh"]);
        zypper(&["install", "--download-only", "imirror-hello"]);
        std::fs::read(find_files(dir, "imirror-hello-1.0-1.noarch.rpm").pop().expect("a package")).unwrap()
    });
}

#[test]
#[ignore = "needs root, bsdtar and pacman"]
fn pacman_downloads_through_proxy_and_mirror_urls() {
    let tree = TempDir::new().unwrap();
    let package = create_pacman_repository(tree.path());
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    assert_four_clients_share_one_download(&origin, &package, ".pkg.tar.gz", |node, as_proxy, dir| {
        let base = if as_proxy {
            format!("http://{}", origin.address())
        } else {
            format!("http://{}/{}", node.address(), origin.address())
        };
        for part in ["db", "cache", "root"] {
            std::fs::create_dir_all(dir.join(part)).unwrap();
        }
        let config = format!("[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nServer = {base}\n");
        std::fs::write(dir.join("pacman.conf"), config).unwrap();
        let mut command = Command::new("pacman");
        command.args(["-Syw", "--noconfirm", "--config"]).arg(dir.join("pacman.conf"));
        command.arg("--root").arg(dir.join("root")).arg("--dbpath").arg(dir.join("db"));
        command.arg("--cachedir").arg(dir.join("cache")).arg("imirror-hello");
        let output = {
            if as_proxy {
                command.env("http_proxy", format!("http://{}", node.address()));
            } else {
                command.env_remove("http_proxy");
            }
            command.env("LC_ALL", "C").output().unwrap()
        };
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{text}");
        std::fs::read(find_files(&dir.join("cache"), PACMAN_PACKAGE).pop().expect("a package")).unwrap()
    });
}
