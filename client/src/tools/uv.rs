//! uv. Since version 0.13.13 it supports index proxies, which do not appear in lock files. They are set in the
//! environment, because older versions reject that key in uv.toml.

use anyhow::{Result, ensure};

use super::environment::{check_login_proxies, read_login_variables};
use super::machine::Machine;
use super::pip::PublicIndex;
use super::plan::{Plan, proxy_path};
use super::{PROXY_ADDRESS, Tool};

const CONFIG: &str = "/etc/uv/uv.toml";

/// If this file exists, uv does not read [`CONFIG`].
const XDG_CONFIG: &str = "/etc/xdg/uv/uv.toml";

pub(super) struct Uv;

impl Tool for Uv {
    fn name(&self) -> &'static str {
        "uv"
    }

    /// Always returns true, because most users install uv in their home directories.
    fn is_installed(&self, _machine: &Machine) -> bool {
        true
    }

    fn opt_in_cost(&self) -> Option<&'static str> {
        Some("uv has no fallback, so it fails if the local proxy breaks, and its index proxies are a preview feature.")
    }

    fn is_offered(&self, machine: &Machine) -> bool {
        machine.find_program("uv").is_some()
    }

    fn plan(&self, machine: &Machine) -> Result<Plan> {
        check_login_proxies(machine)?;
        ensure!(!machine.exists(XDG_CONFIG), "{XDG_CONFIG} exists, so uv would ignore the settings in {CONFIG}");
        ensure!(!machine.has_foreign_file(CONFIG), "{CONFIG} has other settings, which the setup would overwrite");
        let has_index_proxy = read_login_variables(machine).contains_key("UV_PROXY_INDEX");
        ensure!(!has_index_proxy, "the login environment sets UV_PROXY_INDEX, which the setup would override");
        let index = PublicIndex::read(machine)?;
        let (public_url, proxy_url) = (format!("https://{}/simple", index.host), index.proxy_url());
        let file_path = proxy_path(&index.file_host);

        let mut plan = Plan::default();
        // Unless the public index is declared, uv rejects projects that replace it with another index.
        plan.add_owned_file(
            CONFIG,
            &format!("[[index]]\nname = \"public\"\nurl = \"{public_url}\"\nexplicit = true\n"),
        );
        let variables = format!(
            "export UV_PROXY_INDEX=imirror={proxy_url}\n\
             export UV_PROXY_INDEX_IMIRROR_PROXY_FOR={public_url}\n\
             export UV_PROXY_INDEX_IMIRROR_ARTIFACT_BASE_URL=http://{PROXY_ADDRESS}{file_path}/packages/\n"
        );
        plan.add_proxy_dependent_file("uv.sh", &variables);
        index.add_probe(&mut plan);
        plan.notes.push("uv will use the cache after your next login.".to_owned());
        Ok(plan)
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &[CONFIG, XDG_CONFIG]
    }
}
