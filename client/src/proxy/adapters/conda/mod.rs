//! Serves packages of public conda channels, under `/conda/HOST/CHANNEL/`. A request for a package has no digest to
//! verify it with, so the local proxy finds the digest in the channel's index: in the shard for the package's name (CEP
//! 16), or else in the whole `repodata.json`.
//!
//! Requests for other files are redirected to the channel's own server.

mod index;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use imirror_common::digest::Digest;
use imirror_common::redirect::resolve_reference;
use imirror_common::url::Url;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use self::index::Index;
use super::{
    EcosystemAdapter, ListenerRole, deliver_or_redirect_to_origin, fetch_small_file, is_get_or_head, path_and_query,
    relay_or_redirect_to_origin, url_length_without_last_segments,
};
use crate::proxy::deliver::{VerifiableContent, is_whole_file_or_resume_request};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::http_client::with_timeout;
use crate::proxy::response::{self, Response};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| is_get_or_head(request) && request.uri().path().starts_with("/conda/"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

const COMPRESSED_INDEX_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Timeout for downloading one index file. conda waits 60 seconds for its package, which includes the node's queue.
const INDEX_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a conda channel's package index is kept in memory, which is long enough for one installation. A request for
/// a package that is not in the index reloads the index at once.
const CHANNEL_INDEX_TTL: Duration = Duration::from_secs(60);

/// The number of conda package indexes kept in memory. A channel has one for each platform, and one for `noarch`.
const LOADED_INDEXES_MAX: usize = 16;

/// The package indexes that are loading or were recently loaded, by directory, with the newest first. Parallel
/// downloads from one channel share one load, and do not wait for other channels.
#[derive(Default)]
pub(in crate::proxy) struct CondaIndexes(Mutex<VecDeque<(Url, Arc<OnceCell<LoadedIndex>>)>>);

struct LoadedIndex {
    loaded_at: Instant,
    /// The channel's index, or the failure to load it. A failure is cached too, so that the other downloads of an
    /// installation do not each repeat the failing request.
    index: Result<ChannelIndex, Failure>,
}

enum ChannelIndex {
    Sharded(Index),
    Whole(Index),
}

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let location = path_and_query(&request).strip_prefix("/conda/");
    let Some(url) = location.and_then(|location| Url::parse(&format!("https://{location}")).ok()) else {
        return response::empty(StatusCode::NOT_FOUND);
    };
    if !is_whole_file_or_resume_request(&request) {
        return relay_or_redirect_to_origin(&proxy, &request, &url).await;
    }
    let is_package = [".conda", ".tar.bz2"].iter().any(|suffix| url.path().ends_with(suffix));
    // In conda URLs, a path that starts with `/t/` contains an access token, which must not reach a node.
    if !is_package || url.path().starts_with("/t/") {
        return Failure::declined("only public conda packages are cached").into_redirect(&url);
    }
    let content = find_digest_and_size(&proxy, &url).await.map(|(digest, length)| VerifiableContent {
        repository_length: url_length_without_last_segments(&url, 1),
        length,
        ..VerifiableContent::requested_by_digest(digest, url.clone())
    });
    match content {
        // conda resumes only a file whose checksum it verifies itself, so it may also resume a download that an earlier
        // process of the local proxy began.
        Err(failure) if !proxy.unfinished_downloads.has_unverified_bytes(&url) => failure.into_redirect(&url),
        content => deliver_or_redirect_to_origin(&proxy, &request, &url, content).await,
    }
}

async fn find_digest_and_size(proxy: &Proxy, package: &Url) -> Result<(Digest, Option<u64>), Failure> {
    let now = Instant::now();
    let directory = join_https_url(package, "./")?;
    let file = percent_decode_str(package.path().rsplit('/').next().unwrap_or_default()).decode_utf8_lossy();
    // If the index in memory lacks the package, the second pass reloads the index.
    for max_age in [CHANNEL_INDEX_TTL, Duration::ZERO] {
        let cell = proxy.conda_indexes.cell_for(&directory, |loaded_at| now.duration_since(loaded_at) <= max_age);
        let found = match cell.get_or_init(|| load_index(proxy, &directory)).await.index.as_ref() {
            Ok(ChannelIndex::Whole(packages)) => packages.get(&file),
            Ok(ChannelIndex::Sharded(shards)) => find_in_shard(proxy, &directory, shards, &file).await?,
            Err(failure) => return Err(failure.clone()),
        };
        if let Some(found) = found {
            return Ok(found);
        }
    }
    Err(Failure::declined("the conda channel's index lists no SHA-256 for this package"))
}

impl CondaIndexes {
    /// Returns the cell for the index of `directory`. The cell is empty unless `is_fresh` accepts its time of loading.
    fn cell_for(&self, directory: &Url, is_fresh: impl Fn(Instant) -> bool) -> Arc<OnceCell<LoadedIndex>> {
        let mut indexes = self.0.lock();
        indexes.retain(|(url, cell)| {
            cell.get().is_none_or(|index| {
                if url == directory { is_fresh(index.loaded_at) } else { index.loaded_at.elapsed() < CHANNEL_INDEX_TTL }
            })
        });
        if let Some((_, cell)) = indexes.iter().find(|(url, _)| url == directory) {
            return cell.clone();
        }
        let cell = Arc::<OnceCell<_>>::default();
        indexes.truncate(LOADED_INDEXES_MAX - 1);
        indexes.push_front((directory.clone(), cell.clone()));
        cell
    }
}

async fn load_index(proxy: &Proxy, directory: &Url) -> LoadedIndex {
    let index = match fetch_index(proxy, directory, "repodata_shards.msgpack.zst").await {
        Err(failure) if failure.status().is_some() => {
            fetch_index(proxy, directory, "repodata.json.zst").await.map(ChannelIndex::Whole)
        }
        shards => shards.map(ChannelIndex::Sharded),
    };
    LoadedIndex { loaded_at: Instant::now(), index }
}

async fn find_in_shard(
    proxy: &Proxy,
    directory: &Url,
    shards: &Index,
    file: &str,
) -> Result<Option<(Digest, Option<u64>)>, Failure> {
    // The file name is `NAME-VERSION-BUILD.SUFFIX`. A shard is named after its digest.
    let Some((shard, _)) = file.rsplitn(3, '-').nth(2).and_then(|name| shards.get(name)) else { return Ok(None) };
    let base = shards.shards_base_url.trim_end_matches('/');
    let base = if base.is_empty() { "." } else { base };
    let reference = format!("{base}/{}.msgpack.zst", shard.hex());
    Ok(fetch_index(proxy, directory, &reference).await?.get(file))
}

fn join_https_url(url: &Url, reference: &str) -> Result<Url, Failure> {
    let resolved = resolve_reference(url, reference).filter(Url::is_https);
    resolved.ok_or_else(|| Failure::declined("the conda channel's index is not available over HTTPS"))
}

/// Downloads and parses the `.json.zst` or `.msgpack.zst` file at `reference`, which is relative to `directory`.
async fn fetch_index(proxy: &Proxy, directory: &Url, reference: &str) -> Result<Index, Failure> {
    let url = join_https_url(directory, reference)?;
    let download = fetch_small_file(proxy, &url, COMPRESSED_INDEX_BYTES_MAX);
    let compressed = with_timeout(INDEX_DOWNLOAD_TIMEOUT, FailureKind::Interrupted, &url, download).await?;
    let is_json = reference.ends_with(".json.zst");
    let memory = proxy.parsed_memory.empty_reservation();
    let permit = proxy.parse_permits.clone().acquire_owned().await;
    let parsed = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        Index::parse(&compressed, is_json, memory)
    });
    let parsed = parsed.await.unwrap_or_else(|error| Err(error.into()));
    parsed.map_err(|error| Failure::caused_by(FailureKind::InvalidContent, format!("cannot parse {url}"), &error))
}
