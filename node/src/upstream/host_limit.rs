//! How many connections a host gets from this node at once. Real mirrors refuse an address that opens more than a few dozen, so whoever comes
//! when all are in use waits for a turn; metadata goes before packages, for a client waits with all of its work until it has that.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::content::Url;
use crate::family::{Class, classify};
use crate::fault::{Cause, Fault};

/// Connections to one host, some of which packages leave to metadata.
const USUAL_MAX: usize = 24;
const PACKAGES_MAX: usize = 20;

/// With those for requests that have waited for long: all the others may be slow, or hang.
pub(super) const CONNECTIONS_MAX: usize = 32;
const LONG: Duration = Duration::from_secs(3);

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Metadata, or the head of an answer alone.
    Metadata,
    /// A package, or anything else that may be large.
    Package,
}

impl Purpose {
    pub(super) fn of(method: &Method, url: &Url) -> Self {
        let is_small = || matches!(classify(url).class, Class::ImmutableMetadata | Class::MutableMetadata);
        if method == Method::HEAD || is_small() { Self::Metadata } else { Self::Package }
    }
}

/// Hosts with connections in use.
#[derive(Default)]
pub(super) struct HostLimit(Mutex<HashMap<String, Arc<HostPermits>>>);

struct HostPermits {
    usual: Arc<Semaphore>,
    packages: Arc<Semaphore>,
    extra: Arc<Semaphore>,
}

/// The right to use one connection, until it is dropped.
pub(super) struct ConnectionPermit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
    _limits: Arc<HostPermits>,
}

impl HostLimit {
    /// Waits for a connection that is free, for as long as `patience` lasts.
    ///
    /// # Errors
    /// `Limit`, when none has become free in that time.
    pub(super) async fn enter(
        &self,
        host: String,
        purpose: Purpose,
        patience: Duration,
    ) -> Result<ConnectionPermit, Fault> {
        let limits = self.limits(&host);
        let in_turn = async {
            let package = match purpose {
                Purpose::Package => permit(&limits.packages).await,
                Purpose::Metadata => None,
            };
            [permit(&limits.usual).await, package]
        };
        let after_long = async {
            sleep(LONG).await;
            tokio::select! {
                usual = permit(&limits.usual) => [usual, None],
                extra = permit(&limits.extra) => [extra, None],
            }
        };
        let either = async {
            tokio::select! { permits = in_turn => permits, permits = after_long => permits }
        };
        match timeout(patience, either).await {
            Ok(permits) => Ok(ConnectionPermit { _permits: permits, _limits: limits }),
            Err(_) => {
                let seconds = patience.as_secs();
                let detail = format!(
                    "all {CONNECTIONS_MAX} connections that a node opens to {host} have been in use for \
                     {seconds} s; the server is slow or there are too many requests for it"
                );
                Err(Fault::new(Cause::Limit { detail: detail.into() }))
            }
        }
    }

    /// Nothing is kept of a host that is not in use.
    fn limits(&self, host: &str) -> Arc<HostPermits> {
        let mut hosts = self.0.lock();
        hosts.retain(|_, limits| Arc::strong_count(limits) > 1);
        hosts.entry(host.to_owned()).or_default().clone()
    }
}

impl Default for HostPermits {
    fn default() -> Self {
        let [usual, packages, extra] =
            [USUAL_MAX, PACKAGES_MAX, CONNECTIONS_MAX - USUAL_MAX].map(|permits| Arc::new(Semaphore::new(permits)));
        Self { usual, packages, extra }
    }
}

async fn permit(limit: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    limit.clone().acquire_owned().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use tokio::time::Instant;

    const PATIENCE: Duration = Duration::from_secs(30);

    /// As many as get a place at once, and the first that has to wait.
    fn fill(
        limit: &Arc<HostLimit>,
        purpose: Purpose,
    ) -> (Vec<ConnectionPermit>, BoxFuture<'static, Result<ConnectionPermit, Fault>>) {
        let mut places = Vec::new();
        loop {
            let limit = limit.clone();
            let mut entering = async move { limit.enter("a:80".into(), purpose, PATIENCE).await }.boxed();
            match entering.as_mut().now_or_never() {
                Some(place) => places.push(place.ok().unwrap()),
                None => return (places, entering),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn packages_leave_room_for_metadata_which_goes_first() {
        let limit = Arc::new(HostLimit::default());
        let (mut packages, mut package) = fill(&limit, Purpose::Package);
        let (metadata, mut index) = fill(&limit, Purpose::Metadata);
        assert_eq!((packages.len(), metadata.len()), (PACKAGES_MAX, USUAL_MAX - PACKAGES_MAX));
        assert!(limit.enter("b:80".into(), Purpose::Package, PATIENCE).now_or_never().is_some(), "another host");
        packages.pop();
        assert!(package.as_mut().now_or_never().is_none());
        let index = index.as_mut().now_or_never().unwrap();
        packages.pop();
        assert!(package.as_mut().now_or_never().is_some());
        drop((packages, metadata, index, package));
        assert!(limit.0.lock().values().all(|limits| Arc::strong_count(limits) == 1));
        let _other = limit.limits("b:80");
        assert_eq!(limit.0.lock().len(), 1, "nothing is kept of a host that is not in use");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_downloads_hold_up_others_for_a_moment_only() {
        let (limit, start) = (Arc::new(HostLimit::default()), Instant::now());
        let (mut all, waiting) = fill(&limit, Purpose::Package);
        all.push(waiting.await.ok().unwrap());
        assert_eq!(start.elapsed(), LONG);
        while all.len() < CONNECTIONS_MAX {
            all.push(limit.enter("a:80".into(), Purpose::Package, PATIENCE).await.ok().unwrap());
        }
        let start = Instant::now();
        let fault = limit.enter("a:80".into(), Purpose::Metadata, PATIENCE).await.err().unwrap();
        assert_eq!((fault.label(), start.elapsed()), ("limit", PATIENCE));
        assert!(fault.to_string().contains("32 connections that a node opens to a:80"), "{fault}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_is_not_lost_with_whoever_has_stopped_waiting() {
        let limit = Arc::new(HostLimit::default());
        let (mut packages, gone) = fill(&limit, Purpose::Package);
        let (_, mut stays) = fill(&limit, Purpose::Package);
        // The place has been handed over, and is never looked at.
        packages.pop();
        drop(gone);
        assert!(stays.as_mut().now_or_never().is_some());
    }
}
