//! Reads and writes a filter's linear memory, and returns results through it.

use wasmtime::{AsContext as _, AsContextMut as _, Caller};

use crate::{
    abi::{OK, Status},
    state::{HostState, HttpContext},
};

/// Why a host function that a WebAssembly filter called has failed.
pub(crate) enum HostError {
    /// An error status that a host function returns to the WebAssembly filter that called it.
    Status(Status),
    /// The WebAssembly filter's memory allocation function trapped when the host called it.
    Trap(wasmtime::Error),
}

impl From<Status> for HostError {
    fn from(status: Status) -> HostError {
        HostError::Status(status)
    }
}

pub(crate) type HostResult = Result<(), HostError>;

/// Converts the result of a Proxy-Wasm host function to the status code that is returned to the WebAssembly filter, or
/// to a trap.
pub(crate) fn to_status_code(result: HostResult) -> wasmtime::Result<i32> {
    match result {
        Ok(()) => Ok(OK),
        Err(HostError::Status(status)) => Ok(status as i32),
        Err(HostError::Trap(error)) => Err(error),
    }
}

/// A range of a WebAssembly filter's linear memory: address and length. Both are unsigned, although WebAssembly passes
/// them as `i32`.
#[derive(Clone, Copy)]
pub(crate) struct MemoryRange(pub(crate) i32, pub(crate) i32);

impl MemoryRange {
    fn get(self) -> std::ops::Range<usize> {
        let (start, length) = (self.0.cast_unsigned() as usize, self.1.cast_unsigned() as usize);
        start..start + length
    }
}

/// The two addresses in a WebAssembly filter's memory to which a host function writes the pointer and the length of its
/// result.
#[derive(Clone, Copy)]
pub(crate) struct OutPointers(pub(crate) i32, pub(crate) i32);

/// Returns a range of bytes from the WebAssembly filter's linear memory.
pub(crate) fn read<'a, S: HttpContext>(
    caller: &'a Caller<'_, HostState<S>>,
    range: MemoryRange,
) -> Result<&'a [u8], Status> {
    let memory = caller.data().memory.ok_or(Status::InvalidMemoryAccess)?;
    memory.data(caller.as_context()).get(range.get()).ok_or(Status::InvalidMemoryAccess)
}

/// Writes bytes into the WebAssembly filter's linear memory.
pub(crate) fn write<S: HttpContext>(
    caller: &mut Caller<'_, HostState<S>>,
    at: i32,
    bytes: &[u8],
) -> Result<(), Status> {
    let memory = caller.data().memory.ok_or(Status::InvalidMemoryAccess)?;
    memory
        .write(caller.as_context_mut(), at.cast_unsigned() as usize, bytes)
        .map_err(|_| Status::InvalidMemoryAccess)
}

pub(crate) fn write_u32<S: HttpContext>(
    caller: &mut Caller<'_, HostState<S>>,
    at: i32,
    value: u32,
) -> Result<(), Status> {
    write(caller, at, &value.to_le_bytes())
}

pub(crate) fn write_u64<S: HttpContext>(
    caller: &mut Caller<'_, HostState<S>>,
    at: i32,
    value: u64,
) -> Result<(), Status> {
    write(caller, at, &value.to_le_bytes())
}

/// Writes a length into a WebAssembly filter's memory as a `u32`. Fails if it overflows, since such data would not fit
/// into that memory.
pub(crate) fn write_size<S: HttpContext>(
    caller: &mut Caller<'_, HostState<S>>,
    at: i32,
    size: usize,
) -> Result<(), Status> {
    write_u32(caller, at, u32::try_from(size).map_err(|_| Status::InternalFailure)?)
}

/// Copies `bytes` into memory allocated by the WebAssembly filter, and writes their address and length to `out`.
/// Nothing is allocated if `bytes` is empty.
pub(crate) fn return_bytes<S: HttpContext>(
    caller: &mut Caller<'_, HostState<S>>,
    bytes: &[u8],
    out: OutPointers,
) -> HostResult {
    let mut at = 0;
    if !bytes.is_empty() {
        let size = i32::try_from(bytes.len()).map_err(|_| Status::InternalFailure)?;
        let allocate = caller.data().allocate.clone().ok_or(Status::InternalFailure)?;
        at = allocate.call(caller.as_context_mut(), size).map_err(HostError::Trap)?;
        if at == 0 {
            return Err(Status::InvalidMemoryAccess.into());
        }
        write(caller, at, bytes)?;
    }
    write(caller, out.0, &at.to_le_bytes())?;
    Ok(write_size(caller, out.1, bytes.len())?)
}
