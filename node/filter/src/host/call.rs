//! The host functions for HTTP and gRPC calls. They only queue a call; the proxy sends it.

use std::time::Duration;

use wasmtime::Linker;

use super::{Host, Returned};
use crate::{
    abi::{OK, Pairs, Status, read_pairs},
    grpc,
    memory::{Done, Place, Range, code, give, read, write_u32},
    state::{Call, CallProtocol, PendingCall, State, Subject},
};

/// Most calls that one instance may have in progress. Further ones fail, as at Envoy's default circuit breaker.
const CALLS_MAX: usize = 1024;

pub(super) fn link<S: Subject>(linker: &mut Linker<State<S>>) -> wasmtime::Result<()> {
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

/// Finds the pool for a cluster name of Envoy. Characters that a pool name cannot have match `-`, because modules have
/// names such as `web_service` compiled in.
fn find_pool<S>(state: &State<S>, cluster: &[u8]) -> Option<String> {
    let pools = &state.setup.pools;
    let as_pool_name = || {
        cluster.iter().map(|byte| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' })
    };
    let exact = pools.iter().find(|pool| pool.as_bytes() == cluster);
    exact.or_else(|| pools.iter().find(|pool| pool.bytes().eq(as_pool_name()))).cloned()
}

/// Queues a call under a new id, and writes that id to the address `id`.
fn enqueue<S: Subject>(caller: &mut Host<'_, S>, protocol: CallProtocol, call: Call, id: i32) -> Done {
    let state = caller.data();
    if state.pending_calls.len().max(state.calls.len()) >= CALLS_MAX {
        return Err(Status::InternalFailure.into());
    }
    let number = state.last_call.wrapping_add(1).max(1);
    write_u32(caller, id, number)?;
    let state = caller.data_mut();
    state.last_call = number;
    state.pending_calls.insert(number, PendingCall { context: state.current, protocol });
    state.calls.push(Call { id: number, ..call });
    Ok(())
}

/// Brings the headers of an HTTP call into the form of [`Call::fields`]. `None`: a required one is missing.
fn normalize(mut headers: Pairs) -> Option<Pairs> {
    for (name, _) in &mut headers {
        name.make_ascii_lowercase();
        if name == b"host" {
            *name = b":authority".to_vec();
        }
    }
    let has = |name: &[u8]| headers.iter().any(|(known, _)| known == name);
    (has(b":method") && has(b":path") && has(b":authority")).then_some(headers)
}

#[expect(clippy::too_many_arguments, reason = "the ABI has them")]
fn http_call<S: Subject>(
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
) -> Returned {
    let mut call = || -> Done {
        let pool =
            find_pool(caller.data(), read(&caller, Range(pool, pool_size))?).ok_or(Status::BadArgument)?;
        let headers = read_pairs(read(&caller, Range(headers, headers_size))?);
        let fields = headers.and_then(normalize).ok_or(Status::BadArgument)?;
        let body = read(&caller, Range(body, body_size))?.to_vec();
        let timeout = Duration::from_millis(timeout.cast_unsigned().into());
        enqueue(&mut caller, CallProtocol::Http, Call { id: 0, pool, fields, body, timeout }, id)
    };
    code(call())
}

#[expect(clippy::too_many_arguments, reason = "the ABI has them")]
fn grpc_call<S: Subject>(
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
) -> Returned {
    let mut call = || -> Done {
        let upstream = read(&caller, Range(upstream, upstream_size))?;
        let name = grpc::cluster_name(upstream).unwrap_or(upstream);
        let pool = find_pool(caller.data(), name).ok_or(Status::ParseFailure)?;
        let service = read(&caller, Range(service, service_size))?;
        let method = read(&caller, Range(method, method_size))?;
        let metadata =
            read_pairs(read(&caller, Range(metadata, metadata_size))?).ok_or(Status::ParseFailure)?;
        let timeout = Duration::from_millis(timeout.cast_unsigned().into());
        let fields = grpc::request_headers(&pool, service, method, metadata, timeout);
        let body = grpc::frame(read(&caller, Range(message, message_size))?);
        enqueue(&mut caller, CallProtocol::Grpc, Call { id: 0, pool, fields, body, timeout }, id)
    };
    code(call())
}

/// Discards the response of a gRPC call. A call that was sent already runs to its end.
fn grpc_cancel<S: Subject>(mut caller: Host<'_, S>, id: i32) -> i32 {
    let (state, id) = (caller.data_mut(), id.cast_unsigned());
    if state.pending_calls.get(&id).is_none_or(|call| call.protocol != CallProtocol::Grpc) {
        return Status::NotFound as i32;
    }
    state.pending_calls.remove(&id);
    state.calls.retain(|call| call.id != id);
    OK
}

/// Returns the status of the call whose result is being delivered; 0 outside of such a callback.
fn get_status<S: Subject>(mut caller: Host<'_, S>, status: i32, data: i32, size: i32) -> Returned {
    let mut get = || -> Done {
        let state = caller.data();
        let http_status = || {
            let (_, value) = state.answer.fields.iter().find(|(name, _)| name == b":status")?;
            std::str::from_utf8(value).ok()?.parse().ok()
        };
        let (code, message) = match &state.grpc_failure {
            Some(failure) => (failure.code, failure.message.clone()),
            None => (http_status().unwrap_or(0), Vec::new()),
        };
        write_u32(&mut caller, status, code)?;
        give(&mut caller, &message, Place(data, size))
    };
    code(get())
}
