//! Sets up conda and pixi, for the public channels only. Both tools store access tokens by host name, so they would not
//! send a private channel's token to the local proxy. Both keep the channels' real URLs in their lock files, and both
//! fall back to upstream if the local proxy does not work.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};

use anyhow::{Context, Result, ensure};

use super::environment::{check_https_proxy_is_not_bypassed, check_login_proxy_variables, read_login_variables};
use super::installations::{find_installations, installation_prefix, plan_installation_list, require_plain_host_name};
use super::machine::{FileOrSymlink, Machine};
use super::plan::ToolSetupPlan;
use super::{INSTALL_DIRECTORY, PROXY_ADDRESS, Tool};

const PUBLIC_CHANNELS: [&str; 2] = ["conda-forge", "bioconda"];

const CONDA_SETTINGS_PATH: &str = "/etc/conda/condarc.d/imirror.yml";
const PIXI_SETTINGS_PATH: &str = "/etc/pixi/config.toml";

/// The name and content of each file of imirror's conda plugin. The file named `__pycache__` keeps Python from creating
/// that directory, which `--undo` would not know about.
const PLUGIN_FILES: [(&str, &str); 4] = [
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
        !find_installations(machine, "conda").is_empty() || read_configured_host(machine, CONDA_SETTINGS_PATH).is_some()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some("The setup adds a plugin to conda's base environment, and its settings apply to all users.")
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_https_proxy_is_not_bypassed(machine, &read_login_variables(machine), "the login environment")?;
        let installations = find_installations(machine, "conda");
        let mut directories: Vec<_> =
            installations.iter().flat_map(|conda| find_site_packages_directories(machine, conda)).collect();
        directories.sort_unstable();
        directories.dedup();
        let host = directories.iter().find_map(|directory| read_conda_channel_host(machine, directory));
        let host = host.or_else(|| read_configured_host(machine, CONDA_SETTINGS_PATH));
        let host = host.context("this conda is too old for plugins; version 23.9 or later is needed")?;
        let host = require_plain_host_name(&host)?;

        let mut plan = ToolSetupPlan::default();
        let plugin_directory = format!("{INSTALL_DIRECTORY}/conda");
        for (name, text) in PLUGIN_FILES {
            plan.files.insert(format!("{plugin_directory}/{name}"), FileOrSymlink::file(text.to_owned()));
        }
        for directory in &directories {
            plan.add_imirror_file(format!("{directory}/imirror.pth"), &format!("{plugin_directory}\n"));
        }
        let settings =
            PUBLIC_CHANNELS.map(|name| format!("  - {{channel: \"https://{host}/{name}/*\", auth: imirror}}\n"));
        plan.add_imirror_file(CONDA_SETTINGS_PATH, &format!("channel_settings:\n{}", settings.concat()));
        plan_installation_list(&mut plan, "conda", &installations);
        if !directories.is_empty() {
            add_channel_test_request(&mut plan, host);
        }
        plan.notes.push(format!(
            "A conda in a home directory is not covered by this setup. To use the cache, its owner can write the \
             line {plugin_directory} to a file imirror.pth in that conda's site-packages directory."
        ));
        Ok(plan)
    }
}

fn read_conda_channel_host(machine: &Machine, site_packages: &str) -> Option<String> {
    let constants = machine.read_lossy(&format!("{site_packages}/conda/base/constants.py")).ok()?;
    first_https_host(constants.lines().find(|line| line.starts_with("DEFAULT_CHANNEL_ALIAS"))?)
}

/// Returns the channels' host from the settings that an earlier setup has written to `path`. This keeps a tool set up
/// whose only installations belong to users, and so cannot be read.
fn read_configured_host(machine: &Machine, path: &str) -> Option<String> {
    first_https_host(&machine.read_lossy(path).ok().filter(|_| !machine.has_non_imirror_file(path))?)
}

fn first_https_host(text: &str) -> Option<String> {
    text.split_once("https://")?.1.split(['"', '\'', '/']).next().map(str::to_owned)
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

pub(super) struct Pixi;

impl Tool for Pixi {
    fn name(&self) -> &'static str {
        "pixi"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        !find_installations(machine, "pixi").is_empty() || read_configured_host(machine, PIXI_SETTINGS_PATH).is_some()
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
        let host = host.or_else(|| read_configured_host(machine, PIXI_SETTINGS_PATH));
        let host = host.context("cannot read the host of pixi's default channels")?;
        let host = require_plain_host_name(&host)?;

        let mut plan = ToolSetupPlan::default();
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

/// Returns the host of pixi's default channels. No command or file shows this host, so the pixi binary is searched for
/// `https://conda.NAME.org`.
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
    plan.add_by_digest_test_request(format!("packages of {}", PUBLIC_CHANNELS.join(" and ")), host);
}
