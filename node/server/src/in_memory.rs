//! Serves a client without a socket, for tests in virtual time.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use imirror_base::os::sendfile::SendfileQueue;
use tokio::io::DuplexStream;

use super::client::{ClientConnectionState, ClientService};

impl ClientService {
    /// Serves the requests on `stream` as if `client` had connected to the address `local`.
    pub async fn serve_in_memory(self: Arc<Self>, stream: DuplexStream, client: IpAddr, local: SocketAddr) {
        let client = ClientConnectionState::new(self, client, Some(local), None, SendfileQueue::default());
        let service = service_fn(|request| client.handle(request));
        // The client sees any error as the end of its connection.
        let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
    }
}
