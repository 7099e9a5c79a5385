//! Failpoints with which a test binary can inject faults into an app's config generation. They exist only with the
//! feature `test-hooks`, and do nothing unless a hook is installed.

use std::{collections::BTreeMap, sync::OnceLock};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failpoint {
    /// Failpoint reached when a config generation is about to be compiled. The failpoint callback runs on the compiling
    /// thread.
    Compile,
    /// Failpoint reached when a config generation is about to take traffic.
    Serve,
    /// Failpoint reached when this process has just received the old process's sockets in a hot restart. It concerns no
    /// app, so the failpoint callback receives no app labels.
    TakeOver,
}

/// A callback with which a test binary injects faults at failpoints. It receives the app spec's labels and a function
/// that stalls a worker thread.
pub type Hook = fn(Failpoint, &BTreeMap<String, String>, &dyn Fn());

static HOOK: OnceLock<Hook> = OnceLock::new();

/// Installs the failpoint callback for this process. Later calls have no effect.
pub fn install(hook: Hook) {
    HOOK.get_or_init(|| hook);
}

pub fn trigger(failpoint: Failpoint, labels: &BTreeMap<String, String>, stall: &dyn Fn()) {
    if let Some(hook) = HOOK.get() {
        hook(failpoint, labels, stall);
    }
}

static PANIC_HOOK_WRAPPER: OnceLock<fn()> = OnceLock::new();

/// Sets a function that runs after the node has replaced the panic hook, so that a test binary can add its own again.
pub fn set_panic_hook_wrapper(wrap: fn()) {
    PANIC_HOOK_WRAPPER.get_or_init(|| wrap);
}

pub fn wrap_panic_hook() {
    if let Some(wrap) = PANIC_HOOK_WRAPPER.get() {
        wrap();
    }
}
