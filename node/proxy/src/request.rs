//! A client's request, after the server has resolved its target.

use std::borrow::Cow;

use http::header::{IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE};
use http::{HeaderMap, Method};
use imirror_content::family::ExpectedContent;
use imirror_content::repository::ResolvedUrl;
use imirror_content::rules::conditional::{self, PreconditionResult};
use imirror_content::rules::copies::{Permit, Requirement};
use imirror_content::rules::reading::ReaderDescription;
use imirror_content::rules::{FetchPurpose, hops};
use imirror_content::{Digest, Url};
use imirror_fetch::{FetchPlanner, FetchRequest};
use imirror_store::CacheEntry;
use imirror_upstream::{Requester, package_manager_user_agent};

use super::{ClientConnection, RequestLine};

/// A client request whose target has been resolved to a cache key and upstream URLs.
#[derive(Clone)]
pub struct ClientRequest {
    pub method: Method,
    /// The upstream URL that is used if the request is not for repository content.
    pub url: Url,
    /// The canonical URL under which the content is cached.
    pub key: Url,
    /// All URLs of the same content, in order of preference.
    pub sources: Vec<Url>,
    /// Whether the client has named the server of `url`, and not a repository, an alias or a mirror list.
    pub names_mirror: bool,
    /// The client's unmodified request headers.
    pub headers: HeaderMap,
    /// The request line, if this is an unconditional GET whose response can be remembered for serving repeated cache
    /// hits quickly (the fast path).
    pub line: Option<RequestLine>,
    /// Identifies the client and its connection.
    pub client: Option<ClientConnection>,
    /// The digest that the client expects of a package or of `repomd.xml`, if it has stated one.
    pub stated_digest: Option<Digest>,
    /// The `HOST[:PORT]` of the first mirror in the client's own metalink, if its hook has named that mirror.
    pub stated_mirror: Option<Box<str>>,
    /// Whether a confirmation counts only if it is requested after this request has arrived. This is set for the
    /// metadata that a hook requests.
    pub needs_new_confirmation: bool,
    /// Attributes the resulting upstream requests to this client.
    pub requester: Requester,
}

impl ClientRequest {
    pub(super) fn named_mirror(&self) -> Option<&Url> {
        if self.names_mirror { Some(&self.url) } else { None }
    }

    /// Returns this request without its `Range` if the copy is stale and `If-Range` is absent. See [`Permit::is_stale`].
    pub(super) fn limited_by(&self, permit: Permit) -> Cow<'_, Self> {
        let mut request = Cow::Borrowed(self);
        if permit.is_stale() && self.headers.contains_key(RANGE) && !self.headers.contains_key(IF_RANGE) {
            request.to_mut().headers.remove(RANGE);
        }
        request
    }

    /// Returns this request as a GET without ranges and conditions.
    pub fn as_unconditional_get(&self) -> Self {
        let mut whole = Self { method: Method::GET, line: None, ..self.clone() };
        for name in [RANGE, IF_RANGE, IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE] {
            whole.headers.remove(name);
        }
        whole
    }

    /// Returns the host of the mirror list from which the node chooses a server. The traffic counts for that host,
    /// because `url` is only the list's first entry, which may be dead.
    pub fn mirror_list_host(&self) -> Option<Box<str>> {
        (!self.names_mirror && !self.sources.contains(&self.key)).then(|| self.key.host().into())
    }

    /// Returns whether a response from `entry` would have a body, because the client does not have that version.
    pub(super) fn needs_body_of(&self, entry: &CacheEntry) -> bool {
        let result =
            conditional::evaluate_preconditions(&self.method, &self.headers, entry.head.status, &entry.head.headers);
        self.method == Method::GET && result == PreconditionResult::Full
    }

    /// Describes this request's client as a reader of `expected`.
    pub(super) fn as_reader<'a>(&'a self, expected: &'a ExpectedContent) -> ReaderDescription<'a> {
        ReaderDescription { url: &self.key, sources: &self.sources, expected }
    }

    /// Builds the fetch for this request for repository content, assuming that nothing is cached.
    pub(super) fn to_fetch(&self, planner: &FetchPlanner, needed: &Requirement) -> FetchRequest {
        let resolved = ResolvedUrl { key: self.key.clone(), sources: self.sources.clone() };
        let mut headers = hops::cdn_loop_headers(&self.headers);
        headers.extend(package_manager_user_agent(&self.headers));
        let is_conditional = [IF_MODIFIED_SINCE, IF_NONE_MATCH].iter().any(|name| self.headers.contains_key(name));
        let trusts_dates = is_conditional || self.method == Method::HEAD;
        let fetch = planner.new_fetch_for(resolved, needed.clone(), FetchPurpose::Client);
        FetchRequest {
            headers,
            trusts_dates,
            requester: self.requester.clone(),
            stated_digest: self.stated_digest.clone(),
            stated_mirror: self.stated_mirror.clone(),
            is_for_hook: self.needs_new_confirmation,
            ..fetch.for_client_of(self.named_mirror())
        }
    }
}
