//! Copies bytes between two connections. No buffer is held while both sides keep up, so thousands of idle tunnels use
//! little memory.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum number of bytes in one read. With 8 KiB, a tunnel takes twice the CPU time.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Why the copying from one connection to the other has stopped.
pub(crate) enum CopyStopReason {
    /// The sender has closed its side of the connection.
    Ended,
    /// The sender's connection has failed.
    Lost,
    /// Writing to the receiver failed.
    Refused,
    /// The client has sent these bytes after the end of its current request.
    ExcessBytes(Bytes),
}

/// One direction of a tunnel.
#[derive(Default)]
struct Direction {
    unwritten: Bytes,
    bytes: u64,
    has_sender_ended: bool,
    is_receiver_shut_down: bool,
}

/// Copies in both directions until both have ended, and forwards each end. Returns the number of bytes, or `None` as soon
/// as a connection fails.
pub(crate) async fn copy_both_ways(
    one: &mut (impl AsyncRead + AsyncWrite + Unpin),
    other: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Option<u64> {
    let (mut forth, mut back) = (Direction::default(), Direction::default());
    let copying = poll_fn(|cx| match (forth.poll(cx, one, other)?, back.poll(cx, other, one)?) {
        (Poll::Ready(()), Poll::Ready(())) => Poll::Ready(io::Result::Ok(forth.bytes + back.bytes)),
        _ => Poll::Pending,
    });
    copying.await.ok()
}

impl Direction {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        if !self.has_sender_ended {
            let count = |read: &[u8]| {
                self.bytes += read.len() as u64;
                read.len()
            };
            match poll_copy(cx, &mut self.unwritten, from, to, count) {
                Poll::Ready(CopyStopReason::Ended) => self.has_sender_ended = true,
                Poll::Ready(_) => return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
                Poll::Pending => {
                    // A stream with TLS has a buffer of its own.
                    ready!(Pin::new(to).poll_flush(cx))?;
                    return Poll::Pending;
                }
            }
        }
        if !self.is_receiver_shut_down {
            ready!(Pin::new(to).poll_shutdown(cx))?;
            self.is_receiver_shut_down = true;
        }
        Poll::Ready(Ok(()))
    }
}

/// Copies bytes from `from` to `to` until either would block. `bytes_to_forward` returns how many bytes of each read to
/// forward, and `unwritten` buffers the bytes that are not written yet.
pub(crate) fn poll_copy(
    cx: &mut Context<'_>,
    unwritten: &mut Bytes,
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    mut bytes_to_forward: impl FnMut(&[u8]) -> usize,
) -> Poll<CopyStopReason> {
    loop {
        if ready!(poll_write_buffered_bytes(cx, unwritten, to)).is_err() {
            return Poll::Ready(CopyStopReason::Refused);
        }
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES_MAX];
        let mut read_buf = ReadBuf::uninit(&mut buffer);
        if ready!(Pin::new(&mut *from).poll_read(cx, &mut read_buf)).is_err() {
            return Poll::Ready(CopyStopReason::Lost);
        }
        let read = read_buf.filled();
        if read.is_empty() {
            return Poll::Ready(CopyStopReason::Ended);
        }
        let (forwarded, excess) = read.split_at(bytes_to_forward(read));
        if !forwarded.is_empty() {
            let sent = match Pin::new(&mut *to).poll_write(cx, forwarded) {
                Poll::Ready(Ok(sent)) => sent,
                Poll::Ready(Err(_)) => return Poll::Ready(CopyStopReason::Refused),
                Poll::Pending => 0,
            };
            if sent < forwarded.len() {
                *unwritten = Bytes::copy_from_slice(&forwarded[sent..]);
            }
        }
        if !excess.is_empty() {
            return Poll::Ready(CopyStopReason::ExcessBytes(Bytes::copy_from_slice(excess)));
        }
    }
}

pub(crate) fn poll_write_buffered_bytes(
    cx: &mut Context<'_>,
    unwritten: &mut Bytes,
    to: &mut (impl AsyncWrite + Unpin),
) -> Poll<io::Result<()>> {
    while !unwritten.is_empty() {
        match ready!(Pin::new(&mut *to).poll_write(cx, unwritten))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            sent => unwritten.advance(sent),
        }
    }
    Poll::Ready(Ok(()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream, duplex};

    use super::*;

    #[tokio::test]
    async fn tunnel_flushes_each_piece_and_still_responds_after_the_client_has_ended() {
        let ((mut client, near), (far, mut server)) = (duplex(1000), duplex(300));
        let response: Vec<u8> = (0..200_000u32).map(|number| (number % 251) as u8).collect();
        let conversation = async {
            client.write_all(b"?").await.unwrap();
            assert_eq!(server.read_u8().await.unwrap(), b'?');
            client.shutdown().await.unwrap();
            assert!(server.read_u8().await.is_err());

            let mut received = Vec::new();
            let send = async { server.write_all(&response).await.and(server.shutdown().await) };
            tokio::try_join!(send, client.read_to_end(&mut received)).unwrap();
            assert!(received == response);
        };
        let (mut near, mut far) = (BufStream::new(near), BufStream::new(far));
        assert_eq!(tokio::join!(copy_both_ways(&mut near, &mut far), conversation).0, Some(200_001));
    }

    #[tokio::test]
    async fn tunnel_ends_if_the_client_is_gone_while_the_server_sends() {
        let ((client, mut near), (mut far, mut server)) = (duplex(10), duplex(10));
        drop(client);
        server.write_all(b"!").await.unwrap();
        assert_eq!(copy_both_ways(&mut near, &mut far).await, None);
    }
}
