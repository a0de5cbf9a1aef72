//! Serves `/-/private/HOST/PATH` with the node's own logins, to the networks that the administrator has named.
//!
//! 1. [`Logins::serve`] applies the access rule, and chooses the login whose base URL covers the request.
//! 2. `watched` follows that login's files (`login`, `base_url`, `certificates`), and remembers its problems.
//! 3. `fetches` has the vendor confirm or send the file, once for all simultaneous clients. `vendor` adds the secrets.
//!    `copies` decides whether the cached file may be confirmed, and by which response.
//! 4. `response` sends the client its part of the file.
//!
//! The files are in a store of their own, to which only `fetches` has a handle. No fault names a file or a secret,
//! because every client can read the list of recent errors.

mod base_url;
mod certificates;
mod copies;
mod fetches;
mod login;
mod response;
mod vendor;
mod watched;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method};
use percent_encoding::percent_decode_str;

pub use base_url::{BaseUrl, parse_url_file};
pub use login::{LoadedLogin, LoginFiles};
pub use vendor::test_login;

use imirror_base::config;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_content::rules::access::{AccessRequest, Content, Route};
use imirror_content::rules::build_files::may_leave_its_directory;
use imirror_content::{Digest, Url};
use imirror_snapshots::RepeatedRequests;
use imirror_store::Store;
use imirror_telemetry::Telemetry;
use imirror_upstream::{HostLimits, Routes, UnadmittedRequester};

use crate::ProxyResponse;
use fetches::{SharedFetches, Stage};
use vendor::VendorRequest;
use watched::WatchedLogin;

/// How often the files are read without a request, so that the node's problems stay current.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The node's logins.
pub struct Logins {
    logins: Vec<Arc<WatchedLogin>>,
    routes: Arc<Routes>,
    limits: Arc<HostLimits>,
    requested: RepeatedRequests,
    /// `None` if the node cannot or need not store private files.
    fetches: Option<Arc<SharedFetches>>,
}

impl Logins {
    /// Reads the logins' files, and deletes the cached files of all other logins. `store` is the node's main store.
    pub async fn open(
        settings: &BTreeMap<String, config::Login>,
        store: Store,
        routes: Arc<Routes>,
        limits: Arc<HostLimits>,
        telemetry: Arc<Telemetry>,
        clock: &Clock,
    ) -> Self {
        let fetches = SharedFetches::open(store, settings.keys().cloned().collect(), telemetry, clock.clone()).await;
        let fetches = fetches.unwrap_or_else(|fault| {
            tracing::error!(
                "private files are neither cached nor deleted: {fault}. Repair the cache, and restart the node"
            );
            None
        });

        let mut logins = Vec::new();
        for (name, settings) in settings {
            let login = Arc::new(WatchedLogin::new(name.clone(), settings.clone(), clock.clone()));
            let _ = login.reload().await;
            logins.push(login);
        }
        Self { logins, routes, limits, requested: RepeatedRequests::default(), fetches }
    }

    /// Reads the logins' files periodically. Returns only if there is no login.
    pub async fn watch_files(self: Arc<Self>) {
        while !self.logins.is_empty() {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            for login in &self.logins {
                let _ = login.reload().await;
            }
        }
    }

    /// Returns each unusable or refused login as `NAME: REASON`.
    pub fn problems(&self) -> Vec<String> {
        self.logins.iter().filter_map(|login| login.problem()).collect()
    }

    /// Returns whether a `client` that sends these `headers` may use any login.
    pub fn has_login_for(&self, client: IpAddr, headers: &HeaderMap) -> bool {
        let access = || AccessRequest::for_server(Some(client), Route::Private, "", 0, Content::Repository);
        self.logins.iter().any(|login| self.routes.admit_to_login(access(), headers, login.clients()).is_ok())
    }

    /// Serves a GET or HEAD request for `url`.
    ///
    /// # Errors
    /// Fails if `client` may use no login for `url`, or unless the vendor sends or confirms the file.
    pub async fn serve(
        &self,
        client: IpAddr,
        requester: &UnadmittedRequester,
        method: &Method,
        url: Url,
        expected: Option<Digest>,
        headers: &HeaderMap,
    ) -> Result<ProxyResponse, Fault> {
        let request = VendorRequest { expected, ..self.choose_login(client, requester, method, url, headers).await? };
        if let Some(fetches) = &self.fetches
            && method == Method::GET
        {
            let is_repeated = self.requested.record(client, request.url.key_hash());
            let (fetch, is_first) = fetches.join_or_start(&request, copies::repetition_of(headers, is_repeated));
            let stage = fetch.wait_for(|stage| !matches!(stage, Stage::Requesting)).await?;
            if let Some(response) = response::from_shared_fetch(fetch, stage, is_first, headers) {
                return Ok(response);
            }
        }
        request.send(method.clone(), HeaderMap::new()).await.map(response::passed_through)
    }

    /// Chooses the login with the longest base URL that covers `url`, among those that `client` may use.
    async fn choose_login(
        &self,
        client: IpAddr,
        requester: &UnadmittedRequester,
        method: &Method,
        url: Url,
        headers: &HeaderMap,
    ) -> Result<VendorRequest, Fault> {
        if url.query().is_some() || may_leave_its_directory(&url) || has_twice_encoded_dot_or_slash(&url) {
            return Err(Fault::bad_request("the URL of a private file cannot contain a query or `..`"));
        }
        let access = AccessRequest::new(Some(client), Route::Private, method, &url, &url);

        let mut refusal = None;
        let mut permitted = Vec::new();
        for watched in &self.logins {
            match self.routes.admit_to_login(access.clone(), headers, watched.clients()) {
                Ok(admitted) => permitted.push((watched.clone(), admitted)),
                Err(fault) => refusal = Some(fault),
            }
        }
        let mut failure = if permitted.is_empty() { refusal } else { None };

        let mut candidates = Vec::new();
        for (watched, admitted) in permitted {
            match watched.reload().await {
                Ok(login) => candidates.push((watched, login, admitted)),
                Err(fault) if watched.may_cover(&url) => failure = Some(fault),
                Err(_) => {}
            }
        }
        let base_length = |login: &LoadedLogin| login.base_of(&url).map(|base| base.url.as_str().len());
        candidates.retain(|(_, login, _)| base_length(login).is_some());
        let Some((watched, login, admitted)) = candidates.into_iter().max_by_key(|(_, login, _)| base_length(login))
        else {
            let reason = "a private file that no login covers (the administrator can run `imirror login add`)";
            return Err(failure.unwrap_or_else(|| Fault::forbidden(reason)));
        };
        let requester = requester.admitted_as(admitted.for_all_clients());
        Ok(VendorRequest { limits: self.limits.clone(), watched, login, requester, url, expected: None })
    }
}

/// Returns whether a vendor that decodes the path twice could find a `..` that the node has not seen.
fn has_twice_encoded_dot_or_slash(url: &Url) -> bool {
    let decoded = percent_decode_str(url.path()).decode_utf8_lossy().to_ascii_lowercase();
    ["%2e", "%2f", "%5c"].iter().any(|escape| decoded.contains(escape))
}
