//! Enforces `[clients] repositories_only`, for networks whose machines may install packages but not browse the web.

use http::Method;

use super::client::ClientService;
use crate::content::Url;
use crate::family::classify_url;
use crate::fault::{Cause, Fault};

/// The endings and beginnings of the names of files that package managers download, but that a node does not cache:
/// signing keys, changelogs and Ubuntu's release announcements.
const AUXILIARY_FILE_SUFFIXES: [&str; 7] = [".asc", "gpg", ".key", ".pub", "changelog", "copyright", "NEWS.Debian"];
const AUXILIARY_FILE_PREFIXES: [&str; 3] = ["RPM-GPG-KEY", "meta-release", "ReleaseAnnouncement"];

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
    let is_uncached_file = match url.path().rsplit('/').collect::<Vec<_>>()[..] {
        // These are a Python index page and Ubuntu's release upgrader.
        ["", _, "simple", ..] | [_, _, "dist-upgrader-all", ..] => true,
        [name, ..] => {
            AUXILIARY_FILE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
                || AUXILIARY_FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        }
        [] => false,
    };
    is_uncached_file || classify_url(url).class.is_repository_content()
}
