//! The one loop that receives a file. It carries out the actions of a [`Scheduler`], reports the results, and hands each
//! new byte to its owner exactly once. It checks that all responses have the same version of the file, but chooses no
//! source. [`imirror_protocol::download`] has those rules.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream, StreamExt};
use imirror_base::fault::{Cause, ErrorSource, Fault, RetryPolicy};
use imirror_content::rules::resume;
use imirror_protocol::Key;
use imirror_protocol::download::{
    Action, Circumstances, DownloadKind, DownloadProperties, Event, Failure, Identity, MirrorFailure, MirrorRole,
    Purpose, Restart, Scheduler, SiteRequest, Source, SourceSearch, TransferId,
};
use imirror_upstream::Requester;
use tokio::time::{Instant, Sleep, sleep_until};

use super::connect::{OpenResponse, RangeSource, VersionCheck};
use super::rates::origin_key;
use super::sources::{Mirror, SiteResponse};
use super::transfer::{BodyEvent, Chunk, Transfer, TransferOptions};
use super::{Download, DownloadSource, Sources};

/// What a [`Receiver`] hands to its owner.
pub(super) enum Delivery {
    /// A source has begun to respond, or repeats bytes. They are compared with the file, so all earlier ones must be written.
    Opened,
    /// The next bytes of the file.
    Chunk(Chunk),
    /// A relay has reported that its bytes are wrong. The owner must call [`Receiver::start_over`] or
    /// [`Receiver::record_failure`].
    Retracted(TransferId, Fault),
    /// All bytes have been delivered, and the file has this length.
    Complete(u64),
}

/// Receives the missing bytes of a download or of an uncached stream.
pub(super) struct Receiver {
    download: Arc<Download>,
    sources: Arc<Sources>,
    is_stream: bool,
    scheduler: Scheduler,
    /// The mirrors by their index in the scheduler.
    mirrors: Vec<Mirror>,
    jobs: VecDeque<(Job, BoxStream<'static, Report>)>,
    /// A chunk that can be compared once the owner has written its buffer.
    repeated_chunk: Option<(TransferId, Chunk)>,
    options: TransferOptions,
    /// The running second attempts that have not delivered a new byte yet.
    undecided_attempts: Vec<TransferId>,
    /// See [`VersionCheck::relies_on_digest`].
    relies_on_digest: bool,
    /// The file's length, once it is known.
    length: Option<u64>,
    timer: Pin<Box<Sleep>>,
    /// When the owner got the last delivery, until it waits for the next.
    delivered_at: Option<Instant>,
    /// The error to report if the scheduler gives up.
    pub(super) last_fault: Option<Fault>,
}

/// The origin of a stream of events: a transfer, the tracker, or else the coordinator.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Job {
    Transfer(TransferId, Purpose),
    Tracker,
    Other,
}

enum Report {
    Response(OpenResponse),
    Body(BodyEvent),
    Site(Option<SiteResponse>),
}

impl Receiver {
    /// Creates the receiver for the file of `download`, which has begun with `response`.
    pub(super) fn for_file(download: &Arc<Download>, response: OpenResponse) -> Self {
        let partial = &download.partial;
        let sources = download.sources.clone();
        let missing = partial.received_len()..partial.total_length().unwrap_or(u64::MAX);
        let kind = if download.destination.is_replica() { DownloadKind::Replica } else { DownloadKind::Shared };
        let search = sources.continued_search(Key(download.cache_key().0));
        let source = response.supplier.peer.map_or(Source::Mirror(0), Source::Peer);
        let scheduler = Scheduler::new(properties(download, kind), search, Some(source), missing);
        let mut receiver = Self::new(download, sources.clone(), scheduler, partial.total_length(), false);
        // A replica begins with a response that has only the hashes.
        if kind != DownloadKind::Replica || matches!(response.body, DownloadSource::Upstream(_)) {
            receiver.adopt(response);
        }
        receiver.listen_to_tracker();
        receiver
    }

    /// Creates the receiver for one client, which gets the content of `download` from offset `from` on.
    pub(super) fn for_stream(
        download: &Arc<Download>,
        sources: Sources,
        from: u64,
        response: Option<OpenResponse>,
    ) -> Self {
        let search = SourceSearch::among_holders(Key(download.cache_key().0));
        let total = download.trusted_total_len();
        let source = match &response {
            Some(response) => Some(response.supplier.peer.map_or(Source::Mirror(0), Source::Peer)),
            // Gossip may not have reported the copy of the download's own source yet.
            None if sources.may_use_peers() => download.source_peer().map(Source::Peer),
            None => None,
        };
        let scheduler =
            Scheduler::new(properties(download, DownloadKind::Stream), search, source, from..total.unwrap_or(u64::MAX));
        let mut receiver = Self::new(download, Arc::new(sources), scheduler, total, true);
        if let Some(response) = response {
            receiver.options.counts_bytes = response.supplier.peer.is_some();
            receiver.adopt(response);
        }
        receiver
    }

    fn new(
        download: &Arc<Download>,
        sources: Arc<Sources>,
        scheduler: Scheduler,
        total: Option<u64>,
        is_stream: bool,
    ) -> Self {
        let measures_uplink = !is_stream && download.options.throttle.is_none();
        let mut receiver = Self {
            download: download.clone(),
            sources: sources.clone(),
            is_stream,
            scheduler,
            mirrors: Vec::new(),
            jobs: VecDeque::new(),
            repeated_chunk: None,
            undecided_attempts: Vec::new(),
            options: TransferOptions { total, counts_bytes: true, measures_uplink },
            relies_on_digest: true,
            length: total,
            timer: Box::pin(sleep_until(Instant::now())),
            delivered_at: None,
            last_fault: None,
        };
        sources.mirrors_with_roles().for_each(|mirror| receiver.add_mirror(mirror));
        receiver
    }

    fn adopt(&mut self, response: OpenResponse) {
        let body = self.download.kind_of_body(&response.body);
        let is_throttled = self.download.is_throttled();
        if let Some(id) = self.download.engine.rates.update(|_, now| self.scheduler.adopt(now, body, is_throttled)) {
            self.read_body(id, Purpose::Front, response);
        }
    }

    /// Waits for the next delivery. The future can be dropped at any time without losing a byte.
    ///
    /// # Errors
    /// Fails with the last error of a source once the scheduler has given up, or if the file cannot be read.
    pub(super) async fn next(&mut self) -> Result<Delivery, Fault> {
        if let Some(delivered_at) = self.delivered_at.take() {
            self.scheduler.record_own_delay(delivered_at.elapsed());
        }
        loop {
            if let (None, Some(length)) = (self.scheduler.front(), self.length) {
                self.stop();
                return Ok(Delivery::Complete(length));
            }
            while self.deadline() <= Instant::now() {
                self.poll_scheduler()?;
            }
            let delivery = if let Some((id, chunk)) = self.repeated_chunk.take() {
                self.take_new_bytes(id, chunk)?.map(Delivery::Chunk)
            } else {
                let Some((job, report)) = poll_fn(|cx| self.poll_jobs(cx)).await else { continue };
                self.handle_report(job, report)?
            };
            self.drop_ended_transfers();
            if let Some(delivery) = delivery {
                self.delivered_at = Some(Instant::now());
                return Ok(delivery);
            }
        }
    }

    /// Records that nobody will check the digest, so that the validators must identify the version.
    pub(super) fn disregard_digest(&mut self) {
        self.relies_on_digest = false;
        self.scheduler.disregard_digest();
    }

    /// Closes all responses. A later call of [`Self::next`] requests the rest again.
    pub(super) fn stop(&mut self) {
        self.download.engine.rates.update(|comparison, now| self.scheduler.stop(now, comparison));
        self.drop_ended_transfers();
    }

    /// See [`Scheduler::start_over`].
    pub(super) fn start_over(&mut self, reason: Restart) -> bool {
        self.stop();
        self.length = self.options.total;
        self.download
            .engine
            .rates
            .update(|comparison, now| self.scheduler.start_over(now, reason, self.length, comparison))
    }

    /// Ends a transfer with `fault`.
    pub(super) fn record_failure(&mut self, id: TransferId, fault: Fault) {
        let url = &self.download.object_metadata().url;
        let failure = classify(&fault);
        if self.scheduler.first_new_offset(id).is_some() {
            tracing::info!(%url, %fault, "an upstream host or a peer failed during a download");
            // A mirror's error explains more than the failure of a peer that was tried instead.
            if fault.error_source != ErrorSource::Peer || self.last_fault.is_none() {
                self.last_fault = Some(fault);
            }
        } else {
            tracing::debug!(%url, %fault, "an alternative source failed");
        }
        self.report(Event::Failed(id, failure));
    }

    /// Returns whether `chunk` has come from the source that supplies the first missing byte.
    pub(super) fn is_from_current_source(&self, chunk: &Chunk) -> bool {
        match self.scheduler.source() {
            Some(Source::Mirror(index)) => self.mirrors.get(index).map(|it| &it.url) == chunk.supplier.mirror.as_ref(),
            Some(Source::Peer(peer)) => chunk.supplier.peer == Some(peer),
            None => false,
        }
    }

    fn deadline(&self) -> Instant {
        self.download.engine.rates.to_runtime_time(self.scheduler.deadline())
    }

    /// Polls the transfers and other jobs round-robin. Returns the first event, or `None` at the scheduler's deadline.
    fn poll_jobs(&mut self, cx: &mut Context<'_>) -> Poll<Option<(Job, Report)>> {
        for _ in 0..self.jobs.len() {
            let Some((job, mut reports)) = self.jobs.pop_front() else { break };
            match reports.poll_next_unpin(cx) {
                Poll::Ready(None) => {}
                Poll::Pending => self.jobs.push_back((job, reports)),
                Poll::Ready(Some(report)) => {
                    self.jobs.push_back((job, reports));
                    return Poll::Ready(Some((job, report)));
                }
            }
        }
        let deadline = self.deadline();
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx).map(|()| None)
    }

    fn poll_scheduler(&mut self) -> Result<(), Fault> {
        if !self.is_stream {
            self.add_later_mirrors();
        }
        let download = &self.download;
        let chain = self.sources.chain();
        let alias = self.is_stream.then(|| download.object_metadata().url.key_hash());
        let circumstances = Circumstances {
            holders: self.sources.holders(&download.engine.site, download.cache_key(), alias),
            lease: self.sources.held_lease(),
            invitation: chain.as_ref().and_then(|chain| chain.take_invitation()),
            has_turn_to_compare: chain.as_ref().is_some_and(|chain| chain.has_turn_to_compare()),
            is_relayed_from_own_mirror: download.is_relayed_from_own_mirror(),
            has_readers: download.has_readers(),
            is_awaited: download.is_awaited(),
            clients: if self.is_stream { Vec::new() } else { download.options.requester.waiting_clients() },
            is_queued: download.options.requester.is_queued(),
            is_throttled: download.is_throttled(),
        };
        let actions =
            download.engine.rates.update(|comparison, now| self.scheduler.poll(now, &circumstances, comparison));
        if !self.is_stream {
            let preferable = self.scheduler.mirrors_to_leave_for().filter_map(|index| self.mirrors.get(index));
            download.set_preferable_mirrors(preferable.map(|mirror| mirror.url.clone()).collect());
        }
        self.drop_ended_transfers();
        for action in actions {
            match action {
                Action::Open { transfer, source, range, purpose } => self.open(transfer, source, range, purpose),
                Action::Site(request) => self.ask_site(request),
                Action::Fail => return Err(self.last_fault.clone().unwrap_or_else(|| self.ended_early())),
            }
        }
        if let Some(chain) = chain
            && let Some(source) = self.scheduler.source()
        {
            chain.set_source(source.peer());
        }
        Ok(())
    }

    fn open(&mut self, id: TransferId, source: Source, range: Range<u64>, purpose: Purpose) {
        let download = self.download.clone();
        let url = &download.object_metadata().url;
        let from = range.start;
        let source = match source {
            Source::Peer(peer) => {
                let name = download.engine.site.node_display_name(peer);
                tracing::debug!(%url, from, ?purpose, peer = %name, "requesting a range from a peer");
                RangeSource::Peer(peer, self.sources.key_at_peer(peer, download.cache_key()))
            }
            Source::Mirror(index) => {
                let can_resume = !self.is_stream
                    || resume::can_resume_without_comparing(download.content_version(), from, index == 0);
                if !can_resume {
                    return self.report(Event::Failed(id, Failure::INTERRUPTED));
                }
                let Some(mirror) = self.mirrors.get(index) else {
                    return self.report(Event::Failed(id, Failure::INTERRUPTED));
                };
                match purpose {
                    Purpose::Front | Purpose::Replacement => {
                        tracing::info!(%url, from, ?purpose, source = %mirror.url, "resuming a download");
                    }
                    _ => tracing::debug!(%url, from, ?purpose, source = %mirror.url, "requesting a range"),
                }
                let mirror = mirror.clone();
                if self.scheduler.is_second_attempt(id) {
                    self.record_second_attempt(id, &mirror);
                }
                RangeSource::Mirror(mirror, self.requester_for(id, purpose))
            }
        };

        let check = VersionCheck {
            total: self.options.total,
            relies_on_digest: self.relies_on_digest,
            is_challenger: self.scheduler.is_challenger(id),
        };
        let request = async move {
            let report = download.open_range(&source, range, purpose, check).await.map(Report::Response);
            report.unwrap_or_else(|fault| Report::Body(BodyEvent::Failed(fault)))
        };
        self.add_job(Job::Transfer(id, purpose), request.into_stream());
    }

    fn requester_for(&self, id: TransferId, purpose: Purpose) -> Requester {
        let requester = &self.download.options.requester;
        if purpose == Purpose::Trial {
            requester.to_extra_work()
        } else if self.scheduler.is_second_attempt(id) && self.download.is_awaited() {
            requester.to_second_attempt()
        } else {
            requester.clone()
        }
    }

    fn record_second_attempt(&mut self, id: TransferId, mirror: &Mirror) {
        self.undecided_attempts.retain(|id| self.scheduler.is_running(*id));
        self.undecided_attempts.push(id);
        let reason = if self.scheduler.is_challenger(id) {
            "a client has joined a silent or slow download"
        } else {
            "the download is silent"
        };
        self.download.engine.telemetry.record_second_attempt(mirror.url.as_str(), reason);
    }

    fn record_win_if_second_attempt(&mut self, id: TransferId) {
        if let Some(index) = self.undecided_attempts.iter().position(|attempt| *attempt == id) {
            self.undecided_attempts.swap_remove(index);
            self.download.engine.telemetry.record_second_attempt_win(self.download.object_metadata().url.as_str());
        }
    }

    fn ask_site(&mut self, request: SiteRequest) {
        if matches!(request, SiteRequest::AwaitAssignment { .. } | SiteRequest::AbandonPeers) {
            self.jobs.retain(|(job, _)| *job != Job::Tracker);
        }
        let download = self.download.clone();
        let sources = self.sources.clone();
        let mut response =
            async move { sources.carry_out(&download.engine.site, download.cache_key(), request).await }.boxed();
        // The next poll of the scheduler must see the effect of a request that has no response.
        match response.as_mut().now_or_never() {
            Some(response) => self.handle_site_response(response),
            None => self.add_job(Job::Other, response.map(Report::Site).into_stream()),
        }
    }

    fn listen_to_tracker(&mut self) {
        if self.sources.chain().is_some() {
            let sources = self.sources.clone();
            let assigned =
                async move { Report::Site(Some(SiteResponse::Assigned(sources.wait_for_reassignment().await))) };
            self.add_job(Job::Tracker, assigned.into_stream());
        }
    }

    fn handle_site_response(&mut self, response: Option<SiteResponse>) {
        match response {
            Some(SiteResponse::Assigned(assignment)) => {
                self.report(Event::Assigned(assignment));
                self.listen_to_tracker();
            }
            Some(SiteResponse::Lease(source, _)) => self.report(Event::LeaseResponse(source.map(|(peer, _)| peer))),
            None => {}
        }
    }

    fn handle_report(&mut self, job: Job, report: Report) -> Result<Option<Delivery>, Fault> {
        match (report, job) {
            (Report::Body(event), Job::Transfer(id, purpose)) => return self.handle_body_event(id, purpose, event),
            (Report::Response(response), Job::Transfer(id, purpose)) => {
                self.report(Event::Opened(id, response.position.at, self.download.kind_of_body(&response.body)));
                let supplies = self.scheduler.first_new_offset(id).is_some();
                if supplies {
                    self.download.record_hashes(&response.supplier);
                }
                self.read_body(id, purpose, response);
                return Ok(supplies.then_some(Delivery::Opened));
            }
            (Report::Body(_) | Report::Response(_), _) => {}
            (Report::Site(response), _) => self.handle_site_response(response),
        }
        Ok(None)
    }

    fn handle_body_event(
        &mut self,
        id: TransferId,
        purpose: Purpose,
        event: BodyEvent,
    ) -> Result<Option<Delivery>, Fault> {
        match event {
            BodyEvent::Chunk(chunk) if self.repeats_unwritten_bytes(id, &chunk) => {
                self.repeated_chunk = Some((id, chunk));
                return Ok(Some(Delivery::Opened));
            }
            BodyEvent::Chunk(chunk) => return Ok(self.take_new_bytes(id, chunk)?.map(Delivery::Chunk)),
            BodyEvent::Silent => self.report(Event::Silent(id)),
            BodyEvent::Ended(length) => {
                self.report(Event::Ended { transfer: id, is_end_of_file: length.is_some() });
                if self.scheduler.front().is_none() {
                    self.length = self.length.or(length);
                }
            }
            BodyEvent::Failed(fault) if !self.is_stream && matches!(fault.cause, Cause::Changed { .. }) => {
                match (fault.error_source, purpose) {
                    (ErrorSource::Peer, Purpose::Trial) => self.record_failure(id, fault),
                    (ErrorSource::Peer, _) => return Ok(Some(Delivery::Retracted(id, fault))),
                    // The client's own mirror contradicts a length that only an untrusted peer has stated.
                    _ if !self.download.has_reliable_length && self.is_at_own_mirror(id) => return Err(fault),
                    _ => self.record_failure(id, fault),
                }
            }
            BodyEvent::Failed(fault) => self.record_failure(id, fault),
        }
        Ok(None)
    }

    fn is_at_own_mirror(&self, id: TransferId) -> bool {
        let Some(Source::Mirror(index)) = self.scheduler.source_of(id) else { return false };
        self.mirrors.get(index).is_some_and(|mirror| mirror.role == MirrorRole::Own)
    }

    /// Returns whether `chunk` repeats bytes that its rival has delivered, and that the owner still has in its buffer.
    fn repeats_unwritten_bytes(&self, id: TransferId, chunk: &Chunk) -> bool {
        let end = self.scheduler.first_new_offset(id).unwrap_or(0).min(chunk.at + chunk.bytes.len() as u64);
        !self.is_stream && end > chunk.at && self.download.partial.received_len() < end
    }

    /// Returns the new part of `chunk`. A transfer whose repeated bytes differ from the file has another version.
    fn take_new_bytes(&mut self, id: TransferId, chunk: Chunk) -> Result<Option<Chunk>, Fault> {
        let Chunk { at, bytes, supplier } = chunk;
        let index_of = |offset: u64| usize::try_from(offset.saturating_sub(at)).unwrap_or(usize::MAX).min(bytes.len());
        let repeated = if self.is_stream { 0 } else { self.scheduler.first_new_offset(id).map_or(0, index_of) };
        if repeated > 0 && self.download.partial.read_bytes(at..at + repeated as u64)? != bytes[..repeated] {
            self.record_failure(id, Fault::new(Cause::Changed { host: (*supplier.host).into() }));
            return Ok(None);
        }
        let rates = &self.download.engine.rates;
        let count = bytes.len() as u64;
        let new = rates.update(|comparison, now| self.scheduler.record_bytes(now, id, count, comparison));
        let Some(new) = new.filter(|new| !new.is_empty()) else { return Ok(None) };
        self.last_fault = None;
        self.record_win_if_second_attempt(id);
        if supplier.peer.is_none() {
            self.download.upstream_supplier.get_or_init(|| supplier.log_name.clone());
        }
        Ok(Some(Chunk { at: new.start, bytes: bytes.slice(index_of(new.start)..index_of(new.end)), supplier }))
    }

    fn read_body(&mut self, id: TransferId, purpose: Purpose, response: OpenResponse) {
        let transfer = Transfer::new(self.download.clone(), response, purpose, self.options);
        self.add_job(Job::Transfer(id, purpose), transfer.into_events().map(Report::Body));
    }

    /// Tells the scheduler about the mirrors that later clients have named since its last poll.
    fn add_later_mirrors(&mut self) {
        let known = self.mirrors.len() - self.sources.mirrors().len();
        let added: Vec<_> = self.download.later_mirrors.lock().named.iter().skip(known).cloned().collect();
        for url in added {
            self.add_mirror(Mirror { url, role: MirrorRole::OtherClients, sent_original_response: false });
        }
    }

    fn add_mirror(&mut self, mirror: Mirror) {
        self.scheduler.add_mirror(origin_key(&mirror.url), mirror.role);
        self.mirrors.push(mirror);
    }

    fn add_job(&mut self, job: Job, reports: impl Stream<Item = Report> + Send + 'static) {
        self.jobs.push_back((job, reports.boxed()));
    }

    fn report(&mut self, event: Event) {
        self.download.engine.rates.update(|comparison, now| self.scheduler.handle(now, event, comparison));
    }

    fn drop_ended_transfers(&mut self) {
        self.jobs.retain(|(job, _)| !matches!(job, Job::Transfer(id, _) if !self.scheduler.is_running(*id)));
    }

    pub(super) fn ended_early(&self) -> Fault {
        let host = (*self.download.source_host()).into();
        Fault::new(Cause::Truncated { host, detail: "the rest of the file did not arrive".into() })
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.stop();
    }
}

fn properties(download: &Download, kind: DownloadKind) -> DownloadProperties {
    let version = download.content_version();
    let identity = if download.object_metadata().has_byte_exact_digest() {
        Identity::Digest
    } else if version.digest.is_some() || resume::strong_validator(version.headers).is_some() {
        Identity::Validator
    } else {
        Identity::Unknown
    };
    DownloadProperties {
        kind,
        identity,
        listed_size: download.options.listed_size,
        trusts_peers: download.engine.trusts_peers,
        is_behind_proxy: download.first_mirror().is_some_and(|url| download.engine.routes.uses_parent_proxy(url)),
    }
}

fn classify(fault: &Fault) -> Failure {
    let kind = match fault.cause {
        Cause::Changed { .. } | Cause::WrongDigest { .. } => MirrorFailure::OtherVersion,
        Cause::Status { status: ..500, .. } => MirrorFailure::Refused,
        Cause::Status { .. } => MirrorFailure::BadResponse,
        _ if fault.retry == RetryPolicy::Never => MirrorFailure::Permanent,
        Cause::Truncated { .. } | Cause::Malformed { .. } => MirrorFailure::BadResponse,
        _ => MirrorFailure::NoResponse,
    };
    Failure {
        kind,
        needs_other_mirror: fault.retry == RetryPolicy::OtherSource,
        is_outage: fault.is_upstream_unreachable(),
    }
}
