//! Tests whether the central proxy would deliver a file that the node has yet to download. An access check does not show
//! the proxy's rules for misses, its rewriting of URLs, or its rules for the target of a redirect. The node therefore
//! sends the proxy a HEAD request on behalf of the client, called a *delivery check*.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::{LOCATION, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::redirect::{is_followed_redirect, parse_location};
use imirror_content::Url;
use imirror_content::rules::access::Route;
use imirror_upstream::{Request, Requester};

use super::head::RawMessageHeaders;
use super::login::{copied_headers, has_connection_bound_login};
use crate::client::ClientService;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum DeliveryCheckResult {
    Delivered,
    Redirected(Url),
    /// The proxy has responded with an error, or with a web page such as a filter's notice.
    NotDelivered,
}

impl DeliveryCheckResult {
    pub(super) fn from_response(url: &Url, response: &[u8]) -> Self {
        let Some((head, _)) = RawMessageHeaders::parse(response) else { return Self::NotDelivered };
        let is_html = |value: &[u8]| value.to_ascii_lowercase().starts_with(b"text/html");
        match head.status().and_then(|status| StatusCode::from_u16(status).ok()) {
            Some(StatusCode::OK) if !head.header_values("content-type").any(is_html) => Self::Delivered,
            Some(status) if is_followed_redirect(status) => {
                let target = head.header_values("location").next().and_then(|location| parse_location(url, location));
                target.map_or(Self::NotDelivered, Self::Redirected)
            }
            _ => Self::NotDelivered,
        }
    }
}

/// Asks an HTTPS server, to which the proxy has permitted a tunnel, whether it redirects `url` to a further server.
pub(super) async fn check_for_redirect(service: &ClientService, client: IpAddr, url: &Url) -> DeliveryCheckResult {
    let Ok(admitted) = service.admit_lookup(client, Route::Probe, url) else {
        return DeliveryCheckResult::NotDelivered;
    };
    // Some servers redirect only a GET request.
    let first_byte = HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0"))]);
    let request = Request::new(Method::GET, url.clone(), first_byte, Requester::for_all_clients(&admitted));
    match service.upstreams.send(request).await {
        Ok(response) if is_followed_redirect(response.status) => {
            let target = response.headers.get(LOCATION).and_then(|location| parse_location(url, location.as_bytes()));
            target.map_or(DeliveryCheckResult::NotDelivered, DeliveryCheckResult::Redirected)
        }
        Ok(response) if response.status.is_success() || response.status == StatusCode::RANGE_NOT_SATISFIABLE => {
            DeliveryCheckResult::Delivered
        }
        _ => DeliveryCheckResult::NotDelivered,
    }
}

/// Builds the delivery check for `url`, to which the client's `request` has led.
pub(super) fn build_delivery_check_request(request: &RawMessageHeaders<'_>, url: &Url) -> Bytes {
    let (_, _, version) = request.request_line();
    // The access check has completed a login such as NTLM, which must not be repeated.
    let omitted: &[&str] =
        if has_connection_bound_login(request) { &["host", "proxy-authorization"] } else { &["host"] };
    // A client would open a tunnel, and the proxy may be unable to speak TLS itself.
    let tunnel = url.is_https().then(|| url.host_and_port());
    let start =
        tunnel.as_ref().map_or_else(|| format!("HEAD {} ", url.as_str()), |server| format!("CONNECT {server} "));
    let host = format!("\r\nHost: {}\r\n", tunnel.as_deref().unwrap_or(url.authority()));
    let headers = copied_headers(request, omitted);
    [start.as_bytes(), version, host.as_bytes(), &headers, b"\r\n"].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn https_target_is_checked_with_a_tunnel() {
        let (request, _) = RawMessageHeaders::parse(b"GET http://example.org/a.deb HTTP/1.1\r\n\r\n").unwrap();
        let check = |url| build_delivery_check_request(&request, &Url::parse(url).unwrap());
        assert!(check("http://example.net/a.deb").starts_with(b"HEAD http://example.net/a.deb HTTP/1.1\r\n"));
        assert!(
            check("https://example.net/a.deb")
                .starts_with(b"CONNECT example.net:443 HTTP/1.1\r\nHost: example.net:443")
        );
    }
}
