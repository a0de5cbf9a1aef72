//! Promises of repositories to each client, by the metadata that it has: the digest that a file has to have, and the way out
//! that where upstream has something else.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::{Caller, Snapshots};
use crate::content::{Digest, Url};
use crate::family::{Class, Classified, Wanted, Which, classify, digest_list, has_version};
use crate::fetch::Download;
use crate::os::tasks;
use crate::repository::{Promise, root};
use crate::rules::packages::Demand;
use crate::store::Entry;

/// The content that a client is handed under a root's name.
pub(crate) enum Handing<'a> {
    Stored(&'a Entry),
    Growing(&'a Arc<Download>),
    /// Nobody here knows it.
    Passed,
}

/// What to serve after upstream has contradicted an expected checksum.
pub(crate) enum Reconsidered {
    /// The newest known checksum is enforced.
    Enforced(Wanted),
    /// Every source contradicts the newest known checksum. The client gets what upstream sends, as it would without a
    /// node, but only content that matches is stored, because the rest may have been damaged in transit.
    Disputed(Wanted),
}

/// How long the first byte waits for a list of digests; it is short. After that what is known has to do.
const LIST_PATIENCE: Duration = Duration::from_secs(3);

/// How long a request for a package waits for the root; the fetch goes on.
const FOLLOW_PATIENCE: Duration = Duration::from_secs(2);

impl Snapshots {
    /// Tells what a client wants under a URL, of which the name says `named`: the content that its metadata names, if that is known, else whatever is
    /// current, or what never changes.
    pub(crate) async fn wanted(&self, url: &Url, named: &Classified, client: Option<Caller>) -> Wanted {
        let wanted = named.wanted();
        // A machine that is being installed need not have read the list that it was handed once.
        let client = client.filter(|_| !named.is_installer);
        let (generations, is_package) = (&self.options.generations, wanted.class == Class::Package);
        let of_client = |root: &Url| self.state.client_roots.get(client?, root);
        let of_connection = |root: &Url| self.state.client_roots.of_connection(client?, root);
        // A checksum at the beginning of a name in `repodata` need not be the file's; its `repomd.xml` says that.
        if wanted.class.is_ours() && (named.digest.is_none() || named.may_be_misnamed()) {
            // Others at its address may have other lists: of a package these count only where the repository has nothing newer under its name.
            let mut promise = if is_package { generations.promise(url, of_connection).await } else { None };
            if promise.is_none() && (!is_package || generations.root_of(url).is_none()) {
                promise = generations.promise(url, of_client).await;
            }
            if let Some(promise) = promise
                && !(is_package && self.is_disputed(url, &promise).await)
            {
                return wanted.promised(&promise);
            }
        }
        let is_open = is_package
            && named.digest.is_none()
            && (generations.varies(url) || !has_version(url) || self.is_outdated(url, client).await);
        if is_open { Wanted { which: Which::Current, ..wanted } } else { wanted }
    }

    /// Does the client's own metadata name something else at this path than what is stored, of a mirror that nobody knows? Then neither age nor
    /// length says that it is current.
    async fn is_outdated(&self, url: &Url, client: Option<Caller>) -> bool {
        // To ask the store costs less than to look through all repositories, and most such packages are not here.
        let Some(entry) = self.store.lookup(url.key_hash()).await.unwrap_or_default() else { return false };
        let promises = client.map(|client| self.promised_by_path(url, client)).unwrap_or_default();
        let Some(first) = promises.first() else { return false };
        let known = self.store.with_digest(&entry, first.digest.algorithm()).await;
        known.is_ok_and(|known| promises.iter().any(|promise| known.digest.as_ref() != Some(&promise.digest)))
    }

    /// Returns the promises of the client's metadata about the package at this path, wherever its repositories lie.
    pub(crate) fn promised_by_path(&self, url: &Url, client: Caller) -> Vec<Promise> {
        let generations = &self.options.generations;
        generations.by_path(url, |root| self.state.client_roots.get(client, root))
    }

    /// Do lists that are in force disagree about a package, and is what the client's own names nowhere in the site? Then nobody but upstream can
    /// say what it is.
    async fn is_disputed(&self, url: &Url, promise: &Promise) -> bool {
        let generations = &self.options.generations;
        generations.current(url).is_none()
            && generations.root_of(url).is_some()
            && !self.fetcher.is_in_site(url, Some(promise)).await
    }

    /// Has upstream something else than the repository's metadata, not the name itself, says of a package that is not here?
    pub(crate) async fn is_contradicted(&self, url: &Url, wanted: &Wanted) -> bool {
        wanted.class == Class::Package
            && wanted.digest().is_some()
            && self.contradicted.get(&wanted.key(url)).is_some()
            && self.find(url, wanted).await.is_none()
    }

    /// Looks the digest up again after upstream has contradicted the `promised` one. `named` is the digest in the name alone.
    ///
    /// If the newest known one is contradicted, too, upstream is asked for a newer root. If nobody has the file that it names, or nobody is
    /// left to ask, the content is disputed.
    pub(crate) async fn reconsider(
        &self,
        url: &Url,
        sources: &[Url],
        client: Option<Caller>,
        named: &Classified,
        promised: &Wanted,
    ) -> Reconsidered {
        let generations = &self.options.generations;
        let mut current = self.wanted(url, named, None).await;
        if self.is_contradicted(url, &current).await {
            if let Some(root) = generations.root_of(url) {
                self.revalidate(&root, Demand { revalidate: true, ..Demand::default() }).await;
            }
            let newest = self.wanted(url, named, None).await;
            if newest.digest() == current.digest() {
                let key = current.key(url);
                let sources = self.options.all_sources(url, sources.to_vec());
                // All sources have sent something else of late than what was promised of them.
                let are_distrusted = || sources.iter().all(|source| self.upstreams.is_distrusted(source));
                let are_all_asked = self.contradicted.get(&key).unwrap_or_default();
                if are_all_asked || are_distrusted() {
                    return Reconsidered::Disputed(newest);
                }
                // The repository stands by it: upstream is given another chance.
                self.contradicted.remove(&key);
            }
            current = newest;
        }
        // Of the generation that it was handed here the client cannot have this; it may have got a newer one elsewhere.
        if current.digest() != promised.digest()
            && let Some((client, root)) = client.zip(generations.root_of(url))
        {
            self.state.client_roots.note(client, &root, None);
        }
        Reconsidered::Enforced(current)
    }

    /// Returns the digest that the client's metadata lists for a package, if `wanted` does not enforce one. A copy that
    /// upstream has not confirmed must not be served against this digest.
    pub(crate) async fn unenforced_digest(&self, url: &Url, wanted: &Wanted, client: Option<Caller>) -> Option<Digest> {
        if wanted.class != Class::Package || wanted.digest().is_some() {
            return None;
        }
        let of_client = |root: &Url| self.state.client_roots.get(client?, root);
        self.options.generations.promise(url, of_client).await.map(|promise| promise.digest)
    }

    /// Sees to it that the metadata is current which says what a client wants. A client that asks for a package on a connection on which it has got
    /// no root may have newer lists from elsewhere, so upstream is asked for the root: once a connection, and by few.
    pub(crate) async fn follow_root(&self, url: &Url, classified: &Classified, client: Option<Caller>) {
        if classified.is_installer {
            return self.update_digest(url, classified).await;
        }
        let is_followed = classified.class == Class::Package;
        let Some(client) = client.filter(|_| is_followed) else { return };
        let Some(root) = self.options.generations.root_of(url) else { return };
        let now = self.clock.now();
        if self.state.client_roots.of_connection(client, &root).is_some()
            || !self.state.followed.begin(client, &root, now)
        {
            return;
        }
        let is_silent = self.state.followed.is_silent(&root, now);
        let snapshots = self.clone();
        let following = tasks::spawn("follow", async move {
            let mut asking = pin!(snapshots.revalidate(&root, Demand::default()));
            let answered = timeout(FOLLOW_PATIENCE, &mut asking).await;
            snapshots.state.followed.end(&root, answered == Ok(true), snapshots.clock.now());
            if answered.is_err() {
                asking.await;
            }
        });
        if !is_silent {
            let _ = timeout(FOLLOW_PATIENCE, following).await;
        }
    }

    /// Asks upstream for the list that names an installer's file. Firmware and boot loaders ask for kernels and images without having read it, so the
    /// node reads it. Where none is known the tree's own is tried once, before the file is here.
    async fn update_digest(&self, url: &Url, classified: &Classified) {
        let (fetcher, generations) = (&self.fetcher, &self.options.generations);
        let mut list = generations.root_of(url);
        if list.is_none() && fetcher.find(url, &classified.wanted()).await.is_none() {
            list = digest_list(url);
        }
        let Some(list) = list else { return };
        // The fetch goes on, and the next who asks has its answer.
        let answered = timeout(LIST_PATIENCE, self.revalidate(&list, Demand::default())).await.is_ok();
        // A list that upstream has no more promises nothing.
        if answered && generations.knows(&list) && fetcher.find(&list, &classify(&list).wanted()).await.is_none() {
            generations.forget(&list);
        }
    }

    /// The configured repository whose root a client has got, the one that has been asked for last.
    pub(crate) fn repository_of(&self, client: Caller) -> Option<String> {
        let outlooks = self.options.generations.outlooks().into_iter();
        let used = outlooks.filter(|outlook| self.state.client_roots.get(client, &outlook.url).is_some());
        let named = used.filter_map(|used| Some((used.asked_at, self.options.repos.name_of(&used.url)?.to_owned())));
        named.max().map(|(_, name)| name)
    }

    /// A client that gets a root of a repository, or hears that the one that it has is current, will ask for what that one names.
    pub(crate) fn note_handed_out(&self, client: Option<Caller>, url: &Url, root: Handing<'_>) {
        let Some(client) = client.filter(|_| root::place(url).is_some()) else { return };
        self.options.generations.note_asked(url, self.clock.now());
        let note = |object| self.state.client_roots.note(client, url, object);
        match root {
            Handing::Stored(entry) => {
                note(Some(entry.object.0));
                // A lost record of a root is made anew, as a disk may lose anything.
                let Some(reading) = self.options.generations.relearn(url, entry.object.0) else { return };
                let (snapshots, key) = (self.clone(), entry.key);
                tasks::spawn("relearn", async move {
                    if let Some(entry) = snapshots.store.lookup(key).await.unwrap_or_default() {
                        snapshots.fetcher.read_metadata(&entry, reading).await;
                    }
                });
            }
            Handing::Growing(download) => {
                note(None);
                // Which one it is will be known before the client has all of it.
                let (snapshots, download, root) = (self.clone(), download.clone(), url.clone());
                tasks::spawn("handed", async move {
                    if let Some(entry) = download.stored().await {
                        snapshots.state.client_roots.note(client, &root, Some(entry.object.0));
                    }
                });
            }
            Handing::Passed => note(None),
        }
    }
}
