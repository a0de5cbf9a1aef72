//! Predicts which files the clients' next upgrade will download.
//!
//! Clients do not report what they have installed, but a client that has a package also has its dependencies. The
//! popular packages are therefore followed through their dependencies twice: in the earlier metadata, which yields the
//! files that clients have, and in the current metadata, which yields the files that they will have after an upgrade.
//! The difference includes a renamed kernel, a new dependency, a library with a new soname, and an update of a library
//! that came with the clients' disk image.
//!
//! Popular packages are found by name. If such a package has been renamed and nothing depends on the new name, it is
//! prefetched only if `prepopulate` names it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use imirror_content::family::{Family, MetadataFormat};
use imirror_content::repository::RepositoryView;
use imirror_content::repository::catalogue::PackageCatalogue;

use super::closure::{self, DependencyClosure, IndexedCatalogue, ListedPackage, PackageSources};
use super::{PlannedFile, PrefetchReason, RequestCounts, planned_file_for_package, release_from_metadata_url};

/// The request count from which a package is popular. Older requests weigh less, so this is about two recent requests.
const POPULAR_REQUEST_COUNT_MIN: f64 = 1.5;

/// Machines are assumed to run an architecture if it has at least this percentage of the popular packages of the most
/// used architecture. A smaller share is typical of the 32-bit libraries on 64-bit machines.
const NATIVE_ARCHITECTURE_PERCENT_MIN: usize = 25;

/// Returns the files that an upgrade of the `popular_max` most popular packages needs, and whether all their
/// dependencies could be followed within the work limit. The most requested package comes first, and each package is
/// followed by the dependencies that it adds.
pub(super) fn plan_upgrades(
    views: &[&RepositoryView],
    requests: &RequestCounts,
    popular_max: usize,
) -> (Vec<PlannedFile>, bool) {
    let mut popular: Vec<(&str, f64)> = requests.iter().map(|(name, count)| (name.as_str(), *count)).collect();
    popular.retain(|(_, count)| *count >= POPULAR_REQUEST_COUNT_MIN);
    popular.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    popular.truncate(popular_max);
    let changed_views = views.iter().filter(|view| !popular.is_empty() && has_changed(view));
    let families: BTreeSet<Family> = changed_views.filter_map(|view| family_of(view)).collect();
    let mut files = Vec::new();
    let mut is_complete = true;
    for family in families {
        let Some(format) = family.metadata_format() else { continue };
        let views: Vec<_> = views.iter().copied().filter(|view| family_of(view) == Some(family)).collect();
        is_complete &= plan_family(format, &views, requests, &popular, &mut files);
    }
    files.sort_by_key(|(rank, _)| *rank);
    (files.into_iter().map(|(_, file)| file).collect(), is_complete)
}

/// Adds the files of one package family to `files`, each with the rank in `popular` of the package that needs it.
/// Returns whether all dependencies could be followed within the work limit.
fn plan_family(
    format: &'static dyn MetadataFormat,
    views: &[&RepositoryView],
    requests: &RequestCounts,
    popular: &[(&str, f64)],
    files: &mut Vec<(usize, PlannedFile)>,
) -> bool {
    // Mirrors and metadata versions share their unchanged package indexes, so the names of each are indexed only once.
    let mut name_indexes = HashMap::new();
    for catalogue in views.iter().flat_map(|view| view.catalogues.iter().chain(&view.earlier)) {
        name_indexes.entry(Arc::as_ptr(catalogue)).or_insert_with(|| closure::index_package_names(catalogue));
    }
    let native_arches = native_architectures(format, views, popular);
    let sources = |catalogues_of: fn(&RepositoryView) -> &[Arc<PackageCatalogue>]| {
        let mut releases: BTreeMap<Option<String>, Vec<IndexedCatalogue<'_>>> = BTreeMap::new();
        for (repository, view) in views.iter().enumerate() {
            let indexed = catalogues_of(view).iter().filter_map(|catalogue| {
                let names = name_indexes.get(&Arc::as_ptr(catalogue))?;
                Some(IndexedCatalogue { repository, view, catalogue, names })
            });
            releases.entry(release_from_metadata_url(&view.url)).or_default().extend(indexed);
        }
        PackageSources { format, releases: releases.into_values().collect(), native_arches: &native_arches, requests }
    };
    let earlier_sources = sources(earlier_catalogues);
    let current_sources = sources(|view| &view.catalogues);
    let mut installed = DependencyClosure::new(&earlier_sources, None);
    for (name, _) in popular {
        installed.add_with_dependencies(name);
    }
    let mut upgraded = DependencyClosure::new(&current_sources, Some(&installed));
    let popular_counts: HashMap<&str, f64> = popular.iter().copied().collect();
    for (rank, (name, _)) in popular.iter().enumerate() {
        for (listed, needed_by) in upgraded.add_with_dependencies(name) {
            // If the work limit has cut the earlier closure short, absence from it does not show that a file is new.
            let is_new_dependency = needed_by.is_some() && installed.is_complete() && !installed.contains(&listed);
            if is_new_dependency || !was_listed_earlier(&listed) {
                files.extend(planned_file(&listed, needed_by, &popular_counts).map(|file| (rank, file)));
            }
        }
    }
    installed.is_complete() && upgraded.is_complete()
}

fn planned_file(
    listed: &ListedPackage<'_>,
    needed_by: Option<&str>,
    popular_counts: &HashMap<&str, f64>,
) -> Option<PlannedFile> {
    let IndexedCatalogue { view, catalogue, .. } = listed.source;
    let file = planned_file_for_package(view, catalogue, listed.position, PrefetchReason::Dependency)?;
    Some(match popular_counts.get(file.name.as_str()) {
        Some(count) => PlannedFile { reason: PrefetchReason::Popular(*count), ..file },
        None => PlannedFile { needed_by: needed_by.map(str::to_owned), ..file },
    })
}

fn family_of(view: &RepositoryView) -> Option<Family> {
    view.catalogues.first().map(|catalogue| catalogue.family())
}

/// Returns a repository's earlier package indexes. A repository of which the node knows only one version counts as
/// unchanged.
fn earlier_catalogues(view: &RepositoryView) -> &[Arc<PackageCatalogue>] {
    if view.earlier.is_empty() { &view.catalogues } else { &view.earlier }
}

fn has_changed(view: &RepositoryView) -> bool {
    !view.catalogues.iter().all(|current| earlier_catalogues(view).iter().any(|it| Arc::ptr_eq(it, current)))
}

fn was_listed_earlier(listed: &ListedPackage<'_>) -> bool {
    earlier_catalogues(listed.source.view).iter().any(|earlier| {
        std::ptr::eq(&**earlier, listed.source.catalogue) || earlier.find_package_by_path(listed.package.path).is_some()
    })
}

/// Returns the architectures that the clients' machines run, judging by the popular packages or else by the size of
/// the package indexes. The result is a single empty name if all packages are architecture-independent.
fn native_architectures<'v>(
    format: &dyn MetadataFormat,
    views: &[&'v RepositoryView],
    popular: &[(&'v str, f64)],
) -> Vec<&'v str> {
    let mut package_counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (arch, count) in views.iter().flat_map(|view| &view.catalogues).flat_map(|it| it.package_counts_by_arch()) {
        if !format.is_arch_independent(arch) && !format.is_source(arch) {
            *package_counts.entry(arch).or_default() += u64::from(*count);
        }
    }
    let mut popular_counts: BTreeMap<&str, usize> = BTreeMap::new();
    let popular_arches = popular.iter().filter_map(|(name, _)| Some(name.rsplit_once(':')?.1));
    for arch in popular_arches.filter(|arch| package_counts.contains_key(format.base_arch(arch))) {
        *popular_counts.entry(arch).or_default() += 1;
    }
    let Some(highest) = popular_counts.values().max().copied() else {
        return vec![package_counts.into_iter().min_by_key(|(_, count)| u64::MAX - count).unwrap_or_default().0];
    };
    popular_counts.retain(|_, count| *count * 100 >= highest * NATIVE_ARCHITECTURE_PERCENT_MIN);
    popular_counts.into_keys().collect()
}
