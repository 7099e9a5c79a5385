use std::task::Waker;

use proptest::{collection::vec, prelude::*};
use tokio::io::ReadBuf;

use super::*;
use crate::h2::frame::{DATA, END_HEADERS, GOAWAY, HEADERS, RST_STREAM};

/// The type, flags and payload of an HTTP/2 frame in a test.
type TestFrame<'a> = (u8, u8, &'a [u8]);

const OK: TestFrame<'_> = (HEADERS, END_HEADERS, b"\x88");
const TWO_BYTES: TestFrame<'_> = (HEADERS, END_HEADERS, b"\x88\x0f\x0d\x012");
const HINTS: TestFrame<'_> = (HEADERS, END_HEADERS, b"\x08\x03103");
const MALFORMED: &str = "Malformed(Syntax)";

fn connection() -> ClientStreams {
    ClientStreams::new(Rc::default(), Rc::default())
}

/// Queues the headers of an HTTP/2 test request without END_STREAM, so that a body may follow.
fn send_request(streams: &mut ClientStreams, method: &str) -> Result<usize, HeadError> {
    let mut head = Head::default();
    head.parse_request(format!("{method} / HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes(), 4096).unwrap();
    streams.send_request(&head, PseudoOptions { is_secure: false, is_websocket: false }, false)
}

fn flush(streams: &mut ClientStreams) {
    streams.mux.mark_written(streams.mux.unsent().len());
}

fn recv_frame(
    streams: &mut ClientStreams,
    stream_id: u32,
    (kind, flags, payload): TestFrame<'_>,
) -> Result<(), H2Error> {
    streams.recv_frame(&Frame { kind, flags, stream_id, payload })
}

/// Reads as much of an HTTP/2 response as is available, and returns a text summary for test assertions.
fn read_response(streams: &mut ClientStreams, slot: usize) -> String {
    let (cx, mut head, mut summary) = (Context::from_waker(Waker::noop()), Head::default(), String::new());
    while head.status() < 200 {
        match streams.poll_head(slot, &cx, &mut head) {
            Poll::Pending => return summary + "waits",
            Poll::Ready(Err(error)) => return format!("{summary}{error:?}"),
            Poll::Ready(Ok(())) => summary += &format!("{} ", head.status()),
        }
    }
    loop {
        let mut buf = [0; 64];
        let mut body = ReadBuf::new(&mut buf);
        match streams.mux.poll_read(slot, &cx, &mut body) {
            Poll::Pending => return summary + "waits",
            Poll::Ready(Err(_)) => return summary + "breaks",
            Poll::Ready(Ok(())) if body.filled().is_empty() => return summary + "ends",
            Poll::Ready(Ok(())) => summary += &format!("{} ", String::from_utf8_lossy(body.filled())),
        }
    }
}

#[test]
fn a_complete_response_is_cancelled_only_if_its_stream_does_not_end() {
    let (body, end): (TestFrame<'_>, TestFrame<'_>) = ((DATA, 0, b"ab"), (DATA, END_STREAM, b""));
    // Returns a connection whose request on stream 1 has read `frames`, and has then been released.
    let released = |method, frames: &[TestFrame<'_>]| {
        let mut streams = connection();
        let slot = send_request(&mut streams, method).unwrap();
        assert!(
            streams.mux.poll_send_body(slot, &Context::from_waker(Waker::noop()), b"", Some(&[])).is_ready()
        );
        flush(&mut streams);
        frames.iter().for_each(|frame| recv_frame(&mut streams, 1, *frame).unwrap());
        read_response(&mut streams, slot);
        streams.release_stream(slot);
        streams
    };
    let is_cancelled = |streams: &ClientStreams| {
        streams.mux.unsent().starts_with(&[0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, 8])
    };
    assert!(is_cancelled(&released("POST", &[TWO_BYTES, (DATA, 0, b"a")])));
    assert!(is_cancelled(&released("POST", &[OK, body])));
    for (method, frames) in [
        ("POST", &[TWO_BYTES, body][..]),
        ("HEAD", &[TWO_BYTES][..]),
        ("POST", &[(HEADERS, END_HEADERS, &b"\x89"[..])][..]),
    ] {
        for last in [end, (HEADERS, END_HEADERS | END_STREAM, &b"\x00\x01a\x01b"[..])] {
            let mut streams = released(method, frames);
            streams.mux.cancel_overdue();
            recv_frame(&mut streams, 1, last).unwrap();
            assert!(streams.mux.unsent().is_empty() && !streams.mux.has_streams());
            assert_eq!(send_request(&mut streams, method), Ok(0), "the slot is free again");
        }
        let [mut late, mut stray, mut full] = [(); 3].map(|()| released(method, frames));
        (0..2).for_each(|_| late.mux.cancel_overdue());
        recv_frame(&mut stray, 1, body).unwrap();
        full.mux.peer_streams_max = 1;
        send_request(&mut full, method).unwrap();
        assert_eq!([&late, &stray, &full].map(is_cancelled), [true; 3]);
    }
}

#[test]
fn frames_on_one_stream_do_not_affect_the_next_stream() {
    let final_headers = |block| (HEADERS, END_HEADERS | END_STREAM, block);
    let (part, last): (TestFrame<'_>, TestFrame<'_>) = ((DATA, 0, b"a"), (DATA, END_STREAM, b"b"));
    let cases: &[(&str, &[TestFrame<'_>], &str)] = &[
        ("POST", &[HINTS, HINTS, TWO_BYTES, part, last], "103 103 200 ab ends"),
        ("POST", &[OK, part, final_headers(&b"\x00\x01a\x01b"[..])], "200 a ends"),
        // A server that does not want the rest of the request.
        ("POST", &[OK, last, (RST_STREAM, 0, &[0; 4])], "200 b ends"),
        ("POST", &[OK, part, (RST_STREAM, 0, &[0; 4])], "200 a breaks"),
        ("POST", &[(RST_STREAM, 0, &[0, 0, 0, 7])], "Refused"),
        // Error codes have 32 bits: this one is unknown, and not REFUSED_STREAM.
        ("POST", &[(RST_STREAM, 0, &[0x80, 0, 0, 7])], "Stale"),
        ("POST", &[(RST_STREAM, 0, &[0, 0, 0, 2]), OK, last], "Stale"),
        ("POST", &[(RST_STREAM, 0, &[0, 0, 0, 13])], "Http1Required { is_unprocessed: true }"),
        ("POST", &[TWO_BYTES, last], "200 breaks"),
        ("POST", &[TWO_BYTES, part, part, last], "200 aa breaks"),
        ("POST", &[OK, last, last, OK], "200 b ends"),
        ("POST", &[OK, part, OK], "200 a breaks"),
        ("HEAD", &[final_headers(TWO_BYTES.2)], "200 ends"),
        ("POST", &[final_headers(TWO_BYTES.2)], MALFORMED),
        ("POST", &[final_headers(HINTS.2)], MALFORMED),
        ("POST", &[(HEADERS, END_HEADERS, b"\x08\x03101")], MALFORMED),
        ("POST", &[final_headers(b"\x88\x88")], MALFORMED),
        ("POST", &[final_headers(b"")], MALFORMED),
        ("POST", &[part, OK], MALFORMED),
    ];
    for (method, frames, expected) in cases {
        let mut streams = connection();
        let slots = [*method, "POST"].map(|method| send_request(&mut streams, method).unwrap());
        flush(&mut streams);
        frames.iter().for_each(|frame| recv_frame(&mut streams, 1, *frame).unwrap());
        [OK, last].into_iter().for_each(|frame| recv_frame(&mut streams, 3, frame).unwrap());
        assert_eq!(
            slots.map(|slot| read_response(&mut streams, slot)),
            [*expected, "200 b ends"],
            "{frames:?}"
        );
    }
}

#[test]
fn a_request_is_unprocessed_only_if_it_is_unsent_or_goaway_excludes_it() {
    let mut streams = connection();
    flush(&mut streams);
    let slots = ["POST"; 2].map(|method| send_request(&mut streams, method).unwrap());
    streams.mux.mark_written(1);
    streams.mux.abort_streams();
    assert_eq!(slots.map(|slot| read_response(&mut streams, slot)), ["Stale", "Unprocessed"]);

    let mut streams = connection();
    let slots = ["POST"; 3].map(|method| send_request(&mut streams, method).unwrap());
    flush(&mut streams);
    recv_frame(&mut streams, 0, (GOAWAY, 0, &[0, 0, 0, 1, 0, 0, 0, 0])).unwrap();
    assert_eq!(slots.map(|slot| read_response(&mut streams, slot)), ["waits", "Unprocessed", "Unprocessed"]);
    assert_eq!(send_request(&mut streams, "GET"), Err(HeadError::Unprocessed));
}

#[test]
fn a_connection_accepts_no_request_after_its_last_stream_id() {
    let mut streams = ClientStreams { next_stream_id: STREAM_ID_MAX, ..connection() };
    assert_eq!(
        [send_request(&mut streams, "GET"), send_request(&mut streams, "GET")],
        [Ok(0), Err(HeadError::Unprocessed)]
    );
}

#[test]
fn an_endpoint_that_sends_without_reading_cannot_exhaust_memory() {
    let mut streams = connection();
    let slot = send_request(&mut streams, "GET").unwrap();
    (0..1000).for_each(|_| recv_frame(&mut streams, 1, HINTS).unwrap());
    assert_eq!(read_response(&mut streams, slot), "103 ".repeat(INTERIM_RESPONSES_MAX) + MALFORMED);
    let pinged = (0..100_000).try_for_each(|_| recv_frame(&mut streams, 0, (PING, 0, &[0; 8])));
    assert_eq!(pinged, Err(Reason::ENHANCE_YOUR_CALM.into()));
}

proptest! {
    /// Tests that the HTTP/2 client neither panics nor leaks a stream when it receives almost valid frames in any
    /// order, while requests are started and released.
    #[test]
    fn arbitrary_frames_cause_no_panic_and_leak_no_stream(
        steps in vec((0_u8..16, any::<u8>(), 0_u32..12, vec(0_u8..9, 0..9)), 0..80),
    ) {
        let (mut streams, mut slots) = (connection(), Vec::new());
        for (kind, flags, stream_id, noise) in steps {
            match kind {
                10..12 => slots.extend(send_request(&mut streams, "POST")),
                12 if !slots.is_empty() => {
                    let slot = slots.remove(usize::from(flags) % slots.len());
                    read_response(&mut streams, slot);
                    streams.release_stream(slot);
                }
                12.. => drop(recv_frame(&mut streams, stream_id | 1, (HEADERS, END_HEADERS | flags & END_STREAM, OK.2))),
                _ => drop(recv_frame(&mut streams, stream_id, (kind, flags, &noise))),
            }
            flush(&mut streams);
        }
        slots.into_iter().for_each(|slot| streams.release_stream(slot));
        prop_assert!(!streams.mux.has_streams());
    }
}
