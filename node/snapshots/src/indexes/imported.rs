//! Connects a request with a package that `imirror prefetch import` has cached.
//!
//! An imported package is found by its SHA-256 digest, which the node takes from the repository's package index. That
//! needs help in two cases. A client whose own copy of the index is current never requests the index, so the node has
//! to fetch it. And some repositories list digests of another algorithm, which the node has to compute. The file name
//! of an imported package shows when this work is worthwhile. The name alone never causes a package to be served.

use std::sync::Arc;

use imirror_content::family::{ContentClass, classify_url};
use imirror_content::repository::{ExpectedChecksum, IMPORTED_PACKAGES_BASE, package_request_url};
use imirror_content::{Algorithm, Url};
use imirror_store::CacheEntry;
use percent_encoding::percent_decode_str;

use super::{IndexDemand, IndexLoader};
use crate::WaitingRequest;

/// Returns the URL under which an imported file with this name is cached, in addition to its digest. Returns `None` if
/// the file is not a package whose digest a repository would list.
pub fn imported_package_url(file_name: &str) -> Option<Url> {
    let url_of = |name: &str| package_request_url(IMPORTED_PACKAGES_BASE, name);
    let classification = classify_url(&url_of(file_name)?);
    let is_package = classification.class == ContentClass::Package && !classification.is_installer;
    if !is_package {
        return None;
    }
    let format = classification.family?.metadata_format()?;
    url_of(&format.importable_file_name(file_name)?)
}

impl IndexLoader {
    /// If a package with the file name in `url` has been imported, makes sure that the lookup for `url` finds that
    /// package if it has the checksum that the repository lists.
    pub(crate) async fn prepare_imported_package(self: &Arc<Self>, url: &Url, request: WaitingRequest<'_>) {
        let file_name = percent_decode_str(url.path().rsplit('/').next().unwrap_or_default()).decode_utf8_lossy();
        let Some(key) = imported_package_url(&file_name).map(|imported| imported.key_hash()) else { return };
        let entry = self.store.lookup(key).await.unwrap_or_default();
        if entry.is_none() && !self.site.is_available_from_peers(&key) {
            return;
        }
        self.load_index_that_lists(url, request, IndexDemand::Required).await;
        if let Some(checksum) = self.generations.current_checksum(url)
            && let Some(entry) = entry
        {
            self.link_if_other_digest_matches(&entry, url, &checksum).await;
        }
    }

    /// Caches an imported package under `url` too, if `checksum` is not a SHA-256 digest and the package matches it.
    async fn link_if_other_digest_matches(&self, imported: &Arc<CacheEntry>, url: &Url, checksum: &ExpectedChecksum) {
        let store = &self.store;
        let algorithm = checksum.digest.algorithm();
        if algorithm == Algorithm::Sha256
            || checksum.exact_size() != Some(imported.size)
            || store.lookup(url.key_hash()).await.is_ok_and(|cached| cached.is_some())
        {
            return;
        }
        if let Ok(hashed) = store.entry_with_digest(imported, algorithm).await
            && hashed.digest.as_ref() == Some(&checksum.digest)
        {
            store.add_key_for_object(&hashed, url.key_hash(), url.clone()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packages_with_listed_digests_are_importable_under_their_name_in_the_repository() {
        for (file_name, expected) in [
            ("g++_12-3_amd64.deb", Some("g++_12-3_amd64.deb")),
            ("vlc_1%3a3.0-1_amd64.deb", Some("vlc_3.0-1_amd64.deb")),
            ("hello_2.10.orig.tar.gz", Some("hello_2.10.orig.tar.gz")),
            ("vlc-3.0-1.x86_64.rpm", Some("vlc-3.0-1.x86_64.rpm")),
            ("gtk4-1:4.16-1-x86_64.pkg.tar.zst", Some("gtk4-1:4.16-1-x86_64.pkg.tar.zst")),
            ("gtk4-1:4.16-1-x86_64.pkg.tar.zst.sig", None),
            ("busybox-1.36.1-r29.apk", None),
            ("vlc_3.0-1_amd64.deb.head", None),
            ("InRelease", None),
            ("install.iso", None),
        ] {
            let expected = expected.map(|name| format!("{IMPORTED_PACKAGES_BASE}{name}"));
            assert_eq!(imported_package_url(file_name).map(|url| url.to_string()), expected, "{file_name}");
        }
    }
}
