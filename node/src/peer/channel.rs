//! Which connection to a peer a call takes, and how long a large one may be on its way.
//!
//! A connection carries 64 calls at once, and its bytes in order. A heartbeat that waits behind other calls or bytes
//! makes a healthy node look dead, so nothing large or long shares its connection.

use std::time::Duration;

/// Largest message that travels with heartbeats: about what TCP sends before it waits for an answer (RFC 6928).
const SMALL_BYTES_MAX: usize = 16 << 10;
/// The slowest link that members are waited for on. A transfer that is slower is given up, and begun again.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// Connections to one peer over which watches are spread. A watch that draws a full one waits.
const WATCH_CHANNELS: u8 = 8;

/// One connection to a peer. It is made when it is first used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerChannel {
    /// Small messages of members: heartbeats, votes, most entries and reports.
    Control,
    /// Large messages of members, and snapshots.
    Bulk,
    /// Calls of users that are passed on, and end by themselves.
    Forwarded,
    /// Calls of users that are passed on, and last as long as the user likes.
    Watch(u8),
}

impl PeerChannel {
    /// The lane for a member's message of this size.
    pub(crate) fn for_bytes(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::Control } else { Self::Bulk }
    }

    pub(crate) fn for_watch() -> Self {
        Self::Watch(rand::random_range(0..WATCH_CHANNELS))
    }
}

/// How long so many bytes may be on their way, on top of the time that their receiver has to answer.
pub(crate) fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1_000) / BYTES_PER_SECOND_MIN)
}
