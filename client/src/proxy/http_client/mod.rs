//! The HTTP client for nodes and origins. It reuses connections, because a TLS handshake costs two round trips.

mod body;
mod connect;
mod environment;
mod pool;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, LOCATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::redirect::{REDIRECTS_MAX, is_followed_redirect, is_same_origin, safe_redirect_target};
use imirror_common::url::Url;

pub(super) use self::body::ResponseBody;
pub(super) use self::connect::{Connector, start_http_connection};
pub(crate) use self::environment::{ProxyVariables, parse_supported_proxy};
use self::pool::{ConnectionPool, PooledConnection};
use super::failure::{Failure, FailureKind};
use super::response::{Body, full_body};

/// How long an origin can take to begin its response, and to send each further chunk of the body.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an origin can take to receive a request's body and begin its response.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The longest idle time after which a connection is still reused. An idle connection can die unnoticed, for example
/// when the machine changes networks, so a request that cannot be retried uses the shorter
/// `NON_RETRYABLE_REQUEST_IDLE_TIME_MAX`.
const CONNECTION_IDLE_TIME_MAX: Duration = Duration::from_secs(30);
const NON_RETRYABLE_REQUEST_IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// [`with_timeout`] waits for this many short timers in a row instead of one long timer, so that a pause of this
/// process uses up only a fraction of the timeout.
const TIMER_TICKS_PER_TIMEOUT: u32 = 5;

pub(super) struct HttpClient {
    connector: Connector,
    pool: Arc<ConnectionPool>,
}

pub(super) struct UpstreamResponse {
    /// The final URL of the request, after any redirects.
    pub(super) url: Url,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: ResponseBody,
}

impl UpstreamResponse {
    /// Returns the response if it has the `expected` status, and a failure with its status otherwise.
    pub(super) async fn require_status(self, expected: StatusCode) -> Result<Self, Failure> {
        if self.status == expected {
            return Ok(self);
        }
        self.body.discard().await;
        let kind = FailureKind::Status { status: self.status, retry_after: self.headers.get(RETRY_AFTER).cloned() };
        Err(Failure::new(kind, format!("{} responded with {}", self.url.authority(), self.status)))
    }

    /// Returns the response if it has status 200 or 206, and a failure with its status otherwise.
    pub(super) async fn require_whole_or_partial_content(self) -> Result<Self, Failure> {
        let expected = if self.status == StatusCode::PARTIAL_CONTENT { self.status } else { StatusCode::OK };
        self.require_status(expected).await
    }
}

impl HttpClient {
    pub(super) fn new(connector: Connector) -> Self {
        Self { connector, pool: Arc::default() }
    }

    /// Returns whether a proxy is set for the HTTPS `url`, even one that cannot be used.
    pub(super) fn requires_proxy(&self, url: &Url) -> bool {
        url.as_str().parse().is_ok_and(|origin| self.connector.upstream_proxies.proxy_for(&origin) != Ok(None))
    }

    /// Sends a GET request for a `url` on a node. No proxy is used, and redirects are not followed.
    pub(super) async fn get_from_node(&self, url: &Url, headers: HeaderMap) -> Result<UpstreamResponse, Failure> {
        self.send(Method::GET, url, headers, None).await
    }

    /// Sends one request to the HTTPS `url` of an origin.
    pub(super) async fn send_to_origin(
        &self,
        method: Method,
        url: &Url,
        headers: HeaderMap,
        body: Option<Body>,
    ) -> Result<UpstreamResponse, Failure> {
        let timeout = if body.is_some() { UPLOAD_TIMEOUT } else { ORIGIN_TIMEOUT };
        with_timeout(timeout, FailureKind::NoResponse, url, self.send(method, url, headers, body)).await
    }

    /// Sends a request without a body to an origin, and follows redirects that stay on HTTPS. `Authorization` is sent
    /// only to the first server.
    pub(super) async fn fetch_following_redirects(
        &self,
        method: Method,
        url: &Url,
        mut headers: HeaderMap,
    ) -> Result<UpstreamResponse, Failure> {
        let mut url = url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send_to_origin(method.clone(), &url, headers.clone(), None).await?;
            if !is_followed_redirect(response.status) {
                return Ok(response);
            }
            let location = response.headers.get(LOCATION);
            let Some(target) = location.and_then(|location| safe_redirect_target(&url, location.as_bytes())) else {
                return Ok(response);
            };
            response.body.discard().await;
            if !is_same_origin(&url, &target) {
                headers.remove(AUTHORIZATION);
            }
            url = target;
        }
        Err(Failure::new(
            FailureKind::NoResponse,
            format!("{} redirects more than {REDIRECTS_MAX} times", url.authority()),
        ))
    }

    async fn send(
        &self,
        method: Method,
        url: &Url,
        mut headers: HeaderMap,
        mut body: Option<Body>,
    ) -> Result<UpstreamResponse, Failure> {
        let invalid = |error: http::Error| Failure::caused_by(FailureKind::NoResponse, "invalid URL".into(), &error);
        headers.insert(HOST, HeaderValue::try_from(url.authority()).map_err(|error| invalid(error.into()))?);
        headers.entry(USER_AGENT).or_insert(HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
        let can_retry = body.is_none() && method.is_safe();
        let mut reused = self
            .pool
            .take(url, if can_retry { CONNECTION_IDLE_TIME_MAX } else { NON_RETRYABLE_REQUEST_IDLE_TIME_MAX })
            .await;
        loop {
            let request = http::Request::builder().method(method.clone()).uri(url.path_and_query());
            let mut request = request.body(body.take().unwrap_or_else(|| full_body(Bytes::new()))).map_err(invalid)?;
            request.headers_mut().clone_from(&headers);
            let is_reused = reused.is_some();
            let mut connection = match reused.take() {
                Some(connection) => connection,
                None => PooledConnection::new(url, self.connector.connect(url).await?, &self.pool),
            };
            match connection.sender.send_request(request).await {
                Ok(response) => {
                    let (parts, body) = response.into_parts();
                    let body = ResponseBody::new(url.clone(), body, connection, ORIGIN_TIMEOUT);
                    return Ok(UpstreamResponse {
                        url: url.clone(),
                        status: parts.status,
                        headers: parts.headers,
                        body,
                    });
                }
                // Retry on a new connection, because the server may have just closed the reused idle connection.
                Err(_) if is_reused && can_retry => {}
                Err(error) => {
                    let context = format!("no response from {}", url.authority());
                    return Err(Failure::caused_by(FailureKind::NoResponse, context, &error));
                }
            }
        }
    }
}

/// Runs `operation`, and fails with `kind` if the server of `url` keeps it waiting for `timeout`.
///
/// The timeout consists of several short timers in a row. A pause of this process, however long, uses up only one of
/// them, so a busy or suspended machine does not cause a timeout.
pub(super) async fn with_timeout<T>(
    timeout: Duration,
    kind: FailureKind,
    url: &Url,
    operation: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut operation = std::pin::pin!(operation);
    for _ in 0..TIMER_TICKS_PER_TIMEOUT {
        if let Ok(result) = tokio::time::timeout(timeout / TIMER_TICKS_PER_TIMEOUT, &mut operation).await {
            return result;
        }
    }
    Err(Failure::new(kind, format!("{} timed out after {timeout:?}", url.authority())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_of_this_process_does_not_count_as_a_timeout() {
        let url = Url::parse("http://example.org/").unwrap();
        let timeout = Duration::from_secs(5);
        let (respond, response) = tokio::sync::oneshot::channel();
        let request = with_timeout(timeout, FailureKind::NoResponse, &url, async { Ok(response.await) });
        let pause = async {
            tokio::time::advance(10 * timeout).await;
            tokio::time::sleep(timeout / 2).await;
            respond.send(())
        };
        assert!(tokio::join!(biased; request, pause).0.is_ok());
        let never_responds = std::future::pending::<Result<(), Failure>>();
        assert!(with_timeout(timeout, FailureKind::NoResponse, &url, never_responds).await.is_err());
    }
}
