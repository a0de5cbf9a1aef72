//! Probes unreachable hosts until they recover.

use std::sync::Arc;
use std::time::Duration;

use http::header::RANGE;
use imirror_base::os::{entropy, tasks};
use imirror_content::rules::access::Referral;
use imirror_content::rules::quirks;
use tokio::sync::{Semaphore, mpsc};

use crate::client::UpstreamClient;
use crate::host_health::{DownHost, HostHealth};
use crate::limits::requester::Requester;
use crate::request::{Request, Sender};

/// The interval between probes of an unreachable host starts at `DOWN_HOST_PROBE_INTERVAL_MIN` and doubles up to
/// `DOWN_HOST_PROBE_INTERVAL_MAX`.
/// Until the next probe, a client without a hook can get old metadata or 502 although the outage has ended.
const DOWN_HOST_PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const DOWN_HOST_PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Limits how many unreachable hosts are probed concurrently.
static CONCURRENT_PROBE_PERMITS: Semaphore = Semaphore::const_new(64);

/// Starts the probes of each host that `host_health` announces on `down_hosts`.
pub(crate) async fn probe_down_hosts(
    mut down_hosts: mpsc::UnboundedReceiver<DownHost>,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
) {
    while let Some(host) = down_hosts.recv().await {
        tasks::spawn("probe an unreachable host", probe_until_up(host, host_health.clone(), upstreams.clone()));
    }
}

/// Probes an unreachable host with exponential backoff until it responds or its health record expires. The probe is
/// an HTTP request, because a host can accept connections without responding. The probe requests `/` first: any
/// response shows that the host is up, whereas the failed URL may simply be slow.
async fn probe_until_up(host: DownHost, host_health: Arc<HostHealth>, upstreams: Arc<UpstreamClient>) {
    let root = host.url.with_path_and_query("/").unwrap_or(host.url.clone());
    let mut wait = DOWN_HOST_PROBE_INTERVAL_MIN;
    for attempt in 0_u32.. {
        // Add up to 25% jitter, so that different nodes do not probe the host at the same time.
        tokio::time::sleep(wait + wait * u32::from(entropy::random_bytes()[0]) / 1024).await;
        if !host_health.is_still_down(&host) {
            return;
        }

        let (method, range) = quirks::probe_method_and_range(attempt);
        let mut headers = host.headers.clone();
        if let Some(range) = range {
            headers.insert(RANGE, range);
        }
        let url = if attempt % 4 < 2 { &root } else { &host.url };
        let requester = Requester::for_all_clients(&host.admitted.referred_by(Referral::Outage));
        let request = Request::new(method, url.clone(), headers, requester);

        let _permit = CONCURRENT_PROBE_PERMITS.acquire().await;
        if let Err(fault) = upstreams.send_and_record_health(request, Sender::Node).await {
            tracing::debug!(host = host.name(), %fault, "the upstream host is still unreachable");
            if host_health.end_outage_if_detour_may_work(&host, &fault) {
                return;
            }
        }
        wait = (wait * 2).min(DOWN_HOST_PROBE_INTERVAL_MAX);
    }
}
