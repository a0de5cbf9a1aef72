//! Collects everything that the retained generations say about one URL, in one lookup.

use super::state::{MetadataGeneration, TopLevelMetadata};
use super::{ContentId, MetadataGenerations, agreed_checksum};
use crate::content::Url;
use crate::family::{ContentClass, UrlClassification, by_hash_path};
use crate::os::clock::Timestamp;
use crate::repository::ExpectedChecksum;
use crate::rules::listed_versions::ListedVersions;

/// The version of top-level metadata that a client has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientGeneration {
    Known(ContentId),
    /// The client's address has last received this version.
    Guessed(ContentId),
}

/// One checksum that one generation lists for the file.
struct Listing {
    checksum: ExpectedChecksum,
    top_level: Url,
    arrived_at: Timestamp,
    is_current: bool,
    /// Set if the client has this generation.
    client: Option<ClientGeneration>,
}

impl MetadataGenerations {
    /// Like [`Self::listed_versions`], but first waits briefly for metadata that is being parsed, unless the client's
    /// own generation lists the file.
    pub async fn listed_versions_after_parsing(
        &self,
        url: &Url,
        classification: &UrlClassification,
        client_generation: impl Fn(&Url) -> Option<ClientGeneration>,
    ) -> ListedVersions {
        let may_be_listed = classification.digest.is_none() || classification.class != ContentClass::Package;
        let is_parsing = may_be_listed && self.wait_limit_for_parsing(url).is_some();
        let listed = self.listed_versions(url, classification, &client_generation);
        if !is_parsing || listed.for_client.is_some() {
            return listed;
        }
        self.wait_for_parsing(url).await;
        self.listed_versions(url, classification, client_generation)
    }

    /// Returns what the metadata lists for `url`. `client_generation` maps the URL of top-level metadata to the version
    /// that the client has.
    pub fn listed_versions(
        &self,
        url: &Url,
        classification: &UrlClassification,
        client_generation: impl Fn(&Url) -> Option<ClientGeneration>,
    ) -> ListedVersions {
        let mut listed = ListedVersions { change_count: self.checksum_change_count(), ..ListedVersions::default() };
        let state = self.read_state();
        let repositories = state.repositories_containing(url).flat_map(|(_, top_levels)| top_levels.values());
        for current in repositories.filter_map(|top_level| top_level.generations.first()) {
            listed.arrived_at = listed.arrived_at.max(current.since);
            listed.is_being_replaced |= current.is_being_replaced();
        }
        let listings = state.find_all_in_repositories(url, |top_level_url, top_level, path| {
            let client = client_generation(top_level_url);
            let mut listings = Vec::new();
            for (age, generation) in top_level.generations.iter().enumerate() {
                let client = client
                    .filter(|(ClientGeneration::Known(it) | ClientGeneration::Guessed(it))| *it == generation.object);
                let is_current = age == 0 && !generation.is_being_replaced();
                listings.extend(generation.checksums_for_file(top_level, path, classification).into_iter().map(
                    |checksum| Listing {
                        checksum,
                        top_level: top_level_url.clone(),
                        arrived_at: generation.since,
                        is_current,
                        client,
                    },
                ));
            }
            Some(listings).filter(|listings| !listings.is_empty())
        });
        let listings: Vec<Listing> = listings.into_iter().flatten().flatten().collect();
        let agreed = |is_wanted: fn(&Listing) -> bool| {
            agreed_checksum(listings.iter().filter(|listing| is_wanted(listing)).map(|listing| &listing.checksum))
        };
        listed.for_client = agreed(|listing| matches!(listing.client, Some(ClientGeneration::Known(_))));
        listed.guess = agreed(|listing| matches!(listing.client, Some(ClientGeneration::Guessed(_))));
        listed.current = agreed(|listing| listing.is_current).or_else(|| self.checksum_from_python_index_page(url));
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
