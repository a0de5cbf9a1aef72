//! Samples the running node every two seconds, for the statistics and for the live updates of the web UI. The same
//! timer starts the search for unused repositories, so that an idle machine does not wake up more often.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_web::api;
use imirror_web::backend::NodeQueries;
use tokio::sync::watch;

use super::Components;

/// The interval at which the traffic counters are sampled, which is also the update interval of the web UI.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The interval on a workstation that has no traffic and no visitor. The history needs a sample every ten seconds.
const IDLE_WORKSTATION_SAMPLE_INTERVAL: Duration = Duration::from_secs(8);

/// How often the node drops unused repositories, and the fast path's entries for files that are no longer open.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

/// Updates the statistics, the web UI and the list of recent errors until the node stops.
pub(super) async fn sample_periodically(components: Arc<Components>, mut stopping: watch::Receiver<bool>) {
    let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
    let mut index_losses = 0;
    let mut bytes_to_clients = 0;
    let mut cleaned_up_at = components.clock.now();
    for sample_count in 1.. {
        tokio::select! {
            _ = tick.tick() => {}
            _ = stopping.wait_for(|stop| *stop) => return,
        }
        components.statistics.sample();
        if components.events.connected_browser_count() > 0 {
            components.refresh_peer_status_reports().await;
            components.events.broadcast(|visibility| api::live_update_json(&*components, visibility));
        } else if components.role.network.is_silent_while_idle {
            let bytes = components.telemetry.traffic_since_start().bytes_to_clients;
            if std::mem::replace(&mut bytes_to_clients, bytes) == bytes {
                tick.reset_after(IDLE_WORKSTATION_SAMPLE_INTERVAL);
            }
        }
        let losses = components.store.index_replacement_count();
        if std::mem::replace(&mut index_losses, losses) != losses {
            let detail = "the cache index was unusable and is being rebuilt from the cached files".into();
            let fault = Fault::new(Cause::Disk { detail });
            components.telemetry.count_and_record_failure(components.clock.now(), "index.redb", &fault);
        }
        components.statistics.exchange_and_save_if_due(sample_count).await;
        if components.clock.now().since(cleaned_up_at) >= CLEANUP_INTERVAL {
            cleaned_up_at = components.clock.now();
            components.purger.drop_unused_repositories().await;
            components.proxy.fast_path().drop_unusable();
        }
    }
}
