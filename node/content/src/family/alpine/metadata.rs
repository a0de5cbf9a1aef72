//! Metadata rules for Alpine repositories, where `APKINDEX.tar.gz` is both the top-level metadata and the package
//! index.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{AlpineRules, apkindex, version};
use crate::family::listing::{MetadataListing, RepositoryDirs, find_release_number};
use crate::family::relation::{Dependency, Requirement, VersionOperator, parse_unspaced_relation};
use crate::family::{MetadataFormat, Package, SignatureLocation};

impl MetadataFormat for AlpineRules {
    fn on_disk_format_byte(&self) -> u8 {
        b'p'
    }

    fn dirs_covered_by_metadata_file<'u>(&self, dir: &'u str, name: &str) -> Option<RepositoryDirs<'u>> {
        (name == "APKINDEX.tar.gz").then(|| RepositoryDirs::from_single_dir(dir))
    }

    fn allows_package_paths_from_parent_dir(&self) -> bool {
        false
    }

    fn top_level_metadata_parser(&self) -> Option<fn(&[u8]) -> io::Result<MetadataListing>> {
        None
    }

    fn signature_location(&self, _: &str) -> SignatureLocation {
        SignatureLocation::VerifiedByClient
    }

    fn fallback_metadata_name(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn read_packages(
        &self,
        package_index: &mut dyn BufRead,
        on_package: &mut dyn FnMut(Package) -> io::Result<()>,
    ) -> io::Result<()> {
        apkindex::read_packages(package_index, on_package)
    }

    fn compare_versions(&self, a: &str, b: &str) -> Ordering {
        version::compare(a, b)
    }

    fn satisfies_constraint(&self, version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
        version::satisfies_constraint(version, comparison, bound)
    }

    /// Parses space-separated dependencies such as `a>=1 so:libc.musl-x86_64.so.1 !b`. Conflicts, marked `!`, are
    /// skipped.
    fn parse_dependencies<'t>(&self, text: &'t str) -> Vec<Dependency<'t>> {
        let dependencies = text.split_ascii_whitespace().filter(|word| !word.starts_with('!'));
        dependencies.filter_map(parse_unspaced_relation).map(Dependency::from).collect()
    }

    fn parse_provides<'t>(&self, text: &'t str) -> Vec<Requirement<'t>> {
        text.split_ascii_whitespace().filter_map(parse_unspaced_relation).collect()
    }

    fn is_arch_independent(&self, arch: &str) -> bool {
        matches!(arch, "noarch" | "")
    }

    fn is_source(&self, _: &str) -> bool {
        false
    }

    fn distribution_arch_name(&self, arch: &'static str) -> &'static str {
        arch
    }

    fn usual_metadata_paths(&self) -> &'static [&'static [&'static str]] {
        &[&["APKINDEX.tar.gz"]]
    }

    fn usual_mirror_layouts(&self) -> &'static [&'static [&'static str]] {
        &[
            &["latest-stable/main/ARCH/APKINDEX.tar.gz", "alpine/latest-stable/main/ARCH/APKINDEX.tar.gz"],
            &["latest-stable/community/ARCH/APKINDEX.tar.gz", "alpine/latest-stable/community/ARCH/APKINDEX.tar.gz"],
        ]
    }

    fn is_release_dir_name(&self, _: &str) -> bool {
        false
    }

    fn is_index_used_by_arch(&self, _: &str, _: &str) -> bool {
        true
    }

    fn release_name(&self, dirs: &[&str]) -> Option<String> {
        find_release_number(dirs)
    }

    /// Returns `None`, because `APKINDEX` lists no digests of whole files.
    fn importable_file_name(&self, _: &str) -> Option<String> {
        None
    }
}
