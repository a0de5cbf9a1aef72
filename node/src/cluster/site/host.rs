//! The callbacks through which the cluster code uses the rest of the node, such as its cache.

use futures_util::future::BoxFuture;
use imirror_protocol::NodeId;

use super::PurgeOrder;
use crate::cluster::links::PeerStream;
use crate::content::KeyHash;

/// The operations that the cluster code needs from the rest of this node, such as serving, copying and purging objects.
pub trait SiteHost: Send + Sync + 'static {
    /// Serves a peer's request for an object.
    fn serve(&self, peer: NodeId, stream: PeerStream) -> BoxFuture<'static, ()>;
    /// Copies an object from a peer into the cache. Returns whether the object is now cached.
    fn copy_from_peer(&self, key: KeyHash, from: NodeId) -> BoxFuture<'static, bool>;
    /// Applies a purge from another node. Returns the number of removed objects.
    fn purge(&self, order: PurgeOrder) -> BoxFuture<'static, u64>;
    /// Returns this node's current load and cache usage.
    fn load(&self) -> Load;
    /// Returns the total number of bytes that this node has written to client connections.
    fn bytes_sent_to_clients(&self) -> u64 {
        0
    }
    /// Sets this node's share of the upstream bandwidth limit, given the number of `nodes` that share it, including
    /// this one. Returns whether this node is downloading, or false if there is no limit.
    fn share_uplink(&self, nodes: usize) -> bool;
    /// Returns the text report, such as this node's status, that a peer has requested to show to a user. Returns `None`
    /// if the query is invalid. See [`super::Site::request_report`].
    fn report(&self, query: String) -> BoxFuture<'static, Option<String>>;
}

/// This node's current load and cache usage. See [`imirror_protocol::Input::Load`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Load {
    pub load: u8,
    pub free_space: u8,
    pub bytes: u64,
}
