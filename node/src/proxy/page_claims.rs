//! Keeps a damaged Python package out of the cache if the only digest for it comes from another server's index page.
//!
//! Any client can request a page with invented digests, so such a digest must not select the content for a URL, abort a
//! shared download or remove a file that others have cached. It applies only to downloads that the page's own reader
//! starts, and only decides whether the downloaded file stays in the cache.

use super::{ClientRequest, Proxy};
use crate::fetch::FetchOutcome;
use crate::os::tasks;

impl Proxy {
    /// Checks the download that `request` has started against the index page that the client has read, in the
    /// background. If their digests differ, the file is removed from the cache, so that the installer's next attempt
    /// downloads it again.
    pub(super) fn check_download_against_page(&self, request: &ClientRequest, outcome: &FetchOutcome) {
        let (FetchOutcome::Downloading(download), Some(client)) = (outcome, request.client) else { return };
        let generations = &self.components().options.generations;
        let Some(claimed) = generations.digest_claimed_to_client(&request.key, client.address()) else { return };
        let (store, download) = (self.components().store.clone(), download.clone());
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
