//! Translates upstream's redirects for clients that request `/NAME/PATH`. The node forwards a redirect for a token or an
//! alias, and the client would resolve a path in `Location` against the node's root.

use http::header::LOCATION;
use http::{HeaderMap, HeaderValue};
use imirror_content::Url;
use imirror_content::repository::KnownRepositories;
use imirror_upstream::resolve_reference;

/// Translates `Location` in the response for the upstream URL `requested`. A target in the same repository becomes a path
/// under `/NAME`, so that the client sends its token again. Any other root-relative target becomes upstream's URL.
pub(super) fn translate_location(headers: &mut HeaderMap, requested: &Url, repos: &KnownRepositories) {
    let Some(location) = headers.get(LOCATION).and_then(|value| value.to_str().ok()) else { return };
    let Some(target) = resolve_reference(requested, location) else { return };
    let translated = match repos.path_on_node(&target, requested) {
        Some(path) => path,
        None if location.starts_with('/') => target.as_str().to_owned(),
        None => return,
    };
    if let Ok(value) = HeaderValue::from_bytes(translated.as_bytes()) {
        headers.insert(LOCATION, value);
    }
}
