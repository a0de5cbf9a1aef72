//! Tests that the encoding of every message stays stable and that invalid input is rejected.

use alloc::format;
use alloc::string::String;
use alloc::vec;

use proptest::prelude::*;

use super::*;
use crate::chains::{Assignment, ChainEvent, DownloadProgress, LeaderSource};
use crate::wire::{BODY_MAX, DATAGRAM_BYTES_MAX};

const EXAMPLE_NODE: NodeId = NodeId(*b"node of examples");
const OTHER_NODE: NodeId = NodeId(*b"another example!");
const KEY: Key = Key(*b"key for examples");
const EXAMPLE_STATUS: NodeStatusSummary = NodeStatusSummary {
    node: EXAMPLE_NODE,
    epoch: Incarnation(300),
    beat: 2,
    sequence: 5,
    count: 4,
    load: 6,
    free_space: 7,
    draining: true,
    bytes: 500,
};

fn example_addresses() -> BoundedVec<SocketAddr, ADVERTISED_ADDRESSES_MAX> {
    BoundedVec::truncated(["192.0.2.1:3142", "[2001:db8::1]:3142"].map(|address| address.parse().unwrap()))
}

/// Returns one message of each kind, ordered by kind number.
fn example_messages() -> Vec<Message> {
    let member = MemberListEntry {
        node: EXAMPLE_NODE,
        incarnation: Incarnation(9),
        refutations: 1,
        state: MemberState::Suspect,
        addresses: example_addresses(),
        head: Some(EXAMPLE_STATUS),
        name: BoundedBytes::truncated(b"lab1"),
        client_port: 3142,
    };
    let page = InventoryPage {
        epoch: Incarnation(300),
        sequence: 5,
        shape: InventoryTableSize { page_bits: 1, buckets: 2 },
        index: 1,
        counts: BoundedBytes::truncated(&[1, 0]),
        remainders: BoundedBytes::truncated(&[8, 9]),
        sum: 3,
    };
    vec![
        Message::Hello(Hello {
            version: 1,
            oldest: 1,
            incarnation: Incarnation(9),
            addresses: example_addresses(),
            yours: Incarnation(8),
            members: 77,
            name: BoundedBytes::truncated(b"lab1"),
            client_port: 3142,
            is_workstation: true,
        }),
        Message::Swim(BoundedBytes::truncated(b"swim")),
        Message::Members(VecWithAppendedFields::truncated([member])),
        Message::StatusSummaries(VecWithAppendedFields::truncated([EXAMPLE_STATUS])),
        Message::InventoryRequest(Incarnation(300), 5),
        Message::InventoryDelta(InventoryDelta {
            epoch: Incarnation(300),
            after: 4,
            changes: BoundedVec::truncated([InventoryChange::new(258, true)]),
            last: 5,
        }),
        Message::PageRequest(InventoryTableSize { page_bits: 1, buckets: 2 }, 1),
        Message::Page(page),
        Message::AuditRequest(1),
        Message::Audit(InventoryChecksums {
            epoch: Incarnation(300),
            sequence: 5,
            sums: BoundedVec::truncated([1, 128]),
        }),
        Message::LeaseRequest(KEY, Some(EXAMPLE_NODE)),
        Message::LeaseResponse(KEY, LeaseDecision::Follow(OTHER_NODE)),
        Message::LeaseRenewal(BoundedVec::truncated([KEY])),
        Message::DownloadEnded(KEY, true),
        Message::FreshnessQuery(KEY, 1000),
        Message::Freshness(
            KEY,
            FreshnessResponse::Known { version: ObjectVersion([3; 16]), age: 20, by: EXAMPLE_NODE },
        ),
        Message::Revalidated(KEY, Some(ObjectVersion([3; 16])), 30),
        Message::RequestCounts(BoundedVec::truncated([ObjectRequestCount { key: KEY, amount: 256 }])),
        Message::Copy(KEY, EXAMPLE_NODE),
        Message::Copied(KEY, false),
        Message::PopularityReport(PopularityReport {
            objects: BoundedVec::truncated([ObjectRequestCount { key: KEY, amount: 512 }]),
            names: BoundedVec::truncated([PackageRequestCount { name: BoundedBytes::truncated(b"vlc"), amount: 256 }]),
        }),
        Message::Goodbye(Incarnation(9)),
        Message::Purge(Purge {
            id: 300,
            age: 5,
            cause: PurgeCause::Purged,
            response: true,
            target: PurgeTarget::Keys(BoundedVec::truncated([KEY])),
        }),
        Message::Purged(300, 2),
        Message::UsesUplink(true),
        Message::BackOff(KEY, 300),
        Message::Zone(ZoneReport {
            zone: "annex".into(),
            is_configured: true,
            has_parent: false,
            weight: 300,
            interface_speed: Some(1000),
            upstream_rate: None,
            version: "1.2".into(),
            reach: Some(ZoneReach { zones: 2, farthest_micros: 300 }),
            supports_chains: true,
            is_wireless: true,
            is_link_busy: true,
        }),
        Message::Measured(EXAMPLE_NODE, LinkMeasurement::Rate(300)),
        Message::ZoneLeaseRequest(KEY, Some(EXAMPLE_NODE)),
        Message::ZoneLeaseResponse(KEY, LeaseDecision::Granted),
        Message::ZoneLeaseRenewal(BoundedVec::truncated([KEY])),
        Message::ZoneDownloadEnded(KEY, true),
        Message::UrlLeaseRequest(LeaseScope::Zone, KEY, KEY),
        Message::UrlLeaseResponse(KEY, Some(EXAMPLE_NODE)),
        Message::ChainReport(ChainReport {
            events: BoundedVec::truncated([(
                DownloadProgress { key: KEY, size: 300, received: 5, source: None },
                ChainEvent::SourceFailed(EXAMPLE_NODE),
            )]),
            rate: Some(7),
            round_trips: BoundedVec::truncated([(OTHER_NODE, 9)]),
            mirror: Some(KEY),
        }),
        Message::ChainPlan(ChainPlan {
            assignments: BoundedVec::truncated([(KEY, Assignment::Follow(OTHER_NODE))]),
            invitation: Some((KEY, LeaderSource::Upstream)),
            is_alone: false,
            may_compare: true,
            starts_survey: false,
        }),
        Message::SurveyPing(true),
    ]
}

/// Formats bytes as hexadecimal, with placeholders for the example IDs, key and version.
fn to_hex(bytes: &[u8]) -> String {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    [(EXAMPLE_NODE.0, "<node>"), (OTHER_NODE.0, "<other>"), (KEY.0, "<key>"), ([3; 16], "<version>")].iter().fold(
        hex,
        |text, (name, placeholder)| {
            let name: String = name.iter().map(|byte| format!("{byte:02x}")).collect();
            text.replace(&name, placeholder)
        },
    )
}

#[test]
fn encoding_of_every_kind_matches_the_golden_file() {
    let golden = include_str!("golden.txt");
    let current: String = example_messages().iter().map(|message| format!("{}\n", to_hex(&message.encode()))).collect();
    assert_eq!(current, golden, "the wire format has changed, which breaks other versions");
}

#[test]
fn every_kind_has_an_example_that_round_trips() {
    let examples = example_messages();
    let kinds: Vec<u8> = SIZE_LIMITS_BY_KIND.iter().map(|(kind, _)| *kind).collect();
    assert_eq!(examples.iter().map(Message::kind).collect::<Vec<_>>(), kinds);
    for message in examples {
        let bytes = message.encode();
        assert_eq!(Message::decode(&bytes), Ok((Some(message), &[][..])));
    }
}

#[test]
fn unknown_kinds_and_appended_fields_are_skipped() {
    let mut bytes = encode_frame(200, b"from the future");
    assert_eq!(split_frame(&bytes).unwrap().1.len(), 15);
    let pull = Message::InventoryRequest(Incarnation(1), 2).encode();
    let mut longer = split_frame(&pull).unwrap().1.to_vec();
    longer.extend_from_slice(b"appended");
    bytes.extend(encode_frame(5, &longer));
    let (unknown, rest) = Message::decode(&bytes).unwrap();
    assert_eq!(unknown, None);
    assert_eq!(Message::decode(rest), Ok((Some(Message::InventoryRequest(Incarnation(1), 2)), &[][..])));
}

#[test]
fn longest_message_of_each_kind_fits_its_limit() {
    let v6: SocketAddr = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535".parse().unwrap();
    let head = NodeStatusSummary {
        node: EXAMPLE_NODE,
        epoch: Incarnation::MAX,
        beat: u32::MAX,
        sequence: u64::MAX,
        count: u64::MAX,
        load: 255,
        free_space: 255,
        draining: true,
        bytes: u64::MAX,
    };
    let member = MemberListEntry {
        node: EXAMPLE_NODE,
        incarnation: Incarnation::MAX,
        refutations: u16::MAX,
        state: MemberState::Down,
        addresses: BoundedVec::truncated([v6; 4]),
        head: Some(head),
        name: BoundedBytes::truncated(&[b'n'; NODE_NAME_BYTES_MAX]),
        client_port: u16::MAX,
    };
    let page = InventoryPage {
        epoch: Incarnation::MAX,
        sequence: u64::MAX,
        shape: InventoryTableSize { page_bits: 8, buckets: 4096 },
        index: 255,
        counts: BoundedBytes::truncated(&[255; 4096]),
        remainders: BoundedBytes::truncated(&[255; PAGE_FINGERPRINT_BYTES_MAX]),
        sum: u64::MAX,
    };
    let request_count = ObjectRequestCount { key: KEY, amount: u32::MAX };
    let longest = vec![
        Message::Hello(Hello {
            version: 1,
            oldest: 1,
            incarnation: Incarnation::MAX,
            addresses: BoundedVec::truncated([v6; 4]),
            yours: Incarnation::MAX,
            members: u64::MAX,
            name: BoundedBytes::truncated(&[b'n'; NODE_NAME_BYTES_MAX]),
            client_port: u16::MAX,
            is_workstation: true,
        }),
        Message::Swim(BoundedBytes::truncated(&[255; SWIM_PAYLOAD_BYTES_MAX])),
        Message::Members(VecWithAppendedFields::truncated(vec![member; MEMBERS_PER_SENT_MESSAGE_MAX])),
        // Use a realistic `epoch`, which is a wall-clock time in milliseconds. A full list of status summaries fits in
        // a datagram only with realistic field values, not with the maximum of each integer type.
        Message::StatusSummaries(VecWithAppendedFields::truncated(vec![
            NodeStatusSummary {
                epoch: Incarnation(1 << 42),
                count: 1 << 24,
                sequence: 1 << 40,
                bytes: 1 << 48,
                ..head
            };
            NODE_STATUSES_PER_DATAGRAM_MAX
        ])),
        Message::InventoryDelta(InventoryDelta {
            epoch: Incarnation::MAX,
            after: u64::MAX,
            changes: BoundedVec::truncated(vec![InventoryChange::new(1, true); INVENTORY_CHANGES_PER_MESSAGE_MAX]),
            last: u64::MAX,
        }),
        Message::Page(page),
        Message::Audit(InventoryChecksums {
            epoch: Incarnation::MAX,
            sequence: u64::MAX,
            sums: BoundedVec::truncated([u64::MAX; 256]),
        }),
        Message::LeaseRenewal(BoundedVec::truncated([KEY; LEASES_PER_RENEWAL_MAX])),
        Message::ZoneLeaseRenewal(BoundedVec::truncated([KEY; LEASES_PER_RENEWAL_MAX])),
        Message::RequestCounts(BoundedVec::truncated([request_count; REQUEST_COUNTS_PER_MESSAGE_MAX])),
        Message::PopularityReport(PopularityReport {
            objects: BoundedVec::truncated([request_count; POPULARITY_REPORT_ENTRIES_MAX]),
            names: BoundedVec::truncated(vec![
                PackageRequestCount {
                    name: BoundedBytes::truncated(&[b'n'; PACKAGE_NAME_BYTES_MAX]),
                    amount: u32::MAX
                };
                POPULARITY_REPORT_ENTRIES_MAX
            ]),
        }),
        Message::Purge(Purge {
            id: u64::MAX,
            age: u64::MAX,
            cause: PurgeCause::Purged,
            response: true,
            target: PurgeTarget::Below(BoundedBytes::truncated(&[b'u'; PURGE_PREFIX_BYTES_MAX])),
        }),
        Message::Purged(u64::MAX, u64::MAX),
        Message::UsesUplink(true),
        Message::BackOff(KEY, u32::MAX),
    ];
    for message in longest {
        let bytes = message.encode();
        assert!(
            bytes.len() <= DATAGRAM_BYTES_MAX || message.transport() == MessageTransport::Stream,
            "kind {}: {}",
            message.kind(),
            bytes.len()
        );
        assert_eq!(Message::decode(&bytes).map(|(message, _)| message.is_some()), Ok(true), "kind {}", message.kind());
    }
    assert!(SIZE_LIMITS_BY_KIND.iter().all(|(_, bound)| *bound <= BODY_MAX));
}

#[test]
fn header_with_oversized_length_is_refused() {
    for (kind, bound) in SIZE_LIMITS_BY_KIND {
        let header = |body| Message::parse_frame_header(&wire::encode_frame_header(*kind, body));
        assert!(header(*bound).unwrap().is_some_and(|header| header.body == *bound));
        if *bound < BODY_MAX {
            assert_eq!(header(bound + 1), Err(WireError::TooLong(*bound as u64)));
        }
    }
    // An unknown kind has no limit of its own, so only `BODY_MAX` applies.
    assert!(Message::parse_frame_header(&wire::encode_frame_header(200, BODY_MAX)).unwrap().is_some());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn arbitrary_bodies_do_not_panic(kind in 0u8..40, body in prop::collection::vec(any::<u8>(), 0..200)) {
        let bytes = encode_frame(kind, &body);
        if let Ok((Some(message), _)) = Message::decode(&bytes) {
            // Encoding a decoded message and decoding it again gives the same message.
            let again = message.encode();
            prop_assert_eq!(Message::decode(&again), Ok((Some(message), &[][..])));
        }
    }

    #[test]
    fn corrupted_messages_do_not_panic(example_index in 0..SIZE_LIMITS_BY_KIND.len(), at: prop::sample::Index, to: u8, cut: prop::sample::Index) {
        let mut bytes = example_messages()[example_index].encode();
        let index = at.index(bytes.len());
        bytes[index] = to;
        let _ = Message::decode(&bytes);
        let _ = Message::decode(&bytes[..cut.index(bytes.len())]);
    }

    #[test]
    fn huge_list_lengths_are_refused_before_allocation(kind in 1u8..23, declared_length in 1u64<<20..u64::MAX) {
        let mut body = postcard::to_vec(&declared_length).unwrap();
        body.extend_from_slice(&[0; 32]);
        if [2, 3, 4, 13, 18, 21].contains(&kind) {
            let bytes = encode_frame(kind, &body);
            prop_assert_eq!(Message::decode(&bytes), Err(WireError::BadBody));
        }
    }
}
