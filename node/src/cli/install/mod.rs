//! Implements `imirror install` and `imirror uninstall`. The binary installs itself as a service with the same files as
//! the distribution packages, and can remove all of them again.

mod config_dir;
mod data_dirs;
mod files;
mod interruption;
mod parent_proxy;
mod settings;
mod takeover;
mod workstation;

use std::fs;
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, Command};
use imirror_base::config::{CommandLineOverrides, Config, LoadedConfig, SettingsCopy, no_proxy};
use imirror_protocol::token::Token;
use imirror_telemetry::status::{SiteStatus, Status};
use imirror_telemetry::text::quote_for_shell;
use imirror_web::binary::{OTHER_ARCHITECTURES_DIR, binary_paths_by_architecture};
use imirror_web::endpoint::Endpoint;
use imirror_web::setup;
use rustix::fs::Mode;

use super::control::{self, request_node_api};
use super::doctor::uplink::PROXY_KEY;
use super::machine::{self, INSTALLED_BINARY_PATH, PackageManager, User, command_output, run_system_tool};
use super::service::{SERVICE_DIRS, SERVICE_UNIT_NAME, SYSTEMD_UNIT_PATH, load_as_service};
use super::{apt_cacher_ng, doctor, readers, site, site_settings};
use data_dirs::DataDir;
use files::ReplacedFiles;
use interruption::InterruptionGuard;
use takeover::{ManuallyStartedNode, Takeover};

const SOCKET_UNIT_NAME: &str = "imirror.socket";

/// These polls outlast a second mDNS query, because a node responds at most once per second.
const DISCOVERY_POLLS: usize = 6;
const DISCOVERY_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);

#[derive(Debug, Args)]
pub(super) struct InstallArgs {
    /// Join a site. Pass the token that `imirror site show` prints, or `-` to read it from standard input.
    #[arg(long, value_name = "TOKEN|-")]
    join: Option<String>,
    /// Contact this node of the site, even without multicast discovery, and copy the site's settings from it.
    #[arg(long, value_name = "HOST:PORT", value_parser = site_settings::resolve_node, requires = "join")]
    node: Option<SocketAddr>,
    /// Share updates between desktops: serve only this machine, and set up its package managers.
    #[arg(long)]
    workstation: bool,
    /// Leave the current site or change the node's role without asking.
    #[arg(long, short)]
    yes: bool,
    /// Only convert the settings of apt-cacher-ng, and write them to /etc/imirror/conf.d/apt-cacher-ng.toml.
    #[arg(long, conflicts_with_all = ["join", "take_over", "root", "workstation"])]
    convert_apt_cacher_ng: bool,
    /// Only set up this machine's package managers if the node is a workstation, or else undo that setup.
    #[arg(long, hide = true, conflicts_with_all = ["join", "take_over", "root", "workstation"])]
    apply_role: bool,
    /// Take over the cache and site of the node that this user started with `imirror run`.
    #[arg(long, value_name = "USER")]
    take_over: Option<String>,
    /// Only write the files under this directory, for a package or a disk image. The service is not started.
    #[arg(long, value_name = "DIR", conflicts_with = "take_over")]
    root: Option<PathBuf>,
    /// With --root, write the files of the imirror-client package instead.
    #[arg(long, requires = "root", conflicts_with = "workstation", hide = true)]
    client: bool,
    /// Also install the binaries named imirror-MACHINE in this directory, for clients with other architectures.
    #[arg(long, value_name = "DIR", conflicts_with = "root")]
    other_binaries: Option<PathBuf>,
    /// The URL that the install script was downloaded from.
    #[arg(long, value_name = "URL", hide = true)]
    from: Option<String>,
}

impl InstallArgs {
    /// Returns whether the command installs a node, which then gets the settings on the command line.
    pub(super) fn installs_node(&self) -> bool {
        !self.apply_role && !self.convert_apt_cacher_ng && !self.client
    }

    pub(super) fn applies_role(&self) -> bool {
        self.apply_role
    }

    /// Returns the IDs of this command's own options that have no effect in its mode.
    pub(super) fn unused_options(&self) -> &'static [&'static str] {
        if self.installs_node() && self.root.is_none() { &[] } else { &["yes", "other_binaries"] }
    }

    /// Returns the command with which the user has started the installation, without its options.
    fn command(&self) -> String {
        match &self.from {
            Some(from) => format!("curl -fsSL {} | sudo sh -s --", quote_for_shell(&format!("{from}/install"))),
            None => {
                format!("sudo {} install", quote_for_shell(std::env::args().next().as_deref().unwrap_or("imirror")))
            }
        }
    }

    /// Returns a message with the command that moves the cache and site membership of `user`'s node to the service.
    fn takeover_hint(&self, user: &str) -> String {
        format!(
            "To take over the cache and site of {user}'s node, run: {} --take-over {}",
            self.command(),
            quote_for_shell(user)
        )
    }
}

/// The state of the machine before an installation, which is restored if the installation fails.
struct StateBeforeInstall {
    was_installed: bool,
    token: Option<Token>,
    had_user: bool,
    /// The directories that the installation will create.
    missing_dirs: Vec<PathBuf>,
}

impl StateBeforeInstall {
    fn capture(loaded: LoadedConfig, custom_dirs: &[PathBuf]) -> Self {
        let dirs = SERVICE_DIRS.into_iter().map(PathBuf::from).chain(custom_dirs.iter().cloned());
        Self {
            was_installed: Path::new(SYSTEMD_UNIT_PATH).exists(),
            token: loaded.config.site.token,
            had_user: User::look_up(machine::SERVICE_USER).is_some(),
            missing_dirs: dirs.filter(|dir| dir.try_exists().is_ok_and(|exists| !exists)).collect(),
        }
    }

    fn restore(
        &self,
        replaced: ReplacedFiles,
        takeover: Option<Takeover>,
        load: impl Fn() -> anyhow::Result<LoadedConfig>,
    ) -> anyhow::Result<()> {
        if !self.was_installed {
            disable_service()?;
        }
        if let Some(takeover) = takeover {
            stop_service()?;
            takeover.roll_back()?;
        }
        replaced.roll_back()?;
        run_system_tool("systemctl", &["daemon-reload"])?;
        if let Some(token) = &self.token {
            site::save_token_if_changed(&load()?, token)?;
        }
        if self.was_installed {
            return restart_service();
        }
        remove_dirs(&self.missing_dirs)?;
        if self.had_user { Ok(()) } else { remove_service_user().map(drop) }
    }
}

/// Installs the running binary as a service, replacing any other version, and returns a summary for the user. A failed
/// installation is rolled back. The settings in `flags` are saved for the service.
pub(super) fn install(command: &Command, options: &InstallArgs, flags: CommandLineOverrides) -> anyhow::Result<String> {
    if options.apply_role {
        let loaded = imirror_base::config::load(&flags, &imirror_base::config::ProcessEnvironment::capture())?;
        return workstation::apply_role(&loaded.config).map(|()| String::new());
    }
    if options.convert_apt_cacher_ng {
        return convert_apt_cacher_ng();
    }
    let flags = CommandLineOverrides { file: None, socket: None, ..flags };
    no_proxy::reject_mistaken_entries(&flags)?;
    let summary = match &options.root {
        Some(root) => install_under_root(root, command, options, &flags)?,
        None => install_service(command, options, &flags)?,
    };
    if cfg!(debug_assertions) {
        let _ = writeln!(
            io::stderr(),
            "imirror: warning: this binary is not optimised, so it is slow and large. Run `cargo build --release`, and \
             repeat the installation with target/release/imirror"
        );
    }
    Ok(summary)
}

fn install_under_root(
    root: &Path,
    command: &Command,
    options: &InstallArgs,
    flags: &CommandLineOverrides,
) -> anyhow::Result<String> {
    if options.join.is_some() && !options.workstation {
        return Err(
            super::usage::UsageError("--join can be combined with --root only for a --workstation".into()).into()
        );
    }
    let saved = if options.installs_node() { settings::save_under_root(root, flags)? } else { String::new() };
    if options.workstation {
        return Ok(saved + &workstation::install_under_root(root, command, options.join.as_deref(), options.node)?);
    }
    let written =
        if options.client { files::stage_client_package(root) } else { files::stage_node_package(root, command) };
    written.with_context(|| format!("cannot write to {}", root.display()))?;
    Ok(saved)
}

fn install_service(command: &Command, options: &InstallArgs, flags: &CommandLineOverrides) -> anyhow::Result<String> {
    let load = || load_as_service(&CommandLineOverrides::default());
    machine::check_installable()?;
    let package_manager = PackageManager::owner_of_installed_binary();
    let planned = load_as_service(flags).map(|loaded| loaded.config);
    if planned.as_ref().is_ok_and(|planned| apt_cacher_ng::is_listening(planned.listen)) {
        let command = (package_manager.is_none() || options.workstation).then(|| options.command());
        bail!(apt_cacher_ng::switching_steps(Path::new(apt_cacher_ng::CONFIG_DIR), command.as_deref()));
    }
    let changes_node = options.take_over.is_some() || options.workstation || !flags.settings.is_empty();
    if let Some(package_manager) = package_manager
        && !changes_node
    {
        bail!(
            "imirror was installed from a package. Upgrade it with a newer package. To join a site, run `sudo imirror \
             join TOKEN` and `sudo systemctl restart imirror`. To remove imirror, run {}",
            package_manager.removal_command()
        );
    }
    let is_workstation = options.workstation || planned.as_ref().is_ok_and(Config::is_workstation);
    let token = options.join.as_deref().map(|text| site::read_token(text, is_workstation)).transpose()?;
    // The flags may correct a configuration that is invalid without them.
    let planned = planned?;
    let loaded = load().or_else(|_| load_as_service(flags))?;
    let custom_dirs = settings::dirs_to_prepare(flags, &planned)?;
    parent_proxy::check_given(flags, &planned, options.node)?;
    site::confirm_change_of_site_or_role(&loaded.config, token.as_ref(), options.workstation, options.yes)?;
    let (user_node, skipped_user) =
        choose_node_to_take_over(options, loaded.config.state_dir.join("node.key").exists())?;
    if !is_service_active() {
        takeover::stop_node_started_by_root(&loaded.config.socket)?;
    }
    if user_node.is_none() {
        ensure_listen_port_is_free(&planned, options)?;
    }
    let is_running = user_node.is_none() && is_service_up_to_date(&loaded.config, token.as_ref(), options.node);
    // Set the umask, so that the installed files get the same permissions as those from the packages.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    // The lock makes the unit that starts with the node leave the setup to this command, which shows its messages.
    let client_setup_lock = options.workstation.then(workstation::lock_client_setup).transpose()?;
    // A node with a new state directory stays in its site.
    let old_state_dir = loaded.config.state_dir.clone();
    let moved_token = if planned.state_dir != old_state_dir { loaded.config.site.token.clone() } else { None };
    let previous = StateBeforeInstall::capture(loaded, custom_dirs.as_deref().unwrap_or_default());
    let mut replaced = ReplacedFiles::default();
    let mut takeover = None;
    let mut report = settings::unsaved_variable_warnings();
    let interruption = InterruptionGuard::new().context("cannot handle signals")?;
    let mut install = || {
        if let Some(user_node) = &user_node {
            stop_service()?;
            takeover = Some(user_node.move_data_to_service()?);
        }
        if package_manager.is_none() {
            install_files(command, &mut replaced)?;
        }
        if options.workstation {
            workstation::install_role_file(&mut replaced)?;
        }
        // A file with a password needs the service's group.
        run_system_tool("systemd-sysusers", &["imirror.conf"])?;
        custom_dirs.as_ref().map_or(Ok(()), |dirs| settings::prepare_dirs(dirs, &mut replaced))?;
        report += &settings::save(flags, &mut replaced)?;
        if let Some(token) = &token {
            let write = |path: &Path, bytes: &[u8]| replaced.install(path.into(), bytes);
            report += &site_settings::copy_for_join(&load()?, token, options.node, write);
        }
        report += &parent_proxy::adopt_from_machine(flags, options.node, &mut replaced)?;
        if load()?.sources.is_set_by_administrator(PROXY_KEY) {
            report = report.replace(&(SettingsCopy::manual_setting_note(PROXY_KEY) + "\n"), "");
        }
        interruption.check()?;
        // Decide on a restart before installing the binaries for other architectures. The node reads those binaries
        // from disk on demand, so changing them needs no restart.
        let needs_restart = !is_running || !replaced.is_empty();
        if package_manager.is_none() {
            replaced
                .install_other_architecture_binaries(options.other_binaries.as_deref())
                .with_context(|| format!("cannot update {OTHER_ARCHITECTURES_DIR}"))?;
        }
        if needs_restart {
            set_up_and_start_service(load, token.as_ref().or(moved_token.as_ref()), options.node)?
        } else {
            run_system_tool("systemctl", &["enable", SERVICE_UNIT_NAME])?
        }
        anyhow::Ok(needs_restart)
    };
    let result = install();
    // A signal also stops the system tools, whose errors would then hide the cause.
    match interruption.check().and(result) {
        Ok(was_restarted) => {
            drop(interruption);
            let unchanged =
                (!was_restarted).then(|| "The node already runs this binary, so it was not restarted.\n".into());
            let takeover_report = takeover.map(Takeover::commit);
            let loaded = load()?;
            let notes = [
                unchanged,
                Some(report),
                Some(loaded.all_warnings().iter().map(|warning| format!("Warning: {warning}\n")).collect()),
                settings::cache_size_note(flags, &loaded.config),
                takeover_report,
                data_dirs::note_about_moved_state(&old_state_dir, &loaded.config.state_dir),
                skipped_user.map(|user| options.takeover_hint(&user) + "\n"),
            ];
            if client_setup_lock.is_some() {
                workstation::finish_installation(&loaded.config)?;
            }
            if previous.token.is_none() && token.is_none() && loaded.config.site.mdns {
                wait_for_other_nodes(&loaded.config);
            }
            Ok(installation_summary(&loaded, token.as_ref(), &notes.into_iter().flatten().collect::<String>()))
        }
        Err(error) => {
            previous
                .restore(replaced, takeover, load)
                .context("the installation failed, and its changes could not be reverted")?;
            Err(error.context("the installation failed, and all changes were reverted"))
        }
    }
}

fn convert_apt_cacher_ng() -> anyhow::Result<String> {
    use apt_cacher_ng::{CONFIG_DIR, DROP_IN_PATH, write_converted_settings};
    machine::require_root()?;
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    write_converted_settings(Path::new(CONFIG_DIR), Path::new(DROP_IN_PATH))
}

/// Returns whether installing would change nothing: the service already runs this binary with the settings in its
/// files, has joined the site (cluster) whose secret is `token`, and is connected to the node `peer`.
fn is_service_up_to_date(config: &Config, token: Option<&Token>, peer: Option<SocketAddr>) -> bool {
    let pid =
        command_output("systemctl", &["show", "--property=MainPID", "--value", SERVICE_UNIT_NAME]).unwrap_or_default();
    let is_as_requested = |status: Status| {
        let is_connected = |peer: SocketAddr| {
            status.site.nodes.iter().any(|node| node.state == "alive" && node.address == peer.to_string())
        };
        status.settings.awaiting_restart.is_empty()
            && token.is_none_or(|token| status.site.id == token.site_id().to_string())
            && peer.is_none_or(is_connected)
    };
    files::matches_running_binary(&Path::new("/proc").join(format!("{}/exe", pid.trim())))
        && request_node_api(&config.socket, "GET", Endpoint::Status.path()).is_ok_and(is_as_requested)
}

/// Decides whether the service takes over the cache and site membership of a node that a user started manually. The
/// first value is the node to take over, if any. The second value is the name of a user whose node was found but is not
/// taken over, because there is no terminal on which to ask for confirmation.
fn choose_node_to_take_over(
    options: &InstallArgs,
    has_node: bool,
) -> anyhow::Result<(Option<ManuallyStartedNode>, Option<String>)> {
    if let Some(user) = &options.take_over {
        return Ok((Some(ManuallyStartedNode::for_user(user)?), None));
    }
    if has_node {
        return Ok((None, None));
    }
    let Some(found) = ManuallyStartedNode::find() else { return Ok((None, None)) };
    Ok(match found.confirm_takeover() {
        Some(true) => (Some(found), None),
        Some(false) => (None, None),
        None => (None, Some(found.user().to_owned())),
    })
}

/// Installs all files, creates the drop-in directory and sets the SELinux labels.
fn install_files(command: &Command, replaced: &mut ReplacedFiles) -> anyhow::Result<()> {
    let has_ufw = Path::new("/etc/ufw").exists();
    let mut paths = Vec::new();
    for (path, bytes) in files::files_to_install(command).context("cannot read the imirror binary")? {
        if path.starts_with("/etc/ufw") && !has_ufw {
            continue;
        }
        paths.push(path.display().to_string());
        replaced.install(path, &bytes).with_context(|| format!("cannot write {}", paths[paths.len() - 1]))?;
    }
    fs::create_dir_all("/etc/imirror/conf.d").context("cannot create /etc/imirror/conf.d")?;
    // A failure of `restorecon` is ignored, because files usually inherit the correct SELinux label from their
    // directory.
    if Path::new("/sys/fs/selinux/enforce").exists() {
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        let _ = run_system_tool("restorecon", &paths);
    }
    Ok(())
}

/// Creates the directories, joins the site if there is a token, and starts the service. Returns
/// when the service is ready.
fn set_up_and_start_service(
    load: impl Fn() -> anyhow::Result<LoadedConfig>,
    token: Option<&Token>,
    node: Option<SocketAddr>,
) -> anyhow::Result<()> {
    run_system_tool("systemd-tmpfiles", &["--create", "imirror.conf"])?;
    // A failure of `systemd-sysctl` is ignored, because kernel settings can be read-only in a container, and the node
    // also works with the kernel's defaults.
    let _ = run_system_tool("/usr/lib/systemd/systemd-sysctl", &["10-imirror.conf"]);
    // If root has run a node manually, the state and cache directories contain files that belong to root.
    machine::chown_recursive(&SERVICE_DIRS[1..].iter().map(Path::new).collect::<Vec<_>>(), machine::SERVICE_USER)?;
    run_system_tool("systemctl", &["daemon-reload"])?;
    if let Some(token) = token {
        let loaded = load()?;
        site::save_token_if_changed(&loaded, token)?;
        node.map_or(Ok(()), |node| site::save_peer_address(&loaded.config.state_dir, node))?;
    }
    run_system_tool("systemctl", &["enable", SERVICE_UNIT_NAME])?;
    restart_service()
}

fn restart_service() -> anyhow::Result<()> {
    // systemd refuses a sixth start within ten seconds, which a few installations in a row would reach. This command
    // fails if the unit is not loaded yet.
    let _ = run_system_tool("systemctl", &["reset-failed", SERVICE_UNIT_NAME]);
    run_system_tool("systemctl", &["restart", SERVICE_UNIT_NAME]).map_err(|error| {
        let log = command_output(
            "journalctl",
            &["--unit", SERVICE_UNIT_NAME, "--lines", "5", "--output", "cat", "--no-pager"],
        );
        error.context(format!("the service failed to start:\n{}", log.unwrap_or_default().trim()))
    })
}

/// Fails if another program is using the node's port, because the service would then be unable to start.
fn ensure_listen_port_is_free(config: &Config, options: &InstallArgs) -> anyhow::Result<()> {
    let Some(problem) = doctor::check_listen_port(config, is_service_active()).describe_problem() else {
        return Ok(());
    };
    match control::unprivileged_node_owner() {
        Some(user) => bail!("{problem} A node is already running as user {user}. {}", options.takeover_hint(&user)),
        None => bail!(problem),
    }
}

/// Returns whether the service or its socket unit is active. `systemctl is-active` succeeds if either one is.
fn is_service_active() -> bool {
    command_output("systemctl", &["is-active", SERVICE_UNIT_NAME, SOCKET_UNIT_NAME]).is_some()
}

/// Gives a node that has founded a site the time to find other nodes, so that the summary can mention their site.
fn wait_for_other_nodes(config: &Config) {
    let has_found_node = |status: Status| status.has_peers() || !status.site.neighbours.is_empty();
    for _ in 0..DISCOVERY_POLLS {
        if control::running_node_status(config).is_none_or(has_found_node) {
            return;
        }
        std::thread::sleep(DISCOVERY_POLL_INTERVAL);
    }
}

/// Returns the summary that is printed after a successful installation, including the next steps.
fn installation_summary(loaded: &LoadedConfig, token: Option<&Token>, notes: &str) -> String {
    let saved_token = loaded.config.site.token.clone().map(|token| loaded.config.token_for_role(token));
    let (address, next_step) = if loaded.config.is_workstation() {
        let next_step = "Add a machine:    sudo imirror site show";
        (loaded.config.address_for_own_machine().to_string(), next_step.to_owned())
    } else {
        let address = control::local_node_address(loaded);
        let key = saved_token.as_ref().and_then(|token| imirror_cluster::site_keys::site_public_key(token).ok());
        let command = key.map_or("sudo imirror site show".into(), |key| setup::setup_command(&address, key));
        let mut next_step = format!("Set up a client:  {command}");
        let listen = loaded.config.listen.ip();
        let own = if listen.is_unspecified() { imirror_base::os::net::primary_own_address() } else { Some(listen) };
        if let Some(advice) = own.and_then(|own| loaded.config.clients.advice_for_own_subnet(own)) {
            next_step = format!("{advice}\n{next_step}");
        }
        (address, next_step)
    };
    let link = saved_token.map(|token| site::web_ui_link(&token, &address));
    let web_ui = link.unwrap_or_else(|| format!("http://{address}/-/"));
    let role = if loaded.config.is_workstation() { "workstation" } else { "service" };
    let site = token.map_or_else(String::new, |token| format!(" and part of site {}", token.site_id()));
    let findings = doctor::run_checks(&loaded.config);
    let problems: Vec<String> =
        findings.iter().filter_map(|finding| Some(finding.describe_for_new_node()? + "\n")).collect();
    format!(
        "imirror {} is installed and running as a {role}{site}.\n{notes}\
         {next_step}\n\
         Web UI:           {web_ui}\n\
         Uninstall:        sudo imirror uninstall\n{}",
        imirror_common::build::version_with_commit(),
        problems.concat(),
    )
}

/// Removes everything that [`install`] created. With `keep`, the configuration, the node's identity, the cache and the
/// service account remain for a later installation. With `is_confirmed`, the user is never asked.
pub(super) fn uninstall(command: &Command, keep: bool, is_confirmed: bool) -> anyhow::Result<String> {
    machine::require_root()?;
    if let Some(package_manager) = PackageManager::owner_of_installed_binary() {
        bail!("imirror was installed from a package. To remove it, run {}", package_manager.removal_command());
    }
    if !Path::new(INSTALLED_BINARY_PATH).exists() && !Path::new(SYSTEMD_UNIT_PATH).exists() {
        bail!("imirror is not installed on this machine");
    }
    let config = load_as_service(&CommandLineOverrides::default()).ok().map(|loaded| loaded.config);
    let socket = config.as_ref().map_or(Path::new(control::SERVICE_CONTROL_SOCKET), |config| &config.socket);
    let dirs = DataDir::all(config.as_ref());
    if !keep && !is_confirmed && io::stdin().is_terminal() {
        confirm_loss_of_site_token(socket, &dirs)?;
    }
    workstation::undo_client_setup()?;
    // Tell the peers that this node is leaving for good. If the node is not running, this request fails, and the peers
    // list the node as down until somebody runs `imirror nodes remove`.
    let _ = readers::remove_node(socket, None);
    disable_service()?;
    if !keep {
        // The data is removed first, so that the command can be repeated after a failure.
        let service_user = User::look_up(machine::SERVICE_USER).map(|user| user.id);
        for dir in &dirs {
            dir.remove(service_user).with_context(|| {
                format!("cannot remove the node's files in {}. To leave them, add --keep", dir.path.display())
            })?;
        }
    }
    let installed = files::files_to_install(command)?.into_iter().map(|(path, _)| path);
    let installed = installed.chain(binary_paths_by_architecture(Path::new(OTHER_ARCHITECTURES_DIR)).into_values());
    let installed = installed.chain((!keep).then(|| settings::DIRECTORIES_DROP_IN_PATH.into()));
    for path in installed.filter(|path| !keep || !path.starts_with(SERVICE_DIRS[0])) {
        files::remove_file_and_empty_parents(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    if is_systemd_running() {
        run_system_tool("systemctl", &["daemon-reload"])?;
    }
    if keep {
        return Ok(format!(
            "imirror was removed. Its data remains in {}. Delete these directories, or install imirror again to reuse them.\n",
            [vec![SERVICE_DIRS[0].to_owned()], data_dirs::list_existing(&dirs)].concat().join(", ")
        ));
    }
    let token_file = config.as_ref().and_then(|config| config.site.token_file.as_deref());
    config_dir::remove(Path::new(SERVICE_DIRS[0]), token_file)
        .with_context(|| format!("cannot remove the configuration in {}", SERVICE_DIRS[0]))?;
    let mut report = removal_summary(config.is_some(), &dirs);
    if let Some(path) = token_file.filter(|path| path.exists()) {
        report += &format!("The site's token remains in {}. Delete that file if it is not needed.\n", path.display());
    }
    if !remove_service_user()? {
        report += "The user `imirror` remains because this system has no userdel command.\n";
    }
    Ok(report)
}

fn removal_summary(was_config_valid: bool, dirs: &[DataDir]) -> String {
    let result = if was_config_valid {
        "imirror was removed, including its configuration, identity and cache.\n"
    } else {
        "imirror was removed. Its configuration was invalid, so its data was removed only from the default \
         directories. If you had set `state_dir`, `cache_dir` or `token_file`, delete the token and the cache there.\n"
    };
    let settings_dir = Path::new(SERVICE_DIRS[0]).exists().then(|| SERVICE_DIRS[0].to_owned());
    let remaining = settings_dir.into_iter().chain(data_dirs::list_existing(dirs));
    let notes =
        remaining.map(|dir| format!("{dir} remains, because it has other files or is a mount point or a link.\n"));
    result.to_owned() + &notes.collect::<String>()
}

/// Asks whether to delete the site's token, unless another node of the site is known to have the token too.
///
/// # Errors
/// Fails unless the user agrees.
fn confirm_loss_of_site_token(socket: &Path, dirs: &[DataDir]) -> anyhow::Result<()> {
    let timeout = Some(std::time::Duration::from_secs(10));
    let status = control::request_with_timeout(socket, "GET", Endpoint::Status.path(), timeout);
    // A workstation has only a token of its own kind.
    let is_shared = |site: &SiteStatus| {
        site.nodes
            .iter()
            .skip(1)
            .any(|node| node.state != "suspect" && (site.is_own_node_workstation() || !node.details.is_workstation))
    };
    let situation = match status.and_then(control::parse_node_response::<Status>) {
        Ok(status) if is_shared(&status.site) => return Ok(()),
        Ok(_) => "No other node with this token is running, so this node may have the only copy of the site's token.",
        Err(_) if !dirs.iter().any(|dir| dir.path.join("token").exists()) => return Ok(()),
        Err(_) => "The node is not running, and it may have the only copy of the site's token.",
    };
    write!(
        io::stderr(),
        "{situation}\nWithout the token, a new node starts a new site, and you must set up every client again.\n\
         To keep the token, run `sudo imirror uninstall --keep`, or save the output of `sudo imirror site show`.\n\
         Delete the token, the configuration and the cache? [y/N] "
    )?;
    let mut answer = String::new();
    io::stdin().lock().take(100).read_line(&mut answer)?;
    if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        bail!("cancelled. Nothing was removed.");
    }
    Ok(())
}

/// Stops and disables the service and its socket, if they are installed.
fn disable_service() -> anyhow::Result<()> {
    if Path::new(SYSTEMD_UNIT_PATH).exists() {
        // `install --workstation --root` can have installed the service in a system that is not booted.
        let mode = if is_systemd_running() { "--now" } else { "--root=/" };
        run_system_tool("systemctl", &["disable", mode, SOCKET_UNIT_NAME, SERVICE_UNIT_NAME])
    } else {
        Ok(())
    }
}

fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").exists()
}

fn stop_service() -> anyhow::Result<()> {
    if Path::new(SYSTEMD_UNIT_PATH).exists() {
        run_system_tool("systemctl", &["stop", SOCKET_UNIT_NAME, SERVICE_UNIT_NAME])
    } else {
        Ok(())
    }
}

fn remove_dirs(dirs: &[impl AsRef<Path>]) -> anyhow::Result<()> {
    dirs.iter().map(AsRef::as_ref).try_for_each(|dir| match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).context(format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    })
}

/// Removes the service account and its group, and returns whether the account is gone. On a minimal system without
/// `userdel`, the account remains, and the next installation reuses it.
fn remove_service_user() -> anyhow::Result<bool> {
    let user_exists = User::look_up(machine::SERVICE_USER).is_some();
    if user_exists && machine::is_tool_installed("userdel") {
        run_system_tool("userdel", &[machine::SERVICE_USER])?;
        return Ok(true);
    }
    Ok(!user_exists)
}
