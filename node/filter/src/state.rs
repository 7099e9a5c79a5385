//! The host-side state of a running WebAssembly filter instance, and the data types that the instance exchanges with
//! the proxy.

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

/// The id of the Proxy-Wasm plugin context (root context), which belongs to no request.
pub(crate) const ROOT: i32 = 1;

/// The view that WebAssembly filters have of one HTTP request and its response: header maps and Proxy-Wasm properties.
///
/// All filters of a request share it. A filter may call these methods at any time until the request completes, so data
/// that is not available yet is not an error.
pub trait HttpContext: Send + Sync + 'static {
    /// Returns all headers in the request or response header map that a WebAssembly filter has selected, or `None` if
    /// that map is not currently available.
    fn fields(&self, map: Map) -> Option<Pairs>;
    /// Returns the first value of a header.
    fn field(&self, map: Map, name: &[u8]) -> Option<Vec<u8>>;
    /// Applies a WebAssembly filter's edit to a header map. Returns false only if the map does not exist or is no
    /// longer writable. Other failures do not return false, because Proxy-Wasm SDKs treat an error from this call as
    /// fatal.
    fn change(&self, map: Map, change: Change<'_>) -> bool;
    /// Returns the value of a Proxy-Wasm property, given the segments of its path, such as `source`, `address`.
    fn property(&self, path: &[&[u8]]) -> Option<Vec<u8>>;
    /// Stores a Proxy-Wasm property that the other WebAssembly filters of this request can read.
    fn set_property(&self, path: &[&[u8]], value: &[u8]);
}

/// A change that a WebAssembly filter makes to a header map: replacing all headers, or adding, replacing or removing
/// one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    All(Pairs),
    Add(&'a [u8], &'a [u8]),
    /// Replaces the first header with this name and removes the others, or adds the header if it is absent.
    Replace(&'a [u8], &'a [u8]),
    Remove(&'a [u8]),
}

/// The configuration that an instance of a WebAssembly filter is started with.
pub struct Setup {
    pub filter: Arc<str>,
    pub app: Arc<str>,
    /// The plugin configuration, which the WebAssembly module reads in `proxy_on_configure`.
    pub settings: Vec<u8>,
    /// The names of the upstream pools that a WebAssembly filter may send HTTP and gRPC calls to.
    pub pools: Vec<String>,
    pub shared: Arc<Shared>,
    /// Timeout for one call into the filter's WebAssembly module.
    pub timeout: Duration,
    /// Timeout for starting the filter's WebAssembly module.
    pub start_timeout: Duration,
    pub memory_bytes: usize,
}

/// Options that a WebAssembly filter module receives besides its plugin configuration, as it would in Envoy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PluginOptions {
    /// The root id, which selects one of the plugins that a WebAssembly module has registered. The module reads it as
    /// the property `plugin_root_id`.
    pub root_id: String,
    /// The VM configuration, which a WebAssembly filter module reads in `proxy_on_vm_start`.
    pub vm_config: Vec<u8>,
}

/// A WebAssembly filter's decision about the headers, body chunk or trailers passed to it: continue, pause, respond or
/// abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The WebAssembly filter lets the request or response continue, so its data is forwarded.
    Go,
    /// The WebAssembly filter pauses the request or response, so its data is held until the filter resumes it.
    Wait,
    /// The WebAssembly filter sends this response to the client itself, in place of the upstream response.
    Reply(LocalReply),
    /// The WebAssembly filter aborts the request.
    Close,
}

/// A local response, which a filter sends to the client itself (`proxy_send_local_response`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalReply {
    pub status: u16,
    pub fields: Pairs,
    pub body: Vec<u8>,
    /// The `grpc-status` of a response that a WebAssembly filter sends to the client itself, if the client uses gRPC.
    pub grpc_status: Option<u32>,
}

/// An outbound HTTP request that a WebAssembly filter sends to another service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub id: u32,
    pub pool: String,
    /// The request headers of a WebAssembly filter's outbound call, including `:method`, `:authority` and `:path`.
    pub fields: Pairs,
    pub body: Vec<u8>,
    pub timeout: Duration,
}

/// The response to an outbound HTTP or gRPC call that a WebAssembly filter made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallResponse {
    /// The response headers of an outbound call made by a WebAssembly filter, including `:status`. Empty if no response
    /// arrived in time.
    pub fields: Pairs,
    pub body: Vec<u8>,
    pub trailers: Pairs,
}

/// An outbound HTTP or gRPC call whose response the filter has not received yet.
#[derive(Clone, Copy)]
pub(crate) struct PendingCall {
    /// The id of the WebAssembly filter context that made an outbound HTTP or gRPC call. The context may be deleted
    /// before the response arrives.
    pub(crate) context: i32,
    pub(crate) protocol: CallProtocol,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallProtocol {
    Http,
    Grpc,
}

/// The state of one WebAssembly filter instance, which the Proxy-Wasm host functions operate on.
pub(crate) struct HostState<S> {
    pub(crate) setup: Arc<Setup>,
    pub(crate) options: Arc<PluginOptions>,
    pub(crate) memory: Option<Memory>,
    /// The function that a WebAssembly filter module exports for allocating memory in its own address space.
    pub(crate) allocate: Option<TypedFunc<i32, i32>>,
    pub(crate) limiter: Limiter,
    /// The filter's state for each request in flight, by Proxy-Wasm context id.
    pub(crate) contexts: HashMap<i32, StreamState<S>>,
    /// The id of the filter's effective Proxy-Wasm context (the plugin context or a request's context), which host
    /// functions apply to.
    pub(crate) current: i32,
    /// The interval at which `proxy_on_tick` must be called, if the filter has set one.
    pub(crate) tick_period: Option<Duration>,
    /// The filter's outbound HTTP and gRPC calls that the proxy has not yet taken for sending.
    pub(crate) queued_calls: Vec<Call>,
    /// The WebAssembly filter's outbound HTTP and gRPC calls that are waiting for a response, by call id.
    pub(crate) pending_calls: HashMap<u32, PendingCall>,
    pub(crate) last_call: u32,
    /// The response to an outbound HTTP or gRPC call that is currently being delivered to the WebAssembly filter.
    pub(crate) call_response: CallResponse,
    /// The status of the outbound gRPC call whose failure is currently being reported to the filter.
    pub(crate) grpc_failure: Option<GrpcError>,
    /// The ids of the Proxy-Wasm shared queues that a WebAssembly filter has registered, so that it is notified of new
    /// items.
    pub(crate) queues: Vec<u32>,
    pub(crate) is_starting: bool,
    /// Whether the running callback is for neither a request nor a queue item, in a version that does not serve.
    pub(crate) is_standby: bool,
    pub(crate) has_queue_event: bool,
    /// The last warning or error that the WebAssembly filter logged during startup.
    pub(crate) startup_error: Option<String>,
    /// The Proxy-Wasm contexts for which the WebAssembly filter has called `proxy_done`, and which can now be deleted.
    pub(crate) done_contexts: Vec<i32>,
    /// The Proxy-Wasm contexts of finished requests that wait for the filter to call `proxy_done`, oldest first.
    pub(crate) awaiting_done: VecDeque<i32>,
}

/// The state that a WebAssembly filter instance keeps for one HTTP request and its response.
pub(crate) struct StreamState<S> {
    pub(crate) http_context: Arc<S>,
    /// The request and response body data that is buffered for a WebAssembly filter, indexed by [`Direction`].
    bodies: [Vec<u8>; 2],
    /// Whether the filter has paused the body and not touched it since, indexed by [`Direction`].
    pub(crate) awaits_end: [bool; 2],
    /// Whether the filter has called `proxy_continue_stream` to resume the paused stream, indexed by [`Direction`].
    pub(crate) is_resumed: [bool; 2],
    pub(crate) reply: Option<LocalReply>,
    pub(crate) is_closed: bool,
    /// Wakes the task that is waiting for a WebAssembly filter to resume or end the HTTP request or response that it
    /// has paused.
    pub(crate) waker: Option<Waker>,
}

impl<S> StreamState<S> {
    pub(crate) fn new(http_context: Arc<S>) -> Self {
        StreamState {
            http_context,
            bodies: Default::default(),
            awaits_end: [false; 2],
            is_resumed: [false; 2],
            reply: None,
            is_closed: false,
            waker: None,
        }
    }

    pub(crate) fn body(&mut self, direction: Direction) -> &mut Vec<u8> {
        &mut self.bodies[direction as usize]
    }

    pub(crate) fn body_for_filter(&mut self, direction: Direction) -> &mut Vec<u8> {
        self.awaits_end[direction as usize] = false;
        self.body(direction)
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
            is_standby: false,
            has_queue_event: false,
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
