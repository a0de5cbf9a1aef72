//! Parses a login's URL file, and decides which URLs are below a base URL.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::HeaderValue;
use http::uri::PathAndQuery;
use imirror_content::Url;
use imirror_content::rules::build_files::may_leave_its_directory;
use imirror_upstream::Credentials;
use percent_encoding::percent_decode_str;

/// SLES has one URL for each repository, and a site uses a few dozen.
const BASE_URLS_MAX: usize = 1024;

/// One line of a URL file.
pub struct BaseUrl {
    /// The URL without its secrets. It ends with a slash.
    pub url: Url,
    /// The number of the line, by which a message names this URL to people who must not see its path.
    pub line: usize,
    pub(super) credentials: Credentials,
}

impl BaseUrl {
    /// Returns whether a request for `url` may carry this URL's secrets.
    pub fn covers(&self, url: &Url) -> bool {
        url.as_str().starts_with(self.url.as_str()) && !may_leave_its_directory(url)
    }

    pub fn has_password(&self) -> bool {
        self.credentials.authorization.is_some()
    }

    pub fn has_query(&self) -> bool {
        self.credentials.query.is_some()
    }
}

/// Parses lines of the form `https://[USER:PASSWORD@]HOST[:PORT]/PATH[?QUERY]`. The user and the password are
/// percent-encoded. Empty lines and lines that start with `#` are ignored.
///
/// # Errors
/// Returns a message with the number of the first wrong line, and never any of its text.
pub fn parse_url_file(text: &str) -> Result<Vec<BaseUrl>, String> {
    let mut bases = Vec::new();
    for (line, text) in (1..).zip(text.lines().map(str::trim)) {
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        if bases.len() == BASE_URLS_MAX {
            return Err(format!("there are more than {BASE_URLS_MAX} URLs; split them among several logins"));
        }
        let (url, credentials) = parse_line(text).map_err(|reason| format!("line {line}: {reason}"))?;
        bases.push(BaseUrl { url, line, credentials });
    }
    if bases.is_empty() {
        return Err("there is no URL; expected a line such as https://example.org/content/".into());
    }
    Ok(bases)
}

fn parse_line(text: &str) -> Result<(Url, Credentials), String> {
    let rest = text.strip_prefix("https://").ok_or("expected a URL that starts with https://")?;
    let (authority, tail) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
    // A password with a slash would otherwise become a host and a path, which messages show.
    let is_ambiguous = text.contains('#') || (tail.contains('@') && !authority.contains('@'));
    if is_ambiguous {
        return Err("write `/`, `?` and `#` in a password as %2F, %3F and %23, and `@` in a path as %40".into());
    }

    let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    let url = Url::from_parts(true, host, &format!("{}/", path.trim_end_matches('/'))).map_err(|it| it.to_string())?;
    if may_leave_its_directory(&url) || path.contains('$') {
        return Err("the path contains `..` or a variable; end the URL before that part".into());
    }
    if format!("/?{query}").parse::<PathAndQuery>().is_err() {
        return Err("the query contains characters that are not allowed in a URL".into());
    }

    let query = if query.is_empty() { None } else { Some(query.to_owned()) };
    Ok((url, Credentials { authorization: user.and_then(basic_authorization), query, tls: None }))
}

fn basic_authorization(user_and_password: &str) -> Option<HeaderValue> {
    let mut login: Vec<u8> = percent_decode_str(user_and_password).collect();
    if !user_and_password.contains(':') {
        login.push(b':');
    }
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(login))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_separated_from_the_url() {
        let bases =
            parse_url_file("# Vendor\n\nhttps://lab:s3%40ret@Example.org/a\n https://example.org?T-1=\n").unwrap();
        let urls: Vec<_> = bases.iter().map(|base| (base.url.as_str(), base.line)).collect();
        assert_eq!(urls, [("https://example.org/a/", 3), ("https://example.org/", 4)]);
        assert_eq!(bases[0].credentials.authorization.as_ref().unwrap(), "Basic bGFiOnMzQHJldA==");
        assert_eq!(bases[1].credentials.query.as_deref(), Some("T-1="));
    }

    #[test]
    fn error_names_the_line_without_its_text() {
        for line in [
            "http://lab:sesame@example.org/",
            "sesame",
            "https://sesame:12/34@example.org/",
            "https://lab:sesame#@example.org/",
            "https://lab:sesame@example.org:sesame/",
            "https://example.org/a/../?sesame",
            "https://example.org/$basearch/?sesame",
            "https://example.org/?sesame sesame",
        ] {
            let error = parse_url_file(&format!("\n{line}")).err().unwrap();
            assert!(error.starts_with("line 2: ") && !error.contains("sesame"), "{line}: {error}");
        }
        assert!(parse_url_file("# Nothing\n").is_err());
    }

    #[test]
    fn base_url_covers_only_its_own_directory() {
        let base = parse_url_file("https://example.org/a").unwrap().remove(0);
        let covers = |url: &str| base.covers(&Url::parse(url).unwrap());
        assert!(covers("https://example.org/a/b.rpm") && covers("https://EXAMPLE.org:443/a/"));
        for path in ["/ab/c", "/a", "/A/b", "/a/../b", "/a/%2e%2E/b", "/a/b%2f..%2f..%2fc", "/a/..;/b", "/a/b\\..\\c"] {
            assert!(!covers(&format!("https://example.org{path}")), "{path}");
        }
        for server in ["http://example.org", "https://example.org:8443", "https://example.org.example.net"] {
            assert!(!covers(&format!("{server}/a/b")), "{server}");
        }
    }
}
