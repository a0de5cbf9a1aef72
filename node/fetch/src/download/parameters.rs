//! Describes a download that is about to start.

use std::sync::Arc;

use http::HeaderMap;
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::rules::Provenance;
use imirror_content::rules::copies::Requirement;
use imirror_store::{CacheEntry, NewObjectMetadata, ObjectId, PartialObject, WritePurpose};
use imirror_upstream::Requester;

use super::{Destination, DownloadSource, PrefetchThrottle, Sources};

/// The parameters for starting a download.
pub struct DownloadParameters {
    pub metadata: NewObjectMetadata,
    /// The response that supplies the content, or only the missing rest if `resumed` is set. An upstream response must
    /// come from the first mirror in `sources`.
    pub source: DownloadSource,
    /// Where the bytes of that response come from.
    pub provenance: Provenance,
    /// Where to continue if that response ends early.
    pub sources: Sources,
    pub destination: Destination,
    /// A partial download to resume.
    pub resumed: Option<Arc<PartialObject>>,
    /// The BLAKE3 hash (object ID) that the content must have, if a peer has reported it.
    pub object: Option<ObjectId>,
    pub options: DownloadOptions,
}

/// Options that stay fixed for the lifetime of a download.
pub struct DownloadOptions {
    /// The headers of the original request, without ranges and conditions. Requests for missing ranges reuse these
    /// headers.
    pub headers: HeaderMap,
    /// The client, or the node itself, against whose connection limit requests for missing ranges count.
    pub requester: Requester,
    /// The size that the repository's metadata lists for the file, if any.
    pub listed_size: Option<u64>,
    /// What the original request needs, which decides whose copies may continue a download without a digest.
    pub needed: Option<Requirement>,
    /// Whether a later check reveals a truncated body, so that the end of the connection may end the body.
    pub detects_truncation: bool,
    /// Whether clients get the last bytes of the file only after it has been committed to the cache. The last bytes are
    /// always withheld if a digest must be verified.
    pub withhold_tail: bool,
    /// Whether the source may well have other content, so that further requests wait until the file is verified.
    pub must_verify_first: bool,
    /// Whether the download has taken its cache key from another mirror's running download.
    pub displaces_another: bool,
    /// Called when a download into the cache ends, before readers are notified or get the withheld bytes.
    pub on_complete: Option<CompletionCallback>,
    /// Called with the upstream URL that has delivered the whole content with a wrong digest.
    pub on_wrong_content: Option<WrongContentCallback>,
    /// Limits the speed of a prefetch for as long as no client reads the download. `None` means full speed.
    pub throttle: Option<Arc<PrefetchThrottle>>,
}

/// A callback that receives the cached entry or the error when a download ends. It can block on the disk.
pub(crate) type CompletionCallback = Box<dyn Fn(Result<&Arc<CacheEntry>, &Fault>) + Send + Sync>;

/// A callback that receives an upstream URL and the error about its content. It must not block.
pub(crate) type WrongContentCallback = Box<dyn Fn(&Url, &Fault) + Send + Sync>;

impl DownloadParameters {
    /// Creates the parameters for an unthrottled download into the cache that starts from the beginning and uses no
    /// peers. `headers` are those of the original request.
    pub fn new(
        metadata: NewObjectMetadata,
        source: DownloadSource,
        mirrors: Vec<Url>,
        headers: HeaderMap,
        requester: Requester,
    ) -> Self {
        let sources = Sources::new(mirrors, false);
        let destination = Destination::Cache(WritePurpose::Needed);
        let options = DownloadOptions {
            headers,
            requester,
            listed_size: None,
            needed: None,
            detects_truncation: false,
            withhold_tail: false,
            must_verify_first: false,
            displaces_another: false,
            on_complete: None,
            on_wrong_content: None,
            throttle: None,
        };
        Self {
            metadata,
            source,
            provenance: Provenance::OwnServer,
            sources,
            destination,
            resumed: None,
            object: None,
            options,
        }
    }
}
