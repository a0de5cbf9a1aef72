//! Judges the responses from places that the node reaches and a client may not: internal addresses, and everything behind
//! the login at the parent proxy.
//!
//! A client chooses the URL, and many web applications ignore the end of a path. A response that its server labels as text
//! must therefore begin like a repository's file. A 304 and the response to a HEAD request have no content to withhold.

use std::io::Read;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures_util::future::BoxFuture;
use http::header::{
    ACCEPT_ENCODING, CONTENT_ENCODING, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_base::fault::Fault;
use imirror_common::hashing::digest_of;
use imirror_content::family::{
    RECOGNITION_BYTES_MAX, RegistryPath, has_repository_format, is_python_project_page, needs_recognition,
};
use imirror_content::rules::access::{AccessRequest, Admitted, Content, InternalReach, Step};
use imirror_content::rules::packages::has_html_content_type;
use imirror_content::rules::resume::ContentRange;
use imirror_content::{KeyHash, Url};
use quick_cache::sync::Cache;
use tokio::time::Instant;

use super::Routes;
use crate::connections::next_hop::NextHop;
use crate::request::{OutgoingRequest, UpstreamResponse};

const VERDICT_TTL: Duration = Duration::from_secs(60);
const VERDICTS_MAX: usize = 1024;

/// Most files are recognised by their first chunk, and their response does not wait for more.
const SAMPLE_SIZES: [usize; 4] = [1, 64, 512, RECOGNITION_BYTES_MAX];

/// The largest text that its digest can identify, such as the configuration of a container image.
const HASHED_BYTES_MAX: usize = 1 << 20;

/// The tests that have recently passed, and are too expensive to repeat for each response.
pub(super) struct RecentVerdicts(Cache<Verdict, Instant>);

#[derive(PartialEq, Eq, Hash)]
enum Verdict {
    /// The server (`HOST:PORT`) at this address, if that is known, needs no test of its content.
    UnrestrictedServer(String, Option<IpAddr>),
    /// The URL and headers with this hash have led to a repository's file. zchunk can need hundreds of its ranges.
    RepositoryFile(KeyHash),
}

impl Default for RecentVerdicts {
    fn default() -> Self {
        Self(Cache::new(VERDICTS_MAX))
    }
}

impl RecentVerdicts {
    fn contains(&self, verdict: &Verdict) -> bool {
        self.0.get(verdict).is_some_and(|judged_at| judged_at.elapsed() < VERDICT_TTL)
    }

    fn insert(&self, verdict: Verdict) {
        self.0.insert(verdict, Instant::now());
    }
}

/// Replaces the body of a response to a GET request if only a repository file was permitted, and the body is something
/// else. `repeat` sends the request with other headers, and is called only if `response` hides the start of its file.
pub(crate) async fn withhold_other_content<'a>(
    routes: &Routes,
    request: &OutgoingRequest<'_>,
    response: &mut UpstreamResponse,
    repeat: impl FnOnce(HeaderMap) -> BoxFuture<'a, Result<UpstreamResponse, Fault>>,
) -> Result<(), Fault> {
    let admitted = &request.access;
    let url = response.url.clone();
    let is_download = response.status.is_success() && !needs_recognition(&url, &response.headers);
    if is_download
        || response.status == StatusCode::NOT_MODIFIED
        || routes.access_rules.is_exempt_from_content_test(admitted, &url)
    {
        return Ok(());
    }
    let address = match response.via {
        NextHop::Direct(address) => Some(address.ip()),
        NextHop::Parent(_) => None,
        // The other server has applied its rules.
        NextHop::Peer(_) => return Ok(()),
    };
    let verdict = judge_server(routes, &url, address).await;

    if !response.status.is_success() {
        // Package managers need only the status, but container tools read the reason from a registry's errors.
        if verdict.is_err() && RegistryPath::parse(url.path()).is_none() {
            response.replace_body(Bytes::new()).await;
        }
        return Ok(());
    }

    let Err(reason) = verdict.and_then(|()| judge_proxies(routes, admitted, response)) else { return Ok(()) };
    // The caller has no response yet, so a body that does not begin counts as silence.
    let _unanswered = request.requester.count_unanswered();
    if shows_repository_file(response).await? || has_requested_digest(admitted, response).await? {
        return Ok(());
    }
    let hides_start = response.status == StatusCode::PARTIAL_CONTENT || response.headers.contains_key(CONTENT_ENCODING);
    if hides_start && test_start_of_file(routes, request, repeat).await? {
        return Ok(());
    }
    routes.refusals.record(url.host(), &reason);
    response.status = StatusCode::FORBIDDEN;
    response.replace_body(format!("{reason}\n").into()).await;
    Ok(())
}

/// Returns why the server of `url` may supply only repository files. Its `address` is unknown behind a parent proxy.
async fn judge_server(routes: &Routes, url: &Url, address: Option<IpAddr>) -> Result<(), String> {
    let verdict = Verdict::UnrestrictedServer(url.host_and_port(), address);
    if routes.verdicts.contains(&verdict) {
        return Ok(());
    }
    if address.is_none() {
        routes.look_up_internal_name(url.host(), InternalReach::Nowhere).await;
    }
    routes.judge(url.host(), address, url.port(), InternalReach::Nowhere)?;
    routes.verdicts.insert(verdict);
    Ok(())
}

/// Returns why the site's proxies forbid `response` if it is the web page that its label announces.
fn judge_proxies(routes: &Routes, admitted: &Admitted, response: &UpstreamResponse) -> Result<(), String> {
    let may_be_page = has_html_content_type(&response.headers) && !is_python_project_page(&response.url);
    // A request for other content has been judged as such already.
    if !may_be_page || admitted.facts().content == Content::Other {
        return Ok(());
    }
    let host = response.url.host();
    let request = &AccessRequest { content: Content::Other, ..admitted.facts().clone() };
    routes.judge_login(request, host)?;
    routes.access_rules.decide(Step::BypassCentralProxy { request, host })
}

/// Returns whether `request` gets a repository's file if it asks for the first bytes, without a condition or a coding.
async fn test_start_of_file<'a>(
    routes: &Routes,
    request: &OutgoingRequest<'_>,
    repeat: impl FnOnce(HeaderMap) -> BoxFuture<'a, Result<UpstreamResponse, Fault>>,
) -> Result<bool, Fault> {
    let mut headers = request.head.headers().clone();
    let range = HeaderValue::try_from(format!("bytes=0-{}", RECOGNITION_BYTES_MAX - 1));
    headers.insert(RANGE, range.map_err(|error| Fault::internal(error.to_string()))?);
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    for name in [IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE] {
        headers.remove(name);
    }
    // Any header can select another representation.
    let fields: Vec<_> = headers.iter().map(|(name, value)| (name, value.as_bytes())).collect();
    let verdict = Verdict::RepositoryFile(KeyHash::of(format!("{} {fields:?}", request.url.as_str()).as_bytes()));
    if routes.verdicts.contains(&verdict) {
        return Ok(true);
    }

    let mut start = repeat(headers).await?;
    if start.status.is_server_error() || start.status == StatusCode::TOO_MANY_REQUESTS {
        return Err(Fault::from_http_status(&request.host, start.status, &start.headers));
    }
    let is_repository_file = shows_repository_file(&mut start).await?;
    if is_repository_file {
        routes.verdicts.insert(verdict);
    }
    Ok(is_repository_file)
}

/// Returns whether the body of `response` is the start of a repository's file.
async fn shows_repository_file(response: &mut UpstreamResponse) -> Result<bool, Fault> {
    let is_range = response.status == StatusCode::PARTIAL_CONTENT;
    let range = ContentRange::from_headers(&response.headers);
    let codings: Vec<_> = response.headers.get_all(CONTENT_ENCODING).iter().filter(|it| *it != "identity").collect();
    let is_gzip = match codings[..] {
        [] => false,
        [coding] if coding == "gzip" || coding == "x-gzip" => true,
        _ => return Ok(false),
    };
    if !response.status.is_success() || (is_range && range.is_none_or(|range| range.first != 0)) {
        return Ok(false);
    }

    for size in SAMPLE_SIZES {
        let sent = response.body.peek(size).await?;
        let (content, is_intact) = if is_gzip { decompress_start(&sent) } else { (sent.clone(), true) };
        let is_whole = !is_range && sent.len() < size && is_intact;
        if has_repository_format(&response.url, &content, is_whole) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the start of the content of `gzip`, and whether that is all of it.
fn decompress_start(gzip: &[u8]) -> (Bytes, bool) {
    let mut content = Vec::new();
    let result = MultiGzDecoder::new(gzip).take(RECOGNITION_BYTES_MAX as u64).read_to_end(&mut content);
    (content.into(), result.is_ok_and(|length| length < RECOGNITION_BYTES_MAX))
}

/// Returns whether the body has the digest in the requested URL. Whoever knows that digest has been told of the file.
async fn has_requested_digest(admitted: &Admitted, response: &mut UpstreamResponse) -> Result<bool, Fault> {
    let Some(digest) = admitted.digest_in_url(&response.url) else { return Ok(false) };
    if response.status != StatusCode::OK {
        return Ok(false);
    }
    let content = response.body.peek(HASHED_BYTES_MAX).await?;
    Ok(content.len() < HASHED_BYTES_MAX && digest_of(digest.algorithm(), &content) == Some(digest))
}
