use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::{ChartTimeSpan, TrafficHistory, TrafficTotals};
use imirror_telemetry::status::{ClientStatistics, Health, PrefetcherStatus, RecentFailure, RefusedClient, Status};
use proptest::prelude::*;

use super::draw::{Theme, draw};
use super::model::{KeyAction, StatusSnapshot, ViewState};
use super::panels::PANELS;

const NOW: Timestamp = Timestamp(1_793_526_185_007 + 93_784_000);

const PLAIN_THEME: Theme = Theme { is_coloured: false, is_unicode: true };

/// Returns a site of three nodes with data for every panel.
fn snapshot() -> StatusSnapshot {
    let mut status = Status::example();
    for (name, state, round_trip_ms, load) in [("lab2", "suspect", 0.42, 0.02), ("attic-über", "dead", 12.0, 0.5)] {
        let mut node = status.site.nodes[0].clone();
        (node.name, node.id, node.state, node.load) = (name.into(), name.into(), state.into(), load);
        node.address = "[2001:db8:0:7::1234]:3142".into();
        node.round_trip_ms = Some(round_trip_ms);
        status.site.nodes.push(node);
    }
    let mut slow = status.downloads[0].clone();
    slow.url =
        "https://mirror.example.org/debian/pool/main/l/linux/linux-image-6.12.41+deb13-amd64_6.12.41-1_amd64.deb"
            .into();
    (slow.source, slow.rate, slow.total, slow.readers) = ("SIBLING_HIT/lab2".into(), 900, None, 1);
    status.downloads.push(slow);
    let mut vlc = status.popular[0].clone();
    (vlc.name, vlc.demand, vlc.copies) = ("vlc:amd64".into(), 99.0, 1);
    status.popular.push(vlc);
    status.repos[0].roots[0].made = None;
    status.helper = PrefetcherStatus {
        enabled: true,
        doing: "fetching".into(),
        wanted: 12,
        present: 7,
        bytes_wanted: 100 << 20,
        bytes_present: 40 << 20,
        failed: 1,
        current: Some(status.downloads[0].clone()),
        seconds_left: Some(25),
        missing: vec!["vcl".into()],
        ..PrefetcherStatus::default()
    };
    let at = Timestamp(NOW.0 - 300_000);
    let failure = |what: &str| RecentFailure { at, what: what.into(), why: "no route to host".into(), times: 3 };
    status.errors = vec![failure("http://example.org/pool/a_1_all.deb")];
    status.refused =
        vec![RefusedClient { name: "198.51.100.7".into(), times: 2, last_seen: Timestamp(NOW.0 - 3_600_000) }];
    status.clients = vec![ClientStatistics {
        name: "192.0.2.7".into(),
        host_name: Some("pc7".into()),
        requests: 12,
        bytes: 4 << 20,
        bytes_saved: 3 << 20,
        last_seen: at,
        ..ClientStatistics::default()
    }];
    let health = Health {
        degraded: vec![],
        unreachable: vec!["example.net: it refused the connection".into()],
        ..Health::default()
    };
    let mut history = TrafficHistory::default();
    for i in 0..180u64 {
        let totals = TrafficTotals {
            bytes_from_upstream: i * i * 9000,
            bytes_from_disk: i * 5_000_000,
            bytes_from_memory: i / 60 * 400_000_000,
            ..TrafficTotals::default()
        };
        history.record_counter_sample(Timestamp(NOW.0 - (179 - i) * 10_000), totals);
    }
    StatusSnapshot { status, health, span: ChartTimeSpan::Hour, series: history.rate_series(ChartTimeSpan::Hour, NOW) }
}

fn connected_model() -> ViewState {
    let mut model = ViewState::default();
    model.apply_poll_result(Ok(snapshot()), NOW);
    model
}

fn press(model: &mut ViewState, codes: &[KeyCode]) -> KeyAction {
    codes.iter().fold(KeyAction::None, |_, code| model.handle_key(KeyEvent::new(*code, KeyModifiers::NONE)))
}

/// Returns the text on the screen, without styles and trailing spaces.
fn screen_text(model: &ViewState, width: usize, height: usize) -> String {
    let without_styles = |line: &String| {
        let mut pieces = line.split("\x1b[");
        let first = pieces.next().unwrap().to_owned();
        pieces.fold(first, |text, piece| text + piece.split_once('m').unwrap().1).trim_end().to_owned()
    };
    draw(model, NOW, PLAIN_THEME, width, height).iter().map(without_styles).collect::<Vec<_>>().join("\n")
}

#[test]
fn default_view_fits_80_by_24() {
    insta::assert_snapshot!(screen_text(&connected_model(), 80, 24));
}

#[test]
fn selected_panel_shows_its_table() {
    let mut model = connected_model();
    for (i, panel) in PANELS.iter().enumerate() {
        model.panel = i;
        // Skip the top of the screen, which is the same for all panels.
        let lower: Vec<String> = screen_text(&model, 80, 24).lines().skip(9).map(ToOwned::to_owned).collect();
        insta::assert_snapshot!(format!("panel_{}", panel.title.to_lowercase()), lower.join("\n"));
    }
}

#[test]
fn layout_adapts_to_the_terminal_size() {
    let mut model = connected_model();
    press(&mut model, &[KeyCode::Char('2')]);
    insta::assert_snapshot!("large", screen_text(&model, 132, 43));
    insta::assert_snapshot!("small", screen_text(&model, 48, 12));
    assert_eq!(screen_text(&model, 39, 30).trim_end(), "Window too small: need 40x10");
    insta::assert_snapshot!("help", {
        press(&mut model, &[KeyCode::Char('?')]);
        screen_text(&model, 80, 24)
    });
}

#[test]
fn unresponsive_node_shows_a_warning_and_keeps_the_last_data() {
    let mut model = ViewState::default();
    assert_eq!(screen_text(&model, 80, 24).lines().next(), Some("imirror  connecting"));
    let poll_error = || Err(anyhow::anyhow!("no node is running on this machine"));
    model.apply_poll_result(poll_error(), Timestamp(NOW.0 - 65_000));
    model.apply_poll_result(poll_error(), NOW);
    insta::assert_snapshot!(screen_text(&model, 80, 24).lines().take(4).collect::<Vec<_>>().join("\n"), @r##"
imirror  no response
NO RESPONSE for 1 min 5 s; retrying every second
no node is running on this machine
"##);
    model.apply_poll_result(Ok(snapshot()), NOW);
    assert_eq!(screen_text(&model, 80, 24), screen_text(&connected_model(), 80, 24));
    model.apply_poll_result(poll_error(), NOW);
    let screen = screen_text(&model, 80, 24);
    assert!(
        screen.contains("NO RESPONSE for 0 s; the data below is out of date") && screen.contains("lab2"),
        "{screen}"
    );
    let mut degraded = snapshot();
    degraded.health.degraded = vec!["the cache directory is read-only".into(); 9];
    model.apply_poll_result(Ok(degraded), NOW);
    assert_eq!(
        screen_text(&model, 80, 24).matches("DEGRADED: lab1 is degraded: the cache directory is read-only").count(),
        3
    );
}

#[test]
fn colour_and_unicode_follow_the_environment() {
    let model = connected_model();
    assert!(!draw(&model, NOW, PLAIN_THEME, 80, 24).concat().contains("38;5;"));
    let chart = draw(&model, NOW, Theme { is_unicode: false, ..PLAIN_THEME }, 80, 24)[4..9].concat();
    assert!(chart.is_ascii() && chart.contains('#'), "{chart}");
    let theme = |variables: &[(&str, &str)]| {
        Theme::from_environment(|name| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        })
    };
    assert_eq!(theme(&[("LANG", "de_DE.UTF-8")]), Theme { is_coloured: true, is_unicode: true });
    assert_eq!(
        theme(&[("LANG", "de_DE.UTF-8"), ("LC_ALL", "C"), ("NO_COLOR", "1")]),
        Theme { is_coloured: false, is_unicode: false }
    );
    assert!(theme(&[("NO_COLOR", "")]).is_coloured && !theme(&[("TERM", "dumb")]).is_coloured);
}

#[test]
fn keys_switch_panels_and_quit() {
    let mut model = connected_model();
    for (key, panel) in [
        (KeyCode::Tab, "Downloads"),
        (KeyCode::Right, "Popular"),
        (KeyCode::BackTab, "Downloads"),
        (KeyCode::Char('6'), "Errors"),
        (KeyCode::Tab, "Clients"),
        (KeyCode::Tab, "Nodes"),
        (KeyCode::Left, "Clients"),
    ] {
        assert_eq!(press(&mut model, &[key]), KeyAction::None);
        assert_eq!(PANELS[model.panel].title, panel);
    }
    assert_eq!(press(&mut model, &[KeyCode::Char('t')]), KeyAction::Poll);
    assert_eq!(model.span, ChartTimeSpan::Days);
    // The chart stays empty until the node has sent data for the newly selected span.
    let chart = screen_text(&model, 80, 24).lines().skip(6).take(5).map(ToOwned::to_owned).collect::<Vec<_>>();
    assert!(
        chart[0].starts_with("Traffic by source, the last two days")
            && chart[1].split_whitespace().eq(["upstream", "-", "-"]),
        "{chart:?}"
    );
    press(&mut model, &[KeyCode::Char('?')]);
    assert_eq!(press(&mut model, &[KeyCode::Char('q')]), KeyAction::None, "it takes the help away");
    assert_eq!(press(&mut model, &[KeyCode::Char('q')]), KeyAction::Quit);
    assert_eq!(press(&mut model, &[KeyCode::Esc]), KeyAction::Quit);
    let with_control = |c| KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL);
    assert_eq!(model.handle_key(with_control('c')), KeyAction::Quit);
    assert_eq!(model.handle_key(with_control('z')), KeyAction::Suspend);
    assert_eq!(model.handle_key(with_control('q')), KeyAction::None);
    let release = KeyEvent { kind: KeyEventKind::Release, ..with_control('c') };
    assert_eq!(model.handle_key(release), KeyAction::None);
}

#[test]
fn rows_are_sorted_by_any_column_and_selected() {
    let mut model = connected_model();
    let first = |model: &ViewState| model.table(model.panel, NOW).unwrap().rows[0][0].text.clone();
    press(&mut model, &[KeyCode::Char('s')]);
    assert_eq!(first(&model), "attic-über");
    press(&mut model, &[KeyCode::Char('r')]);
    assert_eq!(first(&model), "lab2");
    assert!(screen_text(&model, 80, 24).contains("NODE ^"));
    press(&mut model, &[KeyCode::Char('s')]);
    assert_eq!(first(&model), "lab1", "the first address in front");
    press(&mut model, &[KeyCode::Char('s'); 5]);
    assert_eq!(first(&model), "attic-über", "the most load in front");
    assert!(screen_text(&model, 80, 24).contains("LOAD v"));
    // The sort column is shown even if it would not fit otherwise. After the last column, the default order is restored.
    press(&mut model, &[KeyCode::Char('s'); 5]);
    assert!(screen_text(&model, 80, 24).contains("ID v"));
    press(&mut model, &[KeyCode::Char('s')]);
    assert_eq!(model.panel_states[0].sort, None);
    press(&mut model, &[KeyCode::Down; 9]);
    assert_eq!(model.panel_states[0].row, 2);
    press(&mut model, &[KeyCode::Home, KeyCode::PageDown, KeyCode::Up]);
    assert_eq!(model.panel_states[0].row, 1);
    // The selection must stay valid when rows disappear.
    press(&mut model, &[KeyCode::End]);
    let mut fewer = snapshot();
    fewer.status.site.nodes.truncate(1);
    model.apply_poll_result(Ok(fewer), NOW);
    assert_eq!(model.panel_states[0].row, 0);
}

#[test]
fn repository_row_shows_the_age_of_its_metadata() {
    let mut model = connected_model();
    model.latest.as_mut().unwrap().status.repos[0].roots[0].made = Some(NOW.unix_seconds() - 5 * 3600);
    press(&mut model, &[KeyCode::Char('4')]);
    assert!(screen_text(&model, 80, 24).contains("5 h ago    60,000"));
}

#[test]
fn text_from_peers_and_clients_cannot_send_escape_sequences() {
    let text = || String::from("\x1b[2J\u{9b}\n");
    let mut data = snapshot();
    data.status.node.name = text();
    data.status.site.nodes[1].name = text();
    data.status.clients[0].host_name = Some(text());
    data.status.errors[0].why = text();
    data.health.degraded = vec![text()];
    let mut model = ViewState::default();
    model.apply_poll_result(Ok(data), NOW);
    model.apply_poll_result(Err(anyhow::anyhow!(text())), NOW);
    let screen = draw(&model, NOW, PLAIN_THEME, 200, 100).concat();
    assert!(screen.contains("\u{fffd}[2J") && !screen.contains("\x1b[2J") && !screen.contains(['\u{9b}', '\n']));
}

proptest! {
    #[test]
    fn arbitrary_keys_and_screen_sizes_do_not_panic(
        keys in prop::collection::vec(prop_oneof![
            prop::char::range('a', 'z').prop_map(KeyCode::Char), prop::char::range('0', '9').prop_map(KeyCode::Char),
            Just(KeyCode::Tab), Just(KeyCode::BackTab), Just(KeyCode::Down), Just(KeyCode::End), Just(KeyCode::PageUp),
        ], 0..40),
        width in 1..200usize, height in 1..70usize, nodes in 0..40usize, name in "\\PC{0,40}",
    ) {
        let mut many = snapshot();
        many.status.site.nodes = vec![many.status.site.nodes[0].clone(); nodes];
        many.status.site.nodes.iter_mut().for_each(|node| node.name.clone_from(&name));
        let mut model = connected_model();
        model.apply_poll_result(Ok(many), NOW);
        press(&mut model, &keys);
        prop_assert_eq!(draw(&model, NOW, PLAIN_THEME, width, height).len(), height);
        model.apply_poll_result(Ok(snapshot()), NOW);
        prop_assert_eq!(draw(&model, NOW, PLAIN_THEME, width, height).len(), height);
    }
}
