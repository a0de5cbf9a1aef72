//! Searches the access log for past requests by parsing the lines that the `format` module writes.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;

use imirror_base::os::clock::Timestamp;
use imirror_content::rules::outcome::{Outcome, SquidHierarchy};
use serde_json::Value;

use super::status::LoggedRequest;

/// The number of bytes that are searched at the end of each log file. This covers weeks of traffic on a busy node and
/// takes a fraction of a second.
const SEARCHED_BYTES_PER_FILE: u64 = 64 << 20;

/// The maximum number of requests that a search of the access log returns.
const SEARCH_RESULTS_MAX: usize = 200;

/// Lines with more bytes than this are skipped, because the node does not write such long lines.
const LOG_LINE_BYTES_MAX: usize = 16 * 1024;

const BLOCK_BYTES: u64 = 256 * 1024;

/// Returns the most recent requests whose log line contains `substring` in any letter case and that satisfy
/// `is_match`, newest first. `files` must be ordered from oldest to newest. Stops early once `should_stop`
/// returns true. Blocks on the disk.
pub(super) fn search(
    files: &[&Path],
    substring: &str,
    is_match: impl Fn(&LoggedRequest) -> bool,
    should_stop: impl Fn() -> bool,
) -> Vec<LoggedRequest> {
    let mut found = Vec::new();
    let substring = substring.to_ascii_lowercase();
    for file in files.iter().rev() {
        // Errors are ignored, because the rotated file may not exist.
        let _ = visit_lines_backwards(file, |line| {
            if found.len() == SEARCH_RESULTS_MAX || should_stop() {
                return ControlFlow::Break(());
            }
            let request = Some(line).filter(|line| line.to_ascii_lowercase().contains(&substring)).and_then(parse_line);
            found.extend(request.filter(&is_match));
            ControlFlow::Continue(())
        });
    }
    found
}

fn visit_lines_backwards(path: &Path, mut visit: impl FnMut(&str) -> ControlFlow<()>) -> io::Result<()> {
    let file = File::open(path)?;
    let mut end = file.metadata()?.len();
    let first = end.saturating_sub(SEARCHED_BYTES_PER_FILE);
    let mut line_end = Vec::new();
    while end > first {
        let start = end.saturating_sub(BLOCK_BYTES).max(first);
        let mut block = vec![0; (end - start) as usize];
        file.read_exact_at(&mut block, start)?;
        block.append(&mut line_end);
        let mut lines = block.split(|byte| *byte == b'\n');
        if start > 0 {
            // The first line begins in the previous block.
            line_end.extend(lines.next().unwrap_or_default().iter().take(LOG_LINE_BYTES_MAX + 1));
        }
        let lines = lines.rev().filter(|line| line.len() <= LOG_LINE_BYTES_MAX);
        if lines.filter_map(|line| std::str::from_utf8(line).ok()).try_for_each(&mut visit).is_break() {
            break;
        }
        end = start;
    }
    Ok(())
}

/// Parses a line in any of the log formats, because the administrator may have changed the format at some point.
fn parse_line(line: &str) -> Option<LoggedRequest> {
    match line.as_bytes().first()? {
        b'{' => parse_json_line(&serde_json::from_str(line).ok()?),
        _ if line.contains(" - - [") => parse_combined_line(line),
        _ => parse_squid_line(line),
    }
}

fn parse_squid_line(line: &str) -> Option<LoggedRequest> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [at, elapsed_ms, client, result, bytes, _, url, _, from, _] = columns[..] else { return None };
    let (seconds, milliseconds) = at.split_once('.')?;
    let (code, status) = result.split_once('/')?;
    let status = status.parse().ok()?;
    let code = code.trim_end_matches("_ABORTED");
    // Several outcomes are logged as TCP_MISS. The status and the hierarchy code distinguish them.
    let outcome = match code {
        "TCP_MISS" if status >= 500 => Some(Outcome::Error),
        "TCP_MISS" if from.starts_with("SIBLING_HIT") => Some(Outcome::PeerHit),
        "TCP_MISS" => Some(Outcome::Miss),
        "NONE" if status < 400 => Some(Outcome::Own),
        code => Outcome::ALL.into_iter().find(|outcome| outcome.squid_result_code(status) == code),
    };
    Some(LoggedRequest {
        at: Timestamp(seconds.parse::<u64>().ok()?.checked_mul(1000)? + milliseconds.parse::<u64>().ok()?.min(999)),
        client: client.into(),
        url: url.into(),
        status,
        bytes: bytes.parse().ok()?,
        elapsed_ms: elapsed_ms.parse().ok(),
        outcome,
        from: host_from_hierarchy_field(from),
        node: None,
    })
}

/// Parses a line in the combined log format, which does not record the outcome or the source.
fn parse_combined_line(line: &str) -> Option<LoggedRequest> {
    let (client, rest) = line.split_once(" - - [")?;
    let (time, rest) = rest.split_once("] \"")?;
    let (request, rest) = rest.split_once("\" ")?;
    let mut numbers = rest.split(' ');
    let at = jiff::fmt::strtime::parse("%d/%b/%Y:%H:%M:%S %z", time).ok()?.to_timestamp().ok()?;
    Some(LoggedRequest {
        at: Timestamp(u64::try_from(at.as_millisecond()).ok()?),
        client: client.into(),
        url: request.split(' ').nth(1)?.into(),
        status: numbers.next()?.parse().ok()?,
        bytes: numbers.next()?.parse().ok()?,
        elapsed_ms: None,
        outcome: None,
        from: None,
        node: None,
    })
}

fn parse_json_line(line: &Value) -> Option<LoggedRequest> {
    let text = |name: &str| line[name].as_str().map(ToOwned::to_owned);
    let at: jiff::Timestamp = line["time"].as_str()?.parse().ok()?;
    Some(LoggedRequest {
        at: Timestamp(u64::try_from(at.as_millisecond()).ok()?),
        client: text("client")?,
        url: text("url")?,
        status: u16::try_from(line["status"].as_u64()?).ok()?,
        bytes: line["bytes"].as_u64()?,
        elapsed_ms: line["ms"].as_u64(),
        outcome: serde_json::from_value(line["outcome"].clone()).ok(),
        from: line["from"].as_str().and_then(host_from_hierarchy_field),
        node: None,
    })
}

fn host_from_hierarchy_field(from: &str) -> Option<String> {
    Some(SquidHierarchy::extract_host(from)).filter(|host| *host != "-").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccessRecord, format};
    use imirror_base::config;
    use imirror_content::rules::outcome::RequestedContentKind;
    use std::time::Duration;

    #[test]
    fn every_line_is_visited_once_in_reverse_order_across_blocks() {
        let lines = Vec::from_iter((0..9000).map(|number| format!("{number}{}", "x".repeat(number % 199))));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, lines.join("\n")).unwrap();
        let mut visited = Vec::new();
        let visit = |line: &str| {
            visited.push(line.to_owned());
            ControlFlow::Continue(())
        };
        visit_lines_backwards(file.path(), visit).unwrap();
        assert!(visited.iter().rev().eq(&lines));
    }

    fn example_record(url: &str, outcome: Outcome, from: Option<&'static str>) -> AccessRecord<'static> {
        AccessRecord {
            finished: Timestamp(1_793_526_185_007),
            elapsed: Duration::from_millis(4),
            client: [192, 0, 2, 7].into(),
            method: "GET",
            url: Box::leak(url.to_owned().into_boxed_str()),
            status: if outcome == Outcome::Error { 502 } else { 200 },
            bytes: 12,
            outcome,
            subject: RequestedContentKind::Package,
            from,
            content_type: None,
            user_agent: Some("apt"),
            referer: None,
            aborted: outcome == Outcome::Miss,
            fault: None,
        }
    }

    #[test]
    fn lines_of_every_format_can_be_parsed_back() {
        let outcomes =
            [Outcome::MemoryHit, Outcome::Hit, Outcome::Miss, Outcome::Collapsed, Outcome::Stale, Outcome::Error];
        for log_format in
            [config::AccessLogFormat::Squid, config::AccessLogFormat::Combined, config::AccessLogFormat::Json]
        {
            for outcome in outcomes.into_iter().chain([Outcome::PeerHit, Outcome::RefreshModified, Outcome::Denied]) {
                let from = (outcome == Outcome::PeerHit).then_some("SIBLING_HIT/lab2");
                let mut line = String::new();
                format::write_log_line(
                    log_format,
                    &example_record("http://example.org/a_1.deb", outcome, from),
                    &mut line,
                );
                let request = parse_line(&line).unwrap_or_else(|| panic!("{line}"));
                let is_combined = log_format == config::AccessLogFormat::Combined;
                assert_eq!(request.outcome, (!is_combined).then_some(outcome), "{line}");
                assert_eq!(request.elapsed_ms, (!is_combined).then_some(4));
                assert_eq!(request.from.as_deref(), from.filter(|_| !is_combined).map(|_| "lab2"));
                assert_eq!(
                    (request.client.as_str(), request.url.as_str()),
                    ("192.0.2.7", "http://example.org/a_1.deb")
                );
                assert_eq!(request.at.unix_seconds(), 1_793_526_185);
            }
        }
        for line in ["", "{", "{}", "x", "a - - [b] \"c\" d", &"1 ".repeat(10)] {
            assert_eq!(parse_line(line), None, "{line}");
        }
    }

    #[test]
    fn search_returns_newest_first_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let [older, newer] = ["access.log.1", "access.log"].map(|name| dir.path().join(name));
        let line = |i: usize| {
            let mut line = String::new();
            let url = format!("http://example.org/{}_{i}.deb", if i.is_multiple_of(2) { "a" } else { "b" });
            format::write_log_line(
                config::AccessLogFormat::Squid,
                &example_record(&url, Outcome::Hit, None),
                &mut line,
            );
            line
        };
        std::fs::write(&older, (0..300).map(line).collect::<String>()).unwrap();
        std::fs::write(&newer, (300..600).map(line).collect::<String>()).unwrap();
        let found = search(&[&older, &newer], "/a_", |request| !request.url.ends_with("_598.deb"), || false);
        assert_eq!((found.len(), found[0].url.as_str()), (SEARCH_RESULTS_MAX, "http://example.org/a_596.deb"));
        assert_eq!(search(&[&dir.path().join("nowhere")], "a", |_| true, || false), []);
        assert_eq!(search(&[&newer], "a", |_| true, || true), []);
    }
}
