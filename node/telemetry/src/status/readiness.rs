//! Whether the site can serve the packages of `imirror prefetch run PACKAGE` without its uplink.

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::{SiteMemberStatus, Status, rfc3339};

/// The number of packages that a summary names.
const NAMED_PACKAGES_MAX: usize = 4;

/// What one server has of the declared packages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreparationStatus {
    /// The names and patterns that the administrators have given.
    pub packages: Vec<String>,
    /// When the first of them loses its protection.
    #[serde(with = "rfc3339")]
    pub until: Timestamp,
    /// The time of the latest command that the server knows.
    #[serde(with = "rfc3339")]
    pub declared_at: Timestamp,
    /// Whether the server has tried every download.
    pub is_finished: bool,
    /// The number of packages with their dependencies. `present` counts those that this server has.
    pub wanted: u64,
    pub present: u64,
    pub bytes_wanted: u64,
    pub bytes_present: u64,
    /// The packages and metadata that the server could not get, each with the reason.
    pub missing: Vec<String>,
}

/// The state of all servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Readiness {
    pub is_ready: bool,
    /// The progress of the server that has produced the status.
    pub preparation: PreparationStatus,
    pub servers: Vec<ServerReadiness>,
}

/// The state of one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServerReadiness {
    pub name: String,
    pub state: ReadinessState,
    pub missing: Vec<String>,
}

/// Whether a server has the declared packages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadinessState {
    Ready,
    Downloading,
    Incomplete,
    /// The server is running, but has not reported on the latest command.
    Unknown,
    Down,
}

impl Status {
    /// Returns the servers, beginning with this node. A workstation prepares only itself.
    fn prepared_nodes(&self) -> impl Iterator<Item = &SiteMemberStatus> {
        let is_server = !self.site.is_own_node_workstation();
        self.site.nodes.iter().filter(move |it| it.id == self.node.id || (is_server && !it.details.is_workstation))
    }

    /// Returns the name and the cache size of the server with the smallest cache.
    pub fn smallest_cache_of_servers(&self) -> (String, u64) {
        let of_peers = self.prepared_nodes().filter_map(|it| Some((&it.name, it.report.as_ref()?.cache.as_ref()?)));
        let own = (&self.node.name, &self.cache);
        let (name, cache) = of_peers.fold(own, |a, b| if b.1.limit_bytes < a.1.limit_bytes { b } else { a });
        (name.clone(), cache.limit_bytes)
    }

    /// Returns `None` unless packages are declared.
    pub fn readiness(&self) -> Option<Readiness> {
        use ReadinessState::*;
        let own = self.preparation.as_ref()?;
        let describe = |node: &SiteMemberStatus| {
            let of_peer = node.report.as_ref().and_then(|report| report.preparation.as_ref());
            let reported = if node.id == self.node.id { Some(own) } else { of_peer };
            let (state, missing) = match reported.filter(|it| it.declared_at >= own.declared_at) {
                _ if node.state == "suspect" => (Down, Vec::new()),
                None => (Unknown, Vec::new()),
                Some(it) if !it.is_finished => (Downloading, Vec::new()),
                Some(it) if it.missing.is_empty() => (Ready, Vec::new()),
                Some(it) => (Incomplete, it.missing.clone()),
            };
            ServerReadiness { name: node.name.clone(), state, missing }
        };
        let mut servers = Vec::from_iter(self.prepared_nodes().map(describe));
        if !self.site.is_own_node_workstation() {
            let absent = self.site.down.iter().map(|node| &node.name).chain(&self.site.incompatible);
            servers.extend(absent.map(|name| ServerReadiness { name: name.clone(), state: Down, missing: Vec::new() }));
        }
        Some(Readiness { is_ready: servers.iter().all(|it| it.state == Ready), preparation: own.clone(), servers })
    }
}

impl Readiness {
    /// Describes the verdict and the packages in one line.
    pub fn summary(&self) -> String {
        let PreparationStatus { packages, until, .. } = &self.preparation;
        let mut names = packages[..packages.len().min(NAMED_PACKAGES_MAX)].join(", ");
        if packages.len() > NAMED_PACKAGES_MAX {
            names += &format!(" and {} more", packages.len() - NAMED_PACKAGES_MAX);
        }
        if self.is_ready {
            format!("ready for an outage until {}: {names}", until.format_local_to_minute())
        } else {
            format!("not ready for an outage: {names}")
        }
    }

    /// Returns one line for each reason why the site is not ready. Servers that lack the same file share a line.
    pub fn obstacles(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut lacking: Vec<(&str, Vec<&str>)> = Vec::new();
        for ServerReadiness { name, state, missing } in &self.servers {
            match state {
                ReadinessState::Ready | ReadinessState::Incomplete => {}
                ReadinessState::Downloading => lines.push(format!("{name} is still downloading")),
                ReadinessState::Unknown => lines.push(format!("{name} has not reported its state")),
                ReadinessState::Down => lines.push(format!("{name} is down")),
            }
            for file in missing {
                match lacking.iter_mut().find(|(known, _)| known == file) {
                    Some((_, servers)) => servers.push(name),
                    None => lacking.push((file, vec![name])),
                }
            }
        }
        lines.extend(lacking.into_iter().map(|(file, servers)| format!("missing on {}: {file}", servers.join(", "))));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::PeerStatusReport;

    #[test]
    fn site_is_ready_only_if_every_server_has_finished_the_latest_command_without_a_loss() {
        let own = PreparationStatus { declared_at: Timestamp(2000), is_finished: true, ..PreparationStatus::default() };
        let obstacles = |state: &str, preparation: Option<PreparationStatus>| {
            let mut status = Status { preparation: Some(own.clone()), ..Status::example() };
            let report = Some(PeerStatusReport { preparation, ..PeerStatusReport::default() });
            let (name, id) = ("lab2".into(), "2".into());
            let peer = SiteMemberStatus { name, id, state: state.into(), report, ..status.site.nodes[0].clone() };
            status.site.nodes.push(peer);
            let readiness = status.readiness().unwrap();
            assert_eq!(readiness.is_ready, readiness.obstacles().is_empty());
            readiness.obstacles().concat()
        };
        assert_eq!(obstacles("alive", Some(own.clone())), "");
        assert_eq!(obstacles("suspect", Some(own.clone())), "lab2 is down");
        assert_eq!(obstacles("alive", None), "lab2 has not reported its state");
        let earlier = PreparationStatus { declared_at: Timestamp(1000), ..own.clone() };
        assert_eq!(obstacles("alive", Some(earlier)), "lab2 has not reported its state");
        let busy = PreparationStatus { is_finished: false, ..own.clone() };
        assert_eq!(obstacles("alive", Some(busy)), "lab2 is still downloading");
        let lacking = PreparationStatus { missing: vec!["vlc: 404".into()], ..own.clone() };
        assert_eq!(obstacles("alive", Some(lacking)), "missing on lab2: vlc: 404");
    }
}
