//! Applies client bans and app pauses to the sessions of a UDP port.

use std::{collections::VecDeque, mem};

use flotilla_net::close::CloseReason;

use super::{Relay, SWEEP_INTERVAL, session::FlowKey};
use crate::{suspension::Decision, worker::generation::WorkerConfig};

/// Maximum memory of the UDP datagrams that one worker queues for one port while its app is paused, in bytes. Further
/// datagrams are dropped.
const HELD_BYTES_MAX: usize = 1 << 20;

/// A queue of the UDP datagrams that would start new sessions but are held while their app is paused, oldest first.
#[derive(Default)]
pub(super) struct HeldDatagrams {
    queue: VecDeque<Datagram>,
    bytes: usize,
}

struct Datagram {
    flow: FlowKey,
    bytes: Box<[u8]>,
    segment: usize,
}

impl HeldDatagrams {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

impl Relay {
    /// If the app is paused, queues a client's UDP datagram, or drops it when the queue is full. Returns whether the
    /// app is paused.
    pub(super) fn hold(
        &mut self,
        config: &WorkerConfig,
        flow: FlowKey,
        bytes: &[u8],
        segment: usize,
    ) -> bool {
        let ip = flow.client.ip();
        if !matches!(config.suspension(ip), Decision::Hold) || config.is_banned(ip) {
            return false;
        }
        let total = self.held.bytes + size_of::<Datagram>() + bytes.len();
        if total > HELD_BYTES_MAX {
            config.local.metrics.rejected_paused.inc();
            return true;
        }
        if self.held.is_empty() {
            self.worker.clock.set(&self.sweep_timer, self.worker.clock.after(SWEEP_INTERVAL));
        }
        self.held.bytes = total;
        self.held.queue.push_back(Datagram { flow, bytes: bytes.into(), segment });
        true
    }

    /// Forwards the UDP datagrams that were queued while the app was paused, if the app has resumed.
    pub(super) fn release_held(&mut self) {
        let Some((oldest, binding)) =
            self.held.queue.front().and_then(|oldest| Some((oldest, self.port.first()?)))
        else {
            return;
        };
        if matches!(binding.current_config(&self.worker).suspension(oldest.flow.client.ip()), Decision::Hold)
        {
            return;
        }
        for Datagram { flow, bytes, segment } in mem::take(&mut self.held).queue {
            self.forward(flow, &bytes, segment);
        }
    }

    /// Ends the UDP sessions of banned clients, if bans were added since the last call.
    pub(super) fn close_banned(&mut self) {
        let version = self.worker.bans.version();
        if mem::replace(&mut self.bans_version, version) == version {
            return;
        }
        let Some(binding) = self.port.first() else { return };
        let config = binding.current_config(&self.worker);
        let mut banned = Vec::new();
        for (id, session) in &mut self.sessions {
            if let Some(state) = session.state.as_mut().filter(|_| config.is_banned(session.flow.client.ip()))
            {
                state.is_banned = true;
                banned.push(id);
            }
        }
        banned.into_iter().for_each(|id| self.close_session(id, CloseReason::Cut));
    }
}
