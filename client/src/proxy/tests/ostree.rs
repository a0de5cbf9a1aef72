//! Tests how the local proxy serves OSTree repositories.

use bytes::Bytes;
use imirror_common::digest::{Algorithm, Digest};

use super::mock::{MockNodeAndOrigin, Reply, sha256};

const LIBOSTREE_HEADERS: &[(&str, &str)] = &[("user-agent", "libostree/2024.1")];

#[tokio::test]
async fn object_is_verified_and_a_failure_is_an_empty_404() {
    let mocks = MockNodeAndOrigin::new().await;
    let hex = sha256(b"tree").hex();
    let path = format!("/repo/objects/{}/{}.dirtree", &hex[..2], &hex[2..]);
    let client = mocks.start_local_proxy();
    let target = mocks.proxied_origin_path(&path);
    mocks.node.set_replies(&target, [Reply::ok("tree"), Reply::ok("forged")]);
    mocks.origin.set_replies(&path, [Reply::ok("tree"), Reply::status(500)]);
    client.get(&target, LIBOSTREE_HEADERS).await.assert_body_and_source(b"tree", "node");
    client.get(&target, LIBOSTREE_HEADERS).await.assert_body_and_source(b"tree", "origin");
    let failed = client.get(&target, LIBOSTREE_HEADERS).await;
    assert_eq!((failed.status, failed.body), (404, Some(Bytes::new())));
}

#[tokio::test]
async fn files_without_a_digest_are_redirected_to_the_origin() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    for path in ["/repo/config", "/repo/summary", "/repo/refs/heads/a", "/repo/deltas/ab/cd/0"] {
        let received = client.get(&mocks.proxied_origin_path(path), LIBOSTREE_HEADERS).await;
        assert_eq!((received.status, received.header("location")), (307, &*mocks.origin_url(path)));
    }
}

#[tokio::test]
async fn delta_part_is_verified_against_the_superblock_from_the_origin() {
    // `ostree static-delta generate` wrote this superblock, the index file of a static delta. The test replaces the
    // digest of the delta's second part.
    let mut superblock = include_bytes!("../../../../tests/fixtures/ostree_superblock").to_vec();
    let second = "883f5900273877318420797a8b6ac24fb2e66239528422a7cbe4b9039bdc1e40";
    let second = Digest::from_hex(Algorithm::Sha256, second).unwrap();
    let offset = superblock.windows(32).position(|window| window == second.bytes()).unwrap();
    superblock[offset..offset + 32].copy_from_slice(sha256(b"part").bytes());
    // A signed superblock is a GVariant tuple of the magic number, the superblock and the signatures, of which there
    // are none.
    let end = u16::try_from(8 + superblock.len()).unwrap();
    let signed = [b"OSTSGNDT", &superblock[..], &[0; 4], &end.to_le_bytes()].concat();

    let mocks = MockNodeAndOrigin::new().await;
    let delta = "/repo/deltas/lp/FyBN95Us4NWnyN0G9fABpJLwCVOHCImFNyT2lNu00";
    let path = format!("{delta}/superblock");
    let part = mocks.proxied_origin_path(&format!("{delta}/1"));
    mocks.origin.set_replies(&format!("{delta}/1"), [Reply::ok("part")]);
    for superblock in [superblock.clone(), signed] {
        mocks.origin.set_replies(&path, [Reply::ok(superblock.clone())]);
        mocks.node.set_replies(&part, [Reply::ok("part"), Reply::ok("forged")]);
        let client = mocks.start_local_proxy();
        client.get(&mocks.proxied_origin_path(&path), LIBOSTREE_HEADERS).await.assert_body_and_source(&superblock, "");
        client.get(&part, LIBOSTREE_HEADERS).await.assert_body_and_source(b"part", "node");
        client.get(&part, LIBOSTREE_HEADERS).await.assert_body_and_source(b"part", "origin");
    }
    assert!(mocks.node.requests_containing("superblock").is_empty());

    // The proxy forwards a malformed superblock unchanged, and leaves its rejection to libostree.
    let client = mocks.start_local_proxy();
    for malformed in [Vec::new(), vec![0xff; 300], vec![0; 300], superblock[100..].to_vec(), b"OSTSGNDT".to_vec()] {
        mocks.origin.set_replies(&path, [Reply::ok(malformed.clone())]);
        client.get(&mocks.proxied_origin_path(&path), LIBOSTREE_HEADERS).await.assert_body_and_source(&malformed, "");
    }
}

#[tokio::test]
async fn missing_delta_makes_the_node_prefetch_its_commit() {
    let from = "lpFyBN95Us4NWnyN0G9fABpJLwCVOHCImFNyT2lNu00";
    let to = format!("{}8", "_".repeat(42));
    for name in [to.clone(), format!("{from}-{to}")] {
        let mocks = MockNodeAndOrigin::new().await;
        let path = format!("/repo/deltas/{}/{}/superblock", &name[..2], &name[2..]);
        mocks.origin.set_replies(&path, [Reply::status(404)]);
        let client = mocks.start_local_proxy();
        assert_eq!(client.get(&mocks.proxied_origin_path(&path), LIBOSTREE_HEADERS).await.status, 404);
        let commit = format!("/repo/objects/ff/{}.commit", "f".repeat(62));
        while mocks.node.requests_containing(&commit).is_empty() {
            tokio::task::yield_now().await;
        }
    }
}
