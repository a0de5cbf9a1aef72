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

/// The text of the settings file `site`, or else the `nodes` that the user has named without a key, one on each line.
#[derive(Debug, clap::Args)]
pub(super) struct SiteSettings {
    #[arg(value_parser = ["site", "nodes"])]
    pub(super) kind: String,
    pub(super) text: String,
}

impl SiteSettings {
    /// Returns the settings for this key and these nodes, or the machine's settings if neither is given.
    pub(super) fn new(key: Option<SiteKey>, nodes: &[String]) -> Result<Self> {
        if let Some(key) = key {
            let nodes: String = nodes.iter().map(|node| format!("node = {node}\n")).collect();
            return Ok(Self { kind: "site".into(), text: format!("key = {key}\n{nodes}") });
        }
        if !nodes.is_empty() {
            return Ok(Self { kind: "nodes".into(), text: nodes.join("\n") });
        }
        let path = format!("{INSTALL_DIRECTORY}/site");
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Self { kind: "site".into(), text }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("imirror is not set up on this machine. Name a node with --site HOST:PORT")
            }
            Err(error) => Err(error).context(format!("cannot read {path}")),
        }
    }

    /// Writes the settings to a temporary directory, in which the search for a node also keeps its state.
    pub(super) fn write(&self) -> Result<(NodeSettingsSource, TempDir)> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("imirror-exec.").permissions(Permissions::from_mode(0o700));
        let directory = builder.tempdir().context("cannot create a temporary directory")?;
        if self.kind == "nodes" {
            return Ok((
                NodeSettingsSource::Unauthenticated(self.text.lines().map(str::to_owned).collect()),
                directory,
            ));
        }
        fs::write(directory.path().join("site"), &self.text)?;
        // If the state is missing or belongs to another site, the search starts from the configured nodes.
        let _ = fs::copy(MACHINE_STATE_PATH, directory.path().join("state.json"));
        Ok((NodeSettingsSource::Directory(directory.path().to_owned()), directory))
    }
}
