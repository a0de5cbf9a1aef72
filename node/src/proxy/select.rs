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

/// The selected part, and its head.
struct Selected {
    status: StatusCode,
    fields: HeaderMap,
    /// Nothing for an answer without a body.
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
        let now = self.clock.now();
        let age = rules::current_age(&entry.head.fields, entry.confirmed_at(), now).as_secs();
        let mut fields = content_fields(&entry.head, &self.hops.via, Some(age), self.hops.cache_status(outcome));
        // Of what is not ours a 304 has brought the date up to date with the rest of the head.
        if let Some(date) = entry.head.fields.get(DATE).filter(|_| !entry.class.is_ours()) {
            fields.insert(DATE, date.clone());
        }
        let selected = select(asked, &entry.head, Some(entry.size), fields);
        self.note_handed_out(asked, selected.status, Handing::Stored(&entry));
        selected.into_reply(outcome, None, |segments| Content::Stored(Stored { entry, blob }, segments))
    }

    pub(super) fn growing_reply(&self, asked: &Asked, download: &Arc<Download>, outcome: Outcome) -> Reply {
        let head = &download.plan().head;
        // A later reader gets it older than it came.
        let age = || rules::current_age(&head.fields, download.started, self.clock.now()).as_secs();
        let age = head.fields.contains_key(AGE).then(age);
        let cache_status = match download.peer().map(|peer| self.site.name_of(peer)) {
            Some(peer) => {
                let stored = outcome == Outcome::PeerHit && download.terms.keep;
                self.hops.cache_status_after(&peer, download.expected().is_some(), outcome, stored)
            }
            None => self.hops.cache_status(outcome),
        };
        let fields = content_fields(head, &self.hops.via, age, cache_status);
        let selected = select(asked, head, download.total(), fields);
        self.note_handed_out(asked, selected.status, Handing::Growing(download));
        if selected.segments.is_none() && download.plan().class != Class::Package {
            // The next reader would join an abandoned download, and get that version, however old it is by then.
            let (download, reader) = (download.clone(), download.reader());
            tasks::spawn("read to the end", async move {
                download.completed().await;
                drop(reader);
            });
        }
        let reader = Box::new(download.reader().with_own_sources(&asked.sources));
        selected.into_reply(outcome, Some(download.source()), |segments| Content::Growing(reader, segments))
    }

    /// HEAD of what is not stored here: answered by what a peer, or upstream, says of it. No content is moved for it.
    pub(super) async fn head(&self, asked: &Asked, wanted: &Wanted, demand: Demand) -> Result<Reply, Fault> {
        // As for the content: what has to be signed comes from no peer, a package does not change under its name.
        let may_be_told = self.options.keyring(&asked.key).is_none();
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
        // Upstream cannot say whether it is still so: what was so has to do.
        self.head_from_site(asked, wanted, Outcome::Stale).await.map_or(passed, Ok)
    }

    /// The answer to a HEAD by what a peer says.
    async fn head_from_site(&self, asked: &Asked, wanted: &Wanted, outcome: Outcome) -> Option<Reply> {
        let (peer, offer) = self.fetcher.head_from_peers(&asked.to_fetch(wanted)).await?;
        let peer = self.site.name_of(peer);
        let head = &offer.described.head;
        let cache_status = self.hops.cache_status_after(&peer, offer.object.is_some(), outcome, false);
        let fields = content_fields(head, &self.hops.via, Some(offer.confirmed_age.as_secs()), cache_status);
        let from = Hierarchy::Sibling(&peer).to_string();
        Some(select(asked, head, offer.total, fields).into_reply(outcome, Some(from), |_| Content::Empty))
    }
}

/// Conditions and ranges of the client, for a content of which the length may not be known yet.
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
    // Ranges are of GET alone, and of a content, not of what is said instead of one (RFC 9110 14.2).
    let ranges = asked.method == Method::GET && head.status == StatusCode::OK;
    let range = asked.fields.get(RANGE).and_then(|v| v.to_str().ok()).filter(|_| ranges);
    let wanted = match (range, total) {
        (Some(range), Some(total)) if conditional::range_counts(&asked.fields, &head.fields) => {
            range::parse(range, total)
        }
        _ => range::Ranges::Whole,
    };
    if wanted != range::Ranges::Whole {
        // A server may have said something of the kind of the whole.
        fields.remove(CONTENT_RANGE);
    }
    let known_total = total.unwrap_or_default();
    let whole = |fields: &mut HeaderMap| {
        // RFC 9110 8.6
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
                    // In place of the object's own, which each part has.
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
