//! Sets up Go. The local proxy comes first in `GOPROXY`, and after any error there, `go` uses its default proxy.

use anyhow::{Context, Result, ensure};
use imirror_common::digest::Algorithm;

use super::environment::{check_login_does_not_set, check_login_https_proxy};
use super::formats::shell::parse_environment_file;
use super::installations::{find_installations, installation_prefix, plan_installation_list, require_plain_host_name};
use super::machine::Machine;
use super::tool::{Tool, ToolSetupPlan};
use crate::PROXY_ADDRESS;

pub(super) struct Go;

impl Tool for Go {
    fn name(&self) -> &'static str {
        "go"
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        !find_installations(machine, "go").is_empty()
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "Every login exports a GOPROXY that contains `|`. This breaks Makefiles that use the variable without \
             quotes, and overrides `go env -w` until the next login. `unset GOPROXY` helps in both cases.",
        )
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_https_proxy(machine)?;
        check_login_does_not_set(machine, |name| ["GOPROXY", "GOSUMDB"].contains(&name))?;
        let installations = find_installations(machine, "go");
        let defaults_of = |go: &String| {
            read_go_default_setting(machine, go, "GOPROXY").zip(read_go_default_setting(machine, go, "GOSUMDB"))
        };
        let mut defaults: Vec<_> = installations.iter().filter_map(defaults_of).collect();
        defaults.dedup();
        ensure!(defaults.len() <= 1, "the installed versions of Go have different defaults for GOPROXY or GOSUMDB");
        let (proxies, database) = defaults.pop().context("cannot read Go's defaults for GOPROXY and GOSUMDB")?;
        let proxy_host = proxies.strip_prefix("https://").and_then(|rest| rest.strip_suffix(",direct"));
        let proxy_host = require_plain_host_name(
            proxy_host.with_context(|| format!("the Go installation has an unsupported default, GOPROXY={proxies}"))?,
        )?;
        ensure!(
            database != "off" && !database.contains(' '),
            "the Go installation has an unsupported default, GOSUMDB={database}"
        );
        // In `GOSUMDB`, the host name can be followed by `+` and the checksum database's public key.
        let database_host = require_plain_host_name(database.split('+').next().unwrap_or_default())?;

        let mut plan = ToolSetupPlan::default();
        let profile = format!(
            "# The variable would override `go env -w`, so users who have chosen their own servers do not get it.\n\
             if [ -z \"${{GOPROXY-}}${{GOSUMDB-}}\" ] &&\n  \
               ! grep -Eqs '^GO(PROXY|SUMDB)=.' \"${{GOENV:-${{XDG_CONFIG_HOME:-${{HOME-}}/.config}}/go/env}}\"; then\n  \
               export GOPROXY='http://{PROXY_ADDRESS}/go/{database_host}/{proxy_host}|{proxies}'\n\
             fi\n"
        );
        plan.add_proxy_dependent_file("go.sh", &profile);
        plan_installation_list(&mut plan, "go", &installations);
        plan.add_by_digest_test_request(format!("public modules of {proxy_host}"), Algorithm::Sha256, proxy_host);
        plan.notes.push("Go will use the cache after your next login.".to_owned());
        Ok(plan)
    }
}

/// Reads the default value of the variable `name` from the Go installation whose binary is at `go`. Before version
/// 1.21, which introduced `go.env`, the defaults were in Go's source code, as `envOr("NAME", "VALUE")`.
fn read_go_default_setting(machine: &Machine, go: &str, name: &str) -> Option<String> {
    let read = |path: &str| machine.read_lossy(&format!("{}/{path}", installation_prefix(go))).unwrap_or_default();
    parse_environment_file(&read("go.env")).remove(name).or_else(|| {
        let source = read("src/cmd/go/internal/cfg/cfg.go");
        Some(source.split_once(&format!("envOr(\"{name}\", \""))?.1.split_once('"')?.0.to_owned())
    })
}
