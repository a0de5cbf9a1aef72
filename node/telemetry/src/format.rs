//! Formats a finished request as one access log line of printable ASCII. This module does no I/O.
//!
//! Text from clients and servers is escaped and truncated, so that a request cannot forge a log line or fill the disk.
//! User names and passwords are removed from URLs. Headers that carry credentials are never logged.

use std::borrow::Cow;
use std::fmt::{self, Write};

use imirror_base::config;
use imirror_base::os::clock::Timestamp;

use super::{AccessRecord, redaction};

/// The maximum length of a logged URL, in bytes. Longer URLs are truncated.
const LOGGED_URL_BYTES_MAX: usize = 4096;

/// The maximum length in bytes of an access log field other than the request's URL.
const LOG_FIELD_BYTES_MAX: usize = 256;

/// Appends the log line for a record to `out`, including the newline. Appends nothing if the log is disabled.
pub(super) fn write_log_line(log_format: config::AccessLogFormat, record: &AccessRecord<'_>, out: &mut String) {
    // Writing to a `String` cannot fail.
    let _ = match log_format {
        config::AccessLogFormat::Squid => write_squid_line(record, out),
        config::AccessLogFormat::Combined => write_combined_line(record, out),
        config::AccessLogFormat::Json => write_json_line(record, out),
        config::AccessLogFormat::Off => Ok(()),
    };
}

/// Writes a line in Squid's native format: `%ts.%03tu %6tr %>a %Ss/%03>Hs %<st %rm %ru %[un %Sh/%<a %mt`.
fn write_squid_line(r: &AccessRecord<'_>, out: &mut String) -> fmt::Result {
    writeln!(
        out,
        "{}.{:03} {:6} {} {}{}/{:03} {} {} {} - {} {}",
        r.finished.unix_seconds(),
        r.finished.0 % 1000,
        r.elapsed.as_millis(),
        r.client.to_canonical(),
        r.outcome.squid_result_code(r.status),
        if r.aborted { "_ABORTED" } else { "" },
        r.status,
        r.bytes,
        UnquotedLogField(r.method, LOG_FIELD_BYTES_MAX),
        UnquotedLogField(&redacted_url(r.url), LOGGED_URL_BYTES_MAX),
        UnquotedLogField(r.from.unwrap_or("HIER_NONE/-"), LOG_FIELD_BYTES_MAX),
        UnquotedLogField(media_type(r.content_type), LOG_FIELD_BYTES_MAX),
    )
}

/// Writes a line in the combined log format that web servers use.
fn write_combined_line(r: &AccessRecord<'_>, out: &mut String) -> fmt::Result {
    write!(out, "{} - - [", r.client.to_canonical())?;
    write_common_log_time(r.finished, out)?;
    writeln!(
        out,
        "] \"{} {} HTTP/1.1\" {:03} {} \"{}\" \"{}\"",
        UnquotedLogField(r.method, LOG_FIELD_BYTES_MAX),
        UnquotedLogField(&redacted_url(r.url), LOGGED_URL_BYTES_MAX),
        r.status,
        r.bytes,
        QuotedLogField(&r.referer.map_or("-".into(), redacted_url), LOG_FIELD_BYTES_MAX),
        QuotedLogField(r.user_agent.unwrap_or("-"), LOG_FIELD_BYTES_MAX),
    )
}

/// Writes the record as a JSON object on one line.
fn write_json_line(r: &AccessRecord<'_>, out: &mut String) -> fmt::Result {
    out.push_str("{\"time\":\"");
    write_rfc3339(r.finished, out)?;
    write!(out, "\",\"ms\":{},\"client\":\"{}\"", r.elapsed.as_millis(), r.client.to_canonical())?;
    let url = redacted_url(r.url);
    let referer = r.referer.map(redacted_url);
    let texts = [
        ("method", Some(r.method), LOG_FIELD_BYTES_MAX),
        ("url", Some(&*url), LOGGED_URL_BYTES_MAX),
        ("outcome", Some(r.outcome.label()), LOG_FIELD_BYTES_MAX),
        ("class", Some(r.subject.label()), LOG_FIELD_BYTES_MAX),
        ("from", r.from, LOG_FIELD_BYTES_MAX),
        ("type", r.content_type, LOG_FIELD_BYTES_MAX),
        ("user_agent", r.user_agent, LOG_FIELD_BYTES_MAX),
        ("referer", referer.as_deref(), LOG_FIELD_BYTES_MAX),
        ("fault", r.fault, LOG_FIELD_BYTES_MAX),
    ];
    for (name, text, max) in texts {
        if let Some(text) = text {
            write!(out, ",\"{name}\":\"{}\"", JsonEscaped(text, max))?;
        }
    }
    writeln!(out, ",\"status\":{},\"bytes\":{},\"aborted\":{}}}", r.status, r.bytes, r.aborted)
}

/// Formats text as one space-delimited log field. Spaces, quotes, backslashes and unprintable bytes become `%XX`, and
/// empty text becomes `-`.
struct UnquotedLogField<'a>(&'a str, usize);

impl fmt::Display for UnquotedLogField<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("-");
        }
        let is_safe = |b: u8| b.is_ascii_graphic() && !matches!(b, b'"' | b'\\');
        write_escaped(f, self.0, self.1, is_safe, |f, b| write!(f, "%{b:02X}"))
    }
}

/// Formats text for use between double quotes. Quotes, backslashes and unprintable bytes become `\xXX`.
struct QuotedLogField<'a>(&'a str, usize);

impl fmt::Display for QuotedLogField<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_safe = |b: u8| (b.is_ascii_graphic() || b == b' ') && !matches!(b, b'"' | b'\\');
        write_escaped(f, self.0, self.1, is_safe, |f, b| write!(f, "\\x{b:02X}"))
    }
}

/// Formats text as the contents of a JSON string, without the enclosing quotes.
struct JsonEscaped<'a>(&'a str, usize);

impl fmt::Display for JsonEscaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (text, ellipsis) = truncate(self.0, self.1);
        for c in text.chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                ' '..='~' => f.write_char(c)?,
                _ => {
                    let mut units = [0; 2];
                    for unit in c.encode_utf16(&mut units) {
                        write!(f, "\\u{unit:04x}")?;
                    }
                }
            }
        }
        f.write_str(ellipsis)
    }
}

/// Writes `text`, truncated to `max` bytes. Bytes that satisfy `is_safe` are written unchanged, and all other bytes are
/// passed to `escape`.
fn write_escaped(
    f: &mut fmt::Formatter<'_>,
    text: &str,
    max: usize,
    is_safe: impl Fn(u8) -> bool,
    escape: impl Fn(&mut fmt::Formatter<'_>, u8) -> fmt::Result,
) -> fmt::Result {
    let (text, ellipsis) = truncate(text, max);
    for piece in text.as_bytes().chunk_by(|a, b| is_safe(*a) && is_safe(*b)) {
        match std::str::from_utf8(piece) {
            Ok(run) if is_safe(piece[0]) => f.write_str(run)?,
            _ => piece.iter().try_for_each(|b| escape(f, *b))?,
        }
    }
    f.write_str(ellipsis)
}

/// Truncates `text` to at most `max` bytes. Also returns the suffix to append, which is `...` if text was removed.
fn truncate(text: &str, max: usize) -> (&str, &'static str) {
    if text.len() <= max {
        return (text, "");
    }
    let end = (0..=max).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
    (&text[..end], "...")
}

/// Redacts the secrets in a URL and removes its query string, which often contains keys or session IDs. Squid also
/// removes query strings from its log (`strip_query_terms`).
fn redacted_url(url: &str) -> Cow<'_, str> {
    redaction::redact_secrets_in_urls(url.find('?').map_or(url, |at| &url[..=at]))
}

/// Strips the parameters from a `Content-Type`, so that `text/html; charset=utf-8` becomes `text/html`. Returns `-` if
/// there is no type.
fn media_type(content_type: Option<&str>) -> &str {
    match content_type.and_then(|t| t.split(';').next()).map(str::trim) {
        Some(media_type) if !media_type.is_empty() => media_type,
        _ => "-",
    }
}

/// Writes a timestamp in the common log format: `01/Nov/2026:09:43:05 +0000`.
fn write_common_log_time(at: Timestamp, out: &mut String) -> fmt::Result {
    write!(out, "{}", to_jiff_timestamp(at).strftime("%d/%b/%Y:%H:%M:%S +0000"))
}

/// Writes a timestamp in RFC 3339 format: `2026-11-01T09:43:05.123Z`.
pub(super) fn write_rfc3339(at: Timestamp, out: &mut String) -> fmt::Result {
    write!(out, "{:.3}", to_jiff_timestamp(at))
}

/// Converts to a `jiff` timestamp. Times after the year 9999 are out of range and become 1970.
fn to_jiff_timestamp(at: Timestamp) -> jiff::Timestamp {
    (i64::try_from(at.0).ok()).and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_content::rules::outcome::{Outcome, RequestedContentKind};
    use proptest::prelude::*;
    use std::net::IpAddr;
    use std::time::Duration;

    fn example_record() -> AccessRecord<'static> {
        AccessRecord {
            finished: Timestamp(1_793_526_185_007),
            elapsed: Duration::from_millis(42),
            client: IpAddr::from([192, 0, 2, 7]),
            method: "GET",
            url: "http://example.org/debian/pool/vim_9.1_amd64.deb",
            status: 200,
            bytes: 1_234_567,
            outcome: Outcome::Miss,
            subject: RequestedContentKind::Package,
            from: Some("HIER_DIRECT/198.51.100.1"),
            content_type: Some("application/vnd.debian.binary-package"),
            user_agent: Some("Debian APT-HTTP/1.3 (3.0.3)"),
            referer: None,
            aborted: false,
            fault: None,
        }
    }

    fn format_log_line(log_format: config::AccessLogFormat, record: &AccessRecord<'_>) -> String {
        let mut out = String::new();
        write_log_line(log_format, record, &mut out);
        out
    }

    #[test]
    fn each_log_format_matches_its_snapshot() {
        use config::AccessLogFormat::*;
        insta::assert_snapshot!(format_log_line(Squid, &example_record()), @r##"1793526185.007     42 192.0.2.7 TCP_MISS/200 1234567 GET http://example.org/debian/pool/vim_9.1_amd64.deb - HIER_DIRECT/198.51.100.1 application/vnd.debian.binary-package"##);
        insta::assert_snapshot!(format_log_line(Combined, &example_record()), @r##"192.0.2.7 - - [01/Nov/2026:09:43:05 +0000] "GET http://example.org/debian/pool/vim_9.1_amd64.deb HTTP/1.1" 200 1234567 "-" "Debian APT-HTTP/1.3 (3.0.3)""##);
        insta::assert_snapshot!(format_log_line(Json, &example_record()), @r##"{"time":"2026-11-01T09:43:05.007Z","ms":42,"client":"192.0.2.7","method":"GET","url":"http://example.org/debian/pool/vim_9.1_amd64.deb","outcome":"miss","class":"package","from":"HIER_DIRECT/198.51.100.1","type":"application/vnd.debian.binary-package","user_agent":"Debian APT-HTTP/1.3 (3.0.3)","status":200,"bytes":1234567,"aborted":false}"##);
        assert_eq!(format_log_line(Off, &example_record()), "");
    }

    #[test]
    fn hits_aborts_and_tunnels_are_logged_with_squid_result_codes() {
        let squid_line_with = |change: &dyn Fn(&mut AccessRecord<'static>)| {
            let mut r = example_record();
            change(&mut r);
            format_log_line(config::AccessLogFormat::Squid, &r)
        };
        insta::assert_snapshot!(squid_line_with(&|r| {
            (r.outcome, r.from, r.content_type) = (Outcome::MemoryHit, None, Some("text/html; charset=utf-8"));
        }), @r##"1793526185.007     42 192.0.2.7 TCP_MEM_HIT/200 1234567 GET http://example.org/debian/pool/vim_9.1_amd64.deb - HIER_NONE/- text/html"##);
        insta::assert_snapshot!(squid_line_with(&|r| (r.aborted, r.bytes) = (true, 17)), @r##"1793526185.007     42 192.0.2.7 TCP_MISS_ABORTED/200 17 GET http://example.org/debian/pool/vim_9.1_amd64.deb - HIER_DIRECT/198.51.100.1 application/vnd.debian.binary-package"##);
        insta::assert_snapshot!(squid_line_with(&|r| {
            (r.method, r.url, r.outcome, r.status) = ("CONNECT", "example.org:443", Outcome::Tunnel, 200);
            (r.content_type, r.from) = (None, Some("FIRSTUP_PARENT/squid"));
        }), @r##"1793526185.007     42 192.0.2.7 TCP_TUNNEL/200 1234567 CONNECT example.org:443 - FIRSTUP_PARENT/squid -"##);
    }

    #[test]
    fn passwords_are_removed_and_control_characters_are_escaped() {
        let mut r = example_record();
        r.url = "http://user:secret@example.org/a b\n\"x\u{e9}";
        r.user_agent = Some("a\"b\\c\r\nGET");
        r.referer = Some("http://u:secret@example.org/");
        r.fault = Some("refused");
        insta::assert_snapshot!(format_log_line(config::AccessLogFormat::Squid, &r), @r##"1793526185.007     42 192.0.2.7 TCP_MISS/200 1234567 GET http://example.org/a%20b%0A%22x%C3%A9 - HIER_DIRECT/198.51.100.1 application/vnd.debian.binary-package"##);
        insta::assert_snapshot!(format_log_line(config::AccessLogFormat::Combined, &r), @r##"192.0.2.7 - - [01/Nov/2026:09:43:05 +0000] "GET http://example.org/a%20b%0A%22x%C3%A9 HTTP/1.1" 200 1234567 "http://example.org/" "a\x22b\x5Cc\x0D\x0AGET""##);
        insta::assert_snapshot!(format_log_line(config::AccessLogFormat::Json, &r), @r##"{"time":"2026-11-01T09:43:05.007Z","ms":42,"client":"192.0.2.7","method":"GET","url":"http://example.org/a b\u000a\"x\u00e9","outcome":"miss","class":"package","from":"HIER_DIRECT/198.51.100.1","type":"application/vnd.debian.binary-package","user_agent":"a\"b\\c\u000d\u000aGET","referer":"http://example.org/","fault":"refused","status":200,"bytes":1234567,"aborted":false}"##);
    }

    #[test]
    fn query_strings_are_redacted_in_every_format() {
        let mut r = example_record();
        (r.url, r.referer) = ("http://example.org/a?key=secret&e=a@b", Some("http://example.org/?secret"));
        for log_format in
            [config::AccessLogFormat::Squid, config::AccessLogFormat::Combined, config::AccessLogFormat::Json]
        {
            let line = format_log_line(log_format, &r);
            assert!(
                line.contains("http://example.org/a?") && !line.contains("secret") && !line.contains("a@b"),
                "{line}"
            );
        }
    }

    #[test]
    fn access_tokens_in_url_paths_are_redacted_in_every_format() {
        let mut r = example_record();
        r.url = "https://dl.example.org/hV7sQ2pLx9KdTz4R/deb/pool/a_1_all.deb";
        r.referer = Some(r.url);
        for log_format in
            [config::AccessLogFormat::Squid, config::AccessLogFormat::Combined, config::AccessLogFormat::Json]
        {
            let line = format_log_line(log_format, &r);
            assert!(
                line.contains("https://dl.example.org/***/deb/pool/a_1_all.deb") && !line.contains("hV7s"),
                "{line}"
            );
        }
    }

    #[test]
    fn long_log_fields_are_truncated() {
        let url = format!("http://example.org/{}", "\u{e9}".repeat(9000));
        let mut r = example_record();
        r.url = &url;
        for log_format in
            [config::AccessLogFormat::Squid, config::AccessLogFormat::Combined, config::AccessLogFormat::Json]
        {
            let line = format_log_line(log_format, &r);
            assert!(line.len() < 3 * LOGGED_URL_BYTES_MAX + 1000, "{}", line.len());
            assert!(line.contains("..."));
        }
    }

    proptest! {
        #[test]
        fn any_request_is_logged_as_one_printable_ascii_line(url in ".*", method in ".*", agent in ".*", content_type in ".*") {
            let mut r = example_record();
            (r.url, r.method) = (&url, &method);
            (r.user_agent, r.referer, r.content_type) = (Some(agent.as_str()), Some(url.as_str()), Some(content_type.as_str()));
            for log_format in [config::AccessLogFormat::Squid, config::AccessLogFormat::Combined, config::AccessLogFormat::Json] {
                let line = format_log_line(log_format, &r);
                let text = line.strip_suffix('\n').unwrap();
                prop_assert!(text.bytes().all(|b| b.is_ascii_graphic() || b == b' '), "{text}");
            }
            let squid = format_log_line(config::AccessLogFormat::Squid, &r);
            prop_assert_eq!(squid.split_whitespace().count(), 10);
            let json: serde_json::Value = serde_json::from_str(&format_log_line(config::AccessLogFormat::Json, &r)).unwrap();
            prop_assert_eq!(&json["status"], 200);
        }
    }
}
