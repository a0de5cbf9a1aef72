//! Sets up Docker Engine. With containerd's image store, Docker reads a `hosts.toml` for each registry. The older image
//! stores have only `registry-mirrors` in daemon.json, which applies to Docker Hub.

use anyhow::{Context, Result};
use jsonc_parser::ParseOptions;
use jsonc_parser::cst::CstRootNode;
use serde_json::Value;

use super::environment::check_https_proxy_is_not_bypassed;
use super::formats::shell::Variables;
use super::formats::{array_strings, parse_json};
use super::machine::Machine;
use super::registries::{
    DOCKER_HUB, MirrorRestriction, has_hosts_toml, plan_hosts_toml_files, read_certs_d_restrictions,
    select_unrestricted_registries,
};
use super::service_settings::ServiceFlagsAndEnvironment;
use super::tool::{CONTAINER_GROUP, ThirdPartyFileEdit, Tool, ToolSetupPlan};
use crate::PROXY_ADDRESS;

const DEFAULT_CONFIG_PATH: &str = "/etc/docker/daemon.json";
const REGISTRY_HOSTS_DIRECTORY: &str = "/etc/docker/certs.d";
const MIRRORS_KEY: &str = "registry-mirrors";

/// The dockerd flags and daemon.json keys that mark a registry as insecure or blocked. Only some distributions' builds
/// can block a registry.
const INSECURE_OR_BLOCKED_REGISTRY_FLAGS: [&str; 2] = ["insecure-registry", "block-registry"];
const INSECURE_OR_BLOCKED_REGISTRY_KEYS: [&str; 3] = ["insecure-registries", "block-registry", "blocked-registries"];

pub(super) struct Docker;

impl Tool for Docker {
    fn name(&self) -> &'static str {
        "docker"
    }

    fn group(&self) -> Option<&'static str> {
        Some(CONTAINER_GROUP)
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        machine.find_program("dockerd").is_some()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some("The setup adds a key to daemon.json. Configuration management that owns that file will remove the key.")
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        let service = read_systemd_service(machine)?;
        let path = config_file(&service);
        let original = without_registry_mirror(path, machine.read(path)?)?;
        let settings = parse_json(path, original.as_deref().unwrap_or_default())?;
        check_upstream_proxy_settings(machine, &service, path, &settings)?;

        let mut restrictions = read_certs_d_restrictions(machine, REGISTRY_HOSTS_DIRECTORY);
        let mut restrict = |scope: &str, source: &str, name: &str| {
            restrictions.push(MirrorRestriction::new(scope, format!("{source} sets {name}")));
        };
        // Do not cache Docker Hub if the administrator has configured mirrors for it. A hosts.toml would disable those
        // mirrors, and Docker does not start if mirrors are set both by a flag and in daemon.json.
        if settings.get(MIRRORS_KEY).is_some() {
            restrict(DOCKER_HUB, path, MIRRORS_KEY);
        }
        if !service.flag_values(&["registry-mirror"]).is_empty() {
            restrict(DOCKER_HUB, "docker.service", "--registry-mirror");
        }
        for key in INSECURE_OR_BLOCKED_REGISTRY_KEYS {
            for scope in array_strings(&settings[key]) {
                restrict(registry_pattern_from_setting(scope), path, key);
            }
        }
        for flag in INSECURE_OR_BLOCKED_REGISTRY_FLAGS {
            for scope in service.flag_values(&[flag]) {
                restrict(registry_pattern_from_setting(scope), "docker.service", &format!("--{flag}"));
            }
        }

        let mut plan = ToolSetupPlan::default();
        let registries = select_unrestricted_registries(machine, self.name(), &restrictions, &mut plan);
        plan_hosts_toml_files(REGISTRY_HOSTS_DIRECTORY, &registries, &mut plan);
        if !runs_with_containerd_store(machine) {
            // The files for the other registries stay, and take effect if the store is changed.
            plan.test_requests.clear();
            if registries.contains(&DOCKER_HUB) {
                plan.add_registry_test_request("images of ", &[DOCKER_HUB]);
            }
        }
        if registries.contains(&DOCKER_HUB) {
            // If daemon.json already has the local proxy as a mirror, keep the file unchanged, even if it has been
            // reformatted since the setup.
            match machine.read(path)?.filter(|current| Some(current) != original.as_ref()) {
                Some(current) => plan.add_third_party_file_edit(path, current),
                None if has_hosts_toml(machine, REGISTRY_HOSTS_DIRECTORY, DOCKER_HUB) => {
                    let subject = format!("{DOCKER_HUB} with Docker's older image stores, in {path}");
                    plan.record_removed_key(self.name(), subject, MIRRORS_KEY);
                }
                None => plan.add_third_party_file_edit(path, with_registry_mirror(original.as_deref())),
            }
        }
        Ok(plan)
    }

    fn revert(&self, machine: &Machine) -> Result<Vec<ThirdPartyFileEdit>> {
        let service = read_systemd_service(machine).unwrap_or_default();
        let mut edits = Vec::new();
        for path in [DEFAULT_CONFIG_PATH, config_file(&service)] {
            let current = machine.read(path)?;
            let text = without_registry_mirror(path, current.clone())?;
            if text != current {
                edits.push(ThirdPartyFileEdit { path: path.to_owned(), text });
            }
        }
        Ok(edits)
    }

    /// Lets dockerd check its configuration. Versions before 23 cannot do that without starting.
    fn validate(&self, machine: &Machine) -> Result<()> {
        let program = machine.find_program("dockerd").context("dockerd is not installed")?;
        let service = read_systemd_service(machine)?;
        let flags = service.arguments.iter().map(String::as_str);
        match machine.host.run(&[program.as_str(), "--validate"].into_iter().chain(flags).collect::<Vec<_>>()) {
            Err(error) if !error.to_string().contains("unknown flag: --validate") => Err(error),
            _ => Ok(()),
        }
    }

    fn note_after_edit(&self) -> Option<&'static str> {
        Some(
            "Docker has not read the new daemon.json yet. Run `sudo systemctl reload docker` after a setup, and restart \
             Docker after an undo.",
        )
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &[
            DEFAULT_CONFIG_PATH,
            REGISTRY_HOSTS_DIRECTORY,
            "/etc/docker/certs.d/_default",
            "/etc/systemd/system/docker.service.d",
        ]
    }
}

/// Returns whether Docker is running with the containerd image store. The older stores use mirrors only for Docker Hub.
fn runs_with_containerd_store(machine: &Machine) -> bool {
    // A query would start a stopped Docker through its socket unit.
    if !machine.exists("/run/docker.pid") {
        return false;
    }
    let program = machine.find_program("docker");
    let status = program.and_then(|it| machine.host.run(&[&it, "info", "--format", "{{.DriverStatus}}"]).ok());
    status.is_some_and(|status| status.contains("io.containerd.snapshotter"))
}

fn read_systemd_service(machine: &Machine) -> Result<ServiceFlagsAndEnvironment> {
    ServiceFlagsAndEnvironment::read(machine, "docker.service", "dockerd")
}

fn config_file(service: &ServiceFlagsAndEnvironment) -> &str {
    service.flag_values(&["config-file"]).pop().unwrap_or(DEFAULT_CONFIG_PATH)
}

fn registry_pattern_from_setting(scope: &str) -> &str {
    if scope == "all" { "" } else { scope }
}

fn check_upstream_proxy_settings(
    machine: &Machine,
    service: &ServiceFlagsAndEnvironment,
    path: &str,
    settings: &Value,
) -> Result<()> {
    let as_variables = |proxy: Option<&str>| -> Variables {
        proxy.map(|proxy| ("https_proxy".to_owned(), proxy.to_owned())).into_iter().collect()
    };
    check_https_proxy_is_not_bypassed(machine, &service.variables, "docker.service")?;
    check_https_proxy_is_not_bypassed(
        machine,
        &as_variables(service.flag_values(&["https-proxy"]).pop()),
        "docker.service",
    )?;
    check_https_proxy_is_not_bypassed(machine, &as_variables(settings["proxies"]["https-proxy"].as_str()), path)
}

fn local_proxy_url() -> String {
    format!("http://{PROXY_ADDRESS}")
}

fn registry_mirrors_property() -> String {
    format!("\"{MIRRORS_KEY}\": [\"{}\"]", local_proxy_url())
}

fn new_daemon_json_text() -> String {
    format!("{{\n  {}\n}}\n", registry_mirrors_property())
}

/// Returns the `text` of daemon.json with the local proxy in `registry-mirrors`, which is added as the first property
/// and indented like the next property. `text` is a JSON object, or blank.
fn with_registry_mirror(text: Option<&str>) -> String {
    let property = registry_mirrors_property();
    let Some(text) = text else { return new_daemon_json_text() };
    let Some((before, members)) = text.split_once('{') else { return format!("{{ {property} }}{text}") };
    match members.trim_start() {
        rest if rest.starts_with('}') => format!("{before}{{{property}{members}"),
        rest => format!("{before}{{{}{property},{members}", &members[..members.len() - rest.len()]),
    }
}

/// Returns the `text` of daemon.json without the local proxy in `registry-mirrors`. Returns `None` if the setup has
/// created the file.
fn without_registry_mirror(path: &str, text: Option<String>) -> Result<Option<String>> {
    let Some(text) = text.filter(|text| *text != new_daemon_json_text()) else { return Ok(None) };
    if !text.contains(PROXY_ADDRESS) {
        return Ok(Some(text));
    }
    // Try to remove `registry-mirrors` as plain text first. The JSON syntax tree below also handles a file that was
    // edited after the setup, but it does not restore white space exactly.
    if let Some(original) = strip_unedited_mirrors_property(&text) {
        return Ok(Some(original));
    }
    let root = CstRootNode::parse(&text, &ParseOptions::default())
        .with_context(|| format!("{path} is not valid JSON; remove {} from it", local_proxy_url()))?;
    if let Some(property) = root.object_value().and_then(|object| object.get(MIRRORS_KEY)) {
        let mirrors = property.array_value().map(|array| array.elements()).unwrap_or_default();
        let (proxy_mirrors, other_mirrors): (Vec<_>, Vec<_>) = mirrors.into_iter().partition(|mirror| {
            mirror.as_string_lit().is_some_and(|url| url.decoded_value().is_ok_and(|url| url == local_proxy_url()))
        });
        if other_mirrors.is_empty() && !proxy_mirrors.is_empty() {
            property.remove()
        } else {
            for mirror in proxy_mirrors {
                mirror.remove();
            }
        }
    }
    Ok(Some(root.to_string()))
}

/// Removes `registry-mirrors` from the `text` of daemon.json, if it is still the first property and is exactly as the
/// setup wrote it.
fn strip_unedited_mirrors_property(text: &str) -> Option<String> {
    let property = registry_mirrors_property();
    if let Some(blank) = text.strip_prefix(&format!("{{ {property} }}")) {
        return Some(blank.to_owned());
    }
    let (before, members) = text.split_once('{')?;
    let rest = members.trim_start().strip_prefix(&property)?;
    Some(format!("{before}{{{}", rest.strip_prefix(',').unwrap_or(rest)))
}
