//! Samples the counters every two seconds to update the saved traffic history and to send live updates to the web UI.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::Components;
use super::site_reports::REPORT_TIMEOUT;
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::server::pages;
use crate::telemetry::history::{
    History, HistoryChanges, HistoryFile, Series, SiteHistory, TimeSpan, TotalsByNode, TrafficTotals,
};
use crate::telemetry::status::{PersistentTotals, Traffic};

/// The interval between samples, which is also the update interval of the web UI.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The number of samples after which an idle node saves its traffic history, so that the chart shows that the node was
/// running.
const SAMPLES_PER_WRITE: u32 = 150;

/// The number of samples between exchanges of traffic totals with a peer.
const SAMPLES_PER_EXCHANGE: u32 = 30;

/// The number of peers whose statistics are copied at each exchange. If a node crashes, its traffic since the last copy
/// is missing from the site's charts until it returns.
const PEERS_PER_EXCHANGE: usize = 8;

/// This node's traffic history and the traffic totals of all nodes in the site, together with their files.
pub(super) struct Recorder {
    history: Mutex<History>,
    site: Mutex<SiteHistory>,
    /// The totals that were last written to disk, used to skip writes when nothing has changed.
    written: Mutex<(TrafficTotals, SiteHistory)>,
    files: Arc<Mutex<HistoryFiles>>,
}

struct HistoryFiles {
    /// The history file, or `None` if it could not be opened. The history is then kept in memory only.
    history: Option<HistoryFile>,
    site: PathBuf,
}

impl Recorder {
    /// Opens the history files in the state directory. `site` and `own` are the IDs of the site and of this
    /// node. Blocks on the disk.
    pub(super) fn open(dir: &Path, site: String, own: String, now: Timestamp) -> Self {
        let path = dir.join("traffic");
        let opened = HistoryFile::open(&path, &dir.join("history")).inspect_err(|error| {
            tracing::warn!(%error, file = %path.display(), "cannot open the traffic history; it will be lost on restart");
        });
        let (file, history) =
            opened.map_or_else(|_| (None, History::default()), |(file, history)| (Some(file), history));
        let files = HistoryFiles { history: file, site: dir.join("traffic-of-site") };
        let saved = std::fs::read(&files.site).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let saved: SiteHistory = saved.unwrap_or_default();
        let recorder = Self {
            site: Mutex::new(saved.resumed(site, own, &persistent_totals(&history, now))),
            history: Mutex::new(history),
            written: Mutex::default(),
            files: Arc::new(Mutex::new(files)),
        };
        recorder.merge_peer_totals(&TotalsByNode::new(), now);
        recorder
    }

    pub(super) fn with_history<T>(&self, work: impl FnOnce(&mut History) -> T) -> T {
        work(&mut self.history.lock())
    }

    /// Samples the traffic counters, and returns this node's up-to-date traffic totals.
    pub(super) fn totals(&self, now: Timestamp, traffic: &Traffic) -> PersistentTotals {
        self.record_sample(now, traffic);
        self.with_history(|history| persistent_totals(history, now))
    }

    /// Returns the traffic totals summed over all nodes.
    pub(super) fn site_totals(&self, now: Timestamp) -> PersistentTotals {
        self.site.lock().site_totals(now.midnight())
    }

    /// Returns the traffic totals of each known node, to be sent to a peer.
    pub(super) fn traffic_totals_by_node(&self) -> TotalsByNode {
        self.site.lock().counts().clone()
    }

    /// Returns this node's traffic totals in the form that it reports to peers.
    pub(super) fn own_totals(&self, now: Timestamp) -> PersistentTotals {
        let counted = self.with_history(|history| persistent_totals(history, now));
        self.site.lock().own_totals(&counted)
    }

    pub(super) fn record_sample(&self, now: Timestamp, traffic: &Traffic) {
        self.with_history(|history| history.record(now, TrafficTotals::from(traffic)));
        self.merge_peer_totals(&TotalsByNode::new(), now);
    }

    /// Merges the traffic totals received from a peer into the site's table, and updates this node's own entry.
    pub(super) fn merge_peer_totals(&self, counts: &TotalsByNode, now: Timestamp) {
        let (mut history, mut site) = (self.history.lock(), self.site.lock());
        counts.iter().for_each(|(node, told)| site.merge(node, *told, now));
        history.raise_to(&site.own_total());
        site.record_own(&persistent_totals(&history, now), now);
    }

    /// Writes the traffic history to disk if the totals have changed since the last write.
    pub(super) async fn save_if_changed(&self) {
        let now = (self.with_history(|history| history.total()), self.site.lock().clone());
        if *self.written.lock() != now {
            self.write().await;
        }
    }

    pub(super) async fn write(&self) {
        let (changes, site) = (self.with_history(History::take_changes), self.site.lock().clone());
        *self.written.lock() = (self.with_history(|history| history.total()), site.clone());
        let files = self.files.clone();
        let write = move || files.lock().write(changes, &site);
        if let Ok(Err(error)) = tasks::run_blocking("write the history", write).await {
            tracing::warn!(%error, "cannot save the traffic history");
        }
    }
}

impl HistoryFiles {
    fn write(&mut self, changes: HistoryChanges, site: &SiteHistory) -> std::io::Result<()> {
        let new = self.site.with_extension("new");
        std::fs::write(&new, serde_json::to_vec(site)?)?;
        std::fs::rename(new, &self.site)?;
        self.history.as_mut().map_or(Ok(()), |file| file.write(changes))
    }
}

fn persistent_totals(history: &History, now: Timestamp) -> PersistentTotals {
    let midnight = now.midnight();
    PersistentTotals { today: history.since(midnight, now), total: history.total(), midnight }
}

impl Components {
    pub(super) fn own_series(&self, span: TimeSpan) -> Series {
        self.recorder.with_history(|history| history.series(span, self.clock.wall_time()))
    }

    pub(super) fn own_recent_rates(&self) -> Series {
        self.recorder.with_history(|history| history.recent(TimeSpan::Hour, self.clock.wall_time()))
    }

    pub(super) fn own_hourly_traffic(&self, hours: usize) -> Vec<(Timestamp, TrafficTotals)> {
        self.recorder.with_history(|history| history.hourly_totals(self.clock.wall_time(), hours))
    }
}

/// Runs the sampling loop until the node stops.
pub(super) async fn record_periodically(components: Arc<Components>, mut stopping: watch::Receiver<bool>) {
    let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
    let (mut looks, mut index_losses) = (0u32, 0);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            _ = stopping.wait_for(|stop| *stop) => return,
        }
        components.recorder.record_sample(components.clock.wall_time(), &components.telemetry.traffic());
        components.update_roster();
        if components.events.listener_count() > 0 {
            components.refresh_reports().await;
            components.events.broadcast(|| pages::snapshot(&*components));
        }
        let losses = components.proxy.services().store.index_losses();
        if std::mem::replace(&mut index_losses, losses) != losses {
            let detail = "the cache index was unusable and is being rebuilt from the cached files".into();
            components.telemetry.count_and_record_failure(
                components.clock.now(),
                "index.redb",
                &Fault::new(Cause::Disk { detail }),
            );
        }
        looks += 1;
        if looks.is_multiple_of(SAMPLES_PER_EXCHANGE) {
            tokio::join!(
                components.exchange_traffic_totals(1),
                components.exchange_site_records(PEERS_PER_EXCHANGE, REPORT_TIMEOUT, false)
            );
        }
        components.save_site_records(looks.is_multiple_of(SAMPLES_PER_WRITE)).await;
        if looks.is_multiple_of(SAMPLES_PER_WRITE) {
            components.recorder.write().await;
            components.save_statistics().await;
        } else {
            components.recorder.save_if_changed().await;
        }
    }
}
