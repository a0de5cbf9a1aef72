//! The control messages between nodes, with their size limits and encoding.
//!
//! The number of a message kind and the order of its fields must never change. A later version can append fields, which
//! older nodes ignore, and add kinds, which they skip. It must not change a field or add a variant to an enum. A new
//! field must be optional for as long as peers without it are supported.

use alloc::vec::Vec;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::chains::{ChainPlan, ChainReport};
use crate::fingerprints::TableDimensions;
use crate::identity::{Incarnation, Key, NodeId, ObjectVersion};
use crate::label::SanitisedText;
use crate::wire::{
    self, BODY_MAX, BoundedBytes, BoundedVec, Extended, FrameHeader, VecWithAppendedFields, WireError, encode_frame,
    split_frame,
};

/// The protocol version that this code implements.
pub const VERSION: u16 = 2;

/// The oldest protocol version that this code understands. All releases up to 0.15.0 send version 1, so
/// [`ZoneReport::is_from_supported_release`] distinguishes them.
pub const PROTOCOL_VERSION_MIN: u16 = 1;

/// The first message that each side sends on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's protocol version.
    pub version: u16,
    /// The oldest protocol version that the sender understands.
    pub oldest: u16,
    /// The sender's run number, which increases whenever the sender starts or rejoins the site.
    pub incarnation: Incarnation,
    /// Addresses at which the sender can be reached, best first.
    pub addresses: BoundedVec<SocketAddr, ADVERTISED_ADDRESSES_MAX>,
    /// The highest incarnation (run number) of the receiver that the sender knows, or zero. Incarnations come from the
    /// wall clock, so a value above the receiver's current incarnation tells the receiver that its clock has gone back.
    pub yours: Incarnation,
    /// A checksum of the sender's member list. If the receiver's checksum is equal, no member list needs to be sent.
    pub members: u64,
    /// The sender's display name in UTF-8.
    pub name: BoundedBytes<NODE_NAME_BYTES_MAX>,
    /// The TCP port on which the sender serves clients, or zero if it is the port in `addresses`.
    pub client_port: u16,
    /// Whether the sender is a workstation. See [`crate::Config::is_workstation`].
    pub is_workstation: bool,
}

/// A summary of a node's load, free space and cache contents, which is gossiped to the other nodes whenever it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatusSummary {
    /// The node that the summary describes.
    pub node: NodeId,
    /// Each node logs the keys that are added to and removed from its cache, and starts a new log when it restarts.
    /// This value identifies the current log: it is the node's incarnation (run number) at the time when the log began.
    pub epoch: Incarnation,
    /// A counter that increases with each summary that the node publishes. Of two summaries with the same `epoch`, the
    /// summary with the higher counter is newer.
    pub beat: u32,
    /// The sequence number of the last change to the node's inventory of cached keys.
    pub sequence: u64,
    /// The number of cached keys that the node advertises.
    pub count: u64,
    /// The node's load, from 0 (idle) to 255 (overloaded).
    pub load: u8,
    /// The free share of the node's cache, from 0 (full) to 255 (empty).
    pub free_space: u8,
    /// Whether the node is about to leave and accepts no new work.
    pub draining: bool,
    /// The total size of the node's cached objects, in bytes.
    #[serde(skip)]
    pub bytes: u64,
}

/// One entry of a member list: what the sending node knows about one member of the site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberListEntry {
    /// The member's ID.
    pub node: NodeId,
    /// The run of the member (its incarnation) that this entry describes.
    pub incarnation: Incarnation,
    /// The number of times that the member, in its current run, has denied a SWIM suspicion that it is down.
    pub refutations: u16,
    /// Whether the member is alive, suspect or down.
    pub state: MemberState,
    /// Addresses at which the member can be reached, best first.
    pub addresses: BoundedVec<SocketAddr, ADVERTISED_ADDRESSES_MAX>,
    /// A summary of the member's load, free space and cache contents. It is the newest one that the sender has
    /// received.
    pub head: Option<NodeStatusSummary>,
    /// The member's display name, as in [`Hello::name`].
    #[serde(skip)]
    pub name: BoundedBytes<NODE_NAME_BYTES_MAX>,
    /// The member's TCP port for clients, as in [`Hello::client_port`].
    #[serde(skip)]
    pub client_port: u16,
}

/// The liveness of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// The member is up.
    Alive,
    /// The member has not responded recently.
    Suspect,
    /// The member is considered dead until it rejoins with a higher incarnation (run number).
    Down,
}

/// One change to a node's inventory of cached keys: a key was added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryChange {
    /// The 64-bit hash of the added or removed key ([`Key::short_hash`]), in little-endian byte order.
    pub short: [u8; 8],
    /// True if the key was added, false if it was removed.
    pub added: bool,
}

/// A list of changes to a node's inventory of cached keys, sent in response to [`Message::InventoryRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryDelta {
    /// Identifies the sender's log of added and removed cache keys from which the changes come. A node starts a new log
    /// when it restarts.
    pub epoch: Incarnation,
    /// The changes in `changes` are those that directly follow the change with this sequence number in the sender's
    /// log.
    pub after: u64,
    /// Consecutive changes to the inventory. If the list is empty although `last` is greater than `after`, the sender's
    /// change log no longer reaches back that far, and the receiver must request the whole inventory page by page.
    pub changes: BoundedVec<InventoryChange, INVENTORY_CHANGES_PER_MESSAGE_MAX>,
    /// The sequence number of the newest change in the sender's inventory change log.
    pub last: u64,
}

/// One part (page) of a node's list of cached keys, in compact form. It is sent in response to
/// [`Message::PageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryPage {
    /// Identifies the sender's log of added and removed cache keys, in which `sequence` is a position. A node starts a
    /// new log when it restarts.
    pub epoch: Incarnation,
    /// The sequence number of the last inventory change that the page includes.
    pub sequence: u64,
    /// The size of the requester's hash table for the sender's cached keys, repeated from the request. The page is
    /// built to fit that table.
    pub shape: InventoryTableSize,
    /// The index of the page.
    pub index: u16,
    /// The number of cached keys in each hash bucket of the page. See [`crate::fingerprints::Page::from_wire_fields`].
    pub counts: BoundedBytes<{ TableDimensions::BUCKETS_PER_PAGE_MAX as usize }>,
    /// A 16-bit hash (fingerprint) of each cached key in the page. See [`crate::fingerprints::Page::from_wire_fields`].
    pub remainders: BoundedBytes<PAGE_FINGERPRINT_BYTES_MAX>,
    /// The checksum of the page.
    pub sum: u64,
}

/// The size of the hash table in which a node keeps a compact copy of a peer's list of cached keys. The node sends this
/// size with each request for a part (page) of the list, so that the peer can build a page that fits the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryTableSize {
    /// The base-2 logarithm of the number of pages (separately transferred parts) of the hash table.
    pub page_bits: u8,
    /// The number of hash buckets in each page of the table.
    pub buckets: u16,
}

/// The checksums of a node's inventory of cached keys, with which a peer verifies its copy of that inventory. This is
/// the response to [`Message::AuditRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryChecksums {
    /// Identifies the sender's log of added and removed cache keys, in which `sequence` is a position. A node starts a
    /// new log when it restarts.
    pub epoch: Incarnation,
    /// The sequence number of the last inventory change that the checksums include.
    pub sequence: u64,
    /// The checksum of each page of the inventory.
    pub sums: BoundedVec<u64, 256>,
}

/// The response to a node that has asked for permission to download an object on behalf of all nodes (a download
/// lease).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseDecision {
    /// The requester downloads the object from upstream on behalf of the site.
    Granted,
    /// The requester reads from the given node, which has the object or is downloading it.
    Follow(NodeId),
}

/// The response to a freshness query, which asks whether any node has recently revalidated a cached object with
/// upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreshnessResponse {
    /// The requester must revalidate with upstream and report the result.
    Revalidate,
    /// Another node is revalidating the object with upstream. The requester waits, and receives the result in a later
    /// response.
    Wait,
    /// A node has revalidated the key recently enough.
    Known {
        /// The version that upstream reported as current.
        version: ObjectVersion,
        /// The time since the revalidation, in milliseconds, rounded up.
        age: u32,
        /// The node that revalidated the key and therefore has this version.
        by: NodeId,
    },
}

/// How often clients have requested one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRequestCount {
    /// The requested key.
    pub key: Key,
    /// The number of requests multiplied by 256. Older requests count less, because the count decays over time.
    pub amount: u32,
}

/// A request to purge objects. See [`crate::Input::Purge`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purge {
    /// The ID of the purge. Purges are sent repeatedly, and the receiver ignores IDs that it already knows.
    pub id: u64,
    /// The time since the purge was issued, in milliseconds. Objects revalidated since then are kept.
    pub age: u64,
    /// The reason for the purge.
    pub cause: PurgeCause,
    /// Whether the receiver must report the number of purged objects with [`Message::Purged`].
    pub response: bool,
    /// The keys or URLs to purge.
    pub target: PurgeTarget,
}

/// The reason for a purge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PurgeCause {
    /// None of the object's upstreams has it any more. The object is kept if a repository still lists it.
    Gone,
    /// An operator requested the purge.
    Purged,
}

/// The objects that a purge removes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PurgeTarget {
    /// The one object that is cached under these keys, such as the keys of its URL and of its digest.
    Keys(BoundedVec<Key, KEYS_PER_PURGE_MAX>),
    /// Every URL with this UTF-8 prefix, which must include at least `http://HOST/`.
    Below(BoundedBytes<PURGE_PREFIX_BYTES_MAX>),
}

impl PurgeTarget {
    /// Returns whether the purge target is valid: it must have at least one key, or a URL prefix that includes a host.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Keys(keys) => !keys.is_empty(),
            Self::Below(prefix) => core::str::from_utf8(prefix)
                .ok()
                .and_then(|prefix| prefix.split_once("://"))
                .and_then(|(_, rest)| rest.split_once('/'))
                .is_some_and(|(host, _)| !host.is_empty()),
        }
    }

    /// Returns whether the purge applies to an object with these keys and this URL.
    pub(crate) fn matches(&self, names: &[Key], url: &str) -> bool {
        match self {
            Self::Keys(keys) => keys.iter().any(|key| names.contains(key)),
            Self::Below(prefix) => url.as_bytes().starts_with(prefix),
        }
    }
}

/// The request count of one package name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageRequestCount {
    /// The package name in UTF-8.
    pub name: BoundedBytes<PACKAGE_NAME_BYTES_MAX>,
    /// The number of requests multiplied by 256. Older requests count less, because the count decays over time.
    pub amount: u32,
}

/// The most requested objects and packages on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PopularityReport {
    /// The objects, most requested first.
    pub objects: BoundedVec<ObjectRequestCount, POPULARITY_REPORT_ENTRIES_MAX>,
    /// The package names, most requested first.
    pub names: BoundedVec<PackageRequestCount, POPULARITY_REPORT_ENTRIES_MAX>,
}

/// Tells the peers which zone (group of nodes with a fast network between them) a node is in, and the node's transfer
/// rates. A node sends this report after its `Hello` and whenever the values change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneReport {
    /// The name of the sender's zone.
    pub zone: SanitisedText,
    /// Whether the zone's name is set in the sender's configuration.
    pub is_configured: bool,
    /// Whether the sender's zone has the nodes of another zone download for it, instead of contacting upstream itself.
    pub has_parent: bool,
    /// The rate at which the sender can serve clients, in Mbit/s, or 0 if its disk is full or failing.
    pub weight: u32,
    /// The speed of the sender's network interface, in Mbit/s.
    pub interface_speed: Option<u32>,
    /// The best rate that the sender has measured from upstream, in bytes per second.
    pub upstream_rate: Option<u64>,
    /// The sender's software version.
    pub version: SanitisedText,
    /// How far the sender is from the other zones. `None` if the sender reaches no other zone.
    pub reach: Option<ZoneReach>,
    /// Always true. A node of 0.15.0 would otherwise leave the sender out of its relay chains.
    pub supports_chains: bool,
    /// Whether the sender's network interface is wireless.
    pub is_wireless: bool,
    /// Whether the sender's clients are taking most of its link.
    pub is_link_busy: bool,
}

impl ZoneReport {
    /// Returns false for a release before 0.15.0, which could pass old metadata off as current.
    pub fn is_from_supported_release(&self) -> bool {
        let minor = self.version.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
        minor.is_none_or(|minor| minor >= 15)
    }
}

/// Returns whether `bytes` start with a [`Hello`] or a [`ZoneReport`]. Early releases send these with too few fields.
pub(crate) const fn starts_with_greeting(bytes: &[u8]) -> bool {
    matches!(bytes, [1 | 27, ..])
}

/// How far a node is from the other zones, which shows whether its zone is the hub of the site's network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneReach {
    /// The number of other zones to which the node is connected.
    pub zones: u32,
    /// The round-trip time to the farthest of those zones, in microseconds.
    pub farthest_micros: u32,
}

/// A measurement of the link to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkMeasurement {
    /// The rate of downloads from the node at the other end of the link, in bytes per second.
    Rate(u64),
    /// The result of a link speed test, which times a small transfer.
    Probe {
        /// Whether the link is fast enough for both ends to be in one zone.
        is_fast: bool,
    },
}

/// Whether a download lease is exclusive in the whole site or in one zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseScope {
    /// One lease for all nodes of the site.
    Site,
    /// One lease for the nodes of one zone.
    Zone,
}

/// The maximum number of addresses advertised for one node.
pub const ADVERTISED_ADDRESSES_MAX: usize = 4;
/// The maximum length of a node's display name, in bytes.
pub const NODE_NAME_BYTES_MAX: usize = 64;
/// The maximum number of entries that this node accepts in one message with a peer's member list.
pub const MEMBERS_PER_RECEIVED_MESSAGE_MAX: usize = 400;
/// The maximum number of members sent in one message, chosen to always fit [`crate::wire::BODY_MAX`]. Longer lists are
/// split.
pub const MEMBERS_PER_SENT_MESSAGE_MAX: usize = 256;
/// The maximum number of status summaries in one datagram.
pub const NODE_STATUSES_PER_DATAGRAM_MAX: usize = 20;
/// The maximum number of changes to a node's inventory of cached keys that one `InventoryDelta` message carries.
pub const INVENTORY_CHANGES_PER_MESSAGE_MAX: usize = 4096;
/// A node's list of cached keys is sent to peers in pages, with a 16-bit fingerprint for each key. This is the maximum
/// total size of the fingerprints in one page, in bytes.
pub const PAGE_FINGERPRINT_BYTES_MAX: usize = 56 * 1024;
/// The maximum number of download leases that one message renews.
pub const LEASES_PER_RENEWAL_MAX: usize = 256;
/// The maximum number of objects whose client request counts are reported in one message ([`Message::RequestCounts`]).
pub const REQUEST_COUNTS_PER_MESSAGE_MAX: usize = 256;
/// The maximum number of objects, and also of package names, in a node's report of what its clients request most.
pub const POPULARITY_REPORT_ENTRIES_MAX: usize = 16;
/// The maximum length of a package name, in bytes. Longer names are truncated.
pub const PACKAGE_NAME_BYTES_MAX: usize = 64;
/// The maximum number of keys in one purge.
pub const KEYS_PER_PURGE_MAX: usize = 8;
/// The maximum length of the URL prefix in a purge, in bytes.
pub const PURGE_PREFIX_BYTES_MAX: usize = 2048;
/// The maximum size of a membership packet, in bytes.
pub const SWIM_PAYLOAD_BYTES_MAX: usize = 1068;

/// A control message from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Message {
    /// The first message on a connection.
    Hello(Hello),
    /// A packet of the membership protocol.
    Swim(BoundedBytes<SWIM_PAYLOAD_BYTES_MAX>),
    /// The sender's member list, or a part of it.
    Members(VecWithAppendedFields<MemberListEntry, MEMBERS_PER_RECEIVED_MESSAGE_MAX>),
    /// Summaries of the load, free space and cache contents of the sender or of other nodes.
    StatusSummaries(VecWithAppendedFields<NodeStatusSummary, NODE_STATUSES_PER_DATAGRAM_MAX>),
    /// Requests the changes to the receiver's inventory of cached keys. The values are the ID (epoch) of the receiver's
    /// change log and the sequence number of the last change that the sender already has.
    InventoryRequest(Incarnation, u64),
    /// The changes to the sender's inventory of cached keys, in response to `InventoryRequest`.
    InventoryDelta(InventoryDelta),
    /// Requests one part (page) of the receiver's list of cached keys. The values are the size of the hash table in
    /// which the sender stores that list, and the index of the page.
    PageRequest(InventoryTableSize, u16),
    /// One page of the sender's inventory of cached keys, in response to `PageRequest`.
    Page(InventoryPage),
    /// Requests the checksum of each page of the receiver's inventory of cached keys. The value is the base-2 logarithm
    /// of the number of pages.
    AuditRequest(u8),
    /// The page checksums of the sender's inventory of cached keys, in response to `AuditRequest`.
    Audit(InventoryChecksums),
    /// Requests a download lease from the node that coordinates the key. The optional node is a peer from which the
    /// sender has just failed to read the object.
    LeaseRequest(Key, Option<NodeId>),
    /// The response to `LeaseRequest`: either the download lease is granted, or the requester must read from a peer.
    LeaseResponse(Key, LeaseDecision),
    /// Renews the sender's download leases. A node that has just become a key's coordinator also learns of the running
    /// download from this message.
    LeaseRenewal(BoundedVec<Key, LEASES_PER_RENEWAL_MAX>),
    /// Reports that the sender's download has ended, and whether the object is now in its cache.
    DownloadEnded(Key, bool),
    /// Asks the key's coordinator whether the key was revalidated within the given number of milliseconds.
    FreshnessQuery(Key, u32),
    /// The response to `FreshnessQuery`: a recent revalidation result, or an instruction to revalidate or to wait.
    Freshness(Key, FreshnessResponse),
    /// Reports a revalidation: upstream's version (`None` on failure), and the milliseconds since the request was sent.
    Revalidated(Key, Option<ObjectVersion>, u32),
    /// How often the sender's clients have requested each object since the sender's last report. The message covers
    /// only the keys for which the receiver decides on replication.
    RequestCounts(BoundedVec<ObjectRequestCount, REQUEST_COUNTS_PER_MESSAGE_MAX>),
    /// Asks the receiver to copy an object from the given node.
    Copy(Key, NodeId),
    /// The response to `Copy`: whether the sender now has the object.
    Copied(Key, bool),
    /// The most requested objects and packages on the sender.
    PopularityReport(PopularityReport),
    /// Announces that the sender is leaving the site.
    Goodbye(Incarnation),
    /// Asks the receiver to purge objects.
    Purge(Purge),
    /// The response to `Purge`: the ID of the purge and the number of removed objects.
    Purged(u64, u64),
    /// Whether the sender is downloading from upstream under the site's bandwidth limit. Peers assume false until they
    /// receive this message.
    UsesUplink(bool),
    /// Reports that an upstream has rate-limited the sender for the given number of seconds. The backoff applies to the
    /// whole site, and all nodes derive the same key for the upstream.
    BackOff(Key, u32),
    /// The name of the sender's zone, and the rates at which the sender can download and serve clients.
    Zone(ZoneReport),
    /// Shares a measurement of the link to the given node with another node of the sender's zone that uses the same
    /// link.
    Measured(NodeId, LinkMeasurement),
    /// Like `LeaseRequest`, but requests the download lease for the sender's zone instead of the whole site.
    ZoneLeaseRequest(Key, Option<NodeId>),
    /// The response to `ZoneLeaseRequest`: either the requester gets the object on behalf of its zone, or it must read
    /// from a peer.
    ZoneLeaseResponse(Key, LeaseDecision),
    /// Like `LeaseRenewal`, but renews download leases for the sender's zone instead of the whole site.
    ZoneLeaseRenewal(BoundedVec<Key, LEASES_PER_RENEWAL_MAX>),
    /// Like `DownloadEnded`, but for a download that was leased for the sender's zone instead of the whole site.
    ZoneDownloadEnded(Key, bool),
    /// Requests the download lease for a URL, in addition to the lease that the sender is requesting for the same
    /// content by its digest. The first key is that of the digest, and the second key is that of the URL.
    UrlLeaseRequest(LeaseScope, Key, Key),
    /// The response to `UrlLeaseRequest`: the key of the digest, and the node that is downloading the URL, if any.
    UrlLeaseResponse(Key, Option<NodeId>),
    /// The state of the sender's downloads, for the node that arranges the relay chains (the tracker).
    ChainReport(ChainReport),
    /// The tracker's instructions for the receiver's downloads.
    ChainPlan(ChainPlan),
    /// Measures the round-trip time under load. The value is true in the response.
    SurveyPing(bool),
}

/// How a message is sent to a peer: as a datagram or on the control stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MessageTransport {
    /// A QUIC datagram, which can be lost.
    Datagram,
    /// The control stream, which is reliable and ordered.
    Stream,
}

macro_rules! kinds {
    ($($name:ident($($field:ident),+) = $number:literal, $lane:ident, $bound:expr;)*) => {
        impl Message {
            /// Encodes this message as a frame.
            pub fn encode(&self) -> Vec<u8> {
                match self {
                    $(Self::$name($($field),+) => encode_frame($number, &encode_body(&($($field,)+))),)*
                }
            }

            /// Decodes the first message in `bytes`, and returns it with the remaining bytes. The message is `None` if
            /// this version does not know its kind.
            ///
            /// # Errors
            ///
            /// Fails if the bytes are not a valid frame, or if the body is too long or invalid for its kind.
            pub fn decode(bytes: &[u8]) -> Result<(Option<Self>, &[u8]), WireError> {
                let (kind, body, rest) = split_frame(bytes)?;
                let message = match kind {
                    $($number => {
                        let limit = Self::body_size_limit($number);
                        if body.len() > limit { return Err(WireError::TooLong(limit as u64)) }
                        let ($($field,)+) = decode_body(body)?;
                        Some(Self::$name($($field),+))
                    })*
                    _ => None,
                };
                Ok((message, rest))
            }

            /// Returns the maximum body size accepted for `kind`, in bytes.
            const fn body_size_limit(kind: u8) -> usize {
                match kind {
                    $($number => $bound,)*
                    _ => BODY_MAX,
                }
            }

            /// Returns whether this kind of message is sent as a QUIC datagram or on the reliable control stream.
            pub const fn transport(&self) -> MessageTransport {
                match self {
                    $(Self::$name(..) => MessageTransport::$lane,)*
                }
            }

            /// Returns the number that identifies this kind of message on the wire.
            pub const fn kind(&self) -> u8 {
                match self {
                    $(Self::$name(..) => $number,)*
                }
            }
        }

        #[cfg(test)]
        const SIZE_LIMITS_BY_KIND: &[(u8, usize)] = &[$(($number, $bound)),*];
    };
}

// Each line gives a message's kind number, its transport and its maximum body size in bytes. The size limits leave
// space for fields that later versions append.
kinds! {
    Hello(hello) = 1, Stream, 1024;
    Swim(packet) = 2, Datagram, 1090;
    Members(members) = 3, Stream, 64 * 1024;
    StatusSummaries(statuses) = 4, Datagram, 1090;
    InventoryRequest(epoch, after) = 5, Stream, 64;
    InventoryDelta(delta) = 6, Stream, 64 * 1024;
    PageRequest(table_size, index) = 7, Stream, 64;
    Page(page) = 8, Stream, 64 * 1024;
    AuditRequest(page_bits) = 9, Stream, 64;
    Audit(checksums) = 10, Stream, 4096;
    LeaseRequest(key, broken) = 11, Stream, 128;
    LeaseResponse(key, decision) = 12, Stream, 128;
    LeaseRenewal(keys) = 13, Stream, 8192;
    DownloadEnded(key, stored) = 14, Stream, 128;
    FreshnessQuery(key, age) = 15, Stream, 128;
    Freshness(key, freshness) = 16, Stream, 128;
    Revalidated(key, version, age) = 17, Stream, 128;
    RequestCounts(request_counts) = 18, Stream, 8192;
    Copy(key, from) = 19, Stream, 128;
    Copied(key, done) = 20, Stream, 128;
    PopularityReport(report) = 21, Stream, 4096;
    Goodbye(incarnation) = 22, Stream, 64;
    Purge(purge) = 23, Stream, 4096;
    Purged(id, objects) = 24, Stream, 64;
    UsesUplink(is_used) = 25, Stream, 64;
    BackOff(upstream, seconds) = 26, Stream, 64;
    Zone(report) = 27, Stream, 1024;
    Measured(node, measurement) = 28, Stream, 128;
    ZoneLeaseRequest(key, broken) = 29, Stream, 128;
    ZoneLeaseResponse(key, decision) = 30, Stream, 128;
    ZoneLeaseRenewal(keys) = 31, Stream, 8192;
    ZoneDownloadEnded(key, stored) = 32, Stream, 128;
    UrlLeaseRequest(scope, key, alias) = 33, Stream, 128;
    UrlLeaseResponse(key, downloader) = 34, Stream, 128;
    ChainReport(report) = 35, Stream, 16 * 1024;
    ChainPlan(plan) = 36, Stream, 8192;
    SurveyPing(is_response) = 37, Datagram, 64;
}

impl Message {
    /// Parses a frame header like [`wire::parse_header`], and also checks the length against the limit for its kind, so
    /// that the caller never allocates more than that limit.
    ///
    /// # Errors
    ///
    /// Fails if the header is invalid or the body is too long for its kind. The caller must then close the stream.
    pub fn parse_frame_header(bytes: &[u8]) -> Result<Option<FrameHeader>, WireError> {
        let header = wire::parse_header(bytes)?;
        match header {
            Some(FrameHeader { kind, body, .. }) if body > Self::body_size_limit(kind) => {
                Err(WireError::TooLong(Self::body_size_limit(kind) as u64))
            }
            _ => Ok(header),
        }
    }
}

fn encode_body<T: Serialize>(fields: &T) -> Vec<u8> {
    // Encoding fails only for sequences of unknown length, and no message contains one.
    let bytes = postcard::to_vec(fields);
    debug_assert!(bytes.is_ok(), "a message that can't be encoded");
    bytes.unwrap_or_default()
}

fn decode_body<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, WireError> {
    // Ignore trailing bytes, which are fields appended by a later version.
    postcard::take_from_bytes(body).map(|(fields, _)| fields).map_err(|_| WireError::BadBody)
}

impl Extended for NodeStatusSummary {
    type More = u64;

    fn extension(&self) -> u64 {
        self.bytes
    }

    fn set_extension(&mut self, bytes: u64) {
        self.bytes = bytes;
    }
}

/// The fields that later protocol versions have added to a member list entry ([`MemberListEntry`]): the size of the
/// member's cache in bytes, its display name and its client port.
type MemberExtension = (u64, BoundedBytes<NODE_NAME_BYTES_MAX>, u16);

impl Extended for MemberListEntry {
    type More = MemberExtension;

    fn extension(&self) -> MemberExtension {
        (self.head.map_or(0, |head| head.bytes), self.name.clone(), self.client_port)
    }

    fn set_extension(&mut self, (bytes, name, client_port): MemberExtension) {
        if let Some(head) = &mut self.head {
            head.bytes = bytes;
        }
        self.name = name;
        self.client_port = client_port;
    }
}

impl LeaseScope {
    pub(crate) const fn lease_request_message(self, key: Key, broken: Option<NodeId>) -> Message {
        match self {
            Self::Site => Message::LeaseRequest(key, broken),
            Self::Zone => Message::ZoneLeaseRequest(key, broken),
        }
    }

    pub(crate) const fn lease_response_message(self, key: Key, decision: LeaseDecision) -> Message {
        match self {
            Self::Site => Message::LeaseResponse(key, decision),
            Self::Zone => Message::ZoneLeaseResponse(key, decision),
        }
    }

    pub(crate) const fn lease_renewal_message(self, keys: BoundedVec<Key, LEASES_PER_RENEWAL_MAX>) -> Message {
        match self {
            Self::Site => Message::LeaseRenewal(keys),
            Self::Zone => Message::ZoneLeaseRenewal(keys),
        }
    }

    pub(crate) const fn download_ended_message(self, key: Key, stored: bool) -> Message {
        match self {
            Self::Site => Message::DownloadEnded(key, stored),
            Self::Zone => Message::ZoneDownloadEnded(key, stored),
        }
    }
}

impl From<InventoryTableSize> for TableDimensions {
    fn from(table_size: InventoryTableSize) -> Self {
        Self { page_bits: table_size.page_bits, buckets: table_size.buckets }
    }
}

impl From<TableDimensions> for InventoryTableSize {
    fn from(dimensions: TableDimensions) -> Self {
        Self { page_bits: dimensions.page_bits, buckets: dimensions.buckets }
    }
}

impl InventoryChange {
    pub(crate) const fn new(short_hash: u64, added: bool) -> Self {
        Self { short: short_hash.to_le_bytes(), added }
    }

    pub(crate) const fn hash(self) -> u64 {
        u64::from_le_bytes(self.short)
    }
}

#[cfg(test)]
mod tests;
