//! Fuzz targets for HTTP/3 frames and QPACK.

use bytes::Bytes;
use quinn_proto::{VarInt, coding::Codec};

use super::{
    frames::{self, FrameReader},
    qpack::{self, QpackError},
    static_table::STATIC_TABLE,
};
use crate::{
    fuzz::{
        choices::Choices,
        reference::{self, Header, is_valid, list_size},
    },
    head::{Head, header_kind},
};

/// An HTTP/3 frame as parsed by the fuzzer: its type, its declared length, and as much of its payload as the stream
/// contains.
type Frame = (u64, u64, Vec<u8>);

/// Checks that parsing a stream in chunks of any size yields the same frames as parsing it whole with quinn's varint
/// decoder.
pub fn h3_frames(data: &[u8]) {
    let mut choices = Choices(data);
    let (chunk_bytes, read_bytes) = (1 + choices.below(40), 1 + choices.below(256));
    let stream = choices.0;
    let (mut decoder, mut found) = (FrameReader::default(), Vec::<Frame>::new());
    for chunk in stream.chunks(chunk_bytes) {
        let mut chunk = Bytes::copy_from_slice(chunk);
        while !chunk.is_empty() {
            if decoder.payload_left > 0 {
                let payload = decoder.take_payload(&mut chunk, read_bytes);
                assert!((1..=read_bytes).contains(&payload.len()));
                found.last_mut().expect("a payload follows a header").2.extend_from_slice(&payload);
            } else if decoder.read_header(&mut chunk) {
                found.push((decoder.kind, decoder.payload_left, Vec::new()));
            }
        }
    }
    assert_eq!((found, decoder.is_at_boundary()), split_frames(stream), "in chunks of {chunk_bytes}");
}

/// Splits the bytes of a stream into HTTP/3 frames. Returns the frames, and whether the stream ends on a frame
/// boundary.
fn split_frames(mut stream: &[u8]) -> (Vec<Frame>, bool) {
    let mut found = Vec::new();
    while !stream.is_empty() {
        let (Some(kind), Some(length)) = (varint(&mut stream), varint(&mut stream)) else {
            return (found, false);
        };
        let payload = usize::try_from(length).ok().and_then(|length| stream.split_off(..length));
        found.push((kind, length, payload.unwrap_or(stream).to_vec()));
        if payload.is_none() {
            return (found, false);
        }
    }
    (found, true)
}

/// Decodes a QUIC varint with quinn, and checks that quinn's encoder and ours produce the same bytes for it.
fn varint(stream: &mut &[u8]) -> Option<u64> {
    let number = VarInt::decode(stream).ok()?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    frames::write_varint(number.into_inner(), &mut ours);
    number.encode(&mut theirs);
    assert_eq!(ours, theirs);
    Some(number.into_inner())
}

/// Compares the QPACK decoder with the reference decoder, decoding a field section as trailers and as a request.
/// Accepted trailers must also round-trip through our encoder.
pub fn qpack(data: &[u8]) {
    let mut choices = Choices(data);
    let max = choices.pick(&[4096, 64 * 1024, 256]);
    let section = choices.0;
    let mut head = Head::default();
    let (request, trailers) =
        (qpack::decode_request(section, max, &mut head), qpack::decode_trailers(section, max));
    let Some(sent) = reference::decode_qpack(&STATIC_TABLE, section) else {
        return assert!(request.is_err() && trailers.is_err(), "a compression error was accepted");
    };
    assert_ne!(request.as_ref().err(), Some(&QpackError::Compression));
    assert_ne!(trailers.as_ref().err(), Some(&QpackError::Compression));
    let fits = list_size(&sent) <= max;
    // Connection-specific headers are malformed (RFC 9114 §4.2); others that affect framing or routing are dropped.
    let is_allowed = |(name, value): &Header| {
        let names = ["connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"];
        !names.iter().any(|known| known.as_bytes() == name)
            && (name != b"te" || value.trim_ascii() == b"trailers")
    };
    assert_eq!(
        trailers.is_ok(),
        fits && sent.iter().all(|header| is_valid(header) && is_allowed(header)),
        "{trailers:?}"
    );
    if let Ok(trailers) = trailers {
        let kept = sent.iter().filter(|(name, _)| header_kind(name).is_allowed_in_trailers());
        let kept: Vec<Header> =
            kept.map(|(name, value)| (name.clone(), value.trim_ascii().to_vec())).collect();
        assert_eq!(trailers, reference::lines(&kept));
        let mut encoded = Vec::new();
        qpack::encode_trailers(&trailers, &mut encoded);
        assert_eq!(reference::decode_qpack(&STATIC_TABLE, &encoded), Some(kept));
    }
    if request.is_ok() {
        assert!(fits, "a header list over the limit was accepted");
        reference::check_request(&head, &sent);
    }
}
