//! Helpers for generating HTML: escaping, accessible tables and human-readable units.

use std::fmt::{self, Display, Write};
use std::time::Duration;

/// Maximum number of rows in a table. Further rows are only counted.
pub(super) const ROWS_MAX: usize = 50;

/// Number of rows that are visible until the user expands the table.
pub(super) const INITIAL_ROWS: usize = 5;

/// Maximum number of characters of untrusted text. Longer text is truncated.
const TEXT_MAX: usize = 300;

/// Truncates text and escapes it for use in an HTML element or a quoted attribute.
pub(super) struct HtmlEscaped<'a>(pub(super) &'a str);

impl Display for HtmlEscaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, c) in self.0.chars().enumerate() {
            match c {
                _ if i == TEXT_MAX => return f.write_char('…'),
                '&' => f.write_str("&amp;")?,
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '"' => f.write_str("&quot;")?,
                '\'' => f.write_str("&#39;")?,
                c => f.write_char(c)?,
            }
        }
        Ok(())
    }
}

/// HTML source. Untrusted text must be inserted only through [`HtmlEscaped`].
pub(super) type Markup = String;

pub(super) fn text(text: &str) -> Markup {
    HtmlEscaped(text).to_string()
}

/// Turns a command-line message into an HTML sentence. Text in backticks is rendered as code.
pub(super) fn sentence(words: &str) -> Markup {
    let words = text(words);
    let mut parts = words.split('`');
    let first = parts.next().unwrap_or_default();
    let begin = first.chars().next().map_or(0, char::len_utf8);
    let rest = parts.enumerate().map(|(i, part)| if i % 2 == 0 { format!("<code>{part}</code>") } else { part.into() });
    format!("{}{}{}.", first[..begin].to_uppercase(), &first[begin..], rest.collect::<Markup>())
}

/// The heading and style of a table column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Column {
    /// The subject of the row.
    Head(&'static str),
    Text(&'static str),
    Number(&'static str),
}

impl Column {
    fn name(self) -> &'static str {
        match self {
            Self::Head(name) | Self::Text(name) | Self::Number(name) => name,
        }
    }
}

/// Renders a table, or nothing if there are no rows. On narrow screens each row is shown as a block, so every cell
/// carries its column name, and ARIA roles preserve the table semantics.
pub(super) fn table(caption: &str, columns: &[Column], rows: &[Vec<Markup>]) -> Markup {
    if rows.is_empty() {
        return Markup::new();
    }
    let id = caption.to_lowercase().replace(' ', "-");
    let mut out = Markup::from("<div class=rows>");
    if rows.len() > INITIAL_ROWS {
        push(&mut out, format_args!("<input type=checkbox class=\"all unseen\" id=all-{id}>"));
    }
    push(
        &mut out,
        format_args!("<table role=table><caption class=unseen>{caption}</caption><thead role=rowgroup><tr role=row>"),
    );
    for column in columns {
        let class = if matches!(column, Column::Number(_)) { " class=number" } else { "" };
        push(&mut out, format_args!("<th role=columnheader scope=col{class}>{}</th>", column.name()));
    }
    out.push_str("</tr></thead><tbody role=rowgroup>");
    for row in rows.iter().take(ROWS_MAX) {
        out.push_str("<tr role=row>");
        for (column, cell) in columns.iter().zip(row) {
            let name = column.name();
            out += &match column {
                Column::Head(_) => format!("<th role=rowheader scope=row>{cell}</th>"),
                Column::Text(_) => format!("<td role=cell data-name=\"{name}\">{cell}</td>"),
                Column::Number(_) => format!("<td role=cell class=number data-name=\"{name}\">{cell}</td>"),
            };
        }
        out.push_str("</tr>");
    }
    out.push_str("</tbody></table>");
    if rows.len() > ROWS_MAX {
        push(&mut out, format_args!("<p class=more>and {} more</p>", rows.len() - ROWS_MAX));
    }
    if rows.len() > INITIAL_ROWS {
        let all = rows.len().min(ROWS_MAX);
        push(&mut out, format_args!("<label for=all-{id}><span>Show all {all}</span><span>Show fewer</span></label>"));
    }
    out + "</div>"
}

/// Renders a command with a copy button, which stays hidden without JavaScript.
pub(super) fn command_block(escaped: &str) -> Markup {
    format!(
        "<div class=command><pre tabindex=0><code>{escaped}</code></pre><button type=button hidden>Copy</button></div>"
    )
}

pub(super) fn push(out: &mut Markup, text: fmt::Arguments<'_>) {
    // Writing to a `String` cannot fail.
    let _ = out.write_fmt(text);
}

pub(super) fn format_bytes(bytes: u64) -> String {
    const SIZE_UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1000.0 && unit + 1 < SIZE_UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let decimals = usize::from(value < 100.0);
    format!("{value:.decimals$} {}", SIZE_UNITS[unit])
}

/// Formats a duration in a single unit, such as `3 min`, `2 h` or `5 d`.
pub(super) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        s if s < 60 => format!("{s} s"),
        s if s < 3600 => format!("{} min", s / 60),
        s if s < 48 * 3600 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

pub(super) fn format_percent(part: Option<f64>) -> String {
    part.map_or_else(|| "–".into(), |part| format!("{:.0} %", part * 100.0))
}

/// Formats a number with thousands separators, such as `12,345`.
pub(super) fn format_number(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

pub(super) fn pluralise(count: u64, one: &str) -> String {
    format!("{} {one}{}", format_number(count), if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_in_readable_units() {
        for (n, text) in [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (1 << 20, "1.0 MiB"), (150 << 20, "150 MiB")]
        {
            assert_eq!(format_bytes(n), text);
        }
        assert_eq!(format_bytes(1010 << 20), "1.0 GiB");
        assert_eq!(format_bytes(u64::MAX), "16384 PiB");
        assert_eq!([format_number(7), format_number(1234), format_number(1_234_567)], ["7", "1,234", "1,234,567"]);
        assert_eq!(
            [59, 3599, 7200, 172_800].map(|s| format_duration(Duration::from_secs(s))),
            ["59 s", "59 min", "2 h", "2 d"]
        );
        assert_eq!([format_percent(None), format_percent(Some(0.876))], ["–", "88 %"]);
        assert_eq!([pluralise(1, "node"), pluralise(0, "node")], ["1 node", "0 nodes"]);
    }

    #[test]
    fn text_is_escaped_and_truncated() {
        assert_eq!(text("<a b='\"'>&"), "&lt;a b=&#39;&quot;&#39;&gt;&amp;");
        assert_eq!(text(&"é".repeat(5000)).chars().count(), TEXT_MAX + 1);
        assert_eq!(sentence("a <b>: type `c d` there"), "A &lt;b&gt;: type <code>c d</code> there.");
        let rows = vec![vec![Markup::from("x")]; ROWS_MAX + 7];
        let long = table("Two words", &[Column::Head("x")], &rows);
        assert!(long.contains("<p class=more>and 7 more</p>") && long.contains("<span>Show all 50</span>"), "{long}");
        assert!(long.contains("id=all-two-words>") && long.contains("<label for=all-two-words>"), "{long}");
        assert!(!table("t", &[Column::Head("x")], &rows[..INITIAL_ROWS]).contains("Show all"));
        assert_eq!(table("t", &[Column::Head("x")], &[]), "");
    }
}
