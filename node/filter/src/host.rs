//! The host functions of the proxy-wasm ABI.
//!
//! Proxy-wasm SDKs abort on a status code that they do not expect, which fails every request that the filter instance
//! is handling. A host function therefore returns an error only where Envoy does.

use std::{sync::Arc, time::Duration};

use wasmtime::{Caller, Linker};

use crate::{
    abi::{
        BufferType, Direction, Map, MapType, Pairs, Status, StreamType, read_pairs, size_of_pairs,
        write_pairs,
    },
    memory::{
        HostResult, MemoryRange, OutPointers, read, return_bytes, to_status_code, write_size, write_u32,
        write_u64,
    },
    shared::Scope,
    state::{Change, HostState, HttpContext, LocalReply, ROOT, Setup, StreamState},
    wasi::{nanoseconds, time_of_day},
};

mod call;

/// Maximum size to which a WebAssembly filter may grow an HTTP body, in bytes.
const BODY_BYTES_MAX: usize = 64 << 20;

/// The Proxy-Wasm log level for warnings. If a filter fails to start, a message that it logged at this level or higher
/// is reported as the reason.
const WARN: i32 = 3;

type Host<'a, S> = Caller<'a, HostState<S>>;
type AbiResult = wasmtime::Result<i32>;

pub(crate) fn link<S: HttpContext>(linker: &mut Linker<HostState<S>>) -> wasmtime::Result<()> {
    call::link(linker)?;
    linker
        .func_wrap("env", "proxy_log", proxy_log)?
        .func_wrap("env", "proxy_get_log_level", get_log_level)?
        .func_wrap("env", "proxy_get_current_time_nanoseconds", get_time)?
        .func_wrap("env", "proxy_set_tick_period_milliseconds", set_tick_period)?
        .func_wrap("env", "proxy_get_buffer_bytes", get_buffer)?
        .func_wrap("env", "proxy_set_buffer_bytes", set_buffer)?
        .func_wrap("env", "proxy_get_buffer_status", get_buffer_status)?
        .func_wrap("env", "proxy_get_header_map_size", get_map_size)?
        .func_wrap("env", "proxy_get_header_map_pairs", get_map)?
        .func_wrap("env", "proxy_set_header_map_pairs", set_map)?
        .func_wrap("env", "proxy_get_header_map_value", get_header)?
        .func_wrap("env", "proxy_add_header_map_value", add_header)?
        .func_wrap("env", "proxy_replace_header_map_value", replace_header)?
        .func_wrap("env", "proxy_remove_header_map_value", remove_header)?
        .func_wrap("env", "proxy_continue_stream", continue_stream)?
        .func_wrap("env", "proxy_close_stream", close_stream)?
        .func_wrap("env", "proxy_send_local_response", send_local_response)?
        .func_wrap("env", "proxy_set_shared_data", set_shared_data)?
        .func_wrap("env", "proxy_get_shared_data", get_shared_data)?
        .func_wrap("env", "proxy_register_shared_queue", register_queue)?
        .func_wrap("env", "proxy_resolve_shared_queue", resolve_queue)?
        .func_wrap("env", "proxy_enqueue_shared_queue", enqueue)?
        .func_wrap("env", "proxy_dequeue_shared_queue", dequeue)?
        .func_wrap("env", "proxy_define_metric", define_metric)?
        .func_wrap("env", "proxy_record_metric", record_metric)?
        .func_wrap("env", "proxy_increment_metric", increment_metric)?
        .func_wrap("env", "proxy_get_metric", get_metric)?
        .func_wrap("env", "proxy_get_property", get_property)?
        .func_wrap("env", "proxy_set_property", set_property)?
        .func_wrap("env", "proxy_done", proxy_done)?
        .func_wrap("env", "proxy_set_effective_context", set_effective_context)?
        .func_wrap("env", "proxy_call_foreign_function", |_: i32, _: i32, _: i32, _: i32, _: i32, _: i32| {
            Status::NotFound as i32
        })?
        // Emscripten, the compiler of the C++ SDK, imports these two.
        .func_wrap("env", "emscripten_notify_memory_growth", |_: i32| {})?
        .func_wrap("env", "pthread_equal", |left: i32, right: i32| i32::from(left == right))?;
    Ok(())
}

/// Logs a message from a WebAssembly filter. `level` ranges from 0 (trace) to 5 (critical).
pub(crate) fn log(setup: &Setup, level: i32, message: &[u8]) {
    let Setup { app, filter, .. } = setup;
    let message = String::from_utf8_lossy(message);
    match level {
        0 => tracing::trace!(%app, %filter, "{message}"),
        1 => tracing::debug!(%app, %filter, "{message}"),
        2 => tracing::info!(%app, %filter, "{message}"),
        3 => tracing::warn!(%app, %filter, "{message}"),
        _ => tracing::error!(%app, %filter, "{message}"),
    }
}

fn proxy_log<S: HttpContext>(mut caller: Host<'_, S>, level: i32, at: i32, size: i32) -> AbiResult {
    if !(0..=5).contains(&level) {
        return Ok(Status::BadArgument as i32);
    }
    let mut log = || -> HostResult {
        let message = read(&caller, MemoryRange(at, size))?;
        log(&caller.data().setup, level, message);
        if level >= WARN && caller.data().is_starting {
            let text = String::from_utf8_lossy(message).into_owned();
            caller.data_mut().startup_error = Some(text);
        }
        Ok(())
    };
    to_status_code(log())
}

fn get_log_level<S: HttpContext>(mut caller: Host<'_, S>, level: i32) -> AbiResult {
    let enabled = [
        tracing::enabled!(tracing::Level::TRACE),
        tracing::enabled!(tracing::Level::DEBUG),
        tracing::enabled!(tracing::Level::INFO),
        tracing::enabled!(tracing::Level::WARN),
    ];
    let lowest = (0..).zip(enabled).find_map(|(level, is_enabled)| is_enabled.then_some(level)).unwrap_or(4);
    to_status_code(write_u32(&mut caller, level, lowest).map_err(Into::into))
}

fn get_time<S: HttpContext>(mut caller: Host<'_, S>, time: i32) -> AbiResult {
    to_status_code(write_u64(&mut caller, time, nanoseconds(time_of_day())).map_err(Into::into))
}

fn set_tick_period<S: HttpContext>(mut caller: Host<'_, S>, milliseconds: i32) -> i32 {
    let period = Duration::from_millis(milliseconds.cast_unsigned().into());
    caller.data_mut().tick_period = Some(period).filter(|period| !period.is_zero());
    crate::abi::OK
}

/// Returns the content of the Proxy-Wasm buffer that a WebAssembly filter requests, such as an HTTP body, or `None` if
/// it is not available in the filter's current context.
fn buffer_bytes<S: HttpContext>(state: &mut HostState<S>, buffer: BufferType) -> Option<&[u8]> {
    match buffer {
        BufferType::Body(direction) => {
            state.context().map(|context| context.body_for_filter(direction).as_slice())
        }
        BufferType::CallBody => Some(&state.call_response.body),
        BufferType::PluginConfig => Some(&state.setup.settings),
        BufferType::VmConfig => Some(&state.options.vm_config),
    }
}

fn get_buffer<S: HttpContext>(
    mut caller: Host<'_, S>,
    buffer: i32,
    start: i32,
    max: i32,
    data: i32,
    size: i32,
) -> AbiResult {
    let mut get = || -> HostResult {
        let (start, max) = (start.cast_unsigned() as usize, max.cast_unsigned() as usize);
        let bytes = buffer_bytes(caller.data_mut(), BufferType::from_abi(buffer)?).ok_or(Status::NotFound)?;
        let end = start.saturating_add(max).min(bytes.len());
        let part = bytes.get(start..end).unwrap_or_default().to_vec();
        return_bytes(&mut caller, &part, OutPointers(data, size))
    };
    to_status_code(get())
}

fn set_buffer<S: HttpContext>(
    mut caller: Host<'_, S>,
    buffer: i32,
    start: i32,
    size: i32,
    data: i32,
    length: i32,
) -> AbiResult {
    let mut set = || -> HostResult {
        let BufferType::Body(direction) = BufferType::from_abi(buffer)? else {
            return Err(Status::BadArgument.into());
        };
        let (start, size) = (start.cast_unsigned() as usize, size.cast_unsigned() as usize);
        let new = read(&caller, MemoryRange(data, length))?.to_vec();
        let context = caller.data_mut().context().ok_or(Status::NotFound)?;
        let body = context.body_for_filter(direction);
        if body.len() + new.len() > BODY_BYTES_MAX {
            return Err(Status::InternalFailure.into());
        }
        // A start offset past the end appends.
        let start = start.min(body.len());
        let end = start.saturating_add(size).min(body.len());
        drop(body.splice(start..end, new));
        Ok(())
    };
    to_status_code(set())
}

fn get_buffer_status<S: HttpContext>(
    mut caller: Host<'_, S>,
    buffer: i32,
    size: i32,
    unused: i32,
) -> AbiResult {
    let mut get = || -> HostResult {
        let length = buffer_bytes(caller.data_mut(), BufferType::from_abi(buffer)?).map(<[u8]>::len);
        write_size(&mut caller, size, length.ok_or(Status::NotFound)?)?;
        Ok(write_u32(&mut caller, unused, 0)?)
    };
    to_status_code(get())
}

/// Returns the header map, such as request headers or response trailers, that a WebAssembly filter selects in a host
/// call. A map that is not available is returned as empty.
fn header_map<S: HttpContext>(state: &HostState<S>, map: i32) -> Result<Pairs, Status> {
    Ok(match MapType::from_abi(map)? {
        MapType::Http(map) => {
            state.http_context().and_then(|http_context| http_context.fields(map)).unwrap_or_default()
        }
        MapType::CallHeaders => state.call_response.fields.clone(),
        MapType::CallTrailers => state.call_response.trailers.clone(),
        MapType::GrpcMetadata => Pairs::new(),
    })
}

fn get_map_size<S: HttpContext>(mut caller: Host<'_, S>, map: i32, size: i32) -> AbiResult {
    let mut get = || -> HostResult {
        let headers = header_map(caller.data(), map)?;
        Ok(write_size(&mut caller, size, size_of_pairs(&headers))?)
    };
    to_status_code(get())
}

fn get_map<S: HttpContext>(mut caller: Host<'_, S>, map: i32, data: i32, size: i32) -> AbiResult {
    let mut get = || -> HostResult {
        let headers = header_map(caller.data(), map)?;
        return_bytes(&mut caller, &write_pairs(&headers), OutPointers(data, size))
    };
    to_status_code(get())
}

fn apply_change<S: HttpContext>(state: &HostState<S>, map: Map, change: Change<'_>) -> HostResult {
    let is_applied = state.http_context().ok_or(Status::BadArgument)?.change(map, change);
    if is_applied { Ok(()) } else { Err(Status::BadArgument.into()) }
}

/// Returns the header map that a filter selects for modification by its Proxy-Wasm map type. Only the maps of the HTTP
/// request and response are mutable.
fn mutable_map(map: i32) -> Result<Map, Status> {
    match MapType::from_abi(map)? {
        MapType::Http(map) => Ok(map),
        MapType::CallHeaders | MapType::CallTrailers | MapType::GrpcMetadata => Err(Status::BadArgument),
    }
}

fn set_map<S: HttpContext>(caller: Host<'_, S>, map: i32, data: i32, size: i32) -> AbiResult {
    let set = || -> HostResult {
        let pairs = read_pairs(read(&caller, MemoryRange(data, size))?).ok_or(Status::ParseFailure)?;
        apply_change(caller.data(), mutable_map(map)?, Change::All(pairs))
    };
    to_status_code(set())
}

fn get_header<S: HttpContext>(
    mut caller: Host<'_, S>,
    map: i32,
    name: i32,
    name_size: i32,
    data: i32,
    size: i32,
) -> AbiResult {
    let mut get = || -> HostResult {
        let name = read(&caller, MemoryRange(name, name_size))?;
        let state = caller.data();
        let find_header = |headers: &Pairs| {
            headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.clone())
        };
        let value = match MapType::from_abi(map)? {
            MapType::Http(map) => state.http_context().and_then(|http_context| http_context.field(map, name)),
            MapType::CallHeaders => find_header(&state.call_response.fields),
            MapType::CallTrailers => find_header(&state.call_response.trailers),
            MapType::GrpcMetadata => None,
        };
        return_bytes(&mut caller, &value.ok_or(Status::NotFound)?, OutPointers(data, size))
    };
    to_status_code(get())
}

/// Reads a header name and value from the filter's memory, and adds or replaces that header.
fn put_header<'a, S: HttpContext>(
    caller: &'a Host<'_, S>,
    map: i32,
    name: MemoryRange,
    value: MemoryRange,
    make_change: fn(&'a [u8], &'a [u8]) -> Change<'a>,
) -> AbiResult {
    let put = || -> HostResult {
        let (name, value) = (read(caller, name)?, read(caller, value)?);
        apply_change(caller.data(), mutable_map(map)?, make_change(name, value))
    };
    to_status_code(put())
}

fn add_header<S: HttpContext>(
    caller: Host<'_, S>,
    map: i32,
    name: i32,
    length: i32,
    value: i32,
    size: i32,
) -> AbiResult {
    put_header(&caller, map, MemoryRange(name, length), MemoryRange(value, size), Change::Add)
}

fn replace_header<S: HttpContext>(
    caller: Host<'_, S>,
    map: i32,
    name: i32,
    length: i32,
    value: i32,
    size: i32,
) -> AbiResult {
    put_header(&caller, map, MemoryRange(name, length), MemoryRange(value, size), Change::Replace)
}

fn remove_header<S: HttpContext>(caller: Host<'_, S>, map: i32, name: i32, name_size: i32) -> AbiResult {
    let remove = || -> HostResult {
        let name = read(&caller, MemoryRange(name, name_size))?;
        apply_change(caller.data(), mutable_map(map)?, Change::Remove(name))
    };
    to_status_code(remove())
}

/// Runs `action` on the HTTP stream of the filter's current Proxy-Wasm context. Succeeds without effect if that context
/// has no stream.
fn with_context<S: HttpContext>(
    mut caller: Host<'_, S>,
    direction: i32,
    action: impl FnOnce(&mut StreamState<S>, Direction),
) -> AbiResult {
    let apply = || -> HostResult {
        if let (StreamType::Http(direction), Some(context)) =
            (StreamType::from_abi(direction)?, caller.data_mut().context())
        {
            action(context, direction);
            context.wake();
        }
        Ok(())
    };
    to_status_code(apply())
}

fn continue_stream<S: HttpContext>(caller: Host<'_, S>, direction: i32) -> AbiResult {
    with_context(caller, direction, |context, direction| context.is_resumed[direction as usize] = true)
}

fn close_stream<S: HttpContext>(caller: Host<'_, S>, direction: i32) -> AbiResult {
    with_context(caller, direction, |context, _| context.is_closed = true)
}

#[expect(clippy::too_many_arguments, reason = "the ABI defines the signature")]
fn send_local_response<S: HttpContext>(
    mut caller: Host<'_, S>,
    status: i32,
    _details: i32,
    _details_size: i32,
    body: i32,
    body_size: i32,
    headers: i32,
    headers_size: i32,
    grpc_status: i32,
) -> AbiResult {
    let mut send = || -> HostResult {
        let status = u16::try_from(status).ok().filter(|status| (200..1000).contains(status));
        let reply = LocalReply {
            // Any other status is invalid for a final response.
            status: status.unwrap_or(500),
            fields: read_pairs(read(&caller, MemoryRange(headers, headers_size))?)
                .ok_or(Status::ParseFailure)?,
            body: read(&caller, MemoryRange(body, body_size))?.to_vec(),
            grpc_status: u32::try_from(grpc_status).ok(),
        };
        if let Some(context) = caller.data_mut().context() {
            // The first of several local responses is sent.
            context.reply.get_or_insert(reply);
            context.wake();
        }
        Ok(())
    };
    to_status_code(send())
}

fn set_shared_data<S: HttpContext>(
    caller: Host<'_, S>,
    key: i32,
    key_size: i32,
    value: i32,
    value_size: i32,
    version: i32,
) -> AbiResult {
    let set = || -> HostResult {
        let (key, value) =
            (read(&caller, MemoryRange(key, key_size))?, read(&caller, MemoryRange(value, value_size))?);
        let state = caller.data();
        let scope = if state.is_starting || state.is_standby { Scope::Private } else { Scope::Common };
        Ok(state.setup.shared.set(key, value, version.cast_unsigned(), scope)?)
    };
    to_status_code(set())
}

fn get_shared_data<S: HttpContext>(
    mut caller: Host<'_, S>,
    key: i32,
    key_size: i32,
    data: i32,
    size: i32,
    version: i32,
) -> AbiResult {
    let mut get = || -> HostResult {
        let found = caller.data().setup.shared.get(read(&caller, MemoryRange(key, key_size))?);
        let (value, current_version) = found.ok_or(Status::NotFound)?;
        write_u32(&mut caller, version, current_version)?;
        return_bytes(&mut caller, &value, OutPointers(data, size))
    };
    to_status_code(get())
}

fn register_queue<S: HttpContext>(mut caller: Host<'_, S>, name: i32, name_size: i32, id: i32) -> AbiResult {
    let mut register = || -> HostResult {
        let queue =
            caller.data().setup.shared.register_queue(read(&caller, MemoryRange(name, name_size))?)?;
        let state = caller.data_mut();
        if !state.queues.contains(&queue) {
            state.queues.push(queue);
        }
        Ok(write_u32(&mut caller, id, queue)?)
    };
    to_status_code(register())
}

/// Looks up a Proxy-Wasm shared queue by name. The VM id is ignored: the filters of an app share their queues, and
/// cannot see those of other apps.
fn resolve_queue<S: HttpContext>(
    mut caller: Host<'_, S>,
    _vm_id: i32,
    _vm_id_size: i32,
    name: i32,
    name_size: i32,
    id: i32,
) -> AbiResult {
    let mut resolve = || -> HostResult {
        let queue = caller.data().setup.shared.find_queue(read(&caller, MemoryRange(name, name_size))?);
        Ok(write_u32(&mut caller, id, queue.ok_or(Status::NotFound)?)?)
    };
    to_status_code(resolve())
}

fn enqueue<S: HttpContext>(caller: Host<'_, S>, queue: i32, item: i32, size: i32) -> AbiResult {
    let item = read(&caller, MemoryRange(item, size));
    let enqueue = |item: &[u8]| caller.data().setup.shared.enqueue(queue.cast_unsigned(), item);
    to_status_code(item.and_then(enqueue).map_err(Into::into))
}

fn dequeue<S: HttpContext>(mut caller: Host<'_, S>, queue: i32, data: i32, size: i32) -> AbiResult {
    let mut dequeue = || -> HostResult {
        if caller.data().is_standby {
            return Err(Status::Empty.into());
        }
        let item = caller.data().setup.shared.dequeue(queue.cast_unsigned())?;
        return_bytes(&mut caller, &item, OutPointers(data, size))
    };
    to_status_code(dequeue())
}

fn define_metric<S: HttpContext>(
    mut caller: Host<'_, S>,
    kind: i32,
    name: i32,
    name_size: i32,
    id: i32,
) -> AbiResult {
    let mut define = || -> HostResult {
        let setup = Arc::clone(&caller.data().setup);
        let metric =
            setup.shared.define_metric(&setup.filter, kind, read(&caller, MemoryRange(name, name_size))?)?;
        Ok(write_u32(&mut caller, id, metric)?)
    };
    to_status_code(define())
}

fn record_metric<S: HttpContext>(caller: Host<'_, S>, metric: i32, value: i64) -> AbiResult {
    to_status_code(caller.data().setup.shared.record(metric.cast_unsigned(), value).map_err(Into::into))
}

fn increment_metric<S: HttpContext>(caller: Host<'_, S>, metric: i32, by: i64) -> AbiResult {
    to_status_code(caller.data().setup.shared.increment(metric.cast_unsigned(), by).map_err(Into::into))
}

fn get_metric<S: HttpContext>(mut caller: Host<'_, S>, metric: i32, value: i32) -> AbiResult {
    let mut get = || -> HostResult {
        let current = caller.data().setup.shared.value(metric.cast_unsigned())?;
        Ok(write_u64(&mut caller, value, current.cast_unsigned())?)
    };
    to_status_code(get())
}

/// Splits a Proxy-Wasm property path into its segments, which are separated by NUL bytes. A trailing NUL is allowed.
fn split_property_path(path: &[u8]) -> Vec<&[u8]> {
    path.strip_suffix(b"\0").unwrap_or(path).split(|byte| *byte == 0).collect()
}

fn get_property<S: HttpContext>(
    mut caller: Host<'_, S>,
    path: i32,
    path_size: i32,
    data: i32,
    size: i32,
) -> AbiResult {
    let mut get = || -> HostResult {
        let path = split_property_path(read(&caller, MemoryRange(path, path_size))?);
        let state = caller.data();
        let value = match path[..] {
            [b"plugin_name"] => Some(state.setup.filter.as_bytes().to_vec()),
            [b"plugin_root_id"] => Some(state.options.root_id.as_bytes().to_vec()),
            [b"plugin_vm_id"] => Some(Vec::new()),
            _ => state.http_context().and_then(|http_context| http_context.property(&path)),
        };
        return_bytes(&mut caller, &value.ok_or(Status::NotFound)?, OutPointers(data, size))
    };
    to_status_code(get())
}

fn set_property<S: HttpContext>(
    caller: Host<'_, S>,
    path: i32,
    path_size: i32,
    value: i32,
    value_size: i32,
) -> AbiResult {
    let set = || -> HostResult {
        let path = split_property_path(read(&caller, MemoryRange(path, path_size))?);
        let value = read(&caller, MemoryRange(value, value_size))?;
        caller.data().http_context().ok_or(Status::NotFound)?.set_property(&path, value);
        Ok(())
    };
    to_status_code(set())
}

/// Marks the current Proxy-Wasm context as done, after the WebAssembly filter deferred its deletion by returning false
/// from `proxy_on_done`.
fn proxy_done<S: HttpContext>(mut caller: Host<'_, S>) -> i32 {
    let state = caller.data_mut();
    match state.awaiting_done.iter().position(|id| *id == state.current) {
        Some(index) => {
            state.done_contexts.extend(state.awaiting_done.remove(index));
            crate::abi::OK
        }
        None => Status::NotFound as i32,
    }
}

fn set_effective_context<S: HttpContext>(mut caller: Host<'_, S>, id: i32) -> i32 {
    let state = caller.data_mut();
    // The root context has no HTTP stream, so it is not in `contexts`.
    if id != ROOT && !state.contexts.contains_key(&id) {
        return Status::BadArgument as i32;
    }
    state.current = id;
    crate::abi::OK
}
