//! Tests files that a node has cached without verification. The mirror damages a download without changing its
//! `ETag`, so a revalidation would confirm the damaged copy.

use std::process::Command;

use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::sha256_hex;
use imirror_tests::site::{start_site, start_site_with_config, wait_until_all_know_object_count};

const INTACT: &[u8] = b"a package";
const DAMAGED: &[u8] = b"a packagX";

const HOLDER: usize = 0;
const PEER: usize = 1;

/// Two nodes, and a repository in which the package `hello` stays the same while the index changes every day.
struct Scenario {
    origin: Origin,
    site: Vec<Node>,
    path: String,
}

impl Scenario {
    fn start() -> Self {
        let origin = Origin::start();
        let scenario = Self { site: start_site(2, &origin), origin, path: pool_path("hello") };
        scenario.publish(1);
        scenario
    }

    fn publish(&self, day: u8) {
        // The index must be large, because a node downloads a small index without waiting for a client's request.
        let names: Vec<_> = (0..700 + u16::from(day)).map(|n| format!("p{n}")).collect();
        let others = names.iter().map(|name| (name.as_str(), name.as_bytes()));
        publish_deb_repository(&self.origin, day, &others.chain([("hello", INTACT)]).collect::<Vec<_>>());
    }

    fn read_index(&self, node: usize) {
        let node = &self.site[node];
        fetch_metadata(node, &self.origin);
        node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
    }

    /// Gives `node` the first day's index, and then the second day's top-level metadata, whose index the mirror loses.
    fn outdate_index(&self, node: usize) {
        self.read_index(node);
        self.publish(2);
        self.read_only_release(node);
        self.origin.remove(PACKAGES_PATH);
    }

    fn read_only_release(&self, node: usize) {
        assert_eq!(self.site[node].get(&self.origin.url(RELEASE_PATH)).body, *self.origin.page(RELEASE_PATH).body);
        assert_eq!(self.site[node].status()["repos"][0]["roots"][0]["lists"], 0);
    }

    fn get(&self, node: usize) -> Vec<u8> {
        // A repeated request would otherwise suggest damage, and cause another download.
        self.site[node].get_with_headers(&self.origin.url(&self.path), &["Via: 1.1 squid"]).body
    }

    fn receive_damaged_copy(&self) {
        let page = self.origin.page(&self.path);
        self.origin.put(&self.path, Page { body: DAMAGED.to_vec().into(), ..page.clone() });
        assert_eq!(self.get(HOLDER), DAMAGED, "the node has no checksum that applies");
        self.origin.put(&self.path, page);
    }

    /// Makes the holder cache a damaged package before it has any metadata, and waits until the peer knows of the copy.
    fn with_damaged_copy() -> Self {
        let scenario = Self::start();
        scenario.receive_damaged_copy();
        wait_until_all_know_object_count(&scenario.site, HOLDER, 1);
        scenario
    }
}

#[test]
fn outdated_index_rules_out_a_damaged_copy_of_the_node_or_of_its_peer() {
    for node in [HOLDER, PEER] {
        let scenario = Scenario::with_damaged_copy();
        scenario.outdate_index(node);
        assert_eq!(scenario.get(node), INTACT, "node {node}");
    }
}

#[test]
fn interrupted_download_does_not_continue_from_a_damaged_copy() {
    let scenario = Scenario::with_damaged_copy();
    scenario.outdate_index(PEER);
    let Scenario { origin, path, .. } = &scenario;
    origin.put(path, origin.page(path).with_misbehaviour(Misbehaviour::CutAt(4, 2)));
    assert_eq!(scenario.get(PEER), INTACT);
}

#[test]
fn holder_with_an_index_offers_no_damaged_copy_to_a_peer_without_one() {
    for prepare in [Scenario::read_index, Scenario::outdate_index] {
        let scenario = Scenario::with_damaged_copy();
        prepare(&scenario, HOLDER);
        assert_eq!(scenario.get(PEER), INTACT);
    }
}

#[test]
fn copy_that_contradicts_the_outdated_index_is_not_served_again() {
    let scenario = Scenario::start();
    scenario.outdate_index(HOLDER);
    for _ in 0..2 {
        scenario.receive_damaged_copy();
        scenario.site[HOLDER].wait_for(|| scenario.site[HOLDER].status()["flights"].as_array().unwrap().is_empty());
    }
    assert_eq!(scenario.get(HOLDER), INTACT);
}

#[test]
fn intact_copy_of_a_peer_without_an_index_is_not_downloaded_again() {
    let scenario = Scenario::start();
    assert_eq!(scenario.get(HOLDER), INTACT);
    wait_until_all_know_object_count(&scenario.site, HOLDER, 1);
    scenario.outdate_index(PEER);
    assert_eq!(scenario.get(PEER), INTACT);
    assert_eq!(scenario.origin.body_bytes_sent(&scenario.path), INTACT.len());
}

#[test]
fn new_build_with_another_size_or_a_later_date_is_downloaded_once() {
    let same_size = Page::new(b"a rebuild".into()).with_last_modified("Fri, 01 Jan 2100 00:00:00 GMT");
    for page in [same_size, Page::new(b"a longer rebuild".into())] {
        let scenario = Scenario::start();
        scenario.read_index(PEER);
        scenario.read_index(HOLDER);
        scenario.publish(2);
        [HOLDER, PEER].into_iter().for_each(|node| scenario.read_only_release(node));
        scenario.origin.remove(PACKAGES_PATH);
        scenario.origin.put(&scenario.path, page.clone());
        for node in [HOLDER, HOLDER, PEER, PEER] {
            assert_eq!(scenario.get(node), *page.body);
        }
        assert_eq!(scenario.origin.body_bytes_sent(&scenario.path), page.body.len());
    }
}

/// Covers three cases: the two repositories' indexes list different checksums, they list the same checksum, or the
/// outdated index lacks the package.
#[test]
fn outdated_index_rules_out_the_package_of_another_repository_with_the_same_path_size_and_date() {
    for (name, foreign) in [("hello", &b"different"[..]), ("hello", INTACT), ("added", INTACT)] {
        let origin = Origin::start();
        let other = Origin::start();
        let path = pool_path(name);
        let node = Node::start(&[origin.address(), other.address()], "");
        let scenario = Scenario { origin, site: vec![node], path };
        scenario.publish(1);
        scenario.outdate_index(HOLDER);
        publish_deb_repository(&other, 2, &[(name, foreign)]);
        let own = Page { body: b"own build".to_vec().into(), ..other.page(&scenario.path) };
        scenario.origin.put(&scenario.path, own.clone());
        let node = &scenario.site[HOLDER];
        fetch_metadata(node, &other);
        let get_other = || node.get(&other.url(&scenario.path));
        node.wait_for(|| get_other().header("cache-status").is_some_and(|status| status.ends_with("; hit")));
        assert_eq!(scenario.get(HOLDER), *own.body, "{name}");
    }
}

#[test]
fn build_with_an_earlier_date_replaces_the_cached_one_before_its_index_arrives() {
    let scenario = Scenario::start();
    assert_eq!(scenario.get(HOLDER), INTACT);
    scenario.outdate_index(HOLDER);
    let restored = Page::new(b"a restored build".into()).with_last_modified("Sat, 01 Jan 2000 00:00:00 GMT");
    scenario.origin.put(&scenario.path, restored.clone());
    assert_eq!(scenario.get(HOLDER), *restored.body);
}

#[test]
fn parent_cache_must_not_supply_or_confirm_top_level_metadata() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let path = "/core/core.db";
    imirror_tests::metadata::publish_arch_repository(&origin, 1, b"build");
    assert_eq!(node.get(&origin.url(path)).status, 200);
    node.wait_for(|| node.get(&origin.url(path)).status == 200 && origin.requests(path).len() > 1);
    assert!(origin.requests(path).iter().all(|request| request.headers["cache-control"] == "no-cache"));
}

#[test]
fn parent_cache_may_supply_a_package_but_must_forward_its_revalidation() {
    for node in [HOLDER, PEER] {
        let scenario = Scenario::start();
        scenario.read_index(HOLDER);
        scenario.get(HOLDER);
        wait_until_all_know_object_count(&scenario.site, HOLDER, 3);
        if node == HOLDER {
            scenario.outdate_index(HOLDER);
        }
        scenario.get(node);
        let requests = scenario.origin.requests(&scenario.path);
        let directives: Vec<_> =
            requests.iter().map(|it| it.headers.get("cache-control").map(String::as_str)).collect();
        assert_eq!(directives, [None, Some("max-age=0")], "node {node}");
    }
}

#[test]
fn old_build_that_matches_the_outdated_index_is_revalidated_for_every_request() {
    let scenario = Scenario::start();
    scenario.outdate_index(HOLDER);
    (0..3).for_each(|_| assert_eq!(scenario.get(HOLDER), INTACT));
    let rebuilt = Page::new(b"a later build".into()).with_last_modified("Mon, 01 Jan 2024 00:00:00 GMT");
    scenario.origin.put(&scenario.path, rebuilt.clone());
    assert_eq!(scenario.get(HOLDER), *rebuilt.body);
}

const JAR: &str = "/org/lib/1.0/lib-1.0.jar";
const JAR_CHECKSUM: &str = "/org/lib/1.0/lib-1.0.jar.sha256";
const TARBALL: &str = "/lib/-/lib-1.0.0.tgz";

fn start_build_repository() -> (Origin, Vec<Node>) {
    let origin = Origin::start();
    let config = format!("[repos.lab]\nupstreams = [\"{}\"]\nkeep_fresh = \"1d\"", origin.url(""));
    let site = start_site_with_config(2, &origin, &config);
    (origin, site)
}

fn flip_last_bit(body: &mut [u8]) {
    *body.last_mut().unwrap() ^= 1;
}

/// Makes `node` cache the file at `path` with `damage`, and repairs the mirror.
fn cache_damaged(origin: &Origin, node: &Node, path: &str, damage: impl FnOnce(&mut Vec<u8>)) {
    let page = origin.page(path);
    let mut body = page.body.to_vec();
    damage(&mut body);
    origin.put(path, Page { body: body.clone().into(), ..page.clone() });
    assert_eq!(node.get(&origin.url(path)).body, body);
    origin.put(path, page);
}

/// Returns the output of a shell command.
fn output_of(command: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("sh").current_dir(&directory).args(["-ec", command]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[test]
fn damaged_or_empty_artifact_is_replaced_once_despite_keep_fresh() {
    let with_header = Page::new(INTACT.into()).with_header(&format!("X-Checksum-Sha256: {}", sha256_hex(INTACT)));
    let tarball = Page::new(output_of("seq 1000 | gzip"));
    for (path, page, is_emptied) in
        [(JAR, with_header, false), (TARBALL, tarball.clone(), false), (TARBALL, tarball, true)]
    {
        let (origin, site) = start_build_repository();
        origin.put(path, page.clone());
        cache_damaged(&origin, &site[HOLDER], path, |body| if is_emptied { body.clear() } else { flip_last_bit(body) });
        wait_until_all_know_object_count(&site, HOLDER, 1);
        for node in [PEER, PEER, HOLDER, HOLDER, HOLDER] {
            assert_eq!(site[node].get(&origin.url(path)).body, *page.body, "{path} {is_emptied} {node}");
        }
        let downloads = origin.download_count(path);
        assert_eq!(downloads, 3, "{path} {is_emptied}");
    }
}

#[test]
fn artifact_and_checksum_file_that_disagree_are_replaced_past_a_parent_cache() {
    for (damaged, intact) in [(JAR, JAR_CHECKSUM), (JAR_CHECKSUM, JAR)] {
        let (origin, site) = start_build_repository();
        origin.put(JAR, Page::new(INTACT.into()));
        origin.put(JAR_CHECKSUM, Page::new(sha256_hex(INTACT).into()));
        cache_damaged(&origin, &site[HOLDER], damaged, |body| flip_last_bit(body));
        for path in [intact, damaged].repeat(3) {
            assert_eq!(site[HOLDER].get(&origin.url(path)).body, *origin.page(path).body);
        }
        assert_eq!([damaged, intact].map(|path| origin.requests(path).len()), [2, 1]);
        assert_eq!(origin.requests(damaged)[1].headers["cache-control"], "no-cache");
    }
}

#[test]
fn damaged_signature_is_replaced_at_the_second_attempt_at_each_node() {
    let release = RELEASE_PATH.replace("InRelease", "Release");
    for path in ["/core/a-1-1-any.pkg.tar.zst.sig", &format!("{release}.gpg")] {
        let Scenario { origin, site, .. } = Scenario::start();
        origin.put(&release, origin.page(RELEASE_PATH));
        origin.put(path, Page::new(b"a signature".into()));
        let attempt = |node: usize| {
            assert_eq!(site[node].get(&origin.url(&release)).status, 200);
            site[node].get_with_headers(&origin.url(path), &["User-Agent: pacman/6.0.2"]).body
        };
        assert_eq!(site[HOLDER].get(&origin.url(&release)).status, 200);
        cache_damaged(&origin, &site[HOLDER], path, |body| flip_last_bit(body));
        attempt(PEER);
        assert_eq!([PEER, HOLDER].map(attempt), [b"a signature"; 2], "{path}");
    }
}

#[test]
fn damaged_database_without_compression_is_replaced_at_the_second_attempt() {
    let (origin, path) = (Origin::start(), "/core/core.db");
    let node = Node::start(&[origin.address()], "");
    let description = "printf '%%FILENAME%%\\na-1-1-any.pkg.tar.zst\\n\\n%%CSIZE%%\\n1\\n' >a-1-1/desc";
    let intact = output_of(&format!("mkdir a-1-1; {description}; tar -c a-1-1/desc"));
    origin.put(path, Page::new(intact.clone()));
    cache_damaged(&origin, &node, path, |body| body[524] ^= 1);
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == 1);
    assert!(node.get_with_headers(&origin.url(path), &["User-Agent: pacman/6.0.2"]).body == intact);
}

const APK: &str = "/v3/main/x86_64/a-1-r0.apk";
const APK_INDEX: &str = "/v3/main/x86_64/APKINDEX.tar.gz";

/// Publishes an Alpine package, and an index that lists its identity.
fn publish_apk(origin: &Origin) {
    publish_signed_apk(origin, "signature");
}

fn publish_signed_apk(origin: &Origin, signature: &str) {
    const BUILD: &str = r#"
        section() { tar -b 1 --mtime=@0 -c "$1" | head -c -1024 | gzip; }
        seq 30000 >numbers; section numbers >data; echo "$signature" >.SIGN.RSA.key
        printf 'pkgname = a\ndatahash = %s\n' "$(sha256sum <data | cut -c 1-64)" >.PKGINFO
        section .PKGINFO >control; section .SIGN.RSA.key | cat - control data >package
        identity=$(sha1sum <control | perl -ne 'print pack "H40", $_' | base64)
        printf 'C:Q1%s\nP:a\nV:1-r0\nS:%s\n\n' "$identity" "$(wc -c <package)" >APKINDEX
    "#;
    origin.put(APK, Page::new(output_of(&format!("signature={signature} {BUILD} cat package"))));
    origin.put(APK_INDEX, Page::new(output_of(&format!("signature={signature} {BUILD} tar -cz APKINDEX"))));
}

fn read_apk_index(node: &Node, origin: &Origin) {
    assert_eq!(node.get(&origin.url(APK_INDEX)).status, 200);
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == 1);
}

#[test]
fn alpine_index_rules_out_a_damaged_copy_and_spares_the_revalidation_of_an_intact_one() {
    let Scenario { origin, mut site, .. } = Scenario::start();
    publish_apk(&origin);
    cache_damaged(&origin, &site[HOLDER], APK, |body| flip_last_bit(body));
    wait_until_all_know_object_count(&site, HOLDER, 1);
    let install = |node: &Node| {
        read_apk_index(node, &origin);
        assert!(node.get(&origin.url(APK)).body == *origin.page(APK).body);
        assert_eq!(origin.requests(APK).len(), 2);
    };
    install(&site[PEER]);
    wait_until_all_know_object_count(&site, PEER, 2);
    site.iter().for_each(install);
    site.iter_mut().for_each(Node::stop);
    site[PEER].run();
    install(&site[PEER]);
}

#[test]
fn alpine_package_is_verified_and_never_taken_from_another_server() {
    let [own, other] = [(); 2].map(|()| Origin::start());
    let node = Node::start(&[own.address(), other.address()], "");
    publish_apk(&other);
    own.put(APK_INDEX, other.page(APK_INDEX));
    read_apk_index(&node, &other);
    read_apk_index(&node, &own);
    let mut package = node.get(&other.url(APK)).body;
    assert_eq!(node.get(&own.url(APK)).status, 404);
    flip_last_bit(&mut package);
    own.put(APK, Page::new(package.clone()));
    assert!(node.get(&own.url(APK)).body != package);
    own.put(APK, other.page(APK));
    assert!(node.get(&own.url(APK)).body == *other.page(APK).body);
}

#[test]
fn artifact_with_a_wrong_checksum_is_shared_during_an_outage() {
    let (origin, site) = start_build_repository();
    origin.put(JAR, Page::new(INTACT.into()).with_header(&format!("X-Checksum-Sha256: {}", sha256_hex(b"other"))));
    assert_eq!(site[HOLDER].get(&origin.url(JAR)).body, INTACT);
    wait_until_all_know_object_count(&site, HOLDER, 1);
    origin.set_down(true);
    site[PEER].wait_for(|| site[PEER].get(&origin.url(JAR)).body == INTACT);
}

#[test]
fn alpine_package_that_was_signed_again_after_indexing_is_cached() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    publish_apk(&origin);
    let mut package = output_of("echo another signature | gzip");
    package.extend_from_slice(&origin.page(APK).body);
    origin.put(APK, Page::new(package.clone()));
    read_apk_index(&node, &origin);
    for _ in 0..2 {
        assert!(node.get(&origin.url(APK)).body == package);
    }
    assert_eq!(origin.body_bytes_sent(APK), package.len());
}

#[test]
fn cached_alpine_package_is_replaced_when_the_index_lists_the_size_of_a_new_signature() {
    for order in [[HOLDER, PEER], [PEER, HOLDER]] {
        let Scenario { origin, site, .. } = Scenario::start();
        let fetch = |node: usize| {
            read_apk_index(&site[node], &origin);
            assert!(site[node].get(&origin.url(APK)).body == *origin.page(APK).body, "{order:?} {node}");
        };
        publish_apk(&origin);
        fetch(HOLDER);
        wait_until_all_know_object_count(&site, HOLDER, 2);
        publish_signed_apk(&origin, &sha256_hex(b"a longer signature"));
        order.into_iter().for_each(fetch);
        let requests = origin.requests(APK).len();
        order.into_iter().for_each(fetch);
        assert_eq!(origin.requests(APK).len(), requests);
    }
}
