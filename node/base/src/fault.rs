//! The node's error type. A `Fault` records what failed, which party is responsible, and whether a retry can help.
//!
//! Code uses these fields to decide whether to retry, try the next mirror or give up, and how to respond to the client.
//! It never inspects the error message.

use std::fmt;
use std::sync::Arc;

use http::header::RETRY_AFTER;
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_common::url::BadUrl;

/// The party that is responsible for a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorSource {
    /// The client's request is invalid or not allowed.
    Client,
    /// An upstream server, such as a mirror or the parent proxy, failed.
    Upstream,
    /// Another node of this cache cluster failed.
    Peer,
    /// The file system that contains `cache_dir` failed.
    Disk,
    /// This node has a bug or has reached one of its limits.
    Internal,
}

/// The kind of retry that can succeed after a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Do not retry, because the same request would fail again.
    Never,
    /// Resume from the same source, at the point where the transfer was interrupted.
    SameSource,
    /// Try another source of the same content.
    OtherSource,
}

/// The cause of a fault. `Display` gives the message for the log and for the client's error page.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The host name has no address, or the DNS resolver did not respond.
    NameNotFound { host: Arc<str>, detail: Arc<str> },
    /// The server refused the connection.
    Refused { address: Arc<str> },
    /// The connection attempt timed out, or there is no route to the server.
    NoConnection { address: Arc<str>, detail: Arc<str> },
    /// TLS failed because of an expired certificate, a name mismatch, an unknown authority or a protocol error.
    Tls { host: Arc<str>, detail: Arc<str> },
    /// The connection succeeded, but the response headers did not arrive in time.
    NoResponse { host: Arc<str>, waited_ms: u64 },
    /// The server stopped sending the response body.
    Stalled { host: Arc<str>, waited_ms: u64 },
    /// The response body is arriving too slowly to be useful.
    TooSlow { host: Arc<str> },
    /// The connection closed before the response body was complete.
    Truncated { host: Arc<str>, detail: Arc<str> },
    /// The response violates HTTP or does not match the request.
    Malformed { host: Arc<str>, detail: Arc<str> },
    /// The response has a status code that is unusable for this request. Its `Retry-After` header is preserved.
    Status { host: Arc<str>, status: u16, retry_after: Option<HeaderValue> },
    /// The file changed upstream while it was being downloaded.
    Changed { host: Arc<str> },
    /// The downloaded content does not match the digest in the repository metadata.
    WrongDigest { host: Arc<str>, expected: Arc<str>, got: Arc<str> },
    /// The request targets an address, port or scheme that this node is not allowed to contact.
    DestinationForbidden { detail: Arc<str> },
    /// An administrator has declared the site offline until this local time.
    Offline { until: Arc<str> },
    /// The parent proxy refused the request or failed.
    Parent { proxy: Arc<str>, detail: Arc<str> },
    /// A repository's mirror list could not be fetched. `list` is its URL or the configuration section that defines it.
    NoMirrors { list: Arc<str>, detail: Arc<str> },
    /// One of this node's logins is unusable, or upstream has refused a request with it.
    Login { name: Arc<str>, detail: Arc<str> },
    /// There were too many redirects, or a URL redirected to itself.
    RedirectLoop { host: Arc<str> },
    /// The request has already passed through this node or another node of the same cluster.
    ForwardingLoop { detail: Arc<str> },
    /// One of this node's own size, resource or time limits was exceeded. The remote side is not at fault.
    Limit { detail: Arc<str> },
    /// This node has too much work to take on the request.
    Overloaded { detail: Arc<str> },
    /// The file is larger than the cache can hold. `limit` is in bytes.
    TooLarge { limit: u64 },
    /// The file system is full, or the block or inode quota is exhausted.
    DiskFull { detail: Arc<str> },
    /// A file system operation failed for a reason other than lack of space.
    Disk { detail: Arc<str> },
    /// The content of a cached object has changed since it was stored.
    Corrupt { object: Arc<str> },
    /// The client's request is malformed.
    BadRequest { detail: Arc<str> },
    /// The URL in the request exceeds the length limit.
    LongUrl { detail: Arc<str> },
    /// The node is shutting down or has hit a bug.
    Internal { detail: Arc<str> },
}

/// An error together with the party that is responsible and the kind of retry that can help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}{}", no_peer_reason.as_ref().map(|reason| format!("; {reason}")).unwrap_or_default())]
pub struct Fault {
    pub error_source: ErrorSource,
    pub retry: RetryPolicy,
    pub cause: Cause,
    /// The rule or the outage that has kept the site's other servers from trying the request.
    pub no_peer_reason: Option<Arc<str>>,
}

impl Fault {
    /// Returns whether a server has responded that it lacks the file. Object stores use 401 or 403 for that.
    pub const fn is_absence_of_file(&self) -> bool {
        matches!(self.cause, Cause::Status { status: 401 | 403 | 404 | 410, .. })
    }

    /// Creates a fault, deriving the responsible party and the retry policy from its cause.
    pub fn new(cause: Cause) -> Self {
        use Cause::*;
        let (error_source, retry) = match &cause {
            NameNotFound { .. }
            | Refused { .. }
            | NoConnection { .. }
            | Tls { .. }
            | NoResponse { .. }
            | TooSlow { .. }
            | NoMirrors { .. }
            | Login { .. }
            | Offline { .. }
            | Parent { .. } => (ErrorSource::Upstream, RetryPolicy::OtherSource),
            Stalled { .. } | Truncated { .. } => (ErrorSource::Upstream, RetryPolicy::SameSource),
            Malformed { .. } | Status { .. } | Changed { .. } | WrongDigest { .. } | RedirectLoop { .. } => {
                (ErrorSource::Upstream, RetryPolicy::OtherSource)
            }
            DestinationForbidden { .. } | BadRequest { .. } | LongUrl { .. } | ForwardingLoop { .. } => {
                (ErrorSource::Client, RetryPolicy::Never)
            }
            TooLarge { .. } | Overloaded { .. } | Internal { .. } => (ErrorSource::Internal, RetryPolicy::Never),
            // Try another mirror, because its response may stay within this node's limit, for example by having smaller
            // headers.
            Limit { .. } => (ErrorSource::Internal, RetryPolicy::OtherSource),
            DiskFull { .. } | Disk { .. } | Corrupt { .. } => (ErrorSource::Disk, RetryPolicy::OtherSource),
        };
        Self { error_source, retry, cause, no_peer_reason: None }
    }

    /// Creates a fault for a bug or an internal limit of this program.
    pub fn internal(detail: impl Into<Arc<str>>) -> Self {
        Self::new(Cause::Internal { detail: detail.into() })
    }

    /// Creates a fault for a request that a rule of this node or of the site does not permit.
    pub fn forbidden(detail: impl Into<Arc<str>>) -> Self {
        Self::new(Cause::DestinationForbidden { detail: detail.into() })
    }

    /// Creates a fault for a request that one of the site's servers refuses, while another permits it but cannot connect.
    /// The client gets a stale copy if there is one, and otherwise both reasons.
    pub fn forbidden_during_outage(refusal: String, outage: String) -> Self {
        Self {
            error_source: ErrorSource::Upstream,
            retry: RetryPolicy::OtherSource,
            no_peer_reason: Some(outage.into()),
            ..Self::forbidden(refusal)
        }
    }

    /// Creates a fault for an invalid client request.
    pub fn bad_request(detail: impl Into<Arc<str>>) -> Self {
        Self::new(Cause::BadRequest { detail: detail.into() })
    }

    /// Creates a fault for a response that violates HTTP or does not match the request.
    pub fn malformed_response(host: impl Into<Arc<str>>, detail: impl Into<Arc<str>>) -> Self {
        Self::new(Cause::Malformed { host: host.into(), detail: detail.into() })
    }

    /// Creates a fault for a response with an unusable status code, preserving its `Retry-After` header.
    pub fn from_http_status(host: &str, status: StatusCode, headers: &HeaderMap) -> Self {
        let retry_after = headers.get(RETRY_AFTER).cloned();
        Self::new(Cause::Status { host: host.into(), status: status.as_u16(), retry_after })
    }

    /// Classifies a failed file operation. `operation` names the operation and the file.
    pub fn from_disk_error(operation: impl fmt::Display, error: &std::io::Error) -> Self {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        let detail: Arc<str> = format!("{operation}: {error}").into();
        Self::new(match error.kind() {
            StorageFull | QuotaExceeded => Cause::DiskFull { detail },
            _ => Cause::Disk { detail },
        })
    }

    /// Returns whether upstream counts as unreachable when deciding how to serve a request. This covers DNS,
    /// connection, TLS and proxy failures, timeouts, exceeded limits, broken responses, and the statuses 5xx and 429.
    pub fn is_upstream_unreachable(&self) -> bool {
        use Cause::*;
        match &self.cause {
            NameNotFound { .. }
            | Refused { .. }
            | NoConnection { .. }
            | Tls { .. }
            | NoResponse { .. }
            | Stalled { .. }
            | TooSlow { .. }
            | Truncated { .. }
            | Parent { .. }
            | NoMirrors { .. }
            | Limit { .. }
            | Offline { .. }
            | Malformed { .. } => true,
            Status { status, .. } => *status >= 500 || *status == 429,
            DestinationForbidden { .. } => self.no_peer_reason.is_some(),
            _ => false,
        }
    }

    /// Returns the HTTP status to send to the client. Upstream timeouts and DNS or routing failures give 504, and an
    /// upstream error status is passed through. Other upstream failures and disk errors give 502.
    pub fn http_status(&self) -> StatusCode {
        use Cause::*;
        use http::StatusCode as S;
        match &self.cause {
            NameNotFound { .. }
            | NoConnection { .. }
            | NoResponse { .. }
            | Stalled { .. }
            | TooSlow { .. }
            | Offline { .. } => S::GATEWAY_TIMEOUT,
            // A 508 (Loop Detected) from upstream means that the proxy loop lies beyond this node. Respond with 502
            // instead, which makes the client try another route if it has one.
            Status { status: 508, .. } => S::BAD_GATEWAY,
            Status { status, .. } => S::from_u16(*status).unwrap_or(S::BAD_GATEWAY),
            Refused { .. }
            | Tls { .. }
            | Parent { .. }
            | NoMirrors { .. }
            | Login { .. }
            | Truncated { .. }
            | Malformed { .. }
            | Changed { .. }
            | WrongDigest { .. }
            | Limit { .. }
            | RedirectLoop { .. } => S::BAD_GATEWAY,
            DestinationForbidden { .. } => S::FORBIDDEN,
            ForwardingLoop { .. } => S::LOOP_DETECTED,
            BadRequest { .. } => S::BAD_REQUEST,
            LongUrl { .. } => S::URI_TOO_LONG,
            TooLarge { .. } | DiskFull { .. } | Disk { .. } | Corrupt { .. } => S::BAD_GATEWAY,
            Overloaded { .. } => S::SERVICE_UNAVAILABLE,
            Internal { .. } => S::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns a short title for the error page, or `None` if the HTTP status describes the fault well enough.
    pub fn error_page_title(&self) -> Option<&'static str> {
        use Cause::*;
        Some(match &self.cause {
            NameNotFound { .. } => "Name not resolved",
            Refused { .. } => "Connection refused",
            NoConnection { .. } => "No connection",
            Offline { .. } => "Site offline",
            Tls { .. } => "TLS failed",
            NoResponse { .. } | Stalled { .. } => "No response in time",
            Parent { .. } => "Parent proxy failed",
            NoMirrors { .. } => "Mirror list unavailable",
            Limit { .. } | Overloaded { .. } => "Node limit reached",
            _ => return None,
        })
    }

    /// Returns the short name of the cause that is used in metrics and logs.
    pub fn cause_label(&self) -> &'static str {
        use Cause::*;
        match &self.cause {
            NameNotFound { .. } => "name-not-found",
            Refused { .. } => "refused",
            NoConnection { .. } => "no-connection",
            Tls { .. } => "tls",
            NoResponse { .. } => "no-answer",
            Stalled { .. } => "stalled",
            TooSlow { .. } => "too-slow",
            Truncated { .. } => "truncated",
            Malformed { .. } => "malformed",
            Status { .. } => "status",
            Changed { .. } => "changed",
            WrongDigest { .. } => "wrong-digest",
            DestinationForbidden { .. } => "destination-forbidden",
            Offline { .. } => "offline",
            Parent { .. } => "parent-proxy",
            NoMirrors { .. } => "no-mirrors",
            Login { .. } => "login",
            RedirectLoop { .. } => "redirect-loop",
            ForwardingLoop { .. } => "forwarding-loop",
            Limit { .. } | Overloaded { .. } => "limit",
            TooLarge { .. } => "too-large",
            DiskFull { .. } => "disk-full",
            Disk { .. } => "disk",
            Corrupt { .. } => "corrupt",
            BadRequest { .. } => "bad-request",
            LongUrl { .. } => "long-url",
            Internal { .. } => "internal",
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Cause::*;
        match self {
            NameNotFound { host, detail } => {
                write!(f, "cannot resolve {host}: {detail}")
            }
            Login { name, detail } => write!(f, "the login {name}: {detail}"),
            Refused { address } => write!(f, "{address} refused the connection"),
            NoConnection { address, detail } => write!(f, "no connection to {address}: {detail}"),
            Tls { host, detail } => write!(f, "TLS with {host} failed: {detail}"),
            NoResponse { host, waited_ms } => {
                write!(f, "{host} did not respond within {waited_ms} ms")
            }
            Stalled { host, waited_ms } => write!(f, "{host} sent nothing for {waited_ms} ms"),
            TooSlow { host } => write!(f, "{host} is sending the response too slowly"),
            Truncated { host, detail } => write!(f, "{host} interrupted the transfer: {detail}"),
            Malformed { host, detail } => write!(f, "{host} sent a malformed response: {detail}"),
            Status { host, status: 508, .. } => {
                write!(f, "the request for {host} ran into a proxy loop (508). Check `[upstream] proxy`")
            }
            Status { host, status, .. } => write!(f, "{host} responded with {status}"),
            Changed { host } => write!(f, "the file changed on {host} during the download"),
            WrongDigest { host, expected, got } => {
                write!(
                    f,
                    "{host} sent wrong bytes: the repository metadata lists the checksum {expected}, but the \
                 download has {got}"
                )
            }
            DestinationForbidden { detail } => write!(f, "not permitted: {detail}"),
            Offline { until } => {
                write!(f, "the site is declared offline until {until}; `sudo imirror offline --end` ends that")
            }
            Parent { proxy, detail } => write!(f, "the parent proxy {proxy} failed: {detail}"),
            NoMirrors { list, detail } => write!(f, "cannot get the mirror list for {list}: {detail}"),
            RedirectLoop { host } => write!(f, "{host} redirects in a loop"),
            ForwardingLoop { detail } => write!(f, "forwarding loop detected: {detail}"),
            TooLarge { limit } => write!(f, "the file is larger than the {limit} bytes that the cache has for it"),
            DiskFull { detail } => write!(f, "not enough disk space in the cache directory: {detail}"),
            Disk { detail } => write!(f, "I/O error in the cache directory: {detail}"),
            Corrupt { object } => write!(f, "the cached object {object} is damaged"),
            BadRequest { detail } | LongUrl { detail } => write!(f, "bad request: {detail}"),
            Limit { detail } | Overloaded { detail } | Internal { detail } => f.write_str(detail),
        }
    }
}

/// Reports an invalid URL as an error in the client's request.
impl From<BadUrl> for Fault {
    fn from(error: BadUrl) -> Self {
        match error {
            BadUrl::TooLong => Self::new(Cause::LongUrl { detail: error.to_string().into() }),
            _ => Self::bad_request(error.to_string()),
        }
    }
}

/// Returns whether `status` is a temporary failure, which says nothing about the requested file.
pub fn is_temporary_failure(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_url_maps_to_status_400_or_414() {
        for (error, status) in [(BadUrl::TooLong, 414), (BadUrl::Path, 400), (BadUrl::Host, 400)] {
            assert_eq!(Fault::from(error).http_status().as_u16(), status, "{error}");
        }
    }
}
