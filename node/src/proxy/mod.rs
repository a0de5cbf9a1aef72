//! Turns a client request into a response. `Proxy::serve` and `Proxy::serve_wanted` run these stages in order:
//!
//! 1. Classify the URL.
//! 2. Determine the expected content.
//! 3. Look the content up in the cache, and fetch it on a miss.
//! 4. Stream it to the client.
//!
//! Connections and sockets are handled by the server, which passes in a request and sends the response.

mod by_path;
mod derived;
mod elsewhere;
mod operator;
mod pass;
pub mod range;
pub mod read_ahead;
mod reply;
mod rescue;
mod select;
mod shared;
mod shortcut;
pub mod target;
mod whole;

use std::sync::Arc;

use http::header::{IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, RANGE, USER_AGENT};
use http::{HeaderMap, Method, StatusCode};
use quick_cache::sync::Cache;

pub use crate::snapshots::Caller;
pub(crate) use derived::DerivedEntry;
pub use range::{Segment, Segments};
pub use reply::{Content, Reply, Stored};
pub use shortcut::{AtOnce, Line, LineRef, Shortcut};

use crate::cluster::site::Tally;
use crate::config;
use crate::content::Url;
use crate::family::{Class, Classified, Family, Wanted, Which, called, classify, is_libostree};
use crate::fault::{Cause, Fault};
use crate::fetch::{Caching, Download, Fetch, Fetched, Fetcher, Handles, is_right};
use crate::repository::Named;
use crate::repository::signature::Signature;
use crate::rules::packages::Demand;
use crate::rules::quirks::is_above;
use crate::rules::{Reuse, hops, tells_who_asks};
use crate::snapshots::{Handing, Reconsidered, Snapshots};
use crate::store::{Blob, Entry};
use crate::telemetry::Outcome;
use crate::upstream::{OutBody, introduction};
use elsewhere::or_elsewhere;
use shortcut::LINES_MAX;

/// A client request whose target has been resolved to a cache key and upstream URLs.
#[derive(Clone)]
pub struct Asked {
    pub method: Method,
    /// The upstream URL that is used if the request is not for repository content.
    pub url: Url,
    /// The canonical URL under which the content is cached.
    pub key: Url,
    /// All URLs of the same content, in order of preference.
    pub sources: Vec<Url>,
    /// The client's unmodified request headers.
    pub fields: HeaderMap,
    /// The request line, if the request is eligible for the fast path.
    pub line: Option<Line>,
    /// Identifies the client and its connection.
    pub client: Option<Caller>,
}

impl Asked {
    /// Builds the fetch for this request, assuming that nothing is cached.
    fn to_fetch(&self, wanted: &Wanted) -> Fetch {
        let named = Named { key: self.key.clone(), sources: self.sources.clone() };
        let mut fields = hops::sites_of(&self.fields);
        fields.extend(introduction(&self.fields));
        let is_conditional = [IF_MODIFIED_SINCE, IF_NONE_MATCH].iter().any(|name| self.fields.contains_key(name));
        let trusts_dates = is_conditional || self.method == Method::HEAD;
        Fetch { fields, trusts_dates, is_for_client: true, ..Fetch::new(named, wanted.clone()) }
    }

    /// Returns this request without `Range`, unless it has `If-Range`. This is for content that upstream has not
    /// revalidated, where a range may not fit the bytes that the client already has.
    fn without_bare_range(&self) -> Self {
        let mut asked = self.clone();
        if !asked.fields.contains_key(IF_RANGE) {
            asked.fields.remove(RANGE);
        }
        asked
    }
}

/// Handles client requests. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    pub fetcher: Fetcher,
    pub snapshots: Snapshots,
    /// The fast path entries, by request line.
    shortcuts: Arc<Cache<Line, Arc<Shortcut>>>,
}

type Cached = Option<(Arc<Entry>, Arc<Blob>)>;

impl Proxy {
    /// Returns the store, the site and the other components that requests use.
    pub fn handles(&self) -> &Handles {
        self.fetcher.handles()
    }

    pub fn new(handles: Handles) -> Self {
        let fetcher = Fetcher::new(handles);
        let shortcuts = Arc::new(Cache::new(LINES_MAX));
        Self { snapshots: Snapshots::new(fetcher.clone()), fetcher, shortcuts }
    }

    /// Handles a request. Errors are converted into error responses.
    pub async fn answer(&self, asked: Asked, body: Option<OutBody>) -> Reply {
        let url = asked.url.clone();
        let has_others = asked.fields.get(USER_AGENT).is_some_and(|agent| is_libostree(agent.as_bytes()));
        let answering =
            async { self.answer_from_here(asked, body).await.unwrap_or_else(|fault| self.refuse(&fault, &url)) };
        if has_others { or_elsewhere(&self.handles().upstreams, &url, answering).await } else { answering.await }
    }

    async fn answer_from_here(&self, asked: Asked, body: Option<OutBody>) -> Result<Reply, Fault> {
        self.check_hops(&asked.fields)?;
        let mut named = classify(&asked.key);
        if !named.class.is_ours() && self.handles().options.generations.on_page(&asked.key).is_some() {
            // A Python source archive cannot be recognised by its name, only by its link on an index page.
            (named.class, named.family) = (Class::Package, Some(Family::Python));
        }
        // A request with credentials bypasses the cache and the peers.
        let personal = asked.fields.keys().any(tells_who_asks);
        let reads = asked.method == Method::GET || asked.method == Method::HEAD;
        match named.class.is_ours() {
            true if reads && !personal => self.serve(&asked, &named).await,
            false if self.handles().options.freshness.other == config::Other::Rfc9111 => self.share(asked, body).await,
            _ => self.pass_and_invalidate(asked, body).await,
        }
    }

    /// Serves a GET or HEAD for repository content. If upstream contradicts the expected checksum, retries with the
    /// newest metadata.
    async fn serve(&self, asked: &Asked, named: &Classified) -> Result<Reply, Fault> {
        let (snapshots, url) = (&self.snapshots, &asked.key);
        if !Demand::of(&asked.fields).only_if_cached {
            snapshots.follow_root(url, named, asked.client).await;
        }
        let epoch = self.handles().options.generations.epoch();
        let wanted = snapshots.wanted(url, named, asked.client).await;
        let mut refused = None;
        if !snapshots.is_contradicted(url, &wanted).await {
            let reply = self.serve_wanted(asked, wanted.clone(), epoch).await;
            if reply.is_ok() || !snapshots.is_contradicted(url, &wanted).await {
                return reply;
            }
            refused = Some(reply);
        }
        let current = snapshots.reconsider(url, &asked.sources, asked.client, named, &wanted).await;
        match (current, refused) {
            (Reconsidered::Enforced(current), Some(reply)) if current.digest() == wanted.digest() => reply,
            (Reconsidered::Enforced(current), _) => self.serve_wanted(asked, current, epoch).await,
            (Reconsidered::Disputed(current), _) => self.serve_disputed(asked, current, epoch).await,
        }
    }

    /// Serves a package whose checksum every source has contradicted (see [`Reconsidered::Disputed`]).
    async fn serve_disputed(&self, asked: &Asked, wanted: Wanted, epoch: u64) -> Result<Reply, Fault> {
        let mut reply = match self.serve_wanted(asked, wanted.clone(), epoch).await {
            // A response of another length than the expected one is not even downloaded.
            Err(fault) if matches!(fault.cause, Cause::Malformed { .. }) => {
                return self.pass_own(asked, &Wanted { which: Which::Current, ..wanted }).await;
            }
            reply => reply?,
        };
        if let Content::Growing(reader, _) = &mut reply.content {
            reader.accept_mismatch_from(&asked.sources);
        }
        Ok(reply)
    }

    /// Serves the content from the cache or a running download, or else fetches it. `epoch` is the metadata epoch from
    /// before `wanted` was determined.
    async fn serve_wanted(&self, asked: &Asked, wanted: Wanted, epoch: u64) -> Result<Reply, Fault> {
        let demand = Demand::of(&asked.fields);
        let name = (wanted.class == Class::Package).then(|| called(&asked.key)).flatten().map(Arc::from);
        self.handles().site.requested(&Tally::new(&wanted.key(&asked.key), name));
        if let Some(reply) = self.serve_signature(asked, &wanted, demand).await {
            return Ok(reply);
        }
        if let Some(reply) = self.serve_hot(asked, &wanted, demand, epoch) {
            return Ok(reply);
        }
        let looked_at = self.handles().store.revealed();
        let download = self.growing(&asked.key, &wanted).await;
        let cached = self.cached(asked, &wanted).await;
        let is_get = asked.method == Method::GET;
        match (self.handles().decide(&wanted, cached.as_ref().map(|(entry, _)| entry), demand), cached, download) {
            (Reuse::Serve, Some((entry, blob)), _) => Ok(self.stored_reply(asked, entry, blob, Outcome::Hit)),
            (Reuse::NotCached, _, Some(download)) => Ok(self.growing_reply(asked, &download, Outcome::Collapsed)),
            // `only-if-cached` rules out upstream, but a peer may have the content or be downloading it.
            (Reuse::NotCached, ..) => match self.fetcher.fetch_only_from_peers(&asked.to_fetch(&wanted)).await {
                Some(download) => Ok(self.growing_reply(asked, &download, Outcome::PeerHit)),
                None => Ok(Reply::not_cached(asked)),
            },
            (_, _, Some(download)) if is_get => Ok(self.growing_reply(asked, &download, Outcome::Collapsed)),
            (_, None, _) if !is_get => self.head(asked, &wanted, demand).await,
            (_, cached, _) => {
                let meant = if cached.is_none() { self.meant_by_path(asked, &wanted) } else { None };
                if let Some(meant) = &meant
                    && let Some(reply) = self.serve_same(asked, &wanted, meant).await
                {
                    return Ok(reply);
                }
                let mut fetch = asked.to_fetch(&wanted);
                fetch.caching = Caching::Repository { looked_at: Some(looked_at), damaged: None };
                fetch.insist = demand.revalidate;
                fetch.cached = cached.as_ref().map(|(entry, _)| entry.clone());
                if fetch.cached.is_some() {
                    self.handles().telemetry.revalidated();
                }
                let (fetched, has_joined) = self.snapshots.fetch(fetch).await;
                let served = self.reply_fetched(asked, &wanted, cached, fetched, has_joined).await;
                if let Some(meant) = meant {
                    self.name_by_content(&asked.key, &meant);
                }
                served
            }
        }
    }

    /// Serves the signature that matches the client's top-level metadata, if the request is for a detached signature.
    async fn serve_signature(&self, asked: &Asked, wanted: &Wanted, demand: Demand) -> Option<Reply> {
        let root = Signature::root_of(&asked.key)?;
        let fetch = asked.to_fetch(wanted);
        let (entry, outcome) = self.snapshots.signature(&root, fetch, asked.client, demand).await?;
        let blob = self.handles().store.open_blob(&entry).await.ok()?;
        Some(self.stored_reply(asked, entry, blob, outcome))
    }

    /// Serves an already open object that needs no revalidation, and registers it for the fast path.
    fn serve_hot(&self, asked: &Asked, wanted: &Wanted, demand: Demand, epoch: u64) -> Option<Reply> {
        let hot = self.handles().store.lookup_hot(&asked.key.key_hash())?;
        if self.handles().options.keyring(&asked.key).is_some()
            || !is_right(&hot.entry, wanted)
            || self.handles().decide(wanted, Some(&hot.entry), demand) != Reuse::Serve
        {
            return None;
        }
        self.handles().store.touch(&hot.entry, self.handles().clock.now());
        let reply = self.stored_reply(asked, hot.entry.clone(), hot.blob.clone(), Outcome::Hit);
        // Skip the fast path for a URL whose content depends on the client's metadata.
        if asked.line.is_some() && !self.handles().options.generations.varies(&asked.key) && !is_above(&asked.key) {
            self.remember(asked, wanted, &hot, &reply, epoch);
        }
        Some(reply)
    }

    /// Returns the running download of the expected content, if any.
    async fn growing(&self, url: &Url, wanted: &Wanted) -> Option<Arc<Download>> {
        let (key, url_key) = (wanted.key(url), url.key_hash());
        let download = self.handles().downloads.join_in_progress(&key).await;
        if download.is_some() || key == url_key {
            return download;
        }
        // A download under the URL's key may belong to another generation, so compare the digests.
        let download = self.handles().downloads.join_in_progress(&url_key).await;
        download.filter(|download| download.plan().digest.as_ref() == wanted.digest())
    }

    /// Looks up and opens the cached object. A cache error counts as a miss.
    async fn cached(&self, asked: &Asked, wanted: &Wanted) -> Cached {
        let entry = self.handles().find_and_link(&asked.key, wanted).await?;
        if !self.snapshots.is_trusted(&asked.key, &entry).await {
            return None;
        }
        let blob = self.handles().store.open_blob(&entry).await.ok()?;
        Some((entry, blob))
    }

    /// Builds the response from the outcome of a fetch. `cached` is the version that was cached before the fetch.
    async fn reply_fetched(
        &self,
        asked: &Asked,
        wanted: &Wanted,
        cached: Cached,
        fetched: Fetched,
        has_joined: bool,
    ) -> Result<Reply, Fault> {
        if self.contradicts_client(asked, wanted, &fetched).await {
            return self.pass_own(asked, wanted).await;
        }
        let had = cached.is_some();
        let stored = async |asked: &Asked, cached: Cached, outcome| {
            // The fetch may have cached the content from a peer or with a new generation.
            let found = if cached.is_some() { cached } else { self.cached(asked, wanted).await };
            match found {
                Some((entry, blob)) => Ok(self.stored_reply(asked, entry, blob, outcome)),
                // It has been evicted or purged since.
                None => self.pass_own(asked, wanted).await,
            }
        };
        match fetched {
            Fetched::Download(download) => {
                let outcome = match (has_joined, had) {
                    (true, _) => Outcome::Collapsed,
                    (false, _) if download.peer().is_some() => Outcome::PeerHit,
                    (false, true) => Outcome::RefreshModified,
                    (false, false) => Outcome::Miss,
                };
                Ok(self.growing_reply(asked, &download, outcome))
            }
            Fetched::Confirmed => stored(asked, cached, Outcome::RefreshUnmodified).await,
            Fetched::Older => stored(&asked.without_bare_range(), cached, Outcome::RefreshUnmodified).await,
            Fetched::Replaced(_) => stored(asked, None, Outcome::RefreshModified).await,
            Fetched::Completed => stored(asked, None, Outcome::Collapsed).await,
            Fetched::Stale(fault) => {
                tracing::debug!(url = %asked.url, %fault, "served from the cache because upstream is not responding");
                stored(&asked.without_bare_range(), cached, Outcome::Stale).await
            }
            Fetched::Small(answer) => Ok(self.small_reply(asked, &answer)),
            Fetched::Unshared(answer, _) => {
                // The response can be used only if it has the whole content and this client did not request a range.
                let answer = answer.lock().take().filter(|answer| answer.status != StatusCode::PARTIAL_CONTENT);
                let reply = match answer.filter(|_| !asked.fields.contains_key(RANGE)) {
                    Some(answer) => self.unstored_reply(asked, wanted, *answer),
                    None => self.pass_own(asked, wanted).await?,
                };
                self.note_handed_out(asked, reply.status, Handing::Passed);
                Ok(reply)
            }
            Fetched::NextRoot(_) => {
                Err(Fault::internal("top-level metadata cannot be fetched separately from the files that it lists"))
            }
            Fetched::Failed(fault) => Err(fault),
        }
    }

    /// Returns whether `fetched` would serve an unconfirmed copy of another build than the client's metadata lists.
    async fn contradicts_client(&self, asked: &Asked, wanted: &Wanted, fetched: &Fetched) -> bool {
        let peer_copy = match fetched {
            Fetched::Stale(_) | Fetched::Older => None,
            Fetched::Download(download) if download.expected().is_some() => Some(download),
            _ => return false,
        };
        let Some(expected) = self.snapshots.unenforced_digest(&asked.key, wanted, asked.client).await else {
            return false;
        };
        let actual = match (peer_copy, self.handles().find(&asked.key, wanted).await) {
            (Some(download), _) => download.plan().digest.clone(),
            (None, Some(entry)) => self
                .handles()
                .store
                .with_digest(&entry, expected.algorithm())
                .await
                .ok()
                .and_then(|entry| entry.digest.clone()),
            (None, None) => None,
        };
        actual.is_some_and(|actual| actual.algorithm() == expected.algorithm() && actual != expected)
    }

    /// Records the top-level metadata that a client receives, because its next requests will refer to that version.
    fn note_handed_out(&self, asked: &Asked, status: StatusCode, root: Handing<'_>) {
        if asked.method == Method::GET && (status.is_success() || status == StatusCode::NOT_MODIFIED) {
            self.snapshots.note_handed_out(asked.client, &asked.key, root);
        }
    }

    pub(crate) fn refuse(&self, fault: &Fault, what: &Url) -> Reply {
        self.handles().telemetry.failed(self.handles().clock.now(), what.as_str(), fault);
        Reply::fault(fault, what.as_str(), &self.handles().options.name)
    }

    /// Checks the request headers for a forwarding loop.
    ///
    /// # Errors
    /// Returns `ForwardingLoop` if the request is in a loop.
    pub fn check_hops(&self, fields: &HeaderMap) -> Result<(), Fault> {
        self.handles().hops.check(fields, |name| self.handles().site.has_other_named(name))
    }
}

#[cfg(test)]
mod tests;
