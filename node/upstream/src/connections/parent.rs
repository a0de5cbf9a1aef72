//! The parent proxy, which carries all upstream traffic except to `no_proxy` hosts. Plain HTTP requests are sent in
//! absolute form, and everything else uses CONNECT (RFC 9110 section 9.3.6).

use std::io::ErrorKind;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::HeaderMap;
use imirror_base::config::ParentProxy;
use imirror_base::fault::{Cause, Fault, RetryPolicy};
use imirror_telemetry::status::Health;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum size of the headers in a response to CONNECT, in bytes.
pub(super) const PROXY_RESPONSE_HEADER_BYTES_MAX: usize = 8 * 1024;

/// The remedy for a host that the parent proxy refuses or cannot reach.
pub(crate) const EXCEPTION_ADVICE: &str = "If the host is internal, add it to `[upstream] no_proxy` on the node, with \
    `sudo imirror install --set upstream.no_proxy=HOST,HOST` and all your exceptions";

/// Formats `host:port`, with brackets around an IPv6 address.
pub(crate) fn format_host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Creates a fault that is attributed to the parent proxy.
pub(crate) fn parent_proxy_fault(parent: &ParentProxy, detail: String) -> Fault {
    Fault::new(Cause::Parent { proxy: format_host_and_port(&parent.host, parent.port).into(), detail: detail.into() })
}

/// Creates a fault for a request that the parent proxy denied or dropped. The fault is retryable, because Squid
/// also denies or drops requests when a connection limit is reached.
fn proxy_access_denied_fault(parent: &ParentProxy, detail: String) -> Fault {
    Fault { retry: RetryPolicy::SameSource, ..parent_proxy_fault(parent, detail) }
}

/// Returns the description of the parent proxy for use in messages.
pub(crate) fn describe_parent_proxy(parent: &ParentProxy) -> String {
    format!("the parent proxy {} (`[upstream] proxy`)", format_host_and_port(&parent.host, parent.port))
}

/// Replaces the address in a connection fault with `name`, a description of the proxy. The proxy's bare address would
/// mean nothing to the client that reads the message.
pub(crate) fn name_proxy_in_fault(name: &str, fault: Fault) -> Fault {
    let cause = match fault.cause {
        Cause::Refused { .. } => Cause::Refused { address: name.into() },
        Cause::NoConnection { detail, .. } => Cause::NoConnection { address: name.into(), detail },
        Cause::NameNotFound { detail, .. } => Cause::NameNotFound { host: name.into(), detail },
        other => other,
    };
    Fault { cause, ..fault }
}

/// Builds the HEAD request that probes the parent proxy. With `only-if-cached`, the proxy responds without contacting
/// any server.
pub(super) fn build_probe_request(parent: &ParentProxy, server: &str) -> String {
    let credentials = proxy_authorization_line(parent);
    format!(
        "HEAD http://{server}/ HTTP/1.1\r\nHost: {server}\r\n{credentials}\
         Cache-Control: only-if-cached\r\nConnection: close\r\n\r\n"
    )
}

/// Interprets the parent proxy's response to the probe request. Returns whether its access rules allow the request.
pub(super) fn check_probe_response(parent: &ParentProxy, head: &[u8]) -> Result<bool, Fault> {
    let reason = match parse_status_code(head) {
        Some(407) => explain_407(parent, auth_challenges(head)),
        Some(status) => return Ok(status != 403),
        None if head.is_empty() => {
            return Err(proxy_access_denied_fault(parent, "the proxy closed the connection without a response".into()));
        }
        None => "the service on that port is not an HTTP proxy".into(),
    };
    Err(parent_proxy_fault(parent, reason))
}

/// Requests a tunnel on a new connection to the parent proxy. The caller must apply a timeout. `Via` and `CDN-Loop` are
/// forwarded from `headers`, because tunnels can form loops too.
///
/// # Errors
/// Fails with `Parent` if the proxy refuses, or with `Truncated` if it closes the connection.
pub(crate) async fn open_tunnel<S>(
    parent: &ParentProxy,
    stream: &mut S,
    host: &str,
    port: u16,
    headers: &HeaderMap,
) -> Result<(), Fault>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let target = format_host_and_port(host, port);
    let credentials = proxy_authorization_line(parent);
    let loop_headers: String = ["Via", "CDN-Loop"].into_iter().map(|name| format_header_lines(headers, name)).collect();
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{loop_headers}{credentials}\r\n");
    let io_fault = |error: std::io::Error| match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            let detail = "the proxy closed the connection without a response".into();
            Fault::new(Cause::Truncated { host: describe_parent_proxy(parent).into(), detail })
        }
        _ => parent_proxy_fault(parent, format!("CONNECT {target}: {error}")),
    };
    stream.write_all(request.as_bytes()).await.map_err(io_fault)?;
    let head = read_response_headers(stream).await.map_err(io_fault)?;
    match parse_status_code(&head) {
        Some(200..=299) => Ok(()),
        Some(407) => Err(parent_proxy_fault(
            parent,
            format!("CONNECT {target}: {}", explain_407(parent, auth_challenges(&head))),
        )),
        Some(508) => Err(parent_proxy_fault(parent, format!("CONNECT {target}: proxy loop detected (508)"))),
        Some(403) => {
            let advice = "ask the proxy's administrator to allow this request from this machine";
            Err(proxy_access_denied_fault(
                parent,
                format!("CONNECT {target}: its access rules deny the request (403): {advice}. {EXCEPTION_ADVICE}"),
            ))
        }
        Some(status) => {
            Err(parent_proxy_fault(parent, format!("CONNECT {target} failed with status {status}. {EXCEPTION_ADVICE}")))
        }
        None => Err(parent_proxy_fault(parent, format!("the response to CONNECT {target} is not valid HTTP"))),
    }
}

/// Explains a 407 response by comparing the proxy's `Proxy-Authenticate` challenges with the configured credentials.
pub(crate) fn explain_407<'a>(parent: &ParentProxy, challenges: impl IntoIterator<Item = &'a [u8]>) -> String {
    let schemes = challenges.into_iter().flat_map(|challenge| challenge.split(|byte| *byte == b' ').next());
    let schemes: Vec<String> = schemes.map(|scheme| String::from_utf8_lossy(scheme).into_owned()).collect();
    let supports_basic = schemes.is_empty() || schemes.iter().any(|scheme| scheme.eq_ignore_ascii_case("basic"));
    if !supports_basic {
        return format!(
            "the proxy requires {} authentication (407), but nodes support only Basic. Configure the proxy to \
             accept this machine without authentication",
            schemes.join(" or ")
        );
    }
    match &parent.credentials {
        // This message has no example URL, because the credentials in any URL are redacted from messages.
        None => format!("{}. Add `USER:PASSWORD@` before the host in `[upstream] proxy`", Health::PROXY_LOGIN_MISSING),
        Some(_) => format!("{}. Correct them in `[upstream] proxy`", Health::PROXY_LOGIN_REJECTED),
    }
}

/// Returns the `Proxy-Authenticate` values in raw response headers.
fn auth_challenges(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    const CHALLENGE_HEADER_PREFIX: &[u8] = b"proxy-authenticate:";
    let lines = head.split(|byte| *byte == b'\n');
    lines
        .filter(|line| {
            line.get(..CHALLENGE_HEADER_PREFIX.len())
                .is_some_and(|name| name.eq_ignore_ascii_case(CHALLENGE_HEADER_PREFIX))
        })
        .map(|line| line[CHALLENGE_HEADER_PREFIX.len()..].trim_ascii())
}

/// Creates the fault for a configured proxy address that belongs to this node.
pub(crate) fn proxy_is_this_node_fault(host: &str, port: u16) -> Fault {
    let detail =
        "the address belongs to this node itself. Specify a proxy that has internet access, or remove the setting"
            .into();
    Fault::new(Cause::Parent { proxy: format_host_and_port(host, port).into(), detail })
}

/// Formats all values of a header as HTTP header lines.
fn format_header_lines(headers: &HeaderMap, name: &str) -> String {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.map(|value| format!("{name}: {value}\r\n")).collect()
}

/// Reads the response headers one byte at a time, so that no tunnel data is consumed.
async fn read_response_headers(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == PROXY_RESPONSE_HEADER_BYTES_MAX {
            return Err(std::io::Error::new(ErrorKind::InvalidData, "the proxy's response headers are not terminated"));
        }
        head.push(stream.read_u8().await?);
    }
    Ok(head)
}

pub(super) fn parse_status_code(head: &[u8]) -> Option<u16> {
    let mut response = httparse::Response::new(&mut []);
    response.parse(head.split_inclusive(|byte| *byte == b'\n').next()?).ok()?;
    response.code
}

/// Returns the `Proxy-Authorization` header line, or an empty string if no credentials are configured.
fn proxy_authorization_line(parent: &ParentProxy) -> String {
    proxy_authorization(parent).map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default()
}

/// Returns the `Proxy-Authorization` value (Basic, RFC 7617) for the parent proxy, if credentials are configured.
pub(crate) fn proxy_authorization(parent: &ParentProxy) -> Option<String> {
    parent.credentials.as_ref().map(|secret| format!("Basic {}", BASE64.encode(&secret.0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::config;

    fn parent_proxy_with_credentials(credentials: Option<&str>) -> ParentProxy {
        let credentials = credentials.map(|text| config::Secret(text.into()));
        ParentProxy { host: "proxy.example.org".into(), port: 3128, credentials, is_tls: false }
    }

    #[test]
    fn status_407_distinguishes_missing_wrong_and_unsupported_credentials() {
        let none = parent_proxy_with_credentials(None);
        let some = parent_proxy_with_credentials(Some("u:p"));
        let message_for = |parent, challenges: &str| {
            let head = format!("HTTP/1.1 407 Who\r\n{challenges}\r\n");
            check_probe_response(parent, head.as_bytes()).unwrap_err().to_string()
        };
        let basic = "proxy-authenticate: Basic realm=\"a b\"\r\n";
        let others = "Proxy-Authenticate: Negotiate\r\nProxy-Authenticate: NTLM\r\n";
        assert!(message_for(&none, basic).contains("`USER:PASSWORD@`"));
        assert!(message_for(&some, basic).contains("rejected the user"));
        assert!(message_for(&some, &[others, basic].concat()).contains("rejected the user"));
        assert!(
            message_for(&some, others).contains("Negotiate or NTLM authentication (407), but nodes support only Basic")
        );
        assert_eq!(check_probe_response(&none, b"HTTP/1.1 504 Gateway Timeout\r\n\r\n"), Ok(true));
        assert!(build_probe_request(&some, "a:1").contains("\r\nProxy-Authorization: Basic dTpw\r\n"));
    }

    async fn tunnel_with_response(response: &'static [u8]) -> (Result<(), Fault>, Vec<u8>) {
        let (mut client_end, mut proxy_end) = tokio::io::duplex(32 * 1024);
        let parent = parent_proxy_with_credentials(Some("u:p"));
        proxy_end.write_all(response).await.unwrap();
        let mut loop_headers = HeaderMap::new();
        for (name, value) in [("via", "1.1 a"), ("cdn-loop", "b"), ("cookie", "secret"), ("via", "1.1 c")] {
            loop_headers.append(name, value.parse().unwrap());
        }
        let outcome = open_tunnel(&parent, &mut client_end, "2001:db8::1", 443, &loop_headers).await;
        client_end.shutdown().await.unwrap();
        let mut request = Vec::new();
        proxy_end.read_to_end(&mut request).await.unwrap();
        (outcome, request)
    }

    #[tokio::test]
    async fn connect_request_is_well_formed_and_refusals_are_explained() {
        let (outcome, request) = tunnel_with_response(b"HTTP/1.1 200 Connection established\r\nX: y\r\n\r\n").await;
        assert_eq!(outcome, Ok(()));
        let expected = "CONNECT [2001:db8::1]:443 HTTP/1.1\r\nHost: [2001:db8::1]:443\r\nVia: 1.1 a\r\nVia: 1.1 c\r\nCDN-Loop: b\r\n\
             Proxy-Authorization: Basic dTpw\r\n\r\n";
        assert_eq!(String::from_utf8(request).unwrap(), expected);
        for (response, expected_text) in [
            (&b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n"[..], "rejected the user"),
            (b"HTTP/1.1 403 Forbidden\r\n\r\n", "rules"),
            (b"HTTP/1.1 403 Forbidden\r\n\r\n", "no_proxy"),
            (b"HTTP/1.0 503 No\r\n\r\n", "503"),
            (b"HTTP/1.1 508 Loop Detected\r\n\r\n", "proxy loop"),
            (b"HTTP/1.1 2000 OK\r\n\r\n", "not valid HTTP"),
            (b"SSH-2.0-x\r\n\r\n", "not valid HTTP"),
        ] {
            let fault = tunnel_with_response(response).await.0.unwrap_err();
            assert!(fault.to_string().contains(expected_text), "{fault}");
            assert_eq!(fault.cause_label(), "parent-proxy");
        }
        static UNTERMINATED_HEADERS: [u8; PROXY_RESPONSE_HEADER_BYTES_MAX + 1] =
            [b'x'; PROXY_RESPONSE_HEADER_BYTES_MAX + 1];
        assert!(
            tunnel_with_response(&UNTERMINATED_HEADERS).await.0.unwrap_err().to_string().contains("not terminated")
        );
    }
}
