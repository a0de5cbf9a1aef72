//! Tells the refusal of a file from a host's limit for each address. Both look alike while other downloads run, but
//! only a limit is a reason to wait. The node therefore asks for a file that the host has just served, and then repeats
//! the refused request. A host that is at its limit refuses both.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_content::Url;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::limiter::LIMIT_LIFETIME;
use super::queue::Ticket;

/// A file is the cause if it is refused after this many passed checks in a row. One check is not enough if other
/// requests begin meanwhile, because they may take the free place.
const PASSED_CHECKS_MAX: u32 = 4;

/// What the checks of one host have shown.
#[derive(Default)]
pub(crate) struct LimitChecks {
    /// When the last passed check began, and how many downloads ran throughout it. The lock is held during a check, so
    /// that the requests that are refused together share the next one.
    last_passed: tokio::sync::Mutex<Option<(Instant, usize)>>,
    /// When a check last failed, or a refused file was served after all.
    limit_seen_at: Mutex<Option<Instant>>,
}

impl LimitChecks {
    pub(crate) fn record_sign_of_limit(&self) {
        *self.limit_seen_at.lock() = Some(Instant::now());
    }

    fn has_sign_of_limit(&self) -> bool {
        self.limit_seen_at.lock().is_some_and(|at| at.elapsed() < LIMIT_LIFETIME)
    }
}

/// The checks that the host has passed between the consecutive refusals of one request.
#[derive(Clone, Copy)]
pub(crate) struct PassedChecks {
    count: u32,
    /// The number of downloads beside which the host has accepted the last check.
    downloads: usize,
}

impl PassedChecks {
    /// Returns whether no limit explains a further refusal, during which `other_lanes` connections were in use.
    pub(crate) fn rule_out_limit(self, other_lanes: usize, host: &LimitChecks) -> bool {
        if other_lanes <= self.downloads {
            return true;
        }
        self.count >= PASSED_CHECKS_MAX && !host.has_sign_of_limit()
    }
}

/// Checks whether the host accepts a further request beside its running downloads, and adds that check to the
/// `earlier` ones. Returns `None` if the host has a limit, or if there is nothing to check.
pub(super) fn check_for_room<'a, F: Future<Output = bool> + Send>(
    refused: &'a Url,
    ticket: &'a Ticket,
    earlier: Option<PassedChecks>,
    accepts_request_for: impl FnOnce(Url) -> F + Send + 'a,
) -> BoxFuture<'a, Option<PassedChecks>> {
    async move {
        let checks = &ticket.queue().limit_checks;
        let refused_at = Instant::now();
        let mut last_passed = checks.last_passed.lock().await;
        if checks.has_sign_of_limit() || ticket.queue().learned_limit().is_some() {
            return None;
        }
        if last_passed.is_none_or(|(began_at, _)| began_at < refused_at) {
            let url = ticket.queue().last_served_file().filter(|url| url != refused)?;
            let downloads = ticket.other_served_lanes();
            if downloads.is_empty() {
                return None;
            }
            let began_at = Instant::now();
            if !accepts_request_for(url).await {
                checks.record_sign_of_limit();
                return None;
            }
            *last_passed = Some((began_at, downloads.intersection(&ticket.other_served_lanes()).count()));
        }
        last_passed.map(|(_, downloads)| PassedChecks { count: earlier.map_or(1, |it| it.count + 1), downloads })
    }
    .boxed()
}
