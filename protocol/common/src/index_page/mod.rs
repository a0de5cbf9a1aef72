//! Rewrites the links on a Python project page to point to the node or local proxy that serves the page, and leaves the
//! rest of the page unchanged. Time and memory are linear in the size of the page.

mod html;
mod json;

use std::borrow::Cow;
use std::io::Read;
use std::ops::Range;

use flate2::read::MultiGzDecoder;

use crate::digest::{Algorithm, Digest};
use crate::redirect::parse_location;
use crate::url::Url;

/// Maximum size of a Python index page in bytes, before and after decompression. This is three times the size of the
/// largest page on PyPI.
pub const INDEX_PAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum length of a Python index page after its links have been rewritten, in bytes. The same limit applies to the
/// total length of the URLs that are processed to resolve its links, which bounds the CPU time.
pub const REWRITTEN_PAGE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Maximum number of links on a Python index page.
const LINKS_PER_PAGE_MAX: usize = 1_000_000;

/// Maximum nesting of JSON objects and arrays. PEP 691 needs four levels.
const JSON_DEPTH_MAX: usize = 64;

/// The hash algorithms that pip checks in the fragment of a link, the preferred one first.
const PIP_HASH_ALGORITHMS: [&str; 6] = ["sha256", "sha512", "sha384", "sha224", "sha1", "md5"];

/// The reason why the links on a Python index page cannot be rewritten.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PageRewriteError {
    #[error("the Python index page cannot be decompressed: {0}")]
    Compression(String),
    #[error("the Python index page exceeds {INDEX_PAGE_BYTES_MAX} bytes after decompression")]
    Size,
    #[error("the Python index page exceeds {REWRITTEN_PAGE_BYTES_MAX} bytes when its links are made absolute")]
    Output,
    #[error("the Python index page has more than {LINKS_PER_PAGE_MAX} links")]
    Links,
    #[error("the Python index page has more than {JSON_DEPTH_MAX} levels of JSON nesting")]
    Depth,
}

/// A wheel or source archive to which a Python index page links.
#[derive(Debug)]
pub struct LinkedFile {
    pub url: Url,
    /// The SHA-256 that the page lists for the file.
    pub digest: Option<Digest>,
    /// The SHA-256 that the page lists for the file's `.metadata` (PEP 658).
    pub metadata_digest: Option<Digest>,
}

/// The server at which a rewritten link on an index page points.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkDestination {
    /// The link points at the node or local proxy that serves the index page.
    Cache,
    /// The link points at the file's upstream server, and bypasses the cache.
    Direct,
}

/// What happens to the fragment of each link on a JSON index page, which lists the file's digest beside the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFragments {
    /// The fragment stays as upstream sent it. A node does this: its clients get the page and the file from the same
    /// place, so a digest in the link would not protect them from the node.
    Unchanged,
    /// The digest is also put into the fragment, because pip 22.3 checks no other digest.
    WithDigest,
}

/// Decompresses a gzip-compressed index page. Fails if the result is larger than [`INDEX_PAGE_BYTES_MAX`].
pub fn decompress_page(compressed: &[u8]) -> Result<Vec<u8>, PageRewriteError> {
    let mut text = Vec::new();
    let read = MultiGzDecoder::new(compressed).take(INDEX_PAGE_BYTES_MAX as u64 + 1).read_to_end(&mut text);
    read.map_err(|error| PageRewriteError::Compression(error.to_string()))?;
    if text.len() > INDEX_PAGE_BYTES_MAX { Err(PageRewriteError::Size) } else { Ok(text) }
}

/// Rewrites the links on the Python index page `text`, whose URL is `base`. The page is JSON (PEP 691) or else HTML
/// (PEP 503). `route` is called once for each linked file, and decides whether the link points at the cache or at
/// upstream.
pub fn rewrite_links(
    text: &[u8],
    base: &Url,
    fragments: LinkFragments,
    mut route: impl FnMut(LinkedFile) -> LinkDestination,
) -> Result<Vec<u8>, PageRewriteError> {
    let mut output = Vec::new();
    let mut copied = 0;
    let mut base = base.clone();
    let mut links = 0;
    let mut processed = 0;
    let mut rewrite = |link: Link<'_>| {
        links += 1;
        processed += base.as_str().len() + link.target.len();
        if links > LINKS_PER_PAGE_MAX {
            return Err(PageRewriteError::Links);
        }
        if processed.max(output.len()) > REWRITTEN_PAGE_BYTES_MAX {
            return Err(PageRewriteError::Output);
        }
        let (address, fragment) = link.target.split_once('#').unwrap_or((&link.target, ""));
        let Some(url) = parse_location(&base, address.as_bytes()) else { return Ok(()) };
        let hash = if fragments == LinkFragments::WithDigest { link.hash.as_deref() } else { None };
        let fragment = fragment_with_hash(fragment, hash);
        let link_route = if link.is_base {
            // The `<base>` URL always points at the cache, because the rewritten links are relative to it.
            base = url.clone();
            LinkDestination::Cache
        } else {
            let digest = link.hash.as_deref().and_then(sha256_in_fragment).or_else(|| sha256_in_fragment(&fragment));
            route(LinkedFile { url: url.clone(), digest, metadata_digest: link.metadata_digest })
        };
        let address = if link_route == LinkDestination::Cache { url.request_path_on_cache() } else { url.to_string() };
        let separator = if fragment.is_empty() { "" } else { "#" };
        output.extend_from_slice(&text[copied..link.range.start]);
        output.extend_from_slice((link.encode)(&format!("{address}{separator}{fragment}")).as_bytes());
        copied = link.range.end;
        Ok(())
    };
    if text.trim_ascii_start().starts_with(b"{") {
        json::visit_links(text, &mut rewrite)?;
    } else {
        html::visit_links(text, &mut rewrite)?;
    }
    output.extend_from_slice(&text[copied..]);
    if output.len() > REWRITTEN_PAGE_BYTES_MAX { Err(PageRewriteError::Output) } else { Ok(output) }
}

/// A link on a Python index page, with its byte range and the function that escapes the rewritten URL for HTML or JSON.
struct Link<'t> {
    range: Range<usize>,
    target: Cow<'t, str>,
    /// The file's hash from the `hashes` key of a JSON page, as `ALGORITHM=HEX`.
    hash: Option<String>,
    metadata_digest: Option<Digest>,
    /// Whether this is a `<base>` element, to which all later links are relative.
    is_base: bool,
    encode: fn(&str) -> String,
}

/// Puts `hash` at the start of a URL fragment, unless the fragment already has it. pip checks the first hash.
fn fragment_with_hash(fragment: &str, hash: Option<&str>) -> String {
    match hash {
        Some(hash) if fragment.is_empty() => hash.to_owned(),
        Some(hash) if !fragment.starts_with(hash) => format!("{hash}&{fragment}"),
        _ => fragment.to_owned(),
    }
}

/// Extracts the `sha256=…` parameter from a URL fragment, which may have other parameters too.
fn sha256_in_fragment(fragment: &str) -> Option<Digest> {
    Digest::from_hex(Algorithm::Sha256, fragment.split('&').find_map(|part| part.strip_prefix("sha256="))?)
}

#[cfg(test)]
mod tests;
