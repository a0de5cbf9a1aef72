//! Generates the `squid.conf` snippet that makes Squid use the nodes of a site. This module does no I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use imirror_base::config::ClientAddressForwarding;
use imirror_content::Url;
use imirror_content::family::Family;
use imirror_telemetry::Status;
use serde::Serialize;

/// Returns POSIX extended regular expressions for the URLs that package managers request. The expressions apply to the
/// percent-decoded path and query. They match every URL that a node classifies as a package or repository metadata, and
/// almost no other URL.
pub(crate) fn repository_url_patterns() -> impl Iterator<Item = &'static str> {
    Family::ALL.iter().flat_map(|family| family.squid_url_patterns()).copied()
}

/// The role that the nodes have in Squid's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum NodeRoleInSquid {
    /// Use the nodes as CARP parents, so that a URL always goes to the same node.
    Carp,
    /// Use the nodes as parents that Squid queries with ICP (requires `[icp] listen` on the nodes).
    Parent,
    /// Use the nodes as siblings: Squid gets cached files from them and downloads the rest itself.
    Sibling,
    /// Put the nodes in front of Squid (`[central_proxy]`): they serve packages and forward all other requests.
    Front,
}

/// How Squid selects the requests that it sends to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum RequestMatchMode {
    /// URLs whose paths look like packages or repository metadata.
    Forms,
    /// All URLs on hosts that have a known repository.
    Hosts,
    /// URLs that meet both conditions.
    Both,
}

/// The options for generating a Squid configuration snippet.
#[derive(Debug, Clone, Copy)]
pub struct SnippetOptions {
    pub kind: NodeRoleInSquid,
    pub match_mode: RequestMatchMode,
    /// The port on which the nodes listen for ICP.
    pub icp_port: u16,
    /// The port from which Squid sends its ICP queries.
    pub squid_icp_port: u16,
    /// The Squid port to which nodes forward requests when they run in front of Squid (`--kind front`).
    pub front_port: u16,
    pub client_address: ClientAddressForwarding,
}

/// A generated `squid.conf` snippet, with the nodes and hosts that it refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Snippet {
    pub nodes: Vec<CachePeer>,
    /// The hosts of the repositories in use.
    pub hosts: Vec<String>,
    pub text: String,
}

/// A node as it appears in a `cache_peer` line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CachePeer {
    /// The `name=` option of the `cache_peer` line. The name must never change for a node, because Squid includes it in
    /// the CARP hash that assigns URLs to nodes.
    pub peer_name: String,
    pub name: String,
    pub address: SocketAddr,
}

/// Generates the `squid.conf` snippet from a node's status report, which lists all nodes of the site.
///
/// # Errors
/// Fails with an explanation if no node is available, or if matching by host is requested and no host is known.
pub fn generate_snippet(status: &Status, options: SnippetOptions) -> Result<Snippet, String> {
    // Keep nodes that are temporarily unreachable in the `cache_peer` list. Squid itself detects when a peer is down.
    let serving = status.site.nodes.iter().filter(|node| node.state != "draining" && !node.details.is_workstation);
    let mut nodes: Vec<CachePeer> = serving.filter_map(cache_peer).collect();
    nodes.sort_by(|a, b| a.peer_name.cmp(&b.peer_name));
    let hosts = repository_hosts(status);
    if nodes.is_empty() {
        return Err("no node is available because all nodes of the site are being drained".into());
    }
    if options.kind == NodeRoleInSquid::Front {
        return Ok(Snippet { text: render_central_proxy_snippet(&nodes, options), nodes, hosts });
    }
    if hosts.is_empty() && options.match_mode != RequestMatchMode::Forms {
        return Err("cannot match requests by host, because no repositories are known or configured yet. \
                    Use `--match forms`, which matches URL paths instead."
            .into());
    }
    let text = render_cache_peer_snippet(&nodes, &hosts, options);
    Ok(Snippet { nodes, hosts, text })
}

fn cache_peer(member: &imirror_telemetry::status::SiteMemberStatus) -> Option<CachePeer> {
    let address = member.address.parse().ok()?;
    Some(CachePeer { peer_name: format!("imirror-{}", member.id), name: member.name.clone(), address })
}

/// Returns the sorted host names of all known repositories.
fn repository_hosts(status: &Status) -> Vec<String> {
    let urls_of_repo = |repo: &imirror_telemetry::status::RepositoryStatus| {
        let metadata_urls = repo.roots.iter().map(|it| it.url.clone());
        let all: Vec<String> =
            repo.upstreams.iter().cloned().chain(metadata_urls).chain(repo.metalink.clone()).collect();
        all
    };
    let urls = status.repos.iter().flat_map(urls_of_repo);
    let hosts: BTreeSet<String> = urls.filter_map(|url| Some(Url::parse(&url).ok()?.host().to_owned())).collect();
    hosts.into_iter().collect()
}

/// Generates the `squid.conf` snippet for nodes that run in front of Squid and forward requests to it. The snippet
/// opens a dedicated port, and permits the nodes to report their clients' addresses.
fn render_central_proxy_snippet(nodes: &[CachePeer], options: SnippetOptions) -> String {
    let (option, mechanism, rule) = match options.client_address {
        ClientAddressForwarding::ProxyProtocol => {
            (" require-proxy-header", "the PROXY protocol", "proxy_protocol_access")
        }
        ClientAddressForwarding::ForwardedFor => ("", "X-Forwarded-For", "follow_x_forwarded_for"),
    };
    let tls = match options.client_address {
        ClientAddressForwarding::ProxyProtocol => {
            "If Squid decrypts TLS, copy the options of your usual http_port (such as ssl-bump) to this line."
        }
        ClientAddressForwarding::ForwardedFor => {
            "X-Forwarded-For is not suitable for a Squid that decrypts TLS (ssl-bump). Use the PROXY protocol."
        }
    };
    format!(
        "# Clients connect to the imirror nodes, which serve packages and forward all other requests to this Squid.\n\
         # Generated by `imirror squid-config --kind front`. Add this line to squid.conf:\n\
         #     include /etc/squid/imirror.conf\n\
         \n\
         # The nodes connect to this port and pass on each client's address with {mechanism}, for use in ACLs and logs.\n\
         # {tls}\n\
         http_port {}{option}\n\
         acl imirror_nodes src {}\n\
         {rule} allow imirror_nodes\n",
        options.front_port,
        space_separated_ips(nodes)
    )
}

fn space_separated_ips(nodes: &[CachePeer]) -> String {
    let addresses: BTreeSet<IpAddr> = nodes.iter().map(|node| node.address.ip()).collect();
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn render_cache_peer_snippet(nodes: &[CachePeer], hosts: &[String], options: SnippetOptions) -> String {
    let mut text = String::new();
    let mut line = |content: &str| {
        text.push_str(content);
        text.push('\n');
    };
    line("# Fetch packages from the imirror nodes. Generated by `imirror squid-config`. Add this line to squid.conf:");
    line("#     include /etc/squid/imirror.conf");
    line("");
    write_package_request_acls(&mut line, hosts, options.match_mode);
    line("");
    line(
        "# Never send a node's request back to a node. That would cause a loop if this Squid is also the nodes' parent.",
    );
    line(&format!("acl imirror_nodes src {}", space_separated_ips(nodes)));
    line(r"acl imirror_passed req_header Via \(imirror\)");
    line("");
    line(match options.kind {
        NodeRoleInSquid::Carp => {
            "# CARP selects a node by hashing the URL and the peer name, so do not change the names."
        }
        NodeRoleInSquid::Parent => {
            "# Squid queries all nodes with ICP, and uses one that has the file, or else the first to respond."
        }
        NodeRoleInSquid::Sibling | NodeRoleInSquid::Front => {
            "# Squid queries all nodes with ICP, and requests only files that they have cached."
        }
    });
    line(
        "# An unresponsive node delays a request by one second. After ten failures, Squid skips the node until it is back.",
    );
    line("# Squid does not cache responses from the nodes (proxy-only). It caches other responses as usual.");
    if options.kind != NodeRoleInSquid::Carp {
        line("# Squid sends ICP queries from this port. A node on the same machine must use a different port.");
        line(&format!("icp_port {}", options.squid_icp_port));
    }
    for node in nodes {
        line(&format!("# {}", node.name));
        line(&cache_peer_line(node, options));
    }
    line(
        "# Without these settings, Squid bypasses its peers for servers that it considers close, which includes most servers.",
    );
    line("minimum_direct_rtt 0");
    line("minimum_direct_hops 0");
    for node in nodes {
        for rule in cache_peer_access_rules(options.match_mode) {
            line(&format!("cache_peer_access {} {rule}", node.peer_name));
        }
    }
    if options.kind != NodeRoleInSquid::Sibling {
        line("");
        line("# If all nodes are down, Squid connects to upstream directly. To prevent that, uncomment this line:");
        line(&format!("# never_direct allow {}", package_request_acl_names(options.match_mode)));
    }
    text
}

fn write_package_request_acls(line: &mut impl FnMut(&str), hosts: &[String], match_mode: RequestMatchMode) {
    if match_mode != RequestMatchMode::Hosts {
        line("# Path patterns for the packages and metadata of RPM, deb, Arch and Alpine repositories.");
        repository_url_patterns().for_each(|pattern| line(&format!("acl imirror_packages urlpath_regex {pattern}")));
    }
    if match_mode != RequestMatchMode::Forms {
        line("# Hosts whose repositories are in use.");
        hosts.iter().for_each(|host| line(&format!("acl imirror_hosts dstdomain {host}")));
    }
}

fn cache_peer_line(node: &CachePeer, options: SnippetOptions) -> String {
    let ip = node.address.ip();
    let port = node.address.port();
    let icp = options.icp_port;
    let peer_options = match options.kind {
        NodeRoleInSquid::Carp => format!("parent {port} 0 no-query no-digest carp carp-key=host,path"),
        NodeRoleInSquid::Parent => format!("parent {port} {icp} no-digest"),
        NodeRoleInSquid::Sibling | NodeRoleInSquid::Front => format!("sibling {port} {icp} no-digest"),
    };
    let name = &node.peer_name;
    format!("cache_peer {ip} {peer_options} proxy-only no-netdb-exchange connect-timeout=1 name={name}")
}

fn package_request_acl_names(match_mode: RequestMatchMode) -> &'static str {
    match match_mode {
        RequestMatchMode::Forms => "imirror_packages",
        RequestMatchMode::Hosts => "imirror_hosts",
        RequestMatchMode::Both => "imirror_hosts imirror_packages",
    }
}

fn cache_peer_access_rules(match_mode: RequestMatchMode) -> [String; 4] {
    let allow = format!("allow {}", package_request_acl_names(match_mode));
    ["deny imirror_nodes".into(), "deny imirror_passed".into(), allow, "deny all".into()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_content::family::fixtures::sample_urls_with_classes;

    const DEFAULT_OPTIONS: SnippetOptions = SnippetOptions {
        kind: NodeRoleInSquid::Carp,
        match_mode: RequestMatchMode::Forms,
        icp_port: 3130,
        squid_icp_port: 3130,
        front_port: 3129,
        client_address: ClientAddressForwarding::ProxyProtocol,
    };

    #[test]
    fn patterns_match_all_repository_urls() {
        let patterns: Vec<_> =
            repository_url_patterns().map(|pattern| regex_lite::Regex::new(pattern).unwrap()).collect();
        for (url, class) in sample_urls_with_classes() {
            // Squid matches its patterns against the percent-decoded path.
            let path = percent_decode(url.path_and_query());
            let found = patterns.iter().any(|pattern| pattern.is_match(&path));
            if class.is_repository_content() {
                assert!(found, "{url}");
            }
        }
    }

    /// The URL patterns for Squid match a few URLs that a node does not cache and only forwards. This test lists all
    /// known URLs of that kind.
    #[test]
    fn patterns_match_no_uncacheable_url_except_known_cases() {
        let patterns: Vec<_> =
            repository_url_patterns().map(|pattern| regex_lite::Regex::new(pattern).unwrap()).collect();
        let others = sample_urls_with_classes().into_iter().filter(|(_, class)| !class.is_repository_content());
        let false_positives = others.map(|(url, _)| percent_decode(url.path_and_query()));
        let false_positives: Vec<String> =
            false_positives.filter(|path| patterns.iter().any(|pattern| pattern.is_match(path))).collect();
        assert_eq!(
            false_positives,
            [
                "/tumbleweed/repo/oss/x86_64/vim-9.1-1.1.x86_64.rpm?mirrorlist",
                "/tumbleweed/repo/oss/repodata/repomd.xml?metalink",
                "/a/repodata/repomd.xml",
                "/a/repodata/repomd.xml",
                "/dists/bookworm/main/Contents-amd64.gz"
            ]
        );
    }

    fn percent_decode(text: &str) -> String {
        let mut parts = text.split('%');
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |all, part| match part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) if byte != 0 => all + &char::from(byte).to_string() + &part[2..],
            _ => all + "%" + part,
        })
    }

    fn example_site_status() -> Status {
        let mut status = Status::example();
        let first = status.site.nodes[0].clone();
        let other = |name: &str, id: &str, address: &str, state: &str| imirror_telemetry::status::SiteMemberStatus {
            name: name.into(),
            id: id.into(),
            address: address.into(),
            state: state.into(),
            ..first.clone()
        };
        status.site.nodes.extend([
            other("lab2", "1111111111111111", "[2001:db8::2]:3142", "suspect"),
            other("lab3", "2222222222222222", "192.0.2.3:3142", "draining"),
            other("lab4", "3333333333333333", "", "alive"),
        ]);
        status
    }

    /// The example files in `deploy/` must match the generated output.
    #[test]
    fn generated_snippets_match_the_example_files() {
        let mut status = example_site_status();
        status.site.nodes.truncate(2);
        for (node, (id, address)) in status
            .site
            .nodes
            .iter_mut()
            .zip([("b1946ac92492d234", "192.0.2.11:3142"), ("e59ff97941044f85", "192.0.2.12:3142")])
        {
            (node.id, node.address) = (id.into(), address.into());
        }
        let printed = |kind| generate_snippet(&status, SnippetOptions { kind, ..DEFAULT_OPTIONS }).unwrap().text;
        assert_eq!(printed(NodeRoleInSquid::Carp), include_str!("../../../../deploy/squid/nodes-as-parents.conf"));
        assert_eq!(printed(NodeRoleInSquid::Sibling), include_str!("../../../../deploy/squid/nodes-as-siblings.conf"));
        assert_eq!(printed(NodeRoleInSquid::Front), include_str!("../../../../deploy/squid/nodes-in-front.conf"));
        let forwarded_for = SnippetOptions {
            client_address: ClientAddressForwarding::ForwardedFor,
            front_port: 8081,
            ..DEFAULT_OPTIONS
        };
        let text =
            generate_snippet(&status, SnippetOptions { kind: NodeRoleInSquid::Front, ..forwarded_for }).unwrap().text;
        let lines = "http_port 8081\nacl imirror_nodes src 192.0.2.11 192.0.2.12\n\
                     follow_x_forwarded_for allow imirror_nodes\n";
        assert!(text.ends_with(lines), "{text}");
    }

    #[test]
    fn draining_and_addressless_nodes_are_omitted() {
        let options =
            SnippetOptions { kind: NodeRoleInSquid::Parent, match_mode: RequestMatchMode::Both, ..DEFAULT_OPTIONS };
        let Snippet { nodes, text, .. } = generate_snippet(&example_site_status(), options).unwrap();
        assert_eq!(
            nodes.iter().map(|node| &*node.name).collect::<Vec<_>>(),
            ["lab2", "lab1"],
            "draining nodes and nodes without an address are omitted"
        );
        assert!(text.contains("\ncache_peer 2001:db8::2 parent 3142 3130 no-digest proxy-only "), "{text}");
        assert!(
            text.contains("\ncache_peer_access imirror-1111111111111111 allow imirror_hosts imirror_packages\n"),
            "{text}"
        );
        assert!(text.contains("\nicp_port 3130\n"), "{text}");
    }

    #[test]
    fn snippet_is_independent_of_node_order_and_load() {
        let mut status = example_site_status();
        let text = generate_snippet(&status, DEFAULT_OPTIONS).unwrap().text;
        status.site.nodes.reverse();
        status.site.nodes.iter_mut().for_each(|node| node.load = 1.0);
        assert_eq!(generate_snippet(&status, DEFAULT_OPTIONS).unwrap().text, text);
    }

    #[test]
    fn missing_hosts_or_nodes_produce_an_explanation() {
        let mut status = example_site_status();
        status.repos.clear();
        assert!(
            generate_snippet(&status, SnippetOptions { match_mode: RequestMatchMode::Hosts, ..DEFAULT_OPTIONS })
                .unwrap_err()
                .contains("--match forms")
        );
        status.site.nodes.retain(|node| node.state == "draining");
        assert!(generate_snippet(&status, DEFAULT_OPTIONS).unwrap_err().contains("drained"));
    }
}
