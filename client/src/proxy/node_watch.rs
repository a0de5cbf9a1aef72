//! Watches a download from a node. Sends the probes and makes the speed comparisons that [`super::node_progress`] calls
//! for, and interrupts the download when it should continue from the origin.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::header::{RANGE, USER_AGENT};
use http::{HeaderMap, Method};
use imirror_common::url::Url;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::failure::{Failure, FailureKind};
use super::http_client::{ResponseBody, with_timeout};
use super::node_choice::SelectedNode;
use super::node_progress::{DownloadProgress, ProgressDecision, SharedProgress, silence_seconds_max};
use super::response::sanitised_header_value;
use super::{Proxy, spawn};

/// Timeout for a probe, in progress checks. It allows for one lost SYN, which Linux repeats after a second.
const PROBE_TIMEOUT_CHECKS: u32 = 2;

/// For how long a sample is read from the origin.
const SAMPLE_DURATION: Duration = Duration::from_secs(1);

/// The progress of the running downloads, by node and origin server. A node has one queue for each origin.
#[derive(Default)]
pub(super) struct WatchedDownloads(Mutex<HashMap<String, Weak<Mutex<SharedProgress>>>>);

impl WatchedDownloads {
    fn join(&self, node: &SelectedNode, origin: &Url) -> Arc<Mutex<SharedProgress>> {
        let mut groups = self.0.lock();
        let key = format!("{} {}", node.address(), origin.authority());
        let running = groups.get(&key).and_then(Weak::upgrade).filter(|shared| !shared.lock().is_node_dropped());
        running.unwrap_or_else(|| {
            let shared = Arc::default();
            groups.retain(|_, group| group.strong_count() > 0);
            groups.insert(key, Arc::downgrade(&shared));
            shared
        })
    }
}

/// One download from a node.
pub(super) struct NodeWatch {
    proxy: Arc<Proxy>,
    pub(super) node: SelectedNode,
    origin_url: Url,
    headers: HeaderMap,
    shared: Arc<Mutex<SharedProgress>>,
    progress: DownloadProgress,
    waited_since_check: Duration,
}

impl NodeWatch {
    /// Prepares to download the file at `origin_url` from `node`. `headers` must not contain credentials.
    pub(super) fn new(proxy: Arc<Proxy>, node: SelectedNode, origin_url: Url, headers: HeaderMap) -> Self {
        let user_agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
        let shared = proxy.watched_downloads.join(&node, &origin_url);
        let progress = DownloadProgress::new(&shared.lock(), silence_seconds_max(user_agent));
        Self { proxy, node, origin_url, headers, shared, progress, waited_since_check: Duration::ZERO }
    }

    /// Requests `path` from the node, and returns the body of a 200 response.
    pub(super) async fn request(&mut self, path: &str) -> Result<ResponseBody, Failure> {
        let proxy = self.proxy.clone();
        let url = self.node.url_for_path(path)?;
        let headers = self.headers.clone();
        let response = self.wait_for(proxy.http.get_from_node(&url, headers)).await;
        let response = response.inspect_err(|failure| self.node.report_failure(&failure.kind))?;
        let mut body = response.require_status(http::StatusCode::OK).await?.body;
        body.disable_timeout();
        self.progress.record_headers(body.length());
        Ok(body)
    }

    /// Returns the next chunk of the `body` that [`Self::request`] has returned, or `None` at its end.
    pub(super) async fn next_chunk(&mut self, body: &mut ResponseBody) -> Result<Option<Bytes>, Failure> {
        let chunk = self.wait_for(body.next_chunk()).await?;
        self.progress.record_bytes(&mut self.shared.lock(), chunk.as_ref().map_or(0, Bytes::len) as u64);
        Ok(chunk)
    }

    async fn wait_for<T>(&mut self, operation: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let mut operation = pin!(operation);
        let interval = self.proxy.progress_check_interval;
        loop {
            let start = Instant::now();
            if self.waited_since_check < interval
                && let Ok(result) = timeout(interval - self.waited_since_check, &mut operation).await
            {
                self.waited_since_check += start.elapsed();
                return result;
            }
            self.waited_since_check = Duration::ZERO;
            self.check_progress()?;
        }
    }

    fn check_progress(&mut self) -> Result<(), Failure> {
        let decision = self.progress.decide(&mut self.shared.lock(), Instant::now());
        let proxy = self.proxy.clone();
        let shared = self.shared.clone();
        let leave = |kind, reason| Err(Failure::new(kind, format!("the node {} {reason}", self.node.address())));
        match decision {
            ProgressDecision::Wait => {}
            ProgressDecision::Probe => {
                let url = self.node.url_for_path("/-/proxy.pac")?;
                spawn(async move {
                    let has_responded = probe_node(&proxy, &url).await;
                    shared.lock().record_probe(has_responded);
                });
            }
            ProgressDecision::Compare { sample_bytes } => {
                let url = self.origin_url.clone();
                let headers = self.headers.clone();
                spawn(async move {
                    let speed = measure_origin_speed(&proxy, &url, headers, sample_bytes).await;
                    shared.lock().record_comparison(speed.unwrap_or(0), Instant::now());
                });
            }
            ProgressDecision::LeaveQueue => return leave(FailureKind::NodeBusy, "is busy with other downloads"),
            ProgressDecision::DropNode(reason) => return leave(FailureKind::Interrupted, reason),
        }
        Ok(())
    }
}

async fn probe_node(proxy: &Proxy, url: &Url) -> bool {
    let request = proxy.http.get_from_node(url, HeaderMap::new());
    let time = proxy.progress_check_interval * PROBE_TIMEOUT_CHECKS;
    let Ok(response) = with_timeout(time, FailureKind::NoResponse, url, request).await else { return false };
    response.body.discard().await;
    true
}

/// Downloads the start of `url` from the origin, and returns the bytes per second. The time includes connecting, so
/// that a single burst of data does not look fast.
async fn measure_origin_speed(proxy: &Proxy, url: &Url, mut headers: HeaderMap, sample_bytes: u64) -> Option<u64> {
    headers.insert(RANGE, sanitised_header_value(&format!("bytes=0-{}", sample_bytes - 1)));
    let start = Instant::now();
    let response = proxy.fetch_anonymously(Method::GET, url, headers).await.ok();
    let mut body = response.filter(|response| response.status.is_success())?.body;
    let deadline = Instant::now() + SAMPLE_DURATION;
    let mut received = 0;
    while received < sample_bytes
        && let Ok(Ok(Some(chunk))) = timeout_at(deadline, body.next_chunk()).await
    {
        received += chunk.len() as u64;
    }
    u64::try_from(u128::from(received) * 1000 / start.elapsed().as_millis().max(1)).ok()
}
