//! Keeps a server from serving clients while it lacks a restriction that another server sets. A server that has joined
//! with only the token would otherwise serve the clients that the site refuses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::NodeId;
use tokio::time::{Instant, sleep};

use super::Components;
use crate::cluster::queries::PeerQuery;
use crate::config::SiteSettings;
use crate::rules::access::MissingRestriction;

const NEW_SERVER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A server can restart with new settings between two polls, so its settings are also requested again after this time.
const SETTINGS_TTL: Duration = Duration::from_secs(30);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

impl Components {
    pub(super) async fn watch_site_restrictions(self: Arc<Self>) {
        let mut queried_at = BTreeMap::<NodeId, Instant>::new();
        // A restriction still applies while its server is down.
        let mut missing = BTreeMap::<NodeId, MissingRestriction>::new();
        loop {
            let mut servers = self.site.status().members;
            servers.retain(|member| member.connected && !member.is_workstation);
            queried_at.retain(|node, at| at.elapsed() < SETTINGS_TTL && servers.iter().any(|it| it.node == *node));
            servers.retain(|server| !queried_at.contains_key(&server.node));

            let responses: Vec<(NodeId, SiteSettings)> =
                self.site.query_peers(&servers, &PeerQuery::SiteSettings, QUERY_TIMEOUT).await;
            for (node, settings) in responses {
                queried_at.insert(node, Instant::now());
                let address = servers.iter().find(|server| server.node == node).and_then(|server| server.address);
                let server = address.map_or_else(|| "ADDRESS".into(), |address| address.to_string());
                match self.site_settings.missing_restrictions(&settings).into_iter().next() {
                    Some(key) => missing.insert(node, MissingRestriction { key, server }),
                    None => missing.remove(&node),
                };
                self.apply_missing_restriction(missing.values().next());
            }
            sleep(NEW_SERVER_POLL_INTERVAL).await;
        }
    }

    fn apply_missing_restriction(&self, restriction: Option<&MissingRestriction>) {
        let routes = &self.upstream.routes;
        let previous = routes.refusal_of_all_clients();
        routes.set_missing_restriction(restriction.cloned());
        if let Some(reason) = routes.refusal_of_all_clients().filter(|reason| Some(reason) != previous.as_ref()) {
            tracing::warn!("{reason}.");
        }
    }
}
