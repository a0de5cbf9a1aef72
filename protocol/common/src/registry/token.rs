//! Anonymous bearer tokens, which registries require even for public images.

use std::time::Duration;

use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::redirect;
use crate::url::Url;

/// Timeout for obtaining a bearer token from a container registry, including reading the response body. The timeout is
/// shorter than the 30 seconds after which container clients give up.
pub const TOKEN_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a token response, in bytes.
pub const TOKEN_RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// Lifetime of a token whose response has no `expires_in`.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(60);

/// A registry's token endpoint, taken from its `WWW-Authenticate` challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenServer {
    pub realm: Url,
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

/// An anonymous bearer token for pulling from one repository of a container registry.
#[derive(Debug)]
pub struct BearerToken {
    /// The value for the `Authorization` header.
    pub bearer: HeaderValue,
    /// How long the token is valid, as stated by its server. The server can state any duration, because no upper limit
    /// is applied here.
    pub lifetime: Duration,
}

impl BearerToken {
    /// Parses the response of a token server. Returns `None` if it contains no usable token.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let response: TokenResponse = serde_json::from_slice(text).ok()?;
        let token = response.token.or(response.access_token).filter(|token| !token.is_empty())?;
        let mut bearer = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
        bearer.set_sensitive(true);
        Some(Self { bearer, lifetime: response.expires_in.map_or(DEFAULT_TOKEN_LIFETIME, Duration::from_secs) })
    }
}

impl TokenServer {
    /// Extracts the token server from the headers of a 401 response to a request for `registry`.
    pub fn from_headers(registry: &Url, headers: &HeaderMap) -> Option<Self> {
        let mut challenges = headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        challenges.find_map(|challenge| Self::from_challenge(registry, challenge))
    }

    /// Reads `Bearer realm="URL",service="NAME",scope="repository:NAME:pull"`.
    fn from_challenge(registry: &Url, challenge: &str) -> Option<Self> {
        let (scheme, parameters) = challenge.trim_start().split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let mut server = None;
        let mut service = None;
        let mut scope = None;
        for (name, value) in challenge_parameters(parameters) {
            match &*name.to_ascii_lowercase() {
                "realm" => server = redirect::safe_redirect_target(registry, value.as_bytes()),
                "service" => service = Some(value.to_owned()),
                "scope" => scope = Some(value.to_owned()).filter(|scope| !scope.starts_with("repository:")),
                _ => {}
            }
        }
        Some(Self { realm: server?, service, scope })
    }

    /// Returns the URL at which the token server issues a bearer token for pulling from `repository`.
    pub fn token_url_for_repository(&self, repository: &str) -> Url {
        let scope = self.scope.clone().unwrap_or_else(|| format!("repository:{repository}:pull"));
        let parameters = self.service.iter().map(|service| ("service", service)).chain([("scope", &scope)]);
        let query = parameters.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
        let path = self.realm.path_and_query();
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}{}", query.collect::<Vec<_>>().join("&"));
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
            Some(server.token_url_for_repository("lab/a").to_string())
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
        for invalid in [
            "",
            "Bearer",
            "Bearer realm=\"",
            "Bearer service=\"registry\"",
            "Bearer realm=\"http://auth.example.org/\"",
            "Basic realm=\"https://auth.example.org/\"",
        ] {
            assert_eq!(url_for(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn token_is_read_from_token_or_access_token() {
        let read = |text: &str| {
            let token = BearerToken::parse(text.as_bytes())?;
            Some((token.bearer.to_str().unwrap().to_owned(), token.lifetime.as_secs()))
        };
        assert_eq!(read(r#"{"token": "a", "expires_in": 300}"#), Some(("Bearer a".into(), 300)));
        assert_eq!(read(r#"{"access_token": "b", "issued_at": "now"}"#), Some(("Bearer b".into(), 60)));
        for invalid in ["{}", r#"{"token": ""}"#, "<html>", r#"{"token": "a\nb"}"#] {
            assert_eq!(read(invalid), None, "{invalid}");
        }
    }
}
