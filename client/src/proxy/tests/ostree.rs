//! The adapter for OSTree repositories.

use bytes::Bytes;
use imirror_common::digest::{Algorithm, Digest};

use super::mock::{MockNodeAndOrigin, Reply, sha256};

const LIBOSTREE_HEADERS: &[(&str, &str)] = &[("user-agent", "libostree/2024.1")];

#[tokio::test]
async fn object_is_verified_and_a_failure_is_an_empty_404() {
    let (world, hex) = (MockNodeAndOrigin::new().await, sha256(b"tree").hex());
    let path = format!("/repo/objects/{}/{}.dirtree", &hex[..2], &hex[2..]);
    let (tool, target) = (world.proxy(), world.cache_path(&path));
    world.node.serve(&target, [Reply::ok("tree"), Reply::ok("forged")]);
    world.origin.serve(&path, [Reply::ok("tree"), Reply::status(500)]);
    tool.get(&target, LIBOSTREE_HEADERS).await.assert_delivers(b"tree", "node");
    tool.get(&target, LIBOSTREE_HEADERS).await.assert_delivers(b"tree", "origin");
    let failed = tool.get(&target, LIBOSTREE_HEADERS).await;
    assert_eq!((failed.status, failed.body), (404, Some(Bytes::new())));
}

#[tokio::test]
async fn files_without_a_digest_are_redirected_to_the_origin() {
    let world = MockNodeAndOrigin::new().await;
    let tool = world.proxy();
    for path in ["/repo/config", "/repo/summary", "/repo/refs/heads/a", "/repo/deltas/ab/cd/0"] {
        let received = tool.get(&world.cache_path(path), LIBOSTREE_HEADERS).await;
        assert_eq!((received.status, received.header("location")), (307, &*world.origin_url(path)));
    }
}

#[tokio::test]
async fn delta_part_is_verified_against_the_superblock_from_the_origin() {
    // `ostree static-delta generate` wrote this superblock. The digest of its second part is replaced.
    let mut superblock = include_bytes!("../../../../tests/fixtures/ostree_superblock").to_vec();
    let second = "883f5900273877318420797a8b6ac24fb2e66239528422a7cbe4b9039bdc1e40";
    let second = Digest::from_hex(Algorithm::Sha256, second).unwrap();
    let at = superblock.windows(32).position(|window| window == second.bytes()).unwrap();
    superblock[at..at + 32].copy_from_slice(sha256(b"part").bytes());
    // The signed form is the tuple of the magic number, the superblock and the signatures, of which there are none.
    let end = u16::try_from(8 + superblock.len()).unwrap();
    let signed = [b"OSTSGNDT", &superblock[..], &[0; 4], &end.to_le_bytes()].concat();

    let (world, delta) = (MockNodeAndOrigin::new().await, "/repo/deltas/lp/FyBN95Us4NWnyN0G9fABpJLwCVOHCImFNyT2lNu00");
    let (path, part) = (format!("{delta}/superblock"), world.cache_path(&format!("{delta}/1")));
    world.origin.serve(&format!("{delta}/1"), [Reply::ok("part")]);
    for superblock in [superblock.clone(), signed] {
        world.origin.serve(&path, [Reply::ok(superblock.clone())]);
        world.node.serve(&part, [Reply::ok("part"), Reply::ok("forged")]);
        let tool = world.proxy();
        tool.get(&world.cache_path(&path), LIBOSTREE_HEADERS).await.assert_delivers(&superblock, "");
        tool.get(&part, LIBOSTREE_HEADERS).await.assert_delivers(b"part", "node");
        tool.get(&part, LIBOSTREE_HEADERS).await.assert_delivers(b"part", "origin");
    }
    assert!(world.node.requests("superblock").is_empty());

    // The proxy forwards a malformed superblock unchanged, and leaves its rejection to libostree.
    let tool = world.proxy();
    for malformed in [Vec::new(), vec![0xff; 300], vec![0; 300], superblock[100..].to_vec(), b"OSTSGNDT".to_vec()] {
        world.origin.serve(&path, [Reply::ok(malformed.clone())]);
        tool.get(&world.cache_path(&path), LIBOSTREE_HEADERS).await.assert_delivers(&malformed, "");
    }
}
