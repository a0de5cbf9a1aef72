//! Resolves paths that can be understood only with the client's metadata.
//!
//! A path outside a configured repository ([`places_above`]) is resolved relative to the repository that the client
//! uses. Clients also download packages from mirrors that they fetched no metadata from. The path then identifies the
//! package, and its length and date, or its digest, confirm the match.

use std::time::Duration;

use http::Method;

use super::{Asked, Caller, Proxy, Reply};
use crate::content::{Digest, Url};
use crate::family::{Class, Wanted, Which};
use crate::os::tasks;
use crate::repository::Named;
use crate::rules::quirks::places_above;
use crate::telemetry::Outcome;

/// Timeout for checking whether a mirror has the same package. After it, the package is downloaded.
const PATIENCE: Duration = Duration::from_secs(2);

/// Joins a repository's URL and a path outside it, so that the key matches that of a client that does not normalise
/// paths.
const ABOVE: &str = "/..";

impl Proxy {
    /// Returns the cache key and upstream URLs for a path outside the configured repository that the client uses.
    /// `path` must start with a slash.
    pub fn above_repository(&self, client: Caller, path: &str) -> Option<Named> {
        let repos = &self.handles().options.repos;
        let name = self.snapshots.repository_of(client)?;
        let mirrors = repos.mirrors(&name);
        let key = repos.named(&name, &format!("{ABOVE}{path}")).ok()?.key;
        let sources: Vec<Url> = mirrors.iter().flat_map(|mirror| places_above(mirror, path)).collect();
        (!sources.is_empty()).then_some(Named { key, sources })
    }

    /// Returns the content that the client's metadata lists for a package from an unknown mirror, if that is
    /// unambiguous.
    pub(super) fn meant_by_path(&self, asked: &Asked, wanted: &Wanted) -> Option<Wanted> {
        let is_unknown = wanted.class == Class::Package && wanted.which == Which::Unchanging;
        let client = asked.client.filter(|_| is_unknown && asked.method == Method::GET)?;
        let mut promises = self.snapshots.promised_by_path(&asked.key, client).into_iter();
        let promise = promises.next()?;
        let is_clear = promises.all(|other| other.digest == promise.digest);
        is_clear.then(|| wanted.clone().promised(&promise))
    }

    /// Serves the cached package `meant` if the requested mirror has the same file.
    pub(super) async fn serve_same(&self, asked: &Asked, wanted: &Wanted, meant: &Wanted) -> Option<Reply> {
        let entry = self.handles().find(&asked.key, meant).await?;
        let fetch = asked.to_fetch(wanted);
        let is_same = tokio::time::timeout(PATIENCE, self.fetcher.has_same(&fetch, &entry)).await;
        if !is_same.unwrap_or_default() {
            return None;
        }
        let blob = self.handles().store.open_blob(&entry).await.ok()?;
        Some(self.stored_reply(asked, entry, blob, Outcome::RefreshUnmodified))
    }

    /// Computes the digest of a package in the background once it is downloaded, so that it can also be found by
    /// digest.
    pub(super) fn name_by_content(&self, url: &Url, meant: &Wanted) {
        let Some(algorithm) = meant.digest().map(Digest::algorithm) else { return };
        let (proxy, key) = (self.clone(), url.key_hash());
        tasks::spawn("name by content", async move {
            if let Some(download) = proxy.handles().downloads.join(&key) {
                download.completed().await;
            }
            if let Ok(Some(entry)) = proxy.handles().store.lookup(key).await {
                let _ = proxy.handles().store.with_digest(&entry, algorithm).await;
            }
        });
    }
}
