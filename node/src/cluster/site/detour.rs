//! Opens a detour, which is a stream to an upstream server through another server of the site.
//!
//! The stream starts with a [`DetourRequest`] as JSON, after its length in two bytes. The peer responds with one byte
//! once it has a connection to that server. It declines by closing the stream, as nodes of earlier versions do.

use std::time::Duration;

use futures_util::FutureExt;
use imirror_protocol::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::Site;
use crate::cluster::links::{PeerStream, StreamKind};
use crate::os::hedge::HedgedAttempts;

const ACCEPTED: u8 = 1;
/// How long a server can try to connect before the next server is asked too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(500);
const SERVERS_ASKED_MAX: usize = 32;
const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A server's request for a detour. Nodes of all versions exchange it.
#[derive(Debug, Serialize, Deserialize)]
pub struct DetourRequest {
    pub host: String,
    pub port: u16,
    pub purpose: DetourPurpose,
    /// Whether the sender enforces `[clients] repositories_only` itself.
    pub repositories_only: bool,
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
    /// Returns a stream through the first server that accepts `request`. The caller must apply a timeout.
    pub async fn open_detour(
        &self,
        request: &DetourRequest,
        last_used: Option<NodeId>,
    ) -> Option<(NodeId, PeerStream)> {
        let json = serde_json::to_vec(request).ok()?;
        let message = &[&u16::try_from(json.len()).ok()?.to_be_bytes()[..], &json].concat();
        let ask = |server| {
            async move {
                let mut stream = self.open_stream(server, StreamKind::Detour).await.ok()?;
                stream.write_all(message).await.ok()?;
                (stream.read_u8().await.ok()? == ACCEPTED).then_some((server, stream))
            }
            .boxed()
        };
        let servers = self.0.lock_state().cluster.detour_servers(last_used);
        let mut attempts = HedgedAttempts::new(NEXT_SERVER_DELAY, servers.into_iter().take(SERVERS_ASKED_MAX).map(ask));
        loop {
            if let Some(accepted) = attempts.next().await? {
                return Some(accepted);
            }
        }
    }
}

impl PeerStream {
    /// Reads the start of a detour. Returns `None` if the request is malformed or late.
    pub async fn read_detour_request(&mut self) -> Option<DetourRequest> {
        let read = async {
            let mut json = vec![0; self.read_u16().await.ok()?.into()];
            self.read_exact(&mut json).await.ok()?;
            serde_json::from_slice(&json).ok()
        };
        timeout(REQUEST_READ_TIMEOUT, read).await.ok()?
    }

    /// Accepts the detour if `connecting` succeeds while the peer is still waiting.
    pub async fn accept_detour_after<T, E>(&mut self, connecting: impl Future<Output = Result<T, E>>) -> Option<T> {
        let connected = tokio::select! {
            result = connecting => result.ok()?,
            () = self.wait_until_cancelled() => return None,
        };
        self.write_u8(ACCEPTED).await.ok().map(|()| connected)
    }
}
