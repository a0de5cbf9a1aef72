//! Tests the shell functions that stand for dnf and apk in a build step.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use tempfile::TempDir;

use crate::SHELLS;
use crate::programs::installable_script_text;

/// A directory with the step's scripts, in which `bin/dnf` counts as a program of the system. Its hook only leaves a
/// line in `calls`.
fn step_directory() -> TempDir {
    let directory = TempDir::new().unwrap();
    let here = directory.path().display().to_string();
    let relocate = |name| installable_script_text(name).replace("/usr/local/lib/imirror", &here);
    fs::create_dir(directory.path().join("bin")).unwrap();
    for (name, text) in [
        ("functions", relocate("build-functions").replace("/usr/sbin/*", &format!("{here}/bin/*"))),
        ("bash-env", relocate("build-bash-env")),
        ("run", format!("#!/bin/sh\necho \"$2\" >>{here}/calls; exec \"$@\"\n")),
        ("bin/dnf", "#!/bin/sh\necho \"dnf $* $SETTING\"; [ \"$1\" != fail ]\n".to_owned()),
    ] {
        fs::write(directory.path().join(name), text).unwrap();
        fs::set_permissions(directory.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    directory
}

/// Returns the exit status and the output of a command, and the first argument of each call of the hook.
fn run(directory: &TempDir, command: &[&str], bash_env: &str) -> ((Option<i32>, String), String) {
    let calls = directory.path().join("calls");
    fs::write(&calls, "").unwrap();
    let path = format!("{}/bin:/usr/bin:/bin", directory.path().display());
    let mut program = Command::new(command[0]);
    program.args(&command[1..]).current_dir(directory).env_clear().envs([("PATH", &*path), ("BASH_ENV", bash_env)]);
    let output = program.output().unwrap();
    let calls = fs::read_to_string(calls).unwrap().replace('\n', " ");
    ((output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned()), calls)
}

#[test]
#[ignore = "needs dash and busybox"]
fn shell_behaves_as_without_the_functions_but_calls_the_hook() {
    let directory = step_directory();
    for (script, expected_calls) in [
        ("type dnf; command -v dnf command; command -V hash; SETTING=1 dnf one 'a b'; echo $PATH", "one "),
        ("hash apk || command -v microdnf || type yum || apk", ""),
        (
            "set -eu; hash -r; command false || command cd /; pwd; command -v dnf; dnf one; dnf fail; echo on",
            "one fail ",
        ),
        ("IFS=; retry() { \"$@\" || \"$@\"; }; manager=dnf; retry $manager fail", "fail fail "),
        ("dnf() { command dnf -y \"$@\"; }; dnf one; dnf two", ""),
        ("mkdir -p own; ln -sf /bin/echo own/dnf; PATH=$PWD/own:$PATH; dnf --version | wc -l", ""),
        ("set -x; echo \"$(command -v dnf 2>&1 | tail -n 1)\"; dnf one 2>&1 | grep -c imirror; echo $-", "one "),
    ] {
        for shell in SHELLS.into_iter().chain([&["bash"][..]]) {
            let run = |text: &str| run(&directory, &[shell, &["-c", text]].concat(), "");
            let expected = (run(script).0, expected_calls.to_owned());
            assert_eq!(run(&format!(". ./functions; {script}")), expected, "{shell:?}: {script}");
        }
    }
}

#[test]
fn bash_script_gets_the_functions_only_if_it_names_a_package_manager() {
    let directory = step_directory();
    for (script, expected_calls) in [("echo $_ $? $0 $*; dnf one", "one "), ("echo $_; declare -F", "")] {
        fs::write(directory.path().join("script"), script).unwrap();
        for command in [&["bash", "-eu", "script", "a"][..], &["bash", "-c", script]] {
            let expected = (run(&directory, command, "").0, expected_calls.to_owned());
            assert_eq!(run(&directory, command, "./bash-env"), expected, "{command:?}: {script}");
        }
    }
}
