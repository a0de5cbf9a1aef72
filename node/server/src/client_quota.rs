//! Keeps one client from taking all connections or CONNECT tunnels of the node.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The maximum number of connections and CONNECT tunnels from one IP address, together. The limit is high because one
/// address can be a NAT gateway or another proxy. It leaves 1,024 connections and 1,024 tunnels for the other clients.
pub(super) const CONNECTIONS_PER_CLIENT_MAX: usize = 7168;

/// Counts the open connections and tunnels of each client.
#[derive(Default)]
pub struct ClientQuota(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// Counts as one connection or tunnel of a client until it is dropped.
pub(super) struct QuotaGuard {
    quota: ClientQuota,
    client: IpAddr,
}

impl ClientQuota {
    /// Counts a new connection or tunnel of `client`. Returns `None` if the client has reached its limit.
    pub(super) fn try_acquire(&self, client: IpAddr) -> Option<QuotaGuard> {
        let mut counts = self.0.lock();
        let count = counts.entry(client).or_default();
        (*count < CONNECTIONS_PER_CLIENT_MAX).then(|| {
            *count += 1;
            QuotaGuard { quota: Self(self.0.clone()), client }
        })
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.quota.0.lock().entry(self.client) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_at_its_limit_does_not_keep_others_out() {
        let quota = ClientQuota::default();
        let greedy = [192, 0, 2, 1].into();
        let other = [192, 0, 2, 2].into();
        let mut guards: Vec<_> = std::iter::from_fn(|| quota.try_acquire(greedy)).collect();
        assert_eq!(guards.len(), CONNECTIONS_PER_CLIENT_MAX);
        assert!(quota.try_acquire(other).is_some());
        guards.pop();
        assert!(quota.try_acquire(greedy).is_some());
        drop(guards);
        assert!(quota.0.lock().is_empty());
    }
}
