//! The results of a fetch of repository content.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::rules::copies::UpstreamResult;
use imirror_protocol::NodeId;
use imirror_store::CacheEntry;
use imirror_upstream::UpstreamResponse;
use parking_lot::Mutex;

use super::leases::UpstreamAccessLeases;
use super::{Download, DownloadParameters};

/// What the peers or mirrors have delivered for a fetch.
pub enum SourceOutcome {
    Final(FetchOutcome),
    /// A new version of top-level metadata has started to arrive. Only `snapshots` can decide when to serve it.
    NewTopLevel(Box<NewTopLevelMetadata>),
}

impl From<FetchOutcome> for SourceOutcome {
    fn from(outcome: FetchOutcome) -> Self {
        Self::Final(outcome)
    }
}

impl SourceOutcome {
    /// Returns the outcome for a caller that cannot switch a repository to new top-level metadata.
    pub(super) fn refuse_new_top_level(self) -> FetchOutcome {
        match self {
            Self::Final(outcome) => outcome,
            Self::NewTopLevel(_) => FetchOutcome::Failed(Fault::internal(
                "the file is new top-level metadata, which is fetched only when a client requests it",
            )),
        }
    }
}

/// The result of a fetch, which all requests that share the fetch receive.
#[derive(Clone)]
pub enum FetchOutcome {
    /// The content is being downloaded.
    Downloading(Arc<Download>),
    /// Upstream or a peer has confirmed that the cached version is current.
    Revalidated,
    /// The cache has changed since the caller's lookup, so the caller should look again.
    AlreadyStored,
    /// Keep serving the cached version, because upstream's version is older.
    UpstreamOlder,
    /// The stored version has been replaced by this newer cache entry.
    Replaced(Arc<CacheEntry>),
    /// Upstream is unavailable, so the cached version should be served stale.
    Stale(Fault),
    /// An upstream response that is forwarded to all waiting clients without being cached, typically an error. Its body
    /// is in memory.
    SmallResponse(Arc<BufferedResponse>),
    /// A response that must not be cached or shared, and its status. The first waiting client takes the response, and
    /// the other clients must send their own requests.
    Unshared(TakeOnce<UpstreamResponse>, StatusCode),
    Failed(Fault),
}

impl FetchOutcome {
    /// Returns why upstream has not delivered `url`, or `None` if it has not failed.
    pub fn into_fault(self, url: &Url) -> Option<Fault> {
        match self {
            Self::Failed(fault) | Self::Stale(fault) => Some(fault),
            Self::SmallResponse(it) => Some(Fault::from_http_status(url.authority(), it.status, &it.headers)),
            _ => None,
        }
    }

    /// Returns what upstream has shown about the stored copy that remains after the fetch. A download records any
    /// confirmation itself.
    pub fn upstream_result(&self) -> UpstreamResult {
        match self {
            Self::Revalidated | Self::Replaced(_) => UpstreamResult::Confirmed,
            Self::Downloading(_)
            | Self::AlreadyStored
            | Self::UpstreamOlder
            | Self::Stale(_)
            | Self::SmallResponse(_)
            | Self::Unshared(..)
            | Self::Failed(_) => UpstreamResult::Unconfirmed,
        }
    }

    /// Explains the outcome for the debug log.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Downloading(download) => format!("the file is arriving from {}", download.source_name()),
            Self::Revalidated => "the cached copy is current".into(),
            Self::AlreadyStored => "another request has just cached the file".into(),
            Self::UpstreamOlder => "the cached copy stays, because the mirror's version is older".into(),
            Self::Replaced(_) => "a new version has replaced the cached copy".into(),
            Self::Stale(fault) => format!("the cached copy is unconfirmed: {fault}"),
            Self::SmallResponse(response) => format!("status {} is forwarded", response.status),
            Self::Unshared(_, status) => format!("an uncacheable response with status {status} is forwarded"),
            Self::Failed(fault) => format!("no source has delivered the file: {fault}"),
        }
    }

    /// Returns whether the outcome is an error that another request to the same mirror might not get.
    pub(super) fn is_error_of_one_request(&self) -> bool {
        match self {
            Self::Failed(_) | Self::Stale(_) => true,
            Self::SmallResponse(response) => {
                response.status.as_u16() >= 400 && !matches!(response.status.as_u16(), 401 | 404 | 410)
            }
            _ => false,
        }
    }

    /// Returns whether the outcome is a 404 or a 410.
    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Self::SmallResponse(response) if matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE))
    }

    /// Returns whether the outcome is an upstream response that reaches the client as the server sent it.
    pub(super) fn is_forwarded_response(&self) -> bool {
        matches!(self, Self::SmallResponse(_) | Self::Unshared(..))
    }

    pub fn for_single_client(response: impl Into<Box<UpstreamResponse>>) -> Self {
        let response = response.into();
        let status = response.status;
        Self::Unshared(new_take_once_cell(response), status)
    }
}

/// What one request gets from a fetch that concurrent requests can share.
pub struct SharedOutcome<T = FetchOutcome> {
    pub outcome: T,
    /// Whether another request has started the fetch or its download.
    pub has_joined: bool,
}

impl<T> SharedOutcome<T> {
    pub(super) const fn own(outcome: T) -> Self {
        Self { outcome, has_joined: false }
    }

    pub(super) const fn joined(outcome: T) -> Self {
        Self { outcome, has_joined: true }
    }
}

/// A shared value that only the first caller can take out.
pub(crate) type TakeOnce<T> = Arc<Mutex<Option<Box<T>>>>;

pub(super) fn new_take_once_cell<T>(content: impl Into<Box<T>>) -> TakeOnce<T> {
    Arc::new(Mutex::new(Some(content.into())))
}

/// A small response that is held in memory.
pub struct BufferedResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
    pub via: String,
}

/// Top-level metadata that has started to arrive and may replace the version that clients get.
pub struct NewTopLevelMetadata {
    pub download: DownloadParameters,
    pub from: MetadataSource,
    /// This node's exclusive rights to download and revalidate the metadata. They are released once the new metadata is
    /// being served or has been rejected.
    pub lease: UpstreamAccessLeases,
}

/// The mirror or peer that sent new top-level metadata. The signature is fetched from the same source.
#[derive(Clone)]
pub enum MetadataSource {
    Mirror(Url),
    Peer(NodeId),
}
