//! Plans and plays one round. Faults begin and end after given numbers of client sessions, never after a time. No
//! request or download carries over into the next round.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, mpsc};

use super::client::{Session, Tally};
use super::faults::{Fault, MirrorFault};
use super::random::Random;
use super::repository::{MIRROR_COUNT, PACKAGES_PER_BURST, Upstream};
use super::site::{MACHINES, NEVER_KILLED_NODES, Site};

/// A round of full length thus has about 40 concurrent clients.
const SESSIONS_PER_CLIENT: usize = 5;

/// A short round has shorter sessions, so that its faults still fall between sessions.
const SESSIONS_PER_ROUND_MIN: usize = 48;
const REQUESTS_PER_SESSION_MAX: usize = 50;

/// The test keeps every published file in memory, so only a few rounds have a burst.
const ROUNDS_PER_BURST: usize = 10;

enum Step {
    Session(Session),
    Publish,
    /// A large package is published, and a client of each node requests it at the same moment.
    Crowd(Vec<Session>),
    /// Many large packages are published, and the clients of one node each request another at the same moment.
    Burst(Vec<Session>),
    Begin(Fault),
    End(Fault),
}

pub(super) struct Round {
    steps: Vec<Step>,
}

impl Round {
    /// Plans a round of about `requests` requests, in which one node after the other is upgraded. It has no other
    /// faults, because the previous release is not under test.
    pub(super) fn rolling_upgrade(requests: usize, random: &mut Random) -> Self {
        let mut steps = plan_sessions(requests, random);
        let interval = steps.len() / (MACHINES.len() + 1);
        for node in (0..MACHINES.len()).rev() {
            let start = (node + 1) * interval;
            steps.insert(start + interval / 2, Step::End(Fault::Upgrade(node)));
            steps.insert(start, Step::Begin(Fault::Upgrade(node)));
        }
        steps.insert(steps.len() / 2, plan_crowd(random));
        Self { steps }
    }

    /// Plans a round of about `requests` requests with a fault of a mirror, of the network and of a node, a full disk
    /// and a purge. The kinds rotate with `number`, so that nine rounds combine each mirror fault with each network
    /// fault.
    pub(super) fn with_faults(number: usize, requests: usize, random: &mut Random) -> Self {
        let victim = NEVER_KILLED_NODES + random.below(MACHINES.len() - NEVER_KILLED_NODES);
        let mirror_fault = [MirrorFault::Cut, MirrorFault::Busy, MirrorFault::Damage][number % 3];
        let node = random.below(MACHINES.len());
        let faults = [
            Fault::Mirror(random.below(MIRROR_COUNT), mirror_fault),
            [Fault::SlowLink(node), Fault::Isolation(node), Fault::ZoneSplit][(number + number / 3) % 3],
            [Fault::Kill, Fault::FlipBits][number % 2](victim),
            Fault::FullDisk(random.below(MACHINES.len())),
            Fault::Purge((victim + 1) % MACHINES.len()),
        ];
        let mut steps = plan_sessions(requests, random);
        steps.insert(random.below(steps.len()), Step::Publish);
        steps.insert(steps.len() / 4 + random.below(steps.len() / 2), plan_crowd(random));
        if number.is_multiple_of(ROUNDS_PER_BURST) {
            steps.insert(random.below(steps.len()), plan_burst(random));
        }
        // Every fault begins in the first half of the round and ends in the second half, so all of them overlap.
        let mut second_half = steps.split_off(steps.len() / 2);
        for fault in faults {
            steps.insert(random.below(steps.len()), Step::Begin(fault));
            second_half.insert(random.below(second_half.len()), Step::End(fault));
        }
        steps.append(&mut second_half);
        Self { steps }
    }

    /// Runs the steps in order. A session starts as soon as a client is idle, and continues during the next steps.
    pub(super) fn play(&self, site: &mut Site, upstream: &Upstream, random: &mut Random) -> Tally {
        let hosts = site.hosts().to_vec();
        let current_step = AtomicUsize::new(0);
        let total = Mutex::new(Tally { faults: self.faults_during(0..self.steps.len()).len(), ..Tally::default() });
        let run = &|session: &Session| {
            let first_step = current_step.load(Ordering::SeqCst);
            let outcome = session.run(&hosts, upstream);
            let tally = outcome.judge(&self.faults_during(first_step..current_step.load(Ordering::SeqCst) + 1));
            tally.violations.iter().for_each(|violation| println!("violation: {violation}"));
            total.lock().unwrap().add(tally);
        };
        let (sender, receiver) = mpsc::sync_channel::<&Session>(0);
        let receiver = Mutex::new(receiver);
        let next_session = || receiver.lock().unwrap().recv().ok();
        std::thread::scope(|scope| {
            for _ in 0..self.steps.len() / SESSIONS_PER_CLIENT {
                scope.spawn(|| std::iter::from_fn(next_session).for_each(run));
            }
            for step in &self.steps {
                match step {
                    Step::Session(session) => sender.send(session).unwrap(),
                    Step::Publish => upstream.publish(0, random),
                    Step::Crowd(sessions) | Step::Burst(sessions) => {
                        upstream.publish(if matches!(step, Step::Burst(_)) { sessions.len() } else { 1 }, random);
                        sessions.iter().for_each(|session| drop(scope.spawn(move || run(session))));
                    }
                    Step::Begin(fault) => fault.begin(site, upstream, random),
                    Step::End(fault) => fault.end(site, upstream, random),
                }
                current_step.fetch_add(1, Ordering::SeqCst);
            }
            drop(sender);
        });
        site.settle();
        // A node treats two downloads with identical damage as a rebuilt package. Only the current index exposes the
        // damage, so every node must have that index before the next round.
        site.wait_for_newest_metadata(upstream);
        total.into_inner().unwrap()
    }

    /// Returns the faults that were in effect during any of the steps in `span`.
    fn faults_during(&self, span: Range<usize>) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (index, step) in self.steps.iter().enumerate().take(span.end) {
            match step {
                Step::Begin(fault) => faults.push(*fault),
                Step::End(fault) if index < span.start && !fault.lingers() => faults.retain(|other| other != fault),
                _ => {}
            }
        }
        faults
    }
}

fn plan_sessions(requests: usize, random: &mut Random) -> Vec<Step> {
    let count = (requests / REQUESTS_PER_SESSION_MAX).max(SESSIONS_PER_ROUND_MIN);
    (0..count).map(|_| Step::Session(Session::plan(random.below(MACHINES.len()), requests / count, random))).collect()
}

fn plan_crowd(random: &mut Random) -> Step {
    Step::Crowd((0..MACHINES.len()).map(|node| Session::plan_for_crowd(node, random)).collect())
}

fn plan_burst(random: &mut Random) -> Step {
    let node = random.below(MACHINES.len());
    Step::Burst((0..PACKAGES_PER_BURST).map(|package| Session::plan_for_burst(node, package, random)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_excuses_only_the_sessions_that_overlap_it() {
        let kill = Fault::Kill(3);
        let round = Round { steps: vec![Step::Publish, Step::Begin(kill), Step::End(kill), Step::Publish] };
        assert_eq!([0..1, 0..2, 2..4, 3..4].map(|span| round.faults_during(span).len()), [0, 1, 1, 0]);
    }
}
