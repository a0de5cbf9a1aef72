//! Tests `imirror client exec` with a shell and a real pip. `languages.rs` tests it with conda, pixi, Go and Hugging
//! Face.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::process::{Command, Output, Stdio};

use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::requirements::require_user_namespaces;
use imirror_tests::sha256_hex;
use tempfile::TempDir;

use crate::indexes::{build_wheel, start_origin_and_node};

/// A user with an empty home directory, whose pip names `origin` as PyPI.
struct User {
    origin: Origin,
    node: Node,
    home: TempDir,
}

impl User {
    fn new() -> Self {
        let (origin, node, home) = start_origin_and_node();
        let models = home.path().join("lib/python3/site-packages/pip/_internal/models");
        for directory in [&models, &home.path().join("bin"), &home.path().join("tmp")] {
            fs::create_dir_all(directory).unwrap();
        }
        let source = format!("\nPyPI = PackageIndex('https://{0}/', file_storage_domain='{0}')", origin.address());
        fs::write(models.join("index.py"), source).unwrap();
        symlink(imirror_binary(), home.path().join("bin/imirror-exec")).unwrap();
        Self { origin, node, home }
    }

    /// Returns a command that runs `script` under `imirror-exec` with these options.
    fn command(&self, options: &[&str], script: &str) -> Command {
        let home = self.home.path();
        // Hide the pip settings of the machine that runs the test.
        let hide = "[ ! -e /etc/pip.conf ] || mount --bind /dev/null /etc/pip.conf; exec imirror-exec \"$@\"";
        require_user_namespaces();
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-ec", hide, "sh"]);
        command.args(options).args(["sh", "-c", script]).current_dir(home).env_clear();
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", home.display())).env("HOME", home);
        command.env("TMPDIR", home.join("tmp")).env("SSL_CERT_FILE", home.join("ca.pem"));
        command
    }

    fn run(&self, variables: &[(&str, &str)], script: &str) -> String {
        stdout_of(self.command(&["--site", &self.node.address()], script).envs(variables.to_vec()).output().unwrap())
    }
}

#[track_caller]
fn stdout_of(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn exit_status_and_signals_reach_their_target_and_no_file_is_left() {
    let user = User::new();
    let site = ["--site", &user.node.address()];
    for (script, status) in [("exit 7", 7), ("kill -KILL $$", 137)] {
        assert_eq!(user.command(&site, script).status().unwrap().code(), Some(status));
    }
    let missing = user.command(&[site[0], site[1], "--", "no-such-command"], "").output().unwrap();
    assert!(missing.status.code() == Some(127) && String::from_utf8_lossy(&missing.stderr).contains("no-such-command"));

    // The script reports that it is ready once its parent catches SIGTERM, which is bit 14 of the mask.
    let script = "trap 'exit 9' TERM; until grep -q '^SigCgt:.*[4-7c-f]...$' /proc/$PPID/status; do :; done
        echo ready; while :; do sleep 0.1; done";
    let mut running = user.command(&site, script).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(running.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    assert!(Command::new("kill").arg(running.id().to_string()).status().unwrap().success());
    assert_eq!(running.wait().unwrap().code(), Some(9));
    assert_eq!(fs::read_dir(user.home.path().join("tmp")).unwrap().count(), 0);
}

#[test]
fn command_runs_unchanged_without_a_node_of_the_site_or_with_a_socks_proxy() {
    let (user, other_site) = (User::new(), Node::start(&[], ""));
    let key_of = |node: &Node| {
        let site = stdout_of(node.command(&["site", "show", "--json"]).output().unwrap());
        serde_json::from_str::<serde_json::Value>(&site).unwrap()["key"].as_str().unwrap().to_owned()
    };
    let (address, script) = (user.node.address(), "echo ${HF_ENDPOINT-}${XDG_CONFIG_DIRS-}");
    let is_unchanged = |options: &[&str]| stdout_of(user.command(options, script).output().unwrap()) == "\n";
    assert!(!is_unchanged(&["--site", &address, "--site-key", &key_of(&user.node)]));
    assert!(!is_unchanged(&["--site", &format!("http://{address}/")]));
    assert!(is_unchanged(&["--site", &address, "--site-key", &key_of(&other_site)]));
    assert!(is_unchanged(&["--site", &reserve_loopback_port().to_string()]));
    assert_eq!(user.run(&[("https_proxy", "socks5://proxy.example.org")], script), "\n");

    let invalid = user.command(&["--site-key", "secret-token"], script).output().unwrap();
    assert!(invalid.status.code() == Some(1) && !String::from_utf8_lossy(&invalid.stderr).contains("secret-token"));
}

#[test]
fn own_servers_and_proxy_exceptions_keep_their_effect() {
    let user = User::new();
    let own = [("HF_ENDPOINT", "https://hub.example.org"), ("PIP_INDEX_URL", "x"), ("UV_DEFAULT_INDEX", "x")];
    let script = "echo $HF_ENDPOINT ${UV_PROXY_INDEX-}${XDG_CONFIG_DIRS-}";
    assert_eq!(user.run(&own, script), "https://hub.example.org\n");
    let proxy = [("HTTP_PROXY", "http://proxy.example.org"), ("NO_PROXY", "intranet.example.org")];
    assert_eq!(user.run(&proxy, "echo $NO_PROXY ${no_proxy-}"), "intranet.example.org,127.0.0.1\n");

    let print_settings = "ls ${XDG_CONFIG_DIRS%%:*}/*/pip.conf 2>/dev/null || true";
    assert_eq!(user.run(&[], &format!(": pipenv install; {print_settings}")), "");
    fs::create_dir(user.home.path().join(".pip")).unwrap();
    fs::write(user.home.path().join(".pip/pip.conf"), "[global]\nproxy = http://proxy.example.org\n").unwrap();
    assert_eq!(user.run(&[], print_settings), "");
}

#[test]
fn pip_downloads_through_the_node() {
    let (user, (wheel, digest_directory)) = (User::new(), build_wheel("lab"));
    let file = format!("/packages/{digest_directory}/lab-1.0-py3-none-any.whl");
    let link = format!("<a href=\"{file}#sha256={}\">lab-1.0-py3-none-any.whl</a>", sha256_hex(&wheel));
    user.origin.put("/simple/lab/", Page::new(link.into()).with_header("Content-Type: text/html"));
    user.origin.put(&file, Page::new(wheel));
    let script = "python3 -m pip download -q --disable-pip-version-check --no-deps lab && ls *.whl";
    assert_eq!(user.run(&[], script), "lab-1.0-py3-none-any.whl\n");
    let requests = user.origin.requests(&file);
    assert!(requests.len() == 1 && requests[0].headers.contains_key("via"), "{requests:?}");
}
