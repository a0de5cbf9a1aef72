//! Defers Ctrl-C and similar signals while an installation changes the machine, so that it can revert its changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use tokio::signal::unix::{SignalKind, signal};

/// Records a signal while this value exists. Afterwards, a signal ends the process again.
pub(super) struct InterruptionGuard(Arc<AtomicBool>);

impl InterruptionGuard {
    pub(super) fn new() -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let _context = runtime.enter();
        let is_interrupted = Arc::new(AtomicBool::new(false));
        for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
            let mut signals = signal(kind)?;
            let guard = Arc::downgrade(&is_interrupted);
            runtime.spawn(async move {
                while signals.recv().await.is_some() {
                    let Some(is_interrupted) = guard.upgrade() else { std::process::exit(128 + kind.as_raw_value()) };
                    is_interrupted.store(true, Ordering::Relaxed);
                }
            });
        }
        std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(Self(is_interrupted))
    }

    /// # Errors
    /// Fails if a signal has arrived.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(!self.0.load(Ordering::Relaxed), "the command was interrupted");
        Ok(())
    }
}
