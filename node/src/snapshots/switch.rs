//! From one generation of a repository to the next. A newer root is handed out only when what clients have been using of the old one is there
//! in the new version, too. Until then, and while a mirror has not all of it yet, the old generation stays whole. Where a repository has a metalink,
//! only a version is taken that this permits.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};
use http::StatusCode;

use super::Snapshots;
use crate::content::{KeyHash, Url};
use crate::family::{self, Listing, classify};
use crate::fault::{Cause, Fault};
use crate::fetch::{Download, Fetch, Fetched, Flaw, Holder, NewDownload, NextRoot, confirm_again, could_not_be_kept};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::metalink::Root;
use crate::repository::{Listed, Promise, root};
use crate::store::{Entry, Plan, Store};

/// How long a client waits for the new generation; then it gets the old one, and the next who asks the new one.
const PATIENCE: Duration = Duration::from_secs(4);

/// Files of a new generation that are brought at the same time.
const PARTS_AT_ONCE: usize = 16;

/// Versions that are looked for: the current one, and those before it while mirrors still get that.
const VERSIONS_MAX: usize = 3;

impl Snapshots {
    /// The newest permitted version that is here or at any mirror. What is stored stays where there is none.
    pub(super) async fn fetch_permitted(&self, fetch: Fetch, permitted: &Root) -> Fetched {
        let mut lacking = None;
        for (digest, size) in permitted.versions().take(VERSIONS_MAX) {
            let wanted = fetch.wanted.clone().promised(&Promise { digest, size });
            if let Some(entry) = self.find(&fetch.url, &wanted).await {
                if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
                    return Fetched::Confirmed;
                }
                // It is the permitted version, under this URL or another.
                let url = &fetch.url;
                let Some(linked) = self.store.link(&entry, url.key_hash(), url.clone()).await else {
                    return Fetched::Failed(Fault::internal("what is stored went away in the meantime; ask again"));
                };
                self.fetcher.learn(url, &linked).await;
                return Fetched::Replaced(linked);
            }
            // By its content: what others of the site have under the URL may be another version.
            let key = wanted.key(&fetch.url);
            let fetched = match self.fetch_whole(Fetch { key, wanted, ..fetch.clone() }).await {
                Fetched::Download(download) => {
                    // It is short, and nobody gets a byte of it before it has been compared.
                    if let Some(entry) = download.stored().await {
                        self.store.pair(&entry).await;
                        return Fetched::Download(download);
                    }
                    if download.was_refused_by_store() {
                        return Fetched::Download(download);
                    }
                    Fetched::Failed(Fault::internal("no mirror has the version that the metalink names"))
                }
                Fetched::Replaced(entry) => {
                    self.store.pair(&entry).await;
                    return Fetched::Replaced(entry);
                }
                // The mirror has a version of the permitted length, but this node cannot store it.
                passed @ Fetched::Unshared(_, StatusCode::OK) if self.store.is_degraded() => return passed,
                other => other,
            };
            // An unreachable upstream has no older version either.
            let is_over = !is_lacking(&fetched);
            let fetched = lacking.get_or_insert(fetched);
            if is_over {
                return fetched.clone();
            }
        }
        lacking.unwrap_or_else(|| Fetched::Failed(Fault::internal("the metalink permits no version")))
    }

    /// Brings something here; of another version of a root than clients have, all of its generation that they use.
    pub(super) async fn fetch_whole(&self, mut fetch: Fetch) -> Fetched {
        let fetched = self.fetcher.fetch_now(&mut fetch).await;
        let Fetched::NextRoot(next) = &fetched else { return fetched };
        let Some(next) = next.lock().take() else { return Fetched::Older };
        self.switch(&fetch, *next).await
    }

    /// Brings in the generation of which `next` is the root.
    async fn switch(&self, fetch: &Fetch, next: NextRoot) -> Fetched {
        let NextRoot { mut download, from, mut permission } = next;
        // Under the root's own name the old one stays meanwhile. It is read when its generation is there.
        let key = KeyHash::of(format!("next {}", fetch.url).as_bytes());
        download.plan = Plan { key, digest: fetch.wanted.digest().cloned(), ..download.plan };
        (download.terms.hold_back, download.terms.on_complete, download.terms.pace) = (false, None, None);
        // Another request may be switching to this generation already.
        let (waiter, Some(leader)) = self.fetcher.enter_as(key, fetch) else { return Fetched::Older };
        let (snapshots, old) = (self.clone(), fetch.clone());
        let work = async move { leader.finish(snapshots.store_or_pass_on(&old, &from, download).await) };
        let brought = tasks::alongside("fetch", Some(work.boxed()), waiter.unbounded());
        let fetched = match fetch.cached {
            Some(_) => match tokio::time::timeout(PATIENCE, brought).await {
                Ok(Fetched::Failed(fault)) => Fetched::Stale(fault),
                Ok(fetched) => fetched,
                Err(_) => Fetched::Older,
            },
            None => brought.await,
        };
        permission.learned(fetch, &fetched);
        fetched
    }

    /// Switches to new top-level metadata. If the store cannot take it, clients get it unstored, because they would
    /// otherwise see no updates for as long as the disk is full.
    async fn store_or_pass_on(&self, fetch: &Fetch, from: &Holder, download: NewDownload) -> Fetched {
        let (fault, unstored) = match self.fetcher.start(download) {
            Ok(download) => match self.bring_in(fetch, from, &download).await {
                Ok(fetched) => return fetched,
                Err(fault) => {
                    let is_refused = download.was_refused_by_store() || could_not_be_kept(&fault);
                    (fault, is_refused.then_some(Fetched::Download(download)))
                }
            },
            Err((fault, answer)) => (fault, answer.map(Fetched::unshared)),
        };
        // A signature can be verified only for stored metadata.
        match unstored.filter(|_| self.options.keyring(&fetch.url).is_none()) {
            Some(fetched) => {
                // The checksums of the old generation do not apply to clients that have the new one.
                self.options.generations.forget(&fetch.url);
                fetched
            }
            None => Fetched::Failed(fault),
        }
    }

    async fn bring_in(&self, fetch: &Fetch, from: &Holder, download: &Arc<Download>) -> Result<Fetched, Fault> {
        let entry = download.stored().await.ok_or_else(|| Fault::internal("the new root did not come whole"))?;
        let switched = match fetch.cached.as_ref().filter(|cached| cached.object == entry.object) {
            Some(cached) => {
                confirm_again(&self.store, cached, &entry.head);
                Ok(Fetched::Confirmed)
            }
            None => self.switch_to(fetch, from, &entry).await,
        };
        let _ = self.store.remove(entry.key).await;
        switched
    }

    async fn switch_to(&self, fetch: &Fetch, from: &Holder, entry: &Arc<Entry>) -> Result<Fetched, Fault> {
        let (url, generations) = (&fetch.url, &self.options.generations);
        self.bring_signature(fetch, from, entry).await?;
        let place = root::place(url).ok_or_else(|| Fault::internal("not a root"))?;
        let blob = self.store.open_blob(entry).await?;
        let read = tasks::blocking("read a root", move || root::read(place.kind, &root::bytes_of(blob.reader())?));
        // An unreadable root is handed on as it came.
        if let (Ok(Ok(listing)), Some(cached)) = (read.await, &fetch.cached) {
            // Among several mirrors one may always lag.
            let outlasts = || fetch.sources.len() > 1 || self.fetcher.is_held_back(fetch, cached);
            if generations.is_older(url, &listing) && outlasts() {
                tracing::info!(%url, "a mirror has an older generation");
                return Ok(Fetched::Older);
            }
            if !self.is_whole_enough(fetch, from, cached, &listing).await {
                return Ok(Fetched::Older);
            }
        }
        // The files that it names have to be known before any client can be handed it.
        self.fetcher.learn(url, entry).await;
        let gone = || Fault::internal("the new root went away in the meantime");
        let linked = self.store.link(entry, url.key_hash(), url.clone()).await.ok_or_else(gone)?;
        Ok(Fetched::Replaced(linked))
    }

    /// Brings all files of the next generation whose predecessors clients use. Is enough of them there for it to be handed out?
    async fn is_whole_enough(&self, fetch: &Fetch, from: &Holder, cached: &Entry, next: &Listing) -> bool {
        let (url, held_back) = (&fetch.url, &self.held_back);
        let mut in_use = Vec::new();
        for (old, new) in self.options.generations.parts(url, next) {
            if is_in_use(&self.store, &old).await {
                in_use.push(new);
            }
        }
        let bringing = in_use.into_iter().map(|new| async move {
            let is_list = next.digests().any(|digest| *digest == new.promise.digest);
            let limit = if is_list { Flaw::Unfinished } else { Flaw::Optional }.limit();
            let brought = tokio::time::timeout(limit, self.bring_in_part(&new, next.by_hash, from)).await;
            (new, is_list, brought)
        });
        let mut bringing = stream::iter(bringing).buffer_unordered(PARTS_AT_ONCE);
        let mut lacks_any = false;
        while let Some((new, is_list, brought)) = bringing.next().await {
            let is_held_back = match brought {
                Ok(Ok(())) => continue,
                Ok(Err(flaw)) => {
                    let flaw = if is_list { flaw } else { Flaw::Optional };
                    // A file that one generation lacks is missing in the next, too: the waiting begins anew only after a whole one.
                    let since = if flaw == Flaw::Unfinished { cached.confirmed_at() } else { Timestamp::default() };
                    held_back.goes_on(fetch.key, flaw, since, self.clock.now())
                }
                // It has had its time.
                Err(_) => false,
            };
            if is_held_back {
                tracing::info!(%url, part = %new.url, "the new generation is not whole yet; the old one stays");
                return false;
            }
            tracing::warn!(%url, part = %new.url, "the new generation is handed out although upstream lacks a part of it");
            lacks_any = true;
        }
        if !lacks_any {
            held_back.forget(fetch.key, Flaw::Lacking);
            held_back.forget(fetch.key, Flaw::Optional);
        }
        true
    }

    /// Is the file there, or can it be had? Else why not.
    async fn bring_in_part(&self, listed: &Listed, is_by_hash: bool, from: &Holder) -> Result<(), Flaw> {
        let fetcher = &self.fetcher;
        let wanted = classify(&listed.url).wanted().promised(&listed.promise);
        // A peer with the root has it, too, even if word of that has not come here yet.
        if let (Holder::Peer(peer), Some(key)) = (from, listed.promise.digest.content_key()) {
            fetcher.copy(key, *peer).await;
        }
        if fetcher.find(&listed.url, &wanted).await.is_some() {
            return Ok(());
        }
        let mut named = self.options.repos.resolve(&listed.url);
        if let Some(hashed) = by_hash(listed).filter(|_| is_by_hash) {
            // A mirror that is just being changed may have the old content under the name, but not under the digest.
            named.sources.splice(0..0, self.options.repos.resolve(&hashed).sources);
        }
        let flaw = match fetcher.fetch(Fetch::new(named, wanted.clone())).await.0 {
            Fetched::Download(download) => {
                download.completed().await;
                if download.was_refused_by_store() {
                    return Ok(());
                }
                Flaw::Unfinished
            }
            // Upstream has the file, and clients will get it unstored.
            Fetched::Unshared(_, StatusCode::OK) if self.store.is_degraded() => return Ok(()),
            Fetched::Small(_) | Fetched::Unshared(..) => Flaw::Lacking,
            _ => Flaw::Unfinished,
        };
        fetcher.find(&listed.url, &wanted).await.map(|_| ()).ok_or(flaw)
    }
}

/// Has a client asked for this file of an earlier generation? Then it is found by the name by which that was: its own, or one by its digest.
/// A file that was only brought in with its generation is found by its content. So a file that nobody has wanted since the oldest
/// remembered is fetched no more.
async fn is_in_use(store: &Store, listed: &Listed) -> bool {
    for url in [Some(&listed.url), by_hash(listed).as_ref()].into_iter().flatten() {
        let entry = store.lookup(url.key_hash()).await.unwrap_or_default();
        if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&listed.promise.digest)) {
            return true;
        }
    }
    false
}

/// Returns the URL of a file by its digest on a Debian mirror.
fn by_hash(listed: &Listed) -> Option<Url> {
    Url::parse(&family::by_hash(listed.url.as_str(), &listed.promise.digest)).ok()
}

/// Do mirrors answer, and not have this version?
fn is_lacking(fetched: &Fetched) -> bool {
    use Cause::*;
    match fetched {
        Fetched::Failed(fault) | Fetched::Stale(fault) => !matches!(
            fault.cause,
            NameNotFound { .. } | Refused { .. } | NoConnection { .. } | Tls { .. } | NoAnswer { .. }
        ),
        Fetched::Small(_) | Fetched::Unshared(..) => true,
        _ => false,
    }
}
