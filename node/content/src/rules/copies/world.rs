//! Explores every state of a small world, in which two nodes serve one package by the real rule.
//!
//! The mirror's metadata and its package change independently and without limit, which covers rebuilds, rollbacks,
//! lagging and half-synced mirrors, damage and repair. The first node also sees the metadata, with or without its index.
//! In every state, every kind of client sends a request to each node, with and without an outage. [`World::request`]
//! follows the order of `proxy/src/copies/` and `fetch/`.
//!
//! The world has one package, the default settings and no requests for metadata. `tests.rs` covers the rest.

use std::collections::HashSet;
use std::sync::LazyLock;

use http::HeaderMap;
use http::header::{CACHE_CONTROL, LAST_MODIFIED};

use super::*;
use crate::Algorithm;
use crate::family::{ExpectedChecksum, classify_url};

const NOW: Timestamp = Timestamp(1_000_000);
const SIZE: Option<u64> = Some(9);

static URL: LazyLock<Url> = LazyLock::new(|| Url::parse("http://example.org/pool/a_1_all.deb").unwrap());
static CLASSIFICATION: LazyLock<UrlClassification> = LazyLock::new(|| classify_url(&URL));
static DIGESTS: LazyLock<[Digest; 3]> =
    LazyLock::new(|| [0, 1, 2].map(|byte| Digest::new(Algorithm::Sha256, &[byte; 32]).unwrap()));

/// The content under the package's name. All builds have the same size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Build {
    First,
    Second,
    /// A damaged copy with the validators of the first build.
    Damaged,
}
use Build::{Damaged, First, Second};

impl Build {
    fn digest(self) -> &'static Digest {
        &DIGESTS[self as usize]
    }

    fn checksum(self) -> ExpectedChecksum {
        ExpectedChecksum { digest: self.digest().clone(), size: SIZE }
    }
}

/// The headers with which the mirror serves each build.
struct Server([HeaderMap; 3]);

impl Server {
    fn new(second_build_date: u64, has_lifetime: bool) -> Self {
        Self([1000, second_build_date, 1000].map(|date| {
            let date = httpdate::fmt_http_date(Timestamp(date).to_system_time());
            let lifetime = has_lifetime.then(|| (CACHE_CONTROL, "max-age=86400".parse().unwrap()));
            lifetime.into_iter().chain([(LAST_MODIFIED, date.parse().unwrap())]).collect()
        }))
    }

    fn has_same_validators(&self, a: Build, b: Build) -> bool {
        self.0[a as usize][LAST_MODIFIED] == self.0[b as usize][LAST_MODIFIED]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Progress {
    /// The download began after the mirror's last change.
    JustBegun,
    Arriving,
    Stored,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Copy {
    build: Build,
    progress: Progress,
    /// Whether the first node has received new metadata since upstream sent or confirmed the copy.
    precedes_metadata: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    listed_on_mirror: Build,
    on_mirror: Build,
    /// Whether the mirror has other metadata than the first node.
    has_new_metadata: bool,
    /// The builds in the first node's current and earlier index, if it has parsed them.
    current_index: Option<Build>,
    earlier_index: Option<Build>,
    copies: [Option<Copy>; 2],
}

#[derive(Debug, Clone, Copy, Default)]
struct Request {
    node: usize,
    directives: RequestDirectives,
    is_outage: bool,
}

#[derive(Debug, Default)]
struct Response {
    served: Option<(Build, Permit)>,
    needs_digest: bool,
    has_asked_upstream: bool,
    has_downloaded: bool,
    /// Whether the node has kept a copy although the mirror has an older version.
    has_kept_newer: bool,
}

impl World {
    fn refresh(&mut self) {
        if std::mem::take(&mut self.has_new_metadata) {
            self.earlier_index = self.current_index.take().or(self.earlier_index);
            self.copies.iter_mut().flatten().for_each(|copy| copy.precedes_metadata = true);
        }
    }

    fn load_index(&mut self) {
        self.refresh();
        self.current_index = Some(self.listed_on_mirror);
    }

    fn change_mirror(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        for copy in self.copies.iter_mut().flatten().filter(|copy| copy.progress == Progress::JustBegun) {
            copy.progress = Progress::Arriving;
        }
        self
    }

    fn retained(&self) -> impl Iterator<Item = Build> + use<> {
        self.current_index.into_iter().chain(self.earlier_index)
    }

    fn metadata_arrived_at(&self) -> Timestamp {
        let is_recent =
            self.copies.iter().flatten().any(|it| it.progress == Progress::JustBegun && it.precedes_metadata);
        Timestamp(if is_recent { NOW.0 - 500 } else { NOW.0 / 2 })
    }

    fn facts<'a>(&self, copy: Copy, is_hashed: bool, server: &'a Server) -> CopyFacts<'a> {
        let confirmed_at = match (copy.progress, copy.precedes_metadata) {
            (Progress::JustBegun, true) => NOW.0 - 1000,
            (Progress::JustBegun, false) => NOW.0 - 1,
            (_, true) => NOW.0 / 4,
            (Progress::Arriving, false) => NOW.0 / 2 + 1,
            (Progress::Stored, false) => self.metadata_arrived_at().0 + 1,
        };
        let headers = &server.0[copy.build as usize];
        let digest = is_hashed.then(|| copy.build.digest());
        let is_arriving = copy.progress != Progress::Stored;
        CopyFacts {
            version: FileVersion { headers, total: SIZE, digest },
            confirmed_at: Timestamp(confirmed_at),
            is_arriving,
            is_confirmed_during_request: false,
            is_plain_file: true,
        }
    }

    fn requirement(&mut self, request: Request) -> Requirement {
        let mut listed = ListedVersions::default();
        if request.node == 0 {
            let may_refresh = !request.is_outage && !request.directives.only_if_cached;
            if may_refresh && self.retained().next().is_some() {
                self.refresh();
            }
            let arrived_at = self.metadata_arrived_at();
            listed = ListedVersions {
                current: self.current_index.map(Build::checksum),
                retained: self.retained().map(|build| (build.checksum(), arrived_at)).collect(),
                arrived_at,
                ..listed
            };
        }
        let metadata = FreshnessWindow::Revalidate;
        let package = FreshnessWindow::Revalidate;
        let policy = FreshnessPolicy { metadata, package, keep_fresh: None };
        requirement(&URL, &CLASSIFICATION, request.directives, listed, policy, NOW)
    }

    fn request(&mut self, request: Request, server: &Server) -> Response {
        let needed = self.requirement(request);
        let mut response = Response { needs_digest: needed.expected.digest().is_some(), ..Response::default() };
        self.look_up_and_serve(request, &needed, server, &mut response);
        if let Some(fallback) = needed.fallback().filter(|_| response.served.is_none()) {
            self.look_up_and_serve(request, &fallback, server, &mut response);
        }
        response
    }

    fn look_up_and_serve(&mut self, request: Request, needed: &Requirement, server: &Server, response: &mut Response) {
        let may_ask = !needed.directives.only_if_cached;
        for holder in [request.node, 1 - request.node] {
            let Some(mut copy) = self.copies[holder] else { continue };
            let is_hashed = matches!(judge(needed, self.facts(copy, false, server)), Verdict::Verify(_));
            let facts = self.facts(copy, is_hashed, server);
            let permit = match judge(needed, facts) {
                Verdict::Serve(permit) => Some(permit),
                Verdict::Revalidate if may_ask => {
                    response.has_asked_upstream = true;
                    let is_same = !request.is_outage && server.has_same_validators(copy.build, self.on_mirror);
                    let is_own_and_newer =
                        (holder, copy.build, copy.progress) == (request.node, Second, Progress::Stored);
                    response.has_kept_newer = !is_same && is_own_and_newer && needed.may_prefer_newer(facts);
                    if is_same {
                        copy.precedes_metadata = false;
                        after_revalidation(needed, facts, UpstreamResult::Confirmed)
                    } else if request.is_outage || response.has_kept_newer {
                        after_revalidation(needed, facts, UpstreamResult::Unconfirmed)
                    } else {
                        break;
                    }
                }
                Verdict::Verify(_) => panic!("a hashed copy needs no verification"),
                Verdict::Revalidate | Verdict::Refuse => continue,
            };
            response.served = permit.map(|permit| (copy.build, permit));
            if permit.is_some() {
                self.copies[request.node] = Some(copy);
            }
            return;
        }
        response.has_asked_upstream |= may_ask;
        if may_ask && !request.is_outage {
            response.has_downloaded = true;
            let copy = Copy { build: self.on_mirror, progress: Progress::JustBegun, precedes_metadata: false };
            let facts = self.facts(copy, needed.expected.digest().is_some(), server);
            response.served = after_revalidation(needed, facts, UpstreamResult::Unconfirmed).map(|it| (copy.build, it));
            self.copies[request.node] = response.served.map(|_| copy).or(self.copies[request.node]);
        }
    }

    fn requests(&self) -> Vec<Request> {
        let no_cache = RequestDirectives { revalidate: true, ..RequestDirectives::default() };
        let clients = [Request::default(), Request { node: 1, ..Request::default() }];
        (clients.into_iter())
            .flat_map(|client| [client, Request { is_outage: true, ..client }])
            .chain(
                [no_cache, RequestDirectives::ONLY_IF_CACHED]
                    .map(|it| Request { directives: it, ..Request::default() }),
            )
            .collect()
    }

    fn other_changes(self) -> Vec<Self> {
        let mut next = Vec::new();
        for build in [First, Second] {
            next.push(self.change_mirror(|it| (it.listed_on_mirror, it.has_new_metadata) = (build, true)));
        }
        next.extend([First, Second, Damaged].map(|build| self.change_mirror(|it| it.on_mirror = build)));
        let changes: [fn(&mut Self); 7] = [
            Self::refresh,
            Self::load_index,
            |it| it.earlier_index = None,
            |it| it.copies[0] = None,
            |it| it.copies[1] = None,
            |it| it.copies[0].iter_mut().for_each(|copy| copy.progress = Progress::Stored),
            |it| it.copies[1].iter_mut().for_each(|copy| copy.progress = Progress::Stored),
        ];
        for change in changes {
            let mut world = self;
            change(&mut world);
            next.push(world);
        }
        next
    }

    /// Checks the `response` to `request`, which has changed the world from `self` to `after`.
    fn check(&self, request: Request, response: &Response, after: &Self, server: &Server) -> Result<(), &'static str> {
        let require = |is_true: bool, rule| if is_true { Ok(()) } else { Err(rule) };
        let build = response.served.map(|(build, _)| build);
        let has_metadata = request.node == 0;
        let has_lifetime = server.0[0].contains_key(CACHE_CONTROL);
        let own = self.copies[request.node];
        let listed = after.current_index.filter(|_| has_metadata);
        let only_listed = listed.filter(|listed| after.retained().all(|other| other == *listed));
        if request.is_outage {
            let is_in_site = self.copies.iter().flatten().any(|copy| Some(copy.build) == listed);
            require(build.is_some() || !is_in_site, "an outage causes no error if the site has the listed build")?;
        }
        if request.directives.only_if_cached || request.is_outage {
            require(
                !request.directives.only_if_cached || !response.has_asked_upstream,
                "only-if-cached stays in the site",
            )?;
            let is_recent = self.copies.iter().flatten().any(|copy| copy.progress == Progress::JustBegun);
            let is_vouched_for = only_listed.is_some() || has_lifetime || is_recent;
            let is_stale = response.served.is_none_or(|(_, permit)| permit.is_stale());
            return require(is_stale || is_vouched_for, "no range comes from a copy that nothing confirms");
        }
        let is_own_current = own.is_some_and(|own| own.build == self.on_mirror && Some(own.build) == listed);
        require(!is_own_current || !response.has_downloaded, "a current copy is not downloaded again")?;
        if let Some(only_listed) = only_listed {
            require(!is_own_current || !response.has_asked_upstream, "a listed package costs no request")?;
            require(build.is_none_or(|build| build == only_listed), "a client gets only the listed build")?;
            return require(build.is_some() || self.on_mirror != only_listed, "the listed build is served");
        }
        require(!response.needs_digest, "a guess does not become a digest")?;
        if build == Some(self.on_mirror) {
            return Ok(());
        }
        // The client gets something else than it would without a node, which only the documented limits allow.
        let build = build.ok_or("a working mirror causes no error")?;
        let is_unlisted = !has_metadata || after.retained().next().is_none();
        let follows_metadata =
            !has_metadata || self.copies.iter().flatten().any(|it| it.build == build && !it.precedes_metadata);
        let is_unchallenged = is_unlisted && follows_metadata && !request.directives.revalidate;
        let is_arriving = after.copies[request.node].is_some_and(|copy| copy.progress != Progress::Stored);
        let is_indistinguishable =
            server.has_same_validators(build, self.on_mirror) && (is_arriving || listed.is_none_or(|it| it == build));
        require(
            is_unchallenged && (has_lifetime || response.has_kept_newer)
                || is_indistinguishable && response.has_asked_upstream,
            "upstream decides",
        )
    }

    /// Checks that a client which has failed succeeds after a refresh, if the mirror is healthy and the downloads
    /// have ended. Its repeated request makes the node load the index.
    fn check_recovery(mut self, server: &Server) -> Result<(), &'static str> {
        self.load_index();
        self.copies.iter_mut().flatten().for_each(|copy| copy.progress = Progress::Stored);
        let response = self.request(Request::default(), server);
        let is_served = response.served.is_some_and(|(build, _)| build == self.on_mirror);
        if is_served || self.on_mirror != self.listed_on_mirror { Ok(()) } else { Err("no client fails twice") }
    }
}

/// Checks all reachable states, and returns their number.
fn explore(server: &Server) -> usize {
    let start = World {
        listed_on_mirror: First,
        on_mirror: First,
        has_new_metadata: true,
        current_index: None,
        earlier_index: None,
        copies: [None; 2],
    };
    let mut seen = HashSet::from([start]);
    let mut pending = vec![start];
    while let Some(world) = pending.pop() {
        world.check_recovery(server).unwrap_or_else(|rule| panic!("{rule}: {world:?}"));
        let mut next = world.other_changes();
        for request in world.requests() {
            let mut after = world;
            let response = after.request(request, server);
            let result = world.check(request, &response, &after, server);
            result.unwrap_or_else(|rule| panic!("{rule}: {world:?} {request:?} {response:?}"));
            next.push(after);
        }
        pending.extend(next.into_iter().filter(|world| seen.insert(*world)));
    }
    seen.len()
}

#[test]
fn rule_holds_if_a_rebuild_has_a_later_date() {
    assert!(explore(&Server::new(600_000, false)) > 10_000);
}

#[test]
fn rule_holds_if_a_rebuild_keeps_its_validators() {
    assert!(explore(&Server::new(1000, false)) > 10_000);
}

#[test]
fn rule_holds_if_upstream_specifies_a_lifetime() {
    assert!(explore(&Server::new(600_000, true)) > 10_000);
}
