//! Looks for a better source while a transfer is running. [`imirror_protocol::comparison`] decides, and this module
//! sends the requests. A new source is opened before the current one is dropped, so a failed attempt costs no time.

use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::chains::LeaderSource;
use imirror_protocol::comparison::{
    DECISION_INTERVAL, Decision, RESPONSE_TIMEOUT_MAX, RESPONSE_TIMEOUT_MIN, Situation, SourceId, SourceOwner, Trial,
};
use imirror_protocol::{LeaseRequestDetails, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::Download;
use super::connect::{OpenResponse, Supplier};
use super::rates::mirror_id;
use super::sources::{Mirror, PeerCandidate, Source};
use crate::cluster::site::DownloadLeaseOutcome;
use crate::content::Url;
use crate::fault::{Cause, Fault};
use crate::upstream::Requester;

/// The number of peers with the whole file that a download compares with its source.
const COMPARED_HOLDERS_MAX: usize = 2;

impl Download {
    /// Returns a response for the rest of the file once a source has proved faster than `supplier`, or once the tracker
    /// has invited this node to lead.
    ///
    /// # Errors
    /// Fails if upstream contradicts a length that only an untrusted peer has stated.
    pub(super) async fn wait_for_better_source(&self, supplier: &Supplier) -> Result<OpenResponse, Fault> {
        if !self.object_metadata().has_byte_exact_digest() || supplier.is_assembled {
            return std::future::pending().await;
        }
        let mut refused = Vec::new();
        loop {
            self.update_meter(supplier);
            let invitation = self.sources.chain().and_then(|chain| chain.take_invitation());
            let better = match invitation {
                Some(LeaderSource::Peer(peer)) => Some(self.peer_source(peer)),
                Some(LeaderSource::Upstream) => self.sources.comparable_mirrors().first().map(mirror_source),
                None => {
                    let mut alternatives = self.alternatives_to(supplier);
                    alternatives.retain(|source| !refused.contains(&id_of(source)));
                    self.compare_with(alternatives, SourceOwner::ThisDownload).await?
                }
            };
            if let Some(source) = better {
                let (start, remaining) = (self.partial.end_of_received_data_at(0), self.remaining_bytes().unwrap_or(0));
                // A server that ignores ranges repeats the start of the file. That is worthwhile only early on, or to
                // get away from a peer that may trickle on purpose.
                let may_repeat =
                    invitation.is_none() && (start <= remaining / 4 || supplier.provenance.is_untrusted_peer());
                // Only a source that has proved faster is worth a long wait.
                let wait = if invitation.is_none() { RESPONSE_TIMEOUT_MAX } else { RESPONSE_TIMEOUT_MIN };
                let response = self.open_alternative(&source, u64::MAX, wait, &self.options.requester).await?;
                match response.filter(|response| response.position.at >= start || may_repeat) {
                    Some(response) => return Ok(response),
                    None => refused.push(id_of(&source)),
                }
            }
            sleep(DECISION_INTERVAL).await;
        }
    }

    /// Records that the download has left its source for `supplier`, which [`Self::wait_for_better_source`] has found.
    pub(super) async fn adopt_better_source(&self, supplier: &Supplier) {
        tracing::info!(url = %self.object_metadata().url, source = %supplier.host, "continuing a download from another source");
        self.sources.forget_tried_peers();
        self.record_request_to(supplier.mirror.as_ref());
        supplier.mirror.iter().for_each(|mirror| self.sources.prefer_mirror(mirror));
        let Some((chain, former)) = self.sources.chain().and_then(|it| it.predecessor().map(|peer| (it, peer))) else {
            return;
        };
        chain.report_took_lead();
        // Nodes outside the chain find the download by its lease, which the former leader gives up.
        let site = &self.engine.site;
        if supplier.peer.is_none_or(|peer| site.is_in_other_zone(peer))
            && let DownloadLeaseOutcome::Granted(lease) | DownloadLeaseOutcome::Routed(lease, _) =
                site.request_download_lease(&self.cache_key(), Some(former), LeaseRequestDetails::default()).await
        {
            self.sources.hold_lease(lease, supplier.peer.is_some());
        }
    }

    /// Compares a client's own mirrors (`urls`) with the download's source, and completes the download from one that is
    /// much faster. Returns true if such a mirror could not complete it, so that the client needs a transfer of its own.
    pub(super) async fn try_clients_mirrors(self: Arc<Self>, urls: Vec<Url>) -> bool {
        while self.ending.get().is_none() {
            let alternatives = urls.iter().map(mirror_source).collect();
            if let Ok(Some(Source::Upstream(faster))) = self.compare_with(alternatives, SourceOwner::OtherClient).await
            {
                return !self.complete_from_mirror(&faster.url).await;
            }
            sleep(DECISION_INTERVAL).await;
        }
        false
    }

    /// Measures the transfer from `supplier`, except while this node slows it down on purpose.
    pub(super) fn update_meter(&self, supplier: &Supplier) {
        let is_throttled = self.options.throttle.is_some() && !self.has_readers() || self.destination.is_replica();
        let is_measurable = self.object_metadata().has_byte_exact_digest() && !is_throttled && self.should_continue();
        let mut meter = self.meter.lock();
        match self.remaining_bytes().filter(|_| is_measurable && !supplier.is_assembled) {
            Some(bytes) if meter.is_none() => *meter = Some(self.engine.rates.start_meter(self.id_of(supplier), bytes)),
            Some(_) => {}
            None => *meter = None,
        }
    }

    fn remaining_bytes(&self) -> Option<u64> {
        let total = self.partial.total_length().or(self.options.listed_size)?;
        Some(total.saturating_sub(self.partial.received_byte_count()))
    }

    fn id_of(&self, supplier: &Supplier) -> SourceId {
        // The route through another zone was chosen for the whole zone, by the rates of the links.
        let is_own_choice = |peer| !self.sources.is_following() && !self.engine.site.is_in_other_zone(peer);
        match (&supplier.mirror, supplier.peer) {
            (Some(mirror), _) => mirror_id(mirror),
            (_, Some(peer)) if supplier.provenance.is_cached_copy() && is_own_choice(peer) => SourceId::Holder(peer),
            _ => SourceId::Relays,
        }
    }

    fn alternatives_to(&self, supplier: &Supplier) -> Vec<Source> {
        let compares_holders = match supplier.peer {
            // The tracker chooses among the peers for a follower, and a lone reader already reads from several holders.
            Some(_) => !self.sources.is_following() && self.has_peer_readers(),
            // A faster mirror may be the one that has sent wrong content.
            None if self.restart_count() > 0 => return Vec::new(),
            // An untrusted peer could spoil a response that is under way.
            None => self.engine.trusts_peers,
        };
        let holders = compares_holders.then(|| self.sources.untried_holders(&self.engine.site, self.cache_key()));
        let holders = holders.into_iter().flatten().take(COMPARED_HOLDERS_MAX).map(|it| self.peer_source(it.peer));
        holders.chain(self.sources.comparable_mirrors().iter().map(mirror_source)).collect()
    }

    fn peer_source(&self, peer: NodeId) -> Source {
        Source::Peer(PeerCandidate::new(peer, self.sources.key_at_peer(peer, self.cache_key())))
    }

    /// Runs the trials that are due, and returns the alternative to change to, if any. `owner` tells who has chosen the
    /// current source, unless that is a relay.
    async fn compare_with(&self, mut sources: Vec<Source>, owner: SourceOwner) -> Result<Option<Source>, Fault> {
        let alternatives = &sources.iter().map(id_of).collect::<Vec<_>>();
        loop {
            let current = self.meter.lock().as_ref().map(|meter| meter.source);
            let Some((current, remaining_bytes)) = current.zip(self.remaining_bytes()) else { return Ok(None) };
            let has_turn = || self.sources.chain().is_some_and(|chain| chain.has_turn_to_compare());
            let owner = if current == SourceId::Relays && !has_turn() { SourceOwner::OtherNode } else { owner };
            match self.engine.rates.decide(Situation { current, owner, alternatives, remaining_bytes }) {
                Decision::Stay => return Ok(None),
                Decision::Change(index) => return Ok(Some(sources.swap_remove(index))),
                Decision::Try(index, trial) => self.run_trial(trial, &sources[index], current).await?,
            }
        }
    }

    /// Times a short range from `source`. The bytes are discarded, so a source that is only tried cannot spoil the file.
    async fn run_trial(&self, trial: Trial, source: &Source, current: SourceId) -> Result<(), Fault> {
        let (rates, requested_at) = (&self.engine.rates, Instant::now());
        let (running, url) = (rates.start_trial(trial), &self.object_metadata().url);
        let response =
            self.open_alternative(source, trial.bytes, trial.response_timeout, &Requester::extra_work()).await?;
        let Some(mut response) = response else {
            tracing::debug!(%url, source = ?id_of(source), "a trial of another source got no usable response");
            running.fail();
            return Ok(());
        };
        let (responded_at, current_before, mut bytes) = (Instant::now(), rates.received_from(current), 0);
        let read = async {
            while bytes <= trial.bytes
                && let Ok(Some(chunk)) = response.body.next_chunk(Some(&self.engine.telemetry)).await
            {
                bytes += chunk.len() as u64;
            }
        };
        let _ = timeout(trial.time_limit, read).await;
        let time = trial.transfer_time(responded_at - requested_at, responded_at.elapsed());
        tracing::debug!(%url, source = ?id_of(source), bytes, ?time, "tried another source");
        running.finish((bytes, rates.received_from(current).saturating_sub(current_before)), time);
        Ok(())
    }

    /// Requests up to `bytes` from the first missing byte on. A server that ignores ranges starts at byte 0.
    async fn open_alternative(
        &self,
        source: &Source,
        bytes: u64,
        response_timeout: Duration,
        requester: &Requester,
    ) -> Result<Option<OpenResponse>, Fault> {
        let start = self.partial.end_of_received_data_at(0);
        let range = start..start.saturating_add(bytes);
        let opening = Box::pin(self.open_range_for(requester, source, &range, self.content_version()));
        match timeout(response_timeout, opening).await {
            Ok(Ok(response)) => Ok(Some(response)),
            Ok(Err(fault)) if !self.has_reliable_length && matches!(fault.cause, Cause::Changed { .. }) => Err(fault),
            _ => Ok(None),
        }
    }
}

fn mirror_source(url: &Url) -> Source {
    Source::Upstream(Mirror { url: url.clone(), sent_original_response: false })
}

fn id_of(source: &Source) -> SourceId {
    match source {
        Source::Peer(candidate) => SourceId::Holder(candidate.peer),
        Source::Upstream(mirror) => mirror_id(&mirror.url),
    }
}
