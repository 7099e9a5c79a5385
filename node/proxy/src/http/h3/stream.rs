//! One HTTP/3 request of a client, made to look like a connection, as one of HTTP/2 is.
//!
//! The same code therefore answers it: the same checks, limits, deadlines, routes and counts hold.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Method, request};
use quinn::{Connection, RecvStream, SendStream, VarInt, WriteError};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::timeout,
};

use super::{
    super::{
        body::Medium,
        connection::Client,
        head::{Head, list},
        linger::SENDING_MAX,
    },
    code,
    fields::{self, Unread},
    frames::{self, Frames},
    windows::Share,
};
use crate::{
    tcp::{delivery::STANDSTILL, stream::Stream},
    worker::{
        Worker,
        clock::{Expired, Timer},
    },
};

/// Largest piece that is taken from a stream at once, in bytes.
const PIECE_BYTES: usize = 64 * 1024;
/// Largest piece of a body that is copied behind the header of its frame, so that both are handed over together.
const COPY_MAX: usize = 4 * 1024;
/// Largest trailer section, in bytes.
const TRAILER_BYTES_MAX: usize = 8 * 1024;
/// Longest head of an answer that the proxy gives itself, in bytes as text.
const ANSWER_HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long a client may pause in a request body that is being discarded. Then it is asked to stop sending.
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Largest response whose delivery is not waited for: it leaves at once, and is repeated at once if it is lost.
const SMALL_BYTES: u64 = 12 * 1024;
/// How long a broken response may take to be delivered before the reset, which overtakes what was not sent yet.
const LAST_BYTES: Duration = Duration::from_millis(300);

/// One request of a client's HTTP/3 connection.
pub(crate) struct StreamIo {
    input: Input,
    output: Output,
    /// Whether the method is HEAD, so that the response has no body.
    is_head: bool,
    has_responded: bool,
    share: Share,
}

/// Why a request cannot be read on.
#[derive(Debug)]
pub(super) enum Fault {
    /// The client has ended the request or the connection.
    Gone,
    /// Nothing more on the connection can be believed. It was closed.
    Connection,
    /// The request is malformed (RFC 9114 §4.1.2).
    Malformed,
    /// The head is longer than the limit.
    TooLong,
}

impl From<Unread> for Fault {
    fn from(unread: Unread) -> Fault {
        match unread {
            Unread::Compression => Fault::Connection,
            Unread::Malformed => Fault::Malformed,
            Unread::TooLong => Fault::TooLong,
        }
    }
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> io::Error {
        match fault {
            Fault::Gone | Fault::Connection => io::ErrorKind::ConnectionReset.into(),
            Fault::Malformed | Fault::TooLong => io::ErrorKind::InvalidData.into(),
        }
    }
}

/// The part of a request that comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reading {
    Head,
    Body,
    /// The trailers were read: only the end may follow.
    End,
    Done,
}

/// What was found in a request.
enum Found {
    /// Bytes of the body, the next ones in `data`.
    Data,
    /// A list of fields.
    List(Vec<u8>),
    End,
}

/// The request as it arrives.
struct Input {
    recv: RecvStream,
    connection: Connection,
    /// Bytes that were received but not yet read.
    data: Bytes,
    frames: Frames,
    stage: Reading,
    /// The list of fields that is being received.
    list: Vec<u8>,
    /// Largest list of fields, in bytes as it comes.
    list_max: usize,
    trailers: Option<HeaderMap>,
    /// How many bytes of the body the client has announced and not sent; `None`: it has not said.
    owed: Option<u64>,
}

/// The response as it leaves.
struct Output {
    send: SendStream,
    stage: Writing,
    /// Bytes that are to be sent before anything else: heads, and small pieces of the body.
    front: Vec<u8>,
    front_sent: usize,
    /// How many bytes of the current frame of data are still to be written.
    left: u64,
    /// How many bytes were written.
    bytes: u64,
    /// Ready once the client wants nothing more.
    gone: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writing {
    Head,
    Body,
    /// Everything is in `front` or was written, and the stream ends behind it.
    Ending,
    Done,
}

impl StreamIo {
    pub(super) fn new(
        connection: Connection,
        send: SendStream,
        recv: RecvStream,
        list_max: usize,
        share: Share,
    ) -> StreamIo {
        let input = Input {
            recv,
            connection,
            data: Bytes::new(),
            frames: Frames::default(),
            stage: Reading::Head,
            list: Vec::new(),
            list_max,
            trailers: None,
            owed: None,
        };
        let output = Output {
            send,
            stage: Writing::Head,
            front: Vec::new(),
            front_sent: 0,
            left: 0,
            bytes: 0,
            gone: None,
        };
        StreamIo { input, output, is_head: false, has_responded: false, share }
    }

    /// The place of the request among those of the connection.
    pub(super) fn number(&self) -> u32 {
        u32::try_from(self.input.recv.id().index()).unwrap_or(u32::MAX)
    }

    /// Reads the head of the request. Ready once it is also known whether the request has a body, which is the second
    /// result.
    pub(super) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        head: &mut Option<request::Parts>,
    ) -> Poll<Result<bool, Fault>> {
        let input = &mut self.input;
        if head.is_none() {
            let Found::List(list) = ready!(input.poll_next(cx))? else {
                return Poll::Ready(Err(Fault::Malformed));
            };
            let parts = fields::request(&list, input.list_max).map_err(|unread| input.refuse(unread))?;
            input.list_max = input.list_max.min(TRAILER_BYTES_MAX);
            input.owed = fields::length(&parts.headers);
            self.is_head = parts.method == Method::HEAD;
            *head = Some(parts);
        }
        // Nearly always the end comes with the head. If it does not, a method that rarely has a body waits for it: an
        // endpoint might not like a request that only might have one.
        let waits = head.as_ref().is_some_and(|head| matches!(head.method, Method::GET | Method::HEAD));
        let has_body = match input.poll_next(cx)? {
            Poll::Pending if waits => return Poll::Pending,
            Poll::Pending | Poll::Ready(Found::Data) => true,
            Poll::Ready(Found::End) => false,
            Poll::Ready(Found::List(list)) => input.take_trailers(&list).map(|()| true)?,
        };
        if has_body {
            self.share.begin_upload(input.owed.map(|unframed| unframed.saturating_add(input.frames.left)));
        }
        Poll::Ready(Ok(has_body))
    }

    /// Whether the head of the final response was sent.
    pub(super) fn has_responded(&self) -> bool {
        self.has_responded
    }

    /// Ends a malformed request (RFC 9114 §4.1.2).
    pub(super) fn refuse(&mut self, code: VarInt) {
        self.output.reset(code);
        self.input.stage = Reading::Done;
        let _gone = self.input.recv.stop(code);
    }

    /// Whether nothing has to be waited for: the request has ended, and the response was sent and is so small that the
    /// client has it.
    pub(super) fn is_over(&mut self) -> bool {
        if self.input.awaits_end() {
            let _end = self.input.poll_next(&mut Context::from_waker(Waker::noop()));
        }
        self.input.stage == Reading::Done
            && self.output.stage == Writing::Done
            && self.output.bytes <= SMALL_BYTES
    }

    /// Returns the number of bytes of the response body that were written.
    pub(super) fn bytes_sent(&self) -> u64 {
        self.output.bytes
    }

    /// Waits until the client has the whole response, for as long as it makes progress: closing an idle connection
    /// discards what is still in flight. Meanwhile the rest of the request is discarded.
    pub(super) async fn finish(&mut self, worker: &Worker, timer: &Timer) {
        let StreamIo { input, output, share, .. } = self;
        let connection = input.connection.clone();
        let progress = || {
            let stats = connection.stats();
            (stats.frame_tx.stream, stats.frame_rx.acks)
        };
        let deliver = async {
            if poll_fn(|cx| output.poll_flush(cx)).await.is_ok() && output.stage == Writing::Done {
                let _done_or_gone = output.send.stopped().await;
            }
        };
        let discard = async {
            if input.stage != Reading::Done {
                let _done_or_late = Box::pin(timeout(SENDING_MAX, input.discard(share))).await;
            }
        };
        let mut done = pin!(async { tokio::join!(deliver, discard) });
        let mut before = progress();
        while worker.clock.within(timer, worker.clock.after(STANDSTILL), &mut done).await
            == Err(Expired::Deadline)
        {
            let (sent, acknowledged) = progress();
            if sent == before.0 || acknowledged == before.1 {
                return;
            }
            before = (sent, acknowledged);
        }
    }

    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        let sent = self.output.poll_frame(cx, bytes, end);
        self.share.on_written(self.output.bytes);
        sent
    }
}

impl Input {
    /// Finds the next thing in the request. Bytes of a body stay in `data`, and count as a part of the frame until they
    /// are taken.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Found, Fault>> {
        loop {
            if self.stage == Reading::Done {
                return Poll::Ready(Ok(Found::End));
            }
            if self.frames.left > 0 && !self.data.is_empty() {
                match self.frames.kind {
                    frames::DATA => return Poll::Ready(Ok(Found::Data)),
                    frames::HEADERS => {
                        let piece = self.frames.take(&mut self.data, usize::MAX);
                        self.list.extend_from_slice(&piece);
                        if self.frames.left == 0 {
                            return Poll::Ready(Ok(self.end_list()));
                        }
                    }
                    _ => drop(self.frames.take(&mut self.data, usize::MAX)),
                }
                continue;
            }
            if self.frames.left == 0 && self.frames.begin(&mut self.data) {
                self.enter_frame()?;
                if self.frames.kind == frames::HEADERS && self.frames.left == 0 {
                    return Poll::Ready(Ok(self.end_list()));
                }
                continue;
            }
            let chunk = ready!(pin!(self.recv.read_chunk(PIECE_BYTES, true)).poll(cx));
            match chunk {
                Ok(Some(chunk)) => self.data = chunk.bytes,
                Ok(None) => {
                    let stage = std::mem::replace(&mut self.stage, Reading::Done);
                    if !self.frames.is_between() {
                        return Poll::Ready(Err(self.close(code::FRAME_ERROR, b"a frame breaks off")));
                    }
                    if stage == Reading::Head || self.owed.is_some_and(|owed| owed > 0) {
                        return Poll::Ready(Err(Fault::Malformed));
                    }
                    return Poll::Ready(Ok(Found::End));
                }
                Err(_) => {
                    self.stage = Reading::Done;
                    return Poll::Ready(Err(Fault::Gone));
                }
            }
        }
    }

    /// Reads and discards the rest of a request that already has its response. RFC 9114 §4.1 also allows STOP_SENDING,
    /// but Chromium then never finishes its upload, and never reports the response.
    async fn discard(&mut self, share: &mut Share) {
        while let Ok(read) = timeout(DISCARD_PAUSE_MAX, self.recv.read_chunk(PIECE_BYTES, true)).await {
            let Ok(Some(chunk)) = read else {
                self.stage = Reading::Done;
                return;
            };
            share.on_read(chunk.bytes.len());
        }
    }

    /// Whether all that the client has announced is here, but not the end of the stream.
    fn awaits_end(&self) -> bool {
        self.stage == Reading::Body && self.owed == Some(0)
    }

    /// Checks that a frame may stand where it begins (RFC 9114 §4.1, §7.2).
    fn enter_frame(&mut self) -> Result<(), Fault> {
        let is_known = match self.frames.kind {
            frames::HEADERS => matches!(self.stage, Reading::Head | Reading::Body),
            frames::DATA => self.stage == Reading::Body,
            frames::CANCEL_PUSH
            | frames::SETTINGS
            | frames::PUSH_PROMISE
            | frames::GOAWAY
            | frames::MAX_PUSH_ID => false,
            kind => !frames::OF_HTTP2.contains(&kind),
        };
        if !is_known {
            return Err(self.close(code::FRAME_UNEXPECTED, b"a frame where it cannot be"));
        }
        match self.frames.kind {
            frames::HEADERS if self.frames.left > self.list_max as u64 => Err(Fault::TooLong),
            frames::DATA => match self.owed.map(|owed| owed.checked_sub(self.frames.left)) {
                // More than the client has announced.
                Some(None) => Err(Fault::Malformed),
                owed => {
                    self.owed = owed.flatten();
                    Ok(())
                }
            },
            _ => Ok(()),
        }
    }

    fn end_list(&mut self) -> Found {
        self.stage = if self.stage == Reading::Head { Reading::Body } else { Reading::End };
        Found::List(std::mem::take(&mut self.list))
    }

    fn take_trailers(&mut self, list: &[u8]) -> Result<(), Fault> {
        let trailers = fields::trailers(list, TRAILER_BYTES_MAX).map_err(|unread| self.refuse(unread))?;
        self.trailers = Some(trailers);
        Ok(())
    }

    fn refuse(&self, unread: Unread) -> Fault {
        if unread == Unread::Compression {
            self.close(code::QPACK_DECOMPRESSION_FAILED, b"the fields cannot be read");
        }
        unread.into()
    }

    /// Closes the connection because of an error that concerns all of it.
    fn close(&self, code: VarInt, why: &[u8]) -> Fault {
        self.connection.close(code, why);
        Fault::Connection
    }

    /// Reads bytes of the body; none at its end.
    fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            match ready!(self.poll_next(cx))? {
                Found::Data => {
                    buffer.put_slice(&self.frames.take(&mut self.data, buffer.remaining()));
                    return Poll::Ready(Ok(()));
                }
                Found::List(list) => self.take_trailers(&list)?,
                Found::End => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl Output {
    /// Writes what must go first.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.front_sent < self.front.len() {
            let write = pin!(self.send.write(&self.front[self.front_sent..])).poll(cx);
            match ready!(write) {
                Ok(n) => {
                    self.front_sent += n;
                    self.bytes += n as u64;
                }
                Err(error) => return Poll::Ready(Err(self.broken(error))),
            }
        }
        self.front.clear();
        self.front_sent = 0;
        if self.stage == Writing::Ending {
            self.stage = Writing::Done;
            // This fails only if the client has ended the stream.
            let _gone = self.send.finish();
        }
        Poll::Ready(Ok(()))
    }

    /// Writes at once as much as there is room for; the rest goes with what comes next.
    fn flush(&mut self) -> io::Result<()> {
        match self.poll_flush(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    fn broken(&mut self, error: WriteError) -> io::Error {
        self.stage = Writing::Done;
        self.front.clear();
        self.front_sent = 0;
        error.into()
    }

    fn begin_frame(&mut self, kind: u64, length: usize) {
        frames::put_number(kind, &mut self.front);
        frames::put_number(length as u64, &mut self.front);
    }

    /// Appends a list of fields.
    fn put_list(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut list = Vec::with_capacity(256);
        write(&mut list);
        self.begin_frame(frames::HEADERS, list.len());
        self.front.extend_from_slice(&list);
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        if matches!(self.stage, Writing::Ending | Writing::Done) {
            return Poll::Ready(Ok(bytes.len()));
        }
        ready!(self.poll_flush(cx))?;
        let mut written = 0;
        if !bytes.is_empty() {
            if self.left == 0 {
                self.begin_frame(frames::DATA, bytes.len());
                if bytes.len() <= COPY_MAX {
                    self.front.extend_from_slice(bytes);
                    written = bytes.len();
                } else {
                    self.left = bytes.len() as u64;
                }
            }
            if written == 0 {
                ready!(self.poll_flush(cx))?;
                let max = usize::try_from(self.left).map_or(bytes.len(), |left| left.min(bytes.len()));
                let write = pin!(self.send.write(&bytes[..max])).poll(cx);
                written = ready!(write).map_err(|error| self.broken(error))?;
                self.left -= written as u64;
                self.bytes += written as u64;
            }
        }
        if let Some(trailers) = end.filter(|_| written == bytes.len()) {
            if !trailers.is_empty() {
                self.put_list(|list| fields::put_trailers(trailers, list));
            }
            self.stage = Writing::Ending;
        }
        self.flush()?;
        Poll::Ready(Ok(written))
    }

    /// Resets the stream unless the response is complete.
    fn reset(&mut self, code: VarInt) {
        if self.stage != Writing::Done {
            self.stage = Writing::Done;
            // This fails only if the client has ended the stream.
            let _gone = self.send.reset(code);
        }
    }
}

impl Client for StreamIo {
    const IS_FRAMED: bool = true;
    const VERSION: Option<&'static str> = Some("HTTP/3.0");

    fn reset(&mut self) {
        self.output.reset(code::INTERNAL_ERROR);
    }

    async fn delivered(&mut self, worker: &Worker, timer: &Timer) {
        // quinn does not tell when the last byte has left. The time is enough for what a usual client takes at once.
        let flush = async {
            if poll_fn(|cx| self.output.poll_flush(cx)).await.is_ok() {
                std::future::pending::<()>().await;
            }
        };
        let _late = worker.clock.within(timer, worker.clock.after(LAST_BYTES), flush).await;
    }

    fn into_stream(self) -> Option<Stream> {
        None
    }

    fn send_head(&mut self, head: &Head, is_whole: bool) -> io::Result<()> {
        self.output.put_list(|list| fields::put_response(head, list));
        if head.status() >= 200 {
            let is_whole = is_whole || self.is_head || matches!(head.status(), 204 | 304);
            self.output.stage = if is_whole { Writing::Ending } else { Writing::Body };
        }
        self.output.flush()?;
        self.has_responded |= head.status() >= 200;
        Ok(())
    }

    fn send_continue(&mut self) -> io::Result<()> {
        // RFC 9204 appendix A: entry 63 of the table is `:status: 100`.
        self.output.put_list(|list| list.extend_from_slice(&[0, 0, 0xff, 0]));
        self.output.flush()
    }

    fn answer(&mut self, text: &[u8]) -> io::Result<()> {
        let mut head = Head::default();
        let Ok(Some(used)) = head.parse_response(text, ANSWER_HEAD_BYTES_MAX) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let body = &text[used..];
        let output = &mut self.output;
        output.put_list(|list| fields::put_response(&head, list));
        if !body.is_empty() && !self.is_head {
            output.begin_frame(frames::DATA, body.len());
            output.front.extend_from_slice(body);
        }
        output.stage = Writing::Ending;
        output.flush()
    }
}

/// Resets a stream whose response is not complete, and tells the client to stop a request that nobody reads.
impl Drop for StreamIo {
    fn drop(&mut self) {
        let is_complete = self.output.stage == Writing::Done;
        self.reset();
        if self.input.stage != Reading::Done {
            // RFC 9114 §4.1: behind a complete response, this is no error.
            let code = if is_complete { code::NO_ERROR } else { code::INTERNAL_ERROR };
            let _gone = self.input.recv.stop(code);
        }
    }
}

impl Medium for StreamIo {
    fn is_framed(&self) -> bool {
        true
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, bytes, end)
    }

    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        if let Some(trailers) = self.input.trailers.take() {
            list::write_trailers(&trailers, out);
        }
    }

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Output { send, stage, gone, .. } = &mut self.output;
        if matches!(stage, Writing::Ending | Writing::Done) {
            return Poll::Pending;
        }
        let gone = gone.get_or_insert_with(|| {
            let stopped = send.stopped();
            Box::pin(async move { drop(stopped.await) })
        });
        gone.as_mut().poll(cx)
    }
}

impl AsyncRead for StreamIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let read = ready!(this.input.poll_read(cx, buffer));
        this.share.on_read(buffer.filled().len() - before);
        if read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            this.output.reset(code::MESSAGE_ERROR);
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for StreamIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, bytes, None)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().output.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
