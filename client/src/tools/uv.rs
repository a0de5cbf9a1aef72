//! Sets up uv. Since version 0.13.13, uv can download through an index proxy whose URL does not appear in lock files.
//! The setup configures this with environment variables, because older versions reject the corresponding key in
//! uv.toml.

use anyhow::{Result, ensure};

use super::environment::{check_login_does_not_set, check_login_proxy_variables};
use super::machine::Machine;
use super::pip::PypiHosts;
use super::tool::{Tool, ToolSetupPlan, local_proxy_path_for_url};
use crate::PROXY_ADDRESS;

const ETC_UV_TOML_PATH: &str = "/etc/uv/uv.toml";

/// If this file exists, uv does not read [`ETC_UV_TOML_PATH`].
const XDG_UV_TOML_PATH: &str = "/etc/xdg/uv/uv.toml";

pub(super) struct Uv;

impl Tool for Uv {
    fn name(&self) -> &'static str {
        "uv"
    }

    /// Always returns true, because most users install uv in their home directories.
    fn is_installed(&self, _machine: &Machine) -> bool {
        true
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "uv has no fallback to upstream, so it fails if the local proxy breaks. Also, the setup relies on index \
             proxies, a preview feature of uv.",
        )
    }

    fn should_suggest_opt_in(&self, machine: &Machine) -> bool {
        machine.find_program("uv").is_some()
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_proxy_variables(machine)?;
        ensure!(
            !machine.exists(XDG_UV_TOML_PATH),
            "{XDG_UV_TOML_PATH} exists, so uv would ignore the settings in {ETC_UV_TOML_PATH}"
        );
        ensure!(
            !machine.has_non_imirror_file(ETC_UV_TOML_PATH),
            "{ETC_UV_TOML_PATH} has other settings, which the setup would overwrite"
        );
        check_login_does_not_set(machine, |name| name == "UV_PROXY_INDEX")?;
        let pypi = PypiHosts::read(machine, &[])?;
        let mut plan = ToolSetupPlan::default();
        plan.add_imirror_file(ETC_UV_TOML_PATH, &settings_file(&pypi));
        let exports = variables(&pypi, PROXY_ADDRESS).map(|(name, value)| format!("export {name}={value}\n"));
        plan.add_proxy_dependent_file("uv.sh", &exports.concat());
        pypi.add_test_request_to(&mut plan);
        plan.notes.push("uv will use the cache after your next login.".to_owned());
        Ok(plan)
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &[ETC_UV_TOML_PATH, XDG_UV_TOML_PATH]
    }
}

/// Returns a `uv.toml` that declares PyPI as a named index. With an index proxy for PyPI, uv would otherwise reject
/// projects that replace PyPI with another index.
pub(super) fn settings_file(pypi: &PypiHosts) -> String {
    format!("[[index]]\nname = \"public\"\nurl = \"https://{}/simple\"\nexplicit = true\n", pypi.host)
}

/// Returns the variables that make the local proxy at `address` the index proxy for PyPI.
pub(super) fn variables(pypi: &PypiHosts, address: &str) -> [(&'static str, String); 3] {
    let file_path = local_proxy_path_for_url(&pypi.file_host);
    [
        ("UV_PROXY_INDEX", format!("imirror={}", pypi.index_url_on_proxy(address))),
        ("UV_PROXY_INDEX_IMIRROR_PROXY_FOR", format!("https://{}/simple", pypi.host)),
        ("UV_PROXY_INDEX_IMIRROR_ARTIFACT_BASE_URL", format!("http://{address}{file_path}/packages/")),
    ]
}
