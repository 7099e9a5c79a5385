//! A file as the body of a response.

use std::{
    io,
    task::{Context, Poll, ready},
};

use flotilla_http::h1::BodyError;
use flotilla_net::{body_io::BodyIo, metrics::LocalCounter, raw_io, runtime::pipe::PipePool};

use crate::{
    file_server::FileBody,
    http::{
        body::{BodySource, MessageWriter},
        forward::local_body::{LocalBody, poll_head, poll_some},
    },
};

/// Below this, a copy costs less than the two further system calls.
const SENDFILE_BYTES_MIN: u64 = 32 << 10;

impl BodySource for FileBody {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.poll_fill(cx).map_err(|_| BodyError::Incomplete)
    }

    fn bytes(&self) -> &[u8] {
        FileBody::bytes(self)
    }

    fn consume(&mut self, n: usize) {
        FileBody::consume(self, n);
    }

    fn is_end(&self) -> bool {
        FileBody::is_end(self)
    }

    fn trailers(&self) -> &[u8] {
        &[]
    }
}

impl LocalBody for FileBody {
    fn consumed(&self) -> u64 {
        self.consumed
    }

    fn poll_splice(
        &mut self,
        cx: &mut Context<'_>,
        _: &PipePool,
        writer: &mut MessageWriter,
        to: &impl BodyIo,
        sent: &LocalCounter,
    ) -> Poll<io::Result<()>> {
        let Some(socket) = to.plain_tcp() else { return Poll::Ready(Ok(())) };
        while writer.head_before_raw_body().is_some()
            && let Some((file, offset, length)) = self.cached_part(SENDFILE_BYTES_MIN)
        {
            ready!(poll_head(cx, writer, socket, sent))?;
            let n = ready!(poll_some(cx, socket, sent, || raw_io::send_file(
                socket.tcp(),
                file,
                offset,
                length
            )))?;
            writer.record_spliced(n as u64);
            self.skip(n);
        }
        Poll::Ready(Ok(()))
    }
}
