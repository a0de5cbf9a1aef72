//! Discovers configured repositories that no client has used yet. The prefetcher probes each package format's standard
//! locations for top-level metadata, and then downloads the package indexes as a client would.

use std::env::consts::ARCH;
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use imirror_content::Url;
use imirror_content::family::{Family, MetadataFormat};
use imirror_content::repository::{ListedFile, RepositoryView, root, smallest_indexes_for_arch};
use imirror_upstream::Request;

use super::plan::is_repository_in_use;
use super::{METADATA_REVALIDATION_AGE_MAX, Prefetcher};

/// How many seconds to wait for a repository's mirrors, which may be unknown until its mirror list has been fetched.
const MIRROR_LIST_WAIT_SECONDS: u32 = 30;

/// Maximum number of distribution releases that are probed for metadata, newest first. The newest release may not have
/// any packages yet.
const RELEASES_PROBED_MAX: usize = 5;

/// Maximum size of an HTML directory listing, in bytes.
const DIRECTORY_LISTING_BYTES_MAX: usize = 1024 * 1024;

impl Prefetcher {
    /// Returns whether packages should be prefetched from configured repositories before any client uses them.
    pub(super) fn should_prefetch_configured_repositories(&self) -> bool {
        !self.0.config.prepopulate.is_empty() && self.0.repos.configured_repository_names().next().is_some()
    }

    /// Loads the metadata of each configured repository. If no client has recently requested a repository's metadata,
    /// its path is unknown, so the usual paths of each package format are probed.
    pub(super) async fn load_configured_repositories(&self) {
        for name in self.0.repos.configured_repository_names() {
            for _ in 0..MIRROR_LIST_WAIT_SECONDS {
                if !self.0.repos.mirrors(name).is_empty() {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            let Ok(base) = self.0.repos.resolve_path(name, "/") else { continue };
            let now = self.0.clock.now();
            let views = self.0.generations.repository_views();
            let is_under_base = |view: &&RepositoryView| view.url.as_str().starts_with(base.key.as_str());
            let in_use: Vec<_> =
                views.iter().filter(is_under_base).filter(|view| is_repository_in_use(view, now)).collect();
            for view in &in_use {
                self.mark_in_use_and_load_indexes(&view.url).await;
            }
            if in_use.is_empty() {
                self.discover_repository(name).await;
            }
        }
    }

    /// Probes for repositories at the configured base URL. If there are none, the URL may be the root of a mirror, so
    /// the standard subdirectories are probed too.
    async fn discover_repository(&self, name: &str) {
        let top_dirs = self.list_remote_dirs(name, "").await;
        let families = || Family::ALL.iter().filter_map(|family| family.metadata_format());
        let mut is_repository = false;
        for family in families() {
            for paths in family.usual_metadata_paths() {
                let paths = paths_worth_probing(paths, top_dirs.as_deref());
                is_repository |= self.load_first_existing_metadata(name, family, &paths).await;
            }
        }
        for treeinfo_path in [".treeinfo", "treeinfo"] {
            if self.load_top_level_metadata(name, treeinfo_path).await {
                break;
            }
        }
        if is_repository {
            return;
        }
        for family in families() {
            for paths in family.usual_mirror_layouts() {
                self.load_first_existing_metadata(name, family, &paths_worth_probing(paths, top_dirs.as_deref())).await;
            }
        }
    }

    /// Loads the first of the top-level metadata paths in `candidate_paths` that exists. Returns whether any of them
    /// exists.
    async fn load_first_existing_metadata(
        &self,
        name: &str,
        family: &dyn MetadataFormat,
        candidate_paths: &[&str],
    ) -> bool {
        for path_pattern in candidate_paths {
            let path_pattern = path_pattern.replace("ARCH", family.distribution_arch_name(ARCH));
            let paths = match path_pattern.split_once('*') {
                None => vec![path_pattern],
                Some((dir, rest)) => {
                    let releases = self.find_distribution_releases(name, family, dir).await;
                    releases.iter().map(|release| format!("{dir}{release}{rest}")).collect()
                }
            };
            for path in paths {
                if self.load_top_level_metadata(name, &path).await {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the releases in the listing of `dir`, newest first.
    async fn find_distribution_releases(&self, name: &str, family: &dyn MetadataFormat, dir: &str) -> Vec<String> {
        let mut dirs = self.list_remote_dirs(name, dir).await.unwrap_or_default();
        dirs.retain(|dir| family.is_release_dir_name(dir));
        dirs.sort_by(|a, b| family.compare_versions(b, a));
        dirs.truncate(RELEASES_PROBED_MAX);
        dirs
    }

    /// Returns the subdirectories of `dir`, if the first mirror serves a directory listing for it.
    async fn list_remote_dirs(&self, name: &str, dir: &str) -> Option<Vec<String>> {
        let resolved = self.0.repos.resolve_path(name, &format!("/{dir}")).ok()?;
        let url = resolved.sources.into_iter().next()?;
        let requester = self.0.routes.requester_for_node(&resolved.key, &url);
        let request = Request::new(Method::GET, url, HeaderMap::new(), requester);
        let mut response = self.0.upstreams.fetch(request).await.ok()?;
        let (page, read_result) = response.body.read_up_to(DIRECTORY_LISTING_BYTES_MAX).await;
        read_result.ok()?;
        let dirs = parse_dir_listing(&String::from_utf8_lossy(&page));
        Some(dirs).filter(|dirs| response.status == StatusCode::OK && !dirs.is_empty())
    }

    /// Loads the top-level metadata at `path` if it exists, and returns whether it does.
    async fn load_top_level_metadata(&self, name: &str, path: &str) -> bool {
        let Ok(top_level) = self.0.repos.resolve_path(name, &format!("/{path}")) else {
            return false;
        };
        if let Err(fault) = self
            .0
            .snapshots
            .metadata
            .prefetch_top_level_metadata(&top_level.key, METADATA_REVALIDATION_AGE_MAX, &self.0.throttle)
            .await
        {
            tracing::info!(url = %top_level.key, %fault, "cannot check whether a configured repository has metadata at this URL");
        }
        let exists = self.0.generations.has_top_level_metadata(&top_level.key);
        if exists {
            self.mark_in_use_and_load_indexes(&top_level.key).await;
        }
        exists
    }

    /// Marks the repository with this top-level metadata as recently requested, so that it is considered for
    /// prefetching, and downloads its package indexes.
    async fn mark_in_use_and_load_indexes(&self, top_level: &Url) {
        self.0.generations.record_metadata_request(top_level, self.0.clock.now());
        self.fetch_initial_indexes(top_level).await;
    }

    pub(super) fn initial_indexes(&self, top_level: &Url) -> Vec<ListedFile> {
        select_initial_indexes(top_level, self.0.generations.indexes_if_none_parsed(top_level), ARCH)
    }

    /// Downloads an initial set of package indexes for `top_level`, unless one of its indexes has already been parsed.
    pub(super) async fn fetch_initial_indexes(&self, top_level: &Url) {
        for index in self.initial_indexes(top_level) {
            if let Err(fault) = self.0.snapshots.metadata.prefetch_package_index(&index, &self.0.throttle).await {
                tracing::info!(url = %index.url, %fault, "cannot prefetch a package index");
            }
        }
    }
}

/// Selects those alternative `paths` that the listing of the base directory, `top_dirs`, does not rule out. Without a
/// listing, only the most usual directory is tried, because many requests for missing files look like a scan.
fn paths_worth_probing<'p>(paths: &[&'p str], top_dirs: Option<&[String]>) -> Vec<&'p str> {
    let top_dir_of = |path: &'p str| path.split_once('/').map(|(dir, _)| dir);
    let is_likely = |path: &&'p str| match (top_dir_of(path), top_dirs) {
        (None, _) => true,
        (Some("*"), Some(dirs)) => dirs.iter().any(|dir| dir.starts_with(|c: char| c.is_ascii_digit())),
        (Some(top), Some(dirs)) => dirs.iter().any(|dir| dir == top),
        (top, None) => !path.contains('*') && top == paths.first().copied().and_then(top_dir_of),
    };
    paths.iter().copied().filter(is_likely).collect()
}

/// Extracts the subdirectory names from the links in an HTML directory listing.
fn parse_dir_listing(page: &str) -> Vec<String> {
    let target = |rest: &str| {
        let (quote, rest) = match rest.chars().next()? {
            quote @ ('"' | '\'') => (quote, &rest[1..]),
            _ => ('>', rest),
        };
        let dir = rest.split([quote, ' ']).next()?.strip_suffix('/')?;
        Some(dir.rsplit('/').next()?.to_owned()).filter(|name| !name.is_empty() && !name.starts_with('.'))
    };
    page.split("href=").skip(1).filter_map(target).collect()
}

/// Selects the package indexes that a machine with the CPU architecture `arch` would use, each in its smallest
/// compression format.
fn select_initial_indexes(top_level: &Url, package_indexes: Vec<ListedFile>, arch: &'static str) -> Vec<ListedFile> {
    let Some(metadata) =
        root::locate_top_level_metadata(top_level).and_then(|location| location.kind.metadata_format())
    else {
        return Vec::new();
    };
    smallest_indexes_for_arch(metadata, metadata.distribution_arch_name(arch), package_indexes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_content::repository::ExpectedChecksum;
    use imirror_content::{Algorithm, Digest};

    #[test]
    fn directory_listing_yields_subdirectory_names() {
        let page = "<a href=\"../\">..</a> <a href='43/'>43/</a> <A HREF=\"x\"><a class=b href=\"/pub/fedora/44/\" id=c>\n<a href=?C=N;O=D>\
                    <a href=42/>42</a> <a href=\"README\"> <a href=\"";
        assert_eq!(parse_dir_listing(page), ["43", "44", "42"]);
    }

    #[test]
    fn only_listed_directories_or_the_most_usual_one_are_probed() {
        let paths =
            ["dists/stable/InRelease", "dists/stable/Release", "debian/dists/stable/InRelease", "dists/*/InRelease"];
        assert_eq!(paths_worth_probing(&paths, None), paths[..2]);
        assert_eq!(paths_worth_probing(&paths, Some(&["debian".into()])), [paths[2]]);
        assert_eq!(paths_worth_probing(&["*/BaseOS/repomd.xml"], Some(&["9".into()])).len(), 1);
        assert!(paths_worth_probing(&["*/BaseOS/repomd.xml"], None).is_empty());
    }

    #[test]
    fn smallest_index_per_component_is_chosen_for_the_architecture() {
        let chosen = |top_level: &str, package_indexes: &[(&str, u64)]| {
            let top_level = Url::parse(&format!("http://example.org/{top_level}")).unwrap();
            let listed = |(path, size): &(&str, u64)| ListedFile {
                url: Url::parse(&format!("http://example.org/{path}")).unwrap(),
                checksum: ExpectedChecksum {
                    digest: Digest::new(Algorithm::Sha256, &[1; 32]).unwrap(),
                    size: Some(*size),
                },
            };
            let chosen = select_initial_indexes(&top_level, package_indexes.iter().map(listed).collect(), "x86_64");
            chosen.into_iter().map(|index| index.url.path().to_owned()).collect::<Vec<_>>()
        };
        let debian = [
            ("dists/s/contrib/binary-all/Packages.gz", 9),
            ("dists/s/main/binary-amd64/Packages", 90),
            ("dists/s/main/binary-amd64/Packages.gz", 20),
            ("dists/s/main/binary-amd64/Packages.xz", 10),
            ("dists/s/main/binary-arm64/Packages.xz", 10),
            ("dists/s/main/debian-installer/binary-amd64/Packages.xz", 1),
            ("dists/s/main/source/Sources.xz", 1),
        ];
        let expected = ["/dists/s/contrib/binary-all/Packages.gz", "/dists/s/main/binary-amd64/Packages.xz"];
        assert_eq!(chosen("dists/s/InRelease", &debian), expected);
        assert_eq!(
            chosen("repodata/repomd.xml", &[("repodata/a-primary.xml.zck", 9), ("repodata/b-primary.xml.zst", 8)]),
            ["/repodata/b-primary.xml.zst"]
        );
        assert_eq!(chosen("flat/Release", &[("flat/Packages", 9), ("flat/Sources", 8)]), ["/flat/Packages"]);
    }
}
