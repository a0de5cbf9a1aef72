//! The parts of the OCI Distribution Specification that a mirror of container registries needs.

mod manifest;
mod path;
mod request;
mod token;

use http::HeaderName;

pub use manifest::{MANIFEST_ACCEPT_HEADER, manifest_media_type};
pub use path::{RegistryPath, ResourceKind};
pub use request::{RegistryRequest, host_serving_registry, registry_path_on_node, token_host_of_registry};
pub use token::{BearerToken, TOKEN_RESPONSE_BYTES_MAX, TOKEN_TIMEOUT, TokenServer};

/// The response header in which a registry states the digest of a manifest or blob.
pub const CONTENT_DIGEST_HEADER: HeaderName = HeaderName::from_static("docker-content-digest");
