//! A running module, and the calls into it.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use wasmtime::{Store, TypedFunc, WasmParams, WasmResults};

use crate::{
    abi::Way,
    engine::{Program, TICK, Ticker},
    grpc,
    state::{Answer, Call, CallProtocol, OfContext, PendingCall, ROOT, Setup, State, Subject, Verdict},
};

/// Most contexts that may wait for `proxy_done`. Beyond that the oldest is deleted: Envoy never waits, so some filters
/// never call it.
const LINGERING_MAX: usize = 1024;

/// The action by which the C++ SDK discards a chunk of a body (`StopIterationNoBuffer`).
const DISCARD: i32 = 3;

/// A filter has failed: it broke off, or took too long. The instance cannot be used any more.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Crash(pub String);

/// A running module.
pub struct Instance<S: Subject> {
    store: Store<State<S>>,
    exports: Exports,
    setup: Arc<Setup>,
    last_context: i32,
    crash: Option<Crash>,
    _ticker: Arc<Ticker>,
}

/// A function that a module may have.
type Export<P, R> = Option<TypedFunc<P, R>>;

/// The functions of a module that are called when something happens. Most modules have a few of them.
struct Exports {
    create: Export<(i32, i32), ()>,
    done: Export<i32, i32>,
    log: Export<i32, ()>,
    delete: Export<i32, ()>,
    tick: Export<i32, ()>,
    queue: Export<(i32, i32), ()>,
    answer: Export<(i32, i32, i32, i32, i32), ()>,
    grpc_receive: Export<(i32, i32, i32), ()>,
    grpc_close: Export<(i32, i32, i32), ()>,
    /// The filter's callbacks for header fields, indexed by [`Way`] like `body` and `trailers`.
    headers: [Export<(i32, i32, i32), i32>; 2],
    body: [Export<(i32, i32, i32), i32>; 2],
    trailers: [Export<(i32, i32), i32>; 2],
}

fn count(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

/// How many steps of the engine's time this is at least.
fn ticks(time: Duration) -> u64 {
    let ticks = time.as_nanos().div_ceil(TICK.as_nanos());
    u64::try_from(ticks).map_or(u64::MAX / 2, |ticks| ticks.min(u64::MAX / 2) + 1)
}

impl<S: Subject> Instance<S> {
    /// Starts a module and gives it its settings.
    pub fn start(program: &Program<S>, setup: &Arc<Setup>) -> Result<Self, Crash> {
        let state = State::new(Arc::clone(setup), Arc::clone(&program.options));
        let mut store = Store::new(program.ready.module().engine(), state);
        store.limiter(|state| &mut state.limiter);
        let limit = ticks(setup.start_timeout);
        store.set_epoch_deadline(limit);
        let ticker = Arc::clone(&program.ticker);
        let module = program.ready.instantiate(&mut store).map_err(|error| explain(&store, &error))?;
        let memory = module.get_memory(&mut store, "memory");
        store.data_mut().memory = memory;
        let allocate = module
            .get_typed_func(&mut store, "proxy_on_memory_allocate")
            .or_else(|_| module.get_typed_func(&mut store, "malloc"));
        store.data_mut().allocate = allocate.ok();
        // A module for a library has `_initialize`, and `main` behind it; one for a program has `_start`.
        if let Ok(initialize) = module.get_typed_func::<(), ()>(&mut store, "_initialize") {
            initialize.call(&mut store, ()).map_err(|error| explain(&store, &error))?;
            if let Ok(main) = module.get_typed_func::<(i32, i32), i32>(&mut store, "main") {
                main.call(&mut store, (0, 0)).map_err(|error| explain(&store, &error))?;
            }
        } else if let Ok(start) = module.get_typed_func::<(), ()>(&mut store, "_start") {
            start.call(&mut store, ()).map_err(|error| explain(&store, &error))?;
        }
        let mut export = Finder { module, store: &mut store };
        let exports = Exports {
            create: export.find("proxy_on_context_create"),
            done: export.find("proxy_on_done"),
            log: export.find("proxy_on_log"),
            delete: export.find("proxy_on_delete"),
            tick: export.find("proxy_on_tick"),
            queue: export.find("proxy_on_queue_ready"),
            answer: export.find("proxy_on_http_call_response"),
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
        if instance.run(limit, ROOT, start.as_ref(), (ROOT, count(program.options.vm_config.len())))?
            == Some(0)
        {
            return Err(instance.refusal("it refuses to start"));
        }
        if instance.run(limit, ROOT, configure.as_ref(), (ROOT, count(setup.settings.len())))? == Some(0) {
            return Err(instance.refusal("it refuses its `config`"));
        }
        instance.store.data_mut().is_starting = false;
        Ok(instance)
    }

    /// What is said of a filter that does not want to start, with its own words if there are any.
    fn refusal(&mut self, what: &str) -> Crash {
        let complaint = self.store.data_mut().complaint.take();
        Crash(complaint.map_or_else(|| what.to_owned(), |complaint| format!("{what}: {complaint}")))
    }

    /// Calls a function of the module, if it has that. `context`: what the call is about.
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
        let Some(function) = function else { return Ok(None) };
        self.store.data_mut().current = context;
        self.store.set_epoch_deadline(limit);
        function.call(&mut self.store, arguments).map(Some).map_err(|error| {
            let crash = explain(&self.store, &error);
            self.crash = Some(crash.clone());
            let state = self.store.data_mut();
            state.contexts.values_mut().for_each(OfContext::wake);
            crash
        })
    }

    fn limit(&self) -> u64 {
        ticks(self.setup.timeout)
    }

    /// Whether the filter has failed before, and can do nothing more.
    pub fn has_crashed(&self) -> bool {
        self.crash.is_some()
    }

    /// Whether the filter has a callback for the body or the trailers of this direction.
    pub fn reads_body(&self, way: Way) -> bool {
        self.exports.body[way as usize].is_some() || self.exports.trailers[way as usize].is_some()
    }

    /// Tells the filter of a new exchange, and returns the id by which it knows it.
    pub fn open(&mut self, subject: Arc<S>) -> Result<i32, Crash> {
        let id = loop {
            self.last_context = self.last_context.checked_add(1).unwrap_or(ROOT + 1);
            if !self.store.data().contexts.contains_key(&self.last_context) {
                break self.last_context;
            }
        };
        self.store.data_mut().contexts.insert(id, OfContext::new(subject));
        let create = self.exports.create.clone();
        self.run(self.limit(), id, create.as_ref(), (id, ROOT))?;
        Ok(id)
    }

    /// Tells the filter of the head of a request or response. `fields`: how many there are. `is_end`: there is neither a
    /// body nor a trailer.
    pub fn head(&mut self, id: i32, way: Way, fields: usize, is_end: bool) -> Result<Verdict, Crash> {
        self.forget_continue(id, way);
        let function = self.exports.headers[way as usize].clone();
        let action = self.run(self.limit(), id, function.as_ref(), (id, count(fields), i32::from(is_end)))?;
        Ok(self.verdict(id, way, action))
    }

    /// Tells the filter of more bytes of a body. What it lets go on is in [`Instance::take_body`].
    pub fn body(&mut self, id: i32, way: Way, bytes: &[u8], is_end: bool) -> Result<Verdict, Crash> {
        let held = match self.store.data_mut().contexts.get_mut(&id) {
            Some(context) => {
                context.body(way).extend_from_slice(bytes);
                context.body(way).len()
            }
            None => 0,
        };
        self.forget_continue(id, way);
        let function = self.exports.body[way as usize].clone();
        let action = self.run(self.limit(), id, function.as_ref(), (id, count(held), i32::from(is_end)))?;
        // As in Envoy, a chunk that was appended to buffered data stays.
        if action == Some(DISCARD)
            && held == bytes.len()
            && let Some(context) = self.store.data_mut().contexts.get_mut(&id)
        {
            context.body(way).clear();
        }
        Ok(self.verdict(id, way, action))
    }

    /// Drops a `proxy_continue_stream` that came while nothing was paused, so that it does not undo a later pause.
    fn forget_continue(&mut self, id: i32, way: Way) {
        if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
            context.goes_on[way as usize] = false;
        }
    }

    /// Returns how many bytes of a body the filter holds.
    pub fn held(&mut self, id: i32, way: Way) -> usize {
        self.store.data_mut().contexts.get_mut(&id).map_or(0, |context| context.body(way).len())
    }

    /// Moves the part of a body that the filter has held to the end of `to`.
    pub fn take_body(&mut self, id: i32, way: Way, to: &mut Vec<u8>) {
        if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
            to.append(context.body(way));
        }
    }

    /// Tells the filter of trailers.
    pub fn trailers(&mut self, id: i32, way: Way, fields: usize) -> Result<Verdict, Crash> {
        self.forget_continue(id, way);
        let function = self.exports.trailers[way as usize].clone();
        let action = self.run(self.limit(), id, function.as_ref(), (id, count(fields)))?;
        Ok(self.verdict(id, way, action))
    }

    /// Ready once a filter that has said [`Verdict::Wait`] has decided.
    pub fn poll(&mut self, id: i32, way: Way, cx: &Context<'_>) -> Poll<Result<Verdict, Crash>> {
        if let Some(crash) = &self.crash {
            return Poll::Ready(Err(crash.clone()));
        }
        match self.verdict(id, way, Some(1)) {
            Verdict::Wait => {
                if let Some(context) = self.store.data_mut().contexts.get_mut(&id) {
                    context.waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
            verdict => Poll::Ready(Ok(verdict)),
        }
    }

    /// Ready once the filter has sent a local response or closed the stream from outside the callbacks of the request,
    /// such as from a timer.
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

    /// Tells the filter that an exchange is over. As in Envoy, it may log before it is asked whether it is done.
    pub fn close(&mut self, id: i32) -> Result<(), Crash> {
        let (log, done) = (self.exports.log.clone(), self.exports.done.clone());
        self.run(self.limit(), id, log.as_ref(), id)?;
        let is_done = self.run(self.limit(), id, done.as_ref(), id)? != Some(0);
        if is_done {
            self.forget(id)?;
        } else {
            let state = self.store.data_mut();
            state.lingering.push_back(id);
            if state.lingering.len() > LINGERING_MAX {
                state.done.extend(state.lingering.pop_front());
            }
        }
        self.settle()
    }

    /// Ends the plugin context, so that the filter can log or store what it has collected. Its calls are not sent any more.
    pub fn shut_down(&mut self) -> Result<(), Crash> {
        let (done, delete) = (self.exports.done.clone(), self.exports.delete.clone());
        self.store.data_mut().lingering.push_back(ROOT);
        self.run(self.limit(), ROOT, done.as_ref(), ROOT)?;
        self.run(self.limit(), ROOT, delete.as_ref(), ROOT).map(drop)
    }

    fn forget(&mut self, id: i32) -> Result<(), Crash> {
        let delete = self.exports.delete.clone();
        let deleted = self.run(self.limit(), id, delete.as_ref(), id);
        self.store.data_mut().contexts.remove(&id);
        deleted.map(drop)
    }

    /// Calls the filter because its period is over.
    pub fn tick(&mut self) -> Result<(), Crash> {
        let tick = self.exports.tick.clone();
        self.run(self.limit(), ROOT, tick.as_ref(), ROOT)?;
        self.settle()
    }

    /// Returns how often the filter wants [`Instance::tick`] to be called.
    pub fn period(&self) -> Option<Duration> {
        self.store.data().period
    }

    /// Returns the queues whose items the filter wants to be told of.
    pub fn queues(&self) -> &[u32] {
        &self.store.data().queues
    }

    /// Tells the filter that a queue has an item.
    pub fn has_item(&mut self, queue: u32) -> Result<(), Crash> {
        let function = self.exports.queue.clone();
        self.run(self.limit(), ROOT, function.as_ref(), (ROOT, queue.cast_signed()))?;
        self.settle()
    }

    /// Returns the calls that the filter wants to make, and has not made yet.
    pub fn take_calls(&mut self) -> Vec<Call> {
        std::mem::take(&mut self.store.data_mut().calls)
    }

    /// Passes the response to one of its calls to the filter.
    ///
    /// The ABI addresses it to the plugin context, also if the request that has made the call is over: SDKs free their
    /// record of the call only then.
    pub fn answer(&mut self, call: u32, answer: Answer) -> Result<(), Crash> {
        let state = self.store.data_mut();
        let Some(PendingCall { context, protocol }) = state.pending_calls.remove(&call) else {
            return Ok(());
        };
        // A filter that does not call `proxy_set_effective_context` still reaches its request.
        let context = if state.contexts.contains_key(&context) { context } else { ROOT };
        let delivered = match protocol {
            CallProtocol::Http => self.deliver_http(context, call.cast_signed(), answer),
            CallProtocol::Grpc => self.deliver_grpc(context, call.cast_signed(), &answer),
        };
        let state = self.store.data_mut();
        (state.answer, state.grpc_failure) = (Answer::default(), None);
        delivered?;
        self.settle()
    }

    fn deliver_http(&mut self, context: i32, call: i32, response: Answer) -> Result<(), Crash> {
        let Answer { fields, body, trailers } = &response;
        let arguments = (ROOT, call, count(fields.len()), count(body.len()), count(trailers.len()));
        self.store.data_mut().answer = response;
        let function = self.exports.answer.clone();
        self.run(self.limit(), context, function.as_ref(), arguments).map(drop)
    }

    fn deliver_grpc(&mut self, context: i32, call: i32, response: &Answer) -> Result<(), Crash> {
        let state = self.store.data_mut();
        let (function, argument) = match grpc::response(response) {
            Ok(message) => {
                state.answer.body = message.to_vec();
                (self.exports.grpc_receive.clone(), count(message.len()))
            }
            Err(failure) => {
                (self.exports.grpc_close.clone(), state.grpc_failure.insert(failure).code.cast_signed())
            }
        };
        self.run(self.limit(), context, function.as_ref(), (ROOT, call, argument)).map(drop)
    }

    /// Forgets exchanges that the filter is done with at last.
    fn settle(&mut self) -> Result<(), Crash> {
        let done = std::mem::take(&mut self.store.data_mut().done);
        done.into_iter().try_for_each(|id| self.forget(id))
    }

    /// Finds out what the filter wants. `action`: what it returned; `None`: it has no function for this.
    fn verdict(&mut self, id: i32, way: Way, action: Option<i32>) -> Verdict {
        let Some(context) = self.store.data_mut().contexts.get_mut(&id) else { return Verdict::Go };
        let goes_on = std::mem::take(&mut context.goes_on[way as usize]);
        if let Some(reply) = context.reply.take() {
            return Verdict::Reply(reply);
        }
        match action {
            _ if context.is_closed => Verdict::Close,
            Some(action) if action != 0 && !goes_on => Verdict::Wait,
            Some(_) | None => Verdict::Go,
        }
    }
}

/// Finds exported functions.
struct Finder<'a, S: Subject> {
    module: wasmtime::Instance,
    store: &'a mut Store<State<S>>,
}

impl<S: Subject> Finder<'_, S> {
    /// Returns a function, if there is one of this name and type.
    fn find<P: WasmParams, R: WasmResults>(&mut self, name: &str) -> Option<TypedFunc<P, R>> {
        let function = self.module.get_func(&mut *self.store, name)?.typed(&*self.store);
        if let Err(error) = &function {
            let Setup { app, filter, .. } = &*self.store.data().setup;
            tracing::warn!(%app, %filter, callback = name, %error, "ignoring a callback whose signature is not that of the ABI");
        }
        function.ok()
    }
}

/// Says why a call failed, and where in the module.
fn explain<S>(store: &Store<State<S>>, error: &wasmtime::Error) -> Crash {
    Crash(match error.downcast_ref::<wasmtime::Trap>() {
        Some(wasmtime::Trap::Interrupt) => "it took too long".to_owned(),
        _ if store.data().limiter.is_exhausted => "it ran out of memory: raise its `max_memory`".to_owned(),
        Some(_) | None => format!("{error:#}"),
    })
}
