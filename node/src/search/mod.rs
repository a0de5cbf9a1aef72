//! Finds files in the caches and logs of all nodes, for `imirror list`, `imirror why` and `imirror lookup`, and for the
//! same views in the web UI.

mod list;
mod lookup;
mod user_input;
mod why;

use std::net::SocketAddr;

use crate::fetch::SharedComponents;
use crate::proxy::Proxy;
use list::RecentIndexScans;

/// Runs the searches of this node's users, and this node's part of the searches on its peers.
pub(crate) struct FileSearch {
    proxy: Proxy,
    /// The address on which this node serves clients.
    listen: SocketAddr,
    recent_scans: RecentIndexScans,
    /// Ensures that only one `imirror why` search runs at a time.
    why_queries: tokio::sync::Mutex<()>,
}

impl FileSearch {
    pub(crate) fn new(proxy: Proxy, listen: SocketAddr) -> Self {
        Self { proxy, listen, recent_scans: RecentIndexScans::default(), why_queries: tokio::sync::Mutex::default() }
    }

    fn components(&self) -> &SharedComponents {
        self.proxy.components()
    }
}
