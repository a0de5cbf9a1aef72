//! The tables of the web UI and the command line. The module of each subject defines its tables once. This module
//! renders them as accessible HTML, and `text` renders them for a terminal.

pub mod text;

use std::time::Duration;

use imirror_content::family::display_name;
use imirror_telemetry::text::{format_rough_duration, shorten_for_display};

use super::markup::{Markup, format_bytes, format_number, format_percent, html};

/// Maximum number of rows in a full-size table of the web UI. For further rows, the table shows only their number.
pub(super) const TABLE_ROWS_MAX: usize = 1000;

/// A table whose rows each have one cell for every column. In HTML, the first cell is the row's heading.
pub struct Table {
    caption: &'static str,
    pub columns: Vec<Column>,
    pub rows: Vec<Vec<Cell>>,
    /// The rows that stay at the end of an HTML table when it is sorted, each with its CSS class.
    footer: Vec<(&'static str, Vec<Cell>)>,
    /// Set if the node has sorted the rows. `page.js` does not sort such a table.
    sorting: Option<SortingOnNode>,
}

impl Table {
    /// Creates a table without the hidden ones among `columns`, and without their cells.
    pub fn new(caption: &'static str, columns: &[Column], rows: impl IntoIterator<Item = Vec<Cell>>) -> Self {
        let rows = rows.into_iter().collect();
        let mut table = Self { caption, columns: columns.into(), rows, footer: Vec::new(), sorting: None };
        table.remove_columns(|column| matches!(column, Column::Hidden));
        table
    }

    /// Keeps only the first `count` rows, without showing how many others there were.
    pub fn truncated(mut self, count: usize) -> Self {
        self.rows.truncate(count);
        self
    }

    /// Adds a row that stays at the end when the table is sorted. `cells` fill its first HTML columns.
    pub(super) fn with_footer_row(mut self, class: &'static str, cells: Vec<Cell>) -> Self {
        self.footer.push((class, cells));
        self
    }

    pub(super) fn sorted_on_node(self, sorting: SortingOnNode) -> Self {
        Self { sorting: Some(sorting), ..self }
    }

    /// Renders the table, or nothing if it has no rows.
    pub(super) fn render(self) -> Markup {
        self.render_first(TABLE_ROWS_MAX)
    }

    /// Renders the first `limit` rows. If there are more rows, their number is shown below the table.
    pub(super) fn render_first(mut self, limit: usize) -> Markup {
        if self.rows.is_empty() && self.footer.is_empty() {
            return Markup::default();
        }
        self.remove_columns(|column| matches!(column, Column::Terminal(_)));

        let sorting = self.sorting.as_ref();
        let heading = |(i, column): (usize, &Column)| {
            let order = (sorting.filter(|sorting| sorting.column == i))
                .map(|sorting| html!(" aria-sort={}", if sorting.is_ascending { "ascending" } else { "descending" }));
            let heading = match sorting.and_then(|sorting| sorting.links.get(i)) {
                Some(link) => html!("<a href=\"{}\">{}</a>", link, column.heading()),
                None => html!("{}", column.heading()),
            };
            html!("<th scope=col{}{}>{}</th>", class_attribute(*column), order, heading)
        };
        let row = |cells: &Vec<Cell>| html!("<tr>{}</tr>", self.render_cells(cells));
        let footer_row =
            |(class, cells): &(&str, Vec<Cell>)| html!("<tr class={}>{}</tr>", class, self.render_cells(cells));
        html!(
            "<div class=rows><table id={id}-table{class}><caption class=unseen>{caption}</caption>\
             <thead><tr>{headings}</tr></thead><tbody>{body}</tbody><tfoot>{footer}</tfoot></table></div>{more}",
            id = self.caption.to_lowercase().replace(' ', "-"),
            class = sorting.is_none().then_some(" class=sortable"),
            caption = self.caption,
            headings = self.columns.iter().enumerate().map(heading).collect::<Markup>(),
            body = self.rows.iter().take(limit).map(row).collect::<Markup>(),
            footer = self.footer.iter().map(footer_row).collect::<Markup>(),
            more = render_omitted_count(self.rows.len().saturating_sub(limit)),
        )
    }

    fn render_cells(&self, cells: &[Cell]) -> Markup {
        let render = |(i, (column, cell)): (usize, (&Column, &Cell))| {
            let value = cell.value.map(|value| html!(" data-value={}", value));
            match i {
                0 => html!("<th scope=row{}>{}</th>", value, cell.markup),
                _ => html!("<td{}{}>{}</td>", class_attribute(*column), value, cell.markup),
            }
        };
        self.columns.iter().zip(cells).enumerate().map(render).collect()
    }

    fn remove_columns(&mut self, is_removed: fn(Column) -> bool) {
        while let Some(i) = self.columns.iter().position(|column| is_removed(*column)) {
            self.columns.remove(i);
            for row in &mut self.rows {
                row.remove(i);
            }
        }
    }
}

fn class_attribute(column: Column) -> Markup {
    match column {
        Column::Text(_) | Column::Terminal(_) | Column::Hidden => Markup::default(),
        Column::Prose(_) => html!(" class=prose"),
        Column::Number(_) => html!(" class=number"),
        Column::MinorText(_) => html!(" class=minor"),
        Column::MinorProse(_) => html!(" class=\"prose minor\""),
        Column::Minor(_) => html!(" class=\"number minor\""),
    }
}

/// Renders the number of entries that a list or table leaves out, if there are any.
pub(super) fn render_omitted_count(count: usize) -> Option<Markup> {
    (count > 0).then(|| html!("<p class=more>and {} more</p>", format_number(count as u64)))
}

/// The order of a table that is too long to send to the browser, and is therefore sorted by the node.
pub(super) struct SortingOnNode {
    /// The index of the HTML column by which the rows are sorted.
    pub(super) column: usize,
    pub(super) is_ascending: bool,
    /// The escaped URL to which each column heading links.
    pub(super) links: Vec<Markup>,
}

/// The heading and style of a table column. A minor column is left out on a narrow screen or terminal.
#[derive(Debug, Clone, Copy)]
pub enum Column {
    Text(&'static str),
    /// A column whose text can wrap over several lines in HTML.
    Prose(&'static str),
    Number(&'static str),
    /// A minor numeric column.
    Minor(&'static str),
    MinorText(&'static str),
    MinorProse(&'static str),
    /// A minor text column that HTML omits, usually because another cell has the same text in small print.
    Terminal(&'static str),
    Hidden,
}

impl Column {
    pub(super) fn shown_if(self, is_shown: bool) -> Self {
        if is_shown { self } else { Self::Hidden }
    }

    pub(super) fn heading(self) -> &'static str {
        match self {
            Self::Text(heading) | Self::Prose(heading) | Self::Number(heading) => heading,
            Self::Minor(heading) | Self::MinorText(heading) | Self::MinorProse(heading) => heading,
            Self::Terminal(heading) => heading,
            Self::Hidden => "",
        }
    }

    fn is_minor(self) -> bool {
        !matches!(self, Self::Text(_) | Self::Prose(_) | Self::Number(_))
    }

    fn is_number(self) -> bool {
        matches!(self, Self::Number(_) | Self::Minor(_))
    }
}

/// Determines the colour of a badge, and of a row in `imirror top`. The text must convey the severity too, because not
/// every terminal has colours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    #[default]
    Plain,
    Good,
    Warning,
    Bad,
}

#[derive(Debug, Clone, Default)]
pub struct Cell {
    /// The content for a terminal, which can still contain control characters. It is empty if the value is unknown.
    pub text: String,
    /// The details that `imirror top` shows while the row is selected.
    note: String,
    markup: Markup,
    /// The exact value of a cell with a unit, by which the rows are sorted.
    pub value: Option<u64>,
    pub severity: Severity,
}

impl Cell {
    pub fn text(text: &str) -> Self {
        Self::new(text, html!("{}", text))
    }

    /// Creates a cell that has `text` in a terminal and `markup` in the web UI.
    pub(super) fn new(text: &str, markup: Markup) -> Self {
        Self { text: text.into(), markup, ..Self::default() }
    }

    /// Creates a cell of a table that only the web UI shows.
    pub(super) fn from_html(markup: Markup) -> Self {
        Self::new("", markup)
    }

    pub(super) fn unknown_value() -> Self {
        Self::from_html(html!("–")).with_sort_value(0)
    }

    pub(super) fn optional_text(text: Option<&str>) -> Self {
        Self::new(text.unwrap_or_default(), html!("{}", text.unwrap_or("–")))
    }

    pub(super) fn formatted_number(count: u64) -> Self {
        Self::text(&format_number(count)).with_sort_value(count)
    }

    pub(super) fn formatted_size(bytes: u64) -> Self {
        Self::text(&format_bytes(bytes)).with_sort_value(bytes)
    }

    pub(super) fn formatted_rate(bytes_per_second: u64) -> Self {
        Self::text(&format!("{}/s", format_bytes(bytes_per_second))).with_sort_value(bytes_per_second)
    }

    pub(super) fn percent(fraction: f64) -> Self {
        Self::text(&format_percent(Some(fraction))).with_sort_value((fraction * 1e4) as u64)
    }

    pub(super) fn time_ago(age: Duration) -> Self {
        Self::text(&format!("{} ago", format_rough_duration(age))).with_sort_value(age.as_secs())
    }

    /// Creates a cell with the file name from `url`, followed by the URL's directory in small print.
    pub(super) fn file_name_and_directory(url: &str) -> Self {
        Self::text(&shorten_for_display(&display_name(url))).with_directory_of(url)
    }

    /// Creates a cell with a short label on a coloured background.
    pub(super) fn badge(label: &str, severity: Severity) -> Self {
        Self::text(label).into_badge(severity)
    }

    pub(super) fn into_badge(self, severity: Severity) -> Self {
        let class = match severity {
            Severity::Plain => "",
            Severity::Good => "good",
            Severity::Warning | Severity::Bad => "warn",
        };
        Self { markup: html!("<span class=\"tag {}\">{}</span>", class, self.markup), severity, ..self }
    }

    pub(super) fn with_sort_value(self, value: u64) -> Self {
        Self { value: Some(value), ..self }
    }

    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Adds `note` in small print.
    pub(super) fn with_note(self, note: &str) -> Self {
        Self { note: note.into(), markup: self.markup + html!("<small>{}</small>", note), ..self }
    }

    /// Adds the directory of `url` in small print, if it has one.
    pub(super) fn with_directory_of(self, url: &str) -> Self {
        let Some((directory, _)) = url.split('?').next().and_then(|url| url.rsplit_once('/')) else { return self };
        let note = shorten_for_display(directory) + "/";
        Self { markup: self.markup + html!("<small class=directory>{}</small>", note), note, ..self }
    }

    pub(super) fn into_markup(self) -> Markup {
        self.markup
    }
}
