//! Tests of object transfers from correct and from faulty peers.

use futures_util::FutureExt;
use imirror_protocol::transfer::ObjectDescription;
use imirror_protocol::wire::BoundedBytes;
use proptest::prelude::*;
use tokio::io::{DuplexStream, duplex};

use super::*;

const PEER_ID: NodeId = NodeId([1; 16]);
const HASH_BLOCK_LEN: usize = VERIFICATION_BLOCK_BYTES as usize;

fn example_content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 37 % 241) as u8 ^ (i >> 16) as u8).collect()
}

fn example_metadata() -> ObjectDescription {
    ObjectDescription {
        status: 200,
        headers: BoundedVec::truncated([]),
        class: 0,
        digest: None,
        name: BoundedBytes::default(),
    }
}

fn complete_object_info(content: &[u8]) -> CompleteObjectInfo {
    let object = *blake3::hash(content).as_bytes();
    CompleteObjectInfo {
        description: example_metadata(),
        object,
        size: content.len() as u64,
        stored_age: 1,
        confirmed_age: 0,
        lookup_time: 0,
    }
}

/// Returns the hashes of the content's 64 KiB blocks (BLAKE3 chaining values), as a correct peer sends them.
fn block_hashes_of(content: &[u8]) -> Vec<u8> {
    use blake3::hazmat::HasherExt;
    let value = |(index, block): (usize, &[u8])| {
        let mut hasher = blake3::Hasher::new();
        hasher.set_input_offset((index * HASH_BLOCK_LEN) as u64);
        hasher.update(block).finalize_non_root()
    };
    if content.len() <= HASH_BLOCK_LEN {
        Vec::new()
    } else {
        content.chunks(HASH_BLOCK_LEN).enumerate().flat_map(value).collect()
    }
}

fn encode_frame(response: &ResponseFrame) -> Vec<u8> {
    response.encode().unwrap()
}

/// Returns the complete response of a correct peer.
fn valid_response(content: &[u8]) -> Vec<u8> {
    [encode_frame(&ResponseFrame::Finished(complete_object_info(content))), block_hashes_of(content), content.to_vec()]
        .concat()
}

fn object_request(known: KnownContentHashes, spans: &[Range<u64>]) -> ObjectRequest {
    let spans = spans.iter().map(|span| RequestedByteRange { start: span.start, end: span.end }).collect();
    ObjectRequest { key: Key([2; 16]), known_content: known, want: RequestedPart::Content, spans, delegation: None }
}

/// Returns both ends of a stream on which the peer has already sent `bytes`.
async fn stream_with_peer_bytes(bytes: &[u8]) -> (DuplexStream, DuplexStream) {
    let (local_end, mut peer_end) = duplex(bytes.len() + 4096);
    peer_end.write_all(bytes).await.unwrap();
    (local_end, peer_end)
}

/// Runs a transfer in which the peer sends `bytes`. Returns the delivered pieces with their offsets, and the final
/// result.
async fn run_transfer(bytes: &[u8], request: &ObjectRequest) -> (Vec<(u64, Bytes)>, Result<(), TransferError>) {
    let (local_end, mut peer_end) = stream_with_peer_bytes(bytes).await;
    peer_end.shutdown().await.unwrap();
    let mut delivered = Vec::new();
    let mut peer_response = match send_object_request(PEER_ID, local_end, request, TransferTimeouts::default()).await {
        Ok(peer_response) => peer_response,
        Err(failure) => return (delivered, Err(failure)),
    };
    loop {
        let next = match &mut peer_response {
            PeerResponse::Finished(complete) => complete.next_chunk().await,
            PeerResponse::Partial(partial) => partial.next_chunk().await,
            other => panic!("{other:?}"),
        };
        match next {
            Ok(Some(piece)) => delivered.push(piece),
            Ok(None) => return (delivered, Ok(())),
            Err(failure) => return (delivered, Err(failure)),
        }
    }
}

fn is_invalid_data_error(end: &Result<(), TransferError>) -> bool {
    end.as_ref()
        .is_err_and(|failure| failure.peer == PEER_ID && failure.to_request_outcome() == PeerRequestOutcome::Wrong)
}

fn concatenate_chunks(pieces: &[(u64, Bytes)]) -> Vec<u8> {
    pieces.iter().flat_map(|(_, bytes)| bytes.to_vec()).collect()
}

#[tokio::test]
async fn correct_object_is_delivered_and_trailing_bytes_are_ignored() {
    for len in
        [0, 1, HASH_BLOCK_LEN - 1, HASH_BLOCK_LEN, HASH_BLOCK_LEN + 1, 2 * HASH_BLOCK_LEN, 3 * HASH_BLOCK_LEN + 5]
    {
        let content = example_content(len);
        let with_trailing_bytes = [valid_response(&content), vec![0; 3 * HASH_BLOCK_LEN]].concat();
        let (pieces, end) = run_transfer(&with_trailing_bytes, &object_request(KnownContentHashes::Nothing, &[])).await;
        assert_eq!((concatenate_chunks(&pieces) == content, end), (true, Ok(())), "{len}");
    }
}

#[tokio::test]
async fn corrupt_block_is_detected_before_delivery() {
    for len in [1, HASH_BLOCK_LEN, 2 * HASH_BLOCK_LEN, 3 * HASH_BLOCK_LEN + 5] {
        let content = example_content(len);
        let valid = valid_response(&content);
        let content_start = valid.len() - len;
        for block in 0..len.div_ceil(HASH_BLOCK_LEN) {
            for at in [block * HASH_BLOCK_LEN, ((block + 1) * HASH_BLOCK_LEN).min(len) - 1] {
                let mut corrupt = valid.clone();
                corrupt[content_start + at] ^= 1;
                let (pieces, end) = run_transfer(&corrupt, &object_request(KnownContentHashes::Nothing, &[])).await;
                assert!(is_invalid_data_error(&end), "{len}, byte {at}: {end:?}");
                assert_eq!(concatenate_chunks(&pieces), content[..block * HASH_BLOCK_LEN], "{len}, byte {at}");
            }
        }
    }
}

#[tokio::test]
async fn corrupt_hash_list_is_detected_before_any_content() {
    let content = example_content(3 * HASH_BLOCK_LEN + 5);
    let valid = valid_response(&content);
    let content_start = valid.len() - content.len();
    for at in (content_start - 4 * 32..content_start).step_by(31) {
        let mut corrupt = valid.clone();
        corrupt[at] ^= 1;
        let (pieces, end) = run_transfer(&corrupt, &object_request(KnownContentHashes::Nothing, &[])).await;
        assert!(is_invalid_data_error(&end) && pieces.is_empty(), "byte {at}: {end:?}");
    }
}

#[tokio::test]
async fn wrong_announced_size_never_delivers_a_corrupt_block() {
    let content = example_content(3 * HASH_BLOCK_LEN + 5);
    for (size, blocks) in [
        (3 * HASH_BLOCK_LEN + 4, 3),
        (3 * HASH_BLOCK_LEN + 6, 3),
        (3 * HASH_BLOCK_LEN, 0),
        (4 * HASH_BLOCK_LEN + 1, 0),
        (0, 0),
        (1, 0),
        (HASH_BLOCK_LEN, 0),
    ] {
        let invalid = CompleteObjectInfo { size: size as u64, ..complete_object_info(&content) };
        let sent = [
            encode_frame(&ResponseFrame::Finished(invalid)),
            block_hashes_of(&content),
            content.clone(),
            vec![0; HASH_BLOCK_LEN],
        ]
        .concat();
        let (pieces, end) = run_transfer(&sent, &object_request(KnownContentHashes::Nothing, &[])).await;
        assert!(is_invalid_data_error(&end), "{size}: {end:?}");
        assert_eq!(concatenate_chunks(&pieces), content[..blocks * HASH_BLOCK_LEN], "{size}");
    }
}

#[tokio::test]
async fn truncated_stream_delivers_only_whole_blocks() {
    let content = example_content(2 * HASH_BLOCK_LEN + 5);
    let valid = valid_response(&content);
    let content_start = valid.len() - content.len();
    for cut in [
        0,
        1,
        2,
        content_start - 97,
        content_start - 1,
        content_start,
        content_start + 1,
        content_start + HASH_BLOCK_LEN,
        content_start + HASH_BLOCK_LEN + 1,
        valid.len() - 1,
    ] {
        let (pieces, end) = run_transfer(&valid[..cut], &object_request(KnownContentHashes::Nothing, &[])).await;
        assert_eq!(end.unwrap_err().kind, TransferErrorKind::Broken, "{cut}");
        assert_eq!(
            concatenate_chunks(&pieces),
            content[..cut.saturating_sub(content_start) / HASH_BLOCK_LEN * HASH_BLOCK_LEN],
            "{cut}"
        );
    }
}

#[tokio::test]
async fn object_with_an_unexpected_hash_is_refused() {
    let content = example_content(HASH_BLOCK_LEN + 1);
    let (pieces, end) =
        run_transfer(&valid_response(&content), &object_request(KnownContentHashes::Object(ObjectId([9; 32])), &[]))
            .await;
    assert!(is_invalid_data_error(&end) && pieces.is_empty());
}

#[tokio::test]
async fn transfer_resumes_at_any_block_if_block_hashes_are_known() {
    let content = example_content(3 * HASH_BLOCK_LEN + 5);
    let (local_end, _peer_end) = stream_with_peer_bytes(&valid_response(&content)).await;
    let peer_response = send_object_request(
        PEER_ID,
        local_end,
        &object_request(KnownContentHashes::Nothing, &[]),
        TransferTimeouts::default(),
    )
    .await
    .unwrap();
    let PeerResponse::Finished(first) = peer_response else { panic!("{peer_response:?}") };
    for block in 0..4 {
        let rest = [
            &encode_frame(&ResponseFrame::Finished(complete_object_info(&content))),
            &content[block * HASH_BLOCK_LEN..],
        ]
        .concat();
        let from = (block * HASH_BLOCK_LEN) as u64 + 1;
        let request = object_request(
            KnownContentHashes::BlockHashes(first.block_hashes().clone()),
            std::slice::from_ref(&(from..u64::MAX)),
        );
        let (pieces, end) = run_transfer(&rest, &request).await;
        assert_eq!((concatenate_chunks(&pieces) == content[block * HASH_BLOCK_LEN..], end), (true, Ok(())), "{block}");
    }
}

#[tokio::test]
async fn missing_object_and_busy_peer_are_distinguished_and_unknown_frames_skipped() {
    let unknown_frame = [99, 2, 0, 0];
    for (response, busy) in [(ResponseFrame::NotHere, false), (ResponseFrame::Busy, true)] {
        let (local_end, _peer_end) =
            stream_with_peer_bytes(&[&unknown_frame[..], &encode_frame(&response)].concat()).await;
        let peer_response = send_object_request(
            PEER_ID,
            local_end,
            &object_request(KnownContentHashes::Nothing, &[]),
            TransferTimeouts::default(),
        )
        .await
        .unwrap();
        assert_eq!(
            (matches!(peer_response, PeerResponse::Busy), matches!(peer_response, PeerResponse::NotHere)),
            (busy, !busy)
        );
    }
    let (_, end) =
        run_transfer(&encode_frame(&ResponseFrame::Interrupted), &object_request(KnownContentHashes::Nothing, &[]))
            .await;
    assert!(is_invalid_data_error(&end), "{end:?}");
}

#[tokio::test(start_paused = true)]
async fn stall_at_any_point_times_out() {
    let content = example_content(2 * HASH_BLOCK_LEN);
    let valid = valid_response(&content);
    for silent_after in [0, 1, valid.len() - content.len() - 1, valid.len() - HASH_BLOCK_LEN - 1, valid.len() - 1] {
        let (local_end, _peer_end) = stream_with_peer_bytes(&valid[..silent_after]).await;
        let timeout = TransferTimeouts {
            first_byte: Duration::from_secs(5),
            stall: Duration::from_secs(3),
            ..TransferTimeouts::default()
        };
        let transfer = async {
            let PeerResponse::Finished(mut complete) = send_object_request(
                PEER_ID,
                local_end,
                &object_request(KnownContentHashes::Nothing, &[]),
                timeout.clone(),
            )
            .await?
            else {
                panic!("expected a finished object")
            };
            while complete.next_chunk().await?.is_some() {}
            Ok::<_, TransferError>(())
        };
        let waited = if silent_after < 2 { timeout.first_byte } else { timeout.stall };
        assert_eq!(transfer.await.unwrap_err().kind, TransferErrorKind::Stalled(waited), "{silent_after}");
    }
}

#[tokio::test]
async fn cancelled_read_loses_no_data() {
    let content = example_content(2 * HASH_BLOCK_LEN);
    let valid = valid_response(&content);
    let (local_end, mut peer_end) = duplex(valid.len());
    peer_end.write_all(&valid[..valid.len() - HASH_BLOCK_LEN - 7]).await.unwrap();
    let peer_response = send_object_request(
        PEER_ID,
        local_end,
        &object_request(KnownContentHashes::Nothing, &[]),
        TransferTimeouts::default(),
    )
    .await
    .unwrap();
    let PeerResponse::Finished(mut complete) = peer_response else { panic!("{peer_response:?}") };
    assert!(complete.next_chunk().now_or_never().is_none(), "seven bytes are missing");
    peer_end.write_all(&valid[valid.len() - HASH_BLOCK_LEN - 7..]).await.unwrap();
    assert_eq!(complete.next_chunk().await.unwrap().unwrap(), (0, content[..HASH_BLOCK_LEN].to_vec().into()));
    assert_eq!(
        complete.next_chunk().await.unwrap().unwrap(),
        (VERIFICATION_BLOCK_BYTES, content[HASH_BLOCK_LEN..].to_vec().into())
    );
    assert_eq!(complete.next_chunk().await, Ok(None));
}

fn response_for_partial_object(total: Option<u64>) -> Vec<u8> {
    let confirmed_age = 0;
    encode_frame(&ResponseFrame::Partial(PartialObjectInfo { description: example_metadata(), total, confirmed_age }))
}

#[tokio::test]
async fn partial_object_is_streamed_to_its_end() {
    for (total, end) in [(Some(5), Some(([3; 32], 5))), (None, Some(([3; 32], 5))), (Some(5), None)] {
        let pieces =
            [&b"ab"[..], b"", b"cde"].map(|piece| encode_frame(&ResponseFrame::Piece(piece.to_vec()))).concat();
        let sent = [response_for_partial_object(total), pieces, encode_frame(&ResponseFrame::Complete(end))].concat();
        let (pieces, ended) = run_transfer(&sent, &object_request(KnownContentHashes::Nothing, &[])).await;
        assert_eq!(pieces, [(0, Bytes::from("ab")), (2, Bytes::from("cde"))]);
        assert_eq!(ended, Ok(()), "{total:?} {end:?}");
    }
}

#[tokio::test]
async fn interrupted_partial_object_keeps_the_received_bytes() {
    let piece = encode_frame(&ResponseFrame::Piece(b"ab".to_vec()));
    for last in [encode_frame(&ResponseFrame::Interrupted), Vec::new(), vec![6]] {
        let sent = [response_for_partial_object(Some(5)), piece.clone(), last].concat();
        let (pieces, end) = run_transfer(&sent, &object_request(KnownContentHashes::Nothing, &[])).await;
        assert_eq!((concatenate_chunks(&pieces), end.unwrap_err().kind), (b"ab".to_vec(), TransferErrorKind::Broken));
    }
}

#[tokio::test]
async fn partial_object_with_a_wrong_size_or_unexpected_frame_is_rejected() {
    let piece = encode_frame(&ResponseFrame::Piece(b"abcd".to_vec()));
    let complete = |size| encode_frame(&ResponseFrame::Complete(Some(([3; 32], size))));
    let invalid_frames = [
        (Some(3), piece.clone()),
        (Some(5), complete(4)),
        (Some(5), complete(5)),
        (None, complete(3)),
        (None, complete(5)),
        (None, encode_frame(&ResponseFrame::Complete(None))),
        (None, encode_frame(&ResponseFrame::Busy)),
    ];
    for (total, invalid) in invalid_frames {
        let sent = [response_for_partial_object(total), piece.clone(), invalid.clone()].concat();
        let (_, end) = run_transfer(&sent, &object_request(KnownContentHashes::Nothing, &[])).await;
        assert!(is_invalid_data_error(&end), "{total:?} {invalid:?}: {end:?}");
    }
}

#[test]
fn transfer_error_names_the_peer() {
    let fault = Fault::from(TransferError {
        peer: PEER_ID,
        kind: TransferErrorKind::InvalidData("bytes that are not the object's"),
    });
    assert_eq!((fault.error_source, fault.retry), (ErrorSource::Peer, RetryPolicy::OtherSource));
    assert!(fault.to_string().contains(&format!("{PEER_ID:?}")), "{fault}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn range_request_delivers_the_blocks_that_cover_the_ranges(
        blocks in 0..4usize, extra_bytes in 0..3usize,
        spans in prop::collection::vec((0u64..5 * VERIFICATION_BLOCK_BYTES, 0u64..2 * VERIFICATION_BLOCK_BYTES), 1..4),
    ) {
        let content = example_content((blocks * HASH_BLOCK_LEN + extra_bytes).saturating_sub(1));
        let spans: Vec<_> = spans.into_iter().map(|(start, length)| start..start + length).collect();
        let wire: Vec<_> = spans.iter().map(|span| RequestedByteRange { start: span.start, end: span.end }).collect();
        let wanted: Vec<_> = blocks_covering_ranges(&wire, content.len() as u64).into_iter().flatten().collect();
        let block = |index: &u64| {
            let start = usize::try_from(index * VERIFICATION_BLOCK_BYTES).unwrap();
            content[start..(start + HASH_BLOCK_LEN).min(content.len())].to_vec()
        };
        let bytes: Vec<u8> = wanted.iter().flat_map(block).collect();
        let sent = [encode_frame(&ResponseFrame::Finished(complete_object_info(&content))), block_hashes_of(&content), bytes].concat();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (pieces, end) = runtime.block_on(run_transfer(&sent, &object_request(KnownContentHashes::Nothing, &spans)));
        prop_assert_eq!(end, Ok(()));
        let expected: Vec<_> = wanted.iter().map(|index| (index * VERIFICATION_BLOCK_BYTES, Bytes::from(block(index)))).collect();
        prop_assert_eq!(pieces, expected);
    }

    #[test]
    fn arbitrary_peer_input_never_panics(bytes: Vec<u8>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let partial = [response_for_partial_object(None), bytes.clone()].concat();
        for sent in [bytes, partial] {
            let request = object_request(KnownContentHashes::Nothing, &[]);
            let (local_end, mut peer_end) = duplex(4096);
            runtime.block_on(async {
                peer_end.write_all(&sent).await.unwrap();
                peer_end.shutdown().await.unwrap();
                if let Ok(PeerResponse::Partial(mut partial)) = send_object_request(PEER_ID, local_end, &request, TransferTimeouts::default()).await {
                    while matches!(partial.next_chunk().await, Ok(Some(_))) {}
                }
            });
        }
    }
}
