//! Tests of the protocol for transferring objects between nodes: stable encoding, rejection of invalid input, and the
//! mapping of byte ranges to the 64 KiB blocks that are sent.

use alloc::format;
use alloc::string::String;
use alloc::vec;

use proptest::prelude::*;

use super::*;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn example_request() -> GetRequest {
    GetRequest {
        key: Key(*b"key for examples"),
        known_object: Some([7; 32]),
        want: RequestedPart::Content,
        needs_block_hashes: true,
        spans: BoundedVec::truncated([RequestedByteRange { start: 1, end: 300 }]),
        delegation: None,
    }
}

fn example_description() -> ObjectDescription {
    ObjectDescription {
        status: 200,
        headers: BoundedVec::truncated(HttpHeader::new(b"etag", b"\"1\"")),
        class: 1,
        digest: Some(Digest { algorithm: 2, bytes: BoundedBytes::truncated(&[9; 3]) }),
        name: BoundedBytes::truncated(b"a:b"),
    }
}

fn example_partial_info() -> PartialObjectInfo {
    PartialObjectInfo { description: example_description(), total: Some(70_000), confirmed_age: 4 }
}

fn example_responses() -> Vec<ResponseFrame> {
    let finished = CompleteObjectInfo {
        description: example_description(),
        object: [8; 32],
        size: 70_000,
        stored_age: 5,
        confirmed_age: 4,
        lookup_time: 3,
    };
    vec![
        ResponseFrame::Finished(finished),
        ResponseFrame::Partial(example_partial_info()),
        ResponseFrame::NotHere,
        ResponseFrame::Busy,
        ResponseFrame::Piece(vec![1, 2, 3]),
        ResponseFrame::Complete(Some(([8; 32], 300))),
        ResponseFrame::Interrupted,
    ]
}

#[test]
fn encoding_matches_the_golden_bytes() {
    let sevens = "07".repeat(32);
    let eights = "08".repeat(32);
    let key = hex(b"key for examples");
    let described = "c801010465746167032231220101020309090903613a62";
    assert_eq!(hex(&example_request().encode()), format!("0138{key}01{sevens}01010101ac0200"));
    let delegation = DelegatedDownload {
        description: example_description(),
        source: BoundedBytes::truncated(b"c:d"),
        size: Some(5),
        is_direct: true,
        client: RequestingClient::Address([10, 0, 0, 1].into()),
        run: 9,
    };
    let delegated = GetRequest { delegation: Some(delegation), ..example_request() };
    let client = "02000a000001";
    assert_eq!(
        hex(&delegated.encode()),
        format!("015d{key}01{sevens}01010101ac0201{described}03633a64010501{client}09")
    );
    let golden = [
        format!("023d{described}{eights}f0a204050403"),
        format!("031c{described}01f0a20404"),
        "0400".into(),
        "0500".into(),
        "0603010203".into(),
        format!("072301{eights}ac02"),
        "0800".into(),
    ];
    for (response, golden) in example_responses().iter().zip(golden) {
        assert_eq!(hex(&response.encode().unwrap()), golden, "{response:?}");
    }
}

#[test]
fn frames_round_trip_and_tolerate_later_fields_and_kinds() {
    assert_eq!(GetRequest::decode(&example_request().encode()), Ok(Some(example_request())));
    for response in example_responses() {
        let bytes = response.encode().unwrap();
        assert_eq!(ResponseFrame::decode(&bytes), Ok(Some(response.clone())));
        if !matches!(response, ResponseFrame::Piece(_)) {
            let (kind, body, _) = split_frame(&bytes).unwrap();
            let later = [body, &[1, 2, 3]].concat();
            assert_eq!(ResponseFrame::decode(&encode_frame(kind, &later)), Ok(Some(response)));
        }
    }
    assert_eq!(ResponseFrame::decode(&encode_frame(99, b"later")), Ok(None));
    assert_eq!(GetRequest::decode(&encode_frame(99, b"later")), Ok(None));
}

#[test]
fn data_frame_can_be_sent_without_copying_its_data() {
    for length in [0, 1, 127, 128, 16_383, 16_384, DATA_FRAME_BYTES_MAX] {
        let piece = vec![7; length];
        let head = data_frame_header(length);
        assert_eq!(ResponseFrame::Piece(piece.clone()).encode(), Ok([&head, &piece[..]].concat()), "{length}");
        assert!(is_data_frame(head[0]));
    }
    assert!(!is_data_frame(kind::END_OF_DATA_FRAME));
}

#[test]
fn values_over_their_limits_are_refused() {
    assert_eq!(
        GetRequest::decode(&encode_frame(GET_REQUEST_FRAME_KIND, &[0; GET_REQUEST_BYTES_MAX + 1])),
        Err(WireError::TooLong(GET_REQUEST_BYTES_MAX as u64))
    );
    assert_eq!(
        ResponseFrame::decode(&encode_frame(kind::COMPLETE_OBJECT_INFO_FRAME, &[0; METADATA_FRAME_BYTES_MAX + 1])),
        Err(WireError::TooLong(METADATA_FRAME_BYTES_MAX as u64))
    );
    assert_eq!(
        ResponseFrame::Piece(vec![0; DATA_FRAME_BYTES_MAX + 1]).encode(),
        Err(WireError::TooLong(DATA_FRAME_BYTES_MAX as u64))
    );
    assert_eq!(HttpHeader::new(&[b'a'; HEADER_NAME_MAX + 1], b""), None);
    assert_eq!(HttpHeader::new(b"a", &[b'a'; HEADER_VALUE_MAX + 1]), None);
    let long = HttpHeader::new(b"a", &[b'a'; HEADER_VALUE_MAX]).unwrap();
    let description = ObjectDescription { headers: BoundedVec::truncated(vec![long; 6]), ..example_description() };
    assert_eq!(
        ResponseFrame::Partial(PartialObjectInfo { description, ..example_partial_info() }).encode(),
        Err(WireError::TooLong(METADATA_FRAME_BYTES_MAX as u64))
    );
    for total in [OBJECT_BYTES_MAX + 1, u64::MAX] {
        let partial = PartialObjectInfo { total: Some(total), ..example_partial_info() };
        assert_eq!(
            ResponseFrame::decode(&ResponseFrame::Partial(partial).encode().unwrap()),
            Err(WireError::TooLong(OBJECT_BYTES_MAX))
        );
    }
}

#[test]
fn longest_object_request_fits_its_size_limit() {
    let spans = BoundedVec::truncated([RequestedByteRange { start: u64::MAX, end: u64::MAX }; RANGES_PER_REQUEST_MAX]);
    let get = GetRequest { spans, ..example_request() };
    assert_eq!(GetRequest::decode(&get.encode()), Ok(Some(get)));
}

fn offset_near_block_boundary() -> impl Strategy<Value = u64> {
    (0u64..5, 0u64..5).prop_map(|(blocks, more)| (blocks * VERIFICATION_BLOCK_BYTES + more).saturating_sub(2))
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes: Vec<u8>, kind in 0u8..12, body: Vec<u8>) {
        let _ = (GetRequest::decode(&bytes), ResponseFrame::decode(&bytes));
        let framed = encode_frame(kind, &body);
        let _ = (GetRequest::decode(&framed), ResponseFrame::decode(&framed));
    }

    #[test]
    fn block_is_sent_if_and_only_if_it_contains_a_requested_byte(
        spans in prop::collection::vec((offset_near_block_boundary(), offset_near_block_boundary()), 1..RANGES_PER_REQUEST_MAX),
        size in offset_near_block_boundary(),
    ) {
        let spans: Vec<_> = spans.into_iter().map(|(start, end)| RequestedByteRange { start, end }).collect();
        let blocks = blocks_covering_ranges(&spans, size);
        prop_assert!(blocks.windows(2).all(|pair| pair[0].end < pair[1].start));
        for index in 0..6 {
            let bytes = index * VERIFICATION_BLOCK_BYTES..((index + 1) * VERIFICATION_BLOCK_BYTES).min(size);
            let wanted = spans.iter().any(|span| span.start.max(bytes.start) < span.end.min(bytes.end));
            prop_assert_eq!(blocks.iter().any(|blocks| blocks.contains(&index)), wanted, "block {}", index);
        }
    }
}

#[test]
fn empty_range_list_selects_all_blocks() {
    let one = |blocks: Range<u64>| -> Vec<_> { core::iter::once(blocks).collect() };
    assert_eq!(blocks_covering_ranges(&[], 0), []);
    assert_eq!(blocks_covering_ranges(&[], 1), one(0..1));
    assert_eq!(blocks_covering_ranges(&[], 2 * VERIFICATION_BLOCK_BYTES + 1), one(0..3));
    assert_eq!(
        blocks_covering_ranges(&[RequestedByteRange { start: 0, end: u64::MAX }], VERIFICATION_BLOCK_BYTES),
        one(0..1)
    );
}
