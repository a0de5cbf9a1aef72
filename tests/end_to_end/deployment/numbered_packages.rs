//! Publishes numbered packages, and fetches them through Squid.

use imirror_tests::http::Response;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::squid::Squid;

pub(super) fn numbered_package_path(number: u32) -> String {
    format!("/pool/p{number}_1_amd64.deb")
}

pub(super) fn publish_numbered_package(origin: &Origin, number: u32) -> Vec<u8> {
    let body = pseudo_random_bytes(number.into(), 50_000);
    origin.put(&numbered_package_path(number), Page::new(body.clone()));
    body
}

pub(super) fn assert_body(response: &Response, body: &[u8]) {
    assert_eq!(response.status, 200, "{}", String::from_utf8_lossy(&response.body));
    assert!(response.complete && response.body == body);
}

/// Fetches a package and returns the route that Squid logged, such as `CARP/127.0.0.2`.
pub(super) fn fetch_through_squid(squid: &Squid, origin: &Origin, number: u32) -> String {
    let body = publish_numbered_package(origin, number);
    let url = origin.url(&numbered_package_path(number));
    assert_body(&squid.get(&url), &body);
    squid.wait_for_log_entry(&url, 1)[8].clone()
}
