//! Docker Engine. With containerd's image store it reads a `hosts.toml` for each registry. The older image stores have
//! only `registry-mirrors` in daemon.json, which applies to Docker Hub.

use anyhow::{Context, Result};
use jsonc_parser::ParseOptions;
use jsonc_parser::cst::CstRootNode;
use serde_json::Value;

use super::environment::check_proxy_is_kept;
use super::formats::shell::Variables;
use super::formats::{parse_json, strings};
use super::machine::Machine;
use super::plan::{Edit, Plan};
use super::registries::{DOCKER_HUB, Restriction, read_host_directories, select_registries, write_hosts_files};
use super::service_settings::ServiceSettings;
use super::{PROXY_ADDRESS, Tool};

const DEFAULT_CONFIG: &str = "/etc/docker/daemon.json";
const HOSTS_DIRECTORY: &str = "/etc/docker/certs.d";
const MIRRORS_KEY: &str = "registry-mirrors";

/// The flags and keys that name registries. Some distributions have added the ones that block a registry.
const REGISTRY_FLAGS: [&str; 2] = ["insecure-registry", "block-registry"];
const REGISTRY_KEYS: [&str; 3] = ["insecure-registries", "block-registry", "blocked-registries"];

pub(super) struct Docker;

impl Tool for Docker {
    fn name(&self) -> &'static str {
        "docker"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        machine.find_program("dockerd").is_some()
    }

    fn plan(&self, machine: &Machine) -> Result<Plan> {
        let service = read_service(machine)?;
        let path = config_file(&service);
        let original = without_mirror(path, machine.read(path)?)?;
        let settings = parse_json(path, original.as_deref().unwrap_or_default())?;
        check_proxies(machine, &service, path, &settings)?;

        let mut restrictions = read_host_directories(machine, HOSTS_DIRECTORY);
        let mut restrict = |scope: &str, source: &str, name: &str| {
            restrictions.push(Restriction::new(scope, format!("{source} sets {name}")));
        };
        // A hosts.toml for Docker Hub would switch the administrator's mirrors off, and Docker does not start if a
        // setting is both a flag and a key.
        if settings.get(MIRRORS_KEY).is_some() {
            restrict(DOCKER_HUB, path, MIRRORS_KEY);
        }
        if !service.flag_values(&["registry-mirror"]).is_empty() {
            restrict(DOCKER_HUB, "docker.service", "--registry-mirror");
        }
        for key in REGISTRY_KEYS {
            strings(&settings[key]).for_each(|scope| restrict(every_registry_if_all(scope), path, key));
        }
        for flag in REGISTRY_FLAGS {
            for scope in service.flag_values(&[flag]) {
                restrict(every_registry_if_all(scope), "docker.service", &format!("--{flag}"));
            }
        }

        let mut plan = Plan::default();
        let registries = select_registries(self.name(), &restrictions, &mut plan);
        write_hosts_files(HOSTS_DIRECTORY, &registries, &mut plan);
        if registries.contains(&DOCKER_HUB) {
            // An existing mirror entry stays in its place, even if the file has been reformatted since.
            let current = machine.read(path)?.filter(|current| Some(current) != original.as_ref());
            plan.edit(path, current.unwrap_or_else(|| with_mirror(original.as_deref())));
        }
        Ok(plan)
    }

    fn revert(&self, machine: &Machine) -> Result<Vec<Edit>> {
        let service = read_service(machine).unwrap_or_default();
        let mut edits = Vec::new();
        for path in [DEFAULT_CONFIG, config_file(&service)] {
            let current = machine.read(path)?;
            let text = without_mirror(path, current.clone())?;
            if text != current {
                edits.push(Edit { path: path.to_owned(), text });
            }
        }
        Ok(edits)
    }

    /// Lets dockerd check its configuration. Versions before 23 cannot do that without starting.
    fn validate(&self, machine: &Machine) -> Result<()> {
        let program = machine.find_program("dockerd").context("dockerd is not installed")?;
        let service = read_service(machine)?;
        let flags = service.arguments.iter().map(String::as_str);
        match machine.host.run(&[program.as_str(), "--validate"].into_iter().chain(flags).collect::<Vec<_>>()) {
            Err(error) if !error.to_string().contains("unknown flag: --validate") => Err(error),
            _ => Ok(()),
        }
    }

    fn note_after_edit(&self) -> Option<&'static str> {
        Some(
            "Docker has not read the new daemon.json yet. Run `systemctl reload docker` after a setup, and restart \
             Docker after an undo.",
        )
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &[DEFAULT_CONFIG, HOSTS_DIRECTORY, "/etc/systemd/system/docker.service.d"]
    }
}

fn read_service(machine: &Machine) -> Result<ServiceSettings> {
    ServiceSettings::read(machine, "docker.service", "dockerd")
}

fn config_file(service: &ServiceSettings) -> &str {
    service.flag_values(&["config-file"]).pop().unwrap_or(DEFAULT_CONFIG)
}

fn every_registry_if_all(scope: &str) -> &str {
    if scope == "all" { "" } else { scope }
}

fn check_proxies(machine: &Machine, service: &ServiceSettings, path: &str, settings: &Value) -> Result<()> {
    let as_variables = |proxy: Option<&str>| -> Variables {
        proxy.map(|proxy| ("https_proxy".to_owned(), proxy.to_owned())).into_iter().collect()
    };
    check_proxy_is_kept(machine, &service.variables, "docker.service")?;
    check_proxy_is_kept(machine, &as_variables(service.flag_values(&["https-proxy"]).pop()), "docker.service")?;
    check_proxy_is_kept(machine, &as_variables(settings["proxies"]["https-proxy"].as_str()), path)
}

fn mirror_url() -> String {
    format!("http://{PROXY_ADDRESS}")
}

fn mirror_property() -> String {
    format!("\"{MIRRORS_KEY}\": [\"{}\"]", mirror_url())
}

fn created_file() -> String {
    format!("{{\n  {}\n}}\n", mirror_property())
}

/// Adds `registry-mirrors` as the first property, indented like the next property. `text` is a JSON object, or blank.
fn with_mirror(text: Option<&str>) -> String {
    let property = mirror_property();
    let Some(text) = text else { return created_file() };
    let Some((before, members)) = text.split_once('{') else { return format!("{{ {property} }}{text}") };
    match members.trim_start() {
        rest if rest.starts_with('}') => format!("{before}{{{property}{members}"),
        rest => format!("{before}{{{}{property},{members}", &members[..members.len() - rest.len()]),
    }
}

/// Reverts `with_mirror`, and the edit of an earlier release. Returns `None` if the setup has created the file.
fn without_mirror(path: &str, text: Option<String>) -> Result<Option<String>> {
    let Some(text) = text.filter(|text| *text != created_file()) else { return Ok(None) };
    if !text.contains(PROXY_ADDRESS) {
        return Ok(Some(text));
    }
    // The syntax tree handles a file that has been edited since, but it does not restore white space exactly.
    if let Some(original) = strip_unchanged_property(&text) {
        return Ok(Some(original));
    }
    let root = CstRootNode::parse(&text, &ParseOptions::default())
        .with_context(|| format!("{path} is not valid JSON; remove {} from it", mirror_url()))?;
    if let Some(property) = root.object_value().and_then(|object| object.get(MIRRORS_KEY)) {
        let mirrors = property.array_value().map(|array| array.elements()).unwrap_or_default();
        let (ours, others): (Vec<_>, Vec<_>) = mirrors.into_iter().partition(|mirror| {
            mirror.as_string_lit().is_some_and(|url| url.decoded_value().is_ok_and(|url| url == mirror_url()))
        });
        match others.is_empty() && !ours.is_empty() {
            true => property.remove(),
            false => ours.into_iter().for_each(|mirror| mirror.remove()),
        }
    }
    Ok(Some(root.to_string()))
}

/// Removes `registry-mirrors` if it is still the first property and has its original form.
fn strip_unchanged_property(text: &str) -> Option<String> {
    let property = mirror_property();
    if let Some(blank) = text.strip_prefix(&format!("{{ {property} }}")) {
        return Some(blank.to_owned());
    }
    let (before, members) = text.split_once('{')?;
    // Earlier releases put the property right after the brace, and a space after its comma.
    let rest = members.strip_prefix(&format!("{property}, ")).or_else(|| {
        let rest = members.trim_start().strip_prefix(&property)?;
        Some(rest.strip_prefix(',').unwrap_or(rest))
    })?;
    Some(format!("{before}{{{rest}"))
}
