//! Parses `Cache-Control` in requests and responses (RFC 9111 5.2). This module handles only the syntax of directives,
//! not their meaning.

use std::time::Duration;

use http::HeaderMap;
use http::header::{CACHE_CONTROL, HeaderName};

/// The number of seconds that represents an overflow or infinity (RFC 9111 1.2.2).
pub(crate) const DELTA_SECONDS_MAX: u64 = 1 << 31;

/// The directives from all `Cache-Control` lines of a message, in order. Names are in lower case and arguments are
/// unquoted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directives(Vec<(String, Option<String>)>);

impl Directives {
    /// Parses a message's `Cache-Control` headers, skipping members without a name. Quoted strings can contain
    /// non-ASCII bytes (RFC 9110 5.6.4), so lines are decoded lossily: rejecting a line could hide a `no-store` in it.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        Self::from_header_named(headers, CACHE_CONTROL)
    }

    /// Parses the directives addressed to the origin's CDN (`CDN-Cache-Control`, RFC 9213).
    pub(crate) fn from_cdn_cache_control(headers: &HeaderMap) -> Self {
        Self::from_header_named(headers, HeaderName::from_static("cdn-cache-control"))
    }

    /// Parses a response's `Cache-Control` headers, and adds `no-cache`, `no-store` and `private` from
    /// `CDN-Cache-Control`. Restrictions on the origin's CDN also apply to this cache, but permissions for the CDN do
    /// not.
    pub(crate) fn from_response(headers: &HeaderMap) -> Self {
        let mut all = Self::from_headers(headers);
        let is_restriction = |name: &str| matches!(name, "no-cache" | "no-store" | "private");
        all.0.extend(Self::from_cdn_cache_control(headers).0.into_iter().filter(|(name, _)| is_restriction(name)));
        all
    }

    fn from_header_named(headers: &HeaderMap, name: HeaderName) -> Self {
        let lines = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        Self(lines.flat_map(|line| split_list_members(&line).filter_map(parse_directive).collect::<Vec<_>>()).collect())
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(n, _)| n == name)
    }

    /// Returns whether the directive is present without an argument, in which case it applies to the whole message.
    pub(crate) fn has_without_argument(&self, name: &str) -> bool {
        self.0.iter().any(|(n, argument)| n == name && argument.as_deref().unwrap_or_default().is_empty())
    }

    /// Returns the duration given by the first directive called `name` (RFC 9111 4.2.1). An invalid number counts as
    /// zero, which makes a response stale.
    pub(crate) fn directive_duration(&self, name: &str) -> Option<Duration> {
        let (_, argument) = self.0.iter().find(|(n, _)| n == name)?;
        Some(argument.as_deref().and_then(parse_delta_seconds).unwrap_or_default())
    }

    /// Returns the header names listed in a directive's argument, as in `private="set-cookie, x-user"`.
    pub(crate) fn headers_named_by_directive(&self, name: &str) -> impl Iterator<Item = HeaderName> {
        let arguments = self.0.iter().filter(move |(n, _)| n == name).filter_map(|(_, argument)| argument.as_deref());
        arguments.flat_map(|names| names.split(',')).filter_map(|name| HeaderName::try_from(name.trim()).ok())
    }
}

/// Parses a number of seconds, capped at `DELTA_SECONDS_MAX`. Returns `None` unless `text` consists only of digits.
pub(crate) fn parse_delta_seconds(text: &str) -> Option<Duration> {
    let is_numeric = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    is_numeric.then(|| Duration::from_secs(text.parse().unwrap_or(DELTA_SECONDS_MAX).min(DELTA_SECONDS_MAX)))
}

/// Splits a comma-separated header value, ignoring commas in quoted strings (RFC 9110 5.6.1, 5.6.4). If a quote is
/// never closed, every comma is a separator, so that a stray quote cannot hide a `no-store` directive.
pub(crate) fn split_list_members(list: &str) -> impl Iterator<Item = &str> {
    split_list(list, QuoteState { escapes: true, ..QuoteState::default() })
}

/// Splits a list of entity tags. A backslash is an ordinary character in an entity tag (RFC 9110 8.8.3).
pub(crate) fn split_entity_tags(list: &str) -> impl Iterator<Item = &str> {
    split_list(list, QuoteState::default())
}

fn split_list(list: &str, quotes: QuoteState) -> impl Iterator<Item = &str> {
    let mut all = quotes;
    for c in list.chars() {
        all.is_quoted(c);
    }
    let has_unclosed_quote = all.open;
    let mut quotes = quotes;
    let members = list.split(move |c| {
        let is_inside_quotes = quotes.is_quoted(c);
        c == ',' && (has_unclosed_quote || !is_inside_quotes)
    });
    members.map(|member| member.trim_matches([' ', '\t'])).filter(|member| !member.is_empty())
}

/// Tracks whether a parser is inside a quoted string.
#[derive(Clone, Copy, Default)]
struct QuoteState {
    /// Whether a backslash escapes the next character.
    escapes: bool,
    open: bool,
    escaped: bool,
}

impl QuoteState {
    /// Processes the next character and returns whether it is inside a quoted string.
    fn is_quoted(&mut self, c: char) -> bool {
        let is_inside_quotes = self.open;
        if self.escaped {
            self.escaped = false;
            return is_inside_quotes;
        }
        match c {
            '\\' if self.open => self.escaped = self.escapes,
            '"' => self.open = !self.open,
            _ => {}
        }
        is_inside_quotes
    }
}

fn parse_directive(member: &str) -> Option<(String, Option<String>)> {
    let (name, argument) = match member.split_once('=') {
        Some((name, argument)) => (name, Some(unquote(argument.trim()))),
        None => (member, None),
    };
    let name = name.trim().to_ascii_lowercase();
    (!name.is_empty()).then_some((name, argument))
}

/// Removes the quotes and escapes from a quoted string. Other text is returned unchanged.
fn unquote(text: &str) -> String {
    let Some(inside) = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) else {
        return text.to_owned();
    };
    let mut escaped = false;
    let kept = inside.chars().filter(|c| {
        escaped = *c == '\\' && !escaped;
        !escaped
    });
    kept.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    fn parse_lines(lines: &[&'static str]) -> Directives {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(CACHE_CONTROL, HeaderValue::from_static(line));
        }
        Directives::from_headers(&headers)
    }

    #[test]
    fn directive_parsing_ignores_case_and_respects_quotes() {
        assert!(parse_lines(&[]).0.is_empty());
        assert!(parse_lines(&["", " , ,"]).0.is_empty());
        assert!(parse_lines(&["No-Store"]).has("no-store"));
        assert!(parse_lines(&["max-age=1", "public"]).has("public"));
        assert!(parse_lines(&["no-cache"]).has_without_argument("no-cache"));
        assert!(parse_lines(&["no-cache=\"\""]).has_without_argument("no-cache"));
        assert!(!parse_lines(&["no-cache=\"a\""]).has_without_argument("no-cache"));
        assert!(!parse_lines(&["no-storeX, =no-store"]).has("no-store"));
        // Text inside quotes is not parsed as a directive.
        assert!(!parse_lines(&["x=\"a, no-store\""]).has("no-store"));
        assert!(!parse_lines(&["x=\"a\\\", no-store\""]).has("no-store"));
        assert!(parse_lines(&["x=\"a\", no-store"]).has("no-store"));
        assert!(parse_lines(&["x=\"a, no-store"]).has("no-store"));
    }

    #[test]
    fn non_ascii_bytes_do_not_hide_no_store() {
        for line in [&b"no-store, x=\"\xe9\""[..], b"x=\"\xc3\", no-store", b"\xff, no-store", b"x=\xe9,no-store"] {
            let mut headers = HeaderMap::new();
            headers.insert(CACHE_CONTROL, HeaderValue::from_bytes(line).unwrap());
            assert!(Directives::from_headers(&headers).has("no-store"), "{line:?}");
        }
    }

    #[test]
    fn invalid_seconds_are_zero_and_overflow_is_capped_rfc9111_1_2_2() {
        for (line, seconds) in [
            ("max-age=600", Some(600)),
            ("MAX-AGE=\"600\"", Some(600)),
            ("max-age=0", Some(0)),
            ("max-age", Some(0)),
            ("max-age=", Some(0)),
            ("max-age=-1", Some(0)),
            ("max-age=+1", Some(0)),
            ("max-age=1.5", Some(0)),
            ("max-age=1 2", Some(0)),
            ("max-age=2147483648", Some(1 << 31)),
            ("max-age=2147483649", Some(1 << 31)),
            ("max-age=99999999999999999999999", Some(1 << 31)),
            ("max-age=1, max-age=2", Some(1)),
            ("s-maxage=1", None),
        ] {
            let got = parse_lines(&[line]).directive_duration("max-age");
            assert_eq!(got, seconds.map(Duration::from_secs), "{line}");
        }
    }

    #[test]
    fn qualified_directive_yields_its_header_names() {
        let names = |line| {
            parse_lines(&[line]).headers_named_by_directive("private").map(|n| n.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(names("private=\"Set-Cookie, x-user\""), ["set-cookie", "x-user"]);
        assert_eq!(names("private=x-user, public"), ["x-user"]);
        assert_eq!(names("private, private=\", a b, c\""), ["c"]);
        assert!(names("private").is_empty());
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_line_never_panics(line in "[ -~\t]{0,60}") {
            let mut headers = HeaderMap::new();
            if let Ok(value) = HeaderValue::from_str(&line) {
                headers.insert(CACHE_CONTROL, value);
            }
            let directives = Directives::from_headers(&headers);
            let seconds = directives.directive_duration("max-age").unwrap_or_default();
            proptest::prop_assert!(seconds.as_secs() <= DELTA_SECONDS_MAX);
            directives.headers_named_by_directive("private").count();
        }

        #[test]
        fn unquoted_list_splits_at_every_comma(line in "[a-z,= ]{0,40}") {
            let plain: Vec<_> = line.split(',').map(str::trim).filter(|m| !m.is_empty()).collect();
            proptest::prop_assert_eq!(split_list_members(&line).collect::<Vec<_>>(), plain);
        }
    }
}
