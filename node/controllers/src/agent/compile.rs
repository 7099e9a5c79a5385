//! Compiles a config generation and loads it into the proxy.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_proxy::Compiled;
use flotilla_raft_store::{Assignment, Desired, Fleet, spec_digest};
use flotilla_spec::AppName;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use super::{Agent, GenerationKey, plan::CompiledDigests, state::GenerationRejection, translate};
use crate::security;

/// Timeout for compiling one version of an app's configuration, which normally takes milliseconds. Without a timeout,
/// one slow compilation would keep all other apps from being compiled.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for compiling an app with WebAssembly filters, which takes a second per megabyte of module plus filter
/// start-up.
const COMPILE_FILTERS_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Compilation {
    key: GenerationKey,
    ports: Vec<u16>,
    pub(super) result: Result<(Box<Compiled>, CompiledDigests), GenerationRejection>,
}

/// Generations with filters. They are compiled in the background, so that drains, revocations and other apps do not wait.
#[derive(Default)]
pub(super) struct CompileQueue {
    /// At most one, because compiling a module takes much memory.
    pub(super) running: JoinSet<Compilation>,
    /// The generation of `running`, and those that wait for their turn.
    pub(super) keys: BTreeSet<GenerationKey>,
}

impl CompileQueue {
    /// Returns the app whose turn it is. It has to be reconciled again.
    pub(super) fn pop_if_idle(&mut self) -> Option<AppName> {
        if self.running.is_empty() { self.keys.pop_first().map(|(app, _)| app) } else { None }
    }
}

impl Agent {
    pub(super) async fn start_preparing(
        &mut self,
        fleet: &Fleet,
        key: GenerationKey,
    ) -> Result<(), GenerationRejection> {
        let can_wait = self.assignment(fleet, &key).is_some_and(|it| it.desired == Desired::Prepare);
        // The old process of a reload stops accepting after the first pass.
        if !can_wait && self.is_taking_over()
            || fleet.generations.get(&key).is_none_or(|it| it.spec.filter.is_empty())
        {
            return self.prepare(fleet, key).await;
        }
        let queue: fn(&mut Agent) -> &mut CompileQueue =
            if can_wait { |agent| &mut agent.to_prepare } else { |agent| &mut agent.to_serve };
        if queue(self).running.is_empty() {
            let compiling = self.compile(fleet, key.clone()).await?;
            queue(self).running.spawn(compiling);
        }
        queue(self).keys.insert(key);
        Ok(())
    }

    fn assignment(&self, fleet: &Fleet, key: &GenerationKey) -> Option<Arc<Assignment>> {
        self.stand_ins.assignments.get(key).or(fleet.assignment(self.me, &key.0, key.1)).cloned()
    }

    pub(super) async fn finish_compilation(&mut self, done: Compilation) {
        let key = done.key.clone();
        self.to_serve.keys.remove(&key);
        self.to_prepare.keys.remove(&key);
        self.dirty.insert(key.0.clone());
        if let Some(assignment) = self.assignment(&self.applied_fleet, &key)
            && matches!(assignment.desired, Desired::Prepare | Desired::Serve)
            && assignment.ports == done.ports
            && let Err(rejection) = self.load(done).await
        {
            self.reject(&key, assignment.index, rejection);
        }
    }

    pub(super) async fn prepare(
        &mut self,
        fleet: &Fleet,
        key: GenerationKey,
    ) -> Result<(), GenerationRejection> {
        let compiling = self.compile(fleet, key).await?;
        self.load(compiling.await).await
    }

    async fn load(&mut self, done: Compilation) -> Result<(), GenerationRejection> {
        let (compiled, digests) = done.result?;
        self.proxy.prepare_compiled(*compiled).await?;
        // A generation that serves already, and is only repaired, keeps its bake.
        if self.records.get_or_default(done.key.clone()).runtime.compiled.replace(digests).is_none() {
            self.end_activation_after(&done.key, super::crash_journal::START_PERIOD);
        }
        Ok(())
    }

    /// Starts to compile on a blocking thread, so that a hang or a panic only causes that generation to be rejected.
    pub(super) async fn compile(
        &mut self,
        fleet: &Fleet,
        key: GenerationKey,
    ) -> Result<BoxFuture<'static, Compilation>, String> {
        let assignment = self.assignment(fleet, &key);
        let (Some(generation), Some(assignment)) = (fleet.generations.get(&key), assignment) else {
            return Err("the generation was not found in the fleet".to_owned());
        };
        let (spec, ports) = (generation.spec.clone(), assignment.ports.clone());
        let code = self.modules.load(fleet, &spec).await?;
        let resolve = translate::resolver(fleet, &spec, key.1, &self.node_settings, &ports, code);
        let (proxy, trust) = (self.proxy.clone(), self.applied_fleet.trust.clone());
        let port_trust = translate::port_trust_digest(fleet, &spec);
        let time_limit = if spec.filter.is_empty() { COMPILE_TIMEOUT } else { COMPILE_FILTERS_TIMEOUT };
        let compiling = tokio::task::spawn_blocking(move || {
            #[cfg(feature = "test-hooks")]
            crate::failpoints::trigger(crate::failpoints::Failpoint::Compile, &spec.labels, &|| {});
            let app = resolve();
            trust.iter().try_for_each(|trust| security::check_keys(trust, &app))?;
            let compiled = proxy.compile_app(app).map_err(|err| err.to_string())?;
            let digests =
                CompiledDigests { spec: spec_digest(&spec), ports: port_trust, proxy: compiled.digest() };
            Ok::<_, String>((Box::new(compiled), digests))
        });
        Ok(Box::pin(async move {
            // Compiling the generation again would fail in the same way.
            let permanent = |reason: String| Err(GenerationRejection { is_permanent: true, ..reason.into() });
            let result = match tokio::time::timeout(time_limit, compiling).await {
                Ok(Ok(result)) => result.map_err(GenerationRejection::from),
                Ok(Err(panic)) => permanent(format!("compilation panicked: {}", panic_message(panic))),
                Err(_) => permanent(format!(
                    "compilation timed out after {}",
                    humantime::format_duration(time_limit)
                )),
            };
            Compilation { key, ports, result }
        }))
    }
}

fn panic_message(panic: tokio::task::JoinError) -> String {
    let Ok(payload) = panic.try_into_panic() else { return "the task was cancelled".to_owned() };
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no panic message").to_owned()
}
