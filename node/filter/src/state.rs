//! What an instance knows while it runs, and the plain data that goes in and out.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    task::Waker,
    time::Duration,
};

use wasmtime::{Memory, TypedFunc};

use crate::{
    abi::{Direction, Map, Pairs},
    grpc::GrpcError,
    limiter::Limiter,
    shared::Shared,
};

/// The id of the plugin context (root context), which belongs to no request.
pub(crate) const ROOT: i32 = 1;

/// An exchange as its filters see it: the fields of request and response, and facts about them.
///
/// All filters of an exchange share it. Functions that a filter calls may come at any time until the exchange is over,
/// so what is not there at the moment is not an error.
pub trait HttpContext: Send + Sync + 'static {
    /// Returns all fields; `None`: there is no such map at the moment.
    fn fields(&self, map: Map) -> Option<Pairs>;
    /// Returns the first value of a field.
    fn field(&self, map: Map, name: &[u8]) -> Option<Vec<u8>>;
    /// Changes headers. Returns false only if the map does not exist or can no longer be changed: SDKs treat that as fatal.
    fn change(&self, map: Map, change: Change<'_>) -> bool;
    /// Returns a fact by its path, such as `source`, `address`.
    fn property(&self, path: &[&[u8]]) -> Option<Vec<u8>>;
    /// Keeps a value for the other filters of this exchange.
    fn set_property(&self, path: &[&[u8]], value: &[u8]);
}

/// A change of fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    All(Pairs),
    Add(&'a [u8], &'a [u8]),
    /// Replaces the first field of this name and removes the others, or adds the field.
    Replace(&'a [u8], &'a [u8]),
    Remove(&'a [u8]),
}

/// What an instance is started with.
pub struct Setup {
    pub filter: Arc<str>,
    pub app: Arc<str>,
    /// What the module gets as its configuration.
    pub settings: Vec<u8>,
    /// The names that calls to other services can go to.
    pub pools: Vec<String>,
    pub shared: Arc<Shared>,
    /// The longest that one call into the module may take.
    pub timeout: Duration,
    /// The longest that the module may take to start.
    pub start_timeout: Duration,
    pub memory_bytes: usize,
}

/// Options that Envoy passes to a module besides its plugin configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginOptions {
    /// Selects one of the plugins that a module has registered; the property `plugin_root_id`.
    pub root_id: String,
    /// The VM configuration, which a module reads in `proxy_on_vm_start`.
    pub vm_config: Vec<u8>,
}

/// What becomes of the part of an exchange that a filter was told of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The part that the filter was told of is passed on.
    Go,
    /// The part that the filter was told of is held until the filter says otherwise.
    Wait,
    /// The client gets this reply of the filter instead of the target's.
    Reply(LocalReply),
    /// The exchange is broken off.
    Close,
}

/// An answer that a filter gives itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalReply {
    pub status: u16,
    pub fields: Pairs,
    pub body: Vec<u8>,
    /// The status for clients that speak gRPC.
    pub grpc_status: Option<u32>,
}

/// A request of a filter to another service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub id: u32,
    pub pool: String,
    /// The header fields of the request, with `:method`, `:authority` and `:path`.
    pub fields: Pairs,
    pub body: Vec<u8>,
    pub timeout: Duration,
}

/// What another service has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallResponse {
    /// The header fields of the answer, with `:status`; empty = there was no answer in time.
    pub fields: Pairs,
    pub body: Vec<u8>,
    pub trailers: Pairs,
}

/// A call whose response the filter has not received yet.
#[derive(Clone, Copy)]
pub(crate) struct PendingCall {
    /// The context that has made the call. It may be deleted before the response arrives.
    pub(crate) context: i32,
    pub(crate) protocol: CallProtocol,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallProtocol {
    Http,
    Grpc,
}

/// The data of an instance that the functions of the host work on.
pub(crate) struct HostState<S> {
    pub(crate) setup: Arc<Setup>,
    pub(crate) options: Arc<PluginOptions>,
    pub(crate) memory: Option<Memory>,
    /// Allocates memory inside the filter.
    pub(crate) allocate: Option<TypedFunc<i32, i32>>,
    pub(crate) limiter: Limiter,
    /// The exchanges in progress, by the ids that the filter knows them by.
    pub(crate) contexts: HashMap<i32, StreamState<S>>,
    /// The context that functions of the host are about.
    pub(crate) current: i32,
    /// How often the filter wants to be called without a reason.
    pub(crate) tick_period: Option<Duration>,
    /// Calls that nobody has taken out to make them.
    pub(crate) queued_calls: Vec<Call>,
    /// The calls in progress, by id.
    pub(crate) pending_calls: HashMap<u32, PendingCall>,
    pub(crate) last_call: u32,
    /// The answer that the filter is being told of.
    pub(crate) call_response: CallResponse,
    /// The status of the gRPC call whose failure is being reported.
    pub(crate) grpc_failure: Option<GrpcError>,
    /// The queues whose items the filter wants to be told of.
    pub(crate) queues: Vec<u32>,
    pub(crate) is_starting: bool,
    /// The last warning or error that the filter has logged while it started.
    pub(crate) startup_error: Option<String>,
    /// Contexts that the filter has declared done after it had asked for more time.
    pub(crate) done_contexts: Vec<i32>,
    /// Contexts of finished requests that wait for `proxy_done`, oldest first.
    pub(crate) awaiting_done: VecDeque<i32>,
}

/// What an instance knows of one exchange.
pub(crate) struct StreamState<S> {
    pub(crate) http_context: Arc<S>,
    /// The bodies as far as they are held, by [`Direction`].
    bodies: [Vec<u8>; 2],
    /// Whether the filter lets the exchange go on that it had stopped, by [`Direction`].
    pub(crate) is_resumed: [bool; 2],
    pub(crate) reply: Option<LocalReply>,
    pub(crate) is_closed: bool,
    /// The task that waits for the filter to decide.
    pub(crate) waker: Option<Waker>,
}

impl<S> StreamState<S> {
    pub(crate) fn new(http_context: Arc<S>) -> Self {
        StreamState {
            http_context,
            bodies: Default::default(),
            is_resumed: [false; 2],
            reply: None,
            is_closed: false,
            waker: None,
        }
    }

    pub(crate) fn body(&mut self, direction: Direction) -> &mut Vec<u8> {
        &mut self.bodies[direction as usize]
    }

    pub(crate) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl<S> HostState<S> {
    pub(crate) fn new(setup: Arc<Setup>, options: Arc<PluginOptions>) -> Self {
        HostState {
            limiter: Limiter::new(setup.memory_bytes),
            setup,
            options,
            memory: None,
            allocate: None,
            contexts: HashMap::new(),
            current: 0,
            tick_period: None,
            queued_calls: Vec::new(),
            pending_calls: HashMap::new(),
            last_call: 0,
            call_response: CallResponse::default(),
            grpc_failure: None,
            queues: Vec::new(),
            is_starting: true,
            startup_error: None,
            done_contexts: Vec::new(),
            awaiting_done: VecDeque::new(),
        }
    }

    pub(crate) fn context(&mut self) -> Option<&mut StreamState<S>> {
        self.contexts.get_mut(&self.current)
    }

    pub(crate) fn http_context(&self) -> Option<&Arc<S>> {
        self.contexts.get(&self.current).map(|context| &context.http_context)
    }
}
