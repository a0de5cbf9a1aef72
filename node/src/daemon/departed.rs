//! Remembers recent members of the site, so that the status can name a failed node instead of just omitting it.

use std::collections::BTreeMap;
use std::time::Duration;

use imirror_protocol::{MemberStatus, NodeId};
use parking_lot::Mutex;

use super::peers;
use crate::os::clock::Timestamp;
use crate::telemetry::status::MissingNode;

const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The nodes that were seen within the last day, each with the time when it was last seen.
#[derive(Default)]
pub(super) struct DepartedNodes(Mutex<BTreeMap<NodeId, LastSeen>>);

#[derive(Debug, Clone)]
struct LastSeen {
    name: String,
    address: String,
    at: Timestamp,
}

impl DepartedNodes {
    /// Records the nodes that are present, and returns those that have disappeared without announcing a shutdown. Call
    /// this every few seconds.
    pub(super) fn observe_members(
        &self,
        present: &[MemberStatus],
        has_left: impl Fn(NodeId) -> bool,
        now: Timestamp,
    ) -> Vec<MissingNode> {
        let seen = |member: &MemberStatus| {
            let name = peers::member_name(member);
            let address = member.client_address.map_or_else(String::new, |address| address.to_string());
            (member.node, LastSeen { name, address, at: now })
        };
        self.update(present.iter().map(seen).collect(), has_left, now)
    }

    fn update(
        &self,
        present: BTreeMap<NodeId, LastSeen>,
        has_left: impl Fn(NodeId) -> bool,
        now: Timestamp,
    ) -> Vec<MissingNode> {
        let mut seen = self.0.lock();
        seen.retain(|node, _| !has_left(*node));
        // A reinstalled machine has a new identity, so drop old entries whose address a present node now uses.
        seen.retain(|_, it| now.since(it.at) < RETENTION && present.values().all(|other| other.address != it.address));
        seen.extend(present.iter().map(|(node, it)| (*node, it.clone())));
        let is_gone = |node: &NodeId| !present.contains_key(node);
        let gone = seen.iter().filter(|(node, _)| is_gone(node)).map(|(node, it)| MissingNode {
            name: it.name.clone(),
            id: node.to_string(),
            address: it.address.clone(),
            seconds: now.since(it.at).as_secs(),
        });
        gone.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_node_is_listed_for_one_day() {
        let departed = DepartedNodes::default();
        let look = |present: &[(u8, u8)], hour: u64| {
            let at = Timestamp(hour * 3_600_000);
            let seen = |(id, host): &(u8, u8)| {
                (NodeId([*id; 16]), LastSeen { name: format!("lab{id}"), address: format!("192.0.2.{host}:3142"), at })
            };
            let gone = departed.update(present.iter().map(seen).collect(), |node| node == NodeId([9; 16]), at);
            gone.into_iter().map(|it| (it.name, it.seconds / 3600)).collect::<Vec<_>>()
        };
        assert_eq!(look(&[(1, 1), (2, 2)], 100), []);
        assert_eq!(look(&[(1, 1)], 103), [("lab2".to_owned(), 3)]);
        assert_eq!(look(&[(1, 1), (2, 2)], 104), [], "the node has returned");
        assert_eq!(look(&[(1, 1), (3, 2)], 105), [], "the node has returned with a new identity");
        assert_eq!(look(&[(1, 1)], 106), [("lab3".to_owned(), 1)]);
        assert_eq!(look(&[(1, 1)], 130), [], "a missing node is dropped after a day");
        assert_eq!(look(&[(1, 1), (9, 9)], 131), []);
        assert_eq!(look(&[(1, 1)], 132), [], "the node announced its departure");
    }
}
