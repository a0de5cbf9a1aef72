//! Selects the part of a content that a client gets: everything, ranges, or a 304.

use std::sync::Arc;

use http::header::{AGE, CONTENT_RANGE, CONTENT_TYPE, DATE, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::reply::{content_fields, set_length};
use super::{Asked, Content, Proxy, Reply, Segments, Stored, range};
use crate::family::{Class, Wanted};
use crate::fault::Fault;
use crate::fetch::Download;
use crate::os::tasks;
use crate::rules;
use crate::rules::conditional::{self, Condition};
use crate::rules::packages::Demand;
use crate::rules::resume::ContentRange;
use crate::snapshots::Handing;
use crate::store::{Blob, Entry, Head};
use crate::telemetry::{Hierarchy, Outcome};

/// The status, headers and body segments that were selected for a request.
struct Selected {
    status: StatusCode,
    fields: HeaderMap,
    /// `None` if the response has no body.
    segments: Option<Segments>,
}

impl Selected {
    fn into_reply(self, outcome: Outcome, from: Option<String>, content: impl FnOnce(Segments) -> Content) -> Reply {
        let content = self.segments.map_or(Content::Empty, content);
        Reply { status: self.status, fields: self.fields, content, outcome, from }
    }
}

impl Proxy {
    pub(crate) fn stored_reply(&self, asked: &Asked, entry: Arc<Entry>, blob: Arc<Blob>, outcome: Outcome) -> Reply {
        let outcome = if outcome == Outcome::Hit && blob.in_memory() { Outcome::MemoryHit } else { outcome };
        let now = self.handles().clock.now();
        let age = rules::current_age(&entry.head.fields, entry.confirmed_at(), now).as_secs();
        let mut fields =
            content_fields(&entry.head, &self.handles().hops.via, Some(age), self.handles().hops.cache_status(outcome));
        // For content cached under RFC 9111, keep the stored `Date`, which each 304 updates.
        if let Some(date) = entry.head.fields.get(DATE).filter(|_| !entry.class.is_ours()) {
            fields.insert(DATE, date.clone());
        }
        let selected = select(asked, &entry.head, Some(entry.size), fields);
        self.note_handed_out(asked, selected.status, Handing::Stored(&entry));
        selected.into_reply(outcome, None, |segments| Content::Stored(Stored { entry, blob }, segments))
    }

    pub(super) fn growing_reply(&self, asked: &Asked, download: &Arc<Download>, outcome: Outcome) -> Reply {
        let head = &download.plan().head;
        // Add the time since the download started to upstream's `Age`.
        let age = || rules::current_age(&head.fields, download.started, self.handles().clock.now()).as_secs();
        let age = head.fields.contains_key(AGE).then(age);
        let cache_status = match download.peer().map(|peer| self.handles().site.name_of(peer)) {
            Some(peer) => {
                let stored = outcome == Outcome::PeerHit && download.terms.keep;
                self.handles().hops.cache_status_after(&peer, download.expected().is_some(), outcome, stored)
            }
            None => self.handles().hops.cache_status(outcome),
        };
        let fields = content_fields(head, &self.handles().hops.via, age, cache_status);
        let selected = select(asked, head, download.total(), fields);
        self.note_handed_out(asked, selected.status, Handing::Growing(download));
        if selected.segments.is_none() && download.plan().class != Class::Package {
            // Keep the download running. Otherwise the next reader could join a paused download and get an outdated
            // version.
            let (download, reader) = (download.clone(), download.reader());
            tasks::spawn("read to the end", async move {
                download.completed().await;
                drop(reader);
            });
        }
        let reader = Box::new(download.reader().with_own_sources(&asked.sources));
        selected.into_reply(outcome, Some(download.source()), |segments| Content::Growing(reader, segments))
    }

    /// Serves a HEAD request for an uncached file from a peer's or upstream's headers, without transferring the body.
    pub(super) async fn head(&self, asked: &Asked, wanted: &Wanted, demand: Demand) -> Result<Reply, Fault> {
        // As for GET, metadata that must be verified never comes from a peer, and a peer's immutable content counts as
        // current.
        let may_be_told = self.handles().options.keyring(&asked.key).is_none();
        let is_current = !wanted.may_change() && !demand.revalidate;
        if may_be_told
            && is_current
            && let Some(reply) = self.head_from_site(asked, wanted, Outcome::PeerHit).await
        {
            return Ok(reply);
        }
        let passed = self.pass_own(asked, wanted).await;
        if passed.is_ok() || !may_be_told || is_current {
            return passed;
        }
        // Upstream is unavailable, so fall back to a peer's possibly stale headers.
        self.head_from_site(asked, wanted, Outcome::Stale).await.map_or(passed, Ok)
    }

    /// Builds the response to a HEAD request from a peer's offer.
    async fn head_from_site(&self, asked: &Asked, wanted: &Wanted, outcome: Outcome) -> Option<Reply> {
        let (peer, offer) = self.fetcher.head_from_peers(&asked.to_fetch(wanted)).await?;
        let peer = self.handles().site.name_of(peer);
        let head = &offer.described.head;
        let cache_status = self.handles().hops.cache_status_after(&peer, offer.object.is_some(), outcome, false);
        let fields = content_fields(head, &self.handles().hops.via, Some(offer.confirmed_age.as_secs()), cache_status);
        let from = Hierarchy::Sibling(&peer).to_string();
        Some(select(asked, head, offer.total, fields).into_reply(outcome, Some(from), |_| Content::Empty))
    }
}

/// Applies the client's conditions and ranges. `total` is `None` if the length is not known yet, in which case ranges
/// are ignored.
fn select(asked: &Asked, head: &Head, total: Option<u64>, mut fields: HeaderMap) -> Selected {
    match conditional::evaluate(&asked.method, &asked.fields, head.status, &head.fields) {
        Condition::Full => {}
        Condition::NotModified => {
            fields.remove(CONTENT_TYPE);
            return Selected { status: StatusCode::NOT_MODIFIED, fields, segments: None };
        }
        Condition::PreconditionFailed => {
            set_length(&mut fields, Some(0));
            return Selected { status: StatusCode::PRECONDITION_FAILED, fields, segments: None };
        }
    }
    // Ranges apply only to a GET whose response would otherwise be 200 (RFC 9110, section 14.2).
    let ranges = asked.method == Method::GET && head.status == StatusCode::OK;
    let range = asked.fields.get(RANGE).and_then(|v| v.to_str().ok()).filter(|_| ranges);
    let wanted = match (range, total) {
        (Some(range), Some(total)) if conditional::range_counts(&asked.fields, &head.fields) => {
            range::parse(range, total)
        }
        _ => range::Ranges::Whole,
    };
    if wanted != range::Ranges::Whole {
        // Upstream may have sent a `Content-Range` for the whole content.
        fields.remove(CONTENT_RANGE);
    }
    let known_total = total.unwrap_or_default();
    let whole = |fields: &mut HeaderMap| {
        // A 204 response must not have a `Content-Length` (RFC 9110, section 8.6).
        set_length(fields, total.filter(|_| head.status != StatusCode::NO_CONTENT));
        (head.status, Segments::whole(total))
    };
    let (status, segments) = match wanted {
        range::Ranges::Whole => whole(&mut fields),
        range::Ranges::One(range) => {
            set_length(&mut fields, Some(range.end - range.start));
            let sent = ContentRange { first: range.start, last: range.end.saturating_sub(1), total };
            fields.insert(CONTENT_RANGE, sent.to_value());
            (StatusCode::PARTIAL_CONTENT, Segments::range(range))
        }
        range::Ranges::Several(ranges) => {
            let kind = fields.get(CONTENT_TYPE).and_then(|v| v.to_str().ok()).map(str::to_owned);
            match range::multipart(&ranges, known_total, kind.as_deref(), asked.key.as_str().as_bytes()) {
                Some((kind, parts)) => {
                    // The object's own content type moves into the headers of each part.
                    if let Ok(value) = HeaderValue::try_from(kind) {
                        fields.insert(CONTENT_TYPE, value);
                    }
                    set_length(&mut fields, parts.remaining());
                    (StatusCode::PARTIAL_CONTENT, parts)
                }
                None => whole(&mut fields),
            }
        }
        range::Ranges::Unsatisfiable => {
            let value = HeaderValue::try_from(format!("bytes */{known_total}"));
            fields.extend(value.ok().map(|value| (CONTENT_RANGE, value)));
            set_length(&mut fields, Some(0));
            return Selected { status: StatusCode::RANGE_NOT_SATISFIABLE, fields, segments: None };
        }
    };
    Selected { status, fields, segments: Some(segments) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::Url;

    #[test]
    fn several_ranges_have_one_content_type() {
        let url = Url::parse("http://example.org/a.deb").unwrap();
        let asked = Asked {
            method: Method::GET,
            url: url.clone(),
            key: url,
            sources: Vec::new(),
            fields: HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0,5-6"))]),
            line: None,
            client: None,
        };
        let fields = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/x-deb"))]);
        let head = Head { status: StatusCode::OK, fields: fields.clone() };
        let selected = select(&asked, &head, Some(1000), fields);
        assert_eq!(selected.status, StatusCode::PARTIAL_CONTENT);
        let kinds: Vec<_> = selected.fields.get_all(CONTENT_TYPE).iter().map(|kind| kind.to_str().unwrap()).collect();
        assert!(matches!(kinds[..], [kind] if kind.starts_with("multipart/byteranges")), "{kinds:?}");
    }
}
