//! Builds HTML in which text is escaped by default, and formats human-readable units.

use std::fmt::{self, Display, Write};
use std::ops::{Add, AddAssign};

use imirror_telemetry::text::replace_control_character;

/// Maximum number of characters that the web UI shows of an untrusted string, such as a URL or a host name. Longer text
/// is truncated.
const UNTRUSTED_TEXT_CHARS_MAX: usize = 300;

/// HTML source in which all text is escaped. Build it with `html!`.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub(super) struct Markup(String);

/// Builds [`Markup`] from a template in the syntax of `format!`. Strings among the arguments are truncated and escaped,
/// [`Markup`] is inserted unchanged, and `None` inserts nothing. Untrusted text in an attribute must be in quotes.
///
/// The arguments are either all positional or all named. A template cannot capture variables, which would bypass the
/// escaping: `format_args!` refuses to capture if its template comes from `concat!`.
macro_rules! html {
    ($template:literal $(, $name:ident = $value:expr)+ $(,)?) => {
        $crate::web_ui::markup::Markup::from_escaped_template(format_args!(
            concat!($template) $(, $name = $crate::web_ui::markup::Escaped(&$value))+
        ))
    };
    ($template:literal $(, $value:expr)* $(,)?) => {
        $crate::web_ui::markup::Markup::from_escaped_template(format_args!(
            concat!($template) $(, $crate::web_ui::markup::Escaped(&$value))*
        ))
    };
}
pub(super) use html;

impl Markup {
    /// The implementation of `html!`, which is the only caller.
    pub(super) fn from_escaped_template(template: fmt::Arguments<'_>) -> Self {
        Self(fmt::format(template))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn into_string(self) -> String {
        self.0
    }
}

impl AddAssign for Markup {
    fn add_assign(&mut self, other: Self) {
        self.0.push_str(&other.0);
    }
}

impl Add for Markup {
    type Output = Self;

    fn add(mut self, other: Self) -> Self {
        self += other;
        self
    }
}

impl FromIterator<Self> for Markup {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        Self(parts.into_iter().map(|part| part.0).collect())
    }
}

/// A value that `html!` can insert into a template.
pub(super) trait HtmlContent {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
}

/// Displays an argument of `html!` as HTML.
pub(super) struct Escaped<'a, T: ?Sized>(pub(super) &'a T);

impl<T: HtmlContent + ?Sized> Display for Escaped<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.write_html(f)
    }
}

impl HtmlContent for Markup {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl HtmlContent for str {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut chars = self.chars();
        chars
            .by_ref()
            .take(UNTRUSTED_TEXT_CHARS_MAX)
            .try_for_each(|c| write_escaped(f, replace_control_character(c)))?;
        if chars.next().is_some() { f.write_char('…') } else { Ok(()) }
    }
}

impl HtmlContent for String {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().write_html(f)
    }
}

impl<T: HtmlContent + ?Sized> HtmlContent for &T {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::write_html(self, f)
    }
}

impl<T: HtmlContent> HtmlContent for Option<T> {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_ref().map_or(Ok(()), |content| content.write_html(f))
    }
}

macro_rules! numbers_need_no_escaping {
    ($($number:ty),+) => {$(
        impl HtmlContent for $number {
            fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                Display::fmt(self, f)
            }
        }
    )+};
}
numbers_need_no_escaping!(u64, usize, f64);

/// The query string of a link. It is escaped but never truncated, because part of a link is useless.
pub(super) struct QueryString(pub(super) String);

impl HtmlContent for QueryString {
    fn write_html(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| write_escaped(f, c))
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

/// Turns a command-line message into an HTML sentence. Text in backticks is rendered as code.
pub(super) fn message_to_html_sentence(message: &str) -> Markup {
    html!("{}.", message_to_html(&capitalise(message)))
}

/// Renders the text in backticks as code.
pub(super) fn message_to_html(message: &str) -> Markup {
    let render = |(i, part): (usize, &str)| if i % 2 == 1 { format!("<code>{part}</code>") } else { part.into() };
    Markup(Escaped(message).to_string().split('`').enumerate().map(render).collect())
}

pub(super) fn capitalise(text: &str) -> String {
    let (initial, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    initial.to_uppercase() + rest
}

/// Renders plain text as a command with a copy button, which stays hidden without JavaScript. The text is never
/// truncated, because part of a command is useless.
pub(super) fn render_copyable_command(command: &str) -> Markup {
    let mut escaped = Markup::default();
    // Writing to a `String` cannot fail.
    let _ = command.chars().try_for_each(|c| write_escaped(&mut escaped.0, c));
    html!("<div class=command><pre><code>{}</code></pre><button type=button hidden>Copy</button></div>", escaped)
}

/// Renders an explanation in small print.
pub(super) fn render_small_print(explanation: Markup) -> Markup {
    html!("<p class=note>{}</p>", explanation)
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
        assert_eq!(html!("<p>{}", "<a b='\"'>&\u{202e}").0, "<p>&lt;a b=&#39;&quot;&#39;&gt;&amp;\u{fffd}");
        assert_eq!(html!("{}", "é".repeat(5000)).0.chars().count(), UNTRUSTED_TEXT_CHARS_MAX + 1);
        assert_eq!(message_to_html_sentence("a <b>: type `c d` there").0, "A &lt;b&gt;: type <code>c d</code> there.");
        assert!(render_copyable_command(&"<\n".repeat(5000)).0.contains(&"&lt;\n".repeat(5000)));
        assert_eq!(html!("{}", QueryString("&".repeat(5000))).0, "&amp;".repeat(5000));
    }

    #[test]
    fn nested_markup_is_escaped_only_once() {
        let nested =
            html!("{inner}{absent}{share:.1}", inner = html!("<b>{}</b>", "&"), absent = None::<&str>, share = 0.5);
        assert_eq!(nested.0, "<b>&amp;</b>0.5");
    }
}
