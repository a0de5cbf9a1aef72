//! Chooses among the site's copies of one file from several mirrors, without contacting upstream.
//!
//! The mirror whose top-level metadata has the publisher's latest date comes first. The same order applies to the
//! signature and the listed files, so that they match that metadata.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use http::Method;
use http::header::LAST_MODIFIED;
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::repository::{ResolvedUrl, root};
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::version::date_header;
use imirror_protocol::download::timeouts;
use imirror_store::CacheEntry;
use tokio::time::timeout;

use super::RepositoryContent;
use crate::{ClientRequest, ProxyResponse, ResponseContent};

impl RepositoryContent {
    /// Serves the best of `candidates`, which request the same file from different mirrors. Among equals, that is the
    /// first. Returns `None` if the site has no copy. With `since`, top-level metadata is served only if it is known to
    /// have at least that Unix time.
    pub async fn serve_latest_kept_copy(
        &self,
        candidates: Vec<ClientRequest>,
        since: Option<u64>,
    ) -> Option<ProxyResponse> {
        join_all(candidates.iter().map(|request| self.catch_up_with_peers(request))).await;
        let dates = join_all(candidates.iter().map(|request| self.date_of_kept_metadata(request))).await;
        let mut candidates: Vec<_> = candidates.into_iter().zip(dates).collect();
        if let Some(since) = since {
            candidates.retain(|(request, date)| {
                let time = date.and_then(|date| date.duration_since(SystemTime::UNIX_EPOCH).ok());
                time.is_some_and(|time| time.as_secs() >= since)
                    || root::locate_top_level_metadata(&request.key).is_none()
            });
        }
        candidates.sort_by_key(|(_, date)| Reverse(*date));

        for (request, _) in candidates {
            if let Some(response) = self.serve_kept_copy(&ClientRequest { line: None, ..request }).await {
                return Some(response);
            }
        }
        None
    }

    /// Gets the site's latest copy if `request` is for top-level metadata. The other files must then match that copy.
    async fn catch_up_with_peers(&self, request: &ClientRequest) {
        if root::locate_top_level_metadata(&request.key).is_some() {
            // A node without a copy first takes that of any peer.
            self.date_of_kept_metadata(request).await;
            Box::pin(self.snapshots.metadata.take_later_version_from_peers(&request.key)).await;
        }
    }

    async fn serve_kept_copy(&self, request: &ClientRequest) -> Option<ProxyResponse> {
        let classification = classify_url(&request.key);
        if !classification.class.is_repository_content() || self.prepared.is_withheld(&request.key).await {
            return None;
        }
        let directives = RequestDirectives::ONLY_IF_CACHED;
        let needed =
            self.snapshots.requirements.requirement(&request.key, &classification, request.client, directives).await;
        let response = self.serve_with_fallbacks(request, &needed).await.ok();
        let Some(mut response) = response.filter(ProxyResponse::delivers_file) else {
            // A new database makes a package's signature due for revalidation. Its substitute belongs to the package's digest.
            let substitute = self.snapshots.substitutes.substitute_url(&request.key, request.client)?;
            return Box::pin(self.serve_cached_substitute(request, substitute)).await;
        };
        if classification.class == ContentClass::MutableMetadata {
            response.outcome = Outcome::Stale;
        }
        Some(response)
    }

    /// Returns the date of the site's copy of the top-level metadata to which the requested file belongs. A peer's copy
    /// is cached first, because the publisher's date is inside the file.
    async fn date_of_kept_metadata(&self, request: &ClientRequest) -> Option<SystemTime> {
        let top_level = self.top_level_metadata_of(&request.key)?;
        let ResolvedUrl { key, sources } = self.repos.resolve(&top_level);
        let head = ClientRequest { method: Method::HEAD, key, sources, client: None, ..request.as_unconditional_get() };
        let response = self.serve_kept_copy(&head).await?;

        let entry = match &response.content {
            ResponseContent::Stored(stored, ..) => Some(stored.entry.clone()),
            content => timeout(timeouts::DEADLINE, content.download()?.wait_until_stored()).await.unwrap_or_default(),
        };
        if let Some(entry) = entry
            && let Some(seconds) = self.publication_time(&head.key, &entry).await
        {
            return SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
        }
        date_header(&response.headers, LAST_MODIFIED)
    }

    async fn publication_time(&self, top_level: &Url, entry: &Arc<CacheEntry>) -> Option<u64> {
        let generations = &self.generations;
        if !generations.has_top_level_metadata(top_level) {
            self.copies.parse_metadata_if_new(top_level, entry).await;
        }
        generations.publication_time(top_level, &entry.object.0)
    }

    fn top_level_metadata_of(&self, file: &Url) -> Option<Url> {
        if root::locate_top_level_metadata(file).is_some() {
            return Some(file.clone());
        }
        let listing = || self.generations.top_level_url_for_file(file);
        MetadataSignature::metadata_url_for_signature(file).or_else(listing)
    }
}
