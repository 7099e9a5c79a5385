//! Fuzz target for the HTTP/2 server.

use std::{cell::RefCell, collections::HashMap, ops::DerefMut, rc::Rc, task::Poll};

use h2::Reason;

use super::{
    super::{
        frame::{Frame, H2Error, is_valid_length},
        mux::{Mux, Peer},
        stream::ServerStream,
    },
    connection::{LocalPeer, Task, header_lines, run},
    remote::{RemotePeer, body},
};
use crate::{
    fuzz::{choices::Choices, reference::check_request},
    h2::{
        Http2Limits,
        server::{NewStream, RequestReceiver, ServerEvent},
    },
    head::Head,
    pool::ObjectPool,
};

/// Fuzz target for the HTTP/2 server: serves an arbitrary series of requests on one connection. See
/// [`connection`](super::connection) for what is checked.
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

/// The I/O-free parts of an HTTP/2 server connection, assembled for fuzzing in the same way as in production.
pub(super) struct Server {
    receiver: RequestReceiver,
    mux: Rc<RefCell<Mux>>,
    pool: ObjectPool<Head>,
    /// The valid HTTP/2 requests in progress, keyed by the index of their stream in the stream table.
    pub(super) requests: HashMap<usize, (ServerStream, Box<Head>)>,
}

impl Server {
    pub(super) fn new(limits: Http2Limits) -> Server {
        let mux = Rc::new(RefCell::new(Mux::new(Peer::Client, limits, Rc::default())));
        Server {
            receiver: RequestReceiver::new(limits),
            mux,
            pool: ObjectPool::default(),
            requests: HashMap::new(),
        }
    }

    /// Handles a frame from the client. Returns the stream's index in the stream table if the frame begins a valid
    /// request.
    pub(super) fn recv_frame(&mut self, frame: &Frame<'_>) -> Result<Option<usize>, H2Error> {
        if !is_valid_length(frame.kind, frame.flags, frame.payload.len()) {
            return Err(Reason::FRAME_SIZE_ERROR.into());
        }
        let event = self.receiver.recv_frame(frame, &mut self.mux.borrow_mut(), &self.pool);
        match event {
            Ok(ServerEvent::Request(new_stream)) => Ok(self.start_request(new_stream)),
            Ok(_) => Ok(None),
            Err(H2Error::Stream(stream_id, reason)) => {
                self.mux.borrow_mut().handle_stream_error(stream_id, reason).map(|()| None)
            }
            Err(error @ H2Error::Connection(_)) => Err(error),
        }
    }

    fn start_request(&mut self, new_stream: NewStream<Head>) -> Option<usize> {
        let io = ServerStream::new(&self.mux, &new_stream);
        if new_stream.head_result.is_err() {
            io.reject(Reason::PROTOCOL_ERROR);
            self.pool.put(new_stream.buffers);
            return None;
        }
        self.requests.insert(new_stream.slot, (io, new_stream.buffers));
        Some(new_stream.slot)
    }
}

impl LocalPeer for Server {
    const REMOTE: Peer = Peer::Client;

    fn mux(&mut self) -> impl DerefMut<Target = Mux> {
        self.mux.borrow_mut()
    }

    fn receive(&mut self, frame: &Frame<'_>, remote: &RemotePeer) -> Result<Option<usize>, H2Error> {
        let Some(slot) = self.recv_frame(frame)? else { return Ok(None) };
        let sent = remote.sent.streams[&frame.stream_id].header_lists.last().expect("a valid header block");
        check_request(&self.requests[&slot].1, sent);
        Ok(Some(slot))
    }

    fn open(&mut self, _: u32, _: &mut Choices<'_>) -> Option<usize> {
        None
    }

    fn poll_response(&mut self, task: &Task, _: &RemotePeer, choices: &mut Choices<'_>) -> Poll<bool> {
        let (io, request) = self.requests.get_mut(&task.slot).expect("each task has a request");
        let mut text =
            format!("HTTP/1.1 200 OK\r\n{}\r\n", header_lines(task.stream_id, choices)).into_bytes();
        if choices.one_in(4) {
            // A locally generated response, whose body is sent after its task has ended.
            text.extend_from_slice(&body(task.stream_id)[..choices.pick(&[0, 10, 70_000])]);
            let _reset = io.send_raw_response(&text);
            return Poll::Ready(false);
        }
        let mut head = Head::default();
        head.parse_response(&text, usize::MAX).expect("a valid response");
        Poll::Ready(io.send_head(&head, false).is_ok() && request.method() != b"HEAD")
    }

    fn close(&mut self, slot: usize) {
        let (_, buffers) = self.requests.remove(&slot).expect("each task has a request");
        self.pool.put(buffers);
    }
}
