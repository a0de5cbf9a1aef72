//! Replication scenarios: nodes that hand over their objects before leaving, and a node that is lost without a
//! handover. All caches are full from the start, as they are in a real site.

use std::time::Duration;

use imirror_protocol::{Input, Key};

use super::{MB, RECOVERY_TIME_LIMIT, ScenarioOutcome, ScenarioRun, SiteSize, key_from_number};
use crate::{NetworkModel, World};

/// The number of objects that a draining daemon offers to its peers at the same time.
const CONCURRENT_HANDOVERS_MAX: usize = 32;
/// The maximum number of passes in which a draining node looks for objects that still need a handover.
const HANDOVER_ROUNDS_MAX: usize = 5;

/// Drains and removes half of the nodes (at most ten), one at a time, while clients request both cached and new
/// objects.
pub fn drain(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("drain", site, seed, NetworkModel::default());
    run.world.fill_caches_with_old_versions();
    let draining_count = nodes.div_ceil(2).min(10);
    let keys: Vec<Key> = (0..8 * draining_count as u64).map(key_from_number).collect();
    for (number, key) in keys.iter().enumerate() {
        run.world.add_upstream_object(*key, MB);
        run.world.put_in_cache(number % draining_count, *key);
        // Every fourth object has its only other copy on a node that also leaves.
        if number % 4 == 0 {
            run.world.put_in_cache((number + 1) % draining_count, *key);
        }
    }
    run.world.run(Duration::from_secs(3));
    for node in 0..draining_count {
        // These clients are still using the node when the drain starts.
        (0..3).for_each(|_| {
            let key = run.random_key_from(&keys);
            run.world.start_client_request(node, key);
        });
        run.world.handle_input(node, Input::Drain(true));
        // Wait until all nodes know of the drain. A draining node stops granting download leases and other nodes take
        // over, so until all nodes know, two nodes could permit a download of the same object.
        run.world.run(Duration::from_millis(1));
        run.hand_over_objects(node, &keys);
        run.expect_condition_within("the draining node's downloads to finish", RECOVERY_TIME_LIMIT, |world| {
            world.data.is_node_idle(node)
        });
        run.world.shut_down_node(node);
    }
    run.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());
    let lost = keys
        .iter()
        .filter(|key| run.world.data.nodes_with_object_among(**key, &run.world.running_nodes()).is_empty())
        .count();
    let fetched = keys.iter().filter(|key| run.world.data.upstream_fetches.contains_key(key)).count();
    let twice = run.world.data.upstream_fetches.values().filter(|count| **count > 1).count();
    let retries = run.world.data.retries;
    for (count, problem) in [
        (lost, "objects were lost from the site during the drain"),
        (fetched, "objects were downloaded from upstream although a node had cached them"),
        (twice, "new objects were downloaded from upstream more than once"),
        (retries as usize, "client requests had to fail over to another node"),
    ] {
        if count > 0 {
            run.outcome.wrongs.push(format!("{count} {problem}"));
        }
    }
    run.record_upstream_fetch_measurements();
    run.check_recovery_and_finish()
}

/// Permanently crashes a busy node that has popular objects and the only copies of other objects.
pub fn node_loss_and_repair(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    const LOST_NODE: usize = 0;
    let mut run = ScenarioRun::with_running_site("loss and repair", site.into(), seed, NetworkModel::default());
    run.world.fill_caches_with_old_versions();
    let keys: Vec<Key> = (0..15).map(key_from_number).collect();
    let (popular, sole_copies) = keys.split_at(5);
    for key in &keys {
        run.world.add_upstream_object(*key, MB);
        run.world.put_in_cache(LOST_NODE, *key);
    }
    run.world.run(Duration::from_secs(3));
    for round in 0..25 {
        popular.iter().for_each(|key| run.send_client_request(*key));
        // Spread the requests over time, because a burst within one second would not test how the popularity counters
        // decay.
        run.world.run(Duration::from_millis(if round % 5 == 4 { 4000 } else { 500 }));
    }
    let copies = |world: &World, key: &Key| world.data.nodes_with_object_among(*key, &world.running_nodes()).len();
    run.expect_condition_within("each popular object to be copied to a second node", RECOVERY_TIME_LIMIT, |world| {
        popular.iter().all(|key| copies(world, key) >= 2)
    });

    keys.iter().for_each(|key| run.world.start_client_request(LOST_NODE, *key));
    run.send_client_request(sole_copies[0]);
    run.world.run(Duration::from_millis(3));
    run.world.crash_node(LOST_NODE);
    // Some objects are requested before the site has detected the crash, and the others afterwards.
    let (soon, late) = sole_copies.split_at(sole_copies.len() / 2);
    (0..3).for_each(|_| soon.iter().chain(popular).for_each(|key| run.send_client_request(*key)));
    let took = run.expect_condition_within(
        "the lost copies of popular objects to be replaced",
        RECOVERY_TIME_LIMIT,
        |world| popular.iter().all(|key| copies(world, key) >= 2),
    );
    (0..3).for_each(|_| late.iter().chain(popular).for_each(|key| run.send_client_request(*key)));
    run.record_measurement("time to replace the lost copies (s)", took.as_secs_f64());
    run.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());
    let fetches = |key: &Key| run.world.data.upstream_fetches.get(key).copied().unwrap_or(0);
    let (popular_fetches, sole_copy_fetches): (u64, u64) =
        (popular.iter().map(fetches).sum(), sole_copies.iter().map(fetches).sum());
    let twice = sole_copies.iter().filter(|key| fetches(key) > 1).count();
    run.record_measurement("upstream downloads per replicated object", popular_fetches as f64 / popular.len() as f64);
    run.record_measurement(
        "upstream downloads per object that only the crashed node had",
        sole_copy_fetches as f64 / sole_copies.len() as f64,
    );
    if popular_fetches > 0 {
        run.outcome
            .wrongs
            .push(format!("{popular_fetches} upstream downloads were for objects that a surviving node had cached"));
    }
    if twice > 0 {
        run.outcome
            .wrongs
            .push(format!("{twice} objects of the crashed node were downloaded from upstream more than once"));
    }
    run.check_recovery_and_finish()
}

impl ScenarioRun {
    /// Offers a node's objects until other nodes have all of them, while clients keep sending requests.
    fn hand_over_objects(&mut self, node: usize, keys: &[Key]) {
        for pass in 0..HANDOVER_ROUNDS_MAX {
            let left: Vec<Key> =
                self.world.data.keys_cached_at(node).filter(|key| !self.knows_copy_on_other_node(node, *key)).collect();
            if left.is_empty() {
                return;
            }
            for (number, batch) in left.chunks(CONCURRENT_HANDOVERS_MAX).enumerate() {
                let expected_handovers = self.world.data.handovers.len() + batch.len();
                for offered in batch {
                    let key = self.random_key_from(keys);
                    self.send_client_request(key);
                    self.world.handle_input(node, Input::Offer(*offered));
                }
                let new = key_from_number(1_000_000 + (node * 1000 + pass * 100 + number) as u64);
                self.world.add_upstream_object(new, MB);
                (0..3).for_each(|_| self.send_client_request(new));
                self.expect_condition_within(
                    "the handover of the draining node's objects",
                    RECOVERY_TIME_LIMIT,
                    |world| world.data.handovers.len() >= expected_handovers,
                );
            }
            // One second is enough for all nodes to learn of the new copies.
            self.world.run(Duration::from_secs(1));
        }
    }

    /// Returns whether `node` knows of a copy of `key` on a node that is not draining.
    fn knows_copy_on_other_node(&self, node: usize, key: Key) -> bool {
        self.world.nodes[node].cluster.as_ref().is_some_and(|cluster| cluster.peer_copy_count(key) > 0)
    }

    /// Asks a random node for its node list, as a client would, and requests `key` from the first node in that list.
    fn send_client_request(&mut self, key: Key) {
        let seed = self.rng.next();
        let Some(first) = self.random_running_node() else { return };
        let list = self.world.nodes[first].cluster.as_ref().map(|cluster| cluster.nodes_by_load(seed));
        let Some((node_id, _)) = list.and_then(|list| list.first().copied()) else { return };
        let node = self.world.index_of_node(node_id);
        self.world.start_client_request(node, key);
    }

    fn random_key_from(&mut self, keys: &[Key]) -> Key {
        keys[self.rng.next_below(keys.len() as u64) as usize]
    }
}
