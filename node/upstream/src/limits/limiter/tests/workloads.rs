//! Runs generated workloads with the limiter and with direct connections, and compares the results. Set
//! `IMIRROR_LIMITER_SEEDS` to run more seeds than usual.
//!
//! Each client has its own files, which is the worst case for a cache.
//!
//! Of the first 3,000 seeds, only 1679 is known to fail. One of its clients takes twice as long as it does directly.

use super::model::*;

const USUAL_SEED_COUNT: u64 = 300;
/// Seeds with rare sequences of refusals, which run in addition to the usual seeds.
const REGRESSION_SEEDS: [u64; 10] = [6927, 11_853, 15_722, 16_758, 43_721, 48_312, 50_930, 59_604, 90_323, 92_067];
const RECOVERY_TIME: Millis = 10_000;

/// The SplitMix64 generator, with which a seed gives the same workload in every version.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Returns a period of up to five seconds in one of `count` calls, and otherwise an empty period.
    fn rare_period(&mut self, count: u64) -> std::ops::Range<Millis> {
        let start = self.below(5000);
        if self.one_in(count) { start..start + self.below(5000) } else { 0..0 }
    }
}

fn generate(seed: u64) -> (Mirror, Vec<ClientPlan>) {
    let random = &mut Random(seed);
    let clients_max = random.pick(&[2, 5, 12, 50]);
    let start_max = random.pick(&[1, 3000, 25_000]);
    let has_missing_files = random.one_in(4);
    let mut plans = Vec::new();
    for _ in 0..=random.below(clients_max) {
        let sizes = random.pick(&[[50_000; 3], [250_000; 3], [50_000, 250_000, 5_000_000], [5_000_000; 3]]);
        let mut files = Vec::new();
        for _ in 0..=random.below(40) {
            let bytes_max = random.pick(&sizes);
            files.push(File { bytes: random.below(bytes_max), is_missing: has_missing_files && random.one_in(20) });
        }
        let tool = random.pick(&[Tool::Apt, Tool::Apt, DNF, PACMAN, Tool::without_hook(1), Tool::without_hook(3)]);
        let start = random.below(start_max);
        let end = if random.one_in(8) { start + random.below(5000) } else { Millis::MAX };
        let pause = random.one_in(4).then(|| (random.below(20) as usize, random.below(5000)));
        plans.push(ClientPlan { tool, files, active: start..end, pause });
    }
    let enough = total_connections(&plans) + random.below(3) as usize;
    let any = 1 + random.below(20) as usize;
    let mirror = Mirror {
        round_trip: random.pick(&[5, 30, 150]),
        bytes_per_milli: random.pick(&[300, 1000, 10_000]),
        connections_max: random.pick(&[usize::MAX, usize::MAX, enough, any]),
        request_interval: if random.one_in(5) { random.pick(&[10, 100]) } else { 0 },
        has_http2: random.one_in(3),
        outage: random.rare_period(4),
        uplink_bytes_per_milli: plans.len() as u64 * random.pick(&[500, 2000, 100_000]),
        limits_each_address: random.one_in(2),
    };
    (mirror, plans)
}

fn total_connections(plans: &[ClientPlan]) -> usize {
    plans.iter().map(|plan| plan.tool.direct_connections()).sum()
}

/// Returns the time that a client may need beyond 1.2 times its direct time plus a second.
fn accepted_delay(mirror: &Mirror, plan: &ClientPlan, has_hit_limit: bool) -> Millis {
    let count = |is_counted: fn(&File) -> bool| plan.files.iter().filter(|file| is_counted(file)).count() as u64;
    // Only retries tell a missing file's 403 from a limit, and only refusals reveal a limit.
    let retried = count(|file| file.is_missing) + u64::from(has_hit_limit);
    retried * (1400 + 8 * mirror.round_trip)
}

fn violations(seed: u64) -> Vec<String> {
    let (mirror, plans) = generate(seed);
    // Direct clients lose files during an outage, which would leave more of the uplink to the others.
    let direct = run_directly(&Mirror { outage: 0..0, ..mirror.clone() }, &plans);
    let node = run_with_node(&mirror, &plans);
    let mut found = Vec::new();
    let mut check =
        |holds: bool, what: &str| found.extend((!holds).then(|| format!("seed {seed}: {what}; {mirror:?}")));
    // A request that is refused in a shared lane is repeated beside that lane.
    check(node.excess_connections <= node.refusals.min(plans.len()), "too many connections");
    // If the clients exceed a limit even without a node, chance decides which of them the mirror refuses.
    let has_limits = mirror.connections_max < usize::MAX || mirror.request_interval > 0;
    if has_limits && direct.clients.iter().any(|client| !client.failures.is_empty()) {
        return found;
    }
    let recovered_at = if mirror.outage.is_empty() { 0 } else { mirror.outage.end + RECOVERY_TIME };
    let has_missing_files = plans.iter().flat_map(|plan| &plan.files).any(|file| file.is_missing);
    check(has_limits || has_missing_files || node.last_limited_at <= recovered_at, "a limit outlasts the outage");
    for (plan, (direct, result)) in plans.iter().zip(direct.clients.iter().zip(&node.clients)) {
        check(result.failures.iter().all(|at| *at < recovered_at), "a client fails");
        // Clients with their own addresses have to take turns behind a node.
        if mirror.limits_each_address && total_connections(&plans) > mirror.connections_max {
            continue;
        }
        check(result.timeouts <= direct.timeouts, "a client times out");
        if plan.active.start >= recovered_at && plan.active.end == Millis::MAX {
            let [direct, time] = [direct, result].map(|result| result.ended_at - plan.active.start);
            let bound = direct * 12 / 10 + 1000 + accepted_delay(&mirror, plan, has_limits && node.refusals > 0);
            check(time <= bound, &format!("{:?} takes {time} ms, and {direct} ms directly", plan.tool));
        }
    }
    found
}

#[test]
fn generated_workloads_are_as_fast_and_polite_as_direct_connections() {
    let seeds = std::env::var("IMIRROR_LIMITER_SEEDS").map_or(USUAL_SEED_COUNT, |count| count.parse().unwrap());
    let found: Vec<_> = (0..seeds).chain(REGRESSION_SEEDS).flat_map(violations).collect();
    assert!(found.is_empty(), "{}", found.join("\n"));
}
