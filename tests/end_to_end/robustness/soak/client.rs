//! The clients, which compare every byte with the published files.

use std::fmt;
use std::io::Write;
use std::net::TcpStream;
use std::ops::Range;

use imirror_tests::http::{Connection, Response};
use imirror_tests::netns::Host;
use imirror_tests::origin::{Origin, Page};

use super::faults::Fault;
use super::random::Random;
use super::repository::{MIRROR_COUNT, PackageChoice, PublishedFile, RELEASE_PATH, Upstream};
use super::site::NODE_ADDRESS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestStyle {
    Plain,
    /// Sends `Cache-Control: max-age=0`, as apt does for metadata.
    Revalidate,
    NoCache,
    /// Requests the middle third of the file.
    Range,
    /// Closes the connection after the first bytes of the body.
    Cancel,
}

impl RequestStyle {
    /// Returns each of the three unusual styles for packages once in `odds` calls.
    fn random(odds: usize, random: &mut Random) -> Self {
        *[Self::NoCache, Self::Range, Self::Cancel].get(random.below(odds)).unwrap_or(&Self::Plain)
    }
}

/// One run of a package manager on a node's machine. It requests `InRelease`, the package index and some packages.
pub(super) struct Session {
    node: usize,
    mirror: usize,
    packages: Vec<(PackageChoice, RequestStyle)>,
}

impl Session {
    pub(super) fn plan(node: usize, requests: usize, random: &mut Random) -> Self {
        let packages =
            (2..requests).map(|_| (PackageChoice::random(random), RequestStyle::random(25, random))).collect();
        Self { node, mirror: random.below(MIRROR_COUNT), packages }
    }

    pub(super) fn plan_for_crowd(node: usize, random: &mut Random) -> Self {
        let packages = vec![(PackageChoice::NewLarge(0), RequestStyle::random(7, random))];
        Self { node, mirror: random.below(MIRROR_COUNT), packages }
    }

    pub(super) fn plan_for_burst(node: usize, package: usize, random: &mut Random) -> Self {
        let packages = vec![(PackageChoice::NewLarge(package), RequestStyle::Plain)];
        Self { node, mirror: random.below(MIRROR_COUNT), packages }
    }

    pub(super) fn with_base_package(node: usize) -> Self {
        Self { node, mirror: 0, packages: vec![(PackageChoice::FromOldest(0), RequestStyle::Plain)] }
    }

    pub(super) fn run(&self, hosts: &[Host], upstream: &Upstream) -> SessionOutcome {
        let mut client = Client { host: &hosts[self.node], mirror: &upstream.mirrors[self.mirror], connection: None };
        let response = client.get(RELEASE_PATH, RequestStyle::Revalidate, 0..0);
        // Any generation is acceptable here, because a node serves stale metadata while upstream is slow. The test
        // checks separately that the nodes catch up.
        let generation = upstream.generation_for(response.as_ref().map_or(&[], |response| &response.body));
        let mut outcome = SessionOutcome::default();
        let has_release = outcome.record(self, &generation.release, RequestStyle::Revalidate, response);
        let mut download = |file: &PublishedFile, style| {
            outcome.record(self, file, style, client.get(&file.path, style, middle_third(file)))
        };
        // A package manager does not request packages without valid metadata.
        if has_release && download(&generation.index, RequestStyle::Plain) {
            for &(choice, style) in &self.packages {
                download(generation.package(choice), style);
            }
        }
        outcome
    }
}

fn middle_third(file: &PublishedFile) -> Range<usize> {
    file.page.body.len() / 3..file.page.body.len() * 2 / 3
}

/// An HTTP client that reuses its connection to the node until a response is incomplete or an error.
struct Client<'a> {
    host: &'a Host,
    mirror: &'a Origin,
    connection: Option<(TcpStream, Connection)>,
}

impl Client<'_> {
    /// Returns `None` if no response headers arrive. `range` is only used with `RequestStyle::Range`.
    fn get(&mut self, path: &str, style: RequestStyle, range: Range<usize>) -> Option<Response> {
        let (mut writer, mut reader) = self.connection.take().or_else(|| {
            let stream = self.host.connect(NODE_ADDRESS).ok()?;
            Some((stream.try_clone().unwrap(), Connection::from_stream(stream)))
        })?;
        let header = match style {
            RequestStyle::Plain | RequestStyle::Cancel => String::new(),
            RequestStyle::Revalidate => "Cache-Control: max-age=0\r\n".into(),
            RequestStyle::NoCache => "Cache-Control: no-cache\r\n".into(),
            RequestStyle::Range => format!("Range: bytes={}-{}\r\n", range.start, range.end - 1),
        };
        let request =
            format!("GET {} HTTP/1.1\r\nHost: {}\r\n{header}\r\n", self.mirror.url(path), self.mirror.address());
        writer.write_all(request.as_bytes()).ok()?;
        if style == RequestStyle::Cancel {
            let (status, headers) = reader.read_head()?;
            let body = if status == 200 { reader.read(100) } else { Vec::new() };
            return Some(Response { status, headers, body, complete: false });
        }
        let response = reader.read_response(false)?;
        if response.complete && response.status < 300 && response.header("connection") != Some("close") {
            self.connection = Some((writer, reader));
        }
        Some(response)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Correct,
    /// There was no response, or one with an error status.
    Failed,
    /// The body ended early, which a client notices.
    Interrupted,
    /// The response is complete, and is exactly what a damaging mirror sends.
    DamagedFile,
    /// The response is the requested range of what a damaging mirror sends.
    DamagedPart,
    /// The response has bytes that no mirror has ever sent for this URL.
    WrongBytes,
}

impl Verdict {
    fn of(file: &PublishedFile, style: RequestStyle, response: &Response) -> Self {
        let (range, damaged) = match response.status {
            200 => (0..file.page.body.len(), Self::DamagedFile),
            206 if style == RequestStyle::Range => (middle_third(file), Self::DamagedPart),
            _ => return Self::Failed,
        };
        let matches = |content: &[u8]| {
            if response.complete {
                content[range.clone()] == response.body
            } else {
                content[range.clone()].starts_with(&response.body)
            }
        };
        let is_intact = matches(&file.page.body);
        if !is_intact && !file.damaged.as_ref().is_some_and(|damaged| matches(damaged)) {
            Self::WrongBytes
        } else if !response.complete && style != RequestStyle::Cancel {
            Self::Interrupted
        } else if is_intact {
            Self::Correct
        } else {
            damaged
        }
    }
}

/// A request whose response was not correct.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) verdict: Verdict,
    pub(super) node: usize,
    pub(super) mirror: usize,
    pub(super) is_base_package: bool,
    description: String,
}

#[derive(Default)]
pub(super) struct SessionOutcome {
    tally: Tally,
    failures: Vec<Failure>,
}

impl SessionOutcome {
    /// Counts a request, and returns whether its response was correct.
    fn record(
        &mut self,
        session: &Session,
        file: &PublishedFile,
        style: RequestStyle,
        response: Option<Response>,
    ) -> bool {
        self.tally.requests += 1;
        if let Some(response) = &response {
            self.tally.bytes += response.body.len() as u64;
            self.tally.hits +=
                u64::from(response.header("cache-status").is_some_and(|status| status.contains("; hit")));
        }
        let verdict = response.as_ref().map_or(Verdict::Failed, |response| Verdict::of(file, style, response));
        if verdict == Verdict::Correct {
            return true;
        }
        let response = response.map_or("no response".into(), |Response { status, headers, body, .. }| match status {
            ..300 => format!("{status}, {} of {} bytes, {headers:?}", body.len(), file.page.body.len()),
            _ => format!("{status}, {:?}", String::from_utf8_lossy(&body)),
        });
        let node = session.node;
        let mirror = session.mirror;
        let is_base_package = file.damaged.is_some();
        let description =
            format!("{verdict:?} at node {node} for mirror {mirror}, {} {style:?}: {response}", file.path);
        self.failures.push(Failure { verdict, node, mirror, is_base_package, description });
        false
    }

    /// Counts each failure as a violation, unless one of `faults` excuses it.
    pub(super) fn judge(mut self, faults: &[Fault]) -> Tally {
        for failure in self.failures {
            if faults.iter().any(|fault| fault.excuses(&failure)) {
                self.tally.excused += 1;
            } else {
                self.tally.violations.push(format!("during {faults:?}: {}", failure.description))
            }
        }
        self.tally
    }
}

/// The result of a session, a round or the whole run.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) requests: u64,
    pub(super) hits: u64,
    pub(super) bytes: u64,
    pub(super) faults: usize,
    pub(super) excused: u64,
    pub(super) violations: Vec<String>,
}

impl Tally {
    pub(super) fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.hits += other.hits;
        self.bytes += other.bytes;
        self.faults += other.faults;
        self.excused += other.excused;
        self.violations.extend(other.violations);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, hits, bytes, faults, excused, violations } = self;
        write!(f, "{requests} requests, {hits} hits, {} MB, {faults} faults, ", bytes / 1_000_000)?;
        write!(f, "{excused} excused failures, {} violations", violations.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_deviation_from_the_published_file_has_a_verdict() {
        let damaged = Some(b"abcXef".to_vec().into());
        let file = PublishedFile { path: String::new(), page: Page::new(b"abcdef".into()), damaged };
        for (status, body, complete, expected) in [
            (200, "abcdef", true, Verdict::Correct),
            (206, "cd", true, Verdict::Correct),
            (502, "abcdef", true, Verdict::Failed),
            (200, "abc", false, Verdict::Interrupted),
            (200, "abcXef", true, Verdict::DamagedFile),
            (206, "cX", true, Verdict::DamagedPart),
            (200, "abc", true, Verdict::WrongBytes),
            (200, "aX", false, Verdict::WrongBytes),
            (206, "ab", true, Verdict::WrongBytes),
        ] {
            let response = Response { status, headers: Vec::new(), body: body.into(), complete };
            assert_eq!(Verdict::of(&file, RequestStyle::Range, &response), expected, "{response:?}");
        }
    }
}
