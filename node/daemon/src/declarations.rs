//! Saves the site's declarations, applies them to this node, and exchanges them with the other servers.

use std::path::Path;
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_cluster::declarations::{Declaration, Declarations};
use imirror_cluster::queries::PeerQuery;
use imirror_protocol::MemberStatus;
use imirror_telemetry::status::{DeclarationResult, DeclaredOutage};
use serde::{Deserialize, Serialize};

use super::Components;
use crate::statistics::member_name;

const FILE_NAME: &str = "declarations";

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct SavedDeclarations {
    site: String,
    #[serde(flatten)]
    declarations: Declarations,
}

fn read_saved(path: &Path) -> Option<SavedDeclarations> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

impl Components {
    /// Call this before anything can contact upstream.
    pub(super) async fn restore_declarations(&self) {
        let path = self.config.state_dir.join(FILE_NAME);
        let saved = tasks::run_blocking("load the site's declarations", move || read_saved(&path)).await.ok().flatten();
        if let Some(mut saved) = saved {
            // A new token looks like a move to another site, which must not go offline. The packages keep their protection.
            if saved.site != self.site.site_id().to_string() {
                saved.declarations.offline = Declaration::default();
            }
            self.apply_declarations(&saved.declarations);
            *self.declarations.lock().await = saved.declarations;
        }
    }

    /// Applies and saves a change, and returns the result.
    ///
    /// # Errors
    /// Fails if the change cannot be saved. It then lasts until the node stops.
    pub(super) async fn update_declarations(
        &self,
        change: impl FnOnce(&mut Declarations),
    ) -> Result<Declarations, Fault> {
        let mut current = self.declarations.lock().await;
        let previous = current.clone();
        change(&mut current);
        if *current == previous {
            return Ok(previous);
        }
        self.apply_declarations(&current);

        let path = self.config.state_dir.join(FILE_NAME);
        let saved = SavedDeclarations { site: self.site.site_id().to_string(), declarations: current.clone() };
        let write = move || replace_file(&path, &serde_json::to_vec(&saved)?, FileMode::Default, Durability::Synced);
        if let Ok(Err(error)) = tasks::run_blocking("save the site's declarations", write).await {
            tracing::warn!(%error, "cannot save `{FILE_NAME}` in the state directory");
            return Err(Fault::internal(format!(
                "the command has taken effect, but a restart may undo it, because `{FILE_NAME}` cannot be saved in the \
                 state directory: {error}. Make that directory writable, and repeat the command"
            )));
        }
        Ok(current.clone())
    }

    fn apply_declarations(&self, declarations: &Declarations) {
        self.upstream.host_health.set_declared_outage(declarations.offline);
        self.preparer.set_packages(&declarations.packages);
    }

    /// Returns the names of those `servers` that have not confirmed this node's declarations.
    pub(super) async fn exchange_declarations(&self, servers: &[MemberStatus], timeout: Duration) -> Vec<String> {
        let query = PeerQuery::Declarations(self.declarations.lock().await.clone());
        let responses = self.site.query_peers::<Declarations>(servers, &query, timeout).await;
        // A failure has been logged, and the other servers still have the declarations.
        let _ = self.update_declarations(|own| responses.iter().for_each(|(_, theirs)| own.merge(theirs))).await;
        let has_responded = |server: &&MemberStatus| responses.iter().any(|(node, _)| *node == server.node);
        servers.iter().filter(|server| !has_responded(server)).map(member_name).collect()
    }

    /// Makes an administrator's change on all servers.
    pub(super) async fn declare(&self, change: impl FnOnce(&mut Declarations)) -> Result<DeclarationResult, Fault> {
        let mut servers = self.site.status().members;
        servers.retain(|member| !member.is_workstation && !self.config.is_workstation());
        // The change must override the declarations that this server has missed.
        self.exchange_declarations(&servers, EXCHANGE_TIMEOUT).await;
        let saved = self.update_declarations(change).await;
        let mut unconfirmed = self.exchange_declarations(&servers, EXCHANGE_TIMEOUT).await;
        if !self.config.is_workstation() {
            unconfirmed.extend(self.statistics.names_of_down_nodes());
        }
        unconfirmed.sort();
        unconfirmed.dedup();
        saved?;
        Ok(DeclarationResult { offline: self.declared_outage(), unconfirmed })
    }

    pub(super) fn declared_outage(&self) -> Option<DeclaredOutage> {
        self.upstream.host_health.end_of_declared_outage().map(|until| DeclaredOutage { until })
    }
}
