//! Sends live updates to the web UI as server-sent events. Each update is rendered once for all visitors, and once for
//! all administrators. A slow browser skips to the latest update, so events never queue up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::viewer::Visibility;

/// Maximum number of browsers that can receive live updates at the same time. Further requests receive a 503.
pub(super) const EVENT_STREAMS_MAX: usize = 64;

/// Interval at which an empty comment is sent on an idle event stream, so that proxies and browsers keep the stream
/// open.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// Broadcasts live updates to the browsers that show this node's web UI.
#[derive(Debug)]
pub struct EventBroadcaster {
    slots: Arc<Semaphore>,
    latest: watch::Sender<LatestEvent>,
}

#[derive(Debug, Clone)]
enum LatestEvent {
    None,
    Event { totals: Bytes, details: Bytes },
    Closed,
}

/// The state of one browser's stream of server-sent events.
struct EventStreamState {
    first: Option<Bytes>,
    visibility: Visibility,
    updates: watch::Receiver<LatestEvent>,
    _slot: OwnedSemaphorePermit,
}

impl Default for EventBroadcaster {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(EVENT_STREAMS_MAX)), latest: watch::Sender::new(LatestEvent::None) }
    }
}

impl EventBroadcaster {
    /// Sends an event to all connected browsers. If no browser is connected, `json` is not called.
    pub fn broadcast(&self, json: impl Fn(Visibility) -> String) {
        if self.connected_browser_count() > 0 {
            let [totals, details] = [Visibility::Totals, Visibility::Details].map(|it| format_event(&json(it)));
            self.latest.send_replace(LatestEvent::Event { totals, details });
        }
    }

    /// Ends the event streams of all connected browsers, and refuses new subscriptions.
    pub fn close(&self) {
        self.latest.send_replace(LatestEvent::Closed);
    }

    /// Returns the number of browsers that are connected to the event stream.
    pub fn connected_browser_count(&self) -> usize {
        self.latest.receiver_count()
    }

    /// Returns a stream of server-sent events for one browser, whose first event is the result of `json`. Returns
    /// `None` if too many browsers are connected, or if the broadcaster has been closed.
    pub(super) fn subscribe(
        &self,
        visibility: Visibility,
        json: impl FnOnce() -> String,
    ) -> Option<BoxStream<'static, Bytes>> {
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let updates = self.latest.subscribe();
        if matches!(*updates.borrow(), LatestEvent::Closed) {
            return None;
        }
        let state = EventStreamState { first: Some(format_event(&json())), visibility, updates, _slot: slot };
        Some(stream::unfold(state, next_event).boxed())
    }
}

async fn next_event(mut state: EventStreamState) -> Option<(Bytes, EventStreamState)> {
    if let Some(first) = state.first.take() {
        return Some((first, state));
    }
    let text = match tokio::time::timeout(HEARTBEAT_INTERVAL, state.updates.changed()).await {
        Err(_) => Bytes::from_static(b":\n\n"),
        Ok(Err(_)) => return None,
        Ok(Ok(())) => match &*state.updates.borrow_and_update() {
            LatestEvent::Event { details, .. } if state.visibility == Visibility::Details => details.clone(),
            LatestEvent::Event { totals, .. } => totals.clone(),
            LatestEvent::None | LatestEvent::Closed => return None,
        },
    };
    Some((text, state))
}

/// Formats JSON as a server-sent event. Compact JSON contains no line breaks, so a single `data` line is enough.
fn format_event(json: &str) -> Bytes {
    format!("data: {json}\n\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn event_stream_sends_initial_state_latest_update_and_heartbeats_until_closed() {
        let events = EventBroadcaster::default();
        events.broadcast(|_| unreachable!("there are no listeners"));
        let mut listener = events.subscribe(Visibility::Totals, || "1".into()).unwrap();
        assert_eq!(listener.next().await.unwrap(), "data: 1\n\n");
        events.broadcast(|_| "2".into());
        events.broadcast(|_| "3".into());
        assert_eq!(listener.next().await.unwrap(), "data: 3\n\n", "a superseded event is skipped");
        let idle_since = tokio::time::Instant::now();
        assert_eq!(listener.next().await.unwrap(), ":\n\n");
        assert_eq!(idle_since.elapsed(), HEARTBEAT_INTERVAL);
        events.close();
        assert_eq!(listener.next().await, None);
        assert!(events.subscribe(Visibility::Totals, || "4".into()).is_none());
    }

    #[tokio::test]
    async fn each_browser_gets_the_update_for_its_visibility() {
        let events = EventBroadcaster::default();
        let streams =
            [Visibility::Totals, Visibility::Details].map(|it| (it, events.subscribe(it, String::new).unwrap()));
        events.broadcast(|visibility| format!("{visibility:?}"));
        for (visibility, stream) in streams {
            assert_eq!(stream.skip(1).next().await.unwrap(), format!("data: {visibility:?}\n\n"));
        }
    }

    #[tokio::test]
    async fn new_event_stream_is_refused_at_the_limit_until_another_stream_ends() {
        let events = EventBroadcaster::default();
        let mut listeners: Vec<_> =
            (0..EVENT_STREAMS_MAX).map(|_| events.subscribe(Visibility::Totals, || "1".into()).unwrap()).collect();
        assert!(events.subscribe(Visibility::Totals, || "1".into()).is_none());
        listeners.pop();
        assert_eq!(events.connected_browser_count(), EVENT_STREAMS_MAX - 1);
        assert!(events.subscribe(Visibility::Totals, || "1".into()).is_some());
    }
}
