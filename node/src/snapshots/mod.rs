//! Which metadata each client has, what that promises of other files, and when the next version is handed out. [`Fetcher`] brings what it names.
//!
//! A client that has a root of a repository (`InRelease`, `repomd.xml`) asks next for what this very version names: one snapshot of the
//! repository. Knows clients by their connections, not their requests.

mod client_roots;
mod promises;
mod signatures;
mod switch;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::content::{Algorithm, Digest, Url};
use crate::family::classify;
use crate::fault::Fault;
use crate::fetch::{Fetch, Fetched, Fetcher, Handles, Pace};
use crate::os::tasks;
use crate::repository::{Listed, metalink, root};
use crate::rules::Reuse;
use crate::rules::packages::Demand;
use client_roots::{ClientRoots, Followed};
use signatures::content;

pub use client_roots::Caller;
pub(crate) use promises::{Handing, Reconsidered};

/// Roots that are known to be signed by whom they must be.
const TRUSTED_MAX: usize = 4096;

/// How long a metalink waits for the version that it is to name.
const VERSION_PATIENCE: Duration = Duration::from_secs(3);

/// Programs that verify signatures at the same time.
const CHECKING_MAX: usize = 2;

/// See the module head. Cheap to clone.
#[derive(Clone)]
pub struct Snapshots {
    pub fetcher: Fetcher,
    state: Arc<State>,
}

struct State {
    client_roots: ClientRoots,
    followed: Followed,
    /// Roots whose signatures have been verified since the start.
    trusted: Cache<[u8; 32], ()>,
    /// Verifications at the same time.
    checking: Semaphore,
}

impl Deref for Snapshots {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        &self.fetcher
    }
}

impl Snapshots {
    pub fn new(fetcher: Fetcher) -> Self {
        let state = Arc::new(State {
            client_roots: ClientRoots::new(),
            followed: Followed::new(),
            trusted: Cache::new(TRUSTED_MAX),
            checking: Semaphore::new(CHECKING_MAX),
        });
        Self { fetcher, state }
    }

    /// Brings here what may be a root: of that only what may be handed out. Says whether it has joined others who want the same.
    pub(crate) async fn fetch(&self, fetch: Fetch) -> (Fetched, bool) {
        let (waiter, leader) = self.fetcher.enter(&fetch);
        let snapshots = self.clone();
        let work = leader.map(|leader| {
            async move {
                if let Some(leader) = leader.if_needed().await {
                    leader.finish(snapshots.fetch_now(fetch).await);
                }
            }
            .boxed()
        });
        tasks::alongside("fetch", work, waiter.outcome()).await
    }

    /// The same, whether or not others do so, too.
    async fn fetch_now(&self, fetch: Fetch) -> Fetched {
        let repo = self.options.repos.of_root(&fetch.url);
        match repo.and_then(|repo| repo.permitted()) {
            Some(permitted) => self.fetch_permitted(fetch, &permitted).await,
            None => self.fetch_whole(fetch).await,
        }
    }

    /// Asks upstream for a root as for a client with this demand. Says whether there was an answer.
    pub(crate) async fn revalidate(&self, root: &Url, demand: Demand) -> bool {
        let wanted = classify(root).wanted();
        let cached = self.find(root, &wanted).await;
        if self.decide(&wanted, cached.as_ref(), demand) == Reuse::Serve {
            return true;
        }
        let fetch = Fetch::new(self.options.repos.resolve(root), wanted);
        // Some repositories have the same date each time.
        let fetch = Fetch { cached, insist: demand.revalidate, trusts_dates: false, ..fetch };
        let fetched = self.fetch(fetch).await.0;
        if let Fetched::Download(download) = &fetched {
            download.completed().await;
        }
        !matches!(fetched, Fetched::Failed(_) | Fetched::Stale(_))
    }

    /// The version of a root, or of a package by what its list says, that clients get now: for the node's own metalinks. `None` if that is not
    /// known soon.
    pub async fn version(&self, url: &Url) -> Option<metalink::Version> {
        let wanted = self.wanted(url, &classify(url), None).await;
        if let Some(digest) = wanted.digest() {
            return Some(metalink::Version::of(digest, wanted.size()));
        }
        let _ = timeout(VERSION_PATIENCE, self.revalidate(url, Demand::default())).await;
        let stored = self.find(url, &wanted).await.filter(|_| root::place(url).is_some())?;
        let digest = Digest::new(Algorithm::Sha256, &Sha256::digest(content(&self.store, &stored).await.ok()?))?;
        Some(metalink::Version::of(&digest, Some(stored.size)))
    }

    /// Looks whether there is a newer version of a root, unless the site has looked within `age`, and brings what it names as far as that is
    /// used.
    ///
    /// # Errors
    /// Upstream does not answer, or not with a root; what there is stays in use.
    pub async fn refresh(&self, root: &Url, age: Duration, pace: &Arc<Pace>) -> Result<(), Fault> {
        let fetcher = &self.fetcher;
        let (key, wanted) = fetcher.options.meant(root, None);
        let cached = fetcher.find(&key, &wanted).await;
        let fetch = Fetch::ahead(self.options.repos.resolve(root), wanted, age, pace);
        // Not with the clients' fetches: one of them wants to know how it is now.
        match self.fetch_now(Fetch { cached, ..fetch }).await {
            Fetched::Failed(fault) | Fetched::Stale(fault) => return Err(fault),
            Fetched::Download(download) => {
                if let Some(entry) = download.stored().await {
                    fetcher.learn(&key, &entry).await;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Brings a list that a root names, and reads it.
    ///
    /// # Errors
    /// As of [`Fetcher::bring`].
    pub async fn refresh_list(&self, list: &Listed, pace: &Arc<Pace>) -> Result<(), Fault> {
        let fetcher = &self.fetcher;
        let (key, wanted) = fetcher.options.meant(&list.url, Some(&list.promise));
        // That another node has it is of no use: this one is to read it.
        if fetcher.find(&key, &wanted).await.is_none() {
            fetcher.bring(&list.url, Some(&list.promise), pace).await?;
        }
        if let Some(entry) = fetcher.find(&key, &wanted).await {
            fetcher.learn(&key, &entry).await;
        }
        Ok(())
    }
}
