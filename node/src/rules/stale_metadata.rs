//! Decides whether a package manager gets stale top-level metadata or an error while its mirror fails.
//!
//! Without a hook, a client cannot recognise a stale copy. It would accept the copy, and miss the updates on its next
//! mirror. **It therefore gets the error that a direct client gets, unless it has no mirror left to try.** Earlier
//! requests from its address do not show that, because a proxy or a NAT router gives many clients one address.

/// What a package manager does after an error for top-level metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failover {
    /// It tries each mirror once, as pacman and zypper do. A repeated request belongs to another step or another run.
    EachMirrorOnce,
    /// It starts again after its last mirror, and keeps the connection for that, as dnf does.
    StartsAgain,
}

impl Failover {
    /// Returns `None` for a program that always gets the stale copy. apk has no other mirror, and apt rarely has one.
    pub fn of_package_manager(name: &str) -> Option<Self> {
        match name {
            "dnf" => Some(Self::StartsAgain),
            "pacman" | "zypper" => Some(Self::EachMirrorOnce),
            _ => None,
        }
    }
}

/// A request for top-level metadata of which the node has only a stale copy.
#[derive(Debug, Clone, Copy)]
pub struct StaleRequest {
    pub failover: Failover,
    /// Whether a proxy has forwarded the request, so that its address and its connection belong to many clients.
    pub is_forwarded: bool,
    /// Whether the same request has already failed on this connection.
    pub is_repeated: bool,
    /// Whether a hook has just learned that the copy is stale. It sends its client here only if no other mirror works.
    pub is_chosen_by_hook: bool,
}

impl StaleRequest {
    /// Returns whether the client has tried all its mirrors. If not, it gets the copy only while the uplink is down.
    pub fn has_tried_all_mirrors(self) -> bool {
        let has_started_again = self.failover == Failover::StartsAgain && self.is_repeated;
        !self.is_forwarded && (self.is_chosen_by_hook || has_started_again)
    }
}

#[cfg(test)]
mod tests {
    use Failover::{EachMirrorOnce, StartsAgain};

    use super::*;

    #[test]
    fn only_a_hook_or_a_repetition_by_dnf_counts_and_never_through_a_proxy() {
        for (failover, is_repeated, is_chosen_by_hook, expected) in [
            (StartsAgain, false, false, false),
            (StartsAgain, true, false, true),
            (EachMirrorOnce, true, false, false),
            (EachMirrorOnce, false, true, true),
        ] {
            let request = StaleRequest { failover, is_forwarded: false, is_repeated, is_chosen_by_hook };
            assert_eq!(request.has_tried_all_mirrors(), expected, "{request:?}");
            assert!(!StaleRequest { is_forwarded: true, ..request }.has_tried_all_mirrors());
        }
    }
}
