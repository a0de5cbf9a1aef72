//! Package families, such as deb and RPM. A family is a group of package managers that share a repository format.
//! Everything specific to one family is in that family's directory, and the rest of the program uses it through
//! `FamilyRules` and `MetadataFormat`.
//!
//! A family does no I/O and knows nothing about hosts or other families. Paths are classified only by pattern matching.
//! The patterns are strict, so that content from outside package repositories passes through unchanged.

mod alpine;
mod arch;
mod by_digest;
mod classify;
mod containers;
mod deb;
mod display_name;
#[cfg(debug_assertions)]
pub mod fixtures;
pub(crate) mod images;
pub(crate) mod listing;
mod magic;
mod maven;
mod name_pattern;
mod naming;
mod npm;
mod ostree;
pub(crate) mod package;
mod python;
mod recognition;
pub mod relation;
mod release_assets;
mod released;
mod rpm;
mod single_version;
pub mod tar;
mod url_path;
mod version;
mod xml;

use std::cmp::Ordering;
use std::fmt::Debug;
use std::io::{self, BufRead};

pub use arch::{signature_of_package, signed_package};
pub(crate) use classify::is_checksum_file;
pub use classify::{
    ContentClass, DigestOrigin, ExpectedContent, UrlClassification, VersionSelector, cache_key_url, checksum_file_url,
    classify_url,
};
use classify::{InstallerFile, PathClassification};
pub use deb::pdiff;
pub use display_name::display_name;
pub use imirror_common::registry::{RegistryPath, ResourceKind};
use listing::RepositoryDirs;
pub(crate) use listing::by_hash_path;
pub use listing::{MetadataListing, index_identity};
pub(crate) use magic::first_bytes_match_file_type;
pub use magic::is_html;
pub use maven::{has_maven_layout, is_maven_version_list};
pub use name_pattern::{SearchPattern, matches_wildcard_pattern};
pub(crate) use naming::{file_name_has_version, package_arch_from_path};
pub use naming::{package_name_from_path, package_name_with_arch};
pub use npm::NpmTarball;
pub use ostree::is_libostree;
pub(crate) use package::UnparsedRelations;
pub use package::{ExpectedChecksum, Package};
pub use python::is_python_project_page;
pub use recognition::{RECOGNITION_BYTES_MAX, has_repository_format, needs_recognition};
use relation::{Dependency, Requirement, VersionOperator};
pub use released::is_released;
pub use single_version::belongs_to_one_version;
use url_path::UrlPath;

macro_rules! families {
    ($($(#[$about:meta])* $family:ident => $rules:path,)+) => {
        /// A group of package managers that share a repository format.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Family {
            $($(#[$about])* $family,)+
        }

        impl Family {
            /// All package families, in the order in which they are tried when a path is classified.
            pub const ALL: &[Self] = &[$(Self::$family),+];

            fn rules(self) -> &'static dyn FamilyRules {
                match self {
                    $(Self::$family => &$rules,)+
                }
            }
        }
    };
}

families! {
    /// Any content that clients request under `/by-digest/`. This family is tried first when a path is classified,
    /// because such a path includes a source URL that can look like a path of any other family.
    ByDigest => by_digest::ByDigestRules,
    /// Fedora, RHEL, SUSE and derivatives.
    Rpm => rpm::RpmRules,
    /// Debian, Ubuntu and derivatives.
    Deb => deb::DebRules,
    /// Arch Linux and derivatives.
    Arch => arch::ArchRules,
    /// Alpine Linux.
    Alpine => alpine::AlpineRules,
    /// Container images of all registries.
    Containers => containers::ContainersRules,
    /// Python packages.
    Python => python::PythonRules,
    /// Flatpak applications and OSTree-based systems.
    Ostree => ostree::OstreeRules,
    /// The artifacts of Maven and Gradle.
    Maven => maven::MavenRules,
    /// npm packages.
    Npm => npm::NpmRules,
    /// The files of software releases. This family is tried last, because a release can contain any family's packages.
    ReleaseAssets => release_assets::ReleaseAssetRules,
}

impl Family {
    /// Returns POSIX extended regular expressions for Squid that match the unescaped path and query of this family's
    /// files. Families that use only HTTPS have none, because Squid cannot see their paths.
    pub fn squid_url_patterns(self) -> &'static [&'static str] {
        self.rules().distribution_rules().map_or(&[], |distribution| distribution.squid_url_patterns())
    }

    /// Returns the family's metadata format, if its repositories have package indexes.
    pub fn metadata_format(self) -> Option<&'static dyn MetadataFormat> {
        self.rules().distribution_rules().map(|distribution| distribution as &dyn MetadataFormat)
    }
}

/// The rules for recognising the files of one package family. No method has a default implementation, so each family
/// must state explicitly what it does not support.
trait FamilyRules: Sync {
    /// Returns the kind of content (package or metadata) at a URL path and any digest in the path, or `None` if the
    /// path does not belong to this package family.
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification;

    /// Returns whether a digest in a file name always matches the file's content.
    fn has_reliable_digests_in_names(&self) -> bool;

    /// Returns whether a package's file name includes its version, or `None` if the file is not a package of this
    /// family.
    fn file_name_has_version(&self, file: &str) -> Option<bool>;

    /// Returns the magic bytes of the family's files, by file name suffix.
    fn magic_numbers(&self) -> &'static [MagicNumber];

    /// Returns the rules that only Linux distributions need, such as those for installer files and repository metadata.
    /// Returns `None` for package families that belong to no distribution, such as Python.
    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules>;
}

/// The rules that only the package families of Linux distributions have: how to recognise installer files and package
/// names, and which package managers exist.
trait DistributionRules: MetadataFormat {
    /// Recognises a file that is used to install the distribution, such as a netboot kernel. Returns `None` for any
    /// other path.
    fn recognise_installer_file(&self, url_path: &UrlPath<'_>) -> Option<InstallerFile>;

    /// Returns a query parameter that does not affect the content of this URL and is left out of the cache key.
    fn query_parameter_ignored_in_cache_key(&self, url_path: &UrlPath<'_>) -> Option<&'static str>;

    /// Extracts a package's name and architecture from its directory and file name. Returns `None` for other files.
    fn package_name_and_arch<'f>(&self, dir: &'f str, file: &'f str) -> Option<(&'f str, &'f str)>;

    /// Returns POSIX extended regular expressions for Squid ACLs. The patterns match the path of every package and
    /// metadata file of this package family, and almost nothing else.
    fn squid_url_patterns(&self) -> &'static [&'static str];

    /// Returns the family's package managers.
    fn package_managers(&self) -> &'static [PackageManagerInfo];
}

/// A package manager, and how to configure it to use a node.
#[derive(Debug)]
pub struct PackageManagerInfo {
    /// The name of the package manager's command, such as `apt`.
    pub name: &'static str,
    /// The display name, including the distributions that use this package manager.
    pub title: &'static str,
    /// Prefixes of the package manager's `User-Agent` header.
    pub agents: &'static [&'static str],
    /// Whether the package manager closes the connection unless the response has `Connection: keep-alive`, even with
    /// HTTP/1.1.
    pub needs_keep_alive: bool,
    /// Whether the package manager tries its next server after an error. If not, the node has to redirect the package
    /// manager to upstream when the node cannot serve a file.
    pub falls_back: bool,
    /// Configuration lines with which a user can point the package manager at a node manually, with `{node}` as the
    /// placeholder for the node's `HOST:PORT`.
    pub manual_setup: &'static str,
}

/// Returns the package managers of all families.
pub fn package_managers() -> impl Iterator<Item = &'static PackageManagerInfo> {
    Family::ALL
        .iter()
        .filter_map(|family| family.rules().distribution_rules())
        .flat_map(|distribution| distribution.package_managers())
}

/// Returns the package manager that sends this `User-Agent`.
pub fn package_manager_for_user_agent(agent: &[u8]) -> Option<&'static PackageManagerInfo> {
    package_managers().find(|client| client.agents.iter().any(|name| agent.starts_with(name.as_bytes())))
}

/// A set of file name suffixes, and the magic bytes with which such files can start.
type MagicNumber = (&'static [&'static str], &'static [&'static [u8]]);

/// A function that parses top-level metadata, such as `InRelease`, into the list of files that it references.
pub(crate) type TopLevelMetadataParser = fn(&[u8]) -> io::Result<MetadataListing>;

/// The repository metadata format of a package family. A repository has a top-level metadata file, such as `InRelease`,
/// which clients read first and which lists the package indexes. In some families one file serves both purposes.
pub trait MetadataFormat: Debug + Sync {
    /// Returns the byte that identifies this package family in the parsed package indexes that the node saves on disk.
    /// The value must never change.
    fn on_disk_format_byte(&self) -> u8;

    /// If `name` in `dir` is a top-level metadata file such as `InRelease`, returns the directories that the paths in
    /// the repository's metadata are relative to. Returns `None` for any other file.
    fn dirs_covered_by_metadata_file<'u>(&self, dir: &'u str, name: &str) -> Option<RepositoryDirs<'u>>;

    /// Returns whether package paths in a package index can be relative to a parent of the repository's directory.
    fn allows_package_paths_from_parent_dir(&self) -> bool;

    /// Returns the parser for the family's top-level metadata file, such as `InRelease`. Returns `None` if that file is
    /// itself the package index, as pacman's `core.db` is.
    fn top_level_metadata_parser(&self) -> Option<TopLevelMetadataParser>;

    /// Returns where the signature is for the top-level metadata file named `top_level`, such as `InRelease` or
    /// `repomd.xml`.
    fn signature_location(&self, top_level: &str) -> SignatureLocation;

    /// If `name` is an optional file such as `InRelease`, returns the name of the top-level metadata that clients use
    /// when that file is missing.
    fn fallback_metadata_name(&self, name: &str) -> Option<&'static str>;

    /// Parses a decompressed package index and calls `on_package` for every package. Missing details of one package do
    /// not prevent the others from being read.
    ///
    /// # Errors
    /// Fails if the index is malformed or in another format, or if `on_package` fails.
    fn read_packages(
        &self,
        package_index: &mut dyn BufRead,
        on_package: &mut dyn FnMut(Package) -> io::Result<()>,
    ) -> io::Result<()>;

    /// Compares two versions. The order is total, and versions that differ only in notation are equal.
    fn compare_versions(&self, a: &str, b: &str) -> Ordering;

    /// Returns whether `version` satisfies the version constraint that `comparison` and `bound` form, such as `>= 1.2`.
    /// `version` is `None` if a package provides a name without a version.
    fn satisfies_constraint(&self, version: Option<&str>, comparison: VersionOperator, bound: &str) -> bool;

    /// Parses a package's dependencies as they are written in this family's package indexes.
    fn parse_dependencies<'t>(&self, text: &'t str) -> Vec<Dependency<'t>>;

    /// Parses the capabilities that a package provides, as they are written in this family's package indexes.
    fn parse_provides<'t>(&self, text: &'t str) -> Vec<Requirement<'t>>;

    /// Returns whether `arch` denotes architecture-independent packages.
    fn is_arch_independent(&self, arch: &str) -> bool;

    /// Returns the architecture that a package index states for a package whose file name has `arch`. The two differ for
    /// an architecture variant, such as Ubuntu's `amd64v3`. A machine prefers its variant, but also installs the others.
    fn base_arch<'a>(&self, arch: &'a str) -> &'a str {
        arch
    }

    /// Returns whether `arch` denotes source packages.
    fn is_source(&self, arch: &str) -> bool;

    /// Translates an architecture name from Rust's standard library into the family's name for it.
    fn distribution_arch_name(&self, arch: &'static str) -> &'static str;

    /// Returns the paths, relative to a repository's directory, at which the prefetcher looks for top-level metadata
    /// such as `InRelease`. Each inner slice lists alternatives, and the first one that exists on the server is used.
    fn usual_metadata_paths(&self) -> &'static [&'static [&'static str]];

    /// Returns the paths at which mirrors usually have the top-level metadata of their repositories. `ARCH` stands for
    /// the architecture and `*` for a release. Each inner slice lists alternatives, and the first one that exists on
    /// the server is used.
    fn usual_mirror_layouts(&self) -> &'static [&'static [&'static str]];

    /// Returns whether a directory name on a mirror looks like a distribution release, such as `41` or `noble`.
    fn is_release_dir_name(&self, dir: &str) -> bool;

    /// Returns whether a machine with the CPU architecture `machine` would download the package index at `path`.
    fn is_index_used_by_arch(&self, machine: &str, path: &str) -> bool;

    /// Returns the component, such as `main`, whose packages for `arch` the package index at `path` lists. Returns `None`
    /// if the index is for other packages. A repository without components has one with an empty name.
    fn component_of_index<'p>(&self, _arch: &str, _path: &'p str) -> Option<&'p str> {
        Some("")
    }

    /// Derives the name of the distribution release, such as `bookworm` or `41`, from the directory names in the URL of
    /// a repository's top-level metadata.
    fn release_name(&self, dirs: &[&str]) -> Option<String>;

    /// Given the name of a package file in a local directory, such as a package manager's cache, returns the file's
    /// name in the repository. Returns `None` if package indexes list no digest for such a file.
    fn importable_file_name(&self, local_name: &str) -> Option<String>;
}

/// Where the signature of top-level metadata is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureLocation {
    /// The signature is embedded in the metadata file.
    Inline,
    /// The signature is in a separate file, named like the metadata file plus this suffix.
    Detached(&'static str),
    /// The signature has a format that only the package manager verifies.
    VerifiedByClient,
}

#[cfg(test)]
mod tests;
