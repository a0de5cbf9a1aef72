//! Handles parent proxies that limit the connections per IP address. A node reaches such a limit easily, because it
//! connects on behalf of all its clients. The proxy then closes new connections without a response or, like Squid with
//! `maxconn`, denies every request. The node retries until one of its other connections has closed.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::UpstreamClient;
use super::parent::format_host_and_port;
use crate::fault::{Cause, Fault, RetryPolicy};

/// Interval between retries while the parent proxy is at its connection limit.
const PROXY_LIMIT_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for the probe that checks whether the parent proxy currently accepts any request from this node.
const PARENT_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// If the parent proxy denies a request this many times while it accepts a probe request, the proxy is not at its
/// connection limit. Its access rules deny the request itself, so retrying stops.
const RETRIES_AFTER_ACCESS_DENIED_MAX: usize = 2;

impl UpstreamClient {
    /// Runs `attempt`, retrying while the parent proxy appears to be at its connection limit. Gives up after
    /// `timeout`, or when this node has no other connections to the proxy. `is_forbidden` identifies a response as a
    /// denial by the proxy's access rules.
    pub(super) async fn retry_while_parent_at_connection_limit<'a, T>(
        &self,
        host: &str,
        timeout: Duration,
        attempt: impl Fn() -> BoxFuture<'a, Result<T, Fault>>,
        is_forbidden: impl Fn(&T) -> bool,
    ) -> Result<T, Fault> {
        let deadline = Instant::now() + timeout;
        let mut denials = 0;
        loop {
            let result = attempt().await;
            let Some(parent) = self.0.connector.parent_proxy_for(host) else { return result };
            let is_closed = match &result {
                Err(Fault { cause: Cause::Truncated { .. }, .. }) => true,
                Err(Fault { cause: Cause::Parent { .. }, retry: RetryPolicy::SameSource, .. }) => false,
                Ok(response) if is_forbidden(response) => false,
                Ok(_) => {
                    self.0.connector.record_host_accepted_by_parent(host);
                    return result;
                }
                Err(_) => return result,
            };
            let has_other_connections = self.0.connector.parent_connection_count() > usize::from(result.is_ok());
            if !has_other_connections || denials == RETRIES_AFTER_ACCESS_DENIED_MAX || Instant::now() >= deadline {
                return result;
            }
            // Close this connection and the idle ones, because they count towards the parent proxy's connection limit.
            drop(result);
            self.0.pool.clear();
            let is_at_limit = is_closed || {
                let accepted_host = self.0.connector.last_host_accepted_by_parent();
                let server = format_host_and_port(accepted_host.as_deref().unwrap_or(host), 80);
                let probed = self.probe_parent_with_destination(parent, &server, PARENT_PROBE_TIMEOUT).await;
                probed.is_err_and(|fault| fault.retry == RetryPolicy::SameSource)
            };
            match is_at_limit {
                true => sleep(PROXY_LIMIT_RETRY_INTERVAL).await,
                false => denials += 1,
            }
        }
    }
}
