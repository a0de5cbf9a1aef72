//! Collects everything that the retained generations say about one URL, in one lookup.

use imirror_base::os::clock::Timestamp;

use super::state::{MetadataGeneration, TopLevelMetadata};
use super::{ContentId, MetadataGenerations, agreed_checksum};
use crate::Url;
use crate::family::{ContentClass, UrlClassification, by_hash_path};
use crate::repository::ExpectedChecksum;
use crate::rules::listed_versions::ListedVersions;

/// One checksum that one generation lists for the file.
struct Listing {
    checksum: ExpectedChecksum,
    top_level: Url,
    arrived_at: Timestamp,
    is_current: bool,
}

impl MetadataGenerations {
    /// Like [`Self::listed_versions`], but first waits briefly for metadata that is being parsed.
    pub async fn listed_versions_after_parsing(&self, url: &Url, classification: &UrlClassification) -> ListedVersions {
        if classification.digest.is_none() || classification.class != ContentClass::Package {
            self.wait_for_parsing(url).await;
        }
        self.listed_versions(url, classification)
    }

    /// Returns the checksum that the retained version `object` of top-level metadata lists for `url`.
    pub fn checksum_in_version(
        &self,
        url: &Url,
        classification: &UrlClassification,
        object: ContentId,
    ) -> Option<ExpectedChecksum> {
        self.find_in_repositories(url, |_, top_level, path| {
            let generation = top_level.generation_with_hash(object)?;
            agreed_checksum(generation.checksums_for_file(top_level, path, classification).iter())
        })
    }

    /// Returns what the metadata lists for `url`.
    pub fn listed_versions(&self, url: &Url, classification: &UrlClassification) -> ListedVersions {
        let mut listed = ListedVersions { change_count: self.checksum_change_count(), ..ListedVersions::default() };
        let state = self.read_state();
        let repositories = state.repositories_containing(url).flat_map(|(_, top_levels)| top_levels.values());
        for current in repositories.filter_map(|top_level| top_level.generations.first()) {
            listed.arrived_at = listed.arrived_at.max(current.since);
            listed.is_being_replaced |= current.is_being_replaced();
        }
        let listings = state.find_all_in_repositories(url, |top_level_url, top_level, path| {
            let mut listings = Vec::new();
            for (age, generation) in top_level.generations.iter().enumerate() {
                let is_current = age == 0 && !generation.is_being_replaced();
                listings.extend(generation.checksums_for_file(top_level, path, classification).into_iter().map(
                    |checksum| Listing {
                        checksum,
                        top_level: top_level_url.clone(),
                        arrived_at: generation.since,
                        is_current,
                    },
                ));
            }
            Some(listings).filter(|listings| !listings.is_empty())
        });
        let listings: Vec<Listing> = listings.into_iter().flatten().flatten().collect();
        let current = listings.iter().filter(|listing| listing.is_current).map(|listing| &listing.checksum);
        listed.current = agreed_checksum(current).or_else(|| self.checksum_from_python_index_page(url));
        listed.is_disputed = listed.current.is_none() && listings.iter().any(|listing| listing.is_current);
        listed.top_level = listings.iter().find(|it| it.is_current).or(listings.first()).map(|it| it.top_level.clone());
        listed.retained = listings.into_iter().map(|listing| (listing.checksum, listing.arrived_at)).collect();
        listed
    }
}

impl MetadataGeneration {
    /// Returns the checksums that this generation lists for the file at `path`. A reliable digest in the URL is only
    /// the client's claim, but mirrors can share the download of a `by-hash` URL once their metadata lists that digest.
    fn checksums_for_file(
        &self,
        top_level: &TopLevelMetadata,
        path: &str,
        classification: &UrlClassification,
    ) -> Vec<ExpectedChecksum> {
        let certain_digest =
            if classification.may_have_wrong_digest_in_name() { None } else { classification.digest.as_ref() };
        match certain_digest {
            None => self.checksums_for_path(top_level, path),
            Some(_) if classification.class == ContentClass::Package => Vec::new(),
            Some(digest) => {
                let path = path.strip_prefix(&*top_level.relative_path);
                let files = self.listing.files.iter().filter(|(_, checksum)| checksum.digest == *digest);
                let files = files.filter(|(name, _)| path == Some(&*by_hash_path(name, digest)));
                files.map(|(_, checksum)| checksum.clone()).collect()
            }
        }
    }
}
