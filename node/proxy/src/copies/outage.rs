//! Chooses the version of a file to serve when upstream cannot be contacted.

use http::header::{IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED};
use imirror_content::repository::root;
use imirror_content::rules::version::date_header;

use super::CopyFinder;
use crate::{ClientRequest, StoredContent};

impl CopyFinder {
    /// Opens the earlier version of the requested top-level metadata if the current version lacks its indexes. Returns
    /// `None` for a client that may have a newer version, which must not be rolled back.
    pub(super) async fn open_fallback_metadata(&self, request: &ClientRequest) -> Option<StoredContent> {
        if !root::has_separate_package_indexes(&request.key) || request.headers.contains_key(IF_NONE_MATCH) {
            return None;
        }
        let entry = Box::pin(self.snapshots.fallback.fallback_for_outage(&request.key)).await?;
        if date_header(&request.headers, IF_MODIFIED_SINCE) > date_header(&entry.head.headers, LAST_MODIFIED) {
            return None;
        }
        StoredContent::open(&self.store, entry).await
    }
}
