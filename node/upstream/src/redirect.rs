//! Reads the body of a redirect response, and remembers where apt's Release files lead. The rules for following
//! redirects are in `imirror_common`, because `imirror client` uses them too.

use http::header::{LAST_MODIFIED, LOCATION};
use http::{HeaderMap, Response};
pub use imirror_common::redirect::resolve_reference;
pub(super) use imirror_common::redirect::{REDIRECTS_MAX, is_followed_redirect, parse_location, safe_redirect_target};
use imirror_content::{KeyHash, Url};
use percent_encoding::percent_decode_str;
use quick_cache::sync::Cache;

use super::request::UpstreamResponse;

const RELEASE_REDIRECTS_MAX: usize = 1024;

/// The most recent target of each Release file that is redirected to another server. apt needs that target, because it
/// takes all indexes from the same server.
pub struct ReleaseRedirects {
    targets: Cache<KeyHash, Url>,
    /// The most recent target for each version of such a file. Mirrors preserve `Last-Modified`, which names the version.
    mirrors: Cache<(KeyHash, KeyHash), Url>,
}

impl Default for ReleaseRedirects {
    fn default() -> Self {
        Self { targets: Cache::new(RELEASE_REDIRECTS_MAX), mirrors: Cache::new(RELEASE_REDIRECTS_MAX) }
    }
}

impl ReleaseRedirects {
    /// Records the final response to a request for `url`. A target with a secret is never recorded.
    pub(super) fn record(&self, url: &Url, response: &UpstreamResponse) {
        if !url.path().ends_with("Release") {
            return;
        }
        let is_public = !imirror_common::privacy::is_private_url(response.url.as_str());
        let is_redirected =
            matches!(response.status.as_u16(), 200 | 304) && response.url.authority() != url.authority() && is_public;
        if !is_redirected {
            self.targets.remove(&url.key_hash());
            return;
        }
        self.targets.insert(url.key_hash(), response.url.clone());
        if let Some(version) = response.headers.get(LAST_MODIFIED)
            && response.url.as_str().ends_with("Release")
        {
            self.mirrors.insert((url.key_hash(), KeyHash::of(version.as_bytes())), response.url.clone());
        }
    }

    /// Returns the URL on another server to which the Release file at `url` was last redirected.
    pub fn target_of(&self, url: &Url) -> Option<Url> {
        self.targets.get(&url.key_hash())
    }

    /// Returns the URL on another server at which the Release file at `url` had the version with these `headers`.
    pub fn mirror_of_release(&self, url: &Url, headers: &HeaderMap) -> Option<Url> {
        let version = KeyHash::of(headers.get(LAST_MODIFIED)?.as_bytes());
        self.mirrors.get(&(url.key_hash(), version))
    }
}

/// Returns whether `response` redirects `url` to a file of the same name, as the redirectors in front of mirrors do.
pub(super) fn is_redirect_to_same_name<B>(url: &Url, response: &Response<B>) -> bool {
    if !is_followed_redirect(response.status()) {
        return false;
    }
    let name = |url: &Url| percent_decode_str(url.path().rsplit('/').next().unwrap_or_default()).collect::<Vec<_>>();
    let location = response.headers().get(LOCATION);
    location
        .and_then(|location| parse_location(url, location.as_bytes()))
        .is_some_and(|target| name(&target) == name(url))
}

/// Maximum size of a redirect body that is read so that the connection can be reused.
pub(super) const REDIRECT_BODY_BYTES_MAX: u64 = 16 * 1024;

/// Buffers a redirect's body so that its connection can be reused. Returns the response for possible forwarding, or
/// `None` if the body is too long, of unknown length or unreadable.
pub(super) async fn buffer_redirect_body(mut response: UpstreamResponse) -> Option<UpstreamResponse> {
    response.body.length().filter(|length| *length <= REDIRECT_BODY_BYTES_MAX)?;
    response.body.buffer_whole_body().await.ok()?;
    Some(response)
}
