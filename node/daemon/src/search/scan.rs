//! Runs the part of a search that reads the disk, so that nobody can keep the node busy by abandoning searches.

use std::sync::{Arc, Weak};

use imirror_base::fault::Fault;
use imirror_store::run_blocking;
use tokio::sync::OwnedMutexGuard;

/// Tells a running scan whether anybody is still waiting for its result.
pub(super) struct Requester(Weak<()>);

impl Requester {
    pub(super) fn has_left(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// Runs `scan` on a blocking thread, which holds `lock` until the scan has returned. A thread cannot be cancelled, so
/// the scan should return early once the requester has left. Its result is then discarded.
pub(super) async fn run_exclusive_scan<S: Send + 'static, T: Send + 'static>(
    name: &'static str,
    mut lock: OwnedMutexGuard<S>,
    scan: impl FnOnce(&mut S, &Requester) -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let waiting = Arc::new(());
    let requester = Requester(Arc::downgrade(&waiting));
    run_blocking(name, move || scan(&mut lock, &requester)).await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn abandoned_scan_holds_the_lock_until_it_has_noticed() {
        let lock = Arc::new(Mutex::new(None));
        let (resume, paused) = std::sync::mpsc::channel::<()>();
        let scan = run_exclusive_scan("test", lock.clone().lock_owned().await, move |has_left, requester| {
            let _ = paused.recv();
            *has_left = Some(requester.has_left());
            Ok(())
        });
        assert!(scan.now_or_never().is_none());
        assert!(lock.try_lock().is_err());
        drop(resume);
        assert_eq!(*lock.lock().await, Some(true));
    }
}
