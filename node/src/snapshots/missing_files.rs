//! Finds out whether a version of `repomd.xml` is incomplete, because no mirror has a file that it lists. A mirror in the
//! middle of a sync can have the newest version before its files, while other mirrors have all of the previous one.

use futures_util::future::join_all;

use super::RepositorySnapshots;
use crate::content::Url;
use crate::fetch::FetchRequest;
use crate::os::tasks;
use crate::repository::root::{self, TopLevelMetadataLocation};
use crate::repository::{ListedFile, list, package_request_url};

/// How many of a version's new packages are checked before it is served.
const CHECKED_PACKAGES_MAX: usize = 8;

const DOWNLOADED_INDEX_BYTES_MAX: u64 = 64 * 1024;

impl RepositorySnapshots {
    /// Returns whether the mirrors lack the package index of the metadata `body`. If that index is small, also checks
    /// some of its new packages. A large index would delay the refresh.
    pub(super) async fn is_found_incomplete(&self, fetch: &FetchRequest, body: &[u8]) -> bool {
        let Some(location) = root::locate_top_level_metadata(&fetch.url) else { return false };
        let Some(index) = smallest_index(&location, body) else { return false };
        if self.is_missing(fetch, &index.url).await {
            return true;
        }
        if index.checksum.size.is_none_or(|size| size > DOWNLOADED_INDEX_BYTES_MAX) {
            return false;
        }
        let packages = self.new_packages_in(&index, location).await.unwrap_or_default();
        join_all(packages.iter().map(|package| self.is_missing(fetch, package))).await.contains(&true)
    }

    /// Returns the first few packages in `index` that the node's metadata does not list.
    async fn new_packages_in(&self, index: &ListedFile, location: TopLevelMetadataLocation) -> Option<Vec<Url>> {
        let entry = self.find_or_download(&self.fetch_for_listed_file(index, false)).await?;
        let blob = self.0.store.open_blob(&entry).await.ok()?;
        let format = location.kind.metadata_format()?;
        let generations = self.0.generations.clone();
        let reading = tasks::run_blocking("read a package index", move || {
            let mut packages = Vec::new();
            let result = list::read_package_index(format, blob.reader(), |package| {
                if packages.len() < CHECKED_PACKAGES_MAX {
                    let url = package_request_url(&location.base, &package.path);
                    packages.extend(url.filter(|url| !generations.is_listed_in_retained_metadata(url)));
                }
                Ok(())
            });
            result.is_ok().then_some(packages)
        });
        reading.await.ok()?
    }

    async fn is_missing(&self, fetch: &FetchRequest, file: &Url) -> bool {
        let mirrors = self.0.repos.resolve(file).sources;
        self.0.uplink_checks.has_any_mirror_file(&mirrors, &fetch.headers, &fetch.requester).await == Some(false)
    }
}

fn smallest_index(location: &TopLevelMetadataLocation, body: &[u8]) -> Option<ListedFile> {
    let listing = root::parse_top_level_metadata(location.kind, body).ok()?;
    let indexes = listing.package_indexes.iter().filter_map(|path| listing.files.get_key_value(path));
    let (path, checksum) = indexes.min_by_key(|(_, checksum)| checksum.size)?;
    Some(ListedFile { url: Url::parse(&format!("{}{path}", location.dir)).ok()?, checksum: checksum.clone() })
}
