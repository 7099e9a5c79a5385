//! The WebAssembly filters of the apps' config generations: their compiled modules, and pre-started instances for the
//! worker threads.

use std::{
    collections::BTreeMap,
    panic::resume_unwind,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use flotilla_filter::{Program, Setup, Shared, Stores};
use flotilla_rules::model::{AppSettings, Dependency, FilterSettings};
use tokio::sync::watch;

use self::context::FilterContext;
use super::state::Generation;
use crate::{
    limit::{lock, memory::MemoryBudget},
    upstream::{Resolution, TargetStatus},
};

pub(crate) mod context;
mod properties;

pub(crate) type Instance = flotilla_filter::Instance<FilterContext>;

/// Maximum time that a WebAssembly filter may take to start. Some load thousands of rules.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a new filter waits for the calls that it made at its start. One of them may be a long poll.
const FIRST_CALLS_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory that the compiler takes for each byte of code. A Go module with 5.4 MiB of code took 260 MiB.
const COMPILE_BYTES_PER_BYTE: u64 = 48;

/// The WebAssembly filters in use. Config generations with identical filters share them, including their runtime
/// state.
pub(crate) struct Filters {
    memory: Arc<MemoryBudget>,
    chains: Mutex<Vec<Weak<[Arc<Filter>]>>>,
    /// For each app, the generations whose filters run without requests. A filter calls the pools of the first that has it.
    pub(crate) running: Mutex<BTreeMap<Arc<str>, Vec<Arc<Generation>>>>,
    pub(crate) stores: Stores,
}

/// A WebAssembly filter of an app, shared by all workers.
pub(crate) struct Filter {
    pub(crate) config: FilterSettings,
    program: Program<FilterContext>,
    pub(crate) setup: Arc<Setup>,
    spares: Mutex<Spares>,
    /// The outcome of the latest attempt to start a spare instance of the WebAssembly filter: one that is started in
    /// advance, for a worker thread to take when needed.
    started: watch::Sender<StartOutcome>,
    /// How many workers still wait for the calls that their first instance made at its start.
    loading: watch::Sender<usize>,
    /// How many workers make calls when they start the filter: all or none.
    calling_workers: usize,
    /// Whether `concern` is raised, which takes a lock to find out.
    is_bypassed: AtomicBool,
    concern: flotilla_net::concern::Concern,
}

/// Pre-started instances of a WebAssembly filter that no worker has taken yet.
struct Spares {
    ready: Vec<Instance>,
    is_starting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartOutcome {
    Started,
    Failed,
}

impl Filters {
    pub(crate) fn new(memory: Arc<MemoryBudget>) -> Self {
        Self { memory, chains: Mutex::default(), running: Mutex::default(), stores: Stores::default() }
    }

    /// Starts the WebAssembly filters of an app, or reuses running ones. Each filter needs one instance per worker
    /// thread.
    pub(crate) fn get_or_start(
        &self,
        config: &AppSettings,
        workers: usize,
    ) -> Result<Arc<[Arc<Filter>]>, String> {
        if config.filters.is_empty() {
            return Ok(Arc::default());
        }
        lock(&self.chains).retain(|chain| chain.strong_count() > 0);
        let running: Vec<_> = lock(&self.chains).iter().filter_map(Weak::upgrade).collect();
        let same = running.iter().find(|chain| {
            chain[0].setup.app == config.app
                && chain[0].setup.pools.iter().eq(config.pools.keys())
                && chain.iter().map(|filter| &filter.config).eq(&config.filters)
        });
        if let Some(same) = same {
            return Ok(Arc::clone(same));
        }
        let (shared, mut chain) = (Arc::new(self.stores.open(&config.app)), Vec::<Arc<Filter>>::new());
        for filter in &config.filters {
            let same_code = running
                .iter()
                .flat_map(|chain| chain.iter())
                .chain(&chain)
                .find(|other| other.config.module.digest() == filter.module.digest());
            let program =
                same_code.map_or_else(|| self.compile(filter.module.bytes()), |it| Ok(it.program.clone()));
            let started =
                program.and_then(|program| Filter::start(config, filter, program, &shared, workers));
            chain.push(started.map_err(|error| format!("filter `{}`: {error}", filter.spec.name))?);
        }
        let chain: Arc<[Arc<Filter>]> = chain.into();
        lock(&self.chains).push(Arc::downgrade(&chain));
        Ok(chain)
    }

    fn compile(&self, module: &[u8]) -> Result<Program<FilterContext>, String> {
        let needed = code_bytes(module).unwrap_or(0) as u64 * COMPILE_BYTES_PER_BYTE;
        let _reservation = self.memory.reserve(needed).ok_or_else(|| {
            format!(
                "not enough free memory: compiling the module takes about {} MiB",
                needed.div_ceil(1 << 20)
            )
        })?;
        Program::compile(module).map_err(|error| error.to_string())
    }

    /// Returns whether the app has or had running filters.
    pub(crate) fn set_running(&self, app: &Arc<str>, generations: Vec<Arc<Generation>>) -> bool {
        if generations.is_empty() {
            return lock(&self.running).remove(app).is_some();
        }
        lock(&self.running).insert(Arc::clone(app), generations);
        true
    }

    /// Makes later generations of the app inherit nothing.
    pub(crate) fn forget(&self, app: &str) {
        lock(&self.chains).retain(|chain| chain.upgrade().is_some_and(|chain| *chain[0].setup.app != *app));
        self.stores.forget(app);
    }
}

impl Filter {
    fn start(
        app: &AppSettings,
        config: &FilterSettings,
        program: Program<FilterContext>,
        shared: &Arc<Shared>,
        workers: usize,
    ) -> Result<Arc<Filter>, String> {
        let program = program.with_options(config.module.options().clone());
        let setup = Arc::new(Setup {
            filter: config.spec.name.as_str().into(),
            app: Arc::clone(&app.app),
            settings: config.settings.to_vec(),
            pools: app.pools.keys().cloned().collect(),
            shared: Arc::clone(shared),
            timeout: config.spec.timeout,
            start_timeout: START_TIMEOUT,
            memory_bytes: flotilla_rules::model::size(config.spec.max_memory),
        });
        let start = || Instance::start(&program, &setup).map_err(|crash| crash.to_string());
        // One extra instance, so that the first one to crash can be replaced immediately. As in Envoy, it starts alone
        // and may initialize shared data. More starts at once than there are cores would use up their timeouts.
        let (mut ready, cores) = (vec![start()?], thread::available_parallelism().map_or(1, usize::from));
        while ready.len() <= workers {
            let started: Result<Vec<Instance>, String> = thread::scope(|scope| {
                let threads: Vec<_> =
                    (ready.len()..=workers).take(cores).map(|_| scope.spawn(start)).collect();
                threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
            });
            ready.extend(started?);
        }
        Ok(Arc::new(Filter {
            config: config.clone(),
            program,
            setup,
            loading: watch::Sender::new(0),
            calling_workers: if ready.iter().any(Instance::has_calls) { workers } else { 0 },
            is_bypassed: AtomicBool::new(false),
            concern: flotilla_net::concern::Concern::default(),
            spares: Mutex::new(Spares { ready, is_starting: false }),
            started: watch::Sender::new(StartOutcome::Started),
        }))
    }

    /// Describes the filter as an unresolved target until its first calls have ended, so that it gets no traffic before.
    pub(crate) fn pending_target(&self) -> Option<TargetStatus> {
        (*self.loading.borrow() > 0).then(|| TargetStatus {
            dependency: Dependency::Filter(self.config.spec.name.clone()),
            target: format!("the first calls of filter `{}`", self.config.spec.name).into(),
            resolution: Resolution::Pending,
            endpoints: Vec::new(),
        })
    }

    /// Marks the filter as pending, before the workers start to run it. [`Self::wait_for_first_calls`] must follow.
    pub(crate) fn expect_first_calls(&self) {
        self.loading.send_replace(self.calling_workers);
    }

    pub(crate) fn finish_first_calls(&self) {
        self.loading.send_modify(|workers| *workers = workers.saturating_sub(1));
    }

    pub(crate) async fn wait_for_first_calls(&self) {
        let mut loading = self.loading.subscribe();
        drop(tokio::time::timeout(FIRST_CALLS_TIMEOUT, loading.wait_for(|workers| *workers == 0)).await);
        self.loading.send_replace(0);
    }

    /// Records whether the latest request has continued after a failure of the filter.
    pub(crate) fn set_bypassed(&self, is_bypassed: bool) {
        if self.is_bypassed.load(Relaxed) != is_bypassed {
            // Keeps the flag and the concern in step among workers.
            let _spares = lock(&self.spares);
            self.is_bypassed.store(is_bypassed, Relaxed);
            let Setup { app, filter, .. } = &*self.setup;
            let message = || format!("filter `{filter}` of app `{app}` fails, and requests pass unfiltered");
            self.concern.set(is_bypassed.then(message));
        }
    }

    /// Returns a receiver that is notified whenever an attempt to start a spare instance of the WebAssembly filter
    /// ends.
    pub(crate) fn subscribe(&self) -> watch::Receiver<StartOutcome> {
        self.started.subscribe()
    }

    /// Takes a pre-started instance of the WebAssembly filter for a worker thread, and starts another in the background
    /// if none is left. Returns `None` if no instance is ready yet. Starting can be slow, so it runs on a blocking
    /// thread, one instance at a time; a filter that always fails to start therefore occupies only that thread.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Instance> {
        let mut spares = lock(&self.spares);
        let instance = spares.ready.pop();
        if spares.ready.is_empty() && !std::mem::replace(&mut spares.is_starting, true) {
            // A runtime that is shutting down drops the job at once, which takes this lock.
            drop(spares);
            let start = SpareStart { filter: Arc::clone(self), instance: None };
            tokio::task::spawn_blocking(move || start.run());
        }
        instance
    }
}

/// The start of a spare instance. Dropping it publishes the outcome, so that a start that panics or is cancelled by the
/// restart of a worker counts as failed, and does not block all later ones.
struct SpareStart {
    filter: Arc<Filter>,
    instance: Option<Instance>,
}

impl SpareStart {
    fn run(mut self) {
        let Filter { program, setup, config, .. } = &*self.filter;
        let instance = Instance::start(program, setup).inspect_err(|error| {
            tracing::warn!(app = %setup.app, filter = %config.spec.name, %error, "failed to start a filter");
        });
        self.instance = instance.ok();
    }
}

impl Drop for SpareStart {
    fn drop(&mut self) {
        let outcome = if self.instance.is_some() { StartOutcome::Started } else { StartOutcome::Failed };
        let mut spares = lock(&self.filter.spares);
        spares.ready.extend(self.instance.take());
        spares.is_starting = false;
        self.filter.started.send_replace(outcome);
    }
}

/// Returns the size of a module's code section. Data and debug information cost little to compile.
fn code_bytes(module: &[u8]) -> Option<usize> {
    const CODE_SECTION: u8 = 10;
    let mut sections = module.get(8..)?;
    loop {
        let (id, rest) = sections.split_first()?;
        let (leb128, rest) = rest.split_at(rest.iter().position(|byte| *byte < 0x80)? + 1);
        let length = leb128.iter().rfold(0, |length, byte| (length << 7) | usize::from(byte & 0x7f));
        sections = rest.get(length..)?;
        if *id == CODE_SECTION {
            return Some(length);
        }
    }
}
