//! Turns a caller's request into exchanges with upstream, and records what they show about each host.
//!
//! A redirect, a registry's demand for a token (`registries`) or an error (`repetition`) causes a further exchange.

pub(super) mod registries;
mod repetition;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::LOCATION;
use imirror_base::fault::{Cause, ErrorSource, Fault};
use imirror_base::os::clock::Clock;
use imirror_content::rules::access::{AccessRequest, Referral};
use imirror_content::{Url, is_same_origin};

use super::connections::dial::DOWN_HOST_CONNECT_TIMEOUT;
use super::connections::next_hop::NextHop;
use super::headers;
use super::host_health::HostHealth;
use super::host_health::outages::is_overload_status;
use super::http_versions::exchange::Exchange;
use super::limits::dispatch::HostLimits;
use super::redirect::{self, ReleaseRedirects};
use super::request::{OutgoingRequest, Request, Sender, UpstreamResponse};
use super::transport::HttpTransport;
use registries::RegistryClient;
use repetition::send_with_repetition;

/// How long a download waits for its response before its host is reported. apt and dnf give up after 30 seconds.
const SILENCE_FOR_ALARM: Duration = Duration::from_secs(20);

/// The upstream HTTP client.
pub struct UpstreamClient {
    host_health: Arc<HostHealth>,
    transport: Arc<HttpTransport>,
    limits: Arc<HostLimits>,
    registries: RegistryClient,
    release_redirects: ReleaseRedirects,
    clock: Clock,
}

impl UpstreamClient {
    pub(super) fn new(
        host_health: Arc<HostHealth>,
        transport: Arc<HttpTransport>,
        limits: Arc<HostLimits>,
        clock: Clock,
    ) -> Self {
        let registries = RegistryClient::new(host_health.clone(), clock.clone());
        Self { host_health, transport, limits, registries, release_redirects: ReleaseRedirects::default(), clock }
    }

    /// Returns where the Release files that this client has fetched were redirected.
    pub fn release_redirects(&self) -> &ReleaseRedirects {
        &self.release_redirects
    }

    /// Sends one request without following redirects. Any response that is valid HTTP is passed through.
    ///
    /// This function forwards clients' requests for arbitrary pages, and one slow or overloaded page says little about
    /// its host. A response timeout, a 429 or a 503 is therefore not recorded. Only connection failures mark the host
    /// as down.
    ///
    /// # Errors
    /// Fails if no response headers are received, or with `Malformed` if the response does not match the request.
    pub async fn send(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.send_and_record_health(request, Sender::Client).await
    }

    /// Sends a GET or HEAD request and follows redirects. Each redirect target must be a destination that the node is
    /// allowed to connect to.
    ///
    /// # Errors
    /// The same as for [`Self::send`], and `RedirectLoop`.
    pub async fn fetch(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.fetch_with_redirect_policy(request, false).await
    }

    /// Like [`Self::fetch`]. Set `is_verified_by_digest` if the content will be verified against a digest: redirects
    /// from HTTPS to plain HTTP are then followed too. Otherwise such a redirect is passed to the client.
    ///
    /// # Errors
    /// The same as for [`Self::fetch`].
    pub async fn fetch_with_redirect_policy(
        &self,
        mut request: Request,
        is_verified_by_digest: bool,
    ) -> Result<UpstreamResponse, Fault> {
        let target = if is_verified_by_digest { redirect::parse_location } else { redirect::safe_redirect_target };
        if self.host_health.is_host_down(&request.url) {
            request.timeouts.connect = request.timeouts.connect.min(DOWN_HOST_CONNECT_TIMEOUT);
        }
        let access = request.settle_access()?;
        let mut visited = vec![request.url.clone()];
        let mut redirect = None;
        loop {
            let result = self.registries.send_with_token(self, request.clone_without_body()).await;
            let response = match (result, redirect.take()) {
                (Ok(response), _) => response,
                // The redirect's target is blocked for this node, or its TLS handshake failed. Pass the redirect to the
                // client, which may be allowed to reach the target or may trust its certificate.
                (Err(fault), Some(redirect)) if is_blocked_destination_or_tls_failure(&fault) => return Ok(redirect),
                // The client did not choose the redirect's target, so attribute the error to upstream.
                (Err(fault), _) if visited.len() > 1 => {
                    return Err(Fault { error_source: ErrorSource::Upstream, ..fault });
                }
                (Err(fault), _) => return Err(fault),
            };
            let is_redirect = redirect::is_followed_redirect(response.status);
            let location = if is_redirect { response.headers.get(LOCATION) } else { None };
            let host: Arc<str> = request.url.host().into();
            // A redirect that the node does not follow is passed through unchanged.
            let Some(target) = location.and_then(|location| target(&request.url, location.as_bytes())) else {
                self.release_redirects.record(&visited[0], &response);
                self.host_health.pause_repository_if_limited(&visited[0], &response);
                return Ok(response);
            };
            if visited.contains(&target) || visited.len() > redirect::REDIRECTS_MAX {
                return Err(Fault::new(Cause::RedirectLoop { host }));
            }
            if !is_same_origin(&request.url, &target) {
                headers::remove_client_identifying_headers(&mut request.headers);
            }
            let server = match response.via {
                NextHop::Direct(address) => Some(address.ip()),
                NextHop::Parent(_) | NextHop::Peer(_) => host.parse().ok(),
            };
            let referral = Referral::Redirect { from: request.url.clone(), server };
            request.requester = request.requester.admitted_as(access.referred_by(referral));
            redirect = redirect::buffer_redirect_body(response).await;
            visited.push(target.clone());
            request.url = target;
        }
    }

    /// Sends one request and records whether the host is up or down. A response timeout, a 429 or a 503 is recorded
    /// only if the node makes the request itself instead of forwarding it for a client.
    pub(super) async fn send_and_record_health(
        &self,
        mut request: Request,
        sender: Sender,
    ) -> Result<UpstreamResponse, Fault> {
        let url = request.url.clone();
        let headers = request.headers.clone();
        let access = request.settle_access()?;
        let is_own_request = sender == Sender::Node;
        // The host may refuse a second attempt only because it is serving the first.
        let records_failure = !request.requester.is_second_attempt();
        let mut result = if request.is_repeated_after_error && records_failure {
            send_with_repetition(&self.host_health, &self.clock, request, |request| self.send_once(request, sender))
                .await
        } else {
            self.send_once(request, sender).await
        };
        if !records_failure && !result.as_ref().is_ok_and(|response| response.status.as_u16() < 400) {
            return result;
        }
        if is_own_request {
            self.record_download(&url, access.facts(), &mut result);
        }
        match &result {
            Ok(response) if is_own_request || !is_overload_status(response.status) => {
                self.host_health.record_host_response(&url, access.facts(), response)
            }
            Err(fault) if is_own_request || !matches!(fault.cause, Cause::NoResponse { .. }) => {
                self.host_health.record_host_failure(&url, &access, headers, fault);
            }
            _ => {}
        }
        result
    }

    async fn send_once(&self, request: Request, sender: Sender) -> Result<UpstreamResponse, Fault> {
        let (request, body) = self.transport.prepare(request, sender).boxed().await?;
        let exchange = if sender == Sender::Node && request.is_repeatable {
            self.send_and_report_silence(&request).await?
        } else {
            self.transport.exchange(&request, body).await?
        };
        self.transport.validate(request, exchange).await
    }

    /// Tells the health report how a download ends. Its headers alone prove no success.
    fn record_download(&self, url: &Url, access: &AccessRequest, result: &mut Result<UpstreamResponse, Fault>) {
        match result {
            Ok(response) => {
                self.host_health.record_download_status(url, response);
                if response.status.is_success() || response.status == http::StatusCode::NOT_MODIFIED {
                    let (host_health, url) = (self.host_health.clone(), url.clone());
                    response.body.observe_end(Box::new(move |fault| host_health.record_end_of_download(&url, fault)));
                }
            }
            Err(fault) if matches!(fault.cause, Cause::Truncated { .. } | Cause::Malformed { .. }) => {
                self.host_health.record_closed_connection(url, access, fault);
            }
            Err(_) => {}
        }
    }

    /// A silent host would otherwise be noticed only at the request's timeout, which most clients do not wait for.
    async fn send_and_report_silence(&self, request: &OutgoingRequest<'_>) -> Result<Exchange, Fault> {
        let mut sending = self.limits.send(request).boxed();
        loop {
            if let Some(result) = request.requester.unless_silent_for(SILENCE_FOR_ALARM, &mut sending).await {
                return result;
            }
            if !request.requester.is_queued() {
                self.host_health.record_unanswered_download(&request.url, request.access.facts(), SILENCE_FOR_ALARM);
            }
        }
    }
}

/// Returns whether the request failed because this node blocks the destination, or because of TLS. The client might
/// succeed with the same request.
fn is_blocked_destination_or_tls_failure(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::DestinationForbidden { .. } | Cause::Tls { .. })
}
