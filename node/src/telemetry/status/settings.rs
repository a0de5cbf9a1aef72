//! Compares the settings with which a node is running with its files, and with those of the other servers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Problem, ProblemKind, Status};
use crate::config::keys::is_covered_by;
use crate::telemetry::text::quote_for_shell;

/// The state of a node's settings, without their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsStatus {
    /// A hash of the value of each site-wide key that does not have its default. It is `None` for a workstation and for
    /// a node of an earlier version, which are not compared.
    pub fingerprints: Option<BTreeMap<String, String>>,
    /// The keys and sections in which the node deliberately differs.
    pub own: Vec<String>,
    /// The keys that have changed in the files since the node started.
    pub awaiting_restart: BTreeSet<String>,
    /// Whether the node is declared to have no uplink.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_uplink: bool,
    /// Whether the files have become invalid since the node started.
    pub is_invalid: bool,
}

impl SettingsStatus {
    pub(super) fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a problem if the node with the name `node` is not running with the settings in its files.
    pub fn restart_problem(&self, node: &str) -> Option<Problem> {
        let problem = |summary, advice| Problem::new(ProblemKind::Restart, node, summary, advice);
        if self.is_invalid {
            let summary = format!("{node} could not restart, because its configuration has become invalid");
            return Some(problem(summary, "Run `sudo imirror config check` on that machine"));
        }
        let advice = "Restart that node, for example with `sudo systemctl restart imirror`";
        let keys = list_keys(&self.awaiting_restart)?;
        Some(problem(format!("{node} needs a restart"), advice).because(&format!("{keys} changed")))
    }
}

impl Status {
    /// Returns a note for each server that differs from the model. The model is the server that sets the most keys,
    /// because the usual mistake is a missing setting. All nodes choose the same model.
    pub(super) fn setting_differences(&self) -> Vec<Problem> {
        let peers =
            self.site.nodes.iter().filter_map(|it| Some((&it.name, &it.address, &it.report.as_ref()?.settings)));
        let nodes = peers.chain([(&self.node.name, &self.node.address, &self.settings)]);
        let mut servers: Vec<_> =
            nodes.filter_map(|(name, address, it)| Some((name, address, it.fingerprints.as_ref()?, &it.own))).collect();
        servers.sort_by_key(|(name, _, values, own)| {
            let shared_keys = values.keys().filter(|key| !is_covered_by(key, own)).count();
            (std::cmp::Reverse(shared_keys), own.len(), *name)
        });
        let Some(((model, address, model_values, model_own), others)) = servers.split_first() else {
            return Vec::new();
        };
        let notes = others.iter().filter_map(|(name, _, values, own)| {
            let keys = values.keys().chain(model_values.keys()).filter(|key| {
                values.get(*key) != model_values.get(*key) && !is_covered_by(key, own) && !is_covered_by(key, model_own)
            });
            let summary = format!("{name} differs from {model} in {}", list_keys(&keys.cloned().collect())?);
            let advice = format!(
                "To copy the settings of {model}, run `sudo imirror site copy-settings {}` on {name}. If the \
                 difference is deliberate, add the keys to `[site] own_settings` there",
                quote_for_shell(address)
            );
            Some(Problem::new(ProblemKind::Settings, name, summary, &advice))
        });
        notes.collect()
    }
}

fn list_keys(keys: &BTreeSet<String>) -> Option<String> {
    (!keys.is_empty()).then(|| Vec::from_iter(keys.iter().map(|key| format!("`{key}`"))).join(", "))
}
