//! Determines how this node handles client connections while it is draining, or other nodes do better.

use std::time::Duration;

use flotilla_proxy::Proxy;
use flotilla_raft_store::{DrainPhase, Member, Timestamp};
use flotilla_spec::AppName;

use super::Agent;

/// Maximum period over which graceful connection closes are spread, so that clients do not all reconnect to other nodes
/// at once. The period is an eighth of the drain timeout if that is shorter.
const SPREAD_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DrainMode {
    #[default]
    Off,
    /// The node drains gracefully: each connection is closed after its next response, and the closes are staggered over
    /// the duration `spread`.
    Graceful { spread: Duration },
    /// The last phase of a node drain, in which the remaining client connections are closed immediately. `since` is
    /// when the phase began, which distinguishes one drain of the node from the next.
    ForceClose { since: Timestamp },
}

impl Agent {
    /// A load balancer moves only new connections, so the node closes those that it should no longer have.
    pub(super) fn drain_connections(&mut self) {
        let outranked = self.readiness.as_ref().map(|readiness| readiness.outranked()).unwrap_or_default();
        let wanted = match desired_mode(self.applied_fleet.members.get(&self.me).map(AsRef::as_ref)) {
            _ if outranked.is_drained => DrainMode::ForceClose { since: Timestamp(0) },
            DrainMode::Off if outranked.is_draining => DrainMode::Graceful { spread: SPREAD_MAX },
            mode @ (DrainMode::Off | DrainMode::Graceful { .. } | DrainMode::ForceClose { .. }) => mode,
        };
        apply(&self.proxy, wanted, &mut self.drain_mode);
        if outranked.apps != self.outranked {
            self.outranked.clone_from(&outranked.apps);
            self.proxy.drain_connections_of(&self.outranked.iter().map(AppName::as_str).collect());
        }
    }
}

pub(super) fn desired_mode(member: Option<&Member>) -> DrainMode {
    let Some(drain) = member.and_then(|member| member.drain) else { return DrainMode::Off };
    match drain.phase {
        DrainPhase::LameDuck | DrainPhase::Quiet => DrainMode::Off,
        DrainPhase::Draining | DrainPhase::Empty => {
            DrainMode::Graceful { spread: (drain.deadline.since(drain.started) / 8).min(SPREAD_MAX) }
        }
        DrainPhase::Cut => DrainMode::ForceClose { since: drain.since },
    }
}

/// Sets how the proxy closes client connections during a node drain (not at all, gracefully or by force), unless the
/// `wanted` mode is already in effect.
pub(super) fn apply(proxy: &Proxy, wanted: DrainMode, applied: &mut DrainMode) {
    if wanted == *applied {
        return;
    }
    match wanted {
        DrainMode::Off => proxy.drain_connections(None),
        DrainMode::Graceful { spread } => proxy.drain_connections(Some(spread)),
        DrainMode::ForceClose { .. } => {
            proxy.drain_connections(Some(Duration::ZERO));
            proxy.cut();
        }
    }
    *applied = wanted;
}
