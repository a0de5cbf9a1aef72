//! The parts of the OCI Distribution Specification that a mirror of container registries needs.

mod manifest;
mod path;
mod request;
mod token;

use http::HeaderName;

pub use manifest::{MANIFEST_MEDIA_TYPES, manifest_media_type};
pub use path::{RegistryPath, ResourceKind};
pub use request::{RegistryRequest, path_on_node};
pub use token::{TOKEN_RESPONSE_BYTES_MAX, TOKEN_TIMEOUT, Token, TokenServer};

/// The response header in which a registry states the digest of a manifest or blob.
pub const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
