//! Anonymous requests to origins, with the tokens that container registries require even for public images.

use std::collections::HashMap;
use std::time::Duration;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::registry::{BearerToken, RegistryPath, TOKEN_RESPONSE_BYTES_MAX, TOKEN_TIMEOUT, TokenServer};
use imirror_common::url::{KeyHash, Url};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Proxy;
use super::failure::{Failure, FailureKind};
use super::http_client::{UpstreamResponse, with_timeout};

/// Maximum number of cached bearer tokens for container registries. Together with `TOKEN_RESPONSE_BYTES_MAX`, this
/// limits their memory to 16 MiB.
const CACHED_TOKENS_MAX: usize = 64;

/// The longest time for which a container registry's bearer token is cached.
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(3600);

/// The anonymous bearer token for each image repository, with its expiry time.
#[derive(Default)]
pub(super) struct RegistryTokens(Mutex<HashMap<KeyHash, (HeaderValue, Instant)>>);

impl RegistryTokens {
    fn get(&self, repository: KeyHash) -> Option<HeaderValue> {
        self.0.lock().get(&repository).filter(|(_, expiry)| Instant::now() < *expiry).map(|(token, _)| token.clone())
    }

    fn insert(&self, repository: KeyHash, token: &BearerToken) {
        let mut tokens = self.0.lock();
        if tokens.len() >= CACHED_TOKENS_MAX {
            tokens.clear();
        }
        tokens.insert(repository, (token.bearer.clone(), Instant::now() + token.lifetime.min(TOKEN_LIFETIME_MAX)));
    }
}

impl Proxy {
    /// Sends a request without a body to an origin and follows redirects. If a registry requires a token, an anonymous
    /// one is obtained, so a returned 401 means that the content requires an account.
    pub(super) async fn fetch_anonymously(
        &self,
        method: Method,
        url: &Url,
        mut headers: HeaderMap,
    ) -> Result<UpstreamResponse, Failure> {
        let Some(path) = RegistryPath::parse(url.path()) else {
            return self.http.fetch_following_redirects(method, url, headers).await;
        };
        let repository = KeyHash::of(format!("{}/{}", url.authority(), path.repository).as_bytes());
        headers.extend(self.tokens.get(repository).map(|token| (AUTHORIZATION, token)));
        let response = self.http.fetch_following_redirects(method.clone(), url, headers.clone()).await?;
        if response.status != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let Some(server) = TokenServer::from_headers(url, &response.headers) else { return Ok(response) };
        response.body.discard().await;
        let token_url = server.token_url_for_repository(path.repository);
        let token =
            with_timeout(TOKEN_TIMEOUT, FailureKind::NoResponse, &token_url, self.fetch_token(&token_url)).await?;
        self.tokens.insert(repository, &token);
        headers.insert(AUTHORIZATION, token.bearer);
        self.http.fetch_following_redirects(method, url, headers).await
    }

    async fn fetch_token(&self, url: &Url) -> Result<BearerToken, Failure> {
        let response = self
            .http
            .fetch_following_redirects(Method::GET, url, HeaderMap::new())
            .await?
            .require_status(StatusCode::OK)
            .await?;
        let text = response.body.read_to_end(TOKEN_RESPONSE_BYTES_MAX, &self.memory).await?;
        let message = || format!("the registry's token service {} sent a response without a token", url.authority());
        BearerToken::parse(&text).ok_or_else(|| Failure::new(FailureKind::InvalidContent, message()))
    }
}
