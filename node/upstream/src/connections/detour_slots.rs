//! Shares a limited number of detours among the clients. A client gets another one only while many more are free than
//! it has, so a few clients cannot take them all.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits::limiter::count;

/// The maximum number of detours of one kind. A detour whose reader pauses can buffer 4 MiB.
pub(super) const SLOTS_MAX: usize = 512;

/// How many slots must be free for each that a client has. A single client can therefore get about a hundred.
const FREE_SLOTS_PER_TAKEN: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Slots {
    /// The number of slots that each client has. `None` is the node itself.
    taken: Mutex<BTreeMap<Option<IpAddr>, usize>>,
    released: Notify,
}

/// The right to one detour, until it is dropped.
#[derive(Debug)]
pub(crate) struct DetourSlot {
    slots: Arc<Slots>,
    client: Option<IpAddr>,
}

impl Slots {
    pub(super) fn try_take(self: &Arc<Self>, client: Option<IpAddr>) -> Option<DetourSlot> {
        let mut taken = self.taken.lock();
        let free = SLOTS_MAX.saturating_sub(taken.values().sum());
        (taken.get(&client).unwrap_or(&0) * FREE_SLOTS_PER_TAKEN < free).then(|| {
            count(&mut taken, client, 1);
            DetourSlot { slots: self.clone(), client }
        })
    }

    pub(super) async fn take(self: &Arc<Self>, client: Option<IpAddr>) -> DetourSlot {
        loop {
            let released = self.released.notified();
            if let Some(slot) = self.try_take(client) {
                return slot;
            }
            released.await;
        }
    }
}

impl Drop for DetourSlot {
    fn drop(&mut self) {
        count(&mut self.slots.taken.lock(), self.client, -1);
        self.slots.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn ten_greedy_clients_leave_room_and_continue_when_a_slot_is_released() {
        let slots = Arc::new(Slots::default());
        let client = |host| Some(IpAddr::from([10, 0, 0, host]));
        let take_all = |host| std::iter::from_fn(|| slots.try_take(client(host))).collect::<Vec<_>>();
        let mut taken: Vec<_> = (0..10).map(take_all).collect();
        assert!(take_all(10).len() >= 8);
        let mut waiting = slots.take(client(9)).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        taken.remove(0);
        assert!(waiting.now_or_never().is_some());
    }
}
