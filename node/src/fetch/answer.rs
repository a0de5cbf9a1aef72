//! Evaluates upstream responses. A response confirms the cached version, starts a download, or causes the next mirror
//! to be tried. If no mirror has the content, their results are combined into one outcome.

use std::sync::Arc;

use http::header::ETAG;
use http::{HeaderMap, StatusCode};
use imirror_protocol::Key;
use imirror_protocol::message::What;
use imirror_protocol::wire::Few;

use super::mirrors::{Received, SOURCES_MAX, small};
use super::peers::Permission;
use super::request::for_one;
use super::{Download, Fetch, Fetched, Fetcher, Flaw, Holder, NewDownload, NextRoot, Reader, SmallAnswer, Source};
use crate::content::Url;
use crate::family::InRegistry;
use crate::fault::{Fault, Whose};
use crate::repository::root;
use crate::repository::signature::Signature;
use crate::rules::version::{Comparison, Version, has_several_tags};
use crate::rules::{Head, NotStored, packages};
use crate::store::{Entry, Plan, Store};
use crate::upstream::Answer;

/// The results from the mirrors that have been tried so far.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) permission: Permission,
    /// The number of mirrors that will be tried at most.
    pub(super) asked: usize,
    /// The number of mirrors that responded with 404 or 410.
    gone: usize,
    /// The error response (403, 404, …) to forward if no mirror has the content. It is that of the mirror that the
    /// client named, or else the first one received.
    refusal: Option<SmallAnswer>,
    /// Whether `refusal` came from the mirror that the client named, so the client would also have got it without the
    /// node.
    is_own_refusal: bool,
    /// The first web page that was sent instead of the file. It is forwarded if no mirror has the content.
    page: Option<Box<Answer>>,
    /// The error from the first unreachable mirror.
    unreachable: Option<Fault>,
    /// The first error of any other kind.
    other: Option<Fault>,
    /// Whether a mirror announced a length that differs from the one in the repository's metadata.
    is_contradicted: bool,
    /// The first response that is older than the cached version, and the mirror that sent it.
    older: Option<(Box<Received>, Url)>,
}

impl Survey {
    pub(super) fn failed(&mut self, fault: Fault) {
        let place = if fault.is_unreachable() { &mut self.unreachable } else { &mut self.other };
        place.get_or_insert(fault);
    }

    /// Returns the error that justifies serving stale content: upstream is unreachable or sent an invalid response.
    fn excuse(&self) -> Option<Fault> {
        let broken = self.other.as_ref().filter(|fault| fault.whose == Whose::Upstream);
        self.unreachable.as_ref().or(broken).cloned()
    }

    fn refused(&mut self, answer: SmallAnswer, is_own: bool) {
        self.gone += usize::from(matches!(answer.status, StatusCode::NOT_FOUND | StatusCode::GONE));
        if is_own || self.refusal.is_none() {
            (self.refusal, self.is_own_refusal) = (Some(answer), is_own);
        }
    }
}

impl Fetcher {
    /// Evaluates one mirror's response. Returns `None` if the next mirror should be tried.
    pub(super) async fn judge(
        &self,
        fetch: &Fetch,
        source: &Url,
        mut received: Received,
        survey: &mut Survey,
    ) -> Option<Fetched> {
        let is_page = is_page(fetch, &mut received.answer).await;
        let answer = &received.answer;
        self.handles().upstreams.look_for_block(source, answer, is_page);
        match answer.status {
            StatusCode::NOT_MODIFIED => {
                let entry = fetch.cached.clone()?;
                self.handles().store.confirm(&entry, Some(packages::updated(&entry.head, &answer.fields)));
                Some(Fetched::Confirmed)
            }
            StatusCode::OK if is_page => {
                match self.may_be_no_answer(fetch, source, answer) {
                    true => survey.failed(Fault::malformed(source.authority(), "a web page instead of the file")),
                    false => drop(survey.page.get_or_insert(Box::new(received.answer))),
                }
                None
            }
            StatusCode::OK if is_too_long(fetch, answer) => {
                let detail = format!("a manifest of more than {} bytes", InRegistry::MANIFEST_MAX);
                survey.failed(Fault::malformed(source.authority(), detail));
                None
            }
            // Content of the wrong length cannot match the checksum, so there is no need to download it.
            StatusCode::OK if answer.body.length().zip(fetch.wanted.size()).is_some_and(|(a, b)| a != b) => {
                let length = answer.body.length().unwrap_or(0);
                let detail = format!("{length} bytes of a version that does not match the repository metadata");
                survey.failed(Fault::malformed(source.authority(), detail));
                survey.is_contradicted = true;
                None
            }
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => match self.compare_with_stored(fetch, source, answer) {
                Some(Comparison::Same) => Some(Fetched::Confirmed),
                // This mirror may be lagging, so try the others. Cached top-level metadata that could not be parsed,
                // such as a truncated file or a captive portal's page, does not count as newer.
                Some(Comparison::Older)
                    if root::place(&fetch.url).is_none() || self.handles().options.generations.knows(&fetch.url) =>
                {
                    survey.older.get_or_insert_with(|| (Box::new(received), source.clone()));
                    None
                }
                _ => Some(self.receive(fetch, source, received, &mut survey.permission).await),
            },
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                survey.failed(Fault::status(source.authority(), status, &answer.fields));
                None
            }
            status
                if status.is_redirection()
                    && !is_by_https(source, answer)
                    && self.may_be_no_answer(fetch, source, answer) =>
            {
                survey.failed(Fault::malformed(source.authority(), "a redirect without a usable target"));
                None
            }
            // Other success statuses, such as 203 for content that a proxy has modified, must not be shared.
            status if status.is_success() => Some(Fetched::unshared(received.answer)),
            _ => {
                match small(received.answer).await {
                    Ok(answer) => survey.refused(answer, fetch.sources.first() == Some(source)),
                    Err(fault) => survey.failed(fault),
                }
                None
            }
        }
    }

    /// Compares upstream's version with the cached one, if that is still a candidate. If they are the same, marks the
    /// cached entry as revalidated.
    fn compare_with_stored(&self, fetch: &Fetch, source: &Url, answer: &Answer) -> Option<Comparison> {
        let entry = fetch.candidate()?;
        let has_others = fetch.trusts_dates && has_several_tags(&entry.head.fields);
        let one_server = fetch.sources.len() == 1 && answer.url == *source && !has_others;
        let theirs = Version { fields: &answer.fields, total: answer.body.length(), digest: None };
        let version = entry.version().compare(theirs, one_server);
        if version == Comparison::Same && !fetch.can_be_confirmed(entry) {
            return Some(Comparison::Newer);
        }
        if version == Comparison::Same {
            // Save a newly available `ETag` for the next conditional request.
            let news = !entry.head.fields.contains_key(ETAG) && answer.fields.contains_key(ETAG);
            self.handles().store.confirm(entry, news.then(|| packages::updated(&entry.head, &answer.fields)));
        }
        Some(version)
    }

    /// Starts a download from a response that has content, or passes the response through if it is uncacheable.
    async fn receive(&self, fetch: &Fetch, source: &Url, received: Received, permission: &mut Permission) -> Fetched {
        let Received { answer, partial, .. } = received;
        let storable = packages::storable(&fetch.url, answer.status, &answer.fields);
        let has_end = answer.body.has_end() || fetch.wanted.digest().is_some();
        if let Err(reason) = storable.and(if has_end { Ok(()) } else { Err(NotStored::WithoutEnd) }) {
            tracing::debug!(url = %fetch.url, ?reason, "not cached");
            // The client gets top-level metadata that is not cached, so the cached version's checksums no longer apply.
            if self.handles().options.generations.knows(&fetch.url) {
                self.handles().options.generations.forget(&fetch.url);
            }
            return Fetched::unshared(answer);
        }
        let is_whole = answer.status == StatusCode::OK;
        if !is_whole && partial.is_none() {
            return Fetched::Failed(Fault::malformed(
                source.authority(),
                "206 with content other than the requested range",
            ));
        }
        let (head, total) = (packages::stored_head(&answer.fields, self.handles().clock.now()), answer.body.length());
        let mut download = self.new_download(fetch, head, total, Source::Upstream(Box::new(answer)));
        download.terms.sources.sort_by_key(|other| other != source);
        download.terms.sources.truncate(SOURCES_MAX);
        if is_whole && self.is_next_root(fetch).await {
            let (from, permission) = (Holder::Mirror(source.clone()), std::mem::take(permission));
            return Fetched::NextRoot(for_one(NextRoot { download, from, permission }));
        }
        self.begin(NewDownload { taken_up: partial, grant: permission.grant.take(), ..download })
    }

    /// Starts a download. If the cache cannot accept it, the upstream response is passed through.
    pub(super) fn begin(&self, download: NewDownload) -> Fetched {
        // Another source may have started to deliver the same digest while this one was being waited for.
        let is_same = |other: &Arc<Download>| other.plan().digest == download.plan.digest;
        if download.plan.is_exact()
            && let Some(other) = self.handles().downloads.join(&download.plan.key).filter(is_same)
        {
            return Fetched::Download(other);
        }
        match self.start(download) {
            Ok(download) => Fetched::Download(download),
            Err((fault, None)) => Fetched::Failed(fault),
            Err((_, Some(answer))) => Fetched::unshared(answer),
        }
    }

    /// Streams a complete upstream response to one client without storing it. The reader resumes after a failure and
    /// checks the digest that `fetch` expects.
    pub(crate) fn relay(&self, fetch: &Fetch, answer: Answer) -> Reader {
        let (head, total) = (packages::stored_head(&answer.fields, self.handles().clock.now()), answer.body.length());
        Download::relay(self, self.new_download(fetch, head, total, Source::Upstream(Box::new(answer))))
    }

    /// Builds the parameters for downloading the content of `fetch` from `source`.
    pub(super) fn new_download(&self, fetch: &Fetch, head: Head, total: Option<u64>, source: Source) -> NewDownload {
        let (url, digest) = (fetch.url.clone(), fetch.wanted.digest().cloned());
        let plan = Plan { digest, ..Plan::new(url, fetch.key, fetch.wanted.class, head, total) };
        let mut download =
            NewDownload::new(plan, source, fetch.sources.clone(), fetch.request_fields(&self.handles().hops));
        // A client may request the listed files as soon as it has the top-level metadata. Withhold the last bytes until
        // the node has started to parse it.
        download.terms.hold_back = root::place(&fetch.url).is_some();
        download.terms.on_complete = Some(self.on_complete(fetch));
        download.terms.pace = fetch.ahead.as_ref().map(|ahead| ahead.pace.clone());
        download
    }

    /// Chooses the outcome when no mirror had the current content: the cached version, an error response or a failure.
    pub(super) async fn conclude(&self, fetch: &Fetch, survey: &mut Survey) -> Fetched {
        if let Some((older, source)) = survey.older.take() {
            let is_all = survey.excuse().is_none() && survey.refusal.is_none();
            return match &fetch.cached {
                Some(entry) if !is_all || self.is_held_back(fetch, entry) => Fetched::Older,
                _ => self.receive(fetch, &source, *older, &mut survey.permission).await,
            };
        }
        if survey.is_contradicted {
            self.handles().contradicted.insert(fetch.key, true);
        }
        // A file that the repository's metadata still lists stays in the cache and is served.
        let is_kept = fetch.cached.is_some() && self.handles().options.generations.is_named(&fetch.url);
        let gone = survey.gone == survey.asked && survey.gone > 0 && !is_kept;
        if fetch.cached.is_some() && !gone {
            let lacking = || (survey.gone > 0).then(|| Fault::internal("a mirror does not have the file"));
            if let Some(fault) = survey.excuse().or_else(lacking) {
                return Fetched::Stale(fault);
            }
        }
        if gone && fetch.cached.is_some() {
            // Purge only the keys of this request. The same content may still exist under another mirror's URL.
            self.forget_in_site(What::Keys(Few::of(fetch.names().map(|name| Key(name.0))))).await;
        }
        match (survey.refusal.take(), survey.page.take(), survey.unreachable.take().or(survey.other.take())) {
            (Some(answer), _, None) => Fetched::Small(Arc::new(answer)),
            (Some(answer), ..) if survey.is_own_refusal => Fetched::Small(Arc::new(answer)),
            (_, Some(page), _) => Fetched::unshared(page),
            // The file is optional, and the top-level metadata was cached without it, so clients have coped with its
            // absence before. Respond with 404 so that they continue instead of giving up.
            (_, None, Some(fault)) if is_stored(&self.handles().store, root::read_without(&fetch.url)).await => {
                tracing::debug!(url = %fetch.url, %fault, "responding with 404, because clients have previously used the repository without this file");
                let (status, fields) = (StatusCode::NOT_FOUND, HeaderMap::new());
                let body = "Not Found\n\nUpstream cannot be reached, and it did not have this file before.\n".into();
                Fetched::Small(Arc::new(SmallAnswer { status, fields, body, via: "none".into() }))
            }
            (_, None, Some(fault)) => Fetched::Failed(fault),
            (None, None, None) => Fetched::Failed(Fault::internal("no source is available for this file")),
        }
    }

    /// Returns whether a new version of this file requires a generation switch instead of being streamed to clients.
    /// This applies to top-level metadata that is already in use or whose signature must be verified.
    pub(super) async fn is_next_root(&self, fetch: &Fetch) -> bool {
        if self.handles().options.keyring(&fetch.url).is_some() {
            return true;
        }
        if fetch.cached.is_none() || !self.handles().options.generations.knows(&fetch.url) {
            return false;
        }
        // A detached signature must match the version of the metadata that each client has.
        let signature = Signature::of(&fetch.url).and_then(|signature| match signature {
            Signature::Beside(beside) => Some(beside),
            Signature::Within => None,
        });
        root::names_others(&fetch.url) || is_stored(&self.handles().store, signature).await
    }

    /// Returns whether to keep ignoring an older version that all mirrors serve. If they serve it for long enough,
    /// upstream is assumed to have rolled back.
    pub(crate) fn is_held_back(&self, fetch: &Fetch, entry: &Entry) -> bool {
        self.handles().held_back.goes_on(fetch.key, Flaw::Older, entry.confirmed_at(), self.handles().clock.now())
    }

    /// Returns whether to keep the cached version after receiving a web page or a broken redirect, which may be
    /// temporary or come from a captive portal. A mutable file is kept only for a limited time, because clients must
    /// find out if upstream has retired the repository.
    fn may_be_no_answer(&self, fetch: &Fetch, source: &Url, answer: &Answer) -> bool {
        let Some(entry) = &fetch.cached else { return false };
        let flaw = if is_by_https(source, answer) { Flaw::OwnPage } else { Flaw::Page };
        !fetch.wanted.may_change()
            || self.handles().held_back.goes_on(fetch.key, flaw, entry.confirmed_at(), self.handles().clock.now())
    }
}

/// Returns whether the response is a web page instead of the requested file. If the digest is known and the headers do
/// not indicate a page, detection is left to the digest check.
async fn is_page(fetch: &Fetch, answer: &mut Answer) -> bool {
    let wanted = &fetch.wanted;
    let is_told = wanted.digest().is_some() && !packages::is_web_page(&answer.fields);
    if answer.status != StatusCode::OK || !wanted.class.is_ours() || is_told {
        return false;
    }
    match answer.body.first().await {
        Ok(first) => packages::is_page(wanted, &fetch.url, &answer.fields, &first),
        // The error is reported later, when the body is read.
        Err(_) => false,
    }
}

/// Returns whether the response announces more bytes than a client would be served. Downloading it would only evict
/// other objects.
fn is_too_long(fetch: &Fetch, answer: &Answer) -> bool {
    InRegistry::at(fetch.url.path()).zip(answer.body.length()).is_some_and(|(path, length)| path.is_too_long(length))
}

async fn is_stored(store: &Store, url: Option<Url>) -> bool {
    let Some(url) = url else { return false };
    store.lookup(url.key_hash()).await.is_ok_and(|entry| entry.is_some())
}

/// Returns whether both the request and the final URL use HTTPS, which rules out a captive portal.
fn is_by_https(source: &Url, answer: &Answer) -> bool {
    source.is_https() && answer.url.is_https()
}
