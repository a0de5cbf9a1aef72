//! A server's TCP stream on which the client can start TLS. The client's first byte decides, so that one port serves
//! both. The handshake is part of the first read, and the caller's timeouts for a request therefore cover it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

/// The first byte of a TLS handshake. No HTTP request begins with it.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

pub(super) enum OptionalTlsStream {
    Undecided(TcpStream, TlsAcceptor),
    Handshaking(Box<Accept<TcpStream>>),
    Plain(TcpStream),
    Encrypted(Box<TlsStream<TcpStream>>),
    Failed,
}

impl OptionalTlsStream {
    /// Returns the socket, if bytes can be written to it without encryption.
    pub(super) fn plain(&self) -> io::Result<&TcpStream> {
        match self {
            Self::Plain(stream) => Ok(stream),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            match self {
                Self::Plain(stream) => return Pin::new(stream).poll_read(cx, buf),
                Self::Encrypted(stream) => return Pin::new(stream).poll_read(cx, buf),
                Self::Failed => return Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
                Self::Undecided(stream, _) => {
                    let mut first_byte = [0];
                    ready!(stream.poll_peek(cx, &mut ReadBuf::new(&mut first_byte)))?;
                    self.decide(first_byte[0]);
                }
                Self::Handshaking(handshake) => {
                    let result = ready!(Pin::new(handshake).poll(cx));
                    *self = Self::Failed;
                    *self = Self::Encrypted(Box::new(result?));
                }
            }
        }
    }

    fn decide(&mut self, first_byte: u8) {
        *self = match std::mem::replace(self, Self::Failed) {
            Self::Undecided(stream, acceptor) if first_byte == TLS_HANDSHAKE_RECORD => {
                // The writer flushes before each write, which already limits the buffer.
                Self::Handshaking(Box::new(acceptor.accept_with(stream, |tls| tls.set_buffer_limit(None))))
            }
            Self::Undecided(stream, _) => Self::Plain(stream),
            decided => decided,
        };
    }
}
