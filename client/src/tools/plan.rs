//! The plan for one tool: the files that the setup writes and edits, and the requests that test the result.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::OWNED_FILE_MARKER;
use super::machine::Content;
use super::units::{ACTIVE_SETTINGS_LINK, STORED_SETTINGS_DIRECTORY};

/// Files that imirror creates and owns, by path.
pub(super) type OwnedFiles = BTreeMap<String, Content>;

/// New content for a file that imirror does not own.
#[derive(Debug)]
pub(super) struct ForeignFileEdit {
    pub(super) path: String,
    /// `None` deletes a file that the setup had to create.
    pub(super) text: Option<String>,
}

/// A request that tests the proxy after the setup.
#[derive(Debug)]
pub(super) struct Probe {
    /// The name of the content that is reported as cached if a node serves the request.
    pub(super) name: String,
    /// The path on the proxy, with its leading slash.
    pub(super) path: String,
}

/// The settings of one tool. A plan without files means that the tool is not set up.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) files: OwnedFiles,
    pub(super) edits: Vec<ForeignFileEdit>,
    pub(super) probes: Vec<Probe>,
    /// The container registries or OSTree remotes that bypass the cache, each as `SUBJECT: REASON`.
    pub(super) skipped: Vec<String>,
    /// Sentences that are printed if the setup changes the tool's settings.
    pub(super) notes: Vec<String>,
}

impl Plan {
    /// Adds a file that imirror owns. The file starts with a marker comment, so its format must support `#` comments.
    pub(super) fn add_owned_file(&mut self, path: impl Into<String>, text: &str) {
        self.files.insert(path.into(), file_with_owner_marker(text));
    }

    /// Adds a settings file that takes effect only while the local proxy is available. Returns the path under /run
    /// through which tools read the file; that path does not exist in a chroot or an image build. Login shells source
    /// every such file named `*.sh`.
    pub(super) fn add_proxy_dependent_file(&mut self, name: &str, text: &str) -> String {
        self.add_owned_file(format!("{STORED_SETTINGS_DIRECTORY}/{name}"), text);
        format!("{ACTIVE_SETTINGS_LINK}/{name}")
    }

    /// Adds a symbolic link. `target` must contain `imirror`, by which later runs recognise that the setup created the
    /// link.
    pub(super) fn add_symlink(&mut self, path: impl Into<String>, target: String) {
        self.files.insert(path.into(), Content::Link(target));
    }

    pub(super) fn add_edit(&mut self, path: impl Into<String>, text: String) {
        self.edits.push(ForeignFileEdit { path: path.into(), text: Some(text) });
    }

    pub(super) fn add_probe(&mut self, name: impl Into<String>, path: impl Into<String>) {
        self.probes.push(Probe { name: name.into(), path: path.into() });
    }

    /// Adds a probe that tests whether the node accepts requests by digest for content from `host`.
    pub(super) fn add_by_digest_probe(&mut self, name: String, host: &str) {
        self.add_probe(name, format!("/by-digest/sha256:{}/{host}/", "0".repeat(64)));
    }

    pub(super) fn record_skipped(&mut self, subject: impl Display, reason: impl Display) {
        self.skipped.push(format!("{subject}: {reason:#}"));
    }
}

/// Returns a file that starts with the marker line.
pub(super) fn file_with_owner_marker(text: &str) -> Content {
    Content::file(format!("{OWNED_FILE_MARKER}\n{text}"))
}

/// Returns the path on the proxy that stands for an `https://` URL.
pub(super) fn proxy_path(https_url: &str) -> String {
    format!("/HTTPS///{}", https_url.trim_start_matches("https://"))
}
