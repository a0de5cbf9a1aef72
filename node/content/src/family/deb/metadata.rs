//! Metadata rules for Debian repositories, whose top-level metadata is `InRelease` or `Release`.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{DebRules, packages, relation, release, version};
use crate::family::listing::{MetadataListing, RepositoryDirs, find_release_number, name_before_hyphen};
use crate::family::relation::{Dependency, Requirement, VersionOperator};
use crate::family::{MetadataFormat, Package, SignatureLocation};

impl MetadataFormat for DebRules {
    fn on_disk_format_byte(&self) -> u8 {
        b'd'
    }

    /// Returns the repository's directories if `name` is a top-level `Release` or `InRelease`. Package paths are
    /// relative to the parent of `dists`, or in a flat repository to the directory of `Release`.
    fn dirs_covered_by_metadata_file<'u>(&self, dir: &'u str, name: &str) -> Option<RepositoryDirs<'u>> {
        let packages_dir = dir.rfind("/dists/").map(|at| &dir[..at]);
        // `dists/SUITE/main/binary-amd64/Release` is not top-level metadata. It only describes the package index in the
        // same directory.
        let is_component_release = packages_dir.is_some()
            && dir.rsplit('/').next().is_some_and(|it| it.starts_with("binary-") || it == "source");
        (matches!(name, "InRelease" | "Release") && !is_component_release)
            .then_some(RepositoryDirs { files: dir, packages: packages_dir.unwrap_or(dir) })
    }

    /// Returns `true`, because package paths in a flat repository can start above the directory of the package index.
    /// With the apt source `deb URL binary/`, the index `binary/Packages` lists the package `a.deb` next to it as
    /// `binary/a.deb`.
    fn allows_package_paths_from_parent_dir(&self) -> bool {
        true
    }

    fn top_level_metadata_parser(&self) -> Option<fn(&[u8]) -> io::Result<MetadataListing>> {
        Some(release::parse_release)
    }

    fn signature_location(&self, top_level: &str) -> SignatureLocation {
        if top_level == "InRelease" { SignatureLocation::Inline } else { SignatureLocation::Detached(".gpg") }
    }

    /// Returns `Release` as the file to use if `InRelease` or `Release.gpg` is missing. apt requests `InRelease` first
    /// and falls back to `Release`, whose signature `Release.gpg` may be missing too.
    fn fallback_metadata_name(&self, name: &str) -> Option<&'static str> {
        matches!(name, "InRelease" | "Release.gpg").then_some("Release")
    }

    fn read_packages(
        &self,
        package_index: &mut dyn BufRead,
        on_package: &mut dyn FnMut(Package) -> io::Result<()>,
    ) -> io::Result<()> {
        packages::read_packages(package_index, on_package)
    }

    fn compare_versions(&self, a: &str, b: &str) -> Ordering {
        version::compare(a, b)
    }

    fn satisfies_constraint(&self, version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
        version.is_some_and(|version| comparison.accepts_ordering(version::compare(version, bound)))
    }

    fn parse_dependencies<'t>(&self, text: &'t str) -> Vec<Dependency<'t>> {
        relation::parse_dependencies(text)
    }

    fn parse_provides<'t>(&self, text: &'t str) -> Vec<Requirement<'t>> {
        relation::parse_provides(text)
    }

    fn is_arch_independent(&self, arch: &str) -> bool {
        matches!(arch, "all" | "")
    }

    fn base_arch<'a>(&self, arch: &'a str) -> &'a str {
        if matches!(arch, "amd64v2" | "amd64v3" | "amd64v4") { "amd64" } else { arch }
    }

    fn is_source(&self, arch: &str) -> bool {
        arch == "source"
    }

    fn distribution_arch_name(&self, arch: &'static str) -> &'static str {
        match arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            "x86" => "i386",
            other => other,
        }
    }

    fn usual_metadata_paths(&self) -> &'static [&'static [&'static str]] {
        &[&["InRelease", "Release"]]
    }

    fn usual_mirror_layouts(&self) -> &'static [&'static [&'static str]] {
        &[
            &[
                "dists/stable/InRelease",
                "dists/stable/Release",
                "debian/dists/stable/InRelease",
                "debian/dists/stable/Release",
                "dists/*/InRelease",
            ],
            &["ubuntu/dists/*/InRelease"],
        ]
    }

    /// Returns whether `dir` is a release name such as `noble`. Ubuntu assigns these names in alphabetical order. A
    /// suite such as `noble-updates` is only a part of a release, so its name is not a release name.
    fn is_release_dir_name(&self, dir: &str) -> bool {
        dir.bytes().all(|b| b.is_ascii_lowercase())
            && !matches!(dir, "devel" | "experimental" | "sid" | "testing" | "unstable")
    }

    fn is_index_used_by_arch(&self, machine: &str, path: &str) -> bool {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        let is_for_other_arch =
            dir.rsplit_once("/binary-").is_some_and(|(_, index_arch)| index_arch != machine && index_arch != "all");
        !is_for_other_arch && !name.starts_with("Sources") && !dir.contains("/debian-installer/")
    }

    fn component_of_index<'p>(&self, arch: &str, path: &'p str) -> Option<&'p str> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (component, index_arch) = dir.rsplit_once("/binary-").unwrap_or(("", arch));
        let lists_arch = index_arch == arch || self.is_arch_independent(arch);
        let lists_debs = !name.starts_with("Sources") && !component.ends_with("debian-installer");
        (lists_arch && lists_debs).then_some(component)
    }

    /// Returns the suite name up to the first hyphen, such as `bookworm` for `dists/bookworm-updates`.
    fn release_name(&self, dirs: &[&str]) -> Option<String> {
        match dirs.iter().position(|dir| *dir == "dists") {
            Some(at) => dirs.get(at + 1).map(|suite| name_before_hyphen(suite)),
            None => find_release_number(dirs),
        }
    }

    /// In its own cache, apt includes the epoch in the file name and escapes the colon: `vlc_1%3a3.0.21-1_amd64.deb`.
    /// Repositories leave the epoch out.
    fn importable_file_name(&self, local_name: &str) -> Option<String> {
        let without_epoch = local_name.split_once('_').and_then(|(name, rest)| {
            let (_, rest) = rest.split_once("%3a").or_else(|| rest.split_once(':'))?;
            Some(format!("{name}_{rest}"))
        });
        Some(without_epoch.unwrap_or_else(|| local_name.to_owned()))
    }
}
