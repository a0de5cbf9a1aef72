//! The package download that the tests of prefetching and imports share.

use imirror_tests::node::Node;
use imirror_tests::origin::Origin;
use imirror_tests::versioned_packages::pool_path;

pub(super) fn get(node: &Node, origin: &Origin, name: &str, version: u8) -> Vec<u8> {
    let response = node.get(&origin.url(&pool_path(name, version)));
    assert_eq!(response.status, 200, "{name}");
    response.body
}
