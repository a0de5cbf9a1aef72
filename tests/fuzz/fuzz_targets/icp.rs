//! Checks the parser for ICP queries, and the classification of the URLs in them.
#![cfg_attr(fuzzing, no_main)]

use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_daemon::squid::icp::{DropReason, IcpResponse, encode_query, encode_response, parse_query};
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    check(input);
    // Most mutations invalidate the length field, so also try the datagram with its true length.
    if let ([opcode, version, _, _, rest @ ..], Ok(len)) = (input, u16::try_from(input.len())) {
        check(&[&[*opcode, *version], &len.to_be_bytes(), rest].concat());
    }
});

fn check(datagram: &[u8]) {
    let Ok(query) = parse_query(datagram) else { return };
    assert_eq!(parse_query(&encode_query(&query)), Ok(query));
    for result in IcpResponse::ALL {
        let response = encode_response(&query, result);
        assert!(response.len() < datagram.len(), "the node would amplify traffic");
        assert_eq!(parse_query(&response), Err(DropReason::Opcode), "two nodes would respond to each other forever");
    }
    if let Ok(url) = Url::parse(query.url) {
        assert_eq!(Url::parse(url.as_str()).as_ref(), Ok(&url), "the URL is not canonical");
        classify_url(&url);
    }
}
