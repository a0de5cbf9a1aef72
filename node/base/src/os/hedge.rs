//! Tries several alternative ways to get one result, with staggered starts (hedging). Each attempt gets a head start,
//! after which the next one starts concurrently. A slow attempt therefore does not block the others, but it can still
//! succeed.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};

/// Runs attempts concurrently with staggered starts. Dropping it cancels the attempts that are still running.
pub struct HedgedAttempts<'a, T> {
    head_start: Duration,
    waiting: VecDeque<BoxFuture<'a, T>>,
    started: FuturesUnordered<BoxFuture<'a, T>>,
}

impl<'a, T> HedgedAttempts<'a, T> {
    pub fn new(head_start: Duration, attempts: impl IntoIterator<Item = BoxFuture<'a, T>>) -> Self {
        Self { head_start, waiting: attempts.into_iter().collect(), started: FuturesUnordered::new() }
    }

    /// Returns the result of whichever attempt finishes next, or `None` when all have finished. A further call means
    /// that the caller could not use the previous result, so that call starts the next waiting attempt immediately.
    pub async fn next(&mut self) -> Option<T> {
        self.next_with_timer(tokio::time::sleep).await
    }

    /// Like [`Self::next`], but `timer` decides when a head start has passed.
    pub async fn next_with_timer<F: Future<Output = ()>>(&mut self, timer: impl Fn(Duration) -> F) -> Option<T> {
        loop {
            self.started.extend(self.waiting.pop_front());
            tokio::select! {
                result = self.started.next() => return result,
                () = timer(self.head_start), if !self.waiting.is_empty() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::time::Instant;

    /// Runs staggered attempts that each sleep for the given number of seconds. Returns the index and the finishing
    /// time of each attempt, in the order in which they finish.
    async fn run_timed_attempts(seconds: &[u64]) -> Vec<(usize, u64)> {
        let start = Instant::now();
        let attempt = |(i, seconds): (usize, &u64)| {
            let time = Duration::from_secs(*seconds);
            // The async block delays the start of the timer until the attempt is first polled.
            async move { tokio::time::sleep(time).await }.map(move |()| i).boxed()
        };
        let mut attempts = HedgedAttempts::new(Duration::from_secs(3), seconds.iter().enumerate().map(attempt));
        let mut finished = Vec::new();
        while let Some(index) = attempts.next().await {
            finished.push((index, start.elapsed().as_secs()));
        }
        finished
    }

    #[tokio::test(start_paused = true)]
    async fn slow_attempt_keeps_running_while_the_next_one_starts() {
        assert_eq!(run_timed_attempts(&[]).await, []);
        assert_eq!(run_timed_attempts(&[20]).await, [(0, 20)]);
        assert_eq!(
            run_timed_attempts(&[0, 0, 0]).await,
            [(0, 0), (1, 0), (2, 0)],
            "a failure starts the next attempt immediately"
        );
        assert_eq!(run_timed_attempts(&[20, 1, 1]).await, [(1, 4), (2, 5), (0, 20)]);
        assert_eq!(run_timed_attempts(&[7, 7]).await, [(0, 7), (1, 10)]);
    }
}
