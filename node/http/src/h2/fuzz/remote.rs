//! The remote end of a fuzzed HTTP/2 connection. It generates frames, records what they mean, and checks every frame
//! that the proxy sends against RFC 9113.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::LazyLock,
};

use super::{
    super::{
        frame::{self, *},
        hpack::STATIC_TABLE,
        mux::Peer,
    },
    decoders::{frame_content, split_frame},
};
use crate::fuzz::{
    choices::Choices,
    reference::{Header, Hpack},
};

/// Maximum length of a body that either side of a fuzzed HTTP/2 connection sends, in bytes.
pub(crate) const BODY_BYTES_MAX: usize = 300_000;
const INITIAL_WINDOW: i64 = 65_535;
const WINDOW_MAX: i64 = 0x7fff_ffff;

/// Returns the test body for an HTTP/2 stream. It differs between streams, so that bytes on the wrong stream or at the
/// wrong offset are detected.
pub(crate) fn body(stream_id: u32) -> &'static [u8] {
    static PATTERN: LazyLock<Vec<u8>> =
        LazyLock::new(|| (0..251).cycle().take(BODY_BYTES_MAX + 251).collect());
    &PATTERN[stream_id as usize % 251..][..BODY_BYTES_MAX]
}

/// The fuzzer's record of one direction of an HTTP/2 stream.
#[derive(Default)]
pub(crate) struct StreamHalf {
    pub(crate) header_lists: Vec<Vec<Header>>,
    pub(crate) body: Vec<u8>,
    pub(crate) has_ended: bool,
    pub(crate) is_reset: bool,
    /// The net change of a fuzzed HTTP/2 stream's flow-control window, in bytes: WINDOW_UPDATE increments minus DATA
    /// sent. The initial window is not included.
    credit: i64,
}

/// The fuzzer's record of everything that one side of an HTTP/2 connection has sent.
pub(crate) struct Sender {
    pub(crate) streams: BTreeMap<u32, StreamHalf>,
    /// The connection-level send window of one side of a fuzzed HTTP/2 connection, and the initial send window of its
    /// streams, in bytes.
    pub(crate) window: i64,
    initial_window: i64,
    frame_bytes_max: usize,
    hpack: Hpack,
    /// The stream ID, END_STREAM flag and bytes of an HTTP/2 header block whose final CONTINUATION frame has not been
    /// sent yet.
    unfinished: Option<(u32, bool, Vec<u8>)>,
}

impl Sender {
    fn new() -> Sender {
        Sender {
            streams: BTreeMap::new(),
            window: INITIAL_WINDOW,
            initial_window: INITIAL_WINDOW,
            frame_bytes_max: 16_384,
            hpack: Hpack::new(&STATIC_TABLE),
            unfinished: None,
        }
    }

    fn stream_window(&self, stream_id: u32) -> i64 {
        self.initial_window + self.streams.get(&stream_id).map_or(0, |stream| stream.credit)
    }

    /// Records an HTTP/2 frame sent by one side of a fuzzed connection in the fuzzer's model of that side. Returns
    /// `None` if the frame cannot be decoded.
    fn record(&mut self, frame: &Frame<'_>, receiver: &mut Sender) -> Option<()> {
        match frame.kind {
            DATA => {
                let stream = self.streams.entry(frame.stream_id).or_default();
                self.window -= frame.payload.len() as i64;
                stream.credit -= frame.payload.len() as i64;
                if !stream.has_ended && !stream.is_reset {
                    stream.body.extend_from_slice(frame_content(frame)?);
                    stream.has_ended = frame.has_flag(END_STREAM);
                }
            }
            HEADERS | CONTINUATION => {
                let first = (frame.stream_id, frame.has_flag(END_STREAM), Vec::new());
                self.unfinished.get_or_insert(first).2.extend_from_slice(frame_content(frame)?);
                if let Some((stream_id, end_stream, block)) =
                    self.unfinished.take_if(|_| frame.has_flag(END_HEADERS))
                {
                    let stream = self.streams.entry(stream_id).or_default();
                    stream.header_lists.push(self.hpack.decode(&block)?);
                    stream.has_ended |= end_stream;
                }
            }
            // A reset of a stream that was never opened has no effect on a later stream with that ID.
            RST_STREAM
                if self.streams.contains_key(&frame.stream_id)
                    || receiver.streams.contains_key(&frame.stream_id) =>
            {
                self.streams.entry(frame.stream_id).or_default().is_reset = true;
            }
            WINDOW_UPDATE if frame.stream_id == 0 => receiver.window += i64::from(read_u31(frame.payload)?),
            WINDOW_UPDATE => {
                receiver.streams.entry(frame.stream_id).or_default().credit +=
                    i64::from(read_u31(frame.payload)?);
            }
            SETTINGS => {
                for &[a, b, c, d, e, f] in frame.payload.as_chunks().0 {
                    let value = u32::from_be_bytes([c, d, e, f]);
                    match u16::from_be_bytes([a, b]) {
                        1 => receiver.hpack.limit = value as usize,
                        4 => receiver.initial_window = value.into(),
                        5 => receiver.frame_bytes_max = value as usize,
                        _ => {}
                    }
                }
            }
            _ => {}
        }
        Some(())
    }
}

/// The simulated client or upstream server at the other end of the proxy's fuzzed HTTP/2 connection.
pub(crate) struct RemotePeer {
    role: Peer,
    pub(crate) sent: Sender,
    pub(crate) received: Sender,
    /// Whether the simulated HTTP/2 peer has so far sent the proxy nothing that is a connection error.
    pub(super) is_conforming: bool,
    pub(super) has_sent_goaway: bool,
    /// The payloads of the PING frames that the simulated HTTP/2 peer has sent and the proxy has yet to acknowledge.
    pings_sent: VecDeque<Vec<u8>>,
    /// The HTTP/2 acknowledgement frames that the simulated peer has yet to send to the proxy.
    acks_due: VecDeque<Vec<u8>>,
}

impl RemotePeer {
    pub(super) fn new(role: Peer) -> RemotePeer {
        RemotePeer {
            role,
            sent: Sender::new(),
            received: Sender::new(),
            is_conforming: true,
            has_sent_goaway: false,
            pings_sent: VecDeque::new(),
            acks_due: VecDeque::new(),
        }
    }

    /// Records an HTTP/2 frame that the simulated peer sends to the proxy.
    pub(super) fn send(&mut self, frame: &Frame<'_>) {
        self.is_conforming &= self.sent.record(frame, &mut self.received).is_some();
        self.has_sent_goaway |= frame.kind == GOAWAY;
        if frame.kind == PING && !frame.has_flag(ACK) {
            self.pings_sent.push_back(frame.payload.to_vec());
        }
    }

    /// Validates and records the HTTP/2 frames that the simulated peer receives from the proxy.
    pub(super) fn receive(&mut self, mut bytes: &[u8]) {
        while let Some(frame) = split_frame(&mut bytes) {
            self.check(&frame);
            self.received.record(&frame, &mut self.sent).expect("the proxy sends valid header blocks");
            assert!(self.sent.window <= WINDOW_MAX && self.sent.stream_window(frame.stream_id) <= WINDOW_MAX);
            if matches!(frame.kind, HEADERS | CONTINUATION) && frame.has_flag(END_HEADERS) {
                assert!(self.received.hpack.table_size <= self.received.hpack.limit);
                let headers =
                    self.received.streams[&frame.stream_id].header_lists.last().expect("just recorded");
                let marker = (b"x-stream".to_vec(), frame.stream_id.to_string().into_bytes());
                assert!(
                    headers.contains(&marker),
                    "stream {} has the headers of another one",
                    frame.stream_id
                );
            }
        }
        assert!(
            bytes.is_empty() && self.received.unfinished.is_none(),
            "an incomplete frame or header block"
        );
    }

    fn check(&mut self, frame: &Frame<'_>) {
        let (proxy, length) = (&self.received, frame.payload.len());
        assert!(length <= proxy.frame_bytes_max && is_valid_length(frame.kind, frame.flags, length));
        let continued = proxy.unfinished.as_ref().map(|(stream_id, ..)| *stream_id);
        assert_eq!(continued, (frame.kind == CONTINUATION).then_some(frame.stream_id));
        let stream = proxy.streams.get(&frame.stream_id);
        if matches!(frame.kind, DATA | HEADERS) {
            assert!(stream.is_none_or(|stream| !stream.has_ended && !stream.is_reset), "a closed stream");
            assert!(
                self.sent.streams.get(&frame.stream_id).is_none_or(|stream| !stream.is_reset),
                "a reset stream"
            );
        }
        match frame.kind {
            DATA => {
                let window = proxy.window.min(proxy.stream_window(frame.stream_id));
                assert!(length == 0 || length as i64 <= window, "{length} bytes into a window of {window}");
                let stream =
                    stream.filter(|stream| !stream.header_lists.is_empty()).expect("headers come first");
                assert!(
                    body(frame.stream_id)[stream.body.len()..].starts_with(frame.payload),
                    "a corrupt body"
                );
            }
            WINDOW_UPDATE => assert_ne!(read_u31(frame.payload), Some(0)),
            PING if frame.has_flag(ACK) => {
                assert_eq!(self.pings_sent.pop_front().as_deref(), Some(frame.payload))
            }
            PING if !frame.has_flag(ACK) => self.acks_due.push_back(encode(PING, ACK, 0, frame.payload)),
            SETTINGS if !frame.has_flag(ACK) => self.acks_due.push_back(encode(SETTINGS, ACK, 0, &[])),
            _ => {}
        }
    }

    /// Whether the simulated peer is in the middle of sending a header block, so that any frame other than CONTINUATION
    /// would be an error.
    pub(super) fn is_in_header_block(&self) -> bool {
        self.sent.unfinished.is_some()
    }

    /// Returns the fuzzer's record of the frames sent by the HTTP/2 client, which is the side of the connection that
    /// opens streams.
    fn client(&self) -> &Sender {
        if self.role == Peer::Client { &self.sent } else { &self.received }
    }

    pub(super) fn next_stream(&self) -> u32 {
        let opened = self.client().streams.iter().rfind(|(_, stream)| !stream.header_lists.is_empty());
        opened.map_or(1, |(stream_id, _)| (stream_id + 1) | 1)
    }

    /// Returns the IDs of the streams that were opened and that the simulated remote peer has not reset.
    fn streams(&self) -> Vec<u32> {
        let opened = self.client().streams.iter().filter(|(_, stream)| !stream.header_lists.is_empty());
        let is_live =
            |stream_id: &u32| self.sent.streams.get(stream_id).is_none_or(|stream| !stream.is_reset);
        opened.map(|(stream_id, _)| *stream_id).filter(is_live).collect()
    }

    fn has_ended(&self, stream_id: u32) -> bool {
        self.sent.streams.get(&stream_id).is_some_and(|stream| stream.has_ended)
    }

    /// Generates the next frames that the simulated peer sends. Only frames with arbitrary raw content can cause a
    /// connection error; the others cause at worst a stream error.
    pub(super) fn generate(&mut self, choices: &mut Choices<'_>) -> Vec<u8> {
        let (kind, streams) = (choices.below(16), self.streams());
        let stream = (!streams.is_empty()).then(|| choices.pick(&streams));
        let increment = |choices: &mut Choices<'_>| choices.pick(&[1_u32, 100, 16_384, 70_000]).to_be_bytes();
        match (kind, stream.filter(|stream_id| !self.has_ended(*stream_id)), stream) {
            (0..3, ..) if self.role == Peer::Client => {
                let headers = request(self.next_stream(), choices);
                self.headers(self.next_stream(), &headers, choices.one_in(2), choices)
            }
            (0..3, Some(stream_id), _) => {
                self.headers(stream_id, &response(stream_id, choices), choices.one_in(4), choices)
            }
            (3..7, Some(stream_id), _) => {
                let length = choices.pick(&[5, 0, 1, 1000, 16_000, 16_000]);
                self.data(stream_id, length, choices.one_in(4), choices)
            }
            (7, Some(stream_id), _) => {
                let trailers = mutated(vec![header("x-trailer", &stream_id.to_string())], choices);
                self.headers(stream_id, &trailers, !choices.one_in(8), choices)
            }
            (8, _, Some(stream_id)) => encode(RST_STREAM, 0, stream_id, &[0, 0, 0, choices.byte() % 16]),
            (9, _, Some(stream_id)) => encode(WINDOW_UPDATE, 0, stream_id, &increment(choices)),
            (10, ..) => encode(WINDOW_UPDATE, 0, 0, &increment(choices)),
            (11, ..) => {
                let (id, value): (u8, u32) = match choices.below(3) {
                    0 => (4, choices.pick(&[0, 1, 100, 65_535, 1 << 20])),
                    1 => (1, choices.pick(&[0, 64, 4096, 65_536])),
                    _ => (5, choices.pick(&[16_384, 20_000, 1 << 20])),
                };
                encode(SETTINGS, 0, 0, &[&[0, id], &value.to_be_bytes()[..]].concat())
            }
            (12, ..) => encode(PING, 0, 0, &[choices.byte(); 8]),
            (15, ..) => {
                self.is_conforming = false;
                let (kind, flags, stream_id) = (choices.byte() % 11, choices.byte(), choices.byte() % 16);
                let length = choices.below(32);
                encode(kind, flags, stream_id.into(), choices.bytes(length))
            }
            _ => self.acks_due.pop_front().unwrap_or_default(),
        }
    }

    /// Encodes an HTTP/2 header list for the simulated peer, with the padding, priority and number of frames chosen by
    /// the fuzz input.
    pub(super) fn headers(
        &self,
        stream_id: u32,
        headers: &[Header],
        end_stream: bool,
        choices: &mut Choices<'_>,
    ) -> Vec<u8> {
        header_frames(stream_id, &self.sent.hpack.encode(headers, choices), end_stream, choices)
    }

    /// Encodes up to `length` more bytes of the simulated peer's body as HTTP/2 DATA, as far as the flow-control
    /// windows allow.
    pub(super) fn data(
        &self,
        stream_id: u32,
        length: usize,
        end_stream: bool,
        choices: &mut Choices<'_>,
    ) -> Vec<u8> {
        let window = usize::try_from(self.sent.window.min(self.sent.stream_window(stream_id))).unwrap_or(0);
        let rest =
            body(stream_id).get(self.sent.streams.get(&stream_id).map_or(0, |stream| stream.body.len())..);
        let rest = rest.unwrap_or_default();
        let data = &rest[..length.min(window).min(rest.len())];
        let flags = if end_stream { END_STREAM } else { 0 };
        match choices.pick(&[None, None, Some(0), Some(255)]).filter(|_| data.len() + 256 <= window) {
            None => encode(DATA, flags, stream_id, data),
            Some(padding) => encode(DATA, flags | PADDED, stream_id, &padded(data, padding)),
        }
    }

    /// Returns the HTTP/2 frames that end all open streams of the fuzzer's simulated remote peer.
    pub(super) fn end_streams(&self) -> Vec<u8> {
        let open = self.streams().into_iter().filter(|stream_id| !self.has_ended(*stream_id));
        open.flat_map(|stream_id| encode(DATA, END_STREAM, stream_id, &[])).collect()
    }

    /// Returns the HTTP/2 frames that unblock the fuzzed proxy: pending acknowledgements, and a WINDOW_UPDATE for every
    /// flow-control window that is below half its initial size.
    pub(super) fn unblock(&mut self) -> Vec<u8> {
        let streams =
            self.streams().into_iter().map(|stream_id| (stream_id, self.received.stream_window(stream_id)));
        let low =
            streams.chain([(0, self.received.window)]).filter(|(_, window)| *window < INITIAL_WINDOW / 2);
        let update = |(stream_id, window): (u32, i64)| {
            let increment = u32::try_from((INITIAL_WINDOW - window).min(WINDOW_MAX)).expect("31 bits");
            encode(WINDOW_UPDATE, 0, stream_id, &increment.to_be_bytes())
        };
        let updates: Vec<_> = low.map(update).collect();
        self.acks_due.drain(..).chain(updates).flatten().collect()
    }
}

pub(super) fn encode(kind: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::write_frame(&mut bytes, kind, flags, stream_id, payload);
    bytes
}

fn padded(content: &[u8], padding: u8) -> Vec<u8> {
    [&[padding], content, &[0; 255][..padding.into()]].concat()
}

/// Encodes a header block as a HEADERS frame, possibly followed by CONTINUATION frames.
pub(super) fn header_frames(
    stream_id: u32,
    block: &[u8],
    end_stream: bool,
    choices: &mut Choices<'_>,
) -> Vec<u8> {
    let form = choices.byte();
    let (first, rest) =
        block.split_at(if form & 1 == 0 { block.len() } else { choices.below(block.len() + 1) });
    let mut flags = form & (PADDED | PRIORITY_FLAG) | if end_stream { END_STREAM } else { 0 };
    flags |= if rest.is_empty() { END_HEADERS } else { 0 };
    let priority: &[u8] = if form & PRIORITY_FLAG == 0 { &[] } else { &[0, 0, 0, 0, 15] };
    let payload = [priority, first].concat();
    let mut bytes =
        encode(HEADERS, flags, stream_id, &if form & PADDED == 0 { payload } else { padded(&payload, 3) });
    let fragments = rest.chunks(rest.len().div_ceil(2).max(1));
    for (left, fragment) in (0..fragments.len()).rev().zip(fragments) {
        bytes.extend(encode(CONTINUATION, if left == 0 { END_HEADERS } else { 0 }, stream_id, fragment));
    }
    bytes
}

fn header(name: &str, value: &str) -> Header {
    (name.into(), value.into())
}

/// Generates the headers of an HTTP/2 request from the fuzz input `choices`. An input of only zeroes gives a valid
/// request.
pub(super) fn request(stream_id: u32, choices: &mut Choices<'_>) -> Vec<Header> {
    let headers = vec![
        header(":method", choices.pick(&["POST", "GET", "HEAD", "OPTIONS"])),
        header(":scheme", "http"),
        header(":authority", "a.test"),
        header(":path", &format!("/{stream_id}?a=b")),
        header("cookie", &format!("id={stream_id}")),
    ];
    mutated(headers, choices)
}

/// Generates the headers of an HTTP/2 response from the fuzz input `choices`. An input of only zeroes gives a valid
/// response.
pub(super) fn response(stream_id: u32, choices: &mut Choices<'_>) -> Vec<Header> {
    let status = choices.pick(&["200", "200", "404", "103", "100", "101", "204", "304"]);
    mutated(vec![header(":status", status), header("etag", &stream_id.to_string())], choices)
}

/// Mutates a header list for fuzzing by adding, removing or changing up to three headers. The result may be malformed.
fn mutated(mut headers: Vec<Header>, choices: &mut Choices<'_>) -> Vec<Header> {
    #[rustfmt::skip]
    const HEADERS: &[(&str, &str)] = &[
        ("content-length", "5"), ("content-length", "0"), ("content-length", "16000"), ("cookie", "b=2"), ("cookie", ""),
        ("host", "a.test:80"), ("host", "b.test"), ("te", "trailers"), ("connection", "close"), ("X-Upper", "1"),
        ("x-space", " 1"), (":method", "GE T"), (":method", "CONNECT"), (":path", "*"), (":protocol", "websocket"),
        (":status", "200"), ("accept", "*/*"),
    ];
    for _ in 0..choices.below(4) {
        let at = choices.below(headers.len() + 1);
        let (name, value) = choices.pick(HEADERS);
        let length = choices.below(24);
        match (choices.below(8), headers.get_mut(at)) {
            (4, Some(_)) => drop(headers.remove(at)),
            (5, Some(old)) => *old = header(name, value),
            (6, Some(old)) => old.1 = choices.bytes(length).to_vec(),
            (7, Some(old)) => old.0 = choices.bytes(length).to_vec(),
            _ => headers.push(header(name, value)),
        }
    }
    headers
}
