//! Treats a response as silent until its body has begun. Headers alone are of no use to a client, and a download that
//! started from them would end the race among the file's sources too early.

use futures_util::FutureExt;
use http::StatusCode;
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_protocol::download::timeouts;
use imirror_upstream::{Timeouts, unless_starved};

use super::{MirrorClient, MirrorResponse, ResumablePartial};
use crate::FetchRequest;
use crate::mirror_order::no_response_fault;

/// Requests a file from `mirror`, and waits for its first byte if the response has the whole file.
pub(crate) async fn fetch_until_first_byte(
    client: &MirrorClient,
    fetch: &FetchRequest,
    mirror: &Url,
    partial: ResumablePartial,
) -> Result<MirrorResponse, Fault> {
    tracing::debug!(%mirror, "asking a mirror");
    let received = client.fetch_from_mirror(fetch, mirror, partial).await?;
    if received.response.status != StatusCode::OK || received.response.body.is_assembled() {
        return Ok(received);
    }

    wait_for_first_byte(fetch, mirror, received).boxed().await
}

/// Applies the same timeout as for the headers, because some gateways send those before they scan the file.
async fn wait_for_first_byte(
    fetch: &FetchRequest,
    mirror: &Url,
    mut received: MirrorResponse,
) -> Result<MirrorResponse, Fault> {
    let usual_timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.stall;
    let _unanswered = fetch.requester.count_unanswered();
    let body = &mut received.response.body;
    body.set_stall_timeout(Timeouts::LONGEST.head);

    // The download deals with a starved stream, and with an error, which the body repeats at the next read.
    let first_chunk = unless_starved(body.wait_until_stalled(timeouts::DEADLINE), body.peek_first_chunk());
    let result =
        fetch.requester.within_timeout(usual_timeout, fetch.waits_as_long_as_clients(mirror), first_chunk).await;
    result.map_err(|waited| no_response_fault(mirror, waited))?;

    body.set_stall_timeout(usual_timeout);
    Ok(received)
}
