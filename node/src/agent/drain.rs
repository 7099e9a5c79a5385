//! How this node treats its connections while it gives its traffic up. PURE but for `follow`.

use std::time::Duration;

use flotilla_proxy::Proxy;
use flotilla_raft_store::{DrainPhase, Member, Timestamp};

/// Longest time over which connections are asked to close, one after the other; an eighth of the time that the drain
/// has if that is less. The nodes that they go to next should not meet them all at once.
const SPREAD_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DrainMode {
    #[default]
    Off,
    /// Clients are asked to go with their next response.
    Graceful { spread: Duration },
    /// What is still open ends now. `since` tells one drain from the next.
    ForceClose { since: Timestamp },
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

/// Does what is wanted, unless it was the last thing done.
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
