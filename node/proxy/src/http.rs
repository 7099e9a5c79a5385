//! HTTP proxying, and the setup and shutdown of HTTP/1.1 client connections.
//!
//! Each connection runs on a single task. `connection` reads its requests, and `forward` sends them upstream and relays
//! the responses. An idle connection holds no buffer. The generation is selected per request, so existing connections
//! pick up new routes without being closed.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    task::Poll,
};

use bytes::Bytes;
use flotilla_net::{
    close::CloseReason,
    runtime::{
        clock::{Expiry, sharing_readings},
        task::box_cold,
    },
};
use flotilla_rules::headers::ClientInfo;

use self::worker::HttpWorker;
use crate::{
    access_log::Reason,
    tcp::relay,
    upstream::conn::UpstreamIo,
    worker::{generation::WorkerConfig, port::ListenerRef, shared_connection::ConnectionGuard},
};

// Client connections.
pub(crate) mod connection;
pub(crate) mod deadline;
pub(crate) mod disconnect;
pub(crate) mod h2;
pub(crate) mod h3;
mod linger;
mod multiplexed;
pub(crate) mod parking;
mod select_app;
pub(crate) mod worker;

// Message parsing and serialization.
pub(crate) mod body;

// The request pipeline.
pub(crate) mod auth;
pub(crate) mod filter;
pub(crate) mod forward;
mod middleware;
mod pending_queue;

// Upstream requests.
mod hedge;
pub(crate) mod mirror;
mod subrequest;
pub(crate) mod upstream;

// Responses.
mod body_copy;
mod compress;
mod splice;

// For tests.
#[cfg(test)]
mod differential;

use connection::{CloseAction, Connection, Downstream, Tunnel};

/// Serves an accepted connection until it closes.
pub(crate) fn serve<C: Downstream>(
    worker: Rc<HttpWorker>,
    listener: ListenerRef,
    worker_config: Rc<WorkerConfig>,
    stream: C,
    client_info: ClientInfo,
    guard: ConnectionGuard,
) -> impl Future<Output = ()> {
    // The connection does not hold on to the generation: each request selects its own.
    let connection = Connection::new(stream, worker, listener, &worker_config, client_info);
    if let Some(client) = &connection.listener.tls {
        client.set_abort_timer(&connection.deadline.timer);
    }
    run_connection(connection, guard)
}

#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
fn run_connection<C: Downstream>(
    mut connection: Connection<C>,
    mut guard: ConnectionGuard,
) -> impl Future<Output = ()> {
    async move {
        let close = sharing_readings(pin!(connection.run())).await;
        let end = match close {
            CloseAction::Tunnel(tunnel) => box_cold(self::run_tunnel(connection, tunnel)).await,
            CloseAction::Http2 => box_cold(serve_http2(connection)).await,
            CloseAction::Park => return parking::park(connection, guard),
            close => box_cold(close_connection(&mut connection, close)).await,
        };
        guard.set_close_reason(end);
    }
}

/// Serves the connection as HTTP/2, after the client has sent the HTTP/2 preface.
async fn serve_http2<C: Downstream>(connection: Connection<C>) -> CloseReason {
    let Connection { io, read_buf, worker, listener, deadline, client_info, .. } = connection;
    let buffered = read_buf.into_bytes(&worker.buffers);
    match io.into_stream() {
        Some(io) => h2::serve(worker, listener, deadline.timer, client_info, buffered, io).await,
        None => CloseReason::ClientReset,
    }
}

/// Closes an HTTP/1 client connection that has not switched to a tunnel or to HTTP/2. The argument `close` specifies
/// how it is closed.
async fn close_connection<C: Downstream>(connection: &mut Connection<C>, close: CloseAction) -> CloseReason {
    if matches!(close, CloseAction::Immediate | CloseAction::Idle | CloseAction::Linger)
        && connection.io.needs_shutdown()
        && let Err(expired) = finish_response(connection).await
    {
        connection.io.reset();
        return expired.into();
    }
    match close {
        CloseAction::Immediate | CloseAction::Tunnel(_) | CloseAction::Http2 | CloseAction::Park => {
            let Connection { io, worker, deadline, .. } = connection;
            linger::close_without_linger(io, worker, &deadline.timer).await;
            CloseReason::Done
        }
        CloseAction::Idle => {
            let Connection { io, read_buf, worker, deadline, .. } = connection;
            match io.unacked_bytes() {
                0 => linger::close_without_linger(io, worker, &deadline.timer).await,
                _ => linger::close(io, read_buf, worker, &deadline.timer).await,
            }
            CloseReason::Idle
        }
        CloseAction::Linger => lingering_close(connection).await,
        CloseAction::Respond(response) => {
            // A few bytes always fit into the empty send buffer, and an error means that the client has disconnected.
            let write = poll_fn(|cx| Poll::Ready(Pin::new(&mut connection.io).poll_write(cx, &response)));
            let _ignored = write.await;
            lingering_close(connection).await
        }
        CloseAction::ResetAfterDelivery => {
            let Connection { io, worker, deadline, .. } = connection;
            io.wait_delivered(worker, &deadline.timer).await;
            io.reset();
            CloseReason::ClientReset
        }
        CloseAction::Reset(end) => {
            connection.io.reset();
            end
        }
    }
}

/// Waits until the kernel has accepted the end of the last response, which TLS or a write queue may still buffer. The
/// client gets as much time as for any other part of a response.
async fn finish_response<C: Downstream>(connection: &mut Connection<C>) -> Result<(), Expiry> {
    let Connection { io, read_buf, worker, deadline, listener, .. } = connection;
    let timeout = listener.binding.current_config(worker).local.generation.config.timeouts.stream_idle;
    let sent = poll_fn(|cx| {
        let sent = io.poll_send_buffered(cx);
        // A client may send its whole request before it reads, so its input is discarded meanwhile.
        if sent.is_pending() {
            let _eof = linger::poll_discard(cx, io, read_buf, worker, || {});
        }
        sent
    });
    // The close that follows detects a failed write.
    worker.clock.timeout_at(&deadline.timer, worker.clock.after(timeout), sent).await.map(drop)
}

/// Performs a lingering close, so that the last response is delivered even if the client is still sending.
async fn lingering_close<C: Downstream>(connection: &mut Connection<C>) -> CloseReason {
    let Connection { io, read_buf, worker, deadline, .. } = connection;
    linger::close(io, read_buf, worker, &deadline.timer).await;
    CloseReason::Done
}

/// Copies bytes between client and upstream in both directions after an HTTP protocol upgrade, until one side closes.
async fn run_tunnel<C: Downstream>(connection: Connection<C>, tunnel: Box<Tunnel>) -> CloseReason {
    let Tunnel {
        upstream,
        buffered_upstream,
        idle_timeout,
        generation_guard,
        in_flight: _in_flight,
        health,
        active: _active,
        log_record,
        mut filter_chain,
    } = *tunnel;
    let Connection {
        io,
        read_buf,
        worker,
        deadline,
        metrics,
        listener: ListenerRef { tls: _tls_client, .. },
        ..
    } = connection;
    let Some(client) = io.into_stream() else { return CloseReason::ClientReset };
    deadline.timer.set_generation(generation_guard.generation());
    let first: Bytes = read_buf.into_bytes(&worker.buffers);
    let (timer, first) = (&deadline.timer, [first, buffered_upstream]);
    let _health_watch = health.map(|health| crate::tcp::HealthWatch::new(health, timer));
    let mut copy = pin!(async {
        match upstream {
            UpstreamIo::Http1(upstream) => {
                relay::copy_streams(&worker, timer, client, upstream, idle_timeout, &metrics, first).await
            }
            UpstreamIo::Http2(stream) => {
                Box::pin(relay::relay(&worker, timer, client, *stream, idle_timeout, &metrics, first)).await
            }
        }
    });
    let result = std::future::poll_fn(|cx| {
        if filter_chain.as_mut().is_some_and(|chain| chain.poll_closed(cx).is_ready()) {
            timer.abort_handle().abort();
        }
        copy.as_mut().poll(cx)
    })
    .await;
    if let Some(log_record) = log_record {
        let was_closed = filter_chain.is_some_and(|chain| chain.error().is_some());
        log_record.finish_session(
            if was_closed { Reason::FilterFailed } else { Reason::of_session(result.reason, timer) },
            result.bytes_up,
            result.bytes_down,
        );
    }
    result.reason
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_size<A, B, C, D, E, F, R>(_: fn(A, B, C, D, E, F) -> R) -> usize {
        std::mem::size_of::<R>()
    }

    #[test]
    fn the_task_of_an_idle_connection_is_small() {
        let bytes = future_size(serve::<crate::tcp::socket::LazySocket>);
        assert!(bytes <= 1024, "{bytes}");
    }
}
