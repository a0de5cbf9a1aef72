//! The media types of image manifests.

use http::HeaderValue;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The `Accept` header for manifests. A registry can refuse or convert a manifest whose media type is not listed.
pub const MANIFEST_ACCEPT_HEADER: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json, */*;q=0.5";

/// The JSON keys that distinguish the manifest formats.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestFormatKeys {
    media_type: Option<String>,
    manifests: Option<IgnoredAny>,
    config: Option<IgnoredAny>,
}

/// Returns the `mediaType` that a container image manifest declares. That key is optional in OCI manifests, so if it is
/// missing, the OCI media type is inferred from the other keys.
pub fn manifest_media_type(manifest: &[u8]) -> Option<HeaderValue> {
    let manifest: ManifestFormatKeys = serde_json::from_slice(manifest).ok()?;
    let kind = match manifest {
        ManifestFormatKeys { media_type: Some(kind), .. } => return HeaderValue::try_from(kind).ok(),
        ManifestFormatKeys { manifests: Some(_), .. } => "application/vnd.oci.image.index.v1+json",
        ManifestFormatKeys { config: Some(_), .. } => "application/vnd.oci.image.manifest.v1+json",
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
            let got = manifest_media_type(manifest.as_bytes());
            assert_eq!(got.as_ref().map(|kind| kind.to_str().unwrap()), kind, "{manifest}");
        }
    }
}
