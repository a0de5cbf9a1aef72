//! Runs the attempts of a shared fetch until one of them has an outcome. [`Attempts`] takes every decision.
//!
//! Each attempt is a complete fetch with the request of a waiting client, so it follows its own redirects, and its response
//! passes the usual checks. Once a download has started, its scheduler applies the same rules to the body.

use std::future::{pending, poll_fn, ready};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use imirror_protocol::download::{
    AttemptDecision, AttemptId, AttemptVerdict, Attempts, Progress, Standing, WaitingClient,
};
use imirror_telemetry::Telemetry;
use imirror_upstream::{Requester, UnadmittedRequester};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::mirror_order::MirrorOrder;
use super::pending::{PendingFetches, SharedFetch};
use super::waiters::{FetchWork, Job, OutcomeFuture, SharedAttempts, Waiter};
use super::{ActiveDownloads, FetchOutcome, FetchRequest, NodeHandles, SharedFetchKey};

/// How often the decision is repeated while requests have joined a fetch.
const DECISION_INTERVAL: Duration = Duration::from_millis(100);

struct RunningAttempt {
    id: AttemptId,
    /// The request for which the attempt was started.
    client: UnadmittedRequester,
    requester: Requester,
    outcome: OutcomeFuture,
}

struct AttemptRunner {
    starter: Arc<AttemptStarter>,
    first_job: Job,
    shared: Arc<SharedAttempts>,
    attempts: Attempts,
    began_at: Instant,
    next_id: AttemptId,
    /// Oldest first.
    running: Vec<RunningAttempt>,
    waiters: Vec<Waiter>,
    /// Whether the first attempt is a prefetch behind a parent proxy, which the next client can adopt as its own. A second
    /// scan of the file would make that client wait longer than without a node.
    is_unclaimed: bool,
}

/// Registers shared fetches, and starts their attempts.
pub(super) struct AttemptStarter {
    downloads: ActiveDownloads,
    pending: PendingFetches<FetchOutcome>,
    telemetry: Arc<Telemetry>,
    mirror_order: Arc<MirrorOrder>,
}

impl AttemptStarter {
    pub(super) fn new(node: &NodeHandles, mirror_order: &Arc<MirrorOrder>) -> Arc<Self> {
        Arc::new(Self {
            downloads: node.downloads.clone(),
            pending: node.pending.clone(),
            telemetry: node.telemetry.clone(),
            mirror_order: mirror_order.clone(),
        })
    }

    /// Joins the pending fetch for `key`, or else registers `fetch` under that key. Returns the request that has started
    /// the joined fetch, if there is one, and a future for the outcome. `work` runs for each attempt of this request.
    pub(super) fn share_attempts(
        self: &Arc<Self>,
        key: SharedFetchKey,
        fetch: &FetchRequest,
        work: FetchWork,
    ) -> (Option<Arc<FetchRequest>>, OutcomeFuture) {
        let attempts = Arc::new(SharedAttempts::default());
        let shared = self.pending.join(key, &FetchRequest { attempts: Some(attempts.clone()), ..fetch.clone() });
        let job = Job { request: Arc::new(fetch.clone()), work };
        let joined = shared.joined().cloned();
        let own_outcome = match &joined {
            None => Some(attempts.add_waiter(fetch.requester.to_unadmitted(), Standing::Requesting, None)),
            Some(joined) if fetch.has_other_mirror_than(joined) => None,
            Some(joined) => add_client(joined, fetch.requester.to_unadmitted(), Some(job.clone())),
        };
        let starter = self.clone();
        let run = async move { AttemptRunner::new(starter, job, attempts).run().await };
        (joined, await_outcome(shared, run.boxed(), own_outcome).boxed())
    }
}

/// Makes the request of a peer a client of the pending fetch for `key`, if there is one. Returns a future for the outcome.
pub(super) fn join_pending_fetch_for_peer(
    pending_fetches: &PendingFetches<FetchOutcome>,
    key: SharedFetchKey,
    peer: &UnadmittedRequester,
) -> Option<OutcomeFuture> {
    let shared = pending_fetches.join_existing(key)?;
    let own_outcome = add_client(shared.joined()?, peer.clone(), None);
    Some(await_outcome(shared, pending().boxed(), own_outcome).boxed())
}

/// Adds a client of the same mirror to the shared fetch that `first` has started.
fn add_client(
    first: &FetchRequest,
    client: UnadmittedRequester,
    job: Option<Job>,
) -> Option<oneshot::Receiver<OutcomeFuture>> {
    client.join_as_client(&first.requester, Standing::Joined);
    Some(first.attempts.as_ref()?.add_waiter(client, Standing::Joined, job))
}

/// Awaits the outcome of `shared`, unless the request gets an outcome of its own.
async fn await_outcome(
    shared: SharedFetch<FetchOutcome>,
    work: OutcomeFuture,
    own_outcome: Option<oneshot::Receiver<OutcomeFuture>>,
) -> FetchOutcome {
    let shared = shared.run(work).map(|outcome| outcome.unwrap_or_else(FetchOutcome::Failed)).boxed();
    let Some(own_outcome) = own_outcome else { return shared.await };
    let outcome = match select(own_outcome, shared).await {
        Either::Left((own, shared)) => own.unwrap_or(shared),
        // The work can run within `shared`, and then sends both outcomes in the same poll.
        Either::Right((outcome, mut own)) => own.try_recv().unwrap_or_else(|_| ready(outcome).boxed()),
    };
    outcome.await
}

impl AttemptRunner {
    fn new(starter: Arc<AttemptStarter>, first_job: Job, shared: Arc<SharedAttempts>) -> Self {
        let mut attempts = Attempts::default();
        attempts.begin(0);
        let request = &first_job.request;
        let is_unclaimed = request.prefetch.is_some()
            && request.sources.first().is_some_and(|mirror| starter.mirror_order.may_be_scanning(mirror, request));
        Self {
            starter,
            first_job,
            shared,
            attempts,
            began_at: Instant::now(),
            next_id: 0,
            running: Vec::new(),
            waiters: Vec::new(),
            is_unclaimed,
        }
    }

    async fn run(mut self) -> FetchOutcome {
        self.start(self.first_job.clone(), self.first_job.request.requester.to_unadmitted());
        loop {
            self.decide();
            let has_joiners = self.waiters.iter().any(|waiter| waiter.standing == Standing::Joined);
            let next_outcome = poll_fn(|cx| {
                let mut polls = self.running.iter_mut().map(|attempt| attempt.outcome.poll_unpin(cx)).enumerate();
                polls
                    .find(|(_, poll)| poll.is_ready())
                    .map_or(Poll::Pending, |(index, poll)| poll.map(|it| (index, it)))
            });
            let (index, outcome) = tokio::select! {
                biased;
                ended = next_outcome => ended,
                () = self.shared.has_arrivals.notified() => continue,
                () = sleep(DECISION_INTERVAL), if has_joiners => continue,
            };

            let ended = self.running.remove(index);
            self.update_waiters();
            let has_digest = self.first_job.request.needed.expected.digest().is_some();
            let is_missing_at_one_server = has_digest && outcome.is_not_found() && !self.running.is_empty();
            if !is_missing_at_one_server && !outcome.is_error_of_one_request() {
                return self.finish(&ended, index, outcome);
            }
            let takes_error = |waiter: &mut Waiter| {
                let client = waiter.requester.id();
                let verdict = if is_missing_at_one_server && index > 0 {
                    self.attempts.verdict_on_missing_file(client, ended.id)
                } else {
                    self.attempts.verdict(client, ended.id, true)
                };
                verdict == AttemptVerdict::Take
            };
            let failed: Vec<_> = self.waiters.extract_if(.., takes_error).collect();
            self.attempts.end(ended.id, true);
            if let Some(other) = self.running.first() {
                ended.client.join_as_client(&other.requester, Standing::Tried);
            }
            self.decide();
            if self.running.is_empty() {
                return outcome;
            }
            for waiter in failed {
                let _ = waiter.own_outcome.send(ready(outcome.clone()).boxed());
            }
        }
    }

    fn update_waiters(&mut self) {
        let arrivals = std::mem::take(&mut *self.shared.arrivals.lock());
        let prefetch = &self.first_job.request.requester;
        for mut waiter in arrivals {
            if self.is_unclaimed && waiter.describe().is_some_and(|it| it.standing == Standing::Joined) {
                self.is_unclaimed = false;
                // A silent prefetch may have been lost, so the client keeps its right to a request of its own.
                if !prefetch.is_silent() {
                    waiter.standing = Standing::Requesting;
                    waiter.requester.join_as_client(prefetch, waiter.standing);
                }
            }
            self.waiters.push(waiter);
        }
        self.waiters.retain(|waiter| !waiter.own_outcome.is_closed());
    }

    /// Lists the requests that can cause an attempt. The peers behind a follower ask upstream at the same time as that
    /// follower does, so they would otherwise cause two requests each.
    fn clients(&self) -> Vec<WaitingClient> {
        let follows_relay =
            || self.shared.sources().and_then(|it| it.chain()).is_some_and(|it| it.predecessor().is_some());
        let counts =
            |waiter: &&Waiter| waiter.standing == Standing::Requesting || waiter.job.is_some() || !follows_relay();
        self.waiters.iter().filter(counts).filter_map(Waiter::describe).collect()
    }

    fn decide(&mut self) {
        self.update_waiters();
        let clients = self.clients();
        let is_silent = self.running.iter().all(|attempt| attempt.requester.is_silent());
        let progress = Progress { is_silent, ..Progress::default() };
        let now = imirror_protocol::Instant::default() + self.began_at.elapsed();
        let decision = self.attempts.decide(now, &clients, progress, self.next_id);
        if let Some(AttemptDecision::Start { client, replaces }) = decision
            && let Some(waiter) = self.waiters.iter().find(|waiter| waiter.requester.id() == client)
        {
            let job = waiter.job.clone().unwrap_or_else(|| self.first_job.clone());
            self.running.retain(|attempt| Some(attempt.id) != replaces);
            self.start(job, waiter.requester.clone());
        }

        // The download that an attempt starts learns from its requester which clients can still cause another.
        for attempt in self.running.iter().filter(|attempt| attempt.id > 0) {
            for waiter in &self.waiters {
                let standing = match self.attempts.attempt_of(waiter.requester.id()) {
                    Some(id) if id == attempt.id => Standing::Requesting,
                    Some(_) => Standing::Tried,
                    None => Standing::Joined,
                };
                waiter.requester.join_as_client(&attempt.requester, standing);
            }
        }
    }

    fn start(&mut self, Job { request, work }: Job, client: UnadmittedRequester) {
        let mut request = FetchRequest { attempts: Some(self.shared.clone()), ..(*request).clone() };
        let mut presence = None;
        if !self.running.is_empty() {
            let telemetry = &self.starter.telemetry;
            telemetry.record_second_attempt(request.url.as_str(), "a client has joined a silent request");
            request.requester = request.requester.to_second_attempt();
            presence = Some(request.requester.presence());
        }
        let requester = request.requester.clone();
        let outcome = work(request).inspect(|_| drop(presence)).boxed();
        self.running.push(RunningAttempt { id: self.next_id, client, requester, outcome });
        self.next_id += 1;
    }

    /// Ends the shared fetch with the `outcome` of `winner`, which had this `index` among the running attempts. An older
    /// attempt continues for its own clients alone. So does a younger one if the outcome cannot be shared.
    fn finish(mut self, winner: &RunningAttempt, index: usize, outcome: FetchOutcome) -> FetchOutcome {
        let request = &self.first_job.request;
        let Some(other) = self.running.pop() else { return outcome };
        if index == 0 {
            other.client.join_as_client(&winner.requester, Standing::Tried);
            let is_its_client = |waiter: &Waiter| waiter.job.is_some() && waiter.requester.id() == other.client.id();
            if matches!(outcome, FetchOutcome::Unshared(..))
                && let Some(waiter) = self.waiters.into_iter().find(is_its_client)
            {
                let _ = waiter.own_outcome.send(other.outcome);
            }
            return outcome;
        }

        self.starter.telemetry.record_second_attempt_win(request.url.as_str());
        // Other nodes must no longer be sent to the older attempt.
        self.starter.downloads.withdraw_announcement(&request.key);
        if let Some(sources) = self.shared.sources() {
            drop((sources.take_lease(), sources.take_chain()));
        }

        let own_outcome = select(other.outcome, wait_until_verified(outcome.clone()).boxed());
        let own_outcome = own_outcome.map(|first| first.factor_first().0).boxed().shared();
        for waiter in self.waiters {
            if let AttemptVerdict::WaitFor(_) = self.attempts.verdict(waiter.requester.id(), winner.id, false) {
                let _ = waiter.own_outcome.send(own_outcome.clone().boxed());
            }
        }
        outcome
    }
}

/// Returns `outcome` once it is a complete file that has matched its digest. Never returns otherwise.
async fn wait_until_verified(outcome: FetchOutcome) -> FetchOutcome {
    if let FetchOutcome::Downloading(download) = &outcome
        && download.object_metadata().digest.is_some()
        && download.wait_until_stored().await.is_some()
    {
        return outcome;
    }
    pending().await
}
