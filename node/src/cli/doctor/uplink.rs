//! Checks the route to upstream, and whether it needs this machine's proxy. A running node makes the test requests
//! itself, with its own settings and permissions.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use futures_util::future::join_all;
use imirror_base::config::{CommandLineOverrides, Config, no_proxy};
use imirror_base::os::net;
use imirror_content::Url;
use imirror_telemetry::status::{Health, ParentProxyCheck, UplinkCheck};
use imirror_telemetry::text::quote_for_shell;
use imirror_web::endpoint::Endpoint;

use super::finding::{Finding, failure_finding, ok_finding, warning_finding};
use super::probes::{block_on_probe, known_node_addresses, start_upstream};
use crate::cli::control::{self, parse_node_response};
use crate::cli::detect;
use crate::cli::machine::proxy::{MachineProxy, repository_servers};
use crate::cli::machine::proxy_exceptions::MachineExceptions;
use crate::cli::service::load_as_service;

/// The node gives up sooner than this.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

pub(in crate::cli) const PROXY_KEY: &str = "upstream.proxy";
const DIRECT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The nodes that this machine uses as a client.
const CLIENT_NODE_LIST: &str = "/usr/local/lib/imirror/nodes";

pub(super) fn check_uplink(config: &Config, is_service: bool) -> Vec<Finding> {
    let path = Endpoint::CheckUplink.path();
    let of_node = control::request_with_timeout(&config.socket, "POST", path, Some(NODE_RESPONSE_TIMEOUT));
    // The node can be stopped.
    let without_node = |_| UplinkCheck { proxy: check_parent_proxy(config, Vec::new()), download: None };
    let check: UplinkCheck = of_node.and_then(parse_node_response).unwrap_or_else(without_node);
    let may_need_proxy = check.proxy == ParentProxyCheck::NotConfigured && !matches!(check.download, Some(Ok(_)));
    let candidate = (is_service && config.upstream.uplink && may_need_proxy).then(|| ProxyCandidate::find(None));
    match candidate.flatten().filter(ProxyCandidate::is_needed) {
        Some(proxy) => {
            let found = format!("none configured, but no repository is reachable directly, and {}", proxy.describe());
            vec![Finding { advice: proxy.advice(), ..warning_finding("parent proxy", found, "") }]
        }
        None => uplink_findings(check, config.upstream.uplink),
    }
}

/// Tests the parent proxy in `config` from this process, with the named repositories and `urls`.
pub(in crate::cli) fn check_parent_proxy(config: &Config, mut urls: Vec<Url>) -> ParentProxyCheck {
    let named = config.repos.values().flat_map(|repo| repo.upstreams.iter().chain(&repo.metalink));
    urls.splice(..0, named.filter_map(|url| Url::parse(url).ok()));
    block_on_probe(async { start_upstream(config).uplink_checks.check_parent_proxy(&config.upstream, &urls).await })
        .unwrap_or_else(ParentProxyCheck::Failed)
}

fn uplink_findings(UplinkCheck { proxy, download }: UplinkCheck, has_uplink: bool) -> Vec<Finding> {
    use ParentProxyCheck::*;
    let subject = "parent proxy";
    let proxy = match (proxy, &download) {
        (NotConfigured, _) => ok_finding(subject, "none configured"),
        (NotUsed, _) => ok_finding(subject, "not used because this node has no uplink"),
        (Accepted(address), _) | (Denied(address), Some(Ok(_))) => {
            ok_finding(subject, format!("{address} accepts requests from this node"))
        }
        (Denied(address), None) => ok_finding(
            subject,
            format!("{address} denies the test request (403), as expected if it allows only listed hosts"),
        ),
        (Denied(address), Some(Err(_))) => failure_finding(
            subject,
            format!("{address} denies requests for the site's repositories (403)"),
            "Ask the proxy's administrator to allow them for this machine. In squid.conf, that line must come before \
             `http_access deny all`. For internal hosts, run `sudo imirror install --set upstream.no_proxy=HOST,HOST` \
             with all your exceptions.",
        ),
        (Failed(reason), _)
            if reason.contains(Health::PROXY_LOGIN_REJECTED) || reason.contains(Health::PROXY_LOGIN_MISSING) =>
        {
            failure_finding(subject, reason, "Run `sudo imirror install --proxy 'http://USER:PASSWORD@HOST:PORT'`.")
        }
        (Failed(reason), _) => failure_finding(
            subject,
            reason,
            "Correct `[upstream] proxy` or the http_proxy variable. If this machine is meant to have no uplink, set \
             `[upstream] uplink = false`.",
        ),
    };
    let download = match download {
        None => ok_finding("downloads", "not tested, because the test needs a running node and a known repository"),
        Some(Ok(server)) => ok_finding("downloads", format!("the node reaches {server}")),
        Some(Err(reason)) => warning_finding(
            "downloads",
            format!("this node cannot reach the site's repositories: {reason}"),
            if has_uplink {
                "Unless the mirror itself is failing, check this machine's uplink and firewall. If it needs a proxy, run `sudo imirror install --proxy URL`."
            } else {
                "Check that the site has a running server with an uplink. Until then, this node serves only cached files."
            },
        ),
    };
    let is_proxy_broken = proxy.describe_problem().is_some() && download.describe_problem().is_none();
    if is_proxy_broken { vec![proxy] } else { vec![proxy, download] }
}

/// One of this machine's proxies that could be the service's parent.
pub(in crate::cli) struct ProxyCandidate {
    pub(in crate::cli) proxy: MachineProxy,
    /// The setting that selects the proxy.
    pub(in crate::cli) flags: CommandLineOverrides,
    /// The service's configuration with that setting.
    pub(in crate::cli) config: Config,
}

impl ProxyCandidate {
    /// Returns the first of this machine's proxies that is not a node, such as `joined`.
    pub(in crate::cli) fn find(joined: Option<SocketAddr>) -> Option<Self> {
        MachineProxy::all().into_iter().find_map(|proxy| {
            let settings = vec![("--proxy".into(), PROXY_KEY.into(), proxy.full_url())];
            let flags = CommandLineOverrides { settings, ..CommandLineOverrides::default() };
            let config = load_as_service(&flags).ok()?.config;
            let is_node = is_node_of_site(&config, joined) || detect::node_responds_to_health_check(&proxy.address());
            (!is_node).then_some(Self { proxy, flags, config })
        })
    }

    /// Returns the servers of this machine's repositories, except those that bypass the proxy.
    pub(in crate::cli) fn servers(&self) -> Vec<Url> {
        let upstream = &self.config.upstream;
        let mut exceptions = upstream.proxy.as_ref().map(MachineExceptions::read).unwrap_or_default().valid;
        exceptions.extend_from_slice(&upstream.no_proxy);
        repository_servers().into_iter().filter(|url| !no_proxy::bypasses_parent(&exceptions, url.host())).collect()
    }

    pub(in crate::cli) fn is_needed(&self) -> bool {
        lacks_direct_route(&self.servers())
    }

    pub(in crate::cli) fn describe(&self) -> String {
        format!("{} has the proxy {}", self.proxy.source, self.proxy.address())
    }

    pub(in crate::cli) fn advice(&self) -> String {
        let url = quote_for_shell(&self.proxy.url_for_display());
        format!("If the node needs that proxy, run: sudo imirror install --proxy {url}")
    }
}

/// Returns whether the parent proxy in `config` is this node, or a node that this machine knows, even if it is down.
pub(in crate::cli) fn is_node_of_site(config: &Config, joined: Option<SocketAddr>) -> bool {
    let Some(proxy) = &config.upstream.proxy else { return false };
    let clients_nodes = std::fs::read_to_string(CLIENT_NODE_LIST).unwrap_or_default();
    let clients_nodes = clients_nodes.split_whitespace().filter_map(|node| node.to_socket_addrs().ok()).flatten();
    let nodes: Vec<_> = known_node_addresses(config).into_iter().chain(joined).chain(clients_nodes).collect();
    let own = [Some(config.listen), config.central_proxy.listen];
    (proxy.host.as_str(), proxy.port).to_socket_addrs().into_iter().flatten().any(|address| {
        nodes.contains(&address) || own.iter().flatten().any(|listen| net::reaches_listener(address, *listen))
    })
}

/// Returns whether there are `servers`, and this machine can connect to none of them without a proxy.
fn lacks_direct_route(servers: &[Url]) -> bool {
    let connect = async |url: &Url| {
        let connection = tokio::net::TcpStream::connect((url.host(), url.port()));
        matches!(tokio::time::timeout(DIRECT_CONNECTION_TIMEOUT, connection).await, Ok(Ok(_)))
    };
    let results = block_on_probe(async { join_all(servers.iter().map(connect)).await }).unwrap_or_default();
    !results.is_empty() && !results.contains(&true)
}

#[cfg(test)]
mod tests {
    use super::super::finding::Verdict::{Fail, Ok as Pass, Warn};
    use super::*;

    #[test]
    fn denied_test_request_fails_only_if_a_known_repository_is_denied_too() {
        let denied = ParentProxyCheck::Denied("p".into());
        let works = Ok("a".to_owned());
        let fails = Err("b".to_owned());
        for (proxy, download, expected) in [
            (denied.clone(), None, &[Pass, Pass][..]),
            (denied.clone(), Some(works), &[Pass, Pass]),
            (denied, Some(fails.clone()), &[Fail, Warn]),
            (ParentProxyCheck::NotConfigured, Some(fails), &[Pass, Warn]),
            (ParentProxyCheck::Failed("407".into()), None, &[Fail]),
        ] {
            let findings = uplink_findings(UplinkCheck { proxy, download }, true);
            assert_eq!(Vec::from_iter(findings.iter().map(|it| it.verdict)), expected, "{findings:?}");
        }
    }
}
