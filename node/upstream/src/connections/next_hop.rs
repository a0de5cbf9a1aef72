//! Describes the first hop of a connection, for the access log and for the rules that depend on the route.

use std::net::SocketAddr;

/// How a request reached upstream: directly at this address, through this parent proxy, or through this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextHop {
    Direct(SocketAddr),
    Parent(String),
    Peer(String),
}

impl std::fmt::Display for NextHop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Direct(address) => write!(f, "HIER_DIRECT/{}", address.ip()),
            Self::Parent(proxy) | Self::Peer(proxy) => write!(f, "FIRSTUP_PARENT/{proxy}"),
        }
    }
}
