//! Decides when a fetch asks upstream although the site has not responded yet.
//!
//! The head of a chain makes the second attempt for all nodes that use its mirror. For each other mirror, the follower
//! with the turn does so. If that follower wins, it takes the lead, and the former head follows it.

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt;
use http::StatusCode;
use imirror_content::rules::FetchPurpose;
use imirror_protocol::comparison::DECISION_INTERVAL;
use imirror_protocol::download::timeouts;
use imirror_telemetry::Telemetry;
use tokio::time::{Instant, sleep, timeout};

use crate::download::PeerStage;
use crate::mirrors::MirrorFetcher;
use crate::peer_stage::{PeerStageResult, PeerStageRunner};
use crate::{FetchOutcome, FetchRequest, SourceOutcome, Sources};

/// Tries the peers, and also upstream once they are late. The request to a silent peer stays open, because a slow
/// mirror will respond to that peer's earlier request first.
pub(super) async fn run_peer_stage(
    peer_stage: &PeerStageRunner,
    mirrors: &MirrorFetcher,
    telemetry: &Telemetry,
    fetch: &mut FetchRequest,
    sources: &Sources,
) -> PeerStageResult {
    let original = fetch.clone();
    let mut peers = peer_stage.fetch_or_revalidate_via_peers(fetch, sources).boxed();
    tokio::select! {
        biased;
        result = &mut peers => return result,
        // A revalidation applies the deadline itself.
        () = wait_until_peers_are_late(&original, sources), if original.cached.is_none() => {}
    }

    telemetry.record_second_attempt(original.url.as_str(), "no peer has responded with the file");
    let mut upstream = mirrors.fetch_from_mirrors(&original, sources, None);
    let outcome = tokio::select! {
        biased;
        result = &mut peers => {
            if matches!(result, PeerStageResult::Obtained(_)) || sources.peer_stage() == PeerStage::Offered {
                return result;
            }
            // A new request would lose the time that a slow mirror has already spent on this one.
            match upstream.await {
                outcome if is_conclusive(&outcome) => outcome,
                _ => return result,
            }
        }
        outcome = &mut upstream => match outcome {
            outcome if is_conclusive(&outcome) => outcome,
            outcome => return timeout(timeouts::STALLED_RELAY, peers).await.unwrap_or(PeerStageResult::Obtained(outcome)),
        },
    };

    telemetry.record_second_attempt_win(original.url.as_str());
    PeerStageResult::Obtained(outcome)
}

/// Returns the download from a follower that has taken the lead while this node is still waiting for upstream.
pub(super) async fn follow_new_leader(
    peer_stage: &PeerStageRunner,
    fetch: &FetchRequest,
    sources: &Sources,
) -> SourceOutcome {
    let Some(chain) = sources.chain() else { return pending().await };
    sleep(timeouts::DEADLINE).await;

    let mut _leases = None;
    while sources.chain().is_some() {
        chain.wait_until_reassigned().await;
        // A later attempt may have taken over the place in the chain.
        if sources.chain().is_none() {
            break;
        }
        match peer_stage.fetch_from_peers(fetch, sources).boxed().await {
            PeerStageResult::Obtained(outcome) => return outcome,
            PeerStageResult::UseUpstream(leases) => _leases = Some(leases),
        }
    }
    pending().await
}

async fn wait_until_peers_are_late(fetch: &FetchRequest, sources: &Sources) {
    // The peer downloads a pipeline in order, so an early request is not late yet.
    fetch.requester.wait_until_due().await;
    let began_at = Instant::now();
    fetch.requester.wait_until_deadline().await;
    while began_at.elapsed() < shortest_wait(fetch, sources) {
        sleep(DECISION_INTERVAL).await;
    }
}

/// Returns the time that the site gets even if the deadline has passed, so that a crowd does not go upstream together.
fn shortest_wait(fetch: &FetchRequest, sources: &Sources) -> Duration {
    match (sources.peer_stage(), sources.chain()) {
        (PeerStage::Searching, _) => timeouts::PEER_SILENCE,
        (PeerStage::AwaitingRelay, Some(chain)) if chain.has_turn_to_compare() => timeouts::DEADLINE,
        // Outside a chain, no node has a turn.
        (PeerStage::AwaitingRelay, None) if may_wait_for_other_mirror(fetch) => timeouts::SILENT_MIRROR,
        (PeerStage::AwaitingRelay, _) => timeouts::WAITING_RELAY,
        (PeerStage::Offered, _) => Duration::MAX,
    }
}

/// Returns whether a client is waiting, and a peer may be fetching the same key from a mirror that it has not named.
fn may_wait_for_other_mirror(fetch: &FetchRequest) -> bool {
    let is_key_shared = fetch.key != fetch.url.key_hash() || fetch.deciding_mirror().is_some();
    is_key_shared && fetch.conditions.purpose == FetchPurpose::Client
}

/// Returns whether upstream has sent the file or lacks it. Any other result may be due to this node's own uplink.
fn is_conclusive(outcome: &SourceOutcome) -> bool {
    match outcome {
        SourceOutcome::Final(FetchOutcome::Failed(_)) => false,
        SourceOutcome::Final(FetchOutcome::SmallResponse(response)) => response.status == StatusCode::NOT_FOUND,
        _ => true,
    }
}
