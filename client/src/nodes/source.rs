//! Reads the settings that say which nodes this machine may use.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, bail};
use imirror_common::site_key::SiteKey;

use super::state::StateDirectories;
use super::transport::HostPort;
use crate::INSTALL_DIRECTORY;

/// The maximum size of a settings file or a state file.
const SETTINGS_FILE_BYTES_MAX: u64 = 256 * 1024;

/// Where the settings that name the site or its nodes come from.
#[derive(Debug, Clone)]
pub enum NodeSettingsSource {
    /// Read the settings files that the setup script has installed, and use the machine's state file.
    Installed,
    /// Read the settings file `site` from this directory, and keep the state file there.
    Directory(PathBuf),
    /// Use the first of these nodes that responds, whatever its key. The user has given them as `HOST:PORT`.
    Unauthenticated(Vec<String>),
}

pub(super) enum NodeSettings {
    Site(PinnedSite, StateDirectories),
    Unauthenticated(Vec<HostPort>),
}

/// The content of the settings file `site`: the public key of the site (cluster) that this machine trusts, and some of
/// the site's nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PinnedSite {
    pub(super) key: SiteKey,
    /// The nodes that the administrator has configured, from which the client requests the site's full node list.
    pub(super) seeds: Vec<HostPort>,
    /// Whether the client uses only the first of `seeds` that responds.
    pub(super) is_fixed: bool,
}

impl NodeSettingsSource {
    pub(super) fn read(&self) -> anyhow::Result<NodeSettings> {
        let (directory, state) = match self {
            Self::Installed => (Path::new(INSTALL_DIRECTORY), StateDirectories::default_locations()),
            Self::Directory(directory) => (directory.as_path(), StateDirectories::in_directory(directory)),
            Self::Unauthenticated(nodes) => {
                return Ok(NodeSettings::Unauthenticated(nodes.iter().filter_map(|node| node.parse().ok()).collect()));
            }
        };
        let site = directory.join("site");
        let pinned_site = read_file_with_size_limit(&site).map_err(anyhow::Error::from).and_then(|text| text.parse());
        Ok(NodeSettings::Site(pinned_site.with_context(|| format!("cannot read {}", site.display()))?, state))
    }
}

pub(super) fn read_file_with_size_limit(path: &Path) -> io::Result<String> {
    let text = io::read_to_string(File::open(path)?.take(SETTINGS_FILE_BYTES_MAX + 1))?;
    if text.len() as u64 > SETTINGS_FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file exceeds {SETTINGS_FILE_BYTES_MAX} bytes")));
    }
    Ok(text)
}

impl FromStr for PinnedSite {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut key = None;
        let mut seeds = Vec::new();
        let mut is_fixed = false;
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            let line_context = || format!("line {number}");
            match line.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
                Some(("key", value)) => key = Some(value.parse().with_context(line_context)?),
                Some(("node", value)) => seeds.push(value.parse().with_context(line_context)?),
                Some(("fixed", value)) => is_fixed = value.parse().with_context(line_context)?,
                None if !line.is_empty() => bail!("line {number}: expected NAME = VALUE"),
                // Ignore unknown settings, because later versions may add some.
                _ => {}
            }
        }
        let key = key.context("the line `key = SITE_KEY` is missing. Run the setup command again")?;
        Ok(Self { key, seeds, is_fixed })
    }
}

impl fmt::Display for PinnedSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# Written by imirror. This machine uses the nodes of the site that has this key.")?;
        writeln!(f, "key = {}", self.key)?;
        if self.is_fixed {
            writeln!(f, "fixed = true")?;
        }
        self.seeds.iter().try_for_each(|seed| writeln!(f, "node = {seed}"))
    }
}
