//! Downloads packages before clients request them: new versions of popular packages, and the packages listed in
//! `prepopulate` with their dependencies.
//!
//! The plan is based on the metadata that clients have requested through this node. Downloads work like client
//! requests: other nodes are tried first, each file crosses the uplink once, and its digest is verified. Each node
//! makes its own plan. If several nodes plan the same file, its coordinator downloads it, and the others take over if
//! that does not happen in time.

mod configured;
mod import;
mod plan;
mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub use import::Importing;
use plan::{Wanted, Why, Wishes};

use crate::cluster::site::Site;
use crate::config;
use crate::content::Url;
use crate::fetch::{Fetcher, Pace};
use crate::os::clock::{Clock, Timestamp};
use crate::os::{entropy, tasks};
use crate::snapshots::Snapshots;
use crate::telemetry::status;

/// The demand at which a package counts as popular. Demand is a request count in which older requests weigh less.
const POPULAR_FROM: f64 = 1.5;

/// Maximum number of popular packages that are kept up to date.
const POPULAR_MAX: usize = 2000;

/// How long to wait for a file's coordinator to download it before this node does so.
const GRACE: Duration = Duration::from_secs(60);

/// How often to check whether the coordinator has downloaded a file.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// How long to wait for further metadata before planning, because many package indexes often follow the top-level
/// metadata.
const GATHER: Duration = Duration::from_millis(500);

/// How long the site reuses upstream's response about metadata before the prefetcher revalidates it.
const SITE_REMEMBERS: Duration = Duration::from_secs(600);

/// The maximum size of a prefetch plan, as a percentage of the cache size.
const OF_CACHE: u64 = 25;

/// A handle to the background task that downloads packages ahead of demand. It is cheap to clone.
#[derive(Clone)]
pub struct Prefetcher(Arc<Inner>);

struct Inner {
    config: config::Prefetcher,
    snapshots: Snapshots,
    fetcher: Fetcher,
    site: Site,
    clock: Clock,
    pace: Arc<Pace>,
    state: Mutex<State>,
    /// Wakes the prefetcher when a round is requested manually.
    call: Notify,
}

#[derive(Default)]
struct State {
    doing: Doing,
    items: Vec<Item>,
    missing: Vec<String>,
    is_cut: bool,
    rounds: u64,
    /// Whether a round has been requested manually and has not started yet.
    called: bool,
    /// Whether the current round was requested manually, in which case it ignores the prefetch window.
    is_urgent: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Doing {
    #[default]
    Nothing,
    /// Checking upstream for new metadata.
    Looking,
    Planning,
    Fetching,
    /// Waiting for the prefetch window to open.
    Waiting,
}

/// A planned download and its progress.
struct Item {
    wanted: Wanted,
    phase: Phase,
    /// When the file first appeared in a plan.
    since: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
enum Phase {
    Waiting,
    Fetching,
    Present,
    Failed(String),
}

impl Prefetcher {
    pub fn new(config: config::Prefetcher, snapshots: Snapshots, site: Site, clock: Clock) -> Self {
        let pace = Arc::new(Pace::new(config.rate_limit));
        let (fetcher, state, call) = (snapshots.fetcher.clone(), Mutex::default(), Notify::new());
        Self(Arc::new(Inner { config, snapshots, fetcher, site, clock, pace, state, call }))
    }

    /// Runs the prefetcher until the node stops. If prefetching is disabled, only manually requested rounds run.
    pub async fn run(self) {
        let mut news = self.0.fetcher.handles().options.generations.changes();
        let stagger = u64::from_le_bytes(entropy::random_bytes()[..8].try_into().unwrap_or_default());
        // Check metadata at startup, to finish what a previous run left undone and to prepare for the first client.
        let mut looks = self.wants_configured();
        loop {
            let is_called = std::mem::take(&mut self.state().called);
            if is_called || self.0.config.enabled {
                self.round(looks || is_called, is_called).await;
            }
            // A round may have been requested during the last one, whose wait for the window consumed the notification.
            if self.state().called {
                continue;
            }
            let until_look = schedule::until_look(self.0.config.interval, self.0.clock.now().0, stagger);
            news.mark_unchanged();
            tokio::select! {
                () = tokio::time::sleep(until_look), if self.0.config.enabled => looks = true,
                Ok(()) = news.changed(), if self.0.config.enabled => {
                    tokio::time::sleep(GATHER).await;
                    looks = false;
                }
                () = self.0.call.notified() => {}
            }
        }
    }

    /// Requests an immediate round, regardless of the prefetch window. Returns the value that the round counter will
    /// have once that round has finished.
    pub fn call(&self) -> u64 {
        let mut state = self.state();
        state.called = true;
        // This also releases a round that is waiting for the prefetch window.
        state.is_urgent = true;
        self.0.call.notify_one();
        state.rounds + 1 + u64::from(state.doing != Doing::Nothing)
    }

    /// Returns the prefetcher's current activity and progress.
    pub fn status(&self) -> status::Prefetcher {
        let state = self.state();
        let present = || state.items.iter().filter(|item| item.phase == Phase::Present);
        let fetching = state.items.iter().find(|item| item.phase == Phase::Fetching);
        let url = fetching.map(|item| self.0.fetcher.handles().options.repos.resolve(&item.wanted.url).key.to_string());
        let downloads = self.0.fetcher.handles().downloads.status(self.0.clock.now());
        let current = downloads.into_iter().find(|download| Some(&download.url) == url.as_ref());
        let bytes_wanted = state.items.iter().map(|item| item.wanted.size).sum();
        let bytes_present = present().map(|item| item.wanted.size).sum();
        let still = |current: &status::Download| u64::saturating_sub(bytes_wanted, bytes_present + current.bytes);
        status::Prefetcher {
            enabled: self.0.config.enabled,
            doing: self.in_words(state.doing),
            wanted: state.items.len() as u64,
            present: present().count() as u64,
            bytes_wanted,
            bytes_present,
            failed: state.items.iter().filter(|item| matches!(item.phase, Phase::Failed(_))).count() as u64,
            seconds_left: current.as_ref().filter(|it| it.rate > 0).map(|current| still(current) / current.rate),
            current,
            missing: state.missing.clone(),
            is_cut: state.is_cut,
            rounds: state.rounds,
        }
    }

    /// Returns the planned downloads, highest priority first.
    pub fn list(&self) -> Vec<status::Prefetch> {
        let prefetch = |item: &Item| status::Prefetch {
            name: item.wanted.name.clone(),
            version: item.wanted.version.clone(),
            bytes: item.wanted.size,
            url: item.wanted.url.to_string(),
            why: match item.wanted.why {
                Why::Popular(_) => "popular",
                Why::Listed => "listed",
                Why::Needed => "needed",
            }
            .into(),
            state: match item.phase {
                Phase::Waiting => "waiting",
                Phase::Fetching => "fetching",
                Phase::Present => "present",
                Phase::Failed(_) => "failed",
            }
            .into(),
            error: match &item.phase {
                Phase::Failed(why) => Some(why.clone()),
                _ => None,
            },
        };
        self.state().items.iter().map(prefetch).collect()
    }

    fn in_words(&self, doing: Doing) -> String {
        let until_open = || self.until_open(self.0.clock.wall()).as_secs().div_ceil(60);
        match doing {
            Doing::Nothing if self.0.config.enabled => "idle".into(),
            Doing::Nothing => "off".into(),
            Doing::Looking => "looking for new metadata".into(),
            Doing::Planning => "planning".into(),
            Doing::Fetching => "fetching".into(),
            Doing::Waiting => format!("waiting {} min for the prefetch window", until_open()),
        }
    }

    fn until_open(&self, now: Timestamp) -> Duration {
        schedule::until_open(self.0.config.window, now.since(now.midnight()).as_secs())
    }

    /// Waits until the prefetch window is open, unless the round was requested manually. Downloads are paused during
    /// the wait.
    async fn window(&self) {
        loop {
            let until_open = self.until_open(self.0.clock.wall());
            if until_open.is_zero() || self.state().is_urgent {
                self.0.pace.open(true);
                return;
            }
            self.0.pace.open(false);
            let doing = std::mem::replace(&mut self.state().doing, Doing::Waiting);
            tokio::select! {
                // Check again at least once a minute, in case the system clock is changed.
                () = tokio::time::sleep(until_open.min(Duration::from_secs(60))) => {}
                () = self.0.call.notified() => {}
            }
            self.state().doing = doing;
        }
    }

    /// Runs one round: checks for new metadata if `looks` is set, makes a plan, and downloads the planned files.
    async fn round(&self, looks: bool, is_urgent: bool) {
        self.state().is_urgent = is_urgent;
        self.window().await;
        if looks {
            self.look().await;
        }
        loop {
            let mut news = self.0.fetcher.handles().options.generations.changes();
            self.plan().await;
            // Keep checking the window while downloading, so that downloads pause when it closes.
            let closes = async {
                loop {
                    self.window().await;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                () = self.fetch(is_urgent) => break,
                // New metadata requires a new plan. The current download continues, and the new plan joins it.
                Ok(()) = news.changed() => tokio::time::sleep(GATHER).await,
                () = closes => {}
            }
        }
        let mut state = self.state();
        (state.doing, state.is_urgent) = (Doing::Nothing, false);
        state.rounds += 1;
    }

    /// Revalidates the metadata of the repositories in use and downloads any missing package indexes.
    async fn look(&self) {
        self.state().doing = Doing::Looking;
        self.meet_configured().await;
        let (now, age) = (self.0.clock.now(), (self.0.config.interval / 2).min(SITE_REMEMBERS));
        let (snapshots, fetcher) = (&self.0.snapshots, &self.0.fetcher);
        for outlook in
            fetcher.handles().options.generations.outlooks().iter().filter(|outlook| plan::is_in_use(outlook, now))
        {
            if let Err(fault) = snapshots.refresh(&outlook.url, age, &self.0.pace).await {
                tracing::info!(url = %outlook.url, %fault, "the prefetcher cannot check for new metadata");
            }
        }
        for outlook in
            fetcher.handles().options.generations.outlooks().iter().filter(|outlook| plan::is_in_use(outlook, now))
        {
            // Clients that already have the package indexes never request them from a new node, so fetch them here.
            self.begin(&outlook.url).await;
            for list in &outlook.lacking {
                if let Err(fault) = snapshots.refresh_list(list, &self.0.pace).await {
                    tracing::info!(url = %list.url, %fault, "the prefetcher cannot get a package index");
                }
            }
        }
    }

    async fn plan(&self) {
        self.state().doing = Doing::Planning;
        let now = self.0.clock.now();
        let popular: Vec<(String, f64)> = match self.0.config.popular {
            true => self.0.site.popular(POPULAR_MAX).into_iter().map(|it| (it.name, it.demand)).collect(),
            false => Vec::new(),
        };
        let popular: Vec<_> = popular.into_iter().filter(|(_, demand)| *demand >= POPULAR_FROM).collect();
        let (outlooks, listed) =
            (self.0.fetcher.handles().options.generations.outlooks(), self.0.config.prepopulate.clone());
        let bytes_max = self.0.fetcher.handles().store.usage().limit_bytes / 100 * OF_CACHE;
        let made = tasks::blocking("plan", move || {
            plan::plan(&outlooks, Wishes { popular: &popular, listed: &listed, bytes_max }, now)
        });
        let Ok(made) =
            made.await.inspect_err(|error| tracing::error!(%error, "the prefetcher cannot plan its downloads"))
        else {
            return;
        };
        let since: BTreeMap<Url, Timestamp> =
            self.state().items.iter().map(|item| (item.wanted.url.clone(), item.since)).collect();
        let mut items = Vec::with_capacity(made.wanted.len());
        for wanted in made.wanted {
            let is_present = self.0.fetcher.is_in_site(&wanted.url, wanted.promise.as_ref()).await;
            let phase = if is_present { Phase::Present } else { Phase::Waiting };
            items.push(Item { since: since.get(&wanted.url).copied().unwrap_or(now), wanted, phase });
        }
        let mut state = self.state();
        (state.items, state.missing, state.is_cut) = (items, made.missing, made.is_cut);
    }

    /// Downloads the planned files: first those that this node coordinates, then those that other nodes have not
    /// fetched.
    async fn fetch(&self, is_urgent: bool) {
        self.state().doing = Doing::Fetching;
        for is_own in [true, false] {
            for index in 0.. {
                let (wanted, since) = match self.state().items.get(index) {
                    Some(item) if item.phase == Phase::Waiting => (item.wanted.clone(), item.since),
                    Some(_) => continue,
                    None => break,
                };
                let fetcher = &self.0.fetcher;
                if is_own && !is_urgent && !self.is_home_of(&wanted) {
                    continue;
                }
                if !is_own && !is_urgent && self.comes_elsewhere(&wanted, since).await {
                    self.set_phase(index, Phase::Present);
                    continue;
                }
                self.set_phase(index, Phase::Fetching);
                let fetched = match fetcher.is_in_site(&wanted.url, wanted.promise.as_ref()).await {
                    true => Ok(()),
                    false => fetcher.bring(&wanted.url, wanted.promise.as_ref(), &self.0.pace).await,
                };
                self.set_phase(index, match fetched {
                    Ok(()) => Phase::Present,
                    Err(fault) => {
                        tracing::info!(url = %wanted.url, %fault, "the prefetcher cannot download a file; it will retry in the next round");
                        Phase::Failed(fault.to_string())
                    }
                });
            }
        }
    }

    /// Returns whether this node is the coordinator for the file, and so responsible for downloading it.
    fn is_home_of(&self, wanted: &Wanted) -> bool {
        let (key, classified) = self.0.fetcher.handles().options.meant(&wanted.url, wanted.promise.as_ref());
        self.0.site.is_alone() || self.0.site.is_home_of(&classified.key(&key))
    }

    /// Waits until `GRACE` after `since` for another node to download the file. Returns whether the site now has it.
    async fn comes_elsewhere(&self, wanted: &Wanted, since: Timestamp) -> bool {
        loop {
            if self.0.fetcher.is_in_site(&wanted.url, wanted.promise.as_ref()).await {
                return true;
            }
            if self.0.clock.now().since(since) >= GRACE {
                return false;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    fn set_phase(&self, index: usize, phase: Phase) {
        if let Some(item) = self.state().items.get_mut(index) {
            item.phase = phase;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}
