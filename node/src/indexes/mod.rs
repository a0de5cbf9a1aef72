//! Serves Python index pages to installers that use this node as their index, for example in `docker build`. Installers
//! configured by the setup script get these pages directly from the index, because the pages carry the trusted
//! checksums.
//!
//! Every request is revalidated with the index. The page is cached with its links rewritten to this node, so that it
//! can be served while the index is down.

mod page;

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures_util::FutureExt;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, USER_AGENT,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use crate::content::Url;
use crate::family::{Class, Wanted, Which};
use crate::fault::{Cause, Fault};
use crate::fetch::{Fetch, Fetched, SmallAnswer, small, store_file};
use crate::os::tasks;
use crate::proxy::{Asked, DerivedEntry, Proxy, Reply};
use crate::repository::Named;
use crate::rules::version::conditions;
use crate::rules::{hops, packages};
use crate::store::{Entry, Plan};
use crate::telemetry::Outcome;
use crate::upstream::{Answer, Request};

/// Maximum page size in bytes, before and after decompression. This is three times the largest page on the public
/// index.
const PAGE_MAX: usize = 64 * 1024 * 1024;

/// The `Accept` values that are sent upstream for installers that support JSON and for those that support only HTML.
const JSON: &str = "application/vnd.pypi.simple.v1+json, application/vnd.pypi.simple.v1+html;q=0.2, text/html;q=0.01";
const HTML: &str = "text/html";

/// The media type of PEP 691 for which `text/html` is an alias.
const VERSIONED_HTML: &str = "application/vnd.pypi.simple.v1+html";

/// Attempts per request. After a damaged page is removed, the second attempt can still join another request's
/// revalidation of that page.
const ATTEMPTS_MAX: usize = 3;

/// Returns whether an installer is requesting an index page. The request headers decide, because a browser's request
/// for the same URL is handled like any other.
pub fn is_page(url: &Url, fields: &HeaderMap) -> bool {
    url.path().ends_with('/') && url.query().is_none() && form(fields).is_some()
}

/// Returns the media types in `Accept`, except those that have a quality of zero.
fn accepted(fields: &HeaderMap) -> impl Iterator<Item = &str> {
    let is_zero = |parameter: &str| parameter.strip_prefix("q=").is_some_and(|quality| quality.parse() == Ok(0_f32));
    let values = fields.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).filter_map(move |range| {
        let mut parts = range.split(';').map(str::trim);
        parts.next().filter(|_| !parts.any(is_zero))
    })
}

fn form(fields: &HeaderMap) -> Option<&'static str> {
    let versioned = || accepted(fields).filter(|kind| kind.starts_with("application/vnd.pypi.simple."));
    if versioned().any(|kind| kind.ends_with("+json")) {
        return Some(JSON);
    }
    let is_pip = fields.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"pip/"));
    (is_pip || versioned().next().is_some()).then_some(HTML)
}

/// Serves an index page in the format that the installer accepts.
pub async fn answer(proxy: &Proxy, asked: &Asked) -> Reply {
    let mut reply = get(proxy, asked).await.unwrap_or_else(|fault| proxy.refuse(&fault, &asked.url));
    if reply.status.is_success() {
        label_html(&asked.fields, &mut reply.fields);
    }
    reply
}

/// Relabels an HTML page for a client that accepts it only under its versioned media type.
fn label_html(request: &HeaderMap, response: &mut HeaderMap) {
    let accepts = |kind| accepted(request).any(|accepted| accepted == kind);
    let parameters = response.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()?.strip_prefix(HTML));
    if let Some(parameters) = parameters.filter(|_| accepts(VERSIONED_HTML) && !accepts(HTML))
        && let Ok(kind) = HeaderValue::try_from(format!("{VERSIONED_HTML}{parameters}"))
    {
        response.insert(CONTENT_TYPE, kind);
    }
}

async fn get(proxy: &Proxy, asked: &Asked) -> Result<Reply, Fault> {
    proxy.check_hops(&asked.fields)?;
    for _ in 0..ATTEMPTS_MAX {
        match attempt(proxy, asked).await {
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) | Err(Fault { cause: Cause::Corrupt { .. }, .. }) => {}
            Err(fault) => return Err(fault),
        }
    }
    Err(Fault::internal("The cached page was removed while this request was being handled. Try again."))
}

/// Returns `None` if the cached page was removed during the attempt, and `Corrupt` if it was damaged.
async fn attempt(proxy: &Proxy, asked: &Asked) -> Result<Option<Reply>, Fault> {
    let form = form(&asked.fields).unwrap_or(HTML);
    // The JSON and HTML pages are cached separately, so that neither replaces the other.
    let key = if form == JSON { DerivedEntry::JsonPage } else { DerivedEntry::HtmlPage }.name(&asked.url)?;
    let (store, fetcher) = (&proxy.handles().store, &proxy.fetcher);
    let wanted = Wanted { class: Class::MutableMetadata, which: Which::Current };
    let cached = store.lookup(key.key_hash()).await.unwrap_or_default();
    let named = Named { key, sources: vec![asked.url.clone()] };
    let fields = hops::sites_of(&asked.fields);
    let fetch = Fetch { cached: cached.clone(), fields, ..Fetch::new(named, wanted) };
    // A response to a request with credentials must not be cached or shared.
    if let Some(password) = asked.fields.get(AUTHORIZATION) {
        let fields = HeaderMap::from_iter([(AUTHORIZATION, password.clone())]);
        let answer = ask(proxy, &fetch, form, fields).await?;
        return Ok(Some(proxy.small_reply(asked, &led_back(proxy, answer, Some(asked.url.clone())).await?)));
    }
    let (waiter, leader) = fetcher.enter(&fetch);
    let (asking, own) = (proxy.clone(), fetch.clone());
    let work = leader.map(|leader| {
        async move {
            if let Some(leader) = leader.if_needed().await {
                leader.finish(bring(&asking, &own, form).await);
            }
        }
        .boxed()
    });
    let (fetched, has_joined) = tasks::alongside("fetch", work, waiter.outcome()).await;
    let max = page::OUTPUT_MAX as u64;
    let (entry, outcome) = match fetched {
        Fetched::Small(answer) => return Ok(Some(proxy.small_reply(asked, &answer))),
        Fetched::Confirmed => (cached, Outcome::RefreshUnmodified),
        Fetched::Replaced(entry) => {
            (Some(entry), if has_joined { Outcome::Collapsed } else { Outcome::RefreshModified })
        }
        Fetched::Completed => (store.lookup(fetch.key).await?, Outcome::Collapsed),
        Fetched::Stale(_) => (cached, Outcome::Stale),
        // Another request found the index down, and is downloading the page from a peer.
        Fetched::Download(download) => {
            return proxy.buffered_reply(asked, &download, Outcome::Stale, max).await.map(Some);
        }
        Fetched::Failed(fault) => {
            let download = fetcher.fetch_only_from_peers(&fetch).await.ok_or(fault)?;
            return proxy.buffered_reply(asked, &download, Outcome::Stale, max).await.map(Some);
        }
        _ => (None, Outcome::Error),
    };
    let Some(entry) = entry else { return Ok(None) };
    let blob = store.open_blob(&entry).await?;
    let mut reply = proxy.stored_reply(asked, entry, blob, outcome);
    // Reading the page detects damage before the response begins. The page is still sent from the cache, so that slow
    // clients do not each hold a copy in memory.
    proxy.read_whole(&mut reply.content, max).await?;
    Ok(Some(reply))
}

/// Revalidates the cached page with the index, and caches the new page if it has changed.
async fn bring(proxy: &Proxy, fetch: &Fetch, form: &'static str) -> Fetched {
    let cached = fetch.cached.clone();
    let failed = |fault| if fetch.cached.is_some() { Fetched::Stale(fault) } else { Fetched::Failed(fault) };
    let known = cached.as_ref().map(|entry| conditions(&entry.head.fields)).unwrap_or_default();
    let answer = match ask(proxy, fetch, form, known).await {
        Ok(answer) => answer,
        Err(fault) => return failed(fault),
    };
    if let (StatusCode::NOT_MODIFIED, Some(entry)) = (answer.status, &cached) {
        proxy.handles().store.confirm(entry, None);
        return Fetched::Confirmed;
    }
    if answer.status.is_server_error() || answer.status == StatusCode::TOO_MANY_REQUESTS {
        return failed(Fault::status(answer.url.host(), answer.status, &answer.fields));
    }
    let page = match led_back(proxy, answer, None).await {
        Ok(page) => page,
        Err(fault) => return failed(fault),
    };
    match keep(proxy, fetch, &page).await {
        Some(entry) => Fetched::Replaced(entry),
        None => Fetched::Small(Arc::new(page)),
    }
}

async fn ask(proxy: &Proxy, fetch: &Fetch, form: &'static str, more: HeaderMap) -> Result<Answer, Fault> {
    let mut fields = fetch.request_fields(&proxy.handles().hops);
    fields.insert(ACCEPT, HeaderValue::from_static(form));
    // Compression shrinks an index page to about a tenth of its size.
    fields.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    fields.extend(more);
    let url =
        fetch.sources.first().cloned().ok_or_else(|| Fault::internal("the page does not belong to a package index"))?;
    let request = Request::new(Method::GET, url, fields);
    proxy.handles().upstreams.fetch(request).await
}

/// Reads a whole response, rewrites the page's links to point to this node, and records the checksums that it lists.
/// See `page::lead_back` for `private_to`.
async fn led_back(proxy: &Proxy, mut answer: Answer, private_to: Option<Url>) -> Result<SmallAnswer, Fault> {
    if answer.status != StatusCode::OK {
        return small(answer).await;
    }
    let (url, mut fields) = (answer.url.clone(), std::mem::take(&mut answer.fields));
    let (text, end) = answer.body.read(PAGE_MAX).await;
    end?;
    let is_packed = fields.remove(CONTENT_ENCODING).is_some_and(|coding| coding != "identity");
    fields.remove(CONTENT_LENGTH);
    let page = tasks::blocking("read a page", move || {
        let text = if is_packed { decompress(&text, &url)? } else { text };
        page::lead_back(&text, &url, private_to.as_ref()).map_err(|excess| over_limit(excess.to_string()))
    });
    let page = page.await.map_err(|panic| Fault::internal(panic.to_string()))??;
    proxy.handles().options.generations.learn_files(page.digests);
    Ok(SmallAnswer { status: answer.status, fields, body: Bytes::from(page.text), via: answer.via.to_string() })
}

/// Decompresses the gzip page that came from `url`.
fn decompress(compressed: &[u8], url: &Url) -> Result<Bytes, Fault> {
    let mut text = Vec::new();
    let read = MultiGzDecoder::new(compressed).take(PAGE_MAX as u64 + 1).read_to_end(&mut text);
    read.map_err(|error| Fault::malformed(url.host(), format!("a page that cannot be decompressed: {error}")))?;
    if text.len() > PAGE_MAX {
        return Err(over_limit(format!("the index page exceeds {PAGE_MAX} bytes after decompression")));
    }
    Ok(text.into())
}

fn over_limit(detail: String) -> Fault {
    Fault::new(Cause::Limit { detail: detail.into() })
}

/// Caches a page for use while its index is down, if it is cacheable and there is enough disk space.
async fn keep(proxy: &Proxy, fetch: &Fetch, page: &SmallAnswer) -> Option<Arc<Entry>> {
    packages::storable(&fetch.url, page.status, &page.fields).ok()?;
    let head = packages::stored_head(&page.fields, proxy.handles().clock.now());
    let plan = Plan::new(fetch.url.clone(), fetch.key, fetch.wanted.class, head, Some(page.body.len() as u64));
    store_file(&proxy.handles().store, plan, std::io::Cursor::new(page.body.clone())).await.ok()
}
