//! Gives this server the metadata of every repository that the clients of any server use. A package manager refreshes all
//! its repositories, and not only those that have the declared packages.

use std::collections::BTreeSet;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_cluster::queries::PeerQuery;
use imirror_content::family::index_identity;
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::repository::{ContentId, ListedFile, RepositoryView};
use imirror_content::{KeyHash, Url};
use imirror_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::{Preparer, Round, first_declaration_in_force};
use crate::plan::is_repository_in_use;
use crate::{METADATA_REVALIDATION_AGE_MAX, PEER_QUERY_TIMEOUT};

/// One entry in the response to a peer's query for the repositories in use.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryInUse {
    /// The cache URL of the top-level metadata.
    url: String,
    mirror_list: Option<String>,
    idle_seconds: u64,
    version: Option<ContentId>,
    /// The number of package indexes that the server has parsed for this version.
    indexes: usize,
}

/// Returns the part of the peers' reports whose change requires a new round.
pub(super) fn versions_in(reports: &[RepositoryInUse]) -> BTreeSet<(&str, Option<ContentId>, usize)> {
    reports.iter().map(|it| (it.url.as_str(), it.version, it.indexes)).collect()
}

/// Returns the `listed` files without which apt or dnf 4 fails on a machine that has no metadata, unless `kept` has them in
/// some format. Clients that were up to date, or that use patches, have never requested them.
fn missing_companions(kept: &[ListedFile], listed: Vec<ListedFile>) -> Vec<ListedFile> {
    let uses_zchunk = kept.iter().any(|file| file.url.as_str().ends_with(".zck"));
    let is_companion = |url: &str| {
        if let Some((component, name)) = url.rsplit_once("/i18n/") {
            name.starts_with("Translation-en.")
                && !name.contains('/')
                && kept.iter().any(|file| file.url.as_str().starts_with(&format!("{component}/")))
        } else {
            let name = url.rsplit_once("/repodata/").map_or("", |(_, name)| name);
            ["filelists.xml", "updateinfo.xml", "modules.yaml", "comps"].iter().any(|part| name.contains(part))
                && (!name.ends_with(".zck") || uses_zchunk)
        }
    };
    let present = BTreeSet::from_iter(kept.iter().map(|file| index_identity(file.url.as_str())));
    let is_missing = |url: &str| is_companion(url) && !present.contains(&index_identity(url));
    listed.into_iter().filter(|file| is_missing(file.url.as_str())).collect()
}

impl Preparer {
    pub(super) fn repositories_in_use(&self) -> Vec<RepositoryView> {
        let declared_at = first_declaration_in_force(&self.packages.borrow(), self.node.clock.now());
        let mut views = self.prefetcher.permitted_repositories();
        views.retain(|view| is_repository_in_use(view, declared_at));
        views
    }

    /// Responds to a peer's query for the repositories in use.
    pub fn report_repositories(&self) -> Vec<RepositoryInUse> {
        let describe = |view: RepositoryView| RepositoryInUse {
            url: view.url.to_string(),
            mirror_list: self.mirror_list_of(&view.url).map(|list| list.to_string()),
            idle_seconds: self.node.clock.now().since(view.requested_at).as_secs(),
            version: self.node.generations.current_metadata_hash(&view.url),
            indexes: view.catalogues.len(),
        };
        self.repositories_in_use().into_iter().map(describe).collect()
    }

    fn mirror_list_of(&self, top_level: &Url) -> Option<Url> {
        self.node.repos.find_by_repomd_url(top_level)?.mirror_list_url().cloned()
    }

    /// Returns the keys of top-level metadata, of its detached signature and of its metalink or mirror list.
    pub(super) fn keys_of_unlisted_metadata(&self, top_level: &Url) -> impl Iterator<Item = KeyHash> {
        let signature = match MetadataSignature::for_metadata_url(top_level) {
            Some(MetadataSignature::Detached(url)) => Some(url),
            _ => None,
        };
        [Some(top_level.clone()), signature, self.mirror_list_of(top_level)]
            .into_iter()
            .flatten()
            .map(|it| it.key_hash())
    }

    pub(super) async fn repositories_of_peers(&self) -> Vec<RepositoryInUse> {
        let site = &self.node.site;
        let reports: Vec<(NodeId, Vec<RepositoryInUse>)> =
            site.query_peers(&site.trusted_peers(), &PeerQuery::RepositoriesInUse, PEER_QUERY_TIMEOUT).await;
        reports.into_iter().flat_map(|(_, report)| report).collect()
    }

    pub(super) fn has_other_version_than(&self, report: &RepositoryInUse) -> bool {
        Url::parse(&report.url).is_ok_and(|url| self.node.generations.current_metadata_hash(&url) != report.version)
    }

    /// Gets the top-level metadata that this server lacks, or of which a peer has another version.
    pub(super) async fn follow_peers(&self, reports: &[RepositoryInUse], round: &mut Round) {
        let generations = &self.node.generations;
        let mut done = BTreeSet::new();
        for report in reports {
            let Some(url) = Url::parse(&report.url).ok().filter(|it| self.node.upstream.routes.permits_own_work_on(it))
            else {
                continue;
            };
            let own_version = generations.current_metadata_hash(&url);
            if own_version != report.version && done.insert(&report.url) {
                let list = report.mirror_list.as_deref().and_then(|list| Url::parse(list).ok());
                if let Err(reason) = self.fetch_version_of_peer(&url, list, own_version.is_some()).await
                    && !generations.has_top_level_metadata(&url)
                {
                    round.missing.push(format!("{url}: {reason}"));
                }
            }
            let requested_at = self.node.clock.now().earlier_by(Duration::from_secs(report.idle_seconds + 1));
            if self.time_of_last_request(&url) < requested_at {
                generations.record_metadata_request(&url, requested_at);
            }
        }
    }

    fn time_of_last_request(&self, top_level: &Url) -> Timestamp {
        let requests = self.node.generations.top_level_requests();
        requests.into_iter().find(|(url, _)| url == top_level).map(|(_, at)| at).unwrap_or_default()
    }

    async fn fetch_version_of_peer(&self, url: &Url, list: Option<Url>, has_copy: bool) -> Result<(), String> {
        let metadata = &self.prefetcher.0.snapshots.metadata;
        if let Some(list) = &list {
            self.mirror_lists.repository_for_mirror_list(list).await.map_err(|fault| fault.to_string())?;
        }
        if list.is_some() || !has_copy {
            let throttle = &self.prefetcher.0.throttle;
            let result = metadata.prefetch_top_level_metadata(url, METADATA_REVALIDATION_AGE_MAX, throttle).await;
            result.map_err(|fault| fault.to_string())?;
        }
        metadata.take_later_version_from_peers(url).await;
        Ok(())
    }

    /// Looks for new metadata upstream. If that fails, the site is prepared with the metadata that it has.
    pub(super) async fn refresh_from_upstream(&self) {
        let inner = &self.prefetcher.0;
        for view in self.repositories_in_use() {
            let refresh =
                inner.snapshots.metadata.prefetch_top_level_metadata(&view.url, Duration::ZERO, &inner.throttle);
            if let Err(fault) = refresh.await {
                tracing::info!(url = %view.url, %fault, "the prefetcher cannot check for new metadata");
            }
        }
    }

    /// Caches and protects the files of a repository that clients need.
    pub(super) async fn keep_metadata(&self, top_level: &Url, round: &mut Round) {
        let inner = &self.prefetcher.0;
        self.keys_of_unlisted_metadata(top_level).for_each(|key| self.protect(round, key));
        if !self.is_cached_here(top_level, None).await
            && let Err(fault) =
                inner.snapshots.metadata.prefetch_top_level_metadata(top_level, Duration::ZERO, &inner.throttle).await
            && !self.is_cached_here(top_level, None).await
        {
            return round.missing.push(format!("{top_level}: {fault}"));
        }

        self.keep_metadata_signature(top_level, round).await;

        let mut files = self.files_that_clients_use(top_level).await;
        let mut failures = self.keep_listed_files(&files, round).await;
        // Clients that already have the package indexes never request them from a new site.
        if failures.is_empty() && !self.node.generations.indexes_if_none_parsed(top_level).is_empty() {
            files = self.prefetcher.initial_indexes(top_level);
            failures = self.keep_listed_files(&files, round).await;
        }

        let companions = missing_companions(&files, self.node.generations.currently_listed_files(top_level));
        failures.extend(self.keep_listed_files(&companions, round).await);
        files.extend(companions);

        // Metadata also lists formats that its mirror does not have, and a client needs only one.
        let has_failed = |file: &&ListedFile| failures.iter().any(|(url, _)| *url == file.url);
        let present =
            BTreeSet::from_iter(files.iter().filter(|it| !has_failed(it)).map(|it| index_identity(it.url.as_str())));
        let needed = failures.iter().filter(|(url, _)| !present.contains(&index_identity(url.as_str())));
        round.missing.extend(needed.map(|(url, reason)| format!("{url}: {reason}")));
    }

    /// Returns the listed files of which the site has the current or an earlier version.
    async fn files_that_clients_use(&self, top_level: &Url) -> Vec<ListedFile> {
        let generations = &self.node.generations;
        let current = generations.currently_listed_files(top_level).into_iter().map(|file| (file.clone(), file));
        let changed = generations.files_changed_recently(top_level).into_iter().map(|change| (change.old, change.new));
        let mut files: Vec<ListedFile> = Vec::new();
        for (version, file) in current.chain(changed) {
            // An installer's image is large, and is kept only if it has been named.
            let is_image = self.node.repos.classify(&file.url).is_installer;
            if !is_image
                && files.iter().all(|known| known.checksum.digest != file.checksum.digest)
                && self.prefetcher.0.peers.is_cached_on_any_node(&version.url, Some(&version.checksum)).await
            {
                files.push(file);
            }
        }
        files
    }

    /// Returns the files that cannot be cached, each with the reason.
    async fn keep_listed_files(&self, files: &[ListedFile], round: &mut Round) -> Vec<(Url, String)> {
        let inner = &self.prefetcher.0;
        let mut failures = Vec::new();
        for file in files {
            self.protect(round, self.key_of(&file.url, Some(&file.checksum)));
            let result = inner.snapshots.metadata.prefetch_package_index(file, &inner.throttle).await;
            if let Some(reason) = self.explain_absence(&file.url, Some(&file.checksum), result).await {
                failures.push((file.url.clone(), reason));
            }
        }
        failures
    }
}
