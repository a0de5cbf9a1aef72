//! The local proxy, through which container tools, Python installers and OSTree download.
//!
//! The request handler (adapter) for each package ecosystem learns the requested file's digest from the origin, over
//! HTTPS. The `deliver` module then streams the file from a node and verifies it, and continues from the origin if the
//! node fails. Clients such as podman never connect to a node themselves.

mod adapters;
mod command;
mod connection_owner;
mod deadline;
mod deliver;
mod failure;
mod hold_back;
mod host_names;
mod http_client;
mod known_digests;
mod memory;
mod node_choice;
mod node_progress;
mod node_watch;
mod page_cache;
mod recent;
mod registry_tokens;
mod relay;
mod response;
mod resume;
mod server;
mod verifier;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use tokio::sync::Semaphore;

pub use command::{Args, TemporaryProxy, fetch_url_blocking, run};
pub(crate) use connection_owner::is_listener_of_root;
pub(crate) use http_client::{ProxyVariables, parse_supported_proxy};

use self::adapters::{CondaIndexes, ServedImages};
use self::deadline::DEADLINE;
use self::host_names::HostsFileComparisons;
use self::http_client::{Connector, HttpClient};
use self::known_digests::KnownDigests;
use self::memory::MemoryBudget;
use self::node_choice::NodeSelector;
use self::node_watch::WatchedDownloads;
use self::page_cache::IndexPageCache;
use self::registry_tokens::RegistryTokens;
use self::resume::UnfinishedDownloads;
use crate::INSTALL_DIRECTORY;
use crate::hosts_file::HOSTS_FILE_PATH;
use crate::nodes::NodeSettingsSource;
use crate::tools::Exclusions;

/// How often a download that is waiting for a node checks the node's progress. The rules in [`node_progress`] assume
/// one second; only tests use another value.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The memory limit for all downloads that are buffered for verification, and for all index pages that are being
/// received or sent.
const BUFFERED_BYTES_MAX: usize = 160 * 1024 * 1024;

/// The memory limit for all parsed conda indexes, and for the file lists of all Go modules that are being verified.
const PARSED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum number of requests at one time that open a connection or prefetch a file before a client needs it.
const BACKGROUND_REQUESTS_MAX: usize = 4;

/// The host of the Hugging Face Hub.
pub(crate) const HUGGINGFACE_HUB_HOST: &str = "huggingface.co";

/// A request to the local proxy from a tool such as podman or pip.
type Request = http::Request<hyper::body::Incoming>;

/// The proxy's settings, which come from its command line and from the machine's configuration.
struct Settings {
    nodes: NodeSettingsSource,
    /// The hosts and URL prefixes whose files are never requested from a node.
    exclusions: Exclusions,
    hosts_file: PathBuf,
    /// The directory in which Python index pages are cached. Without it, the pages are downloaded again for each
    /// request.
    cache_dir: Option<PathBuf>,
    /// The proxies through which this machine reaches origins.
    upstream_proxies: ProxyVariables,
    /// The TLS configuration, or `None` to build it from the machine's trust store.
    tls: Option<Arc<ClientConfig>>,
    progress_check_interval: Duration,
    /// How long a response can be held back. Only tests use another value than [`DEADLINE`].
    hold_back_time: Duration,
    /// The `HOST[:PORT]` of the Hugging Face Hub.
    hub_host: String,
    /// Whether only root and the user who runs the proxy may connect.
    is_private: bool,
}

impl Settings {
    /// Returns this machine's settings. If `nodes` is empty, the nodes that the setup script has configured are used.
    fn for_this_machine(nodes: Vec<String>, cache_dir: Option<PathBuf>) -> Self {
        Self {
            nodes: if nodes.is_empty() {
                NodeSettingsSource::Installed
            } else {
                NodeSettingsSource::Unauthenticated(nodes)
            },
            exclusions: Exclusions::parse(
                &std::fs::read_to_string(format!("{INSTALL_DIRECTORY}/exclusions")).unwrap_or_default(),
            ),
            hosts_file: HOSTS_FILE_PATH.into(),
            cache_dir,
            upstream_proxies: ProxyVariables::of_machine(),
            tls: None,
            progress_check_interval: PROGRESS_CHECK_INTERVAL,
            hold_back_time: DEADLINE,
            hub_host: HUGGINGFACE_HUB_HOST.to_owned(),
            is_private: false,
        }
    }
}

/// The local proxy's HTTP client, caches and limits, which all client connections share.
struct Proxy {
    http: HttpClient,
    nodes: Arc<NodeSelector>,
    exclusions: Exclusions,
    hosts_file: HostsFileComparisons,
    progress_check_interval: Duration,
    hold_back_time: Duration,
    hub_host: String,
    is_private: bool,
    tokens: RegistryTokens,
    digests: KnownDigests,
    pages: IndexPageCache,
    conda_indexes: CondaIndexes,
    images: ServedImages,
    watched_downloads: WatchedDownloads,
    unfinished_downloads: UnfinishedDownloads,
    memory: MemoryBudget,
    parsed_memory: MemoryBudget,
    /// A semaphore that allows only one conda or Python package index to be parsed at a time, because parsing can take
    /// several times the index's size in memory.
    parse_permits: Arc<Semaphore>,
    background_request_permits: Arc<Semaphore>,
}

impl Proxy {
    fn new(settings: Settings) -> Arc<Self> {
        let nodes = NodeSelector::new(settings.nodes);
        Arc::new(Self {
            http: HttpClient::new(Connector::new(settings.upstream_proxies, settings.tls, nodes.clone())),
            nodes,
            exclusions: settings.exclusions,
            hosts_file: HostsFileComparisons::new(settings.hosts_file),
            progress_check_interval: settings.progress_check_interval,
            hold_back_time: settings.hold_back_time,
            hub_host: settings.hub_host,
            is_private: settings.is_private,
            tokens: RegistryTokens::default(),
            digests: KnownDigests::default(),
            pages: IndexPageCache::new(settings.cache_dir),
            conda_indexes: CondaIndexes::default(),
            images: ServedImages::default(),
            watched_downloads: WatchedDownloads::default(),
            unfinished_downloads: UnfinishedDownloads::default(),
            memory: MemoryBudget::new(BUFFERED_BYTES_MAX),
            parsed_memory: MemoryBudget::new(PARSED_BYTES_MAX),
            parse_permits: Arc::new(Semaphore::new(1)),
            background_request_permits: Arc::new(Semaphore::new(BACKGROUND_REQUESTS_MAX)),
        })
    }
}

/// Runs `task` until it ends or the proxy stops.
#[expect(clippy::disallowed_methods, reason = "the proxy owns its runtime, and its tasks end with it")]
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task);
}

#[cfg(test)]
mod tests;
