//! Collects what a hook cannot see in its package manager's responses, until the hook queries `/-/run/RUN`. A report
//! never affects what a client receives.

use std::collections::VecDeque;
use std::net::IpAddr;

use http::header::CACHE_CONTROL;
use http::{HeaderValue, StatusCode};
use imirror_content::Url;
use imirror_content::rules::outcome::Outcome;
use imirror_proxy::ProxyResponse;
use parking_lot::Mutex;

/// The limit for the lines of all runs. The oldest line is dropped first.
const LINES_MAX: usize = 8192;

/// The limit for one client address, which therefore cannot displace the lines of the others.
const LINES_PER_CLIENT_MAX: usize = 1024;

/// A longer line is reduced to its first word.
const LINE_BYTES_MAX: usize = 2048;

const LINES_PER_RESPONSE_MAX: usize = 64;

/// What has happened to the top-level metadata at a URL.
pub(super) enum RunEvent<'a> {
    /// The run has received a stale copy.
    Kept(&'a Url),
    /// Upstream has redirected the Release file to another server.
    Moved { url: &'a Url, target: &'a Url },
}

#[derive(PartialEq, Eq)]
struct ReportLine {
    client: Option<IpAddr>,
    run: u64,
    text: String,
}

#[derive(Default)]
pub struct RunReports(Mutex<VecDeque<ReportLine>>);

impl RunReports {
    pub(super) fn record(&self, client: Option<IpAddr>, run: u64, event: RunEvent<'_>) {
        let (word, urls) = match event {
            RunEvent::Kept(url) => ("kept", url.to_string()),
            RunEvent::Moved { url, target } => ("moved", format!("{url} {target}")),
        };
        let text = if urls.len() < LINE_BYTES_MAX { format!("{word} {urls}\n") } else { format!("{word}\n") };

        let line = ReportLine { client, run, text };
        let mut lines = self.0.lock();
        if lines.contains(&line) {
            return;
        }
        if lines.iter().filter(|line| line.client == client).count() == LINES_PER_CLIENT_MAX
            && let Some(oldest) = lines.iter().position(|line| line.client == client)
        {
            lines.remove(oldest);
        }
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line);
    }

    /// Responds with one line for each event of `run`, or with 204 if there was none. The lines are `kept URL`, with
    /// the URL on the first mirror, and `moved URL TARGET`.
    pub(super) fn report(&self, run: u64) -> ProxyResponse {
        let lines = self.0.lock();
        let own = lines.iter().filter(|line| line.run == run).take(LINES_PER_RESPONSE_MAX);
        let text: String = own.map(|line| line.text.as_str()).collect();
        let status = if text.is_empty() { StatusCode::NO_CONTENT } else { StatusCode::OK };
        let mut response = ProxyResponse::text(status, text, Outcome::Own);
        response.headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_run_is_dropped_and_long_line_is_shortened() {
        let reports = RunReports::default();
        let url = Url::parse(&format!("http://example.org/{}", "a".repeat(LINE_BYTES_MAX))).unwrap();
        for run in (0..=LINES_MAX as u64).chain([1]) {
            reports.record(Some(IpAddr::from(u128::from(run).to_be_bytes())), run, RunEvent::Kept(&url));
        }
        assert_eq!([0, 1].map(|run| reports.report(run).status.as_u16()), [204, 200]);
        assert!(reports.0.lock().iter().all(|line| line.text == "kept\n"));
    }

    #[test]
    fn client_with_many_runs_displaces_only_its_own_lines() {
        let reports = RunReports::default();
        let url = Url::parse("http://example.org/Release").unwrap();
        let [quiet, busy] = [1, 2].map(|host| Some(IpAddr::from([192, 0, 2, host])));
        let last = LINES_MAX as u64;
        reports.record(quiet, 0, RunEvent::Kept(&url));
        for run in 1..=last {
            reports.record(busy, run, RunEvent::Kept(&url));
        }
        assert_eq!([0, 1, last].map(|run| reports.report(run).status.as_u16()), [200, 204, 200]);
    }
}
