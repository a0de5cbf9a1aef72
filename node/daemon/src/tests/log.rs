//! Prints the log of a cell with virtual timestamps and the name of each node.

use std::fmt;

use imirror_base::os::clock::Clock;
use imirror_base::os::simulation;
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::layer::SubscriberExt;

/// Prints the current thread's events that match `TEST_LOG`, until the result is dropped.
pub(super) fn enable_if_requested() -> Option<DefaultGuard> {
    let targets: Targets = std::env::var("TEST_LOG").ok()?.parse().unwrap();
    // The spans of these modules connect each task to its node.
    let targets =
        targets.with_targets([("imirror_daemon::tests", Level::DEBUG), ("imirror_base::os::tasks", Level::DEBUG)]);
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_test_writer().event_format(LineFormat);
    Some(tracing::subscriber::set_default(tracing_subscriber::registry().with(lines).with(targets)))
}

struct LineFormat;

impl FormatEvent<Registry, DefaultFields> for LineFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        write!(line, "{:8.3} ", Clock::system().now().since(simulation::START).as_secs_f64())?;
        let spans = context.event_scope().into_iter().flat_map(|scope| scope.from_root());
        for span in spans.filter(|span| span.name() != "task") {
            if let Some(fields) = span.extensions().get::<FormattedFields<DefaultFields>>() {
                write!(line, "{fields} ")?;
            }
        }
        write!(line, "{}: ", event.metadata().target().trim_start_matches("imirror_"))?;
        context.format_fields(line.by_ref(), event)?;
        writeln!(line)
    }
}
