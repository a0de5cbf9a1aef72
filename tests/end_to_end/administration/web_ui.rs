//! Tests the web UI, both in a real browser and with raw HTTP requests.

use imirror_tests::browser::Browser;
use imirror_tests::http::Connection;
use imirror_tests::node::{Node, reserve_loopback_port, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{live_node_count, start_site, start_site_with_config};

use super::appearance::{LOW_CONTRAST_SCRIPT, MISSING_LABELS_SCRIPT, check_appearance};

fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

/// Starts a node that has cached content, a stalled download and an error.
fn start_busy_node() -> (Origin, Node, Connection) {
    let origin = Origin::start();
    let node =
        Node::start(&[origin.address()], &format!("[repos.fedora]\nupstreams = [\"{}\"]\n", origin.url("/pub/fedora")));
    origin.put("/pool/vlc_3.0.21_amd64.deb", Page::new(pseudo_random_bytes(1, 3_000_000)));
    for _ in 0..4 {
        assert_eq!(node.get(&origin.url("/pool/vlc_3.0.21_amd64.deb")).body.len(), 3_000_000);
    }
    assert_eq!(node.get("http://127.0.0.1:9/pool/lost_1_amd64.deb").status, 403);
    let stalled_page = Page::new(pseudo_random_bytes(2, 6_000_000)).with_misbehaviour(Misbehaviour::StallAt(2_000_000));
    origin.put("/pool/linux-image-6.12_amd64.deb", stalled_page);
    let mut download = Connection::open(&node.address());
    let url = origin.url("/pool/linux-image-6.12_amd64.deb");
    download.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address()));
    assert_eq!(download.read_head().unwrap().0, 200);
    assert_eq!(download.read(1_500_000).len(), 1_500_000);
    (origin, node, download)
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn any_node_shows_the_activity_of_its_peers() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    origin.put("/pool/vlc_3.0.21_amd64.deb", Page::new(pseudo_random_bytes(1, 3_000_000)));
    for _ in 0..4 {
        assert_eq!(site[1].get(&origin.url("/pool/vlc_3.0.21_amd64.deb")).body.len(), 3_000_000);
    }
    assert_eq!(site[1].get("http://127.0.0.1:9/pool/lost_1_amd64.deb").status, 403);
    origin.put(
        "/pool/linux-image-6.12_amd64.deb",
        Page::new(pseudo_random_bytes(2, 6_000_000)).with_misbehaviour(Misbehaviour::StallAt(2_000_000)),
    );
    let mut download = send_get_without_reading(&site[1], &origin.url("/pool/linux-image-6.12_amd64.deb"));
    assert_eq!(download.read_head().unwrap().0, 200);
    assert_eq!(download.read(1_500_000).len(), 1_500_000);

    // The idle node shows its peer's activity even without JavaScript.
    let get_from_first_node = |path| site[0].request("GET", path, &site[0].address(), &[]).body;
    let page = || String::from_utf8(get_from_first_node("/-/")).unwrap();
    site[0].wait_for(|| page().contains("linux-image-6.12_amd64.deb"));
    let html = page();
    for part in [">To</th>", "lab2</td>", "lost_1_amd64.deb", "<small>at lab2</small>", "Requests today"] {
        assert!(html.contains(part), "{part}: {html}");
    }
    let peer_status = || {
        let status = site[0].status();
        assert_eq!(status["flights"], serde_json::json!([]));
        status["site"]["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "lab2").unwrap().clone()
    };
    // The node adds a response to its statistics when the response ends, which can be after the client has received all
    // of it.
    let bytes = || peer_status()["report"]["history"]["today"]["bytes_to_clients"].as_u64();
    site[0].wait_for(|| bytes() >= Some(4 * 3_000_000));
    assert_eq!(peer_status()["report"]["flights"][0]["readers"], 1, "{}", peer_status());
    let history: serde_json::Value = serde_json::from_slice(&get_from_first_node("/-/api/history?span=month")).unwrap();
    let upstream = |rates: &serde_json::Value| rates.as_array().unwrap().iter().any(|rate| rate.as_u64() > Some(0));
    assert!(upstream(&history["upstream"]), "{history}");

    // An open page keeps updating.
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/", site[0].address()));
    browser.wait_for("document.querySelector('#live').textContent === 'Live'");
    assert!(browser.element_text("#downloads").contains("linux-image-6.12_amd64.deb"));
    browser.set_window_size(1200, 900);
    browser.screenshot("site-light-wide");
    origin.release_stalled_responses();
    assert_eq!(download.read(4_500_000).len(), 4_500_000);
    browser.wait_for("document.querySelector('#downloads').hidden");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn web_ui_updates_live_and_contacts_only_its_node() {
    let (origin, mut node, mut download) = start_busy_node();
    let mut browser = Browser::start();
    let url = format!("http://{}/-/", node.address());
    browser.open(&url);
    browser.wait_for("document.querySelector('#live').textContent === 'Live'");
    assert!(browser.element_text("#downloads").contains("linux-image-6.12_amd64.deb"));
    assert!(browser.element_text("#errors").contains("lost_1_amd64.deb"));
    browser.wait_for("document.querySelector('#figures').innerText.includes('75 %')");
    assert!(browser.element_text("#state").contains("Healthy") && browser.element_text("#map").contains("lab1"));
    let band = |class: &str| format!("Number(document.querySelector('#map g .{class}').getAttribute('stroke-width'))");
    browser.wait_for(&format!("{} > {}", band("to-clients"), band("upstream")));
    check_appearance(&mut browser, "overview");
    let dark = browser.eval("getComputedStyle(document.body).backgroundColor");
    browser.set_colour_scheme("light");
    assert_ne!(browser.eval("getComputedStyle(document.body).backgroundColor"), dark);
    // Finished downloads disappear and new ones appear without user interaction.
    origin.release_stalled_responses();
    assert_eq!(download.read(4_500_000).len(), 4_500_000);
    browser.wait_for("document.querySelector('#downloads').hidden");
    browser.wait_for("document.querySelector('#figures').innerText.includes('2 files')");
    for (span, label) in [("days", "Two days"), ("month", "Month"), ("hour", "Hour")] {
        browser.open(&format!("{url}activity?span={span}"));
        assert_eq!(browser.element_text(".spans [aria-current]"), label);
    }
    // The first tab stop is a link that skips the navigation.
    browser.eval("document.activeElement.blur()");
    browser.press_key("Tab");
    assert_eq!(browser.eval("document.activeElement.className"), "skip");
    browser.press_key("Enter");
    assert_eq!(browser.eval("document.activeElement.id"), "main");
    // The keyboard and the pointer both show a bar's values.
    let shows_bar = |index: usize| {
        format!("plot.querySelector('figcaption').textContent === plot.querySelectorAll('title')[{index}].textContent")
    };
    ["Tab", "Tab", "Tab", "Tab", "Home", "ArrowRight"].iter().for_each(|key| browser.press_key(key));
    browser.wait_for(&shows_bar(1));
    browser.eval("plot.querySelectorAll('g')[9].dispatchEvent(new PointerEvent('pointerover', { bubbles: true }))");
    browser.wait_for(&shows_bar(9));
    check_appearance(&mut browser, "traffic");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
    let node_url = format!("http://{}/", node.address());
    let foreign_urls: Vec<String> =
        browser.requested_urls().into_iter().filter(|url| !url.starts_with(&node_url)).collect();
    assert_eq!(foreign_urls, Vec::<String>::new());
    assert!(browser.requested_urls().len() >= 6);
    browser.open(&url);
    browser.wait_for("document.querySelector('#live').textContent === 'Live'");
    // The page reports a lost connection and reconnects when the node is back.
    node.stop();
    browser.wait_for("document.querySelector('#live').textContent.startsWith('Disconnected')");
    node.run();
    browser.wait_for("document.querySelector('#live').textContent === 'Live'");
    // The counts from before the restart are still shown.
    browser.wait_for("document.querySelector('#figures').innerText.includes('60 %')");
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn tables_are_rendered_without_javascript() {
    let (_origin, node, _download) = start_busy_node();
    let mut browser = Browser::start();
    browser.enable_scripts(false);
    browser.open(&format!("http://{}/-/", node.address()));
    for (part, text) in [
        ("#downloads", "linux-image-6.12_amd64.deb"),
        ("#state", "Healthy"),
        ("#map", "lab1"),
        ("#errors", "lost_1_amd64.deb"),
        ("#figures", "Saved today"),
        ("noscript", "Reload"),
    ] {
        assert!(browser.element_text(part).contains(text), "{part}: {}", browser.element_text(part));
    }
    assert!(browser.element_text("#month .legend").contains("saved"));
    browser.screenshot("overview-without-scripts");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn any_node_shows_the_whole_site() {
    let origin = Origin::start();
    let nodes = start_site(3, &origin);
    for (i, node) in nodes.iter().enumerate() {
        for package in 0..=i {
            let path = format!("/pool/package-{i}{package}_1_amd64.deb");
            origin.put(&path, Page::new(pseudo_random_bytes(i as u64, 1_000_000)));
            assert_eq!(node.get(&origin.url(&path)).status, 200);
            assert_eq!(nodes[0].get(&origin.url(&path)).status, 200);
        }
    }
    let mut browser = Browser::start();
    for node in &nodes {
        browser.open(&format!("http://{}/-/site", node.address()));
        browser.wait_for("document.querySelectorAll('#nodes tbody .alive').length === 3");
        let others = browser.eval("[...document.querySelectorAll('#nodes a')].map((link) => link.href).sort()");
        let mut expected: Vec<String> = nodes.iter().map(|node| format!("http://{}/-/", node.address())).collect();
        expected.retain(|url| !url.contains(&node.address()));
        expected.sort();
        assert_eq!(others, serde_json::json!(expected));
    }
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn setup_page_shows_the_node_address_that_the_browser_used() {
    let (_origin, node, _download) = start_busy_node();
    let mut browser = Browser::start();
    let address = node.address().replace("127.0.0.1", "localhost");
    browser.open(&format!("http://{address}/-/clients"));
    assert_eq!(browser.eval("document.querySelector('section[aria-labelledby=apt]').checkVisibility()"), false);
    browser.eval("document.querySelector('#manual summary').click()");
    for scheme in ["light", "dark"] {
        for (width, form) in [(1200, "wide"), (390, "phone")] {
            browser.set_colour_scheme(scheme);
            browser.set_window_size(width, 900);
            assert_eq!(browser.eval("document.documentElement.scrollWidth"), width);
            assert_eq!(browser.eval(LOW_CONTRAST_SCRIPT), serde_json::json!([]), "{scheme} {form}");
            assert_eq!(browser.eval(MISSING_LABELS_SCRIPT), serde_json::json!([]));
            browser.screenshot(&format!("clients-{scheme}-{form}"));
        }
    }
    let recipe = browser.element_text("section[aria-labelledby=apt] pre");
    assert!(recipe.contains(&format!("Acquire::http::Proxy \"http://{address}\";")), "{recipe}");
    // Copy the command and paste it into an input field that the test adds.
    browser.eval(
        "document.addEventListener('copy', () => { window.copied = getSelection().toString(); });
         document.querySelector('section[aria-labelledby=apt] button').click()",
    );
    assert_eq!(browser.eval("window.copied").as_str().unwrap().trim(), recipe.trim());
    assert_eq!(browser.console_errors(), Vec::<String>::new());
    assert!(browser.requested_urls().iter().all(|url| url.starts_with(&format!("http://{address}/"))));
}

#[test]
fn activity_is_filtered_and_a_repository_shows_its_state_size_and_savings() {
    let origin = Origin::start();
    let settings = format!("[repos.own]\nupstreams = [\"{}\"]\n", origin.url("/debian"));
    let site = start_site_with_config(2, &origin, &settings);
    let page = |path: &str| String::from_utf8(site[0].request("GET", path, &site[0].address(), &[]).body).unwrap();
    assert!(page("/-/repositories").contains(">unused<"));
    for (name, size, times) in [("vlc", 2048, 3), ("gimp", 1024, 1)] {
        origin.put(&format!("/debian/{name}_1_all.deb"), Page::new(pseudo_random_bytes(1, size)));
        (0..times)
            .for_each(|_| assert!(!site[1].get(&origin.url(&format!("/debian/{name}_1_all.deb"))).body.is_empty()));
    }
    site[0].wait_for(|| page("/-/activity?search=GIMP").contains("gimp_1_all.deb"));
    assert!(!page("/-/activity?search=GIMP").contains("vlc_1_all.deb"));
    assert!(!page("/-/activity?source=cache").contains("gimp_1_all.deb"));

    site[0].wait_for(|| {
        let page = page("/-/repositories");
        [">working<", ">3.0 KiB<", ">4.0 KiB<"].iter().all(|cell| page.contains(cell))
    });
}

#[test]
fn web_ui_responses_have_strict_security_headers() {
    let node = Node::start(&[], "");
    let host = node.address();
    for path in [
        "/-/",
        "/-/clients",
        "/-/why?name=vlc",
        "/-/files?pattern=vlc",
        "/-/machines",
        "/-/api/list",
        "/-/api/status",
        "/-/api/history?span=days",
        "/-/assets/page.js",
        "/-/metrics",
    ] {
        let response = node.request("GET", path, &host, &[]);
        assert_eq!(response.status, 200, "{path}");
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self';"), "{policy}");
        assert!(!policy.contains("unsafe") && policy.contains("frame-ancestors 'none'"));
        assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
        assert_eq!(node.request("HEAD", path, &host, &[]).status, 200);
        for method in ["POST", "PUT", "DELETE"] {
            assert!([404, 405].contains(&node.request(method, path, &host, &[]).status), "{method} {path}");
        }
    }
    // A foreign host name can indicate DNS rebinding. The node redirects, and a foreign script cannot read the redirect
    // target.
    for path in [
        "/",
        "/-/",
        "/-/files",
        "/-/activity",
        "/-/api/list",
        "/-/api/status",
        "/-/api/history?span=days",
        "/-/api/events",
    ] {
        assert_eq!(node.request("GET", path, "evil.example.org", &[]).status, 307, "{path}");
    }
    assert_eq!(node.request("POST", "/-/api/events", &host, &[]).status, 405);
    assert_eq!(node.request("GET", "/-/api/history?span=year", &host, &[]).status, 400);
    let script = node.request("GET", "/-/assets/page.js", &host, &[]);
    let condition = format!("If-None-Match: {}", script.header("etag").unwrap());
    let again = node.request("GET", "/-/assets/page.js", &host, &[&condition]);
    assert_eq!((again.status, again.body.len()), (304, 0));
}

#[test]
fn event_streams_are_immediate_bounded_and_closed_on_shutdown() {
    let mut node = Node::new(reserve_loopback_port(), &[], "");
    node.run();
    let listen = || {
        let mut connection = Connection::open(&node.address());
        connection.send(&format!("GET /-/api/events HTTP/1.1\r\nHost: {}\r\n\r\n", node.address()));
        let (status, headers) = connection.read_head().unwrap();
        let content_type = headers.into_iter().find(|(name, _)| name == "content-type").unwrap().1;
        (connection, status, content_type)
    };
    let mut listeners = Vec::new();
    loop {
        let (connection, status, content_type) = listen();
        if status != 200 {
            assert_eq!(status, 503, "the client is told to retry later");
            break;
        }
        assert_eq!(content_type, "text/event-stream");
        listeners.push(connection);
        assert!(listeners.len() < 1000);
    }
    let first = String::from_utf8(listeners[0].read(200)).unwrap();
    assert!(first.contains("data: {\"sections\":{"), "{first}");
    // Closing one stream frees a slot for another.
    listeners.pop();
    node.wait_for(|| listen().1 == 200);
    node.stop();
    for mut listener in listeners {
        let rest = listener.read(1 << 22);
        assert!(rest.ends_with(b"\n\n\r\n0\r\n\r\n"), "the stream ends with a final chunk");
    }
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn empty_web_ui_shows_the_setup_command() {
    let node = Node::start(&[], "");
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/", node.address()));
    browser.wait_for("document.querySelector('#live').textContent === 'Live'");
    check_appearance(&mut browser, "empty");
    // The button must not cover the command on a narrow screen either.
    const BUTTON_OVERLAP_SCRIPT: &str = "(() => {
      const [a, b] = ['pre', 'button'].map((part) => document.querySelector('#start ' + part).getBoundingClientRect());
      return a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    })()";
    assert_eq!(browser.eval(BUTTON_OVERLAP_SCRIPT), false);
    browser.eval(
        "document.addEventListener('copy', () => { window.copied = getSelection().toString(); });
         document.querySelector('#start button').click()",
    );
    assert_eq!(browser.eval("window.copied").as_str().unwrap().trim(), "sudo imirror site show");
    assert_eq!(browser.eval("[...document.querySelectorAll('footer a')].length"), 0, "the footer has no links");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

/// Returns a history file with a month of traffic in the format of an earlier version. It has 104-byte records at fixed
/// offsets: two for the total, followed by rings with 10-second, 5-minute and one-hour intervals.
fn month_of_history_in_the_previous_format() -> Vec<u8> {
    let record = |start: u64, hit: u64, miss: u64| {
        let numbers = [start, 0, hit, 0, miss, hit + miss, 0, 20, 15, 5, 0, 1000];
        let fields: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        let sum = blake3::hash(&[b"imirror history 1", &fields[..]].concat());
        [fields, sum.as_bytes()[..8].to_vec()].concat()
    };
    let now = unix_seconds();
    let mut file = [record(1, 60 << 30, 20 << 30), record(2, 60 << 30, 20 << 30)].concat();
    for (step, len, days) in [(10, 360, 1), (300, 576, 2), (3600, 744, 20)] {
        let ring = file.len();
        file.resize(ring + len as usize * 104, 0);
        for i in 0..len.min(days * 86_400 / step) {
            let start = (now / step - i) * step;
            // Traffic is higher during working hours.
            let hour = start / 3600 % 24;
            let busy = if (8..18).contains(&hour) { 100_000 * (hour - 6) } else { 5000 };
            let offset = ring + (start / step % len) as usize * 104;
            file[offset..offset + 104].copy_from_slice(&record(start, busy * step, busy * step / 4));
        }
    }
    file
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn month_of_traffic_history_in_the_old_file_format_is_shown_in_full() {
    let (_origin, mut node, download) = start_busy_node();
    drop(download);
    node.stop();
    std::fs::remove_file(node.dir().join("state/traffic")).unwrap();
    std::fs::write(node.dir().join("state/history"), month_of_history_in_the_previous_format()).unwrap();
    node.run();
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/", node.address()));
    browser.wait_for("document.querySelector('#live').textContent === 'Live'");
    assert_eq!(browser.element_text(".headline"), "60.0 GiB");
    let bars = browser.eval(
        "[...document.querySelectorAll('.days rect.saved')].filter((bar) => bar.height.baseVal.value > 0).length",
    );
    assert!((19..=21).contains(&bars.as_u64().unwrap()), "{bars} days have traffic");
    check_appearance(&mut browser, "month");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

fn saved_bytes(node: &Node) -> u64 {
    node.status()["site"]["history"]["total"]["bytes_saved"].as_u64().unwrap()
}

#[test]
fn bandwidth_savings_of_a_departed_node_are_still_counted() {
    let origin = Origin::start();
    let mut nodes = start_site(2, &origin);
    origin.put("/pool/vlc_3.0.21_amd64.deb", Page::new(pseudo_random_bytes(1, 1_000_000)));
    let install = |node: &Node| assert_eq!(node.get(&origin.url("/pool/vlc_3.0.21_amd64.deb")).body.len(), 1_000_000);
    (0..4).for_each(|_| install(&nodes[1]));
    // A node sends its traffic totals to its peers before it stops, even if nobody has viewed the totals.
    nodes[1].stop();
    assert_eq!(saved_bytes(&nodes[0]), 3_000_000);
    nodes[1].run();
    nodes.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    assert_eq!([saved_bytes(&nodes[0]), saved_bytes(&nodes[1])], [3_000_000; 2], "no bytes are counted twice");
    // Counts that have been displayed survive a crash of either node.
    (0..2).for_each(|_| install(&nodes[1]));
    nodes[0].wait_for(|| saved_bytes(&nodes[0]) == 5_000_000);
    nodes[1].kill();
    nodes[0].kill();
    nodes[0].run();
    assert_eq!(saved_bytes(&nodes[0]), 5_000_000);
    nodes[1].run();
    nodes.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    // The second node may have been killed before it saved its counts. It recovers them from its peer's next status
    // report.
    nodes[1].wait_for(|| saved_bytes(&nodes[1]) >= 5_000_000);
    assert_eq!([saved_bytes(&nodes[0]), saved_bytes(&nodes[1])], [5_000_000; 2]);
    // Both nodes report the same object count for each node.
    let objects = |node: &Node, name: &str| {
        let status = node.status();
        let all = status["site"]["nodes"].as_array().unwrap();
        all.iter().find(|node| node["name"] == name).unwrap()["objects"].clone()
    };
    nodes[0].wait_for(|| objects(&nodes[0], "lab2") == objects(&nodes[1], "lab2"));
}

#[test]
fn bandwidth_savings_survive_a_restart() {
    let (_origin, mut node, download) = start_busy_node();
    drop(download);
    node.wait_for(|| node.status()["history"]["total"]["misses"].as_u64() >= Some(1));
    node.stop();
    node.run();
    let history = &node.status()["history"];
    for period in ["today", "total"] {
        assert!(history[period]["bytes_to_clients"].as_u64() >= Some(12_000_000), "{history}");
        assert!(history[period]["bytes_from_upstream"].as_u64() < Some(9_000_000), "{history}");
    }
    assert_eq!(history["total"]["hits"], 3);
    let response = node.request("GET", "/-/api/history?span=month", &node.address(), &[]);
    let series: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    let rates = series["upstream"].as_array().unwrap();
    assert!(rates.len() == 744 && rates.iter().any(|rate| rate.as_u64() > Some(0)), "{series}");
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn open_page_says_when_its_node_is_frozen_or_stopped() {
    let (_origin, mut node, download) = start_busy_node();
    drop(download);
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/", node.address()));
    let is_live = "live.textContent === 'Live' && lost.hidden && state.innerText.includes('Healthy')";
    let is_lost =
        "/lab1 does not respond.* \\d+ s old/.test(lost.innerText) && !lost.hidden && !state.checkVisibility()";
    browser.wait_for(is_live);
    node.signal("-STOP");
    browser.wait_for(is_lost);
    node.signal("-CONT");
    browser.wait_for(is_live);
    node.stop();
    browser.wait_for(is_lost);
    check_appearance(&mut browser, "stopped");
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn live_update_keeps_the_focus_on_the_details_of_an_alarm() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    origin.stop_listening();
    assert_eq!(site[0].get(&origin.url("/pool/a_1_amd64.deb")).status, 502);
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/", site[0].address()));
    browser.wait_for("live.textContent === 'Live' && state.querySelector('summary')");
    browser.eval("state.querySelector('summary').focus()");
    site[1].stop();
    browser.wait_for("state.innerText.includes('1 of 2 nodes')");
    browser.press_key("Enter");
    assert_eq!(browser.eval("document.activeElement.matches('details[open] > summary')"), true);
}

#[test]
fn pages_name_a_stopped_node_and_the_real_log_and_keep_the_order_of_clients() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    let get = |node: &Node, path: &str| node.request("GET", path, &node.address(), &[]);
    let page = |node: &Node, path: &str| String::from_utf8(get(node, path).body).unwrap();
    assert_eq!(get(&site[0], "/favicon.ico").header("location"), Some("/-/assets/icon.svg"));
    assert!(page(&site[0], "/-/").contains("No clients have used this site yet"));

    origin.put("/pool/vlc_1_amd64.deb", Page::new(vec![1; 100]));
    assert_eq!(site[1].get(&origin.url("/pool/vlc_1_amd64.deb")).status, 200);
    let log = site[1].dir().join("state/access.log").display().to_string();
    site[0].wait_for(|| page(&site[0], "/-/machines?search=127.0.0.1").contains(&log));
    let form = page(&site[0], "/-/machines?sort=requests&reverse=on");
    assert!(form.contains("name=sort value=requests><input type=hidden name=reverse value=on>"), "{form}");

    site[1].stop();
    site[0].wait_for(|| page(&site[0], "/-/files?pattern=vlc").contains("are down or did not respond: lab2."));
    let status = || site[0].command(&["status", "--json"]).output().unwrap().stdout;
    let problem = || serde_json::from_slice::<serde_json::Value>(&status()).unwrap()["problems"][0].clone();
    site[0].wait_for(|| problem()["kind"] == "down" && problem()["subject"] == "lab2" && problem()["is_alarm"] == true);
}
