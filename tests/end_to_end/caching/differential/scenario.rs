//! Generates a random scenario from a seed. A scenario consists of the properties of an origin and the requests of a
//! client.

use std::time::Duration;

use imirror_tests::pseudo_random_bytes;

use super::origin::{BodyEnd, Content, PathBehaviour};

/// One file on an origin and a sequence of changes and requests.
#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) path: String,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug)]
pub(super) enum Step {
    /// Changes how the origin serves the path.
    Change(PathBehaviour),
    Request(RequestKind),
}

/// The kinds of request that package managers send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestKind {
    Plain,
    /// A request with `no-cache`, as librepo sends for `repomd.xml`, or with `max-age=0`, as apt sends for indexes.
    Again(&'static str),
    /// A request with `If-Modified-Since`.
    Since(&'static str),
    /// A request with `If-None-Match`.
    Unless(String),
    /// A request for the rest of a file. apt sends the file's date with it, whereas pacman and dnf do not.
    Resume {
        local_part: Content,
        date: Option<&'static str>,
    },
    Head,
}

impl RequestKind {
    pub(super) fn method(&self) -> &'static str {
        if *self == Self::Head { "HEAD" } else { "GET" }
    }

    pub(super) fn headers(&self) -> Vec<String> {
        match self {
            Self::Plain | Self::Head => Vec::new(),
            Self::Again(directive) => vec![format!("Cache-Control: {directive}")],
            Self::Since(date) => vec![format!("If-Modified-Since: {date}")],
            Self::Unless(tag) => vec![format!("If-None-Match: {tag}")],
            Self::Resume { local_part, date } => {
                let range = format!("Range: bytes={}-", local_part.0.len());
                std::iter::once(range).chain(date.map(|date| format!("If-Range: {date}"))).collect()
            }
        }
    }
}

/// A small random number generator. The same seed produces the same scenario on every machine.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: usize) -> usize {
        // This is the SplitMix64 algorithm.
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((z ^ (z >> 31)) % end as u64) as usize
    }

    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }
}

/// Sample paths, each with the magic bytes of its file type.
const SAMPLE_PATHS: [(&str, &[u8]); 10] = [
    ("pool/main/a/a_1.0_amd64.deb", b"!<arch>\n"),
    ("Packages/a-1.0-1.x86_64.rpm", b"\xed\xab\xee\xdb"),
    ("core/os/x86_64/a-1.0-1-x86_64.pkg.tar.zst", b"\x28\xb5\x2f\xfd"),
    ("main/x86_64/a-1.0-r0.apk", b"\x1f\x8b\x08"),
    ("dists/stable/InRelease", b"-----BEGIN PGP SIGNED MESSAGE-----\n"),
    ("dists/stable/main/binary-amd64/Packages.gz", b"\x1f\x8b\x08"),
    ("repodata/repomd.xml", b"<?xml version=\"1.0\"?>\n<repomd"),
    ("main/x86_64/APKINDEX.tar.gz", b"\x1f\x8b\x08"),
    ("core/os/x86_64/core.db", b"\x1f\x8b\x08"),
    ("download/notes.txt", b"notes"),
];

/// Modification dates on consecutive days.
const MODIFICATION_DATES: [&str; 5] = [
    "Mon, 02 Jan 2023 03:04:05 GMT",
    "Tue, 03 Jan 2023 03:04:05 GMT",
    "Wed, 04 Jan 2023 03:04:05 GMT",
    "Thu, 05 Jan 2023 03:04:05 GMT",
    "Fri, 06 Jan 2023 03:04:05 GMT",
];

const SAMPLE_RESPONSE_HEADERS: [&str; 16] = [
    "Content-Type: text/html",
    "Content-Type: application/octet-stream",
    "Content-Type: application/x-debian package",
    "Vary: Accept-Encoding, Cookie",
    "Vary: X-Forwarded-Proto",
    "Cache-Control: max-age=600",
    "Cache-Control: no-cache",
    "Cache-Control: private",
    "Expires: 0",
    "Age: 100",
    "Set-Cookie: a=b",
    "X Odd Name: 1",
    "Date: yesterday",
    "Accept-Ranges: none",
    "Content-Encoding: gzip",
    "Content-Encoding: identity",
];

impl Scenario {
    pub(super) fn is_package(&self) -> bool {
        [".deb", ".rpm", ".pkg.tar.zst", ".apk"].iter().any(|ending| self.path.ends_with(ending))
    }

    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let (path, magic) = rng.pick(&SAMPLE_PATHS);
        let path = format!("/{seed}/{path}");
        let mut version = 0;
        let mut server = random_path_behaviour(&mut rng, magic, seed, version);
        let mut steps = vec![Step::Change(server.clone())];
        for _ in 0..3 + rng.below(6) {
            match rng.below(6) {
                // Publish a new version, with a later date if the server sends dates.
                0 if version + 1 < MODIFICATION_DATES.len() => {
                    version += 1;
                    let fresh = random_path_behaviour(&mut rng, magic, seed, version);
                    let modified = server.modified.and(Some(MODIFICATION_DATES[version]));
                    let etag = server.etag.and(Some(random_etag(&mut rng, seed, version)));
                    server = PathBehaviour { modified, etag, ..fresh };
                    steps.push(Step::Change(server.clone()));
                }
                // Keep the file, but start or stop a server fault.
                1 => {
                    let (status, end) = random_status_and_ending(&mut rng);
                    server = PathBehaviour { status, end, redirect_status: random_redirect(&mut rng), ..server };
                    steps.push(Step::Change(server.clone()));
                }
                _ => steps.push(Step::Request(random_request(&mut rng, &server))),
            }
        }
        steps.push(Step::Request(RequestKind::Plain));
        Self { path, steps }
    }
}

fn random_path_behaviour(rng: &mut Rng, magic: &[u8], seed: u64, version: usize) -> PathBehaviour {
    let len = rng.pick(&[0, 1, 700, 5_000, 70_000, 300_000]);
    let mut headers = Vec::new();
    while rng.one_in(2) && headers.len() < 4 {
        let header: &str = rng.pick(&SAMPLE_RESPONSE_HEADERS);
        let name = header.split(':').next();
        if !headers.iter().any(|known: &&str| known.split(':').next() == name) {
            headers.push(header);
        }
    }
    let (status, end) = random_status_and_ending(rng);
    // Each version has a different length, because some servers send no validators.
    let mut bytes = pseudo_random_bytes(seed * 8 + version as u64 + 1, len + version);
    bytes.iter_mut().zip(magic).for_each(|(byte, magic)| *byte = *magic);
    PathBehaviour {
        content: Content(bytes),
        status,
        etag: rng.one_in(2).then(|| random_etag(rng, seed, version)),
        modified: (!rng.one_in(3)).then_some(MODIFICATION_DATES[version]),
        headers,
        end,
        has_ranges: !rng.one_in(4),
        redirect_status: random_redirect(rng),
        pause: Duration::from_millis(if rng.one_in(8) { 200 } else { 0 }),
        is_http_1_0: rng.one_in(8),
    }
}

fn random_redirect(rng: &mut Rng) -> Option<u16> {
    rng.one_in(8).then(|| rng.pick(&[301, 302, 303, 307, 308]))
}

fn random_etag(rng: &mut Rng, seed: u64, version: usize) -> String {
    let weak = if rng.one_in(4) { "W/" } else { "" };
    format!("{weak}\"{seed}-{version}\"")
}

/// Picks a random response status, and the way in which the body ends. Most results are a normal 200 response with a
/// complete body.
fn random_status_and_ending(rng: &mut Rng) -> (u16, BodyEnd) {
    let status = if rng.one_in(8) { rng.pick(&[403, 404, 410, 429, 500, 503]) } else { 200 };
    let end = if rng.one_in(6) {
        rng.pick(&[BodyEnd::CutLength, BodyEnd::CutChunks, BodyEnd::CutConnection])
    } else {
        rng.pick(&[BodyEnd::Length, BodyEnd::Length, BodyEnd::Chunks, BodyEnd::Connection])
    };
    (status, end)
}

fn random_request(rng: &mut Rng, server: &PathBehaviour) -> RequestKind {
    match rng.below(11) {
        0 => RequestKind::Again("no-cache"),
        1 | 2 => RequestKind::Again("max-age=0"),
        3 => RequestKind::Since(rng.pick(&MODIFICATION_DATES)),
        4 if server.content.0.len() > 1 => {
            let local_part = Content(server.content.0[..server.content.0.len() / 2].to_vec());
            RequestKind::Resume { local_part, date: server.modified.filter(|_| rng.one_in(2)) }
        }
        5 => RequestKind::Head,
        6 => RequestKind::Unless(server.etag.clone().unwrap_or_else(|| "\"none\"".into())),
        _ => RequestKind::Plain,
    }
}
