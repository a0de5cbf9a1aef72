//! The part of a node's status and health that visitors can read. Each function names the fields that it copies, so a
//! new field stays hidden until it is added here.

use super::{Health, PeerStatusReport, SettingsStatus, SiteMemberStatus, SiteStatus, Status};

impl Status {
    /// Returns only the totals, the nodes and their health.
    pub fn for_visitors(self) -> Self {
        let site = SiteStatus {
            id: self.site.id,
            nodes: self.site.nodes.into_iter().map(SiteMemberStatus::for_visitors).collect(),
            history: self.site.history,
            gone: self.site.gone,
            down: self.site.down,
            incompatible: self.site.incompatible,
            twin: self.site.twin,
            ..SiteStatus::default()
        };
        Self {
            node: self.node,
            site,
            cache: self.cache,
            traffic: self.traffic,
            history: self.history,
            settings: self.settings.for_visitors(),
            address_tests: self.address_tests,
            offline: self.offline,
            details_hidden: true,
            ..Self::default()
        }
    }
}

impl PeerStatusReport {
    /// Returns only the totals and the alarms.
    pub fn for_visitors(self) -> Self {
        Self {
            history: self.history,
            cache: self.cache,
            health: self.health.for_visitors(),
            settings: self.settings.for_visitors(),
            address_tests: self.address_tests,
            ..Self::default()
        }
    }
}

impl SiteMemberStatus {
    fn for_visitors(self) -> Self {
        let report = self.report.map(PeerStatusReport::for_visitors);
        let Self { name, id, address, state, objects, bytes, load, round_trip_ms, details, today, .. } = self;
        Self { name, id, address, state, objects, bytes, load, round_trip_ms, details, today, report }
    }
}

impl SettingsStatus {
    /// Omits the fingerprints, against which a visitor could test guessed values, and which show the server with the
    /// weakest restrictions.
    fn for_visitors(self) -> Self {
        Self {
            awaiting_restart: self.awaiting_restart,
            has_no_uplink: self.has_no_uplink,
            is_invalid: self.is_invalid,
            is_service_disabled: self.is_service_disabled,
            refusal_of_all_clients: self.refusal_of_all_clients,
            ..Self::default()
        }
    }
}

impl Health {
    /// Returns only the alarms, without their error messages, which can contain URLs.
    pub fn for_visitors(self) -> Self {
        let login_name = |entry: &String| entry.split_once(": ").map(|(name, _)| name.to_owned()).unwrap_or_default();
        Self {
            degraded: self.degraded,
            unreachable: self.unreachable.iter().map(|entry| without_error_message(entry)).collect(),
            reaches_other_hosts: self.reaches_other_hosts,
            logins: self.logins.iter().map(login_name).collect(),
            ..Self::default()
        }
    }
}

/// Reduces `HOST: CAUSE; DETAILS` to the host, the cause, and the fixed phrases that determine the remedy.
fn without_error_message(entry: &str) -> String {
    let mut short = entry.split_once("; ").map_or(entry, |(short, _)| short).to_owned();
    for phrase in [Health::PROXY_LOGIN_REJECTED, Health::PROXY_LOGIN_MISSING] {
        if entry.contains(phrase) && !short.contains(phrase) {
            short = format!("{short}; {phrase}");
        }
    }
    match entry.rsplit_once(Health::DETOUR) {
        Some((_, node)) => format!("{short}{}{node}", Health::DETOUR),
        None => short,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::os::clock::Timestamp;

    #[test]
    fn visitor_gets_the_alarms_of_all_nodes_but_no_url_or_package() {
        let url = "http://example.org/secret";
        let health = Health {
            unreachable: vec![
                format!("a:80: timeout; {url}"),
                format!("b:80: timeout; {url}{}lab3", Health::DETOUR),
                format!("parent c:80: refused; {url}: {}", Health::PROXY_LOGIN_REJECTED),
            ],
            checksum_mismatches: vec![format!("a:80: {url}")],
            logins: vec![format!("vendor: {url}")],
            ..Health::default()
        };
        let mut status = Status::example();
        status.site.nodes[0].report = Some(PeerStatusReport::from_status(Status::example(), health));
        let alarms = |status: &Status| {
            let problems = status.problems(&Health::default(), Timestamp(0)).into_iter();
            Vec::from_iter(problems.filter(|it| it.kind.is_alarm()).map(|it| (it.summary, it.effect)))
        };
        let public = status.clone().for_visitors();
        assert_eq!((alarms(&public), public.traffic), (alarms(&status), status.traffic));
        let json = serde_json::to_string(&public).unwrap();
        assert!(!json.contains("example.org") && !json.contains("kernel"), "{json}");
    }
}
