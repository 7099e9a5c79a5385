use flotilla_http::h1::{CHUNK_LINE_MAX, TRAILER_BYTES_MAX};
use tokio::io::{AsyncRead, ReadBuf};

use super::*;

const MAX: u64 = 0;

/// Feeds the encoded bytes `wire` to an HTTP/1 body decoder in pieces of `piece` bytes. Returns the body, its trailers,
/// and the leftover bytes.
fn read(framing: Framing, wire: &[u8], piece: usize) -> Result<(Vec<u8>, String, Vec<u8>), BodyError> {
    let mut body = BodyDecoder::default();
    body.begin(framing, MAX);
    feed(body, wire, piece)
}

fn feed(mut body: BodyDecoder, wire: &[u8], piece: usize) -> Result<(Vec<u8>, String, Vec<u8>), BodyError> {
    let buffers = ReadBufferPool::default();
    let (mut read_buf, mut out) = (ReadBuffer::default(), Vec::new());
    let mut cx = Context::from_waker(std::task::Waker::noop());
    let mut pieces = wire.chunks(piece);
    while !body.is_done() {
        let Some(mut piece) = pieces.next() else { return Err(BodyError::Incomplete) };
        while !piece.is_empty() {
            assert!(read_buf.poll_fill(&mut cx, &buffers, &mut piece).is_ready());
        }
        body.decode(&mut read_buf)?;
        out.extend_from_slice(&read_buf.buffer.as_ref().unwrap()[body.decoded()]);
        let decoded = body.decoded().len();
        body.consume(decoded);
    }
    let trailers = String::from_utf8(body.trailers().to_vec()).unwrap();
    let leftover = [read_buf.bytes(), &pieces.flatten().copied().collect::<Vec<u8>>()].concat();
    Ok((out, trailers, leftover))
}

#[test]
fn a_body_is_decoded_regardless_of_read_boundaries() {
    let long = format!("{:x}\r\n{}\r\n0\r\n\r\n", 3000, "y".repeat(3000));
    for (framing, wire, want, trailers) in [
        (Framing::Length(5), "hello", "hello", ""),
        (Framing::Chunked, "5\r\nhello\r\n0\r\n\r\n", "hello", ""),
        (Framing::Chunked, "2\r\nhe\r\n03 ;x=\"y\"\r\nllo\r\n000\r\n\r\n", "hello", ""),
        (Framing::Chunked, "A\r\n0123\r\n\r\n\0\n\r\n0\r\n\r\n", "0123\r\n\r\n\0\n", ""),
        (Framing::Chunked, "0\r\n\r\n", "", ""),
        (Framing::Chunked, "0\r\nx: 1\r\n\r\n", "", "x: 1\r\n"),
        (Framing::Chunked, "1\r\na\r\n0\r\nX-Sum: 1\r\nX-b:2 \r\n\r\n", "a", "X-Sum: 1\r\nX-b: 2\r\n"),
        (
            Framing::Chunked,
            "0\r\nHost: a\r\nContent-Length: 3\r\nConnection: x\r\nX: 1\r\n\r\n",
            "",
            "X: 1\r\n",
        ),
        (Framing::Chunked, &long, &"y".repeat(3000), ""),
    ] {
        for piece in [1, 2, 3, 7, 10_000] {
            let wire = format!("{wire}GET /\n");
            let (body, read_trailers, leftover) = read(framing, wire.as_bytes(), piece).unwrap();
            assert_eq!((body, read_trailers), (want.into(), trailers.to_owned()), "{wire:?} by {piece}");
            assert_eq!(leftover, b"GET /\n", "{wire:?} by {piece}");
        }
    }
}

#[test]
fn ambiguous_chunk_framing_is_rejected() {
    for wire in [
        "5\nhello\r\n0\r\n\r\n",
        "5\r\nhello0\r\n\r\n",
        "5\r\nhello\n0\r\n\r\n",
        "5\r\nhello\r\n0\r\n\n",
        "+5\r\nhello\r\n0\r\n\r\n",
        "-5\r\nhello\r\n0\r\n\r\n",
        " 5\r\nhello\r\n0\r\n\r\n",
        "0x5\r\nhello\r\n0\r\n\r\n",
        "5 5\r\nhello\r\n0\r\n\r\n",
        "5\r\r\nhello\r\n0\r\n\r\n",
        "5;\0\r\nhello\r\n0\r\n\r\n",
        "5;\r\r\nhello\r\n0\r\n\r\n",
        "\r\nhello\r\n0\r\n\r\n",
        "g\r\nhello\r\n0\r\n\r\n",
        "00000000000000005\r\nhello\r\n0\r\n\r\n",
        "10000000000000000\r\nhello\r\n0\r\n\r\n",
        "0\r\nx y: 1\r\n\r\n",
        "0\r\n x: 1\r\n\r\n",
        "0\r\nx: 1\ny: 2\r\n\r\n\r\n",
    ] {
        for piece in [1, 3, 10_000] {
            assert_eq!(read(Framing::Chunked, wire.as_bytes(), piece), Err(BodyError::Framing), "{wire:?}");
        }
    }
    let endless = [b"5;".to_vec(), vec![b'x'; CHUNK_LINE_MAX]].concat();
    assert_eq!(read(Framing::Chunked, &endless, 100), Err(BodyError::Framing));
    let endless = [b"0\r\nx: ".to_vec(), vec![b'x'; TRAILER_BYTES_MAX]].concat();
    assert_eq!(read(Framing::Chunked, &endless, 100), Err(BodyError::Framing));
}

#[test]
fn chunk_lines_of_a_response_may_end_in_a_bare_lf() {
    for (wire, trailers) in [
        ("5\nhello\n0\n\n", Some("")),
        ("2 \nhe\r\n3;x\r\nllo\n0\r\n\n", Some("")),
        ("5\nhello\n0\nx: 1\ny: 2\r\n\n", Some("x: 1\r\ny: 2\r\n")),
        ("5\r\nhello\r\n0\r\nx: 1\n\r\n", Some("x: 1\r\n")),
        ("5;x\nhello\r\n0\r\n\r\n", None),
        ("5\rhello\r0\r\r", None),
        ("5\nhello\n\n0\n\n", None),
        ("5\nhello0\n\n", None),
        ("5\nhello\n0\nx\n\n", None),
    ] {
        for piece in [1, 2, 3, 10_000] {
            let wire = format!("{wire}\nnext");
            let mut body = BodyDecoder::default();
            body.begin_response(Framing::Chunked, MAX);
            let expected =
                trailers.map(|trailers| (b"hello".to_vec(), trailers.to_owned(), b"\nnext".to_vec()));
            assert_eq!(feed(body, wire.as_bytes(), piece), expected.ok_or(BodyError::Framing), "{wire:?}");
            assert_eq!(read(Framing::Chunked, wire.as_bytes(), piece), Err(BodyError::Framing), "{wire:?}");
        }
    }
}

#[test]
fn an_oversized_body_fails_in_the_read_that_exceeds_the_limit() {
    let mut cx = Context::from_waker(std::task::Waker::noop());
    for (wire, want) in
        [("3\r\nabc\r\n0\r\n\r\n", Ok(())), ("4\r\nabcd\r\n0\r\n\r\n", Err(BodyError::TooLarge))]
    {
        let (mut read_buf, mut body) = (ReadBuffer::default(), BodyDecoder::default());
        body.begin(Framing::Chunked, 3);
        assert!(read_buf.poll_fill(&mut cx, &ReadBufferPool::default(), &mut wire.as_bytes()).is_ready());
        assert_eq!(body.decode(&mut read_buf), want);
    }
}

/// A test HTTP body whose data and trailers are all available immediately.
struct FullBody<'a>(&'a [u8], &'a [u8]);

impl BodySource for FullBody<'_> {
    fn poll_bytes(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        Poll::Ready(Ok(()))
    }
    fn bytes(&self) -> &[u8] {
        self.0
    }
    fn consume(&mut self, n: usize) {
        self.0 = &self.0[n..];
    }
    fn is_end(&self) -> bool {
        true
    }
    fn trailers(&self) -> &[u8] {
        self.1
    }
}

/// A test writer that accepts only a given number of bytes per write.
struct SlowWriter(Vec<u8>, usize);

impl BodyIo for SlowWriter {}

impl AsyncRead for SlowWriter {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SlowWriter {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let n = bytes.len().min(this.1);
        this.0.extend_from_slice(&bytes[..n]);
        Poll::Ready(Ok(n))
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[test]
fn a_message_is_written_completely_despite_partial_writes() {
    let sent = LocalCounter::noop();
    let mut cx = Context::from_waker(std::task::Waker::noop());
    let mut out = MessageWriter::default();
    for bytes in [0, 1, 15, 16, COPY_MAX, COPY_MAX + 1, 3 * COPY_MAX] {
        let body = "z".repeat(bytes);
        for (encoding, trailers, want) in [
            (BodyEncoding::Plain, "", format!("head\r\n\r\n{body}")),
            (
                BodyEncoding::Chunked,
                "",
                match bytes {
                    0 => "head\r\n\r\n0\r\n\r\n".to_owned(),
                    _ => format!("head\r\n\r\n{bytes:x}\r\n{body}\r\n0\r\n\r\n"),
                },
            ),
            (
                BodyEncoding::Chunked,
                "t: 1\r\n",
                match bytes {
                    0 => "head\r\n\r\n0\r\nt: 1\r\n\r\n".to_owned(),
                    _ => format!("head\r\n\r\n{bytes:x}\r\n{body}\r\n0\r\nt: 1\r\n\r\n"),
                },
            ),
        ] {
            for piece in [1, 5, 100_000] {
                out.reset();
                out.begin(encoding).extend_from_slice(b"head\r\n\r\n");
                let mut to = SlowWriter(Vec::new(), piece);
                let mut source = FullBody(body.as_bytes(), trailers.as_bytes());
                let result = out.poll_write_message(&mut cx, &mut source, &mut to, &sent);
                assert_eq!(result, Poll::Ready(Ok(())));
                assert_eq!(String::from_utf8(to.0).unwrap(), want, "{bytes} by {piece}");
                assert_eq!(out.bytes_written(), want.len() as u64);
            }
        }
    }
}
