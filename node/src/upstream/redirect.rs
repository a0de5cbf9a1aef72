//! Reads the body of a redirect response, and remembers where apt's Release files lead. The rules for following
//! redirects are in `imirror_common`, because `imirror client` uses them too.

use http::Response;
use http::header::LOCATION;
pub use imirror_common::redirect::resolve_reference;
pub(super) use imirror_common::redirect::{REDIRECTS_MAX, is_followed_redirect, parse_location, safe_redirect_target};
use percent_encoding::percent_decode_str;
use quick_cache::sync::Cache;

use super::{Request, UpstreamClient, UpstreamResponse};
use crate::content::{KeyHash, Url};
use crate::fault::Fault;

const RELEASE_REDIRECTS_MAX: usize = 1024;

/// The most recent target of each Release file that is redirected to another server. apt needs that target, because it
/// takes all indexes from the same server.
pub(super) struct ReleaseRedirects {
    targets: Cache<KeyHash, Url>,
    /// The base URL of the mirror behind each redirected repository, by the repository's own base URL.
    mirrors: Cache<String, String>,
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
        match is_redirected {
            true => self.targets.insert(url.key_hash(), response.url.clone()),
            false => drop(self.targets.remove(&url.key_hash())),
        }
        let Some((base, path)) = url.as_str().rfind("/dists/").map(|at| url.as_str().split_at(at)) else { return };
        match response.url.as_str().strip_suffix(path).filter(|_| is_redirected) {
            Some(mirror) => self.mirrors.insert(base.into(), mirror.into()),
            None => drop(self.mirrors.remove(base)),
        }
    }

    /// Returns the base URL of the redirected repository that contains `url`, and the file's URL on its mirror.
    fn on_mirror<'u>(&self, url: &'u Url) -> Option<(&'u str, Url)> {
        let mut splits = url.as_str().rmatch_indices('/').map(|(at, _)| url.as_str().split_at(at));
        splits.find_map(|(base, path)| Some((base, Url::parse(&(self.mirrors.get(base)? + path)).ok()?)))
    }
}

impl UpstreamClient {
    /// Returns the URL on another server to which the Release file at `url` was last redirected.
    pub fn release_redirect(&self, url: &Url) -> Option<Url> {
        self.0.release_redirects.targets.get(&url.key_hash())
    }

    /// Like [`Self::fetch`], for a file that a digest verifies. If its repository's Release file was redirected to a
    /// mirror, that mirror is asked first, which saves a round trip for each file. apt does so for the indexes.
    ///
    /// # Errors
    /// The same as for [`Self::fetch`].
    pub async fn fetch_past_redirector(&self, mut request: Request) -> Result<UpstreamResponse, Fault> {
        request.settle_access();
        if let Some((base, url)) = self.0.release_redirects.on_mirror(&request.url) {
            let from_mirror = self.fetch_with_redirect_policy(Request { url, ..request.clone_without_body() }, true);
            match Box::pin(from_mirror).await {
                Ok(response) if response.status.is_success() => return Ok(response),
                _ => drop(self.0.release_redirects.mirrors.remove(base)),
            }
        }
        self.fetch_with_redirect_policy(request, true).await
    }
}

/// Returns whether `response` redirects `url` to a file of the same name, as the redirectors in front of mirrors do.
pub(super) fn is_redirect_to_same_name<B>(url: &Url, response: &Response<B>) -> bool {
    let name = |url: &Url| percent_decode_str(url.path().rsplit('/').next().unwrap_or_default()).collect::<Vec<_>>();
    let location = response.headers().get(LOCATION).filter(|_| is_followed_redirect(response.status()));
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
