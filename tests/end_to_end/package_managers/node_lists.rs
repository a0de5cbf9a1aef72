//! Tests the mirror lists that name the running nodes of a site, and real clients that use those lists.

use std::net::SocketAddr;

use imirror_tests::http::request;
use imirror_tests::lan_site::start_site;
use imirror_tests::netns::Lan;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::{apt_download, apt_get, apt_update, dnf_install, package_downloaded_by_dnf};
use imirror_tests::repositories::{create_deb_repository, create_rpm_repository};
use imirror_tests::site::SITE_TOKEN;
use imirror_tests::{run_command, sha256_hex};
use tempfile::TempDir;

fn get_node_list(node: &Node, path: &str) -> String {
    let response = node.request("GET", path, &node.address(), &[]);
    let text = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, 200, "{path}: {text}");
    text
}

/// Returns a metalink for a repository on `origin` that lists `digest` for `repomd.xml`.
fn metalink_page(origin: &Origin, digest: &str) -> Page {
    let text = format!(
        "<?xml version=\"1.0\"?>\n<metalink version=\"3.0\" xmlns=\"http://www.metalinker.org/\"><files>\
         <file name=\"repomd.xml\"><verification><hash type=\"sha256\">{digest}</hash></verification><resources>\
         <url protocol=\"http\" type=\"http\" preference=\"100\">{}</url></resources></file></files></metalink>",
        origin.url("/repodata/repomd.xml")
    );
    Page::new(text.into_bytes())
}

#[test]
fn each_kind_of_client_gets_its_mirror_list_format() {
    let origin = Origin::start();
    let base = origin.url("/pub/lab");
    let upstream = origin.address();
    let node = Node::start(&[upstream], &format!("[repos.lab]\nupstreams = [\"{base}\"]\n"));
    let own = node.address();
    assert_eq!(get_node_list(&node, "/-/mirrorlist/lab/41"), format!("http://{own}/lab/41\n"));
    assert_eq!(
        get_node_list(&node, "/-/mirrorlist/HTTPS///example.org/x?countme=1"),
        format!("http://{own}/HTTPS///example.org/x\n")
    );
    let expected = format!("http://{own}/lab\tpriority:1\n{base}\tpriority:2\n");
    assert_eq!(get_node_list(&node, "/-/mirrors/lab.txt"), expected);
    assert!(get_node_list(&node, "/-/proxy.pac").contains(&format!("return \"PROXY {own}; DIRECT\";")));
    let text = get_node_list(&node, "/-/metalink/lab/41");
    let urls: Vec<&str> =
        text.lines().filter_map(|line| line.trim().strip_prefix("<url ")?.split(['>', '<']).nth(1)).collect();
    assert_eq!(urls, [format!("http://{own}/lab/41/repodata/repomd.xml"), format!("{base}/41/repodata/repomd.xml")]);

    let send = |method: &str, path: &str, host: &str| request(&own, method, path, host, &[]);
    let pac = send("HEAD", "/-/proxy.pac", &own);
    assert_eq!((pac.status, pac.header("content-type")), (200, Some("application/x-ns-proxy-autoconfig")));
    for (method, path, host, status) in [
        ("POST", "/-/mirrorlist/lab", own.as_str(), 405),
        ("GET", "/-/mirrorlist/", &own, 400),
        ("GET", "/-/mirrorlist/nothing", &own, 400),
        ("GET", "/-/mirrorlist/-/status", &own, 400),
        ("GET", "/-/mirrors/lab", &own, 404),
        ("GET", "/-/mirrorlist/lab", "lab1.example.org", 200),
    ] {
        assert_eq!(send(method, path, host).status, status, "{method} {path} for {host}");
    }
    // The generated mirror list refers to the node by the host name that the client used in its request.
    let port = own.rsplit(':').next().unwrap();
    let by_name = send("GET", "/-/mirrorlist/lab", &format!("localhost:{port}"));
    assert_eq!(String::from_utf8(by_name.body).unwrap(), format!("http://localhost:{port}/lab\n"));
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_downloads_through_a_mirrorlist_and_a_metalink() {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_rpm_repository(tree.path())).unwrap();
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    let repomd_digest = sha256_hex(&std::fs::read(tree.path().join("repo/repodata/repomd.xml")).unwrap());
    origin.put("/right", metalink_page(&origin, &repomd_digest));
    origin.put("/wrong", metalink_page(&origin, &sha256_hex(b"another")));
    let config =
        ["right", "wrong"].map(|name| format!("[repos.{name}]\nmetalink = \"{}\"\n", origin.url(&format!("/{name}"))));
    let node = Node::start(&[origin.address()], &config.concat());
    let lists = format!("http://{}/-", node.address());
    for line in [format!("mirrorlist={lists}/mirrorlist/right"), format!("metalink={lists}/metalink/right")] {
        let dir = TempDir::new().unwrap();
        run_command(&mut dnf_install(&line, dir.path()));
        assert!(package_downloaded_by_dnf(dir.path()) == package, "{line}");
    }
    assert_eq!(origin.body_bytes_sent(".rpm"), package.len(), "from the node, not from upstream");
    // The metalink that the node generates keeps upstream's digest of the top-level metadata, so the client itself
    // detects metadata that does not match.
    let dir = TempDir::new().unwrap();
    let refused = dnf_install(&format!("metalink={lists}/metalink/wrong"), dir.path()).output().unwrap();
    assert!(!refused.status.success(), "{refused:?}");
    // If the node is down, the client falls back to upstream, which is next in the list.
    let text = get_node_list(&node, "/-/metalink/right");
    let saved = tree.path().join("saved.xml");
    std::fs::write(&saved, text).unwrap();
    drop(node);
    let dir = TempDir::new().unwrap();
    run_command(&mut dnf_install(&format!("metalink=file://{}", saved.display()), dir.path()));
    assert!(package_downloaded_by_dnf(dir.path()) == package);
    assert_eq!(origin.body_bytes_sent(".rpm"), 2 * package.len());
}

#[test]
fn generated_metalink_gets_new_digests_when_the_upstream_metalink_is_reloaded() {
    let origin = Origin::start();
    let digest = |text: &str| sha256_hex(text.as_bytes());
    origin.put("/list", metalink_page(&origin, &digest("old")));
    let node = Node::start(&[origin.address()], &format!("[repos.lab]\nmetalink = \"{}\"\n", origin.url("/list")));
    assert!(get_node_list(&node, "/-/metalink/lab").contains(&digest("old")));
    // Digests are included only for the repository that the metalink describes.
    assert!(!get_node_list(&node, "/-/metalink/lab/below").contains("<hash"));
    origin.put("/list", metalink_page(&origin, &digest("new")));
    node.signal("-HUP");
    // A request for the metalink briefly locks the mirror list, and a reload skips a locked list. Send no request until
    // the reload has begun.
    node.wait_for(|| origin.requests("/list").len() >= 2);
    node.wait_for(|| get_node_list(&node, "/-/metalink/lab").contains(&digest("new")));
}

#[test]
#[ignore = "needs apt-utils"]
fn apt_downloads_through_a_mirror_list() {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_deb_repository(tree.path())).unwrap();
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    // The node needs its own IP address, because apt skips all ports of an address after one connection fails.
    let address = SocketAddr::from(([127, 0, 0, 2], reserve_loopback_port().port()));
    let node = Node::start_at(address, &[origin.address()], "");
    let base = format!("mirror+http://{}/-/mirrors/{}.txt", node.address(), origin.address());
    for _ in 0..2 {
        let dir = TempDir::new().unwrap();
        assert!(apt_get(&base, "DIRECT", dir.path()) == package);
    }
    assert_eq!(origin.body_bytes_sent(".deb"), package.len(), "from the node, not from upstream");
    // If the node is down, the client falls back to upstream, which is next in the list.
    let saved = tree.path().join("saved.txt");
    std::fs::write(&saved, get_node_list(&node, &format!("/-/mirrors/{}.txt", origin.address()))).unwrap();
    let dir = TempDir::new().unwrap();
    apt_update(&format!("mirror+file:{}", saved.display()), "DIRECT", dir.path());
    drop(node);
    assert!(apt_download("DIRECT", dir.path()) == package);
    assert_eq!(origin.body_bytes_sent(".deb"), 2 * package.len());
}

/// Requests the setup script from the first node using eight client addresses on host 2. Returns the nodes that each
/// script names.
fn nodes_in_setup_scripts(lan: &Lan) -> Vec<Vec<String>> {
    let lines = "for i in 21 22 23 24 25 26 27 28; do
        ip address replace 10.77.0.$i/24 dev eth0
        curl -sSf --interface 10.77.0.$i http://10.77.0.1:3142/-/setup | sed -n \"1s/^IMIRROR_SITE='\\(.*\\)'$/\\1/p\"
    done";
    let output = lan.command_on_host(2, "sh").args(["-ec", lines]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    output.lines().map(|line| line.split(' ').map(String::from).collect()).collect()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn setup_distributes_clients_among_the_nodes() {
    let lan = Lan::new(3);
    let nodes = start_site(&lan, 2);
    let own = String::from("10.77.0.1:3142");
    let assigned = nodes_in_setup_scripts(&lan);
    assert_eq!(assigned.len(), 8);
    assert!(assigned.iter().all(|nodes| nodes.len() == 2 && nodes.contains(&own)), "{assigned:?}");
    let first = assigned.iter().filter(|nodes| nodes[0] == own).count();
    assert!((3..=5).contains(&first), "clients are spread evenly: {assigned:?}");
    assert_eq!(nodes_in_setup_scripts(&lan), assigned, "each client keeps its nodes");
    // A machine that runs a node uses its own node.
    for (host, url) in [(0, "http://localhost:3142"), (0, "http://10.77.0.2:3142"), (1, "http://10.77.0.1:3142")] {
        let script = run_command(lan.command_on_host(host, "curl").args(["-sSf", &format!("{url}/-/setup")]));
        let own_host = if url.contains("localhost") { "localhost" } else { ["10.77.0.1", "10.77.0.2"][host] };
        assert!(
            script.starts_with(&format!("IMIRROR_SITE='{own_host}:3142 ")),
            "{host} {url}: {:?}",
            script.lines().next()
        );
    }

    // Setup skips a node that the client cannot reach.
    lan.partition(&[1], &[2]);
    let machine = TempDir::new().unwrap();
    std::fs::create_dir_all(machine.path().join("etc/apt/apt.conf.d")).unwrap();
    let set_up_with_hosts = |hosts: &str| {
        let line = "echo \"$1\" >\"$0/hosts\"; mount --bind \"$0/hosts\" /etc/hosts
            curl -sSf http://10.77.0.1:3142/-/setup | sh -s -- --root \"$0\" >/dev/null 2>&1; cat \"$0/usr/local/lib/imirror/nodes\"";
        run_command(lan.command_on_host(2, "unshare").args(["-m", "sh", "-c", line]).arg(machine.path()).arg(hosts))
    };
    let output = set_up_with_hosts("10.77.0.2 lab1");
    assert_eq!(output, "10.77.0.1:3142\n");
    // A node's address can change, so setup uses its host name if the name resolves to the node.
    let output = set_up_with_hosts("10.77.0.1 lab1");
    assert_eq!(output, "lab1:3142\n");

    nodes[1].signal("-KILL");
    nodes[0].wait_for(|| nodes_in_setup_scripts(&lan).iter().all(|nodes| *nodes == [own.clone()]));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn mirror_lists_are_updated_when_nodes_join_and_leave() {
    let lan = Lan::new(3);
    let mut nodes: Vec<Node> = ["lab1", "lab2"]
        .iter()
        .enumerate()
        .map(|(i, name)| Node::on_host(lan.host(i), name, "").with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN))
        .collect();
    nodes.iter_mut().for_each(Node::run);
    let address = |i: usize| SocketAddr::new(lan.host(i).address(), 3142);
    let listed = |i: usize| {
        let mut lines: Vec<String> =
            get_node_list(&nodes[i], "/-/mirrorlist/example.org").lines().map(String::from).collect();
        lines.sort();
        lines
    };
    let line = |i: usize| format!("http://{}/example.org", address(i));
    for i in [0, 1] {
        nodes[i].wait_for(|| listed(i) == [line(0), line(1)]);
    }
    // An IPv6 client gets the address that it connected to, and the addresses of the other nodes.
    let url = "http://[fd77::1]:3142/-/mirrorlist/example.org";
    let by_ipv6 = lan.command_on_host(2, "curl").args(["-sSf", url]).output().unwrap();
    let by_ipv6 = String::from_utf8(by_ipv6.stdout).unwrap();
    assert!(by_ipv6.contains("http://[fd77::1]:3142/example.org\n") && by_ipv6.lines().count() == 2, "{by_ipv6}");

    let kill = |node: &Node| node.signal("-KILL");
    kill(&nodes[1]);
    nodes[0].wait_for(|| listed(0) == [line(0)]);
}
