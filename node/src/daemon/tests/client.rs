//! Sends a client's request, and measures its waits.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep};

use super::node::node_address;
use super::scenario::{Client, Route};
use crate::os::tasks;

/// What a client has received.
#[derive(Default, Clone)]
pub(super) struct Reception {
    pub(super) status: Option<StatusCode>,
    pub(super) body: Vec<u8>,
    pub(super) is_complete: bool,
    pub(super) duration: Duration,
    /// The longest time without a byte.
    pub(super) gap: Duration,
}

impl Reception {
    fn end_gap(&mut self, started_at: Instant) {
        let elapsed = started_at.elapsed();
        self.gap = self.gap.max(elapsed - self.duration);
        self.duration = elapsed;
    }
}

impl fmt::Display for Reception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status {
            Some(status) if self.is_complete => write!(f, "{}", status.as_str())?,
            Some(status) => write!(f, "an incomplete {} with {} bytes", status.as_str(), self.body.len())?,
            None => write!(f, "no response")?,
        }
        write!(f, " in {:.1} s (gap {:.1} s)", self.duration.as_secs_f64(), self.gap.as_secs_f64())
    }
}

/// Sends the client's request, and reads until the response ends, the client leaves or `stop` resolves. A request
/// without a route goes to a mirror.
pub(super) async fn request(
    client: Client,
    route: Option<Route>,
    connecting: impl Future<Output = DuplexStream>,
    stop: impl Future,
) -> Reception {
    let started_at = Instant::now();
    let mut reception = Reception::default();
    let exchange = async {
        let (mut sender, connection) = http1::handshake(TokioIo::new(connecting.await)).await?;
        tasks::spawn("client connection", connection);
        let mut response = sender.send_request(build_request(client, route)).await?;
        reception.status = Some(response.status());
        reception.end_gap(started_at);
        while let Some(frame) = response.frame().await {
            reception.body.extend_from_slice(&frame?.into_data().unwrap_or_default());
            reception.end_gap(started_at);
        }
        hyper::Result::Ok(())
    };

    reception.is_complete = tokio::select! {
        biased;
        result = exchange => result.is_ok(),
        () = sleep(client.leaves_after) => false,
        _ = stop => false,
    };
    reception.end_gap(started_at);
    reception
}

fn build_request(client: Client, route: Option<Route>) -> Request<Empty<Bytes>> {
    let mirror = client.mirror.host();
    let node = node_address(client.node).to_string();
    let (host, base) = match route {
        None => (mirror, "/debian".into()),
        Some(Route::Proxy | Route::Member) => (mirror, format!("http://{mirror}/debian")),
        Some(Route::Url) => (node.as_str(), format!("/{mirror}/debian")),
        Some(Route::Name) => (node.as_str(), "/example".into()),
    };
    let target = format!("{base}/{}", client.file.path());
    let mut request = Request::builder().method(client.method).uri(target).header("host", host);
    if let Some(offset) = client.resumes_at {
        request = request.header("range", format!("bytes={offset}-"));
    }
    request.body(Empty::new()).unwrap()
}
