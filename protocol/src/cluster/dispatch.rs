//! Decodes incoming messages and passes each to the component that handles it, unless the sender is not trusted with
//! it. A new kind of message does not compile until this file states whether a workstation accepts it.

use super::Cluster;
use crate::identity::NodeId;
use crate::message::{LeaseScope, Message};
use crate::output::PeerFault;

/// The maximum number of message frames in one `Input::Received`. The caller can pass frames singly or in batches.
const FRAMES_PER_INPUT_MAX: usize = 64;
/// Each peer has a rate limit for the messages that it sends, measured in cost units. A message costs one extra unit
/// for every this many bytes.
const BYTES_PER_RATE_LIMIT_UNIT: usize = 512;
use crate::message::starts_with_greeting;
use crate::wire::WireError;

impl Cluster {
    pub(super) fn handle_received_frames(&mut self, from: NodeId, bytes: &[u8]) {
        if from == self.own {
            return self.handle_self_connection_bytes(bytes);
        }
        if !self.peers.is_connected(from) {
            return;
        }
        self.membership.clear_suspicion(from);
        self.record_peer_present(from);
        let mut rest = bytes;
        for _ in 0..FRAMES_PER_INPUT_MAX {
            // An earlier frame of this input can have ended the connection, for example with a ban.
            if rest.is_empty() || !self.peers.is_connected(from) {
                return;
            }
            let (message, remaining) = match Message::decode(rest) {
                Ok(decoded) => decoded,
                Err(WireError::BadBody) if starts_with_greeting(rest) => return self.refuse_version_of(from),
                Err(_) => return self.report_protocol_violation(from, PeerFault::Malformed),
            };
            let length = rest.len() - remaining.len();
            rest = remaining;
            let (is_within_limit, report_flood) =
                self.peers.charge_rate_limit(self.now, from, rate_limit_cost(message.as_ref(), length));
            if report_flood {
                self.report_protocol_violation(from, PeerFault::Flood);
            }
            if !is_within_limit {
                continue;
            }
            // Skip message kinds that this version does not know.
            let Some(message) = message else { continue };
            // Ignore messages that arrive before the peer's `Hello`. A datagram can overtake the `Hello`, which is sent
            // on the control stream, and is then treated as lost.
            if matches!(message, Message::Hello(_)) || self.peers.has_sent_hello(from) {
                self.dispatch_message(from, message);
            }
        }
        self.report_protocol_violation(from, PeerFault::Flood);
    }

    fn dispatch_message(&mut self, from: NodeId, message: Message) {
        let is_accepted = if self.config.is_workstation {
            may_come_from_untrusted_peer(&message)
        } else {
            !self.is_workstation(from) || server_accepts_from_workstation(from, &message)
        };
        if !is_accepted {
            // The sender would otherwise wait for a timeout before it offers the object to another node.
            if let Message::Copy(key, _) = message {
                self.send(from, Message::Copied(key, false));
            }
            return;
        }
        let now = self.now;
        let scope = match message {
            Message::ZoneLeaseRequest(..)
            | Message::ZoneLeaseResponse(..)
            | Message::ZoneLeaseRenewal(_)
            | Message::ZoneDownloadEnded(..) => LeaseScope::Zone,
            _ => LeaseScope::Site,
        };
        match message {
            Message::Hello(hello) => self.handle_hello(from, &hello),
            Message::Swim(packet) => self.handle_swim_packet(from, &packet),
            Message::Members(members) => self.handle_member_list(from, &members),
            Message::Goodbye(incarnation) => self.handle_peer_goodbye(from, incarnation),

            Message::StatusSummaries(statuses) => {
                statuses.iter().for_each(|status| self.handle_status_summary(from, *status))
            }
            Message::InventoryRequest(epoch, after) => {
                self.out.send(from, Message::InventoryDelta(self.inventory.changes_since(epoch, after)))
            }
            Message::PageRequest(table_size, index) => {
                if let Some(page) = self.inventory.build_page_for_peer(table_size, index) {
                    self.out.send(from, Message::Page(page));
                }
            }
            Message::AuditRequest(page_bits) => {
                if let Some(checksums) = self.inventory.page_checksums(page_bits) {
                    self.out.send(from, Message::Audit(checksums));
                }
            }
            Message::InventoryDelta(_) | Message::Page(_) | Message::Audit(_) => {
                self.handle_inventory_response(from, message)
            }

            Message::Zone(report) if !report.is_from_supported_release() => self.refuse_version_of(from),
            Message::Zone(report) => self.handle_zone_report(from, report),
            Message::Measured(node, measurement) => self.record_link_measurement(node, measurement),

            Message::LeaseRequest(key, broken) | Message::ZoneLeaseRequest(key, broken) => {
                self.handle_lease_request(scope, from, key, broken)
            }
            Message::LeaseResponse(key, decision) | Message::ZoneLeaseResponse(key, decision) => {
                self.update_leases_in_scope(scope, |leases, context, out| {
                    leases.handle_lease_response(context, from, key, decision, out)
                });
            }
            Message::LeaseRenewal(keys) | Message::ZoneLeaseRenewal(keys) => {
                self.update_leases_in_scope(scope, |leases, _, _| leases.handle_lease_renewal(now, from, &keys));
            }
            Message::DownloadEnded(key, stored) | Message::ZoneDownloadEnded(key, stored) => {
                self.update_leases_in_scope(scope, |leases, _, _| leases.record_download_ended(now, from, key, stored));
            }
            Message::UrlLeaseRequest(scope, key, alias) => self.handle_url_lease_request(scope, from, key, alias),
            Message::UrlLeaseResponse(key, downloader) => self.handle_url_lease_response(from, key, downloader),

            Message::ChainReport(report) => self.handle_chain_report(from, &report),
            Message::ChainPlan(plan) => self.handle_chain_plan(from, &plan),
            Message::SurveyPing(is_response) => self.handle_survey_ping(from, is_response),

            Message::FreshnessQuery(key, age) => {
                self.revalidations.handle_freshness_query(now, from, key, age, &mut self.out)
            }
            Message::Freshness(key, freshness) => {
                self.revalidations.handle_freshness_response(now, from, key, freshness, &mut self.out);
            }
            Message::Revalidated(key, version, ago) => {
                self.update_revalidation_state(|revalidations, context, out| {
                    revalidations.handle_revalidation_report(context, from, key, version, ago, out)
                });
            }

            Message::Purge(purge) => self.purges.handle_received_purge(now, from, purge, &mut self.out),
            Message::Purged(id, objects) => self.purges.handle_purge_response(from, id, objects, &mut self.out),
            Message::UsesUplink(is_used) => self.uplink.set_peer_downloading(from, is_used),
            Message::BackOff(upstream, seconds) => self.backoffs.record_peer_backoff(now, upstream, seconds),

            Message::RequestCounts(request_counts) => {
                self.replication.add_peer_request_counts(now, from, &request_counts)
            }
            Message::Copy(key, source) => self.handle_copy_request(from, key, source),
            Message::Copied(key, done) => self.handle_peer_copy_result(from, key, done),
            Message::PopularityReport(report) => {
                self.popularity_reports.insert(from, (report, now));
            }
        }
    }
}

/// Returns whether a server acts on `message` from the workstation `from`. A workstation may only describe itself and
/// learn which files the server has.
fn server_accepts_from_workstation(from: NodeId, message: &Message) -> bool {
    match message {
        Message::Hello(_) | Message::Swim(_) | Message::Goodbye(_) | Message::Zone(_) => true,
        Message::StatusSummaries(statuses) => statuses.iter().all(|status| status.node == from),
        Message::InventoryRequest(..) | Message::PageRequest(..) | Message::AuditRequest(_) => true,
        _ => false,
    }
}

/// Returns whether a workstation acts on `message` although it does not trust the sender. Each group states the harm that a
/// false message can do.
#[deny(clippy::wildcard_enum_match_arm)]
const fn may_come_from_untrusted_peer(message: &Message) -> bool {
    match message {
        // These messages can add false members, and change which peers count as near.
        Message::Hello(_)
        | Message::Swim(_)
        | Message::Members(_)
        | Message::Goodbye(_)
        | Message::StatusSummaries(_)
        | Message::Zone(_)
        | Message::Measured(..) => true,
        // These messages reveal which files this node has.
        Message::InventoryRequest(..) | Message::PageRequest(..) | Message::AuditRequest(_) => true,
        // A false inventory costs a failed request, and makes this node evict the listed files first.
        Message::InventoryDelta(_) | Message::Page(_) | Message::Audit(_) => true,
        // Leases only choose the source of a download, whose content is verified and whose waits are limited.
        Message::LeaseRequest(..)
        | Message::LeaseResponse(..)
        | Message::LeaseRenewal(_)
        | Message::DownloadEnded(..)
        | Message::ZoneLeaseRequest(..)
        | Message::ZoneLeaseResponse(..)
        | Message::ZoneLeaseRenewal(_)
        | Message::ZoneDownloadEnded(..)
        | Message::UrlLeaseRequest(..)
        | Message::UrlLeaseResponse(..) => true,
        // So do relay chains. A download obeys only its own tracker, and only a limited number of times.
        Message::ChainReport(_) | Message::ChainPlan(_) | Message::SurveyPing(_) => true,
        // A workstation revalidates its files upstream, and requests neither replicas nor purges.
        Message::FreshnessQuery(..)
        | Message::Freshness(..)
        | Message::Revalidated(..)
        | Message::RequestCounts(_)
        | Message::Copied(..)
        | Message::Purged(..) => false,
        // These messages would let a peer remove or add files, delay downloads, or choose what is prefetched.
        Message::Purge(_)
        | Message::Copy(..)
        | Message::BackOff(..)
        | Message::UsesUplink(_)
        | Message::PopularityReport(_) => false,
    }
}

/// Returns how much a message counts towards its sender's rate limit. A small message costs one unit.
fn rate_limit_cost(message: Option<&Message>, bytes: usize) -> u32 {
    let base_cost = match message {
        Some(Message::PageRequest(..)) => 64,
        // A peer's measurement of a network link counts heavily towards that peer's rate limit, because this node must
        // then decide again for every peer whether it is in the same zone.
        Some(Message::Measured(..)) => 64,
        Some(Message::InventoryRequest(..)) => 8,
        Some(Message::AuditRequest(..)) => 4,
        // A purge is cheap here although it can scan the whole cache, because a dropped purge would leave files behind.
        // `PurgeTracker` limits the number of purges that are being applied.
        Some(Message::Purge(_)) => 8,
        _ => 1,
    };
    base_cost + (bytes / BYTES_PER_RATE_LIMIT_UNIT) as u32
}
