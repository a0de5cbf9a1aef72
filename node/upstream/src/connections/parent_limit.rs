//! Handles parent proxies that limit the connections per IP address. A node reaches such a limit easily, because it
//! connects on behalf of all its clients. The proxy then closes new connections without a response or, like Squid with
//! `maxconn`, denies every request. This module recognises that state, and the proxy's limiter learns the limit.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use imirror_base::config::ParentProxy;
use imirror_base::fault::{Cause, Fault, RetryPolicy};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::connect::Connector;
use super::idle::IdleConnections;
use super::parent::format_host_and_port;
use crate::limits::limiter::{RETRY_PAUSE, Refusal, RequestProfile};
use crate::limits::queue::{HostQueue, Ticket};
use crate::limits::requester::Requester;

/// Timeout for the probe that checks whether the parent proxy currently accepts any request from this node.
const PARENT_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// If the parent proxy denies a request this many times while it accepts a probe request, the proxy is not at its
/// connection limit. Its access rules deny the request itself, so retrying stops.
const RETRIES_AFTER_ACCESS_DENIED_MAX: usize = 2;

/// Keeps the node's connections within the limit of the parent proxy.
pub(crate) struct ParentLimit {
    /// The queue for connections to the parent proxy. It has no limit until the proxy refuses connections.
    queue: Arc<HostQueue>,
    connector: Arc<Connector>,
    idle_connections: Arc<IdleConnections>,
    /// The host for which the parent proxy most recently accepted a request.
    last_accepted_host: Mutex<Option<Arc<str>>>,
}

impl ParentLimit {
    pub(crate) fn new(
        queue: Arc<HostQueue>,
        connector: Arc<Connector>,
        idle_connections: Arc<IdleConnections>,
    ) -> Self {
        Self { queue, connector, idle_connections, last_accepted_host: Mutex::default() }
    }

    pub(crate) fn queue(&self) -> &HostQueue {
        &self.queue
    }

    /// Runs `attempt`, which reaches `host` through the parent proxy, under the proxy's connection limit. Retries
    /// while the proxy is at that limit, until the proxy has sent nothing for `timeout`.
    ///
    /// `is_forbidden` identifies a response as a denial by the proxy's access rules. The caller must keep the returned
    /// ticket for as long as it uses the connection.
    pub(crate) async fn run<'a, T>(
        &self,
        parent: &ParentProxy,
        host: &str,
        requester: &Requester,
        timeout: Duration,
        attempt: impl Fn() -> BoxFuture<'a, Result<T, Fault>>,
        is_forbidden: impl Fn(&T) -> bool,
    ) -> Result<(T, Ticket), Fault> {
        let queue = &self.queue;
        // The proxy's limit applies to every connection alike, as a host's limit does to extra work.
        let ticket = queue.enqueue(RequestProfile::default(), &requester.to_extra_work());
        let mut progress = queue.progress();
        let mut deadline = Instant::now() + timeout;
        let mut denials = 0;
        let mut has_closed_idle_connections = false;
        let mut was_at_limit = false;
        loop {
            if queue.has_waiting_requests() {
                self.idle_connections.close_idle_connections(Duration::ZERO);
            }
            ticket.wait_for_turn(requester, timeout).await?;
            let result = attempt().await;
            let is_closed = match &result {
                Err(Fault { cause: Cause::Truncated { .. }, .. }) => true,
                Err(Fault { cause: Cause::Parent { .. }, retry: RetryPolicy::SameSource, .. }) => false,
                Ok(response) if is_forbidden(response) => false,
                Ok(_) => {
                    self.record_accepted_host(host);
                    ticket.accept(None);
                    return Ok((result?, ticket));
                }
                Err(_) => return Ok((result?, ticket)),
            };
            // Idle connections count towards the proxy's limit too, so first retry without them.
            let has_made_room =
                self.idle_connections.close_idle_connections(Duration::ZERO) && !has_closed_idle_connections;
            let is_alone = !has_made_room && ticket.is_alone();
            if std::mem::replace(&mut progress, queue.progress()) != progress {
                deadline = Instant::now() + timeout;
            }
            let is_limit_ruled_out = is_alone && !was_at_limit;
            if denials == RETRIES_AFTER_ACCESS_DENIED_MAX || is_limit_ruled_out || Instant::now() >= deadline {
                return Ok((result?, ticket));
            }
            drop(result);
            if has_made_room {
                has_closed_idle_connections = true;
                sleep(RETRY_PAUSE).await;
            } else if is_alone {
                // The proxy may still be counting probes and connections that have just been closed.
                denials += 1;
                sleep(2 * RETRY_PAUSE).await;
            } else if (is_closed && queue.is_restricted()) || self.does_parent_refuse_probe(parent, host).await {
                was_at_limit = true;
                denials = 0;
                ticket.refuse(Refusal { needs_retry: true, ..Refusal::default() });
            } else {
                denials += 1;
            }
        }
    }

    async fn does_parent_refuse_probe(&self, parent: &ParentProxy, host: &str) -> bool {
        let accepted_host = self.last_accepted_host.lock().clone();
        let server = format_host_and_port(accepted_host.as_deref().unwrap_or(host), 80);
        let probed = self.connector.probe_parent_proxy(parent, &server, PARENT_PROBE_TIMEOUT).await;
        probed.map_or_else(|fault| fault.retry == RetryPolicy::SameSource, |is_allowed| !is_allowed)
    }

    fn record_accepted_host(&self, host: &str) {
        let mut last = self.last_accepted_host.lock();
        if last.as_deref() != Some(host) {
            *last = Some(host.into());
        }
    }
}
