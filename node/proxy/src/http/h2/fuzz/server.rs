//! Fuzz target for an HTTP/2 connection of a client.

use std::{cell::RefCell, collections::HashMap, ops::DerefMut, rc::Rc, task::Poll};

use h2::Reason;

use super::{
    super::{
        frame::{Fault, Frame, is_sized},
        mux::{Mux, Peer},
        receive::{Begun, Event, Receiver},
        stream::StreamIo,
    },
    connection::{Local, Task, header_lines, run},
    remote::{Remote, body},
};
use crate::{
    config::Http2Limits,
    fuzz::{Choices, reference::check_request},
    http::{connection::Client, forward::Parts, head::Head},
    worker::buffers::Spares,
};

/// Serves any series of requests on one connection; see [`connection`](super::connection) for what is checked.
pub fn h2_server(data: &[u8]) {
    let mut choices = Choices(data);
    let limits = Http2Limits {
        streams: choices.pick(&[100, 1, 3]),
        stream_window_bytes: choices.pick(&[65_536, 1 << 20, 16_384]),
        connection_window_bytes: choices.pick(&[65_536, 1 << 20, 16_384]),
        header_list_bytes: choices.pick(&[65_536, 300]),
        ..Http2Limits::default()
    };
    run(|| Server::new(limits), choices);
}

/// The parts of a client's connection that do no I/O, put together as `Session` does.
pub(super) struct Server {
    receiver: Receiver,
    mux: Rc<RefCell<Mux>>,
    pool: Spares<Parts>,
    /// The valid requests in progress, by the slot of their stream.
    pub(super) requests: HashMap<usize, (StreamIo, Box<Parts>)>,
}

impl Server {
    pub(super) fn new(limits: Http2Limits) -> Server {
        let mux = Rc::new(RefCell::new(Mux::new(Peer::Client, limits, Rc::default())));
        Server { receiver: Receiver::new(limits), mux, pool: Spares::default(), requests: HashMap::new() }
    }

    /// Handles a frame. Returns the slot of the stream if the frame begins a valid request.
    pub(super) fn take(&mut self, frame: &Frame<'_>) -> Result<Option<usize>, Fault> {
        if !is_sized(frame.kind, frame.flags, frame.payload.len()) {
            return Err(Reason::FRAME_SIZE_ERROR.into());
        }
        let event = self.receiver.take(frame, &mut self.mux.borrow_mut(), &self.pool);
        match event {
            Ok(Event::Request(begun)) => Ok(self.start(begun)),
            Ok(_) => Ok(None),
            Err(Fault::Stream(number, reason)) => self.mux.borrow_mut().fault(number, reason).map(|()| None),
            Err(fault @ Fault::Connection(_)) => Err(fault),
        }
    }

    fn start(&mut self, begun: Begun) -> Option<usize> {
        let io = StreamIo::new(&self.mux, &begun);
        if begun.taken.is_err() {
            io.refuse(Reason::PROTOCOL_ERROR);
            self.pool.give(begun.parts);
            return None;
        }
        self.requests.insert(begun.place, (io, begun.parts));
        Some(begun.place)
    }
}

impl Local for Server {
    const REMOTE: Peer = Peer::Client;

    fn mux(&mut self) -> impl DerefMut<Target = Mux> {
        self.mux.borrow_mut()
    }

    fn receive(&mut self, frame: &Frame<'_>, remote: &Remote) -> Result<Option<usize>, Fault> {
        let Some(slot) = self.take(frame)? else { return Ok(None) };
        let sent = remote.sent.streams[&frame.number].header_lists.last().expect("a valid header block");
        check_request(&self.requests[&slot].1.request, sent);
        Ok(Some(slot))
    }

    fn open(&mut self, _: u32, _: &mut Choices<'_>) -> Option<usize> {
        None
    }

    fn poll_response(&mut self, task: &Task, _: &Remote, choices: &mut Choices<'_>) -> Poll<bool> {
        let (io, parts) = self.requests.get_mut(&task.slot).expect("each task has a request");
        let mut text = format!("HTTP/1.1 200 OK\r\n{}\r\n", header_lines(task.number, choices)).into_bytes();
        if choices.one_in(4) {
            // A response of the proxy itself, whose body is sent after its task has ended.
            text.extend_from_slice(&body(task.number)[..choices.pick(&[0, 10, 70_000])]);
            let _reset = io.answer(&text);
            return Poll::Ready(false);
        }
        let mut head = Head::default();
        head.parse_response(&text, usize::MAX).expect("a valid response");
        Poll::Ready(io.send_head(&head, false).is_ok() && parts.request.method() != b"HEAD")
    }

    fn close(&mut self, slot: usize) {
        let (_, parts) = self.requests.remove(&slot).expect("each task has a request");
        self.pool.give(parts);
    }
}
