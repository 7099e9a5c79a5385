use std::task::Waker;

use proptest::{collection::vec, prelude::*};
use tokio::io::ReadBuf;

use super::*;
use crate::http::h2::frame::{DATA, END_HEADERS, GOAWAY, HEADERS, RST_STREAM};

/// The kind, flags and payload of a frame.
type Sent<'a> = (u8, u8, &'a [u8]);

const OK: Sent<'_> = (HEADERS, END_HEADERS, b"\x88");
const TWO_BYTES: Sent<'_> = (HEADERS, END_HEADERS, b"\x88\x0f\x0d\x012");
const HINTS: Sent<'_> = (HEADERS, END_HEADERS, b"\x08\x03103");
const MALFORMED: &str = "Malformed(Syntax)";

fn connection() -> Calls {
    Calls::new(Rc::default(), Rc::default())
}

/// Lays out a request whose body has not ended.
fn ask(calls: &mut Calls, method: &str) -> Result<usize, HeadError> {
    let mut head = Head::default();
    head.parse_request(format!("{method} / HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes(), 4096).unwrap();
    calls.ask(&head, Manner { is_secure: false, is_websocket: false }, false)
}

fn flush(calls: &mut Calls) {
    calls.mux.sent(calls.mux.unsent().len());
}

fn take(calls: &mut Calls, number: u32, (kind, flags, payload): Sent<'_>) -> Result<(), Fault> {
    calls.take(&Frame { kind, flags, number, payload })
}

/// All that a request can read now, in words.
fn heard(calls: &mut Calls, place: usize) -> String {
    let (cx, mut head, mut words) = (Context::from_waker(Waker::noop()), Head::default(), String::new());
    while head.status() < 200 {
        match calls.poll_head(place, &cx, &mut head) {
            Poll::Pending => return words + "waits",
            Poll::Ready(Err(error)) => return format!("{words}{error:?}"),
            Poll::Ready(Ok(())) => words += &format!("{} ", head.status()),
        }
    }
    loop {
        let mut room = [0; 64];
        let mut body = ReadBuf::new(&mut room);
        match calls.mux.poll_read(place, &cx, &mut body) {
            Poll::Pending => return words + "waits",
            Poll::Ready(Err(_)) => return words + "breaks",
            Poll::Ready(Ok(())) if body.filled().is_empty() => return words + "ends",
            Poll::Ready(Ok(())) => words += &format!("{} ", String::from_utf8_lossy(body.filled())),
        }
    }
}

#[test]
fn whatever_comes_on_one_stream_leaves_the_next_one_whole() {
    let whole = |list| (HEADERS, END_HEADERS | END_STREAM, list);
    let (part, last): (Sent<'_>, Sent<'_>) = ((DATA, 0, b"a"), (DATA, END_STREAM, b"b"));
    let cases: &[(&str, &[Sent<'_>], &str)] = &[
        ("POST", &[HINTS, HINTS, TWO_BYTES, part, last], "103 103 200 ab ends"),
        ("POST", &[OK, part, whole(&b"\x00\x01a\x01b"[..])], "200 a ends"),
        // A server that does not want the rest of the request.
        ("POST", &[OK, last, (RST_STREAM, 0, &[0; 4])], "200 b ends"),
        ("POST", &[OK, part, (RST_STREAM, 0, &[0; 4])], "200 a breaks"),
        ("POST", &[(RST_STREAM, 0, &[0, 0, 0, 7])], "Refused"),
        ("POST", &[(RST_STREAM, 0, &[0, 0, 0, 2]), OK, last], "Stale"),
        ("POST", &[(RST_STREAM, 0, &[0, 0, 0, 13])], "Http1Required { is_unprocessed: true }"),
        ("POST", &[TWO_BYTES, last], "200 breaks"),
        ("POST", &[TWO_BYTES, part, part, last], "200 aa breaks"),
        ("POST", &[OK, last, last, OK], "200 b ends"),
        ("POST", &[OK, part, OK], "200 a breaks"),
        ("HEAD", &[whole(TWO_BYTES.2)], "200 ends"),
        ("POST", &[whole(TWO_BYTES.2)], MALFORMED),
        ("POST", &[whole(HINTS.2)], MALFORMED),
        ("POST", &[(HEADERS, END_HEADERS, b"\x08\x03101")], MALFORMED),
        ("POST", &[whole(b"\x88\x88")], MALFORMED),
        ("POST", &[whole(b"")], MALFORMED),
        ("POST", &[part, OK], MALFORMED),
    ];
    for (method, frames, expected) in cases {
        let mut calls = connection();
        let places = [*method, "POST"].map(|method| ask(&mut calls, method).unwrap());
        flush(&mut calls);
        frames.iter().for_each(|frame| take(&mut calls, 1, *frame).unwrap());
        [OK, last].into_iter().for_each(|frame| take(&mut calls, 3, frame).unwrap());
        assert_eq!(places.map(|place| heard(&mut calls, place)), [*expected, "200 b ends"], "{frames:?}");
    }
}

#[test]
fn a_request_is_unseen_only_if_no_byte_of_it_has_left_or_the_endpoint_says_so() {
    let mut calls = connection();
    flush(&mut calls);
    let places = ["POST"; 2].map(|method| ask(&mut calls, method).unwrap());
    calls.mux.sent(1);
    calls.mux.end();
    assert_eq!(places.map(|place| heard(&mut calls, place)), ["Stale", "Unseen"]);

    let mut calls = connection();
    let places = ["POST"; 3].map(|method| ask(&mut calls, method).unwrap());
    flush(&mut calls);
    take(&mut calls, 0, (GOAWAY, 0, &[0, 0, 0, 1, 0, 0, 0, 0])).unwrap();
    assert_eq!(places.map(|place| heard(&mut calls, place)), ["waits", "Unseen", "Unseen"]);
    assert_eq!(ask(&mut calls, "GET"), Err(HeadError::Unseen));
}

#[test]
fn a_connection_takes_no_request_behind_its_last_number() {
    let mut calls = Calls { next: NUMBER_MAX, ..connection() };
    assert_eq!([ask(&mut calls, "GET"), ask(&mut calls, "GET")], [Ok(0), Err(HeadError::Unseen)]);
}

#[test]
fn an_endpoint_that_only_talks_fills_no_memory() {
    let mut calls = connection();
    let place = ask(&mut calls, "GET").unwrap();
    (0..1000).for_each(|_| take(&mut calls, 1, HINTS).unwrap());
    assert_eq!(heard(&mut calls, place), "103 ".repeat(UNREAD_MAX) + MALFORMED);
    let pinged = (0..100_000).try_for_each(|_| take(&mut calls, 0, (PING, 0, &[0; 8])));
    assert_eq!(pinged, Err(Reason::ENHANCE_YOUR_CALM.into()));
}

proptest! {
    /// Frames that are nearly right, in any order, while requests come and go.
    #[test]
    fn nothing_that_an_endpoint_sends_panics_or_leaves_a_stream_behind(
        steps in vec((0_u8..16, any::<u8>(), 0_u32..12, vec(0_u8..9, 0..9)), 0..80),
    ) {
        let (mut calls, mut places) = (connection(), Vec::new());
        for (kind, flags, number, noise) in steps {
            match kind {
                10..12 => places.extend(ask(&mut calls, "POST")),
                12 if !places.is_empty() => {
                    let place = places.remove(usize::from(flags) % places.len());
                    heard(&mut calls, place);
                    calls.leave(place);
                }
                12.. => drop(take(&mut calls, number | 1, (HEADERS, END_HEADERS | flags & END_STREAM, OK.2))),
                _ => drop(take(&mut calls, number, (kind, flags, &noise))),
            }
            flush(&mut calls);
        }
        places.into_iter().for_each(|place| calls.leave(place));
        prop_assert!(!calls.mux.has_streams());
    }
}
