//! Keeps pacman waiting for a database whose request the node is still handling.
//!
//! pacman gives up after ten seconds without data, and then takes the database from its next mirror, which may lag. The
//! node can need longer than a direct request, for example because it first waits for another client's request or for a
//! peer. A redirect restarts pacman's timer, so the node redirects pacman to `/-/live/again-ID/…`, where it gets the
//! response to its first request. A redirect to the mirror would fail a client without internet access.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{CACHE_CONTROL, LOCATION};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::content::KeyHash;
use crate::os::tasks;
use crate::proxy::ProxyResponse;
use crate::proxy::hook_target::split_repetition;
use crate::telemetry::Outcome;
use crate::upstream::ClientPresence;

/// This is longer than the usual wait for a silent mirror, and shorter than pacman's timeout.
const REDIRECT_DELAY: Duration = Duration::from_secs(9);

/// How long a redirected request is kept for its repetition. A connection needs longer to cause another redirect, so
/// the number of connections bounds the table.
const KEPT_FOR: Duration = Duration::from_secs(5);

type Handling = BoxFuture<'static, ProxyResponse>;

/// The client's address, the hash of the path after the ID, and the ID.
type RepetitionKey = (IpAddr, KeyHash, u64);

struct RedirectedRequest {
    handling: Handling,
    /// Keeps the client's place in the mirror's queue.
    presence: Option<ClientPresence>,
}

/// The requests whose clients are following a redirect to the node itself.
#[derive(Default)]
pub struct RepeatedRequests {
    next_id: AtomicU64,
    redirected: Arc<Mutex<HashMap<RepetitionKey, RedirectedRequest>>>,
}

impl RepeatedRequests {
    /// Returns the response from `handling`, or a redirect if that takes long. `target` is the path and query of a live
    /// URL. If the node has redirected the client there, the earlier request replaces `handling` and `presence`.
    pub(super) async fn respond_or_redirect(
        &self,
        client: IpAddr,
        target: &str,
        presence: &mut Option<ClientPresence>,
        mut handling: Handling,
    ) -> ProxyResponse {
        let Some((id, rest)) = target.strip_prefix("/-/live/").map(split_repetition) else { return handling.await };
        let key_for = |id| (client, KeyHash::of(rest.as_bytes()), id);
        let earlier = id.and_then(|id| self.redirected.lock().remove(&key_for(id)));
        if let Some(earlier) = earlier {
            handling = earlier.handling;
            *presence = earlier.presence;
        }
        if let Ok(response) = timeout(REDIRECT_DELAY, &mut handling).await {
            return response;
        }

        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let Ok(location) = HeaderValue::try_from(format!("/-/live/again-{id:x}/{rest}")) else { return handling.await };
        self.keep(
            key_for(id),
            RedirectedRequest { handling: continue_in_background(handling), presence: presence.take() },
        );
        // The relay of pacman's hook takes a 302 for a redirect to the mirror.
        let mut redirect = ProxyResponse::text(StatusCode::TEMPORARY_REDIRECT, "", Outcome::Own);
        redirect.headers.extend([(LOCATION, location), (CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
        redirect
    }

    fn keep(&self, key: RepetitionKey, request: RedirectedRequest) {
        self.redirected.lock().insert(key, request);
        let table = self.redirected.clone();
        tasks::spawn("expire a redirected request", async move {
            sleep(KEPT_FOR).await;
            let _dropped_without_the_lock = table.lock().remove(&key);
        });
    }
}

/// Lets `handling` advance while nobody awaits the result, because other clients can share its fetch. Dropping the result
/// cancels it.
fn continue_in_background(handling: Handling) -> Handling {
    let (mut sender, receiver) = oneshot::channel();
    tasks::spawn("handle a redirected request", async move {
        tokio::select! {
            response = handling => drop(sender.send(response)),
            () = sender.closed() => {}
        }
    });
    let aborted = |_| ProxyResponse::from_reason(StatusCode::BAD_GATEWAY, "the first request has been aborted");
    receiver.map(move |response| response.unwrap_or_else(aborted)).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: [u8; 4] = [192, 0, 2, 1];
    const TARGET: &str = "/-/live/example.org/core/core.db";

    /// Sends a request whose own handling ends with `status` after `seconds`. Returns the status and the `Location`.
    async fn send(table: &RepeatedRequests, client: [u8; 4], target: &str, seconds: u64, status: u16) -> (u16, String) {
        let response = ProxyResponse::text(StatusCode::from_u16(status).unwrap(), "", Outcome::Miss);
        let handling = sleep(Duration::from_secs(seconds)).map(|()| response).boxed();
        let response = table.respond_or_redirect(client.into(), target, &mut None, handling).await;
        let location = response.headers.get(LOCATION).map_or("", |location| location.to_str().unwrap());
        (response.status.as_u16(), location.into())
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_follows_the_redirects_gets_the_response_to_its_first_request() {
        let table = RepeatedRequests::default();
        assert_eq!(send(&table, CLIENT, TARGET, 8, 200).await.0, 200);

        let first = send(&table, CLIENT, TARGET, 20, 200).await;
        assert_eq!(first, (307, "/-/live/again-0/example.org/core/core.db".into()));
        let second = send(&table, CLIENT, &first.1, 0, 404).await;
        assert_eq!(second, (307, "/-/live/again-1/example.org/core/core.db".into()));
        assert_eq!(send(&table, CLIENT, &second.1, 0, 404).await.0, 200);
    }

    #[tokio::test(start_paused = true)]
    async fn response_is_kept_only_briefly_and_for_one_request_from_the_same_address() {
        let table = RepeatedRequests::default();
        let (_, location) = send(&table, CLIENT, TARGET, 10, 200).await;
        assert_eq!(send(&table, [192, 0, 2, 2], &location, 0, 404).await.0, 404);
        assert_eq!(send(&table, CLIENT, TARGET, 0, 404).await.0, 404);
        assert_eq!(send(&table, CLIENT, &location.replace("core.db", "extra.db"), 0, 404).await.0, 404);
        assert_eq!(send(&table, CLIENT, &location, 0, 404).await.0, 200);
        assert_eq!(send(&table, CLIENT, &location, 0, 404).await.0, 404);

        let (_, location) = send(&table, CLIENT, TARGET, 10, 200).await;
        sleep(2 * KEPT_FOR).await;
        assert_eq!(send(&table, CLIENT, &location, 0, 404).await.0, 404);
    }
}
