//! Fetches from upstream mirrors with hedged requests. Mirrors are tried in a consistent order. If one is slow to
//! respond, the next is tried in parallel, and the first usable response wins.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_LENGTH, ETAG, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::answer::Survey;
use super::{Caching, Fetch, Fetched, Fetcher, SmallAnswer};
use crate::content::Url;
use crate::family::Class;
use crate::fault::{Cause, Fault};
use crate::os::in_turn::InTurn;
use crate::os::tasks;
use crate::rules::hops::Hops;
use crate::rules::version::{Comparison, Version, conditions, has_validators, validates};
use crate::rules::{Exchange, packages, resume};
use crate::store::{Entry, Growing, Store};
use crate::upstream::{Answer, Request, Upstreams};

/// Maximum body size, in bytes, of an error response that is shared among waiting requests.
const SMALL_BODY_MAX: usize = 64 * 1024;

/// Maximum number of sources that a fetch or download tries. A metalink may list more.
pub(super) const SOURCES_MAX: usize = 6;

/// Stall timeout for a body that may be passed through. It matches the timeout for uncached requests.
const PASSED_STALL: Duration = Duration::from_secs(60);

/// How long to wait for a source before also trying the next one.
const HEAD_START: Duration = Duration::from_secs(3);

/// An upstream response to a fetch.
pub(super) struct Received {
    pub(super) answer: Answer,
    /// The partial download that this response continues, if any.
    pub(super) partial: Partial,
    pub(super) exchange: Exchange,
}

type Partial = Option<Arc<Growing>>;

impl Fetcher {
    /// Tries the mirrors until one gives a usable response. `survey` holds the download lease and collects the
    /// failures.
    pub(super) fn fetch_from_mirrors<'a>(&'a self, fetch: &'a Fetch, survey: &'a mut Survey) -> BoxFuture<'a, Fetched> {
        async move {
            // Without validators, revalidate with a HEAD request: a package with the same name and length counts as
            // unchanged.
            if let Some(entry) = &fetch.cached
                && fetch.wanted.class == Class::Package
                && !fetch.wanted.may_change()
                && !has_validators(&entry.head.fields)
                && let Some((_, length)) = self.head(fetch).await
                && length == entry.size
            {
                self.handles().store.confirm(entry, None);
                return Fetched::Confirmed;
            }
            let partial = left_over(&self.handles().store, fetch).await;
            let sources = in_order(&self.handles().upstreams, &fetch.sources);
            survey.asked = sources.len();
            let ask = |source: Url| {
                let partial = partial.clone();
                async move { (self.fetch_from_mirror(fetch, &source, partial).await, source) }.boxed()
            };
            let mut answers = InTurn::new(HEAD_START, sources.into_iter().map(ask));
            while let Some((received, source)) = answers.next().await {
                match received {
                    Ok(received) => {
                        if let Some(fetched) = self.judge(fetch, &source, received, survey).await {
                            return fetched;
                        }
                    }
                    Err(fault) => survey.failed(fault),
                }
            }
            self.conclude(fetch, survey).await
        }
        .boxed()
    }

    /// Returns whether the first source has the same package as `entry`, which came from another mirror. The comparison
    /// works because mirrors preserve modification times.
    pub(crate) async fn has_same(&self, fetch: &Fetch, entry: &Entry) -> bool {
        let Some((answer, length)) = self.head(fetch).await else { return false };
        let theirs = Version { fields: &answer.fields, total: Some(length), digest: None };
        entry.version().compare(theirs, false) == Comparison::Same
    }

    /// Sends a HEAD request to the first source. Returns the response and the file's length if it succeeds.
    async fn head(&self, fetch: &Fetch) -> Option<(Answer, u64)> {
        let request =
            Request::new(Method::HEAD, fetch.sources.first()?.clone(), fetch.request_fields(&self.handles().hops));
        let answer = self.handles().upstreams.fetch(request).await.ok()?;
        let length = answer.fields.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
        (answer.status == StatusCode::OK && !packages::is_web_page(&answer.fields)).then_some((answer, length))
    }

    /// Requests a file from one mirror. The request resumes a partial download or revalidates the cached version if
    /// possible.
    pub(super) async fn fetch_from_mirror(
        &self,
        fetch: &Fetch,
        source: &Url,
        partial: Partial,
    ) -> Result<Received, Fault> {
        // If a cached version can be served, do not wait for a host that is known to be down.
        if fetch.cached.is_some()
            && let Some(fault) = self.handles().upstreams.down(source)
        {
            return Err(fault);
        }
        let send = |more: HeaderMap| {
            let mut fields = fetch.request_fields(&self.handles().hops);
            fields.extend(more);
            let mut request = Request::new(Method::GET, source.clone(), fields);
            match fetch.caching {
                Caching::Repository { .. } => {
                    self.handles().upstreams.fetch_known(request, fetch.wanted.digest().is_some()).boxed()
                }
                Caching::Rfc9111(_) => {
                    // The response may turn out to be uncacheable, and is then passed through.
                    request.patience.stall = PASSED_STALL;
                    self.handles().upstreams.send(request).boxed()
                }
            }
        };
        let asked_at = self.handles().clock.now();
        let received = |partial, answer| {
            let exchange = Exchange { asked_at, answered_at: self.handles().clock.now() };
            Received { answer, partial, exchange }
        };
        if let Some(growing) = partial {
            let rest = resume::question(growing.version(), growing.present_until(0), None, true);
            let sent = send(rest.fields).await;
            if is_about_whole(&growing, &sent) {
                let is_rest = |answer: &Answer| answer.status == StatusCode::PARTIAL_CONTENT;
                return sent.map(|answer| received(is_rest(&answer).then_some(growing), answer));
            }
            drop_partial(growing).await;
        }
        let stored = fetch.candidate().filter(|entry| fetch.can_be_confirmed(entry));
        let answer = send(stored.map(|entry| conditions(&entry.head.fields)).unwrap_or_default()).await?;
        let is_about_stored = stored.is_some_and(|entry| validates(&entry.head.fields, &answer.fields));
        if answer.status != StatusCode::NOT_MODIFIED || is_about_stored {
            return Ok(received(None, answer));
        }
        // A 304 for a different version confirms nothing, so repeat the request without conditions (RFC 9111, section
        // 4.3.4).
        Ok(received(None, send(HeaderMap::new()).await?))
    }

    /// Returns the first response from any mirror that is not a server error. It is not shared with other clients.
    ///
    /// # Errors
    /// Returns the last error if all mirrors fail.
    pub(crate) async fn fetch_for_one(&self, fetch: &Fetch, method: &Method) -> Result<Answer, Fault> {
        self.first_response(fetch, method).await.map(|(answer, _)| answer)
    }

    /// Like [`Self::fetch_for_one`], but also returns the source that responded.
    pub(super) async fn first_response(&self, fetch: &Fetch, method: &Method) -> Result<(Answer, Url), Fault> {
        let fields = fetch.request_fields(&self.handles().hops);
        let mut last = Fault::internal("no source is available for this file");
        let ask = |url: Url| {
            let request = Request::new(method.clone(), url.clone(), fields.clone());
            async move { (self.handles().upstreams.fetch(request).await, url) }.boxed()
        };
        let mut answers =
            InTurn::new(HEAD_START, in_order(&self.handles().upstreams, &fetch.sources).into_iter().map(ask));
        while let Some((answer, url)) = answers.next().await {
            match answer {
                Ok(answer) if answer.status.is_server_error() => {
                    last = Fault::status(url.authority(), answer.status, &answer.fields);
                }
                Ok(answer) => return Ok((answer, url)),
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }
}

impl Fetch {
    /// Returns the headers for the upstream request. For repository content, they include none of the client's headers
    /// except the record of the sites that the request has passed through.
    pub(crate) fn request_fields(&self, hops: &Hops) -> HeaderMap {
        let (mut fields, cache_control) = match self.caching {
            Caching::Repository { .. } if self.insist => (own_fields(), Some("no-cache")),
            Caching::Repository { .. } => (own_fields(), self.wanted.may_change().then_some("max-age=0")),
            Caching::Rfc9111(_) => (HeaderMap::new(), None),
        };
        fields.extend(self.fields.clone());
        hops.sign(&mut fields);
        if let Some(cache_control) = cache_control {
            fields.insert(CACHE_CONTROL, HeaderValue::from_static(cache_control));
        }
        fields
    }
}

/// Returns an earlier partial download of this content, if a validator or digest makes it safe to resume.
pub(super) async fn left_over(store: &Store, fetch: &Fetch) -> Partial {
    let (key, digest) = (fetch.key, fetch.wanted.digest());
    if fetch.cached.is_some() || !store.has_partial(&key) {
        return None;
    }
    let store = store.clone();
    let growing = tasks::blocking("take up a download", move || store.take_up(key)).await.ok()??;
    let fields = growing.version().fields;
    let is_nameable = match fetch.caching {
        Caching::Rfc9111(_) => fields.get(ETAG).is_some_and(|tag| tag.as_bytes().starts_with(b"\"")),
        Caching::Repository { .. } => digest.is_some() || resume::strong_validator(fields).is_some(),
    };
    (growing.total().is_some() && is_nameable && growing.plan().digest.as_ref() == digest).then_some(growing)
}

/// Returns up to `SOURCES_MAX` sources in the order in which to try them. Sources that recently sent wrong bytes come
/// after healthy ones, and sources that are known to be down come last.
pub(super) fn in_order(upstreams: &Upstreams, sources: &[Url]) -> Vec<Url> {
    let mut sources = sources.to_vec();
    sources.sort_by_cached_key(|source| (upstreams.down(source).is_some(), upstreams.is_distrusted(source)));
    sources.truncate(SOURCES_MAX);
    sources
}

/// Returns the headers for a request that the node makes on its own behalf.
pub(crate) fn own_fields() -> HeaderMap {
    let mut fields = HeaderMap::new();
    fields.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
    fields.insert(ACCEPT, HeaderValue::from_static("*/*"));
    fields.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    fields
}

/// Returns whether the result of a resume request is valid for the whole file. If not, the server objects only to the
/// range, which no client requested, perhaps because it once announced too large a length.
fn is_about_whole(growing: &Growing, sent: &Result<Answer, Fault>) -> bool {
    match sent {
        Ok(answer) => match answer.status.as_u16() {
            206 => resume::continues(growing.version(), growing.present_until(0), answer.status, &answer.fields),
            status => matches!(status, 200 | 404 | 410 | 429 | 502..=504),
        },
        Err(fault) => !matches!(fault.cause, Cause::Malformed { .. } | Cause::Truncated { .. }),
    }
}

/// Discards a partial download that cannot be resumed.
pub(super) async fn drop_partial(growing: Arc<Growing>) {
    let _ = tasks::blocking("drop a download", move || growing.discard()).await;
}

/// Reads a small response into memory.
///
/// # Errors
/// Fails if the body of a successful response is incomplete or too long. The body of any other response is truncated
/// instead.
pub(crate) async fn small(mut answer: Answer) -> Result<SmallAnswer, Fault> {
    let (body, end) = answer.body.read(SMALL_BODY_MAX).await;
    if answer.status.is_success() {
        end?;
    }
    Ok(SmallAnswer { status: answer.status, fields: answer.fields, body, via: answer.via.to_string() })
}
