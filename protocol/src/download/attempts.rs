//! Decides when the clients that share a file from one mirror get a further request, and which request wins.
//!
//! An *attempt* is one request for the file, from the client's own URL. No further request is free: silence can be a
//! scanning proxy, a queue or a thin link, and the next connection can reach a busier or an older server. Each attempt
//! therefore stands for a request that a client would have sent without a node. Metrics call every further attempt a
//! *second attempt*.
//!
//! 1. The request that starts a download is the attempt of its client, so a lone client gets no other.
//! 2. A client without an open attempt gets one after its deadline: whenever the file is silent, and once if it is slow.
//!    It gets one at once if all attempts have failed. All clients without an open attempt share the new one.
//! 3. At most two attempts are open, and a third replaces the younger. The pauses between their starts grow.
//! 4. From its response on, the younger attempt wins by getting ahead by a part of the missing bytes, and loses when the
//!    older has advanced by that much. A first byte proves nothing, because a scanner sends single bytes while it works.
//!    A lead can be a mere burst, so the clients of a cancelled older attempt get a *rematch* if the winner is slow.
//!    The result of a rematch is final.
//! 5. A client whose own attempt is unanswered does not take the response to a later one. An error ends only its attempt.
//!    While an older one is open, the error counts only for the client whose URL was requested, as it would without a node.
//!    That client waits for the older attempt. If that is unanswered and nobody else waits, a last attempt replaces it.
//!    If the error is that a file with a digest is missing, that client gets it at once instead.
//!    While the first request hangs, the joined clients thus get their 404 one at a time.
//!
//! [`Attempts::decide`] applies these rules both before the response and within its body.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::timeouts::DEADLINE;
use crate::comparison::{rate_of, time_for};
use crate::time::Instant;

/// The longest pause between the starts of two attempts. It equals the timeout of apt and dnf.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A download is slow if it needs this much longer at its current rate. A shorter rest is not worth a race.
const SLOW_REMAINING_TIME: Duration = DEADLINE.saturating_mul(3);

/// The lead that decides a race is one part in this many of the missing bytes, up to [`LEAD_BYTES_MAX`]. On a thin link,
/// the loser wastes about that much.
const LEAD_DIVISOR: u64 = 64;
const LEAD_BYTES_MAX: u64 = 4 << 20;

/// Identifies an attempt. The caller chooses the numbers, and gives a later attempt a higher one.
pub type AttemptId = u64;

/// A client or a peer that waits for the file from this mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitingClient {
    /// A number that no other client of the file has.
    pub id: u64,
    /// What the client has got before it began to wait here.
    pub standing: Standing,
    /// Whether the client has waited for [`DEADLINE`].
    pub is_overdue: bool,
}

/// Whether a request has been sent for a client. The variants are in the order of what the client has cost the mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// The client has joined the request of another client, or one that the node has sent for itself.
    Joined,
    /// The client's attempt has lost.
    Tried,
    /// The oldest open attempt is the client's.
    Requesting,
}

/// How the file is arriving.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Whether all open attempts have been silent for [`DEADLINE`], outside the node's own queues.
    pub is_silent: bool,
    /// The offset of the first missing byte, or `None` before the file's first response.
    pub front: Option<u64>,
    /// The number of missing bytes, if that is known.
    pub remaining_bytes: Option<u64>,
    /// Whether the node limits the rate itself, so that a low rate says nothing about the connection.
    pub is_self_limited: bool,
}

/// What the caller of [`Attempts::decide`] must do. The attempts already count as started or cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptDecision {
    /// Send a further request on a new connection.
    Start {
        /// The client whose URL is requested.
        client: u64,
        /// The attempt to cancel first.
        replaces: Option<AttemptId>,
    },
    /// Cancel the attempt, which has lost its race.
    Cancel(AttemptId),
}

/// What the end of an attempt before the file's first byte means for one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptVerdict {
    /// The client gets the attempt's result.
    Take,
    /// The result is an error that does not concern the client, or an older attempt may still succeed.
    Wait,
    /// The client waits for this older attempt, which is its own. It takes only a complete and verified file instead.
    WaitFor(AttemptId),
}

/// The open attempts for one file at one mirror, and their clients.
#[derive(Debug, Default)]
pub struct Attempts {
    /// At most two attempts, oldest first.
    open: Vec<Attempt>,
    clients: BTreeMap<u64, ClientState>,
    starts_for_silence: Starts,
    starts_for_slowness: Starts,
    /// When the current measurement of the rate began, and the front at that time.
    sample: Option<(Instant, u64)>,
    is_slow: bool,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    id: AttemptId,
    /// The client whose URL was requested, unless the attempt has begun or resumed the download.
    client: Option<u64>,
    /// The offset of the response's next byte, or `None` before the response.
    position: Option<u64>,
    /// The front when the response began, and the lead in bytes that decides the race against the older attempt.
    race: Option<(u64, u64)>,
    /// Whether the attempt replaces one that a younger attempt has displaced.
    is_rematch: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientState {
    Joined,
    Sharing(AttemptId),
    /// The node has cancelled the client's attempt in favour of a younger one.
    Displaced,
    Tried,
    Failed,
}

/// Spaces attempts 6, 12, 24 and then 30 seconds apart, because each of them can make a gateway scan the file again.
#[derive(Debug, Default)]
struct Starts {
    pause: Duration,
    latest_at: Instant,
    /// Whether the latest attempt has failed. It then costs the mirror nothing more, so half of the pause is enough.
    has_failed: bool,
}

impl Starts {
    /// Records a start, unless it is too early for one.
    fn try_start(&mut self, now: Instant) -> bool {
        let pause = if self.has_failed { self.pause / 2 } else { self.pause };
        if now.since(self.latest_at) < pause {
            return false;
        }
        *self = Self { pause: (2 * self.pause.max(DEADLINE)).min(PAUSE_MAX), latest_at: now, has_failed: false };
        true
    }
}

impl Attempts {
    /// Records a request that [`Self::decide`] has not ordered, while no attempt is open. Such a request begins or resumes
    /// the download. A resumption counts for one client that has had an attempt before, as its own retry would.
    pub fn begin(&mut self, id: AttemptId) {
        self.open.push(Attempt { id, client: None, position: None, race: None, is_rematch: false });
        if let Some(state) = self.clients.values_mut().find(|state| **state != ClientState::Joined) {
            *state = ClientState::Sharing(id);
        }
        self.sample = None;
        self.is_slow = false;
    }

    /// Records that the response to an attempt has arrived up to `offset`.
    pub fn record_position(&mut self, id: AttemptId, offset: u64) {
        if let Some(attempt) = self.open.iter_mut().find(|attempt| attempt.id == id) {
            attempt.position = Some(offset);
        }
    }

    /// Records the end of an attempt. Does nothing if it is not open.
    pub fn end(&mut self, id: AttemptId, is_error: bool) {
        let Some(index) = self.open.iter().position(|attempt| attempt.id == id) else { return };
        let ended = self.open.remove(index);
        self.starts_for_silence.has_failed |= is_error && index > 0;
        for (client, state) in self.clients.iter_mut().filter(|(_, state)| **state == ClientState::Sharing(id)) {
            let has_failed = is_error && (index == 0 || ended.client == Some(*client));
            *state = if has_failed { ClientState::Failed } else { ClientState::Tried };
        }
    }

    /// Returns the open attempts, oldest first.
    pub fn open(&self) -> impl Iterator<Item = AttemptId> {
        self.open.iter().map(|attempt| attempt.id)
    }

    /// Returns the open attempt that `client` shares.
    pub fn attempt_of(&self, client: u64) -> Option<AttemptId> {
        if let ClientState::Sharing(id) = self.clients.get(&client)? { Some(*id) } else { None }
    }

    /// Returns what `client` does with the result of the attempt `id`. Call this before [`Self::end`].
    pub fn verdict(&self, client: u64, id: AttemptId, is_error: bool) -> AttemptVerdict {
        let has_older_attempt = self.open().any(|other| other < id);
        match (self.clients.get(&client), is_error) {
            (Some(&ClientState::Sharing(own)), false) if own < id => AttemptVerdict::WaitFor(own),
            (_, false) => AttemptVerdict::Take,
            (Some(&ClientState::Sharing(own)), true) if own == id && !has_older_attempt => AttemptVerdict::Take,
            (Some(ClientState::Failed), true) if !has_older_attempt => AttemptVerdict::Take,
            (_, true) => AttemptVerdict::Wait,
        }
    }

    /// Like [`Self::verdict`], if a server lacks a file that has a digest, while an older attempt is open. Another server
    /// behind the same name may have the file, so only the client whose URL was requested takes that result.
    pub fn verdict_on_missing_file(&self, client: u64, id: AttemptId) -> AttemptVerdict {
        let is_requester = self.open.iter().any(|attempt| attempt.id == id && attempt.client == Some(client));
        if is_requester { AttemptVerdict::Take } else { AttemptVerdict::Wait }
    }

    /// Returns the next decision, if one is due. A new attempt gets the number `next_id`. Call this several times a second
    /// while `clients` are waiting, and whenever bytes arrive while two attempts are open.
    pub fn decide(
        &mut self,
        now: Instant,
        clients: &[WaitingClient],
        progress: Progress,
        next_id: AttemptId,
    ) -> Option<AttemptDecision> {
        self.update_clients(clients);
        self.measure(now, progress);
        if let Some(loser) = self.loser_of_race(progress) {
            self.cancel_loser(loser);
            return Some(AttemptDecision::Cancel(loser));
        }

        let has_all_failed = self.open.is_empty();
        let is_abandoned = self.open.first().is_some_and(|oldest| oldest.position.is_none())
            && !self.clients.values().any(|it| matches!(it, ClientState::Sharing(_)));
        let needs_attempt = |client: &&WaitingClient| match self.clients.get(&client.id) {
            Some(ClientState::Joined | ClientState::Displaced) => {
                has_all_failed || client.is_overdue && (progress.is_silent || self.is_slow)
            }
            Some(ClientState::Tried) => has_all_failed || client.is_overdue && progress.is_silent,
            Some(ClientState::Failed) => is_abandoned && progress.is_silent,
            _ => false,
        };
        let client = clients.iter().find(needs_attempt)?.id;
        let starts = if progress.is_silent { &mut self.starts_for_silence } else { &mut self.starts_for_slowness };
        if !has_all_failed && !starts.try_start(now) {
            return None;
        }

        // An abandoned request may be why the mirror has refused the client. Without it, the next error is final.
        let was_refused = self.clients.get(&client) == Some(&ClientState::Failed);
        let replaces = self.open().nth(usize::from(!was_refused));
        if let Some(replaced) = replaces {
            self.end(replaced, false);
        }
        let is_rematch = self.clients.values().any(|it| *it == ClientState::Displaced);
        self.open.push(Attempt { id: next_id, client: Some(client), position: None, race: None, is_rematch });
        for state in self.clients.values_mut().filter(|it| !matches!(it, ClientState::Sharing(_) | ClientState::Failed))
        {
            *state = ClientState::Sharing(next_id);
        }
        self.clients.insert(client, ClientState::Sharing(next_id));
        Some(AttemptDecision::Start { client, replaces })
    }

    /// Ends the attempt that has lost its race.
    fn cancel_loser(&mut self, loser: AttemptId) {
        if self.open.last().is_some_and(|younger| younger.id != loser && !younger.is_rematch) {
            for state in self.clients.values_mut().filter(|it| **it == ClientState::Sharing(loser)) {
                *state = ClientState::Displaced;
            }
        }
        self.end(loser, false);
    }

    /// Adds the clients that have arrived, and forgets those that have left. Their attempts stay open.
    fn update_clients(&mut self, clients: &[WaitingClient]) {
        let state_of = |client: &WaitingClient| match (self.clients.get(&client.id), client.standing) {
            (None | Some(ClientState::Joined), Standing::Joined) => ClientState::Joined,
            (None | Some(ClientState::Joined), Standing::Tried) => ClientState::Tried,
            (None, Standing::Requesting) => self.open().next().map_or(ClientState::Tried, ClientState::Sharing),
            (Some(state), _) => *state,
        };
        self.clients = clients.iter().map(|client| (client.id, state_of(client))).collect();
    }

    /// Judges the rate once in each [`DEADLINE`].
    fn measure(&mut self, now: Instant, progress: Progress) {
        let has_response = self.open.iter().any(|attempt| attempt.position.is_some());
        let is_measurable = has_response && !progress.is_self_limited;
        let (Some(front), true) = (progress.front, is_measurable) else {
            self.sample = None;
            self.is_slow = false;
            return;
        };
        let (began_at, earlier_front) = *self.sample.get_or_insert((now, front));
        if now.since(began_at) >= DEADLINE {
            let rate = rate_of(front.saturating_sub(earlier_front), now.since(began_at));
            self.is_slow = progress.remaining_bytes.is_some_and(|bytes| time_for(bytes, rate) >= SLOW_REMAINING_TIME);
            self.sample = Some((now, front));
        }
    }

    fn loser_of_race(&mut self, progress: Progress) -> Option<AttemptId> {
        let [older, younger] = &mut self.open[..] else { return None };
        let position = younger.position?;
        let front = progress.front?;
        let lead = deciding_lead(progress.remaining_bytes.unwrap_or(front));
        let (start, lead) = *younger.race.get_or_insert((front, lead));

        let older_position = older.position.unwrap_or(start);
        if position >= older_position.saturating_add(lead) {
            // The rate so far was that of the loser.
            self.sample = None;
            self.is_slow = false;
            Some(older.id)
        } else {
            (older_position >= start.saturating_add(lead)).then_some(younger.id)
        }
    }
}

/// Returns the lead in bytes that decides a race for `remaining_bytes`.
fn deciding_lead(remaining_bytes: u64) -> u64 {
    (remaining_bytes / LEAD_DIVISOR).clamp(1, LEAD_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::AttemptDecision::{Cancel, Start};
    use super::*;

    const SILENT: Progress = Progress { is_silent: true, front: None, remaining_bytes: None, is_self_limited: false };

    const fn at(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    const fn client(id: u64) -> WaitingClient {
        WaitingClient { id, standing: if id == 0 { Standing::Requesting } else { Standing::Joined }, is_overdue: true }
    }

    fn begun() -> Attempts {
        let mut attempts = Attempts::default();
        attempts.begin(0);
        attempts
    }

    /// Returns the seconds at which attempts start during two minutes of silence.
    fn starts_with(client_count_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut attempts = begun();
        let starts_at = |second: &u64| {
            let clients: Vec<_> = (0..client_count_at(*second)).map(client).collect();
            let decision = attempts.decide(at(*second), &clients, SILENT, *second);
            assert!(attempts.open().count() <= 2 && attempts.open().next() == Some(0));
            decision.is_some()
        };
        (3..120).filter(starts_at).collect()
    }

    #[test]
    fn only_a_client_without_an_open_attempt_causes_another() {
        assert_eq!(starts_with(|_| 1), []);
        assert_eq!(starts_with(|_| 30), [3]);
        assert_eq!(starts_with(|second| second), [3, 9, 21, 45, 75, 105]);
    }

    #[test]
    fn race_is_decided_by_a_lead_and_not_by_the_first_byte() {
        for (older, younger, loser) in [(1000, 1099, None), (1000, 1100, Some(0)), (1100, 1150, Some(1))] {
            let mut attempts = begun();
            let clients = [0, 1].map(client);
            let progress = Progress { front: Some(1000), remaining_bytes: Some(6400), ..SILENT };
            attempts.record_position(0, 1000);
            assert_eq!(attempts.decide(at(3), &clients, progress, 1), Some(Start { client: 1, replaces: None }));
            attempts.record_position(1, 1000);
            assert_eq!(attempts.decide(at(3), &clients, progress, 2), None);

            attempts.record_position(0, older);
            attempts.record_position(1, younger);
            assert_eq!(attempts.decide(at(4), &clients, progress, 2), loser.map(Cancel));
        }
    }

    #[test]
    fn slow_download_gets_one_attempt_for_the_clients_that_have_joined() {
        let mut attempts = begun();
        let mut decisions = Vec::new();
        for second in 0..100 {
            attempts.open().collect::<Vec<_>>().into_iter().for_each(|id| attempts.record_position(id, second));
            let progress = Progress { front: Some(second), remaining_bytes: Some(200 - second), ..Progress::default() };
            decisions.extend(attempts.decide(at(second), &[0, 1, 2].map(client), progress, 1));
        }
        assert_eq!(decisions, vec![Start { client: 1, replaces: None }, Cancel(1)]);
    }

    /// Returns the decisions for a file of 8,000 bytes. The first attempt receives 400 bytes per second. Each later one
    /// gets a burst of 500 bytes, and then has `later_rate`.
    fn decisions_with_bursts(later_rate: u64, client_count_at: impl Fn(u64) -> u64) -> Vec<AttemptDecision> {
        let mut attempts = begun();
        let mut decisions = Vec::new();
        let mut positions = vec![0];
        for second in 0.. {
            let front = positions.iter().copied().max().unwrap();
            let Some(remaining) = 8000_u64.checked_sub(front) else { break };
            let clients: Vec<_> = (0..client_count_at(second)).map(client).collect();
            let progress = Progress { front: Some(front), remaining_bytes: Some(remaining), ..Progress::default() };
            let decision = attempts.decide(at(second), &clients, progress, positions.len() as u64);
            if let Some(Start { .. }) = decision {
                positions.push(front + 500);
            }
            decisions.extend(decision);
            for id in attempts.open().collect::<Vec<_>>() {
                let position = &mut positions[usize::try_from(id).unwrap()];
                *position += if id == 0 { 400 } else { later_rate };
                attempts.record_position(id, *position);
            }
        }
        decisions
    }

    #[test]
    fn client_that_a_burst_has_displaced_gets_one_rematch_if_the_winner_is_slow() {
        let start = |client| Start { client, replaces: None };
        assert_eq!(decisions_with_bursts(2000, |_| 2), [start(1), Cancel(0)]);
        assert_eq!(decisions_with_bursts(50, |_| 2), [start(1), Cancel(0), start(0), Cancel(1)]);

        // The burst of a later client's attempt does not decide the rest of the file either.
        let decisions = decisions_with_bursts(50, |second| if second < 30 { 2 } else { 3 });
        assert_eq!(decisions[4..], [start(2), Cancel(2), start(0), Cancel(3)]);
    }

    #[test]
    fn error_behind_a_lost_request_bars_one_client_and_only_while_that_request_is_awaited() {
        let start = |client, replaces| Some(Start { client, replaces });
        for (waiting, expected) in [(0..2, None), (0..3, start(2, None)), (1..2, start(1, Some(0)))] {
            let mut attempts = begun();
            let clients: Vec<_> = waiting.map(client).collect();
            assert_eq!(attempts.decide(at(3), &clients, SILENT, 1), Some(Start { client: 1, replaces: None }));
            attempts.end(1, true);
            assert_eq!(attempts.decide(at(5), &clients, SILENT, 2), None);
            assert_eq!(attempts.decide(at(6), &clients, SILENT, 2), expected);
        }
    }

    #[test]
    fn refused_client_does_not_replace_an_attempt_that_has_its_response() {
        let mut attempts = begun();
        attempts.record_position(0, 1000);
        assert_eq!(attempts.decide(at(3), &[client(1)], SILENT, 1), Some(Start { client: 1, replaces: None }));
        attempts.end(1, true);
        assert_eq!(attempts.decide(at(60), &[client(1)], SILENT, 2), None);
    }

    #[test]
    fn result_reaches_only_the_clients_that_it_can_speak_for() {
        use AttemptVerdict::{Take, Wait, WaitFor};
        let mut attempts = begun();
        attempts.decide(at(3), &[0, 1].map(client), SILENT, 1);
        attempts.decide(at(4), &[0, 1, 2].map(client), SILENT, 2);
        let verdicts = |attempts: &Attempts, id, is_error| [0, 1, 2].map(|it| attempts.verdict(it, id, is_error));
        assert_eq!(verdicts(&attempts, 0, false), [Take, Take, Take]);
        assert_eq!(verdicts(&attempts, 1, false), [WaitFor(0), Take, Take]);
        assert_eq!(verdicts(&attempts, 0, true), [Take, Wait, Wait]);
        assert_eq!(verdicts(&attempts, 1, true), [Wait, Wait, Wait]);
        assert_eq!([0, 1, 2].map(|it| attempts.verdict_on_missing_file(it, 1)), [Wait, Take, Wait]);

        attempts.end(1, true);
        assert_eq!(verdicts(&attempts, 0, true), [Take, Take, Wait]);
        attempts.end(0, true);
        let decision = attempts.decide(at(5), &[1, 2].map(client), Progress::default(), 2);
        assert_eq!(decision, Some(Start { client: 2, replaces: None }));
    }
}
