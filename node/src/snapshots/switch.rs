//! Switches a repository from one generation to the next.
//!
//! New top-level metadata is served only after the new versions of the files that clients use are cached. Until then,
//! for example while a mirror is still synchronising, clients get the complete old generation. If the repository has a
//! metalink, only versions that the metalink permits are accepted.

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

/// How long a client waits for the new generation before it gets the old one. The switch continues in the background.
const PATIENCE: Duration = Duration::from_secs(4);

/// Maximum number of concurrent downloads for a new generation.
const PARTS_AT_ONCE: usize = 16;

/// Maximum number of metalink versions to try. Older versions are needed while the mirrors are still synchronising.
const VERSIONS_MAX: usize = 3;

impl Snapshots {
    /// Fetches the newest version that the metalink permits and that the cache or any mirror has. If there is none, the
    /// cached version is kept.
    pub(super) async fn fetch_permitted(&self, fetch: Fetch, permitted: &Root) -> Fetched {
        let mut lacking = None;
        for (digest, size) in permitted.versions().take(VERSIONS_MAX) {
            let wanted = fetch.wanted.clone().promised(&Promise { digest, size });
            if let Some(entry) = self.handles().find(&fetch.url, &wanted).await {
                if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
                    return Fetched::Confirmed;
                }
                // The permitted version is already cached, possibly under another URL.
                let url = &fetch.url;
                let Some(linked) = self.handles().store.link(&entry, url.key_hash(), url.clone()).await else {
                    return Fetched::Failed(Fault::internal(
                        "The cached file was removed while this request was being handled. Try again.",
                    ));
                };
                self.fetcher.learn(url, &linked).await;
                return Fetched::Replaced(linked);
            }
            // Fetch by digest, because peers may have a different version under the same URL.
            let key = wanted.key(&fetch.url);
            let fetched = match self.fetch_whole(Fetch { key, wanted, ..fetch.clone() }).await {
                Fetched::Download(download) => {
                    // The file is small, so verify it completely before serving any of it.
                    if let Some(entry) = download.stored().await {
                        self.handles().store.pair(&entry).await;
                        return Fetched::Download(download);
                    }
                    if download.was_refused_by_store() {
                        return Fetched::Download(download);
                    }
                    Fetched::Failed(Fault::internal("no mirror has the version that the metalink lists"))
                }
                Fetched::Replaced(entry) => {
                    self.handles().store.pair(&entry).await;
                    return Fetched::Replaced(entry);
                }
                // The mirror has a version of the permitted length, but this node cannot store it.
                passed @ Fetched::Unshared(_, StatusCode::OK) if self.handles().store.is_degraded() => return passed,
                other => other,
            };
            // An unreachable upstream has no older version either.
            let is_over = !is_lacking(&fetched);
            let fetched = lacking.get_or_insert(fetched);
            if is_over {
                return fetched.clone();
            }
        }
        lacking.unwrap_or_else(|| Fetched::Failed(Fault::internal("the metalink lists no acceptable version")))
    }

    /// Fetches a file. If the file is a new version of top-level metadata, also fetches the files of its generation
    /// that clients use.
    pub(super) async fn fetch_whole(&self, mut fetch: Fetch) -> Fetched {
        let fetched = self.fetcher.fetch_now(&mut fetch).await;
        let Fetched::NextRoot(next) = &fetched else { return fetched };
        let Some(next) = next.lock().take() else { return Fetched::Older };
        self.switch(&fetch, *next).await
    }

    /// Downloads the top-level metadata `next` and switches to its generation.
    async fn switch(&self, fetch: &Fetch, next: NextRoot) -> Fetched {
        let NextRoot { mut download, from, mut permission } = next;
        // Use a temporary key so that the old version stays available. The new version is parsed once its generation is
        // cached.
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
        match unstored.filter(|_| self.handles().options.keyring(&fetch.url).is_none()) {
            Some(fetched) => {
                // The checksums of the old generation do not apply to clients that have the new one.
                self.handles().options.generations.forget(&fetch.url);
                fetched
            }
            None => Fetched::Failed(fault),
        }
    }

    async fn bring_in(&self, fetch: &Fetch, from: &Holder, download: &Arc<Download>) -> Result<Fetched, Fault> {
        let entry =
            download.stored().await.ok_or_else(|| Fault::internal("the new top-level metadata is incomplete"))?;
        let switched = match fetch.cached.as_ref().filter(|cached| cached.object == entry.object) {
            Some(cached) => {
                confirm_again(&self.handles().store, cached, &entry.head);
                Ok(Fetched::Confirmed)
            }
            None => self.switch_to(fetch, from, &entry).await,
        };
        let _ = self.handles().store.remove(entry.key).await;
        switched
    }

    async fn switch_to(&self, fetch: &Fetch, from: &Holder, entry: &Arc<Entry>) -> Result<Fetched, Fault> {
        let (url, generations) = (&fetch.url, &self.handles().options.generations);
        self.bring_signature(fetch, from, entry).await?;
        let place = root::place(url).ok_or_else(|| Fault::internal("the file is not top-level metadata"))?;
        let blob = self.handles().store.open_blob(entry).await?;
        let read = tasks::blocking("read a root", move || root::read(place.kind, &root::bytes_of(blob.reader())?));
        // Metadata that cannot be parsed is served without these checks.
        if let (Ok(Ok(listing)), Some(cached)) = (read.await, &fetch.cached) {
            // With several mirrors, one may lag indefinitely, so an older generation is never accepted.
            let outlasts = || fetch.sources.len() > 1 || self.fetcher.is_held_back(fetch, cached);
            if generations.is_older(url, &listing) && outlasts() {
                tracing::info!(%url, "a mirror has an older generation");
                return Ok(Fetched::Older);
            }
            if !self.is_whole_enough(fetch, from, cached, &listing).await {
                return Ok(Fetched::Older);
            }
        }
        // The checksums in the new metadata must be known before any client receives it.
        self.fetcher.learn(url, entry).await;
        let gone = || Fault::internal("the new top-level metadata was removed from the cache during the update");
        let linked = self.handles().store.link(entry, url.key_hash(), url.clone()).await.ok_or_else(gone)?;
        Ok(Fetched::Replaced(linked))
    }

    /// Fetches the files of the next generation whose previous versions clients use. Returns whether the generation is
    /// complete enough to serve.
    async fn is_whole_enough(&self, fetch: &Fetch, from: &Holder, cached: &Entry, next: &Listing) -> bool {
        let (url, held_back) = (&fetch.url, &self.handles().held_back);
        let mut in_use = Vec::new();
        for (old, new) in self.handles().options.generations.parts(url, next) {
            if is_in_use(&self.handles().store, &old).await {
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
                    // A file that one generation lacks is likely to be missing from the next too, so the wait restarts
                    // only after a complete generation.
                    let since = if flaw == Flaw::Unfinished { cached.confirmed_at() } else { Timestamp::default() };
                    held_back.goes_on(fetch.key, flaw, since, self.handles().clock.now())
                }
                // The download has already used up the hold-back time.
                Err(_) => false,
            };
            if is_held_back {
                tracing::info!(%url, part = %new.url, "the new metadata generation is still incomplete; serving the previous one");
                return false;
            }
            tracing::warn!(%url, part = %new.url, "serving the new metadata generation although some of its files are missing upstream");
            lacks_any = true;
        }
        if !lacks_any {
            held_back.forget(fetch.key, Flaw::Lacking);
            held_back.forget(fetch.key, Flaw::Optional);
        }
        true
    }

    /// Ensures that a listed file is available to clients, or returns the reason why it is not.
    async fn bring_in_part(&self, listed: &Listed, is_by_hash: bool, from: &Holder) -> Result<(), Flaw> {
        let fetcher = &self.fetcher;
        let wanted = classify(&listed.url).wanted().promised(&listed.promise);
        // A peer that has the top-level metadata also has this file, even if the catalogue does not show that yet.
        if let (Holder::Peer(peer), Some(key)) = (from, listed.promise.digest.content_key()) {
            fetcher.copy(key, *peer).await;
        }
        if fetcher.handles().find(&listed.url, &wanted).await.is_some() {
            return Ok(());
        }
        let mut named = self.handles().options.repos.resolve(&listed.url);
        if let Some(hashed) = by_hash(listed).filter(|_| is_by_hash) {
            // A mirror that is synchronising may have old content under the file name, but never under the `by-hash`
            // URL.
            named.sources.splice(0..0, self.handles().options.repos.resolve(&hashed).sources);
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
            Fetched::Unshared(_, StatusCode::OK) if self.handles().store.is_degraded() => return Ok(()),
            Fetched::Small(_) | Fetched::Unshared(..) => Flaw::Lacking,
            _ => Flaw::Unfinished,
        };
        fetcher.handles().find(&listed.url, &wanted).await.map(|_| ()).ok_or(flaw)
    }
}

/// Returns whether a client has requested this file of an earlier generation.
///
/// A requested file is cached under its URL or its `by-hash` URL, whereas a prefetched file is cached only under its
/// digest. A file therefore stops being prefetched once no client has requested it in any remembered generation.
async fn is_in_use(store: &Store, listed: &Listed) -> bool {
    for url in [Some(&listed.url), by_hash(listed).as_ref()].into_iter().flatten() {
        let entry = store.lookup(url.key_hash()).await.unwrap_or_default();
        if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&listed.promise.digest)) {
            return true;
        }
    }
    false
}

/// Returns the `by-hash` URL of a file on a Debian mirror.
fn by_hash(listed: &Listed) -> Option<Url> {
    Url::parse(&family::by_hash(listed.url.as_str(), &listed.promise.digest)).ok()
}

/// Returns whether the mirrors were reachable but did not have the requested version.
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
