//! The local state that a node keeps for each config generation while applying it to its proxy, such as the reason why
//! it was rejected. This is the state that is neither in the replicated cluster state nor in the proxy's status.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proxy::PrepareError;
use flotilla_spec::AppName;
use tokio::time::Instant;

use super::{GenerationKey, app_range, plan::CompiledDigests};

/// One record for each config generation that is running on or assigned to this node.
#[derive(Default)]
pub(super) struct GenerationRecords(BTreeMap<GenerationKey, GenerationRecord>);

/// The local state, such as the reason for a rejection, that a node keeps for one config generation of an app while
/// applying it to its proxy.
#[derive(Default)]
pub(super) struct GenerationRecord {
    pub(super) runtime: RuntimeInfo,
    /// Why this node failed to run the config generation (one version of an app's configuration); `None` if nothing has
    /// failed.
    pub(super) rejection: Option<GenerationRejection>,
    /// A message that explains which TLS certificate this config generation is waiting for before it can be prepared
    /// for serving; `None` if it is not waiting for one.
    pub(super) waiting: Option<String>,
}

/// Data that a node keeps about a config generation (one version of an app's configuration) only while the node is
/// running that generation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RuntimeInfo {
    /// Digests of a config generation's app spec and of the proxy configuration compiled from it.
    pub(super) compiled: Option<CompiledDigests>,
    /// When this version of the app's configuration counts as stable, provided that the node has not crashed by then.
    /// `None` if the version is not in its observation period after activation.
    pub(super) bake_end: Option<Instant>,
    /// Number of times that the node's agent found the proxy's running configuration to differ from the app's spec, and
    /// corrected it.
    pub(super) repairs: u64,
}

/// Why a config generation cannot run on this node.
pub(super) struct GenerationRejection {
    pub(super) reason: String,
    /// Whether the rejected config generation is excluded from periodic retries, because it crashed the node or its
    /// compilation panicked or timed out.
    pub(super) is_permanent: bool,
    /// Raft log index of the entry that assigned a config generation to this node, which then rejected the generation.
    /// If a later entry changes the assignment, the node tries the generation again immediately.
    pub(super) index: u64,
    /// Ports that the rejected config generation could not bind because other processes are using them.
    pub(super) taken_ports: Vec<u16>,
}

impl From<String> for GenerationRejection {
    fn from(reason: String) -> Self {
        Self { reason, is_permanent: false, index: 0, taken_ports: Vec::new() }
    }
}

impl From<PrepareError> for GenerationRejection {
    fn from(error: PrepareError) -> Self {
        let taken_ports = match &error {
            PrepareError::Bind { port, source, .. } if source.kind() == std::io::ErrorKind::AddrInUse => {
                vec![*port]
            }
            _ => Vec::new(),
        };
        Self { taken_ports, ..Self::from(error.to_string()) }
    }
}

impl GenerationRecords {
    pub(super) fn get(&self, key: &GenerationKey) -> Option<&GenerationRecord> {
        self.0.get(key)
    }

    /// Returns the node's local bookkeeping record for a config generation, creating it if necessary.
    pub(super) fn get_or_default(&mut self, key: GenerationKey) -> &mut GenerationRecord {
        self.0.entry(key).or_default()
    }

    pub(super) fn rejection(&self, key: &GenerationKey) -> Option<&GenerationRejection> {
        self.0.get(key)?.rejection.as_ref()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&GenerationKey, &mut GenerationRecord)> {
        self.0.iter_mut()
    }

    /// Returns the earliest time at which a new config generation will have served long enough without a crash to be
    /// considered stable.
    pub(super) fn next_bake_end(&self) -> Option<Instant> {
        self.0.values().filter_map(|record| record.runtime.bake_end).min()
    }

    /// Calls `change` on this node's record (such as the reason for a rejection) of each config generation of the given
    /// apps. Then removes the records that have become empty.
    pub(super) fn update(
        &mut self,
        apps: &BTreeSet<AppName>,
        change: impl Fn(&GenerationKey, &mut GenerationRecord),
    ) {
        retain_for_apps(&mut self.0, apps, |key, record| {
            change(key, record);
            record.runtime != RuntimeInfo::default() || record.rejection.is_some() || record.waiting.is_some()
        });
    }
}

/// Removes the entries of the given `apps` for which `is_kept` returns false from a map that is keyed by config
/// generation.
pub(super) fn retain_for_apps<T>(
    map: &mut BTreeMap<GenerationKey, T>,
    apps: &BTreeSet<AppName>,
    is_kept: impl Fn(&GenerationKey, &mut T) -> bool,
) {
    for app in apps {
        let gone = map
            .range_mut(app_range(app))
            .filter_map(|(key, entry)| (!is_kept(key, entry)).then(|| key.clone()));
        for key in gone.collect::<Vec<_>>() {
            map.remove(&key);
        }
    }
}
