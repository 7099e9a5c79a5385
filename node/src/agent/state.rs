//! Per-generation bookkeeping of the agent, which applies the cluster state to the local proxy. It supplements the
//! replicated cluster state and the status that the proxy reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use flotilla_proxy::PrepareError;
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;
use tokio::time::Instant;

use super::{GenerationKey, plan::CompiledDigests};

/// One record for each config generation that is running on or assigned to this node.
#[derive(Default)]
pub(super) struct GenerationRecords(BTreeMap<GenerationKey, GenerationRecord>);

/// The local state, such as the reason for a rejection, that a node keeps for one config generation of an app while
/// applying it to its proxy.
#[derive(Default)]
pub(super) struct GenerationRecord {
    pub(super) runtime: RuntimeInfo,
    /// Why the config generation was rejected; `None` if nothing has failed.
    pub(super) rejection: Option<GenerationRejection>,
    /// Why this version of the app cannot be prepared for serving until a TLS certificate becomes available; `None` if
    /// it is not waiting for one.
    pub(super) waiting: Option<String>,
}

/// Bookkeeping data that a node keeps for a config generation only while that generation is running on it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RuntimeInfo {
    /// Digests of a config generation's app spec and of the proxy configuration compiled from it.
    pub(super) compiled: Option<CompiledDigests>,
    /// The end of the config generation's observation period (bake time), after which it counts as stable if the node
    /// has not crashed; `None` outside that period.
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
    /// Raft log index of the entry that assigned the rejected config generation to this node. If a later entry changes
    /// the assignment, the generation is retried immediately.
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

    /// Applies `change` to this node's local bookkeeping for each config generation of the given apps, and removes the
    /// entries that are empty afterwards.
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

/// Returns the range of map keys (app name and generation id) that covers all config generations of an app.
pub(super) fn app_range(app: &AppName) -> RangeInclusive<GenerationKey> {
    (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX))
}
