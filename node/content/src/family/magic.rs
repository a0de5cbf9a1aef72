//! Checks from its first bytes whether a response body can be the requested file. `Content-Type` is unreliable, because
//! servers mislabel files and captive portals mislabel their login pages.

use super::images::is_architecture_name;
use super::url_path::UrlPath;
use super::{Family, MagicNumber, classify_url};
use crate::Url;

/// Magic numbers of file types that are not specific to a package family.
const GENERIC_MAGIC_NUMBERS: [MagicNumber; 10] = [
    (&[".gz"], &[b"\x1f\x8b"]),
    (&[".xz"], &[b"\xfd7zXZ\0"]),
    // A zstd file starts with a regular frame or a skippable frame.
    (&[".zst"], &[b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18", b"\x5d\x2a\x4d\x18"]),
    (&[".bz2"], &[b"BZh"]),
    (&[".zck"], &[b"\0ZCK1", b"\0ZHR1"]),
    (&[".lz4"], &[b"\x04\x22\x4d\x18"]),
    (&[".lz"], &[b"LZIP"]),
    (&[".qcow2"], &[b"QFI\xfb"]),
    (&[".squashfs"], &[b"hsqs"]),
    (&[".xml"], &[b"<", b"\n<", b"\r\n<", b"\xef\xbb\xbf<"]),
];

/// The tags that identify the start of an HTML page.
const HTML_START_TAGS: [&str; 9] =
    ["<!doctype html", "<html", "<head", "<body", "<title", "<meta", "<script", "<style", "<h1"];

/// Returns whether `first_bytes`, the start of a response body, has the magic bytes that the file extension in `url`
/// requires and is not an HTML page. A few bytes are enough for most file types, but an HTML page can start with
/// several hundred bytes of comments.
pub(crate) fn first_bytes_match_file_type(url: &Url, first_bytes: &[u8]) -> bool {
    let is_at_start = |magic: &&[u8]| first_bytes.iter().zip(magic.iter()).all(|(actual, expected)| actual == expected);
    magic_numbers_of(url).is_none_or(|magic_numbers| magic_numbers.iter().any(is_at_start)) && !is_html(first_bytes)
}

/// Returns whether `first_bytes` begins with a whole magic number of the file type of `url`. That of XML does not count,
/// because it says nothing about the document.
pub(super) fn has_magic_number(url: &Url, first_bytes: &[u8]) -> bool {
    let is_at_start = |magic: &&[u8]| first_bytes.starts_with(magic) && !magic.ends_with(b"<");
    magic_numbers_of(url).is_some_and(|magic_numbers| magic_numbers.iter().any(is_at_start))
}

fn magic_numbers_of(url: &Url) -> Option<&'static [&'static [u8]]> {
    let url_path = UrlPath::from_url(url);
    // Only the last file extension determines the expected magic bytes, so a signature such as `a.pkg.tar.zst.sig` is
    // not expected to be zstd data.
    let mut known_types =
        Family::ALL.iter().flat_map(|family| family.rules().magic_numbers()).chain(&GENERIC_MAGIC_NUMBERS);
    let (_, magic_numbers) =
        known_types.find(|(suffixes, _)| suffixes.iter().any(|suffix| url_path.name.ends_with(suffix)))?;
    Some(magic_numbers)
}

/// A kind of repository file whose name is also common for private files, such as `users.db` and `secret.asc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AmbiguousFile {
    PackageDatabase,
    PublicKeyOrSignature,
}

impl AmbiguousFile {
    /// Returns `None` if the URL alone shows whether the file belongs to a repository.
    pub(super) fn of_url(url: &Url) -> Option<Self> {
        let url_path = UrlPath::from_url(url);
        let name = url_path.name.to_ascii_lowercase();
        match name.rsplit_once('.')?.1 {
            "db" | "files" if !url_path.dirs().any(is_architecture_name) => Some(Self::PackageDatabase),
            "asc" | "gpg" | "pgp" | "pub" | "key" if !classify_url(url).class.is_repository_content() => {
                Some(Self::PublicKeyOrSignature)
            }
            _ => None,
        }
    }

    /// Returns whether a file of this kind can start with `first_bytes`.
    pub(super) fn can_start_with(self, first_bytes: &[u8]) -> bool {
        match self {
            Self::PackageDatabase => {
                let compressions = [&b"\x1f\x8b"[..], b"\xfd7zXZ\0", b"\x28\xb5\x2f\xfd", b"BZh", b"\x04\x22\x4d\x18"];
                // An empty tar archive has only zeros in its first block.
                let is_tar = first_bytes.get(257..262) == Some(b"ustar") || first_bytes.starts_with(&[0; 512]);
                is_tar || compressions.iter().any(|magic| first_bytes.starts_with(magic))
            }
            Self::PublicKeyOrSignature => {
                let text = String::from_utf8_lossy(first_bytes);
                let label = text.split_once("-----BEGIN ").map_or("", |(_, label)| label.trim_start_matches("PGP "));
                // These are the tags of a signature packet and of a public key packet, in the old and the new format.
                let is_binary = matches!(first_bytes.first(), Some(0x88..=0x8a | 0xc2 | 0x98..=0x9a | 0xc6));
                is_binary || label.starts_with("PUBLIC KEY") || label.starts_with("SIGNATURE")
            }
        }
    }
}

/// Returns whether `first_bytes` is the start of an HTML or XHTML page.
pub fn is_html(first_bytes: &[u8]) -> bool {
    let rest = skip_comments(first_bytes, &[("<?", "?>"), ("<!--", "-->")]);
    let is_at_start = |tag: &&str| {
        let name = rest.get(..tag.len());
        let next = rest.get(tag.len());
        // The tag name must end here, or `<meta` would also match `<metalink`.
        name.is_some_and(|name| name.eq_ignore_ascii_case(tag.as_bytes()))
            && next.is_some_and(|next| !next.is_ascii_alphanumeric())
    };
    HTML_START_TAGS.iter().any(is_at_start)
}

/// Skips a byte order mark, white space, and all complete comments with one of these `delimiters`.
pub(super) fn skip_comments<'t>(text: &'t [u8], delimiters: &[(&str, &str)]) -> &'t [u8] {
    let mut rest = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text).trim_ascii_start();
    while let Some((_, end)) = delimiters.iter().find(|(begin, _)| rest.starts_with(begin.as_bytes()))
        && let Some(at) = rest.windows(end.len()).position(|window| window == end.as_bytes())
    {
        rest = rest[at + end.len()..].trim_ascii_start();
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    const HTML_PAGE: &[u8] = b"<!DOCTYPE html>\n<html><body>Please log in</body></html>";

    #[test]
    fn body_with_expected_magic_bytes_is_accepted() {
        for (path, first_bytes) in [
            ("/a-1-1.x86_64.rpm", &b"\xed\xab\xee\xdb\x03\0"[..]),
            ("/a-1_2.x86_64.drpm", b"drpm\0"),
            ("/a_1_amd64.deb", b"!<arch>\ndebian-binary   "),
            ("/a_1_amd64.deb", b"!<ar"),
            ("/v3/main/x86_64/a-1-r0.apk", b"\x1f\x8b\x08"),
            ("/v3/main/x86_64/a-1-r0.apk", b"ADBd"),
            ("/v3/main/x86_64/APKINDEX.tar.gz", b"\x1f\x8b\x08"),
            ("/core.db", b"\x1f\x8b\x08"),
            ("/core.db", b"\x28\xb5\x2f\xfd"),
            ("/core.db.sig", b"\x89\x02\x33"),
            ("/a-1-1-x86_64.pkg.tar.zst", b"\x28\xb5\x2f\xfd"),
            ("/a-1-1-x86_64.pkg.tar.zst.sig", b"\x89\x02\x33"),
            ("/dists/s/main/binary-amd64/Packages.xz", b"\xfd7zXZ\0\0"),
            ("/dists/s/main/binary-amd64/Packages.bz2", b"BZh91AY"),
            ("/dists/s/main/binary-amd64/Packages", b"Package: a\n"),
            ("/dists/s/main/binary-amd64/Packages", b""),
            ("/dists/s/InRelease", b"-----BEGIN PGP SIGNED MESSAGE-----\n"),
            ("/repodata/repomd.xml", b"<?xml version=\"1.0\"?>\n<repomd>"),
            ("/repodata/repomd.xml", b"\n<repomd>"),
            ("/repodata/primary.xml.zck", b"\0ZCK1\x01"),
            ("/metalink?repo=a&arch=b", b"<?xml version=\"1.0\"?><metalink>"),
            ("/mirrorlist?repo=a&arch=b", b"# repo = a\nhttp://example.org/"),
            ("/os/images/pxeboot/vmlinuz", b"MZ\xea\x07"),
            ("/i/debian-12-amd64-netinst.iso", &[0; 64]),
            ("/i/debian-12-amd64.qcow2", b"QFI\xfb\0"),
        ] {
            assert!(
                first_bytes_match_file_type(&Url::parse(&format!("http://example.org{path}")).unwrap(), first_bytes),
                "{path} {first_bytes:?}"
            );
        }
    }

    #[test]
    fn html_page_or_wrong_magic_bytes_are_rejected() {
        for (path, first_bytes) in [
            ("/a-1-1.x86_64.rpm", HTML_PAGE),
            ("/a_1_amd64.deb", b"404 Not Found"),
            ("/a_1_amd64.deb", b"\x1f\x8b\x08"),
            ("/dists/s/main/binary-amd64/Packages.gz", b"Package: a\n"),
            ("/dists/s/main/binary-amd64/Packages", HTML_PAGE),
            ("/dists/s/InRelease", b"  \r\n<HTML><HEAD>"),
            ("/dists/s/Release", b"<!-- portal --><!-- 2 --><html lang=\"en\">"),
            ("/core.db", b"<script>location='/login'</script>"),
            ("/repodata/repomd.xml", HTML_PAGE),
            ("/repodata/repomd.xml", b"<?xml version=\"1.0\"?>\n<!DOCTYPE html PUBLIC \"-//W3C//DTD XHTML"),
            ("/repodata/repomd.xml", b"not found"),
            ("/os/images/pxeboot/vmlinuz", b"\xef\xbb\xbf<html>"),
            ("/i/debian-12-amd64-netinst.iso", HTML_PAGE),
        ] {
            assert!(
                !first_bytes_match_file_type(&Url::parse(&format!("http://example.org{path}")).unwrap(), first_bytes),
                "{path} {first_bytes:?}"
            );
        }
    }

    #[test]
    fn bytes_decide_about_a_file_with_an_ambiguous_name() {
        for (path, first_bytes, expected) in [
            ("/users.db", &b"SQLite format 3\0"[..], Some(false)),
            ("/repo/lab.db", b"\x1f\x8b\x08", Some(true)),
            ("/repo/lab.files", &[0; 1024], Some(true)),
            ("/core/os/x86_64/core.db", b"", None),
            ("/repo/lab.db.sig", b"", None),
            ("/notes.asc", b"Salaries", Some(false)),
            ("/key.ASC", b"-----BEGIN PGP PRIVATE KEY BLOCK-----", Some(false)),
            ("/key.asc", b"pub 4096R\n\n-----BEGIN PGP PUBLIC KEY BLOCK-----", Some(true)),
            ("/server.key", b"-----BEGIN PRIVATE KEY-----", Some(false)),
            ("/lab.rsa.pub", b"-----BEGIN PUBLIC KEY-----", Some(true)),
            ("/key.gpg", b"\x99\x02\x0d\x04", Some(true)),
            ("/key.gpg", b"\x95\x07\x18\x04", Some(false)),
            ("/dists/stable/Release.gpg", b"", None),
        ] {
            let kind = AmbiguousFile::of_url(&Url::parse(&format!("http://example.org{path}")).unwrap());
            assert_eq!(kind.map(|kind| kind.can_start_with(first_bytes)), expected, "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_first_bytes_do_not_panic(bytes in "(<!--|-->|<\\?|\\?>|<html|\\PC){0,40}", cut in 0..200_usize) {
            let url = Url::parse("http://example.org/repodata/repomd.xml").unwrap();
            first_bytes_match_file_type(&url, &bytes.as_bytes()[..cut.min(bytes.len())]);
        }
    }
}
