//! Tests that a node follows apt's patches (pdiffs) instead of downloading whole package indexes.

use std::path::Path;
use std::process::Command;

use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, checksum_line, dated_page, http_date, packages_paragraph, pool_path,
};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::apt_command;
use imirror_tests::site::{configure_site_node, live_node_count};
use imirror_tests::{pseudo_random_bytes, run_command, sha256_hex};

/// Returns the packages of a day. Each day removes one package, adds two, and rebuilds `p500`.
fn packages(day: u8) -> impl Iterator<Item = (String, String)> {
    let package = move |number| (format!("p{number}"), format!("{number} {}", if number == 500 { day } else { 0 }));
    (u16::from(day)..2000 + 2 * u16::from(day)).map(package)
}

/// Publishes the repository of `day`, with a patch for each earlier day. `dir` keeps the indexes of those days. Like
/// Debian's, a repository with merged patches also has `by-hash` URLs.
fn publish(origin: &Origin, dir: &Path, day: u8, are_merged: bool) {
    let put = |path: &str, body: &[u8]| origin.put(path, dated_page(day, body));
    let put_index_file = |suffix: &str, body: &[u8]| {
        let path = format!("{PACKAGES_PATH}{suffix}");
        let by_hash = format!("{}/by-hash/SHA256/{}", path.rsplit_once('/').unwrap().0, sha256_hex(body));
        [by_hash, path].iter().for_each(|path| put(path, body));
        checksum_line(body, &format!("main/binary-amd64/Packages{suffix}"))
    };
    let output = |script: String| Command::new("sh").current_dir(dir).args(["-c", &script]).output().unwrap().stdout;
    let mut index = String::new();
    for (name, body) in packages(day) {
        let path = pool_path(&name);
        index += &packages_paragraph(&path[3..], body.as_bytes(), "");
        put(&path, body.as_bytes());
    }
    std::fs::write(dir.join(day.to_string()), &index).unwrap();
    let mut fields = ["History", "Patches", "Download"].map(|name| format!("SHA256-{name}:\n"));
    for old in 1..day {
        let new = if are_merged { day } else { old + 1 };
        let name = format!("T-2025-11-0{new}-1011.12-F-2025-11-0{old}-1011.12");
        let diff = format!("diff -e {old} {new}");
        let compressed = output(format!("{diff} | gzip -n"));
        put_index_file(&format!(".diff/{name}.gz"), &compressed);
        fields[0] += &checksum_line(&output(format!("cat {old}")), &name);
        fields[1] += &checksum_line(&output(diff), &name);
        fields[2] += &checksum_line(&compressed, &format!("{name}.gz"));
    }
    let (precedence, by_hash) = if are_merged { ("X-Patch-Precedence: merged\n", "yes") } else { ("", "no") };
    let list = format!("SHA256-Current:{}{}{precedence}", checksum_line(index.as_bytes(), ""), fields.concat());
    let files = [
        checksum_line(index.as_bytes(), "main/binary-amd64/Packages"),
        put_index_file(".gz", &output(format!("gzip -n <{day}"))),
        put_index_file(".diff/Index", list.as_bytes()),
    ];
    let release = format!("Date: {} UTC\nAcquire-By-Hash: {by_hash}\nSHA256:\n{}", http_date(day), files.concat());
    put("/d/dists/stable/Release", release.as_bytes());
}

#[test]
#[ignore = "needs apt"]
fn node_learns_new_digests_from_the_patches_that_apt_downloads() {
    for are_merged in [true, false] {
        let origin = Origin::start();
        let [indexes, client] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut node = Node::start(&[origin.address()], "");
        let sources = format!("deb [arch=amd64 trusted=yes] {} stable main\n", origin.url("/d"));
        for day in 1..=7 {
            publish(&origin, indexes.path(), day, are_merged);
            // The client and the node skip one version.
            if day == 3 {
                node.stop();
                node.run();
                continue;
            }
            let before = origin.body_bytes_sent("");
            let output =
                run_command(apt_command(&sources, &format!("http://{}", node.address()), client.path()).arg("update"));
            node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == packages(day).count());
            assert!(day == 1 || origin.body_bytes_sent("") - before < 5000, "day {day}: {output}");
            for name in ["p500".into(), packages(day).last().unwrap().0] {
                let path = pool_path(&name);
                let before = origin.requests(&path).len();
                (0..2).for_each(|_| assert_eq!(node.get(&origin.url(&path)).body, *origin.page(&path).body));
                // A rebuilt package is revalidated, because its client may have the metadata of either build.
                let expected = if name == "p500" && day > 1 { 2 } else { 1 };
                assert_eq!(origin.requests(&path).len() - before, expected, "{name} on day {day}");
            }
        }
    }
}

#[test]
fn workstations_share_the_patch_that_their_own_metadata_lists() {
    let origin = Origin::start();
    let addresses = [(); 3].map(|()| reserve_loopback_port());
    let mut site = [0, 1, 2].map(|index| {
        configure_site_node(index, &addresses, &[origin.address()], "").with_env_var("IMIRROR_ROLE", "workstation")
    });
    site.iter_mut().for_each(Node::run);
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
    let name = "2025-11-01-1011.12";
    // The second day replaces a patch under its name.
    for (day, index) in [(1, "binary-amd64/Packages"), (2, "binary-amd64/Packages"), (3, "cnf/Commands-amd64")] {
        let patch = pseudo_random_bytes(day.into(), 20_000);
        let download = checksum_line(&patch, &format!("{name}.gz"));
        let list = format!("SHA256-History:\n{}SHA256-Download:\n{download}", checksum_line(b"", name));
        let listed = checksum_line(list.as_bytes(), &format!("main/{index}.diff/Index"));
        let files = [
            (RELEASE_PATH.to_owned(), format!("Date: {} UTC\nSHA256:\n{listed}", http_date(day)).into_bytes()),
            (format!("/d/dists/stable/main/{index}.diff/Index"), list.into_bytes()),
            (format!("/d/dists/stable/main/{index}.diff/{name}.gz"), patch),
        ];
        files.iter().for_each(|(path, body)| origin.put(path, Page::new(body.clone())));
        for node in &site {
            files.iter().for_each(|(path, body)| assert!(node.get(&origin.url(path)).body == *body, "{path}"));
        }
        assert_eq!(origin.body_bytes_sent(".gz"), usize::from(day) * 20_000, "day {day}");
    }
}
