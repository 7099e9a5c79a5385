//! A place where a test program can make a generation misbehave. Nothing in here does anything by itself, and no
//! shipped program installs a hook.

use std::{collections::BTreeMap, sync::OnceLock};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failpoint {
    /// A generation is about to be compiled, on the thread that does so.
    Compile,
    /// A generation is about to take traffic.
    Serve,
    /// This process has just got the sockets of the one before it. The hook gets no labels.
    TakeOver,
}

/// Function of the test program. It gets the labels of the spec, and a way to make a traffic thread stand still.
pub type Hook = fn(Failpoint, &BTreeMap<String, String>, &dyn Fn());

static HOOK: OnceLock<Hook> = OnceLock::new();

/// Installs the hook of this process. Later calls change nothing.
pub fn install(hook: Hook) {
    HOOK.get_or_init(|| hook);
}

pub(crate) fn trigger(failpoint: Failpoint, labels: &BTreeMap<String, String>, stall: &dyn Fn()) {
    if let Some(hook) = HOOK.get() {
        hook(failpoint, labels, stall);
    }
}
