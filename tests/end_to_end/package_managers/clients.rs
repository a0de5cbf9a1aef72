//! Tests real package managers against generated repositories, through the proxy and through the mirror path. The
//! second client must cause no package download from upstream.

use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::Origin;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use tempfile::TempDir;

pub(crate) fn run_command(command: &mut Command) -> String {
    let output = command.env_remove("http_proxy").env("LC_ALL", "C").output();
    let output = output.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}\n{text}");
    text
}

pub(crate) fn find_files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for file in std::fs::read_dir(dir).unwrap().flatten() {
            let path = file.path();
            if path.is_dir() && !path.is_symlink() {
                dirs.push(path);
            } else if path.to_string_lossy().ends_with(suffix) {
                found.push(path);
            }
        }
    }
    found
}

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

/// Creates a Debian repository in `root/repo` and returns the path of its only package.
pub(crate) fn create_deb_repository(root: &Path) -> PathBuf {
    create_deb_repository_with_version(root, "1.0")
}

pub(crate) fn create_deb_repository_with_version(root: &Path, version: &str) -> PathBuf {
    let build = root.join("build");
    std::fs::create_dir_all(build.join("DEBIAN")).unwrap();
    std::fs::create_dir_all(build.join("usr/share/hello")).unwrap();
    std::fs::create_dir_all(root.join("repo/pool")).unwrap();
    let control = format!(
        "Package: imirror-hello\nVersion: {version}\nArchitecture: all\nMaintainer: A <a@example.org>\nDescription: test\n"
    );
    std::fs::write(build.join("DEBIAN/control"), control).unwrap();
    std::fs::write(build.join("usr/share/hello/data"), pseudo_random_bytes(1, 3_000_000)).unwrap();
    let package = root.join(format!("repo/pool/imirror-hello_{version}_all.deb"));
    run_command(Command::new("dpkg-deb").args(["--root-owner-group", "-Znone", "-b"]).arg(&build).arg(&package));
    let index_script = "mkdir -p dists/stable/main/binary-amd64 && \
        apt-ftparchive packages pool > dists/stable/main/binary-amd64/Packages && \
        gzip -k dists/stable/main/binary-amd64/Packages && \
        apt-ftparchive -o APT::FTPArchive::Release::Suite=stable -o APT::FTPArchive::Release::Components=main \
          -o APT::FTPArchive::Release::Architectures=amd64 -o APT::FTPArchive::Release::Acquire-By-Hash=no \
          release dists/stable > Release.new && mv Release.new dists/stable/Release";
    run_command(Command::new("sh").args(["-c", index_script]).current_dir(root.join("repo")));
    package
}

/// Runs `apt-get update` and `apt-get download` with all state in `dir`.
pub(crate) fn apt_get(base: &str, proxy: &str, dir: &Path) -> Vec<u8> {
    apt_update(base, proxy, dir);
    apt_download(proxy, dir)
}

pub(crate) fn apt_update(base: &str, proxy: &str, dir: &Path) {
    run_command(apt_command(&format!("deb [trusted=yes arch=amd64] {base} stable main\n"), proxy, dir).arg("update"));
}

/// Downloads the test package. The package index must have been updated first.
pub(crate) fn apt_download(proxy: &str, dir: &Path) -> Vec<u8> {
    run_command(apt_through_proxy(proxy, dir).args(["download", "imirror-hello"]));
    std::fs::read(find_files(dir, "imirror-hello_1.0_all.deb").pop().expect("a package")).unwrap()
}

/// Downloads `package` and its dependencies and returns the file names. The package index must have been updated first.
pub(crate) fn apt_install(proxy: &str, dir: &Path, package: &str) -> Vec<String> {
    run_command(apt_through_proxy(proxy, dir).args([
        "--yes",
        "--allow-unauthenticated",
        "--download-only",
        "install",
        package,
    ]));
    let files = find_files(&dir.join("cache/archives"), ".deb").into_iter();
    files.map(|file| file.file_name().unwrap().to_str().unwrap().to_owned()).collect()
}

/// Builds an `apt-get` command that uses `sources` and keeps all state in `dir`.
pub(crate) fn apt_command(sources: &str, proxy: &str, dir: &Path) -> Command {
    for part in ["state/lists/partial", "cache/archives/partial", "etc/apt.conf.d", "etc/preferences.d"] {
        std::fs::create_dir_all(dir.join(part)).unwrap();
    }
    std::fs::write(dir.join("status"), "").unwrap();
    std::fs::write(dir.join("sources.list"), sources).unwrap();
    apt_through_proxy(proxy, dir)
}

fn apt_through_proxy(proxy: &str, dir: &Path) -> Command {
    let set = |key: &str, value: &str| ["-o".to_owned(), format!("{key}={value}")];
    let path = |part: &str| dir.join(part).display().to_string();
    let options = [
        set("Dir::State", &path("state")),
        set("Dir::Cache", &path("cache")),
        set("Dir::Etc", &path("etc")),
        set("Dir::Etc::sourcelist", &path("sources.list")),
        set("Dir::State::status", &path("status")),
        set("APT::Architecture", "amd64"),
        set("APT::Sandbox::User", "root"),
        set("Acquire::http::Proxy", proxy),
        set("Acquire::Languages", "none"),
    ];
    let mut command = Command::new("apt-get");
    command.current_dir(dir).args(options.concat());
    command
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

pub(crate) fn create_rpm_repository(root: &Path) -> PathBuf {
    create_rpm_repository_with_version(root, "1.0")
}

pub(crate) fn create_rpm_repository_with_version(root: &Path, version: &str) -> PathBuf {
    let spec = "Name: imirror-hello\nVersion: VERSION\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\n%description\ntest\n\
                %install\nmkdir -p %{buildroot}/usr/share/hello\ncp %{_sourcedir}/data %{buildroot}/usr/share/hello/data\n\
                %files\n/usr/share/hello/data\n";
    std::fs::create_dir_all(root.join("repo/Packages")).unwrap();
    std::fs::create_dir_all(root.join("SOURCES")).unwrap();
    std::fs::write(root.join("hello.spec"), spec.replace("VERSION", version)).unwrap();
    std::fs::write(root.join("SOURCES/data"), pseudo_random_bytes(2, 2_000_000)).unwrap();
    run_command(
        Command::new("rpmbuild")
            // The package contains only random bytes, so compressing and stripping it would waste time.
            .args(["--define", "_binary_payload w0.gzdio", "--define", "__os_install_post %{nil}"])
            .args(["-bb", "--quiet", "--define"])
            .arg(format!("_topdir {}", root.display()))
            .arg(root.join("hello.spec")),
    );
    let built = find_files(&root.join("RPMS"), ".rpm").pop().expect("a package");
    let package = root.join("repo/Packages").join(built.file_name().unwrap());
    std::fs::rename(built, &package).unwrap();
    run_command(Command::new("createrepo_c").arg("-q").arg(root.join("repo")));
    package
}

/// Builds a dnf command that downloads the test package from the repository configured by `lines`.
pub(crate) fn dnf_install(lines: &str, dir: &Path) -> Command {
    let mut command = dnf_command(lines, dir);
    command.args(["install", "--downloadonly", "imirror-hello"]);
    command
}

/// Builds a dnf command that keeps all state in `dir` and uses `lines` as its repository configuration.
pub(crate) fn dnf_command(lines: &str, dir: &Path) -> Command {
    std::fs::create_dir_all(dir.join("repos")).unwrap();
    std::fs::write(dir.join("repos/a.repo"), format!("[a]\nname=a\ngpgcheck=0\n{lines}")).unwrap();
    std::fs::write(dir.join("dnf.conf"), "[main]\n").unwrap();
    let mut command = Command::new("dnf");
    command
        .arg("-y")
        .arg("--config")
        .arg(dir.join("dnf.conf"))
        .arg("--installroot")
        .arg(dir.join("root"))
        .arg(format!("--setopt=reposdir={}", dir.join("repos").display()))
        .arg(format!("--setopt=cachedir={}", dir.join("cache").display()))
        .args(["--setopt=keepcache=1", "--setopt=fastestmirror=0", "--releasever=1", "--disableplugin=*"]);
    command
}

/// Returns the package that dnf has downloaded into `dir`.
pub(crate) fn package_downloaded_by_dnf(dir: &Path) -> Vec<u8> {
    std::fs::read(find_files(dir, "imirror-hello-1.0-1.noarch.rpm").pop().expect("a package")).unwrap()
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

/// The file name of the only package in the pacman test repository.
pub(crate) const PACMAN_PACKAGE: &str = "imirror-hello-1.0-1-any.pkg.tar.gz";

/// Creates the pacman repository `lab` in `root/repo` and returns the path of its only package.
pub(crate) fn create_pacman_repository(root: &Path) -> PathBuf {
    let repo = root.join("repo");
    std::fs::create_dir_all(root.join("pkg/usr/share/hello")).unwrap();
    std::fs::create_dir_all(root.join("db/imirror-hello-1.0-1")).unwrap();
    std::fs::create_dir_all(&repo).unwrap();
    std::fs::write(root.join("pkg/usr/share/hello/data"), pseudo_random_bytes(3, 2_000_000)).unwrap();
    let info = "pkgname = imirror-hello\npkgver = 1.0-1\npkgdesc = test\narch = any\nsize = 2000000\n";
    std::fs::write(root.join("pkg/.PKGINFO"), info).unwrap();
    let package = repo.join(PACMAN_PACKAGE);
    run_command(
        Command::new("bsdtar").arg("-czf").arg(&package).args([".PKGINFO", "usr"]).current_dir(root.join("pkg")),
    );
    let bytes = std::fs::read(&package).unwrap();
    let desc = format!(
        "%FILENAME%\n{PACMAN_PACKAGE}\n\n%NAME%\nimirror-hello\n\n%VERSION%\n1.0-1\n\n%CSIZE%\n{}\n\n%ISIZE%\n2000000\n\n%SHA256SUM%\n{}\n\n%ARCH%\nany\n\n",
        bytes.len(),
        sha256_hex(&bytes)
    );
    std::fs::write(root.join("db/imirror-hello-1.0-1/desc"), desc).unwrap();
    run_command(
        Command::new("bsdtar")
            .arg("-czf")
            .arg(repo.join("lab.db"))
            .arg("imirror-hello-1.0-1")
            .current_dir(root.join("db")),
    );
    package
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
