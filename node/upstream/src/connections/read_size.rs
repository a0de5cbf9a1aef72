//! Makes reads from upstream smaller while many responses are arriving. hyper enlarges a connection's buffer whenever a
//! read fills it, and keeps it until the response ends, so thousands of fast responses would take a megabyte each.

use std::sync::atomic::{AtomicU64, Ordering};

/// The bytes that one read on each busy connection may take together.
const TOTAL_BYTES: u64 = 16 * 1024 * 1024;

/// Smaller reads cost too much CPU time. A read of this size does not fill a buffer of 16 KiB.
const READ_BYTES_MIN: u64 = 15 * 1024;

static SHARE_COUNT: AtomicU64 = AtomicU64::new(0);

/// Counts one connection as busy until it is dropped.
pub(crate) struct ReadBufferShare(());

impl ReadBufferShare {
    pub(crate) fn take() -> Self {
        SHARE_COUNT.fetch_add(1, Ordering::Relaxed);
        Self(())
    }

    /// Returns the number of bytes that the next read on any connection may return.
    pub(super) fn bytes_max() -> u64 {
        (TOTAL_BYTES / SHARE_COUNT.load(Ordering::Relaxed).max(1)).max(READ_BYTES_MIN)
    }
}

impl Drop for ReadBufferShare {
    fn drop(&mut self) {
        SHARE_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}
