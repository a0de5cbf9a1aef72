//! Connects the node to the cluster. It handles requests from peers, announces changes in the store, and builds the
//! site section of the status.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use imirror_protocol::{MemberStatus, NodeId};
use tokio::sync::Semaphore;

use super::Parts;
use super::drain::Leaving;
use crate::cluster;
use crate::cluster::links::PeerStream;
use crate::cluster::site::{Host, Load, Order};
use crate::content::KeyHash;
use crate::family::Class;
use crate::os::load::Busyness;
use crate::proxy::Proxy;
use crate::repository::Generations;
use crate::server::peer::{Limits, PeerService};
use crate::store::{Copies, Entry, Usage, Watcher};
use crate::telemetry::status::{Member, Neighbour, Site};

/// Implements the `Host` callbacks through which the cluster serves, copies and purges this node's objects.
pub(super) struct Duties {
    proxy: Proxy,
    service: PeerService,
    busyness: Busyness,
    parts: Weak<Parts>,
    /// Runs one purge at a time, because each one can scan the whole store.
    forgetting: Arc<Semaphore>,
}

impl Duties {
    pub(super) fn new(parts: &Arc<Parts>) -> Self {
        let (fetcher, telemetry) = (parts.proxy.fetcher.clone(), parts.telemetry.clone());
        let service = PeerService::new(fetcher, telemetry, parts.clock.clone(), Limits::default());
        let forgetting = Arc::new(Semaphore::new(1));
        Self {
            proxy: parts.proxy.clone(),
            service,
            busyness: Busyness::default(),
            parts: Arc::downgrade(parts),
            forgetting,
        }
    }
}

impl Host for Duties {
    fn serve(&self, peer: NodeId, mut stream: PeerStream) -> BoxFuture<'static, ()> {
        let service = self.service.clone();
        Box::pin(async move {
            let ended = service.serve(peer, &mut stream).await;
            tracing::debug!(node = %peer, ?ended, "finished serving a peer");
            stream.sent().await;
        })
    }

    fn copy(&self, key: KeyHash, from: NodeId) -> BoxFuture<'static, bool> {
        let fetcher = self.proxy.fetcher.clone();
        Box::pin(async move { fetcher.copy(key, from).await })
    }

    fn forget(&self, order: Order) -> BoxFuture<'static, u64> {
        let (fetcher, in_turn) = (self.proxy.fetcher.clone(), self.forgetting.clone());
        Box::pin(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _turn = in_turn.acquire().await;
            fetcher.obey(&order).await
        })
    }

    fn load(&self) -> Load {
        let usage = self.proxy.handles().store.usage();
        let free = usage.limit_bytes.saturating_sub(usage.bytes) as f64 / usage.limit_bytes.max(1) as f64;
        Load { load: in_byte(self.busyness.now()), room: in_byte(free), bytes: usage.bytes }
    }

    fn share_uplink(&self, nodes: usize) -> bool {
        self.proxy.handles().upstreams.share(nodes)
    }

    fn report(&self, question: String) -> BoxFuture<'static, Option<String>> {
        let parts = self.parts.clone();
        Box::pin(async move { parts.upgrade()?.tell(&question).await })
    }
}

/// Announces changes in the store to the site, and gives the store the information that it needs for eviction.
pub(super) struct Watch {
    pub(super) site: cluster::site::Site,
    pub(super) generations: Arc<Generations>,
    pub(super) leaving: Leaving,
}

impl Watcher for Watch {
    fn stored(&self, entry: &Entry) {
        // Only repository content is shared with peers.
        if entry.class.is_ours() {
            let is_new = self.leaving.so_far().is_some() && !self.site.has(&entry.key);
            self.site.holds(&entry.key, true);
            if is_new {
                self.leaving.arrived(entry.key);
            }
        }
    }

    fn removed(&self, key: &KeyHash) {
        self.site.holds(key, false);
    }

    fn is_alone(&self) -> bool {
        self.site.is_alone()
    }

    fn copies(&self, key: &KeyHash) -> Copies {
        match self.site.copies_elsewhere(key) {
            0 => Copies::Sole,
            _ if self.site.is_spare(key) => Copies::Spare,
            _ => Copies::Duplicate,
        }
    }

    fn is_superseded(&self, entry: &Entry) -> bool {
        entry.class == Class::Package && self.generations.is_superseded(&entry.url)
    }
}

/// Scales a fraction between 0 and 1 to the range 0 to 255.
fn in_byte(part: f64) -> u8 {
    (part.clamp(0.0, 1.0) * 255.0).round() as u8
}

/// Returns a node's name, or its ID if it has not announced a name yet.
pub(super) fn name(member: &MemberStatus) -> String {
    if member.name.is_empty() { member.node.to_string() } else { member.name.clone() }
}

/// Builds the site section of the status. This node is listed first, followed by its peers in order of their IDs.
pub(super) fn status(parts: &Parts, usage: &Usage, address: &str) -> Site {
    let status = parts.site.status();
    let load = |load: u8| f64::from(load) / 255.0;
    let own = Member {
        name: parts.config.name.clone(),
        id: parts.identity.node.to_string(),
        address: address.to_owned(),
        state: if status.head.draining { "draining" } else { "alive" }.into(),
        objects: usage.objects,
        bytes: usage.bytes,
        load: load(status.head.load),
        round_trip_ms: None,
        report: None,
    };
    let member = |member: &MemberStatus| {
        let head = member.head;
        let report = parts.site_reports.report(member.node);
        // `head.count` counts keys, so an object with several keys counts several times. The report counts each object
        // once, but can include objects that peers cannot request. Use the smaller number.
        let told = report.as_ref().and_then(|report| report.cache.as_ref()).map_or(u64::MAX, |cache| cache.objects);
        let state = match head {
            _ if !member.connected => "suspect",
            Some(head) if head.draining => "draining",
            _ => "alive",
        };
        Member {
            name: name(member),
            id: member.node.to_string(),
            address: member.client_address.map_or_else(String::new, |address| address.to_string()),
            state: state.into(),
            objects: head.map_or(0, |head| head.count).min(told),
            bytes: head.map_or(0, |head| head.bytes),
            load: head.map_or(0.0, |head| load(head.load)),
            round_trip_ms: parts.site.round_trip(member.node).map(|time| time.as_secs_f64() * 1e3),
            report,
        }
    };
    Site {
        id: parts.identity.site.to_string(),
        nodes: std::iter::once(own).chain(status.members.iter().map(member)).collect(),
        history: parts.recorder.of_site(parts.clock.wall()),
        neighbours: parts.site.neighbours().into_iter().map(|it| Neighbour { site: it.site, name: it.name }).collect(),
        gone: parts.departed.look(&status.members, |node| parts.site.has_left(node), parts.clock.now()),
    }
}
