//! The plan for one tool: the files that the setup writes and edits, and the requests that test the result.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::WRITTEN_BY_IMIRROR_COMMENT;
use super::machine::FileOrSymlink;
use super::units::{PROXY_DEPENDENT_SETTINGS_DIRECTORY, PROXY_DEPENDENT_SETTINGS_LINK};

/// Files that imirror creates and owns, by path.
pub(super) type OwnedFiles = BTreeMap<String, FileOrSymlink>;

/// New content for a file that imirror does not own.
#[derive(Debug)]
pub(super) struct ThirdPartyFileEdit {
    pub(super) path: String,
    /// The file's new text. `None` deletes the file, which is used to undo a setup that had created it.
    pub(super) text: Option<String>,
}

/// A request that tests the local proxy after the setup.
#[derive(Debug)]
pub(super) struct TestRequest {
    /// The content that the request tests, such as "images of docker.io". The setup's output lists this text as cached if a
    /// node serves the request.
    pub(super) name: String,
    /// The path to request from the local proxy, with its leading slash.
    pub(super) path: String,
}

/// The files that the setup writes and edits to point one tool, such as podman, at the local proxy, and the requests
/// that test the result. A plan without files means that the tool is not set up.
#[derive(Debug, Default)]
pub(super) struct ToolSetupPlan {
    pub(super) files: OwnedFiles,
    pub(super) edits: Vec<ThirdPartyFileEdit>,
    pub(super) test_requests: Vec<TestRequest>,
    /// The container registries or OSTree remotes that bypass the cache, each as `SUBJECT: REASON`.
    pub(super) skipped: Vec<String>,
    /// Sentences that are printed if the setup changes the tool's settings.
    pub(super) notes: Vec<String>,
}

impl ToolSetupPlan {
    /// Adds a file that imirror owns. The file starts with a "Written by imirror" comment, so its format must support
    /// `#` comments.
    pub(super) fn add_imirror_file(&mut self, path: impl Into<String>, text: &str) {
        self.files.insert(path.into(), file_with_imirror_header(text));
    }

    /// Adds a settings file that takes effect only while the local proxy is available. Returns the path under /run
    /// through which tools read the file; that path does not exist in a chroot or an image build. Login shells source
    /// every such file named `*.sh`.
    pub(super) fn add_proxy_dependent_file(&mut self, name: &str, text: &str) -> String {
        self.add_imirror_file(format!("{PROXY_DEPENDENT_SETTINGS_DIRECTORY}/{name}"), text);
        format!("{PROXY_DEPENDENT_SETTINGS_LINK}/{name}")
    }

    /// Adds a symbolic link. `target` must contain `imirror`, by which later runs recognise that the setup created the
    /// link.
    pub(super) fn add_symlink(&mut self, path: impl Into<String>, target: String) {
        self.files.insert(path.into(), FileOrSymlink::Link(target));
    }

    pub(super) fn add_third_party_file_edit(&mut self, path: impl Into<String>, text: String) {
        self.edits.push(ThirdPartyFileEdit { path: path.into(), text: Some(text) });
    }

    pub(super) fn add_test_request(&mut self, name: impl Into<String>, path: impl Into<String>) {
        self.test_requests.push(TestRequest { name: name.into(), path: path.into() });
    }

    /// Adds a request that tests whether the node can serve files from `host` under `/by-digest/`, which older nodes
    /// cannot.
    pub(super) fn add_by_digest_test_request(&mut self, name: String, host: &str) {
        self.add_test_request(name, format!("/by-digest/sha256:{}/{host}/", "0".repeat(64)));
    }

    pub(super) fn record_uncached_source(&mut self, subject: impl Display, reason: impl Display) {
        self.skipped.push(format!("{subject}: {reason:#}"));
    }
}

/// Returns `text` as a file that starts with the "Written by imirror" comment, by which later runs recognise imirror's
/// files.
pub(super) fn file_with_imirror_header(text: &str) -> FileOrSymlink {
    FileOrSymlink::file(format!("{WRITTEN_BY_IMIRROR_COMMENT}\n{text}"))
}

/// Returns the path, `/HTTPS///HOST/PATH`, under which the local proxy serves an `https://` URL.
pub(super) fn local_proxy_path_for_url(https_url: &str) -> String {
    format!("/HTTPS///{}", https_url.trim_start_matches("https://"))
}
