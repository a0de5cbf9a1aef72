//! Serves packages only to clients that the central proxy would serve. The node sends the proxy a test request on
//! behalf of the client, called an *access check*, and caches whether the proxy permitted or refused that request.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_content::KeyHash;
use quick_cache::sync::Cache;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::exchange::MessageBoundaryTracker;
use super::head::RawMessageHeaders;

/// How long the node remembers that the central proxy has permitted a client's request. For
/// comparison, Squid caches a password for two hours.
const ACCESS_GRANTED_CACHE_TTL: Duration = Duration::from_secs(300);

/// How long the node remembers that the central proxy has refused a client's request. The time is short, so that a
/// corrected access rule takes effect soon.
const ACCESS_DENIED_CACHE_TTL: Duration = Duration::from_secs(60);
const CACHED_ACCESS_DECISIONS_MAX: usize = 16 * 1024;

/// Maximum size in bytes of the central proxy's response to the test request with which the node checks whether a
/// client is permitted.
const ACCESS_CHECK_RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The request headers that can affect whether the central proxy permits a request.
const HEADERS_COPIED_TO_ACCESS_CHECK: [&str; 6] =
    ["host", "user-agent", "connection", "proxy-connection", "proxy-authorization", "x-forwarded-for"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProxyAccessDecision {
    Permitted,
    /// The central proxy's refusal, which is forwarded to the client.
    Refused(Bytes),
}

impl ProxyAccessDecision {
    /// Decides from the central proxy's response to [`build_access_check_request`] whether the client is permitted. The
    /// request is `only-if-cached`, so a proxy that permits it either serves the file or responds with 504. Every other
    /// status counts as a refusal, because Squid's `deny_info` can even turn a refusal into a redirect.
    pub(super) fn from_response(response: Bytes) -> Option<Self> {
        Some(match RawMessageHeaders::parse(&response)?.0.status()? {
            200..=299 | 304 | 416 | 504 => Self::Permitted,
            _ => Self::Refused(response),
        })
    }
}

/// Returns the bytes of the central proxy's error response to forward to the client, which omit the body for a HEAD
/// request. Also returns whether the client's connection can be reused afterwards.
pub(super) fn refusal_response_for<'a>(request: &RawMessageHeaders<'_>, refusal: &'a [u8]) -> (&'a [u8], bool) {
    let response = match RawMessageHeaders::parse(refusal) {
        Some((_, len)) if request.request_line().0 == b"HEAD" => &refusal[..len],
        _ => refusal,
    };
    let mut exchange = MessageBoundaryTracker::for_request(request);
    exchange.consume_response_bytes(response);
    (response, exchange.permits_next_request())
}

/// Builds a request that tests the central proxy's access rules without making the proxy download anything. The method
/// is GET even if the client sent HEAD, because a cached refusal needs a body for later GET requests.
pub(super) fn build_access_check_request(request: &RawMessageHeaders<'_>) -> Bytes {
    let (_, target, version) = request.request_line();
    let mut text = [b"GET ", target, b" ", version, b"\r\n", &copied_headers(request, &[])].concat();
    text.extend(b"Cache-Control: only-if-cached\r\nRange: bytes=0-0\r\n\r\n");
    text.into()
}

/// Returns the header lines of `request` on which the central proxy's decision can depend, except the `omitted` ones.
pub(super) fn copied_headers(request: &RawMessageHeaders<'_>, omitted: &[&str]) -> Vec<u8> {
    let is_in = |names: &[&str], name: &[u8]| names.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
    let is_copied = |name| is_in(&HEADERS_COPIED_TO_ACCESS_CHECK, name) && !is_in(omitted, name);
    let headers = request.headers().filter(|(name, _)| is_copied(name));
    headers.flat_map(|(name, value)| [name, b": ", value, b"\r\n"].concat()).collect()
}

/// Returns whether `request` starts a login that is valid only for its connection, such as Negotiate or NTLM.
pub(super) fn has_connection_bound_login(request: &RawMessageHeaders<'_>) -> bool {
    let is_basic = |login: &[u8]| login.get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic "));
    !request.header_values("proxy-authorization").all(is_basic)
}

/// The cache keys for the central proxy's decision to permit or refuse a request. Both keys include the client's
/// address and its Basic credentials, because the proxy's access rules can depend on either.
#[derive(Debug, Clone, Copy)]
pub(super) struct AccessDecisionCacheKeys {
    /// The key for all requests to the same scheme, host and port. The central proxy's decision is cached under this
    /// key if the proxy demanded a login (407).
    pub(super) server: KeyHash,
    /// The key for a single URL. Every other decision is cached under this key, because the proxy's rules can
    /// depend on the path.
    pub(super) url: KeyHash,
}

impl AccessDecisionCacheKeys {
    pub(super) fn from_request(request: &RawMessageHeaders<'_>, client: IpAddr) -> Self {
        let (_, url, _) = request.request_line();
        let server: Vec<_> = url.split(|byte| *byte == b'/').take(3).collect();
        let login = if has_connection_bound_login(request) {
            None
        } else {
            request.header_values("proxy-authorization").next()
        };
        let client = client.to_string();
        let key = |target: &[u8]| KeyHash::of(&[client.as_bytes(), login.unwrap_or_default(), target].join(&b'\n'));
        Self { server: key(&server.join(&b'/')), url: key(url) }
    }
}

pub(super) struct AccessDecisionCache {
    decisions: Cache<KeyHash, (Timestamp, ProxyAccessDecision)>,
    clock: Clock,
}

impl AccessDecisionCache {
    pub(super) fn new(clock: Clock) -> Self {
        Self { decisions: Cache::new(CACHED_ACCESS_DECISIONS_MAX), clock }
    }

    pub(super) fn get(&self, keys: &AccessDecisionCacheKeys) -> Option<ProxyAccessDecision> {
        [keys.url, keys.server].iter().find_map(|key| {
            let (cached_at, decision) = self.decisions.get(key)?;
            let ttl = if decision == ProxyAccessDecision::Permitted {
                ACCESS_GRANTED_CACHE_TTL
            } else {
                ACCESS_DENIED_CACHE_TTL
            };
            (self.clock.now().since(cached_at) < ttl).then_some(decision)
        })
    }

    pub(super) fn insert(&self, keys: &AccessDecisionCacheKeys, decision: ProxyAccessDecision) {
        let is_digest = |challenge: &[u8]| challenge.to_ascii_lowercase().starts_with(b"digest");
        let key = match &decision {
            ProxyAccessDecision::Permitted => keys.url,
            ProxyAccessDecision::Refused(response) => match RawMessageHeaders::parse(response) {
                // Do not cache a Digest authentication challenge, because its nonce can be used only once.
                Some((head, _)) if head.header_values("proxy-authenticate").any(is_digest) => return,
                Some((head, _)) if head.status() == Some(407) => keys.server,
                _ => keys.url,
            },
        };
        self.decisions.insert(key, (self.clock.now(), decision));
    }
}

/// A stream that collects the central proxy's response when the node tests whether a client is permitted. The code that
/// relays responses writes to this stream in place of the client's socket.
#[derive(Default)]
pub(super) struct ProxyResponseCollector(pub(super) Vec<u8>);

impl AsyncRead for ProxyResponseCollector {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl AsyncWrite for ProxyResponseCollector {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.0.len() + bytes.len() > ACCESS_CHECK_RESPONSE_BYTES_MAX {
            return Poll::Ready(Err(io::ErrorKind::FileTooLarge.into()));
        }
        self.0.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_headers(text: &'static str) -> RawMessageHeaders<'static> {
        RawMessageHeaders::parse(text.as_bytes()).unwrap().0
    }

    #[test]
    fn access_check_request_keeps_credentials_and_is_only_if_cached() {
        let request = parse_headers(
            "GET http://a/x.deb HTTP/1.1\r\nHost: a\r\nRange: bytes=9-\r\nProxy-Authorization: Basic eDp5\r\nAccept: *\r\n\r\n",
        );
        let expected = "GET http://a/x.deb HTTP/1.1\r\nHost: a\r\nProxy-Authorization: Basic eDp5\r\n\
                        Cache-Control: only-if-cached\r\nRange: bytes=0-0\r\n\r\n";
        assert_eq!(build_access_check_request(&request), expected.as_bytes());
    }

    fn cache_keys_for(url: &str, headers: &str, host: u8) -> AccessDecisionCacheKeys {
        let text = format!("GET {url} HTTP/1.1\r\n{headers}\r\n");
        AccessDecisionCacheKeys::from_request(
            &RawMessageHeaders::parse(text.as_bytes()).unwrap().0,
            IpAddr::from([192, 0, 2, host]),
        )
    }

    #[test]
    fn cached_permission_applies_only_to_the_same_login_client_and_url() {
        let cache = AccessDecisionCache::new(Clock::manual(Timestamp(0)));
        let login = "Proxy-Authorization: basic eDp5\r\n";
        cache.insert(&cache_keys_for("http://a/x.deb", login, 1), ProxyAccessDecision::Permitted);
        assert_eq!(cache.get(&cache_keys_for("http://a/x.deb", login, 1)), Some(ProxyAccessDecision::Permitted));
        for other in [
            cache_keys_for("http://a/y.deb", login, 1),
            cache_keys_for("http://b/x.deb", login, 1),
            cache_keys_for("http://a:81/x.deb", login, 1),
            cache_keys_for("http://a/x.deb", login, 2),
            cache_keys_for("http://a/x.deb", "", 1),
        ] {
            assert_eq!(cache.get(&other), None);
        }
        assert!(has_connection_bound_login(&parse_headers(
            "GET http://a/ HTTP/1.1\r\nProxy-Authorization: Negotiate YII=\r\n\r\n"
        )));
    }

    #[test]
    fn central_proxy_response_is_cached_per_server_or_per_url_until_it_expires() {
        let clock = Clock::manual(Timestamp(0));
        let cache = AccessDecisionCache::new(clock.clone());
        let url = cache_keys_for("http://a/x.deb", "", 1);
        let neighbour = cache_keys_for("http://a/y.deb", "", 1);
        for (response, is_permitted, covered) in [
            ("504 Gateway Timeout", true, [true, false]),
            ("206 Partial Content", true, [true, false]),
            ("407 Who\r\nProxy-Authenticate: Basic realm=\"a\"", false, [true, true]),
            ("407 Who\r\nProxy-Authenticate: Digest nonce=\"a\"", false, [false, false]),
            ("403 Forbidden", false, [true, false]),
            ("302 Found\r\nLocation: http://example.org/blocked", false, [true, false]),
        ] {
            let decision = ProxyAccessDecision::from_response(format!("HTTP/1.1 {response}\r\n\r\n").into()).unwrap();
            assert_eq!(decision == ProxyAccessDecision::Permitted, is_permitted, "{response}");
            cache.insert(&url, decision);
            assert_eq!([url, neighbour].map(|keys| cache.get(&keys).is_some()), covered, "{response}");
            clock.advance(ACCESS_GRANTED_CACHE_TTL);
            assert_eq!(cache.get(&url), None);
        }
    }
}
