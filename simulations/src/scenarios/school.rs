//! Simulates a site that consists only of workstations, most of which are off at any time.

use std::time::Duration;

use imirror_protocol::Key;

use super::{MB, RECOVERY_TIME_LIMIT, ScenarioOutcome, ScenarioRun, key_from_number};
use crate::NetworkModel;
use crate::checks::safety_violations;
use crate::world::{MILLISECOND, World};

const SCHOOL_DAYS: u64 = 5;
const LESSONS_PER_DAY: u64 = 3;
const NEW_PACKAGES_PER_LESSON: u64 = 2;
/// The time from the start of a machine's node to its first download.
const BOOT_TIME: Duration = Duration::from_secs(5);
/// The time after a lesson's downloads from which the machines must be at rest.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// The idle time that is measured after each lesson. It is longer than any interval of the protocol's periodic messages.
const IDLE_TIME: Duration = Duration::from_secs(900);

/// All workstations start at once every morning. For each lesson, a random third of them is on, and downloads every
/// package of the week that it lacks. Half of the other machines have lost power instead of shutting down. The hours
/// in which nothing changes are shortened.
pub fn school_week(nodes: usize, seed: u64) -> ScenarioOutcome {
    let mut run = ScenarioRun::new("school week", nodes, seed, NetworkModel::default());
    (0..nodes).for_each(|node| run.world.configure_node(node, |config| config.is_workstation = true));
    let everybody: Vec<usize> = (0..nodes).collect();
    // Each package, with the number of lessons in which no running machine had it.
    let mut packages: Vec<(Key, u64)> = Vec::new();
    let (mut idle_packets, mut idle_wakeups, mut idle_machine_seconds) = (0, 0, 0);
    for lesson in 0..SCHOOL_DAYS * LESSONS_PER_DAY {
        if lesson.is_multiple_of(LESSONS_PER_DAY) {
            leave_only_running(&mut run.world, &[]);
            run.world.run(BOOT_TIME);
            leave_only_running(&mut run.world, &everybody);
            run.world.run(BOOT_TIME);
        }
        for number in 0..NEW_PACKAGES_PER_LESSON {
            let package = key_from_number(lesson * NEW_PACKAGES_PER_LESSON + number);
            run.world.add_upstream_object(package, 2 * MB);
            packages.push((package, 0));
        }
        let class: Vec<usize> = (0..nodes).filter(|_| run.rng.next_below(3) == 0).collect();
        leave_only_running(&mut run.world, &class);
        run.world.run(BOOT_TIME);
        for (package, unavoidable) in &mut packages {
            *unavoidable +=
                u64::from(!class.is_empty() && run.world.data.nodes_with_object_among(*package, &class).is_empty());
        }
        for node in &class {
            packages.iter().for_each(|(package, _)| run.world.start_client_request(*node, *package));
            run.world.run(Duration::from_micros(run.rng.next_below(20 * MILLISECOND)));
        }
        run.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());

        run.world.run(SETTLING_TIME);
        let before = packets_and_wakeups(&run.world);
        run.world.run(IDLE_TIME);
        let after = packets_and_wakeups(&run.world);
        (idle_packets, idle_wakeups) = (idle_packets + after.0 - before.0, idle_wakeups + after.1 - before.1);
        idle_machine_seconds += class.len() as u64 * IDLE_TIME.as_secs();
    }

    let data = &run.world.data;
    let uplink_crossings = |(package, unavoidable): &(Key, u64)| {
        data.upstream_bytes.get(package).copied().unwrap_or(0) as f64 / ((*unavoidable).max(1) * 2 * MB) as f64
    };
    let mean_bytes = data.sent_to_peers.values().sum::<u64>() as f64 / nodes as f64;
    let busiest = data.sent_to_peers.values().copied().max().unwrap_or(0) as f64 / mean_bytes.max(1.0);
    let per_idle_second = |count: u64| count as f64 / idle_machine_seconds.max(1) as f64;
    for (name, value, limit) in [
        (
            "uplink crossings of the worst package / unavoidable crossings",
            packages.iter().map(uplink_crossings).fold(0.0, f64::max),
            1.1,
        ),
        ("bytes sent by the busiest machine / mean", busiest, 5.0),
        ("packets per second of an idle machine", per_idle_second(idle_packets), 0.01),
        ("timer wake-ups per second of an idle machine", per_idle_second(idle_wakeups), 0.5),
    ] {
        run.record_measurement(name, value);
        if value > limit {
            run.outcome.wrongs.push(format!("{name}: {value}, but the limit is {limit}"));
        }
    }
    run.record_measurement("slowest download (s)", run.world.data.slowest_request_seconds());
    run.outcome.wrongs.extend(safety_violations(&run.world));
    run.outcome
}

fn packets_and_wakeups(world: &World) -> (u64, u64) {
    world.nodes.iter().fold((0, 0), |sums, node| (sums.0 + node.packets_sent, sums.1 + node.timer_wakeups))
}

/// Switches on the machines in `class`, and switches off all others.
fn leave_only_running(world: &mut World, class: &[usize]) {
    let running = world.running_nodes();
    let stopping: Vec<usize> = running.iter().copied().filter(|node| !class.contains(node)).collect();
    stopping.iter().filter(|node| node.is_multiple_of(2)).for_each(|node| world.announce_shutdown(*node));
    world.crash_nodes(&stopping);
    let starting: Vec<usize> = class.iter().copied().filter(|node| !running.contains(node)).collect();
    starting.iter().for_each(|node| world.start_node(*node));
    starting.iter().for_each(|node| world.search_via_mdns(*node));
}
