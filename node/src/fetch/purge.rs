//! Removes content from all nodes of the site when an operator purges it or upstream has deleted it.
//!
//! A purge order carries its age, and content that upstream has revalidated since the order was given is kept. Content
//! that upstream has deleted is also kept while a repository's metadata still lists it. A node that is down receives
//! the order when it is up again. Until it has received the order, its peers refuse its copies of the purged content.

use std::time::Duration;

use imirror_protocol::message::{self, PurgeTarget};

use super::Fetcher;
use crate::cluster::site::PurgeOrder;
use crate::content::{KeyHash, Url};
use crate::fault::Fault;
use crate::store::Entry;

impl Fetcher {
    /// Executes a purge order from another node and returns the number of objects removed.
    pub async fn apply_purge(&self, order: &PurgeOrder) -> u64 {
        let forgotten = self.purge_locally(&order.target, order.age, order.cause).await;
        forgotten.unwrap_or_else(|fault| {
            tracing::error!(%fault, "a purge requested by another node could not be completed");
            0
        })
    }

    /// Purges content that upstream has deleted or changed from all nodes, including this one.
    pub(crate) async fn purge_in_site(&self, target: PurgeTarget) {
        let _ = self.purge_locally(&target, Duration::ZERO, message::PurgeCause::Gone).await;
        self.services().site.announce_removed_upstream(target);
    }

    /// Returns whether a peer's copy, last revalidated `age` ago, is covered by a later purge order.
    pub(super) fn is_peer_copy_purged(&self, url: &Url, name: KeyHash, theirs: &Url, age: Duration) -> bool {
        match self.services().site.purge_cause(&[name, url.key_hash()], theirs.as_str(), age) {
            Some(message::PurgeCause::Purged) => true,
            Some(message::PurgeCause::Gone) => !self.services().options.generations.is_listed_in_any_generation(url),
            None => false,
        }
    }

    /// Removes the matching local objects that were last revalidated at least `age` ago, and returns their number.
    ///
    /// # Errors
    /// Fails if the cache cannot be read or updated.
    pub(crate) async fn purge_locally(
        &self,
        target: &PurgeTarget,
        age: Duration,
        cause: message::PurgeCause,
    ) -> Result<u64, Fault> {
        let until = self.services().clock.now().earlier_by(age);
        let generations = self.services().options.generations.clone();
        let goes = move |entry: &Entry| {
            entry.confirmed_at() <= until
                && (cause == message::PurgeCause::Purged || !generations.is_listed_in_any_generation(&entry.url))
        };
        match target {
            PurgeTarget::Keys(keys) => {
                let mut keys: Vec<_> = keys.iter().map(|key| KeyHash(key.0)).collect();
                if cause == message::PurgeCause::Purged {
                    // An operator's purge applies to the content under all its URLs. In contrast, a file that one
                    // mirror has deleted may still exist on another.
                    keys = self.services().store.all_keys_of_same_objects(keys).await?.into_iter().collect();
                    // Running downloads of the content must not be cached either. Their readers can still finish.
                    keys.iter().for_each(|key| self.services().downloads.detach(key));
                }
                // Count the object once, however many keys it had.
                self.services().store.remove_where(keys, goes).await.map(|removed| removed.min(1))
            }
            PurgeTarget::Below(prefix) => {
                let Ok(prefix) = std::str::from_utf8(prefix) else { return Ok(0) };
                if cause == message::PurgeCause::Purged {
                    self.services().downloads.detach_by_url_prefix(prefix);
                }
                self.services().store.remove_by_url_prefix(prefix.to_owned(), goes).await
            }
        }
    }
}
