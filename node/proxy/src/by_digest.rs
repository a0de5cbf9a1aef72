//! Serves `GET /by-digest/ALGORITHM:HEX/HOST/PATH`.
//!
//! A cached file is served to any request for its digest, whatever the URL. A running download is shared only among
//! requests that also name the same URL, because its bytes are unverified until its end, and another client's URL may
//! deliver anything.
//!
//! The request tells the node that the content is publicly available at `https://HOST/PATH`. The node does not need to
//! know which ecosystem the content belongs to. The local proxy's adapters for Hugging Face, conda and Go send such
//! requests. The apt transport also sends them, for unsigned repositories.
//!
//! 1. `protocol/common/src/by_digest.rs` parses the request and derives a *cache URL*, which is the URL from the
//!    request followed by the digest. The object is stored under the cache URL and under its digest. It is never stored
//!    under the plain URL from the request, because a client could claim any URL for a digest.
//! 2. `family/by_digest.rs` classifies a cache URL as a package with a known digest. The request is then handled like a
//!    request for any other package, including peers, leases and verification. Go's `h1` digest covers the files in an
//!    archive, and `protocol/common/src/hashing/go_module.rs` computes that digest while the archive streams.
//! 3. `store/src/admission.rs` keeps a very large file from evicting packages.

use http::HeaderMap;
use imirror_content::rules::may_select_content;

use super::{ClientRequest, Proxy, ProxyResponse};

impl Proxy {
    /// Handles a GET or HEAD request for `/by-digest/…`. `request.key` must be the URL under which the file is cached:
    /// the upstream URL from the request, followed by the digest.
    pub async fn handle_by_digest(&self, mut request: ClientRequest) -> ProxyResponse {
        // Remove the client's credentials and unknown headers, because the file will be cached and served to any client
        // that requests its digest.
        let public_headers = request.headers.iter().filter(|(name, _)| !may_select_content(name));
        request.headers = public_headers.map(|(name, value)| (name.clone(), value.clone())).collect::<HeaderMap>();
        self.finder.wait_for_other_download_of_digest(&request).await;
        self.handle(request, None).await
    }
}
