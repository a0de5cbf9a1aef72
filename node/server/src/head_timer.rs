//! The timeout for receiving a request's headers. hyper starts a new timeout for every request, and resetting a tokio
//! timer that often measurably slows down cache hits. Each connection therefore keeps one timer, and checks the real
//! deadline whenever that timer fires. The timeout is shorter while the node is at its connection limit.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{self, Timer};
use parking_lot::Mutex;
use tokio::time::Sleep;

use super::connection_limit::{ConnectionLimiter, IDLE_TIMEOUT_AT_CONNECTION_LIMIT, REQUEST_HEADERS_TIMEOUT};

/// The timer that hyper uses for the header timeout of one connection. The timer supports only one sleep at a time.
#[derive(Clone)]
pub(super) struct HeaderTimeoutTimer {
    sleep: Arc<Mutex<Pin<Box<Sleep>>>>,
    limiter: ConnectionLimiter,
}

impl HeaderTimeoutTimer {
    pub(super) fn new(limiter: ConnectionLimiter) -> Self {
        Self { sleep: Arc::new(Mutex::new(Box::pin(tokio::time::sleep(IDLE_TIMEOUT_AT_CONNECTION_LIMIT)))), limiter }
    }
}

impl Timer for HeaderTimeoutTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn rt::Sleep>> {
        Box::pin(HeaderTimeoutSleep { deadline, timeout: self.clone() })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

struct HeaderTimeoutSleep {
    deadline: Instant,
    timeout: HeaderTimeoutTimer,
}

impl rt::Sleep for HeaderTimeoutSleep {}

impl Future for HeaderTimeoutSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = tokio::time::Instant::from_std(self.deadline);
        let HeaderTimeoutTimer { sleep, limiter } = &self.timeout;
        let mut sleep = sleep.lock();
        if sleep.deadline() > deadline {
            sleep.as_mut().reset(deadline);
        }
        loop {
            ready!(sleep.as_mut().poll(cx));
            let now = tokio::time::Instant::now();
            let deadline = deadline - (REQUEST_HEADERS_TIMEOUT - limiter.idle_timeout());
            if now >= deadline {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(deadline.min(now + IDLE_TIMEOUT_AT_CONNECTION_LIMIT));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn consecutive_sleeps_on_one_timer_end_at_their_own_deadlines() {
        let start = tokio::time::Instant::now();
        let timer = HeaderTimeoutTimer::new(ConnectionLimiter::new(1));
        for (after, wait) in [(60, 60), (90, 30), (190, 100), (191, 1)] {
            timer.sleep(Duration::from_secs(wait)).await;
            assert_eq!(start.elapsed().as_secs(), after);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_sleep_does_not_affect_the_next_deadline() {
        let start = tokio::time::Instant::now();
        let timer = HeaderTimeoutTimer::new(ConnectionLimiter::new(1));
        let first = timer.sleep(Duration::from_secs(60));
        assert!(tokio::time::timeout(Duration::from_secs(50), first).await.is_err());
        timer.sleep(Duration::from_secs(60)).await;
        assert_eq!(start.elapsed().as_secs(), 110);
    }
}
