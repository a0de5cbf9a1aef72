//! Compares versions of a file using HTTP validators (RFC 9110 8.8).

use std::time::{Duration, SystemTime};

use http::header::{DATE, ETAG, HeaderName, IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED};
use http::{HeaderMap, HeaderValue};

use super::quirks::is_placeholder_date;
use crate::Digest;

/// The information that identifies one version of a file.
#[derive(Debug, Clone, Copy)]
pub struct FileVersion<'a> {
    /// The headers of the response that delivered this version.
    pub headers: &'a HeaderMap,
    pub total: Option<u64>,
    /// The expected digest, unless it covers only the unpacked content and so does not identify the file's exact bytes
    /// ([`Digest::identifies_exact_bytes`]).
    pub digest: Option<&'a Digest>,
}

/// How another version of a file relates to the one that the node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionOrder {
    Same,
    Newer,
    Older,
}

/// Maximum number of entity tags stored for one file.
const ETAGS_PER_FILE_MAX: usize = 8;

/// Returns the entity tags of a cached file. Servers behind one host name can use different tags for the same bytes.
/// Clients receive the first tag.
pub(super) fn etags(headers: &HeaderMap) -> impl Iterator<Item = &HeaderValue> {
    headers.get_all(ETAG).iter()
}

/// Returns whether the file has been seen with several entity tags, in which case a different tag does not imply a
/// different version.
pub fn has_several_etags(headers: &HeaderMap) -> bool {
    etags(headers).nth(1).is_some()
}

/// Adds the entity tags from another response that had the same content, up to `ETAGS_PER_FILE_MAX`.
pub fn add_etags(headers: &mut HeaderMap, other: &HeaderMap) {
    for tag in etags(other) {
        if etags(headers).count() < ETAGS_PER_FILE_MAX && etags(headers).all(|known| known != tag) {
            headers.append(ETAG, tag.clone());
        }
    }
}

impl FileVersion<'_> {
    /// Compares `theirs` with this version of a file, first by digest, then by entity tag and size, and then by
    /// `Last-Modified` and size. An earlier date means an older version, so that a lagging mirror cannot roll a
    /// repository back. An earlier date is not treated as older if this version's date is in the future according to
    /// the other server's clock. Any other difference counts as newer.
    ///
    /// Different tags from the same server mean different versions. If `same_server` is false, different tags prove
    /// nothing, because each mirror generates its own. Mirrors do preserve dates. If one size is unknown, matching tags
    /// still prove that the versions are the same, but matching dates do not.
    pub fn compare(self, theirs: FileVersion<'_>, same_server: bool) -> VersionOrder {
        let has_different_size = self.total.zip(theirs.total).is_some_and(|(ours, theirs)| ours != theirs);
        let tag = if self.headers.contains_key(ETAG) { theirs.headers.get(ETAG) } else { None };
        let same_tag =
            tag.map(|b| etags(self.headers).any(|a| a == b || etags_match_weakly(a.as_bytes(), b.as_bytes())));
        let etags_differ = same_server && same_tag == Some(false);
        let strong = tag.is_some_and(|b| etags(self.headers).any(|a| a == b) && !b.as_bytes().starts_with(b"W/"));
        let has_same_digest = self.digest.is_some() && self.digest == theirs.digest;
        let is_same_by_strong_tag = strong && !has_different_size;
        if has_same_digest || is_same_by_strong_tag {
            return VersionOrder::Same;
        }
        match (date_header(self.headers, LAST_MODIFIED), date_header(theirs.headers, LAST_MODIFIED)) {
            // A weak tag only guarantees equivalent meaning, so the dates must not differ either.
            (a, b) if same_tag == Some(true) && !has_different_size && (a == b || a.is_none() || b.is_none()) => {
                VersionOrder::Same
            }
            (Some(a), Some(b)) if a == b && theirs.total == self.total && !etags_differ => VersionOrder::Same,
            (Some(a), Some(b)) if b < a && !is_modified_date_in_future(a, theirs.headers) => VersionOrder::Older,
            _ => VersionOrder::Newer,
        }
    }

    /// Returns whether `theirs` is definitely a different version. A missing size or validator is not a contradiction.
    pub fn definitely_differs_from(self, theirs: FileVersion<'_>, same_server: bool) -> bool {
        let differs = |name| {
            let both = self.headers.get(&name).zip(theirs.headers.get(&name));
            both.is_some_and(|(ours, theirs)| ours != theirs)
        };
        self.total.zip(theirs.total).is_some_and(|(ours, theirs)| ours != theirs)
            || differs(LAST_MODIFIED)
            || (same_server && differs(ETAG))
    }
}

/// Returns whether `modified` is in the future according to the response's `Date`, allowing one day of clock skew. Such
/// a date cannot be used to order versions.
fn is_modified_date_in_future(modified: SystemTime, theirs: &HeaderMap) -> bool {
    date_header(theirs, DATE).is_some_and(|now| modified > now + Duration::from_secs(24 * 3600))
}

/// Returns whether the headers contain a validator for a conditional request.
pub fn has_validators(headers: &HeaderMap) -> bool {
    headers.contains_key(ETAG) || headers.contains_key(LAST_MODIFIED)
}

/// Returns whether changed content is certain to get a different entity tag. A date alone is not enough, because
/// reproducible builds give every version of a file the same date.
pub fn has_reliable_etag(headers: &HeaderMap) -> bool {
    headers.contains_key(ETAG) && !date_header(headers, LAST_MODIFIED).is_some_and(is_placeholder_date)
}

/// Returns the conditional headers for revalidating a cached response (RFC 9110 13.1).
pub fn conditional_headers(headers: &HeaderMap) -> HeaderMap {
    let mut conditions = HeaderMap::new();
    let tags: Vec<&[u8]> = etags(headers).map(HeaderValue::as_bytes).collect();
    if !tags.is_empty()
        && let Ok(tags) = HeaderValue::from_bytes(&tags.join(&b", "[..]))
    {
        conditions.insert(IF_NONE_MATCH, tags);
    }
    if let Some(date) = headers.get(LAST_MODIFIED) {
        conditions.insert(IF_MODIFIED_SINCE, date.clone());
    }
    conditions
}

/// Returns whether a 304 applies to the cached response (RFC 9111 4.3.4). If the 304 names another version, the caller
/// must repeat the request without conditions.
pub fn not_modified_confirms_cached_response(stored: &HeaderMap, headers: &HeaderMap) -> bool {
    match (headers.get(ETAG), headers.get(LAST_MODIFIED)) {
        // nginx weakens the tag of a response that it compresses, but not that of a 304. Some servers omit the quotes.
        (Some(theirs), _) => {
            etags(stored).any(|ours| ours == theirs || etags_match_weakly(ours.as_bytes(), theirs.as_bytes()))
        }
        (None, Some(theirs)) => stored.get(LAST_MODIFIED).is_none_or(|ours| ours == theirs),
        (None, None) => true,
    }
}

/// Compares entity tags strongly: they must be identical and not weak (RFC 9110 8.8.3.2).
pub(crate) fn etags_match_strongly(a: &[u8], b: &[u8]) -> bool {
    a == b && is_quoted_etag(a)
}

/// Compares entity tags weakly, ignoring any `W/` prefix (RFC 9110 8.8.3.2).
pub(crate) fn etags_match_weakly(a: &[u8], b: &[u8]) -> bool {
    let opaque = |tag: &'_ [u8]| tag.strip_prefix(b"W/").unwrap_or(tag).to_vec();
    let a = opaque(a);
    let b = opaque(b);
    a == b && is_quoted_etag(&a)
}

fn is_quoted_etag(tag: &[u8]) -> bool {
    tag.len() >= 2 && tag.starts_with(b"\"") && tag.ends_with(b"\"")
}

/// Parses a date header. Returns `None` if it is missing, repeated or invalid.
pub fn date_header(headers: &HeaderMap, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(single_header_value(headers, name)?.to_str().ok()?).ok()
}

/// Returns a header's value if the header occurs exactly once.
fn single_header_value(headers: &HeaderMap, name: HeaderName) -> Option<&HeaderValue> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?;
    values.next().is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_HTTP_DATE: &str = "Mon, 02 Jan 2023 12:00:00 GMT";
    const ELEVEN_AM_HTTP_DATE: &str = "Mon, 02 Jan 2023 11:00:00 GMT";

    fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v))).collect()
    }

    fn compare_versions_by_headers(
        ours: &[(&'static str, &'static str)],
        theirs: &[(&'static str, &'static str)],
        same_server: bool,
    ) -> VersionOrder {
        let length =
            theirs.iter().find(|(name, _)| *name == "content-length").map(|(_, length)| length.parse().unwrap());
        let ours = header_map(ours);
        let theirs = header_map(theirs);
        let version = |headers, total| FileVersion { headers, total, digest: None };
        version(&ours, Some(10)).compare(version(&theirs, length), same_server)
    }

    #[test]
    fn validators_decide_how_two_versions_compare() {
        let a = ("etag", "\"a\"");
        let b = ("etag", "\"b\"");
        let monday = ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT");
        let tuesday = ("last-modified", "Tue, 03 Jan 2023 03:04:05 GMT");
        let short = ("content-length", "10");
        let long = ("content-length", "11");
        let weak = ("etag", "W/\"a\"");
        let other_weak = ("etag", "W/\"b\"");
        for (ours, theirs, version) in [
            (vec![weak], vec![weak], VersionOrder::Same),
            (vec![weak, monday], vec![weak, monday, short], VersionOrder::Same),
            (vec![weak, monday], vec![weak, short], VersionOrder::Same),
            (vec![weak, monday], vec![weak, tuesday, short], VersionOrder::Newer),
            (vec![("etag", "bare")], vec![("etag", "bare"), short], VersionOrder::Same),
            (vec![weak], vec![a, short], VersionOrder::Same),
            (vec![weak], vec![weak, long], VersionOrder::Newer),
            (vec![weak, monday], vec![other_weak, monday, short], VersionOrder::Newer),
            (vec![a], vec![a, short], VersionOrder::Same),
            (vec![a], vec![a, long], VersionOrder::Newer),
            (vec![a], vec![b], VersionOrder::Newer),
            (vec![a, monday], vec![b, monday, short], VersionOrder::Newer),
            (vec![monday], vec![monday, short], VersionOrder::Same),
            (vec![monday], vec![monday, long], VersionOrder::Newer),
            (vec![monday], vec![monday], VersionOrder::Newer),
            (vec![monday], vec![tuesday], VersionOrder::Newer),
            (vec![tuesday], vec![monday], VersionOrder::Older),
            (vec![a, tuesday], vec![b, monday], VersionOrder::Older),
            (vec![tuesday], vec![monday, ("date", "Mon, 02 Jan 2023 03:04:05 GMT")], VersionOrder::Older),
            (vec![tuesday], vec![monday, ("date", "Mon, 02 Jan 2023 03:04:04 GMT")], VersionOrder::Newer),
            (vec![], vec![], VersionOrder::Newer),
            (vec![monday], vec![], VersionOrder::Newer),
        ] {
            assert_eq!(compare_versions_by_headers(&ours, &theirs, true), version, "{ours:?} {theirs:?}");
        }
        for (ours, theirs, version) in [
            (vec![a, monday], vec![b, monday, short], VersionOrder::Same),
            (vec![a, monday], vec![b, monday, long], VersionOrder::Newer),
            (vec![a, monday], vec![b, monday], VersionOrder::Newer),
            (vec![a, monday], vec![b, tuesday, short], VersionOrder::Newer),
            (vec![a, tuesday], vec![b, monday, short], VersionOrder::Older),
            (vec![a], vec![b, short], VersionOrder::Newer),
        ] {
            assert_eq!(compare_versions_by_headers(&ours, &theirs, false), version, "{ours:?} {theirs:?}");
        }
    }

    #[test]
    fn versions_are_distinguishable_only_by_etag_without_placeholder_date() {
        let tag = ("etag", "\"a\"");
        for (pairs, expected) in [
            (&[tag][..], true),
            (&[tag, ("last-modified", NOON_HTTP_DATE)], true),
            (&[("last-modified", NOON_HTTP_DATE)], false),
            (&[tag, ("last-modified", "Tue, 01 Jan 1980 00:00:00 GMT")], false),
            (&[], false),
        ] {
            assert_eq!(has_reliable_etag(&header_map(pairs)), expected, "{pairs:?}");
        }
    }

    #[test]
    fn a_304_confirms_only_the_version_it_names_rfc9111_4_3_4() {
        for (stored, not_modified, valid) in [
            (&[("etag", "\"a\"")][..], &[][..], true),
            (&[("etag", "\"a\"")], &[("etag", "\"a\"")], true),
            (&[("etag", "\"a\"")], &[("etag", "\"b\"")], false),
            (&[("etag", "abc")], &[("etag", "abc")], true),
            (&[("etag", "\"a\"")], &[("etag", "W/\"a\"")], true),
            (&[("etag", "W/\"a\"")], &[("etag", "W/\"a\"")], true),
            (&[("etag", "W/\"a\"")], &[("etag", "\"a\"")], true),
            (&[("etag", "W/\"a\"")], &[("etag", "\"b\"")], false),
            (&[("last-modified", NOON_HTTP_DATE)], &[("etag", "\"a\"")], false),
            (&[("last-modified", NOON_HTTP_DATE)], &[("last-modified", NOON_HTTP_DATE)], true),
            (&[("last-modified", NOON_HTTP_DATE)], &[("last-modified", ELEVEN_AM_HTTP_DATE)], false),
            (
                &[("etag", "\"a\""), ("last-modified", NOON_HTTP_DATE)],
                &[("etag", "\"a\""), ("last-modified", ELEVEN_AM_HTTP_DATE)],
                true,
            ),
            (&[("etag", "\"a\"")], &[("last-modified", ELEVEN_AM_HTTP_DATE)], true),
            (&[], &[], true),
        ] {
            assert_eq!(
                not_modified_confirms_cached_response(&header_map(stored), &header_map(not_modified)),
                valid,
                "{stored:?} {not_modified:?}"
            );
        }
    }
}
