//! Parses the requests that container clients send to a node as their registry mirror, in each of the forms in which
//! these clients name the upstream registry.

use percent_encoding::percent_decode_str;

use super::{RegistryPath, ResourceKind};
use crate::url::Url;

/// The names of Docker Hub in image references. They are only aliases; content is fetched from `DOCKER_HUB_SERVER`.
const DOCKER_HUB_NAMES: [&str; 2] = [concat!("docker", ".io"), concat!("index.docker", ".io")];
const DOCKER_HUB_SERVER: &str = concat!("registry-1.docker", ".io");

/// The resource that a request under `/v2/` addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegistryRequest {
    /// The API version check, with which clients detect a registry.
    VersionCheck,
    /// The content at this URL of a registry.
    Content(Url),
}

impl RegistryRequest {
    /// Parses a path and query. containerd and Docker name the registry with `?ns=REGISTRY`, which takes precedence.
    /// podman is configured to put the registry into the path, before the repository. The default is Docker Hub, where
    /// the first component of a name never looks like a host name.
    pub fn parse(path_and_query: &str) -> Option<Self> {
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        if matches!(path, "/v2" | "/v2/") {
            return Some(Self::VersionCheck);
        }
        let kind = RegistryPath::parse(path)?.kind;
        let rest = path.strip_prefix("/v2/")?;
        let (first, after_first) = rest.split_once('/')?;
        let ns_parameter = query.split('&').find_map(|parameter| parameter.strip_prefix("ns="));
        let ns_parameter =
            ns_parameter.map(|ns_parameter| percent_decode_str(ns_parameter).decode_utf8()).transpose().ok()?;
        let is_host = first.contains(['.', ':']);
        let (registry, rest) = match ns_parameter.as_deref().map(host_serving_registry) {
            // containerd adds the `ns` parameter even if its configured mirror URL already names the registry in the
            // path. In that case, remove the registry from the path.
            Some(registry) if is_host && registry == host_serving_registry(first) => (registry, after_first),
            Some(registry) => (registry, rest),
            None if is_host => (host_serving_registry(first), after_first),
            None => (DOCKER_HUB_SERVER, rest),
        };
        // Docker Hub's official images are named without their `library/` namespace.
        let namespace =
            if registry == DOCKER_HUB_SERVER && RegistryPath::parse(&format!("/v2/{rest}"))?.lacks_namespace() {
                "library/"
            } else {
                ""
            };
        // Only lists of tags or referrers have query parameters, for paging and filtering.
        let is_kept =
            |parameter: &&str| kind == ResourceKind::List && !parameter.is_empty() && !parameter.starts_with("ns=");
        let query = query.split('&').filter(is_kept).collect::<Vec<_>>().join("&");
        let separator = if query.is_empty() { "" } else { "?" };
        let url = Url::from_parts(true, registry, &format!("/v2/{namespace}{rest}{separator}{query}")).ok()?;
        RegistryPath::parse(url.path()).is_some().then_some(Self::Content(url))
    }
}

/// Returns the host that issues the tokens for the registry at `host`, if it is known to be another one.
pub fn token_host_of_registry(host: &str) -> Option<&'static str> {
    (host == DOCKER_HUB_SERVER).then_some(concat!("auth.docker", ".io"))
}

/// Translates Docker Hub's aliases to the host that serves its content. Any other registry name is returned unchanged.
pub fn host_serving_registry(registry: &str) -> &str {
    if DOCKER_HUB_NAMES.contains(&registry) { DOCKER_HUB_SERVER } else { registry }
}

/// Returns the path and query with which a client requests a registry's URL from a node, or `None` for any other URL.
pub fn registry_path_on_node(url: &Url) -> Option<String> {
    if !url.is_https() {
        return None;
    }
    RegistryPath::parse(url.path())?;
    let separator = if url.query().is_some() { '&' } else { '?' };
    Some(format!("{}{separator}ns={}", url.path_and_query(), url.authority()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_parses_to_url(path: &str, url: &str) {
        assert_eq!(RegistryRequest::parse(path), Some(RegistryRequest::Content(Url::parse(url).unwrap())), "{path}");
    }

    #[test]
    fn ns_parameter_takes_precedence_over_a_dot_in_the_path() {
        let url = "https://example.org/v2/first.last/a/manifests/1";
        assert_parses_to_url("/v2/first.last/a/manifests/1?ns=example.org", url);
        assert_parses_to_url("/v2/example.org/first.last/a/manifests/1?ns=example.org", url);
    }

    #[test]
    fn tag_list_request_keeps_its_query_except_for_ns() {
        let url = "https://example.org/v2/a/tags/list?n=2&last=b";
        assert_parses_to_url("/v2/a/tags/list?n=2&ns=example.org&last=b", url);
        assert_parses_to_url("/v2/example.org/a/tags/list?n=2&last=b", url);
        assert_parses_to_url(&registry_path_on_node(&Url::parse(url).unwrap()).unwrap(), url);
    }

    #[test]
    fn registry_is_parsed_from_every_client_form() {
        let hub = format!("https://{DOCKER_HUB_SERVER}/v2/library/a/manifests/latest");
        let other = "https://registry.example.org/v2/team/a/blobs/sha256:0";
        for (path, url) in [
            ("/v2/library/a/manifests/latest".to_owned(), &*hub),
            ("/v2/a/manifests/latest".into(), &hub),
            (format!("/v2/library/a/manifests/latest?ns={}", DOCKER_HUB_NAMES[0]), &hub),
            (format!("/v2/{}/library/a/manifests/latest", DOCKER_HUB_NAMES[0]), &hub),
            (format!("/v2/{}/a/manifests/latest", DOCKER_HUB_NAMES[1]), &hub),
            ("/v2/registry.example.org/team/a/blobs/sha256:0".into(), other),
            ("/v2/team/a/blobs/sha256:0?x=1&ns=registry.example.org".into(), other),
            ("/v2/lab/a/tags/list?ns=127.0.0.1%3A5000".into(), "https://127.0.0.1:5000/v2/lab/a/tags/list"),
            ("/v2/127.0.0.1:5000/a/tags/list".into(), "https://127.0.0.1:5000/v2/a/tags/list"),
        ] {
            assert_parses_to_url(&path, url);
        }
        assert_eq!(RegistryRequest::parse("/v2/"), Some(RegistryRequest::VersionCheck));
        for invalid in [
            "/v2/a",
            "/v2/pool/a_1_amd64.deb",
            "/v2/_catalog",
            "/v2/registry.example.org/manifests/latest",
            "/v2/a/manifests/latest?ns=",
            "/v2/a/manifests/latest?ns=user@host",
            "/v2/a/manifests/latest?ns=a%00b",
        ] {
            assert_eq!(RegistryRequest::parse(invalid), None, "{invalid}");
        }
    }
}
