//! Lets a hook send a package manager's requests for metadata before the package manager gets to them, so that the
//! requests of one command wait for upstream together.
//!
//! An early request is handled like the package manager's own, and its response is set aside. Only the first request of
//! the same run for the same URL can get that response, unless it is the 404 for an optional file. The node thus
//! contacts upstream after the command has begun, and again for a retry.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE, RANGE};
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::client::ClientService;
use super::hook_urls::top_level_metadata_for_optional_file;
use crate::content::{KeyHash, Url};
use crate::family::{ContentClass, classify_url};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::proxy::hook_target::HookRun;
use crate::proxy::{ClientRequest, ProxyResponse, ResponseContent};
use crate::rules::carries_credentials;
use crate::rules::packages::RequestDirectives;
use crate::telemetry::Outcome;
use crate::upstream::run_of_request;

/// How long after an early request its response can be used. A command may wait at a prompt for hours.
const LIFETIME: Duration = Duration::from_secs(60);

/// A response can keep a file open. While the table is full, each request waits for upstream itself.
const ENTRIES_MAX: usize = 2048;

/// The client's address, its run, the URL on the mirror, and the method.
type EarlyKey = (IpAddr, HookRun, KeyHash, Method);

/// An early request, and the response that was set aside.
pub struct EarlyResponse(ClientRequest, ProxyResponse);

/// The files that each run has recently requested, early or not.
pub struct EarlyRequests<T>(Arc<Mutex<HashMap<EarlyKey, Entry<T>>>>);

struct Entry<T> {
    requested_at: Timestamp,
    /// `None` once the package manager has sent its own request.
    response: Option<oneshot::Receiver<T>>,
}

impl<T> Default for EarlyRequests<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Send + 'static> EarlyRequests<T> {
    /// Registers an early request, and returns where to set its response aside. Returns `None` if the run has already
    /// requested the file, because the response could then only take the place of a retry.
    fn begin(&self, key: EarlyKey, now: Timestamp) -> Option<oneshot::Sender<T>> {
        let mut entries = self.0.lock();
        if entries.contains_key(&key) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        self.insert(&mut entries, key, Entry { requested_at: now, response: Some(receiver) });
        Some(sender)
    }

    /// Registers the package manager's own request, and returns the response to the early one if that is still unused.
    fn take(&self, key: EarlyKey, now: Timestamp) -> Option<oneshot::Receiver<T>> {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(&key) else {
            self.insert(&mut entries, key, Entry { requested_at: now, response: None });
            return None;
        };
        // The timer that removes the entry stops while the machine sleeps.
        entry.response.take().filter(|_| now.since(entry.requested_at) < LIFETIME)
    }

    /// Sets a response aside again, for the rest of its lifetime.
    fn put_back(&self, key: &EarlyKey, response: T) {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(response);
        if let Some(entry) = self.0.lock().get_mut(key) {
            entry.response = Some(receiver);
        }
    }

    fn insert(&self, entries: &mut HashMap<EarlyKey, Entry<T>>, key: EarlyKey, entry: Entry<T>) {
        if entries.len() >= ENTRIES_MAX {
            return;
        }
        entries.insert(key.clone(), entry);
        let table = self.0.clone();
        tasks::spawn("expire an early request", async move {
            tokio::time::sleep(LIFETIME).await;
            table.lock().remove(&key);
        });
    }
}

/// Returns whether `url` is metadata that only upstream can confirm.
pub(super) fn can_be_requested_early(url: &Url) -> bool {
    classify_url(url).class == ContentClass::MutableMetadata
}

/// Returns whether the response to a request with the headers `early` is also right for one with the headers `own`.
fn is_equivalent(early: &HeaderMap, own: &HeaderMap) -> bool {
    let conditions = [IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, IF_NONE_MATCH, IF_MATCH, RANGE];
    let has_same_conditions = conditions.iter().all(|name| early.get_all(name) == own.get_all(name));
    let has_credentials = early.keys().chain(own.keys()).any(carries_credentials);
    let early = RequestDirectives::from_headers(early);
    let own = RequestDirectives::from_headers(own);
    let is_as_strict = early.revalidate || !own.revalidate;
    has_same_conditions && is_as_strict && early.only_if_cached == own.only_if_cached && !has_credentials
}

impl ClientService {
    /// Handles an early request for the file at `url`. The hook learns only whether the node can serve that file.
    pub(super) async fn serve_early_request(&self, request: ClientRequest, url: &Url, run: HookRun) -> ProxyResponse {
        let client = request.client.filter(|_| request.method == Method::GET);
        let begin =
            |method| self.early_requests.begin((client?.address(), run, url.key_hash(), method), self.clock.now());
        let (Some(client), Some(sender)) = (client, begin(Method::GET)) else {
            let text = "An early request must be a GET, and the run's first request for its file.\n";
            return ProxyResponse::text(StatusCode::CONFLICT, text, Outcome::Own);
        };
        let head_sender = begin(Method::HEAD);

        let response = self.serve_confirmed_or_redirect(&request, url, Some(run)).await;
        let status = if response.delivers_file() { StatusCode::OK } else { StatusCode::FAILED_DEPENDENCY };
        if response.delivers_file() {
            self.snapshots.record_revalidation_for(client.in_run(run.id), &request.key).await;
        }

        // After an update, libzypp tests with a HEAD request that the file exists.
        if let Some(head_sender) = head_sender.filter(|_| response.status == StatusCode::OK) {
            let head = with_content(&response, ResponseContent::Empty);
            let _ = head_sender.send(EarlyResponse(request.clone(), head));
        }
        match &response.content {
            // An unread response would occupy a connection to the mirror, which the command may need for another file.
            ResponseContent::Streamed(..) | ResponseContent::PassedThrough(_) => {}
            content => {
                if let Some(download) = content.download() {
                    download.keep_running();
                }
                let _ = sender.send(EarlyResponse(request, response));
            }
        }
        ProxyResponse::text(status, "", Outcome::Own)
    }

    /// Returns the response that was set aside for `request`, after waiting for it if necessary.
    pub(super) async fn take_early_response(
        &self,
        request: &ClientRequest,
        url: &Url,
        run_in_url: Option<HookRun>,
    ) -> Option<ProxyResponse> {
        // dnf names its cache after the URL, which therefore cannot contain the run.
        let run_in_user_agent = || Some(HookRun { id: run_of_request(&request.headers)?, accepts_held_update: false });
        let run = run_in_url.or_else(run_in_user_agent)?;
        let client = request.client.filter(|_| can_be_requested_early(url))?;
        let key = (client.address(), run, url.key_hash(), request.method.clone());
        let pending = self.early_requests.take(key.clone(), self.clock.now())?;
        let EarlyResponse(early, response) = pending.await.ok()?;
        if !is_equivalent(&early.headers, &request.headers) {
            tracing::debug!(%url, "discarding an early response, because the client's own request differs");
            return None;
        }

        tracing::debug!(%url, "serving the response to an early request");
        request.requester.join(&early.requester);
        if let Some(early_client) = early.client.filter(|_| request.method == Method::GET && response.delivers_file()) {
            self.snapshots.copy_served_version(&request.key, early_client, client);
        }

        // libzypp requests an optional file again after an update. That is no retry, because it has accepted the 404.
        if let ResponseContent::Text(text) = &response.content
            && response.status == StatusCode::NOT_FOUND
            && top_level_metadata_for_optional_file(url).is_some()
        {
            self.early_requests
                .put_back(&key, EarlyResponse(early, with_content(&response, ResponseContent::Text(text.clone()))));
        }
        Some(response)
    }
}

fn with_content(response: &ProxyResponse, content: ResponseContent) -> ProxyResponse {
    ProxyResponse { headers: response.headers.clone(), content, from: response.from.clone(), ..*response }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(machine: u8, id: u64, file: &str) -> EarlyKey {
        (
            IpAddr::from([192, 0, 2, machine]),
            HookRun { id, accepts_held_update: false },
            KeyHash::of(file.as_bytes()),
            Method::GET,
        )
    }

    fn table_with_one_response() -> EarlyRequests<()> {
        let table = EarlyRequests::default();
        table.begin(key(1, 1, "a"), Timestamp(0)).unwrap().send(()).unwrap();
        table
    }

    #[tokio::test(start_paused = true)]
    async fn response_serves_one_request_of_its_own_run() {
        let table = table_with_one_response();
        for other in [key(2, 1, "a"), key(1, 2, "a"), key(1, 1, "b")] {
            assert!(table.take(other, Timestamp(1)).is_none());
        }
        assert!(table.take(key(1, 1, "a"), Timestamp(1)).unwrap().await.is_ok());
        assert!(table.take(key(1, 1, "a"), Timestamp(2)).is_none(), "a retry");
    }

    #[tokio::test(start_paused = true)]
    async fn early_request_that_comes_late_is_refused() {
        let table = EarlyRequests::<()>::default();
        assert!(table.take(key(1, 1, "a"), Timestamp(0)).is_none());
        assert!(table.begin(key(1, 1, "a"), Timestamp(1)).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn response_expires_after_a_minute_by_either_clock() {
        assert!(table_with_one_response().take(key(1, 1, "a"), Timestamp(59_999)).is_some());
        assert!(table_with_one_response().take(key(1, 1, "a"), Timestamp(60_000)).is_none());
        let table = table_with_one_response();
        tokio::time::sleep(LIFETIME + Duration::from_secs(1)).await;
        assert!(table.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_sets_no_response_aside() {
        let table = EarlyRequests::default();
        let set_aside = |id| table.begin(key(1, id, "a"), Timestamp(0)).unwrap().send(()).is_ok();
        assert_eq!((0..2 * ENTRIES_MAX as u64).filter(|id| set_aside(*id)).count(), ENTRIES_MAX);
    }

    #[test]
    fn early_request_must_have_the_same_conditions_and_be_as_strict() {
        let headers = |line: &'static str| -> HeaderMap {
            let header = line.split_once(": ");
            header.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).into_iter().collect()
        };
        for (early, own, expected) in [
            ("", "accept: */*", true),
            ("if-modified-since: a", "if-modified-since: a", true),
            ("if-modified-since: a", "if-modified-since: b", false),
            ("if-modified-since: a", "", false),
            ("", "range: bytes=1-", false),
            ("cache-control: max-age=0", "", true),
            ("", "cache-control: max-age=0", false),
            ("", "authorization: a", false),
        ] {
            assert_eq!(is_equivalent(&headers(early), &headers(own)), expected, "{early} / {own}");
        }
    }
}
