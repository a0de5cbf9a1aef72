//! Prefetches files at a throttled rate, and imports local files into the cache.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use super::{Fetch, Fetched, Fetcher, Pace};
use crate::content::{KeyHash, Url};
use crate::fault::Fault;
use crate::repository::Promise;
use crate::rules::packages;
use crate::store::{Entry, Plan, Store, blocking};

/// Size of the read buffer for an import, in bytes.
const IMPORT_PIECE: usize = 1024 * 1024;

impl Fetcher {
    /// Returns whether any node in the site has the content that a repository lists at `url`.
    pub async fn is_in_site(&self, url: &Url, promise: Option<&Promise>) -> bool {
        let (key, wanted) = self.handles().options.meant(url, promise);
        self.handles().find(&key, &wanted).await.is_some()
            || self.handles().site.copies_elsewhere(&wanted.key(&key)) > 0
    }

    /// Prefetches the content that a repository lists at `url` into this node's cache.
    ///
    /// # Errors
    /// Fails if no source has the content, if it does not match the expected checksum, or if it cannot be cached.
    pub async fn bring(&self, url: &Url, promise: Option<&Promise>, pace: &Arc<Pace>) -> Result<(), Fault> {
        let (_, wanted) = self.handles().options.meant(url, promise);
        let fetch = Fetch::ahead(self.handles().options.repos.resolve(url), wanted, Duration::ZERO, pace);
        match self.fetch(fetch).await.0 {
            Fetched::Download(download) => {
                download.stored().await.map(|_| ()).ok_or_else(|| Fault::internal("the download was interrupted"))
            }
            Fetched::Failed(fault) | Fetched::Stale(fault) => Err(fault),
            Fetched::Small(answer) => Err(Fault::status(url.authority(), answer.status, &answer.fields)),
            Fetched::Unshared(..) => Err(Fault::internal("the upstream response cannot be stored in a shared cache")),
            Fetched::NextRoot(_) => {
                Err(Fault::internal("top-level metadata cannot be fetched separately from the files that it lists"))
            }
            Fetched::Confirmed | Fetched::Completed | Fetched::Older | Fetched::Replaced(_) => Ok(()),
        }
    }

    /// Imports a local file into the cache under its repository URL. The file is read on a blocking thread.
    ///
    /// # Errors
    /// Fails if the file does not match `promise`, or cannot be read or cached.
    pub async fn import(&self, url: &Url, promise: &Promise, file: impl Read + Send + 'static) -> Result<(), Fault> {
        let (key, wanted) = self.handles().options.meant(url, Some(promise));
        // Use a temporary key, because a download of the same content may be in progress.
        let own_key = KeyHash::of(format!("import {key}").as_bytes());
        let head = packages::stored_head(&http::HeaderMap::new(), self.handles().clock.now());
        let plan = Plan::new(key.clone(), own_key, wanted.class, head, promise.size);
        let plan = Plan { digest: Some(promise.digest.clone()), ..plan };
        let entry = store_file(&self.handles().store, plan, file).await?;
        let linked = self.handles().store.link(&entry, key.key_hash(), key).await;
        let _ = self.handles().store.remove(entry.key).await;
        let linked =
            linked.ok_or_else(|| Fault::internal("the imported file was removed from the cache during the import"))?;
        self.handles().store.pair(&linked).await;
        Ok(())
    }
}

/// Copies `file` into the cache as described by `plan`.
///
/// # Errors
/// Fails if the content does not match the plan's length or digest, or cannot be read or cached.
pub(crate) async fn store_file(
    store: &Store,
    plan: Plan,
    mut file: impl Read + Send + 'static,
) -> Result<Arc<Entry>, Fault> {
    let store = store.clone();
    blocking("import", move || {
        let growing = store.begin(plan)?;
        let stored = (|| {
            let mut piece = vec![0; IMPORT_PIECE];
            let mut at = 0;
            loop {
                let read = file.read(&mut piece).map_err(|error| Fault::disk("the file", &error))?;
                if read == 0 || at >= growing.plan().total.unwrap_or(u64::MAX) {
                    break;
                }
                growing.write_at(at, &piece[..read])?;
                at += read as u64;
            }
            growing.hash_available()?;
            growing.seal(at)?;
            growing.publish()
        })();
        stored.inspect_err(|_| growing.discard())
    })
    .await
}
