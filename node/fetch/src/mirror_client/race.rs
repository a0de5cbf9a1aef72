//! Decides when a fetch also asks the next mirror, and when it stops waiting for the others.
//!
//! A client waits for its own mirror as it would without a node. Once that mirror has responded, the others get only
//! until the deadline. A client of a repository's name has no mirror of its own, and waits for the whole search.

use std::time::Duration;

use http::StatusCode;
use imirror_base::fault::{Fault, is_temporary_failure};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_content::Url;
use imirror_protocol::download::timeouts::{DEADLINE, NEW_CONNECTION};
use imirror_telemetry::status::MirrorWeakness;
use imirror_upstream::{HostHealth, Timeouts};
use tokio::time::{Instant, sleep_until};

use crate::FetchRequest;
use crate::mirror_order::{MirrorOrder, no_response_fault};

const USUAL_TIMEOUT: Duration = Timeouts::PACKAGE_MANAGER_DEFAULTS.head;

/// What the requests for one file have shown about their mirrors so far.
pub(crate) struct MirrorRace<'a> {
    mirror_order: &'a MirrorOrder,
    host_health: &'a HostHealth,
    clock: &'a Clock,
    fetch: &'a FetchRequest,
    times_out_at: Instant,
    first: Option<&'a Url>,
    began_at: Timestamp,
    /// The mirrors without a result, in the order in which they are asked.
    pending: Vec<Url>,
    /// The mirrors that have responded with anything but a temporary failure.
    responded: Vec<&'a Url>,
    /// When the client stops waiting, once only optional mirrors are left.
    deadline: Option<Instant>,
}

impl<'a> MirrorRace<'a> {
    pub(crate) fn new(
        mirror_order: &'a MirrorOrder,
        host_health: &'a HostHealth,
        clock: &'a Clock,
        fetch: &'a FetchRequest,
        mirrors: &'a [Url],
    ) -> Self {
        Self {
            mirror_order,
            host_health,
            clock,
            fetch,
            times_out_at: Instant::now() + USUAL_TIMEOUT,
            first: mirrors.first(),
            began_at: clock.now(),
            pending: mirrors.to_vec(),
            responded: Vec::new(),
            deadline: None,
        }
    }

    /// Records the status from `mirror`, or `None` for a failure. A pending mirror that was asked before a responding one
    /// is silent. That must be recorded now, because its request is usually dropped before it times out.
    pub(crate) fn record_result(&mut self, mirror: &'a Url, status: Option<StatusCode>) {
        let Some(index) = self.pending.iter().position(|it| it == mirror) else { return };
        self.pending.remove(index);
        if status.is_some() {
            self.pending[..index].iter().for_each(|earlier| self.host_health.record_silence(earlier, self.began_at));
        }
        if status.is_some_and(|status| !is_temporary_failure(status)) {
            self.responded.push(mirror);
        }
    }

    /// Waits until a further mirror should be asked, although the earlier ones have not all responded.
    pub(crate) async fn wait_until_next_is_due(&self) {
        let requester = &self.fetch.requester;
        if self.deadline.is_some() {
            // One silent mirror must not use up the time of the next.
            return requester.wait_until_late(DEADLINE - NEW_CONNECTION).await;
        }
        let Some(first) = self.first.filter(|first| self.pending.contains(first)) else {
            return requester.wait_until_late(DEADLINE).await;
        };
        if self.fetch.deciding_mirror() != Some(first) && !self.mirror_order.may_be_scanning(first, self.fetch) {
            return requester.wait_until_late(self.fetch.head_start()).await;
        }

        loop {
            requester.wait_until_late(DEADLINE).await;
            if Instant::now() >= self.times_out_at || self.host_health.known_outage_error(first).is_some() {
                return;
            }
        }
    }

    /// Starts the deadline if the client needs none of the pending mirrors. Call this after each unusable result.
    pub(crate) async fn review_pending_mirrors(&mut self) {
        if self.deadline.is_some() || self.pending.is_empty() || self.awaits_own_mirror() {
            return;
        }

        let fetch = self.fetch;
        let has_result = fetch.own_mirror().or(fetch.sources.first()).is_some_and(|it| self.responded.contains(&it));
        let mut awaited: Vec<&Url> = self.pending.iter().collect();
        if has_result {
            awaited.retain(|mirror| !self.host_health.has_weakness(mirror, MirrorWeakness::Silent));
        }
        if awaited.is_empty() {
            self.deadline = Some(Instant::now());
            return;
        }

        // The client may have got its metadata from another mirror, and then needs files that its own still lacks.
        let needed = if has_result && fetch.own_mirror().is_some() {
            self.mirror_order.mirrors_of_served_metadata(fetch).await
        } else {
            fetch.sources.iter().collect()
        };
        if !awaited.iter().any(|mirror| needed.contains(mirror)) {
            self.deadline = Some(Instant::now() + DEADLINE);
        }
    }

    /// Waits until the pending mirrors are given up, and returns their number and a timeout error.
    pub(crate) async fn wait_until_given_up(&self) -> (usize, Fault) {
        // Requests wait as long as their clients do, so a silent mirror would otherwise hold back another's response.
        let has_response = !self.responded.is_empty() && !self.awaits_own_mirror();
        let Some(mirror) = self.pending.first() else { return std::future::pending().await };
        match self.deadline {
            Some(deadline) => sleep_until(deadline).await,
            None if has_response => self.fetch.requester.wait_until_late(USUAL_TIMEOUT).await,
            None => std::future::pending().await,
        }

        tracing::debug!(url = %self.fetch.url, %mirror, "no longer waiting for another mirror");
        let waited = self.clock.now().since(self.began_at);
        (self.pending.len(), no_response_fault(mirror, waited))
    }

    fn awaits_own_mirror(&self) -> bool {
        self.fetch.own_mirror().is_some_and(|own| self.pending.contains(own))
    }
}
