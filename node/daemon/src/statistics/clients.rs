//! Collects what the peers know about clients beyond their status reports, which list only the most recent clients,
//! and removes a client from all nodes.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use imirror_cluster::queries::{PEER_REPORT_BYTES_MAX, PeerQuery, PeerQueryError};
use imirror_protocol::NodeId;
use imirror_telemetry::status::{ClientActivity, ClientStatistics, RemovedClient, Status};
use imirror_telemetry::{KNOWN_CLIENTS_MAX, STATUS_CLIENTS_MAX};
use tokio::time::Instant;

use super::{SiteStatistics, member_name};

/// The number of clients in one response to [`PeerQuery::Clients`]. A response is limited to 1 MiB, and a client takes
/// at most about 450 bytes without the report of its repositories.
const CLIENTS_PER_RESPONSE: usize = 2000;

/// How long to wait for a peer's response to a query about clients.
const CLIENT_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the peers' complete lists of clients are reused. The clients that were active in the meantime are in the
/// peers' status reports.
const CLIENT_LISTS_TTL: Duration = Duration::from_secs(60);

/// The complete lists of clients of the peers that have too many for a status report, with the time of each list. The
/// lock is held while the lists are requested, so that concurrent viewers share the requests.
pub(super) type PeerClientLists = tokio::sync::Mutex<BTreeMap<NodeId, (Instant, Vec<ClientStatistics>)>>;

impl SiteStatistics {
    /// Adds the clients that were left out of `status` to its lists. Nodes that are down contribute only their most
    /// recent clients.
    pub(crate) async fn complete_client_lists(&self, status: &mut Status) {
        let truncated_reports = status.site.nodes.iter_mut().filter_map(|node| {
            let report = node.report.as_mut().filter(|report| report.clients.len() >= STATUS_CLIENTS_MAX)?;
            Some((NodeId::parse(&node.id)?, &mut report.clients))
        });
        let truncated_reports: Vec<_> = truncated_reports.collect();
        let mut lists = self.peer_clients.lock().await;
        lists.retain(|_, (at, _)| at.elapsed() < CLIENT_LISTS_TTL);
        let missing: Vec<NodeId> =
            truncated_reports.iter().map(|(peer, _)| *peer).filter(|peer| !lists.contains_key(peer)).collect();
        let request = |peer| async move { Some((peer, (Instant::now(), self.request_all_clients(peer).await?))) };
        lists.extend(join_all(missing.into_iter().map(request)).await.into_iter().flatten());
        for (peer, reported) in truncated_reports {
            let known: HashSet<String> = reported.iter().map(|client| client.identity().to_owned()).collect();
            let all = lists.get(&peer).into_iter().flat_map(|(_, clients)| clients);
            reported.extend(all.filter(|client| !known.contains(client.identity())).cloned());
        }
        if status.clients.len() >= STATUS_CLIENTS_MAX {
            status.clients = self.telemetry.all_client_statistics();
        }
    }

    /// Returns `None` if `peer` does not respond, so that an incomplete list is not reused.
    async fn request_all_clients(&self, peer: NodeId) -> Option<Vec<ClientStatistics>> {
        let mut all: Vec<ClientStatistics> = Vec::new();
        while all.len() < KNOWN_CLIENTS_MAX {
            let query = PeerQuery::Clients(all.last().and_then(|client| client.name.parse().ok()));
            let part: Vec<ClientStatistics> = match self.site.query_peer(peer, &query, CLIENT_QUERY_TIMEOUT).await {
                Ok(part) => part,
                Err(PeerQueryError::Declined) => break,
                Err(PeerQueryError::NoResponse) => return None,
            };
            let is_last = part.len() < CLIENTS_PER_RESPONSE;
            all.extend(part);
            if is_last {
                break;
            }
        }
        Some(all)
    }

    /// Returns the next part of this node's clients in the order of their addresses, for a peer.
    pub(crate) fn respond_to_clients_query(&self, after: Option<IpAddr>) -> Vec<ClientStatistics> {
        let mut clients = self.telemetry.client_statistics_by_address(after, CLIENTS_PER_RESPONSE);
        // The peer would discard a larger response, and would take one with fewer clients for the end of the list.
        if serde_json::to_vec(&clients).is_ok_and(|json| json.len() as u64 > PEER_REPORT_BYTES_MAX) {
            clients.iter_mut().for_each(|client| client.repositories = None);
        }
        clients
    }

    /// Implements `imirror clients remove`.
    pub(crate) async fn remove_client_from_site(&self, client: ClientStatistics) -> RemovedClient {
        let members = self.site.members_sharing_details();
        let query = PeerQuery::RemoveClient(Box::new(client.clone()));
        let confirmed = self.site.query_peers::<()>(&members, &query, CLIENT_QUERY_TIMEOUT).await;
        self.remove_client(&client).await;
        let mut unanswered = self.names_of_down_nodes();
        unanswered.extend(members.iter().filter(|it| !confirmed.contains(&(it.node, ()))).map(member_name));
        RemovedClient { name: client.display_name().to_owned(), unanswered }
    }

    /// Removes a row of the site's list of clients from this node's statistics, and from its copies of the peers'.
    pub(crate) async fn remove_client(&self, row: &ClientStatistics) {
        self.telemetry.remove_clients(|mut client| {
            self.name_own_machine(&mut client.name);
            client.is_part_of(row)
        });
        let remove = |clients: &mut Vec<ClientStatistics>| clients.retain(|client| !client.is_part_of(row));
        self.peer_clients.lock().await.values_mut().for_each(|(_, clients)| remove(clients));
        self.reports.lock_reports().values_mut().for_each(|(_, response)| remove(&mut response.report.clients));
        self.records.statistics.lock().values_mut().for_each(|copy| remove(&mut copy.clients));
        tokio::join!(self.save_usage_statistics(), self.save_peer_statistics());
    }

    /// Returns a client's recent requests and errors at all nodes that respond.
    pub(crate) async fn client_activity(&self, client: IpAddr) -> ClientActivity {
        let members = self.site.status().members;
        let query = PeerQuery::ClientActivity(client);
        let at_peers = self.site.query_peers(&members, &query, CLIENT_QUERY_TIMEOUT).await;
        let mut activity = self.telemetry.client_activity(client);
        at_peers.into_iter().for_each(|(_, at_peer)| activity.merge(at_peer));
        activity
    }
}
