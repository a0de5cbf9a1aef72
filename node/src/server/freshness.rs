//! Tells a package manager hook whether the node's copy of a repository's metadata is current. A hook that learns of a
//! stale copy tries upstream itself. For clients without a hook, `stale_metadata.rs` decides instead.

use std::net::IpAddr;
use std::time::Duration;

use http::header::{CACHE_CONTROL, LOCATION};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use quick_cache::sync::Cache;

use super::admission::NamedFile;
use super::client::ClientService;
use crate::content::{KeyHash, Url};
use crate::family::{ContentClass, classify_url};
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::proxy::target::ParsedTarget;
use crate::proxy::{ClientRequest, ProxyResponse};
use crate::repository::ResolvedUrl;
use crate::rules::access::Route;
use crate::telemetry::Outcome;
use crate::upstream::UnadmittedRequester;

/// Metadata that upstream has confirmed within this time is not revalidated again, unless the client has received a
/// stale copy. A hook's query usually follows its download immediately, and should not cost a second round trip.
const JUST_REVALIDATED_WINDOW: Duration = Duration::from_millis(500);

/// A stale response that has taken this long shows that upstream is silent. Any other failure is cheap to repeat.
const SILENT_UPSTREAM_WAIT_MIN: Duration = Duration::from_secs(4);

/// How long a client's wait is remembered. This covers the hook's own attempt to reach upstream.
const WAIT_LIFETIME: Duration = Duration::from_secs(15);
const REMEMBERED_FAILURES_MAX: usize = 4096;

/// The header that states when upstream last confirmed a stale copy, in milliseconds since 1970. If all mirrors of a
/// repository fail, a hook chooses the most recent copy.
const REVALIDATED_AT_HEADER: &str = "imirror-revalidated-at";

/// Remembers for which clients and URLs upstream has just failed. A hook both downloads a file and queries its
/// freshness. It must get the same result for both, and should wait no longer than a client without a hook.
pub struct RecentFailures {
    /// The stale responses that no query has followed yet.
    stale_responses: Cache<(IpAddr, KeyHash), ()>,
    /// When each client last waited in vain for a response from upstream.
    waits: Cache<(IpAddr, KeyHash), Wait>,
}

#[derive(Clone, Copy)]
struct Wait {
    ended_at: Timestamp,
    /// Whether the client has been informed that the copy is stale.
    is_reported: bool,
}

impl Default for RecentFailures {
    fn default() -> Self {
        Self { stale_responses: Cache::new(REMEMBERED_FAILURES_MAX), waits: Cache::new(REMEMBERED_FAILURES_MAX) }
    }
}

impl ClientService {
    /// Serves a request without a body. Metadata that has just been reported to `client` as stale is served without
    /// another wait for upstream.
    pub(super) async fn handle_with_one_wait(&self, mut request: ClientRequest, client: IpAddr) -> ProxyResponse {
        let key = (client, request.url.key_hash());
        let started_at = self.clock.now();
        let is_known_stale =
            self.recent_wait(client, &request.url, &request.key).await.is_some_and(|wait| wait.is_reported);
        if is_known_stale {
            request.headers.insert(CACHE_CONTROL, HeaderValue::from_static("only-if-cached"));
            request.line = None;
        }
        let mut response = self.proxy.handle(request, None).await;
        if is_known_stale && response.outcome == Outcome::Hit {
            response.outcome = Outcome::Stale;
        }
        let ended_at = self.clock.now();
        if response.outcome == Outcome::Stale {
            self.recent_failures.stale_responses.insert(key, ());
            if ended_at.since(started_at) >= SILENT_UPSTREAM_WAIT_MIN {
                self.recent_failures.waits.insert(key, Wait { ended_at, is_reported: false });
            }
        }
        response
    }

    /// Returns the client's recent wait for `url`, which is cached as `key`, unless upstream has responded since. A wait
    /// for one mirror says nothing about the repository's other mirrors.
    async fn recent_wait(&self, client: IpAddr, url: &Url, key: &Url) -> Option<Wait> {
        let wait = self.recent_failures.waits.get(&(client, url.key_hash()));
        let wait = wait.filter(|wait| self.clock.now().since(wait.ended_at) < WAIT_LIFETIME)?;
        let cached = self.proxy.components().find_cached_entry(key, &classify_url(key).expected_content()).await?;
        (wait.ended_at.since(cached.revalidated_at()) >= SILENT_UPSTREAM_WAIT_MIN).then_some(wait)
    }

    /// Revalidates the cached metadata that the node serves at `target`. Responds with 502 and `stale` if that fails,
    /// with 409 and `pending` if the node holds back a new version, with `updated` if `client` last received an older
    /// version than the node now serves, and with `current` otherwise. A file that is not cached cannot be stale, and is
    /// not fetched. `Location` names the other server to which upstream has last redirected the file.
    pub(super) async fn report_freshness(
        &self,
        target: Option<ParsedTarget>,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<ProxyResponse, Fault> {
        let file = match target {
            Some(ParsedTarget::Resource(url)) => {
                NamedFile { route: Route::MirrorUrl, resolved: self.repos.resolve(&url), named: url }
            }
            Some(ParsedTarget::Repo { name, rest }) => {
                NamedFile::in_named_repository(self.repos.resolve_path(&name, &rest)?)
            }
            Some(ParsedTarget::MirrorList { list, rest }) => {
                self.admit_lookup(client, Route::MirrorList, &list)?;
                let resolved = self.mirror_lists.repository_for_mirror_list(&list).await?.resolve_path(&rest)?;
                NamedFile { route: Route::MirrorList, named: list, resolved }
            }
            _ => return Err(Fault::bad_request("the path does not end with the path of a repository's metadata")),
        };
        let requester = UnadmittedRequester::for_node().admitted_as(self.admit(client, &Method::HEAD, &file)?);
        let url = file.upstream_url();
        let names_mirror = file.names_mirror();
        let ResolvedUrl { key, sources } = file.resolved;
        let classification = classify_url(&key);
        let cached = self.proxy.components().find_cached_entry(&key, &classification.expected_content()).await;
        let was_served_stale = self.recent_failures.stale_responses.remove(&(client, url.key_hash())).is_some();
        let may_be_stale = classification.class == ContentClass::MutableMetadata
            && cached.as_ref().is_some_and(|entry| {
                was_served_stale || self.clock.now().since(entry.revalidated_at()) > JUST_REVALIDATED_WINDOW
            });
        let request = ClientRequest {
            method: Method::HEAD,
            url: url.clone(),
            key: key.clone(),
            sources,
            names_mirror,
            headers: headers.clone(),
            line: None,
            client: None,
            requester,
        };
        let started_at = self.clock.now();
        let has_waited = self.recent_wait(client, &url, &key).await.is_some();
        let outcome = if !may_be_stale {
            Outcome::Hit
        } else if has_waited {
            Outcome::Stale
        } else {
            self.handle_with_one_wait(request, client).await.outcome
        };
        if let Some(wait) = self.recent_wait(client, &url, &key).await {
            self.recent_failures.waits.insert((client, url.key_hash()), Wait { is_reported: true, ..wait });
        }
        if outcome == Outcome::Stale {
            self.failover_records.record_hook_report(client, &url, self.clock.now());
        }
        let (status, text) = match outcome {
            // Respond with 502 rather than 504, because wget retries a 504 for several minutes.
            Outcome::Stale => (StatusCode::BAD_GATEWAY, "stale\n"),
            // With 502, every client would go to the inconsistent mirror itself.
            _ if self.proxy.snapshots.has_held_update(&key, started_at) => (StatusCode::CONFLICT, "pending\n"),
            // The apt hooks of earlier releases bypass the node after this response.
            _ if self.proxy.snapshots.has_client_outdated_version(client, &key) => (StatusCode::OK, "updated\n"),
            _ => (StatusCode::OK, "current\n"),
        };
        let mut response = ProxyResponse::text(status, text, Outcome::Own);
        let target = self.proxy.components().upstreams.release_redirect(&key);
        response.headers.extend(target.and_then(|url| url.as_str().parse().ok()).map(|url| (LOCATION, url)));
        if let Some(entry) = cached.filter(|_| outcome == Outcome::Stale) {
            response.headers.insert(REVALIDATED_AT_HEADER, entry.revalidated_at().0.into());
        }
        Ok(response)
    }
}
