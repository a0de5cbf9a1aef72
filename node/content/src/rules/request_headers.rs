//! Recognises the request headers that do not select a file's content.
//!
//! A shared download lacks the client's headers. Any other header can be a login, or select another build, and servers
//! do not state that in `Vary`. A request with such a header therefore bypasses the cache.

use http::HeaderName;

use super::carries_credentials;

const USUAL_PREFIXES: &[&str] = &[
    // HTTP itself, and browsers.
    "accept",
    "cache-",
    "if-",
    "proxy-",
    "sec-",
    // Package managers and installers.
    "flatpak-",
    "imirror-",
    "npm-",
    "pacote-",
    "x-anaconda-",
    "x-zypp-",
    // Reverse proxies and tracing.
    "x-b3-",
    "x-envoy-",
    "x-forwarded-",
];

const USUAL_NAMES: &[&str] = &[
    // HTTP itself, and browsers.
    "connection",
    "content-length",
    "content-type",
    "date",
    "dnt",
    "expect",
    "expires",
    "host",
    "http2-settings",
    "keep-alive",
    "max-forwards",
    "origin",
    "pragma",
    "priority",
    "range",
    "referer",
    "te",
    "upgrade",
    "upgrade-insecure-requests",
    "user-agent",
    // Cargo and aria2.
    "cargo-protocol",
    "want-digest",
    // Proxies and tracing.
    "baggage",
    "cdn-loop",
    "forwarded",
    "surrogate-capability",
    "traceparent",
    "tracestate",
    "via",
    "x-amzn-trace-id",
    "x-original-forwarded-for",
    "x-real-ip",
    "x-request-id",
    "x-scheme",
    "x-varnish",
];

/// Returns whether upstream may send other content for a request with this header than for the node's own request.
pub fn may_select_content(name: &HeaderName) -> bool {
    let text = name.as_str();
    let is_usual = USUAL_NAMES.contains(&text) || USUAL_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
    !is_usual || carries_credentials(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_headers_of_tools_and_proxies_are_harmless() {
        let selects = |name| may_select_content(&HeaderName::from_static(name));
        for name in
            ["cache-store", "npm-auth-type", "pacote-integrity", "x-zypp-anonymousid", "flatpak-ref", "x-real-ip"]
        {
            assert!(!selects(name), "{name}");
        }
        for name in ["x-customer", "x-rhui-id", "authorization", "cookie", "x-forwarded-access-token"] {
            assert!(selects(name), "{name}");
        }
    }
}
