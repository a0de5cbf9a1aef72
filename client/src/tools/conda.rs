//! Sets up conda and pixi, for the public channels only. Both tools store access tokens by host name, so they would not
//! send a private channel's token to the local proxy. Both keep the channels' real URLs in their lock files, and both
//! fall back to upstream if the local proxy does not work.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};

use anyhow::{Context, Result, ensure};
use imirror_common::digest::Algorithm;

use super::environment::{check_login_https_proxy, check_login_proxy_variables};
use super::installations::{find_installations, installation_prefix, plan_installation_list, require_plain_host_name};
use super::machine::{FileOrSymlink, Machine};
use super::tool::{Tool, ToolSetupPlan};
use crate::{INSTALL_DIRECTORY, PROXY_ADDRESS};

pub(super) const PUBLIC_CHANNELS: [&str; 2] = ["conda-forge", "bioconda"];

const CONDA_SETTINGS_PATH: &str = "/etc/conda/condarc.d/imirror.yml";
const PIXI_SETTINGS_PATH: &str = "/etc/pixi/config.toml";

/// The name and content of each file of imirror's conda plugin. The file named `__pycache__` keeps Python from creating
/// that directory, which `--undo` would not know about.
pub(super) const PLUGIN_FILES: [(&str, &str); 4] = [
    ("imirror_conda.py", include_str!("../../scripts/conda/plugin.py")),
    ("imirror_conda-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: imirror-conda\nVersion: 1\n"),
    ("imirror_conda-1.dist-info/entry_points.txt", "[conda]\nimirror = imirror_conda\n"),
    ("__pycache__", "This file prevents cached bytecode.\n"),
];

/// The maximum number of bytes of the pixi binary that are searched for the host of its default channels.
const PIXI_BINARY_SCAN_BYTES_MAX: u64 = 512 * 1024 * 1024;

pub(super) struct Conda;

impl Tool for Conda {
    fn name(&self) -> &'static str {
        "conda"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        !find_installations(machine, "conda").is_empty() || machine.exists(CONDA_SETTINGS_PATH)
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some("The setup adds a plugin to conda's base environment, and its settings apply to all users.")
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_https_proxy(machine)?;
        let installations = find_installations(machine, "conda");
        let mut directories: Vec<_> =
            installations.iter().flat_map(|conda| find_site_packages_directories(machine, conda)).collect();
        directories.sort_unstable();
        directories.dedup();
        // An earlier setup is kept without a machine-wide conda, because users may have added the plugin to their own.
        ensure!(
            !directories.is_empty() || machine.exists(CONDA_SETTINGS_PATH),
            "this conda is too old for plugins; version 23.9 or later is needed"
        );

        let mut plan = ToolSetupPlan::default();
        let plugin_directory = format!("{INSTALL_DIRECTORY}/conda");
        for (name, text) in PLUGIN_FILES {
            plan.files.insert(format!("{plugin_directory}/{name}"), FileOrSymlink::file(text.to_owned()));
        }
        // Only conda gets the plugin's directory, because `pip freeze` would list the plugin as a package.
        let path_hook = format!(
            "import sys; any(word.split('/')[-1].startswith('conda') \
             for word in getattr(sys, 'orig_argv', sys.argv)[:4]) and sys.path.append('{plugin_directory}')\n"
        );
        for directory in &directories {
            plan.add_imirror_file(format!("{directory}/imirror.pth"), &path_hook);
        }
        plan.add_imirror_file(CONDA_SETTINGS_PATH, &channel_settings());
        plan_installation_list(&mut plan, "conda", &installations);
        if !directories.is_empty() {
            // Without the real host, the request still tests whether the node serves files by digest.
            let host = directories.iter().find_map(|directory| read_conda_channel_host(machine, directory));
            add_channel_test_request(&mut plan, host.as_deref().unwrap_or("example.org"));
        }
        plan.notes
            .push("A conda in a home directory is not covered. Its owner can run `imirror-exec conda`.".to_owned());
        Ok(plan)
    }
}

/// Returns the conda settings that select imirror's plugin. They name each channel, because conda before 24.5 does not
/// accept a URL pattern.
pub(super) fn channel_settings() -> String {
    format!(
        "channel_settings:\n{}",
        PUBLIC_CHANNELS.map(|name| format!("  - {{channel: {name}, auth: imirror}}\n")).concat()
    )
}

/// Returns the `site-packages` directories of a conda installation that is new enough for authentication plugins, the
/// interface that imirror's plugin uses.
fn find_site_packages_directories(machine: &Machine, conda: &str) -> Vec<String> {
    const PLUGIN_TYPES_PATH: &str = "/conda/plugins/types.py";
    let mut modules =
        machine.glob(&format!("{}/lib/python3*/*-packages{PLUGIN_TYPES_PATH}", installation_prefix(conda)));
    modules.retain(|path| machine.read_lossy(path).is_ok_and(|source| source.contains("class ChannelAuthBase")));
    modules.iter().filter_map(|path| machine.resolve_symlinks(path.strip_suffix(PLUGIN_TYPES_PATH)?).ok()).collect()
}

/// Returns the host of conda's public channels, from conda's source in the `site-packages` directory.
fn read_conda_channel_host(machine: &Machine, directory: &str) -> Option<String> {
    let source = machine.read_lossy(&format!("{directory}/conda/base/constants.py")).ok()?;
    let line = source.lines().find(|line| line.starts_with("DEFAULT_CHANNEL_ALIAS"))?;
    let host = line.split_once("https://")?.1.split(['"', '\'', '/']).next()?;
    require_plain_host_name(host).ok().map(str::to_owned)
}

pub(super) struct Pixi;

impl Tool for Pixi {
    fn name(&self) -> &'static str {
        "pixi"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        !find_installations(machine, "pixi").is_empty() || read_configured_host(machine).is_some()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "The mirror applies to all users. pixi fails for a user whose own HTTP proxy refuses requests for \
             127.0.0.1, and ignores a user's own mirror of the whole channel host.",
        )
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_proxy_variables(machine)?;
        ensure!(
            !machine.has_non_imirror_file(PIXI_SETTINGS_PATH),
            "{PIXI_SETTINGS_PATH} has other settings, which the setup would overwrite"
        );
        let installations = find_installations(machine, "pixi");
        let host = installations.iter().find_map(|path| read_pixi_channel_host(machine, path));
        let host = host.or_else(|| read_configured_host(machine));
        let host = host.context("cannot read the host of pixi's default channels")?;
        let host = require_plain_host_name(&host)?;

        let mut plan = ToolSetupPlan::default();
        // These entries override a user's mirror of the whole host. Such a user must configure it for each channel.
        let mirrors = PUBLIC_CHANNELS.map(|name| {
            let channel = format!("{host}/{name}");
            format!("\"https://{channel}\" = [\"http://{PROXY_ADDRESS}/conda/{channel}\", \"https://{channel}\"]\n")
        });
        plan.add_imirror_file(PIXI_SETTINGS_PATH, &format!("[mirrors]\n{}", mirrors.concat()));
        plan_installation_list(&mut plan, "pixi", &installations);
        add_channel_test_request(&mut plan, host);
        Ok(plan)
    }
}

/// Returns the channels' host from the settings that an earlier setup has written. This keeps pixi set up if its only
/// installations belong to users, and so cannot be read.
fn read_configured_host(machine: &Machine) -> Option<String> {
    if machine.has_non_imirror_file(PIXI_SETTINGS_PATH) {
        return None;
    }
    let settings = machine.read_lossy(PIXI_SETTINGS_PATH).ok()?;
    settings.split_once("https://")?.1.split('/').next().map(str::to_owned)
}

/// Returns the host of pixi's default channels. No file shows this host, and planning runs no commands, so the pixi
/// binary is searched for `https://conda.NAME.org`.
fn read_pixi_channel_host(machine: &Machine, path: &str) -> Option<String> {
    let path = machine.host_path_no_follow(&machine.resolve_symlinks(path).ok()?).ok().filter(|path| path.is_file())?;
    let segments = BufReader::new(File::open(path).ok()?.take(PIXI_BINARY_SCAN_BYTES_MAX)).split(b':');
    segments.map_while(Result::ok).filter(|segment| segment.starts_with(b"//conda.")).find_map(|segment| {
        let text = String::from_utf8_lossy(&segment[2..]);
        let host = &text[..text.find(".org")? + ".org".len()];
        (host.matches('.').count() == 2 && require_plain_host_name(host).is_ok()).then(|| host.to_owned())
    })
}

fn add_channel_test_request(plan: &mut ToolSetupPlan, host: &str) {
    plan.add_by_digest_test_request(format!("packages of {}", PUBLIC_CHANNELS.join(" and ")), Algorithm::Sha256, host);
}
