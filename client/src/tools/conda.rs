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

/// The usual paths of conda and pixi in home directories. These installations are only read, to find the host of their
/// default channels. A user who forges that host does no harm: its packages are merely cached too, and are verified
/// against digests from the same host.
const HOME_CONDA_GLOBS: [&str; 2] = ["/root/*/bin/conda", "/home/*/*/bin/conda"];
const HOME_PIXI_GLOBS: [&str; 2] = ["/root/.pixi/bin/pixi", "/home/*/.pixi/bin/pixi"];

/// The maximum number of bytes of the pixi binary that are searched for the host of its default channels.
const PIXI_BINARY_SCAN_BYTES_MAX: u64 = 512 * 1024 * 1024;

pub(super) struct Conda;

impl Tool for Conda {
    fn name(&self) -> &'static str {
        "conda"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        !find_installations(machine, "conda").is_empty()
            || !find_user_installations(machine, HOME_CONDA_GLOBS).is_empty()
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_https_proxy_is_not_bypassed(machine, &read_login_variables(machine), "the login environment")?;
        let installations = find_installations(machine, "conda");
        let mut directories: Vec<_> =
            installations.iter().flat_map(|conda| find_site_packages_directories(machine, conda)).collect();
        directories.sort_unstable();
        directories.dedup();
        // The setup never changes a conda in a home directory, but its owner can enable imirror's plugin manually. The
        // plugin's files are therefore installed even if that is the only conda.
        let user_site_packages = find_user_installations(machine, HOME_CONDA_GLOBS)
            .into_iter()
            .flat_map(|conda| find_site_packages_directories(machine, &conda));
        let directory = directories.iter().cloned().chain(user_site_packages).next();
        let directory = directory.context("this conda is too old for plugins; version 23.9 or later is needed")?;
        let constants = machine.read_lossy(&format!("{directory}/conda/base/constants.py"))?;
        let alias = constants.lines().find(|line| line.starts_with("DEFAULT_CHANNEL_ALIAS"));
        let host = alias.and_then(|line| line.split_once("https://")?.1.split(['"', '\'', '/']).next());
        let host = require_plain_host_name(host.context("cannot read the host of conda's default channels")?)?;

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
        !find_installations(machine, "pixi").is_empty() || !find_user_installations(machine, HOME_PIXI_GLOBS).is_empty()
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_proxy_variables(machine)?;
        ensure!(
            !machine.has_non_imirror_file(PIXI_SETTINGS_PATH),
            "{PIXI_SETTINGS_PATH} has other settings, which the setup would overwrite"
        );
        let installations = find_installations(machine, "pixi");
        let mut binaries = installations.iter().cloned().chain(find_user_installations(machine, HOME_PIXI_GLOBS));
        let host = binaries.find_map(|path| read_pixi_channel_host(machine, &path));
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

fn find_user_installations(machine: &Machine, patterns: [&str; 2]) -> Vec<String> {
    patterns.iter().flat_map(|pattern| machine.glob(pattern)).collect()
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
