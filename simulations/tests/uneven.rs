//! Tests crowds whose machines, links and mirrors differ. Rates are in Mbit/s.

use std::time::Duration;

use imirror_protocol::{Input, NetworkInterface, WORKSTATION_UPLOAD_DIVISOR};
use imirror_simulations::checks::safety_violations;
use imirror_simulations::crowd::{Crowd, Lan, long_tailed_sizes};
use imirror_simulations::world::{MILLISECOND, SECOND};
use imirror_simulations::{NetworkModel, World};

const MEGABIT: u64 = 125_000;
const UPDATE_BYTES: u64 = 40_000_000;
/// The speed of a machine that uses the wireless channel.
const WIRELESS: u32 = 0;
/// The copies on the uplink of a new update and of a cached one, with an allowance for trials.
const ONCE: f64 = 1.15;
const NEVER: f64 = 0.1;

#[derive(Clone, Copy)]
struct Site<'a> {
    servers: &'a [u32],
    workstations: &'a [u32],
    uplink: u64,
    /// The rate of the wireless channel, and of the cables between rooms.
    shared_link: u64,
    room_of: fn(usize) -> usize,
    reports_speeds: bool,
    files: &'a [u64],
}

const SITE: Site<'_> = Site {
    servers: &[],
    workstations: &[],
    uplink: 40,
    shared_link: 100,
    room_of: |_| 0,
    reports_speeds: true,
    files: &[1, 40],
};

impl Site<'_> {
    fn start(self, seed: u64) -> (World, Lan) {
        let speeds = [self.servers, self.workstations].concat();
        let mut world = World::new(NetworkModel::default(), speeds.len(), seed);
        let mut lan = Lan::new(self.shared_link * MEGABIT, (0..speeds.len()).map(self.room_of));
        lan.limit_uplink(self.uplink * MEGABIT);
        for (node, speed) in speeds.into_iter().enumerate() {
            let (is_workstation, is_wireless) = (node >= self.servers.len(), speed == WIRELESS);
            let rate = u64::from(speed) * MEGABIT;
            match (is_wireless, is_workstation) {
                (true, _) => lan.make_wireless(node),
                (false, true) => lan.limit_node(node, rate / WORKSTATION_UPLOAD_DIVISOR, rate),
                (false, false) => lan.limit_node(node, rate, rate),
            }
            world.configure_node(node, |config| config.is_workstation = is_workstation);
            world.start_node(node);
            let speed = (self.reports_speeds && !is_wireless).then_some(speed);
            world.handle_input(node, Input::Interface(NetworkInterface { speed, is_wireless }));
        }
        world.announce_all_via_mdns();
        world.run(Duration::from_secs(3));
        (world, lan)
    }

    /// Asserts that each timed client gets at least `rate`, and that the uplink carries at most `copies`.
    #[track_caller]
    fn assert(self, rate: f64, copies: f64, prepare: impl Fn(&mut Crowd<'_>)) {
        let run = |files, seed| {
            let (mut world, lan) = self.start(seed);
            let mut crowd = Crowd::new(&mut world, lan, 10 * MILLISECOND, &long_tailed_sizes(files, UPDATE_BYTES));
            prepare(&mut crowd);
            let outcome = crowd.finish();
            assert_eq!(safety_violations(&world), Vec::<String>::new());
            (self.uplink as f64 / outcome.time, outcome.uplink)
        };
        let outcomes: Vec<_> = self.files.iter().flat_map(|files| (0..3).map(|seed| run(*files, seed))).collect();
        assert!(outcomes.iter().all(|it| it.0 >= rate && it.1 <= copies), "{outcomes:.2?}");
    }
}

fn first_holds_the_files(crowd: &mut Crowd<'_>) {
    crowd.give_files_to(0);
}

/// Starts the machines in their order, and times only those that `is_timed` selects.
fn start_in_turn(crowd: &mut Crowd<'_>, is_timed: impl Fn(u64) -> bool) {
    for (machine, number) in crowd.machines.iter_mut().zip(0..) {
        (machine.delay, machine.is_excused) = (50 * MILLISECOND * number, !is_timed(number));
    }
}

#[test]
fn fast_nodes_pass_a_slow_one_that_has_started_first() {
    let prepare = |crowd: &mut Crowd<'_>| {
        first_holds_the_files(crowd);
        crowd.machines[1].is_excused = true;
        crowd.machines[2..].iter_mut().for_each(|machine| machine.delay += 3 * SECOND);
    };
    let site = Site { servers: &[1000, 10, 100, 100], uplink: 20, ..SITE };
    site.assert(85.0, NEVER, prepare);
    Site { servers: &[100, 10, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100], ..site }.assert(60.0, NEVER, prepare);
    Site { reports_speeds: false, ..site }.assert(25.0, NEVER, prepare);
}

#[test]
fn fast_workstations_take_the_lead_from_a_slow_one_that_has_a_head_start() {
    let site = Site { workstations: &[6, 1000, 1000, 1000], files: &[1], ..SITE };
    site.assert(32.0, ONCE, |crowd| {
        crowd.machines[0].is_excused = true;
        crowd.machines[1..].iter_mut().for_each(|machine| machine.delay += 4 * SECOND);
    });
}

#[test]
fn fast_server_serves_all_workstations_directly() {
    Site { servers: &[400], workstations: &[40; 5], ..SITE }.assert(36.0, NEVER, first_holds_the_files);
}

#[test]
fn workstations_return_to_the_chain_if_the_path_to_their_server_is_slow() {
    let site = Site { servers: &[1000], workstations: &[100; 12], room_of: |node| node.min(1), ..SITE };
    site.assert(30.0, NEVER, first_holds_the_files);
}

#[test]
fn laptops_read_from_a_wired_server() {
    Site { servers: &[1000], workstations: &[WIRELESS; 5], ..SITE }.assert(18.0, NEVER, first_holds_the_files);
}

#[test]
fn laptops_form_a_chain_if_their_server_is_slow_but_not_if_their_channel_is() {
    let site = Site { servers: &[1000], workstations: &[WIRELESS; 5], ..SITE };
    site.assert(8.5, NEVER, |crowd| {
        first_holds_the_files(crowd);
        crowd.change_lan(|lan| lan.limit_node(0, 15 * MEGABIT, 15 * MEGABIT));
    });
    Site { shared_link: 30, ..site }.assert(5.5, NEVER, first_holds_the_files);
}

#[test]
fn laptops_relay_nothing_beside_a_server_that_is_as_slow_as_their_channel() {
    let site = Site { servers: &[13], workstations: &[WIRELESS; 5], uplink: 13, shared_link: 13, ..SITE };
    site.assert(2.3, NEVER, first_holds_the_files);
}

#[test]
fn laptops_read_from_a_wired_workstation() {
    let workstations = &[WIRELESS, 1000, WIRELESS, WIRELESS, WIRELESS, WIRELESS];
    Site { workstations, ..SITE }.assert(16.0, ONCE, |crowd| start_in_turn(crowd, |_| true));
}

#[test]
fn laptop_waits_out_a_pause_that_would_end_a_wired_transfer() {
    let copies_after_pause = |speed| {
        let (mut world, lan) = Site { workstations: &[100, speed], ..SITE }.start(0);
        let mut crowd = Crowd::new(&mut world, lan, 10 * MILLISECOND, &[UPDATE_BYTES]);
        first_holds_the_files(&mut crowd);
        crowd.run_for(SECOND);
        crowd.freeze(0, 1500 * MILLISECOND);
        crowd.finish().uplink
    };
    assert!(copies_after_pause(WIRELESS) < NEVER && copies_after_pause(100) > NEVER);
}

#[test]
fn slow_majority_holds_nobody_back() {
    let (fast_first, slow_first) = ([100, 10, 10].repeat(4), [10, 10, 100].repeat(4));
    Site { workstations: &fast_first, ..SITE }.assert(28.0, ONCE, |crowd| start_in_turn(crowd, |it| it % 3 == 0));
    Site { workstations: &slow_first, ..SITE }.assert(20.0, ONCE, |crowd| start_in_turn(crowd, |it| it % 3 == 2));
}

#[test]
fn all_nodes_benefit_from_the_fast_mirror_of_the_last() {
    Site { servers: &[100; 4], files: &[1], ..SITE }.assert(26.0, ONCE, |crowd| {
        start_in_turn(crowd, |_| true);
        crowd.machines[..3].iter_mut().for_each(|machine| machine.mirror_rate = Some(2 * MEGABIT));
    });
}

#[test]
fn trials_of_many_equal_mirrors_cost_little() {
    Site { servers: &[100; 16], uplink: 10, ..SITE }.assert(9.0, 1.08, |crowd| {
        crowd.machines.iter_mut().zip(100..).for_each(|(machine, rate)| machine.mirror_rate = Some(rate * MEGABIT));
    });
}

#[test]
fn slow_majority_is_found_by_measurement_without_a_further_copy() {
    let site = Site { workstations: &[100, 10, 10].repeat(4), reports_speeds: false, ..SITE };
    site.assert(12.0, ONCE, |crowd| start_in_turn(crowd, |it| it % 3 == 0));
}
