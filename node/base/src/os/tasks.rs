//! Spawns all of the program's tasks. Each task has a name for the log. A panic is logged and ends only its own task.
//!
//! The runtime's *serving threads* run the tasks, and must never wait for the disk. `store/src/lib.rs` lists all pools.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle};
use tracing::Instrument;

/// The places for [`run_disk_job`]. They are half of the runtime's blocking threads, so that a stalled disk leaves threads
/// for name lookups.
static DISK_JOBS: Semaphore = Semaphore::const_new(256);

thread_local! {
    static IS_SERVING_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Spawns an async task. `name` identifies the task in debug logs.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_boxed(name, Box::pin(future))
}

/// The box lets tokio's task code be compiled once for each output type, instead of once for each caller.
#[allow(clippy::disallowed_methods)] // All other code must spawn tasks through this function.
fn spawn_boxed<T: Send + 'static>(name: &'static str, future: BoxFuture<'static, T>) -> JoinHandle<T> {
    let span = tracing::debug_span!("task", name);
    // A disabled span would still be entered and exited on every poll.
    tokio::spawn(if span.is_disabled() { future } else { future.instrument(span).boxed() })
}

/// Runs `work` to completion, even if the caller is cancelled.
///
/// The work is polled inline, which avoids the scheduling delay of a new task. If the caller stops waiting, the rest
/// runs in a spawned task. In both cases a panic ends only `work`.
pub async fn run_to_completion(name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let work = AssertUnwindSafe(work).catch_unwind().map(drop).boxed().fuse();
    let mut unfinished = SpawnOnDrop { name, work };
    poll_fn(|cx| unfinished.work.poll_unpin(cx)).await;
}

/// Waits for the future `waiting` and returns its result. Meanwhile runs the optional `work`, as [`run_to_completion`]
/// does. If `work` is unfinished when `waiting` resolves, it continues in a spawned task.
pub async fn run_work_while_awaiting<T>(
    name: &'static str,
    work: Option<BoxFuture<'static, ()>>,
    waiting: impl Future<Output = T>,
) -> T {
    let working = async {
        if let Some(work) = work {
            run_to_completion(name, work).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        never = working => never,
        done = waiting => done,
    }
}

struct SpawnOnDrop {
    name: &'static str,
    work: Fuse<BoxFuture<'static, ()>>,
}

impl Drop for SpawnOnDrop {
    fn drop(&mut self) {
        let work = std::mem::replace(&mut self.work, Fuse::terminated());
        // If there is no Tokio runtime, the process is shutting down, so the unfinished work is dropped.
        if !work.is_terminated() && Handle::try_current().is_ok() {
            spawn(self.name, work);
        }
    }
}

/// Runs blocking work on the runtime's blocking thread pool. `name` identifies the work in debug logs.
pub fn run_blocking<F, T>(name: &'static str, work: F) -> JoinHandle<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    let span = tracing::debug_span!("task", name);
    // With a boxed closure, the compiler generates tokio's task code once for each result type, not for each caller.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(move || {
        // The runtime's threads change roles, because `block_in_place` hands the tasks over to another thread.
        let was_serving = IS_SERVING_THREAD.replace(false);
        let output = span.in_scope(work);
        IS_SERVING_THREAD.set(was_serving);
        output
    });
    #[cfg(debug_assertions)]
    if super::simulation::is_active() {
        return spawn(name, async move { work() });
    }
    tokio::task::spawn_blocking(work)
}

/// Like [`run_blocking`], for disk work of which clients can cause any amount. `work` must not wait for another such job.
/// If the caller is cancelled while all places are taken, `work` never runs.
pub async fn run_disk_job<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    // Acquiring cannot fail, because the semaphore is never closed.
    let place = DISK_JOBS.acquire().await;
    run_blocking(name, move || {
        let _place = place;
        work()
    })
    .await
}

/// Runs disk work whose result nobody needs: in the background if this is a serving thread, and otherwise at once.
pub fn run_off_serving_thread(name: &'static str, work: impl FnOnce() + Send + 'static) {
    if is_serving_thread() {
        spawn(name, run_disk_job(name, work));
    } else {
        work();
    }
}

/// Records that the current thread belongs to the node's runtime, so that it serves clients except in [`run_blocking`].
pub fn mark_serving_thread() {
    IS_SERVING_THREAD.set(true);
}

pub(crate) fn is_serving_thread() -> bool {
    IS_SERVING_THREAD.get()
}

/// Makes a debug build panic if a serving thread is about to wait for the disk, or for a lock whose holder does.
#[track_caller]
pub fn assert_may_wait_for_disk() {
    debug_assert!(!is_serving_thread(), "a thread that serves clients must not wait for the disk");
}

/// Gives the current thread the lowest scheduling priority, so that it runs mainly when the CPU is idle.
pub fn set_lowest_thread_priority() {
    // On Linux, `setpriority` affects only the calling thread. If the call fails, the thread keeps its normal priority,
    // which is harmless.
    let _ = rustix::process::setpriority_process(None, 19);
}

/// Runs a long computation on the current thread. A multi-threaded runtime moves the thread's other tasks elsewhere if it
/// has a free thread, so `work` must not wait for anything.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn run_to_completion_continues_after_the_caller_is_cancelled() {
        let (resume, wait) = oneshot::channel::<()>();
        let (done, done_receiver) = oneshot::channel();
        let mut work = Box::pin(run_to_completion("test", async {
            let _ = wait.await;
            let _ = done.send("done");
        }));
        assert!(work.as_mut().now_or_never().is_none());
        drop(work);
        resume.send(()).unwrap();
        assert_eq!(done_receiver.await, Ok("done"));
    }

    #[tokio::test]
    async fn panic_in_run_to_completion_does_not_reach_the_caller() {
        let (sender, receiver) = oneshot::channel::<()>();
        run_to_completion("test", async {
            let _dropped = sender;
            tokio::task::yield_now().await;
            panic!("deliberate panic");
        })
        .await;
        assert!(receiver.await.is_err());
    }
}
