//! Identifies the client for which the node sends an upstream request, and reports whether that request is still
//! waiting for a connection.

use std::net::IpAddr;

use tokio::sync::watch;

/// The client for which upstream requests are sent, or by default the node itself. Clones share their state,
/// so one value can follow all requests for one file.
#[derive(Debug, Clone, Default)]
pub struct Requester {
    client: Option<IpAddr>,
    counts: watch::Sender<RequestCounts>,
}

/// The numbers of a requester's requests that have no response yet.
#[derive(Debug, Clone, Copy, Default)]
struct RequestCounts {
    unanswered: usize,
    /// The unanswered requests that are waiting for a connection.
    queued: usize,
}

impl RequestCounts {
    fn are_all_queued(&self) -> bool {
        self.queued > 0 && self.queued >= self.unanswered
    }
}

impl Requester {
    /// Creates a requester whose requests count towards the connections of the client with this address.
    pub fn for_client(address: IpAddr) -> Self {
        Self { client: Some(address), ..Self::default() }
    }

    /// Returns the client's address, or `None` for the node itself.
    pub fn client(&self) -> Option<IpAddr> {
        self.client
    }

    /// Returns whether a request is waiting for a connection and no other request is waiting for its response. The
    /// requests can then be dropped without wasting any work of an upstream server.
    pub fn is_queued(&self) -> bool {
        self.counts.borrow().are_all_queued()
    }

    /// Waits until [`Self::is_queued`] is true.
    pub async fn wait_until_queued(&self) {
        // The wait cannot fail, because `self` holds a sender.
        let _ = self.counts.subscribe().wait_for(RequestCounts::are_all_queued).await;
    }

    /// Counts a request as unanswered until the result is dropped.
    pub(super) fn count_unanswered(&self) -> CountedRequest<'_> {
        CountedRequest::new(self, |counts| &mut counts.unanswered)
    }

    /// Counts an unanswered request as queued until the result is dropped.
    pub(super) fn count_queued(&self) -> CountedRequest<'_> {
        CountedRequest::new(self, |counts| &mut counts.queued)
    }
}

/// Adds one to a count of a [`Requester`] for as long as this value exists.
pub(super) struct CountedRequest<'a> {
    requester: &'a Requester,
    count: fn(&mut RequestCounts) -> &mut usize,
}

impl<'a> CountedRequest<'a> {
    fn new(requester: &'a Requester, count: fn(&mut RequestCounts) -> &mut usize) -> Self {
        requester.counts.send_modify(|counts| *count(counts) += 1);
        Self { requester, count }
    }
}

impl Drop for CountedRequest<'_> {
    fn drop(&mut self) {
        self.requester.counts.send_modify(|counts| *(self.count)(counts) -= 1);
    }
}
