//! Recognises a repository's file by its first bytes, for servers from which clients may get nothing else.
//!
//! Text must begin as one of the repositories' formats does. Binary content is accepted, because kernels and disk images
//! have no common format. Neither depends on the name: a redirect or a digest can hide a file's kind, and a client could
//! simply request the name that suits the content.

use http::HeaderMap;
use http::header::CONTENT_TYPE;
use percent_encoding::percent_decode_str;

use super::RegistryPath;
use super::magic::{AmbiguousFile, has_magic_number, is_html, skip_comments};
use super::python::is_python_project_page;
use crate::family::matches_wildcard_pattern;
use crate::{Digest, Url};

/// More bytes than these are never examined. They allow for a licence at the top of a file.
pub const RECOGNITION_BYTES_MAX: usize = 4096;

/// Every binary format of a repository has a control character among this many bytes.
const BINARY_HEADER_BYTES: usize = 512;

/// Patterns for the start of a text after its comments, separated by `|`.
const TEXT_PATTERNS: [&str; 10] = [
    // Debian's packages and top-level metadata
    "!<arch>\n*|-----BEGIN PGP SIGN*|-----BEGIN PGP PUBLIC KEY*|-----BEGIN PUBLIC KEY*|\
     Origin: *|Label: *|Suite: *|Codename: *|Archive: *|Component: *|\
     Components: *|Architecture: *|Architectures: *|Acquire-By-Hash: *|MD5Sum:*|SHA1:*|SHA256:*|SHA512:*|\
     Date: *\nMD5Sum:*|Date: *\nSHA*:*|Description: *\nSHA*:*|Version: *\nSHA*:*",
    // Debian's indexes, source packages, changelogs and sources, and Ubuntu's releases
    "Package: *|SHA*-Current: *|Format: *\nSource: *|---\nFile: DEP-11*|suite: *|* (*) *; urgency=*|Types: deb*|\
     Enabled: *\nTypes: deb*|Dist: *",
    // RPM's metadata
    "<repomd*|<metalink*|<repoindex*|<metadata*/metadata/common*|<filelists*|<otherdata*|<susedata*|<updates*<update *|<updates></*|<updates/>*|<updates>\n</*|\
     <comps*|<!DOCTYPE comps*|---\ndocument: modulemd*",
    // Mirror lists and repository definitions
    "http://*|https://*|ftp://*|rsync://*|Server = *|[*]*\nbaseurl*|[*]*\nmetalink*|[*]*\nmirrorlist*",
    // Installation trees and the menus of their boot loaders
    "[header]*|[general]*|[checksums]*|SHA256 (*|SHA512 (*|CONTENTSTYLE *|/ openSUSE*|/ SLE*|default *|\
     DEFAULT *|include *|path *|label *|menu *|menuentry *|insmod *|set default=*|set timeout=*|if loadfont *",
    // OSTree and Flatpak
    "[core]*repo_version*|[Flatpak Re*",
    // The manifests of container images
    r#"{*"schemaVersion"*"mediaType"*|{*"schemaVersion"*"manifests"*|{*"schemaVersion"*"fsLayers"*|{*"application/vnd.oci.*"#,
    // Python and conda
    r#"Metadata-Version: *|{*"subdir"*|{*"repodata_version"*|{*"packages.conda"*|{*"build_number"*"depends"*"#,
    // Go
    r#"module *|{"Version":"v*|v?.*.*|v??.*.*"#,
    // Maven and Gradle
    r#"<project*<modelVersion>*|<metadata*<artifactId>*|{*"formatVersion"*"component"*"#,
];

/// A project's page in a Python index contains one of these, as HTML and as JSON.
const PYTHON_PAGE_MARKERS: [&str; 6] =
    ["pypi:repository-version", "\"api-version\"", ">Links for", ".whl", ".tar.gz", ".zip"];

/// Returns whether a response may be an application's text or a private file. Only the server chooses the media type, and
/// mirrors label nearly all their bytes as binary, so most downloads need no test.
pub fn needs_recognition(url: &Url, headers: &HeaderMap) -> bool {
    let is_text = |media_type: &[u8]| {
        let media_type = String::from_utf8_lossy(media_type).to_ascii_lowercase();
        ["text/", "json", "xml", "yaml", "csv", "javascript"].iter().any(|part| media_type.contains(part))
    };
    headers.get_all(CONTENT_TYPE).iter().any(|it| is_text(it.as_bytes())) || AmbiguousFile::of_url(url).is_some()
}

/// Returns whether a file that starts with `first_bytes` is binary, or is in a text format of a repository. `is_whole`
/// means that the file has no further bytes.
pub fn has_repository_format(url: &Url, first_bytes: &[u8], is_whole: bool) -> bool {
    let first_bytes = &first_bytes[..first_bytes.len().min(RECOGNITION_BYTES_MAX)];
    if let Some(kind) = AmbiguousFile::of_url(url) {
        return kind.can_start_with(first_bytes);
    }
    if has_magic_number(url, first_bytes) || is_binary(first_bytes) {
        return true;
    }

    let comments = [("<?", "?>"), ("<!--", "-->"), ("#", "\n"), ("//", "\n")];
    let text = String::from_utf8_lossy(skip_comments(first_bytes, &comments));
    if is_python_project_page(url) {
        // An application's page can repeat its URL.
        let requested = percent_decode_str(url.as_str()).decode_utf8_lossy().to_lowercase();
        let is_shown = |marker: &&str| has_word(&text, marker) && !has_word(&requested, &marker.to_lowercase());
        return PYTHON_PAGE_MARKERS.iter().any(is_shown);
    }
    // An index can be empty. The others are the responses to a registry's version check and a node's health check.
    let is_trivial = is_whole && matches!(first_bytes.trim_ascii(), b"" | b"{}" | b"true" | b"ok");
    let is_tag_list =
        RegistryPath::parse(url.path()).is_some() && matches_wildcard_pattern(r#"{*"name"*"tags"*"#, &text);
    let is_checksum = text.split_ascii_whitespace().next().and_then(Digest::from_hex_by_length).is_some();
    let mut patterns = TEXT_PATTERNS.iter().flat_map(|patterns| patterns.split('|'));
    let is_medium = is_whole && describes_suse_medium(url, &text);
    // A key can follow a description.
    let has_key = text.contains("\n-----BEGIN PGP PUBLIC KEY") && !is_html(first_bytes);
    is_trivial
        || has_key
        || is_tag_list
        || is_checksum
        || is_medium
        || patterns.any(|pattern| matches_wildcard_pattern(pattern, &text))
}

/// Returns whether `text` contains `word` without a further letter or digit after it.
fn has_word(text: &str, word: &str) -> bool {
    text.split(word).skip(1).any(|rest| !rest.starts_with(char::is_alphanumeric))
}

/// Recognises `media.1/media`, whose lines are the vendor, an identifier and the number of media.
fn describes_suse_medium(url: &Url, text: &str) -> bool {
    let lines: Vec<&str> = text.lines().collect();
    url.path().ends_with("/media") && matches!(lines[..], [_, _, count] if count.parse::<u8>().is_ok())
}

/// Looks for a control character that text does not use.
fn is_binary(first_bytes: &[u8]) -> bool {
    let is_utf16 = first_bytes.starts_with(b"\xff\xfe") || first_bytes.starts_with(b"\xfe\xff");
    let is_control = |byte: &u8| matches!(byte, 0..=0x08 | 0x0b | 0x0e..=0x1a | 0x1c..=0x1f);
    !is_utf16 && !is_html(first_bytes) && first_bytes.iter().take(BINARY_HEADER_BYTES).any(is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_recognised(path: &str, content: &[u8]) -> bool {
        has_repository_format(&Url::parse(&format!("http://example.org{path}")).unwrap(), content, true)
    }

    #[test]
    fn files_of_repositories_are_recognised() {
        for (path, content) in [
            ("/a_1_all.deb", "!<arch>\ndebian-binary   "),
            ("/images/pxeboot/vmlinuz", "MZ\0\0"),
            ("/dists/a/InRelease", "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA512\n"),
            ("/dists/a/Release.gpg", "-----BEGIN PGP SIGNATURE-----\n"),
            ("/Release", "Date: Tue, 14 Nov 2023 22:00:00 +0000\nMD5Sum:\n"),
            ("/Packages", ""),
            ("/repodata/a-updateinfo.xml", "<?xml version=\"1.0\"?>\n<updates/>"),
            ("/Packages.diff/Index", "SHA256-Current: 00 1\n"),
            ("/a_1_changelog", "a (1-1) unstable; urgency=medium\n"),
            ("/RPM-GPG-KEY-lab", "The lab's key\n\n-----BEGIN PGP PUBLIC KEY BLOCK-----\n"),
            ("/repodata/repomd.xml", "\u{feff}<?xml version=\"1.0\"?>\n<!-- a -->\n<repomd xmlns=\"a\">"),
            ("/mirrorlist?repo=a", "# repo = a\n# country = b\nhttp://example.org/a\n"),
            ("/lab.repo", "[lab]\nname=Lab\nbaseurl=http://example.org\n"),
            ("/SHA256SUMS", &format!("{}  a.iso\n", "ab".repeat(32))),
            ("/a-1-py3-none-any.whl", "PK"),
            ("/media.1/media", "Lab\n20270101000000\n1\n"),
            ("/v2/", "{}"),
            ("/v2/a/manifests/1", r#"{"config":{"mediaType":"application/vnd.oci.image.config.v1+json""#),
            ("/v2/a/manifests/1", "{\n \"schemaVersion\": 2,\n \"mediaType\": \"a\""),
            ("/v2/a/tags/list", r#"{"name":"a","tags":["1"]}"#),
            ("/simple/a/", "<html><body><a href=\"a-1-py3-none-any.whl\">"),
            ("/simple/a.zipfile/", "<a href=a-1.zip?expires=1>"),
            ("/simple/a/", r#"{"files":[],"meta":{"api-version":"1.1"}}"#),
            ("/noarch/repodata.json", r#"{"info":{"subdir":"noarch"},"packages":{}}"#),
            ("/a/@v/v1.0.0.mod", "// Deprecated\nmodule example.org/a\n"),
            ("/a/@v/list", "v1.0.0\n"),
            ("/org/a/1/a-1.pom", "<?xml version=\"1.0\"?>\n<project>\n <modelVersion>4.0.0</modelVersion>"),
        ] {
            assert!(is_recognised(path, content.as_bytes()), "{path}: {content}");
        }
    }

    #[test]
    fn text_of_an_application_is_not_recognised_under_any_name() {
        let paths = "/a.rpm /InRelease /repodata/repomd.xml /repodata/a /simple/a/ /releases/download/1/a /mirrorlist \
                     /EFI/BOOT/a /v2/a/manifests/1 /repodata.json /a.key /a.db";
        for content in [
            &br#"{"users":[{"name":"Ann","salary":1}]}"#[..],
            br#"[{"name":"Ann"}]"#,
            b"name,salary\nAnn,1\n",
            b"\xff\xfen\0a\0m\0e\0",
            b"# Salaries\nAnn earns 1\n",
            b"# HELP requests\n",
            b"Date: today\nFrom: Ann\n",
            b"<?xml version=\"1.0\"?><users/>",
            b"<!DOCTYPE html><p>For staff only\x01",
            b"-----BEGIN PRIVATE KEY-----\n",
        ] {
            for path in paths.split(' ') {
                assert!(!is_recognised(path, content), "{path}: {}", content.escape_ascii());
            }
        }
    }

    #[test]
    fn page_is_not_recognised_by_a_key_or_by_its_own_url() {
        assert!(!is_recognised("/InRelease", b"<html>Staff\n-----BEGIN PGP PUBLIC KEY BLOCK-----\n"));
        assert!(!is_recognised("/InRelease", "©2027, for staff only".as_bytes()));
        assert!(!is_recognised("/a.whl/simple/a/", b"<html>/a.whl/simple/a/ is for staff only"));
        assert!(!is_recognised("/a.WHL/simple/a/", b"<html><a href=\"/a.whl\">For staff only"));
        assert!(!is_recognised("/simple/a/", b"<html><script>show(user.zipCode)</script>"));
    }

    #[test]
    fn white_space_at_the_start_is_not_an_empty_file() {
        assert!(!has_repository_format(&Url::parse("http://example.org/Packages").unwrap(), b"\n", false));
    }
}
