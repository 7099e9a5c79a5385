//! The WebAssembly filters of the apps' config generations: their compiled modules, and pre-started instances for the
//! worker threads.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_filter::{Program, Setup, Shared};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::{sync::watch, time::Instant};

use self::context::FilterContext;
use crate::{
    auth::state::Retained,
    config::{AppConfig, FilterConfig},
    limit::lock,
};

pub(crate) mod context;
mod properties;

pub(crate) type Instance = flotilla_filter::Instance<FilterContext>;

/// Maximum time that a WebAssembly filter may take to start. Some load thousands of rules.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The WebAssembly filters in use. Config generations with identical filters share them, including their runtime
/// state. Any other gets a copy of the shared data, so that a failed or replaced version cannot change the one that serves.
#[derive(Default)]
pub(crate) struct Filters(Mutex<Vec<Weak<Filter>>>);

/// A WebAssembly filter of an app, shared by all workers.
pub(crate) struct Filter {
    pub(crate) config: FilterConfig,
    /// All filters of the generation.
    chain: Vec<FilterConfig>,
    served_at: Mutex<Option<Instant>>,
    program: Program<FilterContext>,
    setup: Arc<Setup>,
    spares: Mutex<Spares>,
    /// The outcome of the latest attempt to start a spare instance of the WebAssembly filter: one that is started in
    /// advance, for a worker thread to take when needed.
    started: watch::Sender<StartOutcome>,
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
    /// Starts the WebAssembly filters of an app, or reuses running ones. Each filter needs one instance per worker
    /// thread.
    pub(crate) fn get_or_start(
        &self,
        config: &AppConfig,
        workers: usize,
    ) -> Result<Arc<[Arc<Filter>]>, String> {
        if config.filters.is_empty() {
            return Ok(Arc::default());
        }
        let running: Vec<Arc<Filter>> = self.running().iter().filter_map(Weak::upgrade).collect();
        let of_app = || running.iter().filter(|filter| filter.setup.app == config.app);
        let same = of_app().filter(|filter| filter.chain == config.filters);
        let served = of_app().filter_map(|filter| Some(((*lock(&filter.served_at))?, filter.shared())));
        let shared = match (same.clone().next(), served.max_by_key(|(at, _)| *at)) {
            (Some(filter), _) => Arc::clone(filter.shared()),
            (None, Some((_, shared))) => Arc::new(shared.fork()),
            (None, None) => Arc::new(Shared::new(Arc::clone(&config.app))),
        };
        let same = same.filter(|filter| filter.setup.pools.iter().eq(config.pools.keys()));
        config
            .filters
            .iter()
            .map(|filter| {
                if let Some(running) = same.clone().find(|running| running.config == *filter) {
                    return Ok(Arc::clone(running));
                }
                self.start(config, filter, &shared, workers)
                    .map_err(|error| format!("filter `{}`: {error}", filter.name))
            })
            .collect()
    }

    /// Returns the shared data of each chain of filters, under a name that is the same in every process.
    pub(crate) fn retained(&self) -> BTreeMap<String, Arc<dyn Retained>> {
        let named = |filter: Arc<Filter>| {
            let chain = filter.chain.iter().fold(Sha256::new(), |hash, one| {
                hash.chain_update(one.module.digest()).chain_update(&one.settings)
            });
            let shared: Arc<dyn Retained> = Arc::<Shared>::clone(filter.shared());
            (format!("{}\nfilters\n{}", filter.setup.app, BASE64_STANDARD.encode(chain.finalize())), shared)
        };
        self.running().iter().filter_map(Weak::upgrade).map(named).collect()
    }

    fn running(&self) -> MutexGuard<'_, Vec<Weak<Filter>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(
        &self,
        app: &AppConfig,
        config: &FilterConfig,
        shared: &Arc<Shared>,
        workers: usize,
    ) -> Result<Arc<Filter>, String> {
        let pools: Vec<String> = app.pools.keys().cloned().collect();
        let same_code = self
            .running()
            .iter()
            .filter_map(Weak::upgrade)
            .find(|running| running.config.module.digest() == config.module.digest());
        let program = match same_code {
            Some(running) => running.program.clone(),
            None => Program::compile(config.module.bytes()).map_err(|error| error.to_string())?,
        };
        let program = program.with_options(config.module.options().clone());
        let setup = Arc::new(Setup {
            filter: Arc::clone(&config.name),
            app: Arc::clone(&app.app),
            settings: config.settings.to_vec(),
            pools,
            shared: Arc::clone(shared),
            timeout: config.timeout,
            start_timeout: START_TIMEOUT,
            memory_bytes: usize::try_from(config.max_memory_bytes).unwrap_or(usize::MAX),
        });
        // One extra instance, so that the first one to crash can be replaced immediately.
        let spares = (0..=workers).map(|_| Instance::start(&program, &setup));
        let ready = spares.collect::<Result<_, _>>().map_err(|crash| crash.to_string())?;
        let filter = Arc::new(Filter {
            config: config.clone(),
            chain: app.filters.clone(),
            served_at: Mutex::default(),
            program,
            setup,
            spares: Mutex::new(Spares { ready, is_starting: false }),
            started: watch::Sender::new(StartOutcome::Started),
        });
        let mut running = self.running();
        running.retain(|running| running.strong_count() > 0);
        running.push(Arc::downgrade(&filter));
        Ok(filter)
    }
}

impl Retained for Shared {
    fn export(&self) -> Option<Value> {
        Some(
            self.entries()
                .into_iter()
                .map(|[key, value]| (BASE64_STANDARD.encode(key), BASE64_STANDARD.encode(value)))
                .collect(),
        )
    }

    fn import(&self, saved: &Value) {
        let decode = |text: &str| BASE64_STANDARD.decode(text).ok();
        let entries = saved.as_object().into_iter().flatten();
        self.restore(entries.filter_map(|(key, value)| Some([decode(key)?, decode(value.as_str()?)?])));
    }
}

impl Filter {
    /// Makes this filter's shared data the one that the app's next version starts with.
    pub(crate) fn mark_serving(&self) {
        *lock(&self.served_at) = Some(Instant::now());
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.setup.shared
    }

    fn spares(&self) -> MutexGuard<'_, Spares> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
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
        let mut spares = self.spares();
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
            tracing::warn!(app = %setup.app, filter = %config.name, %error, "failed to start a filter");
        });
        self.instance = instance.ok();
    }
}

impl Drop for SpareStart {
    fn drop(&mut self) {
        let outcome = if self.instance.is_some() { StartOutcome::Started } else { StartOutcome::Failed };
        let mut spares = self.filter.spares();
        spares.ready.extend(self.instance.take());
        spares.is_starting = false;
        self.filter.started.send_replace(outcome);
    }
}
