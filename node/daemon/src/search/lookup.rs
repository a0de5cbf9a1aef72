//! Implements `imirror lookup`, which reports the cache state of one URL.

use imirror_base::config::NonRepositoryContentPolicy;
use imirror_base::fault::Fault;
use imirror_content::family::package_name_with_arch;
use imirror_content::repository::Standing;
use imirror_content::rules::build_files::{Form, without_own_labels};
use imirror_content::{KeyHash, Url};
use imirror_proxy::spelling::common_spellings;
use imirror_store::CacheEntry;
use imirror_telemetry::redaction::RedactSecrets;
use imirror_telemetry::status::{self, Audience, StoredObject, UrlLookupResult};

use super::FileSearch;

impl FileSearch {
    /// Reports which nodes have cached `url`, and how the next request for it would be served. If the file is cached
    /// only under another spelling of `url`, the result describes that spelling.
    ///
    /// # Errors
    /// Fails if `url` is not the URL of an upstream file.
    pub(crate) async fn look_up_url(&self, url: &str, audience: Audience) -> Result<UrlLookupResult, Fault> {
        let url = self.upstream_url_from_user_input(url).await?;
        let rank = |state: &UrlLookupResult| (state.stored.is_some(), state.copies_elsewhere > 0);
        let mut best = self.look_up_spelling(&url, audience).await;
        let mut spellings = common_spellings(&url);
        if self.repos.is_build_file(&url) {
            spellings.extend(Form::cache_urls(&url));
        }
        for spelling in spellings.iter().skip(1) {
            let state = self.look_up_spelling(spelling, audience).await;
            if rank(&state) > rank(&best) {
                best = state;
            }
        }
        Ok(best)
    }

    async fn look_up_spelling(&self, url: &Url, audience: Audience) -> UrlLookupResult {
        let resolved = self.repos.resolve(url);
        let (classified, mut entry, mut next_action) = self.proxy.operator.explain_cache_decision(&resolved.key).await;
        let caches_other_content = self.freshness.other == NonRepositoryContentPolicy::Rfc9111;
        if audience == Audience::Visitor && caches_other_content && !classified.class.is_repository_content() {
            // The state of other content would reveal what people browse.
            entry = None;
            next_action = "follow HTTP caching rules; only root can see whether this URL is cached";
        }
        let in_memory = |entry: &CacheEntry| {
            self.store.lookup_open_object(&entry.key).is_some_and(|hot| hot.blob.is_held_in_memory())
        };
        let listed = self.checksum_from_metadata(&resolved.key, entry.as_deref());
        let stored = entry.map(|entry| StoredObject {
            object: entry.object.to_string(),
            bytes: entry.size,
            stored_at: entry.stored_at,
            confirmed_at: entry.revalidated_at(),
            in_memory: in_memory(&entry),
            digest: entry.digest.as_ref().map(ToString::to_string),
        });
        let name = package_name_with_arch(&resolved.key);
        let popularity = name.and_then(|name| self.site.package_request_count(&name));
        let nodes = self.names_of_peers_with_file(&resolved.key);
        let mut next_action = match (&stored, nodes.first()) {
            (None, Some(node)) if classified.class.is_repository_content() => format!("get it from {node}"),
            _ => next_action.into(),
        };
        for limit in self.host_limits.learned_limits(resolved.sources.first()) {
            next_action += &format!("; {limit}");
        }
        let download =
            self.downloads.status(self.clock.now()).into_iter().find(|download| download.url == resolved.key.as_str());
        UrlLookupResult {
            url: without_own_labels(url.as_str()).to_owned(),
            key: resolved.key.to_string(),
            class: imirror_content::rules::outcome::RequestedContentKind::from(classified.class).label().into(),
            stored,
            copies_elsewhere: self.count_peers_with_file(&resolved.key),
            nodes,
            download,
            would: next_action,
            sources: resolved.sources.iter().map(|source| without_own_labels(source.as_str()).to_owned()).collect(),
            said: listed,
            popularity,
        }
        .hidden()
    }

    /// Returns how many peers have the file, looking it up both by URL and by its expected digest.
    fn count_peers_with_file(&self, url: &Url) -> u64 {
        self.cache_keys_for_url(url).map(|key| self.site.copies_on_other_nodes(&key) as u64).max().unwrap_or(0)
    }

    /// Returns the names of the peers that have cached the file at `url`, in the order in which this node would try
    /// them.
    fn names_of_peers_with_file(&self, url: &Url) -> Vec<String> {
        let plans = self
            .cache_keys_for_url(url)
            .map(|key| self.site.peers_to_fetch_from(&key).into_all_sources().collect::<Vec<_>>());
        let sources = plans.max_by_key(Vec::len).unwrap_or_default();
        sources.into_iter().map(|source| self.site.node_display_name(source.peer)).collect()
    }

    fn cache_keys_for_url(&self, url: &Url) -> impl Iterator<Item = KeyHash> {
        let checksum = self.generations.metadata_about_file(url).and_then(|listed| listed.checksum);
        let keys = [Some(url.key_hash()), checksum.and_then(|checksum| checksum.digest.content_cache_key())];
        keys.into_iter().flatten()
    }

    /// Returns the expected checksum of a URL according to repository metadata, and whether the cached object matches
    /// it.
    fn checksum_from_metadata(
        &self,
        url: &Url,
        entry: Option<&CacheEntry>,
    ) -> Option<status::ChecksumInRepositoryMetadata> {
        let Some(listed) = self.generations.metadata_about_file(url) else {
            let generation = "superseded".into();
            let superseded =
                status::ChecksumInRepositoryMetadata { root: String::new(), generation, digest: None, verified: None };
            let entry = entry?;
            let standing = self.generations.standing_of_package(url, entry.was_listed(), entry.last_used_at());
            return (standing == Standing::Replaced).then_some(superseded);
        };
        let digest = listed.checksum.map(|checksum| checksum.digest);
        Some(status::ChecksumInRepositoryMetadata {
            root: listed.top_level.to_string(),
            generation: if listed.is_current { "current" } else { "earlier" }.into(),
            verified: if digest.is_some() { entry.map(|entry| entry.digest == digest) } else { None },
            digest: digest.as_ref().map(ToString::to_string),
        })
    }
}
