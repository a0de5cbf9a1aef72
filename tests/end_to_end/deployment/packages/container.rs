//! Tests the container instructions in `docs/install.md`: build, run, join a site, replace and remove. Podman runs on
//! a temporary machine, and its storage is deleted with that machine.
//!
//! Nothing is downloaded. The base images are built from this machine's packages. A release build would need ten
//! minutes and network access, so a stub compiler checks that all source files are present and then supplies the binary
//! under test.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::binary::{build_outputs, linked_packages};
use imirror_tests::http::Connection;
use imirror_tests::machine::Machine;
use imirror_tests::node::imirror_binary;
use imirror_tests::origin::{Misbehaviour, Page};
use imirror_tests::packaging::documented_commands;
use imirror_tests::source_tree::source_tree_path;
use imirror_tests::{pseudo_random_bytes, run_command};

use crate::deployment::package_fixture::{
    PackageFixture, ROOT_FILESYSTEM_BUILD_SCRIPT, assert_third_party_licences, debian_family,
};

/// Configures podman, and creates a minimal system in `/tmp/bases/debian`, using [`ROOT_FILESYSTEM_BUILD_SCRIPT`].
/// Separate cgroups and a build network are not under test, and are not permitted everywhere.
const MINIMAL_SYSTEM_SCRIPT: &str = r#"
mkdir -p /var/lib/containers /etc/containers /tmp/bases
mount -t tmpfs -o mode=755 tmpfs /var/lib/containers
cat > /etc/containers/containers.conf <<'END'
[containers]
cgroups = "disabled"
log_driver = "journald"
[engine]
env = ["BUILDAH_ISOLATION=chroot"]
END
cd /tmp/bases
system debian apt
"#;

/// A script that runs after [`MINIMAL_SYSTEM_SCRIPT`] and builds two base images. The image `$DEBIAN` has apt and a
/// repository with the packages needed for CA certificates. The image `$RUST` also has the tools in `/mnt/rust`.
const BASE_IMAGES_SCRIPT: &str = r#"
mkdir -p debian/srv/repository
for package in $(closure ca-certificates | grep -vxF -f base); do
  unpack package "$package"
  mkdir package/DEBIAN
  dpkg-query -s "$package" | sed '/^Status:/d;/^Conffiles:/,/^[^ ]/{/^Conffiles:/d;/^ /d}' > package/DEBIAN/control
  for part in preinst postinst config templates triggers; do
    [ ! -e "/var/lib/dpkg/info/$package.$part" ] || cp "/var/lib/dpkg/info/$package.$part" "package/DEBIAN/$part"
  done
  dpkg-deb --root-owner-group -Znone -b package "debian/srv/repository/$package.deb"
  rm -r package
done
(cd debian/srv/repository; apt-ftparchive packages . > Packages)
echo 'deb [trusted=yes] file:/srv/repository ./' > debian/etc/apt/sources.list
tar -C debian -c . | podman import --quiet - "$DEBIAN"

unpack rust $(closure binutils | grep -vxF -f base)
mkdir -p rust/usr/local
cp -r /mnt/rust rust/usr/local/bin
printf 'FROM %s\nCOPY rust /\n' "$DEBIAN" | podman build --quiet --tag "$RUST" --file - .
rm -r /tmp/bases
"#;

/// A stub that replaces `cargo` in the container build.
const FAKE_CARGO_SCRIPT: &str = r#"#!/bin/sh -e
[ "$PWD: cargo $*" = "/source: cargo build --profile dist --locked -p imirror" ]
cargo-itself metadata --locked --offline --no-deps > /dev/null
xargs ls < /usr/local/bin/made-of > /dev/null
mkdir -p target/dist
cp /usr/local/bin/program target/dist/imirror
"#;

/// Returns the base images that the Containerfile names.
fn base_images() -> [String; 2] {
    let text = std::fs::read_to_string(source_tree_path("deploy/container/Containerfile")).unwrap();
    let found: Vec<String> = text.lines().filter_map(|line| line.strip_prefix("FROM ")).map(str::to_owned).collect();
    let [rust, debian] = found.try_into().expect("a build stage and a runtime stage");
    [rust.strip_suffix(" AS build").expect("the first stage is the build stage").to_owned(), debian]
}

/// Returns the source files of the binary, according to the compiler's dependency files.
fn source_files_of_binary() -> Vec<PathBuf> {
    let binary = imirror_binary();
    let profile = binary.parent().unwrap();
    let outputs = linked_packages(profile).flat_map(|package| build_outputs(profile, &package));
    let dependency_files = outputs.filter(|path| path.extension().is_some_and(|extension| extension == "d"));
    let dependencies: String = dependency_files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
    // Dependency files from earlier builds can list files that no longer exist.
    let is_source =
        |file: &&str| !file.ends_with(':') && Path::new(file).is_relative() && source_tree_path(file).is_file();
    let files: BTreeSet<PathBuf> = dependencies.split_whitespace().filter(is_source).map(PathBuf::from).collect();
    assert!(files.iter().any(|file| file.ends_with("node/src/main.rs")), "{files:?}");
    files.into_iter().collect()
}

/// Copies the source tree and the inputs for the base images to the machine.
fn copy_build_inputs(machine: &Machine) {
    let rust = machine.shared_dir().join("rust");
    std::fs::create_dir(&rust).unwrap();
    let files: String = source_files_of_binary().iter().map(|file| format!("{}\n", file.display())).collect();
    std::fs::write(rust.join("made-of"), files).unwrap();
    std::fs::write(rust.join("cargo"), FAKE_CARGO_SCRIPT).unwrap();
    run_command(Command::new("chmod").arg("755").arg(rust.join("cargo")));
    std::fs::copy(env!("CARGO"), rust.join("cargo-itself")).unwrap();
    std::fs::copy(imirror_binary(), rust.join("program")).unwrap();
    let copy = "mkdir \"$1\"; tar -c --exclude=./target --exclude=./.git . | tar -x -C \"$1\"";
    run_command(
        Command::new("sh")
            .args(["-ec", copy, "sh"])
            .arg(machine.shared_dir().join("source"))
            .current_dir(source_tree_path("")),
    );
    let [rust, debian] = base_images();
    machine.shell(&format!(
        "DEBIAN={debian} RUST={rust}\n{ROOT_FILESYSTEM_BUILD_SCRIPT}\n{MINIMAL_SYSTEM_SCRIPT}\n{BASE_IMAGES_SCRIPT}"
    ));
}

fn podman_inspect(machine: &Machine, kind: &str) -> serde_json::Value {
    let output = machine.shell(&format!("podman {kind} inspect imirror"));
    serde_json::from_str::<serde_json::Value>(&output).unwrap()[0].take()
}

/// Starts a download and reads its first `part` bytes.
fn begin_download(fixture: &PackageFixture, path: &str, part: usize) -> Connection {
    let stream = fixture.machine.host().connect(fixture.node_address().parse().unwrap()).unwrap();
    let mut connection = Connection::from_stream(stream);
    let url = fixture.origin.url(path);
    let host = fixture.origin.address();
    connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    assert_eq!(connection.read_head().expect("a response").0, 200);
    assert_eq!(connection.read(part).len(), part);
    connection
}

/// Stops the container while one client waits for upstream and another has stopped reading.
fn assert_graceful_stop(fixture: &PackageFixture, stop: &str) {
    let machine = &fixture.machine;
    let origin = &fixture.origin;
    let stalled_body = pseudo_random_bytes(3, 3_000_000);
    origin.put(
        "/waits-1-1.noarch.rpm",
        Page::new(stalled_body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)),
    );
    origin.put("/deaf-1-1.noarch.rpm", Page::new(pseudo_random_bytes(4, 30_000_000)));
    let _idle_client = begin_download(fixture, "/deaf-1-1.noarch.rpm", 1);
    let mut waiting = begin_download(fixture, "/waits-1-1.noarch.rpm", 500_000);
    let stop_count = || machine.shell("podman logs imirror 2>&1").matches("stopping").count();
    let before = stop_count();
    std::thread::scope(|scope| {
        let stopped = scope.spawn(|| machine.shell(stop));
        machine.wait_for("it is told to stop", || stop_count() > before);
        origin.release_stalled_responses();
        assert!(waiting.read(2_500_000) == stalled_body[500_000..]);
        stopped.join().unwrap();
    });
    assert_eq!(podman_inspect(machine, "container")["State"]["ExitCode"], 0, "the node exits cleanly");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn container_image_builds_and_runs() {
    let [build, start, status, join, stop, remove, purge] = documented_commands("Container");
    let mut fixture = PackageFixture::new(debian_family());
    fixture.program = "podman exec imirror imirror";
    let machine = &fixture.machine;
    copy_build_inputs(machine);
    machine.shell(&format!("cd source; {build}"));
    let image = podman_inspect(machine, "image");
    let config = &image["Config"];
    assert_eq!((&config["User"], &config["StopSignal"]), (&"imirror".into(), &"SIGTERM".into()));
    assert_eq!(image["Healthcheck"]["Test"], serde_json::json!(["CMD", "imirror", "status"]));
    assert_eq!(config["ExposedPorts"], serde_json::json!({ "3142/tcp": {}, "3142/udp": {} }));

    let start_and_wait = || {
        machine.shell(&start);
        machine.wait_for("it is up", || machine.shell_succeeds(&status));
    };
    start_and_wait();
    let container = podman_inspect(machine, "container");
    let process = format!("cd /proc/{}; stat -c %u .; grep CapEff: status", container["State"]["Pid"]);
    assert_eq!(machine.shell(&process), "3142\nCapEff:\t0000000000000000\n");
    let stat_command = "podman exec imirror stat -c '%U:%G %a' /var/lib/imirror/token /var/lib/imirror/node.key /run/imirror/control.sock";
    assert_eq!(machine.shell(stat_command), "imirror:imirror 600\nimirror:imirror 600\nimirror:imirror 600\n");
    machine.shell("podman exec imirror test -s /etc/ssl/certs/ca-certificates.crt -a -x /usr/bin/gpgv");
    assert_third_party_licences(
        &machine.shell("podman exec imirror cat /usr/share/doc/imirror/THIRD-PARTY-LICENSES.txt"),
    );
    fixture.download_test_package();

    let site = fixture.first_node_site_info();
    let before = fixture.status();
    assert_ne!(before["site"]["id"], site["id"]);
    machine.shell(&join.replace("im1…", site["token"].as_str().unwrap()));
    machine.wait_for("it is up again", || machine.shell_succeeds(&status));
    assert_eq!(fixture.status()["site"]["id"], site["id"]);
    fixture.wait_until_joined();
    let response = fixture.first.get(&fixture.origin.url("/pool/imirror-hello_1.0_all.deb"));
    assert_eq!((response.status, response.body.len()), (200, fixture.package_bytes));
    // Podman runs the health check on a timer.
    machine
        .wait_for("it is healthy", || podman_inspect(machine, "container")["State"]["Health"]["Status"] == "healthy");

    assert_graceful_stop(&fixture, &stop);
    machine.shell(&remove);
    start_and_wait();
    let after = fixture.status();
    assert_eq!(
        (&after["node"]["id"], &after["site"]["id"]),
        (&before["node"]["id"], &site["id"]),
        "the node keeps its identity"
    );
    fixture.wait_until_joined();
    fixture.download_test_package();
    machine.shell(&format!("{stop}\n{remove}\n{purge}"));
    assert_eq!(
        machine.shell("podman ps --all --quiet; podman volume ls --quiet"),
        "",
        "no container or volume remains"
    );
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn image_build_uses_the_cache_and_keeps_no_trace_of_it() {
    let mut fixture = PackageFixture::new(debian_family());
    let machine = &fixture.machine;
    let node = fixture.first.address();
    let pin = fixture.first.insert_pin("sha256//PIN");
    run_command(Command::new("cp").arg("-r").arg(source_tree_path("deploy/container-build")).arg(machine.shared_dir()));
    machine.shell(&format!(
        "{ROOT_FILESYSTEM_BUILD_SCRIPT}\n{MINIMAL_SYSTEM_SCRIPT}
         unpack debian $(closure curl); echo 'deb [trusted=yes] {} stable main' > debian/etc/apt/sources.list
         tar -C debian -c . | podman import --quiet - buildpack-deps:bookworm-curl
         cd /mnt/container-build; sed -i 's/ hello/ imirror-hello/' Containerfile; echo {node} {pin} > node.txt",
        fixture.origin.url("")
    ));
    let build = "cd container-build; podman build --no-cache --tag built --secret id=package-cache,src=node.txt . 2>&1";
    let output = machine.shell(build);
    assert!(
        fixture.first.status()["traffic"]["bytes_to_clients"].as_u64().unwrap() >= fixture.package_bytes as u64,
        "{output}"
    );
    let traces = machine.shell(&format!(
        "podman history --no-trunc built | grep -F {node} || true
         cd \"$(podman image mount built)\"; test -f usr/share/hello/data
         find . ! -name '*imirror-hello*' '(' -name '*imirror*' -o -name '*-cache' -path './run/*' -o -path './tmp/*' ')'
         grep -rlF {node} etc var usr/local || true"
    ));
    assert_eq!(traces, "");
    fixture.first.stop();
    assert!(fixture.machine.shell(build).contains("packages are downloaded from upstream"));
}

#[test]
fn container_is_built_with_the_required_rust_version() {
    let manifest = std::fs::read_to_string(source_tree_path("Cargo.toml")).unwrap();
    let rust = manifest.lines().find_map(|line| line.strip_prefix("rust-version = ")).unwrap().trim_matches('"');
    // The binary must run on the same Debian release on which it was linked.
    assert_eq!(base_images(), [format!("rust:{rust}-slim-bookworm"), "debian:bookworm-slim".to_owned()]);
}
