//! Tests the setup script by running it with `--root` on temporary directories, against a fake node.
#![cfg(test)]

mod automation;
mod binary;
mod build_steps;
mod choices;
mod programs;
mod safety;
mod tools;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use imirror_client::scripts::setup_script;
use imirror_common::hashing::sha256_hex;

/// Returns the setup script as a node without binaries serves it.
fn script() -> &'static str {
    static SCRIPT: LazyLock<String> = LazyLock::new(|| with_own_checksum(setup_script()));
    &SCRIPT
}

fn with_own_checksum(script: &str) -> String {
    script.replacen('\n', &format!("\nIMIRROR_SCRIPT={}\n", sha256_hex(script)), 1)
}

/// The shells that distributions install as `sh`.
const SHELLS: [&[&str]; 3] = [&["dash"], &["bash", "--posix"], &["busybox", "sh"]];

/// Starts a fake node that returns the same mirrors for every mirror list, and returns the node's address.
fn start_fake_node() -> String {
    const MIRROR_LIST_BODY: &str = "http://43.example.org/f/43/x86_64/os/\nhttps://two.example.org/fedora43/\nhttps://evil.example.org/ x\n\
                           ftp://no.example.org/\nhttps://three.example.org/\nhttps://four.example.org/\n";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap_or(0);
            let path = String::from_utf8_lossy(&request[..length]).split(' ').nth(1).unwrap_or_default().to_owned();
            let (status, body) = match path.as_str() {
                "/-/setup.sh" => ("200 OK", script()),
                "/-/proxy.pac" => ("200 OK", "function FindProxyForURL(url, host) {}"),
                path if path.contains("epel-z-10&") => ("200 OK", "https://example.org/epel/10z/x86_64/\n"),
                path if path.contains("/-/list/") && path.contains("/-/?") => ("200 OK", MIRROR_LIST_BODY),
                path if path.contains("missing") => ("404 Not Found", ""),
                _ => ("200 OK", "x"),
            };
            let length = body.len();
            let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
        }
    });
    address.to_string()
}

/// The root file system of a test machine, in a temporary directory.
struct Machine(tempfile::TempDir);

impl Machine {
    fn with_files(files: &[(&str, &[u8])]) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|(path, text)| machine.write(path, text));
        machine
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &[u8]) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.path(path)).unwrap()).into_owned()
    }

    /// Returns the names, permissions and contents of all files.
    fn snapshot_files(&self) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
        fn collect_files(dir: &Path, snapshot: &mut BTreeMap<PathBuf, (u32, Vec<u8>)>) {
            for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                let metadata = fs::symlink_metadata(&path).unwrap();
                let text = if metadata.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
                snapshot.insert(path.clone(), (metadata.permissions().mode(), text));
                if metadata.is_dir() {
                    collect_files(&path, snapshot);
                }
            }
        }
        let mut snapshot = BTreeMap::new();
        collect_files(self.0.path(), &mut snapshot);
        snapshot
    }

    /// Runs the setup script in `shell` with `--root` set to this machine. Returns the exit code, and the output with
    /// the temporary directory's path removed.
    fn run_setup_in_shell(&self, shell: &[&str], flags: &str) -> (i32, String) {
        self.run_script(script(), shell, flags)
    }

    fn run_script(&self, script: &str, shell: &[&str], flags: &str) -> (i32, String) {
        let mut sh = Command::new(shell[0]);
        sh.args(&shell[1..]).args(["-s", "--", "--root"]).arg(self.0.path()).args(flags.split_whitespace());
        let mut child = sh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        let result = child.wait_with_output().unwrap();
        let output = [result.stdout, result.stderr].concat();
        let output = String::from_utf8_lossy(&output).replace(self.0.path().to_str().unwrap(), "");
        (result.status.code().unwrap(), output)
    }

    fn run_setup(&self, flags: &str) -> (i32, String) {
        self.run_setup_in_shell(&["sh"], flags)
    }

    fn install_fake_program(&self, name: &str, text: &str) {
        let path = format!("bin/{name}");
        self.write(&path, text.as_bytes());
        fs::set_permissions(self.path(&path), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Runs the setup script in `sh`, and puts the fake programs in the machine's `bin` directory first in `PATH`.
    fn run_with_fake_programs(&self, flags: &str) -> (i32, String) {
        let path = format!("PATH={}:/usr/bin:/bin", self.path("bin").display());
        self.run_setup_in_shell(&["env", &path, "sh"], flags)
    }
}

const UNUSUAL_DNF_REPO: &[u8] =
    b"\xef\xbb\xbf[first]\r\nname=caf\xe9\r\nbaseurl = http://one.example.org/$basearch,http://two.example.org/\r\n  \
    https://three.example.org/\r\nenabled=1\r\n\r\n[first]\r\nbaseurl=\r\n   https://again.example.org/\r\n\
    [fedora]\nrepo_gpgcheck=0\nmetalink=https://example.org/metalink?repo=f-$releasever&arch=$basearch&protocol=https,http";
const UNUSUAL_APT_SETTINGS: &[u8] =
    b"Acquire::http { Proxy \"http://old:3142\"; };\nAcquire::http {\n Proxy \"http://old:3142\";\n };\n\
    Acquire::http { Proxy \"http://old:3142\";\n };\nAcquire::https::Proxy \"DIRECT\";";
const UNUSUAL_APT_SOURCES: &[u8] =
    b"# \xe9\nTypes: deb\nURIs: https://one.example.org/debian\n http://two.example.org/debian\n# between\n \
    https://three.example.org/\nSuites: stable\n\ntypes: deb\nuris: https://four.example.org/\nSuites: ./";

fn machine_with_unusual_configs() -> Machine {
    let machine = Machine::with_files(&[
        ("etc/os-release", b"ID=fedora\nVERSION_ID=43\n"),
        ("etc/NetworkManager/NetworkManager.conf", b""),
        ("etc/yum.repos.d/odd one.repo", UNUSUAL_DNF_REPO),
        ("etc/dnf/dnf.conf", b"[main]\nproxy=http://old:3142"),
        ("etc/apt/apt.conf.d/30imirror", b"Acquire::http::Proxy \"http://old:3142\";"),
        ("etc/apt/apt.conf.d/00proxy", UNUSUAL_APT_SETTINGS),
        ("etc/apt/sources.list", b"deb [ arch=amd64  signed-by=/x ] https://one.example.org/a\\b stable main\r\ndeb https://x.example.org ./"),
        ("etc/apt/sources.list.d/odd.sources", UNUSUAL_APT_SOURCES),
        ("etc/apt/sources.list.d/cloud.sources", b"Types: deb\nURIs: mirror+file:///etc/apt/mirrors/a.list\nSuites: x\n"),
        ("etc/apt/mirrors/a.list", b"https://example.org/debian"),
        ("etc/zypp/repos.d/s:oss.repo", b"[s:oss]\nenabled=1\nbaseurl=https://example.org/43/oss?a=b&c=%25\nservice=s\r"),
        ("etc/zypp/services.d/s.service", b"[s]\nenabled = 1\nurl = dir:/usr/share/s\n"),
        (
            "etc/pacman.conf",
            b"[options]\nInclude = /etc/pacman.d/*.conf\n[core]\nSigLevel = Required\nInclude = /etc/pacman.d/mirrorlist",
        ),
        ("etc/pacman.d/more.conf", b"[options]\nColor\n[multilib]\nInclude=/etc/pacman.d/mirrorlist\n"),
        ("etc/pacman.d/mirrorlist", b"#Server = http://no.example.org/\nServer = https://example.org/$repo/os/$arch\n"),
        ("etc/apk/repositories", b"/media/cdrom/apks\n@edge https://example.org/alpine/edge/main\nhttp://example.org/x"),
        ("etc/apk/repositories.d/a.list", b"v3 https://example.org/alpine main # x\nset -default A=https\nndx https://example.org/x.adb"),
    ]);
    fs::set_permissions(machine.path("etc/yum.repos.d/odd one.repo"), fs::Permissions::from_mode(0o440)).unwrap();
    machine
}

/// Returns the mode and content of the machine's files, except those that the setup script installs.
fn files_not_owned_by_imirror(machine: &Machine) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
    let is_written_by_imirror = |text: &[u8]| String::from_utf8_lossy(text).contains("Written by imirror");
    let dir = machine.path("usr/local/lib/imirror");
    machine
        .snapshot_files()
        .into_iter()
        .filter(|(path, (_, text))| !path.starts_with(&dir) && !text.is_empty() && !is_written_by_imirror(text))
        .collect()
}

#[test]
#[ignore = "needs dash and busybox"]
fn setup_changes_only_its_own_files_and_undo_removes_them_in_every_shell() {
    let node = start_fake_node();
    let mut expected = None;
    for shell in SHELLS {
        let machine = machine_with_unusual_configs();
        let before = machine.snapshot_files();
        let third_party_files = files_not_owned_by_imirror(&machine);
        let setup_flags = format!("--node {node}");
        let (code, output) = machine.run_setup_in_shell(shell, &format!("{setup_flags} --dry-run"));
        assert!(
            code == 0
                && output.contains("\n+++ /etc/apt/apt.conf.d/0-imirror.conf")
                && machine.snapshot_files() == before,
            "{shell:?}: {output}"
        );
        let (code, output) = machine.run_setup_in_shell(shell, &setup_flags);
        assert!(
            code == 0 && output.contains("To undo it, run /usr/local/sbin/imirror-setup --undo"),
            "{shell:?}: {output}"
        );
        assert_eq!(files_not_owned_by_imirror(&machine), third_party_files, "{shell:?}");
        assert_eq!(machine.read("usr/local/lib/imirror/nodes"), format!("{node}\n"));
        let after = machine.snapshot_files();
        let (code, output) = machine.run_setup_in_shell(shell, &setup_flags);
        assert!(
            code == 0 && output.contains("already set up") && machine.snapshot_files() == after,
            "{shell:?}: {output}"
        );
        let texts: Vec<_> = after.into_values().collect();
        assert_eq!(*expected.get_or_insert_with(|| texts.clone()), texts, "{shell:?}");
        // The installed copy of the script can undo the setup on its own, without a node.
        let script = machine.path("usr/local/sbin/imirror-setup");
        let mut undo = Command::new(shell[0]);
        undo.args(&shell[1..]).arg(script).arg("--undo").arg("--root").arg(machine.0.path());
        assert!(undo.output().unwrap().status.success());
        assert_eq!(machine.snapshot_files(), before, "{shell:?}");
    }
}

#[test]
fn error_while_moving_files_into_place_restores_every_file() {
    let machine = machine_with_unusual_configs();
    // Make `mv` fail for the last file that the script moves into place.
    let mv = "#!/bin/sh\ncase $* in *usr/local/sbin/imirror-setup) echo 'mv: busy' >&2; exit 1 ;; esac\nexec /bin/mv \"$@\"\n";
    machine.install_fake_program("mv", mv);
    let before = machine.snapshot_files();
    let (code, output) = machine.run_with_fake_programs(&format!("--node {}", start_fake_node()));
    assert!(
        code == 1 && output.contains("nothing was changed: cannot change /usr/local/sbin/imirror-setup: mv: busy"),
        "{output}"
    );
    assert_eq!(machine.snapshot_files(), before);
}

/// The second setup run starts after the first run has read the list of installed files, but before the first run has
/// written the new list.
#[test]
fn two_runs_at_once_wait_for_each_other() {
    let machine = Machine::with_files(&[("etc/apt/apt.conf.d/x", b""), ("etc/pacman.conf", b"[core]\n")]);
    let node = start_fake_node();
    let dir = tempfile::tempdir().unwrap();
    let first = dir.path().join("first");
    let second = dir.path().join("second");
    let blocking_script = format!(
        "#!/bin/sh\n: >{}; until [ -e {} ]; do :; done; exec /bin/sort \"$@\"\n",
        first.display(),
        second.display()
    );
    machine.install_fake_program("sort", &blocking_script);
    machine.install_fake_program(
        "flock",
        &format!("#!/bin/sh\n[ ! -e {} ] || : >{}; exec /usr/bin/flock \"$@\"\n", first.display(), second.display()),
    );
    let before = machine.snapshot_files();
    std::thread::scope(|scope| {
        let apt = scope.spawn(|| machine.run_with_fake_programs(&format!("--node {node} --family apt")));
        while !first.exists() && !apt.is_finished() {
            std::thread::yield_now();
        }
        assert_eq!(machine.run_with_fake_programs(&format!("--node {node} --family pacman")).0, 0);
        assert_eq!(apt.join().unwrap().0, 0);
    });
    let list = machine.read("usr/local/lib/imirror/files");
    assert!(list.contains("\napt ") && list.contains("\npacman "), "{list}");
    assert_eq!(machine.run_setup("--undo").0, 0);
    assert_eq!(machine.snapshot_files(), before);
}

/// If the imirror wrapper comes first in `PATH` but a sudo rule names only the real package manager, sudo requires a
/// password or refuses the command.
#[test]
fn sudo_rule_that_names_the_real_program_keeps_working() {
    let machine = Machine::with_files(&[("etc/pacman.conf", b"[core]\n"), ("etc/apt/apt.conf.d/x", b"")]);
    machine.install_fake_program("pacman", "");
    let setup_flags = format!("--node {}", start_fake_node());
    let wrapper = machine.path("usr/local/bin/pacman");
    let rules: [(&str, bool); 6] = [
        ("%wheel ALL=(ALL) ALL", true),
        ("joe ALL=(root) NOPASSWD: /bin/pacman -Syu", false),
        ("joe ALL=(root) NOPASSWD: /usr/bin/pacman, /usr/local/bin/pacman", true),
        ("Cmnd_Alias UPDATE=/usr/bin/pacman", false),
        ("joe ALL = /usr/bin/", false),
        (
            "# joe ALL=/usr/bin/pacman\nDefaults secure_path=\"/usr/local/bin:/usr/bin:/bin\"\njoe ALL=/usr/bin/pacman-key",
            true,
        ),
    ];
    for (rule, is_set_up) in rules {
        machine.write("etc/sudoers.d/joe", rule.as_bytes());
        let (code, output) = machine.run_setup(&setup_flags);
        assert_eq!((code, wrapper.exists()), (0, is_set_up), "{rule}: {output}");
        let reason =
            "Not cached: pacman: a sudo rule names /bin/pacman and would block the imirror wrapper. Add /usr/local/";
        assert_eq!(output.contains(reason), !is_set_up, "{rule}: {output}");
    }
    // The imirror wrapper is written even if sudo finds the real package manager first, because it still serves all
    // other callers.
    machine.write("etc/sudoers", b"Defaults secure_path=/bin:/usr/local/bin\njoe ALL=/usr/bin/pacman\n");
    let (code, output) = machine.run_setup(&setup_flags);
    assert!(code == 0 && wrapper.exists() && output.contains("pacman when run by sudo: /bin comes before"), "{output}");
    // The output must suggest `hash -r`, because an open shell would keep looking for the removed wrapper.
    let (code, output) = machine.run_setup("--undo");
    assert!(
        code == 0
            && !wrapper.exists()
            && output.contains("/usr/local/bin/pacman does not exist, run: hash -r\nSetup removed"),
        "{output}"
    );
}

#[test]
fn transactional_update_system_is_left_unchanged() {
    let machine = Machine::with_files(&[("etc/apt/apt.conf.d/x", b"")]);
    let mkdir = "#!/bin/sh\ncase $* in */usr/*) echo 'mkdir: Read-only file system' >&2; exit 1 ;; esac\nexec /bin/mkdir \"$@\"\n";
    machine.install_fake_program("mkdir", mkdir);
    machine.install_fake_program("transactional-update", "");
    let before = machine.snapshot_files();
    let (code, output) = machine.run_with_fake_programs(&format!("--node {}", start_fake_node()));
    assert!(
        code == 1 && output.contains("Read-only file system; run this in `transactional-update shell`"),
        "{output}"
    );
    assert_eq!(machine.snapshot_files(), before);
    // /usr/local is a separate subvolume that is not mounted in the transactional-update shell. Files written there
    // would be hidden after the transaction, so the setup must refuse to run.
    machine.write("etc/fstab", b"UUID=1 /usr/local btrfs subvol=/@/usr/local 0 0\n");
    let (code, output) = machine
        .run_setup_in_shell(&["env", "TRANSACTIONAL_UPDATE=true", "sh"], &format!("--node {}", start_fake_node()));
    assert!(code == 1 && output.contains("run `mount /usr/local` first"), "{output}");
}

#[test]
fn truncated_script_changes_nothing() {
    let machine = machine_with_unusual_configs();
    let before = machine.snapshot_files();
    let node = start_fake_node();
    let ends = (1..script().len()).rev().take(24).chain((1..script().len()).step_by(script().len() / 20));
    for end in ends.filter(|end| script().is_char_boundary(*end) && *end < script().trim_end().len()) {
        let mut sh = Command::new("sh");
        sh.args(["-s", "--", "--node", &node, "--root"]).arg(machine.0.path()).stdin(Stdio::piped());
        let mut child = sh.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(&script().as_bytes()[..end]);
        child.wait().unwrap();
        assert_eq!(machine.snapshot_files(), before, "{end}");
    }
}

#[test]
fn wrong_usage_exits_2_with_the_reason() {
    let machine = Machine::with_files(&[("etc/yum.repos.d/a.repo", b"[a]\nbaseurl=https://example.org/\n")]);
    for (flags, reason) in [
        ("", "Use --node HOST:PORT"),
        ("--node", "--node requires a value"),
        ("--node 2001:db8::1", "put an IPv6 address in brackets"),
        ("--node lab1;x", "not a valid host name"),
        ("--node lab1:0", "not a valid port"),
        ("--node lab1:65536", "not a valid port"),
        ("--node $(x):1", "not a valid host name"),
        ("--node lab1 --family yum", "expected one of"),
        ("--node lab1 --exclude user@example.org", "expected a host, a URL or the name of a repository"),
        ("--node lab1 --base a=x", "expected ID=URL"),
        ("--node lab1 --root /nowhere", "no such directory"),
        ("--nod lab1", "Unknown option: --nod"),
    ] {
        let (code, output) = machine.run_setup(flags);
        assert!(code == 2 && output.contains(reason), "{flags}: {output}");
    }
    let (code, output) = machine.run_setup("--node lab1 --family pacman");
    assert!(code == 1 && output.contains("pacman is not installed: /etc/pacman.conf does not exist"), "{output}");
    assert!(machine.run_setup("--help").1.contains("--undo"));
}

#[test]
fn third_party_file_at_a_path_that_the_setup_needs_is_kept() {
    let machine =
        Machine::with_files(&[("etc/apt/apt.conf.d/0-imirror.conf", b"theirs"), ("etc/apt/sources.list", b"")]);
    let before = machine.snapshot_files();
    let (code, output) = machine.run_setup(&format!("--node {}", start_fake_node()));
    assert!(
        code == 1 && output.contains("/etc/apt/apt.conf.d/0-imirror.conf because somebody else's file"),
        "{output}"
    );
    assert_eq!(machine.snapshot_files(), before);
}
