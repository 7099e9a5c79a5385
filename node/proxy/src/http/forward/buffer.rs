//! Request buffering: receives a whole request body before an endpoint is picked, so that a slow client does not occupy
//! a target that has few workers.
//!
//! The decoded body is put back into the connection's read buffer. The later phases then see a request with a
//! `Content-Length` whose body has already arrived.

use std::{
    future::poll_fn,
    task::{Poll, ready},
};

use flotilla_http::h1::{BodyError, Framing};
use flotilla_net::runtime::clock::Expiry;
use flotilla_rules::{error::ProxyError, headers::is_grpc};

use super::{Exchange, RequestBuffers, admit::Destination, downstream::DownstreamBody};
use crate::{
    http::{
        body::{BodyReader, BodySource as _},
        connection::{Connection, Downstream},
        deadline::TimeoutKind,
        upstream::RequestSource as _,
    },
    limit::memory::Need,
    phases,
    worker::Worker,
};

/// Buffers the whole body of a request before it is sent to an upstream pool. Its trailers are dropped (RFC 9112
/// §7.1.2). A gRPC call is not buffered, because its client may wait for responses before it ends the request.
pub(super) async fn buffer_body<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    destination: &mut Destination,
) -> Result<(), ProxyError> {
    let Destination::Upstream(routed) = destination else { return Ok(()) };
    let drops_body = exchange.policy().drops_body;
    if routed.body == Framing::Length(0) || is_grpc(&bufs.request) && !drops_body {
        return Ok(());
    }
    let expects_continue = std::mem::take(&mut routed.expects_continue);
    let declared = if let Framing::Length(length) = routed.body { length } else { 0 };
    let pool = &exchange.worker_config.local.pools[routed.pool];
    let _buffering = connection.worker.apps.begin_buffering(&pool.app, &pool.upstream);
    let body = match drops_body {
        true => receive(connection, exchange, bufs, expects_continue, |_, _, _| Ok(()))
            .await
            .map(|()| Vec::new())?,
        false => read_body(connection, exchange, bufs, expects_continue, (declared, usize::MAX)).await?,
    };
    let Connection { read_buf, worker, .. } = connection;
    let RequestBuffers { request, upload, .. } = bufs;
    let length = body.len() as u64;
    // A retry needs a copy. Without room for it, the request is sent like a streamed one.
    routed.is_buffered = routed.is_idempotent && exchange.memory.grow(length, Need::Optional);
    read_buf.prepend(body, &worker.buffers);
    routed.body = Framing::Length(length);
    upload.begin(routed.body, 0);
    phases::remove_streaming_headers(request);
    if drops_body {
        // No bytes are not a valid stream of any coding.
        request.remove(b"content-encoding");
    }
    request.set_content_length(length);
    Ok(())
}

/// Receives the whole body of a request. If `expects_continue` is set, the client first gets `100 Continue`. Memory for
/// the `declared` length is reserved beforehand, so only a body without a length can be refused once it has begun.
pub(super) async fn read_body<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    expects_continue: bool,
    (declared, bytes_max): (u64, usize),
) -> Result<Vec<u8>, ProxyError> {
    let mut body = Vec::new();
    grow(&mut body, declared, exchange, &connection.worker)?;
    let append = |bytes: &[u8], exchange: &mut Exchange, worker: &Worker| {
        if body.len() + bytes.len() > bytes_max {
            return Err(ProxyError::BodyTooLarge);
        }
        if body.len() + bytes.len() > body.capacity() {
            let more = bytes.len().max(body.capacity() / 2);
            grow(&mut body, more as u64, exchange, worker)?;
        }
        body.extend_from_slice(bytes);
        Ok(())
    };
    receive(connection, exchange, bufs, expects_continue, append).await?;
    Ok(body)
}

/// Passes each piece of the request body to `take`.
async fn receive<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    expects_continue: bool,
    mut take: impl FnMut(&[u8], &mut Exchange, &Worker) -> Result<(), ProxyError>,
) -> Result<(), ProxyError> {
    let Connection { io, read_buf, deadline, worker, .. } = connection;
    let RequestBuffers { request, upload, response_writer, .. } = bufs;
    let metrics = &std::rc::Rc::clone(&exchange.worker_config.local.metrics);
    let mut source = DownstreamBody {
        app_permit: None,
        memory: None,
        is_first_request: false,
        body: BodyReader {
            io,
            read_buf,
            decoder: upload,
            buffers: &worker.buffers,
            received: &metrics.received_client,
        },
        response_writer,
        sent: &metrics.sent_client,
        is_http10: request.is_http10(),
        response_edits: None,
        mirror: None,
        filter_chain: None,
    };
    if expects_continue {
        source.send_continue();
    }
    deadline.start(&worker.clock, TimeoutKind::Upstream, exchange.policy().timeouts.request_body);
    poll_fn(|cx| {
        let _flushed: Poll<()> = source.poll_flush_interim(cx);
        while let Poll::Ready(received) = source.poll_bytes(cx) {
            received.map_err(|error| body_error(worker, error))?;
            let (bytes, is_end) = (source.bytes().len(), source.is_end());
            take(source.bytes(), exchange, worker)?;
            source.consume(bytes);
            if is_end {
                return Poll::Ready(Ok(()));
            }
            deadline.extend(&worker.clock);
        }
        Poll::Ready(Err(match ready!(deadline.poll_expired(&worker.clock, cx)) {
            Expiry::Aborted => ProxyError::Aborted,
            Expiry::Deadline => {
                worker.limit_metrics.body_idle.inc();
                ProxyError::UploadTimeout
            }
        }))
    })
    .await
}

fn grow(body: &mut Vec<u8>, more: u64, exchange: &mut Exchange, worker: &Worker) -> Result<(), ProxyError> {
    exchange.reserve(worker, more)?;
    let spare = usize::try_from(more).unwrap_or(usize::MAX).saturating_add(body.capacity() - body.len());
    body.try_reserve_exact(spare).map_err(|_| ProxyError::Overloaded)
}

fn body_error(worker: &Worker, error: BodyError) -> ProxyError {
    if error == BodyError::TooLarge {
        worker.limit_metrics.body_bytes.inc();
    }
    error.into()
}
