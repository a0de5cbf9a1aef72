//! The interface of a tool, and its plan: the files that the setup writes and edits, and the requests that test them.

use std::collections::BTreeMap;
use std::fmt::Display;

use anyhow::Result;
use imirror_common::digest::Algorithm;
use imirror_common::registry::host_serving_registry;

use super::machine::{
    FileOrSymlink, Machine, PROXY_DEPENDENT_SETTINGS_DIRECTORY, PROXY_DEPENDENT_SETTINGS_LINK, file_with_checksum,
    file_with_imirror_header, is_reserved_for_imirror,
};

/// The groups of tools that `--family` accepts.
pub(super) const ALL_GROUP: &str = "all";
pub(super) const DEFAULT_GROUP: &str = "default";
pub(super) const CONTAINER_GROUP: &str = "containers";

/// A program that can download through the local proxy.
pub(super) trait Tool {
    /// The tool's name in messages and for `--family`.
    fn name(&self) -> &'static str;

    /// The group for `--family` that includes the tool.
    fn group(&self) -> Option<&'static str> {
        self.opt_in_drawback().is_none().then_some(DEFAULT_GROUP)
    }

    /// Returns whether `--family` with this value selects the tool.
    fn is_selected_by(&self, family: &str) -> bool {
        family == ALL_GROUP || family == self.name() || Some(family) == self.group()
    }

    fn is_installed(&self, machine: &Machine) -> bool;

    /// Returns the drawbacks of using the cache with this tool, which the setup prints when it adds the tool. A tool
    /// that has any is set up only if `--family` names it.
    fn opt_in_drawback(&self) -> Option<&'static str> {
        None
    }

    /// For a tool that is set up only on request, returns whether the setup lists it among the tools that it has
    /// found and that `--family` can add.
    fn should_suggest_opt_in(&self, machine: &Machine) -> bool {
        self.is_installed(machine)
    }

    /// Decides which files to write and edit, based on the tool's current settings. This method runs no commands, and
    /// returns the same plan whether or not an earlier plan has been applied.
    ///
    /// # Errors
    /// Fails if the tool cannot safely use the local proxy. The error gives the reason, and any earlier setup of the
    /// tool is then removed.
    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan>;

    /// Returns `SUBJECT: REASON` for a use of the tool that its setup does not cover. This may run the tool.
    fn uncached_use(&self, _machine: &Machine) -> Option<&'static str> {
        None
    }

    /// Returns the file of the plan that would break the tool without the other files. It is written last and deleted
    /// first.
    fn dependent_file(&self) -> Option<&'static str> {
        None
    }

    /// Returns the edits that remove imirror's settings from the tool's own configuration files, such as Docker's
    /// daemon.json.
    fn revert(&self, _machine: &Machine) -> Result<Vec<ThirdPartyFileEdit>> {
        Ok(Vec::new())
    }

    /// Runs the tool to check that it accepts its configuration after the setup has changed it.
    fn validate(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns a message to print after the setup has changed one of the tool's own configuration files, such as a
    /// reminder to restart the tool.
    fn note_after_edit(&self) -> Option<&'static str> {
        None
    }

    /// Returns the tool's configuration files and directories from which imirror's files are derived. When one of them
    /// changes, systemd runs `imirror client refresh` to regenerate imirror's files.
    fn watched_paths(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the content that imirror's files for this tool should have now, for `imirror client refresh`. An
    /// installed file that is missing from the result is deleted, so that it cannot override a policy that the
    /// administrator added after the setup.
    fn regenerated_files(&self, machine: &Machine, _refresh_mode: MirrorListRefreshMode) -> Result<OwnedFiles> {
        Ok(self.plan(machine).map(|plan| plan.files).unwrap_or_default())
    }

    /// For a daemon that cannot fall back to upstream, waits a few seconds for its current work to end.
    ///
    /// # Errors
    /// Fails if the daemon stays busy. Its setup must then not be removed.
    fn wait_until_idle(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns whether the tool's daemon is running with outdated imirror settings, which [`Self::restart`] replaces.
    fn needs_restart(&self, _machine: &Machine) -> bool {
        false
    }

    /// Restarts the tool's daemon. Fails instead of interrupting its work.
    fn restart(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns an additional address on which the local proxy must listen, if this tool cannot share the main port.
    fn extra_listen_address(&self) -> Option<&'static str> {
        None
    }
}

/// Whether to download the mirror list of a Flatpak or OSTree remote again, or to reuse the servers that were saved
/// from it earlier. The setup reuses them, because upstream may return other mirrors each time, and a second setup must
/// change nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MirrorListRefreshMode {
    Reuse,
    Download,
}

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

/// Returns the path, `/HTTPS///HOST/PATH`, under which the local proxy serves an `https://` URL.
pub(super) fn local_proxy_path_for_url(https_url: &str) -> String {
    format!("/HTTPS///{}", https_url.trim_start_matches("https://"))
}
