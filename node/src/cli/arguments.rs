//! Defines the subcommands and flags. The help, the manual pages and the shell completions are all generated from these
//! definitions.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use imirror_base::config::CommandLineOverrides;
use imirror_common::privacy::redact_login;
use imirror_content::family::PackageManagerInfo;
use imirror_telemetry::status::ClientQuery;

use super::output::OutputFormat;
use super::usage::UsageError;
use super::{client_config, help, install, login, offline, prefetch, readers, site_settings, squid};

const HELP_FOOTER: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  no node is running
  4  problems were found (doctor, verify, purge, drain, prefetch, offline, clients, client-config --undo)

Files:
  /etc/imirror, ~/.config/imirror            configuration: imirror.toml, then conf.d/*.toml
  /var/lib/imirror, ~/.local/state/imirror   node identity, site token and access log
  /var/cache/imirror, ~/.cache/imirror       cache
Each configuration key also has an environment variable, such as IMIRROR_CACHE_SIZE.";

/// Cache Linux packages, container images and Python packages for a LAN.
#[derive(Debug, Parser)]
#[command(name = "imirror", version, after_help = HELP_FOOTER, arg_required_else_help = true)]
#[command(help_template = help::help_template::<Command>())]
pub(super) struct Arguments {
    /// Set the log level: error, warn, info, debug, trace, or a filter such as `imirror::fetch=debug`.
    #[arg(long, global = true, env = "IMIRROR_LOG", hide_env_values = true, value_name = "FILTER")]
    pub(super) log: Option<String>,
    #[command(flatten)]
    pub(super) settings: ConfigFlags,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Flags that override the configuration files and the environment variables.
#[derive(Debug, Args)]
#[command(next_help_heading = "Configuration")]
pub(super) struct ConfigFlags {
    /// Read this configuration file instead of the default files.
    #[arg(long, global = true, env = "IMIRROR_CONFIG", hide_env_values = true, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Use the control socket at this path.
    #[arg(long, global = true, value_name = "PATH")]
    pub(super) socket: Option<PathBuf>,
    /// Listen for clients on this address and port.
    #[arg(long, global = true, value_name = "ADDRESS:PORT")]
    pub(super) listen: Option<String>,
    /// Store the cache in this directory.
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) cache_dir: Option<String>,
    /// Store the node identity, site token and access log in this directory.
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) state_dir: Option<String>,
    /// Limit the cache to a size (`50GiB`) or a share of the file system (`80%`).
    #[arg(long, global = true, value_name = "SIZE")]
    pub(super) cache_size: Option<String>,
    /// Send all upstream requests through this proxy.
    #[arg(long, global = true, value_name = "URL")]
    pub(super) proxy: Option<String>,
    /// Set any configuration key, for example `--set clients.connect_ports=443,8443`.
    #[arg(long = "set", global = true, value_name = "KEY=VALUE")]
    pub(super) set: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run a node in the foreground.
    ///
    /// The node needs no configuration. It prints its address, the client setup command and the URL of its web UI, and
    /// runs until you press Ctrl-C. To run it as a service, use `imirror install`.
    #[command(after_help = "Example:\n  imirror run --cache-size 20GiB")]
    Run,
    /// Try a site of three nodes on this machine.
    ///
    /// Starts three nodes and a slow mirror on loopback, and compares an upgrade of six clients with and without the
    /// nodes. It needs no root access, network or configuration, and leaves nothing behind. In a terminal, the nodes
    /// keep running until you press Ctrl-C, so that you can open their web UI.
    #[command(after_help = "Example:\n  imirror demo")]
    Demo {
        /// Run one of the demo's nodes, which stops when the demo is killed.
        #[arg(long, hide = true)]
        node: bool,
    },
    /// Show cache usage, hit rates and current problems.
    ///
    /// Problems are listed first, followed by the size of the cache, the traffic saved, downloads in progress and
    /// recent errors. For a live view, use `imirror top`.
    #[command(after_help = "Examples:\n  imirror status\n  imirror status --json")]
    Status(OutputFormat),
    /// List the nodes of the site.
    ///
    /// The list shows the address, state, version, zone, weight, cache size and load of each node, and the link speeds
    /// of each zone. A node that is down stays listed until it is uninstalled or removed.
    #[command(after_help = "Examples:\n  imirror nodes\n  sudo imirror nodes remove lab3")]
    Nodes {
        #[command(subcommand)]
        command: Option<readers::NodesCommand>,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// List the files that the site has cached.
    ///
    /// Shows the size of each package, image layer or metadata file, how many nodes have it, how often they have served
    /// it from their caches, and when it was last used.
    #[command(after_help = "Examples:\n  sudo imirror list vlc\n  sudo imirror list --sort size --limit 20")]
    List(readers::ListArgs),
    /// List the clients that were served or refused.
    ///
    /// The list shows the host name, system and version of each client, whether it updates its node list automatically
    /// or has a fixed list of nodes, when it was last seen and how much it downloaded. If a search finds exactly one
    /// client, its recent requests, slow downloads and errors follow. If clients were refused, the output includes the
    /// configuration lines that would allow them.
    ///
    /// The clients that were slow or that bypass the cache follow the list, each with the cause.
    #[command(
        after_help = "Examples:\n  sudo imirror clients\n  sudo imirror clients pc17\n  sudo imirror clients --system ubuntu --silent",
        disable_help_subcommand = true
    )]
    Clients {
        #[command(subcommand)]
        command: Option<readers::ClientsCommand>,
        #[command(flatten)]
        query: ClientQuery,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Explain how a package, file or URL was served.
    ///
    /// Shows which nodes have the file, where it was downloaded from, who requested it, and why it was not cached or a
    /// stale copy was served. Exits with 1 if nothing matches.
    #[command(after_help = "Example:\n  sudo imirror why vlc")]
    Why {
        /// A package (`vlc`), a Python project (`numpy`), an image (`alpine:3.20`), a file name or a URL. Letter case
        /// is ignored. If no name matches exactly, names that contain this text are shown.
        name: String,
        /// Also show the node's debug events for each file.
        #[arg(long)]
        verbose: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Monitor the whole site live in the terminal.
    ///
    /// Shows traffic, nodes, downloads, popular packages, repositories, errors and clients. Press `?` for a list of
    /// keys and `q` to quit.
    #[command(after_help = "Example:\n  imirror top")]
    Top,
    /// Create a site or show its token.
    ///
    /// A site is a cluster of nodes that share a token and serve each other's cached files. To add a machine, run
    /// `imirror site show` on an existing node and follow the instructions.
    #[command(after_help = "Example:\n  imirror site show")]
    Site {
        #[command(subcommand)]
        command: SiteCommand,
    },
    /// Add this machine to an existing site.
    ///
    /// Saves the site's token on this machine. To get the token, run `imirror site show` on a node of that site. A node
    /// that is already running joins the site when it restarts.
    #[command(after_help = "Example:\n  imirror join - --node 192.0.2.1:3142")]
    Join {
        /// The token that `imirror site show` prints, or `-` to read it from standard input.
        #[arg(value_name = "TOKEN|-")]
        token: String,
        /// Contact this node of the site, even without multicast discovery, and copy the site's settings from it.
        #[arg(long, value_name = "HOST:PORT", value_parser = site_settings::resolve_node)]
        node: Option<SocketAddr>,
        /// Leave the current site without asking.
        #[arg(long, short)]
        yes: bool,
    },
    /// Cache repositories that need a login (experimental).
    ///
    /// Gives this server a login for RHEL, Ubuntu Pro, SLES or a similar vendor, with which it downloads packages for
    /// the networks that you name. Every machine there still needs its own subscription.
    #[command(after_help = "Example:\n  sudo imirror login list")]
    Login {
        #[command(subcommand)]
        command: login::LoginCommand,
    },
    /// Install or upgrade imirror as a systemd service.
    ///
    /// Installs this binary with the same files as the deb and RPM packages, and starts the service. An upgrade keeps
    /// the configuration, identity and cache. If the installation fails, its changes are reverted. Requires root.
    ///
    /// Options such as --proxy and --set are saved in /etc/imirror/conf.d/install.toml. Repeat the command to change a
    /// setting, even if imirror was installed from a package. If the machine reaches its repositories only through its
    /// own proxy, the service gets that proxy.
    #[command(
        after_help = "Examples:\n  sudo imirror install\n  sudo imirror install --proxy http://proxy.example.org:3128 --cache-size 200GiB\n  sudo imirror install --join -\n  sudo imirror install --workstation"
    )]
    Install(install::InstallArgs),
    /// Remove the service and its data.
    ///
    /// Reverts `imirror install`, and deletes the node's configuration, identity and cache unless you add --keep. In
    /// a terminal, asks before it deletes the token of a site's last node. If imirror was installed from a package, use
    /// the package manager instead. Requires root.
    #[command(after_help = "Example:\n  sudo imirror uninstall --keep")]
    Uninstall {
        /// Keep the configuration, identity and cache.
        #[arg(long)]
        keep: bool,
        /// Delete the site's token without asking.
        #[arg(long, short, conflicts_with = "keep")]
        yes: bool,
    },
    /// Show the cache state of a URL.
    ///
    /// Shows how the URL is classified, which nodes have cached it, whether it matches the repository's checksum, and
    /// how the next request for it would be handled.
    #[command(after_help = "Example:\n  sudo imirror lookup http://example.org/debian/dists/stable/InRelease")]
    Lookup {
        /// The upstream URL, or the URL that clients request from a node.
        url: String,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Remove a URL from the cache on all nodes.
    ///
    /// The file is downloaded again when a client next requests it. Exits with 4 if a node is down or does not confirm
    /// the purge. Such a node receives the most recent purges when it reconnects.
    #[command(after_help = "Example:\n  imirror purge --repo http://example.org/fedora/")]
    Purge {
        /// The URL to purge, or a URL prefix with --repo.
        url: String,
        /// Purge every URL that starts with this prefix.
        #[arg(long)]
        repo: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Check the cache and remove damaged files.
    ///
    /// Reads every cached file on this node and compares it with its digest. The check continues in the node if you
    /// interrupt this command. Exits with 4 if damaged files were found.
    #[command(after_help = "Example:\n  imirror verify")]
    Verify(OutputFormat),
    /// Copy files to other nodes before stopping this one.
    ///
    /// Copies the files that only this node has cached to other nodes, so that the site does not lose them. The drain
    /// continues in the node if you interrupt this command. Exits with 4 if some files could not be copied, and with 1
    /// if the cache index cannot be read.
    #[command(after_help = "Examples:\n  imirror drain\n  imirror drain --cancel")]
    Drain {
        /// Cancel a drain that is in progress.
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Download packages before clients request them.
    ///
    /// `prefetch run PACKAGE` prepares the whole site for an outage, and needs no setting. If `[prefetch] enabled` is
    /// true, the prefetcher also downloads new versions of the packages that clients use, their dependencies, and the
    /// packages listed in `[prefetch] prepopulate`.
    #[command(after_help = "Example:\n  sudo imirror prefetch run vlc gimp")]
    Prefetch {
        #[command(subcommand)]
        command: prefetch::PrefetchCommand,
    },
    /// Declare the site offline while its uplink is down.
    ///
    /// The servers then contact no mirror, and clients get the cached copies at once, with a warning. The state ends by
    /// itself, after a day by default. Exits with 4 if a server does not confirm the change.
    #[command(after_help = "Examples:\n  sudo imirror offline --for 8h\n  sudo imirror offline --end")]
    Offline(offline::OfflineArgs),
    /// Show or check the configuration.
    ///
    /// Without a subcommand, prints the effective value of every key and the file, variable or flag that set it.
    /// Secrets are hidden.
    #[command(after_help = "Examples:\n  imirror config\n  imirror config check")]
    Config {
        #[command(subcommand)]
        command: Option<ConfigCommand>,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Configure a package manager to use the cache.
    ///
    /// Prints the settings for the package manager. With --apply, configures this machine so that it tries the nodes
    /// first and falls back to upstream. Use --undo to revert the changes.
    #[command(
        after_help = "Examples:\n  imirror client-config apt\n  sudo imirror client-config dnf --apply --node lab1.example.org:3142"
    )]
    ClientConfig {
        /// The package manager to configure.
        #[arg(value_parser = client_config::package_manager_parser())]
        family: &'static PackageManagerInfo,
        #[command(flatten)]
        options: client_config::ClientConfigArgs,
    },
    /// Run the local proxy and the client's helper commands.
    ///
    /// The setup script, the package manager hooks and the systemd units on a client run most of these subcommands.
    /// `imirror client --help` lists only those that you run yourself.
    #[command(after_help = "Example:\n  imirror client help", disable_help_flag = true)]
    Client {
        /// The client subcommand and its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Find a node for apt's proxy auto-detection.
    ///
    /// Prints the URL of a node on this machine or on the local network, or DIRECT if there is none. It is intended for
    /// apt's Acquire::http::Proxy-Auto-Detect option.
    #[command(after_help = "Example:\n  imirror apt-proxy-detect --node lab1.example.org:3142")]
    AptProxyDetect {
        /// The URI that apt passes to the command. It is ignored.
        uri: Option<String>,
        /// Try this node first. Repeat the option to try several nodes in order.
        #[arg(long, value_name = "HOST:PORT")]
        node: Vec<String>,
    },
    /// Generate Squid configuration for this site.
    ///
    /// Prints the lines that make Squid use the nodes of the site. Save them to a file and include that file in
    /// squid.conf. With --watch, keeps the file up to date as nodes join and leave.
    #[command(
        after_help = "Examples:\n  imirror squid-config --kind sibling\n  imirror squid-config --watch /etc/squid/imirror.conf"
    )]
    SquidConfig(squid::SquidConfigArgs),
    /// Run as Squid's URL rewrite helper.
    ///
    /// Rewrites package and metadata URLs so that they are fetched from a node. URLs are left unchanged while no node
    /// is up. Set this command as url_rewrite_program in squid.conf.
    #[command(after_help = "Example:\n  imirror squid-rewrite --node lab1.example.org:3142")]
    SquidRewrite(squid::SquidRewriteArgs),
    /// Run as Squid's store ID helper.
    ///
    /// Gives a package the same store ID on every mirror, so that Squid caches it only once. Set this command as
    /// store_id_program in squid.conf.
    #[command(after_help = "Example:\n  imirror squid-store-id --node lab1.example.org:3142")]
    SquidStoreId(squid::SquidStoreIdArgs),
    /// Diagnose problems and suggest fixes.
    ///
    /// Checks directories, disk space, ports, the firewall, DNS, proxies and the connections to other nodes. It also
    /// works when the node is not running. Exits with 4 if a check fails.
    #[command(after_help = "Examples:\n  sudo imirror doctor\n  sudo imirror doctor --strict")]
    Doctor {
        /// Also exit with 4 on warnings, such as an unreachable upstream host or a node that is down.
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Print a shell completion script.
    ///
    /// Save the script in the directory from which your shell loads completions.
    #[command(after_help = "Example:\n  imirror completions bash")]
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Generate the manual pages.
    ///
    /// Prints the main manual page in roff format. With --dir, writes one page for each subcommand as well.
    #[command(after_help = "Example:\n  imirror man --dir man1")]
    Man {
        /// Write all manual pages to this directory.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Show the effective configuration.
    ///
    /// Prints the value of every key and the file, variable or flag that set it, as `imirror config` does.
    #[command(after_help = "Example:\n  imirror config show")]
    Show,
    /// Check the configuration for errors.
    ///
    /// Reports each error with its file and line. Exits with 2 if the configuration is invalid.
    #[command(after_help = "Example:\n  imirror config check /etc/imirror/imirror.toml")]
    Check {
        /// Check this file instead of the active configuration.
        #[arg(conflicts_with = "config")]
        file: Option<PathBuf>,
    },
    /// Print an example configuration file.
    ///
    /// The file lists every key with its description and its default value, commented out.
    #[command(after_help = "Example:\n  imirror config example")]
    Example,
}

#[derive(Debug, Subcommand)]
pub(super) enum SiteCommand {
    /// Create a site with a new token.
    ///
    /// Generates a token, saves it on this machine and prints it. A node that is already running moves to the new site
    /// when it restarts.
    #[command(after_help = "Example:\n  imirror site new")]
    New {
        /// Replace the existing token, so that this machine leaves its current site.
        ///
        /// Clients adopt the new site key once no node uses the old token any more. If the old token has leaked, see
        /// `imirror site drop-former-keys`.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Show the site's token and how to add machines.
    ///
    /// Prints the token and the commands that add a node or set up a client. Anyone who has the token can join the
    /// site, so treat it like a password.
    #[command(after_help = "Example:\n  imirror site show")]
    Show(OutputFormat),
    /// Copy the site-wide settings from another server.
    ///
    /// Replaces conf.d/00-from-site.toml with the settings that the other server is running with, and shows them. Keys
    /// that are set on this machine or cannot be copied, such as passwords, keep their values. Restart the node
    /// afterwards.
    #[command(after_help = "Example:\n  sudo imirror site copy-settings 192.0.2.1:3142")]
    CopySettings {
        /// The server to copy from.
        #[arg(value_name = "HOST:PORT", value_parser = site_settings::resolve_node)]
        node: SocketAddr,
    },
    /// Stop using the keys of earlier tokens.
    ///
    /// Clients authenticate the nodes and their list with a key that is derived from the site token. After the token has
    /// changed, a node still uses the former key too, so that clients can adopt the new key. Once the former keys are
    /// dropped on all nodes, a client that has not adopted the new key bypasses the cache. Such a client still trusts
    /// the former key, so run the setup command on it again.
    #[command(after_help = "Example:\n  imirror site drop-former-keys")]
    DropFormerKeys,
}

pub(super) fn overrides(settings: &ConfigFlags) -> Result<CommandLineOverrides, UsageError> {
    let mut overrides =
        CommandLineOverrides { file: settings.config.clone(), socket: settings.socket.clone(), settings: Vec::new() };
    let mut set = |flag: &str, key: &str, value: &Option<String>| {
        if let Some(value) = value {
            overrides.settings.push((flag.to_owned(), key.to_owned(), value.clone()));
        }
    };
    for pair in &settings.set {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| UsageError(format!("--set {}: expected KEY=VALUE", redact_login(pair))))?;
        set("--set", key.trim(), &Some(value.to_owned()));
    }
    set("--listen", "listen", &settings.listen);
    set("--cache-dir", "cache_dir", &settings.cache_dir);
    set("--state-dir", "state_dir", &settings.state_dir);
    set("--cache-size", "cache_size", &settings.cache_size);
    set("--proxy", "upstream.proxy", &settings.proxy);
    Ok(overrides)
}
