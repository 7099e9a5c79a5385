//! The part of [`Proxy`] that bans clients, pauses apps and puts them into maintenance.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use flotilla_spec::CheckKind;
use tokio::{sync::oneshot, time::Instant};

use super::Proxy;
use crate::{
    bans::Bans,
    control::{Compiled, PrepareError},
    event_loop::WorkerCommand,
    suspension::{Activity, Suspension},
};

impl Proxy {
    /// Returns the list of banned clients.
    pub fn bans(&self) -> &Bans {
        &self.0.shared.bans
    }

    /// Returns the addresses of external load balancers, as set with [`Proxy::set_balancer_addresses`]. Client bans do
    /// not apply to them.
    pub fn balancer_addresses(&self) -> Vec<IpAddr> {
        self.0.shared.admission.balancers()
    }

    /// Replaces the set of apps that are paused or in maintenance mode. The change applies to all requests and sessions
    /// that begin after the call. Requests and sessions that were queued for an app that is no longer paused are
    /// resumed.
    pub fn set_suspensions(&self, apps: &BTreeMap<Arc<str>, Suspension>) {
        let before = self.0.shared.suspensions.apps();
        self.0.shared.suspensions.set(apps);
        self.0.notify_changed(&before.into_iter().chain(apps.keys().cloned()).collect());
    }

    /// Starts the lookups and health checks of a generation ahead of [`Proxy::serve_remaining`].
    pub fn prepare_remaining(&self, app: &Compiled) -> Result<(), PrepareError> {
        self.0.state().prepare_remaining(app, &self.0.compiler())
    }

    /// Switches the connections that an app still has during [`Proxy::shutdown`] to a new config generation, without
    /// opening any port. If the app is paused, its queued requests and sessions then go to the new generation's
    /// upstream targets when it resumes.
    pub fn serve_remaining(&self, app: &Compiled) -> Result<(), PrepareError> {
        self.0.state().serve_remaining(app, &self.0.compiler())
    }

    /// Whether the app is paused or in maintenance, according to the last call of [`Proxy::set_suspensions`].
    pub fn is_suspended(&self, app: &str) -> bool {
        self.0.shared.suspensions.contains(app)
    }

    /// Counts an app's current requests and sessions, by querying every worker thread and waiting for all replies. If
    /// the app is paused and the count in flight is zero, no request or session will reach an upstream target until the
    /// app resumes.
    pub async fn activity(&self, app: &str) -> Activity {
        let requests = self.count_in_flight(app, None).await;
        let all: u64 =
            self.0.state().generations_in_use(app).map(|generation| generation.users.count()).sum();
        let held = self.0.shared.suspensions.held(app) as u64;
        Activity { requests, sessions: all.saturating_sub(requests), held }
    }

    /// Counts the HTTP requests of an app on all workers, or its requests and sessions at `targets`.
    pub(super) async fn count_in_flight(&self, app: &str, targets: Option<&BTreeSet<String>>) -> u64 {
        let mut replies = Vec::new();
        self.0.command_all(|| {
            let (reply, receiver) = oneshot::channel();
            replies.push(receiver);
            WorkerCommand::CountRequests { app: app.into(), targets: targets.cloned(), reply }
        });
        let mut count = 0;
        for reply in replies {
            // A worker that does not reply has exited, which ended its requests.
            count += reply.await.unwrap_or(0);
        }
        count
    }

    /// Starts health checks in each upstream pool of a config generation in which no available endpoint has passed a
    /// check since the time `since`. Returns the names of these pools; call it repeatedly to see which have passed.
    /// An endpoint that fails is down at once. Pools without health checks or targets are skipped.
    pub fn recheck_pools(&self, app: &str, generation: u64, since: Instant) -> Vec<String> {
        let state = self.0.state();
        let generations =
            state.generations_in_use(app).filter(|loaded| loaded.config.generation == generation);
        generations
            .flat_map(|loaded| &loaded.pools)
            .filter(|pool| pool.config.check.kind != CheckKind::None && !pool.config.targets.is_empty())
            .filter(|pool| !pool.upstream.recheck(since))
            .map(|pool| pool.name.to_string())
            .collect()
    }

    /// Aborts the in-flight requests and sessions of an app. Those that are queued because the app is paused, and idle
    /// connections, are not affected.
    pub fn abort_in_flight(&self, app: &str) {
        let generations: Vec<u64> =
            self.0.state().generations_in_use(app).flat_map(|generation| generation.uids()).collect();
        for generation in generations {
            self.0.command_all(|| WorkerCommand::AbortGeneration { generation });
        }
    }
}
