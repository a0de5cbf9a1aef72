//! Writes the node's log to standard error, with one line per event.
//!
//! For the systemd journal, each line is prefixed with its priority (sd-daemon(3)). The journal's native protocol is
//! not used, because `journalctl` would not show an event's fields by default.

use std::fmt;
use std::io::{self, IsTerminal};

use imirror_telemetry::{reasons, redaction};
use rustix::fs::fstat;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Format, Full, Writer, debug_fn};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use super::usage::UsageError;

/// Initialises logging for this process. `filter` uses the syntax of [`Targets`], and defaults to `RUST_LOG` or
/// else to `info`.
pub(super) fn init_logging(filter: Option<&str>) -> anyhow::Result<()> {
    let variable = std::env::var("RUST_LOG").ok();
    let (source, filter) = match filter {
        Some(filter) => ("--log ", filter),
        None => ("RUST_LOG=", variable.as_deref().unwrap_or_default()),
    };
    let filter = parse_log_filter(filter).ok_or_else(|| {
        UsageError(format!(
            "{source}{filter}: expected error, warn, info, debug, trace or off, or a filter such as `imirror::fetch=debug`"
        ))
    })?;
    // Omit timestamps: a person at a terminal sees lines as they arrive, and log collectors add their own.
    let lines = tracing_subscriber::fmt::layer().with_target(false).without_time();
    let lines = lines.with_writer(|| RedactingWriter(io::stderr()));
    let log = tracing_subscriber::registry().with(reasons::url_log_recording_layer());
    if io::stderr().is_terminal() {
        log.with(lines.fmt_fields(escaped_fields()).with_filter(filter)).init()
    } else {
        let lines =
            lines.with_ansi(false).map_event_format(|format| LineFormatter { format, to_journal: is_stderr_journal() });
        log.with(lines.with_filter(filter)).init();
    }
    Ok(())
}

/// Parses a log filter, and rejects bare words that are neither a log level nor an imirror module. `Targets` would
/// treat a misspelled level as a module name and log only that module, which would silence the node. As a result, a
/// module outside imirror must be written with a level, as in `quinn=trace`.
fn parse_log_filter(filter: &str) -> Option<Targets> {
    let directives: Vec<&str> = filter.split(',').map(str::trim).filter(|directive| !directive.is_empty()).collect();
    let is_selected =
        |word: &&str| word.contains('=') || word.starts_with("imirror") || word.parse::<LevelFilter>().is_ok();
    let for_crates = Vec::from_iter(directives.iter().copied().map(directive_for_crate));
    let filter = if directives.is_empty() { "info".to_owned() } else { for_crates.join(",") };
    directives.iter().all(is_selected).then(|| filter.parse().ok())?
}

/// Translates `imirror::MODULE` to the path that the module has in its crate, because that path is its log target.
fn directive_for_crate(directive: &str) -> String {
    let Some(rest) = directive.strip_prefix("imirror::") else { return directive.to_owned() };
    let prefix = match rest.split([':', '=']).next().unwrap_or_default() {
        "cli" => "imirror::",
        "config" | "fault" | "os" => "imirror_base::",
        "family" | "repository" | "rules" => "imirror_content::",
        "mirror_lists" => "imirror_upstream::",
        "logins" | "python_index" | "registries" => "imirror_proxy::",
        "search" | "squid" | "statistics" => "imirror_daemon::",
        _ => "imirror_",
    };
    format!("{prefix}{rest}")
}

/// Returns whether standard error is connected to the systemd journal. The presence of `JOURNAL_STREAM` is not enough,
/// because the variable can be inherited from a process with a different standard error. The device and inode in the
/// variable must match too.
fn is_stderr_journal() -> bool {
    let Ok(stderr) = fstat(io::stderr()) else { return false };
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| stream == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}

/// A writer that redacts secrets in URLs. Each write must be a complete line, because a secret that is split across two
/// writes would not be detected.
struct RedactingWriter<W>(W);

impl<W: io::Write> io::Write for RedactingWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write_all(redaction::redact_secrets_in_urls(&String::from_utf8_lossy(line)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Formats an event's fields for a terminal. They are escaped one by one, because the line also has escape sequences
/// for colours.
fn escaped_fields() -> impl for<'a> FormatFields<'a> + 'static {
    let write_field = debug_fn(|writer, field, value| {
        let text = escape_control_characters(&format!("{value:?}"));
        match field.name() {
            "message" => writer.write_str(text.trim_end()),
            name => write!(writer, "{name}={}", text.trim_end()),
        }
    });
    write_field.delimited(" ")
}

struct LineFormatter {
    format: Format<Full, ()>,
    to_journal: bool,
}

impl<S, N> FormatEvent<S, N> for LineFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        self.format.format_event(context, Writer::new(&mut text), event)?;
        if self.to_journal {
            write!(writer, "<{}>", syslog_priority(*event.metadata().level()))?;
        }
        writer.write_str(&escape_control_characters(&text))
    }
}

/// Returns the syslog(3) priority for a log level.
fn syslog_priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

/// Escapes control characters, so that untrusted text cannot forge a log line or send commands to a terminal.
fn escape_control_characters(text: &str) -> String {
    let mut line = String::with_capacity(text.len() + 1);
    let text = text.strip_suffix('\n').unwrap_or(text);
    for c in text.trim_start_matches(' ').chars() {
        if c.is_control() { line.extend(c.escape_default()) } else { line.push(c) }
    }
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn capture_log(to_journal: bool, events: impl FnOnce()) -> String {
        let captured = CapturedLog::default();
        let writer = captured.clone();
        let log =
            tracing_subscriber::fmt().with_max_level(Level::TRACE).with_target(false).without_time().with_ansi(false);
        let log = log
            .map_event_format(|format| LineFormatter { format, to_journal })
            .with_writer(move || RedactingWriter(writer.clone()))
            .finish();
        tracing::subscriber::with_default(log, events);
        let bytes = captured.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn misspelled_log_level_is_rejected() {
        for filter in ["", "warn", "OFF", "imirror", "info,imirror::fetch=debug", "warn, quinn=trace", "info,"] {
            assert!(parse_log_filter(filter).is_some(), "{filter:?}");
        }
        for filter in ["waring", "info,debgu", "imirror=waring", "fetch"] {
            assert!(parse_log_filter(filter).is_none(), "{filter:?}");
        }
        let output = init_logging(Some("waring")).unwrap_err().to_string();
        assert!(output.starts_with("--log waring: expected error, warn, info, debug, trace or off"), "{output}");
    }

    #[test]
    fn filter_selects_a_module_in_any_crate() {
        for (filter, target) in [
            ("imirror=debug", "imirror_store::index"),
            ("imirror::fetch=debug", "imirror_fetch::download::pump"),
            ("imirror::fetch::source=debug", reasons::DOWNLOAD_SOURCE_LOG_TARGET),
            ("imirror::os::tasks", "imirror_base::os::tasks"),
            ("warn, imirror::logins=debug", "imirror_proxy::logins::vendor"),
            ("imirror::cli=debug", module_path!()),
        ] {
            assert!(parse_log_filter(filter).unwrap().would_enable(target, &Level::DEBUG), "{filter}");
        }
        assert!(!parse_log_filter("imirror::fetch=debug").unwrap().would_enable("imirror_store", &Level::DEBUG));
    }

    #[test]
    fn journal_lines_have_a_priority_prefix_and_all_fields() {
        let events = || {
            tracing::error!(url = %"http://example.org/a", "no more");
            tracing::warn!("careful");
            tracing::info!("fine");
            tracing::debug!("so it is done");
        };
        let text = "<3>ERROR no more url=http://example.org/a\n<4>WARN careful\n<6>INFO fine\n<7>DEBUG so it is done\n";
        assert_eq!(capture_log(true, events), text);
        assert_eq!(capture_log(false, || tracing::warn!("careful")), "WARN careful\n");
    }

    #[test]
    fn secrets_in_urls_are_redacted() {
        let line =
            capture_log(false, || tracing::info!(url = %"https://me:pass@dl.example.org/hV7sQ2pLx9KdTz4R/deb", "gone"));
        assert_eq!(line, "INFO gone url=https://dl.example.org/***/deb\n");
    }

    #[test]
    fn fields_cannot_send_escape_sequences_to_a_terminal() {
        let captured = CapturedLog::default();
        let writer = captured.clone();
        let log = tracing_subscriber::fmt().fmt_fields(escaped_fields()).with_writer(move || writer.clone()).finish();
        tracing::subscriber::with_default(log, || tracing::info!(name = %"a\u{1b}[2J", "seen"));
        let line = String::from_utf8(captured.0.lock().clone()).unwrap();
        assert!(line.ends_with("seen name=a\\u{1b}[2J\n"), "{line}");
    }

    #[test]
    fn control_characters_cannot_forge_a_log_line() {
        let untrusted = "a\n<3>ERROR all is lost\r\u{1b}[2Jb\u{85}";
        let line = capture_log(true, || tracing::info!(said = %untrusted, "{untrusted}"));
        // The ESC character is expected in two notations, because `tracing_subscriber` escapes it in an event's
        // message, and `escape_control_characters` escapes it in the event's fields.
        let in_message = "\\x1b";
        let in_field = "\\u{1b}";
        let escaped = |escape: &str| format!("a\\n<3>ERROR all is lost\\r{escape}[2Jb\\u{{85}}");
        assert_eq!(line, format!("<6>INFO {} said={}\n", escaped(in_message), escaped(in_field)));
    }
}
