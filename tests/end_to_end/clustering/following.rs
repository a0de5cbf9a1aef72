//! Tests on a simulated LAN that a client that was set up once keeps finding its site's nodes as they change, and never
//! uses another site.

use imirror_protocol::token::Token;
use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientMachine};
use imirror_tests::lan_site::{SiteBoundClient, start_node, start_origin};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::Node;
use imirror_tests::repositories::signed_deb_repository;
use imirror_tests::sha256_hex;
use imirror_tests::site::{SITE_TOKEN, live_node_count};
use tempfile::TempDir;

fn other_site_token() -> String {
    Token::from_entropy([7; 20]).to_text()
}

/// Returns the node's statistics for the client on `host`.
fn client_statistics(node: &Node, host: &Host) -> serde_json::Value {
    let clients = node.status()["clients"].as_array().cloned().unwrap_or_default();
    clients.into_iter().find(|client| client["name"] == host.address().to_string()).unwrap_or_default()
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_uses_added_and_replacement_nodes_but_never_a_node_of_another_site() {
    let lan = Lan::new(6);
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(signed_deb_repository(tree.path())).unwrap();
    let origin = start_origin(&lan);
    origin.serve_directory(&tree.path().join("repo"));
    let source =
        format!("deb [arch=amd64 signed-by={}/key.gpg] {} stable main\n", tree.path().display(), origin.url(""));
    let machine =
        ClientMachine::with_files(&[(APT_SETTINGS.0, APT_SETTINGS.1.into()), ("/etc/apt/sources.list", source)]);
    // Simulate clones of one disk image by running the same client file system on three hosts.
    let clones = [3, 4, 5].map(|index| lan.host(index));
    let download = |host: &Host| {
        assert!(host.run_in_network_namespace(|| machine.sh(APT_DOWNLOAD_SCRIPT)).contains(&sha256_hex(&package)))
    };
    let has_served = |node: &Node, host| client_statistics(node, host)["bytes"].as_u64() >= Some(package.len() as u64);

    let mut first = start_node(&lan, 0, SITE_TOKEN, "");
    clones[0].run_in_network_namespace(|| {
        machine.sh(&format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family apt",
            first.address()
        ))
    });
    let mut added = start_node(&lan, 1, SITE_TOKEN, "");
    [&first, &added].iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    clones.into_iter().for_each(download);
    [&first, &added].iter().for_each(|node| node.wait_for(|| clones.iter().any(|host| has_served(node, *host))));

    // Without mDNS, the client can learn of the replacement node only from the signed list of nodes that it downloads
    // from the site.
    first.stop();
    let replacement =
        start_node(&lan, 2, SITE_TOKEN, &format!("[site]\nmdns = false\nseeds = [\"{}\"]\n", added.address()));
    added.wait_for(|| live_node_count(&added) == 2 && live_node_count(&replacement) == 2);
    download(clones[0]);
    added.stop();
    let foreign_node = start_node(&lan, 0, &other_site_token(), "");
    download(clones[1]);
    replacement.wait_for(|| has_served(&replacement, clones[1]));
    let entry = client_statistics(&replacement, clones[1]);
    assert!(
        entry["follows_site"] == true && entry["client_version"] == imirror_tests::node::built_version(),
        "{entry}"
    );

    drop(replacement);
    download(clones[2]);
    assert!(clones.iter().all(|host| client_statistics(&foreign_node, host).is_null()), "{}", foreign_node.status());
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_causes_no_errors_and_a_switch_to_a_fixed_list_is_shown_at_once() {
    let lan = Lan::new(2);
    let tree = TempDir::new().unwrap();
    signed_deb_repository(tree.path());
    let origin = start_origin(&lan);
    origin.serve_directory(&tree.path().join("repo"));
    let source =
        format!("deb [arch=amd64 signed-by={}/key.gpg] {} stable main\n", tree.path().display(), origin.url(""));
    let machine =
        ClientMachine::with_files(&[(APT_SETTINGS.0, APT_SETTINGS.1.into()), ("/etc/apt/sources.list", source)]);
    let node = start_node(&lan, 0, SITE_TOKEN, "");
    let client = lan.host(1);
    for (options, follows_site) in [(String::new(), true), (format!("--node {}", node.address()), false)] {
        let setup = format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family apt {options}",
            node.address()
        );
        client.run_in_network_namespace(|| machine.sh(&setup));
        node.wait_for(|| client_statistics(&node, client)["follows_site"] == follows_site);
    }
    assert!(client_statistics(&node, client)["system"].as_str().unwrap().starts_with("Debian GNU/Linux "));
    assert_eq!(node.status()["traffic"]["errors"], 0);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn client_finds_a_node_by_mdns_and_accepts_a_new_site_token_until_the_old_key_is_dropped() {
    for lan in [Lan::new(3), Lan::ipv6_only(3)] {
        let mut first = start_node(&lan, 0, SITE_TOKEN, "");
        let [early, late] = [(); 2].map(|()| SiteBoundClient::bound_to_site_of(&first, lan.host(2)));
        first.stop();
        let mut second = start_node(&lan, 1, SITE_TOKEN, "");
        // The node announces its IPv6 address on both LANs, and a client uses the address that responds first.
        let addresses = [second.address(), "[fd77::2]:3142".to_owned()];
        let uses_second = |client: &SiteBoundClient| client.choose_node(&[]).is_some_and(|it| addresses.contains(&it));
        // Retry, because a new node responds to mDNS queries only after it has checked that its name is unused.
        second.wait_for(|| uses_second(&early));

        second.stop();
        let mut second = second.with_env_var("IMIRROR_SITE_TOKEN", other_site_token());
        second.run();
        assert!(uses_second(&early));
        let adopted = std::fs::read_to_string(early.directory.path().join("state.json")).unwrap();
        let site_info = second.command(&["site", "show", "--json"]).output().unwrap().stdout;
        assert!(
            adopted.contains(serde_json::from_slice::<serde_json::Value>(&site_info).unwrap()["key"].as_str().unwrap())
        );

        second.stop();
        assert!(second.command(&["site", "drop-former-keys"]).output().unwrap().status.success());
        second.run();
        let site = late.directory.path().join("site");
        std::fs::write(&site, std::fs::read_to_string(&site).unwrap().replace(&first.address(), &second.address()))
            .unwrap();
        assert!(uses_second(&early));
        assert_eq!(late.choose_node(&[]), None);
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn client_behind_a_stateful_firewall_finds_a_node_by_mdns() {
    const RULES: &str = "table inet firewall { chain input { type filter hook input priority 0; policy drop; \
        ct state established,related accept; meta l4proto ipv6-icmp accept; \
        ip daddr 224.0.0.251 udp dport 5353 accept; ip6 daddr ff02::fb udp dport 5353 accept; }; }";
    for lan in [Lan::new(3), Lan::ipv6_only(3)] {
        let mut first = start_node(&lan, 0, SITE_TOKEN, "");
        let client = SiteBoundClient::bound_to_site_of(&first, lan.host(2));
        first.stop();
        assert!(lan.host(2).command("nft").arg(RULES).status().unwrap().success());
        let second = start_node(&lan, 1, SITE_TOKEN, "");
        // Retry, because a new node responds to mDNS queries only after it has checked that its name is unused.
        second.wait_for(|| client.choose_node(&[]).is_some());
        let explanation = client.choose_node(&["--explain"]).unwrap();
        assert!(explanation.starts_with("Using lab2 at "), "{explanation}");
    }
}
