//! Parsers for configuration values such as sizes, rates, durations, times of day, networks and addresses. They do no
//! I/O, and return `None` for malformed input.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use imirror_common::privacy::redact_login;
use imirror_common::proxy_url::ProxyUrl;
use ipnet::IpNet;

use super::{
    AccessLogFormat, AllowedDestination, CacheSize, ClientAddressForwarding, ClientNetwork, FreshnessWindow, HostPort,
    NonRepositoryContentPolicy, ParentProxy, Secret, ThroughPeers,
};

/// The units for sizes, each with its number of bytes. `format_size` uses the first unit in this list that divides the
/// size exactly.
const SIZE_UNITS: [(&str, u64); 14] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
    ("", 1),
    ("T", 1 << 40),
    ("G", 1 << 30),
    ("M", 1 << 20),
    ("K", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1000),
];

/// The smallest non-zero size that is accepted without a unit. With a smaller number, the unit was probably forgotten.
const SIZE_WITHOUT_UNIT_MIN: f64 = 1000.0;

/// Parses a size such as `50GiB`, `1.5 TB`, `50gb`, `1000000` or `0` into bytes. Letter case is ignored.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let number = &text[..end];
    let unit = text[end..].trim();
    let factor = SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?.1;
    let value = number.parse::<f64>().ok()?;
    if unit.is_empty() && value > 0.0 && value < SIZE_WITHOUT_UNIT_MIN {
        return None;
    }
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor);
    }
    let bytes = value * factor as f64;
    // The limit of 9e15 keeps the size in the range where an `f64` represents integers exactly.
    (0.0..9e15).contains(&bytes).then_some(bytes as u64)
}

/// Formats a size in the largest binary unit that represents it exactly.
pub(crate) fn format_size(bytes: u64) -> String {
    let (unit, factor) = SIZE_UNITS.into_iter().find(|(_, factor)| bytes.is_multiple_of(*factor)).unwrap_or(("B", 1));
    match bytes {
        0 => "0".into(),
        _ => format!("{}{unit}", bytes / factor),
    }
}

/// Parses a non-zero size, or a percentage of the file system such as `80%`.
pub(crate) fn parse_cache_size(text: &str) -> Option<CacheSize> {
    match text.trim().strip_suffix('%') {
        Some(percent) => match percent.trim().parse() {
            Ok(percent @ 1..=100) => Some(CacheSize::Percent(percent)),
            _ => None,
        },
        None => parse_size(text).filter(|bytes| *bytes > 0).map(CacheSize::Bytes),
    }
}

/// Parses a directory path. A leading `~` is rejected, because it would not be expanded as it is in a shell.
pub(crate) fn parse_dir(text: &str) -> Option<PathBuf> {
    (!text.trim().is_empty() && !text.starts_with('~')).then(|| text.into())
}

/// Parses a file path, which must be absolute.
pub(crate) fn parse_absolute_path(text: &str) -> Option<PathBuf> {
    Some(PathBuf::from(text)).filter(|path| path.is_absolute())
}

/// Parses a rate such as `2MiB/s`, `100Mbit/s` or `100Mbps` into bytes per second.
/// `0` means unlimited and gives `Some(None)`.
#[allow(clippy::option_option)] // As in all of these parsers, the outer `Option` reports validity.
pub(crate) fn parse_rate(text: &str) -> Option<Option<u64>> {
    let text = text.trim();
    let amount = text.strip_suffix("/s").unwrap_or(text);
    let lower_case = amount.to_ascii_lowercase();
    let bits = amount.strip_suffix("bps").or(lower_case.strip_suffix("bit")).or(lower_case.strip_suffix("bits"));
    let bytes = match bits {
        // Bit rates use decimal prefixes, so parse `100Mbit` like the size `100MB` and divide by eight.
        Some(prefixed) => parse_size(&format!("{prefixed}B"))?.div_ceil(8),
        // Reject ambiguous units: `Mb/s` conventionally means bits, but `mb/s` often means bytes. A wrong guess would
        // be off by a factor of eight.
        None if amount.ends_with('b') && !lower_case.ends_with("ib") => return None,
        None => parse_size(amount)?,
    };
    Some((bytes > 0).then_some(bytes))
}

/// Parses a duration such as `60s`, `10m`, `1h` or `2d`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(end);
    let seconds = match unit.trim() {
        "s" => 1,
        "m" | "min" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(seconds).map(Duration::from_secs)
}

/// Parses a duration that must be greater than zero.
pub(crate) fn parse_nonzero_duration(text: &str) -> Option<Duration> {
    parse_duration(text).filter(|duration| !duration.is_zero())
}

/// Parses a freshness setting: `revalidate`, `immutable` or a duration.
pub(crate) fn parse_freshness_window(text: &str) -> Option<FreshnessWindow> {
    match text.trim() {
        "revalidate" => Some(FreshnessWindow::Revalidate),
        "immutable" => Some(FreshnessWindow::Immutable),
        text => parse_duration(text).map(FreshnessWindow::For),
    }
}

/// Parses a freshness setting for content that changes, such as repository metadata. The value `immutable` is rejected.
pub(crate) fn parse_metadata_freshness_window(text: &str) -> Option<FreshnessWindow> {
    parse_freshness_window(text).filter(|window| *window != FreshnessWindow::Immutable)
}

/// Parses `freshness.other`, which applies to responses that are neither packages nor metadata.
pub(crate) fn parse_non_repository_policy(text: &str) -> Option<NonRepositoryContentPolicy> {
    match text {
        "pass" => Some(NonRepositoryContentPolicy::Pass),
        "rfc9111" => Some(NonRepositoryContentPolicy::Rfc9111),
        _ => None,
    }
}

pub(crate) fn parse_access_log_format(text: &str) -> Option<AccessLogFormat> {
    match text {
        "squid" => Some(AccessLogFormat::Squid),
        "combined" => Some(AccessLogFormat::Combined),
        "json" => Some(AccessLogFormat::Json),
        "off" => Some(AccessLogFormat::Off),
        _ => None,
    }
}

pub(crate) fn parse_through_peers(text: &str) -> Option<ThroughPeers> {
    match text {
        "nothing" => Some(ThroughPeers::Nothing),
        "repositories" => Some(ThroughPeers::Repositories),
        "everything" => Some(ThroughPeers::Everything),
        _ => None,
    }
}

pub(crate) fn parse_role(text: &str) -> Option<super::Role> {
    match text {
        "server" => Some(super::Role::Server),
        "workstation" => Some(super::Role::Workstation),
        _ => None,
    }
}

/// Parses a node name, which can have up to 63 of the characters that are allowed in a host name.
pub(crate) fn parse_node_name(text: &str) -> Option<String> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let is_valid = (1..=63).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with(['-', '.']);
    is_valid.then(|| text.to_owned())
}

/// Parses the name of a zone, which is any text that fits into the messages between nodes. Surrounding spaces are
/// removed, because nodes compare zone names exactly.
pub(crate) fn parse_zone_name(text: &str) -> Option<String> {
    let name = text.trim();
    ((1..=63).contains(&name.len()) && !name.contains(char::is_control)).then(|| name.to_owned())
}

/// Returns whether `text` is a valid repository name. The name is the first segment in `http://NODE/NAME/PATH`, where a
/// segment with a dot or a colon is taken as a host name, so both are excluded. The names `-` and `HTTPS` are reserved
/// in the node's URLs.
pub fn is_repo_name(text: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'+');
    !text.is_empty() && text.bytes().all(is_allowed) && text != "-" && !text.eq_ignore_ascii_case("https")
}

/// Parses a time range such as `01:00-06:00` into its start and end, in minutes since midnight.
pub(crate) fn parse_time_of_day_range(text: &str) -> Option<(u16, u16)> {
    let minutes = |text: &str| {
        let (hours, minutes) = text.trim().split_once(':')?;
        let hours: u16 = hours.parse().ok()?;
        let minutes: u16 = minutes.parse().ok()?;
        (hours < 24 && minutes < 60).then_some(60 * hours + minutes)
    };
    let (from, to) = text.split_once('-')?;
    Some((minutes(from)?, minutes(to)?))
}

/// Parses an entry of `[clients] allow`: a network, an address or the word `private`.
///
/// `private` expands to this machine and its IPv6 LANs, and to the loopback, RFC 1918, unique local and link-local ranges.
/// It also includes the RFC 6598 range, which mesh VPNs use.
pub fn parse_client_networks(text: &str) -> Option<Vec<ClientNetwork>> {
    const PRIVATE_NETWORKS: [&str; 9] = [
        "127.0.0.0/8",
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "169.254.0.0/16",
        "::1/128",
        "fc00::/7",
        "fe80::/10",
    ];
    let net = |text: &str| parse_network(text).map(ClientNetwork::Net);
    match text.trim() {
        "private" => PRIVATE_NETWORKS.into_iter().map(net).chain([Some(ClientNetwork::DirectlyConnected)]).collect(),
        text => net(text).map(|net| vec![net]),
    }
}

pub(super) fn parse_network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Parses an address or a CIDR range with an optional `:PORT`. An IPv6 address needs brackets if a port follows.
pub fn parse_upstream_allow_entry(text: &str) -> Option<AllowedDestination> {
    let text = text.trim();
    if let Some(net) = parse_network(text) {
        return Some(AllowedDestination { net, port: None });
    }
    let (host, port) = text.rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    Some(AllowedDestination { net: parse_network(host)?, port: Some(port.parse().ok()?) })
}

/// The port that curl assumes for an `http://` proxy URL without a port.
pub const DEFAULT_HTTP_PROXY_PORT: u16 = 1080;

/// Parses the parent proxy's URL. As in curl, the default port is 1080, or 443 for an HTTPS proxy.
pub fn parse_parent_proxy(text: &str) -> Option<ParentProxy> {
    // A URL with a path probably names a PAC file.
    let proxy = text.parse::<ProxyUrl>().ok().filter(|proxy| !proxy.has_path)?;
    let port = proxy.port_or(DEFAULT_HTTP_PROXY_PORT);
    let credentials = proxy.credentials().map(Secret);
    Some(ParentProxy { is_tls: proxy.is_tls, host: proxy.host, port, credentials })
}

/// Parses the `HOST:PORT` of the central proxy, the existing proxy such as Squid to which the node forwards requests.
pub(crate) fn parse_central_proxy_address(text: &str) -> Option<HostPort> {
    parse_host_and_port(text.trim()).map(|(host, port)| HostPort { host, port })
}

/// Parses `HOST` or `HOST:PORT`. The port defaults to 3142.
pub(crate) fn parse_public_address(text: &str) -> Option<HostPort> {
    parse_host_and_port(&parse_seed(text)?).map(|(host, port)| HostPort { host, port })
}

pub fn parse_client_address_forwarding(text: &str) -> Option<ClientAddressForwarding> {
    match text {
        "proxy-protocol" => Some(ClientAddressForwarding::ProxyProtocol),
        "x-forwarded-for" => Some(ClientAddressForwarding::ForwardedFor),
        _ => None,
    }
}

/// Validates an entry of `[site] seeds`, and returns it as `HOST:PORT`. The port is optional, and defaults to 3142.
pub(crate) fn parse_seed(text: &str) -> Option<String> {
    let text = text.trim();
    [text.to_owned(), format!("{text}:3142")].into_iter().find(|seed| parse_seed_address(seed).is_some())
}

/// Splits an entry of `[site] seeds`, which is the `HOST:PORT` of another node to contact. An IPv6 address needs
/// brackets and can have a zone: `[fe80::1%eth0]:3142`.
pub fn parse_seed_address(text: &str) -> Option<(String, u16)> {
    let zoned = text.strip_prefix('[').and_then(|rest| rest.split_once("]:")).and_then(|(host, port)| {
        let (address, zone) = host.split_once('%')?;
        Some((address, zone, port))
    });
    let Some((address, zone, port)) = zoned else { return parse_host_and_port(text) };
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    let (_, port) = parse_host_and_port(&format!("[{address}]:{port}"))?;
    (!zone.is_empty() && zone.bytes().all(is_allowed)).then(|| (format!("{address}%{zone}"), port))
}

/// Parses `HOST:PORT`. An IPv6 address must be in brackets, which are removed.
fn parse_host_and_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.strip_prefix('[').and_then(|h| h.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().ok().map(|_| address)?,
        // Reject IPv6 addresses without brackets, because their last group would be mistaken for a port.
        None => Some(host).filter(|host| !host.contains(':'))?,
    };
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b':');
    let port = port.parse().ok().filter(|port| *port != 0)?;
    (!host.is_empty() && host.bytes().all(is_allowed)).then(|| (host.to_owned(), port))
}

/// Parses the base URL of a mirror and removes trailing slashes. A query string is not allowed.
pub fn parse_base_url(text: &str) -> Option<String> {
    parse_http_url(text.trim().trim_end_matches('/')).filter(|url| !url.contains('?'))
}

/// Parses a host name, an IP address, `*.DOMAIN` or `*`, and returns it in lower case.
pub fn parse_host_pattern(text: &str) -> Option<String> {
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let is_name = text.strip_prefix("*.").unwrap_or(text).split('.').all(is_label);
    (is_name || text == "*" || text.parse::<std::net::Ipv6Addr>().is_ok()).then(|| text.to_ascii_lowercase())
}

/// Parses an absolute `http` or `https` URL that contains no credentials.
pub(crate) fn parse_http_url(text: &str) -> Option<String> {
    let text = text.trim();
    // The start of a password with a slash can pass for a port.
    let uri: http::Uri = text.parse().ok().filter(|_| redact_login(text) == text)?;
    let authority = uri.authority().filter(|a| !a.host().is_empty() && !a.as_str().contains('@'));
    // `http::Uri` accepts ports above 65535, so the port needs a separate check.
    let authority = authority.filter(|a| a.as_str() == a.host() || a.port_u16().is_some_and(|port| port > 0));
    (authority.is_some() && matches!(uri.scheme_str(), Some("http" | "https"))).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn seed_needs_a_valid_host_and_has_a_default_port() {
        for (text, seed) in [
            ("lab2.example.org:3142", Some("lab2.example.org 3142")),
            ("192.0.2.2:1", Some("192.0.2.2 1")),
            ("[2001:db8::2]:3142", Some("2001:db8::2 3142")),
            ("[fe80::2%eth0]:3142", Some("fe80::2%eth0 3142")),
            ("[fe80::2%]:3142", None),
            ("[fe80::2%e/0]:3142", None),
            ("[lab2%eth0]:3142", None),
            ("lab2", Some("lab2 3142")),
            ("[2001:db8::2]", Some("2001:db8::2 3142")),
            ("lab2:", None),
            ("lab2:0", None),
            ("2001:db8::2", None),
            ("2001:db8::2:3142", None),
            ("lab2:65536", None),
            (":3142", None),
            ("http://lab2:3142", None),
        ] {
            assert_eq!(seed_host_and_port(text).as_deref(), seed, "{text}");
        }
    }

    fn seed_host_and_port(text: &str) -> Option<String> {
        parse_seed_address(&parse_seed(text)?).map(|(host, port)| format!("{host} {port}"))
    }

    #[test]
    fn zone_name_is_any_short_printable_text() {
        for (text, name) in [("Main building", "Main building"), (" Süd ", "Süd"), ("本館", "本館")] {
            assert_eq!(parse_zone_name(text).as_deref(), Some(name));
        }
        for text in ["", " ", "a\x1b[2J", &"ü".repeat(32)] {
            assert_eq!(parse_zone_name(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_are_parsed_and_invalid_ones_rejected() {
        for (text, bytes) in [
            ("50GiB", Some(50 << 30)),
            ("1.5 TB", Some(1_500_000_000_000)),
            ("1000", Some(1000)),
            ("50", None),
            ("50B", Some(50)),
            ("2kB", Some(2000)),
            ("50gb", Some(50_000_000_000)),
            ("2 gib", Some(2 << 30)),
            ("0", Some(0)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("17000000TiB", None),
            ("many", None),
            ("-1", None),
            ("1.2.3MB", None),
            ("1.5", None),
            ("0.5", None),
            ("", None),
            ("5 parsecs", None),
        ] {
            assert_eq!(parse_size(text), bytes, "{text}");
        }
        assert_eq!((parse_rate("2MiB/s"), parse_rate("0"), parse_rate("x/s")), (Some(Some(2 << 20)), Some(None), None));
        for text in ["100Mbit/s", "100 mbit", "100Mbps", "0.1Gbit/s", "12.5MB/s"] {
            assert_eq!(parse_rate(text), Some(Some(12_500_000)), "{text}");
        }
        assert_eq!((parse_rate("100Mb/s"), parse_rate("bit/s"), parse_size("1Mbit")), (None, None, None));
        assert_eq!(parse_cache_size("80%"), Some(CacheSize::Percent(80)));
        assert_eq!((parse_cache_size("0%"), parse_cache_size("101%"), parse_cache_size("0")), (None, None, None));
    }

    #[test]
    fn durations_and_time_windows_are_parsed() {
        assert_eq!(parse_duration("90s"), Some(Duration::from_secs(90)));
        assert_eq!(parse_duration("2d"), Some(Duration::from_secs(172_800)));
        assert!(
            [parse_duration("90"), parse_duration("s"), parse_duration("1y"), parse_duration("99999999999999999999s")]
                .iter()
                .all(Option::is_none)
        );
        assert_eq!(parse_time_of_day_range("22:30-06:00"), Some((1350, 360)));
        assert_eq!((parse_time_of_day_range("24:00-01:00"), parse_time_of_day_range("1-2")), (None, None));
        assert_eq!(parse_freshness_window("immutable"), Some(FreshnessWindow::Immutable));
    }

    #[test]
    fn upstream_allow_entries_are_parsed_into_network_and_port() {
        let allowed = |text: &str| parse_upstream_allow_entry(text).map(|d| format!("{} {:?}", d.net, d.port));
        assert_eq!(allowed("127.0.0.1:8000").as_deref(), Some("127.0.0.1/32 Some(8000)"));
        assert_eq!(allowed("10.0.0.0/8").as_deref(), Some("10.0.0.0/8 None"));
        assert_eq!(allowed("[::1]:81").as_deref(), Some("::1/128 Some(81)"));
        assert_eq!(allowed("192.0.2.0/24:99").as_deref(), Some("192.0.2.0/24 Some(99)"));
        assert_eq!(allowed("example.org"), None);
        let proxy = parse_parent_proxy("http://user:p@ss@[2001:db8::1]:3128/").unwrap();
        assert_eq!(
            (proxy.host.as_str(), proxy.port, proxy.credentials.unwrap().0),
            ("2001:db8::1", 3128, "user:p@ss".into())
        );
        for (encoded, decoded) in
            [("a:p%40ss%3a", "a:p@ss:"), ("a:100%", "a:100%"), ("a:%4", "a:%4"), ("a:%zz", "a:%zz")]
        {
            let proxy = parse_parent_proxy(&format!("http://{encoded}@squid:3128")).unwrap();
            assert_eq!(proxy.credentials.unwrap().0, decoded.as_bytes());
        }
        assert_eq!(parse_parent_proxy("a:%ff@squid:3128").unwrap().credentials.unwrap().0, b"a:\xff");
        assert_eq!(["squid", "https://squid"].map(|url| parse_parent_proxy(url).unwrap().port), [1080, 443]);
        for invalid in
            ["socks5://squid:3128", "http://squid:80/proxy.pac", "http://:3128", "http://squid:0", "http://a b:1"]
        {
            assert_eq!(parse_parent_proxy(invalid), None, "{invalid}");
        }
        assert_eq!(parse_base_url("https://example.org/fedora//").as_deref(), Some("https://example.org/fedora"));
        for invalid in [
            "ftp://example.org",
            "example.org/x",
            "http://",
            "http://u:p@example.org/",
            "http://u:12/word@example.org/",
            "http://example.org:99999/",
            "http://example.org/?x",
        ] {
            assert_eq!(parse_base_url(invalid), None, "{invalid}");
            assert_eq!(parse_http_url(invalid).is_some(), invalid.ends_with("?x"), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn formatted_size_parses_to_the_same_value(bytes in any::<u64>(), shift in 0_u32..50) {
            let bytes = bytes >> shift << shift.min(20);
            prop_assert_eq!(parse_size(&format_size(bytes)), Some(bytes));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in "\\PC{0,30}", almost_valid in "[0-9.:/%\\[\\]@a-zGiB -]{0,30}") {
            for text in [&text, &almost_valid] {
                let _ = (parse_size(text), parse_cache_size(text), parse_rate(text), parse_duration(text), parse_freshness_window(text), parse_time_of_day_range(text));
                let _ = (parse_client_networks(text), parse_upstream_allow_entry(text), parse_parent_proxy(text), parse_base_url(text), parse_seed_address(text));
                let _ = parse_parent_proxy(&format!("http://{text}"));
            }
        }
    }
}
