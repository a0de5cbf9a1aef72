//! Parses the URLs with which a hook extends its package manager's list of mirrors:
//!
//! * `/-/live/MIRROR/PATH`, with an optional `run-RUN/`, `command-RUN/` or `spare/` before MIRROR. `no-timeout/` can come
//!   before the run
//! * `/-/early/run-RUN/MIRROR/PATH`, or the same with `command-RUN`
//! * `/-/expect/sha256:HEX/MIRROR/PATH`
//! * `/-/kept/RUN/MIRROR/-or-/MIRROR/-file-/PATH`, with an optional `since-SECONDS/` after RUN
//!
//! MIRROR is `HOST/PATH` or `HTTPS///HOST/PATH`. Nothing is encoded, so that a shell script can build these URLs, and the
//! package manager can still expand its variables in them.

use imirror_base::fault::Fault;
use imirror_content::{Algorithm, Digest, Url};

const KEPT_MIRRORS_MAX: usize = 8;

/// The random number that a hook has given to one command, or to a part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HookRun {
    pub id: u64,
    /// Whether the run covers only one Release file, as with apt. The hook then queries the run's report for a redirect.
    pub is_for_one_file: bool,
}

/// A request for one of these URLs. Under its `run`, the hook can query what the client has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookTarget {
    Live {
        url: Url,
        run: Option<HookRun>,
        /// False if the hook has stated that pacman's download timeout does not apply.
        has_timeout: bool,
    },
    /// The hook's request for a live URL that the package manager is about to request.
    Early { url: Url, run: HookRun },
    /// An ordinary request for a file, with the digest that the client expects.
    Expecting { url: Url, digest: Digest },
    /// A repetition of a live URL, which only gives dnf more connections. It has no top-level metadata, so that dnf waits
    /// for a silent mirror only once.
    Spare(Url),
    Kept {
        /// The file's URL on each mirror. There is at least one.
        urls: Vec<Url>,
        run: u64,
        /// The Unix time of the client's own top-level metadata, which an older copy must not replace.
        since: Option<u64>,
    },
}

impl HookTarget {
    /// Parses a path and query. Returns `None` if it has none of these forms.
    pub fn parse(target: &str) -> Option<Result<Self, Fault>> {
        match target.strip_prefix("/-/")?.split_once('/')? {
            (_, "") => None,
            ("live", rest) => Some(parse_live(rest)),
            ("early", rest) => Some(parse_early(rest)),
            ("expect", rest) => Some(parse_expecting(rest)),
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
    let (has_timeout, text) = text.strip_prefix("no-timeout/").map_or((true, text), |rest| (false, rest));
    let (run, text) = split_run(text).map_or((None, text), |(run, rest)| (Some(run), rest));
    Ok(HookTarget::Live { url: parse_url(text)?, run, has_timeout })
}

fn parse_early(text: &str) -> Result<HookTarget, Fault> {
    let (run, rest) = split_run(text).ok_or_else(|| Fault::bad_request("expected /-/early/command-RUN/MIRROR/PATH"))?;
    Ok(HookTarget::Early { url: parse_url(rest)?, run })
}

/// Splits `run-RUN/REST` or `command-RUN/REST`.
fn split_run(text: &str) -> Option<(HookRun, &str)> {
    let (first, rest) = text.split_once('/')?;
    let (is_for_one_file, number) = match first.split_once('-')? {
        ("run", number) => (true, number),
        ("command", number) => (false, number),
        _ => return None,
    };
    Some((HookRun { id: parse_run(number)?, is_for_one_file }, rest))
}

fn parse_expecting(text: &str) -> Result<HookTarget, Fault> {
    let malformed = || Fault::bad_request("expected /-/expect/sha256:HEX/MIRROR/PATH");
    let (digest, rest) = text.split_once('/').ok_or_else(malformed)?;
    let digest = Digest::parse(digest).filter(|it| it.algorithm() == Algorithm::Sha256).ok_or_else(malformed)?;
    Ok(HookTarget::Expecting { url: parse_url(rest)?, digest })
}

fn parse_kept(text: &str) -> Result<HookTarget, Fault> {
    let malformed = || {
        Fault::bad_request(format!(
            "expected /-/kept/RUN/MIRROR/-or-/MIRROR/-file-/PATH, with up to {KEPT_MIRRORS_MAX} mirrors and no query"
        ))
    };
    let (run, rest) = text.split_once('/').ok_or_else(malformed)?;
    let run = parse_run(run).ok_or_else(malformed)?;
    let (since, rest) = split_since(rest).map_or((None, rest), |(since, rest)| (Some(since), rest));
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
    Ok(HookTarget::Kept { urls: mirrors.map(url_on).collect::<Result<_, Fault>>()?, run, since })
}

/// Splits `since-SECONDS/REST`.
fn split_since(text: &str) -> Option<(u64, &str)> {
    let (seconds, rest) = text.strip_prefix("since-")?.split_once('/')?;
    Some((seconds.parse().ok()?, rest))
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
            Some(Ok(HookTarget::Live { url, run, has_timeout })) => {
                format!("live {:?} {url}{}", run.map(|run| run.id), if has_timeout { "" } else { " without timeout" })
            }
            Some(Ok(HookTarget::Early { url, run })) => format!("early {} {} {url}", run.id, run.is_for_one_file),
            Some(Ok(HookTarget::Expecting { url, digest })) => format!("expect {} {url}", &digest.hex()[..2]),
            Some(Ok(HookTarget::Kept { urls, run, since })) => {
                let since = since.map(|seconds| format!("since {seconds} ")).unwrap_or_default();
                format!("kept {run} {since}{}", urls.iter().map(Url::as_str).collect::<Vec<_>>().join(" "))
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
            ("/-/live/no-timeout/example.org/a", "live None http://example.org/a without timeout"),
            ("/-/live/no-timeout/command-1f/example.org/a", "live Some(31) http://example.org/a without timeout"),
            ("/-/live/mirror:80/a", "live None http://mirror/a"),
            (
                "/-/kept/0a/example.org/d//-or-/HTTPS///b.example.org/-file-//x/-file-/y",
                "kept 10 http://example.org/d/x/-file-/y https://b.example.org/x/-file-/y",
            ),
            ("/-/kept/1/since-20/example.org/-file-/a", "kept 1 since 20 http://example.org/a"),
            ("/-/kept/1/since-2.example.org/-file-/a", "kept 1 http://since-2.example.org/a"),
            ("/-/kept/1/since-x/example.org/-file-/a", "malformed"),
            ("/-/live/command-1f/example.org/a", "live Some(31) http://example.org/a"),
            ("/-/early/run-1/example.org/a", "early 1 true http://example.org/a"),
            ("/-/early/command-1/HTTPS///example.org/a", "early 1 false https://example.org/a"),
            ("/-/early/example.org/a", "malformed"),
            (&format!("/-/expect/sha256:{}/example.org/a", "ab".repeat(32)), "expect ab http://example.org/a"),
            ("/-/expect/sha256:ab/example.org/a", "malformed"),
            (&format!("/-/expect/sha1:{}/example.org/a", "ab".repeat(20)), "malformed"),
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
