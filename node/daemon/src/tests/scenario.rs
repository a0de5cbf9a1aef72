//! Describes a cell: its site, its clients, its faults and its limits.

use std::collections::BTreeSet;
use std::time::Duration;

use super::lan::LinkFault;
use super::mirror::{Features, MirrorFault, MirrorId, Scope};
use super::repository::{File, Repository};
use super::uplink::LinkSpeed;

pub(super) struct Scenario {
    pub(super) name: String,
    pub(super) nodes: Vec<Role>,
    pub(super) route: Route,
    /// The order of the named repository's mirrors, if the route has such a repository.
    pub(super) upstreams: [MirrorId; 2],
    pub(super) repository: Repository,
    pub(super) features: Features,
    pub(super) uplink: LinkSpeed,
    /// The metadata that every client downloads before time zero.
    pub(super) known_metadata: &'static [File],
    pub(super) events: Vec<(Duration, Event)>,
    pub(super) clients: Vec<Client>,
    /// How much later than a direct client a client may finish. The default includes the time to measure a slow source.
    pub(super) added_duration_max: Duration,
    /// The limit on the bytes that the mirrors send of the requested files, as a multiple of those files' size.
    pub(super) copies_max: Option<f64>,
    /// The limit on the requests that the mirrors receive for the requested files.
    pub(super) requests_max: Option<usize>,
    /// Whether the run without nodes has all clients and all faults, and its traffic is a limit for the nodes.
    pub(super) is_compared_as_a_whole: bool,
}

impl Scenario {
    pub(super) fn new(name: String, nodes: Vec<Role>, route: Route) -> Self {
        Self {
            name,
            nodes,
            route,
            upstreams: [MirrorId::Own, MirrorId::Other],
            repository: Repository { has_large_metadata: false },
            features: Features { has_ranges: true, has_validators: true },
            uplink: LinkSpeed::FAST,
            known_metadata: &[File::Release, File::Index],
            events: Vec::new(),
            clients: Vec::new(),
            added_duration_max: Duration::from_secs(14),
            copies_max: None,
            requests_max: None,
            is_compared_as_a_whole: false,
        }
    }

    pub(super) fn schedule(&mut self, at: Duration, event: Event) {
        self.events.push((at, event));
        self.events.sort_by_key(|(at, _)| *at);
    }

    /// Injects a fault at time zero.
    pub(super) fn break_mirror(&mut self, mirror: MirrorId, fault: MirrorFault, scope: Scope) {
        self.schedule(Duration::ZERO, Event::BreakMirror(mirror, fault, scope));
    }

    pub(super) fn requested_files(&self) -> BTreeSet<File> {
        self.clients.iter().map(|client| client.file).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    Workstation,
}

/// How a client names a file.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// The client requests `/HOST/PATH`, as the hooks do.
    Url,
    Proxy,
    /// The client uses the node as a proxy, and both mirrors are the `upstreams` of a named repository.
    Member,
    /// The client requests `/NAME/PATH`.
    Name,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    /// The mirror switches to the new version. Running responses continue with the old one.
    Publish(MirrorId),
    BreakMirror(MirrorId, MirrorFault, Scope),
    /// The mirror's later responses have no faults.
    RepairMirror(MirrorId),
    Outage(Duration),
    BreakLink(usize, LinkFault),
    RepairLink(usize),
}

impl Event {
    /// A fault of one request is meant for another client, and a direct client has no peers.
    pub(super) fn affects_direct_clients(self) -> bool {
        !matches!(self, Self::BreakMirror(_, _, Scope::Next(_)) | Self::BreakLink(..) | Self::RepairLink(_))
    }
}

/// A client, which sends one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Client {
    pub(super) node: usize,
    pub(super) mirror: MirrorId,
    pub(super) method: &'static str,
    pub(super) file: File,
    /// The offset at which the client resumes an earlier download.
    pub(super) resumes_at: Option<usize>,
    /// The offset before which that range ends, unless it is open.
    pub(super) stops_at: Option<usize>,
    pub(super) starts_at: Duration,
    pub(super) leaves_after: Duration,
    pub(super) expectation: Expectation,
}

impl Client {
    /// Returns a client under test, which starts a second after the faults.
    pub(super) fn new(file: File) -> Self {
        Self {
            node: 0,
            mirror: MirrorId::Own,
            method: "GET",
            file,
            resumes_at: None,
            stops_at: None,
            starts_at: Duration::from_secs(1),
            leaves_after: Duration::from_secs(120),
            expectation: Expectation::SameAsDirect,
        }
    }

    /// Returns a client that sends the same request before all others, and therefore meets a fault of its own.
    pub(super) fn predecessor(self, node: usize, mirror: MirrorId) -> Self {
        Self { node, mirror, starts_at: Duration::from_millis(10), expectation: Expectation::MayFail, ..self }
    }
}

/// What a client must receive. In addition, no client may ever receive wrong content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expectation {
    /// The client gets the status and the body of a direct request, and not much later.
    SameAsDirect,
    AnyCompleteVersion,
    /// The client may get an error. It leaves when all clients with other expectations have finished.
    MayFail,
}
