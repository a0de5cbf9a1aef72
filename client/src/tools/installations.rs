//! Finds programs, such as conda and Go, that are usually installed outside the system's directories.

use anyhow::{Result, ensure};

use super::machine::Machine;
use super::tool::ToolSetupPlan;
use crate::INSTALL_DIRECTORY;

/// The directories that are searched for programs such as conda and Go, in addition to those in `PATH`.
const BIN_DIRECTORY_PATTERNS: [&str; 5] =
    ["/usr/bin", "/usr/local/bin", "/usr/local/*/bin", "/opt/*/bin", "/opt/*/*/bin"];

/// Returns the real paths of all machine-wide installations of a program. An installation that an ordinary user can
/// change is not one, and neither is one in root's home directory.
pub(super) fn find_installations(machine: &Machine, program: &str) -> Vec<String> {
    let search_path = if machine.is_running_system { machine.host.search_path() } else { Vec::new() };
    let directories = search_path.iter().map(String::as_str).chain(BIN_DIRECTORY_PATTERNS);
    let mut found: Vec<_> = directories.flat_map(|directory| machine.glob(&format!("{directory}/{program}"))).collect();
    let recorded = machine.read_lossy(&installation_list_path(program)).unwrap_or_default();
    found.extend(recorded.lines().filter(|line| line.starts_with('/')).map(str::to_owned));
    let mut found: Vec<_> = found.iter().filter_map(|path| machine.resolve_symlinks(path).ok()).collect();
    found.retain(|path| machine.exists(path) && !path.starts_with("/root/"));
    found.sort_unstable();
    found.dedup();
    found
}

/// Adds a file to `plan` that lists the installations of `program`, so that a later run with another `PATH` finds them
/// again.
pub(super) fn plan_installation_list(plan: &mut ToolSetupPlan, program: &str, paths: &[String]) {
    plan.add_imirror_file(installation_list_path(program), &(paths.join("\n") + "\n"));
}

fn installation_list_path(program: &str) -> String {
    format!("{INSTALL_DIRECTORY}/{program}-installations")
}

/// Returns the directory above the `bin` directory that contains `program`.
pub(super) fn installation_prefix(program: &str) -> &str {
    program.rsplitn(3, '/').nth(2).unwrap_or_default()
}

/// Returns `host` if it is a plain `HOST[:PORT]`, which is safe in every settings file.
pub(super) fn require_plain_host_name(host: &str) -> Result<&str> {
    let is_plain = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:".contains(c));
    ensure!(is_plain, "the tool's default host, {host:?}, is not a plain host name");
    Ok(host)
}
