//! Tests that one command turns an empty machine into a node, and that `imirror uninstall` removes it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

use imirror_tests::machine::Machine;
use imirror_tests::netns::Lan;
use imirror_tests::node::imirror_binary;
use imirror_tests::origin::{Misbehaviour, Page};
use imirror_tests::packaging::documented_commands;
use imirror_tests::terminal::Terminal;
use imirror_tests::{run_command, sha256_hex};

use super::package_fixture::{PackageFixture, ROOT_FILESYSTEM_BUILD_SCRIPT, debian_family};
use super::publisher::{EXAMPLE_URL, Publisher};

/// Returns the install command that the first node prints.
fn install_command(fixture: &PackageFixture) -> String {
    fixture.first_node_site_info()["install"].as_str().expect("the node is running").to_owned()
}

/// Returns a set that changes if an installation adds or removes a user or a file. Other services write to `/var` too.
/// systemd leaves `/tmp/namespace-dev-*` behind if a service is stopped while its sandbox is being set up.
fn users_and_files(machine: &Machine) -> BTreeSet<String> {
    let found = machine.shell(
        "find /etc /tmp -xdev ! -path '/tmp/systemd-private-*' ! -path '/tmp/namespace-dev-*' \\
              ! -path '/etc/*-' ! -path '/etc/netns*'
         cat /etc/passwd /etc/group",
    );
    // Listing all of these two directories would take seconds.
    let is_relevant =
        |path: &String| path.starts_with("/usr/") || path.starts_with("/var/") && path.contains("imirror");
    found.lines().map(str::to_owned).chain(machine.added_and_removed_paths().into_iter().filter(is_relevant)).collect()
}

/// Returns the paths that were added or removed since `before`.
fn changed_files(machine: &Machine, before: &BTreeSet<String>) -> Vec<String> {
    users_and_files(machine).symmetric_difference(before).cloned().collect()
}

/// Asserts that `line` fails with a message containing `expected_message` and leaves no files behind.
fn assert_refused(machine: &Machine, line: &str, expected_message: &str) {
    let before = users_and_files(machine);
    let output = machine.command(line).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains(expected_message), "{line}\n{message}");
    assert_eq!(changed_files(machine, &before), [""; 0], "{message}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn one_command_turns_an_empty_machine_into_a_node() {
    let fixture = PackageFixture::new(debian_family());
    let machine = &fixture.machine;
    let line = install_command(&fixture);
    let before = users_and_files(machine);
    let output = machine.shell(&line);
    let page = format!("http://{}/-/", fixture.node_address());
    assert!(
        output.contains(fixture.first_node_site_info()["id"].as_str().unwrap()) && output.contains(&page),
        "{output}"
    );
    assert_eq!(machine.shell("systemctl is-active imirror; systemctl is-enabled imirror"), "active\nenabled\n");
    fixture.assert_installed();
    assert!(changed_files(machine, &before).contains(&"/usr/bin/imirror".into()));
    fixture.assert_requires_root();
    fixture.wait_until_joined();
    machine.shell("imirror uninstall");
    assert_eq!(changed_files(machine, &before), [""; 0], "no files remain");

    machine.shell(&line);
    fixture.download_test_package();
    // The status counts an object only after it has been synced to disk and written to the index.
    let files_on_disk = || machine.shell("find /var/cache/imirror/objects -type f ! -name '*.*'").lines().count();
    machine.wait_for("all cached files are counted", || fixture.status()["cache"]["objects"] == files_on_disk());
    let first = fixture.status();
    let pid = || machine.shell("systemctl show -P MainPID imirror");
    fixture.wait_until_joined();
    let running = pid();
    let output = machine.shell(&line);
    assert!(output.contains("it was not restarted") && pid() == running, "{output}");
    // Simulate an installed binary of a different version.
    machine.shell("cp /usr/bin/imirror other; echo >> other; mv other /usr/bin/imirror; systemctl restart imirror");
    machine.shell(&line);
    let assert_upgraded = || {
        assert!(std::fs::read(machine.path("/usr/bin/imirror")).unwrap() == std::fs::read(imirror_binary()).unwrap());
        let current = fixture.status();
        for pointer in ["/node/id", "/site/id", "/cache/objects"] {
            assert_eq!(current.pointer(pointer), first.pointer(pointer), "{pointer}");
        }
        fixture.wait_until_joined();
    };
    assert_upgraded();
    machine.shell("imirror uninstall --keep");
    assert!(!machine.path("/usr/bin/imirror").exists() && !machine.shell_succeeds("systemctl is-active imirror"));
    machine.shell(&line);
    assert_upgraded();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn install_command_reports_an_incompatible_machine() {
    let fixture = PackageFixture::new(debian_family());
    let machine = &fixture.machine;
    let line = install_command(&fixture);
    std::fs::write(machine.shared_dir().join("line"), &line).unwrap();
    assert_refused(machine, "setarch i686 sh line", "this machine is i686");
    // A 32-bit system cannot run a 64-bit binary, even with a 64-bit kernel.
    machine.shell("mkdir 32-bit; printf '#!/bin/sh\\necho 32\\n' > 32-bit/getconf; chmod +x 32-bit/getconf");
    assert_refused(machine, "PATH=/mnt/32-bit:$PATH sh line", "this machine is i686");
    assert_refused(machine, &line.replace("/install", "/other"), "cannot fetch");
    let script = machine.shell(&format!("curl -fsS http://{}/-/program/install", fixture.first.address()));
    std::fs::write(machine.shared_dir().join("script"), &script).unwrap();
    machine.shell("rm -f /usr/bin/sudo");
    assert_refused(machine, "setpriv --reuid 65534 --clear-groups sh script", "the installation requires root");
    assert_refused(
        machine,
        &line.replace(&sha256_hex(script.as_bytes()), &"0".repeat(64)),
        "a new command from imirror site show",
    );

    // Make the test server offer a binary that requires a newer C library than the machine has.
    let newer = Command::new("sed").arg("s/GLIBC_2\\.34/GLIBC_9.99/g").arg(imirror_binary()).output().unwrap().stdout;
    let script = script.replace(&fixture.first.address(), fixture.origin.address());
    let path = format!("/-/program/imirror-{}", machine.shell("uname -m").trim());
    // Release hosting often redirects to a storage server.
    fixture
        .origin
        .put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(fixture.origin.url("/storage"))));
    fixture.origin.put("/storage", Page::new(newer.clone()));
    let digest = sha256_hex(&std::fs::read(imirror_binary()).unwrap());
    for (script, expected_message) in [
        (&script, "Download the script again"),
        (&script.replace(&digest, &sha256_hex(&newer)), "needs a newer C library"),
    ] {
        std::fs::write(machine.shared_dir().join("script"), script).unwrap();
        assert_refused(machine, "sh script", expected_message);
    }
}

/// A user who ran the binary manually before installing it keeps the cache and the site.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn installed_service_keeps_the_cache_and_site_of_a_manually_started_node() {
    let fixture = PackageFixture::new(debian_family());
    let machine = &fixture.machine;
    std::fs::copy(imirror_binary(), machine.shared_dir().join("imirror")).unwrap();
    fixture.origin.put("/a_1.deb", Page::new(vec![1; 100_000]));
    machine.shell("useradd --create-home --home-dir /srv/ann ann");
    let as_ann = "setpriv --reuid ann --regid ann --init-groups env HOME=/srv/ann";
    let run_manually = |prefix: &str| {
        machine.shell(&format!(
            "{prefix} ./imirror run > /dev/null 2>&1 & until {prefix} ./imirror status; do :; done 2> /dev/null"
        ));
        let fetch = format!(
            "curl -fsSo /dev/null --proxy http://{} {}",
            fixture.node_address(),
            fixture.origin.url("/a_1.deb")
        );
        machine.shell(&fetch);
        let status = || {
            let output = machine.shell(&format!("{prefix} ./imirror status --json"));
            serde_json::from_str::<serde_json::Value>(&output).unwrap()
        };
        machine.wait_for("it is stored", || status()["cache"]["objects"] == 1);
        status()
    };
    let assert_same_node = |manual_status: &serde_json::Value| {
        assert_eq!(machine.shell("systemctl is-active imirror"), "active\n");
        let current = fixture.status();
        for pointer in ["/node/id", "/site/id", "/cache/objects"] {
            assert_eq!(current.pointer(pointer), manual_status.pointer(pointer), "{pointer}");
        }
        assert_eq!(machine.shell("find /var/lib/imirror /var/cache/imirror ! -user imirror"), "");
    };

    // A node that root starts manually already uses the service's state and cache directories.
    let manual_status = run_manually("");
    machine.shell("./imirror install");
    assert_same_node(&manual_status);
    machine.shell("imirror uninstall");

    let manual_status = run_manually(as_ann);
    let token = fixture.first_node_site_info()["token"].as_str().unwrap().to_owned();
    for subcommand in ["status", "site show", &format!("join {token}")] {
        let result = machine.command(&format!("SUDO_USER=ann ./imirror {subcommand}")).output().unwrap();
        let output = String::from_utf8_lossy(&result.stderr);
        assert!(!result.status.success() && output.contains("running as user ann"), "{subcommand}: {output}");
    }
    // Without a terminal, the installer cannot prompt, so it prints the command to run.
    let result = machine.command("SUDO_USER=ann setsid --wait ./imirror install").output().unwrap();
    let output = String::from_utf8_lossy(&result.stderr).into_owned();
    assert!(
        !result.status.success() && output.trim_end().ends_with("sudo ./imirror install --take-over ann"),
        "{output}"
    );
    // A failed installation restores the previous state.
    let broken = "/etc/systemd/system/imirror.service.d";
    machine.shell(&format!("mkdir -p {broken}; printf '[Service]\\nExecStartPre=/bin/false\\n' > {broken}/no.conf"));
    assert!(!machine.shell_succeeds("./imirror install --take-over ann"));
    machine.shell(&format!("rm -r {broken}; test ! -e /var/lib/imirror"));
    assert_eq!(machine.shell("find /srv/ann/.local/state/imirror /srv/ann/.cache/imirror ! -user ann"), "");

    let mut terminal = Terminal::start(&machine.command("SUDO_USER=ann ./imirror install"), 120, 40);
    terminal.wait_for("Should the service take over its cache and site? [Y/n]");
    terminal.press_keys("\r");
    assert_eq!(terminal.wait_for_exit(), Some(0), "{}", terminal.screen_text());
    assert_same_node(&manual_status);
    machine.shell("test ! -e /srv/ann/.cache/imirror -a ! -e /srv/ann/.local/state/imirror");
}

/// Builds a release with `deploy/release`, publishes its files on the origin, and returns their base URL.
fn build_and_publish_release(fixture: &PackageFixture) -> String {
    let publisher = Publisher::new(fixture.origin.url("/dist"));
    let output = publisher.publish(&fixture.origin, &["--program", publisher.arm_stand_in().to_str().unwrap()]);
    assert!(output.lines().any(|line| line.starts_with("imirror-x86_64 ") && line.contains("MB")), "{output}");
    // The amd64 node package must also contain the ARM binary, and must have no file in common with the client package.
    let listings =
        "for deb in imirror_*_amd64.deb imirror-client_*_amd64.deb; do dpkg-deb --fsys-tarfile $deb | tar -t; done";
    let files = run_command(Command::new("sh").args(["-ec", listings]).current_dir(publisher.dist()));
    let files: Vec<&str> = files.lines().filter(|path| !path.ends_with('/')).collect();
    assert!(files.contains(&"./usr/lib/imirror/imirror-aarch64") && files.contains(&"./usr/sbin/imirror-setup"));
    assert_eq!(BTreeSet::from_iter(&files).len(), files.len(), "{files:?}");
    publisher.url
}

/// Tests freshly installed systems. One system is built from this machine's packages. The variable `SYSTEMS` can name
/// the root directories of further systems, which need systemd, curl and busybox.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn install_script_of_a_release_turns_a_fresh_system_into_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let build_script = format!("{ROOT_FILESYSTEM_BUILD_SCRIPT}\nsystem fresh apt busybox curl systemd");
    run_command(Command::new("sh").args(["-ec", &build_script]).current_dir(&dir));
    let systems = std::env::var_os("SYSTEMS").unwrap_or_default();
    let others = std::env::split_paths(&systems).filter(|root| root.is_dir());
    let [line, _, _] = documented_commands("Without a repository");
    for root in others.chain([dir.path().join("fresh")]) {
        let fixture = PackageFixture::with_root_filesystem(&root, debian_family());
        let machine = &fixture.machine;
        let url = build_and_publish_release(&fixture);
        let line = line.replace(EXAMPLE_URL, &url);
        let assert_installs_node = |line: &str| {
            let output = machine.shell(line);
            assert!(output.contains("is installed and running as a service"), "{}: {output}", root.display());
            assert!(output.contains("/-/?key="), "{output}");
            assert_eq!(machine.shell("systemctl is-active imirror; systemctl is-enabled imirror"), "active\nenabled\n");
        };
        assert_installs_node(&line);
        assert_eq!(fixture.origin.body_bytes_sent("/imirror-x86_64"), 0, "the compressed binary is enough");
        fixture.download_test_package();
        let serves_other =
            "sum=$(curl -fsS http://localhost:3142/-/program/imirror-aarch64 | sha256sum | cut -d ' ' -f 1)
            curl -fsS http://localhost:3142/-/setup.sh | grep -c \"^$sum aarch64'\"";
        machine.shell(serves_other);
        // Repeat the test on a system without curl and user management tools.
        let removed = machine.shell("rm -f /usr/bin/curl /usr/sbin/userdel; imirror uninstall");
        assert!(
            removed.starts_with("imirror was removed") && removed.contains("The user `imirror` remains"),
            "{removed}"
        );
        machine.shell("ln -sf $(command -v busybox) /usr/bin/wget");
        assert_installs_node(&line.replace("curl -fsSL", "wget -qO-"));
    }
}

/// The second node can run an older distribution than the first node, from which it gets the binary.
#[test]
fn binary_runs_with_an_older_c_library() {
    let output = run_command(Command::new("readelf").args(["--version-info", "--wide"]).arg(imirror_binary()));
    let versions =
        output.split("Name: GLIBC_2.").skip(1).filter_map(|rest| rest.split([' ', '.']).next()?.parse().ok());
    let newest: u32 = versions.max().expect("the binary is linked with the C library");
    assert!(newest <= 34, "2.{newest}: see .cargo/config.toml");
}

/// Runs `imirror install` directly, as the install script does after it has downloaded the binary.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn failed_or_refused_installation_leaves_no_files_behind() {
    let lan = Lan::new(1);
    let machine = &Machine::start(lan.host(0), "second");
    std::fs::copy(imirror_binary(), machine.shared_dir().join("imirror")).unwrap();
    let install = "./imirror install";
    assert_refused(
        machine,
        "unshare --mount sh -c 'mount -t tmpfs tmpfs /run; ./imirror install'",
        "systemd is not running",
    );
    let image = "unshare --mount sh -c 'mount --bind /usr /usr; mount -o remount,bind,ro /usr; ./imirror install'";
    assert_refused(machine, image, "/usr is read-only");
    assert_refused(machine, "echo im2 | ./imirror install --join -", "imirror site show");
    assert_refused(machine, "setpriv --reuid 65534 --clear-groups ./imirror install", "sudo");
    assert_refused(machine, "./imirror uninstall", "is not installed");
    {
        let _other =
            machine.host().run_in_network_namespace(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 3142)).unwrap());
        assert_refused(machine, install, "3142");
    }
    machine.shell("useradd --home-dir /srv/person imirror");
    assert_refused(machine, install, "a user `imirror`");
    machine.shell(
        "userdel imirror
         mkdir -p /etc/systemd/system/imirror.service.d
         printf '[Service]\nExecStartPre=/bin/false\n' > /etc/systemd/system/imirror.service.d/no.conf",
    );
    assert_refused(machine, install, "failed to start");
}
