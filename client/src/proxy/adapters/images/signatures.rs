//! Leads a container tool to an image's signatures, which it looks for under the mirror's name. Signatures never come
//! from a node, and the tool verifies them itself.

use http::StatusCode;
use imirror_common::url::Url;

use super::super::{EcosystemAdapter, ListenerRole, is_get_or_head};
use crate::proxy::deliver::forwardable_request_headers;
use crate::proxy::failure::Failure;
use crate::proxy::relay::stream_origin_response;
use crate::proxy::response::{self, Response};
use crate::proxy::{Proxy, Request};

const LOOKASIDE_PREFIX: &str = "/lookaside/";

pub(in crate::proxy::adapters) const LOOKASIDE_ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| is_get_or_head(request) && request.uri().path().starts_with(LOOKASIDE_PREFIX),
    handle: |_, request| {
        Box::pin(std::future::ready(match lookaside_url(request.uri().path()) {
            Some(url) => Failure::declined("signatures are not cached").into_redirect(&url),
            None => response::empty(StatusCode::BAD_REQUEST),
        }))
    },
};

/// Converts `/lookaside/SCHEME/BASE/-/REGISTRY/FILE` to `SCHEME://BASE/FILE`.
fn lookaside_url(path: &str) -> Option<Url> {
    let (base, name_on_mirror) = path.strip_prefix(LOOKASIDE_PREFIX)?.rsplit_once("/-/")?;
    Url::parse(&format!("{}/{}", base.replacen('/', "://", 1), name_on_mirror.split_once('/')?.1)).ok()
}

/// Returns whether the manifest at `url` has the tag of a sigstore attachment.
pub(super) fn is_attachment(url: &Url) -> bool {
    url.path().rsplit_once('/').is_some_and(|(_, tag)| tag.starts_with("sha256-") && tag.ends_with(".sig"))
}

/// Relays the request for an attachment to the registry. The tool can no longer fall back at this point, and would take
/// a 404 as proof that the image is unsigned.
pub(super) async fn relay_attachment(proxy: &Proxy, request: &Request, url: &Url) -> Response {
    match proxy.fetch_anonymously(request.method().clone(), url, forwardable_request_headers(request.headers())).await {
        // A private image has not come from this mirror, and the tool must not send its password here.
        Ok(response) if response.status == StatusCode::UNAUTHORIZED => response::empty(StatusCode::NOT_FOUND),
        Ok(response) => stream_origin_response(response),
        Err(failure) => failure.into_response(url, StatusCode::BAD_GATEWAY),
    }
}
