//! What exists only for released versions: deprecated aliases for renamed items, and the rules for members of versions
//! 0.1 and 0.2.
//!
//! Each module of aliases is re-exported by the public module of the same name, and `root` by the crate root.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use flotilla_spec::{AppName, ModuleDigest};

use crate::{
    App, Change, Fleet, GenerationId, HistoryEntry, Invitation, Member, ModuleChange, NodeId, OpenError,
    Rejection, SchemaVersion, Store, StoreStatus, TargetSetting, Timestamp, TooNew, Trust, WallClockOffset,
};

pub(crate) mod schema_version;
pub(crate) mod spec_values;
mod wording;

pub(crate) mod codec {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `decode_results`")]
    pub use crate::codec::decode_results as decode_answers;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `encode_results`")]
    pub use crate::codec::encode_results as encode_answers;
}

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `OpenedStore`")]
    pub type Opened = crate::OpenedStore;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `RECOVERY_INDEX_GAP`")]
    pub use crate::RECOVERY_INDEX_GAP as INDEXES_PASSED_OVER;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `LastKnownGood`")]
    pub type Served = crate::LastKnownGood;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `LastKnownGoodFile`")]
    pub type ServedFile = crate::LastKnownGoodFile;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `CompletedRequest`")]
    pub type AnsweredRequest = crate::CompletedRequest;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `ApplyResult`")]
    pub type Answer = crate::ApplyResult;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `WallClockOffset`")]
    pub use crate::WallClockOffset as DayOffset;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `VoterPreference`")]
    pub use crate::VoterPreference as Ballot;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `Challenge`")]
    pub type Proof = crate::Challenge;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `PortOwners`")]
    pub type Holders = crate::PortOwners;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `RolloutAction`")]
    pub use crate::RolloutAction as Steer;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `TargetOverride`")]
    pub use crate::TargetOverride as TargetOrder;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `Invitee`")]
    pub use crate::Invitee as Guest;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `ClusterCa`")]
    pub type Authority = crate::ClusterCa;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `NullLogStore`")]
    pub type IdleLog = crate::NullLogStore;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `NullStateMachine`")]
    pub type IdleStateMachine = crate::NullStateMachine;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `SchemaVersion`")]
    pub use crate::SchemaVersion as Level;
}

pub(crate) mod types {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `ApplyResults`")]
    pub use crate::types::ApplyResults as Answers;
}

impl Store {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `ensure_unlocked`")]
    pub fn refuse_locked(dir: &Path) -> Result<(), OpenError> {
        Self::ensure_unlocked(dir)
    }
}

impl StoreStatus {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `has_free_space`")]
    pub fn has_room(&self) -> bool {
        self.has_free_space()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `has_space_for`")]
    pub fn takes(&self, bytes: u64) -> bool {
        self.has_space_for(bytes)
    }
}

impl Fleet {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `wall_time`")]
    pub fn day(&self, time: Timestamp) -> Timestamp {
        self.wall_time(time)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `replacement_ports`")]
    pub fn other_ports(
        &self,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        taken: &[u16],
    ) -> Result<Vec<u16>, Rejection> {
        self.replacement_ports(node, app, generation, taken)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `newest_serving_generation`")]
    pub fn takes_traffic(&self, node: NodeId, app: &AppName) -> Option<GenerationId> {
        self.newest_serving_generation(node, app)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `referenced_modules`")]
    pub fn named_modules(&self) -> BTreeSet<ModuleDigest> {
        self.referenced_modules()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `expired_modules`")]
    pub fn spare_modules(&self, now: Timestamp) -> Vec<(ModuleDigest, ModuleChange)> {
        self.expired_modules(now)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `next_host_owners`")]
    pub fn takers(&self, app: &AppName) -> BTreeMap<AppName, String> {
        self.next_host_owners(app)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `node_view`")]
    pub fn seen_by(&self, node: NodeId) -> Self {
        self.node_view(node)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `check_supported`")]
    pub fn check_known(&self, change: &Change) -> Result<(), TooNew> {
        self.check_supported(change)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `supported_schema_version`")]
    pub fn level(&self) -> SchemaVersion {
        self.supported_schema_version()
    }
}

impl App {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `find_version`")]
    pub fn earlier(&self, version: Option<u64>) -> Option<&HistoryEntry> {
        self.find_version(version)
    }
}

impl Member {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_releasing_apps`")]
    pub fn gives_back(&self) -> bool {
        self.is_releasing_apps()
    }
}

impl WallClockOffset {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `to_wall_clock`")]
    pub fn day(self, time: Timestamp) -> Timestamp {
        self.to_wall_clock(time)
    }
}

impl TargetSetting {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `weight_override`")]
    pub fn weight_now(self) -> Option<u32> {
        self.weight_override()
    }
}

impl Trust {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `valid_invitations`")]
    pub fn invited(&self, now: Timestamp) -> impl Iterator<Item = (&str, &Invitation)> {
        self.valid_invitations(now)
    }
}
