//! Tests generated input: valid requests that are split, pipelined or randomly damaged. A failure reports the seed and
//! the bytes needed to reproduce it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::fixtures::{
    PACKAGE_PATH, assert_node_behaved_safely, check_node_still_serves, run_in_isolated_network, start_origin_and_node,
};
use super::origin::Origin;
use super::player::{self, Completeness, ConnectionRecord, Response, Timeouts};
use super::script::Step;
use super::verdict;

/// The number of damaged requests in one test, which take about eleven CPU seconds. The requests are divided among
/// several tests, because a test that needs much more CPU time would count as hung on a busy machine.
const MUTATED_REQUEST_COUNT: usize = 4_000;

/// The number of pipelined request sequences in one run.
const PIPELINED_SEQUENCE_COUNT: usize = 200;

const RANDOM_SEED: u64 = 0x1317_0c0d_e5ee_d001;

const WORKER_THREAD_COUNT: usize = 8;

/// Byte sequences that are known to confuse parsers.
const TRICKY_BYTE_SEQUENCES: [&[u8]; 24] = [
    b"\0",
    b"\r",
    b"\n",
    b"\r\n\r\n",
    b"\r\n ",
    b"\t",
    b" ",
    b":",
    b"\xff\xfe",
    b"%00",
    b"%2e%2e/",
    b"//",
    b"http://",
    b"[::1]",
    b"@",
    b"#",
    b"Content-Length: 5\r\n",
    b"Content-Length: 99999999999999999999\r\n",
    b"Transfer-Encoding: chunked\r\n",
    b"Connection: close, te, host\r\n",
    b"Expect: 100-continue\r\n",
    b"Upgrade: websocket\r\n",
    b"Range: bytes=0-0,5-\r\n",
    b"0\r\n\r\n",
];

/// TCP can split a request at any byte, and the response must not depend on where.
#[test]
#[ignore = "needs root and iproute2"]
fn request_split_at_any_byte_gets_the_same_response() {
    run_in_isolated_network(|| {
        let (origin, mut node) = start_origin_and_node("");
        let address = node.address();
        let requests: Vec<_> =
            valid_requests(&origin, "split").into_iter().map(|r| with_connection_close(&r)).collect();
        let whole: Vec<_> = requests.iter().map(|r| send_in_pieces(&address, &[r])).collect();
        let cuts: Vec<_> = requests
            .iter()
            .enumerate()
            .flat_map(|(request_index, r)| (1..r.len()).map(move |cut| (request_index, cut)))
            .collect();
        run_checks_in_parallel(cuts.len(), |index| {
            let (request_index, cut) = cuts[index];
            let (first, second) = requests[request_index].split_at(cut);
            let actual = response_summary(&send_in_pieces(&address, &[first, second]));
            let expected = response_summary(&whole[request_index]);
            if actual == expected && !actual.is_empty() {
                Ok(())
            } else {
                Err(format!("cut at {cut}: {}\n{actual:?}\nand not\n{expected:?}", printable(&requests[request_index])))
            }
        });
        assert_node_behaved_safely(&mut node, &origin);
    });
}

/// A client can send requests before earlier responses arrive. Each request must get its own response, in order.
#[test]
#[ignore = "needs root and iproute2"]
fn pipelined_requests_get_their_responses_in_order() {
    run_in_isolated_network(|| {
        let (origin, mut node) = start_origin_and_node("");
        let address = node.address();
        run_checks_in_parallel(PIPELINED_SEQUENCE_COUNT, |index| {
            let mut random = Random::new(RANDOM_SEED, index);
            let count = 2 + random.below(6);
            let paths: Vec<_> =
                (0..count).map(|n| format!("/row{index}/{n}{}", random.choose(&["", PACKAGE_PATH]))).collect();
            let host = origin.authority();
            let mut pipeline: Vec<u8> = Vec::new();
            for (n, path) in paths.iter().enumerate() {
                let end = if n + 1 == count { "Connection: close\r\n" } else { "" };
                let (method, body) = *random.choose(&[
                    ("GET", "\r\n"),
                    ("POST", "Content-Length: 5\r\n\r\nhello"),
                    ("POST", "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"),
                ]);
                pipeline
                    .extend(format!("{method} http://{host}{path} HTTP/1.1\r\nHost: {host}\r\n{end}{body}").bytes());
            }
            let (first, second) = pipeline.split_at(random.below(pipeline.len()));
            let exchange = send_in_pieces(&address, &[first, second]);
            let matches_request = |(response, path): (&Response, &String)| {
                response.status == 200
                    && response.end == Completeness::Whole
                    && response.contains_text(&format!("TARGET={path}\n"))
            };
            let responses: Vec<_> = exchange.responses.iter().filter(|response| response.status >= 200).collect();
            if responses.len() == count && responses.into_iter().zip(&paths).all(matches_request) {
                verdict::check_no_garbage_or_leak(&exchange)
            } else {
                Err(format!("{}\n{:?}", printable(&pipeline), response_summary(&exchange)))
            }
        });
        assert_origin_requests_unambiguous(&origin);
        assert_node_behaved_safely(&mut node, &origin);
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn first_batch_of_damaged_requests_gets_a_response_and_affects_no_other_client() {
    send_damaged_requests(0);
}

#[test]
#[ignore = "needs root and iproute2"]
fn second_batch_of_damaged_requests_gets_a_response_and_affects_no_other_client() {
    send_damaged_requests(1);
}

#[test]
#[ignore = "needs root and iproute2"]
fn third_batch_of_damaged_requests_gets_a_response_and_affects_no_other_client() {
    send_damaged_requests(2);
}

/// Every damaged request must get a response. The origin must receive no ambiguous request, and the next client must be
/// unaffected. Each `batch` has different requests.
fn send_damaged_requests(batch: usize) {
    run_in_isolated_network(move || {
        let (origin, mut node) = start_origin_and_node("");
        let address = node.address();
        // Leave out HEAD requests: once the method is damaged, it is unclear whether the response has a body.
        let mut valid = valid_requests(&origin, "damaged");
        valid.retain(|request| !request.starts_with(b"HEAD"));
        run_checks_in_parallel(MUTATED_REQUEST_COUNT, |index| {
            let mut random = Random::new(RANDOM_SEED, batch * MUTATED_REQUEST_COUNT + index);
            let damaged = mutated_request(&valid, &mut random);
            let (first, second) = damaged.split_at(random.below(damaged.len() + 1));
            let steps = [Step::Send(first.to_vec()), Step::Send(second.to_vec()), Step::Finish];
            let exchange = player::run_exchange(&address, &steps, Timeouts::ORDINARY);
            let ended = if !exchange.closed {
                Err("the node holds on to a client that has gone".into())
            } else if damaged.starts_with(b"\x16") && matches!(exchange.data[..], [0x15, 3, _, 0, 2, _, _]) {
                // The first byte has announced a TLS handshake, so the response is a TLS alert.
                Ok(())
            } else {
                verdict::check_no_garbage_or_leak(&exchange)
            };
            ended
                .and_then(|()| check_node_still_serves(&address, &origin, index))
                .map_err(|failure| format!("{failure}: {}", printable(&damaged)))
        });
        assert_origin_requests_unambiguous(&origin);
        assert_node_behaved_safely(&mut node, &origin);
    });
}

/// Returns valid requests of every supported kind. None of them closes the connection.
fn valid_requests(origin: &Origin, path: &str) -> Vec<Vec<u8>> {
    let host = origin.authority();
    let url = format!("http://{host}/{path}");
    [
        format!("GET {url} HTTP/1.1\r\nHost: {host}\r\nAccept: */*\r\n\r\n"),
        format!("GET {url}{PACKAGE_PATH} HTTP/1.1\r\nHost: {host}\r\nIf-None-Match: \"v0\"\r\n\r\n"),
        format!("GET {url}/2{PACKAGE_PATH} HTTP/1.1\r\nHost: {host}\r\nRange: bytes=2-9\r\n\r\n"),
        format!("GET {url}/dists/stable/InRelease HTTP/1.1\r\nHost: {host}\r\nCache-Control: max-age=0\r\n\r\n"),
        format!("HEAD {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"),
        format!("GET /{host}/{path}{PACKAGE_PATH} HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        format!("POST {url} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 11\r\n\r\nhello world"),
        format!("POST {url} HTTP/1.1\r\nHost: {host}\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"),
        "OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n".to_owned(),
        "GET /nowhere HTTP/1.1\r\nHost: localhost\r\n\r\n".to_owned(),
        "CONNECT 127.0.0.1:22 HTTP/1.1\r\nHost: 127.0.0.1:22\r\n\r\n".to_owned(),
    ]
    .map(String::into_bytes)
    .to_vec()
}

/// Marks a request as the last one on its connection.
fn with_connection_close(request: &[u8]) -> Vec<u8> {
    let line = request.windows(2).position(|w| w == b"\r\n").expect("a request line") + 2;
    [&request[..line], b"Connection: close\r\n", &request[line..]].concat()
}

/// Returns a request with one to four mutations, sometimes followed by another request.
fn mutated_request(valid: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
    let mut bytes = random.choose(valid).clone();
    if random.below(4) == 0 {
        let next_request: &Vec<u8> = random.choose(valid);
        bytes.extend_from_slice(next_request);
    }
    for _ in 0..1 + random.below(4) {
        let at = random.below(bytes.len() + 1);
        let until = (at + 1 + random.below(8)).min(bytes.len());
        match random.below(8) {
            0 if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
            1 if at < bytes.len() => bytes[at] = random.byte(),
            2 => drop(bytes.splice(at..at, random.choose(&TRICKY_BYTE_SEQUENCES).iter().copied())),
            3 => drop(bytes.drain(at..until)),
            4 => {
                let repeated = bytes[at..until].to_vec();
                drop(
                    bytes
                        .splice(at..at, repeated.iter().copied().cycle().take(repeated.len() * (1 + random.below(20)))),
                );
            }
            5 => bytes.truncate(at),
            6 => {
                let noise: Vec<_> = (0..random.below(40)).map(|_| random.byte()).collect();
                drop(bytes.splice(at..at, noise));
            }
            _ => mutate_one_line(&mut bytes, random),
        }
    }
    bytes
}

/// Removes a line, duplicates it or changes its line ending.
fn mutate_one_line(bytes: &mut Vec<u8>, random: &mut Random) {
    let ends: Vec<_> = (1..bytes.len()).filter(|at| bytes[at - 1..=*at] == *b"\r\n").map(|at| at + 1).collect();
    let Some(line_index) = (!ends.is_empty()).then(|| random.below(ends.len())) else { return };
    let start = if line_index == 0 { 0 } else { ends[line_index - 1] };
    let end = ends[line_index];
    let line = bytes[start..end].to_vec();
    match random.below(3) {
        0 => drop(bytes.drain(start..end)),
        1 => drop(bytes.splice(start..start, line)),
        _ => drop(bytes.splice(end - 2..end, random.choose(&[&b"\n"[..], b"\r", b"\r\r\n", b" \r\n"]).iter().copied())),
    }
}

/// Sends the pieces with short pauses, so that the node reads them separately, and then reads the whole response.
fn send_in_pieces(node: &str, pieces: &[&[u8]]) -> ConnectionRecord {
    let pause = Step::Sleep(Duration::from_millis(1));
    let steps: Vec<_> = pieces.iter().flat_map(|piece| [Step::Send(piece.to_vec()), pause.clone()]).collect();
    player::run_exchange(node, &steps, Timeouts::ORDINARY)
}

/// Returns the status, body and completeness of each response. These must not depend on how the request was split into
/// packets.
fn response_summary(exchange: &ConnectionRecord) -> Vec<(u16, String, Completeness)> {
    let text = |response: &Response| String::from_utf8_lossy(&response.body).into_owned();
    exchange.responses.iter().map(|response| (response.status, text(response), response.end)).collect()
}

fn printable(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.escape_ascii())
}

fn assert_origin_requests_unambiguous(origin: &Arc<Origin>) {
    for request in origin.all_requests() {
        assert!(
            verdict::is_unambiguous_request(&request),
            "the origin was sent {} {}",
            printable(&request.head),
            printable(&request.body)
        );
    }
}

/// Runs `check` for `count` indices on several threads and reports the failures.
fn run_checks_in_parallel(count: usize, check: impl Fn(usize) -> Result<(), String> + Sync) {
    let next = AtomicUsize::new(0);
    let worker = || {
        let mut failures = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= count {
                return failures;
            }
            failures.extend(check(index).err().map(|failure| format!("{index}: {failure}\n")));
        }
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let running: Vec<_> = (0..WORKER_THREAD_COUNT).map(|_| scope.spawn(worker)).collect();
        running.into_iter().flat_map(|worker| worker.join().expect("the worker did not panic")).collect()
    });
    let first: String = failures.iter().take(20).map(String::as_str).collect();
    assert!(failures.is_empty(), "seed {RANDOM_SEED:#x}: {} of {count} fail\n{first}", failures.len());
}

/// A deterministic SplitMix64 generator.
struct Random(u64);

impl Random {
    fn new(seed: u64, index: usize) -> Self {
        Self(seed.wrapping_add((index as u64).wrapping_mul(0xd1b5_4a32_d192_ed03)))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `limit`, or zero if `limit` is zero.
    fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit.max(1) as u64) as usize
    }

    fn byte(&mut self) -> u8 {
        self.next() as u8
    }

    fn choose<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }
}
