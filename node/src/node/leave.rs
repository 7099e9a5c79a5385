//! Takes a stopping node out of the load balancers: it waits until other nodes can take its clients, and then until the
//! balancers send it none. Each wait takes at most half of what is left of `[traffic] drain`.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::systemd;
use crate::{
    api::context::NodeContext,
    balancer::{Balancers, leaving::UNOBSERVED_DELAY},
};

/// Grace period for in-flight connections that a load balancer opened just before it stopped routing to this node. It
/// allows for a lost SYN, which is retransmitted after one second (RFC 6298 §2).
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(1_200);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps the node ready until the leader has seen another node of each of its apps up in the balancers.
pub(super) async fn wait_for_replacements(shared: &NodeContext) {
    let Ok(control) = shared.control_plane() else { return };
    let (balancers, half) = (&control.balancers, shared.config.drain / 2);
    let is_alone = shared
        .fleet()
        .is_none_or(|fleet| fleet.members.values().filter(|one| one.wants_traffic()).count() < 2);
    let limit = match has_managed_balancer(shared) || balancers.local.pollers.any_up(Instant::now()).is_some()
    {
        _ if is_alone => return,
        true => half,
        false if shared.proxy.sessions_started() > 0 => half.min(UNOBSERVED_DELAY),
        false => return,
    };
    let mut blockers = balancers.stop_blockers.subscribe();
    balancers.local.wants_to_stop.cancel();
    let mut reason = "no leader has responded".to_owned();
    let released = async {
        while let Ok(()) = blockers.changed().await {
            let current = blockers.borrow_and_update().as_ref().map(|blockers| blockers.join("; "));
            match current {
                Some(current) if current.is_empty() => return,
                Some(current) if current != reason => {
                    reason = current;
                    info!(reason, timeout = ?limit, "staying in the balancers until other nodes are up in them");
                    systemd::set_status(&format!("stopping, but {reason}"));
                }
                Some(_) | None => {}
            }
        }
    };
    if timeout(limit, released).await.is_err() {
        warn!(reason, timeout = ?limit, "timed out waiting for other nodes to be up in the balancers");
    }
    systemd::set_status("stopping");
}

/// Keeps the ports open until the balancers that the fleet manages, and those that poll this node, have stopped sending
/// it new sessions. Any other balancer finds the ports closed, and has to try another node.
pub(super) async fn wait_for_balancers(shared: &NodeContext, started: Instant) {
    let Ok(control) = shared.control_plane() else { return };
    let has_managed = has_managed_balancer(shared);
    let blocker = || blocker(&control.balancers, has_managed);
    if !has_managed && blocker().is_none() {
        return;
    }
    let limit = shared.config.drain.saturating_sub(started.elapsed()) / 2;
    let left = async {
        while blocker().is_some() {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(limit, left).await.is_ok() {
        info!("all balancers have stopped sending new sessions");
        sleep(IN_FLIGHT_GRACE.min(limit)).await;
    } else {
        warn!(reason = blocker(), timeout = ?limit, "timed out waiting for the balancers to stop sending new sessions");
    }
}

fn blocker(balancers: &Balancers, has_managed: bool) -> Option<String> {
    if has_managed && !*balancers.drained.borrow() {
        return Some("the leader has not confirmed it for the managed balancers".to_owned());
    }
    let (source, subject) = balancers.local.pollers.any_up(Instant::now())?;
    Some(format!("{source} may still have {subject} up"))
}

fn has_managed_balancer(shared: &NodeContext) -> bool {
    shared.fleet().is_some_and(|fleet| fleet.balancers.values().any(|balancer| balancer.kind.is_managed()))
}
