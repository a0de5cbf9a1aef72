//! Renders a table as lines of text for a terminal.

use std::collections::BTreeMap;

use imirror_telemetry::text::replace_control_characters;
use unicode_truncate::UnicodeTruncateStr;
use unicode_width::UnicodeWidthStr;

use super::{Cell, Table};

const COLUMN_GAP: &str = "  ";

/// The columns of a table that fit into a terminal, and their widths.
pub struct TextLayout<'a> {
    table: &'a Table,
    headings: Vec<String>,
    /// The width of each shown column, by its index in the table.
    widths: BTreeMap<usize, usize>,
}

impl Table {
    /// Formats the table for a terminal that has `width` columns. One long name does not displace the other columns.
    pub fn to_text(&self, width: usize) -> String {
        let layout = TextLayout::new(self, width, width / 2, None);
        let rows: String = self.rows.iter().map(|row| layout.format_row(row) + "\n").collect();
        let hint = if layout.widths.len() < self.columns.len() { "(For all columns, add `| cat`.)\n" } else { "" };
        format!("{}\n{rows}{hint}", layout.format_headings())
    }
}

impl<'a> TextLayout<'a> {
    /// Makes each column as wide as its widest cell. A table that is wider than `width` loses its minor columns, the
    /// last one first, and then the ends of its longest cells. No column is dropped to give another one more than
    /// `kept_width`. `sort` is the index of a column that is always shown, and a mark for its heading.
    pub fn new(table: &'a Table, width: usize, kept_width: usize, sort: Option<(usize, &str)>) -> Self {
        let mut headings = Vec::new();
        let mut widths = BTreeMap::new();
        let mut optional = Vec::new();
        for (i, column) in table.columns.iter().enumerate() {
            let mut heading = column.heading().to_uppercase();
            match sort {
                Some((sorted, mark)) if sorted == i => heading += mark,
                _ if column.is_minor() => optional.push(i),
                _ => {}
            }
            let cells = table.rows.iter().map(|row| printable_text(&row[i]).width());
            widths.insert(i, cells.fold(heading.len(), usize::max));
            headings.push(heading);
        }

        let is_too_wide = |widths: &BTreeMap<usize, usize>, column_width_max: usize| {
            let cells: usize = widths.values().map(|width| column_width_max.min(*width)).sum();
            cells + COLUMN_GAP.len() * widths.len().saturating_sub(1) > width
        };
        while is_too_wide(&widths, kept_width)
            && let Some(column) = optional.pop()
        {
            widths.remove(&column);
        }
        while is_too_wide(&widths, usize::MAX)
            && let Some(widest @ 2..) = widths.values_mut().max()
        {
            *widest -= 1;
        }
        Self { table, headings, widths }
    }

    pub fn format_headings(&self) -> String {
        self.format_line(|column| self.headings[column].clone())
    }

    pub fn format_row(&self, row: &[Cell]) -> String {
        self.format_line(|column| printable_text(&row[column]))
    }

    /// Describes the parts of `row` that its line does not show: truncated cells, notes and dropped columns.
    pub fn describe_omitted_parts(&self, row: &[Cell]) -> String {
        let mut parts = Vec::new();
        for (i, (column, cell)) in self.table.columns.iter().zip(row).enumerate() {
            if cell.text.width() > self.widths.get(&i).copied().unwrap_or(0) {
                parts.push(format!("{}: {}", column.heading(), cell.text));
            }
            if !cell.note.is_empty() {
                parts.push(cell.note.clone());
            }
        }
        replace_control_characters(&parts.join(COLUMN_GAP))
    }

    fn format_line(&self, text_of_column: impl Fn(usize) -> String) -> String {
        let align = |(&column, &width): (&usize, &usize)| {
            let text = truncate(&text_of_column(column), width);
            let padding = " ".repeat(width.saturating_sub(text.width()));
            if self.table.columns[column].is_number() { padding + &text } else { text + &padding }
        };
        self.widths.iter().map(align).collect::<Vec<_>>().join(COLUMN_GAP).trim_end().to_owned()
    }
}

fn printable_text(cell: &Cell) -> String {
    if cell.text.is_empty() { "-".into() } else { replace_control_characters(&cell.text) }
}

/// Truncates `text` to `width` terminal columns, ending it with `..` if anything was removed.
pub fn truncate(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let (start, _) = text.unicode_truncate(width.saturating_sub(2));
    if start.is_empty() { String::new() } else { format!("{start}..") }
}

#[cfg(test)]
mod tests {
    use super::super::Column::{self, Minor, MinorText, Terminal, Text};
    use super::*;

    fn table(columns: &[Column], row: &[&str]) -> Table {
        Table::new("Example", columns, [row.iter().map(|text| Cell::text(text)).collect()])
    }

    #[test]
    fn narrow_terminal_drops_minor_columns_from_the_right_and_then_truncates() {
        let table = table(&[Text("A"), Minor("Bb"), MinorText("C")], &["xxxxxx", "1", ""]);
        assert_eq!(table.to_text(13), "A       BB  C\nxxxxxx   1  -\n");
        assert_eq!(table.to_text(12), "A       BB\nxxxxxx   1\n(For all columns, add `| cat`.)\n");
        assert!(table.to_text(5).starts_with("A\nxxx..\n"));
    }

    #[test]
    fn sort_column_is_kept_and_omitted_parts_are_described() {
        let table = table(&[Text("A"), MinorText("B"), MinorText("C")], &["xxxxxx", "y", "z"]);
        let layout = TextLayout::new(&table, 9, 4, Some((2, " v")));
        assert_eq!([layout.format_headings(), layout.format_row(&table.rows[0])], ["A     C v", "xx..  z"]);
        assert_eq!(layout.describe_omitted_parts(&table.rows[0]), "A: xxxxxx  B: y");
    }

    #[test]
    fn wide_characters_keep_the_columns_aligned() {
        let table = table(&[Text("A"), Text("B")], &["図書館", "1"]);
        assert_eq!([table.to_text(9), table.to_text(8)], ["A       B\n図書館  1\n", "A      B\n図..   1\n"]);
    }

    #[test]
    fn hidden_column_is_never_shown_and_terminal_column_only_as_text() {
        let table = table(&[Text("A"), Text("B").shown_if(false), Terminal("C"), Text("D")], &["1", "2", "3", "4"]);
        assert_eq!(table.to_text(80), "A  C  D\n1  3  4\n");
        assert!(table.render().into_string().contains("<tr><th scope=row>1</th><td>4</td></tr>"));
    }
}
