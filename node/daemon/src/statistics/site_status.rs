//! Builds the part of the status report that describes all nodes of the site.

use std::net::IpAddr;

use imirror_protocol::{MemberStatus, NodeId};
use imirror_store::StoreUsage;
use imirror_telemetry::status::{
    ClientStatistics, ClientWithLastNode, DownNode, NodeOfOtherSite, NodeVersionAndNetwork, SiteMemberStatus,
    SiteStatus, UpstreamServerTraffic,
};

use super::SiteStatistics;

/// Returns a node's name, or its ID if it has not announced a name yet.
pub(crate) fn member_name(member: &MemberStatus) -> String {
    if member.name.is_empty() { member.node.to_string() } else { member.name.clone() }
}

/// Returns the `ADDRESS:PORT` at which a member serves clients, or an empty string if it is unknown.
pub(super) fn member_address_for_clients(member: &MemberStatus) -> String {
    member.client_address.map_or_else(String::new, |address| address.to_string())
}

impl SiteStatistics {
    /// Returns the details that `imirror nodes` shows for a peer or for this node: its imirror version, its zone (group
    /// of nearby nodes), its weight (share of the zone's clients) and its link speeds.
    pub(super) fn member_details(&self, node: NodeId) -> NodeVersionAndNetwork {
        let details = self.site.node_details(node);
        NodeVersionAndNetwork {
            version: details.version,
            zone: details.zone,
            weight: Some(details.weight),
            interface_rate: details.interface_speed.map(|megabits| u64::from(megabits) * 1_000_000 / 8),
            upstream_rate: details.upstream_rate,
            link_rate: details.link_rate,
            is_parent: details.is_parent,
            is_workstation: details.is_workstation,
        }
    }

    /// Returns the statistics of this node's most recent clients.
    pub(crate) fn own_clients(&self) -> Vec<ClientStatistics> {
        let mut clients = self.telemetry.client_statistics();
        clients.iter_mut().for_each(|client| self.name_own_machine(&mut client.name));
        clients
    }

    /// On a workstation, replaces a client's loopback address with the node's name. The address is the same on all
    /// workstations, which would otherwise count as one client.
    pub(crate) fn name_own_machine(&self, client: &mut String) {
        if !self.site.network_settings().serves_other_machines
            && client.parse().is_ok_and(|address: IpAddr| address.is_loopback())
        {
            client.clone_from(&self.name);
        }
    }

    /// Builds the part of the status report that describes the whole cluster. This node is listed first, followed by
    /// its peers in order of their IDs.
    pub(crate) fn site_status(&self, usage: &StoreUsage, address: &str) -> SiteStatus {
        self.update_roster();
        let status = self.site.status();
        let load = |load: u8| f64::from(load) / 255.0;
        let own = SiteMemberStatus {
            name: self.name.clone(),
            id: self.site.own_node_id().to_string(),
            address: address.to_owned(),
            state: if status.head.draining { "draining" } else { "alive" }.into(),
            objects: usage.objects,
            bytes: usage.bytes,
            load: load(status.head.load),
            round_trip_ms: None,
            details: self.member_details(self.site.own_node_id()),
            today: None,
            report: None,
        };
        let member = |member: &MemberStatus| {
            let head = member.head;
            let report = self.reports.report_of(member.node);
            // There are two object counts for a peer, and both can be too high, so use the smaller one. `head.count`
            // counts cache keys, and an object can have several keys. The peer's status report counts each object once,
            // but can include objects that other nodes cannot request.
            let reported =
                report.as_ref().and_then(|report| report.cache.as_ref()).map_or(u64::MAX, |cache| cache.objects);
            let state = if !member.connected {
                "suspect"
            } else if head.is_some_and(|head| head.draining) {
                "draining"
            } else {
                "alive"
            };
            SiteMemberStatus {
                name: member_name(member),
                id: member.node.to_string(),
                address: member_address_for_clients(member),
                details: self.member_details(member.node),
                today: None,
                state: state.into(),
                objects: head.map_or(0, |head| head.count).min(reported),
                bytes: head.map_or(0, |head| head.bytes),
                load: head.map_or(0.0, |head| load(head.load)),
                round_trip_ms: self.site.round_trip_time_to(member.node).map(|time| time.as_secs_f64() * 1e3),
                report,
            }
        };
        // A workstation that has lost its connection is probably asleep, which is not a problem.
        let members = status.members.iter().filter(|member| member.connected || !member.is_workstation);
        let mut nodes: Vec<SiteMemberStatus> = std::iter::once(own).chain(members.map(member)).collect();
        let (servers, clients_of_absent_nodes) = self.upstream_totals_and_saved_clients(&nodes);
        let mut repository_savings = self.telemetry.repository_savings();
        self.records.statistics.lock().values().for_each(|peer| repository_savings.add_all(&peer.repositories));
        // Read the traffic totals after the per-server and per-client statistics. The counters keep growing between the
        // two reads, so the opposite order could make those statistics add up to more than the totals.
        self.record_traffic_sample();
        let history = self.recorder.site_traffic_totals(self.clock.wall_time());
        let (mut down, gone) = {
            let roster = self.records.roster.lock();
            let now = self.clock.now();
            (roster.down_nodes(now), roster.recently_missing_nodes(now))
        };
        let mut incompatible = Vec::new();
        for (node, address) in self.site.incompatible_peers() {
            let known = down.extract_if(.., |(id, _)| *id == node).next();
            nodes.retain(|it| it.id != node.to_string());
            incompatible.push(known.map_or_else(|| address.to_string(), |(_, it)| it.name));
        }
        let totals = self.recorder.traffic_totals_by_node();
        let today_of = |id: &str| totals.get(id).filter(|it| it.is_for_day(history.midnight)).map(|it| it.today);
        nodes.iter_mut().for_each(|node| node.today = today_of(&node.id));
        let with_traffic =
            |(_, node): (NodeId, DownNode)| DownNode { today: today_of(&node.id).unwrap_or_default(), ..node };
        let neighbours =
            self.site.nodes_of_other_sites().into_iter().map(|it| NodeOfOtherSite { site: it.site, name: it.name });
        SiteStatus {
            id: self.site.site_id().to_string(),
            nodes,
            history,
            neighbours: neighbours.collect(),
            gone,
            incompatible,
            down: down.into_iter().map(with_traffic).collect(),
            servers,
            repository_savings,
            clients_of_absent_nodes,
            twin: self.twin.lock().clone(),
        }
    }

    /// Returns two lists. The first is the traffic by upstream server, summed over all nodes. The second has the
    /// clients of the peers that have no current status report in `nodes`, such as peers that are down, taken from this
    /// node's saved copy of their statistics.
    fn upstream_totals_and_saved_clients(
        &self,
        nodes: &[SiteMemberStatus],
    ) -> (Vec<UpstreamServerTraffic>, Vec<ClientWithLastNode>) {
        let own_servers = self.telemetry.all_time_server_totals();
        let roster = self.records.roster.lock();
        let copies = self.records.statistics.lock();
        let servers =
            UpstreamServerTraffic::sum_by_name(own_servers.iter().chain(copies.values().flat_map(|it| &it.servers)));
        let has_report = |id: String| nodes.iter().any(|node| node.id == id && node.report.is_some());
        let absent = copies.iter().filter(|(node, _)| !has_report(node.to_string()));
        let clients = absent.flat_map(|(node, statistics)| {
            let node = roster.name_of(*node);
            statistics
                .clients
                .iter()
                .map(move |client| ClientWithLastNode { client: client.clone(), node: node.clone() })
        });
        (servers, clients.collect())
    }
}
