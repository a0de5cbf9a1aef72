//! Prints results as text or JSON, without the control characters that a terminal would interpret.

use std::io::{self, IsTerminal, Write};

use clap::Args;
use imirror_telemetry::text::replace_control_character;
use serde::Serialize;

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct OutputFormat {
    /// Print JSON. A failure is printed as an object with an `error` field.
    #[arg(long, global = true)]
    pub(super) json: bool,
}

/// Returns the width of the terminal in columns, or `usize::MAX` if standard output is not a terminal.
pub(super) fn terminal_width() -> usize {
    if io::stdout().is_terminal() {
        crossterm::terminal::size().map_or(80, |(columns, _)| usize::from(columns).max(40))
    } else {
        usize::MAX
    }
}

pub(super) fn print_text_or_json<T: Serialize>(
    value: &T,
    output: OutputFormat,
    format_text: impl Fn(&T) -> String,
) -> anyhow::Result<()> {
    if output.json {
        write_stdout(&(escape_json_for_terminal(&serde_json::to_string_pretty(value)?) + "\n"))
    } else {
        write_stdout(&sanitise_for_terminal(&format_text(value)))
    }
}

/// Replaces control characters, so that untrusted names cannot send escape sequences to the terminal.
pub(super) fn sanitise_for_terminal(text: &str) -> String {
    text.chars().map(|c| if matches!(c, '\n' | '\t') { c } else { replace_control_character(c) }).collect()
}

/// Escapes the control characters that JSON allows in a string, such as U+009B, which starts an escape sequence in some
/// terminals. The values stay the same.
pub(super) fn escape_json_for_terminal(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if c == '\n' || replace_control_character(c) == c {
            escaped.push(c)
        } else {
            escaped += &format!("\\u{:04x}", u32::from(c));
        }
    }
    escaped
}

pub(super) fn write_stdout(text: &str) -> anyhow::Result<()> {
    Ok(io::stdout().write_all(text.as_bytes())?)
}
