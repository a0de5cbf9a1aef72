//! Computes Squid store IDs, so that Squid caches one copy of a package regardless of the mirror. The ID is based on
//! the digest in the repository's metadata or on the path within a configured repository. A file name alone is not
//! enough, because two repositories can have different files with the same name.
//!
//! Only immutable files get a store ID. Metadata that changes can differ between mirrors, so Squid caches it separately
//! for each mirror.

use http::{HeaderMap, Method};
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::repository::{KnownRepositories, MetadataGenerations, ResolvedUrl};
use imirror_proxy::{ClientRequest, Proxy};
use imirror_upstream::{Requester, Routes};
use tokio::sync::Semaphore;

/// The prefix of digest-based store IDs. The host cannot exist (RFC 2606 section 2), so these IDs never collide with
/// real URLs.
const DIGEST_STORE_ID_PREFIX: &str = "http://store-id.imirror.invalid";

/// Limits the metadata requests that are waiting for a response. Any client can ask for thousands of store IDs in one
/// request, and does not stay connected while the metadata is fetched.
static BACKGROUND_FETCHES: Semaphore = Semaphore::const_new(64);

/// Fetches, in the background, the metadata that a Squid client is requesting. The node needs the checksums in that
/// metadata to give identical packages on different mirrors the same store ID.
pub(crate) fn fetch_metadata_in_background(proxy: &Proxy, routes: &Routes, repos: &KnownRepositories, url: &Url) {
    if !matches!(classify_url(url).class, ContentClass::MutableMetadata | ContentClass::ImmutableMetadata) {
        return;
    }
    let Some(admitted) = super::admit(routes, repos, url) else { return };
    let Ok(permit) = BACKGROUND_FETCHES.try_acquire() else { return };
    let ResolvedUrl { key, sources } = repos.resolve(url);
    let method = Method::GET;
    let headers = HeaderMap::new();
    let request = ClientRequest {
        method,
        url: url.clone(),
        key,
        sources,
        names_mirror: true,
        headers,
        line: None,
        client: None,
        stated_digest: None,
        stated_mirror: None,
        needs_new_confirmation: false,
        requester: Requester::for_all_clients(&admitted),
    };
    let proxy = proxy.clone();
    // Discard the response, because the metadata only needs to be cached. The download runs in its own task, so it
    // continues.
    tasks::spawn("metadata for Squid", async move { drop((proxy.handle(request, None).await, permit)) });
}

/// Returns the store ID for `url`, or `None` if Squid should use the URL itself.
pub(crate) fn store_id(repos: &KnownRepositories, generations: &MetadataGenerations, url: &Url) -> Option<String> {
    let key = repos.resolve(url).key;
    let classified = classify_url(&key);
    if !matches!(classified.class, ContentClass::Package | ContentClass::ImmutableMetadata)
        || classified.expected_content().may_change()
    {
        return None;
    }
    let digest = classified.digest.or_else(|| Some(generations.current_checksum(&key)?.digest));
    let strong = digest.filter(|digest| digest.content_cache_key().is_some());
    match strong {
        Some(digest) => Some(format!("{DIGEST_STORE_ID_PREFIX}/{}", digest.to_string().replacen(':', "/", 1))),
        None => (key != *url).then(|| key.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::config::Repo;
    use std::collections::BTreeMap;

    const SHA256: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn store_id_for(url: &str) -> Option<String> {
        let upstreams = vec!["http://one.example.org/pub/lab".into(), "http://two.example.org/lab".into()];
        let lab =
            Repo { aliases: Vec::new(), upstreams, metalink: None, keyring: None, keep_fresh: None, read_only: false };
        let repos = KnownRepositories::new(&BTreeMap::from([("lab".to_owned(), lab)])).unwrap();
        store_id(&repos, &MetadataGenerations::default(), &Url::parse(url).unwrap())
    }

    #[test]
    fn mirrors_of_a_configured_repository_share_store_ids() {
        let one = "http://one.example.org/pub/lab/p/a-1.rpm";
        let two = "http://two.example.org/lab/p/a-1.rpm";
        assert_eq!((store_id_for(one), store_id_for(two)), (None, Some(one.to_owned())));
        assert_eq!(
            store_id_for("http://two.example.org/lab/q/a-1.rpm"),
            Some("http://one.example.org/pub/lab/q/a-1.rpm".into())
        );
        for other in [
            "http://three.example.org/lab/p/a-1.rpm",
            "http://two.example.org/other/p/a-1.rpm",
            "http://two.example.org/lab/repodata/repomd.xml",
            "http://two.example.org/lab/images/pxeboot/vmlinuz",
            "http://two.example.org/lab/index.html",
        ] {
            assert_eq!(store_id_for(other), None, "{other}");
        }
    }

    #[test]
    fn url_with_strong_digest_gets_digest_store_id() {
        for url in [
            format!("http://a.example.org/x/repodata/{SHA256}-primary.xml.zst"),
            format!("http://b.example.org/dists/stable/main/binary-amd64/by-hash/SHA256/{SHA256}"),
        ] {
            assert_eq!(store_id_for(&url), Some(format!("{DIGEST_STORE_ID_PREFIX}/sha256/{SHA256}")));
        }
        let weak = "http://a.example.org/dists/stable/by-hash/MD5Sum/0123456789abcdef0123456789abcdef";
        assert_eq!(store_id_for(weak), None, "MD5 collisions can be forged");
    }
}
