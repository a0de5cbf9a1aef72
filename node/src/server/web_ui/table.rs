//! Renders accessible tables. Cells with a unit also carry their exact value, by which `page.js` sorts the rows.

use std::time::Duration;

use super::markup::{HtmlEscaped, Markup, escape, format_bytes, format_number, format_percent};
use crate::family::display_name;
use crate::telemetry::text::format_rough_duration;

/// Maximum number of rows in a full-size table of the web UI. For further rows, the table shows only their number.
pub(super) const TABLE_ROWS_MAX: usize = 1000;

/// The heading and style of a table column. The cells of a table's first column are rendered as row headings.
#[derive(Debug, Clone, Copy)]
pub(super) enum Column<'a> {
    Text(&'a str),
    /// A column whose text can wrap over several lines.
    Prose(&'a str),
    Number(&'a str),
    /// A numeric column that is hidden on narrow screens.
    Minor(&'a str),
}

#[derive(Debug, Clone)]
pub(super) struct Cell {
    markup: Markup,
    value: Option<u64>,
}

/// A builder for an HTML table. The column headings and the caption are inserted without escaping, so they must not
/// contain untrusted text.
pub(super) struct Table<'a> {
    caption: &'a str,
    columns: Vec<Column<'a>>,
    body: Markup,
    footer: Markup,
    omitted_rows: usize,
    /// The column by which the node has sorted the rows, and the direction. `page.js` does not sort such a table.
    sorted_by: Option<(usize, &'static str)>,
}

impl Cell {
    /// Creates a cell from markup in which all untrusted text is already escaped.
    pub(super) fn from_html(markup: Markup) -> Self {
        Self { markup, value: None }
    }

    pub(super) fn text(text: &str) -> Self {
        Self::from_html(escape(text))
    }

    /// Sets the value by which the cell is sorted.
    pub(super) fn with_sort_value(self, value: u64) -> Self {
        Self { value: Some(value), ..self }
    }

    pub(super) fn unknown_value() -> Self {
        Self::text("–").with_sort_value(0)
    }

    pub(super) fn formatted_number(count: u64) -> Self {
        Self::from_html(format_number(count)).with_sort_value(count)
    }

    pub(super) fn formatted_size(bytes: u64) -> Self {
        Self::from_html(format_bytes(bytes)).with_sort_value(bytes)
    }

    pub(super) fn percent(fraction: Option<f64>) -> Self {
        Self::from_html(format_percent(fraction)).with_sort_value((fraction.unwrap_or(0.0) * 1e4) as u64)
    }

    pub(super) fn time_ago(age: Duration) -> Self {
        Self::from_html(format!("{} ago", format_rough_duration(age))).with_sort_value(age.as_secs())
    }

    /// Creates a cell with the file name from `url`, followed by the URL's directory in small print.
    pub(super) fn file_name_and_directory(url: &str) -> Self {
        Self::from_html(format!("{}{}", HtmlEscaped(&display_name(url)), render_url_directory(url)))
    }

    /// Creates a cell with a short label on a coloured background. `style` is the CSS class: `good`, `warn` or empty.
    pub(super) fn badge(label: &str, style: &str) -> Self {
        Self::from_html(format!("<span class=\"tag {style}\">{}</span>", HtmlEscaped(label)))
    }
}

/// Renders the directory of `url` in small print, or nothing if `url` has none.
pub(super) fn render_url_directory(url: &str) -> Markup {
    let directory = url.split('?').next().and_then(|url| url.rsplit_once('/'));
    directory.map_or_else(Markup::new, |(dir, _)| format!("<small class=directory>{}/</small>", HtmlEscaped(dir)))
}

impl<'a> Column<'a> {
    fn heading_and_css_class(self) -> (&'a str, &'static str) {
        match self {
            Self::Text(heading) => (heading, ""),
            Self::Prose(heading) => (heading, " class=prose"),
            Self::Number(heading) => (heading, " class=number"),
            Self::Minor(heading) => (heading, " class=\"number minor\""),
        }
    }
}

impl<'a> Table<'a> {
    pub(super) fn new(caption: &'a str, columns: &[Column<'a>]) -> Self {
        let (body, footer) = Default::default();
        Self { caption, columns: columns.into(), body, footer, omitted_rows: 0, sorted_by: None }
    }

    /// Appends `column` if `is_shown`. Otherwise, each row's cell for that column is ignored.
    pub(super) fn with_column_if(mut self, is_shown: bool, column: Column<'a>) -> Self {
        self.columns.extend(is_shown.then_some(column));
        self
    }

    /// Fills the table with the first `limit` of `rows`. If there are more rows, their number is shown below the table.
    pub(super) fn with_rows(mut self, limit: usize, rows: impl ExactSizeIterator<Item = Vec<Cell>>) -> Self {
        self.omitted_rows = rows.len().saturating_sub(limit);
        self.body = rows.take(limit).map(|cells| self.render_row("", &cells)).collect();
        self
    }

    /// Adds a row that stays at the end when the table is sorted.
    pub(super) fn with_footer_row(mut self, class: &str, cells: &[Cell]) -> Self {
        self.footer += &self.render_row(&format!(" class={class}"), cells);
        self
    }

    pub(super) fn marked_as_sorted_by(self, column: usize, is_ascending: bool) -> Self {
        Self { sorted_by: Some((column, if is_ascending { "ascending" } else { "descending" })), ..self }
    }

    /// Renders the table, or nothing if it has no rows.
    pub(super) fn render(self) -> Markup {
        let Self { caption, columns, body, footer, omitted_rows, sorted_by } = self;
        if body.is_empty() && footer.is_empty() {
            return Markup::new();
        }
        let heading = |(i, column): (usize, &Column<'_>)| {
            let (heading, class) = column.heading_and_css_class();
            let order = sorted_by.filter(|(sorted, _)| *sorted == i).map(|(_, order)| format!(" aria-sort={order}"));
            format!("<th scope=col{class}{}>{heading}</th>", order.unwrap_or_default())
        };
        let headings: Markup = columns.iter().enumerate().map(heading).collect();
        let id = caption.to_lowercase().replace(' ', "-");
        let class = if sorted_by.is_none() { " class=sortable" } else { "" };
        let more = match omitted_rows {
            0 => Markup::new(),
            rows => format!("<p class=more>and {} more</p>", format_number(rows as u64)),
        };
        format!(
            "<div class=rows><table id={id}-table{class}><caption class=unseen>{caption}</caption>\
             <thead><tr>{headings}</tr></thead><tbody>{body}</tbody><tfoot>{footer}</tfoot></table></div>{more}"
        )
    }

    fn render_row(&self, attributes: &str, cells: &[Cell]) -> Markup {
        let cell = |(i, (column, Cell { markup, value })): (usize, (&Column<'_>, &Cell))| {
            let value = value.map(|value| format!(" data-value={value}")).unwrap_or_default();
            match i {
                0 => format!("<th scope=row{value}>{markup}</th>"),
                _ => format!("<td{}{value}>{markup}</td>", column.heading_and_css_class().1),
            }
        };
        format!("<tr{attributes}>{}</tr>", self.columns.iter().zip(cells).enumerate().map(cell).collect::<Markup>())
    }
}
