//! The situations in which a further request costs the mirror something, or can get another result than the first.
//!
//! These cells are played without nodes as a whole. The mirrors must then get at least as many requests, and send at least
//! as many bytes, as with nodes.

use std::time::Duration;

use super::matrix::{clients_of_different_packages, stretch_download};
use super::mirror::MirrorId::{Other, Own};
use super::mirror::{MirrorFault, Scope};
use super::scenario::{Client, Expectation, Scenario};

const SECOND: Duration = Duration::from_secs(1);

/// Adds the faults of `situation`, and `count` clients that arrive one second apart at alternating nodes.
pub(super) fn arrange(cell: &mut Scenario, client: Client, situation: &str, count: &str) {
    let count = match count {
        "one" => 1,
        "two" => 2,
        "six" => 6,
        _ => panic!("unknown number of clients: {count}"),
    };
    let numbered = |number: u32| Client {
        node: number as usize % cell.nodes.len(),
        starts_at: client.starts_at + SECOND * number,
        ..client
    };
    cell.clients = (0..count).map(numbered).collect();
    cell.is_compared_as_a_whole = true;

    let every = Scope::Every(client.file);
    let next = Scope::Next(client.file);
    match situation {
        "scanner" | "scanner_with_keep_alive" => {
            let fault = if situation == "scanner" { MirrorFault::Scan } else { MirrorFault::ScanWithKeepAlive };
            cell.break_mirror(Own, fault, every);
            stretch_download(cell, client.file, 10);
        }
        "limit" | "busy_notice" => {
            cell.break_mirror(Own, MirrorFault::OneAtATime(if situation == "limit" { 503 } else { 200 }), every);
            allow_failure_of(&mut cell.clients[1..]);
        }
        "queue" => {
            cell.break_mirror(Own, MirrorFault::Queue(SECOND), Scope::Everything);
            cell.clients = clients_of_different_packages(client);
        }
        "uncacheable" => cell.break_mirror(Own, MirrorFault::LateAndPrivate(SECOND * 6), every),
        "thin_uplink" => stretch_download(cell, client.file, 30),
        "lagging_server" | "lagging_server_after_pause" => {
            let delay = SECOND * 9 / 2;
            let fault =
                if situation == "lagging_server" { MirrorFault::Late(delay) } else { MirrorFault::Pause(delay) };
            cell.break_mirror(Own, fault, next);
            cell.break_mirror(Own, MirrorFault::Lagging, next);
            allow_failure_of(&mut cell.clients[1..]);
        }
        "failing_server" => {
            cell.break_mirror(Own, MirrorFault::GatewayTimeout(SECOND * 9 / 2), next);
            cell.break_mirror(Own, MirrorFault::Late(SECOND), every);
            allow_failure_of(&mut cell.clients[..1]);
            cell.copies_max = Some(1.01);
        }
        "server_without_file" => {
            cell.break_mirror(Own, MirrorFault::Late(SECOND * 6), next);
            cell.break_mirror(Own, MirrorFault::NotFound(Duration::ZERO), next);
            allow_failure_of(&mut cell.clients[1..2]);
        }
        "slow_server_without_file" => {
            cell.break_mirror(Own, MirrorFault::NotFound(SECOND * 5), next);
            cell.break_mirror(Own, MirrorFault::Late(SECOND * 4), next);
            allow_failure_of(&mut cell.clients[..1]);
        }
        "error_after_loss" => {
            cell.break_mirror(Own, MirrorFault::NoHeaders, next);
            cell.break_mirror(Own, MirrorFault::GatewayTimeout(Duration::ZERO), next);
            allow_failure_of(&mut cell.clients[..3]);
            cell.copies_max = Some(1.01);
        }
        "stall_with_other_dates" => {
            cell.break_mirror(Own, MirrorFault::StallAt(50), next);
            cell.break_mirror(Own, MirrorFault::OtherValidators, every);
            allow_failure_of(&mut cell.clients[..1]);
        }
        "lost_twice" => {
            cell.break_mirror(Own, MirrorFault::NoHeaders, next);
            cell.break_mirror(Own, MirrorFault::NoHeaders, next);
            cell.clients[5].starts_at = SECOND * 10;
            allow_failure_of(&mut cell.clients[..5]);
        }
        "redirector" | "redirector_with_stall" | "redirector_with_break" => {
            let fault = match situation {
                "redirector" => MirrorFault::NoHeaders,
                "redirector_with_stall" => MirrorFault::StallAt(80),
                _ => MirrorFault::CloseAt(80),
            };
            cell.break_mirror(Own, MirrorFault::Redirect(Other), next);
            cell.break_mirror(Own, MirrorFault::Redirect(Own), every);
            cell.break_mirror(Other, fault, every);
            allow_failure_of(&mut cell.clients[..1]);
            cell.copies_max = Some(1.1);
        }
        "url_that_works_once" => {
            cell.break_mirror(Own, MirrorFault::Redirect(Other), every);
            if count == 1 {
                cell.break_mirror(Other, MirrorFault::Late(SECOND * 8), every);
            } else {
                cell.break_mirror(Other, MirrorFault::NoHeaders, next);
                allow_failure_of(&mut cell.clients[..1]);
            }
        }
        _ => panic!("unknown situation: {situation}"),
    }
}

fn allow_failure_of(clients: &mut [Client]) {
    clients.iter_mut().for_each(|client| client.expectation = Expectation::MayFail);
}
