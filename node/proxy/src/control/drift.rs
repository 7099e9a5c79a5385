//! Drift detection: compares the workers with the desired state, namely which listeners they accept on and which
//! generation each port routes to.
//!
//! No known code path causes drift; this check is a safety net against unknown bugs.

use std::{collections::BTreeSet, fmt, sync::Arc};

use sha2::{Digest as _, Sha256};

use super::{ControlState, Effect, GenerationEntry, Phase, PortStage, port_keys};
use crate::generation::state::ActiveConfig;

/// A difference between the actual and the desired state of a listening port, which drift detection has found and
/// already corrected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drift {
    pub app: Arc<str>,
    pub generation: u64,
    pub port: u16,
    pub kind: DriftKind,
}

/// How a listening port's actual state on the worker threads differed from its desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriftKind {
    /// New sessions and requests on the port were routed to the wrong config generation, or to none (`None`).
    LedElsewhere { to: Option<u64> },
    /// A worker thread was not accepting connections on a port on which it should have been.
    NotAccepting { worker: usize },
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { app: _, generation, port, kind } = self;
        match kind {
            DriftKind::LedElsewhere { to: Some(to) } => {
                write!(f, "port {port} was routed to generation {to} instead of {generation}")
            }
            DriftKind::LedElsewhere { to: None } => {
                write!(f, "port {port} was routed nowhere instead of to generation {generation}")
            }
            DriftKind::NotAccepting { worker } => {
                write!(
                    f,
                    "worker {worker} was not accepting connections on port {port} of generation {generation}"
                )
            }
        }
    }
}

impl ControlState {
    /// Returns the ids of the listeners that every worker should accept on.
    pub(crate) fn expected_listeners(&self) -> BTreeSet<u64> {
        self.ports
            .values()
            .filter(|port| port.stage == PortStage::Listening)
            .map(|port| port.listener.id)
            .collect()
    }

    /// Detects and corrects differences between the actual and the desired state of ports.
    ///
    /// `expected` holds the ids of the listeners that were active just before the workers were queried. `accepting`
    /// holds each worker's response: the ids of the listeners on which it accepts connections. A port that was
    /// reconfigured during the query is skipped until the next check.
    pub(crate) fn repair_drift(
        &mut self,
        expected: &BTreeSet<u64>,
        accepting: &[Option<BTreeSet<u64>>],
    ) -> (Vec<Drift>, Vec<(usize, Effect)>) {
        let (mut drifts, mut effects) = (Vec::new(), Vec::new());
        for app in self.apps.values() {
            for entry in app.generations.values().filter(|entry| entry.phase == Phase::Serving) {
                for config in &entry.generation.config.ports {
                    let key = config.key();
                    let Some(port) = self.ports.get(&key) else { continue };
                    let Some(owner) = port.owner(&entry.generation.config.app) else { continue };
                    let drift = |kind| Drift {
                        app: Arc::clone(&entry.generation.config.app),
                        generation: entry.generation.config.generation,
                        port: config.listen.port,
                        kind,
                    };
                    if !owner.serves(&entry.generation) {
                        let to = owner.binding.active.load().as_ref().map(generation_number);
                        drifts.push(drift(DriftKind::LedElsewhere { to }));
                        owner.binding.active.store(app.desired_config(key).map(Arc::new));
                    }
                    let is_due = port.stage == PortStage::Listening && expected.contains(&port.listener.id);
                    for (worker, accepting) in accepting.iter().enumerate() {
                        let accepts = accepting
                            .as_ref()
                            .is_none_or(|listener_ids| listener_ids.contains(&port.listener.id));
                        if is_due && !accepts {
                            drifts.push(drift(DriftKind::NotAccepting { worker }));
                            let (listener, sockets) = (Arc::clone(&port.listener), Arc::clone(&port.sockets));
                            effects.push((worker, Effect::Listen { listener, sockets }));
                        }
                    }
                }
            }
        }
        (drifts, effects)
    }

    /// Returns the digest of the configuration that an app actually serves, for detecting config drift. If all ports of
    /// the config generation `entry` route traffic to that generation, this is the generation's own digest. Otherwise
    /// it is a digest of the configuration that those ports use instead.
    pub(super) fn served_digest(&self, entry: &GenerationEntry) -> [u8; 32] {
        let own = entry.generation.config.digest;
        let config = &entry.generation.config;
        let ports = || port_keys(config).map(|key| self.ports.get(&key)?.owner(&config.app));
        let routes_here = |port: Option<&super::port_owners::PortOwner>| {
            port.is_some_and(|port| port.serves(&entry.generation))
        };
        if entry.phase != Phase::Serving || ports().all(routes_here) {
            return own;
        }
        let mut hash = Sha256::new();
        for port in ports() {
            let active = port.map(|port| port.binding.active.load());
            let digest = active.as_ref().and_then(|active| active.as_ref());
            hash.update(digest.map_or([0; 32], |active| active.generation.config.digest));
        }
        hash.finalize().into()
    }

    /// Test hook that injects config drift: routes a port's traffic to another config generation of its app, without
    /// updating the rest of the proxy's state.
    #[cfg(feature = "test-hooks")]
    pub(crate) fn inject_wrong_generation(
        &self,
        key: flotilla_net::port_key::PortKey,
        app: &str,
        number: u64,
    ) -> bool {
        let owner = self.ports.get(&key).and_then(|port| port.owner(app));
        let (Some(owner), Some(entry)) = (owner, self.entry(app, number)) else { return false };
        let Some(active) = owner.binding.active.load_full() else { return false };
        owner.binding.active.store(Some(Arc::new(ActiveConfig {
            generation: Arc::clone(&entry.generation),
            split: None,
            ..ActiveConfig::clone(&active)
        })));
        true
    }
}

fn generation_number(active: &Arc<ActiveConfig>) -> u64 {
    active.generation.config.generation
}
