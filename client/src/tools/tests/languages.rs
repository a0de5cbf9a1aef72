use super::*;

const FAKE_GO_BINARY: (&str, &str) = ("/usr/local/go/bin/go", "");
const GO_ENV_PATH: &str = "/usr/local/go/go.env";
const GO_LOGIN_SCRIPT_PATH: &str = "/usr/local/lib/imirror/settings/go.sh";
const FAKE_PIXI_BINARY: (&str, &str) =
    ("/usr/local/bin/pixi", "see https://conda.org/x, identifierhttps://conda.example.orgcould");
const FAKE_CONDA_INSTALLATION: [(&str, &str); 2] = [
    ("/opt/conda/bin/conda", ""),
    ("/opt/conda/lib/python3.12/site-packages/conda/plugins/types.py", "class ChannelAuthBase(A):"),
];

#[test]
fn go_default_servers_are_read_from_go_env_or_from_the_go_source() {
    for defaults in [
        (GO_ENV_PATH, "GOPROXY=https://go.example.org,direct\nGOSUMDB=sum.example.org+key\n"),
        (
            "/usr/local/go/src/cmd/go/internal/cfg/cfg.go",
            "envOr(\"GOPROXY\", \"https://go.example.org,direct\")\nenvOr(\"GOSUMDB\", \"sum.example.org\")",
        ),
    ] {
        let machine = TestMachine::with_files(&[FAKE_GO_BINARY, defaults]);
        machine.assert_setup_and_undo_round_trip(&["go"], |_| {
            let proxies = "http://127.0.0.1:3143/go/sum.example.org/go.example.org|https://go.example.org,direct";
            assert!(machine.read(GO_LOGIN_SCRIPT_PATH).contains(proxies));
        });
    }
}

#[test]
fn conda_and_pixi_are_set_up_for_the_public_channels_only() {
    let machine = TestMachine::with_files(&[&FAKE_CONDA_INSTALLATION[..], &[FAKE_PIXI_BINARY]].concat());
    machine.assert_setup_and_undo_round_trip(&["conda", "pixi"], |report| {
        assert_reported(report, "conda", ReportLineKind::Note, "A conda in a home directory is not covered");
        assert!(machine.path_exists("/opt/conda/lib/python3.12/site-packages/imirror.pth"));
        for (path, channel) in [
            ("/etc/conda/condarc.d/imirror.yml", "{channel: bioconda,"),
            ("/etc/pixi/config.toml", "https://conda.example.org/bioconda"),
        ] {
            let settings = machine.read(path);
            assert!(settings.contains(channel) && settings.lines().count() == 4, "{path}");
        }
    });
}

#[test]
fn conda_is_tested_with_the_host_of_its_public_channels() {
    let constants = (
        "/opt/conda/lib/python3.12/site-packages/conda/base/constants.py",
        "DEFAULT_CHANNEL_ALIAS: Final = \"https://conda.example.org\"\n",
    );
    let machine = TestMachine::with_files(&[&FAKE_CONDA_INSTALLATION[..], &[constants]].concat());
    for proxy in ["127.0.0.1:3143", "127.0.0.1:1"] {
        let url = format!("http://{proxy}/-/check/by-digest/sha256:{}/conda.example.org/", "00".repeat(32));
        machine.responses.borrow_mut().insert(url.leak(), FAILURE_BODY);
    }
    assert_reported(&machine.set_up(&["conda"]), "conda", ReportLineKind::Skipped, "bioconda: status 502");
}

#[test]
fn conda_and_pixi_stay_set_up_if_only_users_have_them_installed() {
    let machine = TestMachine::with_files(&[&FAKE_CONDA_INSTALLATION[..], &[FAKE_PIXI_BINARY]].concat());
    machine.set_up(&["conda", "pixi"]);
    let settings = || ["/etc/conda/condarc.d/imirror.yml", "/etc/pixi/config.toml"].map(|path| machine.read(path));
    let before = settings();
    fs::remove_dir_all(machine.path("/opt")).and_then(|()| fs::remove_file(machine.path(FAKE_PIXI_BINARY.0))).unwrap();
    machine.set_up(&[]);
    assert_eq!(settings(), before);
    assert!(machine.path_exists("/usr/local/lib/imirror/conda/imirror_conda.py"));
}

#[test]
fn huggingface_is_set_up_only_on_request_and_gets_its_own_port() {
    let machine = TestMachine::with_files(&[("/usr/local/bin/hf", "")]);
    assert_reported(&machine.set_up(&[]), "huggingface", ReportLineKind::Found, "yes");
    assert!(!machine.path_exists(PROXY_SOCKET_UNIT_PATH));
    machine.assert_setup_and_undo_round_trip(&["huggingface"], |_| {
        // A new `no_proxy` would hide a user's `NO_PROXY` from most programs.
        assert!(!machine.read("/usr/local/lib/imirror/settings/huggingface.sh").contains("no_proxy"));
        assert!(
            machine.read(PROXY_SOCKET_UNIT_PATH).contains("ListenStream=127.0.0.1:3143\nListenStream=127.0.0.1:3144\n")
        );
    });
}

#[test]
fn tool_with_a_custom_package_server_is_not_set_up() {
    for (tool, setting, reason) in [
        ("go", (GO_ENV_PATH, "GOPROXY=direct\nGOSUMDB=off\n"), "GOPROXY=direct"),
        ("go", ("/etc/environment", "GOPROXY=https://example.org"), "sets GOPROXY"),
        ("pixi", ("/etc/pixi/config.toml", "[mirrors]\n"), "has other settings"),
        ("conda", ("/opt/conda/bin/conda", ""), "too old"),
        ("huggingface", ("/etc/profile.d/hub.sh", "export HF_ENDPOINT=https://example.org"), "sets HF_ENDPOINT"),
        ("huggingface", ("/etc/environment", "http_proxy=http://example.org"), "no_proxy"),
    ] {
        let machine = TestMachine::with_files(&[FAKE_GO_BINARY, FAKE_PIXI_BINARY, setting]);
        let before = machine.snapshot_files();
        assert_reported(&machine.set_up(&[tool]), tool, ReportLineKind::Refused, reason);
        assert_eq!(machine.snapshot_files(), before);
    }
}
