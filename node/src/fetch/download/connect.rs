//! Requests a part of a download's content from a source, and checks that the response is for the same version of the
//! file. A download never combines bytes from two versions.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::Method;
use imirror_protocol::{LeaseRequestDetails, NodeId};

use super::Download;
use super::continuation::check_continuation;
use super::sources::{Mirror, PeerCandidate, PeerScope, Source};
use crate::cluster::source::PeerDownload;
use crate::cluster::transfer::{KnownContentHashes, TransferError, TransferErrorKind};
use crate::content::Url;
use crate::fault::Fault;
use crate::rules::resume::{self, BodyPositionInFile, RangeRequest};
use crate::rules::{FileVersion, Provenance};
use crate::store::{BlockHashes, ObjectId};
use crate::telemetry::{SquidHierarchy, Telemetry};
use crate::upstream::{Request, Requester, UpstreamResponse};

/// A response body from an upstream server or a peer.
pub enum DownloadSource {
    Upstream(Box<UpstreamResponse>),
    Peer(Box<PeerDownload>),
}

impl DownloadSource {
    /// Returns the next bytes, or `None` at the end of a complete body. The bytes are counted in `telemetry`, if given.
    pub(super) async fn next_chunk(&mut self, telemetry: Option<&Telemetry>) -> Result<Option<Bytes>, Fault> {
        let telemetry = telemetry.filter(|_| !self.is_assembled());
        let (chunk, count): (_, fn(&Telemetry, u64)) = match self {
            Self::Upstream(response) => (response.body.next_chunk().await?, Telemetry::count_bytes_from_upstream),
            Self::Peer(peer) => (peer.next_chunk().await?, Telemetry::count_bytes_from_peers),
        };
        if let (Some(chunk), Some(telemetry)) = (&chunk, telemetry) {
            count(telemetry, chunk.len() as u64);
        }
        Ok(chunk)
    }

    fn is_assembled(&self) -> bool {
        matches!(self, Self::Upstream(response) if response.body.is_assembled())
    }

    /// Returns whether the end of the body is marked by something other than the connection closing.
    pub(super) fn has_body_framing(&self) -> bool {
        match self {
            Self::Upstream(response) => response.body.has_body_framing(),
            Self::Peer(_) => true,
        }
    }
}

/// The peer or upstream server that has sent a response.
#[derive(Debug, Clone)]
pub(super) struct Supplier {
    pub(super) provenance: Provenance,
    pub(super) peer: Option<NodeId>,
    /// The requested upstream URL, before any redirect.
    pub(super) mirror: Option<Url>,
    /// The host or peer name to use in error messages.
    pub(super) host: Arc<str>,
    /// The description for `imirror status` and the access log.
    pub(super) log_name: Arc<str>,
    /// Whether most bytes come from an earlier version in the cache. Their rate says nothing about the server, and a
    /// parallel range request would only waste the uplink.
    pub(super) is_assembled: bool,
}

impl Supplier {
    pub(super) fn peer(peer: NodeId, name: &str, provenance: Provenance) -> Self {
        Self {
            provenance,
            peer: Some(peer),
            mirror: None,
            host: name.into(),
            log_name: SquidHierarchy::Sibling(name).to_string().into(),
            is_assembled: false,
        }
    }
}

/// A response whose body has not been read yet.
pub(super) struct OpenResponse {
    pub(super) body: DownloadSource,
    pub(super) supplier: Supplier,
    /// The part of the file that the body covers. If the server has ignored `Range`, the body starts at 0.
    pub(super) position: BodyPositionInFile,
}

impl OpenResponse {
    /// `mirror` is the requested URL if the body comes from upstream.
    pub(super) fn new(
        body: DownloadSource,
        provenance: Provenance,
        mirror: Option<&Url>,
        position: BodyPositionInFile,
    ) -> Self {
        let supplier = match &body {
            DownloadSource::Peer(peer) => Supplier::peer(peer.peer(), peer.name(), provenance),
            DownloadSource::Upstream(response) => Supplier {
                provenance,
                peer: None,
                is_assembled: body.is_assembled(),
                mirror: mirror.cloned(),
                host: response.url.host().into(),
                log_name: response.via.to_string().into(),
            },
        };
        Self { body, supplier, position }
    }
}

/// The BLAKE3 hashes that peers have reported for the content. Responses from other peers are verified against them.
#[derive(Default)]
pub(super) struct ReportedHashes {
    pub(super) object: Option<ObjectId>,
    pub(super) blocks: Option<Arc<BlockHashes>>,
}

impl Download {
    /// Requests `gap` from a peer in this zone, or else from the current mirror, for which the download lease is
    /// requested first. If that mirror is unreachable, peers in other zones are tried, however slow the link is.
    pub(super) async fn open_gap(&self, gap: &Range<u64>) -> Result<OpenResponse, Fault> {
        if self.destination.is_replica() && !self.has_readers() {
            return Err(Fault::internal("copying a file from another node failed, because that node stopped sending"));
        }
        let (site, key, version) = (&self.engine.site, self.cache_key(), self.content_version());
        // An open end tells a peer which is behind this node that it need not fetch the range early.
        let gap = &(gap.start..if Some(gap.end) == version.total { u64::MAX } else { gap.end });
        let search = self.sources.search(site, PeerScope::Near, [key]);
        let mut search = search.asking_coordinator(key, LeaseRequestDetails::default(), self.source_peer());
        let fault = loop {
            let no_source = || Fault::internal("the download has no upstream URL to resume from");
            let source = search.next_source().await.ok_or_else(no_source)?;
            let Some(opened) = self.sources.unless_reassigned(Box::pin(self.open_range(&source, gap, version))).await
            else {
                continue;
            };
            match (opened, source) {
                (Err(_), Source::Peer(_)) => {}
                (Err(fault), Source::Upstream(_)) if fault.is_upstream_unreachable() => break fault,
                (opened, _) => return opened,
            }
        };
        let mut search = self.sources.search(site, PeerScope::Far, [key]);
        while let Some(candidate) = search.next_peer().await {
            if let Ok(opened) = self.open_range(&Source::Peer(candidate), gap, version).await {
                self.sources.relay_with_lease(self.sources.take_lease());
                return Ok(opened);
            }
        }
        Err(fault)
    }

    /// Requests `range` from `source`. An upstream response is checked against `version`. A range that ends at
    /// `u64::MAX` or at the file's length requests the rest of the file.
    pub(super) async fn open_range(
        &self,
        source: &Source,
        range: &Range<u64>,
        version: FileVersion<'_>,
    ) -> Result<OpenResponse, Fault> {
        if let Source::Upstream(mirror) = source {
            self.record_request_to(Some(&mirror.url));
        }
        self.open_range_for(&self.options.requester, source, range, version).await.inspect(|it| self.record_hashes(it))
    }

    /// Records the hashes of a peer's cached copy, which the responses of other peers must then match.
    pub(super) fn record_hashes(&self, response: &OpenResponse) {
        if let DownloadSource::Peer(peer) = &response.body
            && let Some(blocks) = peer.block_hashes()
        {
            *self.reported_hashes.lock() =
                ReportedHashes { object: Some(blocks.object_hash()), blocks: Some(blocks.clone()) };
        }
    }

    /// Records that bytes for the file are requested from `mirror`, if that is set.
    pub(super) fn record_request_to(&self, mirror: Option<&Url>) {
        self.has_changed_mirror
            .fetch_or(mirror.is_some() && mirror != self.sources.mirrors().first(), Ordering::Relaxed);
    }

    /// Like [`Self::open_range`], on behalf of `requester` and for bytes that may never be written to the file.
    pub(super) async fn open_range_for(
        &self,
        requester: &Requester,
        source: &Source,
        range: &Range<u64>,
        version: FileVersion<'_>,
    ) -> Result<OpenResponse, Fault> {
        match source {
            Source::Peer(candidate) => self.open_range_at_peer(candidate, range).await,
            Source::Upstream(mirror) => self.open_range_at_mirror(requester, mirror, range, version).await,
        }
    }

    async fn open_range_at_peer(&self, candidate: &PeerCandidate, range: &Range<u64>) -> Result<OpenResponse, Fault> {
        let PeerCandidate { peer, key, timeout, .. } = candidate;
        // A peer in a chain has the same digest, but may not know the hash of a file that it is still downloading.
        let known = if self.sources.chain().is_some() { KnownContentHashes::Nothing } else { self.known_hashes() };
        let response = self.engine.site.request_object_from_peer(*peer, key, known, range.clone(), *timeout).await;
        let (body, offer) = response.ok_or_else(|| peer_unavailable_error(*peer))?;
        let (url, version) = (&self.object_metadata().url, self.content_version());
        let provenance = check_continuation(url, version, self.expected_object_id(), self.engine.trusts_peers, &offer)
            .filter(|provenance| self.may_add_bytes_from(provenance))
            .ok_or_else(|| peer_unavailable_error(*peer))?;
        Ok(OpenResponse::new(
            DownloadSource::Peer(Box::new(body)),
            provenance,
            None,
            BodyPositionInFile { at: range.start, total: None },
        ))
    }

    /// Returns whether the clients that are already reading may get bytes with this `provenance`. Of the servers that
    /// other clients have named, only mirrors of a file that the repository's metadata lists qualify.
    fn may_add_bytes_from(&self, provenance: &Provenance) -> bool {
        let metadata = self.object_metadata();
        let facts =
            || self.engine.describe_unverified(&metadata.url, provenance, metadata.total, metadata.digest.as_ref());
        provenance.other_server().is_none_or(|server| {
            *server == self.originally_requested_url()
                || self.options.listed_size.is_some() && !facts().has_failed_before
        })
    }

    async fn open_range_at_mirror(
        &self,
        requester: &Requester,
        mirror: &Mirror,
        range: &Range<u64>,
        version: FileVersion<'_>,
    ) -> Result<OpenResponse, Fault> {
        let Mirror { url, sent_original_response } = mirror;
        let range_request = self.build_range_request(mirror, range);
        let mut headers = self.options.headers.clone();
        headers.extend(range_request.headers.clone());
        let request = Request { requester: requester.clone(), ..Request::new(Method::GET, url.clone(), headers) };
        let response = self.engine.upstreams.fetch_with_redirect_policy(request, version.digest.is_some()).await?;
        let (status, headers) = (response.status, &response.headers);
        let position = resume::locate_response_body_in_file(
            version,
            &range_request,
            url.host(),
            status,
            headers,
            *sent_original_response,
        )?;
        Ok(OpenResponse::new(DownloadSource::Upstream(Box::new(response)), Provenance::OwnServer, Some(url), position))
    }

    /// Builds the request for `range` to `mirror`, which may start earlier so that the overlap can be compared.
    pub(super) fn build_range_request(&self, mirror: &Mirror, range: &Range<u64>) -> RangeRequest {
        let end = self.partial.total_length().filter(|total| range.end < *total).map(|_| range.end);
        resume::build_resume_request(self.content_version(), range.start, end, mirror.sent_original_response)
    }

    /// Returns the peer that supplies this download as a source for further ranges.
    pub(super) fn current_peer_candidate(&self) -> Option<PeerCandidate> {
        self.source_peer().map(|peer| PeerCandidate::new(peer, self.sources.key_at_peer(peer, self.cache_key())))
    }

    /// Returns the hashes that a peer's response must match: those of the file's 64 KiB blocks if they are known, or
    /// else the hash of the whole file.
    pub(super) fn known_hashes(&self) -> KnownContentHashes {
        match &*self.reported_hashes.lock() {
            ReportedHashes { blocks: Some(blocks), .. } => KnownContentHashes::BlockHashes(blocks.clone()),
            ReportedHashes { object: Some(object), .. } => KnownContentHashes::Object(*object),
            _ => KnownContentHashes::Nothing,
        }
    }
}

/// Returns the error for a peer that does not have the object or does not respond.
pub(super) fn peer_unavailable_error(peer: NodeId) -> Fault {
    TransferError { peer, kind: TransferErrorKind::Broken }.into()
}
