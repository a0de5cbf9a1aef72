//! Tests how the setup script handles container tools, pip and OSTree when the imirror binary is not available.

use super::*;

const CRI_REGISTRY_HEADER: &str = "[plugins.\"io.containerd.grpc.v1.cri\".registry]";

const PROXY_SOCKET_UNIT: &str = "etc/systemd/system/imirror-proxy.socket";

/// Returns a machine on which the binary has set up OSTree, Docker and containerd, and its files before that setup.
fn machine_with_tools() -> (Machine, BTreeMap<PathBuf, (u32, Vec<u8>)>) {
    let machine = Machine::with_files(&[
        ("etc/apt/sources.list", b""),
        ("etc/systemd/system/other.service", b""),
        ("usr/local/lib/other", b""),
        ("etc/apt/apt.conf.d/other", b""),
        ("etc/docker/daemon.json", b"{\n  \"debug\": true\n}"),
        ("etc/containerd/config.toml", b"version = 2\n"),
        (
            "etc/ostree/remotes.d/os.conf",
            b"[remote \"os\"]\nurl=https://example.org\ncontenturl=https://cdn.example.org\n",
        ),
    ]);
    let original = machine.snapshot_files();
    let remote = "[remote \"os\"]\ncontenturl=mirrorlist=file:///etc/ostree/imirror/ostree-os\n\
                  url=https://example.org\nx-imirror-contenturl=https://cdn.example.org\n";
    let mut list = "- /etc/ostree/imirror/\n- /usr/local/lib/imirror/\n".to_owned();
    list.extend(["containerd", "docker", "ostree"].map(|tool| format!("{tool} /{PROXY_SOCKET_UNIT}\n")));
    list += "ostree /etc/ostree/imirror/ostree-os\n";
    for (path, text) in [
        (PROXY_SOCKET_UNIT, "# Written by imirror\n"),
        ("etc/ostree/imirror/ostree-os", "http://127.0.0.1:3143/HTTPS///cdn.example.org\n"),
        ("etc/ostree/remotes.d/os.conf", remote),
        ("etc/docker/daemon.json", "{\n  \"registry-mirrors\": [\"http://127.0.0.1:3143\"],\n  \"debug\": true\n}"),
        ("usr/local/lib/imirror/files", list.as_str()),
    ] {
        machine.write(path, text.as_bytes());
    }
    (machine, original)
}

#[test]
#[ignore = "needs dash and busybox"]
fn setup_without_binary_keeps_the_tools_and_undo_removes_their_setup() {
    for shell in SHELLS {
        let (machine, original) = machine_with_tools();
        let earlier = machine.snapshot_files();
        let (code, output) = machine.run_setup_in_shell(shell, &format!("--node {}", start_fake_node()));
        assert!(code == 0 && output.contains("ostree: the earlier setup was kept"), "{output}");
        let (_, output) = machine.run_setup_in_shell(shell, "--family go");
        assert!(output.contains("Not cached: go: the local proxy needs the imirror binary"), "{output}");
        let now = machine.snapshot_files();
        assert!(earlier.iter().all(|(path, file)| path.ends_with("files") || now.get(path) == Some(file)));

        let (code, output) = machine.run_setup_in_shell(shell, "--undo");
        assert_eq!(code, 0, "{output}");
        assert_eq!(machine.snapshot_files(), original, "{shell:?}");
    }
}

#[test]
fn undo_removes_the_keys_that_the_binary_has_added() {
    let key = "  config_path = \"/etc/containerd/certs.d\" # added by imirror\n";
    let mirror = "\"registry-mirrors\": [\"http://127.0.0.1:3143\"]";
    for (config, original_config, json, original_json) in [
        (
            format!("version = 2\n{CRI_REGISTRY_HEADER} # added by imirror\n{key}"),
            "version = 2\n".to_owned(),
            format!("{{{mirror}}}"),
            "{}",
        ),
        (
            format!("{CRI_REGISTRY_HEADER}\n{key}#imirror#   config_path = ''\n"),
            format!("{CRI_REGISTRY_HEADER}\n  config_path = ''\n"),
            format!("{{\n  {mirror},\n  \"a\": 1\n}}\n"),
            "{\n  \"a\": 1\n}\n",
        ),
        (
            format!("{CRI_REGISTRY_HEADER} # added by imirror\n{key}a = 1\n"),
            format!("{CRI_REGISTRY_HEADER} # added by imirror\na = 1\n"),
            format!("{{\"a\": 1,\n  {mirror}\n}}"),
            "{\"a\": 1,\n  \"registry-mirrors\": []\n}",
        ),
    ] {
        let (machine, _) = machine_with_tools();
        machine.write("etc/containerd/config.toml", config.as_bytes());
        machine.write("etc/docker/daemon.json", json.as_bytes());
        let (code, output) = machine.run_setup("--undo");
        assert_eq!(code, 0, "{output}");
        assert_eq!(machine.read("etc/containerd/config.toml"), original_config);
        assert_eq!(machine.read("etc/docker/daemon.json"), original_json);
    }
}

#[test]
fn undo_deletes_a_file_only_if_it_matches_its_checksum() {
    const DROP_IN: &str = "etc/containers/registries.conf.d/50-imirror.conf";
    // The checksum is that of `unedited`.
    let header = "# Written by imirror. sha256=c56ad5cc4b5989d0feae2088227cc1debdd8d0ce7bf70fd42ebdca738e172c98\n";
    let unedited = "location = '127.0.0.1:3143'\n";
    for (body, expected_code, is_kept) in [
        (unedited, 0, false),
        ("blocked = true\n", 0, true),
        ("location = '127.0.0.1:3143'\nblocked = true\n", 4, true),
    ] {
        let (machine, _) = machine_with_tools();
        let list = machine.read("usr/local/lib/imirror/files");
        machine.write("usr/local/lib/imirror/files", format!("{list}podman /{DROP_IN}\n").as_bytes());
        machine.write(DROP_IN, format!("{header}{body}").as_bytes());
        let (code, output) = machine.run_setup("--undo");
        assert_eq!((code, machine.path(DROP_IN).exists()), (expected_code, is_kept), "{output}");
        assert_eq!(output.contains("has been edited"), code != 0, "{output}");
    }
}
