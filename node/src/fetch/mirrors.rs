//! From upstream: its mirrors are asked one after the other, in one order for all that the node asks for. One that has not answered after a while is
//! not given up: the next is asked beside it, and the first useful answer counts.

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

/// Longest body of an error answer that is shared among those who asked.
const SMALL_BODY_MAX: usize = 64 * 1024;

/// Sources that one fetch, or one download, tries; a metalink may name more.
pub(super) const SOURCES_MAX: usize = 6;

/// A pause in a body that is passed on may be this long, as where nothing is cached.
const PASSED_STALL: Duration = Duration::from_secs(60);

/// The head start of each source before the next one.
const HEAD_START: Duration = Duration::from_secs(3);

/// An answer of upstream's to a fetch.
pub(super) struct Received {
    pub(super) answer: Answer,
    /// The earlier download of which it is the rest.
    pub(super) partial: Partial,
    pub(super) exchange: Exchange,
}

type Partial = Option<Arc<Growing>>;

impl Fetcher {
    /// `survey` has the site's permission.
    pub(super) fn fetch_from_mirrors<'a>(&'a self, fetch: &'a Fetch, survey: &'a mut Survey) -> BoxFuture<'a, Fetched> {
        async move {
            // An upstream without validators is asked for the length alone: a package of the same name and length is the same.
            if let Some(entry) = &fetch.cached
                && fetch.wanted.class == Class::Package
                && !fetch.wanted.may_change()
                && !has_validators(&entry.head.fields)
                && let Some((_, length)) = self.head(fetch).await
                && length == entry.size
            {
                self.store.confirm(entry, None);
                return Fetched::Confirmed;
            }
            let partial = left_over(&self.store, fetch).await;
            let sources = in_order(&self.upstreams, &fetch.sources);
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

    /// Does the first source have a package that has come from another one? Mirrors keep the dates.
    pub(crate) async fn has_same(&self, fetch: &Fetch, entry: &Entry) -> bool {
        let Some((answer, length)) = self.head(fetch).await else { return false };
        let theirs = Version { fields: &answer.fields, total: Some(length), digest: None };
        entry.version().compare(theirs, false) == Comparison::Same
    }

    /// Returns the first source's answer about a file, and its length.
    async fn head(&self, fetch: &Fetch) -> Option<(Answer, u64)> {
        let request = Request::new(Method::HEAD, fetch.sources.first()?.clone(), fetch.request_fields(&self.hops));
        let answer = self.upstreams.fetch(request).await.ok()?;
        let length = answer.fields.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
        (answer.status == StatusCode::OK && !packages::is_web_page(&answer.fields)).then_some((answer, length))
    }

    /// Asks one mirror for the rest of a partial download, else whether the stored version is current, else for all of it.
    pub(super) async fn fetch_from_mirror(
        &self,
        fetch: &Fetch,
        source: &Url,
        partial: Partial,
    ) -> Result<Received, Fault> {
        // With something to fall back on nobody waits for a host that is known to be down.
        if fetch.cached.is_some()
            && let Some(fault) = self.upstreams.down(source)
        {
            return Err(fault);
        }
        let send = |more: HeaderMap| {
            let mut fields = fetch.request_fields(&self.hops);
            fields.extend(more);
            let mut request = Request::new(Method::GET, source.clone(), fields);
            match fetch.caching {
                Caching::Repository { .. } => {
                    self.upstreams.fetch_known(request, fetch.wanted.digest().is_some()).boxed()
                }
                Caching::Rfc9111(_) => {
                    // The response may turn out to be uncacheable, and is then passed through.
                    request.patience.stall = PASSED_STALL;
                    self.upstreams.send(request).boxed()
                }
            }
        };
        let asked_at = self.clock.now();
        let received = |partial, answer| {
            let exchange = Exchange { asked_at, answered_at: self.clock.now() };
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
        // A 304 about another version than ours confirms nothing: asked again without conditions (RFC 9111 4.3.4).
        Ok(received(None, send(HeaderMap::new()).await?))
    }

    /// The first answer of any mirror to a request, for one client alone.
    ///
    /// # Errors
    /// The last mirror's, where all fail.
    pub(crate) async fn fetch_for_one(&self, fetch: &Fetch, method: &Method) -> Result<Answer, Fault> {
        self.first_response(fetch, method).await.map(|(answer, _)| answer)
    }

    /// Like [`Self::fetch_for_one`], but also returns the source that responded.
    pub(super) async fn first_response(&self, fetch: &Fetch, method: &Method) -> Result<(Answer, Url), Fault> {
        let fields = fetch.request_fields(&self.hops);
        let mut last = Fault::internal("there is nobody to ask");
        let ask = |url: Url| {
            let request = Request::new(method.clone(), url.clone(), fields.clone());
            async move { (self.upstreams.fetch(request).await, url) }.boxed()
        };
        let mut answers = InTurn::new(HEAD_START, in_order(&self.upstreams, &fetch.sources).into_iter().map(ask));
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
    /// The fields of the request to upstream. That for a package manager's file has none of the client's, but says which sites that came by.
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

/// Returns the remains of an earlier download of the same content, if their very version can be asked for.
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

/// Sources in the order in which they are worth trying. Those that have sent wrong bytes lately come after the others, and after them
/// those that are remembered as down. No client waits for more than some.
pub(super) fn in_order(upstreams: &Upstreams, sources: &[Url]) -> Vec<Url> {
    let mut sources = sources.to_vec();
    sources.sort_by_cached_key(|source| (upstreams.down(source).is_some(), upstreams.is_distrusted(source)));
    sources.truncate(SOURCES_MAX);
    sources
}

/// The fields of a request that is nobody's but ours.
pub(crate) fn own_fields() -> HeaderMap {
    let mut fields = HeaderMap::new();
    fields.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
    fields.insert(ACCEPT, HeaderValue::from_static("*/*"));
    fields.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    fields
}

/// Does the answer to a request for the rest of a partial download say anything of the whole? If not, the server objects to the part, for
/// which no client has asked: perhaps it promised more than there was.
fn is_about_whole(growing: &Growing, sent: &Result<Answer, Fault>) -> bool {
    match sent {
        Ok(answer) => match answer.status.as_u16() {
            206 => resume::continues(growing.version(), growing.present_until(0), answer.status, &answer.fields),
            status => matches!(status, 200 | 404 | 410 | 429 | 502..=504),
        },
        Err(fault) => !matches!(fault.cause, Cause::Malformed { .. } | Cause::Truncated { .. }),
    }
}

/// Drops the useless remains of an earlier download.
pub(super) async fn drop_partial(growing: Arc<Growing>) {
    let _ = tasks::blocking("drop a download", move || growing.discard()).await;
}

/// Reads a short answer whole.
///
/// # Errors
/// It does not come whole, or is not short. Of an error the status counts, and the beginning of its text.
pub(crate) async fn small(mut answer: Answer) -> Result<SmallAnswer, Fault> {
    let (body, end) = answer.body.read(SMALL_BODY_MAX).await;
    if answer.status.is_success() {
        end?;
    }
    Ok(SmallAnswer { status: answer.status, fields: answer.fields, body, via: answer.via.to_string() })
}
