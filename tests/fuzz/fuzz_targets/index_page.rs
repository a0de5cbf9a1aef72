//! Checks that rewriting a Python index page, in HTML or JSON, preserves the files that the page links to.
#![cfg_attr(fuzzing, no_main)]

use imirror_common::digest::Digest;
use imirror_common::index_page::{LinkDestination, LinkFragments, rewrite_links};
use imirror_common::redirect::parse_location;
use imirror_common::url::Url;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

/// A file's URL, its digest, and the digest of its metadata.
type Link = (Url, Option<Digest>, Option<Digest>);

fuzz_target!(|page: &[u8]| {
    let base = Url::parse("https://index.example.org/simple/a/").unwrap();
    let Some((rewritten, links)) = rewrite(page, &base) else { return };
    assert_eq!(rewrite(&rewritten, &base).as_ref().map(|(_, links)| links), Some(&links));
    for (url, ..) in &links {
        assert_eq!(Url::from_request_path_on_cache(&url.request_path_on_cache()).as_ref(), Some(url));
    }

    let Ok(json @ Value::Object(_)) = serde_json::from_slice(page) else { return };
    assert!(serde_json::from_slice::<Value>(&rewritten).is_ok());
    let files = json["files"].as_array().into_iter().flatten();
    let addresses = files.filter_map(|file| file["url"].as_str()?.split('#').next());
    for expected in addresses.filter_map(|address| parse_location(&base, address.as_bytes())) {
        assert!(links.iter().any(|(url, ..)| *url == expected), "the link to {expected} was not found");
    }
});

/// Makes all links absolute, and returns the new page and its links.
fn rewrite(page: &[u8], base: &Url) -> Option<(Vec<u8>, Vec<Link>)> {
    let mut links = Vec::new();
    let rewritten = rewrite_links(page, base, LinkFragments::WithDigest, |file| {
        links.push((file.url, file.digest, file.metadata_digest));
        LinkDestination::Direct
    });
    Some((rewritten.ok()?, links))
}
