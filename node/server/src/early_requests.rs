//! Lets a hook send a package manager's requests for metadata before the package manager gets to them, so that the
//! requests of one command wait for upstream together.
//!
//! An early request is handled like the package manager's own, and its response is set aside. Only the first request of
//! the same run for the same URL can get that response, unless it is the 404 for an optional file. The node thus
//! contacts upstream after the command has begun, and again for a retry.
//!
//! A mirror may refuse requests only because they arrive together, which the package manager alone would not have caused.
//! A prompt refusal that overlaps with an early request from the same address to the same host is therefore not final.
//! The node sends the request again when the package manager needs it, and after those early requests have ended.
//!
//! pacman requests a database's signature once the database has arrived, but often notices that only when another
//! download ends. Its hook therefore lets the node send that request at the moment at which it serves the database.

use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use http::header::{IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE, RANGE};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::family::{ContentClass, Family, classify_url};
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::rules::carries_credentials;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::{KeyHash, Url};
use imirror_protocol::download::timeouts::SILENT_MIRROR;
use imirror_proxy::hook_target::HookRun;
use imirror_proxy::{ClientRequest, ProxyResponse, ResponseContent};
use imirror_upstream::run_of_request;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::client::ClientService;
use super::hook_urls::{MirrorAttempt, top_level_metadata_for_optional_file};
use super::stale_metadata::is_unconfirmed;

/// How long after an early request its response can be used. A command may wait at a prompt for hours.
const LIFETIME: Duration = Duration::from_secs(60);

/// A response can keep a file open. While the table is full, each request waits for upstream itself.
const ENTRIES_MAX: usize = 2048;
const ENTRIES_PER_ADDRESS_MAX: usize = 256;

/// The largest uncached response that is set aside in memory.
const BUFFERED_BYTES_MAX: u64 = 256 * 1024;

/// How long a repetition waits for early requests. The clients behind one address may never stop sending them.
const OVERLAP_TIMEOUT: Duration = Duration::from_secs(10);

/// The client's address, its run, the URL on the mirror, and the method.
type EarlyKey = (IpAddr, HookRun, KeyHash, Method);

/// The result of an early request.
pub enum EarlyResponse {
    /// The request, and the response that was set aside.
    Usable(Box<ClientRequest>, ProxyResponse),
    /// The request was running during this period, and may have failed because of other requests.
    Refused(RangeInclusive<Timestamp>),
}

/// The two ends of a registered early request. Dropping `ended_at` also ends the request.
struct Registration<T> {
    response: oneshot::Sender<T>,
    ended_at: watch::Sender<Option<Timestamp>>,
}

/// The files that each run has recently requested, early or not.
pub struct EarlyRequests<T>(Arc<Mutex<HashMap<EarlyKey, Entry<T>>>>);

struct Entry<T> {
    requested_at: Timestamp,
    /// `None` once the package manager has sent its own request.
    response: Option<oneshot::Receiver<T>>,
    /// For a request that a hook has sent, the mirror's host and the time at which the request has ended.
    early: Option<(Box<str>, watch::Receiver<Option<Timestamp>>)>,
}

impl<T> Default for EarlyRequests<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Send + 'static> EarlyRequests<T> {
    /// Registers an early request, and returns where to set its response aside. Returns `None` if the run has already
    /// requested the file, because the response could then only take the place of a retry, or if the table is full.
    ///
    /// `host` is the mirror of a hook's request. It is `None` for a signature that the node requests in pacman's place.
    /// pacman would have sent that request too, so it cannot cause the mirror to refuse other requests.
    fn begin(&self, key: EarlyKey, host: Option<&str>, now: Timestamp) -> Option<Registration<T>> {
        let mut entries = self.0.lock();
        if entries.contains_key(&key) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let (ended_at, end) = watch::channel(None);
        let entry = Entry { requested_at: now, response: Some(receiver), early: host.map(|host| (host.into(), end)) };
        self.insert(&mut entries, key, entry).then_some(Registration { response: sender, ended_at })
    }

    /// Returns when each recent early request from `address` to `host` has begun, and a receiver for its end.
    fn sent_to(&self, address: IpAddr, host: &str) -> Vec<(Timestamp, watch::Receiver<Option<Timestamp>>)> {
        let entries = self.0.lock();
        let matching = entries.iter().filter(|(key, _)| key.0 == address).filter_map(|(_, entry)| {
            let (_, end) = entry.early.as_ref().filter(|(early_host, _)| **early_host == *host)?;
            Some((entry.requested_at, end.clone()))
        });
        matching.collect()
    }

    /// Waits until no early request from `address` to `host` is running. If one has overlapped with `attempt`, returns
    /// the period in which the host may have refused requests for that reason.
    async fn wait_for_overlap(
        &self,
        address: IpAddr,
        host: &str,
        attempt: RangeInclusive<Timestamp>,
    ) -> Option<RangeInclusive<Timestamp>> {
        let running = || self.sent_to(address, host).into_iter().find(|(_, end)| end.has_changed().is_ok());
        let all_ended = async {
            while let Some((_, mut end)) = running() {
                while end.changed().await.is_ok() {}
            }
        };
        let _ = tokio::time::timeout(OVERLAP_TIMEOUT, all_ended).await;

        let (began_at, ended_at) = attempt.into_inner();
        let requests = self.sent_to(address, host);
        let first_start = requests.iter().map(|(start, _)| *start).min()?;
        let last_end = requests.iter().map(|(_, end)| end.borrow().unwrap_or(ended_at)).max()?;
        (last_end >= began_at).then(|| first_start.min(began_at)..=last_end.max(ended_at))
    }

    /// Registers the package manager's own request, and returns the response to the early one if that is still unused.
    fn take(&self, key: EarlyKey, now: Timestamp) -> Option<oneshot::Receiver<T>> {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(&key) else {
            self.insert(&mut entries, key, Entry { requested_at: now, response: None, early: None });
            return None;
        };
        // The timer that removes the entry stops while the machine sleeps.
        let is_current = now.since(entry.requested_at) < LIFETIME;
        let response = entry.response.take();
        if is_current { response } else { None }
    }

    /// Sets a response aside again, for the rest of its lifetime.
    fn put_back(&self, key: &EarlyKey, response: T) {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(response);
        if let Some(entry) = self.0.lock().get_mut(key) {
            entry.response = Some(receiver);
        }
    }

    /// Returns false if the table is full, or if the address has used up its share.
    fn insert(&self, entries: &mut HashMap<EarlyKey, Entry<T>>, key: EarlyKey, entry: Entry<T>) -> bool {
        if entries.len() >= ENTRIES_MAX || entries.keys().filter(|it| it.0 == key.0).count() >= ENTRIES_PER_ADDRESS_MAX
        {
            return false;
        }
        entries.insert(key.clone(), entry);
        let table = self.0.clone();
        tasks::spawn("expire an early request", async move {
            tokio::time::sleep(LIFETIME).await;
            table.lock().remove(&key);
        });
        true
    }
}

/// Returns whether `url` is metadata that only upstream can confirm.
pub(super) fn can_be_requested_early(url: &Url) -> bool {
    classify_url(url).class == ContentClass::MutableMetadata
}

/// Returns whether the response to a request with the headers `early` is also right for one with the headers `own`.
fn is_equivalent(early: &HeaderMap, own: &HeaderMap) -> bool {
    let is_same = |name| early.get_all(&name) == own.get_all(&name);
    // Any client must accept the whole file in response to `If-Modified-Since`. pacman 6.0 sends that for a signature.
    let has_same_conditions = [IF_UNMODIFIED_SINCE, IF_NONE_MATCH, IF_MATCH, RANGE].into_iter().all(is_same)
        && (is_same(IF_MODIFIED_SINCE) || !early.contains_key(IF_MODIFIED_SINCE));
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
        let begin = |method| {
            self.early_requests.begin(
                (client?.address(), run, url.key_hash(), method),
                Some(url.host()),
                self.clock.now(),
            )
        };
        let (Some(client), Some(Registration { response: sender, ended_at })) = (client, begin(Method::GET)) else {
            let text = "The request is not a GET, the run has already requested the file, or there are too many early requests.\n";
            return ProxyResponse::text(StatusCode::CONFLICT, text, Outcome::Own);
        };
        let head_sender = begin(Method::HEAD).map(|head| {
            head.ended_at.send_replace(Some(self.clock.now()));
            head.response
        });

        let attempt = self.ask_mirror(&request).await;
        if self.may_be_caused_by_overlap(&request, &attempt) {
            ended_at.send_replace(Some(*attempt.period.end()));
            let _ = sender.send(EarlyResponse::Refused(attempt.period));
            return ProxyResponse::text(StatusCode::SERVICE_UNAVAILABLE, "", Outcome::Own);
        }
        let response = self.prepare_early_response(&request, url, run, attempt).await;
        ended_at.send_replace(Some(self.clock.now()));
        let status = if response.delivers_file() { StatusCode::OK } else { StatusCode::FAILED_DEPENDENCY };
        if response.delivers_file() {
            self.snapshots.refreshes.record_revalidation_for(client.in_run(run.id), &request.key).await;
        }

        // After an update, libzypp tests with a HEAD request that the file exists.
        let head_sender = if response.status == StatusCode::OK { head_sender } else { None };
        if let Some(head_sender) = head_sender {
            let head = with_content(&response, ResponseContent::Empty);
            let _ = head_sender.send(EarlyResponse::Usable(request.clone().into(), head));
        }
        set_aside(sender, request, response);
        ProxyResponse::text(status, "", Outcome::Own)
    }

    /// Requests the signature of the pacman database at `url`, if `response` delivers or confirms a cached copy of that
    /// database. pacman's hook names its `run` in a live URL only if pacman will request the signature.
    pub(super) fn request_database_signature_early(
        self: &Arc<Self>,
        database: &ClientRequest,
        url: &Url,
        run: HookRun,
        response: &ProxyResponse,
    ) {
        let is_complete = response.delivers_file() && !is_unread(response) && response.content.download().is_none();
        if !is_complete || database.method != Method::GET || classify_url(url).family != Some(Family::Arch) {
            return;
        }
        let Some(MetadataSignature::Detached(url)) = MetadataSignature::for_metadata_url(url) else { return };
        let Some(address) = database.client.map(|client| client.address()) else { return };
        let file = self.file_on_mirror(url.clone());
        let Ok(admitted) = self.admit(address, &Method::GET, &file) else { return };
        let key = (address, run, url.key_hash(), Method::GET);
        let Some(registration) = self.early_requests.begin(key, None, self.clock.now()) else { return };

        let request = ClientRequest {
            url: file.upstream_url(),
            key: file.resolved.key,
            sources: file.resolved.sources,
            needs_new_confirmation: false,
            requester: database.requester.to_next_request(admitted),
            ..database.as_unconditional_get()
        };
        let service = self.clone();
        tasks::spawn("request a database's signature early", async move {
            let _presence = request.requester.presence();
            let attempt = service.ask_mirror(&request).await;
            let response = service.prepare_early_response(&request, &url, run, attempt).await;
            set_aside(registration.response, request, response);
        });
    }

    /// Builds the client's response from `attempt`. A small uncached body is read into memory, so that it can be kept.
    async fn prepare_early_response(
        &self,
        request: &ClientRequest,
        url: &Url,
        run: HookRun,
        attempt: MirrorAttempt,
    ) -> ProxyResponse {
        let mut response = self.confirmed_or_redirect(request, url, Some(run), attempt).await;
        if response.status == StatusCode::OK && is_unread(&response) {
            // After an error, the response is still unread, and `set_aside` drops it.
            let _ = self.proxy.responder.buffer_body(&mut response, BUFFERED_BYTES_MAX).await;
        } else if response.status == StatusCode::NOT_MODIFIED {
            response.content = ResponseContent::Empty;
        }
        response
    }

    /// Serves the package manager's own request for the file at `url`, which is not a package.
    pub(super) async fn serve_live_metadata(
        &self,
        request: &ClientRequest,
        url: &Url,
        run: Option<HookRun>,
    ) -> ProxyResponse {
        let (period, refusal) = match self.take_early_response(request, url, run).await {
            Some(EarlyResponse::Usable(_, response)) => return response,
            Some(EarlyResponse::Refused(period)) => (period, None),
            None => {
                let attempt = self.ask_mirror(request).await;
                if !self.may_be_caused_by_overlap(request, &attempt) {
                    return self.confirmed_or_redirect(request, url, run, attempt).await;
                }
                (attempt.period.clone(), Some(attempt))
            }
        };

        let overlap = match request.client {
            Some(client) => self.early_requests.wait_for_overlap(client.address(), url.host(), period).await,
            None => None,
        };
        if let Some(overlap) = &overlap {
            tracing::debug!(%url, "repeating a request that has failed together with early requests");
            request.sources.iter().for_each(|source| self.host_health.forget_failures_during(source, overlap));
        }
        let attempt = match refusal {
            Some(refusal) if overlap.is_none() => refusal,
            _ => Box::pin(self.ask_mirror(request)).await,
        };
        self.confirmed_or_redirect(request, url, run, attempt).await
    }

    /// Returns whether a limit on concurrent requests can explain the result. An attempt that took long is final, because
    /// the client would time out during another.
    fn may_be_caused_by_overlap(&self, request: &ClientRequest, attempt: &MirrorAttempt) -> bool {
        if attempt.period.end().since(*attempt.period.start()) >= SILENT_MIRROR {
            return false;
        }
        let is_refusal =
            |response: &ProxyResponse| response.may_indicate_server_overload() || is_unconfirmed(request, response);
        attempt.response.as_ref().is_ok_and(is_refusal)
    }

    /// Returns the result that was set aside for `request`, after waiting for it if necessary.
    async fn take_early_response(
        &self,
        request: &ClientRequest,
        url: &Url,
        run_in_url: Option<HookRun>,
    ) -> Option<EarlyResponse> {
        // dnf names its cache after the URL, which therefore cannot contain the run.
        let run_in_user_agent = || Some(HookRun { id: run_of_request(&request.headers)?, is_for_one_file: false });
        let run = run_in_url.or_else(run_in_user_agent)?;
        if !can_be_requested_early(url) {
            return None;
        }
        let client = request.client?;
        let key = (client.address(), run, url.key_hash(), request.method.clone());
        let pending = self.early_requests.take(key.clone(), self.clock.now())?;
        let (early, mut response) = match pending.await.ok()? {
            EarlyResponse::Usable(early, response) => (early, response),
            refused => return Some(refused),
        };
        if !is_equivalent(&early.headers, &request.headers) {
            tracing::debug!(%url, "discarding an early response, because the client's own request differs");
            return None;
        }

        tracing::debug!(%url, "serving the response to an early request");
        request.requester.join(&early.requester);
        if let Some(reader) = response.content.reader_mut() {
            reader.set_unclaimed(false);
        }
        if request.method == Method::GET
            && response.delivers_file()
            && let Some(early_client) = early.client
        {
            self.snapshots.refreshes.copy_served_version(&request.key, early_client, client);
        }

        // libzypp requests an optional file again after an update. That is no retry, because it has accepted the 404.
        if let ResponseContent::Text(text) = &response.content
            && response.status == StatusCode::NOT_FOUND
            && top_level_metadata_for_optional_file(url).is_some()
        {
            self.early_requests.put_back(
                &key,
                EarlyResponse::Usable(early.clone(), with_content(&response, ResponseContent::Text(text.clone()))),
            );
        }
        Some(EarlyResponse::Usable(early, response))
    }
}

/// Keeps `response` for the package manager. An unread response is dropped instead, because it would occupy a connection
/// to the mirror, which the command may need for another file.
fn set_aside(sender: oneshot::Sender<EarlyResponse>, request: ClientRequest, mut response: ProxyResponse) {
    if is_unread(&response) {
        return;
    }
    if let Some(download) = response.content.download() {
        download.keep_running();
    }
    if let Some(reader) = response.content.reader_mut() {
        reader.set_unclaimed(true);
    }
    let _ = sender.send(EarlyResponse::Usable(request.into(), response));
}

fn is_unread(response: &ProxyResponse) -> bool {
    matches!(response.content, ResponseContent::Streamed(..) | ResponseContent::PassedThrough(_))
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
            HookRun { id, is_for_one_file: false },
            KeyHash::of(file.as_bytes()),
            Method::GET,
        )
    }

    fn table_with_one_response() -> EarlyRequests<()> {
        let table = EarlyRequests::default();
        table.begin(key(1, 1, "a"), Some("host"), Timestamp(0)).unwrap().response.send(()).unwrap();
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
        assert!(table.begin(key(1, 1, "a"), Some("host"), Timestamp(1)).is_none());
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
    async fn early_requests_are_limited_for_each_address_and_in_total() {
        let table = EarlyRequests::<()>::default();
        let fill =
            |machine| (0..300).filter_map(|id| table.begin(key(machine, id, "a"), Some("host"), Timestamp(0))).count();
        assert_eq!([1, 2].map(fill), [ENTRIES_PER_ADDRESS_MAX; 2]);
        assert_eq!((3..12).map(fill).sum::<usize>(), ENTRIES_MAX - 2 * ENTRIES_PER_ADDRESS_MAX);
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
            ("", "if-modified-since: a", true),
            ("", "range: bytes=1-", false),
            ("cache-control: max-age=0", "", true),
            ("", "cache-control: max-age=0", false),
            ("", "authorization: a", false),
        ] {
            assert_eq!(is_equivalent(&headers(early), &headers(own)), expected, "{early} / {own}");
        }
    }
}
