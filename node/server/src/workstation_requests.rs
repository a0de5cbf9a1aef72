//! Reduces a workstation's request for a download to what any client could request.
//!
//! A server trusts another server's statement that a URL has a certain digest. From a workstation, that statement would
//! let any content with a matching digest be cached under any URL.

use imirror_cluster::description::{decode_object_metadata, encode_object_metadata};
use imirror_common::by_digest::DigestRequest;
use imirror_content::family::{ExpectedChecksum, classify_url};
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::CachedResponseHead;
use imirror_content::{Digest, KeyHash, Url};
use imirror_protocol::transfer::{DelegatedDownload, RequestingClient};
use imirror_upstream::package_manager_user_agent;

/// The download that this node performs for a peer.
pub(super) struct PermittedDownload {
    pub(super) key: KeyHash,
    pub(super) delegation: DelegatedDownload,
    /// The digest that the peer expects, if the download itself ignores it.
    pub(super) ignored_digest: Option<Digest>,
}

/// Returns the download that this node performs for a workstation, or `None` if it declines.
///
/// If neither the URL nor this node's metadata confirms the digest, an unlisted package is downloaded by its URL alone.
/// Any other file is then cached like one under `/by-digest/`.
pub(super) fn restrict_delegation(
    repos: &KnownRepositories,
    generations: &MetadataGenerations,
    key: &KeyHash,
    delegation: &DelegatedDownload,
) -> Option<PermittedDownload> {
    let claimed = decode_object_metadata(key, &delegation.description)?;
    let digest = claimed.digest?;
    let source = Url::parse(std::str::from_utf8(&delegation.source).ok()?).ok()?;

    let own_url = repos.resolve(&source).key;
    let own = classify_url(&own_url).expected_content();
    let own_digest = own.digest().cloned().or_else(|| Some(generations.current_checksum(&own_url)?.digest));
    let may_use_url =
        own.class.is_repository_content() && DigestRequest::from_cache_url(claimed.url.as_str()).is_none();
    let checksum = ExpectedChecksum { digest: digest.clone(), size: delegation.size };
    let (url, expected, ignored_digest) = if may_use_url && own_digest.as_ref() == Some(&digest) {
        (own_url, own.with_checksum(&checksum), None)
    } else if may_use_url && own_digest.is_none() && !own.may_change() {
        (own_url, own, Some(digest))
    } else {
        let url = DigestRequest { digest, url: source }.cache_url().ok()?;
        // Only some algorithms, and no URL with a query, can be requested by digest.
        DigestRequest::from_cache_url(url.as_str())?;
        let expected = classify_url(&url).expected_content();
        (url, expected, None)
    };

    let head = CachedResponseHead { headers: package_manager_user_agent(&claimed.head.headers), ..claimed.head };
    let restricted = DelegatedDownload {
        description: encode_object_metadata(&url, &head, expected.class, expected.digest())?,
        // The access rules then apply to the workstation's own address.
        client: RequestingClient::Unknown,
        ..delegation.clone()
    };
    Some(PermittedDownload { key: expected.cache_lookup_key(&url), delegation: restricted, ignored_digest })
}

#[cfg(test)]
mod tests {
    use http::header::{HOST, USER_AGENT};
    use http::{HeaderMap, HeaderValue, StatusCode};
    use imirror_base::os::clock::Clock;
    use imirror_content::Algorithm;
    use imirror_content::family::ContentClass;
    use imirror_fetch::fixtures::handles_caching_in;
    use imirror_protocol::wire::BoundedBytes;

    use super::*;

    #[tokio::test]
    async fn claimed_digest_is_never_combined_with_a_plain_url() {
        let dir = tempfile::tempdir().unwrap();
        let node = handles_caching_in(&dir, &Clock::system());
        let digest = Digest::new(Algorithm::Sha256, &[0xaa; 32]).unwrap();
        let headers = [(HOST, "other.example.org"), (USER_AGENT, "Debian APT-HTTP/1.3 (2.6.1)")];
        let headers: HeaderMap = headers.into_iter().map(|(name, it)| (name, HeaderValue::from_static(it))).collect();
        let head = CachedResponseHead { status: StatusCode::OK, headers };
        let cached_url = |claimed: &str, source: &str, digest: Option<&Digest>| {
            let claimed = Url::parse(claimed).unwrap();
            let delegation = DelegatedDownload {
                description: encode_object_metadata(&claimed, &head, ContentClass::Package, digest).unwrap(),
                source: BoundedBytes::truncated(source.as_bytes()),
                size: None,
                is_direct: false,
                client: RequestingClient::Node,
                run: 0,
            };
            let PermittedDownload { key, delegation: restricted, .. } =
                restrict_delegation(&node.repos, &node.generations, &claimed.key_hash(), &delegation)?;
            let metadata = decode_object_metadata(&key, &restricted.description).unwrap();
            assert_eq!(metadata.head.headers.keys().collect::<Vec<_>>(), [USER_AGENT]);
            assert_eq!(restricted.client, RequestingClient::Unknown);
            Some((metadata.url.to_string(), metadata.digest.is_some()))
        };

        let package = "http://deb.example.org/pool/a_1_all.deb";
        let other = "http://other.example.org/a_1_all.deb";
        let index = format!("http://deb.example.org/dists/stable/main/binary-amd64/by-hash/SHA256/{}", "a".repeat(64));
        let image = "http://deb.example.org/disk.iso";
        let by_digest = format!("{image}/imirror-by-digest/{digest}");
        assert_eq!(cached_url(package, package, Some(&digest)), Some((package.into(), false)));
        assert_eq!(cached_url(package, other, Some(&digest)), Some((other.into(), false)));
        assert_eq!(cached_url(package, &index, Some(&digest)), Some((index.clone(), true)));
        assert_eq!(cached_url(package, image, Some(&digest)), Some((by_digest, true)));
        assert_eq!(cached_url(package, &format!("{image}?a"), Some(&digest)), None);
        assert_eq!(cached_url(package, package, None), None);
    }
}
