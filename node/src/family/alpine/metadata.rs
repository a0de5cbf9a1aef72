//! Metadata rules for Alpine repositories, where `APKINDEX.tar.gz` is both the top-level metadata and the package
//! index.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{Alpine, apkindex, version};
use crate::family::listing::{Listing, RepositoryDirs, find_release_number};
use crate::family::relation::{Comparison, Dependency, Relation, parse_unspaced_relation};
use crate::family::{MetadataFormat, Package, SignatureLocation};
use crate::os::clock::Timestamp;

impl MetadataFormat for Alpine {
    fn on_disk_format_byte(&self) -> u8 {
        b'p'
    }

    fn dirs_covered_by_metadata_file<'u>(&self, dir: &'u str, name: &str) -> Option<RepositoryDirs<'u>> {
        (name == "APKINDEX.tar.gz").then(|| RepositoryDirs::from_single_dir(dir))
    }

    fn allows_package_paths_from_parent_dir(&self) -> bool {
        false
    }

    fn top_level_metadata_parser(&self) -> Option<fn(&[u8]) -> io::Result<Listing>> {
        None
    }

    fn signature_location(&self, _: &str) -> SignatureLocation {
        SignatureLocation::ByClients
    }

    fn fallback_top_level(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn read_packages(
        &self,
        package_index: &mut dyn BufRead,
        each: &mut dyn FnMut(Package) -> io::Result<()>,
    ) -> io::Result<()> {
        apkindex::read_packages(package_index, each)
    }

    fn compare_versions(&self, a: &str, b: &str) -> Ordering {
        version::compare(a, b)
    }

    fn satisfies(&self, version: Option<&str>, comparison: Comparison, bound: &str) -> bool {
        version::satisfies(version, comparison, bound)
    }

    /// Parses space-separated dependencies such as `a>=1 so:libc.musl-x86_64.so.1 !b`. Conflicts, marked `!`, are
    /// skipped.
    fn parse_dependencies<'t>(&self, text: &'t str) -> Vec<Dependency<'t>> {
        let wanted = text.split_ascii_whitespace().filter(|word| !word.starts_with('!'));
        wanted.filter_map(parse_unspaced_relation).map(Dependency::from).collect()
    }

    fn parse_provides<'t>(&self, text: &'t str) -> Vec<Relation<'t>> {
        text.split_ascii_whitespace().filter_map(parse_unspaced_relation).collect()
    }

    fn is_arch_independent(&self, arch: &str) -> bool {
        matches!(arch, "noarch" | "")
    }

    fn is_source(&self, _: &str) -> bool {
        false
    }

    fn arch_name(&self, arch: &'static str) -> &'static str {
        arch
    }

    fn usual_top_level_paths(&self) -> &'static [&'static [&'static str]] {
        &[&["APKINDEX.tar.gz"]]
    }

    fn usual_layouts(&self) -> &'static [&'static [&'static str]] {
        &[
            &["latest-stable/main/ARCH/APKINDEX.tar.gz", "alpine/latest-stable/main/ARCH/APKINDEX.tar.gz"],
            &["latest-stable/community/ARCH/APKINDEX.tar.gz", "alpine/latest-stable/community/ARCH/APKINDEX.tar.gz"],
        ]
    }

    fn is_release(&self, _: &str) -> bool {
        false
    }

    fn likely_releases(&self, _: &str, _: Timestamp) -> Vec<String> {
        Vec::new()
    }

    fn is_read_by(&self, _: &str, _: &str) -> bool {
        true
    }

    fn release_name(&self, dirs: &[&str]) -> Option<String> {
        find_release_number(dirs)
    }

    fn name_in_cache(&self, _: &Package) -> Option<String> {
        None
    }
}
