//! The callbacks through which the cluster code uses the rest of the node, such as its cache.

use futures_util::future::BoxFuture;
use imirror_base::config::Role;
use imirror_content::KeyHash;
use imirror_protocol::NodeId;

use super::PeerPurgeRequest;
use crate::links::PeerStream;

/// The operations that the cluster code needs from the rest of this node, such as serving, copying and purging objects.
pub trait SiteCallbacks: Send + Sync + 'static {
    /// Serves a peer's request for an object. `role` is the peer's.
    fn serve(&self, peer: NodeId, role: Role, stream: PeerStream) -> BoxFuture<'static, ()>;
    /// Serves a peer's [`super::DetourRequest`]. Dropping the stream declines the request.
    fn serve_detour(&self, _peer: NodeId, _stream: PeerStream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    /// Copies an object from a peer into the cache. Returns whether the object is now cached.
    fn copy_from_peer(&self, key: KeyHash, from: NodeId) -> BoxFuture<'static, bool>;
    /// Removes from this node's cache the objects that another node has asked all nodes to purge. Returns the number of
    /// removed objects, or `None` if the purge has failed.
    fn purge(&self, purge_request: PeerPurgeRequest) -> BoxFuture<'static, Option<u64>>;
    /// Returns this node's current load and cache usage.
    fn load(&self) -> LoadAndCacheUsage;
    /// Returns the total number of bytes that this node has written to clients on other machines.
    fn bytes_sent_to_remote_clients(&self) -> u64 {
        0
    }
    /// Divides the configured bandwidth limit for upstream downloads by `nodes`, the number of nodes that share the
    /// limit, including this one. Returns whether this node is currently downloading and therefore needs a share.
    /// Returns false if no limit is configured.
    fn share_upstream_bandwidth_limit(&self, nodes: usize) -> bool;
    /// Returns the text report, such as this node's status, that a peer with `role` has requested to show to a user.
    /// Returns `None` if the query is invalid. See `Site::request_report_from_peer`.
    fn report(&self, role: Role, query: String) -> BoxFuture<'static, Option<String>>;
}

/// This node's current load and cache usage. See [`imirror_protocol::Input::Load`].
#[derive(Debug, Clone, Copy, Default)]
pub struct LoadAndCacheUsage {
    pub load: u8,
    pub free_space: u8,
    pub bytes: u64,
    pub has_disk_problem: bool,
}
