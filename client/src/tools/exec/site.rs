//! The nodes that a command uses.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, bail};
use imirror_common::site_key::SiteKey;
use tempfile::TempDir;

use crate::INSTALL_DIRECTORY;
use crate::nodes::NodeSettingsSource;

/// The file in which the machine's hooks remember the site's nodes and its current key.
const MACHINE_STATE_PATH: &str = "/var/lib/imirror-client/state.json";

/// The name and the text of a settings file for [`NodeSettingsSource::Directory`].
#[derive(Debug, clap::Args)]
pub(super) struct SiteSettings {
    #[arg(value_parser = ["site", "nodes"])]
    pub(super) file_name: String,
    pub(super) text: String,
}

impl SiteSettings {
    /// Returns the settings for this key and these nodes, or the machine's settings if neither is given.
    pub(super) fn new(key: Option<SiteKey>, nodes: &[String]) -> Result<Self> {
        if let Some(key) = key {
            let nodes: String = nodes.iter().map(|node| format!("node = {node}\n")).collect();
            return Ok(Self { file_name: "site".into(), text: format!("key = {key}\n{nodes}") });
        }
        if !nodes.is_empty() {
            return Ok(Self { file_name: "nodes".into(), text: nodes.join("\n") });
        }
        for name in ["site", "nodes"] {
            let path = format!("{INSTALL_DIRECTORY}/{name}");
            match fs::read_to_string(&path) {
                Ok(text) => return Ok(Self { file_name: name.into(), text }),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error).context(format!("cannot read {path}")),
            }
        }
        bail!("imirror is not set up on this machine. Name a node with --site HOST:PORT")
    }

    /// Writes the settings to a temporary directory, in which the search for a node also keeps its state.
    pub(super) fn write(&self) -> Result<(NodeSettingsSource, TempDir)> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("imirror-exec.").permissions(Permissions::from_mode(0o700));
        let directory = builder.tempdir().context("cannot create a temporary directory")?;
        fs::write(directory.path().join(&self.file_name), &self.text)?;
        // If the state is missing or belongs to another site, the search starts from the configured nodes.
        let _ = fs::copy(MACHINE_STATE_PATH, directory.path().join("state.json"));
        Ok((NodeSettingsSource::Directory(directory.path().to_owned()), directory))
    }
}
