//! Runs any number of futures that block on the disk between their awaits, on a bounded number of threads.
//!
//! A future occupies a thread only while it is being polled. It can therefore wait for the network, or for another future
//! of the same pool, without keeping that other future from running.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::Instrument;

use super::{tasks, turns};

/// A queue of futures that at most `threads_max` threads of the runtime's blocking pool serve. Cloning it is cheap.
#[derive(Clone)]
pub struct WorkerPool {
    threads_max: usize,
    state: Arc<Mutex<PoolState>>,
}

#[derive(Default)]
struct PoolState {
    ready: VecDeque<Arc<Job>>,
    threads: usize,
    /// When each of the running polls began, oldest first.
    polls: Vec<Instant>,
}

struct Job {
    pool: WorkerPool,
    runtime: Handle,
    stage: Mutex<Stage>,
}

enum Stage {
    Waiting(BoxFuture<'static, ()>),
    Queued(BoxFuture<'static, ()>),
    Running { is_woken: bool },
    Ended,
}

impl WorkerPool {
    pub fn new(threads_max: usize) -> Self {
        Self { threads_max, state: Arc::default() }
    }

    /// Starts `future`, which keeps running if the receiver of its output is dropped. The receiver fails if the future
    /// panics. `name` identifies the future in debug logs.
    pub fn spawn<F>(&self, name: &'static str, future: F) -> oneshot::Receiver<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (sender, output) = oneshot::channel();
        let work = future.map(|output| drop(sender.send(output))).instrument(tracing::debug_span!("task", name));
        #[cfg(debug_assertions)]
        if super::simulation::is_active() {
            tasks::spawn(name, work);
            return output;
        }
        let stage = Mutex::new(Stage::Queued(work.boxed()));
        self.enqueue(Arc::new(Job { pool: self.clone(), runtime: Handle::current(), stage }));
        output
    }

    /// Returns whether a future is waiting for a thread.
    pub fn has_backlog(&self) -> bool {
        !self.state.lock().ready.is_empty()
    }

    /// Returns for how long the oldest running poll has occupied its thread.
    pub fn longest_running_poll(&self) -> Duration {
        self.state.lock().polls.first().map_or(Duration::ZERO, Instant::elapsed)
    }

    fn enqueue(&self, job: Arc<Job>) {
        let runtime = job.runtime.clone();
        let threads_max = self.threads_max_now(&runtime);
        let mut state = self.state.lock();
        state.ready.push_back(job);
        if state.threads < threads_max {
            state.threads += 1;
            drop(state);
            let pool = self.clone();
            // Any thread can wake a job, including one that does not belong to the runtime.
            let _context = runtime.enter();
            tasks::run_blocking("poll jobs", move || pool.serve_until_idle());
        }
    }

    /// The kernel shares the CPU equally among threads, so a busy pool would starve the threads that serve clients.
    fn threads_max_now(&self, runtime: &Handle) -> usize {
        if turns::are_serving_threads_behind(runtime) {
            self.threads_max.min(runtime.metrics().num_workers())
        } else {
            self.threads_max
        }
    }

    fn serve_until_idle(&self) {
        let runtime = Handle::current();
        while let Some((job, started_at)) = self.next_job(self.threads_max_now(&runtime)) {
            let is_woken = job.poll();

            let mut state = self.state.lock();
            if let Some(index) = state.polls.iter().position(|at| *at == started_at) {
                state.polls.remove(index);
            }
            if is_woken {
                state.ready.push_back(job);
            }
        }
    }

    /// Takes the oldest job, and returns it with the start of its poll. If there is none, or the pool has too many threads,
    /// the calling thread is deregistered and must leave.
    fn next_job(&self, threads_max: usize) -> Option<(Arc<Job>, Instant)> {
        let mut state = self.state.lock();
        let next = if state.threads <= threads_max { state.ready.pop_front() } else { None };
        let Some(job) = next else {
            state.threads -= 1;
            return None;
        };
        let started_at = real_time();
        state.polls.push(started_at);
        Some((job, started_at))
    }
}

#[allow(clippy::disallowed_methods)] // A blocked thread waits in real time, whatever the clock of a test shows.
fn real_time() -> Instant {
    Instant::now()
}

impl Job {
    /// Polls the queued future, and returns whether it must be queued again.
    fn poll(self: &Arc<Self>) -> bool {
        let stage = std::mem::replace(&mut *self.stage.lock(), Stage::Running { is_woken: false });
        let Stage::Queued(mut future) = stage else { return false };
        let waker = Waker::from(self.clone());
        let polled = std::panic::catch_unwind(AssertUnwindSafe(|| {
            // An ended future is dropped here, because its destructor can panic too.
            future.poll_unpin(&mut Context::from_waker(&waker)).is_pending().then_some(future)
        }));

        let mut stage = self.stage.lock();
        *stage = match (polled.ok().flatten(), &*stage) {
            (None, _) => Stage::Ended,
            (Some(future), Stage::Running { is_woken: true }) => Stage::Queued(future),
            (Some(future), _) => Stage::Waiting(future),
        };
        matches!(*stage, Stage::Queued(_))
    }
}

impl Wake for Job {
    fn wake(self: Arc<Self>) {
        let mut stage = self.stage.lock();
        match std::mem::replace(&mut *stage, Stage::Ended) {
            Stage::Waiting(future) => {
                *stage = Stage::Queued(future);
                drop(stage);
                self.pool.clone().enqueue(self);
            }
            Stage::Running { .. } => *stage = Stage::Running { is_woken: true },
            unchanged => *stage = unchanged,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;
    use tokio::sync::Barrier;

    #[tokio::test]
    async fn all_jobs_run_within_the_thread_limit() {
        let workers = WorkerPool::new(3);
        let running = AtomicUsize::new(0);
        let peak = AtomicUsize::new(0);
        let counts = Arc::new((running, peak));
        let work = (0..200).map(|number| {
            let counts = counts.clone();
            workers.spawn("test", async move {
                let (running, peak) = &*counts;
                for _ in 0..3 {
                    peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    thread::yield_now();
                    running.fetch_sub(1, Ordering::SeqCst);
                    tokio::task::yield_now().await;
                }
                number
            })
        });
        assert!(join_all(work).await.into_iter().eq((0..200).map(Ok)));
        assert!(counts.1.load(Ordering::SeqCst) <= 3);
    }

    #[tokio::test]
    async fn jobs_that_wait_for_each_other_and_for_later_jobs_need_only_one_thread() {
        let workers = WorkerPool::new(1);
        let barrier = Arc::new(Barrier::new(1000));
        let work = (0..1000).map(|number| {
            let barrier = barrier.clone();
            let pool = workers.clone();
            workers.spawn("test", async move {
                barrier.wait().await;
                pool.spawn("test", async move { number }).await.unwrap()
            })
        });
        assert!(join_all(work).await.into_iter().eq((0..1000).map(Ok)));
    }

    #[tokio::test]
    async fn worker_survives_a_panicking_job() {
        let workers = WorkerPool::new(1);
        assert!(workers.spawn::<_>("test", async { panic!("deliberate panic") as () }).await.is_err());
        assert_eq!(workers.spawn("test", async { 7 }).await, Ok(7));
    }

    #[tokio::test]
    async fn blocked_poll_is_reported_although_other_jobs_succeed_and_a_waiting_job_is_not() {
        let workers = WorkerPool::new(2);
        let (unblock, blocked) = std::sync::mpsc::channel::<()>();
        let (resume, waiting) = oneshot::channel::<()>();
        let job = workers.spawn("test", async move {
            blocked.recv().unwrap();
            waiting.await
        });
        while workers.longest_running_poll().is_zero() {
            tokio::task::yield_now().await;
        }
        let blocked_for = workers.longest_running_poll();
        workers.spawn("test", async {}).await.unwrap();
        assert!(workers.longest_running_poll() >= blocked_for);

        unblock.send(()).unwrap();
        while workers.state.lock().threads > 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(workers.longest_running_poll(), Duration::ZERO);
        resume.send(()).unwrap();
        assert_eq!(job.await, Ok(Ok(())));
    }
}
