//! Applies the rules for the places that the node reaches and a client may not: internal addresses, and everything
//! behind the login at the parent proxy.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;

use super::Routes;
use crate::fault::Fault;
use crate::rules::access::{AccessRequest, Admitted, Content, ContentTest, InternalReach, Step};
use crate::upstream::connections::destination::{self, HostSyntax};
use crate::upstream::connections::next_hop::NextHop;
use crate::upstream::request::UpstreamResponse;

/// The site's name server resolves an internal name at once. A node behind a parent proxy may have no name server.
const INTERNAL_NAME_TIMEOUT: Duration = Duration::from_millis(500);

impl Routes {
    /// Looks up `host`, so that [`Self::check_name`] can recognise it as internal.
    pub(in crate::upstream) async fn look_up_internal_name(&self, host: &str, reach: InternalReach) {
        if reach != InternalReach::Everywhere {
            let _ = tokio::time::timeout(INTERNAL_NAME_TIMEOUT, self.resolver.resolve(host)).await;
        }
    }

    /// Returns why a request with this `reach` must not be sent to `address`, which is one of the addresses of `host`.
    pub(in crate::upstream) fn check_reach(
        &self,
        host: &str,
        address: SocketAddr,
        reach: InternalReach,
    ) -> Result<(), String> {
        self.judge(host, Some(address.ip()), address.port(), reach).inspect_err(|it| self.refusals.record(host, it))
    }

    /// Like [`Self::check_reach`], for a host to which the node does not connect itself.
    pub(super) fn check_name(&self, host: &str, port: u16, reach: InternalReach) -> Result<(), Fault> {
        self.judge(host, None, port, reach).inspect_err(|it| self.refusals.record(host, it)).map_err(Fault::forbidden)
    }

    /// Checks that a request with this `reach` can use a connection that another request has opened.
    pub(in crate::upstream) fn check_open_connection(
        &self,
        host: &str,
        hop: &NextHop,
        reach: InternalReach,
    ) -> Result<(), Fault> {
        let NextHop::Direct(address) = hop else { return Ok(()) };
        self.check_reach(host, *address, reach).map_err(Fault::forbidden)
    }

    /// Checks a request for `host` if it goes to the parent proxy.
    pub(in crate::upstream) fn check_request_to_parent(
        &self,
        host: &str,
        port: u16,
        reach: InternalReach,
    ) -> Result<(), Fault> {
        if self.parent_proxy_for(host).is_none() {
            return Ok(());
        }
        // All destinations share the connections to the parent proxy, so a check when connecting is not enough.
        self.check_host_allowed(host, port)?;
        self.check_name(host, port, reach)
    }

    /// Checks that `request` is entitled to the parent proxy's login, if a request for `host` needs one.
    pub(in crate::upstream) fn check_proxy_login(&self, request: &AccessRequest, host: &str) -> Result<(), Fault> {
        self.judge_login(request, host).inspect_err(|it| self.refusals.record(host, it)).map_err(Fault::forbidden)
    }

    /// Replaces the body of a response to a GET request if only a repository file was permitted, and the body is
    /// something else. A client chooses the URL, and many web applications respond to any path with a page.
    pub(in crate::upstream) async fn withhold_other_content(
        &self,
        admitted: &Admitted,
        reach: InternalReach,
        response: &mut UpstreamResponse,
    ) -> Result<(), Fault> {
        let url = response.url.clone();
        let host = url.host();
        let Some(test) = self.access_rules.content_test(admitted, &url, response.status, &response.headers) else {
            return Ok(());
        };
        let address = match response.via {
            NextHop::Direct(address) => Some(address.ip()),
            NextHop::Parent(_) => None,
            // The other server has applied its rules.
            NextHop::Peer(_) => return Ok(()),
        };
        let judge_address = || self.judge(host, address, url.port(), InternalReach::Nowhere);

        if test == ContentTest::ErrorPage {
            if judge_address().is_err() {
                response.replace_body(Bytes::new()).await;
            }
            return Ok(());
        }

        if address.is_none() && reach == InternalReach::Everywhere {
            self.look_up_internal_name(host, InternalReach::Nowhere).await;
        }
        let for_other_content = AccessRequest { content: Content::Other, ..admitted.facts().clone() };
        let judge_proxies = || {
            // A request for other content has been judged as such already.
            if test != ContentTest::NoWebPage || admitted.facts().content == Content::Other {
                return Ok(());
            }
            self.judge_login(&for_other_content, host)?;
            self.access_rules.decide(Step::BypassCentralProxy { request: &for_other_content, host })
        };
        let Err(reason) = judge_address().and_then(|()| judge_proxies()) else { return Ok(()) };
        let first_bytes = response.body.peek_first_chunk().await?;
        if !test.accepts(&url, response.status, &response.headers, &first_bytes) {
            self.refusals.record(host, &reason);
            response.status = StatusCode::FORBIDDEN;
            response.replace_body(format!("{reason}\n").into()).await;
        }
        Ok(())
    }

    /// A host is internal if any of its addresses is, because a server on the intranet can also have a global address.
    fn judge(&self, host: &str, address: Option<IpAddr>, port: u16, reach: InternalReach) -> Result<(), String> {
        // Most requests are for repository files, and need no list of this machine's addresses.
        if reach == InternalReach::Everywhere || address.is_some_and(|it| reach == InternalReach::OnlyAt(it)) {
            return Ok(());
        }
        let of_host = match destination::classify_host(host) {
            HostSyntax::Address(address) => vec![address],
            HostSyntax::Name | HostSyntax::Invalid => self.resolver.cached_addresses(host),
        };
        let is_on_lan = |address| self.access_rules.is_in_own_network(address);
        let mut addresses = address.into_iter().chain(of_host).map(|address| address.to_canonical());
        let Some(internal) = addresses.find(|it| destination::is_internal_address(*it, is_on_lan)) else {
            return Ok(());
        };
        self.access_rules.decide(Step::SendToInternalAddress { host, address: SocketAddr::new(internal, port), reach })
    }

    fn judge_login(&self, request: &AccessRequest, host: &str) -> Result<(), String> {
        if self.parent_proxy_for(host).is_none_or(|parent| parent.credentials.is_none()) {
            return Ok(());
        }
        self.access_rules.decide(Step::UseProxyLogin { request, host })
    }
}
