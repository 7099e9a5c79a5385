//! Logs and counts the panics of all threads and tasks of the process. What happens after a panic is up to the owner of
//! the task.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic::{self, PanicHookInfo},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

use tracing::Level;

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Replaces the panic hook, whose several lines of plain text would break a JSON log.
pub fn install_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // That is how sled reports some errors of the disk. The store is then opened again.
        let is_disk_error = panic.location().is_some_and(|location| location.file().contains("/sled"));
        PANICS.fetch_add((!is_disk_error).into(), Relaxed);
        // A log filter must not hide a panic.
        if tracing::event_enabled!(Level::ERROR) { log(panic) } else { previous(panic) }
    }));
}

/// Returns the number of panics since the process started.
pub fn count() -> u64 {
    PANICS.load(Relaxed)
}

fn log(panic: &PanicHookInfo<'_>) {
    let payload = panic.payload();
    let message = payload.downcast_ref::<&str>().copied();
    let backtrace = Backtrace::capture();
    tracing::error!(
        error = message.or_else(|| payload.downcast_ref::<String>().map(String::as_str)),
        location = panic.location().map(tracing::field::display),
        thread = thread::current().name(),
        backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string()),
        "thread panicked"
    );
}
