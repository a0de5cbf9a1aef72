//! Tests the current binary against the fixture of each earlier release, which `tests/releases/add.py` has written with
//! that release's binary. The data of every release must open, but only the latest release's names must still work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::source_tree::workspace_root;
use imirror_tests::wait::{DEFAULT_TIMEOUT, poll_for};
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use serde::Deserialize;
use serde_json::Value;

/// Names in the notation of `tests/releases/names.py`.
type Names = BTreeSet<String>;

/// The content of a fixture's `release.json`.
#[derive(Deserialize)]
struct Release {
    #[serde(skip)]
    dir: PathBuf,
    /// The TOML tables with which the node ran.
    config: String,
    token: String,
    /// The values in the node's status that an upgrade must keep, by JSON pointer.
    status: BTreeMap<String, Value>,
    files: Vec<CachedFile>,
    /// The flags, flag values and environment variables of each subcommand.
    commands: BTreeMap<String, Names>,
    /// A line of TOML for each configuration key.
    settings: Vec<String>,
    metrics: Names,
    queries: Vec<JsonQuery>,
    download_fields: Names,
    doctor_fields: Names,
}

/// A file that the release served without an upstream.
#[derive(Deserialize)]
struct CachedFile {
    target: String,
    sha256: String,
    headers: BTreeMap<String, String>,
}

/// A subcommand or path, with the JSON fields that it returned.
#[derive(Deserialize)]
struct JsonQuery {
    query: String,
    fields: Names,
}

impl Release {
    /// Configures a node with the release's cache and state directory. Its parent proxy refuses connections.
    fn unpack_node(&self) -> Node {
        let proxy = reserve_loopback_port();
        let node = Node::new(reserve_loopback_port(), &[], &format!("proxy = \"http://{proxy}\"\n{}", self.config));
        let mut tar = Command::new("tar");
        assert!(tar.arg("-xzf").arg(self.dir.join("node.tar.gz")).current_dir(node.dir()).status().unwrap().success());
        node
    }
}

/// Yields each release, and prints its directory so that the output of a failed test names the release.
fn releases() -> impl Iterator<Item = Release> {
    let entries = std::fs::read_dir(workspace_root().join("tests/fixtures/releases")).unwrap();
    BTreeSet::from_iter(entries.map(|entry| entry.unwrap().path())).into_iter().map(|dir| {
        eprintln!("Testing {}", dir.display());
        let release = serde_json::from_slice(&std::fs::read(dir.join("release.json")).unwrap()).unwrap();
        Release { dir, ..release }
    })
}

fn latest_release() -> Release {
    releases().last().unwrap()
}

fn get(node: &Node, target: &str) -> Response {
    if target.starts_with('/') { node.request("GET", target, &node.address(), &[]) } else { node.get(target) }
}

fn query_json(node: &Node, query: &str) -> Value {
    let json = if query.starts_with('/') {
        get(node, query).body
    } else {
        node.command(&Vec::from_iter(query.split(' '))).arg("--json").output().unwrap().stdout
    };
    serde_json::from_slice(&json).unwrap_or_else(|error| panic!("{query}: {error}"))
}

/// Returns the path of `value` and of each value in it, both with and without the type.
fn json_fields(value: &Value, path: &str) -> Names {
    let (kind, mut fields) = match value {
        Value::Object(children) => {
            ("object", children.iter().flat_map(|(name, it)| json_fields(it, &format!("{path}.{name}"))).collect())
        }
        Value::Array(items) => ("array", items.iter().flat_map(|it| json_fields(it, &format!("{path}[]"))).collect()),
        Value::String(_) => ("string", Names::new()),
        Value::Number(_) => ("number", Names::new()),
        Value::Bool(_) => ("boolean", Names::new()),
        Value::Null => ("null", Names::new()),
    };
    fields.extend([path.to_owned(), format!("{path} {kind}")]);
    fields
}

/// Returns the type of each metric, and each of its labels both with and without the value.
fn metric_names(node: &Node) -> Names {
    let text = String::from_utf8(get(node, "/-/metrics").body).unwrap().replace('"', "");
    let mut names: Names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned).collect();
    for (metric, labels) in text.lines().filter_map(|line| line.rsplit_once('}')?.0.split_once('{')) {
        for (label, value) in labels.split(',').filter_map(|pair| pair.split_once('=')) {
            names.extend([format!("{metric} {label}"), format!("{metric} {label}={value}")]);
        }
    }
    names
}

fn assert_has_names(subject: &str, released: &Names, current: &Names) {
    assert!(released.is_subset(current), "`{subject}` has lost {:#?}", released - current);
}

/// Waits until `current` returns all released names, because a node updates its statistics in the background.
fn wait_for_names(subject: &str, released: &Names, current: impl Fn() -> Names) {
    let complete = poll_for(DEFAULT_TIMEOUT, || Some(current()).filter(|names| released.is_subset(names)));
    assert_has_names(subject, released, &complete.unwrap_or_else(current));
}

#[test]
fn upgraded_node_keeps_its_identity_token_and_statistics_and_serves_every_file_without_an_upstream() {
    for release in releases() {
        let mut node = release.unpack_node();
        node.run();
        let status = node.status();
        for (pointer, value) in &release.status {
            assert_eq!(status.pointer(pointer), Some(value), "{pointer}");
        }
        assert_eq!(query_json(&node, "site show")["token"], release.token);
        assert_serves_files(&node, &release.files);
        // The second start reads the files that the first start has migrated.
        node.stop();
        node.run();
        assert_serves_files(&node, &release.files);
        assert_eq!(query_json(&node, "verify")["dropped"], 0);
    }
}

fn assert_serves_files(node: &Node, files: &[CachedFile]) {
    for CachedFile { target, sha256, headers } in files {
        let response = get(node, target);
        assert_eq!((response.status, &sha256_hex(&response.body)), (200, sha256), "{target}");
        for (name, value) in headers {
            assert_eq!(response.header(name), Some(value.as_str()), "{name} of {target}");
        }
    }
}

#[test]
fn released_subcommands_and_flags_are_in_the_help() {
    // The manual does not describe the subcommands that only the setup script and the hooks call.
    let is_documented = |command: &String| !command.starts_with("client ") || command == "client exec";
    for (command, released) in latest_release().commands.into_iter().filter(|(command, _)| is_documented(command)) {
        let output = Command::new(imirror_binary()).args(command.split_whitespace()).arg("--help").output().unwrap();
        let help = String::from_utf8_lossy(&output.stdout);
        assert!(help.contains(&format!("Usage: imirror {command}")), "{command}: {output:?}");
        // A flag that remains only in an example or a description does not count.
        let declarations = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
        let flags = declarations.flat_map(|line| line.split_whitespace().take(2)).map(|it| it.trim_end_matches(','));
        let words = help.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c)).filter(|it| !it.starts_with('-'));
        assert_has_names(&command, &released, &flags.chain(words).map(str::to_owned).collect());
    }
}

#[test]
fn released_configuration_keys_and_values_are_valid() {
    for release in releases() {
        let node = Node::new(reserve_loopback_port(), &[], "");
        let config = release.settings.join("\n").replace("im1...", &release.token);
        // A repository cannot have both `upstreams` and `metalink`, and the test must not read the system's files.
        let config = config.replace("fedora.metalink", "other.metalink");
        let config = config.replace("\"/", &format!("\"{}/", node.dir().display()));
        std::fs::write(node.dir().join("imirror.toml"), config).unwrap();
        let output = node.command(&["config", "check"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn released_metrics_and_json_fields_are_reported() {
    let release = latest_release();
    let mut node = release.unpack_node();
    node.run();
    release.files.iter().for_each(|file| drop(get(&node, &file.target)));
    node.get("http://mirror.example.org/missing_1_all.deb");
    get(&node, "/-/setup-report?cached=2&proxy=1");
    wait_for_names("/-/metrics", &release.metrics, || metric_names(&node));
    for JsonQuery { query, mut fields } in release.queries {
        // This undocumented field was a copy of `download`.
        fields.retain(|field| !field.ends_with(".flight"));
        wait_for_names(&query, &fields, || json_fields(&query_json(&node, &query), ""));
    }
}

#[test]
fn released_json_fields_of_a_running_download_are_reported() {
    let origin = Origin::start();
    let path = "/unfinished_1_all.deb";
    origin.put(path, Page::new(pseudo_random_bytes(1, 900_000)).with_misbehaviour(Misbehaviour::StallAt(3000)));
    let node = Node::start(&[origin.address()], "");
    let mut client = Connection::open(&node.address());
    client.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(path), origin.address()));
    let released = latest_release().download_fields;
    wait_for_names("flights", &released, || json_fields(&node.status()["flights"], ""));
}

#[test]
#[ignore = "needs user namespaces"]
fn released_json_fields_of_the_doctor_are_reported() {
    let output = Node::new(reserve_loopback_port(), &[], "").doctor_with_arguments(&["--json"]);
    let released = latest_release().doctor_fields;
    assert_has_names("doctor", &released, &json_fields(&serde_json::from_slice(&output.stdout).unwrap(), ""));
}
