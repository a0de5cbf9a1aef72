//! Serves OSTree repositories, for Flatpak and system updates. An OSTree object is named after its digest. The digests
//! of a static delta's parts are in the delta's index file, the superblock, which comes from the origin.
//!
//! A failure is reported as an empty 404, after which libostree tries the next server in its mirror list.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::layout::{is_ostree_delta_part, ostree_object_digest};
use imirror_common::privacy::is_private_url;
use imirror_common::redirect::resolve_reference;
use imirror_common::url::Url;

use super::{
    EcosystemAdapter, ListenerRole, is_get_or_head, origin_url_from_path, path_and_query, split_directories_and_file,
    url_length_without_last_segments,
};
use crate::proxy::deliver::{
    VerifiableContent, deliver_verified, forwardable_request_headers, is_whole_file_or_resume_request,
    relay_head_or_range, request_from_node,
};
use crate::proxy::failure::Failure;
use crate::proxy::response::{self, Response};
use crate::proxy::{Proxy, Request, spawn};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| {
        let is_libostree = |agent: &HeaderValue| agent.as_bytes().starts_with(b"libostree/");
        is_get_or_head(request)
            && request.uri().path().starts_with("/HTTPS///")
            && request.headers().get(USER_AGENT).is_some_and(is_libostree)
    },
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

/// Maximum size of the superblock (the index file) of an OSTree static delta, in bytes. libostree has a lower limit.
const SUPERBLOCK_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The first bytes of a signed superblock, the index file of an OSTree static delta. An unsigned superblock has no such
/// prefix.
const SIGNED_SUPERBLOCK_MAGIC: &[u8] = b"OSTSGNDT";

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let Some(url) = origin_url_from_path(path_and_query(&request)) else {
        return response::empty(StatusCode::NOT_FOUND);
    };
    let (directories, name) = split_directories_and_file(&url);
    let digest_and_prefix_length = match ostree_object_digest(&directories, name) {
        Some(digest) => Some((digest, url_length_without_last_segments(&url, 3))),
        None if is_ostree_delta_part(&directories, name) => {
            proxy.digests.get(&url).map(|digest| (digest, url_length_without_last_segments(&url, 4)))
        }
        None => None,
    };
    let result = if !is_whole_file_or_resume_request(&request) {
        relay_head_or_range(&proxy, &request, &url).await
    } else if let Some((digest, repository_length)) = digest_and_prefix_length {
        let content = VerifiableContent::requested_by_url(digest, &url, repository_length);
        deliver_verified(&proxy, &request, content).await
    } else if name == "superblock" {
        serve_superblock(&proxy, &request, &url).await
    } else {
        if name == "config" {
            preconnect_to_origin(&proxy, &url, forwardable_request_headers(request.headers()));
        }
        return Failure::declined("this OSTree file has no known digest to verify it with").into_redirect(&url);
    };
    result.unwrap_or_else(|failure| match failure.status() {
        // Do not log a 404, because libostree routinely requests files that do not exist.
        Some(StatusCode::NOT_FOUND) => response::empty(StatusCode::NOT_FOUND),
        _ => failure.into_response(&url, StatusCode::NOT_FOUND),
    })
}

/// Makes the node and the local proxy connect to the origin in the background, so that the first downloads need not
/// wait for a TLS handshake. There is time for this after libostree has tested a mirror by requesting `config`, because
/// libostree next reads the summary directly from the origin.
fn preconnect_to_origin(proxy: &Arc<Proxy>, url: &Url, headers: HeaderMap) {
    let Ok(permit) = proxy.background_request_permits.clone().try_acquire_owned() else { return };
    let proxy = proxy.clone();
    let url = url.clone();
    spawn(async move {
        let origin = proxy.http.fetch_following_redirects(Method::HEAD, &url, headers.clone());
        // These two requests only open connections for later downloads to reuse, so their results are ignored.
        let _ = tokio::join!(request_from_node_and_discard(&proxy, &url, 1, headers), origin);
        drop(permit);
    });
}

/// Makes the node download the commit that a missing static delta would have led to. libostree needs that commit next,
/// but first repeats its request for the delta at the origin, so the download costs no further round trip.
fn prefetch_commit_of_missing_delta(proxy: &Arc<Proxy>, superblock: &Url, headers: HeaderMap) {
    let Some(commit) = commit_url_for_delta(superblock) else { return };
    let Ok(permit) = proxy.background_request_permits.clone().try_acquire_owned() else { return };
    let proxy = proxy.clone();
    spawn(async move {
        request_from_node_and_discard(&proxy, &commit, 3, headers).await;
        drop(permit);
    });
}

/// Returns the URL of the commit that a static delta produces. A delta is named `TO` or `FROM-TO`, and its directory is
/// that name with a slash after two characters. The digests are in base64, with `_` for `/`.
fn commit_url_for_delta(superblock: &Url) -> Option<Url> {
    let (directories, _) = split_directories_and_file(superblock);
    let [.., "deltas", first, rest] = directories[..] else { return None };
    let target = format!("{first}{rest}").rsplit('-').next()?.replace('_', "/");
    let hex = Digest::new(Algorithm::Sha256, &STANDARD_NO_PAD.decode(target).ok()?)?.hex();
    let (first, rest) = hex.split_at_checked(2)?;
    resolve_reference(superblock, &format!("../../../objects/{first}/{rest}.commit"))
}

/// Requests `url` from a node and ignores the result, unless the repository is private or excluded. The last `depth`
/// segments of the URL are the file's path within the repository.
async fn request_from_node_and_discard(proxy: &Proxy, url: &Url, depth: usize, headers: HeaderMap) {
    let repository = url.as_str().get(..url_length_without_last_segments(url, depth)).unwrap_or(url.as_str());
    if url.query().is_none()
        && !is_private_url(repository)
        && !proxy.exclusions.covers("", url.as_str())
        && let Ok((_, body)) = request_from_node(proxy, Some(url), &url.request_path_on_cache(), headers).await
    {
        body.discard().await;
    }
}

/// Serves the superblock (the index) of an OSTree static delta from the origin, and remembers the digests of the
/// delta's parts.
async fn serve_superblock(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Result<Response, Failure> {
    let headers = forwardable_request_headers(request.headers());
    let response = proxy.http.fetch_following_redirects(Method::GET, url, headers.clone()).await?;
    if response.status == StatusCode::NOT_FOUND && url.query().is_none() {
        prefetch_commit_of_missing_delta(proxy, url, headers);
    }
    let superblock =
        response.require_status(StatusCode::OK).await?.body.read_to_end(SUPERBLOCK_BYTES_MAX, &proxy.memory).await?;
    for (number, digest) in parse_delta_part_digests(&superblock).unwrap_or_default().iter().enumerate() {
        if let Some(part) = resolve_reference(url, &number.to_string()) {
            proxy.digests.record(&part, Some(digest));
        }
    }
    Ok(response::ok_with_body(HeaderValue::from_static("application/octet-stream"), superblock))
}

/// Maximum number of parts of a static delta whose digests are read from its superblock. Each part has up to 32 MB.
const DELTA_PARTS_MAX: usize = 10_000;

/// Returns the SHA-256 of each part of an OSTree static delta, read from the delta's superblock (its index file).
/// Returns `None` if the superblock is malformed.
///
/// A superblock is a GVariant tuple. It ends with the end offsets of its members of variable size, in reverse order.
/// The list of parts is the sixth of those members, and ends with the end offsets of its elements. An element starts at
/// a multiple of 8 with a version of 4 bytes, which is followed by the digest.
fn parse_delta_part_digests(superblock: &[u8]) -> Option<Vec<Digest>> {
    let superblock = if superblock.starts_with(SIGNED_SUPERBLOCK_MAGIC) {
        superblock.get(SIGNED_SUPERBLOCK_MAGIC.len()..read_gvariant_offset_from_end(superblock, 0)?)?
    } else {
        superblock
    };
    let parts = superblock.get(
        read_gvariant_offset_from_end(superblock, 4)?.checked_next_multiple_of(8)?
            ..read_gvariant_offset_from_end(superblock, 5)?,
    )?;
    let count = parts.len().checked_sub(read_gvariant_offset_from_end(parts, 0)?)? / gvariant_offset_bytes(parts);
    let digest = |number: usize| {
        let start = if number == 0 {
            0
        } else {
            read_gvariant_offset_from_end(parts, count - number)?.checked_next_multiple_of(8)?
        };
        Digest::new(Algorithm::Sha256, parts.get(start..)?.get(4..36)?)
    };
    (0..count.min(DELTA_PARTS_MAX)).map(digest).collect()
}

/// Reads one of the framing offsets at the end of a GVariant container. Index 0 is the last offset.
fn read_gvariant_offset_from_end(container: &[u8], index: usize) -> Option<usize> {
    let bytes = container.rchunks_exact(gvariant_offset_bytes(container)).nth(index)?;
    Some(bytes.iter().rev().fold(0, |offset, byte| offset << 8 | usize::from(*byte)))
}

fn gvariant_offset_bytes(container: &[u8]) -> usize {
    imirror_common::layout::gvariant_offset_width(container.len())
}
