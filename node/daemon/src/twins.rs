//! Gives this node a new identity when it meets a twin, which is another node with the same private key. Twins result
//! from cloning a machine, and cannot work together because each takes the other for itself.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use imirror_base::os::tasks;
use imirror_cluster::identity::Identity;
use imirror_telemetry::status::{TwinEncounter, TwinOutcome};
use tokio::sync::watch;

use super::Components;

/// The minimum interval between two changes of identity. A faulty peer can make a node appear to have a twin, and must
/// not be able to keep the node from working.
const IDENTITY_CHANGE_INTERVAL_MIN: Duration = Duration::from_secs(600);

/// Handles each encounter that `twins` reports, for as long as the node runs.
pub(super) async fn resolve_duplicate_identities(components: Arc<Components>, mut twins: watch::Receiver<bool>) {
    while twins.changed().await.is_ok() {
        let needs_new_key = *twins.borrow_and_update();
        let outcome = if needs_new_key {
            components
                .take_new_identity()
                .await
                .map_or_else(|error| TwinOutcome::Failed(format!("{error:#}")), |()| TwinOutcome::TookNewIdentity)
        } else {
            TwinOutcome::KeptIdentity
        };
        let encounter = TwinEncounter { at: components.clock.now(), outcome };
        tracing::warn!("{}", encounter.describe());
        let has_new_identity = encounter.outcome == TwinOutcome::TookNewIdentity;
        components.statistics.record_twin_encounter(encounter);
        if has_new_identity {
            twins.mark_unchanged();
            tokio::time::sleep(IDENTITY_CHANGE_INTERVAL_MIN).await;
        }
    }
}

impl Components {
    async fn take_new_identity(&self) -> anyhow::Result<()> {
        let token = self.config.site.token.clone().context("this node has no site token")?;
        let dir = self.config.state_dir.clone();
        let identity =
            tasks::run_blocking("replace the node's key", move || Identity::generate(&dir, &token)).await??;
        self.site.adopt_identity(&identity)
    }
}
