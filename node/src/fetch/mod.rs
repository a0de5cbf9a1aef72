//! Brings contents here: from another node of the site, else from upstream. All who want the same at the same moment share one fetch (`Fetch`)
//! and one download ([`Download`]). Both belong to the node: no client slows or ends them for another.
//!
//! Knows neither clients nor which of them has which metadata. Another version of a root than the one in use is an answer like any other
//! (`Fetched::NextRoot`): who asked decides what becomes of it.

mod ahead;
mod answer;
mod download;
mod downloads;
mod forget;
mod gaps;
mod hasher;
mod held_back;
mod mirrors;
mod multi_source;
mod offers;
mod own_sources;
mod pace;
mod peers;
mod pending;
mod pump;
mod reader;
mod relay;
mod request;
mod shared;
mod stored;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;
mod write_buffer;

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use quick_cache::sync::Cache;

use crate::cluster::site::Site;
use crate::config;
use crate::content::{KeyHash, Url};
use crate::family::{Wanted, classify};
use crate::fault::Fault;
use crate::os::clock::Clock;
use crate::os::rate::Limiter;
use crate::os::workers::Workers;
use crate::repository::{Configured, Generations, Named, Promise, root};
use crate::rules::hops::Hops;
use crate::store::Store;
use crate::telemetry::Telemetry;
use crate::upstream::Upstreams;

pub(crate) use ahead::store_file;
pub use download::{Download, HELD_BACK, NewDownload, Source};
pub use downloads::{Downloads, Local};
pub(crate) use held_back::{Flaw, HeldBack};
pub(crate) use mirrors::{own_fields, small};
pub use pace::Pace;
pub use reader::Reader;
pub(crate) use reader::could_not_be_kept;
pub(crate) use request::{Caching, Fetch, Fetched, Holder, NextRoot, SmallAnswer};
pub(crate) use shared::OtherContent;
pub(crate) use stored::{confirm_again, is_right, known};

use shared::UNSHARED_MAX;

/// Contents that are remembered as contradicted; whatever is forgotten is found out anew.
const CONTRADICTED_MAX: usize = 4096;

/// Threads for downloads that came whole with the head of their answer.
const LANDINGS_MAX: usize = 16;

/// The settings for answers.
#[derive(Debug, Clone)]
pub struct Options {
    /// In `Via` and `Cache-Status`.
    pub name: String,
    pub freshness: config::Freshness,
    /// The repositories' mirrors, from which a damaged object is replaced.
    pub repos: Arc<Configured>,
    /// The repositories' metadata.
    pub generations: Arc<Generations>,
    /// Bytes a second of all copies that are made for the site; `None` is no limit.
    pub copy_rate: Option<u64>,
}

impl Options {
    /// Returns the node's name for a URL, and what is known of it: by its repository's promise, if there is one.
    pub fn meant(&self, url: &Url, promise: Option<&Promise>) -> (Url, Wanted) {
        let Named { key, .. } = self.repos.resolve(url);
        let by_name = classify(&key).wanted();
        let wanted = if let Some(promise) = promise { by_name.promised(promise) } else { by_name };
        (key, wanted)
    }

    /// Returns the sources of a content: the configured ones, then other mirrors of the same repository.
    pub(crate) fn all_sources(&self, url: &Url, mut sources: Vec<Url>) -> Vec<Url> {
        for other in self.generations.mirrors(url) {
            if !sources.contains(&other) {
                sources.push(other);
            }
        }
        sources
    }

    /// The keys by one of which a root has to be signed, if it is one of a repository that has such.
    pub(crate) fn keyring(&self, root: &Url) -> Option<&Path> {
        let keyring = self.repos.keyring(root)?;
        root::place(root).is_some_and(|place| place.kind.lists_packages()).then_some(keyring)
    }
}

/// The parts of the node that a request needs. `Fetcher`, `Snapshots` and `Proxy` have them all.
pub struct Handles {
    pub options: Options,
    pub store: Store,
    pub upstreams: Upstreams,
    pub site: Site,
    pub telemetry: Arc<Telemetry>,
    pub clock: Clock,
    pub downloads: Downloads,
    pub(crate) hops: Hops,
    /// Versions that upstream has and that are not handed out yet.
    pub(crate) held_back: HeldBack,
    /// Contents that repositories promise, by their keys, while upstream had something else in their place when it was asked last. The promise
    /// may be out of date. Of each whether all sources have been asked.
    pub(crate) contradicted: Cache<KeyHash, bool>,
}

impl Handles {
    /// # Errors
    /// The node's name cannot stand in a header field.
    pub fn new(
        options: Options,
        store: Store,
        upstreams: Upstreams,
        site: Site,
        telemetry: Arc<Telemetry>,
        clock: Clock,
    ) -> Result<Self, Fault> {
        let hops = Hops::new(&options.name, &site.id().to_string())?;
        let (downloads, held_back) = (Downloads::default(), HeldBack::new());
        let contradicted = Cache::new(CONTRADICTED_MAX);
        Ok(Self { options, store, upstreams, site, telemetry, clock, downloads, hops, held_back, contradicted })
    }
}

/// See the module head. Cheap to clone.
#[derive(Clone)]
pub struct Fetcher(Arc<Inner>);

struct Inner {
    handles: Handles,
    /// Keys whose answers turned out not to be for all.
    unshared: Cache<KeyHash, ()>,
    /// Held while such an answer is taken into the store or out of it.
    shelf: tokio::sync::Mutex<()>,
    /// Take small files, which are complete in memory, to the disk.
    landings: Workers,
    copies: Arc<Limiter>,
}

impl Deref for Fetcher {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        &self.0.handles
    }
}

impl Fetcher {
    pub fn new(handles: Handles) -> Self {
        let copies = Arc::new(Limiter::new(handles.options.copy_rate));
        handles.store.set_aside(handles.options.generations.bytes());
        let (unshared, shelf, landings) = (Cache::new(UNSHARED_MAX), Default::default(), Workers::new(LANDINGS_MAX));
        Self(Arc::new(Inner { handles, unshared, shelf, landings, copies }))
    }
}
