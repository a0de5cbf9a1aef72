//! Turns samples of the traffic counters into this node's traffic history, and saves the history.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use imirror_base::os::clock::Timestamp;
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_telemetry::history::{
    HistoryChanges, HistoryFile, SiteTrafficTotals, TotalsByNode, TrafficHistory, TrafficTotals,
};
use imirror_telemetry::status::{DailyAndAllTimeTraffic, TrafficSinceStart};
use parking_lot::Mutex;

/// This node's traffic history and the traffic totals of all nodes in the site, together with the files in which both
/// are saved.
pub(super) struct TrafficRecorder {
    history: Mutex<TrafficHistory>,
    site_totals: Mutex<SiteTrafficTotals>,
    /// The totals that were last written to disk, used to skip writes when nothing has changed. The lock is held during
    /// a write, so that no caller takes the totals for saved before the write has finished.
    last_saved: tokio::sync::Mutex<(TrafficTotals, SiteTrafficTotals)>,
    files: Arc<Mutex<TrafficHistoryFiles>>,
}

struct TrafficHistoryFiles {
    /// The history file, or `None` if it could not be opened. The history is then kept in memory only.
    history: Option<HistoryFile>,
    site: PathBuf,
}

impl TrafficRecorder {
    /// Opens the traffic history files in the state directory. `site` is the site's ID, and `own_id` is this node's ID.
    /// Does blocking disk I/O.
    pub(super) fn open(dir: &Path, site: String, own_id: String, now: Timestamp) -> Self {
        let path = dir.join("traffic");
        let opened = HistoryFile::open(&path, &dir.join("history")).inspect_err(|error| {
            tracing::warn!(%error, file = %path.display(), "cannot open the traffic history file, so new traffic statistics will be lost on restart");
        });
        let (file, history) =
            opened.map_or_else(|_| (None, TrafficHistory::default()), |(file, history)| (Some(file), history));
        let files = TrafficHistoryFiles { history: file, site: dir.join("traffic-of-site") };
        let saved = std::fs::read(&files.site).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let saved: SiteTrafficTotals = saved.unwrap_or_default();
        let recorder = Self {
            site_totals: Mutex::new(saved.resume_after_restart(
                site,
                own_id,
                &today_and_all_time_totals(&history, now),
            )),
            history: Mutex::new(history),
            last_saved: tokio::sync::Mutex::default(),
            files: Arc::new(Mutex::new(files)),
        };
        recorder.merge_peer_totals(&TotalsByNode::new(), now);
        recorder
    }

    /// Counts all further traffic under the node ID `own_id`. The traffic so far stays with the former ID.
    pub(super) fn continue_under_new_id(&self, site: String, own_id: String, now: Timestamp) {
        let history = self.history.lock();
        let mut totals = self.site_totals.lock();
        let counted = today_and_all_time_totals(&history, now);
        *totals = std::mem::take(&mut *totals).resume_after_restart(site, own_id, &counted);
    }

    pub(super) fn with_history<T>(&self, work: impl FnOnce(&mut TrafficHistory) -> T) -> T {
        work(&mut self.history.lock())
    }

    /// Samples the traffic counters, and returns this node's up-to-date traffic totals.
    pub(super) fn sample_and_get_totals(&self, now: Timestamp, traffic: &TrafficSinceStart) -> DailyAndAllTimeTraffic {
        self.record_sample(now, traffic);
        self.with_history(|history| today_and_all_time_totals(history, now))
    }

    /// Returns the traffic totals summed over all nodes.
    pub(super) fn site_traffic_totals(&self, now: Timestamp) -> DailyAndAllTimeTraffic {
        self.site_totals.lock().site_totals(now.start_of_local_day())
    }

    /// Returns the traffic totals of each known node, to be sent to a peer.
    pub(super) fn traffic_totals_by_node(&self) -> TotalsByNode {
        self.site_totals.lock().totals_by_node().clone()
    }

    /// Returns this node's traffic totals for today and since its first start, to be reported to peers.
    pub(super) fn own_traffic_totals(&self, now: Timestamp) -> DailyAndAllTimeTraffic {
        let totals = self.with_history(|history| today_and_all_time_totals(history, now));
        self.site_totals.lock().own_totals_to_report(&totals)
    }

    pub(super) fn record_sample(&self, now: Timestamp, traffic: &TrafficSinceStart) {
        self.with_history(|history| history.record_counter_sample(now, TrafficTotals::from(traffic)));
        self.merge_peer_totals(&TotalsByNode::new(), now);
    }

    /// Merges the per-node traffic totals that a peer sent into this node's table of all nodes' totals, and updates
    /// this node's own row in that table.
    pub(super) fn merge_peer_totals(&self, totals_by_node: &TotalsByNode, now: Timestamp) {
        let mut history = self.history.lock();
        let mut site = self.site_totals.lock();
        totals_by_node.iter().for_each(|(node, totals)| site.merge_node_totals(node, *totals, now));
        history.raise_totals_to(&site.own_totals_from_site_copy());
        site.record_own_totals(&today_and_all_time_totals(&history, now), now);
    }

    /// Writes the traffic history to disk if the totals have changed since the last write.
    pub(super) async fn save_if_changed(&self) {
        let totals = (self.with_history(|history| history.all_time_totals()), self.site_totals.lock().clone());
        if *self.last_saved.lock().await != totals {
            self.save().await;
        }
    }

    pub(super) async fn save(&self) {
        let mut last_saved = self.last_saved.lock().await;
        let (changes, totals) =
            self.with_history(|history| (history.take_unsaved_changes(), history.all_time_totals()));
        let site = self.site_totals.lock().clone();
        let saved = (totals, site.clone());
        let files = self.files.clone();
        let write = move || files.lock().write(changes, &site);
        if let Ok(Err(error)) = tasks::run_blocking("save the traffic history", write).await {
            tracing::warn!(%error, "cannot save the traffic history");
        }
        *last_saved = saved;
    }
}

impl TrafficHistoryFiles {
    fn write(&mut self, changes: HistoryChanges, site: &SiteTrafficTotals) -> std::io::Result<()> {
        // The history comes first, because it is overwritten in place, which works even on a full disk.
        self.history.as_mut().map_or(Ok(()), |file| file.write(changes))?;
        // The totals change every few seconds, and the peers have copies of them.
        replace_file(&self.site, &serde_json::to_vec(site)?, FileMode::Default, Durability::Unsynced)
    }
}

fn today_and_all_time_totals(history: &TrafficHistory, now: Timestamp) -> DailyAndAllTimeTraffic {
    let midnight = now.start_of_local_day();
    DailyAndAllTimeTraffic { today: history.traffic_since(midnight, now), total: history.all_time_totals(), midnight }
}
