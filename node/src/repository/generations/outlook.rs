//! Read-only views of the known repositories for the prefetcher: their package indexes, what has changed, and which
//! indexes are missing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::{Generation, Root, list_name};
use super::{ContentId, Generations, Listed};
use crate::content::Url;
use crate::family::called;
use crate::os::clock::Timestamp;
use crate::repository::Promise;
use crate::repository::catalogue::Catalogue;
use crate::repository::root::{self, Kind};

/// A view of one top-level metadata file and the package indexes of its generations.
#[derive(Debug, Clone)]
pub struct Outlook {
    pub url: Url,
    /// The base URL of the packages, with a trailing slash.
    pub base: String,
    /// When a client last requested the top-level metadata.
    pub asked_at: Timestamp,
    /// The parsed package indexes of the current generation.
    pub lists: Vec<Arc<Catalogue>>,
    /// The package indexes of the oldest earlier generation that has any parsed. Empty if there is no such generation.
    pub earlier: Vec<Arc<Catalogue>>,
    /// Package indexes of the current generation that have not been parsed yet, although an earlier version of them
    /// was.
    pub lacking: Vec<Listed>,
    /// The installer images, if this metadata describes an installation tree.
    pub images: Vec<Listed>,
}

/// The information that repository metadata has about one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Said {
    /// The URL of the top-level metadata that lists the file.
    pub root: Url,
    pub is_current: bool,
    pub promise: Option<Promise>,
}

impl Generations {
    /// Returns the information about `url` from the newest generation that lists it.
    pub fn said(&self, url: &Url) -> Option<Said> {
        self.find(url, |root_url, root, rest| {
            let mut naming = root.generations.iter().enumerate().filter(|(_, it)| it.names(root, rest));
            let (age, generation) = naming.next()?;
            Some(Said { root: root_url.clone(), is_current: age == 0, promise: generation.promise(root, rest) })
        })
    }

    /// Returns a view of every known top-level metadata file.
    pub fn outlooks(&self) -> Vec<Outlook> {
        let state = self.state();
        let outlooks = state.roots().filter_map(|(base, url, root)| {
            let current = root.generations.first()?;
            let earlier = root.generations[1..].iter().rfind(|generation| !generation.read.is_empty());
            Some(Outlook {
                url: url.clone(),
                base: base.to_owned(),
                asked_at: Timestamp(root.asked_at.load(Ordering::Relaxed)),
                lists: current.read.values().cloned().collect(),
                earlier: earlier.map(|generation| generation.read.values().cloned().collect()).unwrap_or_default(),
                lacking: root.lacking(current),
                images: match root::place(url) {
                    Some(place) if place.kind == Kind::Tree => root.listed(current.listing.files.keys()),
                    _ => Vec::new(),
                },
            })
        });
        outlooks.collect()
    }

    /// Returns the package indexes of the current generation of `root`, but only if none of them has been parsed yet.
    pub fn unread(&self, root: &Url) -> Vec<Listed> {
        let state = self.state();
        let Some(root) = state.root(root) else { return Vec::new() };
        let current = root.generations.first().filter(|current| current.read.is_empty());
        current.map(|current| root.listed(current.listing.lists.iter())).unwrap_or_default()
    }

    /// Returns the hash of the current version of the top-level metadata at `root`.
    pub fn current_root(&self, root: &Url) -> Option<ContentId> {
        Some(self.state().root(root)?.generations.first()?.object)
    }

    /// Records that a client requested the top-level metadata at `root`.
    pub fn note_asked(&self, root: &Url, now: Timestamp) {
        if let Some(root) = self.state().root(root) {
            root.asked_at.store(now.0, Ordering::Relaxed);
        }
    }

    /// Returns whether a package, typically an old version, has been removed from a repository that still has packages
    /// for its architecture. Metadata that no client here uses may still list the package, but then no client requests
    /// the package either.
    pub fn is_superseded(&self, url: &Url) -> bool {
        let Some(called) = called(url).filter(|_| !self.is_named(url)) else { return false };
        let arch = called.rsplit_once(':').map_or("", |(_, arch)| arch);
        let is_for = |root: &Root| {
            let current = root.generations.first()?;
            current.read.values().any(|list| list.arches().contains_key(arch)).then_some(())
        };
        self.find(url, |_, root, _| is_for(root)).is_some()
    }
}

impl Root {
    /// Returns the URLs and expected checksums of `paths` in the current generation. Unlisted paths are skipped.
    fn listed<'p>(&self, paths: impl Iterator<Item = &'p String>) -> Vec<Listed> {
        let listed = |path: &String| {
            let promise = self.generations.first()?.listing.files.get(path)?.clone();
            Some(Listed { url: Url::parse(&format!("{}{path}", self.folder)).ok()?, promise })
        };
        paths.filter_map(listed).collect()
    }

    fn lacking(&self, current: &Generation) -> Vec<Listed> {
        let mut lacking: BTreeMap<&str, Listed> = BTreeMap::new();
        for earlier in &self.generations[1..] {
            for (path, promise) in &earlier.listing.files {
                if !earlier.read.contains_key(&*list_name(&promise.digest)) {
                    continue;
                }
                let Some(next) = current.listing.counterpart(&earlier.listing, path) else { continue };
                let Some(promised) = current.listing.files.get(next) else { continue };
                let is_read = current.read.contains_key(&*list_name(&promised.digest));
                if let (false, Ok(url)) = (is_read, Url::parse(&format!("{}{next}", self.folder))) {
                    lacking.insert(next, Listed { url, promise: promised.clone() });
                }
            }
        }
        lacking.into_values().collect()
    }
}
