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
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// Broadcasts events to the listeners of a node.
#[derive(Debug)]
pub struct EventBroadcaster {
    slots: Arc<Semaphore>,
    latest: watch::Sender<Update>,
}

#[derive(Debug, Clone)]
enum Update {
    None,
    Event(Bytes),
    Closed,
}

/// The state of one event stream.
struct Listener {
    first: Option<Bytes>,
    updates: watch::Receiver<Update>,
    _slot: OwnedSemaphorePermit,
}

impl Default for EventBroadcaster {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(LISTENERS_MAX)), latest: watch::Sender::new(Update::None) }
    }
}

impl EventBroadcaster {
    /// Sends an event to all listeners. `json` is not called if there are none.
    pub fn broadcast(&self, json: impl FnOnce() -> String) {
        if self.listener_count() > 0 {
            self.latest.send_replace(Update::Event(format_event(&json())));
        }
    }

    /// Ends all event streams and rejects new listeners.
    pub fn close(&self) {
        self.latest.send_replace(Update::Closed);
    }

    /// Returns the number of listeners.
    pub fn listener_count(&self) -> usize {
        self.latest.receiver_count()
    }

    /// Returns an event stream that starts with `json`. Returns `None` at the listener limit or after `close`.
    pub(super) fn subscribe(&self, json: impl FnOnce() -> String) -> Option<BoxStream<'static, Bytes>> {
        let seat = self.slots.clone().try_acquire_owned().ok()?;
        let updates = self.latest.subscribe();
        if matches!(*updates.borrow(), Update::Closed) {
            return None;
        }
        let listener = Listener { first: Some(format_event(&json())), updates, _slot: seat };
        Some(stream::unfold(listener, next_event).boxed())
    }
}

async fn next_event(mut listener: Listener) -> Option<(Bytes, Listener)> {
    if let Some(first) = listener.first.take() {
        return Some((first, listener));
    }
    let text = match tokio::time::timeout(HEARTBEAT_INTERVAL, listener.updates.changed()).await {
        Err(_) => Bytes::from_static(b":\n\n"),
        Ok(Err(_)) => return None,
        Ok(Ok(())) => match &*listener.updates.borrow_and_update() {
            Update::Event(event) => event.clone(),
            Update::None | Update::Closed => return None,
        },
    };
    Some((text, listener))
}

/// Formats an event. Compact JSON contains no line breaks, so a single `data` line is enough.
fn format_event(json: &str) -> Bytes {
    format!("data: {json}\n\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn listener_receives_state_latest_event_heartbeat_and_end() {
        let events = EventBroadcaster::default();
        events.broadcast(|| unreachable!("there are no listeners"));
        let mut listener = events.subscribe(|| "1".into()).unwrap();
        assert_eq!(listener.next().await.unwrap(), "data: 1\n\n");
        events.broadcast(|| "2".into());
        events.broadcast(|| "3".into());
        assert_eq!(listener.next().await.unwrap(), "data: 3\n\n", "a superseded event is skipped");
        let asked = tokio::time::Instant::now();
        assert_eq!(listener.next().await.unwrap(), ":\n\n");
        assert_eq!(asked.elapsed(), HEARTBEAT_INTERVAL);
        events.close();
        assert_eq!(listener.next().await, None);
        assert!(events.subscribe(|| "4".into()).is_none());
    }

    #[tokio::test]
    async fn listener_limit_is_enforced_until_one_leaves() {
        let events = EventBroadcaster::default();
        let mut listeners: Vec<_> = (0..LISTENERS_MAX).map(|_| events.subscribe(|| "1".into()).unwrap()).collect();
        assert!(events.subscribe(|| "1".into()).is_none());
        listeners.pop();
        assert_eq!(events.listener_count(), LISTENERS_MAX - 1);
        assert!(events.subscribe(|| "1".into()).is_some());
    }
}
