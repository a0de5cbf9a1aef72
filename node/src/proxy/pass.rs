//! Forwards uncached requests like an ordinary proxy, preserving the method, end-to-end headers, body and status.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ALLOW, CONTENT_ENCODING, HeaderName, MAX_FORWARDS, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::reply::{CACHE_STATUS, set_length};
use super::{Asked, Content, Proxy, Reply, Segments};
use crate::family::Wanted;
use crate::fault::Fault;
use crate::fetch::SmallAnswer;
use crate::rules::hops::append_via;
use crate::rules::packages::is_web_page;
use crate::telemetry::Outcome;
use crate::upstream::{Answer, OutBody, Patience, Request};

/// Timeout for the headers of a pass-through response and for stalls in its body, similar to that of other proxies.
const PASSED_PATIENCE: Duration = Duration::from_secs(60);

impl Proxy {
    pub(super) async fn pass(&self, asked: Asked, body: Option<OutBody>) -> Result<Reply, Fault> {
        if let Some(reply) = answer_here(&asked) {
            return Ok(reply);
        }
        let mut fields = asked.fields;
        // This header would change the method without caches or filters noticing.
        fields.remove("x-http-method-override");
        if asked.method == Method::OPTIONS
            && let Some(left) = max_forwards(&fields)
        {
            fields.insert(MAX_FORWARDS, left.saturating_sub(1).into());
        }
        self.handles().hops.sign(&mut fields);
        let patience = Patience { head: PASSED_PATIENCE, stall: PASSED_PATIENCE, ..Patience::OF_CLIENTS };
        let request = Request { method: asked.method, url: asked.url, fields, body, patience };
        Ok(self.passed_reply(self.handles().upstreams.send(request).await?))
    }

    /// Sends an unshared upstream request for this client. It is used for unshareable content and for a HEAD request
    /// for an uncached file.
    pub(crate) fn pass_own<'a>(&'a self, asked: &'a Asked, wanted: &'a Wanted) -> BoxFuture<'a, Result<Reply, Fault>> {
        async move {
            let is_condition = |name: &HeaderName| name.as_str().starts_with("if-") || *name == RANGE;
            let conditions = asked.fields.iter().filter(|(name, _)| is_condition(name));
            let mut fetch = asked.to_fetch(wanted);
            fetch.fields.extend(conditions.map(|(name, value)| (name.clone(), value.clone())));
            Ok(self.unstored_reply(asked, wanted, self.fetcher.fetch_for_one(&fetch, &asked.method).await?))
        }
        .boxed()
    }

    /// Passes repository content on without storing it. Content with an expected digest is still verified, and resumed
    /// after a failure. Anything else is forwarded as upstream sent it.
    pub(super) fn unstored_reply(&self, asked: &Asked, wanted: &Wanted, answer: Answer) -> Reply {
        let is_content = asked.method == Method::GET
            && answer.status == StatusCode::OK
            && !answer.fields.contains_key(CONTENT_ENCODING)
            && !is_web_page(&answer.fields);
        if !is_content || wanted.digest().is_none() {
            return self.passed_reply(answer);
        }
        let (fields, from, length) = (answer.fields.clone(), answer.via.to_string(), answer.body.length());
        let reader = Box::new(self.fetcher.relay(&asked.to_fetch(wanted), answer));
        self.forwarded(StatusCode::OK, fields, from, Content::Growing(reader, Segments::whole(length)))
    }

    pub(crate) fn passed_reply(&self, answer: Answer) -> Reply {
        self.forwarded(answer.status, answer.fields, answer.via.to_string(), Content::Passed(Box::new(answer.body)))
    }

    fn forwarded(&self, status: StatusCode, mut fields: HeaderMap, from: String, content: Content) -> Reply {
        append_via(&mut fields, &self.handles().hops.via);
        fields.append(CACHE_STATUS, self.handles().hops.cache_status(Outcome::Pass));
        Reply { status, fields, content, outcome: Outcome::Pass, from: Some(from) }
    }

    pub(crate) fn small_reply(&self, asked: &Asked, answer: &SmallAnswer) -> Reply {
        let mut fields: HeaderMap = answer.fields.clone();
        append_via(&mut fields, &self.handles().hops.via);
        fields.append(CACHE_STATUS, self.handles().hops.cache_status(Outcome::Miss));
        set_length(&mut fields, Some(answer.body.len() as u64));
        let body = if asked.method == Method::HEAD { Bytes::new() } else { answer.body.clone() };
        let from = Some(answer.via.clone());
        Reply { status: answer.status, fields, content: Content::Text(body), outcome: Outcome::Miss, from }
    }
}

/// Returns how many more proxies the request may pass through (RFC 9110, section 7.6.2).
fn max_forwards(fields: &HeaderMap) -> Option<u64> {
    fields.get(MAX_FORWARDS)?.to_str().ok()?.parse().ok()
}

/// Responds to requests that must not be forwarded: OPTIONS at its last hop (RFC 9110, section 7.6.2), TRACE, and cache
/// management methods.
fn answer_here(asked: &Asked) -> Option<Reply> {
    let last_hop = max_forwards(&asked.fields) == Some(0);
    match asked.method.as_str() {
        "OPTIONS" if last_hop => Some(Reply::text(StatusCode::OK, "", Outcome::Own)),
        "TRACE" | "PURGE" | "BAN" => {
            let text = format!("{} is not available to clients of this proxy\n", asked.method);
            let mut reply = Reply::text(StatusCode::METHOD_NOT_ALLOWED, text, Outcome::Denied);
            reply.fields.insert(ALLOW, HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"));
            Some(reply)
        }
        _ => None,
    }
}
