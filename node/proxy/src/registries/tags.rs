//! Resolves image tags. A tag can move at any time, so every request is checked with a HEAD request, which registries
//! do not count as a pull. The manifest is then fetched by digest. If the registry is down or rate-limits the node, the
//! tag resolves to its last known digest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::{Cause, Fault, is_temporary_failure};
use imirror_content::family::{ContentClass, ExpectedContent, RegistryPath, VersionSelector};
use imirror_content::repository::ResolvedUrl;
use imirror_content::rules::FetchPurpose;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::{Digest, Url};
use imirror_fetch::default_request_headers;
use imirror_store::{CacheEntry, CachedResponseHead};
use imirror_upstream::{Request, UpstreamResponse};

use super::{CONTENT_DIGEST_HEADER, RegistryCache, digest_header, manifest};
use crate::{ClientRequest, GeneratedCacheEntryKind, ProxyResponse, ResponseContent};

/// How long to wait for the registry if the manifest that the tag last resolved to is cached. After the timeout, that
/// manifest is served.
const TAG_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the manifest that a tag currently points to.
pub(super) async fn serve_manifest_by_tag(
    cache: &RegistryCache,
    request: &ClientRequest,
) -> Result<ProxyResponse, Fault> {
    if request.headers.contains_key(AUTHORIZATION) {
        return Ok(Box::pin(cache.proxy.handle(request.clone(), None)).await);
    }
    let last_known = LastKnownTagManifest::for_tag(&request.url)?;
    let cached = last_known.find(cache).await;
    let digest = match resolve_tag(cache, request, cached.is_some()).await {
        Ok(response) if response.status == StatusCode::OK => match content_digest_header(&response) {
            Some(digest) => digest,
            // Some old registries do not send `Docker-Content-Digest`.
            None => {
                return cache.proxy.forwarder.forward_without_caching(request).await;
            }
        },
        Ok(response) if !is_temporary_failure(response.status) => {
            last_known.remove(cache).await;
            // Forward the registry's error without `Content-Length`. The node sent a HEAD request, so it does not have
            // the body that this header announces.
            let mut client_response = ProxyResponse {
                content: ResponseContent::Text(Bytes::new()),
                ..cache.proxy.responder.pass_through_response(response)
            };
            client_response.headers.remove(CONTENT_LENGTH);
            return Ok(client_response);
        }
        failure => {
            let fault_from_status = |response: UpstreamResponse| {
                Fault::from_http_status(request.url.host(), response.status, &response.headers)
            };
            let fault = failure.map_or_else(|fault| fault, fault_from_status);
            let cached = match cached {
                Some(entry) => Some((entry.head.clone(), entry.digest.clone())),
                None => last_known.find_at_peers(cache, request).await,
            };
            let cached = cached.filter(|(head, _)| accepts_manifest_type(&request.headers, head));
            tracing::debug!(url = %request.url, %fault, "cannot revalidate the image tag with the registry; using its last known digest, if any");
            cached.and_then(|(_, digest)| digest).ok_or(fault)?
        }
    };
    let url = manifest_url_for_digest(&request.url, &digest)?;
    let request =
        ClientRequest { url: url.clone(), key: url.clone(), sources: vec![url], line: None, ..request.clone() };
    let mut client_response = manifest::serve_manifest_by_digest(&cache.proxy, &request, &digest).await?;
    client_response.headers.extend(digest_header(&digest));
    last_known.save(cache, &digest).await;
    Ok(client_response)
}

/// Sends a HEAD request for an image tag. If the manifest that the tag last resolved to is cached
/// (`has_cached_manifest`), fails fast when the registry is slow or down, so that this manifest can be served.
async fn resolve_tag(
    cache: &RegistryCache,
    client_request: &ClientRequest,
    has_cached_manifest: bool,
) -> Result<UpstreamResponse, Fault> {
    let mut headers = tag_lookup_headers(&client_request.headers);
    headers.extend(cache.hops.loop_detection_headers(&client_request.headers));
    let request = Request::new(Method::HEAD, client_request.url.clone(), headers, client_request.requester.clone());
    if !has_cached_manifest {
        return cache.upstreams.fetch(request).await;
    }
    if let Some(fault) = cache.host_health.known_outage_error(&client_request.url) {
        return Err(fault);
    }
    let response = client_request.requester.unless_silent_for(TAG_LOOKUP_TIMEOUT, cache.upstreams.fetch(request));
    response.await.unwrap_or_else(|| {
        let waited_ms = u64::try_from(TAG_LOOKUP_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        Err(Fault::new(Cause::NoResponse { host: client_request.url.host().into(), waited_ms }))
    })
}

/// Returns the default headers with the client's `Accept`, because a tag's digest may depend on the accepted formats.
fn tag_lookup_headers(client_headers: &HeaderMap) -> HeaderMap {
    let mut headers = default_request_headers();
    let accepted = client_headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect::<Vec<_>>();
    if !accepted.is_empty()
        && let Ok(accepted) = accepted.join(", ").parse()
    {
        headers.insert(ACCEPT, accepted);
    }
    headers
}

fn content_digest_header(response: &UpstreamResponse) -> Option<Digest> {
    Digest::parse(response.headers.get(CONTENT_DIGEST_HEADER)?.to_str().ok()?)
}

/// Returns whether the client accepts the media type of this manifest.
fn accepts_manifest_type(headers: &HeaderMap, manifest: &CachedResponseHead) -> bool {
    let Some(media_type) = manifest.headers.get(CONTENT_TYPE).and_then(|media_type| media_type.to_str().ok()) else {
        return true;
    };
    let mut accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).peekable();
    accepted.peek().is_none() || accepted.any(|accepted| accepted.contains(media_type) || accepted.contains("*/*"))
}

fn manifest_url_for_digest(tag: &Url, digest: &Digest) -> Result<Url, Fault> {
    let dir = tag.path().rsplit_once('/').map_or("", |(dir, _)| dir);
    tag.with_path_and_query(&format!("{dir}/{digest}")).map_err(Fault::from)
}

/// The internal URL under which the node caches the manifest that an image tag last resolved to. This URL is never
/// requested from upstream.
struct LastKnownTagManifest(Url);

impl LastKnownTagManifest {
    fn for_tag(tag: &Url) -> Result<Self, Fault> {
        GeneratedCacheEntryKind::LastManifest.cache_url_for(tag).map(Self)
    }

    async fn find(&self, cache: &RegistryCache) -> Option<Arc<CacheEntry>> {
        cache.store.lookup(self.0.key_hash()).await.unwrap_or_default()
    }

    /// Returns the headers and the digest of the manifest that a peer has cached for the tag.
    async fn find_at_peers(
        &self,
        cache: &RegistryCache,
        request: &ClientRequest,
    ) -> Option<(CachedResponseHead, Option<Digest>)> {
        let expected = ExpectedContent { class: ContentClass::ImmutableMetadata, selector: VersionSelector::Immutable };
        let resolved = ResolvedUrl { key: self.0.clone(), sources: Vec::new() };
        let needed = cache.planner.requirement_for(&self.0, expected, RequestDirectives::ONLY_IF_CACHED);
        let fetch = cache.planner.new_fetch_for(resolved, needed, FetchPurpose::Node);
        let download = cache.peers.fetch_only_from_peers(&fetch).await?;
        cache
            .proxy
            .responder
            .buffered_response(request, &fetch.needed, &download, RegistryPath::MANIFEST_BYTES_MAX)
            .await
            .ok()?;
        Some((download.object_metadata().head.clone(), download.object_metadata().digest.clone()))
    }

    async fn save(&self, cache: &RegistryCache, digest: &Digest) {
        let Some(key) = digest.content_cache_key() else { return };
        let store = &cache.store;
        let Some(manifest) = store.lookup(key).await.unwrap_or_default() else { return };
        if self.find(cache).await.is_none_or(|cached| cached.object != manifest.object) {
            store.add_key_for_object(&manifest, self.0.key_hash(), self.0.clone()).await;
        }
    }

    async fn remove(&self, cache: &RegistryCache) {
        let _ = cache.store.remove(self.0.key_hash()).await;
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn tag_lookup_accepts_only_the_formats_of_the_client() {
        for (formats, expected) in [(vec![], "*/*"), (vec!["a/b", "c/d"], "a/b, c/d")] {
            let mut client_headers = HeaderMap::new();
            for format in formats {
                client_headers.append(ACCEPT, HeaderValue::from_static(format));
            }
            let headers = tag_lookup_headers(&client_headers);
            assert_eq!(headers.get_all(ACCEPT).iter().count(), 1);
            assert_eq!(headers[ACCEPT], expected);
        }
    }
}
