//! Runs a whole HTTP/2 connection without I/O, as server or client. The input interleaves frames from the
//! [`RemotePeer`], partial writes to the socket, and steps of the tasks that serve the streams.
//!
//! In addition to the checks that the remote peer makes on each frame, these invariants must hold:
//! - A stream reads exactly the headers and body that were sent on it, and EOF only if the body is complete.
//! - A conforming remote peer never gets a connection error.
//! - Once the remote peer ends its streams and opens its windows, every task is woken and finishes, no stream is left,
//!   and the memory of grown windows is returned to the budget.
//! - After that, a new request transfers more than an initial window in each direction.

use std::{
    ops::DerefMut,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker, ready},
    time::Duration,
};

use h2::Reason;
use tokio::{
    io::ReadBuf,
    runtime::{Builder, Runtime},
};

use super::{
    super::{
        frame::{Frame, H2Error, PREFACE},
        mux::{Mux, Peer},
    },
    remote::{self, BODY_BYTES_MAX, RemotePeer, body},
};
use crate::{fuzz::choices::Choices, window_budget::WindowBudget};

/// Maximum number of actions that the fuzzer performs on a connection per input. This keeps a conforming remote peer
/// below the proxy's limits on closed streams.
const STEPS_MAX: usize = 200;
/// Length, in bytes, of the request and response bodies that are sent at the end of a fuzz run to check that the
/// connection still works.
const PROBE_BYTES: usize = 100_000;

/// The proxy's end of a fuzzed HTTP/2 connection, acting as either the server or the client.
pub(crate) trait LocalPeer {
    const REMOTE: Peer;

    fn mux(&mut self) -> impl DerefMut<Target = Mux>;
    /// Handles an HTTP/2 frame from the fuzzer's simulated peer. If the frame begins a valid request, returns the index
    /// of its stream in the connection's stream table.
    fn receive(&mut self, frame: &Frame<'_>, remote: &RemotePeer) -> Result<Option<usize>, H2Error>;
    /// Makes the fuzzed proxy send an HTTP/2 request, and returns the index of the new stream in the connection's
    /// stream table. Does nothing if the proxy is the HTTP/2 server.
    fn open(&mut self, stream_id: u32, choices: &mut Choices<'_>) -> Option<usize>;
    /// Sends the response headers if the fuzzed proxy is the HTTP/2 server, or receives them if it is the client.
    /// Returns `false` if the stream's task has nothing more to do.
    fn poll_response(&mut self, task: &Task, remote: &RemotePeer, choices: &mut Choices<'_>) -> Poll<bool>;
    /// Frees the resources of an HTTP/2 stream in a fuzz run, whether or not its request and response are complete.
    fn close(&mut self, slot: usize);
}

/// Returns test headers for an HTTP/2 message from the fuzzed proxy: one with the stream ID, and a filler header that
/// is sometimes too long for one frame.
pub(crate) fn header_lines(stream_id: u32, choices: &mut Choices<'_>) -> String {
    let filler = "x".repeat(choices.pick(&[3, 3, 3, 3, 3, 300, 300, 20_000]));
    format!("X-Stream: {stream_id}\r\nX-Filler: {filler}\r\n")
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// The simulated task that serves one HTTP/2 stream in a fuzz run.
pub(crate) struct Task {
    pub(crate) stream_id: u32,
    pub(crate) slot: usize,
    pub(crate) waker: Waker,
    woken: Arc<WakeFlag>,
    has_response: bool,
    /// Number of body bytes read from the simulated HTTP/2 peer on this stream; `None` once the body has ended.
    read: Option<usize>,
    /// The body bytes that the proxy under test has yet to send on this fuzzed HTTP/2 stream; `None` once the body has
    /// ended.
    unsent: Option<&'static [u8]>,
    trailers: Vec<u8>,
}

impl Task {
    fn new(stream_id: u32, slot: usize, length: usize, choices: &mut Choices<'_>) -> Task {
        let woken = Arc::new(WakeFlag(AtomicBool::new(true)));
        let trailers =
            if choices.one_in(4) { header_lines(stream_id, choices).into_bytes() } else { Vec::new() };
        let (waker, unsent) = (Arc::clone(&woken).into(), Some(&body(stream_id)[..length]));
        Task { stream_id, slot, waker, woken, has_response: false, read: Some(0), unsent, trailers }
    }

    /// Reads once from the body that the simulated peer sent on this task's HTTP/2 stream, and verifies the data.
    /// Returns `false` if the stream has failed.
    fn poll_read(&mut self, mux: &mut Mux, remote: &RemotePeer, buffer: &mut [u8]) -> Poll<bool> {
        let Some(offset) = self.read else { return Poll::Pending };
        let mut buffer = ReadBuf::new(buffer);
        if ready!(mux.poll_read(self.slot, &Context::from_waker(&self.waker), &mut buffer)).is_err() {
            return Poll::Ready(false);
        }
        let (sent, read) = (&remote.sent.streams[&self.stream_id], buffer.filled());
        assert!(sent.body[offset..].starts_with(read), "stream {} reads a corrupt body", self.stream_id);
        self.read = (!read.is_empty()).then_some(offset + read.len());
        assert!(
            self.read.is_some() || sent.has_ended && offset == sent.body.len(),
            "a truncated body is reported as complete"
        );
        Poll::Ready(true)
    }

    /// Performs one write of at most `max` body bytes on an HTTP/2 stream in a fuzz run. Returns `false` if the stream
    /// has failed.
    fn poll_write(&mut self, mux: &mut Mux, max: usize) -> Poll<bool> {
        let Some(unsent) = self.unsent else { return Poll::Pending };
        let end = (unsent.len() <= max).then_some(&self.trailers[..]);
        let bytes = &unsent[..unsent.len().min(max)];
        let Ok(n) = ready!(mux.poll_send_body(self.slot, &Context::from_waker(&self.waker), bytes, end))
        else {
            return Poll::Ready(false);
        };
        self.unsent = (n < unsent.len()).then(|| &unsent[n..]);
        Poll::Ready(true)
    }
}

/// Indicates that the proxy has closed the fuzzed HTTP/2 connection.
struct Closed;

struct Connection<L> {
    local: L,
    remote: RemotePeer,
    tasks: Vec<Task>,
    /// Number of bytes of the proxy's output that the simulated remote peer has validated. Bytes are validated before
    /// they leave the write buffer.
    checked: u64,
    buffer: Vec<u8>,
    /// The fuzzer's Tokio runtime, whose paused clock provides the time used for resizing HTTP/2 flow-control windows.
    runtime: Runtime,
}

/// Simulates one HTTP/2 connection between the proxy and a remote peer, with every action chosen by the fuzz input
/// `choices`.
pub(crate) fn run<L: LocalPeer>(new: impl FnOnce() -> L, mut choices: Choices<'_>) {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime has no I/O driver");
    let handle = runtime.handle().clone();
    let _clock = handle.enter();
    let budget_bytes = choices.pick(&[1 << 20, 0, 10_000]);
    let (mut local, budget) = (new(), WindowBudget::new(Some(8 * budget_bytes)));
    let free = || budget.reservation(u64::MAX).resize(u64::MAX);
    let total = free();
    local.mux().allow_growth(budget.reservation(u64::MAX));
    let checked = if L::REMOTE == Peer::Endpoint { PREFACE.len() as u64 } else { 0 };
    let (remote, buffer) = (RemotePeer::new(L::REMOTE), vec![0; 32 * 1024]);
    let mut connection = Connection { local, remote, tasks: Vec::new(), checked, buffer, runtime };
    if connection.run(&mut choices).is_ok() {
        assert_eq!(free(), total, "an idle connection holds window memory");
    } else {
        connection.local.mux().abort_streams();
        connection.run_woken_tasks();
        assert!(connection.tasks.is_empty(), "a task outlives its connection");
    }
}

impl<L: LocalPeer> Connection<L> {
    fn run(&mut self, choices: &mut Choices<'_>) -> Result<(), Closed> {
        self.check_output();
        for _ in 0..STEPS_MAX {
            if !choices.0.is_empty() {
                self.step(choices)?;
            }
        }
        if self.remote.is_in_header_block() {
            return Err(Closed);
        }
        self.deliver(&self.remote.end_streams(), &mut Choices(&[]))?;
        self.run_until_idle()?;
        assert!(self.tasks.is_empty(), "stream {} is stuck", self.tasks[0].stream_id);
        assert!(!self.local.mux().has_streams(), "a stream without a task is still open");
        if self.remote.has_sent_goaway { Ok(()) } else { self.probe() }
    }

    fn step(&mut self, choices: &mut Choices<'_>) -> Result<(), Closed> {
        let (kind, task) = (choices.below(17), choices.below(self.tasks.len().max(1)));
        let max = choices.pick(&[32 * 1024, 1, 100, 5000]);
        match kind {
            0..7 => {
                let frames = self.remote.generate(choices);
                self.deliver(&frames, choices)?;
            }
            7 => self.flush(max),
            8 => self.flush(usize::MAX),
            9 | 10 => self.open(choices.pick(&[5, 0, 20_000, 70_000, BODY_BYTES_MAX]), choices),
            16 => self.runtime.block_on(tokio::time::advance(Duration::from_millis(max as u64))),
            _ if self.tasks.is_empty() => {}
            11 => self.local.close(self.tasks.remove(task).slot),
            12 | 13 => drop(self.poll_task(task, max, choices)),
            _ => self.run_task(task, choices),
        }
        self.check_output();
        Ok(())
    }

    fn open(&mut self, length: usize, choices: &mut Choices<'_>) {
        let stream_id = self.remote.next_stream();
        self.tasks.extend(
            self.local.open(stream_id, choices).map(|slot| Task::new(stream_id, slot, length, choices)),
        );
        self.check_output();
    }

    /// Feeds the HTTP/2 frames generated by the fuzzer's simulated peer to the connection under test.
    fn deliver(&mut self, mut bytes: &[u8], choices: &mut Choices<'_>) -> Result<(), Closed> {
        while let Some((frame, length)) = Frame::parse(bytes).expect("generated frames are not too long") {
            bytes = &bytes[length..];
            self.remote.send(&frame);
            match self.local.receive(&frame, &self.remote) {
                Ok(None) => {}
                Ok(Some(slot)) => {
                    let length = choices.pick(&[PROBE_BYTES, 0, 5, 5, 20_000, BODY_BYTES_MAX]);
                    self.tasks.push(Task::new(frame.stream_id, slot, length, choices));
                }
                Err(error) => {
                    let is_flood = error == H2Error::Connection(Reason::ENHANCE_YOUR_CALM);
                    assert!(is_flood || !self.remote.is_conforming, "{error:?} for {frame:?}");
                    return Err(Closed);
                }
            }
            self.check_output();
        }
        Ok(())
    }

    fn check_output(&mut self) {
        let mux = self.local.mux();
        let seen =
            usize::try_from(self.checked - mux.written()).expect("the offset is within the write buffer");
        self.remote.receive(&mux.unsent()[seen..]);
        self.checked = mux.written() + mux.unsent().len() as u64;
    }

    /// Simulates the fuzzed HTTP/2 connection writing at most `max` bytes of its queued frames to the socket.
    fn flush(&mut self, max: usize) {
        self.check_output();
        let mut mux = self.local.mux();
        let n = mux.unsent().len().min(max);
        if n > 0 {
            mux.mark_written(n);
        }
    }

    /// Polls the simulated task of one HTTP/2 stream once for reading and once for writing. Returns whether it can make
    /// more progress; a finished task is removed.
    fn poll_task(&mut self, index: usize, max: usize, choices: &mut Choices<'_>) -> bool {
        let Connection { local, remote, tasks, buffer, .. } = self;
        let (task, mut results) = (&mut tasks[index], [Poll::Pending; 3]);
        if !task.has_response {
            results[0] = local.poll_response(task, remote, choices);
            task.has_response = results[0].is_ready();
        }
        if results[0] != Poll::Ready(false) {
            if task.has_response {
                results[1] = task.poll_read(&mut local.mux(), remote, &mut buffer[..max]);
            }
            results[2] = task.poll_write(&mut local.mux(), max);
        }
        if results.contains(&Poll::Ready(false)) || task.read.is_none() && task.unsent.is_none() {
            local.close(tasks.remove(index).slot);
            return false;
        }
        let is_runnable = results.iter().any(Poll::is_ready);
        task.woken.0.store(is_runnable, Relaxed);
        is_runnable
    }

    fn run_task(&mut self, index: usize, choices: &mut Choices<'_>) {
        while self.poll_task(index, self.buffer.len(), choices) {}
    }

    /// Runs the simulated HTTP/2 stream tasks as an async runtime would: only those that were woken are polled.
    fn run_woken_tasks(&mut self) {
        while let Some(index) = self.tasks.iter().position(|task| task.woken.0.load(Relaxed)) {
            self.run_task(index, &mut Choices(&[]));
        }
    }

    /// Runs the proxy and the simulated remote peer until neither has anything left to do.
    fn run_until_idle(&mut self) -> Result<(), Closed> {
        loop {
            self.run_woken_tasks();
            self.check_output();
            let frames = self.remote.unblock();
            if frames.is_empty() && self.local.mux().unsent().is_empty() {
                return Ok(());
            }
            self.deliver(&frames, &mut Choices(&[]))?;
            self.flush(usize::MAX);
        }
    }

    /// Checks that the fuzzed HTTP/2 connection can still carry a large request and its response.
    fn probe(&mut self) -> Result<(), Closed> {
        let (stream_id, defaults) = (self.remote.next_stream(), &mut Choices(&[]));
        self.open(PROBE_BYTES, defaults);
        let headers = match L::REMOTE {
            Peer::Client => remote::request(stream_id, defaults),
            Peer::Endpoint => remote::response(stream_id, defaults),
        };
        self.deliver(&self.remote.headers(stream_id, &headers, false, defaults), defaults)?;
        while self.remote.sent.streams[&stream_id].body.len() < PROBE_BYTES {
            self.run_until_idle()?;
            let before = self.remote.sent.streams[&stream_id].body.len();
            self.deliver(&self.remote.data(stream_id, 16_384, false, defaults), defaults)?;
            assert!(
                self.remote.sent.streams[&stream_id].body.len() > before,
                "the receive window stays closed"
            );
        }
        self.deliver(&self.remote.end_streams(), defaults)?;
        self.run_until_idle()?;
        let received = &self.remote.received.streams[&stream_id];
        assert_eq!((received.body.len(), received.has_ended, received.is_reset), (PROBE_BYTES, true, false));
        assert!(self.tasks.is_empty());
        Ok(())
    }
}
