//! Hands a response over to the download engine, with everything that the engine needs from the fetch.

use std::sync::Arc;

use http::{HeaderMap, StatusCode};

use super::download::{PeerCandidate, PeerCopyFacts, StartFailure, WrongContentCallback};
use super::{
    Destination, Download, DownloadOptions, DownloadParameters, DownloadReader, DownloadSource, FetchOutcome,
    FetchRequest, Fetcher, Sources,
};
use crate::cluster::source::{PeerDownload, PeerObjectInfo};
use crate::content::{Url, is_same_origin};
use crate::fault::Fault;
use crate::rules::{CachedResponseHead, cross_server, packages};
use crate::store::{NewObjectMetadata, WritePurpose};
use crate::upstream::UpstreamResponse;

/// Why this node takes a file from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerCopyUse {
    /// The file is served while it arrives.
    ServeAtOnce,
    /// The file may be another build with the same name and length, so it is verified before it is served.
    VerifyFirst,
    /// No client has requested the file.
    Replicate,
}

impl Fetcher {
    /// Starts a download. If the cache cannot accept an upstream response, returns the error with the response, which
    /// can then be passed through.
    pub fn start_download(&self, parameters: DownloadParameters) -> Result<Arc<Download>, StartFailure> {
        self.0.engine.start(parameters)
    }

    /// Streams a complete upstream response to one client without storing it. The reader resumes after a failure and
    /// checks the digest that `fetch` expects.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::start_download`].
    pub(crate) fn stream_response_uncached(
        &self,
        fetch: &FetchRequest,
        response: UpstreamResponse,
    ) -> Result<DownloadReader, Fault> {
        let sources = self.sources_for(fetch);
        // After a redirect the requested mirror is not known any more, but it is usually the first.
        let mirror = sources.mirrors().iter().find(|mirror| **mirror == response.url).or(sources.mirrors().first());
        let parameters = self.upstream_download_parameters(fetch, &sources, mirror.unwrap_or(&fetch.url), response);
        let download = self.start_download(DownloadParameters { destination: Destination::Stream, ..parameters });
        download.map(|download| download.reader()).map_err(|(fault, _)| fault)
    }

    /// Starts a download from upstream. If the cache cannot accept the content, the response is passed through.
    pub(super) fn start_download_or_pass_through(&self, parameters: DownloadParameters) -> FetchOutcome {
        match self.start_download(parameters) {
            Ok(download) => FetchOutcome::Downloading(download),
            Err((fault, None)) => FetchOutcome::Failed(fault),
            Err((_, Some(response))) => FetchOutcome::for_single_client(response),
        }
    }

    /// Builds the parameters for caching the `response` of `mirror`. They take over the lease in `sources`.
    pub(super) fn upstream_download_parameters(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        mirror: &Url,
        response: UpstreamResponse,
    ) -> DownloadParameters {
        let head = packages::status_and_headers_to_cache(&response.headers, self.components().clock.now());
        // A mirror that the node has learned of from another client supplies only the content.
        let head = match fetch.sources.contains(mirror) {
            true => head,
            false => cross_server::head_for_url(&head, mirror, &fetch.url).into_owned(),
        };
        DownloadParameters {
            metadata: object_metadata(fetch, head, response.body.length()),
            source: DownloadSource::Upstream(Box::new(response)),
            sources: sources.for_download_from_mirror(mirror),
            destination: Destination::Cache(WritePurpose::Needed),
            resumed: None,
            object: None,
            options: self.download_options(fetch),
        }
    }

    /// Builds the parameters for downloading the copy that `candidate` offers. They take over the lease in `sources`.
    pub(super) fn peer_download_parameters(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        candidate: &PeerCandidate,
        (body, offer): (PeerDownload, PeerObjectInfo),
        usage: PeerCopyUse,
    ) -> DownloadParameters {
        let (store, now) = (&self.components().store, self.components().clock.now());
        let is_from_other_server = offer.object.is_none() && !is_same_origin(&offer.metadata.url, &fetch.url);
        let must_verify_first = usage == PeerCopyUse::VerifyFirst
            || is_from_other_server
                && !self.may_stream_unverified(&offer.metadata.url, offer.total, &fetch.url, &fetch.expected);
        let has_claimed_size = !fetch.plan.trusts_peers && fetch.expected.size().is_none();
        let destination = Destination::for_peer_copy(PeerCopyFacts {
            class: fetch.expected.class,
            is_replica: usage == PeerCopyUse::Replicate,
            is_worth_a_copy: candidate.is_worth_a_copy || must_verify_first || sources.has_lease(),
            claimed_percent_of_cache: offer
                .total
                .filter(|_| has_claimed_size)
                .map_or(0, |size| size.saturating_mul(100) / store.usage().limit_bytes.max(1)),
            needs_own_copy: !fetch.plan.trusts_peers
                || sources.has_lease() && self.components().site.is_in_other_zone(candidate.peer),
        });
        // Content that is arriving from upstream gets no revalidation time, so that it also counts as current on the
        // nodes that join this download.
        let age = (!offer.is_arriving_from_upstream()).then_some(offer.confirmed_age);
        let head = match fetch.plan.trusts_peers {
            true => cross_server::head_for_url(&offer.metadata.head, &offer.metadata.url, &fetch.url).into_owned(),
            // The digest covers only the body.
            false => CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() },
        };
        let url_at_peer = is_from_other_server.then_some(offer.metadata.url);
        // A copy that was requested by URL can be another build of the package.
        let blames_peer = !fetch.plan.trusts_peers && candidate.key == fetch.key;
        let mut metadata = object_metadata(fetch, head, offer.total);
        metadata.digest = metadata.digest.or(offer.metadata.digest);
        metadata.confirmed_at = age.map(|age| now.earlier_by(age));
        DownloadParameters {
            sources: sources.for_download_from_peer(candidate.peer, candidate.key, metadata.has_byte_exact_digest()),
            metadata,
            source: DownloadSource::Peer(Box::new(body)),
            destination,
            resumed: None,
            object: offer.object,
            options: DownloadOptions {
                url_at_peer,
                has_claimed_size,
                blames_peer,
                holds_back: fetch.plan.holds_back_peer_copy,
                ..self.download_options(fetch)
            },
        }
    }

    fn download_options(&self, fetch: &FetchRequest) -> DownloadOptions {
        DownloadOptions {
            headers: fetch.request_headers(&self.components().hops),
            requester: fetch.requester.clone(),
            url_at_peer: None,
            distrusts_peers: !fetch.plan.trusts_peers,
            has_claimed_size: false,
            blames_peer: false,
            holds_back: false,
            listed_size: fetch.expected.size(),
            detects_truncation: fetch.plan.detects_truncation,
            withhold_tail: fetch.plan.withholds_tail,
            on_complete: Some(self.download_completion_callback(fetch)),
            on_wrong_content: self.wrong_content_callback(fetch),
            throttle: fetch.prefetch.as_ref().map(|prefetch| prefetch.throttle.clone()),
        }
    }

    /// Returns the callback for a mirror that delivers content with a wrong digest. The mismatch counts against the
    /// mirror's host only if the host has contradicted the metadata of its own repository.
    fn wrong_content_callback(&self, fetch: &FetchRequest) -> Option<WrongContentCallback> {
        let (fetcher, digest) = (self.clone(), fetch.expected.digest()?.clone());
        let accountable = if fetch.plan.blames_mirror { fetch.sources.clone() } else { Vec::new() };
        Some(Box::new(move |mirror, fault| {
            fetcher.components().checksum_mismatches.record_mirror(mirror, &digest);
            let listed = fetcher.components().options.generations.current_checksum(mirror);
            if accountable.contains(mirror) || listed.is_some_and(|listed| listed.digest == digest) {
                tracing::warn!(source = %mirror, %fault, "a server sent wrong bytes; other servers will be tried first");
                fetcher.components().upstreams.record_wrong_content_from_host(mirror, fault);
            } else {
                tracing::info!(source = %mirror, %fault, "a server sent wrong bytes, or the requested digest is wrong");
            }
        }))
    }
}

fn object_metadata(fetch: &FetchRequest, head: CachedResponseHead, total: Option<u64>) -> NewObjectMetadata {
    let metadata = NewObjectMetadata::new(fetch.url.clone(), fetch.key, fetch.expected.class, head, total);
    NewObjectMetadata { digest: fetch.expected.digest().cloned(), ..metadata }
}
