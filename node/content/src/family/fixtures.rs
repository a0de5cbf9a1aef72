//! Sample archives and URLs for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used)] // Only tests call this code.

use super::ContentClass::{self, *};
use super::Family::{self, *};
use crate::Url;

const BLOCK_BYTES: usize = 512;

/// Builds one tar entry. `kind` is the type flag in its header.
pub(crate) fn build_tar_entry(path: &str, kind: u8, content: &[u8]) -> Vec<u8> {
    let mut header = vec![0; BLOCK_BYTES];
    header[..path.len()].copy_from_slice(path.as_bytes());
    header[100..108].copy_from_slice(b"0000644\0");
    header[124..136].copy_from_slice(format!("{:011o}\0", content.len()).as_bytes());
    header[156] = kind;
    header[257..265].copy_from_slice(b"ustar\x0000");
    header[148..156].fill(b' ');
    let sum: u64 = header.iter().map(|b| u64::from(*b)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    let padding = vec![0; content.len().next_multiple_of(BLOCK_BYTES) - content.len()];
    [&header[..], content, &padding].concat()
}

/// Builds a tar archive from pairs of a path and its content.
pub fn build_tar_archive(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive: Vec<u8> =
        files.iter().flat_map(|(path, text)| build_tar_entry(path, b'0', text.as_bytes())).collect();
    archive.resize(archive.len() + 2 * BLOCK_BYTES, 0);
    archive
}

const SAMPLE_SHA256_HEX: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// Returns sample URLs with the kind of content (package, metadata or other) as which each must be classified.
pub fn sample_urls_with_classes() -> Vec<(Url, ContentClass)> {
    let sha = |path: &str| path.replace("{sha}", SAMPLE_SHA256_HEX).replace("{sha32}", &SAMPLE_SHA256_HEX[..32]);
    let url = |path: &str| Url::parse(&format!("http://example.org{}", sha(path))).unwrap();
    SAMPLE_URLS.iter().map(|(path, class, ..)| (url(path), *class)).collect()
}

pub(super) const SAMPLE_URLS: &[(&str, ContentClass, Option<Family>, bool)] = &[
    ("/pub/fedora/linux/updates/41/Everything/x86_64/Packages/v/vim-9.1-1.fc41.x86_64.rpm", Package, Some(Rpm), false),
    ("/fedora/drpms/a-1_2.x86_64.drpm", Package, Some(Rpm), false),
    ("/centos/source/a-1.src.rpm?token=1", Package, Some(Rpm), false),
    ("/x/libstdc%2b%2b-12.rpm", Package, Some(Rpm), false),
    ("/x/a%2erpm", Package, Some(Rpm), false),
    ("/fedora/repodata/repomd.xml", MutableMetadata, Some(Rpm), false),
    ("/fedora/repodata/repomd.xml.asc", MutableMetadata, Some(Rpm), false),
    ("/fedora/repodata/primary.xml.gz", MutableMetadata, Some(Rpm), false),
    ("/fedora/repodata/{sha}-primary.xml.zst", ImmutableMetadata, Some(Rpm), true),
    ("/fedora/repodata/{sha}-primary.xml.zck", ImmutableMetadata, Some(Rpm), true),
    ("/old/repodata/0123456789abcdef0123456789abcdef01234567-filelists.sqlite.bz2", ImmutableMetadata, Some(Rpm), true),
    ("/metalink?repo=fedora-41&arch=x86_64", MutableMetadata, Some(Rpm), false),
    ("/mirrorlist?repo=epel-9&arch=x86_64", MutableMetadata, Some(Rpm), false),
    ("/metalink", Other, None, false),
    ("/suse/media.1/media", MutableMetadata, Some(Rpm), false),
    ("/debian/pool/main/v/vim/vim_9.0-1_amd64.deb", Package, Some(Deb), false),
    ("/debian/pool/main/v/vim/vim_9.0.orig.tar.xz", Package, Some(Deb), false),
    ("/debian/pool/main/v/vim/vim_9.0-1.debian.tar.xz", Package, Some(Deb), false),
    ("/debian/pool/main/v/vim/vim_9.0-1.dsc", Package, Some(Deb), false),
    ("/debian/dists/bookworm/InRelease", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/Release.gpg", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/binary-amd64/Packages.xz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/i18n/Translation-en.bz2", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/Contents-amd64.gz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/dep11/Components-amd64.yml.gz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/binary-amd64/Packages.diff/Index", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/binary-amd64/by-hash/SHA256/{sha}", ImmutableMetadata, Some(Deb), true),
    ("/debian/dists/bookworm/main/binary-amd64/by-hash/SHA256/xyz", Other, None, false),
    ("/archlinux/core/os/x86_64/core.db", MutableMetadata, Some(Arch), false),
    ("/archlinux/core/os/x86_64/core.db.tar.gz", MutableMetadata, Some(Arch), false),
    ("/archlinux/core/os/x86_64/core.files.sig", MutableMetadata, Some(Arch), false),
    ("/archlinux/core/os/x86_64/vim-9.1-1-x86_64.pkg.tar.zst", Package, Some(Arch), false),
    ("/archlinux/core/os/x86_64/vim-9.1-1-x86_64.pkg.tar.zst.sig", Package, Some(Arch), false),
    ("/alpine/v3.20/main/x86_64/APKINDEX.tar.gz", MutableMetadata, Some(Alpine), false),
    ("/alpine/v3.20/main/x86_64/vim-9.1-r0.apk", Package, Some(Alpine), false),
    ("/", Other, None, false),
    ("/index.html", Other, None, false),
    ("/a.rpm/", Other, None, false),
    ("/search?file=a.rpm", Other, None, false),
    ("/A.RPM", Other, None, false),
    ("/.db", Other, None, false),
    ("/%zz%1", Other, None, false),
    ("/%+1/%\u{e9}", Other, None, false),
    // Mirror lists.
    ("/mirrorlist/9/baseos", MutableMetadata, Some(Rpm), false),
    ("/mirrorlist/10-kitten/appstream?countme=1", MutableMetadata, Some(Rpm), false),
    ("/?release=7&arch=x86_64&repo=os", MutableMetadata, Some(Rpm), false),
    ("/?release=7&arch=x86_64&repo=updates&infra=stock", MutableMetadata, Some(Rpm), false),
    ("/?release=7&arch=x86_64&repo=", Other, None, false),
    ("/search/?release=7&arch=x86_64&repo=os", Other, None, false),
    ("/mirrorlist/all/", Other, None, false),
    ("/mirrorlist/all/https", Other, None, false),
    ("/mirrorlist/9/index.html", Other, None, false),
    ("/mirrorlist?repository=a", Other, None, false),
    ("/mirrorlist?monorepo=a", Other, None, false),
    ("/tumbleweed/repo/oss/x86_64/vim-9.1-1.1.x86_64.rpm?mirrorlist", Other, None, false),
    ("/tumbleweed/repo/oss/repodata/repomd.xml?metalink", Other, None, false),
    // RPM metadata.
    ("/repo/repodata/{sha}{sha32}-primary.xml.gz", ImmutableMetadata, Some(Rpm), true),
    ("/repo/repodata/{sha}{sha}-primary.xml.gz", ImmutableMetadata, Some(Rpm), true),
    ("/repo/repodata/{sha}12-primary.xml.gz", MutableMetadata, Some(Rpm), false),
    ("/repo/repodata/{sha}", MutableMetadata, Some(Rpm), false),
    ("/suse/content", MutableMetadata, Some(Rpm), false),
    ("/distribution/13.2/repo/oss/content.asc", MutableMetadata, Some(Rpm), false),
    ("/distribution/13.2/repo/oss/suse/setup/descr/packages.gz", MutableMetadata, Some(Rpm), false),
    ("/suse/media.1/products.key", MutableMetadata, Some(Rpm), false),
    ("/api/content", Other, None, false),
    ("/social/media", Other, None, false),
    // A percent-encoded slash does not separate path segments.
    ("/a/repodata%2Frepomd.xml", Other, None, false),
    ("/a/repodata%2frepomd.xml", Other, None, false),
    ("/dists%2Fbookworm/main/Contents-amd64.gz", Other, None, false),
    ("/a/%72epodata/repomd%2Exml", MutableMetadata, Some(Rpm), false),
    ("/a/b.rpm%2F", Other, None, false),
    // Debian.
    ("/repo/Packages.gz", MutableMetadata, Some(Deb), false),
    ("/repo/./Packages", MutableMetadata, Some(Deb), false),
    ("/repo/Sources.xz", MutableMetadata, Some(Deb), false),
    ("/repo/Release", MutableMetadata, Some(Deb), false),
    ("/InRelease", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/i18n/Index", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/i18n/Translation-pt_BR.xz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/Contents-udeb-amd64.gz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/Contents-amd64.diff/Index", MutableMetadata, Some(Deb), false),
    ("/debian/dists/sid/main/cnf/Commands-amd64.diff/2024-01-31-2013.12.gz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/sid/main/dep11/Components-amd64.yml.diff/Index", MutableMetadata, Some(Deb), false),
    ("/debian/dists/sid/main/binary-amd64/Packages.diff/2024-01-31-2013.12.gz", MutableMetadata, Some(Deb), false),
    (
        "/debian/dists/sid/main/binary-amd64/Packages.diff/T-2024-01-31-2013.12-F-2024-01-25-0205.10.gz",
        MutableMetadata,
        Some(Deb),
        false,
    ),
    ("/debian/dists/bookworm/main/dep11/icons-64x64@2.tar.gz", MutableMetadata, Some(Deb), false),
    ("/debian/dists/bookworm/main/dep11/CID-Index-amd64.json.gz", MutableMetadata, Some(Deb), false),
    ("/ubuntu/dists/noble/main/cnf/Commands-amd64.xz", MutableMetadata, Some(Deb), false),
    ("/debian/pool/main/d/dpkg/dpkg_1.22.6.tar.xz", Package, Some(Deb), false),
    ("/debian/pool/main/g/gcc-12/gcc-12_12.2.0-14+b1.diff.gz", Package, Some(Deb), false),
    ("/debian/pool/main/n/node-a/node-a_1.0%2b~cs1.orig-types.tar.gz.asc", Package, Some(Deb), false),
    ("/repo/google-stable_current_amd64.deb", Package, Some(Deb), false),
    // These paths from ordinary websites resemble repository files, but must not be classified as such.
    ("/icons-32.png", Other, None, false),
    ("/icons-64x64.tar.gz", Other, None, false),
    ("/img/dep11/icons-32.png", Other, None, false),
    ("/Translation-guide.html", Other, None, false),
    ("/i18n/Translation-guide.html", Other, None, false),
    ("/Contents-page.html", Other, None, false),
    ("/dists/Contents-page.html", Other, None, false),
    ("/docs/Contents-overview", Other, None, false),
    ("/Components-list.js", Other, None, false),
    ("/Commands-overview", Other, None, false),
    ("/wiki/Index", Other, None, false),
    ("/foo.diff/comments", Other, None, false),
    ("/foo.diff/Index", Other, None, false),
    ("/Packages.diff/comments", Other, None, false),
    ("/Packages.html", Other, None, false),
    ("/Release.gz", Other, None, false),
    ("/fix.diff.gz", Other, None, false),
    ("/my_fix.diff.gz", Other, None, false),
    ("/a.orig-b.html", Other, None, false),
    ("/photo.orig.tar.gz", Other, None, false),
    ("/downloads/tool_1.2.3_linux_amd64.tar.gz", Other, None, false),
    ("/src/contrib/digest_0.6.35.tar.gz", Other, None, false),
    ("/notes.dsc", Other, None, false),
    // Arch and Alpine.
    ("/foo.pkg.tar.html", Other, None, false),
    ("/foo.pkg.tar", Package, Some(Arch), false),
    ("/.pkg.tar.zst", Other, None, false),
    ("/core.db.html", Other, None, false),
    ("/core.db.tar.html", Other, None, false),
    ("/x86_64/my.db.repo.db.tar.zst", MutableMetadata, Some(Arch), false),
    ("/releases/25.12.0/targets/x86/64/packages/packages.adb", MutableMetadata, Some(Alpine), false),
    ("/.apk", Other, None, false),
];
