//! Prepares this server for an outage: it keeps the packages that an administrator has declared, with their dependencies
//! and metadata.
//!
//! Every server keeps its own copies, so that it stays ready while another one is down. The download lease still lets each
//! file cross the uplink only once. A round runs after each declaration, and whenever any server has new metadata. Only
//! the command itself asks upstream for new metadata.

mod metadata;
mod protected;
mod refusal;
mod signatures;

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::config;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_cluster::declarations::Declaration;
use imirror_content::repository::{ExpectedChecksum, RepositoryView};
use imirror_content::{KeyHash, Url};
use imirror_fetch::{FetchComponents, NodeHandles, StoredCopies};
use imirror_snapshots::RepositorySnapshots;
use imirror_telemetry::status::PreparationStatus;
use imirror_upstream::mirror_lists::MirrorListRefresher;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::plan::{PlanOptions, PlannedFile, PrefetchPlan, RequestCounts, plan_prefetch};
use super::{DELAY_AFTER_NEW_METADATA, Prefetcher, run_planning};
use metadata::{RepositoryInUse, versions_in};
pub use protected::ProtectedFiles;

/// How often the other servers are asked for new metadata, and the declarations are checked for their end.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The longest pause between two rounds. Without a change, a round only finds the further indexes that clients now use.
const ROUND_INTERVAL: Duration = Duration::from_secs(600);

/// The status lists at most this many missing files.
const REPORTED_MISSING_MAX: usize = 20;

/// Downloads and protects the declared packages.
pub struct Preparer {
    /// This prefetcher runs no rounds. It is not the node's own, whose downloads pause outside `[prefetch] window`.
    prefetcher: Prefetcher,
    node: NodeHandles,
    copies: Arc<StoredCopies>,
    mirror_lists: Arc<MirrorListRefresher>,
    packages: watch::Sender<BTreeMap<String, Declaration>>,
    protected: Arc<ProtectedFiles>,
    /// The signatures that their mirror does not have, so that no later round requests them.
    absent_signatures: Mutex<HashSet<KeyHash>>,
    /// The progress of the latest round. Its names and times are filled in by [`Self::status`].
    progress: Mutex<PreparationStatus>,
}

/// What one round has found so far.
#[derive(Default)]
struct Round {
    /// The keys to protect, or `None` if the round only checks a command.
    keys: Option<HashSet<KeyHash>>,
    missing: Vec<String>,
}

fn names_in_force(packages: &BTreeMap<String, Declaration>, now: Timestamp) -> Vec<String> {
    packages.iter().filter(|(_, it)| it.end_if_in_force(now).is_some()).map(|(name, _)| name.clone()).collect()
}

/// Returns the time at which a repository must have been in use. Its clients need not refresh during an outage.
fn first_declaration_in_force(packages: &BTreeMap<String, Declaration>, now: Timestamp) -> Timestamp {
    packages.values().filter(|it| it.end_if_in_force(now).is_some()).map(|it| it.made_at).fold(now, Timestamp::min)
}

fn latest_declaration(packages: &BTreeMap<String, Declaration>) -> Timestamp {
    packages.values().map(|it| it.made_at).max().unwrap_or_default()
}

impl Preparer {
    pub fn new(
        config: &config::Prefetcher,
        state_dir: &Path,
        snapshots: &RepositorySnapshots,
        mirror_lists: &Arc<MirrorListRefresher>,
        node: &NodeHandles,
        fetch: &FetchComponents,
    ) -> Arc<Self> {
        Arc::new(Self {
            prefetcher: Prefetcher::new(config.clone(), state_dir, snapshots.clone(), node, fetch),
            node: node.clone(),
            copies: fetch.copies.clone(),
            mirror_lists: mirror_lists.clone(),
            packages: watch::Sender::default(),
            protected: Arc::default(),
            absent_signatures: Mutex::default(),
            progress: Mutex::default(),
        })
    }

    pub fn protected_files(&self) -> Arc<ProtectedFiles> {
        self.protected.clone()
    }

    pub fn set_packages(&self, packages: &BTreeMap<String, Declaration>) {
        self.packages.send_if_modified(|known| std::mem::replace(known, packages.clone()) != *packages);
    }

    /// Returns `None` unless packages are declared.
    pub fn status(&self) -> Option<PreparationStatus> {
        let now = self.node.clock.now();
        let packages = self.packages.borrow();
        let until = packages.values().filter_map(|it| it.end_if_in_force(now)).min()?;
        let declared_at = latest_declaration(&packages);
        let progress = Some(self.progress.lock().clone()).filter(|it| it.declared_at == declared_at);
        Some(PreparationStatus {
            packages: names_in_force(&packages, now),
            until,
            declared_at,
            ..progress.unwrap_or_default()
        })
    }

    /// Gets the current metadata, and returns why the site cannot keep `names`. `smallest_cache` is the name and the
    /// cache size of a server.
    pub async fn check(&self, names: &[String], smallest_cache: (String, u64)) -> Result<(), String> {
        let round = &mut Round::default();
        self.follow_peers(&self.repositories_of_peers().await, round).await;
        self.refresh_from_upstream().await;
        self.prefetcher.load_configured_repositories().await;
        for view in self.repositories_in_use() {
            self.keep_metadata(&view.url, round).await;
        }

        let mut all_names = names_in_force(&self.packages.borrow(), self.node.clock.now());
        all_names.retain(|name| !names.contains(name));
        let names = names.to_vec();
        // The plan reports only the first missing names.
        all_names.splice(..0, names.clone());
        let views = self.repositories_in_use();
        let plan = self.plan(views.clone(), all_names, u64::MAX).await?;
        let refusal = run_planning(move || refusal::explain_refusal(&names, &plan, &views, &smallest_cache)).await;
        match (refusal.map_err(|error| error.to_string())?, round.missing.first()) {
            (None, _) => Ok(()),
            (Some(refusal), None) => Err(refusal),
            (Some(refusal), Some(missing)) => Err(format!("{refusal}. Some metadata is missing: {missing}")),
        }
    }

    async fn plan(
        &self,
        views: Vec<RepositoryView>,
        names: Vec<String>,
        bytes_max: u64,
    ) -> Result<PrefetchPlan, String> {
        let declared_at = first_declaration_in_force(&self.packages.borrow(), self.node.clock.now());
        let plan = run_planning(move || {
            let options = PlanOptions {
                requests: &RequestCounts::new(),
                popular_max: 0,
                listed: &names,
                is_for_outage: true,
                bytes_max,
            };
            plan_prefetch(&views, options, declared_at)
        });
        plan.await.map_err(|error| format!("cannot plan the downloads: {error}"))
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut declarations = self.packages.subscribe();
        loop {
            let packages = declarations.borrow_and_update().clone();
            let names = names_in_force(&packages, self.node.clock.now());
            if names.is_empty() {
                self.protected.replace(HashSet::new());
                let _ = declarations.changed().await;
                continue;
            }
            let expiry = async {
                while names_in_force(&packages, self.node.clock.now()) == names {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.keep_prepared(&names, latest_declaration(&packages)) => {}
                () = expiry => {}
                _ = declarations.changed() => {}
            }
        }
    }

    async fn keep_prepared(&self, names: &[String], declared_at: Timestamp) {
        *self.progress.lock() = PreparationStatus { declared_at, ..PreparationStatus::default() };
        // After a restart, the files need their protection before a silent mirror can delay the round.
        for view in self.repositories_in_use() {
            self.keys_of_unlisted_metadata(&view.url).for_each(|key| self.protected.add(key));
        }
        for file in self.plan_own_files(names).await.unwrap_or_default().files {
            self.protected.add(self.key_of(&file.url, file.checksum.as_ref()));
        }

        let mut parsed_metadata = self.node.generations.subscribe_to_parsed_metadata();
        let mut retry_pause = POLL_INTERVAL;
        loop {
            parsed_metadata.mark_unchanged();
            let reports = self.repositories_of_peers().await;
            let is_complete = self.run_round(names, &reports).await;
            // A peer can report new metadata before its inventory has arrived, and a metalink is reused for some seconds.
            let is_settled = is_complete && !reports.iter().any(|report| self.has_other_version_than(report));
            let pause = if is_settled { ROUND_INTERVAL } else { retry_pause };
            retry_pause = POLL_INTERVAL;
            tokio::select! {
                Ok(()) = parsed_metadata.changed() => sleep(DELAY_AFTER_NEW_METADATA).await,
                () = self.protected.removal.notified() => sleep(POLL_INTERVAL).await,
                () = self.wait_for_change_at_peers(&reports) => {}
                () = sleep(pause) => retry_pause = ROUND_INTERVAL.min(pause * 2),
            }
        }
    }

    async fn wait_for_change_at_peers(&self, known: &[RepositoryInUse]) {
        loop {
            sleep(POLL_INTERVAL).await;
            if versions_in(&self.repositories_of_peers().await) != versions_in(known) {
                return;
            }
        }
    }

    async fn plan_own_files(&self, names: &[String]) -> Result<PrefetchPlan, String> {
        let bytes_max = refusal::declared_bytes_max(self.node.store.usage().limit_bytes);
        self.plan(self.repositories_in_use(), names.to_vec(), bytes_max).await
    }

    /// Returns whether nothing is missing.
    async fn run_round(&self, names: &[String], reports: &[RepositoryInUse]) -> bool {
        let mut round = Round { keys: Some(HashSet::new()), missing: Vec::new() };
        self.follow_peers(reports, &mut round).await;
        for view in self.repositories_in_use() {
            self.keep_metadata(&view.url, &mut round).await;
        }

        match self.plan_own_files(names).await {
            Ok(plan) => {
                round.missing.extend(plan.missing.iter().map(|name| format!("{name}: not in any repository")));
                if plan.is_truncated {
                    round.missing.push("some packages, because they exceed half of `cache_size`".into());
                }
                self.keep_packages(&plan.files, &mut round).await;
                for file in &plan.files {
                    self.keep_package_signature(&file.url, &mut round).await;
                }
            }
            Err(reason) => round.missing.push(reason),
        }

        let Round { keys, mut missing } = round;
        // A round that has failed may have overlooked files that are still needed.
        if missing.is_empty() {
            self.protected.replace(keys.unwrap_or_default());
        }
        if missing.len() > REPORTED_MISSING_MAX {
            let more = missing.drain(REPORTED_MISSING_MAX..).count();
            missing.push(format!("and {more} more"));
        }
        let mut progress = self.progress.lock();
        progress.is_finished = true;
        progress.missing = missing;
        progress.missing.is_empty()
    }

    async fn keep_packages(&self, files: &[PlannedFile], round: &mut Round) {
        let mut absent = Vec::new();
        for file in files {
            self.protect(round, self.key_of(&file.url, file.checksum.as_ref()));
            if !self.is_cached_here(&file.url, file.checksum.as_ref()).await {
                absent.push(file);
            }
        }
        {
            let mut progress = self.progress.lock();
            progress.is_finished &= absent.is_empty();
            progress.wanted = files.len() as u64;
            progress.present = (files.len() - absent.len()) as u64;
            progress.bytes_wanted = files.iter().map(|file| file.size).sum();
            progress.bytes_present = progress.bytes_wanted - absent.iter().map(|file| file.size).sum::<u64>();
        }

        let inner = &self.prefetcher.0;
        for file in absent {
            let checksum = file.checksum.as_ref();
            let download = || inner.file_prefetcher.prefetch(&file.url, checksum, &inner.throttle);
            let mut result = download().await;
            // The first attempt may have joined another fetch, which only passes a peer's copy on.
            if result.is_ok() && !self.is_cached_here(&file.url, checksum).await {
                result = download().await;
            }
            if let Some(reason) = self.explain_absence(&file.url, checksum, result.map(drop)).await {
                round.missing.push(format!("{} {}: {reason}", file.name, file.version));
            } else {
                let mut progress = self.progress.lock();
                progress.present += 1;
                progress.bytes_present += file.size;
            }
        }
    }

    fn protect(&self, round: &mut Round, key: KeyHash) {
        if let Some(keys) = &mut round.keys {
            keys.insert(key);
            self.protected.add(key);
        }
    }

    fn key_of(&self, url: &Url, checksum: Option<&ExpectedChecksum>) -> KeyHash {
        let (url, expected) = self.prefetcher.0.planner.cache_url_and_expected_content(url, checksum);
        expected.cache_lookup_key(&url)
    }

    async fn is_cached_here(&self, url: &Url, checksum: Option<&ExpectedChecksum>) -> bool {
        let (url, expected) = self.prefetcher.0.planner.cache_url_and_expected_content(url, checksum);
        self.copies.find_cached_entry(&url, &expected).await.is_some()
    }

    /// Returns why a file is not cached after its `download`. Only the cache itself proves that it is.
    async fn explain_absence(
        &self,
        url: &Url,
        checksum: Option<&ExpectedChecksum>,
        download: Result<(), Fault>,
    ) -> Option<String> {
        if self.is_cached_here(url, checksum).await {
            return None;
        }
        Some(download.map_or_else(|fault| fault.to_string(), |()| "the node could not cache it".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_are_judged_as_of_the_first_declaration_until_it_ends() {
        let days = |count: u64| Duration::from_hours(24 * count);
        let day = |number| Timestamp::default() + days(number);
        let declare = |name: &str, made_at, period| (name.into(), Declaration::default().replacement(made_at, period));
        let packages = BTreeMap::from([declare("vlc", day(1), days(60)), declare("gimp", day(10), days(60))]);
        let times = [40, 65, 80].map(|number| first_declaration_in_force(&packages, day(number)));
        assert_eq!(times, [1, 10, 80].map(day));
    }
}
