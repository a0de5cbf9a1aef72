//! Chooses between this node's own connection and a detour. The own attempt keeps running until a peer has delivered
//! something usable, so that a peer never fails a request that this node could have served.

use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::Either;
use tokio::time::{sleep, timeout};

use crate::cluster::site::DeclinedDetour;
use crate::fault::Fault;
use crate::upstream::connections::dial::{
    DOWN_HOST_CONNECT_TIMEOUT, DialProgress, DialState, SLOW_HOST_RESPONSE_TIME, is_no_connection,
};

/// How long this node tries to connect before it also asks the other servers.
const OWN_ROUTE_HEAD_START: Duration = Duration::from_secs(1);
/// How long the less promising route can delay the error after the other route has failed.
const LAST_RESORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What is known about this node's route to a first hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnRoute {
    Working,
    /// A peer has recently been faster.
    Doubtful,
    Blocked,
}

/// How far the result of a detour can be trusted to be what this node would get itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::upstream) enum Usability {
    Usable,
    /// A filter on the peer's route can have caused the result, such as a redirect or a web page.
    Doubtful,
    Refusal,
    /// An error that the peer or its proxy may have caused, so that another peer may succeed.
    RouteFailure,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::upstream) enum DetourFailure {
    Declined(DeclinedDetour),
    Failed(Fault),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RaceFailure {
    /// This node's attempt has failed for a reason that a detour must not evade.
    Own(Fault),
    /// The own fault is missing if the route is blocked and the attempt was still running.
    Both(Option<Fault>, DetourFailure),
}

/// Returns the result of `own`, which reports to `dial`, or else of `use_detour` with the stream from `open_detour`.
#[expect(clippy::result_large_err, reason = "it is returned once for each connection")]
pub(super) async fn race<C, S, T, F: Future<Output = Result<T, DetourFailure>>>(
    route: OwnRoute,
    dial: &DialProgress,
    own: impl Future<Output = Result<C, Fault>>,
    open_detour: impl Future<Output = Result<S, DetourFailure>>,
    use_detour: impl FnOnce(S) -> F,
    usability: impl FnOnce(&T) -> Usability,
) -> Result<Either<C, T>, RaceFailure> {
    let detour = async {
        if route != OwnRoute::Working {
            return use_detour(open_detour.await?).await;
        }
        wait_for(dial, |state| state != DialState::NotStarted).await;
        let has_failed = || wait_for(dial, |state| state == DialState::Failed);
        let _ = timeout(OWN_ROUTE_HEAD_START, has_failed()).await;
        let give_up = async {
            has_failed().await;
            sleep(LAST_RESORT_TIMEOUT).await;
        };
        let stream = tokio::select! {
            stream = open_detour => stream?,
            () = give_up => return Err(DetourFailure::Declined(DeclinedDetour::default())),
        };
        use_detour(stream).await
    };
    let mut own = OwnAttempt { attempt: pin!(own), dial, fault: None };
    let result = match own.unless_connected(detour).await {
        Either::Left(connected) => return connected.map(Either::Left).map_err(RaceFailure::Own),
        Either::Right(result) => result,
    };
    let wait = match (result.as_ref().map(usability), route) {
        (Ok(Usability::Usable), _) | (Ok(Usability::Doubtful), OwnRoute::Blocked) => Duration::ZERO,
        (_, OwnRoute::Blocked) | (Ok(Usability::Doubtful), OwnRoute::Doubtful) => LAST_RESORT_TIMEOUT,
        (Ok(Usability::Doubtful), _) => SLOW_HOST_RESPONSE_TIME,
        (Ok(Usability::Refusal | Usability::RouteFailure), _) => DOWN_HOST_CONNECT_TIMEOUT,
        (Err(_), _) => Duration::MAX,
    };
    if !wait.is_zero() {
        let failure = timeout(wait, wait_for(dial, |state| state == DialState::Failed));
        if let Either::Left(connected) = own.unless_connected(failure).await {
            return connected.map(Either::Left).map_err(RaceFailure::Own);
        }
    }
    result.map(Either::Right).map_err(|failure| RaceFailure::Both(own.fault, failure))
}

struct OwnAttempt<'a, F> {
    attempt: Pin<&'a mut F>,
    dial: &'a DialProgress,
    /// Why the attempt has got no connection.
    fault: Option<Fault>,
}

impl<C, F: Future<Output = Result<C, Fault>>> OwnAttempt<'_, F> {
    /// Awaits `other`. If the attempt reaches the first hop before that, cancels `other` and returns the attempt's result.
    async fn unless_connected<T>(&mut self, other: impl Future<Output = T>) -> Either<Result<C, Fault>, T> {
        let mut other = Box::pin(other);
        if self.fault.is_none() {
            tokio::select! {
                biased;
                result = &mut self.attempt => match result {
                    Err(fault) if is_no_connection(&fault) && *self.dial.borrow() != DialState::Connected => {
                        self.fault = Some(fault);
                        self.dial.send_replace(DialState::Failed);
                    }
                    result => return Either::Left(result),
                },
                () = wait_for(self.dial, |state| state == DialState::Connected) => {
                    drop(other);
                    return Either::Left((&mut self.attempt).await);
                }
                output = &mut other => return Either::Right(output),
            }
        }
        Either::Right(other.await)
    }
}

async fn wait_for(dial: &DialProgress, condition: impl Fn(DialState) -> bool) {
    // The wait cannot fail, because `dial` is the sender.
    let _ = dial.subscribe().wait_for(|state| condition(*state)).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::fault::Cause;

    /// How the own attempt ends, and after how many seconds.
    #[derive(Debug, Clone, Copy)]
    enum Own {
        Connects(u64),
        Fails(u64),
        /// The parent proxy accepts the connection at once, and then refuses the tunnel.
        IsDenied(u64),
    }

    /// Returns which route has won, and after how many seconds. The peer responds at once, or declines without `peer`.
    async fn winner(route: OwnRoute, own: Own, peer: Option<Usability>) -> (&'static str, u64) {
        let dial = DialProgress::default();
        let started_at = Instant::now();
        let attempt = async {
            let (Own::Connects(seconds) | Own::Fails(seconds) | Own::IsDenied(seconds)) = own;
            dial.send_replace(if let Own::IsDenied(_) = own { DialState::Connected } else { DialState::Dialling });
            sleep(Duration::from_secs(seconds)).await;
            let fault = Fault::new(Cause::Refused { address: "example.org".into() });
            if let Own::Connects(_) = own { Ok(()) } else { Err(fault) }
        };
        let open = async { peer.ok_or(DetourFailure::Declined(DeclinedDetour::default())) };
        let winner = match race(route, &dial, attempt, open, |it| async move { Ok(it) }, |it| *it).await {
            Ok(Either::Left(())) => "own",
            Ok(Either::Right(_)) => "peer",
            Err(_) => "none",
        };
        (winner, started_at.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn peer_wins_only_with_a_usable_result_or_if_the_own_route_fails() {
        use {Own::*, OwnRoute::*, Usability::Refusal, Usability::Usable};
        for (route, own, peer, expected) in [
            (Working, Connects(0), Some(Usable), ("own", 0)),
            (Working, Connects(2), Some(Usable), ("peer", 1)),
            (Working, Connects(2), Some(Usability::Doubtful), ("own", 2)),
            (Working, Connects(10), Some(Refusal), ("own", 10)),
            (Doubtful, Connects(10), Some(Refusal), ("own", 10)),
            (Working, Connects(25), None, ("own", 25)),
            (Working, IsDenied(3), Some(Usable), ("none", 3)),
            (Working, Fails(0), Some(Refusal), ("peer", 0)),
            (Working, Fails(0), None, ("none", 0)),
            (Working, Fails(30), Some(Usability::Doubtful), ("peer", 6)),
            (Doubtful, Fails(30), Some(Usability::Doubtful), ("peer", 2)),
            (Blocked, Fails(30), Some(Usability::Doubtful), ("peer", 0)),
            (Blocked, Fails(30), Some(Refusal), ("peer", 2)),
            (Blocked, Connects(1), Some(Refusal), ("own", 1)),
            (Blocked, Fails(30), None, ("none", 2)),
        ] {
            assert_eq!(winner(route, own, peer).await, expected, "{route:?} {own:?} {peer:?}");
        }
    }
}
