//! Follows the manual's recipe for a course with real package managers, on an uplink that drops all packets.

use std::process::Command;
use std::time::Instant;

use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientDistribution, ClientMachine};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::metadata::metalink_page;
use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::{Node, run_prefetch_command};
use imirror_tests::origin::Origin;
use imirror_tests::repositories::{create_rpm_repository_with_version, publish_debs, serve_with_date};
use imirror_tests::run_command;
use imirror_tests::site::start_site_for_origins;
use tempfile::TempDir;

const DNF_SCRIPT: &str = "rm -rf /var/cache/dnf /var/cache/libdnf5
    dnf -y --releasever=1 install --downloadonly imirror-hello 2>&1; find /var/cache -name '*.rpm'";

/// Publishes this version of the package for apt and for dnf.
fn publish([deb, rpm]: &[Origin; 2], version: u8) {
    let [debs, rpms] = [(); 2].map(|()| TempDir::new().unwrap());
    publish_debs(debs.path(), version, &[("imirror-hello", version, "")]);
    serve_with_date(deb, debs.path(), version);
    create_rpm_repository_with_version(rpms.path(), &format!("{version}.0"));
    run_command(Command::new("cp").args(["-r", "repo", "copy"]).current_dir(&rpms));
    serve_with_date(rpm, rpms.path(), version);
    let repomd = rpm.page("/repo/repodata/repomd.xml").body;
    rpm.put("/metalink?repo=course", metalink_page(&[&repomd], &[rpm.url("/repo"), rpm.url("/copy")]));
}

fn new_client(system: ClientDistribution, [deb, rpm]: &[Origin; 2], node: &Node) -> ClientMachine {
    let repository =
        format!("[course]\ngpgcheck=0\nskip_if_unavailable=0\nmetalink={}\n", rpm.url("/metalink?repo=course"));
    let files = [
        (APT_SETTINGS.0, APT_SETTINGS.1.to_owned()),
        ("/etc/apt/sources.list", format!("deb [trusted=yes] {} stable main\n", deb.url("/"))),
        ("/etc/yum.repos.d/course.repo", repository),
    ];
    let client = ClientMachine::with_distribution(system, &files);
    client.sh(&format!(
        "rm -f /etc/dnf/libdnf5-plugins/local.conf
         curl -fsS http://{0}/-/setup | sh -s -- --binary {LOCAL_BINARY} --node {0} --family apt --family dnf",
        node.address()
    ));
    client
}

/// Downloads the second version with both package managers, and returns whether both have warned of an old copy.
fn install(client: &ClientMachine, label: &str) -> bool {
    let apt_script = format!("{{ {APT_DOWNLOAD_SCRIPT}; }} 2>&1");
    let warnings =
        [(&*apt_script, "imirror-hello_2_amd64.deb"), (DNF_SCRIPT, "imirror-hello-2.0-1")].map(|(script, file)| {
            let started = Instant::now();
            let output = client.sh(script);
            println!("{label}: {file} took {:.2?}", started.elapsed());
            assert!(output.contains(file), "{output}");
            output.contains("Updates may be missing")
        });
    assert_eq!(warnings[0], warnings[1]);
    warnings[0]
}

#[test]
#[ignore = "needs root, nftables, apt, dnf and the files of tests/install-dependencies"]
fn course_is_installed_through_every_server_without_one_packet_on_the_uplink() {
    with_loopback_only(|| {
        let mirrors = [Origin::start(), Origin::start()];
        publish(&mirrors, 1);
        let site = start_site_for_origins(3, &[mirrors[0].address(), mirrors[1].address()]);
        let systems = [ClientDistribution::Stable, ClientDistribution::Today, ClientDistribution::Stable];
        let clients = Vec::from_iter(systems.into_iter().zip(&site).map(|(it, node)| new_client(it, &mirrors, node)));
        let refresh = "apt-get -q update; dnf --releasever=1 makecache --refresh";
        clients[2].sh(refresh);
        let (code, output) = run_prefetch_command(&site[0], &["run", "imirror-hello"]);
        assert!(code == 0 && output.contains("the 2 packages"), "{output}");

        publish(&mirrors, 2);
        let has_update = |node: &Node| {
            let list: serde_json::Value =
                serde_json::from_str(&run_command(&mut node.command(&["list", "--json", "hello"]))).unwrap();
            list["files"].as_array().unwrap().iter().filter(|file| file["copies"] == 3).count() == 4
        };
        // A node reuses its metalink for five seconds. Until then, dnf gets the new metadata past the node.
        let downloads_by_nodes = || {
            let requests = mirrors[1].all_requests().into_iter();
            requests
                .filter(|it| it.path.ends_with("/repomd.xml") && it.sent > 0 && it.headers.contains_key("via"))
                .count()
        };
        let before = downloads_by_nodes();
        site[2].wait_for(|| {
            clients[2].sh(&format!("dnf --releasever=1 clean metadata; {refresh}"));
            downloads_by_nodes() > before
        });
        site[0].wait_for(|| has_update(&site[0]));
        assert_eq!(
            mirrors[1].body_bytes_sent("2.0-1.noarch.rpm"),
            mirrors[1].page("/repo/Packages/imirror-hello-2.0-1.noarch.rpm").body.len()
        );

        let ports = Vec::from_iter(mirrors.iter().filter_map(|it| it.address().rsplit(':').next())).join(", ");
        let rules = format!(
            "table inet uplink {{ chain output {{ type filter hook output priority 0; \
             tcp dport {{ {ports} }} tcp flags syn counter; tcp dport {{ {ports} }} drop; }}; }}"
        );
        run_command(Command::new("nft").arg(rules));
        run_command(&mut site[0].command(&["offline"]));
        for (client, index) in clients.iter().zip(1..) {
            assert!(install(client, &format!("offline, lab{index}")));
        }
        let counters = run_command(Command::new("nft").args(["list", "ruleset"]));
        assert!(counters.contains("packets 0 "), "{counters}");

        run_command(Command::new("nft").args(["delete", "table", "inet", "uplink"]));
        run_command(&mut site[1].command(&["offline", "--end"]));
        for (client, index) in clients.iter().zip(1..) {
            assert!(!install(client, &format!("online, lab{index}")));
        }
    });
}
