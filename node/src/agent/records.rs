//! What the agent remembers of each generation, beside what the fleet and the proxy say of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use flotilla_proxy::PrepareError;
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;
use tokio::time::Instant;

use super::{Key, plan::Compiled};

/// One record for each generation that runs here or was asked for.
#[derive(Default)]
pub(super) struct Records(BTreeMap<Key, Record>);

/// All that is remembered of one generation.
#[derive(Default)]
pub(super) struct Record {
    pub(super) known: Known,
    /// Why the generation does not do what it should; `None`: nothing has failed.
    pub(super) refused: Option<Refused>,
    /// Why the generation waits for a certificate; `None`: it does not.
    pub(super) waiting: Option<String>,
}

/// What the agent knows of a generation that runs here.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Known {
    /// Digests of what the generation was compiled from and to.
    pub(super) compiled: Option<Compiled>,
    /// When the generation will have survived; `None`: it is not on trial.
    pub(super) baked: Option<Instant>,
    /// How often the generation had to be put right.
    pub(super) repairs: u64,
}

/// Why a generation does not run here.
pub(super) struct Refused {
    pub(super) why: String,
    /// Whether the generation is not even tried again: it took the node down before, or cannot be compiled.
    pub(super) lasts: bool,
    /// Log index of the assignment. If it has changed since, the generation is tried again at once.
    pub(super) index: u64,
    /// Ports that processes outside the fleet hold.
    pub(super) taken_ports: Vec<u16>,
}

impl From<String> for Refused {
    fn from(why: String) -> Self {
        Self { why, lasts: false, index: 0, taken_ports: Vec::new() }
    }
}

impl From<PrepareError> for Refused {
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

impl Records {
    pub(super) fn get(&self, key: &Key) -> Option<&Record> {
        self.0.get(key)
    }

    /// The record of a generation, which is made if there is none.
    pub(super) fn of(&mut self, key: Key) -> &mut Record {
        self.0.entry(key).or_default()
    }

    pub(super) fn refused(&self, key: &Key) -> Option<&Refused> {
        self.0.get(key)?.refused.as_ref()
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = (&Key, &mut Record)> {
        self.0.iter_mut()
    }

    /// When the next trial ends.
    pub(super) fn next_baked(&self) -> Option<Instant> {
        self.0.values().filter_map(|record| record.known.baked).min()
    }

    /// Changes the records of these apps, and forgets those that say nothing afterwards.
    pub(super) fn update(&mut self, apps: &BTreeSet<AppName>, change: impl Fn(&Key, &mut Record)) {
        keep(&mut self.0, apps, |key, record| {
            change(key, record);
            record.known != Known::default() || record.refused.is_some() || record.waiting.is_some()
        });
    }
}

/// Removes the entries of these apps for which `is_kept` is false.
pub(super) fn keep<T>(
    map: &mut BTreeMap<Key, T>,
    apps: &BTreeSet<AppName>,
    is_kept: impl Fn(&Key, &mut T) -> bool,
) {
    for app in apps {
        let gone =
            map.range_mut(of_app(app)).filter_map(|(key, entry)| (!is_kept(key, entry)).then(|| key.clone()));
        for key in gone.collect::<Vec<_>>() {
            map.remove(&key);
        }
    }
}

/// All generations of an app.
pub(super) fn of_app(app: &AppName) -> RangeInclusive<Key> {
    (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX))
}
