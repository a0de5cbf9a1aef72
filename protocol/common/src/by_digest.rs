//! The request `GET /by-digest/ALGORITHM:HEX/HOST/PATH`, which means: send the content with this digest, which anybody
//! can download from `https://HOST/PATH`.
//!
//! The URL is only the client's claim, so a node never stores content under that URL. The node uses a *cache URL*
//! instead, which includes the digest. A request for the claimed URL itself can therefore never be answered with such
//! content.

use percent_encoding::percent_decode_str;

use crate::digest::{Algorithm, Digest};
use crate::url::{BadUrl, Url};

/// The first segment of the request's path.
pub const FIRST_PATH_SEGMENT: &str = "by-digest";

/// The path segment that separates the client's URL from the digest in the URL under which a node caches the content.
pub const CACHE_URL_DIRECTORY: &str = "imirror-by-digest";

const ACCEPTED_ALGORITHMS: [Algorithm; 3] = [Algorithm::Sha256, Algorithm::Sha512, Algorithm::GoModule];

/// A path segment of at least this many hexadecimal digits is a commit or a hash, and is left out of displayed names.
const HASH_SEGMENT_DIGITS_MIN: usize = 32;

/// A digest, and the URL at which the client claims that the content can be found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestRequest {
    pub digest: Digest,
    pub url: Url,
}

/// Why a request under `/by-digest/` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadDigestRequest {
    /// The setup script recognises a node that supports the request by `ALGORITHM:HEX` in this message.
    #[error("expected /by-digest/ALGORITHM:HEX/HOST/PATH, with a complete sha256, sha512 or h1 digest")]
    Digest,
    #[error("a request by digest must not have a query, because only public content is shared")]
    Query,
    #[error(transparent)]
    Url(#[from] BadUrl),
}

/// Parses `ALGORITHM:HEX` for the algorithms that the request accepts.
pub fn parse_digest(text: &str) -> Option<Digest> {
    let (name, hex) = text.split_once(':')?;
    Digest::from_hex(ACCEPTED_ALGORITHMS.into_iter().find(|algorithm| algorithm.name() == name)?, hex)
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
    pub fn path_on_node(&self) -> String {
        format!("/{FIRST_PATH_SEGMENT}/{}/{}{}", self.digest, self.url.authority(), self.url.path_and_query())
    }

    /// Returns the URL under which a node stores the content. It starts with the claimed URL, so that a purge of that
    /// prefix includes it.
    ///
    /// # Errors
    /// Fails if the result is too long for a URL.
    pub fn cache_url(&self) -> Result<Url, BadUrl> {
        Url::parse(&format!("{}/{CACHE_URL_DIRECTORY}/{}", self.url, self.digest))
    }

    /// Reverses [`Self::cache_url`]. Returns `None` for any other URL.
    pub fn from_cache_url(cache_url: &str) -> Option<Self> {
        let (directory, digest) = cache_url.rsplit_once('/')?;
        let url = directory.strip_suffix(CACHE_URL_DIRECTORY)?.strip_suffix('/')?;
        Some(Self { digest: parse_digest(digest)?, url: Url::parse(url).ok().filter(|url| url.query().is_none())? })
    }

    /// Returns a name to show to people: the claimed path without commits and hashes. The client chose the path, so the
    /// name is untrusted text.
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
            assert_eq!(request.path_on_node(), format!("/by-digest{target}"));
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
