use super::*;

const CRI_REGISTRY_TABLE_NAME: &str = "plugins.\"io.containerd.grpc.v1.cri\".registry";
const CONTAINERD_HUB_HOSTS_TOML: &str = "/etc/containerd/certs.d/docker.io/hosts.toml";
const DOCKERD_HUB_HOSTS_TOML: &str = "/etc/docker/certs.d/docker.io/hosts.toml";
const DOCKER_DROP_IN: &str = "/etc/systemd/system/docker.service.d/local.conf";

#[test]
fn podman_gets_no_mirror_for_a_registry_with_existing_settings() {
    let signed =
        r#"{"default": [{"type": "reject"}], "transports": {"docker": {"docker.io/a": [{"type": "signedBy"}]}}}"#;
    for (path, text) in [
        ("/etc/containers/registries.conf", "[[registry]]\nlocation = 'docker.io'\nblocked = true"),
        (
            "/etc/containers/registries.conf",
            "registry = [{ Prefix = \"docker.io/library\", location = \"example.org\" }]",
        ),
        ("/etc/containers/registries.conf", "[registries.block]\nregistries = ['index.docker.io']"),
        ("/etc/containers/registries.conf.d/00.conf", "[[registry]]\nprefix = \"*.docker.io\"\nblocked = true"),
        ("/usr/share/containers/registries.rootful.conf.d/a.conf", "[[registry]]\nlocation = \"docker.io:443\""),
        ("/etc/containers/policy.json", signed),
        ("/root/.config/containers/policy.json", signed),
        ("/etc/containers/registries.d/a.yaml", "docker:\n  docker.io/a:\n    use-sigstore-attachments: true\n"),
        ("/etc/containers/certs.d/docker.io/ca.crt", "a certificate"),
    ] {
        let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, (path, text)]);
        machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |report| {
            assert_reported(report, "podman", ReportLineKind::Skipped, &format!("docker.io with podman: {path}"));
            let drop_in = machine.read(PODMAN_DROP_IN_PATH);
            assert!(!drop_in.contains("docker.io") && drop_in.contains("127.0.0.1:3143/ghcr.io"), "{text}");
        });
    }
}

#[test]
fn podman_is_not_set_up_if_signatures_are_required_or_settings_are_invalid_or_conflict() {
    for (path, text, reason) in [
        ("/etc/containers/policy.json", r#"{"default": [{"type": "sigstoreSigned"}]}"#, "requires signatures"),
        ("/etc/containers/registries.conf", "a = 1\n[[registry]", "not valid TOML in line 2"),
        ("/etc/containers/containers.conf", "[engine]\nenv = ['HTTPS_PROXY=http://example.org']", "sets a proxy"),
        ("/etc/profile.d/proxy.sh", "P=http://example.org; export https_proxy=\"$P\"", "sets a proxy"),
        (PODMAN_DROP_IN_PATH, "# The administrator's file", "somebody else's file"),
    ] {
        let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, (path, text)]);
        let before = machine.snapshot_files();
        let report = machine.set_up(CONTAINERS_AND_FLATPAK).to_string();
        assert!(report.contains(reason), "{report}");
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn refresh_removes_the_mirror_of_a_registry_that_was_blocked_after_the_setup() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, FAKE_CONTAINERD_BINARY]);
    machine.set_up(CONTAINERS_AND_FLATPAK);
    machine.write(EMPTY_REGISTRIES_CONF.0, "[[registry]]\nlocation = 'docker.io'\nblocked = true");
    machine.write("/etc/containerd/certs.d/_default/hosts.toml", "[host.'https://example.org']");
    machine.refresh();
    assert!(!machine.read(PODMAN_DROP_IN_PATH).contains("docker.io"));
    assert!(!machine.path_exists("/etc/containerd/certs.d/docker.io"));
    machine.undo(&[]);
    let config = machine.read(CONTAINERD_CONFIG_PATH);
    assert!(
        config.contains("config_path") && !config.contains("imirror"),
        "the administrator's mirror needs it: {config}"
    );
}

#[test]
fn containerd_gets_config_path_in_any_layout_and_undo_restores_the_bytes() {
    let texts = [
        String::new(),
        "# only a comment\n".to_owned(),
        "version = 2".to_owned(),
        "version = 3\r\n[plugins]\r\n".to_owned(),
        format!(
            "version = 2\n[{CRI_REGISTRY_TABLE_NAME}]\n  [{CRI_REGISTRY_TABLE_NAME}.configs.\"example.org\".auth]\n    password = \"pw\"\n"
        ),
        format!("version = 2\n[{CRI_REGISTRY_TABLE_NAME}.configs.\"example.org\".auth]\n    password = \"pw\"\n"),
        format!(
            "version = 2\n  [{CRI_REGISTRY_TABLE_NAME}] # comment\n    config_path = ''\n\n    \
             [{CRI_REGISTRY_TABLE_NAME}.mirrors]\n[other]\na = 1\n"
        ),
    ];
    for text in texts.iter().map(Some).chain([None]) {
        let machine = TestMachine::with_files(&[FAKE_CONTAINERD_BINARY]);
        text.inspect(|text| machine.write(CONTAINERD_CONFIG_PATH, text));
        machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |report| {
            assert_reported(report, "containerd", ReportLineKind::Cached, "images of docker.io");
            assert_reported(report, "containerd", ReportLineKind::Note, "Restart containerd");
            assert!(machine.path_exists(CONTAINERD_HUB_HOSTS_TOML));
            let config = machine.read(CONTAINERD_CONFIG_PATH);
            assert_eq!(config.contains("cri.v1.images"), config.contains("version = 3"), "{config}");
        });
    }
}

#[test]
fn containerd_setup_honours_a_custom_config_file_and_config_path() {
    let machine = TestMachine::with_files(&[
        FAKE_CONTAINERD_BINARY,
        ("/usr/lib/systemd/system/containerd.service", "[Service]\nExecStart=/usr/bin/containerd \\\n  -c /srv/c.toml"),
        ("/srv/c.toml", &format!("version = 2\n\n[{CRI_REGISTRY_TABLE_NAME}]\n  config_path = \"/srv/hosts\"\n")),
    ]);
    machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |_| {
        assert!(machine.path_exists("/srv/hosts/quay.io/hosts.toml") && !machine.path_exists(CONTAINERD_CONFIG_PATH))
    });
}

#[test]
fn containerd_is_not_set_up_if_config_path_conflicts_with_its_settings() {
    let mirrors = format!("version = 2\n[{CRI_REGISTRY_TABLE_NAME}.mirrors.\"docker.io\"]\nendpoint = []");
    let configured = format!("version = 2\n[{CRI_REGISTRY_TABLE_NAME}]\nconfig_path = '/etc/containerd/certs.d'");
    let proxy = "[Service]\nEnvironment=\"A=b\" \"HTTPS_PROXY=http://example.org\"";
    for (text, other_file, reason) in [
        (mirrors.as_str(), None, "sets registry.mirrors"),
        (
            &format!("version = 2\n[{CRI_REGISTRY_TABLE_NAME}.configs.a.tls]\ninsecure_skip_verify = true"),
            None,
            "sets TLS options",
        ),
        ("version = 2\nimports = ['d/*.toml']", Some(("/etc/containerd/d/a.toml", mirrors.as_str())), "d/a.toml sets"),
        (
            &format!("version = 2\n{CRI_REGISTRY_TABLE_NAME} = {{ config_path = '' }}"),
            None,
            "inline or with dotted keys",
        ),
        (
            &format!("version = 2\n[{CRI_REGISTRY_TABLE_NAME}]\nconfig_path = '/a:/b'"),
            None,
            "not a single absolute path",
        ),
        ("[plugins.cri]\nsandbox_image = 'a'", None, "format of version 1"),
        ("disabled_plugins = ['cri']", None, "disables the CRI plugin"),
        ("version = ", None, "not valid TOML"),
        ("version = 2", Some(("/etc/containerd/certs.d/example.org/hosts.toml", "a")), "could change the effect"),
        (&configured, Some(("/etc/containerd/certs.d/_default/hosts.toml", "a")), "_default/hosts.toml has other"),
        ("version = 2", Some(("/etc/systemd/system/containerd.service.d/proxy.conf", proxy)), "sets a proxy"),
    ] {
        let machine = TestMachine::with_files(&[
            FAKE_CONTAINERD_BINARY,
            (CONTAINERD_CONFIG_PATH, text),
            other_file.unwrap_or(FAKE_CONTAINERD_BINARY),
        ]);
        let before = machine.snapshot_files();
        let report = machine.set_up(CONTAINERS_AND_FLATPAK).to_string();
        assert!(report.contains(reason), "{report}");
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn undo_keeps_a_table_header_under_which_the_administrator_has_added_a_key() {
    let machine = TestMachine::with_files(&[FAKE_CONTAINERD_BINARY]);
    machine.set_up(CONTAINERS_AND_FLATPAK);
    machine.write(CONTAINERD_CONFIG_PATH, &(machine.read(CONTAINERD_CONFIG_PATH) + "  other = 1\n"));
    machine.undo(&[]);
    assert_eq!(
        machine.read(CONTAINERD_CONFIG_PATH),
        format!("version = 2\n[{CRI_REGISTRY_TABLE_NAME}]\n  other = 1\n")
    );
}

#[test]
fn docker_gets_a_mirror_in_any_layout_and_undo_restores_the_bytes() {
    let texts = ["", "\n", "{}", "{ }\n", "{ \"a\": 1 }\n", "{\n\t\"a\": {\"b\": []}\n}", "\n{\"a\":1}"];
    for text in texts.into_iter().map(Some).chain([None]) {
        let machine = TestMachine::with_files(&[FAKE_DOCKERD_BINARY]);
        text.inspect(|text| machine.write(DAEMON_JSON, text));
        machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |_| {
            let settings: serde_json::Value = serde_json::from_str(&machine.read(DAEMON_JSON)).unwrap();
            assert_eq!(settings["registry-mirrors"], serde_json::json!(["http://127.0.0.1:3143"]));
            assert!(machine.path_exists(DOCKERD_HUB_HOSTS_TOML));
        });
    }
}

#[test]
fn other_registries_count_as_cached_only_with_the_containerd_store_of_docker() {
    for (status, is_cached) in
        [("[[driver-type io.containerd.snapshotter.v1]]", true), ("[[Supports d_type true]]", false)]
    {
        let machine =
            TestMachine::with_files(&[FAKE_DOCKERD_BINARY, ("/usr/bin/docker", ""), ("/run/docker.pid", "1")]);
        machine.responses.borrow_mut().insert("/usr/bin/docker info --format {{.DriverStatus}}", status);
        let plan = crate::tools::Tool::plan(&crate::tools::docker::Docker, &machine.machine()).unwrap();
        assert_eq!(plan.test_requests[0].name().contains("ghcr.io"), is_cached);
    }
}

#[test]
fn undo_finds_the_docker_mirror_in_a_reformatted_file() {
    for (edited, expected) in [
        ("{\"a\": 1,\n \"registry-mirrors\": [\n  \"http://127.0.0.1:3143\"\n ]\n}", serde_json::json!({"a": 1})),
        (r#"{"registry-mirrors": ["http://127.0.0.1:3143", "b"]}"#, serde_json::json!({"registry-mirrors": ["b"]})),
    ] {
        let machine = TestMachine::with_files(&[FAKE_DOCKERD_BINARY]);
        machine.set_up(CONTAINERS_AND_FLATPAK);
        machine.write(DAEMON_JSON, edited);
        machine.undo(&[]);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&machine.read(DAEMON_JSON)).unwrap(), expected);
    }
}

#[test]
fn docker_hub_is_left_alone_if_docker_has_a_mirror_anywhere() {
    let unit = "[Service]\nEnvironmentFile=-/etc/default/docker\nExecStart=/usr/bin/dockerd -H fd:// $DOCKER_OPTS";
    for file in [
        (DAEMON_JSON, r#"{"registry-mirrors": ["https://example.org"]}"#),
        (DAEMON_JSON, r#"{"insecure-registries": ["docker.io"]}"#),
        (DOCKER_DROP_IN, "[Service]\nExecStart=\nExecStart=/usr/bin/dockerd --registry-mirror=https://example.org"),
        (DOCKER_DROP_IN, "[Service]\nEnvironment='DOCKER_OPTS=--debug --registry-mirror https://example.org'"),
        (DOCKER_DROP_IN, "[Service]\nExecStart=\nExecStart=/bin/sh -c 'exec dockerd --registry-mirror=a'"),
        ("/etc/default/docker", "# Options\nDOCKER_OPTS=\"--debug\n  --registry-mirror=https://example.org\"\n"),
    ] {
        let machine =
            TestMachine::with_files(&[FAKE_DOCKERD_BINARY, ("/lib/systemd/system/docker.service", unit), file]);
        machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |report| {
            assert_reported(report, "docker", ReportLineKind::Skipped, "docker.io with docker");
            assert!(
                !machine.path_exists(DOCKERD_HUB_HOSTS_TOML)
                    && machine.path_exists("/etc/docker/certs.d/ghcr.io/hosts.toml")
            );
            assert!(!report.line_texts("docker", ReportLineKind::Changed).contains(&DAEMON_JSON));
        });
    }
}

#[test]
fn docker_is_not_set_up_with_invalid_json_its_own_proxy_or_unknown_flags() {
    for (path, text, reason) in [
        (DAEMON_JSON, "{", "not a valid JSON object"),
        (DAEMON_JSON, "[]", "not a valid JSON object"),
        (DAEMON_JSON, r#"{"proxies": {"https-proxy": "http://example.org"}}"#, "sets a proxy"),
        (DOCKER_DROP_IN, "[Service]\nExecStart=/usr/local/bin/start-engine", "its flags are unknown"),
    ] {
        let machine = TestMachine::with_files(&[FAKE_DOCKERD_BINARY, (path, text)]);
        let before = machine.snapshot_files();
        assert_reported(&machine.set_up(CONTAINERS_AND_FLATPAK), "docker", ReportLineKind::Refused, reason);
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn docker_is_set_up_if_its_proxy_matches_etc_environment() {
    let machine = TestMachine::with_files(&[
        FAKE_DOCKERD_BINARY,
        ("/etc/environment", "https_proxy=\"http://example.org:3128/\"\n"),
        (DOCKER_DROP_IN, "[Service]\nEnvironment=HTTPS_PROXY=http://example.org:3128"),
    ]);
    machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |report| {
        assert_reported(report, "docker", ReportLineKind::Cached, "images")
    });
}

#[test]
fn edited_file_survives_and_keeps_the_local_proxy_while_it_refers_to_the_proxy() {
    for (tool, installation, path, addition) in [
        ("podman", EMPTY_REGISTRIES_CONF, PODMAN_DROP_IN_PATH, "[[registry]]\nlocation = 'a.org'\nblocked = true\n"),
        ("containerd", FAKE_CONTAINERD_BINARY, CONTAINERD_HUB_HOSTS_TOML, "[host.'https://example.org']\n"),
    ] {
        let machine = TestMachine::with_files(&[installation]);
        machine.set_up(CONTAINERS_AND_FLATPAK);
        let edited = machine.read(path) + addition;
        machine.write(path, &edited);
        machine.refresh();
        for report in [machine.set_up(CONTAINERS_AND_FLATPAK), machine.undo(&[])] {
            assert_reported(&report, tool, ReportLineKind::Failed, &format!("{path} has been edited"));
        }
        assert_eq!(machine.read(path), edited);
        assert!(machine.path_exists(PROXY_SOCKET_UNIT_PATH));

        let without_proxy = edited.replace(PROXY_ADDRESS, "mirror.example.org");
        machine.write(path, &without_proxy);
        machine.undo(&[]);
        assert_eq!(machine.read(path), without_proxy);
        assert!(!machine.path_exists(PROXY_SOCKET_UNIT_PATH));
    }
}

#[test]
fn file_from_a_release_without_checksums_is_still_updated() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF]);
    machine.set_up(CONTAINERS_AND_FLATPAK);
    let current = machine.read(PODMAN_DROP_IN_PATH);
    let body = current.split_once('\n').unwrap().1;
    machine.write(PODMAN_DROP_IN_PATH, &format!("{}\n{body}", super::super::machine::WRITTEN_BY_IMIRROR_COMMENT));
    machine.refresh();
    assert_eq!(machine.read(PODMAN_DROP_IN_PATH), current);
}

#[test]
fn refresh_unit_watches_the_default_hosts_directories() {
    let machine = TestMachine::with_files(&[FAKE_CONTAINERD_BINARY, FAKE_DOCKERD_BINARY]);
    machine.set_up(CONTAINERS_AND_FLATPAK);
    let unit = machine.read("/etc/systemd/system/imirror-refresh.path");
    for tool in ["containerd", "docker"] {
        assert!(unit.contains(&format!("PathChanged=/etc/{tool}/certs.d/_default\n")), "{unit}");
    }
}

#[test]
fn registry_is_reported_as_not_cached_if_the_node_does_not_confirm_its_address() {
    let hosts = ("/etc/hosts", "192.0.2.1 ghcr.io quay.io");
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, hosts]);
    machine.responses.borrow_mut().insert("http://127.0.0.1:3143/-/check/hosts/ghcr.io", "/etc/hosts has an address");
    let report = machine.set_up(&["podman"]);
    assert_reported(&report, "podman", ReportLineKind::Skipped, "images of ghcr.io: /etc/hosts has an address");
    assert_reported(&report, "podman", ReportLineKind::Cached, "images of docker.io, quay.io, ");
}

#[test]
fn podman_6_reads_no_mirror_for_a_user_other_than_root_and_the_report_says_so() {
    for (version, is_reported) in [("podman version 5.8.1\n", false), ("podman version 6.0.0\n", true)] {
        let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, ("/usr/bin/podman", "")]);
        machine.responses.borrow_mut().insert("/usr/bin/podman --version", version);
        machine.assert_setup_and_undo_round_trip(&["podman"], |report| {
            assert_eq!(report.to_string().contains("rootless podman"), is_reported, "{report}");
            let drop_ins = machine.machine().glob("/etc/containers/registries.conf.d/*");
            assert_eq!(drop_ins.len(), 2);
            for path in drop_ins {
                let replacement = machine.read(&path.replace(".conf.d", ".rootless.conf.d"));
                assert!(replacement.lines().all(|line| line.starts_with('#')), "{replacement}");
            }
        });
    }
}

#[test]
fn registry_is_reported_as_not_cached_if_the_machine_cannot_resolve_its_tags() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF]);
    let hosts = crate::tools::registries::PUBLIC_REGISTRIES.map(imirror_common::registry::host_serving_registry);
    let url = format!("http://127.0.0.1:3143/-/check/registries/{}", hosts.join(","));
    machine.responses.borrow_mut().insert(url.leak(), "ghcr.io ghcr.io\n");
    let report = machine.set_up(&["podman"]);
    assert_reported(&report, "podman", ReportLineKind::Skipped, "images of ghcr.io: this machine cannot reach ghcr.io");
    assert_reported(&report, "podman", ReportLineKind::Cached, "images of docker.io, quay.io, ");
}

#[test]
fn registry_is_reported_as_not_cached_if_the_node_refuses_its_host() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF]);
    let hosts = crate::tools::registries::PUBLIC_REGISTRIES.map(imirror_common::registry::host_serving_registry);
    let url = format!("http://127.0.0.1:3143/-/check/refused/{}", hosts.join(","));
    machine.responses.borrow_mut().insert(url.leak(), "ghcr.io\n");
    let report = machine.set_up(&["podman"]);
    assert_reported(&report, "podman", ReportLineKind::Skipped, "images of ghcr.io: the node refuses requests for");
    assert_reported(&report, "podman", ReportLineKind::Cached, "images of docker.io, quay.io, ");
}
