//! Serves manifests by digest. A manifest is small, and a client relies on everything in it, so it is read and verified
//! completely before the response begins.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use sha2::{Digest as _, Sha256, Sha512};

use crate::content::{Algorithm, Digest};
use crate::family::RegistryPath;
use crate::fault::{Cause, Fault};
use crate::proxy::{ClientRequest, Proxy, ProxyResponse};

/// Returns the manifest with this digest, which the URL names. A damaged copy in the cache is replaced.
pub(super) async fn get(proxy: &Proxy, request: &ClientRequest, digest: &Digest) -> Result<ProxyResponse, Fault> {
    match read_and_verify(proxy, request, digest).await {
        Err(Fault { cause: Cause::Corrupt { .. }, .. }) => read_and_verify(proxy, request, digest).await,
        reply => reply,
    }
}

async fn read_and_verify(proxy: &Proxy, request: &ClientRequest, digest: &Digest) -> Result<ProxyResponse, Fault> {
    let mut reply = proxy.handle(request.for_whole_content(), None).await;
    if reply.status != StatusCode::OK {
        return Ok(reply);
    }
    let bytes = proxy.buffer_body(&mut reply, RegistryPath::MANIFEST_MAX).await?;
    let got = digest_of(digest.algorithm(), &bytes);
    if got.as_ref() != Some(digest) {
        let (host, expected) = (request.url.host().into(), digest.to_string().into());
        let got = got.map(|got| got.to_string()).unwrap_or_default().into();
        return Err(Fault::new(Cause::WrongDigest { host, expected, got }));
    }
    // Derive the media type from the content, because a manifest that was first requested as a blob was cached without
    // one.
    if let Some(kind) = kind_of(&bytes) {
        reply.headers.insert(CONTENT_TYPE, kind);
    }
    Ok(reply)
}

fn digest_of(algorithm: Algorithm, bytes: &[u8]) -> Option<Digest> {
    match algorithm {
        Algorithm::Sha256 => Digest::new(algorithm, &Sha256::digest(bytes)),
        Algorithm::Sha512 => Digest::new(algorithm, &Sha512::digest(bytes)),
        _ => None,
    }
}

/// The JSON keys that distinguish the manifest formats.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    media_type: Option<String>,
    manifests: Option<IgnoredAny>,
    config: Option<IgnoredAny>,
}

/// Returns the declared media type of a manifest, or else infers the OCI type, for which the declaration is optional.
fn kind_of(manifest: &[u8]) -> Option<HeaderValue> {
    let manifest: Manifest = serde_json::from_slice(manifest).ok()?;
    let kind = match manifest {
        Manifest { media_type: Some(kind), .. } => return HeaderValue::try_from(kind).ok(),
        Manifest { manifests: Some(_), .. } => "application/vnd.oci.image.index.v1+json",
        Manifest { config: Some(_), .. } => "application/vnd.oci.image.manifest.v1+json",
        _ => return None,
    };
    Some(HeaderValue::from_static(kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn media_type_is_derived_from_manifest_content() {
        for (manifest, kind) in [
            (r#"{"schemaVersion": 2, "mediaType": "a/b+json", "manifests": []}"#, Some("a/b+json")),
            (r#"{"schemaVersion": 2, "manifests": []}"#, Some("application/vnd.oci.image.index.v1+json")),
            (r#"{"config": {}, "layers": []}"#, Some("application/vnd.oci.image.manifest.v1+json")),
            (r#"{"schemaVersion": 1, "name": "a"}"#, None),
            (r#"{"mediaType": "a\nb"}"#, None),
            ("\x1f\u{fffd}", None),
        ] {
            let got = kind_of(manifest.as_bytes());
            assert_eq!(got.as_ref().map(|kind| kind.to_str().unwrap()), kind, "{manifest}");
        }
    }
}
