//! Reads the hosts that this machine's own programs reach without their proxy.

use std::collections::BTreeSet;
use std::fs;

use imirror_base::config::{ParentProxy, ProcessEnvironment, no_proxy};

use super::command_output;
use super::dnf_settings::DnfSettings;
use super::proxy::{APT, DNF, ENVIRONMENT, ENVIRONMENT_FILE, MachineProxy, assignments, servers_in};

/// This machine's exceptions to one proxy.
#[derive(Debug, Default)]
pub(in crate::cli) struct MachineExceptions {
    /// The entries for `upstream.no_proxy`, sorted, so that machines with the same exceptions have the same setting.
    pub(in crate::cli) valid: Vec<String>,
    pub(in crate::cli) malformed: BTreeSet<String>,
}

impl MachineExceptions {
    pub(in crate::cli) fn read(parent: &ParentProxy) -> Self {
        let query = ["dump", "--format", "%f=%v%n", "Acquire::http::Proxy", "Acquire::https::Proxy"];
        let in_variable = |variables| no_proxy::read_variable(&variables).unwrap_or_default().1;
        let sources = [
            (APT, direct_hosts_of_apt(&command_output("apt-config", &query).unwrap_or_default())),
            (DNF, DnfSettings::read().direct_urls().flat_map(servers_in).map(|url| url.host().to_owned()).collect()),
            (ENVIRONMENT, in_variable(ProcessEnvironment::capture().variables)),
            (ENVIRONMENT_FILE, in_variable(assignments(&fs::read_to_string(ENVIRONMENT_FILE).unwrap_or_default()))),
        ];
        Self::select(&sources, &MachineProxy::all(), parent)
    }

    /// Omits each source that has another proxy. Hosts that bypass an apt cache, for example, can still need `parent`.
    fn select(sources: &[(&str, Vec<String>)], proxies: &[MachineProxy], parent: &ParentProxy) -> Self {
        let applies = |source: &str| {
            let own: Vec<_> = proxies.iter().filter(|proxy| proxy.source == source).collect();
            own.is_empty() || own.iter().any(|proxy| proxy.is_same_server(parent))
        };
        let mut valid = BTreeSet::new();
        let mut malformed = BTreeSet::new();
        for entry in sources.iter().filter(|(source, _)| applies(source)).flat_map(|(_, entries)| entries) {
            match no_proxy::parse_entry(entry) {
                Some(parsed) if !no_proxy::is_mistaken_for_domain(&parsed) => valid.insert(parsed),
                // The dot of `.private` shows that it is a domain.
                Some(_) if !no_proxy::is_mistaken_for_domain(entry) => valid.insert(entry.clone()),
                _ => malformed.insert(entry.clone()),
            };
        }
        // This entry would turn off the proxy that the administrator has just named.
        valid.remove("*");
        Self { valid: valid.into_iter().collect(), malformed }
    }
}

/// `settings` has lines such as `Acquire::http::Proxy::HOST=DIRECT`.
fn direct_hosts_of_apt(settings: &str) -> Vec<String> {
    let hosts = settings.lines().filter_map(|line| line.strip_suffix("=DIRECT")?.splitn(4, "::").nth(3));
    hosts.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::config::units::parse_parent_proxy;

    #[test]
    fn direct_hosts_are_found_in_the_settings_of_apt() {
        let apt = "Acquire::https::Proxy=DIRECT\nAcquire::http::proxy::a.example.org=DIRECT\n\
                   Acquire::http::Proxy::b.example.org=http://example.org\n";
        assert_eq!(direct_hosts_of_apt(apt), ["a.example.org"]);
    }

    #[test]
    fn exceptions_to_another_proxy_are_omitted() {
        let proxies = [MachineProxy { source: APT.into(), url: "192.0.2.1:3142".parse().unwrap() }];
        let sources = [(APT, vec!["b".into()]), (ENVIRONMENT, [".a", "a", "*", "<local>"].map(String::from).into())];
        let select = |parent| MachineExceptions::select(&sources, &proxies, &parse_parent_proxy(parent).unwrap());
        assert_eq!(select("ann:sesame@192.0.2.1:3142").valid, ["a", "b"]);
        assert_eq!(select("192.0.2.1:3128").valid, ["a"]);
        assert!(select("192.0.2.1:3128").malformed.contains("<local>"));
    }
}
