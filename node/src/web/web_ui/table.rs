//! Renders accessible tables. Cells with a unit also carry their exact value, by which `page.js` sorts the rows.

use std::time::Duration;

use super::markup::{Markup, format_bytes, format_number, format_percent, html};
use crate::family::display_name;
use crate::telemetry::text::{format_rough_duration, shorten_for_display};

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
    /// A text column that is hidden on narrow screens.
    MinorText(&'a str),
    /// A column whose text can wrap, and that is hidden on narrow screens.
    MinorProse(&'a str),
}

#[derive(Debug, Clone)]
pub(super) struct Cell {
    markup: Markup,
    value: Option<u64>,
}

/// A builder for an HTML table.
pub(super) struct Table<'a> {
    caption: &'a str,
    columns: Vec<Column<'a>>,
    body: Markup,
    footer: Markup,
    omitted_rows: usize,
    /// Set if the node has sorted the rows. `page.js` does not sort such a table.
    sorting: Option<SortingOnNode>,
}

/// The order of a table that is too long to send to the browser, and is therefore sorted by the node.
pub(super) struct SortingOnNode {
    /// The index of the column by which the rows are sorted.
    pub(super) column: usize,
    pub(super) is_ascending: bool,
    /// The escaped URL to which each column heading links.
    pub(super) links: Vec<Markup>,
}

impl Cell {
    pub(super) fn from_html(markup: Markup) -> Self {
        Self { markup, value: None }
    }

    pub(super) fn text(text: &str) -> Self {
        Self::from_html(html!("{}", text))
    }

    /// Sets the value by which the cell is sorted.
    pub(super) fn with_sort_value(self, value: u64) -> Self {
        Self { value: Some(value), ..self }
    }

    pub(super) fn unknown_value() -> Self {
        Self::text("–").with_sort_value(0)
    }

    pub(super) fn formatted_number(count: u64) -> Self {
        Self::text(&format_number(count)).with_sort_value(count)
    }

    pub(super) fn formatted_size(bytes: u64) -> Self {
        Self::text(&format_bytes(bytes)).with_sort_value(bytes)
    }

    pub(super) fn percent(fraction: Option<f64>) -> Self {
        Self::text(&format_percent(fraction)).with_sort_value((fraction.unwrap_or(0.0) * 1e4) as u64)
    }

    pub(super) fn time_ago(age: Duration) -> Self {
        Self::from_html(html!("{} ago", format_rough_duration(age))).with_sort_value(age.as_secs())
    }

    /// Creates a cell with the file name from `url`, followed by the URL's directory in small print.
    pub(super) fn file_name_and_directory(url: &str) -> Self {
        Self::from_html(html!("{}{}", shorten_for_display(&display_name(url)), render_url_directory(url)))
    }

    /// Creates a cell with a short label on a coloured background. `style` is the CSS class: `good`, `warn` or empty.
    pub(super) fn badge(label: &str, style: &str) -> Self {
        Self::from_html(html!("<span class=\"tag {}\">{}</span>", style, label))
    }
}

/// Renders the directory of `url` in small print, or nothing if `url` has none.
pub(super) fn render_url_directory(url: &str) -> Markup {
    let directory = url.split('?').next().and_then(|url| url.rsplit_once('/'));
    directory
        .map_or_else(Markup::default, |(dir, _)| html!("<small class=directory>{}/</small>", shorten_for_display(dir)))
}

impl<'a> Column<'a> {
    fn heading_and_css_class(self) -> (&'a str, Markup) {
        match self {
            Self::Text(heading) => (heading, Markup::default()),
            Self::Prose(heading) => (heading, html!(" class=prose")),
            Self::Number(heading) => (heading, html!(" class=number")),
            Self::MinorText(heading) => (heading, html!(" class=minor")),
            Self::MinorProse(heading) => (heading, html!(" class=\"prose minor\"")),
            Self::Minor(heading) => (heading, html!(" class=\"number minor\"")),
        }
    }
}

impl<'a> Table<'a> {
    pub(super) fn new(caption: &'a str, columns: &[Column<'a>]) -> Self {
        let (body, footer) = Default::default();
        Self { caption, columns: columns.into(), body, footer, omitted_rows: 0, sorting: None }
    }

    /// Appends `column` if `is_shown`. Otherwise, each row's cell for that column is ignored.
    pub(super) fn with_column_if(mut self, is_shown: bool, column: Column<'a>) -> Self {
        self.columns.extend(is_shown.then_some(column));
        self
    }

    /// Fills the table with the first `limit` of `rows`. If there are more rows, their number is shown below the table.
    pub(super) fn with_rows(mut self, limit: usize, rows: impl ExactSizeIterator<Item = Vec<Cell>>) -> Self {
        self.omitted_rows = rows.len().saturating_sub(limit);
        self.body = rows.take(limit).map(|cells| self.render_row(None, &cells)).collect();
        self
    }

    /// Adds a row that stays at the end when the table is sorted.
    pub(super) fn with_footer_row(mut self, class: &str, cells: &[Cell]) -> Self {
        let row = self.render_row(Some(class), cells);
        self.footer += row;
        self
    }

    pub(super) fn sorted_on_node(self, sorting: SortingOnNode) -> Self {
        Self { sorting: Some(sorting), ..self }
    }

    /// Renders the table, or nothing if it has no rows.
    pub(super) fn render(self) -> Markup {
        let Self { caption, columns, body, footer, omitted_rows, sorting } = self;
        if body.is_empty() && footer.is_empty() {
            return Markup::default();
        }
        let heading = |(i, column): (usize, &Column<'_>)| {
            let (heading, class) = column.heading_and_css_class();
            let order = (sorting.as_ref().filter(|sorting| sorting.column == i))
                .map(|sorting| html!(" aria-sort={}", if sorting.is_ascending { "ascending" } else { "descending" }));
            let heading = match sorting.as_ref().and_then(|sorting| sorting.links.get(i)) {
                Some(link) => html!("<a href=\"{}\">{}</a>", link, heading),
                None => html!("{}", heading),
            };
            html!("<th scope=col{}{}>{}</th>", class, order, heading)
        };
        html!(
            "<div class=rows><table id={id}-table{class}><caption class=unseen>{caption}</caption>\
             <thead><tr>{headings}</tr></thead><tbody>{body}</tbody><tfoot>{footer}</tfoot></table></div>{more}",
            id = caption.to_lowercase().replace(' ', "-"),
            class = sorting.is_none().then_some(" class=sortable"),
            caption = caption,
            headings = columns.iter().enumerate().map(heading).collect::<Markup>(),
            body = body,
            footer = footer,
            more = render_omitted_count(omitted_rows),
        )
    }

    fn render_row(&self, class: Option<&str>, cells: &[Cell]) -> Markup {
        let cell = |(i, (column, Cell { markup, value })): (usize, (&Column<'_>, &Cell))| {
            let value = value.map(|value| html!(" data-value={}", value));
            match i {
                0 => html!("<th scope=row{}>{}</th>", value, markup),
                _ => html!("<td{}{}>{}</td>", column.heading_and_css_class().1, value, markup),
            }
        };
        let cells: Markup = self.columns.iter().zip(cells).enumerate().map(cell).collect();
        html!("<tr{}>{}</tr>", class.map(|class| html!(" class={}", class)), cells)
    }
}

/// Renders the number of entries that a list or table leaves out, if there are any.
pub(super) fn render_omitted_count(count: usize) -> Option<Markup> {
    (count > 0).then(|| html!("<p class=more>and {} more</p>", format_number(count as u64)))
}
