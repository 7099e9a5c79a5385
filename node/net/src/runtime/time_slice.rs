//! Shortens the scheduler time slice of the threads that proxy traffic, to lower their latency under CPU contention.
//!
//! With the EEVDF scheduler, a shorter slice does not change a thread's share of the CPU, but gets it scheduled sooner.
//! Since Linux 6.12, a thread can set its slice with `sched_setattr(2)`. Traffic threads run in short bursts, and
//! should not have to wait for control plane threads, which run for milliseconds when there are thousands of apps.

use std::{io, mem, time::Duration};

/// Scheduler time slice of a worker thread that handles traffic: a tenth of the kernel's default.
const TIME_SLICE: Duration = Duration::from_micros(300);

/// Shortens the time slice of the calling thread, and leaves its other scheduling attributes unchanged. Older kernels
/// accept the call and ignore it.
#[cfg(target_os = "linux")]
pub fn shorten() {
    // Leave other scheduling policies alone: an operator has chosen them deliberately.
    let default_policy =
        get_attributes().ok().filter(|current| i32::try_from(current.sched_policy) == Ok(libc::SCHED_OTHER));
    let Some(current) = default_policy else { return };
    let nanos = u64::try_from(TIME_SLICE.as_nanos()).unwrap_or_default();
    if let Err(error) = set_attributes(&libc::sched_attr { sched_runtime: nanos, ..current }) {
        tracing::debug!(%error, "failed to shorten the time slice of a worker thread");
    }
}

#[cfg(not(target_os = "linux"))]
pub fn shorten() {}

#[cfg(target_os = "linux")]
fn get_attributes() -> io::Result<libc::sched_attr> {
    let size = mem::size_of::<libc::sched_attr>();
    // SAFETY: every field is a number, for which zero is a valid value.
    #[expect(unsafe_code, reason = "zero-initializes a C struct")]
    let mut current: libc::sched_attr = unsafe { mem::zeroed() };
    // SAFETY: the kernel writes at most `size` bytes, which is the size of `now`.
    #[expect(unsafe_code, reason = "a system call without a binding")]
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut current, size, 0) };
    if result == 0 { Ok(current) } else { Err(io::Error::last_os_error()) }
}

#[cfg(target_os = "linux")]
fn set_attributes(wanted: &libc::sched_attr) -> io::Result<()> {
    // SAFETY: the kernel only reads, and at most the number of bytes given in the struct's `size` field.
    #[expect(unsafe_code, reason = "a system call without a binding")]
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const *wanted, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_slice_of_the_thread_changes() {
        std::thread::spawn(|| {
            let before = get_attributes().unwrap();
            shorten();
            let current = get_attributes().unwrap();
            assert_eq!(current.sched_policy, before.sched_policy);
            assert_eq!(current.sched_nice, before.sched_nice);
            // An older kernel returns 0.
            assert!([0, 300_000].contains(&current.sched_runtime), "{} ns", current.sched_runtime);
        })
        .join()
        .unwrap();
    }
}
