//! A read buffer for a connection. It takes memory from the pool only while it holds unconsumed bytes.

use std::{
    io,
    task::{Context, Poll},
};

use bytes::Bytes;
use tokio::io::AsyncRead;

use crate::runtime::buffers::{Buffer, ReadBufferPool};

/// A buffer of bytes that were read from one connection but not yet consumed.
#[derive(Default)]
pub struct ReadBuffer {
    pub buffer: Option<Buffer>,
    /// How many bytes at the front of the connection's read buffer have already been consumed.
    pub start: usize,
}

impl ReadBuffer {
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], |buffer| &buffer[self.start..])
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.buffer.as_ref().is_none_or(|buffer| self.start == buffer.len())
    }

    #[inline]
    pub fn is_released(&self) -> bool {
        self.buffer.is_none()
    }

    #[inline]
    pub fn consume(&mut self, n: usize) {
        self.start += n;
    }

    /// Whether the connection's read buffer has no space for another read.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.buffer.as_ref().is_some_and(|buffer| self.start == 0 && buffer.is_full())
    }

    /// Reads once from the connection into the read buffer, and returns the number of bytes read; 0 at end of stream.
    /// The buffer must not be full.
    pub fn poll_fill<R: AsyncRead + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &ReadBufferPool,
        reader: &mut R,
    ) -> Poll<io::Result<usize>> {
        self.poll_fill_at_most(cx, buffers, reader, usize::MAX)
    }

    /// Like [`ReadBuffer::poll_fill`], but reads at most `max` bytes.
    pub(crate) fn poll_fill_at_most<R: AsyncRead + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &ReadBufferPool,
        reader: &mut R,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        let read = self.prepare_read(buffers).poll_read(cx, reader, max);
        if read.is_pending() {
            self.release_if_empty(buffers);
        }
        read
    }

    /// Returns a buffer with room for a read.
    #[inline]
    pub(crate) fn prepare_read(&mut self, buffers: &ReadBufferPool) -> &mut Buffer {
        let buffer = self.buffer.get_or_insert_with(|| buffers.take());
        if self.start == buffer.len() || buffer.is_full() {
            buffer.discard(std::mem::take(&mut self.start));
        }
        debug_assert!(!buffer.is_full(), "a read into a full buffer looks like EOF");
        buffer
    }

    /// Doubles the size of the read buffer, up to `max` bytes, and keeps its contents. Returns false if it already
    /// holds `max` bytes.
    pub fn grow(&mut self, max: usize) -> bool {
        let bytes = self.bytes();
        if bytes.len() >= max {
            return false;
        }
        *self = ReadBuffer { buffer: Some(Buffer::copy_of(bytes, (2 * bytes.len()).min(max))), start: 0 };
        true
    }

    /// Inserts `bytes` in front of the read buffer's unconsumed bytes, so that they are read again.
    pub fn prepend(&mut self, mut bytes: Vec<u8>, buffers: &ReadBufferPool) {
        bytes.extend_from_slice(self.bytes());
        std::mem::replace(self, ReadBuffer { buffer: Some(Buffer::from_vec(bytes)), start: 0 })
            .return_to_pool(buffers);
    }

    /// Returns a copy of the read buffer's unconsumed bytes, and releases the buffer to the buffer pool.
    pub fn into_bytes(self, buffers: &ReadBufferPool) -> Bytes {
        let bytes = Bytes::copy_from_slice(self.bytes());
        self.return_to_pool(buffers);
        bytes
    }

    /// Discards the unconsumed bytes of a connection's read buffer, and returns the buffer to the buffer pool.
    #[inline]
    pub fn return_to_pool(self, buffers: &ReadBufferPool) {
        if let Some(buffer) = self.buffer {
            buffers.put(buffer);
        }
    }

    /// Returns the connection's read buffer to the buffer pool if it holds no unconsumed bytes.
    #[inline]
    pub fn release_if_empty(&mut self, buffers: &ReadBufferPool) {
        if !self.is_released() && self.is_empty() {
            self.release(buffers);
        }
    }

    #[inline(never)]
    fn release(&mut self, buffers: &ReadBufferPool) {
        std::mem::take(self).return_to_pool(buffers);
    }
}
