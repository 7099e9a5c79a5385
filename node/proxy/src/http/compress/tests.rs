use std::{collections::VecDeque, io::Read};

use flate2::read::GzDecoder;

use super::*;

const GZIP: CodingChoice = CodingChoice::Compressed(ContentCoding::Gzip);

fn request(headers: &str) -> Head {
    let mut head = Head::default();
    let text = format!("GET / HTTP/1.1\r\nHost: h\r\n{headers}\r\n");
    assert_eq!(head.parse_request(text.as_bytes(), 9999), Ok(Some(text.len())));
    head
}

fn response(status: u16, headers: &str) -> Head {
    let mut head = Head::default();
    let text = format!("HTTP/1.1 {status} X\r\n{headers}\r\n");
    assert_eq!(head.parse_response(text.as_bytes(), 9999), Ok(Some(text.len())));
    head
}

#[test]
fn the_coding_with_the_highest_weight_is_negotiated() {
    use ContentCoding::{Brotli, Gzip, Zstd};
    for (accepted, expected) in [
        ("", None),
        ("gzip", Some(Gzip)),
        ("deflate, GZIP;q=0.5", Some(Gzip)),
        ("x-gzip", Some(Gzip)),
        ("gzip;q=0", None),
        ("gzip; q=0.000", None),
        ("gzip;q=0.001", Some(Gzip)),
        ("*", Some(Gzip)),
        ("*;q=0, gzip", Some(Gzip)),
        ("*, gzip;q=0", None),
        ("deflate, identity", None),
        ("gzipped", None),
        ("gzip, deflate, br, zstd", Some(Zstd)),
        ("gzip, deflate, br", Some(Gzip)),
        ("gzip;q=0.9, br", Some(Brotli)),
        ("br;q=0.9, zstd;q=0.8, gzip;q=1.0", Some(Gzip)),
        ("zstd;q=0.25, br;q=0.3", Some(Brotli)),
        ("zstd;q=x, br;q=0.3", Some(Zstd)),
    ] {
        let request = request(&format!("Accept-Encoding: {accepted}\r\n"));
        assert_eq!(negotiate(&request, &ContentCoding::ALL), expected, "{accepted}");
    }
    assert_eq!(negotiate(&request(""), &ContentCoding::ALL), None);
    let both = request("Accept-Encoding: deflate\r\naccept-encoding: zstd, gzip\r\n");
    assert_eq!(negotiate(&both, &[Gzip, Zstd]), Some(Gzip), "the app's order breaks the tie");
    assert_eq!(negotiate(&both, &[Brotli]), None);
}

#[test]
fn full_text_responses_above_the_minimum_size_are_compressed() {
    let config = Compression::default();
    let html = "Content-Type: text/html; charset=utf-8\r\n";
    let long = Framing::Length(100_000);
    for (status, headers, framing, coding) in [
        (200, html, long, GZIP),
        (200, html, Framing::Chunked, GZIP),
        (200, html, Framing::UntilClose, GZIP),
        (404, html, long, GZIP),
        (200, "content-type: Application/JSON\r\n", long, GZIP),
        (200, "content-type: image/svg+xml\r\n", long, GZIP),
        (200, html, Framing::Length(10), CodingChoice::Identity),
        (200, html, Framing::Length(0), CodingChoice::Identity),
        (204, html, Framing::Length(0), CodingChoice::Identity),
        (206, html, long, CodingChoice::Identity),
        (304, html, Framing::Length(0), CodingChoice::VaryOnly),
        (304, "", Framing::Length(0), CodingChoice::VaryOnly),
        (304, "Content-Type: image/png\r\n", Framing::Length(0), CodingChoice::Identity),
        (304, "Cache-Control: no-transform\r\n", Framing::Length(0), CodingChoice::Identity),
        (200, "Content-Type: image/png\r\n", long, CodingChoice::Identity),
        (200, "Content-Type: textual/x\r\n", long, CodingChoice::Identity),
        (200, "", long, CodingChoice::Identity),
        (200, "Content-Type: text/html\r\nContent-Encoding: br\r\n", long, CodingChoice::Identity),
        (200, "Content-Type: text/html\r\nContent-Range: bytes 0-1/2\r\n", long, CodingChoice::Identity),
        (200, "Content-Type: text/html\r\nRepr-Digest: x\r\n", long, CodingChoice::Identity),
        (
            200,
            "Content-Type: text/html\r\nCache-Control: private, No-Transform\r\n",
            long,
            CodingChoice::Identity,
        ),
    ] {
        assert_eq!(
            choose(&config, &response(status, headers), framing, Some(ContentCoding::Gzip)),
            coding,
            "{status} {headers}"
        );
        let without = if coding == GZIP { CodingChoice::VaryOnly } else { coding };
        assert_eq!(choose(&config, &response(status, headers), framing, None), without, "{status} {headers}");
    }
}

#[test]
fn response_headers_reflect_the_chosen_coding() {
    for (coding, before, after) in [
        (CodingChoice::Identity, "ETag: \"x\"\r\n", "ETag: \"x\"\r\n"),
        (CodingChoice::VaryOnly, "ETag: \"x\"\r\n", "ETag: \"x\"\r\nVary: Accept-Encoding\r\n"),
        (
            GZIP,
            "ETag: \"x\"\r\nContent-Length: 7\r\nAccept-Ranges: bytes\r\n",
            "Vary: Accept-Encoding\r\nETag: W/\"x\"\r\nContent-Encoding: gzip\r\n",
        ),
        (
            GZIP,
            "etag: W/\"x\"\r\nVary: Origin\r\n",
            "etag: W/\"x\"\r\nVary: Origin, Accept-Encoding\r\nContent-Encoding: gzip\r\n",
        ),
        (
            GZIP,
            "Vary: Origin, accept-encoding\r\n",
            "Vary: Origin, accept-encoding\r\nContent-Encoding: gzip\r\n",
        ),
        (GZIP, "Vary: *\r\n", "Vary: *\r\nContent-Encoding: gzip\r\n"),
    ] {
        let mut head = response(200, before);
        update_headers(coding, &mut head);
        let mut out = Vec::new();
        head.write_headers(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), after);
    }
}

/// A test body that arrives in chunks, and pauses between them until the test resumes it.
struct PausingBody {
    remaining: VecDeque<Option<Vec<u8>>>,
    current: Vec<u8>,
}

impl BodySource for PausingBody {
    fn poll_bytes(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.current.is_empty() {
            match self.remaining.front() {
                Some(Some(_)) => self.current = self.remaining.pop_front().flatten().unwrap(),
                Some(None) => return Poll::Pending,
                None => {}
            }
        }
        Poll::Ready(Ok(()))
    }

    fn bytes(&self) -> &[u8] {
        &self.current
    }

    fn consume(&mut self, n: usize) {
        self.current.drain(..n);
    }

    fn is_end(&self) -> bool {
        self.remaining.is_empty()
    }

    fn trailers(&self) -> &[u8] {
        b""
    }
}

/// Decompresses as much as possible of a gzip, zstd or Brotli stream that may be incomplete.
fn decompress(coding: ContentCoding, compressed: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    let _may_be_truncated = match coding {
        ContentCoding::Gzip => GzDecoder::new(compressed).read_to_end(&mut text),
        ContentCoding::Zstd => zstd::stream::read::Decoder::new(compressed).unwrap().read_to_end(&mut text),
        ContentCoding::Brotli => brotli::Decompressor::new(compressed, 4096).read_to_end(&mut text),
    };
    text
}

#[test]
fn output_is_flushed_when_the_source_is_pending_and_round_trips() {
    let large: Vec<u8> = (0..200_000_u32).flat_map(|n| (n / 7).to_string().into_bytes()).collect();
    for (coding, level) in ContentCoding::ALL.into_iter().flat_map(|coding| [(coding, 1), (coding, 9)]) {
        let pieces = [Some(b"event: 1\n\n".to_vec()), None, Some(large.clone()), None, Some(b"end".to_vec())];
        let mut source = PausingBody { remaining: pieces.into(), current: Vec::new() };
        let mut compressor = Compressor::new(coding, &Compression { level, ..Compression::default() });
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let (mut out, mut pauses) = (Vec::new(), 0);
        loop {
            let mut body = CompressedBody { source: &mut source, compressor: &mut compressor };
            match body.poll_bytes(&mut cx) {
                Poll::Ready(result) => {
                    result.unwrap();
                    let n = body.bytes().len().min(999);
                    out.extend_from_slice(&body.bytes()[..n]);
                    body.consume(n);
                    if body.is_end() && body.bytes().is_empty() {
                        break;
                    }
                }
                // The compressor has used up its slice.
                Poll::Pending if !compressor.is_flushed => {}
                Poll::Pending => {
                    pauses += 1;
                    source.remaining.pop_front();
                    if pauses == 1 {
                        assert_eq!(decompress(coding, &out), b"event: 1\n\n", "{coding:?}");
                    }
                }
            }
        }
        assert!(decompress(coding, &out) == [b"event: 1\n\n", &large[..], b"end"].concat(), "{coding:?}");
        assert_eq!(pauses, 2);
        assert!(out.len() < large.len() / 3, "{coding:?} {level}: {} bytes", out.len());
    }
}

#[test]
fn buffered_input_is_flushed_before_a_source_error_is_returned() {
    struct FailingBody(Vec<u8>);
    impl BodySource for FailingBody {
        fn poll_bytes(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
            Poll::Ready(if self.0.is_empty() { Err(BodyError::Incomplete) } else { Ok(()) })
        }
        fn bytes(&self) -> &[u8] {
            &self.0
        }
        fn consume(&mut self, n: usize) {
            self.0.drain(..n);
        }
        fn is_end(&self) -> bool {
            false
        }
        fn trailers(&self) -> &[u8] {
            b""
        }
    }
    let mut source = FailingBody(b"half".to_vec());
    let mut compressor = Compressor::new(ContentCoding::Gzip, &Compression::default());
    let mut cx = Context::from_waker(std::task::Waker::noop());
    let mut out = Vec::new();
    let end = loop {
        let mut body = CompressedBody { source: &mut source, compressor: &mut compressor };
        match body.poll_bytes(&mut cx) {
            Poll::Ready(Ok(())) => {
                out.extend_from_slice(body.bytes());
                body.consume(body.bytes().len());
            }
            Poll::Ready(Err(error)) => break error,
            Poll::Pending => panic!("the source is never pending"),
        }
    };
    let mut text = [0; 4];
    GzDecoder::new(&out[..]).read_exact(&mut text).unwrap();
    assert_eq!((&text, end), (b"half", BodyError::Incomplete));
}

#[test]
fn zstd_takes_about_the_same_memory_at_every_level() {
    use zstd::zstd_safe::{CCtx, InBuffer, OutBuffer};
    let size = |level| {
        let mut context = CCtx::create();
        for parameter in encoder::zstd_parameters(level) {
            context.set_parameter(parameter).unwrap();
        }
        context
            .compress_stream(&mut OutBuffer::around(&mut [0_u8; 64][..]), &mut InBuffer::around(b"a"))
            .unwrap();
        context.sizeof()
    };
    for level in 2..=9 {
        assert!(size(level) <= size(1) + (64 << 10), "{} at level {level}", size(level));
    }
}
