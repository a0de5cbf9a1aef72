//! Searches the mirrors for the newest version of a small file of which several versions are valid, as a metalink lists
//! them for `repomd.xml`. An older valid version is an ordinary result, because mirrors take hours to follow a push.
//!
//! A client waits only for the first mirrors, which are asked at once, unless none of them has a valid version.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::Either;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH};
use http::{Method, StatusCode};
use imirror_common::hashing::digest_of;
use imirror_protocol::download::timeouts;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::mirror_client::MirrorResponse;
use super::mirror_client::race::PendingMirrors;
use super::mirror_order::MirrorOrder;
use super::request::REVALIDATE_WITH_ORIGIN;
use super::response::{MirrorResults, ResponseEvaluator};
use super::start::DownloadStarter;
use super::{FetchRequest, NodeHandles, SourceOutcome};
use crate::content::Url;
use crate::fault::Fault;
use crate::os::clock::Clock;
use crate::os::hedge::HedgedAttempts;
use crate::os::tasks;
use crate::repository::ExpectedChecksum;
use crate::rules::RequestResponseTimes;
use crate::rules::hops::NodeHeaderIdentity;
use crate::telemetry::Telemetry;
use crate::telemetry::status::MirrorWeakness;
use crate::upstream::{HostHealth, UpstreamBody, UpstreamClient};

/// How long a valid version waits for the others among the first mirrors. It allows for a TLS handshake more.
const SLOWER_MIRROR_TIMEOUT: Duration = Duration::from_secs(1);

/// Fedora's `repomd.xml` has about 7 kB.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// The place of a version in the list of valid ones, where 0 is the newest.
pub(crate) type VersionRank = usize;

/// The rank of a mirror that lacks the file, or whose version is not valid.
const UNLISTED: VersionRank = VersionRank::MAX;

/// A valid version, whose body is in memory.
pub(crate) struct FoundVersion {
    pub(crate) rank: VersionRank,
    pub(crate) body: Bytes,
    mirror: Url,
    response: MirrorResponse,
}

/// A mirror's successful response, and its body.
type ReceivedVersion = (MirrorResponse, Bytes);

/// Begins each [`VersionSearch`], and downloads the version that it has found.
pub(crate) struct VersionFinder {
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    mirror_order: Arc<MirrorOrder>,
    starter: Arc<DownloadStarter>,
    evaluator: Arc<ResponseEvaluator>,
}

impl VersionFinder {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        starter: &Arc<DownloadStarter>,
        evaluator: &Arc<ResponseEvaluator>,
    ) -> Arc<Self> {
        Arc::new(Self {
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
            mirror_order: mirror_order.clone(),
            starter: starter.clone(),
            evaluator: evaluator.clone(),
        })
    }

    /// Begins to search the mirrors of `fetch`, and at once sends the requests to as many as `first_mirrors`.
    pub(crate) fn begin_search(self: &Arc<Self>, fetch: &FetchRequest, first_mirrors: usize) -> VersionSearch {
        let mirrors = self.mirror_order.mirrors_to_try(fetch);
        let ask = |(index, mirror): (usize, &Url)| {
            let request = self.clone().request_version(fetch.clone(), mirror.clone());
            let mirror = mirror.clone();
            // The request outlives the search, so that a mirror which was only slower does not remain silent.
            let send = || tasks::spawn("request a version", request);
            let task = if index < first_mirrors { Either::Left(send()) } else { Either::Right(async { send().await }) };
            task.map(|result| {
                (mirror, result.unwrap_or_else(|_| Err(Fault::internal("the request ended without a result"))))
            })
            .boxed()
        };
        let attempts = HedgedAttempts::new(timeouts::DEADLINE, mirrors.iter().enumerate().map(ask));
        VersionSearch {
            host_health: self.host_health.clone(),
            attempts: attempts.starting_with(first_mirrors),
            pending: PendingMirrors::new(&self.host_health, self.clock.now(), &mirrors),
            awaited: mirrors.iter().take(first_mirrors).cloned().collect(),
            valid: Vec::new(),
            ranks: Vec::new(),
            newest_rank: UNLISTED,
            found: Vec::new(),
            mirrors,
            first_fault: None,
        }
    }

    async fn request_version(self: Arc<Self>, fetch: FetchRequest, mirror: Url) -> Result<ReceivedVersion, Fault> {
        if fetch.cached.is_some()
            && let Some(fault) = self.mirror_order.reason_not_to_wait_for(&mirror, &fetch)
        {
            return Err(fault);
        }
        let mut request = fetch.upstream_request(Method::GET, &mirror, &self.hops);
        // The mirror need not have the version that `fetch` prefers, and a parent cache can have an older one.
        request.checksum = None;
        request.headers.entry(CACHE_CONTROL).or_insert(REVALIDATE_WITH_ORIGIN);
        let requested_at = self.clock.now();
        let mut response = self.upstreams.fetch_with_redirect_policy(request, true).await?;
        let exchange = RequestResponseTimes { requested_at, responded_at: self.clock.now() };
        if response.status != StatusCode::OK {
            return Err(Fault::from_http_status(mirror.authority(), response.status, &response.headers));
        }
        let (body, read_result) = fetch.requester.run_local_task(response.body.read_up_to(FILE_BYTES_MAX)).await;
        self.telemetry.count_bytes_from_upstream(body.len() as u64);
        read_result?;
        response.headers.insert(CONTENT_LENGTH, body.len().into());
        let (sender, chunks) = mpsc::channel(1);
        let _ = sender.send(body.clone()).await;
        response.body = UpstreamBody::assembled(chunks, &response.headers, mirror.host());
        Ok((MirrorResponse { response, partial: None, exchange }, body))
    }

    /// Continues `fetch`, which must expect the version in `found`, as if its own request had returned that version.
    pub(crate) async fn fetch_found_version(&self, fetch: &FetchRequest, found: FoundVersion) -> SourceOutcome {
        let sources = self.starter.sources_for(fetch);
        let mut results = MirrorResults::default();
        match self
            .evaluator
            .evaluate_mirror_response(fetch, &sources, &found.mirror, found.response, &mut results)
            .await
        {
            Some(outcome) => outcome,
            None => self.evaluator.outcome_after_all_mirrors(fetch, &sources, results).await,
        }
    }
}

pub(crate) struct VersionSearch {
    host_health: Arc<HostHealth>,
    attempts: HedgedAttempts<'static, (Url, Result<ReceivedVersion, Fault>)>,
    pending: PendingMirrors,
    /// Those of the first mirrors that have no result yet.
    awaited: Vec<Url>,
    /// The valid versions, newest first.
    valid: Vec<ExpectedChecksum>,
    /// The mirrors that have responded, each with the rank of its version.
    ranks: Vec<(Url, VersionRank)>,
    /// The rank of the newest version that has been found or was already known.
    newest_rank: VersionRank,
    /// The valid versions that have been found and not yet returned.
    found: Vec<FoundVersion>,
    /// All mirrors, in the order in which they are asked.
    mirrors: Vec<Url>,
    first_fault: Option<Fault>,
}

impl VersionSearch {
    /// Returns the first `valid` version in the order of the mirrors, which dnf would take, and a newer one if another of
    /// the first mirrors has one. The node already has the version with `known_rank`.
    ///
    /// # Errors
    /// Fails with the first mirror's error if no mirror has a valid version.
    pub(crate) async fn find_without_delay(
        &mut self,
        valid: &[ExpectedChecksum],
        known_rank: Option<VersionRank>,
    ) -> Result<(FoundVersion, Option<FoundVersion>), Fault> {
        self.valid = valid.to_vec();
        self.newest_rank = known_rank.unwrap_or(UNLISTED);
        while self.found.is_empty() && self.take_next_result().await {}
        let slower_mirrors = async { while self.awaits_first_mirrors() && self.take_next_result().await {} };
        let _ = timeout(SLOWER_MIRROR_TIMEOUT, slower_mirrors).await;
        self.found.sort_by_key(|found| self.mirrors.iter().position(|mirror| *mirror == found.mirror));
        let mut found = std::mem::take(&mut self.found).into_iter();
        let no_mirror = || Fault::internal("no upstream URL is known for this file");
        let first = found.next().ok_or_else(|| self.first_fault.take().unwrap_or_else(no_mirror))?;
        let newer = found.filter(|other| other.rank < first.rank).min_by_key(|other| other.rank);
        Ok((first, newer))
    }

    fn awaits_first_mirrors(&self) -> bool {
        let has_first_the_newest = self.found.iter().any(|it| it.rank == 0 && self.mirrors.first() == Some(&it.mirror));
        !self.awaited.is_empty() && !has_first_the_newest
    }

    /// Asks the remaining mirrors, and returns the newest version if it is newer than all earlier ones.
    pub(crate) async fn finish(mut self) -> Option<FoundVersion> {
        let rank = self.newest_rank;
        while self.newest_rank > 0 && self.take_next_result().await {}
        self.found.into_iter().filter(|found| found.rank < rank).min_by_key(|found| found.rank)
    }

    /// Waits for one mirror. Returns false if none is left.
    async fn take_next_result(&mut self) -> bool {
        let Some((mirror, result)) = self.attempts.next().await else { return false };
        self.awaited.retain(|it| *it != mirror);
        self.pending.record_result(&mirror, result.is_ok().then_some(StatusCode::OK));
        let rank_version = |(response, body): ReceivedVersion| {
            let has_digest =
                |it: &ExpectedChecksum| digest_of(it.digest.algorithm(), &body).as_ref() == Some(&it.digest);
            let rank = self.valid.iter().position(has_digest).unwrap_or(UNLISTED);
            FoundVersion { rank, body, mirror: mirror.clone(), response }
        };
        match result.map(rank_version) {
            Ok(found) if found.rank == UNLISTED => {
                let detail = "a version of the metadata that the metalink does not list";
                self.first_fault.get_or_insert(Fault::malformed_response(mirror.authority(), detail));
                self.ranks.push((mirror, UNLISTED));
            }
            Ok(found) => {
                self.ranks.push((mirror, found.rank));
                self.newest_rank = self.newest_rank.min(found.rank);
                self.found.push(found);
            }
            Err(fault) => {
                if fault.http_status() == StatusCode::NOT_FOUND {
                    self.ranks.push((mirror, UNLISTED));
                }
                self.first_fault.get_or_insert(fault);
            }
        }
        for (mirror, _) in self.ranks.iter().filter(|(_, rank)| *rank > self.newest_rank) {
            self.host_health.record_weakness(mirror, MirrorWeakness::Lagging);
        }
        true
    }
}
