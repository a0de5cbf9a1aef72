//! Tests how the setup script downloads, verifies and installs the imirror binary, and how it stores the site's public
//! key.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

/// A script that stands in for the imirror binary. Its `pin` subcommand reports the word `right` as the site's public
/// key.
pub(super) const FAKE_BINARY: &str = r#"#!/bin/sh
case $* in
  --version) echo 'imirror 1.0' ;;
  *--help) echo --owner ;;
  'client pin --key=right --fixed '*) printf 'key = right\nfixed = true\n' ;;
  'client pin --key=right '* | 'client pin 127'*) echo 'key = right' ;;
  'client pin '*) echo 'imirror: that node belongs to another site' >&2 && exit 1 ;;
  'client choose '*--explain) echo 'It is the nearest node.' ;;
  'client choose '*) cat "${0%/*}/nodes" ;;
esac
"#;

const INSTALLED_BINARY_PATH: &str = "usr/local/lib/imirror/imirror";
const PINNED_SITE_FILE_PATH: &str = "usr/local/lib/imirror/site";

/// A fake node that serves an imirror binary, together with the setup script that a real node would serve at
/// `/-/setup`.
pub(super) struct FakeNodeServingBinary {
    pub(super) address: String,
    pub(super) script: String,
    downloads: Arc<AtomicUsize>,
}

impl FakeNodeServingBinary {
    /// Starts a node that serves the binary `served`, with a setup script that has the checksum of `expected`.
    pub(super) fn start(expected: &[u8], served: &[u8]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let architecture = String::from_utf8(Command::new("uname").arg("-m").output().unwrap().stdout).unwrap();
        let checksums = format!("\nIMIRROR_BINARIES='00 vax\n{} {}'\n", sha256_hex(expected), architecture.trim());
        let base_script = with_own_checksum(&setup_script().replacen('\n', &checksums, 1));
        let script =
            format!("IMIRROR_SITE='{address}'\nIMIRROR_SITE_KEY=right\nIMIRROR_SOURCE='{address}'\n{base_script}");
        let served = served.to_vec();
        let downloads = Arc::new(AtomicUsize::new(0));
        let counter = downloads.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut request = [0; 4096];
                let length = stream.read(&mut request).unwrap_or(0);
                let body = match String::from_utf8_lossy(&request[..length]).split(' ').nth(1).unwrap_or_default() {
                    "/-/setup.sh" => base_script.as_bytes(),
                    path if path.starts_with("/-/program/") => {
                        counter.fetch_add(1, Ordering::SeqCst);
                        &served[..]
                    }
                    _ => b"FindProxyForURL",
                };
                let _ =
                    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
                let _ = stream.write_all(body);
            }
        });
        Self { address, script, downloads }
    }

    pub(super) fn start_with_valid_binary() -> Self {
        Self::start(FAKE_BINARY.as_bytes(), FAKE_BINARY.as_bytes())
    }

    pub(super) fn run_setup_script(&self, machine: &Machine, flags: &str) -> (i32, String) {
        machine.run_script(&self.script, &["sh"], flags)
    }
}

pub(super) fn apt_machine() -> Machine {
    Machine::with_files(&[("etc/apt/apt.conf.d/x", b"")])
}

#[test]
#[ignore = "needs dash and busybox"]
fn binary_is_downloaded_once_repaired_and_removed_in_every_shell() {
    for shell in SHELLS {
        let node = FakeNodeServingBinary::start_with_valid_binary();
        let machine = apt_machine();
        let run = |flags| machine.run_script(&node.script, shell, flags);
        let before = machine.snapshot_files();
        let (code, output) = run("");
        assert!(
            code == 0 && output.contains("Added: binary /usr/local/libexec/imirror/imirror"),
            "{shell:?}: {output}"
        );
        assert_eq!(
            (&*machine.read(INSTALLED_BINARY_PATH), &*machine.read(PINNED_SITE_FILE_PATH)),
            (FAKE_BINARY, "key = right\n")
        );
        let after = machine.snapshot_files();
        let (code, output) = run("");
        assert!(
            code == 0 && output.contains("already set up") && machine.snapshot_files() == after,
            "{shell:?}: {output}"
        );
        assert_eq!(node.downloads.load(Ordering::SeqCst), 1);
        // Truncate the installed binary. The installed copy of the setup script knows the binary's checksum, so it can
        // repair the binary without any arguments.
        machine.write(INSTALLED_BINARY_PATH, &FAKE_BINARY.as_bytes()[..40]);
        let (code, output) = machine.run_script(&machine.read("usr/local/sbin/imirror-setup"), shell, "");
        assert!(code == 0 && machine.snapshot_files() == after, "{shell:?}: {output}");
        machine.write("var/lib/imirror-client/state.json", b"{}");
        assert_eq!(run("--undo").0, 0);
        fs::remove_dir(machine.path("var/lib")).and_then(|()| fs::remove_dir(machine.path("var"))).unwrap();
        assert_eq!(machine.snapshot_files(), before, "{shell:?}");
    }
}

#[test]
fn setup_with_unusable_binary_uses_a_fixed_node_list_and_explains_why() {
    let working = FAKE_BINARY.as_bytes();
    let old_c_library = b"#!/bin/sh\necho \"libc.so.6: version \\`GLIBC_2.34' not found\" >&2; exit 1\n";
    let other_c_library = b"#!/lib/no-such-loader\n";
    let other_architecture = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x4b\0(\n";
    let old_version = b"#!/bin/sh\n[ $1 = --version ] && echo imirror 0.1\n";
    let cases: [(&[u8], &[u8], &str); 7] = [
        (working, &working[..40], "is incomplete or does not match the checksum"),
        (working, b"#!/bin/sh\nrm \"$0\"; echo imirror 1.0\n", "is incomplete or does not match the checksum"),
        (b"", b"", "it is damaged"),
        (old_c_library, old_c_library, "needs a newer C library"),
        (other_c_library, other_c_library, "such as musl"),
        (other_architecture, other_architecture, "built for another architecture"),
        (old_version, old_version, "imirror 0.1 is too old"),
    ];
    let assert_setup_without_binary = |node: &FakeNodeServingBinary, script: &str, reason: &str| {
        let machine = apt_machine();
        let (code, output) = machine.run_script(script, &["sh"], "");
        assert!(code == 0 && output.contains(reason) && output.contains("--binary FILE"), "{reason}: {output}");
        assert_eq!(machine.read("usr/local/lib/imirror/nodes").trim(), node.address);
        let is_leftover = |path: &PathBuf| {
            path.ends_with(INSTALLED_BINARY_PATH)
                || path.ends_with(PINNED_SITE_FILE_PATH)
                || path.ends_with(".imirror.download")
        };
        assert!(
            machine.path("etc/apt/apt.conf.d/0-imirror.conf").exists()
                && !machine.snapshot_files().keys().any(is_leftover)
        );
    };
    for (expected, served, reason) in cases {
        let node = FakeNodeServingBinary::start(expected, served);
        assert_setup_without_binary(&node, &node.script, reason);
    }
    let node = FakeNodeServingBinary::start_with_valid_binary();
    assert_setup_without_binary(
        &node,
        &node.script.replace("kernel=$(uname -m)", "kernel=riscv64"),
        "no binary for riscv64",
    );
}

#[test]
fn binary_is_chosen_by_the_user_space_instead_of_the_kernel() {
    let node = FakeNodeServingBinary::start_with_valid_binary();
    let release = "x86_64 aarch64 x86_64_musl aarch64_musl";
    for (kernel, bits, c_library, offered, chosen) in [
        ("aarch64", 64, "glibc", release, "aarch64"),
        ("aarch64", 32, "glibc", "aarch64 arm aarch64_musl", "arm"),
        ("aarch64", 32, "glibc", release, "aarch64_musl"),
        ("armv7l", 32, "glibc", "aarch64 arm", "arm"),
        ("x86_64", 32, "glibc", "x86_64 i686", "i686"),
        ("x86_64", 64, "musl", release, "x86_64_musl"),
    ] {
        let machine = apt_machine();
        machine.install_fake_program("uname", &format!("#!/bin/sh\necho {kernel}\n"));
        machine.install_fake_program("getconf", &format!("#!/bin/sh\necho {bits}\n"));
        machine.write("usr/bin/ldd", c_library.as_bytes());
        // Only the expected choice has the checksum of the binary that the node serves.
        let checksum = |target| sha256_hex(if target == chosen { FAKE_BINARY } else { "other" });
        let lines: String = offered.split(' ').map(|target| format!("{} {target}\n", checksum(target))).collect();
        let script = node.script.replace("\n{ main", &format!("\nIMIRROR_BINARIES='{lines}'\n{{ main"));
        let path = format!("PATH={}:/usr/bin:/bin", machine.path("bin").display());
        let (code, output) = machine.run_script(&script, &["env", &path, "sh"], "");
        assert!(code == 0 && output.contains("Added: binary"), "{kernel} {bits} {c_library}: {output}");
    }
}

#[test]
fn system_with_musl_gets_the_binary_for_glibc_only_if_it_has_the_loader() {
    let node = FakeNodeServingBinary::start_with_valid_binary();
    let machine = apt_machine();
    machine.write("usr/bin/ldd", b"musl");
    let (code, output) = node.run_setup_script(&machine, "");
    assert!(code == 0 && output.contains("HTTPS repositories bypass the cache"), "{output}");
    let (_, status) = node.run_setup_script(&machine, "--status");
    assert!(status.contains("fixed list") && !status.contains("without --node"), "{status}");
    machine.write("lib64/ld-linux-x86-64.so.2", b"");
    assert!(node.run_setup_script(&machine, "").1.contains("Added: binary"));
}

#[test]
fn compressed_binary_is_preferred_and_the_plain_binary_is_the_fallback() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(FAKE_BINARY.as_bytes()).unwrap();
    for (served, downloads) in [(encoder.finish().unwrap(), 1), (FAKE_BINARY.into(), 2)] {
        let node = FakeNodeServingBinary::start(FAKE_BINARY.as_bytes(), &served);
        let machine = apt_machine();
        // Make the script treat the node as another machine.
        let (code, output) = machine.run_script(&node.script.replace("localhost:* | 127.* | ", ""), &["sh"], "");
        assert!(code == 0 && machine.read(INSTALLED_BINARY_PATH) == FAKE_BINARY, "{output}");
        assert_eq!(node.downloads.load(Ordering::SeqCst), downloads);
    }
}

#[test]
fn site_key_outlasts_a_damaged_download_of_the_binary() {
    let machine = apt_machine();
    let node = FakeNodeServingBinary::start(FAKE_BINARY.as_bytes(), b"damaged");
    assert_eq!(machine.run_script(&node.script.replace("KEY=right", "KEY=earlier"), &["sh"], "").0, 0);
    machine.install_fake_program("imirror", FAKE_BINARY);
    let (code, output) = machine.run_setup(&format!("--binary {}", machine.path("bin/imirror").display()));
    assert!(code == 1 && output.contains("belongs to another site"), "{output}");
}

#[test]
fn setup_of_a_new_version_for_one_package_manager_renews_the_hooks_of_the_others() {
    let machine = Machine::with_files(&[("etc/apt/apt.conf.d/x", b""), ("etc/pacman.conf", b"[core]\n")]);
    let node = FakeNodeServingBinary::start_with_valid_binary();
    assert_eq!(node.run_setup_script(&machine, "--family apt").0, 0);
    let newer = node.script.replace("$SESSION_ENDED", "$NEWER_NAME").replacen("IMIRROR_SCRIPT=", "IMIRROR_SCRIPT=0", 1);
    assert_eq!(machine.run_script(&newer, &["sh"], "--family pacman").0, 0);
    assert!(machine.read("usr/local/lib/imirror/apt/transport.pl").contains("$NEWER_NAME"));
}

#[test]
fn failed_upgrade_keeps_the_installed_binary() {
    let machine = apt_machine();
    assert_eq!(FakeNodeServingBinary::start_with_valid_binary().run_setup_script(&machine, "").0, 0);
    let (code, output) = FakeNodeServingBinary::start(b"newer", b"new").run_setup_script(&machine, "");
    assert!(code == 0 && output.contains("the installed imirror binary was kept"), "{output}");
    assert_eq!(
        (&*machine.read(INSTALLED_BINARY_PATH), &*machine.read(PINNED_SITE_FILE_PATH)),
        (FAKE_BINARY, "key = right\n")
    );
}

#[test]
fn wrong_site_key_changes_nothing_and_a_fixed_node_list_is_pinned_too() {
    let node = FakeNodeServingBinary::start_with_valid_binary();
    let machine = apt_machine();
    let before = machine.snapshot_files();
    let (code, output) = node.run_setup_script(&machine, "--site-key wrong");
    assert!(code == 1 && output.contains("belongs to another site") && machine.snapshot_files() == before, "{output}");
    assert_eq!(node.run_setup_script(&machine, "").0, 0);
    // A setup run without `--site-key` must keep the site key that is already stored, and must not trust whichever site
    // now responds at the node's address.
    machine.write(PINNED_SITE_FILE_PATH, b"key = earlier\n");
    assert_eq!(machine.run_setup(&format!("--site {}", node.address)).0, 0);
    assert_eq!(machine.read(PINNED_SITE_FILE_PATH), "key = earlier\n");
    let (code, output) = machine.run_setup(&format!("--node {}", node.address));
    assert!(code == 1 && output.contains("add --site-key"), "{output}");
    assert_eq!(node.run_setup_script(&machine, &format!("--node {}", node.address)).0, 0);
    assert_eq!(machine.read(PINNED_SITE_FILE_PATH), "key = right\nfixed = true\n");
}

/// The setup script upgrades the binary. Then its test of one package manager fails, it removes that package manager's
/// files, and the user presses Ctrl-C.
#[test]
fn ctrl_c_after_an_upgrade_and_a_failed_test_restores_the_previous_setup() {
    let machine = apt_machine();
    assert_eq!(FakeNodeServingBinary::start_with_valid_binary().run_setup_script(&machine, "").0, 0);
    let before = machine.snapshot_files();
    let newer = format!("{FAKE_BINARY}# newer\n");
    let node = FakeNodeServingBinary::start(newer.as_bytes(), newer.as_bytes());
    let interrupting_code =
        "\ntest_family() { family=$1; uninstall_and_report - broken; kill -INT $$; }\n{ main \"$@\"; }\n";
    // A script's background jobs ignore SIGINT, and a shell cannot trap a signal that was ignored when it started.
    let shell = ["perl", "-e", "$SIG{INT} = 'DEFAULT'; exec @ARGV", "sh"];
    let (code, output) =
        machine.run_script(&node.script.replace("\n{ main \"$@\"; }\n", interrupting_code), &shell, "");
    assert!(code == 1 && output.contains("nothing was changed: the setup was interrupted"), "{output}");
    assert_eq!(machine.snapshot_files(), before);
}
