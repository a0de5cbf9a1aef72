//! A client's report of how many of its repositories are cached, and why the others bypass the cache. The report is
//! only a claim, and is used only for display. `client/scripts/setup/bypass.sh` sends it.

use std::collections::BTreeMap;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::{ClientStatistics, rfc3339};

/// A reason why a repository bypasses the cache unintentionally. Its texts have no final full stop.
#[derive(Debug, PartialEq, Eq)]
pub struct BypassReason {
    /// The name in the report and in the metrics.
    pub name: &'static str,
    pub description: &'static str,
    pub remedy: &'static str,
}

/// All reasons for an unintended bypass.
pub static BYPASS_REASONS: [BypassReason; 9] = [
    BypassReason {
        name: "proxy",
        description: "a proxy or firewall blocks the requests to the node",
        remedy: "Add the nodes to `no_proxy` on the client, and run `sudo imirror-setup` there",
    },
    BypassReason {
        name: "refused",
        description: "the node's rules forbid the repository's host",
        remedy: "Allow the host on the nodes, usually with `[upstream] allow` or `[upstream] hosts`",
    },
    BypassReason {
        name: "upstream",
        description: "the node cannot download the repository",
        remedy: "Check the repository's URL, and run `sudo imirror doctor` on the node",
    },
    BypassReason {
        name: "unstored",
        description: "the node does not store the repository's metadata",
        remedy: "If a node's disk was full, repair it, and run `sudo imirror-setup --status` on the client again. \
                 Otherwise choose a mirror that allows caching",
    },
    BypassReason {
        name: "unsigned",
        description: "an HTTPS repository has no signature check",
        remedy: "Turn on the repository's signature check, such as `gpgcheck=1`",
    },
    BypassReason {
        name: "hosts",
        description: "the client has another address for a mirror than its node",
        remedy: "Give the client and the nodes the same name server and the same entries in /etc/hosts",
    },
    BypassReason {
        name: "settings",
        description: "a setting of the package manager rules out the cache",
        remedy: "Change the setting that `sudo imirror-setup --status` names on the client",
    },
    BypassReason {
        name: "hook",
        description: "the setup of a package manager or tool does not work",
        remedy: "Run `sudo imirror-setup` on the client, and follow its advice",
    },
    BypassReason {
        name: "incomplete",
        description: "a package manager or tool is not completely set up",
        remedy: "Run `sudo imirror-setup` on the client, and follow its advice",
    },
];

/// The reasons for a bypass that need no remedy.
const INTENDED_REASONS: [&str; 3] = ["excluded", "private", "unsupported"];

/// The advice that applies to every reason.
pub const BYPASS_ADVICE: &str = "On the client, `sudo imirror-setup --status` names the repositories and renews this \
                                 report. If a bypass is intended, use `imirror-setup --exclude`";

/// What a client has reported at its last setup or `imirror-setup --status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryReport {
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    pub cached: u16,
    /// The number of other repositories, by reason. A whole package manager or tool counts as one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bypassed: BTreeMap<String, u16>,
}

impl RepositoryReport {
    /// Parses a query string such as `cached=3&proxy=1`. Unknown names are ignored, because later clients may add some.
    ///
    /// # Errors
    /// Fails if `cached` is missing or a count is invalid.
    pub fn parse(query: &str, at: Timestamp) -> Result<Self, Fault> {
        let invalid = || Fault::bad_request("the query string must be cached=N&REASON=N, with counts up to 65535");
        let mut cached = None;
        let mut bypassed = BTreeMap::new();
        for pair in query.split('&') {
            let (name, count) = pair.split_once('=').ok_or_else(invalid)?;
            let count: u16 = count.parse().map_err(|_| invalid())?;
            let is_reason = INTENDED_REASONS.contains(&name) || BYPASS_REASONS.iter().any(|it| it.name == name);
            if name == "cached" {
                cached = Some(count);
            } else if is_reason && count > 0 {
                bypassed.insert(name.to_owned(), count);
            }
        }
        Ok(Self { at, cached: cached.ok_or_else(invalid)?, bypassed })
    }

    /// Returns the later of two reports.
    pub(crate) fn latest(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        first.into_iter().chain(second).max_by_key(|report| report.at)
    }

    /// Describes the counts, such as `3 cached, 1 bypassing, 2 private`.
    pub fn describe(&self) -> String {
        let unintended = BYPASS_REASONS.iter().filter_map(|reason| self.bypassed.get(reason.name));
        let unintended: u32 = unintended.copied().map(u32::from).sum();
        let mut parts = vec![format!("{} cached", self.cached)];
        if unintended > 0 {
            parts.push(format!("{unintended} bypassing"));
        }
        parts.extend(INTENDED_REASONS.iter().filter_map(|name| Some(format!("{} {name}", self.bypassed.get(*name)?))));
        parts.join(", ")
    }
}

impl ClientStatistics {
    pub fn bypasses_because_of(&self, reason: &BypassReason) -> bool {
        self.repositories.as_ref().is_some_and(|report| report.bypassed.contains_key(reason.name))
    }

    pub fn has_unintended_bypass(&self) -> bool {
        BYPASS_REASONS.iter().any(|reason| self.bypasses_because_of(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_keeps_only_counts_of_known_reasons() {
        for (query, expected) in [
            ("cached=3", Some(("3 cached", 0))),
            ("cached=0&proxy=65535&hook=2&private=1", Some(("0 cached, 65537 bypassing, 1 private", 3))),
            ("cached=1&proxy=0&example.org=4", Some(("1 cached", 0))),
            ("cached=1&proxy=example.org", None),
            ("cached=65536", None),
            ("proxy=1", None),
            ("", None),
        ] {
            let found = RepositoryReport::parse(query, Timestamp(0)).ok().map(|it| (it.describe(), it.bypassed.len()));
            assert_eq!(found, expected.map(|(text, reasons)| (text.to_owned(), reasons)), "{query}");
        }
    }

    #[test]
    fn setup_script_has_the_same_reasons() {
        let script = imirror_client::scripts::setup_script();
        let unintended = BYPASS_REASONS.each_ref().map(|reason| reason.name).join(" ");
        assert!(script.contains(&format!("\nUNINTENDED_REASONS='{unintended}'")));
        assert!(script.contains(&format!("\nINTENDED_REASONS='{}'", INTENDED_REASONS.join(" "))));
    }
}
