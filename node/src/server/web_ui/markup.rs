//! Helpers for generating HTML: escaping, commands and human-readable units.

use std::fmt::{self, Display, Write};

use crate::telemetry::text::replace_control_character;

/// Maximum number of characters that the web UI shows of an untrusted string, such as a URL or a host name. Longer text
/// is truncated.
const UNTRUSTED_TEXT_CHARS_MAX: usize = 300;

/// HTML source. Untrusted text must be inserted only through [`HtmlEscaped`].
pub(super) type Markup = String;

/// Truncates one line of text and escapes it for use in an HTML element or a quoted attribute.
pub(super) struct HtmlEscaped<'a>(pub(super) &'a str);

impl Display for HtmlEscaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut chars = self.0.chars();
        chars
            .by_ref()
            .take(UNTRUSTED_TEXT_CHARS_MAX)
            .try_for_each(|c| write_escaped(f, replace_control_character(c)))?;
        if chars.next().is_some() { f.write_char('…') } else { Ok(()) }
    }
}

fn write_escaped(out: &mut impl Write, c: char) -> fmt::Result {
    match c {
        '&' => out.write_str("&amp;"),
        '<' => out.write_str("&lt;"),
        '>' => out.write_str("&gt;"),
        '"' => out.write_str("&quot;"),
        '\'' => out.write_str("&#39;"),
        c => out.write_char(c),
    }
}

pub(super) fn escape(text: &str) -> Markup {
    HtmlEscaped(text).to_string()
}

/// Turns a command-line message into an HTML sentence. Text in backticks is rendered as code.
pub(super) fn message_to_html_sentence(message: &str) -> Markup {
    let message = escape(message);
    let mut parts = message.split('`');
    let first = parts.next().unwrap_or_default();
    let first_char_len = first.chars().next().map_or(0, char::len_utf8);
    let rest = parts.enumerate().map(|(i, part)| if i % 2 == 0 { format!("<code>{part}</code>") } else { part.into() });
    format!("{}{}{}.", first[..first_char_len].to_uppercase(), &first[first_char_len..], rest.collect::<Markup>())
}

/// Renders plain text as a command with a copy button, which stays hidden without JavaScript. The text is never
/// truncated, because part of a command is useless.
pub(super) fn render_copyable_command(command: &str) -> Markup {
    let mut out = Markup::from("<div class=command><pre><code>");
    // Writing to a `String` cannot fail.
    let _ = command.chars().try_for_each(|c| write_escaped(&mut out, c));
    out + "</code></pre><button type=button hidden>Copy</button></div>"
}

/// Renders an explanation in small print. `markup` must be escaped already.
pub(super) fn render_small_print(markup: &str) -> Markup {
    format!("<p class=note>{markup}</p>")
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

pub(super) fn format_percent(fraction: Option<f64>) -> String {
    fraction.map_or_else(|| "–".into(), |fraction| format!("{:.0} %", fraction * 100.0))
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

pub(super) fn format_count_with_noun(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", format_number(count), if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_in_readable_units() {
        let sizes = [0, 1023, 1536, 1 << 20, 150 << 20, 1010 << 20, u64::MAX].map(format_bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.5 KiB", "1.0 MiB", "150 MiB", "1.0 GiB", "16384 PiB"]);
        assert_eq!([7, 1234, 1_234_567].map(format_number), ["7", "1,234", "1,234,567"]);
        assert_eq!([None, Some(0.876)].map(format_percent), ["–", "88 %"]);
        assert_eq!([format_count_with_noun(1, "node"), format_count_with_noun(0, "node")], ["1 node", "0 nodes"]);
    }

    #[test]
    fn text_is_escaped_and_truncated_but_commands_stay_complete() {
        assert_eq!(escape("<a b='\"'>&\u{202e}"), "&lt;a b=&#39;&quot;&#39;&gt;&amp;\u{fffd}");
        assert_eq!(escape(&"é".repeat(5000)).chars().count(), UNTRUSTED_TEXT_CHARS_MAX + 1);
        assert_eq!(message_to_html_sentence("a <b>: type `c d` there"), "A &lt;b&gt;: type <code>c d</code> there.");
        assert!(render_copyable_command(&"<\n".repeat(5000)).contains(&"&lt;\n".repeat(5000)));
    }
}
