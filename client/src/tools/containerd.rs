//! Sets up containerd's CRI plugin, which Kubernetes uses to pull images. Each registry gets a `hosts.toml`, and
//! `config_path` names their directory. That key goes into a drop-in file if config.toml imports any, because a package
//! usually owns config.toml.
//!
//! Otherwise the TOML parser finds the place for `config_path`, but the new lines are inserted as text, each with a
//! marker comment. Removing the marked lines restores config.toml byte for byte, which the setup script can also do
//! without this binary.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::environment::check_https_proxy_is_not_bypassed;
use super::formats::toml::{line_index_of_item, parse_document, parse_toml};
use super::formats::{array_strings, object_entries};
use super::machine::{Machine, split_path};
use super::registries::{
    has_hosts_toml, plan_hosts_toml_files, read_certs_d_restrictions, select_unrestricted_registries,
};
use super::report::NO_CRI_REASON;
use super::service_settings::ServiceFlagsAndEnvironment;
use super::tool::{CONTAINER_GROUP, ThirdPartyFileEdit, Tool, ToolSetupPlan};
use crate::PROXY_ADDRESS;

const DEFAULT_CONFIG_PATH: &str = "/etc/containerd/config.toml";
const REGISTRY_HOSTS_DIRECTORY: &str = "/etc/containerd/certs.d";

/// The names of containerd's CRI plugin, whose table has the registry settings: first for version 2 of config.toml,
/// then for later versions.
const CRI_PLUGIN_NAMES: [&str; 2] = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"];

/// The marker at the end of each line that the setup adds to containerd's config.toml.
const ADDED_LINE_MARKER: &str = " # added by imirror";

/// The prefix that comments out a line of containerd's config.toml that the setup replaces.
const DISABLED_LINE_PREFIX: &str = "#imirror# ";

/// The content of a config.toml that the setup creates, before `config_path` is added.
const CREATED_FILE_HEADER: &str = "# This file did not exist. # added by imirror\n";

pub(super) struct Containerd;

impl Tool for Containerd {
    fn name(&self) -> &'static str {
        "containerd"
    }

    fn group(&self) -> Option<&'static str> {
        Some(CONTAINER_GROUP)
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        machine.find_program("containerd").is_some()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "Unless config.toml sets config_path or imports a directory, the setup edits that file. dpkg then asks a \
             question when the containerd package changes the file, which stops an unattended upgrade.",
        )
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        let service = read_systemd_service(machine)?;
        check_https_proxy_is_not_bypassed(machine, &service.variables, "containerd.service")?;
        let path = config_file(&service);
        let current = machine.read(path)?;
        let original = without_imirror_lines(machine, current.clone());
        let ConfigFiles { configured_directory, drop_in } =
            read_config_files(machine, path, original.as_deref().unwrap_or_default())?;
        let directory = configured_directory.as_deref().unwrap_or(REGISTRY_HOSTS_DIRECTORY);

        let mut plan = ToolSetupPlan::default();
        let registries = select_unrestricted_registries(
            machine,
            self.name(),
            &read_certs_d_restrictions(machine, directory),
            &mut plan,
        );
        plan_hosts_toml_files(directory, &registries, &mut plan);
        if configured_directory.is_none() && !registries.is_empty() {
            // Without `config_path`, containerd either ignores both of these directories or reads both, depending on
            // its version. Setting the key could therefore enable or disable the files in them.
            for default in [REGISTRY_HOSTS_DIRECTORY, "/etc/docker/certs.d"] {
                ensure!(
                    read_certs_d_restrictions(machine, default).is_empty(),
                    "setting config_path in {path} could change the effect of the files in {default}. Set config_path \
                     yourself"
                );
            }
            let was_set_up = registries.iter().any(|registry| has_hosts_toml(machine, directory, registry));
            if let Some((drop_in_path, text)) = drop_in {
                plan.add_imirror_file(drop_in_path, &text);
            } else if was_set_up && current == original {
                plan.test_requests.clear();
                plan.record_removed_key(self.name(), format_args!("containerd, in {path}"), "config_path");
            } else {
                let text = insert_config_path_setting(path, original.as_deref().unwrap_or(CREATED_FILE_HEADER))?;
                plan.add_third_party_file_edit(path, text);
            }
        }
        for name in ["k3s", "rke2"].into_iter().filter(|name| machine.exists(&format!("/etc/rancher/{name}"))) {
            plan.notes.push(format!(
                "{name} has its own registry settings. Add this to /etc/rancher/{name}/registries.yaml: \
                 mirrors: {{docker.io: {{endpoint: [\"http://{PROXY_ADDRESS}\"]}}}}"
            ));
        }
        Ok(plan)
    }

    fn revert(&self, machine: &Machine) -> Result<Vec<ThirdPartyFileEdit>> {
        let service = read_systemd_service(machine).unwrap_or_default();
        let mut edits = Vec::new();
        for path in [DEFAULT_CONFIG_PATH, config_file(&service)] {
            let current = machine.read(path)?;
            let text = without_imirror_lines(machine, current.clone());
            if text != current {
                edits.push(ThirdPartyFileEdit { path: path.to_owned(), text });
            }
        }
        Ok(edits)
    }

    /// Checks that `containerd config dump` shows `config_path`, because a file that config.toml imports can replace
    /// the whole table into which the setup has written that key.
    fn validate(&self, machine: &Machine) -> Result<()> {
        if self.plan(machine)?.test_requests.is_empty() {
            // Something else has removed the key, which the plan reports.
            return Ok(());
        }
        let program = machine.find_program("containerd").context("containerd is not installed")?;
        let service = read_systemd_service(machine)?;
        let dump = machine.host.run(&[&program, "--config", config_file(&service), "config", "dump"])?;
        let settings = parse_toml("the output of `containerd config dump`", &dump)?;
        ensure!(config_path_values(&settings).next().is_some(), "`containerd config dump` shows no config_path");
        Ok(())
    }

    fn note_after_edit(&self) -> Option<&'static str> {
        Some("containerd reads config.toml only at startup. Restart containerd to apply the change.")
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        // systemd does not watch subdirectories. The directories of single registries are left to the daily refresh,
        // because each watched path takes one of root's inotify instances, which are scarce on Kubernetes nodes.
        &[DEFAULT_CONFIG_PATH, REGISTRY_HOSTS_DIRECTORY, "/etc/containerd/certs.d/_default", "/etc/containerd/conf.d"]
    }
}

fn read_systemd_service(machine: &Machine) -> Result<ServiceFlagsAndEnvironment> {
    ServiceFlagsAndEnvironment::read(machine, "containerd.service", "containerd")
}

fn config_file(service: &ServiceFlagsAndEnvironment) -> &str {
    service.flag_values(&["config", "c"]).pop().unwrap_or(DEFAULT_CONFIG_PATH)
}

fn cri_registry_tables(settings: &Value) -> impl Iterator<Item = &Value> {
    CRI_PLUGIN_NAMES.into_iter().map(|plugin| &settings["plugins"][plugin]["registry"])
}

fn config_path_values(settings: &Value) -> impl Iterator<Item = &str> {
    cri_registry_tables(settings).filter_map(|table| table["config_path"].as_str()).filter(|path| !path.is_empty())
}

/// The settings of config.toml and its imports that decide where `config_path` goes.
struct ConfigFiles {
    /// The `config_path` that the administrator has set.
    configured_directory: Option<String>,
    /// The path and the text of a drop-in file that would set `config_path` without affecting other settings.
    drop_in: Option<(String, String)>,
}

/// Reads config.toml, whose text is `text`, and its imports. Fails if they have settings that conflict with
/// `config_path`.
fn read_config_files(machine: &Machine, path: &str, text: &str) -> Result<ConfigFiles> {
    let main = parse_toml(path, text)?;
    let is_cri_disabled =
        array_strings(&main["disabled_plugins"]).any(|name| name == "cri" || CRI_PLUGIN_NAMES.contains(&name));
    ensure!(!is_cri_disabled, "{path} {NO_CRI_REASON}");
    ensure!(
        main["version"].as_u64().is_some_and(|version| version >= 2) || object_entries(&main).next().is_none(),
        "{path} uses containerd's old format of version 1. Convert the file to version 2 or later"
    );
    let base = split_path(path).0;
    let patterns: Vec<String> = array_strings(&main["imports"])
        .map(|import| if import.starts_with('/') { import.to_owned() } else { format!("{base}/{import}") })
        .collect();
    // Since version 2.2, containerd imports this directory by default.
    let imports: Vec<String> = (patterns.iter().map(String::as_str).chain(["/etc/containerd/conf.d/*.toml"]))
        .flat_map(|pattern| machine.glob(pattern))
        .filter(|import| machine.has_non_imirror_file(import))
        .collect();
    let version = main["version"].as_u64().unwrap_or(2);
    let mut files = vec![(path.to_owned(), main)];
    for import in imports.into_iter().filter(|import| import != path) {
        let settings = parse_toml(&import, &machine.read_lossy(&import)?)?;
        files.push((import, settings));
    }
    let mut directory = None;
    for (path, settings) in &files {
        for table in cri_registry_tables(settings) {
            let has_tls = object_entries(&table["configs"]).any(|(_, config)| config.get("tls").is_some());
            let has_mirrors = object_entries(&table["mirrors"]).next().is_some();
            ensure!(!has_mirrors, "{path} sets registry.mirrors, which containerd does not accept with config_path");
            ensure!(!has_tls, "{path} sets TLS options in registry.configs, which containerd rejects with config_path");
        }
        if let Some(configured) = config_path_values(settings).last() {
            ensure!(
                configured.starts_with('/') && !configured.contains(':'),
                "config_path in {path} is not a single absolute path, and some versions of containerd ignore a list"
            );
            directory = Some(configured.trim_end_matches('/').to_owned());
        }
    }
    // Before containerd 2, which introduced version 3 of the format, an import replaces a plugin's whole table.
    let plugin = CRI_PLUGIN_NAMES[usize::from(version >= 3)];
    let is_merged = version >= 3 || files.iter().all(|(_, settings)| settings["plugins"][plugin].is_null());
    // containerd 1.6 does not expand a relative pattern in the directory of config.toml.
    let is_expanded = version >= 3 || array_strings(&files[0].1["imports"]).all(|import| import.starts_with('/'));
    if !is_merged || !is_expanded {
        return Ok(ConfigFiles { configured_directory: directory, drop_in: None });
    }
    let drop_in = patterns.iter().find_map(|pattern| pattern.strip_suffix("/*.toml")).map(|directory| {
        let text = format!(
            "version = {version}\n[plugins.\"{plugin}\".registry]\n  config_path = \"{REGISTRY_HOSTS_DIRECTORY}\"\n"
        );
        (format!("{directory}/00-imirror.toml"), text)
    });
    Ok(ConfigFiles { configured_directory: directory, drop_in })
}

/// Returns the `text` of containerd's config.toml with `config_path` set to the directory of the `hosts.toml` files.
/// The key must be missing or empty in `text`.
fn insert_config_path_setting(path: &str, text: &str) -> Result<String> {
    let document = parse_document(path, text)?;
    let version = document.get("version").and_then(|version| version.as_integer());
    let plugin = CRI_PLUGIN_NAMES[usize::from(version >= Some(3))];
    let table = document.get("plugins").and_then(|plugins| plugins.get(plugin)?.get("registry"));
    let has_header = |table: &&toml_edit::Item| table.as_table().is_some_and(|t| !t.is_implicit() && !t.is_dotted());
    let key_line = format!("  config_path = \"{REGISTRY_HOSTS_DIRECTORY}\"{ADDED_LINE_MARKER}");

    let mut lines: Vec<String> = text.split('\n').map(str::to_owned).collect();
    if let Some(table) = table.filter(has_header) {
        // Comment out an existing `config_path`. `containerd config default` writes that key with an empty value.
        if let Some(index) = table.get("config_path").and_then(|empty| line_index_of_item(text, empty)) {
            lines[index].insert_str(0, DISABLED_LINE_PREFIX);
        }
        lines.insert(line_index_of_item(text, table).context("the registry table has no position")? + 1, key_line);
    } else {
        let version_line = version.is_none().then(|| format!("version = 2{ADDED_LINE_MARKER}"));
        let header = format!("[plugins.\"{plugin}\".registry]{ADDED_LINE_MARKER}");
        let end = lines.len() - usize::from(text.is_empty() || text.ends_with('\n'));
        lines.splice(end..end, version_line.into_iter().chain([header, key_line]));
    }
    let edited = lines.join("\n");
    match parse_toml(path, &edited) {
        Ok(settings) if config_path_values(&settings).eq([REGISTRY_HOSTS_DIRECTORY]) => Ok(edited),
        _ => bail!(
            "{path} defines the registry table inline or with dotted keys, which the setup cannot edit. Set \
             config_path yourself"
        ),
    }
}

/// Returns containerd's config.toml without the lines that the setup has added. Returns `None` if the
/// setup has created the file and nothing else is in it. An added line that the administrator's later settings depend
/// on is kept, without its `# added by imirror` comment.
fn without_imirror_lines(machine: &Machine, text: Option<String>) -> Option<String> {
    let text = text?;
    if !text.contains(ADDED_LINE_MARKER) {
        return Some(text);
    }
    let is_key_needed = !read_certs_d_restrictions(machine, REGISTRY_HOSTS_DIRECTORY).is_empty();
    let is_created = text.starts_with(CREATED_FILE_HEADER);
    let lines = text.strip_prefix(CREATED_FILE_HEADER).unwrap_or(&text).split('\n');
    let is_setting = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let mut kept: Vec<&str> = Vec::new();
    // Iterate backwards, so that the settings after a line are known when the line is reached.
    let mut next_setting: Option<&str> = None;
    for line in lines.rev() {
        let line = match line.trim_end_matches('\r').strip_suffix(ADDED_LINE_MARKER) {
            None if is_key_needed => Some(line),
            None => Some(line.strip_prefix(DISABLED_LINE_PREFIX).unwrap_or(line)),
            Some(header) if header.starts_with('[') => {
                next_setting.filter(|next| !next.trim_start().starts_with('[')).map(|_| header)
            }
            Some(version) if version.starts_with("version") => next_setting.map(|_| version),
            Some(key) => is_key_needed.then_some(key),
        };
        next_setting = line.filter(is_setting).or(next_setting);
        kept.extend(line);
    }
    kept.reverse();
    Some(kept.join("\n")).filter(|text| !is_created || !text.is_empty())
}
