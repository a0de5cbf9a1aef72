//! Parses the URLs with which a hook extends its package manager's list of mirrors:
//!
//! * `/-/live/MIRROR/PATH`, with an optional `run-RUN/` or `spare/` before MIRROR
//! * `/-/kept/RUN/MIRROR/-or-/MIRROR/-file-/PATH`
//!
//! MIRROR is `HOST/PATH` or `HTTPS///HOST/PATH`. Nothing is encoded, so that a shell script can build these URLs, and the
//! package manager can still expand its variables in them.

use crate::content::Url;
use crate::fault::Fault;

const KEPT_MIRRORS_MAX: usize = 8;

/// A request for a live or kept URL. `run` is the number under which the hook can query what the client has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookTarget {
    Live {
        url: Url,
        run: Option<u64>,
    },
    /// A repetition of a live URL, which only gives dnf more connections. It has no top-level metadata, so that dnf waits
    /// for a silent mirror only once.
    Spare(Url),
    /// `urls` has the file's URL on each mirror, and is never empty.
    Kept {
        urls: Vec<Url>,
        run: u64,
    },
}

impl HookTarget {
    /// Parses a path and query. Returns `None` if it has neither form.
    pub fn parse(target: &str) -> Option<Result<Self, Fault>> {
        match target.strip_prefix("/-/")?.split_once('/')? {
            (_, "") => None,
            ("live", rest) => Some(parse_live(rest)),
            ("kept", rest) => Some(parse_kept(rest)),
            _ => None,
        }
    }
}

/// Parses the number of a run, which has up to 16 hexadecimal digits.
pub fn parse_run(text: &str) -> Option<u64> {
    let is_valid = text.len() <= 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_valid { u64::from_str_radix(text, 16).ok() } else { None }
}

fn parse_live(text: &str) -> Result<HookTarget, Fault> {
    if let Some(rest) = text.strip_prefix("spare/") {
        return parse_url(rest).map(HookTarget::Spare);
    }
    let with_run = text.strip_prefix("run-").and_then(|rest| rest.split_once('/'));
    match with_run.and_then(|(run, rest)| Some((parse_run(run)?, rest))) {
        Some((run, rest)) => Ok(HookTarget::Live { url: parse_url(rest)?, run: Some(run) }),
        None => Ok(HookTarget::Live { url: parse_url(text)?, run: None }),
    }
}

fn parse_kept(text: &str) -> Result<HookTarget, Fault> {
    let malformed = || {
        Fault::bad_request(format!(
            "expected /-/kept/RUN/MIRROR/-or-/MIRROR/-file-/PATH, with up to {KEPT_MIRRORS_MAX} mirrors and no query"
        ))
    };
    let (run, rest) = text.split_once('/').ok_or_else(malformed)?;
    let run = parse_run(run).ok_or_else(malformed)?;
    let (mirrors, path) = rest.split_once("/-file-/").ok_or_else(malformed)?;
    let mirrors = mirrors.split("/-or-/");
    if mirrors.clone().count() > KEPT_MIRRORS_MAX || text.contains('?') {
        return Err(malformed());
    }

    let path = path.trim_start_matches('/');
    // Each mirror is parsed alone first, so that PATH cannot supply its host.
    let url_on = |mirror: &str| {
        let base = parse_url(mirror)?;
        Ok(base.with_path_and_query(&format!("{}/{path}", base.path().trim_end_matches('/')))?)
    };
    Ok(HookTarget::Kept { urls: mirrors.map(url_on).collect::<Result<_, Fault>>()?, run })
}

/// Parses `HOST/PATH` or `HTTPS///HOST/PATH`.
fn parse_url(text: &str) -> Result<Url, Fault> {
    let text = text.trim_start_matches('/');
    let (first, tail) = text.split_at(text.find(['/', '?']).unwrap_or(text.len()));
    if first == "HTTPS" {
        return Ok(Url::from_https_request_path(tail)?);
    }
    // In `http://USER:PASSWORD@HOST`, the scheme would pass for a host, and the login would be logged as its path.
    if !first.contains(['.', ':']) || first.ends_with(':') {
        return Err(Fault::bad_request(
            "a mirror must begin with HTTPS///, or with a host that has a domain or a port",
        ));
    }
    Ok(Url::from_parts(false, first, tail)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(target: &str) -> String {
        match HookTarget::parse(target) {
            Some(Ok(HookTarget::Live { url, run })) => format!("live {run:?} {url}"),
            Some(Ok(HookTarget::Kept { urls, run })) => {
                format!("kept {run} {}", urls.iter().map(Url::as_str).collect::<Vec<_>>().join(" "))
            }
            Some(Ok(HookTarget::Spare(url))) => format!("spare {url}"),
            Some(Err(_)) => "malformed".into(),
            None => "other".into(),
        }
    }

    #[test]
    fn targets_name_their_mirrors_and_run() {
        let nine_mirrors = format!("/-/kept/1/{}/-file-/a", ["example.org"; 9].join("/-or-/"));
        for (target, expected) in [
            ("/-/live/example.org/d//a?b", "live None http://example.org/d//a?b"),
            ("/-/live/run-1f/HTTPS/example.org:8443/a", "live Some(31) https://example.org:8443/a"),
            ("/-/live/run-1.example.org/a", "live None http://run-1.example.org/a"),
            ("/-/live/spare/example.org/a", "spare http://example.org/a"),
            ("/-/live/mirror:80/a", "live None http://mirror/a"),
            (
                "/-/kept/0a/example.org/d//-or-/HTTPS///b.example.org/-file-//x/-file-/y",
                "kept 10 http://example.org/d/x/-file-/y https://b.example.org/x/-file-/y",
            ),
            ("/-/live/", "other"),
            ("/-/lively/example.org/a", "other"),
            ("/-/live/fedora/a", "malformed"),
            ("/-/live/run-1/", "malformed"),
            ("/-/live/user:secret@example.org/a", "malformed"),
            ("/-/live/http://user:secret@example.org/a", "malformed"),
            ("/-/kept/1/HTTPS/-file-/example.org/a", "malformed"),
            ("/-/kept/1/example.org/a", "malformed"),
            ("/-/kept/1/example.org/-file-/a?b", "malformed"),
            ("/-/kept/+1/example.org/-file-/a", "malformed"),
            ("/-/kept/00000000000000001/example.org/-file-/a", "malformed"),
            (&nine_mirrors, "malformed"),
        ] {
            assert_eq!(describe(target), expected, "{target}");
        }
    }
}
