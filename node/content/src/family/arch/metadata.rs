//! Metadata rules for Arch repositories, where `NAME.db` is both the top-level metadata and the package index.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{ArchRules, database, version};
use crate::family::listing::{MetadataListing, RepositoryDirs, find_release_number};
use crate::family::relation::{Dependency, Requirement, VersionOperator, parse_unspaced_relation};
use crate::family::{MetadataFormat, Package, SignatureLocation};

impl MetadataFormat for ArchRules {
    fn on_disk_format_byte(&self) -> u8 {
        b'a'
    }

    fn dirs_covered_by_metadata_file<'u>(&self, dir: &'u str, name: &str) -> Option<RepositoryDirs<'u>> {
        name.strip_suffix(".db").is_some_and(|name| !name.is_empty()).then(|| RepositoryDirs::from_single_dir(dir))
    }

    fn allows_package_paths_from_parent_dir(&self) -> bool {
        false
    }

    fn top_level_metadata_parser(&self) -> Option<fn(&[u8]) -> io::Result<MetadataListing>> {
        None
    }

    fn signature_location(&self, _: &str) -> SignatureLocation {
        SignatureLocation::Detached(".sig")
    }

    fn fallback_metadata_name(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn read_packages(
        &self,
        package_index: &mut dyn BufRead,
        on_package: &mut dyn FnMut(Package) -> io::Result<()>,
    ) -> io::Result<()> {
        database::read_packages(package_index, on_package)
    }

    fn compare_versions(&self, a: &str, b: &str) -> Ordering {
        version::compare(a, b)
    }

    fn satisfies_constraint(&self, version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
        version::satisfies_constraint(version, comparison, bound)
    }

    /// Parses one dependency per line, such as `a>=1`.
    fn parse_dependencies<'t>(&self, text: &'t str) -> Vec<Dependency<'t>> {
        text.lines().filter_map(parse_unspaced_relation).map(Dependency::from).collect()
    }

    fn parse_provides<'t>(&self, text: &'t str) -> Vec<Requirement<'t>> {
        text.lines().filter_map(parse_unspaced_relation).collect()
    }

    fn is_arch_independent(&self, arch: &str) -> bool {
        matches!(arch, "any" | "")
    }

    fn is_source(&self, _: &str) -> bool {
        false
    }

    fn distribution_arch_name(&self, arch: &'static str) -> &'static str {
        arch
    }

    fn usual_metadata_paths(&self) -> &'static [&'static [&'static str]] {
        &[&["core.db", "extra.db"]]
    }

    fn usual_mirror_layouts(&self) -> &'static [&'static [&'static str]] {
        &[
            &["core/os/ARCH/core.db", "archlinux/core/os/ARCH/core.db"],
            &["extra/os/ARCH/extra.db", "archlinux/extra/os/ARCH/extra.db"],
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

    fn importable_file_name(&self, local_name: &str) -> Option<String> {
        (!local_name.ends_with(".sig")).then(|| local_name.to_owned())
    }
}
