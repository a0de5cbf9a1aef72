//! Keeps the addresses of the site's members in a file, so that a restarted node finds its site even if multicast does
//! not work and no configured seed node is running.

use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use tokio::sync::{mpsc, watch};

use super::{DiscoveredAddress, DiscoveryMethod};

/// The suffix that marks, in the file of saved peer addresses, the address of a node that announced its shutdown. This
/// node still tries to connect to such an address, but does not report the stopped node to the administrator as
/// missing.
const SHUT_DOWN_NODE_LINE_SUFFIX: &str = " left";

/// The addresses of the site's other nodes: those that are connected, and those that have shut down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MemberAddresses {
    /// The addresses of connected members.
    pub(super) connected: Vec<SocketAddr>,
    /// The addresses of members that announced their shutdown.
    left: Vec<SocketAddr>,
    /// The addresses of nodes that have been removed from the site, newest first.
    removed: Vec<SocketAddr>,
}

impl MemberAddresses {
    pub(super) fn update(&mut self, connected: Vec<SocketAddr>, left: Vec<SocketAddr>) {
        self.removed.retain(|address| !connected.contains(address));
        self.connected = connected;
        self.left = left;
    }

    pub(super) fn remove(&mut self, addresses: &[SocketAddr]) {
        self.connected.retain(|address| !addresses.contains(address));
        self.removed = addresses.iter().chain(&self.removed).copied().take(SAVED_PEER_ADDRESSES_MAX).collect();
    }
}

/// The maximum number of peer addresses that are saved for the next start.
const SAVED_PEER_ADDRESSES_MAX: usize = 64;
/// The maximum number of bytes read from the file of saved peer addresses. A file with 64 addresses is much smaller.
const ADDRESS_FILE_BYTES_MAX: u64 = 64 * 1024;

/// Sends the peer addresses that an earlier run saved in `file` to `discovered`, as far as that channel has room.
/// Returns a future that keeps the file up to date with the addresses in `members`, until their sender is dropped.
pub(super) fn load_and_save_addresses(
    file: PathBuf,
    members: watch::Receiver<MemberAddresses>,
    discovered: mpsc::Sender<DiscoveredAddress>,
) -> impl Future<Output = ()> {
    let saved = read_address_file(&file);
    for &(address, _) in &saved {
        let _ = discovered.try_send(DiscoveredAddress { address, peer: None, method: DiscoveryMethod::Remembered });
    }
    save_changed_addresses(file, saved, members)
}

async fn save_changed_addresses(
    file: PathBuf,
    mut saved: Vec<SavedAddress>,
    mut members: watch::Receiver<MemberAddresses>,
) {
    while members.changed().await.is_ok() {
        let merged = merge_with_saved_addresses(&members.borrow_and_update(), &saved);
        if merged == saved {
            continue;
        }
        saved = merged;
        let path = file.clone();
        let addresses = saved.clone();
        if let Ok(Err(error)) = tasks::run_blocking("save peers", move || write_address_file(&path, &addresses)).await {
            tracing::warn!(%error, file = %file.display(), "cannot save the peer addresses for the next start");
        }
    }
}

/// An address, and whether its node announced its shutdown.
type SavedAddress = (SocketAddr, bool);

/// Returns the address list to save: the addresses of connected members first, then the older addresses, up to
/// `SAVED_PEER_ADDRESSES_MAX` in total. The order is left unchanged if no address is new.
fn merge_with_saved_addresses(
    MemberAddresses { connected, left, removed }: &MemberAddresses,
    saved: &[SavedAddress],
) -> Vec<SavedAddress> {
    let connected = &connected[..connected.len().min(SAVED_PEER_ADDRESSES_MAX)];
    let has_left =
        |address: &SocketAddr, before: bool| !connected.contains(address) && (before || left.contains(address));
    let kept = saved.iter().filter(|(address, _)| !removed.contains(address));
    let before = kept.map(|(address, before)| (*address, has_left(address, *before)));
    if connected.iter().all(|address| saved.iter().any(|(saved, _)| saved == address)) {
        return before.collect();
    }
    let mut merged: Vec<SavedAddress> = Vec::new();
    for (address, has_left) in connected.iter().map(|address| (*address, false)).chain(before) {
        if merged.len() < SAVED_PEER_ADDRESSES_MAX && !merged.iter().any(|(saved, _)| *saved == address) {
            merged.push((address, has_left));
        }
    }
    merged
}

/// Returns the addresses in `file` that are not marked as shut down.
pub(crate) fn read_addresses_of_running_nodes(file: &Path) -> Vec<SocketAddr> {
    read_address_file(file).into_iter().filter(|(_, has_left)| !has_left).map(|(address, _)| address).collect()
}

/// Reads the saved peer addresses from `file`. A missing file yields no addresses, and invalid lines are skipped.
fn read_address_file(file: &Path) -> Vec<SavedAddress> {
    let mut text = Vec::new();
    if let Ok(file) = std::fs::File::open(file) {
        let _ = file.take(ADDRESS_FILE_BYTES_MAX).read_to_end(&mut text);
    }
    let address = |line: &str| {
        Some((
            line.strip_suffix(SHUT_DOWN_NODE_LINE_SUFFIX).unwrap_or(line).parse().ok()?,
            line.ends_with(SHUT_DOWN_NODE_LINE_SUFFIX),
        ))
    };
    String::from_utf8_lossy(&text).lines().filter_map(address).take(SAVED_PEER_ADDRESSES_MAX).collect()
}

/// Writes `addresses` to `file`, replacing the file atomically.
fn write_address_file(file: &Path, addresses: &[SavedAddress]) -> io::Result<()> {
    let line = |(address, has_left): &SavedAddress| {
        format!("{address}{}\n", if *has_left { SHUT_DOWN_NODE_LINE_SUFFIX } else { "" })
    };
    let text: String = addresses.iter().map(line).collect();
    replace_file(file, text.as_bytes(), FileMode::Default, Durability::Synced)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_addresses(range: std::ops::Range<u16>) -> Vec<SocketAddr> {
        range.map(|port| SocketAddr::from(([192, 0, 2, 1], port))).collect()
    }

    fn example_saved_addresses(range: std::ops::Range<u16>) -> Vec<SavedAddress> {
        example_addresses(range).into_iter().map(|address| (address, false)).collect()
    }

    #[test]
    fn newest_addresses_come_first_and_the_oldest_are_dropped() {
        let merge = |connected: &[SocketAddr], saved: &[SavedAddress]| {
            merge_with_saved_addresses(
                &MemberAddresses { connected: connected.into(), ..MemberAddresses::default() },
                saved,
            )
        };
        assert_eq!(
            merge(&example_addresses(3..5), &example_saved_addresses(1..4)),
            [&example_saved_addresses(3..5)[..], &example_saved_addresses(1..3)].concat()
        );
        assert_eq!(
            merge(&example_addresses(2..4), &example_saved_addresses(1..9)),
            example_saved_addresses(1..9),
            "known addresses keep their order"
        );
        let full = merge(&example_addresses(100..101), &example_saved_addresses(1..65));
        assert_eq!((full.len(), full[0].0.port(), full[63].0.port()), (SAVED_PEER_ADDRESSES_MAX, 100, 63));
        assert_eq!(merge(&example_addresses(1..500), &[]).len(), SAVED_PEER_ADDRESSES_MAX);
    }

    #[test]
    fn node_stays_marked_as_shut_down_until_it_reconnects() {
        let [connected, left] = [example_addresses(1..2), example_addresses(2..3)];
        let members = |connected: &[SocketAddr], left: &[SocketAddr]| MemberAddresses {
            connected: connected.into(),
            left: left.into(),
            removed: vec![],
        };
        let mut merged = merge_with_saved_addresses(&members(&connected, &left), &example_saved_addresses(1..3));
        assert_eq!(merged, [(connected[0], false), (left[0], true)]);
        merged = merge_with_saved_addresses(&members(&[], &[]), &merged);
        assert_eq!(merged, [(connected[0], false), (left[0], true)], "the marks survive a merge without members");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("peers");
        write_address_file(&file, &merged).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "192.0.2.1:1\n192.0.2.1:2 left\n");
        assert_eq!(read_address_file(&file), merged);
        assert_eq!(merge_with_saved_addresses(&members(&left, &left), &merged), example_saved_addresses(1..3));
    }

    #[tokio::test]
    async fn saved_peer_addresses_are_rediscovered_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("peers");
        let scoped: SocketAddr = "[fe80::1%3]:3142".parse().unwrap();
        let connected = [&example_addresses(1..3)[..], &[scoped]].concat();
        let (sender, receiver) = watch::channel(MemberAddresses::default());
        let (discovered, _discovered_receiver) = mpsc::channel(1);
        sender.send_replace(MemberAddresses { connected: connected.clone(), ..MemberAddresses::default() });
        let task = tasks::spawn("remembered", load_and_save_addresses(file.clone(), receiver, discovered));
        // Dropping the sender ends the `load_and_save_addresses` task, which first saves the latest addresses.
        drop(sender);
        task.await.unwrap();
        let (_sender, receiver) = watch::channel(MemberAddresses::default());
        let (discovered, mut discovered_receiver) = mpsc::channel(8);
        let _running = tasks::spawn("remembered", load_and_save_addresses(file.clone(), receiver, discovered));
        for address in connected {
            assert_eq!(
                discovered_receiver.try_recv().ok(),
                Some(DiscoveredAddress { address, peer: None, method: DiscoveryMethod::Remembered })
            );
        }
    }

    #[test]
    fn missing_address_file_and_invalid_lines_are_tolerated() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("peers");
        assert_eq!(read_address_file(&file), []);
        std::fs::write(&file, b"192.0.2.1:1\n\xff\nexample.org:2\n[2001:db8::1]:2\n192.0.2.1\n\n").unwrap();
        assert_eq!(
            read_address_file(&file),
            ["192.0.2.1:1", "[2001:db8::1]:2"].map(|address| (address.parse().unwrap(), false))
        );
    }
}
