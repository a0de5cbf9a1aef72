//! Decides whether a request may reach its host, and by which route: directly, through the parent proxy, or through
//! another server. A request is admitted once, and its facts then accompany all upstream requests that it causes.

pub(super) mod withholding;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::HeaderMap;
use imirror_base::config::no_proxy::bypasses_parent;
use imirror_base::config::{self, ClientNetwork, ParentProxy, ThroughPeers};
use imirror_base::fault::Fault;
use imirror_base::os::net;
use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_content::rules::access::{
    AccessRequest, AccessRules, Admitted, Content, InternalReach, MissingRestriction, Route, Step,
};
use imirror_protocol::NodeId;
use imirror_telemetry::status::Health;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::connections::destination::{self, HostSyntax, ListenAddress};
use super::connections::next_hop::NextHop;
use super::connections::parent;
use super::connections::resolve::HostResolver;
use super::limits::requester::{Requester, UnadmittedRequester};
use super::refusals::RecentRefusals;
use withholding::RecentVerdicts;

/// The start of the name under which a parent proxy is recorded as up or down.
pub(super) const PARENT_PROXY_KEY_PREFIX: &str = Health::PARENT_PROXY_PREFIX;

/// A blocked first hop stays an alarm from one daily update to the next.
const UNUSED_DETOUR_TTL: Duration = Duration::from_secs(25 * 3600);
const BLOCKED_HOPS_MAX: usize = 256;

/// The site's name server resolves an internal name at once. A node behind a parent proxy may have no name server.
const INTERNAL_NAME_TIMEOUT: Duration = Duration::from_millis(500);

/// The access rules, and the route to each host. Apart from DNS lookups, it sends nothing.
pub struct Routes {
    config: config::Upstream,
    access_rules: AccessRules,
    listen_address: ListenAddress,
    resolver: HostResolver,
    /// The site, if this node may connect through its other servers.
    detour_site: Option<Site>,
    /// The first hops that a peer has reached and this node has not, by name.
    blocked: Mutex<BTreeMap<String, BlockedHop>>,
    verdicts: RecentVerdicts,
    refusals: RecentRefusals,
    missing_restriction: Mutex<Option<MissingRestriction>>,
}

#[derive(Clone)]
pub(super) struct BlockedHop {
    /// The server that has provided the last detour.
    server: NodeId,
    used_at: Instant,
    /// Why this node's last connection has failed.
    pub(super) fault: Fault,
}

impl Routes {
    pub(super) fn new(
        config: config::Upstream,
        access_rules: AccessRules,
        listen_address: ListenAddress,
        resolver: HostResolver,
        detour_site: Option<Site>,
    ) -> Self {
        let (blocked, verdicts, refusals, missing_restriction) = Default::default();
        Self {
            config,
            access_rules,
            listen_address,
            resolver,
            detour_site,
            blocked,
            verdicts,
            refusals,
            missing_restriction,
        }
    }

    pub fn set_site_has_central_proxy(&self, has_one: bool) {
        self.access_rules.set_site_has_central_proxy(has_one);
    }

    pub(super) fn access_rules(&self) -> &AccessRules {
        &self.access_rules
    }

    pub fn set_missing_restriction(&self, restriction: Option<MissingRestriction>) {
        *self.missing_restriction.lock() = restriction;
    }

    /// Returns why this server serves no clients, if that is the case.
    pub fn refusal_of_all_clients(&self) -> Option<String> {
        self.access_rules.decide(Step::AcceptClients(self.missing_restriction.lock().as_ref())).err()
    }

    /// Lists the hosts to which the access rules have recently refused a request, each as `HOST: REASON`.
    pub fn refused_hosts(&self) -> Vec<String> {
        self.refusals.describe()
    }

    /// # Errors
    /// Fails with `DestinationForbidden` if the access rules do not permit `step`.
    pub fn check_access(&self, step: Step<'_>) -> Result<(), Fault> {
        self.access_rules.decide(step).map_err(Fault::forbidden)
    }

    /// Applies the rules to a tunnel that `client` would open to port 443 of `host`, without connecting.
    ///
    /// # Errors
    /// Fails if the access rules forbid a tunnel from `client` to `host`.
    pub async fn check_https_tunnel(&self, client: IpAddr, host: &str) -> Result<(), Fault> {
        let access = AccessRequest::for_server(Some(client), Route::Tunnel, host, 443, Content::Other);
        self.check_access(Step::Serve(&access))?;
        if !self.has_uplink() {
            return self.check_access(Step::SendToPeer(&access));
        }
        self.check_proxy_login(&access, host)?;
        let reach = self.access_rules.reach_of_tunnel(host);
        self.look_up_internal_name(host, reach).await;
        self.check_request_to_parent(host, 443, reach)?;
        self.check_name(host, 443, reach)
    }

    /// Looks up `host`, so that `check_name` can recognise it as internal.
    pub(super) async fn look_up_internal_name(&self, host: &str, reach: InternalReach) {
        if reach != InternalReach::Everywhere {
            let _ = tokio::time::timeout(INTERNAL_NAME_TIMEOUT, self.resolver.resolve(host)).await;
        }
    }

    /// Returns why a request with this `reach` must not be sent to `address`, which is one of the addresses of `host`.
    pub(super) fn check_reach(&self, host: &str, address: SocketAddr, reach: InternalReach) -> Result<(), String> {
        self.judge(host, Some(address.ip()), address.port(), reach).inspect_err(|it| self.refusals.record(host, it))
    }

    /// Like [`Self::check_reach`], for a host to which the node does not connect itself.
    fn check_name(&self, host: &str, port: u16, reach: InternalReach) -> Result<(), Fault> {
        self.judge(host, None, port, reach).inspect_err(|it| self.refusals.record(host, it)).map_err(Fault::forbidden)
    }

    /// Checks that a request with this `reach` can use a connection that another request has opened.
    pub(super) fn check_open_connection(&self, host: &str, hop: &NextHop, reach: InternalReach) -> Result<(), Fault> {
        let NextHop::Direct(address) = hop else { return Ok(()) };
        self.check_reach(host, *address, reach).map_err(Fault::forbidden)
    }

    /// Checks a request for `host` if it goes to the parent proxy.
    pub(super) fn check_request_to_parent(&self, host: &str, port: u16, reach: InternalReach) -> Result<(), Fault> {
        if self.parent_proxy_for(host).is_none() {
            return Ok(());
        }
        // All destinations share the connections to the parent proxy, so a check when connecting is not enough.
        self.check_host_allowed(host, port)?;
        self.check_name(host, port, reach)
    }

    /// Checks that `request` is entitled to the parent proxy's login, if a request for `host` needs one.
    pub(super) fn check_proxy_login(&self, request: &AccessRequest, host: &str) -> Result<(), Fault> {
        self.judge_login(request, host).inspect_err(|it| self.refusals.record(host, it)).map_err(Fault::forbidden)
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

    /// Admits a request of this node or of its own client.
    ///
    /// # Errors
    /// Fails with `DestinationForbidden` if the access rules refuse the request.
    pub fn admit(&self, request: AccessRequest) -> Result<Admitted, Fault> {
        // A client may have connected before this server has learned of the site's restrictions.
        if request.client.is_some()
            && let Some(reason) = self.refusal_of_all_clients()
        {
            return Err(Fault::forbidden(reason));
        }
        // A probe is no request for content, and hooks send one for every host that they know.
        let host = (request.client.is_some() && request.route != Route::Probe).then(|| request.host.clone());
        self.access_rules.admit(request).map_err(|reason| {
            if let Some(host) = host {
                self.refusals.record(&host, &reason);
            }
            Fault::forbidden(reason)
        })
    }

    /// Admits a request with these `headers` to a login that is for the networks `clients`.
    ///
    /// # Errors
    /// The same as for [`Self::admit`].
    pub fn admit_to_login(
        &self,
        request: AccessRequest,
        headers: &HeaderMap,
        clients: &[ClientNetwork],
    ) -> Result<Admitted, Fault> {
        self.access_rules.admit_to_login(request, headers, clients).map_err(Fault::forbidden)
    }

    /// Admits a request for which a peer needs this node's uplink.
    ///
    /// # Errors
    /// The same as for [`Self::admit`].
    pub fn admit_for_peer(&self, request: AccessRequest) -> Result<Admitted, Fault> {
        self.access_rules.admit_for_peer(request).map_err(Fault::forbidden)
    }

    /// Returns the requester for the node's own work on the file with the cache key `key`. If the access rules refuse that
    /// work, all its upstream requests fail. The file can still be copied from a peer, as a drain requires.
    pub fn requester_for_node(&self, key: &Url, source: &Url) -> Requester {
        let admission = self.access_rules.admit(AccessRequest::for_node(key, source));
        UnadmittedRequester::for_node().with_admission(admission)
    }

    /// Returns whether the node may download the file with the cache key `key` although no client has requested it.
    pub fn permits_own_work_on(&self, key: &Url) -> bool {
        self.check_access(Step::Serve(&AccessRequest::for_lookup(None, Route::Node, key))).is_ok()
    }

    /// Returns whether another node may download the file with the cache key `key` from `source` for this one.
    pub fn may_send_to_peer(&self, key: &Url, source: &Url) -> bool {
        let access = AccessRequest::for_node(key, source).sent_as(source, &HeaderMap::new());
        self.check_access(Step::Serve(&access)).is_ok() && self.check_access(Step::SendToPeer(&access)).is_ok()
    }

    /// Returns why the request with these facts must not take a detour.
    pub(super) fn check_detour_allowed(&self, access: &AccessRequest) -> Result<(), String> {
        self.access_rules.decide(Step::SendToPeer(access))
    }

    /// Returns whether a server that connects to `host` for this node must refuse a private address.
    pub(super) fn needs_public_address(&self, host: &str) -> bool {
        self.access_rules.needs_public_address(host)
    }

    pub(super) fn check_host_allowed(&self, host: &str, port: u16) -> Result<(), Fault> {
        destination::check_host_allowed(host, port, &self.config.allow, &self.listen_address)
            .map_err(|reason| Fault::forbidden(format!("{host}: {reason}")))?;
        match destination::classify_host(host) {
            HostSyntax::Address(address) => self.check_access(Step::Connect(host, address)),
            HostSyntax::Name | HostSyntax::Invalid => Ok(()),
        }
    }

    /// Returns the address to dial if `host` resolves to `ip`, or the reason why the node must not connect to it.
    pub(super) fn permitted_address(&self, host: &str, ip: IpAddr, port: u16) -> Result<SocketAddr, String> {
        let mut address = SocketAddr::new(ip.to_canonical(), port);
        if destination::is_own_hostname_on_loopback(host, address) && self.check_address_allowed(address).is_err() {
            address.set_ip(net::own_address_preferring_family(address.is_ipv4()).unwrap_or(address.ip()));
        }
        self.check_address_allowed(address).map_err(|reason| blocked_address_message(host, address, reason))?;
        self.access_rules.decide(Step::Connect(host, address.ip()))?;
        Ok(address)
    }

    /// Returns why the node must not connect to `host` without a proxy.
    pub(super) fn check_direct_route(&self, host: &str) -> Result<(), String> {
        if bypasses_parent(&self.config.no_proxy, host) {
            Ok(())
        } else {
            self.access_rules.decide(Step::ConnectDirectly)
        }
    }

    fn check_address_allowed(&self, address: SocketAddr) -> Result<(), &'static str> {
        destination::check_address_allowed(address.ip(), address.port(), &self.config.allow, &self.listen_address)?;
        if !address.ip().is_loopback() && self.is_own_listen_address(address) {
            return Err(destination::OWN_ADDRESS_BLOCKED_REASON);
        }
        Ok(())
    }

    /// Returns whether `address` is this node's own listening address.
    pub(super) fn is_own_listen_address(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let is_local_ip = || self.listen_address.addresses.contains(&ip) || net::is_own_address(ip);
        address.port() == self.listen_address.port && is_local_ip()
    }

    pub(super) fn resolver(&self) -> &HostResolver {
        &self.resolver
    }

    /// Resolves a host name. Returns an empty list if resolution fails.
    pub async fn resolved_addresses(&self, host: &str) -> Vec<IpAddr> {
        self.resolver.resolve(host).await.unwrap_or_default()
    }

    pub(super) fn has_uplink(&self) -> bool {
        self.config.uplink
    }

    /// Returns the parent proxy that requests for this host use, if any.
    pub(super) fn parent_proxy_for(&self, host: &str) -> Option<&ParentProxy> {
        let proxy = self.config.proxy.as_ref()?;
        if !self.has_uplink() || bypasses_parent(&self.config.no_proxy, host) {
            return None;
        }
        Some(proxy)
    }

    /// Returns whether requests for `url` go through the parent proxy.
    pub fn uses_parent_proxy(&self, url: &Url) -> bool {
        self.parent_proxy_for(url.host()).is_some()
    }

    /// Returns the name under which the health of the first hop for `host` is recorded and shown.
    pub(super) fn first_hop_name(&self, host: &str, port: u16) -> String {
        if !self.has_uplink() {
            return "upstream".into();
        }
        match self.parent_proxy_for(host) {
            Some(it) => format!("{PARENT_PROXY_KEY_PREFIX}{}", parent::format_host_and_port(&it.host, it.port)),
            None => parent::format_host_and_port(host, port),
        }
    }

    /// Returns false if the administrator has ruled out all detours.
    pub(super) fn uses_peers(&self) -> bool {
        self.config.through_peers != Some(ThroughPeers::Nothing)
    }

    /// Returns whether the administrator lets this server use another server's uplink.
    pub(super) fn takes_detours(&self) -> bool {
        self.uses_peers() && (self.config.through_peers.is_some() || !self.has_uplink())
    }

    pub(super) fn detour_site(&self) -> Option<&Site> {
        self.detour_site.as_ref()
    }

    /// Returns whether the site has another server that could provide a detour.
    pub(super) fn has_other_servers(&self) -> bool {
        self.detour_site().is_some_and(Site::has_other_servers)
    }

    /// Returns whether this node is expected to reach `host` itself.
    pub fn has_own_route(&self, host: &str, port: u16) -> bool {
        self.has_uplink() && self.detour_server(host, port).is_none()
    }

    /// Returns the server through which this node currently reaches `host`, if it needs one.
    pub fn detour_server(&self, host: &str, port: u16) -> Option<NodeId> {
        self.blocked_hop(host, port).map(|hop| hop.server)
    }

    pub(super) fn blocked_hop(&self, host: &str, port: u16) -> Option<BlockedHop> {
        let blocked = self.blocked.lock();
        if blocked.is_empty() {
            return None;
        }
        blocked.get(&self.first_hop_name(host, port)).cloned()
    }

    /// Lists the first hops that this node reaches only through another server, with the reason and that server. The
    /// list is empty if the node is declared to have no uplink.
    pub fn blocked_hops(&self) -> Vec<(String, Fault, NodeId)> {
        if !self.has_uplink() {
            return Vec::new();
        }
        self.blocked.lock().iter().map(|(name, hop)| (name.clone(), hop.fault.clone(), hop.server)).collect()
    }

    /// Remembers that `server` has reached the first hop for `host`, and returns whether that hop is newly blocked. The
    /// host of a private request is never remembered, because it would be probed and shown.
    pub(super) fn record_detour(
        &self,
        host: &str,
        port: u16,
        access: &AccessRequest,
        server: NodeId,
        fault: Fault,
    ) -> bool {
        let mut blocked = self.blocked.lock();
        let name = self.first_hop_name(host, port);
        let used_at = Instant::now();
        if let Some(hop) = blocked.get_mut(&name) {
            hop.server = server;
            hop.used_at = used_at;
            return false;
        }

        let names_private_host = access.is_private() && self.has_uplink() && self.parent_proxy_for(host).is_none();
        if blocked.len() >= BLOCKED_HOPS_MAX || names_private_host {
            return false;
        }
        blocked.insert(name, BlockedHop { server, used_at, fault });
        true
    }

    /// Records why the first hop for `host` is still blocked. Returns false if the node no longer needs that hop.
    pub(super) fn confirm_blocked_hop(&self, host: &str, port: u16, fault: Fault) -> bool {
        match self.blocked.lock().get_mut(&self.first_hop_name(host, port)) {
            Some(hop) if hop.used_at.elapsed() < UNUSED_DETOUR_TTL => {
                hop.fault = fault;
                true
            }
            _ => false,
        }
    }

    pub(super) fn remove_blocked_hop(&self, host: &str, port: u16) {
        self.blocked.lock().remove(&self.first_hop_name(host, port));
    }
}

/// Explains why an address is blocked and, if possible, how to allow it.
fn blocked_address_message(host: &str, address: SocketAddr, reason: &str) -> String {
    let ip = address.ip().to_string();
    let message = if ip == host { ip } else { format!("{host} is {ip}") };
    match reason {
        destination::OWN_ADDRESS_BLOCKED_REASON => format!("{message}: {reason}"),
        _ => format!("{message}: {reason} (the administrator can add \"{address}\" to `[upstream] allow`)"),
    }
}
