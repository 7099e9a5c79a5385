//! Compresses responses for clients that accept zstd (RFC 8878), Brotli (RFC 7932) or gzip (RFC 1952).
//!
//! Only full (not partial) responses of the configured media types are compressed, and responses are never
//! decompressed. The encoder is flushed whenever the source has no more data, so an event stream still arrives event by
//! event.

use std::task::{Context, Poll};

use flotilla_http::{
    h1::{BodyError, Framing},
    head::{Head, HeaderField, KnownHeader, tokens},
};
use flotilla_net::runtime::heavy;
use flotilla_rules::header_list::add_vary;
use flotilla_spec::{Compression, ContentCoding};

use super::body::BodySource;

mod encoder;

use encoder::Encoder;

/// Number of response body bytes that are compressed in one step, after which the compressed output must be written.
const STEP_BYTES: usize = 32 * 1024;

/// The memory of one compressor with its output, for the largest of the codings.
pub(crate) const MEMORY_BYTES: u64 = 768 << 10;

/// Whether a response is compressed, and whether it needs `Vary: Accept-Encoding`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CodingChoice {
    /// The response is sent uncompressed, and would be for any other client too, whatever its `Accept-Encoding`.
    Identity,
    /// The response is sent uncompressed to this client, but could be compressed for other clients, so it needs `Vary:
    /// Accept-Encoding`.
    VaryOnly,
    Compressed(ContentCoding),
}

/// The weight of a content coding that is listed without a `q` parameter, in thousandths.
const DEFAULT_QVALUE: u16 = 1000;

/// Returns the content coding with the highest weight in `Accept-Encoding` (RFC 9110 §12.5.3). Ties go to the first one
/// in `codings`.
pub(crate) fn negotiate(request: &Head, codings: &[ContentCoding]) -> Option<ContentCoding> {
    let (mut zstd, mut brotli, mut gzip, mut any) = (0, 0, None, 0);
    for coding in header_values(request, b"accept-encoding").flat_map(tokens) {
        let mut parts = coding.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let name = parts.next().unwrap_or_default();
        let weight = parts.find_map(parse_qvalue).unwrap_or(DEFAULT_QVALUE);
        match name {
            _ if name.eq_ignore_ascii_case(b"gzip") || name.eq_ignore_ascii_case(b"x-gzip") => {
                gzip = Some(weight);
            }
            _ if name.eq_ignore_ascii_case(b"zstd") => zstd = weight,
            _ if name.eq_ignore_ascii_case(b"br") => brotli = weight,
            b"*" => any = weight,
            _ => {}
        }
    }
    let weight = |coding: ContentCoding| match coding {
        ContentCoding::Zstd => zstd,
        ContentCoding::Brotli => brotli,
        // A client that sends `*` can decode gzip, but may not support the other codings.
        ContentCoding::Gzip => gzip.unwrap_or(any),
    };
    let best = codings.iter().rev().copied().max_by_key(|coding| weight(*coding))?;
    (weight(best) > 0).then_some(best)
}

/// Parses an `Accept-Encoding` quality value such as `q=0.5`, in thousandths; `None` if the parameter is not a quality
/// value.
fn parse_qvalue(parameter: &[u8]) -> Option<u16> {
    let text = parameter.strip_prefix(b"q=").or_else(|| parameter.strip_prefix(b"Q="))?;
    let (integer, fraction) = text.split_first()?;
    if *integer != b'0' {
        return Some(DEFAULT_QVALUE);
    }
    let digits = fraction.strip_prefix(b".").unwrap_or_default().iter().copied().chain([b'0'; 3]);
    let digits = digits.take(3).map(|digit| u16::from(digit.saturating_sub(b'0').min(9)));
    Some(digits.fold(0, |sum, digit| sum * 10 + digit))
}

/// Decides whether to compress a response, given the framing of its body (`body`) and the content coding that the
/// client prefers (`accepted`).
pub(crate) fn choose(
    config: &Compression,
    response: &Head,
    body: Framing,
    accepted: Option<ContentCoding>,
) -> CodingChoice {
    let is_not_modified = response.status() == 304;
    let is_large_enough = match body {
        Framing::Length(bytes) => bytes > 0 && bytes >= config.min_size,
        Framing::Chunked | Framing::UntilClose => true,
    };
    // Partial content is not compressed, and without a body there is nothing to compress.
    let has_full_body = !matches!(response.status(), 100..200 | 204 | 205 | 206);
    // Digests and ranges would no longer match the bytes (RFC 9530).
    let depends_on_bytes = response.iter().any(|header| {
        [&b"content-encoding"[..], b"content-range", b"content-digest", b"repr-digest", b"digest"]
            .iter()
            .any(|name| header.name.eq_ignore_ascii_case(name))
    });
    let may_transform = !header_values(response, b"cache-control")
        .flat_map(tokens)
        .any(|token| token.eq_ignore_ascii_case(b"no-transform"));
    if is_not_modified {
        // RFC 9110 §15.4.5: a 304 carries the `Vary` of the full response. Most 304s omit its `Content-Type`.
        let may_be_compressible = !depends_on_bytes
            && may_transform
            && (!has_content_type(response)
                || flotilla_rules::headers::has_media_type(response, &config.types));
        return if may_be_compressible { CodingChoice::VaryOnly } else { CodingChoice::Identity };
    }
    let is_compressible = is_large_enough
        && has_full_body
        && !depends_on_bytes
        && may_transform
        && flotilla_rules::headers::has_media_type(response, &config.types);
    match (is_compressible, accepted) {
        (false, _) => CodingChoice::Identity,
        (true, None) => CodingChoice::VaryOnly,
        (true, Some(coding)) => CodingChoice::Compressed(coding),
    }
}

fn has_content_type(response: &Head) -> bool {
    header_values(response, b"content-type").next().is_some()
}

/// Updates the response headers for the chosen content coding (compression): `Vary`, `Content-Encoding`, `ETag` and
/// others.
pub(crate) fn update_headers(coding: CodingChoice, response: &mut Head) {
    let coding = match coding {
        CodingChoice::Identity => return,
        CodingChoice::VaryOnly => None,
        CodingChoice::Compressed(coding) => Some(coding),
    };
    let varies = header_values(response, b"vary")
        .flat_map(tokens)
        .any(|name| name == b"*" || name.eq_ignore_ascii_case(b"accept-encoding"));
    if !varies {
        add_vary(response, b"Accept-Encoding");
    }
    let Some(coding) = coding else { return };
    // RFC 9110 §8.8.3.3: a compressed body is not the same byte for byte, so its validator is weak.
    let strong =
        header_values(response, b"etag").next().filter(|etag| etag.starts_with(b"\"")).map(<[u8]>::to_vec);
    let is_obsolete = |header: &HeaderField<'_>| {
        header.kind == KnownHeader::ContentLength
            || header.name.eq_ignore_ascii_case(b"accept-ranges")
            || strong.is_some() && header.name.eq_ignore_ascii_case(b"etag")
    };
    response.retain(|header| !is_obsolete(&header));
    if let Some(etag) = strong {
        response.add("ETag", &[b"W/", &etag]);
    }
    response.add("Content-Encoding", &[coding.name().as_bytes()]);
}

fn header_values<'a>(head: &'a Head, name: &'static [u8]) -> impl Iterator<Item = &'a [u8]> {
    head.iter().filter(move |header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
}

/// The compression state of one response.
pub(crate) struct Compressor {
    encoder: Encoder,
    /// Number of bytes of the compressor's output that have already been sent.
    sent: usize,
    /// The same for the whole body.
    pub(crate) sent_total: u64,
    /// Whether the compressor has flushed all body bytes received so far to its output.
    is_flushed: bool,
    is_done: bool,
    /// An error from reading the uncompressed body. It is returned only after the bytes read before it have been
    /// compressed, flushed and consumed.
    source_error: Option<BodyError>,
    /// How many body bytes were compressed since the task last yielded to other connections.
    slice_bytes: usize,
}

impl Compressor {
    pub(crate) fn new(coding: ContentCoding, config: &Compression) -> Compressor {
        Compressor {
            encoder: Encoder::new(coding, config.level),
            sent: 0,
            sent_total: 0,
            is_flushed: true,
            is_done: false,
            source_error: None,
            slice_bytes: 0,
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.encoder.output()[self.sent..]
    }
}

/// A body source that wraps another body source and compresses its bytes.
pub(crate) struct CompressedBody<'a, S> {
    pub(crate) source: &'a mut S,
    pub(crate) compressor: &'a mut Compressor,
}

impl<S: BodySource> BodySource for CompressedBody<'_, S> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        let CompressedBody { source, compressor } = self;
        loop {
            if !compressor.bytes().is_empty() || compressor.is_done {
                return Poll::Ready(Ok(()));
            }
            if let Some(error) = compressor.source_error {
                return Poll::Ready(Err(error));
            }
            if compressor.slice_bytes >= compressor.encoder.slice_bytes() {
                compressor.slice_bytes = 0;
                heavy::requeue(cx);
                return Poll::Pending;
            }
            compressor.encoder.output_mut().clear();
            compressor.sent = 0;
            let written = match source.poll_bytes(cx) {
                Poll::Ready(Ok(())) => {
                    let n = source.bytes().len().min(STEP_BYTES).min(compressor.encoder.slice_bytes());
                    let written = compressor.encoder.write(&source.bytes()[..n]);
                    source.consume(n);
                    compressor.slice_bytes += n;
                    compressor.is_flushed = false;
                    compressor.is_done = source.bytes().is_empty() && source.is_end();
                    if compressor.is_done {
                        written.and_then(|()| compressor.encoder.finish())
                    } else {
                        written
                    }
                }
                Poll::Ready(Err(error)) => {
                    compressor.source_error = Some(error);
                    if compressor.is_flushed { Ok(()) } else { compressor.encoder.flush() }
                }
                Poll::Pending if compressor.is_flushed => return Poll::Pending,
                Poll::Pending => {
                    compressor.is_flushed = true;
                    compressor.encoder.flush()
                }
            };
            // Writing to a vector cannot fail.
            if written.is_err() {
                return Poll::Ready(Err(BodyError::Incomplete));
            }
        }
    }

    fn bytes(&self) -> &[u8] {
        self.compressor.bytes()
    }

    fn consume(&mut self, n: usize) {
        self.compressor.sent += n;
        self.compressor.sent_total += n as u64;
    }

    fn is_end(&self) -> bool {
        self.compressor.is_done
    }

    fn trailers(&self) -> &[u8] {
        self.source.trailers()
    }
}

#[cfg(test)]
mod tests;
