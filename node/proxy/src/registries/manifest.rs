//! Serves manifests by digest. A manifest is small, and a client relies on everything in it, so it is read and verified
//! completely before the response begins.

use http::StatusCode;
use http::header::CONTENT_TYPE;
use imirror_base::fault::{Cause, Fault};
use imirror_common::hashing::digest_of;
use imirror_common::registry::manifest_media_type;
use imirror_content::Digest;
use imirror_content::family::RegistryPath;

use crate::{ClientRequest, Proxy, ProxyResponse};

/// Returns the manifest with this digest, which the URL names. A damaged copy in the cache is replaced.
pub(super) async fn serve_manifest_by_digest(
    proxy: &Proxy,
    request: &ClientRequest,
    digest: &Digest,
) -> Result<ProxyResponse, Fault> {
    match read_and_verify_manifest(proxy, request, digest).await {
        Err(Fault { cause: Cause::Corrupt { .. }, .. }) => read_and_verify_manifest(proxy, request, digest).await,
        response => response,
    }
}

async fn read_and_verify_manifest(
    proxy: &Proxy,
    request: &ClientRequest,
    digest: &Digest,
) -> Result<ProxyResponse, Fault> {
    // Without boxing, the nested futures for a tag overflow the stack of an unoptimised build.
    let mut response = Box::pin(proxy.handle(request.as_unconditional_get(), None)).await;
    if response.status != StatusCode::OK {
        return Ok(response);
    }
    let bytes = proxy.responder.buffer_body(&mut response, RegistryPath::MANIFEST_BYTES_MAX).await?;
    let got = digest_of(digest.algorithm(), &bytes);
    if got.as_ref() != Some(digest) {
        let host = request.url.host().into();
        let expected = digest.to_string().into();
        let got = got.map(|got| got.to_string()).unwrap_or_default().into();
        return Err(Fault::new(Cause::WrongDigest { host, expected, got }));
    }
    // Derive the media type from the content, because a manifest that was first requested as a blob was cached without
    // a media type.
    if let Some(media_type) = manifest_media_type(&bytes) {
        response.headers.insert(CONTENT_TYPE, media_type);
    }
    Ok(response)
}
