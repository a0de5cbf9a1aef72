//! Keeps the detached signatures of the prepared metadata and packages. Clients refuse both without them.

use super::{Preparer, Round};
use crate::content::{KeyHash, Url};
use crate::family::{signature_of_package, signed_package};
use crate::fault::{Cause, Fault};
use crate::repository::signature::MetadataSignature;

/// Object stores respond with 403 for a file that does not exist.
fn is_absent(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::Status { status: 403 | 404 | 410, .. })
}

impl Preparer {
    pub(super) async fn keep_metadata_signature(&self, top_level: &Url, round: &mut Round) {
        let Some(MetadataSignature::Detached(url)) = MetadataSignature::for_metadata_url(top_level) else { return };
        let Some(version) = self.node.generations.current_metadata_hash(top_level) else { return };
        let version = KeyHash::of(&version[..]);
        self.protect(round, url.key_hash());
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
        if !(is_absent(&fault) || is_offline) || inner.peers.is_cached_on_any_node(&url, None).await {
            round.missing.push(format!("{url}: {fault}"));
        } else if !is_offline {
            self.absent_signatures.lock().insert(version);
        }
    }

    pub(super) async fn keep_package_signature(&self, package: &Url, round: &mut Round) {
        let Some(url) = signature_of_package(package).filter(|url| signed_package(url).is_some()) else { return };
        let key = self.key_of(&url, None);
        self.protect(round, key);
        if self.absent_signatures.lock().contains(&key) {
            return;
        }

        let inner = &self.prefetcher.0;
        if !self.is_cached_here(&url, None).await {
            let result = inner.file_prefetcher.prefetch(&url, None, &inner.throttle).await;
            if result.as_ref().is_err_and(is_absent) {
                self.absent_signatures.lock().insert(key);
                return;
            }
            let reason = self.explain_absence(&url, None, result.map(drop)).await;
            round.missing.extend(reason.map(|reason| format!("{url}: {reason}")));
        }

        // The substitute also serves the clients of other mirrors, and those of a later database.
        let substitutes = &inner.snapshots.substitutes;
        if let Some(substitute) = substitutes.substitute_url(&url, None) {
            self.protect(round, substitute.key_hash());
            substitutes.keep_signature_as_substitute(&url, None);
        }
    }
}
