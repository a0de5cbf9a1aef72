//! Serves package requests from the cache when they arrive on the port where clients expect their central proxy. After
//! each response, `CentralProxyFrontEnd` takes the connection back and routes the next request.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::CONNECTION;
use http::{HeaderMap, Request, Version};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use imirror_base::os::sendfile::SendfileStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::head::RawMessageHeaders;
use super::login::AccessDecisionCacheKeys;
use super::package::is_public_repository_request;
use crate::client::{ClientConnectionState, ClientService, NodeGeneratedErrorMarker, REQUEST_HEAD_BYTES_MAX};
use crate::pipeline::RequestPipeline;

/// The maximum number of bytes of pipelined requests that are read while a response is being sent.
const PIPELINED_REQUEST_BYTES_MAX: usize = 16 * 1024;

/// The maximum number of bytes of pipelined requests that one read from the client's socket returns.
const SOCKET_READ_BUFFER_BYTES: usize = 4096;

pub(super) struct PackageRequestHandler {
    client: Arc<ClientConnectionState>,
    pipeline: Arc<RequestPipeline>,
}

/// The result of trying to serve a package request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PackageRequestOutcome {
    /// The connection stays open for the next request.
    KeepAlive,
    /// The connection must be closed.
    Close,
    /// The node has sent nothing, because the client's address is not allowed or the node could not get the file. The
    /// request is then relayed to the central proxy.
    NotServed,
}

impl PackageRequestHandler {
    pub(super) fn new(
        service: &Arc<ClientService>,
        address: IpAddr,
        local_address: SocketAddr,
        stream: &SendfileStream,
    ) -> Self {
        let client = ClientConnectionState::new(
            service.clone(),
            address,
            Some(local_address),
            None,
            stream.files_queued_for_sendfile(),
        );
        Self { pipeline: RequestPipeline::new(client.clone()), client }
    }

    /// Serves a request that has no body and whose headers have already been read.
    pub(super) async fn respond(&self, stream: &mut SendfileStream, head: &Bytes) -> PackageRequestOutcome {
        if !self.client.permitted {
            return PackageRequestOutcome::NotServed;
        }
        self.pipeline.clear_queue_unless_first_request_is(head);
        let served = OnceLock::new();
        let is_write_blocked = AtomicBool::new(false);
        let single_request = SingleRequestStream {
            stream,
            pipeline: &self.pipeline,
            address: self.client.address,
            head,
            sent: 0,
            next: Vec::new(),
            is_write_blocked: &is_write_blocked,
        };
        let service = service_fn(|request: Request<Incoming>| {
            let is_keep_alive = request.version() == Version::HTTP_11 && !has_connection_close(request.headers());
            let served = &served;
            self.pipeline.handle(request).map(move |handled| {
                let Ok(response) = handled;
                let serve_outcome = match response.extensions().get::<NodeGeneratedErrorMarker>() {
                    Some(NodeGeneratedErrorMarker) => PackageRequestOutcome::NotServed,
                    None if is_keep_alive && !has_connection_close(response.headers()) => {
                        PackageRequestOutcome::KeepAlive
                    }
                    None => PackageRequestOutcome::Close,
                };
                match served.get_or_init(|| serve_outcome) {
                    PackageRequestOutcome::NotServed => {
                        Err(io::Error::other("the node cannot serve the package request"))
                    }
                    _ => Ok(response),
                }
            })
        });
        let mut connection = http1::Builder::new()
            .title_case_headers(true)
            .half_close(false)
            .header_read_timeout(None)
            .max_buf_size(REQUEST_HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(single_request), service);
        let mut is_shutdown_started = false;
        let result = poll_fn(|cx| {
            let result = connection.poll_without_shutdown(cx);
            // Make hyper stop after this response, so that the next request can be routed separately. hyper has already
            // written the response headers, so the shutdown does not add `Connection: close` to them. The shutdown
            // must wait while a write is blocked, because hyper would discard the buffered end of a response that
            // closes the connection.
            let can_shut_down = served.get().is_some() && !is_write_blocked.load(Ordering::Relaxed);
            if result.is_pending() && can_shut_down && !std::mem::replace(&mut is_shutdown_started, true) {
                Pin::new(&mut connection).graceful_shutdown();
                return connection.poll_without_shutdown(cx);
            }
            result
        })
        .await;
        let SingleRequestStream { stream, next, .. } = connection.into_parts().io.into_inner();
        stream.push_back_bytes(next);
        match served.get() {
            Some(PackageRequestOutcome::NotServed) => PackageRequestOutcome::NotServed,
            Some(served) if result.is_ok() => *served,
            _ => PackageRequestOutcome::Close,
        }
    }
}

/// Returns whether the headers contain `Connection: close`.
fn has_connection_close(headers: &HeaderMap) -> bool {
    let mut options = headers.get_all(CONNECTION).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"))
}

/// A wrapper around a client's stream from which hyper can read only one request. Later input is kept for the code that
/// routes the next request.
struct SingleRequestStream<'a> {
    stream: &'a mut SendfileStream,
    pipeline: &'a RequestPipeline,
    address: IpAddr,
    head: &'a [u8],
    /// How many bytes of the current request's headers hyper has read so far.
    sent: usize,
    /// The bytes that the client has sent after the current request. They begin with the pipelined requests that are
    /// already queued in `pipeline`.
    next: Vec<u8>,
    /// Whether the last write had to wait for the client, which means that hyper still holds unsent bytes.
    is_write_blocked: &'a AtomicBool,
}

impl SingleRequestStream<'_> {
    /// Queues newly arrived pipelined package requests, so that they can be started early. A request is queued only if
    /// it has the same upstream server and proxy login as the current request, because the central proxy has permitted
    /// only that combination.
    fn enqueue_pipelined_requests(&self) {
        let Some((current, _)) = RawMessageHeaders::parse(self.head) else { return };
        let server = |head: &RawMessageHeaders<'_>| AccessDecisionCacheKeys::from_request(head, self.address).server;
        let is_permitted = |head: &RawMessageHeaders<'_>| server(head) == server(&current);
        let accepts = |head: &[u8]| {
            RawMessageHeaders::parse(head)
                .is_some_and(|(head, _)| is_public_repository_request(&head) && is_permitted(&head))
        };
        self.pipeline.enqueue(self.next.get(self.pipeline.queued_bytes()..).unwrap_or_default(), accepts);
    }
}

impl AsyncRead for SingleRequestStream<'_> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let unsent = &self.head[self.sent..];
        if !unsent.is_empty() {
            let len = unsent.len().min(buf.remaining());
            buf.put_slice(&unsent[..len]);
            self.sent += len;
            return Poll::Ready(Ok(()));
        }
        let before = self.next.len();
        while self.next.len() < PIPELINED_REQUEST_BYTES_MAX {
            let mut buffer = [MaybeUninit::uninit(); SOCKET_READ_BUFFER_BYTES];
            let mut next = ReadBuf::uninit(&mut buffer);
            if Pin::new(&mut *self.stream).poll_read(cx, &mut next)?.is_pending() {
                break;
            }
            if next.filled().is_empty() {
                // The client has disconnected.
                return Poll::Ready(Ok(()));
            }
            self.next.extend_from_slice(next.filled());
        }
        if self.next.len() > before {
            self.enqueue_pipelined_requests();
        }
        self.pipeline.start_queued_requests(cx);
        Poll::Pending
    }
}

impl AsyncWrite for SingleRequestStream<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut *self.stream).poll_write_vectored(cx, bytes);
        self.is_write_blocked.store(written.is_pending(), Ordering::Relaxed);
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
