//! Selects the packages and installer images that `prepopulate` names, with the dependencies of those packages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use imirror_content::family::{Family, matches_wildcard_pattern};
use imirror_content::repository::catalogue::{CatalogueSet, PackageCatalogue};
use imirror_content::repository::{ListedFile, RepositoryView, resolve};

use super::{PlannedFile, PrefetchReason, planned_file_for_package, release_from_metadata_url};

/// Maximum number of packages that are reported as missing because `prepopulate` needs them but no repository has them.
const REPORTED_MISSING_PACKAGES_MAX: usize = 100;

/// The package indexes used by machines with the same package format, release and architecture.
#[derive(Default)]
struct PackageIndexesForPlatform<'o> {
    catalogues: Vec<(&'o RepositoryView, &'o PackageCatalogue)>,
}

impl PackageIndexesForPlatform<'_> {
    /// Returns the positions of the packages of each index that clients use without a special request.
    fn default_sources(&self) -> Vec<Range<usize>> {
        let mut end = 0;
        let range_of = |(view, catalogue): &(&RepositoryView, &PackageCatalogue)| {
            end += catalogue.len();
            (!view.is_opt_in).then(|| end - catalogue.len()..end)
        };
        self.catalogues.iter().filter_map(range_of).collect()
    }
}

/// Resolves `names` and their dependencies for each combination of package format, release and architecture. Returns
/// the files to download and the missing packages.
pub(super) fn plan_prepopulate_packages(
    views: &[&RepositoryView],
    names: &[String],
    is_for_outage: bool,
) -> (Vec<PlannedFile>, Vec<String>) {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut planned = Vec::new();
    let mut unmet = BTreeSet::new();
    let mut unknown: BTreeMap<&str, usize> = BTreeMap::new();
    let groups = if names.is_empty() { BTreeMap::new() } else { group_indexes_by_platform(views) };
    for ((family, release, arch), group) in &groups {
        let Some(metadata) = family.metadata_format() else { continue };
        let catalogue_set = CatalogueSet(group.catalogues.iter().map(|(_, catalogue)| *catalogue).collect());
        let base_arch = Some(metadata.base_arch(arch)).filter(|arch| !arch.is_empty());
        let resolution = if is_for_outage {
            resolve::resolve_for_each_source(&catalogue_set, metadata, base_arch, &names, &group.default_sources())
        } else {
            resolve::resolve_dependencies(&catalogue_set, metadata, base_arch, &names)
        };
        // Mark every package as a dependency for now. The packages that match `names` get the reason `Listed` in a
        // later loop.
        for position in &resolution.packages {
            let Some((catalogue, index)) = catalogue_set.locate_package(*position) else { continue };
            let Some((view, _)) = group.catalogues.iter().find(|(_, one)| std::ptr::eq(*one, catalogue)) else {
                continue;
            };
            let needed_by = resolution.needed_by.get(position).cloned();
            let file = planned_file_for_package(view, catalogue, index, PrefetchReason::Dependency);
            planned.extend(file.map(|file| PlannedFile { needed_by, ..file }));
        }
        for missing in resolution.missing {
            match (missing.needed_by, names.iter().find(|name| **name == missing.dependency)) {
                (None, Some(name)) => *unknown.entry(name).or_default() += 1,
                (needed_by, _) => {
                    let needed_by = needed_by.unwrap_or_default();
                    unmet.insert(format!(
                        "{} (needed by {needed_by}, {} {arch})",
                        missing.dependency,
                        release.as_deref().unwrap_or("any release")
                    ));
                }
            }
        }
    }
    for file in &mut planned {
        let name = file.name.rsplit_once(':').map_or("", |(name, _)| name);
        if names.iter().any(|pattern| *pattern == file.name || matches_wildcard_pattern(pattern, name)) {
            file.reason = PrefetchReason::Listed;
            file.needed_by = None;
        }
    }
    let images = plan_installer_images(views, &names);
    let is_image = |name: &str| images.iter().any(|image| matches_wildcard_pattern(name, &image.name));
    // Report a package name as missing only if no combination of package format, release and architecture has the
    // package.
    let is_unknown = |name: &str| groups.is_empty() || unknown.get(name) == Some(&groups.len());
    let not_found = names.iter().filter(|name| is_unknown(name) && !is_image(name));
    let missing = not_found.map(|name| (*name).to_owned()).chain(unmet);
    let missing = missing.take(REPORTED_MISSING_PACKAGES_MAX).collect();
    planned.extend(images);
    (planned, missing)
}

/// Returns the installer files, such as kernels and boot images, whose file names match one of `names`.
fn plan_installer_images(views: &[&RepositoryView], names: &[&str]) -> Vec<PlannedFile> {
    let plan_if_listed = |image: &ListedFile| {
        let name = image.url.as_str().rsplit('/').next()?;
        let url = image.url.clone();
        let checksum = Some(image.checksum.clone());
        let name = name.to_owned();
        let size = image.checksum.size.unwrap_or_default();
        let is_listed = names.iter().any(|pattern| matches_wildcard_pattern(pattern, &name));
        is_listed.then_some(PlannedFile {
            url,
            name,
            version: String::new(),
            size,
            checksum,
            reason: PrefetchReason::Listed,
            needed_by: None,
        })
    };
    views.iter().flat_map(|view| &view.images).filter_map(plan_if_listed).collect()
}

type IndexGroupKey = (Family, Option<String>, String);

/// Groups package indexes by package format, release and architecture. An index whose release is unknown joins the
/// groups of all releases.
fn group_indexes_by_platform<'o>(
    views: &[&'o RepositoryView],
) -> BTreeMap<IndexGroupKey, PackageIndexesForPlatform<'o>> {
    let mut groups: BTreeMap<IndexGroupKey, PackageIndexesForPlatform<'o>> = BTreeMap::new();
    let mut without_release = Vec::new();
    for view in views {
        let release = release_from_metadata_url(&view.url);
        for catalogue in &view.catalogues {
            let Some(arch) = most_common_architecture(catalogue) else { continue };
            match &release {
                Some(_) => groups
                    .entry((catalogue.family(), release.clone(), arch))
                    .or_default()
                    .catalogues
                    .push((view, catalogue)),
                None => without_release.push((*view, &**catalogue, arch)),
            }
        }
    }
    for (view, catalogue, arch) in without_release {
        let matches_group = |key: &IndexGroupKey| key.0 == catalogue.family() && (arch.is_empty() || key.2 == arch);
        let mut matching_groups: Vec<&mut PackageIndexesForPlatform<'o>> =
            groups.iter_mut().filter(|(key, _)| matches_group(key)).map(|(_, group)| group).collect();
        if matching_groups.is_empty() {
            groups.entry((catalogue.family(), None, arch)).or_default().catalogues.push((view, catalogue));
            continue;
        }
        matching_groups.iter_mut().for_each(|group| group.catalogues.push((view, catalogue)));
    }
    groups.into_iter().flat_map(|(key, group)| split_by_arch_variant(&key, &group)).collect()
}

/// Returns one group for each architecture variant in `group`. Each has all package indexes, but those of its own variant
/// come first, because the resolver takes the first of several equal packages.
fn split_by_arch_variant<'o>(
    (family, release, arch): &IndexGroupKey,
    group: &PackageIndexesForPlatform<'o>,
) -> Vec<(IndexGroupKey, PackageIndexesForPlatform<'o>)> {
    let indexes: Vec<_> = group.catalogues.iter().map(|it| (arch_variant_of(it.1).unwrap_or(arch), *it)).collect();
    let variants: BTreeSet<&str> = indexes.iter().map(|(variant, _)| *variant).collect();
    let group_for = |variant: &str| {
        let mut indexes = indexes.clone();
        indexes.sort_by_key(|(it, _)| *it != variant);
        let catalogues = indexes.into_iter().map(|(_, index)| index).collect();
        ((*family, release.clone(), variant.to_owned()), PackageIndexesForPlatform { catalogues })
    };
    variants.into_iter().map(group_for).collect()
}

/// Returns the architecture variant, such as `amd64v3`, of a package index that has packages for one.
fn arch_variant_of(catalogue: &PackageCatalogue) -> Option<&str> {
    let mut packages = (0..catalogue.len()).filter_map(|position| catalogue.package_summary(position));
    packages.find_map(|it| Some(it.arch_variant(catalogue.metadata_format())).filter(|variant| *variant != it.arch))
}

/// Returns the most common architecture in a package index, or an empty string if all its packages are
/// architecture-independent. Returns `None` if it has no binary packages.
fn most_common_architecture(catalogue: &PackageCatalogue) -> Option<String> {
    let family = catalogue.metadata_format();
    let counted = || catalogue.package_counts_by_arch().iter().filter(|(arch, _)| !family.is_source(arch));
    counted().next()?;
    let most_common = counted().filter(|(arch, _)| !family.is_arch_independent(arch)).max_by_key(|(_, count)| **count);
    Some(most_common.map(|(arch, _)| arch.clone()).unwrap_or_default())
}
