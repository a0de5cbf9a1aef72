//! The recent requests and errors of one client. Every permitted client can view them, so they never contain a file's
//! name, URL or size, and their times are whole minutes.

use imirror_base::os::clock::Timestamp;
use imirror_content::rules::outcome::Outcome;
use serde::{Deserialize, Serialize};

use super::{SlowDownload, rfc3339};
use crate::waits::SERIES_MAX;

/// The number of minutes with requests that are kept for each client.
const ACTIVE_MINUTES_MAX: usize = 10;

/// The number of different errors that are kept for each client.
const CLIENT_ERRORS_MAX: usize = 5;

/// The values of `Fault::cause_label` that mean that a server could not be reached, each with its description.
const CONNECTION_FAILURES: [(&str, &str); 6] = [
    ("name-not-found", "the name does not resolve"),
    ("refused", "the connection was refused"),
    ("no-connection", "no connection"),
    ("tls", "TLS failed"),
    ("no-answer", "no response in time"),
    ("parent-proxy", "the parent proxy did not forward the request"),
];

/// A client's recent requests, errors and slow downloads, newest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientActivity {
    pub requests: Vec<RequestsInMinute>,
    pub errors: Vec<ClientError>,
    pub slow_downloads: Vec<SlowDownload>,
}

/// The number of a client's requests in one minute, by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestsInMinute {
    /// The start of the minute.
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    /// Requests that needed no download from upstream.
    pub from_cache: u32,
    /// Requests that were downloaded from upstream, passed through or tunnelled.
    pub from_upstream: u32,
    pub failed: u32,
}

/// The requests of a client that failed at the same server for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientError {
    /// The start of the minute in which the error last occurred.
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    /// The upstream server as `HOST:PORT`. It is `None` unless the client requested repository content, because other
    /// requests, such as those of a browser, are private.
    pub server: Option<String>,
    /// The `Fault::cause_label` of the error. The error's message is not kept, because it can name the file.
    pub cause: String,
    pub times: u64,
}

/// A client's request to an upstream server that has never worked, which usually means that the client has an outdated
/// or mistyped source. This is not a problem of the site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientNote {
    /// The client's IP address.
    pub client: String,
    /// The upstream server as `HOST:PORT`.
    pub server: String,
    pub why: String,
}

impl ClientActivity {
    pub(crate) fn record_request(&mut self, now: Timestamp, outcome: Outcome) {
        let mut request = RequestsInMinute { at: start_of_minute(now), ..RequestsInMinute::default() };
        match outcome {
            Outcome::Error | Outcome::Denied => request.failed = 1,
            outcome if outcome.avoided_upstream_download() => request.from_cache = 1,
            _ => request.from_upstream = 1,
        }
        self.add_requests(request);
    }

    pub(crate) fn record_error(&mut self, now: Timestamp, server: Option<String>, cause: &str) {
        self.add_error(ClientError { at: start_of_minute(now), server, cause: cause.into(), times: 1 });
    }

    /// Adds the same client's activity at another node.
    pub fn merge(&mut self, other: Self) {
        for requests in other.requests.into_iter().take(ACTIVE_MINUTES_MAX) {
            self.add_requests(requests);
        }
        for error in other.errors.into_iter().take(CLIENT_ERRORS_MAX) {
            self.add_error(error);
        }
        self.slow_downloads.extend(other.slow_downloads);
        self.slow_downloads.sort_by_key(|download| std::cmp::Reverse((download.at, download.seconds)));
        self.slow_downloads.truncate(SERIES_MAX);
    }

    fn add_requests(&mut self, new: RequestsInMinute) {
        let index = self.requests.iter().take_while(|known| known.at > new.at).count();
        match self.requests.get_mut(index).filter(|known| known.at == new.at) {
            Some(known) => {
                known.from_cache = known.from_cache.saturating_add(new.from_cache);
                known.from_upstream = known.from_upstream.saturating_add(new.from_upstream);
                known.failed = known.failed.saturating_add(new.failed);
            }
            None => self.requests.insert(index, new),
        }
        self.requests.truncate(ACTIVE_MINUTES_MAX);
    }

    fn add_error(&mut self, mut new: ClientError) {
        if let Some(index) = self.errors.iter().position(|it| it.server == new.server && it.cause == new.cause) {
            let known = self.errors.remove(index);
            new.at = new.at.max(known.at);
            new.times = new.times.saturating_add(known.times);
        }
        self.errors.insert(self.errors.iter().take_while(|known| known.at > new.at).count(), new);
        self.errors.truncate(CLIENT_ERRORS_MAX);
    }
}

impl ClientError {
    /// Returns whether the server could not be reached at all.
    pub(crate) fn is_connection_failure(&self) -> bool {
        CONNECTION_FAILURES.iter().any(|(cause, _)| *cause == self.cause)
    }

    /// Describes the cause in a few words.
    pub fn describe_cause(&self) -> String {
        Self::describe_cause_label(&self.cause)
    }

    /// Describes a `Fault::cause_label` in a few words.
    pub fn describe_cause_label(label: &str) -> String {
        let description = match label {
            "status" => "the host responded with an error",
            "stalled" | "too-slow" | "truncated" => "the download was interrupted",
            "offline" => "the site was declared offline",
            "wrong-digest" => "checksum mismatch",
            "no-mirrors" => "the mirror list is unavailable",
            "destination-forbidden" => "the node is not allowed to connect to this address or port",
            cause => CONNECTION_FAILURES.iter().find(|(known, _)| *known == cause).map_or("", |(_, text)| text),
        };
        if description.is_empty() { label.replace('-', " ") } else { description.into() }
    }

    /// Returns the server for display.
    pub fn server_label(&self) -> &str {
        self.server.as_deref().unwrap_or("other content")
    }
}

pub(crate) fn start_of_minute(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % 60_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activity_of_two_nodes_is_summed_by_minute_and_stays_bounded() {
        let mut activity = ClientActivity::default();
        for minute in 0..100 {
            activity.record_request(Timestamp(minute * 60_000 + 7), Outcome::PeerHit);
            activity.record_error(Timestamp(minute * 60_000 + 7), Some(format!("{minute}.example.org:80")), "refused");
        }
        activity.record_request(Timestamp(99 * 60_000 + 59_000), Outcome::Error);
        activity.merge(activity.clone());
        let at = Timestamp(99 * 60_000);
        assert_eq!(activity.requests[0], RequestsInMinute { at, from_cache: 2, from_upstream: 0, failed: 2 });
        let error = &activity.errors[0];
        assert_eq!((error.at, error.server_label(), error.times), (at, "99.example.org:80", 2));
        assert_eq!((activity.requests.len(), activity.errors.len()), (ACTIVE_MINUTES_MAX, CLIENT_ERRORS_MAX));
    }
}
