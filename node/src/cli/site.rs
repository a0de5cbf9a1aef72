//! Implements `imirror site` and `imirror join`, which create, display and save the site token. A site is a cluster of
//! nodes that share this secret token.

use std::io::{self, IsTerminal, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, bail};
use imirror_base::config::{Config, ConfigError, LoadedConfig};
use imirror_base::os::clock::Clock;
use imirror_cluster::discovery::addresses_to_advertise;
use imirror_cluster::web_ui_keys::WebUiSecret;
use imirror_cluster::{identity, site_keys};
use imirror_common::hashing::sha256_hex;
use imirror_protocol::token::Token;
use imirror_telemetry::status::Status;
use imirror_telemetry::text::quote_for_shell;
use imirror_web::binary::{self, BinaryInfo};
use imirror_web::endpoint::Endpoint;
use imirror_web::setup;
use serde::Serialize;

use super::control::{self, request_node_api};
use super::service::{
    SERVICE_STATE_DIR, SYSTEMD_UNIT_PATH, node_restart_hint, node_start_command, write_file_atomically,
};
use super::usage::UsageError;
use super::{prompt, site_settings};

/// The maximum number of bytes to read from standard input for a site token. A valid token is much shorter.
const TOKEN_INPUT_BYTES_MAX: u64 = 4096;

/// The output of `imirror site show` and `imirror site new`.
#[derive(Debug, Serialize)]
pub(super) struct SiteInfo {
    /// The public ID of the site.
    id: String,
    /// The public key that the site's nodes prove to clients. Clients pin this key during setup.
    key: String,
    /// The secret token that grants membership of the site. A workstation has only the workstation token.
    token: String,
    /// The command that makes another machine join the site.
    join: String,
    /// The secret token that admits only workstations.
    workstation_token: String,
    /// The command that makes another machine a workstation of the site.
    workstation_join: String,
    /// The link that opens the whole web UI. It is available only while the local node is running.
    web_ui: Option<String>,
    /// The commands that install a node or set up a client on another machine. They contain the local node's address,
    /// so they are available only while that node is running.
    #[serde(flatten)]
    lines: InstallAndSetupCommands,
    #[serde(skip)]
    is_workstation: bool,
    /// Whether a new server cannot copy this node's proxy.
    #[serde(skip)]
    is_proxy_withheld: bool,
}

#[derive(Debug, Default, Serialize)]
struct InstallAndSetupCommands {
    /// The command that installs a node on a machine without imirror.
    install: Option<String>,
    /// The client setup command.
    client: Option<String>,
    /// The client setup command for machines whose download program cannot pin a key. It contains the script's checksum.
    client_checked: Option<String>,
}

impl SiteInfo {
    fn from_token(token: &Token) -> anyhow::Result<Self> {
        let token_text = token.to_text();
        let workstation_token = token.for_workstation().to_text();
        let workstation_join = format!("imirror install --workstation --join {workstation_token}");
        let is_workstation = token.is_for_workstation();
        // A workstation serves neither the setup script nor its binary to other machines.
        let join = if is_workstation { workstation_join.clone() } else { format!("imirror join {token_text}") };
        let key = site_keys::site_public_key(token)?.to_string();
        Ok(Self {
            id: token.site_id().to_string(),
            key,
            join,
            workstation_token,
            workstation_join,
            web_ui: None,
            token: token_text,
            lines: InstallAndSetupCommands::default(),
            is_workstation,
            is_proxy_withheld: false,
        })
    }

    /// Makes the join commands name `node`, which a new node then finds on a network without multicast.
    fn add_node_option(&mut self, node: &str) {
        let option = format!(" --node {}", quote_for_shell(node));
        self.join += &option;
        self.workstation_join += &option;
    }
}

pub(super) fn format_site_info(info: &SiteInfo) -> String {
    let SiteInfo { id, key, token, join, workstation_join, web_ui, lines, is_workstation, is_proxy_withheld, .. } =
        info;
    let mut text = format!("site    {id}\nkey     {key}\ntoken   {token}\n\n");
    text.extend(web_ui.as_ref().map(|link| format!("This link opens the whole web UI for a day: {link}\n\n")));
    text += "Anyone who has the token can join the site, so treat it like a password.\n";
    if *is_workstation {
        return format!(
            "{text}To add a machine, copy the imirror binary to it, and run this in the binary's directory:\n\n\
             sudo ./{join}\n\nIf the machine has the imirror package, leave out `./`.\n"
        );
    }
    if let Some(install) = &lines.install {
        text +=
            &format!("\nTo add another machine as a node, or to upgrade it later, run this on it:\n\n{install}\n\n");
        if *is_proxy_withheld {
            text += "This node's proxy is not copied, so append `--proxy URL` to that command.\n";
        }
        text += "For a machine without an uplink, append `--set upstream.uplink=false`.\n";
    }
    text += &format!("\nIf imirror is already installed on the new machine, run this on it:\n\nsudo {join}\n");
    text += &format!(
        "\nTo add a workstation that has imirror, run this on it. Its token cannot admit a server:\n\nsudo {workstation_join}\n"
    );
    for (label, command) in [
        ("To set up a client, run this on it", &lines.client),
        (
            "On a client without curl or in FIPS mode, run this instead. It changes with each upgrade of this node",
            &lines.client_checked,
        ),
    ] {
        text.extend(command.as_ref().map(|command| format!("\n{label}:\n\n{command}\n")));
    }
    text
}

/// Creates a new site by generating and saving a token.
pub(super) fn create_site(loaded: &LoadedConfig, force: bool) -> anyhow::Result<SiteInfo> {
    let token = loaded.config.token_for_role(identity::generate_site_token()?);
    save_token(loaded, &token, force)?;
    if loaded.config.site.token.is_some() {
        let _ = writeln!(
            io::stderr(),
            "imirror: the site key changes with the token. After restarting the nodes, run the setup command again in \
             your disk images, and update the key in your installation recipes. Otherwise, new machines will bypass \
             the cache once the current servers have been replaced."
        );
    }
    if control::request_without_timeout(&loaded.config.socket, "GET", Endpoint::Status.path()).is_ok() {
        let _ = writeln!(io::stderr(), "imirror: restart the node to join this site: {}", node_restart_hint(loaded));
    }
    SiteInfo::from_token(&token)
}

/// Returns the token of this machine's site, with the commands for joining it.
pub(super) fn show_site(loaded: LoadedConfig) -> anyhow::Result<SiteInfo> {
    let is_workstation = loaded.config.is_workstation();
    let web_ui_address =
        request_node_api::<Status>(&loaded.config.socket, "GET", Endpoint::Status.path()).ok().map(|status| {
            if is_workstation { loaded.config.address_for_own_machine().to_string() } else { status.node.address }
        });
    let token = loaded.config.site.token.clone().map(|token| loaded.config.token_for_role(token));
    match (loaded.token_problem, token) {
        (Some(problem), _) => Err(ConfigError(vec![problem]).into()),
        (None, Some(token)) => {
            let mut info = SiteInfo::from_token(&token)?;
            info.web_ui = web_ui_address.map(|address| web_ui_link(&token, &address));
            if is_workstation {
                let address =
                    addresses_to_advertise(loaded.config.listen).into_iter().find(|it| !it.ip().is_loopback());
                if let Some(address) = address {
                    info.add_node_option(&address.to_string());
                }
            } else if let Some((node, lines)) = install_and_setup_commands(&loaded.config.socket, &token) {
                info.add_node_option(&node);
                info.lines = lines;
                info.is_proxy_withheld = loaded.site_settings.is_withheld("upstream.proxy");
            }
            Ok(info)
        }
        (None, None) => {
            bail!(
                "this machine does not belong to a site yet. Start the node, or run `imirror site new` or `imirror join TOKEN`."
            )
        }
    }
}

/// Returns a new link that opens the whole web UI of the node at `address`.
pub(super) fn web_ui_link(token: &Token, address: &str) -> String {
    WebUiSecret::from_token(token).link(address, Clock::system().now())
}

/// Deletes the keys that were derived from earlier site tokens. After a token change, the node keeps signing its node
/// list with these keys for clients that do not have the new key yet. Returns a message for the user.
pub(super) fn delete_former_signing_keys(loaded: &LoadedConfig) -> anyhow::Result<String> {
    let state_dir = &loaded.config.state_dir;
    let token = loaded
        .config
        .site
        .token
        .as_ref()
        .context("this machine has no site token, or this user cannot read the token")?;
    let dropped = site_keys::delete_former_keys_from_disk(state_dir, token)
        .with_context(|| format!("cannot save the site key in {}", state_dir.display()))?;
    Ok(match dropped {
        0 => "This node has no signing keys from earlier site tokens, so nothing was deleted.\n".to_owned(),
        _ => {
            format!(
                "The signing keys from earlier site tokens were deleted. If the node is running, restart it: {}\n",
                node_restart_hint(loaded)
            )
        }
    })
}

/// Returns the running node's address and the shell commands that set up another machine as its peer or its client.
/// Returns `None` if no node is running or it has only a loopback address.
fn install_and_setup_commands(socket: &Path, token: &Token) -> Option<(String, InstallAndSetupCommands)> {
    let status: Status = request_node_api(socket, "GET", Endpoint::Status.path()).ok()?;
    let address = status.node.address;
    if address.starts_with("localhost:") || address.parse().is_ok_and(|node: SocketAddr| node.ip().is_loopback()) {
        return None;
    }
    // If the node cannot describe its own binary, there is no installation command.
    let binary_info: Option<BinaryInfo> = request_node_api(socket, "GET", Endpoint::BinaryInfo.path()).ok();
    let key = status.node.site_key?;
    let lines = InstallAndSetupCommands {
        install: binary_info.as_ref().map(|binary_info| node_install_command(&token.to_text(), &address, binary_info)),
        client: Some(setup::setup_command(&address, key)),
        client_checked: Some(setup::command_with_checksum_check(&address, binary_info.as_ref(), key)),
    };
    Some((address, lines))
}

/// Builds the shell command that downloads the installation script, verifies its checksum and runs it. The script
/// contains the digest of the imirror binary, so the binary is verified too. The site token is passed on standard
/// input, because other users can see a process's arguments. Options for `imirror install` can be appended.
pub(super) fn node_install_command(token: &str, node: &str, binary_info: &BinaryInfo) -> String {
    let sha256 = sha256_hex(binary::install_script(binary_info, node));
    let steps = [
        // The brackets of an IPv6 address must not match file names.
        "set -f",
        r#"no() { echo "imirror: $*" >&2; exit 1; }"#,
        &format!("u={}", binary::install_script_url(node)),
        // The script contains the `Host` of its request, from which wget2 omits the port.
        &format!(
            r#"s=$(if command -v curl >/dev/null; then curl -fsS --noproxy "*" $u; else no_proxy="*" wget --proxy=off --header "Host: {node}" -qO- $u; fi) || no "cannot fetch $u. For error 403, add this machine to clients.allow on that node""#
        ),
        &format!(
            r#"[ "$(printf "%s\n" "$s" | sha256sum)" = "{sha256}  -" ] || no "$u does not match the checksum in this command. Get a new command from imirror site show""#
        ),
        &format!(r#"sh -c "$s" sh --join - --node {node} "$@""#),
    ];
    format!("echo {token} | sh -c '{}' sh", steps.join("; "))
}

/// Parses a token from the command line, or from standard input if the argument is `-`. Returns the token that
/// a node of this role may store.
pub(super) fn read_token(text: &str, is_workstation: bool) -> anyhow::Result<Token> {
    let text = match text {
        "-" => {
            let mut text = String::new();
            io::stdin()
                .take(TOKEN_INPUT_BYTES_MAX)
                .read_to_string(&mut text)
                .context("cannot read the token from standard input")?;
            text
        }
        text => text.to_owned(),
    };
    let parsed = Token::parse(&text);
    let token = parsed.map_err(|error| {
        UsageError(format!("{error}. To get the token, run `imirror site show` on a node of the site."))
    })?;
    if token.is_for_workstation() && !is_workstation {
        let message = "this is a workstation token, but the node is a server. Run `imirror install --workstation --join \
                       TOKEN`, set `role = \"workstation\"` first, or use the token that `imirror site show` prints on \
                       a server.";
        return Err(UsageError(message.into()).into());
    }
    Ok(if is_workstation { token.for_workstation() } else { token })
}

/// Saves a site token from another machine. The token is the shared secret that makes this node a member of that
/// machine's cluster. Returns false if this machine already had the same token.
pub(super) fn save_token_if_changed(loaded: &LoadedConfig, token: &Token) -> anyhow::Result<bool> {
    let is_new = loaded.config.site.token.as_ref() != Some(token);
    if is_new {
        save_token(loaded, token, true)?;
    }
    Ok(is_new)
}

/// Saves a peer's address, so that the node contacts that peer first when it next starts.
pub(super) fn save_peer_address(state_dir: &Path, node: SocketAddr) -> anyhow::Result<()> {
    let file = state_dir.join("peers");
    let saved_peers = std::fs::read_to_string(&file).unwrap_or_default();
    identity::write_private_file(&file, format!("{node}\n{saved_peers}").as_bytes())
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Announces that an existing node will leave its site for that of `token`, or will become a workstation. In a
/// terminal, also asks for confirmation unless `is_confirmed`. An unattended installation continues.
///
/// # Errors
/// Fails if the user declines.
pub(super) fn confirm_change_of_site_or_role(
    config: &Config,
    token: Option<&Token>,
    becomes_workstation: bool,
    is_confirmed: bool,
) -> anyhow::Result<()> {
    // A package starts the node in a site of its own, which is no loss until that site has peers or clients.
    let is_unused = || {
        let status = request_node_api(&config.socket, "GET", Endpoint::Status.path());
        status.is_ok_and(|status: Status| !status.has_peers() && status.site.history.total.requests == 0)
    };
    let mut changes = String::new();
    let sites = config.site.token.as_ref().zip(token).map(|(old, new)| (old.site_id(), new.site_id()));
    if let Some((old, new)) = sites.filter(|(old, new)| old != new && !is_unused()) {
        changes = format!("This node will leave site {old} and join site {new}.\n");
    }
    if becomes_workstation && !config.is_workstation() {
        changes += "This server will become a workstation, and stop serving clients on the LAN.\n";
    }
    if changes.is_empty() || !config.state_dir.join("node.key").exists() {
        return Ok(());
    }
    write!(io::stderr(), "{changes}")?;
    if !is_confirmed && io::stderr().is_terminal() && prompt::confirm("Continue?", false) == Some(false) {
        bail!("cancelled. Nothing was changed.");
    }
    Ok(())
}

/// Joins the site of the given token, and returns a message that describes the next step.
pub(super) fn join_site(
    loaded: &LoadedConfig,
    text: &str,
    node: Option<SocketAddr>,
    is_confirmed: bool,
) -> anyhow::Result<String> {
    let token = read_token(text, loaded.config.is_workstation())?;
    confirm_change_of_site_or_role(&loaded.config, Some(&token), false, is_confirmed)?;
    let settings = site_settings::copy_for_join(loaded, &token, node, write_file_atomically);
    let is_new = save_token_if_changed(loaded, &token)?;
    if loaded.config.is_workstation() {
        site_keys::discard_server_secrets(&loaded.config.state_dir)?;
    }
    node.map_or(Ok(()), |node| save_peer_address(&loaded.config.state_dir, node))?;
    let running: Option<Status> = request_node_api(&loaded.config.socket, "GET", Endpoint::Status.path()).ok();
    let id = token.site_id().to_string();
    let next_step = match running {
        Some(running) if running.site.id != id => {
            format!("This machine will join site {id} when the node restarts: {}\n", node_restart_hint(loaded))
        }
        None if is_new => {
            format!("This machine is part of site {id}. Start the node: {}\n", node_start_command(loaded))
        }
        Some(running) if !running.settings.awaiting_restart.is_empty() => {
            format!("This machine is part of site {id}. Restart the node: {}\n", node_restart_hint(loaded))
        }
        _ => format!("This machine is already part of site {id}.\n"),
    };
    Ok(settings + &next_step)
}

/// Checks that the command is being run by the user who owns this machine's node.
///
/// The check catches two mistakes: running the command without sudo on a machine with the system service, and running
/// it as root on a machine where only a user's node is running. The check is skipped if the caller has set `state_dir`
/// or has a node. A node that the caller once tried out does not count while the service is running in its place.
///
/// # Errors
/// Fails with a message that explains which user should run the command.
pub(super) fn check_caller_owns_node(loaded: &LoadedConfig) -> anyhow::Result<()> {
    let has_default_state_dir =
        loaded.settings.iter().any(|setting| setting.key == "state_dir" && setting.origin == "default");
    let is_replaced_by_service =
        Path::new(control::SERVICE_CONTROL_SOCKET).exists() && UnixStream::connect(&loaded.config.socket).is_err();
    let has_own_node = loaded.config.state_dir.join("node.key").exists() && !is_replaced_by_service;
    if !has_default_state_dir || has_own_node {
        return Ok(());
    }
    let has_service = Path::new(SYSTEMD_UNIT_PATH).exists();
    if loaded.config.state_dir != Path::new(SERVICE_STATE_DIR) {
        if has_service {
            bail!(
                "imirror is installed as a system service, and only root can access its site and files. Run this \
                 command with sudo. To use a node of your own, pass its directory with --state-dir."
            );
        }
    } else if !has_service && let Some(user) = control::node_owner_if_caller_is_root() {
        bail!(
            "the node is running as user {user}. Run this command as {user}, without sudo. To turn that node into \
             a service, run `imirror install`."
        );
    }
    Ok(())
}

fn save_token(loaded: &LoadedConfig, token: &Token, replace: bool) -> anyhow::Result<()> {
    let configured = |key: &str| loaded.settings.iter().find(|setting| setting.key == key && setting.value.is_some());
    if let Some(setting) = configured("site.token").or_else(|| configured("site.token_file")) {
        bail!("the site token is set by `{}` ({}). Change or remove that setting first.", setting.key, setting.origin);
    }
    identity::save_site_token(&loaded.config.state_dir, token, replace)
}
