//! Builds packages and repositories on disk that real package managers accept. [`crate::metadata`] is enough for a test
//! that sends the requests itself.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::metadata::http_date;
use crate::origin::Origin;
use crate::signing_key::SigningKey;
use crate::{find_files, pseudo_random_bytes, run_command, sha256_hex};

/// Creates a Debian repository in `root/repo` and returns the path of its only package.
pub fn create_deb_repository(root: &Path) -> PathBuf {
    create_deb_repository_with_version(root, "1.0")
}

pub fn create_deb_repository_with_version(root: &Path, version: &str) -> PathBuf {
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
    index_deb_repository(&root.join("repo"));
    package
}

/// Writes the metadata for the packages in `root/pool`.
pub fn index_deb_repository(root: &Path) {
    let index_script = "mkdir -p dists/stable/main/binary-amd64 && \
        apt-ftparchive packages pool > dists/stable/main/binary-amd64/Packages && \
        gzip -k dists/stable/main/binary-amd64/Packages && \
        apt-ftparchive -o APT::FTPArchive::Release::Suite=stable -o APT::FTPArchive::Release::Components=main \
          -o APT::FTPArchive::Release::Architectures=amd64 -o APT::FTPArchive::Release::Acquire-By-Hash=no \
          release dists/stable > Release.new && mv Release.new dists/stable/Release";
    run_command(Command::new("sh").args(["-c", index_script]).current_dir(root));
}

/// Creates a Debian repository in `tree`, signed by `key.gpg` there. Clients would bypass the cache for an unsigned
/// HTTPS repository, because nothing would protect its files on the plain HTTP connection to the node.
pub fn signed_deb_repository(tree: &Path) -> PathBuf {
    let package = create_deb_repository(tree);
    let key = SigningKey::new();
    let dir = tree.join("repo/dists/stable");
    let release = std::fs::read_to_string(dir.join("Release")).unwrap();
    std::fs::write(dir.join("InRelease"), key.clear_sign(&release)).unwrap();
    std::fs::copy(key.public_key_path(), tree.join("key.gpg")).unwrap();
    package
}

/// A package's name, version and dependencies.
pub type PackageSpec<'p> = (&'p str, u8, &'p str);

/// Returns the text of a Debian package's control file.
pub fn control_fields((name, version, depends): &PackageSpec<'_>) -> String {
    let depends = if depends.is_empty() { String::new() } else { format!("Depends: {depends}\n") };
    format!(
        "Package: {name}\nVersion: {version}\nArchitecture: amd64\nMaintainer: A <a@example.org>\n{depends}\
         Description: test\n"
    )
}

/// Adds `packages` to the Debian repository at `root`, and dates its metadata `day` November 2025.
pub fn publish_debs(root: &Path, day: u8, packages: &[PackageSpec<'_>]) {
    std::fs::create_dir_all(root.join("pool")).unwrap();
    for package @ (name, version, _) in packages {
        let build = tempfile::tempdir().unwrap();
        let file = root.join(format!("pool/{name}_{version}_amd64.deb"));
        std::fs::create_dir(build.path().join("DEBIAN")).unwrap();
        std::fs::write(build.path().join("DEBIAN/control"), control_fields(package)).unwrap();
        if !file.exists() {
            run_command(
                Command::new("dpkg-deb").args(["--root-owner-group", "-Znone", "-b"]).arg(build.path()).arg(file),
            );
        }
    }
    let script = format!(
        "mkdir -p dists/stable/main/binary-amd64 && rm -f dists/stable/Release && \
         apt-ftparchive packages pool > dists/stable/main/binary-amd64/Packages && \
         apt-ftparchive -o APT::FTPArchive::Release::Suite=stable -o APT::FTPArchive::Release::Components=main \
             -o APT::FTPArchive::Release::Architectures=amd64 -o APT::FTPArchive::Release::Date=\"$(date -uR -d 2025-11-{day})\" \
             release dists/stable > Release && mv Release dists/stable/Release"
    );
    run_command(Command::new("sh").args(["-c", &script]).current_dir(root));
}

/// Serves the files under `root` with a modification date of `day` November 2025.
pub fn serve_with_date(origin: &Origin, root: &Path, day: u8) {
    origin.serve_directory(root);
    let date = format!("{} GMT", http_date(day));
    for file in find_files(root, "") {
        let path = format!("/{}", file.strip_prefix(root).unwrap().display());
        origin.put(&path, origin.page(&path).with_last_modified(&date));
    }
}

pub fn create_rpm_repository(root: &Path) -> PathBuf {
    create_rpm_repository_with_version(root, "1.0")
}

pub fn create_rpm_repository_with_version(root: &Path, version: &str) -> PathBuf {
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

/// The file name of the only package in the pacman test repository.
pub const PACMAN_PACKAGE: &str = "imirror-hello-1.0-1-any.pkg.tar.gz";

/// Creates the pacman repository `lab` in `root/repo` and returns the path of its only package.
pub fn create_pacman_repository(root: &Path) -> PathBuf {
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

/// A Python script that builds a wheel with one data file, and prints the digest-based directory in which PyPI would
/// store that wheel.
const WHEEL_BUILD_SCRIPT: &str = "
import hashlib, sys, zipfile
name, data, target = sys.argv[1], open(sys.argv[2], 'rb').read(), sys.argv[3]
info = f'{name}-1.0.dist-info'
with zipfile.ZipFile(target, 'w') as wheel:
    wheel.writestr(f'{name}/data', data)
    wheel.writestr(f'{info}/METADATA', f'Metadata-Version: 2.1\\nName: {name}\\nVersion: 1.0\\n')
    wheel.writestr(f'{info}/WHEEL', 'Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n')
    wheel.writestr(f'{info}/RECORD', '')
digest = hashlib.blake2b(open(target, 'rb').read(), digest_size=32).hexdigest()
print(f'{digest[:2]}/{digest[2:4]}/{digest[4:]}', end='')
";

/// Returns a wheel and its path on the index.
pub fn build_wheel(name: &str) -> (Vec<u8>, String) {
    build_wheel_with_data(name, &pseudo_random_bytes(1, 400_000))
}

pub fn build_wheel_with_data(name: &str, content: &[u8]) -> (Vec<u8>, String) {
    let dir = TempDir::new().unwrap();
    let data = dir.path().join("data");
    let target = dir.path().join("wheel");
    std::fs::write(&data, content).unwrap();
    let output =
        Command::new("python3").args(["-c", WHEEL_BUILD_SCRIPT, name]).args([&data, &target]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (std::fs::read(target).unwrap(), String::from_utf8(output.stdout).unwrap())
}
