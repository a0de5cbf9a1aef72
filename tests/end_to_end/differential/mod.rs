//! The same requests directly and through a node, to an origin with random properties: what a client ends up with is the same.
//! Differences are printed with their seed; `IMIRROR_SEEDS=17..18` tries one again, `IMIRROR_SEEDS=0..20000` many.

mod origin;
mod scenario;

use std::ops::Range;
use std::time::{Duration, Instant};

use imirror_tests::http::{Answer, Connection};
use imirror_tests::node::Node;

use origin::Odd;
use scenario::{Ask, Scenario, Step};

const SEEDS: Range<u64> = 0..240;

/// For so long at most one answer is shared, however slowly it comes.
const SHARED_MAX: Duration = Duration::from_secs(30);

const REDIRECTS_MAX: usize = 3;

/// Scenarios that are printed whole.
const SHOWN_MAX: usize = 10;

/// The client's content after a request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    /// A whole file, with what it had of it before.
    File(Vec<u8>),
    /// It is told to use what it has.
    Kept,
    /// It knows that a file is there, or is sent on to another place.
    NoBody(u16, Option<String>),
    /// An error, which it shows.
    Refused(u16),
    /// The connection ended too early.
    Broken,
    /// Nothing came for a minute.
    Silence,
}

impl End {
    fn of(ask: &Ask, answer: &Answer) -> Self {
        match answer.status {
            304 => Self::Kept,
            300..=399 => Self::NoBody(answer.status, answer.field("location").map(ToOwned::to_owned)),
            400.. => Self::Refused(answer.status),
            _ if *ask == Ask::Head => Self::NoBody(answer.status, None),
            _ if !answer.complete => Self::Broken,
            206 => match (ask, answer.field("content-range")) {
                (Ask::Resume { have, .. }, Some(range)) if range.starts_with(&format!("bytes {}-", have.0.len())) => {
                    Self::File([have.0.as_slice(), &answer.body].concat())
                }
                _ => Self::Refused(206),
            },
            _ => Self::File(answer.body.clone()),
        }
    }

    /// May a client get `self` through a node that gets `direct` without it? `known` is what upstream has ever had there, `now` what it has
    /// now; with `is_cut` it sends half of it.
    fn is_as_good_as(&self, direct: &Self, now: &[u8], known: &[Vec<u8>], is_cut: bool) -> bool {
        let has_been = |file: &Vec<u8>| known.contains(file);
        match (direct, self) {
            (direct, through) if direct == through => true,
            // The node may answer the whole file where upstream compares dates another way, and the other way round not.
            (Self::Kept, Self::File(file)) if file == now => true,
            // Half a file without a length looks whole to a client; the node may know better, or have the rest.
            (Self::File(half), through) if half != now => match through {
                Self::File(file) => has_been(file),
                other => matches!(other, Self::Broken | Self::Refused(500..=599)),
            },
            // A request that fails directly may succeed here, with an earlier version of upstream's, and fail in another way.
            (Self::Broken | Self::Refused(429 | 500..=599), Self::File(file)) => has_been(file),
            (Self::Broken | Self::Refused(429 | 500..=599), Self::Kept | Self::NoBody(200, _)) => true,
            (Self::Broken | Self::Refused(500..=599), Self::Broken | Self::Refused(500..=599)) => true,
            // An error whose text breaks off is one in either way.
            (Self::Refused(_), Self::Broken) => is_cut,
            // It is not told that it has the file already, where the node cannot get that file.
            (Self::Kept, Self::Broken | Self::Refused(500..=599)) => is_cut,
            (Self::Kept, Self::File(half)) => is_cut && now.starts_with(half),
            _ => false,
        }
    }
}

/// The client's content, and the node's word on its origin.
struct Got {
    end: End,
    /// An answer that the node was just reading for somebody else, and that upstream began a moment before.
    is_shared: bool,
    /// Upstream said that it would be good for longer than it has been stored (RFC 9111 4.2).
    is_fresh: bool,
}

impl Got {
    fn of(ask: &Ask, answer: &Answer) -> Self {
        let says = |name: &str, word: &str| answer.field(name).is_some_and(|value| value.contains(word));
        let lifetime =
            answer.field("cache-control").and_then(|value| value.strip_prefix("max-age=")?.parse::<u64>().ok());
        let age: u64 = answer.field("age").and_then(|age| age.parse().ok()).unwrap_or_default();
        Self {
            end: End::of(ask, answer),
            is_shared: says("cache-status", "collapsed"),
            is_fresh: says("cache-status", "; hit")
                && *ask == Ask::Plain
                && lifetime.is_some_and(|lifetime| age < lifetime),
        }
    }
}

/// Returns the result of a request for a path of the host, directly or by a proxy. It is followed where it leads.
fn get(proxy: Option<&str>, ask: &Ask, host: &str, path: &str) -> Got {
    let asked = Instant::now();
    let fields: String = ask.fields().iter().map(|line| format!("{line}\r\n")).collect();
    let mut url = format!("http://{host}{path}");
    for _ in 0..=REDIRECTS_MAX {
        let target = if proxy.is_some() { &url } else { &url["http://".len() + host.len()..] };
        let mut connection = Connection::open(proxy.unwrap_or(host));
        let head = format!("{} {target} HTTP/1.1\r\nHost: {host}\r\n{fields}Connection: close\r\n\r\n", ask.method());
        connection.send(&head);
        let Some(answer) = connection.answer(*ask == Ask::Head) else { break };
        match answer.field("location") {
            Some(location) if location.starts_with(&format!("http://{host}/")) => url = location.to_owned(),
            _ => return Got::of(ask, &answer),
        }
    }
    let end = if asked.elapsed() < Duration::from_secs(50) { End::Broken } else { End::Silence };
    Got { end, is_shared: false, is_fresh: false }
}

fn seeds() -> Range<u64> {
    let Ok(wanted) = std::env::var("IMIRROR_SEEDS") else { return SEEDS };
    let (first, end) = wanted.split_once("..").expect("IMIRROR_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

/// Returns the differences, a line for each step.
fn differences(scenario: &Scenario, origin: &Odd, node: &Node) -> Vec<String> {
    let mut wrong = Vec::new();
    for (number, step) in scenario.steps.iter().enumerate() {
        let ask = match step {
            Step::Change(server) => {
                origin.put(&scenario.path, server.clone());
                continue;
            }
            Step::Ask(ask) => ask,
        };
        let (host, path) = (origin.address(), &scenario.path);
        let direct = get(None, ask, host, path).end;
        let (now, known, is_cut) = origin.contents(&scenario.path);
        let is_right = |Got { end, is_fresh, .. }: &Got| {
            // A package may be as old as upstream has permitted, metadata may not.
            let is_permitted =
                *is_fresh && scenario.is_package() && matches!(end, End::File(file) if known.contains(file));
            is_permitted || end.is_as_good_as(&direct, &now, &known, is_cut)
        };
        let shared_until = Instant::now() + SHARED_MAX;
        let through = loop {
            let got = get(Some(&node.address()), ask, host, path);
            // One that is shared may be of the moment before a change. Whoever asks after it gets what there is now.
            if is_right(&got) || !got.is_shared || Instant::now() > shared_until {
                break got;
            }
        };
        if !is_right(&through) {
            let say = |end: &End| match end {
                End::File(file) => {
                    let version = known.iter().position(|known| known == file);
                    format!("{} bytes, version {version:?} of {}", file.len(), known.len())
                }
                other => format!("{other:?}"),
            };
            wrong.push(format!("  step {number}: directly {}, through the node {}", say(&direct), say(&through.end)));
        }
    }
    wrong
}

/// A node waits before it tries a troubled upstream again: so many scenarios at a time, each group with an origin of its own.
const GROUPS: u64 = 16;

#[test]
fn client_gets_the_same_result_with_and_without_the_node() {
    let origins: Vec<Odd> = (0..GROUPS).map(|_| Odd::start()).collect();
    let addresses: Vec<&str> = origins.iter().map(Odd::address).collect();
    let (node, seeds) = (&Node::start(&addresses, ""), seeds());
    assert!(!seeds.is_empty(), "no seeds");
    let try_group = |(group, origin): (u64, &Odd)| -> Vec<(u64, String)> {
        let own = seeds.clone().filter(|seed| seed % GROUPS == group);
        let try_one = |seed| {
            let scenario = Scenario::new(seed);
            let differences = differences(&scenario, origin, node);
            (!differences.is_empty()).then(|| (seed, format!("seed {seed}: {scenario:#?}\n{}", differences.join("\n"))))
        };
        own.filter_map(try_one).collect()
    };
    let wrong: Vec<(u64, String)> = std::thread::scope(|scope| {
        let groups: Vec<_> = (0..)
            .zip(&origins)
            .map(|group| {
                scope.spawn({
                    let try_group = &try_group;
                    move || try_group(group)
                })
            })
            .collect();
        groups.into_iter().flat_map(|group| group.join().unwrap()).collect()
    });
    let (which, how): (Vec<u64>, Vec<String>) = wrong.into_iter().unzip();
    let shown = how.iter().take(SHOWN_MAX).cloned().collect::<Vec<_>>().join("\n");
    assert!(which.is_empty(), "{} of {} differ: {which:?}\n{shown}", which.len(), seeds.end - seeds.start);
}

#[test]
fn comparison_accepts_only_equivalent_outcomes() {
    let (old, new) = (b"old".to_vec(), b"new!".to_vec());
    let known = [old.clone(), new.clone()];
    let file = |bytes: &[u8]| End::File(bytes.to_vec());
    for (direct, through, same) in [
        (file(&new), file(&new), true),
        (file(&new), file(&old), false),
        (file(&new), End::Refused(504), false),
        (file(&new), End::Kept, false),
        (file(b"ne"), file(&new), true),
        (file(b"ne"), End::Broken, true),
        (file(b"ne"), file(b"n"), false),
        (End::Kept, file(&new), true),
        (End::Kept, file(&old), false),
        (End::Broken, file(&old), true),
        (End::Broken, file(b"ne"), false),
        (End::Refused(503), file(&old), true),
        (End::Refused(404), file(&old), false),
        (End::Refused(403), End::Refused(404), false),
    ] {
        assert_eq!(through.is_as_good_as(&direct, &new, &known, false), same, "{direct:?} {through:?}");
    }
}
