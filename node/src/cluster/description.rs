//! Converts an object's metadata to and from the form in which nodes exchange it. The numeric codes of classes and
//! algorithms are their positions in `WIRE_CLASSES` and `WIRE_ALGORITHMS`, and must never change.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use imirror_protocol::transfer::{self, Description, HEADERS_MAX, HttpHeader};
use imirror_protocol::wire::{BoundedBytes, BoundedVec};

use crate::content::{Algorithm, Digest, KeyHash, Url};
use crate::family::Class;
use crate::store::Head;

const WIRE_CLASSES: [Class; 4] = [Class::Package, Class::ImmutableMetadata, Class::MutableMetadata, Class::Other];

const WIRE_ALGORITHMS: [Algorithm; 8] = [
    Algorithm::Md5,
    Algorithm::Sha1,
    Algorithm::Sha256,
    Algorithm::Sha512,
    Algorithm::Sha384,
    Algorithm::Blake2b256,
    Algorithm::OstreeFile,
    Algorithm::GoModule,
];

/// An object's metadata, decoded from a peer's description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectMetadata {
    pub url: Url,
    pub head: Head,
    pub class: Class,
    pub digest: Option<Digest>,
}

/// Encodes an object's metadata for a peer. Returns `None` if the headers are too many or too long for the protocol.
pub fn encode(url: &Url, head: &Head, class: Class, digest: Option<&Digest>) -> Option<Description> {
    let headers: Option<Vec<_>> =
        head.headers.iter().map(|(name, value)| HttpHeader::new(name.as_str().as_bytes(), value.as_bytes())).collect();
    let headers = headers.filter(|headers| headers.len() <= HEADERS_MAX)?;
    let digest = digest.map(|digest| transfer::Digest {
        algorithm: wire_code_of(&WIRE_ALGORITHMS, digest.algorithm()),
        bytes: BoundedBytes::truncated(digest.bytes()),
    });
    Some(Description {
        status: head.status.as_u16(),
        headers: BoundedVec::truncated(headers),
        class: wire_code_of(&WIRE_CLASSES, class),
        digest,
        name: BoundedBytes::truncated(url.as_str().as_bytes()),
    })
}

/// Decodes a peer's description of the object for `key`. Returns `None` if the description is invalid or belongs to
/// another key. An unknown class becomes `Class::Other`, and a digest with an unknown algorithm is dropped.
pub fn decode(key: &KeyHash, description: &Description) -> Option<ObjectMetadata> {
    let url = Url::parse(std::str::from_utf8(&description.name).ok()?).ok()?;
    let mut headers = HeaderMap::with_capacity(description.headers.len());
    for header in description.headers.iter() {
        headers.append(HeaderName::from_bytes(&header.name).ok()?, HeaderValue::from_bytes(&header.value).ok()?);
    }
    let head = Head { status: StatusCode::from_u16(description.status).ok()?, headers };
    let class = WIRE_CLASSES.get(usize::from(description.class)).copied().unwrap_or(Class::Other);
    let digest = match &description.digest {
        None => None,
        Some(digest) => match WIRE_ALGORITHMS.get(usize::from(digest.algorithm)) {
            Some(algorithm) => Some(Digest::new(*algorithm, &digest.bytes)?),
            None => None,
        },
    };
    let is_selected = url.key_hash() == *key || digest.as_ref().and_then(Digest::content_key) == Some(*key);
    is_selected.then_some(ObjectMetadata { url, head, class, digest })
}

fn wire_code_of<T: PartialEq>(all: &[T], one: T) -> u8 {
    // The fallback is never used, because the lists contain every class and algorithm.
    all.iter().position(|each| *each == one).and_then(|index| u8::try_from(index).ok()).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url() -> Url {
        Url::parse("http://example.org/a.rpm").unwrap()
    }

    fn decode_parts(description: &Description) -> Option<(Head, Class, Option<Digest>)> {
        let ObjectMetadata { url: encoded, head, class, digest } = decode(&url().key_hash(), description)?;
        assert_eq!(encoded, url());
        Some((head, class, digest))
    }

    fn head(headers: &[(&str, &str)]) -> Head {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        Head {
            status: StatusCode::OK,
            headers: HeaderMap::from_iter(headers.collect::<Vec<(HeaderName, HeaderValue)>>()),
        }
    }

    #[test]
    fn description_round_trips() {
        let mut several = head(&[("etag", "\"1\""), ("content-type", "text/plain")]);
        several.headers.append("link", "<a>".parse().unwrap());
        several.headers.append("link", "<b>".parse().unwrap());
        for (number, class) in WIRE_CLASSES.into_iter().enumerate() {
            for (width, algorithm) in WIRE_ALGORITHMS.into_iter().enumerate() {
                let digest = Digest::new(algorithm, &vec![9; algorithm.digest_len()]).unwrap();
                let encoded = encode(&url(), &several, class, Some(&digest)).unwrap();
                assert_eq!(
                    (usize::from(encoded.class), encoded.digest.as_ref().map(|d| d.algorithm)),
                    (number, Some(width as u8))
                );
                assert_eq!(decode_parts(&encoded), Some((several.clone(), class, Some(digest))));
            }
        }
        let encoded = encode(&url(), &several, Class::Package, None).unwrap();
        assert_eq!(decode_parts(&encoded), Some((several, Class::Package, None)));
    }

    #[test]
    fn invalid_description_is_refused_and_unknown_codes_are_tolerated() {
        let encoded = encode(&url(), &head(&[]), Class::Package, None).unwrap();
        let of = |algorithm, bytes: &[u8]| transfer::Digest { algorithm, bytes: BoundedBytes::truncated(bytes) };
        let wrong = [
            Description { status: 99, ..encoded.clone() },
            Description { name: BoundedBytes::truncated(b"http://example.org/b.rpm"), ..encoded.clone() },
            Description { name: BoundedBytes::truncated(b"nonsense"), ..encoded.clone() },
            Description { headers: BoundedVec::truncated(HttpHeader::new(b"no name", b"")), ..encoded.clone() },
            Description {
                headers: BoundedVec::truncated(HttpHeader::new(b"name", b"two\r\nlines")),
                ..encoded.clone()
            },
            Description { digest: Some(of(2, &[1; 31])), ..encoded.clone() },
        ];
        assert!(wrong.iter().all(|wrong| decode_parts(wrong).is_none()));
        let later = Description { class: 200, digest: Some(of(200, &[1; 3])), ..encoded };
        assert_eq!(decode_parts(&later), Some((head(&[]), Class::Other, None)));
    }

    #[test]
    fn metadata_with_oversized_headers_is_not_encoded() {
        let long = "x".repeat(transfer::HEADER_VALUE_MAX + 1);
        assert!(encode(&url(), &head(&[("a", &long)]), Class::Package, None).is_none());
        let names: Vec<_> = (0..=HEADERS_MAX).map(|i| format!("x-{i}")).collect();
        let many: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
        assert!(encode(&url(), &head(&many), Class::Package, None).is_none());
        assert!(encode(&url(), &head(&many[1..]), Class::Package, None).is_some());
    }
}
