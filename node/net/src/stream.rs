//! A network stream that is either plaintext or TLS.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use flotilla_http::copy::CHUNK_BYTES;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsStream;

use crate::batch::BatchedSocket;

/// How much may wait in a socket (tcp(7), TCP_NOTSENT_LOWAT). By default that is megabytes, and a peer that reads slowly
/// seems to read nothing until a third of them has left.
#[cfg(target_os = "linux")]
pub const UNSENT_BYTES_MAX: u32 = 128 * 1024;
/// The size of rustls's send buffer.
pub const TLS_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of slices in one write to a TLS stream: enough to fill its send buffer.
const CHUNKS_MAX: usize = TLS_BUFFER_BYTES / CHUNK_BYTES + 2;

/// Sets `TCP_USER_TIMEOUT`. It also expires while the peer does not read.
pub fn set_user_timeout(stream: &TcpStream, timeout: Option<Duration>) {
    // This fails for Unix sockets, which have no such timeout.
    #[cfg(target_os = "linux")]
    let _result = socket2::SockRef::from(stream).set_tcp_user_timeout(timeout);
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, timeout);
}

/// A connection with or without TLS. Only the TLS variant is boxed, so that a plain one stays small. Connections to a
/// Unix socket have the same type.
pub enum Stream {
    Plain(BatchedSocket),
    Tls(Box<TlsStream<BatchedSocket>>),
}

impl Stream {
    /// Whether TLS has negotiated HTTP/2.
    #[inline]
    pub fn is_http2(&self) -> bool {
        match self {
            Stream::Plain(_) => false,
            Stream::Tls(stream) => stream.get_ref().1.alpn_protocol() == Some(b"h2"),
        }
    }

    /// Returns the stream's TCP socket, for its addresses and options.
    #[inline]
    pub fn tcp(&self) -> &TcpStream {
        self.socket().tcp()
    }

    /// Returns the underlying connection, whether or not the stream uses TLS.
    #[inline]
    pub fn socket(&self) -> &BatchedSocket {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream.get_ref().0,
        }
    }
}

impl From<TcpStream> for Stream {
    #[inline]
    fn from(stream: TcpStream) -> Stream {
        Stream::Plain(stream.into())
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Stream::Tls(stream) => {
                // The TLS layer may still buffer data from an earlier write, although the caller has moved on to reading.
                // The task is woken once the socket is writable; reading continues in the meantime.
                if stream.get_ref().1.wants_write()
                    && let Poll::Ready(Err(error)) = Pin::new(&mut *stream).poll_flush(cx)
                {
                    // The peer may have responded before it closed.
                    let before = buffer.filled().len();
                    let _read = Pin::new(stream).poll_read(cx, buffer);
                    return Poll::Ready(if buffer.filled().len() > before { Ok(()) } else { Err(error) });
                }
                Pin::new(stream).poll_read(cx, buffer)
            }
        }
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Stream::Tls(stream) if bytes.len() <= CHUNK_BYTES => Pin::new(stream).poll_write(cx, bytes),
            Stream::Tls(stream) => poll_write_chunks(stream, cx, &[IoSlice::new(bytes)]),
        }
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bytes),
            Stream::Tls(stream) => poll_write_chunks(stream, cx, bytes),
        }
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(_) => Poll::Ready(Ok(())),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    #[inline]
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Writes `parts` to a TLS stream as small slices, so that rustls's copy into its records avoids a slow path of `memcpy`
/// (see [`flotilla_http::copy`]). The size of the records does not change.
fn poll_write_chunks(
    stream: &mut TlsStream<BatchedSocket>,
    cx: &mut Context<'_>,
    parts: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let (mut chunks, mut count) = ([IoSlice::new(&[]); CHUNKS_MAX], 0);
    for chunk in parts.iter().flat_map(|part| part.chunks(CHUNK_BYTES)).take(CHUNKS_MAX) {
        chunks[count] = IoSlice::new(chunk);
        count += 1;
    }
    Pin::new(stream).poll_write_vectored(cx, &chunks[..count])
}
