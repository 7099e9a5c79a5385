//! The unidirectional streams: both control streams, and the client's QPACK encoder and decoder streams (RFC 9114 §6.2).

use std::{
    cell::Cell,
    pin::pin,
    rc::Rc,
    task::{Context, Poll},
};

use bytes::Bytes;
use flotilla_http::h3::frames::{self, FrameReader, read_varint};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};

use super::error_code;

const CONTROL: u64 = 0;
const PUSH: u64 = 1;
const ENCODER: u64 = 2;
const DECODER: u64 = 3;

/// Maximum size of an HTTP/3 SETTINGS frame, in bytes. Known clients send about 30 bytes.
const SETTINGS_BYTES_MAX: u64 = 4096;
/// Maximum number of bytes to read at once from an HTTP/3 unidirectional stream.
const CHUNK_BYTES: usize = 4096;

/// The server's control stream. Its frames wait in a buffer while responses fill the connection's send window.
pub(super) struct ControlSender {
    stream: SendStream,
    unsent: Vec<u8>,
}

impl ControlSender {
    /// Opens the stream and queues SETTINGS. Only SETTINGS_MAX_FIELD_SECTION_SIZE differs from the defaults: there is no
    /// dynamic table, no server push and no extended CONNECT.
    pub(super) async fn open(
        connection: &Connection,
        header_list_bytes: u32,
    ) -> Result<Self, ConnectionError> {
        const MAX_FIELD_SECTION_SIZE: u64 = 6;
        let mut sender = Self { stream: connection.open_uni().await?, unsent: Vec::new() };
        let _closed = sender.stream.set_priority(1);
        frames::write_varint(CONTROL, &mut sender.unsent);
        sender.queue(frames::SETTINGS, &[MAX_FIELD_SECTION_SIZE, header_list_bytes.into()]);
        Ok(sender)
    }

    /// Announces that requests with this stream ID or a higher one will not be processed.
    pub(super) fn send_goaway(&mut self, stream_id: u64) {
        self.queue(frames::GOAWAY, &[stream_id]);
    }

    /// Makes the client acknowledge a packet, as a PING does, which quinn cannot send on demand. Clients ignore frames of a
    /// reserved type (RFC 9114 §7.2.8).
    pub(super) fn send_keepalive(&mut self) {
        const RESERVED: u64 = 0x21;
        if self.unsent.is_empty() {
            self.queue(RESERVED, &[]);
        }
    }

    fn queue(&mut self, kind: u64, fields: &[u64]) {
        let mut payload = Vec::new();
        fields.iter().for_each(|field| frames::write_varint(*field, &mut payload));
        frames::write_varint(kind, &mut self.unsent);
        frames::write_varint(payload.len() as u64, &mut self.unsent);
        self.unsent.append(&mut payload);
    }

    /// Writes the queued frames. The task is woken when more of them fit.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) {
        while !self.unsent.is_empty() {
            let Poll::Ready(Ok(written)) = pin!(self.stream.write(&self.unsent)).poll(cx) else { return };
            self.unsent.drain(..written);
        }
    }
}

/// Tracks which of the control, QPACK encoder and QPACK decoder streams the client has opened. Each is allowed once.
#[derive(Default)]
pub(super) struct ControlStreams([Cell<bool>; 3]);

/// An HTTP/3 connection error: the error code and the reason phrase.
type H3Error = (VarInt, &'static str);

/// Reads a client's unidirectional HTTP/3 stream to its end, and closes the connection on a protocol violation, unless
/// it is already closed.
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
        // A stream may end before its type is received.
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
        PUSH => return Err((error_code::STREAM_CREATION_ERROR, "client opened a push stream")),
        _ => {
            // RFC 9114 §9: unknown stream types are ignored. STOP_SENDING signals that the stream is not read.
            let _closed = stream.stop(error_code::STREAM_CREATION_ERROR);
            return Ok(());
        }
    };
    if control_streams.0[slot].replace(true) {
        return Err((error_code::STREAM_CREATION_ERROR, "duplicate control or QPACK stream"));
    }
    match kind {
        CONTROL => read_control_stream(stream, data).await?,
        ENCODER => read_encoder_stream(stream, data).await?,
        // The decoder stream is discarded, because responses do not use the dynamic table.
        _ => {
            while fill_buf(stream, data).await {
                data.clear();
            }
        }
    }
    Err((error_code::CLOSED_CRITICAL_STREAM, "critical stream closed"))
}

/// Reads from the QUIC stream into the buffer `data` until it holds at least one byte. Returns false if the stream has
/// ended or failed.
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
                    return Err((error_code::FRAME_UNEXPECTED, "unexpected frame on the control stream"));
                }
                (kind, true) if frames::RESERVED_H2_TYPES.contains(&kind) => {
                    return Err((error_code::FRAME_UNEXPECTED, "reserved HTTP/2 frame type"));
                }
                // Other frames are ignored. They concern priorities, or server push, which is never used.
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

/// Validates a SETTINGS payload (RFC 9114 §7.2.4). No setting changes what is sent, because responses do not use the
/// dynamic table.
fn validate_settings(mut settings: &[u8]) -> Result<(), H3Error> {
    let mut seen = Vec::new();
    while !settings.is_empty() {
        let mut next = || {
            let (number, length) = read_varint(settings)?;
            settings = &settings[length..];
            Some(number)
        };
        let (Some(id), Some(_)) = (next(), next()) else {
            return Err((error_code::FRAME_ERROR, "truncated SETTINGS frame"));
        };
        // Identifiers 2 to 5 are reserved, because HTTP/2 uses them.
        if seen.contains(&id) || (2..=5).contains(&id) {
            return Err((error_code::SETTINGS_ERROR, "duplicate or reserved setting"));
        }
        seen.push(id);
    }
    Ok(())
}

/// Reads the QPACK encoder stream. The dynamic table is disabled, so the only valid instruction sets its capacity to 0.
async fn read_encoder_stream(stream: &mut RecvStream, data: &mut Bytes) -> Result<(), H3Error> {
    /// The Set Dynamic Table Capacity instruction with a capacity of 0 (RFC 9204 §4.3.1).
    const SET_CAPACITY_ZERO: u8 = 0x20;
    while fill_buf(stream, data).await {
        if data.iter().any(|byte| *byte != SET_CAPACITY_ZERO) {
            return Err((error_code::QPACK_ENCODER_STREAM_ERROR, "QPACK dynamic table is disabled"));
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
            // SETTINGS_MAX_FIELD_SECTION_SIZE and a GREASE setting.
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
