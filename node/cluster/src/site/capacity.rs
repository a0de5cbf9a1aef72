//! Measures the speed of this node's network interface and the node's traffic to clients. From these values, the
//! cluster state machine estimates the rate at which the node can serve clients. Clients choose among nodes in
//! proportion to that rate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::netlink::{TcpSendStats, tcp_send_stats_on_port};
use imirror_base::os::tasks;
use imirror_protocol::Input;
use tokio::time::{Instant, MissedTickBehavior};

use super::{Site, SiteCallbacks};
use crate::discovery::describe_interface;

const CLIENT_TRAFFIC_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The network interface's speed is read again after this many samples of the client traffic.
const SAMPLES_PER_INTERFACE_SPEED_CHECK: u64 = 60;

/// Reading the kernel's statistics for client sockets takes milliseconds. They are read only if the node has written at
/// least this many bytes to other machines since the last sample, or if data was still unsent at that sample.
const SAMPLED_CLIENT_TRAFFIC_BYTES_MIN: u64 = 64 * 1024;

impl Site {
    /// Reports the network interface's speed and the traffic to clients to the cluster state machine, for as long as
    /// the node runs.
    pub(super) async fn measure_client_bandwidth(self, callbacks: Arc<dyn SiteCallbacks>) {
        let listen = self.0.announcement.listen;
        let mut ticks = tokio::time::interval(CLIENT_TRAFFIC_SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut written = 0;
        let mut previous = None::<(Instant, Vec<TcpSendStats>)>;
        for sample in 0..u64::MAX {
            ticks.tick().await;
            if sample.is_multiple_of(SAMPLES_PER_INTERFACE_SPEED_CHECK) {
                self.0.feed_state_machine(Input::Interface(describe_interface(listen)));
            }
            let before = std::mem::replace(&mut written, callbacks.bytes_sent_to_remote_clients());
            let earlier = previous.take();
            let has_backlog = earlier.iter().flat_map(|(_, senders)| senders).any(|sender| sender.has_unsent_data);
            if self.has_no_peers() || written.saturating_sub(before) < SAMPLED_CLIENT_TRAFFIC_BYTES_MIN && !has_backlog
            {
                continue;
            }
            let sampled = tasks::run_blocking("sample client sockets", move || {
                let mut senders = tcp_send_stats_on_port(listen.port());
                // A client on this machine does not use the network interface.
                senders.retain(|sender| !sender.remote.is_loopback());
                (Instant::now(), senders)
            });
            previous = sampled.await.ok();
            if let (Some((since, earlier)), Some((now, current))) = (earlier, &previous) {
                self.0.feed_state_machine(client_traffic_between_samples(&earlier, current, *now - since));
            }
        }
    }
}

/// Compares two samples of the client sockets that were taken `interval` apart. Returns the total rate to all clients,
/// and the number of clients whose data was delayed by the network. A client that itself reads slowly is not counted.
fn client_traffic_between_samples(earlier: &[TcpSendStats], current: &[TcpSendStats], interval: Duration) -> Input {
    let earlier: BTreeMap<u64, &TcpSendStats> = earlier.iter().map(|sender| (sender.cookie, sender)).collect();
    let mut bytes = 0;
    let mut waiting = BTreeSet::new();
    for socket in current {
        let before = earlier.get(&socket.cookie);
        bytes += socket.bytes_acknowledged.saturating_sub(before.map_or(0, |before| before.bytes_acknowledged));
        let has_waited = before.is_some_and(|before| {
            let limited_by_receiver = socket.limited_by_receiver.saturating_sub(before.limited_by_receiver);
            before.has_unsent_data && socket.has_unsent_data && limited_by_receiver < interval / 10
        });
        if has_waited {
            waiting.insert(socket.remote);
        }
    }
    let bytes_per_second = (bytes as f64 / interval.as_secs_f64().max(0.001)) as u64;
    Input::ClientTraffic { bytes_per_second, waiting_clients: waiting.len() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reading_clients_are_not_counted_as_delayed_by_the_network() {
        let sender = |cookie, client, bytes_acknowledged, limited_ms| TcpSendStats {
            cookie,
            remote: [192, 0, 2, client].into(),
            bytes_acknowledged,
            has_unsent_data: true,
            limited_by_receiver: Duration::from_millis(limited_ms),
        };
        let earlier = [sender(1, 1, 100, 0), sender(2, 1, 100, 0), sender(3, 2, 100, 0)];
        // In the second sample of the sockets, client 1 has two connections, client 2 reads slowly, and client 3 has
        // only just connected.
        let current = [sender(1, 1, 600, 0), sender(2, 1, 600, 0), sender(3, 2, 600, 900), sender(4, 3, 500, 0)];
        let traffic = client_traffic_between_samples(&earlier, &current, Duration::from_secs(2));
        assert_eq!(traffic, Input::ClientTraffic { bytes_per_second: 1000, waiting_clients: 1 });
    }
}
