//! Implements `Vary` (RFC 9111 4.1), which selects one of several cached responses for the same URL.

use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderName, VARY};
use http::{HeaderMap, HeaderValue, StatusCode};

use super::cache_control::split_list_members;
use super::storing::CachedResponseHead;
use crate::{KeyHash, Url};

/// Maximum number of header names in `Vary`. A longer list is treated like `*`.
const VARY_HEADER_NAMES_MAX: usize = 16;

/// Maximum number of variants cached for one URL.
pub(crate) const VARIANTS_PER_URL_MAX: usize = 16;

/// Returns the members of all `Vary` headers, without validating them.
pub(super) fn vary_members(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let members = headers.get_all(VARY).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    members.map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

/// Returns the sorted names of the request headers by which a response varies. Returns `None` if `Vary` is `*`, which
/// matches no request, or is invalid or too long. A response with a content coding always varies by `Accept-Encoding`.
pub fn vary_header_names(headers: &HeaderMap) -> Option<Vec<HeaderName>> {
    let mut names = Vec::new();
    for name in vary_members(headers) {
        // `HeaderName` accepts `*` as a valid name, so it must be rejected explicitly.
        if name.contains(&b'*') {
            return None;
        }
        names.push(HeaderName::from_bytes(name).ok()?);
    }
    let is_encoded = headers.get(CONTENT_ENCODING).is_some_and(|v| !v.as_bytes().eq_ignore_ascii_case(b"identity"));
    if is_encoded {
        names.push(ACCEPT_ENCODING);
    }
    names.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    names.dedup();
    (names.len() <= VARY_HEADER_NAMES_MAX).then_some(names)
}

/// The cache entry for a URL whose responses have a `Vary` header. Instead of a response, the entry holds the names of
/// the request headers that select a variant, and the keys of the cached variants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Variants {
    /// A value included in every variant's cache key, so that old variants become unreachable when this `Variants`
    /// record is lost or replaced.
    generation: String,
    /// The names of the request headers that select a variant. Sorted and never empty.
    names: Vec<HeaderName>,
    /// The cache keys of the variants, oldest first.
    keys: Vec<KeyHash>,
}

/// The result of adding a variant: the updated `Variants` record and the variant's cache key.
#[derive(Debug, PartialEq, Eq)]
pub struct AddedVariant {
    pub variants: Variants,
    pub key: KeyHash,
    /// The keys of variants that the caller should remove from the cache.
    pub superfluous: Vec<KeyHash>,
}

impl Variants {
    /// The HTTP status that marks a cache entry as a `Variants` record. Real responses with this status are never
    /// cached.
    const RECORD_MARKER_STATUS: StatusCode = StatusCode::CONTINUE;
    const KEY_SALT_HEADER: HeaderName = HeaderName::from_static("generation");
    const VARIANT_KEY_HEADER: HeaderName = HeaderName::from_static("variant");

    /// Decodes a `Variants` record from a cache entry's headers. Returns `None` if the entry is an ordinary response.
    pub fn from_cached_head(head: &CachedResponseHead) -> Option<Self> {
        let headers = &head.headers;
        let text = |value: &HeaderValue| value.to_str().ok().map(str::to_owned);
        let key = |value: &HeaderValue| u128::from_str_radix(value.to_str().ok()?, 16).ok();
        (head.status == Self::RECORD_MARKER_STATUS).then_some(())?;
        Some(Self {
            generation: headers.get(Self::KEY_SALT_HEADER).and_then(text)?,
            names: vary_header_names(headers).filter(|names| !names.is_empty())?,
            keys: headers
                .get_all(Self::VARIANT_KEY_HEADER)
                .iter()
                .filter_map(key)
                .map(|key| KeyHash(key.to_be_bytes()))
                .collect(),
        })
    }

    /// Encodes this `Variants` record as the headers of a cache entry.
    pub fn to_cached_head(&self) -> CachedResponseHead {
        let mut headers = HeaderMap::new();
        headers.extend(HeaderValue::try_from(&self.generation).ok().map(|value| (Self::KEY_SALT_HEADER, value)));
        for name in &self.names {
            headers.append(VARY, HeaderValue::from(name.clone()));
        }
        for key in &self.keys {
            if let Ok(value) = HeaderValue::try_from(format!("{:032x}", u128::from_be_bytes(key.0))) {
                headers.append(Self::VARIANT_KEY_HEADER, value);
            }
        }
        CachedResponseHead { status: Self::RECORD_MARKER_STATUS, headers }
    }

    /// Returns the cache key of the variant that `request` selects.
    pub fn variant_key(&self, url: &Url, request: &HeaderMap) -> KeyHash {
        // URLs and headers cannot contain line breaks, so requests with different header values never produce the same
        // text to hash.
        let mut text = format!("{}\n{}", url.as_str(), self.generation);
        for name in &self.names {
            text.push('\n');
            text.push_str(name.as_str());
            if let Some(value) = normalise_header(name, request) {
                text.push(':');
                text.push_str(&value);
            }
        }
        KeyHash::of(text.as_bytes())
    }

    /// Adds a variant to the `existing` variants of `url`. The variant is the response to `request`, and `names` are
    /// the headers in its `Vary`. If `names` has headers that the existing variants do not vary by, all existing
    /// variants are dropped, and `generation` becomes the new value that is mixed into the variants' cache keys.
    pub fn add(
        existing: Option<Self>,
        url: &Url,
        request: &HeaderMap,
        names: &[HeaderName],
        generation: String,
    ) -> AddedVariant {
        let previous = existing.unwrap_or(Self { generation: String::new(), names: Vec::new(), keys: Vec::new() });
        let mut all: Vec<_> = previous.names.iter().chain(names).cloned().collect();
        all.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        all.dedup();
        if all.len() > VARY_HEADER_NAMES_MAX {
            all = names.to_vec();
        }
        let (mut variants, mut superfluous) = if all == previous.names {
            (previous, Vec::new())
        } else {
            (Self { generation, names: all, keys: Vec::new() }, previous.keys)
        };
        let key = variants.variant_key(url, request);
        variants.keys.retain(|existing| *existing != key);
        variants.keys.push(key);
        let surplus = variants.keys.len().saturating_sub(VARIANTS_PER_URL_MAX);
        superfluous.extend(variants.keys.drain(..surplus));
        AddedVariant { variants, key, superfluous }
    }
}

/// Normalises a request header so that equivalent values are equal. Returns `None` for a missing header, which differs
/// from an empty one (RFC 9110 12.5.3). In `Accept-Encoding`, order and case are ignored.
fn normalise_header(name: &HeaderName, request: &HeaderMap) -> Option<String> {
    // Escape invalid UTF-8, because a lossy conversion would make different values equal.
    let text = |line: &[u8]| str::from_utf8(line).map_or_else(|_| line.escape_ascii().to_string(), str::to_owned);
    let lines: Vec<_> = request.get_all(name).iter().map(|line| text(line.as_bytes())).collect();
    if lines.is_empty() {
        return None;
    }
    let all: Vec<_> = lines.iter().flat_map(|line| split_list_members(line)).collect();
    if *name != ACCEPT_ENCODING {
        return Some(all.join(","));
    }
    let mut codings: Vec<_> = all.iter().map(|coding| coding.to_ascii_lowercase().replace([' ', '\t'], "")).collect();
    codings.sort();
    codings.dedup();
    Some(codings.join(","))
}

#[cfg(test)]
mod tests {
    use super::super::header_map;
    use super::*;

    #[test]
    fn vary_yields_sorted_names_or_none_if_unusable_rfc9110_12_5_5() {
        let names = |pairs| {
            vary_header_names(&header_map(pairs)).map(|n| n.iter().map(|n| n.to_string()).collect::<Vec<_>>().join(" "))
        };
        for (pairs, expected) in [
            (&[][..], Some("")),
            (&[("vary", "")], Some("")),
            (&[("vary", "Accept-Encoding")], Some("accept-encoding")),
            (&[("vary", "b, a,, a"), ("vary", "C")], Some("a b c")),
            (&[("vary", "*")], None),
            (&[("vary", "a"), ("vary", "b, *")], None),
            (&[("vary", "a b")], None),
            (&[("vary", "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p,q")], None),
        ] {
            assert_eq!(names(pairs).as_deref(), expected, "{pairs:?}");
        }
    }

    fn sample_url() -> Url {
        Url::parse("http://example.org/a").unwrap()
    }

    fn variants_varying_by(names: &[HeaderName]) -> Variants {
        Variants::add(None, &sample_url(), &HeaderMap::new(), names, "1".into()).variants
    }

    #[test]
    fn encoded_response_varies_by_accept_encoding() {
        assert_eq!(vary_header_names(&header_map(&[("content-encoding", "gzip")])), Some(vec![ACCEPT_ENCODING]));
        assert_eq!(vary_header_names(&header_map(&[("content-encoding", "identity")])), Some(vec![]));
        assert_eq!(vary_header_names(&header_map(&[("content-encoding", "gzip"), ("vary", "*")])), None);
    }

    #[test]
    fn equivalent_request_headers_select_the_same_variant_rfc9111_4_1() {
        let variants = variants_varying_by(&[ACCEPT_ENCODING, http::header::ACCEPT_LANGUAGE]);
        let key = |pairs| variants.variant_key(&sample_url(), &header_map(pairs));
        for (a, b, same) in [
            (&[][..], &[][..], true),
            (&[], &[("user-agent", "x")], true),
            (&[("accept-encoding", "gzip, br")], &[("accept-encoding", "br ,GZIP")], true),
            (&[("accept-encoding", "gzip, br")], &[("accept-encoding", "gzip"), ("accept-encoding", "br")], true),
            (&[("accept-encoding", "gzip;q=1")], &[("accept-encoding", "gzip; q=1")], true),
            (&[("accept-language", "de,en")], &[("accept-language", "de, en")], true),
            (&[("accept-language", "de,en")], &[("accept-language", "en,de")], false),
            (&[("accept-encoding", "gzip")], &[("accept-encoding", "br")], false),
            (&[("accept-encoding", "")], &[], false),
            (&[("accept-encoding", "a")], &[("accept-language", "a")], false),
        ] {
            assert_eq!(key(a) == key(b), same, "{a:?} {b:?}");
        }
        assert_ne!(key(&[]), sample_url().key_hash());
    }

    #[test]
    fn variants_record_round_trips_and_differs_from_a_response() {
        let mut list = variants_varying_by(&[ACCEPT_ENCODING, http::header::ACCEPT_LANGUAGE]);
        for coding in ["gzip", "br"] {
            let request = header_map(&[("accept-encoding", coding)]);
            list = Variants::add(Some(list), &sample_url(), &request, &[ACCEPT_ENCODING], "2".into()).variants;
        }
        assert_eq!((list.keys.len(), list.generation.as_str()), (3, "1"));
        let head = list.to_cached_head();
        assert_eq!(Variants::from_cached_head(&head), Some(list));
        assert_eq!(Variants::from_cached_head(&CachedResponseHead { status: StatusCode::OK, ..head.clone() }), None);
        assert_eq!(Variants::from_cached_head(&CachedResponseHead { headers: HeaderMap::new(), ..head }), None);
    }

    #[test]
    fn too_many_variants_evict_the_oldest() {
        let mut list = None;
        let mut keys = Vec::new();
        for i in 0..=VARIANTS_PER_URL_MAX {
            let request =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::try_from(format!("coding-{i}")).unwrap())]);
            let added = Variants::add(list, &sample_url(), &request, &[ACCEPT_ENCODING], "1".into());
            keys.push(added.key);
            let evicted: &[KeyHash] = if i == VARIANTS_PER_URL_MAX { &keys[..1] } else { &[] };
            assert_eq!(added.superfluous, evicted);
            list = Some(added.variants);
        }
        assert_eq!(list.unwrap().keys.len(), VARIANTS_PER_URL_MAX);
    }

    #[test]
    fn values_that_differ_only_in_invalid_utf8_select_different_variants() {
        let variants = variants_varying_by(&[http::header::COOKIE]);
        let key = |value: &[u8]| {
            let request = HeaderMap::from_iter([(http::header::COOKIE, HeaderValue::from_bytes(value).unwrap())]);
            variants.variant_key(&sample_url(), &request)
        };
        assert_ne!(key(b"user=ren\xe9"), key(b"user=ren\xe8"));
    }

    #[test]
    fn additional_vary_header_changes_all_keys() {
        let previous = variants_varying_by(&[ACCEPT_ENCODING]);
        let old = previous.variant_key(&sample_url(), &HeaderMap::new());
        let more = [http::header::ACCEPT_LANGUAGE];
        let after = Variants::add(Some(previous.clone()), &sample_url(), &HeaderMap::new(), &more, "2".into());
        assert_eq!(after.variants.names, [ACCEPT_ENCODING, http::header::ACCEPT_LANGUAGE]);
        assert_eq!(after.superfluous, [old]);
        assert_ne!(after.key, old);
        // A response that varies by fewer headers than the earlier responses, or by none, keeps the existing cache key.
        let less = Variants::add(Some(previous), &sample_url(), &HeaderMap::new(), &[], "2".into());
        assert_eq!((less.key, less.superfluous), (old, vec![]));
        // If the `Variants` record is lost, the old variants become unreachable.
        let lost = Variants::add(None, &sample_url(), &HeaderMap::new(), &[ACCEPT_ENCODING], "3".into());
        assert_ne!(lost.key, old);
    }

    proptest::proptest! {
        #[test]
        fn different_languages_select_different_variants(a in "[a-z]{0,6}", b in "[a-z]{0,6}") {
            let list = variants_varying_by(&[http::header::ACCEPT_LANGUAGE]);
            let key = |text: &str| {
                let value = HeaderValue::from_str(text).unwrap();
                list.variant_key(&sample_url(), &HeaderMap::from_iter([(http::header::ACCEPT_LANGUAGE, value)]))
            };
            proptest::prop_assert_eq!(key(&a) == key(&b), a == b);
        }
    }
}
