//! Explains how a request would be served, and purges content. A purge removes all keys of the content on all nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::Key;
use imirror_protocol::message::{self, BELOW_MAX, What};
use imirror_protocol::wire::{Few, FewBytes};

use super::{DerivedEntry, Proxy};
use crate::config;
use crate::content::{Digest, Url};
use crate::family::{Wanted, classify};
use crate::fault::Fault;
use crate::repository::Configured;
use crate::rules::Reuse;
use crate::rules::packages::Demand;
use crate::store::Entry;
use crate::telemetry::status::Purged;

impl Proxy {
    /// Returns the expected content for `key`, its cached entry, and a description of how a request would be served.
    pub async fn explain(&self, key: &Url) -> (Wanted, Option<Arc<Entry>>, &'static str) {
        let named = classify(key);
        let mut wanted = named.wanted();
        let is_shared = !wanted.class.is_ours() && self.handles().options.freshness.other == config::Other::Rfc9111;
        let (entry, reuse) = match is_shared {
            true => self.reuse(key).await,
            false => {
                wanted = self.snapshots.wanted(key, &named, None).await;
                let entry = self.handles().find(key, &wanted).await;
                let reuse = self.handles().decide(&wanted, entry.as_ref(), Demand::default());
                (entry, reuse)
            }
        };
        let would = match reuse {
            _ if !is_shared && !wanted.class.is_ours() => "forward it to upstream without caching it",
            Reuse::Serve => "serve it from the cache without contacting upstream",
            Reuse::ServeAndValidate => "serve it from the cache and then revalidate it with upstream",
            Reuse::Validate => "revalidate it with upstream, then serve it from the cache",
            _ if is_shared => "fetch it from upstream and cache it if HTTP caching rules allow",
            Reuse::Fetch | Reuse::NotCached => "fetch it from upstream and cache it",
        };
        (wanted, entry, would)
    }

    /// Returns whether `key` could be served without upstream: from the cache, a running download or a peer. Peers are
    /// looked up in the catalogue without being contacted, which is wrong about once in a few thousand lookups.
    pub async fn has(&self, key: &Url) -> bool {
        let classified = classify(key);
        if !classified.class.is_ours() {
            return matches!(self.reuse(key).await.1, Reuse::Serve | Reuse::ServeAndValidate);
        }
        let wanted = self.snapshots.wanted(key, &classified, None).await;
        if let Some(entry) = self.handles().find(key, &wanted).await
            && self.snapshots.is_trusted(key, &entry).await
        {
            return true;
        }
        let keys = [wanted.key(key), key.key_hash()];
        let may_come_from_peers = self.handles().options.keyring(key).is_none();
        keys.iter().any(|key| self.handles().downloads.has(key))
            || may_come_from_peers && keys.iter().any(|key| !self.handles().site.plan(key).sources.is_empty())
    }

    /// Purges a URL on all nodes that are up. With `below`, purges all URLs that start with it.
    ///
    /// # Errors
    /// Fails if the URL is invalid or too long, or if the cache cannot be updated.
    pub async fn purge(&self, url: &str, below: bool) -> Result<Purged, Fault> {
        let what = if below {
            all_below(&self.handles().options.repos, url)?
        } else {
            self.names_of(&Url::parse(url).map_err(|e| Fault::bad_request(e.to_string()))?).await?
        };
        let here = self.fetcher.forget_here(&what, Duration::ZERO, message::Cause::Purged).await?;
        let others = self.handles().site.forget(what, message::Cause::Purged).await;
        let unanswered = others.silent.iter().map(|node| self.handles().site.name_of(*node)).collect();
        let nodes = u64::from(here > 0) + u64::from(others.nodes);
        Ok(Purged { forgotten: here + others.objects, here, nodes, unanswered })
    }

    /// Returns the keys of a URL, of the entries derived from it, and of its content as far as the cache or the
    /// repository's metadata identifies that.
    pub(super) async fn names_of(&self, url: &Url) -> Result<What, Fault> {
        let derived = DerivedEntry::all_for(url).iter().filter_map(|entry| entry.name(url).ok());
        let mut keys: BTreeSet<_> = derived.map(|name| name.key_hash()).collect();
        let url = self.handles().options.repos.resolve(url).key;
        let promised = self.snapshots.wanted(&url, &classify(&url), None).await;
        keys.extend([url.key_hash(), promised.key(&url)]);
        keys.extend(self.snapshots.signature_name(&url));
        if let Some(entry) = self.handles().store.lookup(url.key_hash()).await? {
            keys.extend(entry.digest.as_ref().and_then(Digest::content_key));
        }
        Ok(What::Keys(Few::of(keys.into_iter().map(|key| Key(key.0)))))
    }
}

/// Builds a purge by prefix. The URL of any mirror of a configured repository is mapped to that repository's cache
/// keys.
fn all_below(repos: &Configured, url: &str) -> Result<What, Fault> {
    let bad = |why: &str| Fault::bad_request(format!("{url}: {why}"));
    let folder = Url::parse(&format!("{}/", url.trim_end_matches('/'))).map_err(|e| bad(&e.to_string()))?;
    let named = repos.resolve(&folder);
    let is_configured = named.sources[0] != named.key;
    // A bare host name keeps its trailing slash, so that it does not match longer host names.
    let prefix = if is_configured || folder.path() == "/" { named.key.to_string() } else { url.to_owned() };
    let what = What::Below(FewBytes::of(prefix.as_bytes()));
    if prefix.len() > BELOW_MAX || !what.is_sensible() {
        return Err(bad("specify a host and a directory, such as http://example.org/fedora, in at most 2048 bytes"));
    }
    Ok(what)
}
