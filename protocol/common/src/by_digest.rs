//! The request `GET /by-digest/ALGORITHM:HEX/HOST/PATH`, which means: send the content with this digest, which anybody
//! can download from `https://HOST/PATH`.
//!
//! The URL is only the client's claim, so a node never stores content under that URL. The node uses a *cache URL*
//! instead, which includes the digest. A request for the claimed URL itself can therefore never be answered with such
//! content.

use percent_encoding::percent_decode_str;

use crate::digest::{Algorithm, Digest};
use crate::url::{BadUrl, Url};

/// The first path segment of a request for content by its digest: `/by-digest/ALGORITHM:HEX/HOST/PATH`.
pub const REQUEST_PATH_SEGMENT: &str = "by-digest";

/// The path segment that separates the client's URL from the digest in the URL under which a node caches the content.
pub const CACHE_KEY_PATH_SEGMENT: &str = "imirror-by-digest";

const ACCEPTED_DIGEST_ALGORITHMS: [Algorithm; 4] =
    [Algorithm::Sha256, Algorithm::Sha512, Algorithm::Sha3_384, Algorithm::GoModule];

/// A path segment of at least this many hexadecimal digits is a commit or a hash, and is left out of displayed names.
const HASH_SEGMENT_DIGITS_MIN: usize = 32;

/// A client's request for content by its digest. The request has the digest, and the URL at which the client claims
/// that the content can be found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestRequest {
    pub digest: Digest,
    pub url: Url,
}

/// Why a request under `/by-digest/` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadDigestRequest {
    /// The digest in the request is missing or malformed. The message must contain `ALGORITHM:HEX`, because the client
    /// setup script looks for that text to detect whether a node supports `/by-digest/`.
    #[error("expected /by-digest/ALGORITHM:HEX/HOST/PATH, with a complete sha256, sha512, sha3-384 or h1 digest")]
    Digest,
    #[error("a request by digest must not have a query, because only public content is shared")]
    Query,
    #[error(transparent)]
    Url(#[from] BadUrl),
}

/// Parses `ALGORITHM:HEX` if the algorithm is one that `/by-digest/` requests accept.
pub fn parse_digest(text: &str) -> Option<Digest> {
    let (name, hex) = text.split_once(':')?;
    Digest::from_hex(ACCEPTED_DIGEST_ALGORITHMS.into_iter().find(|algorithm| algorithm.name() == name)?, hex)
}

impl DigestRequest {
    /// Parses the part of the request target that follows `/by-digest`.
    ///
    /// # Errors
    /// Fails if the digest or the URL is malformed, or if the URL has a query.
    pub fn parse(target: &str) -> Result<Self, BadDigestRequest> {
        let (digest, location) = target.trim_start_matches('/').split_once('/').ok_or(BadDigestRequest::Digest)?;
        let digest = parse_digest(digest).ok_or(BadDigestRequest::Digest)?;
        let url = Url::parse(&format!("https://{location}"))?;
        if url.query().is_some() { Err(BadDigestRequest::Query) } else { Ok(Self { digest, url }) }
    }

    /// Returns the path at which a node serves the content.
    pub fn request_path_on_node(&self) -> String {
        format!("/{REQUEST_PATH_SEGMENT}/{}/{}{}", self.digest, self.url.authority(), self.url.path_and_query())
    }

    /// Returns the URL under which a node stores the content. That URL starts with the source URL that the client
    /// named, so that purging the source URL as a prefix also removes this content.
    ///
    /// # Errors
    /// Fails if the result is too long for a URL.
    pub fn cache_url(&self) -> Result<Url, BadUrl> {
        Url::parse(&format!("{}/{CACHE_KEY_PATH_SEGMENT}/{}", self.url, self.digest))
    }

    /// Reverses [`Self::cache_url`]. Returns `None` for any other URL.
    pub fn from_cache_url(cache_url: &str) -> Option<Self> {
        let (directory, digest) = cache_url.rsplit_once('/')?;
        let url = directory.strip_suffix(CACHE_KEY_PATH_SEGMENT)?.strip_suffix('/')?;
        Some(Self { digest: parse_digest(digest)?, url: Url::parse(url).ok().filter(|url| url.query().is_none())? })
    }

    /// Returns a name to show to people: the path of the source URL, without commit IDs and hashes. The client chose
    /// the path, so the name is untrusted text.
    pub fn display_name(&self) -> String {
        let is_hash =
            |segment: &str| segment.len() >= HASH_SEGMENT_DIGITS_MIN && segment.bytes().all(|b| b.is_ascii_hexdigit());
        let segments: Vec<_> = self.url.path().split('/').filter(|it| !it.is_empty() && !is_hash(it)).collect();
        percent_decode_str(&segments.join("/")).decode_utf8_lossy().into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_path_and_cache_url_round_trip() {
        for digest in [format!("sha256:{}", "1".repeat(64)), format!("h1:{}", "2".repeat(64))] {
            let target = format!("/{digest}/hub.example.org:8443/lab/tiny/resolve/{}/a%20b.bin", "c".repeat(40));
            let request = DigestRequest::parse(&target).unwrap();
            assert_eq!(request.request_path_on_node(), format!("/by-digest{target}"));
            assert_eq!(request.display_name(), "lab/tiny/resolve/a b.bin");
            assert_eq!(DigestRequest::from_cache_url(request.url.as_str()), None);
            assert_eq!(DigestRequest::from_cache_url(request.cache_url().unwrap().as_str()), Some(request));
        }
    }

    #[test]
    fn weak_digests_queries_and_passwords_are_rejected() {
        let sha256 = format!("sha256:{}", "1".repeat(64));
        for target in [
            "/".to_owned(),
            format!("/{sha256}"),
            format!("/{sha256}/"),
            format!("/{sha256}0/example.org/a"),
            format!("/md5:{}/example.org/a", "1".repeat(32)),
            format!("/{sha256}/example.org/a?token=1"),
            format!("/{sha256}/user:secret@example.org/a"),
        ] {
            assert!(DigestRequest::parse(&target).is_err(), "{target}");
        }
    }
}
