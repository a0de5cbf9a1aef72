//! Simulates a large site in which every machine downloads the same update at once.

use std::time::Duration;

use super::{ScenarioOutcome, ScenarioRun};
use crate::NetworkModel;
use crate::checks::safety_violations;
use crate::crowd::{Crowd, Lan, long_tailed_sizes};
use crate::world::MILLISECOND;

const UPDATE_BYTES: u64 = 200_000_000;
const PACKAGES_PER_UPGRADE: u64 = 60;
const MACHINES_PER_ROOM: usize = 25;
const BYTES_PER_SECOND_PER_MEGABIT: u64 = 125_000;

/// All machines download 200 MB, as one file and as an upgrade with a long tail, on one switch and in rooms of 25. The
/// limits apply to links of 100 Mbit/s. With gigabit links, the delay of the hops dominates in a large site.
pub fn crowds(nodes: usize, seed: u64) -> ScenarioOutcome {
    let mut run = ScenarioRun::with_running_site("crowds", nodes, seed, NetworkModel::default());
    // The rooms come first, because the nodes remember their order, and any order suits one switch.
    for (layout, room_size, limit) in [("rooms", MACHINES_PER_ROOM, 2.2), ("one switch", nodes, 1.5)] {
        for (megabits, hop_delay, files) in
            [(100, 3 * MILLISECOND, 1), (1000, MILLISECOND, 1), (100, 3 * MILLISECOND, PACKAGES_PER_UPGRADE)]
        {
            run.world.run(Duration::from_secs(6));
            let lan = Lan::new(megabits * BYTES_PER_SECOND_PER_MEGABIT, (0..nodes).map(|node| node / room_size));
            let outcome = Crowd::new(&mut run.world, lan, hop_delay, &long_tailed_sizes(files, UPDATE_BYTES)).finish();
            let name = format!("{}, {megabits} Mbit/s, {layout}", if files == 1 { "file" } else { "upgrade" });
            if megabits == 100 && outcome.time > limit || outcome.uplink > 1.1 {
                run.outcome.wrongs.push(format!("{name}: {outcome:?}"));
            }
            run.outcome.figures.insert(format!("{name}: slowest client / time of one copy"), outcome.time);
        }
    }
    run.outcome.wrongs.extend(safety_violations(&run.world));
    run.outcome
}
