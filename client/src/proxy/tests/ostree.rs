//! Tests how the local proxy serves OSTree repositories.

use bytes::Bytes;
use imirror_common::digest::{Algorithm, Digest};

use super::mock::{MockNodeAndOrigin, Reply, sha256};

const LIBOSTREE_HEADERS: &[(&str, &str)] = &[("user-agent", "libostree/2024.1")];

#[tokio::test]
async fn object_is_verified_and_a_failure_is_an_empty_404() {
    let (world, hex) = (MockNodeAndOrigin::new().await, sha256(b"tree").hex());
    let path = format!("/repo/objects/{}/{}.dirtree", &hex[..2], &hex[2..]);
    let (tool, target) = (world.start_local_proxy(), world.proxied_origin_path(&path));
    world.node.set_replies(&target, [Reply::ok("tree"), Reply::ok("forged")]);
    world.origin.set_replies(&path, [Reply::ok("tree"), Reply::status(500)]);
    tool.get(&target, LIBOSTREE_HEADERS).await.assert_body_and_source(b"tree", "node");
    tool.get(&target, LIBOSTREE_HEADERS).await.assert_body_and_source(b"tree", "origin");
    let failed = tool.get(&target, LIBOSTREE_HEADERS).await;
    assert_eq!((failed.status, failed.body), (404, Some(Bytes::new())));
}

#[tokio::test]
async fn files_without_a_digest_are_redirected_to_the_origin() {
    let world = MockNodeAndOrigin::new().await;
    let tool = world.start_local_proxy();
    for path in ["/repo/config", "/repo/summary", "/repo/refs/heads/a", "/repo/deltas/ab/cd/0"] {
        let received = tool.get(&world.proxied_origin_path(path), LIBOSTREE_HEADERS).await;
        assert_eq!((received.status, received.header("location")), (307, &*world.origin_url(path)));
    }
}

#[tokio::test]
async fn delta_part_is_verified_against_the_superblock_from_the_origin() {
    // `ostree static-delta generate` wrote this superblock, the index file of a static delta. The test replaces the
    // digest of the delta's second part.
    let mut superblock = include_bytes!("../../../../tests/fixtures/ostree_superblock").to_vec();
    let second = "883f5900273877318420797a8b6ac24fb2e66239528422a7cbe4b9039bdc1e40";
    let second = Digest::from_hex(Algorithm::Sha256, second).unwrap();
    let at = superblock.windows(32).position(|window| window == second.bytes()).unwrap();
    superblock[at..at + 32].copy_from_slice(sha256(b"part").bytes());
    // A signed superblock is a GVariant tuple of the magic number, the superblock and the signatures, of which there
    // are none.
    let end = u16::try_from(8 + superblock.len()).unwrap();
    let signed = [b"OSTSGNDT", &superblock[..], &[0; 4], &end.to_le_bytes()].concat();

    let (world, delta) = (MockNodeAndOrigin::new().await, "/repo/deltas/lp/FyBN95Us4NWnyN0G9fABpJLwCVOHCImFNyT2lNu00");
    let (path, part) = (format!("{delta}/superblock"), world.proxied_origin_path(&format!("{delta}/1")));
    world.origin.set_replies(&format!("{delta}/1"), [Reply::ok("part")]);
    for superblock in [superblock.clone(), signed] {
        world.origin.set_replies(&path, [Reply::ok(superblock.clone())]);
        world.node.set_replies(&part, [Reply::ok("part"), Reply::ok("forged")]);
        let tool = world.start_local_proxy();
        tool.get(&world.proxied_origin_path(&path), LIBOSTREE_HEADERS).await.assert_body_and_source(&superblock, "");
        tool.get(&part, LIBOSTREE_HEADERS).await.assert_body_and_source(b"part", "node");
        tool.get(&part, LIBOSTREE_HEADERS).await.assert_body_and_source(b"part", "origin");
    }
    assert!(world.node.requests_containing("superblock").is_empty());

    // The proxy forwards a malformed superblock unchanged, and leaves its rejection to libostree.
    let tool = world.start_local_proxy();
    for malformed in [Vec::new(), vec![0xff; 300], vec![0; 300], superblock[100..].to_vec(), b"OSTSGNDT".to_vec()] {
        world.origin.set_replies(&path, [Reply::ok(malformed.clone())]);
        tool.get(&world.proxied_origin_path(&path), LIBOSTREE_HEADERS).await.assert_body_and_source(&malformed, "");
    }
}
