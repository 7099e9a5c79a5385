//! The deadlines of sessions whose app has left their port. A deadline counts from the time at which the port stops
//! accepting for the app, and covers the sessions of all generations, including those that are no longer loaded.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use flotilla_net::metrics;
use tokio::time::Instant;

use super::{ControlState, Effect};
use crate::{limit::admission::ConnectionLimit, port::PortBinding};

/// Sorted by deadline and binding id.
#[derive(Default)]
pub(super) struct RemovedPorts(BTreeMap<(Instant, u64), RemovedPort>);

struct RemovedPort {
    app: Arc<str>,
    connections: Arc<ConnectionLimit>,
    /// UDP sessions belong to the task of their listener.
    udp_listener: Option<u64>,
}

impl RemovedPorts {
    pub(super) fn add(&mut self, binding: &PortBinding, udp_listener: Option<u64>, now: Instant) {
        let drain = binding.active.load_full().and_then(|active| active.port_generation().config.drain);
        if let Some(at) = drain.and_then(|drain| now.checked_add(drain)) {
            let (app, connections) = (Arc::clone(&binding.app), Arc::clone(&binding.connection_limit));
            self.0.insert((at, binding.id), RemovedPort { app, connections, udp_listener });
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.0.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn abort_due(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        while let Some(due) = self.0.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, binding), port) = due.remove_entry();
            if port.connections.count() > 0 {
                metrics::drain_forced(&port.app);
                effects.push(Effect::AbortBinding { binding });
            }
            effects.extend(port.udp_listener.map(|listener_id| Effect::AbortUdpSessions { listener_id }));
        }
    }
}

impl ControlState {
    pub(crate) fn drain_removed_ports(&mut self, is_removed: impl Fn(&str, u16) -> bool, now: Instant) {
        for (key, binding) in self.closed_ports.values().flatten() {
            if is_removed(&binding.app, key.port) && !binding.is_removed.swap(true, Relaxed) {
                self.removed_ports.add(binding, None, now);
            }
        }
    }
}
