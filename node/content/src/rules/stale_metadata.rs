//! Decides whether a request for an ordinary URL gets stale metadata or an error while upstream fails.
//!
//! A client cannot recognise a stale copy. A package manager would accept it, and miss the updates on its next mirror. A
//! Maven deployment would upload it again, and erase the newer versions. **Such a request therefore gets the error that a
//! direct client gets, unless no other mirror is likely to work, or the administrator has ruled the harm out.** A hook
//! asks for a stale copy by its URL instead.
//!
//! During an outage, dnf or zypper without a hook can miss the files that the node has cached from a later mirror in
//! the client's list.

use std::time::Duration;

use super::access::Route;
use crate::family::Family;

/// How long a stale copy is served after the only known host has become unreachable. An outage of the uplink rarely lasts
/// longer, whereas a retired mirror would hide the updates on the client's other mirrors forever.
pub const SOLE_HOST_STALE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// What the node has found out about its uplink after a mirror has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UplinkState {
    /// Nothing points to an outage of the uplink.
    Up,
    Down,
    /// The node knows only one host. If that host is unreachable, either the host or the uplink is down.
    Unknown,
}

/// The files for which a stale copy can be worse than an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataKind {
    /// The top-level metadata of a package repository.
    TopLevel(Family),
    /// Maven's `maven-metadata.xml`.
    VersionList,
}

/// A request for metadata, and the settings that apply to it.
#[derive(Debug, Clone, Copy)]
pub struct MetadataRequest {
    pub kind: MetadataKind,
    pub route: Route,
    /// Whether a hook has marked the request with the number of its run.
    pub is_marked: bool,
    pub always_serve_stale: bool,
    /// Whether the node refuses uploads to the file's repository.
    pub is_read_only: bool,
}

/// When a request gets a copy that upstream has not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleCopyUse {
    Always,
    /// Like `WhileUplinkIsDown`, and also for [`SOLE_HOST_STALE_PERIOD`] while the only known host is unreachable.
    WhileUplinkMayBeDown,
    /// The client's other mirrors cannot work then either.
    WhileUplinkIsDown,
    Never,
}

impl MetadataRequest {
    pub fn stale_copy_use(self) -> StaleCopyUse {
        let MetadataKind::TopLevel(family) = self.kind else {
            return if self.is_read_only { StaleCopyUse::Always } else { StaleCopyUse::Never };
        };
        // The hook takes this request for a direct one, but its proxy has forwarded it to the node.
        if self.is_marked && self.route == Route::Proxy {
            return StaleCopyUse::Never;
        }

        // apk has no failover. For a named repository or a list, the node has tried the other mirrors itself.
        let has_no_other_mirror =
            family == Family::Alpine || matches!(self.route, Route::NamedRepository | Route::MirrorList);
        if has_no_other_mirror || self.always_serve_stale {
            StaleCopyUse::Always
        } else if self.is_marked {
            // A hook requests the kept copy once all its mirrors have failed.
            StaleCopyUse::WhileUplinkIsDown
        } else {
            StaleCopyUse::WhileUplinkMayBeDown
        }
    }
}

#[cfg(test)]
mod tests {
    use MetadataKind::{TopLevel, VersionList};
    use StaleCopyUse::{Always, Never, WhileUplinkIsDown, WhileUplinkMayBeDown};

    use super::*;

    #[test]
    fn stale_copy_is_served_only_if_it_hides_no_mirror_and_erases_no_version() {
        for (kind, route, facts, expected) in [
            (TopLevel(Family::Rpm), Route::Proxy, "", WhileUplinkMayBeDown),
            (TopLevel(Family::Arch), Route::MirrorUrl, "read-only", WhileUplinkMayBeDown),
            (TopLevel(Family::Arch), Route::NamedRepository, "", Always),
            (TopLevel(Family::Arch), Route::MirrorUrl, "marked", WhileUplinkIsDown),
            (TopLevel(Family::Arch), Route::Proxy, "always", Always),
            (TopLevel(Family::Rpm), Route::MirrorList, "marked", Always),
            (TopLevel(Family::Deb), Route::Proxy, "", WhileUplinkMayBeDown),
            (TopLevel(Family::Alpine), Route::MirrorUrl, "", Always),
            (TopLevel(Family::Deb), Route::Proxy, "marked always", Never),
            (VersionList, Route::NamedRepository, "always", Never),
            (VersionList, Route::NamedRepository, "read-only", Always),
        ] {
            let [is_marked, always_serve_stale, is_read_only] =
                ["marked", "always", "read-only"].map(|fact| facts.contains(fact));
            let request = MetadataRequest { kind, route, is_marked, always_serve_stale, is_read_only };
            assert_eq!(request.stale_copy_use(), expected, "{request:?}");
        }
    }
}
