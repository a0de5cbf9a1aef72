//! The exceptions to the parent proxy. They have the syntax of the variable `no_proxy` in curl(1).

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::raw::{ConfigProblem, RawSettings, SettingOrigin};
use super::units::{parse_host_pattern, parse_network};
use super::{CommandLineOverrides, ConfigError};

pub const KEY: &str = "upstream.no_proxy";

/// The variables in order of precedence.
pub(super) const VARIABLES: [&str; 2] = ["no_proxy", "NO_PROXY"];

pub(crate) const EXPECTED_ENTRY: &str =
    "a domain, address or network without a scheme or port, such as \"example.org\" or \"10.0.0.0/8\"";

/// `clients.allow` has this keyword, but here it would be a host name.
const PRIVATE_KEYWORD: &str = "private";

/// Splits a list at the separators of curl, Windows and Java, and at white space.
pub(super) fn split_entries(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| c.is_whitespace() || ",;|".contains(c)).filter(|entry| !entry.is_empty()).map(str::to_owned)
}

/// Returns whether `entry` has the syntax of a domain, but is meant as addresses, such as `10.0.0.1-9` or `10.x.x.x`.
pub fn is_mistaken_for_domain(entry: &str) -> bool {
    let is_address_pattern = entry.split_once('.').is_some_and(|(first, rest)| {
        first.parse::<u8>().is_ok() && rest.chars().all(|c| c.is_ascii_digit() || ".-xX".contains(c))
    });
    let is_domain = parse_entry(entry).is_some() && parse_network(entry).is_none();
    is_domain && (is_address_pattern || entry == "-" || entry.eq_ignore_ascii_case(PRIVATE_KEYWORD))
}

/// Describes each entry that [`is_mistaken_for_domain`]. A node starts despite them, because earlier versions did.
pub(super) fn mistaken_entries(raw: &RawSettings) -> Vec<ConfigProblem> {
    let Some(setting) = raw.settings.get(KEY) else { return Vec::new() };
    let describe = |entry: &String| ConfigProblem {
        origin: setting.origin.clone(),
        message: format!("the entry {entry:?} in `{KEY}` matches no address: expected {EXPECTED_ENTRY}"),
    };
    setting.value.texts().iter().filter(|entry| is_mistaken_for_domain(entry)).map(describe).collect()
}

/// Checks the exceptions in `flags` before they are saved.
///
/// # Errors
/// Fails if an entry [`is_mistaken_for_domain`].
pub fn reject_mistaken_entries(flags: &CommandLineOverrides) -> Result<(), ConfigError> {
    let mut raw = RawSettings::default();
    for (flag, key, value) in &flags.settings {
        raw.read_flag_or_variable(key, value, SettingOrigin::Flag(flag.clone()));
    }
    let problems = mistaken_entries(&raw);
    if problems.is_empty() { Ok(()) } else { Err(ConfigError(problems)) }
}

/// Validates one exception, and returns it in the form that [`bypasses_parent`] requires.
pub fn parse_entry(text: &str) -> Option<String> {
    let text = text.trim();
    let address = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    if text == "*" || parse_network(address).is_some() {
        return Some(address.into());
    }
    let name = text.strip_prefix('*').unwrap_or(text);
    let name = name.strip_prefix('.').unwrap_or(name);
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_malformed_address = name.chars().all(|c| c.is_ascii_digit() || c == '.');
    if is_malformed_address || name.contains(['*', ':']) { None } else { parse_host_pattern(name) }
}

/// Returns the name of the variable that has the exceptions, and its entries, which can be malformed.
pub fn read_variable(variables: &BTreeMap<String, String>) -> Option<(&'static str, Vec<String>)> {
    VARIABLES.into_iter().find_map(|name| {
        let entries: Vec<String> = split_entries(variables.get(name)?).collect();
        (!entries.is_empty()).then_some((name, entries))
    })
}

/// Returns a warning about a malformed `entry` in the settings of other programs, for which it may be valid.
pub fn ignored_entry_warning(entry: &str) -> String {
    // A URL that was entered by mistake can have a password.
    let entry = entry.rsplit('@').next().unwrap_or_default();
    format!("the node ignores the proxy exception {entry:?}: expected {EXPECTED_ENTRY}")
}

/// Returns whether requests for `host` bypass the parent proxy. A domain includes its subdomains. A name is never
/// resolved, so it matches no network.
pub fn bypasses_parent(no_proxy: &[String], host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let includes_host = |entry: &str| match host.parse::<IpAddr>() {
        Ok(address) => parse_network(entry).is_some_and(|network| network.contains(&address)),
        Err(_) => name.strip_suffix(entry).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.')),
    };
    no_proxy.iter().any(|entry| entry == "*" || includes_host(entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_match_domains_addresses_and_networks() {
        for (entry, host, expected) in [
            ("Example.org", "example.org", true),
            ("example.org.", "www.example.org", true),
            ("example.org", "www.example.org.", true),
            ("example.org", "badexample.org", false),
            (".example.org", "example.org", true),
            ("*.example.org", "a.b.example.org", true),
            ("10.0.0.0/8", "10.1.2.3", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("10.1.2.3", "10.1.2.3.example.org", false),
            ("[2001:DB8:0::1]", "2001:db8::1", true),
            ("2001:db8::1", "2001:db8::2", false),
            ("*", "anything", true),
        ] {
            assert_eq!(bypasses_parent(&[parse_entry(entry).unwrap()], host), expected, "{entry} {host}");
        }
    }

    #[test]
    fn entry_that_could_match_nothing_is_malformed() {
        for entry in ["", ".", "**", "a b", "a;b", "a..b", "http://a", "a:80", "10.*", "10.0.0.256", "10.0.0.0/33"] {
            assert_eq!(parse_entry(entry), None, "{entry}");
        }
    }
}
