//! Keeps the detached signatures of the prepared metadata and packages. Clients refuse both without them.

use imirror_base::fault::Cause;
use imirror_content::family::signature_of_package;
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::{KeyHash, Url};

use super::{Preparer, Round};

impl Preparer {
    pub(super) async fn keep_metadata_signature(&self, top_level: &Url, round: &mut Round) {
        let Some(MetadataSignature::Detached(url)) = MetadataSignature::for_metadata_url(top_level) else { return };
        let Some(version) = self.node.generations.current_metadata_hash(top_level) else { return };
        let version = KeyHash::of(&version[..]);
        if self.absent_signatures.lock().contains(&version) {
            return;
        }

        let inner = &self.prefetcher.0;
        let (_, expected) = inner.planner.cache_url_and_expected_content(&url, None);
        let fetch = inner.planner.new_prefetch(
            self.node.repos.resolve(&url),
            expected,
            std::time::Duration::ZERO,
            &inner.throttle,
        );
        let Err(fault) = Box::pin(inner.snapshots.signatures.cache_signature(top_level, fetch)).await else { return };
        // Many repositories are unsigned, and an offline site cannot confirm that.
        let is_offline = matches!(fault.cause, Cause::Offline { .. });
        if !(fault.is_absence_of_file() || is_offline) || inner.peers.is_cached_on_any_node(&url, None).await {
            round.missing.push(format!("{url}: {fault}"));
        } else if !is_offline {
            self.absent_signatures.lock().insert(version);
        }
    }

    pub(super) async fn keep_package_signature(&self, package: &Url, round: &mut Round) {
        let substitutes = &self.prefetcher.0.snapshots.substitutes;
        let Some(url) = signature_of_package(package) else { return };
        // The substitute belongs to the package's digest, so it serves the clients of every mirror and database.
        let Some(substitute) = substitutes.substitute_url(&url, None) else { return };
        let key = substitute.key_hash();
        self.protect(round, key);
        if self.absent_signatures.lock().contains(&key) {
            return;
        }
        match Box::pin(substitutes.download_substitute(&url, substitute)).await {
            Ok(()) => {}
            Err(fault) if fault.is_absence_of_file() => drop(self.absent_signatures.lock().insert(key)),
            Err(fault) => round.missing.push(format!("{url}: {fault}")),
        }
    }
}
