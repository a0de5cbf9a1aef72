use super::*;

const PIP_CONFIG_LINK: &str = "/etc/xdg/pip/pip.conf";
const GENERATED_PIP_CONF_PATH: &str = "/usr/local/lib/imirror/settings/pip.conf";

#[test]
fn pip_is_set_up_only_on_request_and_stays_set_up_in_later_runs() {
    let machine = TestMachine::with_files(&[FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE]);
    assert_reported(&machine.set_up(&[]), "pip", ReportLineKind::Found, "yes");
    assert!(!machine.path_exists(PIP_CONFIG_LINK) && !machine.path_exists(PROXY_SOCKET_UNIT_PATH));
    assert_reported(&machine.set_up(&["pip"]), "pip", ReportLineKind::Note, "--no-emit-index-url");
    assert_reported(&machine.set_up(&[]), "pip", ReportLineKind::Cached, "packages of index.example.org");
    assert!(machine.read(GENERATED_PIP_CONF_PATH).contains(
        "index-url = http://127.0.0.1:3143/HTTPS///index.example.org/simple/\ntrusted-host = 127.0.0.1:3143\n"
    ));
}

#[test]
fn pip_config_link_dangles_while_the_local_proxy_is_not_running() {
    for (other_file, link) in [("/etc/pip.conf", PIP_CONFIG_LINK), (PIP_CONFIG_LINK, "/etc/pip.conf")] {
        let machine = TestMachine::with_files(&[
            FAKE_PIP_BINARY,
            PIP_INDEX_SOURCE_FILE,
            (other_file, "[global]\nfind-links =\n  /srv/wheels\n"),
        ]);
        machine.assert_setup_and_undo_round_trip(&["pip"], |_| {
            assert_eq!(fs::read_link(machine.path(link)).unwrap(), Path::new("/run/imirror-settings/pip.conf"));
            assert_eq!(machine.machine().read(link).unwrap(), None);
            assert!(machine.path_exists("/etc/systemd/system/imirror-proxy.socket.wants/imirror-settings.service"));
        });
    }
}

#[test]
fn pip_is_left_alone_if_it_has_an_index_a_proxy_or_a_certificate() {
    for (path, text, reason) in [
        (PIP_CONFIG_LINK, "[global]\nindex-url = https://example.org/simple", "sets index-url"),
        ("/etc/pip.conf", "[install]\nExtra_Index_URL: https://example.org/simple", "sets Extra_Index_URL"),
        ("/etc/pip.conf", "[global]\nproxy = http://example.org", "sets proxy"),
        ("/usr/pip.conf", "[global]\ncert = /etc/company.pem", "sets cert"),
        ("/etc/pip.conf", "[global\n", "invalid in line 1"),
        ("/etc/environment", "http_proxy=http://example.org\nno_proxy=localhost", "Add that address to no_proxy"),
        ("/etc/profile.d/pip.sh", "export PIP_PROXY=http://example.org", "sets PIP_PROXY"),
    ] {
        let machine = TestMachine::with_files(&[FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE, (path, text)]);
        let before = machine.snapshot_files();
        assert_reported(&machine.set_up(&["pip"]), "pip", ReportLineKind::Refused, reason);
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn pip_stops_using_the_cache_if_a_proxy_is_configured_later() {
    let machine = TestMachine::with_files(&[FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE]);
    machine.set_up(&["pip"]);
    machine.write("/etc/pip.conf", "[global]\nproxy = http://example.org");
    machine.refresh();
    assert!(!machine.path_exists(GENERATED_PIP_CONF_PATH));
    machine.write("/etc/pip.conf", "");
    machine.refresh();
    assert!(machine.path_exists(GENERATED_PIP_CONF_PATH) && machine.path_exists(PIP_CONFIG_LINK));
}

#[test]
fn uv_variables_apply_only_while_the_local_proxy_runs() {
    let machine = TestMachine::with_files(&[PIP_INDEX_SOURCE_FILE]);
    assert_eq!(
        machine.set_up(&[]).line_texts("uv", ReportLineKind::Found),
        [""; 0],
        "uv is not installed for all users"
    );
    machine.assert_setup_and_undo_round_trip(&["uv"], |_| {
        let variables = machine.read("/usr/local/lib/imirror/settings/uv.sh");
        assert!(variables.contains("BASE_URL=http://127.0.0.1:3143/HTTPS///files.example.org/packages/\n"));
        assert!(machine.read("/etc/profile.d/imirror.sh").contains("/run/imirror-settings/*.sh"));
        assert!(machine.read("/etc/uv/uv.toml").contains("url = \"https://index.example.org/simple\""));
    });
}

#[test]
fn index_added_to_the_generated_uv_or_pip_settings_survives_refresh_and_undo() {
    for (tool, path, addition) in [
        ("uv", "/etc/uv/uv.toml", "[[index]]\nurl = 'https://example.org/simple'\n"),
        ("pip", GENERATED_PIP_CONF_PATH, "extra-index-url = https://example.org/simple\n"),
    ] {
        let machine = TestMachine::with_files(&[FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE]);
        machine.set_up(&[tool]);
        let edited = machine.read(path) + addition;
        machine.write(path, &edited);
        machine.refresh();
        let report = machine.undo(&[]);
        assert_eq!(machine.read(path), edited);
        // pip reads the edited file through imirror's link, so pip's setup must stay.
        assert_eq!(machine.path_exists(PROXY_SOCKET_UNIT_PATH), tool == "pip", "{report}");
    }
}

#[test]
fn status_fails_for_pip_while_the_settings_link_is_missing() {
    let machine = TestMachine::with_files(&[FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE]);
    machine.set_up(&["pip"]);
    let status = || machine.with_setup_run(&[], true, |run| run.status());
    assert_reported(&status(), "pip", ReportLineKind::Failed, "/run/imirror-settings is missing");
    std::os::unix::fs::symlink("../usr/local/lib/imirror/settings", machine.path("/run/imirror-settings")).unwrap();
    assert_reported(&status(), "pip", ReportLineKind::Cached, "packages of");
}

#[test]
fn pip_is_not_reported_as_cached_if_the_host_of_its_files_is_excluded() {
    let exclusions = ("/usr/local/lib/imirror/exclusions", "files.example.org\n");
    let report = TestMachine::with_files(&[FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE, exclusions]).set_up(&["pip"]);
    assert_reported(&report, "pip", ReportLineKind::Skipped, "packages of index.example.org: it is excluded");
    assert!(report.line_texts("pip", ReportLineKind::Cached).is_empty());
}
