//! The subcommands `imirror client choose` and `imirror client pin`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::anyhow;
use imirror_common::site_key::SiteKey;

use super::sockets::SocketTransport;
use super::transport::HostPort;
use super::{Query, Route, Source, choose, new_nonce, search};

const EXIT_NO_NODE: u8 = 3;
const EXIT_SERVER_IS_NEARER: u8 = 4;

/// The subcommands that choose a node and that pin the key of a site.
#[derive(Debug, clap::Subcommand)]
pub enum NodeCommand {
    /// Print the node that this machine should use now
    ///
    /// Prints HOST:PORT and exits with status 0. If downloads should bypass the cache, prints nothing and exits with
    /// status 3 (no node responds) or 4 (the server is much nearer than any node).
    Choose {
        /// Bypass the cache if the server of this URL is much nearer than any node
        #[arg(long, value_name = "URL")]
        server: Option<String>,
        /// Do not choose this node
        #[arg(long, value_name = "HOST:PORT")]
        except: Vec<String>,
        /// Explain the choice instead of printing only the node
        #[arg(long)]
        explain: bool,
        /// Read the files `site` and `nodes` from this directory, and keep the state there
        #[arg(long, value_name = "DIR")]
        directory: Option<PathBuf>,
    },
    /// Print the settings file that pins a site's key and lists its nodes
    ///
    /// The setup script installs the output as /usr/local/lib/imirror/site.
    Pin {
        /// Accept only the site with this key, instead of the site of the first node that responds
        #[arg(long)]
        key: Option<String>,
        /// A node of the site
        #[arg(value_name = "HOST:PORT", required_unless_present = "key")]
        nodes: Vec<HostPort>,
    },
}

impl NodeCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    ///
    /// Fails if the output cannot be written, or if `pin` finds no node of the site.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Choose { server, except, explain, directory } => {
                let source = directory.map_or(Source::Installed, Source::Directory);
                let choice = choose(&source, &Query { server, except });
                if explain {
                    writeln!(io::stdout(), "{}", choice.explanation.join("\n"))?;
                } else if let Some(node) = choice.node() {
                    writeln!(io::stdout(), "{node}")?;
                }
                Ok(match choice.route {
                    Route::Node(_) => ExitCode::SUCCESS,
                    Route::NoNode => EXIT_NO_NODE.into(),
                    Route::ServerIsNearer => EXIT_SERVER_IS_NEARER.into(),
                })
            }
            Self::Pin { key, nodes } => {
                // The site key is parsed here and not by clap, because clap's error would print the value, which could
                // be the secret site token given by mistake.
                let key = key.map(|key| key.parse::<SiteKey>()).transpose();
                let key = key.map_err(|error| anyhow!("the site key is not valid: {error}"))?;
                write!(io::stdout(), "{}", search::pin_site(&mut SocketTransport::new(), key, nodes, new_nonce()?)?)?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}
