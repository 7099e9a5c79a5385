//! Compiles WebAssembly modules and enforces time limits on calls into them.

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

/// Interval between increments of Wasmtime's epoch counter, which is the resolution of filter time limits.
pub(crate) const TICK: Duration = Duration::from_millis(5);
/// Maximum stack space that a filter may use on a worker thread, in bytes.
const STACK_BYTES: usize = 512 * 1024;
/// A WebAssembly module with one function that does nothing.
const MINIMAL_MODULE: &[u8] = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x0a\x04\x01\x02\0\x0b";
/// The names of the exports by which a WebAssembly module declares a supported version of the Proxy-Wasm ABI.
const ABI_VERSION_EXPORTS: [&str; 2] = ["proxy_abi_version_0_2_1", "proxy_abi_version_0_2_0"];

/// Why a WebAssembly module cannot be loaded as a filter.
#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    #[error("invalid WebAssembly module: {0}")]
    Invalid(String),
    #[error("unsupported proxy-wasm ABI version {0}: expected 0.2.0 or 0.2.1")]
    Version(String),
    #[error("not a proxy-wasm filter: the module does not declare an ABI version")]
    NoFilter,
}

/// A compiled WebAssembly filter module. Clones share the compiled code.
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
    /// Compiles a WebAssembly filter module. This takes about a second for each megabyte.
    pub fn compile(module: &[u8]) -> Result<Program<S>, CompileError> {
        let engine = engine();
        let invalid = |error: wasmtime::Error| CompileError::Invalid(format!("{error:#}"));
        // Accept only the binary format: accepting the text format here would only hide a user error.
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
        // Modules often import functions that they never call, through their libraries.
        linker.define_unknown_imports_as_traps(&module).map_err(invalid)?;
        let instance_pre = linker.instantiate_pre(&module).map_err(invalid)?;
        Ok(Program { instance_pre, ticker: Ticker::get(), options: Arc::default() })
    }

    /// Returns this compiled WebAssembly module with different Proxy-Wasm plugin options, which apply to the instances
    /// started from it.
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

/// Returns the Wasmtime engine that all filters share. Falls back to the interpreter if the process may not map
/// executable memory, which some service managers forbid.
fn engine() -> &'static Engine {
    static ENGINE: OnceLock<Engine> = OnceLock::new();
    ENGINE.get_or_init(|| {
        let native =
            Engine::new(&config()).and_then(|engine| Module::from_binary(&engine, MINIMAL_MODULE).map(|_| engine));
        native.unwrap_or_else(|error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "falling back to the slower WebAssembly interpreter for filters: failed to map executable memory \
                 (is MemoryDenyWriteExecute set in the systemd unit?)"
            );
            let interpreted = config().target("pulley64").and_then(|config| Engine::new(config));
            interpreted.expect("the interpreter has no system requirements")
        })
    })
}

/// Handle to the thread that increments the Wasmtime engine's epoch, which enforces filter time limits. The thread runs
/// as long as any compiled module or instance exists.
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
        // Without this thread, a filter that never returns would block its worker forever.
        drop(thread.expect("failed to spawn the thread that enforces filter timeouts"));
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
