//! Tests the node's `/-/list/` URLs. Such a URL contains the URL of an upstream mirror list, and clients use it as the
//! base URL of the repository.

use imirror_tests::http::{Response, request};
use imirror_tests::metadata::{fetch_metadata, metalink_page, pool_path, publish_deb_repository};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::package_managers::{dnf_install, package_downloaded_by_dnf};
use imirror_tests::repositories::create_rpm_repository;
use imirror_tests::{pseudo_random_bytes, run_command};
use tempfile::TempDir;

const MIRROR_LIST_QUERY: &str = "?repo=lab&arch=x86_64";
const REPOMD_PATH: &str = "/repodata/repomd.xml";

/// Returns the path on the node for `file` in the repository described by the mirror list `list`.
fn node_path_for_mirror_list(lists: &Origin, list: &str, file: &str) -> String {
    format!("/-/list/http/{}{list}/-{file}{MIRROR_LIST_QUERY}", lists.address())
}

fn get(node: &Node, path: &str) -> Response {
    request(&node.address(), "GET", path, "lab.example.org", &[])
}

#[test]
fn mirror_list_url_serves_files_from_its_mirrors() {
    let lists = Origin::start();
    let one = Origin::start();
    let two = Origin::start();
    let node = Node::start(&[lists.address(), one.address(), two.address()], "");
    let mirrors = [one.url("/pub/lab"), two.url("/lab")];
    let lines = format!("# repo = lab\n{}/\n{}/\n", mirrors[0], mirrors[1]);
    lists.put(&format!("/mirrorlist{MIRROR_LIST_QUERY}"), Page::new(lines.into_bytes()));
    let listing = get(&node, &node_path_for_mirror_list(&lists, "/mirrorlist", "/"));
    assert_eq!(String::from_utf8(listing.body).unwrap(), format!("{}\n{}\n", mirrors[0], mirrors[1]));
    assert!(listing.headers.iter().any(|(name, value)| name == "content-type" && value.starts_with("text/plain")));

    // A file that one mirror lacks comes from the next one.
    let body = pseudo_random_bytes(1, 100_000);
    two.put("/lab/a-1-1.noarch.rpm", Page::new(body.clone()));
    for path in ["/a-1-1.noarch.rpm", "//a-1-1.noarch.rpm"] {
        assert!(get(&node, &node_path_for_mirror_list(&lists, "/mirrorlist", path)).body == body, "{path}");
    }
    let head = request(
        &node.address(),
        "HEAD",
        &node_path_for_mirror_list(&lists, "/mirrorlist", "/a-1-1.noarch.rpm"),
        "any",
        &[],
    );
    assert_eq!((head.status, head.header("content-length")), (200, Some("100000")));
    assert_eq!(two.body_bytes_sent(".rpm"), body.len());
    assert_eq!(lists.requests(&format!("/mirrorlist{MIRROR_LIST_QUERY}")).len(), 1);

    let why = || run_command(&mut node.command(&["why", "a-1-1.noarch.rpm"]));
    node.wait_for(|| why().contains("downloaded from upstream"));
    assert_eq!((why().matches("next time").count(), why().contains("not cached")), (1, false), "{}", why());

    let status_of = |method: &str, path: &str| request(&node.address(), method, path, "any", &[]).status;
    assert_eq!(status_of("POST", &node_path_for_mirror_list(&lists, "/mirrorlist", "/a-1-1.noarch.rpm")), 405);
    assert_eq!(status_of("GET", "/-/list/http/example.org/mirrorlist"), 400);
    let missing = get(&node, &node_path_for_mirror_list(&lists, "/nothing", REPOMD_PATH));
    let text = String::from_utf8(missing.body).unwrap();
    assert!(missing.status == 502 && text.contains("/nothing") && text.contains("404"), "{text}");
}

#[test]
fn only_repomd_versions_listed_in_the_metalink_are_served() {
    let lists = Origin::start();
    let one = Origin::start();
    let two = Origin::start();
    let mut node = Node::start(&[lists.address(), one.address(), two.address()], "");
    let mirrors = [one.url("/lab"), two.url("/lab")];
    let list = format!("/metalink{MIRROR_LIST_QUERY}");
    let versions: Vec<Vec<u8>> = ["wrong", "first", "second", "third 3"].map(|text| text.as_bytes().to_vec()).to_vec();
    let [wrong, first, second, third] = &versions[..] else { unreachable!() };
    let repomd = |node: &Node| {
        String::from_utf8(get(node, &node_path_for_mirror_list(&lists, "/metalink", REPOMD_PATH)).body).unwrap()
    };
    let file = format!("/lab{REPOMD_PATH}");
    let put = |origin: &Origin, repomd: &Vec<u8>| origin.put(&file, Page::new(repomd.clone()));

    // The preferred mirror serves wrong content of the same length.
    lists.put(&list, metalink_page(&[first], &mirrors));
    put(&one, wrong);
    put(&two, first);
    assert_eq!(repomd(&node), "first");
    // The metalink now lists a new `repomd.xml`. The node serves the previous version while the first valid mirror has it.
    lists.put(&list, metalink_page(&[second, first], &mirrors));
    node.signal("-HUP");
    node.wait_for(|| lists.requests(&list).len() >= 2);
    assert_eq!(repomd(&node), "first");
    put(&two, second);
    node.wait_for(|| repomd(&node) == "second");
    // A `repomd.xml` whose checksum is not in the metalink is rejected, even if it is newer.
    put(&one, third);
    put(&two, third);
    assert_eq!(repomd(&node), "second");

    // The node remembers the metalink's mirrors and checksums across a restart, even if it cannot download the metalink
    // again.
    lists.put(&list, metalink_page(&[second], &mirrors).with_misbehaviour(Misbehaviour::Status(503)));
    node.stop();
    node.run();
    assert_eq!(repomd(&node), "second");
    node.stop();
}

#[test]
#[ignore = "needs createrepo_c and rpmbuild"]
fn prefetcher_refreshes_the_metalink_and_follows_a_withdrawal() {
    let tree = TempDir::new().unwrap();
    create_rpm_repository(tree.path());
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    let node = Node::start(&[origin.address()], "");
    let repomd = std::fs::read_to_string(tree.path().join("repo/repodata/repomd.xml")).unwrap();
    let publish = |repomd: &str| {
        origin.put(REPOMD_PATH, Page::new(repomd.into()));
        origin.put(&format!("/metalink{MIRROR_LIST_QUERY}"), metalink_page(&[repomd.as_bytes()], &[origin.url("")]));
    };
    let served = || get(&node, &node_path_for_mirror_list(&origin, "/metalink", REPOMD_PATH)).body;
    publish(&repomd);
    assert_eq!(served(), repomd.as_bytes());
    node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
    let older = repomd.replace("<revision>1", "<revision>").replace("<timestamp>1", "<timestamp>");
    publish(&older);
    run_command(&mut node.command(&["prefetch", "run"]));
    origin.set_down(true);
    assert!(served() == older.as_bytes());
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_downloads_through_a_metalink() {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_rpm_repository(tree.path())).unwrap();
    let lists = Origin::start();
    let one = Origin::start();
    let two = Origin::start();
    one.serve_directory(&tree.path().join("repo"));
    two.serve_directory(&tree.path().join("repo"));
    let repomd = std::fs::read(tree.path().join("repo/repodata/repomd.xml")).unwrap();
    lists.put(&format!("/metalink{MIRROR_LIST_QUERY}"), metalink_page(&[&repomd], &[one.url(""), two.url("")]));
    let node = Node::start(&[lists.address(), one.address(), two.address()], "");
    let by_list = format!("baseurl=http://{}{}", node.address(), node_path_for_mirror_list(&lists, "/metalink", "/"));
    let by_mirror = format!("baseurl=http://{}/{}", node.address(), two.address());
    for line in [&by_list, &by_list, &by_mirror] {
        let dir = TempDir::new().unwrap();
        run_command(&mut dnf_install(line, dir.path()));
        assert!(package_downloaded_by_dnf(dir.path()) == package, "{line}");
    }
    assert_eq!(
        one.body_bytes_sent(".rpm") + two.body_bytes_sent(".rpm"),
        package.len(),
        "the mirrors share one object"
    );
}

#[test]
fn dnf_countme_is_forwarded_once_a_week_for_each_machine() {
    let lists = Origin::start();
    let mirror = Origin::start();
    let mut node = Node::start(&[lists.address(), mirror.address()], "");
    lists.put(&format!("/metalink{MIRROR_LIST_QUERY}"), metalink_page(&[b"root"], &[mirror.url("/lab")]));
    mirror.put(&format!("/lab{REPOMD_PATH}"), Page::new(b"root".to_vec()));
    let countme_requests = || lists.requests(&format!("/metalink{MIRROR_LIST_QUERY}&countme=1"));
    let agent = "libdnf (Fedora Linux 43; generic; Linux.x86_64)";
    let request_with_query = |node: &Node, agent: &str, query: &str| {
        let headers = [format!("User-Agent: {agent}")];
        let response = request(
            &node.address(),
            "GET",
            &(node_path_for_mirror_list(&lists, "/metalink", REPOMD_PATH) + query),
            "any",
            &[&headers[0]],
        );
        assert_eq!(response.body, b"root");
    };
    let request_repomd = |node: &Node, agent: &str| request_with_query(node, agent, "&countme=1");
    // If either request were counted, its user agent would be the one that upstream gets this week.
    request_with_query(&node, "libdnf (without consent)", "");
    request_with_query(&node, "libdnf (without consent)", "&countme=0");
    request_repomd(&node, "curl/8.15.0");
    request_repomd(&node, agent);
    node.wait_for(|| countme_requests().len() == 1);
    assert_eq!(countme_requests()[0].headers["user-agent"], agent);
    // dnf's `countme` parameter reaches upstream only once a week for each machine.
    node.wait_for(|| node.dir().join("state/countme").exists());
    request_repomd(&node, agent);
    node.stop();
    node.run();
    request_repomd(&node, agent);
    node.stop();
    assert_eq!(countme_requests().len(), 1);
}

/// Recent package managers can fetch the top-level metadata from one mirror, and package indexes and packages from
/// other mirrors.
#[test]
#[ignore = "needs createrepo_c and rpmbuild"]
fn packages_are_shared_with_a_mirror_whose_metadata_was_never_requested() {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_rpm_repository(tree.path())).unwrap();
    let repository = tree.path().join("repo");
    let list = find_single_matching_file(&repository, "*-primary.xml*");
    let rpm = find_single_matching_file(&repository, "*.rpm");
    let list = list.as_str();
    let rpm = rpm.as_str();
    // Each row is a sequence of requests, given as pairs of file and mirror.
    for order in [
        [(REPOMD_PATH, 0), (list, 1), (rpm, 1), (rpm, 0)],
        [(REPOMD_PATH, 0), (list, 1), (rpm, 0), (rpm, 1)],
        // The package index is already cached when it is requested from the second mirror.
        [(REPOMD_PATH, 0), (list, 0), (list, 1), (rpm, 1)],
        // The package index is requested before the top-level metadata.
        [(list, 1), (REPOMD_PATH, 0), (rpm, 0), (rpm, 1)],
        // The package is requested before the top-level metadata.
        [(rpm, 1), (REPOMD_PATH, 0), (list, 1), (rpm, 0)],
        [(REPOMD_PATH, 0), (rpm, 1), (list, 1), (rpm, 0)],
        // Packages can also come from a mirror that served no package index.
        [(REPOMD_PATH, 0), (list, 1), (rpm, 0), (rpm, 2)],
    ] {
        let mirrors = [(); 3].map(|()| Origin::start());
        mirrors.iter().for_each(|mirror| mirror.serve_directory(&repository));
        let node = Node::start(&mirrors.each_ref().map(Origin::address), "");
        for (path, mirror) in order {
            let response = node.get(&mirrors[mirror].url(path));
            assert!(response.status == 200 && (path != rpm || response.body == package), "{order:?}");
        }
        assert!(mirrors.iter().all(|mirror| node.get(&mirror.url(rpm)).body == package), "{order:?}");
        let sent: usize = mirrors.iter().map(|mirror| mirror.body_bytes_sent(".rpm")).sum();
        assert_eq!(sent, package.len(), "the mirrors share one object: {order:?}");
    }
}

#[test]
#[ignore = "needs createrepo_c and rpmbuild"]
fn package_from_an_unknown_mirror_is_reused_for_other_mirrors_only_if_its_digest_matches() {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_rpm_repository(tree.path())).unwrap();
    let repository = tree.path().join("repo");
    let list = find_single_matching_file(&repository, "*-primary.xml*");
    let rpm = find_single_matching_file(&repository, "*.rpm");
    let one = Origin::start();
    let two = Origin::start();
    let other = Origin::start();
    one.serve_directory(&repository);
    two.serve_directory(&repository);
    let node = Node::start(&[one.address(), two.address(), other.address()], "");
    for path in [REPOMD_PATH, &list] {
        assert_eq!(node.get(&one.url(path)).status, 200);
    }
    node.wait_for(|| node.status()["repos"].to_string().contains("\"lists\":1"));
    assert!(node.get(&two.url(&rpm)).body == package);
    node.wait_for(|| {
        let output = node.command(&["lookup", &one.url(&rpm)]).output().unwrap().stdout;
        String::from_utf8_lossy(&output).contains("serve it from the cache")
    });
    assert!(node.get(&one.url(&rpm)).body == package);
    assert_eq!(one.body_bytes_sent(".rpm"), 0);
    // Different content at the same path is treated as a different package.
    let another = vec![b'x'; package.len()];
    other.put(&rpm, Page::new(another.clone()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT"));
    assert!(node.get(&other.url(&rpm)).body == another);
    assert!(node.get(&one.url(&rpm)).body == package);
}

/// The index comes from one mirror and the package from another, which gives the package a long freshness lifetime.
#[test]
fn package_from_an_unknown_mirror_matches_the_clients_metadata() {
    let one = Origin::start();
    let two = Origin::start();
    let node = Node::start(&[one.address(), two.address()], "");
    for day in 1..4 {
        let body = pseudo_random_bytes(u64::from(day), 50_000);
        publish_deb_repository(&one, day, &[("hello", &body)]);
        two.put(
            &pool_path("hello"),
            Page::new(body.clone()).without_validators().with_header("Cache-Control: max-age=600"),
        );
        fetch_metadata(&node, &one);
        // The node parses an index in the background, and cannot know that the other mirror's request depends on it.
        node.wait_for(|| node.status()["repos"].to_string().contains("\"lists\":1"));
        assert!(node.get(&two.url(&pool_path("hello"))).body == body, "day {day}");
    }
}

/// Returns the path of the only file that matches `name` under `dir`.
fn find_single_matching_file(dir: &std::path::Path, name: &str) -> String {
    let mut find = std::process::Command::new("find");
    let found = find.arg(dir).args(["-name", name, "-printf", "/%P"]).output().unwrap();
    String::from_utf8(found.stdout).unwrap()
}

#[test]
fn failed_download_of_a_metalink_does_not_count_as_its_refresh() {
    let origin = Origin::start();
    let list = format!("/metalink{MIRROR_LIST_QUERY}");
    let publish = |revision: u32| {
        let repomd = format!("<repomd><revision>{revision}</revision></repomd>").into_bytes();
        origin.put(REPOMD_PATH, Page::new(repomd.clone()));
        origin.put(&list, metalink_page(&[&repomd], &[origin.url("")]));
        repomd
    };
    let old = publish(1);
    let path = node_path_for_mirror_list(&origin, "/metalink", REPOMD_PATH);
    let mut node = Node::start(&[origin.address()], "");
    assert_eq!(get(&node, &path).body, old);
    node.stop();
    // A saved list is as old as its file.
    let age_saved_list = "touch -c -d '2 minutes ago' */metalinks/*";
    run_command(std::process::Command::new("sh").args(["-ec", age_saved_list]).current_dir(node.dir()));
    origin.remove(&list);
    node.run();
    assert_eq!(get(&node, &path).body, old);
    node.wait_for_log("cannot download the mirror list");
    let new = publish(2);
    node.wait_for(|| get(&node, &path).body == new);
}
