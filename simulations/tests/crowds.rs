//! Tests that a crowd gets an update in little more than the time of one copy. Where a test also runs the crowd without
//! relay chains, that run shows that the model reproduces the fault which the chains avoid.

use std::time::Duration;

use imirror_simulations::checks::{member_lists_are_correct, safety_violations};
use imirror_simulations::crowd::{Crowd, CrowdOutcome, Lan, long_tailed_sizes};
use imirror_simulations::world::{MILLISECOND, SECOND};
use imirror_simulations::{NetworkModel, World};

const RATE: u64 = 1_250_000;
const UPDATE_BYTES: u64 = 8_000_000;
/// The copies that the uplink may carry for a cached file, because the leader compares its holder with upstream.
const TRIAL_SHARE: f64 = 1.0 / 32.0;
const SEEDS: std::ops::Range<u64> = 0..4;

#[derive(Clone, Copy)]
struct Setting {
    nodes: usize,
    files: u64,
    room_of: fn(usize) -> usize,
}

const CLASS: Setting = Setting { nodes: 32, files: 1, room_of: |_| 0 };
const OFFICE: Setting = Setting { nodes: 12, ..CLASS };

impl Setting {
    /// Starts servers for an even seed, and workstations for an odd one.
    fn start(self, seed: u64) -> World {
        let mut world = World::new(NetworkModel::default(), self.nodes, seed);
        for node in 0..self.nodes {
            world.configure_node(node, |config| config.is_workstation = seed % 2 == 1);
            world.start_node(node);
        }
        world.announce_all_via_mdns();
        world.run(Duration::from_secs(3));
        assert!(member_lists_are_correct(&world));
        world
    }

    fn run_in(self, world: &mut World, prepare: impl Fn(&mut Crowd<'_>)) -> CrowdOutcome {
        let lan = Lan::new(RATE, (0..self.nodes).map(self.room_of));
        let mut crowd = Crowd::new(world, lan, 10 * MILLISECOND, &long_tailed_sizes(self.files, UPDATE_BYTES));
        prepare(&mut crowd);
        let outcome = crowd.finish();
        assert_eq!(safety_violations(world), Vec::<String>::new());
        outcome
    }

    #[track_caller]
    fn assert(self, prepare: impl Fn(&mut Crowd<'_>), is_good: impl Fn(&CrowdOutcome) -> bool) {
        let outcomes: Vec<_> = SEEDS.map(|seed| self.run_in(&mut self.start(seed), &prepare)).collect();
        assert!(outcomes.iter().all(is_good), "{outcomes:.2?}");
    }

    fn without_chains(self, prepare: impl Fn(&mut Crowd<'_>)) -> CrowdOutcome {
        self.run_in(&mut self.start(0), |crowd| {
            crowd.machines.iter_mut().for_each(|machine| machine.ignores_chains = true);
            prepare(crowd);
        })
    }
}

/// Makes the first four machines start one after the other, so that they come first in any chain.
fn start_in_turn(crowd: &mut Crowd<'_>) {
    crowd.machines.iter_mut().zip(0..).for_each(|(machine, number)| machine.delay = 150 * MILLISECOND * number.min(4));
}

fn slow_down(crowd: &mut Crowd<'_>, node: usize, sending: u64, receiving: u64) {
    start_in_turn(crowd);
    crowd.machines[node].is_excused = true;
    crowd.change_lan(|lan| lan.limit_node(node, sending, receiving));
}

#[test]
fn each_node_sends_one_copy_of_a_file_from_upstream() {
    assert!(CLASS.without_chains(|_| {}).busiest_node > 1.9);
    CLASS.assert(|_| {}, |it| it.time < 1.2 && it.uplink < 1.05 && it.busiest_node < 1.1);
}

#[test]
fn readers_of_two_holders_relay_the_files_to_each_other() {
    let two_holders = |crowd: &mut Crowd<'_>| (0..2).for_each(|node| crowd.give_files_to(node));
    assert!(CLASS.without_chains(two_holders).busiest_node > 10.0);
    CLASS.assert(two_holders, |it| it.time < 1.2 && it.uplink < TRIAL_SHARE && it.busiest_node < 1.1);
    Setting { files: 60, ..OFFICE }.assert(two_holders, |it| it.time < 1.5 && it.uplink < TRIAL_SHARE);
}

#[test]
fn file_that_a_follower_imports_is_not_downloaded_by_the_next_crowd() {
    let mut world = CLASS.start(0);
    CLASS.run_in(&mut world, start_in_turn);
    assert!(CLASS.run_in(&mut world, |crowd| crowd.give_files_to(CLASS.nodes - 1)).uplink < TRIAL_SHARE);
}

#[test]
fn upgrade_with_many_packages_takes_little_longer_than_one_file() {
    Setting { files: 60, ..CLASS }.assert(|_| {}, |it| it.time < 1.6 && it.uplink < 1.05);
}

#[test]
fn crowd_announces_its_new_files_with_few_messages() {
    let mut world = CLASS.start(0);
    let before = world.delivered;
    Setting { files: 60, ..CLASS }.run_in(&mut world, |_| {});
    let per_node = (world.delivered - before) / CLASS.nodes as u64;
    assert!(per_node < 700, "{per_node}");
}

#[test]
fn thin_uplink_carries_one_copy() {
    OFFICE.assert(|crowd| crowd.change_lan(|lan| lan.limit_uplink(RATE / 4)), |it| it.time < 1.1 && it.uplink < 1.02);
}

#[test]
fn slow_node_holds_nobody_back_wherever_it_is() {
    assert!(OFFICE.without_chains(|crowd| slow_down(crowd, 1, RATE / 10, RATE / 10)).time > 9.0);
    for (node, sending, receiving) in [(1, 10, 10), (5, 2, 2), (0, 10, 10), (0, 2, 2), (5, 10, 1)] {
        let prepare = |crowd: &mut Crowd<'_>| slow_down(crowd, node, RATE / sending, RATE / receiving);
        OFFICE.assert(prepare, |it| it.time < 1.8 && it.uplink < 1.1);
        Setting { files: 60, ..OFFICE }.assert(prepare, |it| it.time < 2.6 && it.uplink < 1.2);
    }
}

#[test]
fn leader_keeps_its_place_if_a_change_would_repeat_much_of_the_file() {
    for seed in SEEDS {
        let mut world = OFFICE.start(seed);
        world.network.upstream_latency = SECOND;
        let outcome = OFFICE.run_in(&mut world, |_| {});
        assert!(outcome.uplink < 1.05, "{outcome:.2?}");
    }
}

#[test]
fn slow_leader_is_replaced_on_a_long_path_too() {
    for seed in SEEDS {
        let mut world = OFFICE.start(seed);
        world.network.upstream_latency = 600 * MILLISECOND;
        let outcome = OFFICE.run_in(&mut world, |crowd| slow_down(crowd, 0, RATE / 10, RATE / 10));
        assert!(outcome.time < 3.0 && outcome.uplink < 1.1, "{outcome:.2?}");
    }
}

#[test]
fn relay_that_fades_is_left_and_remembered_for_the_next_file() {
    let mut world = OFFICE.start(0);
    let first = OFFICE.run_in(&mut world, |crowd| {
        start_in_turn(crowd);
        crowd.run_for(3 * SECOND);
        slow_down(crowd, 3, RATE / 10, RATE / 10);
    });
    let next = OFFICE.run_in(&mut world, |crowd| slow_down(crowd, 3, RATE / 10, RATE / 10));
    assert!(first.time < 1.5 && next.time < 1.2, "{first:?} {next:?}");
}

#[test]
fn slow_relay_that_lies_about_its_progress_is_left() {
    let prepare = |crowd: &mut Crowd<'_>| {
        slow_down(crowd, 3, RATE / 10, RATE / 10);
        crowd.machines[3].exaggerates = true;
    };
    OFFICE.assert(prepare, |it| it.time < 2.0 && it.uplink < 1.3);
}

#[test]
fn file_crosses_the_cable_between_two_rooms_about_once() {
    let (ranges, alternating) =
        (Setting { room_of: |node| node / 6, ..OFFICE }, Setting { room_of: |node| node % 2, ..OFFICE });
    assert!(alternating.without_chains(|_| {}).busiest_cable > 2.9);
    for setting in [ranges, alternating] {
        setting.assert(|_| {}, |it| it.time < 1.7 && it.busiest_cable < 1.6 && it.uplink < 1.1);
        Setting { files: 60, ..setting }.assert(|_| {}, |it| it.time < 2.2 && it.uplink < 1.1);
    }
}

fn start_with(crowd: &mut Crowd<'_>, leader: usize) {
    crowd.machines.iter_mut().for_each(|machine| machine.delay = 6 * machine.delay + 20 * MILLISECOND);
    crowd.machines[leader].delay = 0;
}

#[test]
fn place_of_the_leader_in_its_room_hardly_changes_the_time() {
    let setting = Setting { nodes: 18, room_of: |node| node / 6, ..OFFICE };
    for leader in 4..12 {
        let outcome = setting.run_in(&mut setting.start(leader as u64), |crowd| start_with(crowd, leader));
        assert!(outcome.time < 1.3 && outcome.uplink < 1.05, "{leader}: {outcome:.2?}");
    }
}

#[test]
fn chain_enters_a_known_room_once_whichever_node_leads() {
    let setting = Setting { room_of: |node| usize::from(node >= 5), ..OFFICE };
    let mut world = setting.start(0);
    setting.run_in(&mut world, |crowd| start_with(crowd, 7));
    world.run(Duration::from_secs(6));
    let outcome = setting.run_in(&mut world, |crowd| start_with(crowd, 10));
    assert!(outcome.busiest_cable < 1.08, "{outcome:.2?}");
}

/// One of the nodes is the leader, one the tracker, and one the coordinator of the download lease.
#[test]
fn any_node_can_lose_power() {
    let setting = Setting { nodes: 6, ..OFFICE };
    for node in 0..setting.nodes {
        let prepare = |crowd: &mut Crowd<'_>| {
            crowd.run_for(3 * SECOND);
            crowd.cut_power(node);
        };
        setting.assert(prepare, |it| it.time < 1.6 && it.uplink < 1.2);
    }
}

#[test]
fn late_nodes_do_not_delay_earlier_ones() {
    let prepare = |crowd: &mut Crowd<'_>| {
        crowd.machines.iter_mut().zip(0..).for_each(|(machine, number)| machine.delay = number * 5 % 12 * SECOND / 2);
    };
    OFFICE.assert(prepare, |it| it.time < 1.5 && it.uplink < 1.05);
}

/// Each node joins just before the last one, which therefore gets more than 64 predecessors in a row.
#[test]
fn early_node_stays_in_the_chain_while_a_large_crowd_joins_before_it() {
    let setting = Setting { nodes: 72, ..CLASS };
    let outcome = setting.run_in(&mut setting.start(0), |crowd| {
        crowd.machines.iter_mut().zip(1..).for_each(|(machine, number)| machine.delay = number * 10 * MILLISECOND);
        crowd.machines[setting.nodes - 1].delay = 20 * MILLISECOND;
    });
    assert!(outcome.time < 1.3 && outcome.busiest_node < 1.1, "{outcome:.2?}");
}
