//! Tests `imirror client exec` with a shell and a real pip. `languages.rs` tests it with conda, pixi, Go and Hugging
//! Face.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};

use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::repositories::build_wheel;
use imirror_tests::sha256_hex;
use imirror_tests::wait::wait_until;
use tempfile::TempDir;

use super::https_origin::start_origin_and_node;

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
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-ec", hide, "sh"]);
        command.args(options).args(["sh", "-c", script]).current_dir(home).env_clear();
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", home.display())).env("HOME", home);
        command.env("TMPDIR", home.join("tmp")).env("SSL_CERT_FILE", home.join("ca.pem"));
        command
    }

    /// Counts the user's proxies, each of which has one temporary directory.
    fn proxy_count(&self) -> usize {
        fs::read_dir(self.home.path().join("tmp")).unwrap().count()
    }

    fn wait_until_proxies_exit(&self) {
        wait_until(|| self.proxy_count() == 0);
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
#[ignore = "needs user namespaces"]
fn command_replaces_the_process_and_has_no_child() {
    let user = User::new();
    let site = ["--site", &user.node.address()];
    assert_eq!(user.command(&site, "exit 7").status().unwrap().code(), Some(7));
    assert_eq!(user.command(&site, "kill -KILL $$").status().unwrap().signal(), Some(9));
    let missing = user.command(&[site[0], site[1], "--", "no-such-command"], "").output().unwrap();
    assert!(missing.status.code() == Some(127) && String::from_utf8_lossy(&missing.stderr).contains("no-such-command"));
    let script = "read -r children </proc/$$/task/$$/children; echo $PPID $children ${_imirror_proxy_address%:*}";
    assert_eq!(user.run(&[], script), format!("{} 127.0.0.1\n", std::process::id()));
}

#[test]
#[ignore = "needs user namespaces"]
fn address_is_stable_while_it_is_free_and_is_shared_only_with_the_same_settings() {
    let user = User::new();
    let print = "printenv _imirror_proxy_address";
    let nested = format!("imirror-exec --site {} {print}", user.node.address());
    let script = format!("{print}; {nested}; SSL_CERT_FILE=/other {nested}; https_proxy=a:2@localhost {nested}");
    let run = |script: &str| {
        let output = user.run(&[("https_proxy", "a:1@localhost")], script);
        user.wait_until_proxies_exit();
        output
    };
    let output = run(&script);
    let first = output.lines().next().unwrap();
    assert_eq!(output.lines().map(|address| address == first).collect::<Vec<_>>(), [true, true, false, false]);
    assert_eq!(run(print).trim(), first);
    let _other_program = TcpListener::bind(first).unwrap();
    assert_ne!(run(print).trim(), first);
}

#[test]
#[ignore = "needs user namespaces"]
fn proxy_keeps_running_for_a_job_that_outlives_the_command() {
    let user = User::new();
    let script = "exec 3<&0; (read -r _ <&3; curl -sS http://$_imirror_proxy_address/-/health) &";
    let mut command = user.command(&["--site", &user.node.address()], script);
    let mut launcher = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = launcher.stdin.take().unwrap();
    let output = launcher.stdout.take().unwrap();
    assert!(launcher.wait().unwrap().success());
    // Once the proxy of a later command has exited, the first proxy has had the time to exit too.
    user.run(&[], "true");
    wait_until(|| user.proxy_count() <= 1);
    input.write_all(b"\n").unwrap();
    assert!(BufReader::new(output).lines().next().unwrap().unwrap().starts_with("imirror local proxy"));
    user.wait_until_proxies_exit();
}

#[test]
#[ignore = "needs user namespaces"]
fn recorded_path_of_a_tool_keeps_working_and_leads_to_its_installation() {
    let user = User::new();
    user.run(&[], "printf '#!/bin/sh\necho real $CONDARC' >bin/conda; chmod +x bin/conda; touch bin/activate");
    let script = "cd $(dirname $(command -v conda)) && test -e activate -a -d ../lib/python3 && command -v conda";
    let path = user.run(&[], script);
    assert!(user.run(&[], &format!("{} install", path.trim())).contains("condarc.yml"));
    assert_eq!(user.run(&[], script), path);
    assert_eq!(stdout_of(Command::new(path.trim()).arg("install").env_clear().output().unwrap()), "real\n");
}

#[test]
#[ignore = "needs user namespaces"]
fn command_runs_unchanged_without_a_node_of_the_site_or_with_a_socks_proxy() {
    let user = User::new();
    let other_site = Node::start(&[], "");
    let key_of = |node: &Node| {
        let site = stdout_of(node.command(&["site", "show", "--json"]).output().unwrap());
        serde_json::from_str::<serde_json::Value>(&site).unwrap()["key"].as_str().unwrap().to_owned()
    };
    let address = user.node.address();
    let script = "echo ${_imirror_hub_address-}${XDG_CONFIG_DIRS-}";
    let is_unchanged = |options: &[&str]| stdout_of(user.command(options, script).output().unwrap()) == "\n";
    assert!(!is_unchanged(&["--site", &address, "--site-key", &key_of(&user.node)]));
    assert!(!is_unchanged(&["--site", &format!("http://{address}/")]));
    assert!(is_unchanged(&["--site", &address, "--site-key", &key_of(&other_site)]));
    assert!(is_unchanged(&["--site", &reserve_loopback_port().to_string()]));
    let socks = user.command(&["--site", &address], script).env("https_proxy", "socks5://a").output().unwrap();
    assert!(String::from_utf8_lossy(&socks.stderr).contains("https_proxy sets a SOCKS"), "{socks:?}");
    assert_eq!(stdout_of(socks), "\n");

    let invalid = user.command(&["--site-key", "secret-token"], script).output().unwrap();
    assert!(invalid.status.code() == Some(1) && !String::from_utf8_lossy(&invalid.stderr).contains("secret-token"));
}

#[test]
#[ignore = "needs user namespaces"]
fn only_hf_gets_the_local_endpoint_and_is_exempt_from_a_scripts_own_proxy() {
    let user = User::new();
    user.run(&[], "printf '#!/bin/sh\necho ${HF_ENDPOINT%%:*} $no_proxy' >bin/hf; chmod +x bin/hf");
    let script = "export http_proxy=http://proxy.example.org no_proxy=intranet.example.org; echo ${HF_ENDPOINT-unset}
                  hf download; HF_ENDPOINT=https://hub.example.org:443 hf download";
    assert_eq!(
        user.run(&[], script),
        "unset\nhttp://127.0.0.1 intranet.example.org,127.0.0.1\nhttps://hub.example.org intranet.example.org\n"
    );
}

#[test]
#[ignore = "needs user namespaces"]
fn own_servers_and_proxy_exceptions_keep_their_effect() {
    let user = User::new();
    let own = [("HF_ENDPOINT", "https://hub.example.org"), ("PIP_INDEX_URL", "x"), ("UV_DEFAULT_INDEX", "x")];
    let script = "echo $HF_ENDPOINT ${UV_PROXY_INDEX-}${XDG_CONFIG_DIRS-}";
    assert_eq!(user.run(&own, script), "https://hub.example.org\n");
    let proxy = [("HTTP_PROXY", "http://proxy.example.org"), ("NO_PROXY", "intranet.example.org")];
    assert_eq!(user.run(&proxy, "echo $NO_PROXY ${no_proxy-}"), "intranet.example.org,127.0.0.1\n");

    let print_settings = "IFS=:; find $XDG_CONFIG_DIRS -path '*imirror-exec*/pip.conf' || true";
    assert_eq!(user.run(&[], &format!(": pipenv install; {print_settings}")), "");
    fs::create_dir(user.home.path().join(".pip")).unwrap();
    fs::write(user.home.path().join(".pip/pip.conf"), "[global]\nproxy = http://proxy.example.org\n").unwrap();
    assert_eq!(user.run(&[], print_settings), "");
}

#[test]
#[ignore = "needs pip and user namespaces"]
fn pip_downloads_through_the_node() {
    let user = User::new();
    let (wheel, digest_directory) = build_wheel("lab");
    let file = format!("/packages/{digest_directory}/lab-1.0-py3-none-any.whl");
    let link = format!("<a href=\"{file}#sha256={}\">lab-1.0-py3-none-any.whl</a>", sha256_hex(&wheel));
    user.origin.put("/simple/lab/", Page::new(link.into()).with_header("Content-Type: text/html"));
    user.origin.put(&file, Page::new(wheel));
    let script = "python3 -m pip download -q --disable-pip-version-check --no-deps lab && ls *.whl";
    assert_eq!(user.run(&[], script), "lab-1.0-py3-none-any.whl\n");
    let requests = user.origin.requests(&file);
    assert!(requests.len() == 1 && requests[0].headers.contains_key("via"), "{requests:?}");
}
