//! Simulates a large site in which every machine downloads the same update at once.

use std::time::Duration;

use super::{ScenarioOutcome, ScenarioRun};
use crate::NetworkModel;
use crate::checks::safety_violations;
use crate::crowd::{Crowd, Lan, long_tailed_sizes};
use crate::world::{MILLISECOND, Micros};

const UPDATE_BYTES: u64 = 200_000_000;
const PACKAGES_PER_UPGRADE: u64 = 60;
const MACHINES_PER_ROOM: usize = 25;
const BYTES_PER_SECOND_PER_MEGABIT: u64 = 125_000;

/// The speed of all links in Mbit/s, the delay of a hop, and the number of files.
type Case = (u64, Micros, u64);

const FILE: Case = (100, 3 * MILLISECOND, 1);
const GIGABIT_FILE: Case = (1000, MILLISECOND, 1);
const UPGRADE: Case = (100, 3 * MILLISECOND, PACKAGES_PER_UPGRADE);

/// The name of a network, the number of machines on each switch, and the limit for the time as a multiple of one copy's.
type Layout = (&'static str, usize, f64);

const ROOMS: Layout = ("rooms", MACHINES_PER_ROOM, 2.2);
const ONE_SWITCH: Layout = ("one switch", usize::MAX, 1.5);

/// All machines download 200 MB, as one file and as an upgrade with a long tail, on one switch and in rooms of 25. The
/// limits apply to links of 100 Mbit/s. With gigabit links, the delay of the hops dominates in a large site.
pub fn crowds(nodes: usize, seed: u64) -> ScenarioOutcome {
    // The rooms come first, because the nodes remember their order, and any order suits one switch.
    run_cases("crowds", nodes, seed, &[ROOMS, ONE_SWITCH], &[FILE, GIGABIT_FILE, UPGRADE])
}

/// Runs only the hardest case of [`crowds`], which saves most of the CPU time in a large site.
pub fn upgrade_in_rooms(nodes: usize, seed: u64) -> ScenarioOutcome {
    run_cases("upgrade in rooms", nodes, seed, &[ROOMS], &[UPGRADE])
}

fn run_cases(scenario: &'static str, nodes: usize, seed: u64, layouts: &[Layout], cases: &[Case]) -> ScenarioOutcome {
    let mut run = ScenarioRun::with_running_site(scenario, nodes, seed, NetworkModel::default());
    for &(layout, room_size, limit) in layouts {
        for &(megabits, hop_delay, files) in cases {
            run.world.run(Duration::from_secs(6));
            let lan = Lan::new(megabits * BYTES_PER_SECOND_PER_MEGABIT, (0..nodes).map(|node| node / room_size));
            let outcome = Crowd::new(&mut run.world, lan, hop_delay, &long_tailed_sizes(files, UPDATE_BYTES)).finish();
            let name = format!("{}, {megabits} Mbit/s, {layout}", if files == 1 { "file" } else { "upgrade" });
            if megabits == 100 && outcome.time > limit || outcome.uplink > 1.1 {
                run.outcome.wrongs.push(format!("{name}: {outcome:?}"));
            }
            run.outcome.figures.insert(format!("{name}: slowest client / time of one copy"), outcome.time);
            run.outcome.figures.insert(format!("{name}: copies on the uplink"), outcome.uplink);
        }
    }
    run.outcome.wrongs.extend(safety_violations(&run.world));
    run.outcome
}
