//! Sends the same requests directly and through a node to an origin with random properties, and checks that the results
//! are equivalent. Differences are printed with their seed. Set `IMIRROR_SEEDS=17..18` to repeat one scenario, or
//! `IMIRROR_SEEDS=0..20000` to run many.

mod origin;
mod scenario;

use std::ops::Range;
use std::time::{Duration, Instant};

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::Node;

use origin::QuirkyOrigin;
use scenario::{RequestKind, Scenario, Step};

const DEFAULT_SEEDS: Range<u64> = 0..240;

/// The longest time for which the node lets new clients share an upstream response that is still arriving.
const SHARED_RESPONSE_AGE_MAX: Duration = Duration::from_secs(30);

const REDIRECTS_MAX: usize = 3;

/// The maximum number of failed scenarios that are printed in full.
const PRINTED_FAILURES_MAX: usize = 10;

/// The outcome of a request from the client's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RequestOutcome {
    /// The client has a complete file, including any part that it had before.
    File(Vec<u8>),
    /// The response tells the client to use its own copy.
    Kept,
    /// The response confirms that the file exists, or redirects the client.
    NoBody(u16, Option<String>),
    /// The client received this error status.
    Refused(u16),
    /// The connection ended too early.
    Broken,
    /// No data arrived for a minute.
    Silence,
}

impl RequestOutcome {
    fn from_response(kind: &RequestKind, response: &Response) -> Self {
        match response.status {
            304 => Self::Kept,
            300..=399 => Self::NoBody(response.status, response.header("location").map(ToOwned::to_owned)),
            400.. => Self::Refused(response.status),
            _ if *kind == RequestKind::Head => Self::NoBody(response.status, None),
            _ if !response.complete => Self::Broken,
            206 => match (kind, response.header("content-range")) {
                (RequestKind::Resume { local_part, .. }, Some(range))
                    if range.starts_with(&format!("bytes {}-", local_part.0.len())) =>
                {
                    Self::File([local_part.0.as_slice(), &response.body].concat())
                }
                _ => Self::Refused(206),
            },
            _ => Self::File(response.body.clone()),
        }
    }

    /// Returns whether `self` is an acceptable outcome through a node when `direct` is the outcome without one. `known`
    /// holds every version that upstream has served, `current` is the latest version, and `is_truncated` means that
    /// upstream truncates it.
    fn is_as_good_as(&self, direct: &Self, current: &[u8], known: &[Vec<u8>], is_truncated: bool) -> bool {
        let was_served = |file: &Vec<u8>| known.contains(file);
        match (direct, self) {
            (direct, through) if direct == through => true,
            // The node may send the whole file where upstream sends a 304, because the node and upstream compare dates
            // differently. The node must not send a 304 where upstream sends the file.
            (Self::Kept, Self::File(file)) if file == current => true,
            // Without a `Content-Length`, a direct client mistakes a truncated file for a complete one. Through the
            // node, the client may instead get an error or another version that upstream has served.
            (Self::File(half), through) if half != current => match through {
                Self::File(file) => was_served(file),
                other => matches!(other, Self::Broken | Self::Refused(500..=599)),
            },
            // If a request fails without the node, then through the node it may succeed with an earlier version, or
            // fail in a different way.
            (Self::Broken | Self::Refused(429 | 500..=599), Self::File(file)) => was_served(file),
            (Self::Broken | Self::Refused(429 | 500..=599), Self::Kept | Self::NoBody(200, _)) => true,
            (Self::Broken | Self::Refused(500..=599), Self::Broken | Self::Refused(500..=599)) => true,
            // An error response with a truncated body is a failure both with and without the node.
            (Self::Refused(_), Self::Broken) => is_truncated,
            // If the node cannot download the file, it cannot confirm that the client's copy is current.
            (Self::Kept, Self::Broken | Self::Refused(500..=599)) => is_truncated,
            (Self::Kept, Self::File(half)) => is_truncated && current.starts_with(half),
            _ => false,
        }
    }
}

/// The outcome of a request and the cache status that the node reported.
struct ClientResult {
    end: RequestOutcome,
    /// Whether the client joined a download that the node had just started for another request.
    is_shared: bool,
    /// Whether the cached response was within its freshness lifetime (RFC 9111, section 4.2).
    is_fresh: bool,
}

impl ClientResult {
    fn from_response(kind: &RequestKind, response: &Response) -> Self {
        let header_contains = |name: &str, word: &str| response.header(name).is_some_and(|value| value.contains(word));
        let lifetime =
            response.header("cache-control").and_then(|value| value.strip_prefix("max-age=")?.parse::<u64>().ok());
        let age: u64 = response.header("age").and_then(|age| age.parse().ok()).unwrap_or_default();
        Self {
            end: RequestOutcome::from_response(kind, response),
            is_shared: header_contains("cache-status", "collapsed"),
            is_fresh: header_contains("cache-status", "; hit")
                && *kind == RequestKind::Plain
                && lifetime.is_some_and(|lifetime| age < lifetime),
        }
    }
}

/// Requests `path` from `host`, directly or through a proxy, and follows redirects.
fn get(proxy: Option<&str>, kind: &RequestKind, host: &str, path: &str) -> ClientResult {
    let started = Instant::now();
    let headers: String = kind.headers().iter().map(|line| format!("{line}\r\n")).collect();
    let mut url = format!("http://{host}{path}");
    for _ in 0..=REDIRECTS_MAX {
        let target = if proxy.is_some() { &url } else { &url["http://".len() + host.len()..] };
        let mut connection = Connection::open(proxy.unwrap_or(host));
        let head = format!("{} {target} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n", kind.method());
        connection.send(&head);
        let Some(response) = connection.read_response(*kind == RequestKind::Head) else { break };
        match response.header("location") {
            Some(location) if location.starts_with(&format!("http://{host}/")) => url = location.to_owned(),
            _ => return ClientResult::from_response(kind, &response),
        }
    }
    let end =
        if started.elapsed() < Duration::from_secs(50) { RequestOutcome::Broken } else { RequestOutcome::Silence };
    ClientResult { end, is_shared: false, is_fresh: false }
}

fn seeds_to_run() -> Range<u64> {
    let Ok(range) = std::env::var("IMIRROR_SEEDS") else { return DEFAULT_SEEDS };
    let (first, end) = range.split_once("..").expect("IMIRROR_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

/// Runs a scenario and returns one line for each step whose outcomes differ.
fn run_and_list_differences(scenario: &Scenario, origin: &QuirkyOrigin, node: &Node) -> Vec<String> {
    let mut differences = Vec::new();
    for (number, step) in scenario.steps.iter().enumerate() {
        let kind = match step {
            Step::Change(server) => {
                origin.put(&scenario.path, server.clone());
                continue;
            }
            Step::Request(kind) => kind,
        };
        let host = origin.address();
        let path = &scenario.path;
        let direct = get(None, kind, host, path).end;
        let (current, known, is_truncated) = origin.contents(&scenario.path);
        let is_acceptable = |ClientResult { end, is_fresh, .. }: &ClientResult| {
            // A cached package can be served until its freshness lifetime ends, but metadata must be current.
            let is_permitted =
                *is_fresh && scenario.is_package() && matches!(end, RequestOutcome::File(file) if known.contains(file));
            is_permitted || end.is_as_good_as(&direct, &current, &known, is_truncated)
        };
        let shared_until = Instant::now() + SHARED_RESPONSE_AGE_MAX;
        let through = loop {
            let result = get(Some(&node.address()), kind, host, path);
            // A response that several clients share can be older than a change at the origin. A request made after the
            // shared download has ended must get the current version.
            if is_acceptable(&result) || !result.is_shared || Instant::now() > shared_until {
                break result;
            }
        };
        if !is_acceptable(&through) {
            let describe = |end: &RequestOutcome| match end {
                RequestOutcome::File(file) => {
                    let version = known.iter().position(|known| known == file);
                    format!("{} bytes, version {version:?} of {}", file.len(), known.len())
                }
                other => format!("{other:?}"),
            };
            differences.push(format!(
                "  step {number}: directly {}, through the node {}",
                describe(&direct),
                describe(&through.end)
            ));
        }
    }
    differences
}

/// The number of scenario groups that run concurrently. Each group has its own origin, because a node backs off from a
/// failing upstream.
const CONCURRENT_SCENARIO_GROUPS: u64 = 16;

#[test]
fn client_gets_the_same_result_with_and_without_the_node() {
    let origins: Vec<QuirkyOrigin> = (0..CONCURRENT_SCENARIO_GROUPS).map(|_| QuirkyOrigin::start()).collect();
    let addresses: Vec<&str> = origins.iter().map(QuirkyOrigin::address).collect();
    // Otherwise, the node would replace both a stale database and upstream's error with its own 502.
    let node = &Node::start(&addresses, "[freshness]\nalways_serve_stale = true");
    let seeds = seeds_to_run();
    assert!(!seeds.is_empty(), "no seeds");
    let run_group = |(group, origin): (u64, &QuirkyOrigin)| -> Vec<(u64, String)> {
        let group_seeds = seeds.clone().filter(|seed| seed % CONCURRENT_SCENARIO_GROUPS == group);
        let run_seed = |seed| {
            let scenario = Scenario::new(seed);
            let differences = run_and_list_differences(&scenario, origin, node);
            (!differences.is_empty()).then(|| (seed, format!("seed {seed}: {scenario:#?}\n{}", differences.join("\n"))))
        };
        group_seeds.filter_map(run_seed).collect()
    };
    let failures: Vec<(u64, String)> = std::thread::scope(|scope| {
        let groups: Vec<_> = (0..)
            .zip(&origins)
            .map(|group| {
                scope.spawn({
                    let run_group = &run_group;
                    move || run_group(group)
                })
            })
            .collect();
        groups.into_iter().flat_map(|group| group.join().unwrap()).collect()
    });
    let (failed_seeds, reports): (Vec<u64>, Vec<String>) = failures.into_iter().unzip();
    let shown = reports.iter().take(PRINTED_FAILURES_MAX).cloned().collect::<Vec<_>>().join("\n");
    assert!(
        failed_seeds.is_empty(),
        "{} of {} differ: {failed_seeds:?}\n{shown}",
        failed_seeds.len(),
        seeds.end - seeds.start
    );
}

#[test]
fn direct_and_proxied_outcomes_compare_equal_only_if_equivalent() {
    let old = b"old".to_vec();
    let new = b"new!".to_vec();
    let known = [old.clone(), new.clone()];
    let file = |bytes: &[u8]| RequestOutcome::File(bytes.to_vec());
    for (direct, through, same) in [
        (file(&new), file(&new), true),
        (file(&new), file(&old), false),
        (file(&new), RequestOutcome::Refused(504), false),
        (file(&new), RequestOutcome::Kept, false),
        (file(b"ne"), file(&new), true),
        (file(b"ne"), RequestOutcome::Broken, true),
        (file(b"ne"), file(b"n"), false),
        (RequestOutcome::Kept, file(&new), true),
        (RequestOutcome::Kept, file(&old), false),
        (RequestOutcome::Broken, file(&old), true),
        (RequestOutcome::Broken, file(b"ne"), false),
        (RequestOutcome::Refused(503), file(&old), true),
        (RequestOutcome::Refused(404), file(&old), false),
        (RequestOutcome::Refused(403), RequestOutcome::Refused(404), false),
    ] {
        assert_eq!(through.is_as_good_as(&direct, &new, &known, false), same, "{direct:?} {through:?}");
    }
}
