//! Compares the settings with which a node is running with its files, and with those of the other servers.

use std::collections::{BTreeMap, BTreeSet};

use imirror_base::config::keys::is_covered_by;
use imirror_base::config::{CopyRecord, SiteSettings};
use serde::{Deserialize, Serialize};

use super::{Problem, ProblemKind, Status};
use crate::text::quote_for_shell;

/// The keys and sections that restrict clients. If servers differ in them, one serves what another forbids.
const RESTRICTIONS: [&str; 3] = ["clients", "upstream.hosts", "upstream.through_peers"];

/// The state of a node's settings, without their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsStatus {
    /// A hash of the value of each site-wide key that does not have its default. It is `None` for a workstation and for
    /// a node of an earlier version, which are not compared.
    pub fingerprints: Option<BTreeMap<String, String>>,
    /// The keys and sections in which the node deliberately differs.
    pub own: Vec<String>,
    /// The site-wide keys that are set on the node's machine, where a copy would not change them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub local: BTreeSet<String>,
    /// The names of the server's logins. It is `None` for a workstation and for a node of an earlier version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logins: Option<BTreeSet<String>>,
    /// The origin of the server's copied settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyRecord>,
    /// The keys that have changed in the files since the node started.
    pub awaiting_restart: BTreeSet<String>,
    /// Whether the node is declared to have no uplink.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_uplink: bool,
    /// Whether the files have become invalid since the node started.
    pub is_invalid: bool,
    /// Whether the node runs as a service that systemd will not start at boot.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_service_disabled: bool,
    /// Why the server serves no clients, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal_of_all_clients: Option<String>,
    /// The path of the access log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_log: Option<String>,
}

impl SettingsStatus {
    pub(super) fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a problem if the node with the name `node` is not running with the settings in its files.
    pub fn restart_problem(&self, node: &str) -> Option<Problem> {
        let problem = |summary, advice| Problem::new(ProblemKind::Restart, node, summary, advice);
        if self.is_invalid {
            let summary = format!("{node} will fail at its next restart, because its configuration has become invalid");
            return Some(problem(summary, "Run `sudo imirror config check` on that machine"));
        }
        let advice = "Restart that node, for example with `sudo systemctl restart imirror`";
        let keys = list_keys(&self.awaiting_restart)?;
        Some(problem(format!("{node} needs a restart"), advice).because(&format!("{keys} changed")))
    }

    pub(super) fn service_problem(&self, node: &str) -> Option<Problem> {
        if !self.is_service_disabled {
            return None;
        }
        let summary = format!("the imirror service is disabled on {node}");
        let hint = "Run `sudo systemctl enable imirror` there";
        let problem = Problem::new(ProblemKind::Disabled, node, summary, hint);
        Some(problem.with_effect("The node works now, but will not start after a reboot").with_hint(hint))
    }

    fn has_own_login_setting(&self, login: &str) -> bool {
        is_covered_by(&format!("logins.{login}"), &self.own)
    }

    /// Returns a problem if the server with the name `node` lacks a `login` that the server `owner` has.
    fn missing_login_problem(&self, node: &str, login: &str, owner: &str) -> Option<Problem> {
        if self.logins.as_ref()?.contains(login) || self.has_own_login_setting(login) {
            return None;
        }
        let summary = format!("{node} lacks the login {login}, which {owner} has");
        let exception = format!("add `logins.{login}` to `[site] own_settings`");
        let problem = if self.has_no_uplink {
            let advice = format!("A server without an uplink cannot have a login. To accept that, {exception}");
            Problem::new(ProblemKind::Settings, node, summary, &advice)
        } else {
            let advice = format!(
                "Run `sudo imirror login add {}` on {node}, with the same input and options as on {owner}. If the \
                 difference is deliberate, {exception}",
                quote_for_shell(login)
            );
            Problem::new(ProblemKind::Login, node, summary, &advice).with_hint("Run `sudo imirror login add` there")
        };
        Some(problem.with_effect("Its clients download those files from the vendor"))
    }

    pub(super) fn has_parent_proxy(&self) -> bool {
        self.fingerprints.as_ref().is_some_and(|keys| keys.contains_key("upstream.proxy"))
    }

    /// Returns a problem if the server with the name `node` has joined without receiving the site's settings.
    pub(super) fn copy_problem(&self, node: &str) -> Option<Problem> {
        if let Some(reason) = &self.refusal_of_all_clients {
            return Some(Problem::new(ProblemKind::Rules, node, format!("{node} serves no clients"), reason));
        }
        let source = &self.copy.as_ref().filter(|copy| copy.has_failed())?.address;
        let advice = format!(
            "It may serve what the site forbids. Repeat the join on {node}, or run `sudo imirror site copy-settings \
             {}` there",
            quote_for_shell(source)
        );
        let summary = format!("{node} has not copied the site's settings");
        Some(Problem::new(ProblemKind::Rules, node, summary, &advice))
    }
}

/// A server whose settings can be compared.
struct Server<'a> {
    name: &'a str,
    address: &'a str,
    values: &'a BTreeMap<String, String>,
    settings: &'a SettingsStatus,
}

impl Server<'_> {
    fn has_copied_from(&self, other: &Self) -> bool {
        self.settings.copy.as_ref().is_some_and(|copy| copy.name == other.name || copy.address == other.address)
    }

    fn difference_from(&self, model: &Self) -> Option<Problem> {
        let is_compared =
            |key: &str| !is_covered_by(key, &self.settings.own) && !is_covered_by(key, &model.settings.own);
        let keys = self.values.keys().chain(model.values.keys());
        let keys: BTreeSet<String> =
            keys.filter(|key| self.values.get(*key) != model.values.get(*key) && is_compared(key)).cloned().collect();
        let summary = format!("{} differs from {} in {}", self.name, model.name, list_keys(&keys)?);
        let restrictions = RESTRICTIONS.map(String::from);
        let is_restriction = keys.iter().any(|key| is_covered_by(key, &restrictions));
        let kind = if is_restriction { ProblemKind::Rules } else { ProblemKind::Settings };
        let advice =
            self.advise(model, keys) + "If the difference is deliberate, add the keys to `[site] own_settings`";
        Some(Problem::new(kind, self.name, summary, &advice))
    }

    /// Names a direction only if this server has nothing but an outdated copy of the model's values. In any other case,
    /// either server can have the administrator's latest change.
    fn advise(&self, model: &Self, keys: BTreeSet<String>) -> String {
        let withheld = SiteSettings::fingerprint(None);
        let is_withheld = |key: &String| [self, model].iter().any(|it| it.values.get(key) == Some(&withheld));
        let (manual, copyable): (BTreeSet<_>, BTreeSet<_>) = keys.into_iter().partition(is_withheld);
        let is_outdated_copy =
            self.has_copied_from(model) && !model.has_copied_from(self) && copyable.is_disjoint(&self.settings.local);
        let copying = match (copyable.is_empty(), is_outdated_copy) {
            (true, _) => String::new(),
            (false, true) => format!(
                "To copy the settings of {}, run `sudo imirror site copy-settings {}` on {}. ",
                model.name,
                quote_for_shell(model.address),
                self.name
            ),
            (false, false) => "Decide which server is right. Edit the other one's files, or run `sudo imirror site \
                               copy-settings ADDRESS` there. "
                .into(),
        };
        let manual = list_keys(&manual)
            .map(|keys| format!("Set {keys} manually, because a secret or a loopback address is never copied. "));
        copying + &manual.unwrap_or_default()
    }
}

impl Status {
    /// Returns a problem for each server that differs from the model. The model is a server that has copied nothing,
    /// and among those the one that sets the most keys. All nodes choose the same model.
    pub(super) fn setting_differences(&self) -> Vec<Problem> {
        let peers =
            self.site.nodes.iter().filter_map(|it| Some((&it.name, &it.address, &it.report.as_ref()?.settings)));
        let nodes = peers.chain([(&self.node.name, &self.node.address, &self.settings)]);
        let mut servers: Vec<_> = nodes
            .filter_map(|(name, address, settings)| {
                Some(Server { name, address, values: settings.fingerprints.as_ref()?, settings })
            })
            .collect();
        servers.sort_by_key(|Server { name, values, settings, .. }| {
            let shared_keys = values.keys().filter(|key| !is_covered_by(key, &settings.own)).count();
            (settings.copy.is_some(), std::cmp::Reverse(shared_keys), settings.own.len(), *name)
        });
        let Some((model, others)) = servers.split_first() else { return Vec::new() };
        others.iter().filter_map(|server| server.difference_from(model)).collect()
    }

    /// Returns a problem for each login that a server lacks, although another server of its zone has it. The clients of
    /// a zone spread over all its servers.
    pub(super) fn missing_logins(&self) -> Vec<Problem> {
        let peers = self.site.nodes.iter();
        let peers = peers.filter_map(|it| Some((&*it.name, &*it.details.zone, &it.report.as_ref()?.settings)));
        let mut servers: Vec<_> = peers.chain([(&*self.node.name, self.site.own_zone(), &self.settings)]).collect();
        servers.sort_by_key(|(name, ..)| *name);

        let mut owners = BTreeMap::new();
        for (name, zone, settings) in &servers {
            for login in settings.logins.iter().flatten().filter(|login| !settings.has_own_login_setting(login)) {
                owners.entry((*zone, login)).or_insert(*name);
            }
        }

        let mut problems = Vec::new();
        for ((zone, login), owner) in owners {
            let of_zone = servers.iter().filter(|(_, own_zone, _)| *own_zone == zone);
            problems
                .extend(of_zone.filter_map(|(name, _, settings)| settings.missing_login_problem(name, login, owner)));
        }
        problems
    }
}

fn list_keys(keys: &BTreeSet<String>) -> Option<String> {
    (!keys.is_empty()).then(|| Vec::from_iter(keys.iter().map(|key| format!("`{key}`"))).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::PeerStatusReport;

    /// Returns the problem of a site in which lab2 has copied from lab1. `None` is a withheld value.
    fn difference(key: &str, values: [Option<Option<&str>>; 2], is_set_on_lab2: bool) -> Problem {
        let [first, second] = values.map(|value| SettingsStatus {
            fingerprints: Some(value.map(|it| (key.into(), SiteSettings::fingerprint(it))).into_iter().collect()),
            ..SettingsStatus::default()
        });
        let copy = Some(CopyRecord { name: "lab1".into(), ..CopyRecord::default() });
        let settings =
            SettingsStatus { copy, local: is_set_on_lab2.then(|| key.into()).into_iter().collect(), ..second };
        let mut status = Status { settings: first, ..Status::example() };
        let mut other = status.site.nodes[0].clone();
        (other.name, other.report) = ("lab2".into(), Some(PeerStatusReport { settings, ..Default::default() }));
        status.site.nodes.push(other);
        status.setting_differences().remove(0)
    }

    #[test]
    fn advice_spreads_a_change_or_names_no_direction() {
        let value = Some(Some("a"));
        let withheld = Some(None);
        for (values, is_set_on_lab2, expected) in [
            ([value, None], false, "To copy the settings of lab1"),
            ([None, value], false, "To copy the settings of lab1"),
            ([None, value], true, "Decide which server is right"),
            ([withheld, value], false, "Set `upstream.proxy` manually"),
        ] {
            let problem = difference("upstream.proxy", values, is_set_on_lab2);
            assert!(problem.advice.starts_with(expected) && !problem.kind.is_alarm(), "{problem:?}");
        }
    }

    #[test]
    fn different_restriction_is_an_alarm() {
        assert!(difference("clients.repositories_only", [Some(Some("true")), None], false).kind.is_alarm());
    }

    #[test]
    fn only_a_server_of_the_same_zone_is_expected_to_have_a_login() {
        let without = SettingsStatus { logins: Some(BTreeSet::new()), ..SettingsStatus::default() };
        let with = SettingsStatus { logins: Some(["vendor".into()].into()), ..SettingsStatus::default() };
        for (settings, is_same_zone, expected) in [
            (without.clone(), true, Some(ProblemKind::Login)),
            (without.clone(), false, None),
            (SettingsStatus { has_no_uplink: true, ..without.clone() }, true, Some(ProblemKind::Settings)),
            (SettingsStatus { own: vec!["logins".into()], ..without }, true, None),
            (SettingsStatus::default(), true, None),
            (with.clone(), true, None),
        ] {
            let mut status = Status { settings: with.clone(), ..Status::example() };
            let mut other = status.site.nodes[0].clone();
            (other.name, other.report) = ("lab2".into(), Some(PeerStatusReport { settings, ..Default::default() }));
            other.details.zone += if is_same_zone { "" } else { "annex" };
            status.site.nodes.push(other);
            assert_eq!(status.missing_logins().pop().map(|problem| problem.kind), expected);
        }
    }
}
