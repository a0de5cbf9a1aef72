//! Tests the live and kept URLs, with which a hook asks for confirmed or for stale metadata, and the report of a run.

use imirror_tests::http::Response;
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_arch_repository, publish_deb_repository,
};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{start_site_for_origins, wait_until_all_know_object_count};

const DATABASE_PATH: &str = "/core/core.db";

fn get_live(node: &Node, mirror: &Origin, path: &str) -> Response {
    node.get(&format!("/-/live/{}{path}", mirror.address()))
}

fn kept_path(mirrors: &[Origin], path: &str) -> String {
    let mirrors: Vec<_> = mirrors.iter().map(Origin::address).collect();
    format!("/-/kept/a1/{}/-file-{path}", mirrors.join("/-or-/"))
}

fn report(node: &Node, run: &str) -> String {
    let response = node.get(&format!("/-/run/{run}"));
    assert_eq!(response.status, if response.body.is_empty() { 204 } else { 200 });
    String::from_utf8(response.body).unwrap()
}

#[track_caller]
fn assert_redirects_to(response: &Response, url: &str) {
    assert_eq!((response.status, response.header("location")), (302, Some(url)));
    assert_eq!(response.header("cache-control"), Some("no-store"));
    assert!(response.header("proxy-status").is_some());
}

#[test]
fn live_url_redirects_to_its_mirror_unless_that_confirms_the_metadata() {
    use Misbehaviour::{NoResponse, NotForNodes, Status};
    for (failure, is_cached) in
        [(Status(500), true), (NotForNodes, true), (Status(404), true), (NoResponse, true), (NoResponse, false)]
    {
        let mirror = Origin::start();
        let node = Node::start(&[mirror.address()], "[freshness]\nalways_serve_stale = true");
        publish_arch_repository(&mirror, 1, b"build");
        let database = mirror.page(DATABASE_PATH);
        if is_cached {
            assert_eq!(get_live(&node, &mirror, DATABASE_PATH).body, *database.body);
            node.wait_for_objects(1);
        }
        mirror.put(DATABASE_PATH, database.with_misbehaviour(failure));
        assert_redirects_to(&get_live(&node, &mirror, DATABASE_PATH), &mirror.url(DATABASE_PATH));
    }
}

#[test]
fn pacman_is_redirected_while_the_mirror_sends_only_another_file_unless_it_has_no_timeout() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    let package = pool_path("large");
    mirror.put(&package, Page::new(pseudo_random_bytes(1, 300_000)).with_misbehaviour(Misbehaviour::TrickleFrom(0)));
    let silent = Page::new(b"signature".to_vec()).with_misbehaviour(Misbehaviour::NoResponse);
    let paths = [DATABASE_PATH, "/core/core.db.sig", "/core/core.files"];
    paths.into_iter().chain(["/extra/extra.db.sig"]).for_each(|path| mirror.put(path, silent.clone()));

    std::thread::scope(|scope| {
        scope.spawn(|| get_live(&node, &mirror, &package));
        node.wait_for(|| !mirror.requests(&package).is_empty());
        let waiting = scope.spawn(|| node.get(&format!("/-/live/no-timeout/{}/extra/extra.db.sig", mirror.address())));
        node.wait_for(|| !mirror.requests("/extra/extra.db.sig").is_empty());
        let (node, mirror) = (&node, &mirror);
        let get = |path| scope.spawn(move || get_live(node, mirror, path));
        let responses = paths.map(get).map(|thread| thread.join().unwrap());
        mirror.release_stalled_responses();
        responses.iter().zip(paths).for_each(|(response, path)| assert_redirects_to(response, &mirror.url(path)));
        assert_eq!(waiting.join().unwrap().body, b"signature");
    });
}

#[test]
fn live_url_has_errors_for_packages_and_optional_files() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    mirror.put(RELEASE_PATH, Page::new(Vec::new()).with_status(403));
    mirror.put(&pool_path("a"), Page::new(Vec::new()).with_status(403));
    for (path, status) in [("/core/core.db.sig", 404), (RELEASE_PATH, 403), (&pool_path("a"), 403)] {
        assert_eq!(get_live(&node, &mirror, path).status, status, "{path}");
    }

    publish_arch_repository(&mirror, 1, b"build");
    let get_spare = |path| node.get(&format!("/-/live/spare/{}{path}", mirror.address())).status;
    assert_eq!([DATABASE_PATH, "/core/a-1-1-any.pkg.tar.zst"].map(get_spare), [404, 200]);
    assert!(mirror.requests(DATABASE_PATH).is_empty());
    assert_eq!(node.get("/-/live/").status, 200);
    assert_eq!(node.request("PUT", &format!("/-/live/{}/a", mirror.address()), &node.address(), &[]).status, 405);
}

#[test]
fn live_url_redirects_a_signature_that_the_mirror_refuses_to_the_node() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    let path = "/core/core.db.sig";
    publish_arch_repository(&mirror, 1, b"build");
    mirror.put(path, Page::new(b"signature".into()));
    assert_eq!([DATABASE_PATH, path].map(|path| get_live(&node, &mirror, path).status), [200, 200]);
    for path in [DATABASE_PATH, path] {
        mirror.put(path, mirror.page(path).with_misbehaviour(Misbehaviour::NotForNodes));
    }
    assert_redirects_to(&get_live(&node, &mirror, path), &mirror.url(path));
}

#[test]
fn live_url_redirects_the_signature_of_a_package_unless_it_is_missing() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    let path = "/core/a-1-1-any.pkg.tar.zst.sig";
    assert_eq!(get_live(&node, &mirror, path).status, 404);
    mirror.put(path, Page::new(b"signature".into()).with_misbehaviour(Misbehaviour::FailsForNodes));
    assert_redirects_to(&get_live(&node, &mirror, path), &mirror.url(path));
}

#[test]
fn live_url_forwards_a_403_for_an_optional_file_only_while_the_mirror_serves_the_metadata() {
    for (top_level, optional) in [
        (DATABASE_PATH, "/core/core.db.sig"),
        ("/suse/repodata/repomd.xml", "/suse/repodata/repomd.xml.asc"),
        ("/suse/repodata/repomd.xml", "/suse/repodata/repomd.xml.key"),
        ("/suse/repodata/repomd.xml", "/suse/media.1/media"),
    ] {
        for (top_level_status, expected) in [(200, 403), (403, 302)] {
            let mirror = Origin::start();
            let node = Node::start(&[mirror.address()], "");
            publish_arch_repository(&mirror, 1, b"build");
            mirror.put("/suse/repodata/repomd.xml", Page::new(b"<repomd></repomd>".into()));
            mirror.put(top_level, mirror.page(top_level).with_status(top_level_status));
            mirror.put(optional, Page::new(Vec::new()).with_status(403));
            assert_eq!(get_live(&node, &mirror, optional).status, expected, "{optional}");
        }
    }
}

#[test]
fn run_learns_where_its_release_file_was_redirected() {
    let [redirector, mirror] = [(); 2].map(|()| Origin::start());
    let node = Node::start(&["127.0.0.1"], "");
    publish_deb_repository(&mirror, 1, &[]);
    let [url, target] = [&redirector, &mirror].map(|origin| origin.url(RELEASE_PATH));
    redirector.put(RELEASE_PATH, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(target.clone())));
    assert_eq!(node.get(&format!("/-/live/run-a1/{}{RELEASE_PATH}", redirector.address())).status, 200);
    assert_eq!(report(&node, "a1"), format!("moved {url} {target}\n"));
}

#[test]
fn kept_url_serves_the_sites_copies_with_the_publishers_latest_date_without_upstream() {
    let mirrors = [(); 3].map(|()| Origin::start());
    let [_, older, newer] = &mirrors;
    let site = start_site_for_origins(2, &["127.0.0.1"]);
    publish_deb_repository(newer, 2, &[("a", b"second build")]);
    publish_deb_repository(older, 1, &[("a", b"first build")]);
    older.put(RELEASE_PATH, older.page(RELEASE_PATH).with_last_modified("Mon, 01 Dec 2025 10:00:00 GMT"));
    let package = pool_path("a");
    for mirror in [newer, older] {
        fetch_metadata(&site[0], mirror);
        assert_eq!(site[0].get(&mirror.url(&package)).status, 200);
    }
    wait_until_all_know_object_count(&site, 0, 6);

    let paths = [RELEASE_PATH, PACKAGES_PATH, &package];
    let count_requests = || mirrors.iter().flat_map(|mirror| paths.map(|path| mirror.requests(path).len())).sum();
    let before: usize = count_requests();
    for node in &site {
        assert_eq!(report(node, "a1"), "");
        for path in paths {
            let response = node.get_with_headers(&kept_path(&mirrors, path), &["Cache-Control: no-cache"]);
            assert_eq!(response.body, *newer.page(path).body, "{path}");
        }
        for path in [&pool_path("b"), "/key"] {
            assert_eq!(node.get(&kept_path(&mirrors, path)).status, 404, "{path}");
        }
        assert_eq!(report(node, "a1"), format!("kept {}\n", mirrors[0].url(RELEASE_PATH)));
        assert_eq!(report(node, "a2"), "");
    }
    assert_eq!(count_requests(), before);
}

#[test]
fn head_request_for_a_kept_url_does_not_count_as_an_old_copy() {
    let mirrors = [Origin::start()];
    let node = Node::start(&[mirrors[0].address()], "");
    publish_deb_repository(&mirrors[0], 1, &[]);
    fetch_metadata(&node, &mirrors[0]);
    for method in ["HEAD", "GET"] {
        assert_eq!(node.request(method, &kept_path(&mirrors, RELEASE_PATH), &node.address(), &[]).status, 200);
    }
    let count_stale = || {
        let metrics = String::from_utf8(node.get("/-/metrics").body).unwrap();
        let lines = metrics.lines().filter(|line| line.starts_with("imirror_requests_total") && line.contains("stale"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    node.wait_for(|| count_stale() > 0);
    assert_eq!(count_stale(), 1);
}

#[test]
fn access_rules_apply_to_each_listed_mirror() {
    let mirrors = ["127.0.0.2:0", "127.0.0.1:0"].map(|it| Origin::start_on(std::net::TcpListener::bind(it).unwrap()));
    let [forbidden, allowed] = &mirrors;
    let mut node = Node::start(&["127.0.0.0/8"], "");
    for (mirror, day) in [(forbidden, 2), (allowed, 1)] {
        publish_deb_repository(mirror, day, &[]);
        assert_eq!(node.get(&mirror.url(RELEASE_PATH)).status, 200);
    }
    node.wait_for_objects(2);
    node.stop();
    let mut node = node.with_env_var("IMIRROR_UPSTREAM_HOSTS", "127.0.0.1");
    node.run();

    assert_eq!(node.get(&kept_path(&mirrors, RELEASE_PATH)).body, *allowed.page(RELEASE_PATH).body);
    assert_eq!(node.get(&kept_path(&mirrors[..1], RELEASE_PATH)).status, 403);
    assert_redirects_to(&get_live(&node, forbidden, RELEASE_PATH), &forbidden.url(RELEASE_PATH));
    assert_eq!(get_live(&node, forbidden, &pool_path("a")).status, 403);
    assert_eq!(forbidden.requests(RELEASE_PATH).len(), 1);
}

#[test]
fn hooks_direct_request_through_a_proxy_never_gets_a_stale_copy() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    publish_deb_repository(&mirror, 1, &[]);
    let url = mirror.url(RELEASE_PATH);
    let mark = ["User-Agent: Debian APT-HTTP/1.3 imirror-run/a1"];
    assert_eq!(node.get_with_headers(&url, &mark).status, 200);
    assert_eq!(mirror.requests(RELEASE_PATH)[0].headers["user-agent"], "Debian APT-HTTP/1.3");
    mirror.stop_listening();
    assert_eq!([node.get_with_headers(&url, &mark).status, node.get(&url).status], [502, 200]);
}

#[test]
fn older_hook_is_always_told_that_the_copy_is_stale() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    publish_deb_repository(&mirror, 1, &[]);
    fetch_metadata(&node, &mirror);
    for path in [format!("{}{RELEASE_PATH}", mirror.address()), "unknown/repodata/repomd.xml".into()] {
        for method in ["GET", "HEAD"] {
            let response = node.request(method, &format!("/-/freshness/{path}"), &node.address(), &[]);
            assert_eq!(response.status, 502, "{method} {path}");
        }
    }
    assert_eq!(mirror.requests(RELEASE_PATH).len(), 1);
}
