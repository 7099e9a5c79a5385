//! The rest of the life of a process that a reload has replaced: it keeps its sessions until they end, and follows the
//! fleet through whichever process serves by then.

use std::{cell::Cell, time::Duration};

use anyhow::Context as _;
use flotilla_raft_store::LastKnownGood;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    EXIT_TIMEOUT, HANDOFF_TIMEOUT, NewProcess, client_ca_sync, state_sync,
    supervisor::{self, StopSignals},
};
use crate::{
    agent::replaced::ReplacedApps,
    node::Node,
    restrictions::{self, draining_activity},
};

/// The deadline of sessions: ten years, which can still be added to an `Instant`.
pub(super) const FOREVER: Duration = Duration::from_secs(315_576_000);
/// How often the cluster state is fetched.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The same, while connections that were idle at the reload may still be open.
const IDLE_FOLLOW_INTERVAL: Duration = Duration::from_millis(50);
/// A process that fails to fetch the cluster state for this long closes its sessions. Nothing responds during a later
/// handover, nor while a failed one is undone.
pub(super) const UNFOLLOWED_MAX: Duration = HANDOFF_TIMEOUT.saturating_mul(2);

impl Node {
    /// Serves this process's sessions after a binary upgrade, while the new process accepts all new ones. Stop signals
    /// are also forwarded to the new process.
    ///
    /// If this is the node's original process, it must keep running afterwards as the supervisor of the newer
    /// processes. `signals` is then returned for the supervisor to listen on. Any other process gets `None`.
    pub(in crate::node) async fn drain_after_upgrade(
        self,
        new_process: &NewProcess,
        mut signals: StopSignals,
    ) -> anyhow::Result<Option<StopSignals>> {
        let is_supervisor = !self.upgrades.is_successor();
        if is_supervisor {
            supervisor::become_subreaper().context("failed to become a child subreaper")?;
        }
        let (proxy, data_dir, drain) =
            (&self.shared.proxy, &self.shared.config.data_dir, self.shared.config.drain);
        let finished = proxy.clone().shutdown_with_idle_timeout(FOREVER, drain / 2);
        let (mut hangup, mut stopped_at) = (signal(SignalKind::hangup())?, None::<Instant>);
        let (exit, failing_since) = (CancellationToken::new(), Cell::new(None::<Instant>));
        let policies = client_ca_sync::follow(data_dir, proxy);
        let activity = draining_activity::serve(data_dir, proxy, &exit);
        let state = async {
            let Some(served) = &new_process.served else { return std::future::pending().await };
            // Cancel-safe: neither ends.
            tokio::select! {
                never = self.follow_apps(served, &failing_since) => never,
                never = self.follow_restrictions(served.subscribe()) => never,
            }
        };
        tokio::pin!(finished, policies, activity, state);
        let (mut relay, mut successors) = (
            supervisor::SignalRelay::default(),
            supervisor::Successors::new(self.upgrades.supervisor, Some(&new_process.process)),
        );
        let cut_reason = loop {
            // The service manager restarts the node only when this process has ended.
            successors.reap()?;
            if successors.have_all_stopped() {
                stopped_at.get_or_insert_with(Instant::now);
            }
            match stopped_at {
                _ if relay.count() > 1 => break Some("received a second signal"),
                Some(at) if at.elapsed() >= drain => break Some("the node is stopping"),
                None if failing_since.get().is_some_and(|since| since.elapsed() >= UNFOLLOWED_MAX) => {
                    break Some("it can no longer follow the fleet");
                }
                Some(_) | None => {}
            }
            // Cancel-safe: no signal is lost, and the other futures are pinned outside.
            tokio::select! {
                () = &mut finished => break None,
                () = exit.cancelled() => break Some("a newer process has ended it"),
                never = &mut policies => match never {},
                never = &mut activity => match never {},
                never = &mut state => match never {},
                signal = signals.recv() => {
                    relay.receive(signal);
                    stopped_at.get_or_insert_with(Instant::now);
                }
                _ = hangup.recv() => supervisor::request_reload()?,
                () = sleep(supervisor::REAP_INTERVAL) => {}
            }
            relay.flush().context("failed to forward a signal")?;
        };
        if let Some(reason) = cut_reason {
            warn!(open = proxy.connections(), reason, "the old process is aborting its sessions");
            // Unlike an exit, this resets them and logs them.
            proxy.cut();
            let _done_or_timed_out = timeout(EXIT_TIMEOUT, finished).await;
        }
        info!("the drain has ended");
        new_process.flush_filter_data().await;
        self.trace_export.finish().await;
        if relay.count() > 0 {
            return supervisor::wait_for_children(signals, relay).await.map(|()| None);
        }
        successors.reap()?;
        Ok(is_supervisor.then_some(signals))
    }

    /// Keeps the apps current, and publishes in `served` each state that they have reached.
    async fn follow_apps(
        &self,
        served: &watch::Sender<LastKnownGood>,
        failing_since: &Cell<Option<Instant>>,
    ) -> ! {
        let (config, at_reload) = (&self.shared.config, served.borrow().clone());
        let mut apps = ReplacedApps::new(self.shared.proxy.clone(), self.paused_app_updater(), &at_reload);
        let (mut domains, idle_until) = (at_reload.fleet.domains.checksum(), Instant::now() + config.drain);
        loop {
            match state_sync::fetch(&config.data_dir, apps.applied().fleet.index).await {
                Ok(newer) => {
                    failing_since.set(None);
                    if let Some(newer) = newer {
                        apps.follow(newer).await;
                        served.send_replace(apps.applied().clone());
                    }
                }
                Err(error) => {
                    debug!(error = format!("{error:#}"), "failed to fetch the cluster state");
                    failing_since.set(failing_since.get().or(Some(Instant::now())));
                }
            }
            if let Ok(Some((checksum, by_host))) = state_sync::fetch_domains(&config.data_dir, domains).await
            {
                apps.updater.reroute_domains(&at_reload.fleet, by_host);
                domains = checksum;
            }
            if Instant::now() < idle_until {
                sleep(IDLE_FOLLOW_INTERVAL).await;
            } else {
                apps.retire_apps();
                sleep(FOLLOW_INTERVAL).await;
            }
        }
    }

    /// Keeps applying bans, pauses and maintenance. A paused app is first switched to its latest version, so that its held
    /// requests use that when it resumes.
    async fn follow_restrictions(&self, mut served: watch::Receiver<LastKnownGood>) -> ! {
        let (config, restrictions) = (&self.shared.config, &self.shared.restrictions);
        let (mut updater, mut fleet) = (self.paused_app_updater(), served.borrow_and_update().fleet.clone());
        let follow_state = async || {
            let (paused, followed) = (restrictions.paused_apps(), served.borrow_and_update().clone());
            if followed.fleet.index > fleet.index || followed.fleet.cluster.id != fleet.cluster.id {
                fleet = followed.fleet;
            }
            if !paused.is_empty() {
                if let Ok(Some(newer)) = state_sync::fetch(&config.data_dir, fleet.index).await {
                    fleet = newer.into();
                }
                updater.update(&fleet, followed.identity.node, &paused).await;
            }
            restrictions.set_applied(fleet.clone());
        };
        restrictions::file::follow(restrictions, &config.data_dir, follow_state).await
    }
}
