//! Interrupts the setup script and the real binary after their file operations, in a system image.
//!
//! A normal run takes a sample of the operations. `IMIRROR_INTERRUPT=FIRST,STRIDE` chooses another sample, and `0,1`
//! chooses all operations.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

use imirror_tests::node::{Node, imirror_binary};
use tempfile::TempDir;

const DEFAULT_SAMPLE: &str = "13,47";

const CREATE_IMAGE: &str = r#"mkdir root; cd root
    mkdir -p etc/apt/apt.conf.d etc/docker etc/ostree/remotes.d usr/bin usr/lib/systemd
    touch usr/bin/dockerd usr/lib/systemd/systemd; printf '{\n  "debug": true\n}' >etc/docker/daemon.json
    printf '[remote "os"]\nurl=https://example.org\n' >etc/ostree/remotes.d/os.conf"#;
const SET_UP: &str = "sh ./setup --root $PWD/root --binary imirror --node $NODE --family default --family docker";
const UNDO: &str = "sh ./setup --root $PWD/root --undo";

/// Stands in for a program that changes files. The file `left` counts the operations until the signal, which is then
/// repeated at each operation of the rollback.
const COUNTING_PROGRAM: &str = r#"#!/bin/sh
PATH=/usr/bin:/bin
${0##*/} "$@" || exit
case $* in *$PWD/root/*) ;; *) exit 0 ;; esac
read -r left <left; echo $((left - 1)) >left
[ $left -gt 0 ] || kill -$SIGNAL 0
"#;

/// Stands in for the binary, which calls `fsync` before and after it replaces a file, and after it deletes one.
const COUNTING_BINARY: &str = r#"#!/bin/sh
case $SIGNAL:$* in ?*:*--results*) ;; *) exec "$IMIRROR" "$@" ;; esac
read -r left <left
strace -o calls -e trace=fsync -e inject=fsync:signal=$SIGNAL:when=$((left + 1)) "$IMIRROR" "$@"
status=$? left=$((left - $(grep -c ^fsync calls)))
echo $left >left
[ $left -ge 0 ] || kill -$SIGNAL 0
exit $status
"#;

struct Image {
    directory: TempDir,
    node: Node,
}

impl Image {
    fn new() -> Self {
        let image = Self { directory: TempDir::new().unwrap(), node: Node::start(&[], "") };
        for (name, text) in [("count", COUNTING_PROGRAM), ("imirror", COUNTING_BINARY)] {
            fs::write(image.directory.path().join(name), text).unwrap();
            fs::set_permissions(image.directory.path().join(name), Permissions::from_mode(0o755)).unwrap();
        }
        image.shell("mkdir bin tmp; for name in cp ln mkdir mv rm rmdir sync; do ln -s ../count bin/$name; done");
        image.shell("curl -fsS -o setup http://$NODE/-/setup.sh");
        image.shell(CREATE_IMAGE);
        image
    }

    fn run(&self, script: &str) -> Output {
        let mut command = Command::new("env");
        command.args(["--default-signal", "sh", "-ec", script]).current_dir(&self.directory).process_group(0);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("TMPDIR", self.directory.path().join("tmp"));
        command.env("NODE", self.node.address()).env("IMIRROR", imirror_binary()).output().unwrap()
    }

    #[track_caller]
    fn shell(&self, script: &str) -> String {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn files(&self) -> String {
        self.shell("find root -printf '%p %m %l\\n' | sort; find root -type f -exec cksum {} + | sort")
    }
}

/// Interrupts `command` in the image that `preparation` creates. The exit code must tell the state of the files, and a
/// later undo must restore the original image, with or without a setup in between.
fn assert_survives_interruptions(preparation: &str, command: &str) {
    let image = Image::new();
    let original = image.files();
    image.shell(&format!("{preparation}; cp -a root prepared"));
    let before = image.files();
    let run_until = |signal: &str, operation: usize| {
        println!("SIG{signal} after operation {operation}");
        image.shell(&format!("rm -r root; cp -a prepared root; echo {operation} >left"));
        image.run(&format!("exec env SIGNAL={signal} PATH=$PWD/bin:$PATH {command}"))
    };
    let uninterrupted = run_until("KILL", 1000);
    let after = image.files();
    let count = 1000 - image.shell("cat left").trim().parse::<usize>().unwrap();
    assert!(uninterrupted.status.success() && after != before && count > 10, "{uninterrupted:?}");

    let sample = std::env::var("IMIRROR_INTERRUPT").unwrap_or(DEFAULT_SAMPLE.to_owned());
    let (first, stride) = sample.split_once(',').unwrap();
    for (round, operation) in (first.parse().unwrap()..count).step_by(stride.parse().unwrap()).enumerate() {
        let output = run_until("INT", operation);
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
        assert_eq!(&image.files(), if output.status.success() { &after } else { &before }, "{output:?}");

        assert_eq!(run_until("KILL", operation).status.code(), None);
        if round % 2 == 1 {
            image.shell(SET_UP);
        }
        image.shell(UNDO);
        assert_eq!(image.files(), original);
    }
}

#[test]
#[ignore = "needs strace"]
fn interrupted_setup_can_be_undone() {
    assert_survives_interruptions("true", SET_UP);
}

#[test]
#[ignore = "needs strace"]
fn interrupted_upgrade_can_be_undone() {
    let earlier_setup = format!(
        "{SET_UP}; here=/usr/local/lib/imirror
        for file in $here/apt/transport.pl /etc/systemd/system/imirror-proxy.service; do echo >>root$file; done
        touch root$here/obsolete; echo apt $here/obsolete >>root$here/files"
    );
    assert_survives_interruptions(&earlier_setup, SET_UP);
}

#[test]
#[ignore = "needs strace"]
fn interrupted_undo_can_be_finished() {
    assert_survives_interruptions(SET_UP, UNDO);
}

#[test]
#[ignore = "needs strace"]
fn interrupted_undo_of_one_tool_can_be_finished() {
    assert_survives_interruptions(SET_UP, &format!("{UNDO} --family docker"));
}
