//! Checks the route to upstream. A running node makes the requests itself, with its own settings and permissions.

use std::time::Duration;

use imirror_base::config::Config;
use imirror_content::Url;
use imirror_telemetry::status::{Health, ParentProxyCheck, UplinkCheck};
use imirror_web::endpoint::Endpoint;

use super::{Finding, block_on_probe, failure_finding, ok_finding, start_upstream, warning_finding};
use crate::cli::control::{self, parse_node_response};
use crate::cli::install::parent_proxy::ProxyCandidate;

/// The node gives up sooner than this.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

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

#[cfg(test)]
mod tests {
    use super::super::Verdict::{Fail, Ok as Pass, Warn};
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
