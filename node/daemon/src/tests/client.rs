//! Sends a client's request, and measures its waits.

use std::fmt;
use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::LOCATION;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use imirror_base::os::tasks;
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep};

use super::network::SimulatedNetwork;
use super::node::node_address;
use super::scenario::{Client, Route};

/// What a client has received.
#[derive(Default, Clone)]
pub(super) struct Reception {
    pub(super) status: Option<StatusCode>,
    location: Option<Uri>,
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

/// Sends the client's request to its mirror, and follows a redirect.
pub(super) async fn request_directly(client: Client, network: &SimulatedNetwork, stop: impl Future) -> Reception {
    let stop = stop.map(drop).shared();
    let send = |host: &str, target: &str| {
        let mirror = network.mirrors.iter().find(|mirror| mirror.id.host() == host).unwrap();
        exchange(client, build_request(client, host, target), mirror.connect(), stop.clone())
    };
    let first = send(client.mirror.host(), &format!("/debian/{}", client.file.path())).await;
    let Some(location) = first.location else { return first };
    let second = send(location.host().unwrap(), location.path_and_query().unwrap().as_str()).await;
    Reception { duration: first.duration + second.duration, ..second }
}

/// Sends the client's request on a `connection` to its node.
pub(super) async fn request(client: Client, route: Route, connection: DuplexStream, stop: impl Future) -> Reception {
    let mirror = client.mirror.host();
    let node = node_address(client.node).to_string();
    let (host, base) = match route {
        Route::Proxy | Route::Member => (mirror, format!("http://{mirror}/debian")),
        Route::Url => (node.as_str(), format!("/{mirror}/debian")),
        Route::Name => (node.as_str(), "/example".into()),
    };
    let request = build_request(client, host, &format!("{base}/{}", client.file.path()));
    exchange(client, request, ready(connection), stop).await
}

/// Sends `request`, and reads until the response ends, the client leaves or `stop` resolves.
async fn exchange(
    client: Client,
    request: Request<Empty<Bytes>>,
    connecting: impl Future<Output = DuplexStream>,
    stop: impl Future,
) -> Reception {
    let started_at = Instant::now();
    let mut reception = Reception::default();
    let exchange = async {
        let (mut sender, connection) = http1::handshake(TokioIo::new(connecting.await)).await?;
        tasks::spawn("client connection", connection);
        let mut response = sender.send_request(request).await?;
        reception.status = Some(response.status());
        reception.location = response.headers().get(LOCATION).map(|url| url.as_bytes().try_into().unwrap());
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

fn build_request(client: Client, host: &str, target: &str) -> Request<Empty<Bytes>> {
    let mut request = Request::builder().method(client.method).uri(target).header("host", host);
    if let Some(offset) = client.resumes_at {
        let last = client.stops_at.map(|end| (end - 1).to_string()).unwrap_or_default();
        request = request.header("range", format!("bytes={offset}-{last}"));
    }
    request.body(Empty::new()).unwrap()
}
