//! The faults, and the failed requests that each of them excuses.

use imirror_tests::node::imirror_binary;

use super::client::{Failure, Verdict};
use super::random::Random;
use super::repository::Upstream;
use super::site::{MACHINES, Site};

/// A fault of the node or mirror with the given index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The node is stopped, and starts with the binary under test when the fault ends.
    Upgrade(usize),
    /// The node is killed, and restarted when the fault ends.
    Kill(usize),
    /// The node is killed, and a bit flips in half of its objects. A running node needs up to a second to notice that
    /// an open file has changed, so flipping bits while it runs would make the verdict depend on time.
    FlipBits(usize),
    FullDisk(usize),
    /// A tenth of the packages are purged through the node, and one more when the fault ends.
    Purge(usize),
    /// The node's link is throttled, which makes the node a slow relay.
    SlowLink(usize),
    /// The node reaches upstream, but none of its peers.
    Isolation(usize),
    /// The two zones cannot reach each other.
    ZoneSplit,
    Mirror(usize, MirrorFault),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MirrorFault {
    /// The mirror cuts the next transfer of each file in the middle.
    Cut,
    /// The mirror responds with 503.
    Busy,
    /// Packages arrive with a flipped bit and an unchanged ETag and date. This affects only the base packages, because
    /// a node cannot detect damage until it has read the package's checksum.
    Damage,
}

impl Fault {
    pub(super) fn begin(self, site: &mut Site, upstream: &Upstream, random: &mut Random) {
        match self {
            Self::Upgrade(node) => site.nodes[node].stop(),
            Self::Kill(node) => site.nodes[node].kill(),
            Self::FlipBits(node) => site.kill_and_flip_bits(node),
            Self::FullDisk(node) => site.fill_disk(node),
            Self::Purge(node) => site.purge(node, &["--repo", &upstream.random_directory_url(random)]),
            Self::SlowLink(node) => site.lan.limit_host_bandwidth_with_queue(node, "20mbit", "20ms"),
            Self::Isolation(node) => site.partition(|other| other == node),
            Self::ZoneSplit => site.partition(|node| MACHINES[node].zone == "annex"),
            Self::Mirror(mirror, fault) => upstream.set_fault(mirror, Some(fault)),
        }
    }

    pub(super) fn end(self, site: &mut Site, upstream: &Upstream, random: &mut Random) {
        match self {
            Self::Upgrade(node) | Self::Kill(node) | Self::FlipBits(node) => {
                site.nodes[node].set_binary(&imirror_binary());
                site.nodes[node].run();
            }
            Self::FullDisk(node) => site.free_disk(node),
            Self::Purge(node) => site.purge(node, &[&upstream.random_package_url(random)]),
            Self::SlowLink(node) => site.lan.remove_host_bandwidth_limit(node),
            Self::Isolation(_) | Self::ZoneSplit => site.lan.remove_partitions(),
            Self::Mirror(mirror, _) => upstream.set_fault(mirror, None),
        }
    }

    /// Returns whether the fault can affect requests until the end of its round. They can join a download that began
    /// during the fault.
    pub(super) fn lingers(self) -> bool {
        matches!(self, Self::Mirror(..))
    }

    /// Returns whether this fault is an acceptable reason for `failure`. Faults of other nodes, of the network between
    /// the nodes and of the disks never are, and nothing excuses [`Verdict::WrongBytes`].
    pub(super) fn excuses(self, failure: &Failure) -> bool {
        let has_failed = matches!(failure.verdict, Verdict::Failed | Verdict::Interrupted);
        match self {
            Self::Upgrade(node) | Self::Kill(node) | Self::FlipBits(node) => node == failure.node && has_failed,
            Self::Mirror(mirror, MirrorFault::Cut | MirrorFault::Busy) => mirror == failure.mirror && has_failed,
            Self::Mirror(_, MirrorFault::Damage) if !failure.is_base_package => false,
            // The result must be no worse than what the client would get directly from its mirror.
            Self::Mirror(mirror, _) if mirror == failure.mirror => failure.verdict != Verdict::WrongBytes,
            // Clients of the other mirror can share a download whose checksum is known only at its end. The node then
            // interrupts the responses, but may already have sent a requested range.
            Self::Mirror(..) => matches!(failure.verdict, Verdict::Interrupted | Verdict::DamagedPart),
            Self::FullDisk(_) | Self::Purge(_) | Self::SlowLink(_) | Self::Isolation(_) | Self::ZoneSplit => false,
        }
    }
}
