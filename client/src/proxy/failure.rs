//! The reasons why the local proxy cannot serve a request, and the error responses and redirects that make the client
//! fall back to the origin server.

use std::error::Error;
use std::io;

use http::header::LOCATION;
use http::{HeaderValue, StatusCode};
use imirror_common::privacy::redact_secrets_in_urls;
use imirror_common::url::Url;

use super::response::{self, ERROR_HEADER, Response, sanitised_header_value};

#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    message: String,
    /// Whether the cause is known and is not the network, such as an invalid certificate or a refusal by a proxy.
    has_other_cause: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The server could not be reached, had an invalid certificate, or did not begin its response.
    NoResponse,
    /// The server responded with an unusable status.
    Status { status: StatusCode, retry_after: Option<HeaderValue> },
    /// The response stalled or ended early.
    Interrupted,
    /// The node is working, but has kept this download waiting for almost as long as the tool allows.
    NodeBusy,
    /// The content does not match its digest.
    WrongDigest,
    /// The content is malformed or exceeds a limit.
    InvalidContent,
    /// The local proxy has reached one of its memory limits.
    Overloaded,
    /// The local proxy does not handle this kind of request, so the client must use the origin server. A declined
    /// request is routine, and is not logged.
    Declined,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), has_other_cause: false }
    }

    /// Returns a failure whose message is `context`, followed by `error` and each of its causes.
    pub(super) fn caused_by(kind: FailureKind, context: String, error: &(dyn Error + 'static)) -> Self {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        // TLS reports its errors as invalid data.
        let mut io_errors = causes.clone().filter_map(|cause| cause.downcast_ref::<io::Error>());
        let has_other_cause = io_errors.all(|error| error.kind() == io::ErrorKind::InvalidData);
        Self { kind, message: causes.fold(context, |message, cause| format!("{message}: {cause}")), has_other_cause }
    }

    /// Returns whether a request has failed as it does on a machine without a network.
    pub(super) fn is_network_failure(&self) -> bool {
        self.kind == FailureKind::NoResponse && !self.has_other_cause
    }

    /// Logs the failure and returns a placeholder that makes the server close the connection without a response.
    pub(super) fn into_closed_connection(self, url: &Url) -> Response {
        self.log(url, "Cannot serve");
        let mut response = response::empty(StatusCode::BAD_GATEWAY);
        response.extensions_mut().insert(self);
        response
    }

    pub(super) fn declined(reason: &str) -> Self {
        Self::new(FailureKind::Declined, reason)
    }

    pub(super) fn overloaded(limit_bytes: usize) -> Self {
        let message = format!("the local proxy has reached its memory limit of {limit_bytes} bytes for such content");
        Self::new(FailureKind::Overloaded, message)
    }

    /// Returns the status with which the server refused the request, if it did.
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self.kind {
            FailureKind::Status { status, .. } => Some(status),
            _ => None,
        }
    }

    /// Logs this failure for `url`. `outcome` starts the log line and states the consequence, such as "Cannot serve".
    pub(super) fn log(&self, url: &Url, outcome: &str) {
        if self.kind != FailureKind::Declined {
            // The URL's query string is left out of the log, because a secret in it cannot always be recognised.
            let line = format!("{outcome} {}://{}{}: {self}", url.scheme(), url.authority(), url.path());
            tracing::warn!("{}", redact_secrets_in_urls(&line).replace(char::is_control, "?"));
        }
    }

    /// Logs the failure and returns an error response. The response has no body, because libostree would prepend that
    /// body to the file that it then downloads from the next mirror.
    pub(super) fn into_response(self, url: &Url, status: StatusCode) -> Response {
        self.log(url, "Cannot serve");
        self.response_with_error_header(status)
    }

    /// Logs the failure and redirects the client, such as pip, to the origin's `url`. The client then uses its own
    /// proxy, certificate authorities and credentials.
    pub(super) fn into_redirect(self, url: &Url) -> Response {
        let Ok(location) = HeaderValue::from_bytes(url.as_str().as_bytes()) else {
            return self.into_response(url, StatusCode::BAD_REQUEST);
        };
        self.log(url, "Bypassing the cache with a redirect to");
        let mut response = self.response_with_error_header(StatusCode::TEMPORARY_REDIRECT);
        response.headers_mut().insert(LOCATION, location);
        response
    }

    fn response_with_error_header(&self, status: StatusCode) -> Response {
        let mut response = response::empty(status);
        response.headers_mut().insert(ERROR_HEADER, sanitised_header_value(&redact_secrets_in_urls(&self.message)));
        response
    }
}
