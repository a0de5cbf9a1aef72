//! Detects packages that an outbound proxy blocks and replaces with its own web page. Clients receive that page
//! unchanged. The node reports which proxy sent it and what the proxy's administrator must allow.

use http::{HeaderMap, StatusCode};
use imirror_base::config::ParentProxy;
use imirror_base::fault::{Cause, Fault};
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url, is_html};
use imirror_content::rules::packages::has_html_content_type;

use super::connections::parent::{self, EXCEPTION_ADVICE};
use super::request::UpstreamResponse;

/// The header with which Squid marks its own error pages.
const SQUID_ERROR_HEADER: &str = "x-squid-error";

/// Returns a fault if a proxy appears to have blocked the request for the package at `url`. `is_page` means that the
/// response has status 200 but is a web page.
pub(super) fn detect_block_page(
    parent: Option<&ParentProxy>,
    url: &Url,
    response: &UpstreamResponse,
    is_page: bool,
) -> Option<Fault> {
    let fault = fault_for_proxy_block_page(parent, url, response.status, &response.headers, is_page)?;
    tracing::debug!(%url, %fault, "a proxy appears to have blocked a package download");
    Some(fault)
}

/// Returns whether a successful response for a package or top-level metadata is a web page, such as a proxy's login page.
pub(super) async fn is_page_instead_of_file(response: &mut UpstreamResponse) -> Result<bool, Fault> {
    let is_labelled_as_page = response.status.is_success() && has_html_content_type(&response.headers);
    // A mirror can have pages among its other files, and can respond to a missing signature with one.
    let is_top_level =
        ["/InRelease", "/Release", "/repomd.xml", ".db"].iter().any(|it| response.url.path().ends_with(it));
    let classified = classify_url(&response.url);
    let is_for_file = is_top_level || (classified.class == ContentClass::Package && !classified.is_installer);
    Ok(is_labelled_as_page && is_for_file && is_html(&response.body.peek_first_chunk().await?))
}

/// Returns whether a response is one of Squid's own error pages.
pub(super) fn is_squid_error(headers: &HeaderMap) -> bool {
    headers.contains_key(SQUID_ERROR_HEADER)
}

/// Returns a fault if the parent proxy cannot resolve `host`, as is common for an internal name. A tunnel fails likewise.
pub(super) fn unresolved_host_fault(proxy: &ParentProxy, host: &str, headers: &HeaderMap) -> Option<Fault> {
    let is_unresolved = headers.get(SQUID_ERROR_HEADER)?.as_bytes().starts_with(b"ERR_DNS_FAIL");
    is_unresolved.then(|| parent::parent_proxy_fault(proxy, format!("it cannot resolve {host}. {EXCEPTION_ADVICE}")))
}

/// Returns whether Squid's access rules denied the request.
pub(super) fn is_squid_denial(status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::FORBIDDEN && is_squid_error(headers)
}

pub(super) fn is_refusal_page(status: StatusCode, headers: &HeaderMap) -> bool {
    matches!(status, StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS)
        && has_html_content_type(headers)
}

/// Returns a fault if the response appears to be a proxy's block page.
fn fault_for_proxy_block_page(
    parent: Option<&ParentProxy>,
    url: &Url,
    status: StatusCode,
    headers: &HeaderMap,
    is_page: bool,
) -> Option<Fault> {
    let is_denied_by_squid = is_squid_denial(status, headers);
    let host = url.host();
    let code = status.as_u16();
    let advice = || format!("ask the proxy's administrator to allow this machine to download packages from {host}");
    match parent {
        Some(proxy) if is_denied_by_squid => Some(parent::parent_proxy_fault(
            proxy,
            format!("its access rules deny the request ({code}): {}. {EXCEPTION_ADVICE}", advice()),
        )),
        Some(proxy) if is_page || is_refusal_page(status, headers) => {
            let detail = format!(
                "received a web page instead of a package ({code}). If the page comes from the proxy, {}. \
                 {EXCEPTION_ADVICE}",
                advice()
            );
            Some(parent::parent_proxy_fault(proxy, detail))
        }
        // Without a parent proxy, only an intercepting proxy can have sent a block page, and such a proxy cannot forge
        // an HTTPS response.
        None if (is_page || is_denied_by_squid) && !url.is_https() => {
            let detail = format!(
                "a web page instead of a package ({code}). If the page comes from an intercepting proxy, {}",
                advice()
            );
            Some(Fault::new(Cause::Malformed { host: host.into(), detail: detail.into() }))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::header::CONTENT_TYPE;
    use http::{HeaderName, HeaderValue};

    #[test]
    fn web_page_over_direct_https_is_not_blamed_on_a_proxy() {
        let url = Url::parse("https://example.org/a.rpm").unwrap();
        assert_eq!(fault_for_proxy_block_page(None, &url, StatusCode::OK, &HeaderMap::new(), true), None);
    }

    #[test]
    fn block_page_error_names_the_proxy() {
        let proxy = ParentProxy { host: "squid.example.org".into(), port: 3128, credentials: None, is_tls: false };
        let url = Url::parse("http://example.org/a.rpm").unwrap();
        let html = (CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        let squid_error =
            (HeaderName::from_static(SQUID_ERROR_HEADER), HeaderValue::from_static("ERR_ACCESS_DENIED 0"));
        for (parent, status, headers, is_page, expected) in [
            (
                Some(&proxy),
                403,
                vec![html.clone(), squid_error.clone()],
                false,
                Some("its access rules deny the request (403)"),
            ),
            (Some(&proxy), 403, vec![html.clone()], false, Some("comes from the proxy")),
            (Some(&proxy), 403, vec![], false, None),
            (Some(&proxy), 404, vec![html.clone()], false, None),
            (Some(&proxy), 200, vec![html.clone()], true, Some("comes from the proxy")),
            (Some(&proxy), 200, vec![html.clone()], false, None),
            (None, 200, vec![html.clone()], true, Some("an intercepting proxy")),
            (None, 403, vec![html.clone(), squid_error], false, Some("an intercepting proxy")),
            (None, 403, vec![html], false, None),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let message = fault_for_proxy_block_page(parent, &url, status, &HeaderMap::from_iter(headers), is_page);
            let message = message.map(|fault| fault.to_string());
            assert_eq!(message.is_some(), expected.is_some(), "{status} {message:?}");
            let remedy = "ask the proxy's administrator to allow this machine to download packages from example.org";
            assert!(message.is_none_or(|message| message.contains(expected.unwrap()) && message.contains(remedy)));
        }
    }
}
