//! Tests the setup script's exit codes, `--check`, `--json` and `--status`.

use serde_json::{Value, json};

use super::binary::{FakeNodeServingBinary, apt_machine};
use super::*;

/// Returns the address of a node that is down: a loopback port that refuses connections for as long as the returned
/// socket exists.
fn dead_node() -> (socket2::Socket, String) {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap().to_string();
    (socket, address)
}

/// Parses the result of `--json`, which is the whole standard output, and checks its exit code.
fn parse_json_result((code, output): (i32, String)) -> Value {
    let result: Value = serde_json::from_str(output.lines().next().unwrap()).expect(&output);
    assert_eq!(result["exit_code"], code, "{output}");
    result
}

#[test]
fn check_and_json_flags_report_exactly_what_the_setup_changes() {
    let node = FakeNodeServingBinary::start_with_valid_binary();
    let machine = apt_machine();
    let run = |flags: &str| parse_json_result(node.run_setup_script(&machine, &format!("--json {flags}")));
    let outcome = |result: &Value| (result["exit_code"].as_i64().unwrap(), result["changed"].as_bool().unwrap());
    let before = machine.snapshot_files();
    let checked = run("--check");
    assert!(outcome(&checked) == (5, true) && machine.snapshot_files() == before, "{checked}");
    let first = run("");
    assert_eq!(
        (outcome(&first), &first["follows_site"], &first["node"]),
        ((0, true), &json!(true), &json!(node.address))
    );
    assert_eq!(first["files"], checked["files"]);
    assert_eq!((outcome(&run("")), outcome(&run("--check"))), ((0, false), (0, false)));
    assert_eq!(outcome(&run("--family apt")), (0, false));
    fs::remove_file(machine.path("etc/apt/apt.conf.d/0-imirror.conf")).unwrap();
    let checked = run("--check");
    assert_eq!((outcome(&checked), &checked["files"]), ((5, true), &json!(["/etc/apt/apt.conf.d/0-imirror.conf"])));
    assert_eq!(outcome(&run("--undo --check")), (5, true));
    assert_eq!((outcome(&run("--undo")), outcome(&run("--undo"))), ((0, true), (0, false)));
    let usage_error = run("--node a\"b\\");
    assert!(
        outcome(&usage_error) == (2, false) && usage_error["error"].as_str().unwrap().starts_with("--node a\"b\\: "),
        "{usage_error}"
    );
}

#[test]
fn package_manager_whose_test_fails_is_not_reported_as_changed_in_later_runs() {
    let node = FakeNodeServingBinary::start_with_valid_binary();
    let machine = apt_machine();
    machine.write("etc/pacman.conf", b"[core]\n");
    let failing_code = "\ntest_family() { family=$1 is_any_working=yes; [ $1 = apt ] || uninstall_and_report - 'pacman: broken'; }\n{ main \"$@\"; }\n";
    let script = node.script.replace("\n{ main \"$@\"; }\n", failing_code);
    let changed = |flags| parse_json_result(machine.run_script(&script, &["sh"], flags))["changed"].clone();
    assert_eq!([changed("--json"), changed("--json"), changed("--json --check")], [true, false, false]);
    assert!(!machine.path("usr/local/bin/pacman").exists());
    let (_, status) = machine.run_setup("--status");
    assert!(status.contains("Not cached: pacman: broken (at the last setup"), "{status}");
}

#[test]
fn builds_whose_test_has_failed_are_reported_until_they_are_undone() {
    let node = start_fake_node();
    let machine = apt_machine();
    assert_eq!(machine.run_setup(&format!("--node {node}")).0, 0);
    let list = "usr/local/lib/imirror/files";
    machine.write(list, format!("{}!builds - builds: broken\n", machine.read(list)).as_bytes());
    let (_, status) = machine.run_setup("--status");
    assert!(status.contains("Not cached: builds: broken (at the last setup"), "{status}");
    assert_eq!(machine.run_setup("--undo --family builds").0, 0);
    assert!(!machine.run_setup("--status").1.contains("builds: broken"));
}

#[test]
fn dead_node_does_not_replace_a_working_node_list() {
    let node = start_fake_node();
    let (_socket, dead) = dead_node();
    let machine = apt_machine();
    assert_eq!(machine.run_setup(&format!("--node {node}")).0, 0);
    let before = machine.snapshot_files();
    let (code, output) = machine.run_setup(&format!("--node {dead}"));
    assert!(code == 3 && output.contains("add --force") && machine.snapshot_files() == before, "{output}");
    assert_eq!(machine.run_setup(&format!("--node {dead} --force")).0, 0);
    assert_eq!(machine.read("usr/local/lib/imirror/nodes").trim(), dead);
    assert_eq!((machine.run_setup("--check").0, machine.run_setup("--status").0, machine.run_setup("").0), (3, 3, 0));
}

#[test]
fn undo_succeeds_on_a_machine_without_python() {
    let machine = apt_machine();
    machine.install_fake_program("python3", "#!/bin/sh\necho 'python3: not found' >&2; exit 127\n");
    assert_eq!(machine.run_with_fake_programs(&format!("--node {}", start_fake_node())).0, 0);
    assert_eq!(machine.run_with_fake_programs("--undo"), (0, "Setup removed.\n".into()));
}

#[test]
fn status_shows_the_chosen_node_why_it_was_chosen_and_each_package_manager() {
    let node = FakeNodeServingBinary::start_with_valid_binary();
    let machine = apt_machine();
    assert_eq!(machine.run_setup("--status"), (1, "imirror: imirror is not set up on this machine.\n".into()));
    assert_eq!(node.run_setup_script(&machine, "").0, 0);
    machine.write("etc/pacman.conf", b"[core]\n");
    let before = machine.snapshot_files();
    let (code, output) = machine.run_setup("--status");
    let node_line = format!("Node: {}\n  It is the nearest node.\n", node.address);
    for line in [&*node_line, "(imirror 1.0)", "apt: set up", "Not cached: pacman: it has not been set up"] {
        assert!(code == 0 && output.contains(line), "{line}: {output}");
    }
    assert_eq!(machine.snapshot_files(), before);
}

#[test]
fn setup_output_names_each_added_systemd_unit() {
    let machine = Machine::with_files(&[
        ("etc/pacman.conf", b"[core]\n"),
        ("etc/PackageKit/alpm.d/x", b""),
        ("usr/lib/systemd/system/packagekit.service", b""),
    ]);
    let (_, output) = machine.run_setup(&format!("--node {}", start_fake_node()));
    for line in ["Added: drop-in for packagekit.service\n", "Added: systemd unit imirror-pacman.service\n"] {
        assert!(output.contains(line), "{output}");
    }
}
