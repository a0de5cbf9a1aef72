//! Machines that a release with the Python proxy has set up. The texts are what that release wrote.

use super::super::OWNED_FILE_MARKER;
use super::*;

const PYTHON_PROXY: &str = "/usr/local/lib/imirror/nearest.py";
const PYTHON_UNIT: &str = "/etc/systemd/system/imirror-nearest.service";
const PYTHON_LINK: &str = "/etc/systemd/system/multi-user.target.wants/imirror-nearest.service";
const REMOTE_FILE: &str = "/etc/ostree/remotes.d/os.conf";

/// Each edited file, with its original text and the text after the earlier setup.
const LEGACY_EDITED_FILES: [(&str, &str, &str); 4] = [
    (
        CONFIG_TOML,
        "version = 2\n",
        "version = 2\n\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n  \
         config_path = \"/etc/containerd/certs.d\"\n",
    ),
    (DAEMON_JSON, "{\n  \"a\": 1\n}\n", "{\"registry-mirrors\": [\"http://127.0.0.1:3143\"], \n  \"a\": 1\n}\n"),
    (
        "/etc/pip.conf",
        "[install]\nuser = no\n",
        "[global]\nindex-url=http://127.0.0.1:3143/HTTPS///index.example.org/simple/\n[install]\nuser = no\n",
    ),
    (
        REMOTE_FILE,
        "[remote \"os\"]\nurl=https://example.org\ncontenturl=https://cdn.example.org\n",
        "[remote \"os\"]\ncontenturl=mirrorlist=file:///etc/ostree/imirror/ostree-os\nurl=https://example.org\n\
         x-imirror-contenturl=https://cdn.example.org\n",
    ),
];

/// Returns a machine with the earlier setup, and the files that it had before.
fn machine_with_python_proxy() -> (TestMachine, BTreeMap<PathBuf, String>) {
    let machine = TestMachine::with(&[PODMAN, CONTAINERD, DOCKER, PIP, PIP_SOURCE]);
    LEGACY_EDITED_FILES.iter().for_each(|(path, original, _)| machine.write(path, original));
    let original = machine.files();
    LEGACY_EDITED_FILES.iter().for_each(|(path, _, edited)| machine.write(path, edited));
    for (tool, own_file) in [
        ("podman", DROP_IN),
        ("containerd", "/etc/containerd/certs.d/docker.io/hosts.toml"),
        ("docker", "/etc/docker/certs.d/docker.io/hosts.toml"),
        ("pip", PYTHON_PROXY),
        ("ostree", "/etc/ostree/imirror/ostree-os"),
    ] {
        for path in [own_file, PYTHON_PROXY, PYTHON_UNIT] {
            machine.write(path, if path.contains("ostree") { "https://example.org\n" } else { OWNED_FILE_MARKER });
            machine.file_list.borrow_mut().push_str(&format!("{tool} {path}\n{tool} {PYTHON_LINK}\n"));
        }
    }
    fs::create_dir(machine.path(PYTHON_LINK).parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(PYTHON_UNIT, machine.path(PYTHON_LINK)).unwrap();
    (machine, original)
}

#[test]
fn setup_of_one_tool_migrates_all_tools_from_the_python_proxy() {
    let (machine, original) = machine_with_python_proxy();
    let report = machine.set_up(&["podman"]);
    for tool in ["podman", "containerd", "docker", "pip", "ostree"] {
        assert_eq!(report.texts(tool, Kind::Cached).len(), 1, "{report}");
    }
    assert!(![PYTHON_PROXY, PYTHON_UNIT, PYTHON_LINK].iter().any(|path| machine.has(path)));
    assert_eq!(machine.read("/etc/pip.conf"), LEGACY_EDITED_FILES[2].1);
    let commands = machine.commands.take();
    let position = |verb, unit| commands.iter().position(|line| line.contains(verb) && line.contains(unit)).unwrap();
    assert!(position("stop", "imirror-nearest") < position("start", "imirror-proxy.socket"));
    assert!(!machine.set_up(&[]).to_string().contains(" changed "));
    machine.undo(&[]);
    assert_eq!(machine.files(), original);
}

#[test]
fn failed_migration_restores_and_restarts_the_python_proxy() {
    let (machine, _) = machine_with_python_proxy();
    let before = machine.files();
    machine.failing.borrow_mut().push("/-/health");
    assert_reported(&machine.set_up(&[]), "pip", Kind::File, PYTHON_PROXY);
    assert_eq!(machine.files(), before);
    assert_eq!(machine.commands.borrow().last().unwrap(), "systemctl start imirror-nearest.service");
}

#[test]
fn undo_removes_the_earlier_setup_even_after_pip_has_been_removed() {
    let (machine, mut original) = machine_with_python_proxy();
    for (path, _) in [PIP, PIP_SOURCE] {
        fs::remove_file(machine.path(path)).unwrap();
        original.remove(&machine.path(path));
    }
    machine.undo(&[]);
    assert_eq!(machine.files(), original);
}
