//! The fast path for the most common request: an unconditional GET of an open, fresh object.
//!
//! The URL, key, class and response headers from the normal path are cached by request line. Freshness is still checked
//! on every request. The fast path skips only work whose result cannot change while the cache holds the same entry.

use std::hash::{self, Hash};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use http::header::{AGE, DATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use quick_cache::Equivalent;

use super::{Asked, Content, Proxy, Reply, Segments, Stored};
use crate::cluster::site::Tally;
use crate::content::{Digest, Url};
use crate::family::{Class, Wanted, called, classify};
use crate::fetch::known;
use crate::os::clock::Timestamp;
use crate::rules::packages::{Demand, Facts, decide};
use crate::rules::{self, Reuse};
use crate::store::Hot;
use crate::telemetry::Outcome;

/// Maximum number of fast path entries. Each uses about a kilobyte.
pub(super) const LINES_MAX: usize = 8192;

/// Request targets longer than this many bytes take the normal path.
const LINE_LEN_MAX: usize = 1024;

/// The key of a fast path entry: the authority, path and query of a plain GET.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    form: Form,
    /// Length of the authority in `text`.
    authority: usize,
    /// The authority followed by the path, in one allocation to reduce CPU cache misses.
    text: Box<str>,
}

/// The form of a request target, which determines where the authority comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Form {
    Http,
    Https,
    /// A bare path, either for the node or for a server whose traffic a firewall redirects here. Redirected requests
    /// name that server in `Host`, with the default port.
    Origin,
}

impl Hash for Line {
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        self.borrowed().hash(state);
    }
}

impl Line {
    fn borrowed(&self) -> LineRef<'_> {
        let (authority, path) = self.text.split_at_checked(self.authority).unwrap_or_default();
        LineRef { form: self.form, authority, path }
    }
}

/// A `Line` that borrows from a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LineRef<'a> {
    form: Form,
    authority: &'a str,
    path: &'a str,
}

impl<'a> LineRef<'a> {
    /// Returns the key for a parsed request, or `None` if it is not a GET or has a header that could affect the
    /// response.
    pub fn of(method: &Method, uri: &'a Uri, fields: &'a HeaderMap) -> Option<Self> {
        let host = plain_host(fields.iter().map(|(name, value)| (name.as_str(), value.as_bytes())))?;
        let (form, authority) = match (uri.scheme_str(), uri.authority()) {
            (Some("https"), Some(authority)) => (Form::Https, authority.as_str()),
            (Some("http"), Some(authority)) => (Form::Http, authority.as_str()),
            (None, None) => (Form::Origin, at_port_80(host)),
            _ => return None,
        };
        let path = uri.path_and_query()?.as_str();
        let short = authority.len() + path.len() <= LINE_LEN_MAX;
        (short && method == Method::GET).then_some(Self { form, authority, path })
    }

    /// Like `of`, but for a raw request target that has not been validated. This is safe because it can only match an
    /// entry that was created for an identical, validated target.
    pub fn read(method: &str, target: &'a str, fields: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Option<Self> {
        let (form, rest) = match (target.strip_prefix("http://"), target.strip_prefix("https://")) {
            (Some(rest), _) => (Form::Http, rest),
            (_, Some(rest)) => (Form::Https, rest),
            _ if target.starts_with('/') => (Form::Origin, target),
            _ => return None,
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?'])?);
        if authority.is_empty() != (form == Form::Origin) || target.contains('#') || method != "GET" {
            return None;
        }
        let host = plain_host(fields)?;
        let authority = if form == Form::Origin { at_port_80(host) } else { authority };
        (authority.len() + path.len() <= LINE_LEN_MAX).then_some(Self { form, authority, path })
    }

    pub fn to_line(self) -> Line {
        let text = [self.authority, self.path].concat().into();
        Line { form: self.form, authority: self.authority.len(), text }
    }
}

/// Returns the `Host` header, provided that no other request header can affect the response.
fn plain_host<'a>(fields: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Option<&'a str> {
    let mut host = None;
    let plain = fields.into_iter().all(|(name, value)| {
        let is = |other: &&str| name.eq_ignore_ascii_case(other);
        if is(&"host") {
            let is_plain = value.iter().all(|b| b.is_ascii_alphanumeric() || b".-:[]".contains(b));
            return is_plain && host.replace(value).is_none();
        }
        let harmless = ["user-agent", "accept", "accept-encoding", "accept-language", "referer"].iter().any(is);
        let persistent = || ["connection", "proxy-connection"].iter().any(is);
        harmless || persistent() && value.eq_ignore_ascii_case(b"keep-alive")
    });
    std::str::from_utf8(host.filter(|_| plain)?).ok()
}

/// Returns the host name if the port is 80 or absent, and otherwise an empty string.
fn at_port_80(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((host, "80")) => host,
        Some((_, port)) if !port.ends_with(']') => "",
        _ => host,
    }
}

impl Equivalent<Line> for LineRef<'_> {
    fn equivalent(&self, line: &Line) -> bool {
        *self == line.borrowed()
    }
}

/// The fast path entry for one request line.
#[derive(Debug)]
pub struct Shortcut {
    /// The URL to write to the access log.
    pub url: Url,
    pub class: Class,
    hot: Weak<Hot>,
    /// Counts the requests for this content.
    tally: Arc<Tally>,
    /// The metadata epoch in which the entry was created. The entry is invalid in any other epoch.
    epoch: u64,
    /// The freshness state of the object. Its age is recomputed for each request.
    known: Facts,
    /// The age of the response when it was received, in seconds.
    initial_age: u64,
    pub outcome: Outcome,
    /// Whether the headers include `Date`, so that the server must not add one.
    pub is_dated: bool,
    /// The object's age in seconds when its use was last reported to the store.
    seen_at: AtomicU64,
    fields: HeaderMap,
    text: OnceLock<Box<[u8]>>,
}

/// A fast path hit, which can be served without waiting.
pub struct AtOnce {
    pub shortcut: Arc<Shortcut>,
    pub hot: Arc<Hot>,
    /// The value of the `Age` header, in seconds.
    pub age: u64,
}

impl Proxy {
    /// Looks a request up in the fast path. Returns `None` if there is no entry or the entry is no longer fresh.
    pub fn at_once(&self, line: LineRef<'_>, now: Timestamp) -> Option<AtOnce> {
        let shortcut = self.shortcuts.get(&line)?;
        let hot = shortcut.hot.upgrade()?;
        if shortcut.epoch != self.handles().options.generations.epoch() {
            return None;
        }
        let unconfirmed_for = now.since(hot.entry.confirmed_at());
        let known = Facts { unconfirmed_for, ..shortcut.known };
        if decide(shortcut.class, Some(known), Demand::default(), &self.handles().options.freshness) != Reuse::Serve {
            return None;
        }
        let age = unconfirmed_for.as_secs() + shortcut.initial_age;
        Some(AtOnce { shortcut, hot, age })
    }

    /// Records that a fast path hit is being served, for eviction and popularity statistics.
    pub fn takes(&self, at_once: &AtOnce, now: Timestamp) {
        let AtOnce { shortcut, hot, age } = at_once;
        if shortcut.seen_at.load(Ordering::Relaxed) != *age {
            // One lookup per second is enough to keep the object in the store's hot set.
            shortcut.seen_at.store(*age, Ordering::Relaxed);
            self.handles().store.lookup_hot(&hot.entry.key);
        }
        self.handles().store.touch(&hot.entry, now);
        self.handles().site.requested(&shortcut.tally);
    }

    /// Creates a fast path entry from a response that was served from the cache, if the response is eligible.
    pub(super) fn remember(&self, asked: &Asked, wanted: &Wanted, hot: &Arc<Hot>, reply: &Reply, epoch: u64) {
        let (Content::Stored(_, segments), Some(line)) = (&reply.content, &asked.line) else { return };
        let whole = *segments == Segments::whole(Some(hot.entry.size)) && reply.status == StatusCode::OK;
        // Exclude mutable metadata, whose version depends on the client, and installer files, which depend on the
        // current checksum list.
        let is_for_all = matches!(wanted.class, Class::Package | Class::ImmutableMetadata)
            && !classify(&asked.key).is_installer
            && !wanted.may_change();
        if !whole || !is_for_all || !matches!(reply.outcome, Outcome::Hit | Outcome::MemoryHit) {
            return;
        }
        let now = self.handles().clock.now();
        // Count requests by content, whichever URL they use.
        let key = wanted.digest().and_then(Digest::content_key).unwrap_or(hot.entry.key);
        let shortcut = Shortcut {
            url: asked.url.clone(),
            class: wanted.class,
            hot: Arc::downgrade(hot),
            tally: Tally::new(&key, called(&asked.url).map(Into::into)),
            epoch,
            known: known(wanted, &hot.entry, now),
            initial_age: rules::current_age(&hot.entry.head.fields, now, now).as_secs(),
            outcome: reply.outcome,
            is_dated: reply.fields.contains_key(DATE),
            seen_at: AtomicU64::default(),
            fields: packed(&reply.fields),
            text: OnceLock::new(),
        };
        self.shortcuts.insert(line.clone(), Arc::new(shortcut));
    }
}

impl AtOnce {
    /// Builds the response for this hit.
    pub fn reply(&self) -> Reply {
        let Self { shortcut, hot, age } = self;
        let segments = Segments::whole(Some(hot.entry.size));
        let content = Content::Stored(Stored { entry: hot.entry.clone(), blob: hot.blob.clone() }, segments);
        Reply { status: StatusCode::OK, fields: shortcut.fields(*age), content, outcome: shortcut.outcome, from: None }
    }
}

impl Shortcut {
    fn fields(&self, age: u64) -> HeaderMap {
        let mut fields = self.fields.clone();
        fields.insert(AGE, age.into());
        fields
    }

    /// Returns the serialised response headers without `Age`. `write` is called only once, and its result is cached.
    pub fn text(&self, write: impl FnOnce(&HeaderMap) -> Box<[u8]>) -> &[u8] {
        self.text.get_or_init(|| {
            let mut fields = self.fields(0);
            fields.remove(AGE);
            write(&fields)
        })
    }
}

/// Copies the headers so that all values share one buffer. Cloning them then touches a single reference count and few
/// CPU cache lines, and that count is not contended by responses for other objects.
fn packed(fields: &HeaderMap) -> HeaderMap {
    let values: Bytes = fields.values().flat_map(|value| value.as_bytes()).copied().collect();
    let mut packed = HeaderMap::with_capacity(fields.len());
    let mut end = 0;
    for (name, value) in fields {
        let start = end;
        end += value.len();
        let value = HeaderValue::from_maybe_shared(values.slice(start..end)).unwrap_or_else(|_| value.clone());
        packed.append(name.clone(), value);
    }
    packed
}

#[cfg(test)]
mod tests {
    use quick_cache::sync::Cache;

    use super::*;
    use http::HeaderValue;
    use proptest::prelude::*;

    fn is_plain(method: &str, uri: &str, pairs: &[(&'static str, &'static str)]) -> bool {
        let mut fields = HeaderMap::new();
        for (name, value) in pairs {
            fields.append(*name, HeaderValue::from_static(value));
        }
        LineRef::of(&method.parse().unwrap(), &uri.parse().unwrap(), &fields).is_some()
    }

    #[test]
    fn only_plain_get_is_eligible_for_fast_path() {
        let (uri, host) = ("http://example.org/a.deb", ("host", "example.org"));
        assert!(is_plain("GET", uri, &[host]));
        assert!(is_plain(
            "GET",
            "/example.org/a.deb",
            &[("host", "lab1:3142"), ("user-agent", "x"), ("accept", "*/*")]
        ));
        assert!(is_plain("GET", uri, &[host, ("connection", "Keep-Alive"), ("proxy-connection", "keep-alive")]));
        for (method, uri, fields) in [
            ("HEAD", uri, vec![host]),
            ("GET", uri, vec![]),
            ("GET", uri, vec![host, host]),
            ("GET", "/example.org/a.deb", vec![("host", "a,b")]),
            ("GET", "ftp://example.org/a.deb", vec![host]),
            ("GET", uri, vec![host, ("connection", "close")]),
        ] {
            assert!(!is_plain(method, uri, &fields), "{method} {uri} {fields:?}");
        }
        for name in [
            "range",
            "if-range",
            "if-none-match",
            "if-modified-since",
            "cache-control",
            "pragma",
            "authorization",
            "cookie",
            "via",
            "expect",
            "te",
            "upgrade",
            "transfer-encoding",
            "content-length",
            "proxy-authorization",
            "x-unknown",
        ] {
            assert!(!is_plain("GET", uri, &[host, (name, "x")]), "{name}");
        }
    }

    #[test]
    fn bare_path_takes_authority_from_host_only_on_port_80() {
        for (host, authority) in [
            ("lab1:3142", ""),
            ("[2001:db8::1]:3142", ""),
            ("192.0.2.1:3142", ""),
            ("example.org", "example.org"),
            ("example.org:80", "example.org"),
            ("[2001:db8::1]", "[2001:db8::1]"),
            ("[2001:db8::1]:80", "[2001:db8::1]"),
        ] {
            let line = LineRef::read("GET", "/a", [("Host", host.as_bytes())]);
            assert_eq!(line, Some(LineRef { form: Form::Origin, authority, path: "/a" }), "{host}");
        }
    }

    #[test]
    fn a_borrowed_line_finds_its_owned_one() {
        let cache: Cache<Line, u8> = Cache::new(4);
        let line = LineRef { form: Form::Http, authority: "example.org", path: "/a" };
        cache.insert(line.to_line(), 1);
        assert_eq!(cache.get(&line), Some(1));
        assert_eq!(cache.get(&LineRef { form: Form::Https, ..line }), None);
        assert_eq!(cache.get(&LineRef { path: "/b", ..line }), None);
        assert_eq!(cache.get(&LineRef { authority: "", path: "example.org/a", ..line }), None);
    }
    proptest! {
        /// The fast path either parses a target as hyper does, or rejects it.
        #[test]
        fn raw_and_parsed_targets_give_the_same_key(
            target in "(http://|https://|HTTP://|ftp://|//|)[a-z@:.?#\\[\\]]{0,6}(/|\\?|#|//|)[a-z/?#%:@ ]{0,8}",
            fields in prop::collection::vec(("(Host|HOST|user-agent|Accept|Range|Connection|Via)", "[a-z.:]{0,3}|keep-alive"), 0..4),
        ) {
            let pairs = || fields.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
            let map: HeaderMap = pairs()
                .map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_bytes(value).unwrap()))
                .fold(HeaderMap::new(), |mut map, (name, value): (http::HeaderName, _)| {
                    map.append(name, value);
                    map
                });
            let read = LineRef::read("GET", &target, pairs());
            let uri = target.parse::<Uri>();
            let of = uri.as_ref().ok().and_then(|uri| LineRef::of(&Method::GET, uri, &map));
            if let (Some(read), Some(of)) = (read, of) {
                prop_assert_eq!(read, of);
            }
            // Distinct targets must give distinct keys, so a target that hyper rejects can never match an entry.
            if let Some(LineRef { form, authority, path }) = read {
                let text = match form {
                    Form::Http => format!("http://{authority}{path}"),
                    Form::Https => format!("https://{authority}{path}"),
                    Form::Origin => path.to_owned(),
                };
                prop_assert_eq!(text, target);
            }
        }
    }
}
