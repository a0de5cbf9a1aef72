//! Decides what happens to a refused request. `refusals.rs` collects the facts, and carries out the verdict.

use std::time::Duration;

use super::Refusal;

/// A host that has room and accepts nothing for this long is not enforcing a limit. Until then, it may still count a
/// download that has just ended, or limit the requests per second.
const OUTAGE_TIME_MIN: Duration = Duration::from_secs(2);

/// The number of attempts that demand gets if the host evidently has a limit.
const ATTEMPTS_UNDER_LIMIT_MAX: u32 = 4;

/// What is known about a refused request and its host.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RefusalFacts {
    pub(super) refusal: Refusal,
    /// The request's recent refusals, including this one.
    pub(super) refusals: u32,
    /// How many of the earlier refusals have got [`Verdict::Retry`].
    pub(super) retries: u32,
    /// Whether the request is extra work, or exceeds a limit that applies to demand.
    pub(super) is_excess: bool,
    /// Whether the request was sent before the end of its pause. Only time relieves a limit on the request rate.
    pub(super) was_sent_early: bool,
    /// Whether the host has had neither another lane nor recent extra work during this attempt.
    pub(super) was_alone: bool,
    /// The lanes of other requests, including those without a response.
    pub(super) other_lanes: usize,
    /// Those of `other_lanes` on which the host is sending.
    pub(super) served_lanes: usize,
    /// The highest `served_lanes` at any refusal of this request.
    pub(super) served_lanes_max: usize,
    pub(super) has_extra_lane: bool,
    /// Whether the host is sending a response, or has recently done so.
    pub(super) is_serving: bool,
    pub(super) has_confirmed_limit: bool,
    pub(super) are_many_files_refused: bool,
    /// For how long the host has refused every request, although it has served more downloads at once before.
    pub(super) refused_despite_room_for: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The client gets the refusal.
    Final,
    /// The request is sent again, which uses up one of its few attempts.
    Retry,
    /// The request is sent again, because a client without a node would not have sent it in this way.
    Resend,
    /// The request waits for the place of another download, however often it is refused meanwhile.
    WaitForPlace,
}

impl RefusalFacts {
    pub(super) fn verdict(&self) -> Verdict {
        if self.refusal.concerns_file {
            Verdict::Final
        } else if self.is_serving && self.may_be_at_limit() {
            Verdict::WaitForPlace
        } else if self.is_excess || self.refusal.needs_retry || self.was_sent_early {
            Verdict::Resend
        } else if !self.refusal.is_slow && self.has_attempts_left() {
            Verdict::Retry
        } else {
            Verdict::Final
        }
    }

    /// Returns whether the node's other lanes can have used up a limit for its address, which all its clients share.
    pub(super) fn may_be_at_limit(&self) -> bool {
        let is_host_failing = self.refusal.is_slow || self.refused_despite_room_for >= OUTAGE_TIME_MIN;
        let has_place_become_free = self.other_lanes < self.served_lanes_max;
        if is_host_failing || has_place_become_free {
            return false;
        }
        let is_beside_download = self.served_lanes > 0 && !self.refusal.may_concern_file;
        is_beside_download || self.has_extra_lane
    }

    fn has_attempts_left(&self) -> bool {
        if self.has_confirmed_limit && self.retries + 1 < ATTEMPTS_UNDER_LIMIT_MAX {
            return true;
        }
        let is_limit_likely = self.are_many_files_refused && (self.other_lanes > 0 || self.is_serving);
        if is_limit_likely && self.refusals < ATTEMPTS_UNDER_LIMIT_MAX {
            return true;
        }
        self.retries == 0 && !self.was_alone
    }
}

#[cfg(test)]
mod tests {
    use super::RefusalFacts as Facts;
    use super::Verdict::*;
    use super::*;

    #[test]
    fn request_waits_only_while_a_limit_can_explain_its_refusal() {
        let plain = Refusal::default();
        let idle = Facts { refusals: 1, was_alone: true, ..Facts::default() };
        let busy = Facts { other_lanes: 1, served_lanes: 1, is_serving: true, was_alone: false, ..idle };
        let again = Facts { refusals: 9, retries: 1, ..busy };
        let outage = Facts { refused_despite_room_for: OUTAGE_TIME_MIN, ..again };
        let missing = Facts { refusal: Refusal { may_concern_file: true, ..plain }, ..again };
        for (case, facts, expected) in [
            ("idle host", idle, Final),
            ("shared connection", Facts { refusal: Refusal { needs_retry: true, ..plain }, ..idle }, Resend),
            ("extra work", Facts { is_excess: true, ..idle }, Resend),
            ("before the end of a pause", Facts { was_sent_early: true, ..idle }, Resend),
            ("limit", again, WaitForPlace),
            ("rate limit", Facts { refused_despite_room_for: OUTAGE_TIME_MIN / 2, ..again }, WaitForPlace),
            ("a download has ended", Facts { served_lanes_max: 2, ..again }, Final),
            ("outage", outage, Final),
            ("outage, first attempt", Facts { retries: 0, ..outage }, Retry),
            ("outage beside a prefetch", Facts { has_extra_lane: true, ..outage }, Final),
            ("outage in a crowd", Facts { other_lanes: 30, are_many_files_refused: true, ..outage }, Final),
            ("slow refusal", Facts { refusal: Refusal { is_slow: true, ..plain }, ..busy }, Final),
            ("another file is served", Facts { refusal: Refusal { concerns_file: true, ..plain }, ..busy }, Final),
            ("unlisted file", missing, Final),
            ("unlisted file beside a prefetch", Facts { has_extra_lane: true, ..missing }, WaitForPlace),
            ("many unlisted files", Facts { are_many_files_refused: true, refusals: 2, ..missing }, Retry),
            ("unlisted file under a limit", Facts { has_confirmed_limit: true, ..missing }, Retry),
            ("last attempt under a limit", Facts { has_confirmed_limit: true, retries: 3, ..missing }, Final),
        ] {
            assert_eq!(facts.verdict(), expected, "{case}");
        }
    }
}
