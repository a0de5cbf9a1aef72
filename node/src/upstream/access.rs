//! Applies the access rules. A request is admitted once, and its facts then accompany all upstream requests
//! that it causes.

use http::HeaderMap;

use super::{Request, Requester, UnadmittedRequester, UpstreamClient};
use crate::content::Url;
use crate::fault::Fault;
use crate::rules::access::{AccessRequest, Admitted, Content, Route, Step};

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

    /// Admits a request of this node or of its own client.
    ///
    /// # Errors
    /// Fails with `DestinationForbidden` if the access rules refuse the request.
    pub fn admit(&self, request: AccessRequest) -> Result<Admitted, Fault> {
        self.0.connector.access_rules.admit(request).map_err(Fault::forbidden)
    }

    /// Admits a request for which a peer needs this node's uplink.
    ///
    /// # Errors
    /// The same as for [`Self::admit`].
    pub fn admit_for_peer(&self, request: AccessRequest) -> Result<Admitted, Fault> {
        self.0.connector.access_rules.admit_for_peer(request).map_err(Fault::forbidden)
    }

    /// Returns the requester for the node's own work on the file with the cache key `key`. If the access rules refuse that
    /// work, all its upstream requests fail. The file can still be copied from a peer, as a drain requires.
    pub fn requester_for_node(&self, key: &Url, source: &Url) -> Requester {
        let admission = self.0.connector.access_rules.admit(AccessRequest::for_node(key, source));
        UnadmittedRequester::for_node().with_admission(admission)
    }

    /// Returns whether the node may download the file with the cache key `key` although no client has requested it.
    pub fn permits_own_work_on(&self, key: &Url) -> bool {
        self.check_access(Step::Serve(&AccessRequest::for_lookup(None, Route::Node, key))).is_ok()
    }

    /// Returns whether requests for `url` go through the parent proxy.
    pub fn uses_parent_proxy(&self, url: &Url) -> bool {
        self.0.connector.parent_proxy_for(url.host()).is_some()
    }

    /// Returns whether another node may download the file with the cache key `key` from `source` for this one.
    pub fn may_send_to_peer(&self, key: &Url, source: &Url) -> bool {
        let access = AccessRequest::for_node(key, source).sent_as(source, &HeaderMap::new());
        self.check_access(Step::Serve(&access)).is_ok() && self.check_access(Step::SendToPeer(&access)).is_ok()
    }
}

impl Request {
    /// Returns this request's admission, and fixes its facts, so that a redirect or a registry's token changes nothing.
    pub(super) fn settle_access(&mut self) -> Result<Admitted, Fault> {
        let admitted = self.requester.admission()?.sent_as(&self.url, &self.headers, self.body.is_some());
        self.requester = self.requester.admitted_as(admitted.clone());
        Ok(admitted)
    }
}
