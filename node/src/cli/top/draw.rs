//! Draws the screen of `imirror top` from the view state. The layout fits a terminal of 80 columns and 24 lines, and
//! larger terminals get a taller chart and more rows. Information is never conveyed by colour alone.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::symbols::bar;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, Paragraph, Sparkline};

use super::model::{Panel, PanelState, StatusSnapshot, ViewState};
use super::sheet::{Column, PanelTable, Severity};
use crate::cli::screen::{format_bytes, format_duration, format_percent, text_width, truncate};
use crate::os::clock::Timestamp;
use crate::telemetry::history::ChartTimeSpan;
use crate::telemetry::status::DailyAndAllTimeTraffic;

/// The minimum terminal size for a readable screen.
const TERMINAL_WIDTH_MIN: u16 = 40;
const TERMINAL_HEIGHT_MIN: u16 = 10;

/// The minimum width, in characters, to which a text column is shrunk when a table is too wide for the terminal.
const TEXT_COLUMN_WIDTH_MIN: usize = 8;

/// Whether the terminal supports colour and Unicode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Theme {
    pub(super) is_coloured: bool,
    /// Whether the terminal can display Unicode characters.
    pub(super) is_unicode: bool,
}

impl Theme {
    /// Detects the terminal's support for colour and Unicode from `NO_COLOR`, `TERM` and the locale variables.
    pub(super) fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Self {
        let set = |name: &str| variable(name).filter(|value| !value.is_empty());
        let locale = set("LC_ALL").or_else(|| set("LC_CTYPE")).or_else(|| set("LANG")).unwrap_or_default();
        let locale = locale.to_lowercase();
        Self {
            is_coloured: set("NO_COLOR").is_none() && set("TERM").is_none_or(|term| term != "dumb"),
            is_unicode: locale.contains("utf-8") || locale.contains("utf8"),
        }
    }

    fn foreground_style(self, colour: Color) -> Style {
        if self.is_coloured { Style::new().fg(colour) } else { Style::new() }
    }

    fn severity_style(self, severity: Severity) -> Style {
        match severity {
            Severity::Plain => Style::new(),
            Severity::Good => self.foreground_style(Color::Green),
            Severity::Warning => self.foreground_style(Color::Yellow),
            Severity::Bad => self.foreground_style(Color::Red),
        }
    }

    fn chart_bar_symbols(self) -> bar::Set<'static> {
        const ASCII_BARS: bar::Set<'static> = bar::Set {
            empty: " ",
            one_eighth: ".",
            one_quarter: ".",
            three_eighths: ":",
            half: "-",
            five_eighths: "=",
            three_quarters: "+",
            seven_eighths: "*",
            full: "#",
        };
        if self.is_unicode { bar::NINE_LEVELS } else { ASCII_BARS }
    }
}

const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
const DIM: Style = Style::new().add_modifier(Modifier::DIM);
const REVERSED: Style = Style::new().add_modifier(Modifier::REVERSED);

/// Draws the whole screen.
pub(super) fn draw(frame: &mut Frame<'_>, model: &ViewState, now: Timestamp, theme: Theme) {
    let area = frame.area();
    if area.width < TERMINAL_WIDTH_MIN || area.height < TERMINAL_HEIGHT_MIN {
        let text = format!("Window too small: need {TERMINAL_WIDTH_MIN}x{TERMINAL_HEIGHT_MIN}");
        return frame.render_widget(Paragraph::new(text), area);
    }
    let problems = problem_lines(model, now);
    let rows_of_bars = match area.height {
        0..16 => 0,
        16..34 => 1,
        34..46 => 2,
        _ => 3,
    };
    let chart_height = if rows_of_bars == 0 { 0 } else { 1 + rows_of_bars * CHART_ROW_LABELS_AND_COLOURS.len() as u16 };
    let [header_area, problem_area, statistics_area, chart_area, tabs_area, panels_area, detail, footer_area] =
        Layout::vertical([
            Constraint::Length(1),
            Constraint::Length(u16::try_from(problems.len()).unwrap_or(u16::MAX)),
            Constraint::Length(3),
            Constraint::Length(chart_height),
            Constraint::Length(1),
            Constraint::Min(3),
            Constraint::Length(1),
            Constraint::Length(1),
        ])
        .areas(area);
    let lines: Vec<Line<'_>> =
        problems.into_iter().map(|line| Line::styled(line, theme.severity_style(Severity::Bad).patch(BOLD))).collect();
    frame.render_widget(Paragraph::new(lines), problem_area);
    frame.render_widget(header_line(model, now, theme), header_area);
    frame.render_widget(Line::styled(KEY_HINTS, DIM), footer_area);
    if let Some(snapshot) = &model.latest {
        frame.render_widget(
            Paragraph::new(summary_statistics_lines(snapshot, usize::from(area.width))),
            statistics_area,
        );
        draw_chart(frame, chart_area, snapshot, model.chart_time_span(), theme);
        frame.render_widget(panel_tabs_line(model, snapshot), tabs_area);
        draw_panels(frame, panels_area, detail, model, snapshot, now, theme);
    }
    if model.shows_help {
        draw_help(frame, area);
    }
}

const KEY_HINTS: &str = "q quit  tab panel  up/down row  s sort  r reverse  t time  ? help";

fn header_line(model: &ViewState, now: Timestamp, theme: Theme) -> Line<'static> {
    let state = match (&model.outage, &model.latest) {
        (Some(_), _) => Span::styled("no response", theme.severity_style(Severity::Bad).patch(BOLD)),
        (None, Some(_)) => Span::styled("live", theme.severity_style(Severity::Good)),
        (None, None) => Span::raw("connecting"),
    };
    let Some(snapshot) = &model.latest else { return Line::from(vec![Span::styled("imirror  ", BOLD), state]) };
    let node = &snapshot.status.node;
    let rest =
        format!("  imirror {}  {}  up {}  ", node.version, node.address, format_duration(now.since(node.started)));
    let note = Span::raw(if snapshot.status.details_hidden { "  (details need sudo)" } else { "" });
    Line::from(vec![Span::styled(node.name.clone(), BOLD), Span::raw(rest), state, note])
}

/// Returns the warning lines for problems that need an administrator's attention.
fn problem_lines(model: &ViewState, now: Timestamp) -> Vec<String> {
    const PROBLEM_LINES_MAX: usize = 3;
    let mut lines = Vec::new();
    if let Some((since, reason)) = &model.outage {
        let stale_note = if model.latest.is_some() { "the data below is out of date; " } else { "" };
        lines
            .push(format!("NO RESPONSE for {}; {stale_note}retrying every second", format_duration(now.since(*since))));
        lines.push(reason.clone());
    }
    if let Some(snapshot) = &model.latest {
        let problems = snapshot.status.problems(&snapshot.health, now);
        lines.extend(problems.iter().map(|problem| format!("{}: {problem}", problem.kind.label())));
    }
    lines.truncate(PROBLEM_LINES_MAX);
    lines
}

/// Formats the summary statistics as three lines of two columns.
fn summary_statistics_lines(snapshot: &StatusSnapshot, width: usize) -> Vec<Line<'static>> {
    let cache = &snapshot.status.cache;
    let site = &snapshot.status.site;
    let DailyAndAllTimeTraffic { today, total, .. } = snapshot.status.site.history;
    let stored: u64 = site.nodes.iter().map(|node| node.bytes).sum();
    let load = site.nodes.iter().map(|node| node.load).sum::<f64>() / site.nodes.len().max(1) as f64;
    let alive = site.running_node_count();
    let all = site.nodes.len() + site.down.len();
    let statistics = [
        ("Saved today", format_bytes(today.bytes_saved)),
        ("Hits today", format!("{} of {} requests", format_percent(today.hit_ratio()), today.hits + today.misses)),
        ("Total saved", format!("{} ({})", format_bytes(total.bytes_saved), format_percent(total.byte_hit_ratio()))),
        (
            "Bytes today",
            format!(
                "{} of {} to clients",
                format_percent(today.byte_hit_ratio()),
                format_bytes(today.bytes_to_clients)
            ),
        ),
        ("Local cache", format!("{} of {}", format_bytes(cache.bytes), format_bytes(cache.limit_bytes))),
        ("Site", format!("{alive}/{all} up, load {}, {}", format_percent(Some(load)), format_bytes(stored))),
    ];
    let half = width / 2;
    let statistic_cell = |(column, (name, text)): (usize, &(&str, String))| {
        let value_width = half.saturating_sub(13);
        // Shorten the first column by one character to leave a gap before the second.
        let text = truncate(text, value_width.saturating_sub(usize::from(column == 0)));
        vec![Span::styled(format!("{name:<13}"), DIM), Span::raw(format!("{text:<value_width$}"))]
    };
    statistics
        .chunks(2)
        .map(|pair| pair.iter().enumerate().flat_map(statistic_cell).collect::<Vec<_>>().into())
        .collect()
}

/// The label and colour of each row of the traffic chart, from top to bottom: data from upstream first, then data
/// served from the caches of this node and its peers.
const CHART_ROW_LABELS_AND_COLOURS: [(&str, Color); 4] =
    [("upstream", Color::Yellow), ("peers", Color::Cyan), ("disk", Color::Blue), ("memory", Color::Green)];

/// The widths, in characters, of the label of a row in the traffic chart, and of the current and peak rates next to the
/// row's bars.
const CHART_LABEL_WIDTH: u16 = 10;
const CHART_RATE_WIDTH: u16 = 13;

fn draw_chart(
    frame: &mut Frame<'_>,
    area: Rect,
    snapshot: &StatusSnapshot,
    selected_span: ChartTimeSpan,
    theme: Theme,
) {
    if area.height == 0 {
        return;
    }
    let [title, body] = Layout::vertical([Constraint::Length(1), Constraint::Min(0)]).areas(area);
    let span = match selected_span {
        ChartTimeSpan::Hour => "the last hour",
        ChartTimeSpan::Days => "the last two days",
        ChartTimeSpan::Month => "the last month",
    };
    let [title_area, now_title, peak_title] = split_chart_row(title);
    frame.render_widget(Line::styled(format!("Traffic by source, {span}"), BOLD), title_area);
    frame.render_widget(Line::styled("NOW", DIM).right_aligned(), now_title);
    frame.render_widget(Line::styled("PEAK", DIM).right_aligned(), peak_title);
    // After the user has selected another time span, draw no bars until its data arrives. The data for the previous
    // time span would not match the chart's title.
    if snapshot.span != selected_span {
        return;
    }
    let series = &snapshot.series;
    let rates = [&series.upstream, &series.peers, &series.disk, &series.memory];
    let lines = Layout::vertical([Constraint::Fill(1); CHART_ROW_LABELS_AND_COLOURS.len()])
        .areas::<{ CHART_ROW_LABELS_AND_COLOURS.len() }>(body);
    for (((name, colour), rates), line) in CHART_ROW_LABELS_AND_COLOURS.into_iter().zip(rates).zip(lines) {
        let [bars, now, peak] = split_chart_row(line);
        let [label, bars] = Layout::horizontal([Constraint::Length(CHART_LABEL_WIDTH), Constraint::Min(0)]).areas(bars);
        let bottom = |area: Rect| Rect { y: area.bottom().saturating_sub(1), height: area.height.min(1), ..area };
        frame.render_widget(Line::raw(name), bottom(label));
        let rate = |bytes_a_second: u64| format!("{}/s", format_bytes(bytes_a_second));
        let latest = rates.last().copied().flatten().map_or_else(|| "-".into(), rate);
        let highest = rates.iter().flatten().max().copied();
        frame.render_widget(Line::raw(latest).right_aligned(), bottom(now));
        let peak_text = highest.map_or_else(|| "-".into(), rate);
        frame.render_widget(Line::raw(peak_text).right_aligned(), bottom(peak));
        // Scale the bars of each traffic source separately. On a common scale, the traffic of a slow uplink would be
        // invisible next to the traffic served from memory.
        let samples = resample_rates(rates, usize::from(bars.width));
        let peak_sample = samples.iter().flatten().max().copied().unwrap_or(0).max(1);
        let sparkline = Sparkline::default()
            .data(&samples)
            .max(peak_sample)
            .bar_set(theme.chart_bar_symbols())
            .absent_value_symbol(" ");
        frame.render_widget(sparkline.style(theme.foreground_style(colour)), bars);
    }
}

/// Splits a row of the traffic chart into the areas for the label and bars, the current rate and the peak rate.
fn split_chart_row(area: Rect) -> [Rect; 3] {
    Layout::horizontal([Constraint::Min(0), Constraint::Length(CHART_RATE_WIDTH), Constraint::Length(CHART_RATE_WIDTH)])
        .areas(area)
}

/// Resamples the rates to `width` values, each of which is the mean of the rates that it covers.
fn resample_rates(rates: &[Option<u64>], width: usize) -> Vec<Option<u64>> {
    let len = rates.len();
    if len == 0 || width == 0 {
        return Vec::new();
    }
    let mean = |column: usize| {
        let from = column * len / width;
        let to = ((column + 1) * len).div_ceil(width).clamp(from + 1, len);
        let known: Vec<u64> = rates[from..to].iter().copied().flatten().collect();
        (!known.is_empty()).then(|| known.iter().sum::<u64>() / known.len() as u64)
    };
    (0..width).map(mean).collect()
}

fn panel_tabs_line(model: &ViewState, snapshot: &StatusSnapshot) -> Line<'static> {
    let tab = |panel: Panel| {
        let count = match (panel, PanelTable::row_count(panel, snapshot)) {
            (Panel::Prefetcher, _) | (_, 0) => String::new(),
            (_, count) => format!(" {count}"),
        };
        let text = format!(" {}{count} ", panel.title());
        // Brackets mark the selected tab on terminals that do not support text styles.
        let text = if panel == model.panel { format!("[{}]", text.trim()) } else { text };
        Span::styled(text, if panel == model.panel { BOLD.patch(REVERSED) } else { Style::new() })
    };
    Panel::ALL.into_iter().map(tab).collect::<Vec<_>>().into()
}

/// Draws the table of the selected tab (a panel) with the details of its selected row, followed by as many other panels
/// as fit.
fn draw_panels(
    frame: &mut Frame<'_>,
    area: Rect,
    detail: Rect,
    model: &ViewState,
    snapshot: &StatusSnapshot,
    now: Timestamp,
    theme: Theme,
) {
    /// The number of terminal lines that an additional panel needs: a gap, a heading, the column titles and one row.
    const PANEL_HEIGHT_MIN: u16 = 4;
    let table_of = |panel: Panel| PanelTable::for_panel(panel, snapshot, now).sorted(model.panel_state(panel));
    let below = |area: Rect, used: u16| Rect { y: area.y + used, height: area.height - used, ..area };
    let selected_table = table_of(model.panel);
    let state = model.panel_state(model.panel);
    let mut free = match selected_table.rows.len().checked_sub(1) {
        Some(last) => {
            let selected = state.row.min(last);
            let used = draw_table(frame, area, &selected_table, state, Some(selected), theme);
            let detail_line = format!("{}/{}  {}", selected + 1, last + 1, selected_table.rows[selected].detail);
            frame.render_widget(Line::styled(truncate(&detail_line, usize::from(detail.width)), DIM), detail);
            below(area, used)
        }
        None => {
            frame.render_widget(Line::styled(selected_table.empty_message, DIM), area);
            below(area, 1)
        }
    };
    for panel in Panel::ALL.into_iter().filter(|panel| *panel != model.panel) {
        let table = table_of(panel);
        if table.rows.is_empty() || free.height < PANEL_HEIGHT_MIN {
            continue;
        }
        free = below(free, 1);
        frame.render_widget(Line::styled(panel.title(), BOLD), free);
        free = below(free, 1);
        let used = draw_table(frame, free, &table, model.panel_state(panel), None, theme);
        free = below(free, used);
    }
}

/// Draws a table and returns the number of lines that it used.
fn draw_table(
    frame: &mut Frame<'_>,
    area: Rect,
    table: &PanelTable,
    state: PanelState,
    selected: Option<usize>,
    theme: Theme,
) -> u16 {
    let widths = column_widths(table, state.sort, usize::from(area.width));
    let mut lines = vec![Line::styled(column_titles(table, &widths, state.sort, state.is_reversed), DIM)];
    let visible_rows = usize::from(area.height.saturating_sub(1));
    // Scroll so that the selected row is visible, and centred where possible.
    let first =
        selected.unwrap_or(0).saturating_sub(visible_rows / 2).min(table.rows.len().saturating_sub(visible_rows));
    for (i, line) in table.rows.iter().enumerate().skip(first).take(visible_rows) {
        let cells = line.cells.iter().zip(table.columns).zip(&widths);
        let cells: Vec<String> =
            cells.map(|((cell, column), width)| align_cell(cell.text(), *column, *width)).collect();
        let style = theme.severity_style(line.severity);
        lines.push(Line::styled(cells.join("  "), if selected == Some(i) { style.patch(REVERSED) } else { style }));
    }
    let used = u16::try_from(lines.len()).unwrap_or(u16::MAX).min(area.height);
    frame.render_widget(Paragraph::new(lines), area);
    used
}

/// Returns the width of each column. If the table is too wide, the widest text columns are shrunk first.
fn column_widths(table: &PanelTable, sort: Option<usize>, available_width: usize) -> Vec<usize> {
    let natural = |(i, column): (usize, &Column)| {
        let cells = table.rows.iter().map(|line| text_width(line.cells[i].text()));
        let title = column.title().len() + if sort == Some(i) { 2 } else { 0 };
        cells.max().unwrap_or(0).max(title)
    };
    let mut widths: Vec<usize> = table.columns.iter().enumerate().map(natural).collect();
    let gaps = 2 * table.columns.len().saturating_sub(1);
    while widths.iter().sum::<usize>() + gaps > available_width {
        let texts = widths.iter_mut().zip(table.columns).filter(|(_, column)| matches!(column, Column::Text(_)));
        match texts.map(|(width, _)| width).max() {
            Some(width) if *width > TEXT_COLUMN_WIDTH_MIN => *width -= 1,
            _ => break,
        }
    }
    widths
}

/// Formats the column titles, with a marker on the sort column.
fn column_titles(table: &PanelTable, widths: &[usize], sort: Option<usize>, is_reversed: bool) -> String {
    let sign = if is_reversed { " ^" } else { " v" };
    let title = |(i, (column, width)): (usize, (&Column, &usize))| {
        let sign = if sort == Some(i) { sign } else { "" };
        align_cell(&format!("{}{sign}", column.title()), *column, *width)
    };
    let titles: Vec<String> = table.columns.iter().zip(widths).enumerate().map(title).collect();
    titles.join("  ")
}

fn align_cell(text: &str, column: Column, width: usize) -> String {
    let text = truncate(text, width);
    match column {
        Column::Text(_) => format!("{text:<width$}"),
        Column::Number(_) => format!("{text:>width$}"),
    }
}

const HELP_LINES: [&str; 11] = [
    "q, Esc, Ctrl-C      quit",
    "Tab, Left, Right    next or previous panel",
    "1 to 7              go to a panel",
    "Up, Down, Page Up,  select a row; its details are",
    "Page Down, Home,    shown below the table",
    "End, j, k",
    "s                   sort by the next column",
    "r                   reverse the sort order",
    "t                   change the chart time span",
    "Ctrl-Z              suspend",
    "any key             close this help",
];

fn draw_help(frame: &mut Frame<'_>, area: Rect) {
    let width = HELP_LINES.iter().map(|line| line.len()).max().unwrap_or(0) as u16 + 4;
    let height = HELP_LINES.len() as u16 + 2;
    let centred = Rect {
        x: area.x + area.width.saturating_sub(width) / 2,
        y: area.y + area.height.saturating_sub(height) / 2,
        width: width.min(area.width),
        height: height.min(area.height),
    };
    frame.render_widget(Clear, centred);
    let text: Vec<Line<'_>> = HELP_LINES.iter().map(|line| Line::raw(*line)).collect();
    let border = ratatui::widgets::Block::bordered().border_set(ratatui::symbols::border::Set {
        top_left: "+",
        top_right: "+",
        bottom_left: "+",
        bottom_right: "+",
        vertical_left: "|",
        vertical_right: "|",
        horizontal_top: "-",
        horizontal_bottom: "-",
    });
    frame.render_widget(Paragraph::new(text).block(border.title(" Keys ")), centred);
}
