//! Tracks the metadata of the repositories that clients use through this node. The metadata provides the expected
//! checksums of files and shows which mirrors have the same files.
//!
//! The *top-level metadata* (`Root` in the code) is the file that a client trusts first, such as `InRelease`. Each
//! version of it is a *generation*, which lists other files with their digests, including the package indexes. Each
//! package index is stored as a [`Catalogue`](super::catalogue::Catalogue) under its digest, so all mirrors, suites and
//! generations with the same index share one copy.
//!
//! Expected checksums come from the generation that the client has, or else from the newest one, because an outdated
//! checksum would reject a correct download. Checksums for packages are available once the package index has been
//! parsed. Older generations also determine which cached files must be kept.
//!
//! Requests can perform lookups while metadata is being parsed: no lock that they need is held while a file is read.

mod pages;
mod parsing;
mod paths;
mod state;
mod storage;
mod view;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use super::ExpectedChecksum;
use crate::content::{Digest, Url};
use crate::family::Listing;
use crate::family::package::{PARENT_DIR, normalise};
use crate::telemetry::status;
use pages::Pages;
use parsing::ActiveParses;
pub use parsing::ParseJob;
use paths::join;
pub use paths::request_url;
use paths::{decoded, encoded_suffix, prefixes};
pub use state::ROOTS_MAX;
use state::{Generation, Root, State};
use storage::MetadataDir;
pub use view::RepositoryView;

/// Maximum number of alternative mirrors returned for one file.
const MIRRORS_MAX: usize = 4;

/// The BLAKE3 hash of a file's content.
pub type ContentId = [u8; 32];

/// The known generations of all repositories. The module documentation explains the terms.
#[derive(Debug, Default)]
pub struct Generations {
    /// The directory that persists this state. `None` in tests of other modules.
    dir: Option<MetadataDir>,
    state: RwLock<State>,
    /// Counts the metadata files that are currently being parsed.
    in_progress: RwLock<ActiveParses>,
    /// Held while top-level metadata is added and saved, so that one thread cannot delete files that another has just
    /// written.
    writing: Mutex<()>,
    epoch: AtomicU64,
    pages: Pages,
    /// Notifies waiting requests whenever a metadata file has been parsed.
    read: watch::Sender<()>,
}

/// A file listed in top-level metadata, with its expected checksum. The file may already be in the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedFile {
    pub url: Url,
    pub checksum: ExpectedChecksum,
}

impl Generations {
    /// Loads the state that a previous run saved in `path`. This function blocks.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or listed. Corrupt files in it are skipped.
    pub fn open(path: &Path) -> io::Result<Self> {
        let (dir, records) = MetadataDir::open(path)?;
        let generations = Self::default();
        for record in records {
            let Ok(url) = Url::parse(&record.url) else { continue };
            for (object, since) in record.generations.into_iter().rev() {
                if let Some(bytes) = dir.root(&object) {
                    let _ = generations.use_root(Some(&dir), &url, object, &bytes, since);
                }
            }
            generations.record_request(&url, record.asked_at);
        }
        {
            let mut state = generations.state_mut();
            dir.mirrors().into_iter().for_each(|(mirror, base)| state.add_mirror(mirror, base));
            dir.record(None, state.count(), || state.records());
            dir.sweep(&state.files())?;
        }
        Ok(Self { dir: Some(dir), ..generations })
    }

    /// Returns a receiver that is notified whenever a metadata file has been parsed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.read.subscribe()
    }

    /// Returns a counter that increases whenever an expected checksum may have changed.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Returns the expected checksum for `url`, preferably from the client's generation and otherwise from the current
    /// one. `served_root` maps the URL of top-level metadata to the version that the client received. If the checksum
    /// is unknown and the repository's metadata is being parsed, this waits briefly.
    ///
    /// If the applicable package indexes disagree about the file, they provide no checksum, because only upstream can
    /// tell which of them is right.
    pub async fn expected_checksum(
        &self,
        url: &Url,
        served_root: impl Fn(&Url) -> Option<ContentId>,
    ) -> Option<ExpectedChecksum> {
        let of_client = || self.agreed_checksum(url, |root_url, root| root.generation(served_root(root_url)));
        if let Some(checksum) = of_client() {
            return Some(checksum);
        }
        let learnt = match self.timeout(url) {
            Some(_) => {
                self.wait_for_parsing(url).await;
                of_client()
            }
            None => None,
        };
        learnt.or_else(|| self.current_checksum(url)).or_else(|| self.checksum_from_page(url))
    }

    /// Returns whether the retained generations list different content for `url`. If so, the correct content depends on
    /// which generation the client has.
    pub fn varies(&self, url: &Url) -> bool {
        let all = |_: &Url, root: &Root, rest: &str| {
            let checksums = root.generations.iter().flat_map(|generation| generation.checksums(root, rest));
            Some(checksums.collect()).filter(|checksums: &Vec<_>| !checksums.is_empty())
        };
        self.find_all(url, all).is_some_and(|checksums| !agree(&checksums.concat()))
    }

    /// Returns the disk space used by catalogues and saved top-level metadata, in bytes.
    pub fn bytes(&self) -> u64 {
        self.state().bytes()
    }

    /// Returns the expected checksum for `url` according to the current generation.
    pub fn current_checksum(&self, url: &Url) -> Option<ExpectedChecksum> {
        self.agreed_checksum(url, |_, root| root.generations.first())
    }

    /// Returns the URL of the top-level metadata whose current generation has a checksum for `url`.
    pub fn root_of(&self, url: &Url) -> Option<Url> {
        self.find(url, |root_url, root, rest| {
            let is_named = !root.generations.first()?.checksums(root, rest).is_empty();
            is_named.then(|| root_url.clone())
        })
    }

    /// Returns whether any generation of the top-level metadata at `root` is known.
    pub fn knows(&self, root: &Url) -> bool {
        self.state().root(root).is_some()
    }

    /// Pairs each file listed by the known generations of `url` with its replacement in `next`, if the replacement
    /// differs from the current generation. For files other than package indexes, only the current generation is
    /// considered, so that a file that one client requested once is not prefetched for long.
    pub fn parts(&self, url: &Url, next: &Listing) -> Vec<(ListedFile, ListedFile)> {
        let state = self.state();
        let Some((root, current)) = state.root(url).and_then(|root| Some((root, root.generations.first()?))) else {
            return Vec::new();
        };
        let listed = |path: &str, checksum: &ExpectedChecksum| {
            Some(ListedFile { url: Url::parse(&format!("{}{path}", root.dir)).ok()?, checksum: checksum.clone() })
        };
        let changed =
            |path: &str| next.files.get(path).filter(|promised| current.listing.files.get(path) != Some(promised));
        let lists: BTreeSet<&Digest> = next.digests().collect();
        let parts = root.generations.iter().flat_map(|old| {
            let counts =
                |promised: &&ExpectedChecksum| old.object == current.object || lists.contains(&promised.digest);
            let parts = old.listing.files.iter().filter_map(|(path, checksum)| {
                let other = next.counterpart(&old.listing, path)?;
                Some((listed(path, checksum)?, listed(other, changed(other).filter(counts)?)?))
            });
            parts.collect::<Vec<_>>()
        });
        parts.collect()
    }

    /// Returns whether any retained generation lists `url`.
    pub fn is_listed(&self, url: &Url) -> bool {
        let named = self.find(url, |_, root, rest| {
            root.generations.iter().find(|generation| generation.names(root, rest)).map(|_| ())
        });
        named.is_some()
    }

    /// Returns the URLs of this package on other mirrors whose current generation has the same package index.
    pub fn mirrors(&self, url: &Url) -> Vec<Url> {
        let list = self.find(url, |_, root, rest| {
            let (list, _) = root.generations.first()?.package(rest)?;
            Some((list.to_owned(), rest.to_owned()))
        });
        let Some((list, rest)) = list else { return Vec::new() };
        // Reuse the client's percent-encoding of the path for the other mirrors.
        let below = rest.trim_start_matches(PARENT_DIR);
        let Some(path) = encoded_suffix(url, below) else { return Vec::new() };
        let path = format!("{}{path}", &rest[..rest.len() - below.len()]);
        let state = self.state();
        let others = state.bases_with(&list).into_iter().filter(|base| !url.as_str().starts_with(base));
        let others = others.filter_map(|base| Url::parse(&join(base, &path)).ok());
        others.filter(|other| other != url).take(MIRRORS_MAX).collect()
    }

    /// Finds expected checksums for a package on an unknown mirror by matching the end of its URL against the package
    /// paths in the client's generations. `served_root` maps the URL of top-level metadata to the client's version.
    pub fn checksums_by_path(
        &self,
        url: &Url,
        served_root: impl Fn(&Url) -> Option<ContentId>,
    ) -> Vec<ExpectedChecksum> {
        let state = self.state();
        let paths: Vec<String> = prefixes(url).filter_map(|base| decoded(&url.as_str()[base.len()..])).collect();
        let generations = state.roots().filter_map(|(_, root_url, root)| root.generation(served_root(root_url)));
        let named =
            |generation: &Generation| paths.iter().rev().find_map(|path| generation.package(path)?.1.checksum());
        generations.filter_map(named).collect()
    }

    /// Returns the status of every known repository, together with the base URL of its packages.
    pub fn status(&self) -> Vec<(Url, status::Root)> {
        let state = self.state();
        let status = state.roots().filter_map(|(base, url, root)| {
            let current = root.generations.first()?;
            let root = status::Root {
                url: url.to_string(),
                made: current.listing.published,
                since: current.since,
                packages: current.read.values().map(|list| list.len() as u64).sum(),
                lists: current.read.len() as u64,
                earlier: root.generations.len() as u64 - 1,
            };
            Some((Url::parse(base).ok()?, root))
        });
        status.collect()
    }

    /// Returns whether `candidate`, a mirror's version of the top-level metadata, is older than the version being
    /// served.
    pub fn is_older(&self, url: &Url, candidate: &Listing) -> bool {
        let state = self.state();
        let served = state.root(url).and_then(|root| root.generations.first()?.listing.published);
        served.zip(candidate.published).is_some_and(|(served, candidate)| candidate < served)
    }

    /// Drops all generations of the top-level metadata at `url`. It provides no checksums until a new version arrives.
    pub fn forget(&self, url: &Url) {
        self.state_mut().remove(url);
        self.epoch.fetch_add(1, Ordering::Release);
    }

    /// Returns the expected checksum for `url` from the generations that `pick` selects, provided that they agree.
    fn agreed_checksum(
        &self,
        url: &Url,
        pick: impl for<'r> Fn(&Url, &'r Root) -> Option<&'r Generation>,
    ) -> Option<ExpectedChecksum> {
        let checksums = self.find_all(url, |root_url, root, rest| {
            Some(pick(root_url, root)?.checksums(root, rest)).filter(|checksums| !checksums.is_empty())
        });
        checksums.map(|checksums| checksums.concat()).filter(|checksums| agree(checksums))?.into_iter().next()
    }

    /// Calls `look` on the top-level metadata of the repositories that may contain `url` and returns the first result.
    /// Longer base URLs come first, and within one base URL the newest metadata comes first.
    fn find<T>(&self, url: &Url, look: impl Fn(&Url, &Root, &str) -> Option<T>) -> Option<T> {
        self.find_all(url, look)?.into_iter().next()
    }

    /// Returns all results of `look` for the first base URL that yields any, newest metadata first. The vector is never
    /// empty.
    fn find_all<T>(&self, url: &Url, look: impl Fn(&Url, &Root, &str) -> Option<T>) -> Option<Vec<T>> {
        let state = self.state();
        if state.is_empty() || url.as_str().contains('?') {
            return None;
        }
        let below = state.bases_of(url).map(|(base, roots)| (base, "", roots));
        below.chain(state.bases_below(url)).find_map(|(dir, from_base, roots)| {
            let rest = format!("{from_base}{}", normalise(&decoded(&url.as_str()[dir.len()..])?));
            let mut roots: Vec<_> = roots.iter().collect();
            roots
                .sort_by_key(|(_, root)| std::cmp::Reverse(root.generations.first().and_then(|g| g.listing.published)));
            let responses = roots.into_iter().filter_map(|(url, root)| {
                look(url, root, &rest)
                    .or_else(|| root.paths_from_parents(&rest).find_map(|rest| look(url, root, &rest)))
            });
            Some(responses.collect()).filter(|responses: &Vec<T>| !responses.is_empty())
        })
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }
}

/// Returns whether all checksums could describe the same file. If two use different algorithms, only their sizes are
/// compared.
fn agree(checksums: &[ExpectedChecksum]) -> bool {
    let fits = |a: &ExpectedChecksum, b: &ExpectedChecksum| match a.digest.algorithm() == b.digest.algorithm() {
        true => a.digest == b.digest,
        false => a.size == b.size,
    };
    checksums.iter().all(|checksum| fits(checksum, &checksums[0]))
}

#[cfg(test)]
mod tests;
