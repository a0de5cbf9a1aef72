//! Tests that a command asks upstream once about each repository, and about all of them at once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, DNF_DOWNLOAD_SCRIPT};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::wait::wait_until;

use super::fixtures::HooksFixture;

const RELEASE_PATH: &str = "/dists/stable/InRelease";
const REPOMD_PATH: &str = "/repodata/repomd.xml";

/// Starts a server with two repositories, `/a` and `/b`, that have the metadata of the fixture's mirror. It withholds the
/// file `top_level` of each until both are requested, and responds with 503 if that does not happen.
fn start_mirror_that_awaits_both(lab: &HooksFixture, top_level: &'static str) -> Origin {
    let mirror = Origin::start();
    let source = lab.origin.url("");
    let arrivals = Arc::new((Mutex::new(0), Condvar::new()));
    mirror.set_handler(move |request| {
        let path = &request.path[2..];
        if path == top_level {
            let mut count = arrivals.0.lock().unwrap();
            *count += 1;
            arrivals.1.notify_all();
            let (count, _) = arrivals.1.wait_timeout_while(count, Duration::from_secs(60), |count| *count < 2).unwrap();
            if *count < 2 {
                return Page::new(Vec::new()).with_status(503);
            }
        }
        download_page(&format!("{source}{path}"))
    });
    mirror
}

fn download_page(url: &str) -> Page {
    let output = std::process::Command::new("curl").args(["-fs", url]).output().unwrap();
    Page::new(output.stdout).with_status(if output.status.success() { 200 } else { 404 })
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn mirror_that_refuses_concurrent_requests_gives_the_direct_result() {
    let lab = HooksFixture::with_allowed_hosts("dash", "127.0.0.1");
    let section = "[$name]\\ntype=rpm-md\\ngpgcheck=0\\nskip_if_unavailable=0\\nbaseurl=$url/$name";
    for (settings, source, command, top_level) in [
        (
            "/etc/apt/sources.list",
            "deb [arch=amd64 signed-by=/key.gpg] $url/$name stable main",
            "apt-get update --error-on=any",
            RELEASE_PATH,
        ),
        ("/etc/yum.repos.d/lab.repo", section, "dnf --releasever=1 makecache --refresh", REPOMD_PATH),
        ("/etc/zypp/repos.d/lab.repo", section, "zypper -n refresh", REPOMD_PATH),
    ] {
        let mirror = Origin::start();
        let origin = lab.origin.url("");
        let only_slot = Mutex::new(());
        let has_refused = AtomicBool::new(false);
        mirror.set_handler(move |request| {
            let path = &request.path[2..];
            if path == top_level {
                let Ok(_slot) = only_slot.try_lock() else {
                    has_refused.store(true, Ordering::SeqCst);
                    return Page::new(b"busy".into()).with_status(503);
                };
                wait_until(|| has_refused.load(Ordering::SeqCst));
            }
            download_page(&format!("{origin}{path}"))
        });
        let url = mirror.url("");
        lab.client.sh(&format!("url={url}; for name in a b c; do printf \"{source}\\n\"; done >{settings}"));
        for _ in 0..2 {
            let output = lab.client.sh(&format!("{command} 2>&1"));
            assert!(!output.contains("old copy"), "{output}");
        }
        for name in ["a", "b", "c"] {
            let requests = mirror.requests(&format!("/{name}{top_level}"));
            assert!(requests.iter().all(|request| request.headers.contains_key("via")), "{command}: {name}");
        }
    }
}

fn has_process_with_variable(assignment: &str) -> bool {
    let mut environments =
        std::fs::read_dir("/proc").unwrap().filter_map(|entry| std::fs::read(entry.ok()?.path().join("environ")).ok());
    environments.any(|environment| environment.split(|byte| *byte == 0).any(|it| it == assignment.as_bytes()))
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn command_that_refreshes_nothing_sends_no_early_request() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("echo autorefresh=1 >>/etc/zypp/repos.d/lab.repo");
    let assert_no_request = |command: &str| {
        let before = lab.origin.requests(REPOMD_PATH).len();
        let marker = format!("STARTED_FOR={}/", lab.origin.address());
        lab.client.sh(&format!("export {marker}; {command} || :"));
        // A hook sends its early requests in the background.
        wait_until(|| !has_process_with_variable(&marker));
        assert_eq!(lab.origin.requests(REPOMD_PATH).len(), before, "{command}");
    };
    assert_no_request("dnf --releasever=1 --setopt=metadata_timer_sync=0 makecache --timer");
    assert_no_request("zypper -n list-updates --details");
    assert_no_request("echo $$ >/run/zypp.pid; zypper -n list-updates");
    lab.client.sh("dnf --releasever=1 makecache");
    assert_no_request("dnf --releasever=1 --setopt=*.metadata_expire=59 search imirror-hello");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hooks_request_the_metadata_of_all_repositories_at_once() {
    let lab = HooksFixture::with_allowed_hosts("dash", "127.0.0.1");
    let section = "[$name]\\ntype=rpm-md\\nautorefresh=1\\ngpgcheck=0\\nbaseurl=$url/$name";
    for (settings, source, command, path) in [
        (
            "/etc/apt/sources.list",
            "deb [arch=amd64 signed-by=/key.gpg] $url/$name stable main",
            "apt-get update --error-on=any",
            RELEASE_PATH,
        ),
        ("/etc/yum.repos.d/lab.repo", section, "dnf --releasever=1 makecache", REPOMD_PATH),
        ("/etc/zypp/repos.d/lab.repo", section, "zypper -n list-updates", REPOMD_PATH),
    ] {
        let mirror = start_mirror_that_awaits_both(&lab, path);
        let url = mirror.url("");
        lab.client.sh(&format!("url={url}; for name in a b; do printf \"{source}\\n\"; done >{settings}; {command}"));
        for name in ["a", "b"] {
            let requests = mirror.requests(&format!("/{name}{path}"));
            assert!(requests.len() == 1 && requests[0].headers.contains_key("via"), "{command}: {name}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn each_command_causes_its_own_request_and_no_other() {
    for shell in ["dash", "bash"] {
        let lab = HooksFixture::new(shell);
        lab.client.sh("echo autorefresh=1 >>/etc/zypp/repos.d/lab.repo");
        for (refresh, other, path) in [
            ("apt-get update", "apt-cache policy", RELEASE_PATH),
            ("dnf --releasever=1 makecache --refresh", "dnf --releasever=1 repoquery", REPOMD_PATH),
            ("zypper -n refresh", "zypper -n search", REPOMD_PATH),
        ] {
            lab.client.sh(refresh);
            for (command, expected) in [(refresh, 1), (refresh, 1), (other, 0)] {
                let before = lab.origin.requests(path).len();
                lab.client.sh(command);
                assert_eq!(lab.origin.requests(path).len() - before, expected, "{shell}: {command}");
            }
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_gets_a_cached_package_without_any_request_to_the_mirror() {
    let lab = HooksFixture::new("dash");
    lab.client.sh(APT_DOWNLOAD_SCRIPT);
    let requests = || [RELEASE_PATH, "/pool/imirror-hello_1.0_all.deb"].map(|path| lab.origin.requests(path).len());
    let before = requests();
    lab.client.sh("cd \"$(mktemp -d)\"; chmod 777 .; apt-get download imirror-hello; test -s imirror-hello*");
    assert_eq!(requests(), before);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_uses_the_node_with_damaged_hashes() {
    let lab = HooksFixture::new("bash");
    lab.client.sh(DNF_DOWNLOAD_SCRIPT);
    for damage in [
        "sed -i 's,> .*,> ../../..,' /run/imirror-client/dnf-hashes",
        "rm -r /run/imirror-client; : >/run/imirror-client",
    ] {
        lab.client.sh(damage);
        lab.client.sh(DNF_DOWNLOAD_SCRIPT);
        assert_eq!(lab.direct_request_count(), 0, "{damage}");
    }
}
