//! Sets up podman, buildah, skopeo and CRI-O. A drop-in file in registries.conf.d makes the local proxy a mirror of
//! each public registry. The drop-in would replace all other settings of that registry, so a registry that has other
//! settings is left alone. If those settings only concern signatures, the system's own image still gets a mirror.

use std::collections::BTreeMap;
use std::fmt::Display;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use yaml_rust2::Yaml;

use super::environment::{check_https_proxy_is_not_bypassed, check_login_https_proxy};
use super::formats::shell::split_assignment;
use super::formats::toml::parse_toml;
use super::formats::{array_elements, array_strings, object_entries, parse_json};
use super::machine::{Machine, split_path};
use super::registries::{
    MirrorRestriction, check_is_unrestricted, read_certs_d_restrictions, select_unrestricted_registries,
};
use super::service_settings::ServiceFlagsAndEnvironment;
use super::system_images::{
    ATTACHMENTS_KEY, LOOKASIDE_KEYS, SIGNATURE_SETTINGS_PATH, is_image_based, is_within, parse_signature_scopes,
    signature_settings_for_mirror, system_images,
};
use super::tool::{CONTAINER_GROUP, Tool, ToolSetupPlan};
use crate::PROXY_ADDRESS;

const REGISTRIES_DROP_IN_PATH: &str = "/etc/containers/registries.conf.d/50-imirror.conf";
const SYSTEM_IMAGES_DROP_IN_PATH: &str = "/etc/containers/registries.conf.d/50-imirror-system.conf";

/// podman 6 reads the system's drop-ins after a user's own `registries.conf`, so ours would replace that user's ban or
/// mirror. For users other than root, it reads a file of the same name in this directory instead, which the setup leaves
/// empty. Earlier versions ignore the directory, and let a user's settings win by themselves.
const ROOTLESS_DROP_IN_DIRECTORY: &str = "/etc/containers/registries.rootless.conf.d";
const ROOTLESS_DROP_IN_TEXT: &str = "# This empty file keeps podman 6 from overriding the settings of users.\n";

const SYSTEM_IMAGES_PREFIX: &str = "system images from ";

/// The directories that hold the machine-wide container settings and root's own.
const CONFIG_DIRECTORIES: [&str; 4] =
    ["/etc/containers", "/usr/share/containers", "/etc/crio", "/root/.config/containers"];

/// A function that takes the path and text of a settings file, and returns the registries for which that file rules out
/// a mirror.
type RestrictionParser = fn(&str, &str) -> Result<Vec<MirrorRestriction>>;

/// The patterns of the settings files within each configuration directory, and the parser for each kind of file.
const REGISTRY_FILES: &[(&str, RestrictionParser)] =
    &[("registries.conf", parse_registries_conf), ("registries*.conf.d/*.conf", parse_registries_conf)];
const SIGNATURE_FILES: &[(&str, RestrictionParser)] = &[
    ("policy.json", parse_signature_policy),
    ("policies/*.json", parse_signature_policy),
    (SIGNATURE_LOCATIONS_GLOB, parse_signature_locations),
];
const SIGNATURE_LOCATIONS_GLOB: &str = "registries*.d/*.yaml";

pub(super) struct Podman;

impl Tool for Podman {
    fn name(&self) -> &'static str {
        "podman"
    }

    fn group(&self) -> Option<&'static str> {
        Some(CONTAINER_GROUP)
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        !machine.glob("/etc/containers").is_empty()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "The mirror also applies to users and jobs with their own settings. It overrides a ban or a redirection in \
             CONTAINERS_REGISTRIES_CONF, and a user's own signature policy can reject its images.",
        )
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_upstream_proxy_settings(machine)?;
        let mut plan = ToolSetupPlan::default();
        let mut restrictions = read_registry_restrictions(machine)?;
        restrictions.extend(read_restrictions(machine, SIGNATURE_FILES)?);
        let registries = select_unrestricted_registries(machine, self.name(), &restrictions, &mut plan);
        let system_mirrors = select_system_repositories(machine, &registries);
        if registries.is_empty() && system_mirrors.is_empty() && !is_image_based(machine) {
            return Ok(plan);
        }
        // A refresh writes only files that the setup has installed, so even empty ones are needed. A machine can get its
        // system image later, and cannot repeat the setup if /usr is read-only.
        plan.add_imirror_file(REGISTRIES_DROP_IN_PATH, &mirror_tables(registries));
        plan_system_images(machine, &system_mirrors, &mut plan);
        for (_, name) in [REGISTRIES_DROP_IN_PATH, SYSTEM_IMAGES_DROP_IN_PATH].map(split_path) {
            plan.add_imirror_file(format!("{ROOTLESS_DROP_IN_DIRECTORY}/{name}"), ROOTLESS_DROP_IN_TEXT);
        }
        Ok(plan)
    }

    fn uncached_use(&self, machine: &Machine) -> Option<&'static str> {
        let output = machine.host.run(&[&machine.find_program("podman")?, "--version"]).ok()?;
        let major: u32 = output.strip_prefix("podman version ")?.split('.').next()?.parse().ok()?;
        (major >= 6)
            .then_some("images of rootless podman: since version 6, the mirror would override a user's own settings")
    }

    fn dependent_file(&self) -> Option<&'static str> {
        Some(SYSTEM_IMAGES_DROP_IN_PATH)
    }

    /// Checks the registry settings with `login --get-login`, which loads them without using the network. With valid
    /// settings the command still fails, because there is no login.
    fn validate(&self, machine: &Machine) -> Result<()> {
        // Unlike skopeo, podman creates its storage, and would reject a storage driver that is chosen later.
        let storage = tempfile::tempdir().context("cannot create a temporary directory")?;
        let options = ["root", "runroot", "tmpdir"].map(|name| format!("--{name}={}/{name}", storage.path().display()));
        let skopeo = machine.find_program("skopeo");
        let podman = machine.find_program("podman");
        let command = match (skopeo.as_deref(), podman.as_deref()) {
            (Some(skopeo), _) => vec![skopeo],
            (None, Some(podman)) => vec![podman, "--storage-driver=vfs", &options[0], &options[1], &options[2]],
            (None, None) => return Ok(()),
        };
        match machine.host.run(&[command, vec!["login", "--get-login", PROXY_ADDRESS]].concat()) {
            Err(error) if error.to_string().contains("registries configuration") => Err(error),
            _ => Ok(()),
        }
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &[
            "/etc/containers",
            "/etc/containers/certs.d",
            "/etc/containers/registries.conf.d",
            "/etc/containers/registries.d",
            "/root/.config/containers",
        ]
    }
}

/// Returns the tables that make the local proxy a mirror of each registry or repository.
fn mirror_tables(locations: impl IntoIterator<Item = impl Display>) -> String {
    let table = |location| {
        format!(
            "[[registry]]\nlocation = \"{location}\"\n\
             [[registry.mirror]]\nlocation = \"{PROXY_ADDRESS}/{location}\"\ninsecure = true\n"
        )
    };
    locations.into_iter().map(table).collect::<Vec<_>>().join("\n")
}

/// Returns the signature settings for each repository of a system image that can have a mirror, and is not in one of
/// the mirrored `registries`.
fn select_system_repositories(machine: &Machine, registries: &[&str]) -> BTreeMap<String, String> {
    let images = system_images(machine);
    let repositories = images.iter().map(|image| without_tag(image));
    repositories
        .filter(|repository| !registries.iter().any(|registry| is_within(repository, registry)))
        .filter_map(|repository| Some((repository.to_owned(), plan_repository(machine, repository).ok()?)))
        .collect()
}

fn plan_system_images(machine: &Machine, mirrors: &BTreeMap<String, String>, plan: &mut ToolSetupPlan) {
    let settings = mirrors.values().fold("docker:\n".to_owned(), |text, lines| text + lines);
    plan.add_imirror_file(SIGNATURE_SETTINGS_PATH, &settings);
    plan.add_imirror_file(SYSTEM_IMAGES_DROP_IN_PATH, &mirror_tables(mirrors.keys()));
    let is_installed = |path, text: &str| machine.read_lossy(path).is_ok_and(|installed| installed.contains(text));
    let remedy = if machine.exists(SYSTEM_IMAGES_DROP_IN_PATH) {
        "Reboot, or run `sudo systemctl start imirror-refresh`"
    } else {
        "Run `imirror-setup`"
    };
    for (repository, settings) in mirrors {
        plan.add_registry_test_request(SYSTEM_IMAGES_PREFIX, &[repository]);
        if !is_installed(SYSTEM_IMAGES_DROP_IN_PATH, &mirror_tables([repository]))
            || !is_installed(SIGNATURE_SETTINGS_PATH, settings)
        {
            let name = format!("{SYSTEM_IMAGES_PREFIX}{repository}");
            plan.pending.insert(name.clone(), format!("{name}: the mirror has not followed this image yet. {remedy}"));
        }
    }
}

fn without_tag(image: &str) -> &str {
    image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(image, |(repository, _)| repository)
}

/// Returns the signature settings for a mirror of only this repository, or the reason why it cannot have one. Its table
/// would override even a ban of the registry, so every restriction that does not concern signatures still applies.
fn plan_repository(machine: &Machine, repository: &str) -> Result<String> {
    let registry = repository.split('/').next().unwrap_or_default();
    check_is_unrestricted(machine, &read_registry_restrictions(machine)?, registry)?;
    let restrictions = read_restrictions(machine, SIGNATURE_FILES)?;
    let applies = |rule: &&MirrorRestriction| is_within(repository, &rule.scope) || is_within(&rule.scope, repository);
    let Some(restriction) = restrictions.iter().find(applies) else { return Ok(String::new()) };
    let paths: Vec<_> = glob_non_imirror_files(machine, SIGNATURE_LOCATIONS_GLOB).collect();
    let settings = signature_settings_for_mirror(machine, &paths, repository)?;
    ensure!(!settings.is_empty(), "{}, and registries.d names no host for them", restriction.reason);
    Ok(settings)
}

/// Fails with the reason if the setup of podman would leave out this system image.
pub(super) fn check_can_mirror(machine: &Machine, image: &str) -> Result<()> {
    check_upstream_proxy_settings(machine)?;
    plan_repository(machine, without_tag(image)).map(drop)
}

fn check_upstream_proxy_settings(machine: &Machine) -> Result<()> {
    check_login_https_proxy(machine)?;
    check_https_proxy_is_not_bypassed(
        machine,
        &ServiceFlagsAndEnvironment::read(machine, "crio.service", "crio")?.variables,
        "crio.service",
    )?;
    for path in glob_non_imirror_files(machine, "containers.conf")
        .chain(glob_non_imirror_files(machine, "containers.conf.d/*.conf"))
    {
        let settings = parse_toml(&path, &machine.read_lossy(&path)?)?;
        let assignments = array_strings(&settings["engine"]["env"]).filter_map(split_assignment);
        let variables = assignments.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        check_https_proxy_is_not_bypassed(machine, &variables, &path)?;
    }
    Ok(())
}

fn glob_non_imirror_files(machine: &Machine, pattern: &str) -> impl Iterator<Item = String> {
    let paths = CONFIG_DIRECTORIES.iter().flat_map(move |directory| machine.glob(&format!("{directory}/{pattern}")));
    paths.filter(|path| machine.has_non_imirror_file(path))
}

fn read_restrictions(machine: &Machine, files: &[(&str, RestrictionParser)]) -> Result<Vec<MirrorRestriction>> {
    let mut restrictions = Vec::new();
    for (pattern, parse) in files {
        for path in glob_non_imirror_files(machine, pattern) {
            restrictions.extend(parse(&path, &machine.read_lossy(&path)?)?);
        }
    }
    Ok(restrictions)
}

/// Returns the restrictions that do not concern signatures.
fn read_registry_restrictions(machine: &Machine) -> Result<Vec<MirrorRestriction>> {
    let mut restrictions = read_restrictions(machine, REGISTRY_FILES)?;
    for directory in ["/etc/containers/certs.d", "/etc/docker/certs.d"] {
        restrictions.extend(read_certs_d_restrictions(machine, directory));
    }
    Ok(restrictions)
}

/// Returns every registry that a `registries.conf` mentions, in the current format or in version 1.
fn parse_registries_conf(path: &str, text: &str) -> Result<Vec<MirrorRestriction>> {
    let settings = parse_toml(path, text)?;
    let current = array_elements(&settings["registry"]).flat_map(|table| [&table["prefix"], &table["location"]]);
    let version_1 =
        ["block", "insecure"].into_iter().flat_map(|list| array_elements(&settings["registries"][list]["registries"]));
    let scopes = current.chain(version_1).filter_map(Value::as_str).filter(|scope| !scope.is_empty());
    Ok(scopes
        .map(|scope| MirrorRestriction::new(scope, format!("{path} has other settings for the registry")))
        .collect())
}

/// Returns the registries and repositories whose images must be signed. With a mirror, podman would look for signatures
/// under the mirror's name, and reject these images. A plain `reject` rule applies to the image's own name, so a mirror
/// does not affect it.
fn parse_signature_policy(path: &str, text: &str) -> Result<Vec<MirrorRestriction>> {
    let policy = parse_json(path, text)?;
    let scopes = &policy["transports"]["docker"];
    let default = scopes.get("").is_none().then_some(("", &policy["default"]));
    let needs_signature =
        |requirement: &Value| !matches!(requirement["type"].as_str(), Some("insecureAcceptAnything" | "reject"));
    let rules = object_entries(scopes).map(|(scope, requirements)| (scope.as_str(), requirements)).chain(default);
    let signed = rules.filter(|(_, requirements)| array_elements(requirements).any(needs_signature));
    Ok(signed.map(|(scope, _)| MirrorRestriction::new(scope, format!("{path} requires signatures"))).collect())
}

/// Returns the registries and repositories for which `registries.d` configures where to read signatures. With a mirror,
/// `skopeo copy` would lose those signatures.
fn parse_signature_locations(path: &str, text: &str) -> Result<Vec<MirrorRestriction>> {
    let reads_signatures = |settings: &Yaml| {
        let mut locations = LOOKASIDE_KEYS.into_iter().filter_map(|key| settings[key].as_str());
        settings[ATTACHMENTS_KEY].as_bool() == Some(true) || locations.any(|url| url.starts_with("http"))
    };
    let scopes = parse_signature_scopes(path, text)?;
    let signed = scopes.iter().filter(|(_, settings)| reads_signatures(settings));
    Ok(signed
        .map(|(scope, _)| {
            MirrorRestriction::new(
                scope,
                format!("{path} configures image signatures, which are lost if images come from a mirror"),
            )
        })
        .collect())
}
