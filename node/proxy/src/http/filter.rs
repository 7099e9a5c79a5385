//! Runs an app's filter chain: requests pass from the first filter to the last, responses in reverse order.
//!
//! Filters run on the worker's thread. A filter that waits for something pauses only the request that it is processing.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
};

use flotilla_filter::{Crash, LocalReply, Verdict};
use flotilla_http::{
    h1::{BodyError, Framing},
    head::{Head, KnownHeader, header_lines::write_line},
};
use flotilla_net::runtime::clock::Expiry;
use flotilla_rules::{
    direct_response::{LocalResponse, is_bodiless},
    error::ProxyError,
    headers::is_grpc,
    rewrite::is_editable,
};
use flotilla_spec::FilterFailure;

use super::{body::BodySource, deadline::Deadline};
use crate::{
    generation::filters::{
        Instance,
        context::{self, FilterContext, RequestInfo},
    },
    limit::memory::{Need, Reservation},
    policy::Policy,
    worker::{
        Worker,
        filter::{InstanceHandle, LocalFilter, RootConfig},
        generation::WorkerConfig,
    },
};

pub(super) use flotilla_filter::Direction;

mod http_call;
mod instance;
mod local_response;

use http_call::{parse_header_lines, write_header_lines};
pub(crate) use instance::start_all;

/// Maximum number of body bytes that a WebAssembly filter may buffer.
const BUFFERED_BYTES_MAX: usize = 16 << 20;
/// The most that one callback gets of a body, also of a cached or buffered one.
const PIECE_BYTES: usize = flotilla_net::runtime::buffers::BUFFER_BYTES;
/// What the filters hold of a request while no body data passes: its heads and contexts.
const IDLE_BYTES: u64 = 4 << 10;

/// The WebAssembly filter state of one request and its response. Dropping it notifies the filters that the request is
/// complete.
pub(crate) struct FilterChain {
    worker: Rc<Worker>,
    worker_config: Rc<WorkerConfig>,
    context: Arc<FilterContext>,
    entries: Vec<ChainEntry>,
    /// The progress of the request and response bodies through the WebAssembly filters, indexed by [`Direction`].
    bodies: [BodyState; 2],
    /// The error with which the chain of WebAssembly filters stopped processing the request, if any.
    error: Option<ProxyError>,
    /// For the copies of the body that the filters hold.
    memory: Reservation,
    /// The most that a filter can hold of the response body; 0 if its length is unknown.
    response_bytes: usize,
    /// Whether the request has continued after the failure of a filter.
    hides_failure: Cell<bool>,
}

/// The state of one WebAssembly filter for one request.
struct ChainEntry {
    local: Rc<LocalFilter>,
    _root: Rc<RootConfig>,
    instance: InstanceHandle,
    /// The context id by which the WebAssembly filter identifies the request.
    id: i32,
    /// Whether this filter is skipped, for example because it has failed and is configured to fail open.
    is_bypassed: bool,
    /// Whether the WebAssembly filter has been called with the request headers.
    has_seen_request: bool,
    /// For each [`Direction`] (request or response), `Some` while the WebAssembly filter has paused that body, so that
    /// its bytes are buffered. The inner value says what comes after the buffered bytes: more data, trailers or the end
    /// of the body.
    paused: [Option<NextPart>; 2],
}

/// What follows the body bytes that the WebAssembly filters have received so far: more data, trailers, or the end of
/// the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextPart {
    /// More body data follows the bytes that the WebAssembly filter chain has received so far.
    Data,
    EndOfStream,
    Trailers,
}

/// The progress of a request or response body through the chain of WebAssembly filters.
#[derive(Default)]
struct BodyState {
    /// Whether the request or response body is passed through the WebAssembly filters.
    is_filtered: bool,
    /// Body bytes that have passed through all WebAssembly filters. The field `consumed` counts how many of them have
    /// been read.
    output: Vec<u8>,
    consumed: usize,
    /// How many bytes have been read in all.
    sent: u64,
    /// Whether the whole body has been passed to the first WebAssembly filter in the chain.
    input_ended: bool,
    /// Whether the whole body has passed through the last WebAssembly filter in the chain.
    is_complete: bool,
    /// The HTTP trailers of the body that passes through the WebAssembly filters, serialized as header lines.
    trailers: Vec<u8>,
    /// How many bytes of an HTTP body that passes through WebAssembly filters remain, if the message has a
    /// `content-length`.
    remaining: Option<u64>,
}

impl FilterChain {
    /// Creates a context for the request in each WebAssembly filter, after waiting for any filters that are being
    /// restarted.
    pub(super) async fn open(
        worker: &Rc<Worker>,
        worker_config: &Rc<WorkerConfig>,
        request: &Head,
        info: RequestInfo,
        policy: &Policy,
        deadline: &Deadline,
    ) -> Result<FilterChain, ProxyError> {
        let context = Arc::new(FilterContext::new(info, request.clone()));
        let filters = policy.filters.iter().map(|index| &worker_config.local.filters[*index]);
        let mut chain = FilterChain {
            worker: Rc::clone(worker),
            worker_config: Rc::clone(worker_config),
            context,
            entries: Vec::with_capacity(filters.len()),
            bodies: Default::default(),
            error: None,
            memory: worker_config.local.memory.reservation(),
            response_bytes: 0,
            hides_failure: Cell::new(false),
        };
        chain.memory.resize(PIECE_BYTES as u64);
        for local in filters {
            let root = local.keep_running(worker_config);
            let instance = match local.current_instance(worker) {
                Some(instance) => Some(instance),
                None => Box::pin(with_deadline(worker, deadline, local.wait_for_instance(worker))).await?,
            };
            let opened = instance.map(|instance| {
                let opened = instance.borrow_mut().open(Arc::clone(&chain.context));
                (instance, opened)
            });
            match opened {
                Some((instance, Ok(id))) => {
                    let (local, paused) = (Rc::clone(local), [None; 2]);
                    chain.entries.push(ChainEntry {
                        local,
                        _root: root,
                        instance,
                        id,
                        is_bypassed: false,
                        has_seen_request: false,
                        paused,
                    });
                }
                Some((_, Err(crash))) => {
                    local.record_failure(&crash);
                    chain.fail_open(local)?;
                }
                None => chain.fail_open(local)?,
            }
        }
        Ok(chain)
    }

    /// Passes the request headers through the WebAssembly filter chain, and copies the result to `request`. `body` is
    /// the framing of the request body, which filters may change.
    pub(super) async fn on_request_headers(
        &mut self,
        request: &mut Head,
        body: &mut Framing,
        deadline: &Deadline,
    ) -> Result<(), ProxyError> {
        let result = self.run_headers(Direction::Request, *body == Framing::Length(0), deadline).await;
        let mut state = self.context.state();
        state.is_mutable[Direction::Request as usize] = false;
        result?;
        if self.may_skip_body(Direction::Request)
            && context::content_length(&state.request) != state.request.framing().content_length
        {
            context::set_content_length(&mut state.request, None);
        }
        *body = frame_request(&mut state.request, *body, self.has_body_callback(Direction::Request));
        request.clone_from(&state.request);
        drop(state);
        self.prepare_body(Direction::Request, *body, *body);
        Ok(())
    }

    /// Passes the response headers through the WebAssembly filters, and copies the result to `response`. `body` is the
    /// framing of the response body. Returns whether the filters may change the body's length.
    pub(super) async fn on_response_headers(
        &mut self,
        response: &mut Head,
        body: Framing,
        endpoint: Option<String>,
        deadline: &Deadline,
    ) -> Result<bool, ProxyError> {
        let (status, length) = (response.status(), context::content_length(response));
        // Once the head is sent, a lack of memory could only cut the response off.
        if let Framing::Length(length) = body {
            self.response_bytes = usize::try_from(length).unwrap_or(usize::MAX).min(BUFFERED_BYTES_MAX);
            if self.entries.iter().any(|entry| entry.local.buffers_responses.get()) {
                self.reserve_for(self.response_bytes)?;
            }
        }
        {
            let mut state = self.context.state();
            state.response = Some(std::mem::take(response));
            state.is_mutable[Direction::Response as usize] = true;
            state.upstream = endpoint;
        }
        let result = self.run_headers(Direction::Response, body == Framing::Length(0), deadline).await;
        let mut state = self.context.state();
        state.is_mutable[Direction::Response as usize] = false;
        let is_head = state.request.method() == b"HEAD";
        if let Some(head) = &state.response {
            response.clone_from(head);
        }
        drop(state);
        result?;
        if !is_head && is_bodiless(status) != is_bodiless(response.status())
            || status == 101 && response.status() != 101
        {
            // The new status contradicts the framing of the target's response, so only its headers are used.
            let mut fields = context::pairs(response, false);
            fields.retain(|(name, _)| name != b"date");
            return Err(self.local_reply(LocalReply {
                status: response.status(),
                fields,
                ..LocalReply::default()
            }));
        }
        let received = body;
        let body = match body {
            // Here `content-length` describes a body that is not sent (RFC 9110 §8.6).
            _ if is_head || status == 304 => body,
            Framing::Length(1..) if self.has_body_callback(Direction::Response) => {
                if self.may_skip_body(Direction::Response) && context::content_length(response) != length {
                    context::set_content_length(response, None);
                }
                context::content_length(response).map_or(Framing::UntilClose, Framing::Length)
            }
            // The body's length cannot change, or the body is streamed without one.
            Framing::Length(_) | Framing::Chunked | Framing::UntilClose => {
                context::set_content_length(response, length);
                body
            }
        };
        self.prepare_body(Direction::Response, received, body);
        Ok(body == Framing::UntilClose)
    }

    /// Whether any WebAssembly filter has a body callback for this direction (request or response).
    pub(super) fn has_body_callback(&self, direction: Direction) -> bool {
        self.entries.iter().any(|entry| !entry.is_bypassed && entry.instance.borrow().reads_body(direction))
    }

    /// Whether the body continues after the failure of a filter that may change it. A new length is then no promise.
    fn may_skip_body(&self, direction: Direction) -> bool {
        self.entries.iter().any(|entry| {
            entry.local.filter.config.spec.fail == FilterFailure::Open
                && entry.instance.borrow().reads_body(direction)
        })
    }

    /// Prepares the WebAssembly filter chain for a request or response body that arrives with the framing `received`
    /// and is forwarded with the framing `body`.
    fn prepare_body(&mut self, direction: Direction, received: Framing, body: Framing) {
        self.bodies[direction as usize] = BodyState {
            is_filtered: received != Framing::Length(0) && self.has_body_callback(direction),
            remaining: match body {
                Framing::Length(length) => Some(length),
                Framing::Chunked | Framing::UntilClose => None,
            },
            ..BodyState::default()
        };
    }

    /// Whether the request or response body passes through WebAssembly filters, and so must be read through
    /// [`FilteredBody`].
    pub(super) fn filters_body(&self, direction: Direction) -> bool {
        self.bodies[direction as usize].is_filtered
    }

    /// Takes the error with which the WebAssembly filter chain stopped the request, after reading a body has failed
    /// with [`BodyError::Filter`].
    pub(super) fn take_error(&mut self) -> Option<ProxyError> {
        self.error.take()
    }

    pub(super) fn error(&self) -> Option<&ProxyError> {
        self.error.as_ref()
    }

    /// Frees the buffers and their reservation, unless the filters hold or expect to hold body data.
    pub(super) fn release_if_idle(&mut self) -> bool {
        let is_idle = self.memory.bytes() <= PIECE_BYTES as u64
            && self.entries.iter().all(|entry| entry.paused == [None; 2])
            && self.bodies.iter().all(|body| body.consumed == body.output.len());
        if is_idle {
            self.bodies.iter_mut().for_each(|body| (body.output, body.consumed) = (Vec::new(), 0));
            self.memory.resize(IDLE_BYTES);
        }
        is_idle
    }

    /// Ready once a WebAssembly filter has sent a response or closed the stream asynchronously, such as after an HTTP
    /// call that did not pause the request. [`FilterChain::take_error`] then returns the outcome.
    pub(super) fn poll_interrupt(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.error.is_none() {
            let verdict =
                self.entries.iter().filter(|entry| !entry.is_bypassed).find_map(|entry| {
                    match entry.instance.borrow_mut().poll_interrupt(entry.id, cx) {
                        Poll::Ready(verdict) => Some(verdict),
                        Poll::Pending => None,
                    }
                });
            self.error = verdict.map(|verdict| match verdict {
                Verdict::Reply(reply) => self.local_reply(reply),
                Verdict::Close | Verdict::Go | Verdict::Wait => ProxyError::ClientDisconnected,
            });
        }
        if self.error.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Moves the filters' contexts to a chain that outlives the request, for its tunnel.
    pub(super) fn split_off(&mut self) -> Box<FilterChain> {
        let mut memory = self.worker_config.local.memory.reservation();
        memory.resize(IDLE_BYTES);
        Box::new(FilterChain {
            worker: Rc::clone(&self.worker),
            worker_config: Rc::clone(&self.worker_config),
            context: Arc::clone(&self.context),
            entries: std::mem::take(&mut self.entries),
            bodies: Default::default(),
            error: None,
            memory,
            response_bytes: 0,
            hides_failure: self.hides_failure.clone(),
        })
    }

    /// Ready once a filter has closed the tunnel. A tunnel outlives a failed instance, and must not keep its memory.
    pub(super) fn poll_closed(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.entries.retain(|entry| !entry.instance.borrow().has_crashed());
        self.poll_interrupt(cx)
    }

    /// Returns the chain index of the WebAssembly filter that runs at `position` (from 0) in this direction (request or
    /// response).
    fn index_at(&self, direction: Direction, position: usize) -> usize {
        match direction {
            Direction::Request => position,
            Direction::Response => self.entries.len() - 1 - position,
        }
    }

    async fn run_headers(
        &mut self,
        direction: Direction,
        end_of_stream: bool,
        deadline: &Deadline,
    ) -> Result<(), ProxyError> {
        for position in 0..self.entries.len() {
            let index = self.index_at(direction, position);
            if self.entries[index].is_bypassed {
                continue;
            }
            self.entries[index].has_seen_request = true;
            let count = {
                let state = self.context.state();
                match direction {
                    Direction::Request => context::count(&state.request),
                    Direction::Response => state.response.as_ref().map_or(0, context::count),
                }
            };
            let mut verdict =
                self.invoke(index, |instance, id| instance.head(id, direction, count, end_of_stream))?;
            if verdict == Verdict::Wait {
                let entry = &self.entries[index];
                let result = poll_fn(|cx| entry.instance.borrow_mut().poll(entry.id, direction, cx));
                let result = with_deadline(&self.worker, deadline, result).await?;
                verdict = self.apply_failure_policy(index, result)?;
            }
            match verdict {
                Verdict::Go | Verdict::Wait => {}
                Verdict::Reply(reply) => return Err(self.local_reply(reply)),
                Verdict::Close => return Err(ProxyError::ClientDisconnected),
            }
        }
        Ok(())
    }

    /// Invokes a callback of a WebAssembly filter, and dispatches the HTTP calls and timer changes that the filter has
    /// requested.
    fn invoke(
        &mut self,
        index: usize,
        event: impl FnOnce(&mut Instance, i32) -> Result<Verdict, Crash>,
    ) -> Result<Verdict, ProxyError> {
        let entry = &self.entries[index];
        let has_crashed = entry.instance.borrow().has_crashed();
        let result = event(&mut entry.instance.borrow_mut(), entry.id);
        if result.is_ok() {
            entry.local.dispatch_pending(&self.worker, Some(&self.worker_config), &entry.instance);
        } else if !has_crashed && let Err(crash) = &result {
            entry.local.record_failure(crash);
        }
        self.apply_failure_policy(index, result)
    }

    /// If a WebAssembly filter has failed, applies its failure policy: either the request fails, or its processing
    /// continues.
    fn apply_failure_policy(
        &mut self,
        index: usize,
        result: Result<Verdict, Crash>,
    ) -> Result<Verdict, ProxyError> {
        let rejected = self.context.state().rejected.take();
        if let Some(name) = rejected {
            let local = &self.entries[index].local;
            local.record_failure(&Crash(format!(
                "the filter set an invalid name or value for the header `{name}`"
            )));
            self.fail_open(local)?;
        }
        result.or_else(|_crash| {
            self.fail_open(&self.entries[index].local)?;
            self.entries[index].is_bypassed = true;
            Ok(Verdict::Go)
        })
    }

    /// Lets the request continue after the failure of a filter, unless that fails closed.
    fn fail_open(&self, local: &LocalFilter) -> Result<(), ProxyError> {
        if local.filter.config.spec.fail == FilterFailure::Closed {
            return Err(ProxyError::FilterFailed);
        }
        self.hides_failure.set(true);
        local.filter.set_bypassed(true);
        Ok(())
    }

    pub(super) fn has_failed_open(&self) -> bool {
        self.hides_failure.get()
    }

    /// Converts a response that a WebAssembly filter generated itself (a local reply) into the response for the client.
    fn local_reply(&self, reply: LocalReply) -> ProxyError {
        let reply = if is_grpc(&self.context.state().request) { reply.into_grpc() } else { reply };
        let LocalReply { status, fields, mut body, grpc_status: _ } = reply;
        let mut lines = Vec::new();
        let mut add = |name: &[u8], value: &[u8]| write_line(name, value.trim_ascii(), &mut lines);
        let is_valid = |name: &[u8], value: &[u8]| {
            let name = http::HeaderName::from_bytes(name);
            name.is_ok_and(|name| is_editable(&name)) && http::HeaderValue::from_bytes(value).is_ok()
        };
        fields
            .iter()
            .filter(|(name, value)| is_valid(name, value))
            .for_each(|(name, value)| add(name, value));
        if is_bodiless(status) {
            body.clear();
        }
        // As in Envoy, whose filters rely on it.
        if !body.is_empty() && !fields.iter().any(|(name, _)| name.eq_ignore_ascii_case(b"content-type")) {
            write_line(b"content-type", b"text/plain", &mut lines);
        }
        ProxyError::from_response(LocalResponse { status, header_lines: lines, body: body.into() })
    }

    /// Passes bytes of an HTTP body through the WebAssembly filter chain, starting at position `from` in the processing
    /// order.
    fn run_body(
        &mut self,
        direction: Direction,
        from: usize,
        mut bytes: Vec<u8>,
        next: NextPart,
    ) -> Result<(), ProxyError> {
        for position in from..self.entries.len() {
            // Without a callback there is no verdict, and data that the next filter buffers must stay buffered.
            if bytes.is_empty() && next == NextPart::Data {
                return Ok(());
            }
            let index = self.index_at(direction, position);
            if self.entries[index].is_bypassed || !self.entries[index].instance.borrow().reads_body(direction)
            {
                continue;
            }
            let mut verdict = Verdict::Go;
            if !bytes.is_empty() || next == NextPart::EndOfStream {
                verdict = self.invoke(index, |instance, id| {
                    instance.body(id, direction, &bytes, next == NextPart::EndOfStream)
                })?;
            }
            if next == NextPart::Trailers
                && matches!(verdict, Verdict::Go | Verdict::Wait)
                && !self.entries[index].is_bypassed
            {
                let count = self.context.state().trailers[direction as usize].len();
                verdict = self.invoke(index, |instance, id| instance.trailers(id, direction, count))?;
            }
            let entry = &mut self.entries[index];
            let mut instance = entry.instance.borrow_mut();
            match verdict {
                Verdict::Go => {
                    bytes.clear();
                    instance.take_body(entry.id, direction, &mut bytes);
                    entry.paused[direction as usize] = None;
                }
                Verdict::Wait => {
                    let buffered = instance.buffered_len(entry.id, direction);
                    entry.paused[direction as usize] = Some(next);
                    if buffered > BUFFERED_BYTES_MAX {
                        if direction == Direction::Response {
                            entry.local.record_failure(&Crash("it buffers over 16 MiB of a response".into()));
                        }
                        return Err(ProxyError::BodyTooLarge);
                    }
                    drop(instance);
                    if direction == Direction::Request {
                        return self.reserve_for(buffered);
                    }
                    self.entries[index].local.buffers_responses.set(true);
                    return self.reserve_for(buffered.max(self.response_bytes));
                }
                Verdict::Reply(reply) => {
                    drop(instance);
                    return Err(self.local_reply(reply));
                }
                Verdict::Close => return Err(ProxyError::ClientDisconnected),
            }
        }
        if direction == Direction::Response && next == NextPart::Data && bytes.len() <= PIECE_BYTES {
            // The filters stream this response.
            self.memory.resize(PIECE_BYTES as u64);
        }
        let body = &mut self.bodies[direction as usize];
        if let Some(remaining) = &mut body.remaining {
            let checked = remaining
                .checked_sub(bytes.len() as u64)
                .filter(|remaining| next == NextPart::Data || *remaining == 0);
            let Some(new_remaining) = checked else {
                tracing::warn!(
                    app = %self.worker_config.local.generation.config.app,
                    "filter produced a body whose length does not match its `content-length`"
                );
                return Err(ProxyError::FilterFailed);
            };
            *remaining = new_remaining;
        }
        body.output.append(&mut bytes);
        if next != NextPart::Data {
            body.is_complete = true;
            body.trailers = write_header_lines(&self.context.state().trailers[direction as usize]);
        }
        Ok(())
    }

    /// Reserves memory for a body that a filter holds back, and that is copied when the filter releases it.
    fn reserve_for(&mut self, body_bytes: usize) -> Result<(), ProxyError> {
        let more = (2 * body_bytes as u64).saturating_sub(self.memory.bytes());
        if more == 0 || self.memory.grow(more, Need::Required) {
            return Ok(());
        }
        self.worker.limit_metrics.memory.inc();
        Err(ProxyError::Overloaded)
    }

    /// Forwards the body data that WebAssembly filters buffered while paused, once they have resumed.
    fn resume(&mut self, direction: Direction, cx: &Context<'_>) -> Result<(), ProxyError> {
        for position in (0..self.entries.len()).rev() {
            let index = self.index_at(direction, position);
            let Some(next) = self.entries[index].paused[direction as usize] else { continue };
            let entry = &self.entries[index];
            let Poll::Ready(result) = entry.instance.borrow_mut().poll(entry.id, direction, cx) else {
                continue;
            };
            match self.apply_failure_policy(index, result)? {
                Verdict::Go => {
                    let mut bytes = Vec::new();
                    let entry = &mut self.entries[index];
                    entry.paused[direction as usize] = None;
                    entry.instance.borrow_mut().take_body(entry.id, direction, &mut bytes);
                    self.run_body(direction, position + 1, bytes, next)?;
                    // A later filter may have paused just now, and has no waker until it is polled.
                    return self.resume(direction, cx);
                }
                Verdict::Wait => {}
                Verdict::Reply(reply) => return Err(self.local_reply(reply)),
                Verdict::Close => return Err(ProxyError::ClientDisconnected),
            }
        }
        Ok(())
    }

    /// Polls until some body bytes have passed through all WebAssembly filters and can be read. This is the filtered
    /// equivalent of [`BodySource::poll_bytes`]; `source` is the unfiltered body.
    pub(super) fn poll_body<S: BodySource + ?Sized>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        source: &mut S,
    ) -> Poll<Result<(), BodyError>> {
        loop {
            let body = &mut self.bodies[direction as usize];
            if body.consumed < body.output.len() || body.is_complete {
                return Poll::Ready(Ok(()));
            }
            body.output.clear();
            body.consumed = 0;
            if self.error.is_some() {
                return Poll::Ready(Err(BodyError::Filter));
            }
            let input_ended = body.input_ended;
            let mut result = self.resume(direction, cx);
            let body = &self.bodies[direction as usize];
            if result.is_ok() && body.output.is_empty() && !body.is_complete {
                if input_ended {
                    return Poll::Pending;
                }
                match source.poll_bytes(cx) {
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => return Poll::Pending,
                }
                let bytes = source.bytes()[..source.bytes().len().min(PIECE_BYTES)].to_vec();
                source.consume(bytes.len());
                self.context.state().body_bytes[direction as usize] += bytes.len() as u64;
                let next = match source.is_end() && source.bytes().is_empty() {
                    false => NextPart::Data,
                    true if source.trailers().is_empty() => NextPart::EndOfStream,
                    true => {
                        self.context.state().trailers[direction as usize] =
                            parse_header_lines(source.trailers());
                        NextPart::Trailers
                    }
                };
                self.bodies[direction as usize].input_ended = next != NextPart::Data;
                result = self.run_body(direction, 0, bytes, next);
            }
            if let Err(proxy_error) = result {
                self.error = Some(proxy_error);
            }
        }
    }
}

impl FilterChain {
    pub(super) fn bytes(&self, direction: Direction) -> &[u8] {
        let body = &self.bodies[direction as usize];
        &body.output[body.consumed..]
    }

    pub(super) fn consume(&mut self, direction: Direction, n: usize) {
        self.bodies[direction as usize].consumed += n;
        self.bodies[direction as usize].sent += n as u64;
    }

    /// How much of the response body has left the filters; `None` if it does not pass through them.
    pub(super) fn response_bytes_sent(&self) -> Option<u64> {
        self.filters_body(Direction::Response).then_some(self.bodies[Direction::Response as usize].sent)
    }

    /// Whether the whole request body has arrived, and a filter still holds a part of it.
    pub(super) fn holds_request_body(&self) -> bool {
        let body = &self.bodies[Direction::Request as usize];
        body.input_ended && !body.is_complete
    }

    pub(super) fn is_end(&self, direction: Direction) -> bool {
        self.bodies[direction as usize].is_complete
    }

    pub(super) fn trailers(&self, direction: Direction) -> &[u8] {
        &self.bodies[direction as usize].trailers
    }
}

/// Waits for an operation of a WebAssembly filter to complete, and fails if the request's deadline expires first.
async fn with_deadline<T>(
    worker: &Worker,
    deadline: &Deadline,
    future: impl Future<Output = T>,
) -> Result<T, ProxyError> {
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Ok(output)),
        Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expired| match expired {
            Expiry::Deadline => Err(ProxyError::FilterTimeout),
            Expiry::Aborted => Err(ProxyError::Aborted),
        }),
    })
    .await
}

/// Makes the framing headers of a request match its `content-length` after the WebAssembly filters have run, and
/// returns the body framing to use upstream. `may_change` is true if a filter can change the body.
fn frame_request(request: &mut Head, received: Framing, may_change: bool) -> Framing {
    let announced = request.framing().content_length;
    if received == Framing::Length(0) || !may_change || context::content_length(request) == announced {
        context::set_content_length(request, announced);
        return received;
    }
    // With a length of 0 the client's body would not be read at all, so that one is sent chunked too.
    let length = context::content_length(request).filter(|length| *length > 0);
    context::set_content_length(request, length);
    request.retain(|field| field.kind != KnownHeader::TransferEncoding);
    if length.is_none() {
        request.add("Transfer-Encoding", &[b"chunked"]);
    }
    length.map_or(Framing::Chunked, Framing::Length)
}

impl Drop for FilterChain {
    fn drop(&mut self) {
        for entry in &self.entries {
            if entry.instance.borrow().has_crashed() {
                continue;
            }
            if entry.has_seen_request && !self.hides_failure.get() {
                entry.local.filter.set_bypassed(false);
            }
            let closed = entry.instance.borrow_mut().close(entry.id);
            match closed {
                Ok(()) => {
                    entry.local.dispatch_pending(&self.worker, Some(&self.worker_config), &entry.instance)
                }
                Err(crash) => entry.local.record_failure(&crash),
            }
        }
    }
}

/// An HTTP request or response body that is read through the request's chain of WebAssembly filters.
pub(super) struct FilteredBody<'a, S: ?Sized> {
    pub(super) source: &'a mut S,
    pub(super) chain: &'a mut FilterChain,
    pub(super) direction: Direction,
}

impl<S: BodySource + ?Sized> BodySource for FilteredBody<'_, S> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.chain.poll_body(self.direction, cx, self.source)
    }

    fn bytes(&self) -> &[u8] {
        self.chain.bytes(self.direction)
    }

    fn consume(&mut self, n: usize) {
        self.chain.consume(self.direction, n);
    }

    fn is_end(&self) -> bool {
        self.chain.is_end(self.direction)
    }

    fn trailers(&self) -> &[u8] {
        self.chain.trailers(self.direction)
    }
}
