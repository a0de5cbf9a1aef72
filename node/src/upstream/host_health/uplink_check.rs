//! Tests the route that downloads take, for `imirror doctor` and `imirror install`.

use std::time::Duration;

use futures_util::future::{FutureExt, select_ok};
use http::{HeaderMap, Method};
use tokio::time::{sleep, timeout};

use crate::config;
use crate::content::Url;
use crate::fault::Fault;
use crate::rules::access::{AccessRequest, Admitted, Route};
use crate::telemetry::status::{ParentProxyCheck, UplinkCheck};
use crate::upstream::blocked::is_squid_error;
use crate::upstream::connections::parent::format_host_and_port;
use crate::upstream::{Request, Requester, UpstreamClient, host_and_port};

const PARENT_PROXY_TIMEOUT: Duration = Duration::from_secs(3);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(8);

/// A site can know repositories that no longer exist, so several servers are tried, each this long after the previous.
const SERVER_STAGGER: Duration = Duration::from_secs(1);
const TESTED_SERVERS_MAX: usize = 4;

impl UpstreamClient {
    /// Tests the parent proxy, and requests the headers of one of `urls` in the same way as a download.
    pub async fn check_uplink(&self, config: &config::Upstream, urls: &[Url]) -> UplinkCheck {
        let mut allowed: Vec<Url> = urls.iter().filter(|url| self.admit_check_of(url).is_ok()).cloned().collect();
        // Only a few servers are tested, and a list can begin with more dead or blocked mirrors than that.
        allowed.sort_by_cached_key(|url| !self.has_responded(&host_and_port(url)));
        // An internal mirror that works must not hide a proxy that refuses all other repositories.
        let proxied = self.urls_behind_parent(&allowed);
        let urls = if proxied.is_empty() { &allowed } else { &proxied };
        let proxy = self.check_parent_proxy(config, urls).await;
        let urls = one_url_per_server(urls);
        if urls.is_empty() || matches!(proxy, ParentProxyCheck::Failed(_)) {
            return UplinkCheck { proxy, download: None };
        }
        let attempts = urls.into_iter().zip(0..).map(|(url, index)| {
            let request = async move {
                sleep(SERVER_STAGGER * index).await;
                self.request_headers(url).await
            };
            let silence = move |_| {
                Err(format!("no response from {} within {} seconds", host_and_port(url), DOWNLOAD_TIMEOUT.as_secs()))
            };
            timeout(DOWNLOAD_TIMEOUT, request).map(move |result| result.unwrap_or_else(silence)).boxed()
        });
        let attempts: Vec<_> = attempts.collect();
        UplinkCheck { proxy, download: Some(select_ok(attempts).await.map(|(server, _)| server)) }
    }

    fn urls_behind_parent(&self, urls: &[Url]) -> Vec<Url> {
        urls.iter().filter(|url| self.0.connector.parent_proxy_for(url.host()).is_some()).cloned().collect()
    }

    /// Tests whether the parent proxy accepts requests for a server in `urls`, or else for its own address. The proxy
    /// contacts no server for this.
    pub async fn check_parent_proxy(&self, config: &config::Upstream, urls: &[Url]) -> ParentProxyCheck {
        let Some(proxy) = &config.proxy else { return ParentProxyCheck::NotConfigured };
        if !config.uplink {
            return ParentProxyCheck::NotUsed;
        }
        let address = format_host_and_port(&proxy.host, proxy.port);
        let servers: Vec<String> =
            one_url_per_server(&self.urls_behind_parent(urls)).into_iter().map(host_and_port).collect();
        for server in servers.iter().chain([&address]) {
            match self.probe_parent_proxy(proxy, server, PARENT_PROXY_TIMEOUT).await {
                Ok(true) if self.is_web_server(proxy, server, PARENT_PROXY_TIMEOUT).await => {
                    return ParentProxyCheck::Failed(format!("{address} is a web server, and not a proxy"));
                }
                Ok(true) => return ParentProxyCheck::Accepted(address.clone()),
                Ok(false) => {}
                Err(fault) => return ParentProxyCheck::Failed(fault.to_string()),
            }
        }
        ParentProxyCheck::Denied(address)
    }

    fn admit_check_of(&self, url: &Url) -> Result<Admitted, Fault> {
        // The base URL of a repository does not look like repository content, which alone passes through a peer.
        self.admit(AccessRequest::for_lookup(None, Route::Node, url))
    }

    /// Returns the name of the URL's server if that server responds. Its own 403 or 404 shows that the route works.
    async fn request_headers(&self, url: &Url) -> Result<String, String> {
        let server = host_and_port(url);
        let requester = Requester::for_all_clients(&self.admit_check_of(url).map_err(|fault| fault.to_string())?);
        let response = self.send(Request::new(Method::HEAD, url.clone(), HeaderMap::new(), requester)).await;
        let response = response.map_err(|fault| fault.to_string())?;
        match response.status.as_u16() {
            status if is_squid_error(&response.headers) => {
                Err(format!("the proxy does not forward requests for {server} ({status})"))
            }
            status @ 502..=504 => Err(format!("a request for {server} failed with status {status}")),
            _ => Ok(server),
        }
    }
}

fn one_url_per_server(urls: &[Url]) -> Vec<&Url> {
    let mut servers = std::collections::BTreeSet::new();
    urls.iter().filter(|url| servers.insert(host_and_port(url))).take(TESTED_SERVERS_MAX).collect()
}
