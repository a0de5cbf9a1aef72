//! The requests that wait for a shared fetch, from which `attempts.rs` chooses those that get an attempt.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use imirror_protocol::download::{Standing, WaitingClient};
use imirror_upstream::UnadmittedRequester;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{FetchOutcome, FetchRequest, Sources};

/// Performs one attempt for a request.
pub(crate) type FetchWork = Arc<dyn Fn(FetchRequest) -> BoxFuture<'static, FetchOutcome> + Send + Sync>;

pub(super) type OutcomeFuture = BoxFuture<'static, FetchOutcome>;

/// The part of a shared fetch that its attempts and the joining requests can reach.
#[derive(Default)]
pub struct SharedAttempts {
    pub(super) arrivals: Mutex<Vec<Waiter>>,
    pub(super) has_arrivals: Notify,
    /// The sources of the oldest attempt. The winner takes over their lease and their place in the chain.
    sources: Mutex<Weak<Sources>>,
}

impl SharedAttempts {
    pub(super) fn add_waiter(
        &self,
        requester: UnadmittedRequester,
        standing: Standing,
        job: Option<Job>,
    ) -> oneshot::Receiver<OutcomeFuture> {
        let (own_outcome, receiver) = oneshot::channel();
        self.arrivals.lock().push(Waiter { requester, standing, job, own_outcome });
        self.has_arrivals.notify_one();
        receiver
    }

    /// Returns the sources of an earlier attempt that is still open.
    pub(super) fn sources(&self) -> Option<Arc<Sources>> {
        self.sources.lock().upgrade()
    }

    pub(super) fn set_sources(&self, sources: &Arc<Sources>) {
        *self.sources.lock() = Arc::downgrade(sources);
    }
}

/// A request that waits for a shared fetch from its own mirror.
pub(super) struct Waiter {
    pub(super) requester: UnadmittedRequester,
    pub(super) standing: Standing,
    /// `None` for a peer, whose attempts repeat the first request.
    pub(super) job: Option<Job>,
    /// Takes the request's outcome if that is not the one that all others get.
    pub(super) own_outcome: oneshot::Sender<OutcomeFuture>,
}

impl Waiter {
    /// The first request is listed even if it is the node's own, because it has an attempt.
    pub(super) fn describe(&self) -> Option<WaitingClient> {
        if self.standing == Standing::Joined {
            return self.requester.as_waiting_client(Standing::Joined);
        }
        Some(WaitingClient { id: self.requester.id(), standing: self.standing, is_overdue: false })
    }
}

#[derive(Clone)]
pub(super) struct Job {
    pub(super) request: Arc<FetchRequest>,
    pub(super) work: FetchWork,
}
