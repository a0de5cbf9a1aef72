//! Decides which upstream failures are alarms of the node, and which are only notes about a mirror or a client's sources.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_content::Url;
use imirror_proxy::privacy::without_path;
use imirror_telemetry::status::{ClientError, ClientNote, Health, SettingsStatus};

use super::Components;

/// If this many clients fail at the same server, an outdated source is no longer the likely cause. One machine can
/// count twice, with its IPv4 and its IPv6 address.
const FAILING_CLIENTS_FOR_ALARM: usize = 3;

/// How long a client's failed request is reported.
const CLIENT_FAILURE_TTL: Duration = Duration::from_secs(15 * 60);

/// The failed requests of clients to servers that have never worked.
#[derive(Default)]
pub(super) struct ClientFailures {
    /// The servers that the node probably cannot reach, each with the reason.
    alarms: BTreeMap<String, String>,
    pub(super) notes: Vec<ClientNote>,
}

impl ClientFailures {
    /// Classifies `failures`, which must be sorted by server and client.
    fn classify(mut failures: Vec<ClientNote>, has_any_server_worked: bool) -> Self {
        failures.dedup_by(|a, b| a.server == b.server && a.client == b.client);
        let mut result = Self::default();
        for clients in failures.chunk_by(|a, b| a.server == b.server) {
            if has_any_server_worked && clients.len() < FAILING_CLIENTS_FOR_ALARM {
                result.notes.extend_from_slice(clients);
            } else {
                result.alarms.insert(clients[0].server.clone(), clients[0].why.clone());
            }
        }
        result
    }
}

/// Returns the servers that no download depends on, because each of their `repositories` has a mirror that `works`.
fn dispensable_servers(repositories: Vec<Vec<String>>, works: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let (working, failing): (Vec<_>, Vec<_>) =
        repositories.into_iter().partition(|mirrors| mirrors.iter().any(|mirror| works(mirror)));
    let needed: BTreeSet<String> = failing.into_iter().flatten().collect();
    working.into_iter().flatten().filter(|server| !needed.contains(server)).collect()
}

/// Returns the `HOST:PORT` for the name of an outage, which can also be a URL.
fn server_of_outage(name: &str) -> String {
    Url::parse(name).map_or_else(|_| name.to_owned(), |url| url.host_and_port())
}

/// Describes a fault in the form of [`Health::unreachable`].
fn cause_and_details(fault: &Fault) -> String {
    let cause = ClientError::describe_cause_label(fault.cause_label());
    match &fault.cause {
        Cause::Status { status, .. } => format!("{cause} ({status}); {fault}"),
        // The TLS library begins every such error with these words.
        Cause::Tls { detail, .. } if detail.contains("invalid peer certificate") => {
            format!("{}; {fault}", Health::UNTRUSTED_CERTIFICATE)
        }
        _ => format!("{cause}; {fault}"),
    }
}

impl Components {
    pub(super) fn assess_health(&self) -> Health {
        let mut alarms = self.failures_at_unproven_servers().alarms;
        let has_any_worked = self.has_any_upstream_worked();
        let dispensable = self.dispensable_mirrors();
        let (skipped, outages): (Vec<_>, Vec<_>) = self
            .upstream
            .host_health
            .outages(|server| {
                !has_any_worked
                    || alarms.contains_key(server)
                    || dispensable.contains(server)
                    || self.has_upstream_worked(server)
            })
            .into_iter()
            .partition(|(name, _)| dispensable.contains(&server_of_outage(name)));
        alarms.retain(|server, _| outages.iter().all(|(host, _)| host != server));
        // A single URL is listed if its server has asked to retry later. That URL may be private, so omit its path.
        let describe = |hosts: Vec<(String, Fault)>, explain: fn(&Fault) -> String| {
            let mut lines: Vec<_> =
                hosts.iter().map(|(host, fault)| format!("{}: {}", without_path(host), explain(fault))).collect();
            lines.dedup();
            lines
        };
        let mut blocked = self.upstream.routes.blocked_hops();
        blocked.retain(|(hop, ..)| outages.iter().all(|(host, _)| host != hop));
        let host_health = &self.upstream.host_health;
        let reaches_other_hosts = !outages.is_empty()
            && outages.iter().all(|(server, _)| host_health.has_other_server_responded_during_outage(server));
        let mut unreachable = describe(outages, cause_and_details);
        if let Some((server, end)) = self.upstream.host_health.stale_period().filter(|(_, end)| self.clock.now() < *end)
        {
            let note = format!(", so its cached metadata is served until {}; ", end.format_local_to_minute());
            for line in unreachable.iter_mut().filter(|line| line.starts_with(&format!("{server}: "))) {
                *line = line.replacen("; ", &note, 1);
            }
        }
        unreachable.extend(blocked.into_iter().map(|(hop, fault, server)| {
            format!("{hop}: {}{}{}", cause_and_details(&fault), Health::DETOUR, self.site.node_display_name(server))
        }));
        unreachable.extend(alarms.iter().map(|(server, why)| format!("{server}: {why}")));
        // The administrator knows of the outage, and no probe would notice its end.
        if self.declared_outage().is_some() {
            unreachable.clear();
        }
        if let Some(address) = &self.config.central_proxy.address
            && let Some(fault) = &*self.connection_tests.central_proxy_fault.lock()
        {
            unreachable.push(format!("{}{address}: {}", Health::CENTRAL_PROXY_PREFIX, cause_and_details(fault)));
        }
        Health {
            degraded: self.store.usage().degraded.into_iter().collect(),
            unreachable,
            reaches_other_hosts,
            skipped_mirrors: describe(skipped, cause_and_details),
            checksum_mismatches: describe(self.upstream.host_health.hosts_that_sent_wrong_content(), Fault::to_string),
            logins: self.logins.problems(),
            refused_hosts: self.upstream.routes.refused_hosts(),
        }
    }

    pub(super) fn settings_status(&self) -> SettingsStatus {
        let changed = self.config_sources.changed_keys();
        SettingsStatus {
            fingerprints: (!self.config.is_workstation()).then(|| self.site_settings.fingerprints()),
            own: self.config.own_settings(),
            local: self.site_settings.local.clone(),
            logins: (!self.config.is_workstation()).then(|| self.config.logins.keys().cloned().collect()),
            copy: if self.config.is_workstation() { None } else { self.config_sources.copy_record() },
            has_no_uplink: !self.config.upstream.uplink,
            is_service_disabled: super::service::is_disabled(),
            refusal_of_all_clients: self.upstream.routes.refusal_of_all_clients(),
            access_log: self.telemetry.access_log().map(|log| log.path().display().to_string()),
            is_invalid: changed.is_none(),
            awaiting_restart: changed.unwrap_or_default(),
        }
    }

    pub(super) fn failures_at_unproven_servers(&self) -> ClientFailures {
        let has_any_worked = self.has_any_upstream_worked();
        // A node without internet access does not become healthy when its clients stop trying.
        let age_max = if has_any_worked { CLIENT_FAILURE_TTL } else { Duration::MAX };
        let dispensable = self.dispensable_mirrors();
        let is_harmless = |server: &str| dispensable.contains(server) || self.has_upstream_worked(server);
        let failures = self.telemetry.client_notes(self.clock.now(), age_max, is_harmless);
        ClientFailures::classify(failures, has_any_worked)
    }

    /// Returns the mirrors (`HOST:PORT`) whose failure reaches no client, because the node uses another one.
    fn dispensable_mirrors(&self) -> BTreeSet<String> {
        let failed: BTreeSet<String> =
            self.upstream.host_health.outages(|_| true).iter().map(|(name, _)| server_of_outage(name)).collect();
        let named = self.config.repos.keys().map(|repo| self.repos.mirrors(repo));
        let listed = self.repos.repositories_with_mirror_lists().into_iter().map(|repo| repo.mirrors());
        // A client that names a server itself has no other mirror, even if that server is also in a list.
        let bases = self.generations.repository_statuses().into_iter().map(|(base, _)| base);
        let single = bases.filter(|base| self.repos.configured_name_for_url(base).is_none()).map(|base| vec![base]);
        let repositories =
            named.chain(listed).chain(single).map(|mirrors| mirrors.iter().map(Url::host_and_port).collect()).collect();
        dispensable_servers(repositories, |server| {
            !failed.contains(server) && self.upstream.host_health.has_responded_without_error(server)
        })
    }

    /// Returns whether any upstream server has worked, in this run or an earlier one.
    fn has_any_upstream_worked(&self) -> bool {
        self.upstream.host_health.has_any_server_responded()
            || self.statistics.own_totals_including(&self.telemetry.traffic_since_start()).total.bytes_from_upstream > 0
    }

    /// Returns whether the upstream `server` (`HOST:PORT`) has worked, in this run or an earlier one. A server in the
    /// node's configuration counts too, because the administrator is responsible for it.
    fn has_upstream_worked(&self, server: &str) -> bool {
        // The saved traffic statistics have no ports, so they count only for the standard ports.
        let host = server.strip_suffix(":80").or(server.strip_suffix(":443")).map(|it| it.trim_matches(['[', ']']));
        let mut configured = self.config.repos.keys().flat_map(|repo| self.repos.mirrors(repo));
        self.upstream.host_health.has_responded(server)
            || host.is_some_and(|host| self.telemetry.has_served_from_upstream_server(host))
            || configured.any(|mirror| mirror.host_and_port() == server)
            || self.generations.repository_statuses().iter().any(|(base, _)| base.host_and_port() == server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_mirror_matters_only_to_a_repository_without_a_working_one() {
        let repositories = ["abw", "b", "cd"].map(|servers| servers.chars().map(String::from).collect());
        assert_eq!(String::from_iter(dispensable_servers(repositories.into(), |server| server == "w")), "aw");
    }

    #[test]
    fn failure_is_an_alarm_if_no_server_has_worked_or_several_clients_fail() {
        let alarms_and_notes = |clients: &str, has_any_server_worked| {
            let failure = |client: char| ClientNote {
                client: client.into(),
                server: "example.org:80".into(),
                why: "refused".into(),
            };
            let result = ClientFailures::classify(clients.chars().map(failure).collect(), has_any_server_worked);
            (result.alarms.len(), result.notes.len())
        };
        assert_eq!(alarms_and_notes("a", false), (1, 0));
        assert_eq!(alarms_and_notes("aab", true), (0, 2));
        assert_eq!(alarms_and_notes("abc", true), (1, 0));
    }
}
