//! Runs the data plane without a cluster: one process, with apps from a file. Used for benchmarks, for black-box tests,
//! and to run a single proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_proxy::{
    App, Dependency, NodeSettings, PrepareError, Proxy, ProxyConfig, Resolution, TargetStatus,
    model::FilterModule,
};
use flotilla_raft_store::GenerationId;
use flotilla_spec::{AppName, AppSpec, Filter, ModuleDigest, Modules, Protocol};

use crate::{
    agent::{extensions, wasm_modules::FilterModules},
    host::{allocator, fd_limit},
};

/// How long a configuration change waits for the first health check of its upstream targets. This bounds how long one
/// unresponsive target can delay traffic to the others.
const INITIAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the status of upstream targets is polled while a configuration change waits for their first health checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A proxy without a cluster, and the apps that it serves.
pub struct Standalone {
    proxy: Proxy,
    settings: NodeSettings,
    serving: BTreeMap<AppName, (GenerationId, AppSpec)>,
    last_generation: GenerationId,
    modules: FilterModules,
}

/// The changes that one call of [`Standalone::apply`] made to the served apps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub changed: Vec<AppName>,
    pub removed: Vec<AppName>,
}

/// Why [`Standalone::apply`] failed to apply app specs to a proxy that runs without a cluster. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("app `{app}`: {source}")]
    Prepare { app: AppName, source: PrepareError },
    #[error("app `{app}` listens on port 0, but ports are allocated only in a cluster")]
    NoPort { app: AppName },
    #[error("app `{app}` has a filter whose module is not loaded: specify its file instead of {module}")]
    NoModule { app: AppName, module: ModuleDigest },
}

impl Standalone {
    /// Starts a proxy without apps. `certificates` and `logs` are the directories of the certificates and access logs
    /// that specs refer to. Raises the process's open file limit to the hard limit.
    pub fn start(config: ProxyConfig, certificates: PathBuf, logs: PathBuf) -> anyhow::Result<Self> {
        fd_limit::raise_nofile();
        allocator::disable_huge_pages();
        let mut extensions = extensions::registered();
        crate::discovery::register(&mut extensions.sources, None);
        let proxy =
            Proxy::start_with(ProxyConfig { give_back: allocator::release_memory, ..config }, extensions)?;
        // `check_shared_ports` compares the settings that the apps end up with.
        proxy.allow_mixed_port_settings();
        // Without a cluster there are no stored secrets.
        // Its `login_key` stays random, because only this process knows the logouts of its sessions.
        let mut settings = NodeSettings::with_secrets(&certificates);
        (settings.certificates, settings.logs) = (certificates, logs);
        // Whoever writes the specs runs this process.
        settings.file_roots = None;
        // Sticky sessions survive a restart if the machine has an id. Only a hash of it is used, as machine-id(5) asks.
        if let Some(id) = std::fs::read("/etc/machine-id").ok().filter(|id| id.len() >= 32) {
            settings.sticky_key.derive_from(&id);
        }
        Ok(Self {
            proxy,
            settings,
            serving: BTreeMap::new(),
            last_generation: GenerationId(0),
            modules: FilterModules::new(),
        })
    }

    /// Sets the Wasm filter modules for the next [`Self::apply`], replacing the previous ones.
    pub fn set_modules(&mut self, modules: Modules) {
        let read = |(digest, module)| (digest, FilterModule::new(Bytes::from_owner::<Arc<[u8]>>(module)));
        self.modules = modules.into_iter().map(read).collect();
    }

    /// Makes the standalone proxy serve exactly `apps`. All apps are prepared before any traffic is switched, so
    /// nothing changes if a port cannot be bound. Unchanged apps are left alone.
    ///
    /// A host name may move from one app to another without a gap in service. To achieve this, the app that gives up
    /// the name is prepared first and activated last. Swapping host names between two apps takes two calls.
    ///
    /// The settings of a shared port may change if all apps on that port change them in the same call.
    pub async fn apply(&mut self, apps: Vec<AppSpec>) -> Result<Applied, ApplyError> {
        check_shared_ports(&apps)?;
        let changed: Vec<AppSpec> = apps
            .iter()
            .filter(|app| self.serving.get(&app.name).is_none_or(|(_, old)| old != *app))
            .cloned()
            .collect();
        let removed = self.serving.keys().filter(|name| !apps.iter().any(|app| app.name == **name)).cloned();
        let mut applied = Applied { changed: Vec::new(), removed: removed.collect() };
        let prepared = self.prepare_all(changed, &applied.removed).await?;
        // An app whose targets have not been checked yet could only respond with 503.
        self.wait_for_initial_checks(&prepared).await;
        // A new port starts accepting once all of its apps serve.
        let ports = prepared.iter().flat_map(|(_, _, app)| &app.listen).map(|listen| listen.port);
        self.proxy.defer_listening(ports.collect());
        for (name, generation, app) in prepared.into_iter().rev() {
            self.proxy.serve(name.as_str(), generation.0).expect("it was prepared above");
            if let Some((old, _)) = self.serving.insert(name.clone(), (generation, app)) {
                self.remove_generation(&name, old, None);
            }
            applied.changed.push(name);
        }
        self.proxy.defer_listening(BTreeSet::new());
        applied.changed.sort_unstable();
        for name in &applied.removed {
            if let Some((generation, app)) = self.serving.remove(name) {
                self.remove_generation(name, generation, Some(app.rollout.drain));
            }
        }
        Ok(applied)
    }

    /// Stops the proxy. Open sessions get up to `drain` to finish.
    pub async fn stop(self, drain: Duration) {
        self.proxy.shutdown(drain).await;
    }

    async fn wait_for_initial_checks(&self, prepared: &[(AppName, GenerationId, AppSpec)]) {
        let start = tokio::time::Instant::now();
        for (name, generation, _) in prepared {
            let all_checked = || {
                let status = self.proxy.status_of([name.as_str()]);
                let mut targets = status
                    .iter()
                    .filter(|status| status.generation == generation.0)
                    .flat_map(|status| &status.targets);
                !targets.any(|target| is_awaited(target, start.elapsed()))
            };
            while !all_checked() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Prepares the new configurations of all given apps, or of none if one fails. Apps that stop using a host name or
    /// port are prepared before those that take it over. Apps that are being deleted (`removed`) are drained if another
    /// app needs their host names or ports.
    async fn prepare_all(
        &mut self,
        apps: Vec<AppSpec>,
        removed: &[AppName],
    ) -> Result<Vec<(AppName, GenerationId, AppSpec)>, ApplyError> {
        let (mut prepared, mut remaining, mut removed_are_drained) = (Vec::new(), apps, removed.is_empty());
        let error = loop {
            let (mut waiting, mut error) = (Vec::new(), None);
            let before = remaining.len();
            for app in remaining {
                self.last_generation = GenerationId(self.last_generation.0 + 1);
                match self.prepare(&app, self.last_generation).await {
                    Ok(()) => prepared.push((app.name.clone(), self.last_generation, app)),
                    Err(err) => {
                        error.get_or_insert(err);
                        waiting.push(app);
                    }
                }
            }
            match error {
                None => return Ok(prepared),
                Some(ApplyError::Prepare { source: PrepareError::Taken(_), .. })
                    if waiting.len() < before => {}
                Some(ApplyError::Prepare { source: PrepareError::Taken(_), .. }) if !removed_are_drained => {
                    removed_are_drained = true;
                    for name in removed {
                        let (generation, _) = self.serving[name];
                        self.proxy.drain(name.as_str(), generation.0).expect("the generation is serving");
                    }
                }
                Some(err) => break err,
            }
            remaining = waiting;
        };
        for (name, generation, _) in &prepared {
            self.remove_generation(name, *generation, None);
        }
        for name in removed {
            let (generation, _) = self.serving[name];
            self.proxy.serve(name.as_str(), generation.0).expect("the generation was serving before");
        }
        Err(error)
    }

    async fn prepare(&self, app: &AppSpec, generation: GenerationId) -> Result<(), ApplyError> {
        let ports: Vec<u16> = app.listen.iter().map(|listen| listen.port).collect();
        if ports.contains(&0) {
            return Err(ApplyError::NoPort { app: app.name.clone() });
        }
        let mut modules = app.filter.iter().filter_map(Filter::module);
        if let Some(module) = modules.find(|module| !self.modules.contains_key(module)) {
            return Err(ApplyError::NoModule { app: app.name.clone(), module });
        }
        if let Some(name) = flotilla_spec::header_secrets(app).next() {
            let reason = format!(
                "a header or a check uses the secret `{name}`, but only a cluster has secrets: write the value instead"
            );
            return Err(ApplyError::Prepare { app: app.name.clone(), source: PrepareError::Invalid(reason) });
        }
        if let Some(bundle) = app.bundles().next() {
            let reason = format!("only a cluster has the bundle {bundle}: name its directory instead");
            return Err(ApplyError::Prepare { app: app.name.clone(), source: PrepareError::Invalid(reason) });
        }
        let config = App::from_spec_with(app, generation.0, &self.settings, &ports, &self.modules);
        async { self.proxy.prepare_compiled(self.proxy.compile_app(config)?).await }
            .await
            .map_err(|source| ApplyError::Prepare { app: app.name.clone(), source })
    }

    fn remove_generation(&self, name: &AppName, generation: GenerationId, cut_after: Option<Duration>) {
        // A generation that failed to prepare is already absent, so the error is ignored.
        let _absent = self.proxy.remove(name.as_str(), generation.0, cut_after);
    }
}

/// Fails if two apps that share a port need different listener settings on it, or one needs settings that it lacks.
fn check_shared_ports(apps: &[AppSpec]) -> Result<(), ApplyError> {
    let mut ports = BTreeMap::new();
    for app in apps {
        if let Some(found) = flotilla_spec::validate_trust(app).pop() {
            let source = PrepareError::Invalid(format!("{}: {}", found.path, found.message));
            return Err(ApplyError::Prepare { app: app.name.clone(), source });
        }
        for listen in app.listen.iter().filter(|listen| listen.port != 0) {
            let key = (listen.address, listen.port, listen.protocol == Protocol::Udp);
            let (first, settings) = *ports.entry(key).or_insert((&app.name, listen));
            if let Some(reason) = flotilla_spec::settings_mismatch(settings, listen) {
                let reason = format!("port {} belongs to app `{first}`: {reason}", listen.port);
                return Err(ApplyError::Prepare {
                    app: app.name.clone(),
                    source: PrepareError::Taken(reason),
                });
            }
        }
    }
    Ok(())
}

/// Whether a change still waits for the first lookup or health checks of a target, or for the first calls of a filter,
/// which the proxy lists as a target for a limited time.
fn is_awaited(target: &TargetStatus, waited: Duration) -> bool {
    let is_unchecked = target.resolution == Resolution::Pending
        || target.endpoints.iter().any(|endpoint| endpoint.available.is_none());
    is_unchecked && (waited < INITIAL_CHECK_TIMEOUT || matches!(target.dependency, Dependency::Filter(_)))
}

#[cfg(test)]
mod tests;
