//! Enforces `[clients] repositories_only`, for networks whose machines may install packages but not browse the web.

use http::Method;

use super::client::ClientService;
use crate::content::Url;
use crate::family::classify_url;
use crate::fault::{Cause, Fault};
use crate::telemetry::text::matches_wildcard_pattern;

/// Patterns for the paths that package managers and installers download, but that no family recognises. They are
/// separated by spaces, and follow the files that apt-cacher-ng serves by default.
const OTHER_PATH_PATTERNS: [&str; 6] = [
    // Signing keys and signatures
    "*.asc *gpg *.key *.pub *.sig */RPM-GPG-KEY* /pks/lookup",
    // Changelogs, and Ubuntu's installer and release upgrader
    "*changelog */changelog.txt *copyright *NEWS.Debian */meta-release* */ReleaseAnnouncement* */dist-upgrader-all/* \
     /connectivity-check.html",
    // Indexes and mirror lists
    "*/simple/*/ */Translation-* */Contents-* */repoindex.xml */mirrors.txt */mirrors.lst",
    // OSTree and Flatpak
    "*/repo/config */summary */summary.idx */summaries/* */refs/heads/* */deltas/* */delta-indexes/* *.commitmeta",
    // Cygwin and Gentoo
    "*/setup.ini */setup.bz2 *.tar.?z *.tar.bz2 *.tar.lzma *.tar.zst",
    // Snaps, debdelta, jigdo and the installer of the core fonts
    "*.snap *.debdelta *.jigdo *.template *fonts/*32.exe",
];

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

fn looks_like_repository_file(url: &Url) -> bool {
    let mut patterns = OTHER_PATH_PATTERNS.iter().flat_map(|group| group.split(' '));
    classify_url(url).class.is_repository_content() || patterns.any(|it| matches_wildcard_pattern(it, url.path()))
}
