//! The plan for one tool: the files that the setup writes and edits, and the requests that test the result.

use std::collections::BTreeMap;
use std::fmt::Display;

use imirror_common::digest::Algorithm;
use imirror_common::hashing::sha256_hex;
use imirror_common::registry::host_serving_registry;

use super::WRITTEN_BY_IMIRROR_COMMENT;
use super::machine::{FileOrSymlink, is_reserved_for_imirror};
use super::units::{PROXY_DEPENDENT_SETTINGS_DIRECTORY, PROXY_DEPENDENT_SETTINGS_LINK};

/// The text that precedes the checksum in a file's first line. `is_ours` in the setup script reads the checksum too.
const CHECKSUM_LABEL: &str = " sha256=";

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
#[derive(Debug, Clone)]
pub(super) struct TestRequest {
    /// The start of the name of the content that the request tests, such as "images of ".
    pub(super) prefix: &'static str,
    /// The rest of that name in parts, such as "docker.io", each with the host from which its files are downloaded.
    pub(super) sources: Vec<(String, String)>,
    /// The path to request from the local proxy, with its leading slash.
    pub(super) path: String,
}

impl TestRequest {
    /// Returns the text that the setup's output lists as cached if a node serves the request.
    pub(super) fn name(&self) -> String {
        let names: Vec<&str> = self.sources.iter().map(|(name, _)| name.as_str()).collect();
        format!("{}{}", self.prefix, names.join(", "))
    }

    /// Removes the sources with the selected hosts, and returns their name if there are any.
    pub(super) fn remove_hosts(&mut self, is_selected: impl Fn(&str) -> bool) -> Option<String> {
        let sources: Vec<_> = self.sources.extract_if(.., |(_, host)| is_selected(host)).collect();
        if sources.is_empty() { None } else { Some(Self { sources, ..self.clone() }.name()) }
    }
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
    /// The content that bypasses the cache until this plan is applied. Each key is the name of a test request, and each
    /// value is a message of the form `SUBJECT: REASON`.
    pub(super) pending: BTreeMap<String, String>,
    /// Sentences that are printed if the setup changes the tool's settings.
    pub(super) notes: Vec<String>,
}

impl ToolSetupPlan {
    /// Adds a file that imirror owns. The file starts with a "Written by imirror" comment, so its format must support
    /// `#` comments. If the file is one that the administrator may edit, the comment includes a checksum.
    pub(super) fn add_imirror_file(&mut self, path: impl Into<String>, text: &str) {
        let path = path.into();
        let file =
            if is_reserved_for_imirror(&path) { file_with_imirror_header(text) } else { file_with_checksum(text) };
        self.files.insert(path, file);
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

    /// Adds a request for `path`, which tests the content `name` whose files come from `host`.
    pub(super) fn add_test_request(&mut self, name: impl Into<String>, host: &str, path: String) {
        self.test_requests.push(TestRequest { prefix: "", sources: vec![(name.into(), host.to_owned())], path });
    }

    /// Adds one request that tests all these registries or image repositories.
    pub(super) fn add_registry_test_request(&mut self, prefix: &'static str, locations: &[&str]) {
        let host = |location: &str| host_serving_registry(location.split('/').next().unwrap_or_default()).to_owned();
        let sources = locations.iter().map(|&location| (location.to_owned(), host(location))).collect();
        self.test_requests.push(TestRequest { prefix, sources, path: "/v2/".to_owned() });
    }

    /// Adds a request that tests whether the node can serve files from `host` by a digest of this `algorithm`.
    pub(super) fn add_by_digest_test_request(&mut self, name: String, algorithm: Algorithm, host: &str) {
        let hex = "00".repeat(algorithm.digest_len());
        self.add_test_request(name, host, format!("/by-digest/{}:{hex}/{host}/", algorithm.name()));
    }

    /// Records that `subject` bypasses the cache because something else has removed the `key` that an earlier setup of
    /// `tool` added. The key is not added again, because configuration management or a package would keep removing it.
    pub(super) fn record_removed_key(&mut self, tool: &str, subject: impl Display, key: &str) {
        let reason = format!(
            "imirror's {key} has been removed since the setup. To add it again, run `imirror-setup --undo --family \
             {tool}` and then `imirror-setup --family {tool}`"
        );
        self.record_uncached_source(subject, reason);
    }

    pub(super) fn record_uncached_source(&mut self, subject: impl Display, reason: impl Display) {
        self.skipped.push(format!("{subject}: {reason:#}"));
    }
}

/// Returns `text` as a file that starts with the "Written by imirror" comment, by which later runs recognise imirror's
/// files.
pub(super) fn file_with_imirror_header(text: &str) -> FileOrSymlink {
    FileOrSymlink::file(format!("{WRITTEN_BY_IMIRROR_COMMENT} Do not edit: imirror overwrites this file.\n{text}"))
}

/// Returns `text` as a file whose "Written by imirror" comment has a checksum, by which later runs detect edits.
fn file_with_checksum(text: &str) -> FileOrSymlink {
    FileOrSymlink::file(format!(
        "{WRITTEN_BY_IMIRROR_COMMENT} If you edit this file, imirror no longer updates or deletes it.\
         {CHECKSUM_LABEL}{}\n{text}",
        sha256_hex(text)
    ))
}

/// Returns whether `text` starts with the "Written by imirror" comment and matches the checksum in that comment. Some
/// files have no checksum, such as systemd units.
pub(super) fn is_unedited_imirror_text(text: &str) -> bool {
    let (header, body) = text.split_once('\n').unwrap_or((text, ""));
    header.starts_with("# Written by imirror")
        && header.split_once(CHECKSUM_LABEL).is_none_or(|(_, checksum)| checksum == sha256_hex(body))
}

/// Returns the path, `/HTTPS///HOST/PATH`, under which the local proxy serves an `https://` URL.
pub(super) fn local_proxy_path_for_url(https_url: &str) -> String {
    format!("/HTTPS///{}", https_url.trim_start_matches("https://"))
}
