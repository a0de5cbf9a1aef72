//! Sets up pip. pip cannot fall back to upstream, so its settings file is a symbolic link whose target exists only
//! while the local proxy is available.

use anyhow::{Context, Result, bail, ensure};

use super::environment::{check_login_does_not_set, check_login_proxy_variables};
use super::formats::ini::{LineKind, parse_ini};
use super::installations::require_plain_host_name;
use super::machine::Machine;
use super::tool::{Tool, ToolSetupPlan, local_proxy_path_for_url};
use crate::PROXY_ADDRESS;

/// The possible paths of the link to pip's settings. The first has the lower precedence, so that /etc/pip.conf can
/// override it.
const PIP_CONF_SYMLINK_PATHS: [&str; 2] = ["/etc/xdg/pip/pip.conf", "/etc/pip.conf"];

/// The other pip configuration files that apply to all users: those of desktop sessions, of the distribution, and of
/// each Python installation.
const OTHER_PIP_CONF_GLOBS: [&str; 4] =
    ["/etc/xdg/*/pip/pip.conf", "/usr/share/pip/pip.conf", "/usr/pip.conf", "/usr/local/pip.conf"];

/// The pip options that select a package index or configure the connection to it.
const INDEX_OPTIONS: [&str; 7] =
    ["index-url", "pypi-url", "extra-index-url", "no-index", "proxy", "cert", "client-cert"];

pub(super) struct Pip;

impl Tool for Pip {
    fn name(&self) -> &'static str {
        "pip"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        find_pip(machine).is_some()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "pip has no fallback to upstream, so it fails if the local proxy breaks. Pipenv, pip-compile and \
             `pip lock` copy the proxy's URL into a project's files.",
        )
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_proxy_variables(machine)?;
        check_login_does_not_set(machine, |name| name.strip_prefix("PIP_").is_some_and(is_index_option))?;
        let configs =
            PIP_CONF_SYMLINK_PATHS.iter().chain(&OTHER_PIP_CONF_GLOBS).flat_map(|pattern| machine.glob(pattern));
        for path in configs.filter(|path| machine.has_non_imirror_file(path)) {
            check_config_sets_no_index(&path, &machine.read_lossy(&path)?)?;
        }
        let pypi = PypiHosts::read(machine, &[])?;
        let mut plan = ToolSetupPlan::default();
        let index_url = pypi.index_url_on_proxy(PROXY_ADDRESS);
        // pip caches a download over plain HTTP only if its host is trusted.
        let settings = format!("[global]\nindex-url = {index_url}\ntrusted-host = {PROXY_ADDRESS}\n");
        let settings = plan.add_proxy_dependent_file("pip.conf", &settings);
        let Some(path) = PIP_CONF_SYMLINK_PATHS.into_iter().find(|path| !machine.has_non_imirror_file(path)) else {
            bail!(
                "both {} exist, but the setup needs one of these paths for a link to its own pip settings",
                PIP_CONF_SYMLINK_PATHS.join(" and ")
            );
        };
        plan.add_symlink(path, settings);
        pypi.add_test_request_to(&mut plan);
        plan.notes.push(
            "Run pip-compile with --no-emit-index-url --no-emit-trusted-host, and create a Pipfile with \
             `PIP_CONFIG_FILE=/dev/null pipenv install`. Users who set http_proxy must add 127.0.0.1 to no_proxy."
                .to_owned(),
        );
        Ok(plan)
    }

    /// Fails if `pip config list` shows a conflicting index or proxy option. This catches settings in configuration
    /// files that the setup does not know about.
    fn validate(&self, machine: &Machine) -> Result<()> {
        let program = find_pip(machine).context("pip is not installed")?;
        let listing = machine.host.run(&["env", "HOME=/nonexistent", &program, "config", "list"])?;
        for (key, value) in listing.lines().filter_map(|line| line.split_once('=')) {
            let is_index_option = key.rsplit('.').next().is_some_and(is_index_option);
            ensure!(
                !is_index_option || value.contains(PROXY_ADDRESS),
                "`pip config list` shows {key}, which conflicts with using the cache as pip's index"
            );
        }
        Ok(())
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &PIP_CONF_SYMLINK_PATHS
    }
}

fn find_pip(machine: &Machine) -> Option<String> {
    machine.find_program("pip3").or_else(|| machine.find_program("pip"))
}

pub(super) fn is_index_option(key: &str) -> bool {
    INDEX_OPTIONS.contains(&key.trim_start_matches('-').to_lowercase().replace('_', "-").as_str())
}

pub(super) fn check_config_sets_no_index(path: &str, text: &str) -> Result<()> {
    for (number, line) in (1..).zip(parse_ini(text, &['=', ':'])) {
        match line.kind {
            LineKind::Entry { key, .. } if is_index_option(key) => {
                bail!("{path} sets {key}, which conflicts with using the cache as pip's index")
            }
            LineKind::Other if !line.text.starts_with([' ', '\t']) => bail!("{path} is invalid in line {number}"),
            _ => {}
        }
    }
    Ok(())
}

/// The host names of PyPI and of its file server, as read from the source code of the installed pip.
pub(super) struct PypiHosts {
    pub(super) host: String,
    pub(super) file_host: String,
}

impl PypiHosts {
    /// Searches the Python installations under `prefixes`, and then those of the system.
    pub(super) fn read(machine: &Machine, prefixes: &[String]) -> Result<Self> {
        let sources = prefixes.iter().map(String::as_str).chain(["/usr", "/usr/local"]).flat_map(|prefix| {
            machine.glob(&format!("{prefix}/lib*/python3*/*-packages/pip/_internal/models/index.py"))
        });
        (sources.filter_map(|path| machine.read_lossy(&path).ok()).find_map(|source| Self::parse(&source)))
            .context("cannot find a pip installation from which to read the URL of the public index")
    }

    /// Extracts the two host names from pip's source line `PyPI = PackageIndex(URL, file_storage_domain=HOST)`.
    fn parse(source: &str) -> Option<Self> {
        let (_, call) = source.split_once("\nPyPI = PackageIndex(")?;
        let mut literals = call.split(')').next()?.split(['"', '\'']).skip(1).step_by(2);
        let host = literals.next()?.strip_prefix("https://")?.trim_end_matches('/').to_owned();
        let file_host = literals.next()?.to_owned();
        (require_plain_host_name(&host).is_ok() && require_plain_host_name(&file_host).is_ok())
            .then_some(Self { host, file_host })
    }

    pub(super) fn index_url_on_proxy(&self, address: &str) -> String {
        format!("http://{address}{}/simple/", local_proxy_path_for_url(&self.host))
    }

    pub(super) fn add_test_request_to(&self, plan: &mut ToolSetupPlan) {
        plan.add_test_request(
            format!("packages of {}", self.host),
            &self.file_host,
            format!("{}/simple/pip/", local_proxy_path_for_url(&self.host)),
        );
    }
}
