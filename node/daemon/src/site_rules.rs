//! Keeps a server from serving clients while it lacks a restriction that another server sets. A server that has joined
//! with only the token would otherwise serve the clients that the site refuses.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::config::SiteSettings;
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_cluster::queries::PeerQuery;
use imirror_content::rules::access::MissingRestriction;
use imirror_protocol::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::Components;

const FILE_NAME: &str = "missing-restrictions";

/// A server that lacks this key still serves repositories, but nothing to which the central proxy's rules could apply.
const CENTRAL_PROXY_KEY: &str = "central_proxy.address";

/// How long a starting server keeps its clients waiting for the settings of another server, which may be down.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const FIRST_RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(10);
const NEW_SERVER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A server can restart with new settings between two polls, so its settings are also requested again after this time.
const SETTINGS_TTL: Duration = Duration::from_secs(30);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A key that this server lacks. The record is saved, because the key still applies while the other server is down.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct MissingKey {
    key: String,
    site: String,
    node: NodeId,
    /// The other server's `HOST:PORT`.
    server: String,
}

struct RestrictionWatcher {
    components: Arc<Components>,
    queried_at: BTreeMap<NodeId, Instant>,
    missing: Vec<MissingKey>,
}

impl Components {
    /// Signals `ready` as soon as the server can accept connections from clients.
    pub(super) async fn watch_site_restrictions(self: Arc<Self>, ready: oneshot::Sender<()>) {
        let discovery = self.peer_discovery_options();
        let path = self.config.state_dir.join(FILE_NAME);
        let read = move || {
            let has_saved_peers = fs::metadata(&discovery.remembered_file).is_ok_and(|file| file.len() > 0);
            (fs::read(path).unwrap_or_default(), has_saved_peers || !discovery.seeds.is_empty())
        };
        let (saved, knows_peers) = tasks::run_blocking("load the site's restrictions", read).await.unwrap_or_default();
        let mut missing: Vec<MissingKey> = serde_json::from_slice(&saved).unwrap_or_default();
        missing.retain(|it| it.site == self.site.site_id().to_string());
        let mut watcher = RestrictionWatcher { components: self, queried_at: BTreeMap::new(), missing };
        watcher.apply();

        let deadline = Instant::now() + FIRST_RESPONSE_TIMEOUT;
        while knows_peers && watcher.queried_at.is_empty() && Instant::now() < deadline {
            sleep(FIRST_RESPONSE_POLL_INTERVAL).await;
            watcher.query_servers().await;
        }
        let _ = ready.send(());

        loop {
            sleep(NEW_SERVER_POLL_INTERVAL).await;
            watcher.query_servers().await;
        }
    }
}

impl RestrictionWatcher {
    async fn query_servers(&mut self) {
        let site = &self.components.site;
        let mut servers = site.trusted_peers();
        self.queried_at.retain(|node, at| at.elapsed() < SETTINGS_TTL && servers.iter().any(|it| it.node == *node));
        servers.retain(|server| !self.queried_at.contains_key(&server.node));

        if servers.is_empty() {
            return;
        }
        // A server that was down needs the declarations at the same moments as the restrictions.
        let (responses, _) = tokio::join!(
            site.query_peers::<SiteSettings>(&servers, &PeerQuery::SiteSettings, QUERY_TIMEOUT),
            self.components.exchange_declarations(&servers, QUERY_TIMEOUT)
        );
        let mut missing = self.missing.clone();
        for (node, settings) in responses {
            self.queried_at.insert(node, Instant::now());
            let address = servers.iter().find(|server| server.node == node).and_then(|server| server.address);
            let server = address.map_or_else(|| "ADDRESS".into(), |address| address.to_string());
            let mut keys = self.components.site_settings.missing_restrictions(&settings);
            keys.extend(settings.has_central_proxy.then(|| CENTRAL_PROXY_KEY.into()));
            missing.retain(|it| it.node != node);
            missing.extend(keys.into_iter().map(|key| MissingKey {
                key,
                site: site.site_id().to_string(),
                node,
                server: server.clone(),
            }));
        }
        missing.sort_by_key(|it| it.node);

        if missing != self.missing {
            self.missing = missing;
            self.save().await;
            self.apply();
        }
    }

    async fn save(&self) {
        let path = self.components.config.state_dir.join(FILE_NAME);
        let bytes = serde_json::to_vec(&self.missing).unwrap_or_default();
        let write = move || replace_file(&path, &bytes, FileMode::Default, Durability::Synced);
        if let Ok(Err(error)) = tasks::run_blocking("save the site's restrictions", write).await {
            tracing::warn!(%error, "cannot save `{FILE_NAME}` in the state directory");
        }
    }

    fn apply(&self) {
        let routes = &self.components.upstream.routes;
        let previous = routes.refusal_of_all_clients();
        // The administrator may have set a saved key before this start.
        let mut missing = self.missing.iter().filter(|it| self.components.site_settings.has_default(&it.key));
        routes.set_site_has_central_proxy(missing.clone().any(|it| it.key == CENTRAL_PROXY_KEY));
        let first = missing.find(|it| it.key != CENTRAL_PROXY_KEY).cloned();
        routes.set_missing_restriction(first.map(|MissingKey { key, server, .. }| MissingRestriction { key, server }));
        if let Some(reason) = routes.refusal_of_all_clients().filter(|reason| Some(reason) != previous.as_ref()) {
            tracing::warn!("{reason}.");
        }
    }
}
