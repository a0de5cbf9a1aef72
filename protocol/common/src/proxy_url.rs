//! Parses the address of an HTTP proxy, in the forms that curl accepts in variables such as `https_proxy`.

use std::ffi::OsStr;
use std::net::Ipv6Addr;
use std::str::FromStr;

use percent_encoding::{CONTROLS, percent_decode_str, percent_encode};

/// `[SCHEME://][USER[:PASSWORD]@]HOST[:PORT][/PATH]`. The type has no `Debug` implementation, because it
/// can contain a password.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl {
    /// Whether the connection to the proxy itself uses TLS.
    pub is_tls: bool,
    /// A host name or an IP address, without brackets.
    pub host: String,
    /// The port, if the URL has one. Programs disagree on the default: curl uses 1080, and Go and Python use 80.
    pub port: Option<u16>,
    /// The login as it was written. Symbols in it can be percent-encoded, but do not have to be.
    pub login: Option<String>,
    /// Whether the URL has a path other than `/`, which curl ignores.
    pub has_path: bool,
}

/// Why a proxy cannot be used. The message follows the name of the setting, and never contains the login.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidProxyUrl {
    #[error("uses {0}://, but only http:// and https:// proxies are supported")]
    UnsupportedScheme(String),
    #[error("is not a valid proxy URL")]
    Malformed,
}

impl FromStr for ProxyUrl {
    type Err = InvalidProxyUrl;

    fn from_str(text: &str) -> Result<Self, InvalidProxyUrl> {
        let text = text.trim();
        let scheme =
            text.split_once("://").filter(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let (scheme, rest) = scheme.unwrap_or(("http", text));
        let is_tls = scheme.eq_ignore_ascii_case("https");
        if !is_tls && !scheme.eq_ignore_ascii_case("http") {
            return Err(InvalidProxyUrl::UnsupportedScheme(scheme.to_owned()));
        }
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let address = rest.split(['/', '?', '#']).next().and_then(parse_address);
        let (host, port) = address.ok_or(InvalidProxyUrl::Malformed)?;
        let login = (!login.is_empty()).then(|| login.to_owned());
        let has_path = rest.trim_end_matches('/').contains('/');
        Ok(Self { is_tls, host: host.to_owned(), port, login, has_path })
    }
}

/// Converts the value of a proxy variable to text. A login that is not UTF-8 keeps its bytes, by percent-encoding.
pub fn proxy_variable_text(value: &OsStr) -> String {
    value.to_str().map_or_else(|| percent_encode(value.as_encoded_bytes(), CONTROLS).to_string(), str::to_owned)
}

fn parse_address(address: &str) -> Option<(&str, Option<u16>)> {
    let host_and_port = if address.ends_with(']') { None } else { address.rsplit_once(':') };
    let (host, port) = host_and_port.unwrap_or((address, ""));
    let port = if port.is_empty() { None } else { Some(port.parse().ok().filter(|port: &u16| *port != 0)?) };
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let ipv6 = || host.strip_prefix('[')?.strip_suffix(']').filter(|ip| ip.parse::<Ipv6Addr>().is_ok());
    Some((if is_name { host } else { ipv6()? }, port))
}

impl ProxyUrl {
    /// Returns `HOST:PORT`, with brackets around an IPv6 address. [`Self::port_or`] gives the port.
    pub fn address(&self, http_port: u16) -> String {
        let host = &self.host;
        let port = self.port_or(http_port);
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Returns the URL's port. The default is `http_port`, or 443 with TLS.
    pub fn port_or(&self, http_port: u16) -> u16 {
        self.port.unwrap_or(if self.is_tls { 443 } else { http_port })
    }

    /// Returns the URL with its scheme, login and [port](Self::port_or).
    pub fn to_full_url(&self, http_port: u16) -> String {
        let scheme = if self.is_tls { "https" } else { "http" };
        let login = self.login.as_ref().map(|login| format!("{login}@")).unwrap_or_default();
        format!("{scheme}://{login}{}", self.address(http_port))
    }

    /// Returns `USER:PASSWORD` for Basic authentication (RFC 7617), if the URL has a login.
    pub fn credentials(&self) -> Option<Vec<u8>> {
        let mut credentials: Vec<u8> = percent_decode_str(self.login.as_ref()?).collect();
        if !credentials.contains(&b':') {
            credentials.push(b':');
        }
        Some(credentials)
    }
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

    use super::*;

    #[test]
    fn login_without_a_password_gets_an_empty_one() {
        assert_eq!("ann@proxy.example.org".parse::<ProxyUrl>().unwrap().credentials().unwrap(), b"ann:");
    }

    #[test]
    fn login_in_latin_1_keeps_its_bytes() {
        let text = proxy_variable_text(std::os::unix::ffi::OsStrExt::from_bytes(b"a:\xe9@example.org"));
        assert_eq!(text.parse::<ProxyUrl>().unwrap().credentials().unwrap(), b"a:\xe9");
    }

    proptest::proptest! {
        #[test]
        fn login_survives_with_and_without_encoding(login in "[ -$&-~é]{0,9}:[ -$&-~é]{0,9}") {
            for written in [login.clone(), utf8_percent_encode(&login, NON_ALPHANUMERIC).to_string()] {
                let proxy: ProxyUrl = format!("HTTP://{written}@[2001:db8::1]/").parse().unwrap();
                assert_eq!(proxy.credentials().unwrap(), login.as_bytes());
                assert_eq!(proxy.address(80), "[2001:db8::1]:80");
            }
        }
    }
}
