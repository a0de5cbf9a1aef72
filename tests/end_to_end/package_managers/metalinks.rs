//! Tests repositories whose mirrors are listed in a metalink.

use std::time::Duration;

use imirror_tests::http::{Response, request};
use imirror_tests::metadata::{primary_xml, repomd_xml};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

const METALINK_PATH: &str = "/metalink?repo=lab&arch=x86_64";

fn metalink_page(bases: &[String]) -> Page {
    let url = |base: &String| format!("<url protocol=\"http\" preference=\"90\">{base}/repodata/repomd.xml</url>\n");
    let urls: String = bases.iter().map(url).collect();
    let text = format!(
        "<?xml version=\"1.0\"?>\n<metalink version=\"3.0\"><files><file name=\"repomd.xml\"><resources>\n\
         <url protocol=\"rsync\" preference=\"100\">rsync://near.example.org/repodata/repomd.xml</url>\n{urls}\
         </resources></file></files></metalink>"
    );
    Page::new(text.into_bytes())
}

fn mirrors_known_to(node: &Node) -> Vec<String> {
    let list = node.status()["repos"][0]["upstreams"].clone();
    serde_json::from_value(list).unwrap()
}

fn get(node: &Node, path: &str) -> Response {
    request(&node.address(), "GET", path, &node.address(), &[])
}

#[test]
fn metalink_mirrors_fail_over_and_the_metalink_is_refreshed() {
    let lists = Origin::start();
    let second = Origin::start();
    let third = Origin::start();
    let dead = reserve_loopback_port().to_string();
    let allow = [lists.address(), second.address(), third.address(), &dead];
    let config = format!("[repos.lab]\nmetalink = \"{}\"\n", lists.url(METALINK_PATH));
    let dead_mirror = format!("http://{dead}/one");
    let two = second.url("/two");
    let three = third.url("/three");
    lists.put(METALINK_PATH, metalink_page(&[dead_mirror.clone(), two.clone()]));
    let mut node = Node::start(&allow, &config);
    assert_eq!(mirrors_known_to(&node), [dead_mirror.as_str(), two.as_str()]);
    let status = node.command(&["status"]).output().unwrap();
    let line = format!("2 mirrors listed by {}", lists.url(METALINK_PATH));
    assert!(String::from_utf8_lossy(&status.stdout).contains(&line), "{status:?}");

    // The first mirror is down.
    let body = pseudo_random_bytes(1, 300_000);
    second.put("/two/a.rpm", Page::new(body.clone()));
    let first = get(&node, "/lab/a.rpm");
    assert_eq!((first.status, first.body == body), (200, true), "{}", first.status);
    // The URLs on all mirrors refer to the same cached object.
    assert!(node.get(&format!("{dead_mirror}/a.rpm")).body == body && node.get(&format!("{two}/a.rpm")).body == body);
    assert_eq!(second.body_bytes_sent("a.rpm"), body.len());

    // A new metalink takes effect without a restart, and cached objects remain available.
    lists.put(METALINK_PATH, metalink_page(std::slice::from_ref(&three)));
    node.signal("-HUP");
    node.wait_for(|| mirrors_known_to(&node) == [three.as_str()]);
    third.put("/three/a.rpm", Page::new(body.clone()));
    third.put("/three/b.rpm", Page::new(pseudo_random_bytes(2, 1000)));
    assert!(get(&node, "/lab/a.rpm").body == body && get(&node, "/lab/b.rpm").body == pseudo_random_bytes(2, 1000));
    assert_eq!(third.body_bytes_sent("a.rpm"), 0);

    node.wait_for_objects(2);
    let purged = node.command(&["purge", "--repo", &three]).output().unwrap();
    assert!(purged.status.success() && purged.stdout.starts_with(b"Purged 2 files "), "{purged:?}");
    assert!(get(&node, "/lab/a.rpm").body == body);
    assert_eq!(third.body_bytes_sent("a.rpm"), body.len());

    // An invalid or unavailable metalink leaves the current mirrors in place.
    lists.put(METALINK_PATH, Page::new(b"<html>Log in</html>".to_vec()));
    node.signal("-HUP");
    node.wait_for_log("the mirror list contains no HTTP or HTTPS repository mirror");
    assert_eq!(mirrors_known_to(&node), [three.as_str()]);
    lists.put(METALINK_PATH, metalink_page(&[two]).with_misbehaviour(Misbehaviour::Status(503)));
    node.stop();
    node.run();
    assert_eq!(mirrors_known_to(&node), [three.as_str()]);
    assert!(get(&node, "/lab/a.rpm").body == body);
    node.stop();
}

#[test]
fn mirrors_that_the_parent_proxy_refuses_do_not_end_the_search() {
    let proxy = Origin::start();
    let mirrors: Vec<_> = (1..=8).map(|number| format!("http://mirror{number}.example.org/r")).collect();
    proxy.set_handler(move |request| match request.headers["host"].as_str() {
        "lists.example.org" => metalink_page(&mirrors),
        "mirror8.example.org" => Page::new(b"<repomd></repomd>".into()),
        _ => Page::new(Vec::new()).with_status(403).with_header("X-Squid-Error: ERR_ACCESS_DENIED 0"),
    });
    let config = format!("proxy = '{}'\n[repos.lab]\nmetalink = 'http://lists.example.org/metalink'", proxy.address());
    let node = Node::start(&["127.0.0.1"], &config);
    assert_eq!(get(&node, "/lab/repodata/repomd.xml").body, b"<repomd></repomd>");
}

#[test]
fn missing_file_is_not_requested_from_every_mirror_behind_a_parent_proxy() {
    let proxy = Origin::start();
    let mirrors: Vec<_> = (1..=20).map(|number| format!("http://mirror{number}.example.org/r")).collect();
    proxy.set_handler(move |request| match request.headers["host"].as_str() {
        "lists.example.org" => metalink_page(&mirrors),
        "mirror20.example.org" => Page::new(b"beyond the limit".into()),
        _ => Page::new(Vec::new()).with_status(404),
    });
    let config = format!("proxy = '{}'\n[repos.lab]\nmetalink = 'http://lists.example.org/metalink'", proxy.address());
    let node = Node::start(&["127.0.0.1"], &config);
    assert_eq!(get(&node, "/lab/repodata/repomd.xml.asc").status, 404);
}

#[test]
fn saved_list_with_a_time_in_the_future_is_refreshed() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    let path = format!("/-/list/http/{}/metalink/-/", origin.address());
    let lists = |node: &Node, mirror| String::from_utf8_lossy(&get(node, &path).body).contains(&origin.url(mirror));
    origin.put("/metalink", metalink_page(&[origin.url("/first")]));
    assert!(lists(&node, "/first"));
    node.stop();

    let saved = std::fs::read_dir(node.dir().join("state/metalinks")).unwrap().next().unwrap();
    let file = std::fs::File::open(saved.unwrap().path()).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() + Duration::from_secs(86_400)).unwrap();
    origin.put("/metalink", metalink_page(&[origin.url("/second")]));
    node.run();
    node.wait_for(|| lists(&node, "/second"));
}

#[test]
fn repository_without_a_mirror_list_is_reported() {
    let lists = Origin::start();
    lists.put(METALINK_PATH, Page::new(vec![b' '; 32 << 20]));
    let node = Node::start(&[lists.address()], &format!("[repos.lab]\nmetalink = \"{}\"\n", lists.url(METALINK_PATH)));
    let refused = get(&node, "/lab/a.rpm");
    let text = String::from_utf8(refused.body).unwrap();
    assert_eq!(refused.status, 502, "{text}");
    assert!(text.contains("[repos.lab]") && text.contains("more than 1048576 bytes"), "{text}");
    assert!(lists.body_bytes_sent(METALINK_PATH) < 16 << 20, "the oversized list must not be read to its end");
}

#[test]
fn metadata_is_stale_while_its_metalink_cannot_be_refreshed() {
    let origin = Origin::start();
    let repomd = b"<repomd></repomd>";
    let digest = format!(
        "<verification><hash type=\"sha256\">{}</hash></verification><resources>",
        imirror_tests::sha256_hex(repomd)
    );
    let metalink = String::from_utf8_lossy(&metalink_page(&[origin.url("/r")]).body).replace("<resources>", &digest);
    origin.put(METALINK_PATH, Page::new(metalink.into()));
    origin.put("/r/repodata/repomd.xml", Page::new(repomd.into()));
    let node = Node::start(
        &[origin.address()],
        &format!("[freshness]\nalways_serve_stale = true\n[repos.lab]\nmetalink = \"{}\"\n", origin.url(METALINK_PATH)),
    );
    for (misbehaviour, status) in [(Misbehaviour::Status(500), 302), (Misbehaviour::None, 200)] {
        assert_eq!(get(&node, "/lab/repodata/repomd.xml").body, repomd);
        origin.put(METALINK_PATH, origin.page(METALINK_PATH).with_misbehaviour(misbehaviour));
        node.signal("-HUP");
        node.wait_for(|| get(&node, &format!("/-/live/{}/r/repodata/repomd.xml", origin.address())).status == status);
    }
}

const REPOMD_PATH: &str = "/r/repodata/repomd.xml";

fn index_of_day(day: u8) -> String {
    primary_xml(&[(format!("a-{day}-1.noarch.rpm"), [day])])
}

fn repomd_of_day(day: u8) -> Vec<u8> {
    repomd_xml(Some(day), &format!("repodata/{day}-primary.xml"), index_of_day(day).as_bytes()).into()
}

fn publish_day(mirror: &Origin, day: u8) {
    mirror.put(REPOMD_PATH, Page::new(repomd_of_day(day)));
    mirror.put(&format!("/r/repodata/{day}-primary.xml"), Page::new(index_of_day(day).into()));
    mirror.put(&format!("/r/a-{day}-1.noarch.rpm"), Page::new(vec![day]));
}

/// Starts one mirror for each of `days`, and a node whose metalink names the second day, and the first as an alternate.
fn start_after_push<const COUNT: usize>(days: [u8; COUNT]) -> ([Origin; COUNT], Node) {
    let lists = Origin::start();
    let mirrors = days.map(|_| Origin::start());
    mirrors.iter().zip(days).for_each(|(mirror, day)| publish_day(mirror, day));
    let [newest, alternate] = [2, 1].map(|day| {
        let digest = imirror_tests::sha256_hex(&repomd_of_day(day));
        format!("<verification><hash type=\"sha256\">{digest}</hash></verification>")
    });
    let versions = format!("{newest}<alternates><alternate>{alternate}</alternate></alternates><resources>");
    let metalink = metalink_page(&mirrors.each_ref().map(|mirror| mirror.url("/r")));
    lists.put(
        METALINK_PATH,
        Page::new(String::from_utf8_lossy(&metalink.body).replace("<resources>", &versions).into()),
    );
    let allow: Vec<_> = mirrors.iter().chain([&lists]).map(Origin::address).collect();
    let node = Node::start(&allow, &format!("[repos.lab]\nmetalink = \"{}\"\n", lists.url(METALINK_PATH)));
    (mirrors, node)
}

fn served_repomd(node: &Node) -> Vec<u8> {
    get(node, "/lab/repodata/repomd.xml").body
}

#[test]
fn alternate_version_costs_one_request_for_each_refresh_and_blames_no_mirror() {
    let (mirrors, node) = start_after_push([1; 3]);
    (0..3).for_each(|_| assert_eq!(served_repomd(&node), repomd_of_day(1)));
    assert_eq!(mirrors.each_ref().map(|mirror| mirror.download_count(REPOMD_PATH)), [3, 0, 0]);
    assert!(node.status()["weak_mirrors"].is_null());
    assert!(!String::from_utf8(get(&node, "/-/api/health").body).unwrap().contains("checksum_mismatches"));
}

#[test]
fn push_arrives_when_the_first_mirror_has_it_and_then_needs_no_request() {
    let (mirrors, node) = start_after_push([1, 2]);
    assert_eq!(served_repomd(&node), repomd_of_day(1));
    publish_day(&mirrors[0], 2);
    (0..2).for_each(|_| assert_eq!(served_repomd(&node), repomd_of_day(2)));
    assert_eq!(mirrors.each_ref().map(|mirror| mirror.download_count(REPOMD_PATH)), [2, 0]);
}

#[test]
fn silent_or_outdated_first_mirror_does_not_hide_the_newest_version() {
    for (misbehaviour, day) in [(Misbehaviour::NoResponse, 2), (Misbehaviour::None, 0)] {
        let (mirrors, node) = start_after_push([day, 2]);
        mirrors[0].put(REPOMD_PATH, mirrors[0].page(REPOMD_PATH).with_misbehaviour(misbehaviour));
        assert_eq!(served_repomd(&node), repomd_of_day(2));
    }
}

const FILES_OF_SECOND_DAY: [&str; 2] = ["/repodata/2-primary.xml", "/a-2-1.noarch.rpm"];

#[test]
fn missing_file_does_not_withdraw_the_served_version() {
    for path in FILES_OF_SECOND_DAY {
        let (mirrors, node) = start_after_push([2, 1]);
        mirrors[0].remove(&format!("/r{path}"));
        assert_eq!(served_repomd(&node), repomd_of_day(2));
        node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
        assert!(FILES_OF_SECOND_DAY.iter().any(|path| get(&node, &format!("/lab{path}")).status == 404));
        assert_eq!(served_repomd(&node), repomd_of_day(2), "{path}");
    }
}
