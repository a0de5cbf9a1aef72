use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use proptest::prelude::*;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::style::Color;

use super::draw::{Theme, draw};
use super::model::{KeyAction, Panel, StatusSnapshot, ViewState};
use super::sheet::PanelTable;
use crate::os::clock::Timestamp;
use crate::telemetry::history::{ChartTimeSpan, TrafficHistory, TrafficTotals};
use crate::telemetry::status::{Health, PrefetcherStatus, RecentFailure, Status};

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

fn draw_to_terminal(model: &ViewState, theme: Theme, width: u16, height: u16) -> Terminal<TestBackend> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, model, NOW, theme)).unwrap();
    terminal
}

/// Returns the text on the screen, without trailing spaces.
fn screen_text(model: &ViewState, width: u16, height: u16) -> String {
    let terminal = draw_to_terminal(model, PLAIN_THEME, width, height);
    let buffer = terminal.backend().buffer();
    let line = |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_owned();
    (0..height).map(line).collect::<Vec<_>>().join("\n")
}

#[test]
fn default_view_fits_80_by_24() {
    insta::assert_snapshot!(screen_text(&connected_model(), 80, 24));
}

#[test]
fn selected_panel_shows_its_table() {
    let mut model = connected_model();
    for panel in Panel::ALL {
        model.panel = panel;
        // Skip the top of the screen, which is the same for all panels.
        let lower: Vec<String> = screen_text(&model, 80, 24).lines().skip(9).map(ToOwned::to_owned).collect();
        insta::assert_snapshot!(format!("panel_{}", panel.title().to_lowercase()), lower.join("\n"));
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
    let colours = |theme| {
        let terminal = draw_to_terminal(&model, theme, 80, 24);
        let cells = terminal.backend().buffer().content().to_vec();
        cells.iter().filter(|cell| cell.fg != Color::Reset || cell.bg != Color::Reset).count()
    };
    assert_eq!(colours(PLAIN_THEME), 0);
    assert!(colours(Theme { is_coloured: true, ..PLAIN_THEME }) > 50);
    let ascii = draw_to_terminal(&model, Theme { is_unicode: false, ..PLAIN_THEME }, 80, 24);
    let chart: String = ascii.backend().buffer().content()[80 * 4..80 * 9].iter().map(|cell| cell.symbol()).collect();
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
        (KeyCode::Tab, Panel::Downloads),
        (KeyCode::Right, Panel::Popular),
        (KeyCode::BackTab, Panel::Downloads),
        (KeyCode::Char('6'), Panel::Errors),
        (KeyCode::Tab, Panel::Clients),
        (KeyCode::Tab, Panel::Nodes),
        (KeyCode::Left, Panel::Clients),
    ] {
        assert_eq!(press(&mut model, &[key]), KeyAction::None);
        assert_eq!(model.panel, panel);
    }
    assert_eq!(press(&mut model, &[KeyCode::Char('t')]), KeyAction::Poll);
    assert_eq!(model.chart_time_span(), ChartTimeSpan::Days);
    // The chart stays empty until the node has sent data for the newly selected span.
    let chart = screen_text(&model, 80, 24).lines().skip(6).take(5).map(ToOwned::to_owned).collect::<Vec<_>>();
    assert!(chart[0].starts_with("Traffic by source, the last two days") && chart[1].is_empty(), "{chart:?}");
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
    let first = |model: &ViewState| {
        let table = PanelTable::for_panel(model.panel, model.latest.as_ref().unwrap(), NOW)
            .sorted(model.panel_state(model.panel));
        table.rows[0].cells[0].text().to_owned()
    };
    assert_eq!(first(&model), "lab1", "this node");
    press(&mut model, &[KeyCode::Char('s')]);
    assert_eq!(first(&model), "attic-über");
    press(&mut model, &[KeyCode::Char('r')]);
    assert_eq!(first(&model), "lab2");
    assert!(screen_text(&model, 80, 24).contains("NODE ^"));
    press(&mut model, &[KeyCode::Char('s'); 5]);
    assert_eq!(first(&model), "attic-über", "the most load in front");
    assert!(screen_text(&model, 80, 24).contains("LOAD v"));
    // Each press of `s` sorts by the next column. After the last column, the default order is restored.
    press(&mut model, &[KeyCode::Char('s'); 2]);
    assert_eq!((model.panel_state(model.panel).sort, first(&model).as_str()), (None, "lab1"));
    press(&mut model, &[KeyCode::Down; 9]);
    assert_eq!(model.panel_state(model.panel).row, 2);
    press(&mut model, &[KeyCode::Home, KeyCode::PageDown, KeyCode::Up]);
    assert_eq!(model.panel_state(model.panel).row, 1);
    // The selection must stay valid when rows disappear.
    press(&mut model, &[KeyCode::End]);
    let mut fewer = snapshot();
    fewer.status.site.nodes.truncate(1);
    model.apply_poll_result(Ok(fewer), NOW);
    assert_eq!(model.panel_state(model.panel).row, 0);
}

#[test]
fn repository_row_shows_the_generation_time_and_age() {
    let mut data = snapshot();
    let published = NOW.unix_seconds() - 5 * 3600;
    data.status.repos[0].roots[0].made = Some(published);
    let table = PanelTable::for_panel(Panel::Repositories, &data, NOW);
    let cells: Vec<&str> = table.rows[0].cells.iter().map(super::sheet::Cell::text).collect();
    assert_eq!(cells[..4], ["fedora", &Timestamp(published * 1000).format_local_to_minute(), "5 h 0 min", "60000"]);
}

proptest! {
    #[test]
    fn arbitrary_keys_and_screen_sizes_do_not_panic(
        keys in prop::collection::vec(prop_oneof![
            prop::char::range('a', 'z').prop_map(KeyCode::Char), prop::char::range('0', '9').prop_map(KeyCode::Char),
            Just(KeyCode::Tab), Just(KeyCode::BackTab), Just(KeyCode::Down), Just(KeyCode::End), Just(KeyCode::PageUp),
        ], 0..40),
        width in 1..200u16, height in 1..70u16, nodes in 0..40usize, name in "\\PC{0,40}",
    ) {
        let mut many = snapshot();
        many.status.site.nodes = vec![many.status.site.nodes[0].clone(); nodes];
        many.status.site.nodes.iter_mut().for_each(|node| node.name.clone_from(&name));
        let mut model = connected_model();
        model.apply_poll_result(Ok(many), NOW);
        press(&mut model, &keys);
        draw_to_terminal(&model, PLAIN_THEME, width, height);
        model.apply_poll_result(Ok(snapshot()), NOW);
        draw_to_terminal(&model, PLAIN_THEME, width, height);
    }
}
