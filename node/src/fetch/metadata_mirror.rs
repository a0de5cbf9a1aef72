//! Finds the mirror that has the served version of a repository's top-level metadata. A lagging mirror can have
//! different content under the same file name, so such files are requested from the mirror of the metadata first.

use super::{FetchRequest, SharedComponents};
use crate::content::Url;
use crate::family::{ContentClass, classify_url, signed_package};
use crate::rules::supplier::find_supplier;
use crate::store::CacheEntry;

impl SharedComponents {
    /// Makes `fetch` prefer the mirror of the served metadata, if it is for an index or for a rebuilt package.
    pub(super) async fn prefer_mirror_of_served_metadata(&self, fetch: &mut FetchRequest) {
        if fetch.preferred_mirror.is_none()
            && let Some(top_level) = self.top_level_to_match(fetch)
            && let Ok(Some(entry)) = self.store.lookup(top_level.key_hash()).await
        {
            self.prefer_mirror_of_metadata(fetch, &top_level, &entry);
        }
    }

    /// Makes `fetch` prefer the mirror that has sent `entry`, a version of the metadata with the cache URL `top_level`.
    pub(crate) fn prefer_mirror_of_metadata(&self, fetch: &mut FetchRequest, top_level: &Url, entry: &CacheEntry) {
        let mirrors = self.options.repos.resolve(top_level).sources;
        if let Some(supplier) = find_supplier(&entry.head.headers, &mirrors) {
            // A name that contains a digest has the same content on every mirror, so the usual order applies.
            if classify_url(&fetch.url).digest.is_none() {
                fetch.preferred_mirror = fetch.source_on_mirror_of(supplier).map(|at| fetch.sources[at].clone());
            }
            return;
        }
        // The metadata may have come through a redirector. Like apt, the node bypasses that only for indexes.
        if fetch.needed.expected.class != ContentClass::Package
            && let Some(release) =
                mirrors.iter().find_map(|it| self.upstreams.mirror_of_release(it, &entry.head.headers))
            && let Some(path) = fetch.url.as_str().strip_prefix(directory_of(top_level))
            && let Ok(url) = Url::parse(&format!("{}{path}", directory_of(&release)))
        {
            fetch.sources.push(url.clone());
            fetch.preferred_mirror = Some(url);
        }
    }

    /// Returns those of several sources of `fetch` that have supplied the top-level metadata which may list its file.
    pub(super) async fn mirrors_of_served_metadata<'a>(&self, fetch: &'a FetchRequest) -> Vec<&'a Url> {
        let mut suppliers = Vec::new();
        if fetch.sources.len() == 1 || fetch.conditions.is_top_level {
            return suppliers;
        }
        for top_level in self.options.generations.top_level_urls_for_package(&fetch.url) {
            let mirrors = self.options.repos.resolve(&top_level).sources;
            if let Ok(Some(entry)) = self.store.lookup(top_level.key_hash()).await
                && let Some(supplier) = find_supplier(&entry.head.headers, &mirrors)
                && let Some(index) = fetch.source_on_mirror_of(supplier)
            {
                suppliers.push(&fetch.sources[index]);
            }
        }
        suppliers
    }

    /// Returns the URL of the top-level metadata whose served version the file of `fetch` must match, if mirrors can
    /// disagree about that file.
    fn top_level_to_match(&self, fetch: &FetchRequest) -> Option<Url> {
        let generations = &self.options.generations;
        if fetch.needed.expected.class != ContentClass::Package {
            if fetch.conditions.is_top_level || fetch.needed.expected.digest().is_none() {
                return None;
            }
            let mut candidates = generations.top_level_urls_for_package(&fetch.url).into_iter();
            return candidates.find(|top_level| fetch.url.as_str().starts_with(directory_of(top_level)));
        }
        if fetch.sources.len() == 1 {
            return None;
        }
        let listed = match signed_package(&fetch.url) {
            Some(package) => &generations.listed_versions(&package, &classify_url(&package), |_| None),
            None => &fetch.needed.listed,
        };
        let build_of_client = listed.for_client.as_ref().or(listed.guess.as_ref());
        let expects_current_build = build_of_client.is_none() || build_of_client == listed.current.as_ref();
        if listed.has_several_builds() && expects_current_build { listed.top_level.clone() } else { None }
    }
}

fn directory_of(url: &Url) -> &str {
    url.as_str().trim_end_matches(|character| character != '/')
}
