//! Decides once what a fetch is allowed to do. The code that performs the fetch reads the [`FetchPlan`], and does not
//! look at the repository's settings again.

use crate::family::{ContentClass, DigestOrigin, ExpectedContent};

/// For whom the node fetches a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FetchPurpose {
    /// A client has requested the file and is waiting for it.
    Client,
    /// The node needs the file now, for example to parse it or to serve another zone.
    #[default]
    Node,
    /// The prefetcher expects that clients will request the file later.
    Prefetch,
}

/// The facts about a request and its repository from which a [`FetchPlan`] is derived, together with the expected
/// content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FetchConditions {
    pub purpose: FetchPurpose,
    /// Whether the requester requires revalidation. If so, `no-cache` is sent to upstream caches too.
    pub force_revalidate: bool,
    /// Whether the cached copy may have been damaged in transit. The peers may have the same copy.
    pub may_be_damaged: bool,
    /// Whether the file is top-level metadata (`InRelease`, `repomd.xml`).
    pub is_top_level: bool,
    /// Whether the configuration names a keyring against which this file must be verified.
    pub has_keyring: bool,
    /// Whether this node's peers may lie.
    pub distrusts_peers: bool,
    /// Whether the request must not pass through another node's uplink.
    pub needs_own_uplink: bool,
}

/// What one fetch is allowed and required to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchPlan {
    may_use_peers: bool,
    joins_chain: bool,
    trusts_peers: bool,
    may_accept_replica: bool,
    may_delegate: bool,
    may_fall_back_to_other_zone: bool,
    may_resume: bool,
    may_pass_through: bool,
    needs_signature_check: bool,
    detects_truncation: bool,
    withholds_tail: bool,
    blames_mirror: bool,
    registers_url: bool,
    ends_with_its_clients: bool,
}

impl FetchPlan {
    pub fn new(expected: &ExpectedContent, conditions: FetchConditions) -> Self {
        let FetchConditions {
            purpose,
            force_revalidate,
            may_be_damaged,
            is_top_level,
            has_keyring,
            distrusts_peers,
            needs_own_uplink,
        } = conditions;
        let has_digest = expected.digest().is_some();
        let is_package = expected.class == ContentClass::Package;
        let is_shared_within_site = expected.class.is_repository_content();
        // A peer cannot forge content that has a collision-resistant digest from upstream or from the client.
        let is_verifiable = !is_top_level
            && expected.digest().is_some_and(|digest| digest.is_collision_resistant())
            && expected.digest_origin() != Some(DigestOrigin::Peer);
        // Metadata whose signature is verified must come from the same mirror as that signature. A replica of such
        // metadata is harmless, because every cached copy is verified before it is served.
        let may_use_peers =
            is_shared_within_site && !has_keyring && !may_be_damaged && (is_verifiable || !distrusts_peers);
        // A node in another zone would not apply this node's rate limit for prefetching.
        let may_use_other_zones = may_use_peers && purpose != FetchPurpose::Prefetch;
        let is_same_for_all_nodes = !is_top_level && (has_digest || !(expected.may_change() || force_revalidate));
        Self {
            may_use_peers,
            // A prefetch would hold back the nodes behind it, and a peer that waits for this node may be before it.
            joins_chain: may_use_peers
                && is_verifiable
                && purpose == FetchPurpose::Client
                && expected.digest().is_some_and(|digest| digest.identifies_exact_bytes()),
            trusts_peers: !distrusts_peers,
            may_accept_replica: is_shared_within_site && !distrusts_peers,
            may_delegate: may_use_other_zones && is_same_for_all_nodes && !needs_own_uplink,
            may_fall_back_to_other_zone: may_use_other_zones,
            // Resumed and forwarded responses reach the client before a signature could be verified.
            may_resume: !has_keyring,
            may_pass_through: !has_keyring,
            needs_signature_check: has_keyring,
            detects_truncation: has_digest || has_keyring,
            // A client that has top-level metadata requests the files that it lists, so the node must have started to
            // parse their checksums.
            withholds_tail: has_digest || is_top_level,
            // Any other digest is somebody's claim, which may be invented.
            blames_mirror: expected.digest_origin() == Some(DigestOrigin::Metadata),
            // A package index that is cached under its URL counts as in use, and is checked when it changes.
            registers_url: purpose == FetchPurpose::Client || is_package,
            // A fetch of metadata continues, so that the next client gets the new version.
            ends_with_its_clients: purpose == FetchPurpose::Client && is_package,
        }
    }

    /// Returns this plan for a fetch whose search among the peers is skipped.
    pub const fn without_peers(self) -> Self {
        Self { may_use_peers: false, ..self }
    }

    /// Whether other nodes may supply the content.
    pub const fn may_use_peers(self) -> bool {
        self.may_use_peers
    }

    /// Whether the download takes a place in the relay chain of its file, in which its source can change at any byte.
    pub const fn joins_chain(self) -> bool {
        self.joins_chain
    }

    /// Whether other nodes may also supply the headers, confirm that a cached version is current, and have this node
    /// fetch the content for them.
    pub const fn trusts_peers(self) -> bool {
        self.trusts_peers
    }

    /// Whether the node copies the content when another node offers it as a replica.
    pub const fn may_accept_replica(self) -> bool {
        self.may_accept_replica
    }

    /// Whether a node in another zone may download the content on this node's behalf.
    pub const fn may_delegate(self) -> bool {
        self.may_delegate
    }

    /// Whether another zone, or a workstation's server, is tried if upstream is unreachable.
    pub const fn may_fall_back_to_other_zone(self) -> bool {
        self.may_fall_back_to_other_zone
    }

    /// Whether an interrupted download from an earlier fetch may be continued.
    pub const fn may_resume(self) -> bool {
        self.may_resume
    }

    /// Whether a response that is not cached may be forwarded to the client.
    pub const fn may_pass_through(self) -> bool {
        self.may_pass_through
    }

    /// Whether the content must be cached and its signature verified before any client receives it.
    pub const fn needs_signature_check(self) -> bool {
        self.needs_signature_check
    }

    /// Whether a digest or a signature reveals a truncated body, so that the end of the connection may end the body.
    pub const fn detects_truncation(self) -> bool {
        self.detects_truncation
    }

    /// Whether clients get the last bytes only after the content has been committed to the cache.
    pub const fn withholds_tail(self) -> bool {
        self.withholds_tail
    }

    /// Whether a wrong digest makes the node try the mirror's host last for all files.
    pub const fn blames_mirror(self) -> bool {
        self.blames_mirror
    }

    /// Whether content that is fetched by its digest is also cached under its URL.
    pub const fn registers_url(self) -> bool {
        self.registers_url
    }

    /// Whether the fetch is dropped if all its clients leave before the upstream request has been sent.
    pub const fn ends_with_its_clients(self) -> bool {
        self.ends_with_its_clients
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::{ExpectedChecksum, VersionSelector};
    use crate::{Algorithm, Digest};

    /// Returns the names of the plan's fields that are true.
    fn summary(plan: FetchPlan) -> String {
        let fields = [
            (plan.may_use_peers, "peers"),
            (!plan.trusts_peers, "distrust"),
            (plan.may_accept_replica, "replica"),
            (plan.may_delegate, "delegate"),
            (plan.may_fall_back_to_other_zone, "zones"),
            (plan.may_resume, "resume"),
            (plan.may_pass_through, "pass"),
            (plan.needs_signature_check, "signature"),
            (plan.detects_truncation, "truncation"),
            (plan.withholds_tail, "tail"),
            (plan.blames_mirror, "blame"),
            (plan.registers_url, "url"),
            (plan.ends_with_its_clients, "ends"),
        ];
        fields.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn plan_follows_from_the_content_and_the_conditions() {
        use ContentClass::{ImmutableMetadata, MutableMetadata, Other, Package};
        use VersionSelector::{Current, Immutable};
        let checksum = ExpectedChecksum { digest: Digest::new(Algorithm::Sha256, &[1; 32]).unwrap(), size: None };
        let listed = || VersionSelector::Exact(checksum.clone(), DigestOrigin::Metadata);
        let claimed = || VersionSelector::Exact(checksum.clone(), DigestOrigin::Request);
        let node = FetchConditions::default();
        let client = FetchConditions { purpose: FetchPurpose::Client, ..node };
        let prefetch = FetchConditions { purpose: FetchPurpose::Prefetch, ..node };
        let reloading = FetchConditions { force_revalidate: true, ..client };
        let top_level = FetchConditions { is_top_level: true, ..client };
        let keyring = FetchConditions { has_keyring: true, ..top_level };
        let distrusting = FetchConditions { distrusts_peers: true, ..client };
        let distrusting_top_level = FetchConditions { is_top_level: true, ..distrusting };
        let from_peer = VersionSelector::Exact(checksum.clone(), DigestOrigin::Peer);
        let sha1 = ExpectedChecksum { digest: Digest::new(Algorithm::Sha1, &[1; 20]).unwrap(), size: None };
        let weak = VersionSelector::Exact(sha1, DigestOrigin::Metadata);
        for (class, selector, conditions, plan) in [
            (Package, listed(), client, "peers replica delegate zones resume pass truncation tail blame url ends"),
            (Package, listed(), reloading, "peers replica delegate zones resume pass truncation tail blame url ends"),
            (Package, listed(), prefetch, "peers replica resume pass truncation tail blame url"),
            (Package, claimed(), client, "peers replica delegate zones resume pass truncation tail url ends"),
            (Package, Immutable, client, "peers replica delegate zones resume pass url ends"),
            (Package, Immutable, reloading, "peers replica zones resume pass url ends"),
            (Package, Current, client, "peers replica zones resume pass url ends"),
            (ImmutableMetadata, listed(), node, "peers replica delegate zones resume pass truncation tail blame"),
            (MutableMetadata, Current, top_level, "peers replica zones resume pass tail url"),
            (MutableMetadata, listed(), top_level, "peers replica zones resume pass truncation tail blame url"),
            (MutableMetadata, Current, keyring, "replica signature truncation tail url"),
            (Other, Immutable, client, "resume pass url"),
            (
                Package,
                listed(),
                distrusting,
                "peers distrust delegate zones resume pass truncation tail blame url ends",
            ),
            (Package, claimed(), distrusting, "peers distrust delegate zones resume pass truncation tail url ends"),
            (
                ImmutableMetadata,
                claimed(),
                distrusting,
                "peers distrust delegate zones resume pass truncation tail url",
            ),
            (Package, from_peer, distrusting, "distrust resume pass truncation tail url ends"),
            (Package, weak, distrusting, "distrust resume pass truncation tail blame url ends"),
            (Package, Immutable, distrusting, "distrust resume pass url ends"),
            (MutableMetadata, listed(), distrusting_top_level, "distrust resume pass truncation tail blame url"),
        ] {
            let expected = ExpectedContent { class, selector };
            assert_eq!(summary(FetchPlan::new(&expected, conditions)), plan, "{expected:?}, {conditions:?}");
        }
    }
}
