//! Breaks one thing at a time on one of three nodes. Another node must name the fault, and the clients must still share
//! one download.

use std::cell::Cell;

use imirror_tests::http::Connection;
use imirror_tests::lan_site::{SiteBoundClient, start_origin};
use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{SITE_TOKEN, live_node_count};
use imirror_tests::wait::{DEFAULT_TIMEOUT, poll_until};
use imirror_tests::{pseudo_random_bytes, run_command};

const FAULTY_ADDRESS: &str = "10.77.0.3:3142";
const CLIENT_HOSTS: [usize; 3] = [3, 4, 5];
const PACKAGE_BYTES: usize = 100_000;

struct Site<'a> {
    lan: &'a Lan,
    origin: Origin,
    healthy: [Node; 2],
    faulty: &'a Machine,
    package_count: Cell<u64>,
}

impl Site<'_> {
    /// Waits until `doctor --strict` on the first node has exactly one warning, which contains `fault`, or has none.
    #[track_caller]
    fn wait_for_doctor(&self, fault: Option<&str>) {
        let mut findings = String::new();
        let is_expected = poll_until(DEFAULT_TIMEOUT, || {
            let output = self.healthy[0].command(&["doctor", "--strict"]).output().unwrap();
            findings = String::from_utf8(output.stdout).unwrap();
            let warnings = Vec::from_iter(findings.lines().filter(|line| line.starts_with("warn")));
            match (fault, &warnings[..]) {
                (Some(fault), [warning]) => warning.contains(fault) && output.status.code() == Some(4),
                (None, []) => output.status.success(),
                _ => false,
            }
        });
        assert!(is_expected, "{fault:?}:\n{findings}");
    }

    #[track_caller]
    fn expect_only_fault(&self, fault: &str) {
        self.wait_for_doctor(Some(fault));
        self.expect_one_download();
    }

    fn publish_package(&self) -> String {
        let number = self.package_count.replace(self.package_count.get() + 1);
        let path = format!("/pool/p{number}_1_all.deb");
        self.origin.put(&path, Page::new(pseudo_random_bytes(number, PACKAGE_BYTES)));
        path
    }

    fn download(&self, host: usize, node: &str, path: &str) {
        let arguments = ["-fsS", "-o", "/dev/null", "--noproxy", "", "-x", node, &self.origin.url(path)];
        run_command(self.lan.host(host).command("curl").args(arguments));
    }

    fn wait_until_announced(&self, url: &str) {
        let knows_copy = |lookup: String| {
            let lookup: serde_json::Value = serde_json::from_str(&lookup).unwrap();
            lookup["stored"].is_object() || lookup["nodes"][0].is_string()
        };
        for node in &self.healthy {
            node.wait_for(|| knows_copy(run_command(&mut node.command(&["lookup", "--json", url]))));
        }
        self.faulty.wait_for(url, || knows_copy(self.faulty.shell(&format!("imirror lookup --json {url}"))));
    }

    /// Lets each client download a new package from the node of its choice.
    #[track_caller]
    fn expect_one_download(&self) {
        let path = self.publish_package();
        for host in CLIENT_HOSTS {
            let client = SiteBoundClient::bound_to_site_of(&self.healthy[0], self.lan.host(host));
            self.download(host, &client.choose_node(&[]).expect("a node"), &path);
            if host == CLIENT_HOSTS[0] {
                self.wait_until_announced(&self.origin.url(&path));
            }
        }
        assert_eq!(self.origin.body_bytes_sent(&path), PACKAGE_BYTES);
    }
}

/// Starts a node without name servers, which `doctor` could not reach from the simulated LAN.
fn start_healthy_node(lan: &Lan, host: usize) -> Node {
    let script = "[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf; exec \"$@\"";
    let mut node = Node::on_host(lan.host(host), &format!("lab{}", host + 1), "[site]\nzone = 'main'\n")
        .with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN)
        .wrapped_in(&["unshare", "--mount", "sh", "-ec", script, "sh"]);
    node.run();
    node
}

/// Makes the firewall of `machine` apply `rule` to incoming packets.
fn filter_input(machine: &Machine, rule: &str) {
    machine.shell(&format!(
        "nft 'flush ruleset; add table inet t; add chain inet t in {{ type filter hook input priority 0; }}
         add rule inet t in {rule}'"
    ));
}

fn restart_with(machine: &Machine, settings: &str) {
    std::fs::write(machine.path("/etc/imirror/conf.d/fault.toml"), settings).unwrap();
    machine.shell("systemctl reset-failed; systemctl restart imirror");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn fault_of_one_node_is_named_by_another_and_costs_no_second_download() {
    let lan = Lan::new(6);
    let healthy = [0, 1].map(|host| start_healthy_node(&lan, host));
    let faulty = Machine::start(lan.host(2), "lab3");
    let site = Site { lan: &lan, origin: start_origin(&lan), healthy, faulty: &faulty, package_count: Cell::new(0) };
    let first = &site.healthy[0];
    faulty
        .shell("rm -f /etc/resolv.conf; mkdir /var/cache/imirror; mount -t tmpfs -o size=64m none /var/cache/imirror");

    let output = faulty.shell(&format!("{LOCAL_BINARY} install --set site.zone=main"));
    assert!(output.contains("another site was found (lab") && output.contains("imirror site show` there"), "{output}");
    faulty.shell(&format!("imirror install --join {SITE_TOKEN} --node {}", first.address()));
    site.healthy.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
    site.wait_for_doctor(None);

    filter_input(&faulty, "tcp dport 3142 reject with tcp reset");
    site.expect_only_fault(&format!("lab3 accepts no TCP connections at {FAULTY_ADDRESS}"));
    faulty.wait_for("it knows", || faulty.shell("imirror status").contains("lab3 accepts no TCP connections"));

    // The node still shares its cache, over the connections that it has opened itself.
    filter_input(&faulty, "udp dport 3142 ct state new drop");
    site.expect_only_fault(&format!("lab3 at {FAULTY_ADDRESS} responds over TCP but not over UDP"));
    faulty.shell("nft flush ruleset; systemctl disable imirror");
    site.expect_only_fault("the imirror service is disabled on lab3");
    faulty.shell("systemctl enable imirror");

    restart_with(&faulty, "public_address = '10.77.0.254'");
    site.expect_only_fault("the `public_address` of lab3, 10.77.0.254:3142, accepts no connections");

    restart_with(&faulty, "central_proxy = { listen = '[::]:3128', address = '10.77.0.254:3128' }");
    site.expect_only_fault("lab3 cannot reach central proxy 10.77.0.254:3128");

    restart_with(&faulty, "public_address = '10.77.0.3'");
    faulty.shell("! cat /dev/zero >/var/cache/imirror/ballast");
    site.download(CLIENT_HOSTS[0], FAULTY_ADDRESS, &site.publish_package());
    let weight_is_lowest = |node: &Node| {
        node.status()["site"]["nodes"].as_array().unwrap().iter().any(|it| it["name"] == "lab3" && it["weight"] == 1)
    };
    site.healthy.iter().for_each(|node| node.wait_for(|| weight_is_lowest(node)));
    site.expect_only_fault("lab3 is degraded");
    faulty.shell("rm /var/cache/imirror/ballast");
    // Without a download, the node would test its disk only after a minute.
    site.download(CLIENT_HOSTS[0], FAULTY_ADDRESS, &site.publish_package());
    site.wait_for_doctor(None);
    first.wait_for(|| !weight_is_lowest(first));

    filter_input(&faulty, "meta l4proto udp drop");
    site.wait_for_doctor(Some(&format!(": {FAULTY_ADDRESS} responds over TCP but not over UDP")));
    first.wait_for_log("a node has left without announcing a shutdown");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn closed_port_of_a_stopping_node_is_not_a_fault() {
    let lan = Lan::new(2);
    let origin = start_origin(&lan);
    let [observer, stopping] = [0, 1].map(|host| start_healthy_node(&lan, host));
    observer.wait_for(|| observer.status()["address_tests"][0]["kind"] == "client");

    let page = Page::new(pseudo_random_bytes(1, PACKAGE_BYTES));
    origin.put("/p_1.deb", page.with_misbehaviour(Misbehaviour::StallAt(PACKAGE_BYTES / 2)));
    let mut download = Connection::from_stream(lan.host(0).connect(stopping.address().parse().unwrap()).unwrap());
    download.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url("/p_1.deb"), origin.address()));
    download.read_head().unwrap();
    stopping.signal("-TERM");
    stopping.wait_for_log("stopping");

    let findings = String::from_utf8(observer.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(!findings.contains("accepts no TCP connections"), "{findings}");
}
