//! Authentication and rate limits for container registries. Registries require a token even for public images. The node
//! obtains an anonymous token, caches it until it expires, and sends it only to that registry, never to the target of a
//! blob redirect.
//!
//! Registries count manifest requests per IP address, which all nodes share, and respond with 429 above their limit. No
//! node of the site then requests another manifest until the `Retry-After` time has passed. Some registries limit
//! requests for less than a second and give no time, so such a request is retried once, and the pause grows only while
//! the 429 responses continue.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{ACCEPT, AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use http::{HeaderMap, Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::Deserialize;

use super::health::{host_of, retry_after};
use super::records::{FailureScope, RecordKey, ServerState};
use super::{Request, Timeouts, UpstreamResponse, Upstreams, redirect};
use crate::content::{KeyHash, Url};
use crate::family::{RegistryPath, ResourceKind};
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;

const SERVERS_MAX: usize = 256;

/// Memory for all cached tokens, in bytes.
const TOKEN_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Every token counts as at least this many bytes, which also limits the number of tokens.
const TOKEN_BYTES_MIN: u64 = 4096;

/// Timeout for obtaining a token, including its body. It is shorter than the 30 seconds after which clients give up.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a token response, in bytes.
const RESPONSE_MAX: usize = 256 * 1024;

/// Lifetime of a token whose response has no `expires_in`.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(60);

/// Delay before a request is retried after a 429 that names no longer time.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Longest pause after repeated 429 responses that name no time.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Maximum `Retry-After` delay that is honoured. It equals the rate limit window of the largest registry.
const LIMITED_MAX: Duration = Duration::from_secs(6 * 3600);

/// The `Accept` header for manifests. A registry can refuse or convert a manifest whose media type is not listed.
const MANIFEST_MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json, */*;q=0.5";

/// Cached token servers, anonymous tokens and backoff state for container registries.
pub(super) struct TokenCache {
    /// The token server of each registry that has required a token.
    servers: Cache<String, Arc<TokenServer>>,
    tokens: Cache<TokenScope, Arc<RegistryToken>, TokenBytes>,
    /// The last pause of each registry that has responded only with 429 since then.
    backoffs: Cache<String, Duration>,
}

#[derive(Clone)]
struct TokenBytes;

impl Weighter<TokenScope, Arc<RegistryToken>> for TokenBytes {
    fn weight(&self, scope: &TokenScope, token: &Arc<RegistryToken>) -> u64 {
        TOKEN_BYTES_MIN.max((scope.registry.len() + scope.repository.len() + token.bearer.len()) as u64)
    }
}

/// The scope of a token.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TokenScope {
    registry: String,
    repository: String,
}

struct RegistryToken {
    bearer: HeaderValue,
    expires: Timestamp,
}

/// A registry's token endpoint, taken from its `WWW-Authenticate` challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TokenServer {
    realm: Url,
    service: Option<String>,
    /// A fixed scope, if the registry uses the same one for all repositories.
    scope: Option<String>,
}

/// The JSON response of a token server.
#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
    expires_in: Option<u64>,
}

impl Default for TokenCache {
    fn default() -> Self {
        let tokens = Cache::with_weighter((TOKEN_BYTES_MAX / TOKEN_BYTES_MIN) as usize, TOKEN_BYTES_MAX, TokenBytes);
        Self { servers: Cache::new(SERVERS_MAX), tokens, backoffs: Cache::new(SERVERS_MAX) }
    }
}

impl TokenCache {
    /// Returns the pause after another 429 that names no time: twice the previous pause, up to `BACKOFF_MAX`.
    fn next_backoff(&self, registry: String) -> Duration {
        let pause = (self.backoffs.get(&registry).unwrap_or(RETRY_DELAY) * 2).min(BACKOFF_MAX);
        self.backoffs.insert(registry, pause);
        pause
    }
}

impl Upstreams {
    /// Sends one of the node's own requests, adding an anonymous token if a registry requires one. A returned 401 means
    /// that the content requires an account.
    pub(super) async fn send_with_token(&self, mut request: Request) -> Result<UpstreamResponse, Fault> {
        let Some(content) =
            RegistryPath::parse(request.url.path()).filter(|_| !request.headers.contains_key(AUTHORIZATION))
        else {
            return self.send_with_permit(request).await;
        };
        let scope = TokenScope { registry: host_of(&request.url), repository: content.repository.to_owned() };
        if content.kind == ResourceKind::Manifest && request.headers.get(ACCEPT).is_none_or(|accept| accept == "*/*") {
            request.headers.insert(ACCEPT, HeaderValue::from_static(MANIFEST_MEDIA_TYPES));
        }
        let tokens = &self.0.tokens;
        let cached = tokens.servers.get(&scope.registry);
        let token = match &cached {
            Some(server) => self.token_for(&scope, server, request.timeouts).await?,
            None => None,
        };
        let response = self.send_to_registry(request.try_clone(), token.as_deref()).await?;
        let server = (response.status == StatusCode::UNAUTHORIZED).then(|| token_server(&response)).flatten();
        let Some(server) = server.filter(|server| token.is_some() || Some(server) != cached.as_deref()) else {
            return Ok(response);
        };
        if let Some(token) = token {
            tokens.tokens.remove_if(&scope, |other| Arc::ptr_eq(other, &token));
        }
        let server = Arc::new(server);
        tokens.servers.insert(scope.registry.clone(), server.clone());
        match self.token_for(&scope, &server, request.timeouts).await? {
            Some(token) => {
                // Drain the 401 response so that its connection can be reused.
                drop(redirect::buffer_redirect_body(response).await);
                self.send_to_registry(request, Some(&token)).await
            }
            None => Ok(response),
        }
    }

    async fn send_to_registry(
        &self,
        mut request: Request,
        token: Option<&RegistryToken>,
    ) -> Result<UpstreamResponse, Fault> {
        let url = request.url.clone();
        let is_counted = RegistryPath::parse(url.path()).is_some_and(|content| content.kind == ResourceKind::Manifest);
        if let Some(fault) = self.0.records.fault(&limit_of(&url)).filter(|_| is_counted) {
            return Err(fault);
        }
        request.headers.extend(token.map(|token| (AUTHORIZATION, token.bearer.clone())));
        let named_time = |response: &UpstreamResponse| retry_after(&response.headers, self.0.clock.now(), LIMITED_MAX);
        let is_limited = |response: &UpstreamResponse| response.status == StatusCode::TOO_MANY_REQUESTS;
        let mut response = self.send_with_permit(request.try_clone()).await?;
        if is_limited(&response) && named_time(&response).is_none_or(|time| time <= RETRY_DELAY) {
            // Release the connection during the delay.
            drop(response);
            tokio::time::sleep(RETRY_DELAY).await;
            response = self.send_with_permit(request).await?;
        }
        if !is_counted {
            return Ok(response);
        }
        if !is_limited(&response) {
            self.0.tokens.backoffs.remove(&host_of(&url));
            return Ok(response);
        }
        // Concurrent requests that are refused together start only one pause.
        let backoff = || self.remaining_backoff(&url).is_zero().then(|| self.0.tokens.next_backoff(host_of(&url)));
        if let Some(time) = named_time(&response).or_else(backoff) {
            let (registry, seconds) = (url.host(), time.as_secs());
            tracing::warn!(registry, seconds, "the registry is rate-limiting this site's image requests");
            self.back_off(&url, time);
        }
        Ok(response)
    }

    /// Returns how much longer manifest requests to this URL's registry are paused.
    pub fn remaining_backoff(&self, url: &Url) -> Duration {
        let record = self.0.records.get(&limit_of(url));
        record.map_or(Duration::ZERO, |record| record.until.since(self.0.clock.now()))
    }

    /// Pauses manifest requests to this URL's registry for `time`.
    pub fn back_off(&self, url: &Url, time: Duration) {
        let fault = Fault::status(url.host(), StatusCode::TOO_MANY_REQUESTS, &HeaderMap::new());
        self.0.records.insert(limit_of(url), ServerState::Fault(fault), time.min(LIMITED_MAX));
    }

    /// Returns a token for a repository, or `None` if anonymous access is refused. Concurrent callers share one token
    /// request.
    async fn token_for(
        &self,
        scope: &TokenScope,
        server: &TokenServer,
        timeout: Timeouts,
    ) -> Result<Option<Arc<RegistryToken>>, Fault> {
        let (tokens, now) = (&self.0.tokens.tokens, self.0.clock.now());
        tokens.remove_if(scope, |token| token.expires <= now);
        let ask = async {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static("application/json"))]);
            let url = server.url_for(&scope.repository);
            let request = Request { method: Method::GET, url, headers, body: None, timeouts: timeout };
            let response = self.fetch_boxed(request).await.map_err(Some)?;
            match response.status.as_u16() {
                200 => read_token_response(response, now).await.map(Arc::new).map_err(Some),
                400..=404 => Err(None),
                _ => Err(Some(Fault::status(response.url.host(), response.status, &response.headers))),
            }
        };
        let token = tokio::time::timeout(TOKEN_TIMEOUT, tokens.get_or_insert_async(scope, ask)).await;
        match token.map_err(|_| Fault::new(Cause::TooSlow { host: server.realm.host().into() }))? {
            Ok(token) => Ok(Some(token)),
            Err(None) => Ok(None),
            Err(Some(fault)) => Err(fault),
        }
    }

    /// Boxes the future to allow recursion, because [`Self::fetch`] can itself request tokens.
    fn fetch_boxed(&self, request: Request) -> BoxFuture<'_, Result<UpstreamResponse, Fault>> {
        Box::pin(self.fetch(request))
    }
}

/// Returns the key by which all nodes identify the registry of a URL.
pub fn registry_key(url: &Url) -> KeyHash {
    KeyHash::of(host_of(url).as_bytes())
}

fn limit_of(url: &Url) -> RecordKey {
    (FailureScope::Registry, host_of(url))
}

async fn read_token_response(mut response: UpstreamResponse, now: Timestamp) -> Result<RegistryToken, Fault> {
    let (text, end) = response.body.read_up_to(RESPONSE_MAX).await;
    end?;
    parse_token(&text, now).ok_or_else(|| Fault::malformed(response.url.host(), "a token response without a token"))
}

fn parse_token(text: &[u8], now: Timestamp) -> Option<RegistryToken> {
    let given: TokenResponse = serde_json::from_slice(text).ok()?;
    let token = given.token.or(given.access_token).filter(|token| !token.is_empty())?;
    let mut bearer = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    bearer.set_sensitive(true);
    Some(RegistryToken { bearer, expires: now + given.expires_in.map_or(DEFAULT_TOKEN_LIFETIME, Duration::from_secs) })
}

/// Extracts the token server from a registry's 401 response.
fn token_server(response: &UpstreamResponse) -> Option<TokenServer> {
    let challenges = response.headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
    challenges.filter_map(|challenge| TokenServer::from_challenge(&response.url, challenge)).next()
}

impl TokenServer {
    /// Reads `Bearer realm="URL",service="NAME",scope="repository:NAME:pull"`.
    fn from_challenge(registry: &Url, challenge: &str) -> Option<Self> {
        let (scheme, parameters) = challenge.trim_start().split_once(' ')?;
        let mut server = None;
        let (mut service, mut scope) = (None, None);
        for (name, value) in challenge_parameters(parameters).filter(|_| scheme.eq_ignore_ascii_case("bearer")) {
            match &*name.to_ascii_lowercase() {
                "realm" => server = redirect::redirect_target(registry, value.as_bytes()),
                "service" => service = Some(value.to_owned()),
                "scope" => scope = Some(value.to_owned()).filter(|scope| !scope.starts_with("repository:")),
                _ => {}
            }
        }
        Some(Self { realm: server?, service, scope })
    }

    fn url_for(&self, repository: &str) -> Url {
        let scope = self.scope.clone().unwrap_or_else(|| format!("repository:{repository}:pull"));
        let parameters = self.service.iter().map(|service| ("service", service)).chain([("scope", &scope)]);
        let query = parameters.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
        let path = self.realm.path_and_query();
        let sign = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{sign}{}", query.collect::<Vec<_>>().join("&"));
        self.realm.with_path_and_query(&path).unwrap_or_else(|_| self.realm.clone())
    }
}

/// Parses comma-separated `name="value"` or `name=value` parameters. Quoted values can contain commas.
fn challenge_parameters(mut text: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        let (name, rest) = text.split_once('=')?;
        let (value, rest) = match rest.trim_start().strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => rest.split_once(',').unwrap_or((rest, "")),
        };
        text = rest;
        Some((name.trim_matches([' ', '\t', ',']), value.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_challenge_yields_token_url() {
        let url_for = |challenge: &str| {
            let registry = Url::parse("https://registry.example.org/v2/lab/a/manifests/1").unwrap();
            let server = TokenServer::from_challenge(&registry, challenge)?;
            Some(server.url_for("lab/a").to_string())
        };
        let scope = "scope=repository%3Alab%2Fa%3Apull";
        for (challenge, url) in [
            (
                "Bearer realm=\"https://auth.example.org/token\",service=\"registry\",scope=\"repository:x:pull,push\"",
                format!("https://auth.example.org/token?service=registry&{scope}"),
            ),
            (
                "bearer  Realm = \"https://auth.example.org/token?a=b\" , error=invalid",
                format!("https://auth.example.org/token?a=b&{scope}"),
            ),
            ("Bearer realm=\"/auth\"", format!("https://registry.example.org/auth?{scope}")),
            (
                "Bearer realm=\"https://auth.example.org/\",scope=\"all\"",
                "https://auth.example.org/?scope=all".to_owned(),
            ),
        ] {
            assert_eq!(url_for(challenge), Some(url), "{challenge}");
        }
        for none in [
            "",
            "Bearer",
            "Bearer realm=\"",
            "Bearer service=\"registry\"",
            "Bearer realm=\"http://auth.example.org/\"",
            "Basic realm=\"https://auth.example.org/\"",
        ] {
            assert_eq!(url_for(none), None, "{none}");
        }
    }

    #[test]
    fn large_tokens_stay_within_the_memory_limit() {
        let tokens = TokenCache::default().tokens;
        let bearer = HeaderValue::try_from("x".repeat(200 * 1024)).unwrap();
        for number in 0..1000 {
            let scope = TokenScope { registry: "example.org".into(), repository: number.to_string() };
            tokens.insert(scope, Arc::new(RegistryToken { bearer: bearer.clone(), expires: Timestamp(0) }));
        }
        assert!((tokens.len() * bearer.len()) as u64 <= TOKEN_BYTES_MAX, "{} tokens", tokens.len());
    }

    #[test]
    fn repeated_429_doubles_the_pause_up_to_a_minute() {
        let tokens = TokenCache::default();
        let pauses = [(); 7].map(|()| tokens.next_backoff("a.example.org".into()).as_secs());
        assert_eq!(pauses, [2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(tokens.next_backoff("b.example.org".into()).as_secs(), 2);
    }

    #[test]
    fn token_is_read_from_token_or_access_token() {
        let now = Timestamp(1000);
        let read = |text: &str| {
            let token = parse_token(text.as_bytes(), now)?;
            Some((token.bearer.to_str().unwrap().to_owned(), token.expires.since(now).as_secs()))
        };
        assert_eq!(read(r#"{"token": "a", "expires_in": 300}"#), Some(("Bearer a".into(), 300)));
        assert_eq!(read(r#"{"access_token": "b", "issued_at": "now"}"#), Some(("Bearer b".into(), 60)));
        for none in ["{}", r#"{"token": ""}"#, "<html>", r#"{"token": "a\nb"}"#] {
            assert_eq!(read(none), None, "{none}");
        }
    }
}
