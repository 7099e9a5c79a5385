//! Takes a stopping node out of the load balancers: it waits until other nodes can take its clients, and then until the
//! balancers send it none. Each wait may take `[traffic] balancer_delay`; any time beyond that comes out of `drain`.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};
use tracing::{info, warn};

use super::systemd;
use crate::{api::context::NodeContext, config::Config};

/// Grace period for in-flight connections that a load balancer opened just before it stopped routing to this node. It
/// allows for a lost SYN, which is retransmitted after one second (RFC 6298 §2).
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(1_200);
/// Time for a node that has just started to report, and for the leader to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a stop may take until the last session is closed.
pub(super) fn time_limit(config: &Config) -> Duration {
    config.balancer_delay.saturating_mul(2).saturating_add(config.drain)
}

/// Returns how long open sessions may still take, in a stop that began at `started`.
pub(super) fn drain_left(config: &Config, started: Instant) -> Duration {
    time_limit(config).saturating_sub(started.elapsed()).min(config.drain)
}

/// Keeps the node ready until the leader has seen another node of each of its apps up in the balancers.
pub(super) async fn wait_for_replacements(shared: &NodeContext) {
    let Ok(control) = shared.control_plane() else { return };
    let (balancers, half) = (&control.balancers, shared.config.drain / 2);
    let is_alone = shared
        .fleet()
        .is_none_or(|fleet| fleet.members.values().filter(|one| one.wants_traffic()).count() < 2);
    if is_alone || shared.proxy.apps().is_empty() {
        return;
    }
    let delay = shared.config.balancer_delay;
    let limit = delay.saturating_add(half);
    let mut blockers = balancers.stop_blockers.subscribe();
    balancers.local.wants_to_stop.cancel();
    let mut reason = "no leader has responded".to_owned();
    let is_released = async {
        // Without a leader, a node that has just started gets its time to rise.
        while let Ok(Some(current)) =
            timeout(delay.max(REPLY_TIMEOUT.min(half)), next_decision(&mut blockers)).await
        {
            if current.is_empty() {
                return true;
            }
            if current != reason {
                reason = current;
                info!(reason, timeout = ?limit, "staying in the balancers until other nodes are up in them");
                systemd::set_status(&format!("stopping, but {reason}"));
            }
        }
        false
    };
    if timeout(limit, is_released).await != Ok(true) {
        warn!(reason, timeout = ?limit, "timed out waiting for other nodes to be up in the balancers");
    }
    systemd::set_status("stopping");
}

/// Waits for the leader's next reply, and returns why the node should stay.
async fn next_decision(blockers: &mut watch::Receiver<Option<Vec<String>>>) -> Option<String> {
    loop {
        blockers.changed().await.ok()?;
        if let Some(blockers) = &*blockers.borrow_and_update() {
            return Some(blockers.join("; "));
        }
    }
}

/// Keeps the ports open for `balancer_delay` after `left_at`, since when the node fails its checks, and until the
/// balancers that the fleet manages have stopped sending it new sessions.
pub(super) async fn wait_for_balancers(shared: &NodeContext, started: Instant, left_at: Instant) {
    if let Some(control) = shared.control_plane().ok().filter(|_| has_managed_balancer(shared)) {
        let (mut drained, limit) =
            (control.balancers.drained.subscribe(), drain_left(&shared.config, started) / 2);
        if timeout(limit, drained.wait_for(|is_drained| *is_drained)).await.is_ok() {
            info!("all managed balancers have stopped sending new sessions");
            sleep_until(Instant::now() + IN_FLIGHT_GRACE.min(limit)).await;
        } else {
            warn!(timeout = ?limit, "timed out waiting for the managed balancers to stop sending new sessions");
        }
    }
    let left = shared.config.balancer_delay.saturating_sub(left_at.elapsed());
    if !left.is_zero() && !shared.proxy.apps().is_empty() {
        info!(?left, "accepting clients until the balancers have noticed the stop, for `balancer_delay`");
        sleep_until(Instant::now() + left).await;
    }
}

fn has_managed_balancer(shared: &NodeContext) -> bool {
    shared.fleet().is_some_and(|fleet| fleet.balancers.values().any(|balancer| balancer.kind.is_managed()))
}
