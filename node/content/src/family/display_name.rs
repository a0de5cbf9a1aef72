//! Derives the names that people use for cached content from its URL. `imirror status`, `imirror list`, `imirror why`
//! and the web UI all display these names. The names are untrusted text. Callers must remove secrets from the URL
//! first, and must escape the name for display.

use std::borrow::Cow;

use imirror_common::by_digest::DigestRequest;
use percent_encoding::percent_decode_str;

use super::{NpmTarball, RegistryPath, ResourceKind, maven, package_name_from_path, python};

/// The number of hexadecimal digits to which a digest is shortened for display, as in the output of `docker images`.
const SHORT_DIGEST_LEN: usize = 12;

/// Returns a short description of the content at `url`. For most content, this is the decoded file name.
pub fn display_name(url: &str) -> String {
    if let Some(request) = DigestRequest::from_cache_url(url) {
        // The code that hides secrets in URLs mistakes a commit hash for a secret, and replaces the hash with `***`.
        // Omit that placeholder from the displayed name.
        return request.display_name().replace("/***", "");
    }
    let (authority, path) = split_authority_and_path(url);
    if let Some(RegistryPath { repository, kind, reference }) = RegistryPath::parse(path) {
        return match (kind, reference.split_once(':')) {
            (ResourceKind::Manifest, None) => format!("{repository}:{reference}"),
            (ResourceKind::Manifest, Some((_, hex))) => format!("{repository} manifest {}", short_digest(hex)),
            (ResourceKind::Blob, Some((_, hex))) => format!("{repository} layer {}", short_digest(hex)),
            _ => format!("{repository} {reference}"),
        };
    }
    let mut segments = path.trim_end_matches('/').rsplit('/');
    let last_segments: [&str; 4] = std::array::from_fn(|_| segments.next().unwrap_or_default());
    match last_segments {
        [hex, _, "by-hash", directory] => format!("{} index {}", percent_decode(directory), short_digest(hex)),
        [project, "simple", ..] if path.ends_with('/') => format!("{} index page", percent_decode(project)),
        ["", ..] => authority.to_owned(),
        [file, ..] => percent_decode(file).into_owned(),
    }
}

/// Returns the name of the package, Python project or container image that the content at `url` belongs to, without
/// its version: `vlc`, `numpy` or `library/alpine`.
pub(crate) fn package_or_image_name(url: &str) -> Option<String> {
    if let Some(request) = DigestRequest::from_cache_url(url) {
        // The path of a Hugging Face model file is `ORG/MODEL/resolve/…`, and that of a Go module is `MODULE/@v/…`.
        let label = request.display_name();
        return label.split_once("/resolve/").or(label.split_once("/@v/")).map(|(project, _)| project.to_owned());
    }
    let (_, path) = split_authority_and_path(url);
    if let Some(image) = RegistryPath::parse(path) {
        return Some(image.repository.to_owned());
    }
    let path = percent_decode(path);
    let package = || Some(package_name_from_path(&path)?.rsplit_once(':')?.0.to_owned());
    let artifact = || NpmTarball::parse(&path).map(|it| it.package).or(maven::artifact_name(&path)).map(str::to_owned);
    python::project_name(&path).map(str::to_owned).or_else(package).or_else(artifact)
}

/// Splits a URL into its authority and its path, dropping the scheme and the query string.
pub(super) fn split_authority_and_path(url: &str) -> (&str, &str) {
    let url = url.split_once('?').map_or(url, |(url, _)| url);
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split_at(rest.find('/').unwrap_or(rest.len()))
}

pub(super) fn percent_decode(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

fn short_digest(hex: &str) -> &str {
    hex.get(..SHORT_DIGEST_LEN).unwrap_or(hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_derived_from_urls_of_every_kind() {
        let model = format!("/lab/tiny/resolve/***/a.bin/imirror-by-digest/sha256:{}", "1".repeat(64));
        for (path, display, project) in [
            ("/pool/g%2b%2b_12-1_amd64.deb?x=1", "g++_12-1_amd64.deb", Some("g++")),
            ("/dists/s/InRelease", "InRelease", None),
            ("/dists/s/binary-amd64/by-hash/SHA256/0123456789abcdef", "binary-amd64 index 0123456789ab", None),
            ("/v2/team/app/manifests/1.2?last", "team/app:1.2", Some("team/app")),
            ("/v2/team/app/blobs/sha256:0123456789abcdef", "team/app layer 0123456789ab", Some("team/app")),
            ("/simple/numpy/?json", "numpy index page", Some("numpy")),
            ("/whl/a_b-1.0-py3-none-any.whl", "a_b-1.0-py3-none-any.whl", Some("a_b")),
            ("/packages/45/c6/***/python-dateutil-2.9.tar.gz", "python-dateutil-2.9.tar.gz", Some("python-dateutil")),
            ("/source-1.0.tar.gz", "source-1.0.tar.gz", None),
            ("/@lab/lib/-/lib-1.0.0.tgz", "lib-1.0.0.tgz", Some("@lab/lib")),
            ("/org/lib/1.0/lib-1.0.jar", "lib-1.0.jar", Some("lib")),
            (&model, "lab/tiny/resolve/a.bin", Some("lab/tiny")),
            ("/", "example.org", None),
        ] {
            let url = format!("https://example.org{path}");
            assert_eq!(
                (display_name(&url).as_str(), package_or_image_name(&url).as_deref()),
                (display, project),
                "{path}"
            );
        }
    }
}
