//! Tests that a download from a slow peer continues at another one. The assertions use the byte counts of each link and
//! of the origin.

use imirror_tests::http::Connection;
use imirror_tests::lan_site::{start_node, start_origin};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{NODE_NAMES, SITE_TOKEN, knows_object_count_of_peer, live_node_count};

use super::fixtures::RPM_PATH;

const PEER_LINK_RATE: &str = "10mbit";
const FILE_BYTES: usize = 10_000_000;

/// Two nodes on slow links hold an object that a third node does not have.
struct SlowPeersFixture {
    site: Vec<Node>,
    origin: Origin,
    lan: Lan,
    url: String,
    body: Vec<u8>,
    /// The number of bytes that each of the two nodes with the object had sent before the download.
    bytes_sent_before: [u64; 2],
    upstream_bytes_before: usize,
}

impl SlowPeersFixture {
    fn with_two_nodes() -> Self {
        let (lan, origin, url, body) = Self::start_lan_and_origin();
        // Partition the two nodes, so that each fetches its own copy.
        lan.partition(&[0], &[1]);
        let mut site: Vec<Node> = (0..2).map(|index| start_node(&lan, index, SITE_TOKEN, "")).collect();
        assert!(site.iter().all(|node| node.get(&url).body == body));
        lan.remove_partitions();
        site.push(start_node(&lan, 2, SITE_TOKEN, ""));
        site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
        site[2].wait_for(|| NODE_NAMES[..2].iter().all(|name| knows_object_count_of_peer(&site[2], name, 1)));
        Self::with_throttled_links(lan, origin, url, body, site)
    }

    fn start_lan_and_origin() -> (Lan, Origin, String, Vec<u8>) {
        let lan = Lan::new(3);
        let origin = start_origin(&lan);
        let body = pseudo_random_bytes(1, FILE_BYTES);
        origin.put(RPM_PATH, Page::new(body.clone()));
        let url = origin.url(RPM_PATH);
        (lan, origin, url, body)
    }

    fn with_throttled_links(lan: Lan, origin: Origin, url: String, body: Vec<u8>, site: Vec<Node>) -> Self {
        [0, 1].iter().for_each(|index| lan.limit_host_bandwidth(*index, PEER_LINK_RATE));
        let upstream_bytes_before = origin.body_bytes_sent(RPM_PATH);
        let bytes_sent_before = [0, 1].map(|index| lan.bytes_sent_by(index));
        Self { site, origin, lan, url, body, bytes_sent_before, upstream_bytes_before }
    }

    /// Requests the object from the node that lacks it. Returns the client's connection once the first bytes have arrived,
    /// with the index of the peer that is sending them.
    fn start_client_download(&self) -> (Connection, usize) {
        let host = self.lan.host(2);
        let mut client = Connection::from_stream(host.connect((host.address(), 3142).into()).unwrap());
        let authority = self.url.split('/').nth(2).unwrap();
        client.send(&format!("GET {} HTTP/1.1\r\nHost: {authority}\r\n\r\n", self.url));
        assert!(client.read_head().is_some() && client.read(100_000) == self.body[..100_000]);
        let sent = self.bytes_sent_by_source_peers();
        (client, usize::from(sent[1] > sent[0]))
    }

    fn downloading_node(&self) -> &Node {
        self.site.last().unwrap()
    }

    fn bytes_sent_by_source_peers(&self) -> [u64; 2] {
        [0, 1].map(|index| self.lan.bytes_sent_by(index) - self.bytes_sent_before[index])
    }

    /// Asserts that the client receives the rest of the object, with no upstream download and little duplicate transfer.
    fn assert_download_completes(&self, mut client: Connection) {
        assert!(client.read(FILE_BYTES - 100_000) == self.body[100_000..]);
        assert_eq!(self.origin.body_bytes_sent(RPM_PATH), self.upstream_bytes_before);
        let received = self.downloading_node().status()["traffic"]["bytes_from_peers"].as_u64().unwrap();
        let size = FILE_BYTES as u64;
        assert!((size..=size * 120 / 100).contains(&received), "{received} bytes for {size}");
        // The peers may send a little more than the file size, because of packet headers, the test of the other peer's
        // speed, and data that was in flight when a peer failed.
        let sent: u64 = self.bytes_sent_by_source_peers().iter().sum();
        assert!(sent < size * 130 / 100, "{:?} for {size}", self.bytes_sent_by_source_peers());
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn download_continues_at_the_other_peer_when_its_source_freezes() {
    let mut fixture = SlowPeersFixture::with_two_nodes();
    let (client, source) = fixture.start_client_download();
    fixture.site[source].signal("-STOP");
    fixture.assert_download_completes(client);
    fixture.site[source].kill();
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn download_continues_at_the_other_peer_when_its_source_dies() {
    let mut fixture = SlowPeersFixture::with_two_nodes();
    let (client, source) = fixture.start_client_download();
    fixture.site[source].kill();
    fixture.assert_download_completes(client);
}
