//! Removes a Python package from the cache if it was damaged during its download, for indexes that keep their pages and
//! their files on different servers.
//!
//! Any client can request a page that lists invented digests for another server's files. Such a digest must therefore
//! not select the content for a URL, abort a shared download or remove a file that was cached earlier. It only decides
//! whether a new download stays in the cache, and only if the client that started the download has read the page.

use imirror_base::os::tasks;
use imirror_fetch::FetchOutcome;

use super::CopyFinder;
use crate::ClientRequest;

impl CopyFinder {
    /// Checks the download that `request` has started against the index page that the client has read, in the
    /// background. If their digests differ, the file is removed from the cache, so that the installer's next attempt
    /// downloads it again.
    pub(super) fn check_download_against_page(&self, request: &ClientRequest, outcome: &FetchOutcome) {
        let (FetchOutcome::Downloading(download), Some(client)) = (outcome, request.client) else { return };
        let generations = &self.generations;
        let Some(claimed) = generations.digest_claimed_to_client(&request.key, client.address()) else { return };
        let store = self.store.clone();
        let download = download.clone();
        tasks::spawn("check a package against its index page", async move {
            let Some(entry) = download.wait_until_stored().await else { return };
            if store.digest_of(&entry, claimed.algorithm()).await.is_ok_and(|actual| actual != claimed) {
                tracing::debug!(url = %entry.url, "not caching a file that differs from its index page's digest");
                let object = entry.object;
                let _ = store.remove_where(vec![entry.key], move |current| current.object == object).await;
            }
        });
    }
}
