//! Finds, authenticates and chooses the node that this machine uses.
//!
//! A machine trusts the site (cluster) whose public key it stored at setup (`source.rs`), and speaks only TLS to a node
//! (`tls.rs`). It has either a fixed list of the site's nodes (`fixed.rs`), or discovers them. For discovery, `search.rs`
//! requests the node list from the nodes that `state.rs` remembers, and `decision.rs` decides what to do after each
//! response. If no remembered node is usable, the client sends one mDNS query. All network access goes through the
//! trait in `transport.rs`, so the tests run in virtual time. There is no async runtime, because a package manager
//! waits for the choice at every run.

mod command;
mod decision;
mod fixed;
mod machine;
mod mdns;
mod network;
mod order;
mod probes;
mod search;
mod sockets;
mod source;
mod state;
mod tls;
mod transport;

use std::path::Path;
use std::time::{Duration, SystemTime};

use imirror_common::site_key::SiteKey;

pub use command::NodeCommand;
pub use source::NodeSettingsSource;
pub(crate) use tls::NodeTls;
pub(crate) use transport::parse_node_address;

use sockets::SocketTransport;
use source::{NodeSettings, PinnedSite};
use state::StateDirectories;

/// Timeout for the whole search for a node. It allows for one lost SYN, which Linux repeats after a second, and leaves
/// time to start a direct download within two seconds.
const NODE_SEARCH_TIMEOUT: Duration = Duration::from_millis(1500);

/// Describes the download for which a node is to be chosen.
#[derive(Debug, Clone, Default)]
pub struct NodeQuery {
    /// The URL of the upstream server. If that server is much nearer than any node, no node is chosen.
    pub server: Option<String>,
    /// The `HOST:PORT` of nodes that must not be chosen, because they have just failed.
    pub except: Vec<String>,
}

/// Whether downloads use a node or bypass the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DownloadRoute {
    /// Download through the node at this `HOST:PORT`, which has just responded.
    Node(String),
    /// Download directly from upstream, because no node responds.
    NoNode,
    /// Download directly from upstream, because the upstream server is much nearer than any node.
    ServerIsNearer,
}

/// The result of [`choose_node`]: the node to use, if any, and an explanation for the user.
#[derive(Debug, Clone)]
pub struct NodeChoice {
    pub route: DownloadRoute,
    /// The site key that the chosen node has.
    pub key: Option<SiteKey>,
    /// Whether the chosen node's list shows that this machine may use none of that node's logins.
    pub lacks_logins: bool,
    /// Whether that list shows that the site is declared offline.
    pub is_offline: bool,
    /// Lines of text for the user: why a node is used or the cache is bypassed, and then the result for each address
    /// that was contacted.
    pub explanation: Vec<String>,
}

impl NodeChoice {
    /// Returns the `HOST:PORT` of the chosen node, or `None` if downloads bypass the cache.
    pub fn node(&self) -> Option<&str> {
        match &self.route {
            DownloadRoute::Node(node) => Some(node),
            DownloadRoute::NoNode | DownloadRoute::ServerIsNearer => None,
        }
    }
}

/// Chooses the node that this machine should download through, or decides to bypass the cache. Blocks for a few
/// milliseconds on a LAN, and for less than two seconds unless a very distant server responds.
pub fn choose_node(source: &NodeSettingsSource, query: &NodeQuery) -> NodeChoice {
    try_choose_node(source, query).unwrap_or_else(|error| NodeChoice {
        route: DownloadRoute::NoNode,
        key: None,
        lacks_logins: false,
        is_offline: false,
        explanation: vec![format!("Downloads bypass the cache: {error:#}")],
    })
}

fn try_choose_node(source: &NodeSettingsSource, query: &NodeQuery) -> anyhow::Result<NodeChoice> {
    match source.read()? {
        NodeSettings::Unauthenticated(nodes) => {
            Ok(fixed::choose_first_responding_node(&mut SocketTransport::new(None)?, None, &nodes, &query.except))
        }
        NodeSettings::Site(pinned_site, state_directories) => {
            choose_node_of_pinned_site(&pinned_site, &state_directories, query)
        }
    }
}

fn choose_node_of_pinned_site(
    pinned_site: &PinnedSite,
    state_directories: &StateDirectories,
    query: &NodeQuery,
) -> anyhow::Result<NodeChoice> {
    let saved_state = state_directories.load(pinned_site.key);
    let mut state = saved_state.clone();
    let mut transport = SocketTransport::new(Some(state.key))?;
    let (choice, recorded_machine) = if pinned_site.is_fixed {
        (fixed::choose_first_responding_node(&mut transport, Some(state.key), &pinned_site.seeds, &query.except), None)
    } else {
        search::find_best_node(&mut transport, pinned_site, &mut state, query, unix_time())
    };
    state.key = choice.key.unwrap_or(state.key);
    if state != saved_state {
        state_directories.save(&state, state.key != saved_state.key);
    }
    if let Some(recorded) = recorded_machine
        && let Some(token) = machine::derive_machine_token(Path::new("/"), pinned_site.key)
    {
        recorded.correct(&mut SocketTransport::new(Some(state.key))?, &token, machine::ANNOUNCEMENT_TIMEOUT);
    }
    Ok(choice)
}

#[expect(clippy::disallowed_methods, reason = "the decisions receive the time as an argument")]
fn unix_time() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

#[cfg(test)]
pub(crate) mod tests;
