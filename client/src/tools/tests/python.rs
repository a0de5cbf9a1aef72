use super::*;

const PIP_CONFIG_LINK: &str = "/etc/xdg/pip/pip.conf";
const STORED_PIP_CONFIG: &str = "/usr/local/lib/imirror/settings/pip.conf";

#[test]
fn pip_is_offered_but_set_up_only_on_request_and_then_kept() {
    let machine = TestMachine::with(&[PIP, PIP_SOURCE]);
    assert_reported(&machine.set_up(&[]), "pip", Kind::Note, "--family pip`. pip has no fallback");
    assert!(!machine.has(PIP_CONFIG_LINK) && !machine.has(SOCKET_UNIT));
    assert_reported(&machine.set_up(&["pip"]), "pip", Kind::Note, "--no-emit-index-url");
    assert_reported(&machine.set_up(&[]), "pip", Kind::Cached, "packages of index.example.org");
    assert!(
        machine
            .read(STORED_PIP_CONFIG)
            .contains("index-url = http://127.0.0.1:3143/HTTPS///index.example.org/simple/\n")
    );
}

#[test]
fn pip_config_link_dangles_while_the_local_proxy_is_not_running() {
    for (other_file, link) in [("/etc/pip.conf", PIP_CONFIG_LINK), (PIP_CONFIG_LINK, "/etc/pip.conf")] {
        let machine = TestMachine::with(&[PIP, PIP_SOURCE, (other_file, "[global]\nfind-links =\n  /srv/wheels\n")]);
        machine.assert_setup_and_undo_round_trip(&["pip"], |_| {
            assert_eq!(fs::read_link(machine.path(link)).unwrap(), Path::new("/run/imirror-settings/pip.conf"));
            assert_eq!(machine.machine().read(link).unwrap(), None);
            assert!(machine.has("/etc/systemd/system/imirror-proxy.socket.wants/imirror-settings.service"));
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
        let machine = TestMachine::with(&[PIP, PIP_SOURCE, (path, text)]);
        let before = machine.files();
        assert_reported(&machine.set_up(&["pip"]), "pip", Kind::Refused, reason);
        assert_eq!(machine.files(), before);
    }
}

#[test]
fn pip_stops_using_the_cache_if_a_proxy_is_configured_later() {
    let machine = TestMachine::with(&[PIP, PIP_SOURCE]);
    machine.set_up(&["pip"]);
    machine.write("/etc/pip.conf", "[global]\nproxy = http://example.org");
    machine.refresh();
    assert!(!machine.has(STORED_PIP_CONFIG));
    machine.write("/etc/pip.conf", "");
    machine.refresh();
    assert!(machine.has(STORED_PIP_CONFIG) && machine.has(PIP_CONFIG_LINK));
}

#[test]
fn uv_variables_apply_only_while_the_local_proxy_runs() {
    let machine = TestMachine::with(&[PIP_SOURCE]);
    assert_eq!(machine.set_up(&[]).texts("uv", Kind::Note), [""; 0], "uv is not installed for all users");
    machine.assert_setup_and_undo_round_trip(&["uv"], |_| {
        let variables = machine.read("/usr/local/lib/imirror/settings/uv.sh");
        assert!(variables.contains("BASE_URL=http://127.0.0.1:3143/HTTPS///files.example.org/packages/\n"));
        assert!(machine.read("/etc/profile.d/imirror.sh").contains("/run/imirror-settings/*.sh"));
        assert!(machine.read("/etc/uv/uv.toml").contains("url = \"https://index.example.org/simple\""));
    });
}
