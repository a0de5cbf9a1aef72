//! Limits concurrent upstream connections per host, because real mirrors block client addresses that open more than a
//! few dozen. Further requests wait for a free connection. Metadata has priority over packages, because a client cannot
//! do anything until it has the metadata.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::content::Url;
use crate::family::{ContentClass, classify_url};
use crate::fault::{Cause, Fault};

/// The normal limit on connections to one upstream host. Package downloads can use only
/// `PACKAGE_CONNECTIONS_PER_HOST_MAX` of them, which reserves the rest for metadata.
const CONNECTIONS_PER_HOST_SOFT_MAX: usize = 24;
const PACKAGE_CONNECTIONS_PER_HOST_MAX: usize = 20;

/// The hard limit on connections to one upstream host. Connections above `CONNECTIONS_PER_HOST_SOFT_MAX` go only to
/// requests that have waited for `WAIT_BEFORE_EXTRA_CONNECTION`, so that slow or hung connections cannot block a host
/// completely.
pub(super) const CONNECTIONS_PER_HOST_MAX: usize = 32;
const WAIT_BEFORE_EXTRA_CONNECTION: Duration = Duration::from_secs(3);

/// What an upstream request is for, which determines its priority when a host's connections are limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestPurpose {
    /// A metadata request or a HEAD request.
    Metadata,
    /// A request for a package, or for anything else that may be large.
    Package,
}

impl RequestPurpose {
    pub(super) fn from_request(method: &Method, url: &Url) -> Self {
        let is_small =
            || matches!(classify_url(url).class, ContentClass::ImmutableMetadata | ContentClass::MutableMetadata);
        if method == Method::HEAD || is_small() { Self::Metadata } else { Self::Package }
    }
}

/// The connection limits of the hosts that are currently in use.
#[derive(Default)]
pub(super) struct PerHostConnectionLimiter(Mutex<HashMap<String, Arc<HostPermits>>>);

struct HostPermits {
    regular: Arc<Semaphore>,
    packages: Arc<Semaphore>,
    extra: Arc<Semaphore>,
}

/// A permit to use one connection to an upstream host. Dropping the permit frees the connection slot.
pub(super) struct ConnectionPermit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
    _limits: Arc<HostPermits>,
}

impl PerHostConnectionLimiter {
    /// Waits up to `time_limit` for a permit to use one of the limited connections to `host`.
    ///
    /// # Errors
    /// Fails with `Limit` if no connection becomes free in time.
    pub(super) async fn acquire(
        &self,
        host: String,
        purpose: RequestPurpose,
        time_limit: Duration,
    ) -> Result<ConnectionPermit, Fault> {
        let limits = self.permits_for(&host);
        let regular_permits = async {
            let package = match purpose {
                RequestPurpose::Package => acquire_permit(&limits.packages).await,
                RequestPurpose::Metadata => None,
            };
            [acquire_permit(&limits.regular).await, package]
        };
        let permits_after_wait = async {
            sleep(WAIT_BEFORE_EXTRA_CONNECTION).await;
            tokio::select! {
                regular = acquire_permit(&limits.regular) => [regular, None],
                extra = acquire_permit(&limits.extra) => [extra, None],
            }
        };
        let either = async {
            tokio::select! { permits = regular_permits => permits, permits = permits_after_wait => permits }
        };
        match timeout(time_limit, either).await {
            Ok(permits) => Ok(ConnectionPermit { _permits: permits, _limits: limits }),
            Err(_) => {
                let seconds = time_limit.as_secs();
                let detail = format!(
                    "all {CONNECTIONS_PER_HOST_MAX} connections that a node opens to {host} have been in use for \
                     {seconds} s; the server is slow or there are too many requests for it"
                );
                Err(Fault::new(Cause::Limit { detail: detail.into() }))
            }
        }
    }

    /// Returns the host's connection permits, and drops the permits of hosts that are no longer in use.
    fn permits_for(&self, host: &str) -> Arc<HostPermits> {
        let mut hosts = self.0.lock();
        hosts.retain(|_, limits| Arc::strong_count(limits) > 1);
        hosts.entry(host.to_owned()).or_default().clone()
    }
}

impl Default for HostPermits {
    fn default() -> Self {
        let [regular, packages, extra] = [
            CONNECTIONS_PER_HOST_SOFT_MAX,
            PACKAGE_CONNECTIONS_PER_HOST_MAX,
            CONNECTIONS_PER_HOST_MAX - CONNECTIONS_PER_HOST_SOFT_MAX,
        ]
        .map(|permits| Arc::new(Semaphore::new(permits)));
        Self { regular, packages, extra }
    }
}

async fn acquire_permit(limit: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    limit.clone().acquire_owned().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use tokio::time::Instant;

    const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);

    /// Takes all immediately available permits. Returns them with the first request that has to wait.
    fn take_all_free_permits(
        limit: &Arc<PerHostConnectionLimiter>,
        purpose: RequestPurpose,
    ) -> (Vec<ConnectionPermit>, BoxFuture<'static, Result<ConnectionPermit, Fault>>) {
        let mut permits = Vec::new();
        loop {
            let limit = limit.clone();
            let mut acquiring = async move { limit.acquire("a:80".into(), purpose, PERMIT_TIMEOUT).await }.boxed();
            match acquiring.as_mut().now_or_never() {
                Some(permit) => permits.push(permit.ok().unwrap()),
                None => return (permits, acquiring),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn metadata_has_reserved_connections_and_priority() {
        let limit = Arc::new(PerHostConnectionLimiter::default());
        let (mut packages, mut package) = take_all_free_permits(&limit, RequestPurpose::Package);
        let (metadata, mut index) = take_all_free_permits(&limit, RequestPurpose::Metadata);
        assert_eq!(
            (packages.len(), metadata.len()),
            (PACKAGE_CONNECTIONS_PER_HOST_MAX, CONNECTIONS_PER_HOST_SOFT_MAX - PACKAGE_CONNECTIONS_PER_HOST_MAX)
        );
        assert!(
            limit.acquire("b:80".into(), RequestPurpose::Package, PERMIT_TIMEOUT).now_or_never().is_some(),
            "each host has its own limit"
        );
        packages.pop();
        assert!(package.as_mut().now_or_never().is_none());
        let index = index.as_mut().now_or_never().unwrap();
        packages.pop();
        assert!(package.as_mut().now_or_never().is_some());
        drop((packages, metadata, index, package));
        assert!(limit.0.lock().values().all(|limits| Arc::strong_count(limits) == 1));
        let _other = limit.permits_for("b:80");
        assert_eq!(limit.0.lock().len(), 1, "the state of an unused host is dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn long_wait_grants_extra_connections_up_to_hard_limit() {
        let (limit, start) = (Arc::new(PerHostConnectionLimiter::default()), Instant::now());
        let (mut all, waiting) = take_all_free_permits(&limit, RequestPurpose::Package);
        all.push(waiting.await.ok().unwrap());
        assert_eq!(start.elapsed(), WAIT_BEFORE_EXTRA_CONNECTION);
        while all.len() < CONNECTIONS_PER_HOST_MAX {
            all.push(limit.acquire("a:80".into(), RequestPurpose::Package, PERMIT_TIMEOUT).await.ok().unwrap());
        }
        let start = Instant::now();
        let fault = limit.acquire("a:80".into(), RequestPurpose::Metadata, PERMIT_TIMEOUT).await.err().unwrap();
        assert_eq!((fault.cause_label(), start.elapsed()), ("limit", PERMIT_TIMEOUT));
        assert!(fault.to_string().contains("32 connections that a node opens to a:80"), "{fault}");
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_waiter_does_not_leak_permit() {
        let limit = Arc::new(PerHostConnectionLimiter::default());
        let (mut packages, cancelled) = take_all_free_permits(&limit, RequestPurpose::Package);
        let (_, mut waiting) = take_all_free_permits(&limit, RequestPurpose::Package);
        // The freed permit goes to the waiting request `cancelled`, which is dropped before it can use the permit.
        packages.pop();
        drop(cancelled);
        assert!(waiting.as_mut().now_or_never().is_some());
    }
}
