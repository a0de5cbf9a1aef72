//! Remembers recent log events about individual URLs, such as why a file was not cached or why a stale version was
//! served. Debug events are included even if the log level hides them. Like the log itself, the list is global to the
//! process.

use std::collections::VecDeque;
use std::fmt;
use std::sync::LazyLock;

use imirror_base::os::clock::Clock;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::status::{LogEventKind, UrlLogEvent};

/// The maximum number of log events that are kept in memory for `imirror why`. The limit applies separately to events
/// about the choice of a download source and to all other events. The oldest are dropped first.
const REMEMBERED_LOG_EVENTS_MAX: usize = 1000;

/// The maximum length of a log message that is kept for `imirror why`, in characters.
const LOG_MESSAGE_CHARS_MAX: usize = 300;

/// The `tracing` target of the log events that explain why a download came from a particular peer or server. Every
/// download logs such an event, so these events are kept in a separate queue, where they cannot displace rarer events.
pub const DOWNLOAD_SOURCE_LOG_TARGET: &str = "imirror_fetch::source";

static RECENT_URL_LOG_EVENTS: Mutex<VecDeque<UrlLogEvent>> = Mutex::new(VecDeque::new());
static RECENT_DOWNLOAD_SOURCE_EVENTS: Mutex<VecDeque<UrlLogEvent>> = Mutex::new(VecDeque::new());

static SYSTEM_CLOCK: LazyLock<Clock> = LazyLock::new(Clock::system);

struct UrlLogRecordingLayer;

/// Returns the `tracing` layer that keeps recent log events with a `url` field in memory, so that `imirror why` can
/// show them.
pub fn url_log_recording_layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    // Enable only the call sites that have a `url` field, so that other debug events cost nothing.
    let has_url_field = |metadata: &Metadata<'_>| {
        metadata.is_event() && *metadata.level() <= Level::DEBUG && metadata.fields().field("url").is_some()
    };
    UrlLogRecordingLayer.with_filter(filter_fn(has_url_field).with_max_level_hint(LevelFilter::DEBUG))
}

/// Returns the remembered events whose URL satisfies `url_matches`, newest first.
pub fn recent_log_events_for_urls(url_matches: impl Fn(&str) -> bool) -> Vec<UrlLogEvent> {
    let mut reasons = Vec::new();
    for list in [&RECENT_URL_LOG_EVENTS, &RECENT_DOWNLOAD_SOURCE_EVENTS] {
        reasons.extend(list.lock().iter().filter(|reason| url_matches(&reason.url)).cloned());
    }
    reasons.sort_by_key(|reason| std::cmp::Reverse(reason.at));
    reasons
}

impl<S: Subscriber> Layer<S> for UrlLogRecordingLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut recorded = LogEventFields::default();
        event.record(&mut recorded);
        let is_about_source = event.metadata().target() == DOWNLOAD_SOURCE_LOG_TARGET;
        let kind = if is_about_source || *event.metadata().level() < Level::DEBUG {
            LogEventKind::Notice
        } else if recorded.has_reason {
            LogEventKind::Reason
        } else {
            LogEventKind::Debug
        };
        let text: String = [recorded.message, recorded.details].concat().chars().take(LOG_MESSAGE_CHARS_MAX).collect();
        let reason = UrlLogEvent { at: SYSTEM_CLOCK.now(), url: recorded.url, why: text, kind };
        let mut latest = if is_about_source { &RECENT_DOWNLOAD_SOURCE_EVENTS } else { &RECENT_URL_LOG_EVENTS }.lock();
        // A repeated event replaces its earlier occurrence.
        latest.retain(|known| (&known.url, &known.why) != (&reason.url, &reason.why));
        latest.push_front(reason);
        latest.truncate(REMEMBERED_LOG_EVENTS_MAX);
    }
}

#[derive(Default)]
struct LogEventFields {
    url: String,
    message: String,
    details: String,
    has_reason: bool,
}

impl Visit for LogEventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "url" => self.url = format!("{value:?}"),
            "message" => self.message = format!("{value:?}"),
            "fault" | "reason" | "error" => {
                self.has_reason = true;
                self.details += &format!(": {value:?}");
            }
            name => self.details += &format!(", {name} {value:?}"),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt;

    #[test]
    fn repeated_event_for_a_url_is_remembered_once() {
        let subscriber = tracing_subscriber::registry().with(url_log_recording_layer());
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..2 {
                tracing::debug!(url = %"http://reasons.example.org/a", reason = "private", "not stored");
            }
            tracing::info!(url = %"http://reasons.example.org/a", fault = %"too large", "passed on without storing");
            tracing::info!(what = "a line about no URL", "http://reasons.example.org/a");
            tracing::trace!(url = %"http://reasons.example.org/a", "a detail");
        });
        let recorded = recent_log_events_for_urls(|url| url == "http://reasons.example.org/a");
        assert_eq!(Vec::from_iter(recorded.iter().map(|it| it.kind)), [LogEventKind::Notice, LogEventKind::Reason]);
        let recorded: Vec<_> = recorded.iter().map(|reason| reason.why.as_str()).collect();
        assert_eq!(recorded, ["passed on without storing: too large", "not stored: private"]);
    }
}
