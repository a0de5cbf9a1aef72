//! Runs the limiter in virtual time against simulated mirrors.

use std::collections::{BTreeSet, VecDeque};

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(150);
const TIME_STEP: Duration = Duration::from_millis(50);
const CONNECTIONS_MAX: usize = 8;

#[derive(Clone, Copy)]
struct File {
    profile: RequestProfile,
    /// The time from the response headers to the end of the body.
    body_time: Duration,
    is_forbidden: bool,
}

/// Returns a file whose size and digest are unknown.
fn plain_file(body_millis: u64) -> File {
    File { profile: RequestProfile::default(), body_time: Duration::from_millis(body_millis), is_forbidden: false }
}

fn small_file() -> File {
    File { profile: RequestProfile { can_pipeline: true, ..RequestProfile::default() }, ..plain_file(0) }
}

fn large_file(body_millis: u64) -> File {
    File { profile: RequestProfile { is_large: true, ..RequestProfile::default() }, ..plain_file(body_millis) }
}

fn https_file() -> File {
    File { profile: RequestProfile { can_multiplex: true, ..RequestProfile::default() }, ..plain_file(0) }
}

fn forbidden_file() -> File {
    File { is_forbidden: true, ..plain_file(0) }
}

struct Client {
    files: VecDeque<File>,
    /// The number of files that the client requests at once.
    window: usize,
    unfinished: usize,
    failures: usize,
    /// The time at which each request ended, in the order of their ends.
    end_times: Vec<Duration>,
}

struct Transfer {
    client: usize,
    file: File,
    /// The time of the next event, or `None` while the request waits in the limiter.
    due_at: Option<Instant>,
    is_refused: bool,
    has_response: bool,
}

struct Simulation {
    limiter: HostLimiter,
    started_at: Instant,
    now: Instant,
    /// The number of lanes that the mirror serves at once.
    mirror_limit: usize,
    /// The number of streams that the mirror allows, if it offers HTTP/2.
    mirror_streams: Option<usize>,
    served_lanes: BTreeSet<LaneId>,
    clients: Vec<Client>,
    transfers: BTreeMap<RequestId, Transfer>,
    refusals: usize,
    peak_connections: usize,
    peak_connections_of_one_client: usize,
}

impl Simulation {
    fn new(mirror_limit: usize) -> Self {
        let now = Instant::now();
        Self {
            limiter: HostLimiter::new(CONNECTIONS_MAX),
            started_at: now,
            now,
            mirror_limit,
            mirror_streams: None,
            served_lanes: BTreeSet::new(),
            clients: Vec::new(),
            transfers: BTreeMap::new(),
            refusals: 0,
            peak_connections: 0,
            peak_connections_of_one_client: 0,
        }
    }

    fn unlimited() -> Self {
        Self::new(usize::MAX)
    }

    fn add_client(&mut self, window: usize, files: impl IntoIterator<Item = File>) -> usize {
        let files = files.into_iter().collect();
        self.clients.push(Client { files, window, unfinished: 0, failures: 0, end_times: Vec::new() });
        self.clients.len() - 1
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until all clients have finished, and returns the time that this took.
    fn run(&mut self) -> Duration {
        let start = self.now;
        while self.clients.iter().any(|client| client.unfinished + client.files.len() > 0) {
            assert!(self.now - start < Duration::from_secs(3600), "the clients do not finish");
            self.step();
        }
        self.now - start - TIME_STEP
    }

    fn step(&mut self) {
        let due = self.transfers.iter().filter(|(_, transfer)| transfer.due_at.is_some_and(|at| at <= self.now));
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.advance_transfer(id);
            self.start_requests();
        }
        for index in 0..self.clients.len() {
            while self.clients[index].unfinished < self.clients[index].window
                && let Some(file) = self.clients[index].files.pop_front()
            {
                self.clients[index].unfinished += 1;
                let profile = RequestProfile { client: Some([10, 0, 0, index as u8].into()), ..file.profile };
                let transfer = Transfer { client: index, file, due_at: None, is_refused: false, has_response: false };
                self.transfers.insert(self.limiter.enqueue(profile, self.now), transfer);
                self.start_requests();
            }
        }
        let last_step = self.now - TIME_STEP;
        if self.transfers.keys().any(|id| self.limiter.next_timer(*id, last_step).is_some_and(|at| at <= self.now)) {
            self.start_requests();
        }
        self.now += TIME_STEP;
    }

    fn start_requests(&mut self) {
        self.served_lanes.retain(|lane| self.limiter.has_lane(*lane));
        for id in self.limiter.start_requests(self.now) {
            let (transfer, (lane, _)) = (self.transfers.get_mut(&id).unwrap(), self.limiter.lane_of(id).unwrap());
            let has_room = self.served_lanes.contains(&lane) || self.served_lanes.len() < self.mirror_limit;
            transfer.is_refused = transfer.file.is_forbidden || !has_room;
            transfer.due_at = Some(self.now + ROUND_TRIP);
            self.served_lanes.extend(Some(lane).filter(|_| !transfer.is_refused));
        }
        let load = self.limiter.count_load(self.now);
        let shared = usize::from(matches!(self.limiter.http2(), Http2State::Open(_)));
        self.peak_connections = self.peak_connections.max(load.connections + shared);
        let of_one_client = load.clients.values().map(|client| client.connections + shared).max().unwrap_or(0);
        self.peak_connections_of_one_client = self.peak_connections_of_one_client.max(of_one_client);
    }

    fn advance_transfer(&mut self, id: RequestId) {
        let (transfer, now) = (self.transfers.get_mut(&id).unwrap(), self.now);
        if self.limiter.lane_of(id).unwrap().1 == Transport::Negotiation {
            let http2 = self.mirror_streams.map_or(Http2State::AvoidedUntil(now + HOST_MEMORY), Http2State::Open);
            self.limiter.set_http2(http2, Some(id));
            transfer.due_at = Some(now + ROUND_TRIP);
            return;
        }
        if transfer.is_refused {
            self.refusals += 1;
            transfer.due_at = None;
            if self.limiter.refuse(id, Refusal::Ambiguous { retry_after: Duration::ZERO }, now) {
                return;
            }
        } else if !std::mem::replace(&mut transfer.has_response, true) {
            self.limiter.set_keeps_connections_open(true);
            self.limiter.accept(id, now);
            transfer.due_at = Some(now + transfer.file.body_time);
            if !transfer.file.body_time.is_zero() {
                return;
            }
        }
        let client = &mut self.clients[transfer.client];
        client.unfinished -= 1;
        client.failures += usize::from(transfer.is_refused);
        client.end_times.push(now - self.started_at);
        self.limiter.remove(id, now);
        self.transfers.remove(&id);
    }

    fn failures(&self) -> usize {
        self.clients.iter().map(|client| client.failures).sum()
    }

    fn learned_limit(&self) -> Option<usize> {
        self.limiter.learned_limit(self.now)
    }
}

#[test]
fn pipelining_keeps_the_concurrency_of_a_client_within_eight_connections() {
    for window in [15, 29] {
        let mut simulation = Simulation::unlimited();
        simulation.add_client(window, [small_file(); 300]);
        let time = simulation.run();
        assert!(time <= ROUND_TRIP * (300 / window as u32 + 2), "{window} at once: {time:?}");
        assert_eq!(simulation.peak_connections, CONNECTIONS_MAX);
    }
}

#[test]
fn pipeline_carries_one_signature_at_a_time_beside_any_packages() {
    let signature = File { profile: RequestProfile { is_signature: true, ..small_file().profile }, ..small_file() };
    let mut simulation = Simulation::unlimited();
    simulation.limiter.set_keeps_connections_open(true);
    simulation.add_client(50, [[signature; 16], [small_file(); 16]].concat());
    simulation.run_for(ROUND_TRIP + TIME_STEP);
    assert_eq!(simulation.clients[0].end_times.len(), CONNECTIONS_MAX + PIPELINE_DEPTH_MAX - 1);
    assert_eq!(simulation.run(), ROUND_TRIP - TIME_STEP);
}

#[test]
fn files_of_unknown_size_use_all_connections_and_no_pipeline() {
    let mut simulation = Simulation::unlimited();
    simulation.add_client(50, [plain_file(0); 80]);
    assert_eq!((simulation.run(), simulation.peak_connections), (ROUND_TRIP * 10, CONNECTIONS_MAX));
}

#[test]
fn host_that_mishandled_a_pipeline_gets_single_requests_for_a_while() {
    let mut simulation = Simulation::unlimited();
    simulation.limiter.avoid_pipelining(simulation.now);
    simulation.add_client(32, [small_file(); 32]);
    assert_eq!(simulation.run(), ROUND_TRIP * 4);
    simulation.now += HOST_MEMORY;
    simulation.add_client(32, [small_file(); 32]);
    assert_eq!(simulation.run(), ROUND_TRIP);
}

#[test]
fn small_files_do_not_wait_for_large_ones() {
    let mut simulation = Simulation::unlimited();
    let client = simulation.add_client(30, [[large_file(60_000); 20], [small_file(); 20]].concat());
    simulation.run_for(ROUND_TRIP * 5);
    assert_eq!(simulation.clients[client].end_times.len(), 20);
}

#[test]
fn endless_small_files_do_not_starve_another_file() {
    for limit in [1, 3, 8] {
        let mut simulation = Simulation::new(limit);
        simulation.add_client(30, [small_file(); 3000]);
        simulation.run_for(Duration::from_secs(5));
        let other = simulation.add_client(1, [large_file(0)]);
        simulation.run_for(Duration::from_secs(1));
        assert_eq!((simulation.clients[other].end_times.len(), simulation.failures()), (1, 0), "limit {limit}");
    }
}

#[test]
fn host_gets_more_connections_only_for_more_clients_than_connections() {
    for (clients, expected) in [(2, 8), (8, 8), (20, 20)] {
        let mut simulation = Simulation::unlimited();
        for _ in 0..clients {
            simulation.add_client(15, [plain_file(300); 30]);
        }
        simulation.run();
        assert_eq!(simulation.peak_connections, expected, "{clients} clients");
        assert!(simulation.peak_connections_of_one_client <= CONNECTIONS_MAX);
    }
}

#[test]
fn client_gets_one_connection_while_long_downloads_of_another_client_use_all() {
    let mut simulation = Simulation::unlimited();
    simulation.add_client(15, [plain_file(60_000); 15]);
    let other = simulation.add_client(15, [plain_file(1000); 15]);
    simulation.run_for(WAIT_FOR_OTHERS_MAX + Duration::from_secs(2));
    assert_eq!((simulation.clients[other].end_times.len(), simulation.peak_connections), (1, CONNECTIONS_MAX + 1));
}

#[test]
fn metadata_gets_the_next_free_connection() {
    let (mut limiter, now) = (HostLimiter::new(1), Instant::now());
    let running = limiter.enqueue(RequestProfile::default(), now);
    assert_eq!(limiter.start_requests(now), [running]);
    let cancelled = limiter.enqueue(RequestProfile { is_metadata: true, ..RequestProfile::default() }, now);
    limiter.enqueue(RequestProfile::default(), now);
    let metadata = limiter.enqueue(RequestProfile { is_metadata: true, ..RequestProfile::default() }, now);
    limiter.remove(cancelled, now);
    assert!(limiter.start_requests(now).is_empty());
    limiter.remove(running, now);
    assert_eq!(limiter.start_requests(now), [metadata]);
}

#[test]
fn http2_carries_all_requests_on_one_connection() {
    let mut simulation = Simulation { mirror_streams: Some(STREAMS_MAX), ..Simulation::unlimited() };
    simulation.add_client(50, [https_file(); 100]);
    assert_eq!((simulation.run(), simulation.peak_connections), (ROUND_TRIP * 3, 1));
}

#[test]
fn host_without_http2_or_with_one_stream_gets_eight_connections() {
    for mirror_streams in [None, Some(1)] {
        let mut simulation = Simulation { mirror_streams, ..Simulation::unlimited() };
        simulation.add_client(50, [https_file(); 80]);
        assert_eq!((simulation.run(), simulation.peak_connections), (ROUND_TRIP * 11, CONNECTIONS_MAX));
    }
}

#[test]
fn limit_of_any_mirror_is_learned_and_no_download_fails() {
    let kinds = [small_file(), plain_file(0), plain_file(700), large_file(8000), https_file()];
    for (limit, window, clients) in
        [1, 3, 6].into_iter().flat_map(|limit| [(limit, 10, 1), (limit, 30, 1), (limit, 15, 3)])
    {
        for (kind, file) in kinds.into_iter().enumerate() {
            let case = format!("limit {limit}, {clients} clients with {window} at once, kind {kind}");
            let mut simulation = Simulation { mirror_streams: Some(STREAMS_MAX), ..Simulation::new(limit) };
            for _ in 0..clients {
                simulation.add_client(window, vec![file; if file.profile.is_large { 6 } else { 30 }]);
            }
            simulation.run();
            assert_eq!(simulation.failures(), 0, "{case}");
            assert!(simulation.refusals <= 2 * window * clients, "{case}: {} refusals", simulation.refusals);
            // A single refusal does not confirm a limit.
            assert!(
                simulation.learned_limit() == Some(limit) || simulation.refusals <= 1,
                "{case}: {:?}",
                simulation.learned_limit()
            );
        }
    }
}

#[test]
fn learned_limit_protects_later_clients_and_expires() {
    let mut simulation = Simulation::new(3);
    simulation.add_client(15, [plain_file(300); 30]);
    simulation.run();
    assert_eq!((simulation.learned_limit(), simulation.refusals), (Some(3), 5));
    simulation.add_client(15, [plain_file(300); 30]);
    simulation.run();
    assert_eq!(simulation.refusals, 5);
    simulation.now += HOST_MEMORY;
    assert_eq!(simulation.learned_limit(), None);
}

#[test]
fn refusal_without_concurrency_is_not_retried() {
    let mut simulation = Simulation::unlimited();
    simulation.add_client(1, [plain_file(0), forbidden_file(), forbidden_file()]);
    assert_eq!((simulation.run(), simulation.refusals, simulation.failures()), (ROUND_TRIP * 3, 2, 2));
}

#[test]
fn forbidden_file_among_others_fails_without_teaching_a_limit() {
    let mut simulation = Simulation::unlimited();
    simulation.add_client(15, [forbidden_file()].into_iter().chain([plain_file(300); 60]));
    simulation.run();
    assert_eq!((simulation.failures(), simulation.learned_limit()), (1, None));
    assert!(simulation.refusals <= 4, "{}", simulation.refusals);
}

#[test]
fn forbidden_file_at_a_limited_mirror_is_the_only_failure() {
    for position in 0..12 {
        let mut files = vec![plain_file(300); 30];
        files[position] = forbidden_file();
        let mut simulation = Simulation::new(3);
        simulation.add_client(15, files);
        simulation.run();
        assert_eq!((simulation.failures(), simulation.learned_limit()), (1, Some(3)), "position {position}");
    }
}

#[test]
fn forbidden_files_neither_wait_for_nor_slow_down_another_client() {
    let mut simulation = Simulation::unlimited();
    let busy = simulation.add_client(6, [plain_file(60_000)].into_iter().chain([plain_file(0); 200]));
    let forbidden = simulation.add_client(1, [forbidden_file(); 2]);
    simulation.run_for(Duration::from_secs(12));
    assert_eq!((simulation.clients[forbidden].failures, simulation.learned_limit()), (2, None));
    assert_eq!(simulation.clients[busy].end_times.last(), Some(&(ROUND_TRIP * 40)));
}

#[test]
fn mirror_that_refuses_everything_fails_all_requests_quickly() {
    let mut simulation = Simulation::new(0);
    simulation.add_client(8, [plain_file(0); 8]);
    assert!(simulation.run() <= Duration::from_secs(1));
    assert_eq!((simulation.failures(), simulation.refusals, simulation.learned_limit()), (8, 16, None));
}

#[test]
fn single_transient_refusal_teaches_no_limit() {
    let mut simulation = Simulation::new(7);
    simulation.add_client(8, [plain_file(300); 8]);
    simulation.run();
    assert_eq!((simulation.refusals, simulation.failures(), simulation.learned_limit()), (1, 0, None));
}

/// Returns a simulation in which the node has learned a limit of one lane, and a long download occupies that lane.
fn blocked_simulation(later_mirror_limit: usize) -> Simulation {
    let mut simulation = Simulation::new(1);
    simulation.add_client(10, [plain_file(0); 30]);
    simulation.run();
    assert_eq!(simulation.learned_limit(), Some(1));
    simulation.mirror_limit = later_mirror_limit;
    simulation.add_client(1, [plain_file(60_000)]);
    simulation
}

#[test]
fn limit_that_the_mirror_does_not_have_is_dropped_when_it_blocks_a_request() {
    let mut simulation = blocked_simulation(usize::MAX);
    let other = simulation.add_client(1, [plain_file(0); 3]);
    simulation.run_for(Duration::from_secs(7));
    assert_eq!((simulation.clients[other].end_times.len(), simulation.learned_limit()), (3, None));
}

#[test]
fn real_limit_is_tested_rarely_and_fails_no_request() {
    let mut simulation = blocked_simulation(1);
    let earlier_refusals = simulation.refusals;
    simulation.add_client(5, [plain_file(0); 5]);
    simulation.run();
    assert_eq!(simulation.refusals - earlier_refusals, 2);
    assert_eq!((simulation.failures(), simulation.learned_limit()), (0, Some(1)));
}

#[test]
fn forbidden_file_beside_long_downloads_does_not_block_other_files_of_its_client() {
    let mut simulation = Simulation::unlimited();
    let client = simulation.add_client(3, [plain_file(60_000), plain_file(60_000), forbidden_file()]);
    simulation.run_for(Duration::from_secs(1));
    simulation.clients[client].window += 1;
    simulation.clients[client].files.push_back(plain_file(0));
    simulation.run_for(Duration::from_secs(7));
    assert_eq!((simulation.clients[client].end_times.len(), simulation.failures()), (1, 0));
}

#[test]
fn forbidden_file_beside_long_downloads_fails_before_its_client_times_out() {
    let mut simulation = Simulation::unlimited();
    simulation.add_client(3, [plain_file(600_000), plain_file(600_000), forbidden_file()]);
    simulation.run_for(Duration::from_secs(28));
    assert_eq!(simulation.failures(), 1);
}

#[test]
fn long_downloads_of_unknown_size_do_not_block_metadata_from_the_same_address() {
    let mut simulation = Simulation::unlimited();
    let client = simulation.add_client(CONNECTIONS_MAX, [plain_file(60_000); CONNECTIONS_MAX]);
    simulation.run_for(Duration::from_secs(1));
    simulation.clients[client].window += 1;
    let metadata = File { profile: RequestProfile { is_metadata: true, ..RequestProfile::default() }, ..plain_file(0) };
    simulation.clients[client].files.push_back(metadata);
    simulation.run_for(Duration::from_secs(5));
    assert_eq!(simulation.clients[client].end_times.len(), 1);
}
