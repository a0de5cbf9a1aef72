//! Resolves the host names of the nodes that are listed in `[site] seeds`. These seed nodes let a node find its site
//! where multicast DNS does not reach, for example across a router.

use std::net::SocketAddr;
use std::time::Duration;

use imirror_base::config::units;
use imirror_base::os::net;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{DiscoveredAddress, DiscoveryMethod};

/// The interval at which the host name of a configured seed node is resolved again and its addresses are passed on for
/// connecting, because the seed's address can change and a failed node can return.
const SEED_DNS_LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while the node has no peer. Nodes that start together, such as the pods of a StatefulSet, appear in DNS
/// only after their first lookup.
const LONE_DNS_LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
const SEED_DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of resolved addresses that are used for one seed node's host name.
const ADDRESSES_PER_SEED_MAX: usize = 16;

/// Periodically resolves one configured seed node and sends its addresses to `discovered`, until `discovered` is
/// closed. `is_waiting_for_peer` returns whether the node should look for new addresses more often.
pub(super) async fn resolve_seed_periodically(
    seed: String,
    listen: SocketAddr,
    is_waiting_for_peer: impl Fn() -> bool,
    discovered: mpsc::Sender<DiscoveredAddress>,
) {
    let Some((host, port)) = units::parse_seed_address(&seed) else {
        // This should not happen, because seeds are validated when the configuration is loaded.
        tracing::warn!(seed, "ignoring an entry of `[site] seeds` that is not a valid host and port");
        return;
    };
    report_addresses(&seed, || look_up(&host, port), listen, is_waiting_for_peer, discovered).await;
}

async fn look_up(host: &str, port: u16) -> Vec<SocketAddr> {
    match tokio::time::timeout(SEED_DNS_LOOKUP_TIMEOUT, tokio::net::lookup_host((host, port))).await {
        Ok(Ok(addresses)) => addresses.take(ADDRESSES_PER_SEED_MAX).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Sends each new address that `look_up` finds at once, and all addresses at the regular interval. A resolution failure
/// is logged once per outage.
async fn report_addresses<F: Future<Output = Vec<SocketAddr>>>(
    seed: &str,
    look_up: impl Fn() -> F,
    listen: SocketAddr,
    is_waiting_for_peer: impl Fn() -> bool,
    discovered: mpsc::Sender<DiscoveredAddress>,
) {
    let mut last_lookup_succeeded = true;
    let mut reported = Vec::new();
    let mut repeat_at = Instant::now();
    loop {
        let addresses = look_up().await;
        if addresses.is_empty() && last_lookup_succeeded {
            tracing::warn!(seed, "cannot resolve a host name in `[site] seeds`; the node keeps trying");
        }
        last_lookup_succeeded = !addresses.is_empty();
        // Reporting an address again cancels the growing delay between its failed dials.
        if Instant::now() >= repeat_at {
            reported = Vec::new();
            repeat_at = Instant::now() + SEED_DNS_LOOKUP_INTERVAL;
        }
        for &address in addresses.iter().filter(|address| !reported.contains(*address)) {
            // Skip this node's own address, because all nodes of a site can share one seed list.
            let is_own = net::reaches_listener(address, listen);
            let candidate = DiscoveredAddress { address, peer: None, method: DiscoveryMethod::Seed };
            if !is_own && discovered.send(candidate).await.is_err() {
                return;
            }
        }
        reported = addresses;
        let next_lookup_at = if is_waiting_for_peer() { Instant::now() + LONE_DNS_LOOKUP_INTERVAL } else { repeat_at };
        tokio::select! {
            () = tokio::time::sleep_until(next_lookup_at) => {}
            () = discovered.closed() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::os::tasks;

    #[tokio::test(start_paused = true)]
    async fn seed_address_is_rediscovered_every_thirty_seconds() {
        let start = Instant::now();
        let (discovered, mut receiver) = mpsc::channel(1);
        let listen = "[::]:3142".parse().unwrap();
        let task =
            tasks::spawn("seed", resolve_seed_periodically("[2001:db8::2]:4000".into(), listen, || true, discovered));
        for after in [0, 30, 60] {
            let candidate = receiver.recv().await.unwrap();
            assert_eq!(
                (candidate.address, candidate.method),
                ("[2001:db8::2]:4000".parse().unwrap(), DiscoveryMethod::Seed)
            );
            assert_eq!(start.elapsed().as_secs(), after);
        }
        drop(receiver);
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_a_peer_notices_a_new_address_within_two_seconds() {
        for (is_waiting_for_peer, noticed_after) in [(true, 4), (false, 30)] {
            let start = Instant::now();
            let (discovered, mut receiver) = mpsc::channel(1);
            let listen = "127.0.0.1:3142".parse().unwrap();
            let peer = "192.0.2.2:3142".parse().unwrap();
            let look_up = move || async move { Vec::from_iter((start.elapsed().as_secs() >= 3).then_some(peer)) };
            tasks::spawn("seed", report_addresses("seed", look_up, listen, move || is_waiting_for_peer, discovered));
            assert_eq!(receiver.recv().await.unwrap().address, peer);
            assert_eq!(start.elapsed().as_secs(), noticed_after);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_nodes_own_address_in_the_seed_list_is_skipped() {
        for (listen, other) in [("0.0.0.0:3142", "127.0.0.1:3143"), ("127.0.0.1:3142", "127.0.0.2:3142")] {
            let (discovered, mut receiver) = mpsc::channel(8);
            let listen = listen.parse().unwrap();
            tasks::spawn(
                "own",
                resolve_seed_periodically("127.0.0.1:3142".into(), listen, || false, discovered.clone()),
            );
            tasks::spawn("other", resolve_seed_periodically(other.into(), listen, || false, discovered));
            for _ in 0..3 {
                let candidate = tokio::time::timeout(2 * SEED_DNS_LOOKUP_INTERVAL, receiver.recv()).await.unwrap();
                assert_eq!(candidate.unwrap().address.to_string(), other);
            }
        }
    }
}
