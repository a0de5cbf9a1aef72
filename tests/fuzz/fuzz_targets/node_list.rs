//! Checks the parsers for the node list, and for the query string with which clients request the list.
#![cfg_attr(fuzzing, no_main)]

use std::sync::LazyLock;

use imirror_common::node_list::{InvalidNodeList, NodeList, NodeListRequest};
use imirror_common::site_key::SigningKey;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use libfuzzer_sys::fuzz_target;

static SITE_KEY: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::from_seed(&[1; 32]).unwrap());

fuzz_target!(|input: &[u8]| {
    if let Some(request) = str::from_utf8(input).ok().and_then(NodeListRequest::parse) {
        assert!(request.nonce.bytes().all(|byte| byte.is_ascii_graphic()), "{request:?}");
    }
    if let Ok(list) = NodeList::parse(input) {
        let parsed = NodeList::parse(list.sign(&SITE_KEY, None).as_bytes());
        assert!(parsed == Ok(list) || parsed == Err(InvalidNodeList::TooLarge), "{parsed:?}");
    }
});
