//! Spawns all of the program's tasks. Each task has a name for the log. A panic is logged and ends only its own task.

use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;
use tracing::Instrument;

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
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(move || span.in_scope(work));
    #[cfg(test)]
    if super::simulation::is_active() {
        return spawn(name, async move { work() });
    }
    tokio::task::spawn_blocking(work)
}

/// Gives the current thread the lowest scheduling priority, so that it runs mainly when the CPU is idle.
pub fn set_lowest_thread_priority() {
    // On Linux, `setpriority` affects only the calling thread. If the call fails, the thread keeps its normal priority,
    // which is harmless.
    let _ = rustix::process::setpriority_process(None, 19);
}

/// Runs a future on a thread of the blocking pool, so that it can make blocking calls between its awaits.
pub fn run_on_own_thread<F>(name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    #[cfg(test)]
    if super::simulation::is_active() {
        return spawn(name, future);
    }
    let runtime = Handle::current();
    run_blocking(name, move || runtime.block_on(future))
}

/// Runs blocking work on the current thread. A multi-threaded runtime moves the thread's other tasks elsewhere.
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
