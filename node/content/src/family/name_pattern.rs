//! Matches URLs against the names that people type after `imirror why` and `imirror list`.
//!
//! Letter case never matters, and `-`, `_` and `.` are interchangeable, as they are in the names of Python projects.
//! Parts of a URL are compared only after secrets have been removed from the URL. Otherwise, a visitor of the web UI
//! could guess a secret in a URL one character at a time.

use imirror_common::by_digest::DigestRequest;
use imirror_common::privacy::redact_secrets_in_urls;

use super::display_name::{display_name, package_or_image_name, percent_decode, split_authority_and_path};
use super::{RegistryPath, ResourceKind, classify_url, package_name_from_path};
use crate::Url;

/// A name, or part of a name, that a user searches for among the cached files. `*` stands for any text.
#[derive(Debug, Clone)]
pub struct SearchPattern {
    /// The search pattern, percent-decoded and in lower case.
    text: String,
    folded: String,
    keyword: String,
}

impl SearchPattern {
    pub fn new(text: &str) -> Self {
        let text = percent_decode(text.trim()).to_lowercase();
        // The keyword is a word that every matching URL must contain. Take it only from the package or image name. A
        // registry, tag or architecture in the search pattern can be spelled differently in the URL, or be absent from
        // the URL.
        let last_segment = text.split('@').next().unwrap_or_default().trim_end_matches('/').rsplit('/').next();
        let name = last_segment.unwrap_or_default().split(':').next().unwrap_or_default();
        let words = name.split(|c: char| !c.is_ascii_alphanumeric());
        let keyword = words.max_by_key(|word| word.len()).unwrap_or_default().to_owned();
        Self { folded: fold_case_and_separators(&text), text, keyword }
    }

    /// Returns lower-case ASCII text that every matching URL contains if letter case is ignored. The text can be empty.
    pub fn required_keyword(&self) -> &str {
        &self.keyword
    }

    /// Returns whether the pattern is a complete name of the content at `url`: the file name, the URL without its
    /// scheme, the package with an optional architecture, the Python project, or an image reference.
    pub fn matches_full_name(&self, url: &str) -> bool {
        if !self.url_contains_keyword(url) {
            return false;
        }
        let (authority, path) = split_authority_and_path(url);
        fold_case_and_separators(&percent_decode(&[authority, path].concat())) == self.folded
            || self.matches_full_name_after_redaction(&redact_secrets_in_urls(url))
    }

    /// Returns whether the pattern is part of the name of a package, an image or other repository content. Other
    /// content never matches, because a search must not reveal what people browse.
    pub fn matches_part_of_display_name(&self, url: &str) -> bool {
        let is_repository_content =
            || Url::parse(url).is_ok_and(|url| classify_url(&url).class.is_repository_content());
        self.url_contains_keyword(url)
            && self.matches_text(&display_name(&redact_secrets_in_urls(url)))
            && (package_or_image_name(url).is_some()
                || DigestRequest::from_cache_url(url).is_some()
                || is_repository_content())
    }

    /// Returns whether the pattern is a name of the content at `url` or a part of `url`. An empty pattern matches every
    /// URL.
    pub fn matches_url(&self, url: &str) -> bool {
        if self.text.is_empty() || !self.url_contains_keyword(url) {
            return self.text.is_empty();
        }
        let url = redact_secrets_in_urls(url);
        self.matches_text(&percent_decode(&url))
            || self.matches_text(&display_name(&url))
            || self.matches_full_name_after_redaction(&url)
    }

    /// Returns whether `url` contains the longest word of the searched name, as every matching URL must. This quick
    /// check rules out most URLs without allocating.
    fn url_contains_keyword(&self, url: &str) -> bool {
        let keyword = self.keyword.as_bytes();
        let Some(first) = keyword.first() else { return true };
        let is_keyword = |part: &[u8]| part[0].to_ascii_lowercase() == *first && part.eq_ignore_ascii_case(keyword);
        url.as_bytes().windows(keyword.len()).any(is_keyword)
    }

    fn matches_full_name_after_redaction(&self, url: &str) -> bool {
        let (authority, path) = split_authority_and_path(url);
        if let Some(image) = RegistryPath::parse(path) {
            return self.refers_to_image(authority, &image);
        }
        // npm requests the metadata of a scoped package as `@SCOPE%2fNAME`.
        let segment = path.rsplit('/').next().map(|segment| percent_decode(segment).into_owned());
        let path = percent_decode(path);
        let file = path.rsplit('/').next().map(str::to_owned);
        [segment, file, package_name_from_path(&path), package_or_image_name(url)]
            .iter()
            .flatten()
            .any(|name| fold_case_and_separators(name) == self.folded)
    }

    /// Returns whether the pattern, read as `[REGISTRY/][NAMESPACE/]NAME[:TAG][@DIGEST]`, refers to `image`. A tag in
    /// the pattern excludes only manifests that were requested by a different tag. Content that was requested by digest
    /// still matches, because most clients resolve tags at the registry and request only digests from a node.
    fn refers_to_image(&self, registry: &str, image: &RegistryPath<'_>) -> bool {
        let reference = self.text.split('@').next().unwrap_or_default();
        let (name, tag) = match reference.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (reference, None),
        };
        let name = match name.split_once('/') {
            // The host in the URL can be a subdomain of the registry named in an image reference, as is the case for
            // Docker Hub.
            Some((host, name)) if host.contains(['.', ':']) && registry.ends_with(host) => name,
            _ => name,
        };
        let is_tag = image.kind == ResourceKind::Manifest && !image.reference.contains(':');
        format!("/{}", image.repository.to_lowercase()).ends_with(&format!("/{name}"))
            && tag.is_none_or(|tag| !is_tag || image.reference.eq_ignore_ascii_case(tag))
    }

    /// Returns whether the pattern matches `text`. A pattern with `*` must cover all of `text`, as in a shell. Any
    /// other pattern can occur anywhere in `text`.
    fn matches_text(&self, text: &str) -> bool {
        let text = fold_case_and_separators(text);
        let Some((first, rest)) = self.folded.split_once('*') else { return text.contains(&self.folded) };
        let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
        let inner = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
        inner.and_then(|text| middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1))).is_some()
    }
}

fn fold_case_and_separators(text: &str) -> String {
    text.to_lowercase().replace(['_', '.'], "-")
}

/// Returns whether `name` matches `pattern`, in which `*` matches any text and `?` matches any single character.
pub fn matches_wildcard_pattern(pattern: &str, name: &str) -> bool {
    wildmatch::WildMatch::new(pattern).matches(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VLC_PACKAGE_URL: &str = "http://example.org/debian/pool/v/vlc/vlc_3.0.21-1_amd64.deb?x";
    const WHEEL_URL: &str = "https://example.org/whl/Typing_Extensions-4.1-py3-none-any.whl";
    const IMAGE_LAYER_URL: &str = "https://server.registry.example.org/v2/library/alpine/blobs/sha256:00";
    const TAGGED_MANIFEST_URL: &str = "https://127.0.0.1:5000/v2/team/app/manifests/1.2";

    #[test]
    fn complete_names_match_in_any_spelling() {
        for (url, names, others) in [
            (
                VLC_PACKAGE_URL,
                "vlc VLC vlc:amd64 vlc_3.0.21-1_amd64.deb example.org/debian/pool/v/vlc/vlc_3.0.21-1_amd64.deb",
                "vl vlc:arm64 vlc_3.0.21-1 pool deb",
            ),
            ("http://example.org/pool/g%2b%2b_1_amd64.deb", "g++ G%2B%2B", "g"),
            ("http://example.org/dists/s/InRelease", "inrelease", "release"),
            (WHEEL_URL, "typing-extensions typing.extensions", "typing"),
            ("https://example.org/simple/numpy/", "NumPy", "simple"),
            (
                IMAGE_LAYER_URL,
                "alpine alpine:3.20 library/alpine registry.example.org/alpine:3 alpine@sha256:11",
                "pine library other.example.org/alpine",
            ),
            (TAGGED_MANIFEST_URL, "app app:1.2 127.0.0.1:5000/team/app 127.0.0.1:5000/team/app:1.2", "app:1.3 team"),
        ] {
            for (names, expected) in [(names, true), (others, false)] {
                for name in names.split(' ') {
                    assert_eq!(SearchPattern::new(name).matches_full_name(url), expected, "{name} for {url}");
                    assert!(!expected || SearchPattern::new(name).matches_url(url), "{name} for {url}");
                }
            }
        }
    }

    #[test]
    fn parts_of_names_match_only_repository_content() {
        for (part, url, expected) in [
            ("VL", VLC_PACKAGE_URL, true),
            ("3.0.21", VLC_PACKAGE_URL, true),
            ("debian", VLC_PACKAGE_URL, false),
            ("extens", WHEEL_URL, true),
            ("alp", IMAGE_LAYER_URL, true),
            ("diary", "http://example.org/my-diary.html", false),
        ] {
            assert_eq!(SearchPattern::new(part).matches_part_of_display_name(url), expected, "{part}");
        }
    }

    #[test]
    fn list_patterns_match_any_part_of_the_url_and_support_wildcards() {
        for pattern in ["", "*", "Debian/Pool", "vlc*", "*_amd64.deb", "v*3.0*deb", "http://example.org/debian/"] {
            assert!(SearchPattern::new(pattern).matches_url(VLC_PACKAGE_URL), "{pattern}");
        }
        for pattern in ["lc*", "*.rpm", "vlc*21*3.0*", "é"] {
            assert!(!SearchPattern::new(pattern).matches_url(VLC_PACKAGE_URL), "{pattern}");
        }
    }

    #[test]
    fn secret_in_a_url_cannot_be_guessed_by_searching() {
        let url = "https://example.org/hV7sQ2pLx9KdTz4R/deb/pool/a_1_all.deb";
        assert!(SearchPattern::new("deb/pool").matches_url(url));
        assert!(!SearchPattern::new("org/hV7").matches_url(url) && !SearchPattern::new("*hV7*").matches_url(url));
    }
}
