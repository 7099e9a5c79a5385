//! Compiles modules, and limits the time of calls into them.

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use wasmtime::{Config, Engine, InstancePre, Linker, Module};

use crate::{
    host,
    state::{HostState, HttpContext, PluginOptions},
    wasi,
};

/// Precision of time limits.
pub(crate) const TICK: Duration = Duration::from_millis(5);
/// Most bytes of the stack of a traffic thread that a filter may use.
const STACK_BYTES: usize = 512 * 1024;
/// A module with one function that does nothing.
const MINIMAL_MODULE: &[u8] = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x0a\x04\x01\x02\0\x0b";
/// Exports that say which version of the ABI a module follows.
const ABI_VERSION_EXPORTS: [&str; 2] = ["proxy_abi_version_0_2_1", "proxy_abi_version_0_2_0"];

/// Why a module cannot be a filter.
#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    #[error("it is no valid WebAssembly module: {0}")]
    Invalid(String),
    #[error("it follows version {0} of the ABI proxy-wasm; versions 0.2.0 and 0.2.1 are known")]
    Version(String),
    #[error("it is no filter: it does not say which version of the ABI proxy-wasm it follows")]
    NoFilter,
}

/// A compiled module. Clones share the code.
pub struct Program<S: HttpContext> {
    pub(crate) instance_pre: InstancePre<HostState<S>>,
    pub(crate) ticker: Arc<Ticker>,
    pub(crate) options: Arc<PluginOptions>,
}

impl<S: HttpContext> Clone for Program<S> {
    fn clone(&self) -> Self {
        Program {
            instance_pre: self.instance_pre.clone(),
            ticker: Arc::clone(&self.ticker),
            options: Arc::clone(&self.options),
        }
    }
}

impl<S: HttpContext> Program<S> {
    /// Compiles a module. This takes about a second for each megabyte.
    pub fn compile(module: &[u8]) -> Result<Program<S>, CompileError> {
        let engine = engine();
        let invalid = |error: wasmtime::Error| CompileError::Invalid(format!("{error:#}"));
        // The text format is accepted elsewhere, and here it would only hide a mistake.
        let module = Module::from_binary(engine, module).map_err(invalid)?;
        if !module.exports().any(|export| ABI_VERSION_EXPORTS.contains(&export.name())) {
            let other = module
                .exports()
                .find_map(|export| export.name().strip_prefix("proxy_abi_version_").map(str::to_owned));
            return Err(other
                .map_or(CompileError::NoFilter, |version| CompileError::Version(version.replace('_', "."))));
        }
        let mut linker = Linker::new(engine);
        host::link(&mut linker).map_err(invalid)?;
        wasi::link(&mut linker, &module).map_err(invalid)?;
        // Modules often import more than they use, because a library of theirs does.
        linker.define_unknown_imports_as_traps(&module).map_err(invalid)?;
        let instance_pre = linker.instantiate_pre(&module).map_err(invalid)?;
        Ok(Program { instance_pre, ticker: Ticker::get(), options: Arc::default() })
    }

    /// Returns the same code with other options for the instances that are started from it.
    #[must_use]
    pub fn with_options(self, options: PluginOptions) -> Program<S> {
        Program { options: Arc::new(options), ..self }
    }
}

fn config() -> Config {
    let mut config = Config::new();
    config.epoch_interruption(true).max_wasm_stack(STACK_BYTES);
    config
}

/// The engine of all filters. Where memory must not become executable, which some service managers see to, filters are
/// interpreted.
fn engine() -> &'static Engine {
    static ENGINE: OnceLock<Engine> = OnceLock::new();
    ENGINE.get_or_init(|| {
        let native = Engine::new(&config())
            .and_then(|engine| Module::from_binary(&engine, MINIMAL_MODULE).map(|_| engine));
        native.unwrap_or_else(|error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "filters are interpreted, which is slower: this process may not make memory executable \
                 (MemoryDenyWriteExecute in its systemd unit?)"
            );
            let interpreted = config().target("pulley64").and_then(|config| Engine::new(config));
            interpreted.expect("the interpreter needs nothing from the system")
        })
    })
}

/// A thread that counts the time, for as long as there are programs and instances. Without it no time limit would hold.
pub(crate) struct Ticker {
    is_stopped: Arc<AtomicBool>,
}

impl Ticker {
    fn get() -> Arc<Ticker> {
        static TICKER: Mutex<Weak<Ticker>> = Mutex::new(Weak::new());
        let mut current = TICKER.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(ticker) = current.upgrade() {
            return ticker;
        }
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let thread = thread::Builder::new().name("filter-time".to_owned()).spawn(move || {
            while !stop.load(Relaxed) {
                thread::park_timeout(TICK);
                engine().increment_epoch();
            }
        });
        // Without the thread a filter that never returns would hold up its traffic thread for good.
        drop(thread.expect("a thread can be started for the time limits of filters"));
        let ticker = Arc::new(Ticker { is_stopped });
        *current = Arc::downgrade(&ticker);
        ticker
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
    }
}
