//! Lets detours run beside the other streams of a connection. A detour lasts as long as a download from upstream or a
//! tunnel, so under a fixed limit a few of them would keep files and further detours from crossing the connection.

use std::sync::Arc;

use parking_lot::Mutex;
use quinn::Connection;

use super::endpoint::{REQUEST_STREAMS_PER_PEER_MAX, STREAM_WINDOW_BYTES};

/// The maximum number of detours on one connection. It bounds what a peer can demand; the sender's limit is lower.
const EXEMPT_STREAMS_MAX: u32 = 2048;

/// Counts the streams of one connection that are exempt from its limits.
#[derive(Debug)]
pub(super) struct StreamLimits {
    connection: Connection,
    exempt: Mutex<u32>,
}

/// Raises the limits of a connection by one stream until it is dropped.
#[derive(Debug)]
pub(super) struct Exemption(Arc<StreamLimits>);

impl StreamLimits {
    pub(super) fn of(connection: Connection) -> Arc<Self> {
        Arc::new(Self { connection, exempt: Mutex::new(0) })
    }

    pub(super) fn exempt_one_stream(self: &Arc<Self>) -> Option<Exemption> {
        let count = self.change_exempt_count(1);
        let exemption = Exemption(self.clone());
        (count <= EXEMPT_STREAMS_MAX).then_some(exemption)
    }

    fn change_exempt_count(&self, change: i32) -> u32 {
        let mut exempt = self.exempt.lock();
        *exempt = exempt.saturating_add_signed(change);
        // The extra quarters are needed because quinn announces both limits only in steps of an eighth.
        self.connection
            .set_max_concurrent_bi_streams((REQUEST_STREAMS_PER_PEER_MAX + (*exempt * 5).div_ceil(4)).into());
        let window = u64::from(REQUEST_STREAMS_PER_PEER_MAX + *exempt) * u64::from(STREAM_WINDOW_BYTES / 4 * 5);
        self.connection.set_receive_window(window.try_into().unwrap_or(quinn::VarInt::MAX));
        *exempt
    }
}

impl Drop for Exemption {
    fn drop(&mut self) {
        self.0.change_exempt_count(-1);
    }
}
