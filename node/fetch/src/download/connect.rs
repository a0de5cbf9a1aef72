//! Requests a part of a download's content from a source, and checks that the response is for the same version of the
//! file. A download never combines bytes from two versions.

use std::ops::Range;
use std::sync::Arc;

use http::Method;
use imirror_base::fault::{Cause, Fault};
use imirror_cluster::source::PeerDownload;
use imirror_cluster::transfer::{KnownContentHashes, TransferError, TransferErrorKind};
use imirror_content::rules::copies::{Verdict, judge};
use imirror_content::rules::outcome::SquidHierarchy;
use imirror_content::rules::resume::{self, BodyPositionInFile};
use imirror_content::rules::{FileVersion, Provenance};
use imirror_content::{KeyHash, Url, is_same_origin};
use imirror_protocol::NodeId;
use imirror_protocol::download::{Body, Purpose, timeouts};
use imirror_protocol::transfer::VERIFICATION_BLOCK_BYTES;
use imirror_store::{BlockHashes, ObjectId};
use imirror_upstream::{Request, Requester, UpstreamResponse};
use tokio::time::Instant;

use super::Download;
use super::continuation::{check_continuation, facts_of_offer, is_copy_of};
use super::sources::Mirror;

/// Maximum number of bytes that a rate-limited replication requests from a peer at once.
const REPLICATION_REQUEST_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A further attempt repeats this many bytes, which show whether it has the same file. Its validators cannot show that,
/// because each server behind a load balancer or a redirector can have its own.
const CHALLENGER_OVERLAP_BYTES: u64 = 2048;

/// The recipient of a request for a range.
pub(super) enum RangeSource {
    /// A peer, and the cache key under which it has the content.
    Peer(NodeId, KeyHash),
    /// A mirror, and the party against whose connections the request counts.
    Mirror(Mirror, Requester),
}

/// What must show that a mirror's response has the right version of the file.
#[derive(Clone, Copy)]
pub(super) struct VersionCheck {
    /// The length that the file must have, if it is known.
    pub(super) total: Option<u64>,
    /// Whether the digest, if there is one, will be checked. Otherwise the validators must identify the version.
    ///
    /// If a download begins with another build of the same size and the listed build completes it, the cached file has
    /// the listed bytes but the other build's validators. A client that resumes the other build with `If-Range` then
    /// gets the rest of the listed one. If the mixed bytes do not match the digest, the responses are aborted.
    pub(super) relies_on_digest: bool,
    /// Whether an older response from the same mirror is still open. A digest would expose another version only after it
    /// had spoiled that response.
    pub(super) is_challenger: bool,
}

/// A response body from an upstream server or a peer.
pub enum DownloadSource {
    Upstream(Box<UpstreamResponse>),
    Peer(Box<PeerDownload>),
}

/// The peer or upstream server that has sent a response.
#[derive(Debug)]
pub(super) struct Supplier {
    pub(super) provenance: Provenance,
    pub(super) peer: Option<NodeId>,
    /// The requested upstream URL, before any redirect.
    pub(super) mirror: Option<Url>,
    /// The host or peer name to use in error messages.
    pub(super) host: Arc<str>,
    /// The description for `imirror status` and the access log.
    pub(super) log_name: Arc<str>,
    /// The hashes of the cached copy, if the supplier is a peer that has the whole file.
    pub(super) block_hashes: Option<Arc<BlockHashes>>,
    /// Whether most bytes come from an earlier version in the cache.
    pub(super) is_assembled: bool,
}

impl Supplier {
    /// Returns the name of the peer, or the host of the mirror as the administrator knows it.
    pub(super) fn name_before_redirects(&self) -> &str {
        self.mirror.as_ref().map_or(&*self.host, Url::host)
    }
}

/// A response whose body has not been read yet.
pub(super) struct OpenResponse {
    pub(super) body: DownloadSource,
    pub(super) supplier: Arc<Supplier>,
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
            DownloadSource::Peer(peer) => Supplier {
                provenance,
                peer: Some(peer.peer()),
                mirror: None,
                block_hashes: peer.block_hashes().cloned(),
                is_assembled: false,
                host: peer.name().into(),
                log_name: SquidHierarchy::Sibling(peer.name()).to_string().into(),
            },
            DownloadSource::Upstream(response) => Supplier {
                provenance,
                peer: None,
                block_hashes: None,
                is_assembled: response.body.is_assembled(),
                mirror: mirror.cloned(),
                host: response.url.host().into(),
                log_name: response.via.to_string().into(),
            },
        };
        Self { body, supplier: Arc::new(supplier), position }
    }
}

/// The BLAKE3 hashes that peers have reported for the content. Responses from other peers are verified against them.
#[derive(Default)]
pub(super) struct ReportedHashes {
    pub(super) object: Option<ObjectId>,
    pub(super) blocks: Option<Arc<BlockHashes>>,
}

impl Download {
    /// Requests `range` from `source`. A range that ends at `u64::MAX` or at the file's length requests the rest.
    pub(super) async fn open_range(
        &self,
        source: &RangeSource,
        range: Range<u64>,
        purpose: Purpose,
        check: VersionCheck,
    ) -> Result<OpenResponse, Fault> {
        match source {
            RangeSource::Peer(peer, key) => self.open_range_at_peer(*peer, key, range, purpose).await,
            RangeSource::Mirror(mirror, requester) => {
                self.open_range_at_mirror(mirror, requester.clone(), range, check).await
            }
        }
    }

    /// Describes a response to the scheduler.
    pub(super) fn kind_of_body(&self, body: &DownloadSource) -> Body {
        match body {
            DownloadSource::Upstream(response) if response.body.is_assembled() => Body::Assembled,
            DownloadSource::Upstream(_) => Body::Upstream,
            DownloadSource::Peer(peer) => Body::Peer {
                is_holder: peer.block_hashes().is_some(),
                is_far: self.engine.site.is_in_other_zone(peer.peer()),
            },
        }
    }

    /// Records the hashes of a peer's cached copy, which the responses of other peers must then match.
    pub(super) fn record_hashes(&self, supplier: &Supplier) {
        if let Some(blocks) = &supplier.block_hashes {
            *self.reported_hashes.lock() =
                ReportedHashes { object: Some(blocks.object_hash()), blocks: Some(blocks.clone()) };
        }
    }

    /// Waits until the replication rate limit permits the start of `range`, and returns where that part ends. The limit
    /// must apply to the requests, because a peer fills the stream's whole flow control window at full speed however
    /// slowly this node reads.
    async fn wait_for_replication_limit(&self, range: &Range<u64>) -> u64 {
        let limiter = &self.engine.replication_limiter;
        let Some(burst) = limiter.burst_bytes() else { return range.end };
        let whole_blocks = burst / VERIFICATION_BLOCK_BYTES * VERIFICATION_BLOCK_BYTES;
        let length =
            whole_blocks.clamp(VERIFICATION_BLOCK_BYTES, REPLICATION_REQUEST_BYTES_MAX).min(range.end - range.start);
        tokio::time::sleep(limiter.reserve_bytes(length, Instant::now())).await;
        range.start + length
    }

    async fn open_range_at_peer(
        &self,
        peer: NodeId,
        key: &KeyHash,
        mut range: Range<u64>,
        purpose: Purpose,
    ) -> Result<OpenResponse, Fault> {
        if self.destination.is_replica() && !self.has_readers() {
            range.end = self.wait_for_replication_limit(&range).await;
        }
        // A peer of release 0.15.0 that is behind this node would fetch a closed range early.
        if Some(range.end) == self.partial.total_length() {
            range.end = u64::MAX;
        }
        // A peer in a chain has the same digest, but may not know the hash of a file that it is still downloading.
        let may_be_relay = purpose != Purpose::Backup;
        let known = if may_be_relay && self.sources.chain().is_some() {
            KnownContentHashes::Nothing
        } else {
            self.known_hashes()
        };
        let response =
            self.engine.site.request_object_from_peer(peer, key, known, range.clone(), timeouts::PEER_RESPONSE).await;
        let response = response.filter(|(_, offer)| may_be_relay || is_copy_of(self.expected_object_id(), offer));
        let (body, offer) = response.ok_or_else(|| peer_unavailable_error(peer))?;
        let url = &self.object_metadata().url;
        let version = self.content_version();
        let copy = facts_of_offer(&offer, self.engine.clock.now());
        let verdict =
            self.options.needed.as_ref().filter(|it| it.expected.digest().is_none()).map(|it| judge(it, copy));
        let needs_proof = matches!(verdict, Some(Verdict::Verify(_) | Verdict::Refuse));
        if needs_proof && version.digest.is_none() {
            return Err(peer_unavailable_error(peer));
        }
        let provenance = check_continuation(url, version, self.expected_object_id(), self.engine.trusts_peers, &offer)
            .filter(|provenance| self.may_add_bytes_from(provenance))
            .ok_or_else(|| peer_unavailable_error(peer))?;
        let position = BodyPositionInFile { at: range.start, total: None };
        Ok(OpenResponse::new(DownloadSource::Peer(Box::new(body)), provenance, None, position))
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
        mirror: &Mirror,
        requester: Requester,
        range: Range<u64>,
        check: VersionCheck,
    ) -> Result<OpenResponse, Fault> {
        let Mirror { url, sent_original_response, .. } = mirror;
        let version = self.content_version();
        let end = version.total.filter(|total| range.end < *total).map(|_| range.end);
        // A peer's `ETag` and `Last-Modified` are kept only if they come from this URL's server. Without a digest, the
        // download compares overlapping bytes instead.
        let is_same_server =
            *sent_original_response || (version.digest.is_some() && is_same_origin(url, &self.object_metadata().url));
        let overlap = if check.is_challenger { CHALLENGER_OVERLAP_BYTES } else { 0 };
        let range_request =
            resume::build_resume_request(version, range.start.saturating_sub(overlap), end, is_same_server);
        let digest = if check.relies_on_digest { version.digest } else { None };
        let version = FileVersion { total: check.total, digest, ..version };

        let mut headers = self.options.headers.clone();
        headers.extend(range_request.headers.clone());
        let request = Request::new(Method::GET, url.clone(), headers, requester);
        let response = self.engine.upstreams.fetch_with_redirect_policy(request, version.digest.is_some()).await?;
        let status = response.status;
        let headers = &response.headers;
        let position =
            resume::locate_response_body_in_file(version, &range_request, url.host(), status, headers, is_same_server)?;
        let theirs = FileVersion { headers, ..version };
        // The first bytes of two versions are often equal, so the date must decide until the overlap is complete.
        let is_same_host = is_same_server && response.url.host() == &*self.source_host();
        if range.start < overlap && is_same_host && version.definitely_differs_from(theirs, false) {
            return Err(Fault::new(Cause::Changed { host: url.host().into() }));
        }
        let body = DownloadSource::Upstream(Box::new(response));
        Ok(OpenResponse::new(body, Provenance::OwnServer, Some(url), position))
    }

    /// Returns the hashes that a peer's response must match: those of the file's 64 KiB blocks if they are known, or
    /// else the hash of the whole file.
    fn known_hashes(&self) -> KnownContentHashes {
        match &*self.reported_hashes.lock() {
            ReportedHashes { blocks: Some(blocks), .. } => KnownContentHashes::BlockHashes(blocks.clone()),
            ReportedHashes { object: Some(object), .. } => KnownContentHashes::Object(*object),
            _ => KnownContentHashes::Nothing,
        }
    }
}

/// Returns the error for a peer that does not have the object or does not respond.
fn peer_unavailable_error(peer: NodeId) -> Fault {
    TransferError { peer, kind: TransferErrorKind::Broken }.into()
}
