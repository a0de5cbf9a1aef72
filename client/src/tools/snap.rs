//! Sets up snapd. A systemd drop-in sets `SNAPPY_FORCE_API_URL`, so that snapd sends its store requests to the local
//! proxy. snapd reads that variable only when it starts, and cannot fall back to the store.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use imirror_common::digest::Algorithm;
use serde::Deserialize;
use serde_json::Value;

use super::exclusions::EXCLUDED_REASON;
use super::machine::{Machine, PROXY_DEPENDENT_SETTINGS_LINK};
use super::service_settings::ServiceFlagsAndEnvironment;
use super::tool::{MirrorListRefreshMode, OwnedFiles, Tool, ToolSetupPlan};
use super::units::{self, SETTINGS_SYMLINK_SERVICE};
use crate::PROXY_ADDRESS;

const STORE_HOST: &str = "api.snapcraft.io";
const SERVICE: &str = "snapd.service";
const DROP_IN_PATH: &str = "/etc/systemd/system/snapd.service.d/50-imirror.conf";
const ENVIRONMENT_FILE_NAME: &str = "snap.env";

/// The file in which snapd keeps its changes, and the options from `snap set system`.
const STATE_PATH: &str = "/var/lib/snapd/state.json";

/// The assignment that shows whether a running snapd has loaded imirror's environment file.
const ENVIRONMENT_MARKER: &str = "_imirror_snap=1";

/// The variables that give snapd another store or a proxy, in upper case.
const CONFLICTING_VARIABLES: [&str; 5] =
    ["SNAPPY_FORCE_API_URL", "SNAPPY_FORCE_CPI_URL", "SNAPPY_USE_STAGING_STORE", "HTTP_PROXY", "HTTPS_PROXY"];

/// How long to wait for a change to end. This is enough for `snap set`, but usually not for a download.
const CHANGE_WAIT_SECONDS: u32 = 5;

pub(super) struct Snap;

impl Tool for Snap {
    fn name(&self) -> &'static str {
        "snap"
    }

    /// `all` leaves out snapd, because fleets that use that group would otherwise get it with an upgrade of imirror.
    fn is_selected_by(&self, family: &str) -> bool {
        family == self.name()
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        ["/usr/lib/snapd/snapd", "/usr/libexec/snapd/snapd"].iter().any(|path| machine.exists(path))
    }

    fn opt_in_drawback(&self) -> Option<&'static str> {
        Some(
            "snapd depends on the local proxy, and cannot install or refresh snaps if that proxy is broken. Its store \
             requests, including their credentials, pass through the local proxy.",
        )
    }

    /// Snaps are updates, so [`super::uncached`] reports them instead.
    fn should_suggest_opt_in(&self, _machine: &Machine) -> bool {
        false
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        ensure!(!machine.exclusions.covers(self.name(), STORE_HOST), EXCLUDED_REASON);
        check_uses_public_store_directly(machine)?;
        let mut plan = plan_with_drop_in();
        let variables =
            format!("SNAPPY_FORCE_API_URL=http://{PROXY_ADDRESS}/snap/{STORE_HOST}/\n{ENVIRONMENT_MARKER}\n");
        plan.add_proxy_dependent_file(ENVIRONMENT_FILE_NAME, &variables);
        plan.add_by_digest_test_request("public snaps".to_owned(), Algorithm::Sha3_384, STORE_HOST);
        Ok(plan)
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        &[STATE_PATH, "/etc/systemd/system/snapd.service.d"]
    }

    /// Always keeps the drop-in, so that systemd need not be reloaded. It has no effect without the environment file.
    fn regenerated_files(&self, machine: &Machine, _refresh_mode: MirrorListRefreshMode) -> Result<OwnedFiles> {
        Ok(self.plan(machine).unwrap_or_else(|_| plan_with_drop_in()).files)
    }

    fn wait_until_idle(&self, machine: &Machine) -> Result<()> {
        for _ in 0..CHANGE_WAIT_SECONDS {
            if unfinished_change(machine)?.is_none() {
                return Ok(());
            }
            machine.host.sleep(Duration::from_secs(1));
        }
        bail!("snapd is in the middle of a change. Repeat this command when `snap changes` shows that it has ended")
    }

    fn needs_restart(&self, machine: &Machine) -> bool {
        let environment =
            units::main_process_directory(machine, SERVICE).map(|path| std::fs::read(path.join("environ")));
        let Some(Ok(environment)) = environment else { return false };
        let uses_proxy = environment.split(|byte| *byte == 0).any(|entry| entry == ENVIRONMENT_MARKER.as_bytes());
        uses_proxy != machine.exists(&format!("{PROXY_DEPENDENT_SETTINGS_LINK}/{ENVIRONMENT_FILE_NAME}"))
    }

    fn restart(&self, machine: &Machine) -> Result<()> {
        if let Some(id) = unfinished_change(machine)? {
            bail!("snapd is in the middle of a change. Run `snap watch {id}`, and then `sudo systemctl restart snapd`");
        }
        units::systemctl(machine, "try-restart", &[SERVICE]).map(drop)
    }
}

fn plan_with_drop_in() -> ToolSetupPlan {
    let mut plan = ToolSetupPlan::default();
    let text = format!(
        "[Unit]\nAfter={SETTINGS_SYMLINK_SERVICE}\n\n\
         [Service]\nEnvironmentFile=-{PROXY_DEPENDENT_SETTINGS_LINK}/{ENVIRONMENT_FILE_NAME}\n"
    );
    plan.add_imirror_file(DROP_IN_PATH, &text);
    plan
}

/// Fails if snapd has an enterprise store, a proxy, or certificate authorities of its own.
fn check_uses_public_store_directly(machine: &Machine) -> Result<()> {
    for (name, value) in ServiceFlagsAndEnvironment::read(machine, SERVICE, "snapd")?.variables {
        let is_conflicting = !value.is_empty() && CONFLICTING_VARIABLES.contains(&name.to_uppercase().as_str());
        ensure!(!is_conflicting, "the environment of {SERVICE} sets {name}, so snapd has its own store or proxy");
    }
    let options = SnapdState::read(machine)?.data.config;
    for (key, subject) in [("store", "an enterprise store"), ("http", "a proxy"), ("https", "a proxy")] {
        let is_unset = options["core"]["proxy"][key].as_str().is_none_or(str::is_empty);
        ensure!(is_unset, "snapd uses {subject} (see `snap get system proxy.{key}`)");
    }
    ensure!(
        machine.glob("/var/lib/snapd/ssl/store-certs/*.pem").is_empty(),
        "snapd has its own certificate authorities (see `snap get system store-certs`)"
    );
    Ok(())
}

/// Returns the ID of a change, such as a refresh, that snapd is working on. A change that only waits, for example for a
/// reboot, counts too, unless snapd is stopped.
fn unfinished_change(machine: &Machine) -> Result<Option<u64>> {
    if units::main_process_directory(machine, SERVICE).is_none() {
        return Ok(None);
    }
    let state = SnapdState::read(machine).context("cannot tell whether snapd is busy; stop snapd and try again")?;
    Ok(state.changes.into_iter().find(|(_, change)| change.ready_time.is_none()).map(|(id, _)| id))
}

/// The content of [`STATE_PATH`]. The file is read directly, because the `snap` command does not work in a chroot or an
/// image, and would start snapd again through its socket while snapd is exiting.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapdState {
    data: SnapdData,
    changes: BTreeMap<u64, SnapdChange>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapdData {
    /// The options of each snap. The system's options are those of `core`.
    config: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct SnapdChange {
    ready_time: Option<String>,
}

impl SnapdState {
    fn read(machine: &Machine) -> Result<Self> {
        let is_denied = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
        let text = match machine.read(STATE_PATH) {
            // Only root can read the state, but other users can run `--status` and `--dry-run`.
            Err(error) if error.downcast_ref().is_some_and(is_denied) => None,
            result => result?,
        };
        serde_json::from_str(text.as_deref().unwrap_or("{}")).with_context(|| format!("cannot parse {STATE_PATH}"))
    }
}
