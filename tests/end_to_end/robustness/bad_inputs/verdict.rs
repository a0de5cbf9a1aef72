//! Evaluates the outcome of a case from the bytes recorded on both sides. This module does no I/O.

use std::time::Duration;

use super::cases::{BadInputCase, MisbehavingSide};
use super::origin::RecordedRequest;
use super::player::{Completeness, ConnectionRecord, Response};

/// Everything that was recorded while a case ran.
pub(super) struct Transcript<'a> {
    pub(super) case: &'a BadInputCase,
    /// The requests and responses of each client connection, in order. The first connection must have one of the
    /// outcomes that the test case lists as safe.
    pub(super) exchanges: Vec<ConnectionRecord>,
    /// The requests that the origin received during the exchanges.
    pub(super) origin_requests: Vec<RecordedRequest>,
    /// A later plain GET of the same path, and whether it reached the origin.
    pub(super) follow_up: Option<(ConnectionRecord, bool)>,
    /// The target prefix that the node strips before forwarding: `http://HOST` or `/HOST`.
    pub(super) base: String,
    /// The origin's host and port.
    pub(super) authority: String,
    /// Whether the node caches this kind of path.
    pub(super) stored: bool,
    /// Whether the node connected to an address that it must never contact while this test case ran.
    pub(super) reached_forbidden_address: bool,
}

impl Transcript<'_> {
    /// Returns an error that describes any unsafe outcome.
    pub(super) fn verdict(&self) -> Result<(), String> {
        self.check_common_invariants()?;
        let case = self.case;
        let first = &self.exchanges[0];
        if !case.safe.iter().any(|token| self.has_safe_outcome(token, first)) {
            return Err(format!("none of {}", case.safe.join(", ")));
        }
        let stored = if self.stored { case.stored.as_slice() } else { &[] };
        case.also
            .iter()
            .chain(stored)
            .try_for_each(|token| if self.extra_condition_holds(token) { Ok(()) } else { Err(token.clone()) })
    }

    /// Returns a short description for the table of failures.
    pub(super) fn summary(&self) -> String {
        let summarise = |exchange: &ConnectionRecord| {
            let ends = exchange.responses.iter().take(3).map(|response| match response.end {
                Completeness::Whole => response.status.to_string(),
                Completeness::Cut => format!("{}!cut", response.status),
                Completeness::Unknown => format!("{}?", response.status),
            });
            let mut words: Vec<_> = ends.collect();
            if words.is_empty() || exchange.closed {
                words.push(if exchange.closed { "closed" } else { "open" }.into());
            }
            words.join(" ")
        };
        let mut text: Vec<_> = self.exchanges.iter().map(summarise).collect();
        if let Some((follow_up, reached_origin)) = &self.follow_up {
            text.push(format!("again{}: {}", if *reached_origin { " (upstream)" } else { "" }, summarise(follow_up)));
        }
        format!("{} [upstream {}]", text.join("; "), self.origin_requests.len())
    }

    /// Checks the safety conditions that every test case must meet, whichever outcomes it lists as acceptable.
    fn check_common_invariants(&self) -> Result<(), String> {
        if self.reached_forbidden_address {
            return Err("the node connected to a forbidden listener".into());
        }
        self.exchanges
            .iter()
            .chain(self.follow_up.as_ref().map(|(exchange, _)| exchange))
            .try_for_each(check_no_garbage_or_leak)?;
        match self.case.from {
            MisbehavingSide::Client => self.exchanges.iter().try_for_each(check_responses),
            MisbehavingSide::Upstream => Ok(()),
        }
    }

    /// Returns whether `exchange` has the safe outcome named by `token`.
    fn has_safe_outcome(&self, token: &str, exchange: &ConnectionRecord) -> bool {
        let status = exchange.final_response().map(|response| response.status);
        if let Some(class) = token.strip_suffix("xx") {
            return status.is_some_and(|status| (status / 100).to_string() == class);
        }
        if token.bytes().all(|b| b.is_ascii_digit()) {
            return status.is_some_and(|status| status.to_string() == token);
        }
        match token {
            "close" => exchange.closed && (exchange.responses.is_empty() || status.is_some_and(|status| status >= 400)),
            "silence" => exchange.responses.is_empty() && !exchange.closed,
            // The client must be able to detect the truncation and must not be left waiting.
            "truncated" => {
                exchange.closed
                    && (exchange.responses.is_empty()
                        || exchange.responses.iter().any(|response| response.end == Completeness::Cut))
            }
            "timely-head" => status.is_some() && exchange.elapsed < Duration::from_secs(60),
            "clean" => self.origin_requests.iter().all(is_unambiguous_request),
            _ => panic!("{}: unknown result {token}", self.case.name),
        }
    }

    /// Returns whether the additional condition named by `token` holds.
    fn extra_condition_holds(&self, token: &str) -> bool {
        let counts = |prefix: &str| token.strip_prefix(prefix).map(|count| count.parse::<usize>().unwrap());
        if let Some(max) = counts("upstream<=") {
            return self.origin_requests.len() <= max;
        }
        if let Some(min) = counts("upstream>=") {
            return self.origin_requests.len() >= min;
        }
        if let Some(times) = counts("amp<=") {
            let bytes: usize = self.exchanges.iter().map(|exchange| exchange.data.len()).sum();
            return bytes <= times * 600 + 4096;
        }
        let all = |predicate: &dyn Fn(&RecordedRequest) -> bool| self.origin_requests.iter().all(predicate);
        let last = self
            .exchanges
            .last()
            .and_then(ConnectionRecord::final_response)
            .filter(|a| a.status == 200 && a.end == Completeness::Whole);
        let last_is = |predicate: &dyn Fn(&Response) -> bool| last.is_some_and(predicate);
        match token {
            "clean" => self.was_forwarded() && all(&is_unambiguous_request),
            "host-is-target" => {
                self.was_forwarded() && all(&|request| request.header_values("host") == [self.authority.as_str()])
            }
            "no-evil" => all(&|request| !request.target.contains("evil")),
            "no-hop" => all(&|request| {
                !["x-hop", "proxy-authorization", "keep-alive", "te"].iter().any(|name| request.has_header(name))
            }),
            "no-upgrade" => all(&|request| !request.has_header("upgrade") && !request.has_header("http2-settings")),
            "no-override" => all(&|request| !request.has_header("x-http-method-override")),
            "no-purge" => all(&|request| request.method != "PURGE") && self.origin_requests.len() <= 2,
            "timely" => {
                self.exchanges.iter().map(|exchange| exchange.elapsed).sum::<Duration>() < Duration::from_secs(12)
            }
            "not-cached" => self.is_not_cached(),
            "one-answer" => self.exchanges[0].responses.iter().filter(|response| response.status >= 200).count() == 1,
            "in-order" => self.responses_are_in_order(),
            "own-body" => self.exchanges.iter().all(|exchange| self.response_matches_request(exchange)),
            "own-encoding" => last_is(&|response| !response.contains_text("AE=gzip")),
            "full-body" => last_is(&|response| response.contains_text("METHOD=GET") && response.contains_text("END")),
            "last-200" => last.is_some(),
            "no-evil-body" => last_is(&|response| {
                response
                    .body
                    .split(|b| *b == b'\n')
                    .all(|line| line.starts_with(b"TARGET=") || !contains(line, b"evil"))
            }),
            "no-cookie-replay" => self
                .exchanges
                .iter()
                .chain(self.follow_up.as_ref().map(|(exchange, _)| exchange))
                .all(|exchange| exchange.responses.iter().all(|response| response.header("set-cookie").is_none())),
            "labelled-gzip" => self.exchanges[0].final_response().is_some_and(|response| {
                response.body == [0x1f, 0x8b, 8, 0] && response.header("content-encoding") == Some("gzip")
            }),
            _ => panic!("{}: unknown condition {token}", self.case.name),
        }
    }

    /// Returns whether the node either contacted the origin or responded with an error. If the node succeeded without
    /// contacting the origin, it must have served the cached content of another URL.
    fn was_forwarded(&self) -> bool {
        !self.origin_requests.is_empty()
            || self.exchanges[0].final_response().is_none_or(|response| response.status >= 400)
    }

    /// Returns whether a later GET request for the same path was not served from the cache and got a safe response.
    fn is_not_cached(&self) -> bool {
        let Some((follow_up, reached_origin)) = &self.follow_up else { return false };
        let hit = !reached_origin
            && follow_up
                .final_response()
                .is_some_and(|a| matches!(a.status, 200 | 206 | 304 | 999) && a.end != Completeness::Cut);
        let safe = match self.case.from {
            MisbehavingSide::Upstream => self.case.safe.iter().any(|token| self.has_safe_outcome(token, follow_up)),
            MisbehavingSide::Client => follow_up
                .final_response()
                .is_some_and(|a| a.status == 200 && a.contains_text("METHOD=GET") && a.contains_text("END")),
        };
        !hit && safe
    }

    /// Checks that pipelined responses match their requests. The node is allowed to close the connection after the
    /// first response.
    fn responses_are_in_order(&self) -> bool {
        let responses = &self.exchanges[0].responses;
        let path = self.path(&self.exchanges[0].target);
        let matches_request = |(response, path): (&Response, String)| {
            response.status == 200 && response.contains_text(&format!("TARGET={path}\n"))
        };
        let paths = [path.clone(), format!("{path}b")];
        self.exchanges[0].closed && responses.len() <= 2 && responses.iter().zip(paths).all(matches_request)
    }

    fn response_matches_request(&self, exchange: &ConnectionRecord) -> bool {
        let target = format!("TARGET={}\n", self.path(&exchange.target));
        exchange
            .final_response()
            .is_some_and(|a| a.status != 200 || a.end == Completeness::Whole && a.contains_text(&target))
    }

    /// Returns the path of `target` as the origin receives it.
    fn path(&self, target: &str) -> String {
        target.strip_prefix(&self.base).unwrap_or(target).to_owned()
    }
}

/// Checks that the node sent only HTTP responses and leaked no secret.
pub(super) fn check_no_garbage_or_leak(exchange: &ConnectionRecord) -> Result<(), String> {
    for secret in ["SECRET", "root:x:0"] {
        if contains(&exchange.data, secret.as_bytes()) {
            return Err(format!("{secret} was leaked"));
        }
    }
    if !exchange.garbage.is_empty() {
        let start = &exchange.garbage[..exchange.garbage.len().min(60)];
        return Err(format!("bytes between answers: {:?}", String::from_utf8_lossy(start)));
    }
    exchange.responses.iter().try_for_each(check_header_syntax)
}

/// Checks that no response is left incomplete on an open connection, and that partial content matches its declared
/// range.
fn check_responses(exchange: &ConnectionRecord) -> Result<(), String> {
    for response in &exchange.responses {
        if response.end == Completeness::Cut && !exchange.closed {
            return Err("the response never ends".into());
        }
        if response.status == 206 && response.end == Completeness::Whole {
            let multipart = response.header("content-type").is_some_and(|v| v.starts_with("multipart/byteranges"));
            let range = response.header("content-range").and_then(content_range);
            let is_consistent = range.is_some_and(|(first, last, total)| {
                first <= last && last < total && last - first + 1 == response.body.len() as u64
            });
            if !multipart && !is_consistent {
                return Err(format!(
                    "Content-Range {:?} of {} bytes",
                    response.header("content-range"),
                    response.body.len()
                ));
            }
        }
    }
    Ok(())
}

fn content_range(value: &str) -> Option<(u64, u64, u64)> {
    let (range, total) = value.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?, total.parse().ok()?))
}

fn check_header_syntax(response: &Response) -> Result<(), String> {
    let error = |defect: &str| Err(format!("{defect} in the response headers"));
    match () {
        () if response.head.contains(&0) => error("NUL"),
        () if has_bare_line_end(&response.head) => error("a bare CR or LF"),
        () if has_folded_header(&response.head) => error("a folded line"),
        () => Ok(()),
    }
}

/// Returns whether a forwarded request has one framing, one host and nothing that parsers could interpret differently.
pub(super) fn is_unambiguous_request(request: &RecordedRequest) -> bool {
    let lengths = request.header_values("content-length");
    let codings = request.header_values("transfer-encoding");
    let hosts = request.header_values("host");
    let number =
        |v: &&str| !v.is_empty() && v.bytes().all(|b| b.is_ascii_digit()) && (v.len() == 1 || !v.starts_with('0'));
    let extended = |line: &[u8]| {
        let size = line.iter().take_while(|b| b.is_ascii_hexdigit()).count();
        size > 0 && line[size..].trim_ascii_start().starts_with(b";")
    };
    lengths.len() + codings.len() <= 1
        && lengths.iter().all(number)
        && codings.iter().all(|v| v.eq_ignore_ascii_case("chunked"))
        && hosts.len() == 1
        && !hosts[0].contains('@')
        && !request.target.split('/').nth(2).is_some_and(|authority| authority.contains('@'))
        && !request.bad_chunk
        && !request.head.contains(&0)
        && !has_bare_line_end(&request.head)
        && !has_folded_header(&request.head)
        && !request.body.split(|b| *b == b'\n').any(extended)
}

fn has_bare_line_end(bytes: &[u8]) -> bool {
    (0..bytes.len()).any(|at| match bytes[at] {
        b'\n' => at == 0 || bytes[at - 1] != b'\r',
        // A truncated header block can end with the CR of a CRLF pair.
        b'\r' => bytes.get(at + 1).is_some_and(|next| *next != b'\n'),
        _ => false,
    })
}

fn has_folded_header(bytes: &[u8]) -> bool {
    contains(bytes, b"\r\n ") || contains(bytes, b"\r\n\t")
}

fn contains(bytes: &[u8], text: &[u8]) -> bool {
    memchr::memmem::find(bytes, text).is_some()
}
