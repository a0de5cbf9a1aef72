//! Limits the number of files that the node fetches at once, which bounds its memory and its open files.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imirror_base::fault::{Cause, Fault};
use parking_lot::Mutex;

/// A thousand machines with dnf's default of three parallel downloads stay below this, even if none shares a file.
const DOWNLOADS_MAX: usize = 4096;

/// Returns the limit of the node. Debug builds let the tests lower it.
fn downloads_max() -> usize {
    let lowered = if cfg!(debug_assertions) { std::env::var("TEST_DOWNLOADS_MAX").ok() } else { None };
    lowered.and_then(|text| text.parse().ok()).unwrap_or(DOWNLOADS_MAX)
}

/// Counts the files that are being requested from a source or downloaded. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct DownloadSlots(Arc<Mutex<SlotCounts>>);

#[derive(Default)]
struct SlotCounts {
    total: usize,
    /// The requests of other nodes have no address.
    by_address: BTreeMap<Option<IpAddr>, usize>,
}

/// Counts as one download until it is dropped.
pub(crate) struct DownloadSlot {
    slots: DownloadSlots,
    address: Option<IpAddr>,
}

impl DownloadSlots {
    /// Takes a slot for the client at `address`. Never waits, because a download can depend on another.
    ///
    /// # Errors
    /// Fails with `Overloaded` if the node or that address has reached its limit.
    pub(crate) fn take(&self, address: Option<IpAddr>) -> Result<DownloadSlot, Fault> {
        let total_max = downloads_max();
        // One address can be a gateway or a proxy for most of the site, but it must leave something for the other clients.
        let own_max = total_max / 8 * 7;

        let mut counts = self.0.lock();
        let own = counts.by_address.get(&address).copied().unwrap_or(0);
        let limit = if counts.total >= total_max {
            format!("this node has reached its limit of {total_max} simultaneous downloads")
        } else if own >= own_max {
            format!("this client has reached its limit of {own_max} simultaneous downloads")
        } else {
            counts.total += 1;
            counts.by_address.insert(address, own + 1);
            return Ok(DownloadSlot { slots: self.clone(), address });
        };
        Err(Fault::new(Cause::Overloaded { detail: format!("{limit}. Try again, or use another node").into() }))
    }
}

impl Drop for DownloadSlot {
    fn drop(&mut self) {
        let mut counts = self.slots.0.lock();
        counts.total -= 1;
        if let Some(own @ 2..) = counts.by_address.remove(&self.address) {
            counts.by_address.insert(self.address, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_slots_and_each_refusal_names_its_limit() {
        let slots = DownloadSlots::default();
        let [greedy, other] = [1, 2].map(|host| Some(IpAddr::from([192, 0, 2, host])));
        let take_all = |address| std::iter::from_fn(|| slots.take(address).ok()).collect::<Vec<_>>();
        let refusal = |address| slots.take(address).err().unwrap();

        let greedy_slots = take_all(greedy);
        assert_eq!(greedy_slots.len(), 3584);
        assert!(refusal(greedy).to_string().starts_with("this client has reached its limit of 3584"));
        let other_slots = take_all(other);
        assert_eq!(other_slots.len(), 512);
        assert!(refusal(None).to_string().starts_with("this node has reached its limit of 4096"));
        assert_eq!(refusal(other).http_status(), 503);

        drop((greedy_slots, other_slots));
        let counts = slots.0.lock();
        assert!(counts.total == 0 && counts.by_address.is_empty());
    }
}
