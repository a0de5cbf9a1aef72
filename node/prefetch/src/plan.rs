//! Decides what to prefetch: the files that the clients' next upgrade will need, and the packages in `prepopulate` with
//! their dependencies. The same inputs always produce the same plan.

mod closure;
mod prepopulate;
mod upgrades;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_content::family::package_name_from_path;
use imirror_content::repository::catalogue::PackageCatalogue;
use imirror_content::repository::{ExpectedChecksum, RepositoryView, package_request_url, root};

/// How long a repository counts as in use after the last request for its top-level metadata.
const REPOSITORY_IN_USE_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The size in bytes assumed for an installer image, such as `install.img`, whose size the metadata does not list. Such
/// images do not exceed this size.
const ASSUMED_INSTALLER_IMAGE_BYTES: u64 = 1024 * 1024 * 1024;

/// Maximum number of files in a prefetch plan.
const PLANNED_FILES_MAX: usize = 20_000;

/// Maps the name of each package that clients have requested, in the form that [`package_name_from_path`] returns, to
/// its request count. Older requests weigh less in that count.
pub(crate) type RequestCounts = BTreeMap<String, f64>;

/// The packages to prefetch, and the size limit of the prefetch plan.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanOptions<'w> {
    pub requests: &'w RequestCounts,
    /// The maximum number of popular packages that are kept up to date.
    pub popular_max: usize,
    /// The package names and patterns from `prepopulate`.
    pub listed: &'w [String],
    /// Whether to plan each repository's own version of those packages, because a client cannot download a missing one.
    pub is_for_outage: bool,
    /// The maximum total size of the planned files, in bytes.
    pub bytes_max: u64,
}

/// A file that the prefetch plan selects for download.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PlannedFile {
    pub url: Url,
    /// The package as `NAME:ARCHITECTURE`, or the file name of an image.
    pub name: String,
    pub version: String,
    pub size: u64,
    /// The expected checksum, if the repository provides one.
    pub checksum: Option<ExpectedChecksum>,
    pub reason: PrefetchReason,
    /// The name of the package that depends on this file, if the reason is [`PrefetchReason::Dependency`].
    pub needed_by: Option<String>,
}

/// The reason why a file is in the prefetch plan.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum PrefetchReason {
    /// The file is a new version of a popular package. The value is the package's time-weighted request count.
    Popular(f64),
    /// The file matches an entry in `prepopulate`.
    Listed,
    /// The file is a direct or indirect dependency of a popular package or of a package in `prepopulate`.
    Dependency,
}

/// The files to prefetch, and the requested packages that could not be found.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PrefetchPlan {
    /// The files to download, highest priority first and without duplicates.
    pub files: Vec<PlannedFile>,
    /// Descriptions of the packages that no repository in use has. For a dependency, this includes the package that
    /// needs it.
    pub missing: Vec<String>,
    /// Whether files were left out because of the limits on their size, their number or the planning time.
    pub is_truncated: bool,
}

/// Returns whether a client has requested the repository's top-level metadata within `REPOSITORY_IN_USE_PERIOD`.
pub(super) fn is_repository_in_use(view: &RepositoryView, now: Timestamp) -> bool {
    now.since(view.requested_at) <= REPOSITORY_IN_USE_PERIOD
}

/// Builds the prefetch plan. This reads every package of the repositories in use, and blocks on the disk.
pub(crate) fn plan_prefetch(views: &[RepositoryView], options: PlanOptions<'_>, now: Timestamp) -> PrefetchPlan {
    let in_use: Vec<&RepositoryView> = views.iter().filter(|view| is_repository_in_use(view, now)).collect();
    let (upgrades, is_complete) = upgrades::plan_upgrades(&in_use, options.requests, options.popular_max);
    let (listed, missing) = prepopulate::plan_prepopulate_packages(&in_use, options.listed, options.is_for_outage);
    let mut seen = BTreeSet::new();
    let mut bytes = 0_u64;
    let mut plan = PrefetchPlan { missing, is_truncated: !is_complete, ..PrefetchPlan::default() };
    for file in upgrades.into_iter().chain(listed) {
        // Several mirrors and suites can list the same content, which is cached once under its digest.
        let digest_key = file.checksum.as_ref().and_then(|checksum| checksum.digest.content_cache_key());
        if !seen.insert(digest_key.unwrap_or_else(|| file.url.key_hash())) {
            continue;
        }
        let is_size_known = file.size > 0 || file.checksum.as_ref().is_none_or(|checksum| checksum.size.is_some());
        let new_total = bytes.saturating_add(if is_size_known { file.size } else { ASSUMED_INSTALLER_IMAGE_BYTES });
        if new_total > options.bytes_max || plan.files.len() >= PLANNED_FILES_MAX {
            plan.is_truncated = true;
            continue;
        }
        bytes = new_total;
        plan.files.push(file);
    }
    plan
}

/// Infers a repository's distribution release from the URL of its top-level metadata.
fn release_from_metadata_url(top_level: &Url) -> Option<String> {
    let dirs: Vec<&str> = top_level.path().split('/').filter(|dir| !dir.is_empty()).collect();
    root::locate_top_level_metadata(top_level)?.kind.metadata_format()?.release_name(&dirs)
}

/// Builds the prefetch plan's entry for the package at `index` in `catalogue`.
fn planned_file_for_package(
    view: &RepositoryView,
    catalogue: &PackageCatalogue,
    index: usize,
    reason: PrefetchReason,
) -> Option<PlannedFile> {
    let package = catalogue.package_at_index(index)?;
    let url = package_request_url(&view.base, &package.path)?;
    let checksum = package.checksum();
    let name = package_name_from_path(url.as_str()).unwrap_or_else(|| format!("{}:{}", package.name, package.arch));
    Some(PlannedFile { url, name, version: package.version, size: package.size, checksum, reason, needed_by: None })
}

#[cfg(test)]
mod tests;
