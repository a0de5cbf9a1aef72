//! Reads the environment variables that all users get at login, and checks that their proxy settings are compatible
//! with the local proxy.

use anyhow::{Result, bail, ensure};

use super::formats::shell::{Variables, collect_script_assignments, parse_environment_file};
use super::machine::Machine;
use crate::proxy::parse_supported_proxy;

const ETC_ENVIRONMENT_PATH: &str = "/etc/environment";
const SUSE_PROXY_SETTINGS: &str = "/etc/sysconfig/proxy";

/// The paths in which administrators usually set proxy variables.
pub(super) const PROXY_VARIABLE_PATHS: [&str; 2] = [ETC_ENVIRONMENT_PATH, "/etc/profile.d"];

/// Returns the environment variables that /etc/environment and the system's shell profiles set for a user who logs in.
fn read_login_variables(machine: &Machine) -> Variables {
    let mut variables = read_environment_file(machine, ETC_ENVIRONMENT_PATH);
    let suse = read_environment_file(machine, SUSE_PROXY_SETTINGS);
    if suse.get("PROXY_ENABLED").is_some_and(|enabled| enabled == "yes") {
        variables.extend(suse);
    }
    let scripts =
        ["/etc/environment.d/*.conf", "/etc/profile", "/etc/profile.d/*.sh", "/etc/bash.bashrc", "/etc/bashrc"];
    for path in
        scripts.iter().flat_map(|pattern| machine.glob(pattern)).filter(|path| machine.has_non_imirror_file(path))
    {
        collect_script_assignments(&machine.read_lossy(&path).unwrap_or_default(), &mut variables);
    }
    variables
}

/// Fails if the login environment sets a variable for which `is_conflicting` returns true.
pub(super) fn check_login_does_not_set(machine: &Machine, is_conflicting: impl Fn(&str) -> bool) -> Result<()> {
    match read_login_variables(machine).into_keys().find(|name| is_conflicting(name)) {
        Some(name) => bail!("the login environment sets {name}, which conflicts with using the cache"),
        None => Ok(()),
    }
}

fn read_environment_file(machine: &Machine, path: &str) -> Variables {
    parse_environment_file(&machine.read_lossy(path).unwrap_or_default())
}

/// Looks up each of `names` in `variables`, first in lower case (`https_proxy`) and then in upper case (`HTTPS_PROXY`).
/// Returns the non-empty values in that order.
fn lookup_lower_and_upper_case<'a>(variables: &'a Variables, names: &[&str]) -> Vec<&'a str> {
    let names = names.iter().flat_map(|name| [(*name).to_owned(), name.to_uppercase()]);
    names.filter_map(|name| variables.get(&name)).map(String::as_str).filter(|value| !value.is_empty()).collect()
}

/// Fails if `variables` set a proxy for HTTPS that imirror's local proxy would not use. The local proxy reaches
/// upstream only through the proxy in /etc/environment, so a tool's own proxy would be bypassed. `source` names the
/// place that sets the variables, for the error message.
pub(super) fn check_https_proxy_is_not_bypassed(machine: &Machine, variables: &Variables, source: &str) -> Result<()> {
    let machine_variables = read_environment_file(machine, ETC_ENVIRONMENT_PATH);
    let proxy_of = |variables| {
        lookup_lower_and_upper_case(variables, &["https_proxy", "all_proxy"])
            .first()
            .map(|proxy| parse_supported_proxy(source, proxy))
    };
    let proxy = proxy_of(variables).transpose().map_err(anyhow::Error::msg)?;
    ensure!(
        proxy.is_none() || proxy == proxy_of(&machine_variables).and_then(Result::ok),
        "{source} sets a proxy, which the local proxy would bypass. Set the same https_proxy in {ETC_ENVIRONMENT_PATH}"
    );
    Ok(())
}

/// Applies [`check_https_proxy_is_not_bypassed`] to the login environment.
pub(super) fn check_login_https_proxy(machine: &Machine) -> Result<()> {
    check_https_proxy_is_not_bypassed(machine, &read_login_variables(machine), "the login environment")
}

/// Fails if the login environment's proxy settings conflict with the local proxy: either requests for 127.0.0.1 would
/// go to an HTTP proxy, or the local proxy would bypass an HTTPS proxy. Programs written in Go never use a proxy for
/// 127.0.0.1, so they need only [`check_login_https_proxy`].
pub(super) fn check_login_proxy_variables(machine: &Machine) -> Result<()> {
    let variables = read_login_variables(machine);
    let exceptions = lookup_lower_and_upper_case(&variables, &["no_proxy"]);
    let is_exempt = exceptions.first().is_some_and(|hosts| hosts.split(',').any(|host| host.trim() == "127.0.0.1"));
    ensure!(
        is_exempt || lookup_lower_and_upper_case(&variables, &["http_proxy", "all_proxy"]).is_empty(),
        "the login environment sets a proxy, which would also receive the requests for 127.0.0.1. Add that address to \
         no_proxy"
    );
    check_login_https_proxy(machine)
}
