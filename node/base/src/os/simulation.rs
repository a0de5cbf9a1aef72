//! Lets a test run whole nodes on one thread, in virtual time and on a network in memory.
//!
//! Blocking jobs become ordinary tasks, so they take no virtual time, and their order does not depend on the machine's
//! load. A job that waits for another task must therefore run in a `WorkerPool` and use `await`.
//!
//! This module and the other fixtures that cross crates depend on `debug_assertions`, because `cfg(test)` applies only
//! to the crate under test, and a Cargo feature would compile the program twice.
#![allow(clippy::unwrap_used)] // Only tests call this code.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quinn::AsyncUdpSocket;
use tokio::io::DuplexStream;
use tokio::runtime::{Builder, Handle};
use tokio::time::Instant;

use super::clock::Timestamp;

/// The time at which every simulation begins.
pub const START: Timestamp = Timestamp(1_750_000_000_000);

thread_local! {
    static CLOCK: RefCell<Option<Arc<VirtualClock>>> = const { RefCell::new(None) };
    static NETWORK: RefCell<Option<Arc<dyn Network>>> = const { RefCell::new(None) };
    static RANDOM_DRAWS: Cell<u64> = const { Cell::new(0) };
}

/// The replacement for DNS, for connections to upstream hosts, and for the socket to peers.
pub trait Network: Send + Sync {
    fn resolve(&self, host: &str) -> Vec<IpAddr>;
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<DuplexStream>>;
    fn bind_udp(&self, address: SocketAddr) -> Arc<dyn AsyncUdpSocket>;
}

/// A clock that follows the paused clock of a Tokio runtime.
#[derive(Debug)]
pub(super) struct VirtualClock {
    runtime: Handle,
    started_at: Instant,
}

impl VirtualClock {
    pub(super) fn now(&self) -> Timestamp {
        // The store's own threads are outside the runtime, and would otherwise read the real time.
        let _context = self.runtime.enter();
        START + self.started_at.elapsed()
    }
}

/// Runs `test` on the current thread, and then cancels all tasks that it has started.
pub fn run<T>(network: Arc<dyn Network>, test: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let started_at = runtime.block_on(async { Instant::now() });
    CLOCK.set(Some(Arc::new(VirtualClock { runtime: runtime.handle().clone(), started_at })));
    NETWORK.set(Some(network));
    RANDOM_DRAWS.set(0);

    let result = runtime.block_on(test);

    drop(runtime);
    CLOCK.set(None);
    NETWORK.set(None);
    result
}

/// Returns whether the current thread is running a simulation.
pub fn is_active() -> bool {
    NETWORK.with_borrow(Option::is_some)
}

pub fn network() -> Option<Arc<dyn Network>> {
    NETWORK.with_borrow(Clone::clone)
}

pub(super) fn clock() -> Option<Arc<VirtualClock>> {
    CLOCK.with_borrow(Clone::clone)
}

pub(super) fn repeatable_random_bytes() -> [u8; 16] {
    let draw = RANDOM_DRAWS.replace(RANDOM_DRAWS.get() + 1);
    *blake3::hash(&draw.to_le_bytes()).as_bytes().first_chunk().unwrap()
}
