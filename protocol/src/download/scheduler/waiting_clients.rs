//! The second attempts for clients whose download depends on somebody else's source: a relay, or another client's mirror.
//!
//! A relay pauses whenever its source does, and the head of its chain then makes the second attempt. A follower therefore
//! waits much longer, unless the tracker has given it the turn to try its own mirror.
//!
//! On a very slow uplink, a relay can seem to have stalled, so workstations without a server download the file
//! separately.

use core::time::Duration;

use super::Scheduler;
use crate::comparison::SourceComparison;
use crate::download::{Circumstances, DownloadKind, Identity, Purpose, Source, timeouts};
use crate::time::Instant;

impl Scheduler {
    /// Returns the indexes of the later clients' mirrors whose clients should leave the download for a stream of their own,
    /// because the download is silent or much slower. The result holds until the next poll.
    pub fn mirrors_to_leave_for(&self) -> impl Iterator<Item = usize> {
        (self.usable_mirror_count()..self.mirrors.len()).filter(|index| {
            let mirror = Source::Mirror(*index);
            // A second attempt at the same server serves all clients with one copy.
            let is_asked =
                self.at_front().any(|it| it.is_second_attempt && self.id_of(it.source) == self.id_of(mirror));
            !is_asked && (self.is_stalled || self.faster_mirrors.contains(&mirror))
        })
    }

    /// Turns to the clients' own mirrors if the front has not advanced for too long.
    pub(super) fn help_waiting_clients(
        &mut self,
        now: Instant,
        circumstances: &Circumstances,
        comparison: &mut SourceComparison,
    ) {
        if circumstances.is_queued {
            self.advanced_at = None;
        }
        let silence = now.since(*self.advanced_at.get_or_insert(now));
        let has_clients = self.properties.kind == DownloadKind::Shared && circumstances.is_awaited;
        self.is_stalled =
            has_clients && self.properties.identity == Identity::Digest && silence >= self.silence_limit(circumstances);

        if self.is_stalled
            && matches!(self.source, Some(Source::Peer(_)))
            && self.transfers.iter().all(|transfer| transfer.purpose != Purpose::Replacement)
            && let Some(mirror) = self.current_mirror().filter(|mirror| self.is_candidate(*mirror))
        {
            self.request_replacement_as_second_attempt(now, mirror, comparison);
        }
    }

    fn silence_limit(&self, circumstances: &Circumstances) -> Duration {
        let waits_for_site =
            matches!(self.source, Some(Source::Peer(_))) || self.awaits_assignment || self.awaits_lease;
        let has_turn = circumstances.has_turn_to_compare && self.search.predecessor().is_some();
        if waits_for_site && !has_turn { timeouts::WAITING_RELAY } else { timeouts::DEADLINE }
    }
}
