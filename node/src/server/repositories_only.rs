//! Enforces `[clients] repositories_only`, for networks whose machines may install packages but not browse the web.

use http::Method;

use super::client::ClientService;
use crate::content::Url;
use crate::family::classify_url;
use crate::fault::{Cause, Fault};
use crate::telemetry::text::matches_wildcard_pattern;

/// Patterns for the paths that package managers and installers download, but that no family recognises. They are
/// separated by spaces, and include the files that apt-cacher-ng serves by default.
const OTHER_PATH_PATTERNS: [&str; 6] = [
    // Key directories and key servers
    "*/RPM-GPG-KEY* /pks/lookup /vks/v1/by-*",
    // Changelogs, and Ubuntu's installer and release upgrader
    "*changelog */changelog.txt *copyright *NEWS.Debian */meta-release* */ReleaseAnnouncement* */dist-upgrader-all/* \
     /connectivity-check.html",
    // Indexes, mirror lists and repository definitions
    "*/simple/*/ */Translation-* */Contents-* */repoindex.xml */mirrors.txt */mirrors.lst */mirrorlist* */metalink \
     *.list *.sources *.repo",
    // OSTree and Flatpak
    "*/repo/config */summary */summary.idx */summaries/* */refs/heads/* */deltas/* */delta-indexes/* *.commitmeta \
     *.flatpak *.flatpakref *.flatpakrepo",
    // Cygwin and Gentoo
    "*/setup.ini */setup.bz2 *.tar.?z *.tar.bz2 *.tar.lzma *.tar.zst",
    // Snaps, debdelta, jigdo and the installer of the core fonts
    "*.snap *.debdelta *.jigdo *.template *fonts/*32.exe",
];

/// Patterns for the file names of signing keys and signatures, in lower case and separated by spaces.
const KEY_NAME_PATTERNS: &str = "*.asc *gpg *.pgp *.pem *.pub *.sig *.sign *.key key keys *gpgkey* *gpg?key* *pgp?key* \
                                 *pubkey* *publickey* *public?key* *signing?key* *keyring*";

impl ClientService {
    /// # Errors
    /// Fails if the node serves only repositories, and this request is not a download from one.
    pub(super) fn check_repositories_only(&self, method: &Method, url: &Url) -> Result<(), Fault> {
        let is_on_index_page =
            || self.proxy.components().options.generations.checksum_from_python_index_page(url).is_some();
        let is_download = matches!(*method, Method::GET | Method::HEAD);
        if !self.clients.repositories_only || is_download && (looks_like_repository_file(url) || is_on_index_page()) {
            return Ok(());
        }
        let detail = "a request that is not a download from a package repository (see `[clients] repositories_only`)";
        Err(Fault::new(Cause::DestinationForbidden { detail: detail.into() }))
    }
}

pub(super) fn looks_like_repository_file(url: &Url) -> bool {
    let mut patterns = OTHER_PATH_PATTERNS.iter().flat_map(|group| group.split(' '));
    classify_url(url).class.is_repository_content()
        || looks_like_signing_key(url)
        || patterns.any(|it| matches_wildcard_pattern(it, url.path()))
}

fn looks_like_signing_key(url: &Url) -> bool {
    let name = url.path().rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    !name.ends_with(".html") && KEY_NAME_PATTERNS.split(' ').any(|pattern| matches_wildcard_pattern(pattern, &name))
}
