//! Compares real package managers behind a node with the same programs without one, while their two mirrors fail.
//!
//! A cell is named `ROUTE/MIRRORS/CACHE`, as in `Hook/Dead+Current/FromFirst`. Only [`QUICK_CELLS`] run, unless
//! `TEST_MIRROR_CELLS` is `all` or a part of the names to select.

mod everyday;
mod mirrors;
mod tools;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use imirror_tests::client_machine::{ClientDistribution, ClientMachine};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::signing_key::SigningKey;

use mirrors::{CURRENT, Mirror, Publisher, REPOSITORIES, State, package_names};
use tools::{Run, Tool};

const QUICK_CELLS: [&str; 4] = [
    "Hook/Dead+Current/FromFirst",
    "Hook/Shuns+Lagging/FromFirst",
    "Hook/Dead+Dead/FromBoth",
    "EarlierHook/Offline/FromFirst",
];

/// The setup script that release 0.14.0 serves as `/-/setup.sh`.
const EARLIER_SETUP_SCRIPT: &[u8] = include_bytes!("../../../fixtures/setup_0.14.0.sh.gz");

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    Hook,
    EarlierHook,
    /// The client has no hook, and uses the node as its proxy.
    Proxy,
}

/// The mirrors from which the node has all files of an earlier edition. The second mirror's is the newer one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cache {
    Cold,
    FromFirst,
    FromSecond,
    FromBoth,
}

impl Cache {
    /// Returns the state in which each mirror has filled the cache, if it has.
    fn earlier_states(self) -> [Option<State>; 2] {
        let first = matches!(self, Self::FromFirst | Self::FromBoth).then_some(State::Old);
        let second = matches!(self, Self::FromSecond | Self::FromBoth).then_some(State::Lagging);
        [first, second]
    }
}

#[derive(Debug, Clone, Copy)]
struct Cell {
    route: Route,
    states: [State; 2],
    /// Whether the node's uplink is down too.
    is_offline: bool,
    cache: Cache,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { route, states: [first, second], is_offline, cache } = self;
        if *is_offline {
            write!(f, "{route:?}/Offline/{cache:?}")
        } else {
            write!(f, "{route:?}/{first:?}+{second:?}/{cache:?}")
        }
    }
}

fn all_cells() -> Vec<Cell> {
    use State::{Bare, Current, Dead, Empty, Lagging, Partial, Shuns};
    // The second mirror matters only if the first fails. Otherwise, its state reveals a wrong choice.
    let pairs: [(State, &[State]); 7] = [
        (Current, &[Lagging]),
        (Lagging, &[Current]),
        (Dead, &[Current, Lagging, Dead, Empty, Partial, Bare, Shuns]),
        (Empty, &[Current, Dead]),
        (Partial, &[Lagging, Dead]),
        (Bare, &[Current, Shuns]),
        (Shuns, &[Current, Lagging, Dead]),
    ];
    let online = pairs.iter().flat_map(|(first, seconds)| seconds.iter().map(|second| ([*first, *second], false)));

    let mut cells = Vec::new();
    for (states, is_offline) in online.chain([([Dead, Dead], true)]) {
        for route in [Route::Hook, Route::EarlierHook, Route::Proxy] {
            for cache in [Cache::Cold, Cache::FromFirst, Cache::FromSecond, Cache::FromBoth] {
                cells.push(Cell { route, states, is_offline, cache });
            }
        }
    }
    cells.retain(Cell::is_worth_running);
    cells
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    Fails,
    WrongVersion,
    FalseWarning,
    NotCached,
    CopyWithheld,
    OlderCopy,
    NoWarning,
}

impl Cell {
    fn is_worth_running(&self) -> bool {
        match self.route {
            Route::Hook => self.cache != Cache::FromBoth || self.states == [State::Dead; 2],
            // A client without a hook cannot bypass its proxy, so it cannot use a mirror that refuses the node.
            Route::Proxy if self.states.contains(&State::Shuns) => false,
            Route::Proxy | Route::EarlierHook => self.cache == Cache::FromFirst || self.is_offline,
        }
    }

    /// Compares a run through the node with the `direct` one.
    fn judge(&self, run: &Run, direct: &Run, direct_downloads: usize) -> Result<(), Violation> {
        let Some(expected) = direct.editions else { return self.judge_use_of_copies(run) };
        if run.editions.ok_or(Violation::Fails)? != expected {
            return Err(Violation::WrongVersion);
        }
        if run.has_warned {
            return Err(Violation::FalseWarning);
        }
        let is_available = |(name, edition)| self.states.iter().any(|state| state.supplies_node(name, edition));
        if direct_downloads > 0 && REPOSITORIES.into_iter().zip(expected).all(is_available) {
            return Err(Violation::NotCached);
        }
        Ok(())
    }

    /// Judges a run that would fail without the node.
    fn judge_use_of_copies(&self, run: &Run) -> Result<(), Violation> {
        // A 404 from a copy's own mirror settles the matter, and so does newer metadata whose packages are missing.
        let has_metadata = self.states.iter().any(|it| !matches!(it, State::Dead | State::Empty | State::Partial));
        if has_metadata && run.has_warned {
            return Err(Violation::FalseWarning);
        }
        let copies = self.cache.earlier_states().into_iter().zip(self.states);
        let usable = copies.filter(|(_, state)| *state == State::Dead && !has_metadata);
        let latest_copy = usable.filter_map(|(earlier, _)| earlier.map(State::edition)).max();
        let is_copy_required = latest_copy.is_some() && (self.route == Route::Hook || self.is_offline);
        let Some(editions) = run.editions else {
            return if is_copy_required { Err(Violation::CopyWithheld) } else { Ok(()) };
        };

        if self.route != Route::Hook {
            return Ok(());
        }
        if editions.iter().any(|edition| Some(*edition) < latest_copy) {
            return Err(Violation::OlderCopy);
        }
        let is_online = |edition| self.states.iter().any(|state| *state != State::Dead && state.edition() == edition);
        if run.has_warned || editions.into_iter().all(is_online) { Ok(()) } else { Err(Violation::NoWarning) }
    }

    /// Returns whether this violation is a known limit, such as those in docs/limits.md and client/BEHAVIOUR.md.
    fn is_known_limit(&self, tool: Tool, violation: Violation) -> bool {
        let is_first_dead = self.states[0] == State::Dead;
        match (self.route, violation) {
            (Route::Proxy, Violation::WrongVersion) => tool.name == "apt" && is_first_dead,
            (Route::Proxy, Violation::CopyWithheld) => tool.name == "zypper" && self.cache == Cache::FromSecond,
            (Route::Hook, Violation::CopyWithheld) => {
                tool.name == "pacman" && self.states == [State::Dead, State::Partial]
            }
            (Route::EarlierHook, Violation::Fails | Violation::WrongVersion | Violation::NotCached) => {
                self.states.contains(&State::Shuns) || matches!(self.states[0], State::Partial | State::Bare)
            }
            _ => false,
        }
    }
}

/// The mirrors and the client machines of one tool.
struct World {
    tool: Tool,
    key: SigningKey,
    publisher: Arc<Publisher>,
    mirrors: [Mirror; 2],
    node_address: SocketAddr,
    /// The machine for [`Route::Proxy`] also makes the direct runs.
    machines: BTreeMap<Route, ClientMachine>,
    direct_runs: BTreeMap<[State; 2], Run>,
}

impl World {
    fn new(tool: Tool) -> Self {
        let key = SigningKey::new();
        let publisher = Arc::new(Publisher::new(tool.format(), &key));
        let mirrors = [(); 2].map(|()| Mirror::start(publisher.clone()));
        let machines = BTreeMap::from([(Route::Proxy, tool.new_machine(&mirrors, &key))]);
        let node_address = reserve_loopback_port();
        Self { tool, key, publisher, mirrors, node_address, machines, direct_runs: BTreeMap::new() }
    }

    fn set_states(&self, states: [State; 2]) {
        self.mirrors.iter().zip(states).for_each(|(mirror, state)| mirror.set_state(state));
    }

    fn start_node(&self) -> Node {
        Node::start_at(self.node_address, &["127.0.0.1"], "")
    }

    fn set_up_machine(&self, route: Route) -> ClientMachine {
        self.set_states([State::Current; 2]);
        let node = self.start_node();
        let machine = self.tool.new_machine(&self.mirrors, &self.key);
        let print_script = if route == Route::EarlierHook {
            std::fs::write(machine.path("/setup.gz"), EARLIER_SETUP_SCRIPT).unwrap();
            "zcat /setup.gz".into()
        } else {
            format!("curl -fsS http://{}/-/setup", node.address())
        };
        machine.sh(&format!(
            "{print_script} | sh -s -- --no-binary --node {} --family {}",
            node.address(),
            self.tool.name
        ));
        machine
    }

    fn run_directly(&mut self, states: [State; 2]) -> Run {
        if !self.direct_runs.contains_key(&states) {
            self.set_states(states);
            let run = self.tool.download(&self.machines[&Route::Proxy], None);
            assert!(run.editions.is_some() || !matches!(states[0], State::Current | State::Shuns), "{}", run.output);
            self.direct_runs.insert(states, run);
        }
        self.direct_runs[&states].clone()
    }

    fn start_node_for(&self, cell: Cell) -> Node {
        let mut node = self.start_node();
        let mut objects = 0;
        for (mirror, state) in self.mirrors.iter().zip(cell.cache.earlier_states()) {
            let Some(state) = state else { continue };
            mirror.set_state(state);
            for (path, _) in &self.publisher.editions[&state.edition()] {
                assert_eq!(node.get(&mirror.origin.url(path)).status, 200, "{path}");
                objects += 1;
            }
        }
        node.wait_for_objects(objects);
        self.set_states(cell.states);

        if cell.is_offline {
            node.stop();
            node = node.with_env_var("IMIRROR_UPSTREAM_PROXY", format!("http://{}", reserve_loopback_port()));
            node.run();
        }
        node
    }

    /// Returns a description of the cell's failure.
    fn check(&mut self, cell: Cell) -> Option<String> {
        if !self.machines.contains_key(&cell.route) {
            self.machines.insert(cell.route, self.set_up_machine(cell.route));
        }
        let direct = self.run_directly(cell.states);
        let node = self.start_node_for(cell);
        let take_direct_downloads = || self.mirrors.iter().map(Mirror::take_direct_downloads).sum::<usize>();
        take_direct_downloads();

        let proxy = (cell.route == Route::Proxy).then(|| node.address());
        let run = self.tool.download(&self.machines[&cell.route], proxy.as_deref());
        let verdict = cell.judge(&run, &direct, take_direct_downloads());
        let summary =
            format!("{:?} {cell}: {verdict:?}, {:?}, directly {:?}", self.tool, run.editions, direct.editions);
        println!("{summary}");
        let is_failure = verdict.is_err_and(|violation| !cell.is_known_limit(self.tool, violation));
        is_failure.then(|| format!("FAIL {summary}\n{}", run.output))
    }

    /// A node up to 0.14.0 responds to the hook's URLs with 404. The tool must then use its mirrors.
    fn check_outdated_node(&self) {
        let Some(machine) = self.machines.get(&Route::Hook) else { return };
        let node = Origin::start();
        node.put("/-/proxy.pac", Page::new(b"FindProxyForURL".to_vec()));
        machine.sh(&format!("echo {} >/usr/local/lib/imirror/nodes", node.address()));
        self.set_states([State::Current, State::Lagging]);
        let run = self.tool.download(machine, None);
        assert_eq!((run.editions, run.has_warned), (Some([CURRENT; 2]), false), "{}", run.output);
    }
}

fn check_matrix(name: &'static str, system: ClientDistribution) {
    let is_selected = |cell: &Cell| match std::env::var("TEST_MIRROR_CELLS") {
        Ok(part) => part == "all" || cell.to_string().contains(&part),
        Err(_) => QUICK_CELLS.contains(&cell.to_string().as_str()),
    };
    let cells: Vec<_> = all_cells().into_iter().filter(is_selected).collect();
    assert!(!cells.is_empty(), "no cell is selected");
    let mut world = World::new(Tool { name, system });
    let failures: Vec<_> = cells.into_iter().filter_map(|cell| world.check(cell)).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    everyday::compare_with_direct_runs(&world);
    world.check_outdated_node();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_gets_its_direct_result_or_the_latest_copy() {
    check_matrix("apt", ClientDistribution::Stable);
}

/// The cells run without retries.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_with_its_default_retries_ends_when_the_node_gets_no_package() {
    let world = World::new(Tool { name: "apt", system: ClientDistribution::Stable });
    let machine = world.set_up_machine(Route::Hook);
    let _node = world.start_node();
    // apt has one queue for each host name, so the mirrors need different names.
    machine.sh("sed -i '2s/127.0.0.1/localhost/' /etc/apt/*.mirrors");
    machine.sh("sed -i '/^Acquire::Retries/d' /etc/apt/apt.conf.d/*; apt-get update");
    let names: Vec<_> = REPOSITORIES.into_iter().flat_map(package_names).collect();
    let download = format!("apt-get -y --download-only install {} 2>&1", names.join(" "));

    world.set_states([State::Dead; 2]);
    let output = machine.sh(&format!("! {download}"));
    assert_eq!(output.matches("E: Failed to fetch").count(), names.len(), "{output}");
    assert!(!output.contains("imirror: ") && !output.contains("Gateway"), "{output}");

    world.set_states([State::Dead, State::Shuns]);
    let output = machine.sh(&download);
    assert_eq!(world.mirrors[1].take_direct_downloads(), names.len(), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf4_gets_its_direct_result_or_the_latest_copy() {
    check_matrix("dnf", ClientDistribution::Stable);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_gets_its_direct_result_or_the_latest_copy() {
    check_matrix("dnf", ClientDistribution::Today);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn old_zypper_gets_its_direct_result_or_the_latest_copy() {
    check_matrix("zypper", ClientDistribution::Stable);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn todays_zypper_gets_its_direct_result_or_the_latest_copy() {
    check_matrix("zypper", ClientDistribution::Today);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_gets_its_direct_result_or_the_latest_copy() {
    check_matrix("pacman", ClientDistribution::Stable);
}
