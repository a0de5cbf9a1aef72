//! Keeps upstream's pages out of the node's origin. A browser trusts a page under `/HOST/PATH` as much as the web UI, so
//! the page's scripts could read the API and private files.

use http::header::CONTENT_SECURITY_POLICY;
use http::{HeaderMap, HeaderValue};

use crate::Url;

/// Without `allow-downloads`, a browser would refuse to save a package.
const SANDBOX_POLICY: &str = "sandbox allow-downloads";

/// The URL that a client has requested, which determines the origin of the response in a browser.
#[derive(Debug)]
pub enum RequestedUrl {
    /// The target of a proxy request.
    ThroughProxy,
    /// `Host` and the path, if they form a URL. That is a URL of the node, unless a firewall or a proxy has sent the node
    /// a request that was meant for another server.
    Direct(Option<Url>),
}

impl RequestedUrl {
    pub fn from_host_and_path(host: &str, path_and_query: &str) -> Self {
        Self::Direct(Url::from_parts(false, host, path_and_query).ok())
    }

    /// Adds a sandbox to the headers of a response, unless the client has requested the content under its own URL.
    /// `upstream` is that URL, if it is known.
    pub fn sandbox_foreign_content(&self, upstream: Option<&Url>, headers: &mut HeaderMap) {
        let is_under_own_url = match self {
            Self::ThroughProxy => true,
            Self::Direct(requested) => requested.is_some() && requested.as_ref() == upstream,
        };
        if !is_under_own_url {
            headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SANDBOX_POLICY));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_under_its_own_url_keeps_its_policy() {
        let upstream = Url::parse("http://example.org/a?b").unwrap();
        let direct = RequestedUrl::from_host_and_path;
        for (requested, upstream, expected) in [
            (RequestedUrl::ThroughProxy, Some(&upstream), "upstream's"),
            (direct("EXAMPLE.org:80", "/a?b"), Some(&upstream), "upstream's"),
            (direct("lab1:3142", "/example.org/a?b"), Some(&upstream), SANDBOX_POLICY),
            (direct("example.org", "/example.org/a?b"), Some(&upstream), SANDBOX_POLICY),
            (direct("example.org", "/a?b"), None, SANDBOX_POLICY),
            (direct("", "/a?b"), None, SANDBOX_POLICY),
        ] {
            let mut headers = HeaderMap::from_iter([(CONTENT_SECURITY_POLICY, HeaderValue::from_static("upstream's"))]);
            requested.sandbox_foreign_content(upstream, &mut headers);
            assert_eq!(headers[CONTENT_SECURITY_POLICY], expected, "{requested:?}");
        }
    }
}
