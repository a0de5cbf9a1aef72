//! Server-sent events for the web UI. Each snapshot is rendered once for all listeners. A slow listener skips to the
//! latest snapshot, so events never queue up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Maximum number of concurrent listeners. Further requests receive a 503.
const LISTENERS_MAX: usize = 64;

/// Interval of keep-alive comments, which stop proxies and browsers from closing a silent stream.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// Broadcasts events to the listeners of a node.
#[derive(Debug)]
pub struct Events {
    seats: Arc<Semaphore>,
    latest: watch::Sender<News>,
}

#[derive(Debug, Clone)]
enum News {
    None,
    Event(Bytes),
    Over,
}

/// The state of one event stream.
struct Listener {
    first: Option<Bytes>,
    news: watch::Receiver<News>,
    _seat: OwnedSemaphorePermit,
}

impl Default for Events {
    fn default() -> Self {
        Self { seats: Arc::new(Semaphore::new(LISTENERS_MAX)), latest: watch::Sender::new(News::None) }
    }
}

impl Events {
    /// Sends an event to all listeners. `json` is not called if there are none.
    pub fn tell(&self, json: impl FnOnce() -> String) {
        if self.listeners() > 0 {
            self.latest.send_replace(News::Event(event(&json())));
        }
    }

    /// Ends all event streams and rejects new listeners.
    pub fn close(&self) {
        self.latest.send_replace(News::Over);
    }

    /// Returns the number of listeners.
    pub fn listeners(&self) -> usize {
        self.latest.receiver_count()
    }

    /// Returns an event stream that starts with `json`. Returns `None` at the listener limit or after `close`.
    pub(super) fn listen(&self, json: impl FnOnce() -> String) -> Option<BoxStream<'static, Bytes>> {
        let seat = self.seats.clone().try_acquire_owned().ok()?;
        let news = self.latest.subscribe();
        if matches!(*news.borrow(), News::Over) {
            return None;
        }
        let listener = Listener { first: Some(event(&json())), news, _seat: seat };
        Some(stream::unfold(listener, next).boxed())
    }
}

async fn next(mut listener: Listener) -> Option<(Bytes, Listener)> {
    if let Some(first) = listener.first.take() {
        return Some((first, listener));
    }
    let text = match tokio::time::timeout(HEARTBEAT, listener.news.changed()).await {
        Err(_) => Bytes::from_static(b":\n\n"),
        Ok(Err(_)) => return None,
        Ok(Ok(())) => match &*listener.news.borrow_and_update() {
            News::Event(event) => event.clone(),
            News::None | News::Over => return None,
        },
    };
    Some((text, listener))
}

/// Formats an event. Compact JSON contains no line breaks, so a single `data` line is enough.
fn event(json: &str) -> Bytes {
    format!("data: {json}\n\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn listener_receives_state_latest_event_heartbeat_and_end() {
        let events = Events::default();
        events.tell(|| unreachable!("nobody listens"));
        let mut listener = events.listen(|| "1".into()).unwrap();
        assert_eq!(listener.next().await.unwrap(), "data: 1\n\n");
        events.tell(|| "2".into());
        events.tell(|| "3".into());
        assert_eq!(listener.next().await.unwrap(), "data: 3\n\n", "the second is old news");
        let asked = tokio::time::Instant::now();
        assert_eq!(listener.next().await.unwrap(), ":\n\n");
        assert_eq!(asked.elapsed(), HEARTBEAT);
        events.close();
        assert_eq!(listener.next().await, None);
        assert!(events.listen(|| "4".into()).is_none());
    }

    #[tokio::test]
    async fn listener_limit_is_enforced_until_one_leaves() {
        let events = Events::default();
        let mut listeners: Vec<_> = (0..LISTENERS_MAX).map(|_| events.listen(|| "1".into()).unwrap()).collect();
        assert!(events.listen(|| "1".into()).is_none());
        listeners.pop();
        assert_eq!(events.listeners(), LISTENERS_MAX - 1);
        assert!(events.listen(|| "1".into()).is_some());
    }
}
