//! Describes a fetch ([`Fetch`]) and its outcome ([`Fetched`]), and runs the stages of a fetch: first the site, then
//! upstream.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderMap, StatusCode};
use imirror_protocol::NodeId;
use parking_lot::Mutex;

use super::answer::Survey;
use super::peers::Permission;
use super::stored::is_right;
use super::{Download, Fetcher, NewDownload, OtherContent, Pace};
use crate::content::{KeyHash, Url};
use crate::family::Wanted;
use crate::fault::Fault;
use crate::os::tasks;
use crate::repository::Named;
use crate::rules::version::tells_versions_apart;
use crate::store::{Entry, ObjectId};
use crate::upstream::Answer;

/// A wanted content, with all that is known before.
#[derive(Clone)]
pub(crate) struct Fetch {
    /// The content's where that is known, else the URL's.
    pub(crate) key: KeyHash,
    pub(crate) url: Url,
    pub(crate) sources: Vec<Url>,
    pub(crate) wanted: Wanted,
    pub(crate) cached: Option<Arc<Entry>>,
    /// A client insists (`no-cache`): caches on the way are told so.
    pub(crate) insist: bool,
    /// A date may confirm what is stored. A client that asks for all of it, without a condition, would get it anew.
    pub(crate) trusts_dates: bool,
    /// Nobody waits for it.
    pub(crate) ahead: Option<Ahead>,
    /// It is a client that wants it, not the node.
    pub(crate) is_for_client: bool,
    /// The client's fields that go along: which sites its request has passed through, since one of them may be behind upstream, too, and which package
    /// manager asks. By RFC 9111 all that may matter to the answer.
    pub(crate) fields: HeaderMap,
    pub(crate) caching: Caching,
}

/// The caching rules that apply to a fetch, with the state that only those rules need.
#[derive(Clone)]
pub(crate) enum Caching {
    /// Packages, metadata and other repository content, which the whole site shares.
    Repository {
        /// The value of `Store::revealed` before the caller's lookup. While it is unchanged, no second lookup is needed.
        looked_at: Option<u64>,
        /// A stored object that is damaged and therefore does not satisfy the fetch.
        damaged: Option<ObjectId>,
    },
    /// Other content, which this node alone caches according to RFC 9111.
    Rfc9111(OtherContent),
}

/// How something is fetched that nobody waits for yet.
#[derive(Clone)]
pub(crate) struct Ahead {
    /// An answer that the site has got within this time will do.
    pub(super) age: Duration,
    pub(super) pace: Arc<Pace>,
}

impl Fetch {
    /// For somebody who has nothing and insists on nothing.
    pub(crate) fn new(Named { key: url, sources }: Named, wanted: Wanted) -> Self {
        Self {
            key: wanted.key(&url),
            url,
            sources,
            wanted,
            cached: None,
            insist: false,
            trusts_dates: true,
            ahead: None,
            is_for_client: false,
            fields: HeaderMap::new(),
            caching: Caching::Repository { looked_at: None, damaged: None },
        }
    }

    /// One that nobody waits for; an answer that the site has got within `age` will do.
    pub(crate) fn ahead(named: Named, wanted: Wanted, age: Duration, pace: &Arc<Pace>) -> Self {
        Self { ahead: Some(Ahead { age, pace: pace.clone() }), ..Self::new(named, wanted) }
    }

    /// Returns the stored version, if it may still be wanted: about any other one upstream need not be asked.
    pub(super) fn candidate(&self) -> Option<&Arc<Entry>> {
        self.cached.as_ref().filter(|entry| is_right(entry, &self.wanted))
    }

    /// Can upstream's word confirm what is stored?
    pub(super) fn can_be_confirmed(&self, entry: &Entry) -> bool {
        self.trusts_dates || !self.wanted.may_change() || tells_versions_apart(&entry.head.fields)
    }

    /// Had the two better not share an answer? One to credentials is for one client, and who insists on a new one wants none that was asked for
    /// before.
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        self.is_personal() || other.is_personal() || self.insist && !other.insist
    }

    /// Is it made with credentials, for one client?
    pub(super) fn is_personal(&self) -> bool {
        self.fields.contains_key(AUTHORIZATION) || self.fields.contains_key(COOKIE)
    }

    /// Returns the names under which it may be found: its key, and its URL's where that is another.
    pub(super) fn names(&self) -> impl Iterator<Item = KeyHash> + use<> {
        let by_url = self.url.key_hash();
        [Some(self.key), (by_url != self.key).then_some(by_url)].into_iter().flatten()
    }
}

/// The result of a fetch.
#[derive(Clone)]
pub(crate) enum Fetched {
    /// The content is being downloaded.
    Download(Arc<Download>),
    /// The stored version is current.
    Confirmed,
    /// A download has brought it since the caller looked.
    Completed,
    /// Upstream has an older version than what is stored, a lagging mirror; or a newer one that is not whole yet.
    Older,
    /// The stored version has been replaced by this newer one.
    Replaced(Arc<Entry>),
    /// Upstream cannot be reached; what is stored has to do.
    Stale(Fault),
    /// An answer to be passed on, with its whole (short) body.
    Small(Arc<SmallAnswer>),
    /// An answer that must not be stored or shared, with its status: the first who takes it passes it on, others ask for themselves.
    Unshared(ForOne<Answer>, StatusCode),
    /// Another version of a root than clients have here, as it begins to come. Who asked decides what becomes of it.
    NextRoot(ForOne<NextRoot>),
    Failed(Fault),
}

impl Fetched {
    /// Returns whether the outcome gives a client the content, rather than an error or a refusal.
    pub(super) fn has_content(&self) -> bool {
        match self {
            Self::Failed(_) | Self::Small(_) => false,
            Self::Unshared(_, status) => status.is_success(),
            _ => true,
        }
    }

    pub(crate) fn unshared(answer: impl Into<Box<Answer>>) -> Self {
        let answer = answer.into();
        let status = answer.status;
        Self::Unshared(for_one(answer), status)
    }
}

/// For whoever takes it first.
pub(crate) type ForOne<T> = Arc<Mutex<Option<Box<T>>>>;

pub(super) fn for_one<T>(content: impl Into<Box<T>>) -> ForOne<T> {
    Arc::new(Mutex::new(Some(content.into())))
}

/// A short answer, in memory.
pub(crate) struct SmallAnswer {
    pub(crate) status: StatusCode,
    pub(crate) fields: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) via: String,
}

/// A root that may be the next one.
pub(crate) struct NextRoot {
    pub(crate) download: NewDownload,
    pub(crate) from: Holder,
    /// The site waits to hear what has become of it.
    pub(crate) permission: Permission,
}

/// A root, shared by all its readers: they ask for the files that it names, and its signature.
#[derive(Clone)]
pub(crate) enum Holder {
    Mirror(Url),
    Peer(NodeId),
}

impl Fetcher {
    /// Fetches content, or joins a fetch of the same content. Also returns whether it has joined one. Top-level metadata
    /// must go through `Snapshots::fetch` instead.
    pub(crate) async fn fetch(&self, fetch: Fetch) -> (Fetched, bool) {
        if let Caching::Rfc9111(other) = &fetch.caching {
            return self.fetch_other_content(&fetch, other).await;
        }
        let (waiter, leader) = self.enter(&fetch);
        let (fetcher, mut fetch) = (self.clone(), fetch);
        let work = leader.map(|leader| {
            async move {
                if let Some(leader) = leader.if_needed().await {
                    leader.finish(fetcher.fetch_now(&mut fetch).await);
                }
            }
            .boxed()
        });
        tasks::alongside("fetch", work, waiter.outcome()).await
    }

    /// Fetches repository content from the site or else from upstream, without joining other requests. If a peer's copy
    /// of metadata needs revalidation, that copy becomes `fetch.cached`.
    pub(crate) fn fetch_now<'a>(&'a self, fetch: &'a mut Fetch) -> BoxFuture<'a, Fetched> {
        async move {
            if fetch.wanted.digest().is_some() {
                fetch.sources = self.options.all_sources(&fetch.url, std::mem::take(&mut fetch.sources));
            }
            let from_site = if self.options.keyring(&fetch.url).is_some() {
                // Signed metadata must come from the same source as its signature.
                Err(Permission::default())
            } else {
                let overtaking = self.overtake_silent_peer(fetch.clone());
                tokio::select! {
                    biased;
                    from_site = self.fetch_from_site(fetch) => from_site,
                    fetched = overtaking => Ok(fetched),
                }
            };
            match from_site {
                Ok(fetched) => fetched,
                Err(permission) => {
                    let mut survey = Survey::default();
                    survey.permission = permission;
                    let fetched = self.fetch_from_mirrors(fetch, &mut survey).await;
                    survey.permission.learned(fetch, &fetched);
                    fetched
                }
            }
        }
        .boxed()
    }
}
