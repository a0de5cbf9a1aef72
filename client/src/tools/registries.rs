//! Selects the container registries to cache, and writes their `hosts.toml` files. The setups of podman, containerd and
//! Docker share this module.

use anyhow::{Result, ensure};

use super::exclusions::EXCLUDED_REASON;
use super::machine::{Machine, split_path};
use super::tool::ToolSetupPlan;
use crate::PROXY_ADDRESS;

pub(super) const DOCKER_HUB: &str = "docker.io";

/// The well-known public container registries. Other registries are not cached, because they may be internal and
/// require passwords.
pub(super) const PUBLIC_REGISTRIES: [&str; 9] = [
    DOCKER_HUB,
    "ghcr.io",
    "quay.io",
    "registry.k8s.io",
    "mcr.microsoft.com",
    "public.ecr.aws",
    "nvcr.io",
    "registry.gitlab.com",
    "registry.fedoraproject.org",
];

/// An administrator's setting that rules out using the local proxy as a mirror for some container registries, such as a
/// signature policy or an existing mirror.
#[derive(Debug)]
pub(super) struct MirrorRestriction {
    /// The affected registries: `HOST[:PORT][/PATH]`, `*.DOMAIN`, or an empty string for all registries.
    pub(super) scope: String,
    pub(super) reason: String,
}

impl MirrorRestriction {
    pub(super) fn new(scope: &str, reason: impl Into<String>) -> Self {
        Self { scope: scope.to_owned(), reason: reason.into() }
    }

    /// Returns whether this restriction applies to any image of `registry`, under any of the registry's names.
    fn applies_to_registry(&self, registry: &str) -> bool {
        let scope = self.scope.split_once("://").map_or(self.scope.as_str(), |(_, rest)| rest);
        // containerd writes HOST:PORT as HOST_PORT_ in the names of directories.
        let host = scope.split(['/', ':', '_']).next().unwrap_or_default().to_lowercase();
        let aliases: &[&str] = if registry == DOCKER_HUB { &["index.docker.io", "registry-1.docker.io"] } else { &[] };
        let matches = |name: &&str| host.strip_prefix('*').map_or(*name == host, |domain| name.ends_with(domain));
        self.scope.is_empty() || [registry].iter().chain(aliases).any(matches)
    }
}

/// Returns the public container registries for which the local proxy can be a mirror, because none of the
/// administrator's exclusions or settings in `restrictions` rules that out. Adds the reason for each omitted registry,
/// and a test request, to `plan`.
pub(super) fn select_unrestricted_registries(
    machine: &Machine,
    tool: &str,
    restrictions: &[MirrorRestriction],
    plan: &mut ToolSetupPlan,
) -> Vec<&'static str> {
    let mut selected = PUBLIC_REGISTRIES.to_vec();
    for restriction in exclusions_as_restrictions(machine).iter().chain(restrictions) {
        let covered: Vec<&str> =
            selected.extract_if(.., |registry| restriction.applies_to_registry(registry)).collect();
        if !covered.is_empty() {
            plan.record_uncached_source(format_args!("{} with {tool}", covered.join(", ")), &restriction.reason);
        }
    }
    if !selected.is_empty() {
        plan.add_registry_test_request("images of ", &selected);
    }
    selected
}

/// Fails with the reason if [`select_unrestricted_registries`] would not select `registry`.
pub(super) fn check_is_unrestricted(
    machine: &Machine,
    restrictions: &[MirrorRestriction],
    registry: &str,
) -> Result<()> {
    ensure!(PUBLIC_REGISTRIES.contains(&registry), "{registry} is not one of the public registries that are cached");
    for restriction in exclusions_as_restrictions(machine).iter().chain(restrictions) {
        ensure!(!restriction.applies_to_registry(registry), "{}", restriction.reason);
    }
    Ok(())
}

fn exclusions_as_restrictions(machine: &Machine) -> Vec<MirrorRestriction> {
    machine.exclusions.entries().map(|entry| MirrorRestriction::new(entry, EXCLUDED_REASON)).collect()
}

/// Returns the registries that must not get a mirror because the `certs.d` `directory` has files for them that imirror
/// did not write. Such files are mirrors, certificate authorities or client certificates. Files under `_default` rule
/// out all registries.
pub(super) fn read_certs_d_restrictions(machine: &Machine, directory: &str) -> Vec<MirrorRestriction> {
    let foreign_files =
        machine.glob(&format!("{directory}/*/*")).into_iter().filter(|path| machine.has_non_imirror_file(path));
    let restriction = |path: String| {
        let name = split_path(split_path(&path).0).1;
        MirrorRestriction::new(
            if name == "_default" { "" } else { name },
            format!("{path} has other settings for the registry"),
        )
    };
    foreign_files.map(restriction).collect()
}

/// Adds a `hosts.toml` that names the local proxy as a mirror to `plan` for each registry. A single file in the
/// `_default` directory is not used, because it would also apply to internal registries.
pub(super) fn plan_hosts_toml_files(directory: &str, registries: &[&str], plan: &mut ToolSetupPlan) {
    // The "resolve" capability is omitted, so that tags are resolved by the registry itself.
    let text = format!("[host.\"http://{PROXY_ADDRESS}\"]\n  capabilities = [\"pull\"]\n  dial_timeout = \"200ms\"\n");
    for registry in registries {
        plan.add_imirror_file(format!("{directory}/{registry}/hosts.toml"), &text);
    }
}

/// Returns whether an earlier setup has written the `hosts.toml` of `registry` under `directory`.
pub(super) fn has_hosts_toml(machine: &Machine, directory: &str, registry: &str) -> bool {
    machine.exists(&format!("{directory}/{registry}/hosts.toml"))
}
