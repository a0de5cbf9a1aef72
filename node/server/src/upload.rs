//! Wraps a client's request body and aborts the upload if it is too slow.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep};

/// An upload is aborted unless at least `UPLOAD_BYTES_PER_WINDOW_MIN` bytes arrive in each interval of this length. Web
/// servers allow similar pauses.
const UPLOAD_RATE_WINDOW: Duration = Duration::from_secs(60);
const UPLOAD_BYTES_PER_WINDOW_MIN: u64 = 1024;

pub(super) struct MinimumRateRequestBody {
    incoming: Incoming,
    window_end: Pin<Box<Sleep>>,
    bytes_in_window: u64,
}

impl MinimumRateRequestBody {
    pub(super) fn new(incoming: Incoming) -> Self {
        Self { incoming, window_end: Box::pin(tokio::time::sleep(UPLOAD_RATE_WINDOW)), bytes_in_window: 0 }
    }
}

impl Body for MinimumRateRequestBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.window_end.as_mut().poll(cx).is_ready() {
            if self.bytes_in_window < UPLOAD_BYTES_PER_WINDOW_MIN {
                return Poll::Ready(Some(Err("the client is sending the request body too slowly".into())));
            }
            self.bytes_in_window = 0;
            self.window_end.as_mut().reset(Instant::now() + UPLOAD_RATE_WINDOW);
            let _ = self.window_end.as_mut().poll(cx);
        }
        let frame = ready!(Pin::new(&mut self.incoming).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.bytes_in_window += frame.data_ref().map_or(0, |data| data.len() as u64);
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
