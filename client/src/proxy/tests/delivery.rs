//! Tests delivery by digest from nodes that send wrong content, stall or disconnect. The content is an image layer.

use std::time::Duration;

use bytes::Bytes;

use super::mock::{Fault, Received, Reply, Tool, World, closed_port, sha256};
use crate::nodes::Source;
use crate::proxy::Settings;

/// The size of a file that is too large to be held back, and a position after the point at which its response begins.
const LARGE: usize = 20 << 20;
const LATE: usize = 19 << 20;

struct Layer {
    bytes: Bytes,
    path: String,
}

impl Layer {
    /// Creates a layer and publishes it at the origin.
    fn new(world: &World, length: usize) -> Self {
        // The period is a prime, so that content at a wrong offset differs.
        let bytes = Bytes::from((0..251).collect::<Vec<u8>>().repeat(length / 251 + 1)).slice(..length);
        let layer = Self { path: format!("/v2/team/a/blobs/{}", sha256(&bytes)), bytes };
        world.origin.serve(&layer.path, [layer.reply()]);
        layer
    }

    fn reply(&self) -> Reply {
        Reply::ok(self.bytes.clone())
    }

    fn forged(&self) -> Reply {
        Reply::ok([b"x", &self.bytes[1..]].concat())
    }

    async fn get(&self, world: &World, tool: &Tool, headers: &[(&'static str, &str)]) -> Received {
        tool.get(&format!("{}?ns={}", self.path, world.origin.address), headers).await
    }
}

#[tokio::test]
async fn content_comes_from_the_node_over_one_connection() {
    let world = World::new().await;
    let tool = world.proxy();
    for length in [0, 1, 100_000, LARGE] {
        let layer = Layer::new(&world, length);
        world.node.serve(&layer.path, [layer.reply()]);
        let received = layer.get(&world, &tool, &[]).await;
        received.assert_delivers(&layer.bytes, &format!("node {}", world.node.address));
        assert_eq!(received.header("content-length"), length.to_string());
    }
    // The node's other connection was the probe.
    assert_eq!((world.node.connections(), world.origin.connections()), (2, 0));
}

#[tokio::test]
async fn small_forged_file_is_replaced_and_its_node_is_avoided() {
    let world = World::new().await;
    let (tool, layer) = (world.proxy(), Layer::new(&world, 100_000));
    world.node.serve(&layer.path, [layer.forged(), layer.reply()]);
    let received = layer.get(&world, &tool, &[]).await;
    received.assert_delivers(&layer.bytes, "origin");
    assert!(received.header("imirror-source").contains("does not match sha256:"));
    layer.get(&world, &tool, &[]).await.assert_delivers(&layer.bytes, "origin; no node");
    assert_eq!(world.node.requests(&layer.path).len(), 1);
}

#[tokio::test]
async fn large_forged_file_is_cut_short_and_the_retry_starts_again() {
    let world = World::new().await;
    let (tool, layer) = (world.proxy(), Layer::new(&world, LARGE));
    world.node.serve(&layer.path, [layer.forged()]);
    let received = layer.get(&world, &tool, &[]).await;
    assert!(received.status == 200 && received.body.is_none());
    let resumed = layer.get(&world, &tool, &[("range", &format!("bytes={LATE}-"))]).await;
    resumed.assert_delivers(&layer.bytes, "origin");
}

#[tokio::test]
async fn forged_start_is_detected_after_continuing_from_the_origin() {
    let world = World::new().await;
    let layer = Layer::new(&world, LARGE);
    world.node.serve(&layer.path, [layer.forged().with(Fault::HangUpAfter(LATE))]);
    assert!(layer.get(&world, &world.proxy(), &[]).await.body.is_none());
}

#[tokio::test]
async fn response_continues_from_the_origin_after_the_node_hangs_up() {
    let world = World::new().await;
    let layer = Layer::new(&world, LARGE);
    world.node.serve(&layer.path, [layer.reply().with(Fault::HangUpAfter(LATE))]);
    for reply in [layer.reply(), layer.reply().with(Fault::IgnoresRange)] {
        world.origin.serve(&layer.path, [reply]);
        layer.get(&world, &world.proxy(), &[]).await.assert_delivers(&layer.bytes, "node");
    }
    assert!(world.origin.requests(&layer.path).iter().all(|request| request.headers().contains_key("range")));
}

#[tokio::test]
async fn node_that_stalls_or_hangs_up_is_replaced() {
    let world = World::new().await;
    for (length, fault) in [
        (1000, Fault::Silent),
        (1000, Fault::StallAfter(0)),
        (1000, Fault::StallAfter(999)),
        (1000, Fault::HangUpAfter(500)),
        (LARGE, Fault::StallAfter(LATE)),
    ] {
        let layer = Layer::new(&world, length);
        world.node.serve(&layer.path, [layer.reply().with(fault)]);
        let tool = Tool::using(Settings { node_timeout: Duration::from_millis(200), ..world.settings() });
        layer.get(&world, &tool, &[]).await.assert_delivers(&layer.bytes, "");
    }
}

#[tokio::test]
async fn next_node_is_used_after_a_failure() {
    let (world, second) = (World::new().await, World::new().await.node);
    let layer = Layer::new(&world, 1000);
    world.node.serve(&layer.path, [layer.forged()]);
    second.serve(&layer.path, [layer.reply()]);
    let nodes = Source::Fixed(vec![world.node.address.to_string(), second.address.to_string()]);
    let tool = Tool::using(Settings { nodes, ..world.settings() });
    layer.get(&world, &tool, &[]).await.assert_delivers(&layer.bytes, "origin");
    layer.get(&world, &tool, &[]).await.assert_delivers(&layer.bytes, &format!("node {}", second.address));
}

#[tokio::test]
async fn origin_delivers_while_the_node_is_down_and_is_resumed_and_verified() {
    let (world, (_socket, closed)) = (World::new().await, closed_port());
    let tool = Tool::using(Settings { nodes: Source::Fixed(vec![closed.to_string()]), ..world.settings() });
    let layer = Layer::new(&world, 100_000);
    world.origin.serve(&layer.path, [layer.reply().with(Fault::HangUpAfter(50_000)), layer.reply(), layer.forged()]);
    layer.get(&world, &tool, &[]).await.assert_delivers(&layer.bytes, "origin; no node");
    let refused = layer.get(&world, &tool, &[]).await;
    assert!(refused.status == 404 && refused.header("imirror-error").contains("does not match"));
}

#[tokio::test]
async fn secrets_reach_no_node_and_its_challenges_and_redirects_reach_no_tool() {
    let world = World::new().await;
    let (tool, layer) = (world.proxy(), Layer::new(&world, 1000));
    let challenge = Reply::status(401).header("www-authenticate", "Basic realm=\"node\"");
    let redirect = Reply::status(307).header("location", format!("http://{}/elsewhere", world.node.address));
    for reply in [challenge, redirect, Reply::status(500), layer.reply().header("www-authenticate", "Basic")] {
        world.node.serve(&layer.path, [reply]);
        let received = layer.get(&world, &tool, &[("authorization", "Basic c2VjcmV0"), ("cookie", "secret")]).await;
        received.assert_delivers(&layer.bytes, "");
        assert_eq!([received.header("www-authenticate"), received.header("location")], ["", ""]);
    }
    let requests = world.node.requests(&layer.path);
    assert_eq!((requests.len(), world.node.requests("elsewhere").len()), (4, 0));
    assert!(
        requests.iter().flat_map(|request| request.headers().keys()).all(|name| name == "host" || name == "user-agent")
    );
}
