//! Chooses the coordinator of a key, which is the node that grants the key's download leases. The choice is made by
//! rendezvous (highest random weight) hashing over the live members.
//!
//! Every node computes the same result without communication. When a member joins or leaves, the coordinator changes
//! only for the keys that this member takes over or gives up.

use crate::identity::{Key, NodeId, rendezvous_hash};

/// Returns the coordinator for `key` among `members`, and the deputy that takes over if the coordinator is gone. Either
/// is `None` if there are too few members.
pub fn coordinator_and_deputy(key: Key, members: impl IntoIterator<Item = NodeId>) -> (Option<NodeId>, Option<NodeId>) {
    let mut first = None;
    let mut second = None;
    for member in members {
        let entry = Some((rendezvous_hash(member, key), member));
        if entry > first {
            second = first;
            first = entry;
        } else if entry > second {
            second = entry;
        }
    }
    (first.map(|(_, node)| node), second.map(|(_, node)| node))
}

/// Returns the node among `members` that coordinates `key`, for example by granting its download leases.
pub fn coordinator_for_key(key: Key, members: impl IntoIterator<Item = NodeId>) -> Option<NodeId> {
    coordinator_and_deputy(key, members).0
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::vec::Vec;

    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::of_public_key(&number.to_le_bytes())
    }

    fn key(number: u64) -> Key {
        Key(NodeId::of_public_key(&number.to_be_bytes()).0)
    }

    #[test]
    fn choice_of_coordinator_is_stable_across_versions() {
        let nodes: Vec<_> = (0..10).map(node).collect();
        let coordinators: Vec<_> = (0..12).map(|k| coordinator_for_key(key(k), nodes.iter().copied())).collect();
        let indices: Vec<_> =
            coordinators.iter().map(|winner| nodes.iter().position(|node| Some(*node) == *winner).unwrap()).collect();
        assert_eq!(indices, [4, 2, 6, 9, 3, 0, 3, 7, 3, 1, 9, 1]);
    }

    #[test]
    fn deputy_becomes_coordinator_when_the_coordinator_leaves() {
        let nodes: Vec<_> = (0..10).map(node).collect();
        for k in 0..200 {
            let (first, second) = coordinator_and_deputy(key(k), nodes.iter().copied());
            assert_ne!(first, second);
            let rest = nodes.iter().copied().filter(|node| Some(*node) != first);
            assert_eq!(coordinator_for_key(key(k), rest), second);
        }
    }

    #[test]
    fn coordinators_are_spread_evenly() {
        let nodes: Vec<_> = (0..10).map(node).collect();
        let mut counts = BTreeMap::new();
        for k in 0..10_000 {
            *counts.entry(coordinator_for_key(key(k), nodes.iter().copied())).or_insert(0) += 1;
        }
        assert!(counts.values().all(|count| (850..1150).contains(count)), "{counts:?}");
    }

    #[test]
    fn too_few_members_give_no_coordinator_or_deputy() {
        assert_eq!(coordinator_and_deputy(key(1), []), (None, None));
        assert_eq!(coordinator_and_deputy(key(1), [node(1)]), (Some(node(1)), None));
    }
}
