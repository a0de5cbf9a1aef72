//! Stored objects. They are looked up under the URL, else by the content, which another mirror may have brought. When one has just been stored it
//! gets its names, and metadata is read.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::download::OnComplete;
use super::{Fetch, Fetcher, Handles};
use crate::content::{Digest, Url};
use crate::family::{Class, Wanted, classify};
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::Reading;
use crate::rules::packages::{self, Demand, Facts};
use crate::rules::version::add_tags;
use crate::rules::{Head, Reuse};
use crate::store::{Entry, Store};

impl Handles {
    /// Finds the stored object of a URL, if it is the promised one. An object that was stored before its digest was known is compared with it once.
    pub(crate) async fn find(&self, url: &Url, wanted: &Wanted) -> Option<Arc<Entry>> {
        let store = &self.store;
        let by_url = store.lookup(url.key_hash()).await.unwrap_or_default();
        let Some(digest) = wanted.digest() else { return by_url };
        if let Some(entry) = by_url {
            let entry = store.with_digest(&entry, digest.algorithm()).await.ok();
            if let Some(entry) = entry.filter(|entry| is_right(entry, wanted)) {
                return Some(entry);
            }
        }
        match store.lookup(digest.content_key()?).await.unwrap_or_default() {
            Some(entry) => is_right(&entry, wanted).then_some(entry),
            None => self.find_at_mirrors(url, wanted).await,
        }
    }

    /// A package that has come from another mirror before it was known that this has the same.
    async fn find_at_mirrors(&self, url: &Url, wanted: &Wanted) -> Option<Arc<Entry>> {
        let (store, algorithm) = (&self.store, wanted.digest()?.algorithm());
        for other in self.options.generations.mirrors(url) {
            // A download that has all its bytes is in the store in a moment.
            let _ = self.downloads.join_in_progress(&other.key_hash()).await;
            let Some(entry) = store.lookup(other.key_hash()).await.unwrap_or_default() else { continue };
            // To compare it all of it has to be read.
            if wanted.size().is_some_and(|size| size != entry.size) {
                continue;
            }
            let entry = store.with_digest(&entry, algorithm).await.ok();
            if let Some(entry) = entry.filter(|entry| is_right(entry, wanted)) {
                return Some(entry);
            }
        }
        None
    }

    /// As [`Self::find`]; what is found by its content is from now on found under this URL, too.
    pub(crate) async fn find_and_link(&self, url: &Url, wanted: &Wanted) -> Option<Arc<Entry>> {
        let entry = self.find(url, wanted).await?;
        // Another client may still want what an earlier generation has under this name.
        let is_current =
            || self.options.generations.current(url).is_none_or(|it| Some(&it.digest) == entry.digest.as_ref());
        let is_found_by_content = entry.key != url.key_hash() && wanted.digest().is_some();
        if is_found_by_content && is_current() {
            let linked = self.store.link(&entry, url.key_hash(), url.clone()).await?;
            self.options.generations.learn_place(url, linked.digest.as_ref());
            return is_right(&linked, wanted).then_some(linked);
        }
        Some(entry)
    }

    /// Decides the first step for a request, given the stored object.
    pub(crate) fn decide(&self, wanted: &Wanted, entry: Option<&Arc<Entry>>, demand: Demand) -> Reuse {
        let known = entry.map(|entry| known(wanted, entry, self.clock.now()));
        let class = if wanted.may_change() { Class::MutableMetadata } else { wanted.class };
        packages::decide(class, known, demand, &self.options.freshness)
    }
}

impl Fetcher {
    /// Returns the work after the end of a download.
    ///
    /// A list that no client has asked for is found by its content alone until one does: that tells which lists the next generation has to have.
    pub(super) fn on_complete(&self, fetch: &Fetch) -> OnComplete {
        let (fetcher, key, before) = (self.clone(), fetch.key, fetch.cached.clone());
        // A digest in the name itself cannot be contradicted.
        let is_promised = classify(&fetch.url).digest.is_none();
        let has_both_names = fetch.is_for_client || fetch.wanted.class == Class::Package;
        Box::new(move |completed| {
            let entry = match completed {
                Ok(entry) => entry,
                Err(fault) => {
                    if is_promised && matches!(fault.cause, Cause::WrongDigest { .. }) {
                        fetcher.contradicted.insert(key, false);
                    }
                    return;
                }
            };
            fetcher.contradicted.remove(&key);
            if let Some(before) = before.as_ref().filter(|before| before.object == entry.object) {
                confirm_again(&fetcher.store, entry, &before.head);
            }
            let reading = fetcher.options.generations.arrived(&entry.url, entry.object.0, entry.digest.as_ref());
            let is_found_by_content = entry.digest.as_ref().and_then(Digest::content_key).is_some();
            if reading.is_none() && !is_found_by_content {
                return;
            }
            let (fetcher, entry) = (fetcher.clone(), entry.clone());
            tasks::spawn("landed", async move {
                if has_both_names {
                    fetcher.store.pair(&entry).await;
                }
                if let Some(reading) = reading {
                    fetcher.read_metadata(&entry, reading).await;
                }
            });
        })
    }

    /// Reads what is stored under a URL, if it is metadata that has not been read.
    pub(crate) async fn learn(&self, url: &Url, entry: &Arc<Entry>) {
        if let Some(reading) = self.options.generations.arrived(url, entry.object.0, entry.digest.as_ref()) {
            self.read_metadata(entry, reading).await;
        }
    }

    /// Reads metadata that has landed. What a root names may be here already, and is read, too.
    pub(crate) fn read_metadata<'a>(&'a self, entry: &'a Arc<Entry>, reading: Reading) -> BoxFuture<'a, ()> {
        async move {
            let Ok(blob) = self.store.open_blob(entry).await else { return };
            let now = self.clock.now();
            let read = tasks::blocking("read metadata", move || reading.read(blob.reader(), now)).await;
            match read.unwrap_or_else(|panic| Err(std::io::Error::other(panic.to_string()))) {
                Ok(listed) => {
                    self.store.set_aside(self.options.generations.bytes());
                    for list in listed {
                        let wanted = classify(&list.url).wanted().promised(&list.promise);
                        let Some(entry) = self.find(&list.url, &wanted).await else { continue };
                        // It may have come from another mirror.
                        self.options.generations.learn_place(&entry.url, entry.digest.as_ref());
                        self.learn(&list.url, &entry).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(url = %entry.url, %error, "metadata cannot be read; it is passed on as it came");
                    let detail = format!("metadata that cannot be read; it is passed on as it came: {error}");
                    let fault = Fault::malformed(entry.url.authority(), detail);
                    self.telemetry.failed(now, entry.url.as_str(), &fault);
                }
            }
        }
        .boxed()
    }
}

/// A download has brought what was stored already, with this head: another server has another tag for it. From now on both are asked about,
/// or each of them would send all of it to each client in turn.
pub(crate) fn confirm_again(store: &Store, entry: &Arc<Entry>, other: &Head) {
    let mut head = entry.head.clone();
    add_tags(&mut head.fields, &other.fields);
    store.confirm(entry, Some(head));
}

/// Is it what the name, or the repository's metadata, says that it has to be?
pub(crate) fn is_right(entry: &Entry, wanted: &Wanted) -> bool {
    wanted.digest().is_none() || entry.digest.as_ref() == wanted.digest()
}

pub(crate) fn known(wanted: &Wanted, entry: &Entry, now: Timestamp) -> Facts {
    // The file was once listed in metadata that this node no longer has. Newer metadata may list another build, so
    // upstream's freshness lifetime is not trusted.
    let has_lost_metadata = entry.digest.is_some() && wanted.digest().is_none();
    Facts {
        unconfirmed_for: now.since(entry.confirmed_at()),
        immutable: wanted.digest().is_some() && entry.digest.as_ref() == wanted.digest(),
        lifetime: packages::lifetime(&entry.head.fields).filter(|_| !has_lost_metadata),
    }
}
