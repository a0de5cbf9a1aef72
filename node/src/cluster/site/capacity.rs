//! Measures the speed of this node's network interface and the node's traffic to clients. From these, the state machine
//! derives the weight by which clients choose a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::Input;
use tokio::time::{Instant, MissedTickBehavior};

use super::{Site, SiteHost};
use crate::cluster::discovery::interface_speed;
use crate::os::netlink::{TcpSender, tcp_senders};
use crate::os::tasks;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The interface speed is read once for this many samples.
const SAMPLES_PER_SPEED: u64 = 60;

/// Client sockets are examined only while the node writes at least this many bytes to clients per sample.
const ACTIVE_BYTES: u64 = 64 * 1024;

impl Site {
    /// Reports the interface speed and the traffic to clients for as long as the node runs.
    pub(super) async fn measure_capacity(self, host: Arc<dyn SiteHost>) {
        let listen = self.0.announcement.listen;
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut written, mut previous) = (0, None::<(Instant, Vec<TcpSender>)>);
        for sample in 0u64.. {
            ticks.tick().await;
            if sample.is_multiple_of(SAMPLES_PER_SPEED) {
                self.0.handle_input(Input::InterfaceSpeed(interface_speed(listen)));
            }
            let before = std::mem::replace(&mut written, host.bytes_sent_to_clients());
            let earlier = previous.take();
            let has_backlog = earlier.iter().flat_map(|(_, senders)| senders).any(|sender| sender.has_unsent_data);
            if self.is_alone() || written.saturating_sub(before) < ACTIVE_BYTES && !has_backlog {
                continue;
            }
            let sampled =
                tasks::run_blocking("sample client sockets", move || (Instant::now(), tcp_senders(listen.port())));
            previous = sampled.await.ok();
            if let (Some((since, earlier)), Some((now, current))) = (earlier, &previous) {
                self.0.handle_input(client_traffic(&earlier, current, *now - since));
            }
        }
    }
}

/// Returns the rate to all clients and the number of clients that waited for the network, from two samples of the
/// client sockets taken `interval` apart. A client that reads slowly does not count as waiting.
fn client_traffic(earlier: &[TcpSender], current: &[TcpSender], interval: Duration) -> Input {
    let earlier: BTreeMap<u64, &TcpSender> = earlier.iter().map(|sender| (sender.cookie, sender)).collect();
    let (mut bytes, mut waiting) = (0, BTreeSet::new());
    for now in current {
        let before = earlier.get(&now.cookie);
        bytes += now.bytes_acknowledged.saturating_sub(before.map_or(0, |before| before.bytes_acknowledged));
        let has_waited = before.is_some_and(|before| {
            let limited_by_receiver = now.limited_by_receiver.saturating_sub(before.limited_by_receiver);
            before.has_unsent_data && now.has_unsent_data && limited_by_receiver < interval / 10
        });
        if has_waited {
            waiting.insert(now.remote);
        }
    }
    let bytes_per_second = (bytes as f64 / interval.as_secs_f64().max(0.001)) as u64;
    Input::ClientTraffic { bytes_per_second, waiting_clients: waiting.len() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_limited_by_the_network_count_as_waiting() {
        let sender = |cookie, client, bytes_acknowledged, limited_ms| TcpSender {
            cookie,
            remote: [client; 16],
            bytes_acknowledged,
            has_unsent_data: true,
            limited_by_receiver: Duration::from_millis(limited_ms),
        };
        let earlier = [sender(1, 1, 100, 0), sender(2, 1, 100, 0), sender(3, 2, 100, 0)];
        // The first client has two connections, the second reads slowly, and the third has only just connected.
        let current = [sender(1, 1, 600, 0), sender(2, 1, 600, 0), sender(3, 2, 600, 900), sender(4, 3, 500, 0)];
        let traffic = client_traffic(&earlier, &current, Duration::from_secs(2));
        assert_eq!(traffic, Input::ClientTraffic { bytes_per_second: 1000, waiting_clients: 1 });
    }
}
