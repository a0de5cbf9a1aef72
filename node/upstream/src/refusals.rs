//! Remembers the hosts to which the access rules have refused requests, so that `imirror status` can name them.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const REFUSED_HOSTS_MAX: usize = 8;
const REFUSAL_TTL: Duration = Duration::from_secs(600);

/// The latest refusal for each host, newest first.
#[derive(Default)]
pub(super) struct RecentRefusals(Mutex<VecDeque<RefusedHost>>);

struct RefusedHost {
    host: String,
    reason: String,
    at: Instant,
}

impl RecentRefusals {
    pub(super) fn record(&self, host: &str, reason: &str) {
        let mut refusals = self.0.lock();
        refusals.retain(|refusal| refusal.host != host);
        refusals.push_front(RefusedHost { host: host.into(), reason: reason.into(), at: Instant::now() });
        refusals.truncate(REFUSED_HOSTS_MAX);
    }

    /// Lists the refusals, each as `HOST: REASON`.
    pub(super) fn describe(&self) -> Vec<String> {
        let refusals = self.0.lock();
        let recent = refusals.iter().filter(|refusal| refusal.at.elapsed() < REFUSAL_TTL);
        recent.map(|RefusedHost { host, reason, .. }| format!("{host}: {reason}")).collect()
    }
}
