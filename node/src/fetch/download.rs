//! A download in progress. It writes to a growing file at the speed of its source, and any number of readers follow at theirs.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::gaps::SideRequests;
use super::peers::Ties;
use super::reader::could_not_be_kept;
use super::{Fetcher, Pace, Reader};
use crate::cluster::site::Grant;
use crate::cluster::source::PeerSource;
use crate::content::{KeyHash, Url};
use crate::family::Class;
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::rules::Version;
use crate::rules::resume::{self, Part, RangeRequest};
use crate::store::{Entry, Growing, ObjectId, Plan};
use crate::telemetry::{Hierarchy, Telemetry, status};
use crate::upstream::{Answer, Patience, Request};

/// With a digest known in advance, this many bytes at the end are held back until it matches.
pub const HELD_BACK: u64 = 64 * 1024;

/// A source that brings fewer bytes a second trickles, when it has had so much time.
const TRICKLE: u64 = 100;
const TRICKLE_AFTER: Duration = Duration::from_secs(60);

/// With so many downloads in progress clients get the end of a new one only when it has landed. A client that asks for one small file after
/// the other is then no faster than the disk.
pub(super) const CROWD: usize = 64;

/// The source of a download: an upstream server, or a peer.
pub enum Source {
    Upstream(Box<Answer>),
    Peer(Box<PeerSource>),
}

impl Source {
    /// Returns the next bytes, or `None` at a proper end. They are counted in `telemetry`, if it is given.
    pub(super) async fn chunk(&mut self, telemetry: Option<&Telemetry>) -> Result<Option<Bytes>, Fault> {
        let (chunk, count): (_, fn(&Telemetry, u64)) = match self {
            Self::Upstream(answer) => (answer.body.chunk().await?, Telemetry::received_from_upstream),
            Self::Peer(peer) => (peer.chunk().await?, Telemetry::received_from_peers),
        };
        if let (Some(chunk), Some(telemetry)) = (&chunk, telemetry) {
            count(telemetry, chunk.len() as u64);
        }
        Ok(chunk)
    }

    /// Does anything but the end of the connection say where it ends?
    pub(super) fn has_end(&self) -> bool {
        match self {
            Self::Upstream(answer) => answer.body.has_end(),
            Self::Peer(_) => true,
        }
    }

    /// Returns the host that a fault is about.
    pub(super) fn host(&self) -> String {
        match self {
            Self::Upstream(answer) => answer.url.host().to_owned(),
            Self::Peer(peer) => peer.name().to_owned(),
        }
    }

    /// In the words of `status` and the access log.
    pub(super) fn via(&self) -> String {
        match self {
            Self::Upstream(answer) => answer.via.to_string(),
            Self::Peer(peer) => Hierarchy::Sibling(peer.name()).to_string(),
        }
    }
}

/// The download that begins.
pub struct NewDownload {
    pub plan: Plan,
    /// Brings the content, or the rest of what was taken up.
    pub source: Source,
    /// The remains of an earlier run.
    pub taken_up: Option<Arc<Growing>>,
    /// The site's permission, where it was needed.
    pub grant: Option<Grant>,
    /// The object that it has to be, if a peer has said so.
    pub object: Option<ObjectId>,
    /// The key under which the peer has the content. It can be the key of a URL where the plan has that of a digest.
    pub peer_key: Option<KeyHash>,
    pub terms: Terms,
}

/// The terms of a download, from its beginning to its end.
pub struct Terms {
    /// All URLs of the same content, in order of preference; the first is asked again first.
    pub sources: Vec<Url>,
    /// The fields that it was asked for with, but for ranges and conditions: what is missing is asked for with the same.
    pub fields: HeaderMap,
    /// Whether the store is to have it. What others have and few ask for here passes through.
    pub keep: bool,
    /// It is made for the site: nobody here has asked for it, and upstream is not asked unless somebody comes to read it.
    pub is_copy: bool,
    /// Readers get the end of it only when it has landed, as they do where a digest is to be compared.
    pub hold_back: bool,
    /// Called when it has ended, before its readers learn of that or get what was held back.
    pub on_complete: Option<OnComplete>,
    /// How fast it comes as long as nobody reads it; as fast as it can, where that is not said.
    pub pace: Option<Arc<Pace>>,
}

/// The work after an object has been stored, or when there is none. Does not block.
pub(super) type OnComplete = Box<dyn Fn(Result<&Arc<Entry>, &Fault>) + Send + Sync>;

/// Why there is no download, with the answer if it is still there.
pub(super) type NotBegun = (Fault, Option<Box<Answer>>);

impl NewDownload {
    /// The usual: all of it from here, to be stored.
    pub fn new(plan: Plan, source: Source, sources: Vec<Url>, fields: HeaderMap) -> Self {
        let terms =
            Terms { sources, fields, keep: true, is_copy: false, hold_back: false, on_complete: None, pace: None };
        Self { plan, source, taken_up: None, grant: None, object: None, peer_key: None, terms }
    }
}

/// One download in progress, or just ended.
pub struct Download {
    pub(super) fetcher: Fetcher,
    pub(super) growing: Arc<Growing>,
    pub terms: Terms,
    pub started: Timestamp,
    /// Its result, once it has ended.
    pub(super) outcome: OnceLock<Result<Arc<Entry>, Fault>>,
    pub(super) ties: Mutex<Ties>,
    /// Bytes have arrived, or it has ended.
    pub(super) news: Notify,
    pub(super) readers: AtomicUsize,
    pub(super) had_readers: AtomicBool,
    /// It has come so slowly so far that it may never end.
    pub(super) trickles: AtomicBool,
    pub(super) side: Mutex<SideRequests>,
    source: Mutex<Arc<str>>,
}

impl Download {
    /// Makes the file and enters the download in the list. Blocks.
    pub(super) fn begin(fetcher: &Fetcher, new: NewDownload) -> Result<(Arc<Self>, Source), NotBegun> {
        let (store, plan, mut source, mut terms) = (&fetcher.store, new.plan, new.source, new.terms);
        let is_from_peer = matches!(source, Source::Peer(_));
        // A copy of a peer's object passes through where it would take the place of the only copy of another.
        let is_duplicate = is_from_peer && plan.class == Class::Package;
        terms.keep &= !is_duplicate || store.has_room_for_duplicate(&plan.key, plan.total.unwrap_or(0));
        if terms.is_copy && !terms.keep {
            let detail = "a copy of what another node has would take the place of what no other has".into();
            return Err((Fault::new(Cause::DiskFull { detail }), None));
        }
        // Readers get the content from the peers that have it if the disk takes nothing.
        let for_readers = (is_from_peer && !terms.is_copy).then(|| plan.clone());
        let growing = match (new.taken_up.map_or_else(|| store.begin(plan), Ok), for_readers) {
            (Ok(growing), _) => growing,
            (Err(fault), Some(plan)) if could_not_be_kept(&fault) => {
                terms.keep = false;
                store.begin_refused(plan, fault)
            }
            (Err(fault), _) => {
                let answer = match source {
                    Source::Upstream(answer) => Some(answer),
                    Source::Peer(_) => None,
                };
                return Err((fault, answer));
            }
        };
        if !terms.keep {
            // Readers do not need its name.
            growing.discard();
        }
        // A body that is only passed on may pause for longer.
        if let Source::Upstream(answer) = &mut source {
            answer.body.set_patience(Patience::OF_CLIENTS.stall);
        }
        let is_crowded = fetcher.downloads.in_progress().len() >= CROWD;
        terms.hold_back |= growing.plan().digest.is_some() || is_crowded;
        let ties = Ties::begin(&source, new.grant, new.object, new.peer_key);
        let download = Self::new(fetcher, growing, terms, ties, &source);
        fetcher.downloads.in_progress().insert(download.key(), download.clone());
        Ok((download, source))
    }

    /// Returns the only reader of content that is not stored and that no other request can join.
    pub(super) fn relay(fetcher: &Fetcher, new: NewDownload) -> Reader {
        // The reader handles this like a disk that refuses the content.
        let not_stored = Fault::new(Cause::TooLarge { limit: 0 });
        let growing = fetcher.store.begin_refused(new.plan, not_stored.clone());
        let download = Self::new(fetcher, growing, Terms { keep: false, ..new.terms }, Ties::default(), &new.source);
        let _ = download.outcome.set(Err(not_stored));
        Reader::of_response(download, new.source)
    }

    fn new(fetcher: &Fetcher, growing: Arc<Growing>, terms: Terms, ties: Ties, source: &Source) -> Arc<Self> {
        Arc::new(Self {
            fetcher: fetcher.clone(),
            terms,
            started: fetcher.clock.now(),
            outcome: OnceLock::new(),
            ties: Mutex::new(ties),
            news: Notify::new(),
            readers: AtomicUsize::new(0),
            had_readers: AtomicBool::new(false),
            trickles: AtomicBool::new(false),
            side: Mutex::default(),
            source: Mutex::new(source.via().into()),
            growing,
        })
    }

    /// Returns whether the download has ended because the store could not take it. Its readers still get the content.
    pub fn was_refused_by_store(&self) -> bool {
        self.outcome.get().is_some_and(|outcome| outcome.as_ref().is_err_and(could_not_be_kept))
    }

    pub fn key(&self) -> KeyHash {
        self.growing.plan().key
    }

    pub fn plan(&self) -> &Plan {
        self.growing.plan()
    }

    pub fn version(&self) -> Version<'_> {
        self.growing.version()
    }

    /// Length of the whole content, once it is known.
    pub fn total(&self) -> Option<u64> {
        self.entry().map(|entry| entry.size).or_else(|| self.growing.total())
    }

    /// A cursor over the content.
    pub fn reader(self: &Arc<Self>) -> Reader {
        Reader::new(self.clone())
    }

    /// Returns the present source of the bytes.
    pub fn source(&self) -> String {
        self.source.lock().to_string()
    }

    pub(super) fn set_source(&self, source: String) {
        *self.source.lock() = source.into();
    }

    /// Asks upstream for a part of this version: as it was first asked for, with a range.
    pub(super) async fn ask_upstream(
        &self,
        url: &Url,
        version: Version<'_>,
        question: &RangeRequest,
        same_source: bool,
    ) -> Result<(Answer, Part), Fault> {
        let mut fields = self.terms.fields.clone();
        fields.extend(question.fields.clone());
        let request = Request::new(Method::GET, url.clone(), fields);
        let answer = self.fetcher.upstreams.fetch_known(request, version.digest.is_some()).await?;
        let part = resume::part(version, question, url.host(), answer.status, &answer.fields, same_source)?;
        Ok((answer, part))
    }

    pub(super) fn status(&self, now: Timestamp) -> status::Download {
        let (bytes, seconds) = (self.growing.present_bytes(), now.since(self.started).as_secs_f64().max(0.001));
        status::Download {
            url: self.plan().url.to_string(),
            bytes,
            total: self.total(),
            readers: self.readers.load(Ordering::Relaxed) as u64,
            source: self.source(),
            rate: (bytes as f64 / seconds) as u64,
        }
    }

    /// Something has come, however little: others who wait for this download learn that it goes on.
    pub(super) fn progressed(&self) {
        if let Some(grant) = &mut self.ties.lock().grant {
            grant.progressed();
        }
        let time = self.fetcher.clock.now().since(self.started);
        let trickles = time >= TRICKLE_AFTER && self.growing.present_bytes() < TRICKLE * time.as_secs();
        self.trickles.store(trickles, Ordering::Relaxed);
    }

    /// How far a reader at `offset` may read now: the end of what is there, less what is held back.
    pub(super) fn readable_until(&self, offset: u64) -> u64 {
        let present = self.growing.present_until(offset);
        if matches!(self.outcome.get(), Some(Ok(_))) || !self.terms.hold_back {
            return present;
        }
        let limit = self.growing.total().unwrap_or(present).saturating_sub(HELD_BACK);
        present.min(limit).max(offset)
    }

    pub(super) fn is_read(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }

    /// Is anybody served by going on? A package always is: it was asked for once and will be again.
    pub(super) fn worth_finishing(&self) -> bool {
        let present = self.growing.present_bytes();
        match self.growing.total() {
            _ if self.is_read() => true,
            // A new reader waits for the landing, which is to be no wait for anybody.
            _ if self.is_complete() => true,
            _ if !self.terms.keep || self.trickles.load(Ordering::Relaxed) => false,
            None => false,
            Some(total) => self.plan().class != Class::Other || present >= total / 2,
        }
    }

    /// Forgets the bytes so far, if no reader has got any of them.
    pub(super) fn begin_anew(&self) -> bool {
        let shown =
            self.growing.total().is_none_or(|total| total > HELD_BACK) && self.had_readers.load(Ordering::Relaxed);
        !shown && self.growing.forget_all()
    }

    /// All bytes are there.
    pub(super) fn is_complete(&self) -> bool {
        self.growing.total().is_some_and(|total| self.growing.missing(0..total).is_none())
    }

    /// Returns the entry of the stored object, when there is one.
    pub fn entry(&self) -> Option<Arc<Entry>> {
        self.outcome.get()?.as_ref().ok().cloned()
    }

    /// Waits until something is so. It is looked at again whenever bytes have come, readers have come or gone, or it has ended.
    pub(super) async fn until<T>(&self, mut look: impl FnMut() -> Option<T>) -> T {
        loop {
            let mut news = std::pin::pin!(self.news.notified());
            news.as_mut().enable();
            if let Some(found) = look() {
                return found;
            }
            news.await;
        }
    }

    /// Waits until the download has ended, well or not.
    pub async fn completed(&self) {
        self.until(|| self.outcome.get().map(drop)).await;
    }

    /// The same; returns what has been stored, if anything has.
    pub async fn stored(&self) -> Option<Arc<Entry>> {
        self.completed().await;
        self.entry()
    }

    /// The end of a download: the file is suspended or dropped, the download leaves the list, its readers learn why.
    pub(super) async fn end(self: &Arc<Self>, outcome: Result<Arc<Entry>, Fault>) {
        if let Err(fault) = &outcome {
            // Bytes that the disk does not give back now it will not give back the next time.
            let worthless = matches!(
                fault.cause,
                Cause::Changed { .. } | Cause::WrongDigest { .. } | Cause::TooLarge { .. } | Cause::Disk { .. }
            );
            // A body of unknown length that broke off is worthless: nobody can say what is missing.
            let worthless = worthless || self.growing.total().is_none();
            let growing = self.growing.clone();
            let _ = tasks::blocking("end a download", move || {
                if worthless || growing.suspend().is_err() {
                    growing.discard();
                }
            })
            .await;
        }
        if let Some(on_complete) = self.terms.on_complete.as_ref().filter(|_| self.terms.keep) {
            on_complete(outcome.as_ref());
        }
        let mut in_progress = self.fetcher.downloads.in_progress();
        // A newer download may have the key by now.
        if in_progress.get(&self.key()).is_some_and(|other| Arc::ptr_eq(other, self)) {
            in_progress.remove(&self.key());
        }
        drop(in_progress);
        // Not while the lock is held: the site has one of its own.
        let grant = self.ties.lock().grant.take();
        if let (Some(grant), Ok(_), true) = (grant, &outcome, self.terms.keep) {
            grant.stored();
        }
        let _ = self.outcome.set(outcome);
        self.news.notify_waiters();
    }
}
