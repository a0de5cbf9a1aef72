//! Checks the metrics with `promtool`, along with the alert rules and dashboard panels in `deploy/`.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use imirror_tests::metadata::{packages_paragraph, release_file};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};

fn deploy_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("deploy").join(name)
}

/// Returns the errors that `promtool` reports, or an empty string if there are none.
fn promtool_errors(arguments: &[&str], input: &[u8]) -> String {
    let mut tool = Command::new("promtool")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool is installed (it comes with the package prometheus)");
    tool.stdin.take().unwrap().write_all(input).unwrap();
    let output = tool.wait_with_output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
    String::from_utf8(text).unwrap()
}

/// Returns the metric names that occur in `text`.
fn metric_names_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("imirror_") || word.starts_with("process_")).map(ToOwned::to_owned).collect()
}

fn fetch_metrics(node: &Node) -> Vec<u8> {
    node.request("GET", "/-/metrics", &node.address(), &[]).body
}

#[test]
fn evicted_packages_are_counted_in_the_metrics() {
    const PACKAGE_SIZE: u64 = 1_000_000;
    let origin = Origin::start();
    let mut node =
        Node::new(reserve_loopback_port(), &[origin.address()], "").with_env_var("IMIRROR_CACHE_SIZE", "8MiB");
    node.run();
    for number in 0..12 {
        let path = format!("/p{number}_1.deb");
        origin.put(&path, Page::new(vec![number; PACKAGE_SIZE as usize]));
        assert_eq!(node.get(&origin.url(&path)).status, 200);
    }
    node.wait_for(|| {
        let page = String::from_utf8(fetch_metrics(&node)).unwrap();
        let value = |name| page.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok()).unwrap();
        let evictions = value("imirror_evictions_total ");
        evictions > 0 && value("imirror_evicted_bytes_total ") == evictions * PACKAGE_SIZE
    });
}

#[test]
#[ignore = "needs promtool"]
fn metrics_are_in_valid_prometheus_format() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    assert_eq!(promtool_errors(&["check", "metrics"], &fetch_metrics(&node)), "", "the metrics of an idle node");
    origin.put("/p_1.deb", Page::new(vec![7; 1000]));
    node.get(&origin.url("/p_1.deb"));
    node.get(&origin.url("/p_1.deb"));
    node.get("http://127.0.0.1:9/p_1.deb");
    let busy = fetch_metrics(&node);
    assert_eq!(promtool_errors(&["check", "metrics"], &busy), "");
    let text = String::from_utf8(busy).unwrap();
    for line in [
        "imirror_source_bytes_total{source=\"upstream\"} 1000",
        "imirror_requests_total{outcome=\"miss\",class=\"package\"} 1",
        "imirror_faults_total{cause=\"destination-forbidden\"} 1",
        "imirror_cache_objects 1",
    ] {
        node.wait_for(|| String::from_utf8(fetch_metrics(&node)).unwrap().lines().any(|l| l == line));
    }
    assert!(text.contains("process_resident_memory_bytes "));
}

#[test]
fn token_in_a_url_is_redacted_everywhere() {
    const SECRET_URL_TOKEN: &str = "hV7sQ2pLx9KdTz4R";
    let origin = Origin::start();
    let base = format!("/{SECRET_URL_TOKEN}/deb");
    let repo = format!("[repos.acme]\nupstreams = [\"{}\"]\n", origin.url(&base));
    let mut node = Node::new(reserve_loopback_port(), &[origin.address()], &repo).with_env_var("IMIRROR_LOG", "debug");
    node.run();
    let list = packages_paragraph("pool/a_1_all.deb", b"something", "");
    let release = release_file("Suite: s\nDate: Sat, 01 Nov 2025 10:11:12 UTC\n", &list);
    origin.put(&format!("{base}/dists/s/InRelease"), Page::new(release.into()));
    origin.put(&format!("{base}/dists/s/main/binary-amd64/Packages"), Page::new(list.into()));
    origin.put(&format!("{base}/pool/a_1_all.deb"), Page::new(b"something else than is promised".to_vec()));
    assert_eq!(node.request("GET", "/http://ann:sesame#1@example.org/a", &node.address(), &[]).status, 400);
    let lookup = node.command(&["lookup", "http://ann:12/sesame@host"]).output().unwrap();
    assert!(String::from_utf8_lossy(&lookup.stderr).contains("http://***@host: user names"), "{lookup:?}");
    for path in ["dists/s/InRelease", "dists/s/main/binary-amd64/Packages", "pool/a_1_all.deb", "pool/b_1_all.deb"] {
        node.get(&origin.url(&format!("{base}/{path}")));
    }
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == 1);
    let page = |path: &str| String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap();
    let output_of = |subcommand: &[&str]| String::from_utf8(node.command(subcommand).output().unwrap().stdout).unwrap();
    let access_log = node.dir().join("state/access.log");
    node.wait_for(|| std::fs::read_to_string(&access_log).unwrap().contains("b_1_all.deb"));
    for (source, text) in [
        ("status", output_of(&["status"])),
        ("status --json", node.status().to_string()),
        ("lookup", output_of(&["lookup", &origin.url(&format!("{base}/pool/a_1_all.deb"))])),
        ("metrics", page("/-/metrics")),
        ("pages", ["/-/", "/-/activity", "/-/files", "/-/repositories"].map(page).concat()),
        ("access.log", std::fs::read_to_string(&access_log).unwrap()),
    ] {
        assert!(text.contains("/***/deb"), "{source}: {text}");
        assert!(!text.contains(SECRET_URL_TOKEN) && !text.contains("sesame"), "{source}: {text}");
    }
    assert!(!node.log().contains(SECRET_URL_TOKEN), "{}", node.log());
}

#[test]
fn deployment_files_use_only_existing_metrics() {
    let node = Node::start(&[], "");
    let exported = String::from_utf8(fetch_metrics(&node)).unwrap();
    let exported: BTreeSet<_> =
        exported.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    for (file, count_min) in
        [("grafana/imirror.json", 12), ("prometheus/alerts.yml", 9), ("prometheus/alerts_test.yml", 4)]
    {
        let used = metric_names_in(&std::fs::read_to_string(deploy_file(file)).unwrap());
        assert!(used.len() >= count_min, "{file}: {used:?}");
        for name in used {
            assert!(exported.contains(name.as_str()), "{file} names {name}");
        }
    }
}

#[test]
#[ignore = "needs promtool"]
fn documented_prometheus_configuration_is_valid() {
    let guide = std::fs::read_to_string(deploy_file("../docs/monitoring.md")).unwrap();
    let text = guide.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("a configuration");
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(deploy_file("prometheus/alerts.yml"), dir.path().join("alerts.yml")).unwrap();
    let file = dir.path().join("prometheus.yml");
    std::fs::write(&file, text).unwrap();
    let output = promtool_errors(&["check", "config", file.to_str().unwrap()], b"");
    assert!(output.contains("1 rule files found"), "{output}");
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_pass_their_tests() {
    let rules = deploy_file("prometheus/alerts.yml");
    let checked = promtool_errors(&["check", "rules", rules.to_str().unwrap()], b"");
    assert!(checked.contains("rules found"), "{checked}");
    let tested = promtool_errors(&["test", "rules", deploy_file("prometheus/alerts_test.yml").to_str().unwrap()], b"");
    assert!(tested.contains("SUCCESS"), "{tested}");
}

#[test]
#[ignore = "needs promtool"]
fn grafana_dashboard_is_valid() {
    let text = std::fs::read_to_string(deploy_file("grafana/imirror.json")).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert!(ids.len() == panels.len() && ids.len() >= 10);
    let mut rules = String::from("groups:\n- name: dashboard\n  rules:\n");
    for (i, target) in panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap()).enumerate() {
        let expression = target["expr"].as_str().unwrap();
        assert!(expression.contains("$instance") && target["datasource"]["uid"] == "${datasource}", "{expression}");
        // Substitute the Grafana variables, and wrap the expression in a recording rule so that `promtool` can check
        // it.
        let query = expression.replace("$__rate_interval", "5m").replace("$__range", "1d").replace("$instance", ".*");
        rules += &format!("  - record: panel:{i}\n    expr: {}\n", serde_json::Value::from(query));
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rules.yml");
    std::fs::write(&file, rules).unwrap();
    promtool_errors(&["check", "rules", file.to_str().unwrap()], b"");
}
