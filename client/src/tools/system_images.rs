//! Finds the images from which bootc or rpm-ostree updates this system, and translates their signature settings for a
//! mirror. The tools apply the policy to an image's own name, but look for its signatures under the mirror's name.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use yaml_rust2::{Yaml, YamlLoader};

use super::machine::Machine;
use crate::PROXY_ADDRESS;

/// The files that record where each deployment of an image-based system comes from, for OSTree and for composefs.
const DEPLOYMENT_ORIGIN_GLOBS: [&str; 2] = ["/ostree/deploy/*/deploy/*.origin", "/sysroot/state/deploy/*/*.origin"];

pub(super) const SIGNATURE_SETTINGS_PATH: &str = "/etc/containers/registries.d/imirror.yaml";

pub(super) const ATTACHMENTS_KEY: &str = "use-sigstore-attachments";

/// The key for the URL of a signature server, and its earlier name.
pub(super) const LOOKASIDE_KEYS: [&str; 2] = ["lookaside", "sigstore"];

/// Returns whether this system can get its updates as an image, even if it is still being built and has none yet.
pub(super) fn is_image_based(machine: &Machine) -> bool {
    ["/ostree", "/sysroot", "/usr/bin/bootc", "/usr/bin/rpm-ostree"].into_iter().any(|path| machine.exists(path))
}

/// Returns the images from which bootc or rpm-ostree updates this system, as `REGISTRY/NAME[:TAG]`.
pub(super) fn system_images(machine: &Machine) -> BTreeSet<String> {
    let references = DEPLOYMENT_ORIGIN_GLOBS.map(|pattern| machine.ini_values(pattern, "container-image-reference"));
    references.iter().flatten().filter_map(|reference| image_in_registry(reference)).map(str::to_owned).collect()
}

/// Parses an OSTree image reference, such as `ostree-image-signed:docker://IMAGE`. Returns `None` for a local image.
fn image_in_registry(reference: &str) -> Option<&str> {
    let (scheme, mut image) = reference.split_once(':')?;
    if scheme.starts_with("ostree-remote-") {
        image = image.split_once(':')?.1;
    }
    if !scheme.ends_with("-registry") {
        image = image.strip_prefix("docker://").or(image.strip_prefix("registry:"))?;
    }
    image.split('@').next()
}

/// Returns whether `name` is `scope` itself, or an image or a repository within it. An empty scope covers everything.
pub(super) fn is_within(name: &str, scope: &str) -> bool {
    match scope.strip_prefix('*') {
        Some(domain) => name.split('/').next().is_some_and(|host| host.ends_with(domain)),
        None => {
            scope.is_empty()
                || name.strip_prefix(scope).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', ':', '@']))
        }
    }
}

/// Parses a file in `registries.d` into scopes and their settings. The default has an empty scope.
pub(super) fn parse_signature_scopes(path: &str, text: &str) -> Result<Vec<(String, Yaml)>> {
    let documents = YamlLoader::load_from_str(text).with_context(|| format!("{path} is not valid YAML"))?;
    let scopes = documents.iter().flat_map(|document| {
        let scopes = document["docker"].as_hash().into_iter().flatten();
        let scopes = scopes.filter_map(|(scope, settings)| Some((scope.as_str()?, settings)));
        scopes.chain([("", &document["default-docker"])])
    });
    Ok(scopes.map(|(scope, settings)| (scope.to_owned(), settings.clone())).collect())
}

/// Returns the lines for `registries.d` with which the mirror of `repository` has the repository's own signatures. They
/// are empty if the files at `paths` name no source of signatures.
///
/// # Errors
/// Fails if the settings cannot be repeated for the mirror.
pub(super) fn signature_settings_for_mirror(machine: &Machine, paths: &[String], repository: &str) -> Result<String> {
    let scopes = read_settings_of_repository(machine, paths, repository)?;
    let mut lines = String::new();
    if scopes.iter().find_map(|settings| settings[ATTACHMENTS_KEY].as_bool()) == Some(true) {
        lines += &format!("    {ATTACHMENTS_KEY}: true\n");
    }
    let mut urls = scopes.iter().flat_map(|settings| LOOKASIDE_KEYS.map(|key| settings[key].as_str())).flatten();
    if let Some(url) = urls.find(|url| !url.is_empty()) {
        let is_web_server = url.starts_with("https://") || url.starts_with("http://");
        ensure!(is_web_server && is_plain(url), "its `lookaside` in registries.d is not a plain HTTP or HTTPS URL");
        let base = url.trim_end_matches('/').replacen("://", "/", 1);
        lines += &format!("    lookaside: http://{PROXY_ADDRESS}/lookaside/{base}/-\n");
    } else {
        let local = format!("/var/lib/containers/sigstore/{}@*", repository.split_once('/').unwrap_or_default().1);
        ensure!(machine.glob(&local).is_empty(), "its signatures are in {local}");
    }
    Ok(if lines.is_empty() { lines } else { format!("  {PROXY_ADDRESS}/{repository}:\n{lines}") })
}

/// Returns the settings of each scope that covers `repository`, the narrowest first.
fn read_settings_of_repository(machine: &Machine, paths: &[String], repository: &str) -> Result<Vec<Yaml>> {
    ensure!(is_plain(repository), "its name is not valid");
    let own_directory = "/root/.config/containers/registries.d";
    ensure!(!machine.exists(own_directory), "{own_directory} replaces the machine's signature settings");
    let mut scopes = Vec::new();
    for path in paths {
        ensure!(path != SIGNATURE_SETTINGS_PATH, "{path} has been edited");
        for (scope, settings) in parse_signature_scopes(path, &machine.read_lossy(path)?)? {
            let keys = || settings.as_hash().into_iter().flatten().map(|(key, _)| key.as_str().unwrap_or_default());
            let is_known =
                |key: &str| key == ATTACHMENTS_KEY || LOOKASIDE_KEYS.contains(&key.trim_end_matches("-staging"));
            let applies = is_within(repository, &scope);
            let is_supported = if applies {
                keys().all(is_known)
            } else {
                !is_within(&scope, repository) && !is_within(&scope, PROXY_ADDRESS)
            };
            ensure!(is_supported, "{path} has signature settings that cannot be repeated for a mirror");
            scopes.extend(applies.then_some((scope, settings)));
        }
    }
    scopes.sort_by_key(|(scope, _)| std::cmp::Reverse(scope.trim_start_matches('*').len()));
    Ok(scopes.into_iter().map(|(_, settings)| settings).collect())
}

/// Returns whether `text` needs no quoting in YAML, TOML or a URL's path, and so has no login or query string.
fn is_plain(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "/:._~-".contains(c))
}
