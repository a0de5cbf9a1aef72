//! Decides which version of a repository's metadata the node serves, and which checksums therefore apply to a request.
//! `fetch/` does the downloading.
//!
//! A client that has fetched top-level metadata (`InRelease`, `repomd.xml`) goes on to request the files that it lists.
//! The top-level metadata and those files form one snapshot of the repository. This crate does not know which snapshot
//! a client has: where that matters, upstream decides. It does not handle HTTP requests.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod checksums;
mod clients;
mod fallback;
mod fetcher;
mod indexes;
mod package_signatures;
mod rechecks;
mod refreshes;
mod restart;
mod signatures;
mod switch;
mod verification;
mod withdrawal;

use std::sync::Arc;

use checksums::RequirementResolver;
use fallback::OutageFallback;
use fetcher::MetadataFetcher;
use imirror_fetch::{FetchComponents, NodeHandles};
use imirror_upstream::HostHealth;
use imirror_upstream::mirror_lists::MirrorListRefresher;
use indexes::IndexLoader;
use package_signatures::SubstituteSignatures;
use rechecks::DamageRechecks;
use signatures::SignatureFinder;
use switch::MetadataSwitch;
use verification::SignatureVerifier;
use withdrawal::WithdrawalCheck;

pub use checksums::ChecksumMismatchDecision;
pub use clients::{ClientConnection, RepeatedRequests};
pub use indexes::imported_package_url;
pub use refreshes::{ClientRefreshes, ServedMetadata, WaitingRequest};
pub use signatures::SignatureOutcome;

/// The components that other modules use. Each owns its state, and uses only components that are created before it.
#[derive(Clone)]
pub struct RepositorySnapshots {
    pub verifier: Arc<SignatureVerifier>,
    pub fallback: Arc<OutageFallback>,
    pub metadata: Arc<MetadataFetcher>,
    pub refreshes: Arc<ClientRefreshes>,
    pub rechecks: Arc<DamageRechecks>,
    pub signatures: Arc<SignatureFinder>,
    pub substitutes: Arc<SubstituteSignatures>,
    pub requirements: Arc<RequirementResolver>,
    host_health: Arc<HostHealth>,
}

impl RepositorySnapshots {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, mirror_lists: Option<Arc<MirrorListRefresher>>) -> Self {
        let verifier = SignatureVerifier::new(node, fetch);
        let fallback = OutageFallback::new(node, fetch, verifier.clone());
        let withdrawals = WithdrawalCheck::new(node, fetch);
        let switch = MetadataSwitch::new(node, fetch, verifier.clone(), fallback.clone(), withdrawals.clone());
        let metadata = MetadataFetcher::new(node, fetch, switch.clone(), mirror_lists);

        let refreshes = ClientRefreshes::new(node, fetch, metadata.clone());
        let indexes = IndexLoader::new(node, fetch, metadata.clone(), refreshes.clone());
        let rechecks = DamageRechecks::new(node, fetch, verifier.clone(), refreshes.clone());
        let signatures =
            SignatureFinder::new(node, fetch, verifier.clone(), withdrawals, metadata.clone(), refreshes.clone());
        let substitutes = SubstituteSignatures::new(node, fetch, metadata.clone(), refreshes.clone());
        let requirements = RequirementResolver::new(
            node,
            fetch,
            fallback.clone(),
            switch,
            metadata.clone(),
            refreshes.clone(),
            indexes,
            rechecks.clone(),
        );
        let host_health = node.upstream.host_health.clone();
        Self { verifier, fallback, metadata, refreshes, rechecks, signatures, substitutes, requirements, host_health }
    }
}
