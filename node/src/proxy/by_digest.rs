//! Serves `GET /by-digest/ALGORITHM:HEX/HOST/PATH`.
//!
//! Stored content is shared by its digest alone. A running download is shared only among requests that also name the
//! same URL, because its bytes are unverified until its end, and another client's URL may deliver anything.

use std::time::Duration;

use http::HeaderMap;

use super::{ClientRequest, Proxy, ProxyResponse};
use crate::family::classify;
use crate::rules::carries_credentials;

/// How long a request waits for a download of the same digest from another URL before starting a separate download. The
/// local proxy on clients gives up on a node after five seconds of silence.
const OTHER_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(2);

impl Proxy {
    /// Handles a GET or HEAD request for `/by-digest/…`. `request.key` must be the cache URL: the claimed URL followed
    /// by the digest.
    pub async fn handle_by_digest(&self, mut request: ClientRequest) -> ProxyResponse {
        // The content is shared with the whole site, so it must be obtainable without the client's credentials.
        let public = request.headers.iter().filter(|(name, _)| !carries_credentials(name));
        request.headers = public.map(|(name, value)| (name.clone(), value.clone())).collect::<HeaderMap>();
        let downloads = &self.services().downloads;
        if !downloads.is_downloading(&request.key.key_hash())
            && let Some(other) = classify(&request.key).digest.and_then(|digest| downloads.find_by_digest(&digest))
        {
            let _ = tokio::time::timeout(OTHER_DOWNLOAD_TIMEOUT, async {
                if let Some(entry) = other.wait_until_stored().await {
                    self.services().store.link_url_and_digest(&entry).await;
                }
            })
            .await;
        }
        self.handle(request, None).await
    }
}
