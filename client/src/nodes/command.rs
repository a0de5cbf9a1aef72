//! The subcommands `imirror client choose` and `pin`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::anyhow;
use imirror_common::site_key::SiteKey;

use super::sockets::SocketTransport;
use super::source::PinnedSite;
use super::transport::HostPort;
use super::{DownloadRoute, NodeQuery, NodeSettingsSource, choose_node, search};

const EXIT_NO_NODE: u8 = 3;
const EXIT_UPSTREAM_IS_NEARER: u8 = 4;

/// The subcommands that choose the node to download through (`choose`), and record which cluster of nodes
/// this machine trusts (`pin`).
#[derive(Debug, clap::Subcommand)]
pub enum NodeCommand {
    /// Print the node that this machine should use now
    ///
    /// Prints HOST:PORT and exits with status 0. If downloads should bypass the cache, prints nothing and exits with
    /// status 3 (no node responds) or 4 (the host given with --server is much nearer than any node).
    #[command(hide = true)]
    Choose {
        /// Bypass the cache if the host of this URL is much nearer than any node
        #[arg(long, value_name = "URL")]
        server: Option<String>,
        /// Do not choose this node
        #[arg(long, value_name = "HOST:PORT", value_parser = super::parse_node_address)]
        except: Vec<String>,
        /// Explain the choice instead of printing only the node
        #[arg(long)]
        explain: bool,
        /// Read the settings file `site` from this directory, and keep state.json there
        #[arg(long, value_name = "DIR")]
        directory: Option<PathBuf>,
    },
    /// Print the settings file that pins a site's key and lists its nodes
    ///
    /// The setup script installs the output as /usr/local/lib/imirror/site.
    #[command(hide = true)]
    Pin {
        /// Accept only the site with this public key, instead of the site of the first node that responds
        #[arg(long)]
        key: Option<String>,
        /// Use only these nodes, in their order
        #[arg(long)]
        fixed: bool,
        /// A node to request the site's public key from, and to list in the output
        #[arg(value_name = "HOST:PORT", required_unless_present = "key")]
        nodes: Vec<HostPort>,
    },
}

impl NodeCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    ///
    /// Fails if the output cannot be written, or if `pin` cannot get or confirm the site's public key from a node.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Choose { server, except, explain, directory } => {
                let source = directory.map_or(NodeSettingsSource::Installed, NodeSettingsSource::Directory);
                let choice = choose_node(&source, &NodeQuery { server, except });
                if explain {
                    writeln!(io::stdout(), "{}", choice.explanation.join("\n"))?;
                } else if let Some(node) = choice.node() {
                    writeln!(io::stdout(), "{node}")?;
                }
                Ok(match choice.route {
                    DownloadRoute::Node(_) => ExitCode::SUCCESS,
                    DownloadRoute::NoNode => EXIT_NO_NODE.into(),
                    DownloadRoute::ServerIsNearer => EXIT_UPSTREAM_IS_NEARER.into(),
                })
            }
            Self::Pin { key, fixed, nodes } => {
                // The site key is parsed here and not by clap, because clap's error would print the value, which could
                // be the secret site token given by mistake.
                let key = key.map(|key| key.parse::<SiteKey>()).transpose();
                let key = key.map_err(|error| anyhow!("the site key is not valid: {error}"))?;
                let key = search::find_site_key(&mut SocketTransport::new(key)?, key, &nodes)?;
                write!(io::stdout(), "{}", PinnedSite { key, seeds: nodes, is_fixed: fixed })?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}
