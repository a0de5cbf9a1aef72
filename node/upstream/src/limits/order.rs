//! Makes the requests of one client connection reach upstream in the client's order.
//!
//! Each request first consults the cache and the other nodes, which takes a varying time. A request that overtook its
//! predecessor would take the client's connection to the mirror. The predecessor, which the client needs first, would then
//! get a new connection, and only the bandwidth that the established one leaves.

use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// The longest wait for earlier requests. It covers a request for a download lease on a busy link.
const WAIT_FOR_EARLIER_REQUESTS_MAX: Duration = Duration::from_millis(200);

/// The requests of one client connection for which the node has not yet chosen a source: the cache, a peer or upstream.
#[derive(Default)]
pub struct RequestOrder(Mutex<Vec<watch::Receiver<bool>>>);

/// A request's place in a [`RequestOrder`]. The default place has no predecessors.
#[derive(Default)]
pub(crate) struct PlaceInOrder {
    has_source: watch::Sender<bool>,
    earlier: Vec<watch::Receiver<bool>>,
}

impl RequestOrder {
    pub(crate) fn next_place(&self) -> PlaceInOrder {
        let mut undecided = self.0.lock();
        undecided.retain(|has_source| has_source.has_changed().is_ok_and(|has_changed| !has_changed));
        let place = PlaceInOrder { has_source: watch::Sender::default(), earlier: undecided.clone() };
        undecided.push(place.has_source.subscribe());
        place
    }
}

impl PlaceInOrder {
    /// Waits until each earlier request has a source or has ended. Returns at once if this request already has a
    /// source, for example when it is retried.
    pub(crate) async fn wait_for_earlier_requests(&self) {
        if !self.earlier.is_empty() && !*self.has_source.borrow() {
            let mut earlier = self.earlier.clone();
            let _ = timeout(WAIT_FOR_EARLIER_REQUESTS_MAX, join_all(earlier.iter_mut().map(|it| it.changed()))).await;
        }
    }

    /// Returns whether the client has pipelined further requests after this one, which has no source yet.
    pub(crate) fn has_later_requests(&self) -> bool {
        // `RequestOrder` holds one receiver of this channel, so any further receiver belongs to a later request.
        self.has_source.receiver_count() > 1
    }

    pub(crate) fn record_source(&self) {
        self.has_source.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_waits_until_all_earlier_ones_have_a_source_or_have_ended() {
        let order = RequestOrder::default();
        let [miss, hit, cancelled, last] = [(); 4].map(|()| order.next_place());
        let may_go = |place: &PlaceInOrder| place.wait_for_earlier_requests().now_or_never().is_some();
        hit.record_source();
        drop(cancelled);
        assert!(may_go(&miss) && !may_go(&last));
        miss.record_source();
        assert!(may_go(&last));
        assert_eq!(order.next_place().earlier.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_request_delays_a_later_one_only_briefly_and_only_once() {
        let order = RequestOrder::default();
        let started_at = Instant::now();
        let _stuck = order.next_place();
        let later = order.next_place();
        later.wait_for_earlier_requests().await;
        later.record_source();
        later.wait_for_earlier_requests().await;
        assert_eq!(started_at.elapsed(), WAIT_FOR_EARLIER_REQUESTS_MAX);
    }
}
