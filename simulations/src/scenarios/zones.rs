//! Simulates a site that spans many buildings. Each building is a zone, and reaches the main building and upstream
//! through a slow link.

use std::time::Duration;

use imirror_protocol::Key;

use super::{MB, RECOVERY_TIME_LIMIT, ScenarioOutcome, ScenarioRun, SiteSize, key_from_number};
use crate::NetworkModel;
use crate::checks::{member_lists_are_correct, safety_violations};
use crate::world::{MILLISECOND, World};
use crate::zones::{MAIN_ZONE, ZoneLink};

const ZONES_MAX: usize = 20;
/// The number of nodes in each zone whose clients request an object.
const REQUESTING_NODES_PER_ZONE_MAX: usize = 5;
const OBJECT_BYTES: u64 = 3 * MB;

/// Divides the nodes into up to 20 zones that are connected by slow links. Each object must come from upstream once and
/// cross each link once, in whichever order the zones request it, and also while half of the links are congested. No
/// node may be declared dead.
pub fn zones(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::new("zones", site, seed, NetworkModel::default());
    let count = (nodes / 3).clamp(2, ZONES_MAX);
    let members = |zone: usize| (zone..nodes).step_by(count);
    for zone in 1..count {
        run.world.add_zone(ZoneLink::SLOW_LINK, members(zone));
    }
    run.start_all_nodes();
    run.expect_condition_within("all nodes to discover each other", Duration::from_secs(30), member_lists_are_correct);
    let requesters = |zone: usize| members(zone).take(REQUESTING_NODES_PER_ZONE_MAX);
    let (main, remote): (Vec<usize>, Vec<usize>) =
        (requesters(MAIN_ZONE).collect(), (1..count).flat_map(requesters).collect());

    // The first download in each zone lets that zone measure its download rate from upstream.
    request_and_wait(&mut run, [(MAIN_ZONE, key_from_number(0))]);
    request_and_wait(&mut run, (1..count).map(|zone| (zone, key_from_number(zone as u64))));
    run.world.run(Duration::from_secs(2));

    let all = [main.clone(), remote.clone()].concat();
    let objects = [100, 101, 102, 103].map(key_from_number);
    for (object, order) in objects.into_iter().zip([[&main, &remote], [&remote, &main]]) {
        order.into_iter().for_each(|nodes| request_and_wait(&mut run, nodes.iter().map(|node| (*node, object))));
    }
    request_and_wait(&mut run, all.iter().map(|node| (*node, objects[2])));

    // The round-trip time jumps to 600 ms, and the nodes' estimates of it are updated only after two seconds.
    (1..count).step_by(2).for_each(|zone| run.world.congest_zone_link(zone, 300 * MILLISECOND, 20_000));
    run.world.run(Duration::from_secs(2));
    run.world.report_round_trip_times();
    request_and_wait(&mut run, all.iter().map(|node| (*node, objects[3])));
    run.world.run(Duration::from_secs(10));

    let copies = |bytes: Option<u64>| bytes.unwrap_or(0) as f64 / OBJECT_BYTES as f64;
    let data = &run.world.data;
    let upstream = copies(objects.iter().filter_map(|object| data.upstream_bytes.get(object)).copied().max());
    let crossings = data.link_bytes.iter().filter(|((object, _), _)| objects.contains(object));
    let link = copies(crossings.map(|(_, bytes)| *bytes).max());
    let limits = [
        ("maximum number of upstream downloads of one object", upstream, 1.0),
        ("maximum number of transfers of one object over one slow link", link, 1.0),
        ("running nodes wrongly declared dead", run.world.false_deaths as f64, 0.0),
        ("nodes that misjudge which peers are in their zone", count_nodes_misjudging_zones(&run.world) as f64, 0.0),
    ];
    for (name, value, limit) in limits {
        run.record_measurement(name, value);
        if value > limit {
            run.outcome.wrongs.push(format!("{name}: {value}, but the limit is {limit}"));
        }
    }
    run.outcome.wrongs.extend(safety_violations(&run.world));
    run.outcome
}

/// Sends all `requests` (a node and an object each) at the same time, and waits until all are served.
fn request_and_wait(run: &mut ScenarioRun, requests: impl IntoIterator<Item = (usize, Key)>) {
    for (node, object) in requests {
        run.world.add_upstream_object(object, OBJECT_BYTES);
        run.world.start_client_request(node, object);
    }
    run.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());
}

/// Counts the nodes that misjudge whether some peer is in their own zone.
fn count_nodes_misjudging_zones(world: &World) -> usize {
    let is_wrong = |node: &&crate::world::Node| {
        let Some(cluster) = &node.cluster else { return false };
        world.nodes.iter().any(|peer| cluster.is_in_other_zone(peer.id) != (peer.zone != node.zone))
    };
    world.nodes.iter().filter(is_wrong).count()
}
