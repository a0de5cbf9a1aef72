//! Removes content from all nodes of the site when an operator purges it or upstream has deleted it.
//!
//! A purge order carries its age, and content that upstream has revalidated since the order was given is kept. Content
//! that upstream has deleted is also kept while a repository's metadata still lists it. A node that is down receives
//! the order when it returns, and until then its peers refuse its copies of the purged content.

use std::time::Duration;

use imirror_protocol::message::{self, What};

use super::Fetcher;
use crate::cluster::site::Order;
use crate::content::{KeyHash, Url};
use crate::fault::Fault;
use crate::store::Entry;

impl Fetcher {
    /// Executes a purge order from another node and returns the number of objects removed.
    pub async fn obey(&self, order: &Order) -> u64 {
        let forgotten = self.forget_here(&order.what, order.age, order.cause).await;
        forgotten.unwrap_or_else(|fault| {
            tracing::error!(%fault, "a purge requested by another node failed");
            0
        })
    }

    /// Purges content that upstream has deleted or changed from all nodes, including this one.
    pub(crate) async fn forget_in_site(&self, what: What) {
        let _ = self.forget_here(&what, Duration::ZERO, message::Cause::Gone).await;
        self.handles().site.tell_gone(what);
    }

    /// Returns whether a peer's copy, last revalidated `age` ago, is covered by a later purge order.
    pub(super) fn is_forgotten(&self, url: &Url, name: KeyHash, theirs: &Url, age: Duration) -> bool {
        match self.handles().site.is_forgotten(&[name, url.key_hash()], theirs.as_str(), age) {
            Some(message::Cause::Purged) => true,
            Some(message::Cause::Gone) => !self.handles().options.generations.is_named(url),
            None => false,
        }
    }

    /// Removes the matching local objects that were last revalidated at least `age` ago, and returns their number.
    ///
    /// # Errors
    /// Fails if the cache cannot be read or updated.
    pub(crate) async fn forget_here(&self, what: &What, age: Duration, cause: message::Cause) -> Result<u64, Fault> {
        let until = self.handles().clock.now().before(age);
        let generations = self.handles().options.generations.clone();
        let goes = move |entry: &Entry| {
            entry.confirmed_at() <= until && (cause == message::Cause::Purged || !generations.is_named(&entry.url))
        };
        match what {
            What::Keys(keys) => {
                let mut keys: Vec<_> = keys.iter().map(|key| KeyHash(key.0)).collect();
                if cause == message::Cause::Purged {
                    // An operator's purge applies to the content under all its URLs. In contrast, a file that one
                    // mirror has deleted may still exist on another.
                    keys = self.handles().store.with_other_names(keys).await?.into_iter().collect();
                    // Running downloads of the content must not be cached either. Their readers can still finish.
                    keys.iter().for_each(|key| self.handles().downloads.disown(key));
                }
                // Count the object once, however many keys it had.
                self.handles().store.remove_where(keys, goes).await.map(|removed| removed.min(1))
            }
            What::Below(prefix) => {
                let Ok(prefix) = std::str::from_utf8(prefix) else { return Ok(0) };
                if cause == message::Cause::Purged {
                    self.handles().downloads.disown_below(prefix);
                }
                self.handles().store.remove_prefix(prefix.to_owned(), goes).await
            }
        }
    }
}
