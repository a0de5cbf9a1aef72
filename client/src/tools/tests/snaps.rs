use super::super::refresh::repeat_until_settings_are_stable;
use super::*;

const STATE_PATH: &str = "/var/lib/snapd/state.json";
const ENVIRONMENT_FILE_PATH: &str = "/usr/local/lib/imirror/settings/snap.env";
const OWN_DROP_IN_PATH: &str = "/etc/systemd/system/snapd.service.d/10-own.conf";

#[test]
fn snap_is_added_only_by_name_but_is_undone_with_all() {
    let machine = TestMachine::with_files(&[FAKE_SNAPD_BINARY, EMPTY_REGISTRIES_CONF]);
    for families in [&[][..], &["default"], &["all"]] {
        machine.set_up(families);
        assert!(!machine.path_exists(ENVIRONMENT_FILE_PATH));
    }
    assert!(!machine.read("/etc/systemd/system/imirror-refresh.path").contains(STATE_PATH));
    machine.set_up(&["snap"]);
    machine.undo(&["podman"]);
    assert!(machine.path_exists("/etc/systemd/system/snapd.service.d/50-imirror.conf"));
    machine.undo(&["all"]);
    machine.assert_setup_and_undo_round_trip(&["snap"], |report| {
        assert_reported(report, "snap", ReportLineKind::Drawback, "depends on the local proxy");
    });
}

#[test]
fn snapd_with_its_own_store_or_proxy_is_left_alone_even_if_it_gets_them_later() {
    for (path, text, reason) in [
        (STATE_PATH, r#"{"data":{"config":{"core":{"proxy":{"store":"id"}}}}}"#, "enterprise store"),
        (STATE_PATH, r#"{"data":{"config":{"core":{"proxy":{"https":"http://example.org"}}}}}"#, "proxy.https"),
        (STATE_PATH, "{", "cannot parse"),
        (OWN_DROP_IN_PATH, "[Service]\nEnvironment=https_proxy=http://example.org", "https_proxy"),
        (OWN_DROP_IN_PATH, "[Service]\nEnvironment=SNAPPY_FORCE_API_URL=https://example.org", "SNAPPY_FORCE_API_URL"),
        ("/var/lib/snapd/ssl/store-certs/own.pem", "", "store-certs"),
        ("/usr/local/lib/imirror/exclusions", "snap", "--exclude"),
    ] {
        let machine = TestMachine::with_files(&[FAKE_SNAPD_BINARY]);
        machine.set_up(&["snap"]);
        machine.write(path, text);
        machine.refresh();
        assert!(!machine.path_exists(ENVIRONMENT_FILE_PATH), "{reason}");
        assert_reported(&machine.set_up(&["snap"]), "snap", ReportLineKind::Refused, reason);
    }
}

#[test]
fn snapd_is_not_restarted_in_the_middle_of_a_change() {
    let machine =
        TestMachine::with_files(&[FAKE_SNAPD_BINARY, ("/proc/7/environ", ""), ("/run/imirror-settings/snap.env", "")]);
    let is_restarted = || machine.commands.take().iter().any(|line| line.contains("restart snapd"));
    machine.responses.borrow_mut().insert("systemctl show --property=MainPID snapd.service", "MainPID=7\n");
    machine.write(STATE_PATH, r#"{"changes": {"1": {"ready-time": "2026-01-01T00:00:00Z"}, "2": {}}}"#);
    assert_reported(&machine.set_up(&["snap"]), "snap", ReportLineKind::Skipped, "snap watch 2");
    assert_reported(
        &machine.with_setup_run(&[], true, |run| run.status()),
        "snap",
        ReportLineKind::Failed,
        "restarted",
    );
    assert_reported(&machine.undo(&[]), "snap", ReportLineKind::Failed, "in the middle of a change");
    assert!(!is_restarted() && machine.path_exists(PROXY_SOCKET_UNIT_PATH));
    machine.write(STATE_PATH, "{}");
    machine.set_up(&[]);
    assert!(is_restarted());
}

#[test]
fn option_that_is_set_during_a_refresh_is_not_missed() {
    let machine = TestMachine::with_files(&[FAKE_SNAPD_BINARY]);
    machine.set_up(&["snap"]);
    let inventory = machine.installed_files();
    repeat_until_settings_are_stable(&machine.machine(), &inventory, || {
        machine.refresh();
        machine.write(STATE_PATH, r#"{"data":{"config":{"core":{"proxy":{"store":"id"}}}}}"#);
    });
    assert!(!machine.path_exists(ENVIRONMENT_FILE_PATH));
}
