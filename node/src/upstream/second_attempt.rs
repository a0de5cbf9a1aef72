//! Backs up a silent request with a second one on a new connection.
//!
//! Many clients can depend on one request, whereas each direct client would have its own. A lost request looks like a
//! slow server, so the first request stays open, and whichever responds first is used.

use std::sync::Arc;

use futures_util::future::{BoxFuture, Either};
use tokio::time::sleep;

use super::{Requester, Timeouts, UpstreamClient};
use crate::content::Url;
use crate::telemetry::Telemetry;

impl UpstreamClient {
    /// Makes this client record its second attempts in `telemetry`.
    pub fn record_second_attempts_in(&self, telemetry: Arc<Telemetry>) {
        self.0.telemetry.get_or_init(|| telemetry);
    }

    /// Awaits `first`, a request for `url`. Once `silence` has resolved, also runs `second` with a requester for a new
    /// connection. Returns the earlier result, and cancels the other attempt. If `second` yields `None`, `first` decides.
    pub async fn with_second_attempt<'a, A, B>(
        &self,
        url: &Url,
        requester: &Requester,
        first: impl Future<Output = A>,
        silence: impl Future,
        second: impl Fn(Requester) -> BoxFuture<'a, Option<B>>,
    ) -> Either<A, B> {
        let second = async {
            silence.await;
            self.run_second_attempt(url, requester, second).await
        };
        tokio::select! {
            biased;
            result = first => Either::Left(result),
            result = second, if !requester.is_second_attempt() => Either::Right(result),
        }
    }

    async fn run_second_attempt<'a, B>(
        &self,
        url: &Url,
        requester: &Requester,
        second: impl Fn(Requester) -> BoxFuture<'a, Option<B>>,
    ) -> B {
        let first_waiter = requester.next_waiter();
        if !requester.is_awaited() {
            first_waiter.await;
        }

        let telemetry = self.0.telemetry.get();
        let result = loop {
            if let Some(telemetry) = telemetry {
                telemetry.record_second_attempt(url.as_str(), "the first request is silent");
            }
            // Both attempts can be lost, and a client that arrives much later must not depend on them. Time alone causes
            // no further attempt, because a gateway that scans files would start again for each one.
            let late_client = async {
                sleep(Timeouts::PACKAGE_MANAGER_DEFAULTS.head).await;
                requester.next_waiter().await;
            };
            tokio::select! {
                Some(result) = second(requester.to_second_attempt()) => break result,
                () = late_client => {}
            }
        };

        if let Some(telemetry) = telemetry {
            telemetry.record_second_attempt_win(url.as_str());
        }
        requester.record_activity();
        result
    }
}
