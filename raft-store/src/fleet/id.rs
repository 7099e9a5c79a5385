use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl From<u64> for $name {
            fn from(id: u64) -> Self {
                Self(id)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// Identity of a member: 1 for the node that created the cluster, for others the log index at which they joined.
    /// Never reused, and not an address.
    NodeId
}
id! {
    /// Identity of a generation: the log index of the command that made it.
    GenerationId
}
id! {
    /// A point in time in milliseconds, stamped by the leader. Where durations are measured it is a time on the
    /// fleet's clock; where people are told when something happened, it counts from the Unix epoch.
    Timestamp
}

impl Timestamp {
    /// Time that has passed since `earlier`. Zero if `earlier` is later, as stamps of a version without the fleet's
    /// clock may be.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Milliseconds to add to the fleet's clock to get the time of day. For people only: no duration depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WallClockOffset(pub i64);

impl WallClockOffset {
    /// The offset at a moment when the fleet's clock shows `time` and the time of day is `day`.
    pub fn between(time: Timestamp, wall_clock: Timestamp) -> Self {
        let millis = |stamp: Timestamp| i64::try_from(stamp.0).unwrap_or(i64::MAX);
        Self(millis(wall_clock) - millis(time))
    }

    pub fn to_wall_clock(self, time: Timestamp) -> Timestamp {
        Timestamp(time.0.saturating_add_signed(self.0))
    }
}

/// Identity of a cluster: 128 random bits as 32 hex digits, made by `cluster init`. Every message between nodes
/// carries it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub String);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
