//! Reads the body of a redirect. The rules for following redirects are shared with the client program.

pub(super) use imirror_common::redirect::{MAX_REDIRECTS, is_redirect, parse_location, safe_target};
pub use imirror_common::redirect::{resolve_reference, same_server};

use super::UpstreamResponse;

/// Maximum size of a redirect body that is read so that the connection can be reused.
const BODY_MAX: u64 = 16 * 1024;

/// Buffers a redirect's body so that its connection can be reused. Returns the response for possible forwarding, or
/// `None` if the body is too long, of unknown length or unreadable.
pub(super) async fn buffer_redirect_body(mut response: UpstreamResponse) -> Option<UpstreamResponse> {
    response.body.length().filter(|length| *length <= BODY_MAX)?;
    response.body.read_ahead().await.ok()?;
    Some(response)
}
