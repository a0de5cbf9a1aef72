//! Tests the upgrade of machines that were set up by an earlier release, whose local proxy was written in Python. The
//! test files are exactly as that release wrote them.

use super::super::WRITTEN_BY_IMIRROR_COMMENT;
use super::*;

const LEGACY_PROXY_SCRIPT: &str = "/usr/local/lib/imirror/nearest.py";
const LEGACY_PROXY_UNIT: &str = "/etc/systemd/system/imirror-nearest.service";
const LEGACY_PROXY_ENABLEMENT_SYMLINK: &str = "/etc/systemd/system/multi-user.target.wants/imirror-nearest.service";
const OSTREE_REMOTE_PATH: &str = "/etc/ostree/remotes.d/os.conf";

/// The path of each configuration file that the earlier release edited, with its text before and after that edit.
const LEGACY_EDITED_FILES: [(&str, &str, &str); 4] = [
    (
        CONTAINERD_CONFIG_PATH,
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
        OSTREE_REMOTE_PATH,
        "[remote \"os\"]\nurl=https://example.org\ncontenturl=https://cdn.example.org\n",
        "[remote \"os\"]\ncontenturl=mirrorlist=file:///etc/ostree/imirror/ostree-os\nurl=https://example.org\n\
         x-imirror-contenturl=https://cdn.example.org\n",
    ),
];

/// Returns a machine that an earlier release has set up with its Python-based local proxy, and the machine's files from
/// before that setup.
fn machine_with_legacy_proxy() -> (TestMachine, BTreeMap<PathBuf, String>) {
    let machine = TestMachine::with_files(&[
        EMPTY_REGISTRIES_CONF,
        FAKE_CONTAINERD_BINARY,
        FAKE_DOCKERD_BINARY,
        FAKE_PIP_BINARY,
        PIP_INDEX_SOURCE_FILE,
    ]);
    LEGACY_EDITED_FILES.iter().for_each(|(path, original, _)| machine.write(path, original));
    let original = machine.snapshot_files();
    LEGACY_EDITED_FILES.iter().for_each(|(path, _, edited)| machine.write(path, edited));
    for (tool, own_file) in [
        ("podman", PODMAN_DROP_IN_PATH),
        ("containerd", "/etc/containerd/certs.d/docker.io/hosts.toml"),
        ("docker", "/etc/docker/certs.d/docker.io/hosts.toml"),
        ("pip", LEGACY_PROXY_SCRIPT),
        ("ostree", "/etc/ostree/imirror/ostree-os"),
    ] {
        for path in [own_file, LEGACY_PROXY_SCRIPT, LEGACY_PROXY_UNIT] {
            machine.write(
                path,
                if path.contains("ostree") { "https://example.org\n" } else { WRITTEN_BY_IMIRROR_COMMENT },
            );
            machine
                .file_list
                .borrow_mut()
                .push_str(&format!("{tool} {path}\n{tool} {LEGACY_PROXY_ENABLEMENT_SYMLINK}\n"));
        }
    }
    fs::create_dir(machine.path(LEGACY_PROXY_ENABLEMENT_SYMLINK).parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(LEGACY_PROXY_UNIT, machine.path(LEGACY_PROXY_ENABLEMENT_SYMLINK)).unwrap();
    (machine, original)
}

#[test]
fn setup_of_one_tool_migrates_all_tools_from_the_python_proxy() {
    let (machine, original) = machine_with_legacy_proxy();
    let report = machine.set_up(&["podman"]);
    for tool in ["podman", "containerd", "docker", "pip", "ostree"] {
        assert_eq!(report.line_texts(tool, ReportLineKind::Cached).len(), 1, "{report}");
    }
    assert!(
        ![LEGACY_PROXY_SCRIPT, LEGACY_PROXY_UNIT, LEGACY_PROXY_ENABLEMENT_SYMLINK]
            .iter()
            .any(|path| machine.path_exists(path))
    );
    assert_eq!(machine.read("/etc/pip.conf"), LEGACY_EDITED_FILES[2].1);
    let commands = machine.commands.take();
    let position = |verb, unit| commands.iter().position(|line| line.contains(verb) && line.contains(unit)).unwrap();
    assert!(position("stop", "imirror-nearest") < position("start", "imirror-proxy.socket"));
    assert!(!machine.set_up(&[]).to_string().contains(" changed "));
    machine.undo(&[]);
    assert_eq!(machine.snapshot_files(), original);
}

#[test]
fn failed_migration_restores_and_restarts_the_python_proxy() {
    let (machine, _) = machine_with_legacy_proxy();
    let before = machine.snapshot_files();
    machine.failing.borrow_mut().push("/-/health");
    assert_reported(&machine.set_up(&[]), "pip", ReportLineKind::File, LEGACY_PROXY_SCRIPT);
    assert_eq!(machine.snapshot_files(), before);
    assert_eq!(machine.commands.borrow().last().unwrap(), "systemctl start imirror-nearest.service");
}

#[test]
fn undo_removes_the_earlier_setup_even_after_pip_has_been_removed() {
    let (machine, mut original) = machine_with_legacy_proxy();
    for (path, _) in [FAKE_PIP_BINARY, PIP_INDEX_SOURCE_FILE] {
        fs::remove_file(machine.path(path)).unwrap();
        original.remove(&machine.path(path));
    }
    machine.undo(&[]);
    assert_eq!(machine.snapshot_files(), original);
}
