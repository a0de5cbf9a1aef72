//! Opens a detour, which is a stream to an upstream server through another server of the site.
//!
//! The stream starts with a [`DetourRequest`] as JSON, after its length in two bytes. The peer responds with one byte
//! once it has a connection to that server. It declines with another byte and a reason, or by closing the stream.

use std::net::IpAddr;
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_content::rules::access::AccessRequest;
use imirror_protocol::NodeId;
use imirror_protocol::transfer::RequestingClient;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::Site;
use crate::links::{PeerStream, StreamKind};

const ACCEPTED: u8 = 2;
const REFUSED_BY_RULE: u8 = 3;
const CANNOT_CONNECT: u8 = 4;
const REASON_BYTES_MAX: u64 = 512;
const SERVERS_ASKED_MAX: usize = 32;
const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A server's request for a detour.
#[derive(Debug, Serialize, Deserialize)]
pub struct DetourRequest {
    pub host: String,
    pub port: u16,
    pub purpose: DetourPurpose,
    /// Unused, but a node of 0.15.0 refuses a request without this field.
    pub repositories_only: bool,
    /// The request that has led to this server.
    pub access: AccessRequest,
    /// Whether the sender's `[upstream] hosts` permits this server only at a public address.
    #[serde(default)]
    pub needs_public_address: bool,
}

/// Why no server provides a detour. One reason of each kind is kept, so that the order of the responses does not matter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclinedDetour {
    /// The rule by which a server has refused.
    pub refusal: Option<String>,
    /// Why a server that permits the request cannot connect.
    pub outage: Option<String>,
}

impl DeclinedDetour {
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self { refusal: self.refusal.or(other.refusal), outage: self.outage.or(other.outage) }
    }
}

/// What an accepted detour carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DetourPurpose {
    /// One HTTP/1.1 exchange.
    Http,
    /// One HTTP/1.1 exchange, which the peer forwards over TLS.
    Https,
    /// The bytes of a client's CONNECT tunnel.
    Tunnel,
}

impl Site {
    pub fn has_other_servers(&self) -> bool {
        !self.detour_servers(None).is_empty()
    }

    /// Returns the servers to ask for a detour, in order.
    pub fn detour_servers(&self, last_used: Option<NodeId>) -> Vec<NodeId> {
        let mut servers = self.0.lock_state().cluster.detour_servers(last_used);
        servers.truncate(SERVERS_ASKED_MAX);
        servers
    }

    /// Returns the address to which this node's `[clients] allow` applies when `peer` makes a request for `client`.
    /// A client on the peer's own machine has the peer's address, and so has a client that the peer does not name.
    pub fn address_of_forwarded_client(&self, peer: NodeId, client: RequestingClient) -> Option<IpAddr> {
        let of_peer = self.0.lock_state().links.get(&peer).and_then(|links| Some(links.last()?.remote_ip()));
        let of_peer = of_peer.unwrap_or(IpAddr::from([0; 4]));
        match client {
            RequestingClient::Node => None,
            RequestingClient::Address(address) if !address.is_loopback() || of_peer.is_loopback() => Some(address),
            RequestingClient::Address(_) | RequestingClient::Unknown => Some(of_peer),
        }
    }

    /// Returns a stream through `server`, or its reason for declining. Returns `None` if the server gives no reason. The
    /// caller must apply a timeout.
    pub async fn open_detour(
        &self,
        server: NodeId,
        request: &DetourRequest,
    ) -> Option<Result<PeerStream, DeclinedDetour>> {
        let json = serde_json::to_vec(request).ok()?;
        let mut stream = self.open_stream(server, StreamKind::Detour).await.ok()?.exempt_from_limits()?;
        stream.write_all(&[&u16::try_from(json.len()).ok()?.to_be_bytes()[..], &json].concat()).await.ok()?;
        let decline: fn(String) -> DeclinedDetour = match stream.read_u8().await.ok()? {
            ACCEPTED => return Some(Ok(stream)),
            REFUSED_BY_RULE => |reason| DeclinedDetour { refusal: Some(reason), outage: None },
            CANNOT_CONNECT => |reason| DeclinedDetour { refusal: None, outage: Some(reason) },
            _ => return None,
        };
        let mut reason = Vec::new();
        stream.take(REASON_BYTES_MAX).read_to_end(&mut reason).await.ok()?;
        let reason = String::from_utf8_lossy(&reason).replace(char::is_control, " ");
        Some(Err(decline(format!("{} reports: {reason}", self.node_display_name(server)))))
    }
}

impl PeerStream {
    /// Reads the start of a detour. Returns `None` if the request is malformed or late, or if there are too many.
    pub async fn read_detour_request(mut self) -> Option<(Self, DetourRequest)> {
        let read = async {
            let mut json = vec![0; self.read_u16().await.ok()?.into()];
            self.read_exact(&mut json).await.ok()?;
            serde_json::from_slice(&json).ok()
        };
        let request = timeout(REQUEST_READ_TIMEOUT, read).await.ok()??;
        Some((self.exempt_from_limits()?, request))
    }

    /// Accepts the detour if `connecting` succeeds while the peer is still waiting, and declines it if that fails.
    pub async fn accept_detour_after<T>(
        mut self,
        connecting: impl Future<Output = Result<T, Fault>>,
    ) -> Option<(Self, T)> {
        let result = tokio::select! {
            result = connecting => result,
            () = self.wait_until_cancelled() => return None,
        };
        let (code, reason) = match result {
            Ok(connected) => return self.write_u8(ACCEPTED).await.ok().map(|()| (self, connected)),
            Err(Fault { cause: Cause::DestinationForbidden { detail }, .. }) => (REFUSED_BY_RULE, detail.to_string()),
            Err(fault) => (CANNOT_CONNECT, fault.to_string()),
        };
        self.write_all(&[&[code], reason.as_bytes()].concat()).await.ok()?;
        self.wait_until_sent().await;
        None
    }
}
