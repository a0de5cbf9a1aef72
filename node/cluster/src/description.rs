//! Converts an object's metadata to and from the form in which nodes exchange it. The numeric codes of content classes
//! and digest algorithms are their positions in `CONTENT_CLASSES_BY_WIRE_CODE` and `DIGEST_ALGORITHMS_BY_WIRE_CODE`,
//! and must never change.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use imirror_content::family::ContentClass;
use imirror_content::{Algorithm, Digest, KeyHash, Url};
use imirror_protocol::transfer::{self, HEADERS_PER_OBJECT_MAX, HttpHeader, ObjectDescription};
use imirror_protocol::wire::{BoundedBytes, BoundedVec};
use imirror_store::{CacheEntry, CachedResponseHead};

const CONTENT_CLASSES_BY_WIRE_CODE: [ContentClass; 4] =
    [ContentClass::Package, ContentClass::ImmutableMetadata, ContentClass::MutableMetadata, ContentClass::Other];

const DIGEST_ALGORITHMS_BY_WIRE_CODE: [Algorithm; 10] = [
    Algorithm::Md5,
    Algorithm::Sha1,
    Algorithm::Sha256,
    Algorithm::Sha512,
    Algorithm::Sha384,
    Algorithm::Blake2b256,
    Algorithm::OstreeFile,
    Algorithm::GoModule,
    Algorithm::Sha3_384,
    Algorithm::ApkIdentity,
];

/// The URL, response headers, content class and digest of a cached object, as received from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectMetadata {
    pub url: Url,
    pub head: CachedResponseHead,
    pub class: ContentClass,
    pub digest: Option<Digest>,
}

/// Encodes an object's metadata for a peer. Returns `None` if the headers are too many or too long for the protocol.
pub fn encode_object_metadata(
    url: &Url,
    head: &CachedResponseHead,
    class: ContentClass,
    digest: Option<&Digest>,
) -> Option<ObjectDescription> {
    let headers: Option<Vec<_>> =
        head.headers.iter().map(|(name, value)| HttpHeader::new(name.as_str().as_bytes(), value.as_bytes())).collect();
    let headers = headers.filter(|headers| headers.len() <= HEADERS_PER_OBJECT_MAX)?;
    let digest = digest.map(|digest| transfer::Digest {
        algorithm: wire_code_of(&DIGEST_ALGORITHMS_BY_WIRE_CODE, digest.algorithm()),
        bytes: BoundedBytes::truncated(digest.bytes()),
    });
    Some(ObjectDescription {
        status: head.status.as_u16(),
        headers: BoundedVec::truncated(headers),
        class: wire_code_of(&CONTENT_CLASSES_BY_WIRE_CODE, class),
        digest,
        name: BoundedBytes::truncated(url.as_str().as_bytes()),
    })
}

/// Decodes the metadata that a peer sent for the object with the cache key `key`. Returns `None` if the metadata is
/// invalid or belongs to another key.
pub fn decode_object_metadata(key: &KeyHash, description: &ObjectDescription) -> Option<ObjectMetadata> {
    decode_description(description).filter(|metadata| is_key_of(key, &metadata.url, metadata.digest.as_ref()))
}

/// Like [`decode_object_metadata`], without the check of the key. An unknown content class becomes
/// `ContentClass::Other`, and a digest with an unknown algorithm is dropped.
pub(super) fn decode_description(description: &ObjectDescription) -> Option<ObjectMetadata> {
    let url = Url::parse(std::str::from_utf8(&description.name).ok()?).ok()?;
    let mut headers = HeaderMap::with_capacity(description.headers.len());
    for header in description.headers.iter() {
        headers.append(HeaderName::from_bytes(&header.name).ok()?, HeaderValue::from_bytes(&header.value).ok()?);
    }
    let head = CachedResponseHead { status: StatusCode::from_u16(description.status).ok()?, headers };
    let class =
        CONTENT_CLASSES_BY_WIRE_CODE.get(usize::from(description.class)).copied().unwrap_or(ContentClass::Other);
    let digest = match &description.digest {
        None => None,
        Some(digest) => match DIGEST_ALGORITHMS_BY_WIRE_CODE.get(usize::from(digest.algorithm)) {
            Some(algorithm) => Some(Digest::new(*algorithm, &digest.bytes)?),
            None => None,
        },
    };
    Some(ObjectMetadata { url, head, class, digest })
}

/// Returns whether `entry` is offered to peers. That applies to packages and repository metadata, except under the keys
/// that a node derives for its own use, such as those of signatures. A peer could not check such a key.
pub fn is_shared_with_peers(entry: &CacheEntry) -> bool {
    entry.class.is_repository_content() && is_key_of(&entry.key, &entry.url, entry.digest.as_ref())
}

fn is_key_of(key: &KeyHash, url: &Url, digest: Option<&Digest>) -> bool {
    url.key_hash() == *key || digest.and_then(Digest::content_cache_key) == Some(*key)
}

fn wire_code_of<T: PartialEq>(all: &[T], value: T) -> u8 {
    // The fallback value `u8::MAX` is never used, because `all` lists every content class or every digest algorithm.
    all.iter().position(|entry| *entry == value).and_then(|index| u8::try_from(index).ok()).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_url() -> Url {
        Url::parse("http://example.org/a.rpm").unwrap()
    }

    fn decode_example_metadata(
        description: &ObjectDescription,
    ) -> Option<(CachedResponseHead, ContentClass, Option<Digest>)> {
        let ObjectMetadata { url: encoded, head, class, digest } =
            decode_object_metadata(&example_url().key_hash(), description)?;
        assert_eq!(encoded, example_url());
        Some((head, class, digest))
    }

    fn example_response_head(headers: &[(&str, &str)]) -> CachedResponseHead {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        CachedResponseHead {
            status: StatusCode::OK,
            headers: HeaderMap::from_iter(headers.collect::<Vec<(HeaderName, HeaderValue)>>()),
        }
    }

    #[test]
    fn object_metadata_survives_encoding_and_decoding() {
        let mut head = example_response_head(&[("etag", "\"1\""), ("content-type", "text/plain")]);
        head.headers.append("link", "<a>".parse().unwrap());
        head.headers.append("link", "<b>".parse().unwrap());
        for (class_code, class) in CONTENT_CLASSES_BY_WIRE_CODE.into_iter().enumerate() {
            for (algorithm_code, algorithm) in DIGEST_ALGORITHMS_BY_WIRE_CODE.into_iter().enumerate() {
                let digest = Digest::new(algorithm, &vec![9; algorithm.digest_len()]).unwrap();
                let encoded = encode_object_metadata(&example_url(), &head, class, Some(&digest)).unwrap();
                assert_eq!(
                    (usize::from(encoded.class), encoded.digest.as_ref().map(|d| d.algorithm)),
                    (class_code, Some(algorithm_code as u8))
                );
                assert_eq!(decode_example_metadata(&encoded), Some((head.clone(), class, Some(digest))));
            }
        }
        let encoded = encode_object_metadata(&example_url(), &head, ContentClass::Package, None).unwrap();
        assert_eq!(decode_example_metadata(&encoded), Some((head, ContentClass::Package, None)));
    }

    #[test]
    fn invalid_metadata_is_refused_but_unknown_class_or_algorithm_is_tolerated() {
        let encoded =
            encode_object_metadata(&example_url(), &example_response_head(&[]), ContentClass::Package, None).unwrap();
        let digest_with =
            |algorithm, bytes: &[u8]| transfer::Digest { algorithm, bytes: BoundedBytes::truncated(bytes) };
        let wrong = [
            ObjectDescription { status: 99, ..encoded.clone() },
            ObjectDescription { name: BoundedBytes::truncated(b"http://example.org/b.rpm"), ..encoded.clone() },
            ObjectDescription { name: BoundedBytes::truncated(b"nonsense"), ..encoded.clone() },
            ObjectDescription { headers: BoundedVec::truncated(HttpHeader::new(b"no name", b"")), ..encoded.clone() },
            ObjectDescription {
                headers: BoundedVec::truncated(HttpHeader::new(b"name", b"two\r\nlines")),
                ..encoded.clone()
            },
            ObjectDescription { digest: Some(digest_with(2, &[1; 31])), ..encoded.clone() },
        ];
        assert!(wrong.iter().all(|wrong| decode_example_metadata(wrong).is_none()));
        let later = ObjectDescription { class: 200, digest: Some(digest_with(200, &[1; 3])), ..encoded };
        assert_eq!(decode_example_metadata(&later), Some((example_response_head(&[]), ContentClass::Other, None)));
    }

    #[test]
    fn metadata_with_oversized_headers_is_not_encoded() {
        let long = "x".repeat(transfer::HEADER_VALUE_MAX + 1);
        assert!(
            encode_object_metadata(
                &example_url(),
                &example_response_head(&[("a", &long)]),
                ContentClass::Package,
                None
            )
            .is_none()
        );
        let names: Vec<_> = (0..=HEADERS_PER_OBJECT_MAX).map(|i| format!("x-{i}")).collect();
        let many: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
        assert!(
            encode_object_metadata(&example_url(), &example_response_head(&many), ContentClass::Package, None)
                .is_none()
        );
        assert!(
            encode_object_metadata(&example_url(), &example_response_head(&many[1..]), ContentClass::Package, None)
                .is_some()
        );
    }
}
