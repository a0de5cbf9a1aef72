//! Decodes a sequence of frames from a peer, and passes them to the protocol's state machine, which parses the
//! membership packets and inventory pages inside them.
#![cfg_attr(fuzzing, no_main)]

use std::time::Duration;

#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use imirror_protocol::message::Message;
use imirror_protocol::transfer::{GetRequest, ResponseFrame};
use imirror_protocol::wire::parse_header;
use imirror_protocol::{Cluster, Config, ConnectionId, Incarnation, Input, Instant, Key, NodeId, Output};
use libfuzzer_sys::fuzz_target;

// The seeds contain these IDs and this key.
const OWN: NodeId = NodeId(*b"another example!");
const PEER: NodeId = NodeId(*b"node of examples");
const KEY: Key = Key(*b"key for examples");

/// The virtual time between two inputs, which lets the state machine's timers run.
const STEP: Duration = Duration::from_millis(100);

fuzz_target!(|input: &[u8]| {
    let mut now = Instant::default();
    let mut cluster = Cluster::new(Config::default(), OWN, Incarnation(8), 1, now);
    let mut handle = |input| {
        now = now + STEP;
        cluster.handle(now, input);
        while let Some(output) = cluster.poll_output() {
            if let Output::Send { frame, .. } = output {
                assert!(matches!(Message::decode(&frame), Ok((Some(_), []))), "other nodes would reject {frame:?}");
            }
        }
    };
    handle(Input::Stored(KEY));
    handle(Input::Connected {
        peer: PEER,
        connection: ConnectionId(1),
        address: None,
        dialled: false,
        is_workstation: false,
    });
    let mut rest = input;
    while let Ok(Some(header)) = parse_header(rest)
        && let Some(frame) = rest.split_off(..header.head + header.body)
    {
        assert_eq!(parse_header(&frame[..header.head - 1]), Ok(None));
        check_round_trips(frame);
        handle(Input::Received { from: PEER, bytes: frame.to_vec() });
    }
    handle(Input::Received { from: PEER, bytes: rest.to_vec() });
    // Use the values that the peer has sent.
    handle(Input::RequestLease { key: KEY, broken: None, details: Default::default() });
    cluster.plan_download_from_peers(KEY);
    cluster.status();
});

fn check_round_trips(frame: &[u8]) {
    if let Ok((Some(message), _)) = Message::decode(frame) {
        let encoded = message.encode();
        // Encoding adds the fields that an earlier version omits, so the frame can outgrow its size limit.
        if Message::parse_frame_header(&encoded).is_ok() {
            assert_eq!(Message::decode(&encoded), Ok((Some(message), &[][..])));
        }
    }
    if let Ok(Some(request)) = GetRequest::decode(frame) {
        assert_eq!(GetRequest::decode(&request.encode()), Ok(Some(request)));
    }
    if let Ok(Some(response)) = ResponseFrame::decode(frame) {
        assert_eq!(response.encode().and_then(|encoded| ResponseFrame::decode(&encoded)), Ok(Some(response)));
    }
}
