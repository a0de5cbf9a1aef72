//! Writes the node's log to standard error, with one line per event.
//!
//! For the systemd journal, each line is prefixed with its priority (sd-daemon(3)). The journal's native protocol is
//! not used, because `journalctl` would not show an event's fields by default.

use std::fmt;
use std::io::{self, IsTerminal};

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

use super::UsageError;
use crate::telemetry::{reasons, redaction};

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
    let filter =
        translate_former_module_names(&strip_span_selectors(if filter.trim().is_empty() { "info" } else { filter }));
    let is_selected =
        |word: &str| word.contains('=') || word.starts_with("imirror") || word.parse::<LevelFilter>().is_ok();
    filter.split(',').all(is_selected).then(|| filter.parse().ok())?
}

/// Removes span and field selectors in brackets, which older imirror versions accepted, from a log filter. A filter
/// directive that had a selector then applies to all events of its module.
fn strip_span_selectors(filter: &str) -> String {
    let mut parts = filter.split('[');
    let module = parts.next().unwrap_or_default();
    let rest = parts.map(|part| part.split_once(']').map_or("", |(_, rest)| rest));
    std::iter::once(module).chain(rest).collect()
}

/// Former module names that are still accepted in log filters, each with the modules that replaced it.
const FORMER_MODULE_NAMES: &[(&str, &[&str])] = &[
    ("classify", &["family"]),
    ("cluster::noise", &["cluster::packet_filter"]),
    ("daemon::countme", &["mirror_lists::countme"]),
    ("daemon::metalinks", &["mirror_lists::refresh"]),
    ("daemon::names", &["statistics::usage"]),
    ("daemon::parts", &["daemon::components"]),
    ("daemon::recorder", &["statistics::recorder"]),
    ("daemon::site_records", &["statistics::records"]),
    ("daemon::statistics", &["statistics::usage"]),
    // This line must follow the lines for the modules in `daemon`, because the first match applies.
    ("daemon", &["daemon", "mirror_lists", "statistics"]),
    ("door", &["server"]),
    ("download", &["fetch"]),
    ("fetch::answer", &["fetch::response"]),
    ("fetch::download::multi_peer", &["fetch::download::receiver"]),
    ("fetch::download::pump", &["fetch::download::pump", "fetch::download::receiver"]),
    ("fetch::download::steering", &["fetch::download::receiver"]),
    ("fetch::first_byte", &["fetch::mirror_client::first_byte"]),
    ("fetch::forget", &["fetch::purge"]),
    ("fetch::late_peers", &["fetch::miss::late_peers"]),
    ("fetch::mirror_race", &["fetch::mirror_client::race"]),
    ("fetch::multi_source", &["fetch::download::receiver"]),
    ("fetch::peers", &["fetch::peers", "fetch::peer_stage"]),
    ("fetch::pump", &["fetch::download::receiver", "fetch::download::engine", "fetch::start"]),
    ("fetch::relay", &["fetch::download::stream"]),
    ("fetch::shared", &["fetch::rfc9111"]),
    ("fetch::transfer", &["fetch::download::transfer", "fetch::download::receiver"]),
    ("flight", &["fetch"]),
    ("helper", &["prefetch"]),
    ("indexes", &["python_index"]),
    ("journey", &["proxy", "fetch", "snapshots"]),
    ("ledger", &["telemetry"]),
    ("origin", &["fetch"]),
    ("registries::passed", &["fetch::download::stream"]),
    ("repos", &["repository"]),
    ("repository::generations::folder", &["repository::generations::storage"]),
    ("repository::generations::learning", &["repository::generations::parsing"]),
    ("server::page", &["web::web_ui"]),
    ("store::place", &["store::location"]),
    ("store::room", &["store::capacity"]),
    ("upstream::access", &["upstream::routes"]),
    ("upstream::attempt", &["upstream::transport"]),
    ("upstream::connect", &["upstream::connections::connect"]),
    ("upstream::destination", &["upstream::connections::destination"]),
    ("upstream::detour", &["upstream::connections::detour"]),
    ("upstream::dial", &["upstream::connections::dial"]),
    ("upstream::dispatch", &["upstream::limits::dispatch"]),
    ("upstream::exchange", &["upstream::http_versions::exchange"]),
    ("upstream::file_refusal", &["upstream::limits::file_refusal"]),
    ("upstream::health", &["upstream::host_health::outages", "upstream::uplink_checks::recovery"]),
    ("upstream::host_health::outages", &["upstream::host_health::outages", "upstream::uplink_checks::recovery"]),
    // This line must follow the lines for the modules in `host_health`.
    ("upstream::host_health", &["upstream::host_health", "upstream::uplink_checks"]),
    ("upstream::http2", &["upstream::http_versions::http2"]),
    ("upstream::limiter", &["upstream::limits::limiter"]),
    ("upstream::limits::repository_pauses", &["upstream::host_health::repository_pauses"]),
    ("upstream::order", &["upstream::limits::order"]),
    ("upstream::parent", &["upstream::connections::parent"]),
    ("upstream::parent_limit", &["upstream::connections::parent_limit"]),
    ("upstream::pipelining", &["upstream::http_versions::pipelining"]),
    ("upstream::pool", &["upstream::connections::pool"]),
    ("upstream::queue", &["upstream::limits::queue"]),
    ("upstream::records", &["upstream::host_health::records"]),
    ("upstream::registries", &["upstream::client::registries"]),
    ("upstream::repetition", &["upstream::client::repetition"]),
    ("upstream::repository_pauses", &["upstream::host_health::repository_pauses"]),
    ("upstream::requester", &["upstream::limits::requester"]),
    ("upstream::resolve", &["upstream::connections::resolve"]),
    ("upstream::stream", &["upstream::connections::stream"]),
    ("upstream::tls", &["upstream::connections::tls"]),
    ("upstream::weaknesses", &["upstream::host_health::weaknesses"]),
];

fn translate_former_module_names(filter: &str) -> String {
    let directives = filter.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let directives = directives.flat_map(|directive| {
        let replaced = FORMER_MODULE_NAMES.iter().find_map(|(former, current)| {
            let rest = directive.strip_prefix("imirror::")?.strip_prefix(former)?;
            let is_whole_name = rest.is_empty() || rest.starts_with([':', '=']);
            is_whole_name.then(|| current.iter().map(|name| format!("imirror::{name}{rest}")).collect())
        });
        replaced.unwrap_or_else(|| vec![directive.to_owned()])
    });
    directives.collect::<Vec<_>>().join(",")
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
        for filter in ["", "warn", "OFF", "imirror", "info,imirror::flight=debug", "warn,quinn=trace", "info,"] {
            assert!(parse_log_filter(filter).is_some(), "{filter:?}");
        }
        for filter in ["waring", "info,debgu", "imirror=waring", "flight"] {
            assert!(parse_log_filter(filter).is_none(), "{filter:?}");
        }
        let output = init_logging(Some("waring")).unwrap_err().to_string();
        assert!(output.starts_with("--log waring: expected error, warn, info, debug, trace or off"), "{output}");
    }

    #[test]
    fn former_module_names_in_filters_are_translated() {
        for (filter, expected) in [
            ("info,imirror::flight=debug", "info,imirror::fetch=debug"),
            ("imirror::indexes=debug", "imirror::python_index=debug"),
            ("imirror::store::room=debug", "imirror::store::capacity=debug"),
            ("imirror::journey=trace", "imirror::proxy=trace,imirror::fetch=trace,imirror::snapshots=trace"),
            ("warn,imirror::flights=info,quinn::door=info", "warn,imirror::flights=info,quinn::door=info"),
        ] {
            assert_eq!(translate_former_module_names(filter), expected);
        }
        for (filter, expected) in [
            ("info, imirror::flight=debug,", "info,imirror::fetch=debug"),
            ("info,imirror::store[{url,key}]=debug,hyper[send{n=1}]=trace", "info,imirror::store=debug,hyper=trace"),
        ] {
            assert_eq!(parse_log_filter(filter), expected.parse().ok(), "{filter}");
        }
    }

    #[test]
    fn former_upstream_filters_select_the_same_messages() {
        for (name, module, is_selected) in [
            ("connect", "connections::connect", true),
            ("connect", "connections::pool", false),
            ("connections", "connections::pool", true),
            ("detour::race", "connections::detour::race", true),
            ("health", "host_health::outages", true),
            ("health", "host_health::records", false),
            ("health", "uplink_checks::recovery", true),
            ("host_health", "host_health::weaknesses", true),
            ("host_health", "uplink_checks::recovery", true),
            ("host_health::outages", "uplink_checks::recovery", true),
            ("host_health::weaknesses", "uplink_checks::recovery", false),
            ("http2", "http_versions::http2", true),
            ("limiter", "limits::limiter::refusals", true),
            ("registries", "client::registries", true),
            ("repetition", "client::repetition", true),
            // A filter selects every module whose path starts with its text.
            ("parent", "connections::parent_limit", true),
        ] {
            let filter = parse_log_filter(&format!("info,imirror::upstream::{name}=debug")).unwrap();
            let target = format!("imirror::upstream::{module}");
            assert_eq!(filter.would_enable(&target, &Level::DEBUG), is_selected, "{name}: {module}");
        }
    }

    #[test]
    fn former_module_names_map_to_existing_modules() {
        for name in FORMER_MODULE_NAMES.iter().flat_map(|(_, present)| *present) {
            let module = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(name.replace("::", "/"));
            assert!(module.is_dir() || module.with_extension("rs").is_file(), "{name}");
        }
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
