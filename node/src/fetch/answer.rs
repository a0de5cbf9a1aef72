//! Judges an upstream's answer: the stored version is current, a download begins, or the next mirror is asked; and the sum, when none of
//! them has the content.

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

/// The mirrors' answers so far.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) permission: Permission,
    /// How many are asked at most.
    pub(super) asked: usize,
    /// How many said 404 or 410.
    gone: usize,
    /// The first refusal that is an answer (403, 404, …), to be passed on when nobody has anything better; rather that of the mirror which the
    /// client has named.
    refusal: Option<SmallAnswer>,
    /// It is that mirror's: the client would have got it without the node.
    is_own_refusal: bool,
    /// The first web page that came instead of a package, likewise.
    page: Option<Box<Answer>>,
    /// Why a source could not be reached; the first counts most.
    unreachable: Option<Fault>,
    /// A fault that is no reachability matter.
    other: Option<Fault>,
    /// Somebody has it in another length than the repository's metadata says.
    is_contradicted: bool,
    /// The first older version than what is stored, with the mirror that has it.
    older: Option<(Box<Received>, Url)>,
}

impl Survey {
    pub(super) fn failed(&mut self, fault: Fault) {
        let place = if fault.is_unreachable() { &mut self.unreachable } else { &mut self.other };
        place.get_or_insert(fault);
    }

    /// Why what is stored has to do: upstream is not there, or what answers in its place is not upstream.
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
    /// Judges an answer; `None` when the next mirror has to be asked.
    pub(super) async fn judge(
        &self,
        fetch: &Fetch,
        source: &Url,
        mut received: Received,
        survey: &mut Survey,
    ) -> Option<Fetched> {
        let is_page = is_page(fetch, &mut received.answer).await;
        let answer = &received.answer;
        self.upstreams.look_for_block(source, answer, is_page);
        match answer.status {
            StatusCode::NOT_MODIFIED => {
                let entry = fetch.cached.clone()?;
                self.store.confirm(&entry, Some(packages::updated(&entry.head, &answer.fields)));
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
            // Bytes of another length cannot be what is meant; they need not come to be compared.
            StatusCode::OK if answer.body.length().zip(fetch.wanted.size()).is_some_and(|(a, b)| a != b) => {
                let length = answer.body.length().unwrap_or(0);
                let detail = format!("{length} bytes of another version than the repository's metadata names");
                survey.failed(Fault::malformed(source.authority(), detail));
                survey.is_contradicted = true;
                None
            }
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => match self.compare_with_stored(fetch, source, answer) {
                Some(Comparison::Same) => Some(Fetched::Confirmed),
                // A mirror may lag: another may even have a newer one. A stored root that says nothing, as half of one or a portal's words do, is no version
                // at all.
                Some(Comparison::Older)
                    if root::place(&fetch.url).is_none() || self.options.generations.knows(&fetch.url) =>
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
                survey.failed(Fault::malformed(source.authority(), "a redirect that leads nowhere"));
                None
            }
            // Somebody on the way has changed it, say (203): nobody else is to get that.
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

    /// Compares upstream's version with the stored one, if that may still be wanted. The same version is confirmed by it.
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
            // A tag, where we had none, is what the next question will be about.
            let news = !entry.head.fields.contains_key(ETAG) && answer.fields.contains_key(ETAG);
            self.store.confirm(entry, news.then(|| packages::updated(&entry.head, &answer.fields)));
        }
        Some(version)
    }

    /// An answer with content: a download begins, unless it is not to be stored.
    async fn receive(&self, fetch: &Fetch, source: &Url, received: Received, permission: &mut Permission) -> Fetched {
        let Received { answer, partial, .. } = received;
        let storable = packages::storable(&fetch.url, answer.status, &answer.fields);
        let has_end = answer.body.has_end() || fetch.wanted.digest().is_some();
        if let Err(reason) = storable.and(if has_end { Ok(()) } else { Err(NotStored::WithoutEnd) }) {
            tracing::debug!(url = %fetch.url, ?reason, "not stored");
            // The client gets a root that is not stored here, so the digests of the stored one no longer apply.
            if self.options.generations.knows(&fetch.url) {
                self.options.generations.forget(&fetch.url);
            }
            return Fetched::unshared(answer);
        }
        let is_whole = answer.status == StatusCode::OK;
        if !is_whole && partial.is_none() {
            return Fetched::Failed(Fault::malformed(source.authority(), "206 with something else than was asked for"));
        }
        let (head, total) = (packages::stored_head(&answer.fields, self.clock.now()), answer.body.length());
        let mut download = self.new_download(fetch, head, total, Source::Upstream(Box::new(answer)));
        download.terms.sources.sort_by_key(|other| other != source);
        download.terms.sources.truncate(SOURCES_MAX);
        if is_whole && self.is_next_root(fetch).await {
            let (from, permission) = (Holder::Mirror(source.clone()), std::mem::take(permission));
            return Fetched::NextRoot(for_one(NextRoot { download, from, permission }));
        }
        self.begin(NewDownload { taken_up: partial, grant: permission.grant.take(), ..download })
    }

    /// Begins a download. An answer that the store cannot take is passed on as it is.
    pub(super) fn begin(&self, download: NewDownload) -> Fetched {
        // Another source may have started to deliver the same digest while this one was being waited for.
        let is_same = |other: &Arc<Download>| other.plan().digest == download.plan.digest;
        if download.plan.is_exact()
            && let Some(other) = self.downloads.join(&download.plan.key).filter(is_same)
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
        let (head, total) = (packages::stored_head(&answer.fields, self.clock.now()), answer.body.length());
        Download::relay(self, self.new_download(fetch, head, total, Source::Upstream(Box::new(answer))))
    }

    /// Returns the download for a fetch of what a source sends.
    pub(super) fn new_download(&self, fetch: &Fetch, head: Head, total: Option<u64>, source: Source) -> NewDownload {
        let (url, digest) = (fetch.url.clone(), fetch.wanted.digest().cloned());
        let plan = Plan { digest, ..Plan::new(url, fetch.key, fetch.wanted.class, head, total) };
        let mut download = NewDownload::new(plan, source, fetch.sources.clone(), fetch.request_fields(&self.hops));
        // A client that has read a root may ask in the same moment for the files that it names: by then the node has begun to read it, too.
        download.terms.hold_back = root::place(&fetch.url).is_some();
        download.terms.on_complete = Some(self.on_complete(fetch));
        download.terms.pace = fetch.ahead.as_ref().map(|ahead| ahead.pace.clone());
        download
    }

    /// Nobody had the content: what is stored, the best refusal, or the fault.
    pub(super) async fn conclude(&self, fetch: &Fetch, survey: &mut Survey) -> Fetched {
        if let Some((older, source)) = survey.older.take() {
            let is_all = survey.excuse().is_none() && survey.refusal.is_none();
            return match &fetch.cached {
                Some(entry) if !is_all || self.is_held_back(fetch, entry) => Fetched::Older,
                _ => self.receive(fetch, &source, *older, &mut survey.permission).await,
            };
        }
        if survey.is_contradicted {
            self.contradicted.insert(fetch.key, true);
        }
        // A file that the repository's metadata still names stays, and is served.
        let is_kept = fetch.cached.is_some() && self.options.generations.is_named(&fetch.url);
        let gone = survey.gone == survey.asked && survey.gone > 0 && !is_kept;
        if fetch.cached.is_some() && !gone {
            let lacking = || (survey.gone > 0).then(|| Fault::internal("a mirror lacks it"));
            if let Some(fault) = survey.excuse().or_else(lacking) {
                return Fetched::Stale(fault);
            }
        }
        if gone && fetch.cached.is_some() {
            // The same content under the URL of another mirror is another matter.
            self.forget_in_site(What::Keys(Few::of(fetch.names().map(|name| Key(name.0))))).await;
        }
        match (survey.refusal.take(), survey.page.take(), survey.unreachable.take().or(survey.other.take())) {
            (Some(answer), _, None) => Fetched::Small(Arc::new(answer)),
            (Some(answer), ..) if survey.is_own_refusal => Fetched::Small(Arc::new(answer)),
            (_, Some(page), _) => Fetched::unshared(page),
            // A file that not every repository has, and whose root is here without it: clients that found that root here have asked for it before. They do so
            // now as well, instead of giving up.
            (_, None, Some(fault)) if is_stored(&self.store, root::read_without(&fetch.url)).await => {
                tracing::debug!(url = %fetch.url, %fault, "clients have done without it");
                let (status, fields) = (StatusCode::NOT_FOUND, HeaderMap::new());
                let body = "Not Found\n\nUpstream cannot be reached, and had none of it before.\n".into();
                Fetched::Small(Arc::new(SmallAnswer { status, fields, body, via: "none".into() }))
            }
            (_, None, Some(fault)) => Fetched::Failed(fault),
            (None, None, None) => Fetched::Failed(Fault::internal("there is nobody to ask")),
        }
    }

    /// Is another version that comes now one of a root that clients have here, or that has to be signed? Then it is not handed out as it
    /// comes.
    pub(super) async fn is_next_root(&self, fetch: &Fetch) -> bool {
        if self.options.keyring(&fetch.url).is_some() {
            return true;
        }
        if fetch.cached.is_none() || !self.options.generations.knows(&fetch.url) {
            return false;
        }
        // Clients that ask for its signature get that of the root that they have.
        let signature = Signature::of(&fetch.url).and_then(|signature| match signature {
            Signature::Beside(beside) => Some(beside),
            Signature::Within => None,
        });
        root::names_others(&fetch.url) || is_stored(&self.store, signature).await
    }

    /// Is an older version that all of upstream has still held back? It has gone back if it goes on saying so.
    pub(crate) fn is_held_back(&self, fetch: &Fetch, entry: &Entry) -> bool {
        self.held_back.goes_on(fetch.key, Flaw::Older, entry.confirmed_at(), self.clock.now())
    }

    /// Does the stored version stay although a web page, or a redirect that leads nowhere, has come? It may be a captive portal's, or pass. What
    /// may change gives way if that goes on: upstream has given the repository up, and clients have to hear of it.
    fn may_be_no_answer(&self, fetch: &Fetch, source: &Url, answer: &Answer) -> bool {
        let Some(entry) = &fetch.cached else { return false };
        let flaw = if is_by_https(source, answer) { Flaw::OwnPage } else { Flaw::Page };
        !fetch.wanted.may_change() || self.held_back.goes_on(fetch.key, flaw, entry.confirmed_at(), self.clock.now())
    }
}

/// Is it a page instead of the file? Where a digest is known, and nothing hints at that, the digest tells.
async fn is_page(fetch: &Fetch, answer: &mut Answer) -> bool {
    let wanted = &fetch.wanted;
    let is_told = wanted.digest().is_some() && !packages::is_web_page(&answer.fields);
    if answer.status != StatusCode::OK || !wanted.class.is_ours() || is_told {
        return false;
    }
    match answer.body.first().await {
        Ok(first) => packages::is_page(wanted, &fetch.url, &answer.fields, &first),
        // Readers that go on are told the reason.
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

/// Has it come over HTTPS all the way? Then it is upstream's word, and no captive portal's.
fn is_by_https(source: &Url, answer: &Answer) -> bool {
    source.is_https() && answer.url.is_https()
}
