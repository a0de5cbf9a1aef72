//! Loads the test cases from `cases.json` and expands their macros.

use serde::Deserialize;

/// A test case: a malformed request or upstream response, and the reactions of the node that count as safe.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BadInputCase {
    pub(super) name: String,
    /// A heading for readers of `cases.json`. The tests do not use it.
    #[serde(rename = "group")]
    _group: String,
    pub(super) from: MisbehavingSide,
    #[serde(rename = "where")]
    pub(super) url_forms: ApplicableUrlForms,
    /// The script to send, with one character for each byte. `ScriptPlaceholders` defines placeholders such as `{BASE}`
    /// and `{HOST}`. The `script` module describes the commands between `<<` and `>>`, except for `<<NEXT>>`, which
    /// starts the next connection.
    pub(super) raw: String,
    /// The acceptable outcomes. The test case passes only if its first connection ends with one of them.
    pub(super) safe: Vec<String>,
    /// Additional conditions on the result of the test case, all of which must hold.
    #[serde(default)]
    pub(super) also: Vec<String>,
    /// Additional conditions that must hold if the test case uses a URL that the node caches, such as a package URL.
    #[serde(default)]
    pub(super) stored: Vec<String>,
    pub(super) why: String,
    /// The document from which this test case was taken.
    #[serde(rename = "ref", default)]
    _reference: String,
}

/// Which side of the node sends the bad input: the client or the upstream server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MisbehavingSide {
    Client,
    /// The origin misbehaves: `raw` is its response to a plain GET.
    Upstream,
}

/// Selects how a test case is sent: as a proxy request, as a mirror request, or as a slow request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ApplicableUrlForms {
    Everywhere,
    /// The request target is an absolute URL.
    Forward,
    /// The request target is `/HOST/path`.
    Mirror,
    /// The request target is an absolute URL, and the test case runs until one of the node's timeouts expires.
    Slow,
}

pub(super) fn all_cases() -> Vec<BadInputCase> {
    let cases: Vec<BadInputCase> = serde_json::from_str(include_str!("cases.json")).expect("cases.json is valid");
    assert!(cases.len() >= 150, "cases are missing from cases.json");
    cases
}

/// The values that replace placeholders such as `{BASE}` and `{HOST}` in the scripts of the test cases.
pub(super) struct ScriptPlaceholders {
    /// The text before the path in a request target: `http://HOST` in a proxy request, or `/HOST` in a mirror request.
    pub(super) base: String,
    /// The `Host` header, which names the origin in a proxy request and the node in a mirror request.
    pub(super) host: String,
    pub(super) forbidden_port: u16,
    pub(super) node: String,
    pub(super) origin_port: u16,
}

impl ScriptPlaceholders {
    /// Replaces the placeholders in `text`, except for `{P}`, the request path, which differs for each test case.
    pub(super) fn expand(&self, text: &str) -> String {
        text.replace("{BASE}", &self.base)
            .replace("{HOST}", &self.host)
            .replace("{SECRET}", &self.forbidden_port.to_string())
            .replace("{PROXY}", &self.node)
            .replace("{ORIGIN_PORT}", &self.origin_port.to_string())
    }
}
