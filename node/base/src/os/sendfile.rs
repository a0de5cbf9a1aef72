//! A TCP stream for hyper that sends memory-mapped data with `sendfile(2)`.
//!
//! A response body gives hyper a slice of a [`FileMapping`] as an ordinary frame and registers the mapping in the
//! connection's [`SendfileQueue`]. hyper still handles framing, keep-alive and pipelining. It passes the slice to
//! `poll_write_vectored` without copying it, so the slice's address identifies the file and the offset. The buffers
//! before the slice are sent with `sendmsg(MSG_MORE)` and the slice itself with `sendfile`. To hyper, the result looks
//! like an ordinary short write.
//!
//! On a connection with TLS, the slice is read from its file instead, so that a disk error cannot cause SIGBUS.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::net::{SendAncillaryBuffer, SendFlags};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::mapping::FileMapping;
use super::optional_tls::OptionalTlsStream;

/// The maximum number of bytes that one write encrypts. A connection to a slow client buffers as many.
const ENCRYPTED_WRITE_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// The bytes of a file on their way to encryption.
    static PLAINTEXT: RefCell<Vec<u8>> = RefCell::new(vec![0; ENCRYPTED_WRITE_BYTES_MAX]);
}

/// The maximum number of bytes per `sendfile` call, so that one fast client cannot occupy a thread for long.
const SENDFILE_CALL_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The minimum size of a write, in bytes, for which setting `TCP_CORK` is worth its two extra system calls.
const CORKED_WRITE_BYTES_MIN: usize = 256 * 1024;

/// The maximum number of file mappings in a `SendfileQueue`. hyper buffers only a few body frames, so any older mapping
/// has already been sent and can be dropped.
const QUEUED_MAPPINGS_MAX: usize = 16;

/// The memory-mapped files that a connection is about to send. A response body registers each file here, so that the
/// connection can send slices of the file with `sendfile`. Cloning the queue is cheap.
#[derive(Debug, Clone, Default)]
pub struct SendfileQueue(Arc<SendfileQueueState>);

#[derive(Debug, Default)]
struct SendfileQueueState {
    mappings: Mutex<VecDeque<Arc<FileMapping>>>,
    /// Whether more data of the same response is ready, so that the kernel can hold back a partial TCP segment.
    more: AtomicBool,
    /// The number of bytes sent with `sendfile`. Tests use it to verify that `sendfile` was used.
    sent: AtomicU64,
}

impl SendfileQueue {
    /// Records that the next frame of the response body is a slice of `mapping`.
    pub fn register(&self, mapping: &Arc<FileMapping>) {
        let mut mappings = self.lock();
        if mappings.back().is_some_and(|last| Arc::ptr_eq(last, mapping)) {
            return;
        }
        if mappings.len() == QUEUED_MAPPINGS_MAX {
            mappings.pop_front();
        }
        mappings.push_back(mapping.clone());
    }

    /// Records whether more data of the same response will be ready once the next frame has been sent.
    pub fn set_more_data_follows(&self, more: bool) {
        self.0.more.store(more, Ordering::Relaxed);
    }

    /// Removes all file mappings from the queue. Call this when no slice of any of them remains to be sent.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    /// Returns the mapping that contains `pointer`, and the corresponding file offset. Mappings that were registered
    /// earlier have already been sent, so they are removed.
    fn find(&self, pointer: *const u8) -> Option<(Arc<FileMapping>, u64)> {
        let mut mappings = self.lock();
        let (index, offset) = mappings.iter().enumerate().find_map(|(i, m)| Some((i, m.file_offset_of(pointer)?)))?;
        mappings.drain(..index);
        Some((mappings.front()?.clone(), offset))
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<FileMapping>>> {
        self.0.mappings.lock()
    }
}

/// A TCP stream that uses `sendfile` for slices of the mappings registered in its `SendfileQueue`.
pub struct SendfileStream {
    stream: OptionalTlsStream,
    queue: SendfileQueue,
    is_corked: bool,
    /// Bytes pushed back by `unread`, which are read before any new data from the socket.
    unread: Bytes,
}

impl SendfileStream {
    pub fn new(stream: TcpStream) -> Self {
        Self::from_stream(OptionalTlsStream::Plain(stream))
    }

    /// Like `new`, but the client can start TLS. The caller must read before it writes.
    pub fn with_optional_tls(stream: TcpStream, acceptor: TlsAcceptor) -> Self {
        Self::from_stream(OptionalTlsStream::Undecided(stream, acceptor))
    }

    fn from_stream(stream: OptionalTlsStream) -> Self {
        Self { stream, queue: SendfileQueue::default(), is_corked: false, unread: Bytes::new() }
    }

    /// Returns the queue in which response bodies register the memory-mapped files to send with `sendfile`.
    pub fn files_queued_for_sendfile(&self) -> SendfileQueue {
        self.queue.clone()
    }

    /// Pushes bytes back onto the stream, so that the next reads return them first.
    pub fn push_back_bytes(&mut self, unread: impl Into<Bytes>) {
        let unread = unread.into();
        // Bytes that an earlier call pushed back may still be unread. Put the new bytes in front of them.
        self.unread = if self.unread.is_empty() { unread } else { [unread, self.unread.clone()].concat().into() };
    }

    /// Sets or clears `TCP_CORK`. A corked socket sends only full segments, but the kernel flushes it after 200 ms
    /// (tcp(7)). If the option cannot be set, data is sent immediately.
    fn set_corked(&mut self, is_corked: bool) {
        let Ok(socket) = self.stream.plain() else { return };
        if self.is_corked != is_corked && rustix::net::sockopt::set_tcp_cork(socket, is_corked).is_ok() {
            self.is_corked = is_corked;
        }
    }

    /// Runs the write operation `io` once the socket is writable. If `io` fails with `WouldBlock`, waits until the
    /// socket is writable again and retries.
    fn poll_when_writable(
        &self,
        cx: &mut Context<'_>,
        mut io: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let socket = self.stream.plain()?;
        loop {
            ready!(socket.poll_write_ready(cx))?;
            match socket.try_io(Interest::WRITABLE, || io(socket)) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
        }
    }

    fn poll_send_with_msg_more(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.poll_when_writable(cx, |socket| {
            let sent = rustix::net::sendmsg(
                socket,
                bufs,
                &mut SendAncillaryBuffer::default(),
                SendFlags::MORE | SendFlags::NOSIGNAL,
            );
            Ok(sent?)
        })
    }

    /// Writes the buffers in `before`, followed by a range of a mapped file. Like any write, it can be short, and it
    /// returns the total number of bytes written.
    ///
    /// # Errors
    /// Fails if the connection fails, or with `UnexpectedEof` if the file was truncated.
    pub fn poll_write_mapped(
        &mut self,
        cx: &mut Context<'_>,
        before: &[IoSlice<'_>],
        mapping: &FileMapping,
        offset: u64,
        len: usize,
    ) -> Poll<io::Result<usize>> {
        if let OptionalTlsStream::Encrypted(stream) = &mut self.stream {
            return poll_encrypt(stream, cx, before, Some((mapping, offset, len)));
        }

        let bytes_before: usize = before.iter().map(|buf| buf.len()).sum();
        if bytes_before > 0 {
            let sent = ready!(self.poll_send_with_msg_more(cx, before))?;
            if sent < bytes_before {
                return Poll::Ready(Ok(sent));
            }
        }
        match self.poll_sendfile(cx, mapping, offset, len) {
            Poll::Ready(Ok(sent)) => Poll::Ready(Ok(bytes_before + sent)),
            // `sendfile` failed or would block, but the buffers in `before` were sent, so report a short write. The
            // caller's next write will get the same error or block again.
            _ if bytes_before > 0 => Poll::Ready(Ok(bytes_before)),
            other => other,
        }
    }

    fn poll_sendfile(
        &self,
        cx: &mut Context<'_>,
        mapping: &FileMapping,
        offset: u64,
        len: usize,
    ) -> Poll<io::Result<usize>> {
        self.poll_when_writable(cx, |socket| {
            let mut at = offset;
            match rustix::fs::sendfile(socket, mapping.file(), Some(&mut at), len.min(SENDFILE_CALL_BYTES_MAX))? {
                // The cached file was truncated. Abort the connection instead of accessing the missing pages.
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                sent => {
                    self.queue.0.sent.fetch_add(sent as u64, Ordering::Relaxed);
                    Ok(sent)
                }
            }
        })
    }
}

/// Writes the start of the buffers and of the file's range to a TLS stream, once that has sent its earlier data.
fn poll_encrypt(
    stream: &mut (impl AsyncWrite + Unpin),
    cx: &mut Context<'_>,
    bufs: &[IoSlice<'_>],
    file_range: Option<(&FileMapping, u64, usize)>,
) -> Poll<io::Result<usize>> {
    ready!(Pin::new(&mut *stream).poll_flush(cx))?;
    PLAINTEXT.with_borrow_mut(|plaintext| {
        let mut free = &mut plaintext[..];
        let mut filled = io::Write::write_vectored(&mut free, bufs)?;
        if let Some((mapping, offset, len)) = file_range {
            let len = len.min(free.len());
            mapping.file().read_exact_at(&mut free[..len], offset)?;
            filled += len;
        }
        Pin::new(stream).poll_write(cx, &plaintext[..filled])
    })
}

impl AsyncWrite for SendfileStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mapped = bufs.iter().enumerate().find_map(|(i, buf)| Some((i, self.queue.find(buf.as_ptr())?)));
        let Some((index, (mapping, offset))) = mapped else {
            return match &mut self.stream {
                OptionalTlsStream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
                OptionalTlsStream::Encrypted(stream) => poll_encrypt(stream, cx, bufs, None),
                _ => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
            };
        };
        if bufs[index].len() >= CORKED_WRITE_BYTES_MIN && self.queue.0.more.load(Ordering::Relaxed) {
            self.set_corked(true);
        }
        self.poll_write_mapped(cx, &bufs[..index], &mapping, offset, bufs[index].len())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Flushes the stream and drops the registered file mappings. hyper flushes only after writing all of its buffers,
    /// so the mappings are no longer needed.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue.clear();
        if !self.queue.0.more.load(Ordering::Relaxed) {
            self.set_corked(false);
        }
        match &mut self.stream {
            OptionalTlsStream::Encrypted(stream) => Pin::new(stream).poll_flush(cx),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            OptionalTlsStream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            OptionalTlsStream::Encrypted(stream) => Pin::new(stream).poll_shutdown(cx),
            _ => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncRead for SendfileStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let len = self.unread.len().min(buf.remaining());
            buf.put_slice(&self.unread.split_to(len));
            return Poll::Ready(Ok(()));
        }
        // As with a plain socket, a caller may wait for the next request without flushing its response.
        if let OptionalTlsStream::Encrypted(stream) = &mut self.stream
            && let Poll::Ready(result) = Pin::new(stream).poll_flush(cx)
        {
            result?;
        }
        self.stream.poll_read(cx, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    async fn socket_pair() -> (SendfileStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (SendfileStream::new(listener.accept().await.unwrap().0), client)
    }

    fn map_temporary_file(len: usize) -> (Vec<u8>, Arc<FileMapping>) {
        let content: Vec<u8> = (0..len).map(|i| (i * 7 + i / 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&content).unwrap();
        (content, FileMapping::new(file, len as u64).unwrap())
    }

    #[tokio::test]
    async fn mapped_slice_between_buffers_is_sent_in_order_with_sendfile() {
        let (mut server, mut client) = socket_pair().await;
        let (content, mapping) = map_temporary_file(3_000_000);
        let slice = mapping.bytes(5..2_999_000);
        server.files_queued_for_sendfile().register(&mapping);
        let queue = server.files_queued_for_sendfile();
        let sender = crate::os::tasks::spawn("test", async move {
            let mut bufs = [IoSlice::new(b"head"), IoSlice::new(&slice), IoSlice::new(b"tail")];
            let mut bufs = &mut bufs[..];
            while !bufs.is_empty() {
                let sent =
                    std::future::poll_fn(|cx| Pin::new(&mut server).poll_write_vectored(cx, bufs)).await.unwrap();
                IoSlice::advance_slices(&mut bufs, sent);
            }
            server.shutdown().await.unwrap();
        });
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        sender.await.unwrap();
        assert!(received.starts_with(b"head") && received.ends_with(b"tail"));
        assert_eq!(&received[4..received.len() - 4], &content[5..2_999_000]);
        assert_eq!(queue.0.sent.load(Ordering::Relaxed), 2_998_995);
    }

    #[tokio::test]
    async fn socket_is_corked_only_while_more_data_is_ready() {
        let (mut server, mut client) = socket_pair().await;
        let (content, mapping) = map_temporary_file(2 * CORKED_WRITE_BYTES_MIN);
        let queue = server.files_queued_for_sendfile();
        let reader = crate::os::tasks::spawn("test", async move {
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            received
        });
        let is_corked =
            |server: &SendfileStream| rustix::net::sockopt::tcp_cork(server.stream.plain().unwrap()).unwrap();
        for (more, half) in [
            (true, 0..CORKED_WRITE_BYTES_MIN as u64),
            (false, CORKED_WRITE_BYTES_MIN as u64..2 * CORKED_WRITE_BYTES_MIN as u64),
        ] {
            queue.set_more_data_follows(more);
            queue.register(&mapping);
            server.write_all(&mapping.bytes(half)).await.unwrap();
            assert!(is_corked(&server));
            server.flush().await.unwrap();
            assert_eq!(is_corked(&server), more);
        }
        queue.register(&mapping);
        server.write_all(&mapping.bytes(0..1000)).await.unwrap();
        assert!(!is_corked(&server), "a small write is not corked");
        server.shutdown().await.unwrap();
        assert_eq!(reader.await.unwrap(), [&content[..], &content[..1000]].concat());
    }

    #[tokio::test]
    async fn bytes_outside_any_queued_mapping_are_sent_unchanged() {
        let (mut server, mut client) = socket_pair().await;
        let (content, registered) = map_temporary_file(1000);
        let (other, unregistered) = map_temporary_file(500);
        server.files_queued_for_sendfile().register(&registered);
        server.write_all(&unregistered.bytes(0..500)).await.unwrap();
        server.write_all(b"plain").await.unwrap();
        server.write_all(&registered.bytes(0..1000)).await.unwrap();
        server.shutdown().await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [&other[..], b"plain", &content[..]].concat());
    }

    #[tokio::test]
    async fn truncated_file_ends_the_connection() {
        let (mut server, mut client) = socket_pair().await;
        let (_, mapping) = map_temporary_file(100_000);
        let slice = mapping.bytes(0..100_000);
        server.files_queued_for_sendfile().register(&mapping);
        mapping.file().try_clone().unwrap().set_len(4096).unwrap_or_default();
        let mut sent = 0;
        let error = loop {
            let bufs = [IoSlice::new(&slice[sent..])];
            match std::future::poll_fn(|cx| Pin::new(&mut server).poll_write_vectored(cx, &bufs)).await {
                Ok(n) => sent += n,
                Err(e) => break e,
            }
        };
        assert_eq!((sent, error.kind()), (4096, io::ErrorKind::UnexpectedEof));
        drop(server);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received.len(), 4096);
    }

    #[test]
    fn mapping_queue_is_bounded_and_drops_sent_mappings() {
        let queue = SendfileQueue::default();
        let mappings: Vec<_> = (0..QUEUED_MAPPINGS_MAX + 3).map(|_| map_temporary_file(10).1).collect();
        mappings.iter().for_each(|m| queue.register(m));
        assert_eq!(queue.lock().len(), QUEUED_MAPPINGS_MAX);
        let slice = mappings[10].bytes(4..5);
        let (found, offset) = queue.find(slice.as_ptr()).unwrap();
        assert!(Arc::ptr_eq(&found, &mappings[10]) && offset == 4);
        assert!(queue.find(mappings[9].bytes(0..1).as_ptr()).is_none());
        queue.clear();
        assert!(queue.find(slice.as_ptr()).is_none());
    }
}
