//! Fuzz target for chunked bodies.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use flotilla_http::h1::Framing;
use flotilla_net::{
    body_io::BodyIo,
    metrics::LocalCounter,
    runtime::{buffers::ReadBufferPool, read_buf::ReadBuffer},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::http::body::{BodyDecoder, BodyReader, BodySource};

/// A fake connection for fuzzing that returns its bytes in reads of a fixed size.
struct FragmentedStream<'a>(std::slice::Chunks<'a, u8>);

impl AsyncRead for FragmentedStream<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        buffer.put_slice(self.get_mut().0.next().unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for FragmentedStream<'_> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(0))
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl BodyIo for FragmentedStream<'_> {}

/// Reads an HTTP body and its trailers from `bytes`, in reads of `read_size` bytes. Returns `None` if the input is not
/// a valid body for the given framing.
pub(crate) fn read_body(bytes: &[u8], framing: Framing, read_size: usize) -> Option<(Vec<u8>, Vec<u8>)> {
    let (mut decoder, mut read_buf, buffers) =
        (BodyDecoder::default(), ReadBuffer::default(), ReadBufferPool::default());
    decoder.begin(framing, 0);
    let mut reader = BodyReader {
        io: &mut FragmentedStream(bytes.chunks(read_size)),
        read_buf: &mut read_buf,
        decoder: &mut decoder,
        buffers: &buffers,
        received: &LocalCounter::noop(),
    };
    let mut body = Vec::new();
    let mut cx = Context::from_waker(Waker::noop());
    loop {
        match reader.poll_bytes(&mut cx) {
            Poll::Ready(Ok(())) => {}
            Poll::Ready(Err(_)) => return None,
            Poll::Pending => unreachable!("all input is available"),
        }
        body.extend_from_slice(reader.bytes());
        reader.consume(reader.bytes().len());
        if reader.is_end() {
            let trailers = reader.trailers().to_vec();
            return Some((body, trailers));
        }
    }
}

/// Checks that a chunked body decodes the same for any read size, and the same as with a reference parser (RFC 9112 §7.1).
pub fn chunked_body(data: &[u8]) {
    let whole = read_body(data, Framing::Chunked, 4096);
    for read_size in [1, 2, 7] {
        assert_eq!(read_body(data, Framing::Chunked, read_size), whole, "with reads of {read_size} bytes");
    }
    if let Some((body, _)) = whole {
        assert_eq!(reference_decode(data).as_deref(), Some(&body[..]));
    }
}

fn reference_decode(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
        let size = bytes[..end].split(|byte| *byte == b';').next()?.trim_ascii_end();
        if size.is_empty() || !size.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
        let size = usize::from_str_radix(std::str::from_utf8(size).ok()?, 16).ok()?;
        bytes = &bytes[end + 2..];
        if size == 0 {
            return Some(body);
        }
        body.extend_from_slice(bytes.get(..size)?);
        bytes = bytes[size..].strip_prefix(b"\r\n")?;
    }
}
