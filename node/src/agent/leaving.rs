//! How this node treats its connections while it gives its traffic up. PURE but for `follow`.

use std::time::Duration;

use flotilla_proxy::Proxy;
use flotilla_raft_store::{DrainPhase, Member, Timestamp};

/// Longest time over which connections are asked to close, one after the other; an eighth of the time that the drain
/// has if that is less. The nodes that they go to next should not meet them all at once.
const SPREAD_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Leaving {
    #[default]
    No,
    /// Clients are asked to go with their next response.
    Politely { over: Duration },
    /// What is still open ends now. `since` tells one drain from the next.
    Cut { since: Timestamp },
}

pub(super) fn leaving(member: Option<&Member>) -> Leaving {
    let Some(drain) = member.and_then(|member| member.drain) else { return Leaving::No };
    match drain.phase {
        DrainPhase::LameDuck | DrainPhase::Quiet => Leaving::No,
        DrainPhase::Draining | DrainPhase::Empty => {
            Leaving::Politely { over: (drain.deadline.since(drain.started) / 8).min(SPREAD_MAX) }
        }
        DrainPhase::Cut => Leaving::Cut { since: drain.since },
    }
}

/// Does what is wanted, unless it was the last thing done.
pub(super) fn follow(proxy: &Proxy, wanted: Leaving, done: &mut Leaving) {
    if wanted == *done {
        return;
    }
    match wanted {
        Leaving::No => proxy.drain_connections(None),
        Leaving::Politely { over } => proxy.drain_connections(Some(over)),
        Leaving::Cut { .. } => {
            proxy.drain_connections(Some(Duration::ZERO));
            proxy.cut();
        }
    }
    *done = wanted;
}
