//! Sends requests with a login, and follows their redirects. This is the only code that chooses a request's secrets.

use std::sync::Arc;

use http::header::{LOCATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::config::Config;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_common::redirect::{REDIRECTS_MAX, is_followed_redirect, safe_redirect_target};
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::rules::access::{AccessRequest, AccessRules, Content, Route};
use imirror_content::rules::packages::is_unexpected_web_page;
use imirror_content::{Digest, Url};
use imirror_upstream::{
    HostLimits, ListenAddress, Request, Requester, UpstreamComponents, UpstreamResponse, is_refusal_of_required_file,
};

use super::login::LoadedLogin;
use super::watched::{RefusalScope, WatchedLogin};

/// Only a connection whose body has been read can be reused, so an unwanted body is read up to this length.
pub(super) const DISCARDED_BYTES_MAX: usize = 16 * 1024;

const SIGN_IN_PAGE: &str = "a web page, such as a sign-in page, in place of a file";

/// How rustls describes an alert from the server. A fault keeps only the text of its cause.
const TLS_ALERT_TEXT: &str = "received fatal alert";

/// An admitted request for a private file, with the login that covers it.
#[derive(Clone)]
pub(super) struct VendorRequest {
    pub(super) limits: Arc<HostLimits>,
    pub(super) watched: Arc<WatchedLogin>,
    pub(super) login: Arc<LoadedLogin>,
    pub(super) requester: Requester,
    pub(super) url: Url,
    /// The digest that the client's metadata lists.
    pub(super) expected: Option<Digest>,
}

impl VendorRequest {
    /// Returns the vendor's 200 or 304, and records whether the login works.
    ///
    /// # Errors
    /// Fails with `Status` only for a missing file. A client would take any other status for the vendor's verdict on
    /// its own login.
    pub(super) async fn send(&self, method: Method, conditions: HeaderMap) -> Result<UpstreamResponse, Fault> {
        let Self { limits, watched, login, requester, url, .. } = self;
        let class = classify_url(url).class;
        let is_package = class == ContentClass::Package;
        let scope_of = |url: &Url| login.base_of(url).map(|base| RefusalScope { line: base.line, is_package });

        let result = fetch_with_login(limits, login, requester, method.clone(), url.clone(), conditions).await;
        let mut response = result.inspect_err(|fault| {
            // With TLS 1.3, the refusal of a client certificate arrives in place of the response.
            if let Cause::Tls { host, detail } | Cause::Malformed { host, detail } = &fault.cause
                && **host == *url.host()
                && detail.contains(TLS_ALERT_TEXT)
                && login.has_certificate()
                && let Some(scope) = scope_of(url)
            {
                watched.record_refusal(login, RefusalScope { is_package: false, ..scope }, &fault.to_string());
            }
        })?;
        let is_page = is_sign_in_page(url, &mut response).await?;

        let host = response.url.host();
        let status = response.status;
        tracing::debug!(login = watched.name(), host, %status, "the vendor has responded");
        match (status.as_u16(), scope_of(&response.url)) {
            _ if is_page => {
                let reason = format!("{host} sends {SIGN_IN_PAGE}");
                // Some vendors send a page for a missing signature.
                let is_required =
                    class == ContentClass::ImmutableMetadata || is_refusal_of_required_file(url, StatusCode::FORBIDDEN);
                if is_required && let Some(scope) = scope_of(url) {
                    watched.record_refusal(login, scope, &format!("{reason} (line {} of `url_file`)", scope.line));
                }
                Err(watched.fault(&reason))
            }
            // Without a body, a sign-in page would look like an acceptance.
            (200, _) if method == Method::HEAD => Ok(response),
            (200 | 304, last_scope) => {
                scope_of(url).into_iter().chain(last_scope).for_each(|scope| watched.record_acceptance(scope));
                Ok(response)
            }
            (404 | 410, _) => Err(Fault::from_http_status(host, status, &HeaderMap::new())),
            // Some vendors respond with 403 for a missing file, such as an optional signature.
            (401 | 403, Some(scope))
                if status == StatusCode::UNAUTHORIZED || is_refusal_of_required_file(url, status) =>
            {
                // A valid login also gets 403, for a repository that the subscription does not include.
                let refused = if status == StatusCode::FORBIDDEN { "one repository" } else { "the login" };
                let reason = format!("{host} refuses {refused} with {status} (line {} of `url_file`)", scope.line);
                watched.record_refusal(login, scope, &reason);
                Err(watched.fault(&reason))
            }
            _ => Err(watched.fault(&format!("{host} responded with {status}"))),
        }
    }
}

async fn is_sign_in_page(url: &Url, response: &mut UpstreamResponse) -> Result<bool, Fault> {
    let expected = classify_url(url).expected_content();
    if response.status != StatusCode::OK || !expected.class.is_repository_content() {
        return Ok(false);
    }
    let first_bytes = response.body.peek_first_chunk().await?;
    Ok(is_unexpected_web_page(&expected, url, &response.headers, &first_bytes))
}

/// Sends a GET or HEAD request, with no headers but `conditions`. Each request gets the secrets of the base URL that
/// covers it, and a redirect to any other URL gets none.
async fn fetch_with_login(
    limits: &HostLimits,
    login: &LoadedLogin,
    requester: &Requester,
    method: Method,
    mut url: Url,
    conditions: HeaderMap,
) -> Result<UpstreamResponse, Fault> {
    let mut headers = conditions;
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));

    for _ in 0..=REDIRECTS_MAX {
        let credentials = login.base_of(&url).map_or(&login.anonymous, |base| &base.credentials);
        let request = Request::new(method.clone(), url.clone(), headers.clone(), requester.clone());
        let mut response = limits.send_with_credentials(request, credentials).await?;
        if !is_followed_redirect(response.status) {
            return Ok(response);
        }
        let _ = response.body.read_up_to(DISCARDED_BYTES_MAX).await;
        let target = response.headers.get(LOCATION).and_then(|it| safe_redirect_target(&url, it.as_bytes()));
        url = target.ok_or_else(|| Fault::malformed_response(url.host(), "a redirect that does not lead to HTTPS"))?;
    }
    Err(Fault::new(Cause::RedirectLoop { host: url.host().into() }))
}

/// Requests `url` with `login`, as a node with `config` would, and returns the status after all redirects. It needs a
/// Tokio runtime, but no running node.
///
/// # Errors
/// Fails if no base URL covers `url`, if no response arrives, or if it is a sign-in page.
pub async fn test_login(config: &Config, login: &LoadedLogin, url: &Url) -> Result<StatusCode, Fault> {
    if login.base_of(url).is_none() {
        return Err(Fault::bad_request("the URL is not below a base URL of the login"));
    }
    let own_address = ListenAddress { port: config.listen.port(), addresses: Vec::new() };
    let rules = AccessRules::new(config);
    let upstream = UpstreamComponents::start(&config.upstream, own_address, Clock::system(), rules, None);

    let access = AccessRequest::for_server(None, Route::Private, url.host(), url.port(), Content::Repository);
    let admitted = upstream.routes.admit_to_login(access, &HeaderMap::new(), &[])?;
    let requester = Requester::for_all_clients(&admitted);
    let mut response =
        fetch_with_login(&upstream.host_limits, login, &requester, Method::GET, url.clone(), HeaderMap::new()).await?;
    if is_sign_in_page(url, &mut response).await? {
        return Err(Fault::malformed_response(response.url.host(), SIGN_IN_PAGE));
    }
    Ok(response.status)
}
