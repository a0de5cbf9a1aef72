//! Recognises secrets in URLs: user names and passwords, keys in query strings, and tokens in paths. Clients never send
//! such a URL to a node, and logs show it redacted.
//!
//! The shell scripts and package manager plugins on clients apply the same rules. `tests/fixtures/private_urls.txt` has
//! test cases for all implementations.

use std::borrow::Cow;
use std::net::Ipv4Addr;

use crate::by_digest::{CACHE_KEY_PATH_SEGMENT, parse_digest};

/// The placeholder that replaces a secret.
const SECRET_PLACEHOLDER: &str = "***";

/// How far a text is searched for the end of a login with unencoded symbols. The limit keeps the search linear.
const MALFORMED_LOGIN_CHARS_MAX: usize = 512;

/// A query parameter is treated as a secret if its name contains one of these words.
const SECRET_PARAMETER_KEYWORDS: [&str; 9] =
    ["token", "key", "auth", "passw", "pwd", "sig", "secret", "credential", "session"];

/// The query parameters that select mirrors in the URL of a mirror list or metalink, separated by spaces.
const MIRROR_SELECTION_PARAMETERS: &str =
    "repo arch release version platform section source debug infra content protocol country cc countme";

/// Returns whether `url` must never be sent to a node, because it contains a user name, a token in its path, or a query
/// string. Any query counts, because a secret in it cannot always be recognised.
pub fn is_private_url(url: &str) -> bool {
    url.contains('?') || has_secret(url)
}

/// Returns whether the URL of a mirror list or metalink must never be sent to a node, because it may contain a secret.
/// A query string is allowed if all its parameters are known to select mirrors, as `repo` and `arch` do.
pub fn is_private_mirror_list_url(url: &str) -> bool {
    let selects_mirrors = |parameter: &str| {
        parameter
            .split_once('=')
            .is_some_and(|(name, _)| MIRROR_SELECTION_PARAMETERS.split(' ').any(|known| known == name))
    };
    url.split_once('?').is_some_and(|(_, query)| !query.split('&').all(selects_mirrors)) || has_secret(url)
}

fn has_secret(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    login_length(rest).is_some() || redact_url(rest).is_some()
}

/// Replaces the login in one URL, address or request target with `***`, so that a message can repeat the value. The
/// value can be malformed, and does not need a scheme.
pub fn redact_login(value: &str) -> Cow<'_, str> {
    let without_scheme = value.split_once("://").filter(|(scheme, _)| !scheme.contains(':')).map_or(value, |it| it.1);
    let rest = skip_scheme_in_path(without_scheme.trim_start_matches('/'));
    let prefix = &value[..value.len() - rest.len()];
    if let Some(length) = login_length(rest) {
        return format!("{prefix}{SECRET_PLACEHOLDER}@{}", &rest[length..]).into();
    }
    // A request target ends at a `#` in its password, so the start of the password looks like an invalid port.
    match rest.split(['/', '?', '[']).next().and_then(|address| address.split_once(':')) {
        Some((user, port)) if !prefix.is_empty() && !port.bytes().all(|byte| byte.is_ascii_digit()) => {
            format!("{prefix}{user}:{SECRET_PLACEHOLDER}").into()
        }
        _ => value.into(),
    }
}

/// Skips a scheme that is written as a path segment, as in apt-cacher-ng's `http://HTTPS///HOST`.
fn skip_scheme_in_path(url: &str) -> &str {
    let skip = |scheme: &&str| url.split_at_checked(scheme.len()).filter(|it| it.0.eq_ignore_ascii_case(scheme));
    ["http//", "https//"].iter().find_map(skip).map_or(url, |(_, rest)| rest.trim_start_matches('/'))
}

/// Returns the length of `USER:PASSWORD@` at the start of `url`, even if the password has symbols that end a host name.
fn login_length(url: &str) -> Option<usize> {
    let authority = url.split(['/', '?', '#']).next().filter(|it| it.contains(':') && !it.starts_with('['))?;
    let address = authority.rsplit('@').next()?;
    let is_malformed = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    // After a valid address, `@` is usually part of the path, as in `/@v/list` or `/i18n/sr@latin.gz`. It ends a login
    // only inside the first path segment, as in `USER:12/34@HOST`, or before an unmistakable host.
    let ends_login = |at: &usize| {
        let Some(path) = url.get(authority.len() + 1..*at) else { return true };
        let is_in_first_segment = !path.is_empty() && !path.contains(['/', '?']);
        is_malformed || is_in_first_segment || starts_with_host(&url[at + 1..])
    };
    let at_signs = url.rmatch_indices('@').map(|(at, _)| at);
    at_signs.filter(|at| !url[*at..].starts_with("@sha256:")).find(ends_login).map(|at| at + 1)
}

/// Returns whether `text` starts with an IP address, or with a domain name that is followed by a port or a path.
fn starts_with_host(text: &str) -> bool {
    let host = text.split(['/', ':']).next().unwrap_or_default();
    let is_domain = host.rsplit_once('.').is_some_and(|(_, last)| last.bytes().all(|byte| byte.is_ascii_alphabetic()));
    let is_ip_address = host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
    is_ip_address || (is_domain && host.len() < text.len())
}

/// Redacts all URLs in `text`. Credentials are removed, and anything else that looks like a secret becomes `***`.
pub fn redact_secrets_in_urls(text: &str) -> Cow<'_, str> {
    let mut out = String::new();
    let mut copied = 0;
    let mut from = 0;
    while let Some(mut start) = text[from..].find("://").map(|at| from + at + 3) {
        start = text.len() - skip_scheme_in_path(&text[start..]).len();
        let word = text[start..].chars().take(MALFORMED_LOGIN_CHARS_MAX).take_while(|c| !c.is_whitespace());
        if let Some(length) = login_length(&text[start..start + word.map(char::len_utf8).sum::<usize>()]) {
            out.push_str(&text[copied..start]);
            start += length;
            copied = start;
        }
        let is_end = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '"' | '<' | '>' | '\\' | '`');
        let end = text[start..].find(is_end).map_or(text.len(), |len| start + len);
        let url = text[start..end].trim_end_matches([',', ';', ':', '.', ')']);
        if let Some(clean) = redact_url(url) {
            out.push_str(&text[copied..start]);
            out.push_str(&clean);
            copied = start + url.len();
        }
        from = end;
    }
    if copied == 0 {
        return Cow::Borrowed(text);
    }
    out.push_str(&text[copied..]);
    Cow::Owned(out)
}

/// Redacts the part of a URL that follows `://`. Returns `None` if it contains no secrets.
fn redact_url(url: &str) -> Option<String> {
    let (authority, rest) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
    let host = authority.rsplit('@').next().unwrap_or_default();
    let (path, query) = rest.split_once('?').map_or((rest, None), |(path, query)| (path, Some(query)));
    let clean_path = redact_path(path);
    let clean_query = query.and_then(redact_query);
    if host.len() == authority.len() && clean_path.is_none() && clean_query.is_none() {
        return None;
    }
    let mut clean = host.to_owned();
    clean += clean_path.as_deref().unwrap_or(path);
    if let Some(query) = query {
        clean.push('?');
        clean += clean_query.as_deref().unwrap_or(query);
    }
    Some(clean)
}

fn redact_path(path: &str) -> Option<String> {
    let segments: Vec<&str> = path.split('/').collect();
    // A node appends two segments to the URL of content that was requested by its digest.
    let source_length = match segments.as_slice() {
        [source @ .., CACHE_KEY_PATH_SEGMENT, digest] if parse_digest(digest).is_some() => source.len(),
        all => all.len(),
    };
    let before = |i: usize, back: usize| i.checked_sub(back).map_or("", |i| segments[i]);
    let is_secret = |i: usize| {
        let segment = segments[i];
        // Digests, timestamps and package file names look random but are not secret.
        let is_public = before(i, 2) == "by-hash"
            || matches!(before(i, 1), "guids" | "blobstore")
            || (i + 1 == source_length && segment.contains('.'))
            || segment.starts_with("sha256:");
        let is_marked_private = before(i, 1) == "priv" && !segment.is_empty();
        is_marked_private || (!is_public && looks_like_token(without_timestamp(segment)))
    };
    let end = segments.iter().position(|segment| *segment == "pool").map_or(source_length, |pool| pool + 1);
    let secrets: Vec<usize> = (0..end).filter(|i| is_secret(*i)).collect();
    let segment = |(i, segment): (usize, &&str)| {
        if secrets.contains(&i) { SECRET_PLACEHOLDER.into() } else { (*segment).to_owned() }
    };
    (!secrets.is_empty()).then(|| segments.iter().enumerate().map(segment).collect::<Vec<_>>().join("/"))
}

fn redact_query(query: &str) -> Option<String> {
    if !query.contains('=') {
        return (!query.is_empty() && query != SECRET_PLACEHOLDER).then(|| SECRET_PLACEHOLDER.into());
    }
    let is_secret = |name: &str, value: &str| {
        let name = name.to_ascii_lowercase();
        value != SECRET_PLACEHOLDER
            && !value.is_empty()
            && (SECRET_PARAMETER_KEYWORDS.iter().any(|key| name.contains(key)) || looks_like_token(value))
    };
    let mut found = false;
    let parameter = |parameter: &str| match parameter.split_once('=') {
        Some((name, value)) if is_secret(name, value) => {
            found = true;
            format!("{name}={SECRET_PLACEHOLDER}")
        }
        _ => parameter.to_owned(),
    };
    let clean: Vec<String> = query.split('&').map(parameter).collect();
    found.then(|| clean.join("&"))
}

/// Removes a leading timestamp such as `20261224T000000Z`, as used by repository snapshot archives.
fn without_timestamp(segment: &str) -> &str {
    let digits = |part: &str, len: usize| part.len() == len && part.bytes().all(|b| b.is_ascii_digit());
    let is_timestamp = |start: &str| start.split_once('T').is_some_and(|(day, time)| digits(day, 8) && digits(time, 6));
    segment.split_once('Z').filter(|(start, _)| is_timestamp(start)).map_or(segment, |(_, rest)| rest)
}

/// Returns whether `text` looks like a random token: hexadecimal, base32, base64, a UUID or a JSON Web Token.
fn looks_like_token(text: &str) -> bool {
    if text.split(['=', '&']).any(|part| part.starts_with("eyJ")) {
        return true;
    }
    // All of the token formats checked below are at least 8 characters long.
    if text.len() < 8 {
        return false;
    }
    let run = |is_part: fn(u8) -> bool, len: usize| text.as_bytes().split(|b| !is_part(*b)).any(|run| run.len() >= len);
    let is_hex = |b: &u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
    let is_uuid =
        |start: &[u8]| start.iter().enumerate().all(|(i, b)| if matches!(i, 8 | 13) { *b == b'-' } else { is_hex(b) });
    run(|b| matches!(b, b'A'..=b'Z' | b'2'..=b'7'), 16)
        || run(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'), 32)
        || text.as_bytes().windows(14).any(is_uuid)
        || text
            .as_bytes()
            .split(|b| !b.is_ascii_alphanumeric() && !b"_-".contains(b))
            .any(|run| count_case_and_digit_transitions(run) >= 4)
        || text.as_bytes().split(|b| !b.is_ascii_alphanumeric()).any(|word| {
            word.len() >= 12 && count_case_and_digit_transitions(word) >= 2 && !is_number_between_words(word)
        })
}

/// Counts transitions from lower case to upper case, and between letters and digits. Such transitions are rare in names
/// but frequent in random tokens.
fn count_case_and_digit_transitions(word: &[u8]) -> usize {
    let is_change = |a: u8, b: u8| match a {
        b'a'..=b'z' => b.is_ascii_uppercase() || b.is_ascii_digit(),
        b'A'..=b'Z' => b.is_ascii_digit(),
        b'0'..=b'9' => b.is_ascii_alphabetic(),
        _ => false,
    };
    let mut count = 0;
    let mut i = 1;
    while i < word.len() {
        let changed = is_change(word[i - 1], word[i]);
        count += usize::from(changed);
        // Skip ahead after a transition, so that no character is part of two transitions.
        i += 1 + usize::from(changed);
    }
    count
}

/// Returns whether `word` is a number between two lower-case words, such as `debian12bookworm`.
fn is_number_between_words(word: &[u8]) -> bool {
    let is_lowercase = |b: &&u8| b.is_ascii_lowercase();
    let before = word.iter().take_while(is_lowercase).count();
    let after = word.iter().rev().take_while(is_lowercase).count();
    let number = word.get(before..word.len() - after).unwrap_or_default();
    before > 0 && after > 0 && !number.is_empty() && number.iter().all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLASSIFIED_URL_FIXTURES: &str = include_str!("../../../tests/fixtures/private_urls.txt");

    #[test]
    fn urls_that_clients_treat_as_private_are_redacted() {
        for line in CLASSIFIED_URL_FIXTURES.lines() {
            let (kind, url) = line.split_once(' ').unwrap();
            let clean = redact_secrets_in_urls(url);
            assert_eq!(
                clean.contains(SECRET_PLACEHOLDER) || clean.len() < url.len(),
                kind == "private",
                "{line}: {clean}"
            );
            assert_eq!(redact_secrets_in_urls(&clean), clean, "redaction is idempotent");
        }
    }

    #[test]
    fn secrets_are_redacted_anywhere_in_a_text() {
        for (text, clean) in [
            ("http://HTTPS///me:pass@example.org/debian", "http://HTTPS///example.org/debian"),
            ("https://me:pass@example.org/debian", "https://example.org/debian"),
            ("https://dl.example.org/hV7sQ2pLx9KdTz4R/acme/deb/", "https://dl.example.org/***/acme/deb/"),
            ("https://dl.example.org/priv/acme/tools/debian", "https://dl.example.org/priv/***/tools/debian"),
            (
                "http://lab1:3142/HTTPS///dl.example.org/priv/x/deb",
                "http://lab1:3142/HTTPS///dl.example.org/priv/***/deb",
            ),
            ("https://example.org/list?repo=a&token=b", "https://example.org/list?repo=a&token=***"),
            ("https://example.org/p?kS2bQ7", "https://example.org/p?***"),
            (
                "url=\"https://example.org/hV7sQ2pLx9KdTz4R\" failed: http://u@example.net/a: gone",
                "url=\"https://example.org/***\" failed: http://example.net/a: gone",
            ),
            ("see https://example.org/priv/é, then ask", "see https://example.org/priv/***, then ask"),
        ] {
            assert_eq!(redact_secrets_in_urls(text), clean);
        }
        let layer =
            "https://example.org/v2/a/blobs/sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
        let snap = format!("https://example.org/hV7sQ2pLx9KdTz4R_2.snap/imirror-by-digest/sha3-384:{}", "a".repeat(96));
        for text in ["", "://", "http://", "no URL at all: hV7sQ2pLx9KdTz4R", layer, &snap] {
            assert_eq!(redact_secrets_in_urls(text), text);
        }
    }

    #[test]
    fn urls_are_classified_as_in_the_shared_table_of_private_urls() {
        for line in CLASSIFIED_URL_FIXTURES.lines() {
            let (kind, url) = line.split_once(' ').unwrap();
            assert_eq!(is_private_url(url), kind != "public", "{line}");
            assert_eq!(is_private_mirror_list_url(url), matches!(kind, "private" | "query"), "{line}");
        }
    }

    #[test]
    fn at_sign_in_a_path_or_an_image_name_is_not_a_login() {
        for url in ["http://example.org:81/@v/list", "http://[::1]/a@b", "http://a:81/b/sr@latin.gz", "a:b@sha256:0"] {
            assert_eq!((&*redact_login(url), &*redact_secrets_in_urls(url)), (url, url));
        }
    }

    #[test]
    fn password_that_looks_like_an_invalid_port_is_redacted() {
        assert_eq!(redact_login("http://ann:open/"), "http://ann:***");
    }

    #[test]
    fn password_that_looks_like_a_port_and_a_path_is_redacted() {
        for (password, host) in [("12/a", "host"), ("12#a", "example.org"), ("12/a/b", "192.0.2.1"), ("1/", "[::1]")] {
            let url = format!("http://ann:{password}@{host}");
            assert_eq!(redact_login(&url), format!("http://***@{host}"));
            assert_eq!(redact_secrets_in_urls(&url), format!("http://{host}"));
        }
    }

    proptest::proptest! {
        #[test]
        fn password_with_any_symbols_is_redacted(password in "[!-~é]{0,9}") {
            let url = format!("CORP\\tom:1{password}@example.org/a");
            assert_eq!(redact_secrets_in_urls(&format!("see http://{url} now")), "see http://example.org/a now");
            for prefix in ["", "/", "/HTTPS///", "http://", "http://HTTPS///"] {
                assert_eq!(redact_login(&format!("{prefix}{url}")), format!("{prefix}***@example.org/a"));
            }
        }
    }
}
