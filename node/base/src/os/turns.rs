//! Keeps the work of thousands of misses from filling the runtime's queue, in which hits would wait behind all of it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::tasks;

/// This many waiting futures are polled before the runtime looks for other work again.
const TURNS_PER_ROUND: usize = 8;

/// How often the runtime polls the sockets after a full round. One poll returns only a few events, and that of a new
/// request can be behind thousands of others.
const POLLS_PER_ROUND: usize = 32;

/// With more tasks than this waiting for a serving thread, those threads are short of CPU time.
const QUEUED_TASKS_MAX: usize = 2 * TURNS_PER_ROUND;

static QUEUE: LazyLock<TurnQueue> = LazyLock::new(TurnQueue::start);

/// The futures that have been woken and wait for their turn, oldest first. A turn is never returned, so no future can keep
/// it from the others.
#[derive(Clone)]
struct TurnQueue {
    sender: mpsc::UnboundedSender<Arc<Participant>>,
    len: Arc<AtomicUsize>,
}

struct Participant {
    queue: TurnQueue,
    is_queued: AtomicBool,
    has_turn: AtomicBool,
    task: AtomicWaker,
}

/// Runs a part of a miss. Whenever `work` can continue, other requests go first if many misses are waiting.
pub async fn take_turns<F: Future>(work: Pin<&mut F>) -> F::Output {
    if tasks::is_serving_thread() { QUEUE.run(work).await } else { work.await }
}

/// Returns whether the serving threads of `runtime` cannot keep up with their tasks.
pub(crate) fn are_serving_threads_behind(runtime: &Handle) -> bool {
    let waiting = LazyLock::get(&QUEUE).map_or(0, |queue| queue.len.load(Ordering::Relaxed));
    waiting + runtime.metrics().global_queue_depth() > QUEUED_TASKS_MAX
}

impl TurnQueue {
    fn start() -> Self {
        let (sender, waiting) = mpsc::unbounded_channel();
        let len = Arc::new(AtomicUsize::new(0));
        tasks::spawn("hand out turns", hand_out_turns(waiting, len.clone()));
        Self { sender, len }
    }

    async fn run<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        let participant = Arc::new(Participant {
            queue: self.clone(),
            is_queued: AtomicBool::new(false),
            has_turn: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        let waker = Waker::from(participant.clone());
        waker.wake_by_ref();
        poll_fn(|cx| {
            participant.task.register(cx.waker());
            if participant.has_turn.swap(false, Ordering::AcqRel) {
                work.as_mut().poll(&mut Context::from_waker(&waker))
            } else {
                Poll::Pending
            }
        })
        .await
    }
}

impl Wake for Participant {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.queue.len.fetch_add(1, Ordering::Relaxed);
            let _ = self.queue.sender.send(self.clone());
        }
    }
}

async fn hand_out_turns(mut waiting: mpsc::UnboundedReceiver<Arc<Participant>>, len: Arc<AtomicUsize>) {
    let mut round = Vec::new();
    while waiting.recv_many(&mut round, TURNS_PER_ROUND).await > 0 {
        let polls = if round.len() == TURNS_PER_ROUND { POLLS_PER_ROUND } else { 0 };
        len.fetch_sub(round.len(), Ordering::Relaxed);
        for participant in round.drain(..) {
            // Reading the flag makes everything visible that has happened before the wake-ups that it has absorbed.
            participant.is_queued.swap(false, Ordering::AcqRel);
            participant.has_turn.store(true, Ordering::Release);
            participant.task.wake();
        }
        for _ in 0..polls {
            // The runtime resumes this task only after it has run the woken tasks and polled the sockets.
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use std::pin::pin;
    use tokio::sync::watch;

    #[tokio::test]
    async fn other_task_waits_for_one_round_although_many_futures_were_woken_first() {
        let queue = TurnQueue::start();
        let (release, released) = watch::channel(false);
        let finished = Arc::new(AtomicUsize::new(0));
        let start_miss = |_| {
            let queue = queue.clone();
            let mut released = released.clone();
            let finished = finished.clone();
            let work = async move {
                released.wait_for(|is_released| *is_released).await.unwrap();
                finished.fetch_add(1, Ordering::Relaxed);
            };
            tasks::spawn("miss", async move { queue.run(pin!(work)).await })
        };
        let misses: Vec<_> = (0..1000).map(start_miss).collect();
        tokio::task::yield_now().await;

        release.send_replace(true);
        let seen_by_hit = finished.clone();
        let hit = tasks::spawn("hit", async move { seen_by_hit.load(Ordering::Relaxed) });
        assert!(hit.await.unwrap() <= TURNS_PER_ROUND);
        join_all(misses).await;
        assert_eq!(finished.load(Ordering::Relaxed), 1000);
    }

    #[tokio::test]
    async fn futures_that_are_no_longer_polled_keep_nobody_from_a_turn() {
        let queue = TurnQueue::start();
        let mut neglected: Vec<_> = (0..100).map(|_| async { queue.run(pin!(async {})).await }.boxed()).collect();
        neglected.iter_mut().for_each(|future| assert!(future.now_or_never().is_none()));

        assert_eq!(queue.run(pin!(async { 7 })).await, 7);
    }
}
