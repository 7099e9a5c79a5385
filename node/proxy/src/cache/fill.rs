//! A response body that one task receives from an upstream target while any number of clients read it, each at its own
//! pace.
//!
//! The whole body is buffered so that it can be stored in the cache. If it turns out to be too large to cache, only the
//! bytes that the slowest client has not read yet are buffered. A client that falls too far behind the others is
//! detached, and continues with a fetch of its own. One that has joined a body that stalls waits for both.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use bytes::{Buf as _, Bytes};
use flotilla_http::h1::BodyError;
use flotilla_net::runtime::mapping::{MappedBytes, Mapping};
use sha2::{Digest as _, Sha256};
use slab::Slab;

use super::{complete_body::CompleteBody, memory::Reservation, response::Body};

/// For a response body that is too large to cache, how many bytes may be received from the target ahead of the slowest
/// client while no other client waits for them.
pub(crate) const WINDOW_BYTES: u64 = 256 * 1024;
/// The memory overhead that is counted for each chunk of a cached body, in bytes. It bounds the memory used by a body
/// that arrives in very small chunks.
const CHUNK_OVERHEAD_BYTES: u64 = 96;

pub(crate) struct Fill(Mutex<State>);

struct State {
    /// The received chunks of the response body that clients or the cache still need, each with its offset in the body.
    chunks: VecDeque<(u64, Bytes)>,
    received: u64,
    /// Maximum size of a cacheable response body, in bytes; `None` once it is known that this response cannot be
    /// cached.
    bytes_max: Option<u64>,
    /// The trailers of a completely received response body, or the error that ended the body; `None` while it is still
    /// being received.
    end: Option<Result<Bytes, BodyError>>,
    readers: Slab<Position>,
    /// The chunks that were freed while several clients were reading.
    freed: Prefix,
    /// How many bytes a client may fall behind one that is waiting for more.
    lag_bytes_max: u64,
    writer: Option<Waker>,
    memory: Reservation,
}

enum Position {
    /// The offset that the client needs next, and its waker if it is waiting for more data.
    At(u64, Option<Waker>),
    Detached(Box<Prefix>),
}

/// Identifies the start of a body, so that a client continues with a second response only if that starts the same.
#[derive(Clone, Default)]
pub(crate) struct Prefix {
    length: u64,
    hash: Sha256,
}

/// The part of a body that a detached client still needs. `range` counts from the end of `after`.
pub(crate) struct Remainder {
    pub(crate) after: Prefix,
    pub(crate) range: Range<u64>,
}

/// The handle that writes a response body from the upstream into a [`Fill`], the buffer from which clients read the
/// body while it is being cached. If the handle is dropped before the body has ended, those readers get an error.
pub(crate) struct FillWriter(Arc<Fill>);

/// Whether the rest of a response body that is being fetched for the cache is still needed, and whether by clients or
/// only by the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    Readers,
    /// No client is reading the response body, but it is still needed because it can be stored in the cache.
    OnlyCache,
    /// The buffer is full until a client has read more of it.
    Blocked,
    None,
}

/// A reader for a byte range of a cached response's body, which may still be arriving from the upstream.
#[derive(Default)]
pub(crate) struct BodyCursor {
    /// The bytes of the cached response's body that can be read without waiting.
    bytes: Bytes,
    /// The reader for the rest of the cached response's body; `None` if no more data follows `bytes`.
    rest: Option<FillReader>,
    trailers: Bytes,
    /// The memory mapping that holds the body; `None` if the body is on the heap or is still arriving.
    mapping: Option<Arc<Mapping>>,
}

struct FillReader {
    fill: Arc<Fill>,
    slot: usize,
    range: Range<u64>,
}

impl Fill {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Body {
    /// Whether a request of its own would get the byte at `offset` sooner.
    pub(crate) fn is_far_from(&self, offset: u64) -> bool {
        matches!(self, Body::Streaming(fill) if offset > fill.state().received + WINDOW_BYTES)
    }
}

impl Prefix {
    /// Extends this prefix with `bytes`, up to the length of `expected`. Returns the rest of them, or `None` if the two
    /// then differ.
    pub(crate) fn skip<'a>(&mut self, expected: &Prefix, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let missing = usize::try_from(expected.length - self.length).unwrap_or(usize::MAX);
        let (skipped, rest) = bytes.split_at(missing.min(bytes.len()));
        self.extend(skipped);
        (skipped.len() < missing || self.hash.clone().finalize() == expected.hash.clone().finalize())
            .then_some(rest)
    }

    pub(crate) fn is_shorter_than(&self, other: &Prefix) -> bool {
        self.length < other.length
    }

    fn remainder_of(self, range: &Range<u64>) -> Remainder {
        Remainder { range: range.start - self.length..range.end - self.length, after: self }
    }

    fn extend(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.hash.update(bytes);
    }
}

impl State {
    fn wake_readers(&mut self) {
        for (_, position) in &mut self.readers {
            if let Position::At(_, waker) = position {
                waker.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    fn offsets(&self) -> impl Iterator<Item = u64> {
        self.readers.iter().filter_map(|(_, position)| match position {
            Position::At(offset, _) => Some(*offset),
            Position::Detached(_) => None,
        })
    }

    /// Makes room for a client that is waiting: with spare memory if there is some, or else by detaching the slowest.
    fn make_room_for_waiting_reader(&mut self) {
        let wanted = self.memory_needed() + WINDOW_BYTES;
        if self.memory_needed() < WINDOW_BYTES || wanted <= self.lag_bytes_max && self.memory.grow_to(wanted)
        {
            return;
        }
        let first_end = self.chunks.front().map_or(0, |(offset, bytes)| offset + bytes.len() as u64);
        for (_, position) in &mut self.readers {
            if matches!(position, Position::At(offset, _) if *offset < first_end) {
                *position = Position::Detached(Box::new(self.freed.clone()));
            }
        }
        self.trim();
    }

    fn buffered(&self) -> u64 {
        self.chunks.front().map_or(0, |(offset, _)| self.received - offset)
    }

    fn memory_needed(&self) -> u64 {
        self.buffered() + self.chunks.len() as u64 * CHUNK_OVERHEAD_BYTES
    }

    /// Frees the buffered chunks of a response body that all readers have already read. Does nothing while the body may
    /// still be stored in the cache.
    fn trim(&mut self) {
        if self.bytes_max.is_some() {
            return;
        }
        let (needed, is_shared) = (self.offsets().min().unwrap_or(u64::MAX), self.offsets().count() > 1);
        let read = self.chunks.partition_point(|(offset, bytes)| offset + bytes.len() as u64 <= needed);
        self.chunks.drain(..read).filter(|_| is_shared).for_each(|(_, bytes)| self.freed.extend(&bytes));
        self.memory.resize(self.memory_needed());
        self.writer.take().into_iter().for_each(Waker::wake);
    }
}

impl FillWriter {
    /// Creates the writer for a response body that is being received. The body is cached only if it has at most
    /// `bytes_max` bytes and the reservation `memory` can grow to hold it.
    pub(super) fn new(memory: Reservation, bytes_max: u64, lag_bytes_max: u64) -> FillWriter {
        FillWriter(Arc::new(Fill(Mutex::new(State {
            chunks: VecDeque::new(),
            received: 0,
            bytes_max: Some(bytes_max),
            end: None,
            readers: Slab::new(),
            freed: Prefix::default(),
            lag_bytes_max,
            writer: None,
            memory,
        }))))
    }

    /// Creates a buffer between a target and one client, for a body that is not stored.
    pub(super) fn unstored(memory: Reservation, range: Range<u64>) -> (FillWriter, BodyCursor) {
        let writer = FillWriter::new(memory, 0, 0);
        let cursor = BodyCursor::new(&writer.body(), range).expect("the body has not begun");
        writer.0.state().bytes_max = None;
        (writer, cursor)
    }

    pub(super) fn body(&self) -> Body {
        Body::Streaming(Arc::clone(&self.0))
    }

    /// Whether the response body received so far can still be stored in the cache.
    pub(crate) fn is_storable(&self) -> bool {
        self.0.state().bytes_max.is_some()
    }

    /// Returns whether more of a response body should be read from the upstream into the cache. The cases are: clients
    /// are waiting for it, only the cache needs it, it is no longer needed, or reading must pause for a slow client.
    /// The calling task is woken when the result may have changed.
    pub(crate) fn demand(&self, cx: &Context<'_>) -> Demand {
        let mut state = self.0.state();
        let is_awaited =
            state.readers.iter().any(|(_, position)| matches!(position, Position::At(_, Some(_))));
        if is_awaited && state.bytes_max.is_none() {
            state.make_room_for_waiting_reader();
        }
        state.writer = Some(cx.waker().clone());
        match (state.bytes_max, state.offsets().next()) {
            (Some(_), None) => Demand::OnlyCache,
            (None, None) => Demand::None,
            (None, Some(_)) if !is_awaited && state.memory_needed() >= WINDOW_BYTES => Demand::Blocked,
            (_, Some(_)) => Demand::Readers,
        }
    }

    pub(crate) fn append(&self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let state = &mut *self.0.state();
        state.chunks.push_back((state.received, Bytes::copy_from_slice(bytes)));
        state.received += bytes.len() as u64;
        let (received, needed) = (state.received, state.memory_needed());
        state.bytes_max = state.bytes_max.filter(|max| received <= *max && state.memory.grow_to(needed));
        state.trim();
        state.wake_readers();
    }

    /// Concatenates the chunks of a fully received response body, of which `last` is the final one. Returns `None` if
    /// the body cannot be stored in the cache.
    ///
    /// Clients that are reading the body do not see its end until [`FillWriter::finish`] is called. This lets the
    /// caller store the response first, so that their next request is a cache hit.
    pub(crate) fn join(&self, last: &[u8]) -> Option<CompleteBody> {
        let state = &mut *self.0.state();
        let length = state.received + last.len() as u64;
        state.bytes_max.filter(|max| length <= *max && state.memory.grow_to(length))?;
        let parts = state.chunks.iter().map(|(_, chunk)| &chunk[..]).chain([last]);
        Some(CompleteBody::new(parts, state.memory.take()))
    }

    /// Marks the response body as complete. `whole`, if given, is the contiguous body returned by [`FillWriter::join`],
    /// and replaces the chunks received so far.
    pub(crate) fn finish(self, whole: Option<CompleteBody>, trailers: &[u8]) {
        let mut state = self.0.state();
        if let Some(whole) = whole {
            (state.received, state.chunks) = (whole.length(), [(0, whole.bytes)].into());
        }
        state.end = Some(Ok(Bytes::copy_from_slice(trailers)));
    }
}

impl Drop for FillWriter {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.end.get_or_insert(Err(BodyError::Incomplete));
        state.wake_readers();
    }
}

impl BodyCursor {
    /// Creates a cursor that reads the byte `range` of a cached response `body`. The body may still be arriving from
    /// the upstream, and the range may extend beyond its end.
    ///
    /// Returns `None` if receiving the body has failed. Also returns `None` if the body turned out not to be cacheable,
    /// because the start of such a body may already have been discarded.
    pub(crate) fn new(body: &Body, range: Range<u64>) -> Option<BodyCursor> {
        match body {
            _ if range.is_empty() => Some(BodyCursor::default()),
            Body::Complete(CompleteBody { bytes, mapping }) => Some(BodyCursor {
                bytes: slice(bytes, range),
                mapping: mapping.clone(),
                ..BodyCursor::default()
            }),
            Body::Streaming(fill) => {
                let mut state = fill.state();
                state.bytes_max.filter(|_| !matches!(state.end, Some(Err(_))))?;
                let reader = FillReader {
                    fill: Arc::clone(fill),
                    slot: state.readers.insert(Position::At(range.start, None)),
                    range,
                };
                Some(BodyCursor { rest: Some(reader), ..BodyCursor::default() })
            }
        }
    }

    /// Whether this cursor has been polled in vain, and nothing has arrived since.
    pub(crate) fn is_waiting(&self) -> bool {
        self.rest
            .as_ref()
            .is_some_and(|it| matches!(it.fill.state().readers[it.slot], Position::At(_, Some(_))))
    }

    /// Returns what is left for a cursor that has read all that has arrived; `None` if chunks were freed while it was
    /// the only reader: they have no hash, and the fetch has become the client's own.
    pub(crate) fn awaited_remainder(&self) -> Option<Remainder> {
        let FillReader { fill, range, .. } = self.rest.as_ref()?;
        let state = fill.state();
        if range.start < state.received || state.freed.length + state.buffered() != state.received {
            return None;
        }
        let (mut prefix, chunks) = (state.freed.clone(), state.chunks.clone());
        // Other workers must not wait for the hash.
        drop(state);
        chunks.iter().for_each(|(_, bytes)| prefix.extend(bytes));
        Some(prefix.remainder_of(range))
    }

    /// Returns what is left to read, if this cursor was detached and has no more bytes.
    pub(crate) fn remainder(&self) -> Option<Remainder> {
        let FillReader { fill, slot, range } = self.rest.as_ref().filter(|_| self.bytes.is_empty())?;
        match &fill.state().readers[*slot] {
            Position::Detached(prefix) => Some(prefix.clone().remainder_of(range)),
            Position::At(..) => None,
        }
    }

    /// Waits until more bytes of the cached response body can be read, or the body has ended. A detached cursor yields
    /// forever, so the caller must check [`BodyCursor::remainder`] each time it is woken.
    pub(crate) fn poll_bytes(&mut self, cx: &Context<'_>) -> Poll<Result<(), BodyError>> {
        let Some(FillReader { fill, slot, range }) = self.rest.as_mut().filter(|_| self.bytes.is_empty())
        else {
            return Poll::Ready(Ok(()));
        };
        let mut state = fill.state();
        if matches!(state.readers[*slot], Position::Detached(_)) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if range.start < state.received {
            let (offset, chunk) =
                &state.chunks[state.chunks.partition_point(|(at, _)| *at <= range.start) - 1];
            self.bytes = slice(chunk, range.start - offset..range.end - offset);
            range.start += self.bytes.len() as u64;
            state.readers[*slot] = Position::At(range.start, None);
            state.trim();
        }
        let is_end = match &state.end {
            _ if range.is_empty() => true,
            _ if range.start < state.received => false,
            Some(Ok(trailers)) => {
                self.trailers = trailers.clone();
                true
            }
            Some(Err(_)) | None if !self.bytes.is_empty() => false,
            Some(Err(error)) => return Poll::Ready(Err(*error)),
            None => {
                state.readers[*slot] = Position::At(range.start, Some(cx.waker().clone()));
                state.writer.take().into_iter().for_each(Waker::wake);
                return Poll::Pending;
            }
        };
        drop(state);
        if is_end {
            self.rest = None;
        }
        Poll::Ready(Ok(()))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the unread part of the cached response body if it is memory-mapped, and so can be sent without a copy.
    pub(crate) fn mapped_bytes(&self) -> Option<MappedBytes<'_>> {
        self.mapping.as_ref()?.subslice(&self.bytes)
    }

    pub(crate) fn consume(&mut self, n: usize) {
        self.bytes.advance(n);
    }

    /// Whether the chunk that [`BodyCursor::bytes`] currently returns is the last chunk of the cached body.
    pub(crate) fn is_end(&self) -> bool {
        self.rest.is_none()
    }

    pub(crate) fn trailers(&self) -> &[u8] {
        &self.trailers
    }
}

impl Drop for FillReader {
    fn drop(&mut self) {
        let mut state = self.fill.state();
        state.readers.remove(self.slot);
        state.trim();
        state.writer.take().into_iter().for_each(Waker::wake);
    }
}

/// Returns the part of `bytes` that lies in `range`.
fn slice(bytes: &Bytes, range: Range<u64>) -> Bytes {
    let clamp = |offset: u64| usize::try_from(offset).map_or(bytes.len(), |offset| offset.min(bytes.len()));
    bytes.slice(clamp(range.start)..clamp(range.end))
}
