//! A bounded thread pool for short jobs that block on the disk.
//!
//! Tokio's blocking pool starts a new thread whenever none is idle, even if one is about to finish. A workload that
//! never needed more than 16 threads at once was seen to create 130, and each thread holds 2 to 3 MiB of memory until
//! it exits.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::tasks;

/// A job queue that is served by at most `max` threads of the runtime's blocking pool. Cloning it is cheap.
#[derive(Clone)]
pub struct WorkerPool {
    max: usize,
    state: Arc<Mutex<WorkerPoolState>>,
}

#[derive(Default)]
struct WorkerPoolState {
    waiting: VecDeque<BoxFuture<'static, ()>>,
    threads: usize,
}

impl WorkerPool {
    pub fn new(max: usize) -> Self {
        Self { max, state: Arc::default() }
    }

    /// Runs a future on a worker thread, where it can make blocking calls between its awaits. The future keeps running
    /// if the caller is cancelled. Returns `None` if it panicked or the runtime is shutting down.
    pub async fn run<F>(&self, name: &'static str, future: F) -> Option<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (result_sender, result) = oneshot::channel();
        let work = async { drop(result_sender.send(future.await)) };
        if self.enqueue(work.boxed()) {
            let workers = self.clone();
            tasks::run_on_own_thread(name, async move {
                while let Some(work) = workers.next_job() {
                    let _ = AssertUnwindSafe(work).catch_unwind().await;
                }
            });
        }
        result.await.ok()
    }

    /// Queues a job and returns whether the caller must start another worker thread.
    fn enqueue(&self, work: BoxFuture<'static, ()>) -> bool {
        let mut state = self.state.lock();
        state.waiting.push_back(work);
        let is_below_limit = state.threads < self.max;
        state.threads += usize::from(is_below_limit);
        is_below_limit
    }

    /// Takes the next job from the queue. If there is none, the calling thread is deregistered and must exit.
    fn next_job(&self) -> Option<BoxFuture<'static, ()>> {
        let mut state = self.state.lock();
        let next = state.waiting.pop_front();
        state.threads -= usize::from(next.is_none());
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    #[tokio::test]
    async fn all_jobs_run_within_the_thread_limit() {
        let workers = WorkerPool::new(3);
        let running = AtomicUsize::new(0);
        let peak = AtomicUsize::new(0);
        let counts = Arc::new((running, peak));
        let work = (0..200).map(|number| {
            let counts = counts.clone();
            workers.run("test", async move {
                let (running, peak) = &*counts;
                peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                thread::yield_now();
                running.fetch_sub(1, Ordering::SeqCst);
                number
            })
        });
        assert!(join_all(work).await.into_iter().eq((0..200).map(Some)));
        assert!(counts.1.load(Ordering::SeqCst) <= 3);
    }

    #[tokio::test]
    async fn worker_survives_a_panicking_job() {
        let workers = WorkerPool::new(1);
        assert_eq!(workers.run("test", async { panic!("deliberate panic") }).await, None::<()>);
        assert_eq!(workers.run("test", async { 7 }).await, Some(7));
    }
}
