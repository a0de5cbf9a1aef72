//! Tests requests for a range of a file that the node has not downloaded completely.

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

const PATH: &str = "/Packages/a-1-1.x86_64.rpm";
const FILE_BYTES: usize = 4_000_000;
const STALL_OFFSET: usize = 200_000;

struct Lab {
    origin: Origin,
    node: Node,
    body: Vec<u8>,
}

impl Lab {
    /// Starts a mirror whose responses with the whole file stall. `range_status` replaces its responses to ranges.
    fn start(range_status: Option<u16>) -> Self {
        let origin = Origin::start();
        let node = Node::start(&[origin.address()], "");
        let body = pseudo_random_bytes(1, FILE_BYTES);
        let page = Page::new(body.clone());
        origin.set_handler(move |request| {
            let misbehaviour = if request.headers.contains_key("range") {
                range_status.map_or(Misbehaviour::None, Misbehaviour::Status)
            } else {
                Misbehaviour::StallAt(STALL_OFFSET)
            };
            page.clone().with_misbehaviour(misbehaviour)
        });
        Self { origin, node, body }
    }

    fn get(&self, range: &str) -> Response {
        self.node.get_with_headers(&self.origin.url(PATH), &[&format!("Range: bytes={range}")])
    }

    /// Starts a download with the request `headers`, and reads it until it stalls.
    fn begin_whole_download(&self, headers: &str) -> Connection {
        let mut client = Connection::open(&self.node.address());
        client.send(&format!(
            "GET {} HTTP/1.1\r\nHost: {}\r\n{headers}\r\n",
            self.origin.url(PATH),
            self.origin.address()
        ));
        client.read_head().unwrap();
        assert!(client.read(STALL_OFFSET) == self.body[..STALL_OFFSET]);
        client
    }

    fn requested_ranges(&self) -> Vec<String> {
        self.origin.requests(PATH).iter().filter_map(|request| request.headers.get("range").cloned()).collect()
    }
}

#[test]
fn ranges_are_forwarded_unchanged_while_another_client_reads_the_download() {
    let lab = Lab::start(None);
    let mut whole = lab.begin_whole_download("");
    for (range, bytes) in [("1000-1999", 1000..2000), ("3000000-", 3_000_000..FILE_BYTES)] {
        let response = lab.get(range);
        assert!(response.status == 206 && response.complete && response.body == lab.body[bytes], "{range}");
    }
    assert_eq!(lab.requested_ranges(), ["bytes=1000-1999", "bytes=3000000-"]);

    lab.origin.release_stalled_responses();
    assert!(whole.read(FILE_BYTES - STALL_OFFSET) == lab.body[STALL_OFFSET..]);
}

#[test]
fn range_from_the_first_byte_to_the_end_follows_the_download() {
    let lab = Lab::start(None);
    let _client = lab.begin_whole_download("Range: bytes=0-\r\n");
    assert!(lab.requested_ranges().is_empty());
}

#[test]
fn download_yields_to_ranges_and_then_finishes_for_the_next_client() {
    let lab = Lab::start(None);
    let download_in_ranges = || {
        let ranges = ["0-1999999", "2000000-"];
        assert!(ranges.map(|range| lab.get(range).body).concat() == lab.body);
    };
    download_in_ranges();
    // The first response never ends, so the node must have closed it and requested the rest.
    lab.node.wait_for_objects(1);

    let sent = lab.origin.body_bytes_sent(PATH);
    assert!(sent <= 2 * FILE_BYTES, "{sent} bytes");
    download_in_ranges();
    assert_eq!(lab.origin.body_bytes_sent(PATH), sent);
}

#[test]
fn error_for_a_forwarded_range_reaches_the_client() {
    let lab = Lab::start(Some(404));
    let _whole = lab.begin_whole_download("");
    assert_eq!(lab.get("1000-1999").status, 404);
}
