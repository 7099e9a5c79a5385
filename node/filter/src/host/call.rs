//! The Proxy-Wasm host functions with which a filter makes outbound HTTP and gRPC calls. They only queue a call, which
//! the proxy then sends.

use std::time::Duration;

use wasmtime::Linker;

use super::{AbiResult, Host};
use crate::{
    abi::{OK, Pairs, Status, read_pairs},
    grpc,
    memory::{HostResult, MemoryRange, OutPointers, read, return_bytes, to_status_code, write_u32},
    state::{Call, CallProtocol, HostState, HttpContext, PendingCall},
};

/// Maximum number of outbound HTTP and gRPC calls in flight per filter instance. Further calls fail, as with Envoy's
/// default circuit breaker.
const CALLS_MAX: usize = 1024;

pub(super) fn link<S: HttpContext>(linker: &mut Linker<HostState<S>>) -> wasmtime::Result<()> {
    linker
        .func_wrap("env", "proxy_http_call", http_call)?
        .func_wrap("env", "proxy_get_status", get_status)?
        .func_wrap("env", "proxy_grpc_call", grpc_call)?
        .func_wrap("env", "proxy_grpc_cancel", grpc_cancel)?
        .func_wrap("env", "proxy_grpc_close", grpc_cancel)?
        // gRPC streams are not supported: opening one fails with a status that SDKs return to the filter.
        .func_wrap(
            "env",
            "proxy_grpc_stream",
            |_: i32, _: i32, _: i32, _: i32, _: i32, _: i32, _: i32, _: i32, _: i32| {
                Status::InternalFailure as i32
            },
        )?
        .func_wrap("env", "proxy_grpc_send", |_: i32, _: i32, _: i32, _: i32| Status::NotFound as i32)?;
    Ok(())
}

/// Finds the upstream pool that a WebAssembly filter's HTTP call names as its Envoy cluster. Filters often have a
/// cluster name such as `web_service` compiled in, which is not a valid pool name. Invalid characters therefore match
/// `-`, so that this example selects the pool `web-service`.
fn find_pool<S>(state: &HostState<S>, cluster: &[u8]) -> Option<String> {
    let pools = &state.setup.pools;
    let as_pool_name = || {
        cluster.iter().map(|byte| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' })
    };
    let exact = pools.iter().find(|pool| pool.as_bytes() == cluster);
    exact.or_else(|| pools.iter().find(|pool| pool.bytes().eq(as_pool_name()))).cloned()
}

/// Queues a filter's outbound HTTP or gRPC call under a new id, and writes that id to the address `id` in the filter's
/// memory.
fn enqueue<S: HttpContext>(
    caller: &mut Host<'_, S>,
    protocol: CallProtocol,
    call: Call,
    id: i32,
) -> HostResult {
    let state = caller.data();
    if state.pending_calls.len().max(state.queued_calls.len()) >= CALLS_MAX {
        return Err(Status::InternalFailure.into());
    }
    let number = state.last_call.wrapping_add(1).max(1);
    write_u32(caller, id, number)?;
    let state = caller.data_mut();
    state.last_call = number;
    state.pending_calls.insert(number, PendingCall { context: state.current, protocol });
    state.queued_calls.push(Call { id: number, ..call });
    Ok(())
}

/// Normalizes the request headers of a filter's outbound HTTP call for [`Call::fields`]. Returns `None` if a required
/// pseudo-header is missing.
fn normalize(mut headers: Pairs) -> Option<Pairs> {
    for (name, _) in &mut headers {
        name.make_ascii_lowercase();
        if name == b"host" {
            *name = b":authority".to_vec();
        }
    }
    let has = |name: &[u8]| headers.iter().any(|(key, _)| key == name);
    (has(b":method") && has(b":path") && has(b":authority")).then_some(headers)
}

#[expect(clippy::too_many_arguments, reason = "the ABI defines the signature")]
fn http_call<S: HttpContext>(
    mut caller: Host<'_, S>,
    pool: i32,
    pool_size: i32,
    headers: i32,
    headers_size: i32,
    body: i32,
    body_size: i32,
    _trailers: i32,
    _trailers_size: i32,
    timeout: i32,
    id: i32,
) -> AbiResult {
    let mut call = || -> HostResult {
        let pool = find_pool(caller.data(), read(&caller, MemoryRange(pool, pool_size))?)
            .ok_or(Status::BadArgument)?;
        let headers = read_pairs(read(&caller, MemoryRange(headers, headers_size))?);
        let fields = headers.and_then(normalize).ok_or(Status::BadArgument)?;
        let body = read(&caller, MemoryRange(body, body_size))?.to_vec();
        let timeout = Duration::from_millis(timeout.cast_unsigned().into());
        enqueue(&mut caller, CallProtocol::Http, Call { id: 0, pool, fields, body, timeout }, id)
    };
    to_status_code(call())
}

#[expect(clippy::too_many_arguments, reason = "the ABI defines the signature")]
fn grpc_call<S: HttpContext>(
    mut caller: Host<'_, S>,
    upstream: i32,
    upstream_size: i32,
    service: i32,
    service_size: i32,
    method: i32,
    method_size: i32,
    metadata: i32,
    metadata_size: i32,
    message: i32,
    message_size: i32,
    timeout: i32,
    id: i32,
) -> AbiResult {
    let mut call = || -> HostResult {
        let upstream = read(&caller, MemoryRange(upstream, upstream_size))?;
        let name = grpc::cluster_name(upstream).unwrap_or(upstream);
        let pool = find_pool(caller.data(), name).ok_or(Status::ParseFailure)?;
        let service = read(&caller, MemoryRange(service, service_size))?;
        let method = read(&caller, MemoryRange(method, method_size))?;
        let metadata =
            read_pairs(read(&caller, MemoryRange(metadata, metadata_size))?).ok_or(Status::ParseFailure)?;
        let timeout = Duration::from_millis(timeout.cast_unsigned().into());
        let fields = grpc::request_headers(&pool, service, method, metadata, timeout);
        let body = grpc::frame(read(&caller, MemoryRange(message, message_size))?);
        enqueue(&mut caller, CallProtocol::Grpc, Call { id: 0, pool, fields, body, timeout }, id)
    };
    to_status_code(call())
}

/// Cancels a filter's outbound gRPC call by discarding its response. A call that was already sent still runs to
/// completion.
fn grpc_cancel<S: HttpContext>(mut caller: Host<'_, S>, id: i32) -> i32 {
    let (state, id) = (caller.data_mut(), id.cast_unsigned());
    if state.pending_calls.get(&id).is_none_or(|call| call.protocol != CallProtocol::Grpc) {
        return Status::NotFound as i32;
    }
    state.pending_calls.remove(&id);
    state.queued_calls.retain(|call| call.id != id);
    OK
}

/// Returns the status of the outbound HTTP or gRPC call whose result is being delivered to a WebAssembly filter; 0
/// outside of the callback that delivers it.
fn get_status<S: HttpContext>(mut caller: Host<'_, S>, status: i32, data: i32, size: i32) -> AbiResult {
    let mut get = || -> HostResult {
        let state = caller.data();
        let http_status = || {
            let (_, value) = state.call_response.fields.iter().find(|(name, _)| name == b":status")?;
            std::str::from_utf8(value).ok()?.parse().ok()
        };
        let (code, message) = match &state.grpc_failure {
            Some(failure) => (failure.code, failure.message.clone()),
            None => (http_status().unwrap_or(0), Vec::new()),
        };
        write_u32(&mut caller, status, code)?;
        return_bytes(&mut caller, &message, OutPointers(data, size))
    };
    to_status_code(get())
}
