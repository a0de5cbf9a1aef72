//! Pure functions that render node lists for clients. Nodes are given as `HOST:PORT`, in order of preference.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use imirror_content::Url;
use imirror_content::repository::metalink::{RepomdVersion, RepomdVersions};

/// Maximum number of nodes in a mirror list or PAC file. A longer list would not help a client to fail over.
const LISTED_NODES_MAX: usize = 32;

/// Returns the `HOST:PORT` of each node that this client can reach, in order of preference. In `nodes`, `None` means
/// this node, which is listed under the name `own_address`. An IPv4 client gets no IPv6 addresses, and an IPv6 client
/// gets IPv4 addresses last.
pub(super) fn reachable_nodes(nodes: &[Option<SocketAddr>], own_address: &str, client: IpAddr) -> Vec<String> {
    let mut ranked: Vec<(bool, String)> = Vec::new();
    for node in nodes {
        let listed = match node {
            None => Some((false, own_address.to_owned())),
            Some(address) => list_entry_for_peer(*address, client),
        };
        ranked.extend(listed.filter(|(_, node)| ranked.iter().all(|(_, known)| known != node)));
    }
    ranked.sort_by_key(|(last, _)| *last);
    ranked.into_iter().map(|(_, node)| node).take(LISTED_NODES_MAX).collect()
}

/// Returns a sort flag and the `HOST:PORT` of the peer at `address`. The flag is true for an IPv4 address that is
/// offered to an IPv6 client, because such addresses are listed last. Returns `None` if the client cannot reach the
/// address.
fn list_entry_for_peer(address: SocketAddr, client: IpAddr) -> Option<(bool, String)> {
    let address = reachable_address(address, client)?;
    Some((client.is_ipv6() && address.is_ipv4(), address.to_string()))
}

/// Returns another node's address in its canonical form, or `None` if the client cannot reach it.
pub(super) fn reachable_address(address: SocketAddr, client: IpAddr) -> Option<SocketAddr> {
    let ip = address.ip().to_canonical();
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let is_unreachable = ip.is_loopback() || ip.is_unspecified() || is_link_local || client.is_ipv4() && ip.is_ipv6();
    (!is_unreachable).then(|| SocketAddr::new(ip, address.port()))
}

/// Renders a `mirrorlist=` file for dnf and zypper, with one base URL per node. `path` has no leading slash.
pub(super) fn mirrorlist(nodes: &[String], path: &str) -> String {
    nodes.iter().map(|node| format!("http://{node}/{path}\n")).collect()
}

/// Renders a list for apt's `mirror+http`. Distinct priorities make apt try the entries in order, with upstream last.
pub(super) fn apt_mirror_list(nodes: &[String], path: &str, upstreams: &[Url]) -> String {
    let nodes = nodes.iter().map(|node| format!("http://{node}/{path}"));
    let lines = nodes.chain(upstreams.iter().map(ToString::to_string)).enumerate();
    lines.map(|(i, url)| format!("{url}\tpriority:{}\n", i + 1)).collect()
}

/// Renders a Metalink 3.0 file for `metalink=` in dnf and zypper. It lists the nodes before the upstream URLs. If
/// `repomd` is given, it also lists the checksums of the versions of the file that the client may accept.
pub(super) fn metalink(nodes: &[String], path: &str, upstreams: &[Url], repomd: Option<&RepomdVersions>) -> String {
    let name = XmlEscaped(path.rsplit('/').next().unwrap_or_default());
    let mut text = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n\
         <metalink version=\"3.0\" xmlns=\"http://www.metalinker.org/\" type=\"dynamic\" \
         xmlns:mm0=\"http://fedorahosted.org/mirrormanager\">\n <files>\n  <file name=\"{name}\">\n"
    );
    if let Some(repomd) = repomd {
        write_repomd_version_xml(&mut text, &repomd.current);
        if !repomd.older.is_empty() {
            text.push_str("   <mm0:alternates>\n");
            for older in &repomd.older {
                text.push_str("   <mm0:alternate>\n");
                write_repomd_version_xml(&mut text, older);
                text.push_str("   </mm0:alternate>\n");
            }
            text.push_str("   </mm0:alternates>\n");
        }
    }
    text.push_str("   <resources maxconnections=\"1\">\n");
    let nodes = nodes.iter().map(|node| ("http", format!("http://{node}/{path}")));
    let all = nodes.chain(upstreams.iter().map(|url| (url.scheme(), url.to_string())));
    // The metalink's `preference` attribute counts down from 100. All URLs after the hundredth get the preference 1.
    for (preference, (scheme, url)) in (1..=100).rev().chain(std::iter::repeat(1)).zip(all) {
        let url = XmlEscaped(&url);
        let _ =
            writeln!(text, "    <url protocol=\"{scheme}\" type=\"{scheme}\" preference=\"{preference}\">{url}</url>");
    }
    text.push_str("   </resources>\n  </file>\n </files>\n</metalink>\n");
    text
}

fn write_repomd_version_xml(text: &mut String, version: &RepomdVersion) {
    if let Some(timestamp) = version.timestamp {
        let _ = writeln!(text, "   <mm0:timestamp>{timestamp}</mm0:timestamp>");
    }
    if let Some(size) = version.size {
        let _ = writeln!(text, "   <size>{size}</size>");
    }
    text.push_str("   <verification>\n");
    for (kind, digest) in &version.hashes {
        let _ = writeln!(text, "    <hash type=\"{kind}\">{digest}</hash>");
    }
    text.push_str("   </verification>\n");
}

/// Renders a proxy auto-configuration file that falls back to a direct connection. Browsers use it; package managers do
/// not.
pub(super) fn proxy_pac(nodes: &[String]) -> String {
    let nodes: String = nodes.iter().map(|node| format!("PROXY {node}; ")).collect();
    format!(
        "function FindProxyForURL(url, host) {{\n  if (isPlainHostName(host)) return \"DIRECT\";\n  \
         return \"{nodes}DIRECT\";\n}}\n"
    )
}

/// Escapes text for XML.
struct XmlEscaped<'a>(&'a str);

impl std::fmt::Display for XmlEscaped<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.chars().try_for_each(|c| match c {
            '&' => f.write_str("&amp;"),
            '<' => f.write_str("&lt;"),
            '>' => f.write_str("&gt;"),
            '"' => f.write_str("&quot;"),
            c => f.write_char(c),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_node_addresses() -> Vec<String> {
        ["192.0.2.1:3142", "[2001:db8::2]:3142"].map(String::from).to_vec()
    }

    fn example_upstream_urls() -> Vec<Url> {
        let parse = |url| Url::parse(url).unwrap();
        ["https://one.example.org/f/repodata/repomd.xml", "http://two.example.org/a&b"].map(parse).to_vec()
    }

    #[test]
    fn clients_get_only_nodes_that_they_can_reach() {
        let node = |text: &str| (!text.is_empty()).then(|| text.parse().unwrap());
        let nodes = ["[2001:db8::2]:1", "192.0.2.2:1", "", "[::ffff:192.0.2.3]:1", "[fe80::4%2]:1", "127.0.0.1:1", ""]
            .map(node);
        for (client, expected) in [
            ("192.0.2.9", &["192.0.2.2:1", "lab1:3142", "192.0.2.3:1"][..]),
            ("2001:db8::9", &["[2001:db8::2]:1", "lab1:3142", "192.0.2.2:1", "192.0.2.3:1"]),
        ] {
            assert_eq!(reachable_nodes(&nodes, "lab1:3142", client.parse().unwrap()), expected, "{client}");
        }
        let many: Vec<_> = (0..200).map(|i| Some(SocketAddr::from(([192, 0, 2, i], 1)))).collect();
        assert_eq!(reachable_nodes(&many, "lab1:3142", "192.0.2.9".parse().unwrap()).len(), LISTED_NODES_MAX);
    }

    #[test]
    fn mirror_lists_have_one_line_for_each_server() {
        let list = mirrorlist(&example_node_addresses(), "HTTPS///one.example.org/f");
        assert_eq!(
            list,
            "http://192.0.2.1:3142/HTTPS///one.example.org/f\nhttp://[2001:db8::2]:3142/HTTPS///one.example.org/f\n"
        );
        assert_eq!(
            apt_mirror_list(&example_node_addresses(), "debian", &example_upstream_urls()[1..]),
            "http://192.0.2.1:3142/debian\tpriority:1\nhttp://[2001:db8::2]:3142/debian\tpriority:2\n\
             http://two.example.org/a&b\tpriority:3\n"
        );
    }

    #[test]
    fn proxy_pac_lists_nodes_and_falls_back_to_direct() {
        insta::assert_snapshot!(proxy_pac(&example_node_addresses()), @r#"
        function FindProxyForURL(url, host) {
          if (isPlainHostName(host)) return "DIRECT";
          return "PROXY 192.0.2.1:3142; PROXY [2001:db8::2]:3142; DIRECT";
        }
        "#);
        assert!(proxy_pac(&[]).contains("return \"DIRECT\";\n}"));
    }

    #[test]
    fn metalink_lists_repomd_versions_and_ranks_nodes_above_upstream() {
        let version = |timestamp, digit: &str| RepomdVersion {
            timestamp: Some(timestamp),
            size: Some(7425),
            hashes: vec![("sha256".into(), digit.repeat(4))],
        };
        let repomd =
            RepomdVersions { current: version(1_730_000_000, "ab"), older: vec![version(1_720_000_000, "cd")] };
        insta::assert_snapshot!(metalink(&example_node_addresses(), "fedora/repodata/repomd.xml", &example_upstream_urls(), Some(&repomd)), @r#"
        <?xml version="1.0" encoding="utf-8"?>
        <metalink version="3.0" xmlns="http://www.metalinker.org/" type="dynamic" xmlns:mm0="http://fedorahosted.org/mirrormanager">
         <files>
          <file name="repomd.xml">
           <mm0:timestamp>1730000000</mm0:timestamp>
           <size>7425</size>
           <verification>
            <hash type="sha256">abababab</hash>
           </verification>
           <mm0:alternates>
           <mm0:alternate>
           <mm0:timestamp>1720000000</mm0:timestamp>
           <size>7425</size>
           <verification>
            <hash type="sha256">cdcdcdcd</hash>
           </verification>
           </mm0:alternate>
           </mm0:alternates>
           <resources maxconnections="1">
            <url protocol="http" type="http" preference="100">http://192.0.2.1:3142/fedora/repodata/repomd.xml</url>
            <url protocol="http" type="http" preference="99">http://[2001:db8::2]:3142/fedora/repodata/repomd.xml</url>
            <url protocol="https" type="https" preference="98">https://one.example.org/f/repodata/repomd.xml</url>
            <url protocol="http" type="http" preference="97">http://two.example.org/a&amp;b</url>
           </resources>
          </file>
         </files>
        </metalink>
        "#);
    }

    #[test]
    fn rendered_metalink_can_be_parsed() {
        let digest = "a".repeat(64);
        let version = RepomdVersion { timestamp: Some(1), size: Some(2), hashes: vec![("sha256".into(), digest)] };
        let repomd = RepomdVersions { current: version.clone(), older: vec![version] };
        let text =
            metalink(&example_node_addresses(), "a&b/repodata/repomd.xml", &example_upstream_urls(), Some(&repomd));
        let read = imirror_content::repository::metalink::parse_mirror_list(text.as_bytes()).unwrap();
        assert_eq!(read.repomd, Some(repomd));
        let mirrors: Vec<_> = read.mirrors.iter().map(ToString::to_string).collect();
        assert_eq!(
            mirrors,
            ["http://192.0.2.1:3142/a&b", "http://[2001:db8::2]:3142/a&b", "https://one.example.org/f"]
        );
    }
}
