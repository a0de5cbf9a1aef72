//! Draws the screen of `imirror top` from the view state. The layout fits a terminal of 80 columns and 24 lines, and
//! larger terminals get a taller chart and more rows. Information is never conveyed by colour alone.

use crossterm::style::{Color, StyledContent, Stylize, style};
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::ChartTimeSpan;
use imirror_telemetry::status::DailyAndAllTimeTraffic;
use imirror_telemetry::text::replace_control_characters;
use imirror_web::web_ui::table::text::TextLayout;
use imirror_web::web_ui::table::{Severity, Table};
use unicode_truncate::UnicodeTruncateStr;

use super::model::{PanelState, StatusSnapshot, ViewState};
use super::panels::PANELS;
use crate::cli::screen::{format_bytes, format_duration, format_percent, truncate};

/// The minimum terminal size for a readable screen.
const TERMINAL_WIDTH_MIN: usize = 40;
const TERMINAL_HEIGHT_MIN: usize = 10;

/// The lines that the panels always get: the tabs, the column headings, two rows, and the selected row's details.
const PANELS_HEIGHT_MIN: usize = 5;

/// A table's longest cells are truncated to this width before it loses a column.
const KEPT_COLUMN_WIDTH: usize = 20;

const KEY_HINTS: &str = "q quit  tab panel  up/down row  s sort  r reverse  t time  ? help";

/// One line of the screen, in pieces that each have one style. Its text is not yet safe to print.
#[derive(Clone, Default)]
struct Line(Vec<StyledContent<String>>);

impl Line {
    fn of(piece: StyledContent<String>) -> Self {
        Self(vec![piece])
    }

    /// Returns the text and the escape sequences that display the line in at most `width` columns.
    fn encode(self, mut width: usize, theme: Theme) -> String {
        let mut encoded = String::new();
        for piece in self.0 {
            let mut style = *piece.style();
            if !theme.is_coloured {
                style.foreground_color = None;
            }
            let text = replace_control_characters(piece.content());
            let (text, used) = text.unicode_truncate(width);
            width = width.saturating_sub(used);
            encoded += &style.apply(text).to_string();
        }
        encoded
    }
}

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
}

/// Returns the `height` lines of the screen, ready to be printed.
pub(super) fn draw(model: &ViewState, now: Timestamp, theme: Theme, width: usize, height: usize) -> Vec<String> {
    let mut lines = if width < TERMINAL_WIDTH_MIN || height < TERMINAL_HEIGHT_MIN {
        vec![Line::of(style(format!("Window too small: need {TERMINAL_WIDTH_MIN}x{TERMINAL_HEIGHT_MIN}")))]
    } else if model.shows_help {
        HELP.lines().map(|line| Line::of(style(line.to_owned()))).collect()
    } else {
        monitor_lines(model, now, theme, width, height)
    };
    lines.resize(height, Line::default());
    lines.into_iter().map(|line| line.encode(width, theme)).collect()
}

fn monitor_lines(model: &ViewState, now: Timestamp, theme: Theme, width: usize, height: usize) -> Vec<Line> {
    let above_footer = height - 1;
    let mut lines = vec![header_line(model, now)];
    lines.extend(problem_lines(model, now).into_iter().map(|line| Line::of(line.dark_red().bold())));
    if let Some(snapshot) = &model.latest {
        lines.extend(summary_statistics_lines(snapshot, width));
        lines.extend(chart_lines(snapshot, model.span, theme, width, height));
        lines.truncate(above_footer - PANELS_HEIGHT_MIN);
        lines.extend(panel_lines(model, now, width, above_footer - lines.len()));
    }
    lines.resize(above_footer, Line::default());
    lines.push(Line::of(KEY_HINTS.to_owned().dim()));
    lines
}

fn header_line(model: &ViewState, now: Timestamp) -> Line {
    let state = match (&model.outage, &model.latest) {
        (Some(_), _) => "no response".to_owned().dark_red().bold(),
        (None, Some(_)) => "live".to_owned().dark_green(),
        (None, None) => style("connecting".to_owned()),
    };
    let Some(snapshot) = &model.latest else { return Line(vec!["imirror  ".to_owned().bold(), state]) };
    let node = &snapshot.status.node;
    let rest =
        format!("  imirror {}  {}  up {}  ", node.version, node.address, format_duration(now.since(node.started)));
    let note = if snapshot.status.details_hidden { "  (details need sudo)" } else { "" };
    Line(vec![node.name.clone().bold(), style(rest), state, style(note.to_owned())])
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
fn summary_statistics_lines(snapshot: &StatusSnapshot, width: usize) -> Vec<Line> {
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
        [format!("{name:<13}").dim(), style(format!("{text:<value_width$}"))]
    };
    statistics.chunks(2).map(|pair| Line(pair.iter().enumerate().flat_map(statistic_cell).collect())).collect()
}

/// The widths, in characters, of the label of a row in the traffic chart, and of the current and peak rates next to the
/// row's bars.
const CHART_LABEL_WIDTH: usize = 10;
const CHART_RATE_WIDTH: usize = 13;

/// The characters for a bar that fills from zero to eight eighths of a line.
const UNICODE_BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const ASCII_BARS: [char; 9] = [' ', '.', '.', ':', '-', '=', '+', '*', '#'];

/// Draws the traffic chart for a terminal of `width` columns and `height` lines.
fn chart_lines(snapshot: &StatusSnapshot, span: ChartTimeSpan, theme: Theme, width: usize, height: usize) -> Vec<Line> {
    let lines_per_source: u64 = match height {
        0..16 => return Vec::new(),
        16..34 => 1,
        34..46 => 2,
        _ => 3,
    };
    let title = match span {
        ChartTimeSpan::Hour => "Traffic by source, the last hour",
        ChartTimeSpan::Days => "Traffic by source, the last two days",
        ChartTimeSpan::Month => "Traffic by source, the last month",
    };
    let title_width = width - 2 * CHART_RATE_WIDTH;
    let rate_columns = |now: &str, peak: &str| format!("{now:>CHART_RATE_WIDTH$}{peak:>CHART_RATE_WIDTH$}");
    let mut lines =
        vec![Line(vec![format!("{title:title_width$.title_width$}").bold(), rate_columns("NOW", "PEAK").dim()])];

    let symbols = if theme.is_unicode { UNICODE_BARS } else { ASCII_BARS };
    let format_rate = |rate: Option<&u64>| rate.map_or_else(|| "-".into(), |rate| format!("{}/s", format_bytes(*rate)));
    for (name, colour, rates) in [
        ("upstream", Color::DarkYellow, &snapshot.series.upstream),
        ("peers", Color::DarkCyan, &snapshot.series.peers),
        ("disk", Color::DarkBlue, &snapshot.series.disk),
        ("memory", Color::DarkGreen, &snapshot.series.memory),
    ] {
        // The data for the previous time span would not match the title.
        let rates = if snapshot.span == span { &rates[..] } else { &[] };
        let latest = format_rate(rates.last().and_then(Option::as_ref));
        let peak = format_rate(rates.iter().flatten().max());
        // Scale the bars of each traffic source separately. On a common scale, the traffic of a slow uplink would be
        // invisible next to the traffic served from memory.
        let samples = resample_rates(rates, title_width - CHART_LABEL_WIDTH);
        let highest = samples.iter().copied().fold(1, u64::max);
        for level in (0..lines_per_source).rev() {
            let eighths =
                |sample: &u64| (sample.saturating_mul(8 * lines_per_source) / highest).saturating_sub(8 * level);
            let bars: String = samples.iter().map(|sample| symbols[eighths(sample).min(8) as usize]).collect();
            let (label, figures) = if level == 0 { (name, rate_columns(&latest, &peak)) } else { ("", String::new()) };
            lines.push(Line(vec![style(format!("{label:CHART_LABEL_WIDTH$}")), bars.with(colour), style(figures)]));
        }
    }
    lines
}

/// Resamples the rates to `width` values, each of which is the mean of the rates that it covers.
fn resample_rates(rates: &[Option<u64>], width: usize) -> Vec<u64> {
    let mean = |column: usize| {
        let covered = column * rates.len() / width..((column + 1) * rates.len()).div_ceil(width);
        let known: Vec<u64> = rates[covered].iter().copied().flatten().collect();
        known.iter().sum::<u64>() / known.len().max(1) as u64
    };
    (0..width).map(mean).collect()
}

/// Fills `height` lines with the tabs, the selected panel, as many other panels as fit, and the selected row's details.
fn panel_lines(model: &ViewState, now: Timestamp, width: usize, height: usize) -> Vec<Line> {
    /// The number of lines that an additional panel needs: a gap, a title, the column headings and one row.
    const PANEL_HEIGHT_MIN: usize = 4;
    let tables: Vec<Table> = (0..PANELS.len()).filter_map(|panel| model.table(panel, now)).collect();
    let above_details = height - 1;
    let mut lines = vec![tabs_line(&tables, model.panel)];
    let mut details = String::new();

    let table = &tables[model.panel];
    if let Some(last) = table.rows.len().checked_sub(1) {
        let state = model.panel_states[model.panel];
        let selected = state.row.min(last);
        let layout = lay_out(table, state, width);
        lines.extend(table_lines(table, &layout, Some(selected), above_details - lines.len()));
        details = format!("{}/{}  {}", selected + 1, last + 1, layout.describe_omitted_parts(&table.rows[selected]));
    } else {
        let is_hidden = model.latest.as_ref().is_some_and(|snapshot| snapshot.status.details_hidden);
        let message = if is_hidden { "Run `sudo imirror top` for details." } else { PANELS[model.panel].empty_message };
        lines.push(Line::of(message.to_owned().dim()));
    }

    for (panel, table) in tables.iter().enumerate() {
        if panel == model.panel || table.rows.is_empty() || lines.len() + PANEL_HEIGHT_MIN > above_details {
            continue;
        }
        lines.extend([Line::default(), Line::of(PANELS[panel].title.to_owned().bold())]);
        let layout = lay_out(table, model.panel_states[panel], width);
        lines.extend(table_lines(table, &layout, None, above_details - lines.len()));
    }
    lines.resize(above_details, Line::default());
    lines.push(Line::of(truncate(&details, width).dim()));
    lines
}

fn tabs_line(tables: &[Table], selected: usize) -> Line {
    let tab = |(i, table): (usize, &Table)| {
        let mut text = PANELS[i].title.to_owned();
        if PANELS[i].is_counted && !table.rows.is_empty() {
            text += &format!(" {}", table.rows.len());
        }
        // Brackets mark the selected tab on terminals that do not support text styles.
        if i == selected { format!("[{text}]").bold().reverse() } else { style(format!(" {text} ")) }
    };
    Line(tables.iter().enumerate().map(tab).collect())
}

fn lay_out(table: &Table, state: PanelState, width: usize) -> TextLayout<'_> {
    let mark = if state.is_reversed { " ^" } else { " v" };
    TextLayout::new(table, width, KEPT_COLUMN_WIDTH, state.sort.map(|column| (column, mark)))
}

/// Draws the headings and rows of a table in at most `height` lines.
fn table_lines(table: &Table, layout: &TextLayout<'_>, selected: Option<usize>, height: usize) -> Vec<Line> {
    let visible_rows = height - 1;
    // Scroll so that the selected row is visible, and centred where possible.
    let first =
        selected.unwrap_or(0).saturating_sub(visible_rows / 2).min(table.rows.len().saturating_sub(visible_rows));
    let mut lines = vec![Line::of(layout.format_headings().dim())];
    for (i, row) in table.rows.iter().enumerate().skip(first).take(visible_rows) {
        let text = layout.format_row(row);
        let text = match row.iter().map(|cell| cell.severity).max().unwrap_or_default() {
            Severity::Plain => style(text),
            Severity::Good => text.dark_green(),
            Severity::Warning => text.dark_yellow(),
            Severity::Bad => text.dark_red(),
        };
        lines.push(Line::of(if selected == Some(i) { text.reverse() } else { text }));
    }
    lines
}

const HELP: &str = "\
q, Esc, Ctrl-C      quit
Tab, Left, Right    next or previous panel
1 to 7              go to a panel
Up, Down, Page Up,  select a row; its details are
Page Down, Home,    shown below the table
End, j, k
s                   sort by the next column
r                   reverse the sort order
t                   change the chart time span
Ctrl-Z              suspend
any key             close this help";
