//! What the setup writes for one tool.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::MARKER;
use super::machine::Content;
use super::units::{ACTIVE_SETTINGS, STORED_SETTINGS};

/// Files that imirror creates and owns, by path.
pub(super) type OwnedFiles = BTreeMap<String, Content>;

/// New content for a file that imirror does not own.
#[derive(Debug)]
pub(super) struct Edit {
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
    pub(super) edits: Vec<Edit>,
    pub(super) probes: Vec<Probe>,
    /// The registries or remotes that are left alone, each as `SUBJECT: REASON`.
    pub(super) skipped: Vec<String>,
    /// Sentences that are printed if the setup changes the tool's settings.
    pub(super) notes: Vec<String>,
}

impl Plan {
    /// Adds a file in a format that has `#` comments.
    pub(super) fn write(&mut self, path: impl Into<String>, text: &str) {
        self.files.insert(path.into(), marked_file(text));
    }

    /// Adds a file that is visible only while the proxy is available, and returns the path at which it is visible. In
    /// a chroot or an image build that path does not exist. Login shells source every such file named `*.sh`.
    pub(super) fn write_while_proxy_runs(&mut self, name: &str, text: &str) -> String {
        self.write(format!("{STORED_SETTINGS}/{name}"), text);
        format!("{ACTIVE_SETTINGS}/{name}")
    }

    /// Adds a symbolic link. `target` must contain `imirror`, which marks the link as ours.
    pub(super) fn link(&mut self, path: impl Into<String>, target: String) {
        self.files.insert(path.into(), Content::Link(target));
    }

    pub(super) fn edit(&mut self, path: impl Into<String>, text: String) {
        self.edits.push(Edit { path: path.into(), text: Some(text) });
    }

    pub(super) fn probe(&mut self, name: impl Into<String>, path: impl Into<String>) {
        self.probes.push(Probe { name: name.into(), path: path.into() });
    }

    /// Adds a probe that tests whether the node accepts requests by digest for content from `host`.
    pub(super) fn probe_by_digest(&mut self, name: String, host: &str) {
        self.probe(name, format!("/by-digest/sha256:{}/{host}/", "0".repeat(64)));
    }

    pub(super) fn skip(&mut self, subject: impl Display, reason: impl Display) {
        self.skipped.push(format!("{subject}: {reason:#}"));
    }
}

/// Returns a file that starts with the marker line.
pub(super) fn marked_file(text: &str) -> Content {
    Content::file(format!("{MARKER}\n{text}"))
}

/// Returns the path on the proxy that stands for an `https://` URL.
pub(super) fn proxy_path(https_url: &str) -> String {
    format!("/HTTPS///{}", https_url.trim_start_matches("https://"))
}
