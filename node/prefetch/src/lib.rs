//! Downloads packages before clients request them: the files that the next upgrade of the popular packages needs, and
//! the packages listed in `prepopulate` with their dependencies.
//!
//! The plan is based on the metadata that clients have requested through this node, and on the package requests that
//! all nodes have counted. Downloads work like client
//! requests: other nodes are tried first, each file crosses the uplink once, and its digest is verified. Each node
//! makes its own plan. If several nodes plan the same file, the file's coordinator (the node that grants its download
//! lease) downloads it, and the other nodes do so only if the coordinator is late. A zone with a slow link leaves the
//! downloads to its parent zone, and downloads a late file itself only while that link is idle.
//!
//! A round of prefetching takes these steps:
//!
//! 1. `popularity.rs` adds up the request counts of all nodes. `baseline.rs` supplies the metadata of the last round,
//!    if the node no longer retains it.
//! 2. `plan/closure.rs` follows the dependencies of the popular packages, once in the earlier and once in the current
//!    metadata. `plan/upgrades.rs` selects the difference, and `plan.rs` applies the limits.
//! 3. `lib.rs` downloads the files, and `usage.rs` tracks whether any node's clients request them.
//!
//! `preparation/` keeps the packages that an administrator has named in `imirror prefetch run`.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod baseline;
mod configured;
mod import;
mod plan;
mod popularity;
mod preparation;
mod schedule;
mod usage;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use baseline::PlannedMetadata;
use imirror_base::config;
use imirror_base::fault::Fault;
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::{entropy, tasks};
use imirror_cluster::queries::PeerQuery;
use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_content::repository::{KnownRepositories, MetadataGenerations, RepositoryView};
use imirror_fetch::{
    ActiveDownloads, FetchComponents, FetchPlanner, FilePrefetcher, NodeHandles, PeerFetcher, PrefetchThrottle,
};
use imirror_snapshots::RepositorySnapshots;
use imirror_store::Store;
use imirror_telemetry::status;
use imirror_upstream::{Routes, UpstreamClient};
pub use import::{ImportHandle, PackageDirectory};
use plan::{PlanOptions, PlannedFile, PrefetchPlan, PrefetchReason, RequestCounts};
use popularity::{NAMES_PER_NODE_MAX, PeerRequestCounts};
pub use preparation::{Preparer, ProtectedFiles};
use usage::UsageTracker;

/// How long the prefetcher waits for the peers' responses to a query.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer's request counts are reused for this long, because every new package index leads to a new plan.
const PEER_REQUEST_COUNTS_AGE_MAX: Duration = Duration::from_secs(600);

/// Maximum number of popular packages that are kept up to date.
const POPULAR_PACKAGES_MAX: usize = 2000;

/// How long to wait for the node that is responsible for a planned file (its coordinator) to download the file. After
/// this time, this node downloads the file itself.
const PEER_PREFETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check whether another node has downloaded a planned file, or whether a busy link has become idle.
const WAITING_PREFETCH_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait after new metadata has been parsed before deciding what to prefetch, because many package indexes
/// often arrive in quick succession.
const DELAY_AFTER_NEW_METADATA: Duration = Duration::from_millis(500);

/// The prefetcher does not revalidate repository metadata if any node has revalidated it within this time.
const METADATA_REVALIDATION_AGE_MAX: Duration = Duration::from_secs(600);

/// The maximum total size of the files selected for prefetching, as a percentage of the cache size.
const PREFETCH_CACHE_PERCENT_MAX: u64 = 25;

/// A handle to the background task that downloads packages ahead of demand. It is cheap to clone.
#[derive(Clone)]
pub struct Prefetcher(Arc<PrefetcherInner>);

struct PrefetcherInner {
    config: config::Prefetcher,
    snapshots: RepositorySnapshots,
    store: Store,
    routes: Arc<Routes>,
    upstreams: Arc<UpstreamClient>,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    planner: Arc<FetchPlanner>,
    peers: Arc<PeerFetcher>,
    file_prefetcher: Arc<FilePrefetcher>,
    site: Site,
    clock: Clock,
    throttle: Arc<PrefetchThrottle>,
    state: Mutex<PrefetcherState>,
    peer_requests: Mutex<PeerRequestCounts>,
    usage: UsageTracker,
    /// Wakes the prefetcher when a prefetch round is requested manually.
    trigger: Notify,
}

#[derive(Default)]
struct PrefetcherState {
    activity: PrefetcherActivity,
    items: Vec<PrefetchItem>,
    missing: Vec<String>,
    is_truncated: bool,
    /// The metadata for which the last finished round was planned.
    planned_metadata: PlannedMetadata,
    rounds: u64,
    /// Whether a prefetch round has been requested manually and has not started yet.
    is_triggered: bool,
    /// Whether the current prefetch round was requested manually, in which case it ignores the configured time of day
    /// for prefetching.
    is_urgent: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PrefetcherActivity {
    #[default]
    Idle,
    /// Checking upstream for new metadata.
    Checking,
    Planning,
    Fetching,
    /// Waiting for the prefetch window, the configured time of day for prefetching, to begin.
    Waiting,
    /// Waiting until the slow link through which this node's network zone downloads is free of other traffic.
    Yielding,
}

/// A planned download and its progress.
struct PrefetchItem {
    file: PlannedFile,
    phase: PrefetchItemState,
    /// When the file first appeared in a prefetch plan.
    since: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
enum PrefetchItemState {
    Waiting,
    Fetching,
    Present,
    Failed(String),
}

/// The events that start a prefetch round. An event that occurs during a round stays pending until it has been handled.
struct RoundSchedule {
    /// Signals metadata that has been parsed since the last plan was made.
    parsed_metadata: watch::Receiver<()>,
    /// When the repositories must next be checked for new metadata.
    next_check: Instant,
    /// A random number that delays this node's checks slightly relative to those of other nodes.
    stagger: u64,
}

impl Prefetcher {
    /// Creates the prefetcher, which keeps its statistics in `state_dir`.
    pub fn new(
        config: config::Prefetcher,
        state_dir: &Path,
        snapshots: RepositorySnapshots,
        node: &NodeHandles,
        fetch: &FetchComponents,
    ) -> Self {
        let throttle = Arc::new(PrefetchThrottle::new(config.rate_limit));
        let state = Mutex::default();
        let trigger = Notify::new();
        let peer_requests = Mutex::default();
        let usage = UsageTracker::new(state_dir, node.site.clone(), node.clock.clone());
        Self(Arc::new(PrefetcherInner {
            config,
            snapshots,
            store: node.store.clone(),
            routes: node.upstream.routes.clone(),
            upstreams: node.upstream.client.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            planner: fetch.planner.clone(),
            peers: fetch.peers.clone(),
            file_prefetcher: fetch.file_prefetcher.clone(),
            site: node.site.clone(),
            clock: node.clock.clone(),
            throttle,
            state,
            peer_requests,
            usage,
            trigger,
        }))
    }

    /// Runs the prefetcher until the node stops. If prefetching is disabled, only manually requested rounds run.
    pub async fn run(self) {
        self.0.usage.restore().await;
        tokio::join!(self.run_rounds(), self.0.usage.track(self.0.config.interval));
    }

    /// Saves how much of the prefetched data clients have requested. Call this when the node shuts down.
    pub async fn save_statistics(&self) {
        self.0.usage.save_if_changed().await;
    }

    async fn run_rounds(&self) {
        let mut schedule = RoundSchedule {
            parsed_metadata: self.0.generations.subscribe_to_parsed_metadata(),
            next_check: Instant::now(),
            stagger: u64::from_le_bytes(entropy::random_bytes()[..8].try_into().unwrap_or_default()),
        };
        // Check metadata at startup, to finish what a previous run left undone and to prepare for the first client.
        if !self.should_prefetch_configured_repositories() {
            self.schedule_next_check(&mut schedule);
        }
        loop {
            let is_triggered = std::mem::take(&mut self.lock_state().is_triggered);
            if is_triggered || self.0.config.enabled {
                self.plan_and_prefetch(&mut schedule, is_triggered).await;
            }
            // An operator may have requested a prefetch while the previous run was waiting for the configured time of
            // day. That wait consumes the notification, so check the flag.
            if self.lock_state().is_triggered {
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep_until(schedule.next_check), if self.0.config.enabled => {}
                Ok(()) = schedule.parsed_metadata.changed(), if self.0.config.enabled => {
                    tokio::time::sleep(DELAY_AFTER_NEW_METADATA).await;
                }
                () = self.0.trigger.notified() => {}
            }
        }
    }

    fn schedule_next_check(&self, schedule: &mut RoundSchedule) {
        let interval = self.0.config.interval;
        let now = self.0.clock.now();
        schedule.next_check = Instant::now() + schedule::time_until_metadata_check(interval, now.0, schedule.stagger);
    }

    /// Requests an immediate prefetch run, regardless of the configured time of day. Returns the value that the counter
    /// of finished runs (`rounds` in the status) will have once that run has finished.
    pub fn request_immediate_prefetch(&self) -> u64 {
        let mut state = self.lock_state();
        state.is_triggered = true;
        // Setting `is_urgent` also wakes a round that is waiting for the prefetch window.
        state.is_urgent = true;
        self.0.trigger.notify_one();
        state.rounds + 1 + u64::from(state.activity != PrefetcherActivity::Idle)
    }

    /// Returns the prefetcher's current activity and progress.
    pub fn status(&self) -> status::PrefetcherStatus {
        let prefetched_bytes = self.0.usage.totals();
        let state = self.lock_state();
        let present = || state.items.iter().filter(|item| item.phase == PrefetchItemState::Present);
        let fetching = state.items.iter().find(|item| item.phase == PrefetchItemState::Fetching);
        let url = fetching.map(|item| self.0.repos.resolve(&item.file.url).key.to_string());
        let downloads = self.0.downloads.status(self.0.clock.now());
        let current = downloads.into_iter().find(|download| Some(&download.url) == url.as_ref());
        let bytes_wanted = state.items.iter().map(|item| item.file.size).sum();
        let bytes_present = present().map(|item| item.file.size).sum();
        let bytes_left =
            |current: &status::DownloadProgress| u64::saturating_sub(bytes_wanted, bytes_present + current.bytes);
        status::PrefetcherStatus {
            enabled: self.0.config.enabled,
            doing: self.describe_activity(state.activity),
            wanted: state.items.len() as u64,
            present: present().count() as u64,
            bytes_wanted,
            bytes_present,
            failed: state.items.iter().filter(|item| matches!(item.phase, PrefetchItemState::Failed(_))).count() as u64,
            seconds_left: current.as_ref().filter(|it| it.rate > 0).map(|current| bytes_left(current) / current.rate),
            current,
            missing: state.missing.clone(),
            is_cut: state.is_truncated,
            rounds: state.rounds,
            prefetched_bytes,
        }
    }

    /// Returns the planned downloads, highest priority first.
    pub fn planned_files(&self) -> Vec<status::PrefetchPackageStatus> {
        let prefetch = |item: &PrefetchItem| status::PrefetchPackageStatus {
            name: item.file.name.clone(),
            version: item.file.version.clone(),
            bytes: item.file.size,
            url: item.file.url.to_string(),
            why: match item.file.reason {
                PrefetchReason::Popular(_) => "popular",
                PrefetchReason::Listed => "listed",
                PrefetchReason::Dependency => "needed",
            }
            .into(),
            requests: match item.file.reason {
                PrefetchReason::Popular(requests) => Some(requests),
                PrefetchReason::Listed | PrefetchReason::Dependency => None,
            },
            needed_by: item.file.needed_by.clone(),
            state: match item.phase {
                PrefetchItemState::Waiting => "waiting",
                PrefetchItemState::Fetching => "fetching",
                PrefetchItemState::Present => "present",
                PrefetchItemState::Failed(_) => "failed",
            }
            .into(),
            error: match &item.phase {
                PrefetchItemState::Failed(error) => Some(error.clone()),
                _ => None,
            },
        };
        self.lock_state().items.iter().map(prefetch).collect()
    }

    fn describe_activity(&self, activity: PrefetcherActivity) -> String {
        let until_open = || self.time_until_prefetch_hours(self.0.clock.wall_time()).as_secs().div_ceil(60);
        match activity {
            PrefetcherActivity::Idle if self.0.config.enabled => "idle".into(),
            PrefetcherActivity::Idle => "off".into(),
            PrefetcherActivity::Checking => "looking for new metadata".into(),
            PrefetcherActivity::Planning => "planning".into(),
            PrefetcherActivity::Fetching => "fetching".into(),
            PrefetcherActivity::Yielding => "waiting for the link to the parent zone to be idle".into(),
            PrefetcherActivity::Waiting => format!("waiting {} min for the prefetch window", until_open()),
        }
    }

    fn time_until_prefetch_hours(&self, now: Timestamp) -> Duration {
        schedule::time_until_prefetch_hours(self.0.config.window, now.since(now.start_of_local_day()).as_secs())
    }

    /// Waits until it is the configured time of day for prefetching and no link between this node's network zone and
    /// upstream is busy. Prefetch downloads are paused during the wait. A manually requested run does not wait.
    async fn wait_until_prefetch_is_allowed(&self) {
        loop {
            let until_open = self.time_until_prefetch_hours(self.0.clock.wall_time());
            if until_open.is_zero() && !self.0.site.is_link_to_upstream_busy() || self.lock_state().is_urgent {
                self.0.throttle.set_downloads_allowed(true);
                return;
            }
            self.0.throttle.set_downloads_allowed(false);
            let activity =
                if until_open.is_zero() { PrefetcherActivity::Yielding } else { PrefetcherActivity::Waiting };
            let previous_activity = std::mem::replace(&mut self.lock_state().activity, activity);
            tokio::select! {
                // Check again at least once a minute, in case the system clock is changed.
                () = tokio::time::sleep(if until_open.is_zero() { WAITING_PREFETCH_POLL_INTERVAL } else { until_open.min(Duration::from_secs(60)) }) => {}
                () = self.0.trigger.notified() => {}
            }
            self.lock_state().activity = previous_activity;
        }
    }

    /// Runs one prefetch round: checks for new metadata if that is due or the round is urgent, makes a plan, and
    /// downloads the planned files.
    async fn plan_and_prefetch(&self, schedule: &mut RoundSchedule, is_urgent: bool) {
        self.lock_state().is_urgent = is_urgent;
        self.wait_until_prefetch_is_allowed().await;
        // The check may have become due during the wait, which can last for most of a day.
        if is_urgent || schedule.next_check <= Instant::now() {
            self.refresh_repository_metadata().await;
            self.schedule_next_check(schedule);
        }
        let planned_metadata = loop {
            schedule.parsed_metadata.mark_unchanged();
            let mut views = self.permitted_repositories();
            self.lock_state().planned_metadata.extend_history(&mut views);
            let planned_metadata = PlannedMetadata::of_views(&views);
            self.update_plan(views, is_urgent).await;
            // Keep checking the time while downloading, so that downloads pause when the configured hours for
            // prefetching end.
            let enforce_window = async {
                loop {
                    self.wait_until_prefetch_is_allowed().await;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                () = self.fetch_planned_files(is_urgent) => break planned_metadata,
                // New metadata requires a new prefetch plan. The current download continues, and the new plan reuses
                // that download.
                Ok(()) = schedule.parsed_metadata.changed() => tokio::time::sleep(DELAY_AFTER_NEW_METADATA).await,
                () = enforce_window => {}
            }
        };
        let mut state = self.lock_state();
        state.planned_metadata = planned_metadata;
        state.activity = PrefetcherActivity::Idle;
        state.is_urgent = false;
        state.rounds += 1;
    }

    /// Returns the known repositories, except those whose hosts the administrator has excluded since they were used.
    fn permitted_repositories(&self) -> Vec<RepositoryView> {
        let mut views = self.0.generations.repository_views();
        views.retain(|view| self.0.routes.permits_own_work_on(&view.url));
        views
    }

    /// Revalidates the metadata of the repositories in use and downloads any missing package indexes.
    async fn refresh_repository_metadata(&self) {
        self.lock_state().activity = PrefetcherActivity::Checking;
        if self.should_prefetch_configured_repositories() {
            self.load_configured_repositories().await;
        }
        let now = self.0.clock.now();
        let age = (self.0.config.interval / 2).min(METADATA_REVALIDATION_AGE_MAX);
        let snapshots = &self.0.snapshots;
        let repositories_in_use = || {
            let views = self.permitted_repositories();
            views.into_iter().filter(|view| plan::is_repository_in_use(view, now))
        };
        for view in repositories_in_use() {
            if let Err(fault) = snapshots.metadata.prefetch_top_level_metadata(&view.url, age, &self.0.throttle).await {
                tracing::info!(url = %view.url, %fault, "the prefetcher cannot check for new metadata");
            }
        }
        // The list is read again, because new top-level metadata changes which package indexes are missing.
        for view in repositories_in_use() {
            // Clients that already have the package indexes never request them from a new node, so fetch them here.
            self.fetch_initial_indexes(&view.url).await;
            for index in &view.missing {
                if let Err(fault) = snapshots.metadata.prefetch_package_index(index, &self.0.throttle).await {
                    tracing::info!(url = %index.url, %fault, "the prefetcher cannot get a package index");
                }
            }
        }
    }

    /// Returns how often the clients of all nodes have requested each package. A manually requested round does not
    /// reuse the peers' earlier responses.
    async fn site_request_counts(&self, is_urgent: bool) -> RequestCounts {
        let site = &self.0.site;
        let now = self.0.clock.now();
        let age = if is_urgent { Duration::ZERO } else { PEER_REQUEST_COUNTS_AGE_MAX.min(self.0.config.interval / 2) };
        let mut peers = site.status().members;
        peers.retain(|peer| !self.0.peer_requests.lock().are_newer_than(peer.node, age, now));
        let responses = site.query_peers(&peers, &PeerQuery::PackageRequestCounts, PEER_QUERY_TIMEOUT).await;
        let own = site.local_package_request_counts();
        let gossiped = site.popular_packages(NAMES_PER_NODE_MAX).into_iter().map(|it| (it.name, it.demand));
        let mut peer_requests = self.0.peer_requests.lock();
        peer_requests.update(responses, now);
        peer_requests.site_totals(&own, gossiped)
    }

    async fn make_plan(&self, views: Vec<RepositoryView>, requests: RequestCounts) -> std::io::Result<PrefetchPlan> {
        let listed = self.0.config.prepopulate.clone();
        let now = self.0.clock.now();
        let bytes_max = self.0.store.usage().limit_bytes / 100 * PREFETCH_CACHE_PERCENT_MAX;
        run_planning(move || {
            let options = PlanOptions {
                requests: &requests,
                popular_max: POPULAR_PACKAGES_MAX,
                listed: &listed,
                is_for_outage: false,
                bytes_max,
            };
            plan::plan_prefetch(&views, options, now)
        })
        .await
    }

    async fn update_plan(&self, views: Vec<RepositoryView>, is_urgent: bool) {
        self.lock_state().activity = PrefetcherActivity::Planning;
        let requests = if self.0.config.popular { self.site_request_counts(is_urgent).await } else { BTreeMap::new() };
        let new_plan = match self.make_plan(views, requests).await {
            Ok(new_plan) => new_plan,
            Err(error) => return tracing::error!(%error, "the prefetcher cannot plan its downloads"),
        };
        let now = self.0.clock.now();
        let since: BTreeMap<Url, Timestamp> =
            self.lock_state().items.iter().map(|item| (item.file.url.clone(), item.since)).collect();
        let mut items = Vec::with_capacity(new_plan.files.len());
        for file in new_plan.files {
            let is_present = self.0.peers.is_cached_on_any_node(&file.url, file.checksum.as_ref()).await;
            let phase = if is_present { PrefetchItemState::Present } else { PrefetchItemState::Waiting };
            items.push(PrefetchItem { since: since.get(&file.url).copied().unwrap_or(now), file, phase });
        }
        let mut state = self.lock_state();
        state.items = items;
        state.missing = new_plan.missing;
        state.is_truncated = new_plan.is_truncated;
    }

    /// Downloads the files selected for prefetching. Each file is assigned to one node, so this node first downloads
    /// the files assigned to it, and then the files that the other nodes have not fetched in time.
    async fn fetch_planned_files(&self, is_urgent: bool) {
        self.lock_state().activity = PrefetcherActivity::Fetching;
        for is_own in [true, false] {
            for index in 0.. {
                let (file, planned_at) = match self.lock_state().items.get(index) {
                    Some(item) if item.phase == PrefetchItemState::Waiting => (item.file.clone(), item.since),
                    Some(_) => continue,
                    None => break,
                };
                if is_own && !is_urgent && !self.is_responsible_for_file(&file) {
                    continue;
                }
                if !is_own && !is_urgent && self.wait_for_peer_download(&file, planned_at).await {
                    self.set_item_state(index, PrefetchItemState::Present);
                    continue;
                }
                self.set_item_state(index, PrefetchItemState::Fetching);
                // A new plan can interrupt this loop. The download then continues, and must still be counted.
                let (this, planned) = (self.clone(), file.clone());
                let fetched = tasks::spawn("prefetch a file", async move { this.fetch_unless_cached(&planned).await });
                let fetched = fetched.await.unwrap_or_else(|_| Err(Fault::internal("the download was interrupted")));
                self.set_item_state(index, match fetched {
                    Ok(()) => PrefetchItemState::Present,
                    Err(fault) => {
                        tracing::info!(url = %file.url, %fault, "the prefetcher cannot download a file; it will retry in the next round");
                        PrefetchItemState::Failed(fault.to_string())
                    }
                });
            }
        }
    }

    /// Downloads a file unless a node has it, and starts to track its usage.
    async fn fetch_unless_cached(&self, file: &PlannedFile) -> Result<(), Fault> {
        let checksum = file.checksum.as_ref();
        if self.0.peers.is_cached_on_any_node(&file.url, checksum).await {
            return Ok(());
        }
        // A file that came from a peer is not counted, so that the sum over all nodes counts each file once.
        if let Some(size) = self.0.file_prefetcher.prefetch(&file.url, checksum, &self.0.throttle).await? {
            let (url, expected) = self.0.planner.cache_url_and_expected_content(&file.url, checksum);
            self.0.usage.record_prefetch([expected.cache_lookup_key(&url), url.key_hash()], size);
        }
        Ok(())
    }

    /// Returns whether this node is responsible for prefetching the file. All nodes derive the same responsible node
    /// (the coordinator) from the file's cache key. A node whose network zone downloads through another zone is never
    /// responsible.
    fn is_responsible_for_file(&self, file: &PlannedFile) -> bool {
        let (key, classified) = self.0.planner.cache_url_and_expected_content(&file.url, file.checksum.as_ref());
        self.0.site.has_no_peers() || self.0.site.is_first_to_prefetch(&classified.cache_lookup_key(&key))
    }

    /// Waits until `PEER_PREFETCH_TIMEOUT` after `planned_at` for another node to download the file. Returns whether
    /// any node has now cached the file.
    async fn wait_for_peer_download(&self, file: &PlannedFile, planned_at: Timestamp) -> bool {
        loop {
            if self.0.peers.is_cached_on_any_node(&file.url, file.checksum.as_ref()).await {
                return true;
            }
            if self.0.clock.now().since(planned_at) >= PEER_PREFETCH_TIMEOUT {
                return false;
            }
            tokio::time::sleep(WAITING_PREFETCH_POLL_INTERVAL).await;
        }
    }

    fn set_item_state(&self, index: usize, phase: PrefetchItemState) {
        if let Some(item) = self.lock_state().items.get_mut(index) {
            item.phase = phase;
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, PrefetcherState> {
        self.0.state.lock()
    }
}

/// Runs `work` on a thread with the lowest priority, so that planning takes no CPU time from clients.
async fn run_planning<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    // The runtime's thread pool is unsuitable, because a thread cannot raise its priority again.
    std::thread::Builder::new().name("plan".into()).spawn(move || {
        tasks::set_lowest_thread_priority();
        let _ = sender.send(work());
    })?;
    receiver.await.map_err(std::io::Error::other)
}
