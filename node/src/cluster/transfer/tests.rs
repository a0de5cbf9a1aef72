//! Tests of object transfers from correct and from faulty peers.

use futures_util::FutureExt;
use imirror_protocol::transfer::Description;
use imirror_protocol::wire::BoundedBytes;
use proptest::prelude::*;
use tokio::io::{DuplexStream, duplex};

use super::*;

const PEER: NodeId = NodeId([1; 16]);
const G: usize = GROUP as usize;

fn content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 37 % 241) as u8 ^ (i >> 16) as u8).collect()
}

fn description() -> Description {
    Description { status: 200, headers: BoundedVec::of([]), class: 0, digest: None, name: BoundedBytes::default() }
}

fn finished(content: &[u8]) -> FinishedObject {
    let object = *blake3::hash(content).as_bytes();
    FinishedObject { description: description(), object, size: content.len() as u64, stored_age: 1, confirmed_age: 0 }
}

/// Returns the list of chaining values that a correct peer sends.
fn list_of(content: &[u8]) -> Vec<u8> {
    use blake3::hazmat::HasherExt;
    let value = |(index, group): (usize, &[u8])| {
        let mut hasher = blake3::Hasher::new();
        hasher.set_input_offset((index * G) as u64);
        hasher.update(group).finalize_non_root()
    };
    if content.len() <= G { Vec::new() } else { content.chunks(G).enumerate().flat_map(value).collect() }
}

fn frame(response: &ResponseFrame) -> Vec<u8> {
    response.encode().unwrap()
}

/// Returns the complete response of a correct peer.
fn valid_response(content: &[u8]) -> Vec<u8> {
    [frame(&ResponseFrame::Finished(finished(content))), list_of(content), content.to_vec()].concat()
}

fn object_request(known: KnownContent, spans: &[Range<u64>]) -> ObjectRequest {
    let spans = spans.iter().map(|span| Span { start: span.start, end: span.end }).collect();
    ObjectRequest { key: Key([2; 16]), known, want: Want::Content, spans }
}

/// Returns both ends of a stream on which the peer has already sent `bytes`.
async fn peer_that_sent(bytes: &[u8]) -> (DuplexStream, DuplexStream) {
    let (mine, mut theirs) = duplex(bytes.len() + 4096);
    theirs.write_all(bytes).await.unwrap();
    (mine, theirs)
}

/// Runs a transfer in which the peer sends `bytes`. Returns the delivered pieces with their offsets, and the final
/// result.
async fn receive(bytes: &[u8], request: &ObjectRequest) -> (Vec<(u64, Bytes)>, Result<(), TransferError>) {
    let (mine, mut theirs) = peer_that_sent(bytes).await;
    theirs.shutdown().await.unwrap();
    let mut passed_on = Vec::new();
    let mut reply = match send_request(PEER, mine, request, TransferTimeouts::default()).await {
        Ok(reply) => reply,
        Err(failure) => return (passed_on, Err(failure)),
    };
    loop {
        let next = match &mut reply {
            PeerResponse::Finished(incoming) => incoming.next().await,
            PeerResponse::Growing(following) => following.next().await,
            other => panic!("{other:?}"),
        };
        match next {
            Ok(Some(piece)) => passed_on.push(piece),
            Ok(None) => return (passed_on, Ok(())),
            Err(failure) => return (passed_on, Err(failure)),
        }
    }
}

fn is_wrong(end: &Result<(), TransferError>) -> bool {
    end.as_ref().is_err_and(|failure| failure.peer == PEER && failure.outcome() == Outcome::Wrong)
}

fn joined(pieces: &[(u64, Bytes)]) -> Vec<u8> {
    pieces.iter().flat_map(|(_, bytes)| bytes.to_vec()).collect()
}

#[tokio::test]
async fn correct_object_is_delivered_and_trailing_bytes_are_ignored() {
    for len in [0, 1, G - 1, G, G + 1, 2 * G, 3 * G + 5] {
        let content = content(len);
        let endless = [valid_response(&content), vec![0; 3 * G]].concat();
        let (pieces, end) = receive(&endless, &object_request(KnownContent::Nothing, &[])).await;
        assert_eq!((joined(&pieces) == content, end), (true, Ok(())), "{len}");
    }
}

#[tokio::test]
async fn corrupt_group_is_detected_before_delivery() {
    for len in [1, G, 2 * G, 3 * G + 5] {
        let content = content(len);
        let right = valid_response(&content);
        let begin = right.len() - len;
        for group in 0..len.div_ceil(G) {
            for at in [group * G, ((group + 1) * G).min(len) - 1] {
                let mut wrong = right.clone();
                wrong[begin + at] ^= 1;
                let (pieces, end) = receive(&wrong, &object_request(KnownContent::Nothing, &[])).await;
                assert!(is_wrong(&end), "{len}, byte {at}: {end:?}");
                assert_eq!(joined(&pieces), content[..group * G], "{len}, byte {at}");
            }
        }
    }
}

#[tokio::test]
async fn corrupt_hash_list_is_detected_before_any_content() {
    let content = content(3 * G + 5);
    let right = valid_response(&content);
    let begin = right.len() - content.len();
    for at in (begin - 4 * 32..begin).step_by(31) {
        let mut wrong = right.clone();
        wrong[at] ^= 1;
        let (pieces, end) = receive(&wrong, &object_request(KnownContent::Nothing, &[])).await;
        assert!(is_wrong(&end) && pieces.is_empty(), "byte {at}: {end:?}");
    }
}

#[tokio::test]
async fn wrong_size_never_delivers_a_corrupt_group() {
    let content = content(3 * G + 5);
    for (size, groups) in [(3 * G + 4, 3), (3 * G + 6, 3), (3 * G, 0), (4 * G + 1, 0), (0, 0), (1, 0), (G, 0)] {
        let lie = FinishedObject { size: size as u64, ..finished(&content) };
        let sent = [frame(&ResponseFrame::Finished(lie)), list_of(&content), content.clone(), vec![0; G]].concat();
        let (pieces, end) = receive(&sent, &object_request(KnownContent::Nothing, &[])).await;
        assert!(is_wrong(&end), "{size}: {end:?}");
        assert_eq!(joined(&pieces), content[..groups * G], "{size}");
    }
}

#[tokio::test]
async fn truncated_stream_delivers_only_whole_groups() {
    let content = content(2 * G + 5);
    let right = valid_response(&content);
    let begin = right.len() - content.len();
    for cut in [0, 1, 2, begin - 97, begin - 1, begin, begin + 1, begin + G, begin + G + 1, right.len() - 1] {
        let (pieces, end) = receive(&right[..cut], &object_request(KnownContent::Nothing, &[])).await;
        assert_eq!(end.unwrap_err().kind, TransferErrorKind::Broken, "{cut}");
        assert_eq!(joined(&pieces), content[..cut.saturating_sub(begin) / G * G], "{cut}");
    }
}

#[tokio::test]
async fn object_with_an_unexpected_hash_is_refused() {
    let content = content(G + 1);
    let (pieces, end) =
        receive(&valid_response(&content), &object_request(KnownContent::Object(ObjectId([9; 32])), &[])).await;
    assert!(is_wrong(&end) && pieces.is_empty());
}

#[tokio::test]
async fn transfer_resumes_at_any_group_with_a_known_hash_list() {
    let content = content(3 * G + 5);
    let (mine, _theirs) = peer_that_sent(&valid_response(&content)).await;
    let reply = send_request(PEER, mine, &object_request(KnownContent::Nothing, &[]), TransferTimeouts::default())
        .await
        .unwrap();
    let PeerResponse::Finished(first) = reply else { panic!("{reply:?}") };
    for group in 0..4 {
        let rest = [&frame(&ResponseFrame::Finished(finished(&content))), &content[group * G..]].concat();
        let from = (group * G) as u64 + 1;
        let asked = object_request(KnownContent::List(first.list().clone()), std::slice::from_ref(&(from..u64::MAX)));
        let (pieces, end) = receive(&rest, &asked).await;
        assert_eq!((joined(&pieces) == content[group * G..], end), (true, Ok(())), "{group}");
    }
}

#[tokio::test]
async fn not_here_and_busy_are_distinguished_and_unknown_kinds_skipped() {
    let later = [99, 2, 0, 0];
    for (response, busy) in [(ResponseFrame::NotHere, false), (ResponseFrame::Busy, true)] {
        let (mine, _theirs) = peer_that_sent(&[&later[..], &frame(&response)].concat()).await;
        let reply = send_request(PEER, mine, &object_request(KnownContent::Nothing, &[]), TransferTimeouts::default())
            .await
            .unwrap();
        assert_eq!((matches!(reply, PeerResponse::Busy), matches!(reply, PeerResponse::NotHere)), (busy, !busy));
    }
    let (_, end) = receive(&frame(&ResponseFrame::BrokenOff), &object_request(KnownContent::Nothing, &[])).await;
    assert!(is_wrong(&end), "{end:?}");
}

#[tokio::test(start_paused = true)]
async fn stall_at_any_point_times_out() {
    let content = content(2 * G);
    let right = valid_response(&content);
    for silent_after in [0, 1, right.len() - content.len() - 1, right.len() - G - 1, right.len() - 1] {
        let (mine, _theirs) = peer_that_sent(&right[..silent_after]).await;
        let timeout = TransferTimeouts { first_byte: Duration::from_secs(5), stall: Duration::from_secs(3) };
        let trouble = async {
            let PeerResponse::Finished(mut incoming) =
                send_request(PEER, mine, &object_request(KnownContent::Nothing, &[]), timeout).await?
            else {
                panic!("not finished")
            };
            while incoming.next().await?.is_some() {}
            Ok::<_, TransferError>(())
        };
        let waited = if silent_after < 2 { timeout.first_byte } else { timeout.stall };
        assert_eq!(trouble.await.unwrap_err().kind, TransferErrorKind::Stalled(waited), "{silent_after}");
    }
}

#[tokio::test]
async fn cancelled_read_loses_no_data() {
    let content = content(2 * G);
    let right = valid_response(&content);
    let (mine, mut theirs) = duplex(right.len());
    theirs.write_all(&right[..right.len() - G - 7]).await.unwrap();
    let reply = send_request(PEER, mine, &object_request(KnownContent::Nothing, &[]), TransferTimeouts::default())
        .await
        .unwrap();
    let PeerResponse::Finished(mut incoming) = reply else { panic!("{reply:?}") };
    assert!(incoming.next().now_or_never().is_none(), "seven bytes are missing");
    theirs.write_all(&right[right.len() - G - 7..]).await.unwrap();
    assert_eq!(incoming.next().await.unwrap().unwrap(), (0, content[..G].to_vec().into()));
    assert_eq!(incoming.next().await.unwrap().unwrap(), (GROUP, content[G..].to_vec().into()));
    assert_eq!(incoming.next().await, Ok(None));
}

fn growing(total: Option<u64>) -> Vec<u8> {
    frame(&ResponseFrame::Growing(GrowingObject { description: description(), total }))
}

#[tokio::test]
async fn a_growing_object_is_followed_to_its_end() {
    for (total, end) in [(Some(5), Some(([3; 32], 5))), (None, Some(([3; 32], 5))), (Some(5), None)] {
        let pieces = [&b"ab"[..], b"", b"cde"].map(|piece| frame(&ResponseFrame::Piece(piece.to_vec()))).concat();
        let sent = [growing(total), pieces, frame(&ResponseFrame::Complete(end))].concat();
        let (pieces, ended) = receive(&sent, &object_request(KnownContent::Nothing, &[])).await;
        assert_eq!(pieces, [(0, Bytes::from("ab")), (2, Bytes::from("cde"))]);
        assert_eq!(ended, Ok(()), "{total:?} {end:?}");
    }
}

#[tokio::test]
async fn interrupted_growing_object_keeps_the_received_bytes() {
    let piece = frame(&ResponseFrame::Piece(b"ab".to_vec()));
    for last in [frame(&ResponseFrame::BrokenOff), Vec::new(), vec![6]] {
        let sent = [growing(Some(5)), piece.clone(), last].concat();
        let (pieces, end) = receive(&sent, &object_request(KnownContent::Nothing, &[])).await;
        assert_eq!((joined(&pieces), end.unwrap_err().kind), (b"ab".to_vec(), TransferErrorKind::Broken));
    }
}

#[tokio::test]
async fn a_growing_object_that_contradicts_itself_is_refused() {
    let piece = frame(&ResponseFrame::Piece(b"abcd".to_vec()));
    let complete = |size| frame(&ResponseFrame::Complete(Some(([3; 32], size))));
    let lies = [
        (Some(3), piece.clone()),
        (Some(5), complete(4)),
        (Some(5), complete(5)),
        (None, complete(3)),
        (None, complete(5)),
        (None, frame(&ResponseFrame::Complete(None))),
        (None, frame(&ResponseFrame::Busy)),
    ];
    for (total, lie) in lies {
        let sent = [growing(total), piece.clone(), lie.clone()].concat();
        let (_, end) = receive(&sent, &object_request(KnownContent::Nothing, &[])).await;
        assert!(is_wrong(&end), "{total:?} {lie:?}: {end:?}");
    }
}

#[test]
fn a_fault_names_the_peer() {
    let fault =
        Fault::from(TransferError { peer: PEER, kind: TransferErrorKind::Wrong("bytes that are not the object's") });
    assert_eq!((fault.error_source, fault.retry), (ErrorSource::Peer, Retry::OtherSource));
    assert!(fault.to_string().contains(&format!("{PEER:?}")), "{fault}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn spans_deliver_the_groups_that_cover_them(
        groups in 0..4usize, more in 0..3usize,
        spans in prop::collection::vec((0u64..5 * GROUP, 0u64..2 * GROUP), 1..4),
    ) {
        let content = content((groups * G + more).saturating_sub(1));
        let spans: Vec<_> = spans.into_iter().map(|(start, length)| start..start + length).collect();
        let wire: Vec<_> = spans.iter().map(|span| Span { start: span.start, end: span.end }).collect();
        let wanted: Vec<_> = groups_of(&wire, content.len() as u64).into_iter().flatten().collect();
        let group = |index: &u64| {
            let start = usize::try_from(index * GROUP).unwrap();
            content[start..(start + G).min(content.len())].to_vec()
        };
        let bytes: Vec<u8> = wanted.iter().flat_map(group).collect();
        let sent = [frame(&ResponseFrame::Finished(finished(&content))), list_of(&content), bytes].concat();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (pieces, end) = runtime.block_on(receive(&sent, &object_request(KnownContent::Nothing, &spans)));
        prop_assert_eq!(end, Ok(()));
        let expected: Vec<_> = wanted.iter().map(|index| (index * GROUP, Bytes::from(group(index)))).collect();
        prop_assert_eq!(pieces, expected);
    }

    #[test]
    fn no_bytes_of_a_peer_panic(bytes: Vec<u8>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let growing = [growing(None), bytes.clone()].concat();
        for sent in [bytes, growing] {
            let asked = object_request(KnownContent::Nothing, &[]);
            let (mine, mut theirs) = duplex(4096);
            runtime.block_on(async {
                theirs.write_all(&sent).await.unwrap();
                theirs.shutdown().await.unwrap();
                if let Ok(PeerResponse::Growing(mut following)) = send_request(PEER, mine, &asked, TransferTimeouts::default()).await {
                    while matches!(following.next().await, Ok(Some(_))) {}
                }
            });
        }
    }
}
