//! Fuzz targets for HTTP/2 frames and HPACK.

use std::rc::Rc;

use super::super::{
    dispatch::{FrameDecoder, FrameEvent},
    frame::{
        self, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frame, H2Error, HEADERS, PADDED, PRIORITY_FLAG,
    },
    hpack::{Decoder, Encoder, STATIC_TABLE},
    mux::{Mux, Peer},
};
use crate::{
    fuzz::{
        choices::Choices,
        reference::{self, Header, Hpack, is_valid},
    },
    h2::Http2Limits,
    head::{Head, builder::HeadBuilder},
};

/// Splits a frame of any size off the start of `bytes`, without using the real decoder (RFC 9113 §4.1).
pub(super) fn split_frame<'a>(bytes: &mut &'a [u8]) -> Option<Frame<'a>> {
    let ([a, b, c, kind, flags, d, e, f, g], rest) = bytes.split_first_chunk()?;
    let (payload, rest) = rest.split_at_checked(u32::from_be_bytes([0, *a, *b, *c]) as usize)?;
    *bytes = rest;
    Some(Frame { kind: *kind, flags: *flags, stream_id: u32::from_be_bytes([d & 0x7f, *e, *f, *g]), payload })
}

/// Returns the data or header block fragment of an HTTP/2 frame; `None` if the payload is too short for its padding or
/// priority fields.
pub(super) fn frame_content<'a>(frame: &Frame<'a>) -> Option<&'a [u8]> {
    let is_padded = frame.kind != CONTINUATION && frame.flags & PADDED != 0;
    let has_priority = frame.kind == HEADERS && frame.flags & PRIORITY_FLAG != 0;
    let padding = if is_padded { usize::from(*frame.payload.first()?) } else { 0 };
    let start = usize::from(is_padded) + 5 * usize::from(has_priority);
    frame.payload.get(start..frame.payload.len().checked_sub(padding)?)
}

/// Fuzz target that compares the HTTP/2 frame decoder with a simple reference decoder on frame boundaries, padding, and
/// header blocks that span several frames.
pub fn h2_frames(data: &[u8]) {
    let limits = Http2Limits::default();
    let (mut decoder, mut mux) = (FrameDecoder::new(limits), Mux::new(Peer::Client, limits, Rc::default()));
    // The first frame of an unfinished header block, and the block so far.
    let mut unfinished: Option<(Frame<'_>, Vec<u8>)> = None;
    let mut rest = data;
    while let Some(frame) = next_frame(&mut rest) {
        if !frame::is_valid_length(frame.kind, frame.flags, frame.payload.len()) {
            return;
        }
        let event = match decoder.recv_frame(&frame, &mut mux) {
            Ok(event) => event,
            Err(H2Error::Stream(stream_id, _)) => {
                assert!(stream_id == frame.stream_id && stream_id != 0 && unfinished.is_none());
                continue;
            }
            Err(H2Error::Connection(_)) => {
                let is_message = matches!(frame.kind, DATA | HEADERS) && frame.stream_id != 0;
                let is_valid = unfinished.is_none()
                    && (frame.kind > CONTINUATION || is_message && frame_content(&frame).is_some());
                return assert!(!is_valid, "rejected {frame:?}");
            }
        };
        // RFC 9113 §6.10: CONTINUATION frames follow their HEADERS frame, and nothing else does.
        let continued = unfinished.as_ref().map(|(first, _)| first.stream_id);
        assert_eq!(continued, (frame.kind == CONTINUATION).then_some(frame.stream_id));
        if matches!(frame.kind, HEADERS | CONTINUATION) {
            unfinished
                .get_or_insert((frame, Vec::new()))
                .1
                .extend(frame_content(&frame).expect("valid padding"));
        }
        let finished = unfinished.take_if(|_| frame.has_flag(END_HEADERS));
        match (event, finished) {
            (FrameEvent::Headers(header_block), Some((first, block))) => {
                assert_eq!(
                    (header_block.stream_id, header_block.end_stream, &*header_block.bytes),
                    (first.stream_id, first.has_flag(END_STREAM), &*block)
                );
            }
            (FrameEvent::Headers(_), None) | (_, Some(_)) => {
                panic!("wrong end of a header block at {frame:?}")
            }
            (FrameEvent::Data(data), None) => {
                assert_eq!((frame.kind, Some(data)), (DATA, frame_content(&frame)))
            }
            (_, None) => assert_ne!(frame.kind, DATA),
        }
    }
}

fn parts(frame: Frame<'_>) -> (u8, u8, u32, &[u8]) {
    (frame.kind, frame.flags, frame.stream_id, frame.payload)
}

/// Splits a frame off the start of `bytes` with both the real and the reference frame decoder, and checks that they
/// agree.
fn next_frame<'a>(bytes: &mut &'a [u8]) -> Option<Frame<'a>> {
    let all = *bytes;
    let is_too_long = all.len() >= 9 && all[..3] > [0, 0x40, 0][..];
    let Ok(decoded) = Frame::parse(all) else {
        assert!(is_too_long);
        return None;
    };
    assert!(!is_too_long);
    assert_eq!(decoded.map(|(frame, _)| parts(frame)), split_frame(bytes).map(parts));
    let (frame, length) = decoded?;
    assert_eq!(length, all.len() - bytes.len());
    assert!(matches!(Frame::parse(&all[..length - 1]), Ok(None)), "an incomplete frame");
    let mut encoded = Vec::new();
    frame::write_frame(&mut encoded, frame.kind, frame.flags, frame.stream_id, frame.payload);
    assert_eq!(split_frame(&mut &encoded[..]).map(parts), Some(parts(frame)));
    Some(frame)
}

/// Compares the HPACK decoder with the reference decoder on a series of header blocks, while the table size changes.
/// Each header list is also parsed as a request into the same [`Head`], and sent through our encoder.
///
/// The input is a series of blocks, each preceded by one byte for the table size and two bytes for its length.
pub fn hpack(data: &[u8]) {
    let mut choices = Choices(data);
    let (mut decoder, mut expected) = (Decoder::new(4096), Hpack::new(&STATIC_TABLE));
    let (mut encoder, mut peer) = (Encoder::new(), Hpack::new(&STATIC_TABLE));
    let (mut head, mut cookies) = (Head::default(), Vec::new());
    while !choices.0.is_empty() {
        if let Some(&limit) = [0, 40, 100, 256, 4096, 16_384].get(usize::from(choices.byte())) {
            decoder.set_max_table_size(limit);
            encoder.set_max_table_size(limit);
            (expected.limit, peer.limit) = (limit, limit);
        }
        let length = usize::from(choices.byte() % 8) << 8 | usize::from(choices.byte());
        let block = choices.bytes(length);
        let (mut headers, mut builder) = (Vec::new(), HeadBuilder::new(&mut head, &mut cookies, 64 * 1024));
        let decoded = decoder.decode(block, |name, value| {
            headers.push((name.to_vec(), value.to_vec()));
            builder.push_header(name, value);
        });
        assert_eq!(decoded.is_ok().then_some(&headers), expected.decode(block).as_ref());
        if decoded.is_err() {
            return;
        }
        if builder.finish(false).is_ok() {
            reference::check_request(&head, &headers);
        }
        // The accessors must not use spans of the previous request, even if this request is malformed.
        assert!(head.method().len() + head.path_and_query().len() <= head.len());

        headers.retain(|header: &Header| is_valid(header) && header.1.trim_ascii() == header.1);
        let mut encoded = Vec::new();
        encoder.encode_trailers(&reference::lines(&headers), &mut encoded);
        assert_eq!(peer.decode(&encoded), Some(headers));
        assert!(peer.table_size <= peer.limit, "the encoder ignores the table size of the peer");
    }
}
