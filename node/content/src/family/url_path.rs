//! Splits a URL's path and query into the parts that are examined to recognise packages and repository metadata.

use std::borrow::Cow;

use crate::Url;

/// The last segments of a URL's path. They are percent-decoded only for matching: the cache key keeps the client's
/// spelling.
#[derive(Debug)]
pub(super) struct UrlPath<'a> {
    /// The file name. Empty if the path ends with a slash.
    pub(super) name: Cow<'a, str>,
    pub(super) parent: Cow<'a, str>,
    pub(super) grandparent: Cow<'a, str>,
    /// The directory part of the path, exactly as the client sent it.
    dirs: &'a str,
    query: &'a str,
}

impl<'a> UrlPath<'a> {
    pub(super) fn from_url(url: &'a Url) -> Self {
        let (dirs, name) = url.path().rsplit_once('/').unwrap_or_default();
        let mut ancestors = dirs.rsplit('/').map(percent_decode);
        let parent = ancestors.next().unwrap_or_default();
        let grandparent = ancestors.next().unwrap_or_default();
        Self { name: percent_decode(name), parent, grandparent, dirs, query: url.query().unwrap_or_default() }
    }

    /// Returns the URL path of a file called `name` in the same directory.
    pub(super) fn with_file_name<'n>(&'n self, name: &'n str) -> UrlPath<'n> {
        let parent = Cow::Borrowed(&*self.parent);
        let grandparent = Cow::Borrowed(&*self.grandparent);
        UrlPath { name: name.into(), parent, grandparent, ..*self }
    }

    /// Returns the full path, with only the file name percent-decoded.
    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.dirs, self.name)
    }

    /// Returns the directory names in the path, outermost first.
    pub(super) fn dirs(&self) -> impl Iterator<Item = &'a str> {
        self.dirs.split('/').skip(1)
    }

    /// Returns the query parameters as names with optional values.
    pub(super) fn query_parameters(&self) -> impl Iterator<Item = (&'a str, Option<&'a str>)> {
        let parts = self.query.split('&').filter(|part| !part.is_empty());
        parts.map(|part| part.split_once('=').map_or((part, None), |(name, value)| (name, Some(value))))
    }

    pub(super) fn has_query(&self) -> bool {
        self.query_parameters().next().is_some()
    }

    /// Returns the name of the directory that contains `grandparent`.
    pub(super) fn great_grandparent(&self) -> &'a str {
        self.dirs.rsplit('/').nth(2).unwrap_or_default()
    }

    /// Returns whether the query has `parameter` with a non-empty value.
    pub(super) fn has_query_parameter(&self, parameter: &str) -> bool {
        self.query_parameters().any(|(name, value)| name == parameter && value.is_some_and(|value| !value.is_empty()))
    }
}

/// Decodes percent escapes of visible ASCII characters and leaves all others unchanged. `%2F` also stays encoded,
/// because it is part of its segment and not a separator (RFC 3986 2.2).
fn percent_decode(segment: &str) -> Cow<'_, str> {
    if !segment.contains('%') {
        return segment.into();
    }
    let mut out = String::with_capacity(segment.len());
    let mut rest = segment;
    while let Some((before, after)) = rest.split_once('%') {
        out.push_str(before);
        let byte = after.get(..2).filter(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
        match byte.and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) if byte.is_ascii_graphic() && byte != b'/' => {
                out.push(char::from(byte));
                rest = &after[2..];
            }
            _ => {
                out.push('%');
                rest = after;
            }
        }
    }
    out.push_str(rest);
    out.into()
}
