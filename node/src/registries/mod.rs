//! A mirror of all registries of container images, below `/v2/`. Manifests and blobs are named by their digests: whatever a registry calls them,
//! they are one object, which [`Proxy`] gets and keeps as it does packages. Only what a tag names is asked for each time (`tags.rs`).
//!
//! A failure is reported as 404, with the reason as text. Clients then fall back to the registry itself, with their own
//! credentials; some do not after any other status, and none does after an interrupted response. The exception is a 429
//! for a blob, which is passed on: podman falls back only for the first manifest of a pull, but retries after a 429.

mod lists;
mod manifest;
mod name;
mod tags;

use std::cmp::Ordering;

use http::header::{ALLOW, CONTENT_TYPE, HeaderName, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

pub use name::Wanted;

use crate::content::{Digest, Url};
use crate::family::{InRegistry, Kind};
use crate::proxy::{Asked, Content, Proxy, Reply};
use crate::telemetry::Outcome;
use crate::upstream::registry;

const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// The answer to whoever looks whether there is a registry here.
pub fn presence() -> Reply {
    let mut reply = Reply::text(StatusCode::OK, "{}", Outcome::Own);
    reply.fields = HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (HeaderName::from_static("docker-distribution-api-version"), HeaderValue::from_static("registry/2.0")),
    ]);
    reply
}

/// The answer to a request for what is at this URL of a registry.
pub async fn answer(proxy: &Proxy, asked: Asked) -> Reply {
    if asked.method != Method::GET && asked.method != Method::HEAD {
        let mut reply = refusal(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", "images can only be pulled here");
        reply.fields.insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return reply;
    }
    let url = asked.url.clone();
    let content = InRegistry::at(url.path());
    let (kind, digest) = (content.map_or(Kind::List, |content| content.kind), content.and_then(|it| it.digest()));
    if kind == Kind::Manifest {
        share_limit(proxy, &url);
    }
    let answered = match (kind, &digest) {
        (Kind::Manifest, Some(digest)) => manifest::get(proxy, &asked, digest).await,
        (Kind::Manifest, None) => tags::manifest(proxy, &asked).await,
        (Kind::Blob, _) => Ok(proxy.answer(asked, None).await),
        (Kind::List, _) => lists::get(proxy, &asked).await,
    };
    let mut reply = answered.unwrap_or_else(|fault| proxy.refuse(&fault, &url));
    if is_of_use(reply.status) {
        reply.fields.extend(digest.and_then(|digest| named(&digest)));
        return reply;
    }
    share_limit(proxy, &url);
    if kind == Kind::Blob && reply.status == StatusCode::TOO_MANY_REQUESTS {
        return rate_limited(&url, &reply);
    }
    absent(&url, reply)
}

/// Passes a registry's 429 on, with the time after which the client can retry.
fn rate_limited(url: &Url, reply: &Reply) -> Reply {
    let mut limited = refusal(reply.status, "TOOMANYREQUESTS", &format!("{} answered 429", url.authority()));
    limited.fields.extend(reply.fields.get(RETRY_AFTER).map(|time| (RETRY_AFTER, time.clone())));
    limited
}

/// A registry that has had enough of this node has had enough of the address which all nodes share.
fn share_limit(proxy: &Proxy, url: &Url) {
    let (upstreams, site, registry) = (&proxy.upstreams, &proxy.site, registry(url));
    let (here, elsewhere) = (upstreams.left_alone(url), site.left_alone(&registry));
    match here.cmp(&elsewhere) {
        Ordering::Less => upstreams.leave_alone(url, elsewhere),
        Ordering::Greater => site.leave_alone(&registry, here),
        Ordering::Equal => {}
    }
}

/// Can the client use it, or is it about its own conditions or ranges?
fn is_of_use(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 206 | 304 | 412 | 416)
}

fn named(digest: &Digest) -> Option<(HeaderName, HeaderValue)> {
    Some((DIGEST, HeaderValue::try_from(digest.to_string()).ok()?))
}

fn absent(url: &Url, reply: Reply) -> Reply {
    let why = match (reply.status.as_u16(), &reply.content) {
        // As the registry says it.
        (404, _) => return reply,
        (401 | 403, _) => format!("{} gives it to nobody without an account", url.authority()),
        (_, Content::Text(text)) => String::from_utf8_lossy(text).split_whitespace().collect::<Vec<_>>().join(" "),
        (status, _) => format!("{} answered {status}", url.authority()),
    };
    refusal(StatusCode::NOT_FOUND, "NAME_UNKNOWN", &why)
}

/// An error in the form that registries have for it.
fn refusal(status: StatusCode, code: &str, message: &str) -> Reply {
    let text = serde_json::json!({"errors": [{"code": code, "message": message}]}).to_string();
    let mut reply = Reply::text(status, text, Outcome::Pass);
    reply.fields.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    reply
}
