//! Resolves image tags. A tag can move at any time, so every request is checked with a HEAD request, which registries
//! do not count as a pull. The manifest is then fetched by digest. If the registry is down or rate-limits the node, the
//! tag resolves to its last known digest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, Method, StatusCode};

use super::{DIGEST, manifest, named};
use crate::content::{Digest, Url};
use crate::family::{Class, InRegistry, Wanted, Which, classify};
use crate::fault::{Cause, Fault};
use crate::fetch::{Fetch, own_fields};
use crate::proxy::{Asked, Content, DerivedEntry, Proxy, Reply};
use crate::repository::Named;
use crate::store::{Entry, Head};
use crate::telemetry::Outcome;
use crate::upstream::{Answer, Request};

/// How long to wait for the registry if the tag's last manifest is cached.
const LAST_AFTER: Duration = Duration::from_secs(5);

/// Serves the manifest that a tag currently points to.
pub(super) async fn manifest(proxy: &Proxy, asked: &Asked) -> Result<Reply, Fault> {
    if asked.fields.contains_key(AUTHORIZATION) {
        return Ok(proxy.answer(asked.clone(), None).await);
    }
    let last = Last::of(&asked.url)?;
    let known = last.find(proxy).await;
    let digest = match ask(proxy, asked, known.is_some()).await {
        Ok(answer) if answer.status == StatusCode::OK => match digest_in(&answer) {
            Some(digest) => digest,
            // Some old registries do not send `Docker-Content-Digest`.
            None => return proxy.pass_own(asked, &classify(&asked.url).wanted()).await,
        },
        Ok(answer) if !is_silence(answer.status) => {
            last.forget(proxy).await;
            // This is a response to HEAD, so the body that `Content-Length` announces is missing.
            let mut reply = Reply { content: Content::Text(Bytes::new()), ..proxy.passed_reply(answer) };
            reply.fields.remove(CONTENT_LENGTH);
            return Ok(reply);
        }
        silent => {
            let status = |answer: Answer| Fault::status(asked.url.host(), answer.status, &answer.fields);
            let fault = silent.map_or_else(|fault| fault, status);
            let known = match known {
                Some(entry) => Some((entry.head.clone(), entry.digest.clone())),
                None => last.find_at_peers(proxy, asked).await,
            };
            let known = known.filter(|(head, _)| is_accepted(&asked.fields, head));
            tracing::debug!(url = %asked.url, %fault, "cannot revalidate the tag; using its last known digest, if any");
            known.and_then(|(_, digest)| digest).ok_or(fault)?
        }
    };
    let url = by_digest(&asked.url, &digest)?;
    let asked = Asked { url: url.clone(), key: url.clone(), sources: vec![url], line: None, ..asked.clone() };
    let mut reply = manifest::get(proxy, &asked, &digest).await?;
    reply.fields.extend(named(&digest));
    last.remember(proxy, &digest).await;
    Ok(reply)
}

/// Sends a HEAD request for the tag. With `has_last`, fails fast if the registry is slow or down.
async fn ask(proxy: &Proxy, asked: &Asked, has_last: bool) -> Result<Answer, Fault> {
    let mut fields = own_fields();
    fields.extend(proxy.handles().hops.passed(&asked.fields));
    // The digest of a tag may depend on the manifest formats that the client accepts.
    let accepted = asked.fields.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect::<Vec<_>>();
    fields.extend(accepted.join(", ").parse().ok().filter(|_| !accepted.is_empty()).map(|accepted| (ACCEPT, accepted)));
    let request = Request::new(Method::HEAD, asked.url.clone(), fields);
    let upstreams = &proxy.handles().upstreams;
    if !has_last {
        return upstreams.fetch(request).await;
    }
    if let Some(fault) = upstreams.down(&asked.url) {
        return Err(fault);
    }
    tokio::time::timeout(LAST_AFTER, upstreams.fetch(request)).await.unwrap_or_else(|_| {
        let waited_ms = u64::try_from(LAST_AFTER.as_millis()).unwrap_or(u64::MAX);
        Err(Fault::new(Cause::NoAnswer { host: asked.url.host().into(), waited_ms }))
    })
}

fn digest_in(answer: &Answer) -> Option<Digest> {
    Digest::parse(answer.fields.get(DIGEST)?.to_str().ok()?)
}

/// Returns whether the status is a temporary failure that says nothing about the tag.
fn is_silence(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// Returns whether the client accepts the media type of this manifest.
fn is_accepted(fields: &HeaderMap, manifest: &Head) -> bool {
    let Some(kind) = manifest.fields.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()) else { return true };
    let mut accepted = fields.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).peekable();
    accepted.peek().is_none() || accepted.any(|accepted| accepted.contains(kind) || accepted.contains("*/*"))
}

fn by_digest(tag: &Url, digest: &Digest) -> Result<Url, Fault> {
    let folder = tag.path().rsplit_once('/').map_or("", |(folder, _)| folder);
    tag.with_path_and_query(&format!("{folder}/{digest}")).map_err(Fault::from)
}

/// The derived URL under which a tag's last manifest is linked in the cache. It is never requested from upstream.
struct Last(Url);

impl Last {
    fn of(tag: &Url) -> Result<Self, Fault> {
        DerivedEntry::LastManifest.name(tag).map(Self)
    }

    async fn find(&self, proxy: &Proxy) -> Option<Arc<Entry>> {
        proxy.handles().store.lookup(self.0.key_hash()).await.unwrap_or_default()
    }

    /// Returns the headers and the digest of the manifest that a peer has cached for the tag.
    async fn find_at_peers(&self, proxy: &Proxy, asked: &Asked) -> Option<(Head, Option<Digest>)> {
        let wanted = Wanted { class: Class::ImmutableMetadata, which: Which::Unchanging };
        let fetch = Fetch::new(Named { key: self.0.clone(), sources: Vec::new() }, wanted);
        let download = proxy.fetcher.fetch_only_from_peers(&fetch).await?;
        proxy.buffered_reply(asked, &download, Outcome::Stale, InRegistry::MANIFEST_MAX).await.ok()?;
        Some((download.plan().head.clone(), download.plan().digest.clone()))
    }

    async fn remember(&self, proxy: &Proxy, digest: &Digest) {
        let Some(key) = digest.content_key() else { return };
        let store = &proxy.handles().store;
        let Some(manifest) = store.lookup(key).await.unwrap_or_default() else { return };
        if self.find(proxy).await.is_none_or(|known| known.object != manifest.object) {
            store.link(&manifest, self.0.key_hash(), self.0.clone()).await;
        }
    }

    async fn forget(&self, proxy: &Proxy) {
        let _ = proxy.handles().store.remove(self.0.key_hash()).await;
    }
}
