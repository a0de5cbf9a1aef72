//! Chooses the connection for a request: an idle one, a new one, or one to another address of the same host.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::{FutureExt, select_ok};
use http::header::{CONTENT_LENGTH, HOST, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TRANSFER_ENCODING};
use http::{HeaderMap, Method, StatusCode, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;

use super::body::BodySource;
use super::connect::{Hop, address_of};
use super::exchange;
use super::expectation::ExpectedAnswer;
use super::host_limit::ConnectionPermit;
use super::pool::HttpConnection;
use super::records::{ServerState, USUAL};
use super::{
    Answer, AnswerBody, OutBody, PAUSE, Patience, Request, Upstreams, blocked, fields, parent, strip_hop_by_hop,
};
use crate::config;
use crate::content::Url;
use crate::fault::{Cause, Fault};

/// A request that is ready to be sent, with its destination and timeouts.
struct Outgoing<'a> {
    url: &'a Url,
    host: &'a Arc<str>,
    head: http::Request<()>,
    patience: Patience,
}

/// A response and the connection from which its body is read.
type Exchanged = (http::Response<Incoming>, HttpConnection);

impl Upstreams {
    pub(super) async fn exchange(&self, request: Request, permit: Option<ConnectionPermit>) -> Result<Answer, Fault> {
        let Request { method, url, mut fields, body, patience } = request;
        if method == Method::CONNECT {
            return Err(Fault::bad_request("CONNECT cannot be sent as an ordinary request"));
        }
        fields::prepare(&mut fields, body.is_some());
        let expected = ExpectedAnswer::of(&fields);
        let host: Arc<str> = url.host().into();
        let parent = self.0.connector.parent(url.host()).filter(|_| !url.is_https());
        let route = self.parent_of(&url).filter(|_| parent.is_some());
        let route = route.unwrap_or_else(|| format!("{}://{}", url.scheme(), url.authority()));
        let outgoing = outgoing(&method, &url, fields, parent, body.is_some())?;
        let question = Outgoing { url: &url, host: &host, head: outgoing, patience };
        let (response, mut connection) = match body.is_none() && method.is_idempotent() {
            // Only idempotent requests reuse an idle connection: the server may just have closed it.
            true => {
                let send = || self.send_hedged(&question, self.0.pool.take(&route)).boxed();
                let is_forbidden = |(answer, _): &Exchanged| blocked::is_by_squid(answer.status(), answer.headers());
                self.when_accepted(url.host(), patience.connect, send, is_forbidden).await?
            }
            false => self.send_once(&question, None, body, &Mutex::default()).await?,
        };
        connection.permit = permit;
        if let Hop::Direct(address) = connection.hop {
            self.0.records.remove(&address_of(&host, address));
        }
        let (parts, incoming) = response.into_parts();
        let mut fields = parts.headers;
        own_values(&mut fields);
        if let (Some(parent), StatusCode::PROXY_AUTHENTICATION_REQUIRED) = (parent, parts.status) {
            let challenges = fields.get_all(PROXY_AUTHENTICATE).iter().map(HeaderValue::as_bytes);
            return Err(parent::fault(parent, parent::lacks(parent, challenges)));
        }
        let status = expected.check(&host, parts.status, &mut fields)?;
        let is_chunked = fields.contains_key(TRANSFER_ENCODING);
        strip_hop_by_hop(&mut fields);
        let via = connection.hop.clone();
        let source = BodySource { host, pool: self.0.pool.clone(), route };
        let length = fields.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let limiter = self.0.limiter.clone();
        let body = AnswerBody::new(incoming, is_chunked, length, connection, source, limiter, patience.stall);
        Ok(Answer { status, fields, body, url, via })
    }

    /// Sends a request, and repeats it on another address of the host if the first address fails or has not responded
    /// within `PAUSE`.
    async fn send_hedged(&self, question: &Outgoing<'_>, idle: Option<HttpConnection>) -> Result<Exchanged, Fault> {
        let asked = Mutex::default();
        let mut first = self.send_once(question, idle, None, &asked).boxed();
        let early = match tokio::time::timeout(PAUSE, &mut first).await {
            Ok(Err(fault)) if matches!(fault.cause, Cause::Truncated { .. } | Cause::Tls { .. }) => Some(fault),
            Ok(answered) => return answered,
            Err(_) => None,
        };
        // A second attempt is pointless before a connection exists, because dialling already tries every address.
        let to_blame = asked.lock().filter(|_| self.0.connector.resolver.known(question.url.host()).len() > 1);
        let Some(address) = to_blame else {
            return match early {
                Some(fault) => Err(fault),
                None => first.await,
            };
        };
        let silent = ServerState::Silent(question.url.clone());
        self.0.records.insert(address_of(question.host, address), silent, USUAL);
        let other = Mutex::default();
        let second = self.send_once(question, None, None, &other).boxed();
        if let Some(fault) = early {
            return second.await.map_err(|_| fault);
        }
        select_ok([first, second]).await.map(|(answered, _)| answered)
    }

    /// Sends a request on the idle connection, if given, or on a new one. Stores the server's address in `asked`.
    async fn send_once(
        &self,
        question: &Outgoing<'_>,
        idle: Option<HttpConnection>,
        body: Option<OutBody>,
        asked: &Mutex<Option<SocketAddr>>,
    ) -> Result<Exchanged, Fault> {
        let Outgoing { url, host, head, patience } = question;
        if let Some(idle) = idle {
            if let Hop::Direct(address) = idle.hop {
                asked.lock().replace(address);
            }
            let (received, before) = (idle.received.clone(), idle.received.bytes());
            match exchange::exchange(idle, head.clone(), None, host, patience.head).await {
                // The server closed the idle connection just as it was reused, so retry on a new one.
                Err(Fault { cause: Cause::Truncated { .. }, .. }) if received.bytes() == before => {}
                answered => return answered,
            }
        }
        let mut connecting = self.0.connector.connect(url, head.headers(), patience.connect, asked).boxed();
        let (stream, hop) = match tokio::time::timeout(PAUSE, &mut connecting).await {
            Ok(connected) => connected?,
            Err(_) => {
                // Mark the host as down while the attempt continues, so that other clients get a cached version without
                // waiting.
                let detail = format!("no response after {} ms", PAUSE.as_millis()).into();
                let fault = Fault::new(Cause::NoConnection { address: url.authority().into(), detail });
                self.remember_failure(url, head.headers().clone(), &fault);
                connecting.await?
            }
        };
        let connection = exchange::open(stream, hop, host, self.0.read_max).await?;
        exchange::exchange(connection, head.clone(), body, host, patience.head).await
    }
}

/// Copies header values out of the read buffer. Otherwise, keeping one value would keep up to [`super::READ_MAX`] bytes
/// allocated.
pub(super) fn own_values(fields: &mut HeaderMap) {
    for value in fields.values_mut() {
        if let Ok(own) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = own;
        }
    }
}

/// Builds the request line and headers to send.
fn outgoing(
    method: &Method,
    url: &Url,
    mut fields: HeaderMap,
    parent: Option<&config::ParentProxy>,
    has_body: bool,
) -> Result<http::Request<()>, Fault> {
    let malformed = |what: &str| Fault::bad_request(format!("{what} cannot be sent in a request"));
    let target = if parent.is_some() { url.as_str() } else { url.path_and_query() };
    let uri: Uri = target.parse().map_err(|_| malformed("the URL"))?;
    if let Some(value) = parent.and_then(parent::authorization) {
        let value = HeaderValue::try_from(value).map_err(|_| malformed("the parent proxy's password"))?;
        fields.insert(PROXY_AUTHORIZATION, value);
    }
    if has_body && !fields.contains_key(CONTENT_LENGTH) {
        // Set the header explicitly, because hyper assumes that a GET without a length has no body.
        fields.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let mut request = http::Request::new(());
    *request.method_mut() = method.clone();
    *request.uri_mut() = uri;
    // `Host` goes first (RFC 9110 section 7.2).
    let host = HeaderValue::try_from(url.authority()).map_err(|_| malformed("the host"))?;
    request.headers_mut().insert(HOST, host);
    request.headers_mut().extend(fields);
    Ok(request)
}
