//! Applies new versions of apps in a process that is draining after a stop signal or a binary upgrade, which
//! rollouts do not cover.
//!
//! Open sessions finish with their current configuration. However, a paused app also has queued requests that have not
//! started yet. The app may have been paused to switch to other upstream servers, as in a failover. When it resumes, the
//! queued requests must therefore go to the new version's targets, not to the old ones. The same holds for the next
//! request on an idle connection.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_proxy::{Compiled, NodeSettings, Proxy, TargetOverrides, failover::Server};
use flotilla_raft_store::{ChosenTarget, Fleet, GenerationId, LastKnownGood, NodeId, Traffic};
use flotilla_spec::AppName;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

use super::{
    GenerationKey,
    domains::{Records, Rerouted},
    plan, translate,
    wasm_modules::ModuleCache,
};
use crate::{bundles::lending::Lending, config::Config, security::DecryptedSecrets};

/// How long a process that is draining (after a stop signal or a binary upgrade) waits for the upstream targets of a
/// paused app's new version to be resolved and health-checked. After this time, the requests queued during the pause
/// may be forwarded anyway.
const WARM_UP_MAX: Duration = Duration::from_secs(2);
/// How often a draining proxy process checks whether the upstream targets of a paused app are available, after it has
/// loaded a newer configuration for that app.
const WARM_UP_INTERVAL: Duration = Duration::from_millis(10);

/// How long such a process waits for edited targets to pass their checks. Afterwards it keeps the old ones.
const AMENDMENT_MAX: Duration = Duration::from_secs(10);

/// Keeps paused apps up to date in a proxy process that is draining its connections. It switches each paused app to the
/// config generation that the cluster has rolled out since the drain began, so that the app's queued requests go to the
/// new targets when it resumes.
pub struct PausedAppUpdater {
    proxy: Proxy,
    pub(super) settings: NodeSettings,
    secrets: Arc<DecryptedSecrets>,
    lending: Lending,
    /// The new configuration versions of paused apps that this process has already tried to activate. Each version is
    /// tried only once.
    attempted: Vec<GenerationKey>,
}

impl PausedAppUpdater {
    pub fn new(proxy: Proxy, config: &Config, secrets: Arc<DecryptedSecrets>) -> Self {
        Self {
            settings: translate::node_settings(config, &secrets, &proxy),
            proxy,
            secrets,
            lending: Lending::new(),
            attempted: Vec::new(),
        }
    }

    /// Switches each paused app to the config generation that the cluster state marks as serving. `me` is the id of
    /// this node.
    pub async fn update(&mut self, fleet: &Fleet, me: NodeId, paused: &[AppName]) {
        for app in paused {
            let Some(generation) = fleet.apps.get(app).and_then(|app| app.serving) else { continue };
            let key = (app.clone(), generation);
            let loaded = self.proxy.status_of([app.as_str()]);
            if !loaded.is_empty()
                && loaded.iter().all(|loaded| loaded.generation != generation.0 || loaded.percent < 100)
                && !self.attempted.contains(&key)
            {
                self.attempted.push(key);
                match self.switch(fleet, me, app, generation).await {
                    Ok(()) => info!(%app, %generation, "held requests will use the new generation"),
                    Err(error) => {
                        error!(%app, %generation, error = format!("{error:#}"), "failed to update a paused app")
                    }
                }
            }
        }
    }

    /// Applies what has changed since `before`: secrets, drains, weights, failovers, lenders, targets and versions.
    pub async fn follow(
        &mut self,
        before: &LastKnownGood,
        LastKnownGood { identity, fleet }: &LastKnownGood,
    ) {
        let me = identity.node;
        self.secrets.update(fleet);
        self.lending.publish(fleet, me, &self.settings, &self.proxy);
        let (this, mut switches) = (&*self, Vec::new());
        let loaded = self.proxy.apps();
        let amended = self
            .proxy
            .status()
            .iter()
            .filter_map(plan::key)
            .filter(|key| {
                let [old, new] =
                    [&before.fleet, fleet].map(|fleet| fleet.generations.get(key).map(|it| it.digest));
                old.zip(new).is_some_and(|(old, new)| old != new)
            })
            .collect::<Vec<_>>();
        let amendments = amended.into_iter().map(|(app, generation)| async move {
            if let Err(error) = this.amend(fleet, me, &app, generation).await {
                error!(%app, %generation, error = format!("{error:#}"), "failed to change the targets for idle connections");
            }
        });
        for (app, _) in loaded.iter().filter_map(|app| fleet.apps.get_key_value(&AppName::parse(app).ok()?)) {
            // A change of the state shows that there is a leader.
            self.proxy.set_target_overrides(app.as_str(), &target_overrides(fleet, app));
            if let Some((old, new)) =
                before.fleet.traffic(before.identity.node, app).zip(fleet.traffic(me, app))
                && let Some(generation) = next_generation(old, new)
            {
                switches.push(async move {
                    match this.switch(fleet, me, app, generation).await {
                        Ok(()) => info!(%app, %generation, "idle connections will use the new generation"),
                        Err(error) => error!(%app, %generation, error = format!("{error:#}"), "failed to update an app for idle connections"),
                    }
                });
            }
        }
        futures_util::future::join_all(amendments).await;
        futures_util::future::join_all(switches).await;
    }

    /// Replaces the app of each customer domain. The certificates stay those of `at_reload`.
    pub fn reroute_domains(&self, at_reload: &Fleet, apps: HashMap<String, AppName>) {
        self.proxy
            .domains()
            .set_records(Rerouted { apps, at_reload: Records::new(at_reload, &self.secrets) });
    }

    async fn compile(
        &self,
        fleet: &Fleet,
        me: NodeId,
        app: &AppName,
        generation: GenerationId,
    ) -> anyhow::Result<Compiled> {
        let assignment = fleet.assignment(me, app, generation);
        let ports = &assignment.context("the generation is not assigned to this node")?.ports;
        let spec = &fleet.generation(app, generation)?.spec;
        self.secrets.update(fleet);
        let code = ModuleCache::default().load(fleet, spec).await.map_err(anyhow::Error::msg)?;
        let resolve = translate::resolver(fleet, spec, generation, &self.settings, ports, code);
        let proxy = self.proxy.clone();
        Ok(tokio::task::spawn_blocking(move || proxy.compile_app(resolve())).await??)
    }

    async fn amend(
        &self,
        fleet: &Fleet,
        me: NodeId,
        app: &AppName,
        generation: GenerationId,
    ) -> anyhow::Result<()> {
        let mut amendment = self.proxy.begin_amendment(self.compile(fleet, me, app, generation).await?)?;
        let amended = async {
            while !self.proxy.try_amend(&mut amendment)? {
                sleep(WARM_UP_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        timeout(AMENDMENT_MAX, amended).await.context("the new targets fail their checks")?
    }

    async fn switch(
        &self,
        fleet: &Fleet,
        me: NodeId,
        app: &AppName,
        generation: GenerationId,
    ) -> anyhow::Result<()> {
        let (proxy, started) = (self.proxy.clone(), Instant::now());
        let compiled = self.compile(fleet, me, app, generation).await?;
        let prepare = move || proxy.prepare_remaining(&compiled).map(|()| compiled);
        let compiled = tokio::task::spawn_blocking(prepare).await??;
        // A paused app may resume at any moment, and must not use its old targets then.
        if self.proxy.is_suspended(app.as_str()) {
            self.proxy.serve_remaining(&compiled)?;
        }
        self.warm_up(app, generation, started).await;
        Ok(self.proxy.serve_remaining(&compiled)?)
    }

    async fn warm_up(&self, app: &AppName, generation: GenerationId, started: Instant) {
        while !self.is_warm(app, generation, started) && started.elapsed() < WARM_UP_MAX {
            sleep(WARM_UP_INTERVAL).await;
        }
    }

    /// Whether all targets of a config generation are resolved and checked, and each pool has passed a health check since `since`.
    fn is_warm(&self, app: &AppName, generation: GenerationId, since: Instant) -> bool {
        let loaded = self.proxy.status_of([app.as_str()]);
        let mut targets = loaded
            .iter()
            .filter(|loaded| loaded.generation == generation.0)
            .flat_map(|loaded| &loaded.targets);
        targets.all(|target| {
            !target.endpoints.is_empty()
                && target.endpoints.iter().all(|endpoint| endpoint.available.is_some())
        }) && self.proxy.recheck_pools(app.as_str(), generation.0, since).is_empty()
    }
}

/// Returns the generation to switch to when the node's traffic changes. No new split begins, but one that has ended must
/// end here too.
fn next_generation(old: Traffic, new: Traffic) -> Option<GenerationId> {
    let [before, after] = [old, new].map(|traffic| traffic.rest.unwrap_or(traffic.newest));
    (before != after || (old.rest.is_some() && old.newest != new.newest)).then_some(after)
}

pub(super) fn target_overrides(fleet: &Fleet, app: &AppName) -> TargetOverrides {
    let set = fleet.apps.get(app).into_iter().flat_map(|app| &app.targets);
    let weights =
        set.clone().filter_map(|(target, setting)| Some((target.clone(), setting.weight?))).collect();
    let drained =
        set.filter(|(_, setting)| setting.drained.is_some()).map(|(target, _)| target.clone()).collect();
    let chosen = fleet.apps.get(app).into_iter().flat_map(|app| app.chosen.clone());
    let chosen = chosen.map(|(pool, ChosenTarget { target, address })| (pool, Server { target, address }));
    TargetOverrides { weights, drained, chosen: chosen.collect(), is_leaderless: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_process_follows_the_end_of_a_split() {
        let (stable, new) = (GenerationId(1), GenerationId(2));
        let all = |newest| Traffic { newest, percent: 100, rest: None };
        let split = |percent| Traffic { newest: new, percent, rest: Some(stable) };
        for (before, after, expected) in [
            (split(10), all(stable), Some(stable)),
            (split(10), all(new), Some(new)),
            (split(10), split(50), None),
            (all(stable), split(10), None),
            (all(stable), all(new), Some(new)),
        ] {
            assert_eq!(next_generation(before, after), expected, "{before:?} {after:?}");
        }
    }
}
