//! Applies the access rules. A client's request is admitted once, and its facts then accompany all upstream requests
//! that it causes.

use http::{HeaderMap, Method};

use super::{Request, Requester, UpstreamClient};
use crate::content::Url;
use crate::fault::Fault;
use crate::rules::access::{AccessRequest, Content, Route, Step};

impl UpstreamClient {
    /// # Errors
    /// Fails with `DestinationForbidden` if the access rules do not permit `step`.
    pub fn check_access(&self, step: Step<'_>) -> Result<(), Fault> {
        self.0.connector.decide(step).map_err(Fault::forbidden)
    }

    /// Applies the rules to a tunnel that `client` would open to port 443 of `host`, without connecting.
    ///
    /// # Errors
    /// Fails if the node would refuse that tunnel.
    pub fn check_https_tunnel(&self, client: std::net::IpAddr, host: &str) -> Result<(), Fault> {
        let access = AccessRequest::for_server(Some(client), Route::Tunnel, host, 443, Content::Other);
        self.check_access(Step::Serve(&access))?;
        if self.0.connector.has_uplink() { Ok(()) } else { self.check_access(Step::SendToPeer(&access)) }
    }

    /// Returns whether another node may download `url` for this one.
    pub fn may_send_to_peer(&self, url: &Url) -> bool {
        self.check_access(Step::SendToPeer(&own_work(&Method::GET, url).sent_as(url, &HeaderMap::new()))).is_ok()
    }
}

impl Requester {
    /// Records the request for which this requester works, after the access rules have permitted it.
    pub fn set_admitted_request(&self, access: AccessRequest) {
        self.work.access.get_or_init(|| access);
    }
}

impl Request {
    /// Returns the facts about this request, and fixes them, so that a redirect or a registry's token changes nothing.
    pub(super) fn settle_access(&mut self) -> &AccessRequest {
        self.access.get_or_insert_with(|| {
            let admitted = self.requester.work.access.get().cloned();
            let access = admitted.unwrap_or_else(|| own_work(&self.method, &self.url));
            let content = if self.body.is_some() { Content::Other } else { access.content };
            AccessRequest { content, ..access }.sent_as(&self.url, &self.headers)
        })
    }
}

fn own_work(method: &Method, url: &Url) -> AccessRequest {
    AccessRequest::new(None, Route::Node, method, url, url)
}
