//! Metadata rules for RPM repositories, whose top-level metadata is `repodata/repomd.xml`.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{RpmRules, primary, relation, repomd, version};
use crate::family::listing::{MetadataListing, RepositoryDirs, find_release_number};
use crate::family::relation::{Dependency, Requirement, VersionOperator};
use crate::family::{MetadataFormat, Package, SignatureLocation};

impl MetadataFormat for RpmRules {
    fn on_disk_format_byte(&self) -> u8 {
        b'r'
    }

    fn dirs_covered_by_metadata_file<'u>(&self, dir: &'u str, name: &str) -> Option<RepositoryDirs<'u>> {
        if name != "repomd.xml" {
            return None;
        }
        Some(RepositoryDirs::from_single_dir(dir.strip_suffix("/repodata")?))
    }

    fn allows_package_paths_from_parent_dir(&self) -> bool {
        false
    }

    fn top_level_metadata_parser(&self) -> Option<fn(&[u8]) -> io::Result<MetadataListing>> {
        Some(repomd::parse_repomd)
    }

    fn signature_location(&self, _: &str) -> SignatureLocation {
        SignatureLocation::Detached(".asc")
    }

    fn fallback_metadata_name(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn read_packages(
        &self,
        package_index: &mut dyn BufRead,
        on_package: &mut dyn FnMut(Package) -> io::Result<()>,
    ) -> io::Result<()> {
        primary::read_packages(package_index, on_package)
    }

    fn compare_versions(&self, a: &str, b: &str) -> Ordering {
        version::compare(a, b)
    }

    fn satisfies_constraint(&self, version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool {
        version::satisfies_constraint(version, comparison, bound)
    }

    fn parse_dependencies<'t>(&self, text: &'t str) -> Vec<Dependency<'t>> {
        relation::parse_dependencies(text)
    }

    fn parse_provides<'t>(&self, text: &'t str) -> Vec<Requirement<'t>> {
        relation::parse_provides(text)
    }

    fn is_arch_independent(&self, arch: &str) -> bool {
        matches!(arch, "noarch" | "")
    }

    fn is_source(&self, arch: &str) -> bool {
        matches!(arch, "src" | "nosrc")
    }

    fn distribution_arch_name(&self, arch: &'static str) -> &'static str {
        arch
    }

    fn usual_metadata_paths(&self) -> &'static [&'static [&'static str]] {
        &[&["repodata/repomd.xml"]]
    }

    /// Returns the standard mirror layouts of Fedora, RHEL derivatives and openSUSE.
    fn usual_mirror_layouts(&self) -> &'static [&'static [&'static str]] {
        &[
            &[
                "releases/*/Everything/ARCH/os/repodata/repomd.xml",
                "linux/releases/*/Everything/ARCH/os/repodata/repomd.xml",
                "fedora/linux/releases/*/Everything/ARCH/os/repodata/repomd.xml",
            ],
            &[
                "updates/*/Everything/ARCH/repodata/repomd.xml",
                "linux/updates/*/Everything/ARCH/repodata/repomd.xml",
                "fedora/linux/updates/*/Everything/ARCH/repodata/repomd.xml",
            ],
            &[
                "releases/*/Everything/ARCH/os/.treeinfo",
                "linux/releases/*/Everything/ARCH/os/.treeinfo",
                "fedora/linux/releases/*/Everything/ARCH/os/.treeinfo",
            ],
            &[
                "*/BaseOS/ARCH/os/repodata/repomd.xml",
                "almalinux/*/BaseOS/ARCH/os/repodata/repomd.xml",
                "rocky/*/BaseOS/ARCH/os/repodata/repomd.xml",
            ],
            &[
                "*/AppStream/ARCH/os/repodata/repomd.xml",
                "almalinux/*/AppStream/ARCH/os/repodata/repomd.xml",
                "rocky/*/AppStream/ARCH/os/repodata/repomd.xml",
            ],
            &["tumbleweed/repo/oss/repodata/repomd.xml", "opensuse/tumbleweed/repo/oss/repodata/repomd.xml"],
            &[
                "distribution/leap/*/repo/oss/repodata/repomd.xml",
                "opensuse/distribution/leap/*/repo/oss/repodata/repomd.xml",
            ],
        ]
    }

    fn is_release_dir_name(&self, dir: &str) -> bool {
        dir.starts_with(|c: char| c.is_ascii_digit())
    }

    fn is_index_used_by_arch(&self, _: &str, _: &str) -> bool {
        true
    }

    fn release_name(&self, dirs: &[&str]) -> Option<String> {
        find_release_number(dirs)
    }

    fn importable_file_name(&self, local_name: &str) -> Option<String> {
        local_name.ends_with(".rpm").then(|| local_name.to_owned())
    }
}
