//! Tests named repositories with the requests of Maven and npm, and the settings in the Kubernetes manifest. The scripts
//! in `tests/farm` run the real tools and a real cluster.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use imirror_tests::http::Response;
use imirror_tests::node::{Node, imirror_binary};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{start_site_with_config, wait_until_all_know_object_count};
use imirror_tests::source_tree::read_source;
use imirror_tests::wait::{DEFAULT_TIMEOUT, poll_until};

const JAR: &str = "/org/lib/1.0/lib-1.0.jar";
const POM: &str = "/org/lib/1.0/lib-1.0.pom";
const METADATA: &str = "/org/lib/maven-metadata.xml";
const SNAPSHOT: &str = "/org/lib/2-SNAPSHOT/lib-2-SNAPSHOT.jar";
const TARBALL: &str = "/@lab/lib/-/lib-1.0.0.tgz";
const ASSET: &str = "/lab/tool/releases/download/v1.0/tool";

const READ_ONLY_KEYS: &str = "keep_fresh = '1d'\nread_only = true";

/// Starts two nodes with the repository `lab`, whose server has `paths`.
fn start_site(paths: &[&str], repository_keys: &str) -> (Origin, Vec<Node>) {
    let origin = Origin::start();
    for path in paths {
        origin.put(path, Page::new(path.as_bytes().into()).with_header("X-Checksum-Sha1: 1"));
    }
    let config = format!("[repos.lab]\nupstreams = [\"{}\"]\n{repository_keys}", origin.url(""));
    let site = start_site_with_config(2, &origin, &config);
    (origin, site)
}

fn request(node: &Node, method: &str, path: &str, header: &str) -> Response {
    node.request(method, &format!("/lab{path}"), &node.address(), &[header])
}

fn get_like_maven(node: &Node, path: &str) -> Response {
    request(node, "GET", path, "Cache-Control: no-cache")
}

#[test]
fn keep_fresh_spares_upstream_only_the_requests_for_released_files() {
    let changing = [METADATA, SNAPSHOT, "/@lab%2flib", "/a/releases/download/nightly/x64"];
    let (origin, site) = start_site(&[&[JAR, TARBALL, "/signed?key=1"][..], &changing].concat(), "keep_fresh = \"1d\"");
    origin.put(ASSET, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(origin.url("/signed?key=1"))));
    let released = [(JAR, JAR), (TARBALL, TARBALL), (ASSET, "/signed?key=1")];
    let check_released = |node| {
        for (path, body) in released {
            let response = get_like_maven(node, path);
            assert_eq!((&*response.body, response.header("x-checksum-sha1")), (body.as_bytes(), Some("1")));
            assert_eq!(origin.requests(path).len(), 1, "{path}");
        }
    };
    check_released(&site[0]);
    wait_until_all_know_object_count(&site, 0, 3);
    site.iter().for_each(check_released);
    changing.iter().for_each(|path| assert_eq!(get_like_maven(&site[0], path).body, path.as_bytes()));
    site[0].wait_for_objects(7);
    for path in changing {
        origin.put(path, Page::new(b"new".into()));
        assert_eq!(get_like_maven(&site[0], path).body, b"new", "{path}");
    }
    origin.put(JAR, Page::new(b"private".into()));
    assert_eq!(request(&site[0], "GET", JAR, "Authorization: Basic YTpi").body, b"private");
    assert_eq!(get_like_maven(&site[0], JAR).body, JAR.as_bytes());
}

#[test]
fn rate_limit_pauses_the_revalidations_of_the_whole_site() {
    let cached = [JAR, POM, METADATA, TARBALL];
    let release = "/dists/stable/Release.gpg";
    let (origin, site) = start_site(&[&cached[..], &[ASSET, release]].concat(), "read_only = true");
    origin.put(POM, origin.page(POM).without_validators());
    cached.iter().chain([&release]).for_each(|path| assert_eq!(get_like_maven(&site[0], path).status, 200));
    wait_until_all_know_object_count(&site, 0, 5);
    let refusal = Page::new(b"blocked".into()).without_validators().with_status(429).with_header("Retry-After: 3600");
    cached.iter().for_each(|path| origin.put(path, refusal.clone()));
    let began = std::time::Instant::now();
    assert_eq!(request(&site[1], "HEAD", JAR, "Cache-Control: no-cache").status, 200);
    let count_requests = || cached.iter().map(|path| origin.requests(path).len()).sum::<usize>();
    // The second node announces this file after the pause, so the first node then knows of both.
    assert_eq!(get_like_maven(&site[1], ASSET).body, ASSET.as_bytes(), "a missing file is still requested");
    wait_until_all_know_object_count(&site, 1, 1);
    let before = count_requests();
    for (node, path) in site.iter().flat_map(|node| cached.map(|path| (node, path))) {
        assert_eq!(request(node, "HEAD", path, "Cache-Control: no-cache").status, 200, "{path}");
        assert_eq!(get_like_maven(node, path).body, path.as_bytes());
    }
    // On a slow machine, a pause can end meanwhile. Each node can then try one file, with HEAD and with GET.
    let ended_pauses = began.elapsed().as_secs() / 10;
    assert!((count_requests() - before) as u64 <= 4 * ended_pauses);
    origin.put(release, Page::new(b"new".into()));
    assert_eq!(get_like_maven(&site[0], release).body, b"new", "a distribution's files are still revalidated");
    origin.put(METADATA, Page::new(b"new".into()));
    site.iter().for_each(|node| node.wait_for(|| get_like_maven(node, METADATA).body == b"new"));
}

#[test]
fn old_list_of_versions_is_served_only_where_no_deployment_can_upload_it() {
    for (keys, is_read_only) in [
        ("keep_fresh = '1d'\n[freshness]\nmetadata = '1h'\nalways_serve_stale = true", false),
        (READ_ONLY_KEYS, true),
        ("[clients]\nrepositories_only = true", true),
    ] {
        let (origin, site) = start_site(&[METADATA], keys);
        assert_eq!(get_like_maven(&site[0], METADATA).status, 200);
        wait_until_all_know_object_count(&site, 0, 1);
        let list = origin.page(METADATA);
        origin.put(METADATA, list.clone().with_misbehaviour(Misbehaviour::Status(500)));
        for node in &site {
            let status = request(node, "GET", METADATA, "Accept: */*").status;
            assert_eq!(status, if is_read_only { 200 } else { 502 }, "{keys}");
        }
        origin.put(METADATA, list);
        assert_eq!(request(&site[0], "PUT", METADATA, "Content-Length: 0").status == 201, !is_read_only, "{keys}");
    }
}

#[test]
fn head_response_has_a_checksum_only_for_a_cached_file() {
    let (_origin, site) = start_site(&[JAR], "keep_fresh = \"1d\"");
    let head = || request(&site[0], "HEAD", JAR, "Accept: */*");
    assert_eq!(head().header("x-checksum-sha1"), None);
    assert_eq!(get_like_maven(&site[0], JAR).status, 200);
    site[0].wait_for(|| head().header("x-checksum-sha1") == Some("1"));
    site[0].wait_for(|| site[0].cached_object_paths().len() == 1);
}

#[test]
fn every_response_of_a_build_is_repeated_by_another_node_while_upstream_fails() {
    let files = ["/tool-bin.zip", SNAPSHOT, "/org/lib/"];
    let (origin, site) =
        start_site(&[&files[..], &[POM]].concat(), "keep_fresh = \"1d\"\n[clients]\nrepositories_only = true");
    origin.put("/org/lib/", Page::new(b"<html>/org/lib/".into()));
    let build = |node| {
        files.iter().for_each(|path| assert!(get_like_maven(node, path).body.ends_with(path.as_bytes()), "{path}"));
        assert_eq!(request(node, "HEAD", POM, "Accept: */*").status, 200);
        assert_eq!(request(node, "HEAD", JAR, "Accept: */*").status, 404);
        assert_eq!(get_like_maven(node, ASSET).status, 404);
    };
    assert_eq!(get_like_maven(&site[0], METADATA).status, 404);
    build(&site[0]);
    wait_until_all_know_object_count(&site, 0, 6);
    origin.set_down(true);
    site.iter().for_each(build);
    assert_eq!(get_like_maven(&site[0], METADATA).status, 502, "a 404 would make a deployment erase the versions");
    assert_eq!(get_like_maven(&site[1], POM).status, 502, "a HEAD request leaves no content");
    assert_eq!(get_like_maven(&site[1], TARBALL).status, 502, "an unknown file is not reported as missing");
    origin.set_down(false);
    origin.put(JAR, Page::new(b"new".into()));
    assert_eq!(get_like_maven(&site[1], JAR).body, b"new");
    site[0].wait_for(|| site[0].cached_object_paths().len() == 5);
}

#[test]
fn each_form_of_npm_metadata_is_cached_shared_and_purged() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    origin.set_handler(|request| {
        let coding = &request.headers["accept-encoding"];
        Page::new(format!("{coding} {}", request.headers["accept"]).into())
            .with_header(&format!("Content-Encoding: {coding}"))
    });
    let install = |node: &Node| {
        for accept in ["application/json", "application/vnd.npm.install-v1+json"] {
            for coding in ["gzip", "identity"] {
                let headers = [&*format!("Accept: {accept}"), &*format!("Accept-Encoding: {coding}")];
                let response = node.request("GET", "/lab/@lab%2flib", &node.address(), &headers);
                assert!(response.body.starts_with(format!("{coding} {accept}").as_bytes()), "{headers:?}");
                assert_eq!(response.header("content-encoding"), Some(coding));
            }
        }
        // npm can omit the name of the repository.
        assert_eq!(node.request("GET", TARBALL, &node.address(), &[]).status, 200);
    };
    install(&site[0]);
    wait_until_all_know_object_count(&site, 0, 5);
    origin.set_down(true);
    site.iter().for_each(install);
    let run = |arguments: &[&str]| String::from_utf8(site[0].command(arguments).output().unwrap().stdout).unwrap();
    let why = run(&["why", "@lab/lib"]);
    assert!(why.contains("lib-1.0.0.tgz") && !why.contains("not cached"), "{why}");
    site[0].wait_for(|| run(&["status"]).contains("lab  5 cached files"));
    assert_eq!(get_like_maven(&site[0], "/@lab%2flib?imirror-entry=json").status, 502);
    run(&["purge", &origin.url("/@lab%2flib")]);
    assert_eq!(request(&site[0], "GET", "/@lab%2flib", "Accept: application/json").status, 502);
}

#[test]
fn login_in_an_unknown_header_reaches_the_gateway_and_is_not_cached() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    origin.set_handler(|request| {
        Page::new(b"PK".into()).with_status(if request.headers.contains_key("badge") { 200 } else { 401 })
    });
    for path in [JAR, "/tool.zip"] {
        assert_eq!(request(&site[0], "GET", path, "Badge: 1").status, 200);
        assert_eq!(get_like_maven(&site[0], path).status, 401);
    }
}

#[test]
fn unknown_header_gets_its_own_build_and_leaves_the_cached_one() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    origin.set_handler(|request| {
        Page::new(if request.headers.contains_key("x-customer") { "PK licensed" } else { "PK trial" }.into())
    });
    for path in [JAR, "/tool-1.0-1.noarch.rpm"] {
        for _ in 0..2 {
            assert_eq!(request(&site[0], "GET", path, "X-Customer: a").body, b"PK licensed");
            assert_eq!(request(&site[0], "GET", path, "Npm-Command: ci").body, b"PK trial");
        }
    }
    assert_eq!(origin.requests(JAR).len(), 3);
    let why = || imirror_tests::run_command(&mut site[0].command(&["why", &origin.url("/tool-1.0-1.noarch.rpm")]));
    assert!(why().contains("unknown header x-customer"), "{}", why());
}

#[test]
fn login_page_does_not_replace_the_directory_listing_of_a_job_with_a_login_header() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    origin.set_handler(|request| {
        let text = if request.headers.contains_key("badge") { "<html>1.0/" } else { "<html>login" };
        Page::new(text.as_bytes().into()).with_header("Content-Type: text/html")
    });
    assert_eq!(request(&site[0], "GET", "/org/lib/", "Badge: 1").body, b"<html>1.0/");
}

#[test]
fn cookie_from_an_anonymous_request_does_not_reach_the_build_tool() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    for (method, path, status) in [("HEAD", JAR, 200), ("GET", POM, 404)] {
        origin.put(path, Page::new(b"PK".into()).with_status(status).with_header("Set-Cookie: server=1"));
        let response = request(&site[0], method, path, "Accept: */*");
        assert_eq!((response.status, response.header("set-cookie")), (status, None));
        assert_eq!(request(&site[0], method, path, "X-Real-IP: 192.0.2.1").header("set-cookie"), None);
        assert_eq!(request(&site[0], method, path, "Authorization: Basic YTpi").header("set-cookie"), Some("server=1"));
    }
}

#[test]
fn node_with_older_metadata_serves_the_latest_version_in_the_site_while_upstream_fails() {
    let (origin, site) = start_site(&[METADATA], READ_ONLY_KEYS);
    assert_eq!(get_like_maven(&site[1], METADATA).body, METADATA.as_bytes());
    wait_until_all_know_object_count(&site, 1, 1);
    origin.put(METADATA, Page::new(b"new".into()));
    assert_eq!(get_like_maven(&site[0], METADATA).body, b"new");
    wait_until_all_know_object_count(&site, 0, 1);
    origin.set_down(true);
    assert_eq!(get_like_maven(&site[1], METADATA).body, b"new");
    assert_eq!(get_like_maven(&site[0], METADATA).body, b"new");
}

#[test]
fn rollback_of_a_rolling_build_is_served_at_once() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    let path = "/lab/tool/releases/latest/download/tool";
    origin.put(path, Page::new(b"withdrawn".into()).with_last_modified("Wed, 01 Jan 2025 00:00:00 GMT"));
    assert_eq!(request(&site[0], "GET", path, "Accept: */*").body, b"withdrawn");
    site[0].wait_for_objects(1);
    origin.put(path, Page::new(b"previous".into()).with_last_modified("Mon, 01 Jan 2024 00:00:00 GMT"));
    assert_eq!(request(&site[0], "GET", path, "Accept: */*").body, b"previous");
}

#[test]
fn repository_without_keep_fresh_admits_only_artifacts() {
    let paths = ["/org/lib/Maple/lib-Maple.properties", "/page"];
    let (_origin, site) = start_site(&paths, "[clients]\nrepositories_only = true");
    assert_eq!(paths.map(|path| get_like_maven(&site[0], path).status), [200, 403]);
}

#[test]
fn concurrent_requests_are_not_retried_during_a_block() {
    let (origin, site) = start_site(&[], "");
    let paths: Vec<_> = (0..12).map(|version| format!("/lib/-/lib-{version}.0.0.tgz")).collect();
    let refusal = Page::new(b"blocked".into()).with_status(429).with_header("Retry-After: 3600");
    paths.iter().for_each(|path| origin.put(path, refusal.clone().with_misbehaviour(Misbehaviour::NoResponse)));
    std::thread::scope(|scope| {
        for path in &paths {
            scope.spawn(|| assert_eq!(get_like_maven(&site[0], path).header("retry-after"), Some("3600")));
        }
        site[0].wait_for(|| paths.iter().filter(|path| !origin.requests(path).is_empty()).count() > 1);
        origin.release_stalled_responses();
    });
    paths.iter().for_each(|path| assert_eq!(origin.requests(path).len(), 1, "{path}"));
}

#[test]
fn kubernetes_manifest_has_only_valid_settings() {
    let manifest = read_source("deploy/kubernetes/imirror.yaml").replace("$(NAMESPACE)", "lab");
    let mut check = Command::new(imirror_binary());
    check.args(["config", "check", "--config", "/dev/null"]);
    let lines: Vec<_> = manifest.lines().map(str::trim).collect();
    for pair in lines.windows(2) {
        if let (Some(key), Some(value)) = (pair[0].strip_prefix("- name: IMIRROR_"), pair[1].strip_prefix("value: ")) {
            check.env(format!("IMIRROR_{key}"), value.trim_matches('"'));
        }
    }
    assert_eq!(check.get_envs().len(), 4);
    let output = check.output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    let user = "--uid 3142 ";
    assert!(read_source("deploy/container/Containerfile").contains(user) && manifest.contains("runAsUser: 3142\n"));
}

#[test]
fn recorded_404_does_not_hide_a_file_that_upstream_is_still_building() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    assert_eq!(get_like_maven(&site[0], JAR).status, 404);
    origin.put("/", Page::new(Vec::new()).with_status(403));
    origin.put(JAR, Page::new(b"built".into()).with_misbehaviour(Misbehaviour::NoResponse));
    let address = site[0].address();
    let job =
        std::thread::spawn(move || imirror_tests::http::request(&address, "GET", &format!("/lab{JAR}"), &address, &[]));
    site[0].wait_for(|| origin.requests("/").iter().any(|request| request.path == "/"));
    origin.release_stalled_responses();
    assert_eq!(job.join().unwrap().body, b"built");
}

#[test]
fn metadata_from_a_peer_is_served_while_upstream_is_silent() {
    let (origin, site) = start_site(&[METADATA], READ_ONLY_KEYS);
    assert_eq!(get_like_maven(&site[0], METADATA).status, 200);
    wait_until_all_know_object_count(&site, 0, 1);
    origin.put(METADATA, origin.page(METADATA).with_misbehaviour(Misbehaviour::NoResponse));
    assert_eq!(get_like_maven(&site[1], METADATA).body, METADATA.as_bytes());
    assert_eq!(site[1].status()["weak_mirrors"][0]["weaknesses"][0], "silent", "a timeout would not record this");
}

#[test]
fn response_that_varies_by_a_login_header_is_requested_with_that_header() {
    let (origin, site) = start_site(&[], "keep_fresh = \"1d\"");
    origin.set_handler(|request| {
        let versions = if request.headers.contains_key("badge") { "all" } else { "public" };
        Page::new(versions.as_bytes().into()).with_header("Vary: Accept, Badge")
    });
    for (header, expected) in [("Badge: 1", "all"), ("Accept: */*", "public"), ("Badge: 1", "all")] {
        assert_eq!(request(&site[0], "GET", METADATA, header).body, expected.as_bytes());
    }
}

#[test]
fn recorded_404_is_repeated_while_the_repository_hangs_behind_a_reverse_proxy() {
    let origin = Origin::start();
    let config = format!("[repos.lab]\nupstreams = [\"{}\"]", origin.url("/maven"));
    let site = start_site_with_config(2, &origin, &config);
    assert_eq!(get_like_maven(&site[0], JAR).status, 404);
    origin.put("/", Page::new(Vec::new()).with_status(403));
    for path in ["/", JAR] {
        origin.put(&format!("/maven{path}"), Page::new(b"PK".into()).with_misbehaviour(Misbehaviour::NoResponse));
    }
    assert_eq!(get_like_maven(&site[0], JAR).status, 404);
}

#[test]
fn silent_server_counts_as_down_after_requests_for_recorded_404s() {
    let (origin, site) = start_site(&[], "");
    let build = || [JAR, POM].map(|path| get_like_maven(&site[0], path).status);
    assert_eq!(build(), [404; 2]);
    for path in ["/", JAR, POM] {
        origin.put(path, Page::new(b"PK".into()).with_misbehaviour(Misbehaviour::NoResponse));
    }
    assert_eq!(build(), [404; 2]);
    let health = || String::from_utf8(site[0].request("GET", "/-/api/health", &site[0].address(), &[]).body).unwrap();
    assert!(poll_until(2 * DEFAULT_TIMEOUT, || health().contains("no response in time")), "{}", health());
    origin.release_stalled_responses();
    site[0].wait_for(|| build() == [200; 2]);
}

#[test]
fn head_request_is_recorded_unless_it_has_an_unknown_header() {
    let (origin, site) = start_site(&[], "");
    origin.set_handler(|_| Page::new(b"PK".into()));
    let requests = [(POM, "X-Real-IP: 192.0.2.1"), (JAR, "Badge: 1")];
    let build = || requests.map(|(path, header)| request(&site[0], "HEAD", path, header).status);
    assert_eq!(build(), [200, 200]);
    origin.set_down(true);
    assert_eq!(build(), [200, 502]);
}

#[test]
fn silent_second_upstream_times_out_after_a_404_from_the_first() {
    let origins = [(); 2].map(|()| Origin::start());
    let urls = origins.each_ref().map(|origin| origin.url(""));
    let node = Node::start(&["127.0.0.1"], &format!("[repos.lab]\nupstreams = {urls:?}"));
    origins[1].put(JAR, Page::new(b"PK".into()).with_misbehaviour(Misbehaviour::NoResponse));
    // The usual test client gives up before the node does.
    let mut client = TcpStream::connect(node.address()).unwrap();
    write!(client, "GET /lab{JAR} HTTP/1.1\r\nHost: {}\r\n\r\n", node.address()).unwrap();
    let mut status_line = [0; 12];
    client.read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 404");
}

#[test]
fn redirect_of_a_request_with_a_token_keeps_its_target() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], &format!("[repos.lab]\nupstreams = [\"{}\"]", origin.url("/maven")));
    let path = format!("/maven{JAR}");
    let token = "Authorization: Bearer a";
    let outside = origin.url("/maven2/a");
    let inside = origin.url("/maven/a");
    for (sent, expected) in [
        ("/maven/a?b=1", "/lab/a?b=1"),
        (inside.as_str(), "/lab/a"),
        ("/maven2/a", outside.as_str()),
        (outside.as_str(), outside.as_str()),
        ("a.jar", "/lab/org/lib/1.0/a.jar"),
    ] {
        origin.put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(sent.into())));
        assert_eq!(request(&node, "GET", JAR, token).header("location"), Some(expected));
        assert_eq!(node.get_with_headers(&origin.url(&path), &[token]).header("location"), Some(sent));
    }
}

#[test]
fn upload_removes_every_form_and_record_of_its_url_from_the_site() {
    let paths = ["/lib", METADATA, JAR];
    let (origin, site) = start_site(&paths[..2], "keep_fresh = \"1d\"");
    let build = || paths.map(|path| request(&site[0], "GET", path, "Accept: application/json").status);
    assert_eq!(build(), [200, 200, 404]);
    wait_until_all_know_object_count(&site, 0, 3);
    origin.set_handler(|request| Page::new(Vec::new()).with_status(if request.method == "PUT" { 201 } else { 500 }));
    assert_eq!(paths.map(|path| request(&site[1], "PUT", path, "Content-Length: 0").status), [201; 3]);
    site[0].wait_for(|| build() == [500; 3]);
}

#[test]
fn redirect_of_an_alias_reaches_the_client_unless_it_downloads_a_file() {
    let (origin, site) = start_site(&[ASSET], "keep_fresh = \"1d\"");
    let page = "/releases/tag/v1.0";
    let download = "/releases/latest/download/tool";
    origin.put(page, Page::new(b"<html>".into()).with_header("Content-Type: text/html"));
    for (alias, target) in [("/releases/latest", page), ("/releases/latest/", page), (download, ASSET)] {
        origin.put(alias, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(origin.url(target))));
        for method in ["HEAD", "GET", "HEAD"] {
            let expected = if (method, alias) == ("GET", download) { None } else { Some(format!("/lab{target}")) };
            let response = request(&site[0], method, alias, "Accept: */*");
            assert_eq!(response.header("location"), expected.as_deref(), "{method} {alias}");
        }
    }
    origin.set_down(true);
    assert_eq!(get_like_maven(&site[0], download).body, ASSET.as_bytes());
    assert_eq!(request(&site[0], "HEAD", "/releases/latest", "Accept: */*").status, 502);
}

#[test]
fn single_error_hides_neither_a_new_version_nor_a_new_file() {
    let (origin, site) = start_site(&[METADATA, SNAPSHOT], "keep_fresh = \"1d\"");
    assert_eq!([METADATA, SNAPSHOT, JAR, POM].map(|path| get_like_maven(&site[0], path).status), [200, 200, 404, 404]);
    wait_until_all_know_object_count(&site, 0, 4);
    let fails = AtomicBool::new(true);
    origin.set_handler(move |_| {
        if fails.fetch_not(Ordering::Relaxed) {
            Page::new(Vec::new()).with_status(503).with_header("Retry-After: 60")
        } else {
            Page::new(b"new".into())
        }
    });
    for (node, path) in [(0, METADATA), (1, SNAPSHOT), (0, JAR)] {
        assert_eq!(get_like_maven(&site[node], path).body, b"new", "{path}");
    }
    assert_eq!(request(&site[0], "HEAD", POM, "Accept: */*").status, 200);
}

#[test]
fn node_without_a_copy_serves_the_latest_version_in_the_site_while_upstream_fails() {
    let origin = Origin::start();
    let config = format!("[repos.lab]\nupstreams = [\"{}\"]\n{READ_ONLY_KEYS}", origin.url(""));
    let site = start_site_with_config(3, &origin, &config);
    let paths = [METADATA, "/org/other/maven-metadata.xml", SNAPSHOT, "/tool.zip"];
    for (day, version) in ["old", "newer"].into_iter().enumerate() {
        for (number, path) in paths.into_iter().enumerate() {
            origin.put(path, Page::new(format!("{version} {number}").into()));
            assert!(get_like_maven(&site[(number + day) % 2], path).body.starts_with(version.as_bytes()));
        }
        (0..2).for_each(|node| wait_until_all_know_object_count(&site, node, [2, 4][day]));
    }
    origin.set_down(true);
    for path in paths {
        assert_eq!(request(&site[2], "HEAD", path, "Accept: */*").header("content-length"), Some("7"), "{path}");
        assert!(get_like_maven(&site[2], path).body.starts_with(b"newer"), "{path}");
    }
}

#[test]
fn redirect_to_the_second_upstream_is_followed_by_the_node() {
    let origins = [(); 2].map(|()| Origin::start());
    let urls = origins.each_ref().map(|origin| origin.url(""));
    let node = Node::start(&["127.0.0.1"], &format!("[repos.lab]\nupstreams = {urls:?}\nkeep_fresh = \"1d\""));
    let path = "/tool.zip";
    origins[0].put(path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(origins[1].url(path))));
    origins[1].put(path, Page::new(b"PK".into()));
    assert_eq!(request(&node, "HEAD", path, "Accept: */*").status, 200);
}
