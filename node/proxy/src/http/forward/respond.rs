//! Responds to the client: with an upstream response, a tunnel, or a local response.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use flotilla_http::{
    h1::Framing,
    head::{Head, KnownHeader},
};
use flotilla_net::{
    body_io::BodyIo as _, close::CloseReason, metrics::AppMetrics, runtime::clock::stop_sharing_readings,
};
use flotilla_rules::{
    direct_response::{LocalResponse, is_bodiless},
    error::ProxyError,
    error_page,
    header_list::add_vary,
    headers::{self, ResponseOptions},
    sources,
};
use flotilla_spec::ContentCoding;

use super::{
    Exchange, IDLE_RESPONSE_BYTES, KeepAlive, RequestBuffers, admit::RoutedRequest, memory_needed,
    response_values,
};
use crate::{
    access_log::{Reason, is_grpc_error},
    cache::{conditional::Conditions, directives::Directives},
    file_server::FileBody,
    generation::outcome::RequestOutcome,
    http::{
        body::{BodyDecoder, BodyEncoding, BodyReader, BodySource as _, MessageWriter},
        body_copy::{self, BodyCopy},
        compress::{self, CodingChoice, Compressor},
        connection::{CloseAction, Connection, Downstream, Tunnel},
        deadline::TimeoutKind,
        disconnect::unless_disconnected,
        filter::Direction,
        middleware::MiddlewareCall,
        upstream::{UploadState, UpstreamResponse},
    },
    limit::memory::Need,
    worker::{Worker, generation::WorkerConfig},
};

/// Largest response body that is read and discarded only to reuse the connection, in bytes.
const DISCARD_BYTES_MAX: u64 = 64 * 1024;

/// What follows the head of a response: a body from a target, the cache or a file, or a tunnel.
pub(super) enum ResponseKind {
    Body(UpstreamResponse, ResponsePlan),
    Cached(ResponsePlan),
    File(ResponsePlan, Box<FileBody>),
    Tunnel(KeepAlive),
}

/// Passes the response head through the tower layers and the WebAssembly filters.
pub(super) async fn response_filters<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { response, upload, .. }: &mut RequestBuffers,
    upstream_response: Option<&UpstreamResponse>,
    layered: Option<MiddlewareCall>,
) -> Result<(), ProxyError> {
    stop_sharing_readings();
    // Whatever status the filters set, they set it on purpose.
    exchange.record_outcome(RequestOutcome::of_status(response.status()));
    if let Some(layered) = layered {
        layered.on_response(response, &connection.deadline, &connection.worker.clock).await?;
    }
    if let Some(chain) = &mut exchange.filter_chain {
        let bodiless = exchange.is_head || is_bodiless(response.status());
        let body = headers::check_response(response, bodiless).map_err(ProxyError::Upstream)?;
        let endpoint = upstream_response.map(|upstream| upstream.in_flight.0.address.to_string());
        let Connection { io, read_buf, worker, deadline, metrics, .. } = connection;
        let mut client = BodyReader {
            io,
            read_buf,
            decoder: upload,
            buffers: &worker.buffers,
            received: &metrics.received_client,
        };
        let filtered = chain.on_response_headers(response, body, endpoint, deadline);
        exchange.length_may_change =
            unless_disconnected(|cx| client.poll_disconnected(cx), filtered).await??;
    }
    Ok(())
}

/// Applies error pages and the route's `response_headers`, and sends or queues the response head. Without an
/// `upstream_response`, the response comes from the cache or a file.
pub(super) fn response_headers<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    routed: Option<&RoutedRequest>,
    upstream_response: Option<UpstreamResponse>,
) -> Result<ResponseKind, ProxyError> {
    let RequestBuffers { request, response, download, policy_state, auth_headers, .. } = bufs;
    let local = &exchange.worker_config.local;
    if let Some(page) = error_page::for_upstream_response(&exchange.policy().error_pages, request, response) {
        // The page keeps the target's other headers.
        if let Some(route_filters) = exchange.route_filters() {
            route_filters.response.apply(response, response_values(policy_state.as_deref()));
        }
        add_affinity_cookies(connection, exchange, routed, upstream_response.as_ref(), response);
        mark_sources(exchange, policy_state.as_deref(), auth_headers, response);
        let outcome = RequestOutcome::of_status(response.status());
        let page = error_page::replace(page, response);
        if let Some(upstream_response) = upstream_response {
            discard_body(
                upstream_response,
                response,
                download,
                exchange.is_head,
                &connection.worker,
                &local.metrics,
            );
        }
        exchange.outcome.get_or_insert(outcome);
        return Err(ProxyError::from_response(page));
    }
    let plan = write_head(connection, exchange, bufs, routed, upstream_response.as_ref())?;
    if C::IS_FRAMED && connection.io.send_head(&bufs.response, plan.end_stream).is_err() {
        return Err(ProxyError::ClientDisconnected);
    }
    Ok(match upstream_response {
        Some(upstream_response) => ResponseKind::Body(upstream_response, plan),
        None => ResponseKind::Cached(plan),
    })
}

/// Tells the caches in front what a response depends on.
#[inline(always)]
fn mark_sources(
    exchange: &Exchange,
    policy_state: Option<&super::RequestPolicyState>,
    auth_headers: &mut crate::http::auth::HeaderMutations,
    response: &mut Head,
) {
    let policy = exchange.policy();
    let (filters, key_parts) =
        (exchange.route_filters(), policy.cache.as_ref().map_or(&[][..], |cache| &cache.key_parts));
    // Other caches see neither the identity nor which header it came from. The browser's must notice a new login.
    if sources::mark_response(filters, key_parts, response)
        || !policy.auth.is_empty()
            && exchange.worker_config.local.generation.config.varies_on_identity(
                response,
                policy_state.map_or(&[], |state| state.authz_headers.as_slice()),
                || Directives::of(response).is_public(),
            )
    {
        add_vary(response, b"Authorization, Cookie");
        auth_headers.make_private(response);
    }
}

/// Whether the client and upstream connections can be reused after a response, and how the response body is sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponsePlan {
    /// Whether the response allows the upstream connection to be reused.
    reuse_upstream: bool,
    /// Whether the client connection can be reused.
    pub(super) reuse_downstream: bool,
    /// The coding with which the body is compressed for the client; `None` if it is not compressed.
    pub(super) content_coding: Option<ContentCoding>,
    /// Whether the response has no body.
    pub(super) end_stream: bool,
}

/// Prepares the response head for the client, and decides whether the upstream and client connections are reused.
fn write_head<C: Downstream>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    routed: Option<&RoutedRequest>,
    upstream_response: Option<&UpstreamResponse>,
) -> Result<ResponsePlan, ProxyError> {
    let RequestBuffers {
        request,
        response,
        upload,
        download,
        response_writer,
        auth_headers,
        policy_state,
        ..
    } = bufs;
    let bodiless = exchange.is_head || matches!(response.status(), 204 | 304);
    let framing = headers::check_response(response, bodiless).map_err(ProxyError::Upstream)?;
    let is_http10 = request.is_http10();
    let policy = exchange.worker_config.local.generation.policies.of(exchange.route);
    let mut coding = match &policy.compression {
        // A route that sets `Content-Encoding` itself takes precedence.
        Some(config) if !is_http10 && !exchange.sets_content_encoding(response) => {
            // RFC 9110 §9.3.2: a HEAD response has the same headers as a GET response, so the body that a GET would
            // return decides.
            let body = if exchange.is_head { headers::check_response(response, false) } else { Ok(framing) };
            compress::choose(config, response, body.unwrap_or(framing), exchange.accept_encoding)
        }
        Some(_) | None => CodingChoice::Identity,
    };
    if matches!(coding, CodingChoice::Compressed(_))
        && !exchange.memory.grow(compress::MEMORY_BYTES, Need::Optional)
    {
        coding = CodingChoice::VaryOnly;
    }
    let content_coding = match coding {
        CodingChoice::Compressed(coding) if !exchange.is_head => Some(coding),
        CodingChoice::Compressed(_) | CodingChoice::VaryOnly | CodingChoice::Identity => None,
    };
    let has_length =
        matches!(framing, Framing::Length(_)) && content_coding.is_none() && !exchange.length_may_change;
    // Decided only now, because it may have changed while waiting for the endpoint. After an upload that is not
    // read to its end, it is unknown where the next request starts.
    let closes = C::IS_FRAMED
        || exchange.max_requests_reached
        || exchange.close_requested
        || connection.should_close()
        || upstream_response.is_some_and(|upstream| {
            upstream.upload == UploadState::AwaitingContinue
                || upstream.upload != UploadState::Done && !upstream.finishes_upload && !upload.is_done()
        })
        || exchange.is_connect && !connection.read_buf.is_empty()
        || is_http10 && !has_length;
    let chunked = !has_length && !is_http10 && !C::IS_FRAMED;
    let reuse_upstream = !headers::closes_connection(response) && framing != Framing::UntilClose;
    let date = connection.worker.date.at(connection.worker.clock.now());
    let options = ResponseOptions {
        // RFC 9110 §15.5.22: a 426 names the protocols that it requires. HTTP/2 and HTTP/3 have no such header.
        upgrade: !C::IS_FRAMED && response.status() == 426 && response.has(KnownHeader::Upgrade),
        chunked,
        connection: match (closes, is_http10) {
            (true, _) if C::IS_FRAMED => None,
            (true, _) => Some("close"),
            (false, true) => Some("keep-alive"),
            (false, false) => None,
        },
        date: &date,
    };
    headers::sanitize_response(response, &options);
    if let Some(port) = exchange.http3_port {
        headers::advertise_http3(response, port);
    }
    if let Some(route_filters) = exchange.route_filters() {
        // A cached response was mapped before it was stored.
        if let Some(upstream_response) = upstream_response.filter(|_| route_filters.rewrite.is_reversed) {
            route_filters.rewrite.reverse(
                request,
                exchange.client_host.as_deref(),
                (&upstream_response.in_flight.0.target, &upstream_response.in_flight.0.address),
                connection.client_info.is_secure(),
                response,
            );
        }
        route_filters.response.apply(response, response_values(policy_state.as_deref()));
    }
    add_affinity_cookies(connection, exchange, routed, upstream_response, response);
    mark_sources(exchange, policy_state.as_deref(), auth_headers, response);
    auth_headers.apply_to_response(response);
    if let Some(cors) = policy.cors.as_ref().filter(|_| !exchange.is_preflight) {
        cors.apply(policy_state.as_ref().and_then(|state| state.origin.as_deref()), response);
    }
    if let Some(state) = policy_state {
        state.rate_limit_headers.apply(response);
    }
    if response.status() == 304 {
        if coding == CodingChoice::VaryOnly {
            Conditions::of(request).keep_weak_etag(response);
        }
        if upstream_response.is_none() {
            response.remove_named(b"content-type");
        }
    }
    if coding != CodingChoice::Identity {
        compress::update_headers(coding, response);
    }
    let out = response_writer.begin(if chunked { BodyEncoding::Chunked } else { BodyEncoding::Plain });
    if !C::IS_FRAMED {
        response.write_status_line(out);
        response.write_headers(out);
        out.extend_from_slice(b"\r\n");
    }
    // In HTTP/2 and HTTP/3, trailers such as the gRPC status may follow a body of known length.
    let may_have_trailers = C::IS_FRAMED && response.framing().has_framed_body && !bodiless;
    let framing = if may_have_trailers { Framing::UntilClose } else { framing };
    download.begin_response(framing, 0);
    exchange.status = response.status();
    if exchange.filter_chain.is_some() {
        stop_sharing_readings();
    }
    let first_byte = connection.worker.clock.read().saturating_duration_since(exchange.start);
    exchange.metrics().first_byte.record(first_byte);
    exchange.first_byte = Some(first_byte);
    let end_stream = framing == Framing::Length(0);
    Ok(ResponsePlan { reuse_upstream, reuse_downstream: !closes, content_coding, end_stream })
}

/// Streams the response body to the client, and the rest of the request body to the endpoint.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
pub(super) fn stream_body<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    upstream_response: UpstreamResponse,
    plan: ResponsePlan,
) -> impl Future<Output = KeepAlive> {
    async move {
        let worker_config = Rc::clone(&exchange.worker_config);
        let (policy, metrics) =
            (worker_config.local.generation.policies.of(exchange.route), &worker_config.local.metrics);
        let Connection { io, read_buf, worker, deadline, .. } = connection;
        let RequestBuffers { request, response, upload, request_writer, download, response_writer, .. } =
            bufs;
        deadline.start(&worker.clock, TimeoutKind::Body, policy.timeouts.stream_idle);
        let uploaded = upload.bytes();
        let coding = policy.compression.as_ref().zip(plan.content_coding);
        let compressor = coding.map(|(config, coding)| Box::new(Compressor::new(coding, config)));
        let filters_body =
            exchange.filter_chain.as_ref().is_some_and(|chain| chain.filters_body(Direction::Response));
        let is_passthrough = compressor.is_none() && !filters_body;
        response_writer.allow_splice(
            is_passthrough && io.is_plain_tcp() && upstream_response.conn.stream.is_plain_tcp(),
        );
        response_writer.is_last = exchange.close_requested;
        let mut transfer = BodyCopy {
            io,
            read_buf,
            worker,
            deadline,
            metrics,
            upstream_response,
            upload,
            request_writer,
            download,
            response_writer,
            compressor,
            filter_chain: exchange.filter_chain.as_deref_mut(),
            timeouts: &policy.timeouts,
            state: body_copy::CopyState::default(),
        };
        transfer.state.is_grpc =
            C::IS_FRAMED && response.framing().has_framed_body && headers::is_grpc(response);
        let (mut reserved, memory) = (exchange.memory.bytes(), &mut exchange.memory);
        let abort = poll_fn(|cx| {
            let progress = transfer.poll(cx);
            if progress.is_pending() && transfer.compressor.is_none() {
                // Event streams are many, and hold no buffer between two events. A buffered upload is still in memory.
                let download_buf = &mut transfer.upstream_response.conn.read_buf;
                if transfer.download.decoded().is_empty() {
                    download_buf.release_if_empty(&transfer.worker.buffers);
                }
                if download_buf.is_released()
                    && transfer.read_buf.is_released()
                    && transfer.request_writer.replay.is_none()
                    && !transfer.response_writer.is_flushing
                    && transfer.filter_chain.as_mut().is_none_or(|chain| chain.release_if_idle())
                {
                    reserved = reserved.min(memory_needed(Framing::Chunked));
                    memory.resize(IDLE_RESPONSE_BYTES);
                } else if !memory.hold(reserved) {
                    transfer.worker.limit_metrics.memory.inc();
                    return Poll::Ready(Some(CloseAction::Reset(CloseReason::Busy)));
                }
            }
            if C::IS_FRAMED && progress.is_pending() && response.framing().has_framed_body {
                // A gRPC stream may stay open for days, so free its heads, which have already been sent.
                (*request, *response) = Default::default();
                transfer.request_writer.shrink(0);
            }
            progress
        })
        .await;
        let BodyCopy { compressor, state, upstream_response, .. } = transfer;
        let RequestBuffers { upload, download, .. } = bufs;
        let read_buf = &mut connection.read_buf;
        let chain = exchange.filter_chain.as_deref().filter(|_| filters_body);
        // A filter can end the body too.
        if state.is_truncated && chain.is_none_or(|chain| chain.error().is_none()) {
            upstream_response.report_truncated(worker, &worker_config);
        }
        if state.is_truncated {
            exchange.record_truncation();
        }
        let is_trailers_only = upstream_response.conn.is_http2() && !response.framing().has_framed_body;
        let trailers = chain.map_or(download.trailers(), |chain| chain.trailers(Direction::Response));
        if is_trailers_only && exchange.status == 200 || !trailers.is_empty() {
            let status = headers::grpc_status(response, trailers);
            if status.is_some_and(is_grpc_error) {
                exchange.record_outcome(RequestOutcome::Failed);
            }
            log_grpc_status(exchange, status);
        }
        metrics.request_bytes.add(upload.bytes() - uploaded);
        exchange.ends_at_first_byte |= !state.has_waited;
        let compressed = compressor.map(|it| it.sent_total);
        record_body(exchange, (upload.bytes(), download.bytes()), compressed, abort.as_ref());
        if let Some(close) = abort {
            let has_ended = state.is_grpc && matches!(close, CloseAction::ResetAfterDelivery);
            return KeepAlive::Close(if has_ended { CloseAction::Linger } else { close });
        }
        let sent = upstream_response.upload;
        let is_request_consumed = (sent == UploadState::Done || sent != UploadState::AwaitingContinue && upload.discard_buffered(read_buf))
        // After a rejected CONNECT, bytes meant for the tunnel must not be parsed as a request.
        && (!exchange.is_connect || read_buf.is_empty());
        upstream_response.release(worker, plan.reuse_upstream);
        match (plan.reuse_downstream && is_request_consumed, exchange.close_requested && is_request_consumed)
        {
            (true, _) => KeepAlive::Reuse,
            (false, true) => KeepAlive::Close(CloseAction::Immediate),
            (false, false) => KeepAlive::Close(CloseAction::Linger),
        }
    }
}

/// Logs the gRPC status that the client gets, whether a target, a filter or a route has set it.
fn log_grpc_status(exchange: &mut Exchange, status: Option<u32>) {
    let Some(status) = status else { return };
    exchange.log_record.iter_mut().for_each(|log_record| log_record.set_grpc_status(status));
}

/// Counts and logs the end of a response, given the bytes that were read of both bodies. `compressed` is the size of the
/// response body as sent. `abort` is `None` for a complete response.
#[inline]
pub(super) fn record_body(
    exchange: &mut Exchange,
    (uploaded, downloaded): (u64, u64),
    compressed: Option<u64>,
    abort: Option<&CloseAction>,
) {
    let metrics = exchange.metrics();
    metrics.response_bytes.add(downloaded);
    if compressed.is_some() {
        metrics.compressed.inc();
        metrics.compressed_bytes.add(downloaded);
    }
    let Some(log_record) = &mut exchange.log_record else { return };
    let filtered = exchange.filter_chain.as_ref().and_then(|chain| chain.response_bytes_sent());
    log_record.set_byte_counts(uploaded, compressed.or(filtered).unwrap_or(downloaded));
    log_record.set_reason(
        match (abort, exchange.filter_chain.as_mut().and_then(|chain| chain.take_error())) {
            (None, _) => Reason::Done,
            (_, Some(ProxyError::Overloaded)) => Reason::Busy,
            (_, Some(_)) => Reason::FilterFailed,
            (Some(CloseAction::ResetAfterDelivery), None) => Reason::TargetBroke,
            (Some(CloseAction::Reset(end)), None) => (*end).into(),
            (Some(_), None) => Reason::ClientGone,
        },
    );
}

/// Forwards a 101 response, or a 2xx response to CONNECT, and turns the client and upstream connections into a tunnel.
pub(super) async fn switch_protocols<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    routed: &RoutedRequest,
    upstream_response: UpstreamResponse,
) -> Result<KeepAlive, ProxyError> {
    if !exchange.is_upgrade && bufs.response.status() == 101 {
        return Err(ProxyError::Upstream("the target switched protocols without an upgrade request\n"));
    }
    if let Some(chain) = exchange.filter_chain.as_mut().filter(|_| bufs.response.status() == 101) {
        let endpoint = Some(upstream_response.in_flight.0.address.to_string());
        Box::pin(chain.on_response_headers(
            &mut bufs.response,
            Framing::Length(0),
            endpoint,
            &connection.deadline,
        ))
        .await?;
    }
    let worker_config = Rc::clone(&exchange.worker_config);
    let RequestBuffers { response, download, response_writer, auth_headers, policy_state, .. } = bufs;
    let date = connection.worker.date.at(connection.worker.clock.now());
    if exchange.is_connect {
        // RFC 9110 §9.3.6: neither a length nor a transfer encoding means anything here. `sanitize_response` removes
        // the encoding.
        response.retain(|field| field.kind != KnownHeader::ContentLength);
    }
    let options =
        ResponseOptions { upgrade: exchange.is_upgrade, chunked: false, connection: None, date: &date };
    headers::sanitize_response(response, &options);
    exchange.route_filters().inspect(|route_filters| {
        route_filters.response.apply(response, response_values(policy_state.as_deref()))
    });
    add_affinity_cookies(connection, exchange, Some(routed), Some(&upstream_response), response);
    auth_headers.apply_to_response(response);
    if let Some(state) = policy_state {
        state.rate_limit_headers.apply(response);
    }
    let out = response_writer.begin(BodyEncoding::Plain);
    response.write_status_line(out);
    response.write_headers(out);
    out.extend_from_slice(b"\r\n");
    download.begin(Framing::Length(0), 0);
    exchange.status = response.status();
    let first_byte = exchange.start.elapsed();
    exchange.metrics().first_byte.record(first_byte);
    if let Some(end) = flush_response(connection, &worker_config, response_writer).await {
        return Ok(KeepAlive::Close(CloseAction::Reset(end)));
    }
    let health = upstream_response.session_health(&worker_config);
    let Some((upstream, buffered_upstream, active)) =
        upstream_response.conn.into_stream(&connection.worker.buffers)
    else {
        return Ok(KeepAlive::Close(CloseAction::Reset(CloseReason::ClientReset)));
    };
    let idle_timeout = exchange.policy().timeouts.tunnel;
    let generation_guard =
        exchange.generation_guard.take().expect("a request holds its generation until the response is sent");
    let mut log_record = exchange.log_record.take().filter(|_| exchange.policy().is_logged);
    if let Some(log_record) = &mut log_record {
        log_record.start_tunnel(exchange.status, exchange.route, first_byte, exchange.start);
    }
    let tunnel = Tunnel {
        upstream,
        buffered_upstream,
        idle_timeout,
        generation_guard,
        in_flight: upstream_response.in_flight,
        health,
        active,
        log_record,
        filter_chain: exchange.filter_chain.as_mut().map(|chain| chain.split_off()),
    };
    Ok(KeepAlive::Close(CloseAction::Tunnel(Box::new(tunnel))))
}

/// Writes a fully buffered response to the client. Returns the close reason if that fails, and `None` on success.
async fn flush_response<C: Downstream>(
    connection: &mut Connection<C>,
    worker_config: &WorkerConfig,
    writer: &mut MessageWriter,
) -> Option<CloseReason> {
    let Connection { io, worker, deadline, .. } = connection;
    if C::IS_FRAMED {
        return io.send_raw_response(writer.serialized()).err().map(|_disconnected| CloseReason::ClientReset);
    }
    deadline.start(
        &worker.clock,
        TimeoutKind::Body,
        worker_config.local.generation.config.timeouts.stream_idle,
    );
    poll_fn(|cx| match writer.poll_write_head(cx, io, &worker_config.local.metrics.sent_client) {
        Poll::Ready(Ok(())) => Poll::Ready(None),
        Poll::Ready(Err(_)) => Poll::Ready(Some(CloseReason::ClientReset)),
        Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expired| Some(expired.into())),
    })
    .await
}

/// Sends a response that the proxy generates itself: an error, an error page or a direct response.
pub(super) async fn send_local_response<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    mut error: ProxyError,
) -> KeepAlive {
    exchange.log_record.take_if(|record| {
        let (config, client) = (&exchange.worker_config, &connection.client_info);
        let (rules, failures) = (config.shared.rules(), &config.local.metrics.expression_failures);
        !record.is_routed && !crate::phases::is_logged(rules, client, &bufs.request, failures)
    });
    exchange.record_outcome(RequestOutcome::of_error(&error));
    let ends_connection = error.closes_connection();
    let mut page = error_page::for_proxy_error(&exchange.policy().error_pages, &error, &bufs.request);
    if exchange.filter_chain.is_some()
        && !matches!(error, ProxyError::ClientDisconnected | ProxyError::Aborted | ProxyError::Closed(_))
    {
        page = Box::pin(filter_local_response(connection, exchange, &bufs.request, &mut error, page)).await;
        exchange.record_outcome(RequestOutcome::of_error(&error));
    }
    if let Some(log_record) = &mut exchange.log_record {
        log_record.set_local_reason(Reason::of_error(&error));
    }
    match error {
        ProxyError::ClientDisconnected => {
            return KeepAlive::Close(CloseAction::Reset(CloseReason::ClientReset));
        }
        ProxyError::Aborted => return KeepAlive::Close(CloseAction::Reset(CloseReason::Cut)),
        ProxyError::Closed(status) => {
            exchange.status = status;
            // Only the stream ends, because the connection may carry the requests of other clients.
            return KeepAlive::Close(if C::IS_FRAMED {
                CloseAction::Reset(CloseReason::Done)
            } else {
                CloseAction::Linger
            });
        }
        _ => {}
    }
    // Without CORS headers, a script would see a network error instead of the status.
    if let Some(cors) = exchange.policy().cors.as_ref().filter(|_| !exchange.is_preflight) {
        let origin = bufs.policy_state.as_ref().and_then(|state| state.origin.as_deref());
        cors.apply_to_local(origin, page.get_or_insert_with(|| error.to_response()));
    }
    if let Some(state) = bufs.policy_state.as_ref().filter(|state| !state.rate_limit_headers.is_empty()) {
        state.rate_limit_headers.apply_to_local(page.get_or_insert_with(|| error.to_response()));
    }
    if bufs.auth_headers.has_cookies() {
        bufs.auth_headers.add_cookies(&mut page.get_or_insert_with(|| error.to_response()).header_lines);
    }
    let worker_config = Rc::clone(&exchange.worker_config);
    if let headers @ [_, ..] = &*worker_config.local.generation.config.host_headers {
        page.get_or_insert_with(|| error.to_response()).add_host_headers(headers, &connection.client_info);
    }
    let RequestBuffers { request, upload, response_writer, .. } = bufs;
    // Bytes after a CONNECT may be meant for the tunnel, so none of them are parsed as a request.
    let is_request_consumed =
        !ends_connection && !exchange.is_connect && upload.discard_buffered(&mut connection.read_buf);
    let keep_alive = is_request_consumed
        && !exchange.max_requests_reached
        && !exchange.close_requested
        && !connection.should_close();
    let out = response_writer.begin(BodyEncoding::Plain);
    let retry_after = error.retry_after();
    let direct = match &error {
        ProxyError::LocalResponse(response) => Some(&**response),
        _ => None,
    };
    let (status, head) = match page.as_ref().or(direct) {
        Some(response) => {
            if response.status == 200 && response.body.is_empty() {
                log_grpc_status(exchange, headers::grpc_status(&Head::default(), &response.header_lines));
            }
            let date = connection.worker.date.at(connection.worker.clock.now());
            let connection_header = ProxyError::connection_header(request.is_http10(), keep_alive);
            (response.status, response.write(&date, connection_header, out))
        }
        None => {
            let (status, text) = error.status_and_body();
            (
                status,
                ProxyError::write_response(status, request.is_http10(), keep_alive, retry_after, &text, out),
            )
        }
    };
    out.truncate(if exchange.is_head { head } else { out.len() });
    if let Some(log_record) = &mut exchange.log_record {
        log_record.set_byte_counts(upload.bytes(), (out.len() - head) as u64);
    }
    exchange.status = status;
    if let Some(end) = flush_response(connection, &worker_config, response_writer).await {
        return KeepAlive::Close(CloseAction::Reset(end));
    }
    if keep_alive { KeepAlive::Reuse } else { KeepAlive::Close(CloseAction::Linger) }
}

/// Passes a proxy-generated error response through the WebAssembly filters, and returns the response to send. `None`
/// means that the caller sends the default response for `error`.
///
/// The filters receive the custom error page `page` if there is one, and otherwise the default response. If a filter
/// fails or sends its own response, `error` is replaced by that outcome.
async fn filter_local_response<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    request: &Head,
    error: &mut ProxyError,
    page: Option<LocalResponse>,
) -> Option<LocalResponse> {
    let Some(chain) = &mut exchange.filter_chain else { return page };
    let config = &exchange.worker_config.local.generation.config;
    let Connection { worker, deadline, .. } = connection;
    deadline.start(&worker.clock, TimeoutKind::Upstream, config.timeouts.effective_response_header());
    let response = page.unwrap_or_else(|| error.to_response());
    match chain.local_response(&response, exchange.is_head, deadline).await {
        Ok(changed) => Some(changed.unwrap_or(response)),
        Err(replacement) => {
            *error = replacement;
            error_page::for_proxy_error(&exchange.policy().error_pages, error, request)
        }
    }
}

/// Discards an upstream response body without waiting for it. The upstream connection is reused only if the whole body
/// has already arrived.
#[cold]
pub(super) fn discard_body(
    mut upstream_response: UpstreamResponse,
    response: &Head,
    download: &mut BodyDecoder,
    is_head: bool,
    worker: &Worker,
    metrics: &AppMetrics,
) {
    let Ok(framing) = headers::check_response(response, is_head) else { return };
    download.begin_response(framing, DISCARD_BYTES_MAX);
    let mut reader = BodyReader {
        io: &mut upstream_response.conn.stream,
        read_buf: &mut upstream_response.conn.read_buf,
        decoder: download,
        buffers: &worker.buffers,
        received: &metrics.received_upstream,
    };
    let mut cx = Context::from_waker(Waker::noop());
    let is_read = loop {
        match reader.poll_bytes(&mut cx) {
            Poll::Ready(Ok(())) => {
                reader.consume(reader.bytes().len());
                if reader.is_end() {
                    break true;
                }
            }
            Poll::Ready(Err(_)) | Poll::Pending => break false,
        }
    };
    upstream_response
        .release(worker, is_read && framing != Framing::UntilClose && !headers::closes_connection(response));
}

/// Adds the sticky session cookies that pin a client to its upstream pool and endpoint. They are specific to one
/// client, and no rule of the user may change them, so they come after the cache and the route's edits.
#[inline(always)]
fn add_affinity_cookies<C>(
    Connection { worker, client_info, .. }: &Connection<C>,
    exchange: &Exchange,
    routed: Option<&RoutedRequest>,
    upstream_response: Option<&UpstreamResponse>,
    response: &mut Head,
) {
    if let Some(cookie) = &exchange.pool_cookie {
        cookie.add_to(response, client_info.is_secure());
    }
    let Some(routed) = routed else { return };
    let pool = &exchange.worker_config.local.pools[routed.pool];
    let forwarded_to = upstream_response.map(|upstream| &upstream.in_flight.0);
    if pool.is_sticky()
        && let Some(endpoint) = forwarded_to.or_else(|| exchange.cache.as_ref()?.endpoint.as_ref())
        && let Some(sticky) = &pool.view(worker).sticky
    {
        sticky.set_cookie(routed.hash_key, endpoint, client_info.is_secure(), response);
    }
}
