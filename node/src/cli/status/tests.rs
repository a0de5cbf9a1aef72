use imirror_telemetry::status::PrefetcherStatus;

use super::*;

const NOW: Timestamp = Timestamp(1_793_526_185_007 + 93_784_000);

/// Formats the status for an 80-column terminal, and asserts that every line fits. The setup command stays on one line,
/// so that it can be copied.
fn format_at_80_columns(status: &Status, health: &Health) -> String {
    let text = format_status(status, health, &BTreeMap::new(), false, NOW, 80);
    for line in text.lines().filter(|line| !line.contains("/-/setup")) {
        assert!(line.chars().count() <= 80, "{line}");
    }
    text
}

#[test]
fn single_node_status_omits_the_node_list() {
    let mut status = Status::example();
    status.site.history.today.hits = 90;
    status.site.history.today.misses = 10;
    insta::assert_snapshot!(format_at_80_columns(&status, &Health::default()));
}

#[test]
fn unused_node_status_shows_the_setup_command() {
    let mut status = Status::example();
    status.traffic = Default::default();
    status.cache = Default::default();
    status.site.history = Default::default();
    status.downloads.clear();
    status.popular.clear();
    status.repos.clear();
    insta::assert_snapshot!(format_at_80_columns(&status, &Health::default()));
}

/// Returns a status that fills every section, with more entries than fit on the screen.
fn busy_node_status() -> (Status, Health) {
    let mut status = Status::example();
    for i in 2..=9 {
        let mut node = status.site.nodes[0].clone();
        node.name = format!("machine-in-room-{i}");
        node.address = format!("[2001:db8::{i}]:3142");
        node.state = if i == 3 { "suspect".into() } else { "alive".into() };
        status.site.nodes.push(node);
    }
    status.downloads[0].source = "SIBLING_HIT/lab2".into();
    status.downloads = vec![status.downloads[0].clone(); 12];
    status.downloads[1].total = None;
    status.downloads[1].readers = 1;
    status.popular = vec![status.popular[0].clone(); 12];
    status.repos.push(RepositoryStatus {
        metalink: Some("https://mirrors.example.org/metalink?repo=epel-9".into()),
        ..status.repos[0].clone()
    });
    status.repos.push(RepositoryStatus {
        name: "http://example.org/debian/".into(),
        upstreams: vec![],
        metalink: None,
        roots: vec![],
    });
    status.repos = [&status.repos[..], &status.repos[..]].concat();
    let at = Timestamp(NOW.0 - 300_000);
    let what = "http://example.org/pool/a_1_all.deb".into();
    status.errors = vec![
        RecentFailure {
            at,
            what,
            why: "example.org: no route to host, and a long story about it".into(),
            times: 3
        };
        5
    ];
    status.helper = PrefetcherStatus {
        enabled: true,
        doing: "fetching".into(),
        wanted: 12,
        present: 7,
        seconds_left: Some(25),
        ..PrefetcherStatus::default()
    };
    let health = Health {
        degraded: vec!["the cache directory is read-only".into()],
        unreachable: ["net", "org", "com"]
            .map(|it| format!("example.{it}: example.{it} refused the connection"))
            .into(),
        ..Health::default()
    };
    (status, health)
}

#[test]
fn busy_site_with_problems_fits_in_40_lines() {
    let (status, health) = busy_node_status();
    let text = format_at_80_columns(&status, &health);
    assert!(text.lines().count() <= 40, "{}", text.lines().count());
    insta::assert_snapshot!(text);
}

#[test]
fn lines_are_not_truncated_without_a_terminal() {
    let (status, health) = busy_node_status();
    let text = format_status(&status, &health, &BTreeMap::new(), false, NOW, usize::MAX);
    assert!(text.contains("and a long story about it\n") && !text.contains("..\n"), "{text}");
}

#[test]
fn status_of_the_service_advises_running_doctor_with_sudo() {
    let health = Health { degraded: vec!["disk full".into()], ..Health::default() };
    assert!(
        format_status(&Status::example(), &health, &BTreeMap::new(), true, NOW, 80)
            .contains("Run `sudo imirror doctor`")
    );
}

#[test]
fn each_remedy_follows_its_own_problem() {
    let health = Health {
        unreachable: vec![format!("example.org:80: {}", Health::PROXY_LOGIN_REJECTED)],
        checksum_mismatches: vec!["example.net:80: wrong".into()],
        ..Health::default()
    };
    let text = format_at_80_columns(&Status::example(), &health);
    assert!(["rejects", "install --proxy", "mismatch"].map(|part| text.find(part).unwrap()).is_sorted(), "{text}");
}
