//! Serves packages of public conda channels, under `/conda/HOST/CHANNEL/`. A request for a package has no digest to
//! verify it with, so the local proxy finds the digest in the channel's index: in the shard for the package's name (CEP
//! 16), or else in the whole `repodata.json`.
//!
//! Requests for other files are redirected to the channel's own server.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::io::{self, BufReader, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::redirect::resolve_reference;
use imirror_common::url::Url;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::{self, DeserializeOwned, Deserializer, Visitor};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{
    EcosystemAdapter, ListenerRole, deliver_or_redirect_to_origin, fetch_small_file, is_get_or_head, path_and_query,
    url_length_without_last_segments,
};
use crate::proxy::deliver::{VerifiableContent, is_whole_file_or_resume_request};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::response::{self, Response};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| is_get_or_head(request) && request.uri().path().starts_with("/conda/"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

const COMPRESSED_INDEX_BYTES_MAX: usize = 32 * 1024 * 1024;
const DECOMPRESSED_INDEX_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// How long a conda channel's package index is kept in memory, which is long enough for one installation. A request for
/// a package that is not in the index reloads the index at once.
const CHANNEL_INDEX_TTL: Duration = Duration::from_secs(60);

/// The number of conda package indexes kept in memory: those of two channels, each for this platform and for `noarch`.
const LOADED_INDEXES_MAX: usize = 4;

/// The recently loaded conda package indexes. The lock is held while an index loads, so that parallel downloads load it
/// only once.
static LOADED_INDEXES: Mutex<VecDeque<Arc<LoadedIndex>>> = Mutex::const_new(VecDeque::new());

struct LoadedIndex {
    directory: Url,
    loaded_at: Instant,
    /// The channel's index, or the failure to load it. A failure is cached too, so that the other downloads of an
    /// installation do not each repeat the failing request.
    index: Result<ChannelIndex, Failure>,
}

enum ChannelIndex {
    Sharded(ShardIndex),
    Whole(Repodata),
}

#[derive(Deserialize)]
struct ShardIndex {
    info: ShardInfo,
    /// For each package name, the digest of its shard, the part of the conda index that lists the package's versions.
    /// The digest is also the shard's file name.
    shards: HashMap<Box<str>, Sha256>,
}

#[derive(Deserialize)]
struct ShardInfo {
    shards_base_url: String,
}

/// The packages of one channel subdirectory or of one index shard, by file name.
#[derive(Deserialize)]
struct Repodata {
    #[serde(default)]
    packages: HashMap<Box<str>, PackageRecord>,
    #[serde(default, rename = "packages.conda")]
    conda_packages: HashMap<Box<str>, PackageRecord>,
}

#[derive(Deserialize)]
struct PackageRecord {
    sha256: Option<Sha256>,
}

/// A SHA-256 digest, which is hexadecimal in JSON and binary in MessagePack.
struct Sha256(Digest);

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let location = path_and_query(&request).strip_prefix("/conda/");
    let Some(url) = location.and_then(|location| Url::parse(&format!("https://{location}")).ok()) else {
        return response::empty(StatusCode::NOT_FOUND);
    };
    let is_package = [".conda", ".tar.bz2"].iter().any(|suffix| url.path().ends_with(suffix));
    // In conda URLs, a path that starts with `/t/` contains an access token, which must not reach a node.
    if !is_package || url.path().starts_with("/t/") || !is_whole_file_or_resume_request(&request) {
        return Failure::declined("only complete downloads of public conda packages are cached").into_redirect(&url);
    }
    let content = find_package_digest(&proxy, &url).await.map(|digest| VerifiableContent {
        repository_length: url_length_without_last_segments(&url, 1),
        ..VerifiableContent::requested_by_digest(digest, url.clone())
    });
    deliver_or_redirect_to_origin(&proxy, &request, &url, content).await
}

async fn find_package_digest(proxy: &Proxy, package: &Url) -> Result<Digest, Failure> {
    let (now, directory) = (Instant::now(), join_https_url(package, "./")?);
    let file = percent_decode_str(package.path().rsplit('/').next().unwrap_or_default()).decode_utf8_lossy();
    for max_age in [CHANNEL_INDEX_TTL, Duration::ZERO] {
        let is_fresh = |index: &LoadedIndex| now.saturating_duration_since(index.loaded_at) <= max_age;
        if let Some(digest) = load_index(proxy, &directory, is_fresh).await?.package_digest(proxy, &file).await? {
            return Ok(digest);
        }
    }
    Err(Failure::declined("the conda channel's index lists no SHA-256 for this package"))
}

async fn load_index(
    proxy: &Proxy,
    directory: &Url,
    is_fresh: impl Fn(&LoadedIndex) -> bool,
) -> Result<Arc<LoadedIndex>, Failure> {
    let mut indexes = LOADED_INDEXES.lock().await;
    if let Some(index) = indexes.iter().find(|index| index.directory == *directory && is_fresh(index)) {
        return Ok(index.clone());
    }
    indexes.retain(|index| index.directory != *directory && index.loaded_at.elapsed() < CHANNEL_INDEX_TTL);
    indexes.truncate(LOADED_INDEXES_MAX - 1);
    let index = match fetch_compressed_index(proxy, &join_https_url(directory, "repodata_shards.msgpack.zst")?).await {
        Err(failure) if failure.status().is_some() => {
            fetch_compressed_index(proxy, &join_https_url(directory, "repodata.json.zst")?)
                .await
                .map(ChannelIndex::Whole)
        }
        shards => shards.map(ChannelIndex::Sharded),
    };
    let index = Arc::new(LoadedIndex { directory: directory.clone(), loaded_at: Instant::now(), index });
    indexes.push_front(index.clone());
    Ok(index)
}

impl LoadedIndex {
    async fn package_digest(&self, proxy: &Proxy, file: &str) -> Result<Option<Digest>, Failure> {
        let sharded = match self.index.as_ref().map_err(Failure::clone)? {
            ChannelIndex::Whole(repodata) => return Ok(repodata.package_digest(file)),
            ChannelIndex::Sharded(sharded) => sharded,
        };
        // The file name is `NAME-VERSION-BUILD.SUFFIX`.
        let Some(Sha256(shard)) = file.rsplitn(3, '-').nth(2).and_then(|name| sharded.shards.get(name)) else {
            return Ok(None);
        };
        let base = Some(sharded.info.shards_base_url.trim_end_matches('/')).filter(|base| !base.is_empty());
        let url = join_https_url(&self.directory, &format!("{}/{}.msgpack.zst", base.unwrap_or("."), shard.hex()))?;
        Ok(fetch_compressed_index::<Repodata>(proxy, &url).await?.package_digest(file))
    }
}

impl Repodata {
    fn package_digest(&self, file: &str) -> Option<Digest> {
        let record = self.conda_packages.get(file).or_else(|| self.packages.get(file))?;
        record.sha256.as_ref().map(|Sha256(digest)| digest.clone())
    }
}

fn join_https_url(url: &Url, reference: &str) -> Result<Url, Failure> {
    let resolved = resolve_reference(url, reference).filter(Url::is_https);
    resolved.ok_or_else(|| Failure::declined("the conda channel's index is not available over HTTPS"))
}

/// Downloads and parses a `.json.zst` or `.msgpack.zst` file.
async fn fetch_compressed_index<T: DeserializeOwned + Send + 'static>(proxy: &Proxy, url: &Url) -> Result<T, Failure> {
    let (compressed, is_json) =
        (fetch_small_file(proxy, url, COMPRESSED_INDEX_BYTES_MAX).await?, url.path().ends_with(".json.zst"));
    let permit = proxy.parse_permits.clone().acquire_owned().await;
    let parsed = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        parse_compressed_index(&compressed, is_json)
    });
    let parsed = parsed.await.unwrap_or_else(|error| Err(error.into()));
    parsed.map_err(|error| Failure::caused_by(FailureKind::InvalidContent, format!("cannot parse {url}"), &error))
}

fn parse_compressed_index<T: DeserializeOwned>(compressed: &Bytes, is_json: bool) -> io::Result<T> {
    let decompressed = BufReader::new(zstd::Decoder::with_buffer(&compressed[..])?.take(DECOMPRESSED_INDEX_BYTES_MAX));
    if is_json {
        Ok(serde_json::from_reader(decompressed)?)
    } else {
        rmp_serde::from_read(decompressed).map_err(io::Error::other)
    }
}

impl<'de> Deserialize<'de> for Sha256 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Sha256Visitor)
    }
}

struct Sha256Visitor;

impl Visitor<'_> for Sha256Visitor {
    type Value = Sha256;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a SHA-256 digest")
    }

    fn visit_str<E: de::Error>(self, hex: &str) -> Result<Sha256, E> {
        Digest::from_hex(Algorithm::Sha256, hex).map(Sha256).ok_or_else(|| E::invalid_length(hex.len(), &self))
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Sha256, E> {
        Digest::new(Algorithm::Sha256, bytes).map(Sha256).ok_or_else(|| E::invalid_length(bytes.len(), &self))
    }
}
