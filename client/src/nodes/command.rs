//! The subcommands `imirror client choose`, `probe` and `pin`.

use std::env;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::anyhow;
use imirror_common::site_key::SiteKey;

use super::single_request::request_once;
use super::sockets::SocketTransport;
use super::transport::HostPort;
use super::{DownloadRoute, NodeQuery, NodeSettingsSource, choose_node, new_nonce, search};

const EXIT_NO_NODE: u8 = 3;
const EXIT_UPSTREAM_IS_NEARER: u8 = 4;
const EXIT_ERROR_RESPONSE: u8 = 5;

/// If this variable is set, `choose` appends ` no-logins` to a node without a login for this machine. It is not an
/// option, because a hook can run an earlier binary, which would reject that.
const REPORT_LOGINS_VARIABLE: &str = "IMIRROR_REPORT_LOGINS";

/// The subcommands that choose the node to download through (`choose`), test it (`probe`), and record which cluster of
/// nodes this machine trusts (`pin`).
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
        /// Read the settings files `site` and `nodes` from this directory, and keep state.json there
        #[arg(long, value_name = "DIR")]
        directory: Option<PathBuf>,
    },
    /// Test whether a node serves a path
    ///
    /// Exits with status 0 if the node responds with 200, with status 3 if it does not respond within two seconds, and
    /// with status 5 if it sends any other response.
    #[command(hide = true)]
    Probe {
        /// The node to send the request to
        #[arg(value_name = "HOST:PORT")]
        node: HostPort,
        /// The path to request, with any query string
        #[arg(value_parser = parse_path)]
        path: String,
    },
    /// Print the settings file that pins a site's key and lists its nodes
    ///
    /// The setup script installs the output as /usr/local/lib/imirror/site.
    #[command(hide = true)]
    Pin {
        /// Accept only the site with this public key, instead of the site of the first node that responds
        #[arg(long)]
        key: Option<String>,
        /// A node to request the site's public key from, and to list in the output
        #[arg(value_name = "HOST:PORT", required_unless_present = "key")]
        nodes: Vec<HostPort>,
    },
}

fn parse_path(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| text.to_owned()).ok_or("a path must start with / and contain only visible ASCII characters")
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
                    let is_reported = choice.lacks_logins && env::var_os(REPORT_LOGINS_VARIABLE).is_some();
                    writeln!(io::stdout(), "{node}{}", if is_reported { " no-logins" } else { "" })?;
                }
                Ok(match choice.route {
                    DownloadRoute::Node(_) => ExitCode::SUCCESS,
                    DownloadRoute::NoNode => EXIT_NO_NODE.into(),
                    DownloadRoute::ServerIsNearer => EXIT_UPSTREAM_IS_NEARER.into(),
                })
            }
            Self::Probe { node, path } => Ok(match request_once(&mut SocketTransport::new(), &node, &path) {
                Some(200) => ExitCode::SUCCESS,
                Some(_) => EXIT_ERROR_RESPONSE.into(),
                None => EXIT_NO_NODE.into(),
            }),
            Self::Pin { key, nodes } => {
                // The site key is parsed here and not by clap, because clap's error would print the value, which could
                // be the secret site token given by mistake.
                let key = key.map(|key| key.parse::<SiteKey>()).transpose();
                let key = key.map_err(|error| anyhow!("the site key is not valid: {error}"))?;
                write!(
                    io::stdout(),
                    "{}",
                    search::pin_site_key(&mut SocketTransport::new(), key, nodes, new_nonce()?)?
                )?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_arguments_cannot_add_a_header_or_change_the_request_line() {
        assert!(parse_path("/-/proxy.pac?https://example.org/").is_ok());
        assert!(["a", "/a b", "/a\r\nX: y"].into_iter().all(|path| parse_path(path).is_err()));
    }
}
