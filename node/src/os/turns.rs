//! Keeps the work of thousands of misses from filling the runtime's queue, in which hits would wait behind all of it.

use std::sync::LazyLock;

use tokio::sync::{mpsc, oneshot};

use super::tasks;

/// This many waiting tasks continue before the runtime looks for other work again.
const TURNS_PER_ROUND: usize = 8;

/// The tasks that wait for their turn, oldest first. A turn is never returned, so no task can keep it from the others.
static WAITING: LazyLock<mpsc::UnboundedSender<oneshot::Sender<()>>> = LazyLock::new(|| {
    let (sender, waiting) = mpsc::unbounded_channel();
    tasks::spawn("hand out turns", hand_out_turns(waiting));
    sender
});

/// Lets other requests run first if many tasks are waiting here. Call this before each expensive step of a miss.
pub async fn wait_for_turn() {
    if tasks::is_serving_thread() {
        let (sender, turn) = oneshot::channel();
        let _ = WAITING.send(sender);
        let _ = turn.await;
    }
}

async fn hand_out_turns(mut waiting: mpsc::UnboundedReceiver<oneshot::Sender<()>>) {
    let mut round = Vec::new();
    while waiting.recv_many(&mut round, TURNS_PER_ROUND).await > 0 {
        let is_full = round.len() == TURNS_PER_ROUND;
        for turn in round.drain(..) {
            let _ = turn.send(());
        }
        if is_full {
            // The runtime resumes this task only after it has run the woken tasks and polled the sockets.
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn other_task_runs_after_one_round_of_many_waiting_tasks() {
        let (sender, waiting) = mpsc::unbounded_channel();
        let finished = Arc::new(AtomicUsize::new(0));
        let misses: Vec<_> = (0..1000)
            .map(|_| {
                let (turn_sender, turn) = oneshot::channel();
                sender.send(turn_sender).unwrap();
                let finished = finished.clone();
                tasks::spawn("miss", async move { turn.await.map(|()| finished.fetch_add(1, Ordering::Relaxed)) })
            })
            .collect();
        tasks::spawn("hand out turns", hand_out_turns(waiting));

        let finished_before_hit = tasks::spawn("hit", async move { finished.load(Ordering::Relaxed) }).await.unwrap();
        assert!(finished_before_hit <= TURNS_PER_ROUND);
        for (number, miss) in misses.into_iter().enumerate() {
            assert_eq!(miss.await.unwrap(), Ok(number));
        }
    }
}
