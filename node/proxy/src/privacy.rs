//! Decides which requests the web UI may name. Every permitted client can read the web UI.

use http::HeaderMap;
use imirror_base::fault::Fault;
use imirror_content::rules::carries_credentials;

/// Returns whether the request has credentials. Such a request is private even if it is for repository content.
pub fn has_credentials(headers: &HeaderMap) -> bool {
    headers.keys().any(carries_credentials)
}

/// Returns how the list of recent errors names a failed private request: by its server, without the path. The whole
/// `target` is logged, so that `imirror why` can show the error to the operator.
pub fn name_failed_private_request<'a>(target: &'a str, fault: &Fault) -> &'a str {
    tracing::debug!(url = target, %fault, "the request failed");
    without_path(target)
}

/// Returns a URL or another request target up to the first slash of its path.
pub fn without_path(target: &str) -> &str {
    let host_start = target.find("://").map_or(0, |at| at + "://".len());
    target[host_start..].find('/').map_or(target, |at| &target[..=host_start + at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_private_request_is_named_by_its_server() {
        for (target, name) in [
            ("https://example.org:8443/staff/a.html", "https://example.org:8443/"),
            ("example.org:443", "example.org:443"),
            ("/staff/a.html", "/"),
        ] {
            assert_eq!(name_failed_private_request(target, &Fault::internal("failed")), name);
        }
    }
}
