//! Runs the real apt and dnf with all their state in one directory.

use std::path::Path;
use std::process::Command;

use crate::{find_files, run_command};

/// Runs `apt-get update` and `apt-get download` with all state in `dir`.
pub fn apt_get(base: &str, proxy: &str, dir: &Path) -> Vec<u8> {
    apt_update(base, proxy, dir);
    apt_download(proxy, dir)
}

pub fn apt_update(base: &str, proxy: &str, dir: &Path) {
    run_command(apt_command(&format!("deb [trusted=yes arch=amd64] {base} stable main\n"), proxy, dir).arg("update"));
}

/// Downloads the test package. The package index must have been updated first.
pub fn apt_download(proxy: &str, dir: &Path) -> Vec<u8> {
    run_command(apt_through_proxy(proxy, dir).args(["download", "imirror-hello"]));
    std::fs::read(find_files(dir, "imirror-hello_1.0_all.deb").pop().expect("a package")).unwrap()
}

/// Downloads `package` and its dependencies and returns the file names. The package index must have been updated first.
pub fn apt_install(proxy: &str, dir: &Path, package: &str) -> Vec<String> {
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
pub fn apt_command(sources: &str, proxy: &str, dir: &Path) -> Command {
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

/// Builds a dnf command that downloads the test package from the repository configured by `lines`.
pub fn dnf_install(lines: &str, dir: &Path) -> Command {
    let mut command = dnf_command(lines, dir);
    command.args(["install", "--downloadonly", "imirror-hello"]);
    command
}

/// Builds a dnf command that keeps all state in `dir` and uses `lines` as its repository configuration.
pub fn dnf_command(lines: &str, dir: &Path) -> Command {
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
pub fn package_downloaded_by_dnf(dir: &Path) -> Vec<u8> {
    std::fs::read(find_files(dir, "imirror-hello-1.0-1.noarch.rpm").pop().expect("a package")).unwrap()
}
