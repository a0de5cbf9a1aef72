//! Announces this node and discovers others with multicast DNS (RFC 6762, RFC 6763). The `mdns-sd` daemon runs on its
//! own thread. The task in this module reads the daemon's events and restarts the daemon if it fails.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use futures_util::future::OptionFuture;
use imirror_base::os::clock::Clock;
use imirror_base::os::net;
use imirror_protocol::NodeId;
use mdns_sd::{
    Error, IfKind, IfPredicate, MDNS_PORT, Receiver, ResolvedService, ScopedIp, ServiceDaemon, ServiceEvent,
    ServiceInfo,
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{DiscoveredAddress, DiscoveryMethod, MdnsAnnouncement, OtherSiteNode, OtherSiteNodes, interfaces};
use crate::site::sanitise_node_name;

/// The mDNS service type under which imirror nodes announce themselves to each other.
const NODE_SERVICE_TYPE: &str = "_imirror._udp.local.";
/// The service type that apt proxy auto-detection looks for. Other caches announce it too.
const APT_PROXY_SERVICE_TYPE: &str = "_apt_proxy._tcp.local.";
/// The version of the announcement format, which is independent of the imirror version.
const TXT_RECORD_VERSION: &str = "1";

/// The maximum length of an announced node name, in characters.
const NODE_NAME_CHARS_MAX: usize = 64;
/// The maximum number of addresses that are accepted from one node's mDNS announcement.
const ADDRESSES_PER_NODE_MAX: usize = 16;
/// The maximum number of mDNS service instances that are tracked. No real site has more nodes, so if more are
/// announced, the mDNS daemon is restarted to free its memory.
const SERVICE_INSTANCES_MAX: usize = 1024;

const INTERFACE_CHECK_INTERVAL_SECONDS: u32 = 2;
/// The maximum number of announced apt proxy addresses that a client tries when it looks for a node.
const APT_PROXY_CANDIDATES_MAX: usize = 16;
const BROWSE_AGAIN_DELAY: Duration = Duration::from_secs(30);
/// How long a node that searches only on demand sends queries. That is long enough for four queries.
const ON_DEMAND_SEARCH_DURATION: Duration = Duration::from_secs(10);
const BROWSE_DELAY_AFTER_SERVICE_LOSS: Duration = Duration::from_secs(3);
/// The delay between a change of this node's addresses and its new mDNS announcement. The delay exceeds the time that
/// mDNS needs to probe for a name and announce it twice (RFC 6762, section 8).
const REANNOUNCE_DELAY: Duration = Duration::from_secs(3);
const MDNS_RESTART_DELAY: Duration = Duration::from_secs(5);
const HOST_QUERY_TIMEOUT_MILLIS: u64 = 5000;
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);

/// Announces this node over mDNS and reports the discovered nodes to `discovered`, until `leaving` is set or the
/// receiver of `discovered` is dropped. With `search_requests`, the node searches only at first and after each request.
pub(super) async fn announce_and_browse(
    mut announcements: watch::Receiver<MdnsAnnouncement>,
    mut addresses: watch::Receiver<Vec<SocketAddr>>,
    discovered: mpsc::Sender<DiscoveredAddress>,
    other_site_nodes: OtherSiteNodes,
    mut search_requests: Option<watch::Receiver<Instant>>,
    mut leaving: watch::Receiver<bool>,
) {
    let mut is_error_logged = false;
    loop {
        let announcement = announcements.borrow_and_update().clone();
        let started = check_port_can_be_bound()
            .map_err(|error| Error::Msg(format!("UDP port {MDNS_PORT} is in use by another program: {error}")));
        match started.and_then(|()| MdnsDaemon::start(&announcement)) {
            Ok(daemon) => {
                is_error_logged = false;
                let is_leaving = tokio::select! {
                    () = daemon.browse(&announcement, &mut addresses, &discovered, &other_site_nodes, &mut search_requests) => false,
                    Ok(()) = announcements.changed() => continue,
                    _ = leaving.wait_for(|leaving| *leaving) => true,
                };
                if is_leaving {
                    return daemon.withdraw_and_shut_down().await;
                }
            }
            Err(error) if !std::mem::replace(&mut is_error_logged, true) => {
                tracing::warn!(%error, "multicast DNS cannot be used; until this error is resolved, other nodes are \
                 discovered only through `[site] seeds`");
            }
            Err(_) => {}
        }
        if discovered.is_closed() {
            return;
        }
        tracing::debug!("restarting the discovery of other nodes over multicast DNS");
        tokio::select! {
            () = sleep(MDNS_RESTART_DELAY) => {}
            _ = leaving.wait_for(|leaving| *leaving) => return,
            () = discovered.closed() => return,
        }
    }
}

/// Checks that the mDNS port can be bound in the way that the `mdns-sd` daemon binds it. That daemon does not report a
/// failure to bind.
pub(super) fn check_port_can_be_bound() -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, MDNS_PORT)).into())
}

/// Returns the first apt proxy announced on the local network for which `is_usable` returns true. Blocks for at most
/// `timeout`, unless `is_usable` itself blocks.
pub(super) fn find_announced_apt_proxy(
    timeout: Duration,
    mut is_usable: impl FnMut(SocketAddr) -> bool,
) -> Option<SocketAddr> {
    let clock = Clock::system();
    let daemon = MdnsDaemon::new().ok()?;
    let events = daemon.0.browse(APT_PROXY_SERVICE_TYPE).ok()?;
    let started_at = clock.now();
    let mut tried = Vec::new();
    while let Some(remaining) = timeout.checked_sub(clock.now().since(started_at)) {
        let ServiceEvent::ServiceResolved(service) = events.recv_timeout(remaining).ok()? else { continue };
        // Skip IPv6 link-local addresses, because they need an interface name, which a proxy URL cannot contain.
        let is_usable_in_url = |address: &SocketAddr| !(address.is_ipv6() && is_link_local(address));
        for address in service_addresses(&service).into_iter().filter(is_usable_in_url) {
            if tried.len() >= APT_PROXY_CANDIDATES_MAX || tried.contains(&address) {
                continue;
            }
            if is_usable(address) {
                return Some(address);
            }
            tried.push(address);
        }
    }
    None
}

/// An mDNS daemon that stops its thread when dropped.
struct MdnsDaemon(ServiceDaemon);

impl MdnsDaemon {
    /// Creates an mDNS daemon on the interfaces through which peers may be reachable, without announcing anything.
    fn new() -> Result<Self, Error> {
        let daemon = Self(ServiceDaemon::new()?);
        daemon.0.set_ip_check_interval(INTERFACE_CHECK_INTERVAL_SECONDS)?;
        // Later interface rules override earlier rules, so disable all interfaces first. Then enable only the
        // interfaces that can reach peers. Otherwise the addresses of one network would be announced on another
        // network.
        daemon.0.disable_interface(IfKind::All)?;
        let suitable = IfPredicate::new(|i| !i.is_loopback() && interfaces::may_be_lan_interface(&i.name));
        daemon.0.enable_interface(IfKind::Predicate(suitable))?;
        Ok(daemon)
    }

    fn start(announcement: &MdnsAnnouncement) -> Result<Self, Error> {
        let daemon = Self::new()?;
        daemon.announce(announcement)?;
        Ok(daemon)
    }

    /// Announces this node with its current addresses, replacing any earlier announcement.
    fn announce(&self, announcement: &MdnsAnnouncement) -> Result<(), Error> {
        self.0.register(build_service_record(announcement, NODE_SERVICE_TYPE, announcement.listen.port())?)?;
        match announcement.client_port {
            Some(port) => self.0.register(build_service_record(announcement, APT_PROXY_SERVICE_TYPE, port)?),
            None => Ok(()),
        }
    }

    /// Reports discovered nodes to `discovered` until the mDNS daemon stops, too many services are announced, or
    /// `discovered` is closed.
    async fn browse(
        &self,
        announcement: &MdnsAnnouncement,
        addresses: &mut watch::Receiver<Vec<SocketAddr>>,
        discovered: &mpsc::Sender<DiscoveredAddress>,
        other_site_nodes: &OtherSiteNodes,
        search_requests: &mut Option<watch::Receiver<Instant>>,
    ) {
        other_site_nodes.lock().clear();
        // The mDNS daemon resolves a host name only while the receiver for the result exists, so keep the receivers.
        let mut host_queries = HashMap::new();
        let mut announce_at = None;
        // Each `browse` call first replays the mDNS daemon's cached results and then reports new results.
        while let Ok(events) = self.0.browse(NODE_SERVICE_TYPE) {
            let mut instances = 0_usize;
            let is_on_demand = search_requests.is_some();
            let mut is_searching = true;
            if is_on_demand {
                // Removals went unnoticed while no search was running.
                other_site_nodes.lock().clear();
            }
            let mut rebrowse_timer =
                std::pin::pin!(sleep(if is_on_demand { ON_DEMAND_SEARCH_DURATION } else { BROWSE_AGAIN_DELAY }));
            loop {
                let event = tokio::select! {
                    event = events.recv_async(), if is_searching => event,
                    () = &mut rebrowse_timer, if is_searching => {
                        if !is_on_demand {
                            break;
                        }
                        is_searching = false;
                        let _ = self.0.stop_browse(NODE_SERVICE_TYPE);
                        continue;
                    }
                    Some(Ok(())) = OptionFuture::from(search_requests.as_mut().map(watch::Receiver::changed)) => break,
                    Ok(()) = addresses.changed() => {
                        announce_at = Some(Instant::now() + REANNOUNCE_DELAY);
                        continue;
                    }
                    // Repeat this node's mDNS announcement after an address change. mDNS sends every announcement
                    // twice, and mdns-sd 0.21 never announces an address that the machine gains before the second of
                    // those packets.
                    () = sleep_until(announce_at.unwrap_or_else(Instant::now)), if announce_at.is_some() => {
                        announce_at = None;
                        let _ = self.announce(announcement);
                        continue;
                    }
                    () = discovered.closed() => return,
                };
                match event {
                    Ok(ServiceEvent::ServiceResolved(service)) => {
                        if let Some(other_site_node) = parse_node_of_other_site(announcement, &service)
                            && other_site_nodes.lock().len() < SERVICE_INSTANCES_MAX
                        {
                            other_site_nodes.lock().insert(service.fullname.clone(), other_site_node);
                        }
                        let candidates = announced_peer_addresses(announcement, &service, net::is_own_address);
                        // If a peer has no IPv4 address yet, query its host name explicitly. The mDNS daemon stops
                        // querying once it has any address of a host. It would therefore never learn an address whose
                        // packet was lost, or that the peer left out because it had just sent that address to other
                        // hosts.
                        let needs_no_query = candidates.is_empty() || candidates.iter().any(|c| c.address.is_ipv4());
                        // Remove expired queries, so that an unanswered query can be repeated.
                        host_queries.retain(|_, addresses: &mut Receiver<_>| !addresses.is_disconnected());
                        if !needs_no_query
                            && host_queries.len() < SERVICE_INSTANCES_MAX
                            && !host_queries.contains_key(&service.host)
                            && let Ok(addresses) =
                                self.0.resolve_hostname(&service.host, Some(HOST_QUERY_TIMEOUT_MILLIS))
                        {
                            // This receiver is kept but never read, because each address that the query resolves also
                            // arrives as a `ServiceResolved` event.
                            host_queries.insert(service.host.clone(), addresses);
                        }
                        for candidate in candidates {
                            if discovered.send(candidate).await.is_err() {
                                return;
                            }
                        }
                    }
                    Ok(ServiceEvent::ServiceFound(..)) if instances >= SERVICE_INSTANCES_MAX => {
                        tracing::warn!(
                            "more than {SERVICE_INSTANCES_MAX} nodes are announced over multicast DNS on this network; \
                             restarting multicast DNS discovery to free its memory"
                        );
                        return;
                    }
                    Ok(ServiceEvent::ServiceFound(..)) => instances += 1,
                    Ok(ServiceEvent::ServiceRemoved(_, name)) => {
                        other_site_nodes.lock().remove(&name);
                        instances = instances.saturating_sub(1);
                        // The removal of an mDNS service does not mean that its node is down: all services are removed
                        // when this machine loses its network link. Browse again soon, because the mDNS daemon does not
                        // otherwise report an address that returns while its record is expiring.
                        let soon = Instant::now() + BROWSE_DELAY_AFTER_SERVICE_LOSS;
                        if !is_on_demand && rebrowse_timer.deadline() > soon {
                            rebrowse_timer.as_mut().reset(soon);
                        }
                    }
                    Ok(_) => {}
                    // The event channel has closed, because this task read too slowly or the mDNS daemon has stopped.
                    // The next `browse` call fails only if the daemon has stopped.
                    Err(_) => break,
                }
            }
        }
    }

    async fn withdraw_and_shut_down(self) {
        // The mDNS daemon sends goodbye packets for its registered services before it stops.
        if let Ok(ended) = self.0.shutdown() {
            let _ = timeout(GOODBYE_TIMEOUT, ended.recv_async()).await;
        }
    }
}

impl Drop for MdnsDaemon {
    fn drop(&mut self) {
        let _ = self.0.shutdown();
    }
}

/// Builds this node's mDNS service record. The service instance and the host are named after the node ID, because host
/// names are not unique on every LAN, and a duplicate name would resolve to the wrong address.
fn build_service_record(announcement: &MdnsAnnouncement, kind: &str, port: u16) -> Result<ServiceInfo, Error> {
    let id = announcement.node.to_string();
    let site = announcement.site.to_string();
    let host = format!("{id}.local.");
    let txt_properties =
        [("id", id.as_str()), ("v", TXT_RECORD_VERSION), ("site", site.as_str()), ("name", announcement.name.as_str())];
    let txt_properties = if kind == NODE_SERVICE_TYPE { &txt_properties[..] } else { &[] };
    let ip = announcement.listen.ip();
    let is_wildcard = announcement.listen.ip().is_unspecified();
    let addresses: &[IpAddr] = if is_wildcard { &[] } else { &[ip] };
    let mut service = ServiceInfo::new(kind, &id, &host, addresses, port, txt_properties)?;
    if is_wildcard {
        service = service.enable_addr_auto();
        if ip.is_ipv4() {
            service.set_interfaces(vec![IfKind::IPv4]);
        }
    }
    Ok(service)
}

/// Returns the addresses of an announced node, link-local ones last. The result is empty for this node itself and for
/// nodes of other sites. Another machine that announces this node's ID is reported, because it may be a clone.
fn announced_peer_addresses(
    announcement: &MdnsAnnouncement,
    service: &ResolvedService,
    is_own_address: fn(IpAddr) -> bool,
) -> Vec<DiscoveredAddress> {
    let txt_property = |name| service.get_property_val_str(name);
    let peer = txt_property("id").and_then(NodeId::parse);
    if txt_property("site") != Some(announcement.site.to_string().as_str()) || peer.is_none() || service.port == 0 {
        return Vec::new();
    }
    // Without its interface, a link-local address cannot be recognised as this machine's own.
    let is_other_machine = |address: &SocketAddr| !is_link_local(address) && !is_own_address(address.ip());
    service_addresses(service)
        .into_iter()
        .filter(|address| peer != Some(announcement.node) || is_other_machine(address))
        .map(|address| DiscoveredAddress { address, peer, method: DiscoveryMethod::Mdns })
        .collect()
}

/// Returns the announced node if it belongs to another site.
fn parse_node_of_other_site(own: &MdnsAnnouncement, service: &ResolvedService) -> Option<OtherSiteNode> {
    let txt_property = |name| service.get_property_val_str(name);
    let site = txt_property("site")?;
    let own = own.site.to_string();
    let is_valid_site_id = site.len() == own.len() && site.bytes().all(|b| b.is_ascii_hexdigit());
    let name = txt_property("name").map(sanitise_node_name).filter(|name| !name.is_empty());
    let name = name.or_else(|| service_addresses(service).first().map(ToString::to_string))?;
    (is_valid_site_id && site != own && txt_property("id").and_then(NodeId::parse).is_some())
        .then(|| OtherSiteNode { site: site.to_owned(), name: name.chars().take(NODE_NAME_CHARS_MAX).collect() })
}

fn service_addresses(service: &ResolvedService) -> Vec<SocketAddr> {
    let mut addresses: Vec<SocketAddr> =
        service.addresses.iter().filter_map(|ip| dialable_address(ip, service.port)).collect();
    // The addresses come from a set, so sort them to get a stable order.
    addresses.sort_by_key(|address| (is_link_local(address), *address));
    addresses.truncate(ADDRESSES_PER_NODE_MAX);
    addresses
}

/// Returns the socket address for `ip`, or `None` if it cannot be dialled. A link-local IPv6 address gets the scope of
/// the interface on which it was received.
fn dialable_address(ip: &ScopedIp, port: u16) -> Option<SocketAddr> {
    if port == 0 {
        return None;
    }
    let address = match ip {
        ScopedIp::V6(v6) if v6.addr().is_unicast_link_local() => {
            let scope = v6.scope_id().index;
            (scope != 0).then(|| SocketAddrV6::new(*v6.addr(), port, 0, scope).into())
        }
        other => Some(SocketAddr::new(other.to_ip_addr(), port)),
    };
    address.filter(|address| {
        let ip = address.ip();
        let is_broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
        !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast() && !is_broadcast
    })
}

fn is_link_local(address: &SocketAddr) -> bool {
    match address.ip() {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_protocol::token::Token;

    const OWN_NODE_ID: NodeId = NodeId([1; 16]);
    const OTHER_NODE_ID: NodeId = NodeId([0xab; 16]);

    fn example_announcement(node: NodeId, token: u8) -> MdnsAnnouncement {
        let site = Token::from_entropy([token; 20]).site_id();
        MdnsAnnouncement {
            name: format!("srv{token}"),
            node,
            site,
            listen: "[::]:3142".parse().unwrap(),
            client_port: Some(3142),
        }
    }

    /// Builds the mDNS record that another node would receive for `announcement`. Each item of `addresses` is an
    /// IP address with the name and the index of its network interface.
    fn resolved_service(announcement: MdnsAnnouncement, addresses: &[(&str, &str, u32)]) -> ResolvedService {
        let mut service = build_service_record(&announcement, NODE_SERVICE_TYPE, announcement.listen.port())
            .unwrap()
            .as_resolved_service();
        let scoped = |(ip, link, index): &(&str, &str, u32)| {
            ScopedIp::from(&super::super::tests::fake_interface(link, *index, ip))
        };
        service.addresses = addresses.iter().map(scoped).collect();
        service
    }

    fn discovered_addresses(service: &ResolvedService) -> Vec<String> {
        let candidates = announced_peer_addresses(&example_announcement(OWN_NODE_ID, 1), service, |_| true);
        assert!(candidates.iter().all(|c| c.peer == Some(OTHER_NODE_ID) && c.method == DiscoveryMethod::Mdns));
        candidates.iter().map(|candidate| candidate.address.to_string()).collect()
    }

    #[test]
    fn link_local_addresses_keep_their_scope_and_unusable_ones_are_dropped() {
        let service = resolved_service(
            example_announcement(OTHER_NODE_ID, 1),
            &[
                ("fe80::2", "eth0", 7),
                ("fe80::2", "eth1", 8),
                ("fe80::3", "nowhere", 0),
                ("2001:db8::2", "eth0", 7),
                ("169.254.0.2", "eth0", 7),
                ("192.0.2.2", "eth0", 7),
                ("127.0.0.1", "eth0", 7),
                ("::1", "eth0", 7),
                ("0.0.0.0", "eth0", 7),
                ("255.255.255.255", "eth0", 7),
                ("ff02::fb", "eth0", 7),
            ],
        );
        let expected =
            ["192.0.2.2:3142", "[2001:db8::2]:3142", "169.254.0.2:3142", "[fe80::2%7]:3142", "[fe80::2%8]:3142"];
        assert_eq!(discovered_addresses(&service), expected);
        let many: Vec<String> = (0..200).map(|i| format!("192.0.2.{i}")).collect();
        let many: Vec<(&str, &str, u32)> = many.iter().map(|ip| (ip.as_str(), "eth0", 7)).collect();
        assert_eq!(
            discovered_addresses(&resolved_service(example_announcement(OTHER_NODE_ID, 1), &many)).len(),
            ADDRESSES_PER_NODE_MAX
        );
    }

    #[test]
    fn only_other_nodes_of_the_same_site_are_discovered() {
        let addresses = [("192.0.2.2", "eth0", 7)];
        assert_eq!(
            discovered_addresses(&resolved_service(example_announcement(OWN_NODE_ID, 1), &addresses)),
            [""; 0],
            "the node's own announcement"
        );
        assert_eq!(
            discovered_addresses(&resolved_service(example_announcement(OTHER_NODE_ID, 2), &addresses)),
            [""; 0],
            "an announcement from another site"
        );
        let port = MdnsAnnouncement { listen: "[::]:0".parse().unwrap(), ..example_announcement(OTHER_NODE_ID, 1) };
        assert_eq!(
            discovered_addresses(&resolved_service(port, &addresses)),
            [""; 0],
            "an announcement without a port"
        );
        let bare = ServiceInfo::new(NODE_SERVICE_TYPE, "x", "x.local.", "", 3142, None).unwrap();
        let mut bare = bare.as_resolved_service();
        bare.addresses = resolved_service(example_announcement(OTHER_NODE_ID, 1), &addresses).addresses;
        assert_eq!(discovered_addresses(&bare), [""; 0], "an announcement without TXT properties");
    }

    #[test]
    fn clone_that_announces_the_same_id_is_discovered() {
        let own = example_announcement(OWN_NODE_ID, 1);
        let service = resolved_service(own.clone(), &[("192.0.2.1", "eth0", 7), ("192.0.2.2", "eth0", 7)]);
        let found = announced_peer_addresses(&own, &service, |ip| ip == IpAddr::from([192, 0, 2, 1]));
        assert_eq!(found.iter().map(|it| it.address.to_string()).collect::<Vec<_>>(), ["192.0.2.2:3142"]);
    }

    #[test]
    fn node_id_is_parsed_from_its_display_form() {
        assert_eq!(NodeId::parse(&OTHER_NODE_ID.to_string()), Some(OTHER_NODE_ID));
        for wrong in ["", "ab", "+bababababababababababababababab", &"ab".repeat(17), "zz"] {
            assert_eq!(NodeId::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn nothing_secret_is_announced() {
        let own = example_announcement(OWN_NODE_ID, 1);
        let nodes = build_service_record(&own, NODE_SERVICE_TYPE, 3142).unwrap();
        assert_eq!(nodes.get_fullname(), format!("{OWN_NODE_ID}.{NODE_SERVICE_TYPE}"));
        assert_eq!(nodes.get_hostname(), format!("{OWN_NODE_ID}.local."));
        let txt_properties: Vec<String> = nodes
            .get_properties()
            .iter()
            .map(|txt_property| format!("{}={}", txt_property.key(), txt_property.val_str()))
            .collect();
        assert_eq!(
            txt_properties,
            [format!("id={OWN_NODE_ID}"), "v=1".into(), format!("site={}", own.site), "name=srv1".into()]
        );
        let proxies = build_service_record(&own, APT_PROXY_SERVICE_TYPE, 3142).unwrap();
        assert!(proxies.get_properties().is_empty() && proxies.is_addr_auto());
        let one = MdnsAnnouncement { listen: "192.0.2.1:3142".parse().unwrap(), ..own };
        let one = build_service_record(&one, NODE_SERVICE_TYPE, 3142).unwrap();
        assert_eq!((one.is_addr_auto(), one.get_addresses().len()), (false, 1));
    }
}
