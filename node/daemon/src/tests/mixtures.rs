//! Generates cells with several faults and clients from a seed.

use std::time::Duration;

use super::lan::LinkFault;
use super::matrix::TRICKLE;
use super::mirror::MirrorId::{Other, Own};
use super::mirror::{Features, MirrorFault, Scope};
use super::repository::File;
use super::scenario::Role::{Server, Workstation};
use super::scenario::{Client, Event, Expectation, Role, Route, Scenario};

/// Only other clients meet faults, so each client under test must be served as if it were direct.
pub(super) fn faults_of_others(seed: u64) -> Scenario {
    let (mut cell, mut random) = random_site(format!("mixture/waits/{seed}"));
    cell.break_mirror(Other, random.fault(), Scope::Everything);

    let files = [File::Package(0), random.choose(&[File::Package(1), File::Unlisted, File::Deleted])];
    for file in files {
        let mirror = random.choose(&[Own, Other]);
        if mirror == Own {
            cell.break_mirror(Own, random.fault(), Scope::Next(file));
        }
        let predecessor = Client::new(file).predecessor(random.below(cell.nodes.len()), mirror);
        cell.clients.push(Client { leaves_after: Duration::from_secs(1) + random.time_below(40), ..predecessor });
    }

    for _ in 0..4 {
        let node = random.below(cell.nodes.len());
        let starts_at = Duration::from_secs(1) + random.time_below(8);
        cell.clients.push(Client { node, starts_at, ..Client::new(random.choose(&files)) });
    }
    cell
}

/// Any request can meet a fault, the file can change, and the other mirror can forge it. Clients may fail, but never
/// with wrong content, and the file must be available again after the faults have ended.
pub(super) fn faults_everywhere(seed: u64) -> Scenario {
    let (mut cell, mut random) = random_site(format!("mixture/content/{seed}"));
    let file = random.choose(&[File::Package(0), File::Unlisted, File::Release]);
    cell.features = Features { has_ranges: random.below(4) > 0, has_validators: random.below(4) > 0 };
    cell.uplink.bytes_per_second = random.choose(&[100_000, 400_000]);
    if file == File::Release {
        cell.repository.has_large_metadata = true;
        cell.known_metadata = random.choose(&[&[][..], &[File::Release]]);
    }

    let repaired_at = Duration::from_secs(20);
    if random.below(3) > 0 {
        cell.break_mirror(Other, MirrorFault::WrongBytes, Scope::Every(file));
    }
    for mirror in [Own, Other] {
        for _ in 0..random.below(4) {
            cell.break_mirror(mirror, random.fault(), Scope::Next(file));
        }
        cell.schedule(random.time_below(6), Event::Publish(mirror));
        cell.schedule(repaired_at, Event::RepairMirror(mirror));
    }
    if random.below(3) == 0 {
        cell.schedule(random.time_below(8), Event::Outage(random.time_below(12)));
    }
    if cell.nodes.len() > 1 && random.below(2) == 0 {
        cell.schedule(random.time_below(8), Event::BreakLink(1, LinkFault::DownAfter(random.below(200_000))));
        cell.schedule(repaired_at, Event::RepairLink(1));
    }

    for _ in 0..5 {
        cell.clients.push(Client {
            node: random.below(cell.nodes.len()),
            mirror: random.choose(&[Own, Other]),
            starts_at: random.time_below(8),
            leaves_after: random.time_below(60),
            expectation: Expectation::MayFail,
            ..Client::new(file)
        });
    }
    let starts_at = Duration::from_secs(70);
    cell.clients.push(Client { starts_at, expectation: Expectation::AnyCompleteVersion, ..Client::new(file) });
    cell
}

fn random_site(name: String) -> (Scenario, Random) {
    const SITES: [&[Role]; 6] =
        [&[Server], &[Server], &[Server], &[Server, Server], &[Workstation, Workstation], &[Workstation, Server]];
    let mut random = Random(blake3::Hasher::new().update(name.as_bytes()).finalize_xof());
    let cell = Scenario::new(name, random.choose(&SITES).to_vec(), random.choose(&[Route::Url, Route::Proxy]));
    (cell, random)
}

struct Random(blake3::OutputReader);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        u32::from_le_bytes(bytes) as usize % bound
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn time_below(&mut self, seconds: usize) -> Duration {
        Duration::from_millis(self.below(seconds * 1000) as u64)
    }

    fn fault(&mut self) -> MirrorFault {
        match self.below(6) {
            0 => MirrorFault::NoConnection,
            1 => MirrorFault::NoHeaders,
            2 => MirrorFault::Late(self.time_below(12)),
            3 => MirrorFault::StallAt(self.below(100)),
            4 => MirrorFault::CloseAt(self.below(100)),
            _ => TRICKLE,
        }
    }
}
