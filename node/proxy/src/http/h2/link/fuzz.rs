//! Fuzz target for an HTTP/2 connection to a target.

use std::{
    collections::HashMap,
    ops::DerefMut,
    rc::Rc,
    task::{Context, Poll, ready},
};

use super::calls::Calls;
use crate::{
    fuzz::{
        Choices,
        reference::{Header, headers_of, is_valid},
    },
    http::{
        h2::{
            frame::{Fault, Frame},
            fuzz::{
                connection::{Local, Task, header_lines, run},
                remote::Remote,
            },
            hpack::Manner,
            mux::{Mux, Peer},
        },
        head::Head,
    },
};

/// Sends any series of requests on one connection; see [`connection`](crate::http::h2::fuzz::connection) for what is
/// checked.
pub fn h2_client(data: &[u8]) {
    let calls = || Calls::new(Rc::default(), Rc::default());
    run(|| Client { calls: calls(), response: Head::default(), heads_read: HashMap::new() }, Choices(data));
}

struct Client {
    calls: Calls,
    /// One head for all responses, so that each one finds the previous one there.
    response: Head,
    /// How many interim and final responses each stream has read.
    heads_read: HashMap<u32, usize>,
}

impl Local for Client {
    const REMOTE: Peer = Peer::Endpoint;

    fn mux(&mut self) -> impl DerefMut<Target = Mux> {
        &mut self.calls.mux
    }

    fn receive(&mut self, frame: &Frame<'_>, _: &Remote) -> Result<Option<usize>, Fault> {
        self.calls.take(frame).map(|()| None)
    }

    fn open(&mut self, number: u32, choices: &mut Choices<'_>) -> Option<usize> {
        let method = choices.pick(&["POST", "POST", "POST", "HEAD"]);
        let text = format!("{method} / HTTP/1.1\r\nHost: a.test\r\n{}\r\n", header_lines(number, choices));
        let mut head = Head::default();
        head.parse_request(text.as_bytes(), usize::MAX).expect("a valid request");
        self.calls.ask(&head, Manner { is_secure: false, is_websocket: false }, false).ok()
    }

    fn poll_response(&mut self, task: &Task, remote: &Remote, _: &mut Choices<'_>) -> Poll<bool> {
        let cx = Context::from_waker(&task.waker);
        while ready!(self.calls.poll_head(task.slot, &cx, &mut self.response)).is_ok() {
            let read = self.heads_read.entry(task.number).or_default();
            check_response(&self.response, &remote.sent.streams[&task.number].header_lists[*read]);
            *read += 1;
            if self.response.status() >= 200 {
                return Poll::Ready(true);
            }
        }
        Poll::Ready(false)
    }

    fn close(&mut self, slot: usize) {
        self.calls.leave(slot);
    }
}

/// Checks that a response has the status and headers that were sent, and that they are safe to write in HTTP/1.1.
fn check_response(head: &Head, sent: &[Header]) {
    assert_eq!(sent[0], (b":status".to_vec(), head.status().to_string().into_bytes()));
    // Lengths are merged, and added to an empty response.
    let comparable = |headers: &[Header]| -> Vec<Header> {
        let kept = headers.iter().filter(|(name, _)| name != b"content-length");
        kept.map(|(name, value)| (name.clone(), value.trim_ascii().to_vec())).collect()
    };
    let headers = headers_of(head);
    assert_eq!(comparable(&headers), comparable(&sent[1..]));
    assert!(headers.iter().all(is_valid) && head.iter().all(|header| !header.tag.is_of_http1()));
}
