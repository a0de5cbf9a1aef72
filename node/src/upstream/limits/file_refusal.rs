//! Tells the refusal of a file from a host's limit for each address. Both look alike while other downloads run, but
//! only a limit is a reason to wait. The node therefore asks for a file that the host has just served, and then repeats
//! the refused request. A host that is at its limit refuses both.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::RANGE;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::limiter::LIMIT_LIFETIME;
use super::queue::Ticket;
use crate::content::Url;
use crate::rules::quirks;
use crate::upstream::attempt::{OutgoingRequest, Sender};
use crate::upstream::host_health::outages::is_overload_status;
use crate::upstream::{Request, UpstreamClient, headers};

/// A limit is enforced at once. This time allows for the handshakes on a slow link.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// A file is the cause if it is refused after this many passed checks in a row. One check is not enough if other
/// requests begin meanwhile, because they may take the free place.
const PASSED_CHECKS_MAX: u32 = 4;

/// What the checks of one host have shown.
#[derive(Default)]
pub(in crate::upstream) struct LimitChecks {
    /// When the last passed check began, and how many downloads ran throughout it. The lock is held during a check, so
    /// that the requests that are refused together share the next one.
    last_passed: tokio::sync::Mutex<Option<(Instant, usize)>>,
    /// When a check last failed, or a refused file was served after all.
    limit_seen_at: Mutex<Option<Instant>>,
}

impl LimitChecks {
    pub(in crate::upstream) fn record_sign_of_limit(&self) {
        *self.limit_seen_at.lock() = Some(Instant::now());
    }

    fn has_sign_of_limit(&self) -> bool {
        self.limit_seen_at.lock().is_some_and(|at| at.elapsed() < LIMIT_LIFETIME)
    }
}

/// The checks that the host has passed between the consecutive refusals of one request.
#[derive(Clone, Copy)]
pub(in crate::upstream) struct PassedChecks {
    count: u32,
    /// The number of downloads beside which the host has accepted the last check.
    downloads: usize,
}

impl PassedChecks {
    /// Returns whether no limit explains a further refusal, during which `other_lanes` connections were in use.
    pub(in crate::upstream) fn rule_out_limit(self, other_lanes: usize, host: &LimitChecks) -> bool {
        if other_lanes <= self.downloads {
            return true;
        }
        self.count >= PASSED_CHECKS_MAX && !host.has_sign_of_limit()
    }
}

impl UpstreamClient {
    /// Checks whether the host accepts a further request beside its running downloads, and adds that check to the
    /// `earlier` ones. Returns `None` if the host has a limit, or if there is nothing to check.
    pub(in crate::upstream) fn check_for_room<'a>(
        &'a self,
        refused: &'a OutgoingRequest<'_>,
        ticket: &'a Ticket,
        earlier: Option<PassedChecks>,
    ) -> BoxFuture<'a, Option<PassedChecks>> {
        async move {
            let checks = &ticket.queue().limit_checks;
            let refused_at = Instant::now();
            let mut last_passed = checks.last_passed.lock().await;
            if checks.has_sign_of_limit() || ticket.queue().learned_limit().is_some() {
                return None;
            }
            if last_passed.is_none_or(|(began_at, _)| began_at < refused_at) {
                let url = ticket.queue().last_served_file().filter(|url| url != refused.url)?;
                let downloads = Some(ticket.other_served_lanes()).filter(|lanes| !lanes.is_empty())?;
                let began_at = Instant::now();
                if !self.accepts_request_for(url, refused).await {
                    checks.record_sign_of_limit();
                    return None;
                }
                *last_passed = Some((began_at, downloads.intersection(&ticket.other_served_lanes()).count()));
            }
            last_passed.map(|(_, downloads)| PassedChecks { count: earlier.map_or(1, |it| it.count + 1), downloads })
        }
        .boxed()
    }

    /// Requests the headers of `url` on behalf of `refused`, or its first byte if the server rejects that method.
    async fn accepts_request_for(&self, url: Url, refused: &OutgoingRequest<'_>) -> bool {
        for (method, range) in (0..2).map(quirks::probe_method_and_range) {
            let mut headers = refused.head.headers().clone();
            headers::keep_only_health_probe_headers(&mut headers);
            headers.extend(range.map(|range| (RANGE, range)));
            let request = Request::new(method, url.clone(), headers, refused.requester.clone());
            match timeout(CHECK_TIMEOUT, self.send_and_validate_response(request, Sender::Client)).await {
                Ok(Ok(response)) if response.status.as_u16() < 400 => return true,
                Ok(Ok(response)) if !is_overload_status(response.status) => {}
                _ => break,
            }
        }
        false
    }
}
