//! Restricts packages to clients that the central proxy accepts. The node queries whether the proxy would serve a
//! request, and caches the result, which is called a *verdict*.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::sync::Cache;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::exchange::Exchange;
use super::head::Head;
use crate::content::KeyHash;
use crate::os::clock::{Clock, Timestamp};

/// How long the central proxy's permission is cached. An upgrade requests hundreds of files in that time, and Squid
/// itself caches a password for two hours.
const PERMITTED_TTL: Duration = Duration::from_secs(300);

/// How long the central proxy's refusal is cached. The time is short, so that a corrected access rule takes effect
/// soon.
const REFUSED_TTL: Duration = Duration::from_secs(60);
const VERDICTS_MAX: usize = 16 * 1024;

/// Maximum size of the central proxy's response, in bytes.
const RESPONSE_MAX: usize = 64 * 1024;

/// Request headers that can affect the central proxy's verdict.
const RELEVANT_HEADERS: [&str; 6] =
    ["host", "user-agent", "connection", "proxy-connection", "proxy-authorization", "x-forwarded-for"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AuthVerdict {
    Permitted,
    /// The central proxy's refusal, which is forwarded to the client.
    Refused(Bytes),
}

impl AuthVerdict {
    /// Interprets the central proxy's response to [`probe_request`]. A proxy that permits the request either has the
    /// file or responds with 504. A refusal can have any other status, because Squid's `deny_info` can turn it into a
    /// redirect.
    pub(super) fn from_response(response: Bytes) -> Option<Self> {
        Some(match Head::parse(&response)?.0.status()? {
            200..=299 | 304 | 416 | 504 => Self::Permitted,
            _ => Self::Refused(response),
        })
    }
}

/// Returns the part of `refusal` to send in response to `request`, and whether the connection can be used afterwards.
pub(super) fn refusal_for<'a>(request: &Head<'_>, refusal: &'a [u8]) -> (&'a [u8], bool) {
    let response = match Head::parse(refusal) {
        Some((_, len)) if request.request_line().0 == b"HEAD" => &refusal[..len],
        _ => refusal,
    };
    let mut exchange = Exchange::for_request(request);
    exchange.on_response_bytes(response);
    (response, exchange.permits_next_request())
}

/// Builds a request that tests the central proxy's rules without making it fetch anything. The method is always GET,
/// so that a remembered refusal has a body for later GET requests.
pub(super) fn probe_request(request: &Head<'_>) -> Bytes {
    let (_, target, version) = request.request_line();
    let is_relevant_header =
        |name: &[u8]| RELEVANT_HEADERS.iter().any(|telling| name.eq_ignore_ascii_case(telling.as_bytes()));
    let mut text = [b"GET ", target, b" ", version, b"\r\n"].concat();
    for (name, value) in request.headers().filter(|(name, _)| is_relevant_header(name)) {
        text.extend([name, b": ", value, b"\r\n"].concat());
    }
    text.extend(b"Cache-Control: only-if-cached\r\nRange: bytes=0-0\r\n\r\n");
    text.into()
}

/// Returns whether `request` starts a login that is valid only for its connection, such as Negotiate or NTLM.
pub(super) fn has_connection_bound_login(request: &Head<'_>) -> bool {
    let is_basic = |login: &[u8]| login.get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic "));
    !request.header_values("proxy-authorization").all(is_basic)
}

/// The keys under which the central proxy's verdict is cached. Both keys cover the client's address and its Basic
/// credentials, because the proxy's rules can depend on either.
#[derive(Debug, Clone, Copy)]
pub(super) struct AuthScope {
    /// Covers all requests to the same scheme, host and port. It is used for permissions and login challenges.
    pub(super) server: KeyHash,
    /// Covers one URL. It is used for other refusals, whose page or redirect can be specific to that URL.
    url: KeyHash,
}

impl AuthScope {
    pub(super) fn from_request(request: &Head<'_>, client: IpAddr) -> Self {
        let (_, url, _) = request.request_line();
        let server: Vec<_> = url.split(|byte| *byte == b'/').take(3).collect();
        let login =
            request.header_values("proxy-authorization").next().filter(|_| !has_connection_bound_login(request));
        let client = client.to_string();
        let key = |target: &[u8]| KeyHash::of(&[client.as_bytes(), login.unwrap_or_default(), target].join(&b'\n'));
        Self { server: key(&server.join(&b'/')), url: key(url) }
    }
}

pub(super) struct VerdictCache {
    known: Cache<KeyHash, (Timestamp, AuthVerdict)>,
    clock: Clock,
}

impl VerdictCache {
    pub(super) fn new(clock: Clock) -> Self {
        Self { known: Cache::new(VERDICTS_MAX), clock }
    }

    pub(super) fn get(&self, scope: &AuthScope) -> Option<AuthVerdict> {
        [scope.url, scope.server].iter().find_map(|key| {
            let (at, verdict) = self.known.get(key)?;
            let lasts = if verdict == AuthVerdict::Permitted { PERMITTED_TTL } else { REFUSED_TTL };
            (self.clock.now().since(at) < lasts).then_some(verdict)
        })
    }

    pub(super) fn insert(&self, scope: &AuthScope, verdict: AuthVerdict) {
        let is_digest = |challenge: &[u8]| challenge.to_ascii_lowercase().starts_with(b"digest");
        let key = match &verdict {
            AuthVerdict::Permitted => scope.server,
            AuthVerdict::Refused(response) => match Head::parse(response) {
                // The nonce in a Digest challenge can be used only once.
                Some((head, _)) if head.header_values("proxy-authenticate").any(is_digest) => return,
                Some((head, _)) if head.status() == Some(407) => scope.server,
                _ => scope.url,
            },
        };
        self.known.insert(key, (self.clock.now(), verdict));
    }
}

/// Stands in for the client in a relay and collects the central proxy's response.
#[derive(Default)]
pub(super) struct ResponseSink(pub(super) Vec<u8>);

impl AsyncRead for ResponseSink {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl AsyncWrite for ResponseSink {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.0.len() + bytes.len() > RESPONSE_MAX {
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

    fn head(text: &'static str) -> Head<'static> {
        Head::parse(text.as_bytes()).unwrap().0
    }

    #[test]
    fn probe_keeps_credentials_and_is_only_if_cached() {
        let request = head(
            "GET http://a/x.deb HTTP/1.1\r\nHost: a\r\nRange: bytes=9-\r\nProxy-Authorization: Basic eDp5\r\nAccept: *\r\n\r\n",
        );
        let expected = "GET http://a/x.deb HTTP/1.1\r\nHost: a\r\nProxy-Authorization: Basic eDp5\r\n\
                        Cache-Control: only-if-cached\r\nRange: bytes=0-0\r\n\r\n";
        assert_eq!(probe_request(&request), expected.as_bytes());
    }

    fn scope(url: &str, headers: &str, host: u8) -> AuthScope {
        let text = format!("GET {url} HTTP/1.1\r\n{headers}\r\n");
        AuthScope::from_request(&Head::parse(text.as_bytes()).unwrap().0, IpAddr::from([192, 0, 2, host]))
    }

    #[test]
    fn permission_covers_one_login_address_and_server() {
        let verdicts = VerdictCache::new(Clock::manual(Timestamp(0)));
        let login = "Proxy-Authorization: basic eDp5\r\n";
        verdicts.insert(&scope("http://a/x.deb", login, 1), AuthVerdict::Permitted);
        assert_eq!(verdicts.get(&scope("http://a/y.deb", login, 1)), Some(AuthVerdict::Permitted));
        for other in [
            scope("http://b/x.deb", login, 1),
            scope("http://a:81/x.deb", login, 1),
            scope("http://a/x.deb", login, 2),
            scope("http://a/x.deb", "", 1),
        ] {
            assert_eq!(verdicts.get(&other), None);
        }
        assert!(has_connection_bound_login(&head(
            "GET http://a/ HTTP/1.1\r\nProxy-Authorization: Negotiate YII=\r\n\r\n"
        )));
    }

    #[test]
    fn central_proxy_response_is_cached_per_server_or_per_url_until_it_expires() {
        let clock = Clock::manual(Timestamp(0));
        let verdicts = VerdictCache::new(clock.clone());
        let (url, neighbour) = (scope("http://a/x.deb", "", 1), scope("http://a/y.deb", "", 1));
        for (response, is_permitted, covered) in [
            ("504 Gateway Timeout", true, [true, true]),
            ("206 Partial Content", true, [true, true]),
            ("407 Who\r\nProxy-Authenticate: Basic realm=\"a\"", false, [true, true]),
            ("407 Who\r\nProxy-Authenticate: Digest nonce=\"a\"", false, [false, false]),
            ("403 Forbidden", false, [true, false]),
            ("302 Found\r\nLocation: http://example.org/blocked", false, [true, false]),
        ] {
            let verdict = AuthVerdict::from_response(format!("HTTP/1.1 {response}\r\n\r\n").into()).unwrap();
            assert_eq!(verdict == AuthVerdict::Permitted, is_permitted, "{response}");
            verdicts.insert(&url, verdict);
            assert_eq!([url, neighbour].map(|scope| verdicts.get(&scope).is_some()), covered, "{response}");
            clock.advance(PERMITTED_TTL);
            assert_eq!(verdicts.get(&url), None);
        }
    }
}
