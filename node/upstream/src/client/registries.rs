//! Authentication and rate limits for container registries. Registries require a token even for public images. The node
//! obtains an anonymous token, caches it until it expires, and sends it only to that registry, never to the target of a
//! blob redirect.
//!
//! Registries count manifest requests per public IP address, which all nodes share, and respond with 429 above their
//! limit. No node of the site then requests another manifest until the `Retry-After` time has passed. Some registries
//! limit requests for less than a second and send no `Retry-After`. A request that gets such a 429 is retried once. If
//! the 429 responses continue, manifest requests pause for increasingly long.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{ACCEPT, AUTHORIZATION, HeaderValue};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_common::registry::{
    BearerToken, MANIFEST_ACCEPT_HEADER, TOKEN_RESPONSE_BYTES_MAX, TOKEN_TIMEOUT, TokenServer,
};
use imirror_content::family::{RegistryPath, ResourceKind};
use imirror_content::rules::access::{Admitted, Referral};
use imirror_content::{KeyHash, Url};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::UpstreamClient;
use crate::host_health::outages::parse_retry_after;
use crate::host_health::{HostHealth, REGISTRY_RETRY_AFTER_MAX};
use crate::limits::requester::Requester;
use crate::redirect;
use crate::request::{Request, Sender, Timeouts, UpstreamResponse};

const TRACKED_REGISTRIES_MAX: usize = 256;

/// Maximum memory for all cached registry tokens, in bytes.
const TOKEN_CACHE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Every cached registry token counts as at least this many bytes towards `TOKEN_CACHE_BYTES_MAX`, so that the memory
/// limit also caps the number of tokens.
const BYTES_COUNTED_PER_TOKEN_MIN: u64 = 4096;

/// Delay before a registry request is retried after a 429. The request is retried only if `Retry-After` is absent or no
/// longer than this delay.
const RATE_LIMIT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The longest pause in manifest requests to a registry after repeated 429 responses without `Retry-After`.
const MANIFEST_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Cached token servers, anonymous tokens and backoff state for container registries.
struct RegistryTokensAndBackoffs {
    /// The token server of each registry that has required a token.
    servers: Cache<String, Arc<TokenServer>>,
    tokens: Cache<TokenScope, Arc<RegistryToken>, TokenSizeWeighter>,
    /// For each registry that keeps responding with 429, the length of the last pause in manifest requests. Any other
    /// response removes the registry from this table.
    backoffs: Cache<String, Duration>,
}

#[derive(Clone)]
struct TokenSizeWeighter;

impl Weighter<TokenScope, Arc<RegistryToken>> for TokenSizeWeighter {
    fn weight(&self, scope: &TokenScope, token: &Arc<RegistryToken>) -> u64 {
        BYTES_COUNTED_PER_TOKEN_MIN.max((scope.registry.len() + scope.repository.len() + token.bearer.len()) as u64)
    }
}

/// The registry and repository for which a token is valid.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TokenScope {
    registry: String,
    repository: String,
}

struct RegistryToken {
    bearer: HeaderValue,
    expires: Timestamp,
}

impl Default for RegistryTokensAndBackoffs {
    fn default() -> Self {
        let tokens = Cache::with_weighter(
            (TOKEN_CACHE_BYTES_MAX / BYTES_COUNTED_PER_TOKEN_MIN) as usize,
            TOKEN_CACHE_BYTES_MAX,
            TokenSizeWeighter,
        );
        Self { servers: Cache::new(TRACKED_REGISTRIES_MAX), tokens, backoffs: Cache::new(TRACKED_REGISTRIES_MAX) }
    }
}

impl RegistryTokensAndBackoffs {
    /// Returns how long to pause manifest requests after another 429 without `Retry-After`: twice the registry's
    /// previous pause, up to `MANIFEST_BACKOFF_MAX`.
    fn next_backoff(&self, registry: String) -> Duration {
        let pause = (self.backoffs.get(&registry).unwrap_or(RATE_LIMIT_RETRY_DELAY) * 2).min(MANIFEST_BACKOFF_MAX);
        self.backoffs.insert(registry, pause);
        pause
    }
}

/// Adds tokens to the requests for container registries, and obeys their rate limits.
pub(super) struct RegistryClient {
    state: RegistryTokensAndBackoffs,
    /// Keeps the pauses in manifest requests.
    host_health: Arc<HostHealth>,
    clock: Clock,
}

impl RegistryClient {
    pub(super) fn new(host_health: Arc<HostHealth>, clock: Clock) -> Self {
        Self { state: RegistryTokensAndBackoffs::default(), host_health, clock }
    }

    /// Sends a request that the node makes itself, and adds an anonymous bearer token if a container registry requires
    /// one. If the result is still a 401, the content requires an account.
    pub(super) async fn send_with_token(
        &self,
        client: &UpstreamClient,
        mut request: Request,
    ) -> Result<UpstreamResponse, Fault> {
        let has_credentials = request.headers.contains_key(AUTHORIZATION);
        let registry_path = if has_credentials { None } else { RegistryPath::parse(request.url.path()) };
        let Some(registry_path) = registry_path else {
            return client.send_and_record_health(request, Sender::Node).await;
        };
        let scope =
            TokenScope { registry: request.url.host_and_port(), repository: registry_path.repository.to_owned() };
        if registry_path.kind == ResourceKind::Manifest
            && request.headers.get(ACCEPT).is_none_or(|accept| accept == "*/*")
        {
            request.headers.insert(ACCEPT, HeaderValue::from_static(MANIFEST_ACCEPT_HEADER));
        }
        Box::pin(self.send_within_scope(client, request, scope)).await
    }

    /// Sends `request` with the cached token for `scope`, and again with a new token if the registry demands one.
    async fn send_within_scope(
        &self,
        client: &UpstreamClient,
        request: Request,
        scope: TokenScope,
    ) -> Result<UpstreamResponse, Fault> {
        let tokens = &self.state;
        let cached = tokens.servers.get(&scope.registry);
        let token = match &cached {
            Some(server) => {
                self.anonymous_token_for(client, &scope, server, request.timeouts, request.requester.admission()?)
                    .await?
            }
            None => None,
        };
        let mut response = self.send_to_registry(client, request.clone_without_body(), token.as_deref()).await?;
        if response.status != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let server = TokenServer::from_headers(&response.url, &response.headers);
        let Some(server) = server.filter(|server| token.is_some() || Some(server) != cached.as_deref()) else {
            return Ok(response);
        };
        if let Some(token) = token {
            tokens.tokens.remove_if(&scope, |other| Arc::ptr_eq(other, &token));
        }
        let server = Arc::new(server);
        tokens.servers.insert(scope.registry.clone(), server.clone());
        // The token request may need the lane of the 401 response. Reading a short body also frees its connection.
        if response.body.length().is_some_and(|length| length <= redirect::REDIRECT_BODY_BYTES_MAX) {
            let _ = response.body.buffer_whole_body().await;
        }
        response.body.leave_queue();
        match self
            .anonymous_token_for(client, &scope, &server, request.timeouts, request.requester.admission()?)
            .await?
        {
            Some(token) => {
                drop(response);
                self.send_to_registry(client, request, Some(&token)).await
            }
            None => Ok(response),
        }
    }

    async fn send_to_registry(
        &self,
        client: &UpstreamClient,
        mut request: Request,
        token: Option<&RegistryToken>,
    ) -> Result<UpstreamResponse, Fault> {
        let url = request.url.clone();
        let is_manifest =
            RegistryPath::parse(url.path()).is_some_and(|registry_path| registry_path.kind == ResourceKind::Manifest);
        if is_manifest && let Some(fault) = self.host_health.manifest_pause_error(&url) {
            return Err(fault);
        }
        if let Some(token) = token {
            request.headers.insert(AUTHORIZATION, token.bearer.clone());
        }
        let retry_after = |response: &UpstreamResponse| {
            parse_retry_after(&response.headers, self.clock.now(), REGISTRY_RETRY_AFTER_MAX)
        };
        let is_limited = |response: &UpstreamResponse| response.status == StatusCode::TOO_MANY_REQUESTS;
        let mut response = client.send_and_record_health(request.clone_without_body(), Sender::Node).await?;
        if is_limited(&response) && retry_after(&response).is_none_or(|delay| delay <= RATE_LIMIT_RETRY_DELAY) {
            // Drop the 429 response, so that its connection is not held while waiting to retry.
            drop(response);
            tokio::time::sleep(RATE_LIMIT_RETRY_DELAY).await;
            response = client.send_and_record_health(request, Sender::Node).await?;
        }
        if !is_manifest {
            return Ok(response);
        }
        if !is_limited(&response) {
            self.state.backoffs.remove(&url.host_and_port());
            return Ok(response);
        }
        // Do not lengthen a pause that is already running, so that concurrent requests that all get a 429 count only
        // once.
        let backoff = || {
            let is_paused = !self.host_health.remaining_rate_limit_pause(&url).is_zero();
            if is_paused { None } else { Some(self.state.next_backoff(url.host_and_port())) }
        };
        if let Some(delay) = retry_after(&response).or_else(backoff) {
            let registry = url.host();
            let seconds = delay.as_secs();
            tracing::warn!(registry, seconds, "the registry is rate-limiting this site's image requests");
            self.host_health.pause_manifest_requests(&url, delay);
        }
        Ok(response)
    }

    /// Returns an anonymous token for a repository in a container registry, or `None` if anonymous access is refused.
    /// Concurrent callers share one token request.
    async fn anonymous_token_for(
        &self,
        client: &UpstreamClient,
        scope: &TokenScope,
        server: &TokenServer,
        timeouts: Timeouts,
        admitted: &Admitted,
    ) -> Result<Option<Arc<RegistryToken>>, Fault> {
        let tokens = &self.state.tokens;
        let now = self.clock.now();
        tokens.remove_if(scope, |token| token.expires <= now);
        let fetch_token = async {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static("application/json"))]);
            let url = server.token_url_for_repository(&scope.repository);
            let requester = Requester::for_all_clients(&admitted.referred_by(Referral::TokenService));
            let request = Request { timeouts, ..Request::new(Method::GET, url, headers, requester) };
            let response = fetch_boxed(client, request).await.map_err(Some)?;
            match response.status.as_u16() {
                200 => read_token_response(response, now).await.map(Arc::new).map_err(Some),
                400..=404 => Err(None),
                _ => Err(Some(Fault::from_http_status(response.url.host(), response.status, &response.headers))),
            }
        };
        let token = tokio::time::timeout(TOKEN_TIMEOUT, tokens.get_or_insert_async(scope, fetch_token)).await;
        match token.map_err(|_| Fault::new(Cause::TooSlow { host: server.realm.host().into() }))? {
            Ok(token) => Ok(Some(token)),
            Err(None) => Ok(None),
            Err(Some(fault)) => Err(fault),
        }
    }
}

/// Boxes the future to allow recursion, because [`UpstreamClient::fetch`] can itself request tokens.
fn fetch_boxed(client: &UpstreamClient, request: Request) -> BoxFuture<'_, Result<UpstreamResponse, Fault>> {
    Box::pin(client.fetch(request))
}

/// Returns the key that identifies the container registry of `url`. All nodes compute the same key.
pub fn registry_key(url: &Url) -> KeyHash {
    KeyHash::of(url.host_and_port().as_bytes())
}

async fn read_token_response(mut response: UpstreamResponse, now: Timestamp) -> Result<RegistryToken, Fault> {
    let (text, read_result) = response.body.read_up_to(TOKEN_RESPONSE_BYTES_MAX).await;
    read_result?;
    let BearerToken { bearer, lifetime } = BearerToken::parse(&text)
        .ok_or_else(|| Fault::malformed_response(response.url.host(), "a token response without a token"))?;
    Ok(RegistryToken { bearer, expires: now + lifetime })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_tokens_stay_within_the_memory_limit() {
        let tokens = RegistryTokensAndBackoffs::default().tokens;
        let bearer = HeaderValue::try_from("x".repeat(200 * 1024)).unwrap();
        for number in 0..1000 {
            let scope = TokenScope { registry: "example.org".into(), repository: number.to_string() };
            tokens.insert(scope, Arc::new(RegistryToken { bearer: bearer.clone(), expires: Timestamp(0) }));
        }
        assert!((tokens.len() * bearer.len()) as u64 <= TOKEN_CACHE_BYTES_MAX, "{} tokens", tokens.len());
    }

    #[test]
    fn repeated_429_doubles_the_pause_up_to_a_minute() {
        let tokens = RegistryTokensAndBackoffs::default();
        let pauses = [(); 7].map(|()| tokens.next_backoff("a.example.org".into()).as_secs());
        assert_eq!(pauses, [2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(tokens.next_backoff("b.example.org".into()).as_secs(), 2);
    }
}
