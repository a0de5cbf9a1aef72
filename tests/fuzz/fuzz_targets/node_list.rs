//! Checks the parsers for the signed node list, and for the query string with which clients request the list.
#![cfg_attr(fuzzing, no_main)]

use std::sync::LazyLock;

use imirror_common::node_list::{NodeList, NodeListRequest, VerifiedNodeList};
use imirror_common::site_key::SigningKey;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use libfuzzer_sys::fuzz_target;

/// The only list in the seeds that `SITE_KEY` has signed.
const SIGNED_LIST: &[u8] = include_bytes!("../seeds/node_list/signed");

static SITE_KEY: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::from_seed(&[1; 32]).unwrap());

fuzz_target!(|input: &[u8]| {
    check_query(input);
    check_list(input);
});

fn check_query(query: &[u8]) {
    let Some(request) = str::from_utf8(query).ok().and_then(NodeListRequest::parse) else { return };
    let target = request.path_and_query();
    assert!(target.parse::<http::Uri>().is_ok(), "{target:?}");
    let parsed = NodeListRequest::parse(target.split_once('?').unwrap().1).unwrap();
    assert_eq!((parsed.nonce, parsed.key), (request.nonce, None));
}

fn check_list(body: &[u8]) {
    let key = SITE_KEY.public_key();
    let request = NodeListRequest { nonce: "n-1".into(), key: Some(key) };
    if request.verify_response(body).is_ok_and(|verified| verified.is_trusted) {
        assert_eq!(first_line(body), first_line(SIGNED_LIST), "a changed list is trusted");
    } else {
        assert_ne!(body, SIGNED_LIST, "the original list is not trusted");
    }

    let Ok(list) = serde_json::from_slice(first_line(body)) else { return };
    let list = NodeList { nonce: request.nonce.clone(), key, ..list };
    let signed = list.sign(&SITE_KEY, None);
    assert_eq!(request.verify_response(signed.as_bytes()), Ok(VerifiedNodeList { list, is_trusted: true }));
}

fn first_line(body: &[u8]) -> &[u8] {
    body.split(|byte| *byte == b'\n').next().unwrap_or_default()
}
