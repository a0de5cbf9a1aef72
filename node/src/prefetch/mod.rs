//! Downloads packages before clients request them: new versions of popular packages, and the packages listed in
//! `prepopulate` with their dependencies.
//!
//! The plan is based on the metadata that clients have requested through this node. Downloads work like client
//! requests: other nodes are tried first, each file crosses the uplink once, and its digest is verified. Each node
//! makes its own plan. If several nodes plan the same file, the file's coordinator (the node that grants its download
//! lease) downloads it, and the other nodes do so only if the coordinator is late. A zone with a slow link leaves the
//! downloads to its parent zone, and downloads a late file itself only while that link is idle.

mod configured;
mod import;
mod plan;
mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub use import::ImportHandle;
use plan::{PlanOptions, PlanReason, PlannedFile};

use crate::cluster::site::Site;
use crate::config;
use crate::content::Url;
use crate::fetch::{Fetcher, PrefetchThrottle};
use crate::os::clock::{Clock, Timestamp};
use crate::os::{entropy, tasks};
use crate::snapshots::Snapshots;
use crate::telemetry::status;

/// The demand at which a package counts as popular. Demand is a request count in which older requests weigh less.
const POPULAR_DEMAND_MIN: f64 = 1.5;

/// Maximum number of popular packages that are kept up to date.
const POPULAR_PACKAGES_MAX: usize = 2000;

/// How long to wait for the node that is responsible for a planned file (its coordinator) to download the file. After
/// this time, this node downloads the file itself.
const COORDINATOR_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check whether another node has downloaded a planned file, or whether a busy link has become idle.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for further metadata before planning, because many package indexes often follow the top-level
/// metadata.
const PLANNING_DELAY: Duration = Duration::from_millis(500);

/// How long the prefetcher relies on any node's last revalidation of metadata before it revalidates that metadata.
const METADATA_REVALIDATION_AGE_MAX: Duration = Duration::from_secs(600);

/// The maximum size of a prefetch plan, as a percentage of the cache size.
const PLAN_CACHE_PERCENT_MAX: u64 = 25;

/// A handle to the background task that downloads packages ahead of demand. It is cheap to clone.
#[derive(Clone)]
pub struct Prefetcher(Arc<PrefetcherInner>);

struct PrefetcherInner {
    config: config::Prefetcher,
    snapshots: Snapshots,
    fetcher: Fetcher,
    site: Site,
    clock: Clock,
    throttle: Arc<PrefetchThrottle>,
    state: Mutex<PrefetcherState>,
    /// Wakes the prefetcher when a prefetch round is requested manually.
    call: Notify,
}

#[derive(Default)]
struct PrefetcherState {
    activity: Activity,
    items: Vec<PrefetchItem>,
    missing: Vec<String>,
    is_truncated: bool,
    rounds: u64,
    /// Whether a prefetch round has been requested manually and has not started yet.
    is_triggered: bool,
    /// Whether the current prefetch round was requested manually, in which case it ignores the prefetch window.
    is_urgent: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Activity {
    #[default]
    Idle,
    /// Checking upstream for new metadata.
    Checking,
    Planning,
    Fetching,
    /// Waiting for the prefetch window, the configured time of day for prefetching, to begin.
    Waiting,
    /// Waiting until the link to the parent zone is free of other traffic.
    Yielding,
}

/// A planned download and its progress.
struct PrefetchItem {
    file: PlannedFile,
    phase: PrefetchPhase,
    /// When the file first appeared in a prefetch plan.
    since: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
enum PrefetchPhase {
    Waiting,
    Fetching,
    Present,
    Failed(String),
}

impl Prefetcher {
    pub fn new(config: config::Prefetcher, snapshots: Snapshots, site: Site, clock: Clock) -> Self {
        let throttle = Arc::new(PrefetchThrottle::new(config.rate_limit));
        let (fetcher, state, call) = (snapshots.fetcher.clone(), Mutex::default(), Notify::new());
        Self(Arc::new(PrefetcherInner { config, snapshots, fetcher, site, clock, throttle, state, call }))
    }

    /// Runs the prefetcher until the node stops. If prefetching is disabled, only manually requested rounds run.
    pub async fn run(self) {
        let mut changes = self.0.fetcher.services().options.generations.subscribe_to_parsed_metadata();
        let stagger = u64::from_le_bytes(entropy::random_bytes()[..8].try_into().unwrap_or_default());
        // Check metadata at startup, to finish what a previous run left undone and to prepare for the first client.
        let mut looks = self.should_prefetch_configured_repositories();
        loop {
            let is_called = std::mem::take(&mut self.lock_state().is_triggered);
            if is_called || self.0.config.enabled {
                self.run_round(looks || is_called, is_called).await;
            }
            // A manual round may have been requested while the previous round was waiting for the prefetch window. That
            // wait consumes the notification, so check the flag.
            if self.lock_state().is_triggered {
                continue;
            }
            let until_look = schedule::time_until_next_check(self.0.config.interval, self.0.clock.now().0, stagger);
            changes.mark_unchanged();
            tokio::select! {
                () = tokio::time::sleep(until_look), if self.0.config.enabled => looks = true,
                Ok(()) = changes.changed(), if self.0.config.enabled => {
                    tokio::time::sleep(PLANNING_DELAY).await;
                    looks = false;
                }
                () = self.0.call.notified() => {}
            }
        }
    }

    /// Requests an immediate prefetch round, regardless of the prefetch window. Returns the value that the round
    /// counter will have once that round has finished.
    pub fn request_immediate_round(&self) -> u64 {
        let mut state = self.lock_state();
        state.is_triggered = true;
        // Setting `is_urgent` also wakes a round that is waiting for the prefetch window.
        state.is_urgent = true;
        self.0.call.notify_one();
        state.rounds + 1 + u64::from(state.activity != Activity::Idle)
    }

    /// Returns the prefetcher's current activity and progress.
    pub fn status(&self) -> status::Prefetcher {
        let state = self.lock_state();
        let present = || state.items.iter().filter(|item| item.phase == PrefetchPhase::Present);
        let fetching = state.items.iter().find(|item| item.phase == PrefetchPhase::Fetching);
        let url = fetching.map(|item| self.0.fetcher.services().options.repos.resolve(&item.file.url).key.to_string());
        let downloads = self.0.fetcher.services().downloads.status(self.0.clock.now());
        let current = downloads.into_iter().find(|download| Some(&download.url) == url.as_ref());
        let bytes_wanted = state.items.iter().map(|item| item.file.size).sum();
        let bytes_present = present().map(|item| item.file.size).sum();
        let still = |current: &status::Download| u64::saturating_sub(bytes_wanted, bytes_present + current.bytes);
        status::Prefetcher {
            enabled: self.0.config.enabled,
            doing: self.describe_activity(state.activity),
            wanted: state.items.len() as u64,
            present: present().count() as u64,
            bytes_wanted,
            bytes_present,
            failed: state.items.iter().filter(|item| matches!(item.phase, PrefetchPhase::Failed(_))).count() as u64,
            seconds_left: current.as_ref().filter(|it| it.rate > 0).map(|current| still(current) / current.rate),
            current,
            missing: state.missing.clone(),
            is_cut: state.is_truncated,
            rounds: state.rounds,
        }
    }

    /// Returns the planned downloads, highest priority first.
    pub fn planned_files(&self) -> Vec<status::Prefetch> {
        let prefetch = |item: &PrefetchItem| status::Prefetch {
            name: item.file.name.clone(),
            version: item.file.version.clone(),
            bytes: item.file.size,
            url: item.file.url.to_string(),
            why: match item.file.reason {
                PlanReason::Popular(_) => "popular",
                PlanReason::Listed => "listed",
                PlanReason::Dependency => "needed",
            }
            .into(),
            state: match item.phase {
                PrefetchPhase::Waiting => "waiting",
                PrefetchPhase::Fetching => "fetching",
                PrefetchPhase::Present => "present",
                PrefetchPhase::Failed(_) => "failed",
            }
            .into(),
            error: match &item.phase {
                PrefetchPhase::Failed(why) => Some(why.clone()),
                _ => None,
            },
        };
        self.lock_state().items.iter().map(prefetch).collect()
    }

    fn describe_activity(&self, doing: Activity) -> String {
        let until_open = || self.time_until_window(self.0.clock.wall_time()).as_secs().div_ceil(60);
        match doing {
            Activity::Idle if self.0.config.enabled => "idle".into(),
            Activity::Idle => "off".into(),
            Activity::Checking => "looking for new metadata".into(),
            Activity::Planning => "planning".into(),
            Activity::Fetching => "fetching".into(),
            Activity::Yielding => "waiting for the link to the parent zone to be idle".into(),
            Activity::Waiting => format!("waiting {} min for the prefetch window", until_open()),
        }
    }

    fn time_until_window(&self, now: Timestamp) -> Duration {
        schedule::time_until_window(self.0.config.window, now.since(now.start_of_local_day()).as_secs())
    }

    /// Waits until the prefetch window is open and no busy link lies between this zone and upstream, unless the round
    /// was requested manually. Downloads are paused during the wait.
    async fn wait_until_prefetch_is_allowed(&self) {
        loop {
            let until_open = self.time_until_window(self.0.clock.wall_time());
            if until_open.is_zero() && !self.0.site.is_link_to_upstream_busy() || self.lock_state().is_urgent {
                self.0.throttle.set_downloads_allowed(true);
                return;
            }
            self.0.throttle.set_downloads_allowed(false);
            let activity = if until_open.is_zero() { Activity::Yielding } else { Activity::Waiting };
            let doing = std::mem::replace(&mut self.lock_state().activity, activity);
            tokio::select! {
                // Check again at least once a minute, in case the system clock is changed.
                () = tokio::time::sleep(if until_open.is_zero() { POLL_INTERVAL } else { until_open.min(Duration::from_secs(60)) }) => {}
                () = self.0.call.notified() => {}
            }
            self.lock_state().activity = doing;
        }
    }

    /// Runs one prefetch round: checks for new metadata if `looks` is set, makes a plan, and downloads the planned
    /// files.
    async fn run_round(&self, looks: bool, is_urgent: bool) {
        self.lock_state().is_urgent = is_urgent;
        self.wait_until_prefetch_is_allowed().await;
        if looks {
            self.refresh_repository_metadata().await;
        }
        loop {
            let mut changes = self.0.fetcher.services().options.generations.subscribe_to_parsed_metadata();
            self.update_plan().await;
            // Keep checking the prefetch window while downloading, so that downloads pause when the window closes.
            let closes = async {
                loop {
                    self.wait_until_prefetch_is_allowed().await;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                () = self.fetch_planned_files(is_urgent) => break,
                // New metadata requires a new prefetch plan. The current download continues, and the new plan reuses
                // that download.
                Ok(()) = changes.changed() => tokio::time::sleep(PLANNING_DELAY).await,
                () = closes => {}
            }
        }
        let mut state = self.lock_state();
        (state.activity, state.is_urgent) = (Activity::Idle, false);
        state.rounds += 1;
    }

    /// Revalidates the metadata of the repositories in use and downloads any missing package indexes.
    async fn refresh_repository_metadata(&self) {
        self.lock_state().activity = Activity::Checking;
        self.load_configured_repositories().await;
        let (now, age) = (self.0.clock.now(), (self.0.config.interval / 2).min(METADATA_REVALIDATION_AGE_MAX));
        let (snapshots, fetcher) = (&self.0.snapshots, &self.0.fetcher);
        for view in
            fetcher.services().options.generations.repository_views().iter().filter(|view| plan::is_in_use(view, now))
        {
            if let Err(fault) = snapshots.refresh_top_level(&view.url, age, &self.0.throttle).await {
                tracing::info!(url = %view.url, %fault, "the prefetcher cannot check for new metadata");
            }
        }
        for view in
            fetcher.services().options.generations.repository_views().iter().filter(|view| plan::is_in_use(view, now))
        {
            // Clients that already have the package indexes never request them from a new node, so fetch them here.
            self.fetch_initial_indexes(&view.url).await;
            for list in &view.missing {
                if let Err(fault) = snapshots.refresh_index(list, &self.0.throttle).await {
                    tracing::info!(url = %list.url, %fault, "the prefetcher cannot get a package index");
                }
            }
        }
    }

    async fn update_plan(&self) {
        self.lock_state().activity = Activity::Planning;
        let now = self.0.clock.now();
        let popular: Vec<(String, f64)> = match self.0.config.popular {
            true => {
                self.0.site.popular_packages(POPULAR_PACKAGES_MAX).into_iter().map(|it| (it.name, it.demand)).collect()
            }
            false => Vec::new(),
        };
        let popular: Vec<_> = popular.into_iter().filter(|(_, demand)| *demand >= POPULAR_DEMAND_MIN).collect();
        let (views, listed) =
            (self.0.fetcher.services().options.generations.repository_views(), self.0.config.prepopulate.clone());
        let bytes_max = self.0.fetcher.services().store.usage().limit_bytes / 100 * PLAN_CACHE_PERCENT_MAX;
        let made = tasks::run_blocking("plan", move || {
            plan::plan_prefetch(&views, PlanOptions { popular: &popular, listed: &listed, bytes_max }, now)
        });
        let Ok(made) =
            made.await.inspect_err(|error| tracing::error!(%error, "the prefetcher cannot plan its downloads"))
        else {
            return;
        };
        let since: BTreeMap<Url, Timestamp> =
            self.lock_state().items.iter().map(|item| (item.file.url.clone(), item.since)).collect();
        let mut items = Vec::with_capacity(made.files.len());
        for wanted in made.files {
            let is_present = self.0.fetcher.is_cached_in_site(&wanted.url, wanted.checksum.as_ref()).await;
            let phase = if is_present { PrefetchPhase::Present } else { PrefetchPhase::Waiting };
            items.push(PrefetchItem { since: since.get(&wanted.url).copied().unwrap_or(now), file: wanted, phase });
        }
        let mut state = self.lock_state();
        (state.items, state.missing, state.is_truncated) = (items, made.missing, made.is_truncated);
    }

    /// Downloads the planned files: first the files for which this node is the coordinator, then the files that other
    /// nodes have not fetched.
    async fn fetch_planned_files(&self, is_urgent: bool) {
        self.lock_state().activity = Activity::Fetching;
        for is_own in [true, false] {
            for index in 0.. {
                let (wanted, since) = match self.lock_state().items.get(index) {
                    Some(item) if item.phase == PrefetchPhase::Waiting => (item.file.clone(), item.since),
                    Some(_) => continue,
                    None => break,
                };
                let fetcher = &self.0.fetcher;
                if is_own && !is_urgent && !self.is_coordinator_for(&wanted) {
                    continue;
                }
                if !is_own && !is_urgent && self.wait_for_peer_download(&wanted, since).await {
                    self.set_phase(index, PrefetchPhase::Present);
                    continue;
                }
                self.set_phase(index, PrefetchPhase::Fetching);
                let fetched = match fetcher.is_cached_in_site(&wanted.url, wanted.checksum.as_ref()).await {
                    true => Ok(()),
                    false => fetcher.prefetch(&wanted.url, wanted.checksum.as_ref(), &self.0.throttle).await,
                };
                self.set_phase(index, match fetched {
                    Ok(()) => PrefetchPhase::Present,
                    Err(fault) => {
                        tracing::info!(url = %wanted.url, %fault, "the prefetcher cannot download a file; it will retry in the next round");
                        PrefetchPhase::Failed(fault.to_string())
                    }
                });
            }
        }
    }

    /// Returns whether this node is responsible for prefetching the file. That is the case if this node is the file's
    /// coordinator and its zone does not download through a parent zone.
    fn is_coordinator_for(&self, wanted: &PlannedFile) -> bool {
        let (key, classified) = self.0.fetcher.services().options.resolve_url(&wanted.url, wanted.checksum.as_ref());
        self.0.site.is_alone() || self.0.site.should_prefetch(&classified.lookup_key(&key))
    }

    /// Waits until `COORDINATOR_DOWNLOAD_TIMEOUT` after `since` for another node to download the file. Returns whether
    /// any node has now cached the file.
    async fn wait_for_peer_download(&self, wanted: &PlannedFile, since: Timestamp) -> bool {
        loop {
            if self.0.fetcher.is_cached_in_site(&wanted.url, wanted.checksum.as_ref()).await {
                return true;
            }
            if self.0.clock.now().since(since) >= COORDINATOR_DOWNLOAD_TIMEOUT {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn set_phase(&self, index: usize, phase: PrefetchPhase) {
        if let Some(item) = self.lock_state().items.get_mut(index) {
            item.phase = phase;
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, PrefetcherState> {
        self.0.state.lock()
    }
}
