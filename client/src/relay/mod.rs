//! The relay, through which a package manager reaches its node. It accepts plain connections on a loopback port, and
//! copies their bytes to the node over TLS, so no package manager needs to know the site key.
//!
//! A hook starts a relay for each command. `process.rs` ties the relay's life to that command, and `connections.rs`
//! copies the bytes and replaces a node that has stopped.

mod connections;
mod probe;
mod process;

use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use rustix::process::{Pid, geteuid};

pub(crate) use self::probe::ProbeArguments;
use crate::nodes::{NodeQuery, NodeSettingsSource, choose_node};

/// Root's relay takes the first free one of these ports, which other users cannot take. The port is part of the names of
/// dnf's cache directories, so it should rarely change.
const ROOT_PORTS: std::ops::Range<u16> = 700..1024;

/// Any other relay begins its search at a port from this range, which depends on the user.
const USER_PORTS: std::ops::Range<u16> = 20_000..30_000;

/// The arguments of `imirror client relay`.
#[derive(Debug, clap::Args)]
pub(crate) struct RelayArguments {
    /// End with this process. Without it, the relay runs until it is stopped, even if no node responds at first
    #[arg(long, value_name = "PID", value_parser = parse_process_id)]
    owner: Option<Pid>,
    /// Bypass the cache if the host of this URL is much nearer than any node
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// Read the settings file `site` from this directory, and keep state.json there
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

fn parse_process_id(text: &str) -> Result<Pid, &'static str> {
    text.parse().ok().filter(|id| *id > 0).and_then(Pid::from_raw).ok_or("expected a process ID")
}

impl RelayArguments {
    /// Continues in a background process, which prints the relay's address and then closes its output.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let directory = self.directory.map(std::path::absolute).transpose()?;
        let source = directory.map_or(NodeSettingsSource::Installed, NodeSettingsSource::Directory);
        process::continue_in_background().context("cannot start the relay")?;
        let choice = choose_node(&source, &NodeQuery { server: self.server, except: Vec::new() });
        if choice.node().is_none() && self.owner.is_some() {
            return Ok(());
        }

        let listener = bind_loopback_port()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let _context = runtime.enter();
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let offline = if choice.is_offline { " offline" } else { "" };
        let logins = if choice.lacks_logins { " no-logins" } else { "" };
        writeln!(io::stdout(), "{} {}{offline}{logins}", listener.local_addr()?, choice.node().unwrap_or("none"))?;
        process::close_output_and_drop_root()?;

        let relay = connections::Relay::new(&choice, Arc::new(move || choose_node(&source, &NodeQuery::default())));
        runtime.block_on(async {
            tokio::select! {
                () = relay.serve(listener) => {}
                () = process::wait_for_end_of(self.owner) => {}
            }
        });
        // Do not wait for a search that is still running.
        runtime.shutdown_background();
        Ok(())
    }
}

fn bind_loopback_port() -> anyhow::Result<TcpListener> {
    let user = geteuid();
    let first_user_port = USER_PORTS.start + (user.as_raw() as usize * 16 % USER_PORTS.len()) as u16;
    // In some containers, even root may not bind a low port.
    let ports = ROOT_PORTS.filter(|_| user.is_root()).chain((first_user_port..).take(16)).chain([0]);
    let mut listeners = ports.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
    listeners.next().context("the relay cannot listen on 127.0.0.1")
}
