//! The latest requests for repository content, for the live view in the web UI. Every permitted client can see that
//! view, so the list never contains a client's address, a query string, or a request that bypassed the cache.

use std::collections::VecDeque;

use imirror_base::os::clock::Timestamp;
use imirror_content::rules::outcome::{Outcome, RequestedContentKind};
use parking_lot::Mutex;

use super::status::RecentRequest;

/// The number of recent requests that each node keeps for the web UI.
const RECENT_REQUESTS_MAX: usize = 30;

/// A request whose URL has more bytes than this is left out of the list of recent requests. The URLs of real
/// repositories are far shorter.
const RECORDED_URL_BYTES_MAX: usize = 1024;

/// The latest requests, newest first.
#[derive(Debug, Default)]
pub(super) struct RecentRequests(Mutex<VecDeque<RecentRequest>>);

impl RecentRequests {
    /// Records a request that succeeded. This runs for every cache hit, so it neither waits nor allocates.
    pub(super) fn record(
        &self,
        now: Timestamp,
        url: &str,
        content_kind: RequestedContentKind,
        outcome: Outcome,
        bytes: u64,
    ) {
        let is_cached =
            outcome.avoided_upstream_download() || matches!(outcome, Outcome::Miss | Outcome::RefreshModified);
        if !is_cached
            || matches!(content_kind, RequestedContentKind::Other | RequestedContentKind::Own)
            || url.len() > RECORDED_URL_BYTES_MAX
        {
            return;
        }
        // Leave this request out of the list of recent requests if another thread holds the lock. Contention means that
        // requests arrive far faster than anybody could read the list.
        let Some(mut requests) = self.0.try_lock() else { return };
        let oldest = if requests.len() == RECENT_REQUESTS_MAX { requests.pop_back() } else { None };
        let mut buffer = oldest.map(|request| request.url).unwrap_or_default();
        buffer.clear();
        buffer.push_str(url.split_once('?').map_or(url, |(url, _)| url));
        // Round the time down to whole seconds. With milliseconds, a viewer could match the request to a client's
        // last-seen time, and so learn who requested the file.
        let at = Timestamp(now.unix_seconds() * 1000);
        requests.push_front(RecentRequest { at, url: buffer, outcome, bytes });
    }

    pub(super) fn latest(&self) -> Vec<RecentRequest> {
        self.0.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_requests_are_bounded_and_have_only_cached_repository_content() {
        let requests = RecentRequests::default();
        for i in 0..100 {
            requests.record(
                Timestamp(1234),
                &format!("http://example.org/{i}.deb?k"),
                RequestedContentKind::Package,
                Outcome::Hit,
                i,
            );
        }
        requests.record(
            Timestamp(2000),
            "http://example.org/private.deb",
            RequestedContentKind::Package,
            Outcome::Pass,
            1,
        );
        requests.record(Timestamp(2000), "http://example.org/diary.html", RequestedContentKind::Other, Outcome::Hit, 1);
        requests.record(Timestamp(2000), "example.org:443", RequestedContentKind::Other, Outcome::Tunnel, 1);
        let latest = requests.latest();
        assert_eq!(latest.len(), RECENT_REQUESTS_MAX);
        assert_eq!((latest[0].url.as_str(), latest[0].at), ("http://example.org/99.deb", Timestamp(1000)));
    }
}
