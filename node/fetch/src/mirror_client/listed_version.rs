//! Requests a small file of which several versions are valid, as a metalink lists them for `repomd.xml`. Like dnf, the
//! node takes the first valid version in the order of the mirrors, because they take hours to follow a push.

use http::header::{CACHE_CONTROL, CONTENT_LENGTH};
use http::{Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_common::hashing::digest_of;
use imirror_content::Url;
use imirror_content::repository::ExpectedChecksum;
use imirror_content::rules::RequestResponseTimes;
use imirror_upstream::UpstreamBody;
use tokio::sync::mpsc;

use super::{MirrorClient, MirrorResponse};
use crate::FetchRequest;
use crate::request::REVALIDATE_WITH_ORIGIN;

/// Fedora's `repomd.xml` has about 7 kB.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// A valid version, whose body is in memory.
pub struct FoundVersion {
    /// The place of the version in the list of valid ones.
    pub rank: usize,
    pub mirror: Url,
    pub(crate) response: MirrorResponse,
}

/// Returns the first of the `valid` versions that a mirror of `fetch` sends.
///
/// # Errors
/// Returns the last error if no mirror has a valid version.
pub async fn find_listed_version(
    client: &MirrorClient,
    fetch: &FetchRequest,
    valid: &[ExpectedChecksum],
) -> Result<FoundVersion, Fault> {
    client.race_mirrors(fetch, |mirror| request_listed_version(client, fetch, mirror, valid)).await
}

async fn request_listed_version(
    client: &MirrorClient,
    fetch: &FetchRequest,
    mirror: Url,
    valid: &[ExpectedChecksum],
) -> Result<FoundVersion, Fault> {
    if fetch.cached.is_some()
        && let Some(fault) = client.mirror_order.reason_not_to_wait_for(&mirror, fetch)
    {
        return Err(fault);
    }
    let mut request = fetch.upstream_request(Method::GET, &mirror, &client.hops);
    // The mirror need not have the version that `fetch` prefers, and a parent cache can have an older one.
    request.checksum = None;
    request.headers.entry(CACHE_CONTROL).or_insert(REVALIDATE_WITH_ORIGIN);
    let requested_at = client.clock.now();
    let mut response = client.upstreams.fetch_with_redirect_policy(request, true).await?;
    let exchange = RequestResponseTimes { requested_at, responded_at: client.clock.now() };
    if response.status != StatusCode::OK {
        return Err(Fault::from_http_status(mirror.authority(), response.status, &response.headers));
    }

    let (body, read_result) = fetch.requester.run_local_task(response.body.read_up_to(FILE_BYTES_MAX)).await;
    client.telemetry.count_bytes_from_upstream(body.len() as u64);
    read_result?;
    let has_digest = |it: &ExpectedChecksum| digest_of(it.digest.algorithm(), &body).as_ref() == Some(&it.digest);
    let Some(rank) = valid.iter().position(has_digest) else {
        let detail = "a version of the metadata that the metalink does not list";
        return Err(Fault::malformed_response(mirror.authority(), detail));
    };

    response.headers.insert(CONTENT_LENGTH, body.len().into());
    let (sender, chunks) = mpsc::channel(1);
    let _ = sender.send(body).await;
    response.body = UpstreamBody::assembled(chunks, &response.headers, mirror.host());
    Ok(FoundVersion { rank, mirror, response: MirrorResponse { response, partial: None, exchange } })
}
