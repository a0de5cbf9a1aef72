//! Tests `imirror offline`.

use imirror_tests::browser::Browser;
use imirror_tests::metadata::{RELEASE_PATH, fetch_metadata};
use imirror_tests::node::Node;
use imirror_tests::origin::Origin;
use imirror_tests::run_command;
use imirror_tests::site::{configure_site_node, start_site, wait_until_joined};
use imirror_tests::versioned_packages::{package, pool_path, publish_repository};

use super::appearance::check_appearance;

const PAGES: [&str; 9] = ["", "activity", "files", "machines", "site", "savings", "repositories", "clients", "why"];

fn offline(node: &Node, arguments: &[&str]) -> (i32, String) {
    let output = node.command(&[&["offline"], arguments].concat()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn is_offline(node: &Node) -> bool {
    node.status()["offline"]["until"].is_string()
}

#[test]
fn offline_site_contacts_no_mirror_serves_its_copies_and_says_so() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    publish_repository(&origin, 1, &[package("vlc", 1, "", 100), package("gimp", 1, "", 100)]);
    fetch_metadata(&site[1], &origin);
    assert_eq!(site[1].get(&origin.url(&pool_path("vlc", 1))).status, 200);

    let (code, output) = offline(&site[0], &[]);
    assert!(code == 0 && output.starts_with("The site is offline until 20"), "{output}");
    let requests = (origin.all_requests().len(), origin.connection_count());
    for node in site.iter().rev() {
        let get = |path: &str| node.request("GET", path, &node.address(), &[]);
        node.wait_for(|| node.get(&origin.url(RELEASE_PATH)).status == 200);
        node.wait_for(|| node.get(&origin.url(&pool_path("vlc", 1))).status == 200);
        let miss = node.get(&origin.url(&pool_path("gimp", 1)));
        assert!(miss.status == 504 && String::from_utf8(miss.body).unwrap().contains("declared offline until"));

        // An old copy never passes for a current one, and never replaces newer metadata.
        assert!(get(&format!("/-/live/{}{RELEASE_PATH}", origin.address())).header("location").is_some());
        let kept =
            |since| get(&format!("/-/kept/1/since-{since}/{}/d/dists/stable/-file-/InRelease", origin.address()));
        assert_eq!([kept(1_u64).status, kept(9_999_999_999).status], [200, 404]);
        assert_eq!(get("/-/live/").header("imirror-offline"), Some("1"));

        let status = run_command(&mut node.command(&["status"]));
        assert!(status.contains("the site is declared offline until") && !status.contains("UNREACHABLE"), "{status}");
        for page in PAGES {
            assert!(String::from_utf8(get(&format!("/-/{page}")).body).unwrap().contains("declared offline"), "{page}");
        }
    }
    assert_eq!((origin.all_requests().len(), origin.connection_count()), requests);

    assert_eq!(offline(&site[1], &["--end"]).0, 0);
    assert_eq!(site[0].get(&origin.url(&pool_path("gimp", 1))).status, 200);
}

#[test]
fn offline_state_survives_a_restart_reaches_a_server_that_was_down_and_ends_by_itself() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    site[1].stop();
    let (code, output) = offline(&site[0], &["--for", "3d"]);
    assert!(code == 4 && output.contains("Not confirmed by lab2"), "{output}");
    site[0].kill();
    site[0].run();
    assert!(is_offline(&site[0]));
    site[1].run();
    site[1].wait_for(|| is_offline(&site[1]));

    offline(&site[1], &["--for", "1s"]);
    site.iter().for_each(|node| node.wait_for(|| !is_offline(node)));
    for time in ["91d", "soon", "-1h"] {
        let (code, output) = offline(&site[0], &[&format!("--for={time}")]);
        assert!(code == 2 && output.contains("at most 90 days"), "{output}");
    }
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn every_page_shows_the_offline_state_to_administrators_and_visitors() {
    let origin = Origin::start();
    let addresses = [(); 2].map(|()| imirror_tests::node::reserve_loopback_port());
    let configure = |index| configure_site_node(index, &addresses, &[origin.address()], "");
    let mut site = [configure(0), configure(1).with_visitors()];
    site.iter_mut().for_each(Node::run);
    let site = wait_until_joined(site.into());
    publish_repository(&origin, 1, &[package("vlc", 1, "", 100_000)]);
    fetch_metadata(&site[0], &origin);
    for node in [&site[0], &site[0], &site[1]] {
        assert_eq!(node.get(&origin.url(&pool_path("vlc", 1))).status, 200);
    }

    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/", site[1].address()));
    browser.wait_for("live.textContent === 'Live' && offline.hidden");
    offline(&site[0], &[]);
    browser.wait_for("!offline.hidden && !state.innerText.includes('Healthy')");
    assert_eq!(site[0].get(&origin.url(&pool_path("gimp", 1))).status, 504);
    for (node, viewer) in site.iter().zip(["administrator", "visitor"]) {
        for page in PAGES {
            browser.open(&format!("http://{}/-/{page}", node.address()));
            assert!(browser.element_text("#offline").contains("declared offline until"), "{page}");
        }
        browser.open(&format!("http://{}/-/", node.address()));
        check_appearance(&mut browser, &format!("offline-{viewer}"));
    }
    offline(&site[0], &["--end"]);
    browser.wait_for("offline.hidden && state.innerText.includes('Healthy')");
}
