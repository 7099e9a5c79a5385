//! The minimal subset of WASI that the standard libraries of modules need. There are no files, arguments or environment
//! variables.

use std::{sync::LazyLock, time::Duration};

use wasmtime::{Caller, ExternType, Linker, Module, Val, ValType};

use crate::{
    host::log,
    memory::{MemoryRange, read, write, write_size, write_u64},
    state::{HostState, HttpContext},
};

const SUCCESS: i32 = 0;
const BAD_DESCRIPTOR: i32 = 8;
const FAULT: i32 = 21;
const INVALID: i32 = 28;
const NO_ENTRY: i32 = 44;
const NOT_SUPPORTED: i32 = 58;

const STDOUT: i32 = 1;
const STDERR: i32 = 2;

/// Maximum number of bytes that a WebAssembly filter may request in one call to WASI's `random_get`.
const RANDOM_BYTES_MAX: usize = 64 * 1024;

/// Sizes of WASI's `subscription` and `event` structs in bytes, and the event type of a clock.
const SUBSCRIPTION_BYTES: usize = 48;
const EVENT_BYTES: usize = 32;
const EVENT_CLOCK: u8 = 0;

/// The bit in WASI's file descriptor rights that permits `fd_write`.
const RIGHTS_FD_WRITE: u8 = 1 << 6;

/// The two import module names that compilers use for WASI.
const MODULES: [&str; 2] = ["wasi_snapshot_preview1", "wasi_unstable"];

fn to_errno<E>(result: Result<(), E>) -> i32 {
    if result.is_ok() { SUCCESS } else { FAULT }
}

pub(crate) fn link<S: HttpContext>(
    linker: &mut Linker<HostState<S>>,
    module: &Module,
) -> wasmtime::Result<()> {
    // The functions that are implemented replace the failing ones.
    linker.allow_shadowing(true);
    link_failing(linker, module)?;
    for module in MODULES {
        linker
            .func_wrap(module, "fd_write", fd_write)?
            .func_wrap(module, "clock_time_get", clock_time_get)?
            .func_wrap(module, "random_get", random_get)?
            .func_wrap(module, "environ_sizes_get", empty_sizes_get)?
            .func_wrap(module, "environ_get", |_: i32, _: i32| SUCCESS)?
            .func_wrap(module, "args_sizes_get", empty_sizes_get)?
            .func_wrap(module, "args_get", |_: i32, _: i32| SUCCESS)?
            .func_wrap(module, "sched_yield", || SUCCESS)?
            .func_wrap(module, "clock_res_get", clock_res_get)?
            .func_wrap(module, "fd_fdstat_get", fd_fdstat_get)?
            .func_wrap(module, "poll_oneoff", poll_oneoff)?
            .func_wrap(module, "proc_exit", |code: i32| -> wasmtime::Result<()> {
                Err(wasmtime::Error::msg(format!("the module exited with code {code}")))
            })?;
    }
    Ok(())
}

/// Defines every WASI function that a WebAssembly module imports as a stub that returns an error code. A trap would be
/// too strict: standard libraries try to open optional files, such as time zone data, and continue if that fails.
fn link_failing<S: HttpContext>(linker: &mut Linker<HostState<S>>, module: &Module) -> wasmtime::Result<()> {
    for import in module.imports().filter(|import| MODULES.contains(&import.module())) {
        let ExternType::Func(signature) = import.ty() else { continue };
        if !matches!(signature.results().collect::<Vec<_>>()[..], [ValType::I32]) {
            continue;
        }
        let errno = match import.name().split_once('_') {
            Some(("fd" | "sock", _)) => BAD_DESCRIPTOR,
            Some(("path", _)) => NO_ENTRY,
            _ => NOT_SUPPORTED,
        };
        linker.func_new(import.module(), import.name(), signature, move |_, _, results| {
            results.fill(Val::I32(errno));
            Ok(())
        })?;
    }
    Ok(())
}

/// Implements WASI's `fd_fdstat_get`: reports stdout and stderr as writable files of unknown type.
fn fd_fdstat_get<S: HttpContext>(mut caller: Caller<'_, HostState<S>>, descriptor: i32, result: i32) -> i32 {
    if !matches!(descriptor, STDOUT | STDERR) {
        return BAD_DESCRIPTOR;
    }
    let mut fdstat = [0; 24];
    fdstat[8] = RIGHTS_FD_WRITE;
    to_errno(write(&mut caller, result, &fdstat))
}

/// Implements WASI's `poll_oneoff` without blocking, because a worker thread must not sleep. Clock subscriptions are
/// reported as expired, and file descriptor subscriptions fail with a bad descriptor error.
fn poll_oneoff<S: HttpContext>(
    mut caller: Caller<'_, HostState<S>>,
    subscriptions: i32,
    events: i32,
    count: i32,
    written: i32,
) -> i32 {
    let size = i32::try_from(count.cast_unsigned() as usize * SUBSCRIPTION_BYTES).unwrap_or(-1);
    let Ok(subscriptions) = read(&caller, MemoryRange(subscriptions, size)) else { return FAULT };
    let mut fired = Vec::new();
    for subscription in subscriptions.as_chunks::<SUBSCRIPTION_BYTES>().0 {
        let (userdata, kind) = (&subscription[..8], subscription[8]);
        let errno = if kind == EVENT_CLOCK { SUCCESS } else { BAD_DESCRIPTOR };
        let mut event = [0; EVENT_BYTES];
        event[..8].copy_from_slice(userdata);
        event[8..10].copy_from_slice(&errno.to_le_bytes()[..2]);
        event[10] = kind;
        fired.extend_from_slice(&event);
    }
    to_errno(
        write(&mut caller, events, &fired)
            .and_then(|()| write_size(&mut caller, written, fired.len() / EVENT_BYTES)),
    )
}

fn clock_res_get<S: HttpContext>(mut caller: Caller<'_, HostState<S>>, clock: i32, resolution: i32) -> i32 {
    match clock {
        0 | 1 => to_errno(write_u64(&mut caller, resolution, 1)),
        _ => NOT_SUPPORTED,
    }
}

/// Implements WASI's `environ_sizes_get` and `args_sizes_get`: reports zero elements and zero bytes.
fn empty_sizes_get<S: HttpContext>(mut caller: Caller<'_, HostState<S>>, elements: i32, bytes: i32) -> i32 {
    to_errno(write_size(&mut caller, elements, 0).and_then(|()| write_size(&mut caller, bytes, 0)))
}

/// Implements WASI's `fd_write` by logging what the filter module writes to stdout or stderr.
fn fd_write<S: HttpContext>(
    mut caller: Caller<'_, HostState<S>>,
    descriptor: i32,
    iovecs: i32,
    count: i32,
    written: i32,
) -> i32 {
    let level = match descriptor {
        STDOUT => 2,
        STDERR => 4,
        _ => return BAD_DESCRIPTOR,
    };
    let gathered = (|| {
        let mut text = Vec::new();
        let list = read(&caller, MemoryRange(iovecs, count.checked_mul(8).unwrap_or(-1)))?;
        for iovec in list.as_chunks().0.as_chunks().0 {
            let [start, length] = iovec.map(i32::from_le_bytes);
            text.extend_from_slice(read(&caller, MemoryRange(start, length))?);
        }
        Ok::<_, crate::abi::Status>(text)
    })();
    let Ok(text) = gathered else { return FAULT };
    let line = text.trim_ascii_end();
    if !line.is_empty() {
        log(&caller.data().setup, level, line);
    }
    to_errno(write_size(&mut caller, written, text.len()))
}

fn clock_time_get<S: HttpContext>(
    mut caller: Caller<'_, HostState<S>>,
    clock: i32,
    _: i64,
    time: i32,
) -> i32 {
    let now = match clock {
        0 => time_of_day(),
        1 => monotonic(),
        _ => return NOT_SUPPORTED,
    };
    to_errno(write_u64(&mut caller, time, nanoseconds(now)))
}

pub(crate) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[expect(clippy::disallowed_methods, reason = "filters read the wall clock")]
pub(crate) fn time_of_day() -> Duration {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

#[expect(clippy::disallowed_methods, reason = "filters measure real time")]
fn monotonic() -> Duration {
    static START: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

fn random_get<S: HttpContext>(mut caller: Caller<'_, HostState<S>>, at: i32, size: i32) -> i32 {
    let size = size.cast_unsigned() as usize;
    if size > RANDOM_BYTES_MAX {
        return INVALID;
    }
    let mut bytes = vec![0; size];
    rand::fill(&mut bytes[..]);
    to_errno(write(&mut caller, at, &bytes))
}
