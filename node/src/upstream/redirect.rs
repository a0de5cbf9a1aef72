//! Reads the body of a redirect response. The rules for following redirects are in `imirror_common`, because `imirror
//! client` uses them too.

pub use imirror_common::redirect::resolve_reference;
pub(super) use imirror_common::redirect::{REDIRECTS_MAX, is_followed_redirect, parse_location, safe_redirect_target};

use super::UpstreamResponse;

/// Maximum size of a redirect body that is read so that the connection can be reused.
pub(super) const REDIRECT_BODY_BYTES_MAX: u64 = 16 * 1024;

/// Buffers a redirect's body so that its connection can be reused. Returns the response for possible forwarding, or
/// `None` if the body is too long, of unknown length or unreadable.
pub(super) async fn buffer_redirect_body(mut response: UpstreamResponse) -> Option<UpstreamResponse> {
    response.body.length().filter(|length| *length <= REDIRECT_BODY_BYTES_MAX)?;
    response.body.buffer_whole_body().await.ok()?;
    Some(response)
}
