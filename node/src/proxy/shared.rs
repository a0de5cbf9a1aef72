//! The shared HTTP cache for non-repository content, which `other = "rfc9111"` enables. It applies the decisions in
//! `rules` to cached objects and running downloads.

use std::sync::Arc;

use http::header::{CONTENT_LENGTH, DATE, IF_MATCH, IF_UNMODIFIED_SINCE, VIA};
use http::{HeaderMap, Method, StatusCode};

use super::{Asked, Cached, Proxy, Reply};
use crate::content::Url;
use crate::family::{cache_key, classify};
use crate::fault::Fault;
use crate::fetch::{Caching, Download, Fetch, Fetched, OtherContent};
use crate::os::tasks;
use crate::repository::Named;
use crate::rules::cache_control::Directives;
use crate::rules::packages::Demand;
use crate::rules::{self, Failure, Reuse, StoredAnswer, Variants, Version};
use crate::store::Entry;
use crate::telemetry::Outcome;
use crate::upstream::{OutBody, resolve, strip_hop_by_hop};

/// Maximum number of cache lookups and shared fetches before a request is passed through.
const LOOKS_MAX: usize = 3;

impl Proxy {
    pub(super) async fn share(&self, asked: Asked, body: Option<OutBody>) -> Result<Reply, Fault> {
        if body.is_some() || asked.method != Method::GET && asked.method != Method::HEAD {
            return self.pass_and_invalidate(asked, body).await;
        }
        let mut fetch = to_fetch(&asked);
        for _ in 0..LOOKS_MAX {
            let (cached, download) = self.look_for(&mut fetch).await;
            let suiting = cached.clone().filter(|(entry, _)| suits(&asked, &entry.head.fields));
            let reuse =
                |stored: Option<StoredAnswer<'_>>| rules::reuse(&asked.fields, stored, self.handles().clock.now());
            let is_fresh = |download: &Arc<Download>| {
                let head = &download.plan().head;
                let running = StoredAnswer { head, confirmed_at: download.started };
                suits(&asked, &head.fields) && reuse(Some(running)) == Reuse::Serve
            };
            match (reuse(suiting.as_ref().map(|(entry, _)| stored(entry))), suiting, &download) {
                (Reuse::Serve, Some((entry, blob)), _) => {
                    return Ok(self.stored_reply(&asked, entry, blob, Outcome::Hit));
                }
                // A running download is newer than the cached response.
                (_, _, Some(download)) if is_fresh(download) => {
                    return Ok(self.growing_reply(&asked, download, Outcome::Collapsed));
                }
                (Reuse::ServeAndValidate, Some((entry, blob)), _) => {
                    if !fetch.sources.is_empty() && !self.handles().downloads.has(&fetch.key) {
                        let fetcher = self.fetcher.clone();
                        tasks::spawn("validate", async move { fetcher.fetch(fetch).await });
                    }
                    return Ok(self.stored_reply(&asked, entry, blob, Outcome::Stale));
                }
                (Reuse::NotCached, ..) => return Ok(Reply::not_cached(&asked)),
                _ => {}
            }
            if asked.method == Method::HEAD {
                let reply = self.pass(asked, None).await?;
                let total = reply.fields.get(CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse().ok());
                let theirs = Version { fields: &reply.fields, total, digest: None };
                // A HEAD response that contradicts the cached one invalidates it (RFC 9111, section 4.3.5).
                if let Some((entry, _)) = cached
                    && reply.status == StatusCode::OK
                    && entry.version().is_contradicted_by(theirs, true)
                {
                    let _ = self.handles().store.remove(entry.key).await;
                }
                return Ok(reply);
            }
            // Pass the request through if it cannot be shared. Do the same while an unsuitable download is running,
            // because a second one could not be cached.
            let wanted = cached.is_some() || !rules::wants_less(&asked.fields);
            let may_fetch = !fetch.sources.is_empty() && wanted && !Directives::of(&asked.fields).has("no-store");
            if !may_fetch || download.is_some() {
                break;
            }
            if let Some(reply) = self.fetch_for_all(&asked, &mut fetch, cached).await? {
                return Ok(reply);
            }
        }
        self.pass(asked, None).await
    }

    /// Returns the cached entry for an unconditional request for `url`, and whether it could be reused.
    pub(super) async fn reuse(&self, url: &Url) -> (Option<Arc<Entry>>, Reuse) {
        let mut fetch = Fetch::new(Named { key: url.clone(), sources: Vec::new() }, classify(url).wanted());
        let entry = self.look_for(&mut fetch).await.0.map(|(entry, _)| entry);
        let reuse = rules::reuse(&fetch.fields, entry.as_deref().map(stored), self.handles().clock.now());
        (entry, reuse)
    }

    /// Looks up the cached response and the running download for a request, and updates `fetch` with the variant's key
    /// and entry.
    async fn look_for(&self, fetch: &mut Fetch) -> (Cached, Option<Arc<Download>>) {
        fetch.key = fetch.url.key_hash();
        let mut download = self.handles().downloads.join_in_progress(&fetch.key).await;
        let mut entry = self.handles().store.lookup(fetch.key).await.unwrap_or_default();
        if let Some(variants) = entry.as_ref().and_then(|entry| Variants::read(&entry.head)) {
            fetch.key = variants.key(&fetch.url, &fetch.fields);
            download = self.handles().downloads.join_in_progress(&fetch.key).await;
            entry = self.handles().store.lookup(fetch.key).await.unwrap_or_default();
        }
        let confirmed_at = entry.as_ref().map(|entry| entry.confirmed_at());
        fetch.caching = Caching::Rfc9111(OtherContent { confirmed_at, ..OtherContent::default() });
        let cached = match entry {
            Some(entry) => self.handles().store.open_blob(&entry).await.ok().map(|blob| (entry, blob)),
            None => None,
        };
        fetch.cached = cached.as_ref().map(|(entry, _)| entry.clone());
        (cached, download)
    }

    /// Runs a shared fetch and builds the response. Returns `None` if the caller must repeat the cache lookup.
    async fn fetch_for_all(&self, asked: &Asked, fetch: &mut Fetch, cached: Cached) -> Result<Option<Reply>, Fault> {
        let own = match &fetch.caching {
            Caching::Rfc9111(other) => other.own_fields.clone(),
            Caching::Repository { .. } => Arc::default(),
        };
        let (fetched, has_joined) = self.fetcher.fetch(fetch.clone()).await;
        let failure = match &fetched {
            Fetched::Unshared(_, status) => Some(Failure::Status(*status)),
            Fetched::Failed(fault) if fault.is_unreachable() => Some(Failure::Unreachable),
            _ => None,
        };
        if let (Some(failure), Some((entry, blob))) = (failure, &cached)
            && suits(asked, &entry.head.fields)
            && rules::failed(&asked.fields, stored(entry), failure, self.handles().clock.now()).is_some()
        {
            return Ok(Some(self.stored_reply(asked, entry.clone(), blob.clone(), Outcome::Stale)));
        }
        let mut cached = cached;
        match &fetched {
            Fetched::Completed => return Ok(None),
            Fetched::Confirmed => {
                // Look the entry up again, because revalidation has updated its headers.
                cached = self.look_for(fetch).await.0;
                if cached.is_none() {
                    return Ok(None);
                }
            }
            Fetched::Download(download) if has_joined => {
                // The `Vary` header is known now, so check that the download is this client's variant.
                self.look_for(fetch).await;
                if fetch.key != download.key() || !suits(asked, &download.plan().head.fields) {
                    return Ok(None);
                }
            }
            Fetched::Unshared(answer, _) => {
                // The fetch omitted the client's conditions, so let upstream evaluate any that could fail with 412.
                let demanding = [IF_MATCH, IF_UNMODIFIED_SINCE].iter().any(|name| asked.fields.contains_key(name));
                let answer = if has_joined || demanding { None } else { answer.lock().take() };
                return Ok(Some(match answer {
                    Some(answer) => self.passed_reply(*answer),
                    None => self.pass(asked.clone(), None).await?,
                }));
            }
            _ => {}
        }
        let reply = self.reply_fetched(asked, &fetch.wanted, cached, fetched, has_joined).await?;
        let own = std::mem::take(&mut *own.lock());
        Ok(Some(with_own(reply, own)))
    }

    /// Passes a request through. A successful unsafe method invalidates the affected cache entries (RFC 9111, section
    /// 4.4).
    pub(super) async fn pass_and_invalidate(&self, asked: Asked, body: Option<OutBody>) -> Result<Reply, Fault> {
        let (method, url, key) = (asked.method.clone(), asked.url.clone(), asked.key.clone());
        let reply = self.pass(asked, body).await?;
        let mut gone = rules::invalidated(&method, &url, reply.status, &reply.fields, resolve);
        if !gone.is_empty() {
            gone.push(key);
        }
        for url in gone.iter().map(cache_key) {
            if !classify(&url).class.is_ours() {
                self.fetcher.forget_shared(&url).await;
            } else if let Ok(what) = self.names_of(&url).await {
                // Any client can send such a request, so treat it as an upstream deletion rather than a purge. Files
                // that a repository still lists are kept, because their digests prove them correct.
                self.fetcher.forget_in_site(what).await;
            }
        }
        Ok(reply)
    }
}

/// Builds the fetch for a request. It has no sources if the request headers make the response unshareable.
fn to_fetch(asked: &Asked) -> Fetch {
    let mut fields = asked.fields.clone();
    strip_hop_by_hop(&mut fields);
    let shared = rules::shared_fields(&fields);
    let sources = shared.iter().map(|_| asked.url.clone()).collect();
    let named = Named { key: asked.key.clone(), sources };
    let mut fetch = Fetch::new(named, classify(&asked.key).wanted());
    fetch.caching = Caching::Rfc9111(OtherContent::default());
    fetch.insist = Demand::of(&asked.fields).revalidate;
    fetch.fields = shared.unwrap_or(fields);
    fetch
}

/// Adds the response headers that are meant only for this client. `Date` and `Via` are skipped, because the node sets
/// them.
fn with_own(mut reply: Reply, mut own: HeaderMap) -> Reply {
    own.remove(DATE);
    own.remove(VIA);
    rules::update(&mut reply.fields, &own);
    reply
}

fn suits(asked: &Asked, fields: &HeaderMap) -> bool {
    rules::may_be_shared_with(&asked.fields, fields)
}

fn stored(entry: &Entry) -> StoredAnswer<'_> {
    StoredAnswer { head: &entry.head, confirmed_at: entry.confirmed_at() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::proxy::tests::Lab;

    #[tokio::test]
    async fn entry_revalidated_since_lookup_is_not_fetched_again() {
        let lab = Lab::new().await;
        lab.put("/page", 1);
        let (proxy, asked) = (&lab.proxy, lab.asked("/page", HeaderMap::new()));
        assert_eq!(proxy.share(asked.clone(), None).await.unwrap().status, StatusCode::OK);
        proxy.handles().downloads.all_completed().await;
        let mut fetch = to_fetch(&asked);
        let (cached, _) = proxy.look_for(&mut fetch).await;
        lab.clock.advance(Duration::from_secs(1000));
        // Simulate another request revalidating the entry after the lookup.
        proxy.handles().store.confirm(&cached.as_ref().unwrap().0, None);
        assert!(matches!(proxy.fetcher.fetch(fetch).await, (Fetched::Completed, false)));
    }
}
