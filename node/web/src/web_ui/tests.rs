use imirror_base::fault::Fault;
use imirror_content::rules::outcome::Outcome;
use imirror_telemetry::history::{ChartTimeSpan, TrafficHistory};
use imirror_telemetry::status::{
    CachedFile, ClientActivity, ClientError, ClientNote, ClientQuery, ClientStatistics, ClientsCommandOutput, DownNode,
    FileListQuery, FileListing, FileStateAndHistory, LoggedRequest, NodeDownReason, NodeOfOtherSite,
    NodeVersionAndNetwork, PeerStatusReport, PopularPackage, RecentFailure, RecentRequest, RefusedClient,
    RepositoryStatus, SiteMemberStatus, SlowClient, SlowDownload, UpstreamRate, UpstreamServerTraffic, UrlLogEvent,
    UrlLookupResult, WaitCause, WhyCommandResult,
};

use super::*;

const NOW: Timestamp = Timestamp(1_793_526_185_007 + 7_200_000);

fn render_live_page(path: &str, status: &Status, health: &Health) -> String {
    let hours = [(NOW, TrafficTotals { bytes_saved: 5 << 20, requests: 1234, ..TrafficTotals::default() })];
    AutoUpdatingPage::at_path(path).unwrap().render(&SiteSnapshot::new(status, health, &hours, NOW), None)
}

fn assert_contains(page: &str, parts: &[&str]) {
    for part in parts {
        assert!(page.contains(part), "{part} is not in\n{page}");
    }
}

fn stopped_node(name: &str) -> DownNode {
    let details =
        NodeVersionAndNetwork { zone: name.into(), version: Some(name.into()), ..NodeVersionAndNetwork::default() };
    let [name, id, address] = [name; 3].map(str::to_owned);
    DownNode {
        name,
        id,
        address,
        state: NodeDownReason::Stopped,
        seconds: 250,
        details,
        today: TrafficTotals::default(),
    }
}

#[test]
fn overview_shows_a_warning_if_any_node_has_a_problem() {
    let mut status = Status::example();
    let mismatch = Health { checksum_mismatches: vec!["example.org:80: wrong".into()], ..Health::default() };
    let page = render_live_page("/-/", &status, &mismatch);
    assert_contains(&page, &["Healthy", "lab1 is running", "Checksum mismatch at example.org:80", ">60.0 GiB</p>"]);
    let health = Health { unreachable: vec!["example.net:80: refused".into()], ..Health::default() };
    let report = Some(PeerStatusReport { health, ..PeerStatusReport::default() });
    status.site.nodes.push(SiteMemberStatus {
        name: "lab2".into(),
        id: "2".into(),
        report,
        ..status.site.nodes[0].clone()
    });
    status.site.down.push(stopped_node("lab3"));
    let page = render_live_page("/-/", &status, &Health::default());
    let expected =
        ["Needs attention", "2 of 3 nodes are running", "lab3 stopped 4 min ago", "lab2 cannot reach example.net:80"];
    assert_contains(&page, &expected);
    assert!(!page.contains("Healthy"), "{page}");
    status.site.down.push(stopped_node("lab4.physics.example.org"));
    assert_contains(&render_live_page("/-/", &status, &Health::default()), &["lab4.ph…ple.org"]);
}

#[test]
fn setup_command_and_advice_to_join_another_site_disappear_after_the_first_request() {
    let mut status = Status::example();
    status.site.neighbours.push(NodeOfOtherSite { site: "other".into(), name: "srv9".into() });
    let page = render_live_page("/-/", &status, &Health::default());
    assert_contains(
        &page,
        &[&render_copyable_command("sudo imirror site show").into_string(), "Another site was found"],
    );
    status.site.history.total.requests = 1;
    let page = render_live_page("/-/", &status, &Health::default());
    assert!(!page.contains("No clients have used"), "{page}");
}

#[test]
fn chart_reaches_back_to_the_first_traffic() {
    let status = Status::example();
    let health = Health::default();
    for (minutes_ago, expected) in [
        (0, "60 seconds"),
        (5, "6 minutes"),
        (15, "16 minutes"),
        (170, "3 hours"),
        (23 * 60, "24 hours"),
        (72 * 60, "6 days"),
    ] {
        let traffic = TrafficTotals { bytes_saved: 5 << 20, ..TrafficTotals::default() };
        let intervals = &[(Timestamp(NOW.0 - minutes_ago * 60_000), traffic)];
        let snapshot = SiteSnapshot::new(&status, &health, intervals, NOW);
        let page =
            OVERVIEW_PAGE.render(&SiteSnapshot { five_minutes: intervals, ten_seconds: intervals, ..snapshot }, None);
        assert_contains(&page, &[&format!("Last {expected}:</span>")]);
    }
}

#[test]
fn degraded_node_and_bypassing_client_are_marked_in_their_rows() {
    let mut status = Status::example();
    let repositories = imirror_telemetry::status::RepositoryReport::parse("cached=0&proxy=1", NOW).ok();
    status.clients.push(ClientStatistics { name: "192.0.2.7".into(), repositories, ..ClientStatistics::default() });
    let health = Health { degraded: vec!["disk full".into()], ..Health::default() };
    assert_contains(&render_live_page("/-/site", &status, &health), &["faulty\">degraded<", "<circle class=faulty"]);
    let page = clients_page(&status, &ClientQuery::default(), 1, &ClientQuery::default().select(&status, NOW), NOW);
    assert_contains(&page, &["192.0.2.7</a> <span class=\"tag warn\">bypassing"]);
}

#[test]
fn setup_page_shows_no_setup_command_and_uses_the_public_address_unless_it_was_opened_by_name() {
    let mut status = Status::example();
    status.node.address = "cache.example.org:3142".into();
    for (requested, shown) in [("192.0.2.1:3142", "cache.example.org"), ("lab1:3142", "lab1")] {
        let page = setup_page(&status, requested, NOW);
        assert!(!page.contains("/-/setup"), "{page}");
        assert_contains(&page, &["sudo imirror site show", &format!("http://{shown}:3142/-/proxy.pac")]);
    }
}

#[test]
fn overview_shortens_digests_and_errors_and_says_that_it_counts_copies() {
    let mut status = Status::example();
    let url = format!("http://example.org/repodata/{}-primary.xml.zst", "ab".repeat(32));
    let why = "no connection to 192.0.2.9:80: No route to host (os error 113)";
    status.recent_requests.push(RecentRequest { at: NOW, url: url.clone(), outcome: Outcome::Hit, bytes: 1 });
    status.errors.push(RecentFailure { at: NOW, what: url, why: why.into(), times: 1 });
    status.site.nodes.push(SiteMemberStatus { id: "2".into(), ..status.site.nodes[0].clone() });
    let page = render_live_page("/-/", &status, &Health { unreachable: vec![why.into()], ..Health::default() });
    assert_contains(&page, &[">abababababab-primary.xml.zst<", "No route to host", "9,422 files, counting the copy"]);
    assert!(!page.contains("os error") && !page.contains(&"ab".repeat(7)), "{page}");
}

#[test]
fn details_of_an_alarm_are_folded_and_errors_have_no_backticks() {
    let mut status = Status::example();
    status.errors.push(RecentFailure { at: NOW, what: "a".into(), why: "see `role`".into(), times: 1 });
    let unreachable = vec!["example.org:80: no connection; a long story".into()];
    let page = render_live_page("/-/", &status, &Health { unreachable, ..Health::default() });
    assert_contains(
        &page,
        &["example.org:80</strong>: no connection. That host", ".</summary>A long story.", "see <code>role"],
    );
}

#[test]
fn savings_table_has_an_extra_row_for_traffic_without_a_known_server() {
    let mut status = Status::example();
    status.site.servers =
        vec![UpstreamServerTraffic { name: "example.org".into(), requests: 0, bytes: 1 << 30, bytes_saved: 1 << 30 }];
    let page = render_live_page("/-/savings", &status, &Health::default());
    assert_contains(&page, &["<tr class=other>", ">59.0 GiB<", ">89.0 GiB<", ">60.0 GiB<"]);
}

#[test]
fn client_page_shows_host_names_versions_and_which_clients_have_a_fixed_node_list() {
    let mut status = Status::example();
    let host_name = Some("pc7.example.org".into());
    let client_version = Some("0.2.0".into());
    status.clients.push(ClientStatistics {
        name: "192.0.2.7".into(),
        host_name,
        client_version,
        last_seen: NOW,
        ..ClientStatistics::default()
    });
    status.clients.push(ClientStatistics {
        name: "192.0.2.8".into(),
        follows_site: Some(false),
        ..ClientStatistics::default()
    });
    status.refused.push(RefusedClient { name: "198.51.100.7".into(), times: 2, last_seen: NOW });
    status.permit = "allow = [\"198.51.100.7\"]".into();
    let page = clients_page(&status, &ClientQuery::default(), 1, &ClientQuery::default().select(&status, NOW), NOW);
    let expected =
        ["pc7.example.org</a><small>192.0.2.7", ">0.2.0<", "just now", ">fixed list<", "[&quot;198.51.100.7&quot;]"];
    assert_contains(&page, &expected);
}

#[test]
fn setup_page_uses_the_requested_address_unless_it_is_loopback() {
    let mut status = Status::example();
    status.repos.push(RepositoryStatus { name: "http://example.org/debian/".into(), ..status.repos[0].clone() });
    let page = setup_page(&status, "lab1.example.org:3142", NOW);
    assert_contains(&page, &["http://lab1.example.org:3142/-/proxy.pac", "http://lab1.example.org:3142/fedora/"]);
    assert!(!page.contains("3142/http:"), "{page}");
    for loopback in ["127.0.0.1:3142", "[::1]:3142", "localhost:3142"] {
        let page = setup_page(&status, loopback, NOW);
        assert!(page.contains("http://192.0.2.1:3142/-/proxy.pac") && !page.contains(loopback), "{page}");
    }
    status.node.address = "127.0.0.1:3142".into();
    assert_contains(&setup_page(&status, "127.0.0.1:3142", NOW), &["works only on the node's own machine"]);
}

#[test]
fn pages_escape_untrusted_text_and_load_no_external_resources() {
    let text = || String::from("\"><script>alert('&')</script>");
    let url = || format!("http://example.org/{}/%22%3E%3Cscript%3E", text());
    let mut status = Status::example();
    (status.node.name, status.node.version, status.node.address, status.permit) = (text(), text(), text(), text());
    (status.downloads[0].url, status.downloads[0].source) = (url(), format!("SIBLING_HIT/{}", text()));
    status.popular.push(PopularPackage { name: text(), demand: 1.0, copies: 1 });
    status.repos.push(RepositoryStatus {
        name: "<script>".into(),
        upstreams: vec![text()],
        metalink: None,
        roots: vec![],
    });
    (status.repos[0].name, status.repos[0].metalink) = (text(), Some(text()));
    status.errors.push(RecentFailure { at: NOW, what: url(), why: text(), times: 1 });
    status.recent_requests.push(RecentRequest { at: NOW, url: url(), outcome: Outcome::Hit, bytes: 1 });
    status.clients.push(ClientStatistics {
        name: text(),
        host_name: Some(text()),
        client_version: Some(text()),
        system: Some(text()),
        ..ClientStatistics::default()
    });
    let download = SlowDownload { at: NOW, requests: 1, seconds: 9, rate: 1, cause: WaitCause::Peer, source: text() };
    status.slow_clients.push(SlowClient { client: text(), host_name: None, download: download.clone() });
    status.upstream_rates.push(UpstreamRate { host: text(), rate: 1, at: NOW });
    status.client_notes.push(ClientNote { client: text(), server: text(), why: text() });
    status.refused.push(RefusedClient { name: text(), times: 1, last_seen: NOW });
    status.site.servers.push(UpstreamServerTraffic { name: text(), requests: 1, bytes: 1, bytes_saved: 1 });
    status.site.down.push(stopped_node(&text()));
    status.cache.shares = [(text(), 1), ("images".into(), 1)].into();
    (status.helper.enabled, status.helper.doing, status.helper.missing) = (true, text(), vec![text()]);
    status.helper.current = Some(status.downloads[0].clone());
    let details = status.site.down[0].details.clone();
    let first = status.site.nodes[0].clone();
    status.site.nodes.push(SiteMemberStatus {
        id: text(),
        name: text(),
        address: text(),
        state: text(),
        details,
        ..first
    });
    let entries = vec![format!("{0}: {0}", text())];
    let health = Health {
        degraded: entries.clone(),
        unreachable: entries.clone(),
        skipped_mirrors: entries.clone(),
        logins: entries.clone(),
        refused_hosts: entries.clone(),
        checksum_mismatches: entries,
        reaches_other_hosts: false,
    };

    let outcome = Some(Outcome::Miss);
    let from = Some(text());
    let node = Some(text());
    let requests = vec![LoggedRequest {
        at: NOW,
        client: text(),
        url: url(),
        status: 200,
        bytes: 1,
        elapsed_ms: Some(1),
        outcome,
        from,
        node,
    }];
    let now = UrlLookupResult { url: url(), would: text(), nodes: vec![text()], ..UrlLookupResult::default() };
    let found = vec![FileStateAndHistory {
        now,
        requests,
        reasons: vec![UrlLogEvent { at: NOW, url: url(), why: text(), kind: Default::default() }],
    }];
    let files = vec![CachedFile { name: text(), url: url(), bytes: 1, copies: 1, hits: 1, last_used: NOW }];
    let listing = FileListing { files, total: 9, is_total_exact: false, unanswered: vec![text()] };
    let query = FileListQuery { pattern: text(), limit: 1, ..FileListQuery::default() };
    let client_query = ClientQuery { search: text(), system: text(), ..ClientQuery::default() };
    let clients = client_query.select(&status, NOW);
    assert_eq!(clients.clients.len(), 1);
    let errors = vec![ClientError { at: NOW, server: Some(text()), cause: text(), times: 1 }];
    let one_client = ClientsCommandOutput {
        activity: Some(ClientActivity { errors, requests: vec![], slow_downloads: vec![download] }),
        ..clients.clone()
    };
    let static_pages = [
        clients_page(&status, &client_query, 1, &clients, NOW),
        clients_page(&status, &client_query, 1, &one_client, NOW),
        setup_page(&status, &text(), NOW),
        render_why_page(
            &status,
            &text(),
            false,
            &Ok(WhyCommandResult { name: text(), found, more: 1, is_partial: true }),
            NOW,
        ),
        render_why_page(&status, &text(), true, &Ok(WhyCommandResult::default()), NOW),
        render_why_page(&status, &text(), true, &Err(Fault::bad_request(text())), NOW),
        files_page(&status, &query, &Ok(listing), NOW),
        files_page(&status, &query, &Ok(FileListing::default()), NOW),
        files_page(&status, &query, &Err(Fault::bad_request(text())), NOW),
    ];
    for page in AUTO_UPDATING_PAGES.iter().map(|page| render_live_page(page.path, &status, &health)).chain(static_pages)
    {
        for forbidden in ["<script>", "'&'", "<style", " style=", " onclick", " onload", "javascript:"] {
            assert!(!page.contains(forbidden), "{forbidden} is in\n{page}");
        }
        for source in page.split(" src=").skip(1).chain(page.split("<link ").skip(1)) {
            let source = source.split('>').next().unwrap();
            assert!(source.starts_with("/-/assets/") || source.contains(" href=/-/assets/"), "{source}");
        }
    }
}

#[test]
fn live_update_has_limited_size_and_every_section_of_the_overview_page() {
    let long = "é&".repeat(1000);
    let mut status = Status::example();
    status.downloads[0].url = format!("http://example.org/{long}/{long}");
    status.downloads[0].source.clone_from(&long);
    status.downloads = vec![status.downloads[0].clone(); 1000];
    status.site.nodes = vec![status.site.nodes[0].clone(); 1000];
    status.site.down = vec![stopped_node(&long); 100];
    status.errors = vec![RecentFailure { at: NOW, what: long.clone(), why: long, times: 1 }; 20];
    let health = Health::default();
    let view = SiteSnapshot::new(&status, &health, &[], NOW);
    let json =
        render_live_update_json(&view, &TrafficHistory::default().latest_two_intervals(ChartTimeSpan::Hour, NOW));
    assert!(json.len() < 128 * 1024 && !json.contains('\n'), "{}", json.len());
    let event: serde_json::Value = serde_json::from_str(&json).unwrap();
    let page = OVERVIEW_PAGE.render(&view, None);
    for (id, body) in event["sections"].as_object().unwrap() {
        assert_contains(&page, &[&format!("id={id}"), body.as_str().unwrap()]);
    }
    assert_eq!(event["recent"]["upstream"].as_array().unwrap().len(), 2);
}

#[test]
fn note_about_a_refused_client_expires() {
    for (last_seen, is_shown) in [(NOW, true), (Timestamp(NOW.0 - 600_000), false)] {
        let refused = vec![RefusedClient { name: "192.0.2.7".into(), times: 1, last_seen }];
        let page = render_live_page("/-/", &Status { refused, ..Status::example() }, &Health::default());
        assert_eq!(page.contains("lab1 refused clients"), is_shown);
    }
}
