//! The matrix of faults. A cell is named `SITUATION/FAULT/FILE/ROUTE/SITE`, and a row stands for all combinations of
//! its comma-separated words. The functions below define the words.

use std::time::Duration;

use super::difficult_mirrors;
use super::lan::LinkFault;
use super::mirror::MirrorId::{Other, Own};
use super::mirror::{Features, MirrorFault, Scope};
use super::repository::{File, PACKAGE_COUNT, Version};
use super::scenario::{Client, Event, Expectation, Role, Route, Scenario};
use super::uplink::LinkSpeed;

pub(super) const SINGLE_CLIENTS: &[&str] = &[
    "connection/no_headers,no_body,half_body,trickle/release,update,index,package,unlisted/url/server",
    "own_connection/no_headers,later,late_error/update/proxy/server",
    "connection/no_headers/missing,deleted,head/url/server",
    "connection/late,closed,trickle/large/proxy/server",
    "bare_connection/no_headers,no_body/package,unlisted/url/server",
    "bare_connection/half_body,closed,trickle/package/url/server",
    "other_mirror/no_connection,no_body,half_body,trickle,wrong_bytes/update,package/url/server",
    "other_mirror/no_headers/index,package,deleted/proxy/server",
    "other_mirror/wrong_bytes/index,unlisted/proxy/server",
    "other_mirror/no_headers,half_body/update,package,unlisted/member/server",
    "failover/no_headers/package/proxy,member/server",
    "idle_mirror/no_connection/package,missing,deleted/proxy/server",
    "first_upstream/no_connection,half_body,trickle/update,package,unlisted/member/server",
    "first_upstream/no_headers/missing,head/member/server",
    "first_upstream/no_connection/update,package/name/server",
    "own_mirror/late,trickle/update,package/url/server",
    "own_mirror/late/update/member/server",
    "index/no_headers,trickle/package/url/server",
    "resumption/trickle,wrong_bytes/large/url,proxy/server",
];

pub(super) const PEERS: &[&str] = &[
    "connection/no_headers,half_body,trickle/update,package,unlisted/url/2_servers",
    "connection/no_headers,half_body,trickle/package/url/2_workstations",
    "connection/no_body/package/url/2_servers,workstation_and_server",
    "other_mirror/no_connection,half_body,trickle,wrong_bytes/package/url/2_servers,2_workstations",
    "lagging_relay/later/unlisted/member/2_servers",
    "other_mirror_on_both_nodes/no_body,half_body,trickle/package/url/2_servers",
    "relay/down/package/url/2_servers,2_workstations",
    "holder/down,half_body,trickle/package/url/2_servers,2_workstations",
    "coordinator/down/package/url/2_servers,2_workstations",
    "index/no_headers/package/url/2_workstations",
];

pub(super) const CROWDS: &[&str] = &[
    "crowd,crowd_mixed/none,slow_mirror,late_mirror,pause,outage/package/url/server",
    "crowd/none/update,unlisted/proxy/server",
    "crowd/late_mirror/package/url/3_servers",
    "crowd/outage/package/url/3_servers,3_workstations",
    "crowd_mixed/outage/large/url/3_servers",
    "crowd_connection,crowd_other_mirror/no_headers,half_body/package/url/server,3_servers",
    "crowd_connection/trickle/package,unlisted/url/server",
    "crowd_ranges/start,end/large/url/3_servers,3_workstations",
];

pub(super) const SLOW_UPSTREAM: &[&str] = &[
    "gateway/scan/package,unlisted,release/url/server",
    "gateway/scan/package/url/2_servers",
    "uplink/saturated,distant/large/url/server",
    "uplink/saturated_distant/package/url/server,2_servers",
];

/// `difficult_mirrors.rs` defines these situations. The second word says how many clients request each file.
pub(super) const DIFFICULT_MIRRORS: &[&str] = &[
    "scanner,scanner_with_keep_alive,limit,busy_notice/one,two/package,unlisted/url/server",
    "scanner/one/package/url/workstation_and_server",
    "scanner/six/package/url/server,3_servers,5_workstations",
    "uncacheable/two/package/url/server",
    "queue/one/package/url/server,2_servers",
    "lagging_server/one,two/update,package/url/server",
    "lagging_server_after_pause,thin_uplink/one,two/package/url/server",
    "failing_server/two,six/package,update/url/server",
    "error_after_loss,server_without_file,slow_server_without_file/six/package/url/server",
    "lost_twice/six/package/url/server",
    "redirector/two,six/package,unlisted/url/server,2_servers",
    "redirector_with_stall,redirector_with_break,stall_with_other_dates/two/package/url/server",
    "url_that_works_once/one,two/package/url/server",
];

pub(super) const CHANGING_FILES: &[&str] = &[
    "change,bare_change/half_body,closed,trickle/release,unlisted/url/server",
    "change/half_body/unlisted/url/2_servers",
    "outdated_holder/late/release,unlisted/url/2_servers",
];

pub(super) const TRICKLE: MirrorFault = MirrorFault::Slow(5_000);

const CROWD_SIZE: usize = 6;

pub(super) fn cells(rows: &[&str]) -> impl Iterator<Item = Scenario> {
    rows.iter().flat_map(|row| expand(row)).map(|name| scenario(&name))
}

fn expand(row: &str) -> Vec<String> {
    let Some((words, rest)) = row.split_once('/') else { return row.split(',').map(String::from).collect() };
    let endings = expand(rest);
    words.split(',').flat_map(|word| endings.iter().map(move |ending| format!("{word}/{ending}"))).collect()
}

fn scenario(name: &str) -> Scenario {
    let words: Vec<&str> = name.split('/').collect();
    let [situation, fault, file, route, site] = words[..] else { panic!("{name} does not have five parts") };
    let mut cell = Scenario::new(name.into(), parse_site(site), parse_route(route));
    let client = prepare_file(&mut cell, file);
    if situation.starts_with("bare_") {
        cell.features = Features { has_ranges: false, has_validators: false };
    }

    let arrange = match situation.trim_start_matches("bare_") {
        "connection" => faulty_connection,
        "own_connection" => lost_revalidation,
        "other_mirror" => faulty_other_mirror,
        "other_mirror_on_both_nodes" => faulty_other_mirror_on_both_nodes,
        "failover" => long_silent_other_mirror,
        "idle_mirror" => faulty_idle_mirror,
        "first_upstream" => faulty_first_upstream,
        "own_mirror" => slow_own_mirror,
        "index" => faulty_index,
        "resumption" => resuming_client,
        "relay" => faulty_relay,
        "lagging_relay" => lagging_relay,
        "holder" => faulty_holder,
        "outdated_holder" => outdated_holder,
        "coordinator" => faulty_coordinators,
        "crowd" => crowd,
        "crowd_mixed" => crowd_with_two_mirrors,
        "crowd_ranges" => crowd_with_ranges,
        "crowd_connection" => crowd_behind_faulty_connection,
        "crowd_other_mirror" => crowd_behind_faulty_other_mirror,
        "gateway" => scanning_gateway,
        "uplink" => healthy_slow_uplink,
        "change" => changing_file,
        _ => {
            difficult_mirrors::arrange(&mut cell, client, situation, fault);
            return cell;
        }
    };
    arrange(&mut cell, client, fault);
    cell
}

/// An earlier request for the same file from the same mirror meets the fault. It goes through the last node.
fn faulty_connection(cell: &mut Scenario, client: Client, fault: &str) {
    cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Next(client.file));
    cell.clients = vec![client.predecessor(cell.nodes.len() - 1, Own), client];
    if fault == "closed" {
        stretch_download(cell, client.file, 4);
    }
}

/// The only client's request meets the fault. A stale copy would keep that client from trying again. If the
/// request is only late, the next one reaches a lagging server. A late error arrives while the next request is open.
fn lost_revalidation(cell: &mut Scenario, client: Client, fault: &str) {
    cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Next(client.file));
    match fault {
        "later" => cell.break_mirror(Own, MirrorFault::Lagging, Scope::Next(client.file)),
        "late_error" => {
            cell.break_mirror(Own, MirrorFault::Late(Duration::from_millis(1500)), Scope::Next(client.file))
        }
        _ => {}
    }
    cell.clients = vec![client];
    cell.requests_max = Some(2);
}

/// An earlier request for the same file names a faulty mirror. It goes through the last node.
fn faulty_other_mirror(cell: &mut Scenario, client: Client, fault: &str) {
    cell.break_mirror(Other, parse_mirror_fault(fault), Scope::Everything);
    cell.clients = vec![client.predecessor(cell.nodes.len() - 1, Other), client];
    if matches!(fault, "no_connection" | "no_headers") && client.file.has_digest() {
        // The earlier request first waits for a revalidation of the metadata, and must not be overtaken meanwhile.
        cell.clients[1].starts_at = Duration::from_millis(3500);
    }
    if fault == "wrong_bytes" {
        stretch_download(cell, client.file, 2);
        if client.file.has_digest() {
            // A client that has joined the download is aborted before the end of the file, and its retry must succeed.
            cell.clients[1].expectation = Expectation::MayFail;
            cell.clients.push(Client { starts_at: Duration::from_secs(4), ..client });
        }
    }
}

/// The client's node follows its peer for an earlier client of the faulty mirror. The client waits for only one deadline.
fn faulty_other_mirror_on_both_nodes(cell: &mut Scenario, client: Client, fault: &str) {
    faulty_other_mirror(cell, client, fault);
    cell.clients.insert(1, Client { starts_at: client.starts_at / 2, ..client.predecessor(0, Other) });
    cell.added_duration_max = Duration::from_secs(4);
}

/// The client arrives when a fetch from another mirror has long been silent, and so has the node's own try at the client's
/// mirror. The client waits for no further deadline.
fn long_silent_other_mirror(cell: &mut Scenario, client: Client, fault: &str) {
    cell.break_mirror(Other, parse_mirror_fault(fault), Scope::Every(client.file));
    cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Next(client.file));
    cell.clients = vec![client.predecessor(0, Other), Client { starts_at: Duration::from_secs(15), ..client }];
    cell.added_duration_max = Duration::from_secs(1);
}

/// The node knows a faulty mirror from a client that needs only the index.
fn faulty_idle_mirror(cell: &mut Scenario, client: Client, fault: &str) {
    cell.schedule(client.starts_at / 2, Event::BreakMirror(Other, parse_mirror_fault(fault), Scope::Everything));
    cell.clients = vec![Client::new(File::Index).predecessor(0, Other), client];
}

fn faulty_first_upstream(cell: &mut Scenario, client: Client, fault: &str) {
    cell.upstreams = [Other, Own];
    cell.break_mirror(Other, parse_mirror_fault(fault), Scope::Everything);
    cell.clients = vec![client];
}

/// The client's mirror is slow for everybody, and the other mirror lacks any update.
fn slow_own_mirror(cell: &mut Scenario, client: Client, fault: &str) {
    cell.events.retain(|(_, event)| !matches!(event, Event::Publish(Other)));
    cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Everything);
    cell.clients = vec![client];
}

/// The fault affects only the index, which no client requests.
fn faulty_index(cell: &mut Scenario, client: Client, fault: &str) {
    cell.known_metadata = &[File::Release];
    cell.repository.has_large_metadata = true;
    cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Every(File::Index));
    cell.clients = vec![client];
}

/// The client lacks only the end of a file that the node has not cached. Wrong bytes come from another client's mirror.
fn resuming_client(cell: &mut Scenario, client: Client, fault: &str) {
    let length = cell.repository.content(client.file, Version::Old).unwrap().len();
    let resuming = Client { resumes_at: Some(length - 10_000), ..client };
    if fault == "wrong_bytes" {
        cell.break_mirror(Other, parse_mirror_fault(fault), Scope::Everything);
        stretch_download(cell, client.file, 10);
        cell.clients = vec![
            client.predecessor(0, Other),
            Client { expectation: Expectation::MayFail, ..resuming },
            Client { starts_at: Duration::from_secs(40), ..client },
        ];
    } else {
        cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Every(client.file));
        cell.clients = vec![resuming];
    }
}

/// A peer's link fails while that peer relays its download.
fn faulty_relay(cell: &mut Scenario, client: Client, fault: &str) {
    stretch_download(cell, client.file, 4);
    cell.schedule(Duration::from_secs(2), Event::BreakLink(1, parse_link_fault(fault)));
    cell.clients = vec![client.predecessor(1, Own), client];
}

/// A peer downloads an old version from another mirror, and the client's own mirror responds late.
fn lagging_relay(cell: &mut Scenario, client: Client, fault: &str) {
    cell.schedule(Duration::ZERO, Event::Publish(Own));
    cell.break_mirror(Own, parse_mirror_fault(fault), Scope::Every(client.file));
    cell.break_mirror(Other, MirrorFault::Slow(30_000), Scope::Everything);
    cell.clients = vec![client.predecessor(1, Other), client];
}

/// A peer's link fails after that peer has cached the file.
fn faulty_holder(cell: &mut Scenario, client: Client, fault: &str) {
    let starts_at = Duration::from_secs(4);
    cell.schedule(starts_at, Event::BreakLink(1, parse_link_fault(fault)));
    cell.clients = vec![client.predecessor(1, Own), Client { starts_at, ..client }];
}

/// A peer revalidates its copy just before the file changes. The peer's offer is then in transit for longer than the age
/// that it states.
fn outdated_holder(cell: &mut Scenario, client: Client, fault: &str) {
    let [revalidated_at, changed_at, starts_at] = [15_000, 15_150, 15_200].map(Duration::from_millis);
    cell.repository.has_large_metadata = false;
    cell.schedule(changed_at, Event::Publish(Own));
    cell.schedule(changed_at, Event::BreakLink(1, parse_link_fault(fault)));
    let holder = client.predecessor(1, Own);
    cell.clients = vec![holder, Client { starts_at: revalidated_at, ..holder }, Client { starts_at, ..client }];
    cell.known_metadata = &[];
}

/// The links of all peers fail. The clients request several files, so that a peer coordinates some of them.
fn faulty_coordinators(cell: &mut Scenario, client: Client, fault: &str) {
    for peer in 1..cell.nodes.len() {
        cell.schedule(client.starts_at / 2, Event::BreakLink(peer, parse_link_fault(fault)));
    }
    cell.clients = clients_of_different_packages(client);
}

/// The fault affects direct clients too, so it justifies no second copy.
fn crowd(cell: &mut Scenario, client: Client, fault: &str) {
    cell.clients = vec![client];
    multiply_last_client(cell, 1.3);
    let midway = Duration::from_secs(5);
    match fault {
        "none" => {}
        "pause" => cell.schedule(midway, Event::Outage(Duration::from_secs(8))),
        "outage" => cell.schedule(midway, Event::Outage(Duration::from_secs(16))),
        "late_mirror" => break_both_mirrors(cell, MirrorFault::Late(Duration::from_secs(8))),
        "slow_mirror" => {
            cell.uplink = LinkSpeed::FAST;
            break_both_mirrors(cell, MirrorFault::Slow(32_000));
        }
        _ => panic!("unknown fault of a crowd: {fault}"),
    }
}

fn crowd_with_two_mirrors(cell: &mut Scenario, client: Client, fault: &str) {
    crowd(cell, client, fault);
    for client in cell.clients.iter_mut().step_by(2) {
        client.mirror = Other;
    }
    if matches!(fault, "pause" | "outage") {
        allow_own_streams(cell);
    }
}

/// The clients of a later mirror each read the second half of the file from that mirror, and share the uplink.
fn allow_own_streams(cell: &mut Scenario) {
    cell.copies_max = Some(1.3 + CROWD_SIZE as f64 / 2.0);
    cell.added_duration_max = Duration::from_secs(28);
}

/// Each client requests a closed range of a long download, as dnf does for the header of a zchunk file and for its chunks.
fn crowd_with_ranges(cell: &mut Scenario, client: Client, part: &str) {
    let length = cell.repository.content(client.file, Version::Old).unwrap().len();
    let start = if part == "end" { length - 20_000 } else { 100 };
    let client = Client { resumes_at: Some(start), stops_at: Some(start + 20_000), ..client };
    cell.clients = vec![Client { resumes_at: None, stops_at: None, ..client.predecessor(0, Own) }, client];
    multiply_last_client(cell, 1.3);
    stretch_download(cell, client.file, 20);
}

fn crowd_behind_faulty_connection(cell: &mut Scenario, client: Client, fault: &str) {
    faulty_connection(cell, client, fault);
    multiply_last_client(cell, 2.2);
}

fn crowd_behind_faulty_other_mirror(cell: &mut Scenario, client: Client, fault: &str) {
    faulty_other_mirror(cell, client, fault);
    multiply_last_client(cell, 2.2);
    if fault == "half_body" {
        allow_own_streams(cell);
    }
}

/// A gateway holds every response, and three clients arrive during that time.
fn scanning_gateway(cell: &mut Scenario, client: Client, fault: &str) {
    break_both_mirrors(cell, parse_mirror_fault(fault));
    for (number, seconds) in [1, 2, 20].into_iter().enumerate() {
        cell.clients.push(Client {
            node: number % cell.nodes.len(),
            starts_at: Duration::from_secs(seconds),
            ..client
        });
    }
    // The gateway must not have more work than it would have with direct clients. A follower is the exception, because it
    // cannot tell a scan from a fault of its relay's own uplink, and must ask upstream before its client gives up.
    cell.requests_max = Some(cell.clients.len() + cell.nodes.len() - 1);
}

/// Different files share an uplink of 2 Mbit/s, or one with a round trip of 600 ms.
fn healthy_slow_uplink(cell: &mut Scenario, client: Client, kind: &str) {
    if kind.contains("saturated") {
        cell.uplink.bytes_per_second = 250_000;
    }
    if kind.contains("distant") {
        cell.uplink.round_trip = Duration::from_millis(600);
    }
    cell.clients = clients_of_different_packages(client);
    for (number, client) in cell.clients.iter_mut().enumerate() {
        client.node = number % cell.nodes.len();
    }
    cell.copies_max = Some(1.05);
}

/// The file changes during a faulty download, so any second attempt gets another version.
fn changing_file(cell: &mut Scenario, client: Client, fault: &str) {
    let joining = Client { expectation: Expectation::MayFail, ..client };
    faulty_connection(cell, joining, fault);
    cell.schedule(Duration::from_millis(1500), Event::Publish(Own));
    cell.clients.push(Client { starts_at: Duration::from_secs(3), ..joining });
    cell.clients.push(Client {
        starts_at: Duration::from_secs(45),
        expectation: Expectation::AnyCompleteVersion,
        ..client
    });
}

/// Turns the last client into a crowd that uses all nodes, behind a thin uplink.
fn multiply_last_client(cell: &mut Scenario, copies_max: f64) {
    let client = cell.clients.pop().unwrap();
    for number in 0..CROWD_SIZE {
        cell.clients.push(Client { node: number % cell.nodes.len(), ..client });
    }
    stretch_download(cell, client.file, 8);
    cell.copies_max = Some(copies_max);
}

/// Slows the uplink until `file` takes `seconds`, so that later clients find its download still running.
pub(super) fn stretch_download(cell: &mut Scenario, file: File, seconds: usize) {
    cell.uplink.bytes_per_second = cell.repository.content(file, Version::Old).unwrap().len() / seconds;
}

fn break_both_mirrors(cell: &mut Scenario, fault: MirrorFault) {
    cell.break_mirror(Own, fault, Scope::Everything);
    cell.break_mirror(Other, fault, Scope::Everything);
}

pub(super) fn clients_of_different_packages(client: Client) -> Vec<Client> {
    let package = if matches!(client.file, File::Large(_)) { File::Large } else { File::Package };
    (0..PACKAGE_COUNT).map(|number| Client { file: package(number), ..client }).collect()
}

/// Sets up the metadata that precedes a request for the file, and returns the client under test.
fn prepare_file(cell: &mut Scenario, word: &str) -> Client {
    let file = match word {
        "release" => {
            cell.known_metadata = &[];
            File::Release
        }
        "update" => {
            cell.schedule(Duration::ZERO, Event::Publish(Own));
            cell.schedule(Duration::ZERO, Event::Publish(Other));
            File::Release
        }
        "index" => {
            cell.known_metadata = &[File::Release];
            File::Index
        }
        "package" => File::Package(0),
        "large" => File::Large(0),
        "unlisted" => File::Unlisted,
        "missing" => File::Missing,
        "deleted" => File::Deleted,
        "head" => return Client { method: "HEAD", ..Client::new(File::Package(0)) },
        _ => panic!("unknown file: {word}"),
    };
    cell.repository.has_large_metadata = matches!(file, File::Release | File::Index);
    Client::new(file)
}

fn parse_mirror_fault(word: &str) -> MirrorFault {
    match word {
        "no_connection" => MirrorFault::NoConnection,
        "no_headers" => MirrorFault::NoHeaders,
        "no_body" => MirrorFault::StallAt(0),
        "half_body" => MirrorFault::StallAt(50),
        "closed" => MirrorFault::CloseAt(50),
        "trickle" => TRICKLE,
        "late" => MirrorFault::Late(Duration::from_secs(4)),
        "later" => MirrorFault::Late(Duration::from_secs(6)),
        "late_error" => MirrorFault::GatewayTimeout(Duration::from_secs(6)),
        "scan" => MirrorFault::Late(Duration::from_secs(40)),
        "wrong_bytes" => MirrorFault::WrongBytes,
        _ => panic!("unknown fault of a mirror: {word}"),
    }
}

fn parse_link_fault(word: &str) -> LinkFault {
    match word {
        "down" => LinkFault::DownAfter(0),
        "half_body" => LinkFault::DownAfter(200_000),
        "late" => LinkFault::Late(Duration::from_millis(400)),
        "trickle" => LinkFault::Slow(15_000),
        _ => panic!("unknown fault of a link: {word}"),
    }
}

fn parse_route(word: &str) -> Route {
    match word {
        "url" => Route::Url,
        "proxy" => Route::Proxy,
        "member" => Route::Member,
        "name" => Route::Name,
        _ => panic!("unknown route: {word}"),
    }
}

fn parse_site(word: &str) -> Vec<Role> {
    match word.split_once('_').unwrap_or(("1", word)) {
        ("workstation", "and_server") => vec![Role::Workstation, Role::Server],
        (count, "server" | "servers") => vec![Role::Server; count.parse().unwrap()],
        (count, "workstation" | "workstations") => vec![Role::Workstation; count.parse().unwrap()],
        _ => panic!("unknown site: {word}"),
    }
}
