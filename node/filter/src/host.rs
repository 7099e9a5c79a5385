//! The host functions of the ABI.
//!
//! SDKs abort on a status that they do not expect, which fails every request of the instance. A function therefore returns
//! an error only where Envoy does.

use std::{sync::Arc, time::Duration};

use wasmtime::{Caller, Linker};

use crate::{
    abi::{Buffer, Fields, Map, Pairs, Status, StreamType, Way, read_pairs, size_of_pairs, write_pairs},
    memory::{Done, Place, Range, code, give, read, write_size, write_u32, write_u64},
    state::{Change, OfContext, ROOT, Reply, Setup, State, Subject},
    wasi::{nanoseconds, time_of_day},
};

mod call;

/// Most bytes of a body that a filter may make of it.
const BODY_BYTES_MAX: usize = 64 << 20;

/// The level from which on a message is a complaint.
const WARN: i32 = 3;

type Host<'a, S> = Caller<'a, State<S>>;
type Returned = wasmtime::Result<i32>;

pub(crate) fn link<S: Subject>(linker: &mut Linker<State<S>>) -> wasmtime::Result<()> {
    call::link(linker)?;
    linker
        .func_wrap("env", "proxy_log", proxy_log)?
        .func_wrap("env", "proxy_get_log_level", get_log_level)?
        .func_wrap("env", "proxy_get_current_time_nanoseconds", get_time)?
        .func_wrap("env", "proxy_set_tick_period_milliseconds", set_period)?
        .func_wrap("env", "proxy_get_buffer_bytes", get_buffer)?
        .func_wrap("env", "proxy_set_buffer_bytes", set_buffer)?
        .func_wrap("env", "proxy_get_buffer_status", get_buffer_status)?
        .func_wrap("env", "proxy_get_header_map_size", get_map_size)?
        .func_wrap("env", "proxy_get_header_map_pairs", get_map)?
        .func_wrap("env", "proxy_set_header_map_pairs", set_map)?
        .func_wrap("env", "proxy_get_header_map_value", get_field)?
        .func_wrap("env", "proxy_add_header_map_value", add_field)?
        .func_wrap("env", "proxy_replace_header_map_value", replace_field)?
        .func_wrap("env", "proxy_remove_header_map_value", remove_field)?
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
        .func_wrap("env", "proxy_done", done)?
        .func_wrap("env", "proxy_set_effective_context", set_context)?
        .func_wrap("env", "proxy_call_foreign_function", |_: i32, _: i32, _: i32, _: i32, _: i32, _: i32| {
            Status::NotFound as i32
        })?
        // Emscripten, the compiler of the C++ SDK, imports these two.
        .func_wrap("env", "emscripten_notify_memory_growth", |_: i32| {})?
        .func_wrap("env", "pthread_equal", |left: i32, right: i32| i32::from(left == right))?;
    Ok(())
}

/// Logs a message of a filter. `level`: from 0 = trace to 5 = critical.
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

fn proxy_log<S: Subject>(mut caller: Host<'_, S>, level: i32, at: i32, size: i32) -> Returned {
    if !(0..=5).contains(&level) {
        return Ok(Status::BadArgument as i32);
    }
    let mut log = || -> Done {
        let message = read(&caller, Range(at, size))?;
        log(&caller.data().setup, level, message);
        if level >= WARN && caller.data().is_starting {
            let complaint = String::from_utf8_lossy(message).into_owned();
            caller.data_mut().complaint = Some(complaint);
        }
        Ok(())
    };
    code(log())
}

fn get_log_level<S: Subject>(mut caller: Host<'_, S>, level: i32) -> Returned {
    let enabled = [
        tracing::enabled!(tracing::Level::TRACE),
        tracing::enabled!(tracing::Level::DEBUG),
        tracing::enabled!(tracing::Level::INFO),
        tracing::enabled!(tracing::Level::WARN),
    ];
    let lowest = (0..).zip(enabled).find_map(|(level, is_enabled)| is_enabled.then_some(level)).unwrap_or(4);
    code(write_u32(&mut caller, level, lowest).map_err(Into::into))
}

fn get_time<S: Subject>(mut caller: Host<'_, S>, time: i32) -> Returned {
    code(write_u64(&mut caller, time, nanoseconds(time_of_day())).map_err(Into::into))
}

fn set_period<S: Subject>(mut caller: Host<'_, S>, milliseconds: i32) -> i32 {
    let period = Duration::from_millis(milliseconds.cast_unsigned().into());
    caller.data_mut().period = Some(period).filter(|period| !period.is_zero());
    crate::abi::OK
}

/// Returns a buffer. `None`: it is not available in this context.
fn buffer_of<S: Subject>(state: &mut State<S>, buffer: Buffer) -> Option<&[u8]> {
    match buffer {
        Buffer::Body(way) => state.context().map(|context| context.body(way).as_slice()),
        Buffer::CallBody => Some(&state.answer.body),
        Buffer::Settings => Some(&state.setup.settings),
        Buffer::Machine => Some(&state.options.vm_config),
    }
}

fn get_buffer<S: Subject>(
    mut caller: Host<'_, S>,
    buffer: i32,
    start: i32,
    max: i32,
    data: i32,
    size: i32,
) -> Returned {
    let mut get = || -> Done {
        let (start, max) = (start.cast_unsigned() as usize, max.cast_unsigned() as usize);
        let bytes = buffer_of(caller.data_mut(), Buffer::of(buffer)?).ok_or(Status::NotFound)?;
        let end = start.saturating_add(max).min(bytes.len());
        let part = bytes.get(start..end).unwrap_or_default().to_vec();
        give(&mut caller, &part, Place(data, size))
    };
    code(get())
}

fn set_buffer<S: Subject>(
    mut caller: Host<'_, S>,
    buffer: i32,
    start: i32,
    size: i32,
    data: i32,
    length: i32,
) -> Returned {
    let mut set = || -> Done {
        let Buffer::Body(way) = Buffer::of(buffer)? else { return Err(Status::BadArgument.into()) };
        let (start, size) = (start.cast_unsigned() as usize, size.cast_unsigned() as usize);
        let new = read(&caller, Range(data, length))?.to_vec();
        let context = caller.data_mut().context().ok_or(Status::NotFound)?;
        let body = context.body(way);
        if body.len() + new.len() > BODY_BYTES_MAX {
            return Err(Status::InternalFailure.into());
        }
        // Whatever begins behind the end is added there.
        let start = start.min(body.len());
        let end = start.saturating_add(size).min(body.len());
        drop(body.splice(start..end, new));
        Ok(())
    };
    code(set())
}

fn get_buffer_status<S: Subject>(mut caller: Host<'_, S>, buffer: i32, size: i32, unused: i32) -> Returned {
    let mut get = || -> Done {
        let length = buffer_of(caller.data_mut(), Buffer::of(buffer)?).map(<[u8]>::len);
        write_size(&mut caller, size, length.ok_or(Status::NotFound)?)?;
        Ok(write_u32(&mut caller, unused, 0)?)
    };
    code(get())
}

/// Returns the fields that a filter names. Those that are not there are empty.
fn fields_of<S: Subject>(state: &State<S>, map: i32) -> Result<Pairs, Status> {
    Ok(match Fields::of(map)? {
        Fields::Exchange(map) => state.subject().and_then(|subject| subject.fields(map)).unwrap_or_default(),
        Fields::CallHeaders => state.answer.fields.clone(),
        Fields::CallTrailers => state.answer.trailers.clone(),
        Fields::GrpcMetadata => Pairs::new(),
    })
}

fn get_map_size<S: Subject>(mut caller: Host<'_, S>, map: i32, size: i32) -> Returned {
    let mut get = || -> Done {
        let fields = fields_of(caller.data(), map)?;
        Ok(write_size(&mut caller, size, size_of_pairs(&fields))?)
    };
    code(get())
}

fn get_map<S: Subject>(mut caller: Host<'_, S>, map: i32, data: i32, size: i32) -> Returned {
    let mut get = || -> Done {
        let fields = fields_of(caller.data(), map)?;
        give(&mut caller, &write_pairs(&fields), Place(data, size))
    };
    code(get())
}

fn change<S: Subject>(state: &State<S>, map: Map, change: Change<'_>) -> Done {
    let is_done = state.subject().ok_or(Status::BadArgument)?.change(map, change);
    if is_done { Ok(()) } else { Err(Status::BadArgument.into()) }
}

/// Fields that can be changed are those of the exchange.
fn changeable(map: i32) -> Result<Map, Status> {
    match Fields::of(map)? {
        Fields::Exchange(map) => Ok(map),
        Fields::CallHeaders | Fields::CallTrailers | Fields::GrpcMetadata => Err(Status::BadArgument),
    }
}

fn set_map<S: Subject>(caller: Host<'_, S>, map: i32, data: i32, size: i32) -> Returned {
    let set = || -> Done {
        let pairs = read_pairs(read(&caller, Range(data, size))?).ok_or(Status::ParseFailure)?;
        change(caller.data(), changeable(map)?, Change::All(pairs))
    };
    code(set())
}

fn get_field<S: Subject>(
    mut caller: Host<'_, S>,
    map: i32,
    name: i32,
    name_size: i32,
    data: i32,
    size: i32,
) -> Returned {
    let mut get = || -> Done {
        let name = read(&caller, Range(name, name_size))?;
        let state = caller.data();
        let of_answer = |fields: &Pairs| {
            fields.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.clone())
        };
        let value = match Fields::of(map)? {
            Fields::Exchange(map) => state.subject().and_then(|subject| subject.field(map, name)),
            Fields::CallHeaders => of_answer(&state.answer.fields),
            Fields::CallTrailers => of_answer(&state.answer.trailers),
            Fields::GrpcMetadata => None,
        };
        give(&mut caller, &value.ok_or(Status::NotFound)?, Place(data, size))
    };
    code(get())
}

/// Changes fields by a name and a value.
fn put_field<'a, S: Subject>(
    caller: &'a Host<'_, S>,
    map: i32,
    name: Range,
    value: Range,
    wanted: fn(&'a [u8], &'a [u8]) -> Change<'a>,
) -> Returned {
    let put = || -> Done {
        let (name, value) = (read(caller, name)?, read(caller, value)?);
        change(caller.data(), changeable(map)?, wanted(name, value))
    };
    code(put())
}

fn add_field<S: Subject>(
    caller: Host<'_, S>,
    map: i32,
    name: i32,
    length: i32,
    value: i32,
    size: i32,
) -> Returned {
    put_field(&caller, map, Range(name, length), Range(value, size), Change::Add)
}

fn replace_field<S: Subject>(
    caller: Host<'_, S>,
    map: i32,
    name: i32,
    length: i32,
    value: i32,
    size: i32,
) -> Returned {
    put_field(&caller, map, Range(name, length), Range(value, size), Change::Replace)
}

fn remove_field<S: Subject>(caller: Host<'_, S>, map: i32, name: i32, name_size: i32) -> Returned {
    let remove = || -> Done {
        let name = read(&caller, Range(name, name_size))?;
        change(caller.data(), changeable(map)?, Change::Remove(name))
    };
    code(remove())
}

/// Acts on the HTTP stream of the current context. Without one there is nothing to do, which is no error.
fn with_context<S: Subject>(
    mut caller: Host<'_, S>,
    way: i32,
    work: impl FnOnce(&mut OfContext<S>, Way),
) -> Returned {
    let decide = || -> Done {
        if let (StreamType::Http(way), Some(context)) = (StreamType::of(way)?, caller.data_mut().context()) {
            work(context, way);
            context.wake();
        }
        Ok(())
    };
    code(decide())
}

fn continue_stream<S: Subject>(caller: Host<'_, S>, way: i32) -> Returned {
    with_context(caller, way, |context, way| context.goes_on[way as usize] = true)
}

fn close_stream<S: Subject>(caller: Host<'_, S>, way: i32) -> Returned {
    with_context(caller, way, |context, _| context.is_closed = true)
}

#[expect(clippy::too_many_arguments, reason = "the ABI has them")]
fn send_local_response<S: Subject>(
    mut caller: Host<'_, S>,
    status: i32,
    _details: i32,
    _details_size: i32,
    body: i32,
    body_size: i32,
    fields: i32,
    fields_size: i32,
    grpc_status: i32,
) -> Returned {
    let mut send = || -> Done {
        let status = u16::try_from(status).ok().filter(|status| (200..1000).contains(status));
        let reply = Reply {
            // No final response can have another status.
            status: status.unwrap_or(500),
            fields: read_pairs(read(&caller, Range(fields, fields_size))?).ok_or(Status::ParseFailure)?,
            body: read(&caller, Range(body, body_size))?.to_vec(),
            grpc_status: u32::try_from(grpc_status).ok(),
        };
        if let Some(context) = caller.data_mut().context() {
            // The first of several local responses is sent.
            context.reply.get_or_insert(reply);
            context.wake();
        }
        Ok(())
    };
    code(send())
}

fn set_shared_data<S: Subject>(
    caller: Host<'_, S>,
    key: i32,
    key_size: i32,
    value: i32,
    value_size: i32,
    version: i32,
) -> Returned {
    let set = || -> Done {
        let (key, value) = (read(&caller, Range(key, key_size))?, read(&caller, Range(value, value_size))?);
        Ok(caller.data().setup.shared.set(key, value, version.cast_unsigned())?)
    };
    code(set())
}

fn get_shared_data<S: Subject>(
    mut caller: Host<'_, S>,
    key: i32,
    key_size: i32,
    data: i32,
    size: i32,
    version: i32,
) -> Returned {
    let mut get = || -> Done {
        let found = caller.data().setup.shared.get(read(&caller, Range(key, key_size))?);
        let (value, now) = found.ok_or(Status::NotFound)?;
        write_u32(&mut caller, version, now)?;
        give(&mut caller, &value, Place(data, size))
    };
    code(get())
}

fn register_queue<S: Subject>(mut caller: Host<'_, S>, name: i32, name_size: i32, id: i32) -> Returned {
    let mut register = || -> Done {
        let queue = caller.data().setup.shared.register_queue(read(&caller, Range(name, name_size))?)?;
        let state = caller.data_mut();
        if !state.queues.contains(&queue) {
            state.queues.push(queue);
        }
        Ok(write_u32(&mut caller, id, queue)?)
    };
    code(register())
}

/// Virtual machines have no names here: the filters of an app share their queues, and those of others are not seen.
fn resolve_queue<S: Subject>(
    mut caller: Host<'_, S>,
    _machine: i32,
    _machine_size: i32,
    name: i32,
    name_size: i32,
    id: i32,
) -> Returned {
    let mut resolve = || -> Done {
        let queue = caller.data().setup.shared.find_queue(read(&caller, Range(name, name_size))?);
        Ok(write_u32(&mut caller, id, queue.ok_or(Status::NotFound)?)?)
    };
    code(resolve())
}

fn enqueue<S: Subject>(caller: Host<'_, S>, queue: i32, item: i32, size: i32) -> Returned {
    let item = read(&caller, Range(item, size));
    let enqueue = |item: &[u8]| caller.data().setup.shared.enqueue(queue.cast_unsigned(), item);
    code(item.and_then(enqueue).map_err(Into::into))
}

fn dequeue<S: Subject>(mut caller: Host<'_, S>, queue: i32, data: i32, size: i32) -> Returned {
    let mut dequeue = || -> Done {
        let item = caller.data().setup.shared.dequeue(queue.cast_unsigned())?;
        give(&mut caller, &item, Place(data, size))
    };
    code(dequeue())
}

fn define_metric<S: Subject>(
    mut caller: Host<'_, S>,
    kind: i32,
    name: i32,
    name_size: i32,
    id: i32,
) -> Returned {
    let mut define = || -> Done {
        let setup = Arc::clone(&caller.data().setup);
        let metric =
            setup.shared.define_metric(&setup.filter, kind, read(&caller, Range(name, name_size))?)?;
        Ok(write_u32(&mut caller, id, metric)?)
    };
    code(define())
}

fn record_metric<S: Subject>(caller: Host<'_, S>, metric: i32, value: i64) -> Returned {
    code(caller.data().setup.shared.record(metric.cast_unsigned(), value).map_err(Into::into))
}

fn increment_metric<S: Subject>(caller: Host<'_, S>, metric: i32, by: i64) -> Returned {
    code(caller.data().setup.shared.increment(metric.cast_unsigned(), by).map_err(Into::into))
}

fn get_metric<S: Subject>(mut caller: Host<'_, S>, metric: i32, value: i32) -> Returned {
    let mut get = || -> Done {
        let now = caller.data().setup.shared.value(metric.cast_unsigned())?;
        Ok(write_u64(&mut caller, value, now.cast_unsigned())?)
    };
    code(get())
}

/// Splits the path of a property, whose parts have a zero between them and may have one at the end.
fn path_of(path: &[u8]) -> Vec<&[u8]> {
    path.strip_suffix(b"\0").unwrap_or(path).split(|byte| *byte == 0).collect()
}

fn get_property<S: Subject>(
    mut caller: Host<'_, S>,
    path: i32,
    path_size: i32,
    data: i32,
    size: i32,
) -> Returned {
    let mut get = || -> Done {
        let path = path_of(read(&caller, Range(path, path_size))?);
        let state = caller.data();
        let value = match path[..] {
            [b"plugin_name"] => Some(state.setup.filter.as_bytes().to_vec()),
            [b"plugin_root_id"] => Some(state.options.root_id.as_bytes().to_vec()),
            [b"plugin_vm_id"] => Some(Vec::new()),
            _ => state.subject().and_then(|subject| subject.property(&path)),
        };
        give(&mut caller, &value.ok_or(Status::NotFound)?, Place(data, size))
    };
    code(get())
}

fn set_property<S: Subject>(
    caller: Host<'_, S>,
    path: i32,
    path_size: i32,
    value: i32,
    value_size: i32,
) -> Returned {
    let set = || -> Done {
        let path = path_of(read(&caller, Range(path, path_size))?);
        let value = read(&caller, Range(value, value_size))?;
        caller.data().subject().ok_or(Status::NotFound)?.set_property(&path, value);
        Ok(())
    };
    code(set())
}

/// The filter is done with an exchange for which it had asked for more time.
fn done<S: Subject>(mut caller: Host<'_, S>) -> i32 {
    let state = caller.data_mut();
    match state.lingering.iter().position(|id| *id == state.current) {
        Some(index) => {
            state.done.extend(state.lingering.remove(index));
            crate::abi::OK
        }
        None => Status::NotFound as i32,
    }
}

fn set_context<S: Subject>(mut caller: Host<'_, S>, id: i32) -> i32 {
    let state = caller.data_mut();
    // The context of the filter itself has no exchange.
    if id != ROOT && !state.contexts.contains_key(&id) {
        return Status::BadArgument as i32;
    }
    state.current = id;
    crate::abi::OK
}
