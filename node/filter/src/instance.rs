//! A running instance of a WebAssembly filter module, and the calls from the proxy into that instance.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use wasmtime::{Store, TypedFunc, WasmParams, WasmResults};

use crate::{
    abi::Direction,
    engine::{Program, TICK, Ticker},
    grpc,
    state::{
        Call, CallProtocol, CallResponse, HostState, HttpContext, PendingCall, ROOT, Setup, StreamState,
        Verdict,
    },
};

/// Maximum number of Proxy-Wasm contexts of finished requests that are kept until the filter calls `proxy_done`. Beyond
/// this limit, the oldest context is deleted. The limit is needed because Envoy does not wait for that call, so some
/// filters never make it.
const AWAITING_DONE_MAX: usize = 1024;

/// The callback return value with which a filter built on the Proxy-Wasm C++ SDK discards a body chunk
/// (`StopIterationNoBuffer`).
const DISCARD: i32 = 3;
/// A return value of a header callback that Envoy treats like `Continue`.
const CONTINUE_AND_END_STREAM: i32 = 2;

/// A fatal filter error, such as a trap or a timeout. The instance cannot be used afterwards.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Crash(pub String);

/// A running instance of a WebAssembly filter module.
pub struct Instance<S: HttpContext> {
    store: Store<HostState<S>>,
    exports: Exports,
    setup: Arc<Setup>,
    last_context: i32,
    crash: Option<Crash>,
    _ticker: Arc<Ticker>,
}

/// An optional function export of a WebAssembly filter module; `None` if the module does not export the function.
type Export<P, R> = Option<TypedFunc<P, R>>;

/// The Proxy-Wasm event callbacks that a WebAssembly module exports. Most modules export only a few of them.
struct Exports {
    create: Export<(i32, i32), ()>,
    done: Export<i32, i32>,
    log: Export<i32, ()>,
    delete: Export<i32, ()>,
    tick: Export<i32, ()>,
    queue_ready: Export<(i32, i32), ()>,
    http_call_response: Export<(i32, i32, i32, i32, i32), ()>,
    grpc_receive: Export<(i32, i32, i32), ()>,
    grpc_close: Export<(i32, i32, i32), ()>,
    /// The WebAssembly filter's callbacks for request and response headers, indexed by [`Direction`].
    headers: [Export<(i32, i32, i32), i32>; 2],
    body: [Export<(i32, i32, i32), i32>; 2],
    trailers: [Export<(i32, i32), i32>; 2],
}

fn saturating_i32(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

/// Converts a duration to Wasmtime epoch ticks, rounding up so that a filter's deadline never expires early.
fn ticks(time: Duration) -> u64 {
    let ticks = time.as_nanos().div_ceil(TICK.as_nanos());
    u64::try_from(ticks).map_or(u64::MAX / 2, |ticks| ticks.min(u64::MAX / 2) + 1)
}

impl<S: HttpContext> Instance<S> {
    /// Instantiates a WebAssembly filter module and passes it its configuration.
    pub fn start(program: &Program<S>, setup: &Arc<Setup>) -> Result<Self, Crash> {
        let state = HostState::new(Arc::clone(setup), Arc::clone(&program.options));
        let mut store = Store::new(program.instance_pre.module().engine(), state);
        store.limiter(|state| &mut state.limiter);
        let limit = ticks(setup.start_timeout);
        store.set_epoch_deadline(limit);
        let ticker = Arc::clone(&program.ticker);
        let module =
            program.instance_pre.instantiate(&mut store).map_err(|error| describe_crash(&store, &error))?;
        let memory = module.get_memory(&mut store, "memory");
        store.data_mut().memory = memory;
        let allocate = module
            .get_typed_func(&mut store, "proxy_on_memory_allocate")
            .or_else(|_| module.get_typed_func(&mut store, "malloc"));
        store.data_mut().allocate = allocate.ok();
        // A WASI reactor exports `_initialize`, which `main` may follow; a WASI command exports `_start`.
        if let Ok(initialize) = module.get_typed_func::<(), ()>(&mut store, "_initialize") {
            initialize.call(&mut store, ()).map_err(|error| describe_crash(&store, &error))?;
            if let Ok(main) = module.get_typed_func::<(i32, i32), i32>(&mut store, "main") {
                main.call(&mut store, (0, 0)).map_err(|error| describe_crash(&store, &error))?;
            }
        } else if let Ok(start) = module.get_typed_func::<(), ()>(&mut store, "_start") {
            start.call(&mut store, ()).map_err(|error| describe_crash(&store, &error))?;
        }
        let mut export = ExportFinder { module, store: &mut store };
        let exports = Exports {
            create: export.find("proxy_on_context_create"),
            done: export.find("proxy_on_done"),
            log: export.find("proxy_on_log"),
            delete: export.find("proxy_on_delete"),
            tick: export.find("proxy_on_tick"),
            queue_ready: export.find("proxy_on_queue_ready"),
            http_call_response: export.find("proxy_on_http_call_response"),
            grpc_receive: export.find("proxy_on_grpc_receive"),
            grpc_close: export.find("proxy_on_grpc_close"),
            headers: [export.find("proxy_on_request_headers"), export.find("proxy_on_response_headers")],
            body: [export.find("proxy_on_request_body"), export.find("proxy_on_response_body")],
            trailers: [export.find("proxy_on_request_trailers"), export.find("proxy_on_response_trailers")],
        };
        let start = export.find::<(i32, i32), i32>("proxy_on_vm_start");
        let configure = export.find::<(i32, i32), i32>("proxy_on_configure");
        let create = exports.create.clone();
        let mut instance = Instance {
            store,
            exports,
            setup: Arc::clone(setup),
            last_context: ROOT,
            crash: None,
            _ticker: ticker,
        };
        instance.run(limit, ROOT, create.as_ref(), (ROOT, 0))?;
        if instance.run(
            limit,
            ROOT,
            start.as_ref(),
            (ROOT, saturating_i32(program.options.vm_config.len())),
        )? == Some(0)
        {
            return Err(instance.startup_failure("the module failed to start"));
        }
        if instance.run(limit, ROOT, configure.as_ref(), (ROOT, saturating_i32(setup.settings.len())))?
            == Some(0)
        {
            return Err(instance.startup_failure("the module rejected its `config`"));
        }
        instance.store.data_mut().is_starting = false;
        Ok(instance)
    }

    /// Builds the error for a filter that failed to start, and appends the last warning or error that the filter logged.
    fn startup_failure(&mut self, message: &str) -> Crash {
        let logged = self.store.data_mut().startup_error.take();
        Crash(logged.map_or_else(|| message.to_owned(), |logged| format!("{message}: {logged}")))
    }

    /// Calls one of the filter's callbacks with `context` as the current Proxy-Wasm context. Returns `None` if the
    /// WebAssembly module does not export the callback.
    fn run<P: WasmParams, R: WasmResults>(
        &mut self,
        limit: u64,
        context: i32,
        function: Option<&TypedFunc<P, R>>,
        arguments: P,
    ) -> Result<Option<R>, Crash> {
        if let Some(crash) = &self.crash {
            return Err(crash.clone());
        }
        let state = self.store.data_mut();
        state.is_standby =
            context == ROOT && !std::mem::take(&mut state.has_queue_event) && !self.setup.shared.is_serving();
        let Some(function) = function else { return Ok(None) };
        state.current = context;
        self.store.set_epoch_deadline(limit);
        function.call(&mut self.store, arguments).map(Some).map_err(|error| {
            let crash = describe_crash(&self.store, &error);
            self.crash = Some(crash.clone());
            let state = self.store.data_mut();
            state.contexts.values_mut().for_each(StreamState::wake);
            crash
        })
    }

    fn timeout_ticks(&self) -> u64 {
        ticks(self.setup.timeout)
    }

    /// Whether the filter has crashed, which makes the instance unusable.
    pub fn has_crashed(&self) -> bool {
        self.crash.is_some()
    }

    /// Whether the filter has a callback for the body or the trailers in the given direction (request or response).
    pub fn reads_body(&self, direction: Direction) -> bool {
        self.exports.body[direction as usize].is_some() || self.exports.trailers[direction as usize].is_some()
    }

    /// Creates a Proxy-Wasm HTTP context in the WebAssembly filter for a new request, and returns the context id.
    pub fn open(&mut self, http_context: Arc<S>) -> Result<i32, Crash> {
        let id = loop {
            self.last_context = self.last_context.checked_add(1).unwrap_or(ROOT + 1);
            if !self.store.data().contexts.contains_key(&self.last_context) {
                break self.last_context;
            }
        };
        self.store.data_mut().contexts.insert(id, StreamState::new(http_context));
        let create = self.exports.create.clone();
        self.run(self.timeout_ticks(), id, create.as_ref(), (id, ROOT))?;
        Ok(id)
    }

    /// Calls a WebAssembly filter's callback for request or response headers. `is_end` means that no body or trailers
    /// follow.
    pub fn head(
        &mut self,
        id: i32,
        direction: Direction,
        header_count: usize,
        is_end: bool,
    ) -> Result<Verdict, Crash> {
        self.clear_continue(id, direction);
        let function = self.exports.headers[direction as usize].clone();
        let action = self.run(
            self.timeout_ticks(),
            id,
            function.as_ref(),
            (id, saturating_i32(header_count), i32::from(is_end)),
        )?;
        Ok(self.verdict(id, direction, action.filter(|action| *action != CONTINUE_AND_END_STREAM)))
    }

    /// Buffers a body chunk and calls the filter's body callback. [`Instance::take_body`] returns the data to forward.
    pub fn body(
        &mut self,
        id: i32,
        direction: Direction,
        bytes: &[u8],
        is_end: bool,
    ) -> Result<Verdict, Crash> {
        let buffered = match self.store.data_mut().contexts.get_mut(&id) {
            Some(context) => {
                context.body(direction).extend_from_slice(bytes);
                context.body(direction).len()
            }
            None => 0,
        };
        self.clear_continue(id, direction);
        let function = self.exports.body[direction as usize].clone();
        let action = self.run(
            self.timeout_ticks(),
            id,
            function.as_ref(),
            (id, saturating_i32(buffered), i32::from(is_end)),
        )?;
        let verdict = self.verdict(id, direction, action);
        if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
            context.awaits_end[direction as usize] = matches!(verdict, Verdict::Wait);
            // As in Envoy, a chunk that was appended to buffered data stays.
            if action == Some(DISCARD) && buffered == bytes.len() {
                context.body(direction).clear();
            }
        }
        Ok(verdict)
    }

    /// Discards a `proxy_continue_stream` call that the WebAssembly filter made while its HTTP request or response was
    /// not paused, so that the call does not undo a later pause.
    fn clear_continue(&mut self, id: i32, direction: Direction) {
        if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
            context.is_resumed[direction as usize] = false;
        }
    }

    /// Returns the number of request or response body bytes that are buffered for a WebAssembly filter.
    pub fn buffered_len(&mut self, id: i32, direction: Direction) -> usize {
        self.store.data_mut().contexts.get_mut(&id).map_or(0, |context| context.body(direction).len())
    }

    /// Moves the body data that is buffered for the WebAssembly filter to the end of the output buffer `to`.
    pub fn take_body(&mut self, id: i32, direction: Direction, to: &mut Vec<u8>) {
        if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
            // An idle stream keeps no buffer.
            let body = std::mem::take(context.body(direction));
            if to.is_empty() { *to = body } else { to.extend(body) }
        }
    }

    /// Calls the WebAssembly filter's callback for request or response trailers.
    pub fn trailers(
        &mut self,
        id: i32,
        direction: Direction,
        trailer_count: usize,
    ) -> Result<Verdict, Crash> {
        self.clear_continue(id, direction);
        let function = self.exports.trailers[direction as usize].clone();
        let action =
            self.run(self.timeout_ticks(), id, function.as_ref(), (id, saturating_i32(trailer_count)))?;
        let awaits_end = self.buffered_len(id, direction) > 0
            && self.store.data().contexts.get(&id).is_some_and(|it| it.awaits_end[direction as usize]);
        match self.verdict(id, direction, action) {
            // The SDKs' default for trailers would release a body that the filter has yet to check.
            Verdict::Go if awaits_end => self.body(id, direction, &[], true),
            verdict => Ok(verdict),
        }
    }

    /// Polls for the filter's next decision, such as to continue or to send a local response, after it has paused the
    /// stream with [`Verdict::Wait`].
    pub fn poll(&mut self, id: i32, direction: Direction, cx: &Context<'_>) -> Poll<Result<Verdict, Crash>> {
        if let Some(crash) = &self.crash {
            return Poll::Ready(Err(crash.clone()));
        }
        match self.verdict(id, direction, Some(1)) {
            Verdict::Wait => {
                if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
                    context.waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
            verdict => Poll::Ready(Ok(verdict)),
        }
    }

    /// Polls for a local response or an abort that a WebAssembly filter has requested for a request from another
    /// context, such as a timer callback. `id` is the request's Proxy-Wasm context id.
    pub fn poll_interrupt(&mut self, id: i32, cx: &Context<'_>) -> Poll<Verdict> {
        let Some(context) = self.store.data_mut().contexts.get_mut(&id) else { return Poll::Pending };
        if let Some(reply) = context.reply.take() {
            return Poll::Ready(Verdict::Reply(reply));
        }
        if context.is_closed {
            return Poll::Ready(Verdict::Close);
        }
        context.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Notifies the WebAssembly filter that a request has completed. As in Envoy, `proxy_on_log` is called before
    /// `proxy_on_done`.
    pub fn close(&mut self, id: i32) -> Result<(), Crash> {
        let (log, done) = (self.exports.log.clone(), self.exports.done.clone());
        self.run(self.timeout_ticks(), id, log.as_ref(), id)?;
        let is_done = self.run(self.timeout_ticks(), id, done.as_ref(), id)? != Some(0);
        if is_done {
            self.delete_context(id)?;
        } else {
            let state = self.store.data_mut();
            state.awaiting_done.push_back(id);
            if state.awaiting_done.len() > AWAITING_DONE_MAX {
                state.done_contexts.extend(state.awaiting_done.pop_front());
            }
        }
        self.delete_done_contexts()
    }

    /// Shuts down the WebAssembly filter's plugin (root) context, so that the filter can log or store what it has
    /// collected. Its outbound HTTP and gRPC calls are no longer sent.
    pub fn shut_down(&mut self) -> Result<(), Crash> {
        let (done, delete) = (self.exports.done.clone(), self.exports.delete.clone());
        self.store.data_mut().awaiting_done.push_back(ROOT);
        self.run(self.timeout_ticks(), ROOT, done.as_ref(), ROOT)?;
        self.run(self.timeout_ticks(), ROOT, delete.as_ref(), ROOT).map(drop)
    }

    fn delete_context(&mut self, id: i32) -> Result<(), Crash> {
        let delete = self.exports.delete.clone();
        let deleted = self.run(self.timeout_ticks(), id, delete.as_ref(), id);
        self.store.data_mut().contexts.remove(&id);
        deleted.map(drop)
    }

    /// Calls the WebAssembly filter's `proxy_on_tick` callback, once its tick period has elapsed.
    pub fn tick(&mut self) -> Result<(), Crash> {
        let tick = self.exports.tick.clone();
        self.run(self.timeout_ticks(), ROOT, tick.as_ref(), ROOT)?;
        self.delete_done_contexts()
    }

    /// Returns the interval at which [`Instance::tick`] must be called, if the filter has set one.
    pub fn period(&self) -> Option<Duration> {
        self.store.data().tick_period
    }

    /// Returns the ids of the proxy-wasm shared queues for whose new items the WebAssembly filter is notified.
    pub fn queues(&self) -> &[u32] {
        &self.store.data().queues
    }

    /// Notifies a WebAssembly filter that a Proxy-Wasm shared queue has a new item.
    pub fn on_queue_ready(&mut self, queue: u32) -> Result<(), Crash> {
        let function = self.exports.queue_ready.clone();
        self.store.data_mut().has_queue_event = true;
        self.run(self.timeout_ticks(), ROOT, function.as_ref(), (ROOT, queue.cast_signed()))?;
        self.delete_done_contexts()
    }

    /// Removes and returns the outbound HTTP and gRPC calls that the WebAssembly filter has queued, for the proxy to
    /// send.
    pub fn take_calls(&mut self) -> Vec<Call> {
        std::mem::take(&mut self.store.data_mut().queued_calls)
    }

    /// Whether [`Instance::take_calls`] would return any.
    pub fn has_calls(&self) -> bool {
        !self.store.data().queued_calls.is_empty()
    }

    /// Whether a pending call was made for a request that has not ended.
    pub fn is_call_of_request(&self, call: u32) -> bool {
        let state = self.store.data();
        let is_open = |id: i32| state.contexts.contains_key(&id) && !state.awaiting_done.contains(&id);
        state.pending_calls.get(&call).is_some_and(|call| is_open(call.context))
    }

    /// Delivers the response to an outbound HTTP or gRPC call to the WebAssembly filter that made the call.
    ///
    /// The Proxy-Wasm ABI addresses the response to the plugin (root) context. It is delivered even if the request that
    /// made the call has completed, because SDKs free their record of the call only on delivery.
    pub fn on_call_response(&mut self, call: u32, response: CallResponse) -> Result<(), Crash> {
        let state = self.store.data_mut();
        let Some(PendingCall { context, protocol }) = state.pending_calls.remove(&call) else {
            return Ok(());
        };
        // A filter that does not call `proxy_set_effective_context` still reaches its request.
        let context = if state.contexts.contains_key(&context) { context } else { ROOT };
        let delivered = match protocol {
            CallProtocol::Http => self.deliver_http(context, call.cast_signed(), response),
            CallProtocol::Grpc => self.deliver_grpc(context, call.cast_signed(), &response),
        };
        let state = self.store.data_mut();
        (state.call_response, state.grpc_failure) = (CallResponse::default(), None);
        delivered?;
        self.delete_done_contexts()
    }

    fn deliver_http(&mut self, context: i32, call: i32, response: CallResponse) -> Result<(), Crash> {
        let CallResponse { fields, body, trailers } = &response;
        let arguments = (
            ROOT,
            call,
            saturating_i32(fields.len()),
            saturating_i32(body.len()),
            saturating_i32(trailers.len()),
        );
        self.store.data_mut().call_response = response;
        let function = self.exports.http_call_response.clone();
        self.run(self.timeout_ticks(), context, function.as_ref(), arguments).map(drop)
    }

    fn deliver_grpc(&mut self, context: i32, call: i32, response: &CallResponse) -> Result<(), Crash> {
        let state = self.store.data_mut();
        let (function, argument) = match grpc::parse_response(response) {
            Ok(message) => {
                state.call_response.body = message.to_vec();
                (self.exports.grpc_receive.clone(), saturating_i32(message.len()))
            }
            Err(failure) => {
                (self.exports.grpc_close.clone(), state.grpc_failure.insert(failure).code.cast_signed())
            }
        };
        self.run(self.timeout_ticks(), context, function.as_ref(), (ROOT, call, argument)).map(drop)
    }

    /// Deletes the Proxy-Wasm contexts that the WebAssembly filter has marked as finished by calling `proxy_done`.
    fn delete_done_contexts(&mut self) -> Result<(), Crash> {
        let done = std::mem::take(&mut self.store.data_mut().done_contexts);
        done.into_iter().try_for_each(|id| self.delete_context(id))
    }

    /// Determines whether to continue, pause, respond locally or abort the request after a WebAssembly filter's
    /// callback. `action` is the callback's return value, or `None` if the WebAssembly module does not export the
    /// callback.
    fn verdict(&mut self, id: i32, direction: Direction, action: Option<i32>) -> Verdict {
        let Some(context) = self.store.data_mut().contexts.get_mut(&id) else { return Verdict::Go };
        let is_resumed = std::mem::take(&mut context.is_resumed[direction as usize]);
        if let Some(reply) = context.reply.take() {
            return Verdict::Reply(reply);
        }
        match action {
            _ if context.is_closed => Verdict::Close,
            Some(action) if action != 0 && !is_resumed => Verdict::Wait,
            Some(_) | None => Verdict::Go,
        }
    }
}

/// Looks up the functions that a WebAssembly module exports.
struct ExportFinder<'a, S: HttpContext> {
    module: wasmtime::Instance,
    store: &'a mut Store<HostState<S>>,
}

impl<S: HttpContext> ExportFinder<'_, S> {
    /// Returns the WebAssembly module's exported function with this name and signature, if there is one.
    fn find<P: WasmParams, R: WasmResults>(&mut self, name: &str) -> Option<TypedFunc<P, R>> {
        let function = self.module.get_func(&mut *self.store, name)?.typed(&*self.store);
        if let Err(error) = &function {
            let Setup { app, filter, .. } = &*self.store.data().setup;
            tracing::warn!(%app, %filter, callback = name, %error, "ignoring a callback whose signature does not match the ABI");
        }
        function.ok()
    }
}

/// Describes why a call into a WebAssembly module failed, and where in the module.
fn describe_crash<S>(store: &Store<HostState<S>>, error: &wasmtime::Error) -> Crash {
    Crash(match error.downcast_ref::<wasmtime::Trap>() {
        Some(wasmtime::Trap::Interrupt) => "the module timed out".to_owned(),
        _ if store.data().limiter.is_exhausted => {
            "the module ran out of memory: raise its `max_memory`".to_owned()
        }
        Some(_) | None => format!("{error:#}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_never_early_and_at_most_two_ticks_late() {
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            for phase in [Duration::ZERO, TICK / 2, TICK - Duration::from_nanos(1)] {
                let allowed = TICK * u32::try_from(ticks(setting)).unwrap() - phase;
                assert!((setting..setting + TICK * 2).contains(&allowed), "{setting:?}: {allowed:?}");
            }
        }
    }
}
