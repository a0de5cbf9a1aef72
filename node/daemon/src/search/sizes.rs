//! Adds up the cached files of each repository, for the web UI.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_cluster::queries::PeerQuery;
use imirror_store::EntrySummary;
use imirror_telemetry::status::Audience;
use tokio::time::Instant;

use super::FileSearch;
use super::scan::run_exclusive_scan;

const MEASURED_REPOSITORIES_MAX: usize = 200;
const PEER_SCAN_TIMEOUT: Duration = Duration::from_secs(3);

/// An open page is reloaded every few seconds, so a result is reused for this many times as long as its scan took.
const SCAN_REUSE_FACTOR: u32 = 100;

/// The latest scan of this node's cache index.
pub(super) struct SizeScan {
    bases: Vec<String>,
    sizes: Vec<u64>,
    expires_at: Instant,
}

impl FileSearch {
    /// Returns the bytes that all nodes have cached of the repositories with these `names`, including copies. A name is
    /// that of a `[repos.NAME]` section, or a base URL. The result is empty if this node is busy with other searches.
    pub(crate) async fn site_repository_sizes(&self, names: Vec<String>) -> BTreeMap<String, u64> {
        let Ok(_turn) = self.wait_for_turn(Audience::Visitor).await else { return BTreeMap::new() };
        let repos = &self.repos;
        let with_base = |name: String| {
            let base =
                if name.contains('/') { name.clone() } else { repos.resolve_path(&name, "").ok()?.key.to_string() };
            Some((name, format!("{}/", base.trim_end_matches('/'))))
        };
        // Sorting lets the peers reuse one scan for the visitors of all nodes.
        let bases_by_name: BTreeMap<_, _> = names.into_iter().filter_map(with_base).collect();
        let bases: Vec<String> = bases_by_name.values().take(MEASURED_REPOSITORIES_MAX).cloned().collect();

        let site = &self.site;
        let members = site.status().members;
        let query = PeerQuery::RepositorySizes(bases.clone());
        let (own, others) = tokio::join!(
            self.own_repository_sizes(bases),
            site.query_peers::<Vec<u64>>(&members, &query, PEER_SCAN_TIMEOUT)
        );
        let mut sums = own.unwrap_or_default();
        for (_, sizes) in others {
            sums.iter_mut().zip(sizes).for_each(|(sum, size)| *sum = sum.saturating_add(size));
        }
        bases_by_name.into_keys().zip(sums).collect()
    }

    /// Returns the bytes of repository content that this node has cached under each of `bases`.
    pub(crate) async fn own_repository_sizes(&self, mut bases: Vec<String>) -> Result<Vec<u64>, Fault> {
        bases.truncate(MEASURED_REPOSITORIES_MAX);
        let latest = self.latest_size_scan.clone().lock_owned().await;
        if let Some(scan) = latest.as_ref().filter(|scan| scan.bases == bases && Instant::now() < scan.expires_at) {
            return Ok(scan.sizes.clone());
        }
        let store = self.store.clone();
        run_exclusive_scan("measure the repositories", latest, move |latest, _| {
            let started = Instant::now();
            let mut sizes = vec![0; bases.len()];
            let mut counted = HashSet::new();
            let add = |entry: EntrySummary<'_>| {
                // An object has several keys, such as its URL and its digest.
                if let Some(index) = repository_of(entry.url, &bases)
                    && entry.class.is_repository_content()
                    && counted.insert((index, entry.object))
                {
                    sizes[index] += entry.size;
                }
            };
            store.for_each_entry_summary(|_| true, add)?;
            let expires_at = started + started.elapsed() * SCAN_REUSE_FACTOR;
            *latest = Some(SizeScan { bases, sizes: sizes.clone(), expires_at });
            Ok(sizes)
        })
        .await
    }
}

/// Returns the index of the longest of `bases` with which `url` begins.
fn repository_of(url: &str, bases: &[String]) -> Option<usize> {
    let matches = bases.iter().enumerate().filter(|(_, base)| url.starts_with(base.as_str()));
    matches.max_by_key(|(_, base)| base.len()).map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_belongs_to_the_innermost_repository() {
        let bases = ["http://example.org/a/b/", "http://example.org/a/"].map(String::from);
        let found = ["a/b/x", "a/bx", "c/x"].map(|path| repository_of(&format!("http://example.org/{path}"), &bases));
        assert_eq!(found, [Some(0), Some(1), None]);
    }
}
