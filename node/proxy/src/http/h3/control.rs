//! Streams of a client that carry no requests: its settings, and instructions for the compression (RFC 9114 §6.2).

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use quinn::{Connection, RecvStream, VarInt};

use super::{
    error_code,
    frames::{self, FrameReader, read_varint},
};

const CONTROL: u64 = 0;
const PUSH: u64 = 1;
const ENCODER: u64 = 2;
const DECODER: u64 = 3;

/// Largest SETTINGS frame, in bytes. Known ones have about thirty.
const SETTINGS_BYTES_MAX: u64 = 4096;
/// Largest piece that is taken from a stream at once, in bytes.
const CHUNK_BYTES: usize = 4096;

/// The streams that a client may open only once.
#[derive(Default)]
pub(super) struct ControlStreams([Cell<bool>; 3]);

/// Why the connection must end: the code, and a text for those who look for the reason.
type H3Error = (VarInt, &'static str);

/// Reads one stream to its end, and closes the connection if the client breaks a rule there. If the connection has ended
/// already, that changes nothing.
pub(super) async fn read_uni_stream(
    mut stream: RecvStream,
    connection: Connection,
    control_streams: Rc<ControlStreams>,
) {
    let mut data = Bytes::new();
    if let Err((code, reason)) = dispatch_stream(&mut stream, &mut data, &control_streams).await {
        connection.close(code, reason.as_bytes());
    }
}

async fn dispatch_stream(
    stream: &mut RecvStream,
    data: &mut Bytes,
    control_streams: &ControlStreams,
) -> Result<(), H3Error> {
    let mut start = Vec::new();
    let kind = loop {
        // A stream may end before it has a kind.
        if !fill_buf(stream, data).await {
            return Ok(());
        }
        start.push(data.split_to(1)[0]);
        if let Some((kind, _)) = read_varint(&start) {
            break kind;
        }
    };
    let slot = match kind {
        CONTROL => 0,
        ENCODER => 1,
        DECODER => 2,
        PUSH => return Err((error_code::STREAM_CREATION_ERROR, "a client cannot push")),
        _ => {
            // RFC 9114 §9: what is unknown is left alone. The client hears that nobody reads it.
            let _closed = stream.stop(error_code::STREAM_CREATION_ERROR);
            return Ok(());
        }
    };
    if control_streams.0[slot].replace(true) {
        return Err((error_code::STREAM_CREATION_ERROR, "a second stream of a kind that there is once"));
    }
    match kind {
        CONTROL => read_control_stream(stream, data).await?,
        ENCODER => read_encoder_stream(stream, data).await?,
        // With an empty table there is nothing that the client could tell of it.
        _ => {
            while fill_buf(stream, data).await {
                data.clear();
            }
        }
    }
    Err((error_code::CLOSED_CRITICAL_STREAM, "a stream has ended that the connection needs"))
}

/// Waits for bytes. False: there are no more.
async fn fill_buf(stream: &mut RecvStream, data: &mut Bytes) -> bool {
    while data.is_empty() {
        match stream.read_chunk(CHUNK_BYTES, true).await {
            Ok(Some(chunk)) => *data = chunk.bytes,
            Ok(None) | Err(_) => return false,
        }
    }
    true
}

async fn read_control_stream(stream: &mut RecvStream, data: &mut Bytes) -> Result<(), H3Error> {
    let (mut frames, mut has_first_frame, mut payload) = (FrameReader::default(), false, Vec::new());
    while fill_buf(stream, data).await {
        if frames.payload_left == 0 {
            if !frames.read_header(data) {
                continue;
            }
            match (frames.kind, std::mem::replace(&mut has_first_frame, true)) {
                (frames::SETTINGS, false) if frames.payload_left <= SETTINGS_BYTES_MAX => {}
                (frames::SETTINGS, false) => return Err((error_code::EXCESSIVE_LOAD, "too many settings")),
                (_, false) => return Err((error_code::MISSING_SETTINGS, "the first frame is not SETTINGS")),
                (frames::SETTINGS | frames::DATA | frames::HEADERS | frames::PUSH_PROMISE, true) => {
                    return Err((error_code::FRAME_UNEXPECTED, "a frame where it cannot be"));
                }
                (kind, true) if frames::RESERVED_H2_TYPES.contains(&kind) => {
                    return Err((error_code::FRAME_UNEXPECTED, "a frame of HTTP/2"));
                }
                // A client says with these what it thinks of pushes, which there are none of, and of priorities.
                (_, true) => {}
            }
        }
        let chunk = frames.take_payload(data, usize::MAX);
        if frames.kind == frames::SETTINGS {
            payload.extend_from_slice(&chunk);
            if frames.payload_left == 0 {
                validate_settings(&payload)?;
            }
        }
    }
    Ok(())
}

/// Checks settings (RFC 9114 §7.2.4). None of them changes what is sent: responses use no table.
fn validate_settings(mut settings: &[u8]) -> Result<(), H3Error> {
    let mut seen = Vec::new();
    while !settings.is_empty() {
        let mut next = || {
            let (number, length) = read_varint(settings)?;
            settings = &settings[length..];
            Some(number)
        };
        let (Some(id), Some(_)) = (next(), next()) else {
            return Err((error_code::FRAME_ERROR, "a setting breaks off"));
        };
        // These belong to HTTP/2.
        if seen.contains(&id) || (2..=5).contains(&id) {
            return Err((error_code::SETTINGS_ERROR, "a setting that cannot be there"));
        }
        seen.push(id);
    }
    Ok(())
}

/// Reads instructions for the table. It has no room, so the only one that can be right says just that.
async fn read_encoder_stream(stream: &mut RecvStream, data: &mut Bytes) -> Result<(), H3Error> {
    /// RFC 9204 §4.3.1: the capacity becomes 0.
    const SET_CAPACITY_ZERO: u8 = 0x20;
    while fill_buf(stream, data).await {
        if data.iter().any(|byte| *byte != SET_CAPACITY_ZERO) {
            return Err((error_code::QPACK_ENCODER_STREAM_ERROR, "a table that was not offered"));
        }
        data.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_must_be_complete_pairs_with_unique_ids() {
        for (settings, want) in [
            (&[][..], None),
            // The largest list of fields, and a setting that means nothing.
            (&[6, 0x44, 0, 0x21, 9], None),
            (&[6, 1, 6, 1], Some(error_code::SETTINGS_ERROR)),
            (&[4, 1], Some(error_code::SETTINGS_ERROR)),
            (&[6], Some(error_code::FRAME_ERROR)),
            (&[6, 0x44], Some(error_code::FRAME_ERROR)),
        ] {
            assert_eq!(validate_settings(settings).err().map(|(code, _)| code), want, "{settings:x?}");
        }
    }
}
