//! The result of `imirror why`: which nodes have a file, where it came from, who requested it, and why it was not
//! cached or was served stale. The text is generated here too, so that the command line and the web UI match.

use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_content::rules::outcome::Outcome;
use serde::{Deserialize, Serialize};

use super::{UrlLookupResult, rfc3339};
use crate::text::format_time_and_rate;

/// The maximum number of past requests, and of log messages, that `imirror why` shows for each file.
const SHOWN_LOG_ENTRIES_PER_FILE_MAX: usize = 5;

/// Who receives the result of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Root or the node's user, who can read the access log anyway.
    Operator,
    /// Anybody else. A visitor can find only repository content that is cached, was served from the cache or is
    /// listed in repository metadata, and
    /// never learns which client requested a file.
    Visitor,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WhyCommandResult {
    /// The name that the user searched for.
    pub name: String,
    /// The matching files, most recently requested first.
    pub found: Vec<FileStateAndHistory>,
    /// The number of additional matching files that are not listed.
    pub more: u64,
    /// Whether no file has exactly this name, so that `found` has only partial matches.
    #[serde(default)]
    pub is_partial: bool,
}

/// A file that matches an `imirror why` query, with its current cache state and the past requests and log messages
/// about it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FileStateAndHistory {
    #[serde(flatten)]
    pub now: UrlLookupResult,
    /// Past requests for the file, newest first.
    pub requests: Vec<LoggedRequest>,
    /// Log events about the file, newest first.
    pub reasons: Vec<UrlLogEvent>,
}

/// A past request, as read from the access log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedRequest {
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    /// The client's address. It is empty if the viewer is not allowed to see it.
    pub client: String,
    pub url: String,
    pub status: u16,
    pub bytes: u64,
    /// How long the response took, or `None` if the log format or the node's version does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elapsed_ms: Option<u64>,
    /// The outcome, or `None` if the log format does not record it.
    pub outcome: Option<Outcome>,
    /// The upstream server or peer that supplied the file.
    pub from: Option<String>,
    /// The node that handled the request, if it was not this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A log event about a URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlLogEvent {
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    pub url: String,
    pub why: String,
    #[serde(default)]
    pub kind: LogEventKind,
}

/// Decides when `imirror why` shows a log event without `--verbose`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogEventKind {
    /// The event is written for users, and is always shown.
    Notice,
    /// The event is shown if the file is not cached or a request has failed. Earlier versions report no kind.
    #[default]
    Reason,
    /// The event traces the node's steps, and is never shown.
    Debug,
}

impl LoggedRequest {
    fn needs_explanation(&self) -> bool {
        self.status >= 400 || matches!(self.outcome, Some(Outcome::Stale | Outcome::Pass | Outcome::Error))
    }

    /// Returns a human-readable description of how the request was served.
    fn description(&self) -> String {
        match (self.outcome, &self.node) {
            (None, _) => format!("status {}", self.status),
            (Some(Outcome::Miss), _) if matches!(self.status, 404 | 410) => {
                format!("not found upstream (status {})", self.status)
            }
            (Some(Outcome::Miss), _) if self.status >= 400 => {
                format!("upstream returned an error (status {})", self.status)
            }
            (Some(Outcome::PeerHit), _) => match &self.from {
                Some(peer) => format!("{} ({peer})", Outcome::PeerHit.description()),
                None => Outcome::PeerHit.description().into(),
            },
            (Some(outcome), None) => outcome.description().into(),
            (Some(outcome), Some(node)) => outcome.description().replace("this node", node),
        }
    }
}

impl FileStateAndHistory {
    /// Returns whether any node has the file.
    pub fn is_cached(&self) -> bool {
        self.now.stored.is_some() || !self.now.nodes.is_empty()
    }

    fn shown_log_events(&self, is_verbose: bool) -> Vec<&UrlLogEvent> {
        if is_verbose {
            return self.reasons.iter().collect();
        }
        let mut shown_requests = self.requests.iter().take(SHOWN_LOG_ENTRIES_PER_FILE_MAX);
        let needs_explanation = !self.is_cached() || shown_requests.any(LoggedRequest::needs_explanation);
        let is_shown = |event: &&UrlLogEvent| match event.kind {
            LogEventKind::Notice => true,
            LogEventKind::Reason => needs_explanation,
            LogEventKind::Debug => false,
        };
        self.reasons.iter().filter(is_shown).take(SHOWN_LOG_ENTRIES_PER_FILE_MAX).collect()
    }

    /// Describes the file as pairs of a label and a line of text. Continuation lines have an empty label. `ago` formats
    /// timestamps and `format_size` formats sizes. `is_verbose` adds all log events.
    pub fn describe_as_labelled_lines(
        &self,
        is_verbose: bool,
        ago: impl Fn(Timestamp) -> String,
        format_size: impl Fn(u64) -> String,
    ) -> Vec<(&'static str, String)> {
        let mut lines = Vec::new();
        lines.push(match &self.now.stored {
            Some(stored) => {
                let revalidated = if stored.confirmed_at == stored.stored_at {
                    String::new()
                } else {
                    format!(", revalidated {}", ago(stored.confirmed_at))
                };
                ("this node", format!("{}, cached {}{revalidated}", format_size(stored.bytes), ago(stored.stored_at)))
            }
            None => ("this node", "not cached".into()),
        });
        if !self.now.nodes.is_empty() {
            lines.push(("other nodes", self.now.nodes.join(", ")));
        }
        let for_client = |request: &LoggedRequest| match request.client.as_str() {
            "" => String::new(),
            client => format!(" for {client}"),
        };
        let took = |request: &LoggedRequest| match request.elapsed_ms.map(Duration::from_millis) {
            Some(time) => format!(", took {}", format_time_and_rate(request.bytes, time, &format_size)),
            None => String::new(),
        };
        let fetched = |request: &&LoggedRequest| {
            request.status < 400 && matches!(request.outcome, Some(Outcome::Miss | Outcome::RefreshModified))
        };
        if let Some(request) = self.requests.iter().find(fetched) {
            let from = request.from.as_deref().unwrap_or("upstream");
            lines.push(("came from", format!("{from} {}{}{}", ago(request.at), for_client(request), took(request))));
        }
        for (i, request) in self.requests.iter().take(SHOWN_LOG_ENTRIES_PER_FILE_MAX).enumerate() {
            let description = request.description();
            let name = if i == 0 { "requested" } else { "" };
            lines.push((name, format!("{}{}: {description}{}", ago(request.at), for_client(request), took(request))));
        }
        if self.requests.len() > SHOWN_LOG_ENTRIES_PER_FILE_MAX {
            lines.push(("", format!("and {} earlier requests", self.requests.len() - SHOWN_LOG_ENTRIES_PER_FILE_MAX)));
        }
        for (i, reason) in self.shown_log_events(is_verbose).into_iter().enumerate() {
            lines.push((if i == 0 { "log" } else { "" }, format!("{}: {}", ago(reason.at), reason.why)));
        }
        lines.push(("next time", self.now.would.clone()));
        lines
    }
}
