//! Tests Arch repositories whose clients use different mirrors.

use imirror_tests::metadata::publish_arch_repository;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{start_site_at_addresses, wait_until_all_know_object_count};

const DATABASE: &str = "/core/core.db";
const PACKAGE: &str = "/core/a-1-1-any.pkg.tar.zst";
const SIGNATURE: &str = "/core/a-1-1-any.pkg.tar.zst.sig";

/// Starts two nodes, a mirror that has only the database so far, and a complete one.
fn start() -> (Vec<Node>, Origin, Origin) {
    let [lagging, complete] = [(); 2].map(|()| Origin::start());
    [&lagging, &complete].iter().for_each(|mirror| publish_arch_repository(mirror, 1, b"the package"));
    lagging.remove(PACKAGE);
    complete.put(SIGNATURE, Page::new(b"the signature".to_vec()).with_header("Content-Disposition: attachment"));
    let addresses = [(); 2].map(|()| imirror_tests::node::reserve_loopback_port());
    (start_site_at_addresses(&addresses, &["127.0.0.1"], |_| String::new()), lagging, complete)
}

fn refresh(node: &Node, mirror: &Origin) {
    assert_eq!(node.get(&mirror.url(DATABASE)).status, 200);
}

fn download(node: &Node, mirror: &Origin) {
    assert_eq!(node.get(&mirror.url(PACKAGE)).body, b"the package");
    assert_eq!(node.get(&mirror.url(SIGNATURE)).body, b"the signature");
}

#[test]
fn signature_comes_from_the_other_mirror_that_has_supplied_its_package() {
    let (site, lagging, complete) = start();
    [&lagging, &complete].iter().for_each(|mirror| refresh(&site[0], mirror));
    site[0].wait_for(|| site[0].status()["repos"][1]["roots"][0]["packages"] == 1);
    download(&site[0], &lagging);
    assert_eq!(site[0].get(&lagging.url(SIGNATURE)).header("content-disposition"), None);
    for misbehaviour in [Misbehaviour::Status(403), Misbehaviour::NoResponse] {
        lagging.put(SIGNATURE, Page::new(b"its own signature".to_vec()).with_misbehaviour(misbehaviour));
        download(&site[0], &lagging);
    }
    lagging.release_stalled_responses();
    lagging.put(SIGNATURE, Page::new(b"its own signature".to_vec()));
    assert_eq!(site[0].get(&lagging.url(SIGNATURE)).body, b"its own signature");
}

#[test]
fn signature_comes_from_the_site_if_the_mirror_lacks_or_has_deleted_it() {
    let (site, lagging, complete) = start();
    refresh(&site[0], &complete);
    download(&site[0], &complete);
    wait_until_all_know_object_count(&site, 0, 3);
    refresh(&site[1], &lagging);
    site[1].wait_for(|| [PACKAGE, SIGNATURE].iter().all(|path| site[1].get(&lagging.url(path)).status == 200));
    download(&site[1], &lagging);
    [PACKAGE, SIGNATURE].iter().for_each(|path| complete.remove(path));
    download(&site[0], &complete);
}

#[test]
fn unsigned_repository_with_the_same_package_gets_no_substitute_signature() {
    let (site, unsigned, signed) = start();
    let node = &site[0];
    refresh(node, &signed);
    download(node, &signed);
    refresh(node, &unsigned);
    node.wait_for(|| node.get(&unsigned.url(SIGNATURE)).status == 200);
    unsigned.put(PACKAGE, signed.page(PACKAGE));
    assert_eq!(node.get(&unsigned.url(SIGNATURE)).status, 404, "the mirror has the package without a signature");

    // The name of a repository tells it apart even while its server fails. Bytes 4 to 7 of a gzip file are a date.
    let mut database = signed.page(DATABASE).body.to_vec();
    database[4] ^= 1;
    unsigned.put("/office/office.db", Page::new(database));
    assert_eq!(node.get(&unsigned.url("/office/office.db")).status, 200);
    node.wait_for(|| node.get(&unsigned.url(&PACKAGE.replace("core", "office"))).status == 200);
    let signature = SIGNATURE.replace("core", "office");
    unsigned.put(&signature, Page::new(Vec::new()).with_status(500));
    assert!(node.get(&unsigned.url(&signature)).status >= 500);
}

#[test]
fn doctor_prints_a_named_repository_with_which_the_mirrors_share_their_database() {
    let (site, first, second) = start();
    [&first, &second].iter().for_each(|mirror| refresh(&site[0], mirror));
    site[0].wait_for(|| site[0].status()["repos"][1]["roots"][0]["packages"] == 1);
    let findings = String::from_utf8(site[0].command(&["doctor"]).output().unwrap().stdout).unwrap();
    let (_, advice) = findings.split_once("[repos.arch]").expect(&findings);
    let upstreams = advice.split_inclusive(']').next().unwrap();
    let node = Node::start(&["127.0.0.1"], &format!("[repos.arch]{upstreams}\n"));
    let sent = || first.body_bytes_sent(DATABASE) + second.body_bytes_sent(DATABASE);
    let sent_before = sent();
    for mirror in [&first, &second] {
        refresh(&node, mirror);
        node.wait_for_objects(1);
    }
    assert_eq!(sent() - sent_before, first.page(DATABASE).body.len());
}
