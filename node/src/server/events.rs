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
    slots: Arc<Semaphore>,
    latest: watch::Sender<Update>,
}

#[derive(Debug, Clone)]
enum Update {
    None,
    Event(Bytes),
    Over,
}

/// The state of one event stream.
struct Listener {
    first: Option<Bytes>,
    updates: watch::Receiver<Update>,
    _slot: OwnedSemaphorePermit,
}

impl Default for Events {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(LISTENERS_MAX)), latest: watch::Sender::new(Update::None) }
    }
}

impl Events {
    /// Sends an event to all listeners. `json` is not called if there are none.
    pub fn broadcast(&self, json: impl FnOnce() -> String) {
        if self.listeners() > 0 {
            self.latest.send_replace(Update::Event(event(&json())));
        }
    }

    /// Ends all event streams and rejects new listeners.
    pub fn close(&self) {
        self.latest.send_replace(Update::Over);
    }

    /// Returns the number of listeners.
    pub fn listeners(&self) -> usize {
        self.latest.receiver_count()
    }

    /// Returns an event stream that starts with `json`. Returns `None` at the listener limit or after `close`.
    pub(super) fn listen(&self, json: impl FnOnce() -> String) -> Option<BoxStream<'static, Bytes>> {
        let seat = self.slots.clone().try_acquire_owned().ok()?;
        let updates = self.latest.subscribe();
        if matches!(*updates.borrow(), Update::Over) {
            return None;
        }
        let listener = Listener { first: Some(event(&json())), updates, _slot: seat };
        Some(stream::unfold(listener, next).boxed())
    }
}

async fn next(mut listener: Listener) -> Option<(Bytes, Listener)> {
    if let Some(first) = listener.first.take() {
        return Some((first, listener));
    }
    let text = match tokio::time::timeout(HEARTBEAT, listener.updates.changed()).await {
        Err(_) => Bytes::from_static(b":\n\n"),
        Ok(Err(_)) => return None,
        Ok(Ok(())) => match &*listener.updates.borrow_and_update() {
            Update::Event(event) => event.clone(),
            Update::None | Update::Over => return None,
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
        events.broadcast(|| unreachable!("nobody listens"));
        let mut listener = events.listen(|| "1".into()).unwrap();
        assert_eq!(listener.next().await.unwrap(), "data: 1\n\n");
        events.broadcast(|| "2".into());
        events.broadcast(|| "3".into());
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
