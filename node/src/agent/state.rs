//! What the agent remembers of each generation, beside what the fleet and the proxy say of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use flotilla_proxy::PrepareError;
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;
use tokio::time::Instant;

use super::{GenerationKey, plan::CompiledDigests};

/// One record for each generation that runs here or was asked for.
#[derive(Default)]
pub(super) struct GenerationRecords(BTreeMap<GenerationKey, GenerationRecord>);

/// All that is remembered of one generation.
#[derive(Default)]
pub(super) struct GenerationRecord {
    pub(super) runtime: RuntimeInfo,
    /// Why the generation does not do what it should; `None`: nothing has failed.
    pub(super) rejection: Option<GenerationRejection>,
    /// Why the generation waits for a certificate; `None`: it does not.
    pub(super) waiting: Option<String>,
}

/// What the agent knows of a generation that runs here.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RuntimeInfo {
    /// Digests of what the generation was compiled from and to.
    pub(super) compiled: Option<CompiledDigests>,
    /// When the generation will have survived; `None`: it is not on trial.
    pub(super) bake_end: Option<Instant>,
    /// How often the generation had to be put right.
    pub(super) repairs: u64,
}

/// Why a generation does not run here.
pub(super) struct GenerationRejection {
    pub(super) reason: String,
    /// Whether the generation is not even tried again: it took the node down before, or cannot be compiled.
    pub(super) is_permanent: bool,
    /// Log index of the assignment. If it has changed since, the generation is tried again at once.
    pub(super) index: u64,
    /// Ports that processes outside the fleet hold.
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

    /// The record of a generation, which is made if there is none.
    pub(super) fn get_or_default(&mut self, key: GenerationKey) -> &mut GenerationRecord {
        self.0.entry(key).or_default()
    }

    pub(super) fn rejection(&self, key: &GenerationKey) -> Option<&GenerationRejection> {
        self.0.get(key)?.rejection.as_ref()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&GenerationKey, &mut GenerationRecord)> {
        self.0.iter_mut()
    }

    /// When the next trial ends.
    pub(super) fn next_bake_end(&self) -> Option<Instant> {
        self.0.values().filter_map(|record| record.runtime.bake_end).min()
    }

    /// Changes the records of these apps, and forgets those that say nothing afterwards.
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

/// Removes the entries of these apps for which `is_kept` is false.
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

/// All generations of an app.
pub(super) fn app_range(app: &AppName) -> RangeInclusive<GenerationKey> {
    (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX))
}
