//! Selects the connection to a peer for each class of call, and the transfer timeout for large messages.
//!
//! A connection carries at most 64 concurrent calls, and delivers bytes in order. A heartbeat that is queued behind
//! other calls or data makes a healthy node look dead, so large and long-lived calls use separate connections.

use std::time::Duration;

/// Maximum size of a node-to-node message that is sent on the same connection as Raft heartbeats: about TCP's initial
/// congestion window (RFC 6928).
const SMALL_BYTES_MAX: usize = 16 << 10;
const RESPONSE_HEARTBEATS_MAX: u32 = 6;
/// Minimum supported bandwidth between cluster members, in bytes per second. A slower transfer times out and is
/// restarted.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// Number of connections to each peer node for long-lived watch streams that this node forwards for API clients. Each
/// stream is assigned to one of them at random, and waits if that connection is at its limit of concurrent streams.
const WATCH_CHANNELS: u8 = 8;

/// Identifies one of the connections to a peer node. Each connection is opened on first use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerChannel {
    /// The connection for small messages between members: heartbeats, votes, and most log entries and status reports.
    Control,
    /// The connection for snapshots and other large messages between members.
    Bulk,
    /// The connection to a peer for forwarded user RPCs that complete on their own. Watch streams, which run until they
    /// are cancelled, use other connections.
    Forwarded,
    /// A connection for watch streams that are forwarded to a peer, which stay open until the user cancels them.
    Watch(u8),
}

impl PeerChannel {
    /// Selects the node-to-node connection for a message by its size: the control connection for a small message, and
    /// the bulk connection otherwise.
    pub fn for_bytes(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::Control } else { Self::Bulk }
    }

    pub fn for_watch() -> Self {
        Self::Watch(rand::random_range(0..WATCH_CHANNELS))
    }
}

/// Returns the time allowed for sending a message of `bytes` bytes to a peer node, in addition to the timeout for its
/// response.
pub fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1_000) / BYTES_PER_SECOND_MIN)
}

/// Returns how long a peer may take to respond to a message of `bytes` bytes: a few heartbeat intervals, plus the
/// transfer. A message that times out is sent again, so a shorter limit would give a busy peer more work.
pub fn response_timeout(heartbeat: Duration, bytes: usize) -> Duration {
    heartbeat * RESPONSE_HEARTBEATS_MAX + transfer_time(bytes as u64)
}
