//! Decides what to prefetch: new versions of popular packages, and the packages in `prepopulate` with their
//! dependencies. The same inputs always produce the same plan.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use crate::content::Url;
use crate::family::{Family, package_name_from_path};
use crate::os::clock::Timestamp;
use crate::repository::catalogue::{CatalogueSet, PackageCatalogue};
use crate::repository::{ExpectedChecksum, ListedFile, RepositoryView, package_request_url, resolve, root};

/// How long a repository counts as in use after the last request for its top-level metadata.
const REPOSITORY_IN_USE_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The size in bytes assumed for an installer image, such as `install.img`, whose size the metadata does not list. Such
/// images do not exceed this size.
const ASSUMED_INSTALLER_IMAGE_BYTES: u64 = 1024 * 1024 * 1024;

/// Maximum number of files in a prefetch plan.
const PLANNED_FILES_MAX: usize = 20_000;

/// Maximum number of packages that are reported as missing because `prepopulate` needs them but no repository has them.
const REPORTED_MISSING_PACKAGES_MAX: usize = 100;

/// The packages to prefetch, and the size limit of the prefetch plan.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlanOptions<'w> {
    /// The popular packages, each with its name in the form that [`package_name_from_path`] returns and its
    /// time-weighted request count.
    pub popular: &'w [(String, f64)],
    /// The package names and patterns from `prepopulate`.
    pub listed: &'w [String],
    /// The maximum total size of the planned files, in bytes.
    pub bytes_max: u64,
}

/// A file that the prefetch plan selects for download.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PlannedFile {
    pub url: Url,
    /// The package as `NAME:ARCHITECTURE`, or the file name of an image.
    pub name: String,
    pub version: String,
    pub size: u64,
    /// The expected checksum, if the repository provides one.
    pub checksum: Option<ExpectedChecksum>,
    pub reason: PrefetchReason,
}

/// The reason why a file is in the prefetch plan.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum PrefetchReason {
    /// The file is a new version of a popular package. The value is the package's time-weighted request count.
    Popular(f64),
    /// The file matches an entry in `prepopulate`.
    Listed,
    /// The file is a dependency of a package in `prepopulate`.
    Dependency,
}

/// The files to prefetch, and the requested packages that could not be found.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PrefetchPlan {
    /// The files to download, highest priority first and without duplicates.
    pub files: Vec<PlannedFile>,
    /// Descriptions of the packages that no repository in use has. For a dependency, this includes the package that
    /// needs it.
    pub missing: Vec<String>,
    /// Whether files were left out because of the size or count limit.
    pub is_truncated: bool,
}

/// Returns whether a client has requested the repository's top-level metadata within `REPOSITORY_IN_USE_PERIOD`.
pub(super) fn is_repository_in_use(view: &RepositoryView, now: Timestamp) -> bool {
    now.since(view.requested_at) <= REPOSITORY_IN_USE_PERIOD
}

/// Builds the prefetch plan. This scans every package of every repository in use, which takes a few tenths of a second.
pub(super) fn plan_prefetch(views: &[RepositoryView], options: PlanOptions<'_>, now: Timestamp) -> PrefetchPlan {
    let in_use: Vec<&RepositoryView> = views.iter().filter(|view| is_repository_in_use(view, now)).collect();
    let (listed, missing) = plan_prepopulate_packages(&in_use, options.listed);
    let (mut seen, mut bytes) = (BTreeSet::new(), 0_u64);
    let mut plan = PrefetchPlan { missing, ..PrefetchPlan::default() };
    for file in plan_popular_packages(&in_use, options.popular).into_iter().chain(listed) {
        if !seen.insert(file.url.clone()) {
            continue;
        }
        let is_size_known = file.checksum.as_ref().is_none_or(|checksum| checksum.size.is_some());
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

/// Selects the newest version of each popular package, if the repository's earlier metadata did not list that version
/// yet. The result is sorted with the most requested package first.
fn plan_popular_packages(views: &[&RepositoryView], popular: &[(String, f64)]) -> Vec<PlannedFile> {
    let demands: HashMap<&str, f64> = popular.iter().map(|(name, demand)| (name.as_str(), *demand)).collect();
    let mut planned = Vec::new();
    if demands.is_empty() {
        return planned;
    }
    for view in views.iter().filter(|view| !view.earlier.is_empty()) {
        let mut newest: BTreeMap<&str, (&PackageCatalogue, usize, &str)> = BTreeMap::new();
        for catalogue in &view.catalogues {
            let summaries = (0..catalogue.len()).filter_map(|index| Some((index, catalogue.package_summary(index)?)));
            for (index, summary) in summaries {
                let package_name = package_name_from_path(&format!("{}{}", view.base, summary.path));
                let Some((name, _)) =
                    package_name.and_then(|package_name| demands.get_key_value(package_name.as_str()))
                else {
                    continue;
                };
                let is_newer = |than: &str| catalogue.metadata_format().compare_versions(summary.version, than).is_gt();
                if newest.get(name).is_none_or(|(_, _, version)| is_newer(version)) {
                    newest.insert(name, (catalogue, index, summary.version));
                }
            }
        }
        for (name, (catalogue, index, _)) in newest {
            let demand = demands.get(name).copied().unwrap_or_default();
            let file = planned_file_for_package(view, catalogue, index, PrefetchReason::Popular(demand));
            let was_listed_earlier =
                |path: &str| view.earlier.iter().any(|earlier| earlier.find_package_by_path(path).is_some());
            planned.extend(file.filter(|(path, _)| !was_listed_earlier(path)).map(|(_, file)| file));
        }
    }
    let demand = |file: &PlannedFile| match file.reason {
        PrefetchReason::Popular(demand) => demand,
        PrefetchReason::Listed | PrefetchReason::Dependency => 0.0,
    };
    planned.sort_by(|a, b| demand(b).total_cmp(&demand(a)).then_with(|| a.url.cmp(&b.url)));
    planned
}

/// The package indexes used by machines with the same package format, release and architecture.
#[derive(Default)]
struct PackageIndexesForPlatform<'o> {
    catalogues: Vec<(&'o RepositoryView, &'o PackageCatalogue)>,
}

/// Resolves `names` and their dependencies for each combination of package format, release and architecture. Returns
/// the files to download and the missing packages.
fn plan_prepopulate_packages(views: &[&RepositoryView], names: &[String]) -> (Vec<PlannedFile>, Vec<String>) {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let (mut planned, mut unmet) = (Vec::new(), BTreeSet::new());
    let mut unknown: BTreeMap<&str, usize> = BTreeMap::new();
    let groups = if names.is_empty() { BTreeMap::new() } else { group_indexes_by_platform(views) };
    for ((family, release, arch), group) in &groups {
        let Some(metadata) = family.metadata_format() else { continue };
        let catalogue_set = CatalogueSet(group.catalogues.iter().map(|(_, catalogue)| *catalogue).collect());
        let resolution = resolve::resolve_dependencies(
            &catalogue_set,
            metadata,
            Some(arch).filter(|arch| !arch.is_empty()).map(|it| &**it),
            &names,
        );
        // Mark every package as a dependency for now. The packages that match `names` get the reason `Listed` in a
        // later loop.
        for index in &resolution.packages {
            let Some((catalogue, index)) = catalogue_set.locate_package(*index) else { continue };
            let Some((view, _)) = group.catalogues.iter().find(|(_, one)| std::ptr::eq(*one, catalogue)) else {
                continue;
            };
            planned.extend(
                planned_file_for_package(view, catalogue, index, PrefetchReason::Dependency).map(|(_, file)| file),
            );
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
        if names.iter().any(|pattern| resolve::matches_wildcard_pattern(pattern, name)) {
            file.reason = PrefetchReason::Listed;
        }
    }
    let images = plan_installer_images(views, &names);
    let is_image = |name: &str| images.iter().any(|image| resolve::matches_wildcard_pattern(name, &image.name));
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
        let (url, checksum, name) = (image.url.clone(), Some(image.checksum.clone()), name.to_owned());
        let size = image.checksum.size.unwrap_or_default();
        let is_listed = names.iter().any(|pattern| resolve::matches_wildcard_pattern(pattern, &name));
        is_listed.then_some(PlannedFile {
            url,
            name,
            version: String::new(),
            size,
            checksum,
            reason: PrefetchReason::Listed,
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
    groups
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

/// Infers a repository's distribution release from the URL of its top-level metadata.
fn release_from_metadata_url(top_level: &Url) -> Option<String> {
    let dirs: Vec<&str> = top_level.path().split('/').filter(|dir| !dir.is_empty()).collect();
    root::locate_top_level_metadata(top_level)?.kind.metadata_format()?.release_name(&dirs)
}

/// Builds the prefetch plan's entry for the package at `index` in `catalogue`. Also returns its path relative to the
/// base URL.
pub(super) fn planned_file_for_package(
    view: &RepositoryView,
    catalogue: &PackageCatalogue,
    index: usize,
    reason: PrefetchReason,
) -> Option<(String, PlannedFile)> {
    let package = catalogue.package_at_index(index)?;
    let url = package_request_url(&view.base, &package.path)?;
    let checksum = package.checksum();
    let name = package_name_from_path(url.as_str()).unwrap_or_else(|| format!("{}:{}", package.name, package.arch));
    Some((package.path, PlannedFile { url, name, version: package.version, size: package.size, checksum, reason }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::{Algorithm, Digest};
    use std::sync::Arc;

    const DAY_MILLIS: u64 = 24 * 3600 * 1000;

    fn parse_package_index(family: Family, text: &str) -> Arc<PackageCatalogue> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        PackageCatalogue::write(family, text.as_bytes(), &path).unwrap();
        Arc::new(PackageCatalogue::open(&path).unwrap())
    }

    /// Builds a parsed Debian package index from lines of the form `NAME VERSION ARCH SIZE [DEPENDENCIES]`.
    fn debian_package_index(lines: &str) -> Arc<PackageCatalogue> {
        let paragraph = |line: &str| {
            let mut words = line.splitn(5, ' ');
            let mut word = || words.next().unwrap_or_default();
            let (name, version, arch, size, depends) = (word(), word(), word(), word(), word());
            let sha = blake3::hash(line.as_bytes()).to_hex();
            format!(
                "Package: {name}\nVersion: {version}\nArchitecture: {arch}\nFilename: pool/{name}_{version}_{arch}.deb\nSize: {size}\nSHA256: {sha}\nDepends: {depends}\n\n"
            )
        };
        parse_package_index(Family::Deb, &lines.lines().map(paragraph).collect::<String>())
    }

    fn repository_view(
        url: &str,
        package_indexes: &[&Arc<PackageCatalogue>],
        earlier: &[&Arc<PackageCatalogue>],
    ) -> RepositoryView {
        let url = Url::parse(url).unwrap();
        let base = url.as_str().split("dists").next().unwrap().to_owned();
        let all = |package_indexes: &[&Arc<PackageCatalogue>]| {
            package_indexes.iter().map(|catalogue| Arc::clone(catalogue)).collect()
        };
        RepositoryView {
            base,
            requested_at: Timestamp(100 * DAY_MILLIS),
            catalogues: all(package_indexes),
            earlier: all(earlier),
            missing: vec![],
            images: vec![],
            url,
        }
    }

    fn plan_on_day(views: &[RepositoryView], popular: &[(&str, f64)], listed: &[&str], day: u64) -> PrefetchPlan {
        let popular: Vec<_> = popular.iter().map(|(name, demand)| ((*name).to_owned(), *demand)).collect();
        let listed: Vec<_> = listed.iter().map(|name| (*name).to_owned()).collect();
        let options = PlanOptions { popular: &popular, listed: &listed, bytes_max: 1000 };
        plan_prefetch(views, options, Timestamp(day * DAY_MILLIS))
    }

    fn planned_file_names(plan: &PrefetchPlan) -> Vec<&str> {
        plan.files.iter().map(|file| file.url.as_str().rsplit('/').next().unwrap()).collect()
    }

    #[test]
    fn new_versions_of_popular_packages_are_planned_most_requested_first() {
        let old = debian_package_index("vlc 1 amd64 10\nmc 1 amd64 5\nrare 1 amd64 5\nvlc 1 arm64 9");
        let new = debian_package_index(
            "vlc 2 amd64 11\nvlc 10 amd64 12\nmc 2 amd64 6\nrare 2 amd64 5\nvlc 1 arm64 9\nnew 1 amd64 1",
        );
        let top_level = "http://a.example.org/d/dists/s/InRelease";
        let demand = [("vlc:amd64", 2.0), ("mc:amd64", 3.0), ("vlc:arm64", 9.0), ("new:amd64", 1.0)];
        let views = [repository_view(top_level, &[&new], &[&old])];
        let planned = plan_on_day(&views, &demand, &[], 100);
        assert_eq!(planned_file_names(&planned), ["mc_2_amd64.deb", "vlc_10_amd64.deb", "new_1_amd64.deb"]);
        let vlc = &planned.files[1];
        assert_eq!(vlc.url.as_str(), "http://a.example.org/d/pool/vlc_10_amd64.deb");
        assert_eq!((vlc.size, vlc.checksum.as_ref().and_then(|checksum| checksum.size)), (12, Some(12)));
        assert_eq!((vlc.reason, &*vlc.name, &*vlc.version), (PrefetchReason::Popular(2.0), "vlc:amd64", "10"));
        assert_eq!(
            planned_file_names(&plan_on_day(&views, &demand, &[], 131)),
            [""; 0],
            "the repository is no longer in use"
        );
        assert_eq!(
            planned_file_names(&plan_on_day(&[repository_view(top_level, &[&new], &[])], &demand, &[], 100)),
            [""; 0],
            "no package has a new version"
        );
    }

    #[test]
    fn prepopulate_packages_are_planned_with_dependencies_for_each_release() {
        let main = debian_package_index("vlc 1 amd64 10 libc, libx | liby, gone\nlibc 1 amd64 10\nvlc 1 all 1");
        let updates = debian_package_index("libc 2 amd64 10\nlibx 1 all 10");
        let next = debian_package_index(
            "vlc 5 amd64 10 libc\nlibc 5 amd64 10\ngstreamer-a 1 amd64 10\ngstreamer-b 1 amd64 10",
        );
        let extra = debian_package_index("liby 1 amd64 10\ncodecs 1 amd64 10");
        let views = [
            repository_view("http://a.example.org/dists/s/InRelease", &[&main], &[]),
            repository_view("http://a.example.org/dists/s-updates/InRelease", &[&updates], &[]),
            repository_view("http://a.example.org/dists/t/InRelease", &[&next], &[]),
            repository_view("http://b.example.org/InRelease", &[&extra], &[]),
        ];
        let planned = plan_on_day(&views, &[], &["vlc", "gstreamer*", "codecs", "nothing"], 100);
        let expected = [
            "vlc_1_amd64.deb",
            "codecs_1_amd64.deb",
            "libc_2_amd64.deb",
            "libx_1_all.deb",
            "vlc_5_amd64.deb",
            "gstreamer-a_1_amd64.deb",
            "gstreamer-b_1_amd64.deb",
            "libc_5_amd64.deb",
        ];
        assert_eq!(planned_file_names(&planned), expected);
        let reasons: Vec<PrefetchReason> = planned.files.iter().take(3).map(|file| file.reason).collect();
        assert_eq!(reasons, [PrefetchReason::Listed, PrefetchReason::Listed, PrefetchReason::Dependency]);
        assert_eq!(planned.missing, ["nothing", "gone (needed by vlc, s amd64)"]);
        assert_eq!(plan_on_day(&[], &[], &["vlc"], 100).missing, ["vlc"]);
    }

    #[test]
    fn installer_images_named_in_prepopulate_are_planned() {
        let digest = Digest::new(Algorithm::Sha256, &[1; 32]).unwrap();
        let image = |path: &str| ListedFile {
            url: Url::parse(&format!("http://a.example.org/os/images/{path}")).unwrap(),
            checksum: ExpectedChecksum { digest: digest.clone(), size: None },
        };
        let mut tree = repository_view("http://a.example.org/os/.treeinfo", &[], &[]);
        tree.images = ["boot.iso", "install.img", "pxeboot/vmlinuz"].map(image).to_vec();
        let options = ["vmlinuz", "install.*", "vlc"].map(str::to_owned);
        let plan_with_limit = |bytes_max| {
            plan_prefetch(
                &[tree.clone()],
                PlanOptions { popular: &[], listed: &options, bytes_max },
                Timestamp(100 * DAY_MILLIS),
            )
        };
        assert_eq!(
            (
                planned_file_names(&plan_with_limit(2 * ASSUMED_INSTALLER_IMAGE_BYTES)),
                plan_with_limit(2 * ASSUMED_INSTALLER_IMAGE_BYTES).missing
            ),
            (vec!["install.img", "vmlinuz"], vec!["vlc".to_owned()])
        );
        assert_eq!(
            (
                planned_file_names(&plan_with_limit(ASSUMED_INSTALLER_IMAGE_BYTES)),
                plan_with_limit(ASSUMED_INSTALLER_IMAGE_BYTES).is_truncated
            ),
            (vec!["install.img"], true)
        );
    }

    #[test]
    fn files_beyond_the_size_limit_are_left_out() {
        let main = debian_package_index("a 1 amd64 600\nb 1 amd64 500\nc 1 amd64 300\nd+e~f:g#h 1 amd64 1");
        let views = [repository_view("http://a.example.org/dists/s/InRelease", &[&main], &[])];
        let planned = plan_on_day(&views, &[], &["a", "b", "c", "a", "d*"], 100);
        assert_eq!(planned_file_names(&planned), ["a_1_amd64.deb", "c_1_amd64.deb", "d+e~f:g%23h_1_amd64.deb"]);
        assert!(planned.is_truncated);
    }

    #[test]
    fn release_is_derived_from_the_metadata_url() {
        for (url, expected) in [
            ("http://a.example.org/debian/dists/bookworm-updates/InRelease", Some("bookworm")),
            ("http://a.example.org/debian-security/dists/bookworm-security/InRelease", Some("bookworm")),
            ("http://a.example.org/fedora/linux/releases/41/Everything/x86_64/os/repodata/repomd.xml", Some("41")),
            ("http://a.example.org/free/fedora/updates/41/x86_64/repodata/repomd.xml", Some("41")),
            ("http://a.example.org/9-stream/BaseOS/x86_64/os/repodata/repomd.xml", Some("9")),
            ("http://a.example.org/alpine/v3.20/main/x86_64/APKINDEX.tar.gz", Some("v3.20")),
            ("http://a.example.org/core/os/x86_64/core.db", None),
        ] {
            assert_eq!(release_from_metadata_url(&Url::parse(url).unwrap()).as_deref(), expected, "{url}");
        }
    }
}
