//! The places for client connections. When all are taken, those that idle have to leave soon, and whoever gets no place is told so: a client
//! that hears nothing cannot go elsewhere.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// A request head must arrive within this time, and an idle connection is closed after it.
pub(super) const HEAD_PATIENCE: Duration = Duration::from_secs(60);

/// The same while all places are taken. Idle connections look so often whether they are.
pub(super) const CROWDED_PATIENCE: Duration = Duration::from_secs(5);

/// How long a new connection waits for a place, and how many do at the same time; more wait in the kernel's queue.
const WAIT: Duration = Duration::from_secs(10);
const WAITING_MAX: usize = 1024;

/// A client that is turned away has this long to listen.
const FAREWELL: Duration = Duration::from_secs(1);

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Crowd {
    places: Arc<Semaphore>,
    places_max: usize,
    waiting: Arc<Semaphore>,
}

impl Crowd {
    pub(super) fn new(places_max: usize) -> Self {
        let (places, waiting) = (Arc::new(Semaphore::new(places_max)), Arc::new(Semaphore::new(WAITING_MAX)));
        Self { places, places_max, waiting }
    }

    /// How long a connection may idle now.
    pub(super) fn patience(&self) -> Duration {
        if self.places.available_permits() == 0 { CROWDED_PATIENCE } else { HEAD_PATIENCE }
    }

    /// To be had before a connection is accepted.
    pub(super) async fn line_up(&self) -> Option<OwnedSemaphorePermit> {
        self.waiting.clone().acquire_owned().await.ok()
    }

    /// A place for an accepted connection; `None` when nobody has left one for long.
    pub(super) async fn enter(&self, in_line: OwnedSemaphorePermit) -> Option<OwnedSemaphorePermit> {
        let place = timeout(WAIT, self.places.clone().acquire_owned()).await;
        drop(in_line);
        place.ok()?.ok()
    }

    /// Waits until all connections have ended, also those that were accepted a moment ago and have no place yet.
    pub(super) async fn disperse(&self) {
        let all = |places: usize| u32::try_from(places).unwrap_or(u32::MAX);
        let _nobody_waits = self.waiting.acquire_many(all(WAITING_MAX)).await;
        let _ = self.places.acquire_many(all(self.places_max)).await;
    }

    /// Why a client gets no place.
    pub(super) fn reason(&self) -> String {
        format!("all {} client connections of this node are in use", self.places_max)
    }

    /// Says so to the client, and goes.
    pub(super) async fn turn_away(&self, mut stream: TcpStream) {
        let text = format!("Service Unavailable\n\n{}. Try again, or use another node.\n", self.reason());
        let head =
            "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 10\r\nConnection: close\r\nContent-Type: text/plain\r\n";
        let answer = format!("{head}Content-Length: {}\r\n\r\n{text}", text.len());
        let talk = async {
            // Unread bytes would take the answer with them when the connection is closed.
            let _ = stream.read(&mut [0; 4096]).await;
            stream.write_all(answer.as_bytes()).await?;
            stream.shutdown().await
        };
        let _ = timeout(FAREWELL, talk).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn who_has_been_accepted_is_waited_for() {
        let crowd = Crowd::new(2);
        let in_line = crowd.line_up().await.unwrap();
        assert!(crowd.disperse().now_or_never().is_none(), "it has no place yet");
        let place = crowd.enter(in_line).await.unwrap();
        assert!(crowd.disperse().now_or_never().is_none(), "it is served");
        drop(place);
        crowd.disperse().await;
    }
}
