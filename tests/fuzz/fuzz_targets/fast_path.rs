//! Checks that the fast path serves a request only if hyper would parse the request in the same way. Also
//! parses the target as a URL for hooks.
#![cfg_attr(fuzzing, no_main)]

use std::mem::MaybeUninit;

use http::Version;
use httparse::Status;
use imirror_content::Url;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use imirror_fuzz::{assert_hyper_ends_request_at, parse_with_hyper, piece_size};
use imirror_proxy::RequestLineRef;
use imirror_proxy::hook_target::HookTarget;
use imirror_server::fuzzing::FastPathRequest;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let mut headers = [MaybeUninit::uninit(); 16];
    let mut prefix_headers = headers;
    let Some(Status::Complete((request, len))) = FastPathRequest::parse(input, &mut headers) else { return };
    for end in [len / (piece_size(input) + 1), len - 1] {
        assert!(matches!(FastPathRequest::parse(&input[..end], &mut prefix_headers), Some(Status::Partial)));
    }

    let Some(parsed) = parse_with_hyper(input) else {
        // The fast path does not validate the target, because an invalid target matches no cached response.
        let target = input.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
        assert!(http::Uri::try_from(target).is_err(), "hyper rejects the request for another reason than its target");
        return;
    };
    assert_eq!(parsed.version, Version::HTTP_11);
    assert_eq!(RequestLineRef::from_request(&parsed.method, &parsed.uri, &parsed.headers), Some(request.line));
    assert_hyper_ends_request_at(input, len);
    check_hook_target(parsed.uri.path_and_query().map_or("", |target| target.as_str()));
});

/// The mirrors of a live or kept URL are those in its text, and each is an unambiguous target for a redirect.
fn check_hook_target(target: &str) {
    let urls = match HookTarget::parse(target) {
        Some(Ok(HookTarget::Live { url, .. } | HookTarget::Spare(url))) => vec![url],
        Some(Ok(HookTarget::Early { url, .. } | HookTarget::Expecting { url, .. })) => vec![url],
        Some(Ok(HookTarget::Kept { urls, .. })) => urls,
        Some(Err(_)) | None => return,
    };
    assert!((1..=8).contains(&urls.len()));
    for url in urls {
        assert!(target.to_ascii_lowercase().replace("%3a", ":").contains(url.host()));
        assert_eq!(Url::parse(url.as_str()), Ok(url));
    }
}
