//! Tests that after a night of prefetching, an upgrade with a real package manager needs no package from upstream.

use std::path::Path;
use std::process::Command;

use imirror_tests::metadata::fetch_metadata;
use imirror_tests::node::{Node, run_prefetch_command};
use imirror_tests::origin::Origin;
use imirror_tests::package_managers::{apt_command, dnf_command};
use imirror_tests::repositories::{PackageSpec, control_fields, publish_debs, serve_with_date};
use imirror_tests::run_command;
use imirror_tests::site::start_site_with_config;
use imirror_tests::versioned_packages::{package, publish_repository};
use serde_json::{Value, json};

use super::fixtures::get;

/// The clients' disk image contains `libimage` and `libsame`. Clients request the other packages, except `game`.
const MONDAY: [PackageSpec<'_>; 7] = [
    ("meta", 1, "image-58"),
    ("image-58", 1, ""),
    ("editor", 1, "libsame, libimage"),
    ("libsame", 1, ""),
    ("libimage", 1, ""),
    ("libspell", 1, ""),
    ("game", 1, ""),
];

const TUESDAY: [PackageSpec<'_>; 7] = [
    ("meta", 2, "image-59"),
    ("image-59", 2, ""),
    ("editor", 2, "libsame, libimage, libspell"),
    ("libsame", 1, ""),
    ("libimage", 2, ""),
    ("libspell", 1, ""),
    ("game", 2, ""),
];

const UPGRADED: [&str; 5] = ["editor", "image-59", "libimage", "libspell", "meta"];

const UNTHROTTLED: &str = "[prefetch]\nrate_limit = \"0\"\n";

/// Adds `packages` to the RPM repository in `root/repo`. Each dependency is on a name that only resembles the package's
/// name, as a soname does.
fn publish_rpms(root: &Path, day: u8, packages: &[PackageSpec<'_>]) {
    let mut spec =
        "Name: source\nVersion: 1\nRelease: 1\nSummary: t\nLicense: MIT\nBuildArch: noarch\n%description\n".to_owned();
    for (name, version, depends) in packages {
        let requires: String =
            depends.split(", ").filter(|it| !it.is_empty()).map(|it| format!("Requires: so({it})\n")).collect();
        spec += &format!(
            "%package -n {name}\nVersion: {version}\nSummary: t\nProvides: so({name})\n{requires}%description -n {name}\n\
             %files -n {name}\n"
        );
    }
    std::fs::write(root.join("all.spec"), spec).unwrap();
    let script = format!(
        "rpmbuild -bb --quiet --define \"_topdir $PWD\" all.spec && mkdir -p repo && \
         for file in RPMS/noarch/*; do [ -e \"repo/${{file##*/}}\" ] || cp \"$file\" repo; done && \
         createrepo_c --quiet --revision $(date +%s -d 2025-11-{day}) --set-timestamp-to-revision repo"
    );
    run_command(Command::new("sh").args(["-c", &script]).current_dir(root));
}

fn prefetch_json(node: &Node, subcommand: &str) -> Value {
    let (code, text) = run_prefetch_command(node, &[subcommand, "--json"]);
    assert_eq!(code, 0, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// Prefetches, and then asserts that `upgrade` uses every prefetched byte and downloads no package from upstream.
fn assert_prefetch_covers_upgrade(node: &Node, origin: &Origin, suffix: &str, upgrade: impl FnOnce()) {
    let evening = origin.body_bytes_sent(suffix);
    let status = prefetch_json(node, "run");
    let list = prefetch_json(node, "list");
    let mut names: Vec<_> =
        list.as_array().unwrap().iter().map(|file| file["name"].as_str().unwrap().split(':').next().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, UPGRADED);
    let night = origin.body_bytes_sent(suffix) - evening;
    assert_eq!(status["prefetched_bytes"], json!({"requested": 0, "waiting": night, "never_used": 0}));
    upgrade();
    assert_eq!(origin.body_bytes_sent(suffix), evening + night);
    let used = json!({"requested": night, "waiting": 0, "never_used": 0});
    assert_eq!(prefetch_json(node, "status")["prefetched_bytes"], used);
}

#[test]
#[ignore = "needs apt-utils"]
fn apt_upgrades_without_any_package_from_upstream() {
    let tree = tempfile::tempdir().unwrap();
    let origin = Origin::start();
    let repo = tree.path().join("repo");
    publish_debs(&repo, 1, &MONDAY);
    serve_with_date(&origin, &repo, 1);
    let mut node = Node::start(&[origin.address()], UNTHROTTLED);
    let source = format!("deb [trusted=yes] {} stable main\n", origin.url(""));
    let proxy = format!("http://{}", node.address());
    let apt = |client: &str, installed: &[&str], arguments: &[&str]| {
        let dir = tree.path().join(client);
        let mut command = apt_command(&source, &proxy, &dir);
        let status = MONDAY.iter().filter(|(name, ..)| installed.contains(name));
        let status: String = status.map(|it| control_fields(it) + "Status: install ok installed\n\n").collect();
        std::fs::write(dir.join("status"), status).unwrap();
        run_command(command.args(["--yes", "--download-only"]).args(arguments))
    };
    for client in ["first", "second"] {
        apt(client, &[], &["update"]);
        apt(client, &["libsame", "libimage"], &["install", "meta", "editor"]);
    }
    publish_debs(&repo, 2, &TUESDAY);
    serve_with_date(&origin, &repo, 2);
    assert_prefetch_covers_upgrade(&node, &origin, ".deb", || {
        apt("first", &[], &["update"]);
        let output = apt("first", &["libsame", "libimage", "meta", "image-58", "editor"], &["dist-upgrade"]);
        assert!(output.contains("3 upgraded, 2 newly installed"), "{output}");
    });
    let list = run_prefetch_command(&node, &["list"]).1;
    assert!(list.lines().any(|line| line.contains("image-59") && line.ends_with("needed by meta")), "{list}");
    node.stop();
    node.run();
    node.wait_for(|| node.status()["helper"]["prefetched_bytes"]["requested"] != 0);
    let status = run_prefetch_command(&node, &["status"]).1;
    assert!(status.contains("(100 %) later requested"), "{status}");
    let page = node.request("GET", "/-/repositories", &node.address(), &[]).body;
    assert!(String::from_utf8(page).unwrap().contains("(100 %) later requested"));
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_upgrades_without_any_package_from_upstream() {
    let tree = tempfile::tempdir().unwrap();
    let origin = Origin::start();
    let repo = tree.path().join("repo");
    publish_rpms(tree.path(), 1, &MONDAY);
    serve_with_date(&origin, &repo, 1);
    let node = Node::start(&[origin.address()], UNTHROTTLED);
    let lines = format!("baseurl={}\nproxy=http://{}\n", origin.url("/"), node.address());
    let dnf =
        |client: &str, arguments: &[&str]| run_command(dnf_command(&lines, &tree.path().join(client)).args(arguments));
    let image = ["libsame", "libimage"].map(|name| format!("{}/{name}-1-1.noarch.rpm", repo.display()));
    for client in ["first", "second"] {
        dnf(client, &["install", &image[0], &image[1], "meta", "editor"]);
    }
    publish_rpms(tree.path(), 2, &TUESDAY);
    serve_with_date(&origin, &repo, 2);
    assert_prefetch_covers_upgrade(&node, &origin, ".rpm", || drop(dnf("first", &["--refresh", "upgrade"])));
}

#[test]
fn requests_to_all_nodes_count_for_popularity_and_for_usage() {
    let origin = Origin::start();
    // There are more packages than nodes report to each other by gossip.
    let names: Vec<&str> = (0..20).map(|number| &*format!("course{number}").leak()).collect();
    let all =
        |version| -> Vec<_> { names.iter().zip(1000..).map(|(name, size)| package(name, version, "", size)).collect() };
    publish_repository(&origin, 1, &all(1));
    let site = start_site_with_config(2, &origin, &format!("{UNTHROTTLED}interval = \"1s\"\n"));
    for node in &site {
        fetch_metadata(node, &origin);
        names.iter().for_each(|name| drop(get(node, &origin, name, 1)));
    }
    publish_repository(&origin, 2, &all(2));
    site.iter().for_each(|node| fetch_metadata(node, &origin));
    let total: usize = (1000..1020).sum();
    site[0].wait_for(|| prefetch_json(&site[0], "run")["present"] == 20);
    prefetch_json(&site[1], "run");
    names.iter().for_each(|name| drop(get(&site[1], &origin, name, 2)));
    assert_eq!(origin.body_bytes_sent("_2_amd64.deb"), total);
    site[0].wait_for(|| site[0].status()["helper"]["prefetched_bytes"]["requested"] == total);
    assert_eq!(site[1].status()["helper"]["prefetched_bytes"]["requested"], 0);
}
