//! Takes the parent proxy from the environment if none is configured. The variables are interpreted as in curl(1),
//! section "ENVIRONMENT".

use std::net::{IpAddr, SocketAddr};

use imirror_common::proxy_url::{InvalidProxyUrl, ProxyUrl};

use super::no_proxy;
use super::raw::{RawSettings, RawValue, SettingOrigin};
use super::surroundings::ProcessEnvironment;
use super::units::{self, DEFAULT_HTTP_PROXY_PORT};
use crate::os::net;

/// The proxy variables in order of precedence. The first usable one sets the parent proxy for all requests.
pub const PROXY_VARIABLES: [&str; 6] =
    ["http_proxy", "HTTP_PROXY", "https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];

/// Sets `upstream.proxy` from variables such as `http_proxy` unless the key is already set. An invalid or unsupported
/// proxy URL causes only a warning, because it may be meant for other programs.
///
/// Returns the name of the variable if the only proxy is of an unsupported kind, such as SOCKS. The node must not bypass
/// that proxy, which may exist to hide this machine's address.
pub(super) fn apply_proxy_variables(raw: &mut RawSettings, environment: &ProcessEnvironment) -> Option<&'static str> {
    if is_set_by_administrator(raw, "upstream.proxy") {
        return None;
    }
    for name in PROXY_VARIABLES {
        let reason = match environment.variable(name).map(normalise_proxy_url) {
            None => continue,
            Some(Err(reason)) => reason,
            Some(Ok(url)) if proxy_points_at_this_node(&url, raw) => "points to this node itself".into(),
            Some(Ok(url)) => {
                raw.set("upstream.proxy", RawValue::Text(url), SettingOrigin::Variable(name.into()));
                apply_exceptions(raw, environment);
                return None;
            }
        };
        raw.warnings.push(format!("{name} {reason}, so the node does not use it as its proxy"));
    }

    let is_unsupported = |text: &str| matches!(text.parse::<ProxyUrl>(), Err(InvalidProxyUrl::UnsupportedScheme(_)));
    let name = PROXY_VARIABLES.into_iter().find(|name| environment.variable(name).is_some_and(is_unsupported))?;
    if raw.settings.contains_key("upstream.proxy") {
        return None;
    }
    raw.warnings
        .push(format!("the node serves only its cache, because it must not bypass {name}. Unset that variable"));
    apply_exceptions(raw, environment);
    Some(name)
}

fn is_set_by_administrator(raw: &RawSettings, key: &str) -> bool {
    raw.settings.get(key).is_some_and(|setting| setting.origin.is_administrator())
}

/// The variable `no_proxy` applies only to a proxy from the environment, and `upstream.no_proxy` overrides it.
fn apply_exceptions(raw: &mut RawSettings, environment: &ProcessEnvironment) {
    if is_set_by_administrator(raw, no_proxy::KEY) {
        return;
    }
    let Some((name, entries)) = no_proxy::read_variable(&environment.variables) else { return };
    let (valid, malformed): (Vec<_>, Vec<_>) = entries.into_iter().partition(|it| no_proxy::parse_entry(it).is_some());
    raw.warnings.extend(malformed.iter().map(|entry| format!("{name}: {}", no_proxy::ignored_entry_warning(entry))));
    raw.set(no_proxy::KEY, RawValue::Texts(valid), SettingOrigin::Variable(name.into()));
}

/// Returns whether the exceptions to the proxy come from the variable that all programs share.
pub(super) fn has_exceptions_from_variable(raw: &RawSettings) -> bool {
    let origin = raw.settings.get(no_proxy::KEY).map(|setting| &setting.origin);
    matches!(origin, Some(SettingOrigin::Variable(name)) if no_proxy::VARIABLES.contains(&name.as_str()))
}

/// Normalises a proxy URL by adding the default scheme and port. The error message omits the URL, because it may
/// contain a password.
fn normalise_proxy_url(text: &str) -> Result<String, String> {
    text.parse::<ProxyUrl>().map(|proxy| proxy.to_full_url(DEFAULT_HTTP_PROXY_PORT)).map_err(|error| error.to_string())
}

/// Returns whether the proxy URL points at this node. That happens when the node is started from a shell in which
/// `http_proxy` is set to use the node.
fn proxy_points_at_this_node(proxy: &str, raw: &RawSettings) -> bool {
    let Some(proxy) = units::parse_parent_proxy(proxy) else { return false };
    let listen = match raw.settings.get("listen").map(|s| &s.value) {
        Some(RawValue::Text(text)) => text.parse::<SocketAddr>().ok(),
        _ => None,
    };
    let is_this_machine = proxy.host == "localhost" || proxy.host.parse::<IpAddr>().is_ok_and(net::is_own_address);
    is_this_machine && listen.is_some_and(|listen| listen.port() == proxy.port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_urls_are_parsed_as_in_curl() {
        for (text, expected) in [
            ("http://proxy.example.org:3128", Ok("http://proxy.example.org:3128")),
            ("http://proxy.example.org:3128/", Ok("http://proxy.example.org:3128")),
            ("proxy.example.org:3128", Ok("http://proxy.example.org:3128")),
            ("HTTP://proxy.example.org", Ok("http://proxy.example.org:1080")),
            ("http://user:pass@proxy.example.org/", Ok("http://user:pass@proxy.example.org:1080")),
            ("http://[2001:db8::1]", Ok("http://[2001:db8::1]:1080")),
            ("http://[2001:db8::1]:8080", Ok("http://[2001:db8::1]:8080")),
            ("https://proxy.example.org", Ok("https://proxy.example.org:443")),
            (
                "socks5h://user:pass@proxy.example.org",
                Err("uses socks5h://, but only http:// and https:// proxies are supported"),
            ),
            ("http://", Err("is not a valid proxy URL")),
            ("none", Ok("http://none:1080")),
            ("http://a b", Err("is not a valid proxy URL")),
        ] {
            assert_eq!(normalise_proxy_url(text).as_deref().map_err(String::as_str), expected, "{text}");
        }
    }
}
