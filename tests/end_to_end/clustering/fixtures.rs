//! Paths, settings and downloads that the tests of sites share.

use imirror_tests::node::Node;

pub(super) const RPM_PATH: &str = "/Packages/a-1-1.x86_64.rpm";

pub(super) const IMMUTABLE_PACKAGES: &str = "[freshness]\npackage = \"immutable\"\n";

pub(super) fn download_on_all_at_once(nodes: &[Node], url: &str, body: &[u8]) {
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(move || assert!(node.get(url).body == body, "{}", node.log()));
        }
    });
}
