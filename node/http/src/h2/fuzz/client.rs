//! Fuzz target for the HTTP/2 client.

use std::{
    collections::HashMap,
    ops::DerefMut,
    rc::Rc,
    task::{Context, Poll, ready},
};

use crate::{
    fuzz::{
        choices::Choices,
        reference::{Header, headers_of, is_valid},
    },
    h2::{
        client::ClientStreams,
        frame::{Frame, H2Error},
        fuzz::{
            connection::{LocalPeer, Task, header_lines, run},
            remote::RemotePeer,
        },
        hpack::PseudoOptions,
        mux::{Mux, Peer},
    },
    head::Head,
};

/// Fuzz target for the HTTP/2 client: sends an arbitrary series of requests on one connection. See
/// [`connection`](crate::h2::fuzz::connection) for what is checked.
pub fn h2_client(data: &[u8]) {
    let streams = || ClientStreams::new(Rc::default(), Rc::default());
    run(
        || Client { streams: streams(), response: Head::default(), heads_read: HashMap::new() },
        Choices(data),
    );
}

struct Client {
    streams: ClientStreams,
    /// The buffer into which the fuzzed HTTP/2 client parses response heads. It is reused for all responses, to detect
    /// data left over from the previous one.
    response: Head,
    /// Number of interim and final responses that the fuzzed HTTP/2 client has read on each stream.
    heads_read: HashMap<u32, usize>,
}

impl LocalPeer for Client {
    const REMOTE: Peer = Peer::Endpoint;

    fn mux(&mut self) -> impl DerefMut<Target = Mux> {
        &mut self.streams.mux
    }

    fn receive(&mut self, frame: &Frame<'_>, _: &RemotePeer) -> Result<Option<usize>, H2Error> {
        self.streams.recv_frame(frame).map(|()| None)
    }

    fn open(&mut self, stream_id: u32, choices: &mut Choices<'_>) -> Option<usize> {
        let method = choices.pick(&["POST", "POST", "POST", "HEAD"]);
        let text = format!("{method} / HTTP/1.1\r\nHost: a.test\r\n{}\r\n", header_lines(stream_id, choices));
        let mut head = Head::default();
        head.parse_request(text.as_bytes(), usize::MAX).expect("a valid request");
        self.streams.send_request(&head, PseudoOptions { is_secure: false, is_websocket: false }, false).ok()
    }

    fn poll_response(&mut self, task: &Task, remote: &RemotePeer, _: &mut Choices<'_>) -> Poll<bool> {
        let cx = Context::from_waker(&task.waker);
        while ready!(self.streams.poll_head(task.slot, &cx, &mut self.response)).is_ok() {
            let read = self.heads_read.entry(task.stream_id).or_default();
            check_response(&self.response, &remote.sent.streams[&task.stream_id].header_lists[*read]);
            *read += 1;
            if self.response.status() >= 200 {
                return Poll::Ready(true);
            }
        }
        Poll::Ready(false)
    }

    fn close(&mut self, slot: usize) {
        self.streams.release_stream(slot);
    }
}

/// Checks that a response parsed by the fuzzed HTTP/2 client has the status and headers in `sent`, and that they are
/// safe to write in HTTP/1.1.
fn check_response(head: &Head, sent: &[Header]) {
    assert_eq!(sent[0], (b":status".to_vec(), head.status().to_string().into_bytes()));
    // Lengths are merged, and added to an empty response.
    let comparable = |headers: &[Header]| -> Vec<Header> {
        let kept = headers.iter().filter(|(name, _)| name != b"content-length");
        kept.map(|(name, value)| (name.clone(), value.trim_ascii().to_vec())).collect()
    };
    let headers = headers_of(head);
    assert_eq!(comparable(&headers), comparable(&sent[1..]));
    assert!(headers.iter().all(is_valid) && head.iter().all(|header| !header.kind.is_connection_specific()));
}
